//! When a node gives up its id because others refuse it (rule: word of one peer).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use crate::configuration::Configuration;
use crate::ids::{NodeId, Time};
use crate::io::Effect;
use crate::raft::Raft;

/// A refusal counts for so long. A node that is refused asks again every second.
const REFUSAL_LASTS: Duration = Duration::from_secs(10);

/// What a node says when it refuses another one under its present id.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct IdRefusal {
    /// A person took the other node out (rule: an order names one node).
    pub stay_out: bool,
    /// The voters, as the node that refuses knows them. None: its program is older, and does not keep receipts either.
    pub voters: Option<BTreeSet<NodeId>>,
}

/// Who refuses this node under its present id.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Refusals {
    /// When each of them last did, and what it said.
    by_peer: BTreeMap<NodeId, (Time, IdRefusal)>,
    /// For so long this node has been refused and has known no leader.
    leaderless_since: Time,
}

impl Refusals {
    pub fn is_empty(&self) -> bool {
        self.by_peer.is_empty()
    }

    /// Forgets refusals that were not repeated.
    pub fn forget_old(&mut self, now: Time) {
        self.by_peer
            .retain(|_, (at, _)| now.since(*at) < REFUSAL_LASTS);
    }

    pub fn for_each_time(&mut self, change: &mut dyn FnMut(&mut Time)) {
        for (at, _) in self.by_peer.values_mut() {
            change(at);
        }
        if self.leaderless_since != Time(0) {
            change(&mut self.leaderless_since);
        }
    }

    /// Those of `voters` who refuse this node, if they are most of them.
    fn majority_among(&self, voters: &BTreeSet<NodeId>) -> Option<Vec<NodeId>> {
        let counts = |node: &NodeId| voters.contains(node) || test_injects_bug!(AnybodyRefuses);
        let refusing: Vec<NodeId> = self.by_peer.keys().copied().filter(counts).collect();
        (refusing.len() * 2 > voters.len()).then_some(refusing)
    }
}

impl Raft {
    /// Who says now that this node may not go on under its id. One or a few of them may be wrong, so this node goes on,
    /// and asks all nodes that it knows.
    pub fn refused_by(&self) -> impl Iterator<Item = NodeId> {
        self.refusals.by_peer.keys().copied()
    }

    /// The voters, as those who refuse this node name them. The driver asks them, too, because they can confirm it.
    pub fn named_by_refusals(&self) -> impl Iterator<Item = NodeId> {
        let refusals = self.refusals.by_peer.values();
        let named = refusals.filter_map(|(_, refusal)| refusal.voters.as_ref());
        named.flatten().copied()
    }

    /// Whether this node still believes its leader alone ([`crate::Options::trusts_one`]).
    pub fn trusts_one(&self) -> bool {
        self.options.trusts_one
    }

    /// A leader that has accepted this node for [`crate::Options::dead_server_timeout`] has found nothing missing on its disk.
    /// From now on the word of one node is not enough any more.
    pub(crate) fn note_acceptance(&mut self) {
        let is_accepted = self.following.leader().is_some() && self.refusals.is_empty();
        if is_accepted && self.now.since(self.following.since) >= self.options.dead_server_timeout {
            self.options.trusts_one &= test_injects_bug!(OneTrustedForEver);
        }
    }

    /// The peer `by` has rejected this node's id: it says that this node was removed permanently, or that its disk has lost
    /// data. A single peer may be wrong, so rejections are collected. When they are convincing, `Effect::Disowned` tells the
    /// daemon to give up the id (rule: word of one peer).
    pub(crate) fn on_refused(&mut self, by: NodeId, mut refusal: IdRefusal) {
        let (now, leader) = (self.now, self.leader());
        // A rejection lists the voters that the peer knows, except from older releases. Only the other voters matter here.
        let is_older_release = refusal.voters.is_none() && !test_injects_bug!(OlderNotBelieved);
        if let Some(voters) = &mut refusal.voters {
            voters.remove(&self.id);
        }
        self.refusals.forget_old(now);
        // Restart the clock for "rejected and without a leader". After a long such time, `refusing_majority` accepts more.
        if self.refusals.is_empty() || leader.is_some() {
            self.refusals.leaderless_since = now;
        }
        self.refusals.by_peer.insert(by, (now, refusal));
        // Normally a leader proves a loss of data with receipts that this node has signed (rule: receipts). It is believed
        // without proof only if there may be no receipts: it runs an older release, or this node's key is new (`trusts_one`).
        let leader_is_believed =
            leader == Some(by) && (is_older_release || self.options.trusts_one);
        // The peers whose rejections are convincing, if any.
        let convincing = if leader_is_believed || test_injects_bug!(OneRefusalIsEnough) {
            Some(vec![by])
        } else if leader.is_some() {
            None // A node that has a leader is still a member, whatever other peers say.
        } else {
            self.refusing_majority()
        };
        if let Some(rejecting) = convincing {
            // If most of them say that an operator removed this node, it must not join again under a new id.
            let says_stay_out = |node: &NodeId| {
                self.refusals
                    .by_peer
                    .get(node)
                    .is_some_and(|(_, it)| it.stay_out)
            };
            let stay_out = most(&rejecting, says_stay_out);
            self.effect(Effect::Disowned {
                by: rejecting,
                stay_out,
            });
        }
    }

    /// Peers reject this node's id if they believe that it was removed or has lost data. Returns the rejecting voters if they
    /// are a majority, and otherwise `None`.
    fn refusing_majority(&self) -> Option<Vec<NodeId>> {
        let refusals = &self.refusals;
        // First try the other voters of the last configuration that is certainly committed.
        let committed = self.settled_configuration();
        let mut other_voters = committed.voters.clone();
        other_voters.remove(&self.id);
        let majority = refusals.majority_among(&other_voters);
        // For how long this node has been rejected without having a leader.
        let leaderless_for = self.now.since(refusals.leaderless_since);
        if majority.is_some() || leaderless_for < self.options.dead_server_timeout {
            return majority;
        }
        // After so long, the voters may have been replaced without this node's knowledge. A rejection lists the voters as its
        // sender knows them, so a majority of such a list is accepted too. Only lists from known members count, because a
        // stranger can invent ids. `latest` is included because after a restart this node does not know that it is committed.
        let (_, latest) = self.configuration();
        let is_member = |node| committed.contains(node) || latest.contains(node);
        let from_members = refusals
            .by_peer
            .iter()
            .filter(|(node, _)| is_member(**node));
        let mut voter_lists = from_members.filter_map(|(_, (_, refusal))| refusal.voters.as_ref());
        // Require at least two, because a faulty member could list only itself.
        voter_lists.find_map(|voters| refusals.majority_among(voters).filter(|by| by.len() > 1))
    }

    /// The last configuration that is committed for certain. If it is joint, its `voters` are those who will vote: the
    /// second step of the change always follows.
    fn settled_configuration(&self) -> Arc<Configuration> {
        let before = self.configuration_in_doubt();
        let committed = before.filter(|before| !before.voters.is_empty());
        committed.unwrap_or_else(|| self.configuration().1)
    }
}

/// Whether more than half of those who have answered say so (rule: word of one peer). This is for a node that does not
/// know who votes, because it has no log.
pub fn most<T>(answers: &[T], says_so: impl Fn(&T) -> bool) -> bool {
    let count = answers.iter().filter(|answer| says_so(answer)).count();
    count * 2 > answers.len() || (count > 0 && test_injects_bug!(OneRefusalIsEnough))
}
