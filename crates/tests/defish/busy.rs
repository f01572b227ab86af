//! A node with more clients than it can serve at once.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use defish_core::limits::{TRANSFERS, transfers_for};
use rustix::process::Signal;
use wire::listen::{descriptors, memory};

use crate::clients::new_key;
use crate::cluster::Process;
use crate::files::{Files, SOON};
use crate::s3::{Client, Request};

/// Too large for the log.
const FILE: [u8; 2000] = [7; 2000];

/// A single node with the file `photos/cat.jpg`, and a function that makes clients of it.
fn started() -> (Files, impl Fn() -> Client) {
    started_with(1)
}

/// The same with so many nodes. The clients call the first one.
fn started_with(nodes: usize) -> (Files, impl Fn() -> Client) {
    descriptors::raise();
    let advice = "these tests need more open files: raise `ulimit -Hn`";
    assert!(descriptors::in_force() >= 2048, "{advice}");
    let files = Files::started(nodes);
    let here = files.file("here");
    std::fs::write(&here, FILE).unwrap();
    files.says(1, &["put", &here, "photos/cat.jpg"]);
    let (at, key) = ((files.cluster.node(1).ip, 6006).into(), new_key(&files, 1));
    (files, move || Client::new(at, key.clone(), 2 * SOON))
}

fn put<'a>(path: &'a str, body: &'a [u8]) -> Request<'a> {
    let method = "PUT";
    Request {
        method,
        path,
        body,
        ..Request::default()
    }
}

/// Sends the head of an upload, which asks to be told when the node wants its body.
fn begin_upload(files: &Files, mut client: Client, path: &str) -> TcpStream {
    let mut stream = TcpStream::connect((files.cluster.node(1).ip, 6006)).unwrap();
    stream.set_read_timeout(Some(2 * SOON)).unwrap();
    let mut request = put(path, &FILE);
    request.headers = "expect: 100-continue\r\n";
    stream.write_all(&client.head(&request)).unwrap();
    stream
}

fn expect(stream: &mut TcpStream, text: &str) {
    let mut heard = vec![0; text.len()];
    stream.read_exact(&mut heard).unwrap();
    assert_eq!(String::from_utf8_lossy(&heard), text);
}

const CONTINUE: &str = "HTTP/1.1 100 Continue\r\n\r\n";

#[test]
fn a_store_that_is_told_to_stop_answers_its_open_requests() {
    // The store waits only briefly, and a busy machine may need longer.
    let is_answered = (0..3).any(|_| {
        let (mut files, client) = started_with(3);
        let mut upload = begin_upload(&files, client(), "/photos/last");
        expect(&mut upload, CONTINUE);
        let port = upload.peer_addr().unwrap();
        // In the order of `scripts/init.sh`.
        files.cluster.terminate(1, Process::Raft, SOON);
        files
            .cluster
            .signal_process(1, Process::StateMachine, Signal::TERM);
        let is_closed = |_: &_| TcpStream::connect(port).err();
        files.cluster.eventually("the port closes", SOON, is_closed);
        let mut answer = String::new();
        let _ = upload.write_all(&FILE);
        let _ = upload.read_to_string(&mut answer);
        answer.starts_with("HTTP/1.1 200")
    });
    assert!(is_answered);
}

#[test]
fn more_uploads_than_a_node_serves_at_once_all_succeed() {
    let (files, client) = started();
    let begin = |number| begin_upload(&files, client(), &format!("/photos/{number}"));
    let mut uploads = Vec::from_iter((0..TRANSFERS * 3 / 2).map(begin));
    for upload in &mut uploads {
        upload.write_all(&FILE).unwrap();
    }
    for upload in &mut uploads {
        expect(upload, CONTINUE);
        expect(upload, "HTTP/1.1 200");
    }
}

#[test]
fn transfers_wait_for_their_turn_and_take_that_of_a_client_that_has_vanished() {
    let (files, client) = started();
    let stall = || {
        let mut upload = begin_upload(&files, client(), "/photos/never");
        expect(&mut upload, CONTINUE);
        upload
    };
    let (mut get, mut copy) = (put("/photos/cat.jpg", b""), put("/photos/copy", b""));
    get.method = "GET";
    copy.headers = "x-amz-copy-source: photos/cat.jpg\r\n";
    let names = format!(
        "<Delete>{}<Object><Key>a</Key></Object></Delete>",
        " ".repeat(300_000)
    );
    let mut delete = put("/photos", names.as_bytes());
    (delete.method, delete.query) = ("POST", "delete=");
    // A list of all these has 600 kB.
    let mut writer = client();
    for number in 0..200 {
        let path = format!("/photos/{number}{}", "%21".repeat(1000));
        files.cluster.block_on(writer.ask(put(&path, b""))).unwrap();
    }
    let list = |query| Request {
        method: "GET",
        query,
        ..put("/photos", b"")
    };
    let closed = || {
        let metrics = files.metrics(1);
        let count = metrics
            .lines()
            .find_map(|it| it.split_once("\"stalled\"} "));
        count.unwrap().1.parse::<usize>().unwrap()
    };
    let (lock, mut vanished) = (put("/photos/lock", b"small"), Vec::new());
    let at_once = [lock, list("encoding-type=url&max-keys=99")].map(|it| (it, false));
    let in_turn = [get, copy, delete, list("encoding-type=url")].map(|it| (it, true));
    for (request, waits) in at_once.into_iter().chain(in_turn) {
        // All turns are taken before each request.
        vanished.resize_with(transfers_for(memory::in_force()) + closed(), stall);
        let closed_before = closed();
        let answer = files.cluster.block_on(client().ask(request)).unwrap();
        let has_waited = closed() > closed_before;
        assert_eq!(
            (answer.status, has_waited),
            (200, waits),
            "{} {}",
            request.method,
            request.path
        );
    }
}
