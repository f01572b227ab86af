//! The command line with large files.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Child, Command, Stdio};

use defish_core::limits::{BLOCK_BYTES, PAGE_BYTES, PART_BYTES};
use defish_core::model::{Holder, List, Order, Path, PutFile, Question, Reply};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::process::{Pid, Signal, kill_process};

use crate::files::{Files, SOON, ask, order, parts};

const PART: usize = 5 << 20;

fn bytes(count: usize) -> Vec<u8> {
    (0..count).map(|n| (n % 251) as u8).collect()
}

/// Starts `defish put` in parts of 5 MiB, and writes to its standard input, which stays open.
fn piping(files: &Files, name: &str, bytes: &[u8]) -> Child {
    let put = files.command(1, &["put", "--part-size", "5", "/dev/stdin", name]);
    let mut put = with_signals("--default-signal", &put)
        .stdin(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    put.stdin.as_mut().unwrap().write_all(bytes).unwrap();
    put
}

/// The same command, started by `env` with this option. Tests that a script runs in its background ignore SIGINT, and so would it.
fn with_signals(option: &str, command: &Command) -> Command {
    let mut env = Command::new("env");
    env.arg(option).arg(command.get_program());
    env.args(command.get_args());
    env.envs(
        command
            .get_envs()
            .filter_map(|(name, it)| Some((name, it?))),
    );
    env
}

fn open_uploads(files: &Files) -> usize {
    let mut list = List::default();
    (list.bucket, list.most, list.uploads) = ("photos".to_owned(), 9, true);
    match ask(&files.cluster, &Question::List(list)) {
        Ok(Reply::Listing(page)) => page.files.len(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_file_or_a_pipe_of_any_size_arrives_whole() {
    let files = Files::started(1);
    let (here, back) = (files.file("here"), files.file("back"));
    let check = |name: &str, bytes: &[u8], parts: u32| {
        files.says(1, &["get", &format!("photos/{name}"), &back]);
        assert!(std::fs::read(&back).unwrap() == bytes, "{name}");
        let found = ask(
            &files.cluster,
            &Question::Find(Path::new("photos", 0, name)),
        );
        let Ok(Reply::Found(found)) = found else {
            panic!("{found:?}")
        };
        assert_eq!(found.file.unwrap().parts, parts, "{name}");
    };
    for (size, parts_of_file, parts_of_pipe) in
        [(0, 0, 0), (9, 0, 0), (PART, 0, 1), (2 * PART + 1, 3, 3)]
    {
        let bytes = bytes(size);
        std::fs::write(&here, &bytes).unwrap();
        files.says(1, &["put", "--part-size", "5", &here, "photos/a file?"]);
        check("a file?", &bytes, parts_of_file);
        let piped = piping(&files, "photos/pipe", &bytes)
            .wait_with_output()
            .unwrap();
        assert!(piped.status.success(), "{piped:?}");
        check("pipe", &bytes, parts_of_pipe);
        let on_disk = files.says(1, &["store", "n1"]).lines().count();
        assert_eq!(on_disk, if size < PART { 0 } else { 2 });
    }
}

#[test]
fn an_upload_that_fails_leaves_nothing() {
    let files = Files::started(1);
    let (here, back) = (files.file("here"), files.file("back"));
    let put_new = ["put", "--new", "--part-size", "5", &here, "photos/cat"];
    std::fs::write(&here, bytes(PART + 1)).unwrap();
    files.says(1, &put_new);
    std::fs::write(&here, bytes(PART + 2)).unwrap();
    let refused = files.run(1, &put_new);
    let said = String::from_utf8_lossy(&refused.stderr);
    assert!(
        ["exists already", "nothing was stored", "PreconditionFailed"]
            .iter()
            .all(|it| said.contains(it)),
        "{said}"
    );
    assert_eq!((refused.status.code(), open_uploads(&files)), (Some(1), 0));

    // More than a part and a pipe hold, so the first part is there when this returns.
    let mut put = piping(&files, "photos/cat", &bytes(PART + PART / 2));
    let _open_input = put.stdin.take();
    assert_eq!(open_uploads(&files), 1);
    kill_process(Pid::from_child(&put), Signal::INT).unwrap();
    let interrupted = put.wait_with_output().unwrap();
    assert_eq!(
        (interrupted.status.signal(), open_uploads(&files)),
        (Some(Signal::INT.as_raw()), 0)
    );
    assert!(String::from_utf8_lossy(&interrupted.stderr).contains("nothing was stored"));

    files.says(1, &["get", "photos/cat", &back]);
    assert!(std::fs::read(&back).unwrap() == bytes(PART + 1));
    files
        .cluster
        .eventually("only its two parts are left", SOON, |cluster| {
            (parts(cluster).ok()?.len() == 2).then_some(())
        });
}

#[test]
fn a_signal_during_the_abort_of_an_upload_stops_a_loop_of_the_shell() {
    let files = Files::started(1);
    let here = files.file("here");
    std::fs::write(&here, bytes(PART + 1)).unwrap();
    let node = TcpListener::bind("127.0.0.1:0").unwrap();
    node.set_nonblocking(true).unwrap();
    let address = format!("--endpoint=http://{}", node.local_addr().unwrap());
    let put = files.command(1, &["put", &address, "--part-size=5", &here, "photos/cat"]);
    let mut put = with_signals("--default-signal", &put).spawn().unwrap();
    // A node that begins the upload, refuses its first part, and is slow to abort it.
    let next_request = |method: &str| {
        let cluster = &files.cluster;
        let (caller, _) = cluster.eventually(method, SOON, |_| node.accept().ok());
        let mut request = BufReader::new(&caller);
        let lines = request.by_ref().lines().map(Result::unwrap);
        let head = Vec::from_iter(lines.take_while(|it| !it.is_empty()));
        assert!(head[0].starts_with(method), "{head:?}");
        // If a byte stayed unread, closing would reset the connection, and the client would send the request again.
        let length = head
            .iter()
            .find_map(|it| it.strip_prefix("content-length: "));
        let body_bytes = length.map_or(0, |it| it.parse().unwrap());
        request.read_exact(&mut vec![0; body_bytes]).unwrap();
        caller
    };
    let answer = |mut caller: TcpStream, status: &str| {
        let body = "<UploadId>1</UploadId>";
        let headers = format!("Connection: close\r\nContent-Length: {}", body.len());
        write!(caller, "HTTP/1.1 {status}\r\n{headers}\r\n\r\n{body}").unwrap();
    };
    answer(next_request("HEAD"), "200 OK");
    answer(next_request("POST"), "200 OK");
    answer(next_request("PUT"), "403 Forbidden");
    let _abort = next_request("DELETE");
    kill_process(Pid::from_child(&put), Signal::INT).unwrap();
    assert_eq!(put.wait().unwrap().signal(), Some(Signal::INT.as_raw()));
}

/// Starts `defish get` into an empty folder, from a node that sends only the beginning of a file. `signals` is an option of `env`.
fn stuck_download(files: &Files, folder: &str, signals: &str) -> (Child, TcpStream) {
    std::fs::create_dir(folder).unwrap();
    let node = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = format!("http://{}", node.local_addr().unwrap());
    let get = files.command(1, &["get", "--endpoint", &address, "photos/cat", folder]);
    let get = with_signals(signals, &get).spawn().unwrap();
    node.set_nonblocking(true).unwrap();
    let cluster = &files.cluster;
    let (mut caller, _) = cluster.eventually("it calls", SOON, |_| node.accept().ok());
    caller.read_exact(&mut [0]).unwrap();
    let beginning = b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nme";
    caller.write_all(beginning).unwrap();
    cluster.eventually("it writes", SOON, |_| {
        std::fs::read_dir(folder).unwrap().next()?.ok()
    });
    (get, caller)
}

#[test]
fn an_interrupted_download_leaves_nothing_and_stops_a_loop_of_the_shell() {
    let files = Files::started(1);
    for signal in [Signal::INT, Signal::TERM, Signal::HUP] {
        let folder = files.file(&signal.as_raw().to_string());
        let (mut get, _node) = stuck_download(&files, &folder, "--default-signal");
        kill_process(Pid::from_child(&get), signal).unwrap();
        assert_eq!(get.wait().unwrap().signal(), Some(signal.as_raw()));
        assert_eq!(std::fs::read_dir(folder).unwrap().count(), 0);
    }
}

/// As under `nohup`, or in the background of a script.
#[test]
fn a_download_goes_on_at_signals_that_it_was_told_to_ignore() {
    let files = Files::started(1);
    let folder = files.file("downloads");
    let (mut get, mut node) = stuck_download(&files, &folder, "--ignore-signal=HUP,INT");
    for signal in [Signal::HUP, Signal::INT] {
        kill_process(Pid::from_child(&get), signal).unwrap();
    }
    node.write_all(b"ow").unwrap();
    assert!(get.wait().unwrap().success());
    assert_eq!(std::fs::read(format!("{folder}/cat")).unwrap(), b"meow");
}

#[test]
fn files_are_listed_whose_checksums_fill_more_than_a_page() {
    let files = Files::started(1);
    files.says(1, &["put", "/dev/null", "photos/empty"]);
    let cluster = &files.cluster;
    let (Ok(Reply::Stores(stores)), Ok(Reply::Buckets(buckets))) = (
        ask(cluster, &Question::Stores(())),
        ask(cluster, &Question::Buckets(())),
    ) else {
        panic!("no store, or no bucket")
    };
    let (store, start) = (stores.stores[0].id, stores.stores[0].start);
    // Only the log has these files: `defish store` reads no bytes.
    let mut put = PutFile::default();
    put.file.size = PART_BYTES;
    put.checksums = vec![7; (PART_BYTES / BLOCK_BYTES) as usize];
    put.holders = vec![Holder { store, start }];
    let count = PAGE_BYTES / size_of_val(&*put.checksums) + 9;
    let tickets =
        std::iter::repeat_with(|| order(cluster, 0, Order::OpenTickets(Holder { store, start })));
    let tickets = tickets.map(|it| u64::try_from(it).unwrap());
    for ticket in tickets.flat_map(|first| first..first + 64).take(count) {
        // Names and ids are in opposite orders.
        let name = (u64::MAX - ticket).to_string();
        put.path = Path::new("photos", buckets.buckets["photos"].created, &name);
        order(cluster, ticket, Order::PutFile(put.clone()));
    }
    assert_eq!(files.says(1, &["store", "n1"]).lines().count(), count);
}

/// Otherwise a client that tries again and again would fill the disks that still have room.
#[test]
fn the_bytes_of_a_refused_file_are_deleted_soon() {
    let files = Files::started(3);
    let (here, store) = (files.file("here"), |node| {
        files.cluster.data(node).join("files")
    });
    std::fs::write(&here, bytes(5000)).unwrap();
    // Only node 1 can take a part. The others get a file in the place of a folder, which they notice only when they write.
    for node in [2, 3] {
        let [file, folder] = ["file", "incoming"].map(|it| store(node).join(it));
        std::fs::write(&file, "").unwrap();
        renameat_with(CWD, file, CWD, folder, RenameFlags::EXCHANGE).unwrap();
    }
    let refused = files.run(1, &["put", &here, "photos/cat.jpg"]);
    let said = String::from_utf8_lossy(&refused.stderr);
    assert!(said.contains("only 1 of the 2 stores"), "{refused:?}");
    files.cluster.eventually("an empty disk", SOON, |_| {
        let mut parts = std::fs::read_dir(store(1).join("parts")).unwrap();
        parts.next().is_none().then_some(())
    });
}
