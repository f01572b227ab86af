//! Rules: reads of a new leader; confirmed reads. Linearizable reads.

use std::collections::BTreeSet;

use raft_core::message::*;
use raft_core::*;

use crate::one::*;

fn read(one: &mut One, request: u64) -> Vec<Effect> {
    let deadline = one.now + SECOND;
    one.settle(Input::ReadIndex { request, deadline })
}

fn round_of(effects: &[Effect]) -> u64 {
    heartbeats(effects)
        .last()
        .map_or(0, |(_, heartbeat)| heartbeat.round)
}

/// Rule: reads of a new leader. A new leader that has not committed an entry of its term answers no read, its
/// own or a follower's, however many confirm that it leads.
#[test]
fn no_read_before_an_entry_of_the_term_is_committed() {
    let mut one = One::new(1, &[1, 2, 3], &[1, 1, 1]);
    one.elect();
    let term = one.raft.term();
    let mut effects = read(&mut one, 5);
    effects.extend(one.hear(2, Message::ReadIndex { term, ask: 70 }));
    for round in 0..5 {
        effects.extend(one.hear(2, heartbeat_reply(term, round)));
        effects.extend(one.hear(3, heartbeat_reply(term, round)));
    }
    let replies = |effects: &[Effect]| {
        let messages = sent(effects);
        messages
            .iter()
            .filter(|(_, m)| matches!(m, Message::ReadIndexReply { .. }))
            .count()
    };
    assert_eq!((read_ready(&effects), replies(&effects)), (None, 0));
    let effects = one.hear(2, ack(term, 4));
    let effects = one.hear(2, heartbeat_reply(term, round_of(&effects)));
    assert_eq!((read_ready(&effects), replies(&effects)), (Some((5, 4)), 1));
}

/// Rule: reads of a new leader. They wait with a deadline.
#[test]
fn a_read_that_waits_too_long_fails() {
    let mut one = One::leader(1, &[1, 2, 3], &[1]);
    read(&mut one, 5);
    let effects = one.wait(SECOND);
    let reason = Refusal::Deadline;
    assert!(effects.contains(&Effect::ReadFailed { request: 5, reason }));
}

/// Rule: confirmed reads. A read that comes while a round is under way is not served by it.
#[test]
fn a_read_joins_no_round_that_was_sent_before_it() {
    let mut one = One::leader(1, &[1, 2, 3], &[1]);
    let term = one.raft.term();
    let first = round_of(&read(&mut one, 5));
    // Between the two reads something is written and acknowledged.
    one.put("x");
    let index = one.raft.last().index;
    one.hear(3, ack(term, index));
    let effects = read(&mut one, 6);
    assert!(
        heartbeats(&effects)
            .iter()
            .all(|(_, heartbeat)| heartbeat.round <= first)
    );
    let effects = one.hear(2, heartbeat_reply(term, first));
    assert_eq!(read_ready(&effects).unwrap().0, 5);
    let ready: Vec<_> = effects
        .iter()
        .filter(|e| matches!(e, Effect::ReadReady { .. }))
        .collect();
    assert_eq!(ready.len(), 1, "6 waits for the next round");
    let second = round_of(&effects);
    assert!(second > first);
    let effects = one.hear(2, heartbeat_reply(term, second));
    assert_eq!(read_ready(&effects), Some((6, index)));
}

/// Rule: confirmed reads. Learners confirm nothing, nor do acknowledgements of entries; a joint configuration
/// confirms with both halves.
#[test]
fn voters_confirm_of_both_halves() {
    let base = Configuration {
        outgoing: voters(&[1, 2, 3]),
        learners: voters(&[7, 8, 9]),
        ..configuration(&[1, 4, 5])
    };
    let mut one = One::with(1, base, &[1], Options::default());
    one.elect();
    let term = one.raft.term();
    one.step(Input::ReadIndex {
        request: 5,
        deadline: one.now + SECOND,
    });
    for peer in [2, 4] {
        one.hear_only(peer, ack(term, 2));
    }
    let mut effects = Vec::new();
    for peer in [7, 8, 9, 2, 3] {
        effects.extend(one.hear_only(peer, heartbeat_reply(term, 1)));
        effects.extend(one.hear_only(peer, ack(term, 2)));
    }
    assert_eq!(read_ready(&effects), None);
    assert_eq!(
        read_ready(&one.hear_only(4, heartbeat_reply(term, 1))),
        Some((5, 2))
    );
}

/// Rule: confirmed reads. The question of a voter counts as its confirmation, and as that of nobody else.
#[test]
fn a_question_needs_no_round_if_its_sender_and_the_leader_are_a_majority() {
    let with = |base: Configuration| {
        let mut one = One::with(1, base, &[1], Options::default());
        one.elect();
        let term = one.raft.term();
        for peer in [2, 4] {
            one.hear_only(peer, ack(term, 2));
        }
        one
    };
    let is_answered = |one: &mut One, from, term| {
        let effects = one.hear_only(from, Message::ReadIndex { term, ask: 70 });
        let is_reply = |it: &Message| matches!(it, Message::ReadIndexReply { ask: 70, .. });
        sent(&effects).iter().any(|(_, message)| is_reply(message))
    };
    let three = || Configuration {
        learners: voters(&[7]),
        ..configuration(&[1, 2, 3])
    };
    for (base, from, expected) in [
        (three(), 3, true),
        (three(), 7, false),
        (three(), 9, false),
        (configuration(&[1, 2, 3, 4, 5]), 2, false),
    ] {
        let mut one = with(base);
        let term = one.raft.term();
        assert_eq!(is_answered(&mut one, from, term), expected, "node {from}");
    }
    // While five voters become three, two nodes are a majority only of the new ones.
    let mut one = One::leader(1, &[1, 2, 3, 4, 5], &[1]);
    for (request, node) in [(1, node(2)), (2, node(3))] {
        one.settle(Input::Leave { request, node });
    }
    one.all_ack();
    one.wait(milliseconds(500));
    assert!(one.raft.configuration().1.is_joint());
    let term = one.raft.term();
    assert!(!is_answered(&mut one, 4, term));
    // The sender may have been in an earlier term, or its disk may have forgotten a vote for a later leader.
    let mut one = with(three());
    let term = one.raft.term();
    assert!(!is_answered(&mut one, 2, term - 1));
    assert_eq!(challenges(&one.settle(hello(2, 8, term, 1, false))), 1);
    assert!(!is_answered(&mut one, 2, term));
    // It confirms nothing for a read that has arrived at the leader: the question may be older than that read.
    read(&mut one, 5);
    let effects = one.hear_only(3, Message::ReadIndex { term, ask: 71 });
    assert_eq!(read_ready(&effects), None);
}

/// Rule: confirmed reads. A round dies with the term: an answer of the same leader's earlier term confirms
/// nothing.
#[test]
fn a_round_dies_with_the_term() {
    let mut one = One::leader(1, &[1, 2, 3], &[1]);
    let old = one.raft.term();
    let round = round_of(&read(&mut one, 5));
    let effects = one.hear(2, Message::HigherTerm { term: old + 1 });
    let reason = Refusal::LeaderChanged;
    assert!(effects.contains(&Effect::ReadFailed { request: 5, reason }));
    one.elect();
    one.all_ack();
    let again = round_of(&read(&mut one, 6));
    assert_eq!(
        round, again,
        "the numbers begin anew, so the term must tell them apart"
    );
    assert_eq!(read_ready(&one.hear(2, heartbeat_reply(old, round))), None);
    assert!(read_ready(&one.hear(2, heartbeat_reply(one.raft.term(), again))).is_some());
}

fn asks(effects: &[Effect]) -> Vec<u64> {
    let messages = sent(effects).into_iter();
    messages
        .filter_map(|(_, m)| {
            if let Message::ReadIndex { ask, .. } = m {
                Some(ask)
            } else {
                None
            }
        })
        .collect()
}

/// Rule: confirmed reads. A follower's read joins no ask that has left already; a retry has the same number, and a
/// second answer to it is void; no number comes back after a restart.
#[test]
fn asks_are_never_reused() {
    let mut one = One::new(1, &[1, 2, 3], &[1]);
    one.hear(2, heartbeat(1, 0, &[]));
    let first = asks(&read(&mut one, 5));
    assert_eq!((first.len(), asks(&read(&mut one, 6)).len()), (1, 0));
    let reply = |ask| Message::ReadIndexReply {
        term: 1,
        ask,
        index: 1,
    };
    let effects = one.hear(2, reply(first[0]));
    let ready = effects
        .iter()
        .filter(|e| matches!(e, Effect::ReadReady { .. }))
        .count();
    assert_eq!((read_ready(&effects), ready), (Some((5, 1)), 1));
    let second = asks(&effects);
    let retried = asks(&one.wait(milliseconds(250)));
    assert_eq!(retried, second, "no answer: it asks again");
    assert_eq!(asks(&read(&mut one, 8)), []);
    let effects = one.hear(2, reply(second[0]));
    assert_eq!(read_ready(&effects), Some((6, 1)));
    let third = asks(&effects);
    let again = one.hear(2, reply(second[0]));
    assert_eq!(read_ready(&again), None, "it may be older than read 8");
    let mut one = one.crash();
    one.hear(2, heartbeat(1, 0, &[]));
    let reborn = asks(&read(&mut one, 7));
    let all: BTreeSet<_> = [first, second, third, reborn]
        .concat()
        .into_iter()
        .collect();
    assert_eq!(all.len(), 4);
}

/// Rule: confirmed reads. Otherwise the follower's next question would wait for a round that serves nobody.
#[test]
fn a_repeated_question_needs_no_second_round() {
    let mut one = One::leader(1, &[1, 2, 3, 4, 5], &[1]);
    let term = one.raft.term();
    let round = round_of(&one.hear(2, Message::ReadIndex { term, ask: 70 }));
    one.hear(2, Message::ReadIndex { term, ask: 70 });
    one.hear(3, heartbeat_reply(term, round));
    let effects = one.hear(4, heartbeat_reply(term, round));
    let is_answer = |it: &Message| matches!(it, Message::ReadIndexReply { ask: 70, .. });
    assert!(sent(&effects).iter().any(|(_, it)| is_answer(it)));
    assert!(round_of(&effects) <= round, "{effects:?}");
}

/// Rule: confirmed reads. A question is not repeated when nobody waits for its answer.
#[test]
fn an_ask_ends_with_its_reads() {
    let mut one = One::new(1, &[1, 2, 3], &[1]);
    one.hear(2, heartbeat(1, 0, &[]));
    let deadline = one.now + milliseconds(100);
    let first = one.settle(Input::ReadIndex {
        request: 5,
        deadline,
    });
    assert_eq!(asks(&first).len(), 1);
    assert_eq!(asks(&one.wait(milliseconds(500))), []);
}

/// Rule: confirmed reads. An ask dies with its leader and its term.
#[test]
fn an_ask_dies_with_the_term() {
    let mut one = One::new(1, &[1, 2, 3], &[1]);
    one.hear(2, heartbeat(1, 0, &[]));
    let first = asks(&read(&mut one, 5))[0];
    let effects = one.hear(3, heartbeat(2, 0, &[]));
    let second = asks(&effects);
    assert_eq!(second.len(), 1, "the new leader is asked");
    for (from, term) in [(2, 1), (2, 2), (3, 2)] {
        let old = Message::ReadIndexReply {
            term,
            ask: first,
            index: 1,
        };
        assert_eq!(read_ready(&one.hear(from, old)), None);
    }
}
