//! All reasons to refuse a call, with their gRPC status.

use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

/// Metadata of a refused call: one word for programs. The message is for people.
pub const REASON_HEADER: &str = "leeky-reason";

/// Metadata of a refused or ended watch: an index in decimal digits. With COMPACTED it is the first index that can be
/// watched, otherwise the index from which to continue.
pub const INDEX_HEADER: &str = "leeky-index";

/// Why a call was refused. Unless the variant says otherwise, nothing has changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The call has an old epoch, or came before any handshake.
    #[error(
        "epoch {given} is not the latest one, which is {latest} (0: no handshake yet): this \
         connection must begin with a handshake of a larger epoch"
    )]
    StaleEpoch {
        /// The epoch of the call.
        given: u64,
        /// The latest epoch.
        latest: u64,
    },
    /// The handshake's epoch is not larger than the latest one.
    #[error(
        "epoch {given} cannot be opened, for it is not larger than the latest one, {latest}: each \
         handshake opens a larger epoch than all before it"
    )]
    EpochNotLarger {
        /// The epoch of the handshake.
        given: u64,
        /// The latest epoch.
        latest: u64,
    },
    /// Entries are missing before the first entry of the call.
    #[error(
        "OUT_OF_ORDER: entry {given} cannot be applied after entry {applied}: the next one must be \
         {}",
        applied.saturating_add(1)
    )]
    OutOfOrder {
        /// The index of the first entry of the call.
        given: u64,
        /// The applied index.
        applied: u64,
    },
    /// The state comes from another cluster's log.
    #[error(
        "this state belongs to cluster {bound:032x}, and the daemon belongs to cluster \
         {given:032x}: point the daemon at its own state machine, or start this one with an empty \
         state. For that, stop the node, and move only the folder of the state machine elsewhere (usually \
         DATADIR/state-machine). The node builds the state anew from its log"
    )]
    OtherCluster {
        /// The cluster of the state.
        bound: u128,
        /// The cluster of the daemon.
        given: u128,
    },
    /// The state belongs to another node. A node that gets a new id has also lost the results of clients that may
    /// still retry. A new node therefore cannot begin with an old state.
    #[error(
        "this state belongs to node {bound:032x}, and the daemon is node {given:032x}: each node \
         has a state machine of its own; if that node was given up, move the state machine's data \
         aside, and it is built anew from the log"
    )]
    OtherNode {
        /// The node of the state.
        bound: u128,
        /// The node of the daemon.
        given: u128,
    },
    /// The entry was applied with another term, so state and log have different histories.
    #[error(
        "entry {index} was applied with term {applied_term}, and comes now with term \
         {given_term}: the state is of another history than the log"
    )]
    OtherHistory {
        /// The index of both.
        index: u64,
        /// The term that was applied.
        applied_term: u64,
        /// The term that the daemon sends.
        given_term: u64,
    },
    /// The daemon and this state machine have no common protocol version.
    #[error(
        "the daemon speaks versions {min} to {max} of the protocol, and this state machine speaks \
         version {}: upgrade the older of the two",
        crate::engine::PROTOCOL
    )]
    Protocol {
        /// The lowest version that the daemon speaks.
        min: u32,
        /// The highest.
        max: u32,
    },
    /// The call has invalid fields.
    #[error("malformed call: {0}")]
    Malformed(String),
    /// The call is larger than the handshake allowed.
    #[error("too large: {0}")]
    TooLarge(String),
    /// The index that a query needs was not applied in time.
    #[error(
        "entry {min_index} is not applied yet, {applied} is: ask again after Execute has answered"
    )]
    Behind {
        /// The index asked for.
        min_index: u64,
        /// The applied index.
        applied: u64,
    },
    /// The previous batch or handshake did not end in time.
    #[error("still busy with the call before this one: try again later with a new handshake")]
    Busy,
    /// Too many queries are waiting.
    #[error("{0} queries are waiting: try again later")]
    Overloaded(usize),
    /// The disk has no room for the batch. Nothing was applied.
    #[error("{0}. Free some space; nothing of this call was applied, and it may be sent again")]
    NoRoom(String),
    /// The author's code panicked. Nothing of the batch was applied.
    #[error(
        "the state machine's code panicked at entry {index}: {message}. Nothing of this batch was \
         applied. The same entry will do it again"
    )]
    Panicked {
        /// The entry whose command panicked.
        index: u64,
        /// The message of the panic.
        message: String,
    },
    /// The author's code panicked while it answered a query.
    #[error("the state machine's code panicked while it answered a query: {0}")]
    QueryPanicked(String),
    /// The machine has ended, or will soon. The next handshake shows whether the call was applied.
    #[error("the state machine is stopping: {0}")]
    Stopping(String),
    /// This machine has no snapshots.
    #[error(
        "this state machine has no snapshots: its handshake offers no snapshot format, and the \
         daemon keeps its whole log"
    )]
    NoSnapshots,
    /// The snapshot format of the call is unknown to this machine.
    #[error(
        "the snapshot format {given:?} is unknown here; this state machine knows {known}: upgrade \
         the older of the two"
    )]
    Format {
        /// The format of the call.
        given: String,
        /// The formats that the machine knows.
        known: String,
    },
    /// Another snapshot is being sent.
    #[error("a snapshot is being sent already, and one is sent at a time: take that, or end it")]
    SnapshotUnderWay,
    /// The other side of a stream did nothing for too long.
    #[error("the other side has not moved for {} s, so the stream was ended: {what}", waited.as_secs_f32())]
    Slow {
        /// What this side waited for.
        what: &'static str,
        /// How long.
        waited: std::time::Duration,
    },
    /// The other side closed the stream, so nobody reads this.
    #[error("the other side hung up")]
    HungUp,
    /// The snapshot is incomplete, damaged or not understood. The old state is still there.
    #[error("the snapshot cannot be taken, and the state is as it was: {0}")]
    BadSnapshot(String),
    /// The snapshot is older than the state, and a state never goes back.
    #[error(
        "the state is as of entry {applied} already, and a snapshot of entry {index} would take it \
         back: go on with the entries after {applied}"
    )]
    Ahead {
        /// The index of the snapshot.
        index: u64,
        /// The applied index.
        applied: u64,
    },
    /// The author's code could not write a snapshot. The state has not changed.
    #[error("the state machine could not write its snapshot: {0}")]
    SnapshotFailed(String),
    /// This machine has no watches.
    #[error("this state machine has no watches: ask it with a query instead")]
    NoWatches,
    /// The query of the watch is not understood; the sentence is the author's.
    #[error("{0}")]
    BadWatch(String),
    /// Too many watches are open.
    #[error("{0} watches are open: try again later, or at another node")]
    TooManyWatches(usize),
    /// The watch begins at changes that are no longer kept.
    #[error(
        "the changes from index {from} on are no longer kept here: the first index that can be \
         watched is {first}. Read the state as it is, and watch from there"
    )]
    Compacted {
        /// The index asked for.
        from: u64,
        /// The first index that is kept.
        first: u64,
    },
    /// The watch ended because its reader is too slow. [`INDEX_HEADER`] has the index from which to continue.
    #[error(
        "the watch was ended, for its reader is too slow{}",
        kept_from.map(|first| format!(", and the changes before index {first} are no longer kept"))
            .unwrap_or_default()
    )]
    SlowWatcher {
        /// The index from which to continue.
        resume: u64,
        /// The first index that is kept, if that is later.
        kept_from: Option<u64>,
    },
    /// The watch ended for another reason.
    #[error("the watch was ended: {why}")]
    WatchEnded {
        /// The index from which to continue.
        resume: u64,
        /// The reason.
        why: String,
    },
}

/// How much of an unknown format name an error repeats, in characters.
const SHOWN_FORMAT_CHARACTERS: usize = 40;

impl Refusal {
    pub(crate) fn format(given: &str, known: &[&str]) -> Self {
        Self::Format {
            given: given.chars().take(SHOWN_FORMAT_CHARACTERS).collect(),
            known: known.join(", "),
        }
    }

    /// The word of [`REASON_HEADER`].
    pub fn reason(&self) -> &'static str {
        self.kind().0
    }

    /// Maps each error of the state machine to its form in gRPC: a machine-readable reason, which is sent in the header
    /// [`REASON_HEADER`], and a standard status code for clients that do not know that header. An *epoch* is the number of a
    /// connection of the Raft daemon.
    fn kind(&self) -> (&'static str, Code) {
        match self {
            Self::StaleEpoch { .. } => ("STALE_EPOCH", Code::Aborted),
            Self::EpochNotLarger { .. } => ("EPOCH_NOT_LARGER", Code::Aborted),
            Self::OutOfOrder { .. } => ("OUT_OF_ORDER", Code::FailedPrecondition),
            Self::OtherCluster { .. } => ("OTHER_CLUSTER", Code::FailedPrecondition),
            Self::OtherNode { .. } => ("OTHER_NODE", Code::FailedPrecondition),
            Self::OtherHistory { .. } => ("OTHER_HISTORY", Code::FailedPrecondition),
            Self::Protocol { .. } => ("PROTOCOL", Code::FailedPrecondition),
            Self::Malformed(_) => ("MALFORMED", Code::InvalidArgument),
            Self::TooLarge(_) => ("TOO_LARGE", Code::ResourceExhausted),
            Self::Behind { .. } => ("BEHIND", Code::Unavailable),
            Self::Busy => ("BUSY", Code::Unavailable),
            Self::Overloaded(_) => ("OVERLOADED", Code::ResourceExhausted),
            Self::NoRoom(_) => ("NO_ROOM", Code::ResourceExhausted),
            Self::Panicked { .. } | Self::QueryPanicked(_) => ("PANICKED", Code::Internal),
            Self::Stopping(_) => ("STOPPING", Code::Unavailable),
            Self::NoSnapshots => ("NO_SNAPSHOTS", Code::Unimplemented),
            Self::Format { .. } => ("FORMAT", Code::FailedPrecondition),
            Self::SnapshotUnderWay => ("SNAPSHOT_UNDER_WAY", Code::Unavailable),
            Self::Slow { .. } => ("SLOW", Code::DeadlineExceeded),
            Self::HungUp => ("HUNG_UP", Code::Cancelled),
            Self::BadSnapshot(_) => ("BAD_SNAPSHOT", Code::DataLoss),
            Self::Ahead { .. } => ("AHEAD", Code::FailedPrecondition),
            Self::SnapshotFailed(_) => ("SNAPSHOT_FAILED", Code::Internal),
            Self::NoWatches => ("NO_WATCHES", Code::Unimplemented),
            Self::BadWatch(_) => ("BAD_WATCH", Code::InvalidArgument),
            Self::TooManyWatches(_) => ("OVERLOADED", Code::ResourceExhausted),
            Self::Compacted { .. } => ("COMPACTED", Code::OutOfRange),
            Self::SlowWatcher { .. } => ("SLOW_WATCHER", Code::ResourceExhausted),
            Self::WatchEnded { .. } => ("WATCH_ENDED", Code::Unavailable),
        }
    }

    /// The number of [`INDEX_HEADER`].
    pub fn index(&self) -> Option<u64> {
        match self {
            Self::Compacted { first, .. } => Some(*first),
            Self::SlowWatcher { resume, .. } | Self::WatchEnded { resume, .. } => Some(*resume),
            _ => None,
        }
    }
}

impl From<Refusal> for Status {
    fn from(refusal: Refusal) -> Self {
        let (reason, code) = refusal.kind();
        let mut status = Self::new(code, refusal.to_string());
        let reason = MetadataValue::from_static(reason);
        status.metadata_mut().insert(REASON_HEADER, reason);
        if let Some(index) = refusal.index() {
            status.metadata_mut().insert(INDEX_HEADER, index.into());
        }
        status
    }
}
