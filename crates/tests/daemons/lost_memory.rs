//! Parts of a data directory are gone, empty, or older than they were (rules: lost data).

use std::path::PathBuf;
use std::time::{Duration, Instant};

use tests::copy;

use crate::cluster::{Cluster, PROCESSES, Process};
use crate::robustness::http_of;

const SOON: Duration = Duration::from_secs(40);

/// `raft` asks to be started again, together with the two others: scripts/init.sh does so.
const START_AGAIN: i32 = 75;

/// Longer than an election takes, with all of its attempts.
const ELECTION: Duration = Duration::from_secs(4);

/// What happens to a folder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fate {
    Deleted,
    /// As when its volume was not mounted.
    Emptied,
    /// A copy from before is put back.
    Older,
}

/// Nodes that find each other whichever of them has lost its memory, and are soon done without.
fn written(nodes: usize) -> Cluster {
    let mut cluster = Cluster::new(nodes);
    let all: Vec<String> = cluster
        .numbers()
        .map(|number| cluster.node(number).ip.to_string())
        .collect();
    cluster.set("LEEKY_INTRODUCERS", &all.join(","));
    cluster.set("LEEKY_DEAD_SERVER_TIMEOUT", "2000");
    let alone = if nodes == 1 { "true" } else { "false" };
    cluster.set("LEEKY_FOUND_ALONE", alone);
    cluster.start_all();
    cluster.wait_for_voters(nodes, SOON);
    cluster.put(1, "PUT precious acknowledged").unwrap();
    cluster
}

fn folder(cluster: &Cluster, number: usize, name: &str) -> PathBuf {
    cluster.node(number).data.join(name)
}

fn id(cluster: &Cluster, number: usize) -> Vec<u8> {
    cluster.eventually("the node's id", SOON, |cluster| {
        Some(cluster.status(number)?.node?.node_id.to_vec())
    })
}

/// Starts a node again if it has asked for that.
fn tend(cluster: &mut Cluster, number: usize) {
    if !cluster.runs(number, Process::Raft) {
        let ended = cluster.exited(number, Process::Raft, SOON);
        let said = cluster.log(number, Process::Raft);
        assert_eq!(ended.code(), Some(START_AGAIN), "{said}");
        cluster.kill(number);
        cluster.start(number);
    }
}

/// Waits until every node is a voter, under whatever id, and has what was acknowledged.
fn is_whole_again(cluster: &mut Cluster, what: &str) {
    let deadline = Instant::now() + SOON;
    let numbers: Vec<usize> = cluster.numbers().collect();
    let is_whole = |cluster: &Cluster, number: usize| {
        let status = cluster.status(number)?;
        let us = status.node?.node_id;
        let leader = cluster.number_of(&status.leader?.node_id)?;
        let leading = cluster.status(leader)?;
        // Until a joint configuration is committed, the cluster may still need the node that was replaced.
        let votes = !leading.joint
            && leading.nodes.iter().any(|node| {
                node.standing == "voter"
                    && node.node.as_ref().is_some_and(|node| node.node_id == us)
            });
        let read = cluster.query(number, "GET precious", false).ok()?;
        (votes && read.data == "acknowledged").then_some(())
    };
    for number in numbers {
        while is_whole(cluster, number).is_none() {
            assert!(
                Instant::now() < deadline,
                "{what}: node {number} is not back"
            );
            tend(cluster, number);
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}

/// Waits until the node says that its memory is gone, and where.
fn says_so(cluster: &Cluster, number: usize) {
    let raft = folder(cluster, number, "raft").display().to_string();
    cluster.eventually("the node names the folder", SOON, |cluster| {
        let status = cluster.status(number)?;
        let names = |alarm: &String| alarm.contains(&raft);
        (status.role == "no-memory" && status.alarms.iter().any(names)).then_some(())
    });
    let ready = http_of(cluster, number, "GET /readyz");
    assert!(ready.contains("503") && ready.contains(&raft), "{ready}");
}

#[test]
fn every_subset_of_the_folders_may_be_lost_on_a_leader_and_on_a_follower() {
    use Fate::{Deleted, Emptied, Older};
    let cases: [(&[&str], Fate); 15] = [
        (&["raft"], Deleted),
        (&["raft"], Emptied),
        (&["raft"], Older),
        (&["member"], Deleted),
        (&["member"], Emptied),
        (&["member"], Older),
        (&["state-machine"], Deleted),
        (&["state-machine"], Older),
        (&["member", "state-machine"], Deleted),
        (&["raft", "state-machine"], Emptied),
        (&["raft", "state-machine"], Older),
        (&["member", "raft"], Deleted),
        (&["member", "raft"], Emptied),
        (&["member", "raft", "state-machine"], Deleted),
        (&["member", "raft", "state-machine"], Emptied),
    ];
    let mut cluster = written(3);
    for (round, (folders, fate)) in cases.into_iter().enumerate() {
        let leader = cluster.wait_for_leader(&[1, 2, 3], None, SOON);
        let victim = if round % 2 == 0 {
            leader
        } else {
            leader % 3 + 1
        };
        let what = format!("{folders:?} {fate:?} on node {victim}, {leader} leads");
        let before = id(&cluster, victim);
        let copies = cluster.folder();
        let aside = |name: &str| copies.join(format!("{round}-{name}"));
        if fate == Older {
            cluster.kill(victim);
            for name in folders {
                copy(&folder(&cluster, victim, name), &aside(name));
            }
            cluster.start(victim);
            is_whole_again(&mut cluster, &what);
            // The witness comes a second later at the most, or at a stop.
            cluster.put(victim, "PUT since then").unwrap();
            cluster.terminate(victim, Process::Raft, SOON);
        }
        cluster.kill(victim);
        for name in folders {
            let path = folder(&cluster, victim, name);
            std::fs::remove_dir_all(&path).unwrap();
            match fate {
                Deleted => {}
                Emptied => std::fs::create_dir(&path).unwrap(),
                Older => copy(&aside(name), &path),
            }
        }
        cluster.start(victim);
        if folders == ["member", "raft"] {
            // A new node, beside the state of the old one: a person is told what to do with that.
            cluster.eventually("the old state is refused", SOON, |cluster| {
                let alarms = cluster.status(victim)?.alarms;
                let advice = "move the state machine's data aside";
                alarms.iter().any(|a| a.contains(advice)).then_some(())
            });
            cluster.kill_process(victim, Process::StateMachine);
            std::fs::remove_dir_all(folder(&cluster, victim, "state-machine")).unwrap();
            cluster.start_process(victim, Process::StateMachine);
        }
        is_whole_again(&mut cluster, &what);
        let is_new = id(&cluster, victim) != before;
        assert_eq!(is_new, folders.contains(&"raft"), "{what}: a new id");
        println!("{what}: a new id: {is_new}");
    }
}

/// Rule: receipts. The whole data directory of a node is put back to an image that was made while the node ran, so the node
/// itself cannot notice that. The others show it what it has told since: a follower by its acknowledgements, a leader by its
/// heartbeats.
#[test]
fn a_disk_that_was_put_back_is_found_out_by_its_own_receipt() {
    let mut cluster = written(3);
    let slow_witness = tests::compile_for_preload("daemons/slow_witness.c", &cluster.folder());
    for leads in [false, true] {
        let leader = cluster.wait_for_leader(&[1, 2, 3], None, SOON);
        let victim = if leads { leader } else { leader % 3 + 1 };
        let before = id(&cluster, victim);
        let data = cluster.node(victim).data.clone();
        let aside = cluster.folder().join(format!("aside-{leads}"));
        // Nobody writes now, so the copy is that of one moment.
        copy(&data, &aside);
        cluster.put(victim, "PUT since then").unwrap();
        // With this entry the leader tells the others that its disk has the one before.
        let index = cluster.put(victim, "PUT since too").unwrap().index;
        cluster.wait_for_applied(&[1, 2, 3], index, SOON);
        assert_eq!(cluster.wait_for_leader(&[1, 2, 3], None, SOON), leader);
        cluster.kill(victim);
        std::fs::remove_dir_all(&data).unwrap();
        copy(&aside, &data);
        cluster.set_for(victim, "LD_PRELOAD", slow_witness.to_str().unwrap());
        cluster.start(victim);
        cluster.set_for(victim, "LD_PRELOAD", "");
        let ended = cluster.exited(victim, Process::Raft, SOON);
        assert_eq!(ended.code(), Some(START_AGAIN));
        let said = cluster.log(victim, Process::Raft);
        assert!(said.contains("was put back to an older state"), "{said}");
        cluster.kill(victim);
        cluster.start(victim);
        is_whole_again(&mut cluster, "the disk that was put back");
        // The next start has not needed the proof again.
        let proofs = |log: &str| log.matches("older state: it has lost votes").count();
        assert_eq!(proofs(&cluster.log(victim, Process::Raft)), proofs(&said));
        assert_ne!(id(&cluster, victim), before);
    }
}

#[test]
fn status_names_a_clone() {
    let mut cluster = written(3);
    let clone = cluster.add();
    copy(&cluster.data(2).join("."), &cluster.data(clone));
    cluster.start(clone);
    // The `raft` of the original may end when it hears of the later start, and nobody starts it again here. So the clone is asked.
    let alarm = format!("with the id of this one runs at {}", cluster.node(2).ip);
    cluster.eventually("an alarm", SOON, |cluster| {
        cluster.status(clone)?.alarms.concat().find(&alarm)
    });
    cluster.eventually("status shows it", SOON, |cluster| {
        String::from_utf8_lossy(&cluster.raft_client(&["status"]).stdout).find("Stop the clone")
    });
}

#[test]
fn a_disk_from_before_the_node_joined_gets_a_new_id() {
    let mut cluster = Cluster::new(3);
    cluster.set("LEEKY_DEAD_SERVER_TIMEOUT", "2000");
    cluster.start(3);
    let before = id(&cluster, 3);
    cluster.kill(3);
    let (data, aside) = (cluster.node(3).data.clone(), cluster.folder().join("aside"));
    copy(&data, &aside);
    cluster.start_all();
    cluster.wait_for_voters(3, SOON);
    cluster.put(1, "PUT precious acknowledged").unwrap();
    cluster.kill(3);
    std::fs::remove_dir_all(&data).unwrap();
    copy(&aside, &data);
    cluster.start(3);
    is_whole_again(&mut cluster, "the disk without a log");
    assert_ne!(id(&cluster, 3), before);
}

#[test]
fn the_addresses_of_many_former_nodes_do_not_hide_the_present_ones() {
    let mut cluster = written(3);
    cluster.kill(1);
    // Only gossip tells this node where the others are.
    let own = cluster.node(1).ip.to_string();
    cluster.set_for(1, "LEEKY_INTRODUCERS", &own);
    let raft = folder(&cluster, 1, "raft");
    std::fs::remove_dir_all(&raft).unwrap();
    std::fs::create_dir(&raft).unwrap();
    let former = |id| format!(r#"{{"node_id": "{id}", "address": "{own}:1", "name": ""}}"#);
    let book = Vec::from_iter((1..100).map(former)).join(",");
    std::fs::write(raft.join("addresses"), format!("[{book}]")).unwrap();
    cluster.start(1);
    let ended = cluster.exited(1, Process::Raft, SOON);
    assert_eq!(ended.code(), Some(START_AGAIN));
}

/// Node 3 sleeps while 1 and 2 acknowledge a write. Node 1 dies, and 2 has lost it: 2 and 3 are no majority.
#[test]
fn a_node_without_its_memory_is_no_part_of_a_majority() {
    for fate in [Fate::Deleted, Fate::Older] {
        let mut cluster = written(3);
        cluster.kill(2);
        let aside = cluster.folder().join("aside");
        copy(&folder(&cluster, 2, "raft"), &aside);
        cluster.start(2);
        cluster.wait_for_voters(3, SOON);
        cluster.kill(3);
        cluster.eventually("a write without node 3", SOON, |cluster| {
            cluster.put(1, "PUT late too").ok()
        });
        cluster.terminate(2, Process::Raft, SOON);
        cluster.kill(1);
        cluster.kill(2);
        let raft = folder(&cluster, 2, "raft");
        std::fs::remove_dir_all(&raft).unwrap();
        if fate == Fate::Older {
            copy(&aside, &raft);
        }
        cluster.start(2);
        cluster.start(3);
        says_so(&cluster, 2);
        let until = Instant::now() + ELECTION;
        while Instant::now() < until {
            let status = cluster.status(3);
            assert_ne!(status.unwrap_or_default().role, "leader", "{fate:?}");
            std::thread::sleep(Duration::from_millis(50));
        }
        says_so(&cluster, 2);
        cluster.start(1);
        is_whole_again(&mut cluster, "with node 1");
        let read = cluster.query(3, "GET late", false).unwrap();
        assert_eq!(read.data, "too", "{fate:?}");
    }
}

/// On two of three nodes the volume of `raft` is mounted late: nothing is lost, and nobody takes a new id.
#[test]
fn a_folder_that_comes_late_is_waited_for_while_the_others_need_it() {
    let mut cluster = written(3);
    let before: Vec<_> = [1, 2, 3].map(|number| id(&cluster, number)).into();
    cluster.kill_all();
    let aside = |cluster: &Cluster, number: usize| folder(cluster, number, "aside");
    for late in [1, 2] {
        std::fs::rename(folder(&cluster, late, "raft"), aside(&cluster, late)).unwrap();
    }
    // What an earlier version wrote has no witness, and starts like any other.
    std::fs::remove_file(folder(&cluster, 3, "member/witness")).unwrap();
    cluster.start_all();
    says_so(&cluster, 1);
    says_so(&cluster, 2);
    std::thread::sleep(ELECTION);
    for late in [1, 2] {
        assert!(cluster.runs(late, Process::Raft), "it waits");
        assert!(!folder(&cluster, late, "raft").exists(), "nothing is made");
        std::fs::rename(aside(&cluster, late), folder(&cluster, late, "raft")).unwrap();
    }
    is_whole_again(&mut cluster, "the folders are back");
    let after: Vec<_> = [1, 2, 3].map(|number| id(&cluster, number)).into();
    assert_eq!(after, before);
    assert!(folder(&cluster, 3, "member/witness").exists());
}

#[test]
fn the_only_voter_waits_for_its_log() {
    let mut cluster = written(1);
    let before = id(&cluster, 1);
    for process in PROCESSES.into_iter().rev() {
        cluster.kill_process(1, process);
    }
    let aside = folder(&cluster, 1, "aside");
    std::fs::rename(folder(&cluster, 1, "raft"), &aside).unwrap();
    cluster.start(1);
    says_so(&cluster, 1);
    std::thread::sleep(ELECTION);
    says_so(&cluster, 1);
    assert!(http_of(&cluster, 1, "GET /readyz").contains("there will be none"));
    let refused = cluster.raft_client(&["recover", "--yes"]);
    let said = String::from_utf8_lossy(&refused.stderr);
    assert!(
        said.starts_with("Not recovered") && said.contains("--data"),
        "{said}"
    );
    std::fs::rename(&aside, folder(&cluster, 1, "raft")).unwrap();
    is_whole_again(&mut cluster, "the folder is back");
    assert_eq!(id(&cluster, 1), before);
}

/// A cluster has grown from one node, and that one still has `FoundAlone`.
#[test]
fn a_node_that_has_given_up_its_id_founds_no_second_cluster_at_once() {
    let mut cluster = written(3);
    cluster.kill(1);
    std::fs::remove_dir_all(folder(&cluster, 1, "raft")).unwrap();
    cluster.set_for(1, "LEEKY_FOUND_ALONE", "true");
    cluster.start(1);
    cluster.exited(1, Process::Raft, SOON);
    // So that it cannot hear of its cluster before it decides.
    cluster.kill_all();
    cluster.start(1);
    cluster.eventually("it waits", SOON, |cluster| {
        let log = cluster.log(1, Process::Raft);
        log.contains("lobby: this node was in a cluster before")
            .then_some(())
    });
}

/// The others began a new cluster meanwhile, with a saved snapshot. Whether that took the place of
/// the old one, a person has to say; the node says how.
#[test]
fn a_node_of_a_cluster_that_was_left_behind_says_how_it_joins_the_new_one() {
    let mut cluster = written(3);
    let old = cluster.cluster_id();
    let file = cluster.folder().join("saved").display().to_string();
    cluster.says(&["snapshot", "save", &file]);
    cluster.kill_all();
    for number in [1, 2] {
        std::fs::remove_dir_all(&cluster.node(number).data).unwrap();
    }
    let first = cluster.node(1).data.display().to_string();
    cluster.says(&["snapshot", "restore", &file, "--data", &first]);
    std::fs::remove_dir_all(folder(&cluster, 3, "raft")).unwrap();
    cluster.start_all();
    let data = cluster.node(3).data.clone();
    let advice = format!("remove its data directory {}", data.display());
    cluster.eventually("it says how", SOON, |cluster| {
        let alarms = cluster.status(3)?.alarms;
        alarms
            .iter()
            .any(|alarm| alarm.contains(&advice))
            .then_some(())
    });
    assert!(data.join("member/witness").exists(), "nothing is changed");
    cluster.kill(3);
    std::fs::remove_dir_all(&data).unwrap();
    cluster.start(3);
    cluster.wait_for_voters(3, SOON);
    assert_ne!(cluster.cluster_id(), old);
}

#[test]
fn a_folder_that_comes_back_during_the_start_is_noticed() {
    let mut cluster = written(1);
    let (raft, aside) = (folder(&cluster, 1, "raft"), cluster.folder().join("aside"));
    for _ in 0..5 {
        cluster.kill(1);
        std::fs::rename(&raft, &aside).unwrap();
        cluster.start_process(1, Process::Raft);
        // The port opens just after the loss was detected. A pause in this loop would miss that moment.
        let deadline = Instant::now() + SOON;
        while std::net::TcpStream::connect(cluster.address(1)).is_err() {
            assert!(Instant::now() < deadline, "the port stays closed");
        }
        std::fs::rename(&aside, &raft).unwrap();
        let ended = cluster.exited(1, Process::Raft, SOON);
        assert_eq!(ended.code(), Some(START_AGAIN));
    }
}

#[test]
fn the_known_members_are_written_when_the_disk_takes_them_again() {
    let mut cluster = Cluster::new(2);
    let file = folder(&cluster, 1, "member/last-known-members");
    let in_the_way = file.with_extension("tmp");
    std::fs::create_dir_all(&in_the_way).unwrap();
    cluster.start_process(1, Process::Member);
    cluster.start_process(2, Process::Member);
    cluster.eventually("the write fails", SOON, |it| {
        it.log(1, Process::Member).find("were not written down")
    });
    std::fs::remove_dir(in_the_way).unwrap();
    cluster.eventually("it is repeated", SOON, |it| {
        std::fs::read_to_string(&file)
            .ok()?
            .find(&it.node(2).ip.to_string())
    });
}
