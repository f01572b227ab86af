//! Storage for the state of any program: keys in order, transactions, timers, snapshots.
//!
//! You write a [`Program`], which reads its state through [`Keys`] and changes it through [`Changes`]. [`Stored`] keeps the state.
//! A complete program, which keeps a line of each guest, in their order:
//!
//! ```no_run
//! use std::ops::Bound;
//! use state_machine_sdk::stored::{Changes, Keys, Program, Stored};
//! use state_machine_sdk::{Entry, Listen, Outcome, StorageError, run};
//!
//! struct GuestBook;
//!
//! impl Program for GuestBook {
//!     fn name(&self) -> &str {
//!         "guest-book"
//!     }
//!     fn execute(&self, state: &mut dyn Changes, entry: &Entry, line: &[u8]) -> Result<Outcome, StorageError> {
//!         state.put(&entry.index.to_be_bytes(), line)?;
//!         Ok(Outcome::ok("Thank you!"))
//!     }
//!     fn query(&self, state: &dyn Keys, _query: &[u8]) -> Result<Outcome, StorageError> {
//!         let lines = state.walk(Bound::Unbounded).filter_map(|key| state.get(key).transpose());
//!         Ok(Outcome::ok(lines.collect::<Result<Vec<_>, _>>()?.join(&b'\n')))
//!     }
//! }
//!
//! fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let data = std::env::var("LEEKY_DATA_DIR")?;
//!     Ok(run(Stored::of_node(data, GuestBook)?, Listen::from_environment()?)?)
//! }
//! ```
//!
//! For tests of a program there is a state without files, [`InMemory`]. Other parts of the process read the state of this node through
//! a [`Reader`].
//!
//! # Memory and disk
//!
//! A batch changes only memory. Some seconds later, or sooner when much has changed, the storage appends the changes to its
//! last file while the next batches run: a *frame* for each commit, with the outcomes and the applied index of that commit. So
//! the files always end with the state after one commit (rule: written back as of one index).
//!
//! A value stays in memory until it is in a file, and is read from there later. A key needs about 100 bytes of memory, and a timer
//! twice as much. So the values may be larger than memory: then a read may have to wait for the disk, but a commit never does. The
//! keys must fit into memory. Batches wait only when the disk is too slow for the changes in the long run.
//!
//! When about half of all bytes is no longer needed, the storage copies, after each sync, what is needed of the first file to the end
//! of the last one, and removes the first file when nothing is left in it. That takes little room: a 64th of the state, or 16 MiB. If
//! the disk has little room, this begins earlier, because `raft` needs room for a snapshot.
//!
//! # After a crash
//!
//! The storage reads all of its files, a million keys in one or two seconds. It is in the state of the last sync or of a later
//! commit: complete, with the outcomes and applied index of that moment. The next handshake tells the daemon that index, and
//! the daemon sends the later entries again from its log. So no acknowledged write is lost.
//!
//! # Snapshots
//!
//! A snapshot is written from a view of one commit, while batches continue. It is read into new files, which take the place of the
//! old ones in one step: after a crash before that, the old state is still complete. Neither holds the values in memory.

mod in_memory;
mod snapshot;
mod storage;
mod timers;
mod tree;

use std::ops::{Bound, RangeInclusive};
use std::time::Duration;

use bytes::Bytes;

pub use in_memory::InMemory;
#[doc(hidden)]
pub use storage::{EachItem, PART_BYTES, Source, remove_leftovers, retired_node_id};
pub use storage::{Reader, Stored, wait_for_room};

use crate::{Entry, Event, Filter, Outcome, StorageError};

/// The longest key, in bytes. No entry is that large. All keys are in memory, so a program should have a limit of its own.
pub const MAX_KEY_BYTES: usize = 32 << 20;

/// The longest value, in bytes.
pub const MAX_VALUE_BYTES: usize = 64 << 20;

/// The keys of a state, in the order of their bytes.
pub trait Keys {
    /// The value of a key.
    ///
    /// # Errors
    /// When the storage fails.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StorageError>;

    /// The first key from here on. It reads no value, since that may be on disk.
    fn next(&self, from: Bound<&[u8]>) -> Option<&[u8]>;

    /// All keys from here on, in order.
    fn walk<'k>(&'k self, from: Bound<&[u8]>) -> Box<dyn Iterator<Item = &'k [u8]> + 'k> {
        let mut key = self.next(from);
        let later = std::iter::from_fn(move || {
            key = self.next(Bound::Excluded(key?));
            key
        });
        Box::new(key.into_iter().chain(later))
    }

    /// The log time of this key's timer ([`Changes::set_timer`]).
    fn timer(&self, key: &[u8]) -> Option<Duration>;

    /// The timer that comes first, with its key. Of several at the same time, it is that of the smallest key.
    fn first_timer(&self) -> Option<(Duration, &[u8])>;

    /// How many keys have a timer.
    fn timer_count(&self) -> usize;

    /// How many bytes these keys have together.
    fn timer_bytes(&self) -> usize;
}

/// The keys within a transaction, which sees its own changes.
///
/// The changes and outcomes of all commands of one batch may have up to 256 MiB together. A key that they write several times counts with
/// its last value. With more the SDK ends, and after its restart gets these entries one by one. A single command with more ends the state
/// machine of every node again and again, until `raft-client skip` leaves it out. If [`Program::wake`] does that, only a corrected program
/// helps.
///
/// A key has 1 to [`MAX_KEY_BYTES`] bytes, and a value has up to [`MAX_VALUE_BYTES`]. With others, these functions panic. The SDK then
/// changes nothing, refuses the whole batch, and names the entry. So check that a key from a client is not empty.
pub trait Changes: Keys {
    /// Sets the value of a key. Its timer stays.
    ///
    /// # Errors
    /// When the storage fails.
    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), StorageError>;

    /// Removes a key with its timer. Returns whether it had a value.
    ///
    /// # Errors
    /// When the storage fails.
    fn delete(&mut self, key: &[u8]) -> Result<bool, StorageError>;

    /// Sets the timer of a key, or takes it away. The key need not have a value. [`Program::wake`] is called at the first entry
    /// that has reached this log time, which counts whole milliseconds: a part of one is rounded up.
    fn set_timer(&mut self, key: &[u8], at: Option<Duration>);

    /// Tells the clients that watch ([`Program::watch`]).
    fn emit(&mut self, event: Event);
}

/// What an author writes. It must be deterministic, as any [`StateMachine`](crate::StateMachine).
pub trait Program: Send + Sync + 'static {
    /// The name of the program in `raft-client status` and in logs.
    fn name(&self) -> &str;

    /// The version of the program, shown in the same places.
    fn version(&self) -> &str {
        ""
    }

    /// As [`StateMachine::versions`](crate::StateMachine::versions).
    fn versions(&self) -> RangeInclusive<u32> {
        1..=1
    }

    /// The name of its snapshots: one word. They have all keys, values and timers. Never change it: the program reads no snapshot with
    /// another name, so backups would not open. Store something new only under a new version: see [`Program::versions`].
    fn snapshot_format(&self) -> &'static str {
        "stored-1"
    }

    /// Whether each command and each [`Program::wake`] surely takes only a moment. Then small batches run on the thread that serves the
    /// network, which saves some microseconds. But queries, health checks and SIGTERM then wait for them.
    fn is_quick(&self) -> bool {
        false
    }

    /// Applies one command. Check it before you change anything: changes stay, also if the outcome is [`Outcome::Rejected`].
    ///
    /// # Errors
    /// When the storage fails. For a bad command, return an outcome instead.
    fn execute(
        &self,
        state: &mut dyn Changes,
        entry: &Entry,
        command: &[u8],
    ) -> Result<Outcome, StorageError>;

    /// Answers from the state after one commit.
    ///
    /// # Errors
    /// When the storage fails. For a bad query, return an outcome instead.
    fn query(&self, state: &dyn Keys, query: &[u8]) -> Result<Outcome, StorageError>;

    /// Does what is due: [`Keys::first_timer`] has reached the log time of this entry. Take each timer away, or set it anew. If a lot
    /// is due, do a part, and leave the rest: the next entry calls again. A program that sets timers needs this function: without it they
    /// stay due, and the leader keeps adding entries to the log.
    ///
    /// # Errors
    /// When the storage fails.
    fn wake(&self, _state: &mut dyn Changes, _entry: &Entry) -> Result<(), StorageError> {
        Ok(())
    }

    /// Returns the filter for a watch with this query, or a sentence that says why the query is wrong. `None`: this program has no
    /// watches.
    fn watch(&self, _query: &[u8]) -> Option<Result<Filter, String>> {
        None
    }
}

/// One of the things that a storage has.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Item<'a> {
    /// A key with its value.
    Value(&'a [u8], &'a [u8]),
    /// A key with the log time of its timer, in milliseconds.
    Timer(&'a [u8], u64),
    /// A record of the SDK ([`Transaction::put_record`](crate::Transaction::put_record)).
    Record(u64, &'a [u8]),
}

impl Item<'_> {
    /// How many bytes it has.
    fn bytes(&self) -> u64 {
        let (key, value) = match self {
            Self::Value(key, value) => (key.len(), value.len()),
            Self::Timer(key, _) => (key.len(), 8),
            Self::Record(_, record) => (8, record.len()),
        };
        1 + (key + value) as u64
    }
}

/// A timer as it is stored, in milliseconds.
fn stored_time(at: Duration) -> u64 {
    u64::try_from(at.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}

/// Panics on a key or value that could not be in a snapshot.
fn check_lengths(key: &[u8], value: &[u8]) {
    let (key, value) = (key.len(), value.len());
    assert!(
        (1..=MAX_KEY_BYTES).contains(&key) && value <= MAX_VALUE_BYTES,
        "a key has {key} bytes and may have 1 to {MAX_KEY_BYTES}, and its value has {value} and may have {MAX_VALUE_BYTES}"
    );
}
