//! There are two clusters, and there should be one: which of them ends, and how all of its nodes hear of that
//! (rules: giving way; when a cluster may dissolve; to whom a cluster gives way).
//!
//! A cluster ends by an entry in its own log, `Dissolve`. If an entry of a client is in the log, committed
//! or not, no leader appends a `Dissolve` after it, no node stores one, and no node obeys one. So no write is
//! ever lost.
//!
//! A node in contact hears from the leader that the entry is committed, and leaves for the other cluster. A
//! node that was down finds nobody of its cluster when it comes back. So each node that has left remembers
//! where its cluster ended ([`Ended`]), and tells that when it is asked. The late node leaves when a majority
//! of the voters in its last configuration have said the same.

use crate::entry::Payload;
use crate::ids::{ClusterId, Index, NodeId, Position};
use crate::io::Effect;
use crate::raft::Raft;

/// What a node remembers of a former cluster that ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Ended {
    /// The cluster that ended.
    pub cluster: ClusterId,
    /// The node's id in it.
    pub node: NodeId,
    /// The place of the committed Dissolve entry.
    pub at: Position,
}

/// What a node of another cluster answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Stranger {
    /// Its cluster.
    pub cluster: ClusterId,
    /// That cluster has a leader, which has just confirmed that a majority follows it.
    pub led: bool,
    /// An entry of a client is committed there.
    pub has_client_entries: bool,
}

/// What happens when two clusters meet. The later a case is in this list, the more a person has to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Meeting {
    /// They are one cluster.
    Same,
    /// This cluster gives way.
    GivesWay,
    /// The other cluster has no entries of clients, and gives way.
    Stays,
    /// The other cluster has no leader now, so nothing happens.
    Unled,
    /// Both hold entries of clients: neither gives way, and a person decides.
    Both,
}

/// Which of two clusters gives way (rule: to whom a cluster gives way). A cluster without entries of clients
/// gives way to one that has some. If neither has any, the one with the larger id gives way. No cluster gives
/// way to one without a leader. `client_entry`: whether our own log has an entry of a client, committed or not.
pub fn meet(ours: ClusterId, client_entry: bool, theirs: &Stranger) -> Meeting {
    if ours == theirs.cluster {
        return Meeting::Same;
    }
    if !theirs.led && !test_injects_bug!(GivesWayToDisk) {
        return Meeting::Unled;
    }
    match (client_entry, theirs.has_client_entries) {
        (true, true) => Meeting::Both,
        (true, false) => Meeting::Stays,
        (false, true) => Meeting::GivesWay,
        (false, false) if ours > theirs.cluster => Meeting::GivesWay,
        (false, false) => Meeting::Stays,
    }
}

impl Raft {
    /// The first entry of a client in the log, or the first agreement, committed or not (rule: when a cluster may dissolve). If the
    /// beginning of the log was cut off, the last entry that is gone counts as one.
    pub fn client_entry(&self) -> Option<Index> {
        self.log.facts.client_entry
    }

    /// Whether the log has a valid Dissolve, committed or not.
    pub fn is_dissolving(&self) -> bool {
        self.log.dissolved_at.is_some()
    }

    /// Where the cluster ended, once this node knows it. The driver must keep this on the disk, so that the
    /// node can tell others that were down (rule: when a cluster may dissolve).
    pub fn ended(&self) -> Option<Ended> {
        Some(Ended {
            cluster: self.cluster_id()?,
            node: self.id,
            at: self.ended_at?,
        })
    }

    /// Appends a Dissolve, if this node leads and its log has no entry of a client: this cluster gives way to
    /// another one (see [`meet`]).
    pub(crate) fn give_way(&mut self) {
        let settled = self.configuration().0 <= self.commit_index;
        let next = self.log.last().index + 1;
        let may = self.log.may_end_at(next) || test_injects_bug!(ContentGivesWay);
        if !self.is_leader() || !may || !settled || self.is_dissolving() {
            return;
        }
        self.append_as_leader(Payload::Dissolve);
        self.replicate_to_all();
    }

    /// A cluster without client data can be dissolved by a Dissolve entry, so that its nodes join another cluster. This node
    /// may have missed that while it was down. `reports` come from former members, and each names the position (`at`) of the
    /// Dissolve entry.
    ///
    /// This node gives up its membership (`retire`) if a majority of the voters names the same position, and its own log has no
    /// client entry before that position, which would be lost (rule: when a cluster may dissolve).
    pub(crate) fn on_ended(&mut self, reports: &[Ended]) {
        let cluster = self.cluster_id();
        let reports_of_our_cluster = || reports.iter().filter(|it| Some(it.cluster) == cluster);
        // Whether a majority confirms a Dissolve entry at this position, and no client entry of this log would be lost.
        let is_confirmed = |dissolve: &Position| {
            let has_reported =
                |node| reports_of_our_cluster().any(|it| it.node == node && it.at == *dissolve);
            // This node counts, too, if it has that Dissolve entry on its disk.
            let is_stored = self.log.dissolved_at == Some(dissolve.index)
                && self.log.matches(*dissolve)
                && self.disk.durable_index >= dissolve.index;
            let confirms = |node| has_reported(node) || (node == self.id && is_stored);
            let mut is_majority = self.majority_of(confirms);
            is_majority |= test_injects_bug!(EndedByOneWord);
            is_majority && self.log.may_end_at(dissolve.index)
        };
        let confirmed = reports_of_our_cluster()
            .map(|report| report.at)
            .find(is_confirmed);
        if confirmed.is_some() {
            self.retire(confirmed);
        }
    }

    /// Retires this node if a committed entry removed it or ended its cluster (rules: removed for good; when a
    /// cluster may dissolve). While the change that removes it is joint, its vote is still needed (rule:
    /// graceful leave).
    pub(crate) fn check_retirement(&mut self, committed: Index) {
        let ended = self.log.dissolved_at.filter(|at| *at <= committed);
        let at = ended.and_then(|index| self.log.position_at(index));
        if at.is_some() || self.committed_configuration().1.has_left(self.id) {
            self.retire(at);
        }
    }

    fn retire(&mut self, ended_at: Option<Position>) {
        if !self.retired && !self.aside {
            self.retired = true;
            self.ended_at = ended_at;
            self.effect(Effect::Retired);
        }
    }
}
