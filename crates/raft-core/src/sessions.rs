//! Exactly once (§6.3 of the dissertation; rule: exactly once): which entries reach the state machine.
//!
//! The table is a function of the log: every replica that has applied the same entries holds the same
//! table. It is asked once for every entry, in order of index, before the entry is handed to the state
//! machine; so a retry that is in the log a second time is recognised, and gets the outcome of
//! the first.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::num::NonZeroU64;

use bytes::{Buf, BufMut, Bytes, BytesMut, TryGetError};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::entry::{Command, Entry, Payload};
use crate::formats::COMMAND_HASHES;
use crate::ids::{Index, Term};
use crate::io::Refusal;

/// Most sessions in the table. If one more is registered, the session that was idle for longest ends; a leader
/// takes care that this never happens ([`SessionRoom`]). This is a constant and no setting, because replicas
/// with different limits would come to different states.
pub const MAX_SESSIONS: usize = 16_384;

/// If there are more sessions than this, a leader ends some that nobody uses ([`SessionTable::surplus`]). Only
/// leaders use this number and the next two, so they may differ between programs.
pub const SESSIONS_EASY: usize = MAX_SESSIONS / 4 * 3;

/// So many of the newest unused sessions are kept, because their clients are probably about to use them.
pub const SESSIONS_NEW: usize = MAX_SESSIONS / 4;

/// A session that was used within this much log time, in milliseconds, never ends to make room. A client that
/// waits for an answer asks again much sooner.
pub const SESSION_IN_USE_MS: u64 = 60_000;

/// How many outcomes of one session the table keeps until the client acknowledges them. If there is one more,
/// the oldest is forgotten, and its sequence counts as acknowledged. A constant for the same reason as
/// [`MAX_SESSIONS`].
pub const SESSION_WINDOW: usize = 256;

/// Most bytes of outcomes that are kept for retries, of all sessions together. If there are more, the outcomes
/// of the idlest sessions are forgotten until half of this is left. A retry then hears that the entry was
/// applied, but not with what result. The entry is never run again.
pub const MAX_OUTCOME_BYTES: u64 = 64 << 20;

/// The layout of [`SessionTable::encode`].
const TABLE_VERSION: u8 = 2;

/// The layout with the hashes of commands.
const WITH_HASHES: u8 = 3;

/// These bytes are no session table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadTable {
    /// They end too early, or go on too long.
    #[error("the session table has the wrong length")]
    Length,
    /// Another layout.
    #[error("the session table has layout {0}: was it written by a newer version?")]
    Version(u8),
    /// More sessions, or outcomes of one, than a table has.
    #[error("the session table has more sessions or outcomes than the limits allow")]
    TooMany,
    /// Two parts of it cannot both be true.
    #[error("the session table contradicts itself")]
    Contradiction,
}

impl From<TryGetError> for BadTable {
    fn from(_: TryGetError) -> BadTable {
        BadTable::Length
    }
}

/// What the state machine said of an entry.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Outcome {
    /// How the entry ended.
    pub kind: OutcomeKind,
    /// The result, or a sentence.
    pub data: Bytes,
}

impl Outcome {
    /// The data that every run of the command must give. Error texts are for people, and may differ between programs.
    pub(crate) fn compared_data(&self) -> &[u8] {
        match self.kind {
            OutcomeKind::Ok => &self.data,
            _ => &[],
        }
    }

    /// Of an entry that is left out by an operator's order (rule: skipped entry).
    pub fn skipped(index: Index) -> Outcome {
        let sentence = format!("entry {index} was skipped by an operator: it was not applied");
        Outcome {
            kind: OutcomeKind::Rejected,
            data: Bytes::from(sentence),
        }
    }

    /// For an entry that was applied, and whose outcome is forgotten.
    fn forgotten() -> Outcome {
        Outcome {
            kind: OutcomeKind::AlreadyApplied,
            data: Bytes::new(),
        }
    }
}

/// How an entry ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum OutcomeKind {
    /// Applied; the data is the result.
    Ok = 1,
    /// Refused, and the state is unchanged. The data is a sentence.
    Rejected,
    /// What was asked for is not there; the data is a sentence.
    NotFound,
    /// Applied before, and the outcome is no longer kept.
    AlreadyApplied,
}

impl OutcomeKind {
    /// Its number, on the disk and in the messages.
    pub fn code(self) -> u8 {
        self as u8
    }

    /// The kind with that number.
    pub fn from_code(code: u8) -> Option<OutcomeKind> {
        use OutcomeKind::{AlreadyApplied, NotFound, Ok, Rejected};
        let kinds = [Ok, Rejected, NotFound, AlreadyApplied];
        kinds.into_iter().find(|kind| kind.code() == code)
    }
}

/// Why an entry is not executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum SessionRefusal {
    /// There is no such session: it has expired, or never existed.
    #[error("the session has expired")]
    Expired,
    /// The client has acknowledged the outcome of this sequence, so nobody waits for this entry; or the sequence
    /// is lower than the latest by more than [`SESSION_WINDOW`].
    #[error("the sequence was acknowledged before")]
    Stale,
    /// Another command has had this sequence (rule: one command for each number).
    #[error("another command has had the sequence")]
    Taken,
}

/// What to do with an entry.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Admission {
    /// Hand these bytes to the state machine, then [`SessionTable::record`] what it said.
    Execute(Bytes),
    /// It is not executed, and its outcome is known: that of its first attempt, or that an operator has skipped it.
    Known(Outcome),
    /// It is not executed.
    Refused(SessionRefusal),
    /// Nothing for the state machine.
    Nothing(AppliedKind),
}

/// The answer to a client whose entry is not for the state machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum AppliedKind {
    /// A session was opened; its id is the entry's index.
    Registered {
        /// The session.
        session: Index,
    },
    /// The session lives on.
    KeptAlive,
    /// The session that was to be kept alive is unknown.
    KeepAliveExpired,
    /// A no-op, a configuration, an expiry.
    Other,
}

/// All sessions, as of one index.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct SessionTable {
    sessions: BTreeMap<Index, Session>,
    /// (last activity, session), to find the idlest.
    by_activity: BTreeSet<(Index, Index)>,
    applied_index: Index,
    skipped: BTreeSet<Index>,
    outcome_bytes: u64,
    chain: Chain,
    /// All programs of the cluster read the hashes of commands in snapshots.
    with_hashes: bool,
}

/// A hash of the outcomes of all executed entries. Replicas with the same hash had the same outcomes (rule:
/// deviating state).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Chain {
    /// Over the outcomes, in order of index.
    pub hash: u64,
    /// An outcome was forgotten, so this hash cannot be compared until a snapshot brings another one.
    pub is_broken: bool,
}

impl Chain {
    fn append(&mut self, index: Index, outcome: &Outcome) {
        self.is_broken |= outcome.kind == OutcomeKind::AlreadyApplied;
        let mut link = [0; 17];
        link[..8].copy_from_slice(&self.hash.to_be_bytes());
        link[8..16].copy_from_slice(&index.to_be_bytes());
        link[16] = outcome.kind.code();
        self.hash = xxh3_64_with_seed(outcome.compared_data(), xxh3_64(&link));
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Session {
    last_activity: Index,
    /// Log time of that entry (rule: idle sessions).
    last_active_ms: u64,
    acked_below: u64,
    /// By sequence.
    outcomes: BTreeMap<u64, Kept>,
}

/// What is kept of a command for its retries.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Kept {
    /// None while the entry is being executed.
    outcome: Option<Outcome>,
    command: CommandHash,
}

impl Kept {
    /// What it adds to the bytes in the table.
    fn bytes(&self) -> u64 {
        let outcome = self.outcome.as_ref();
        outcome.map_or(0, |outcome| outcome.data.len() as u64)
    }
}

/// A hash of a command, by which another command under the same sequence is told from a retry (rule: one command for each
/// number).
///
/// It only changes the answer, so a node may know it or not. Older programs do not read it in a snapshot. So snapshots have
/// the hashes of those entries only that come after the word that all programs read them: all nodes know these, and have
/// equal tables.
#[derive(Clone, Copy, Debug, Default)]
struct CommandHash {
    hash: Option<NonZeroU64>,
    in_snapshots: bool,
}

impl CommandHash {
    /// Whether these are certainly two commands.
    fn differs(self, other: CommandHash) -> bool {
        let both = self.hash.zip(other.hash);
        both.is_some_and(|(one, other)| one != other) && !test_injects_bug!(NumberAloneDecides)
    }

    /// As in a snapshot. 0: there is none.
    fn in_snapshot(self) -> u64 {
        let hash = self.hash.filter(|_| self.in_snapshots);
        hash.map_or(0, NonZeroU64::get)
    }
}

impl PartialEq for CommandHash {
    fn eq(&self, other: &CommandHash) -> bool {
        self.in_snapshot() == other.in_snapshot()
    }
}

impl Eq for CommandHash {}

impl std::hash::Hash for CommandHash {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        self.in_snapshot().hash(state);
    }
}

impl Session {
    /// Drops the oldest outcomes until at most `SESSION_WINDOW` are left, and returns their size in bytes. Their commands count as
    /// acknowledged from now on, so a retry of them is refused.
    fn drop_oldest_outcomes(&mut self) -> u64 {
        let mut freed_bytes = 0;
        while self.outcomes.len() > SESSION_WINDOW {
            if let Some((oldest, kept)) = self.outcomes.pop_first() {
                freed_bytes += kept.bytes();
                if !test_injects_bug!(SessionWindowForgets) {
                    self.acked_below = self.acked_below.max(oldest + 1);
                }
            }
        }
        freed_bytes
    }

    /// About how many entries the session has had, by its highest sequence.
    fn entries(&self) -> u64 {
        let last = self.outcomes.last_key_value();
        last.map_or(self.acked_below.saturating_sub(1), |(last, _)| *last)
    }
}

/// Whether there is room for one more session. A leader asks this before it appends a registration, so that the
/// table never has to end a session that is in use, and no client can push out the sessions of others.
///
/// The table has the sessions after the last applied entry. Registrations after that entry count as well. A new
/// leader does not know which of the entries that it found in its log are registrations, so it counts all of
/// them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct SessionRoom {
    /// The last applied entry, and how many sessions were open then or later.
    applied: Index,
    open: usize,
    /// The term that this node leads, and where its log ended then.
    term: Term,
    found: Index,
    /// Batches of registrations: the last index of each, and how many it has.
    appended: VecDeque<(Index, usize)>,
    /// Registrations in the batch that is being built.
    batch: usize,
}

impl SessionRoom {
    /// All entries up to `applied` are applied, and `open` sessions were open then or later.
    pub fn applied(&mut self, applied: Index, open: usize) {
        (self.applied, self.open) = (applied, open);
        let is_applied = |(last, _): &mut (Index, usize)| *last <= applied;
        while self.appended.pop_front_if(is_applied).is_some() {}
    }

    /// A batch begins, of a leader of `term` whose log ends at `last`.
    pub fn begin(&mut self, term: Term, last: Index) {
        if self.term != term {
            (self.term, self.found) = (term, last);
            self.appended.clear();
        }
        self.batch = 0;
    }

    /// Takes a place for a registration in this batch.
    ///
    /// # Errors
    /// All places are taken, or this leader does not know yet how many are.
    pub fn register(&mut self) -> Result<(), Refusal> {
        let appended: usize = self.appended.iter().map(|(_, count)| count).sum();
        let taken = self.open + appended + self.batch;
        if taken >= MAX_SESSIONS && !test_injects_bug!(SessionsPushedOut) {
            return Err(Refusal::NoSessionFree);
        }
        let found = usize::try_from(self.found.saturating_sub(self.applied)).unwrap_or(usize::MAX);
        if taken.saturating_add(found) >= MAX_SESSIONS && !test_injects_bug!(SessionsPushedOut) {
            return Err(Refusal::Overloaded);
        }
        self.batch += 1;
        Ok(())
    }

    /// The batch is in the log, which ends at `last`.
    pub fn end(&mut self, last: Index) {
        if self.batch > 0 {
            self.appended.push_back((last, self.batch));
            self.batch = 0;
        }
    }
}

impl SessionTable {
    /// The table of a cluster that begins with the state of another cluster as of `index`: all sessions have
    /// expired, and the comparison of outcomes begins anew.
    pub fn empty_as_of(index: Index) -> SessionTable {
        SessionTable {
            applied_index: index,
            ..SessionTable::default()
        }
    }

    /// The last entry that was admitted.
    pub fn applied_index(&self) -> Index {
        self.applied_index
    }

    /// How many sessions are open.
    pub fn len(&self) -> usize {
        self.sessions.len()
    }

    /// Whether no session is open.
    pub fn is_empty(&self) -> bool {
        self.sessions.is_empty()
    }

    /// Whether `entry` repeats a command of the batch that is being executed, whose outcome is not recorded
    /// yet. Then execute that batch first.
    pub fn must_wait(&self, entry: &Entry) -> bool {
        let Payload::Command(command) = &entry.payload else {
            return false;
        };
        let session = self.sessions.get(&command.session);
        let kept = session.and_then(|session| session.outcomes.get(&command.sequence));
        let executing = kept.is_some_and(|kept| kept.outcome.is_none());
        executing && !test_injects_bug!(SameBatchNotAwaited)
    }

    /// Whether the table can take in this sequence, and no other one that was never applied falls out of the session for it
    /// (rule: window of a session). `open`: the lowest sequence whose outcome the client does not know, as it says. `None`:
    /// there is no such session.
    ///
    /// This is asked before the entry is appended, and [`SessionTable::admit`] does not depend on it: older programs run
    /// whatever is in the log, so a decision that is made there would part the nodes. What was applied once stays applied.
    /// So "yes" is true for ever, also if this node has applied less than others, or if another one leads by now.
    pub fn has_room(&self, session: Index, sequence: u64, open: u64) -> Option<bool> {
        let session = self.sessions.get(&session)?;
        let first = open.max(session.acked_below).max(1);
        let mut pushed_out = first..=sequence.saturating_sub(SESSION_WINDOW as u64);
        let is_applied = |sequence| session.outcomes.contains_key(&sequence);
        Some(pushed_out.all(is_applied) || test_injects_bug!(OpenNumbersPushedOut))
    }

    /// Decides what to do with the next committed entry, and updates the sessions (§6.3): a command is run unless it is a retry;
    /// other entries open a session, keep it alive or end it, and have nothing for the state machine. To be called once for every
    /// index, in order, and never while [`SessionTable::must_wait`] is true for the entry.
    pub fn admit(&mut self, entry: &Entry) -> Admission {
        assert_eq!(
            entry.index,
            self.applied_index + 1,
            "every entry is admitted once, in order"
        );
        self.applied_index = entry.index;
        match &entry.payload {
            Payload::Command(command) => {
                // An operator can tell the nodes to skip a command that crashes the state machine.
                let skipped = self.skipped.remove(&entry.index) && !test_injects_bug!(SkippedRuns);
                self.admit_command(command, entry, skipped)
            }
            Payload::RegisterSession => {
                self.register(entry);
                let session = entry.index;
                Admission::Nothing(AppliedKind::Registered { session })
            }
            Payload::KeepAlive {
                session,
                acked_below,
            } => Admission::Nothing(match self.note_use(*session, *acked_below, entry) {
                true => AppliedKind::KeptAlive,
                false => AppliedKind::KeepAliveExpired,
            }),
            Payload::ExpireSession {
                session,
                seen_activity,
            } => {
                // The leader proposed this when the session's last use was at the index `seen_activity`. A session that was
                // used since then stays (rule: idle sessions).
                let stored = self.sessions.get(session);
                let is_still_idle = stored.is_some_and(|it| it.last_activity <= *seen_activity);
                if is_still_idle || test_injects_bug!(ExpiresTheActive) {
                    self.end(*session);
                }
                Admission::Nothing(AppliedKind::Other)
            }
            Payload::Configuration(configuration) => {
                // Once all members can read the format `COMMAND_HASHES`, snapshots of this table include a hash of each
                // command.
                self.with_hashes |= configuration.read_by_all >= COMMAND_HASHES;
                Admission::Nothing(AppliedKind::Other)
            }
            // A Skip has no effect here: it names an earlier entry, and the caller has looked ahead for it.
            Payload::Skip { .. } | Payload::Noop | Payload::Founding { .. } | Payload::Dissolve => {
                Admission::Nothing(AppliedKind::Other)
            }
        }
    }

    /// An operator's [`Payload::Skip`] for the entry at `index` is committed: that entry will not be executed,
    /// and its outcome says so, also to retries (rule: skipped entry). The Skip comes after the entry that it
    /// names, so the caller must look ahead for it, and call this before it admits the entry. Nothing changes
    /// for an entry that was admitted before, or that is no command.
    pub fn skip(&mut self, index: Index) {
        if index > self.applied_index {
            self.skipped.insert(index);
        }
    }

    /// Decides whether a client's command is run, so that it runs exactly once (§6.3). A command is identified by its session
    /// and its sequence number. The first attempt is run, and a retry gets the outcome of the first attempt. `skipped`: an
    /// operator has told the nodes not to run this entry, so its outcome is a fixed error.
    fn admit_command(&mut self, command: &Command, entry: &Entry, skipped: bool) -> Admission {
        let outcome = skipped.then(|| Outcome::skipped(entry.index));
        // The decision, unless the session shows that this is not the first attempt.
        let if_first_attempt = match &outcome {
            Some(outcome) => Admission::Known(outcome.clone()),
            None => Admission::Execute(command.bytes.clone()),
        };
        if command.session == 0 {
            return if_first_attempt; // Without a session, no retry can be recognised.
        }
        // Keeps the session alive, and drops the outcomes that the client has acknowledged.
        self.note_use(command.session, command.acked_below, entry);
        let Some(session) = self.sessions.get_mut(&command.session) else {
            return match test_injects_bug!(ExpiredRuns) {
                true => if_first_attempt,
                false => Admission::Refused(SessionRefusal::Expired),
            };
        };
        // The client has said that it got the answers to all commands below this number.
        if command.sequence < session.acked_below && !test_injects_bug!(StaleSequenceRuns) {
            return Admission::Refused(SessionRefusal::Stale);
        }
        // A bug for tests only: a command that was overtaken by a later one counts as already run.
        let last = session.outcomes.last_key_value();
        if test_injects_bug!(LastSequenceOnly)
            && last.is_some_and(|(last, _)| command.sequence < *last)
        {
            return Admission::Known(Outcome::forgotten());
        }
        // The record for later retries. Unless the entry is skipped, its outcome is `None` until the state machine has
        // answered. The hash goes into snapshots only if all members can read it there.
        let kept = Kept {
            outcome,
            command: CommandHash {
                hash: NonZeroU64::new(xxh3_64(&command.bytes)),
                in_snapshots: self.with_hashes,
            },
        };
        if let Some(earlier) = session.outcomes.get(&command.sequence)
            && !test_injects_bug!(RetryRuns)
        {
            // The hashes show whether this is a retry, or another command under the same number.
            if earlier.command.differs(kept.command) {
                return Admission::Refused(SessionRefusal::Taken);
            }
            // A retry. If no outcome is stored, the client is only told that the command was applied.
            let outcome = earlier.outcome.clone();
            return Admission::Known(outcome.unwrap_or_else(Outcome::forgotten));
        }
        self.outcome_bytes += kept.bytes();
        session.outcomes.insert(command.sequence, kept);
        // A session keeps a limited number of outcomes. A retry of an older command is refused from now on.
        self.outcome_bytes -= session.drop_oldest_outcomes();
        if_first_attempt
    }

    /// Records the outcome of the entry at `index`, which was to be executed. To be called once for each such
    /// entry, in order of index. `session` is 0 for an entry without a session.
    pub fn record(&mut self, index: Index, session: Index, sequence: u64, outcome: Outcome) {
        self.chain.append(index, &outcome);
        self.keep(session, sequence, outcome);
    }

    /// Records that an entry was skipped after it had been admitted: the state machine failed on it, and then
    /// the operator's Skip came (rule: skipped entry).
    pub fn record_skipped(&mut self, index: Index, session: Index, sequence: u64) {
        self.keep(session, sequence, Outcome::skipped(index));
    }

    fn keep(&mut self, session: Index, sequence: u64, outcome: Outcome) {
        if let Some(session) = self.sessions.get_mut(&session)
            && let Some(kept) = session.outcomes.get_mut(&sequence)
        {
            self.outcome_bytes -= kept.bytes();
            // Copied, because a slice would keep the whole reply of the state machine in memory, and only its own bytes are counted.
            let data = Bytes::copy_from_slice(&outcome.data);
            kept.outcome = Some(Outcome { data, ..outcome });
            self.outcome_bytes += kept.bytes();
        }
        if self.outcome_bytes > MAX_OUTCOME_BYTES {
            self.forget_outcomes(MAX_OUTCOME_BYTES / 2);
        }
    }

    /// Frees memory: drops the data of the outcomes that are cached for retries, until at most `max_bytes` are left. It begins
    /// with the least recently used sessions. A marker stays for each command, so a retry is told "already applied" and is
    /// never run again. Therefore replicas need not do this at the same moment.
    fn forget_outcomes(&mut self, max_bytes: u64) {
        for (_, id) in &self.by_activity {
            let Some(session) = self.sessions.get_mut(id) else {
                continue;
            };
            let outcomes = session.outcomes.values_mut();
            for outcome in outcomes.filter_map(|kept| kept.outcome.as_mut()) {
                if self.outcome_bytes <= max_bytes {
                    return;
                }
                if !outcome.data.is_empty() {
                    self.outcome_bytes -= outcome.data.len() as u64;
                    *outcome = Outcome::forgotten();
                }
            }
        }
    }

    /// The hash of all outcomes up to [`SessionTable::applied_index`], once they are all recorded.
    pub fn chain(&self) -> Chain {
        self.chain
    }

    /// At most `most` sessions that were last used before `log_time_ms`, the idlest first, each with the index
    /// of that last use. A leader proposes to end them (rule: idle sessions).
    pub fn idle_before(&self, log_time_ms: u64, most: usize) -> Vec<(Index, Index)> {
        let idle = |(_, id): &&(Index, Index)| {
            let session = self.sessions.get(id);
            session.is_some_and(|session| session.last_active_ms < log_time_ms)
        };
        let idlest = self.by_activity.iter().take_while(idle).take(most);
        idlest.map(|(activity, id)| (*id, *activity)).collect()
    }

    /// Chooses client sessions that the leader should propose to expire, because more than the soft limit [`SESSIONS_EASY`] are
    /// open. Returns at most `max_count`, each as (id, index of its last use). `now_ms` is the present time on the clock that
    /// stamps entries.
    pub fn surplus(&self, now_ms: u64, max_count: usize) -> Vec<(Index, Index)> {
        let wanted = max_count.min(self.sessions.len().saturating_sub(SESSIONS_EASY));
        if wanted == 0 {
            return Vec::new();
        }
        // First take sessions that were never used: their last activity is the entry that opened them, whose index is their id.
        // Spare the `SESSIONS_NEW` newest, whose clients are probably about to use them.
        let newest_first = self.sessions.iter().rev();
        let never_used = newest_first.filter(|(id, session)| session.last_activity == **id);
        let never_used = never_used.skip(SESSIONS_NEW).take(wanted);
        let mut surplus: Vec<_> = never_used.map(|(id, _)| (*id, *id)).collect();
        // Then take idle sessions: those with the fewest commands first, and among equals the newest, so that old clients keep
        // theirs.
        if surplus.len() < wanted {
            let chosen: BTreeSet<Index> = surplus.iter().map(|(id, _)| *id).collect();
            let mut idle = Vec::new();
            for (id, session) in &self.sessions {
                let is_idle = session.last_active_ms.saturating_add(SESSION_IN_USE_MS) <= now_ms;
                if is_idle && !chosen.contains(id) {
                    idle.push((session.entries(), Reverse(*id), session.last_activity));
                }
            }
            idle.sort_unstable();
            let idle = idle.into_iter().take(wanted - surplus.len());
            surplus.extend(idle.map(|(_, Reverse(id), activity)| (id, activity)));
        }
        surplus
    }

    /// Serialises the client sessions for a snapshot (rule: one index per snapshot): the layout's version, the applied index,
    /// the hash of all outcomes so far (`chain`), and then each session with the outcomes that it caches for retries. Equal
    /// tables give equal bytes.
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        // The newer layout adds a hash of each command, which tells a retry from another command with the same sequence number.
        out.put_u8(match self.with_hashes {
            true => WITH_HASHES,
            false => TABLE_VERSION,
        });
        out.put_u64(self.applied_index);
        out.put_u64(self.chain.hash);
        // Set if an outcome was missing from the hash, so that it cannot be compared with other nodes.
        out.put_u8(u8::from(self.chain.is_broken));
        let leave_out = test_injects_bug!(SnapshotWithoutSessions);
        let count = if leave_out { 0 } else { self.sessions.len() };
        out.put_u32(u32::try_from(count).unwrap_or(u32::MAX));
        for (id, session) in self.sessions.iter().take(count) {
            out.put_u64(*id);
            out.put_u64(session.last_activity);
            out.put_u64(session.last_active_ms);
            out.put_u64(session.acked_below);
            out.put_u32(u32::try_from(session.outcomes.len()).unwrap_or(u32::MAX));
            for (sequence, kept) in &session.outcomes {
                let (kind, data) = match &kept.outcome {
                    Some(outcome) => (outcome.kind, &*outcome.data),
                    // The command is still running. Callers should avoid this by recording all outcomes first.
                    None => (OutcomeKind::AlreadyApplied, &[][..]),
                };
                out.put_u64(*sequence);
                out.put_u8(kind.code());
                out.put_u32(u32::try_from(data.len()).unwrap_or(u32::MAX));
                out.put_slice(data);
                if self.with_hashes {
                    out.put_u64(kept.command.in_snapshot());
                }
            }
        }
        out.freeze()
    }

    /// Reads what [`SessionTable::encode`] has written: the layout's version, the applied index, the hash of all outcomes so far
    /// (`chain`), and the sessions in the order of their ids.
    ///
    /// # Errors
    /// [`BadTable`] for anything that [`SessionTable::encode`] would not have written.
    pub fn decode(mut bytes: Bytes) -> Result<SessionTable, BadTable> {
        let bytes = &mut bytes;
        let version = bytes.try_get_u8()?;
        if ![TABLE_VERSION, WITH_HASHES].contains(&version) {
            return Err(BadTable::Version(version));
        }
        let mut table = SessionTable {
            applied_index: bytes.try_get_u64()?,
            chain: Chain {
                hash: bytes.try_get_u64()?,
                // Set if an outcome was missing from the hash, so that it cannot be compared with other nodes.
                is_broken: match bytes.try_get_u8()? {
                    0 => false,
                    1 => true,
                    _ => return Err(BadTable::Contradiction),
                },
            },
            // The newer layout also has a hash of each command.
            with_hashes: version == WITH_HASHES,
            ..SessionTable::default()
        };
        let count = bytes.try_get_u32()?;
        if count as usize > MAX_SESSIONS {
            return Err(BadTable::TooMany);
        }
        for _ in 0..count {
            let id = bytes.try_get_u64()?;
            let session = table.decode_session(id, bytes)?;
            // The byte count and the index by last use are not stored, so they are rebuilt.
            table.outcome_bytes += session.outcomes.values().map(Kept::bytes).sum::<u64>();
            // Sessions are written in order, so another order is an error.
            let last = table.sessions.last_key_value();
            if last.is_some_and(|(last, _)| *last >= id) {
                return Err(BadTable::Contradiction);
            }
            table.by_activity.insert((session.last_activity, id));
            table.sessions.insert(id, session);
        }
        match bytes.is_empty() {
            true => Ok(table),
            false => Err(BadTable::Length),
        }
    }

    /// Reads the session `id` of this table from the front of `bytes`: its last use, and the outcomes that it keeps for retries,
    /// in the order of their sequence numbers. The id is the index of the entry that opened the session, so neither it nor the
    /// last use can lie after the table's applied index.
    fn decode_session(&self, id: Index, bytes: &mut Bytes) -> Result<Session, BadTable> {
        let mut session = Session {
            last_activity: bytes.try_get_u64()?,
            last_active_ms: bytes.try_get_u64()?,
            acked_below: bytes.try_get_u64()?,
            outcomes: BTreeMap::new(),
        };
        if id == 0 || !(id..=self.applied_index).contains(&session.last_activity) {
            return Err(BadTable::Contradiction);
        }
        let count = bytes.try_get_u32()?;
        if count as usize > SESSION_WINDOW {
            return Err(BadTable::TooMany);
        }
        for _ in 0..count {
            let sequence = bytes.try_get_u64()?;
            let kind =
                OutcomeKind::from_code(bytes.try_get_u8()?).ok_or(BadTable::Contradiction)?;
            let length = bytes.try_get_u32()? as usize;
            // Copied, because a slice would keep the whole head of the snapshot in memory.
            let data = Bytes::copy_from_slice(bytes.get(..length).ok_or(BadTable::Length)?);
            bytes.advance(length);
            // The newer layout has a hash of the command, which tells a retry from another command with the same number.
            let mut command = CommandHash::default();
            if self.with_hashes {
                command.hash = NonZeroU64::new(bytes.try_get_u64()?);
                command.in_snapshots = true;
            }
            // The sequence numbers must ascend.
            let last = session.outcomes.last_key_value();
            if last.is_some_and(|(last, _)| *last >= sequence) {
                return Err(BadTable::Contradiction);
            }
            let outcome = Some(Outcome { kind, data });
            session.outcomes.insert(sequence, Kept { outcome, command });
        }
        Ok(session)
    }

    /// Opens a session whose id is the index of this entry. If the table is full, the session that was idle
    /// for longest ends.
    fn register(&mut self, entry: &Entry) {
        let index = entry.index;
        if self.sessions.len() >= MAX_SESSIONS
            && let Some((_, idlest)) = self.by_activity.first().copied()
        {
            self.end(idlest);
        }
        let session = Session {
            last_activity: index,
            last_active_ms: entry.log_time_ms,
            ..Session::default()
        };
        self.sessions.insert(index, session);
        self.by_activity.insert((index, index));
    }

    /// Notes that `entry` has used the session `id`, and forgets the outcomes of its commands with a sequence number below
    /// `acked_below`: the client has got those, and will not retry them. Returns whether the session exists.
    fn note_use(&mut self, id: Index, acked_below: u64, entry: &Entry) -> bool {
        let Some(session) = self.sessions.get_mut(&id) else {
            return false;
        };
        self.by_activity.remove(&(session.last_activity, id));
        session.last_activity = entry.index;
        session.last_active_ms = entry.log_time_ms;
        self.by_activity.insert((entry.index, id));
        if acked_below > session.acked_below {
            session.acked_below = acked_below;
            let wanted = session.outcomes.split_off(&acked_below);
            let acknowledged = std::mem::replace(&mut session.outcomes, wanted);
            self.outcome_bytes -= acknowledged.values().map(Kept::bytes).sum::<u64>();
        }
        true
    }

    fn end(&mut self, id: Index) {
        if let Some(session) = self.sessions.remove(&id) {
            self.outcome_bytes -= session.outcomes.values().map(Kept::bytes).sum::<u64>();
            self.by_activity.remove(&(session.last_activity, id));
        }
    }
}
