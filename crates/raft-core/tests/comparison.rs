//! Rule: deviating state. Who went astray is decided by a majority of voters, or not at all.
#![allow(clippy::unwrap_used)]

#[cfg(feature = "mutants")]
mod a_mutant;

use std::collections::{BTreeMap, BTreeSet};

use raft_core::outcome_history::Noted;
use raft_core::sessions::{Chain, Outcome, OutcomeKind};
use raft_core::{
    Command, Configuration, Entry, Index, Majority, Mark, NodeId, OutcomeHistory, Payload,
    StateComparison,
};

use StateComparison::{Alike, Astray, Open, Torn};

fn nodes(numbers: &[u128]) -> BTreeSet<NodeId> {
    numbers.iter().copied().map(NodeId).collect()
}

fn of(voters: &[u128], outgoing: &[u128], said: &[(u128, u64)]) -> Majority {
    let configuration = Configuration {
        voters: nodes(voters),
        outgoing: nodes(outgoing),
        learners: nodes(&[8, 9]),
        ..Configuration::default()
    };
    let said: BTreeMap<NodeId, u64> = said.iter().map(|(n, hash)| (NodeId(*n), *hash)).collect();
    Majority::of(&configuration, &said)
}

#[test]
fn a_majority_of_the_voters_decides() {
    use Majority::{Agreed, Open, Torn};
    let three: &[u128] = &[1, 2, 3];
    assert_eq!(of(three, &[], &[]), Open);
    assert_eq!(of(three, &[], &[(1, 7)]), Open, "one alone is no majority");
    assert_eq!(of(three, &[], &[(1, 7), (2, 7)]), Agreed(7));
    assert_eq!(of(three, &[], &[(1, 6), (2, 7)]), Open, "the third decides");
    assert_eq!(of(three, &[], &[(1, 6), (2, 7), (3, 7)]), Agreed(7));
    assert_eq!(of(three, &[], &[(1, 5), (2, 6), (3, 7)]), Torn);
    // Learners are judged, and do not judge.
    assert_eq!(of(three, &[], &[(1, 7), (8, 7), (9, 7)]), Open);
    assert_eq!(of(three, &[], &[(1, 7), (2, 7), (8, 6)]), Agreed(7));
    // Half is not a majority.
    let four: &[u128] = &[1, 2, 3, 4];
    assert_eq!(of(four, &[], &[(1, 6), (2, 6), (3, 7), (4, 7)]), Torn);
    assert_eq!(of(four, &[], &[(1, 6), (2, 6), (3, 7)]), Open);
    assert_eq!(of(&[1], &[], &[(1, 7)]), Agreed(7));
    assert_eq!(of(&[1, 2], &[], &[(1, 6), (2, 7)]), Torn);
}

#[test]
fn while_one_configuration_gives_way_to_another_both_must_agree() {
    use Majority::{Agreed, Open, Torn};
    let (new, old): (&[u128], &[u128]) = (&[1, 2, 3], &[3, 4, 5]);
    assert_eq!(of(new, old, &[(1, 7), (2, 7), (3, 7)]), Open);
    assert_eq!(of(new, old, &[(1, 7), (2, 7), (3, 7), (4, 7)]), Agreed(7));
    let said = [(1, 7), (2, 7), (3, 6), (4, 6), (5, 6)];
    assert_eq!(of(new, old, &said), Torn);
}

/// What such a node says. 0: nothing. Its program has no timer.
fn mark(outcomes: u64, entries: u64, state: u64) -> Mark {
    let known = |hash| Some(hash).filter(|hash| *hash != 0);
    Mark {
        outcomes: known(outcomes),
        entries: known(entries),
        state: known(state),
        timer_ms: known(outcomes).map(|_| 0),
        program: "counter 1".to_owned(),
    }
}

/// The verdicts of the voters 1, 2 and so on, each on itself. An empty mark: the node does not answer.
fn verdicts(marks: &[Mark]) -> Vec<StateComparison> {
    let numbers: Vec<u128> = (1..=marks.len() as u128).collect();
    let configuration = Configuration {
        voters: nodes(&numbers),
        ..Configuration::default()
    };
    let marks = numbers.iter().copied().map(NodeId).zip(marks.to_vec());
    let marks: BTreeMap<NodeId, Mark> = marks.collect();
    let of = |own: &u128| StateComparison::of(&configuration, NodeId(*own), &marks);
    numbers.iter().map(of).collect()
}

#[test]
fn each_node_judges_itself_by_outcomes_entries_state_and_timer() {
    let right = || mark(1, 1, 1);
    assert_eq!(verdicts(&[right(), right(), right()]), [Alike; 3]);
    let timer = Mark {
        timer_ms: Some(5000),
        ..right()
    };
    for wrong in [mark(2, 1, 1), mark(1, 2, 1), mark(1, 1, 2), timer] {
        let told = verdicts(&[right(), wrong.clone(), right()]);
        assert_eq!(told, [Alike, Astray(NodeId(1)), Alike]);
        let (other, is_final) = (NodeId(2), false);
        let told = verdicts(&[right(), wrong, mark(0, 0, 0)]);
        assert_eq!(told[0], Torn { other, is_final }, "the third is away");
    }
    assert_eq!(verdicts(&[right(), mark(0, 0, 0), mark(0, 0, 0)])[0], Open);
    // A program that gives no hash of its state is compared by the rest. So is a node that knows of no timers.
    let older = Mark {
        timer_ms: None,
        ..mark(1, 1, 0)
    };
    let told = verdicts(&[right(), older, right()]);
    assert_eq!(told, [Alike; 3]);
    // Three outcomes that differ for good do not hide the next difference.
    let told = verdicts(&[mark(1, 1, 0), mark(2, 1, 0), mark(3, 7, 0)]);
    assert_eq!(told[2], Astray(NodeId(1)));
    let (other, is_final) = (NodeId(2), true);
    assert_eq!(told[0], Torn { other, is_final });
}

/// One majority says that the outcomes of node 1 are wrong, and another one that the state of node 2 is. If both went by
/// that, most of the cluster would answer no clients.
#[test]
fn nobody_is_wrong_if_most_would_be() {
    let told = verdicts(&[mark(2, 1, 1), mark(1, 1, 2), mark(1, 1, 1)]);
    let torn = |verdict: &StateComparison| matches!(verdict, Torn { is_final: true, .. });
    assert!(told.iter().all(torn), "{told:?}");
    // Of five nodes, two may be wrong.
    let right = || mark(1, 1, 1);
    let told = verdicts(&[mark(2, 1, 1), mark(1, 1, 2), right(), right(), right()]);
    let astray = |verdict: &&StateComparison| matches!(verdict, Astray(_));
    assert_eq!(told.iter().filter(astray).count(), 2, "{told:?}");
    // With one of the others away, nobody knows yet.
    let told = verdicts(&[
        mark(2, 1, 1),
        mark(1, 1, 2),
        right(),
        right(),
        mark(0, 0, 0),
    ]);
    assert!(!told.iter().any(|it| astray(&it)), "{told:?}");
}

/// One node has a newer program, which calculates another hash from the same state, and asks for another timer.
#[test]
fn the_states_of_different_programs_say_nothing_about_each_other() {
    let newer = |state| Mark {
        program: "counter 2".to_owned(),
        timer_ms: Some(state),
        ..mark(1, 1, state)
    };
    let older = || mark(1, 1, 1);
    assert_eq!(verdicts(&[older(), newer(2), older()]), [Alike; 3]);
    assert_eq!(verdicts(&[newer(2), newer(2), older()]), [Alike; 3]);
    let told = verdicts(&[newer(2), newer(2), newer(3)]);
    assert_eq!(told, [Alike, Alike, Astray(NodeId(1))]);
    // What the older program has said is not said in the name of the newer one.
    let mut history = history(1000, 0, 0);
    history.run_by("counter 1");
    history.note_state(100, Some(1), 5000);
    assert_eq!(history.mark(0, 100).timer_ms, Some(5000));
    history.run_by("counter 1");
    assert!(history.mark(0, 100).state.is_some(), "it was started again");
    history.run_by("counter 2");
    let mark = history.mark(0, 100);
    assert_eq!((mark.state, mark.timer_ms), (None, None));
    assert_eq!(mark.program, "counter 2");
    assert!(mark.entries.is_some(), "the answers must be the same");
}

/// The history of a node that begins behind entry `from`, up to entry 100. `wrong`: the entry with another outcome.
fn history(most: usize, from: Index, wrong: Index) -> OutcomeHistory {
    let mut history = OutcomeHistory::new(most);
    history.begin(from, Chain::default());
    for index in from + 1..=100 {
        note(&mut history, index, if index == wrong { "b" } else { "a" });
    }
    history
}

fn note(history: &mut OutcomeHistory, index: Index, outcome: &'static str) {
    let command = Command {
        session: 0,
        sequence: 0,
        acked_below: 0,
        bytes: "command".into(),
    };
    let entry = Entry {
        index,
        term: 1,
        log_time_ms: 0,
        payload: Payload::Command(command),
    };
    let noted = Noted {
        has_run: true,
        ..Noted::new(&entry, false)
    };
    let outcome = Outcome {
        kind: OutcomeKind::Ok,
        data: outcome.into(),
    };
    history.note(index, noted, Some(&outcome), Chain::default());
}

#[test]
fn trails_differ_from_the_first_entry_that_does_wherever_they_begin() {
    let (right, late, astray) = (
        history(1000, 0, 0),
        history(31, 40, 0),
        history(1000, 10, 70),
    );
    for index in 61..=100 {
        let same = right.mark(60, index) == astray.mark(60, index);
        assert_eq!(same, index < 70, "up to {index}");
    }
    assert!(right.mark(80, 100).entries.is_some());
    for other in [&late, &astray] {
        assert_eq!(right.mark(80, 100), other.mark(80, 100), "from a new start");
    }
    assert_eq!(astray.answered(70).unwrap().text, b"b");
    assert_eq!((late.first(), late.newest()), (70, Some(100)));
    assert_eq!(late.mark(69, 100).entries, None, "that is forgotten");
    assert_eq!(late.mark(80, 101), Mark::default());
}

/// Under load a milestone may be forgotten before it is compared.
#[test]
fn a_trail_tells_what_it_has_forgotten() {
    let mut history = history(31, 40, 0);
    for (index, is_there) in [(69, false), (70, true), (100, true), (101, false)] {
        assert_eq!(history.has(index, 1), is_there, "{index}");
    }
    history.begin(200, Chain::default());
    assert!(
        history.has(200, 2) && !history.has(200, 1),
        "it has begun anew"
    );
    history.forget();
    assert!(!history.has(200, 2));
}

#[test]
fn a_trail_begins_anew_behind_a_gap() {
    let mut history = history(1000, 0, 0);
    history.note_state(99, Some(7), 0);
    assert_eq!(history.mark(0, 99).state, None, "it came too late");
    history.note_state(100, Some(7), 0);
    assert!(history.mark(0, 100).state.is_some());
    note(&mut history, 105, "a");
    assert_eq!((history.first(), history.newest()), (105, Some(105)));
    note(&mut history, 106, "a");
    assert!(history.mark(105, 106).entries.is_some());
    assert_eq!(history.beginnings(), 2);
}

#[test]
fn a_replay_that_differed_is_confirmed_only_by_a_later_comparison() {
    let differences: [fn(&mut OutcomeHistory); 2] = [
        |it| it.note_other_outcome(100),
        |it| it.note_state(100, Some(8), 0),
    ];
    for differ in differences {
        let mut history = history(1000, 0, 0);
        history.note_state(100, Some(7), 0);
        assert_eq!(history.replay_differed_at(), None);
        differ(&mut history);
        for (index, beginnings, expected) in
            [(100, 1, Some(100)), (99, 2, Some(100)), (100, 2, None)]
        {
            history.confirm(index, beginnings);
            assert_eq!(history.replay_differed_at(), expected);
        }
    }
}

#[test]
fn a_replay_that_ends_in_another_state_is_compared_again() {
    let mut history = history(1000, 0, 0);
    for (hash, timer_ms, beginnings) in [(7, 0, 1), (7, 0, 1), (8, 0, 2), (8, 5, 3)] {
        history.note_state(100, Some(hash), timer_ms);
        assert_eq!(history.beginnings(), beginnings);
    }
}
