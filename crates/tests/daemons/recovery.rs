//! Most machines are gone for good, and a new cluster begins with what is left (rules: recovery).

use std::fs;
use std::io::Write as _;
use std::process::{Command, Output, Stdio};

use raft_core::NodeId;
use raft_disk::retired;
use wire::raft::peer_client::PeerClient;
use wire::raft::{DiscoverRequest, ErrorKind, RecoverRequest, RecoverStep};
use wire::status::detail_of;

use crate::cluster::{Cluster, Process};
use crate::snapshots::{SOON, value, write};

/// What `raft-client` exits with when it recovers nothing.
const NO_RECOVERY: i32 = 24;

/// What `raft` exits with when the whole node is to be started again.
const START_AGAIN: i32 = 75;

fn recover(cluster: &Cluster, node: usize, more: &[&str]) -> Output {
    let endpoint = cluster.address(node).to_string();
    let words = ["--endpoints", &endpoint, "--timeout", "1s", "recover"];
    cluster.raft_client(&[&words[..], more].concat())
}

/// The sentence of a recovery that was refused.
fn refused(output: &Output) -> String {
    assert_eq!(output.status.code(), Some(NO_RECOVERY), "{output:?}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// The node has written its state down, ends, and is started again as `init.sh` does it.
fn start_again(cluster: &mut Cluster, node: usize) {
    let ended = cluster.exited(node, Process::Raft, SOON);
    assert_eq!(ended.code(), Some(START_AGAIN));
    cluster.kill(node);
    cluster.start(node);
    cluster.eventually("the new cluster has a leader", SOON, |cluster| {
        (cluster.status(node)?.role == "leader").then_some(())
    });
}

#[test]
fn a_lone_survivor_begins_a_new_cluster() {
    let mut cluster = Cluster::new(3);
    cluster.start_all();
    cluster.wait_for_voters(3, SOON);
    let before = cluster.status(1).unwrap().cluster_id;
    write(&cluster, 1, 0..20);
    let last = cluster.put(1, "PUT last one").unwrap().index;
    cluster.wait_for_applied(&[1, 2, 3], last, SOON);
    cluster.kill(3);
    let sentence = refused(&recover(&cluster, 1, &["--yes"]));
    assert!(
        sentence.contains("a majority of the voters can be reached"),
        "{sentence}"
    );

    cluster.kill(2);
    for gone in [2, 3] {
        fs::remove_dir_all(&cluster.node(gone).data).unwrap();
    }
    // Nobody says yes.
    let sentence = refused(&recover(&cluster, 1, &[]));
    assert!(sentence.contains("is not seen"), "{sentence}");
    assert!(sentence.contains("Nothing was changed"), "{sentence}");
    let done = recover(&cluster, 1, &["--yes"]);
    assert!(done.status.success(), "{done:?}");
    start_again(&mut cluster, 1);
    let now = cluster.status(1).unwrap();
    assert_ne!(now.cluster_id, before, "it is another cluster");
    assert!(now.last_index > last + (1 << 32), "no index is given twice");
    assert!(now.recovered.contains("not seen then"), "{}", now.recovered);
    for node in [2, 3] {
        cluster.start(node);
    }
    cluster.wait_for_voters(3, SOON * 2);
    for node in cluster.numbers() {
        assert_eq!(cluster.query(node, "GET last", false).unwrap().data, "one");
        assert_eq!(
            cluster.query(node, "GET key7", false).unwrap().data,
            value(7)
        );
    }
    cluster.put(3, "PUT after recovery").unwrap();
    assert!(cluster.status(1).unwrap().alarms.is_empty());
}

/// Starts three nodes, and kills two. Returns the first step of a recovery from node 1.
fn lose_majority(cluster: &mut Cluster) -> RecoverRequest {
    cluster.start_all();
    cluster.wait_for_voters(3, SOON);
    let last = cluster.put(1, "PUT last one").unwrap().index;
    cluster.wait_for_applied(&[1], last, SOON);
    let status = cluster.status(1).unwrap();
    cluster.kill(2);
    cluster.kill(3);
    RecoverRequest {
        step: RecoverStep::Promise.into(),
        cluster_id: status.cluster_id,
        successor: wire::id_bytes(7),
        source: status.node.unwrap().node_id,
        ..RecoverRequest::default()
    }
}

/// Rule: receipts.
#[test]
fn a_node_that_has_lost_data_does_not_return_from_a_withdrawn_recovery() {
    let mut cluster = Cluster::new(3);
    let promise = lose_majority(&mut cluster);
    let exchange_receipts = |cluster: &Cluster, told: Option<_>| {
        cluster.eventually("it answers a peer", SOON, |it| {
            let request = DiscoverRequest {
                told: told.clone(),
                ..DiscoverRequest::default()
            };
            let reply = it.block_on(PeerClient::new(it.channel(1)).discover(request));
            reply.ok()?.into_inner().receipts
        })
    };
    cluster.kill(1);
    let (image, mut newest) = (cluster.folder().join("image"), None);
    tests::copy(&cluster.data(1), &image);
    for _ in 0..2 {
        cluster.start(1);
        newest = Some(exchange_receipts(&cluster, None));
        cluster.kill(1);
    }
    fs::remove_dir_all(cluster.data(1)).unwrap();
    tests::copy(&image, &cluster.data(1));
    cluster.start(1);
    cluster.eventually("it promises", SOON, |it| {
        it.block_on(it.client(1).recover(promise.clone())).ok()
    });
    exchange_receipts(&cluster, newest);
    let said = String::from_utf8(recover(&cluster, 1, &["--withdraw"]).stderr).unwrap();
    assert!(said.contains("its disk has lost data"), "{said}");
    let ended = cluster.exited(1, Process::Raft, SOON);
    assert_eq!(ended.code(), Some(START_AGAIN));
}

#[test]
fn a_node_does_not_run_while_its_promise_may_not_be_durable() {
    let mut cluster = Cluster::new(3);
    let library = tests::compile_for_preload("defish/failing_sync.c", &cluster.folder());
    let failing = cluster.folder().join("failing");
    for (name, path) in [
        ("LD_PRELOAD", &library),
        ("SYNCS_FAIL_WHILE", &failing),
        ("SYNCS_FAIL_OF", &cluster.data(1)),
    ] {
        cluster.set_for(1, name, path.to_str().unwrap());
    }
    let promise = lose_majority(&mut cluster);
    fs::write(&failing, "").unwrap();
    cluster.eventually("it writes its promise", SOON, |it| {
        it.block_on(it.client(1).recover(promise.clone()))
            .unwrap_err();
        it.data(1).join("recovery").exists().then_some(())
    });
    assert!(!cluster.exited(1, Process::Raft, SOON).success());
    cluster.start_process(1, Process::Raft);
    assert!(!cluster.exited(1, Process::Raft, SOON).success());
    fs::remove_file(failing).unwrap();
    cluster.start_process(1, Process::Raft);
    cluster.eventually("it keeps its promise", SOON, |it| {
        it.status(1)?
            .alarms
            .concat()
            .find("keep its data directory")
    });
}

#[test]
fn after_an_interrupted_recovery_nobody_is_told_to_empty_its_source() {
    let mut cluster = Cluster::new(3);
    let promise = lose_majority(&mut cluster);
    cluster.eventually("it promises", SOON, |cluster| {
        let (mut client, promise) = (cluster.client(1), promise.clone());
        cluster
            .block_on(async move { client.recover(promise).await })
            .ok()
    });
    let alarms = cluster.status(1).unwrap().alarms.concat();
    assert!(alarms.contains("keep its data directory"), "{alarms}");
    let done = recover(&cluster, 1, &["--yes"]);
    assert!(done.status.success(), "{done:?}");
    start_again(&mut cluster, 1);
    assert_eq!(cluster.query(1, "GET last", false).unwrap().data, "one");
}

/// With what node 1 has left on its disk.
fn recover_stopped(cluster: &Cluster, more: &[&str]) -> Output {
    let data = cluster.node(1).data.display().to_string();
    recover(cluster, 1, &[&["--data", &data], more].concat())
}

/// Nobody runs any more, and one data directory is left.
#[test]
fn a_stopped_node_begins_a_new_cluster_with_its_directory() {
    let mut cluster = Cluster::new(3);
    cluster.start_all();
    cluster.wait_for_voters(3, SOON);
    let before = cluster.status(1).unwrap().cluster_id;
    let last = cluster.put(1, "PUT last one").unwrap().index;
    cluster.wait_for_applied(&[1, 2, 3], last, SOON);
    let sentence = refused(&recover_stopped(&cluster, &["--yes"]));
    assert!(sentence.contains("in use by"), "{sentence}");
    cluster.kill(1);
    let sentence = refused(&recover_stopped(&cluster, &["--yes"]));
    let helps = "once the node of this directory is started";
    assert!(sentence.contains(helps), "{sentence}");
    for gone in [2, 3] {
        cluster.kill(gone);
        fs::remove_dir_all(&cluster.node(gone).data).unwrap();
    }
    let sentence = refused(&recover_stopped(&cluster, &[]));
    for gone in ["n2", "n3"] {
        assert!(sentence.contains(gone), "{sentence}");
    }
    assert!(sentence.contains("Nothing was changed"), "{sentence}");
    for _ in 0..2 {
        let done = recover_stopped(&cluster, &["--yes"]);
        assert!(done.status.success(), "{done:?}");
    }
    cluster.start(1);
    start_again(&mut cluster, 1);
    let now = cluster.status(1).unwrap();
    assert_ne!(now.cluster_id, before, "it is another cluster");
    assert!(now.last_index > last + (1 << 32));
    assert!(now.recovered.contains("not seen then"), "{}", now.recovered);
    for node in [2, 3] {
        cluster.start(node);
    }
    cluster.wait_for_voters(3, SOON * 2);
    assert_eq!(cluster.query(3, "GET last", false).unwrap().data, "one");
}

#[test]
fn a_copy_of_a_running_node_begins_no_cluster() {
    let mut cluster = Cluster::new(3);
    lose_majority(&mut cluster);
    cluster.kill(1);
    let copy = cluster.folder().join("copy");
    tests::copy(&cluster.data(1), &copy);
    cluster.start(1);
    // The endpoint is another node, which is lost. The copy says where its original is.
    let from_copy = ["--data", copy.to_str().unwrap()];
    cluster.eventually("it is refused", SOON, |cluster| {
        refused(&recover(cluster, 2, &from_copy)).find("with the id of this directory runs")
    });
    // The directories of earlier versions do not say that.
    fs::remove_file(copy.join("raft/own-address")).unwrap();
    let said = refused(&recover(&cluster, 1, &from_copy));
    assert!(said.contains("with the id of this directory"), "{said}");
    let said = refused(&recover(&cluster, 2, &from_copy));
    assert!(said.contains("If this directory is a copy"), "{said}");
}

#[test]
fn a_recovery_from_a_node_that_has_left_warns_of_old_nodes() {
    let mut cluster = Cluster::started(5, 5);
    let leader = cluster.wait_for_voters(5, SOON);
    let gone = cluster.numbers().find(|node| *node != leader).unwrap();
    cluster.says(&["leave", &cluster.node(gone).name]);
    cluster.exited(gone, Process::Raft, SOON);
    cluster.numbers().for_each(|node| cluster.kill(node));
    for (node, has_left) in [(gone, true), (leader, false)] {
        let data = cluster.data(node).display().to_string();
        let said = refused(&recover(&cluster, node, &["--data", &data]));
        assert_eq!(said.contains("had left the cluster"), has_left, "{said}");
        // A node that was removed while it was off does not know that it has left.
        assert!(said.contains("in its `Introducers`"), "{said}");
    }
}

#[test]
fn nodes_that_return_while_the_person_is_asked_stop_the_recovery() {
    let mut cluster = Cluster::new(3);
    lose_majority(&mut cluster);
    cluster.kill(1);
    let said = cluster.folder().join("said");
    let mut command = Command::new(tests::program("raft-client"));
    command.args(["--endpoints", &cluster.endpoints(), "recover", "--data"]);
    command.arg(cluster.data(1)).stdin(Stdio::piped());
    command.stderr(fs::File::create(&said).unwrap());
    let mut asking = command.spawn().unwrap();
    let said = || fs::read_to_string(&said).unwrap();
    cluster.eventually("it asks", SOON, |_| said().find("Write yes"));
    cluster.start(2);
    cluster.start(3);
    cluster.wait_for_leader(&[2, 3], None, SOON);
    asking.stdin.take().unwrap().write_all(b"yes\n").unwrap();
    let code = asking.wait().unwrap().code();
    assert_eq!(code, Some(NO_RECOVERY), "{}", said());
    assert!(!cluster.data(1).join("recovery").exists());
}

#[test]
fn a_replaced_node_is_told_from_the_one_that_has_its_name_and_address() {
    let mut cluster = Cluster::new(3);
    lose_majority(&mut cluster);
    // It no longer leads, so the empty node cannot join.
    cluster.kill(1);
    fs::remove_dir_all(cluster.data(3)).unwrap();
    cluster.start(3);
    for (started, reason) in [
        (1, "belongs to no cluster"),
        (2, "another node is at its address"),
    ] {
        cluster.start(started);
        cluster.eventually(reason, 3 * SOON, |it| {
            let said = String::from_utf8(recover(it, 1, &["--withdraw"]).stderr).unwrap();
            said.lines()
                .find(|line| line.contains("n3 (id "))?
                .find(reason)
        });
    }
}

#[test]
fn a_withdrawal_and_a_second_recovery_say_why_they_do_nothing() {
    let mut cluster = Cluster::new(3);
    lose_majority(&mut cluster);
    let said = |it: &Cluster, flag| String::from_utf8(recover(it, 1, &[flag]).stderr).unwrap();
    let before = said(&cluster, "--withdraw");
    assert_eq!(before.matches("is not seen").count(), 2, "{before}");
    assert!(!before.contains("finished recovery"), "{before}");
    cluster.eventually("it recovers", SOON, |it| {
        recover(it, 1, &["--yes"]).status.success().then_some(())
    });
    start_again(&mut cluster, 1);
    for flag in ["--withdraw", "--yes"] {
        let after = said(&cluster, flag);
        assert!(after.contains("finished recovery"), "{after}");
    }
}

/// The node has given up its id, and what it had lies beside its new folders.
#[test]
fn folders_that_were_moved_aside_are_enough_for_a_new_cluster() {
    let mut cluster = Cluster::new(3);
    cluster.start_all();
    cluster.wait_for_voters(3, SOON);
    let last = cluster.put(1, "PUT last one").unwrap().index;
    cluster.wait_for_applied(&[1, 2, 3], last, SOON);
    let node = cluster.status(1).unwrap().node.unwrap();
    let node = NodeId(wire::id_from_bytes("node_id", &node.node_id).unwrap());
    cluster.kill_all();
    retired::write(&cluster.node(1).data, node).unwrap();
    cluster.start(1);
    cluster.eventually("it is a new node", SOON, |cluster| {
        cluster.status(1)?.cluster_id.is_empty().then_some(())
    });
    cluster.kill(1);
    let done = recover_stopped(&cluster, &["--yes"]);
    assert!(done.status.success(), "{done:?}");
    cluster.start(1);
    start_again(&mut cluster, 1);
    assert_eq!(cluster.query(1, "GET last", false).unwrap().data, "one");
}

/// Each of two survivors has its own person, and all that both of them need.
#[test]
fn of_two_who_recover_at_once_one_begins() {
    let mut cluster = Cluster::new(5);
    cluster.start_all();
    cluster.wait_for_voters(5, SOON * 2);
    let last = cluster.put(1, "PUT last one").unwrap().index;
    cluster.wait_for_applied(&[1, 2, 3, 4, 5], last, SOON);
    for node in [3, 4, 5] {
        cluster.kill(node);
    }
    let both = std::thread::scope(|scope| {
        let people = [1, 2].map(|node| {
            scope.spawn({
                let cluster = &cluster;
                move || (node, recover(cluster, node, &["--yes"]))
            })
        });
        people.map(|person| person.join().unwrap())
    });
    let (begun, other): (Vec<_>, Vec<_>) =
        both.iter().partition(|(_, output)| output.status.success());
    let (&[&(winner, _)], &[(loser, output)]) = (&begun[..], &other[..]) else {
        panic!("{both:?}");
    };
    refused(output);
    start_again(&mut cluster, winner);
    assert_eq!(
        cluster.query(winner, "GET last", false).unwrap().data,
        "one"
    );
    // It has promised itself, also when it starts again, and says what helps.
    for again in [false, true] {
        if again {
            cluster.kill(*loser);
            cluster.start(*loser);
        }
        let alarm = cluster.eventually("it says where it stands", SOON, |cluster| {
            let alarms = cluster.status(*loser)?.alarms;
            alarms
                .into_iter()
                .find(|alarm| alarm.contains("has promised itself"))
        });
        assert!(alarm.contains("an empty data directory"), "{alarm}");
        let status = cluster.put(*loser, "PUT lost write").unwrap_err();
        assert_eq!(detail_of(&status).unwrap().kind(), ErrorKind::NoLeader);
    }
    let sentence = refused(&recover(&cluster, *loser, &["--yes"]));
    assert!(sentence.contains("has promised itself"), "{sentence}");
    let sentence = refused(&recover(&cluster, *loser, &["--withdraw", "--yes"]));
    assert!(sentence.contains("exists"), "{sentence}");
    // As silent as while it begins the new cluster.
    cluster.kill(winner);
    let sentence = refused(&recover(&cluster, *loser, &["--withdraw"]));
    assert!(sentence.contains("may have begun"), "{sentence}");
    let done = recover(&cluster, *loser, &["--withdraw", "--yes"]);
    assert!(done.status.success(), "{done:?}");

    // The old cluster has a majority after all. Nobody who starts again is lost to it when the new one is back.
    let old = [*loser, 3, 4, 5];
    for node in [3, 4, 5] {
        cluster.start(node);
    }
    cluster.wait_for_leader(&old, None, SOON);
    cluster.start(winner);
    cluster.eventually("the new cluster has a leader", SOON, |cluster| {
        (cluster.status(winner)?.role == "leader").then_some(())
    });
    cluster.kill(5);
    cluster.start(5);
    cluster.eventually("it follows the old leader", SOON, |cluster| {
        cluster.status(5)?.leader
    });
    cluster.put(5, "PUT old one").unwrap();
}

/// Kills nodes 2 and 3, recovers with node 1, and waits until the two stand aside after their return.
fn recover_beside_nodes_that_return(cluster: &mut Cluster) {
    cluster.kill(2);
    cluster.kill(3);
    let done = recover(cluster, 1, &["--yes"]);
    assert!(done.status.success(), "{done:?}");
    start_again(cluster, 1);
    cluster.put(1, "PUT after recovery").unwrap();
    for old in [2, 3] {
        cluster.start(old);
    }
    for old in [2, 3] {
        let alarm = cluster.eventually("it says why it waits", SOON, |cluster| {
            let alarms = cluster.status(old)?.alarms;
            alarms
                .into_iter()
                .find(|alarm| alarm.contains("given up for lost"))
        });
        assert!(alarm.contains("an empty data directory"), "{alarm}");
        cluster.eventually("it speaks of no election", SOON, |cluster| {
            cluster
                .status(old)
                .filter(|it| it.not_serving.contains("because of a recovery"))
        });
    }
    let shown = cluster.says(&["status"]);
    assert!(shown.contains("given up for lost"), "{shown}");
    assert!(!shown.contains("alone as endpoints"), "{shown}");
}

#[test]
fn nodes_that_were_kept_against_one_recovery_stand_aside_for_the_next() {
    let mut cluster = Cluster::new(3);
    cluster.start_all();
    cluster.wait_for_voters(3, SOON);
    recover_beside_nodes_that_return(&mut cluster);
    cluster.kill(1);
    let done = recover(&cluster, 2, &["--withdraw", "--yes"]);
    assert!(done.status.success(), "{done:?}");
    cluster.wait_for_leader(&[2, 3], None, SOON);
    fs::remove_dir_all(&cluster.node(1).data).unwrap();
    cluster.start(1);
    let last = cluster.put(2, "PUT last one").unwrap().index;
    cluster.wait_for_applied(&[1, 2, 3], last, SOON * 2);
    recover_beside_nodes_that_return(&mut cluster);
}

#[test]
fn a_withdrawal_holds_against_a_cluster_that_came_of_the_withdrawn_one() {
    let mut cluster = Cluster::new(3);
    cluster.start_all();
    cluster.wait_for_voters(3, SOON);
    recover_beside_nodes_that_return(&mut cluster);
    // Node 1 begins a third cluster, after its second one has lost the majority.
    let joined = [cluster.add(), cluster.add()];
    joined.iter().for_each(|it| cluster.start(*it));
    cluster.eventually("the new nodes vote", SOON * 2, |cluster| {
        let status = cluster.status(1).filter(|it| !it.joint)?;
        let voters = status.nodes.iter().filter(|it| it.standing == "voter");
        (voters.count() == 3).then_some(())
    });
    joined.iter().for_each(|it| cluster.kill(*it));
    let done = recover(&cluster, 1, &["--yes"]);
    assert!(done.status.success(), "{done:?}");
    start_again(&mut cluster, 1);

    cluster.kill(1);
    let done = recover(&cluster, 2, &["--withdraw", "--yes"]);
    assert!(done.status.success(), "{done:?}");
    cluster.kill_all();
    cluster.start(1);
    cluster.wait_for_leader(&[1], None, SOON);
    [2, 3].into_iter().for_each(|it| cluster.start(it));
    cluster.wait_for_leader(&[2, 3], None, SOON);
}

/// Nodes 2 and 3 were only switched off. They are a majority of the old cluster, and clients know them.
#[test]
fn old_nodes_that_return_after_a_recovery_stand_aside() {
    let mut cluster = Cluster::new(3);
    cluster.set("LEEKY_DEAD_SERVER_TIMEOUT", "2000");
    cluster.start_all();
    cluster.wait_for_voters(3, SOON);
    let last = cluster.put(1, "PUT last one").unwrap().index;
    cluster.wait_for_applied(&[1, 2, 3], last, SOON);
    recover_beside_nodes_that_return(&mut cluster);
    // A new client that knows all of them finds the cluster that serves.
    let endpoints = cluster
        .numbers()
        .map(|node| cluster.address(node).to_string());
    let endpoints = endpoints.collect::<Vec<_>>().join(",");
    for _ in 0..3 {
        let read = cluster.raft_client(&["--endpoints", &endpoints, "GET", "after"]);
        assert!(read.status.success(), "{read:?}");
    }
    // They know it also when nobody tells them any more.
    for node in cluster.numbers() {
        cluster.kill(node);
    }
    for old in [2, 3] {
        cluster.start(old);
    }
    // Longer than any election takes.
    cluster.eventually("the node answers", SOON, |cluster| cluster.status(2));
    let status = cluster.put(2, "PUT lost write").unwrap_err();
    assert_eq!(detail_of(&status).unwrap().kind(), ErrorKind::NoLeader);
    for old in [2, 3] {
        let status = cluster.status(old).unwrap();
        assert_eq!((status.role.as_str(), status.leader), ("follower", None));
    }
    cluster.start(1);
    for old in [2, 3] {
        // What helps.
        cluster.kill(old);
    }
    fs::remove_dir_all(&cluster.node(2).data).unwrap();
    cluster.start(2);
    // Without its log a node has nothing to keep, and helps itself.
    fs::remove_dir_all(cluster.node(3).data.join("raft")).unwrap();
    cluster.start(3);
    let ended = cluster.exited(3, Process::Raft, SOON);
    assert_eq!(ended.code(), Some(START_AGAIN));
    cluster.kill(3);
    cluster.start(3);
    cluster.wait_for_voters(3, SOON * 2);
    assert_eq!(
        cluster.query(2, "GET after", false).unwrap().data,
        "recovery"
    );
}
