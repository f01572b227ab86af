//! Three nodes by join: the leader is killed, and the cluster goes on.

use std::time::{Duration, Instant};

use crate::cluster::{Cluster, Process};
use wire::raft::ResultKind;

const SOON: Duration = Duration::from_secs(10);

#[test]
fn the_leader_is_killed_and_writes_go_on_and_the_dead_node_catches_up() {
    let mut cluster = Cluster::started(3, 3);
    let mut leader = cluster.wait_for_voters(3, SOON);
    for round in 0..3 {
        let reply = cluster.put(leader, &format!("PUT before {round}")).unwrap();
        assert_eq!(reply.kind(), ResultKind::Ok);
        cluster.kill(leader);
        let killed = Instant::now();
        let others: Vec<usize> = cluster.numbers().filter(|n| *n != leader).collect();
        // In a session, so that it may be tried again when it meets the leader's death.
        cluster.says(&["PUT", "after", &round.to_string()]);
        println!(
            "round {round}: {} ms from the kill to the next write",
            killed.elapsed().as_millis()
        );
        for number in others {
            let before = cluster.query(number, "GET before", false).unwrap();
            assert_eq!(
                before.data,
                round.to_string(),
                "acknowledged by the old leader"
            );
            let after = cluster.query(number, "GET after", false).unwrap();
            assert_eq!(after.data, round.to_string());
        }
        cluster.start(leader);
        leader = cluster.wait_for_voters(3, SOON);
        let index = cluster.status(leader).unwrap().commit_index;
        cluster.wait_for_applied(&[1, 2, 3], index, SOON);
    }
}

#[test]
fn followers_are_connected_before_any_election() {
    let mut cluster = Cluster::new(3);
    cluster.set("LEEKY_LOG_LEVEL", "info,raft=debug");
    cluster.set("LEEKY_ELECT_TIMEOUT_MIN", "4000");
    cluster.set("LEEKY_ELECT_TIMEOUT_MAX", "5000");
    let mut cluster = cluster.running(3);
    let leader = cluster.wait_for_voters(3, SOON);
    let [one, other] = [leader % 3 + 1, (leader + 1) % 3 + 1];
    let streams = |cluster: &Cluster| {
        [(one, other), (other, one)].map(|(from, to)| {
            let log = cluster.log(to, Process::Raft);
            let begins = |line: &&str| {
                line.contains(&format!("stream Small from n{from} ")) && line.contains("began")
            };
            log.lines().filter(begins).count()
        })
    };
    let before = cluster.eventually("both have connected", SOON, |cluster| {
        Some(streams(cluster)).filter(|it| !it.contains(&0))
    });
    cluster.kill(one);
    cluster.start(one);
    cluster.eventually("both have connected again", SOON, |cluster| {
        let now = streams(cluster);
        (now[0] > before[0] && now[1] > before[1]).then_some(())
    });
}

#[test]
fn a_write_through_any_node_reaches_the_leader_and_is_read_from_any_node() {
    let cluster = Cluster::started(3, 3);
    for number in cluster.numbers() {
        let reply = cluster
            .put(number, &format!("PUT key{number} value {number}"))
            .unwrap();
        assert_eq!(reply.kind(), ResultKind::Ok);
        for reader in cluster.numbers() {
            let read = cluster
                .query(reader, &format!("GET key{number}"), false)
                .unwrap();
            assert_eq!(read.data, format!("value {number}"), "written at {number}");
        }
    }
    let missing = cluster.query(2, "GET nothing", false).unwrap();
    assert_eq!(missing.kind(), ResultKind::NotFound);
}

#[test]
fn no_write_fails_while_leadership_is_handed_over() {
    let cluster = Cluster::started(3, 3);
    let written = std::thread::scope(|scope| {
        // Node 1 leads every other time. On a busy machine a leader may give up a hand-over.
        let orders = scope.spawn(|| {
            for successor in ["n2", "n1"].repeat(5) {
                cluster.eventually("a hand-over", 3 * SOON, |it| {
                    let output = it.raft_client(&["transfer", successor]);
                    output.status.success().then_some(())
                });
            }
        });
        let mut written = 0;
        while !orders.is_finished() {
            cluster.put(1, "INCR written").unwrap();
            written += 1;
        }
        written
    });
    let counted = cluster.query(1, "GET written", false).unwrap();
    assert_eq!(counted.data, written.to_string());
}

#[test]
fn a_hand_over_fails_if_a_node_other_than_the_named_one_takes_over() {
    let mut cluster = Cluster::started(3, 3);
    let leader = cluster.wait_for_voters(3, SOON);
    let (dead, other) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    let [to_dead, to_other] = [dead, other].map(|node| wire::raft::TransferLeadershipRequest {
        to: cluster.status(node).unwrap().node.unwrap().node_id,
        ..Default::default()
    });
    cluster.kill(dead);
    let mut client = cluster.client(leader);
    let first = cluster.spawn(async move { client.transfer_leadership(to_dead).await });
    cluster.eventually("the first order has arrived", SOON, |it| {
        it.log(leader, Process::Raft).find("orders: transfer")
    });
    cluster.eventually("the second order is carried out", 3 * SOON, |it| {
        it.block_on(it.client(leader).transfer_leadership(to_other.clone()))
            .ok()
    });
    cluster.block_on(first).unwrap().unwrap_err();
}

/// A leader takes no writes during a hand-over, so it must not begin one that cannot succeed.
#[test]
fn no_hand_over_begins_to_a_node_that_is_silent_or_lacks_entries() {
    const REASON: &str = "did not start a hand-over";
    for lacks_entries in [true, false] {
        let mut cluster = Cluster::new(3);
        cluster.set("LEEKY_DEAD_SERVER_TIMEOUT", "600000");
        cluster.set("LEEKY_ELECT_TIMEOUT_MIN", "4000");
        cluster.set("LEEKY_ELECT_TIMEOUT_MAX", "5000");
        let mut cluster = cluster.running(3);
        let leader = cluster.wait_for_voters(3, SOON);
        let (dead, index) = (
            leader % 3 + 1,
            cluster.put(leader, "PUT a b").unwrap().index,
        );
        cluster.wait_for_applied(&[1, 2, 3], index, SOON);
        let to_dead = wire::raft::TransferLeadershipRequest {
            to: cluster.status(dead).unwrap().node.unwrap().node_id,
            ..Default::default()
        };
        cluster.kill(dead);
        if lacks_entries {
            cluster.put(leader, "PUT c d").unwrap();
        } else {
            cluster.eventually("the leader misses the node", SOON, |it| {
                let mut nodes = it.status(leader)?.nodes.into_iter();
                nodes.find(|node| node.contact_ms_ago > 4000)
            });
        }
        let (name, before) = (format!("n{dead}"), cluster.log(leader, Process::Raft).len());
        // On a busy machine, the client can time out before the leader has given its reason.
        cluster.eventually("the client hears the reason", 3 * SOON, |it| {
            let failed = it.raft_client(&["transfer", &name]);
            assert_eq!(failed.status.code(), Some(9), "{failed:?}");
            String::from_utf8_lossy(&failed.stderr).find(REASON)
        });
        // The leader refuses after 1.5 s, and the follower asks again. The timeout below ends before the second refusal.
        let follower = dead % 3 + 1;
        cluster.eventually("a follower passes the reason on", 3 * SOON, |it| {
            let mut request = tonic::Request::new(to_dead.clone());
            request.set_timeout(Duration::from_millis(2800));
            let failed = it.block_on(it.client(follower).transfer_leadership(request));
            failed.unwrap_err().message().find(REASON)
        });
        let log = &cluster.log(leader, Process::Raft)[before..];
        assert!(
            !log.contains(&format!("handing leadership to {name}")),
            "{log}"
        );
    }
}

#[test]
fn sigterm_hands_leadership_over_before_the_daemon_ends() {
    let mut cluster = Cluster::with_steady_leader();
    let leader = cluster.wait_for_voters(3, SOON);
    let others: Vec<usize> = cluster.numbers().filter(|n| *n != leader).collect();
    let ended = cluster.terminate(leader, Process::Raft, SOON);
    assert_eq!(ended.code(), Some(0));
    // The successor leads before an election timeout can have passed.
    let successor = cluster.wait_for_leader(&others, None, Duration::from_secs(3));
    cluster.put(successor, "PUT handed over").unwrap();
    let log = cluster.log(leader, Process::Raft);
    let line = log.lines().rfind(|it| it.contains("stepping down"));
    assert!(line.is_some_and(|it| it.contains("INFO")), "{log}");
    assert!(
        !cluster
            .log(others[0], Process::Raft)
            .contains("[ELECTTIMEOUT]")
    );
    assert!(
        !cluster
            .log(others[1], Process::Raft)
            .contains("[ELECTTIMEOUT]")
    );
    cluster.start_process(leader, Process::Raft);
    cluster.wait_for_voters(3, SOON);
}

#[test]
fn all_nodes_are_killed_at_once_and_every_acknowledged_write_is_there() {
    let mut cluster = Cluster::started(3, 3);
    let mut acknowledged = 0;
    for round in 0..3 {
        let until = Instant::now() + Duration::from_millis(300);
        while Instant::now() < until || acknowledged < 4 * (round + 1) {
            let next = acknowledged + 1;
            cluster
                .put(1 + next % 3, &format!("PUT key{next} {next}"))
                .unwrap();
            acknowledged = next;
        }
        cluster.kill_all();
        cluster.start_all();
        cluster.wait_for_voters(3, SOON);
        for key in 1..=acknowledged {
            let read = cluster
                .query(1 + key % 3, &format!("GET key{key}"), false)
                .unwrap();
            assert_eq!(read.data, key.to_string(), "round {round}");
        }
    }
    assert!(acknowledged > 10, "only {acknowledged} writes");
}
