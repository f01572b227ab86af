//! Every limit and deadline of the service, in one place.

use std::time::Duration;

/// Bytes of commands that one Execute may carry, unless [`Limits`] says otherwise: twice the
/// largest entry of a daemon with its defaults.
pub const MAX_BATCH_BYTES: u64 = 8 << 20;

/// Entries that one Execute may carry, unless [`Limits`] says otherwise.
pub const MAX_BATCH_ENTRIES: u32 = 4096;

/// Bytes of one outcome. A larger one is replaced by a sentence. This is not configurable, because all replicas must
/// have the same outcomes.
pub const MAX_OUTCOME_BYTES: usize = 64 << 20;

/// Bytes of one record of outcomes, unless a single outcome is larger. The outcomes of a batch share records of this
/// size. A lookup of one outcome reads a whole record.
pub const OUTCOMES_RECORD_BYTES: usize = 1 << 20;

/// Bytes of a message in addition to its commands: numbers, tags and lengths.
pub const MESSAGE_MARGIN_BYTES: usize = 1 << 20;

/// A batch with more bytes of commands does not run on the thread that answers the daemon, because others wait there.
pub const QUICK_BYTES: u64 = 256 << 10;

/// How long an Execute waits for the previous batch, and for a disk that does not keep up, before the answer is "busy".
/// The daemon gives up an Execute after its `EXECUTE_DEADLINE` of 10 s, blames the entry, and at last advises to skip
/// it. So this is half as long, and the rest is for the batch itself.
pub const EXECUTE_WAIT: Duration = Duration::from_secs(5);

/// How long other calls wait for the previous batch. The daemon gives up a Handshake after its `HANDSHAKE_DEADLINE` of
/// 12 s.
pub const TURN_WAIT: Duration = Duration::from_secs(10);

/// How long a Query waits for its index. The daemon only asks for acknowledged indices, so waiting is rare and short.
pub const QUERY_WAIT: Duration = Duration::from_secs(2);

/// Queries that run at the same time; the others wait.
pub const MAX_QUERIES: usize = 32;

/// Threads for queries, with those whose callers have gone: a query cannot be stopped. That is half of Tokio's threads, so commands get
/// the others.
pub(crate) const MAX_QUERY_THREADS: usize = 256;

/// Queries that run or wait at the same time; more are refused. A daemon sends at most half as many, in 32 calls with
/// [`MANY_QUERIES`] each. The rest is for calls that it has given up and that end a little later.
pub const MAX_WAITING_QUERIES: usize = 16_384;

/// Queries that the daemon may send in one QueryMany.
pub const MANY_QUERIES: u32 = 256;

/// If a query of a QueryMany takes longer, the others do not wait for it: after each such time, twice as many threads
/// answer them.
pub const SLOW_QUERY: Duration = Duration::from_millis(5);

/// When the answers of a call that were not sent yet have so many bytes, no further query of it is begun.
pub const ANSWERS_BYTES: usize = 1 << 20;

/// Connections at the same time, if the limit of open files allows it: one for the daemon, and one for each watch.
pub const MAX_CONNECTIONS: usize = 1024;

/// Bytes of incomplete requests and unread answers, of all connections together.
pub const HELD_BYTES: usize = 128 << 20;

/// HTTP/2 windows: of one call, and of a connection, in bytes.
pub const WINDOW_BYTES: (u32, u32) = (1 << 20, 1 << 20);

/// Calls that one connection may have open.
pub const MAX_STREAMS: u32 = 1024;

/// How soon after a lazy commit everything is synced. No timer runs when everything is synced.
pub const SYNC_AFTER: Duration = Duration::from_secs(2);

/// After a sync that took long, the next one waits this many times as long, so that the node's log gets the disk, and
/// one sync serves more batches.
pub const SYNC_REST: u32 = 8;

/// The longest such wait. A sync also takes long if it waits for a restore, or if the machine was suspended.
pub(crate) const SYNC_REST_MAX: Duration = Duration::from_secs(60);

/// A sync begins at once after so many unsynced entries. After twice as many, batches wait for the sync under way.
pub const SYNC_AFTER_ENTRIES: u64 = 65_536;

/// The same for the bytes of commands. Together the two limit how long a sync takes, and what waits for it in memory.
pub const SYNC_AFTER_BYTES: u64 = 32 << 20;

/// Bytes of one chunk of a snapshot, in either direction.
pub const SNAPSHOT_CHUNK_BYTES: usize = 1 << 20;

/// Chunks that may wait for a slow reader. When all wait, reading the state pauses.
pub const SNAPSHOT_WAITING_CHUNKS: usize = 4;

/// How long a chunk may wait for its reader, and how long a restore waits for the next chunk. A dead reader must not
/// keep an old view open for ever, and a dead sender must not keep the lock.
pub const SNAPSHOT_CHUNK_WAIT: Duration = Duration::from_secs(10);

/// How long a Snapshot call waits for the previous one to end, which the daemon may have just given up. Only one
/// snapshot is sent at a time, so then the call is refused.
pub const SNAPSHOT_TURN_WAIT: Duration = Duration::from_secs(1);

/// The room check of a restore adds up to this many received bytes, because the free disk space may not show them
/// yet.
pub const RESTORE_ROOM_BYTES: u64 = 32 << 20;

/// The largest snapshot that a machine in memory writes or reads, in bytes: it needs all of them at once.
pub const MAX_VOLATILE_SNAPSHOT_BYTES: u64 = 4 << 30;

/// Watches that are open at the same time; more are refused.
pub const MAX_WATCHES: usize = 512;

/// Events that are kept for watches from a past index, unless [`Limits`] says otherwise.
pub const WATCH_HISTORY_EVENTS: usize = 80_000;

/// Bytes of those events, unless [`Limits`] says otherwise. The newest entry is kept even if it is larger.
pub const WATCH_HISTORY_BYTES: usize = 32 << 20;

/// Replies of one watch that may wait for its reader.
pub const WATCH_WAITING_REPLIES: usize = 1024;

/// Bytes of the events in those replies. A larger reply waits alone.
pub const WATCH_WAITING_BYTES: usize = 4 << 20;

/// How long a reply waits for a slow reader. Then the watch ends; the reader may continue from the same index while
/// the history has it.
pub const WATCH_WAIT: Duration = Duration::from_secs(30);

/// How often a watch reports the applied index while there are no events.
pub const WATCH_MARK_INTERVAL: Duration = Duration::from_secs(1);

/// Entries that a watch reads from the history at a time. Applying waits during each read.
pub const WATCH_PIECE: usize = 256;

/// How long open calls may take to end after the process is told to stop.
pub const SHUTDOWN_WAIT: Duration = Duration::from_secs(2);

/// How long the last batch and the last sync may take after that.
pub const SHUTDOWN_SYNC_WAIT: Duration = Duration::from_secs(5);

/// The size limits for Execute, which the handshake tells the daemon, and some waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Bytes of commands in one Execute. A larger entry comes alone.
    pub max_batch_bytes: u64,
    /// Entries in one Execute.
    pub max_batch_entries: u32,
    /// How soon after a lazy commit everything is synced.
    pub sync_after: Duration,
    /// A sync begins at once after so many unsynced entries. After twice as many, batches wait for it.
    pub sync_after_entries: u64,
    /// How long one chunk of a snapshot may wait, in either direction.
    pub chunk_wait: Duration,
    /// Past events that can be watched. The events of one entry are dropped together.
    pub watch_history_events: usize,
    /// Bytes of those events: topics, data, and an estimate for their memory.
    pub watch_history_bytes: usize,
    /// How long one reply of a watch may wait for its reader.
    pub watch_wait: Duration,
    /// How often a watch reports the applied index while there are no events.
    pub watch_mark_interval: Duration,
}

impl Limits {
    /// Bytes of an entry that comes alone. The daemon has committed it, so a refusal would stop all nodes for ever.
    pub(crate) fn max_entry_bytes(&self) -> u64 {
        self.max_batch_bytes.max(MAX_BATCH_BYTES)
    }
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            max_batch_bytes: MAX_BATCH_BYTES,
            max_batch_entries: MAX_BATCH_ENTRIES,
            sync_after: SYNC_AFTER,
            sync_after_entries: SYNC_AFTER_ENTRIES,
            chunk_wait: SNAPSHOT_CHUNK_WAIT,
            watch_history_events: WATCH_HISTORY_EVENTS,
            watch_history_bytes: WATCH_HISTORY_BYTES,
            watch_wait: WATCH_WAIT,
            watch_mark_interval: WATCH_MARK_INTERVAL,
        }
    }
}
