//! Disks that fail or are too small, and what the operator hears of them.

use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};

use crate::cluster::Process;
use crate::disk::NodeDisk;
use crate::files::{Files, SOON, have_copies};

fn is_called_full(files: &Files, node: &str) -> bool {
    let warning = format!("LOOK: the disk of {node}");
    files.says(1, &["status"]).contains(&warning)
}

#[test]
fn a_failed_sync_ends_the_store_and_then_its_disk_counts_as_full() {
    let mut files = Files::new(3);
    let [here, library, failing] = ["here", "failing_sync.so", "failing"].map(|it| files.file(it));
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/defish/failing_sync.c");
    let mut compile = Command::new("cc");
    compile.args(["-shared", "-fPIC", "-o", &library, source]);
    assert!(compile.status().unwrap().success());
    files.cluster.set_for(3, "LD_PRELOAD", &library);
    files.cluster.set_for(3, "SYNCS_FAIL_WHILE", &failing);
    files.start();
    std::fs::write(&failing, "").unwrap();
    std::fs::write(&here, [7; 5000]).unwrap();
    files.says(1, &["put", &here, "photos/cat.jpg"]);
    let ended = files.cluster.exited(3, Process::StateMachine, SOON);
    assert_eq!(ended.code(), Some(1));
    let parts = files.cluster.data(3).join("files/parts");
    assert_eq!(parts.read_dir().unwrap().count(), 0);

    // In a real node, the process that watches the others does this.
    files.cluster.start_process(3, Process::StateMachine);
    files.cluster.eventually("status warns", SOON, |_| {
        files.says(1, &["put", &here, "photos/cat.jpg"]);
        is_called_full(&files, "n3").then_some(())
    });
    assert!(files.cluster.runs(3, Process::StateMachine));
    files.cluster.eventually("its log says why", SOON, |it| {
        let log = it.log(3, Process::StateMachine);
        log.contains("a sync has failed").then_some(())
    });
}

#[test]
fn status_and_leave_warn_of_a_copy_that_fits_on_no_disk() {
    let mut files = Files::started(3);
    let Some(disk) = NodeDisk::new(&files.cluster.folder().join("small"), 16) else {
        return println!("SKIPPED: mount");
    };
    let here = files.file("here");
    std::fs::write(&here, vec![7; 15 << 20]).unwrap();
    files.says(1, &["put", &here, "photos/film"]);
    files
        .cluster
        .eventually("three copies", SOON, |it| have_copies(it, 3).ok());
    let small = files.cluster.add();
    std::os::unix::fs::symlink(disk.path(), files.cluster.data(small).join("files")).unwrap();
    files.cluster.start(small);
    files.await_stores(small, 4);
    files.await_no_store_missed();
    assert!(!is_called_full(&files, "n4"), "no copy is missing");

    let mut leave = files.command(1, &["leave", "n3"]);
    let mut leave = leave.stderr(Stdio::piped()).spawn().unwrap();
    let warnings = BufReader::new(leave.stderr.take().unwrap()).lines();
    let warning = std::thread::spawn(|| warnings.map(Result::unwrap).next());
    files.cluster.eventually("both warn", SOON, |_| {
        (is_called_full(&files, "n4") && warning.is_finished()).then_some(())
    });
    let warning = warning.join().unwrap().unwrap();
    assert!(warning.contains("fewer than 3 other nodes"), "{warning}");

    files.says(1, &["delete", "photos/film"]);
    let ended = files
        .cluster
        .eventually("it has left", SOON, |_| leave.try_wait().unwrap());
    assert!(ended.success());
    files.cluster.eventually("the warning ends", 3 * SOON, |_| {
        (!is_called_full(&files, "n4")).then_some(())
    });
}
