//! Tests the library with fake nodes that hang, break connections, redirect, or belong to another cluster.

use std::assert_matches;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use crate::fake::{
    self, Fake, NO_HOST, OTHER_CLUSTER, Step, black_hole, client, client_of, nobody, not_leader,
    notices_of, reference, refusal,
};
use bytes::Bytes;
use raft_client::{Client, ClientError, Notice};
use tonic::Status;
use wire::calls::{Calls, REQUESTS_MAX, TOO_LARGE_FOR_STREAM};
use wire::raft::raft_client::RaftClient;
use wire::raft::{
    ErrorKind, NodeReference, NodeStatus, PutEntryRequest, QueryRequest, ResultKind, StatusReply,
    TokensRequest,
};

const ENTRY: Bytes = Bytes::from_static(b"PUT k v");

#[tokio::test]
async fn one_session_and_ascending_sequences() {
    let node = Fake::start().await;
    let mut client = client(&[&node], 5000);
    for _ in 0..3 {
        assert_eq!(client.put_entry(ENTRY).await.unwrap().data, "done");
    }
    assert_eq!(node.sessions(), [(41, 1), (41, 2), (41, 3)]);
    let puts = node.node.puts.lock().unwrap();
    assert!(
        puts.iter()
            .all(|put| put.acked_below == put.sequence && put.forwarded == 0)
    );
    assert!(
        puts.iter()
            .all(|put| put.cluster_id == fake::CLUSTER.as_slice())
    );
    assert!(puts.iter().all(|put| (1..5000).contains(&put.timeout_ms)));
}

#[tokio::test]
async fn a_retry_keeps_session_and_sequence_whatever_went_wrong() {
    let node = Fake::start().await;
    node.will_refuse(ErrorKind::OutcomeUnknown, "stepped down")
        .will(Step::Refuse(Status::unavailable("the connection broke")))
        .will_refuse(ErrorKind::NoQuorum, "no majority")
        .will_refuse(ErrorKind::NoLeader, "no leader")
        .will_refuse(ErrorKind::StateMachineDown, "down");
    let mut client = client(&[&node], 5000);
    assert_eq!(
        client.put_entry(ENTRY).await.unwrap().kind(),
        ResultKind::Ok
    );
    assert_eq!(node.sessions(), [(41, 1); 6]);
    client.put_entry(ENTRY).await.unwrap();
    assert_eq!(node.sessions().last(), Some(&(41, 2)));
}

#[tokio::test]
async fn a_node_that_hangs_leaves_time_for_another() {
    let (hanging, well) = (Fake::start().await, Fake::start().await);
    hanging.will(Step::Hang);
    let mut client = client(&[&hanging, &well], 5000);
    let begun = Instant::now();
    client.put_entry(ENTRY).await.unwrap();
    assert!(
        begun.elapsed() < Duration::from_secs(4),
        "{:?}",
        begun.elapsed()
    );
    assert_eq!(hanging.sessions(), [(41, 1)]);
    assert_eq!(
        well.sessions(),
        [(41, 1)],
        "the same session at the other node"
    );
}

#[tokio::test]
async fn a_slow_query_gets_more_time_when_all_nodes_have_had_a_short_attempt() {
    let nodes = [Fake::start().await, Fake::start().await];
    for node in &nodes {
        node.will(Step::RefuseLate(refusal(
            ErrorKind::StateMachineDown,
            "late",
        )));
    }
    let mut client = client(&[&nodes[0], &nodes[1]], 60_000);
    client.query("report".into(), false).await.unwrap();
    let queries = nodes
        .each_ref()
        .map(|it| it.node.queries.lock().unwrap().clone());
    assert!(queries.iter().all(|it| it[0].timeout_ms < 2000));
    assert!(queries.concat().iter().any(|it| it.timeout_ms > 10_000));
}

/// On a slow link a large answer or entry takes longer than one attempt. Another node may refuse at once all the time.
#[tokio::test]
async fn the_next_attempt_at_a_node_that_was_silent_gets_twice_the_time() {
    let (slow, refusing) = (Fake::start().await, Fake::start().await);
    (0..100).for_each(|_| _ = refusing.will_refuse(ErrorKind::NoLeader, "no leader"));
    let mut client = client(&[&slow, &refusing], 60_000);
    slow.will(Step::Hang);
    client.query("report".into(), false).await.unwrap();
    slow.will(Step::Hang);
    client.put_entry(ENTRY).await.unwrap();

    let queries = slow.node.queries.lock().unwrap();
    let puts = slow.node.puts.lock().unwrap();
    let times = queries.iter().map(|it| it.timeout_ms);
    let times = times.chain(puts.iter().map(|it| it.timeout_ms));
    assert_eq!(
        Vec::from_iter(times.map(|it| it.div_ceil(1000))),
        [2, 4, 2, 4]
    );
}

/// Each call has time for only one node, as the renewals of a short lock have.
#[tokio::test]
async fn the_next_call_does_not_begin_at_nodes_that_hang() {
    let nodes = [Fake::start().await, Fake::start().await];
    let well = Fake::start().await;
    let client = client(&[&nodes[0], &nodes[1], &well], 1000);
    for node in &nodes {
        (0..100).for_each(|_| _ = node.will(Step::Hang));
    }
    // Three calls are enough, unless the machine is busy.
    for _ in 0..20 {
        // As in a server, which makes a clone for each request.
        if client.clone().put_entry(ENTRY).await.is_ok() {
            break;
        }
    }
    assert!(!well.entries().is_empty());
}

#[tokio::test]
async fn queries_do_not_return_to_a_leader_that_hangs() {
    let (leader, follower) = (Fake::start().await, Fake::start().await);
    *follower.node.leader.lock().unwrap() = Some(leader.reference("anna"));
    leader.will(Step::Hang);
    let mut client = client(&[&leader, &follower], 20_000);
    for _ in 0..50 {
        client.query(ENTRY, false).await.unwrap();
    }
    assert_eq!(leader.node.queries.lock().unwrap().len(), 1);
}

#[tokio::test]
async fn registering_may_be_repeated_freely_and_leaves_no_doubt() {
    let node = Fake::start().await;
    let unknown = || Step::Refuse(refusal(ErrorKind::OutcomeUnknown, "no majority confirmed"));
    node.node.registrations.lock().unwrap().push_back(unknown());
    let mut first = client(&[&node], 5000);
    first.put_entry(ENTRY).await.unwrap();
    assert_eq!(node.sessions(), [(41, 1)]);

    node.node
        .registrations
        .lock()
        .unwrap()
        .extend((0..100).map(|_| unknown()));
    let error = client(&[&node], 1000).put_entry(ENTRY).await.unwrap_err();
    // The client must not report a missing majority when the node was only silent.
    assert!(matches!(error, ClientError::TimedOut(_)), "{error}");
    assert_eq!(node.sessions().len(), 1, "no entry left");
}

#[tokio::test]
async fn only_a_change_of_the_join_tokens_leaves_doubt() {
    for (revoked, has_doubt) in [("", false), ("01010101", true)] {
        let node = Fake::start().await;
        // A revocation that has worked is refused when it is repeated.
        node.will_refuse(ErrorKind::OutcomeUnknown, "stepped down")
            .will_refuse(ErrorKind::Invalid, "there is no such token");
        let request = TokensRequest {
            revoked: revoked.into(),
            ..TokensRequest::default()
        };
        let error = client(&[&node], 5000).tokens(request).await.unwrap_err();
        let is_unknown = matches!(error, ClientError::OutcomeUnknown(_));
        assert_eq!(is_unknown, has_doubt, "{error}");
    }
}

#[tokio::test]
async fn once_there_is_doubt_nothing_but_an_answer_ends_it() {
    for doubtful in [
        Step::Refuse(refusal(ErrorKind::OutcomeUnknown, "stepped down")),
        Step::Refuse(Status::internal("broken")),
        Step::Hang,
    ] {
        let node = Fake::start().await;
        node.will(doubtful);
        // A later answer "nothing was appended" does not clear up the first attempt.
        node.will_keep_refusing(ErrorKind::NoLeader, "no leader");
        let error = client(&[&node], 2500).put_entry(ENTRY).await.unwrap_err();
        assert!(matches!(error, ClientError::OutcomeUnknown(_)), "{error}");
    }
    let node = Fake::start().await;
    node.will_refuse(ErrorKind::OutcomeUnknown, "stepped down")
        .will_refuse(ErrorKind::SessionExpired, "gone");
    let error = client(&[&node], 1000).put_entry(ENTRY).await.unwrap_err();
    assert!(matches!(error, ClientError::OutcomeUnknown(_)), "{error}");
}

#[tokio::test]
async fn a_kind_that_promises_nothing_was_appended_is_reported_as_it_is() {
    use ErrorKind::*;
    type Check = fn(&ClientError) -> bool;
    let cases: [(ErrorKind, bool, Check); 8] = [
        (NoLeader, true, |error| {
            matches!(error, ClientError::NoLeader(_))
        }),
        (TooLarge, false, |error| {
            matches!(error, ClientError::TooLarge(_))
        }),
        (Overloaded, true, |error| {
            matches!(error, ClientError::Overloaded(_))
        }),
        (SessionExpired, false, |error| {
            matches!(error, ClientError::SessionExpired(_))
        }),
        (NoCluster, true, |error| {
            matches!(error, ClientError::NoCluster(_))
        }),
        (Founding, true, |error| {
            matches!(error, ClientError::NoCluster(_))
        }),
        (LogFull, false, |error| {
            matches!(error, ClientError::LogFull(_))
        }),
        (Invalid, false, |error| {
            matches!(error, ClientError::Invalid(_))
        }),
    ];
    for (kind, again, check) in cases {
        let node = Fake::start().await;
        node.will_keep_refusing(kind, "the daemon's sentence.");
        let error = client(&[&node], 2000).put_entry(ENTRY).await.unwrap_err();
        assert!(check(&error), "{kind:?}: {error}");
        assert!(
            error.to_string().contains("the daemon's sentence"),
            "{error}"
        );
        assert_eq!(node.sessions().len() > 1, again, "{kind:?}");
    }
}

#[tokio::test]
async fn a_query_fails_with_what_the_nodes_say() {
    for (kind, number) in [(ErrorKind::NoQuorum, 5), (ErrorKind::StateMachineDown, 12)] {
        let node = Fake::start().await;
        node.will_keep_refusing(kind, "so it is");
        let error = client(&[&node], 1000)
            .query(ENTRY, false)
            .await
            .unwrap_err();
        assert_eq!(error.exit_code().number(), number, "{error}");
    }
}

fn overloaded(retry_after_ms: u64) -> Status {
    let detail = wire::raft::ErrorDetail {
        kind: ErrorKind::Overloaded.into(),
        retry_after_ms,
        ..Default::default()
    };
    wire::status::kind_status("too much is waiting", detail)
}

#[tokio::test]
async fn overload_is_waited_out_as_long_as_the_node_asks() {
    let node = Fake::start().await;
    node.will(Step::Refuse(overloaded(300)));
    let begun = Instant::now();
    client(&[&node], 5000).put_entry(ENTRY).await.unwrap();
    assert!(begun.elapsed() >= Duration::from_millis(300));
    assert_eq!(node.sessions(), [(41, 1), (41, 1)]);
}

#[tokio::test]
async fn the_leader_is_followed_and_announced_once() {
    let (follower, leader) = (Fake::start().await, Fake::start().await);
    for _ in 0..3 {
        follower.will(Step::Refuse(not_leader(leader.reference("leader"))));
    }
    let mut client = client(&[&follower], 5000);
    let notices = notices_of(&mut client);
    client.put_entry(ENTRY).await.unwrap();
    client.put_entry(ENTRY).await.unwrap();
    assert_eq!(follower.sessions(), [(41, 1)]);
    assert_eq!(leader.sessions(), [(41, 1), (41, 2)]);
    let redirect = Notice::Redirect {
        name: "leader".to_owned(),
        address: leader.address,
    };
    assert_eq!(*notices.lock().unwrap(), [redirect]);
}

#[tokio::test]
async fn a_leader_out_of_reach_leaves_the_endpoint_to_forward() {
    let node = Fake::start().await;
    node.will(Step::Refuse(not_leader(reference("leader", nobody()))));
    let mut client = client(&[&node], 5000);
    let notices = notices_of(&mut client);
    client.put_entry(ENTRY).await.unwrap();
    assert_eq!(node.sessions(), [(41, 1), (41, 1)]);
    assert!(notices.lock().unwrap().is_empty());
}

#[tokio::test]
async fn two_nodes_that_send_to_each_other_do_not_keep_us_busy() {
    let (one, two) = (Fake::start().await, Fake::start().await);
    for _ in 0..10_000 {
        one.will(Step::Refuse(not_leader(two.reference("two"))));
        two.will(Step::Refuse(not_leader(one.reference("one"))));
    }
    let mut client = client(&[&one, &two], 2000);
    let notices = notices_of(&mut client);
    let error = client.put_entry(ENTRY).await.unwrap_err();
    assert!(matches!(error, ClientError::NoLeader(_)), "{error}");
    assert_eq!(notices.lock().unwrap().len(), 1, "announced once");
    let attempts = one.sessions().len() + two.sessions().len();
    assert!(attempts < 150, "{attempts} attempts in 1.5 seconds");
}

/// A busy node may not answer a hurried attempt, and then nobody knows whether the entry was written.
#[tokio::test]
async fn the_last_round_of_a_write_has_time_for_an_answer() {
    let node = Fake::start().await;
    // A third round would have 400 ms at most.
    let refused = || Step::Refuse(overloaded(800));
    node.will(refused()).will(refused());
    let error = client(&[&node], 2000).put_entry(ENTRY).await.unwrap_err();
    assert!(matches!(error, ClientError::Overloaded(_)), "{error}");
}

#[tokio::test]
async fn the_leader_named_in_a_reply_is_used_without_being_waited_for() {
    let (follower, leader) = (Fake::start().await, Fake::start().await);
    *follower.node.leader.lock().unwrap() = Some(leader.reference("leader"));
    *leader.node.leader.lock().unwrap() = Some(leader.reference("leader"));
    let mut client = client(&[&follower], 5000);
    let notices = notices_of(&mut client);
    let deadline = Instant::now() + Duration::from_secs(5);
    while leader.sessions().is_empty() {
        assert!(Instant::now() < deadline, "the leader was never used");
        client.put_entry(ENTRY).await.unwrap();
    }
    assert!(notices.lock().unwrap().is_empty(), "this is no redirect");
    drop(leader);
    // The leader has stopped, so the next entry goes through the endpoint again.
    *follower.node.leader.lock().unwrap() = None;
    client.put_entry(ENTRY).await.unwrap();
}

#[tokio::test]
async fn the_first_cluster_is_pinned_and_another_refused() {
    let node = Fake::start().await;
    node.will(Step::Say(ResultKind::Ok, b"v"))
        .will(Step::SayFrom(OTHER_CLUSTER));
    let mut client = client(&[&node], 5000);
    client.query(ENTRY, false).await.unwrap();
    let error = client.query(ENTRY, false).await.unwrap_err();
    assert!(matches!(error, ClientError::OtherCluster(_)), "{error}");
    let told = error.to_string();
    assert!(
        told.contains("c1c1c1c1") && told.contains("c2c2c2c2"),
        "{told}"
    );
    let asked = node.node.queries.lock().unwrap();
    assert_eq!(
        (asked[0].cluster_id.len(), &asked[1].cluster_id[..]),
        (0, &fake::CLUSTER[..])
    );
}

#[tokio::test]
async fn the_client_goes_on_if_another_cluster_has_taken_the_address_of_its_leader() {
    let (endpoint, leader) = (Fake::start().await, Fake::start().await);
    endpoint.will(Step::Refuse(not_leader(leader.reference("leader"))));
    let mut client = client(&[&endpoint], 5000);
    client.put_entry(ENTRY).await.unwrap();
    leader.will_keep_refusing(ErrorKind::OtherCluster, "not ours");
    client.put_entry(ENTRY).await.unwrap();
    client.put_entry(ENTRY).await.unwrap();
    assert_eq!((endpoint.entries().len(), leader.entries().len()), (3, 2));
}

#[tokio::test]
async fn status_does_not_describe_the_cluster_that_has_taken_the_address_of_a_dead_node() {
    let (ours, other) = (Fake::start().await, Fake::start().await);
    for (fake, name, cluster, term, member) in [
        (&ours, "ours", fake::CLUSTER, 1, other.reference("dead")),
        (
            &other,
            "foreign",
            OTHER_CLUSTER,
            9,
            reference("second-foreign", nobody()),
        ),
    ] {
        let mut status = fake.node.status.lock().unwrap();
        (status.cluster_id, status.term) = (cluster.to_vec().into(), term);
        status.node = Some(fake.reference(name));
        status.leader = status.node.clone();
        status.recovered = "long ago".to_owned();
        status.nodes = vec![NodeStatus {
            node: Some(member),
            ..Default::default()
        }];
    }
    let survey = client(&[&ours], 5000).status().await.unwrap();
    assert_eq!(survey.leader, "ours");
    assert_eq!(survey.nodes.len(), 2, "{survey:?}");
    let dead = survey.nodes.iter().find(|it| it.node == "dead").unwrap();
    assert!(dead.health.contains("another cluster"), "{dead:?}");
}

#[tokio::test]
async fn an_error_of_another_cluster_is_refused_too() {
    let (ours, other) = (Fake::start().await, Fake::start().await);
    ours.will(Step::Say(ResultKind::Ok, b"v"))
        .will(Step::Refuse(Status::unavailable("broken")));
    let detail = wire::raft::ErrorDetail {
        kind: ErrorKind::NoLeader.into(),
        cluster_id: Bytes::copy_from_slice(&OTHER_CLUSTER),
        ..Default::default()
    };
    other.will(Step::Refuse(wire::status::kind_status("no leader", detail)));
    let mut client = client(&[&ours, &other], 5000);
    client.query(ENTRY, false).await.unwrap();
    let error = client.query(ENTRY, false).await.unwrap_err();
    assert!(matches!(error, ClientError::OtherCluster(_)), "{error}");
}

#[tokio::test]
async fn dead_addresses_and_names_cost_little() {
    let node = Fake::start().await;
    let (hole, _kept) = black_hole().await;
    let endpoints = format!("{hole},{},{NO_HOST},{}", nobody(), node.address);
    let begun = Instant::now();
    client_of(&endpoints, 5000).put_entry(ENTRY).await.unwrap();
    assert!(
        begun.elapsed() < Duration::from_secs(3),
        "{:?}",
        begun.elapsed()
    );
}

/// To the client, a node that is far away looks like one that is gone.
#[tokio::test]
async fn a_connection_gets_more_time_while_no_node_accepts_one() {
    let (hole, _kept) = black_hole().await;
    let endpoints = format!("{hole},{}", nobody());
    let error = client_of(&endpoints, 60_000).status().await.unwrap_err();
    assert!(error.to_string().contains("within 1200 ms"), "{error}");

    // A client keeps what its requests have learnt. Otherwise this status would have no time for its third attempt.
    let mut client = client_of(&endpoints, 2000);
    client.query(ENTRY, false).await.unwrap_err();
    let error = client.status().await.unwrap_err();
    assert!(error.to_string().contains("within 1200 ms"), "{error}");
}

#[tokio::test]
async fn many_dead_addresses_share_the_time() {
    let mut holes = Vec::new();
    for _ in 0..8 {
        holes.push(black_hole().await);
    }
    let node = Fake::start().await;
    let mut endpoints: Vec<String> = holes.iter().map(|(hole, _)| hole.to_string()).collect();
    endpoints.push(node.address.to_string());
    client_of(&endpoints.join(","), 2000)
        .put_entry(ENTRY)
        .await
        .unwrap();
}

#[tokio::test]
async fn an_entry_that_never_left_was_not_written() {
    let node = Fake::start().await;
    let mut client = client(&[&node], 3000);
    client.put_entry(ENTRY).await.unwrap();
    drop(node);
    // Wait until the client has noticed that the connection ended.
    tokio::time::sleep(Duration::from_millis(200)).await;
    let error = client.put_entry(ENTRY).await.unwrap_err();
    assert!(
        matches!(error, ClientError::NoNodeAnswered { .. }),
        "{error}"
    );
}

#[tokio::test]
async fn nobody_there_is_told_with_every_reason_before_the_time_is_up() {
    let (one, two) = (nobody(), nobody());
    let begun = Instant::now();
    let error = client_of(&format!("{one},{two}"), 5000)
        .put_entry(ENTRY)
        .await
        .unwrap_err();
    let expected = format!(
        "No node answered at {one} (refused), {two} (refused). Start a node, or name others: \
         --endpoints, RAFT_ENDPOINTS"
    );
    assert_eq!(error.to_string(), expected);
    assert!(begun.elapsed() < Duration::from_secs(3));
}

#[tokio::test]
async fn a_daemon_that_is_just_starting_is_waited_for() {
    let address = nobody();
    let call =
        tokio::spawn(async move { client_of(&address.to_string(), 5000).put_entry(ENTRY).await });
    tokio::time::sleep(Duration::from_millis(400)).await;
    let _node = Fake::start_at(address).await;
    call.await.unwrap().unwrap();
}

#[tokio::test]
async fn a_transfer_to_anyone_is_not_repeated_and_one_by_name_is() {
    let node = Fake::start().await;
    node.will(Step::Refuse(Status::internal("broken")));
    let error = client(&[&node], 2000)
        .transfer_leadership(None)
        .await
        .unwrap_err();
    assert!(matches!(error, ClientError::OutcomeUnknown(_)), "{error}");
    assert_eq!(node.node.transfers.lock().unwrap().len(), 1);
    node.will(Step::Refuse(Status::internal("broken")));
    let to = Some(Bytes::from_static(&[7; 16]));
    client(&[&node], 2000)
        .transfer_leadership(to)
        .await
        .unwrap();
    assert_eq!(node.node.transfers.lock().unwrap().len(), 3);
}

#[tokio::test]
async fn a_last_attempt_without_an_answer_does_not_hide_the_reason_of_the_node() {
    let node = Fake::start().await;
    node.will_refuse(ErrorKind::OutcomeUnknown, "bert is behind");
    node.will(Step::Hang);
    let to = Some(Bytes::from_static(&[7; 16]));
    let failed = client(&[&node], 3000).transfer_leadership(to).await;
    let said = failed.unwrap_err().to_string();
    assert!(said.contains("before that: bert is behind"), "{said}");
}

/// Rule: numbers of one cluster. The node that answers first may belong to the wrong cluster. So neither node
/// receives a request.
#[tokio::test]
async fn endpoints_of_two_clusters_are_refused_at_first_contact() {
    let (ours, other, waiting) = (
        Fake::start().await,
        Fake::start().await,
        Fake::start().await,
    );
    for (node, cluster) in [(&ours, fake::CLUSTER), (&other, OTHER_CLUSTER)] {
        node.node.status.lock().unwrap().cluster_id = Bytes::copy_from_slice(&cluster);
    }
    let nodes = [&ours, &waiting, &other];
    let errors = [
        client(&nodes, 5000).put_entry(ENTRY).await.unwrap_err(),
        client(&nodes, 5000).query(ENTRY, true).await.unwrap_err(),
        client(&nodes, 5000).leader().await.unwrap_err(),
        client(&nodes, 5000)
            .watch(ENTRY, 0)
            .next()
            .await
            .unwrap_err(),
    ];
    for error in errors {
        assert!(matches!(error, ClientError::OtherCluster(_)), "{error}");
        let told = error.to_string();
        for (node, cluster) in [(&ours, "c1c1c1c1"), (&other, "c2c2c2c2")] {
            assert!(
                told.contains(cluster) && told.contains(&node.address.to_string()),
                "{told}"
            );
        }
    }
    // Clones at the same time, and a further call of the same client.
    let mut one = client(&nodes, 5000);
    let mut two = one.clone();
    let (first, second) = tokio::join!(one.put_entry(ENTRY), two.put_entry(ENTRY));
    for end in [first, second, one.put_entry(ENTRY).await] {
        assert_matches!(end, Err(ClientError::OtherCluster(_)));
    }
    for node in nodes {
        assert_eq!(*node.node.registered.lock().unwrap(), 0);
        assert!(node.node.queries.lock().unwrap().is_empty());
    }
    // A node that waits for a cluster does not count.
    client(&[&ours, &waiting], 5000)
        .put_entry(ENTRY)
        .await
        .unwrap();
}

#[tokio::test]
async fn endpoints_that_are_far_away_are_compared_before_a_write() {
    let (ours, other) = (Fake::start().await, Fake::start().await);
    for (node, cluster) in [(&ours, fake::CLUSTER), (&other, OTHER_CLUSTER)] {
        node.node.status.lock().unwrap().cluster_id = Bytes::copy_from_slice(&cluster);
        let delays = [Duration::from_millis(600); 4];
        node.node.status_delays.lock().unwrap().extend(delays);
    }
    let end = client(&[&ours, &other], 5000).put_entry(ENTRY).await;
    assert_matches!(end, Err(ClientError::OtherCluster(_)));
    assert!(ours.entries().is_empty() && other.entries().is_empty());
}

/// The leader has heard a node just before that node was killed. An answer that is long on its way does not make that
/// contact one from after the refusal.
#[tokio::test]
async fn a_late_answer_of_the_leader_revives_nobody() {
    let leader = Fake::start().await;
    let killed = reference("n2", nobody());
    let own = leader.reference("leader");
    let voter = |node: &NodeReference| NodeStatus {
        node: Some(node.clone()),
        standing: "voter".to_owned(),
        health: "alive".to_owned(),
        ..NodeStatus::default()
    };
    *leader.node.status.lock().unwrap() = StatusReply {
        nodes: vec![voter(&own), voter(&killed)],
        node: Some(own.clone()),
        leader: Some(own),
        cluster_id: Bytes::copy_from_slice(&fake::CLUSTER),
        term: 1,
        ..StatusReply::default()
    };
    *leader.node.heard.lock().unwrap() = Some(Instant::now());
    let delays = [Duration::ZERO, Duration::from_millis(200)];
    leader.node.status_delays.lock().unwrap().extend(delays);
    let survey = client(&[&leader], 5000).status().await.unwrap();
    assert_eq!((survey.verdict.living, survey.verdict.voters), (1, 2));
}

/// A program on the machine of a node needs no credential there, and the other nodes of a secure cluster refuse it. That
/// is not why its calls fail while there is no leader.
#[tokio::test]
async fn a_node_that_refuses_the_client_does_not_hide_what_another_says() {
    let (near, far) = (Fake::start().await, Fake::start().await);
    near.will_keep_refusing(ErrorKind::NoLeader, "no leader");
    far.will_keep_refusing(ErrorKind::Denied, "a stranger");
    let asked = client(&[&near, &far], 1000).query(ENTRY, false).await;
    let error = asked.unwrap_err();
    assert!(matches!(error, ClientError::NoLeader(_)), "{error}");
}

/// A node that is cut off from the others would keep an order until its time is up.
#[tokio::test]
async fn an_order_goes_to_an_endpoint_that_knows_a_leader() {
    let (cut_off, well) = (Fake::start().await, Fake::start().await);
    well.node.status.lock().unwrap().leader = Some(well.reference("leader"));
    let delay = Duration::from_millis(100);
    cut_off.node.status_delays.lock().unwrap().push_back(delay);
    let mut client = client(&[&cut_off, &well], 5000);
    client.leave(Bytes::from_static(&[7; 16])).await.unwrap();
    let orders = [&cut_off, &well].map(|it| it.node.left.lock().unwrap().len());
    assert_eq!(orders, [0, 1]);
}

/// The client waits only briefly for a dead endpoint, and asks it last.
#[tokio::test]
async fn a_silent_endpoint_costs_little_at_first_contact() {
    let (hanging, well) = (Fake::start().await, Fake::start().await);
    *hanging.node.statuses_left.lock().unwrap() = Some(0);
    hanging.will(Step::Hang);
    let (hole, _kept) = black_hole().await;
    let endpoints = format!("{hole},{},{}", hanging.address, well.address);
    let begun = Instant::now();
    client_of(&endpoints, 5000)
        .query(ENTRY, false)
        .await
        .unwrap();
    // A client that waited for the status of the hanging node would need at least this time.
    let took = begun.elapsed();
    assert!(took < Duration::from_secs(1), "{took:?}");
    assert_eq!(well.node.queries.lock().unwrap().len(), 1);
}

#[tokio::test]
async fn clones_ask_last_who_was_silent_at_first_contact() {
    let (hanging, well) = (Fake::start().await, Fake::start().await);
    *hanging.node.statuses_left.lock().unwrap() = Some(0);
    let client = client(&[&hanging, &well], 20_000);
    for _ in 0..2 {
        client.clone().query(ENTRY, false).await.unwrap();
    }
    assert_eq!(well.node.queries.lock().unwrap().len(), 2);
}

#[tokio::test]
async fn a_clone_begins_where_another_one_has_got_an_answer() {
    let (first, second) = (Fake::start().await, Fake::start().await);
    first.will_keep_refusing(ErrorKind::NoLeader, "this node is cut off");
    let client = client(&[&first, &second], 20_000);
    client.clone().query(ENTRY, false).await.unwrap();
    let asked = first.node.queries.lock().unwrap().len();
    client.clone().query(ENTRY, false).await.unwrap();
    assert_eq!(first.node.queries.lock().unwrap().len(), asked);
}

/// Rule: numbers of one cluster. A request with an index carries the cluster's id, even with a single endpoint.
#[tokio::test]
async fn an_index_goes_with_its_cluster() {
    let node = Fake::start().await;
    node.node.status.lock().unwrap().cluster_id = Bytes::copy_from_slice(&fake::CLUSTER);
    client(&[&node], 5000).skip(7).await.unwrap();
    assert_eq!(
        node.node.skips.lock().unwrap()[0].cluster_id,
        fake::CLUSTER.as_slice()
    );
    node.will_tell(vec![fake::told(7, &["x"])]);
    client(&[&node], 5000).watch(ENTRY, 7).next().await.unwrap();
    assert_eq!(
        node.node.watched.lock().unwrap()[0].cluster_id,
        fake::CLUSTER.as_slice()
    );
}

/// Puts as many entries at the same time, each by a clone of its own.
async fn put_together(client: &Client, callers: usize) {
    let mut calls = tokio::task::JoinSet::new();
    for _ in 0..callers {
        let mut client = client.clone();
        calls.spawn(async move { client.put_entry(ENTRY).await });
    }
    for end in calls.join_all().await {
        assert_eq!(end.unwrap().data, "done");
    }
}

#[tokio::test]
async fn clones_share_a_stream_and_as_few_sessions_as_they_can() {
    const CALLERS: usize = 600;
    let node = Fake::start().await;
    let client = client(&[&node], 5000);
    put_together(&client, CALLERS).await;
    assert_eq!(*node.node.streams.lock().unwrap(), 1);
    assert!(*node.node.registered.lock().unwrap() <= 3);
    let puts = node.node.puts.lock().unwrap();
    let numbers: BTreeSet<_> = puts.iter().map(|put| (put.session, put.sequence)).collect();
    assert_eq!((puts.len(), numbers.len()), (CALLERS, CALLERS));
    for put in puts.iter() {
        assert!(put.acked_below > 0 && put.acked_below <= put.sequence);
        assert!(put.sequence - put.acked_below < 256, "{put:?}");
    }
}

#[tokio::test]
async fn a_node_that_does_not_know_streams_gets_single_calls() {
    let node = Fake::start().await;
    *node.node.is_older.lock().unwrap() = true;
    let mut client = client(&[&node], 5000);
    put_together(&client, 20).await;
    client.query(ENTRY, false).await.unwrap();
    assert_eq!(
        (node.entries().len(), *node.node.streams.lock().unwrap()),
        (20, 0)
    );
}

#[tokio::test]
async fn when_the_stream_breaks_every_entry_is_sent_again_with_its_number() {
    let node = Fake::start().await;
    let mut client = client(&[&node], 5000);
    client.put_entry(ENTRY).await.unwrap();
    for _ in 0..19 {
        node.will(Step::Hang);
    }
    node.will(Step::Refuse(Status::internal("it breaks")));
    put_together(&client, 20).await;
    let mut sent = BTreeMap::new();
    for (_, sequence) in node.sessions() {
        *sent.entry(sequence).or_insert(0) += 1;
    }
    let expected = (1..=21).map(|sequence| (sequence, if sequence == 1 { 1 } else { 2 }));
    assert_eq!(sent, expected.collect());
    assert_eq!(*node.node.streams.lock().unwrap(), 2);
}

#[tokio::test]
async fn an_idle_session_that_has_ended_is_replaced() {
    let node = Fake::start().await;
    let mut client = client(&[&node], 5000);
    client.put_entry(ENTRY).await.unwrap();
    node.will_refuse(ErrorKind::SessionExpired, "idle");
    client.put_entry(ENTRY).await.unwrap();
    assert_eq!(node.sessions(), [(41, 1), (41, 2), (42, 1)]);
}

/// A program may give up many calls a second, and the sessions of a cluster are limited.
#[tokio::test]
async fn calls_that_are_given_up_share_a_session() {
    let node = Fake::start().await;
    let mut client = client(&[&node], 5000);
    for given_up in 1..=20 {
        node.will(Step::Hang);
        tokio::select! {
            end = client.put_entry(ENTRY) => panic!("{end:?}"),
            () = until(|| node.sessions().len() == given_up) => {}
        }
    }
    client.put_entry(ENTRY).await.unwrap();
    assert_eq!(node.sessions().last(), Some(&(41, 21)));
}

/// Waits for 5 seconds at most.
async fn until(is_so: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(5);
    while !is_so() {
        assert!(Instant::now() < deadline, "it never came about");
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn a_node_that_answers_nothing_is_not_asked_for_ever_more() {
    let node = Fake::start().await;
    let metrics = tokio::runtime::Handle::current().metrics();
    let before = metrics.num_alive_tasks();
    let client = client(&[&node], 1500);
    let steps = (0..2000).map(|_| Step::Hang);
    node.node.steps.lock().unwrap().extend(steps);
    let mut calls = tokio::task::JoinSet::new();
    for _ in 0..1500 {
        let mut client = client.clone();
        calls.spawn(async move { client.query(ENTRY, false).await });
    }
    let ends = calls.join_all().await;
    assert!(ends.iter().all(Result::is_err));
    assert_eq!(node.node.queries.lock().unwrap().len(), REQUESTS_MAX);
    drop(client);
    // The connection is a task, too, and it ends although the stream had no room for further requests.
    until(|| metrics.num_alive_tasks() <= before).await;
}

#[tokio::test]
async fn no_task_is_left_when_the_last_clone_is_dropped() {
    let node = Fake::start().await;
    let metrics = tokio::runtime::Handle::current().metrics();
    let before = metrics.num_alive_tasks();
    let client = client(&[&node], 5000);
    put_together(&client, 20).await;
    assert!(metrics.num_alive_tasks() > before, "the stream has one");
    drop(client);
    until(|| metrics.num_alive_tasks() <= before).await;
}

#[tokio::test]
async fn the_largest_answer_of_the_sdk_arrives_and_a_much_larger_one_leaves_doubt() {
    // It is too large for the stream, so it gets a call of its own.
    let entry = Bytes::from(vec![b'x'; 65 << 10]);
    let (node, zeros) = (Fake::start().await, &*vec![0; 81 << 20].leak());
    let mut client = client(&[&node], 120_000);
    // On a busy machine, the first attempts run out of time.
    for _ in 0..10 {
        node.will(Step::Say(ResultKind::Ok, &zeros[..64 << 20]));
    }
    assert_eq!(
        client.put_entry(entry.clone()).await.unwrap().data.len(),
        64 << 20
    );
    node.node.steps.lock().unwrap().clear();
    node.will(Step::Say(ResultKind::Ok, zeros))
        .will_refuse(ErrorKind::LogFull, "no retry");
    let error = client.put_entry(entry).await.unwrap_err();
    assert!(matches!(error, ClientError::OutcomeUnknown(_)), "{error}");
}

#[tokio::test]
async fn a_reply_that_is_too_large_for_the_stream_is_fetched_if_that_runs_no_entry_twice() {
    let node = Fake::start().await;
    let address = tonic::transport::Endpoint::new(format!("http://{}", node.address));
    let mut calls = Calls::new(RaftClient::new(address.unwrap().connect_lazy()));
    let too_large = || node.will_refuse(ErrorKind::OutcomeUnknown, TOO_LARGE_FOR_STREAM);
    let entry = |session| PutEntryRequest {
        session,
        ..PutEntryRequest::default()
    };
    too_large();
    calls.query(QueryRequest::default()).await.unwrap();
    too_large();
    calls.put_entry(entry(7)).await.unwrap();
    too_large();
    calls.put_entry(entry(0)).await.unwrap_err();
    too_large().will_refuse(ErrorKind::NoLeader, "not written");
    let status = calls.put_entry(entry(7)).await.unwrap_err();
    assert_eq!(status.message(), TOO_LARGE_FOR_STREAM);
    assert_eq!(node.entries().len(), 5);
}
