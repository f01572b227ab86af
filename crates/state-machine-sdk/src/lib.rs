//! Turns a trait with a few functions into a gRPC state machine that `raft` can use.
//!
//! The `raft` daemon of a node sends the log's entries, in order, to your state machine, which is a separate process.
//! That process must keep a few exact promises, which are easy to get almost right (`proto/CONTRACT.md` has them
//! all). This crate keeps them, so that you write only the logic of your state machine:
//!
//! - [`StateMachine`]: the state lives in memory and is rebuilt from the log after a restart.
//! - [`DurableStateMachine`]: the state lives in a storage with transactions and survives a restart. Only the entries
//!   after the last synced transaction are sent again.
//! - [`stored`]: such a storage, with keys in order and timers. You write only what a command does to the keys.
//!
//! A complete counter. Start it, and point a `raft` daemon at it: the counter is replicated.
//!
//! ```no_run
//! use state_machine_sdk::{Entry, Listen, Outcome, StateMachine, Volatile, run};
//!
//! #[derive(Default)]
//! struct Counter(i64);
//!
//! impl StateMachine for Counter {
//!     fn name(&self) -> &str {
//!         "counter"
//!     }
//!     fn execute(&mut self, _entry: &Entry, command: &[u8]) -> Outcome {
//!         let Some(step) = std::str::from_utf8(command).ok().and_then(|text| text.parse().ok()) else {
//!             return Outcome::rejected("send a whole number: it is added to the counter");
//!         };
//!         self.0 = self.0.saturating_add(step);
//!         Outcome::ok(self.0.to_string())
//!     }
//!     fn query(&self, _query: &[u8]) -> Outcome {
//!         Outcome::ok(self.0.to_string())
//!     }
//! }
//!
//! fn main() -> Result<(), state_machine_sdk::ServeError> {
//!     run(Volatile::new(Counter::default()), Listen::from_environment()?)
//! }
//! ```
//!
//! # What this crate does for you
//!
//! - The *nonce*, a random number for each start of the process. A new nonce tells the daemon that memory was lost.
//! - The *epoch*, the number of a connection: each handshake opens a larger epoch, and only calls of the latest epoch
//!   are answered. The epoch is checked under the lock that is held while entries are applied, so a call that the
//!   daemon gave up can never run after the call that replaced it.
//! - *Order*: entry `i` runs only when `i - 1` is applied. An entry that was applied before is not run again: the
//!   answer is its first outcome, or "already applied" when the outcome is no longer kept. A gap is refused.
//! - *Atomicity*: state, outcomes, applied index, term and cluster are written in one transaction.
//! - *Panics*: if a command panics, a durable machine rolls back the whole batch, and the error names the entry.
//!   Memory cannot be rolled back, so a machine in memory ends, and starts again at index 0.
//! - *Failed storage*: a failed storage is not used again. [`serve`] returns the error; your process should exit, and
//!   its supervisor should restart it.
//!
//! # What you must do
//!
//! Determinism: the same commands must give the same outcomes on every replica. So use no clock (use
//! [`Entry::log_time`] for durations, and [`Entry::date`] for people), no random numbers, no addresses, no environment,
//! and no iteration order of a hash map. For a
//! command that cannot be understood, return an [`Outcome`]; do not panic.
//!
//! # Timers
//!
//! If something should happen at a certain time, such as the end of a lease, implement two functions:
//! [`StateMachine::timer`] returns the log time at which the machine wants to be called next, and [`StateMachine::wake`]
//! does what is due. Every replica is called at the same place in the log, also when no client writes.
//!
//! # Versions
//!
//! While a cluster is upgraded, machines of both versions must agree. If the new one knows more commands, or treats some
//! in another way, count the version up in [`StateMachine::versions`], and compare [`Entry::version`] where it matters.
//! The new version comes into force at one place in the log, when all nodes have it.
//!
//! # Chance
//!
//! The nodes compare the outcomes of all commands, and a node whose machine differs from a majority answers no clients
//! until it has the state of another node. [`StateMachine::state_hash`] lets them compare the states, too.
//!
//! # Snapshots
//!
//! If your machine can write its state down and read it back, the daemon need not keep the whole log.
//! [`StateMachine::snapshot_formats`] or [`DurableStateMachine::snapshot_formats`] names the format, and two more
//! functions write and read it. Without them the gRPC calls answer UNIMPLEMENTED, and the daemon keeps its whole log.
//! You write and read plain bytes; this crate does the chunks, checksums, indices and epochs, and makes a restore
//! "all or nothing".
//!
//! # Watches
//!
//! If clients should watch changes, implement two functions: [`StateMachine::take_events`] returns what a command
//! changed, and [`StateMachine::watch`] selects the events that a client wants. Without them a Watch is answered with
//! UNIMPLEMENTED. This crate keeps recent events in memory (after their batch is committed), and sends them in order
//! from the index that a watch names. An index that is no longer kept is refused. A watch ends when its reader is too
//! slow or its epoch is over. Watches never delay the commands.

// The test machines name this crate as an author's code does.
#[cfg(test)]
extern crate self as state_machine_sdk;

/// Compiles the examples in the guide for authors as documentation tests.
#[cfg(doctest)]
#[doc = include_str!("../../../proto/README.md")]
struct AuthorsGuide;

/// Whether a test has switched off the rule that the mutant names; always false without the feature `mutants`.
macro_rules! test_injects_bug {
    ($name:ident) => {{
        #[cfg(feature = "mutants")]
        let is_out = raft_core::test_injects_bug!($name);
        #[cfg(not(feature = "mutants"))]
        let is_out = false;
        is_out
    }};
}

#[cfg(all(test, feature = "mutants"))]
#[path = "../../raft-core/tests/a_mutant/mod.rs"]
mod a_mutant;
mod chunks;
pub mod engine;
#[cfg(test)]
mod engine_tests;
mod header;
mod history;
mod limits;
#[cfg(test)]
mod outcome_tests;
mod outcomes;
mod panics;
mod queries;
mod refusal;
mod serve;
mod service;
#[cfg(test)]
mod snapshot_tests;
mod snapshots;
pub mod stored;
mod volatile;
mod watches;

use std::fmt::Display;
use std::io::{self, Read, Write};
use std::ops::RangeInclusive;
use std::time::{Duration, SystemTime};

use bytes::Bytes;

pub use limits::{
    ANSWERS_BYTES, EXECUTE_WAIT, Limits, MANY_QUERIES, MAX_BATCH_BYTES, MAX_BATCH_ENTRIES,
    MAX_OUTCOME_BYTES, MAX_QUERIES, MAX_STREAMS, MAX_VOLATILE_SNAPSHOT_BYTES, MAX_WAITING_QUERIES,
    MAX_WATCHES, MESSAGE_MARGIN_BYTES, OUTCOMES_RECORD_BYTES, QUERY_WAIT, RESTORE_ROOM_BYTES,
    SHUTDOWN_SYNC_WAIT, SHUTDOWN_WAIT, SLOW_QUERY, SNAPSHOT_CHUNK_BYTES, SNAPSHOT_CHUNK_WAIT,
    SNAPSHOT_TURN_WAIT, SNAPSHOT_WAITING_CHUNKS, SYNC_AFTER, SYNC_AFTER_BYTES, SYNC_AFTER_ENTRIES,
    SYNC_REST, TURN_WAIT, WATCH_HISTORY_BYTES, WATCH_HISTORY_EVENTS, WATCH_MARK_INTERVAL,
    WATCH_PIECE, WATCH_WAIT, WATCH_WAITING_BYTES, WATCH_WAITING_REPLIES,
};
pub use refusal::{INDEX_HEADER, REASON_HEADER, Refusal};
pub use serve::{Listen, ServeError, run, serve, termination};
pub use volatile::Volatile;
/// For a state machine that starts another program.
pub use wire::{ProcessGroup, explain_start};

pub use header::{Header, bound_node_id};

/// An entry's position in the log, without its command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Entry {
    /// The index in the log, from 1, without gaps.
    pub index: u64,
    /// The term of the leader that appended it.
    pub term: u64,
    /// The time of the log, the same on every replica. Use this instead of the machine's clock.
    pub log_time: Duration,
    /// The date, the same on every replica. It is for people: base nothing on it that must be certain. It is never earlier
    /// than that of the entry before, unless a person has set the date back. [`SystemTime::UNIX_EPOCH`]: the log had no
    /// dates yet.
    pub date: SystemTime,
    /// The version under which the machine must treat this entry ([`StateMachine::versions`]), the same on every replica.
    pub version: u32,
}

/// The result of a command or a query. It is sent to the client, and must be the same on every replica, byte for
/// byte.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// Success; the bytes are the result.
    Ok(Bytes),
    /// The command was refused or not understood. The sentence says why. Clients expect that the state did not change, and the SDK
    /// takes nothing back: so check a command before you change anything.
    Rejected(String),
    /// The requested item does not exist; the sentence names it.
    NotFound(String),
}

impl Outcome {
    /// Success with this result.
    pub fn ok(result: impl Into<Bytes>) -> Self {
        Self::Ok(result.into())
    }

    /// A refusal: the state did not change.
    pub fn rejected(sentence: impl Into<String>) -> Self {
        Self::Rejected(sentence.into())
    }

    /// The requested item does not exist.
    pub fn not_found(sentence: impl Into<String>) -> Self {
        Self::NotFound(sentence.into())
    }

    fn data(&self) -> &[u8] {
        match self {
            Self::Ok(bytes) => bytes,
            Self::Rejected(sentence) | Self::NotFound(sentence) => sentence.as_bytes(),
        }
    }
}

/// One change by a command, for clients that watch. Events must be the same on every replica, byte for byte.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// What a [`Filter`] looks at, such as the changed key. The topic is not sent.
    pub topic: Bytes,
    /// What is sent to the client. All events of one command go into one message of at most 16 MiB.
    pub data: Bytes,
}

impl Event {
    /// Makes an event.
    pub fn new(topic: impl Into<Bytes>, data: impl Into<Bytes>) -> Self {
        let (topic, data) = (topic.into(), data.into());
        Self { topic, data }
    }

    fn bytes(&self) -> usize {
        self.topic.len().saturating_add(self.data.len())
    }
}

/// Selects the events of one watch. Every watch calls its filter for each event, so the filter should be fast.
pub type Filter = Box<dyn Fn(&Event) -> bool + Send + Sync>;

/// A machine whose state lives in memory. Put it into a [`Volatile`] and [`run`] it.
pub trait StateMachine: Send + Sync + 'static {
    /// The name of the machine in `raft-client status` and in logs.
    fn name(&self) -> &str;

    /// The version of the machine, shown in the same places. This crate adds a checksum of the program's file.
    fn version(&self) -> &str {
        ""
    }

    /// The versions of its behaviour that the machine can run, such as `1..=2`. The version in force comes with each entry
    /// ([`Entry::version`]), and never is another one. Under an older version the machine must answer exactly as the older
    /// program did, also to commands that only the new one knows. Every cluster begins with version 1.
    fn versions(&self) -> RangeInclusive<u32> {
        1..=1
    }

    /// Applies one command. Commands come one at a time, in the order of the log, each once.
    fn execute(&mut self, entry: &Entry, command: &[u8]) -> Outcome;

    /// Answers from the state without changing it. Several queries may run at the same time. Commands wait for them, so a
    /// query that never ends stops this node until somebody kills the process.
    fn query(&self, query: &[u8]) -> Outcome;

    /// The log time at which the machine wants to be called next ([`StateMachine::wake`]); `None`: never. It is part of
    /// the state: it must follow from the commands alone, and come back with a snapshot. This crate asks before each
    /// entry, so the answer should be quick.
    fn timer(&self) -> Option<Duration> {
        None
    }

    /// Does what is due at the log time of `entry`, which is the first entry that has reached [`StateMachine::timer`]. Its
    /// command runs after this call. The call may come later than the timer, but never earlier. If a lot is due, do a part
    /// of it, and leave the timer as it is: the next entry calls again, and usually comes within half a second.
    fn wake(&mut self, _entry: &Entry) {}

    /// A hash of the whole state, by which the nodes find out that their states are the same. Without it (`None`) they
    /// compare only outcomes, and a command that stores the time of its node and answers "done" is never noticed. This
    /// crate asks after each batch of commands, so a machine with a large state should keep a running hash.
    fn state_hash(&self) -> Option<u64> {
        None
    }

    /// Returns the changes by the last entry, and removes them. This crate calls it after each entry, also after a refused one.
    fn take_events(&mut self) -> Vec<Event> {
        Vec::new()
    }

    /// Returns the filter for a watch with this query, or a sentence that says why the query is wrong. `None`: this
    /// machine has no watches.
    fn watch(&self, _query: &[u8]) -> Option<Result<Filter, String>> {
        None
    }

    /// The names of the snapshot formats: the machine writes the first and can read all. Empty: the machine has no
    /// snapshots, and the daemon keeps its whole log.
    fn snapshot_formats(&self) -> &'static [&'static str] {
        &[]
    }

    /// Returns the whole state in the first format. No command runs during this call, so clients wait if it takes
    /// seconds. If a command must wait for 10 s, the daemon gives the snapshot up, and soon asks again. A snapshot of more
    /// than 4 GiB is refused. In both cases the log grows: use [`stored`] for such a state.
    fn snapshot(&self) -> Vec<u8> {
        Vec::new()
    }

    /// Makes a new machine from the bytes of a snapshot. `self` does not change: on success the new machine replaces
    /// it.
    ///
    /// # Errors
    /// A sentence that says why the bytes are not a state in that format.
    fn restore(&self, _format: &str, _bytes: &[u8]) -> Result<Self, String>
    where
        Self: Sized,
    {
        Err("snapshots are not supported".to_owned())
    }
}

/// Why a state could not be written or read. Pass errors of the stream on with `?`: this crate knows why its own
/// stream ended.
#[derive(Debug, thiserror::Error)]
pub enum TransferError {
    /// The storage failed. The machine ends.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The stream could not be written or read, or ended too early.
    #[error(transparent)]
    Stream(#[from] io::Error),
    /// The bytes are not a state in this format, or the state cannot be written. A sentence says why.
    #[error("{0}")]
    Content(String),
}

/// The storage failed; the text is the storage's own. The machine ends, because after a failed commit nobody knows
/// how much was written.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct StorageError {
    reason: String,
    is_no_room: bool,
}

impl StorageError {
    /// Makes the error from the storage's own error.
    pub fn new(reason: impl Display) -> Self {
        Self {
            reason: reason.to_string(),
            is_no_room: false,
        }
    }

    /// For [`DurableStateMachine::sync`] alone: the disk has no room now, and nothing is lost, so the machine goes on. A later sync
    /// writes everything.
    pub fn no_room(reason: impl Display) -> Self {
        Self {
            is_no_room: true,
            ..Self::new(reason)
        }
    }

    /// Whether it was made by [`StorageError::no_room`].
    pub fn is_no_room(&self) -> bool {
        self.is_no_room
    }
}

/// How a transaction ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Finish {
    /// Keep all changes.
    Commit,
    /// Keep no change.
    RollBack,
}

/// One open transaction of a durable machine.
///
/// This crate keeps its own *records* beside your state: bytes under a numeric key, ordered by key. A record has up
/// to [`OUTCOMES_RECORD_BYTES`], or slightly more than one outcome if that outcome is larger. Because records and
/// state are stored in the same transaction, a crash cannot separate them.
pub trait Transaction {
    /// Applies one command within this transaction. The command sees the changes of earlier commands in the
    /// transaction.
    ///
    /// # Errors
    /// When the storage fails. For a bad command, return an outcome instead.
    fn execute(&mut self, entry: &Entry, command: &[u8]) -> Result<Outcome, StorageError>;

    /// As [`StateMachine::timer`], with the changes of this transaction.
    fn timer(&self) -> Option<Duration> {
        None
    }

    /// As [`StateMachine::wake`], within this transaction.
    ///
    /// # Errors
    /// When the storage fails.
    fn wake(&mut self, _entry: &Entry) -> Result<(), StorageError> {
        Ok(())
    }

    /// As [`StateMachine::state_hash`], with the changes of this transaction.
    ///
    /// # Errors
    /// When the storage fails.
    fn state_hash(&self) -> Result<Option<u64>, StorageError> {
        Ok(None)
    }

    /// Returns the changes by the last entry, and removes them. This crate calls it after each entry, and sends
    /// the events once the transaction is committed, also those of a refused command.
    fn take_events(&mut self) -> Vec<Event> {
        Vec::new()
    }

    /// Stores a record, and replaces an old one with the same key.
    ///
    /// # Errors
    /// When the storage fails.
    fn put_record(&mut self, key: u64, value: &[u8]) -> Result<(), StorageError>;

    /// Removes the records from `first` to `last`, both included, if there are any.
    ///
    /// # Errors
    /// When the storage fails.
    fn remove_records(&mut self, first: u64, last: u64) -> Result<(), StorageError>;
}

/// The state after one commit. It does not change while the snapshot is open.
pub trait Snapshot {
    /// Answers a query from this state.
    ///
    /// # Errors
    /// When the storage fails. For a bad query, return an outcome instead.
    fn query(&self, query: &[u8]) -> Result<Outcome, StorageError>;

    /// As [`StateMachine::timer`].
    fn timer(&self) -> Option<Duration> {
        None
    }

    /// The first record at or after `key`, with its key.
    ///
    /// # Errors
    /// When the storage fails.
    fn record_from(&self, key: u64) -> Result<Option<(u64, Vec<u8>)>, StorageError>;
}

/// The function that [`DurableStateMachine::transact`] runs inside a transaction.
pub type TransactionWork<'a> = dyn FnMut(&mut dyn Transaction) -> Result<Finish, StorageError> + 'a;

/// The function that [`DurableStateMachine::read`] runs on a snapshot.
pub type SnapshotWork<'a> = dyn FnMut(&dyn Snapshot) -> Result<(), StorageError> + 'a;

/// A machine whose state lives in a storage with transactions.
pub trait DurableStateMachine: Send + Sync + 'static {
    /// The name of the machine in `raft-client status` and in logs.
    fn name(&self) -> &str;

    /// The version of the machine, shown in the same places.
    fn version(&self) -> &str {
        ""
    }

    /// As [`StateMachine::versions`].
    fn versions(&self) -> RangeInclusive<u32> {
        1..=1
    }

    /// Whether state and records survive a restart of the process. Only [`Volatile`] returns false.
    fn durable(&self) -> bool {
        true
    }

    /// Whether a transaction that begins now only takes a moment, because it waits neither for a disk nor for anybody else. Then a
    /// small batch runs on the thread that answers the daemon, and no other one has to wake up for it.
    fn is_quick(&self) -> bool {
        false
    }

    /// Checks that the disk has room for the outcomes and changes of `entries` entries whose commands have `bytes`
    /// bytes together. This crate asks before each transaction: a refusal here only delays the batch, but a full disk
    /// within a transaction would end the machine.
    ///
    /// # Errors
    /// A sentence that names the full disk.
    fn room_for(&self, _entries: u64, _bytes: u64) -> Result<(), String> {
        Ok(())
    }

    /// How many bytes of commands the last commit counts for, if that is more than it had. Implement this if a short command can change
    /// many bytes: then a sync begins earlier, batches wait for it earlier, and [`room_for`](Self::room_for) is asked for more.
    fn weight_of_last_commit(&self) -> u64 {
        0
    }

    /// Opens a transaction, runs `work` once in it, and commits or rolls back as `work` says. When `work` returns an
    /// error, roll back and return the error. This crate opens only one transaction at a time. A commit need not be on
    /// disk: a crash may lose it, but only together with all later ones.
    ///
    /// # Errors
    /// When the storage fails or cannot roll back. The machine is not used again.
    fn transact(&self, work: &mut TransactionWork<'_>) -> Result<(), StorageError>;

    /// Brings every commit that was made before this call to disk. This crate calls it some time after a commit, on a
    /// thread of its own. Transactions and reads that come meanwhile should not wait for it. A crash at any moment must
    /// leave the state after one commit. This crate may call it again before the last call has ended. If that one then
    /// fails, this one must fail too, because the changes that it would write build on lost ones.
    ///
    /// # Errors
    /// When the storage fails. The machine is not used again, unless the error is [`StorageError::no_room`]: then the sync is repeated,
    /// and batches are refused once too much waits for it.
    fn sync(&self) -> Result<(), StorageError>;

    /// Tidies the files, for no longer than a sync takes. This crate calls it soon after the start, and after each sync, when the
    /// commits are reported as durable. Returns after which time it should be called again, unless a sync comes before. Zero: at
    /// once, but batches that wait go first. `None`: only after the next sync. Transactions and reads that come meanwhile should not
    /// wait for it. A sync may come before it has ended.
    ///
    /// # Errors
    /// When the storage fails. The machine is not used again.
    fn tidy(&self) -> Result<Option<Duration>, StorageError> {
        Ok(None)
    }

    /// Runs `work` once on the state after the latest commit. Reads run at the same time as each other and as a
    /// transaction, and see its changes only after the commit.
    ///
    /// # Errors
    /// When the storage fails.
    fn read(&self, work: &mut SnapshotWork<'_>) -> Result<(), StorageError>;

    /// Returns the filter for a watch with this query, or a sentence that says why the query is wrong. `None`: this
    /// machine has no watches.
    fn watch(&self, _query: &[u8]) -> Option<Result<Filter, String>> {
        None
    }

    /// The names of the snapshot formats: the machine writes the first and can read all. Empty: the machine has no
    /// snapshots, and the daemon keeps its whole log.
    fn snapshot_formats(&self) -> &'static [&'static str] {
        &[]
    }

    /// First runs `work` once on the state after the latest commit. Then writes that same state, without this crate's
    /// records, to `out` in the first format. Transactions continue meanwhile, and must not change what is written.
    /// `out` blocks when its reader is slow, so do not hold a lock that a transaction needs while you write. Small
    /// writes are fine.
    ///
    /// # Errors
    /// The errors of `work` and of `out`, unchanged, and errors of the storage.
    fn export(
        &self,
        _work: &mut SnapshotWork<'_>,
        _out: &mut dyn Write,
    ) -> Result<(), TransferError> {
        Err(TransferError::Content(
            "snapshots are not supported".to_owned(),
        ))
    }

    /// Replaces the whole state by the one that `source` contains in `format`, in one transaction: removes the old
    /// state, reads the new one, runs `work` once in the transaction, and commits (synced to disk) or rolls back as
    /// `work` says. After an error or a crash the old state must still be there. `work` handles this crate's records.
    /// No other transaction is open meanwhile; reads continue and see the old state until the commit. Do not collect
    /// the state in memory, since it may be larger. Check the data: `source` may contain anything.
    ///
    /// # Errors
    /// The errors of `work` and of `source`, unchanged; [`TransferError::Content`] when the bytes are not a state in
    /// that format; and errors of the storage.
    fn import(
        &self,
        _format: &str,
        _source: &mut dyn Read,
        _work: &mut TransactionWork<'_>,
    ) -> Result<(), TransferError> {
        Err(TransferError::Content(
            "snapshots are not supported".to_owned(),
        ))
    }
}

/// Runs `work` on the state after the latest commit.
fn read<T>(
    machine: &dyn DurableStateMachine,
    mut work: impl FnMut(&dyn Snapshot) -> Result<T, StorageError>,
) -> Result<T, StorageError> {
    let mut done = None;
    machine.read(&mut |snapshot| {
        done = Some(work(snapshot)?);
        Ok(())
    })?;
    done.ok_or_else(|| StorageError::new("the storage did not run the read that it was given"))
}
