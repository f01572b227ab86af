//! What all checks share: the log, and what the program has answered first.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::rc::Rc;

use bytes::Bytes;
use tempfile::TempDir;
use wire::state_machine::entry::Payload;
use wire::state_machine::{Empty, Entry, ExecuteReply, OutcomeKind, QueryReply};

/// How many entries the log has at least. A short list of commands is repeated.
pub(super) const ENTRIES_MIN: u64 = 120;

/// Each entry of this number begins a term, and has no command, as after an election.
const ENTRIES_PER_TERM: u64 = 10;

/// The first entry of the program's highest version. The entries before it run under the lowest one. Most batches of a check do
/// not end there.
const NEW_VERSION_FROM: u64 = 34;

/// Log time between two entries, in milliseconds.
const LOG_TIME_STEP_MS: u64 = 1500;

/// The date at the beginning of the log, in milliseconds since 1970.
const BEGUN_MS: u64 = 1_700_000_000_000;

/// How much of a command or an answer a sentence shows, in characters.
const SHOWN_CHARACTERS: usize = 80;

/// Where the program is.
#[derive(Debug, Clone)]
pub enum Program {
    /// It is started with these words, again and again.
    Start(Vec<OsString>),
    /// It runs already, and listens at this port of 127.0.0.1.
    Port(u16),
}

/// Why a check did not pass.
#[derive(Debug)]
pub enum End {
    /// The program breaks the contract.
    Fault(Fault),
    /// The check does not apply to this program. A sentence says why.
    NotTried(&'static str),
}

/// What was done, and how the program behaved.
#[derive(Debug)]
pub struct Fault {
    /// What the check did last.
    pub done: String,
    /// What the contract demands then.
    pub expected: String,
    /// What the program did.
    pub came: String,
}

impl From<Fault> for End {
    fn from(fault: Fault) -> Self {
        Self::Fault(fault)
    }
}

/// The end of a check that has found a [`Fault`].
pub(super) fn fault<T>(
    step: &str,
    expected: impl Into<String>,
    actual: impl Into<String>,
) -> Result<T, End> {
    Err(End::Fault(Fault {
        done: step.to_owned(),
        expected: expected.into(),
        came: actual.into(),
    }))
}

/// An outcome of a command, or an answer to a query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Answer(pub OutcomeKind, pub Bytes);

/// The entries, and what the program has answered to them first. All processes of the program are compared with one log.
#[derive(Default)]
pub(super) struct Log {
    pub commands: Vec<Bytes>,
    pub queries: Vec<Bytes>,
    /// By the index of the entry.
    pub outcomes: RefCell<BTreeMap<u64, Answer>>,
    /// By the applied index, and the number of the query.
    answers: RefCell<BTreeMap<(u64, usize), Answer>>,
    /// By the applied index: the log time at which the program wants to be called next; 0: never.
    pub timers: RefCell<BTreeMap<u64, u64>>,
    /// By the applied index: the hash of the state, if the program has given one.
    pub hashes: RefCell<BTreeMap<u64, u64>>,
    /// The lowest and the highest version that the first program can run.
    pub versions: OnceCell<(u32, u32)>,
}

/// The `raft` daemon that the checks pretend to be.
pub(super) struct Daemon {
    pub cluster_id: u128,
    pub node_id: u128,
    /// The latest epoch of any connection.
    pub epoch: Cell<u64>,
}

/// All that the checks share.
pub(super) struct Trial {
    pub program: Program,
    pub before: Option<Program>,
    pub log: Rc<Log>,
    pub daemon: Rc<Daemon>,
    /// Has a folder for each data directory, and the program's output.
    pub folder: TempDir,
    /// How many data directories there are.
    pub data_directories: u32,
}

impl Log {
    pub fn new(commands: Vec<Bytes>, queries: Vec<Bytes>) -> Rc<Self> {
        Rc::new(Self {
            commands,
            queries,
            ..Self::default()
        })
    }

    /// How many entries the first process gets.
    pub fn length(&self) -> u64 {
        // The first commands come again, in the highest version.
        let commands = self.commands.len() as u64 + NEW_VERSION_FROM;
        (commands + commands / (ENTRIES_PER_TERM - 1) + 2).max(ENTRIES_MIN)
    }

    /// Builds the entry at `index` of the test log, which the checks send to a state machine. The same index gives the same entry
    /// each time. Each term has [`ENTRIES_PER_TERM`] entries. The first of them is empty, like the no-op of a new leader. The
    /// others cycle through the test commands.
    pub fn entry(&self, index: u64) -> Entry {
        // Indices and terms count from 1.
        let (entries_before, term) = (index - 1, term_of(index));
        let payload = if entries_before.is_multiple_of(ENTRIES_PER_TERM) {
            Payload::Empty(Empty {})
        } else {
            // Each term so far has begun with one entry that is no command.
            let commands_before = usize::try_from(entries_before - term).unwrap_or(usize::MAX);
            Payload::Command(self.commands[commands_before % self.commands.len()].clone())
        };
        // The versions of its behaviour that the state machine supports; 1 until it has told us. The log switches from the lowest
        // to the highest at `NEW_VERSION_FROM`, to test an upgrade.
        let (lowest, highest) = *self.versions.get().unwrap_or(&(1, 1));
        // Both clocks are simulated. The last two entries of a term have the same time, like entries that come together.
        let steps = index - u64::from(index.is_multiple_of(ENTRIES_PER_TERM));
        Entry {
            index,
            term,
            log_time_ms: steps * LOG_TIME_STEP_MS,
            payload: Some(payload),
            version: match index < NEW_VERSION_FROM {
                true => lowest,
                false => highest,
            },
            unix_time_ms: BEGUN_MS + steps * LOG_TIME_STEP_MS,
        }
    }

    /// The entries at these indices.
    pub fn entries(&self, indices: impl Iterator<Item = u64>) -> Vec<Entry> {
        indices.map(|index| self.entry(index)).collect()
    }

    /// Compares an outcome with the first one of this entry, if there is one.
    pub fn compare(&self, entry: &Entry, answer: Answer, step: &str) -> Result<(), End> {
        if !matches!(entry.payload, Some(Payload::Command(_))) {
            return Ok(());
        }
        let mut outcomes = self.outcomes.borrow_mut();
        let first = outcomes
            .entry(entry.index)
            .or_insert_with(|| answer.clone());
        expect_same(first, &answer, &described(entry), step)
    }

    /// Checks that the state machine under test is deterministic. The first result of the command at each log index is recorded,
    /// and every later result for that index, from any process, must be equal. The same holds for the timer and the hash of the
    /// state in the `reply`. `step` describes the test step, for the failure report.
    pub fn compare_batch(
        &self,
        entries: &[Entry],
        reply: ExecuteReply,
        step: &str,
    ) -> Result<(), End> {
        for (entry, outcome) in entries.iter().zip(reply.outcomes) {
            self.compare(entry, Answer(outcome.kind(), outcome.data), step)?;
        }
        let (applied, timer) = (reply.applied_index, reply.wake_at_log_time_ms);
        for (name, recorded, value) in [
            ("wake_at_log_time_ms", &self.timers, Some(timer)),
            ("state_hash", &self.hashes, reply.state_hash),
        ] {
            let Some(value) = value else { continue };
            let first = *recorded.borrow_mut().entry(applied).or_insert(value);
            if first != value {
                let expected = format!("{name} {first} after entry {applied}, as the first time");
                return fault(step, expected, value.to_string());
            }
        }
        Ok(())
    }

    /// Compares a reply with the first one that the query with this `number` got at the same applied index.
    pub fn compare_answer(&self, number: usize, reply: QueryReply, step: &str) -> Result<(), End> {
        let (applied, answer) = (reply.applied_index, Answer(reply.kind(), reply.data));
        let mut answers = self.answers.borrow_mut();
        let first = answers.entry((applied, number)).or_insert(answer.clone());
        let query = shown(&self.queries[number]);
        let what = format!("the query {query} after entry {applied}");
        expect_same(first, &answer, &what, step)
    }
}

/// The term of the entry at an index, which begins at 1.
pub(super) fn term_of(index: u64) -> u64 {
    (index - 1) / ENTRIES_PER_TERM + 1
}

/// Each answer must be as the first one.
pub(super) fn expect_same(first: &Answer, now: &Answer, what: &str, step: &str) -> Result<(), End> {
    if first == now {
        return Ok(());
    }
    let expected = format!("{what} is answered by {first}, as the first time");
    fault(step, expected, now.to_string())
}

impl std::fmt::Display for Answer {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let kind = match self.0 {
            OutcomeKind::Unspecified => "an outcome without a kind:",
            OutcomeKind::Ok => "OK",
            OutcomeKind::Rejected => "REJECTED",
            OutcomeKind::NotFound => "NOT_FOUND",
            OutcomeKind::AlreadyApplied => return out.write_str("ALREADY_APPLIED"),
        };
        write!(out, "{kind} {}", shown(&self.1))
    }
}

/// Names an entry in a sentence.
pub(super) fn described(entry: &Entry) -> String {
    match &entry.payload {
        Some(Payload::Command(command)) => format!("entry {} {}", entry.index, shown(command)),
        _ => format!("entry {}", entry.index),
    }
}

/// The beginning of some bytes, in quotes.
pub(super) fn shown(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes);
    let mut characters = text.chars();
    let beginning: String = characters.by_ref().take(SHOWN_CHARACTERS).collect();
    let rest = characters.next().map_or("", |_| "…");
    format!("{beginning:?}{rest}")
}
