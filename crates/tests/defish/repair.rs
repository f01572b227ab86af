//! Where copies go, how fast they are made anew, and what `defish status` says meanwhile.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use defish_core::keeper::pause_beside_clients;
use defish_core::model::{self, Going, Holder, Order, PutFile, Question, Reply, StoreGoes};
use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, prlimit};

use crate::clients::new_key;
use crate::cluster::Process;
use crate::disks::preload;
use crate::files::{Files, SOON, ask, have_copies, order, parts, stores};
use crate::s3::{Client, Request};

/// A process that ends when this is dropped, also if the test fails.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn await_three_copies(files: &Files) {
    files
        .cluster
        .eventually("three copies", SOON, |cluster| have_copies(cluster, 3).ok());
}

#[test]
fn repair_is_slow_only_while_some_node_serves_a_client() {
    const BYTES: usize = 40 << 20;
    const SMALL_FILES: u32 = 320;
    let mut files = Files::started(3);
    let here = files.file("here");
    std::fs::write(&here, vec![7; BYTES]).unwrap();
    files.says(1, &["put", &here, "photos/film"]);
    let at = (files.cluster.node(1).ip, 6006).into();
    let mut client = Client::new(at, new_key(&files, 1), SOON);
    for number in 0..SMALL_FILES {
        let put = Request {
            method: "PUT",
            path: &format!("/photos/{number}"),
            body: &[7; 2000],
            ..Request::default()
        };
        assert_eq!(files.cluster.block_on(client.ask(put)).unwrap().status, 200);
    }
    await_three_copies(&files);
    // Empties the disk of node 3. Returns the last words of that node about copying, and the time from then until it has the file.
    let refill = |files: &mut Files| {
        files.cluster.kill_process(3, Process::StateMachine);
        std::fs::remove_dir_all(files.cluster.data(3).join("files")).unwrap();
        let begun = Instant::now();
        files.cluster.start_process(3, Process::StateMachine);
        await_three_copies(files);
        let log = files.cluster.log(3, Process::StateMachine);
        let said = log.lines().rfind(|line| line.contains("copying"));
        (said.unwrap().to_owned(), begun.elapsed())
    };
    let serves_clients = |files: &Files| {
        let mut node = TcpStream::connect((files.cluster.node(1).ip, 6006)).unwrap();
        node.write_all(b"GET /_defish/part/0/0/0 HTTP/1.0\r\n\r\n")
            .unwrap();
        std::io::read_to_string(node).unwrap().contains(" 200 ")
    };

    // The download stops in the middle, because its file is a pipe that nobody reads.
    let pipe = Command::new("mkfifo").arg(files.file("back")).status();
    assert!(pipe.unwrap().success());
    let await_quiet = |files: &Files| {
        files.cluster.eventually("no client", SOON, |_| {
            (!serves_clients(files)).then_some(())
        });
    };
    await_quiet(&files);
    let mut download = files.command(1, &["get", "photos/film", &files.file("back")]);
    let download = Running(download.spawn().unwrap());
    files
        .cluster
        .eventually("a client", SOON, |_| serves_clients(&files).then_some(()));
    let (said, time) = refill(&mut files);
    // The request has begun long ago by now, and still counts.
    let (said_later, _) = refill(&mut files);
    let is_still_served = serves_clients(&files);
    drop(download);
    assert!(
        said.ends_with("slowly") && said_later.ends_with("slowly"),
        "{said} {said_later}"
    );
    assert!(
        is_still_served && time >= pause_beside_clients(BYTES as u64),
        "{time:?}"
    );
    // Small parts come in groups, and the pauses of the last group follow its copies.
    let copies = files.cluster.data(3).join("files/parts").read_dir();
    let copies = copies.unwrap().map(|it| it.unwrap().metadata().unwrap());
    let small = copies.filter(|it| it.len() < BYTES as u64);
    let dates = BTreeSet::from_iter(small.map(|it| it.created().or(it.modified()).unwrap()));
    let time = dates
        .last()
        .unwrap()
        .duration_since(*dates.first().unwrap());
    assert!(time.unwrap() >= pause_beside_clients(0) * (SMALL_FILES - 32));

    await_quiet(&files);
    let (said, _) = refill(&mut files);
    assert!(said.ends_with("at full speed"), "{said}");
}

#[test]
fn uploads_do_not_wait_for_a_node_that_is_known_to_hang() {
    let files = Files::started(3);
    let leader = files.cluster.wait_for_voters(3, SOON);
    let number = leader % 3 + 1;
    files
        .cluster
        .signal_process(number, Process::StateMachine, Signal::STOP);
    files.cluster.eventually("both others miss it", SOON, |it| {
        let (stores, name) = (stores(it)?, format!("n{number}"));
        let id = stores.iter().find(|it| it.node == name)?.id;
        let mut others = stores.iter().filter(|it| it.id != id);
        others.all(|it| it.missing == [id]).then_some(())
    });
    // More than the system takes for a process that reads nothing.
    let here = files.file("here");
    std::fs::write(&here, vec![7; 20 << 20]).unwrap();
    files.says(leader, &["put", &here, "photos/film"]);
    let log = files.cluster.log(leader, Process::StateMachine);
    assert!(!log.contains("has delayed an upload"), "{log}");
}

#[test]
fn a_small_upload_gives_up_early_when_the_nodes_that_it_needs_hang() {
    let files = Files::started(3);
    let leader = files.cluster.wait_for_voters(3, SOON);
    files.says(leader, &["put", "/dev/null", "photos/empty"]);
    for node in (1..=3).filter(|it| *it != leader) {
        files
            .cluster
            .signal_process(node, Process::StateMachine, Signal::STOP);
    }
    // The system takes these bytes for a process that reads nothing, so only the answer is missing.
    let here = files.file("here");
    std::fs::write(&here, vec![7; 5000]).unwrap();
    let mut put = files.command(leader, &["put", &here, "photos/cat"]);
    let mut put = Running(put.spawn().unwrap());
    let refusal = files.cluster.eventually("it is refused", SOON, |it| {
        let log = it.log(leader, Process::StateMachine);
        let line = log.lines().find(|it| it.contains("an upload was refused"));
        line.map(str::to_owned)
    });
    assert!(refusal.contains("seem to hang or to be off"), "{refusal}");
    for node in (1..=3).filter(|it| *it != leader) {
        files
            .cluster
            .signal_process(node, Process::StateMachine, Signal::CONT);
    }
    assert!(put.0.wait().unwrap().success(), "the client tries again");
}

#[test]
fn uploads_prefer_nodes_that_have_failed_once_to_dead_ones() {
    let mut files = Files::started(5);
    files.says(1, &["put", "/dev/null", "photos/empty"]);
    for node in [4, 5] {
        files.cluster.kill_process(node, Process::StateMachine);
    }
    files.cluster.eventually("node 1 misses both", SOON, |it| {
        let stores = stores(it)?;
        let own = stores.iter().find(|it| it.node == "n1")?;
        (own.missing.len() == 2).then_some(())
    });
    // The three others fail one read each.
    let here = files.file("here");
    std::fs::write(&here, vec![7; 5000]).unwrap();
    files.says(1, &["put", &here, "photos/lost"]);
    await_three_copies(&files);
    for node in 1..=3 {
        let parts = std::fs::read_dir(files.cluster.data(node).join("files/parts"));
        std::fs::remove_file(parts.unwrap().next().unwrap().unwrap().path()).unwrap();
    }
    assert!(!files.run(1, &["get", "photos/lost", "-"]).status.success());

    for _ in 0..20 {
        files.says(1, &["put", &here, "photos/cat"]);
    }
    let log = files.cluster.log(1, Process::StateMachine);
    assert!(!log.contains("an upload was refused"), "{log}");
}

#[test]
fn the_copies_on_a_disk_that_hangs_are_made_anew() {
    let files = Files::started(4);
    let here = files.file("here");
    std::fs::write(&here, [7; 5000]).unwrap();
    files.says(1, &["put", &here, "photos/cat.jpg"]);
    await_three_copies(&files);
    let holds = |node: &usize| {
        files
            .says(1, &["store", &format!("n{node}")])
            .contains("cat")
    };
    let node = (1..=4).find(holds).unwrap();

    // The store reads its file `mark` to see whether its disk answers. A pipe in that place makes it wait.
    let mark = files.cluster.data(node).join("files/mark");
    let [pipe, new] = ["pipe", "new"].map(|name| mark.with_file_name(name));
    assert!(
        Command::new("mkfifo")
            .arg(&pipe)
            .status()
            .unwrap()
            .success()
    );
    let marked = std::fs::read(&mark).unwrap();
    std::fs::hard_link(&pipe, &new).unwrap();
    std::fs::rename(&new, &mark).unwrap();
    let status = || String::from_utf8(files.run(1, &["status"]).stdout).unwrap();
    let warning = format!("n{node} does not answer");
    files.cluster.eventually("it is replaced", 2 * SOON, |_| {
        (status().contains(&warning) && !holds(&node)).then_some(())
    });
    let log = files.cluster.log(node, Process::StateMachine);
    assert!(log.contains("check this disk"), "{log}");
    let parts = mark.with_file_name("parts");
    let on_its_disk = || std::fs::read_dir(&parts).unwrap().count();
    files.cluster.eventually("it avoids its disk", SOON, |_| {
        let before = on_its_disk();
        for _ in 0..10 {
            files.says(node, &["put", &here, "photos/dog.jpg"]);
        }
        (on_its_disk() == before).then_some(())
    });

    std::fs::write(&new, marked).unwrap();
    std::fs::rename(&new, &mark).unwrap();
    // The store waits until somebody opens the pipe for writing. Opening it for reading, too, keeps this test from blocking.
    let writer = std::fs::File::options().read(true).write(true).open(&pipe);
    drop(writer.unwrap());
    files.cluster.eventually("it is back", SOON, |_| {
        (!status().contains(&warning)).then_some(())
    });
    await_three_copies(&files);
}

#[test]
fn each_zone_gets_a_copy() {
    let mut files = Files::new(4);
    // With a line end of Windows, which is no part of the name.
    files.cluster.set_for(4, "LEEKY_ZONE", "garage\r");
    files.start();
    let here = files.file("here");
    std::fs::write(&here, [7; 5000]).unwrap();
    // Without zones, a quarter of them would not go to node 4.
    for number in 0..40 {
        files.says(1, &["put", &here, &format!("photos/{number}")]);
    }
    files
        .cluster
        .eventually("all are in the garage", SOON, |_| {
            (files.says(1, &["store", "n4"]).lines().count() == 40).then_some(())
        });
    assert_eq!(files.says(1, &["ls", "--in-one-zone"]), "");
    let status = files.says(1, &["status", "--json"]);
    assert!(status.contains("\"zone\": \"garage\""), "{status}");
    let status = files.says(1, &["status"]);
    let zones = Vec::from_iter(status.lines().filter(|it| it.contains(", zone ")));
    assert!(
        matches!(zones[..], [it] if it.starts_with("n4: ") && it.ends_with("zone garage")),
        "{status}"
    );
    files.cluster.kill(4);
    files.cluster.eventually("all are in one zone", SOON, |_| {
        let listed = files.says(1, &["ls", "--in-one-zone"]);
        (listed.lines().count() == 40).then_some(())
    });
}

#[test]
fn a_node_that_left_the_log_with_the_only_copy_can_bring_it_back() {
    let mut files = Files::started(1);
    let (here, back) = (files.file("here"), files.file("back"));
    std::fs::write(&here, [7; 5000]).unwrap();
    files.says(1, &["put", &here, "photos/cat.jpg"]);
    // Three nodes join. They cannot copy the file, because it is hidden until node 1 has left.
    files.cluster.set("LEEKY_FOUND_ALONE", "false");
    let others = [(); 3].map(|()| files.cluster.add());
    let parts = files.cluster.data(1).join("files/parts");
    let part = parts.read_dir().unwrap().next().unwrap().unwrap().path();
    let hidden = parts.with_file_name("hidden");
    std::fs::rename(&part, &hidden).unwrap();
    others.iter().for_each(|node| files.cluster.start(*node));
    others.iter().for_each(|node| files.await_stores(*node, 4));
    files
        .cluster
        .eventually("node 1 leaves the log", SOON, |cluster| {
            cluster
                .raft_client(&["leave", "n1"])
                .status
                .success()
                .then_some(())
        });
    assert_eq!(
        files.cluster.exited(1, Process::Raft, SOON).code(),
        Some(76)
    );
    files.cluster.kill(1);
    std::fs::rename(&hidden, &part).unwrap();

    let status = files.cluster.eventually("it is missed", SOON, |_| {
        let status = String::from_utf8(files.run(2, &["status"]).stdout).unwrap();
        status.contains("n1 does not answer").then_some(status)
    });
    assert!(
        status.contains("3 copies short, and they may stay so"),
        "{status}"
    );
    assert!(status.contains("remove DATADIR/taken-out"), "{status}");
    let unread = files.run(2, &["get", "photos/cat.jpg", &back]);
    assert!(
        String::from_utf8_lossy(&unread.stderr).contains("cannot be read now"),
        "{unread:?}"
    );

    let introducer = files.cluster.node(2).ip.to_string();
    files.cluster.set_for(1, "LEEKY_INTRODUCER", "false");
    files.cluster.set_for(1, "LEEKY_INTRODUCERS", &introducer);
    files.cluster.bring_back(1);
    await_three_copies(&files);
    files.says(2, &["get", "photos/cat.jpg", &back]);
    assert_eq!(std::fs::read(&back).unwrap(), [7; 5000]);
}

/// Restores a snapshot that knows `photos/cat.jpg`, after the only node has founded an empty cluster and has done `meanwhile`.
fn restored_after_an_empty_cluster(meanwhile: fn(&Files, &Path)) -> Files {
    let mut files = Files::started(1);
    let [here, saved] = ["here", "saved"].map(|it| files.file(it));
    let data = files.cluster.data(1);
    let lose_the_log = |files: &mut Files| {
        files.cluster.kill(1);
        for folder in ["raft", "member", "state-machine"] {
            std::fs::remove_dir_all(data.join(folder)).unwrap();
        }
    };
    let snapshot = |files: &Files, words: &[&str]| {
        let done = files.cluster.raft_client(&[&["snapshot"], words].concat());
        assert!(done.status.success(), "{done:?}");
        String::from_utf8(done.stdout).unwrap()
    };
    std::fs::write(&here, [7; 5000]).unwrap();
    files.says(1, &["put", &here, "photos/cat.jpg"]);
    snapshot(&files, &["save", &saved]);
    lose_the_log(&mut files);
    files.start();
    meanwhile(&files, &await_part_aside(&files));
    lose_the_log(&mut files);
    let advice = snapshot(
        &files,
        &["restore", &saved, "--data", data.to_str().unwrap()],
    );
    assert!(advice.contains("keep the folder `files`"), "{advice}");
    files.start();
    files
}

/// A virtual machine is set back to an image, and the folder `files` is on another disk.
#[test]
fn files_that_are_newer_than_the_log_lie_aside() {
    let mut files = Files::started(1);
    let [here, out] = ["here", "out"].map(|it| files.file(it));
    let (data, image) = (files.cluster.data(1), files.cluster.folder().join("image"));
    std::fs::write(&here, [7; 5000]).unwrap();
    files.says(1, &["put", &here, "photos/old.jpg"]);
    files.cluster.kill(1);
    tests::copy(&data, &image);
    files.cluster.start(1);
    files.await_stores(1, 1);
    files.says(1, &["put", &here, "photos/new.jpg"]);
    files.cluster.kill(1);
    for folder in ["raft", "member", "state-machine"] {
        std::fs::remove_dir_all(data.join(folder)).unwrap();
        tests::copy(&image.join(folder), &data.join(folder));
    }
    files.cluster.start(1);
    await_part_aside(&files);
    files.says(1, &["put", &here, "photos/later.jpg"]);
    let parts = std::fs::read_dir(data.join("files/parts")).unwrap();
    let newest = parts.map(|it| it.unwrap().file_name()).max().unwrap();
    let newest = u64::from_str_radix(newest.to_str().unwrap(), 16).unwrap();
    assert!(newest > defish_core::limits::LEAP, "the ids did not leap");
    files.says(1, &["get", "photos/old.jpg", &here]);
    files.says(1, &["rescue", data.to_str().unwrap(), &out]);
    assert_eq!(std::fs::read(out + "/photos/new.jpg").unwrap(), [7; 5000]);
}

fn await_part_aside(files: &Files) -> std::path::PathBuf {
    let aside = files.cluster.data(1).join("files/aside");
    let first = |_: &_| std::fs::read_dir(&aside).ok()?.next();
    let found = files.cluster.eventually("a part lies aside", SOON, first);
    found.unwrap().path()
}

#[test]
fn files_come_back_if_the_nodes_have_founded_an_empty_cluster_before_the_restore() {
    let files = restored_after_an_empty_cluster(|files, _| {
        files.cluster.eventually("status warns", SOON, |_| {
            let status = files.says(1, &["status"]);
            status.find("LOOK: the cluster has no files, but")
        });
    });
    let back = files.file("back");
    files.says(1, &["get", "photos/cat.jpg", &back]);
    assert_eq!(std::fs::read(&back).unwrap(), [7; 5000]);
    assert!(!files.says(1, &["status"]).contains("aside"));
}

#[test]
fn a_file_of_the_empty_cluster_is_not_taken_for_the_one_with_its_id() {
    let files = restored_after_an_empty_cluster(|files, old_part| {
        std::fs::remove_file(old_part).unwrap();
        let here = files.file("here");
        std::fs::write(&here, [8; 5000]).unwrap();
        files.says(1, &["put", &here, "photos/dog.jpg"]);
        let parts = files.cluster.data(1).join("files/parts");
        let has_same_id = parts.join(old_part.file_name().unwrap()).exists();
        assert!(has_same_id, "the test needs that: {old_part:?}");
    });
    let kept = std::fs::read(await_part_aside(&files)).unwrap();
    assert!(kept.starts_with(&[8; 5000]));
    files.cluster.eventually("the loss is reported", SOON, |_| {
        files.says(1, &["ls", "--damaged"]).find("cat.jpg")
    });
}

#[test]
fn a_store_that_loses_its_mark_begins_again_and_keeps_its_files() {
    let mut files = Files::started(1);
    let (here, back) = (files.file("here"), files.file("back"));
    std::fs::write(&here, [7; 5000]).unwrap();
    files.says(1, &["put", &here, "photos/cat.jpg"]);
    std::fs::remove_file(files.cluster.data(1).join("files/mark")).unwrap();
    // In a real node, the process that watches the others starts it again.
    files.cluster.exited(1, Process::StateMachine, SOON);
    files.cluster.start_process(1, Process::StateMachine);
    files.cluster.eventually("it is read", SOON, |_| {
        let read = files.run(1, &["get", "photos/cat.jpg", &back]);
        read.status.success().then_some(())
    });
    assert_eq!(std::fs::read(&back).unwrap(), [7; 5000]);
    files.cluster.eventually("the warnings end", SOON, |_| {
        files.says(1, &["status"]).find("\nOK")
    });
}

/// Copies the folder `files` from one data directory to another one.
fn copy_store(from: &Path, to: &Path) {
    tests::copy(&from.join("files"), to);
}

/// A running cluster, and one that is not started, whose first node has a snapshot of the running one.
fn old_and_restored(nodes: usize) -> (Files, Files) {
    let (old, mut new) = (Files::started(nodes), Files::new(nodes));
    let (saved, data) = (old.file("saved"), new.cluster.data(1));
    old.cluster.says(&["snapshot", "save", &saved]);
    let data = data.to_str().unwrap();
    new.cluster
        .says(&["snapshot", "restore", &saved, "--data", data]);
    new.key = old.key.clone();
    (old, new)
}

#[test]
fn stores_that_are_restored_beside_their_old_cluster_keep_their_ids() {
    let (old, mut new) = old_and_restored(2);
    // The first one finds a state of another cluster, and the second one a record from before the restore.
    for node in [1, 2] {
        copy_store(&old.cluster.data(node), &new.cluster.data(node));
        new.cluster.start(node);
        let address = format!("{}:6006", new.cluster.node(node).ip);
        new.cluster
            .eventually("its record has the new address", SOON, |it| {
                let stores = stores(it)?;
                (stores.len() == 2 && stores.iter().any(|it| it.address == address)).then_some(())
            });
    }
}

#[test]
fn a_restored_cluster_does_not_count_on_stores_that_serve_the_old_one() {
    let (old, mut new) = old_and_restored(2);
    let here = old.file("here");
    for node in [1, 2] {
        new.cluster.start(node);
        new.await_stores(node, 2 + node);
    }
    std::fs::write(&here, [7; 5000]).unwrap();
    new.says(2, &["put", &here, "photos/cat.jpg"]);
    let (_, part) = parts(&new.cluster).unwrap().pop_first().unwrap();
    let old_stores = Vec::from_iter(stores(&old.cluster).unwrap().iter().map(|it| it.id));
    assert!(!old_stores.iter().any(|it| part.is_on(*it)), "{part:?}");
    new.cluster.eventually("they count as away", SOON, |it| {
        stores(it)?.into_iter().find(|it| it.missing == old_stores)
    });
}

#[test]
fn reports_in_a_snapshot_do_not_count_while_no_store_has_started_after_the_restore() {
    let (_old, mut new) = old_and_restored(1);
    let data = new.cluster.data(1);
    // The store waits for this pipe, as it would for a slow disk.
    std::fs::create_dir(data.join("files")).unwrap();
    let pipe = Command::new("mkfifo").arg(data.join("files/mark")).status();
    assert!(pipe.unwrap().success());
    new.cluster.start(1);
    let status = new.cluster.eventually("the log answers", SOON, |_| {
        let status = String::from_utf8(new.run(1, &["status"]).stdout).unwrap();
        status.contains("n1: disk").then_some(status)
    });
    let left = String::from_utf8(new.run(1, &["leave", "n1"]).stderr).unwrap();
    assert!(!stores(&new.cluster).unwrap()[0].leaving, "{left}");
    let damaged = String::from_utf8(new.run(1, &["ls", "--damaged"]).stderr).unwrap();
    for said in [status, left, damaged] {
        assert!(said.contains("no file store has started"), "{said}");
    }
}

#[test]
fn a_node_with_a_cloned_folder_becomes_a_new_store() {
    let mut files = Files::started(2);
    let here = files.file("here");
    std::fs::write(&here, [7; 5000]).unwrap();
    files.says(1, &["put", &here, "photos/cat.jpg"]);
    let starts = |files: &Files| {
        let stores = stores(&files.cluster).unwrap().into_iter();
        Vec::from_iter(stores.map(|it| (it.id, it.start)))
    };
    let before = starts(&files);
    let clone = files.cluster.add();
    copy_store(&files.cluster.data(2), &files.cluster.data(clone));
    files.cluster.start(clone);
    files.cluster.exited(clone, Process::StateMachine, SOON);
    let log = files.cluster.log(clone, Process::StateMachine);
    assert!(
        log.contains("runs with a copy of this node's folder"),
        "{log}"
    );
    assert_eq!(starts(&files), before);
    // In a real node, the process that watches the others does this.
    files.cluster.start_process(clone, Process::StateMachine);
    await_three_copies(&files);
}

#[test]
fn a_node_does_not_start_on_the_folder_of_another_one() {
    let mut files = Files::started(2);
    let here = files.file("here");
    std::fs::write(&here, [7; 5000]).unwrap();
    files.says(1, &["put", &here, "photos/cat.jpg"]);
    let (shared, new) = (files.cluster.data(1).join("files"), files.cluster.add());
    std::fs::write(shared.join("incoming/7"), "an upload that goes on").unwrap();
    let content = || {
        let parts = std::fs::read_dir(shared.join("parts")).unwrap();
        (
            parts.count(),
            ["mark", "incoming/7"].map(|it| std::fs::read(shared.join(it)).ok()),
        )
    };
    let before = content();
    std::fs::create_dir_all(files.cluster.data(new)).unwrap();
    std::os::unix::fs::symlink(&shared, files.cluster.data(new).join("files")).unwrap();
    preload(&mut files, new, "no_locks");
    files.cluster.start(new);
    files.cluster.exited(new, Process::StateMachine, SOON);
    let log = files.cluster.log(new, Process::StateMachine);
    assert!(log.contains("uses the same folder"), "{log}");
    assert_eq!(content(), before);
}

#[test]
fn a_store_outlives_a_lack_of_file_descriptors() {
    let mut files = Files::started(1);
    let (here, process) = (files.file("here"), Process::StateMachine);
    std::fs::write(&here, [7; 5000]).unwrap();
    let pid = files.cluster.node(1).pid(process).unwrap();
    let pid = Pid::from_raw(pid.try_into().unwrap());
    let (current, maximum) = (Some(0), getrlimit(Resource::Nofile).maximum);
    let limit = prlimit(pid, Resource::Nofile, Rlimit { current, maximum }).unwrap();
    // Nothing tells when the store has looked for its certificate, which it does every 2 s.
    std::thread::sleep(Duration::from_secs(5));
    assert!(files.cluster.runs(1, process));
    prlimit(pid, Resource::Nofile, limit).unwrap();
    files.says(1, &["put", &here, "photos/cat.jpg"]);
}

#[test]
fn the_operator_hears_what_to_do_when_a_node_dies_while_another_one_leaves() {
    let mut files = Files::started(4);
    let here = files.file("here");
    std::fs::write(&here, [7; 5000]).unwrap();
    files.cluster.kill(4);
    files.says(1, &["put", &here, "photos/cat.jpg"]);
    files
        .cluster
        .eventually("three copies, and n4 is missed", 2 * SOON, |it| {
            have_copies(it, 3).ok()?;
            let status = String::from_utf8(files.run(1, &["status"]).stdout).unwrap();
            status.contains("n4 does not answer").then_some(())
        });
    // As if the leave had begun before node 4 died.
    let mut all = stores(&files.cluster).unwrap().into_iter();
    let store = all.find(|it| it.node == "n3").unwrap().id;
    let going = Going::Leaves.into();
    order(
        &files.cluster,
        0,
        Order::StoreGoes(StoreGoes { store, going }),
    );
    let status = files.says(1, &["status"]);
    assert!(status.contains("`defish leave n3 --undo`"), "{status}");
    let of_log = files.cluster.says(&["status"]);
    assert!(of_log.contains("run defish leave NODE before"), "{of_log}");

    let mut leave = files.command(1, &["leave", "n3"]);
    let mut leave = Running(leave.stderr(Stdio::piped()).spawn().unwrap());
    let lines = BufReader::new(leave.0.stderr.take().unwrap()).lines();
    let said = std::thread::spawn(|| Vec::from_iter(lines.take(2).map(Result::unwrap)).concat());
    let has_spoken = |_: &_| said.is_finished().then_some(());
    files
        .cluster
        .eventually("it says why it waits", SOON, has_spoken);
    let said = said.join().unwrap();
    assert!(said.contains("n4 does not answer. The copies"), "{said}");
}

#[test]
fn a_file_counts_as_lost_when_all_its_holders_are_dead_and_told_to_leave() {
    let mut files = Files::started(5);
    files.says(1, &["put", "/dev/null", "photos/empty"]);
    let mut all = stores(&files.cluster).unwrap();
    all.sort_by_key(|it| it.node.clone());
    let holder = |it: &model::Store| Holder {
        store: it.id,
        start: it.start,
    };
    [4, 5].into_iter().for_each(|node| files.cluster.kill(node));
    let status = || String::from_utf8(files.run(1, &["status"]).stdout).unwrap();
    let are_missed = |_: &_| (status().matches("does not answer:").count() == 2).then_some(());
    files
        .cluster
        .eventually("both are missed", SOON, are_missed);

    // The log hears that the two dead nodes have a file.
    let Ok(Reply::Buckets(known)) = ask(&files.cluster, &Question::Buckets(())) else {
        panic!("no bucket")
    };
    let mut put = PutFile::default();
    (put.file.size, put.checksums) = (5000, vec![7]);
    put.path = model::Path::new("photos", known.buckets["photos"].created, "cat.jpg");
    put.holders = all[3..].iter().map(holder).collect();
    let ticket = order(&files.cluster, 0, Order::OpenTickets(holder(&all[0])));
    order(
        &files.cluster,
        ticket.try_into().unwrap(),
        Order::PutFile(put),
    );

    assert_eq!(files.says(1, &["ls", "--unreadable"]), "photos/cat.jpg\n");
    let holders = files.run(1, &["ls", "photos/cat.jpg"]);
    let said = String::from_utf8(holders.stderr).unwrap();
    assert!(said.contains("holders that do not answer: n"), "{said}");
    assert!(said.contains("n4") && said.contains("n5"), "{said}");
    let leaves = [("n4", ""), ("n5", "photos/cat.jpg\n")].map(|(node, lost)| {
        let leave = Running(files.command(1, &["leave", node]).spawn().unwrap());
        let row = format!("{node} does not answer, and other nodes take over");
        files
            .cluster
            .eventually(&row, SOON, |_| status().contains(&row).then_some(()));
        assert_eq!(files.says(1, &["ls", "--damaged"]), lost);
        leave
    });
    files.says(1, &["delete", "photos/cat.jpg"]);
    for mut leave in leaves {
        let ended = files
            .cluster
            .eventually("it has left", SOON, |_| leave.0.try_wait().unwrap());
        assert!(ended.success());
    }
}

#[test]
fn a_leave_does_not_succeed_while_the_disk_may_be_needed() {
    let mut files = Files::started(3);
    let (here, folder) = (files.file("here"), files.cluster.data(3).join("files"));
    let why_not = |files: &Files| {
        let refused = files.run(1, &["leave", "n3"]);
        let said = String::from_utf8(refused.stderr).unwrap();
        assert_eq!(refused.status.code(), Some(1), "{said}");
        assert!(said.contains("keep its disk"), "{said}");
        said
    };
    let await_status = |files: &Files, text: &str, is_there: bool| {
        let is_so = |_: &_| (files.says(1, &["status"]).contains(text) == is_there).then_some(());
        files.cluster.eventually(text, SOON, is_so);
    };
    std::fs::write(folder.join("aside/1"), "old").unwrap();
    await_status(&files, "files/aside", true);
    assert!(why_not(&files).contains("files/aside"));
    await_status(&files, "keep it until defish leave succeeds", true);
    std::fs::remove_file(folder.join("aside/1")).unwrap();
    await_status(&files, "files/aside", false);
    files.says(1, &["leave", "n3"]);
    await_status(&files, "it can be stopped", true);
    let status = files.says(1, &["status", "--json"]);
    let status: serde_json::Value = serde_json::from_str(&status).unwrap();
    let mut rows = status["stores"].as_array().unwrap().iter();
    let id = &rows.find(|it| it["node"] == "n3").unwrap()["store"];
    files.says(1, &["leave", &id.to_string(), "--undo"]);

    // The node starts before its disk is mounted. That disk has the last good copy.
    std::fs::write(&here, [7; 5000]).unwrap();
    files.says(1, &["put", &here, "photos/cat.jpg"]);
    files
        .cluster
        .eventually("three copies", SOON, |it| have_copies(it, 3).ok());
    for node in [1, 2] {
        let parts = files.cluster.data(node).join("files/parts");
        for part in std::fs::read_dir(parts).unwrap() {
            std::fs::write(part.unwrap().path(), [8; 5000]).unwrap();
        }
    }
    files.cluster.kill_process(3, Process::StateMachine);
    std::fs::rename(&folder, files.file("not mounted")).unwrap();
    files.cluster.start_process(3, Process::StateMachine);
    files.cluster.eventually("n3 has a new store", SOON, |_| {
        let copies = files.run(1, &["store", "n3"]);
        (copies.status.success() && copies.stdout.is_empty()).then_some(())
    });
    files.await_no_store_missed();
    assert!(!why_not(&files).contains("files/aside"));
}

/// A store comes off the list if its disk is emptied, or if another node takes its address.
#[test]
fn a_leave_does_not_succeed_because_its_store_comes_off_the_list() {
    let mut files = Files::started(3);
    let here = files.file("here");
    std::fs::write(&here, [7; 5000]).unwrap();
    files.says(1, &["put", &here, "photos/cat.jpg"]);
    files
        .cluster
        .eventually("three copies", SOON, |it| have_copies(it, 3).ok());
    let all = stores(&files.cluster).unwrap();
    let store = all.iter().find(|it| it.node == "n3").unwrap().id;
    let goes = |going: Going| {
        let going = going.into();
        Order::StoreGoes(StoreGoes { store, going })
    };
    files.cluster.kill_process(3, Process::StateMachine);
    order(&files.cluster, 0, goes(Going::Leaves));
    let said = files.file("said");
    let mut leave = files.command(1, &["leave", "n3"]);
    leave.stderr(std::fs::File::create(&said).unwrap());
    let mut leave = Running(leave.spawn().unwrap());
    let says = |text| std::fs::read_to_string(&said).ok()?.find(text);
    files
        .cluster
        .eventually("it waits", SOON, |_| says("may wait for ever"));
    order(&files.cluster, 0, goes(Going::Forgotten));
    files
        .cluster
        .eventually("it still waits", SOON, |_| says("keep its disk"));
    files.cluster.start_process(3, Process::StateMachine);
    let ended = files
        .cluster
        .eventually("it ends", SOON, |_| leave.0.try_wait().unwrap());
    assert!(!ended.success() && says("was undone").is_some());
}
