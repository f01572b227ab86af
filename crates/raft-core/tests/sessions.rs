//! Exactly once: the session table as a function of the log (rules: exactly once; idle sessions; skipped
//! entry).
#![allow(clippy::unwrap_used)]

#[cfg(feature = "mutants")]
mod a_mutant;

use std::assert_matches;

use bytes::Bytes;
use proptest::prelude::*;
use raft_core::sessions::{
    Admission, AppliedKind, MAX_OUTCOME_BYTES, MAX_SESSIONS, Outcome, OutcomeKind,
    SESSION_IN_USE_MS, SESSION_WINDOW, SESSIONS_NEW, SessionRefusal, SessionRoom,
};
use raft_core::{Command, Configuration, Entry, FORMAT, Index, Payload, Refusal, SessionTable};

/// A table, and the index of the next entry.
#[derive(Clone, Default)]
struct Table {
    table: SessionTable,
    executed: Vec<(Index, u64)>,
    log_time_ms: u64,
}

impl Table {
    fn entry(&self, payload: Payload) -> Entry {
        Entry {
            index: self.table.applied_index() + 1,
            term: 1,
            log_time_ms: self.log_time_ms,
            payload,
        }
    }

    fn admit(&mut self, payload: Payload) -> Admission {
        let entry = self.entry(payload);
        assert!(!self.table.must_wait(&entry));
        self.table.admit(&entry)
    }

    fn register(&mut self) -> Index {
        match self.admit(Payload::RegisterSession) {
            Admission::Nothing(AppliedKind::Registered { session }) => session,
            other => panic!("{other:?}"),
        }
    }

    /// A command, executed at once when it is to be; its outcome names the index.
    fn run(&mut self, session: Index, sequence: u64, acked_below: u64) -> Admission {
        let admission = self.admit(command(session, sequence, acked_below));
        if matches!(admission, Admission::Execute(_)) {
            self.executed.push((session, sequence));
            let index = self.table.applied_index();
            self.table.record(index, session, sequence, outcome(index));
        }
        admission
    }
}

fn command(session: Index, sequence: u64, acked_below: u64) -> Payload {
    let bytes = Bytes::from_static(b"INCR");
    Payload::Command(Command {
        session,
        sequence,
        acked_below,
        bytes,
    })
}

fn other_command(session: Index, sequence: u64) -> Payload {
    Payload::Command(Command {
        session,
        sequence,
        acked_below: 0,
        bytes: Bytes::from_static(b"PUSH"),
    })
}

fn outcome(index: Index) -> Outcome {
    Outcome {
        kind: OutcomeKind::Ok,
        data: Bytes::copy_from_slice(&index.to_be_bytes()),
    }
}

fn is_run(admission: &Admission) -> bool {
    matches!(admission, Admission::Execute(_))
}

const EXPIRED: Admission = Admission::Refused(SessionRefusal::Expired);
const STALE: Admission = Admission::Refused(SessionRefusal::Stale);
const TAKEN: Admission = Admission::Refused(SessionRefusal::Taken);

/// Rule: exactly once. A session is the index of its Register entry; no other id is one.
#[test]
fn an_unknown_session_has_expired() {
    let mut table = Table::default();
    table.admit(Payload::Noop);
    assert_eq!(table.register(), 2);
    for unknown in [1, 3, u64::MAX] {
        assert_eq!(table.run(unknown, 1, 0), EXPIRED);
    }
    assert!(is_run(&table.run(2, 1, 0)));
    let kept = table.admit(Payload::KeepAlive {
        session: 9,
        acked_below: 0,
    });
    assert_eq!(kept, Admission::Nothing(AppliedKind::KeepAliveExpired));
}

/// Rule: exactly once. A retry is answered with the first outcome and not run, wherever it stands in the log.
#[test]
fn a_retry_is_not_run_again() {
    let mut table = Table::default();
    let session = table.register();
    assert!(is_run(&table.run(session, 1, 0)));
    let first = table.table.applied_index();
    assert!(is_run(&table.run(session, 2, 0)));
    for _ in 0..3 {
        assert_eq!(table.run(session, 1, 0), Admission::Known(outcome(first)));
    }
}

/// Rule: one command for each number. Two processes count on from the same number, each with its own commands. Who comes
/// second is not told the outcome of the first, and nothing else changes: neither what is run, nor what retries are told,
/// nor when the session ends.
#[test]
fn another_command_under_a_used_number_is_no_retry() {
    let mut table = Table::default();
    let session = table.register();
    assert!(is_run(&table.run(session, 1, 0)));
    let first = table.table.applied_index();
    let mut without = table.clone();
    assert_eq!(table.admit(other_command(session, 1)), TAKEN);
    without.run(session, 1, 0);
    assert_eq!(table.table, without.table);
    assert_eq!(table.table.encode(), without.table.encode());
    assert_eq!(table.run(session, 1, 0), Admission::Known(outcome(first)));
}

/// Rules: one command for each number; programs of different versions. Snapshots have the hashes of commands only when all
/// programs read them, and then on all nodes: also on one that has read its table from a snapshot that had none.
#[test]
fn hashes_are_in_snapshots_when_all_programs_read_them() {
    let mut table = Table::default();
    let session = table.register();
    let again = |table: &Table| SessionTable::decode(table.table.encode()).unwrap();
    table.run(session, 1, 0);
    let mut late = table.clone();
    late.table = again(&table);
    let announcement = Configuration {
        read_by_all: FORMAT,
        ..Configuration::default()
    };
    for table in [&mut table, &mut late] {
        let before = table.table.encode()[0];
        assert_eq!(before, 2, "what released programs read");
        table.admit(Payload::Configuration(announcement.clone().into()));
        table.run(session, 2, 0);
    }
    assert_eq!(table.table, late.table);
    assert_eq!(table.table.encode(), late.table.encode());
    table.table = again(&table);
    assert_eq!(table.table, late.table);
    assert_matches!(table.admit(other_command(session, 1)), Admission::Known(_));
    assert_eq!(table.admit(other_command(session, 2)), TAKEN);
}

/// Rule: exactly once. 7 commits before 6; 6 is new, and is run.
#[test]
fn sequences_may_commit_out_of_order() {
    let mut table = Table::default();
    let session = table.register();
    assert!(is_run(&table.run(session, 7, 6)));
    assert!(is_run(&table.run(session, 6, 6)));
    assert_matches!(table.run(session, 7, 6), Admission::Known(_));
    assert_matches!(table.run(session, 6, 6), Admission::Known(_));
}

/// Rule: exactly once. What the client has acknowledged is forgotten, and stale from then on.
#[test]
fn what_is_acknowledged_is_stale() {
    let mut table = Table::default();
    let session = table.register();
    for sequence in 1..=5 {
        table.run(session, sequence, 0);
    }
    table.admit(Payload::KeepAlive {
        session,
        acked_below: 4,
    });
    assert_eq!(table.run(session, 3, 0), STALE);
    assert_matches!(table.run(session, 4, 0), Admission::Known(_));
    assert!(is_run(&table.run(session, 6, 6)));
    assert_eq!(
        table.run(session, 5, 4),
        STALE,
        "an older acknowledgement takes nothing back"
    );
}

/// Rule: exactly once. The window is bounded; what falls out of it is stale, never new.
#[test]
fn the_window_is_bounded() {
    let mut table = Table::default();
    let session = table.register();
    let window = SESSION_WINDOW as u64;
    for sequence in 1..=window + 10 {
        assert!(is_run(&table.run(session, sequence, 0)));
    }
    for sequence in 1..=10 {
        assert_eq!(table.run(session, sequence, 0), STALE);
    }
    for sequence in 11..=window + 10 {
        assert!(
            matches!(table.run(session, sequence, 0), Admission::Known(_)),
            "{sequence}"
        );
    }
    // Sequences at the end of the range are no trouble.
    assert!(is_run(&table.run(session, u64::MAX, 0)));
    assert_matches!(table.run(session, u64::MAX, 0), Admission::Known(_));
    table.admit(Payload::KeepAlive {
        session,
        acked_below: u64::MAX,
    });
    assert_matches!(table.run(session, u64::MAX, 0), Admission::Known(_));
}

/// Rule: window of a session. A client that acknowledges nothing may go on as long as all that it pushes out was applied.
#[test]
fn only_what_was_applied_is_pushed_out() {
    let mut table = Table::default();
    let session = table.register();
    let window = SESSION_WINDOW as u64;
    let has_room = |table: &Table, sequence| table.table.has_room(session, sequence, 1);
    assert_eq!(has_room(&table, window), Some(true));
    assert_eq!(has_room(&table, window + 1), Some(false));
    for sequence in (1..=3 * window).filter(|sequence| *sequence != window + 7) {
        if sequence < 2 * window + 7 {
            assert_eq!(has_room(&table, sequence), Some(true), "{sequence}");
            assert!(is_run(&table.run(session, sequence, 1)));
        } else {
            assert_eq!(has_room(&table, sequence), Some(false), "{sequence}");
        }
    }
    assert!(is_run(&table.run(session, window + 7, 1)), "it was late");
    assert_eq!(has_room(&table, 2 * window + 7), Some(true));
    // Who says that it is not open any more need not have sent it.
    let far = 9 * window;
    assert_eq!(table.table.has_room(session, far, far), Some(true));
    assert_eq!(has_room(&table, u64::MAX), Some(false));
    assert_eq!(table.table.has_room(session + 1, 1, 1), None);
}

/// Rule: exactly once. Outside any session everything is run, every time.
#[test]
fn without_a_session_nothing_is_a_retry() {
    let mut table = Table::default();
    assert!(is_run(&table.run(0, 1, 0)) && is_run(&table.run(0, 1, 0)));
}

/// Rule: exactly once. A retry in the batch that is being executed waits for the outcome.
#[test]
fn a_retry_in_the_same_batch_waits() {
    let mut table = Table::default();
    let session = table.register();
    assert!(is_run(&table.admit(command(session, 1, 0))));
    assert!(table.table.must_wait(&table.entry(command(session, 1, 0))));
    assert!(!table.table.must_wait(&table.entry(command(session, 2, 0))));
    table.table.record(2, session, 1, outcome(77));
    assert_eq!(table.run(session, 1, 0), Admission::Known(outcome(77)));
}

/// Rule: idle sessions. An expiry is void if the session was active after the leader looked; any use is
/// activity.
#[test]
fn an_expiry_is_void_after_newer_activity() {
    for use_it in [
        |table: &mut Table, session| drop(table.run(session, 1, 0)),
        |table: &mut Table, session| {
            table.admit(Payload::KeepAlive {
                session,
                acked_below: 0,
            });
        },
    ] {
        let mut table = Table::default();
        let session = table.register();
        let seen_activity = table.table.applied_index();
        use_it(&mut table, session);
        table.admit(Payload::ExpireSession {
            session,
            seen_activity,
        });
        assert!(is_run(&table.run(session, 2, 0)), "the expiry is void");
        let seen_activity = table.table.applied_index();
        table.admit(Payload::ExpireSession {
            session,
            seen_activity,
        });
        assert_eq!(table.run(session, 3, 0), EXPIRED);
    }
}

/// Rule: idle sessions. By the log's own time, the idlest first, and with the activity that was seen.
#[test]
fn those_who_were_idle_for_too_long_are_named() {
    let mut table = Table::default();
    let sessions: Vec<Index> = (0..4).map(|_| table.register()).collect();
    table.log_time_ms = 1_000;
    table.run(sessions[1], 1, 0);
    table.log_time_ms = 2_000;
    table.admit(Payload::KeepAlive {
        session: sessions[0],
        acked_below: 0,
    });
    assert_eq!(table.table.idle_before(0, 9), []);
    let idle = [(sessions[2], sessions[2]), (sessions[3], sessions[3])];
    assert_eq!(table.table.idle_before(1_000, 9), idle);
    let kept = SessionTable::decode(table.table.encode()).unwrap();
    assert_eq!(
        kept.idle_before(1_001, 9),
        [idle[0], idle[1], (sessions[1], 5)]
    );
    assert_eq!(kept.idle_before(u64::MAX, 1), [idle[0]]);
    assert_eq!(kept.idle_before(2_001, 9).len(), 4);
}

/// A leader and its table: the registrations that it takes in, and the ends that it proposes.
#[derive(Default)]
struct Leader {
    table: Table,
    room: SessionRoom,
    refused: usize,
}

impl Leader {
    /// One batch in which so many sessions are asked for. Returns those that were opened.
    fn open(&mut self, count: usize) -> Vec<Index> {
        let table = &self.table.table;
        self.room.applied(table.applied_index(), table.len());
        self.room.begin(1, table.applied_index());
        let taken = (0..count).filter(|_| self.room.register().is_ok()).count();
        self.refused += count - taken;
        let opened = (0..taken).map(|_| self.table.register()).collect();
        self.room.end(self.table.table.applied_index());
        let now = self.table.log_time_ms;
        for (session, seen_activity) in self.table.table.surplus(now, 1024) {
            self.table.admit(Payload::ExpireSession {
                session,
                seen_activity,
            });
        }
        opened
    }
}

/// Rule: exactly once. Sessions that somebody opens and never uses go before any other, and before he has
/// filled the table. Those who were there keep theirs, used or not, and whoever comes meanwhile gets one and
/// can use it.
#[test]
fn who_opens_many_sessions_and_uses_none_loses_his_own() {
    let mut leader = Leader::default();
    let old = leader.open(2);
    assert!(is_run(&leader.table.run(old[0], 1, 1)));
    let first = leader.table.table.applied_index();
    for _ in 0..3 * MAX_SESSIONS / 512 {
        let newcomer = leader.open(1)[0];
        leader.open(511);
        assert!(is_run(&leader.table.run(newcomer, 1, 1)));
    }
    assert_eq!(leader.refused, 0);
    let retry = leader.table.run(old[0], 1, 1);
    assert_eq!(retry, Admission::Known(outcome(first)));
    assert!(is_run(&leader.table.run(old[1], 1, 1)), "it was never used");
    let open = leader.table.table.len();
    assert!((SESSIONS_NEW..MAX_SESSIONS).contains(&open), "{open}");
}

/// Rule: exactly once. A session in use never ends for want of room. If there are only such, a new one is
/// refused; and there is room again when those who came with the crowd have left.
#[test]
fn a_session_in_use_never_ends_for_want_of_room() {
    let mut leader = Leader::default();
    let worker = leader.open(1)[0];
    for sequence in 1..=2 {
        assert!(is_run(&leader.table.run(worker, sequence, sequence)));
    }
    let last = leader.table.table.applied_index();
    for _ in 0..2 * MAX_SESSIONS / 512 {
        for session in leader.open(512) {
            leader.table.run(session, 1, 1);
        }
    }
    assert_eq!(leader.table.table.len(), MAX_SESSIONS);
    assert!(leader.refused > 0);
    assert_eq!(leader.room.register(), Err(Refusal::NoSessionFree));
    let retry = leader.table.run(worker, 2, 2);
    assert_eq!(retry, Admission::Known(outcome(last)));
    // All of them were idle for a minute. Those with the fewest entries go first.
    leader.table.log_time_ms = SESSION_IN_USE_MS;
    leader.open(0);
    leader.refused = 0;
    assert_eq!(leader.open(512).len(), 512);
    let retry = leader.table.run(worker, 2, 2);
    assert_eq!(retry, Admission::Known(outcome(last)));
}

/// A leader counts what is not applied yet, and takes every entry that it found in its log for a session.
#[test]
fn the_room_for_sessions_is_counted_before_they_are_applied() {
    let mut room = SessionRoom::default();
    room.applied(100, MAX_SESSIONS - 2);
    room.begin(7, 101);
    assert_eq!(room.register(), Ok(()));
    // Entry 101 may be one.
    assert_eq!(room.register(), Err(Refusal::Overloaded));
    room.end(102);
    room.applied(101, MAX_SESSIONS - 2);
    room.begin(7, 102);
    assert_eq!(room.register(), Ok(()));
    assert_eq!(room.register(), Err(Refusal::NoSessionFree));
    room.end(103);
    // One had ended when all was applied.
    room.applied(103, MAX_SESSIONS - 1);
    room.begin(7, 103);
    assert_eq!(room.register(), Ok(()));
    assert_eq!(room.register(), Err(Refusal::NoSessionFree));
}

#[test]
fn a_kept_outcome_does_not_keep_the_buffer_in_which_it_came() {
    let mut table = Table::default();
    let session = table.register();
    assert!(is_run(&table.admit(command(session, 1, 0))));
    let buffer = Bytes::from(vec![7; 8192]);
    let outcome = Outcome {
        kind: OutcomeKind::Ok,
        data: buffer.slice(..8),
    };
    let index = table.table.applied_index();
    table.table.record(index, session, 1, outcome);
    assert!(buffer.is_unique());
}

/// The bytes that are kept for retries are bounded. What goes is what the idlest could still be told; a
/// retry of theirs is no more run than before.
#[test]
fn outcomes_are_kept_up_to_a_limit_of_bytes() {
    let mut table = Table::default();
    let sessions: Vec<Index> = (0..10).map(|_| table.register()).collect();
    let large = Outcome {
        kind: OutcomeKind::Ok,
        data: vec![7; (MAX_OUTCOME_BYTES / 8) as usize].into(),
    };
    for session in &sessions[..8] {
        assert!(is_run(&table.admit(command(*session, 1, 0))));
        let index = table.table.applied_index();
        table.table.record(index, *session, 1, large.clone());
    }
    let told = |table: &mut Table, session| table.admit(command(session, 1, 0));
    for session in &sessions[..8] {
        assert_eq!(told(&mut table, *session), Admission::Known(large.clone()));
    }
    assert!(is_run(&table.admit(command(sessions[8], 1, 0))));
    let index = table.table.applied_index();
    table.table.record(index, sessions[8], 1, large.clone());
    let encoded = table.table.encode();
    assert!(encoded.len() as u64 <= MAX_OUTCOME_BYTES / 2 + 1000);
    assert_eq!(SessionTable::decode(encoded).unwrap(), table.table);
    for (number, session) in sessions[..9].iter().enumerate() {
        let Admission::Known(known) = told(&mut table, *session) else {
            panic!("it is run again");
        };
        let forgotten = known.kind == OutcomeKind::AlreadyApplied;
        assert_eq!(forgotten, number < 5, "session {number}");
    }
    // Whatever way they go, they are not counted any more.
    for session in &sessions[5..9] {
        table.admit(Payload::KeepAlive {
            session: *session,
            acked_below: 2,
        });
    }
    for session in &sessions {
        assert!(is_run(&table.admit(command(*session, 3, 0))));
        let index = table.table.applied_index();
        let eighth = large.data.slice(..large.data.len() / 2);
        let outcome = Outcome {
            kind: OutcomeKind::Ok,
            data: eighth,
        };
        table.table.record(index, *session, 3, outcome);
    }
    let Admission::Known(known) = table.admit(command(sessions[0], 3, 0)) else {
        panic!("it is run again");
    };
    assert_eq!(
        known.kind,
        OutcomeKind::Ok,
        "five eighths are within the limit"
    );
}

/// Rule: deviating state. Equal outcomes make equal chains; once they part, they stay apart; an outcome that is
/// not known ends the comparison.
#[test]
fn the_chain_tells_where_outcomes_part() {
    let run = |outcomes: &[Outcome]| {
        let mut table = Table::default();
        for outcome in outcomes {
            table.admit(command(0, 0, 0));
            let index = table.table.applied_index();
            table.table.record(index, 0, 0, outcome.clone());
        }
        table.table.chain()
    };
    let same = [outcome(1), outcome(2), outcome(3)];
    assert_eq!(run(&same), run(&same));
    let other = [outcome(1), outcome(9), outcome(3)];
    assert_ne!(run(&same[..2]), run(&other[..2]));
    assert_ne!(run(&same), run(&other));
    let mut kind = same.clone();
    kind[2].kind = OutcomeKind::NotFound;
    assert_ne!(run(&same), run(&kind));
    assert!(!run(&same).is_broken);
    let mut unknown = same.clone();
    unknown[0].kind = OutcomeKind::AlreadyApplied;
    assert!(run(&unknown).is_broken);
    // The index is part of it: a gap is a difference.
    let mut table = Table::default();
    table.register();
    for outcome in &same {
        table.admit(command(0, 0, 0));
        let index = table.table.applied_index();
        table.table.record(index, 0, 0, outcome.clone());
    }
    assert_ne!(table.table.chain(), run(&same));
    let kept = SessionTable::decode(table.table.encode()).unwrap();
    assert_eq!(kept.chain(), table.table.chain());
}

/// Rule: exactly once. An expired session is not made again by a retry.
#[test]
fn an_expired_session_stays_expired() {
    let mut table = Table::default();
    let session = table.register();
    table.run(session, 1, 0);
    let seen_activity = table.table.applied_index();
    table.admit(Payload::ExpireSession {
        session,
        seen_activity,
    });
    assert_eq!(table.run(session, 1, 0), EXPIRED);
    assert_eq!(table.run(session, 1, 0), EXPIRED);
    assert!(table.table.is_empty());
}

/// The number of sessions is bounded: the one that was idle for longest ends.
#[test]
fn the_idlest_session_ends_when_there_are_too_many() {
    let mut table = Table::default();
    let first = table.register();
    let second = table.register();
    for _ in 2..MAX_SESSIONS {
        table.register();
    }
    table.run(first, 1, 0);
    table.register();
    assert_eq!(table.table.len(), MAX_SESSIONS);
    assert_eq!(table.run(second, 1, 0), EXPIRED);
    assert!(is_run(&table.run(first, 2, 0)));
}

/// Rule: skipped entry. An entry that an operator has skipped is not run, its client is told, and so is each
/// retry: else a retry would bring the poison back.
#[test]
fn a_skipped_entry_is_not_run() {
    let mut table = Table::default();
    let session = table.register();
    let poison = table.table.applied_index() + 1;
    table.table.skip(poison);
    let first = table.run(session, 1, 0);
    let Admission::Known(told) = &first else {
        panic!("{first:?}");
    };
    assert_eq!(told.kind, OutcomeKind::Rejected);
    assert_eq!(table.table.applied_index(), poison);
    assert_eq!(table.run(session, 1, 0), first, "a retry is told the same");
    assert!(is_run(&table.run(session, 2, 0)));
}

/// Rule: skipped entry. Outside of a session too; and only the entry that was named, only while it is to come.
#[test]
fn only_what_is_named_is_skipped() {
    let mut table = Table::default();
    table.register();
    table.table.skip(1);
    table.table.skip(3);
    assert!(is_run(&table.run(0, 0, 0)), "entry 2");
    assert!(!is_run(&table.run(0, 0, 0)), "entry 3");
    assert!(is_run(&table.run(0, 0, 0)), "entry 4");
    let late = table.table.applied_index();
    table.admit(Payload::Skip { index: late });
    table.admit(Payload::Skip { index: late + 2 });
    assert!(
        is_run(&table.run(0, 0, 0)),
        "a Skip says nothing of what follows it"
    );
    // A session is opened whatever the operator thinks of it: nothing of it reaches a state machine.
    table.table.skip(table.table.applied_index() + 1);
    table.register();
}

/// Rule: one index per snapshot. A table that went through a snapshot is the same table.
#[test]
fn a_table_survives_its_bytes() {
    let mut table = Table::default();
    let sessions: Vec<Index> = (0..5).map(|_| table.register()).collect();
    for (number, session) in sessions.iter().enumerate() {
        for sequence in 1..=number as u64 * 3 {
            table.run(*session, sequence, sequence / 2);
        }
    }
    let bytes = table.table.encode();
    let again = SessionTable::decode(bytes.clone()).unwrap();
    assert_eq!(again, table.table);
    assert_eq!(again.encode(), bytes);
    for length in 0..bytes.len() {
        assert!(
            SessionTable::decode(bytes.slice(..length)).is_err(),
            "{length}"
        );
    }
    let mut longer = bytes.to_vec();
    longer.push(0);
    assert!(SessionTable::decode(longer.into()).is_err());
    // Any byte may be any other: an error or another table, never a panic.
    for at in 0..bytes.len() {
        for change in [1, 0x80, 0xff] {
            let mut damaged = bytes.to_vec();
            damaged[at] ^= change;
            if let Ok(other) = SessionTable::decode(damaged.into()) {
                assert!(other.len() <= MAX_SESSIONS);
            }
        }
    }
}

proptest! {
    /// Rule: window of a session. Entries of a client that acknowledges nothing come in any order, are asked about at any
    /// node, which may be behind, and are appended later. None is ever refused before it has run once.
    #[test]
    fn what_never_ran_is_never_pushed_out(
        steps in prop::collection::vec((0..320_usize, 0..20_u8), 1..1500),
    ) {
        let mut table = Table::default();
        let session = table.register();
        let mut behind = table.table.clone();
        let mut waiting: Vec<u64> = Vec::new();
        let mut next = 1;
        for (chosen, news) in steps {
            if news == 0 {
                behind = table.table.clone();
            }
            while waiting.len() < 320 {
                waiting.push(next);
                next += 1;
            }
            // Mostly the oldest, and the very oldest seldom.
            let at = chosen.min(chosen % 7 + 1);
            let sequence = waiting[at];
            if behind.has_room(session, sequence, 1) == Some(true) {
                prop_assert!(is_run(&table.run(session, sequence, 1)), "{}", sequence);
                waiting.remove(at);
            } else {
                let oldest = waiting.remove(0);
                prop_assert!(is_run(&table.run(session, oldest, 1)), "{} was late", oldest);
            }
        }
    }

    /// Rule: exactly once. Whatever the order and however often entries stand in the log, a sequence of a
    /// living session is run at most once; and two replicas that admit the same entries are equal, whatever the
    /// state machine's outcomes were in between.
    #[test]
    fn every_sequence_is_run_at_most_once(
        steps in prop::collection::vec((0..6_u8, 0..3_u64, 1..12_u64, 0..8_u64), 1..200),
    ) {
        let mut table = Table::default();
        let sessions: Vec<Index> = (0..3).map(|_| table.register()).collect();
        let mut replica = table.clone();
        for (kind, session, sequence, number) in steps {
            let session = sessions[session as usize];
            let payload = match kind {
                0 => Payload::KeepAlive { session, acked_below: number },
                1 if number == 0 => {
                    Payload::ExpireSession { session, seen_activity: table.table.applied_index() }
                }
                1 => Payload::ExpireSession { session, seen_activity: number },
                _ => {
                    let ours = table.run(session, sequence, sequence.saturating_sub(number));
                    let theirs = replica.run(session, sequence, sequence.saturating_sub(number));
                    prop_assert_eq!(ours, theirs);
                    continue;
                }
            };
            prop_assert_eq!(table.admit(payload.clone()), replica.admit(payload));
        }
        prop_assert_eq!(&table.table, &replica.table);
        let mut seen = std::collections::BTreeSet::new();
        for run in &table.executed {
            prop_assert!(seen.insert(*run), "{:?} was run twice", run);
        }
    }
}
