//! When a node takes a snapshot, and which snapshots of other nodes it can use.

use std::time::Duration;

use bytes::Bytes;
use raft_core::apply_state::ApplyState;
use raft_core::{
    Index, MAX_INDEX, NodeId, Position, SessionTable, SnapshotMeta, Term, Time, test_injects_bug,
};

use super::Log;

/// The pause before the next attempt after a snapshot could not be taken.
pub const SNAPSHOT_BACKOFF: Duration = Duration::from_secs(30);

/// A log that is still full after a snapshot waits so long for the next one. Its old files may not be deleted yet.
pub const FULL_LOG_PAUSE: Duration = Duration::from_secs(1);

/// For nodes that are behind, the log may keep so many times what it grows between two snapshots.
const KEPT_FOR_OTHERS: u64 = 2;

/// How large the log may become.
#[derive(Clone, Copy, Debug)]
pub struct LogRoom {
    /// Its limit, or less if the disk is small.
    pub bytes: u64,
    /// It is so close to its limit that it may refuse entries of clients.
    pub is_full: bool,
}

impl LogRoom {
    /// The log has no limit.
    pub const UNLIMITED: LogRoom = LogRoom {
        bytes: u64::MAX,
        is_full: false,
    };
}

/// Whether the pause after a failed snapshot is to begin anew: see [`Taking::note_reconnect`].
#[derive(PartialEq)]
enum NewPause {
    No,
    IfReconnected,
    WhenCaughtUp,
}

/// Whether it is time for another snapshot. One is taken at a time.
pub struct Taking {
    /// The next snapshot is due after so many bytes of log.
    due_bytes: u64,
    /// Or after so many entries.
    due_entries: u64,
    under_way: bool,
    /// The state may be wrong. A snapshot would make it final, so it waits for a quarter of the [`LogRoom`] (rule: checked replay).
    pub is_state_in_doubt: bool,
    /// A full log is no reason for a snapshot before this time.
    full_not_before: Time,
    new_pause: NewPause,
    /// After a failure, no snapshot is taken before this time.
    not_before: Time,
    /// Another node waits for a snapshot that covers this entry.
    requested_index: Index,
    /// The same for a client that saves a backup.
    backup_index: Index,
}

impl Taking {
    /// A snapshot is due when the log has grown by `bytes`, and by at least the size of the last snapshot, so that
    /// the disk does not write more for snapshots than for entries. It is also due after `entries` entries, because a
    /// node that starts must go through all of them.
    ///
    /// It is due earlier if the log has grown by a quarter of its [`LogRoom`], or is full: a full log does not grow any more.
    pub fn new(bytes: u64, entries: u64) -> Taking {
        Taking {
            due_bytes: bytes,
            due_entries: entries,
            under_way: false,
            is_state_in_doubt: false,
            full_not_before: Time(0),
            new_pause: NewPause::No,
            not_before: Time(0),
            requested_index: 0,
            backup_index: 0,
        }
    }

    /// Whether to take a snapshot now. `applied` is the last applied entry. After the answer "yes" the snapshot
    /// counts as under way, until [`Taking::taken`] or [`Taking::not_taken`] is called.
    pub fn begin(&mut self, now: Time, applied: Index, log: &impl Log, room: LogRoom) -> bool {
        if self.new_pause == NewPause::WhenCaughtUp {
            self.new_pause = NewPause::No;
            self.not_before = now + SNAPSHOT_BACKOFF;
        }
        let begins = !self.under_way && self.is_due(now, applied, log, room);
        self.under_way |= begins;
        begins
    }

    /// Whether this node should take a snapshot now, with its state machine at the index `applied`.
    fn is_due(&self, now: Time, applied: Index, log: &impl Log, room: LogRoom) -> bool {
        let newest = log.newest();
        let (snapshot_index, snapshot_bytes) =
            newest.map_or((0, 0), |it| (it.position.index, it.bytes));
        // Whether the last snapshot does not include an entry, and a new one would.
        let would_add = |index| snapshot_index < index && index <= applied;
        if would_add(self.backup_index) {
            return true;
        }
        if now < self.not_before || applied <= snapshot_index {
            return false; // The last attempt has just failed, or nothing is new.
        }
        if would_add(self.requested_index) {
            return true;
        }
        if room.is_full && now >= self.full_not_before {
            return true;
        }
        if snapshot_index + 1 < log.range().0 {
            return true; // Entries between snapshot and log are missing, so this node could not bring a lagging peer up to date.
        }
        // The bytes of log since the last snapshot, up to `applied` only. If unapplied entries counted, a lagging node would take
        // one snapshot after another, and lag even more.
        let grown_bytes = log.bytes_from(snapshot_index + 1);
        let grown_bytes = grown_bytes.saturating_sub(log.bytes_from(applied + 1));
        if self.is_state_in_doubt {
            return grown_bytes >= self.growth_until_next(u64::MAX, room);
        }
        // Many small entries are a reason, too, because a restart must replay them all. Then a quarter of the size of the
        // snapshot is enough growth.
        let has_many_entries =
            applied - snapshot_index >= self.due_entries && grown_bytes >= snapshot_bytes / 4;
        grown_bytes >= self.growth_until_next(snapshot_bytes, room) || has_many_entries
    }

    /// By how many bytes the log may grow after a snapshot of this size.
    fn growth_until_next(&self, snapshot_bytes: u64, room: LogRoom) -> u64 {
        self.due_bytes.max(snapshot_bytes).min(room.bytes / 4)
    }

    /// How many bytes of the log may stay for other nodes after a snapshot of this size. A node that `is_fetching` an earlier snapshot
    /// needs all entries since that one, or it would have to begin again.
    pub fn kept_bytes(&self, snapshot_bytes: u64, is_fetching: bool, room: LogRoom) -> u64 {
        if room.is_full {
            return 0;
        }
        KEPT_FOR_OTHERS * self.growth_until_next(if is_fetching { snapshot_bytes } else { 0 }, room)
    }

    /// Another node waits for a snapshot that covers the committed entry `index`.
    pub fn want(&mut self, index: Index) {
        self.requested_index = self.requested_index.max(index);
    }

    /// A client waits for a backup that covers the committed entry `index`. It need not wait for the pause after a failure. Other nodes
    /// must: they ask every second, and would keep a program down that crashes in its snapshot.
    pub fn want_backup(&mut self, index: Index) {
        self.backup_index = self.backup_index.max(index);
    }

    /// The snapshot is complete.
    pub fn taken(&mut self, now: Time) {
        self.under_way = false;
        (self.not_before, self.new_pause) = (Time(0), NewPause::No);
        self.full_not_before = now + FULL_LOG_PAUSE;
    }

    /// Whether no snapshot is under way, and the pause after a failure is over.
    pub fn is_idle(&self, now: Time) -> bool {
        !self.under_way && now >= self.not_before
    }

    /// The snapshot could not be taken. The log stays, and the next attempt comes after [`SNAPSHOT_BACKOFF`]. A node
    /// that waited for it must ask again.
    pub fn not_taken(&mut self, now: Time) {
        self.under_way = false;
        self.new_pause = NewPause::IfReconnected;
        self.not_before = now + SNAPSHOT_BACKOFF;
        (self.requested_index, self.backup_index) = (0, 0);
    }

    /// A new connection to the state machine begins. If its last snapshot has failed, the pause begins anew when it has caught up.
    /// Otherwise a program that crashes in each snapshot, and needs long to start, would never serve. This happens once for each
    /// failure, so that a program that restarts often still gets snapshots.
    pub fn note_reconnect(&mut self) {
        if self.new_pause == NewPause::IfReconnected {
            self.new_pause = NewPause::WhenCaughtUp;
        }
    }
}

/// A snapshot that this node needs, and the nodes that may have it.
pub struct Fetch {
    /// The nodes to ask, the next one last.
    peers: Vec<NodeId>,
    /// The last entry of the snapshot that was offered.
    position: Position,
    /// The snapshot must cover this entry. 0: it must cover more than what is committed here.
    at_least: Index,
}

impl Fetch {
    /// The leader has offered this snapshot, because its log no longer has the entries that this node needs next.
    pub fn offered(from: NodeId, position: Position) -> Fetch {
        Fetch {
            peers: vec![from],
            position,
            at_least: 0,
        }
    }

    /// This node's own snapshot is damaged, and it needs another one that covers `at_least`. Any voter may send it,
    /// because snapshots cover only committed entries. A voter that has no such snapshot takes one, and is asked
    /// again later.
    pub fn from_any(voters: impl IntoIterator<Item = NodeId>, at_least: Index) -> Fetch {
        Fetch {
            peers: voters.into_iter().collect(),
            position: Position::ZERO,
            at_least,
        }
    }

    /// The next node to ask.
    pub fn next_peer(&mut self) -> Option<NodeId> {
        self.peers.pop()
    }

    /// Whether the newest snapshot here is already the one that was offered.
    pub fn is_there(&self, newest: Position) -> bool {
        newest == self.position
    }

    /// Which snapshot to ask for. If a part of one is here already and still useful (`begun`), ask for the rest of
    /// it. Otherwise a node with a bad connection would begin again with each newer snapshot, and never finish.
    pub fn request(&self, begun: Option<Position>, committed: Index) -> Position {
        let begun = begun.filter(|begun| begun.index > committed && begun.index >= self.at_least);
        begun.unwrap_or(self.position)
    }

    /// The entry that the snapshot must cover.
    pub fn at_least(&self) -> Index {
        self.at_least
    }

    /// Whether a node in `term` can use the snapshot that a peer offers.
    ///
    /// # Errors
    /// A sentence that says why not.
    pub fn check_offer(&self, offer: Position, committed: Index, term: Term) -> Result<(), String> {
        // The core would ignore an older snapshot, and the leader would offer it again.
        let needed = match self.at_least {
            0 if test_injects_bug!(OlderOfferTaken) => 0,
            0 => committed + 1,
            at_least => at_least,
        };
        if offer.index < needed {
            return Err(format!(
                "its newest ends with entry {}, and this node needs one up to {needed}",
                offer.index
            ));
        }
        check_position(offer, term)
    }
}

/// Refuses a snapshot with an impossible index or term. Checked before the snapshot is fetched, and again when it is
/// complete: at its next start the node would take the snapshot's term for its own.
fn check_position(position: Position, term: Term) -> Result<(), String> {
    if position.index > MAX_INDEX {
        return Err(format!("no log reaches entry {}", position.index));
    }
    if position.term > term {
        return Err(format!(
            "it ends in term {}, and this node has seen none above {term}",
            position.term
        ));
    }
    Ok(())
}

/// Whether a node in `term` can use a snapshot that was fetched.
///
/// # Errors
/// A sentence that says why not.
pub fn check_fetched(meta: &SnapshotMeta, sessions: &Bytes, term: Term) -> Result<(), String> {
    check_position(meta.position, term)?;
    apply_state_behind(meta, sessions).map(drop)
}

/// An apply state that begins after a snapshot, with its sessions.
///
/// # Errors
/// A sentence: its sessions cannot be read, or are not as of its last entry.
pub fn apply_state_behind(meta: &SnapshotMeta, sessions: &Bytes) -> Result<ApplyState, String> {
    let table = SessionTable::decode(sessions.clone()).map_err(|error| error.to_string())?;
    if table.applied_index() != meta.position.index {
        return Err("its session table is of another index".to_owned());
    }
    let configuration = meta.configuration.clone();
    Ok(ApplyState::behind(table, meta.log_time_ms, configuration))
}
