//! The exit codes of the command line, in one table.

/// What `raft-client` exits with. Scripts may rely on the numbers: they never change their meaning.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[allow(missing_docs)] // The table below is the documentation of each.
pub enum ExitCode {
    #[default]
    Ok = 0,
    Refused = 1,
    Usage = 2,
    NoNodeAnswered = 3,
    NoLeader = 4,
    NoQuorum = 5,
    TooLarge = 6,
    Overloaded = 7,
    SessionExpired = 8,
    OutcomeUnknown = 9,
    OtherCluster = 10,
    NoCluster = 11,
    StateMachineDown = 12,
    LogFull = 13,
    TimedOut = 14,
    Invalid = 15,
    NotServing = 16,
    Io = 17,
    Compacted = 18,
    NoSnapshot = 19,
    Damaged = 20,
    InTheWay = 21,
    Look = 22,
    Down = 23,
    NoRecovery = 24,
    BreaksContract = 25,
    Locked = 26,
    LockLost = 27,
    Denied = 28,
}

impl ExitCode {
    /// The number that the shell sees.
    pub fn number(self) -> u8 {
        self as u8
    }
}

impl From<ExitCode> for std::process::ExitCode {
    fn from(code: ExitCode) -> Self {
        Self::from(code.number())
    }
}

/// One exit code: what it means, and whether the entry can have been written.
pub struct Meaning {
    /// The code.
    pub code: ExitCode,
    /// What happened.
    pub meaning: &'static str,
    /// What became of the entry, if one was to be put.
    pub written: &'static str,
}

const fn row(code: ExitCode, meaning: &'static str, written: &'static str) -> Meaning {
    Meaning {
        code,
        meaning,
        written,
    }
}

/// After this error, the entry is surely not written.
const fn unwritten(code: ExitCode, meaning: &'static str) -> Meaning {
    row(code, meaning, "no")
}

/// A command ends with this that writes no entry.
const fn no_entry(code: ExitCode, meaning: &'static str) -> Meaning {
    row(code, meaning, "-")
}

/// Every exit code, in order.
pub const EXIT_CODES: &[Meaning] = {
    use ExitCode::*;
    &[
        row(Ok, "done", "once"),
        row(
            Refused,
            "not found, or refused by the state machine (or a leave by MinVoters)",
            "nothing changed",
        ),
        unwritten(Usage, "the command line makes no sense"),
        unwritten(NoNodeAnswered, "no node answered at any endpoint"),
        unwritten(NoLeader, "no leader was found in time"),
        unwritten(NoQuorum, "a majority of the voters cannot be reached"),
        unwritten(TooLarge, "the entry is over MaxEntryBytes"),
        unwritten(Overloaded, "too much is waiting; try again later"),
        row(
            SessionExpired,
            "the cluster no longer knows the session",
            "no; if an earlier attempt may have been applied, the code is 9",
        ),
        row(
            OutcomeUnknown,
            "sent, and no definite answer came, or none of an attempt before the last",
            "perhaps, at most once",
        ),
        unwritten(OtherCluster, "the endpoints belong to different clusters"),
        unwritten(
            NoCluster,
            "the node has no cluster yet, or it waits for a second node",
        ),
        unwritten(
            StateMachineDown,
            "the state machine does not answer, or is not as far as the log",
        ),
        unwritten(
            LogFull,
            "the log may not grow: disk full, or MaxLogBytes reached",
        ),
        unwritten(TimedOut, "no definite answer within --timeout"),
        unwritten(
            Invalid,
            "the entry is empty, the request was refused as malformed, or no raft answers there",
        ),
        no_entry(NotServing, "health: a node answers that it does not serve"),
        row(
            Io,
            "standard input or output failed, or a file",
            "as it was at that moment",
        ),
        no_entry(
            Compacted,
            "watch: the changes from that index on are no longer kept; the sentence names the first that are",
        ),
        no_entry(
            NoSnapshot,
            "snapshot save: no node could take one, or send all of it, in time",
        ),
        no_entry(
            Damaged,
            "snapshot: the file is no intact snapshot; the sentence names the byte",
        ),
        no_entry(
            InTheWay,
            "snapshot: the file to save to exists, or the directory to restore to is not empty",
        ),
        no_entry(
            Look,
            "status --exit-code: the cluster serves, and a person should look; the last line says at what",
        ),
        no_entry(
            Down,
            "status --exit-code: the cluster does not serve; the last line says why",
        ),
        no_entry(
            NoRecovery,
            "recover: no log to begin with, a majority or a better log can be seen, another recovery came first, or nobody said yes",
        ),
        no_entry(
            BreaksContract,
            "check: the program breaks the contract of state machines; the lines say where",
        ),
        row(
            Locked,
            "lock: another client holds the lock, and the command did not run",
            "nothing changed",
        ),
        no_entry(
            LockLost,
            "lock: the lock was lost, or could not be renewed in time, and the command no longer runs",
        ),
        unwritten(
            Denied,
            "the cluster is secure, and does not accept this client; the sentence says what to do",
        ),
    ]
};

const REPAIRED: &str = "between nodes only: AppendEntries is refused with a hint, and repaired";
const NO_VOTE: &str = "between nodes only: a vote that is not granted";

/// The error codes of the original's replies, 0 to 11, and what took the place of each.
pub const SEED_CODES: &[(&str, &str)] = &[
    ("NONE", "exit code 0"),
    (
        "MISMATCHTERM",
        "between nodes only: a reply of a higher term, and the sender steps down",
    ),
    ("MISMATCHLOGTERM", REPAIRED),
    ("MISSINGLOGENTRY", REPAIRED),
    (
        "CONFLICTINGENTRY",
        "between nodes only: the follower's uncommitted entry gives way",
    ),
    ("ALREADYVOTED", NO_VOTE),
    ("OUTDATEDLOGTERM", NO_VOTE),
    ("OUTDATEDLOGLENGTH", NO_VOTE),
    (
        "OUTDATEDRESPONSE",
        "between nodes only: replies of an older term are passed over",
    ),
    ("CONNERROR", "exit code 3; 9 if the entry may have left"),
    ("FILENOTFOUND", "exit code 1"),
    (
        "LEADERREDIRECT",
        "the node forwards, or the client follows; exit code 4 without a leader",
    ),
];

/// Two Markdown tables: all exit codes with their meanings, and what took the place of each error code of the Go program that
/// this project began with ([`SEED_CODES`]).
///
/// The README of this crate shows exactly this between `<!-- exit codes -->` and `<!-- /exit codes -->`.
pub fn table() -> String {
    let mut text = String::from("| Code | Meaning | Was an entry written? |\n|---|---|---|\n");
    for row in EXIT_CODES {
        let (code, meaning, written) = (row.code.number(), row.meaning, row.written);
        text.push_str(&format!("| {code} | {meaning} | {written} |\n"));
    }
    text.push_str("\n| Code of the Go original | Here |\n|---|---|\n");
    for (number, (name, here)) in SEED_CODES.iter().enumerate() {
        text.push_str(&format!("| {number} {name} | {here} |\n"));
    }
    text
}

/// The exit codes as `--help` shows them.
pub fn help() -> String {
    let lines = EXIT_CODES
        .iter()
        .map(|Meaning { code, meaning, .. }| format!("  {:>2}  {meaning}", code.number()));
    lines.collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_code_is_distinct_and_in_the_table_in_order() {
        let numbers: Vec<u8> = EXIT_CODES.iter().map(|row| row.code.number()).collect();
        assert!(numbers.is_sorted_by(|one, next| one < next), "{numbers:?}");
        // The last variant: one that is added after it and forgotten in the table shows here.
        let last = ExitCode::Denied.number();
        assert_eq!(EXIT_CODES.len(), usize::from(last) + 1);
        assert_eq!(SEED_CODES.len(), 12);
    }
}
