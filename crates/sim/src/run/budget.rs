//! Limits what may be lost in a run: for every configuration, a majority must keep what it has promised.

use std::collections::BTreeSet;
use std::sync::Arc;

use raft_core::{Configuration, NodeId};

use super::{Image, Run};
use crate::world::Address;

impl Run<'_> {
    /// Every configuration that may be in force on some node.
    fn configurations(&self) -> Vec<Arc<Configuration>> {
        let mut all: Vec<Arc<Configuration>> = self.last_configurations.values().cloned().collect();
        for raft in self.running_cores() {
            all.push(raft.configuration().1);
            all.push(raft.committed_configuration().1);
        }
        let committed = self.checker.ledger.configuration_at(u64::MAX);
        all.extend(committed.map(|(_, configuration)| configuration));
        all.retain(|configuration| !configuration.voters.is_empty());
        all
    }

    /// Whether the simulation may inject a fault that destroys the data of this node, without going beyond what Raft can
    /// survive. In every configuration that may be in force, a majority must keep its data. No other node may have a damaged
    /// disk at the same time (`at_risk`). And nothing may be lost while nodes are shutting down, because the leader may then
    /// reduce the number of voters (rule: stops that shrink the voters).
    pub fn may_lose_data(&self, address: Address) -> bool {
        let lost = self.id(address);
        let nodes_are_stopping = self.world.now() < self.stops_until;
        if nodes_are_stopping || self.at_risk.iter().any(|at_risk| *at_risk != lost) {
            return false;
        }
        // A leader whose clock stands still does not notice that a node is dead, and may make it a voter
        // (rule: dead voter).
        let clock_stands = |node: &Address| self.world.clock_stands(*node);
        if self.in_use.iter().any(clock_stands) {
            return false;
        }
        // The present ids of all nodes. A configuration may still name older ids, whose data is gone.
        let existing: BTreeSet<NodeId> = self.in_use.iter().map(|node| self.id(*node)).collect();
        let keeps_data =
            |id: NodeId| id != lost && existing.contains(&id) && !self.at_risk.contains(&id);
        self.configurations().iter().all(|configuration| {
            // If the lost node is a learner, the leader may promote it in the place of any voter before it notices the loss. So
            // the majority must then hold without each voter in turn.
            let mut may_be_missing = BTreeSet::from([lost]);
            if configuration.learners.contains(&lost) {
                may_be_missing = configuration.all_voters();
            }
            let holds_without = |other| configuration.is_quorum(|id| id != other && keeps_data(id));
            may_be_missing.into_iter().all(holds_without)
        })
    }

    /// Whether the disk of this node may be put back to this image even if no node notices. That is safe if
    /// its term and vote are the same, and if enough other nodes hold its newer entries.
    pub fn may_roll_back(&self, address: Address, image: &Image) -> bool {
        let ledger = &self.checker.ledger;
        let disk = image.disk.fork();
        disk.crash_losing_all_unsynced();
        let (record, recovered) = (ledger.disk_of(self.id(address)), self.log_on(disk));
        let (Some(record), Some(recovered)) = (record, recovered) else {
            return false;
        };
        let (then, now) = (&recovered.hard_state, &record.hard_state);
        let same_promise = (then.current_term, then.voted_for) == (now.current_term, now.voted_for);
        let last = record.last();
        let kept = |id: NodeId| id != image.id && ledger.holds(id, last);
        let is_same_node = self.id(address) == image.id;
        is_same_node && same_promise && self.configurations().iter().all(|c| c.is_quorum(kept))
    }

    /// From now on this node may give up its data at any moment. The checkers still hold it to its promises.
    pub fn expect_loss(&mut self, address: Address) {
        let id = self.id(address);
        self.at_risk.insert(id);
        self.damaged_logs.remove(&id);
    }

    /// Like [`Run::expect_loss`], and the checkers forgive what the node has forgotten.
    pub fn excuse_loss(&mut self, address: Address) {
        self.expect_loss(address);
        self.checker.excuse(self.id(address));
    }
}
