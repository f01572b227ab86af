//! `raft-client lock`: who keeps the lock, and what ends with it.

use std::process::Stdio;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::time::timeout;
use wire::raft::{ErrorKind, ResultKind};

use crate::fake::{Fake, Ran, Step, raft_client, run};

/// How the key-value store answers the question whether it is there. Its own tests hold this sentence, too.
const STORE: &[u8] = b"LOCK changes the state, so it is an entry and no query: send it as an entry";

/// How long a command and all that it has started may take to end.
const PATIENCE: Duration = Duration::from_secs(20);

/// A node that gives the lock, with the token 7.
async fn store() -> Fake {
    let node = Fake::start().await;
    *node.node.query_answer.lock().unwrap() = Some((ResultKind::Rejected, STORE));
    node.will(Step::Say(ResultKind::Ok, b"7"));
    node
}

/// Runs a command of the shell under a lock, until nobody holds its output any more.
async fn locked(node: &Fake, script: &str) -> Ran {
    let words = ["lock", "job", "--", "sh", "-c", script];
    timeout(PATIENCE, node.run(&words))
        .await
        .expect("a part of the command lives on")
}

#[tokio::test]
async fn without_the_key_value_store_there_is_no_lock_and_nothing_is_written() {
    for (kind, answer) in [
        (ResultKind::Ok, &b"0"[..]),
        (ResultKind::Ok, b"LOCK"),
        (ResultKind::Ok, STORE),
        (ResultKind::Rejected, b"LOCK"),
        (ResultKind::Rejected, b""),
        (ResultKind::NotFound, b"LOCK"),
    ] {
        let node = Fake::start().await;
        *node.node.query_answer.lock().unwrap() = Some((kind, answer));
        let ran = locked(&node, "echo it runs").await;
        assert_eq!((ran.code, ran.stdout.len()), (1, 0), "{kind:?} {answer:?}");
        ran.assert_says("no locks here");
        assert!(node.entries().is_empty());
        assert_eq!(*node.node.registered.lock().unwrap(), 0);
    }
}

#[tokio::test]
async fn an_old_store_stays_the_reason_when_the_time_ends_during_a_question() {
    let node = store().await;
    node.node.status.lock().unwrap().state_machine = "key-value 0.1.0".to_owned();
    *node.node.statuses_left.lock().unwrap() = Some(2);
    let ran = node.run(&["SETEX", "key", "5", "value"]).await;
    ran.assert_says("not in force yet");
}

#[tokio::test]
async fn a_command_has_its_input_output_token_and_exit_code() {
    for (script, code) in [
        ("exit 3", 3),
        ("kill -TERM $$", 128 + 15),
        ("kill -PIPE $$", 128 + 13),
        ("kill -KILL 0", 128 + 9),
        ("trap '' USR1; kill -USR1 0; sleep 0.1; exit 4", 4),
    ] {
        let script = format!("echo token $RAFT_LOCK_TOKEN; echo error >&2; {script}");
        let ran = locked(&store().await, &script).await;
        assert_eq!(ran.code, code, "{script}");
        assert_eq!(ran.stdout, b"token 7\n");
        assert_eq!(ran.stderr, "error\n");
    }
    // One that kills its group at once has run, too.
    for _ in 0..20 {
        let ran = locked(&store().await, "kill -KILL 0").await;
        assert_eq!((ran.code, ran.stderr.as_str()), (128 + 9, ""));
    }
    let words = ["lock", "job", "--", "/no/program"];
    let ran = run(&store().await.address.to_string(), &words).await;
    let sentence = "/no/program cannot be started: No such file or directory (os error 2)\n";
    assert_eq!((ran.code, ran.stderr.as_str()), (17, sentence));
}

/// Each of these leaves the process group or the session of the command, and holds its output.
const DESERTERS: [&str; 3] = [
    "setsid sleep 600",
    "timeout 600 sleep 600",
    // A chain of processes, each of which only starts the next. If nobody ends it, it lasts longer than `PATIENCE`.
    r#"step='trap "" TERM; sleep 0.001; [ $0 = 0 ] || sh -c "$step" $(($0 - 1)) &' setsid sh -c 'eval "$step"' 25000"#,
];

#[tokio::test]
async fn what_a_command_leaves_behind_ends_with_it() {
    for left in DESERTERS {
        let ran = locked(&store().await, &format!("{left} & sleep 0.2; exit 5")).await;
        assert_eq!(ran.code, 5, "{left}");
    }
}

/// The client itself, or one of its guards, is killed with `kill -9`.
#[tokio::test]
async fn a_command_ends_with_the_process_that_watches_over_it() {
    // The second guard is the parent of the command, and the first one is the parent of that.
    let parent = "read -r pid name state parent rest";
    let chain = format!("{parent} </proc/$PPID/stat; first=$parent; {parent} </proc/$first/stat");
    for victim in ["$PPID", "$first", "$parent"] {
        for left in DESERTERS {
            let node = store().await;
            let script =
                format!("{left} & {chain}; sleep 0.2; echo begun; kill -9 {victim}; sleep 600");
            let mut client = raft_client(&node.address.to_string())
                .args(["lock", "job", "--", "sh", "-c", &script])
                .stdout(Stdio::piped())
                .spawn()
                .unwrap();
            let mut output = BufReader::new(client.stdout.take().unwrap());
            let mut line = String::new();
            output.read_line(&mut line).await.unwrap();
            assert_eq!(line, "begun\n");
            let status = client.wait().await.unwrap();
            assert!(!status.success());
            timeout(PATIENCE, output.read_to_string(&mut line))
                .await
                .unwrap_or_else(|_| panic!("{left} outlives {victim}"))
                .unwrap();
        }
    }
}

#[tokio::test]
async fn a_lost_lock_ends_also_what_has_left_the_group() {
    // `timeout` sends the signal on, so it may come twice.
    let script =
        "trap 'trap : TERM; echo told; exit' TERM; echo begun; while :; do sleep 0.05; done";
    for (way, said) in [
        (format!("exec sh -c \"{script}\""), "begun\ntold\n"),
        (
            format!("exec timeout 600 sh -c \"{script}\""),
            "begun\ntold\n",
        ),
        (format!("exec setsid sh -c \"{script}\""), "begun\ntold\n"),
        (format!("{} & echo begun; wait", DESERTERS[0]), "begun\n"),
    ] {
        let node = store().await;
        let mut client = raft_client(&node.address.to_string())
            .args(["lock", "job", "--ttl", "8s", "--", "sh", "-c", &way])
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut output = BufReader::new(client.stdout.take().unwrap());
        let mut text = String::new();
        // The lock is lost only when the command has begun.
        output.read_line(&mut text).await.unwrap();
        node.will(Step::Say(ResultKind::Rejected, b"somebody else has it"));
        let rest = timeout(PATIENCE, output.read_to_string(&mut text)).await;
        rest.expect("a part of the command lives on").unwrap();
        let code = client.wait().await.unwrap().code();
        assert_eq!((code, &*text), (Some(27), said), "{way}");
    }
}

/// The first answer is lost. The client's retry gets the token from the session, when most of the time of the lock is over.
#[tokio::test]
async fn a_lock_that_is_granted_late_is_renewed_before_the_command_starts() {
    let ended = [(ResultKind::Rejected, b"-"), (ResultKind::Ok, b"8")];
    for (answers, token) in [(&[][..], b"7\n"), (&ended, b"8\n")] {
        let node = store().await;
        node.node.steps.lock().unwrap().push_front(Step::Hang);
        for (kind, data) in answers {
            node.will(Step::Say(*kind, *data));
        }
        let words = ["lock", "job", "--ttl=3s", "printenv", "RAFT_LOCK_TOKEN"];
        node.run(&words).await.assert_prints(0, token);
        assert_eq!(node.entries()[2], b"RENEW job 7 3000ms");
    }
}

/// Runs a command that succeeds, with these times.
async fn once_in(node: &Fake, time: &str, ttl: &str) -> Ran {
    let words = ["lock", "job", "--once-in", time, "--ttl", ttl, "--", "true"];
    node.run(&words).await
}

#[tokio::test]
async fn a_success_that_cannot_be_recorded_does_not_look_like_a_command_that_never_ran() {
    let node = store().await;
    // The client does not repeat this by itself, so the refusals last for the whole time of the lock.
    for _ in 0..200 {
        node.will_refuse(ErrorKind::LogFull, "the disk is full");
    }
    let ran = once_in(&node, "1h", "10s").await;
    ran.assert_prints(27, b"");
    ran.assert_says("it has succeeded");
}

#[tokio::test]
async fn a_once_in_that_is_shorter_than_the_lock_gets_a_warning() {
    for (time, warns) in [("50s", true), ("5m", false)] {
        let ran = once_in(&store().await, time, "5m").await;
        ran.assert_prints(0, b"");
        assert_eq!(ran.stderr.contains("shorter --ttl"), warns, "{time}");
    }
}

/// Runs a script under a lock, with a client that `nohup` has started.
async fn under_nohup(script: &str) -> std::process::Output {
    let node = store().await;
    let mut nohup = tokio::process::Command::new("nohup");
    nohup.env("RAFT_ENDPOINTS", node.address.to_string());
    nohup.arg(tests::program("raft-client"));
    nohup.args(["lock", "job", "--", "sh", "-c", script]);
    nohup.output().await.unwrap()
}

#[tokio::test]
async fn under_nohup_a_command_that_dies_of_sighup_has_not_succeeded() {
    let ran = under_nohup("exec env --default-signal=HUP sh -c 'kill -HUP $$'").await;
    assert_eq!(ran.status.code(), Some(129), "{ran:?}");
}

#[tokio::test]
async fn under_nohup_the_command_and_all_processes_above_it_ignore_a_closed_terminal() {
    // The command, the two guards, and the client.
    let script = "pid=$$; for _ in 1 2 3 4; do grep SigIgn /proc/$pid/status; read -r _ _ _ pid _ </proc/$pid/stat; done";
    let printed = String::from_utf8(under_nohup(script).await.stdout).unwrap();
    // SIGHUP has the lowest bit.
    let ignores = |line: &str| u64::from_str_radix(&line["SigIgn:\t".len()..], 16).unwrap() & 1;
    assert_eq!(Vec::from_iter(printed.lines().map(ignores)), [1; 4]);
}

/// The holder gives the lock back between a refused LOCK and the question how long the lock still lasts.
#[tokio::test]
async fn a_client_that_waits_gets_a_lock_that_has_just_become_free() {
    let node = store().await;
    node.node.steps.lock().unwrap().clear();
    for time_left in [ResultKind::Ok, ResultKind::NotFound] {
        node.will(Step::Say(ResultKind::Rejected, b"job is locked: 5"));
        node.will(Step::Say(time_left, b"3"));
    }
    let words = ["lock", "job", "--wait", "60", "--", "echo", "it runs"];
    node.run(&words).await.assert_prints(0, b"it runs\n");
}
