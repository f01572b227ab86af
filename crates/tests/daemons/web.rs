//! HTTP and gRPC on the port for clients: what `curl` and the libraries of other languages send, and what web pages send.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use rustix::process::Signal;
use serde_json::Value;
use tonic::Status;
use tonic::transport::Endpoint;
use wire::raft::raft_client::RaftClient;
use wire::raft::{self as pb, ResultKind};

use crate::cluster::{Cluster, Process};
use crate::snapshots::{SOON, leader_of};

/// A connection that is kept open.
pub struct Http(BufReader<TcpStream>);

#[derive(Debug)]
pub struct Answer {
    pub code: u16,
    headers: BTreeMap<String, String>,
    pub body: String,
}

impl Http {
    pub fn connect(address: SocketAddr) -> Http {
        let stream = TcpStream::connect_timeout(&address, SOON).unwrap();
        stream.set_read_timeout(Some(SOON)).unwrap();
        Http(BufReader::new(stream))
    }

    pub fn send(&mut self, bytes: impl AsRef<[u8]>) {
        self.0.get_mut().write_all(bytes.as_ref()).unwrap();
    }

    fn line(&mut self) -> String {
        let mut line = String::new();
        self.0.read_line(&mut line).unwrap();
        assert!(line.ends_with('\n'), "the connection ended: {line:?}");
        line.trim_end().to_owned()
    }

    /// The first line and the headers of the next answer.
    fn head(&mut self) -> Answer {
        let first = self.line();
        let code = first.strip_prefix("HTTP/1.1 ").unwrap()[..3].parse();
        let mut headers = BTreeMap::new();
        loop {
            let line = self.line();
            let Some((name, value)) = line.split_once(": ") else {
                break;
            };
            headers.insert(name.to_owned(), value.to_owned());
        }
        Answer {
            code: code.unwrap(),
            headers,
            body: String::new(),
        }
    }

    fn answer(&mut self) -> Answer {
        let mut answer = self.head();
        let length = answer.headers["content-length"].parse().unwrap();
        let mut body = vec![0; length];
        self.0.read_exact(&mut body).unwrap();
        answer.body = String::from_utf8(body).unwrap();
        answer
    }

    /// Sends a request as `curl` does.
    pub fn ask(&mut self, method: &str, path: &str, headers: &str, body: &str) -> Answer {
        let length = body.len();
        self.send(format!(
            "{method} {path} HTTP/1.1\r\nHost: 127.0.0.1:6004\r\nUser-Agent: curl/8\r\nAccept: */*\r\n{headers}\
             Content-Length: {length}\r\n\r\n{body}"
        ));
        self.answer()
    }

    fn put_entry(&mut self, entry: &str) -> Answer {
        self.ask("POST", "/v1/entry", "", entry)
    }

    fn query(&mut self, query: &str) -> Answer {
        self.ask("POST", "/v1/query", "", query)
    }

    fn open_session(&mut self) -> String {
        let answer = self.ask("POST", "/v1/sessions", "", "");
        assert_eq!(answer.code, 201, "{answer:?}");
        answer.body
    }

    fn put_in_session(&mut self, session: &str, sequence: u64, entry: &str) -> Answer {
        let path = format!("/v1/sessions/{session}/entries/{sequence}");
        self.ask("PUT", &path, "", entry)
    }

    /// The next event of a watch: its id and its data. Those without data are passed over.
    fn event(&mut self) -> (String, String) {
        let mut id = String::new();
        let end = Instant::now() + SOON;
        loop {
            // The body comes in chunks, with their lengths on lines of their own.
            let line = self.line();
            assert!(Instant::now() < end, "no event came");
            if let Some(it) = line.strip_prefix("id: ") {
                id = it.to_owned();
            } else if let Some(data) = line.strip_prefix("data: ") {
                return (id, data.to_owned());
            }
        }
    }
}

impl Answer {
    /// Code, `error` and `written` of an answer that is no success.
    fn refusal(&self) -> (u16, String, String) {
        let body: Value = serde_json::from_str(&self.body).unwrap();
        assert!(!body["message"].as_str().unwrap().is_empty());
        let text = |name: &str| body[name].as_str().unwrap().to_owned();
        (self.code, text("error"), text("written"))
    }
}

/// A refusal, as [`Answer::refusal`] returns it.
fn refusal(code: u16, error: &str, written: &str) -> (u16, String, String) {
    (code, error.to_owned(), written.to_owned())
}

fn alone() -> Cluster {
    let mut cluster = Cluster::new(1);
    cluster.set("LEEKY_FOUND_ALONE", "true");
    cluster
}

#[test]
fn the_demanded_cluster_counts_also_with_a_session_or_an_event() {
    let mut cluster = alone();
    cluster.start_all();
    cluster.eventually("it serves", SOON, |it| it.put(1, "PUT a 0").ok());
    let http = || Http::connect(cluster.address(1));
    let session = http().open_session();
    let entry = format!("/v1/sessions/{session}/entries/1");
    let other = format!("Leeky-Cluster: {:032}\r\nLast-Event-ID: {session}\r\n", 1);
    for (method, path) in [("PUT", &*entry), ("GET", "/v1/watch?query=WATCH")] {
        let answer = http().ask(method, path, &other, "PUT a 1");
        assert_eq!(answer.code, 409, "{answer:?}");
        assert_eq!(answer.refusal(), refusal(409, "OTHER_CLUSTER", "no"));
    }
    let own = format!("Leeky-Cluster: {}\r\n", session.split_once('-').unwrap().1);
    assert_eq!(http().ask("PUT", &entry, &own, "PUT a 1").code, 200);
}

/// On the leader and on a follower, which forwards.
#[test]
fn any_node_answers_what_ordinary_clients_send() {
    let cluster = Cluster::with_steady_leader();
    let leader = leader_of(&cluster);
    let follower = cluster.numbers().find(|node| *node != leader).unwrap();
    for node in [leader, follower] {
        let mut http = Http::connect(cluster.address(node));
        let put = http.put_entry("PUT pizza cheddar");
        assert_eq!(put.code, 200, "{put:?}");
        let index: u64 = put.headers["leeky-index"].parse().unwrap();
        let got = http.query("GET pizza");
        assert_eq!((got.code, got.body.as_str()), (200, "cheddar"));
        assert!(got.headers["leeky-index"].parse::<u64>().unwrap() >= index);

        // What the program says, and what makes no sense.
        assert_eq!(
            http.query("GET none").refusal(),
            refusal(404, "NOT_FOUND", "no")
        );
        assert_eq!(
            http.put_entry("JUMP").refusal(),
            refusal(422, "REJECTED", "yes")
        );
        assert_eq!(http.put_entry("").refusal(), refusal(400, "INVALID", "no"));
        let nowhere = http.ask("POST", "/v1/entrys", "", "PUT a 1");
        assert_eq!(nowhere.refusal(), refusal(404, "INVALID", "no"));
        let wrong = http.ask("GET", "/v1/entry", "", "");
        assert_eq!(wrong.refusal(), refusal(405, "INVALID", "no"));
        assert_eq!(wrong.headers["allow"], "POST");

        // A body in chunks, as of a client that does not know its length.
        http.send(
            "POST /v1/entry HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n\
             8\r\nPUT pizz\r\n5\r\na ham\r\n0\r\n\r\n",
        );
        assert_eq!(http.answer().code, 200);

        // Only the head of a page.
        http.send("HEAD /v1/status HTTP/1.1\r\nHost: localhost\r\n\r\n");
        let head = http.head();
        assert_eq!(
            (head.code, head.headers["content-type"].as_str()),
            (200, "application/json")
        );

        // Several requests before the first answer: they are answered in order.
        let increment =
            "POST /v1/entry HTTP/1.1\r\nHost: localhost\r\nContent-Length: 8\r\n\r\nINCR ";
        http.send(format!("{increment}n-{node}").repeat(5));
        for count in 1..=5 {
            assert_eq!(http.answer().body, count.to_string());
        }
        assert_eq!(http.query("GET pizza").body, "ham");

        // A large body is sent when the node wants it. One that is too large is never sent.
        let entry = format!("PUT large {}", "x".repeat(2_000_000));
        for (length, code) in [(entry.len(), 100), (5_000_000, 413)] {
            http.send(format!(
                "POST /v1/entry HTTP/1.1\r\nHost: localhost\r\nContent-Length: {length}\r\nExpect: \
                 100-continue\r\n\r\n"
            ));
            let answer = http.head();
            assert_eq!(answer.code, code, "{answer:?}");
            if code == 100 {
                http.send(&entry);
                assert_eq!(http.answer().code, 200);
            }
        }
        let mut http = Http::connect(cluster.address(node));
        http.send(
            "POST /v1/entry HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n",
        );
        let chunk = format!("{:x}\r\n{}\r\n", 1 << 20, "x".repeat(1 << 20));
        // The node need not take them all.
        for _ in 0..5 {
            let _ = http.0.get_mut().write_all(chunk.as_bytes());
        }
        assert_eq!(http.answer().refusal(), refusal(413, "TOO_LARGE", "no"));
    }
}

#[test]
fn a_node_says_of_itself_what_the_command_line_says_of_all() {
    let cluster = Cluster::started(3, 3);
    let leader = leader_of(&cluster);
    let page = Http::connect(cluster.address(leader)).ask("GET", "/v1/status", "", "");
    let page: Value = serde_json::from_str(&page.body).unwrap();
    let told: Value = serde_json::from_str(&cluster.says(&["status", "--json"])).unwrap();
    let names =
        |of: &Value| -> BTreeSet<String> { of.as_object().unwrap().keys().cloned().collect() };
    let mut all = names(&told);
    assert!(all.remove("verdict"), "that needs the answers of all nodes");
    assert_eq!(names(&page), all);
    for name in [
        "cluster_id",
        "leader",
        "log_format",
        "term",
        "recovered",
        "is_open",
        "alarms",
    ] {
        assert_eq!(page[name], told[name], "{name}");
    }
    let row = |of: &Value, node: usize| {
        let name = &cluster.node(node).name;
        let rows = of["nodes"].as_array().unwrap();
        rows.iter()
            .find(|row| row["node"] == **name)
            .unwrap()
            .clone()
    };
    // The log's size changes when a file is begun.
    let mut own = row(&page, leader);
    own["log_bytes"] = row(&told, leader)["log_bytes"].clone();
    assert_eq!(own, row(&told, leader));
    let other = row(&page, leader % 3 + 1);
    assert_eq!(
        (&other["answered"], &other["standing"]),
        (&false.into(), &"voter".into())
    );
    assert_eq!(names(&other), names(&own));
}

#[test]
fn a_web_page_neither_writes_nor_reads() {
    let mut cluster = alone();
    cluster.start_all();
    cluster.wait_for_voters(1, SOON);
    let mut http = Http::connect(cluster.address(1));
    let forbidden = refusal(403, "INVALID", "no");
    for header in [
        "Origin: http://evil.example\r\n",
        "Origin: null\r\n",
        "Sec-Fetch-Site: cross-site\r\n",
    ] {
        for (method, path) in [
            ("POST", "/v1/entry"),
            ("POST", "/v1/query"),
            ("POST", "/v1/sessions"),
            ("GET", "/v1/status"),
            ("GET", "/v1/watch?query=WATCH"),
            ("OPTIONS", "/v1/entry"),
        ] {
            let answer = http.ask(method, path, header, "PUT page 1");
            assert_eq!(answer.refusal(), forbidden, "{header}{path}");
        }
    }
    // The page's own name, which has the address of this node now.
    for name in ["evil.example", "evil.local", "evil"] {
        http.send(format!(
            "GET /v1/status HTTP/1.1\r\nHost: {name}:6004\r\n\r\n"
        ));
        assert_eq!(http.answer().refusal(), forbidden, "{name}");
    }
    // Somebody in the same network can own the name of a node, too.
    let name = cluster.status(1).unwrap().node.unwrap().name;
    http.send(format!(
        "POST /v1/sessions HTTP/1.1\r\nHost: {name}:6004\r\nOrigin: http://{name}:6004\r\n\r\n"
    ));
    assert_eq!(http.answer().refusal(), forbidden);
    let to_the_page = http.ask("POST", "/", "", "PUT page 1");
    assert_eq!(to_the_page.refusal(), refusal(405, "INVALID", "no"));
    // A call of gRPC in a body that a page can send: PutEntryRequest with the entry `PUT page 1`.
    let message = "\0\0\0\0\x0c\n\nPUT page 1";
    let path = "/leeky.raft.v1.Raft/PutEntry";
    for header in ["", "Content-Type: application/grpc\r\n"] {
        let answer = http.ask("POST", path, header, message);
        assert_eq!(answer.refusal(), refusal(404, "INVALID", "no"));
    }
    let found = cluster.query(1, "GET page", false).unwrap();
    assert_eq!(found.kind(), ResultKind::NotFound);
}

#[test]
fn the_story_of_an_entry_has_each_step_in_order_at_the_leader_and_at_a_follower() {
    let cluster = Cluster::started(3, 3);
    let leader = leader_of(&cluster);
    let at_leader = ["arrived", "appended", "committed", "applied", "answered"];
    let at_follower = [
        "arrived",
        "forwarded",
        "appended",
        "committed",
        "applied",
        "returned",
        "answered",
    ];
    for (number, expected) in [(leader, &at_leader[..]), (leader % 3 + 1, &at_follower)] {
        let mut http = Http::connect(cluster.address(number));
        let begun = Instant::now();
        let index = http.put_entry("PUT pizza cheddar").headers["leeky-index"].clone();
        let took = begun.elapsed();
        let path = format!("/v1/story?index={index}");
        let story = http.ask("GET", &path, "", "");
        let steps: Vec<Value> = serde_json::from_str(&story.body).expect(&story.body);
        let kinds: Vec<&str> = steps
            .iter()
            .map(|it| it["kind"].as_str().unwrap())
            .collect();
        let micros: Vec<u64> = steps
            .iter()
            .map(|it| it["micros"].as_u64().unwrap())
            .collect();
        let place = |kind| kinds.iter().position(|it| *it == kind).unwrap();
        let others: Vec<&str> = kinds.iter().copied().filter(|it| *it != "synced").collect();
        assert_eq!(others, expected);
        let on_disks = kinds[place("appended")..place("committed")].len() - 1;
        assert!(on_disks >= 2 && micros.is_sorted(), "{}", story.body);
        assert!((1..=took.as_micros()).contains(&micros[place("answered")].into()));
        // The third node has not seen the request.
        let mut third = Http::connect(cluster.address((leader + 1) % 3 + 1));
        assert_eq!(
            third.ask("GET", &path, "", "").refusal(),
            refusal(404, "INVALID", "no")
        );
    }
    let told = cluster.says(&["--story", "INCR", "visitors"]);
    assert!(
        told.contains("it is committed\n") && told.ends_with("\n1\n"),
        "{told}"
    );
    let read = cluster.raft_client(&["--story", "GET", "pizza"]);
    assert_eq!(
        (read.status.code(), &read.stdout[..]),
        (Some(0), &b"cheddar"[..])
    );
    assert!(String::from_utf8_lossy(&read.stderr).contains("there was no entry"));
}

#[test]
fn a_node_without_its_log_shows_the_cluster_as_the_others_see_it() {
    let mut cluster = Cluster::new(3);
    // So it waits for its folder, and does not join as a new node.
    cluster.set("LEEKY_DEAD_SERVER_TIMEOUT", "600000");
    cluster.start_all();
    let leader = cluster.wait_for_voters(3, SOON);
    let lost = leader % 3 + 1;
    cluster.kill(lost);
    std::fs::remove_dir_all(cluster.data(lost).join("raft")).unwrap();
    cluster.start(lost);
    cluster.eventually("two of three voters in its overview", SOON, |cluster| {
        cluster.status(lost)?;
        let overview = Http::connect(cluster.address(lost)).ask("GET", "/v1/overview", "", "");
        assert_eq!(overview.headers["cache-control"], "no-store");
        overview.body.contains("LOOK: 2 of 3").then_some(())
    });
}

/// The leader dies with the answer, and the client sends the same request to another node.
#[test]
fn a_write_that_is_repeated_after_the_leader_was_killed_is_applied_once() {
    let mut cluster = Cluster::started(3, 3);
    let leader = leader_of(&cluster);
    let mut http = Http::connect(cluster.address(leader));
    let session = http.open_session();
    let first = http.put_in_session(&session, 1, "INCR n");
    assert_eq!((first.code, first.body.as_str()), (200, "1"));
    cluster.kill(leader);
    let mut http = Http::connect(cluster.address(leader % 3 + 1));
    let again = http.put_in_session(&session, 1, "INCR n");
    assert_eq!((again.code, again.body.as_str()), (200, "1"), "{again:?}");
    assert_eq!(http.put_in_session(&session, 2, "INCR n").body, "2");

    // A session belongs to one cluster, and without one, nothing is written.
    let (number, cluster_id) = session.split_once('-').unwrap();
    let other = format!("{number}-{}", "7".repeat(32));
    assert_eq!(
        http.put_in_session(&other, 3, "INCR n").refusal(),
        refusal(409, "OTHER_CLUSTER", "no")
    );
    let unknown = format!("3-{cluster_id}");
    assert_eq!(
        http.put_in_session(&unknown, 1, "INCR n").refusal(),
        refusal(410, "SESSION_EXPIRED", "unknown")
    );
    for wrong in [number, &format!("0-{cluster_id}"), "%ff", "-"] {
        let answer = http.put_in_session(wrong, 3, "INCR n");
        assert_eq!(answer.refusal(), refusal(400, "INVALID", "no"), "{wrong}");
    }
    assert_eq!(http.query("GET n").body, "2");
}

/// The follower still has its connection from before the restart, and can send nothing over it.
#[test]
fn the_first_write_that_is_forwarded_to_a_restarted_leader_succeeds() {
    let mut cluster = Cluster::with_steady_leader();
    let make_leader = |cluster: &Cluster, node: usize| {
        cluster.eventually("the hand-over", SOON, |cluster| {
            let transfer = cluster.raft_client(&["transfer", &format!("n{node}")]);
            transfer.status.success().then_some(())
        });
    };
    let write = |cluster: &Cluster| Http::connect(cluster.address(3)).put_entry("INCR n");
    make_leader(&cluster, 1);
    assert_eq!(write(&cluster).body, "1");
    make_leader(&cluster, 2);
    cluster.kill(1);
    cluster.start(1);
    cluster.wait_for_state_machine(1, SOON);
    make_leader(&cluster, 1);
    assert_eq!(write(&cluster).body, "2");
}

/// While a leader has no majority, its entries are neither written nor surely unwritten.
#[test]
fn tools_that_repeat_by_themselves_do_no_harm() {
    let mut cluster = Cluster::new(3);
    cluster.set("LEEKY_MAX_WAITING_ENTRIES", "2");
    // The leader does not step down before the requests time out.
    cluster.set("LEEKY_ELECT_TIMEOUT_MIN", "4000");
    cluster.set("LEEKY_ELECT_TIMEOUT_MAX", "5000");
    cluster.start_all();
    cluster.wait_for_voters(3, SOON);
    cluster.wait_until_idle(SOON);
    let leader = leader_of(&cluster);
    let address = cluster.address(leader);
    let session = Http::connect(address).open_session();
    let followers: Vec<usize> = cluster.numbers().filter(|node| *node != leader).collect();
    for follower in &followers {
        cluster.signal(*follower, Signal::STOP);
    }
    let send = |request: String| {
        let before = cluster.status(leader).unwrap().last_index;
        let mut http = Http::connect(address);
        http.send(request);
        cluster.eventually("it is in the log", SOON, |cluster| {
            (cluster.status(leader)?.last_index > before).then_some(())
        });
        http
    };
    let rest = "HTTP/1.1\r\nHost: localhost\r\nContent-Length: 6\r\n\r\nINCR n";
    let mut once = send(format!("PUT /v1/sessions/{session}/entries/1 {rest}"));
    let mut plain = send(format!("POST /v1/entry {rest}"));
    let refused = Http::connect(address).put_entry("INCR n");
    assert_eq!(refused.refusal(), refusal(429, "OVERLOADED", "no"));
    assert_eq!(
        once.answer().refusal(),
        refusal(504, "OUTCOME_UNKNOWN", "unknown")
    );
    assert_eq!(
        plain.answer().refusal(),
        refusal(424, "OUTCOME_UNKNOWN", "unknown")
    );
    let late = Http::connect(address).query("GET n");
    assert_eq!(
        (late.code, late.refusal().2.as_str()),
        (503, "no"),
        "{late:?}"
    );
    for follower in &followers {
        cluster.signal(*follower, Signal::CONT);
    }
    let count = cluster.eventually("the entry has an outcome", SOON, |_| {
        let answer = Http::connect(address).put_in_session(&session, 1, "INCR n");
        (answer.code == 200).then_some(answer.body)
    });
    assert_eq!(
        count, "1",
        "it was the first entry, and this is its outcome"
    );
    let counted = Http::connect(address).query("GET n").body;
    assert!(
        ["1", "2"].contains(&&*counted),
        "{counted}: two entries were sent"
    );
}

#[test]
fn a_follower_that_stops_answers_the_writes_that_it_has_forwarded() {
    end_during_a_forwarded_write(|cluster, follower| {
        cluster.terminate(follower, Process::Raft, SOON);
    });
}

#[test]
fn a_follower_that_is_removed_answers_the_writes_that_it_has_forwarded() {
    end_during_a_forwarded_write(|cluster, follower| {
        let (endpoints, name) = (cluster.endpoints(), format!("n{follower}"));
        let removed = cluster.raft_client(&["--endpoints", &endpoints, "leave", &name]);
        assert!(removed.status.success(), "{removed:?}");
    });
}

/// Rule: tools that repeat. A proxy would repeat the write if the connection just broke.
fn end_during_a_forwarded_write(end_follower: fn(&mut Cluster, usize)) {
    let mut cluster = Cluster::new(3);
    cluster.set("LEEKY_RPC_TIMEOUT", "60000");
    cluster.start_all();
    cluster.wait_for_voters(3, SOON);
    // The fourth node does not vote, so it may leave.
    let follower = cluster.add();
    cluster.start(follower);
    cluster.eventually("it is a member", SOON, |it| {
        it.put(follower, "PUT a b").ok()
    });
    cluster.wait_until_idle(SOON);
    let leader = leader_of(&cluster);
    for node in cluster.numbers() {
        cluster.signal_process(node, Process::StateMachine, Signal::STOP);
    }
    let before = cluster.status(leader).unwrap().last_index;
    let mut http = Http::connect(cluster.address(follower));
    http.send("POST /v1/entry HTTP/1.1\r\nHost: localhost\r\nContent-Length: 6\r\n\r\nINCR n");
    cluster.eventually("it is in the log", SOON, |cluster| {
        (cluster.status(leader)?.last_index > before).then_some(())
    });
    end_follower(&mut cluster, follower);
    assert_eq!(
        http.answer().refusal(),
        refusal(424, "OUTCOME_UNKNOWN", "unknown")
    );
}

/// As programs for gRPC say how long they wait, `stub.PutEntry(request, timeout=60)`: in a header, and not in the message.
fn within<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(Duration::from_secs(60));
    request
}

/// A majority is away for longer than the nodes wait by themselves.
#[test]
fn the_deadline_that_a_program_gives_its_library_counts_on_every_node() {
    let mut cluster = Cluster::new(3);
    cluster.set("LEEKY_RPC_TIMEOUT", "500");
    cluster.start_all();
    cluster.wait_for_voters(3, SOON);
    for is_leader in [true, false] {
        let leader = leader_of(&cluster);
        let asked = cluster
            .numbers()
            .find(|node| (*node == leader) == is_leader);
        let asked = asked.unwrap();
        let address = format!("http://{}", cluster.address(asked));
        let connecting = Endpoint::from_shared(address).unwrap();
        let mut client = RaftClient::new(cluster.block_on(connecting.connect()).unwrap());
        let others = || cluster.numbers().filter(|node| *node != asked);
        others().for_each(|node| cluster.signal(node, Signal::STOP));
        cluster.eventually("it knows no leader", SOON, |cluster| {
            cluster.status(asked)?.leader.is_none().then_some(())
        });

        let (entry, query) = (pb::PutEntryRequest::default(), pb::QueryRequest::default());
        let entry = pb::PutEntryRequest {
            entry: "PUT a 1".into(),
            ..entry
        };
        let query = pb::QueryRequest {
            query: "GET none".into(),
            ..query
        };
        let many = pb::ManyRequests {
            requests: vec![pb::NumberedRequest {
                number: 1,
                request: Some(pb::numbered_request::Request::Query(query.clone())),
            }],
        };
        let mut waiting = Vec::new();
        let mut begin = |name, call: BoxFuture<'static, Result<(), Status>>| {
            waiting.push((name, cluster.spawn(call)));
        };
        let mut raft = client.clone();
        let request = entry.clone();
        begin(
            "PutEntry",
            Box::pin(async move { raft.put_entry(within(request)).await.map(drop) }),
        );
        let (mut raft, request) = (client.clone(), query.clone());
        begin(
            "Query",
            Box::pin(async move { raft.query(within(request)).await.map(drop) }),
        );
        let mut raft = client.clone();
        let request = pb::RegisterSessionRequest::default();
        begin(
            "RegisterSession",
            Box::pin(async move { raft.register_session(within(request)).await.map(drop) }),
        );
        let mut raft = client.clone();
        begin(
            "CallMany",
            Box::pin(async move {
                let requests = within(tokio_stream::once(many));
                let mut replies = raft.call_many(requests).await?.into_inner();
                let reply = replies.message().await?.unwrap().replies.remove(0).reply;
                match reply {
                    Some(pb::numbered_reply::Reply::Query(_)) => Ok(()),
                    other => Err(Status::unknown(format!("{other:?}"))),
                }
            }),
        );

        // Who gives no deadline is answered in the node's own time.
        cluster.block_on(client.put_entry(entry)).unwrap_err();
        cluster.block_on(client.query(query)).unwrap_err();
        others().for_each(|node| cluster.signal(node, Signal::CONT));
        for (name, call) in waiting {
            let answered = cluster.block_on(call).unwrap();
            assert!(
                answered.is_ok(),
                "{name}, leader: {is_leader}: {answered:?}"
            );
        }
    }
}

#[test]
fn a_watch_goes_on_at_another_node_behind_the_last_event() {
    let mut cluster = Cluster::started(3, 3);
    let watch = |address, headers: &str| {
        let mut http = Http::connect(address);
        http.send(format!(
            "GET /v1/watch?query=WATCH+k HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n"
        ));
        let head = http.head();
        assert_eq!(head.code, 200, "{head:?}");
        assert_eq!(head.headers["content-type"], "text/event-stream");
        // For proxies on the way.
        assert_eq!(head.headers["x-accel-buffering"], "no");
        assert_eq!(head.headers["cache-control"], "no-cache, no-transform");
        http
    };
    let mut http = watch(cluster.address(1), "");
    let index = cluster.put(2, "PUT k 1\n2").unwrap().index;
    let (id, data) = http.event();
    assert_eq!(id.split_once('-').unwrap().0, index.to_string());
    assert_eq!(data, r#"["PUT k 1\n2"]"#);
    cluster.kill(1);
    let last = format!("Last-Event-ID: {id}\r\n");
    cluster.eventually("another node writes", SOON, |cluster| {
        cluster.put(2, "PUT k 3").ok()
    });
    let mut http = watch(cluster.address(2), &last);
    assert_eq!(http.event().1, r#"["PUT k 3"]"#);

    let mut http = Http::connect(cluster.address(2));
    let mut refused = |path: &str, headers: &str| http.ask("GET", path, headers, "").refusal();
    let path = "/v1/watch?query=WATCH";
    let invalid = refusal(400, "INVALID", "no");
    assert_eq!(refused("/v1/watch", ""), invalid);
    assert_eq!(
        refused(path, "Last-Event-ID: 7\r\n"),
        invalid,
        "of which cluster?"
    );
    let other = format!("Last-Event-ID: 7-{}\r\n", "7".repeat(32));
    assert_eq!(refused(path, &other), refusal(409, "OTHER_CLUSTER", "no"));
}

#[test]
fn a_node_that_cannot_serve_says_so() {
    // The second of three nodes is alone.
    let mut cluster = Cluster::new(2);
    cluster.start(2);
    let mut http = cluster.eventually("it listens", SOON, |cluster| {
        TcpStream::connect(cluster.address(2)).ok()?;
        Some(Http::connect(cluster.address(2)))
    });
    assert_eq!(
        http.put_entry("PUT a 1").refusal(),
        refusal(503, "NO_CLUSTER", "no")
    );
    // `EventSource` would never try again after that code.
    let path = "/v1/watch?query=WATCH";
    let refused = http.ask("GET", path, "", "").refusal();
    assert_eq!(refused, refusal(503, "NO_CLUSTER", "no"));
    let last = format!("7-{}", "7".repeat(32));
    http.send(format!(
        "GET {path} HTTP/1.1\r\nHost: localhost\r\nAccept: text/event-stream\r\nLast-Event-ID: {last}\r\n\r\n"
    ));
    assert_eq!(http.head().code, 200);
    let (id, why) = http.event();
    let why: Value = serde_json::from_str(&why).unwrap();
    assert_eq!((id, &why["error"]), (last, &"NO_CLUSTER".into()));

    let mut cluster = alone();
    cluster.set("LEEKY_SEGMENT_BYTES", &(64 << 10).to_string());
    cluster.set("LEEKY_MAX_LOG_BYTES", &(256 << 10).to_string());
    cluster.start_all();
    cluster.wait_for_voters(1, SOON);
    let mut http = Http::connect(cluster.address(1));
    let full = http.put_entry(&format!("PUT a {}", "x".repeat(500_000)));
    assert_eq!(full.refusal(), refusal(507, "LOG_FULL", "no"));

    // Its log is missing, and it only says that.
    cluster.kill(1);
    std::fs::rename(
        cluster.node(1).data.join("raft"),
        cluster.folder().join("lost"),
    )
    .unwrap();
    cluster.start_process(1, Process::Raft);
    let mut http = cluster.eventually("it listens", SOON, |cluster| {
        TcpStream::connect(cluster.address(1)).ok()?;
        Some(Http::connect(cluster.address(1)))
    });
    assert_eq!(
        http.put_entry("PUT a 1").refusal(),
        refusal(503, "NO_LEADER", "no")
    );
    let page: Value = serde_json::from_str(&http.ask("GET", "/v1/status", "", "").body).unwrap();
    assert_eq!(page["nodes"][0]["role"], "no-memory");
}
