//! A new cluster begins with what a stopped node has left (rule: recovery).

use std::path::Path;
use std::sync::Arc;

use raft_core::{ClusterId, Entry, HardState, NodeId, Payload, Position, Write};
use raft_disk::recovery::{RECOVERY_FILE, Recovery, Stage};
use raft_disk::restore::RESTORE_FILE;
use raft_disk::retired::RETIRED_FILE;
use raft_disk::stopped::{Stopped, StoppedError};
use raft_disk::taken_out::TAKEN_OUT_FILE;
use raft_disk::witness::WITNESS_FILE;
use raft_disk::{DirectoryLock, Disk, Identity, LogStore, RealDisk, SimDisk};

use crate::model::{nothing, options};
use crate::switch::Switch;

const NODE: NodeId = NodeId(0xAB << 120);
const OLD: ClusterId = ClusterId(0xC1);
const NEW: ClusterId = ClusterId(0xC2);
const LAST: Position = Position { index: 5, term: 3 };

/// A node with five entries, of which nobody knows how many are committed.
fn live(folder: Arc<dyn Disk>) {
    let mut identity = Identity::open_or_create(folder.clone(), Some(NODE)).unwrap();
    let (mut store, _) = LogStore::open(folder, options()).unwrap();
    let founding = Payload::Founding {
        cluster_id: OLD,
        founder: NODE,
        alone: false,
    };
    let entries = (1..=LAST.index).map(|index| Entry {
        index,
        term: LAST.term,
        log_time_ms: index,
        payload: match index {
            1 => founding.clone(),
            _ => Payload::Noop,
        },
    });
    let write = Write {
        sequence: 1,
        hard_state: Some(HardState {
            current_term: LAST.term,
            ..HardState::default()
        }),
        entries: entries.collect(),
        ..nothing()
    };
    store.write(&[write]).unwrap();
    identity.bind(OLD).unwrap();
}

/// The data directory and its folders are one disk here, so that one crash is one crash.
fn find(disk: Arc<dyn Disk>) -> Result<Stopped, StoppedError> {
    let found = Stopped::read_folder(disk.clone(), disk.clone(), disk, "raft")?;
    Ok(found.unwrap())
}

/// The power goes at every change of the disk. Either nothing has happened, or the node begins the new cluster and
/// takes no part in the old one; and saying it once more completes it.
#[test]
fn a_recovery_of_a_stopped_node_cut_anywhere_has_begun_or_not() {
    let marks = [TAKEN_OUT_FILE, RETIRED_FILE];
    let mut seen = [0, 0];
    for changes in 0.. {
        let mut done = false;
        for seed in 0..4 {
            let disk = SimDisk::new(seed);
            live(Arc::new(disk.clone()));
            for mark in marks {
                disk.put(mark, format!("{NODE}\n").as_bytes());
            }
            let switch = Switch::after(changes, &disk);
            let begun = find(Arc::new(switch.clone()))
                .map_err(|error| error.to_string())
                .and_then(|mut stopped| {
                    let begun = stopped.begin(NEW, "a note".to_owned());
                    begun.map_err(|error| error.to_string())
                });
            done = begun.is_ok();
            assert_eq!(done, !switch.is_off(), "{begun:?}");
            disk.crash(seed);
            let promised = Recovery::read(&disk).unwrap();
            seen[usize::from(promised.is_some())] += 1;
            match promised {
                None => {
                    for mark in marks {
                        let kept = disk.contents(mark).is_some();
                        assert!(kept, "{mark} keeps the node out of its old cluster");
                    }
                }
                Some(recovery) => {
                    assert!(recovery.binds(NODE, Some(OLD)));
                    assert_eq!((recovery.stage, recovery.source), (Stage::Begun, NODE));
                }
            }
            let mut again = find(Arc::new(disk.clone())).unwrap();
            assert_eq!((again.last, again.cluster_id), (LAST, OLD));
            again.begin(NEW, "a note".to_owned()).unwrap();
            disk.crash_losing_all_unsynced();
            let recovery = Recovery::read(&disk).unwrap().unwrap();
            assert_eq!((recovery.stage, recovery.successor), (Stage::Begun, NEW));
            assert!(marks.iter().all(|mark| disk.contents(mark).is_none()));
        }
        if done {
            assert!(changes > 8, "only {changes} changes");
            break;
        }
    }
    assert!(seen.iter().all(|times| *times > 10), "{seen:?}");
}

/// The node has given up its id, and its folders were moved aside. Here a folder is one file of the data directory.
#[test]
fn folders_that_were_moved_aside_are_put_back_whenever_the_power_goes() {
    let aside = format!("raft-retired-{NODE}");
    for changes in 0.. {
        let disk = SimDisk::new(changes);
        let log: Arc<dyn Disk> = Arc::new(SimDisk::new(1));
        live(log.clone());
        for (folder, whose) in [
            ("member", "of the new id"),
            ("raft", "empty"),
            ("state-machine", "empty"),
            ("state-machine.retired-ab000000", "state"),
            (&aside, "log"),
        ] {
            disk.put(folder, whose.as_bytes());
        }
        let begin = |data: Arc<dyn Disk>| {
            let is_back = disk.contents(&aside).is_none();
            let name = if is_back { "raft" } else { &aside };
            let member = Arc::new(SimDisk::new(2));
            let found = Stopped::read_folder(data, member, log.clone(), name);
            let mut found = found.map_err(|error| error.to_string())?.unwrap();
            assert!(is_back || !found.may_vote(), "its id was given up");
            let begun = found.begin(NEW, String::new());
            begun.map_err(|error| error.to_string())
        };
        let switch = Switch::after(changes, &disk);
        let done = begin(Arc::new(switch)).is_ok();
        disk.crash(changes);
        let is_back = disk.contents("raft").as_deref() == Some(b"log");
        assert!(!is_back || disk.contents(RECOVERY_FILE).is_some());
        begin(Arc::new(disk.clone())).unwrap();
        disk.crash_losing_all_unsynced();
        assert_eq!(disk.contents("raft").as_deref(), Some(&b"log"[..]));
        let state = disk.contents("state-machine");
        assert_eq!(state.as_deref(), Some(&b"state"[..]));
        let member = disk.contents("member");
        assert_eq!(member, None, "it is made again with the id of the log");
        if done {
            assert!(changes > 8, "only {changes} changes");
            break;
        }
    }
}

/// The power went when `member` had taken a new id, and `raft` had not moved its folder yet.
#[test]
fn a_new_id_of_member_gives_way_to_that_of_the_log() {
    let disk = SimDisk::new(1);
    live(Arc::new(disk.clone()));
    disk.put("member.retired-ab000000", b"of the old id");
    disk.put("member", b"of the new id");
    let mut stopped = find(Arc::new(disk.clone())).unwrap();
    stopped.begin(NEW, String::new()).unwrap();
    assert_eq!(disk.contents("member"), None);
}

/// Writes a witness which says that this node has come to entry 9.
fn write_witness(data: &Path, node: NodeId) {
    let member = RealDisk::open(data.join("member")).unwrap();
    let text = format!("leeky-raft witness 1\nnode {node}\ncluster {OLD}\nterm 3\nindex 9\n");
    let sealed = format!("{text}checksum {:08x}\n", crc32c::crc32c(text.as_bytes()));
    std::fs::write(member.directory().join(WITNESS_FILE), sealed).unwrap();
}

/// The volume with the present log is not mounted.
#[test]
fn the_log_of_an_earlier_id_is_not_taken_for_the_newest() {
    let (data, later) = (tempfile::tempdir().unwrap(), NodeId(7));
    let aside = data.path().join(format!("raft-retired-{NODE}"));
    live(Arc::new(RealDisk::open(aside).unwrap()));
    assert_eq!(Stopped::open(data.path()).unwrap().lost, None);
    write_witness(data.path(), later);
    let lost = Stopped::open(data.path()).unwrap().lost;
    assert_eq!(lost.map(|it| it.node_id), Some(later));
}

#[test]
fn only_a_directory_that_nobody_uses_and_that_has_a_log_is_taken() {
    let data = tempfile::tempdir().unwrap();
    let path = data.path();
    for nothing in [path.join("missing"), path.to_owned()] {
        let refused = Stopped::open(&nothing).unwrap_err();
        assert!(matches!(refused, StoppedError::Nothing { .. }), "{refused}");
        assert!(!path.join("missing").exists());
    }
    let raft = path.join("raft");
    live(Arc::new(RealDisk::open(&raft).unwrap()));
    let lock = DirectoryLock::acquire(&raft).unwrap();
    let refused = Stopped::open(path).unwrap_err();
    assert!(matches!(refused, StoppedError::Running(_)), "{refused}");
    drop(lock);
    // The witness knows of more than the log holds.
    write_witness(path, NODE);
    let mut stopped = Stopped::open(path).unwrap();
    assert_eq!((stopped.node, stopped.last), (NODE, LAST));
    assert!(stopped.lost.is_some() && !stopped.may_vote());
    DirectoryLock::acquire(&raft).unwrap_err();
    stopped.begin(NEW, String::new()).unwrap();
    drop(stopped);
    let again = Stopped::open(path).unwrap();
    assert_eq!(again.lost, None, "the daemon starts with what there is");
    assert_eq!(again.promised.as_ref().unwrap().successor, NEW);
    drop(again);
    std::fs::write(path.join(RESTORE_FILE), "").unwrap();
    let refused = Stopped::open(path).unwrap_err();
    assert!(matches!(refused, StoppedError::Waiting { .. }), "{refused}");
}
