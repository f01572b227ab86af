//! Growing, leaving, and taking a new identity.

use std::net::TcpStream;
use std::time::Duration;

use rustix::process::Signal;

use crate::cluster::{Cluster, Process};
use crate::cluster_more::machines::Wire;
use crate::cluster_more::namespace;
use crate::robustness::http_of;

const SOON: Duration = Duration::from_secs(10);
const CHANGES: Duration = Duration::from_secs(20);

#[test]
fn five_nodes_become_five_voters_and_a_sixth_a_spare() {
    let mut cluster = Cluster::started(5, 5);
    let sixth = cluster.add();
    cluster.start(sixth);
    cluster.eventually("a spare", CHANGES, |cluster| {
        let status = cluster.status(1)?;
        let learners = status
            .nodes
            .iter()
            .filter(|node| node.standing == "learner")
            .count();
        (learners == 1 && !status.joint).then_some(())
    });
    // Until it has heard of its leader it answers NO_CLUSTER.
    cluster.eventually("the spare takes a write", SOON, |cluster| {
        cluster.put(sixth, "PUT from a spare").ok()
    });
    assert_eq!(
        cluster.query(sixth, "GET from", false).unwrap().data,
        "a spare"
    );
    let name = &cluster.node(sixth).name;
    let said = cluster.raft_client(&["transfer", name]).stderr;
    let said = String::from_utf8_lossy(&said);
    assert!(
        said.contains(&format!("{name} (")) && said.contains("is no voter"),
        "{said}"
    );
}

fn await_vote(cluster: &Cluster, number: usize) {
    cluster.eventually("it has a vote", CHANGES, |cluster| {
        let status = cluster.status(number).filter(|it| !it.joint)?;
        let own = status.nodes.iter().find(|it| it.node == status.node)?;
        (own.standing == "voter").then_some(())
    });
}

/// Rule: votes follow zones. The first three nodes share a rack, and get all votes before the other racks have a node.
#[test]
fn the_cluster_survives_the_zone_of_its_first_voters() {
    let mut cluster = Cluster::new(3);
    cluster.set("LEEKY_VOTERS", "3");
    cluster.set("LEEKY_ZONE", "cellar");
    cluster.set("LEEKY_DEAD_SERVER_TIMEOUT", "4000");
    let mut cluster = cluster.running(3);
    let others = ["attic", "garage"].map(|zone| {
        let number = cluster.add();
        cluster.set_for(number, "LEEKY_ZONE", zone);
        cluster.start(number);
        number
    });
    for number in others {
        await_vote(&cluster, number);
    }
    (1..=3).for_each(|number| cluster.kill(number));
    cluster.eventually("the other zones take a write", CHANGES, |cluster| {
        cluster.put(others[0], "PUT cellar flooded").ok()
    });
}

/// Rule: votes follow zones. Five nodes all vote, wherever they are.
#[test]
fn status_warns_of_a_zone_with_most_voters_until_another_zone_has_a_spare() {
    let mut cluster = Cluster::new(5);
    cluster.set("LEEKY_ZONE", "cellar");
    cluster.set("LEEKY_DEAD_SERVER_TIMEOUT", "4000");
    cluster.set_for(4, "LEEKY_ZONE", "attic");
    cluster.set_for(5, "LEEKY_ZONE", "garage");
    let mut cluster = cluster.running(5);
    let warning = |cluster: &Cluster| {
        let status = cluster.raft_client(&["status"]).stdout;
        let status = String::from_utf8_lossy(&status);
        let mut lines = status.lines().map(str::to_owned);
        lines.find(|it| it.contains("most of the voters are in the same zone"))
    };
    let said = cluster.eventually("it warns", SOON, warning);
    let names = said.split_once("or have no Zone").unwrap().1;
    let named = cluster
        .numbers()
        .filter(|it| names.contains(&cluster.node(*it).name));
    assert_eq!(Vec::from_iter(named), [1, 2, 3], "{said}");
    let sixth = cluster.add();
    cluster.set_for(sixth, "LEEKY_ZONE", "attic");
    cluster.start(sixth);
    await_vote(&cluster, sixth);
    cluster.eventually("the warning ends", SOON, |cluster| {
        warning(cluster).is_none().then_some(())
    });
    let said = cluster.says(&["status"]);
    let zones = Vec::from_iter(said.lines().filter(|it| it.starts_with("Zone")));
    let expected = [
        "Zone attic: n4, n6 (2 of 5 votes)",
        "Zone cellar: n1, n2, n3 (2 of 5 votes)",
        "Zone garage: n5 (1 of 5 votes)",
    ];
    assert_eq!(zones, expected);
    assert!(cluster.says(&["status", "--json"]).contains(": \"garage\""));
}

#[test]
fn who_a_person_takes_out_stays_out_until_it_is_wanted_back() {
    let mut cluster = Cluster::started(5, 5);
    let leader = cluster.wait_for_voters(5, SOON);
    let taken = cluster.numbers().find(|number| *number != leader).unwrap();
    let old = cluster.status(taken).unwrap().node.unwrap().node_id;
    let name = cluster.node(taken).name.clone();
    let left = cluster.raft_client(&["leave", &name]);
    assert!(left.status.success(), "{left:?}");
    assert_eq!(cluster.exited(taken, Process::Raft, SOON).code(), Some(76));
    cluster.kill(taken);
    // Started again, it is who it was, says how it stands, and belongs to nobody.
    cluster.start(taken);
    let marker = cluster.node(taken).data.join("taken-out");
    let status = cluster.eventually("it says so", SOON, |cluster| cluster.status(taken));
    assert_eq!(
        (status.node.unwrap().node_id, &*status.role),
        (old.clone(), "taken-out")
    );
    let how = marker.to_str().unwrap();
    assert!(
        status.alarms.iter().any(|alarm| alarm.contains(how)),
        "{:?}",
        status.alarms
    );
    // Otherwise Kubernetes would restart it again and again.
    assert!(http_of(&cluster, taken, "GET /livez").contains("200 OK"));
    let ready = http_of(&cluster, taken, "GET /readyz");
    assert!(ready.contains(" 503 ") && ready.contains(how), "{ready}");
    let is_shown = |cluster: &Cluster, name: &str| {
        let nodes = cluster.status(leader).unwrap().nodes.into_iter();
        nodes
            .filter_map(|node| node.node)
            .any(|node| node.name == name)
    };
    assert!(
        !is_shown(&cluster, &name),
        "it is gone from the others' list"
    );
    let ended = cluster.terminate(taken, Process::Raft, SOON);
    assert_eq!(ended.code(), Some(76));

    cluster.bring_back(taken);
    let new = cluster.eventually("it is back", CHANGES, |cluster| {
        let status = cluster.status(taken)?;
        let new = status.node?.node_id;
        let known = status.nodes.iter().any(|node| {
            node.standing != "none" && node.node.as_ref().is_some_and(|node| node.node_id == new)
        });
        known.then_some(new)
    });
    assert_ne!(new, old);
    cluster.eventually("it takes a write", SOON, |cluster| {
        cluster.put(taken, "PUT back again").ok()
    });

    // Another one is off meanwhile, and its log is gone when it returns: it never speaks to the others as who
    // it was.
    let leader = cluster.wait_for_leader(&[1, 2, 3, 4, 5], None, SOON);
    let mut others = cluster.numbers();
    let off = others.find(|number| ![leader, taken].contains(number));
    let off = off.unwrap();
    cluster.kill(off);
    let left = cluster.raft_client(&["leave", &cluster.node(off).name]);
    assert!(left.status.success(), "{left:?}");
    std::fs::remove_dir_all(cluster.node(off).data.join("raft")).unwrap();
    cluster.start(off);
    assert_eq!(cluster.exited(off, Process::Raft, SOON).code(), Some(76));
    assert!(cluster.node(off).data.join("taken-out").exists());
}

/// Rule: word of one peer. A person takes a node out that is off, and has its log when it returns.
#[test]
fn who_was_removed_while_it_was_off_hears_it_from_a_majority() {
    let mut cluster = Cluster::started(5, 5);
    let leader = cluster.wait_for_voters(5, SOON);
    let off = cluster.numbers().find(|number| *number != leader).unwrap();
    cluster.kill(off);
    let left = cluster.raft_client(&["leave", &cluster.node(off).name]);
    assert!(left.status.success(), "{left:?}");
    // The leader that has removed it would still send it the entry that says so. The next one does not.
    let others: Vec<usize> = cluster.numbers().filter(|number| *number != off).collect();
    for number in &others {
        cluster.kill(*number);
    }
    for number in &others {
        cluster.start(*number);
    }
    cluster.wait_for_leader(&others, None, SOON);
    cluster.start(off);
    assert_eq!(cluster.exited(off, Process::Raft, CHANGES).code(), Some(76));
    let said = cluster.log(off, Process::Raft);
    let names = said.lines().find_map(|line| {
        let (_, names) = line.split_once("out of the cluster, according to ")?;
        Some(names.split(" and ").count())
    });
    assert!(names.is_some_and(|names| names >= 3), "{said}");
}

#[test]
fn both_daemons_give_up_the_address_of_a_dead_node_that_a_person_takes_out() {
    let mut cluster = Cluster::started(5, 5);
    let file = cluster.data(1).join("member/last-known-members");
    let is_known = || std::fs::read_to_string(&file).is_ok_and(|it| it.contains("n5"));
    cluster.eventually("it is known", CHANGES, |_| is_known().then_some(()));
    cluster.kill(5);
    let left = cluster.raft_client(&["leave", "n5"]);
    assert!(left.status.success(), "{left:?}");
    cluster.eventually("it is forgotten", CHANGES, |_| (!is_known()).then_some(()));
    cluster.eventually("it is marked", CHANGES, |it| {
        let book = std::fs::read_to_string(it.data(1).join("raft/addresses")).unwrap();
        book.find(r#""is_expelled": true"#)
    });
}

#[test]
fn a_node_that_waits_says_for_whom() {
    let mut cluster = Cluster::new(2);
    cluster.start(2);
    let introducer = format!("{}:6000", cluster.node(1).ip);
    let waits = |cluster: &Cluster| {
        let alarms = cluster.status(2)?.alarms.into_iter();
        let mut waits = alarms.filter(|alarm| alarm.contains("no other node answers"));
        Some(waits.next().unwrap_or_default())
    };
    let sentence = cluster.eventually("it says so", SOON, |cluster| {
        waits(cluster).filter(|sentence| !sentence.is_empty())
    });
    assert!(sentence.contains(&introducer), "{sentence}");
    cluster.start(1);
    cluster.eventually("it waits no longer", SOON, |cluster| {
        waits(cluster)?.is_empty().then_some(())
    });
}

/// A node must answer before its caller gives up. Otherwise the caller cannot know that nothing was done.
#[test]
fn without_a_leader_a_leave_and_a_hand_over_say_so() {
    let mut cluster = Cluster::new(3);
    cluster.set("LEEKY_LEAVE_ON_TERMINATE", "true");
    let mut cluster = cluster.running(3);
    cluster.kill(2);
    cluster.kill(3);
    for verb in ["leave", "transfer"] {
        cluster.eventually(&format!("{verb} finds no leader"), CHANGES, |it| {
            let failed = it.raft_client(&["--timeout", "2s", verb, "n2"]);
            (failed.status.code() == Some(4)).then_some(())
        });
    }
    let ended = cluster.terminate(1, Process::Raft, Duration::from_secs(60));
    assert_eq!(ended.code(), Some(0));
    let log = cluster.log(1, Process::Raft);
    assert!(log.contains("stays a voter: no leader is known"), "{log}");
}

#[test]
fn sigterm_with_leave_on_terminate_leaves_above_min_voters_and_stays_below() {
    let mut cluster = Cluster::new(5);
    cluster.set("LEEKY_LEAVE_ON_TERMINATE", "true");
    cluster.start_all();
    let leader = cluster.wait_for_voters(5, Duration::from_secs(30));
    let others: Vec<usize> = cluster
        .numbers()
        .filter(|number| *number != leader)
        .collect();
    for number in &others[..2] {
        let ended = cluster.terminate(*number, Process::Raft, Duration::from_secs(25));
        assert_eq!(ended.code(), Some(0));
        cluster.kill(*number);
    }
    let voters = |cluster: &Cluster| {
        let status = cluster.status(leader).unwrap();
        status
            .nodes
            .iter()
            .filter(|node| node.standing == "voter")
            .count()
    };
    cluster.eventually("never below three", CHANGES, |cluster| {
        (voters(cluster) == 3).then_some(())
    });
    let ended = cluster.terminate(others[2], Process::Raft, Duration::from_secs(25));
    assert_eq!(ended.code(), Some(0));
    assert_eq!(voters(&cluster), 3, "MinVoters holds it");
    assert!(!cluster.node(others[2]).data.join("retired").exists());
    cluster.put(leader, "PUT still here").unwrap();
}

/// Rules: a stop removes nobody; stops that shrink the voters. Four of five are stopped at once, and the last
/// one serves alone; also after it was stopped itself. The others come back as who they were.
#[test]
fn nodes_that_stop_come_back_and_the_last_one_serves_alone() {
    let mut cluster = Cluster::started(5, 5);
    let last = cluster.wait_for_voters(5, SOON);
    cluster.put(last, "PUT pizza one").unwrap();
    let ids = node_ids(&cluster);
    let others: Vec<usize> = cluster.numbers().filter(|number| *number != last).collect();
    for number in &others {
        cluster.signal(*number, Signal::TERM);
    }
    for number in &others {
        let ended = cluster.exited(*number, Process::Raft, SOON);
        assert_eq!(ended.code(), Some(0));
        cluster.kill(*number);
    }
    cluster.put(last, "PUT pizza two").unwrap();
    cluster.terminate(last, Process::Raft, SOON);
    cluster.kill(last);
    cluster.start(last);
    cluster.eventually("it begins alone", SOON, |cluster| {
        cluster.put(last, "PUT pizza three").ok()
    });
    for number in &others {
        cluster.start(*number);
    }
    cluster.wait_for_voters(5, CHANGES);
    assert_eq!(node_ids(&cluster), ids);
    let found = cluster.query(others[0], "GET pizza", false).unwrap();
    assert_eq!(found.data, "three");
}

/// Rule: stops that shrink the voters. All are stopped at once, as by `docker-compose restart`. Nobody is left
/// to shrink to, nobody waits for long, and all vote as before.
#[test]
fn when_all_stop_at_once_all_stay_voters() {
    let mut cluster = Cluster::started(3, 3);
    let leader = cluster.wait_for_voters(3, SOON);
    cluster.put(leader, "PUT pizza one").unwrap();
    for number in cluster.numbers() {
        cluster.signal(number, Signal::TERM);
    }
    for number in cluster.numbers() {
        cluster.exited(number, Process::Raft, SOON);
        cluster.kill(number);
    }
    // Any two of them are enough.
    for number in [1, 2] {
        cluster.start(number);
    }
    cluster.eventually("two of three serve", SOON, |cluster| {
        cluster.put(1, "PUT pizza two").ok()
    });
}

fn node_ids(cluster: &Cluster) -> Vec<Vec<u8>> {
    let id = |number| cluster.status(number).unwrap().node.unwrap().node_id;
    cluster
        .numbers()
        .map(|number| id(number).to_vec())
        .collect()
}

#[test]
fn two_empty_clusters_meet_and_one_gives_way_and_its_node_joins_the_other() {
    let mut cluster = Cluster::new(2);
    cluster.set("LEEKY_FOUND_ALONE", "true");
    // Each founds before it can hear of the other.
    for number in [1, 2] {
        cluster.start_process(number, Process::Member);
        cluster.kill_process(number, Process::Member);
    }
    cluster.start_all();
    let loser = cluster.eventually("one of the two gives way", CHANGES, |cluster| {
        [1, 2]
            .into_iter()
            .find(|number| cluster.node(*number).data.join("retired").exists())
    });
    let ended = cluster.exited(loser, Process::Raft, SOON);
    assert_eq!(ended.code(), Some(75));
    cluster.kill(loser);
    cluster.set_for(loser, "LEEKY_FOUND_ALONE", "false");
    cluster.start(loser);
    let winner = 3 - loser;
    cluster.eventually("it was taken in", CHANGES, |cluster| {
        let theirs = cluster.status(winner)?.cluster_id;
        (cluster.status(loser)?.cluster_id == theirs).then_some(())
    });
    cluster.eventually("it takes a write", SOON, |cluster| {
        cluster.put(loser, "PUT one cluster").ok()
    });
}

/// The founder's disk is emptied while the others are down, and it founds anew with machines that are new: a
/// second cluster, whose nodes know no introducer but its own.
fn second_cluster(newcomers: usize) -> Cluster {
    let mut cluster = Cluster::started(3, 3);
    cluster.put(1, "PUT pizza one").unwrap();
    cluster.kill_all();
    let data = cluster.node(1).data.clone();
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::create_dir_all(&data).unwrap();
    cluster.start(1);
    for _ in 0..newcomers {
        let number = cluster.add();
        cluster.start(number);
    }
    let voters = if newcomers == 1 { 1 } else { 3 };
    cluster.wait_for_voters(voters, CHANGES);
    cluster
}

/// Rules: when a cluster may dissolve; to whom a cluster gives way. It gives way though others have joined it,
/// and all of its nodes come to the true cluster by themselves, one that slept meanwhile too.
#[test]
fn a_second_cluster_ends_with_all_who_joined_it() {
    let mut cluster = second_cluster(2);
    let first = cluster.status(1).unwrap().cluster_id;
    cluster.kill(5);
    for number in [2, 3] {
        cluster.start(number);
    }
    for number in [1, 4, 5] {
        if number == 5 {
            cluster.start(5);
        }
        let ended = cluster.exited(number, Process::Raft, CHANGES);
        assert_eq!(ended.code(), Some(75), "node {number}");
        // Whoever watches over the node starts all of it again.
        cluster.kill(number);
        cluster.start(number);
    }
    for number in cluster.numbers() {
        let one = cluster.eventually("what was acknowledged is there", CHANGES, |cluster| {
            cluster.query(number, "GET pizza", false).ok()
        });
        assert_eq!(one.data, "one", "node {number}");
        assert_ne!(cluster.status(number).unwrap().cluster_id, first);
    }
}

/// Rules: to whom a cluster gives way; numbers of one cluster. With entries of clients in both neither gives
/// way, both go on, both say what to do, and no client takes the one for the other.
#[test]
fn two_clusters_with_entries_go_on_and_say_what_to_do() {
    let mut cluster = second_cluster(1);
    cluster.put(4, "PUT pizza other").unwrap();
    for number in [2, 3] {
        cluster.start(number);
    }
    for number in [1, 2] {
        cluster.eventually("an alarm says what to do", CHANGES, |cluster| {
            let alarms = cluster.status(number)?.alarms;
            alarms
                .iter()
                .any(|alarm| alarm.contains("Choose one"))
                .then_some(())
        });
    }
    for (number, value) in [(1, "other"), (2, "one"), (3, "one"), (4, "other")] {
        cluster.put(number, "PUT topping cheddar").unwrap();
        let read = cluster.query(number, "GET pizza", false).unwrap();
        assert_eq!(read.data, value, "node {number}");
    }
    for words in [["GET", "pizza"], ["DELETE", "pizza"], ["leave", "n3"]] {
        let refused = cluster.raft_client(&words);
        assert_eq!(refused.status.code(), Some(10), "{words:?}: {refused:?}");
    }
}

/// The processes that decide whether a new node may be open.
const DAEMONS: [Process; 2] = [Process::Member, Process::Raft];

/// Starts a new node that has to end, and returns why it ends.
fn refused(cluster: &mut Cluster, number: usize) -> String {
    for process in DAEMONS {
        cluster.start_process(number, process);
    }
    let logs = DAEMONS.map(|process| {
        assert_eq!(cluster.exited(number, process, CHANGES).code(), Some(1));
        cluster.log(number, process)
    });
    let left = std::fs::read_dir(&cluster.node(number).data).unwrap();
    assert_eq!(left.count(), 0, "it was refused, and has written something");
    let last = logs.map(|log| log.lines().last().unwrap_or_default().to_owned());
    let [member, raft] = last.map(|line| line.split_once(": ").unwrap().1.to_owned());
    assert_eq!(member, raft, "both daemons decide alike");
    member
}

/// Nobody has said that the new nodes may be open (`Insecure`), as when they were set up for an earlier version.
#[test]
fn a_new_node_joins_an_open_cluster_and_hears_that_another_one_wants_a_token() {
    if !namespace::is_inside() {
        return namespace::run_inside(
            "membership::a_new_node_joins_an_open_cluster_and_hears_that_another_one_wants_a_token",
        );
    }
    let mut wire = Wire::new();
    let mut cluster = Cluster::new(3);
    let addresses = ["10.99.0.1", "10.99.0.2", "10.99.0.3"];
    let machines = addresses.map(|address| wire.machine(&[address]));
    for (number, (machine, address)) in (1..).zip(machines.iter().zip(addresses)) {
        cluster.place(number, machine.namespace(), address.parse().unwrap());
    }
    cluster.set("LEEKY_BIND_IP", "0.0.0.0");
    cluster.set("LEEKY_INTRODUCERS", "10.99.0.1");
    // The introducer comes later. Until then the other node does nothing, although it could found a cluster.
    cluster.set("LEEKY_FOUND_ALONE", "true");
    for process in DAEMONS {
        cluster.start_process(2, process);
        cluster.eventually("it asks its introducer", SOON, |cluster| {
            let log = cluster.log(2, process);
            log.contains("asks 10.99.0.1 whether").then_some(())
        });
    }
    assert!(TcpStream::connect(cluster.address(2)).is_err());
    let written = std::fs::read_dir(&cluster.node(2).data).unwrap().count();
    assert_eq!(written, 0);
    cluster.set_for(1, "LEEKY_INSECURE", "true");
    cluster.start(1);
    cluster.start_process(2, Process::StateMachine);
    cluster.eventually("it is taken in", 2 * CHANGES, |cluster| {
        cluster.query(2, "GET a", false).ok()
    });
    let alarms = cluster.status(2).unwrap().alarms;
    let is_told = |alarm: &String| alarm.contains("nobody has said that this is wanted");
    assert!(alarms.iter().any(is_told), "{alarms:?}");

    let data = cluster.node(1).data.display().to_string();
    let done = cluster.raft_client(&["secure", "init", "--data", &data, "--standing"]);
    let is_told = String::from_utf8_lossy(&done.stderr).contains("No join token was made");
    assert!(done.status.success() && is_told, "{done:?}");
    cluster.eventually("it needs a token", CHANGES, |cluster| {
        cluster
            .status(1)?
            .alarms
            .iter()
            .any(|alarm| alarm.contains("all nodes speak TLS"))
            .then_some(())
    });
    let said = refused(&mut cluster, 3);
    assert!(
        said.contains("10.99.0.1:6004") && said.contains("set LEEKY_JOIN_TOKEN"),
        "{said}"
    );
    cluster.says(&["secure", "close", "--yes", "--credentials", &data]);
    assert_eq!(refused(&mut cluster, 3), said);
}
