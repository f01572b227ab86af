//! Rules: stopping. Who stops is not removed, and does not take the others' majority along.

use std::collections::BTreeSet;

use raft_core::*;

use crate::one::*;
use crate::world::World;

const GRACE: std::time::Duration = std::time::Duration::from_secs(20);

/// Node `number` says that its start `boot` ends.
fn stop(number: u64, boot: Boot) -> Input {
    Input::Stop {
        request: 100 * number + boot,
        node: node(number),
        boot,
        grace: GRACE,
    }
}

/// Who was told that it may end.
fn may_end(effects: &[Effect]) -> Vec<u64> {
    let request = |effect: &Effect| match effect {
        Effect::StopDecided { request, .. } => Some(*request / 100),
        _ => None,
    };
    effects.iter().filter_map(request).collect()
}

/// A leader of so many voters, all of whom run their first start.
fn leader_of(count: u64) -> One {
    let numbers: Vec<u64> = (1..=count).collect();
    let mut one = One::leader(1, &numbers, &[1]);
    let (term, last) = (one.raft.term(), one.raft.last().index);
    for peer in 2..=count {
        one.settle(hello(peer, 1, term, last, false));
    }
    one
}

/// Time passes, in which the others go on acknowledging.
fn answered(one: &mut One, time: std::time::Duration) -> Vec<Effect> {
    let until = one.now + time;
    let mut effects = Vec::new();
    while one.now < until {
        effects.extend(one.wait(milliseconds(375)));
        effects.extend(one.all_ack());
    }
    effects
}

/// Rule: stops that shrink the voters. A node that is restarted waits for nothing, if its vote is not missed:
/// four of five, or two of three.
#[test]
fn one_that_restarts_is_answered_at_once() {
    for count in [3, 5] {
        let mut one = leader_of(count);
        let before = one.raft.configuration();
        assert_eq!(may_end(&one.settle(stop(2, 1))), [2]);
        one.wait(SECOND);
        assert_eq!(one.raft.configuration(), before, "{count}");
    }
}

/// Rule: stops that shrink the voters. Two of five stop. The three that stay are the voters as soon as that is
/// gathered, and those who stop go on acknowledging until it is committed. Nobody is removed.
#[test]
fn stops_are_gathered_into_one_change() {
    let mut one = leader_of(5);
    let last = one.raft.last().index;
    assert_eq!(may_end(&one.settle(stop(2, 1))), [2]);
    assert_eq!(may_end(&one.settle(stop(3, 1))), []);
    one.wait(milliseconds(100));
    one.all_ack();
    assert_eq!(may_end(&one.wait(milliseconds(199))), []);
    assert_eq!(one.raft.last().index, last, "others may stop as well");
    assert_eq!(may_end(&one.wait(milliseconds(1))), []);
    let joint = one.raft.configuration().1;
    assert_eq!(
        (&joint.voters, joint.is_joint()),
        (&voters(&[1, 4, 5]), true)
    );
    assert_eq!(may_end(&one.all_ack()), [], "C_new is not committed yet");
    assert_eq!(may_end(&one.all_ack()), [3]);
    let next = one.raft.committed_configuration().1;
    assert_eq!(
        (&next.voters, &next.learners),
        (&voters(&[1, 4, 5]), &voters(&[2, 3]))
    );
    assert_eq!(next.removed, BTreeSet::new());
}

/// Rule: dead voter. The cluster is idle, so the full voters lack no entry when the stop comes. If they are the majority, no
/// change can be committed.
#[test]
fn a_stop_does_not_count_on_full_voters() {
    for (full, left) in [(&[3][..], &[1][..]), (&[2, 3], &[1, 2, 3])] {
        let mut one = leader_of(3);
        let (term, mut effects) = (one.raft.term(), Vec::new());
        for round in 0..20 {
            for peer in [2, 3] {
                let log_full = full.contains(&peer);
                let health = Health {
                    log_full,
                    ..Default::default()
                };
                effects.extend(one.hear(peer, health_reply(term, health)));
                if !log_full {
                    effects.extend(one.hear(peer, ack(term, one.raft.last().index)));
                }
            }
            if round == 0 {
                assert_eq!(may_end(&one.settle(stop(2, 1))), []);
            }
            effects.extend(one.wait(milliseconds(250)));
        }
        assert_eq!(may_end(&effects), [2]);
        assert_eq!(one.raft.committed_configuration().1.voters, voters(left));
    }
}

/// Rule: stops that shrink the voters. The answer to one that stops is lost, so it asks again after another one has begun to
/// stop. The leader gathers anew: the others may stop with the second one.
#[test]
fn one_that_asks_again_cuts_no_gathering_short() {
    let mut one = leader_of(5);
    assert_eq!(may_end(&one.settle(stop(2, 1))), [2]);
    answered(&mut one, SECOND);
    let last = one.raft.last().index;
    one.settle(stop(3, 1));
    one.settle(stop(2, 1));
    one.wait(milliseconds(100));
    one.all_ack();
    one.wait(milliseconds(199));
    assert_eq!(one.raft.last().index, last, "others may stop as well");
    one.wait(milliseconds(1));
    assert_eq!(one.raft.configuration().1.voters, voters(&[1, 4, 5]));
}

/// Rule: stops that shrink the voters. All of them stop. Nobody stays, so nothing is changed, and a majority of
/// them all can begin again.
#[test]
fn when_all_stop_nothing_changes() {
    let mut one = leader_of(5);
    let before = one.raft.configuration();
    let mut ended = Vec::new();
    for number in [3, 1, 5, 2, 4] {
        ended.extend(may_end(&one.settle(stop(number, 1))));
        ended.extend(may_end(&one.wait(milliseconds(50))));
    }
    // One of them was let go at once, and might be starting again.
    assert_eq!(ended, [3]);
    ended.extend(may_end(&answered(&mut one, SECOND * 4)));
    ended.sort_unstable();
    assert_eq!(ended, [1, 2, 3, 4, 5]);
    assert_eq!(one.raft.configuration(), before);
}

/// Rule: stops that shrink the voters. A leader that stops hands over, once it knows who else stops: never to
/// one of those.
#[test]
fn a_leader_that_stops_hands_over_first() {
    let mut one = leader_of(5);
    assert_eq!(targets(&one.settle(stop(1, 1))), []);
    for number in [2, 3, 4] {
        one.settle(stop(number, 1));
    }
    one.wait(milliseconds(100));
    one.all_ack();
    assert_eq!(targets(&one.wait(milliseconds(200))), [node(5)]);
    // It is not taken over: then the leader is one of those that stop.
    let patience = one.options.elect_timeout_max + SECOND;
    let ended = may_end(&answered(&mut one, patience));
    assert_eq!(one.raft.configuration().1.voters, voters(&[5]));
    assert!(ended.contains(&1), "{ended:?}");
}

/// Rule: stops that shrink the voters. A learner that has kept up takes the place of a voter that stops.
#[test]
fn a_spare_takes_over_the_vote() {
    let base = Configuration {
        learners: voters(&[4]),
        ..configuration(&[1, 2, 3])
    };
    let mut one = One::with(1, base, &[1], Options::default());
    one.elect();
    let term = one.raft.term();
    for _ in 0..4 {
        one.wait(milliseconds(375));
        one.all_ack();
        for peer in [2, 3, 4] {
            one.hear(peer, heartbeat_reply(term, 0));
        }
    }
    one.settle(stop(2, 1));
    one.wait(milliseconds(100));
    one.all_ack();
    one.wait(milliseconds(200));
    let next = one.raft.configuration().1;
    assert_eq!(
        (&next.voters, &next.learners),
        (&voters(&[1, 3, 4]), &voters(&[2]))
    );
}

/// Rule: stops that shrink the voters. Who was heard just before the others stop, and is dead, is not one of
/// those that stay: a majority of the new voters would be missing for good.
#[test]
fn nothing_hangs_on_one_that_has_just_died() {
    let mut one = leader_of(5);
    let term = one.raft.term();
    // 4 and 5 are dead, and nobody knows yet. 2 and 3 take their time to end.
    for number in [2, 3] {
        one.settle(stop(number, 1));
    }
    for _ in 0..10 {
        one.wait(milliseconds(375));
        for peer in [2, 3] {
            one.hear(peer, ack(term, one.raft.last().index));
        }
    }
    let last = one.raft.configuration().1;
    assert_eq!((&last.voters, last.is_joint()), (&voters(&[1]), false));
}

/// Rule: stops that shrink the voters. Two of three are restarted, one shortly after the other. The second one
/// waits until the first is back, and nothing changes. One that does not come back is waited for no longer than
/// a start takes.
#[test]
fn two_quick_restarts_leave_nobody_alone() {
    for comes_back in [true, false] {
        let mut one = leader_of(3);
        let before = one.raft.configuration();
        let (term, last) = (one.raft.term(), one.raft.last().index);
        let others_ack = |one: &mut One, peers: &[u64]| {
            let mut effects = one.wait(milliseconds(375));
            for peer in peers {
                effects.extend(one.hear(*peer, ack(term, one.raft.last().index)));
            }
            may_end(&effects)
        };
        assert_eq!(may_end(&one.settle(stop(2, 1))), [2]);
        others_ack(&mut one, &[3]);
        assert_eq!(may_end(&one.settle(stop(3, 1))), []);
        for _ in 0..4 {
            assert_eq!(others_ack(&mut one, &[3]), []);
        }
        assert_eq!(one.raft.configuration(), before);
        let mut ended = Vec::new();
        if comes_back {
            ended.extend(may_end(&one.settle(hello(2, 2, term, last, false))));
        }
        for _ in 0..8 {
            let there: &[u64] = if comes_back { &[2, 3] } else { &[3] };
            ended.extend(others_ack(&mut one, there));
        }
        assert_eq!(ended, [3]);
        let left: &[u64] = if comes_back { &[1, 2, 3] } else { &[1] };
        assert_eq!(one.raft.configuration().1.voters, voters(left));
    }
}

/// Rule: a stop removes nobody. One of three is dead, and another is restarted. The two go on with two copies
/// as soon as that one is back.
#[test]
fn a_restart_beside_a_dead_node_costs_no_copy() {
    let (mut world, leader, others) = cluster(38, 3);
    world.kill(others[0]);
    world.run_for(SECOND * 15);
    stop_all(&mut world, leader, &others[1..], milliseconds(0));
    world.write("alone");
    world.start(others[1]);
    let three_vote = |w: &World| {
        let configuration = w.raft(leader).committed_configuration().1;
        configuration.voters.len() == 3 && !configuration.is_joint()
    };
    assert!(world.run_until(SECOND * 3, three_vote));
    world.write("by two");
    world.kill(others[1]);
    let request = world.put(leader, "by nobody");
    world.run_for(SECOND);
    assert!(!world.answers.acknowledged.contains_key(&request));
}

/// Rule: stops that shrink the voters. A stop that comes while a change is under way is decided by what that
/// change leaves.
#[test]
fn a_stop_while_another_change_is_joint() {
    let mut one = leader_of(5);
    one.settle(stop(2, 1));
    one.settle(stop(3, 1));
    one.wait(milliseconds(100));
    one.all_ack();
    one.wait(milliseconds(200));
    assert!(one.raft.configuration().1.is_joint());
    assert_eq!(may_end(&one.settle(stop(4, 1))), []);
    one.all_ack();
    let ended = may_end(&one.all_ack());
    assert_eq!(
        ended,
        [3, 4],
        "two of the three that are left do without the third"
    );
    assert_eq!(one.raft.configuration().1.voters, voters(&[1, 4, 5]));
}

/// Rule: stops that shrink the voters. One command starts a node and stops all others. They wait for it, and it
/// goes on without them.
#[test]
fn the_last_wait_for_one_that_is_being_started() {
    let (mut world, leader, others) = cluster(37, 3);
    world.kill(others[0]);
    world.run_for(SECOND * 2);
    let stopped = [leader, others[1]];
    let mut waiting: Vec<_> = stopped
        .iter()
        .map(|n| (*n, world.stop(leader, *n)))
        .collect();
    world.run_for(SECOND);
    end_who_may(&mut world, &mut waiting);
    assert_eq!(waiting.len(), 2, "nobody would be left who has a majority");
    world.start(others[0]);
    for _ in 0..400 {
        world.run_for(milliseconds(5));
        end_who_may(&mut world, &mut waiting);
    }
    assert_eq!(waiting, []);
    assert!(world.run_until(SECOND * 3, |w| w.leader() == Some(others[0])));
    world.write("by the one that was started");
}

/// Rule: late news of a stop. Two nodes are restarted one after the other, and the words of both come late.
#[test]
fn late_news_of_a_stop_is_void() {
    let mut one = leader_of(3);
    let before = one.raft.configuration();
    let (term, last) = (one.raft.term(), one.raft.last().index);
    // One that runs again by the time that its word arrives, and one that does while stops are gathered.
    one.settle(hello(2, 2, term, last, false));
    assert_eq!(may_end(&one.settle(stop(2, 1))), [2]);
    one.settle(stop(3, 1));
    one.settle(stop(2, 2));
    one.settle(hello(2, 3, term, last, false));
    one.wait(SECOND);
    one.all_ack();
    assert_eq!(one.raft.configuration(), before);
}

/// Rule: late news of a stop. Who has said that it stops, and runs on for longer than it said, is one like any
/// other.
#[test]
fn a_stop_ends_with_its_grace() {
    let mut one = leader_of(3);
    let before = one.raft.configuration();
    one.settle(stop(2, 1));
    answered(&mut one, GRACE);
    assert_eq!(may_end(&one.settle(stop(3, 1))), [3]);
    answered(&mut one, SECOND);
    assert_eq!(one.raft.configuration(), before);
}

/// A cluster, its leader, and the others in order.
fn cluster(seed: u64, count: u64) -> (World, NodeId, Vec<NodeId>) {
    let mut world = World::cluster(seed, count);
    world.run_for(SECOND * 2);
    let leader = world.leader().unwrap();
    let others = world.others(leader);
    (world, leader, others)
}

/// Each of them stops, and ends as soon as it may, or after its grace.
fn stop_all(world: &mut World, leader: NodeId, nodes: &[NodeId], gap: std::time::Duration) {
    let mut waiting = Vec::new();
    for node in nodes {
        waiting.push((*node, world.stop(leader, *node)));
        world.run_for(gap);
        end_who_may(world, &mut waiting);
    }
    let end = world.now + SECOND * 5;
    while !waiting.is_empty() {
        world.run_for(milliseconds(5));
        end_who_may(world, &mut waiting);
        assert!(world.now < end, "{waiting:?} are not answered");
    }
}

fn end_who_may(world: &mut World, waiting: &mut Vec<(NodeId, u64)>) {
    let (may, must_wait) = std::mem::take(waiting)
        .into_iter()
        .partition(|(_, request)| world.answers.stops.contains(request));
    *waiting = must_wait;
    for (node, _) in may {
        world.kill(node);
    }
}

/// Rules: a stop removes nobody; stops that shrink the voters. Four of five stop, at once or within a second.
/// The last one goes on taking writes, begins alone when it was stopped too, and is joined by the others as
/// themselves.
#[test]
fn down_to_one_and_up_again() {
    for (seed, gap) in [(31, 0), (32, 40), (33, 240), (34, 900)] {
        let (mut world, leader, others) = cluster(seed, 5);
        world.write("before");
        stop_all(&mut world, leader, &others, milliseconds(gap));
        let alone = world.raft(leader).committed_configuration().1;
        assert_eq!(alone.voters, BTreeSet::from([leader]), "gap {gap}");
        assert_eq!((alone.learners.len(), alone.removed.len()), (4, 0));
        world.write("alone");
        stop_all(&mut world, leader, &[leader], milliseconds(0));
        world.start(leader);
        assert!(world.run_until(SECOND * 2, |w| w.leader() == Some(leader)));
        world.write("alone again");
        for other in &others {
            world.start(*other);
        }
        let all_vote = |w: &World| {
            let configuration = w.raft(leader).committed_configuration().1;
            configuration.voters.len() == 5 && !configuration.is_joint()
        };
        assert!(world.run_until(SECOND * 5, all_vote), "gap {gap}");
        assert_eq!(world.retired, BTreeSet::new());
        assert!(world.run_until(SECOND, World::agree));
    }
}

/// Rule: stops that shrink the voters. Two of five are scaled away, and one of the three that are left dies.
#[test]
fn two_gone_and_one_dead_leave_a_majority() {
    let (mut world, leader, others) = cluster(35, 5);
    stop_all(&mut world, leader, &others[..2], milliseconds(0));
    world.kill(others[2]);
    world.run_for(SECOND * 3);
    world.write("by two of three");
}

/// Rule: stops that shrink the voters. One of those that stop dies before the change is committed. The others
/// can end it without that one, and what was appended is finished.
#[test]
fn who_dies_while_it_stops_holds_up_nobody() {
    let (mut world, leader, others) = cluster(36, 5);
    for node in &others[..2] {
        world.stop(leader, *node);
    }
    assert!(world.run_until(SECOND, |w| w.raft(leader).configuration().1.is_joint()));
    world.kill(others[0]);
    world.kill(others[1]);
    let three_vote = |w: &World| w.raft(leader).committed_configuration().1.voters.len() == 3;
    assert!(world.run_until(SECOND, three_vote));
    world.write("by the others");
}
