//! Rules: membership. Who is in the configuration.

use std::collections::BTreeSet;

use raft_core::message::*;
use raft_core::*;

use crate::one::*;
use crate::world::World;

/// Rule: graceful leave. Leadership is not handed to a node that leaves, nor is it named a successor.
#[test]
fn a_leaver_is_no_successor() {
    let mut one = One::leader(1, &[1, 2, 3], &[1]);
    one.step(Input::Leave {
        request: 1,
        node: node(2),
    });
    let effects = one.step(Input::Transfer { to: Some(node(2)) });
    assert!(
        sent(&effects)
            .iter()
            .all(|(_, m)| !matches!(m, Message::TimeoutNow { .. }))
    );
    let heartbeat = heartbeats(&one.wait(milliseconds(375)));
    assert!(
        heartbeat
            .iter()
            .all(|(_, h)| !h.succession.contains(&node(2))),
        "{heartbeat:?}"
    );
}

/// Rule: graceful leave. A successor that begins to leave before it was told is a successor no more.
#[test]
fn a_successor_that_begins_to_leave_is_not_told() {
    let mut one = One::leader(1, &[1, 2, 3], &[1]);
    one.put("x");
    let mut effects = one.settle(Input::Transfer { to: Some(node(2)) });
    effects.extend(one.settle(Input::Leave {
        request: 1,
        node: node(2),
    }));
    effects.extend(one.all_ack());
    let told = |(_, message): &(NodeId, Message)| matches!(message, Message::TimeoutNow { .. });
    assert!(!sent(&effects).iter().any(told), "{effects:?}");
    let given_up = |effect: &Effect| matches!(effect, Effect::Event(Event::Transfer { outcome, .. }) if outcome.contains("about to go"));
    assert!(effects.iter().any(given_up), "{effects:?}");
    assert_eq!(refused(&one.put("y")), None, "entries are taken again");
}

/// Rule: graceful leave. No successor was named, and the first in the order begins to stop before it was told: the
/// next one takes over, in what is left of the time. A leader whose disk is sick needs that most (rule: sick
/// disk).
#[test]
fn a_successor_that_stops_gives_way_to_the_next() {
    for sick in [false, true] {
        let mut one = One::leader(1, &[1, 2, 3], &[1]);
        let term = one.raft.term();
        one.step(put(1, "x"));
        while sick && !one.raft.health().disk_sick {
            one.now = one.now + milliseconds(100);
            one.step(Input::Tick);
            for peer in [2, 3] {
                one.hear_only(peer, heartbeat_reply(term, 0));
            }
        }
        if !sick {
            one.settle(Input::Transfer { to: None });
        }
        let begun = one.now;
        assert_eq!(targets(&one.hear_only(2, stopping_reply(term))), []);
        let last = one.raft.last().index;
        assert_eq!(targets(&one.hear_only(2, ack(term, last))), []);
        assert_eq!(
            targets(&one.hear_only(3, ack(term, last))),
            [node(3)],
            "sick: {sick}"
        );
        assert_eq!(one.raft.role(), RoleName::Leader);
        // The time is that of the first.
        one.now = begun + one.options.elect_timeout_max;
        let effects = one.hear_only(2, heartbeat_reply(term, 0));
        let end = match one.raft.role() {
            RoleName::Leader => refused(&one.step(put(1, "y"))).is_none(),
            _ => sick,
        };
        assert!(end, "sick: {sick}, {effects:?}");
    }
}

/// Rule: graceful leave. The last successor begins to stop: a sound leader leads on, and takes entries.
#[test]
fn without_any_successor_left_the_sound_lead_on() {
    let mut one = One::leader(1, &[1, 2], &[1]);
    let term = one.raft.term();
    one.put("x");
    one.settle(Input::Transfer { to: None });
    assert_eq!(refused(&one.put("y")), Some(Refusal::Transferring));
    one.hear(2, stopping_reply(term));
    assert_eq!(refused(&one.put("y")), None);
}

/// Rule: graceful leave. Leaves that come within 300 ms become one change, and MinVoters binds them.
#[test]
fn leaves_are_gathered() {
    let mut one = One::leader(1, &[1, 2, 3, 4, 5], &[1]);
    let before = one.raft.last().index;
    for (request, leaver) in [(1, 2), (2, 3), (3, 4), (4, 5)] {
        one.settle(Input::Leave {
            request,
            node: node(leaver),
        });
        one.wait(milliseconds(60));
        one.all_ack();
        assert_eq!(one.raft.last().index, before, "too soon");
    }
    one.wait(milliseconds(500));
    let next = one.raft.configuration().1;
    assert!(next.is_joint());
    assert_eq!((next.voters.len(), next.removed.len()), (3, 2));
}

/// Rule: graceful leave. Another leader may drop a change that is not committed, so it does not count for a second request either.
#[test]
fn a_repeated_leave_waits_for_the_commit() {
    let mut one = One::leader(1, &[1, 2, 3, 4, 5], &[1]);
    let leave = |request| Input::Leave {
        request,
        node: node(5),
    };
    let removals = |effects: Vec<Effect>| {
        let is_removal = |it: &&Effect| matches!(it, Effect::LeaveDecided { removed: true, .. });
        effects.iter().filter(is_removal).count()
    };
    one.settle(leave(1));
    one.all_ack();
    one.wait(milliseconds(500));
    let (term, joint) = (one.raft.term(), one.raft.last().index);
    for peer in [2, 3, 4] {
        one.hear(peer, ack(term, joint));
    }
    assert!(!one.raft.configuration().1.contains(node(5)));
    assert_eq!(removals(one.settle(leave(2))), 0);
    assert_eq!(removals(one.all_ack()), 2);
}

/// Rules: graceful leave; dead voter. Three of five have died a moment ago, when a fourth one leaves. If the leader counted on
/// the three, it would append a configuration that no majority can ever commit, and no other node could lead any more.
#[test]
fn a_leave_counts_on_nobody_who_has_just_died() {
    let mut one = One::leader(1, &[1, 2, 3, 4, 5], &[1]);
    let (term, before) = (one.raft.term(), one.raft.last().index);
    one.all_ack();
    one.wait(milliseconds(500));
    one.settle(Input::Leave {
        request: 1,
        node: node(2),
    });
    one.hear(4, heartbeat_reply(term, 0));
    one.wait(milliseconds(400));
    assert_eq!(one.raft.last().index, before);
    for peer in [3, 4, 5] {
        one.hear(peer, heartbeat_reply(term, 0));
    }
    one.wait(milliseconds(100));
    assert!(
        one.raft.last().index > before,
        "three answer, so it goes on"
    );
}

/// Rules: graceful leave; one change at a time. A leaver stays up until the final configuration is committed.
/// While the joint one is in force its vote is still needed.
#[test]
fn a_leaver_retires_when_the_final_configuration_is_committed() {
    let mut one = One::new(5, &[1, 2, 3, 4, 5], &[1]);
    let next = Configuration {
        removed: voters(&[4, 5]),
        ..configuration(&[1, 2, 3])
    };
    let joint = Configuration {
        outgoing: voters(&[1, 2, 3, 4, 5]),
        ..next.clone()
    };
    let change = |index: u64, next: &Configuration| {
        let payload = Payload::Configuration(next.clone().into());
        let entries = vec![Entry {
            index,
            term: 1,
            log_time_ms: 0,
            payload,
        }];
        let previous = at(index - 1, 1);
        Message::AppendEntries(AppendEntries {
            term: 1,
            previous,
            entries,
            commit_index: index,
        })
    };
    let effects = one.hear(1, change(2, &joint));
    assert_eq!(committed(&effects), Some(2));
    assert!(
        !effects.contains(&Effect::Retired),
        "it still votes in C_old"
    );
    assert!(!joint.has_left(node(5)) && next.has_left(node(5)));
    assert!(one.hear(1, change(3, &next)).contains(&Effect::Retired));
}

/// Rule: one change at a time. C_new stands in the logs of two that go with it, and nowhere else (§4.2.2);
/// one of those that stay is dead. Nobody else can win C_old, since these two have the longer log, so one
/// of them campaigns, for a majority of C_new, which it is no part of.
#[test]
fn a_leaver_campaigns_while_c_old_may_need_it() {
    let joint = Configuration {
        outgoing: voters(&[1, 2, 3, 4, 5]),
        removed: voters(&[4, 5]),
        ..configuration(&[1, 2, 3])
    };
    let mut one = One::with(5, joint.clone(), &[1], Options::default());
    let next = Payload::Configuration(joint.leave_joint().into());
    let entry = Entry {
        index: 2,
        term: 1,
        log_time_ms: 0,
        payload: next,
    };
    one.hear(
        4,
        Message::AppendEntries(AppendEntries {
            term: 1,
            previous: at(1, 1),
            entries: vec![entry],
            commit_index: 1,
        }),
    );
    assert!(!one.raft.configuration().1.is_voter(node(5)));
    let asked = vote_requests(&one.wait_for_campaign());
    assert_eq!(asked.len(), 3, "{asked:?}");
    one.hear(2, answer(2, PRE_VOTE, true));
    assert_eq!(one.raft.term(), 1, "its own vote does not count");
    one.hear(3, answer(2, PRE_VOTE, true));
    one.hear(2, answer(2, VOTE, true));
    one.hear(3, answer(2, VOTE, true));
    assert_eq!(one.raft.role(), RoleName::Leader);
    // What is committed does not need it any more.
    one.wait(milliseconds(375));
    let effects = one.all_ack();
    assert!(effects.contains(&Effect::Retired), "{effects:?}");
    assert_ne!(one.raft.role(), RoleName::Leader);
    assert_eq!(vote_requests(&one.wait(SECOND * 20)), []);
}

/// Rule: one change at a time. What is known to be committed is forgotten by a crash, and C_old may need it no
/// less after one.
#[test]
fn a_leaver_that_was_killed_campaigns_too() {
    let joint = Configuration {
        outgoing: voters(&[1, 2, 3, 4, 5]),
        removed: voters(&[4, 5]),
        ..configuration(&[1, 2, 3])
    };
    let mut one = One::with(5, joint.clone(), &[1], Options::default());
    one.hear(4, change(2, &joint.leave_joint(), 1));
    let mut one = one.crash();
    assert_eq!((one.raft.commit_index(), one.raft.last()), (0, at(2, 1)));
    let patience = one.options.elect_timeout_max;
    assert_eq!(vote_requests(&one.wait(patience)), [], "the others first");
    assert_eq!(vote_requests(&one.wait_for_campaign()).len(), 3);
    // Whom a change that followed says nothing of has lost its vote for good: that one is committed.
    let demoted = Configuration {
        learners: voters(&[5]),
        ..configuration(&[1, 2, 3])
    };
    let joint = Configuration {
        outgoing: voters(&[1, 2, 3, 4, 5]),
        ..demoted.clone()
    };
    let later = Configuration {
        learners: voters(&[5, 6]),
        ..demoted.clone()
    };
    let mut one = One::with(5, joint, &[1], Options::default());
    one.hear(1, change(2, &demoted, 1));
    one.hear(1, change(3, &later, 1));
    assert_eq!(vote_requests(&one.wait(SECOND * 20)), []);
    let mut one = one.crash();
    assert_eq!(vote_requests(&one.wait(SECOND * 20)), []);
}

/// Rule: one change at a time. And a successor that was killed meanwhile feeds those whom it drops, so that
/// they hear of it.
#[test]
fn a_successor_that_was_killed_feeds_who_leaves() {
    let joint = Configuration {
        outgoing: voters(&[1, 2, 3, 4, 5]),
        removed: voters(&[4, 5]),
        ..configuration(&[1, 2, 3])
    };
    let mut one = One::with(2, joint.clone(), &[1], Options::default());
    one.hear(4, change(2, &joint.leave_joint(), 1));
    let mut one = one.crash();
    let fed: BTreeSet<_> = heartbeats(&one.elect())
        .into_iter()
        .map(|(to, _)| to)
        .collect();
    assert_eq!(fed, voters(&[1, 3, 4, 5]));
}

/// The leader of term 1 appends this configuration.
fn change(index: Index, next: &Configuration, commit_index: Index) -> Message {
    let payload = Payload::Configuration(next.clone().into());
    let entries = vec![Entry {
        index,
        term: 1,
        log_time_ms: 0,
        payload,
    }];
    Message::AppendEntries(AppendEntries {
        term: 1,
        previous: at(index - 1, 1),
        entries,
        commit_index,
    })
}

/// Rules: graceful leave; removed for good. A learner that was cut off while it was removed hears nothing of
/// it, and has no reason to speak: it has to ask. So has who knows that it may be removed.
#[test]
fn who_is_left_alone_asks() {
    let base = Configuration {
        learners: voters(&[1]),
        ..configuration(&[2, 3, 4])
    };
    let mut learner = One::with(1, base, &[1], Options::default());
    learner.hear(2, heartbeat(1, 1, &[]));
    assert!(!learner.raft.is_left_alone(), "it has a leader");
    learner.wait(SECOND * 3);
    assert!(learner.raft.is_left_alone());
    let mut voter = One::new(2, &[2, 3, 4], &[1]);
    voter.wait(SECOND * 3);
    assert!(!voter.raft.is_left_alone(), "it campaigns, and so is told");
}

/// Rule: one change at a time. Who leaves hears of the configuration without it (§6), so that it neither campaigns
/// nor waits for ever.
#[test]
fn a_leaver_hears_of_the_final_configuration() {
    let mut world = World::cluster(21, 5);
    world.run_for(SECOND * 2);
    let leader = world.leader().unwrap();
    let leaver = world.nodes.keys().copied().find(|n| *n != leader).unwrap();
    let request = world.leave(leader, leaver);
    assert!(world.run_until(SECOND * 3, |w| w.answers.leaves.contains_key(&request)));
    assert!(world.run_until(SECOND, |w| w.retired.contains(&leaver)));
}

/// Rule: odd number of voters. One voter more than an odd number stays a learner.
#[test]
fn the_odd_node_out_is_a_learner() {
    let mut world = World::cluster(22, 4);
    world.run_for(SECOND * 5);
    let configuration = world
        .raft(world.leader().unwrap())
        .committed_configuration()
        .1;
    assert_eq!(
        (configuration.voters.len(), configuration.learners.len()),
        (3, 1)
    );
}

/// Rule: removed for good. A removed id is remembered by every configuration after it, and never joins again.
#[test]
fn a_removed_id_never_joins_again() {
    let base = Configuration {
        removed: voters(&[4]),
        ..configuration(&[1, 2, 3])
    };
    let mut one = One::with(1, base, &[1], Options::default());
    one.elect();
    one.all_ack();
    let hint = |number| MemberHint {
        node: node(number),
        joinable: true,
    };
    one.settle(Input::Members(vec![hint(4), hint(5)]));
    let next = one.raft.configuration().1;
    assert_eq!(
        (&next.learners, &next.removed),
        (&voters(&[5]), &voters(&[4]))
    );
}

/// Rule: an order names one node. A node that a person took out must not come back by itself, so the log says
/// who that was; unless a program in the cluster could not read it (rule: programs of different versions). Who
/// left by its own wish is not among them.
#[test]
fn who_a_person_takes_out_is_marked() {
    for theirs in [FORMAT, OLDEST_FORMAT] {
        let mut one = One::leader(1, &[1, 2, 3, 4, 5], &[1]);
        let term = one.raft.term();
        for peer in [2, 3, 4, 5] {
            let reply = HeartbeatReply {
                term,
                round: 0,
                health: Health::default(),
                format: theirs,
            };
            one.hear(peer, Message::HeartbeatReply(reply));
        }
        one.settle(Input::Expel {
            request: 1,
            node: node(2),
        });
        one.settle(Input::Leave {
            request: 2,
            node: node(3),
        });
        one.wait(milliseconds(100));
        one.all_ack();
        one.wait(milliseconds(400));
        let next = one.raft.configuration().1;
        assert_eq!(next.removed, voters(&[2, 3]));
        let marked: &[u64] = if theirs == FORMAT { &[2] } else { &[] };
        assert_eq!(next.expelled, voters(marked), "they read {theirs}");
    }
}

/// Rule: dead voter. A leader that has just been elected has not heard yet who is dead. Those that it has not
/// heard do not become the majority by the leave of others.
#[test]
fn a_new_leader_counts_on_those_that_it_has_heard() {
    let mut one = One::new(1, &[1, 2, 3, 4, 5], &[1]);
    one.elect();
    let (term, last) = (one.raft.term(), one.raft.last().index);
    for peer in [2, 3] {
        one.hear(peer, ack(term, last));
    }
    for (request, leaver) in [(1, 2), (2, 3)] {
        one.settle(Input::Leave {
            request,
            node: node(leaver),
        });
    }
    one.wait(milliseconds(700));
    assert_eq!(
        one.raft.configuration().1.voters.len(),
        5,
        "4 and 5 are unheard of"
    );
    one.all_ack();
    one.wait(milliseconds(100));
    assert_eq!(one.raft.configuration().1.voters, voters(&[1, 4, 5]));
}

/// Rule: late news of a stop. A leave that is not possible for a while is no order for ever: who asked has been
/// told that it stays, or runs again, and must not be removed for good later.
#[test]
fn a_late_leave_is_void() {
    for runs_again in [false, true] {
        let mut one = One::new(1, &[1, 2, 3, 4, 5], &[1]);
        one.elect();
        let (term, last) = (one.raft.term(), one.raft.last().index);
        for peer in [2, 3] {
            one.settle(hello(peer, 1, term, last, false));
        }
        let ack_of = |one: &mut One, peers: &[u64]| {
            let mut effects = one.wait(milliseconds(375));
            for peer in peers {
                effects.extend(one.hear(*peer, ack(term, one.raft.last().index)));
            }
            effects
        };
        ack_of(&mut one, &[2, 3]);
        for (request, leaver) in [(1, 2), (2, 3)] {
            one.settle(Input::Leave {
                request,
                node: node(leaver),
            });
        }
        // 4 and 5 are away, and would be the majority of those that are left.
        let time = if runs_again { 4 } else { 60 };
        let mut effects = Vec::new();
        for _ in 0..time {
            effects.extend(ack_of(&mut one, &[2, 3]));
        }
        if runs_again {
            for peer in [2, 3] {
                effects.extend(one.settle(hello(peer, 2, term, last, false)));
            }
        }
        for _ in 0..8 {
            effects.extend(ack_of(&mut one, &[2, 3, 4, 5]));
        }
        assert_eq!(one.raft.configuration().1.voters.len(), 5, "{runs_again}");
        let stays =
            |effect: &&Effect| matches!(effect, Effect::LeaveDecided { removed: false, .. });
        assert_eq!(effects.iter().filter(stays).count(), 2);
    }
}

/// Rule: dead voter. Dead means no contact with the leader itself for 10 s, and not less.
#[test]
fn dead_is_ten_seconds_without_contact() {
    let base = Configuration {
        learners: voters(&[4]),
        ..configuration(&[1, 2, 3])
    };
    let mut one = One::with(1, base, &[1], Options::default());
    one.elect();
    one.all_ack();
    let (term, before) = (one.raft.term(), one.raft.configuration().0);
    let contact = one.raft.peers()[&node(3)].last_contact;
    while one.raft.configuration().0 == before {
        one.wait(milliseconds(375));
        for peer in [2, 4] {
            one.hear(peer, ack(term, one.raft.last().index));
            one.hear(peer, heartbeat_reply(term, 0));
        }
        assert!(one.now - contact < SECOND * 12, "nothing is done");
    }
    assert!(one.now - contact >= SECOND * 10, "{:?}", one.now - contact);
    let next = one.raft.configuration().1;
    assert_eq!(next.voters, voters(&[1, 2, 4]));
    assert!(next.learners.contains(&node(3)) && next.removed.is_empty());
}

/// Rule: dead voter. A log at `MaxLogBytes` is called full, too, and still takes the leader's entries.
#[test]
fn a_full_voter_is_replaced_only_while_it_stores_nothing() {
    let base = Configuration {
        learners: voters(&[4]),
        ..configuration(&[1, 2, 3])
    };
    let mut one = One::with(1, base, &[1], Options::default());
    one.elect();
    one.all_ack();
    let term = one.raft.term();
    let mut votes_after = |seconds: u32, log_full: bool, is_written: bool, stores: bool| {
        for _ in 0..seconds * 4 {
            one.wait(milliseconds(250));
            if stores {
                one.hear(3, ack(term, one.raft.last().index));
            }
            if is_written {
                one.put("x");
            }
            let health = Health {
                log_full,
                ..Default::default()
            };
            one.hear(3, health_reply(term, health));
            for peer in [2, 4] {
                one.hear(peer, ack(term, one.raft.last().index));
                one.hear(peer, heartbeat_reply(term, 0));
            }
        }
        one.raft.configuration().1.voters.contains(&node(3))
    };
    assert!(votes_after(15, true, false, false), "it lacks nothing");
    assert!(votes_after(15, true, true, true), "it is one entry behind");
    assert!(votes_after(15, false, true, false), "it is only slow");
    assert!(votes_after(9, true, true, false));
    assert!(!votes_after(3, true, true, false));
}

/// Rule: dead voter. Two healthy voters of five are cut off for 15 s. Spares take their places; nobody is
/// removed, and both are learners when they are back, and up to date at once.
#[test]
fn a_partition_of_15_seconds_removes_nobody() {
    for seed in 0..10 {
        let mut world = World::cluster(seed, 7);
        world.run_for(SECOND * 2);
        let leader = world.leader().unwrap();
        let before = world.raft(leader).committed_configuration().1;
        let others = before.voters.iter().copied().filter(|v| *v != leader);
        let away: Vec<_> = others.take(2).collect();
        world.partition(&away);
        world.run_for(SECOND * 15);
        world.heal();
        world.run_for(SECOND * 3);
        let after = world.raft(leader).committed_configuration().1;
        assert_eq!(after.voters.len(), 5, "seed {seed}");
        assert_eq!(after.removed, BTreeSet::new(), "seed {seed}");
        assert!(away.iter().all(|node| after.learners.contains(node)));
        assert!(world.run_until(SECOND, World::agree), "seed {seed}");
    }
}

/// Rule: one change at a time. A leader that inherited a joint configuration ends it, once that and an entry of
/// its own term are committed, and not before.
#[test]
fn an_inherited_joint_configuration_is_ended() {
    let base = Configuration {
        outgoing: voters(&[1, 2, 3]),
        ..configuration(&[1, 4, 5])
    };
    let mut one = One::with(1, base, &[1], Options::default());
    one.elect();
    one.wait(milliseconds(375));
    assert!(one.raft.configuration().1.is_joint());
    for peer in [2, 4] {
        one.hear(peer, ack(one.raft.term(), 2));
    }
    one.wait(milliseconds(375));
    assert_eq!(
        one.raft.configuration(),
        (3, configuration(&[1, 4, 5]).into())
    );
}

/// Rule: one change at a time. Votes are given by term and log, whatever the voter's own configuration says;
/// only a voter in its own latest configuration campaigns, by no clock and no order.
#[test]
fn who_votes_and_who_campaigns() {
    let base = Configuration {
        learners: voters(&[1]),
        ..configuration(&[2, 3, 4])
    };
    let mut learner = One::with(1, base, &[1], Options::default());
    assert_eq!(
        granted(&learner.hear(77, ask(2, VOTE, at(1, 1)))),
        Some(true)
    );
    learner.hear(2, heartbeat(2, 0, &[1]));
    assert_eq!(vote_requests(&learner.hear(2, take_over(2, 3))), []);
    assert_eq!(vote_requests(&learner.wait(SECOND * 20)), []);
    assert_eq!(learner.raft.role(), RoleName::Follower);
}

/// Rule: promoted learner. A learner is promoted on what it acknowledged to this leader in this term.
#[test]
fn no_promotion_without_own_acknowledgements() {
    let base = Configuration {
        learners: voters(&[4, 5]),
        ..configuration(&[1, 2, 3])
    };
    let mut one = One::with(1, base, &[1], Options::default());
    one.elect();
    let (term, last) = (one.raft.term(), one.raft.last().index);
    for _ in 0..8 {
        one.wait(milliseconds(375));
        for peer in [2, 3] {
            one.hear(peer, ack(term, last));
        }
        for peer in [2, 3, 4, 5] {
            one.hear(peer, heartbeat_reply(term, 0));
        }
        for peer in [4, 5] {
            one.hear(peer, ack(term - 1, last));
        }
    }
    assert_eq!(
        one.raft.configuration().1.voters.len(),
        3,
        "they never acknowledged"
    );
    for _ in 0..4 {
        one.wait(milliseconds(375));
        for peer in [2, 3, 4, 5] {
            one.hear(peer, ack(term, last));
            one.hear(peer, heartbeat_reply(term, 0));
        }
    }
    assert_eq!(one.raft.configuration().1.voters.len(), 5);
}

/// Rule: promoted learner. Who has fallen silent is no spare any more once the log has gone on without it,
/// however short its silence seems to the leader: a clock that stands still shows none.
#[test]
fn who_lacks_more_than_a_batch_is_no_spare() {
    let base = Configuration {
        learners: voters(&[4, 5]),
        ..configuration(&[1, 2, 3])
    };
    let options = Options {
        max_batch_entries: 4,
        voters: 3,
        ..Options::default()
    };
    for entries in [4, 5] {
        let mut one = One::with(1, base.clone(), &[1], options.clone());
        one.elect();
        let term = one.raft.term();
        for _ in 0..60 {
            one.wait(milliseconds(375));
            one.all_ack();
            for peer in [2, 3, 4, 5] {
                one.hear(peer, heartbeat_reply(term, 0));
            }
        }
        one.settle(Input::Leave {
            request: 1,
            node: node(2),
        });
        one.wait(milliseconds(1));
        for peer in [2, 3, 4, 5] {
            one.hear(peer, heartbeat_reply(term, 0));
        }
        // 4 says nothing more.
        for entry in 0..entries {
            one.put(&format!("{entry}"));
            let last = one.raft.last().index;
            for peer in [2, 3, 5] {
                one.hear(peer, ack(term, last));
            }
        }
        one.wait(milliseconds(500));
        let (_, next) = one.raft.configuration();
        let successor = if entries > 4 { 5 } else { 4 };
        assert_eq!(next.voters, voters(&[1, 3, successor]), "after {entries}");
    }
}

/// Rule: dead voter. Automation makes no more than so many changes in an hour, and goes on after it.
#[test]
fn automatic_changes_have_a_budget() {
    let options = Options {
        automatic_changes_per_hour: 1,
        ..Options::default()
    };
    let mut one = One::with(1, configuration(&[1, 2, 3]), &[1], options);
    one.elect();
    one.all_ack();
    let term = one.raft.term();
    let hint = |number| MemberHint {
        node: node(number),
        joinable: true,
    };
    let mut members = vec![hint(4)];
    let begun = one.now;
    for (joiner, until) in [(4, SECOND), (5, SECOND * 3_590)] {
        members.push(hint(joiner));
        one.settle(Input::Members(members.clone()));
        while one.now - begun < until {
            one.wait(milliseconds(375));
            one.all_ack();
            for peer in [2, 3] {
                one.hear(peer, heartbeat_reply(term, 0));
            }
        }
        assert_eq!(
            one.raft.configuration().1.learners,
            voters(&[4]),
            "{joiner}"
        );
    }
    while one.now - begun < SECOND * 3_610 {
        one.wait(milliseconds(375));
        one.all_ack();
    }
    assert_eq!(one.raft.configuration().1.learners, voters(&[4, 5]));
}

/// Rule: votes follow zones. The three voters share a zone, and each spare has one of its own. If both spares got a vote and stored
/// nothing, no entry would ever be committed again.
#[test]
fn votes_move_only_to_spares_that_have_long_been_steady() {
    #[derive(Clone, Copy, Debug, PartialEq)]
    enum Spares {
        Well,
        /// Their acknowledgements are always some entries behind.
        Distant,
        /// Nothing is written, so they lack no entry.
        Full,
        /// They answer heartbeats, and get no entries.
        Blocked,
        /// The same while nothing is written, so that nothing shows it.
        BlockedUnseen,
        /// They are away for two of each eight seconds.
        Flapping,
        /// Their disks may have lost entries.
        Suspect,
    }
    use Spares::*;
    for spares in [
        Well,
        Distant,
        Full,
        Blocked,
        BlockedUnseen,
        Flapping,
        Suspect,
    ] {
        let members = Configuration {
            learners: voters(&[4, 5]),
            ..configuration(&[1, 2, 3])
        };
        let options = Options {
            voters: 3,
            zone: 1,
            ..Options::default()
        };
        let mut one = One::with(1, members, &[1], options);
        one.elect();
        one.all_ack();
        let (term, begun) = (one.raft.term(), one.now);
        if spares == Suspect {
            for spare in [4, 5] {
                one.settle(hello(spare, 1, term, 0, false));
            }
        }
        let moved_after = (0..120).find_map(|round| {
            let earlier = one.raft.last().index;
            one.wait(milliseconds(250));
            if ![Full, Suspect, BlockedUnseen].contains(&spares) {
                one.put("x");
            }
            for (peer, zone) in [(2, 1), (3, 1), (4, 2), (5, 3)] {
                let is = |kind| peer > 3 && spares == kind;
                if is(Flapping) && round % 32 >= 24 {
                    continue;
                }
                if !is(Blocked) && !is(BlockedUnseen) {
                    let last = one.raft.last().index;
                    one.hear(peer, ack(term, if is(Distant) { earlier } else { last }));
                }
                let health = Health {
                    zone,
                    log_full: is(Full),
                    ..Health::default()
                };
                one.hear(peer, health_reply(term, health));
            }
            let have_moved = one.raft.configuration().1.voters == voters(&[1, 4, 5]);
            have_moved.then(|| (one.now - begun).as_secs())
        });
        let is_due = [Well, Distant].contains(&spares);
        assert_eq!(
            moved_after.map(|it| (10..13).contains(&it)),
            is_due.then_some(true),
            "{spares:?}"
        );
        // One vote may move to a spare whose fault nothing shows. The two other voters still commit.
        let (index, latest) = one.raft.configuration();
        let moved = latest.voters.intersection(&voters(&[4, 5])).count();
        let is_harmless =
            moved == usize::from(spares == BlockedUnseen) && index <= one.raft.commit_index();
        assert!(is_due || is_harmless, "{spares:?}: {latest:?}");
    }
}

/// Node `by` refuses this one, and names nobody who votes. Returns for whose words this node gives up its id.
fn refuse(one: &mut One, by: u64) -> Option<Vec<NodeId>> {
    refuse_and_name(one, by, Some(&[]))
}

/// The same, and `by` names these voters. None: its program is older.
fn refuse_and_name(one: &mut One, by: u64, named: Option<&[u64]>) -> Option<Vec<NodeId>> {
    let verdict = IdRefusal {
        stay_out: false,
        voters: named.map(voters),
    };
    let by = node(by);
    let effects = one.step(Input::Refused { by, verdict });
    effects.into_iter().find_map(|effect| match effect {
        Effect::Disowned { by, .. } => Some(by),
        _ => None,
    })
}

/// Rule: word of one peer. Of five voters three others must refuse the fifth, and within ten seconds. Nobody else counts.
#[test]
fn a_majority_of_the_other_voters_must_refuse_a_node() {
    let mut one = One::new(1, &[1, 2, 3, 4, 5], &[1]);
    assert!(!one.raft.is_left_alone());
    for by in [2, 3, 3, 8, 9] {
        assert_eq!(refuse(&mut one, by), None, "{by}");
    }
    assert!(one.raft.is_left_alone(), "it asks the others");
    assert_eq!(refuse(&mut one, 4), Some(vec![node(2), node(3), node(4)]));
    let mut one = One::new(1, &[1, 2, 3], &[1]);
    assert_eq!(refuse(&mut one, 2), None);
    one.wait(SECOND * 11);
    assert_eq!(one.raft.refused_by().count(), 0);
    assert_eq!(refuse(&mut one, 3), None);
    let mut one = One::new(1, &[1, 2], &[1]);
    assert_eq!(refuse(&mut one, 2), Some(vec![node(2)]), "there is one");
    // It is about to leave, and so are 2 and 5. Those who stay say that this has happened.
    let joint = Configuration {
        outgoing: voters(&[1, 2, 3, 4, 5]),
        ..configuration(&[3, 4, 6])
    };
    let mut one = One::with(1, joint, &[1], Options::default());
    for by in [2, 5, 3] {
        assert_eq!(refuse(&mut one, by), None, "{by}");
    }
    assert_eq!(refuse(&mut one, 4), Some(vec![node(3), node(4)]));
}

/// Rule: word of one peer. Voters were replaced while a node was away, or have left. One that is still there names those who
/// vote now, and they count when the node has heard no leader for a while.
#[test]
fn who_was_replaced_while_away_hears_it_from_others() {
    for (vote_now, refusing) in [(vec![2, 8, 9], vec![2, 8]), (vec![2, 8], vec![2, 8])] {
        let mut one = One::new(1, &[1, 2, 3], &[1]);
        for _ in 0..10 {
            for by in &refusing {
                assert_eq!(refuse_and_name(&mut one, *by, Some(&vote_now)), None);
            }
            one.wait(SECOND);
        }
        assert!(one.raft.named_by_refusals().any(|named| named == node(8)));
        let gone = refuse_and_name(&mut one, 2, Some(&vote_now));
        assert_eq!(gone, Some(refusing.into_iter().map(node).collect()));
    }
}

/// Rule: word of one peer. Strangers that name each other never make a node go, however long it waits for a leader. Nor does a
/// member that went wrong and names itself alone. While the node hears a leader, nobody does.
#[test]
fn strangers_retire_nobody() {
    for (is_led, refusing, named) in [
        (false, vec![8, 9], vec![8, 9]),
        (false, vec![2], vec![2]),
        (true, vec![2, 3, 8, 9], vec![8, 9]),
    ] {
        let mut one = One::new(1, &[1, 2, 3], &[1]);
        for _ in 0..80 {
            if is_led {
                one.hear(2, heartbeat(1, 1, &[]));
            }
            for by in &refusing {
                assert_eq!(refuse_and_name(&mut one, *by, Some(&named)), None);
            }
            one.wait(milliseconds(500));
        }
    }
}

/// Rule: word of one peer. An older program cannot prove that a disk has lost something, so a leader that has such a program is
/// believed, as it always was. And nobody can prove anything to a node that has just drawn its secret.
#[test]
fn one_refusal_is_enough_where_nobody_keeps_receipts() {
    let mut one = One::new(1, &[1, 2, 3], &[1]);
    one.hear(3, heartbeat(1, 1, &[]));
    assert_eq!(refuse_and_name(&mut one, 2, None), None, "it does not lead");
    assert_eq!(refuse(&mut one, 3), None, "it could prove that");
    assert_eq!(refuse_and_name(&mut one, 3, None), Some(vec![node(3)]));
    let options = Options {
        trusts_one: true,
        ..Options::default()
    };
    let new = || One::with(1, configuration(&[1, 2, 3]), &[1], options.clone());
    let mut one = new();
    assert_eq!(refuse(&mut one, 2), None, "it does not lead");
    one.hear(2, heartbeat(1, 1, &[]));
    assert_eq!(refuse(&mut one, 2), Some(vec![node(2)]));
    // A leader has accepted the node for ten seconds. Then it goes wrong.
    let mut one = new();
    for _ in 0..20 {
        one.hear(2, heartbeat(1, 1, &[]));
        assert!(one.raft.trusts_one());
        one.wait(milliseconds(500));
    }
    one.hear(2, heartbeat(1, 1, &[]));
    assert!(!one.raft.trusts_one());
    assert_eq!(refuse(&mut one, 2), None);
}

/// Node 1 started with an empty log, and has got these configurations from node 2, one after the other.
fn joined(configurations: &[&[u64]]) -> One {
    let mut one = One::with(1, Configuration::default(), &[], Options::default());
    let founding = Payload::Founding {
        cluster_id: ClusterId(7),
        founder: node(2),
        alone: true,
    };
    let grown = configurations.iter();
    let grown = grown.map(|numbers| Payload::Configuration(configuration(numbers).into()));
    let entries = (1..).zip(std::iter::once(founding).chain(grown));
    let entries = entries.map(|(index, payload)| Entry {
        payload,
        ..entry(index, 1)
    });
    let append = AppendEntries {
        term: 1,
        previous: Position::ZERO,
        entries: entries.collect(),
        commit_index: 1 + configurations.len() as u64,
    };
    one.hear(2, Message::AppendEntries(append));
    let last = configurations.last().map(|numbers| voters(numbers));
    assert_eq!(Some(one.raft.configuration().1.voters.clone()), last);
    one
}

/// Rule: word of one peer. All voters were replaced, and the node has the entry that says so. After a restart it does not know
/// that this entry is committed. The new voters count all the same.
#[test]
fn the_voters_of_the_latest_configuration_count_after_a_restart() {
    let joined = joined(&[&[1, 2, 3], &[1, 8, 9]]);
    let mut one = joined.crash();
    for _ in 0..10 {
        for by in [8, 9] {
            assert_eq!(refuse_and_name(&mut one, by, Some(&[8, 9])), None);
        }
        one.wait(SECOND);
    }
    let gone = refuse_and_name(&mut one, 8, Some(&[8, 9]));
    assert_eq!(gone, Some(vec![node(8), node(9)]));
}

/// Rule: word of one peer. For a node that does not know who votes.
#[test]
fn most_of_those_who_answer() {
    for (answers, agreed) in [
        (vec![], false),
        (vec![true], true),
        (vec![true, false], false),
        (vec![true, false, true], true),
    ] {
        assert_eq!(most(&answers, |yes| *yes), agreed, "{answers:?}");
    }
}
