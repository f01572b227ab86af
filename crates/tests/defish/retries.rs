//! The command line behind a proxy that lets each request fail once.

use std::collections::HashSet;
use std::io::{self, BufRead as _, BufReader, Seek as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::process::{Output, Stdio};

use crate::files::{Files, SOON};

/// Sent in two parts.
const LARGE: usize = (5 << 20) + 3000;

/// What happens to a request when the proxy sees it for the first time.
#[derive(Clone, Copy)]
enum Fault {
    /// It gets this answer, before its body is read.
    Answer(&'static str),
    /// The node carries it out, and the connection is closed without the answer.
    AnswerLost,
}

const SLOW_DOWN: Fault = Fault::Answer("<Error><Code>SlowDown</Code></Error>");

/// Starts a proxy for node 1, and returns its address. `fault` has the first line of a request.
fn proxy(files: &Files, fault: impl Fn(&str) -> Option<Fault> + Send + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = format!("http://{}", listener.local_addr().unwrap());
    let node = SocketAddr::from((files.cluster.node(1).ip, 6006));
    std::thread::spawn(move || {
        let mut seen = HashSet::new();
        for client in listener.incoming() {
            let (mut client, mut line) = (BufReader::new(client.unwrap()), String::new());
            client.read_line(&mut line).unwrap();
            let fault = fault(&line).filter(|_| seen.insert(line.clone()));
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
    if let Some(Fault::Answer(body)) = fault {
        let length = body.len();
        let head = format!("HTTP/1.1 503 \r\nconnection: close\r\ncontent-length: {length}");
        client.write_all(format!("{head}\r\n\r\n{body}").as_bytes())?;
        return io::copy(&mut request, &mut io::sink()).map(drop);
    }
    let mut to_node = TcpStream::connect(node)?;
    let mut answer = to_node.try_clone()?;
    write!(to_node, "{line}connection: close\r\n")?;
    std::thread::spawn(move || io::copy(&mut request, &mut to_node));
    match fault {
        None => io::copy(&mut answer, &mut client)?,
        Some(_) => io::copy(&mut answer, &mut io::sink())?,
    };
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
fn an_upload_in_parts_goes_on_when_answers_are_lost() {
    let (files, here, bytes) = started();
    let lossy = proxy(&files, |it| {
        it.contains("uploadId").then_some(Fault::AnswerLost)
    });
    let put = ["put", "--new", "--part-size", "5", &here, "photos/cat"];
    after_retries(3, run(&files, &lossy, &put, Stdio::null()));
    assert!(files.run(1, &["get", "photos/cat", "-"]).stdout == bytes);
}

/// Somebody else may have taken the lock between the two attempts.
#[test]
fn a_change_that_may_have_happened_is_not_repeated() {
    let (files, _, _) = started();
    // The second is the answer of a proxy, which does not know what the node has done.
    for fault in [Fault::AnswerLost, Fault::Answer("no server")] {
        let lossy = proxy(&files, move |it| (!it.starts_with("HEAD")).then_some(fault));
        for words in [&["put", "-", "photos/lock"][..], &["delete", "photos/lock"]] {
            let output = run(&files, &lossy, words, Stdio::null());
            let said = String::from_utf8_lossy(&output.stderr);
            assert_eq!(output.status.code(), Some(1), "{words:?}: {said}");
            assert!(said.contains("not known"), "{words:?}: {said}");
        }
    }
}
