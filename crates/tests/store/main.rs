//! Tests the program as a process: started, killed, restarted, and used like the daemon does.

#![allow(clippy::unwrap_used)]

mod node;
mod programs;
mod snapshots;
mod watches;

use std::collections::BTreeMap;
use std::fs;
use std::io::Write;
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use node::{
    NODE, PATIENCE, apply, assert_failed, batch, execute, handshake, hello, junk, on_a_disk_of,
    outcomes, own_address, program, query, start, start_command, start_in_epoch_1, synced,
};
use tonic::Code;
use wire::state_machine::{ExecuteRequest, HandshakeRequest, Outcome, OutcomeKind};

const OK: OutcomeKind = OutcomeKind::Ok;

#[tokio::test]
async fn the_pizza_is_set_and_read_back() {
    let data = tempfile::tempdir().unwrap();
    let (process, mut client) = start(data.path(), own_address()).await;
    let hello = handshake(&mut client, 1).await;
    assert_eq!(
        (hello.name.as_str(), hello.durable, hello.applied_index),
        ("key-value", true, 0)
    );
    let put = &b"PUT pizzatoppings peporoni peppr cheddar anchoves onn it"[..];
    let commands = [b"", put, b"DELETE nothing", b"DANCE"];
    let reply = apply(&mut client, 1, 1, &commands).await;
    let found = outcomes(&reply);
    assert_eq!(found[0], (OK, ""));
    assert_eq!(found[1], (OK, "Success!"));
    assert_eq!(
        found[2],
        (OutcomeKind::NotFound, r#"Key "nothing" was not found"#)
    );
    assert_eq!(found[3].0, OutcomeKind::Rejected);
    let answer = query(&mut client, 1, b"GET pizzatoppings").await;
    assert_eq!((answer.kind(), answer.applied_index), (OK, 4));
    assert_eq!(&answer.data[..], b"peporoni peppr cheddar anchoves onn it");
    let answer = query(&mut client, 1, b"GET pizza").await;
    assert_eq!(answer.kind(), OutcomeKind::NotFound);
    assert_eq!(&answer.data[..], br#"Key "pizza" was not found"#);
    // By this sentence `raft-client lock` knows the store.
    let answer = query(&mut client, 1, b"LOCK").await;
    assert_eq!(answer.kind(), OutcomeKind::Rejected);
    let sentence = b"LOCK changes the state, so it is an entry and no query: send it as an entry";
    assert_eq!(&answer.data[..], sentence);
    process.kill_9();
}

#[tokio::test]
async fn the_largest_entry_of_a_daemon_with_its_defaults_goes_in_and_comes_out() {
    let data = tempfile::tempdir().unwrap();
    let (_process, mut client) = start_in_epoch_1(data.path(), own_address()).await;
    let value = vec![b'v'; (4 << 20) - b"PUT k ".len()];
    let entry = [b"PUT k ", &value[..]].concat();
    assert_eq!(entry.len(), 4 << 20);
    apply(&mut client, 1, 1, &[&entry]).await;
    assert_eq!(query(&mut client, 1, b"GET k").await.data, value);
}

/// The outcome of a DELETE shows whether it ran once: a second DELETE finds nothing.
#[tokio::test]
async fn outcomes_outlive_kill_9_and_are_the_original_ones() {
    let data = tempfile::tempdir().unwrap();
    let address = own_address();
    let commands: [&[u8]; 4] = [b"PUT k 1", b"DELETE k", b"DELETE k", b"PUT k 2"];
    let (process, mut client) = start(data.path(), address).await;
    let first_hello = handshake(&mut client, 1).await;
    let first = apply(&mut client, 1, 1, &commands).await;
    let expected = outcomes(&first);
    assert_eq!(expected[1], (OK, r#"Success! Deleted "k""#));
    assert_eq!(expected[2].0, OutcomeKind::NotFound);
    synced(&mut client, 1, 4).await;
    process.kill_9();

    let (process, mut client) = start(data.path(), address).await;
    let hello = handshake(&mut client, 1).await;
    assert_eq!((hello.applied_index, hello.applied_term), (4, 1));
    assert_ne!(hello.nonce, first_hello.nonce);
    let replay = apply(&mut client, 1, 1, &commands).await;
    assert_eq!(outcomes(&replay), expected);
    // The entries came in one batch. Each outcome must be found alone and together with others.
    for (from, first) in (0..4).zip(1..) {
        for to in from + 1..=4 {
            let part = execute(&mut client, 1, first, &commands[from..to]).await;
            assert_eq!(outcomes(&part.unwrap()), expected[from..to]);
        }
    }
    assert_eq!(&query(&mut client, 1, b"GET k").await.data[..], b"2");

    // Once the daemon no longer needs the outcomes, they are deleted for good.
    let floor = ExecuteRequest {
        results_floor: 3,
        ..batch(1, 5, &[b"PUT l 3"])
    };
    client.execute(floor).await.unwrap();
    synced(&mut client, 1, 5).await;
    process.kill_9();
    let (_process, mut client) = start(data.path(), address).await;
    let hello = handshake(&mut client, 1).await;
    assert_eq!((hello.applied_index, hello.results_floor), (5, 3));
    let replay = apply(&mut client, 1, 1, &commands).await;
    let kinds = replay
        .outcomes
        .iter()
        .map(Outcome::kind)
        .collect::<Vec<_>>();
    let already = OutcomeKind::AlreadyApplied;
    assert_eq!(kinds, [already, already, already, OK]);
}

/// The outcome of a CAS repeats the new value. Three of these outcomes do not fit into one record.
#[tokio::test]
async fn large_outcomes_outlive_kill_9_as_well() {
    let data = tempfile::tempdir().unwrap();
    let address = own_address();
    let (a, b) = ("a".repeat(700_000), "b".repeat(700_000));
    let entries = [
        "PUT k a".to_owned(),
        format!("CAS k a {a}"),
        format!("CAS k {a} {b}"),
        format!("CAS k {b} {a}"),
        "DELETE k".to_owned(),
    ];
    let commands = entries.each_ref().map(String::as_bytes);
    let (process, mut client) = start_in_epoch_1(data.path(), address).await;
    let first = apply(&mut client, 1, 1, &commands).await;
    assert!(outcomes(&first).iter().all(|(kind, _)| *kind == OK));
    synced(&mut client, 1, 5).await;
    process.kill_9();
    let (_process, mut client) = start_in_epoch_1(data.path(), address).await;
    for (from, index) in (0..5).zip(1..) {
        let again = execute(&mut client, 1, index, &commands[from..]).await;
        assert!(
            again.unwrap().outcomes == first.outcomes[from..],
            "from {index}"
        );
    }
}

#[tokio::test]
async fn sigterm_syncs_and_exits_0() {
    let data = tempfile::tempdir().unwrap();
    let address = own_address();
    let (process, mut client) = start_in_epoch_1(data.path(), address).await;
    let reply = apply(&mut client, 1, 1, &[b"PUT k 1", b"PUT k 2"]).await;
    assert_eq!(
        reply.durable_index, 0,
        "the commit is lazy, or this test shows nothing"
    );
    assert!(process.terminate().success());
    let (_process, mut client) = start(data.path(), address).await;
    assert_eq!(handshake(&mut client, 1).await.applied_index, 2);
}

/// A large store takes seconds to open. This one takes for ever, because it reads a pipe into which nobody writes.
#[test]
fn sigterm_ends_a_start_that_takes_long() {
    let data = tempfile::tempdir().unwrap();
    let retired = data.path().join("retired");
    let made = Command::new("mkfifo").arg(retired).status();
    assert!(made.unwrap().success());
    let child = program(data.path(), own_address()).spawn().unwrap();
    let process = node::Process(child);
    let deadline = Instant::now() + PATIENCE;
    while !catches_sigterm(process.0.id()) {
        assert!(Instant::now() < deadline, "it does not start");
        std::thread::sleep(Duration::from_millis(5));
    }
    assert!(process.terminate().success());
}

fn catches_sigterm(pid: u32) -> bool {
    const SIGTERM: u32 = 15;
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let caught = status
        .lines()
        .find_map(|line| line.strip_prefix("SigCgt:"))
        .unwrap();
    let caught = u64::from_str_radix(caught.trim(), 16).unwrap();
    caught & (1 << (SIGTERM - 1)) != 0
}

/// Kills the process with `kill -9` at a random moment of a stream of writes. The store must then have the state of
/// one index, between the last reported durable index and the last index that was sent.
#[tokio::test]
async fn kill_9_among_writes_leaves_a_prefix() {
    const ROUNDS: u64 = 6;
    const KEYS: u64 = 7;
    let data = tempfile::tempdir().unwrap();
    let address = own_address();
    let (mut next, mut durable, mut fell_back) = (1, 0, 0);
    let mut expected = BTreeMap::new();
    for round in 1..=ROUNDS {
        let (process, mut client) = start(data.path(), address).await;
        let applied = handshake(&mut client, round).await.applied_index;
        assert!(
            (durable..next).contains(&applied),
            "{applied} is not in {durable}..{next}"
        );
        fell_back += next - 1 - applied;
        // Each key must have the value of the last applied entry that wrote it.
        for key in 0..KEYS {
            let last = (1..=applied).rev().find(|index| index % KEYS == key);
            let answer = query(&mut client, round, format!("GET k{key}").as_bytes()).await;
            assert_eq!(answer.applied_index, applied);
            match last {
                Some(index) => assert_eq!(answer.data, index.to_string()),
                None => assert_eq!(answer.kind(), OutcomeKind::NotFound),
            }
        }
        next = applied + 1;
        let stop = Instant::now() + Duration::from_millis(450 * round);
        while Instant::now() < stop {
            let command = |index: u64| format!("PUT k{} {index}", index % KEYS).into_bytes();
            let commands = (next..next + 20).map(command).collect::<Vec<_>>();
            let commands = commands.iter().map(Vec::as_slice).collect::<Vec<_>>();
            let reply = apply(&mut client, round, next, &commands).await;
            for outcome in &reply.outcomes {
                let earlier = expected.insert(outcome.index, outcome.data.clone());
                assert!(earlier.is_none_or(|earlier| earlier == outcome.data));
            }
            assert!(reply.durable_index >= durable && reply.durable_index <= reply.applied_index);
            (next, durable) = (next + 20, reply.durable_index);
        }
        process.kill_9();
    }
    assert!(
        durable > 0,
        "nothing was ever synced, and this test shows little"
    );
    assert!(
        fell_back > 0,
        "nothing was ever lost, and this test shows little"
    );
}

#[tokio::test]
async fn a_second_process_on_the_same_data_is_refused() {
    let data = tempfile::tempdir().unwrap();
    let (_process, mut client) = start(data.path(), own_address()).await;
    let second = program(data.path(), own_address()).output().unwrap();
    assert_failed(&second, "in use by another state machine");
    handshake(&mut client, 1).await;
}

#[tokio::test]
async fn the_state_of_a_retired_node_is_moved_aside() {
    let data = tempfile::tempdir().unwrap();
    let address = own_address();
    let (process, mut client) = start_in_epoch_1(data.path(), address).await;
    apply(&mut client, 1, 1, &[b"PUT k 1"]).await;
    assert!(process.terminate().success());

    // A marker that names another node changes nothing.
    let marker = data.path().join("retired");
    fs::write(&marker, format!("{:032x}\n", NODE + 1)).unwrap();
    let (process, mut client) = start(data.path(), address).await;
    assert_eq!(handshake(&mut client, 1).await.applied_index, 1);
    assert!(process.terminate().success());

    fs::write(&marker, format!("{NODE:032x}\n")).unwrap();
    let (process, mut client) = start(data.path(), address).await;
    let call = HandshakeRequest {
        node_id: wire::id_bytes(NODE + 2),
        ..hello(1)
    };
    let hello = client.handshake(call).await.unwrap().into_inner();
    assert_eq!(hello.applied_index, 0);
    let aside = data.path().join("state-machine.retired-01234567");
    assert!(aside.join("state").is_dir());
    assert!(process.terminate().success());

    fs::write(&marker, "nonsense").unwrap();
    let refused = program(data.path(), address).output().unwrap();
    assert_failed(&refused, "nonsense");
}

#[test]
fn a_directory_that_cannot_be_written_is_one_sentence() {
    let data = tempfile::tempdir().unwrap();
    let file = data.path().join("file");
    fs::write(&file, "").unwrap();
    let output = program(&file.join("data"), own_address()).output().unwrap();
    assert_failed(&output, "cannot make");
}

#[test]
fn a_store_that_is_no_store_is_one_sentence_and_is_left_as_it_is() {
    let data = tempfile::tempdir().unwrap();
    let folder = data.path().join("state-machine");
    fs::create_dir_all(folder.join("state")).unwrap();
    // The second is what an earlier version may have left.
    for name in ["state/list", "state.redb"] {
        let file = folder.join(name);
        fs::write(&file, junk(100_000)).unwrap();
        let output = program(data.path(), own_address()).output().unwrap();
        assert_failed(&output, "cannot open");
        assert_eq!(fs::read(&file).unwrap(), junk(100_000));
        fs::remove_file(&file).unwrap();
    }
}

#[tokio::test]
async fn a_damaged_store_is_one_sentence_or_the_state_as_it_was() {
    let data = tempfile::tempdir().unwrap();
    let address = own_address();
    let (process, mut client) = start_in_epoch_1(data.path(), address).await;
    let value = junk(3000);
    for index in 1..=50 {
        let put = [format!("PUT k{index} ").as_bytes(), &value].concat();
        apply(&mut client, 1, index, &[&put]).await;
    }
    assert!(process.terminate().success());
    let file = data.path().join("state-machine/state/part-1");
    let good = fs::read(&file).unwrap();
    for (from, length) in [(0, 64), (64, 300), (4096, 4096), (good.len() / 2, 8192)] {
        let mut bad = good.clone();
        bad[from..from + length].fill(0xa5);
        fs::write(&file, &bad).unwrap();
        let child = program(data.path(), address)
            .stdout(std::process::Stdio::null())
            .stderr(std::process::Stdio::piped())
            .spawn()
            .unwrap();
        let mut process = node::Process(child);
        // The process must either listen, or end with an error message.
        let deadline = Instant::now() + PATIENCE;
        while TcpStream::connect(address).is_err() {
            if let Some(status) = process.0.try_wait().unwrap() {
                assert_eq!(status.code(), Some(1));
                let stderr = process.stderr();
                assert!(stderr.contains("[STATEMACHINE] cannot open"), "{stderr}");
                break;
            }
            assert!(Instant::now() < deadline, "neither up nor ended");
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}

#[test]
fn an_address_in_use_is_one_sentence() {
    let address = own_address();
    let _listener = std::net::TcpListener::bind(address).unwrap();
    let data = tempfile::tempdir().unwrap();
    let output = program(data.path(), address).output().unwrap();
    assert_failed(&output, &format!("cannot listen on {address}"));
}

#[tokio::test]
async fn junk_harms_nobody_on_the_port_in_an_entry_and_in_a_query() {
    let data = tempfile::tempdir().unwrap();
    let address = own_address();
    let (_process, mut client) = start_in_epoch_1(data.path(), address).await;
    let junk = junk(100_000);
    for prefix in [
        &b""[..],
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
        b"GET / HTTP/1.1\r\n\r\n",
    ] {
        let mut stream = TcpStream::connect(address).unwrap();
        stream.write_all(prefix).unwrap();
        // The process may close the connection early.
        let _ = stream.write_all(&junk);
    }
    let reply = apply(&mut client, 1, 1, &[b"PUT k v", &junk]).await;
    assert_eq!(reply.outcomes[1].kind(), OutcomeKind::Rejected);
    assert_eq!(&query(&mut client, 1, b"GET k").await.data[..], b"v");
    assert_eq!(
        query(&mut client, 1, &junk).await.kind(),
        OutcomeKind::Rejected
    );
}

#[tokio::test]
async fn a_full_disk_refuses_the_batch_until_there_is_room() {
    const DISK_BYTES: usize = 64 << 20;
    let data = tempfile::tempdir().unwrap();
    let address = own_address();
    let Some(command) = on_a_disk_of(DISK_BYTES, data.path(), address) else {
        tests::skipped("namespace");
        return;
    };
    let (process, mut client) = start_command(command, address).await;
    handshake(&mut client, 1).await;
    apply(&mut client, 1, 1, &[b"PUT k before"]).await;

    let disk = format!("/proc/{}/root{}", process.0.id(), data.path().display());
    let others = Path::new(&disk).join("others");
    // The write fails when the disk is full.
    let _ = fs::write(&others, vec![1; DISK_BYTES]);
    let put = [b"PUT k ", &vec![b'v'; 1 << 20][..]].concat();
    for _ in 0..3 {
        let refused = execute(&mut client, 1, 2, &[&put]).await.unwrap_err();
        assert_eq!(refused.code(), Code::ResourceExhausted);
        assert!(
            refused.message().contains("is full"),
            "{}",
            refused.message()
        );
        assert_eq!(&query(&mut client, 1, b"GET k").await.data[..], b"before");
    }
    fs::remove_file(&others).unwrap();
    let reply = apply(&mut client, 1, 2, &[&put]).await;
    assert_eq!(reply.applied_index, 2);
    assert_eq!(query(&mut client, 1, b"GET k").await.data.len(), 1 << 20);
    synced(&mut client, 1, 2).await;
}

/// An idle process must not wake any of its threads.
#[tokio::test]
async fn an_idle_process_sleeps() {
    /// Much longer than the interval at which a process with unsynced data wakes up.
    const WATCHED: Duration = Duration::from_secs(6);
    let data = tempfile::tempdir().unwrap();
    let (process, mut client) = start_in_epoch_1(data.path(), own_address()).await;
    apply(&mut client, 1, 1, &[b"PUT k v"]).await;
    synced(&mut client, 1, 1).await;
    let before = wakes(process.0.id());
    tokio::time::sleep(WATCHED).await;
    let after = wakes(process.0.id());
    // Ignore threads that have ended meanwhile.
    let woken = after
        .iter()
        .map(|(thread, count)| count - before.get(thread).unwrap_or(&0));
    let woken = woken.sum::<u64>();
    assert!(woken <= 2, "{woken} times woken in {WATCHED:?}");
}

/// How often each thread of a process has slept so far.
fn wakes(pid: u32) -> BTreeMap<String, u64> {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).unwrap();
    let count = |thread: fs::DirEntry| -> Option<(String, u64)> {
        // The thread may have ended since the directory was read.
        let status = fs::read_to_string(thread.path().join("status")).ok()?;
        let line = status
            .lines()
            .find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
        let name = thread.file_name().into_string().unwrap();
        Some((name, line.unwrap().trim().parse().unwrap()))
    };
    threads
        .filter_map(|thread| count(thread.unwrap()))
        .collect()
}
