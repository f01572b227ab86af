//! What clients and people are told is so.

use std::time::Duration;

use rustix::process::Signal;
use wire::raft::{self as pb, ErrorKind};

use crate::cluster::{Cluster, Process};
use crate::robustness::http_of;

const SOON: Duration = Duration::from_secs(20);

fn kind(status: &tonic::Status) -> ErrorKind {
    let detail = wire::status::detail_of(status);
    detail.unwrap_or_else(|| panic!("{status:?}")).kind()
}

/// A follower sends an entry on, and the leader dies with it. That there is no leader afterwards says nothing
/// of that attempt (rule: tools that repeat): the entry may stand in the dead node's log, and come back with
/// it.
#[test]
fn that_nothing_was_appended_is_never_said_after_an_attempt_that_may_have_been() {
    let mut cluster = Cluster::new(3);
    cluster.set("LEEKY_LOG_LEVEL", "debug");
    // The follower's election timeout must end after the put has arrived, and before the put's own timeout of 4 s.
    cluster.set("LEEKY_ELECT_TIMEOUT_MIN", "2500");
    cluster.set("LEEKY_ELECT_TIMEOUT_MAX", "3000");
    let mut cluster = cluster.running(3);
    let leader = cluster.wait_for_voters(3, SOON);
    let mut others = cluster.numbers().filter(|node| *node != leader);
    let (follower, other) = (others.next().unwrap(), others.next().unwrap());
    let request = pb::RegisterSessionRequest::default();
    let opened = cluster.block_on(cluster.client(follower).register_session(request));
    let pb::RegisterSessionReply {
        session,
        cluster_id,
        ..
    } = opened.unwrap().into_inner();
    // Nobody can be elected, and the leader reads no more.
    for node in [other, leader] {
        cluster.signal(node, Signal::STOP);
    }
    let mut client = cluster.client(follower);
    // The task runs on while the test looks at the nodes.
    #[allow(clippy::async_yields_async)]
    let sent = cluster.block_on(async {
        tokio::spawn(async move {
            let request = pb::PutEntryRequest {
                entry: "INCR money 100".into(),
                session,
                sequence: 1,
                cluster_id,
                timeout_ms: 4000,
                ..pb::PutEntryRequest::default()
            };
            client.put_entry(request).await
        })
    });
    cluster.eventually("the entry is sent on", SOON, |cluster| {
        let log = cluster.log(follower, Process::Raft);
        log.contains("REDIRECTING put_entry").then_some(())
    });
    cluster.kill(leader);
    let refused = cluster.block_on(sent).unwrap().unwrap_err();
    assert_eq!(kind(&refused), ErrorKind::OutcomeUnknown, "{refused}");
    assert_eq!(
        refused.code(),
        tonic::Code::Unknown,
        "nobody repeats it by himself"
    );
}

/// A sequence too far above the lowest open one would make the session forget that one (rule: window of a
/// session).
#[test]
fn a_sequence_beyond_the_window_is_refused_before_it_is_appended() {
    let cluster = Cluster::started(3, 3);
    let request = pb::RegisterSessionRequest::default();
    let opened = cluster.block_on(cluster.client(1).register_session(request));
    let pb::RegisterSessionReply {
        session,
        cluster_id,
        ..
    } = opened.unwrap().into_inner();
    let put = |sequence, acked_below| {
        let request = pb::PutEntryRequest {
            entry: "INCR counter".into(),
            session,
            sequence,
            acked_below,
            cluster_id: cluster_id.clone(),
            ..pb::PutEntryRequest::default()
        };
        cluster.block_on(cluster.client(1).put_entry(request))
    };
    let refused = put(257, 1).unwrap_err();
    assert_eq!(kind(&refused), ErrorKind::SessionWindow, "{refused}");
    assert_eq!(put(256, 1).unwrap().into_inner().data, "1");
    assert_eq!(put(1, 1).unwrap().into_inner().data, "2", "it still runs");
}

fn ready(cluster: &Cluster, node: usize) -> String {
    http_of(cluster, node, "GET /readyz")
}

/// The leader knows itself as the leader for a while, and still serves nobody.
#[test]
fn ready_means_that_requests_are_served() {
    let cluster = Cluster::started(3, 3);
    let leader = cluster.wait_for_voters(3, SOON);
    for node in cluster.numbers() {
        cluster.eventually("all are ready", SOON, |cluster| {
            ready(cluster, node).contains("200 OK").then_some(())
        });
    }
    for node in cluster.numbers().filter(|node| *node != leader) {
        cluster.signal(node, Signal::STOP);
    }
    let page = ready(&cluster, leader);
    assert!(page.contains("503"), "{page}");
    let told = ["majority", "no leader is known", "voters did not confirm"];
    assert!(told.iter().any(|told| page.contains(told)), "{page}");
    for node in cluster.numbers().filter(|node| *node != leader) {
        cluster.signal(node, Signal::CONT);
    }
}

/// One entry is enough to make every read at that node time out.
#[test]
fn a_node_is_not_ready_while_an_entry_waits_too_long_for_its_state_machine() {
    let cluster = Cluster::with_steady_leader();
    let leader = cluster.wait_for_voters(3, SOON);
    let follower = leader % 3 + 1;
    cluster.wait_for_state_machine(follower, SOON);
    for (signal, words) in [(Signal::STOP, "behind the log"), (Signal::CONT, "200 OK")] {
        cluster.signal_process(follower, Process::StateMachine, signal);
        cluster.put(leader, "PUT k v").unwrap();
        cluster.eventually(words, SOON, |cluster| {
            ready(cluster, follower).contains(words).then_some(())
        });
    }
}

/// An operator who restarts the nodes one by one waits for `/readyz` each time. A node that has missed entries must not be ready just
/// because its state machine has applied all that its own log has.
#[test]
fn a_node_is_not_ready_while_it_fetches_the_entries_that_it_has_missed() {
    let mut cluster = Cluster::new(3);
    cluster.set("LEEKY_MAX_BATCH_ENTRIES", "2");
    cluster.set("LEEKY_MAX_INFLIGHT_BATCHES", "1");
    let mut cluster = cluster.running(3);
    let leader = cluster.wait_for_voters(3, SOON);
    let follower = leader % 3 + 1;
    cluster.kill(follower);
    let put = |_| cluster.put(leader, "PUT k v").unwrap().index;
    let last = (0..100).map(put).max().unwrap();
    let slow_sync = tests::compile_for_preload("daemons/slow_sync.c", &cluster.folder());
    cluster.set_for(follower, "LD_PRELOAD", slow_sync.to_str().unwrap());
    cluster.start(follower);
    let status = cluster.eventually("it is ready", 3 * SOON, |cluster| {
        cluster.status(follower)?;
        ready(cluster, follower).find("200 OK")?;
        cluster.status(follower)
    });
    assert!(status.commit_index >= last, "{}", status.commit_index);
}

/// What lies ahead of the whole cluster's log was never told out of it. A node that is only behind waits.
#[test]
fn a_watch_from_an_index_that_the_cluster_does_not_have_is_refused() {
    let cluster = Cluster::started(3, 3);
    let leader = cluster.wait_for_voters(3, SOON);
    let follower = cluster.numbers().find(|node| *node != leader).unwrap();
    let watch = |node: usize, from_index: u64| {
        let request = pb::WatchRequest {
            query: "WATCH k".into(),
            from_index,
            ..pb::WatchRequest::default()
        };
        let mut client = cluster.client(node);
        cluster.block_on(async move {
            Ok::<_, tonic::Status>(client.watch(request).await?.into_inner())
        })
    };
    let next = cluster.put(leader, "PUT k 1").unwrap().index + 1;
    for node in [leader, follower] {
        let refused = watch(node, next + 1000).unwrap_err();
        assert_eq!(kind(&refused), ErrorKind::Invalid, "{refused}");
        assert!(
            refused.message().contains("ahead of this cluster's log"),
            "{refused}"
        );
    }
    // The follower misses a few entries, and is asked for the one after them.
    cluster.signal(follower, Signal::STOP);
    let next = (0..20)
        .map(|number| {
            cluster
                .put(leader, &format!("PUT k {number}"))
                .unwrap()
                .index
                + 1
        })
        .max()
        .unwrap();
    cluster.signal(follower, Signal::CONT);
    let mut replies = watch(follower, next).unwrap();
    let put = cluster.put(leader, "PUT k last").unwrap().index;
    let told = cluster.block_on(async {
        loop {
            let reply = tokio::time::timeout(SOON, replies.message()).await.unwrap();
            let reply = reply.unwrap().unwrap();
            if !reply.events.is_empty() {
                return reply;
            }
        }
    });
    assert_eq!((told.index, &told.events[0][..]), (put, &b"PUT k last"[..]));
}

/// A node was killed this very moment: the others have heard it just before, and a new leader has heard nobody
/// yet.
#[test]
fn status_counts_nobody_who_was_just_killed() {
    let mut cluster = Cluster::started(3, 3);
    let leader = cluster.wait_for_voters(3, SOON);
    let follower = cluster.numbers().find(|node| *node != leader).unwrap();
    for killed in [follower, leader] {
        cluster.kill(killed);
        let left: Vec<usize> = cluster.numbers().filter(|node| *node != killed).collect();
        cluster.wait_for_leader(&left, Some(killed), SOON);
        let told = cluster.says(&["status"]);
        assert!(told.contains("LOOK: 2 of 3 voters live"), "{told}");
        cluster.start(killed);
        cluster.wait_for_voters(3, SOON);
        cluster.eventually("it is told that it lives", SOON, |cluster| {
            let told = cluster.says(&["status"]);
            told.contains("OK: 3 of 3 voters live").then_some(())
        });
    }
}

/// Who watches the metrics hears what a person reads in `status`.
#[test]
fn a_dead_voter_is_an_alarm_in_the_metrics_of_each_node() {
    let mut cluster = Cluster::started(3, 3);
    let metric = |cluster: &Cluster, node: usize, name: &str| -> Option<u64> {
        let page = http_of(cluster, node, "GET /metrics");
        let mut lines = page.lines().filter_map(|line| line.split_once(' '));
        lines.find(|(found, _)| *found == name)?.1.parse().ok()
    };
    let wait_for = |cluster: &Cluster, node: usize, alarms: u64| {
        cluster.eventually(&format!("{alarms} alarms"), SOON, |cluster| {
            (metric(cluster, node, "leeky_raft_alarms")? == alarms).then_some(())
        });
    };
    for node in cluster.numbers() {
        wait_for(&cluster, node, 0);
    }
    for name in ["log_bytes", "max_log_bytes", "disk_free_bytes"] {
        let found = metric(&cluster, 1, &format!("leeky_raft_{name}"));
        assert!(found.is_some_and(|bytes| bytes > 0), "{name}: {found:?}");
    }
    let leader = cluster.wait_for_voters(3, SOON);
    let dead = cluster.numbers().find(|node| *node != leader).unwrap();
    cluster.kill(dead);
    for node in cluster.numbers().filter(|node| *node != dead) {
        wait_for(&cluster, node, 1);
    }
    cluster.eventually("status has one alarm", SOON, |cluster| {
        (cluster.says(&["status"]).matches("[ALARM]").count() == 1).then_some(())
    });
}

/// A machine is replaced by one of the same name and address, with an empty disk. What `status` says is to be
/// typed, and helps.
#[test]
fn who_replaces_a_machine_is_told_what_to_type() {
    let mut cluster = Cluster::started(3, 3);
    let leader = cluster.wait_for_voters(3, SOON);
    let replaced = cluster
        .numbers()
        .find(|node| ![1, leader].contains(node))
        .unwrap();
    cluster.kill(replaced);
    std::fs::remove_dir_all(&cluster.node(replaced).data).unwrap();
    cluster.start(replaced);
    let command = cluster.eventually("what to type", SOON, |cluster| {
        let told = cluster.says(&["status"]);
        let (_, command) = told.split_once("take the old one out with raft-client ")?;
        let command = command.lines().next()?.trim_end_matches('.');
        Some(command.to_owned())
    });
    let words: Vec<&str> = command.split(' ').collect();
    assert_eq!(words[0], "leave", "{command}");
    cluster.eventually("the old one is out", SOON, |cluster| {
        cluster.raft_client(&words).status.success().then_some(())
    });
    cluster.eventually("nothing is left of it", SOON, |cluster| {
        let told = cluster.says(&["status"]);
        let is_well =
            told.contains("OK: 3 of 3 voters live") && !told.contains("raft-client leave");
        is_well.then_some(())
    });
}
