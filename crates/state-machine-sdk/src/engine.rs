//! The rules of the contract: epochs, order, duplicates, and one transaction for everything. This module uses no gRPC
//! and no tasks, and has one caller at a time (`&mut self`).
//!
//! Authors use [`crate::run`] instead. This module is public for simulations, which use it without a network.

mod transfer;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;

use crate::header::{HEADER_KEY, Header};
use crate::history::{Change, History};
use crate::limits::{MAX_OUTCOME_BYTES, SYNC_AFTER_BYTES};
use crate::outcomes::{OutcomeWriter, Recall};
use crate::panics::{catch_panic, locked};
use crate::refusal::Refusal;
use crate::{
    DurableStateMachine, Entry, Event, Finish, Limits, Outcome, StorageError, Transaction, read,
};

pub use crate::chunks::{Chunk, NextChunk, SendChunk};
pub use crate::header::Binding;
pub use transfer::{Restore, export};

/// The protocol version of this crate.
pub const PROTOCOL: u32 = 1;

/// A handshake with checked fields.
#[derive(Debug, Clone, Copy)]
pub struct Handshake {
    /// The lowest version of the protocol that the daemon speaks.
    pub protocol_min: u32,
    /// The highest version that the daemon speaks.
    pub protocol_max: u32,
    /// The daemon's cluster and node.
    pub binding: Binding,
    /// The new epoch; it must be larger than every earlier one (rule: in order and once).
    pub epoch: u64,
}

impl Handshake {
    /// Whether the daemon also speaks our protocol version.
    pub fn speaks_our_protocol(&self) -> bool {
        (self.protocol_min..=self.protocol_max).contains(&PROTOCOL)
    }
}

/// One entry of a batch. An entry without a command only advances the applied index.
#[derive(Debug, Clone)]
pub struct BatchEntry {
    /// Index, term and time of the entry.
    pub entry: Entry,
    /// The command to run.
    pub command: Option<Bytes>,
}

/// The bytes of all commands.
pub(crate) fn bytes_of(entries: &[BatchEntry]) -> u64 {
    let commands = entries.iter().filter_map(|entry| entry.command.as_ref());
    commands.map(|command| command.len() as u64).sum()
}

/// A batch with checked fields: its indices are consecutive from 1 or higher, and its terms never fall.
#[derive(Debug, Clone)]
pub struct Batch {
    /// The epoch of the call.
    pub epoch: u64,
    /// Outcomes up to this index need not be kept (rule: kept outcomes).
    pub results_floor: u64,
    /// The entries, in order.
    pub entries: Vec<BatchEntry>,
}

/// The result for one entry of a batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Applied {
    /// The entry was run now or earlier, with this outcome.
    Outcome(Outcome),
    /// The entry was run earlier, and its outcome is no longer kept.
    Already,
}

/// Why a call failed: it was refused, and the machine goes on; or the storage failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Failure {
    /// Only this call failed.
    Refused(Refusal),
    /// The storage failed, and the machine is not used again.
    Storage(StorageError),
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

impl From<StorageError> for Failure {
    fn from(error: StorageError) -> Self {
        Self::Storage(error)
    }
}

/// A state machine, with its applied index and epoch.
pub struct Engine {
    machine: Arc<dyn DurableStateMachine>,
    limits: Limits,
    header: Header,
    /// Recent changes, for watches. They are not part of the state.
    history: Arc<Mutex<History>>,
    /// The latest epoch; 0 before the first handshake of this process.
    epoch: u64,
    /// The log time at which the machine wants to be called next.
    timer: Option<Duration>,
    /// See [`Engine::state_hash`].
    state_hash: Option<u64>,
    commits: Commits,
    /// The commits that a crash would leave.
    synced: Commits,
}

/// All commits of this process up to one of them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Commits {
    count: u64,
    /// The applied index after the last one.
    applied_index: u64,
    /// Their entries, and the bytes of the commands, or more: see [`DurableStateMachine::weight_of_last_commit`].
    entries: u64,
    bytes: u64,
}

/// How much is committed and not synced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Unsynced {
    /// Nothing.
    Nothing,
    /// It may wait for more.
    Little,
    /// A sync should begin now.
    Much,
    /// No batch should be added before the sync under way has ended.
    TooMuch,
}

impl Engine {
    /// Wraps the application's state `machine` in an engine, which applies the Raft daemon's log entries to it. Reads from the
    /// machine's storage the *header* (the last applied index and term), and the time at which the machine wants to be woken.
    ///
    /// # Errors
    /// When the storage fails, or was written in an unknown format.
    pub fn open(
        machine: Arc<dyn DurableStateMachine>,
        limits: Limits,
    ) -> Result<Self, StorageError> {
        let header = Header::load(&*machine)?;
        // What the storage has when it is opened is durable, so the count of all commits and that of the synced ones begin equal.
        let commits = Commits {
            applied_index: header.applied_index,
            ..Commits::default()
        };
        // An empty buffer of recent changes, for watches.
        let history = History::new(&limits, header.applied_index);
        Ok(Self {
            timer: read(&*machine, |snapshot| Ok(snapshot.timer()))?,
            // Known only after the first batch.
            state_hash: None,
            machine,
            limits,
            header,
            history: Arc::new(Mutex::new(history)),
            // The epoch numbers the daemon's connections. 0: no handshake yet, so batches are refused.
            epoch: 0,
            commits,
            synced: commits,
        })
    }

    /// The applied index and term, and the owner of the state.
    pub fn header(&self) -> &Header {
        &self.header
    }

    /// The latest epoch of this process; 0 before the first handshake.
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// The log time at which the state after the latest commit wants to be called next, in milliseconds (rule: timers).
    /// A part of a millisecond counts as a whole one, so that the call does not come early. It is never 0, which means
    /// "never" between processes.
    pub fn timer_ms(&self) -> Option<u64> {
        let millis = self.timer?.as_micros().div_ceil(1000).max(1);
        Some(u64::try_from(millis).unwrap_or(u64::MAX))
    }

    /// The machine's hash of its state after the latest batch. `None`: it gives none, or there was no batch since this
    /// process began or the state was restored.
    pub fn state_hash(&self) -> Option<u64> {
        self.state_hash
    }

    /// Recent changes, for watches.
    pub(crate) fn history(&self) -> Arc<Mutex<History>> {
        self.history.clone()
    }

    /// The last index that survives a crash; 0 for a machine in memory.
    pub fn durable_index(&self) -> u64 {
        if self.machine.durable() {
            self.synced.applied_index
        } else {
            0
        }
    }

    /// How much a crash would lose. A machine in memory has nothing to sync.
    pub fn unsynced(&self) -> Unsynced {
        if self.synced == self.commits || !self.machine.durable() {
            return Unsynced::Nothing;
        }
        let (entries, bytes) = self.unsynced_amount();
        match (entries / self.limits.sync_after_entries.max(1)).max(bytes / SYNC_AFTER_BYTES) {
            0 => Unsynced::Little,
            1 => Unsynced::Much,
            _ => Unsynced::TooMuch,
        }
    }

    fn unsynced_amount(&self) -> (u64, u64) {
        let (all, synced) = (&self.commits, &self.synced);
        (all.entries - synced.entries, all.bytes - synced.bytes)
    }

    /// Handles the first call of a new connection from the Raft daemon. The *epoch* is a fencing token: the daemon gives each
    /// connection a higher one, and from now on calls with an older epoch are refused. The very first handshake also stores the
    /// daemon's cluster id and node id (the *binding*), so that no other node can use this state later.
    ///
    /// # Errors
    /// The epoch is not higher than the last one, there is no common protocol version, or the state belongs to another cluster or
    /// node; or the binding cannot be stored.
    pub fn handshake(&mut self, call: &Handshake) -> Result<(), Failure> {
        if call.epoch <= self.epoch {
            let (given, latest) = (call.epoch, self.epoch);
            return Err(Refusal::EpochNotLarger { given, latest }.into());
        }
        if !call.speaks_our_protocol() {
            let (min, max) = (call.protocol_min, call.protocol_max);
            return Err(Refusal::Protocol { min, max }.into());
        }
        match self.header.binding {
            Some(bound) if bound.cluster_id != call.binding.cluster_id => {
                let (bound, given) = (bound.cluster_id, call.binding.cluster_id);
                return Err(Refusal::OtherCluster { bound, given }.into());
            }
            Some(bound) if bound.node_id != call.binding.node_id => {
                let (bound, given) = (bound.node_id, call.binding.node_id);
                return Err(Refusal::OtherNode { bound, given }.into());
            }
            Some(_) => {}
            None => self.bind(call.binding)?,
        }
        self.epoch = call.epoch;
        Ok(())
    }

    /// Writes to the disk which cluster and node the state belongs to.
    fn bind(&mut self, binding: Binding) -> Result<(), Failure> {
        self.check_room(0, 0)?;
        let mut header = self.header;
        header.binding = Some(binding);
        self.machine.transact(&mut |transaction| {
            transaction.put_record(HEADER_KEY, &header.encode())?;
            Ok(Finish::Commit)
        })?;
        self.header = header;
        self.count_commit(0, 0);
        // If a crash undid the binding, a second cluster could use this state.
        self.machine.sync()?;
        self.synced = self.commits;
        Ok(())
    }

    /// Applies a batch of committed Raft entries to the state machine in one transaction, and returns a result for each. After a lost
    /// reply the Raft daemon sends entries again. Those are not run twice: their stored outcomes are looked up. The batch's
    /// `results_floor` is the index up to which the daemon no longer needs stored outcomes.
    ///
    /// # Errors
    /// The batch is from an earlier connection (`epoch`), leaves a gap, or its terms contradict the applied entries; or the machine
    /// failed.
    pub fn execute(&mut self, batch: &Batch) -> Result<Vec<Applied>, Failure> {
        self.check_epoch(batch.epoch)?;
        let applied = self.header.applied_index;
        // Refuse a gap. The switch is false in production; a test sets it, to accept gaps.
        if let Some(first) = batch.entries.first()
            && first.entry.index > applied.saturating_add(1)
            && !test_injects_bug!(AppliedInAnyOrder)
        {
            let given = first.entry.index;
            return Err(Refusal::OutOfOrder { given, applied }.into());
        }
        // The indices are consecutive, so the entries that were applied before come first.
        let old_count = batch
            .entries
            .partition_point(|it| it.entry.index <= applied);
        // False in production. The bug: all entries count as new.
        let old_count = if test_injects_bug!(AppliedAgain) {
            0
        } else {
            old_count
        };
        let (old, new) = batch.entries.split_at(old_count);
        self.refuse_falling_term(new)?;
        let mut outcomes = self.stored_outcomes(old)?;
        // The header is the stored applied index, applied term and results floor.
        let header = self.header_after(batch.results_floor, new);
        // Even without new entries, the batch may allow old outcomes to be forgotten.
        if header != self.header {
            outcomes.extend(self.apply(header, new)?);
        }
        Ok(outcomes)
    }

    /// Syncs all commits to disk. If the disk has no room now, returns the storage's sentence about that.
    ///
    /// # Errors
    /// When the storage fails.
    pub fn sync(&mut self) -> Result<Option<String>, StorageError> {
        let commits = match self.to_sync() {
            Ok(Some(commits)) => commits,
            Ok(None) => return Ok(None),
            Err(no_room) => return Ok(Some(no_room)),
        };
        let no_room = sync(&*self.machine)?;
        if no_room.is_none() {
            self.synced_up_to(commits);
        }
        Ok(no_room)
    }

    /// The commits that the machine's next sync will include; `None` when all are synced. So the sync can run beside
    /// later batches, and [`Engine::synced_up_to`] is told when it has ended.
    ///
    /// # Errors
    /// The storage's sentence when the disk has no room now.
    pub fn to_sync(&self) -> Result<Option<Commits>, String> {
        if self.unsynced() == Unsynced::Nothing {
            return Ok(None);
        }
        // A batch is only accepted when there is more room than its sync needs. So there is no room only if another
        // program has filled the disk since, or if short commands have changed very much.
        let (_, bytes) = self.unsynced_amount();
        self.machine.room_for(0, bytes - bytes / 4)?;
        Ok(Some(self.commits))
    }

    /// These commits are on disk.
    pub fn synced_up_to(&mut self, commits: Commits) {
        // A later sync, or a restore, may have ended before.
        if commits.count > self.synced.count {
            self.synced = commits;
        }
    }

    /// Counts a commit with so many entries and bytes of commands. `self.header` must be the one that it has stored.
    fn count_commit(&mut self, entries: u64, bytes: u64) {
        self.commits.count += 1;
        self.commits.applied_index = self.header.applied_index;
        self.commits.entries = self.commits.entries.saturating_add(entries);
        self.commits.bytes = self.commits.bytes.saturating_add(bytes);
    }

    /// Checks that the disk has room for the unsynced commits, and for this much more.
    fn check_room(&self, entries: u64, bytes: u64) -> Result<(), Refusal> {
        let unsynced = self.unsynced_amount();
        let entries = unsynced.0.saturating_add(entries);
        let bytes = unsynced.1.saturating_add(bytes);
        let room = self.machine.room_for(entries, bytes);
        room.map_err(Refusal::NoRoom)
    }

    fn refuse_falling_term(&self, new: &[BatchEntry]) -> Result<(), Refusal> {
        match new.first() {
            Some(first) if first.entry.term < self.header.applied_term => {
                Err(Refusal::Malformed(format!(
                    "entry {} has term {}, and the entry before it has term {}: terms never fall",
                    first.entry.index, first.entry.term, self.header.applied_term
                )))
            }
            _ => Ok(()),
        }
    }

    fn header_after(&self, results_floor: u64, new: &[BatchEntry]) -> Header {
        let mut header = self.header;
        // The floor only rises, because forgotten outcomes do not come back.
        header.results_floor = header.results_floor.max(results_floor);
        if let Some(last) = new.last() {
            header.applied_index = last.entry.index;
            header.applied_term = last.entry.term;
        }
        header
    }

    /// Looks up the outcomes of entries that were applied before. Fails if another entry was applied at one of these
    /// indices.
    fn stored_outcomes(&self, old: &[BatchEntry]) -> Result<Vec<Applied>, Failure> {
        if old.is_empty() {
            return Ok(Vec::new());
        }
        read(&*self.machine, |snapshot| {
            let mut recall = Recall::new(snapshot);
            let all = old.iter().map(|it| self.recall_one(&mut recall, &it.entry));
            Ok(all.collect())
        })?
    }

    /// The daemon sends an entry again that was applied before. Returns its first outcome, or [`Applied::Already`] if that
    /// is no longer kept: outcomes are kept only above the index `results_floor`. Refuses the entry if the one that was
    /// applied at its index is known to have another term.
    fn recall_one(&self, recall: &mut Recall<'_>, entry: &Entry) -> Result<Applied, Failure> {
        let kept = match entry.index > self.header.results_floor {
            true => recall.outcome(entry.index)?,
            false => None,
        };
        let applied_term = match &kept {
            Some((term, _)) => *term,
            None if entry.index == self.header.applied_index => self.header.applied_term,
            // Nobody knows the term any more, so there is nothing to compare.
            None => entry.term,
        };
        check_same_term(entry.index, applied_term, entry.term)?;
        Ok(kept.map_or(Applied::Already, |(_, outcome)| Applied::Outcome(outcome)))
    }

    /// Applies the `new` log entries to the state machine. One transaction runs them, deletes the stored outcomes that the Raft daemon
    /// no longer needs for retries (those up to the index `results_floor`), and stores `header`, which has the new applied index. If
    /// the application's code panics, the transaction is rolled back. After the commit, the events are published for watches.
    fn apply(&mut self, header: Header, new: &[BatchEntry]) -> Result<Vec<Applied>, Failure> {
        let (entries, bytes) = (new.len() as u64, bytes_of(new));
        if self.check_room(entries, bytes).is_err() {
            // The check of the disk space overestimates what the unsynced commits need. Sync them, and check again.
            self.sync()?;
            self.check_room(entries, bytes)?;
        }

        let old_floor = self.header.results_floor;
        // The closure can return only a storage error. So it leaves here what the entries produce (outcomes, events, the next timer),
        // or the error for a panic of the application's code.
        let mut effects: Result<Effects, Refusal> = Ok(Effects::default());
        let transacted = self.machine.transact(&mut |transaction| {
            effects = match run_entries(transaction, new, header.results_floor) {
                Ok(effects) => Ok(effects),
                Err(Failure::Refused(panic)) => Err(panic),
                Err(Failure::Storage(error)) => return Err(error),
            };
            if effects.is_err() {
                return Ok(Finish::RollBack);
            }
            if header.results_floor > old_floor {
                // Outcomes are stored in groups, each under the last index in it. So a group that is partly above the floor stays.
                transaction.remove_records(old_floor.saturating_add(1), header.results_floor)?;
            }
            // The applied index must be committed together with the state. Only a test sets the switch that leaves it out.
            if !test_injects_bug!(IndexNotWithState) {
                transaction.put_record(HEADER_KEY, &header.encode())?;
            }
            Ok(Finish::Commit)
        });
        transacted.map_err(|error| match &effects {
            // A panic may have caused the storage error, so report both.
            Err(panic) => StorageError::new(format!("{panic} ({error})")),
            Ok(_) => error,
        })?;
        let effects = effects?;

        (self.header, self.timer, self.state_hash) = (header, effects.timer, effects.state_hash);
        locked(&self.history).push(effects.changes, header.applied_index);
        self.count_commit(entries, bytes.max(self.machine.weight_of_last_commit()));
        Ok(effects.outcomes)
    }
}

/// Refuses an entry or snapshot whose term differs from that of the entry which was applied at its index.
fn check_same_term(index: u64, applied_term: u64, given_term: u64) -> Result<(), Refusal> {
    if applied_term == given_term {
        return Ok(());
    }
    Err(Refusal::OtherHistory {
        index,
        applied_term,
        given_term,
    })
}

/// What the entries of one transaction have produced. It counts only after the commit.
#[derive(Default)]
struct Effects {
    outcomes: Vec<Applied>,
    /// The events, for watches.
    changes: Vec<Change>,
    /// The machine's timer and hash after the last entry.
    timer: Option<Duration>,
    state_hash: Option<u64>,
}

/// Runs log entries on the state machine in `transaction`, and collects their outcomes and their events for watches. Outcomes above
/// the index `results_floor` are also stored, because the Raft daemon may send those entries again after a lost reply. Fails on a
/// storage error, or on a panic of the application's code.
///
/// The machine may set a *timer*: a time at which it wants to be woken. Each entry carries a time (`log_time`), so all replicas wake
/// at the same entry.
fn run_entries(
    transaction: &mut dyn Transaction,
    entries: &[BatchEntry],
    results_floor: u64,
) -> Result<Effects, Failure> {
    let mut effects = Effects::default();
    effects.outcomes.reserve_exact(entries.len());
    effects.timer = transaction.timer();
    let mut to_store = OutcomeWriter::default();
    for BatchEntry { entry, command } in entries {
        let index = entry.index;
        let mut timer_is_due = effects.timer.is_some_and(|timer| timer <= entry.log_time);
        // False in production. The bug: the timer is checked only at the first entry of a batch.
        if test_injects_bug!(TimerOfBatch) && !effects.outcomes.is_empty() {
            timer_is_due = false;
        }
        let (outcome, events) = match command {
            // An entry without a command, such as a leader's no-op, has an empty outcome.
            None if !timer_is_due => (Outcome::Ok(Bytes::new()), Vec::new()),
            command => run_entry(transaction, entry, command.as_ref(), timer_is_due)?,
        };
        // The entry may have set or cleared the timer.
        effects.timer = transaction.timer();
        if !events.is_empty() {
            effects.changes.push(Change { index, events });
        }
        // The switch is false in production. The bug: no outcome is stored.
        if index > results_floor && !test_injects_bug!(OutcomesNotKept) {
            to_store.push((index, entry.term), &outcome, transaction)?;
        }
        effects.outcomes.push(Applied::Outcome(outcome));
    }
    // The nodes compare this hash, to detect a replica that has diverged.
    effects.state_hash = transaction.state_hash()?;
    to_store.store(transaction)?;
    Ok(effects)
}

/// Runs one log entry on the application's state machine: calls `wake` if the machine's timer is due, and then executes the entry's
/// command, if it has one (rule: timers). Returns the outcome, and the events of both steps, for watches. A panic of the application's
/// code becomes an error that names the entry's index.
fn run_entry(
    transaction: &mut dyn Transaction,
    entry: &Entry,
    command: Option<&Bytes>,
    timer_is_due: bool,
) -> Result<(Outcome, Vec<Event>), Failure> {
    // A prefix for the message of a panic, set only while `wake` runs. An operator can skip an entry whose command panics, but the
    // timer would still be due, so a panic in `wake` would happen again.
    let mut panic_prefix = "";
    let ran = catch_panic(|| {
        if timer_is_due {
            panic_prefix = "in wake, so correct the program, for to skip the entry does not help: ";
            transaction.wake(entry)?;
            panic_prefix = "";
        }
        let outcome = match command {
            // `bounded` replaces an outcome that is too large by a short message.
            Some(command) => bounded(transaction.execute(entry, command)?, Outcome::ok),
            None => Outcome::Ok(Bytes::new()),
        };
        Ok((outcome, transaction.take_events()))
    });
    ran.map_err(|message| Refusal::Panicked {
        index: entry.index,
        message: format!("{panic_prefix}{message}"),
    })?
}

/// Syncs a machine. Returns its sentence if another program has filled the disk since [`Engine::to_sync`].
pub(crate) fn sync(machine: &dyn DurableStateMachine) -> Result<Option<String>, StorageError> {
    match machine.sync() {
        Err(error) if error.is_no_room() => Ok(Some(error.to_string())),
        synced => synced.map(|()| None),
    }
}

/// Answers a query from one snapshot. Also returns the index of that snapshot.
///
/// # Errors
/// When the machine fails.
pub fn query(machine: &dyn DurableStateMachine, query: &[u8]) -> Result<(u64, Outcome), Failure> {
    read(machine, |snapshot| {
        let header = Header::read(snapshot)?;
        match catch_panic(|| snapshot.query(query)) {
            Ok(outcome) => Ok(Ok((
                header.applied_index,
                bounded(outcome?, Outcome::Rejected),
            ))),
            Err(message) => Ok(Err(Refusal::QueryPanicked(message).into())),
        }
    })?
}

/// Replaces an outcome that is too large by a sentence that says so. `instead_of_ok` says what becomes of a success: a command has
/// been applied all the same, but a query without its answer has failed.
fn bounded(outcome: Outcome, instead_of_ok: fn(String) -> Outcome) -> Outcome {
    let length = outcome.data().len();
    if length <= MAX_OUTCOME_BYTES {
        return outcome;
    }
    let sentence = format!(
        "the result has {length} bytes, which is more than the {MAX_OUTCOME_BYTES} that can be \
         passed on, and was dropped"
    );
    match outcome {
        Outcome::Ok(_) => instead_of_ok(sentence),
        Outcome::Rejected(_) => Outcome::Rejected(sentence),
        Outcome::NotFound(_) => Outcome::NotFound(sentence),
    }
}
