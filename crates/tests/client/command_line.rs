//! What a person sees: standard output to the byte, standard error, exit codes.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::process::Stdio;
use std::time::{Duration, Instant};

use crate::fake::{
    self, Fake, NO_HOST, OTHER_CLUSTER, Ran, Step, nobody, not_leader, raft_client, refusal, run,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use wire::raft::{
    ErrorKind, ListedCredential, NodeReference, NodeStatus, ResultKind, Role, StatusReply,
};
use wire::tls::{AUTHORITY_FILE, Authority};

const PIZZA: &[u8] =
    b"Success! Set \"pizzatoppings\" to: \"peporoni peppr cheddar anchoves onn it\"";

#[tokio::test]
async fn the_pizza() {
    let node = Fake::start().await;
    // The state machine's answer has no value, so the client builds the sentence from what it sent.
    node.will(Step::Say(ResultKind::Ok, b"Success!"));
    let words = [
        "PUT",
        "pizzatoppings",
        "peporoni",
        "peppr",
        "cheddar",
        "anchoves",
        "onn",
        "it",
    ];
    let ran = node.run(&words).await;
    assert_eq!(ran.stdout, [PIZZA, b"\n"].concat());
    assert_eq!((ran.code, ran.stderr.as_str()), (0, ""));
    let entry = b"PUT pizzatoppings peporoni peppr cheddar anchoves onn it".to_vec();
    assert_eq!(node.entries(), [entry]);
    assert_eq!(node.sessions(), [(41, 1)]);
}

#[tokio::test]
async fn bytes_go_in_and_come_out_as_they_are() {
    let node = Fake::start().await;
    let endpoint = node.address.to_string();
    let value = OsStr::from_bytes(b"\xff\xfe  two");
    node.will(Step::Say(ResultKind::Ok, b"Success!"))
        .will(Step::Say(ResultKind::Ok, b"Success!"));
    let output = raft_client(&endpoint)
        .args(["put", "k"])
        .arg(value)
        .output()
        .await
        .unwrap();
    assert!(output.status.success());
    assert_eq!(output.stdout, b"Success! Set \"k\" to: \"\xff\xfe  two\"\n");

    let mut child = raft_client(&endpoint)
        .args(["put", "k", "--stdin"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut stdin = child.stdin.take().unwrap();
    stdin.write_all(b"line\n\0\xff ").await.unwrap();
    drop(stdin);
    let output = child.wait_with_output().await.unwrap();
    assert!(output.status.success());
    assert_eq!(output.stdout, b"Success! Set \"k\" to: \"line\n\0\xff \"\n");
    let expected = [
        b"PUT k \xff\xfe  two".to_vec(),
        b"PUT k line\n\0\xff ".to_vec(),
    ];
    assert_eq!(node.entries(), expected);

    node.will(Step::Say(ResultKind::Ok, b"\0\xff\n"));
    let ran = run(&endpoint, &["GET", "k"]).await;
    assert_eq!(
        ran.stdout, b"\0\xff\n",
        "what was put, and no line end behind it"
    );
    assert_eq!(&node.node.queries.lock().unwrap()[0].query[..], b"GET k");
}

#[tokio::test]
async fn a_no_of_the_state_machine_is_exit_code_1_and_goes_to_standard_error() {
    let node = Fake::start().await;
    node.will(Step::Say(ResultKind::NotFound, b"There is no \"k\""))
        .will(Step::Say(ResultKind::NotFound, b"There is no \"k\""))
        .will(Step::Say(ResultKind::Rejected, b"FROB is no verb"));
    for (words, sentence) in [
        (["GET", "k"], "There is no \"k\"\n"),
        (["delete", "k"], "There is no \"k\"\n"),
        (["entry", "FROB"], "FROB is no verb\n"),
    ] {
        let ran = node.run(&words).await;
        assert_eq!(
            (ran.code, ran.stdout.len(), ran.stderr.as_str()),
            (1, 0, sentence)
        );
    }
    assert_eq!(node.entries(), [b"DELETE k".to_vec(), b"FROB".to_vec()]);
}

#[tokio::test]
async fn a_stale_answer_says_of_when_it_is() {
    let node = Fake::start().await;
    node.will(Step::Say(ResultKind::Ok, b"v"));
    let ran = node.run(&["GET", "k", "--stale"]).await;
    assert_eq!((ran.code, &ran.stdout[..]), (0, &b"v"[..]));
    assert_eq!(ran.stderr, "[STALE] as of index 17\n");
    assert!(node.node.queries.lock().unwrap()[0].stale);
    // A watch after the index of the second page would miss changes to the first.
    node.will(Step::Say(ResultKind::Ok, b"a\n-- more: LIST after a"));
    node.will(Step::Say(ResultKind::Ok, b"b"));
    let ran = node.run(&["LIST", "--stale"]).await;
    assert_eq!(ran.stderr, "[STALE] as of index 18\n");
}

#[tokio::test]
async fn nobody_answers() {
    let address = nobody();
    let begun = Instant::now();
    for verb in [&["PUT", "k", "v"][..], &["status"], &["leader"]] {
        let ran = run(&address.to_string(), verb).await;
        let sentence = format!(
            "No node answered at {address} (refused). Start a node, or name others: --endpoints, RAFT_ENDPOINTS\n"
        );
        assert_eq!((ran.code, ran.stderr), (3, sentence), "{verb:?}");
    }
    let ran = run(NO_HOST, &["status"]).await;
    assert_eq!(ran.code, 3);
    let sentence = format!("{NO_HOST}:6004 (the name does not resolve)");
    ran.assert_says(&sentence);
    assert!(begun.elapsed() < Duration::from_secs(10));
}

#[tokio::test]
async fn one_redirect_is_announced() {
    let (follower, leader) = (Fake::start().await, Fake::start().await);
    follower.will(Step::Refuse(not_leader(leader.reference("raft-2"))));
    let ran = follower.run(&["PUT", "k", "v"]).await;
    assert_eq!((ran.code, &ran.stdout[..]), (0, &b"done\n"[..]));
    assert_eq!(
        ran.stderr,
        format!("[REDIRECT] the leader is raft-2 at {}\n", leader.address)
    );
}

#[tokio::test]
async fn every_kind_of_error_has_its_exit_code_and_sentence() {
    let cases = [
        (ErrorKind::NoLeader, 4, "No leader was found in time: "),
        (ErrorKind::TooLarge, 6, "Not accepted for its size: "),
        (ErrorKind::Overloaded, 7, "Overloaded: "),
        (ErrorKind::SessionExpired, 8, "The session has expired: "),
        (ErrorKind::OutcomeUnknown, 9, "The outcome is unknown: "),
        (ErrorKind::OtherCluster, 10, "Another cluster: "),
        (ErrorKind::NoCluster, 11, "No cluster yet: "),
        (ErrorKind::Founding, 11, "No cluster yet: "),
        (ErrorKind::LogFull, 13, "The log is full: "),
        (ErrorKind::Invalid, 15, "Refused: "),
    ];
    for (kind, code, sentence) in cases {
        let node = Fake::start().await;
        node.will_keep_refusing(kind, "because\u{1b}[2J.");
        let words = ["--timeout", "2s", "PUT", "k", "v"];
        let ran = node.run(&words).await;
        assert_eq!(ran.code, code, "{kind:?}: {}", ran.stderr);
        assert!(ran.stderr.starts_with(sentence), "{kind:?}: {}", ran.stderr);
        assert!(ran.stderr.contains("because") && !ran.stderr.contains('\u{1b}'));
        assert_eq!(
            (ran.stdout.len(), ran.stderr.lines().count()),
            (0, 1),
            "{}",
            ran.stderr
        );
    }
    for (kind, code, sentence) in [
        (ErrorKind::NoQuorum, 5, "No quorum: "),
        (
            ErrorKind::StateMachineDown,
            12,
            "No answer of the state machine: ",
        ),
    ] {
        let node = Fake::start().await;
        node.will_keep_refusing(kind, "because");
        let ran = node.run(&["--timeout", "1s", "GET", "k"]).await;
        assert_eq!(ran.code, code, "{kind:?}: {}", ran.stderr);
        assert!(ran.stderr.starts_with(sentence), "{kind:?}: {}", ran.stderr);
    }
}

#[tokio::test]
async fn another_cluster_at_the_second_endpoint() {
    let (ours, other) = (Fake::start().await, Fake::start().await);
    ours.will(Step::Refuse(tonic::Status::unavailable("broken")));
    other.will(Step::SayFrom(OTHER_CLUSTER));
    // The session fixes our cluster. The first attempt of the entry leaves doubt, so the error reports doubt.
    let endpoints = format!("{},{}", ours.address, other.address);
    let ran = run(&endpoints, &["PUT", "k", "v"]).await;
    assert_eq!(ran.code, 9, "{}", ran.stderr);
    ran.assert_says("c2c2c2c2");
}

#[tokio::test]
async fn a_time_that_runs_out() {
    let node = Fake::start().await;
    node.will(Step::Hang);
    let begun = Instant::now();
    let ran = node.run(&["--timeout", "1500ms", "GET", "k"]).await;
    assert_eq!(ran.code, 14, "{}", ran.stderr);
    // The default is 5 s.
    assert!(begun.elapsed() < Duration::from_millis(4500));
}

#[tokio::test]
async fn what_makes_no_sense_is_exit_code_2() {
    let lines: [&[&str]; 14] = [
        &[],
        &["PUT"],
        &["PUT", "k"],
        &["PUT", "two words", "v"],
        &["GET"],
        &["FROB", "k"],
        &["--timeout", "0", "status"],
        &["--endpoints", "a:b", "status"],
        &["PUT", "k", "--stdin", "v"],
        &["CAS", "k", "old"],
        &["INCR", "k", "many"],
        &["LIST", "two words"],
        &["bench", "put", "--callers", "0"],
        &["bench", "get", "--operations", "1", "--duration", "1"],
    ];
    for words in lines {
        let ran = run(&nobody().to_string(), words).await;
        assert_eq!(
            (ran.code, ran.stdout.len()),
            (2, 0),
            "{words:?}: {}",
            ran.stderr
        );
    }
    let ran = run("", &["--help"]).await;
    let help = String::from_utf8(ran.stdout).unwrap();
    assert_eq!(ran.code, 0);
    assert!(help.contains("raft-client PUT pizzatoppings") && help.contains("Exit codes:"));
}

#[tokio::test]
async fn health_is_serving_refused_or_no_raft_at_all() {
    let node = Fake::start().await;
    let ran = node.run(&["health"]).await;
    assert_eq!(ran.code, 0, "{}", ran.stderr);
    assert_eq!(
        ran.stdout,
        format!("{} SERVING\n", node.address).into_bytes()
    );
    let ran = run(&nobody().to_string(), &["health"]).await;
    assert_eq!(ran.code, 3, "{}", ran.stderr);
    let ran = run(&format!("{},{}", node.address, nobody()), &["health"]).await;
    assert_eq!(ran.code, 3, "every endpoint must serve: {}", ran.stderr);
}

/// Three nodes: a leader, a follower and a dead node; and an address that does not answer.
async fn three_nodes() -> (Fake, Fake, String) {
    let (leader, follower) = (Fake::start().await, Fake::start().await);
    let dead = nobody();
    let seen = |node: NodeReference, standing: &str, health: &str| NodeStatus {
        node: Some(node),
        standing: standing.to_owned(),
        health: health.to_owned(),
        ..Default::default()
    };
    let nodes = vec![
        seen(leader.reference("anna"), "voter", "alive"),
        seen(follower.reference("bert"), "voter", "alive"),
        seen(fake::reference("carl", dead), "learner", "dead"),
    ];
    let status = |node: NodeReference, role: &str, commit_index: u64| StatusReply {
        node: Some(node),
        cluster_id: fake::CLUSTER.to_vec().into(),
        role: role.to_owned(),
        term: 3,
        leader: Some(leader.reference("anna")),
        commit_index,
        applied_index: commit_index - 1,
        nodes: nodes.clone(),
        alarms: vec!["the disk is \u{7}nearly full".to_owned()],
        ..Default::default()
    };
    *leader.node.status.lock().unwrap() = status(leader.reference("anna"), "leader", 12);
    *follower.node.status.lock().unwrap() = status(follower.reference("bert"), "follower", 11);
    (leader, follower, dead.to_string())
}

#[tokio::test]
async fn status_shows_every_node_in_its_own_words() {
    let (leader, follower, dead) = three_nodes().await;
    // The client finds the other nodes through the follower.
    let ran = follower.run(&["status"]).await;
    assert_eq!((ran.code, ran.stderr.as_str()), (0, ""));
    let text = String::from_utf8(ran.stdout).unwrap();
    let lines: Vec<Vec<&str>> = text
        .lines()
        .map(|line| line.split("  ").filter(|cell| !cell.is_empty()).collect())
        .collect();
    let row = |name: &str| {
        let line = lines
            .iter()
            .find(|line| line[0] == name)
            .unwrap_or_else(|| panic!("{text}"));
        line.iter().map(|cell| cell.trim()).collect::<Vec<_>>()
    };
    let (one, two) = (leader.address.to_string(), follower.address.to_string());
    assert_eq!(row("NODE")[..3], ["NODE", "ADDRESS", "ROLE"]);
    let expected = [
        "anna", &one, "leader", "3", "anna", "12", "11", "voter", "alive",
    ];
    assert_eq!(row("anna"), expected);
    let expected = [
        "bert", &two, "follower", "3", "anna", "11", "10", "voter", "alive",
    ];
    assert_eq!(row("bert"), expected);
    let expected = [
        "carl",
        &dead,
        "-",
        "-",
        "-",
        "-",
        "-",
        "learner",
        "dead, refused",
    ];
    assert_eq!(row("carl"), expected);
    assert!(
        text.contains("[ALARM] anna: the disk is  nearly full\n"),
        "{text}"
    );

    let ran = follower.run(&["status", "--json"]).await;
    let json: serde_json::Value = serde_json::from_slice(&ran.stdout).unwrap();
    assert_eq!(json["leader"], "anna");
    assert_eq!(json["nodes"].as_array().unwrap().len(), 3);
    let silent = |row: &&serde_json::Value| row["answered"] == false;
    let absent = json["nodes"]
        .as_array()
        .unwrap()
        .iter()
        .find(silent)
        .unwrap();
    assert_eq!(
        (&absent["node"], &absent["health"]),
        (&"carl".into(), &"dead, refused".into())
    );
    assert_eq!(json["cluster_id"].as_str().unwrap().len(), 32);
}

/// A node was killed a moment ago. The leader has heard it just before: `status` waits until the leader has heard
/// it again, or not for too long, and does not call alive what refuses a connection.
#[tokio::test]
async fn who_was_killed_a_moment_ago_is_not_said_to_live() {
    let (leader, follower, _) = three_nodes().await;
    let heard = |ms: u64| {
        for node in [&leader, &follower] {
            let carl = &mut node.node.status.lock().unwrap().nodes[2];
            (carl.standing, carl.contact_ms_ago) = ("voter".to_owned(), ms);
        }
    };
    heard(400);
    let later = async {
        tokio::time::sleep(Duration::from_millis(200)).await;
        heard(800);
    };
    let (ran, ()) = tokio::join!(follower.run(&["status"]), later);
    let text = String::from_utf8(ran.stdout).unwrap();
    assert!(text.contains("2 of 3 voters live"), "{text}");
    // It answers the leader all the time, at an address that only the nodes reach.
    heard(50);
    let ran = follower.run(&["status"]).await;
    let text = String::from_utf8(ran.stdout).unwrap();
    assert!(text.contains("3 of 3 voters live"), "{text}");
}

/// The disk of a voter is full: it answers, and takes no entries. Whoever restarts another node then stops all writes.
#[tokio::test]
async fn a_voter_that_stores_nothing_new_does_not_count() {
    let (leader, follower, _) = three_nodes().await;
    let stored = |index: u64| {
        let status = &mut *leader.node.status.lock().unwrap();
        (status.last_index, status.nodes[1].match_index) = (10_000, index);
    };
    stored(4);
    let ran = follower.run(&["status", "--exit-code"]).await;
    let text = String::from_utf8(ran.stdout).unwrap();
    let line = "DOWN: 1 of 2 voters live, and 2 must. no write can count on bert, which stores no new entries";
    assert_eq!(ran.code, 23, "{text}");
    assert!(text.contains(line), "{text}");
    let votes = ["--timeout", "2s", "health", "--votes"];
    let ran = follower.run(&votes).await;
    assert_eq!(ran.code, 16, "{}", ran.stderr);
    ran.assert_says("has stored 4 of 12 entries");
    // It is silent when the time is nearly up. What was found before still counts.
    *follower.node.statuses_left.lock().unwrap() = Some(2);
    let ran = follower.run(&votes).await;
    assert_eq!(ran.code, 16, "{}", ran.stderr);
    *follower.node.statuses_left.lock().unwrap() = None;
    // Only the leader knows who is behind, and it misses the first question.
    *leader.node.status_delays.lock().unwrap() = [Duration::from_secs(60)].into();
    let patient = ["--timeout", "16s", "health", "--votes"];
    let ran = follower.run(&patient).await;
    assert_eq!(ran.code, 16, "{}", ran.stderr);
    // A client that can never ask the leader believes the node.
    *leader.node.statuses_left.lock().unwrap() = Some(0);
    let ran = follower.run(&patient).await;
    assert_eq!(ran.code, 0, "{}", ran.stderr);
    *leader.node.statuses_left.lock().unwrap() = None;
    // It was only behind.
    let stores = async {
        for index in 5..10_000 {
            tokio::time::sleep(Duration::from_millis(10)).await;
            stored(index);
        }
    };
    let ran = tokio::select! {
        ran = follower.run(&["status"]) => ran,
        () = stores => panic!("status takes too long"),
    };
    let text = String::from_utf8(ran.stdout).unwrap();
    assert!(text.contains("2 of 2 voters live"), "{text}");
    stored(12);
    let ran = follower.run(&votes).await;
    assert_eq!(ran.code, 0, "{}", ran.stderr);
}

/// These commands first ask for the status.
#[tokio::test]
async fn a_node_that_misses_the_first_question_is_asked_again() {
    for command in ["SETEX key 10s value", "TTL key", "leave", "leave anna"] {
        let (leader, _follower, _) = three_nodes().await;
        *leader.node.status_delays.lock().unwrap() = [Duration::from_secs(60)].into();
        let words = format!("--timeout 30s {command}");
        let ran = leader.run(&Vec::from_iter(words.split(' '))).await;
        assert_eq!(ran.code, 0, "{command}: {}", ran.stderr);
    }
}

/// Only the node that a program calls knows that this program has no credential yet.
#[tokio::test]
async fn plain_text_does_not_end_before_each_living_node_has_named_its_callers() {
    let (leader, follower, _) = three_nodes().await;
    follower.node.status.lock().unwrap().plain_callers = vec!["10.9.9.9".to_owned()];
    *follower.node.status_delays.lock().unwrap() = [Duration::from_secs(60)].into();
    let ran = leader.run(&["--timeout", "30s", "secure", "close"]).await;
    ran.assert_says("would be refused: 10.9.9.9");
    *follower.node.statuses_left.lock().unwrap() = Some(0);
    leader.node.status.lock().unwrap().plain_callers = vec!["10.9.9.8".to_owned()];
    let ran = leader.run(&["secure", "close"]).await;
    ran.assert_says("of the other nodes: 10.9.9.8.");
    ran.assert_says("who calls them in plain text: bert.");
    // With --yes the order reaches the leader.
    let ran = leader.run(&["secure", "close", "--yes"]).await;
    ran.assert_says("this node is not secure");
}

#[tokio::test]
async fn status_works_without_a_leader_and_names_endpoints_that_are_silent() {
    let (_leader, follower, _) = three_nodes().await;
    let mut status = follower.node.status.lock().unwrap().clone();
    status.leader = None;
    status.nodes.clear();
    *follower.node.status.lock().unwrap() = status;
    let silent = nobody();
    let ran = run(&format!("{silent},{}", follower.address), &["status"]).await;
    let text = String::from_utf8(ran.stdout).unwrap();
    assert_eq!(ran.code, 0);
    assert!(
        text.contains(&silent.to_string()) && text.contains("refused"),
        "{text}"
    );
    let ran = follower.run(&["--timeout", "1s", "leader"]).await;
    assert_eq!((ran.code, ran.stdout.len()), (4, 0), "{}", ran.stderr);
}

/// The time is up during a round of questions. The nodes that answered in the round before still count.
#[tokio::test]
async fn a_node_that_knew_no_leader_and_then_falls_silent_is_no_silent_cluster() {
    let (_leader, follower, _) = three_nodes().await;
    follower.node.status.lock().unwrap().leader = None;
    follower.node.status.lock().unwrap().nodes.clear();
    *follower.node.statuses_left.lock().unwrap() = Some(1);
    let ran = follower.run(&["--timeout", "1s", "leader"]).await;
    assert_eq!((ran.code, ran.stdout.len()), (4, 0), "{}", ran.stderr);
}

#[tokio::test]
async fn leader_prints_the_name_alone() {
    let (_leader, follower, _) = three_nodes().await;
    let ran = follower.run(&["leader"]).await;
    assert_eq!(
        (ran.code, &ran.stdout[..], ran.stderr.as_str()),
        (0, &b"anna\n"[..], "")
    );
}

/// After a container was replaced, two nodes have the same name. The client must not guess.
#[tokio::test]
async fn what_fits_two_nodes_is_refused_with_both_ids_and_their_health() {
    let (leader, follower, _) = three_nodes().await;
    let successor = NodeReference {
        node_id: vec![b'd'; 16].into(),
        ..fake::reference("carl", nobody())
    };
    let successor = NodeStatus {
        node: Some(successor),
        standing: "voter".to_owned(),
        health: "alive".to_owned(),
        ..Default::default()
    };
    for node in [&leader.node, &follower.node] {
        node.status.lock().unwrap().nodes.push(successor.clone());
    }
    let ran = follower.run(&["leave", "carl"]).await;
    assert_eq!(ran.code, 2);
    let line = |id: &str| {
        ran.stderr
            .lines()
            .find(|line| line.contains(&id.repeat(16)))
    };
    assert!(line("63").unwrap().contains("dead"), "{}", ran.stderr);
    assert!(line("64").unwrap().contains("alive"), "{}", ran.stderr);
    assert!(follower.node.left.lock().unwrap().is_empty());
    let ran = follower.run(&["leave", "646464"]).await;
    assert_eq!(ran.code, 0, "{}", ran.stderr);
    let left = follower.node.left.lock().unwrap().pop().unwrap();
    assert_eq!(left.node_id, [b'd'; 16].as_slice());
    assert!(left.stay_out, "a person asked for it");
}

/// A node that came when another one had gone knows only its id. `status` shows the name all the same, and says what to type.
#[tokio::test]
async fn a_node_has_the_name_that_any_other_node_knows() {
    let (leader, follower, _) = three_nodes().await;
    for newer in [&leader, &follower] {
        let known = newer.node.status.lock().unwrap().nodes[2].clone();
        let node = NodeReference {
            node_id: vec![b'c'; 16].into(),
            ..Default::default()
        };
        newer.node.status.lock().unwrap().nodes[2].node = Some(node);
        let ran = follower.run(&["leave", "carl"]).await;
        assert_eq!(ran.code, 0, "{}", ran.stderr);
        let ran = follower.run(&["status"]).await;
        let text = String::from_utf8(ran.stdout).unwrap();
        assert!(text.contains("\ncarl "), "{text}");
        newer.node.status.lock().unwrap().nodes[2] = known;
    }
}

#[tokio::test]
async fn a_node_without_a_name_is_called_by_its_id_once() {
    let (leader, follower, _) = three_nodes().await;
    for node in [&leader, &follower] {
        let carl = &mut node.node.status.lock().unwrap().nodes[2];
        carl.node.as_mut().unwrap().name.clear();
    }
    follower.will(Step::Say(
        ResultKind::Rejected,
        b"63636363636363636363636363636363 stays",
    ));
    let ran = follower.run(&["leave", "636363"]).await;
    assert_eq!((ran.code, &ran.stderr[..]), (1, "63636363 stays\n"));
}

#[tokio::test]
async fn a_credential_that_is_not_there_is_named_as_one() {
    let words = ["--credentials", "/no/such", "status"];
    let ran = run(&nobody().to_string(), &words).await;
    let start = "The credential /no/such cannot be used: ";
    assert_eq!(ran.code, 17, "{}", ran.stderr);
    assert!(ran.stderr.starts_with(start), "{}", ran.stderr);
}

#[tokio::test]
async fn leave_names_a_node_by_what_people_call_it() {
    let (leader, follower, dead) = three_nodes().await;
    let endpoint = follower.address.to_string();
    for word in ["carl", &dead, "636363"] {
        let ran = run(&endpoint, &["leave", word]).await;
        ran.assert_prints(0, b"done\n");
    }
    let asked = || follower.node.left.lock().unwrap().clone();
    assert!(
        asked()
            .iter()
            .all(|asked| asked.node_id == [b'c'; 16].as_slice())
    );

    follower.will(Step::Say(
        ResultKind::Rejected,
        b"62626262626262626262626262626262 is needed as a voter",
    ));
    let ran = run(&endpoint, &["leave"]).await;
    assert_eq!(
        (ran.code, ran.stderr.as_str()),
        (1, "bert (62626262) is needed as a voter\n")
    );
    assert_eq!(asked().last().unwrap().node_id, [b'b'; 16].as_slice());

    let ran = run(&endpoint, &["leave", "dora"]).await;
    assert_eq!(ran.code, 2);
    ran.assert_says("there are anna, bert, carl");
    let ran = run(&format!("{endpoint},{}", leader.address), &["leave"]).await;
    assert_eq!(
        ran.code, 2,
        "which of the two endpoints is meant? {}",
        ran.stderr
    );
    assert_eq!(asked().len(), 4);
}

#[tokio::test]
async fn transfer_prints_the_new_leader() {
    let (_leader, follower, _) = three_nodes().await;
    *follower.node.leader.lock().unwrap() = Some(follower.reference("bert"));
    let ran = follower.run(&["transfer", "bert"]).await;
    ran.assert_prints(0, b"bert\n");
    let asked = follower.node.transfers.lock().unwrap();
    assert_eq!(asked[0].to, [b'b'; 16].as_slice());
}

#[tokio::test]
async fn skip_says_where_the_order_stands() {
    let (leader, follower, _) = three_nodes().await;
    let endpoints = format!("{},{}", follower.address, leader.address);
    let ran = run(&endpoints, &["skip", "17"]).await;
    let said = b"The order not to run entry 17 stands at index 42\n";
    ran.assert_prints(0, said);
    let asked = follower.node.skips.lock().unwrap().clone();
    assert_eq!(
        (asked.len(), asked[0].index, asked[0].forwarded),
        (1, 17, 0)
    );
    assert_eq!(asked[0].cluster_id, fake::CLUSTER.as_slice(), "pinned");
    assert!((1..5000).contains(&asked[0].timeout_ms));

    for wrong in ["0", "-1", "x"] {
        assert_eq!(run(&endpoints, &["skip", wrong]).await.code, 2, "{wrong}");
    }
    follower.will_refuse(ErrorKind::Invalid, "17 is no entry");
    let ran = run(&endpoints, &["skip", "17"]).await;
    assert_eq!(ran.code, 15, "{}", ran.stderr);
    ran.assert_says("17 is no entry");
    assert_eq!(follower.node.skips.lock().unwrap().len(), 2);

    // An index is not valid in another cluster.
    leader.node.status.lock().unwrap().cluster_id = OTHER_CLUSTER.to_vec().into();
    let ran = run(&endpoints, &["skip", "17"]).await;
    assert_eq!(ran.code, 10, "{}", ran.stderr);
    let skips = |node: &Fake| node.node.skips.lock().unwrap().len();
    assert_eq!((skips(&follower), skips(&leader)), (2, 0));
}

#[tokio::test]
async fn set_date_says_what_the_date_was_and_is() {
    let (_leader, follower, _) = three_nodes().await;
    let ran = follower.run(&["set-date"]).await;
    let said = "The date was Fri, 02 Jan 1970 00:00:00 GMT. The entries behind 42 have Thu, 01 Jan 1970 00:00:01 GMT\n";
    ran.assert_prints(0, said.as_bytes());
}

#[tokio::test]
async fn a_credential_is_made_though_no_node_runs() {
    let data = tempfile::tempdir().unwrap();
    let file = data.path().join(AUTHORITY_FILE);
    std::fs::create_dir(file.parent().unwrap()).unwrap();
    std::fs::write(file, Authority::make().unwrap()).unwrap();
    let mut create = raft_client(&nobody().to_string());
    create.current_dir(data.path());
    create.args(["credentials", "create", "shop", "--credentials", "."]);
    let output = create.output().await.unwrap();
    assert!(output.status.success(), "{output:?}");
    let said = String::from_utf8(output.stderr).unwrap();
    assert!(said.contains("No node answered"), "{said}");
    assert!(said.contains("unless this name was revoked"), "{said}");
    assert!(data.path().join("shop.pem").exists());
}

#[tokio::test]
async fn credentials_are_listed_and_revoked() {
    let node = Fake::start().await;
    let till = ListedCredential {
        name: "till".to_owned(),
        role: Role::Reader.into(),
        ends_ms: 1_000,
        ..ListedCredential::default()
    };
    node.node.credentials.lock().unwrap().push(till);
    let ran = node.run(&["credentials", "revoke", "shop"]).await;
    assert_eq!(ran.code, 0, "{}", ran.stderr);
    ran.assert_says("was not on the list");
    let ran = node.run(&["credentials", "list"]).await;
    let said = "till  reader  ends Thu, 01 Jan 1970 00:00:01 GMT\nshop  revoked\n";
    assert_eq!(String::from_utf8(ran.stdout).unwrap(), said);
    // A script has an empty variable. The cluster would only list its tokens.
    let ran = node.run(&["secure", "revoke-token", ""]).await;
    assert_eq!(ran.code, 2, "{}", ran.stderr);
}

#[tokio::test]
async fn an_order_to_skip_without_an_answer_may_stand() {
    let (_leader, follower, _) = three_nodes().await;
    let unknown = || Step::Refuse(refusal(ErrorKind::OutcomeUnknown, "stepped down"));
    follower.will(unknown());
    let ran = follower.run(&["skip", "17"]).await;
    assert_eq!(ran.code, 0, "it is sent again: {}", ran.stderr);
    follower.will(Step::Hang);
    let ran = follower.run(&["--timeout", "3s", "skip", "17"]).await;
    assert_eq!(ran.code, 9, "{}", ran.stderr);
}

#[tokio::test]
async fn a_daemon_that_is_too_old_for_a_call_is_told_from_silence() {
    let (_leader, follower, _) = three_nodes().await;
    for _ in 0..100 {
        follower.will(Step::Refuse(tonic::Status::unimplemented("")));
    }
    let ran = follower.run(&["--timeout", "30s", "skip", "17"]).await;
    assert_eq!(ran.code, 15, "{}", ran.stderr);
    ran.assert_says("not implemented");
}

#[tokio::test]
async fn cas_incr_and_list_are_entries_and_queries() {
    let node = Fake::start().await;
    node.will(Step::Say(
        ResultKind::Ok,
        b"Success! Set \"k\" to: \"two words\"",
    ))
    .will(Step::Say(ResultKind::Rejected, b"Key \"k\" holds \"x\""))
    .will(Step::Say(ResultKind::NotFound, b"Key \"k\" was not found"))
    .will(Step::Say(ResultKind::Ok, b"5"))
    .will(Step::Say(ResultKind::Ok, b"a\nb"))
    .will(Step::Say(ResultKind::Ok, b""));
    let lines: [(&[&str], i32, &str, &str); 6] = [
        (
            &["CAS", "k", "old", "two words"],
            0,
            "Success! Set \"k\" to: \"two words\"\n",
            "",
        ),
        (&["CAS", "k", "a", "b"], 1, "", "Key \"k\" holds \"x\"\n"),
        (&["CAS", "k", "a", "b"], 1, "", "Key \"k\" was not found\n"),
        (&["INCR", "k", "-5"], 0, "5\n", ""),
        (&["LIST", "--after", "k"], 0, "a\nb\n", ""),
        (&["LIST", "none"], 0, "", ""),
    ];
    for (words, code, stdout, stderr) in lines {
        let ran = node.run(words).await;
        let said = (ran.code, &ran.stdout[..], ran.stderr.as_str());
        assert_eq!(said, (code, stdout.as_bytes(), stderr), "{words:?}");
    }
    let entries = [
        "CAS k old \"two words\"",
        "CAS k a b",
        "CAS k a b",
        "INCR k -5",
    ];
    assert_eq!(
        node.entries(),
        entries.map(|entry| entry.as_bytes().to_vec())
    );
    assert_eq!(
        node.sessions()[3],
        (44, 1),
        "an INCR is safe to repeat in its session alone"
    );
    let queries = node.node.queries.lock().unwrap();
    assert_eq!(
        (&queries[0].query[..], &queries[1].query[..]),
        (&b"LIST after k"[..], &b"LIST none"[..])
    );
}

#[tokio::test]
async fn a_large_value_reaches_the_daemon_which_knows_the_limit() {
    let node = Fake::start().await;
    node.will_refuse(ErrorKind::TooLarge, "5242886 bytes; the limit is 4194304");
    let mut child = raft_client(&node.address.to_string())
        .args(["put", "k", "--stdin"])
        .stdin(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut stdin = child.stdin.take().unwrap();
    stdin.write_all(&vec![b'x'; 5 * 1024 * 1024]).await.unwrap();
    drop(stdin);
    let ran: Ran = child.wait_with_output().await.unwrap().into();
    assert_eq!(ran.code, 6, "{}", ran.stderr);
    assert_eq!(node.entries()[0].len(), 5 * 1024 * 1024 + 6);
}

#[tokio::test]
async fn what_listens_may_be_no_raft() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let serving = tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut bytes = [0; 1024];
            let _ = stream.read(&mut bytes).await;
            let _ = stream
                .write_all(b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n")
                .await;
        }
    });
    let ran = run(&address.to_string(), &["--timeout", "1", "PUT", "k", "v"]).await;
    assert_eq!(ran.code, 14, "{}", ran.stderr);
    assert!(ran.stderr.contains(&address.to_string()), "{}", ran.stderr);
    serving.abort();
}

/// The state machine returns a limited number of keys at a time. The client asks until it has all keys, or its exit
/// code says that keys are missing.
#[tokio::test]
async fn a_list_is_complete_or_exits_otherwise() {
    let node = Fake::start().await;
    node.will(Step::Say(
        ResultKind::Ok,
        b"pi\npie\n-- more: LIST pi after pie",
    ))
    .will(Step::Say(ResultKind::Ok, b"pizza"));
    let ran = node.run(&["LIST", "pi"]).await;
    ran.assert_prints(0, b"pi\npie\npizza\n");
    let asked: Vec<String> = {
        let queries = node.node.queries.lock().unwrap();
        let asked = queries.iter().map(|query| query.query.to_vec());
        asked
            .map(|query| String::from_utf8(query).unwrap())
            .collect()
    };
    assert_eq!(asked, ["LIST pi", "LIST pi after pie"]);

    node.will(Step::Say(ResultKind::Ok, b"a\n-- more: LIST after a"));
    node.will_keep_refusing(ErrorKind::NoLeader, "no leader");
    let ran = node.run(&["--timeout", "3s", "LIST"]).await;
    assert_eq!((ran.code, &ran.stdout[..]), (4, &b"a\n"[..]));
}

#[tokio::test]
async fn the_last_line_of_status_says_how_the_cluster_is_and_a_flag_makes_it_the_exit_code() {
    let (leader, follower, _) = three_nodes().await;
    follower.node.status.lock().unwrap().alarms.clear();
    let last_line = |ran: &Ran| {
        let text = String::from_utf8(ran.stdout.clone()).unwrap();
        text.lines().last().unwrap().to_owned()
    };
    let ran = follower.run(&["status", "--exit-code"]).await;
    let line = last_line(&ran);
    assert_eq!(ran.code, 22, "{line}");
    assert!(
        line.starts_with("LOOK: 2 of 2 voters live, none more may be lost. anna: the disk is"),
        "{line}"
    );
    leader.node.status.lock().unwrap().alarms.clear();
    let ran = follower.run(&["status", "--exit-code"]).await;
    assert_eq!(
        (ran.code, last_line(&ran).as_str()),
        (0, "OK: 2 of 2 voters live, none more may be lost.")
    );
    let not_serving = "it has applied 3 of 12 entries".to_owned();
    leader.node.status.lock().unwrap().not_serving = not_serving;
    for (flag, code) in [("--exit-code", 23), ("--json", 0)] {
        let ran = follower.run(&["status", flag]).await;
        assert_eq!(ran.code, code, "{}", last_line(&ran));
    }
    let ran = follower.run(&["top"]).await;
    let text = String::from_utf8(ran.stdout).unwrap();
    assert_eq!(ran.code, 0, "one round, since nobody looks at it");
    assert!(
        text.starts_with("DOWN: 2 of 2") && text.contains("anna leads"),
        "{text}"
    );
    assert!(!text.contains('\u{1b}'), "{text}");
}

/// With four nodes, or more than five, a node that restarts may never vote again.
#[tokio::test]
async fn a_spare_counts_when_it_has_caught_up_and_no_voter_is_missing() {
    let (leader, spare, _) = three_nodes().await;
    for fake in [&leader, &spare] {
        let nodes = &mut fake.node.status.lock().unwrap().nodes;
        nodes.push(nodes[2].clone());
        nodes[3].node = Some(fake::reference("dora", nobody()));
        for (node, standing) in nodes.iter_mut().zip(["voter", "learner", "voter", "voter"]) {
            (node.standing, node.match_index) = (standing.to_owned(), 12);
        }
    }
    let or_spare = |timeout| ["--timeout", timeout, "health", "--votes", "--or-spare"];
    let ran = spare.run(&or_spare("60s")).await;
    assert_eq!(ran.code, 0, "{}", ran.stderr);
    let ran = spare.run(&["--timeout", "3s", "health", "--votes"]).await;
    ran.assert_says("does not vote yet");
    spare.node.status.lock().unwrap().not_serving = "its program has ended".to_owned();
    let ran = spare.run(&or_spare("3s")).await;
    ran.assert_says("does not serve: its program has ended");
    spare.node.status.lock().unwrap().not_serving.clear();
    let well = leader.node.status.lock().unwrap().clone();
    let fails = async |sentence, trouble: fn(&mut [NodeStatus])| {
        let mut status = well.clone();
        trouble(&mut status.nodes);
        *leader.node.status.lock().unwrap() = status;
        let ran = spare.run(&or_spare("3s")).await;
        assert_eq!(ran.code, 16, "{}", ran.stderr);
        ran.assert_says(sentence);
    };
    fails("has stored 4", |it| it[1].match_index = 4).await;
    fails("carl is silent", |it| it[2].match_index = 4).await;
    fails("carl is silent", |it| it[2].contact_ms_ago = 1000).await;
    fails("fewer than three", |it| it[2].standing.clear()).await;
    drop(leader);
    let ran = spare.run(&or_spare("3s")).await;
    ran.assert_says("the leader has not said");
}

/// The last of three voters. It names these `members`.
async fn survivor(members: Vec<NodeReference>) -> Fake {
    let node = Fake::start().await;
    let own = node.reference("anna");
    let id = wire::id_from_bytes("node_id", &own.node_id).unwrap();
    let voters = [id, 2, 3].map(raft_core::NodeId).into();
    let mut configuration = bytes::BytesMut::new();
    raft_core::Configuration {
        voters,
        ..Default::default()
    }
    .encode(&mut configuration);
    *node.node.survivor.lock().unwrap() = Some(wire::raft::RecoverReply {
        node: Some(own),
        cluster_id: fake::CLUSTER.to_vec().into(),
        ends: Some(wire::raft::Position { index: 9, term: 1 }),
        configuration: configuration.into(),
        members,
        ..Default::default()
    });
    node
}

#[tokio::test]
async fn a_member_that_does_not_know_of_recoveries_prevents_one() {
    // This server has no services, so it knows no call.
    let incoming = tonic::transport::server::TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap();
    let old = NodeReference {
        address: incoming.local_addr().unwrap().to_string(),
        ..Default::default()
    };
    let server = tonic::transport::Server::builder().add_routes(Default::default());
    tokio::spawn(server.serve_with_incoming(incoming));
    let ran = survivor(vec![old]).await.run(&["recover", "--yes"]).await;
    assert_eq!(ran.code, 24, "{}", ran.stderr);
    assert!(
        ran.stderr.contains("does not know of recoveries"),
        "{}",
        ran.stderr
    );
}

/// An operator who believed that nothing has happened could begin a second cluster elsewhere.
#[tokio::test]
async fn a_step_of_a_recovery_without_an_answer_leaves_doubt() {
    let node = survivor(Vec::new()).await;
    for (failure, code) in [
        (refusal(ErrorKind::NoRecovery, "it has a leader"), 24),
        (refusal(ErrorKind::StateMachineDown, "it hangs"), 12),
        (tonic::Status::unavailable("the connection broke"), 9),
        (refusal(ErrorKind::OutcomeUnknown, "it stops"), 9),
    ] {
        for has_promised in [false, true] {
            if has_promised {
                node.will(Step::Say(ResultKind::Ok, b""));
            }
            node.will(Step::Refuse(failure.clone()));
            let ran = node.run(&["recover", "--yes"]).await;
            assert_eq!(ran.code, code, "{}", ran.stderr);
        }
    }
}

#[tokio::test]
async fn a_result_that_cannot_be_printed_is_not_taken_for_a_failed_command() {
    let node = Fake::start().await;
    let mut put = raft_client(&node.address.to_string());
    put.args(["PUT", "k", "v"]).stderr(Stdio::piped());
    put.stdout(std::fs::File::create("/dev/full").unwrap());
    let ran = put.spawn().unwrap().wait_with_output().await.unwrap();
    assert_eq!(ran.status.code(), Some(17));
    assert!(String::from_utf8_lossy(&ran.stderr).contains("The command itself has succeeded"));
}
