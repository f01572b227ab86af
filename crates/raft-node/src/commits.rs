//! The second pipeline, `digest_commits`: committed entries go to the state machine, in order, in batches, one
//! batch at a time.
//!
//! [`Commits`] decides, and its *host*, the daemon or the simulator, acts: it asks [`Commits::next`] what to do, does
//! it, and reports the result.
//!
//! The state machine gets every index. The session table decides which entries it gets as commands. For the others it
//! gets an empty entry, which only advances the applied index (rule: in order and once). The *apply state* ([`ApplyState`]) goes
//! through the log and asks the table about each entry once, in order. Each snapshot contains the table. A node that
//! starts takes the table of its newest snapshot, and walks through the log after it again. The state machine has
//! applied some of these entries already, and answers them with the outcomes that it has kept (rule: kept outcomes).
//!
//! An *epoch* is one connection to the state machine (rule: epoch of a state machine). At its beginning, the state
//! machine says which entry it has applied last, and this node compares that with its log:
//!
//! | the last applied entry | what the state machine gets |
//! |---|---|
//! | lies before the log's first entry, or before the beginning of the apply state | the newest snapshot, and then the log |
//! | is in the log, with the same term | the entries after it |
//! | has another term in the log | nothing: its state does not belong to this log |
//! | lies after the end of the log | nothing, until the log is long enough (rule: state ahead of the log) |
//!
//! If the state machine goes another way than those of a majority, its state is wrong up to the last entry that it has
//! applied. Then it gets a snapshot of another node that covers more than that, and nothing before (rule: deviating
//! state).
//!
//! It also says which versions of its behaviour it can run. If the next entry runs under another one, it gets nothing
//! (rule: version in force).
//!
//! Every failure ends the epoch, and the next one begins a little later.
//!
//! If the state machine fails at a batch, the next epoch sends the entries of this batch one by one, to find the one
//! at which it fails. Entries are left out only if an operator has ordered it (rule: skipped entry).

mod snapshots;
#[cfg(test)]
mod tests;

use std::time::Duration;

use raft_core::apply_state::{ApplyState, Doubted, Height, Sent};
use raft_core::sessions::{Outcome, SESSIONS_EASY};
use raft_core::waiters::Answer;
use raft_core::{Boot, Entry, Index, Position, Term, Time, Versions, test_injects_bug};

pub use snapshots::{
    FULL_LOG_PAUSE, Fetch, LogRoom, SNAPSHOT_BACKOFF, Taking, apply_state_behind, check_fetched,
};

/// Ends the advice for a state machine whose state does not fit the log. The log is intact, and may be the only one.
pub const EMPTY_STATE: &str = "an empty state: stop the node, and move only the folder of the state machine elsewhere (usually \
    DATADIR/state-machine). The node builds the state anew from its log";

/// First and longest wait between two attempts to reach the state machine.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));

/// The pause between two handshakes with a state machine that answers, but must not be used.
const UNUSABLE_INTERVAL: Duration = Duration::from_secs(2);

/// The pause before the next attempt with a state machine whose disk was full.
const ROOM_INTERVAL: Duration = Duration::from_secs(1);

/// How often to check whether an order to skip an entry is committed, or was dropped from the log.
const SKIP_INTERVAL: Duration = Duration::from_millis(50);

/// The pauses before a state that was found to be wrong is replaced: the first one, if this is the second time in a row, and
/// the longest. Each replacement costs a whole snapshot, and a program that depends on chance needs one again and again.
const ASTRAY_PAUSE: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(600));

/// An entry is called *poison* if the state machine has failed at it so often in a row, while it was sent alone.
/// Somebody may kill the state machine at that moment by chance, but not so often.
const POISON_ATTEMPTS: u32 = 3;

/// How many idle sessions a leader ends at the same time.
const EXPIRED_AT_ONCE: usize = 256;

/// How many it ends at the same time if very many are open.
const ENDED_AT_ONCE: usize = 1024;

/// The node's log and its snapshots, as they are at this moment.
pub trait Log {
    /// The first and the last entry that the log holds.
    fn range(&self) -> (Index, Index);

    /// Bytes of the log from this entry on.
    fn bytes_from(&self, index: Index) -> u64;

    /// The newest complete snapshot, if there is one.
    fn newest(&self) -> Option<Newest>;

    /// The next entry at or after `index` that an operator has ordered to skip, and the index of the first order
    /// that names it. The order may not be committed yet (rule: skipped entry).
    fn next_skipped(&self, index: Index) -> Option<(Index, Index)>;
}

/// What there is to know of the newest snapshot.
#[derive(Clone, Debug)]
pub struct Newest {
    /// The last entry that it covers.
    pub position: Position,
    /// Bytes of its file.
    pub bytes: u64,
    /// The state machine's name for the format of the state.
    pub format: String,
}

/// What a state machine says of itself when an epoch begins.
#[derive(Clone, Debug)]
pub struct Hello {
    /// The last entry that it has applied.
    pub applied: Position,
    /// The most entries that it takes at once.
    pub batch_entries: usize,
    /// The most bytes that it takes at once.
    pub batch_bytes: usize,
    /// The formats of snapshots that it reads and writes. Empty: it has no snapshots.
    pub formats: Vec<String>,
    /// The versions of its behaviour that it can run (rule: version in force).
    pub versions: Versions,
}

/// Why an epoch has ended, or could not begin. The sentence is for people.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Over {
    /// The epoch has ended.
    Ended(String),
    /// The state machine does not answer, or this node is not ready for it.
    Unreachable(String),
    /// It answers, and must not be used (rule: state ahead of the log).
    Unusable(String),
    /// Its disk is full. It applies nothing, but still answers queries until the next epoch begins.
    NoRoom(String),
}

/// Why a batch was not applied.
#[derive(Debug)]
pub struct BatchFailure {
    /// For people.
    pub reason: String,
    /// The entries are probably the reason: the state machine failed, died or hung while it applied them (rule:
    /// skipped entry).
    pub over_the_entries: bool,
    /// Its disk is full. It applied nothing, and answers queries as before.
    pub no_room: bool,
}

impl BatchFailure {
    /// A failure for another reason than a full disk.
    pub fn new(reason: impl Into<String>, over_the_entries: bool) -> BatchFailure {
        BatchFailure {
            reason: reason.into(),
            over_the_entries,
            no_room: false,
        }
    }
}

/// An entry at which the state machine has failed while it was sent alone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FailingEntry {
    /// 0: there is no such entry.
    pub index: Index,
    /// Why an operator must not skip it, for people. `None`: skipping may help.
    pub why_not_skip: Option<&'static str>,
    failures_in_a_row: u32,
}

/// Entries that are to go to the state machine together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Batch {
    /// The first.
    pub from: Index,
    /// The last, unless the bytes are too many.
    pub to: Index,
    /// The limit for their bytes. A single entry may be larger.
    pub max_bytes: usize,
    /// A durable snapshot covers all entries up to here and their outcomes. So the state machine may forget these
    /// outcomes (rule: kept outcomes).
    pub floor: Index,
    /// The first entry is left out, as an operator ordered.
    pub skips: bool,
}

/// What the host is to do now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Next {
    /// Wait until this entry is committed and durable here ([`Commits::committed`]), until this time has come, or
    /// until something else happens.
    Wait {
        /// [`Index::MAX`]: do not wait for an entry.
        entry: Index,
        /// [`Time::NEVER`]: do not wait for a time.
        until: Time,
    },
    /// Read the sessions of this snapshot ([`apply_state_behind`]), and call [`Commits::take_up`], or on failure
    /// [`Commits::over`]. The outcomes of entries that the snapshot covers come from these sessions only.
    TakeUp(Position),
    /// Open the epoch with this number. Then call [`Commits::opened`] or [`Commits::over`].
    Open(u64),
    /// Look up the term of this entry in the log. Then call [`Commits::compared`].
    Compare(Index),
    /// Give this snapshot to the state machine. Then call [`Commits::restored`] or [`Commits::over`].
    Restore(Position),
    /// Fetch a snapshot as of this entry or later from any voter ([`Fetch::from_any`]).
    Fetch(Index),
    /// The epoch has begun, with a state machine that has applied everything up to this entry: it can be asked
    /// queries.
    Begin(Index),
    /// State and sessions are both as of this entry, so a snapshot is possible. Take one if it is due
    /// ([`Taking::begin`]).
    Settled(Index),
    /// Read these entries, pass them to [`Commits::admit`], and send what it returns. Then call [`Commits::applied`]
    /// or [`Commits::failed`]. If the entries cannot be read, call [`Commits::unread`].
    Execute(Batch),
    /// The epoch has ended, or could not begin.
    Close(Over),
}

/// How far the log was applied, and the epoch.
pub struct Commits {
    /// What was decided about each entry.
    pub apply_state: ApplyState,
    boot: Boot,
    /// The limits of one batch.
    max_entries: usize,
    max_bytes: usize,
    connection_count: u32,
    stage: Stage,
    /// Failed attempts since the last entry was applied.
    failed_attempts: u32,
    /// Entries that are sent alone, because a batch with them has failed.
    sent_singly: Doubted,
    failing_entry: FailingEntry,
    /// See [`Commits::beyond_log`].
    beyond_log: Position,
    /// The state is wrong, and so are the outcomes that the apply state has recorded up to here (rule: deviating state).
    diverged_up_to: Option<Index>,
    /// When the state was last found to be wrong, and how often in a row.
    last_divergence: (Time, u32),
    /// A replay has given another outcome, so the recorded ones do not describe this state (rule: checked replay).
    must_record_again: bool,
    /// The highest entry that was ever recorded. It stays when the apply state begins anew.
    highest_recorded: Index,
    /// See [`Commits::note_earlier_run`].
    ran_before_start: Index,
}

enum Stage {
    /// There is no epoch.
    Closed { until: Time },
    /// The host carries out the last [`Next`], and has not reported the result yet.
    WaitingForHost,
    /// The state machine has said which entry it has applied last.
    Hello(Epoch),
    /// The log has the entries that the state machine needs next.
    Ready(Epoch),
    /// The state machine gets entries.
    Open(Epoch),
    /// The host has not heard yet why there is no epoch.
    Over(Over),
}

struct Epoch {
    hello: Hello,
    /// The first entry that was not sent to the state machine.
    next_index: Index,
    /// The last entry that it has acknowledged.
    applied: Index,
    /// The last entry that is committed and durable here, as the host has said since the last batch.
    committed: Index,
    /// The entries that were sent and not acknowledged yet.
    in_flight: Vec<Position>,
    /// The host should check whether a snapshot is due.
    check_snapshot: bool,
    /// The log is not read before this time.
    read_again_at: Time,
}

impl Commits {
    /// Creates the part of a node that passes committed entries to its state machine, which is a separate process. At first there
    /// is no connection, and no failure is known. `boot` counts the starts of this node. `max_entries` and `max_bytes` limit one
    /// batch.
    pub fn new(boot: Boot, (max_entries, max_bytes): (usize, usize)) -> Commits {
        Commits {
            apply_state: ApplyState::default(),
            boot,
            max_entries,
            max_bytes,
            connection_count: 0,
            stage: Stage::Closed { until: Time(0) }, // The first connection may be opened at once.
            failed_attempts: 0,
            sent_singly: Doubted::default(), // Entries of a failed batch, which are retried one by one.
            failing_entry: FailingEntry::default(),
            beyond_log: Position::ZERO, // Set if the state machine has applied more than the log holds.
            diverged_up_to: None, // Set if the state is found to differ from that of the majority.
            last_divergence: (Time(0), 0), // (when, how often in a row) the state was found to differ.
            must_record_again: false,
            highest_recorded: 0,
            ran_before_start: 0,
        }
    }

    /// Returns what the caller (the "host": the daemon or the simulator) must do next to get committed entries to the state
    /// machine, which is a separate process. The host calls this again when it has done that, and after every event.
    ///
    /// An `epoch` is one connection to the state machine. The stage becomes `WaitingForHost` unless an arm sets another one: the
    /// host then carries out the returned action, and reports the result by another method.
    pub fn next(&mut self, now: Time, log: &impl Log) -> Next {
        match std::mem::replace(&mut self.stage, Stage::WaitingForHost) {
            // No connection. Reconnect when the backoff is over.
            Stage::Closed { until } if now < until => {
                self.stage = Stage::Closed { until };
                wait_until(until)
            }
            Stage::Closed { .. } => self.prepare_connection(log),
            Stage::WaitingForHost => wait_until(Time::NEVER),
            // In the handshake, the state machine has named the last entry that it has applied.
            Stage::Hello(epoch) => self.compare_with_log(epoch, now, log),
            // That entry fits the log, so batches can begin.
            Stage::Ready(mut epoch) => {
                let applied = epoch.hello.applied.index;
                epoch.applied = applied;
                // This may lie before `applied`: applied entries are sent again if this node has not recorded their outcomes.
                epoch.next_index = self.apply_state.next_after(applied);
                // The log says which version of the state machine's logic must run each entry. This process may not support it.
                if let Some(reason) = self.version_mismatch(&epoch.hello, epoch.next_index) {
                    return self.close(now, reason);
                }
                self.stage = Stage::Open(epoch);
                Next::Begin(applied)
            }
            Stage::Open(mut epoch) => {
                // No batch is in flight. The last batch may have switched to a version that this state machine does not support.
                if epoch.in_flight.is_empty()
                    && let Some(reason) = self.version_mismatch(&epoch.hello, epoch.next_index)
                {
                    return self.close(now, reason);
                }
                let next = self.next_batch(&mut epoch, now, log);
                self.stage = Stage::Open(epoch);
                next
            }
            // The connection has failed, and the host must be told to close it.
            Stage::Over(reason) => self.close(now, reason),
        }
    }

    /// There is no epoch, or it has ended.
    pub fn over(&mut self, over: Over) {
        self.stage = match self.stage {
            // The host has heard the reason already. The connection was kept for queries only, and is lost now.
            Stage::Closed { .. } => Stage::Closed { until: Time(0) },
            _ => Stage::Over(over),
        };
    }

    /// Tells the caller to close the connection to the state machine, and sets the time before which no new connection is opened.
    fn close(&mut self, now: Time, reason: Over) -> Next {
        let pause = match &reason {
            // The connection broke, or could not be opened: exponential backoff.
            Over::Ended(_) | Over::Unreachable(_) => {
                let pause = doubled(BACKOFF, self.failed_attempts);
                self.failed_attempts = self.failed_attempts.saturating_add(1);
                pause
            }
            // The state machine answers, but must not be used, for example because its state does not fit the log.
            Over::Unusable(_) => UNUSABLE_INTERVAL,
            Over::NoRoom(_) => ROOM_INTERVAL, // Its disk is full.
        };
        let mut until = now + pause;
        if self.diverged_up_to.is_some() {
            // Its state differs from that of the majority, and will be replaced by a snapshot from a peer. That is expensive, so
            // wait longer the more `times` in a row it has happened.
            let (found_at, times) = self.last_divergence;
            until = until.max(found_at + pause_before_replacement(times));
        }
        self.stage = Stage::Closed { until };
        Next::Close(reason)
    }

    // ---- how an epoch begins ----

    /// Called when there is no connection to the state machine. Tells the caller to open one (`Open`), or what to do before that.
    ///
    /// `apply_state` holds the table of client sessions, as of the entry `recorded`. The table is updated entry by entry, so the
    /// log must hold the entries after `recorded`.
    fn prepare_connection(&mut self, log: &impl Log) -> Next {
        // Begin as after a restart of the node. The state machine then reports its present outcomes, and the nodes compare those.
        if std::mem::take(&mut self.must_record_again) {
            self.apply_state = ApplyState::default();
        }
        let snapshot = log.newest().map(|newest| newest.position);
        let recorded = self.apply_state.recorded;
        // The snapshot is newer than the table, as after a restart or after a snapshot was installed. Load the table from it
        // first.
        if let Some(newer_snapshot) = snapshot.filter(|snapshot| snapshot.index > recorded) {
            return Next::TakeUp(newer_snapshot);
        }
        // Free memory: the decisions whether to run each command are no longer needed for entries that the snapshot covers.
        let snapshot_index = snapshot.map_or(0, |snapshot| snapshot.index);
        self.apply_state.forget_up_to(snapshot_index);
        let (first_in_log, _) = log.range();
        let last_compacted = first_in_log.saturating_sub(1);
        if recorded < last_compacted {
            // The next entries are neither in the log nor in a snapshot. So the snapshot that covered them was found to be
            // damaged, and a peer must send another one.
            return self.fetch_snapshot(last_compacted);
        }
        // Each connection gets an id that is never used again: the count of this node's starts, and the count of connections
        // since.
        self.connection_count += 1;
        Next::Open((self.boot << 32) | u64::from(self.connection_count))
    }

    /// Whether the last batch was a replay that gave another outcome than the first run (rule: checked replay).
    pub fn must_record_again(&self) -> bool {
        self.must_record_again
    }

    /// The host has read the sessions of a snapshot. `apply_state` begins after it.
    pub fn take_up(&mut self, apply_state: ApplyState) {
        self.highest_recorded = self.highest_recorded.max(apply_state.recorded);
        self.apply_state = apply_state;
        self.stage = Stage::Closed { until: Time(0) };
    }

    /// The state machine has answered the handshake.
    pub fn opened(&mut self, hello: Hello) {
        self.stage = Stage::Hello(Epoch {
            hello,
            next_index: 0,
            applied: 0,
            committed: 0,
            in_flight: Vec::new(),
            check_snapshot: true,
            read_again_at: Time(0),
        });
    }

    /// Why the state machine must not get the entry at `index`: it cannot run the version that is in force there (rule:
    /// version in force). `None` if it can.
    fn version_mismatch(&self, hello: &Hello, index: Index) -> Option<Over> {
        let version = self.apply_state.version_at(index);
        if hello.versions.include(version) || test_injects_bug!(OldProgramRuns) {
            return None;
        }
        let Versions { lowest, highest } = hello.versions;
        let runs = match lowest == highest {
            true => format!("version {lowest} only"),
            false => format!("versions {lowest} to {highest}"),
        };
        Some(Over::Unusable(format!(
            "from entry {index} on version {version} of its behaviour is in force, and it runs {runs}. Start a program \
             that runs version {version}; until then this node votes and stores entries, and applies none. If the other nodes run \
             another program, correct StateMachineCommand"
        )))
    }

    /// A state machine has connected (`epoch` is the connection), and has named the last entry that it has applied. Compares that
    /// entry with the log, and returns what the caller must do next. If the entry lies beyond the end of the log, the connection
    /// is closed and tried again later. If the entries after it are compacted, the state machine needs a snapshot. Otherwise the
    /// log must have the entry with the same term.
    fn compare_with_log(&mut self, epoch: Epoch, now: Time, log: &impl Log) -> Next {
        // A state that was found to differ from that of the majority is replaced first.
        if let Some(next) = self.replace_state(&epoch.hello, now, log) {
            return next;
        }
        let applied = epoch.hello.applied;
        let (first, last) = log.range();
        let place_in_log = self.apply_state.height(applied.index, first, last);
        // The caller can ask for this later, with the method `beyond_log`. `ZERO`: the state machine is not ahead of the log.
        self.beyond_log = match place_in_log {
            Height::BeyondLog => applied,
            _ => Position::ZERO,
        };
        match place_in_log {
            Height::BeyondLog => {
                let sentence = format!(
                    "it has applied entry {}, and this node's log ends at {last}: waiting for the log, which \
                     must have lost entries or is another node's",
                    applied.index
                );
                self.close(now, Over::Unusable(sentence))
            }
            Height::BeforeLog => self.restore_snapshot(epoch, now, log),
            Height::WithinLog => {
                // Find the term that the log has at this index. With nothing applied there is nothing to compare, and the
                // snapshot knows the term of its last entry. Otherwise the caller must read the log (`Compare`), and call
                // `compared` itself.
                let snapshot = log.newest().map(|newest| newest.position);
                self.stage = Stage::Hello(epoch);
                let term = match snapshot {
                    _ if applied.index == 0 => applied.term,
                    Some(snapshot) if snapshot.index == applied.index => snapshot.term,
                    _ => return Next::Compare(applied.index),
                };
                // `compared` accepts or rejects the state machine by setting the stage, and `next` goes on from that stage.
                self.compared(Some(term));
                self.next(now, log)
            }
        }
    }

    /// Decides whether a state machine that has just connected may be used. In its handshake (`hello`) it has named the index and
    /// the term of its last applied entry. `log_term` is the term that this node's log has at that index; `None` if the entry
    /// cannot be read. If the terms are equal, the stage becomes `Ready`. Otherwise it becomes `Over`, and the connection will be
    /// closed.
    pub fn compared(&mut self, log_term: Option<Term>) {
        let Stage::Hello(epoch) = std::mem::replace(&mut self.stage, Stage::WaitingForHost) else {
            return; // No handshake is in progress.
        };
        let Position { index, term } = epoch.hello.applied;
        self.stage = match log_term {
            Some(log_term) if log_term == term => Stage::Ready(epoch),
            // Only in tests that plant a bug: accept the state machine although the terms differ.
            Some(_) if test_injects_bug!(OtherHistoryTaken) => Stage::Ready(epoch),
            Some(log_term) => Stage::Over(Over::Unusable(format!(
                "it has applied entry {index} of term {term}, and this node's log has term {log_term} there: its \
                 state is of another history. If other nodes were set back to older copies, it may have the only copy of the newest \
                 writes: keep its folder. Start it with {EMPTY_STATE}"
            ))),
            None => Stage::Over(Over::Unreachable(format!(
                "entry {index} cannot be read to compare"
            ))),
        };
    }

    /// The state machine that has just connected (`epoch` is the connection) needs entries that are no longer in the log. Tells
    /// the caller to restore it from the newest snapshot. If no local snapshot is new enough, tells the caller to fetch one from
    /// a peer.
    fn restore_snapshot(&mut self, epoch: Epoch, now: Time, log: &impl Log) -> Next {
        let (first, _) = log.range();
        // The snapshot must cover all entries that cannot be sent any more. Those are the compacted entries, and the entries up
        // to `base`, for which this node no longer knows whether they were duplicates that must not be run.
        let needed = self.apply_state.base().max(first.saturating_sub(1));
        let newest = log.newest();
        let Some(newest) = newest.filter(|newest| newest.position.index >= needed) else {
            // There may be no peer. But an empty state machine can run a log that is still complete, if it knows the first version.
            let can_run_all = epoch.hello.applied.index == 0 && epoch.hello.versions.include(1);
            if first <= 1 && can_run_all && self.diverged_up_to.is_none() {
                self.apply_state = ApplyState::default();
                let sentence = "this node's snapshot is damaged: the state is built from the log";
                return self.close(now, Over::Ended(sentence.to_owned()));
            }
            return self.fetch_snapshot(needed);
        };
        if newest.position.index > self.apply_state.recorded {
            // The snapshot arrived during the handshake, and is newer than this node's table of client sessions. Reconnect: the
            // table is loaded from the snapshot before the next connection opens.
            return self.close(now, Over::Ended("a newer snapshot has come".to_owned()));
        }
        let (format, formats) = (&newest.format, &epoch.hello.formats);
        if !formats.contains(format) {
            let sentence = format!(
                "it has applied {} entries, the entries up to {needed} are only in a snapshot of format \
                 {format:?}, and it reads {formats:?}. Start one that reads that format",
                epoch.hello.applied.index
            );
            return self.close(now, Over::Unusable(sentence));
        }
        // The state machine must support the version of its logic that the cluster uses for the first entry after the snapshot.
        if let Some(reason) = self.version_mismatch(&epoch.hello, newest.position.index + 1) {
            return self.close(now, reason);
        }
        self.stage = Stage::Hello(epoch); // The handshake goes on when the caller reports the restore.
        Next::Restore(newest.position)
    }

    /// The state machine has restored the snapshot that ends at `position`.
    pub fn restored(&mut self, position: Position) {
        if let Stage::Hello(mut epoch) = std::mem::replace(&mut self.stage, Stage::WaitingForHost) {
            self.diverged_up_to = None;
            epoch.hello.applied = position;
            if self.failing_entry.index <= position.index {
                self.failing_entry = FailingEntry::default();
            }
            self.stage = Stage::Ready(epoch);
        }
    }

    /// This node's own snapshot is damaged, and it needs one as of `at_least` or later.
    fn fetch_snapshot(&mut self, at_least: Index) -> Next {
        self.stage = Stage::Over(Over::Unreachable(format!(
            "the entries up to {at_least} are only in a snapshot, and this node's is damaged: another one is \
             being fetched"
        )));
        Next::Fetch(at_least)
    }

    // ---- a state that went astray ----

    /// Called when the state of this node's state machine was found to differ from that of the majority (rule: deviating state).
    /// Ends the connection to the state machine. It gets no more entries until its state is replaced, usually by a snapshot from
    /// a peer. If this happens several times in a row, a growing pause comes before the replacement.
    ///
    /// Returns the index of the last entry whose outcome was recorded, and so may be wrong. The caller stores it on disk, and
    /// passes it to [`Commits::was_astray`] after a restart.
    pub fn went_astray(&mut self, now: Time) -> Index {
        let (last_found_at, times) = self.last_divergence;
        // The count begins again at 1 if the last pause has ended at least `longest_pause` ago.
        let (_, longest_pause) = ASTRAY_PAUSE;
        let in_a_row = now < last_found_at + pause_before_replacement(times) + longest_pause;
        let times = if in_a_row { times + 1 } else { 1 };
        self.last_divergence = (now, times);
        self.diverged_up_to = Some(self.highest_recorded);
        let pause = pause_before_replacement(times).as_secs();
        let sentence = match times {
            1 => "its state is wrong".to_owned(),
            _ => format!(
                "its state was wrong {times} times in a row, so it is put right after a pause of {pause} s"
            ),
        };
        self.stage = Stage::Over(Over::Unusable(sentence));
        self.highest_recorded
    }

    /// When this node last ended, its state was wrong up to the entry at `index`.
    pub fn was_astray(&mut self, index: Index) {
        self.diverged_up_to = Some(index);
    }

    /// Called when a state machine has connected; `hello` is its handshake. If its state is known to differ from that of the
    /// majority, returns what the caller must do to replace the state: usually fetch a snapshot from a peer. Returns `None` if
    /// the handshake can go on as usual.
    fn replace_state(&mut self, hello: &Hello, now: Time, log: &impl Log) -> Option<Next> {
        // A state machine never goes back to an earlier index. So the snapshot must also be newer than all that it has applied.
        let wrong_up_to = self.diverged_up_to?.max(hello.applied.index);
        let local_snapshot_index = self.apply_state.base();
        if local_snapshot_index > wrong_up_to {
            return None; // A snapshot that is new enough has arrived. The handshake goes on to restore it.
        }
        if test_injects_bug!(AstrayGoesOn) {
            return None; // Only in tests that plant a bug: keep the wrong state.
        }
        // `formats` are the snapshot formats that it can restore. Fetch a snapshot, and close the connection meanwhile.
        if !hello.formats.is_empty() {
            let sentence = "its state is wrong: that of another node is being fetched";
            self.stage = Stage::Over(Over::Unusable(sentence.to_owned()));
            return Some(Next::Fetch(wrong_up_to + 1));
        }
        // It supports no snapshots. But if it is empty, and the log still begins at index 1, it can apply all entries again.
        let (first_in_log, _) = log.range();
        if hello.applied.index == 0 && first_in_log <= 1 {
            self.apply_state = ApplyState::default();
            self.diverged_up_to = None;
            return None;
        }
        let sentence =
            "its state is wrong, and it takes no snapshots: start it again with an empty state";
        Some(self.close(now, Over::Unusable(sentence.to_owned())))
    }

    // ---- batches ----

    /// Everything up to `index` is committed, and durable in this node's log (rule: durable before applied).
    pub fn committed(&mut self, index: Index) {
        if let Stage::Open(epoch) = &mut self.stage {
            epoch.committed = index;
        }
    }

    /// Returns the next batch of committed entries for the connected state machine (`epoch` is the connection), or what to wait
    /// for. One batch is in flight at a time.
    fn next_batch(&mut self, epoch: &mut Epoch, now: Time, log: &impl Log) -> Next {
        if !epoch.in_flight.is_empty() {
            // The answer to the last batch is still missing.
            return wait_until(Time::NEVER);
        }
        // Once after each batch, let the caller take a snapshot, if the state and the session table are at the same index
        // ("settled").
        if std::mem::take(&mut epoch.check_snapshot) && self.is_settled(epoch) {
            return Next::Settled(epoch.applied);
        }
        if now < epoch.read_again_at {
            return wait_until(epoch.read_again_at); // The log could not be read a moment ago.
        }
        let (from, committed) = (epoch.next_index, epoch.committed);
        if committed < from {
            return wait(from, Time::NEVER); // Until the entry `from` is committed.
        }
        self.choose_batch(epoch, now, log)
    }

    /// Chooses the next batch for the state machine (`epoch` is the connection). Its first entry, `epoch.next_index`, is
    /// committed.
    ///
    /// An operator can make the cluster skip an entry at which the state machine always fails, by a later Skip entry in the log.
    /// The skipped entry becomes a batch of its own. Returns a wait instead if that Skip entry is not committed yet.
    fn choose_batch(&mut self, epoch: &Epoch, now: Time, log: &impl Log) -> Next {
        let (from, committed) = (epoch.next_index, epoch.committed);
        // Free memory: the decisions whether to run each command are no longer needed for entries that the snapshot covers. But a
        // snapshot can become complete while a restarted state machine still needs those entries (rule: replay beside a snapshot).
        let snapshot_index = log.newest().map_or(0, |newest| newest.position.index);
        if snapshot_index < from || test_injects_bug!(ReplayForgetsCommands) {
            self.apply_state.forget_up_to(snapshot_index);
        }
        // `max_count` is 1 for the entries of a batch that has failed: they are retried one by one, to find the cause.
        let max_entries = self.max_entries.min(epoch.hello.batch_entries);
        let max_count = self.sent_singly.most_from(from, max_entries) as Index;
        let mut to = committed.min(from + max_count - 1);
        let mut skips = false;
        match log.next_skipped(from) {
            // The Skip entry is not committed yet, and a new leader may still remove it. Wait, and look again soon.
            Some((skipped, skip_entry_index))
                if skipped == from && skip_entry_index > committed =>
            {
                return wait(skip_entry_index, now + SKIP_INTERVAL);
            }
            Some((skipped, _)) if skipped == from => {
                to = from;
                // If the outcome of the entry is recorded already, it is too late to skip it.
                skips = from > self.apply_state.recorded;
                if skips {
                    self.apply_state.skip(from);
                }
            }
            // End the batch before the skipped entry, so that the next batch begins with it.
            Some((skipped, _)) => to = to.min(skipped - 1),
            None => {}
        }
        Next::Execute(Batch {
            from,
            to,
            max_bytes: self.max_bytes.min(epoch.hello.batch_bytes),
            // A snapshot covers the entries up to here, so the state machine may forget their outcomes.
            floor: self.apply_state.base(),
            skips,
        })
    }

    /// The entries cannot be read.
    pub fn unread(&mut self, now: Time, log: &impl Log) {
        let Stage::Open(epoch) = &mut self.stage else {
            return;
        };
        if epoch.next_index < log.range().0 && !test_injects_bug!(EpochOutlivesLog) {
            let sentence = "a snapshot took the place of the log".to_owned();
            self.stage = Stage::Over(Over::Ended(sentence));
        } else {
            epoch.read_again_at = now + BACKOFF.1;
        }
    }

    /// Returns what to send for the entries of a batch, and the entries that are left over. If an entry can only be
    /// decided when the outcome of an earlier one in the same batch is known, this entry and all later ones are left
    /// over.
    pub fn admit(&mut self, entries: Vec<Entry>) -> (Vec<Sent>, Vec<Entry>) {
        let (sent, left) = self.apply_state.admit(entries);
        assert!(
            !sent.is_empty(),
            "the first entry of a batch waits for no other outcome"
        );
        if let Stage::Open(epoch) = &mut self.stage {
            epoch
                .in_flight
                .extend(sent.iter().map(|sent| sent.position));
        }
        (sent, left)
    }

    /// Called when the state machine has applied the batch in flight on the connection (`epoch`). `applied` is its applied index
    /// now, and `outcomes` has the result of each entry of the batch. The outcomes are stored in the client sessions, to answer
    /// retries. For each outcome that was not stored before, `answer_with` is called with the answer for the client, and with the
    /// sessions as they are just after that entry. An outcome that differs from the stored one ends the connection.
    pub fn applied(
        &mut self,
        applied: Index,
        outcomes: impl IntoIterator<Item = Outcome>,
        mut answer_with: impl FnMut(&ApplyState, Position, Answer),
    ) {
        let Stage::Open(epoch) = &mut self.stage else {
            return;
        };
        epoch.next_index += epoch.in_flight.len() as Index;
        // Only in tests that plant a bug: send the last entry of the batch again.
        if test_injects_bug!(BatchesOverlap) && epoch.in_flight.len() > 1 {
            epoch.next_index -= 1;
        }
        for (&position, outcome) in epoch.in_flight.iter().zip(outcomes) {
            if self.apply_state.had_other_outcome(position.index, &outcome) {
                self.must_record_again = true;
                return self.over(Over::Ended(format!(
                    "it ran entry {} again, and gave another answer than the first time",
                    position.index
                )));
            }
            if let Some(answer) = self.apply_state.record(position, outcome) {
                answer_with(&self.apply_state, position, answer);
            }
        }
        self.highest_recorded = self.highest_recorded.max(self.apply_state.recorded);
        epoch.in_flight.clear();
        epoch.applied = applied;
        epoch.check_snapshot = true; // A snapshot may be due now.
        // Forget the commit index, so that no batch follows until the caller reports the index again. This gives the caller a
        // turn for its other work between two batches.
        epoch.committed = 0;
        self.failed_attempts = 0; // Resets the backoff for reconnecting.
        if self.failing_entry.index < epoch.next_index {
            self.failing_entry = FailingEntry::default();
        }
    }

    /// Called when the batch in flight on the connection to the state machine (`epoch`) has failed, or its result is unknown.
    /// Marks the connection as ended. If the entries are the likely cause, they are retried one by one on the next connection.
    /// For a single entry the failures in a row are counted, so that an operator can be told which entry the state machine cannot
    /// get past.
    pub fn failed(&mut self, failure: &BatchFailure) {
        let Stage::Open(epoch) = &self.stage else {
            return;
        };
        let (Some(first), Some(last)) = (epoch.in_flight.first(), epoch.in_flight.last()) else {
            return;
        };
        let (first, last) = (first.index, last.index);
        // The entries are the likely cause: the state machine failed, died or hung while it applied them.
        if failure.over_the_entries {
            self.sent_singly.failed(first, last);
            if first == last {
                let earlier_failures = match self.failing_entry.index == first {
                    true => self.failing_entry.failures_in_a_row,
                    false => 0,
                };
                self.failing_entry = FailingEntry {
                    index: first,
                    why_not_skip: self.why_not_skip(epoch, first),
                    failures_in_a_row: earlier_failures.saturating_add(1),
                };
            }
        }
        let sentence = format!("{} (entries {first} to {last})", failure.reason);
        self.stage = Stage::Over(match failure.no_room {
            true => Over::NoRoom(sentence), // The disk of the state machine is full.
            false => Over::Ended(sentence),
        });
    }

    /// See [`FailingEntry::why_not_skip`]. A skipped entry is still sent to the state machine, but without its command.
    fn why_not_skip(&self, epoch: &Epoch, index: Index) -> Option<&'static str> {
        if !self.apply_state.is_command(index) {
            return Some("it has no command, so something else fails, such as a timer");
        }
        // Nodes that restart would drop this command, and the others would keep it.
        let has_run = index <= self.ran_up_to().max(epoch.applied);
        has_run.then_some("its command has run before, and a client may have its result")
    }

    /// Before this start of the daemon, a state machine of this node has run all entries up to `index` (rule: skipped entry).
    pub fn note_earlier_run(&mut self, index: Index) {
        self.ran_before_start = index;
    }

    /// The last entry that a state machine of this node is known to have run. It never falls.
    pub fn ran_up_to(&self) -> Index {
        self.highest_recorded.max(self.ran_before_start)
    }

    /// The entry at which the state machine fails each time (rule: skipped entry).
    pub fn poison(&self) -> Option<FailingEntry> {
        Some(self.failing_entry).filter(|it| it.failures_in_a_row >= POISON_ATTEMPTS)
    }

    // ---- snapshots and sessions ----

    /// The last entry that the state machine has acknowledged in this epoch. `None` without an epoch.
    pub fn acknowledged(&self) -> Option<Index> {
        match &self.stage {
            Stage::Open(epoch) => Some(epoch.applied),
            _ => None,
        }
    }

    /// Checks again whether a snapshot is due, although nothing was applied.
    pub fn look(&mut self) {
        if let Stage::Open(epoch) = &mut self.stage {
            epoch.check_snapshot = true;
        }
    }

    /// Whether the state and the sessions are as of the same entry (rule: one index per snapshot).
    fn is_settled(&self, epoch: &Epoch) -> bool {
        let sessions_fit =
            self.apply_state.is_settled() && self.apply_state.recorded == epoch.applied;
        (sessions_fit || test_injects_bug!(SnapshotWhileOpen))
            && epoch.applied + 1 == epoch.next_index
            && !epoch.hello.formats.is_empty()
    }

    /// The last entry that the state machine has applied, if that lies after the end of this node's log. Otherwise
    /// [`Position::ZERO`].
    pub fn beyond_log(&self) -> Position {
        self.beyond_log
    }

    /// Sessions that a leader proposes to end, each with the index of its last use: those that nobody has used for `timeout`
    /// (rule: idle sessions), and while places are lacking, others that seem to be unused. If the log has a later use that
    /// the table does not know yet, the session stays open.
    pub fn unused_sessions(&self, log_time_ms: u64, timeout: Duration) -> Vec<(Index, Index)> {
        let timeout_ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
        let table = &self.apply_state.table;
        let since = log_time_ms.saturating_sub(timeout_ms);
        let mut unused = table.idle_before(since, EXPIRED_AT_ONCE);
        if self.lacks_places() {
            unused.extend(table.surplus(log_time_ms, ENDED_AT_ONCE));
        }
        unused
    }

    /// Whether so many sessions are open that a leader should end some.
    pub fn lacks_places(&self) -> bool {
        self.apply_state.table.len() > SESSIONS_EASY
    }
}

/// The pause before the next attempt: the first one, then twice as long each time, up to the longest.
pub(crate) fn doubled((first, longest): (Duration, Duration), times: u32) -> Duration {
    first.saturating_mul(1 << times.min(10)).min(longest)
}

/// The pause before a state is replaced that was found to be wrong so often in a row.
fn pause_before_replacement(times: u32) -> Duration {
    match times.checked_sub(2) {
        Some(times) if !test_injects_bug!(ReplacedWithoutPause) => doubled(ASTRAY_PAUSE, times),
        _ => Duration::ZERO,
    }
}

fn wait(entry: Index, until: Time) -> Next {
    Next::Wait { entry, until }
}

/// A wait that no committed entry ends.
fn wait_until(time: Time) -> Next {
    wait(Index::MAX, time)
}
