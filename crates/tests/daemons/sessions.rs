//! Sessions come to an end (rule: idle sessions), and leadership goes where a state machine answers.

use wire::raft::{self as pb, ErrorKind};

use crate::cluster::{Cluster, Process};
use crate::snapshots::{SOON, leader_of};

fn register(cluster: &Cluster, node: usize) -> u64 {
    let request = pb::RegisterSessionRequest::default();
    let reply = cluster.block_on(cluster.client(node).register_session(request));
    reply.unwrap().into_inner().session
}

fn increment(
    cluster: &Cluster,
    node: usize,
    session: u64,
    sequence: u64,
) -> Result<bytes::Bytes, tonic::Status> {
    put(cluster, node, (session, sequence, 0), "INCR counter")
}

fn put(
    cluster: &Cluster,
    node: usize,
    (session, sequence, acked_below): (u64, u64, u64),
    entry: &'static str,
) -> Result<bytes::Bytes, tonic::Status> {
    let request = pb::PutEntryRequest {
        entry: entry.into(),
        session,
        cluster_id: cluster.cluster_id(),
        sequence,
        acked_below,
        ..pb::PutEntryRequest::default()
    };
    let reply = cluster.block_on(cluster.client(node).put_entry(request));
    reply.map(|reply| reply.into_inner().data)
}

fn kind(status: &tonic::Status) -> ErrorKind {
    wire::status::detail_of(status).unwrap().kind()
}

/// Idle for longer than `SessionTimeout`: ended, by an entry in the log, so that a retry is refused and not
/// run again, here and on every node, after a restart of all too. What is used meanwhile stays.
#[test]
fn a_session_that_nobody_uses_ends_and_one_that_is_kept_alive_does_not() {
    let mut cluster = Cluster::new(3);
    cluster.set("LEEKY_SESSION_TIMEOUT", "2000");
    cluster.start_all();
    cluster.wait_for_voters(3, SOON);
    let leader = leader_of(&cluster);
    let (idle, used) = (register(&cluster, leader), register(&cluster, leader));
    assert_eq!(increment(&cluster, leader, idle, 1).unwrap(), "1");
    assert_eq!(increment(&cluster, leader, used, 1).unwrap(), "2");
    // An entry ends the session: the log grows by it, and by what keeps the other alive.
    let refused = cluster.eventually("the idle session ends", SOON, |cluster| {
        let request = pb::KeepAliveRequest {
            session: used,
            cluster_id: cluster.cluster_id(),
            ..pb::KeepAliveRequest::default()
        };
        cluster
            .block_on(cluster.client(leader).keep_alive(request))
            .unwrap();
        let before = cluster.log(leader, Process::Raft);
        if !before.contains("idle sessions are to end") {
            return None;
        }
        increment(cluster, leader, idle, 1).err()
    });
    assert_eq!(kind(&refused), ErrorKind::SessionExpired, "{refused}");
    assert_eq!(
        increment(&cluster, leader, used, 1).unwrap(),
        "2",
        "a retry"
    );
    cluster.kill_all();
    cluster.start_all();
    let leader = leader_of(&cluster);
    let refused = increment(&cluster, leader, idle, 1).unwrap_err();
    assert_eq!(kind(&refused), ErrorKind::SessionExpired, "{refused}");
    assert_eq!(increment(&cluster, leader, used, 2).unwrap(), "3");
}

/// Rule: one command for each number. Two processes count on in one session, as after a fork. The second one hears that its
/// write was not applied, also from a node that has its sessions from a snapshot, and writes again in a new session.
#[test]
fn two_processes_that_share_a_session_lose_no_write() {
    let mut cluster = Cluster::new(3);
    cluster.set("LEEKY_SNAPSHOT_ENTRIES", "20");
    cluster.start_all();
    cluster.wait_for_voters(3, SOON);
    let leader = leader_of(&cluster);
    cluster.eventually("all programs read hashes", SOON, |cluster| {
        (cluster.status(leader)?.log_format >= 7).then_some(())
    });
    let session = register(&cluster, leader);
    let write =
        |cluster: &Cluster, node, session, entry| put(cluster, node, (session, 1, 1), entry);
    assert_eq!(
        write(&cluster, leader, session, "INCR parent").unwrap(),
        "1"
    );
    let refused = write(&cluster, leader, session, "INCR child").unwrap_err();
    assert_eq!(kind(&refused), ErrorKind::SessionExpired, "{refused}");
    assert!(refused.message().contains("another command"), "{refused}");
    for _ in 0..50 {
        cluster.put(leader, "PUT a 1").unwrap();
    }
    cluster.eventually("all nodes have snapshots", SOON, |cluster| {
        let mut nodes = cluster.numbers();
        nodes
            .all(|node| {
                cluster
                    .status(node)
                    .is_some_and(|status| status.snapshot_index > session + 1)
            })
            .then_some(())
    });
    cluster.kill_all();
    cluster.start_all();
    let leader = leader_of(&cluster);
    let refused = write(&cluster, leader, session, "INCR child").unwrap_err();
    assert_eq!(kind(&refused), ErrorKind::SessionExpired, "{refused}");
    assert_eq!(
        write(&cluster, leader, session, "INCR parent").unwrap(),
        "1"
    );
    let new = register(&cluster, leader);
    assert_eq!(write(&cluster, leader, new, "INCR child").unwrap(), "1");
}

/// Rule: window of a session. A released program acknowledges nothing, and writes one entry after the other, at any node.
#[test]
fn a_session_whose_client_acknowledges_nothing_goes_on() {
    let cluster = Cluster::started(3, 3);
    let session = register(&cluster, 1);
    let write = |sequence| {
        let node = 1 + sequence as usize % 3;
        put(&cluster, node, (session, sequence, 1), "INCR counter")
    };
    for sequence in 1..=300 {
        assert_eq!(write(sequence).unwrap(), sequence.to_string());
    }
    // Number 301 is late. It may still run, so it is not pushed out.
    for sequence in 302..=556 {
        write(sequence).unwrap();
    }
    assert_eq!(kind(&write(557).unwrap_err()), ErrorKind::SessionWindow);
    assert_eq!(write(301).unwrap(), "556");
    assert_eq!(write(557).unwrap(), "557");
}

/// The leader decides about that, so a node may be asked whose own state machine is gone and knows no sessions.
#[test]
fn such_a_session_also_goes_on_at_a_node_without_a_state_machine() {
    let mut cluster = Cluster::started(3, 3);
    let leader = leader_of(&cluster);
    let asked = cluster.numbers().find(|node| *node != leader).unwrap();
    cluster.kill_process(asked, Process::StateMachine);
    let session = register(&cluster, asked);
    for sequence in 1..=300 {
        let written = put(&cluster, asked, (session, sequence, 1), "INCR counter");
        assert_eq!(written.unwrap(), sequence.to_string());
    }
}

/// A state machine that hangs takes the answers of its node with it. If that node leads, another one does
/// soon, and clients get theirs there.
#[test]
fn leadership_leaves_a_node_whose_state_machine_is_gone() {
    let mut cluster = Cluster::new(3);
    cluster.start_all();
    cluster.wait_for_voters(3, SOON);
    let leader = leader_of(&cluster);
    cluster.put(leader, "PUT a 1").unwrap();
    cluster.kill_process(leader, Process::StateMachine);
    let others: Vec<usize> = cluster.numbers().filter(|node| *node != leader).collect();
    let successor = cluster.wait_for_leader(&others, Some(leader), SOON);
    cluster.put(successor, "PUT a 2").unwrap();
    // It is a node of the cluster all the same, and level again when its state machine is back.
    let status = cluster.status(leader).unwrap();
    assert_eq!(status.role, "follower");
    cluster.start_process(leader, Process::StateMachine);
    let index = cluster.status(successor).unwrap().commit_index;
    cluster.wait_for_applied(&[leader], index, SOON);
    let log = cluster.log(leader, Process::Raft);
    assert!(log.contains("the heir was told"), "nobody was told");
}

/// A leader knows for up to one heartbeat that it has lost its majority, and only then steps down. `raft-client` must have the same exit
/// code before and after.
#[test]
fn without_a_majority_no_session_is_opened_and_no_entry_is_in_doubt() {
    let mut cluster = Cluster::new(3);
    cluster.start_all();
    let leader = cluster.wait_for_voters(3, SOON);
    for follower in cluster.numbers().filter(|node| *node != leader) {
        cluster.kill(follower);
    }
    let mut client = cluster.client(leader);
    cluster.eventually("the leader has stepped down", SOON, |cluster| {
        let request = pb::RegisterSessionRequest {
            timeout_ms: 50,
            ..Default::default()
        };
        let answer = cluster.block_on(client.register_session(request));
        let status = answer.unwrap_err();
        let (kind, said) = (wire::status::detail_of(&status)?.kind(), status.message());
        let has_stepped_down = said.contains("no leader is known");
        if has_stepped_down || said.contains("there is no majority") {
            assert_eq!(kind, ErrorKind::NoLeader, "{said}");
        }
        assert!(!said.contains("entry"), "{said}");
        has_stepped_down.then_some(())
    });
}
