//! Rules: durable before applied; late reports of the disk; sick disk; rolled-back disk; receipts. What rests on
//! the disk.

use raft_core::message::*;
use raft_core::receipts::*;
use raft_core::*;

use crate::one::*;

/// Rule: durable before applied. What others have committed goes to the state machine when it is durable here
/// too.
#[test]
fn nothing_is_handed_out_before_it_is_durable_here() {
    let mut leader = One::leader(1, &[1, 2, 3], &[1]);
    let index = leader.raft.last().index + 1;
    leader.step(put(1, "x"));
    let mut effects = Vec::new();
    for peer in [2, 3] {
        effects.extend(leader.hear_only(peer, ack(leader.raft.term(), index)));
    }
    assert_eq!(
        (leader.raft.commit_index(), committed(&effects)),
        (index, None)
    );
    assert_eq!(committed(&leader.sync()), Some(index));
    let mut follower = One::new(1, &[1, 2, 3], &[1]);
    let effects = follower.hear_only(2, append(1, at(1, 1), &[1], 2));
    assert_eq!(committed(&effects), Some(1));
    assert_eq!(committed(&follower.sync()), Some(2));
}

/// Rule: late reports of the disk. 3@2 is being written; a new leader truncates and queues 3@3; the late report
/// of the first write does not acknowledge the second.
#[test]
fn a_report_of_an_older_generation_counts_for_nothing() {
    let mut one = One::new(1, &[1, 2, 3], &[1, 1]);
    one.hear(2, heartbeat(2, 0, &[]));
    one.hear_only(2, append(2, at(2, 1), &[2, 2], 0));
    let late = one.write_one();
    one.hear_only(3, append(3, at(2, 1), &[3, 3], 0));
    let effects = one.step(Input::Persisted(late));
    assert_eq!((outcome(&effects), one.raft.durable_index()), (None, 2));
    // Not even a report that names the new entries under the old generation.
    let lie = Persisted {
        last: at(4, 3),
        ..late
    };
    assert_eq!(outcome(&one.step(Input::Persisted(lie))), None);
    assert_eq!(outcome(&one.sync()), durable(4));
}

/// Rule: late reports of the disk. Truncation lowers the durable index, so that what replaces a durable entry
/// is not counted.
#[test]
fn truncation_lowers_the_durable_index() {
    let mut one = One::new(1, &[1, 2, 3], &[1, 1, 1]);
    one.hear_only(2, append(2, at(1, 1), &[2, 2], 0));
    assert_eq!(one.raft.durable_index(), 1);
    one.sync();
    assert_eq!(one.raft.durable_index(), 3);
    assert_eq!(
        one.log.iter().map(|e| e.term).collect::<Vec<_>>(),
        [1, 2, 2]
    );
}

/// Rule: sick disk. No write completed for ElectTimeoutMax: the leader hands over, else it steps down; one
/// quick sync heals.
#[test]
fn a_sick_leader_hands_over_or_steps_down() {
    let keep_alive = |one: &mut One, ms: u64| {
        let mut effects = Vec::new();
        for _ in 0..ms / 100 {
            one.now = one.now + milliseconds(100);
            effects.extend(one.step(Input::Tick));
            for peer in [2, 3] {
                effects.extend(one.hear_only(peer, heartbeat_reply(one.raft.term(), 0)));
            }
        }
        effects
    };
    let mut one = One::leader(1, &[1, 2, 3], &[1]);
    one.step(put(1, "x"));
    let effects = keep_alive(&mut one, 1_400);
    assert!(!one.raft.health().disk_sick, "{effects:?}");
    let (term, last) = (one.raft.term(), one.raft.last().index);
    one.hear_only(2, ack(term, last));
    let effects = keep_alive(&mut one, 200);
    assert!(one.raft.health().disk_sick);
    assert!(
        sent(&effects)
            .iter()
            .any(|(_, m)| matches!(m, Message::TimeoutNow { .. }))
    );
    keep_alive(&mut one, 1_000);
    // An order to hand over to another one gives it no more time.
    let effects = one.step(Input::Transfer { to: Some(node(3)) });
    let begun = |effect: &Effect| matches!(effect, Effect::Event(Event::Transfer { to, outcome: "begun" }) if *to == node(3));
    assert!(effects.iter().any(begun), "{effects:?}");
    keep_alive(&mut one, 600);
    assert_eq!(one.raft.role(), RoleName::Follower, "nobody took over");
    one.sync();
    one.hear_only(2, heartbeat(term + 1, 0, &[]));
    one.now = one.now + milliseconds(10);
    one.sync();
    assert!(!one.raft.health().disk_sick, "one quick sync heals");
}

/// Rule: sick disk. A sick leader takes no entries, so only a write of its own can show that the disk is well again.
#[test]
fn a_sick_disk_is_tried_again_without_clients() {
    let mut one = One::new(1, &[1], &[1]);
    // Lets so many seconds pass, with a sync every `sync_ms`. Returns the number of writes.
    let run = |one: &mut One, seconds: u64, sync_ms: u64| {
        let (mut writes, mut waited_ms) = (0, 0);
        for _ in 0..seconds * 100 {
            one.now = one.now + milliseconds(10);
            if one.now >= one.raft.next_deadline() {
                one.step(Input::Tick);
            }
            waited_ms += 10 * u64::from(!one.queue.is_empty());
            if waited_ms >= sync_ms {
                (writes, waited_ms) = (writes + 1, 0);
                one.sync_one();
            }
        }
        writes
    };
    run(&mut one, 5, 10);
    one.step(put(1, "x"));
    run(&mut one, 20, 2_000);
    assert_eq!(one.raft.role(), RoleName::Leader);
    // The last slow write ends.
    one.now = one.now + SECOND;
    one.sync();
    assert!(one.raft.health().disk_sick);
    let last = one.raft.last();
    assert_eq!(run(&mut one, 60, 10), 1, "one quick write is enough");
    assert!(!one.raft.health().disk_sick);
    assert!(one.raft.health().sync <= milliseconds(10));
    assert_eq!(one.raft.last(), last, "it is no entry");
}

/// Rule: sick disk. In an election, a vote would have to wait behind the write that tries the disk.
#[test]
fn a_sick_disk_is_not_tried_without_a_leader() {
    for (message, writes) in [(heartbeat(2, 0, &[]), 1), (ask(2, VOTE, at(1, 1)), 0)] {
        let mut one = One::new(1, &[1, 2, 3], &[1]);
        for _ in 0..2 {
            one.now = one.now + SECOND * 2;
            one.hear_only(2, message.clone());
        }
        one.sync();
        assert!(one.raft.health().disk_sick);
        one.now = one.now + SECOND * 2;
        one.hear_only(2, message);
        assert_eq!(one.queue.len(), writes);
    }
}

/// Rule: sick disk. The sick wait four times longer, and not for ever.
#[test]
fn the_sick_campaign_late() {
    let mut one = One::new(1, &[1, 2, 3], &[1]);
    one.hear(2, heartbeat(1, 0, &[]));
    one.step(Input::Message {
        from: node(2),
        message: append(1, at(1, 1), &[1], 0),
    });
    for _ in 0..20 {
        one.now = one.now + milliseconds(100);
        one.hear_only(2, heartbeat(1, 0, &[]));
    }
    assert!(one.raft.health().disk_sick);
    let wait = one.raft.next_deadline() - one.now;
    assert!(
        wait >= milliseconds(3_000) && wait <= milliseconds(6_000),
        "{wait:?}"
    );
    one.now = one.raft.next_deadline();
    let asked = vote_requests(&one.step(Input::Tick));
    assert_eq!(asked.len(), 2, "late, and not never");
}

/// Rule: sick disk. Only the slow node has the full log, the other two are behind: it stands last, not aside,
/// and is elected.
#[test]
fn the_sick_lead_when_nobody_else_can() {
    let mut one = One::new(1, &[1, 2, 3], &[1, 1]);
    one.hear(2, heartbeat(1, 0, &[]));
    one.hear_only(2, append(1, at(2, 1), &[1], 0));
    while !one.raft.health().disk_sick {
        one.now = one.now + milliseconds(100);
        one.step(Input::Tick);
    }
    // The others ask first, and cannot win here.
    for kind in [PRE_VOTE, VOTE] {
        let effects = one.hear_only(3, ask(2, kind, at(1, 1)));
        assert_ne!(granted(&effects), Some(true));
    }
    let begun = one.now;
    while one.raft.role() == RoleName::Follower {
        assert!(one.now - begun < SECOND * 7, "it stands aside for ever");
        one.now = one.raft.next_deadline();
        one.step(Input::Tick);
    }
    let term = one.raft.term();
    one.hear_only(3, answer(term + 1, PRE_VOTE, true));
    one.sync();
    one.hear_only(3, answer(term + 1, VOTE, true));
    assert_eq!(one.raft.role(), RoleName::Leader);
}

/// Rule: sick disk. What a peer says of its boot is written down, but no promise rests on that: heartbeats of a
/// leader whose disk hangs, and its word to the successor, still leave.
#[test]
fn a_greeting_holds_nothing_back() {
    let mut one = One::leader(1, &[1, 2, 3], &[1]);
    let term = one.raft.term();
    one.step(hello(3, 2, term, 9, false));
    assert_eq!(one.queue.len(), 1, "it is written down");
    one.now = one.now + milliseconds(375);
    assert_eq!(heartbeats(&one.step(Input::Tick)).len(), 2);
}

/// Rule: rolled-back disk. A voter that reports a lower boot or term than before, across this node's own crash
/// too, or less than it acknowledged in this term, is asked again on a fresh connection; if it says so again,
/// it has lost promises.
#[test]
fn a_peer_that_reports_less_is_noticed() {
    let start = || {
        let mut one = One::new(1, &[1, 2, 3], &[1, 5]);
        one.settle(hello(2, 7, 5, 2, false));
        one.crash()
    };
    let lead = || One::leader(1, &[1, 2, 3], &[1]);
    let (term, last) = (lead().raft.term(), lead().raft.last().index);
    for (mut one, boot, term, index) in [
        (start(), 6, 5, 2),
        (start(), 8, 4, 2),
        (lead(), 8, term, last - 1),
    ] {
        let effects = one.settle(hello(2, boot, term, index, false));
        assert_eq!((challenges(&effects), rolled_back(&effects)), (1, false));
        assert!(rolled_back(&one.settle(hello(2, boot, term, index, true))));
    }
    for (mut one, boot, term, index) in [(start(), 8, 5, 0), (lead(), 8, term, last)] {
        let effects = one.settle(hello(2, boot, term, index, false));
        assert_eq!((challenges(&effects), rolled_back(&effects)), (0, false));
    }
}

/// Rule: rolled-back disk. Compared when a stream opens, never on a late packet. A Hello that was overtaken by
/// what the same process said on its other stream is no lost promise, and neither is an answer that was
/// overtaken by acknowledgements: it is compared with what was known when it was asked for.
#[test]
fn an_overtaken_hello_is_no_rollback() {
    let mut leader = One::leader(1, &[1, 2, 3], &[1]);
    let (term, last) = (leader.raft.term(), leader.raft.last().index);
    leader.put("x");
    leader.hear(2, ack(term, last + 1));
    // Written on the second stream before the acknowledgement left on the first.
    let effects = leader.settle(hello(2, 1, term, last, false));
    assert_eq!((challenges(&effects), rolled_back(&effects)), (1, false));
    leader.put("y");
    leader.hear(2, ack(term, last + 2));
    assert!(!rolled_back(&leader.settle(hello(
        2,
        1,
        term,
        last + 1,
        true
    ))));
}

/// Rule: rolled-back disk. Somebody else has answered at the address of a peer, and so condemned it. It is asked again, and
/// counts again when it answers itself.
#[test]
fn the_condemned_are_asked_again() {
    let mut leader = One::leader(1, &[1, 2, 3], &[1, 1]);
    let (term, last) = (leader.raft.term(), leader.raft.last().index);
    leader.settle(hello(2, 1, term, last - 1, false));
    let effects = leader.settle(hello(2, 1, term, last - 1, true));
    assert!(rolled_back(&effects));
    assert_eq!(challenges(&leader.wait(SECOND * 9)), 0);
    assert_eq!(challenges(&leader.wait(SECOND * 3)), 1);
    let effects = leader.settle(hello(2, 1, term, last, true));
    let peer = node(2);
    assert!(
        effects.contains(&Effect::TrustedAgain { peer }),
        "{effects:?}"
    );
}

/// The receipt for the acknowledgement of everything up to `index` in `term`.
fn acknowledged(secret: Secret, term: Term, index: Index) -> Receipts {
    let outcome = AppendOutcome::Durable { index };
    let reply = Message::AppendEntriesReply(AppendEntriesReply { term, outcome });
    secret.of_message(&reply, (term, index))
}

/// Rule: receipts. A node that has less than it told recognises that, and nobody else can make it believe so.
#[test]
fn a_node_recognises_what_it_has_told() {
    let (ours, another) = (Secret(1), Secret(2));
    let (start, entry) = (ours.of_start(7, (5, 100)), acknowledged(ours, 5, 100));
    for (told, boot, claim, lost) in [
        (start, 7, (5, 100), false),
        (start, 8, (6, 1), false),
        (start, 6, (5, 100), true),
        (start, 8, (4, 200), true),
        (entry, 1, (5, 100), false),
        (entry, 1, (6, 1), false),
        (entry, 1, (5, 99), true),
        (entry, 1, (4, 200), true),
    ] {
        let what = format!("{boot} {claim:?}");
        assert_eq!(ours.lost(&told, boot, claim).is_some(), lost, "{what}");
        assert!(another.lost(&told, boot, claim).is_none(), "{what}");
    }
    let start = entry.entry;
    let confused = Receipts {
        start,
        ..Receipts::default()
    };
    assert!(
        ours.lost(&confused, 1, (1, 1)).is_none(),
        "that was no start"
    );
}

/// Rule: receipts. A node tells its term, and then the leader of this term replaces the end of its log by fewer entries.
#[test]
fn a_shorter_log_of_the_same_term_is_no_loss() {
    let secret = Secret(1);
    let told = secret.of_start(1, (5, 100));
    assert!(secret.lost(&told, 1, (5, 90)).is_none());
}

/// Rule: receipts. A leader is put back to an image of its own term. No follower has its acknowledgements, and it has counted its
/// own log for each majority.
#[test]
fn a_leader_tells_how_far_its_own_log_goes() {
    let secret = Secret(1);
    let of_leader = |term| {
        let append = AppendEntries {
            term,
            previous: Position::ZERO,
            commit_index: 0,
            entries: Vec::new(),
        };
        let append = Message::AppendEntries(append);
        [append, notice(term, 1), heartbeat(term, 0, &[])]
    };
    for message in of_leader(5) {
        let told = secret.of_message(&message, (5, 100));
        assert_eq!(secret.lost(&told, 9, (5, 90)), Some(told), "{message:?}");
        assert_eq!(secret.lost(&told, 9, (5, 100)), None);
    }
    for message in of_leader(6) {
        let earlier = secret.of_message(&message, (5, 100));
        assert_eq!(earlier, Receipts::default(), "it says nothing of term 6");
    }
}

/// Rule: receipts. A loss may show in the number of starts alone, or in the entries alone.
#[test]
fn both_receipts_are_kept() {
    let (secret, mut book, peer) = (Secret(1), Book::default(), node(2));
    assert!(!book.keep(peer, Receipts::default(), 5));
    assert_eq!(book, Book::default(), "an older program sends none");
    assert!(book.keep(peer, secret.of_start(7, (5, 9)), 5));
    book.keep(peer, acknowledged(secret, 5, 9), 5);
    book.keep(peer, acknowledged(secret, 5, 8), 5);
    let told = book.of(peer);
    assert!(secret.lost(&told, 6, (5, 9)).is_some());
    assert!(secret.lost(&told, 8, (5, 8)).is_some());
    assert!(secret.lost(&told, 7, (5, 9)).is_none());
    assert_eq!(Book::parse(&book.to_text()).of(peer).start, told.start);
    assert_eq!(Book::parse("7 nonsense\n"), Book::default());
}

/// Rule: receipts. The power fails, and the disks lose their last writes, each of them another number. All nodes start
/// again in the same term. If those with the shorter logs gave up their ids, no majority would be left. But an older
/// number of starts still shows.
#[test]
fn acknowledgements_do_not_outlive_a_power_cut() {
    let (secret, mut book, peer) = (Secret(1), Book::default(), node(2));
    book.keep(peer, secret.of_start(7, (5, 1)), 5);
    book.keep(peer, acknowledged(secret, 5, 100), 5);
    assert!(secret.lost(&book.of(peer), 8, (5, 97)).is_some());
    let told = Book::parse(&book.to_text()).of(peer);
    for last in [97, 42, 1] {
        assert!(secret.lost(&told, 8, (5, last)).is_none(), "{last}");
    }
    assert!(secret.lost(&told, 6, (5, 100)).is_some());
}

/// Rule: receipts. Somebody at the address of a peer says numbers that nobody can reach. What the peer itself says later
/// must not look older than that.
#[test]
fn no_absurd_receipt_is_kept() {
    let (secret, mut book, peer) = (Secret(1), Book::default(), node(2));
    for absurd in [
        secret.of_start(u64::MAX, (5, 9)),
        secret.of_start(1, (u64::MAX, 9)),
        acknowledged(secret, u64::MAX, 9),
    ] {
        assert!(!book.keep(peer, absurd, 5), "{absurd:?}");
        assert_eq!(book, Book::default(), "{absurd:?}");
    }
}
