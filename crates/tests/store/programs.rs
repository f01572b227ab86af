//! Tests `state-machine run` with programs of a few lines, and `StateMachineCommand`.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::sync::mpsc;
use std::thread;

use tempfile::TempDir;
use wire::state_machine::{OutcomeKind, RestoreChunk};

use crate::node::{
    Client, PATIENCE, Process, apply, assert_failed, batch, execute, handshake, open_snapshot,
    outcomes, own_address, query, start_command, store,
};

const FORMAT: &str = "leeky-lines-1";
const OK: OutcomeKind = OutcomeKind::Ok;
const REJECTED: OutcomeKind = OutcomeKind::Rejected;

/// A program that runs as a state machine, with the log of both.
struct Running {
    process: Process,
    client: Client,
    folder: TempDir,
}

/// Runs `program.sh` of this folder. `options` are those of `state-machine run`.
fn command(folder: &Path, address: SocketAddr, options: &str) -> Command {
    let mut shell = Command::new("sh");
    let words = format!(
        "exec {} --set BindIp={} --set DataDir={} run {options} -- sh program.sh >>log",
        store().display(),
        address.ip(),
        folder.display()
    );
    shell.args(["-c", &words]).current_dir(folder);
    shell
}

impl Running {
    /// Starts a program for the shell. `options` are those of `state-machine run`.
    async fn start(options: &str, script: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("program.sh"), script).unwrap();
        Self::start_in(folder, options).await
    }

    async fn start_in(folder: TempDir, options: &str) -> Self {
        let address = own_address();
        let (process, mut client) =
            start_command(command(folder.path(), address, options), address).await;
        handshake(&mut client, 1).await;
        Self {
            process,
            client,
            folder,
        }
    }

    async fn execute(&mut self, first: u64, commands: &[&[u8]]) -> Vec<(OutcomeKind, String)> {
        let reply = apply(&mut self.client, 1, first, commands).await;
        let found = outcomes(&reply).into_iter();
        found.map(|(kind, text)| (kind, text.to_owned())).collect()
    }

    /// The log of a process that ends over these commands.
    async fn fails(&mut self, first: u64, commands: &[&[u8]]) -> String {
        execute(&mut self.client, 1, first, commands)
            .await
            .unwrap_err();
        assert_eq!(self.process.ended().code(), Some(70));
        fs::read_to_string(self.folder.path().join("log")).unwrap()
    }
}

fn ok(text: &str) -> (OutcomeKind, String) {
    (OK, text.to_owned())
}

#[tokio::test]
async fn the_counter_of_the_guide_counts() {
    let proto = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../proto");
    let script = fs::read_to_string(proto.join("examples/counter.sh")).unwrap();
    let guide = fs::read_to_string(proto.join("README.md")).unwrap();
    assert!(
        guide.contains(&format!("```sh\n{script}```")),
        "the guide shows another counter"
    );
    let mut running = Running::start("", &script).await;
    let found = running
        .execute(
            1,
            &[
                b"a",
                b"",
                b"two\twords",
                b"x\ny",
                b"\xff",
                b"x\ry",
                b"x\x0by",
                "x\u{85}y".as_bytes(),
                "x\u{2028}y".as_bytes(),
            ],
        )
        .await;
    assert_eq!(found[..3], [ok("1"), ok(""), ok("2")]);
    assert!(
        found[3..]
            .iter()
            .all(|(kind, text)| *kind == REJECTED && text.contains("--json"))
    );
    let answer = query(&mut running.client, 1, b"total").await;
    assert_eq!(&answer.data[..], b"2");
    assert_eq!(running.process.terminate().code(), Some(0));
}

#[tokio::test]
async fn a_plain_line_has_at_most_a_mebibyte() {
    // The shell would read byte by byte, which takes too long on a busy machine.
    let mut running = Running::start("", "stdbuf -oL sed 's/^execute/ok/'").await;
    let long = "x".repeat((1 << 20) + 1);
    let commands = [long.as_bytes(), &long.as_bytes()[1..]];
    let found = running.execute(1, &commands).await;
    assert!(found[0].0 == REJECTED && found[1] == ok(&long[1..]));
}

#[tokio::test]
async fn a_program_that_fails_ends_both_and_is_named_with_the_entry() {
    let script = r#"
        while read -r kind text; do
            case $text in
            leave) head -c 100000 /dev/zero | tr '\0' e >&2; printf '\nthe reason\n' >&2; exit 3 ;;
            twice) printf 'ok 1\nok 2\n' ;;
            babble) echo "what?" ;;
            hush) exec >&- ; sleep 60 ;;
            *) echo "not-found $text" ;;
            esac
        done"#;
    for (command, told) in [
        (&b"leave"[..], "entry 2: sh ended (exit status: 3)"),
        (
            b"babble",
            r#"entry 2: sh answered "what?", which is none of"#,
        ),
        (b"hush", "entry 2: sh closed its output"),
        (
            b"twice",
            r#"entry 3: sh wrote "ok 2\n" before this request was sent"#,
        ),
    ] {
        let mut running = Running::start("", script).await;
        let found = running.execute(1, &[b"key"]).await;
        assert_eq!(found, [(OutcomeKind::NotFound, "key".to_owned())]);
        let log = running.fails(2, &[command, b"x"]).await;
        assert!(log.contains(told), "{log}");
        let named = log.contains("[PROGRAM] entry 2: the reason");
        assert_eq!(named, command == b"leave", "{log}");
        assert!(log.lines().all(|line| line.len() < 20_000));
    }
}

#[tokio::test]
async fn an_extra_line_that_was_found_once_is_not_taken_for_an_answer_in_a_replay() {
    let script = r#"
        while read -r kind text; do
            echo "ok $text"
            if [ "$text" = twice ]; then sleep 0.05; echo "ok again"; touch ../written; fi
        done"#;
    let mut running = Running::start("", script).await;
    assert_eq!(running.execute(1, &[b"twice"]).await, [ok("twice")]);
    let written = running.folder.path().join("state-machine-run/written");
    let is_written = async {
        while !written.exists() {
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(PATIENCE, is_written).await.unwrap();
    running.fails(2, &[b"x"]).await;
    // Now the second command follows the first at once.
    let mut running = Running::start_in(running.folder, "").await;
    running.fails(1, &[b"twice", b"x"]).await;
    fs::write(
        running.folder.path().join("program.sh"),
        script.replace("twice", "never"),
    )
    .unwrap();
    let mut corrected = Running::start_in(running.folder, "").await;
    assert_eq!(
        corrected.execute(1, &[b"twice", b"x"]).await,
        [ok("twice"), ok("x")]
    );
    assert!(!written.with_file_name("extra-output-after").exists());
}

#[tokio::test]
async fn a_program_that_waits_for_another_one_is_given_up() {
    let mut running = Running::start("", "sleep 1000; exit").await;
    let log = running.fails(1, &[b"x"]).await;
    assert!(
        log.contains("entry 1: sh has not answered for 10 s. Does it keep"),
        "{log}"
    );
}

/// Its output is closed only when all have ended that the program has started.
#[tokio::test]
async fn a_program_is_given_up_that_waits_for_another_session() {
    let mut running = Running::start("", "setsid sleep 60; exit").await;
    let log = running.fails(1, &[b"x"]).await;
    assert!(
        log.contains("entry 1: sh has not answered for 10 s"),
        "{log}"
    );
}

#[tokio::test]
async fn kill_9_ends_the_whole_program_and_the_next_one_has_another_folder() {
    let folder = tempfile::tempdir().unwrap();
    let alive = folder.path().join("alive");
    let made = Command::new("mkfifo").arg(&alive).status().unwrap();
    assert!(made.success());
    // Whoever belongs to the program keeps this pipe open.
    let script = r#"
        exec 3<>"${0%/*}/alive"
        sleep 1000 &
        setsid sleep 1000 &
        timeout 1000 sleep 1000 &
        while read -r kind text; do echo "ok $PWD"; done"#;
    fs::write(folder.path().join("program.sh"), script).unwrap();
    let mut running = Running::start_in(folder, "").await;
    let old = running.execute(1, &[b"x"]).await.remove(0).1;

    let second = command(running.folder.path(), own_address(), "").output();
    assert_failed(&second.unwrap(), "in use by another state machine");
    assert!(Path::new(&old).is_dir());

    let (sender, ended) = mpsc::channel();
    let mut pipe = fs::File::open(&alive).unwrap();
    thread::spawn(move || sender.send(std::io::copy(&mut pipe, &mut std::io::sink())));
    running.process.kill_9();
    ended
        .recv_timeout(PATIENCE)
        .expect("a part of the program lives on")
        .unwrap();

    let mut running = Running::start_in(running.folder, "").await;
    let new = running.execute(1, &[b"x"]).await.remove(0).1;
    assert_ne!(old, new);
    assert!(!Path::new(&old).exists() && Path::new(&new).is_dir());
}

/// All nodes would fail for ever at an entry whose answer is a failure.
#[tokio::test]
async fn answers_that_are_cut_or_too_long_are_no_failures() {
    let script = r#"
        while read -r kind text; do
            case $text in
            cut) printf 'ok caf\303\n' ;;
            refused) printf 'rejected caf\303\n' ;;
            *MB) printf 'ok '; dd if=/dev/zero bs=1000000 count="${text%MB}" 2>/dev/null; echo ;;
            *) echo "ok $text" ;;
            esac
        done"#;
    let mut running = Running::start("", script).await;
    let commands: [&[u8]; 5] = [b"cut", b"refused", b"17MB", b"110MB", b"xxx"];
    let reply = apply(&mut running.client, 1, 1, &commands).await;
    let [cut, refused, long, longer, after] = &reply.outcomes[..] else {
        panic!("{} outcomes", reply.outcomes.len());
    };
    assert_eq!((cut.kind(), &cut.data[..]), (OK, &b"caf\xc3"[..]));
    assert_eq!(
        (refused.kind(), &refused.data[..]),
        (REJECTED, "caf\u{fffd}".as_bytes())
    );
    assert_eq!((long.kind(), longer.kind()), (REJECTED, REJECTED));
    assert!(
        long.data
            .starts_with(b"the program's answer is longer than 16 MiB")
    );
    assert_eq!((after.kind(), &after.data[..]), (OK, &b"xxx"[..]));

    let script = r#"
        read -r line; echo '{"kind":"ok","text":"a\ud83d"}'
        read -r line; echo '{"kind":"ok","text":null}'
        read -r line"#;
    let mut running = Running::start("--json", script).await;
    let found = running.execute(1, &[b"half", b"missing"]).await;
    assert!(found[0].0 == OK && found[0].1.starts_with("a\u{fffd}"));
    assert_eq!(found[1], ok(""));
}

#[tokio::test]
async fn json_has_room_for_control_characters() {
    let echo = r#"stdbuf -oL sed 's/"kind":"execute"/"kind":"ok"/'"#;
    let mut running = Running::start("--json", echo).await;
    let command = vec![1; 3_000_000];
    let reply = execute(&mut running.client, 1, 1, &[&command]).await;
    assert!(reply.unwrap().outcomes[0].data == command);
}

#[tokio::test]
async fn a_number_in_the_place_of_a_text_is_named() {
    let script = r#"while read -r line; do echo '{"kind": "ok", "text": 5}'; done"#;
    let mut running = Running::start("--json", script).await;
    let log = running.fails(1, &[b"x"]).await;
    assert!(log.contains("its text is a string"), "{log}");
}

#[tokio::test]
async fn json_carries_any_bytes() {
    // Answers with the request that it got, within a text.
    let script = r#"while read -r line; do echo "{\"kind\":\"ok\",\"text\":\"$(printf %s "$line" | tr '"\\' "'/")\"}"; done"#;
    let mut running = Running::start("--json", script).await;
    let found = running
        .execute(1, &[b"a\nb", b"\xff", "\u{2028}".as_bytes()])
        .await;
    assert_eq!(
        found,
        [
            ok("{'index':1,'kind':'execute','log_time_ms':0,'text':'a/nb','time_ms':1000}"),
            ok("{'base64':'/w==','index':2,'kind':'execute','log_time_ms':0,'time_ms':1000}"),
            ok("{'index':3,'kind':'execute','log_time_ms':0,'text':'/u2028','time_ms':1000}"),
        ]
    );
}

#[tokio::test]
async fn a_program_can_have_snapshots() {
    let script = r#"
        total=0
        while read -r kind text; do
            case $kind in
            execute) total=$((total + 1)) ;;
            restore) total=$text ;;
            esac
            echo "ok $total"
        done"#;
    let mut new = replaced_by_snapshot(script).await;
    assert_eq!(new.execute(4, &[b"x"]).await, [ok("4")]);
}

/// Also after a start, when old commands come again (rule: version in force).
#[tokio::test]
async fn a_program_is_told_which_version_is_in_force() {
    let script = r#"
        version=1
        while read -r kind text; do
            case $kind in version) version=$text ;; esac
            case $text in 3) echo rejected ;; *) echo "ok $text under $version" ;; esac
        done"#;
    let mut running = Running::start("--versions 3", script).await;
    assert_eq!(handshake(&mut running.client, 2).await.version_max, 3);
    let mut call = batch(2, 1, &[b"a", b"b", b"c", b"d"]);
    for (entry, version) in call.entries.iter_mut().zip([1, 2, 2, 3]) {
        entry.version = version;
    }
    let reply = running.client.execute(call).await.unwrap().into_inner();
    let found = outcomes(&reply).into_iter().map(|(_, text)| text);
    let expected = ["a under 1", "b under 2", "c under 2", "d under 3"];
    assert!(found.eq(expected));
    assert_eq!(running.process.terminate().code(), Some(0));
    let log = fs::read_to_string(running.folder.path().join("log")).unwrap();
    let refusals = [2, 3].map(|it| log.contains(&format!("refused `version {it}`")));
    assert_eq!(refusals, [false, true], "{log}");
}

#[tokio::test]
async fn a_snapshot_may_be_large_and_its_restore_may_take_long() {
    // 17 bytes, doubled 20 times, are 17 MiB. The shell would read them one by one.
    let double = "s/.*/&&/;".repeat(20);
    let script = format!(
        "LC_ALL=C stdbuf -oL sed -e '/^snapshot/{{s/.*/xxxxxxxxxxxxxxxxx/;{double}s/^/ok /;b' -e '}}' \
         -e '/^restore x/{{e sleep 11' -e 's/.*/ok/;b' -e '}}' -e 's/.*/ok/'"
    );
    let mut new = replaced_by_snapshot(&script).await;
    assert_eq!(new.execute(4, &[b"x"]).await, [ok("")]);
}

/// The whole snapshot in one text, or why there is none.
async fn text_of_snapshot(running: &mut Running) -> Result<String, String> {
    let mut stream = open_snapshot(&mut running.client, 1, FORMAT).await;
    let mut text = String::new();
    loop {
        match stream.message().await {
            Ok(Some(chunk)) => text += std::str::from_utf8(&chunk.data).unwrap(),
            Ok(None) => return Ok(text),
            Err(status) => return Err(status.message().to_owned()),
        }
    }
}

#[tokio::test]
async fn after_a_snapshot_that_takes_too_long_there_is_none_for_a_while() {
    let script = r#"
        while read -r kind text; do
            case $kind in snapshot) sleep 11 ;; esac
            echo "ok 1"
        done"#;
    let mut running = Running::start("--snapshots", script).await;
    running.execute(1, &[b"x"]).await;
    assert!(text_of_snapshot(&mut running).await.is_ok());
    let refusal = text_of_snapshot(&mut running).await.unwrap_err();
    let told = "gave no snapshot: the last one took over 10 s";
    assert!(refusal.contains(told), "{refusal}");
    assert_eq!(running.execute(2, &[b"x"]).await, [ok("1")]);
    let log = fs::read_to_string(running.folder.path().join("log")).unwrap();
    assert!(log.contains("asked for no snapshot for 600 s"), "{log}");
}

#[tokio::test]
async fn a_snapshot_with_half_a_character_is_none() {
    let script = r#"while read -r line; do echo '{"kind":"ok","text":"a\ud83d"}'; done"#;
    let mut running = Running::start("--json --snapshots", script).await;
    running.execute(1, &[b"x"]).await;
    let refusal = text_of_snapshot(&mut running).await.unwrap_err();
    assert!(
        refusal.contains("gave no snapshot: its text has half"),
        "{refusal}"
    );
}

/// Runs three commands, and gives a snapshot of the state to another process.
async fn replaced_by_snapshot(script: &str) -> Running {
    let mut old = Running::start("--snapshots", script).await;
    old.execute(1, &[b"x", b"x", b"x"]).await;
    let mut stream = open_snapshot(&mut old.client, 1, FORMAT).await;
    let mut chunks = Vec::new();
    while let Some(chunk) = stream.message().await.unwrap() {
        chunks.push(RestoreChunk {
            epoch: 1,
            format: FORMAT.to_owned(),
            index: chunk.index,
            term: chunk.term,
            chunk: chunk.chunk,
            data: chunk.data,
            crc32c: chunk.crc32c,
            last: chunk.last,
        });
    }
    let mut new = Running::start("--snapshots", script).await;
    let restored = new
        .client
        .restore(tokio_stream::iter(chunks))
        .await
        .unwrap();
    assert_eq!(restored.into_inner().applied_index, 3);
    new
}

#[tokio::test]
async fn the_store_as_its_own_command_is_the_store() {
    let address = own_address();
    let folder = tempfile::tempdir().unwrap();
    let mut command = Command::new(store());
    command.env("LEEKY_STATE_MACHINE_COMMAND", format!("[{:?}]", store()));
    command.args(["--set", &format!("BindIp={}", address.ip())]);
    command.args(["--set", &format!("DataDir={}", folder.path().display())]);
    let (_process, mut client) = start_command(command, address).await;
    assert_eq!(handshake(&mut client, 1).await.name, "key-value");
}

#[tokio::test]
async fn the_command_of_the_configuration_takes_the_place_of_the_store() {
    let address = own_address();
    let folder = tempfile::tempdir().unwrap();
    let mut command = Command::new(store());
    let words = format!(
        r#"[{:?}, "run", "--", "sh", "-c", "while read -r x; do echo ok $LEEKY_STATE_MACHINE_PORT; done"]"#,
        store()
    );
    command.env("LEEKY_STATE_MACHINE_COMMAND", words);
    command.args(["--set", &format!("BindIp={}", address.ip())]);
    command.args(["--set", &format!("DataDir={}", folder.path().display())]);
    let (_process, mut client) = start_command(command, address).await;
    assert_eq!(handshake(&mut client, 1).await.name, "sh");
    assert_eq!(&query(&mut client, 1, b"x").await.data[..], b"6005");

    let missing = Command::new(store())
        .env("LEEKY_STATE_MACHINE_COMMAND", "/no/program")
        .output()
        .unwrap();
    assert_failed(
        &missing,
        "cannot start \"/no/program\", which StateMachineCommand names",
    );
}
