//! Snapshots and logs whose damage shows only when they are read.

use std::fs::Permissions;
use std::os::unix::fs::{FileExt, PermissionsExt as _};
use std::path::PathBuf;

use wire::raft as pb;

use crate::cluster::{Cluster, Process};
use crate::snapshots::{SOON, complete_snapshots, leader_of, small, value, write};

const DAMAGED: &str = "is damaged at byte";

fn newest_snapshot(cluster: &Cluster, number: usize) -> PathBuf {
    let folder = cluster.node(number).data.join("raft");
    complete_snapshots(&folder).max().unwrap()
}

/// Flips a byte in the middle of the newest snapshot of a node, or near its beginning.
fn damage_newest(cluster: &Cluster, number: usize, part: u64) {
    let file = std::fs::File::options()
        .read(true)
        .write(true)
        .open(newest_snapshot(cluster, number))
        .unwrap();
    let middle = file.metadata().unwrap().len() / part;
    let mut byte = [0];
    file.read_exact_at(&mut byte, middle).unwrap();
    file.write_all_at(&[!byte[0]], middle).unwrap();
}

fn three() -> (Cluster, usize, usize) {
    started(Cluster::new(3))
}

/// The cluster, its leader, and another node.
fn started(mut cluster: Cluster) -> (Cluster, usize, usize) {
    small(&mut cluster);
    cluster.start_all();
    cluster.wait_for_voters(3, SOON);
    let leader = leader_of(&cluster);
    let other = cluster.numbers().find(|node| *node != leader).unwrap();
    (cluster, leader, other)
}

fn is_level(cluster: &Cluster, leader: usize, other: usize) {
    let index = cluster.status(leader).unwrap().commit_index;
    cluster.wait_for_applied(&[other], index, SOON * 2);
    cluster.eventually("no alarm is left", SOON, |cluster| {
        cluster.status(other)?.alarms.is_empty().then_some(())
    });
}

#[test]
fn a_node_that_needs_its_damaged_snapshot_fetches_another() {
    let (mut cluster, leader, other) = three();
    write(&cluster, leader, 0..200);
    cluster.eventually("its log is cut off", SOON, |cluster| {
        (cluster.status(other)?.first_index > 1).then_some(())
    });
    cluster.kill(other);
    damage_newest(&cluster, other, 2);
    // An empty state machine: it can only be brought up from a snapshot.
    std::fs::remove_dir_all(cluster.node(other).data.join("state-machine")).unwrap();
    cluster.start(other);
    is_level(&cluster, leader, other);
    let reply = cluster.query(other, "GET key19", true).unwrap();
    assert_eq!(reply.data, value(199));
    let log = cluster.log(other, Process::Raft);
    assert!(log.contains(DAMAGED), "it was never read");
    assert!(log.contains("received from"), "no other was fetched");
}

#[test]
fn the_alarm_about_an_older_snapshot_ends_although_nobody_writes() {
    let (mut cluster, leader, other) = three();
    write(&cluster, leader, 0..200);
    cluster.eventually("it has a snapshot", SOON, |cluster| {
        (cluster.status(other)?.snapshot_index > 0).then_some(())
    });
    cluster.kill(other);
    let older = format!("snapshot-{0:016x}-{0:016x}", 1);
    let older = newest_snapshot(&cluster, other).with_file_name(older);
    std::fs::write(&older, "damaged").unwrap();
    // A new snapshot would end the alarm, too.
    cluster.set("LEEKY_SNAPSHOT_BYTES", "100000000");
    cluster.start(other);
    is_level(&cluster, leader, other);
    let log = cluster.log(other, Process::Raft);
    assert!(log.contains("is damaged, and ignored") && !older.exists());
}

/// Nobody writes, and what the others have ends before the damaged one: they take another for who asks.
#[test]
fn what_is_newer_than_all_others_is_fetched_although_nobody_writes() {
    let (mut cluster, leader, other) = three();
    write(&cluster, leader, 0..201);
    let newest = |number| cluster.status(number).unwrap().snapshot_index;
    for next in 201..220 {
        let saved = cluster.block_on(cluster.client(other).save_snapshot(
            pb::SaveSnapshotRequest {
                timeout_ms: 10_000,
                ..pb::SaveSnapshotRequest::default()
            },
        ));
        assert!(saved.is_ok(), "{saved:?}");
        let own = newest(other);
        let mut others = cluster.numbers().filter(|node| *node != other);
        if others.all(|node| newest(node) < own) {
            break;
        }
        // Another node was about to take one of its own, and it ends with the same entry.
        assert!(next < 219, "the others always have as much");
        write(&cluster, leader, next..next + 1);
    }
    cluster.kill(other);
    damage_newest(&cluster, other, 2);
    std::fs::remove_dir_all(cluster.node(other).data.join("state-machine")).unwrap();
    cluster.start(other);
    is_level(&cluster, leader, other);
    let reply = cluster.query(other, "GET key0", true).unwrap();
    assert_eq!(reply.data, value(200));
}

#[test]
fn a_leader_whose_snapshot_is_damaged_takes_another_for_who_needs_it() {
    a_leader_takes_another(three(), |it, leader| damage_newest(it, leader, 2), DAMAGED);
}

#[test]
fn a_leader_whose_snapshot_is_damaged_in_its_head_takes_another_too() {
    a_leader_takes_another(
        three(),
        |it, leader| damage_newest(it, leader, 1_500),
        DAMAGED,
    );
}

#[test]
fn a_leader_whose_snapshot_is_gone_takes_another() {
    let remove = |it: &Cluster, leader| std::fs::remove_file(newest_snapshot(it, leader)).unwrap();
    a_leader_takes_another(three(), remove, "No such file");
}

#[test]
fn a_leader_whose_disk_cannot_read_its_snapshot_takes_another() {
    let mut cluster = Cluster::new(3);
    let library = tests::compile_for_preload("daemons/bad_sector.c", &cluster.folder());
    cluster.set("LD_PRELOAD", library.to_str().unwrap());
    let spoil = |it: &Cluster, leader| {
        std::fs::set_permissions(newest_snapshot(it, leader), Permissions::from_mode(0o700))
            .unwrap();
    };
    a_leader_takes_another(started(cluster), spoil, "Input/output error");
}

#[test]
fn a_backup_ends_with_the_error_of_a_disk_that_cannot_read_any_snapshot() {
    let mut cluster = Cluster::new(1);
    let library = tests::compile_for_preload("daemons/bad_sector.c", &cluster.folder());
    cluster.set("LD_PRELOAD", library.to_str().unwrap());
    cluster.set("ALL_SNAPSHOTS_ARE_BAD", "yes");
    cluster.set("LEEKY_FOUND_ALONE", "true");
    cluster.start_all();
    cluster.wait_for_voters(1, SOON);
    write(&cluster, 1, 0..20);
    let file = cluster.folder().join("saved");
    let refused = cluster.raft_client(&["snapshot", "save", file.to_str().unwrap()]);
    let said = String::from_utf8_lossy(&refused.stderr);
    assert!(said.contains("Input/output error"), "{said}");
    let attempts = cluster.log(1, Process::Raft).matches("taken as of").count();
    assert!((1..40).contains(&attempts), "{attempts} snapshots");
    // The client shows the error of its last attempt, whose time may end before the next snapshot is there.
    for timeout_ms in 1..=20 {
        let request = pb::SaveSnapshotRequest {
            timeout_ms,
            ..pb::SaveSnapshotRequest::default()
        };
        let refused = cluster.block_on(cluster.client(1).save_snapshot(request));
        let said = refused.unwrap_err().message().to_owned();
        assert!(!said.ends_with("was there in time"), "{said}");
    }
}

#[test]
fn a_leader_with_a_damaged_log_brings_its_last_follower_up_to_date() {
    let mut cluster = Cluster::new(3);
    cluster.set("LEEKY_LOG_CACHE_BYTES", "65536");
    cluster.start_all();
    cluster.wait_for_voters(3, SOON);
    let first_leader = leader_of(&cluster);
    let behind = first_leader % 3 + 1;
    let third = behind % 3 + 1;
    cluster.kill(behind);
    write(&cluster, first_leader, 0..100);
    let leader = cluster.wait_for_leader(&[first_leader, third], None, SOON);
    let files = std::fs::read_dir(cluster.node(leader).data.join("raft")).unwrap();
    let mut files = files.map(|file| file.unwrap().path());
    let segment = files.find(|it| it.to_str().unwrap().contains("/raft/log-0"));
    let segment = std::fs::File::options().write(true).open(segment.unwrap());
    // Larger than any gap between two records.
    segment.unwrap().write_all_at(&[7; 9_000], 200_000).unwrap();
    cluster.kill(first_leader + third - leader);
    cluster.start(behind);
    cluster.eventually("a write is committed", 2 * SOON, |it| {
        it.put(leader, "PUT new 1").ok()
    });
    let reply = cluster.eventually("it answers", SOON, |it| {
        it.query(behind, "GET key19", false).ok()
    });
    assert_eq!(reply.data, value(99));
    let alarms = cluster.status(leader).unwrap().alarms.concat();
    assert!(
        alarms.contains(DAMAGED) && alarms.contains("Check this disk"),
        "{alarms}"
    );
}

/// `reason` is what the leader logs about the damage.
fn a_leader_takes_another(
    (mut cluster, leader, other): (Cluster, usize, usize),
    damage: fn(&Cluster, usize),
    reason: &str,
) {
    cluster.kill(other);
    write(&cluster, leader, 0..400);
    // Either of the two may lead by now: a leader whose disk is slow hands over.
    let running = Vec::from_iter(cluster.numbers().filter(|it| *it != other));
    for number in &running {
        // After this, no snapshot is being written that could take the place of the damaged one.
        let endpoint = cluster.address(*number).to_string();
        let file = cluster.folder().join(format!("saved-{number}"));
        let save = ["snapshot", "save", file.to_str().unwrap()];
        cluster.says(&[&["--endpoints", &endpoint, "--timeout", "20s"][..], &save].concat());
    }
    running.iter().for_each(|it| damage(&cluster, *it));
    cluster.start(other);
    is_level(&cluster, leader, other);
    running
        .iter()
        .for_each(|it| is_level(&cluster, leader, *it));
    let reply = cluster.query(other, "GET key19", true).unwrap();
    assert_eq!(reply.data, value(399));
    let mut logs = running.iter().map(|it| cluster.log(*it, Process::Raft));
    assert!(logs.any(|it| it.contains(reason)), "it was not found out");
}
