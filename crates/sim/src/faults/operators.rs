//! What operators do to the nodes, and what the member map tells them.

use std::time::Duration;

use raft_core::{Boot, FORMAT, Format, Input, MemberHint, NodeId};

use super::{Chore, FaultKind};
use crate::run::Run;
use crate::world::{Address, Micros};

/// How long a node that stops tells the leader it can wait. This is short, so that some leaders act on an
/// announcement that has just become void (rule: late news of a stop).
pub(super) const STOP_GRACE: Micros = 2_000_000;

/// The announcement of a stop reaches the leader within this time.
const STOP_DELAY: Micros = 4_000_000;

impl Run<'_> {
    /// A fault of the simulation: an operator gracefully stops the node at `address`, and in half of the cases a random share
    /// of the other running nodes with it, in a random order. All start again later. Returns false, and does nothing, if a node
    /// has just lost its data, or if a disk is damaged (`at_risk`).
    pub(super) fn stop_some(&mut self, address: Address) -> bool {
        // A node that stops takes its vote with it. The others could need it while a disk is lost or damaged.
        if self.lost_data_recently() || !self.at_risk.is_empty() {
            return false;
        }
        let mut stopped = vec![address];
        if self.rng.per_mille(500) {
            let share = self.rng.between(300, 1_000);
            for other in self.all_but(address) {
                if self.world.is_up(other) && self.rng.per_mille(share) {
                    let position = self.rng.between(0, stopped.len() as u64);
                    stopped.insert(position as usize, other);
                }
            }
            self.coverage.event("stop of many");
        }
        for address in stopped {
            self.stop(address);
        }
        true
    }

    /// Stops one node as an operator would: it announces its stop to the leader, says goodbye, ends after a
    /// while, and starts again later.
    fn stop(&mut self, address: Address) {
        self.input(address, Input::Stopping);
        if let Some((node, boot)) = self.raft(address).map(|raft| (raft.id(), raft.boot())) {
            let most = self.rng.either(800, 50_000, STOP_DELAY);
            let late = self.rng.between(0, most);
            self.schedule(late, Chore::AnnounceStop(node, boot));
            let void = self.world.now() + late + STOP_GRACE;
            self.stops_until = self.stops_until.max(void);
        }
        let wait = self.rng.millis(50, 1_200);
        self.stopping_nodes.insert(address);
        self.schedule(wait, Chore::EndProcess(address));
        let back = wait + self.rng.millis(50, 5_000);
        self.schedule(back, Chore::Start(address));
    }

    /// Tells the present leader, if there is one, that the process of `node` is about to stop, so that the leader
    /// can take it out of the voters first. `boot` counts the starts of the node, and says which process is
    /// meant. `grace` is how long it can wait for the answer. Returns the id of this request, by which the answer
    /// is recognized.
    pub(crate) fn announce_stop(&mut self, node: NodeId, boot: Boot, grace: Micros) -> u64 {
        self.requests += 1;
        let request = self.requests;
        if let Some(leader) = self.leader() {
            let grace = Duration::from_micros(grace);
            let stop = Input::Stop {
                request,
                node,
                boot,
                grace,
            };
            self.input(leader, stop);
        }
        request
    }

    /// A "fault" of the simulation: an operator gives the leader an order. `kind` says which:
    ///
    /// - `Leave`: remove a random node, at its own wish or by force.
    /// - `SetDate`: take the date of the cluster from the clocks, even if it goes back.
    /// - `Agree`: replace the "agreement", a numbered value that all nodes keep in the configuration, by
    ///   arbitrary bytes.
    /// - `Transfer`: hand over to a random node, or to one that the leader chooses.
    ///
    /// Returns whether the order was given.
    pub(super) fn give_operator_command(&mut self, kind: FaultKind) -> bool {
        let Some(leader) = self.leader() else {
            return false;
        };
        // A node that leaves takes its vote with it. The others could need it while a disk is damaged.
        if kind == FaultKind::Leave && !self.at_risk.is_empty() {
            return false;
        }
        let started = self.started();
        let address = self.rng.pick(&started).copied();
        let Some(node) = address.map(|address| self.id(address)) else {
            return false;
        };
        let input = match kind {
            FaultKind::Leave => {
                self.requests += 1;
                let request = self.requests;
                match self.rng.per_mille(500) {
                    true => Input::Leave { request, node },
                    false => Input::Expel { request, node },
                }
            }
            // Request 0: nobody waits for the answer.
            FaultKind::SetDate => Input::SetDate { request: 0 },
            FaultKind::Agree => {
                let present = self.raft(leader).map(|raft| raft.configuration().1);
                let number = present.map_or(0, |present| present.agreement.number);
                Input::Agree {
                    request: 0,
                    // The number of the agreement that is to be replaced, as in a compare-and-swap. Sometimes it is outdated on
                    // purpose.
                    after: number.saturating_sub(self.rng.below(2)),
                    content: vec![7; self.rng.below(20) as usize].into(), // Any bytes will do.
                    // Every second agreement demands the newest log format, which older daemons cannot read. The others demand
                    // none (0).
                    format: (number % 2) as Format * FORMAT,
                }
            }
            _ => Input::Transfer {
                to: self.rng.per_mille(700).then_some(node),
            },
        };
        self.input(leader, input)
    }

    pub(super) fn join(&mut self) -> bool {
        let waiting = (0..self.servers).find(|address| !self.in_use.contains(address));
        let Some(address) = waiting else { return false };
        self.in_use.insert(address);
        self.start(address);
        self.with_clients(|client| client.learn_of(address));
        true
    }

    /// The regular look at one simulated node; it schedules its own next call. Normally it tells the node which
    /// other nodes exist, as gossip would. But if the node cannot help itself any more, an operator notices that
    /// here, and starts it again with an empty disk: its log could not be repaired, or it was removed before it
    /// ever heard of the cluster (an "orphan").
    pub(crate) fn gossip_to(&mut self, address: Address) {
        let wait = self.rng.between(self.plan.hint_gap / 2, self.plan.hint_gap);
        self.schedule(wait, Chore::Gossip(address));
        if self.give_up_repair(address) {
            return;
        }
        if !self.faults_enabled && self.is_orphan(address) {
            self.coverage.event("orphan");
            return self.restart_empty(address);
        }
        let members = self.member_map(address);
        self.input(address, Input::Members(members));
    }

    /// What gossip would tell the node at `address` about all nodes: for each its id, and whether it may be added to
    /// the cluster ("joinable"), because it runs and belongs to no other cluster. While faults are enabled, this is
    /// sometimes wrong.
    fn member_map(&mut self, address: Address) -> Vec<MemberHint> {
        let ours = self.server(address).cluster();
        let mut hints = Vec::new();
        for other in self.started() {
            let is_mistaken = self.faults_enabled && self.rng.per_mille(self.plan.wrong_hints);
            let theirs = self.server(other).cluster();
            let is_ours = theirs.is_none() || theirs == ours;
            let seems_up = self.world.is_up(other) != is_mistaken; // A mistake turns "up" into "down", and the reverse.
            let joinable = is_ours && seems_up;
            let node = self.id(other);
            hints.push(MemberHint { node, joinable });
        }
        // Sometimes gossip still lists an id that its node has given up. That id is called joinable only while it is still a
        // member, so that the leader does not add a node that no longer exists.
        if self.faults_enabled && self.rng.per_mille(self.plan.wrong_hints) {
            hints.extend(self.lost_ids.iter().next_back().map(|node| MemberHint {
                node: *node,
                joinable: self.is_committed_member(*node),
            }));
        }
        hints
    }

    /// Whether this node was removed before it had heard of the cluster. No node tells it about its removal,
    /// so an operator has to give it a new id.
    fn is_orphan(&self, address: Address) -> bool {
        let raft = self.raft(address);
        let knows_nothing = raft.is_some_and(|raft| raft.cluster_id().is_none());
        let last = self.checker.ledger.configuration_at(u64::MAX);
        let removed = last.map(|(_, configuration)| configuration.removed.clone());
        knows_nothing && removed.is_some_and(|removed| removed.contains(&self.id(address)))
    }
}
