//! The part of `digest_commits` that needs no I/O: which entries go to the state machine, and what clients are
//! answered. The daemon and the simulator both use it.

use std::collections::{BTreeMap, VecDeque};
use std::num::NonZeroU32;
use std::sync::Arc;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::configuration::{Configuration, Configurations};
use crate::entry::{Entry, Payload};
use crate::formats::Version;
use crate::ids::{Index, Position};
use crate::io::Refusal;
use crate::outcome_history::{Noted, is_milestone};
use crate::sessions::{Admission, AppliedKind, Outcome, OutcomeKind, SessionRefusal, SessionTable};
use crate::waiters::Answer;

/// An entry as it is sent to the state machine. Every index is sent; an entry that is not for the state machine
/// has no command, and only advances the applied index (rule: in order and once).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sent {
    /// Where it is in the log.
    pub position: Position,
    /// Log time of the entry (rule: idle sessions).
    pub log_time_ms: u64,
    /// The date of the entry, in milliseconds since 1970 (rule: dates). 0: the log had no dates then.
    pub unix_time_ms: u64,
    /// The version of the state machine's behaviour under which it is to run (rule: version in force).
    pub version: Version,
    /// What the state machine is to run.
    pub command: Option<Bytes>,
}

/// How the state of a state machine fits the log of this node (rule: state ahead of the log).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Height {
    /// The log can go on after it, if the terms at that index are equal.
    WithinLog,
    /// The state machine needs entries that were cut off, so it must restore a snapshot first.
    BeforeLog,
    /// The state machine has applied more than this log holds: it must wait until the log has caught up.
    BeyondLog,
}

/// A replay is checked against the outcomes of at most so many entries, the newest ones. Each takes four bytes.
const MAX_CHECKSUMS: usize = 1_000_000;

/// Most batches that are remembered as failed. If there are more, the first two are joined to one, with all
/// entries between them.
const MAX_DOUBTED_BATCHES: usize = 1024;

/// Batches on which the state machine failed or died. Their entries are sent one by one from then on. So the
/// entry that is the cause is found (rule: skipped entry), and a state machine that begins with nothing gets
/// further each time. All other entries are sent in whole batches.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Doubted {
    /// The first entry of each batch, by its last.
    batches: BTreeMap<Index, Index>,
}

impl Doubted {
    /// The state machine failed over the entries from `first` to `last`.
    pub fn failed(&mut self, first: Index, last: Index) {
        // A single entry that failed is found, and needs no note.
        if last > first {
            self.batches.insert(last, first);
        }
        if self.batches.len() > MAX_DOUBTED_BATCHES
            && let Some((_, first)) = self.batches.pop_first()
            && let Some(mut next) = self.batches.first_entry()
        {
            next.insert(first);
        }
    }

    /// How many entries may be sent together from `next` on; never more than `most`.
    pub fn most_from(&self, next: Index, most: usize) -> usize {
        let Some((_, first)) = self.batches.range(next..).next() else {
            return most;
        };
        let before = usize::try_from(first.saturating_sub(next)).unwrap_or(usize::MAX);
        most.min(before.max(1))
    }
}

/// The way of a node through its committed entries: how far it has applied them, and what was decided about each
/// one.
#[derive(Default)]
pub struct ApplyState {
    /// The sessions, as of the last entry that was admitted.
    pub table: SessionTable,
    /// For each admitted entry behind `base`: whether it was sent as a command.
    commands: VecDeque<bool>,
    /// A snapshot covers the entries up to here, and the decisions about them are forgotten.
    base: Index,
    /// Entries that were admitted, and that the state machine has not answered yet.
    admitted: BTreeMap<Index, (Decision, Noted)>,
    /// The state machine has answered all entries up to here, and the outcomes are in the table.
    pub recorded: Index,
    /// A checksum of the outcome of each recent entry, from `recorded` backwards. `None`: no command ran, or its outcome is unknown.
    checksums: VecDeque<Option<NonZeroU32>>,
    /// What other nodes are told of the entry at `recorded` (rule: deviating state).
    pub latest: Noted,
    /// Entries that were executed here before an order to skip them came.
    pub contradicted: Vec<Index>,
    /// Log time of the last admitted entry (rule: idle sessions).
    pub log_time_ms: u64,
    /// The configurations, from the base on, that put another version of the state machine or another calendar into force.
    in_force: Configurations,
}

enum Decision {
    /// Sent as a command. Its outcome is recorded in the session, unless that is 0.
    Command { session: Index, sequence: u64 },
    /// Skipped by an operator's order, and sent without a command (rule: skipped entry). If the state machine
    /// ran the entry before the order came, it answers with the outcome.
    Skipped { session: Index, sequence: u64 },
    /// The answer is known without the state machine.
    Settled(Answer),
}

impl ApplyState {
    /// Creates the bookkeeping for applying entries on a node that continues from a snapshot, as if it had applied all entries
    /// that the snapshot covers. The arguments are as of the snapshot's last entry: the client sessions, the entry's timestamp,
    /// and the configuration.
    pub fn behind(
        table: SessionTable,
        log_time_ms: u64,
        configuration: Arc<Configuration>,
    ) -> ApplyState {
        let index = table.applied_index();
        // The configuration says under which version of the state machine the following entries run.
        let mut in_force = Configurations::default();
        if !test_injects_bug!(SnapshotWithoutVersion) {
            in_force.append(index, configuration);
        }
        ApplyState {
            // Nothing is remembered of single entries up to `base`. The outcomes up to `recorded` are in the session table.
            base: index,
            recorded: index,
            log_time_ms,
            table,
            in_force,
            ..ApplyState::default()
        }
    }

    /// Where the entry at `index` stands in `commands`, if it is there.
    fn offset_of(&self, index: Index) -> usize {
        let offset = index.checked_sub(self.base + 1);
        offset.map_or(usize::MAX, |offset| offset as usize)
    }

    /// Whether the entry at `index` was admitted and sent as a command.
    pub fn is_command(&self, index: Index) -> bool {
        self.commands.get(self.offset_of(index)) == Some(&true)
    }

    /// The version of the state machine under which the entry at `index` runs: that of the last entry before it that put
    /// one into force (rule: version in force). Known for all entries from the base to the next one to be admitted.
    pub fn version_at(&self, index: Index) -> Version {
        self.configuration_at(index).version()
    }

    /// The configuration that says under which version and calendar the entry at `index` runs.
    fn configuration_at(&self, index: Index) -> Arc<Configuration> {
        self.in_force.as_of(index.saturating_sub(1)).1
    }

    /// How a state machine that has applied all entries up to `applied` fits a log from `first` to `last`.
    pub fn height(&self, applied: Index, first: Index, last: Index) -> Height {
        if applied > last.max(self.base) && !test_injects_bug!(StateAheadIsTaken) {
            Height::BeyondLog
        } else if applied < self.base.max(first.saturating_sub(1))
            && !test_injects_bug!(StateBehindIsTaken)
        {
            Height::BeforeLog
        } else {
            Height::WithinLog
        }
    }

    /// A state machine that has applied less than this needs a snapshot: the entries that it lacks, or the
    /// decisions about them, are gone.
    pub fn base(&self) -> Index {
        self.base
    }

    /// A snapshot covers the entries up to `index`, so the decisions about them may be forgotten.
    pub fn forget_up_to(&mut self, index: Index) {
        if index > self.base && index <= self.recorded {
            self.commands.drain(..=self.offset_of(index));
            self.in_force.forget_before(index);
            self.checksums.truncate((self.recorded - index) as usize);
            self.base = index;
        }
    }

    /// Whether the outcomes of all admitted entries are recorded, so that the session table has
    /// everything up to `recorded`.
    pub fn is_settled(&self) -> bool {
        self.table.applied_index() == self.recorded
    }

    /// An operator's Skip for the entry at `index` is committed (rule: skipped entry). If the entry was
    /// admitted already, that decision is changed, unless its outcome is recorded.
    pub fn skip(&mut self, index: Index) {
        self.table.skip(index);
        let offset = self.offset_of(index);
        if let Some((admitted, _)) = self.admitted.get_mut(&index)
            && let Decision::Command { session, sequence } = *admitted
        {
            self.commands[offset] = false;
            self.table.record_skipped(index, session, sequence);
            *admitted = Decision::Skipped { session, sequence };
        }
    }

    /// The first entry to send to a state machine that has applied all entries up to `applied`.
    pub fn next_after(&self, applied: Index) -> Index {
        if test_injects_bug!(LostNotSentAgain) {
            return self.recorded + 1;
        }
        applied.min(self.recorded) + 1
    }

    /// Turns committed entries into the next batch for the state machine. Returns the batch, and the entries that are left for
    /// the next batch.
    ///
    /// Every entry is sent, but it carries its command only if that must be run: a client's retry does not. Entries that are
    /// sent again, to a state machine that has restarted, get the same decision as the first time.
    ///
    /// # Panics
    /// An entry is at or below the [base](Self::base). It would be sent without its command.
    pub fn admit(&mut self, mut entries: Vec<Entry>) -> (Vec<Sent>, Vec<Entry>) {
        // About once a second an entry is a *milestone*, at which nodes compare their states. A batch ends at its last
        // milestone, so that the state can be read exactly there.
        let max_count = self.count_to_last_milestone(&entries);
        let mut batch = Vec::with_capacity(max_count);
        let first_index = entries.first().map_or(0, |first| first.index);
        let mut configuration = self.configuration_at(first_index);
        let version = configuration.version();
        for entry in &entries[..max_count] {
            assert!(
                entry.index > self.base,
                "the decision about this entry is forgotten"
            );
            let is_new = entry.index > self.table.applied_index();
            if is_new {
                // A retry needs the outcome of its first attempt, which has not been returned yet.
                if self.table.must_wait(entry) {
                    break;
                }
                // Decides, by the client sessions, whether the command is run.
                self.admit_new(entry);
            }
            // The decision of `admit_new`, made just now or when the entry was first sent.
            let mut is_run = self.is_command(entry.index);
            is_run |= test_injects_bug!(RetryIsSent);
            let command = match &entry.payload {
                Payload::Command(command) if is_run => Some(command.bytes.clone()),
                _ => None,
            };
            batch.push(Sent {
                position: entry.position(),
                log_time_ms: entry.log_time_ms,
                // Log time is a monotonic clock. The configuration's calendar converts it to wall-clock time.
                unix_time_ms: configuration.calendar.date_ms(entry.log_time_ms),
                version,
                command,
            });
            // A new calendar, or a new version of the state machine's behaviour, applies from the next entry on. All entries of
            // a batch must have the same version.
            if let Payload::Configuration(next) = &entry.payload
                && (next.version(), next.calendar)
                    != (configuration.version(), configuration.calendar)
            {
                // Kept for `configuration_at`, which later batches ask.
                self.in_force.append(entry.index, next.clone());
                configuration = next.clone();
                if next.version() != version && !test_injects_bug!(VersionOfBatch) {
                    break;
                }
            }
        }
        let left_over = entries.split_off(batch.len());
        (batch, left_over)
    }

    /// How many of these entries come before the end of the last milestone among them; all, if there is none. A batch has
    /// one end, however many milestones it has: else a log in which entries are rare would be run one by one.
    fn count_to_last_milestone(&self, entries: &[Entry]) -> usize {
        let mut last = entries.len();
        let mut before_ms = self.log_time_ms;
        for (count, entry) in (1..).zip(entries) {
            if is_milestone(before_ms, entry.log_time_ms) {
                last = count;
            }
            before_ms = before_ms.max(entry.log_time_ms);
        }
        last
    }

    /// Decides about a committed entry that is seen for the first time. The session table says whether it is a command to run,
    /// or whether the client's answer is known without the state machine (`Settled`), as for a retry or the opening of a
    /// session. The decision is kept until the state machine has answered the entry ([`ApplyState::record`]).
    fn admit_new(&mut self, entry: &Entry) {
        // The fingerprint is a hash of the entry. Nodes compare it, and the entry's outcome, to detect diverging state machines.
        // At a *milestone*, about once a second, they also compare their states.
        let is_milestone = is_milestone(self.log_time_ms, entry.log_time_ms);
        let mut fingerprint = Noted::new(entry, is_milestone);
        self.log_time_ms = self.log_time_ms.max(entry.log_time_ms);
        // An operator can tell all nodes to skip an entry that crashes the state machine. If this node has sent that entry as a
        // command already, the skip came too late. Such indexes are collected in `contradicted` for the caller.
        if let Payload::Skip { index } = entry.payload
            && self.is_command(index)
        {
            self.contradicted.push(index);
        }
        let admission = self.table.admit(entry);
        // Set in advance: the fingerprint is published only after the state machine has answered the entry.
        fingerprint.has_run = matches!(admission, Admission::Execute(_));
        // One flag for each entry, which `is_command` reads. So the entry can be sent in the same way again after a restart of
        // the state machine.
        self.commands.push_back(fingerprint.has_run);
        let decision = Self::decision_for(entry, admission);
        self.admitted.insert(entry.index, (decision, fingerprint));
    }

    /// Translates the session table's verdict about `entry`: a command to run, a command that an operator has skipped, or an
    /// answer that is known without the state machine (`Settled`).
    fn decision_for(entry: &Entry, admission: Admission) -> Decision {
        let (session, sequence) = match &entry.payload {
            Payload::Command(command) => (command.session, command.sequence),
            // No command, so these values are not used.
            _ => (0, 0),
        };
        let position = entry.position();
        match admission {
            Admission::Execute(_) => Decision::Command { session, sequence },
            // An operator has skipped this very entry. A client's retry of a skipped entry does not match: its outcome names the
            // index of the first attempt, so the next arm answers it like any other retry.
            Admission::Known(outcome) if outcome == Outcome::skipped(entry.index) => {
                Decision::Skipped { session, sequence }
            }
            Admission::Known(outcome) => Decision::Settled(Answer::Outcome(position, outcome)),
            Admission::Refused(refusal) => Decision::Settled(match refusal {
                SessionRefusal::Expired => Answer::SessionExpired,
                // The sequence number is too old: the client has acknowledged its outcome, or is far ahead of it.
                SessionRefusal::Stale => Answer::Stale,
                // The client has used this sequence number for a different command.
                SessionRefusal::Taken => Answer::Refused(Refusal::NumberTaken),
            }),
            // Entries that have nothing for the state machine.
            Admission::Nothing(kind) => Decision::Settled(match kind {
                AppliedKind::Registered { .. } => Answer::Registered(position),
                AppliedKind::KeptAlive => Answer::KeptAlive(position),
                AppliedKind::KeepAliveExpired => Answer::SessionExpired,
                AppliedKind::Other => {
                    let outcome = Outcome {
                        kind: OutcomeKind::Ok,
                        data: Bytes::new(),
                    };
                    Answer::Outcome(position, outcome)
                }
            }),
        }
    }

    /// Whether the command at `index` has run before, and is known to have had another outcome then (rule: checked replay).
    pub fn had_other_outcome(&self, index: Index, outcome: &Outcome) -> bool {
        let age = self.recorded.checked_sub(index);
        let first = age.and_then(|age| *self.checksums.get(age as usize)?);
        first.is_some_and(|first| checksum(outcome).is_some_and(|second| second != first))
    }

    /// Takes the outcome that the state machine has returned for the entry at `position`, keeps it in the session table for
    /// retries, and returns the answer for the client. None if an outcome of this entry was recorded before: entries are sent
    /// again to a state machine that has restarted.
    pub fn record(&mut self, position: Position, outcome: Outcome) -> Option<Answer> {
        let index = position.index;
        if index <= self.recorded {
            return None;
        }
        self.recorded = index;
        self.checksums.truncate(MAX_CHECKSUMS - 1);
        self.checksums.push_front(None);
        // The decision whether to run the entry was made when it was sent.
        let (decision, fingerprint) = self.admitted.remove(&index)?;
        // The caller reads the fingerprint of the last recorded entry from here, to compare it with other nodes.
        self.latest = fingerprint;
        let (session, sequence) = match decision {
            // The answer was known without the state machine, as for a retry, so `outcome` means nothing.
            Decision::Settled(answer) => return Some(answer),
            Decision::Command { session, sequence } => (session, sequence),
            Decision::Skipped { session, sequence } => {
                // An operator has asked to skip this entry, so it was sent without its command, and the outcome should be
                // empty. A real result means that the state machine had run the command earlier. Then that result counts, and
                // the entry is noted in `contradicted` as a skip that came too late.
                let is_empty = outcome.kind == OutcomeKind::Ok && outcome.data.is_empty();
                self.latest.has_run = !is_empty && outcome.kind != OutcomeKind::AlreadyApplied;
                if !self.latest.has_run {
                    return Some(Answer::Outcome(position, Outcome::skipped(index)));
                }
                self.contradicted.push(index);
                (session, sequence)
            }
        };
        self.checksums[0] = checksum(&outcome);
        self.table.record(index, session, sequence, outcome.clone());
        Some(Answer::Outcome(position, outcome))
    }
}

/// `None`: the state machine has forgotten the outcome.
fn checksum(outcome: &Outcome) -> Option<NonZeroU32> {
    let hash = xxh3_64_with_seed(outcome.compared_data(), outcome.kind.code().into());
    NonZeroU32::new(hash as u32 | 1).filter(|_| outcome.kind != OutcomeKind::AlreadyApplied)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::configuration::Configuration;
    use crate::entry::Command;

    fn command(index: Index, session: Index, sequence: u64) -> Entry {
        let bytes = Bytes::from(format!("command {session}/{sequence}"));
        let command = Command {
            session,
            sequence,
            acked_below: 0,
            bytes,
        };
        Entry {
            index,
            term: 1,
            log_time_ms: 0,
            payload: Payload::Command(command),
        }
    }

    fn register(index: Index) -> Entry {
        Entry {
            index,
            term: 1,
            log_time_ms: 0,
            payload: Payload::RegisterSession,
        }
    }

    fn said(text: &str) -> Outcome {
        Outcome {
            kind: OutcomeKind::Ok,
            data: Bytes::from(text.to_owned()),
        }
    }

    fn is_command(sent: &Sent) -> bool {
        sent.command.is_some()
    }

    /// Entry 150 is poison to a program that begins with nothing each time. It is found after few failures, and
    /// what is before its batch is never sent one by one.
    #[test]
    fn only_the_batch_that_failed_is_sent_one_by_one() {
        let (poison, most) = (150, 100);
        let mut doubted = Doubted::default();
        let mut lives = Vec::new();
        for _ in 0..3 {
            let (mut next, mut calls) = (1, 0);
            loop {
                let last = next + doubted.most_from(next, most) as Index - 1;
                calls += 1;
                if (next..=last).contains(&poison) {
                    doubted.failed(next, last);
                    lives.push((calls, next, last));
                    break;
                }
                next = last + 1;
            }
        }
        assert_eq!(lives, [(2, 101, 200), (51, 150, 150), (51, 150, 150)]);
        assert_eq!(doubted.most_from(200, most), 1);
        assert_eq!(doubted.most_from(201, most), most);
        assert_eq!(doubted.most_from(40, most), 61, "up to the batch");
    }

    /// A program survives single entries, dies over any whole batch, and begins with nothing each time: each
    /// life brings it further.
    #[test]
    fn a_program_that_dies_over_every_batch_comes_to_the_end() {
        let (most, end) = (100, 1_000);
        let mut doubted = Doubted::default();
        let mut lives = Vec::new();
        while lives.last() != Some(&end) {
            let mut next = 1;
            while next <= end && doubted.most_from(next, most) == 1 {
                next += 1;
            }
            doubted.failed(next, next + most as Index - 1);
            let further = lives.last().is_none_or(|before| next > *before);
            assert!(further, "{lives:?}, and then {next}");
            lives.push(next.min(end));
        }
    }

    /// Two ends that have nothing to do with each other make nobody send one by one what lies between them;
    /// only what is too much to remember does.
    #[test]
    fn what_lies_between_two_batches_that_failed_is_not_in_doubt() {
        let mut doubted = Doubted::default();
        doubted.failed(901, 1_000);
        doubted.failed(101, 200);
        let most = [1, 101, 200, 201, 901, 1_000, 1_001].map(|next| doubted.most_from(next, 500));
        assert_eq!(most, [100, 1, 1, 500, 1, 1, 500]);
        let batches = 2 * MAX_DOUBTED_BATCHES as Index;
        for batch in 0..batches {
            doubted.failed(batch * 1_000 + 1, batch * 1_000 + 100);
        }
        assert_eq!(doubted.batches.len(), MAX_DOUBTED_BATCHES);
        assert!((0..batches).all(|batch| doubted.most_from(batch * 1_000 + 50, 500) == 1));
    }

    #[test]
    fn a_retry_in_the_same_batch_waits_for_the_outcome_and_is_answered_with_it() {
        let mut state = ApplyState::default();
        let entries = vec![
            register(1),
            command(2, 1, 1),
            command(3, 1, 1),
            command(4, 0, 0),
        ];
        let (sent, left) = state.admit(entries);
        assert_eq!(
            sent.iter().map(is_command).collect::<Vec<_>>(),
            [false, true]
        );
        assert_eq!(left.len(), 2);
        state.record(sent[0].position, said("")).unwrap();
        state.record(sent[1].position, said("done")).unwrap();
        let (sent, left) = state.admit(left);
        assert_eq!(
            sent.iter().map(is_command).collect::<Vec<_>>(),
            [false, true]
        );
        assert!(left.is_empty());
        let answer = state.record(sent[0].position, said("ignored")).unwrap();
        assert_eq!(answer, Answer::Outcome(sent[0].position, said("done")));
    }

    /// Rule: one command for each number.
    #[test]
    fn who_uses_a_number_again_hears_it() {
        let mut state = ApplyState::default();
        let mut other = command(3, 1, 1);
        other.payload = match command(3, 1, 2).payload {
            Payload::Command(command) => Payload::Command(Command {
                sequence: 1,
                ..command
            }),
            payload => payload,
        };
        let mut left = vec![register(1), command(2, 1, 1), other, command(4, 1, 1)];
        let mut answers = Vec::new();
        while !left.is_empty() {
            let (sent, later) = state.admit(left);
            for sent in sent {
                let outcome = said(if is_command(&sent) { "done" } else { "" });
                answers.extend(state.record(sent.position, outcome));
            }
            left = later;
        }
        let done = |index| Answer::Outcome(Position { index, term: 1 }, said("done"));
        let taken = Answer::Refused(Refusal::NumberTaken);
        assert_eq!(answers[1..], [done(2), taken, done(4)]);
    }

    #[test]
    fn what_an_instance_lost_is_sent_as_it_was_and_the_table_is_not_asked_again() {
        let log = vec![register(1), command(2, 1, 1), command(3, 1, 1)];
        let mut state = ApplyState::default();
        for entry in &log {
            let (sent, _) = state.admit(vec![entry.clone()]);
            state.record(sent[0].position, said("first")).unwrap();
        }
        assert_eq!(state.next_after(0), 1, "an empty instance gets everything");
        assert_eq!(
            state.next_after(9),
            4,
            "one that is ahead goes on where the state is"
        );
        let (sent, left) = state.admit(log);
        assert!(left.is_empty());
        assert_eq!(
            sent.iter().map(is_command).collect::<Vec<_>>(),
            [false, true, false]
        );
        for sent in sent {
            assert_eq!(state.record(sent.position, said("second")), None);
        }
        let (sent, _) = state.admit(vec![command(4, 1, 1)]);
        let answer = state.record(sent[0].position, said("third")).unwrap();
        assert_eq!(answer, Answer::Outcome(sent[0].position, said("first")));
    }

    #[test]
    fn a_replay_may_differ_only_in_error_texts_and_forgotten_outcomes() {
        let rejected = |text| Outcome {
            kind: OutcomeKind::Rejected,
            ..said(text)
        };
        let mut state = ApplyState::default();
        let mut log = vec![register(1)];
        log.extend((2..=4).map(|index| command(index, 0, 0)));
        let forgotten = Outcome {
            kind: OutcomeKind::AlreadyApplied,
            ..said("")
        };
        let outcomes = [said(""), said("a"), rejected("a"), forgotten.clone()];
        for (sent, outcome) in state.admit(log).0.iter().zip(outcomes) {
            state.record(sent.position, outcome);
        }
        for base in [0, 1] {
            state.forget_up_to(base);
            let differing = |outcome| {
                Vec::from_iter((1..=5).filter(|it| state.had_other_outcome(*it, &outcome)))
            };
            assert_eq!(differing(said("a")), [3]);
            assert_eq!(differing(said("")), [2, 3]);
            assert_eq!(differing(rejected("b")), [2]);
            assert!(differing(forgotten.clone()).is_empty());
        }
    }

    #[test]
    fn a_batch_whose_epoch_failed_is_sent_again_as_it_was() {
        let mut state = ApplyState::default();
        let log = vec![register(1), command(2, 1, 1)];
        let (first, _) = state.admit(log.clone());
        // The epoch ended here: nothing was recorded, and the instance may have applied both.
        let (sent, _) = state.admit(log);
        assert_eq!(first, sent);
        assert_eq!(
            state.record(sent[0].position, said("")),
            Some(Answer::Registered(sent[0].position))
        );
        let answer = state.record(sent[1].position, said("kept")).unwrap();
        assert_eq!(answer, Answer::Outcome(sent[1].position, said("kept")));
    }

    #[test]
    fn a_walk_goes_on_behind_a_snapshot_as_if_nothing_had_happened() {
        let log: Vec<Entry> = (2..=200)
            .map(|index| command(index, 1, index / 2))
            .collect();
        let mut whole = ApplyState::default();
        let mut resumed = ApplyState::default();
        for entry in std::iter::once(register(1)).chain(log) {
            for state in [&mut whole, &mut resumed] {
                let (sent, left) = state.admit(vec![entry.clone()]);
                assert!(left.is_empty());
                state.record(sent[0].position, said("done"));
            }
            if entry.index % 63 == 0 {
                assert!(resumed.is_settled());
                let table = SessionTable::decode(resumed.table.encode()).unwrap();
                assert_eq!(table, whole.table);
                resumed = ApplyState::behind(table, 0, Arc::default());
                assert_eq!(
                    (resumed.base(), resumed.recorded),
                    (entry.index, entry.index)
                );
            }
            if entry.index == 140 {
                whole.forget_up_to(130);
            }
        }
        assert_eq!(resumed.table, whole.table);
        let again: Vec<Entry> = (190..=200).map(|i| command(i, 1, i / 2)).collect();
        assert_eq!(resumed.admit(again.clone()).0, whole.admit(again).0);
        whole.forget_up_to(900);
        assert_eq!(whole.base(), 130, "what is not recorded is not forgotten");
    }

    /// What was sent as a command is known behind the base, however often the base moves.
    #[test]
    fn decisions_are_kept_behind_the_base() {
        for base in [0, 1, 63, 64, 1000] {
            let table = SessionTable::empty_as_of(base);
            let mut state = ApplyState::behind(table, 0, Arc::default());
            for index in base + 1..base + 300 {
                let entry = match index % 3 {
                    0 => command(index, 0, 0),
                    _ => register(index),
                };
                let (sent, _) = state.admit(vec![entry]);
                state.record(sent[0].position, said(""));
            }
            for forgotten in [base + 1, base + 100, base + 250] {
                state.forget_up_to(forgotten);
                for index in forgotten + 1..base + 300 {
                    assert_eq!(state.is_command(index), index % 3 == 0, "{index}");
                }
                assert_eq!(state.commands.len() as Index, base + 299 - forgotten);
                assert!((0..=forgotten).all(|index| !state.is_command(index)));
            }
        }
    }

    #[test]
    fn an_entry_that_ran_before_the_order_came_counts_as_run() {
        let log = [register(1), command(2, 1, 1), command(3, 1, 1)];
        let state = |skipped: bool, outcome: Outcome| {
            let mut state = ApplyState::default();
            let (sent, _) = state.admit(vec![log[0].clone()]);
            state.record(sent[0].position, said(""));
            if skipped {
                state.skip(2);
            }
            let (sent, _) = state.admit(vec![log[1].clone()]);
            assert_eq!(is_command(&sent[0]), !skipped);
            let first = state.record(sent[0].position, outcome).unwrap();
            let (sent, _) = state.admit(vec![log[2].clone()]);
            let retry = state.record(sent[0].position, said("")).unwrap();
            let told = |answer| match answer {
                Answer::Outcome(_, outcome) => outcome,
                other => panic!("{other:?}"),
            };
            (
                told(first),
                told(retry),
                state.contradicted,
                state.table.chain(),
            )
        };
        let ran = state(false, said("done"));
        let known_too_late = state(true, said("done"));
        assert_eq!((&known_too_late.0, &known_too_late.1), (&ran.0, &ran.1));
        assert_eq!((ran.2, known_too_late.2), (vec![], vec![2]));
        assert_eq!(known_too_late.3, ran.3, "its chain is that of its state");
        let never_ran = state(true, said(""));
        assert_eq!(never_ran.0, Outcome::skipped(2));
        assert_eq!(never_ran.1, Outcome::skipped(2));
        assert!(never_ran.2.is_empty() && never_ran.3 != ran.3);
    }

    #[test]
    fn an_order_that_names_a_retry_changes_nothing_of_what_it_is_told() {
        let mut state = ApplyState::default();
        let (sent, _) = state.admit(vec![register(1), command(2, 1, 1)]);
        state.record(sent[0].position, said(""));
        state.record(sent[1].position, said("done"));
        state.skip(3);
        let (sent, _) = state.admit(vec![command(3, 1, 1)]);
        assert!(!is_command(&sent[0]));
        let retry = state.record(sent[0].position, said(""));
        assert_eq!(retry, Some(Answer::Outcome(sent[0].position, said("done"))));
    }

    #[test]
    fn a_skipped_entry_is_sent_as_nothing_whether_it_was_tried_or_not() {
        for tried in [false, true] {
            let mut state = ApplyState::default();
            let (sent, _) = state.admit(vec![register(1)]);
            state.record(sent[0].position, said(""));
            if tried {
                let (sent, _) = state.admit(vec![command(2, 1, 1)]);
                assert!(is_command(&sent[0]));
            }
            state.skip(2);
            let (sent, _) = state.admit(vec![command(2, 1, 1)]);
            assert!(!is_command(&sent[0]));
            let Some(Answer::Outcome(_, told)) = state.record(sent[0].position, said("")) else {
                panic!("nobody is told")
            };
            assert_eq!(told.kind, OutcomeKind::Rejected);
            // A retry is told the same, and not run either.
            let (sent, _) = state.admit(vec![command(3, 1, 1)]);
            assert!(!is_command(&sent[0]));
            let again = state.record(sent[0].position, said("")).unwrap();
            assert_eq!(again, Answer::Outcome(sent[0].position, told));
            state.skip(3);
            assert_eq!(state.recorded, 3, "what is recorded stays");
        }
    }

    /// Rule: deviating state. All nodes end a batch at the same entry of each second, and give a quiet log as one batch to
    /// a program that begins with nothing.
    #[test]
    fn a_batch_ends_at_its_last_milestone() {
        let log = |pause_ms: u64| -> Vec<Entry> {
            let entry = |index: Index| Entry {
                log_time_ms: index * pause_ms,
                ..command(index, 0, 0)
            };
            (1..=100).map(entry).collect()
        };
        let sent = |state: &mut ApplyState, log| state.admit(log).0.len();
        let quiet = sent(&mut ApplyState::default(), log(5_000));
        assert_eq!(quiet, 100, "each entry is a milestone");
        let mut state = ApplyState::default();
        let (first, left) = state.admit(log(29));
        assert_eq!(first.len(), 69, "the first entry that has reached 2 s");
        assert_eq!(state.admit(left).0.len(), 31, "none has reached 3 s");
        assert_eq!(
            sent(&mut state, log(29)),
            100,
            "they are run again together"
        );
    }

    /// Rule: version in force. It does not matter how the entries are batched, nor where the state began.
    #[test]
    fn entries_run_under_the_version_at_their_place() {
        let activation = |index, version| {
            let configuration = Configuration {
                newer_version: version,
                ..Configuration::default()
            };
            Entry {
                payload: Payload::Configuration(configuration.into()),
                ..register(index)
            }
        };
        let mut log: Vec<Entry> = (1..=7).map(|index| command(index, 0, 0)).collect();
        for (index, version) in [(2, 2), (4, 2), (6, 3)] {
            log[index - 1] = activation(index as Index, version);
        }
        let run = |state: &mut ApplyState, mut left: Vec<Entry>| {
            let mut versions = Vec::new();
            while !left.is_empty() {
                let (sent, later) = state.admit(left);
                for sent in sent {
                    state.record(sent.position, said(""));
                    versions.push(sent.version);
                }
                left = later;
            }
            versions
        };
        let expected = [1, 1, 2, 2, 2, 2, 3];
        let mut state = ApplyState::default();
        assert_eq!(run(&mut state, log.clone()), expected);
        let again = run(&mut state, log.clone());
        assert_eq!(again, expected, "to a program that begins with nothing");
        state.forget_up_to(3);
        assert_eq!(run(&mut state, log[3..].to_vec()), expected[3..]);
        let newest = match &log[5].payload {
            Payload::Configuration(newest) => newest.clone(),
            other => panic!("{other:?}"),
        };
        let mut behind = ApplyState::behind(SessionTable::empty_as_of(6), 0, newest);
        assert_eq!(run(&mut behind, log[6..].to_vec()), [3]);
    }

    /// Rule: dates. A calendar ends no batch, and is in force behind its own entry.
    #[test]
    fn entries_have_the_date_at_their_place() {
        let mut log: Vec<Entry> = (1..=5).map(|index| command(index, 0, 0)).collect();
        let calendar = |begins_ms, earliest_ms| {
            let calendar = crate::dates::Calendar {
                begins_ms,
                earliest_ms,
            };
            let configuration = Configuration {
                calendar,
                ..Configuration::default()
            };
            Payload::Configuration(configuration.into())
        };
        log[1].payload = calendar(1_000, 0);
        log[3].payload = calendar(500, 1_005);
        for entry in &mut log {
            entry.log_time_ms = entry.index;
        }
        let dates = |state: &mut ApplyState, log: &[Entry]| -> Vec<u64> {
            let (sent, left) = state.admit(log.to_vec());
            assert!(left.is_empty());
            sent.iter().map(|sent| sent.unix_time_ms).collect()
        };
        let mut state = ApplyState::default();
        let expected = [0, 0, 1_003, 1_004, 1_005];
        assert_eq!(dates(&mut state, &log), expected);
        assert_eq!(dates(&mut state, &log[2..]), expected[2..], "sent again");
    }
}
