//! # Raft, as a value
//!
//! This crate is the consensus of Leeky Raft and nothing else. A [`Raft`] is a plain value: it can be cloned,
//! compared, hashed and printed. It has no clock, socket, file, thread, or random numbers of its own.
//! Everything that happens comes in through [`Raft::step`] as an [`Input`], with the time; everything that is
//! to be done comes out as [`Effect`]s. The daemon and the simulator call the same function, so the simulator
//! can find a fault of the protocol, and repeat it from its random seed.
//!
//! ## The paper, and where its parts are
//!
//! "§5.2" is a section of the Raft paper, "In Search of an Understandable Consensus Algorithm", in its extended
//! version. Sections that the paper does not have (§3.10, §4.2, §6.3, §6.4, §9.6, §10.2) are those of Ongaro's
//! dissertation, "Consensus: Bridging Theory and Practice".
//!
//! "(rule: rolled-back disk)" is one of this project's own rules. `crates/RULES.md` has them all, each with the
//! order of events that breaks a program without it.
//!
//! | | |
//! |---|---|
//! | roles, terms, what is on disk (figure 2, §5.1) | `raft`, [`durable`] |
//! | election, pre-vote, succession (§5.2, §5.4.1; §9.6) | `election` |
//! | what a leader has, entries from clients | `leader` |
//! | who is fit to lead, and when a leader gives way (rules: order of succession; fit successor; pause between hand-overs) | `fitness` |
//! | replication (§5.3) | `replication`, `progress`, `log`, [`terms`], [`facts`] |
//! | commit (§5.4.2) | `commits` |
//! | log compaction (§7) | `snapshots` |
//! | membership changes (§6; chapter 4) | [`configuration`], `reconfiguration`, [`reconciler`] |
//! | what else all nodes agree on (rule: agreed one after the other) | [`agreement`] |
//! | reads (§6.4) | [`reads`] |
//! | leadership transfer (§3.10) | `transfer` |
//! | a second cluster beside the first, and how it ends (rules: giving way; when a cluster may dissolve; to whom a cluster gives way) | [`dissolving`] |
//! | sessions, exactly once (§6.3) | [`sessions`] |
//! | programs of different versions side by side | [`formats`] |
//! | a log that is damaged in its middle (rule: damaged log) | [`repair`] |
//! | when a node gives up its id (rules: receipts; word of one peer) | [`receipts`], `refusals` |
//! | a new cluster with the log of a survivor (rules: best log for a recovery; promised to one recovery) | [`recovery`] |
//! | how committed entries reach the state machine and who waits (digest_commits) | [`apply_state`], [`waiters`] |
//!
//! ## The path of one entry
//!
//! 1. [`Input::PutEntries`] brings every request that waited. `digest_entries` (`put_entries` in
//!    `leader`) appends them in one batch, asks for one disk write, and sends them to every peer at
//!    once, on top of whatever is still under way.
//! 2. A follower checks that the logs join, asks for a disk write, and acknowledges when, and only
//!    when, its disk has reported: `on_append_entries`, `acknowledge_durable`.
//! 3. The leader counts durable copies, its own included: `advance_commit_index`. The others hear of it with
//!    the next AppendEntries, or at once if there is none: `tell_commit_index`.
//! 4. [`Effect::Committed`] says up to where entries are committed *and* durable here: that is what
//!    the driver's `digest_commits` hands to the state machine, asking [`sessions::SessionTable`]
//!    first whether an entry is a retry.
//!
//! ## The duties of a driver
//!
//! 1. Hand in inputs one at a time, with a monotonic time; carry out the effects of one before the
//!    next. Call with [`Input::Tick`] at [`Raft::next_deadline`].
//! 2. Hand [`Effect::Persist`] to the disk in order, and report with [`Input::Persisted`]. A report
//!    may cover several writes. Never report what a crash could undo.
//! 3. Send [`Effect::Send`] at once. Messages may be lost, doubled and reordered; bulk must not delay
//!    the others (rule: heartbeats beside bulk). `from` must be true.
//! 4. Wake whoever waits for an entry by index *and* term (rule: answered by position).
//!
//! The core holds back every message that depends on a disk write until the driver has reported that write. So
//! a driver cannot get the order of disk and network wrong, as long as its reports are true.
//!
//! ## Invariants
//!
//! Figure 3 of the paper, and beside it: what a node promised (term, vote, acknowledgement) is on its
//! disk before anybody hears of it; a quorum is a majority of the voters of the latest configuration
//! in the log, of both halves while that is joint; an entry goes to the state machine only when it is
//! committed and durable here. Assertions check this node's own doing. What peers say is checked
//! too, but never by assertion: it is dropped and reported as [`Event::Nonsense`].
//!
//! ## What is left out
//!
//! Leases for reads (rule: leader leases) and witnesses are not here yet.

/// True while the named mutant is chosen: the code then breaks a rule on purpose, and a test must notice (see
/// the module `mutants`). Only builds with the feature `mutants` have this, and none of them is shipped.
#[cfg(feature = "mutants")]
#[macro_export]
macro_rules! test_injects_bug {
    ($name:ident) => {
        $crate::mutants::is_on($crate::mutants::Mutant::$name)
    };
}

/// Always false: this build has no mutants.
#[cfg(not(feature = "mutants"))]
#[macro_export]
macro_rules! test_injects_bug {
    ($name:ident) => {
        $crate::never()
    };
}

/// What `test_injects_bug!` calls. It is a function because the linter would simplify conditions with a plain `false`.
#[cfg(not(feature = "mutants"))]
#[doc(hidden)]
#[inline(always)]
pub const fn never() -> bool {
    false
}

pub mod agreement;
pub mod apply_state;
pub mod comparison;
pub mod configuration;
pub mod dates;
pub mod dice;
pub mod dissolving;
pub mod durable;
pub mod entry;
pub mod facts;
pub mod formats;
pub mod ids;
pub mod io;
pub mod message;
#[cfg(feature = "mutants")]
pub mod mutants;
pub mod options;
pub mod outcome_history;
pub mod reads;
pub mod receipts;
pub mod reconciler;
pub mod recovery;
pub mod repair;
pub mod sessions;
pub mod terms;
pub mod waiters;

#[cfg(all(test, feature = "mutants"))]
extern crate self as raft_core;
#[cfg(all(test, feature = "mutants"))]
#[path = "../tests/a_mutant/mod.rs"]
mod a_mutant;
mod canonical;
mod commits;
mod election;
mod fitness;
mod leader;
mod log;
mod progress;
mod raft;
mod reconfiguration;
mod refusals;
mod replication;
mod snapshots;
mod transfer;

pub use agreement::Agreement;
pub use canonical::Renamed;
pub use comparison::{Majority, Mark, StateComparison};
pub use configuration::Configuration;
pub use dates::Calendar;
pub use dissolving::Ended;
pub use durable::{HardState, Persisted, Recovered, SnapshotMeta, Write};
pub use entry::{BadPayload, Command, Entry, Payload};
pub use formats::{FIRST_VERSION, FORMAT, Format, OLDEST_FORMAT, Version, Versions};
pub use ids::{Boot, ClusterId, Index, MAX_INDEX, NO_ZONE, NodeId, Position, Term, Time, Zone};
pub use io::{Effect, Event, Input, MemberHint, PeerView, Proposal, Refusal, RequestId, RoleName};
pub use message::{HandOver, Health, Message, Trouble};
pub use options::Options;
pub use outcome_history::OutcomeHistory;
pub use raft::Raft;
pub use refusals::{IdRefusal, most};
pub use sessions::SessionTable;
