//! The command line behind a proxy that lets requests fail.

use std::collections::HashSet;
use std::io::{self, BufRead as _, BufReader, Read as _, Seek as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::process::{Output, Stdio};

use crate::files::{Files, SOON};

/// Sent in two parts.
const LARGE: usize = (5 << 20) + 3000;

/// What the proxy does to a request.
#[derive(Clone, Copy)]
enum Fault {
    /// It gets this answer, which begins with its status, before its body is read.
    Answer(&'static str),
    /// The node carries it out, and the connection is closed after so many bytes of the answer.
    CutAfter(u64),
}

const ANSWER_LOST: Fault = Fault::CutAfter(0);

const SLOW_DOWN: Fault =
    Fault::Answer("503 \r\nconnection: close\r\n\r\n<Error><Code>SlowDown</Code></Error>");

/// Starts a proxy for node 1 that lets each request fail at most once, and returns its address. `fault` has the first line of a request.
fn proxy(files: &Files, fault: impl Fn(&str) -> Option<Fault> + Send + 'static) -> String {
    let mut seen = HashSet::new();
    proxy_with(files, move |line| {
        fault(line).filter(|_| seen.insert(line.to_owned()))
    })
}

/// The same, but `fault` also decides about requests that have failed before.
fn proxy_with(
    files: &Files,
    mut fault: impl FnMut(&str) -> Option<Fault> + Send + 'static,
) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = format!("http://{}", listener.local_addr().unwrap());
    let node = SocketAddr::from((files.cluster.node(1).ip, 6006));
    std::thread::spawn(move || {
        for client in listener.incoming() {
            let (mut client, mut line) = (BufReader::new(client.unwrap()), String::new());
            client.read_line(&mut line).unwrap();
            let fault = fault(&line);
            std::thread::spawn(move || serve(client, &line, node, fault));
        }
    });
    address
}

/// Handles one request, whose first `line` is read already. Then the connection ends.
fn serve(
    mut request: BufReader<TcpStream>,
    line: &str,
    node: SocketAddr,
    fault: Option<Fault>,
) -> io::Result<()> {
    let mut client = request.get_ref().try_clone()?;
    client.set_read_timeout(Some(SOON))?;
    if let Some(Fault::Answer(text)) = fault {
        client.write_all(format!("HTTP/1.1 {text}").as_bytes())?;
        client.shutdown(Shutdown::Write)?;
        return io::copy(&mut request, &mut io::sink()).map(drop);
    }
    let mut to_node = TcpStream::connect(node)?;
    let mut answer = to_node.try_clone()?;
    write!(to_node, "{line}connection: close\r\n")?;
    std::thread::spawn(move || io::copy(&mut request, &mut to_node));
    let passed_on = match fault {
        Some(Fault::CutAfter(bytes)) => bytes,
        _ => u64::MAX,
    };
    io::copy(&mut (&answer).take(passed_on), &mut client)?;
    io::copy(&mut answer, &mut io::sink())?;
    client.shutdown(Shutdown::Both)
}

fn run(files: &Files, proxy: &str, words: &[&str], input: impl Into<Stdio>) -> Output {
    let mut command = files.command(1, words);
    let command = command.env("AWS_ENDPOINT_URL", proxy).stdin(input);
    command.output().unwrap()
}

/// What a command has printed that has succeeded after so many retries.
#[track_caller]
fn after_retries(count: usize, output: Output) -> Vec<u8> {
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{said}");
    assert_eq!(said.matches("trying again in").count(), count, "{said}");
    output.stdout
}

/// A node, a local file, and its bytes.
fn started() -> (Files, String, Vec<u8>) {
    let files = Files::started(1);
    let bytes = Vec::from_iter(0..251).repeat(LARGE / 251);
    let here = files.file("here");
    std::fs::write(&here, &bytes).unwrap();
    files.says(1, &["put", "/dev/null", "photos/first"]);
    (files, here, bytes)
}

#[test]
fn a_request_that_a_busy_node_refuses_is_sent_again() {
    let (files, here, bytes) = started();
    let busy = proxy(&files, |_| Some(SLOW_DOWN));
    let plain = |words: &[&str]| run(&files, &busy, words, Stdio::null());
    // The requests: whether there is such a bucket, a new bucket, and the file.
    after_retries(3, plain(&["put", "--new", &here, "fresh/whole"]));
    assert!(after_retries(1, plain(&["get", "fresh/whole", "-"])) == bytes);
    after_retries(1, plain(&["delete", "fresh/whole"]));

    // Standard input is a file whose beginning was read, or a pipe. The requests: the beginning, two parts, and the end.
    let mut file = std::fs::File::open(&here).unwrap();
    file.seek_relative(7).unwrap();
    let (pipe, mut writer) = io::pipe().unwrap();
    let rest = bytes[7..].to_vec();
    std::thread::spawn(move || writer.write_all(&rest));
    for (name, input) in [("fresh/a", Stdio::from(file)), ("fresh/b", pipe.into())] {
        let put = ["put", "--part-size", "5", "-", name];
        after_retries(4, run(&files, &busy, &put, input));
        assert!(files.run(1, &["get", name, "-"]).stdout == bytes[7..]);
    }
}

#[test]
fn a_part_that_has_stalled_is_sent_again() {
    const STALLED: &str =
        "400 \r\nconnection: close\r\n\r\n<Error><Code>RequestTimeout</Code></Error>";
    let (files, here, _) = started();
    let slow = proxy(&files, |it| {
        it.contains("partNumber=2")
            .then_some(Fault::Answer(STALLED))
    });
    let put = ["put", "--part-size", "5", &here, "photos/cat"];
    after_retries(1, run(&files, &slow, &put, Stdio::null()));
}

#[test]
fn an_upload_in_parts_goes_on_when_answers_are_lost() {
    let (files, here, bytes) = started();
    let lossy = proxy(&files, |it| it.contains("uploadId").then_some(ANSWER_LOST));
    let put = ["put", "--new", "--part-size", "5", &here, "photos/cat"];
    after_retries(3, run(&files, &lossy, &put, Stdio::null()));
    assert!(files.run(1, &["get", "photos/cat", "-"]).stdout == bytes);
}

#[test]
fn a_local_file_that_changes_during_its_upload_brings_a_warning() {
    let (files, here, _) = started();
    let warns = |proxy: &str| {
        let put = ["put", "--part-size", "5", &here, "photos/cat"];
        let output = run(&files, proxy, &put, Stdio::null());
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stderr).contains("has changed while")
    };
    assert!(!warns(&proxy(&files, |_| None)));
    let local = here.clone();
    let rewriting = proxy(&files, move |line| {
        if line.contains("uploads") {
            std::fs::write(&local, vec![7; 2 * LARGE]).unwrap();
        }
        None
    });
    assert!(warns(&rewriting));
}

#[test]
fn a_broken_download_goes_on_unless_the_file_was_replaced() {
    let (files, here, bytes) = started();
    files.says(1, &["put", &here, "photos/cat"]);
    let get = |proxy: &str| run(&files, proxy, &["get", "photos/cat", &here], Stdio::null());
    // The second request finds a busy node, and the third no answer. All others break after 1 MB.
    let (cut, mut requests) = (Fault::CutAfter(1_000_000), 0);
    let flaky = proxy_with(&files, move |_| {
        requests += 1;
        Some(match requests {
            2 => SLOW_DOWN,
            3 => ANSWER_LOST,
            _ => cut,
        })
    });
    std::fs::write(&here, "older").unwrap();
    after_retries(2, get(&flaky));
    assert!(std::fs::read(&here).unwrap() == bytes);

    // The file is replaced before each request, by one of the same size. In parts, it has no checksum that would show a mixture.
    let other = files.file("other");
    let mut put = files.command(1, &["put", "--part-size", "5", &other, "photos/cat"]);
    let mut versions = 0..;
    let replacing = proxy_with(&files, move |_| {
        std::fs::write(&other, vec![versions.next().unwrap(); LARGE]).unwrap();
        assert!(put.status().unwrap().success());
        Some(cut)
    });
    let said = String::from_utf8(get(&replacing).stderr).unwrap();
    assert!(said.contains("somebody has replaced the file"), "{said}");
    assert!(std::fs::read(&here).unwrap() == bytes);
}

/// The file is `123456789`, and its first answer breaks after three bytes.
#[test]
fn a_download_fails_unless_the_rest_of_the_same_file_comes() {
    let files = Files::started(1);
    let answer = |etag, range, length, bytes| {
        format!(
            "206 \r\netag: {etag}\r\ncontent-range: bytes {range}/9\r\ncontent-length: {length}\r\n\r\n{bytes}"
        )
    };
    for (second, code) in [
        (answer("a", "3-8", 6, "456789"), 0),
        (answer("a", "3-8", 6, ""), 1),
        (answer("a", "3-5", 3, "456"), 1),
        (answer("a", "0-5", 6, "123456"), 1),
        (answer("b", "3-8", 6, "XXXXXX"), 1),
    ] {
        let second: &str = second.leak();
        let mut answers = ["200 \r\netag: a\r\ncontent-length: 9\r\n\r\n123", second].into_iter();
        let cache = proxy_with(&files, move |_| answers.next().map(Fault::Answer));
        let output = run(&files, &cache, &["get", "photos/cat", "-"], Stdio::null());
        let said = String::from_utf8_lossy(&output.stderr);
        assert_eq!(said.matches("asking for the rest").count(), 1, "{said}");
        assert_eq!(output.status.code(), Some(code), "{second}: {said}");
    }
}

/// Somebody else may have taken the lock between the two attempts.
#[test]
fn a_change_that_may_have_happened_is_not_repeated() {
    let (files, _, _) = started();
    // The second is the answer of a proxy, which does not know what the node has done.
    for fault in [ANSWER_LOST, Fault::Answer("503 \r\n\r\nno server")] {
        let lossy = proxy(&files, move |it| (!it.starts_with("HEAD")).then_some(fault));
        for words in [&["put", "-", "photos/lock"][..], &["delete", "photos/lock"]] {
            let output = run(&files, &lossy, words, Stdio::null());
            let said = String::from_utf8_lossy(&output.stderr);
            assert_eq!(output.status.code(), Some(1), "{words:?}: {said}");
            assert!(said.contains("not known"), "{words:?}: {said}");
        }
    }
}
