#![allow(clippy::unwrap_used)]
use std::assert_matches;

use raft_core::sessions::OutcomeKind;
use raft_core::{Command, Configuration, NodeId, Payload, SessionTable, Version};

use super::*;

const FORMAT: &str = "pairs-1";

/// A log of term 2, and the newest snapshot.
#[derive(Default)]
struct Here {
    first: Index,
    last: Index,
    covered: Index,
    /// An entry that an order names, and where the order stands.
    skipped: Option<(Index, Index)>,
}

impl Log for Here {
    fn range(&self) -> (Index, Index) {
        (self.first, self.last)
    }

    fn bytes_from(&self, index: Index) -> u64 {
        (self.last + 1).saturating_sub(index) * 100
    }

    fn newest(&self) -> Option<Newest> {
        (self.covered > 0).then(|| Newest {
            position: at(self.covered),
            bytes: 1_000,
            format: FORMAT.to_owned(),
        })
    }

    fn next_skipped(&self, index: Index) -> Option<(Index, Index)> {
        self.skipped.filter(|(named, _)| *named >= index)
    }
}

fn at(index: Index) -> Position {
    Position { index, term: 2 }
}

fn log(first: Index, last: Index) -> Here {
    Here {
        first,
        last,
        ..Here::default()
    }
}

fn entries(from: Index, to: Index) -> Vec<Entry> {
    let entry = |index| Entry {
        index,
        term: 2,
        log_time_ms: 0,
        payload: Payload::Command(Command {
            session: 0,
            sequence: 0,
            acked_below: 0,
            bytes: "x".into(),
        }),
    };
    (from..=to).map(entry).collect()
}

fn done() -> Outcome {
    Outcome {
        kind: OutcomeKind::Ok,
        data: "y".into(),
    }
}

fn versions(highest: Version) -> Versions {
    let lowest = 1;
    Versions { lowest, highest }
}

/// A state machine that has applied so much says hello, and what it is asked next.
fn hello(commits: &mut Commits, now: Time, here: &Here, applied: Position) -> Next {
    assert_matches!(commits.next(now, here), Next::Open(_));
    commits.opened(Hello {
        applied,
        batch_entries: usize::MAX,
        batch_bytes: usize::MAX,
        formats: vec![FORMAT.to_owned()],
        versions: versions(1),
    });
    commits.next(now, here)
}

/// Begins with an empty state machine.
fn begun(here: &Here) -> Commits {
    let mut commits = Commits::new(1, (10, 1_000));
    let next = hello(&mut commits, Time(0), here, Position::ZERO);
    assert_eq!(next, Next::Begin(0));
    commits
}

/// The next batch, if everything up to `committed` is committed.
fn batch(commits: &mut Commits, now: Time, here: &Here, committed: Index) -> (Index, Index) {
    loop {
        match commits.next(now, here) {
            Next::Settled(_) => {}
            Next::Wait { entry, .. } if entry <= committed => commits.committed(committed),
            Next::Execute(batch) => return (batch.from, batch.to),
            other => panic!("{other:?}"),
        }
    }
}

fn apply(commits: &mut Commits, (from, to): (Index, Index)) {
    let (sent, left) = commits.admit(entries(from, to));
    assert!(left.is_empty());
    let mut told = 0;
    commits.applied(to, sent.iter().map(|_| done()), |_, _, _| told += 1);
    assert_eq!(told, sent.len());
}

fn die_over(commits: &mut Commits, (from, to): (Index, Index)) {
    commits.admit(entries(from, to));
    commits.failed(&BatchFailure {
        reason: "it died".to_owned(),
        over_the_entries: true,
        no_room: false,
    });
}

#[test]
fn an_epoch_sends_every_entry_once_and_waits_for_what_is_committed() {
    let here = log(1, 25);
    let mut commits = begun(&here);
    let now = Time(0);
    for (committed, expected) in [(12, (1, 10)), (12, (11, 12)), (25, (13, 22))] {
        let sent = batch(&mut commits, now, &here, committed);
        assert_eq!(sent, expected);
        apply(&mut commits, sent);
        assert_eq!(commits.next(now, &here), Next::Settled(sent.1));
        let next = wait(sent.1 + 1, Time::NEVER);
        assert_eq!(
            commits.next(now, &here),
            next,
            "it asks anew what is committed"
        );
    }
}

#[test]
fn no_snapshot_is_taken_while_outcomes_are_open() {
    let here = log(1, 20);
    let mut commits = begun(&here);
    let sent = batch(&mut commits, Time(0), &here, 20);
    // The table was asked about an entry after those that are answered.
    let (_, left) = commits.admit(entries(sent.0, sent.1));
    assert!(left.is_empty());
    commits.apply_state.admit(entries(sent.1 + 1, sent.1 + 1));
    commits.applied(sent.1, (0..10).map(|_| done()), |_, _, _| {});
    let next = commits.next(Time(0), &here);
    assert_matches!(next, Next::Wait { .. });
}

#[test]
fn a_state_of_another_history_or_beyond_the_log_gets_nothing() {
    let here = log(1, 20);
    let mut commits = Commits::new(1, (10, 1_000));
    assert_eq!(hello(&mut commits, Time(0), &here, at(7)), Next::Compare(7));
    commits.compared(Some(1));
    let unusable = |next| matches!(next, Next::Close(Over::Unusable(_)));
    assert!(unusable(commits.next(Time(0), &here)));
    let later = Time(0) + UNUSABLE_INTERVAL;
    assert!(unusable(hello(&mut commits, later, &here, at(21))));
    assert_eq!(commits.beyond_log(), at(21));
}

#[test]
fn an_epoch_ends_when_a_snapshot_took_the_place_of_the_log() {
    let mut here = log(1, 20);
    let mut commits = begun(&here);
    let sent = batch(&mut commits, Time(0), &here, 5);
    apply(&mut commits, sent);
    here = log(101, 120);
    here.covered = 100;
    assert_eq!(batch(&mut commits, Time(0), &here, 110).0, 6);
    commits.unread(Time(0), &here);
    let over = commits.next(Time(0), &here);
    assert_matches!(over, Next::Close(Over::Ended(_)));
    let next = commits.next(Time(0) + BACKOFF.1, &here);
    assert_eq!(next, Next::TakeUp(at(100)));
}

#[test]
fn a_complete_log_takes_the_place_of_a_damaged_snapshot() {
    let mut here = log(1, 20);
    here.covered = 9;
    let mut commits = Commits::new(2, (10, 1_000));
    assert_eq!(commits.next(Time(0), &here), Next::TakeUp(at(9)));
    let table = SessionTable::empty_as_of(9);
    commits.take_up(ApplyState::behind(table, 0, Default::default()));
    here.covered = 0;
    let over = hello(&mut commits, Time(0), &here, Position::ZERO);
    assert_matches!(over, Next::Close(Over::Ended(_)));
    let later = Time(0) + BACKOFF.1;
    assert_eq!(
        hello(&mut commits, later, &here, Position::ZERO),
        Next::Begin(0)
    );
    assert_eq!(batch(&mut commits, later, &here, 20).0, 1);
}

/// The sessions are gone with the snapshot, even if the state machine has everything.
#[test]
fn a_node_without_its_only_snapshot_fetches_another_before_anything_else() {
    let here = log(101, 120);
    let mut commits = Commits::new(1, (10, 1_000));
    assert_eq!(commits.next(Time(0), &here), Next::Fetch(100));
    let over = commits.next(Time(0), &here);
    assert_matches!(over, Next::Close(Over::Unreachable(_)));
}

#[test]
fn an_entry_that_fails_alone_three_times_is_poison_until_it_is_skipped() {
    let mut here = log(1, 20);
    let mut commits = begun(&here);
    let mut now = Time(0);
    let mut tried = Vec::new();
    while commits.poison().is_none() {
        let sent = batch(&mut commits, now, &here, 20);
        if (sent.0..=sent.1).contains(&3) {
            tried.push(sent);
            die_over(&mut commits, sent);
            assert_matches!(commits.next(now, &here), Next::Close(_));
            now = now + BACKOFF.1;
            let applied = at(commits.apply_state.recorded);
            if let Next::Compare(_) = hello(&mut commits, now, &here, applied) {
                commits.compared(Some(2));
                assert_eq!(commits.next(now, &here), Next::Begin(applied.index));
            }
        } else {
            apply(&mut commits, sent);
        }
    }
    assert_eq!(tried, [(1, 10), (3, 3), (3, 3), (3, 3)]);
    assert_eq!(commits.poison().unwrap().index, 3);
    // An order that is not committed may still give way.
    here.skipped = Some((3, 15));
    commits.committed(14);
    while let Next::Settled(_) = commits.next(now, &here) {}
    let waits = commits.next(now, &here);
    assert_eq!(waits, wait(15, now + SKIP_INTERVAL));
    let sent = batch(&mut commits, now, &here, 15);
    assert_eq!(sent, (3, 3));
    let (skipped, _) = commits.admit(entries(3, 3));
    assert_eq!(skipped[0].command, None);
    commits.applied(3, [done()], |_, _, _| {});
    assert_eq!(commits.poison(), None);
}

/// Ends the epoch, and begins one with a state machine that has applied the entries up to `applied`.
fn restart(commits: &mut Commits, here: &Here, applied: Index) {
    commits.stage = Stage::Closed { until: Time(0) };
    if let Next::Compare(_) = hello(commits, Time(0), here, at(applied)) {
        commits.compared(Some(2));
        assert_eq!(commits.next(Time(0), here), Next::Begin(applied));
    }
}

#[test]
fn only_a_command_that_has_never_run_may_be_skipped() {
    let here = log(1, 1);
    let why_not_skip = |commits: &mut Commits, applied| {
        restart(commits, &here, applied);
        die_over(commits, (1, 1));
        commits.failing_entry.why_not_skip
    };
    let mut commits = begun(&here);
    assert_eq!(why_not_skip(&mut commits, 0), None);
    // The state machine has stored the entry, and fails before it answers.
    let why = why_not_skip(&mut commits, 1).unwrap();
    assert!(why.contains("has run before"), "{why}");
    commits.apply_state.skip(1);
    let why = why_not_skip(&mut commits, 0).unwrap();
    assert!(why.contains("no command"), "{why}");
    // The state machine has answered the entry, and fails when it builds its state again.
    let mut commits = begun(&here);
    apply(&mut commits, (1, 1));
    let why = why_not_skip(&mut commits, 0).unwrap();
    assert!(why.contains("has run before"), "{why}");
    // The daemon has restarted, too.
    let mut commits = begun(&here);
    commits.note_earlier_run(1);
    let why = why_not_skip(&mut commits, 0).unwrap();
    assert!(why.contains("has run before"), "{why}");
}

#[test]
fn a_replay_keeps_its_commands_when_a_snapshot_becomes_complete() {
    let mut here = log(1, 30);
    let mut commits = begun(&here);
    apply(&mut commits, (1, 20));
    restart(&mut commits, &here, 0);
    here.covered = 11;
    for base in [0, 0, 11] {
        let (from, to) = batch(&mut commits, Time(0), &here, 30);
        let (sent, _) = commits.admit(entries(from, to));
        assert!(sent.iter().all(|it| it.command.is_some()), "{from}");
        assert_eq!(commits.apply_state.base(), base);
        commits.applied(to, sent.iter().map(|_| done()), |_, _, _| ());
    }
}

#[test]
fn a_replay_with_another_outcome_is_recorded_again() {
    let here = log(1, 3);
    let mut commits = begun(&here);
    apply(&mut commits, (1, 3));
    restart(&mut commits, &here, 0);
    commits.admit(entries(1, 2));
    let other = Outcome {
        data: "z".into(),
        ..done()
    };
    commits.applied(2, [done(), other], |_, _, _| ());
    let next = commits.next(Time(0), &here);
    assert_matches!(&next, Next::Close(Over::Ended(why)) if why.contains("entry 2 again"));
    restart(&mut commits, &here, 2);
    assert_eq!(batch(&mut commits, Time(0), &here, 2), (1, 2));
    apply(&mut commits, (1, 2));
    // The node still knows that entry 3 has run.
    die_over(&mut commits, (3, 3));
    assert!(commits.failing_entry.why_not_skip.is_some());
    assert_eq!(commits.went_astray(Time(0)), 3);
}

#[test]
fn a_state_in_doubt_gets_its_snapshot_later() {
    let room = LogRoom {
        bytes: 40_000,
        is_full: false,
    };
    for (is_in_doubt, due_at) in [(false, 5), (true, 100)] {
        let mut taking = Taking::new(500, 10);
        taking.is_state_in_doubt = is_in_doubt;
        let begins = |applied: &Index| taking.begin(Time(0), *applied, &log(1, 200), room);
        assert_eq!((1..200).find(begins), Some(due_at));
    }
}

#[test]
fn only_a_backup_need_not_wait_for_the_pause_after_a_failed_snapshot() {
    let (here, room) = (log(1, 100), LogRoom::UNLIMITED);
    let mut taking = Taking::new(500_000, 2_000);
    taking.not_taken(Time(0));
    taking.want(50);
    assert!(!taking.begin(Time(0), 100, &here, room));
    taking.note_reconnect();
    taking.want_backup(100);
    assert!(!taking.begin(Time(0), 99, &here, room));
    assert!(!taking.is_idle(Time(0)), "the alarm would end");
    assert!(taking.begin(Time(0), 100, &here, room));
    taking.not_taken(Time(0));
    assert!(!taking.begin(Time(0), 100, &here, room), "only one attempt");
    taking.want_backup(100);
    assert!(taking.begin(Time(0), 100, &here, room));
    taking.taken(Time(0));
    assert!(taking.is_idle(Time(0)), "a success ends the pause");
}

#[test]
fn the_pause_after_a_failed_snapshot_begins_when_the_state_is_built_again() {
    let (here, room) = (log(1, 100), LogRoom::UNLIMITED);
    let mut taking = Taking::new(5_000, 20);
    taking.not_taken(Time(0));
    let caught_up = Time(0) + SNAPSHOT_BACKOFF * 3;
    taking.note_reconnect();
    assert!(!taking.begin(caught_up, 100, &here, room));
    let later = caught_up + SNAPSHOT_BACKOFF;
    taking.note_reconnect();
    assert!(taking.begin(later, 100, &here, room), "only once");
    taking.not_taken(Time(0));
    taking.taken(later);
    taking.note_reconnect();
    assert!(taking.begin(later, 100, &here, room), "not after a success");
}

#[test]
fn a_full_state_machine_is_tried_again_and_answers_meanwhile() {
    let here = log(1, 20);
    let mut commits = begun(&here);
    let sent = batch(&mut commits, Time(0), &here, 20);
    commits.admit(entries(sent.0, sent.1));
    commits.failed(&BatchFailure {
        reason: "its disk is full".to_owned(),
        over_the_entries: false,
        no_room: true,
    });
    let full = commits.next(Time(0), &here);
    assert_matches!(full, Next::Close(Over::NoRoom(_)));
    let until = Time(0) + ROOM_INTERVAL;
    assert_eq!(commits.next(Time(0), &here), wait(Index::MAX, until));
    commits.over(Over::Ended("it is gone".to_owned()));
    assert_matches!(commits.next(Time(0), &here), Next::Open(_));
}

#[test]
fn a_snapshot_is_due_by_bytes_or_entries_or_when_somebody_waits() {
    let mut here = log(1, 100);
    let mut taking = Taking::new(5_000, 20);
    let room = LogRoom::UNLIMITED;
    let now = Time(0);
    assert!(!taking.begin(now, 10, &here, room), "too little");
    assert!(taking.begin(now, 20, &here, room), "enough entries");
    assert!(!taking.begin(now, 100, &here, room), "one at a time");
    taking.taken(now);
    here.covered = 20;
    assert!(!taking.begin(now, 30, &here, room));
    taking.want(25);
    assert!(taking.begin(now, 30, &here, room), "somebody waits");
    taking.not_taken(now);
    assert!(!taking.is_idle(now) && taking.is_idle(now + SNAPSHOT_BACKOFF));
    assert!(!taking.begin(now, 100, &here, room), "not at once");
    assert!(taking.begin(now + SNAPSHOT_BACKOFF, 100, &here, room));
    taking.taken(now);
    let damaged = log(50, 100);
    assert!(
        taking.begin(now + SNAPSHOT_BACKOFF, 51, &damaged, room),
        "the newest is gone"
    );
}

fn room(bytes: u64, is_full: bool) -> LogRoom {
    LogRoom { bytes, is_full }
}

#[test]
fn a_log_with_little_room_gets_its_snapshot_earlier_and_keeps_less() {
    let (here, small, full) = (log(1, 100), room(4_000, false), room(4_000, true));
    let mut taking = Taking::new(1 << 30, 1_000);
    assert!(!taking.begin(Time(0), 9, &here, small));
    assert!(taking.begin(Time(0), 10, &here, small));
    taking.taken(Time(0));
    let here = Here {
        covered: 10,
        ..here
    };
    let later = Time(0) + FULL_LOG_PAUSE;
    assert!(!taking.begin(Time(0), 11, &here, full), "not at once");
    assert!(!taking.begin(later, 10, &here, full), "nothing is new");
    assert!(taking.begin(later, 11, &here, full));
    assert_eq!(
        [small, full].map(|it| taking.kept_bytes(0, true, it)),
        [2_000, 0]
    );
}

#[test]
fn the_log_keeps_more_while_a_node_fetches_a_large_snapshot() {
    let taking = Taking::new(10, 20);
    let kept = |is_fetching| {
        [5, 100, 5000].map(|bytes| taking.kept_bytes(bytes, is_fetching, room(1000, false)))
    };
    assert_eq!((kept(false), kept(true)), ([20, 20, 20], [20, 200, 500]));
}

#[test]
fn an_offer_is_of_use_if_it_reaches_far_enough_and_no_unseen_term() {
    let offered = Fetch::offered(NodeId(1), at(50));
    let check = |fetch: &Fetch, index, committed| fetch.check_offer(at(index), committed, 2);
    assert!(check(&offered, 50, 49).is_ok());
    assert!(check(&offered, 50, 50).is_err(), "the log is as far");
    assert!(offered.check_offer(at(50), 49, 1).is_err());
    let another = Fetch::from_any([NodeId(1)], 30);
    assert!(check(&another, 30, 90).is_ok());
    assert!(check(&another, 29, 10).is_err());
    assert_eq!(
        another.request(Some(at(40)), 10),
        at(40),
        "what is begun goes on"
    );
    assert_eq!(another.request(Some(at(29)), 10), Position::ZERO);
}

/// Rule: version in force. Entry 4 puts version 2 into force. The old program gets nothing behind it, neither at once nor
/// when it connects again; the new one goes on there.
#[test]
fn a_program_that_cannot_run_the_next_entry_gets_none() {
    let here = log(1, 20);
    let mut commits = begun(&here);
    let (from, to) = batch(&mut commits, Time(0), &here, 20);
    let mut entries = entries(from, to);
    let activation = Configuration {
        newer_version: 2,
        ..Configuration::default()
    };
    entries[3].payload = Payload::Configuration(activation.into());
    let (sent, left) = commits.admit(entries);
    assert_eq!((sent.len(), left.len()), (4, 6));
    commits.applied(4, sent.iter().map(|_| done()), |_, _, _| {});
    let gets_none = |next| match next {
        Next::Close(Over::Unusable(sentence)) => sentence.contains("version 2"),
        _ => false,
    };
    assert!(gets_none(commits.next(Time(0), &here)));
    let later = Time(0) + UNUSABLE_INTERVAL;
    assert_eq!(hello(&mut commits, later, &here, at(4)), Next::Compare(4));
    commits.compared(Some(2));
    assert!(gets_none(commits.next(later, &here)));
    let later = later + UNUSABLE_INTERVAL;
    assert_matches!(commits.next(later, &here), Next::Open(_));
    commits.opened(Hello {
        applied: at(4),
        batch_entries: usize::MAX,
        batch_bytes: usize::MAX,
        formats: Vec::new(),
        versions: versions(2),
    });
    assert_eq!(commits.next(later, &here), Next::Compare(4));
    commits.compared(Some(2));
    assert_eq!(commits.next(later, &here), Next::Begin(4));
    assert_eq!(batch(&mut commits, later, &here, 20).0, 5);
}

fn is_unusable(next: &Next) -> bool {
    matches!(next, Next::Close(Over::Unusable(_)))
}

/// Rule: deviating state. The state machine has applied more than this node has recorded.
#[test]
fn a_state_that_went_astray_is_replaced_before_anything_else() {
    let mut here = log(1, 7);
    let mut commits = begun(&here);
    let sent = batch(&mut commits, Time(0), &here, 5);
    apply(&mut commits, sent);
    assert_eq!(commits.went_astray(Time(0)), 5);
    assert!(is_unusable(&commits.next(Time(0), &here)));
    let later = |times: u32| Time(0) + UNUSABLE_INTERVAL * times;
    let fetches = hello(&mut commits, later(1), &here, at(7));
    assert_eq!(fetches, Next::Fetch(8), "its state does not go back");
    assert!(is_unusable(&commits.next(later(1), &here)));
    (here.last, here.covered) = (20, 9);
    take_in(&mut commits, later(2), &here, at(7));
    assert_eq!(batch(&mut commits, later(2), &here, 20).0, 10);
}

#[test]
fn a_snapshot_that_passes_a_poison_entry_ends_it() {
    let mut here = log(1, 20);
    let mut commits = begun(&here);
    commits.failing_entry.index = 3;
    commits.failing_entry.failures_in_a_row = POISON_ATTEMPTS;
    commits.over(Over::Unreachable("it has died".to_owned()));
    assert_matches!(commits.next(Time(0), &here), Next::Close(_));
    (here.first, here.covered) = (10, 9);
    take_in(&mut commits, Time(0) + BACKOFF.1, &here, at(2));
    assert_eq!(commits.poison(), None);
}

/// There is a snapshot of another node, which the state machine needs first.
fn take_in(commits: &mut Commits, now: Time, here: &Here, applied: Position) {
    let covered = at(here.covered);
    assert_eq!(commits.next(now, here), Next::TakeUp(covered));
    let table = SessionTable::empty_as_of(covered.index);
    commits.take_up(ApplyState::behind(table, 0, Default::default()));
    let restores = hello(commits, now, here, applied);
    assert_eq!(restores, Next::Restore(covered));
    commits.restored(covered);
    assert_eq!(commits.next(now, here), Next::Begin(covered.index));
}

/// Rule: deviating state. The node has started again, and its own snapshot has the wrong state, too.
#[test]
fn a_state_that_was_wrong_is_wrong_after_a_restart() {
    let mut here = log(1, 20);
    here.covered = 9;
    let mut commits = Commits::new(2, (10, 1_000));
    commits.was_astray(12);
    assert_eq!(commits.next(Time(0), &here), Next::TakeUp(at(9)));
    let table = SessionTable::empty_as_of(9);
    commits.take_up(ApplyState::behind(table, 0, Default::default()));
    let fetches = hello(&mut commits, Time(0), &here, Position::ZERO);
    assert_eq!(fetches, Next::Fetch(13));
    assert!(is_unusable(&commits.next(Time(0), &here)));
    here.covered = 15;
    take_in(&mut commits, Time(0) + UNUSABLE_INTERVAL, &here, at(9));
}

/// Rule: deviating state. A program that depends on chance would have its node fetch one snapshot after another.
#[test]
fn a_state_that_goes_astray_again_and_again_is_replaced_ever_more_seldom() {
    let mut here = log(1, 10_000);
    let mut commits = begun(&here);
    let mut now = Time(0);
    let mut replace = |now: &mut Time| {
        let (found, applied) = (*now, commits.went_astray(*now));
        let Next::Close(Over::Unusable(sentence)) = commits.next(*now, &here) else {
            panic!("the epoch goes on")
        };
        here.covered = applied + 10;
        let Next::Wait { until, .. } = commits.next(*now, &here) else {
            panic!("it is replaced at once")
        };
        *now = until;
        take_in(&mut commits, *now, &here, at(applied));
        let pause = until.since(found).as_secs();
        assert_eq!(
            pause > 2,
            sentence.contains(&format!(" {pause} s")),
            "{sentence}"
        );
        pause
    };
    let pauses: Vec<u64> = (0..10).map(|_| replace(&mut now)).collect();
    assert_eq!(pauses, [2, 10, 20, 40, 80, 160, 320, 600, 600, 600]);
    now = now + ASTRAY_PAUSE.1;
    assert_eq!(replace(&mut now), 2, "it was right for long enough");
}

/// Rule: deviating state. Without snapshots there is no other way.
#[test]
fn a_state_that_went_astray_without_snapshots_begins_with_the_log() {
    let here = log(1, 20);
    let mut commits = begun(&here);
    let sent = batch(&mut commits, Time(0), &here, 5);
    apply(&mut commits, sent);
    commits.went_astray(Time(0));
    let mut now = Time(0);
    let mut hello = |applied| {
        while !matches!(commits.next(now, &here), Next::Open(_)) {
            now = now + UNUSABLE_INTERVAL;
        }
        commits.opened(Hello {
            applied,
            batch_entries: usize::MAX,
            batch_bytes: usize::MAX,
            formats: Vec::new(),
            versions: versions(1),
        });
        commits.next(now, &here)
    };
    let refused = hello(at(5));
    assert!(is_unusable(&refused), "{refused:?}");
    assert_eq!(hello(Position::ZERO), Next::Begin(0));
    assert_eq!(
        commits.apply_state.recorded, 0,
        "the outcomes come again, too"
    );
}
