//! Disks that cannot be written, and disks that are full.
//!
//! Each test makes a small file system of its own, in a mount namespace that only it sees and that
//! ends with it. Where the system refuses that, the test says `SKIPPED: mount` and passes.

use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::time::Duration;

use wire::raft::{self as pb, ErrorKind, ResultKind};
use wire::status::detail_of;

use super::writer::{SOON, all_live, ended, sentence};
use crate::cluster::{Cluster, PROCESSES, Process};
use crate::{saving::Forgetful, snapshots::Machine};

/// A tmpfs in a namespace of its own, reached through the process that lives there.
struct Mount {
    holder: Child,
    /// The holder ends when this is closed, also if the test is killed.
    _input: Option<ChildStdin>,
    at: PathBuf,
    as_user: bool,
}

impl Mount {
    /// `options` as `mount -o` has them. None: not allowed here.
    fn new(at: &Path, options: &str) -> Option<Mount> {
        let mount = [false, true]
            .into_iter()
            .find_map(|as_user| Mount::try_new(at, options, as_user));
        if mount.is_none() {
            tests::skipped("mount");
        }
        mount
    }

    fn try_new(at: &Path, options: &str, as_user: bool) -> Option<Mount> {
        std::fs::create_dir_all(at).unwrap();
        let script = "mount -t tmpfs -o \"$1\" tmpfs \"$2\" && echo mounted && exec cat";
        let mut holder = Command::new("unshare")
            .args(if as_user {
                &["-r", "-m"] as &[&str]
            } else {
                &["-m"]
            })
            .args([
                "--propagation",
                "private",
                "sh",
                "-c",
                script,
                "sh",
                options,
            ])
            .arg(at)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .ok()?;
        let input = holder.stdin.take();
        let mut said = String::new();
        let read = BufReader::new(holder.stdout.take()?).read_line(&mut said);
        let mount = Mount {
            holder,
            _input: input,
            at: at.to_owned(),
            as_user,
        };
        (read.is_ok() && said == "mounted\n").then_some(mount)
    }

    /// The file system, as it is reached from outside of its namespace.
    fn path(&self) -> PathBuf {
        let inside = self.at.strip_prefix("/").unwrap();
        Path::new("/proc")
            .join(self.holder.id().to_string())
            .join("root")
            .join(inside)
    }

    fn data_dir(&self) -> String {
        self.path().display().to_string()
    }

    /// A command in this namespace.
    fn inside(&self, words: &[&str]) -> Command {
        let mut command = Command::new("nsenter");
        command
            .args(["-t", &self.holder.id().to_string(), "-m"])
            .args(if self.as_user {
                &["-U", "--preserve-credentials"] as &[&str]
            } else {
                &[]
            })
            .args(words);
        command
    }

    fn remount(&self, options: &str) {
        let mut remount = self.inside(&["mount", "-o", &format!("remount,{options}")]);
        let remounted = remount.arg(&self.at).status();
        assert!(remounted.unwrap().success(), "remount,{options}");
    }
    /// Takes all of the room that is left.
    fn fill_up(&self) {
        let zeros = vec![0; 1 << 20];
        let mut ballast = std::fs::File::create(self.path().join("ballast")).unwrap();
        for length in [zeros.len(), 4096] {
            while std::io::Write::write_all(&mut ballast, &zeros[..length]).is_ok() {}
        }
    }

    fn make_room(&self) {
        std::fs::remove_file(self.path().join("ballast")).unwrap();
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        let _ = self.holder.kill();
        let _ = self.holder.wait();
    }
}

/// A cluster whose nodes with small disks are named, laid out and not started.
fn with_small_disks(nodes: usize, small: &[usize], options: &str) -> Option<(Vec<Mount>, Cluster)> {
    let mut cluster = Cluster::new(nodes);
    cluster.set(
        "LEEKY_FOUND_ALONE",
        if nodes == 1 { "true" } else { "false" },
    );
    cluster.set("LEEKY_SEGMENT_BYTES", &(1 << 20).to_string());
    let mut mounts = Vec::new();
    for number in small {
        let mount = Mount::new(&cluster.folder().join(format!("disk{number}")), options)?;
        cluster.set_for(*number, "LEEKY_DATA_DIR", &mount.data_dir());
        mounts.push(mount);
    }
    Some((mounts, cluster))
}

#[test]
fn a_read_only_data_directory_is_refused_in_one_sentence() {
    let Some((mounts, mut cluster)) = with_small_disks(1, &[1], "size=32m") else {
        return;
    };
    let [disk] = &mounts[..] else { unreachable!() };
    disk.remount("ro");
    is_refused(&cluster, disk);
    disk.remount("rw");
    cluster.start_all();
    cluster.wait_for_voters(1, SOON);
    cluster.put(1, "PUT kept safe").unwrap();
    cluster.kill_all();
    disk.remount("ro");
    is_refused(&cluster, disk);
    disk.remount("rw");
    cluster.start_all();
    cluster.wait_for_voters(1, SOON);
    assert_eq!(cluster.query(1, "GET kept", false).unwrap().data, "safe");
    drop(cluster);
}

fn is_refused(cluster: &Cluster, disk: &Mount) {
    for process in PROCESSES {
        let output = ended(&mut cluster.command(1, process));
        let sentence = sentence(&output);
        assert_eq!(output.status.code(), Some(1), "{process:?}: {sentence}");
        assert_eq!(sentence.lines().count(), 1, "{process:?}: {sentence}");
        assert_eq!(
            sentence.matches("Read-only file system").count(),
            1,
            "{process:?}: {sentence}"
        );
        assert!(
            sentence.contains(&disk.data_dir()),
            "{process:?}: {sentence}"
        );
        assert!(!sentence.contains("panicked"), "{process:?}: {sentence}");
    }
}

/// An old snapshot stays if a peer is fetching it when the next one is taken.
#[test]
fn an_old_snapshot_gives_way_when_there_is_no_room_for_a_new_one() {
    let Some((mounts, mut cluster)) = with_small_disks(1, &[1], "size=128m") else {
        return;
    };
    let [disk] = &mounts[..] else { unreachable!() };
    cluster.set("LEEKY_SNAPSHOT_ENTRIES", "20");
    cluster.start_all();
    cluster.wait_for_voters(1, SOON);
    let mut writes = LargeWrites::default();
    (0..100).for_each(|_| writes.put_one(&cluster, 1).unwrap());
    let (old, bytes) = cluster.eventually("a snapshot", SOON, |_| {
        let files = disk.path().join("raft").read_dir().unwrap();
        let is_snapshot =
            |it: &PathBuf| it.to_string_lossy().contains("/snapshot-0") && it.extension().is_none();
        let path = files.map(|it| it.unwrap().path()).find(is_snapshot)?;
        std::fs::read(&path).ok().map(|bytes| (path, bytes))
    });
    let write_until_it_is_removed = |cluster: &Cluster| {
        cluster.eventually("the old snapshot is removed", SOON, |it| {
            let _ = it.put(1, &format!("PUT again {}", value(0)));
            (!old.exists()).then_some(())
        });
    };
    write_until_it_is_removed(&cluster);
    cluster.kill_all();
    std::fs::write(&old, bytes).unwrap();
    // The reserve is 8 MiB, and a snapshot has 10 MB.
    let room = disk.path().join("room");
    std::fs::write(&room, vec![0; 17 << 20]).unwrap();
    disk.fill_up();
    std::fs::remove_file(room).unwrap();
    cluster.start_all();
    write_until_it_is_removed(&cluster);
    disk.make_room();
    writes.are_all_there(&cluster, 1);
    drop(cluster);
}

#[test]
fn the_alarm_of_a_failed_backup_ends_without_another_snapshot() {
    let Some((mounts, mut cluster)) = with_small_disks(1, &[1], "size=48m") else {
        return;
    };
    cluster.start_all();
    cluster.wait_for_voters(1, SOON);
    cluster.put(1, "PUT a 1").unwrap();
    cluster.wait_until_idle(SOON);
    mounts[0].fill_up();
    let has_alarm = |cluster: &Cluster, text: &str| {
        cluster
            .status(1)
            .unwrap()
            .alarms
            .iter()
            .any(|it| it.contains(text))
    };
    cluster.eventually("it is full", SOON, |it| {
        has_alarm(it, "is full").then_some(())
    });
    let saved = cluster.folder().join("saved").display().to_string();
    assert!(
        !cluster
            .raft_client(&["snapshot", "save", &saved])
            .status
            .success()
    );
    assert!(has_alarm(&cluster, "no snapshot"));
    mounts[0].make_room();
    cluster.eventually("the alarm ends", 2 * SOON, |it| {
        (!has_alarm(it, "no snapshot")).then_some(())
    });
}

/// Bytes of a value with which a small disk fills up soon.
const VALUE_BYTES: usize = 100_000;

/// Writes of large values, each under a key of its own.
#[derive(Default)]
struct LargeWrites {
    acknowledged: Vec<usize>,
    tried: usize,
}

impl LargeWrites {
    fn put_one(&mut self, cluster: &Cluster, number: usize) -> Result<(), ErrorKind> {
        self.tried += 1;
        let entry = format!("PUT large{} {}", self.tried, value(self.tried));
        let reply = cluster.put(number, &entry).map_err(|status| {
            let detail = detail_of(&status);
            detail
                .unwrap_or_else(|| panic!("no typed error: {status:?}"))
                .kind()
        })?;
        assert_eq!(reply.kind(), ResultKind::Ok);
        self.acknowledged.push(self.tried);
        Ok(())
    }

    fn put_when_there_is_room(&mut self, cluster: &Cluster, count: usize) {
        for _ in 0..count {
            cluster.eventually("the log has room", SOON, |it| self.put_one(it, 1).ok());
        }
    }

    fn are_all_there(&self, cluster: &Cluster, number: usize) {
        for key in &self.acknowledged {
            let query = format!("GET large{key}");
            let read = cluster.eventually(&query, SOON, |cluster| {
                cluster.query(number, &query, false).ok()
            });
            assert!(
                read.data == value(*key),
                "{query} at node {number}: other bytes"
            );
        }
    }
}

fn value(key: usize) -> String {
    let mut value = format!("{key:08}").repeat(VALUE_BYTES / 8);
    value.truncate(VALUE_BYTES);
    value
}

#[test]
fn a_full_disk_refuses_writes_and_goes_on_when_there_is_room() {
    let Some((mounts, mut cluster)) = with_small_disks(1, &[1], "size=48m") else {
        return;
    };
    let [disk] = &mounts[..] else { unreachable!() };
    cluster.start_all();
    cluster.wait_for_voters(1, SOON);
    let pids = PROCESSES.map(|process| cluster.node(1).pid(process));
    let mut writes = LargeWrites::default();
    let output = loop {
        assert!(writes.tried < 1000, "the disk does not fill up");
        if let Err(refused) = writes.put_one(&cluster, 1) {
            assert_eq!(refused, ErrorKind::LogFull, "after {} writes", writes.tried);
            let output = cluster.raft_client(&["PUT", "one", "more"]);
            // The state machine may have tidied its files meanwhile. Then there is room again.
            if !output.status.success() {
                break output;
            }
        }
    };
    assert_eq!(output.status.code(), Some(13));
    let told = sentence(&output);
    let reason = format!(
        "the disk of {}/raft is full but for the reserve of ",
        disk.data_dir()
    );
    assert!(
        told.starts_with("The log is full: ") && told.contains(&reason),
        "{told}"
    );
    assert!(told.ends_with("Nothing was written; make room on the disk, or raise MaxLogBytes"));
    // Reading needs no room.
    writes.are_all_there(&cluster, 1);

    // Others take even what was held back.
    disk.fill_up();
    for _ in 0..20 {
        let kind = writes.put_one(&cluster, 1).unwrap_err();
        assert_eq!(kind, ErrorKind::LogFull);
    }
    writes.are_all_there(&cluster, 1);
    assert!(cluster.says(&["LIST", "large1"]).contains("large1"));
    all_live(&mut cluster);
    disk.make_room();
    disk.remount("size=96m");
    cluster.eventually("it takes entries again", SOON, |cluster| {
        writes.put_one(cluster, 1).ok()
    });
    all_live(&mut cluster);
    assert_eq!(PROCESSES.map(|process| cluster.node(1).pid(process)), pids);
    writes.are_all_there(&cluster, 1);
    cluster.kill_all();
    cluster.start_all();
    cluster.wait_for_voters(1, SOON);
    writes.are_all_there(&cluster, 1);
    drop(cluster);
}

#[test]
fn clients_hear_that_full_disks_keep_the_nodes_from_voting() {
    let mut cluster = Cluster::new(3);
    let library = tests::compile_for_preload("daemons/full_log.c", &cluster.folder());
    let full = cluster.folder().join("full");
    cluster.set("LD_PRELOAD", library.to_str().unwrap());
    cluster.set("FULL_WHILE", full.to_str().unwrap());
    cluster.start_all();
    cluster.wait_for_voters(3, SOON);
    let leader = cluster.wait_for_leader(&[1, 2, 3], None, SOON);
    std::fs::write(&full, "").unwrap();
    cluster.kill(leader);
    // Only a node that has tried to write its vote knows that its disk is full. That may be just one.
    let stuck = cluster.eventually("a vote waits for room", SOON, |cluster| {
        let waits = |it: &usize| cluster.status(*it).is_some_and(|it| it.log_waits_for_room);
        cluster.numbers().find(waits)
    });
    let stuck = cluster.address(stuck).to_string();
    cluster.eventually("a write hears the reason", SOON, |cluster| {
        let put = cluster.raft_client(&["--endpoints", &stuck, "--timeout", "2s", "PUT", "a", "b"]);
        sentence(&put).find("cannot vote, because the disk is full")
    });
    cluster.eventually("status names it", SOON, |cluster| {
        let status = cluster.raft_client(&["status"]).stdout;
        String::from_utf8_lossy(&status).find("cannot write its log")
    });
    std::fs::remove_file(&full).unwrap();
    cluster.eventually("a write", SOON, |it| it.put(leader % 3 + 1, "PUT a b").ok());
}

/// A crash in the middle of a restore leaves data files that the state does not use.
#[test]
fn a_state_machine_starts_on_a_disk_that_its_own_leftovers_fill() {
    let Some((mounts, mut cluster)) = with_small_disks(1, &[1], "size=64m") else {
        return;
    };
    let [disk] = &mounts[..] else { unreachable!() };
    cluster.start_all();
    cluster.wait_for_voters(1, SOON);
    cluster.put(1, "PUT kept safe").unwrap();
    cluster.kill_process(1, Process::StateMachine);
    // Empty the lock file, so that the next process has no room for its id either.
    std::fs::write(disk.path().join("state-machine/lock"), "").unwrap();
    disk.fill_up();
    let leftover = disk.path().join("state-machine/state/part-1000");
    std::fs::rename(disk.path().join("ballast"), leftover).unwrap();
    cluster.start_process(1, Process::StateMachine);
    cluster.eventually("it serves", SOON, |cluster| {
        (cluster.query(1, "GET kept", false).ok()?.data == "safe").then_some(())
    });
    drop(cluster);
}

/// The log has taken an entry, and then others fill the disk: it cannot be applied. What was applied can be read.
#[test]
fn a_state_machine_without_room_answers_what_it_has() {
    let Some((mounts, mut cluster)) = with_small_disks(1, &[1], "size=64m") else {
        return;
    };
    let [disk] = &mounts[..] else { unreachable!() };
    cluster.start_all();
    cluster.wait_for_voters(1, SOON);
    cluster.put(1, "PUT kept safe").unwrap();
    let stuck = (0..20).any(|_| {
        // The room that there is now is believed in for half a second.
        cluster.put(1, "PUT kept safe").unwrap();
        disk.fill_up();
        let request = pb::PutEntryRequest {
            entry: "PUT late value".into(),
            timeout_ms: 3000,
            ..pb::PutEntryRequest::default()
        };
        let put = cluster.block_on(cluster.client(1).put_entry(request));
        let kind = detail_of(&put.unwrap_err()).unwrap().kind();
        if kind == ErrorKind::LogFull {
            disk.make_room();
            cluster.eventually("room is seen", SOON, |cluster| {
                cluster.put(1, "PUT kept safe").ok()
            });
        }
        kind == ErrorKind::OutcomeUnknown
    });
    assert!(stuck, "this test shows nothing");
    // The time of calls that do not need the state machine shows how busy this machine is.
    let (mut reads, mut others) = (Duration::ZERO, Duration::ZERO);
    for _ in 0..100 {
        let begun = std::time::Instant::now();
        let read = cluster.query(1, "GET kept", true).unwrap();
        assert_eq!(read.data, "safe");
        reads += begun.elapsed();
        let begun = std::time::Instant::now();
        cluster.status(1).unwrap();
        others += begun.elapsed();
        std::thread::sleep(Duration::from_millis(20));
    }
    let allowed = 5 * others + Duration::from_secs(8);
    assert!(reads < allowed, "{reads:?} beside {others:?}");
    let alarms = cluster.status(1).unwrap().alarms.join("\n");
    assert!(
        alarms.contains("applies nothing, and answers reads"),
        "{alarms}"
    );
    disk.make_room();
    cluster.eventually("it is applied", SOON, |cluster| {
        (cluster.query(1, "GET late", false).ok()?.data == "value").then_some(())
    });
    cluster.eventually("the alarm is over", SOON, |cluster| {
        cluster.status(1)?.alarms.is_empty().then_some(())
    });
    all_live(&mut cluster);
    drop(cluster);
}

#[test]
fn a_disk_that_others_fill_up_during_writes_kills_nobody() {
    let Some((mounts, mut cluster)) = with_small_disks(3, &[1, 2, 3], "size=64m") else {
        return;
    };
    cluster.start_all();
    cluster.wait_for_voters(3, SOON);
    let mut writes = LargeWrites::default();
    for round in 0..3 {
        for _ in 0..20 {
            // Room that was just made may not have been seen yet.
            cluster.eventually("a write", SOON, |cluster| writes.put_one(cluster, 1).ok());
        }
        for disk in &mounts {
            disk.fill_up();
        }
        // What came in before may still be answered, or not.
        for _ in 0..20 {
            let _ = writes.put_one(&cluster, 1 + round);
        }
        // Who cannot store a vote cannot elect either: there may be no leader to say LOG_FULL.
        let kind = cluster.eventually("refusal", SOON, |cluster| writes.put_one(cluster, 1).err());
        println!("round {round}: {kind:?}");
        all_live(&mut cluster);
        for disk in &mounts {
            disk.make_room();
        }
    }
    cluster.eventually("it takes entries again", SOON, |cluster| {
        writes.put_one(cluster, 2).ok()
    });
    let index = cluster.put(1, "PUT the end").unwrap().index;
    cluster.wait_for_applied(&[1, 2, 3], index, SOON);
    all_live(&mut cluster);
    for number in cluster.numbers() {
        writes.are_all_there(&cluster, number);
    }
    drop(cluster);
}

#[test]
fn a_follower_with_a_full_disk_lags_and_catches_up() {
    let Some((mounts, mut cluster)) = with_small_disks(3, &[3], "size=32m") else {
        return;
    };
    let [disk] = &mounts[..] else { unreachable!() };
    cluster.start_all();
    cluster.wait_for_voters(3, SOON);
    // A leader would refuse the entries.
    cluster.eventually("another node leads", SOON, |cluster| {
        let status = cluster.status(3)?;
        if status.role != "leader" {
            return (!status.leader?.node_id.is_empty()).then_some(());
        }
        let request = pb::TransferLeadershipRequest::default();
        let _ = cluster.block_on(cluster.client(3).transfer_leadership(request));
        None
    });
    let leader = cluster.wait_for_leader(&[1, 2], None, SOON);
    let mut writes = LargeWrites::default();
    let mut index = 0;
    while writes.tried < 300 {
        writes.put_one(&cluster, leader).unwrap();
        index = cluster.status(leader).unwrap().commit_index;
    }
    let alarm = cluster.eventually("the follower says that its disk is full", SOON, |cluster| {
        cluster
            .status(3)?
            .alarms
            .into_iter()
            .find(|alarm| alarm.contains(&disk.data_dir()))
    });
    assert!(alarm.contains("full"), "{alarm}");
    let lagging = cluster.status(3).unwrap();
    assert!(lagging.commit_index < index, "it lags");
    assert_eq!(
        lagging.term,
        cluster.status(leader).unwrap().term,
        "and it follows"
    );
    all_live(&mut cluster);
    disk.remount("size=256m");
    cluster.wait_for_applied(&[1, 2, 3], index, Duration::from_secs(60));
    all_live(&mut cluster);
    writes.are_all_there(&cluster, 3);
    drop(cluster);
}

/// Three voters, of which the third takes no entries, and a fourth node that is not started.
fn with_full_follower() -> Option<(Cluster, Vec<Mount>)> {
    let (mounts, mut cluster) = with_small_disks(4, &[3], "size=32m")?;
    (1..=3).for_each(|node| cluster.start(node));
    cluster.wait_for_voters(3, SOON);
    // Less than the reserve is left. So the log takes nothing, and the state machine has no error.
    let disk = rustix::fs::statvfs(mounts[0].path()).unwrap();
    let ballast = vec![0; (disk.f_bavail * disk.f_frsize) as usize - (3 << 19)];
    std::fs::write(mounts[0].path().join("ballast"), ballast).unwrap();
    cluster.eventually("it says so before any write", SOON, |cluster| {
        let mut alarms = cluster.status(3)?.alarms.into_iter();
        alarms.find(|it| it.contains("is full"))
    });
    cluster.eventually("it takes no entries", SOON, |cluster| {
        cluster.put(1, "PUT a 1").ok()?;
        let mut alarms = cluster.status(3)?.alarms.into_iter();
        alarms.find(|it| it.contains("takes no entries"))
    });
    Some((cluster, mounts))
}

#[test]
fn a_full_follower_sends_readers_and_watchers_away() {
    let Some((cluster, _mounts)) = with_full_follower() else {
        return;
    };
    let mut client = cluster.client(3);
    let watch = async {
        let request = pb::WatchRequest {
            query: "WATCH".into(),
            ..pb::WatchRequest::default()
        };
        let mut replies = client.watch(request).await?.into_inner();
        while replies.message().await?.is_some() {}
        Ok::<_, tonic::Status>(())
    };
    let end = cluster.block_on(async { tokio::time::timeout(2 * SOON, watch).await });
    let end = end.expect("the watch ends").unwrap_err();
    assert_eq!(detail_of(&end).unwrap().kind(), ErrorKind::WatchEnded);
    let read = pb::QueryRequest {
        query: "GET a".into(),
        ..pb::QueryRequest::default()
    };
    let refusal = cluster.block_on(client.query(read)).unwrap_err();
    assert!(refusal.message().contains("this node is full"), "{refusal}");
}

#[test]
fn a_full_follower_is_replaced_by_a_spare() {
    let Some((mut cluster, _mounts)) = with_full_follower() else {
        return;
    };
    cluster.start(4);
    cluster.eventually("it loses its vote", SOON, |cluster| {
        let mut nodes = cluster.status(1)?.nodes.into_iter();
        let learner = nodes.find(|it| it.standing == "learner")?;
        (cluster.number_of(&learner.node?.node_id)? == 3).then_some(())
    });
    cluster.eventually("the change is committed", SOON, |it| {
        it.put(1, "PUT a 2").ok()
    });
    cluster.kill(2);
    cluster.eventually("writes go on", SOON, |it| it.put(1, "PUT a 3").ok());
}

/// A single node whose log may have so many bytes. It is not started.
fn with_log_limit(bytes: u64) -> Cluster {
    let mut cluster = Cluster::new(1);
    cluster.set("LEEKY_FOUND_ALONE", "true");
    cluster.set("LEEKY_SEGMENT_BYTES", &(1 << 20).to_string());
    cluster.set("LEEKY_MAX_LOG_BYTES", &bytes.to_string());
    cluster
}

fn restart_with_log_limit(cluster: &mut Cluster, bytes: u64) {
    let ended = cluster.terminate(1, Process::Raft, SOON);
    assert_eq!(ended.code(), Some(0));
    cluster.set("LEEKY_MAX_LOG_BYTES", &bytes.to_string());
    cluster.start_process(1, Process::Raft);
    cluster.wait_for_voters(1, SOON);
}

#[test]
fn a_state_that_is_larger_than_the_limit_of_the_log_still_gets_snapshots() {
    let mut cluster = with_log_limit(10 << 20);
    cluster.set("LEEKY_SNAPSHOT_BYTES", &(1 << 20).to_string());
    cluster.start_all();
    cluster.wait_for_voters(1, SOON);
    let mut writes = LargeWrites::default();
    writes.put_when_there_is_room(&cluster, 300);
    writes.are_all_there(&cluster, 1);
}

#[test]
fn writes_go_on_when_the_limit_of_the_log_is_lowered_to_two_segments() {
    let mut cluster = with_log_limit(1 << 30);
    cluster.start_all();
    cluster.wait_for_voters(1, SOON);
    let mut writes = LargeWrites::default();
    writes.put_when_there_is_room(&cluster, 50);
    // After this snapshot the log is kept, and does not grow enough for the next one.
    let saved = cluster.folder().join("saved").display().to_string();
    cluster.says(&["snapshot", "save", &saved]);
    restart_with_log_limit(&mut cluster, 2 << 20);
    writes.put_when_there_is_room(&cluster, 50);
    writes.are_all_there(&cluster, 1);
}

#[test]
fn a_snapshot_is_taken_before_the_log_fills_the_disk() {
    let Some((_mounts, mut cluster)) = with_small_disks(1, &[1], "size=400m") else {
        return;
    };
    cluster.set("LEEKY_SNAPSHOT_BYTES", &(1 << 30).to_string());
    cluster.start_all();
    cluster.wait_for_voters(1, SOON);
    let entry = format!("PUT same {}", value(0).repeat(5));
    for _ in 0..1000 {
        cluster.eventually("the disk has room", SOON, |it| it.put(1, &entry).ok());
    }
}

#[test]
fn a_log_at_its_limit_refuses_writes_until_the_limit_is_raised() {
    let mut cluster = with_log_limit(4 << 20);
    // It has no snapshots, and counts its entries.
    let _machine = Machine::start(&cluster, 1, Forgetful::default);
    cluster.start_process(1, Process::Member);
    cluster.start_process(1, Process::Raft);
    cluster.wait_for_voters(1, SOON);
    let mut writes = LargeWrites::default();
    let refused = (0..100).find_map(|_| writes.put_one(&cluster, 1).err());
    assert_eq!(refused, Some(ErrorKind::LogFull));
    let output = cluster.raft_client(&["PUT", "one", "more"]);
    assert_eq!(output.status.code(), Some(13));
    assert!(sentence(&output).contains(&format!("MaxLogBytes is {}", 4 << 20)));
    let counted = |cluster: &Cluster| cluster.query(1, "count", false).unwrap().data;
    assert_eq!(counted(&cluster), writes.acknowledged.len().to_string());
    restart_with_log_limit(&mut cluster, 8 << 20);
    for _ in 0..10 {
        writes.put_one(&cluster, 1).unwrap();
    }
    assert_eq!(counted(&cluster), writes.acknowledged.len().to_string());
    assert!(cluster.runs(1, Process::Member) && cluster.runs(1, Process::Raft));
}
