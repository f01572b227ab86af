//! Rules: fit successor; pause between hand-overs. A leader that cannot serve hands over to one that can, and
//! nobody hands back soon.

use std::time::Duration;

use raft_core::message::{Heartbeat, HeartbeatReply};
use raft_core::*;

use crate::one::*;

const NOTHING: Duration = Duration::ZERO;

/// What a node reports that lacks nothing.
fn well(applied_index: Index) -> Health {
    Health {
        applied_index,
        sync: milliseconds(1),
        ..Health::default()
    }
}

/// Node 1 leads three, all is applied everywhere, and node 1's own program and disk are well.
fn leader() -> One {
    let mut one = One::leader(1, &[1, 2, 3], &[1]);
    let applied = one.raft.commit_index();
    condition(&mut one, Some(applied), false);
    one
}

fn condition(one: &mut One, applied: Option<Index>, log_full: bool) -> Vec<Effect> {
    one.step(Input::Condition {
        applied,
        timer_ms: None,
        log_full,
        versions: Versions::default(),
    })
}

/// An entry that everyone has and all but the leader's program have applied.
fn one_more(one: &mut One) -> Index {
    one.put("x");
    one.all_ack();
    one.raft.commit_index()
}

/// Time passes, in which node 1's program has applied so much, and 2 and 3 report this. Who was told to take
/// over, and when.
fn watch(
    one: &mut One,
    time: Duration,
    applied: Option<Index>,
    log_full: bool,
    reports: [Health; 2],
) -> Vec<(Duration, NodeId)> {
    let (begun, mut found) = (one.now, Vec::new());
    while one.now - begun < time {
        one.now = one.now + milliseconds(100).min(time - (one.now - begun));
        let mut effects = one.step(Input::Tick);
        let term = one.raft.term();
        for (peer, health) in [2, 3].into_iter().zip(reports) {
            effects.extend(one.hear_only(peer, health_reply(term, health)));
        }
        effects.extend(condition(one, applied, log_full));
        let now = one.now - begun;
        found.extend(targets(&effects).into_iter().map(|to| (now, to)));
    }
    found
}

fn who(found: &[(Duration, NodeId)]) -> Vec<NodeId> {
    found.iter().map(|(_, successor)| *successor).collect()
}

/// Rule: fit successor. The leader's program replays from the beginning, hangs or is gone, and so is one
/// successor's: within a second it hands over to the other.
#[test]
fn a_leader_whose_program_cannot_serve_hands_over_within_a_second() {
    for applied in [None, Some(0), Some(2)] {
        let mut one = leader();
        let last = one_more(&mut one);
        let replays = well(1);
        let time = milliseconds(1_000);
        let found = watch(&mut one, time, applied, false, [replays, well(last)]);
        assert_eq!(who(&found), [node(3)], "{applied:?}");
    }
}

/// Rule: fit successor. A program that keeps up, though always a little behind, and one that is back soon, are
/// no reason.
#[test]
fn a_program_that_goes_on_is_no_reason() {
    let mut one = leader();
    for _ in 0..30 {
        let before = one.raft.commit_index();
        let last = one_more(&mut one);
        let reports = [well(last), well(last)];
        let found = watch(&mut one, milliseconds(100), Some(before), false, reports);
        assert_eq!(found, []);
    }
    let last = one.raft.commit_index();
    let reports = [well(last), well(last)];
    assert_eq!(watch(&mut one, milliseconds(400), None, false, reports), []);
    let found = watch(&mut one, SECOND * 3, Some(last), false, reports);
    assert_eq!(found, []);
}

/// Rule: fit successor. Who is no better off, or says nothing of itself, is handed nothing: a leader without a
/// program is better than none.
#[test]
fn without_a_better_one_it_leads_on() {
    let last = 3;
    let sick = Health {
        state_machine_sick: true,
        ..well(last)
    };
    let hangs = Health {
        disk_sick: true,
        ..well(last)
    };
    for report in [well(last - 1), sick, hangs, Health::default()] {
        let mut one = leader();
        assert_eq!(one_more(&mut one), last);
        let found = watch(&mut one, SECOND * 5, None, false, [report; 2]);
        assert_eq!(found, [], "{report:?}");
        assert_eq!(one.raft.role(), RoleName::Leader);
        assert_eq!(refused(&one.put("y")), None);
    }
}

/// Rule: fit successor. Older programs do not report what they have applied. One that does not call itself sick
/// is better than a program that is gone, and no better than one that is slow.
#[test]
fn an_older_successor_is_better_than_a_program_that_is_gone() {
    let sick = Health {
        state_machine_sick: true,
        ..Health::default()
    };
    let silent = Health::default();
    for (applied, format, health, told) in [
        (None, OLDEST_FORMAT, silent, true),
        (None, OLDEST_FORMAT, sick, false),
        (None, FORMAT, silent, false),
        (Some(1), OLDEST_FORMAT, silent, false),
    ] {
        let options = Options {
            max_batch_entries: 1,
            ..Options::default()
        };
        let mut one = One::with(1, configuration(&[1, 2, 3]), &[1], options);
        one.elect();
        one.all_ack();
        one_more(&mut one);
        let mut found = Vec::new();
        for _ in 0..20 {
            one.now = one.now + milliseconds(100);
            for peer in [2, 3] {
                let reply = HeartbeatReply {
                    term: one.raft.term(),
                    round: 0,
                    health,
                    format,
                };
                one.hear_only(peer, Message::HeartbeatReply(reply));
            }
            found.extend(targets(&condition(&mut one, applied, false)));
        }
        assert_eq!(!found.is_empty(), told, "{applied:?} {format} {health:?}");
    }
}

/// Rule: order of succession. Under load each report is older than the last batch. The order of succession goes
/// by health all the same.
#[test]
fn under_load_the_sick_stand_last() {
    let sick = |applied| Health {
        state_machine_sick: true,
        ..well(applied)
    };
    let slow = |applied| Health {
        sync: milliseconds(500),
        ..well(applied)
    };
    for worse in [sick, slow] {
        let options = Options {
            max_batch_entries: 1,
            ..Options::default()
        };
        let mut one = One::with(1, configuration(&[1, 2, 3]), &[1], options);
        one.elect();
        one.all_ack();
        let before = one.raft.commit_index();
        for _ in 0..5 {
            one_more(&mut one);
        }
        let term = one.raft.term();
        one.hear(2, health_reply(term, worse(before)));
        one.hear(3, health_reply(term, well(before)));
        let succession = &heartbeats(&one.wait(milliseconds(375)))[0].1.succession;
        assert_eq!(*succession, [3, 2].map(node), "{:?}", worse(before));
    }
}

/// Rule: fit successor. A successor that keeps up with a program may still be more than a batch behind by now.
#[test]
fn a_successor_lacks_no_more_than_the_last_batch() {
    for (batch, told) in [(10, vec![node(2)]), (5, vec![])] {
        let options = Options {
            max_batch_entries: batch,
            ..Options::default()
        };
        let mut one = One::with(1, configuration(&[1, 2, 3]), &[1], options);
        one.elect();
        one.all_ack();
        condition(&mut one, Some(2), false);
        let owed = one_more(&mut one);
        condition(&mut one, Some(2), false);
        for _ in 0..8 {
            one_more(&mut one);
        }
        let reports = [well(owed), Health::default()];
        let found = watch(&mut one, SECOND, Some(2), false, reports);
        assert_eq!(who(&found), told, "{batch}");
    }
}

/// A leader whose every sync takes so long, and whose successors report this.
fn with_slow_disk(sync: u64, reports: [Health; 2]) -> Vec<NodeId> {
    let mut one = leader();
    slow_disk(&mut one, sync, 5, reports)
}

fn slow_disk(one: &mut One, sync: u64, writes: u32, reports: [Health; 2]) -> Vec<NodeId> {
    let mut found = Vec::new();
    for _ in 0..writes {
        one.step(put(1, "x"));
        let applied = one.raft.commit_index();
        let sync = milliseconds(sync);
        found.extend(who(&watch(one, sync, Some(applied), false, reports)));
        let mut effects = one.sync();
        effects.extend(one.all_ack());
        found.extend(targets(&effects));
    }
    found
}

/// Rule: fit successor. A leader on a disk that takes 700 ms a sync hands over to one whose syncs take a
/// quarter of that.
#[test]
fn for_its_disk_a_leader_hands_over_to_a_much_faster_one() {
    let syncs = |ms| Health {
        sync: milliseconds(ms),
        ..well(8)
    };
    assert_eq!(with_slow_disk(700, [syncs(300), syncs(25)]), [node(3)]);
    assert_eq!(with_slow_disk(700, [syncs(300), syncs(0)]), []);
    assert_eq!(with_slow_disk(100, [syncs(1); 2]), [node(2)]);
    assert_eq!(with_slow_disk(50, [syncs(1); 2]), [], "quick enough");
    let mut one = leader();
    assert_eq!(
        slow_disk(&mut one, 700, 1, [syncs(1); 2]),
        [],
        "once is no habit"
    );
}

/// `raft-client status` warns of a slow disk by this time.
#[test]
fn one_slow_sync_that_has_ended_is_not_the_usual_time() {
    let (mut one, reports) = (leader(), [well(0); 2]);
    let usual = [700, 1, 700, 600].map(|sync| {
        slow_disk(&mut one, sync, 1, reports);
        one.raft.usual_sync().as_millis()
    });
    assert_eq!(usual, [0, 1, 1, 600]);
    one.step(put(1, "x"));
    watch(&mut one, milliseconds(650), Some(0), false, reports);
    assert_eq!(one.raft.usual_sync(), milliseconds(650), "it hangs");
}

/// Rule: fit successor. A leader whose disk is full hands over to one with room.
#[test]
fn for_room_a_leader_hands_over_to_one_that_has_some() {
    let last = leader().raft.commit_index();
    let full = Health {
        log_full: true,
        ..well(last)
    };
    for (reports, told) in [
        ([full, well(last)], vec![node(3)]),
        ([full, full], vec![]),
        ([full, Health::default()], vec![]),
    ] {
        let found = watch(&mut leader(), SECOND, Some(last), true, reports);
        assert_eq!(who(&found), told);
    }
}

/// Rule: fit successor. It hands over to nobody whose trouble is worse than its own: that one would only hand
/// on.
#[test]
fn no_successor_is_worse_off() {
    let full = Health {
        log_full: true,
        ..well(8)
    };
    let replays = Health {
        state_machine_sick: true,
        ..well(1)
    };
    assert_eq!(with_slow_disk(700, [full, replays]), []);
    let mut one = leader();
    let last = one.raft.commit_index();
    let found = watch(&mut one, SECOND, Some(last), true, [replays; 2]);
    assert_eq!(found, []);
    // But a full disk answers more than a program that is gone.
    let found = watch(&mut one, SECOND, None, false, [full, replays]);
    assert_eq!(who(&found), [node(2)]);
}

/// Rule: fit successor. A node reports what it is told, the disk's time included, and the order of succession
/// follows it (rule: order of succession).
#[test]
fn every_answer_to_a_heartbeat_says_how_the_node_stands() {
    let mut one = One::new(1, &[1, 2, 3], &[1]);
    let health = |effects: &[Effect]| {
        let messages = sent(effects).into_iter();
        let mut replies = messages.filter_map(|(_, message)| match message {
            Message::HeartbeatReply(reply) => Some(reply.health),
            _ => None,
        });
        replies.next().unwrap()
    };
    assert_eq!(
        health(&one.hear(2, heartbeat(1, 0, &[]))),
        Health::default()
    );
    one.hear_only(2, append(1, at(1, 1), &[1], 2));
    one.now = one.now + milliseconds(30);
    one.sync();
    condition(&mut one, Some(1), true);
    let expected = Health {
        applied_index: 1,
        sync: milliseconds(30),
        log_full: true,
        ..Health::default()
    };
    assert_eq!(health(&one.hear(2, heartbeat(1, 2, &[]))), expected);
    condition(&mut one, None, false);
    assert!(health(&one.hear(2, heartbeat(1, 2, &[]))).state_machine_sick);
    let mut one = leader();
    let last = one.raft.commit_index();
    let slow = Health {
        sync: milliseconds(500),
        ..well(last)
    };
    watch(&mut one, SECOND, Some(last), false, [slow, well(last)]);
    assert_eq!(
        heartbeats(&one.wait(SECOND))[0].1.succession,
        [3, 2].map(node)
    );
}

/// The reason and the time of a hand-over, as the leader's word brings them.
fn last_one(trouble: Trouble, ago: Duration, times: u32) -> Vec<HandOver> {
    vec![HandOver {
        trouble,
        ago,
        times,
    }]
}

/// Node 1 takes over from node 2, and is told why.
fn successor_of_2(hand_overs: Vec<HandOver>) -> One {
    let mut one = One::new(1, &[1, 2, 3], &[1]);
    // Its clock has run for long enough to look back.
    one.now = one.now + SECOND * 10_000;
    one.hear(2, heartbeat(1, 0, &[1, 3]));
    let word = Message::TimeoutNow {
        term: 1,
        token: 7,
        hand_overs,
    };
    one.hear(2, word);
    one.hear(3, answer(2, VOTE, true));
    assert_eq!(one.raft.role(), RoleName::Leader);
    one.all_ack();
    let applied = one.raft.commit_index();
    condition(&mut one, Some(applied), false);
    one
}

/// Rule: pause between hand-overs. Every disk is slow while its node leads. Who took over for that reason does
/// not hand back for 10 s, and each time for twice as long, up to 5 minutes.
#[test]
fn nobody_hands_back_soon() {
    for (times, pause) in [(1, 10), (2, 20), (4, 80), (6, 300), (u32::MAX, 300)] {
        let mut one = successor_of_2(last_one(Trouble::Room, NOTHING, times));
        let last = one.raft.commit_index();
        let before = SECOND * (pause - 1);
        let found = watch(&mut one, before, Some(last), true, [well(last); 2]);
        assert_eq!(found, [], "{times}");
        let found = watch(&mut one, SECOND * 2, Some(last), true, [well(last); 2]);
        assert_eq!(who(&found), [node(2)], "{times}");
    }
}

/// Rule: pause between hand-overs. A successor that cannot catch up in time costs the clients the same wait as one
/// that takes over: the pause holds for it too.
#[test]
fn a_successor_that_does_not_catch_up_counts() {
    let mut one = leader();
    let last = one.raft.commit_index();
    one.put("nobody else has this");
    let mut begun = 0;
    for _ in 0..90 {
        one.now = one.now + milliseconds(100);
        let term = one.raft.term();
        let mut effects = Vec::new();
        for peer in [2, 3] {
            effects.extend(one.hear_only(peer, health_reply(term, well(last))));
        }
        effects.extend(condition(&mut one, Some(last), true));
        let begins = |effect: &&Effect| matches!(effect, Effect::Event(Event::Transfer { outcome, .. }) if *outcome == "begun");
        begun += effects.iter().filter(begins).count();
    }
    assert_eq!(begun, 1);
}

/// Rule: pause between hand-overs. Another trouble has a pause of its own, and a program that does not answer
/// at all waits for none.
#[test]
fn the_pause_is_for_the_same_reason() {
    let mut one = successor_of_2(last_one(Trouble::Disk, NOTHING, 3));
    let last = one.raft.commit_index();
    let found = watch(&mut one, SECOND, Some(last), true, [well(last); 2]);
    assert_eq!(who(&found), [node(2)]);
    for (applied, told) in [(Some(1), vec![]), (None, vec![node(2)])] {
        let mut one = successor_of_2(last_one(Trouble::Program, NOTHING, 3));
        let found = watch(&mut one, SECOND, applied, false, [well(last); 2]);
        assert_eq!(who(&found), told, "{applied:?}");
    }
}

/// Rule: pause between hand-overs. What is known of the last hand-over goes on with the order to take over and
/// with heartbeats; who only followed meanwhile knows it too when it leads.
#[test]
fn the_last_hand_over_is_told_on() {
    let mut one = successor_of_2(last_one(Trouble::Room, SECOND * 2, 1));
    let last = one.raft.commit_index();
    let effects = one.wait(SECOND);
    let told = &heartbeats(&effects)[0].1.hand_overs;
    assert_eq!((told[0].trouble, told[0].times), (Trouble::Room, 1));
    assert!(told[0].ago >= SECOND * 2, "{told:?}");
    watch(&mut one, SECOND * 6, Some(last), true, [well(last); 2]);
    // Its own hand-over is the second in a row.
    let mut words = Vec::new();
    for _ in 0..20 {
        one.now = one.now + milliseconds(100);
        let term = one.raft.term();
        let mut effects = one.hear_only(2, health_reply(term, well(last)));
        effects.extend(condition(&mut one, Some(last), true));
        words.extend(sent(&effects).into_iter().filter_map(|(_, m)| match m {
            Message::TimeoutNow { hand_overs, .. } => Some(hand_overs),
            _ => None,
        }));
    }
    assert_eq!(words, [last_one(Trouble::Room, NOTHING, 2)]);
    // A follower hears of it by heartbeats, and leads when that leader is gone.
    let mut one = One::new(1, &[1, 2, 3], &[1]);
    let word = Heartbeat {
        term: 1,
        boot: 1,
        commit_index: 0,
        round: 0,
        succession: Vec::new(),
        hand_overs: last_one(Trouble::Room, NOTHING, 1),
    };
    one.hear(2, Message::Heartbeat(word));
    one.elect();
    one.all_ack();
    let last = one.raft.commit_index();
    let found = watch(&mut one, SECOND * 5, Some(last), true, [well(last); 2]);
    assert_eq!(found, []);
}

/// Rule: pause between hand-overs. After five quiet minutes the pauses begin anew.
#[test]
fn an_old_hand_over_is_forgotten() {
    for (ago, times) in [(300, 5), (2_000, 1)] {
        let mut one = successor_of_2(last_one(Trouble::Room, SECOND * ago, 4));
        let last = one.raft.commit_index();
        let mut told = Vec::new();
        for _ in 0..5 {
            let term = one.raft.term();
            let mut effects = one.hear_only(2, health_reply(term, well(last)));
            effects.extend(condition(&mut one, Some(last), true));
            for (_, message) in sent(&effects) {
                if let Message::TimeoutNow { hand_overs, .. } = message {
                    told.extend(hand_overs);
                }
            }
        }
        assert_eq!(told, last_one(Trouble::Room, NOTHING, times), "{ago}");
    }
}
