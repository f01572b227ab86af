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

    /// Whether the simulation may inject a fault that costs this node its votes and acknowledgements, without
    /// going beyond what Raft can survive. In every configuration that may be in force, a majority must keep its
    /// data, and only one node at a time may be in danger (`doomed`). Nothing may be lost while stopping nodes
    /// may reduce the number of voters (rule: stops that shrink the voters).
    pub fn may_lose(&self, at: Address) -> bool {
        let lost = self.id(at);
        let nodes_are_stopping = self.world.now() < self.stops_until;
        if nodes_are_stopping || self.doomed.iter().any(|doomed| *doomed != lost) {
            return false;
        }
        // A leader whose clock stands still does not notice that a node is dead, and may make it a voter
        // (rule: dead voter).
        if self.begun.iter().any(|at| self.world.clock_stands(*at)) {
            return false;
        }
        let existing: BTreeSet<NodeId> = self.begun.iter().map(|at| self.id(*at)).collect();
        let keeps_data =
            |id: NodeId| id != lost && existing.contains(&id) && !self.doomed.contains(&id);
        self.configurations().iter().all(|configuration| {
            // The leader may put a lost learner in the place of any voter before it notices the loss. So there must
            // be a majority without each of them.
            let mut missing = BTreeSet::from([lost]);
            if configuration.learners.contains(&lost) {
                missing = configuration.all_voters();
            }
            let has_majority = |other| configuration.is_quorum(|id| id != other && keeps_data(id));
            missing.into_iter().all(has_majority)
        })
    }

    /// Whether the disk of this node may be put back to this image even if no node notices. That is safe if
    /// its term and vote are the same, and if enough other nodes hold its newer entries.
    pub fn may_roll_back(&self, at: Address, image: &Image) -> bool {
        let ledger = &self.checker.ledger;
        let disk = image.disk.fork();
        disk.crash_losing_all_unsynced();
        let (mirror, recovered) = (ledger.mirror_of(self.id(at)), self.log_on(disk));
        let (Some(mirror), Some(recovered)) = (mirror, recovered) else {
            return false;
        };
        let (then, now) = (&recovered.hard_state, &mirror.hard_state);
        let same_promise = (then.current_term, then.voted_for) == (now.current_term, now.voted_for);
        let last = mirror.last();
        let kept = |id: NodeId| id != image.id && ledger.holds(id, last);
        let is_same_node = self.id(at) == image.id;
        is_same_node && same_promise && self.configurations().iter().all(|c| c.is_quorum(kept))
    }

    /// From now on this node may give up its data at any moment. The checkers still hold it to its promises.
    pub fn expect_loss(&mut self, at: Address) {
        let id = self.id(at);
        self.doomed.insert(id);
        self.damaged_logs.remove(&id);
    }

    /// Like [`Run::expect_loss`], and the checkers forgive what the node has forgotten.
    pub fn doom(&mut self, at: Address) {
        self.expect_loss(at);
        self.checker.excuse(self.id(at));
    }
}
