//! Clients that nobody here wrote, as anybody installs them: aws, boto3 and s3cmd from PyPI, rclone and restic from Debian. And what
//! any client sees of a node that is behind, and of a damaged disk.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, PoisonError};
use std::time::UNIX_EPOCH;
use std::{env, fs};

use rustix::process::Signal;

use super::cluster::Process;
use super::disks::preload;
use super::files::{defish, have_copies};
use super::{Files, SOON};
use crate::s3::{Answer, Client, Key, Request};

fn succeeds(command: &mut Command) {
    let output = command.output().unwrap();
    let said = [&output.stdout[..], &output.stderr[..]].concat();
    let said = String::from_utf8_lossy(&said);
    assert!(output.status.success(), "{command:?}: {said}");
}

/// Two tests may need them, and only one may install them at a time.
static INSTALLING: Mutex<()> = Mutex::new(());

/// Those of the Debian clients that this machine lacks.
fn missing() -> Vec<&'static str> {
    let path = env::var("PATH").unwrap();
    let is_there = |program: &&str| env::split_paths(&path).any(|it| it.join(program).exists());
    let all = ["rclone", "restic"].into_iter();
    all.filter(|it| !is_there(it)).collect()
}

/// Installs the clients that this machine lacks: those of PyPI into cargo's target folder, where later runs find them, and
/// those of Debian only for root. Returns the folders where all are found.
pub fn installed() -> String {
    let path = env::var("PATH").unwrap();
    let _alone = INSTALLING.lock().unwrap_or_else(PoisonError::into_inner);
    if !missing().is_empty() && rustix::process::geteuid().is_root() {
        let install = ["install", "--yes", "--no-install-recommends"];
        succeeds(Command::new("apt-get").arg("update"));
        succeeds(Command::new("apt-get").args(install).args(missing()));
    }
    let python = Path::new(env!("CARGO_TARGET_TMPDIR")).join("s3-clients");
    let complete = python.join("complete");
    if !complete.exists() {
        let make = ["-m", "venv", "--clear"];
        succeeds(Command::new("python3").args(make).arg(&python));
        let install = ["install", "--no-compile", "awscli", "boto3", "s3cmd"];
        succeeds(Command::new(python.join("bin/pip")).args(install));
        fs::write(complete, "").unwrap();
    }
    format!("{}/bin:{path}", python.display())
}

/// Lets a script beside this file use the nodes.
pub fn use_by(files: &Files, path: &str, script: &str, words: &[String]) {
    let script = PathBuf::from(env!("CARGO_MANIFEST_DIR"))
        .join("defish")
        .join(script);
    let mut python = Command::new("python3");
    python.arg(script).args(words).env("PATH", path);
    python
        .envs(files.key.iter().cloned())
        .current_dir(files.cluster.folder());
    succeeds(&mut python);
}

#[test]
fn clients_that_nobody_here_wrote_find_everything_as_s3_has_it() {
    let mut files = Files::started(3);
    let path = installed();
    let address = |node: usize| format!("http://{}:6006", files.cluster.node(node).ip);
    let addresses = [1, 2, 3].map(address);
    let words = |what: &str, node: usize| [what.to_owned(), addresses[node - 1].clone()];
    use_by(&files, &path, "clients.py", &addresses);
    if !missing().is_empty() {
        return tests::skipped(&format!("{:?} are not installed", missing()));
    }
    use_by(&files, &path, "programs.py", &words("files", 1));
    use_by(&files, &path, "programs.py", &words("webdav", 3));
    use_by(&files, &path, "programs.py", &words("backup", 2));
    files.cluster.kill(3);
    use_by(&files, &path, "programs.py", &words("restore", 1));
}

/// Begins a request like `GET /photos?uploads=` to a node, and does not wait for the answer.
pub fn send(files: &Files, node: usize, key: &Key, line: &str, body: &[u8]) -> Sent {
    let at = (files.cluster.node(node).ip, 6006).into();
    let (mut client, body) = (Client::new(at, key.clone(), SOON), body.to_vec());
    let line = line.to_owned();
    files.cluster.spawn(async move {
        let (method, address) = line.split_once(' ').unwrap();
        let (path, query) = address.split_once('?').unwrap_or((address, ""));
        let request = Request {
            method,
            path,
            query,
            headers: "",
            body: &body,
        };
        client.ask(request).await.unwrap()
    })
}

type Sent = tokio::task::JoinHandle<Answer>;

pub fn answer_to(files: &Files, sent: Sent) -> Answer {
    files.cluster.block_on(sent).unwrap()
}

pub fn new_key(files: &Files, node: usize) -> Key {
    new_key_with(files, node, "--role=admin")
}

fn new_key_with(files: &Files, node: usize, option: &str) -> Key {
    let made = files.says(node, &["keys", "create", "anna", option]);
    let mut halves = made.lines().map(|it| it.split_once('=').unwrap().1.into());
    let (id, secret) = (halves.next().unwrap(), halves.next().unwrap());
    Key { id, secret }
}

#[test]
fn a_writer_may_make_only_a_bucket_that_is_there_already() {
    let files = Files::started(1);
    for (option, line, status) in [
        ("--role=writer", "PUT /photos", 403),
        ("--role=writer", "GET /photos", 404),
        ("--role=admin", "PUT /photos", 200),
        ("--role=writer", "PUT /photos", 200),
        ("--bucket=photos", "PUT /photos", 200),
        ("--bucket=other", "PUT /photos", 403),
        ("--role=reader", "PUT /photos", 403),
        ("--role=writer", "PUT /photos?policy=", 501),
        ("--role=writer", "DELETE /photos", 403),
    ] {
        let sent = send(&files, 1, &new_key_with(&files, 1, option), line, b"");
        assert_eq!(answer_to(&files, sent).status, status, "{option} {line}");
    }
}

#[test]
fn an_upload_that_has_lost_a_part_is_named_and_replaces_no_file() {
    let mut files = Files::started(1);
    let key = new_key(&files, 1);
    let ask = |it: &Files, line: &str, body: &[u8]| answer_to(it, send(it, 1, &key, line, body));
    ask(&files, "PUT /photos", b"");
    ask(&files, "PUT /photos/cat", b"old");
    let begin = |it: &Files| ask(it, "POST /photos/cat?uploads=", b"").between("UploadId");
    let [other, id] = [(); 2].map(|()| begin(&files).unwrap());
    let put_part = format!("PUT /photos/cat?partNumber=1&uploadId={id}");
    let etag = ask(&files, &put_part, b"new").etag;
    files.cluster.kill(1);
    fs::remove_dir_all(files.cluster.data(1).join("files")).unwrap();
    files.cluster.start(1);
    let said = files.cluster.eventually("it is named", SOON, |_| {
        let listed = files.run(1, &["ls", "--damaged"]);
        // A script would take a name on standard output for that of a damaged file.
        assert_eq!(listed.stdout, b"");
        let said = String::from_utf8(listed.stderr).unwrap();
        said.contains(&format!("upload {id} ")).then_some(said)
    });
    assert!(!said.contains(&format!("upload {other} ")), "{said}");
    files.cluster.eventually("it serves", SOON, |it| {
        TcpStream::connect((it.node(1).ip, 6006)).ok()
    });
    let part = format!("<Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part>");
    let list = format!("<CompleteMultipartUpload>{part}</CompleteMultipartUpload>");
    let complete = format!("POST /photos/cat?uploadId={id}");
    let refused = ask(&files, &complete, list.as_bytes());
    assert_eq!(refused.between("Code").unwrap(), "InvalidPart");
    assert_eq!(ask(&files, "GET /photos/cat", b"").body, b"old");
    ask(&files, &put_part, b"new");
    assert_eq!(ask(&files, &complete, list.as_bytes()).status, 200);
    assert_eq!(ask(&files, "GET /photos/cat", b"").body, b"new");
}

/// The files of the parts on the disk of a node.
fn parts_on(files: &Files, node: usize) -> Vec<PathBuf> {
    let parts = fs::read_dir(files.cluster.data(node).join("files/parts"));
    parts.unwrap().map(|it| it.unwrap().path()).collect()
}

#[test]
fn a_node_that_is_behind_refuses_a_revoked_key_and_takes_a_new_one() {
    let files = Files::started(3);
    let leader = files.cluster.wait_for_voters(3, SOON);
    let (behind, old) = (leader % 3 + 1, new_key(&files, leader));
    let begin = |key: &Key, line, body: &[u8]| send(&files, behind, key, line, body);
    for line in ["PUT /photos", "PUT /empty", "PUT /photos/cat"] {
        assert_eq!(answer_to(&files, begin(&old, line, b"")).status, 200);
    }
    // The gateway of this node goes on, and hears nothing of the log.
    files
        .cluster
        .signal_process(behind, Process::Raft, Signal::STOP);
    files.says(leader, &["keys", "revoke", &old.id]);
    let new = new_key(&files, leader);

    let allowed = begin(&new, "GET /photos/cat", b"");
    let lines = [
        "GET /",
        "GET /photos",
        "GET /photos/cat",
        "GET /photos/cat?tagging=",
        "DELETE /photos/cat",
        "DELETE /empty",
        "POST /photos/dog?uploads=",
        "PUT /other",
        "PUT /photos/small",
    ];
    let mut refused = Vec::from(lines.map(|line| (line, begin(&old, line, b""))));
    refused.push(("a large PUT", begin(&old, "PUT /photos/large", &[7; 5000])));
    let what = "the gateway has begun the last request with what it knows";
    let has_begun = |_: &_| parts_on(&files, leader).pop();
    files.cluster.eventually(what, SOON, has_begun);
    files
        .cluster
        .signal_process(behind, Process::Raft, Signal::CONT);

    let mut served = Vec::new();
    for (line, sent) in refused {
        let answer = answer_to(&files, sent);
        if answer.between("Code").as_deref() != Some("InvalidAccessKeyId") {
            served.push((line, answer.status));
        }
    }
    let status_of_new = answer_to(&files, allowed).status;
    assert_eq!((served, status_of_new), (vec![], 200));
    let list = answer_to(&files, begin(&new, "GET /photos?list-type=2", b""));
    assert_eq!(list.between("KeyCount").unwrap(), "1");
    assert_eq!(list.between("Key").unwrap(), "cat");
}

/// Three nodes that have one file, and repair at once.
struct OneFile {
    files: Files,
    key: Key,
    bytes: Vec<u8>,
    /// The copy of each node, and what is in a good one.
    copies: [PathBuf; 3],
    good: Vec<u8>,
}

impl OneFile {
    fn new(size: usize) -> OneFile {
        let mut files = Files::new(3);
        let program = format!("{} --replace-after 1", defish().display());
        files.cluster.set("LEEKY_STATE_MACHINE_COMMAND", &program);
        files.start();
        let key = new_key(&files, 1);
        let put = |line, body: &[u8]| answer_to(&files, send(&files, 1, &key, line, body));
        let bytes: Vec<u8> = (0..size).map(|n| (n / 7) as u8).collect();
        put("PUT /photos", b"");
        assert_eq!(put("PUT /photos/cat", &bytes).status, 200);
        let has_three = |cluster: &_| have_copies(cluster, 3).ok();
        files.cluster.eventually("three copies", SOON, has_three);
        let copies = [1, 2, 3].map(|node| parts_on(&files, node).remove(0));
        let good = fs::read(&copies[0]).unwrap();
        OneFile {
            files,
            key,
            bytes,
            copies,
            good,
        }
    }

    fn damage(&self, node: usize, at: usize) {
        let mut changed = self.good.clone();
        changed[at] ^= 1;
        fs::write(&self.copies[node - 1], changed).unwrap();
    }

    /// A reader takes the copy of its own node first.
    fn assert_read_at(&self, node: usize) {
        let sent = send(&self.files, node, &self.key, "GET /photos/cat", b"");
        assert!(answer_to(&self.files, sent).body == self.bytes, "{node}");
    }

    fn wait_for_good_copies(&self) {
        let is_good = |copy: &PathBuf| fs::read(copy).is_ok_and(|it| it == self.good);
        let cluster = &self.files.cluster;
        cluster.eventually("all are good", 2 * SOON, |it| {
            (have_copies(it, 3).is_ok() && self.copies.iter().all(is_good)).then_some(())
        });
    }
}

#[test]
fn damaged_copies_that_a_reader_has_met_are_replaced() {
    let file = OneFile::new(50_000);
    file.damage(1, 100);
    fs::write(&file.copies[1], &file.good[..100]).unwrap();
    file.assert_read_at(1);
    file.assert_read_at(2);
    file.wait_for_good_copies();
}

#[test]
fn a_repaired_copy_has_nothing_behind_its_label() {
    let file = OneFile::new(50_000);
    fs::write(&file.copies[0], vec![0; 60_000]).unwrap();
    file.assert_read_at(1);
    file.wait_for_good_copies();
}

#[test]
fn copies_that_are_all_damaged_in_other_places_repair_each_other() {
    let file = OneFile::new(3 << 20);
    for node in 1..=3 {
        file.damage(node, (node - 1) << 20);
    }
    for node in 1..=3 {
        file.assert_read_at(node);
    }
    file.wait_for_good_copies();
}

#[test]
fn the_last_copy_is_copied_although_its_label_is_damaged() {
    the_last_copy_is_copied(|it| fs::write(&it.copies[0], &it.good[..50_009]).unwrap());
}

#[test]
fn the_last_copy_is_copied_although_its_label_cannot_be_read() {
    the_last_copy_is_copied(|OneFile { files, .. }| {
        files.cluster.kill_process(1, Process::StateMachine);
        preload(files, 1, "failing_reads");
        files.cluster.start_process(1, Process::StateMachine);
    });
}

fn the_last_copy_is_copied(spoil_label: fn(&mut OneFile)) {
    let mut file = OneFile::new(50_000);
    let files = &mut file.files;
    for node in [2, 3] {
        files.cluster.kill_process(node, Process::StateMachine);
        fs::remove_dir_all(files.cluster.data(node).join("files")).unwrap();
    }
    spoil_label(&mut file);
    let files = &mut file.files;
    for node in [2, 3] {
        files.cluster.start_process(node, Process::StateMachine);
    }
    let has_three = |cluster: &_| have_copies(cluster, 3).ok();
    files.cluster.eventually("copies", 2 * SOON, has_three);
    let (disk, rescued) = (files.cluster.data(2), files.file("rescued"));
    files.says(1, &["rescue", disk.to_str().unwrap(), &rescued]);
    let mut unnamed = fs::read_dir(format!("{rescued}/_renamed")).unwrap();
    assert!(fs::read(unnamed.next().unwrap().unwrap().path()).unwrap() == file.bytes);
    file.assert_read_at(3);
}

#[test]
fn a_copy_gets_its_name_back_when_another_holder_returns() {
    let mut file = OneFile::new(50_000);
    let (cluster, process) = (&mut file.files.cluster, Process::StateMachine);
    for node in 1..=3 {
        cluster.kill_process(node, process);
    }
    fs::write(&file.copies[0], &file.good[..50_009]).unwrap();
    let copy = fs::File::open(&file.copies[0]).unwrap();
    copy.set_modified(UNIX_EPOCH).unwrap();
    cluster.start_process(1, process);
    cluster.eventually("it has a substitute", 2 * SOON, |it| {
        it.log(1, process).contains("is repaired").then_some(())
    });
    cluster.kill_process(1, process);
    assert!(fs::read(&file.copies[0]).unwrap() != file.good);
    for node in [2, 3] {
        cluster.start_process(node, process);
        cluster.eventually("it serves", SOON, |it| {
            TcpStream::connect((it.node(node).ip, 6006)).ok()
        });
    }
    copy.set_modified(UNIX_EPOCH).unwrap();
    cluster.start_process(1, process);
    file.wait_for_good_copies();
}

#[test]
fn a_check_waits_for_a_descriptor_and_keeps_a_label_that_it_cannot_read() {
    let mut file = OneFile::new(50_000);
    let (files, process) = (&mut file.files, Process::StateMachine);
    for node in 1..=3 {
        files.cluster.kill_process(node, process);
    }
    preload(files, 1, "failing_reads");
    // Node 2 loses its label, and writes a substitute. Then node 1 checks its good copy.
    fs::write(&file.copies[1], &file.good[..50_009]).unwrap();
    for node in [2, 1] {
        let copy = fs::File::open(&file.copies[node - 1]).unwrap();
        copy.set_modified(UNIX_EPOCH).unwrap();
        files.cluster.start_process(node, process);
        files.cluster.eventually("it is checked", 2 * SOON, |it| {
            let log = it.log(node, process);
            log.contains("from byte 50000 on").then_some(())
        });
    }
    assert!(files.cluster.log(2, process).contains("is repaired"));
    assert!(fs::read(&file.copies[0]).unwrap() == file.good);
    let log = files.cluster.log(1, process);
    assert!(!log.contains("from byte 0 on"), "{log}");
    assert!(log.contains("cannot read the end of"), "{log}");
}

#[test]
fn a_form_takes_the_turn_of_a_browser_that_has_vanished() {
    let files = Files::started(1);
    let head = "POST /photos HTTP/1.1\r\nHost: node\r\nContent-Type: multipart/form-data; boundary=cut\r\n\
                Content-Length: 9\r\nExpect: 100-continue\r\n\r\n";
    // The node answers 100 when it begins to read the form.
    let begin_form = || {
        let mut browser = TcpStream::connect((files.cluster.node(1).ip, 6006)).unwrap();
        browser.set_read_timeout(Some(2 * SOON)).unwrap();
        browser.write_all(head.as_bytes()).unwrap();
        let mut status = [0; "HTTP/1.1 100".len()];
        browser.read_exact(&mut status).unwrap();
        (status, browser)
    };
    let vanished = [(); 16].map(|()| begin_form());
    assert!(vanished.iter().all(|it| it.0 == *b"HTTP/1.1 100"));
    assert_eq!(begin_form().0, *b"HTTP/1.1 100");
    assert!(files.metrics(1).contains("\"stalled\"} 1\n"));
}
