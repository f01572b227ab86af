//! What a node is told once, when it starts.

use std::time::Duration;

use crate::formats::{FORMAT, Format};
use crate::ids::{NO_ZONE, Zone};

/// Limits and times.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Options {
    /// Shortest wait for a leader before a campaign (§5.2), and how long a voter that heard a leader
    /// refuses every candidate (rule: leader still heard).
    pub elect_timeout_min: Duration,
    /// Longest wait for a leader before a campaign.
    pub elect_timeout_max: Duration,
    /// Time between two heartbeats of a leader.
    pub heartbeat_interval: Duration,
    /// Most bytes in one AppendEntries. A single larger entry is sent alone.
    pub max_batch_bytes: usize,
    /// Most entries in one AppendEntries.
    pub max_batch_entries: usize,
    /// How many AppendEntries may be under way to one peer.
    pub max_inflight_batches: usize,
    /// Bytes that may be under way to one peer.
    pub max_inflight_bytes: usize,
    /// A larger entry of a client is refused.
    pub max_entry_bytes: usize,
    /// When more entries than this are uncommitted, clients are refused with OVERLOADED.
    pub max_uncommitted_entries: usize,
    /// The same for their bytes.
    pub max_uncommitted_bytes: usize,
    /// Bytes of entries in memory. Older entries are read from the disk when a peer needs them.
    pub log_cache_bytes: usize,
    /// How many entries stay in the log although a snapshot covers them, so that a peer that is a little behind
    /// needs no snapshot.
    pub snapshot_trailing_entries: u64,
    /// When the state machine is more committed entries behind than this, clients are refused with OVERLOADED.
    pub max_unapplied_entries: u64,
    /// Automatic changes lead to this number of voters, which must be odd (rule: odd number of voters).
    pub voters: usize,
    /// Once there are so many voters, automatic changes and leaves never lead to fewer (rule: graceful leave).
    pub min_voters: usize,
    /// The zone of this node (rule: votes follow zones).
    pub zone: Zone,
    /// A voter without contact to the leader for this long is replaced, if a learner is ready (rule: dead
    /// voter).
    pub dead_server_timeout: Duration,
    /// A node without contact to the leader for this long is removed for good.
    pub remove_server_timeout: Duration,
    /// A learner becomes a voter only after it has kept up for this long.
    pub server_stabilization_time: Duration,
    /// Most automatic changes of the configuration per hour.
    pub automatic_changes_per_hour: u32,
    /// Leaves that arrive within this time become one change (rule: graceful leave).
    pub leave_gathering_time: Duration,
    /// The node believes its leader if that refuses it, until a leader has accepted the node for `dead_server_timeout`. To be
    /// set if the node had run before it drew its present secret, and no leader has accepted it since. Then perhaps nobody can
    /// prove to it what it told before (rule: word of one peer).
    pub trusts_one: bool,
    /// The highest format that this node reads, writes and announces (rule: programs of different versions). Only a
    /// simulated node that runs an older program has another one than [`FORMAT`].
    pub format: Format,
}

impl Default for Options {
    /// The settings that apply unless the operator changes them. Each is explained at its field.
    fn default() -> Options {
        Options {
            elect_timeout_min: Duration::from_millis(750),
            elect_timeout_max: Duration::from_millis(1500),
            heartbeat_interval: Duration::from_millis(375),
            // Limits for replication, backpressure and memory.
            max_batch_bytes: 1 << 20,
            max_batch_entries: 1024,
            max_inflight_batches: 64,
            max_inflight_bytes: 16 << 20,
            max_entry_bytes: 4 << 20,
            max_uncommitted_entries: 16_384,
            max_uncommitted_bytes: 64 << 20,
            log_cache_bytes: 64 << 20,
            snapshot_trailing_entries: 10_000,
            max_unapplied_entries: 100_000,
            // Automatic membership changes.
            voters: 5,
            min_voters: 3,
            zone: NO_ZONE,
            dead_server_timeout: Duration::from_secs(10),
            remove_server_timeout: Duration::from_secs(72 * 3600),
            server_stabilization_time: Duration::from_millis(500),
            automatic_changes_per_hour: 60,
            // Requests to leave that arrive within this time become one change.
            leave_gathering_time: Duration::from_millis(300),
            // Do not give up the node id just because the leader alone rejects it.
            trusts_one: false,
            // The newest log format that this release knows.
            format: FORMAT,
        }
    }
}
