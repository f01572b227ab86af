//! Rules: messages. With them, the limits of what waits.

use std::assert_matches;

use raft_core::message::*;
use raft_core::*;

use crate::one::*;
use crate::world::World;

/// Rule: answered by position. The same index may come to hold another entry, so an acceptance names index and
/// term.
#[test]
fn an_acceptance_names_index_and_term() {
    let mut one = One::leader(1, &[1, 2, 3], &[1]);
    let old = one.raft.term();
    let effects = one.put("lost");
    let accepted = effects.iter().find_map(|effect| match effect {
        Effect::Accepted { position, .. } => Some(*position),
        _ => None,
    });
    let accepted = accepted.unwrap();
    let before = at(accepted.index - 1, old);
    let effects = one.hear(2, append(old + 1, before, &[old + 1], accepted.index));
    assert!(
        effects.contains(&Effect::SteppedDown),
        "what waits is unknown from here on"
    );
    assert_eq!(committed(&effects), Some(accepted.index));
    assert_ne!(one.raft.term_at(accepted.index), Some(accepted.term));
}

/// Rule: heartbeats beside bulk. Every word of a valid term refreshes the timer, a refused append too.
#[test]
fn a_refused_append_refreshes_the_timer() {
    let mut one = One::new(1, &[1, 2, 3], &[1]);
    one.hear(2, heartbeat(1, 0, &[]));
    for _ in 0..10 {
        let effects = one.wait(milliseconds(700));
        assert_eq!(vote_requests(&effects), []);
        let refused = outcome(&one.hear(2, append(1, at(50, 1), &[1], 0)));
        assert_matches!(refused, Some(AppendOutcome::Conflict { .. }));
    }
}

/// Rule: heartbeats beside bulk. Heartbeats do not ride on the bulk stream.
#[test]
fn heartbeats_are_no_bulk() {
    assert!(append(1, at(1, 1), &[], 0).is_bulk());
    assert!(!heartbeat(1, 0, &[]).is_bulk());
    let message = Heartbeat {
        term: 1,
        boot: 1,
        commit_index: 0,
        round: 0,
        succession: Vec::new(),
        hand_overs: Vec::new(),
    };
    assert_eq!(heartbeat(1, 0, &[]), Message::Heartbeat(message));
}

fn entries_sent(effects: &[Effect]) -> usize {
    let to_2 = appends(effects)
        .into_iter()
        .filter(|(to, _)| *to == node(2));
    to_2.map(|(_, append)| append.entries.len()).sum()
}

/// Rule: heartbeats beside bulk. An entry needs a minute to pass a slow link. Nothing is sent a second time
/// meanwhile; the peer is asked now and then whether it has arrived, ever more seldom, and when it has, all
/// goes on.
#[test]
fn what_a_slow_link_carries_is_sent_once() {
    let mut one = One::leader(1, &[1, 2, 3], &[1]);
    let (term, last) = (one.raft.term(), one.raft.last().index + 1);
    assert_eq!(entries_sent(&one.put("large")), 1);
    one.hear(3, ack(term, last));
    let mut questions = 0;
    for _ in 0..160 {
        let mut effects = one.wait(milliseconds(375));
        effects.extend(one.hear(2, heartbeat_reply(term, 0)));
        one.hear(3, heartbeat_reply(term, 0));
        assert_eq!(entries_sent(&effects), 0);
        questions += appends(&effects).len();
    }
    assert!((4..10).contains(&questions), "{questions}");
    one.hear(2, ack(term, last));
    assert_eq!(entries_sent(&one.put("the next")), 1);
}

/// Rule: heartbeats beside bulk. If what was sent last never arrived, the answer to the question says so, and
/// it is sent again; and if the stream ended, at once.
#[test]
fn what_was_lost_is_found_by_a_question() {
    let mut one = One::leader(1, &[1, 2, 3], &[1]);
    let (term, before) = (one.raft.term(), one.raft.last());
    one.put("lost");
    one.put("lost too");
    let mut asked = Vec::new();
    for _ in 0..2 {
        one.wait(milliseconds(375));
        asked.extend(appends(&one.hear(2, heartbeat_reply(term, 0))));
    }
    let [(to, question)] = &asked[..] else {
        panic!("{asked:?}");
    };
    assert_eq!((*to, question.entries.len()), (node(2), 0));
    assert_eq!(question.previous.index, before.index + 2);
    let denial = conflict(term, question.previous.index, before);
    assert_eq!(entries_sent(&one.hear(2, denial)), 2);
    one.hear(2, ack(term, before.index + 2));
    one.put("on a stream that ends");
    let effects = one.settle(Input::Connected { peer: node(2) });
    assert_eq!(entries_sent(&effects), 1);
}

/// A command of a session, as its client sends it the first time and again.
fn repeatable(sequence: u64, bytes: usize) -> Input {
    let payload = Payload::Command(Command {
        session: 2,
        sequence,
        acked_below: 0,
        bytes: vec![b'x'; bytes].into(),
    });
    Input::PutEntries(vec![Proposal {
        request: sequence,
        payload,
    }])
}

/// Rule: heartbeats beside bulk. A client that was not answered in time repeats a large entry. While that is
/// under way no copy of it is, also where another leader took it.
#[test]
fn a_repeated_command_adds_no_copy() {
    let accepted = |effects: &[Effect]| {
        let at = |effect: &Effect| match effect {
            Effect::Accepted { position, .. } => Some(*position),
            _ => None,
        };
        effects.iter().find_map(at).unwrap()
    };
    let mut one = One::leader(1, &[1, 2, 3], &[1]);
    let first = accepted(&one.settle(repeatable(1, 100_000)));
    let other = accepted(&one.settle(repeatable(2, 100_000)));
    let effects = one.settle(repeatable(1, 100_000));
    assert_eq!((accepted(&effects), appends(&effects)), (first, vec![]));
    assert_eq!(one.raft.last(), other);
    one.hear(3, higher_term(one.raft.term() + 1));
    one.elect();
    assert_eq!(accepted(&one.settle(repeatable(1, 100_000))), first);
    one.all_ack();
    let again = accepted(&one.settle(repeatable(1, 100_000)));
    assert_eq!(again, one.raft.last(), "the table knows it by now");
    // For a small one nobody looks: a copy costs less.
    let small = accepted(&one.settle(repeatable(3, 100)));
    assert!(accepted(&one.settle(repeatable(3, 100))).index > small.index);
}

/// Rule: one command for each number. A large command is not taken for a retry of another one that is under way.
#[test]
fn another_large_command_under_a_used_number_is_appended() {
    let mut one = One::leader(1, &[1, 2, 3], &[1]);
    one.settle(repeatable(1, 100_000));
    let before = one.raft.last().index;
    one.settle(repeatable(1, 100_001));
    assert_eq!(one.raft.last().index, before + 1);
}

/// Rule: heartbeats beside bulk. Whole clusters whose AppendEntries take five seconds to arrive send each of
/// them once, answer clients, and keep their leader.
#[test]
fn a_cluster_on_slow_links_sends_each_entry_once() {
    let mut world = World::cluster(1, 3);
    world.run_for(SECOND * 2);
    // What was sent first arrives first, as on a stream.
    world.delay_us = (300, 1);
    world.detour = |_, _, message| SECOND * if message.is_bulk() { 5 } else { 0 };
    let (leader, before) = (world.leader().unwrap(), world.sent_bytes);
    let request = world.put(leader, &"x".repeat(1_000_000));
    world.run_for(SECOND * 30);
    assert!(world.answers.acknowledged.contains_key(&request));
    assert_eq!(world.leader(), Some(leader));
    let sent = world.sent_bytes - before;
    assert!(sent < 2_010_000, "{sent} bytes to two peers");
}

/// Bounds: entries that no majority confirms are refused at a limit, and taken again after it.
#[test]
fn too_many_uncommitted_entries_are_refused() {
    let options = Options {
        max_uncommitted_entries: 10,
        ..Options::default()
    };
    let mut one = One::with(1, configuration(&[1, 2, 3]), &[1], options);
    one.elect();
    one.all_ack();
    let taken = (0..20).filter(|_| refused(&one.put("x")).is_none()).count();
    assert_eq!(taken, 10);
    assert_eq!(refused(&one.put("x")), Some(Refusal::Overloaded));
    one.all_ack();
    one.settle(Input::Applied {
        index: one.raft.commit_index(),
    });
    assert_eq!(refused(&one.put("x")), None);
    let many = vec![(); 3].into_iter().map(|()| command("y"));
    let proposals = many
        .zip(1..)
        .map(|(payload, request)| Proposal { request, payload });
    let effects = one.settle(Input::PutEntries(proposals.collect()));
    let writes = effects
        .iter()
        .filter(|e| matches!(e, Effect::Persist(_)))
        .count();
    assert_eq!(
        (writes, appends(&effects).len()),
        (1, 2),
        "one batch: one write, one message each"
    );
    assert!(
        !effects
            .iter()
            .any(|e| matches!(e, Effect::Event(Event::Nonsense { .. })))
    );
}
