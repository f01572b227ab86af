//! What the operator hears when the log has lost its majority.

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;
use std::sync::mpsc;

use rustix::fs::{CWD, RenameFlags, renameat_with};

use crate::cluster::Process;
use crate::files::{Files, SOON, have_copies};

#[test]
fn metrics_warn_until_the_majority_is_back() {
    let mut files = Files::started(3);
    let await_look = |files: &Files, count: u32| {
        let line = format!("\ndefish_look {count}\n");
        let is_there = |_: &_| files.metrics(1).contains(&line).then_some(());
        files.cluster.eventually(&line, SOON, is_there);
    };
    await_look(&files, 0);
    // The guide tells load balancers to check this.
    assert!(files.get_without_key(1, "/").starts_with("HTTP/1.0 200"));
    // The file stores go on, so none of them can report that another one is away.
    for node in [2, 3] {
        files.cluster.kill_process(node, Process::Raft);
    }
    await_look(&files, 1);
    assert!(files.get_without_key(1, "/").starts_with("HTTP/1.0 503"));
    files.cluster.start_process(2, Process::Raft);
    await_look(&files, 0);
}

#[test]
fn leave_says_that_it_goes_on() {
    let mut files = Files::started(4);
    let here = files.file("here");
    std::fs::write(&here, [7; 5000]).unwrap();
    // A file takes the place of the folder `incoming`. So node 4 can store nothing, and the leave cannot end.
    let incoming = files.cluster.data(4).join("files/incoming");
    let other = incoming.with_extension("other");
    std::fs::write(&other, "").unwrap();
    renameat_with(CWD, other, CWD, incoming, RenameFlags::EXCHANGE).unwrap();
    files.says(1, &["put", &here, "photos/cat.jpg"]);
    files
        .cluster
        .eventually("three copies", 2 * SOON, |it| have_copies(it, 3).ok());

    let mut leave = files.command(1, &["leave", "n3"]);
    let mut leave = leave.stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(leave.stderr.take().unwrap()).lines();
    let (sender, said) = mpsc::channel();
    std::thread::spawn(move || lines.try_for_each(|it| sender.send(it.unwrap())));
    let warning = said.recv_timeout(SOON).unwrap();
    assert!(warning.contains("this may wait for ever"), "{warning}");
    (2..=4).for_each(|node| files.cluster.kill(node));
    let error = said.recv_timeout(SOON).unwrap();
    assert!(error.contains("n3 is still leaving"), "{error}");
    assert!(!error.contains("Nothing was"), "{error}");
    assert_eq!(leave.wait().unwrap().code(), Some(1));
}
