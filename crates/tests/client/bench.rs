//! Tests `raft-client bench` with fake nodes that count requests.

use std::collections::BTreeMap;

use crate::fake::{CLUSTER, Fake, Ran, Step, nobody, refusal, run};
use serde_json::Value;
use tonic::Status;
use wire::raft::{ErrorKind, ResultKind, StatusReply};

/// A fake leader that names itself in its replies.
async fn leader() -> Fake {
    let node = Fake::start().await;
    leads(&node, &node);
    node
}

fn leads(node: &Fake, leader: &Fake) {
    let reference = leader.reference("anna");
    *node.node.leader.lock().unwrap() = Some(reference.clone());
    *node.node.status.lock().unwrap() = StatusReply {
        leader: Some(reference),
        cluster_id: CLUSTER.to_vec().into(),
        ..Default::default()
    };
}

fn json(ran: &Ran) -> Value {
    let text = String::from_utf8_lossy(&ran.stdout);
    serde_json::from_slice(&ran.stdout).unwrap_or_else(|error| panic!("{error}: {text}"))
}

fn errors(report: &Value) -> BTreeMap<String, u64> {
    serde_json::from_value(report["errors"].clone()).unwrap()
}

const PUT: [&str; 10] = [
    "bench",
    "put",
    "--warm-up",
    "0",
    "--operations",
    "500",
    "--callers",
    "16",
    "--json",
    "--value-size",
];

#[tokio::test]
async fn what_is_reported_is_what_the_node_has_counted() {
    let node = leader().await;
    // The first query, then the load.
    node.will(Step::Say(ResultKind::NotFound, b"no key"))
        .will_refuse(ErrorKind::Overloaded, "too much")
        .will_refuse(ErrorKind::Overloaded, "too much")
        .will_refuse(ErrorKind::NoLeader, "an election")
        .will(Step::Say(ResultKind::Rejected, b"no such verb"))
        .will(Step::Refuse(Status::unavailable("broken")));
    let ran = node.run(&[&PUT[..], &["10", "--keys", "3"]].concat()).await;
    assert_eq!((ran.code, ran.stderr.as_str()), (0, ""));
    let report = json(&ran);
    let expected = [
        ("connection-broke", 1),
        ("no-leader", 1),
        ("overloaded", 2),
        ("rejected", 1),
    ];
    let expected = expected.map(|(kind, count)| (kind.to_owned(), count));
    assert_eq!(errors(&report), expected.into());
    assert_eq!(report["operations"], 495);
    assert_eq!(
        (&report["operation"], &report["callers"]),
        (&"put".into(), &16.into())
    );
    assert_eq!(
        (&report["connections"], &report["through"]),
        (&8.into(), &"leader".into())
    );

    let puts = node.node.puts.lock().unwrap();
    assert_eq!(
        puts.len(),
        500,
        "every operation is one call, and none is repeated"
    );
    for put in puts.iter() {
        assert_eq!((put.session, put.sequence, put.forwarded), (0, 0, 0));
        assert_eq!(put.cluster_id, CLUSTER.as_slice(), "the cluster is pinned");
        assert!((4000..5000).contains(&put.timeout_ms), "{}", put.timeout_ms);
        let entry = String::from_utf8(put.entry.to_vec()).unwrap();
        let words: Vec<&str> = entry.split(' ').collect();
        assert_eq!(
            (words.len(), words[0], words[2].len()),
            (3, "PUT", 10),
            "{entry}"
        );
        assert!(
            ["bench-0", "bench-1", "bench-2"].contains(&words[1]),
            "{entry}"
        );
    }
    assert_eq!(*node.node.registered.lock().unwrap(), 0);
    let latency = &report["latency_us"];
    let quantiles: Vec<u64> = ["p50", "p90", "p99", "p99_9", "max"]
        .iter()
        .map(|name| latency[name].as_u64().unwrap())
        .collect();
    assert!(quantiles.is_sorted() && quantiles[0] > 0, "{latency}");
    assert!(report["operations_per_second"].as_f64().unwrap() > 0.0);
    if cfg!(target_os = "linux") {
        // The fake nodes are threads of this process.
        let own = std::process::id();
        assert_eq!(report["servers"][0]["pid"], own, "{report}");
        assert!(report["client"]["resident_bytes"].as_u64().unwrap() > 0);
    }
}

#[tokio::test]
async fn with_sessions_every_caller_counts_its_own() {
    let node = leader().await;
    let ran = node.run(&[&PUT[..], &["0", "--session"]].concat()).await;
    assert_eq!(ran.code, 0, "{}", ran.stderr);
    assert_eq!(json(&ran)["operations"], 500);
    assert_eq!(*node.node.registered.lock().unwrap(), 16);
    let mut last: BTreeMap<u64, u64> = BTreeMap::new();
    for (session, sequence) in node.sessions() {
        let before = last.insert(session, sequence).unwrap_or_default();
        assert_eq!(sequence, before + 1, "session {session}");
    }
    assert_eq!((last.len(), last.values().sum::<u64>()), (16, 500));
    let puts = node.node.puts.lock().unwrap();
    assert!(puts.iter().all(|put| put.acked_below == put.sequence));
}

#[tokio::test]
async fn callers_of_the_library_share_a_stream_and_repeat_what_fails() {
    let node = leader().await;
    node.will(Step::Say(ResultKind::NotFound, b"no key"))
        .will_refuse(ErrorKind::NoLeader, "an election");
    let ran = node
        .run(&[&PUT[..], &["10", "--calls", "library"]].concat())
        .await;
    assert_eq!(ran.code, 0, "{}", ran.stderr);
    let report = json(&ran);
    assert_eq!(
        (&report["operations"], errors(&report).len()),
        (&500.into(), 0)
    );
    assert_eq!(
        (&report["calls"], &report["session"]),
        (&"library".into(), &true.into())
    );
    assert_eq!(node.entries().len(), 501, "one is sent again");
    // While the repeated one is open, the others may use up the numbers of its session.
    assert!(*node.node.registered.lock().unwrap() <= 2);
    assert_eq!(*node.node.streams.lock().unwrap(), 1);

    let words = [&PUT[..], &["10", "--calls", "library", "--through", "any"]];
    assert_eq!(node.run(&words.concat()).await.code, 2);
}

#[tokio::test]
async fn gets_ask_and_fill_puts_every_key_first() {
    let node = leader().await;
    let words = "bench get --fill --keys 40 --operations 100 --warm-up 0 --json";
    let words: Vec<&str> = words.split(' ').collect();
    let ran = node.run(&words).await;
    assert_eq!(ran.code, 0, "{}", ran.stderr);
    let report = json(&ran);
    assert_eq!(
        (&report["operations"], &report["stale"]),
        (&100.into(), &false.into())
    );
    let mut keys: Vec<Vec<u8>> = node.entries();
    keys.sort();
    keys.dedup();
    assert_eq!((node.entries().len(), keys.len()), (40, 40));
    let queries = node.node.queries.lock().unwrap().clone();
    assert_eq!(queries.len(), 101, "one comes before the load");
    assert!(
        queries
            .iter()
            .all(|query| query.query.starts_with(b"GET bench-") && !query.stale)
    );

    for _ in 0..11 {
        node.will(Step::Say(ResultKind::NotFound, b"no key"));
    }
    let words = [
        "bench",
        "get",
        "--operations",
        "10",
        "--warm-up",
        "0",
        "--stale",
    ];
    let ran = node.run(&words).await;
    let text = String::from_utf8(ran.stdout).unwrap();
    assert_eq!(ran.code, 0, "an answer is an answer: {text}");
    assert!(
        text.contains("; 10 of them for a key that is not there\n") && text.contains("--fill"),
        "{text}"
    );
    let queries = node.node.queries.lock().unwrap();
    assert!(queries[101..].iter().all(|query| query.stale));
}

#[tokio::test]
async fn the_load_goes_to_the_leader_or_to_all_and_follows_a_new_one() {
    let (one, two) = (leader().await, Fake::start().await);
    leads(&two, &one);
    let endpoints = format!("{},{}", two.address, one.address);
    let load = ["bench", "put", "--operations", "200", "--warm-up", "0"];
    let ran = run(&endpoints, &load).await;
    assert_eq!(ran.code, 0, "{}", ran.stderr);
    assert_eq!((one.entries().len(), two.entries().len()), (200, 0));

    let ran = run(&endpoints, &[&load[..], &["--through", "any"]].concat()).await;
    assert_eq!(ran.code, 0, "{}", ran.stderr);
    let (at_one, at_two) = (one.entries().len() - 200, two.entries().len());
    assert_eq!(at_one + at_two, 200);
    assert!(at_one > 20 && at_two > 20, "{at_one} and {at_two}");

    // The old leader's replies now name the new leader.
    *one.node.leader.lock().unwrap() = Some(two.reference("bert"));
    *two.node.leader.lock().unwrap() = Some(two.reference("bert"));
    let (before_one, before_two) = (one.entries().len(), two.entries().len());
    let load = ["bench", "put", "--operations", "5000", "--warm-up", "0"];
    let ran = run(&endpoints, &load).await;
    assert_eq!(ran.code, 0, "{}", ran.stderr);
    let (at_one, at_two) = (
        one.entries().len() - before_one,
        two.entries().len() - before_two,
    );
    assert_eq!(at_one + at_two, 5000);
    assert!(at_two > at_one, "{at_one} and {at_two}");

    // When a node dies, its callers go to another one.
    drop(one);
    leads(&two, &two);
    let load = [&PUT[..], &["10", "--through", "any"]].concat();
    let report = json(&run(&endpoints, &load).await);
    let failed = errors(&report).into_values().sum::<u64>();
    assert_eq!(report["operations"], 500 - failed);
    assert!((1..=16).contains(&failed), "{report}");
}

#[tokio::test]
async fn nothing_succeeds_and_the_exit_code_says_why() {
    let words = ["bench", "put", "--operations", "5", "--callers", "1"];
    let ran = run(&nobody().to_string(), &words).await;
    assert_eq!((ran.code, ran.stdout.len()), (3, 0), "{}", ran.stderr);
    assert!(
        ran.stderr.starts_with("No node answered at "),
        "{}",
        ran.stderr
    );

    let node = leader().await;
    let refuse = |kind| Step::Refuse(refusal(kind, "because"));
    for (kind, code) in [
        (ErrorKind::LogFull, 13),
        (ErrorKind::NoQuorum, 9),
        (ErrorKind::NoLeader, 4),
    ] {
        node.will(Step::Say(ResultKind::Ok, b"v"));
        for _ in 0..5 {
            node.will(refuse(kind));
        }
        let ran = node
            .run(&[&words[..], &["--warm-up", "0", "--json"]].concat())
            .await;
        assert_eq!(ran.code, code, "{kind:?}: {}", ran.stderr);
        ran.assert_says("because");
        let report = json(&ran);
        assert_eq!(
            (&report["operations"], &report["latency_us"]),
            (&0.into(), &Value::Null)
        );
        assert_eq!(errors(&report).values().sum::<u64>(), 5);
    }

    // If nothing succeeds in the warm-up, the command ends.
    node.will(Step::Say(ResultKind::Ok, b"v"));
    for _ in 0..1000 {
        node.will(Step::Say(ResultKind::Rejected, b"PUT is no verb"));
    }
    let ran = node
        .run(&[&words[..], &["--warm-up", "20ms"]].concat())
        .await;
    assert_eq!(ran.code, 1, "{}", ran.stderr);
    ran.assert_says("PUT is no verb");
    let text = String::from_utf8(ran.stdout).unwrap();
    assert!(text.contains("nothing succeeded in the warm-up"), "{text}");
}

#[tokio::test]
async fn a_mixed_load_has_latencies_for_both_kinds() {
    let node = leader().await;
    let words = "bench mixed --reads 75% --operations 1000 --warm-up 0 --json";
    let words: Vec<&str> = words.split(' ').collect();
    let report = json(&node.run(&words).await);
    // One comes before the load.
    let (gets, puts) = (
        node.node.queries.lock().unwrap().len() - 1,
        node.entries().len(),
    );
    assert_eq!((gets + puts, &report["reads_percent"]), (1000, &75.into()));
    assert!((650..850).contains(&gets), "{gets}");
    let median = |name: &str| report[name]["p50"].as_u64().unwrap();
    let kinds = [median("get_latency_us"), median("put_latency_us")];
    let all = median("latency_us");
    assert!(kinds.iter().min() <= Some(&all) && kinds.iter().max() >= Some(&all));
}

#[tokio::test]
async fn with_a_rate_a_call_that_hangs_shows_in_the_latencies_of_those_behind_it() {
    let node = leader().await;
    let words = "--timeout 500ms bench put --callers 1 --operations 100 --warm-up 0 --json";
    let words: Vec<&str> = words.split(' ').collect();
    let mut reports = Vec::new();
    for rate in [&[][..], &["--rate", "100"]] {
        node.will(Step::Say(ResultKind::Ok, b"v")).will(Step::Hang);
        reports.push(json(&node.run(&[&words[..], rate].concat()).await));
    }
    for report in &reports {
        assert_eq!(errors(report)["no-answer"], 1, "{report}");
    }
    let [closed, open] = &reports[..] else {
        panic!("two loads");
    };
    let p90 = |report: &Value| report["latency_us"]["p90"].as_u64().unwrap();
    // A hundred calls should begin in a second, and for half of it the only caller is busy.
    assert!(p90(closed) < 100_000 && p90(open) > 200_000, "{reports:?}");
    assert_eq!(closed["late"], 0);
    assert!(open["late"].as_u64().unwrap() > 30, "{open}");
    let note = open["notes"].to_string();
    assert!(note.contains("callers were busy (--callers 1)"), "{note}");
}

/// Other systems have only one loopback address.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn the_report_says_where_the_leader_spent_the_time_of_a_put() {
    use std::io::{BufRead, BufReader, Write};
    // Port 6003 of an address that no other test uses.
    let [_, _, high, low] = std::process::id().to_be_bytes();
    let ip = std::net::Ipv4Addr::new(127, 66, high, low.clamp(1, 254));
    let node = Fake::start_at((ip, 0).into()).await;
    leads(&node, &node);
    let report = json(&node.run(&[&PUT[..], &["10"]].concat()).await);
    assert_eq!(report["stages"], Value::Array(Vec::new()));
    let notes = report["notes"].to_string();
    assert!(
        notes.contains(&format!("http://{ip}:6003/metrics")),
        "{notes}"
    );

    let pages = std::net::TcpListener::bind((ip, 6003)).unwrap();
    std::thread::spawn(move || {
        for (count, stream) in (1..).zip(pages.incoming()) {
            let mut stream = stream.unwrap();
            let request = BufReader::new(&stream).lines().map(Result::unwrap);
            assert!(request.take_while(|line| !line.is_empty()).count() > 1);
            let mut page = "HTTP/1.1 200 OK\r\n\r\nleeky_raft_is_leader 1\n".to_owned();
            let name = "leeky_raft_put_stage_seconds_bucket{le=\"0.002\",stage=";
            for stage in ["append", "sync", "majority", "queue", "execute", "answer"] {
                page += &format!("{name}\"{stage}\"}} {count}\n");
            }
            page += &format!("leeky_raft_put_seconds_bucket{{le=\"0.004\"}} {count}\n");
            stream.write_all(page.as_bytes()).unwrap();
        }
    });
    let report = json(&node.run(&[&PUT[..], &["10"]].concat()).await);
    let stages = report["stages"].as_array().unwrap();
    assert_eq!((stages.len(), &report["notes"]), (7, &Value::Array(vec![])));
    assert_eq!(stages[1]["stage"], "sync");
    assert_eq!(
        (&stages[1]["p50_us"], &stages[6]["p50_us"]),
        (&1000.into(), &2000.into())
    );
}

#[tokio::test]
async fn progress_is_told_when_it_is_asked_for() {
    let node = leader().await;
    let words = "bench put --callers 1 --warm-up 0 --duration 1200ms --progress";
    let words: Vec<&str> = words.split(' ').collect();
    let ran = node.run(&words).await;
    assert_eq!(ran.code, 0, "{}", ran.stderr);
    let line = ran.stderr.trim_end();
    assert!(
        line.starts_with("[BENCH] put 1 s: ") && line.ends_with(" 0 errors"),
        "{line}"
    );
}
