//! Log compaction (§7): a snapshot replaces the entries that it covers, on this node, and on a peer that needs
//! entries which no log has any more.
//!
//! The core knows only the description of a snapshot ([`SnapshotMeta`]). The driver takes its bytes from the
//! state machine, keeps them, and fetches them from peers. It tells the core of a snapshot when that is
//! complete, verified and durable, never earlier (rule: one index per snapshot). So after a crash the node
//! still has its log as it was, and perhaps a snapshot that it does not need.

use std::sync::Arc;

use crate::durable::SnapshotMeta;
use crate::ids::{Index, MAX_INDEX, NodeId, Position};
use crate::io::{Effect, Event};
use crate::raft::Raft;

impl Raft {
    /// This node's own snapshot is complete: the entries that it covers may be dropped.
    pub(crate) fn on_snapshot_taken(&mut self, snapshot: Arc<SnapshotMeta>, keep_from: Index) {
        let position = snapshot.position;
        let known = self.log.snapshot().map_or(0, |known| known.position.index);
        // A newer snapshot may have replaced the log while this one was written.
        let ours = position.index <= self.commit_index && self.log.matches(position);
        if position.index <= known || !ours {
            return;
        }
        self.log.set_snapshot(snapshot);
        self.compact(keep_from);
    }

    /// Compacts the log: drops entries from its beginning that the newest snapshot covers (§7). Some covered entries are kept,
    /// so that a lagging peer needs no snapshot. But covered entries before `keep_from` are dropped in any case, because the
    /// log has no room for them.
    fn compact(&mut self, keep_from: Index) {
        let Some(snapshot) = self.log.snapshot() else {
            return;
        };
        let covered = snapshot.position.index;
        let trailing = self.options.snapshot_trailing_entries;
        // Keep the last `trailing` covered entries, and all after `least_needed`, the index of the slowest reachable peer.
        let unneeded_up_to = covered.saturating_sub(trailing).min(self.least_needed());
        let no_room_up_to = match test_injects_bug!(CutBeyondSnapshot) {
            true => self.commit_index,
            false => keep_from.saturating_sub(1).min(covered),
        };
        let index = unneeded_up_to.max(no_room_up_to);
        // The disk can drop only entries that it has written.
        let index = index.min(self.disk.durable_index);
        if index > self.log.base().index {
            self.log.compact(index);
            self.pending_write().compact_to = Some(index);
            self.event(Event::Compacted { index });
        }
    }

    /// The last entry that no peer in contact needs any more. A peer that is pulling a snapshot needs the
    /// entries after it. [`Index::MAX`] if no peer needs any entry of this node.
    fn least_needed(&self) -> Index {
        let Some(leading) = self.leading() else {
            return Index::MAX;
        };
        let fresh = self.options.elect_timeout_max;
        leading
            .progress
            .values()
            .filter(|peer| self.now.since(peer.last_contact) < fresh)
            .map(|peer| peer.match_index.max(peer.pulling.unwrap_or(0)))
            .min()
            .unwrap_or(Index::MAX)
    }

    /// A follower handles the leader's offer of a snapshot that ends at `position` (§7). If this node has all entries that the
    /// snapshot covers, it just acknowledges them. Otherwise it tells the daemon to download the snapshot.
    pub(crate) fn on_install_snapshot(&mut self, from: NodeId, position: Position) {
        // Ignore a second leader in the same term.
        if self.is_second_leader(from) {
            return;
        }
        // Restarts the election timer. `None`: this message does not carry the leader's restart counter.
        self.hear_leader(from, None);
        let impossible = position.index == 0 || position.index > MAX_INDEX;
        if impossible || position.term > self.term() {
            return self.nonsense(from, "a snapshot of an impossible term or index");
        }
        // If this log has the snapshot's last entry, it has all that the snapshot covers (§5.3).
        if position.index <= self.commit_index || self.log.matches(position) {
            return self.confirm_covered(position.index);
        }
        // While the disk is installing an earlier snapshot, it needs that file. The leader will repeat its offer.
        if !self.is_installing() {
            self.effect(Effect::PullSnapshot { from, position });
        }
    }

    /// This log is known to match the leader's up to `index`.
    fn confirm_covered(&mut self, index: Index) {
        self.following.verified_index = self.following.verified_index.max(index);
        self.following.owes_acknowledgement = true;
        self.acknowledge_durable();
    }

    /// A snapshot was downloaded from the leader, and is on this node's disk. It is ignored if it covers nothing beyond the
    /// commit index (rule: installed snapshot). If the log has the snapshot's last entry, the log stays (§7); otherwise the
    /// snapshot replaces the log.
    pub(crate) fn on_snapshot_received(&mut self, snapshot: Arc<SnapshotMeta>) {
        let our_cluster = self.cluster_id();
        let foreign = our_cluster.is_some_and(|our_cluster| our_cluster != snapshot.cluster_id);
        let position = snapshot.position;
        let impossible = foreign || position.term > self.term() || position.index > MAX_INDEX;
        let brings_nothing_new =
            position.index <= self.commit_index && !test_injects_bug!(OlderSnapshotInstalled);
        // This node may have become the leader during the download, and a leader never replaces its own log.
        if impossible || self.is_leader() || brings_nothing_new {
            return;
        }
        // A bug for tests only, otherwise false: the log stays although it conflicts with the snapshot.
        let bug_keeps_log =
            test_injects_bug!(ConflictingLogStays) && position.index <= self.log.last().index;
        if self.log.matches(position) || bug_keeps_log {
            self.log.set_snapshot(snapshot);
        } else if position.index <= self.following.verified_index {
            // Up to this index the log matches the leader's, which has all committed entries. So the snapshot
            // is wrong.
            let peer = self.leader().unwrap_or(self.id);
            return self.nonsense(peer, "a snapshot that contradicts what is settled");
        } else {
            self.install_snapshot(snapshot);
        }
        self.set_commit_index(position.index);
        if self.leader().is_some() {
            // Acknowledge to the leader, so that it goes on with the entries after the snapshot.
            self.confirm_covered(position.index);
        }
    }
}
