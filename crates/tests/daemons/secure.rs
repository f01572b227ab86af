//! Secure clusters. The same file on each node closes their port to strangers, and nothing is lost by that.

use std::collections::BTreeSet;
use std::io::{self, Read as _, Write as _};
use std::iter::successors;
use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::process::{Command, Output};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use hyper_util::rt::TokioIo;
use member_core::{BUCKETS, Body as News, ClusterId, Header, Incarnation, Metadata, NodeId};
use member_core::{Liveness, Packet, Record, Seal, Update};
use raft_client::{Client, Credentials, Options, parse_endpoints};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::task::JoinHandle;
use tonic::client::Grpc;
use tonic::transport::{Channel, Endpoint, Uri};
use tonic::{Code, Request, Status, Streaming};
use tonic_prost::ProstCodec;
use wire::calls::Calls;
use wire::member::membership_client::MembershipClient;
use wire::member::{SelfRequest, WatchRequest};
use wire::raft::peer_client::PeerClient;
use wire::raft::raft_client::RaftClient;
use wire::raft::{self as pb, ErrorKind, ResultKind, Role};
use wire::status::detail_of;
use wire::tls::newcomers::Applicant;
use wire::tls::{AUTHORITY_FILE, Authority, Credential, NEW_AUTHORITY_FILE, SECURED_FILE};

use crate::cluster::{Cluster, Process, program};
use crate::cluster_more::impostor::Impostor;
use crate::cluster_more::namespace;
use crate::refusals::hostile::{Lane, TERM_MAX, say_everything, stream_on};
use crate::refusals::writer::{all_live, while_writing};

/// Everything that takes a moment on an idle machine is done within this on a busy one.
const SOON: Duration = Duration::from_secs(30);

/// `raft-client` exits with this if the cluster does not accept it.
const DENIED: i32 = 28;

/// What `raft-client` exits with when it recovers nothing.
const NO_RECOVERY: i32 = 24;

/// How long everything is on its way between this machine and one on another continent.
const JOURNEY: Duration = Duration::from_millis(100);

/// Callers at the same time, in the tests under load.
const CALLERS: usize = 16;

/// An address of no node.
const ELSEWHERE: &str = "10.9.9.9";

/// Puts the authority's file into the data directory of a node.
fn give(cluster: &Cluster, number: usize, text: &str) {
    let file = cluster.node(number).data.join(AUTHORITY_FILE);
    std::fs::create_dir_all(file.parent().unwrap()).unwrap();
    std::fs::write(file, text).unwrap();
}

/// So many nodes with the same authority.
fn secure(nodes: usize) -> Cluster {
    let mut cluster = Cluster::new(nodes);
    let text = Authority::make().unwrap();
    for number in cluster.numbers() {
        give(&cluster, number, &text);
    }
    cluster.start_all();
    cluster.wait_for_voters(nodes, SOON);
    cluster
}

/// From its next start on, this node belongs to an open cluster.
fn open_again(cluster: &Cluster, number: usize) {
    let data = &cluster.node(number).data;
    std::fs::remove_dir_all(data.join("secure")).unwrap();
    std::fs::remove_file(data.join(SECURED_FILE)).unwrap();
}

fn authority(cluster: &Cluster) -> Authority {
    Authority::read(&cluster.node(1).data).unwrap().unwrap()
}

/// Runs `raft-client` in the folder of the test.
pub fn run(cluster: &Cluster, words: &[&str]) -> Output {
    let mut command = Command::new(program("raft-client"));
    command
        .current_dir(cluster.folder())
        .env("RAFT_ENDPOINTS", cluster.endpoints())
        .args(words);
    command.output().unwrap()
}

/// Like [`run`], with time for the elections that a busy machine causes.
fn patiently(cluster: &Cluster, words: &[&str]) -> Output {
    let timeout = format!("--timeout={}s", SOON.as_secs());
    run(cluster, &[&[timeout.as_str()], words].concat())
}

fn succeeds(cluster: &Cluster, words: &[&str]) -> String {
    let output = patiently(cluster, words);
    assert!(output.status.success(), "{words:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// The sentence with which the cluster does not accept `raft-client`.
fn denied(cluster: &Cluster, words: &[&str]) -> String {
    let output = run(cluster, words);
    assert_eq!(output.status.code(), Some(DENIED), "{words:?}: {output:?}");
    String::from_utf8(output.stderr).unwrap()
}

/// The address of a node, as seen from far away: each piece of data takes a [`JOURNEY`].
fn from_far_away(cluster: &Cluster, number: usize) -> SocketAddr {
    let node = cluster.address(number);
    cluster.block_on(async move {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            while let Ok((here, _)) = listener.accept().await {
                let there = tokio::net::TcpStream::connect(node).await.unwrap();
                let (from_here, to_here) = here.into_split();
                let (from_there, to_there) = there.into_split();
                tokio::spawn(carry(from_here, to_there));
                tokio::spawn(carry(from_there, to_here));
            }
        });
        address
    })
}

async fn carry(mut from: OwnedReadHalf, mut to: OwnedWriteHalf) {
    let mut piece = [0; 4096];
    while let Ok(length @ 1..) = from.read(&mut piece).await {
        tokio::time::sleep(JOURNEY).await;
        if to.write_all(&piece[..length]).await.is_err() {
            return;
        }
    }
}

/// From now on the nodes see this address when this process, or `raft-client`, calls them.
fn call_from_elsewhere(cluster: &Cluster) {
    let [a, b, c, _] = cluster.node(1).ip.octets();
    for words in [
        format!("addr add {ELSEWHERE}/32 dev lo"),
        format!("route add local {a}.{b}.{c}.0/24 dev lo src {ELSEWHERE} table local"),
    ] {
        let output = Command::new("ip").args(words.split(' ')).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
}

/// Waits until the gossip of these nodes is sealed, and they believe no other.
fn wait_for_seals(cluster: &Cluster, numbers: impl IntoIterator<Item = usize>) {
    for number in numbers {
        cluster.eventually("it refuses plain text", SOON, |cluster| {
            let log = cluster.log(number, Process::Member);
            let refuses = log.contains("from now on plain text is refused");
            refuses.then_some(())
        });
    }
}

/// Waits until the leader says that only this node does not speak TLS.
fn wait_for_tls_except(cluster: &Cluster, number: usize) {
    let waits = format!("with programs of the present version: n{number}");
    cluster.eventually("all others speak TLS", SOON, |cluster| {
        let status = cluster.numbers().filter_map(|it| cluster.status(it));
        let mut alarms = status.flat_map(|status| status.alarms);
        alarms.any(|alarm| alarm.ends_with(&waits)).then_some(())
    });
}

/// Opens a watch on all keys, and takes its first reply.
fn watch(cluster: &Cluster, channel: Channel) -> Streaming<pb::WatchReply> {
    let request = pb::WatchRequest {
        query: "WATCH".into(),
        ..pb::WatchRequest::default()
    };
    cluster.block_on(async {
        let opened = RaftClient::new(channel).watch(request).await;
        let mut replies = opened.unwrap().into_inner();
        replies.message().await.unwrap();
        replies
    })
}

/// Reads a stream until it ends with an error. Returns the replies before that.
fn wait_for_error<T>(cluster: &Cluster, mut replies: Streaming<T>) -> Vec<T> {
    let read_all = async {
        let mut read = Vec::new();
        while let Ok(reply) = replies.message().await {
            read.push(reply.expect("it ends with an error"));
        }
        read
    };
    let ended = cluster.block_on(async { tokio::time::timeout(SOON, read_all).await });
    ended.expect("the stream ends")
}

/// Many callers at the same time, that count. They stop at the first call that fails.
pub struct Load {
    over: Arc<AtomicBool>,
    done: Arc<AtomicU64>,
    callers: Vec<JoinHandle<()>>,
}

impl Load {
    pub fn begin(cluster: &Cluster, credentials: Credentials) -> Load {
        let options = Options {
            endpoints: parse_endpoints(&cluster.endpoints()).unwrap(),
            timeout: SOON,
            credentials,
        };
        let client = Client::new(options);
        let (over, done) = (Arc::new(AtomicBool::new(false)), Arc::default());
        let call = |_| {
            let (mut client, over) = (client.clone(), over.clone());
            let done: Arc<AtomicU64> = Arc::clone(&done);
            cluster.spawn(async move {
                while !over.load(Ordering::Relaxed) {
                    let reply = client.put_entry("INCR counter".into()).await.unwrap();
                    assert_eq!(reply.kind(), ResultKind::Ok);
                    done.fetch_add(1, Ordering::Relaxed);
                }
            })
        };
        let callers = (0..CALLERS).map(call).collect();
        Load {
            over,
            done,
            callers,
        }
    }

    pub fn goes_on(&self, cluster: &Cluster) {
        let before = self.done.load(Ordering::Relaxed);
        cluster.eventually("calls are answered", SOON, |_| {
            (self.done.load(Ordering::Relaxed) > before + 200).then_some(())
        });
    }

    /// Returns how many calls were made. None has failed.
    pub fn end(self, cluster: &Cluster) -> u64 {
        self.over.store(true, Ordering::Relaxed);
        for caller in self.callers {
            cluster.block_on(caller).unwrap();
        }
        self.done.load(Ordering::Relaxed)
    }
}

/// Somebody who has no key on the disk of a node orders that the cluster gets his.
fn order_of_a_stranger(cluster: &Cluster) -> Result<(), Status> {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join(NEW_AUTHORITY_FILE);
    std::fs::write(file, Authority::make().unwrap()).unwrap();
    let authority = Authority::read_new(folder.path()).unwrap().unwrap();
    let request = pb::SecureRequest {
        authority_key: authority.public_key(),
        key_holder: cluster.status(1).unwrap().node.unwrap().node_id,
        ..pb::SecureRequest::default()
    };
    let endpoint = format!("http://{}", cluster.address(1));
    cluster.block_on(async {
        let client = RaftClient::connect(endpoint).await;
        client.unwrap().secure(request).await.map(|_| ())
    })
}

/// The leader dies in the middle of it, and another node is away the whole time.
#[test]
fn an_open_cluster_becomes_secure_and_no_call_fails() {
    if !namespace::is_inside() {
        return namespace::run_inside("secure::an_open_cluster_becomes_secure_and_no_call_fails");
    }
    let mut cluster = Cluster::started(4, 3);
    call_from_elsewhere(&cluster);
    let away = cluster.eventually("a learner", SOON, |cluster| {
        let mut nodes = cluster.status(1)?.nodes.into_iter();
        let learner = nodes.find(|node| node.standing == "learner")?;
        cluster.number_of(&learner.node?.node_id)
    });
    cluster.kill(away);
    let plain = Load::begin(&cluster, Credentials::default());
    plain.goes_on(&cluster);
    let said = order_of_a_stranger(&cluster).unwrap_err();
    assert!(said.message().contains("does not confirm"), "{said:?}");
    let data = cluster.node(1).data.display().to_string();
    succeeds(&cluster, &["secure", "init", "--data", &data]);
    let again = run(&cluster, &["secure", "init", "--data", &data]);
    assert!(!again.status.success(), "{again:?}");
    let leader = cluster.wait_for_leader(&[1, 2, 3, 4], None, SOON);
    cluster.kill(leader);
    plain.goes_on(&cluster);
    cluster.start(leader);
    wait_for_tls_except(&cluster, away);
    plain.goes_on(&cluster);
    let create = ["credentials", "create", "shop", "--credentials", &data];
    succeeds(&cluster, &create);
    let shop = Credentials::read(&cluster.folder().join("shop.pem")).unwrap();
    let secure = Load::begin(&cluster, shop);
    secure.goes_on(&cluster);

    let stayed = cluster.numbers().find(|it| ![away, leader].contains(it));
    let member = format!("http://{}:6002", cluster.node(stayed.unwrap()).ip);
    let member_lists = cluster.block_on(async {
        let mut member = MembershipClient::connect(member).await.unwrap();
        member.watch(WatchRequest {}).await.unwrap().into_inner()
    });

    let close = ["secure", "close", "--credentials", &data];
    let listed = patiently(&cluster, &close);
    assert_eq!(listed.status.code(), Some(1), "{listed:?}");
    let said = String::from_utf8(listed.stderr).unwrap();
    assert!(said.contains(ELSEWHERE), "{said}");
    let counted = plain.end(&cluster);
    let said = denied(&cluster, &["secure", "close", "--yes"]);
    assert!(said.contains("cut yourself off"), "{said}");
    let listed = patiently(&cluster, &[&close[..], &["--yes"]].concat());
    let said = String::from_utf8(listed.stderr).unwrap();
    assert!(said.contains("these nodes are away"), "{said}");
    succeeds(
        &cluster,
        &[&close[..], &["--yes", "--without-absent"]].concat(),
    );
    secure.goes_on(&cluster);
    let members = cluster.numbers().filter(|number| *number != away);
    wait_for_seals(&cluster, members);
    wait_for_error(&cluster, member_lists);
    let said = denied(&cluster, &["GET", "counter"]);
    assert!(said.contains("only with a credential"), "{said}");
    secure.goes_on(&cluster);
    let counted = (counted + secure.end(&cluster)).to_string();

    cluster.start(away);
    cluster.eventually("it hears what to do", SOON, |cluster| {
        let mut alarms = cluster.status(away)?.alarms.into_iter();
        let says = alarms.any(|alarm| alarm.contains("a copy of secure/authority.pem"));
        says.then_some(())
    });
    cluster.kill(away);
    let text = std::fs::read_to_string(cluster.node(1).data.join(AUTHORITY_FILE)).unwrap();
    give(&cluster, away, &text);
    cluster.start(away);
    let endpoint = cluster.address(away).to_string();
    let read = ["GET", "counter", "--credentials", &data, "--endpoints"];
    cluster.eventually("it is back", SOON, |cluster| {
        let output = run(cluster, &[&read[..], &[&endpoint]].concat());
        (output.stdout == counted.as_bytes()).then_some(())
    });
}

#[test]
fn a_node_that_joins_during_the_switch_hears_plain_text_until_the_close() {
    let mut cluster = Cluster::started(3, 3);
    let data = cluster.data(1).display().to_string();
    succeeds(&cluster, &["secure", "init", "--data", &data]);
    let text = cluster.eventually("the switch has begun", SOON, |it| {
        std::fs::read_to_string(it.data(1).join(AUTHORITY_FILE)).ok()
    });
    let new = cluster.add();
    give(&cluster, new, &text);
    cluster.set_for(new, "LEEKY_LOCAL_ROLE", "none");
    cluster.start(new);
    cluster.eventually("it hears plain text", SOON, |it| {
        it.query(new, "GET a", false).ok()
    });
    let replies = watch(&cluster, cluster.channel(new));
    let log = cluster.log(new, Process::Member);
    assert!(!log.contains("plain text is refused"), "{log}");
    cluster.eventually("plain text ends", SOON, |it| {
        let closed = run(it, &["secure", "close", "--yes", "--credentials", &data]);
        closed.status.success().then_some(())
    });
    wait_for_error(&cluster, replies);
    wait_for_seals(&cluster, [new]);
}

/// Opens a watch with the certificate of a learner, and takes that node out.
fn watch_and_take_out() -> (Cluster, Streaming<pb::WatchReply>) {
    let mut cluster = secure(3);
    let learner = cluster.add();
    give(&cluster, learner, &authority(&cluster).text());
    cluster.start(learner);
    let id = cluster.eventually("it is a member", SOON, |it| {
        let index = it.put(learner, "PUT a b").ok()?.index;
        it.wait_for_applied(&[1, 2, 3], index, SOON);
        Some(it.status(learner)?.node?.node_id)
    });
    let id = wire::id_from_bytes("node_id", &id).unwrap();
    let stolen = authority(&cluster).node(id).unwrap().credential;
    let replies = watch(&cluster, channel(&cluster, 2, &stolen));
    succeeds(&cluster, &["leave", "n4"]);
    (cluster, replies)
}

#[test]
fn a_node_that_is_taken_out_loses_its_open_streams() {
    let (cluster, replies) = watch_and_take_out();
    wait_for_error(&cluster, replies);
}

#[test]
fn a_node_that_is_taken_out_sees_nothing_after_the_next_agreement() {
    let (cluster, replies) = watch_and_take_out();
    succeeds(&cluster, &["credentials", "revoke", "shop"]);
    cluster.query(2, "GET a", false).unwrap();
    let later = cluster.put(2, "PUT a secret").unwrap().index;
    let seen = wait_for_error(&cluster, replies);
    assert!(seen.iter().all(|it| it.index < later), "{seen:?}");
}

#[test]
fn closing_tells_a_running_node_from_a_dead_one_also_after_an_election() {
    let mut cluster = Cluster::started(3, 3);
    // The fourth node does not vote, so it never leads.
    let learner = cluster.add();
    cluster.start(learner);
    cluster.eventually("it is a member", SOON, |cluster| {
        cluster.query(learner, "GET a", false).ok()
    });
    // This file is in the place of the folder for its certificate.
    std::fs::write(cluster.data(learner).join("secure"), "").unwrap();
    let data = cluster.data(1).display().to_string();
    succeeds(&cluster, &["secure", "init", "--data", &data]);
    wait_for_tls_except(&cluster, learner);
    let close = ["secure", "close", "--yes", "--credentials", &data];
    let without_absent = [&close[..], &["--without-absent"]].concat();
    let said = String::from_utf8(patiently(&cluster, &without_absent).stderr).unwrap();
    assert!(said.contains("these nodes run"), "{said}");

    cluster.kill(learner);
    // Its last answer may still be on the way to the leader.
    cluster.eventually("it counts as away", SOON, |cluster| {
        let said = String::from_utf8(patiently(cluster, &close).stderr).unwrap();
        said.contains("these nodes are away").then_some(())
    });
    cluster.kill(cluster.wait_for_leader(&[1, 2, 3], None, SOON));
    succeeds(&cluster, &without_absent);
}

#[test]
fn clients_of_a_secure_cluster_need_credentials() {
    let cluster = secure(3);
    cluster.put(1, "PUT before plain").unwrap();
    let data = cluster.node(1).data.display().to_string();
    wait_for_seals(&cluster, cluster.numbers());

    succeeds(
        &cluster,
        &["credentials", "create", "shop", "--credentials", &data],
    );
    for credentials in ["shop.pem", &data] {
        let with = |words: &[&str]| {
            let global = ["--credentials", credentials];
            succeeds(&cluster, &[&global, words].concat())
        };
        with(&["PUT", "after", credentials]);
        assert_eq!(with(&["GET", "after"]), credentials);
        assert_eq!(with(&["GET", "before"]), "plain");
        with(&["status"]);
        with(&["health"]);
    }
    let far = from_far_away(&cluster, 1).to_string();
    let global = ["--credentials", "shop.pem", "--endpoints", &far];
    let value = succeeds(&cluster, &[&global[..], &["GET", "before"]].concat());
    assert_eq!(value, "plain");
    // A program on the machine of a node needs none.
    assert_eq!(succeeds(&cluster, &["GET", "before"]), "plain");

    let other = cluster.folder().join("other");
    let other = other.to_str().unwrap();
    succeeds(&cluster, &["secure", "init", "--data", other]);
    let said = denied(&cluster, &["PUT", "a", "b", "--credentials", other]);
    assert!(said.contains("another authority"), "{said}");
    let create = ["credentials", "create", "brief", "--for", "1ms"];
    succeeds(&cluster, &[&create, &["--credentials", &data][..]].concat());
    let said = cluster.eventually("it ends", SOON, |cluster| {
        let output = run(cluster, &["PUT", "a", "b", "--credentials", "brief.pem"]);
        let is_denied = output.status.code() == Some(DENIED);
        is_denied.then(|| String::from_utf8(output.stderr).unwrap())
    });
    assert!(said.contains("has ended"), "{said}");

    let mut open = Cluster::new(1);
    open.set("LEEKY_FOUND_ALONE", "true");
    open.start_all();
    open.wait_for_voters(1, SOON);
    let credentials = cluster.folder().join("shop.pem").display().to_string();
    let said = denied(&open, &["GET", "a", "--credentials", &credentials]);
    assert!(said.contains("plain text"), "{said}");
}

#[test]
fn a_caller_from_another_machine_needs_a_credential() {
    if !namespace::is_inside() {
        return namespace::run_inside("secure::a_caller_from_another_machine_needs_a_credential");
    }
    let cluster = secure(3);
    let data = cluster.node(1).data.display().to_string();
    cluster.put(1, "PUT a b").unwrap();
    succeeds(
        &cluster,
        &["credentials", "create", "shop", "--credentials", &data],
    );
    call_from_elsewhere(&cluster);
    for words in [
        &["PUT", "a", "c"][..],
        &["GET", "a"],
        &["status"],
        &["leave", "n3"],
    ] {
        let said = denied(&cluster, words);
        assert!(said.contains("only with a credential"), "{said}");
    }
    let member = format!("http://{}:6002", cluster.node(1).ip);
    let refused = cluster.block_on(async {
        let mut member = MembershipClient::connect(member).await.unwrap();
        let watched = member.watch(WatchRequest {}).await.map(|_| ());
        [watched, member.self_(SelfRequest {}).await.map(|_| ())]
    });
    for refused in refused {
        assert_eq!(refused.unwrap_err().code(), Code::PermissionDenied);
    }
    let mut stream = TcpStream::connect(cluster.address(1)).unwrap();
    let request = b"POST /v1/entry HTTP/1.0\r\nContent-Length: 7\r\n\r\nPUT a d";
    stream.write_all(request).unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    assert!(answer.starts_with("HTTP/1.0 403"), "{answer}");
    assert!(answer.contains("\"written\":\"no\""), "{answer}");
    let value = succeeds(&cluster, &["GET", "a", "--credentials", "shop.pem"]);
    assert_eq!(value, "b");

    // Over TLS, somebody without a certificate can ask for one, and nothing else.
    let token = authority(&cluster).token().unwrap().to_string();
    let newcomer = Applicant::with_token(&token).unwrap().credential;
    let newcomer = channel(&cluster, 1, &newcomer);
    for path in calls("") {
        for caller in [cluster.channel(1), newcomer.clone()] {
            let answer = call(&cluster, caller, &path);
            let is_refused = is_denied(&answer) || path == "Certificates/Certify";
            assert!(answer.is_err() && is_refused, "{path}: {answer:?}");
        }
    }

    // On the machine of node 1, only the other nodes ask for a credential.
    let ip = cluster.node(1).ip;
    let words = format!("route add local {ip} dev lo src {ip} table local");
    let routed = Command::new("ip").args(words.split(' ')).status();
    assert!(routed.unwrap().success());
    let own = cluster.address(1).to_string();
    let warns = |words: &[&str]| succeeds(&cluster, words).contains("their alarms are not shown");
    assert!(warns(&["status", "--endpoints", &own]));
    assert!(!warns(&["status", "--credentials", "shop.pem"]));
}

/// All calls of a service between nodes and clients, as the contract has them: "Raft/Status". Empty: of all services.
fn calls(service: &str) -> Vec<String> {
    let proto = include_str!("../../../proto/raft.proto");
    let services = proto.split("\nservice ").skip(1);
    let calls = services.flat_map(|text| {
        let name = text.split(' ').next().unwrap();
        let lines = text.split("\n}").next().unwrap().lines();
        let calls = lines.filter_map(|line| line.trim().strip_prefix("rpc ")?.split('(').next());
        calls.map(move |call| format!("{name}/{call}"))
    });
    calls.filter(|call| call.starts_with(service)).collect()
}

/// Rule: word of one peer. A node has gone wrong. With its certificate it makes every call, and says everything that nodes say to
/// each other, also by gossip.
#[test]
fn a_node_that_went_wrong_kills_and_retires_nobody() {
    let mut cluster = secure(3);
    let authority = authority(&cluster);
    let id = |cluster: &Cluster, number| cluster.status(number).unwrap().node.unwrap().node_id;
    let before: Vec<Bytes> = cluster.numbers().map(|it| id(&cluster, it)).collect();
    let wrong = Impostor::in_place_of(&mut cluster, 3);
    let certificate = wire::id_from_bytes("node_id", &before[2]).unwrap();
    let certificate = authority.node(certificate).unwrap().credential;
    let writes = while_writing(&cluster, "wrong", || {
        for number in [1, 2] {
            let channel = channel(&cluster, number, &certificate);
            for path in calls("") {
                // Whatever the answer is, there must be one.
                let _ = call(&cluster, channel.clone(), &path);
            }
            let hello = pb::Hello {
                term: 1,
                durable_index: u64::MAX,
                name: "x".repeat(100_000),
                ..wrong.hello_to(&before[number - 1])
            };
            say_everything(&cluster, number, &channel, &hello);
        }
        let seal = Seal::new(authority.gossip_keys(), true);
        gossip_everything(&cluster, &seal, &before, &wrong.hello.cluster_id);
    });
    drop(wrong);
    cluster.start(3);
    cluster.wait_for_voters(3, SOON);
    for number in cluster.numbers() {
        cluster.eventually("gossip has found out the truth", SOON, |cluster| {
            let nodes = cluster.status(number)?.nodes;
            let voters = nodes.iter().filter(|node| node.standing == "voter");
            (voters.filter(|node| node.health == "alive").count() == 3).then_some(())
        });
        let term = cluster.status(number).unwrap().term;
        assert!(term < TERM_MAX, "node {number} was talked into term {term}");
    }
    assert_eq!([1, 2].map(|it| id(&cluster, it)), before[..2]);
    all_live(&mut cluster);
    assert!(writes.acknowledged() > 0, "of {}", writes.tried());
    writes.are_all_there(&cluster);
}

/// Sends every kind of packet to all nodes, in the name of each node. All packets say of all nodes that they are dead, or
/// elsewhere.
fn gossip_everything(cluster: &Cluster, seal: &Seal, ids: &[Bytes], cluster_id: &Bytes) {
    let id = |bytes| wire::id_from_bytes("id", bytes).unwrap();
    let cluster_id = Some(ClusterId(id(cluster_id)));
    let ids: Vec<NodeId> = ids.iter().map(|bytes| NodeId(id(bytes))).collect();
    let incarnation = Incarnation::from_wire(2 << 32).unwrap();
    // A new kind of packet does not compile here before it has its place.
    let next = |last: &News| {
        let (stamp, echo, origin, subject) = (1, 1, None, ids[0]);
        Some(match last {
            News::Join { .. } => News::JoinReply { echo, rejoin: true },
            News::JoinReply { .. } => News::Leave { stamp },
            News::Leave { .. } => News::Heartbeat { stamp, echo },
            News::Heartbeat { .. } => News::Ping { stamp, origin },
            News::Ping { .. } => News::Ack { echo, origin },
            News::Ack { .. } => News::PingReq { stamp, subject },
            News::PingReq { .. } => News::Relayed { echo, subject },
            News::Relayed { .. } => News::Digest {
                reply: false,
                buckets: Box::new([7; BUCKETS]),
            },
            News::Digest { .. } => News::Delta,
            News::Delta => return None,
        })
    };
    let lie = |state, number: usize| Update {
        record: Record {
            node_id: ids[number - 1],
            incarnation,
            state,
            metadata: Metadata {
                boot_nonce: 666,
                address: SocketAddr::from((Ipv4Addr::LOCALHOST, 9)),
                raft_port: 9,
                raft_announced: true,
                name: "nobody".to_owned(),
                cluster_id,
            },
        },
        accusers: BTreeSet::new(),
    };
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    for state in [
        Liveness::Alive,
        Liveness::Suspect,
        Liveness::Dead,
        Liveness::Left,
    ] {
        for body in successors(Some(News::Join { stamp: 1 }), next) {
            for (number, sender) in cluster
                .numbers()
                .flat_map(|it| ids.iter().map(move |id| (it, *id)))
            {
                let header = Header {
                    sender,
                    incarnation,
                    boot_nonce: 666,
                    cluster_id,
                    target: Some(ids[number - 1]),
                    view_hash: 0,
                };
                let packet = Packet {
                    header,
                    body: body.clone(),
                    updates: cluster.numbers().map(|it| lie(state, it)).collect(),
                };
                let sealed = seal.write(packet.encode().unwrap(), rand::random());
                socket
                    .send_to(&sealed, (cluster.node(number).ip, 6000))
                    .unwrap();
            }
        }
    }
}

/// Nothing new is open by accident, and nothing that was open before ends.
#[test]
fn a_new_node_is_open_to_its_network_only_if_somebody_says_so() {
    if !namespace::is_inside() {
        return namespace::run_inside(
            "secure::a_new_node_is_open_to_its_network_only_if_somebody_says_so",
        );
    }
    let mut cluster = Cluster::new(1);
    cluster.set("LEEKY_BIND_IP", "0.0.0.0");
    cluster.set("LEEKY_FOUND_ALONE", "true");
    for process in [Process::Member, Process::Raft] {
        cluster.start_process(1, process);
        assert_eq!(cluster.exited(1, process, SOON).code(), Some(1));
        let log = cluster.log(1, process);
        assert!(log.contains("set LEEKY_INSECURE=true"), "{log}");
    }
    let left = std::fs::read_dir(&cluster.node(1).data).unwrap();
    assert_eq!(left.count(), 0, "the next start is refused, too");

    cluster.set("LEEKY_INSECURE", "true");
    cluster.start_all();
    cluster.wait_for_voters(1, SOON);
    let says_so = |cluster: &Cluster| {
        let status = cluster.status(1).unwrap();
        assert!(status.is_open);
        let mut alarms = status.alarms.iter();
        alarms.any(|alarm| alarm.contains("nobody has said that this is wanted"))
    };
    assert!(!says_so(&cluster));
    // As if it was open before there was such a key.
    cluster.kill(1);
    cluster.set("LEEKY_INSECURE", "false");
    cluster.start(1);
    cluster.wait_for_voters(1, SOON);
    assert!(says_so(&cluster));
    cluster.put(1, "PUT a b").unwrap();
}

/// The credential of the client "shop".
fn credential(authority: &Authority, role: Role) -> Credential {
    let text = authority.credential("shop", role, 10 * SOON).unwrap();
    Credential::parse(text.as_bytes()).unwrap()
}

/// A connection to a node, on which this credential was shown.
fn channel(cluster: &Cluster, number: usize, credential: &Credential) -> Channel {
    cluster.block_on(async {
        let stream = tokio::net::TcpStream::connect(cluster.address(number)).await;
        let stream = credential.connect(None, stream.unwrap()).await.unwrap();
        let mut once = Some(TokioIo::new(stream));
        let connector = tower::service_fn(move |_: Uri| {
            let io = once.take();
            async move { io.ok_or_else(|| io::Error::other("it was opened once")) }
        });
        let endpoint = Endpoint::from_static("http://node.invalid");
        endpoint.connect_with_connector(connector).await.unwrap()
    })
}

#[test]
fn nobody_speaks_in_the_name_of_a_node() {
    let mut cluster = secure(3);
    let status = cluster.status(1).unwrap();
    let ids = |cluster: &Cluster| -> Vec<Bytes> {
        let id = |number| cluster.status(number).unwrap().node.unwrap().node_id;
        cluster.numbers().map(id).collect()
    };
    let before = ids(&cluster);
    let authority = authority(&cluster);
    let third = wire::id_from_bytes("node_id", &before[2]).unwrap();
    let third = authority.node(third).unwrap().credential;
    let shop = credential(&authority, Role::Admin);
    // Node 2 has started a thousand times, it seems.
    let hello = pb::Hello {
        cluster_id: status.cluster_id.clone(),
        from: before[1].clone(),
        to: before[0].clone(),
        boot: 1000,
        term: status.term + 1000,
        durable_index: status.last_index,
        ..pb::Hello::default()
    };
    for (channel, why) in [
        (cluster.channel(1), "only a node of this cluster"),
        (channel(&cluster, 1, &shop), "this is the client \"shop\""),
        (
            channel(&cluster, 1, &third),
            "the certificate is that of node",
        ),
    ] {
        for lane in [Lane::Small, Lane::Bulk] {
            let said = stream_on(&cluster, channel.clone(), lane, hello.clone(), Vec::new());
            let refused = said.unwrap_err();
            assert_eq!(refused.code(), Code::Unauthenticated, "{refused}");
            assert!(refused.message().contains(why), "{refused}");
        }
    }
    let stop = pb::StopRequest {
        cluster_id: status.cluster_id.clone(),
        node_id: before[0].clone(),
        from: before[1].clone(),
        boot: 1000,
        ..pb::StopRequest::default()
    };
    let mut peer = PeerClient::new(channel(&cluster, 1, &third));
    let refused = cluster.block_on(peer.stop(stop)).unwrap_err();
    let why = "the certificate is that of node";
    assert!(refused.message().contains(why), "{refused}");
    for number in cluster.numbers() {
        cluster.kill(number);
        cluster.start(number);
        cluster.wait_for_voters(3, SOON);
    }
    assert_eq!(ids(&cluster), before, "all are the nodes that they were");
}

#[test]
fn leaders_die_and_no_call_of_a_client_fails() {
    let mut cluster = secure(3);
    let credentials = Credentials::read(&cluster.node(1).data).unwrap();
    let load = Load::begin(&cluster, credentials);
    for _ in 0..3 {
        load.goes_on(&cluster);
        let leader = cluster.wait_for_leader(&[1, 2, 3], None, SOON);
        cluster.kill(leader);
        load.goes_on(&cluster);
        cluster.start(leader);
        cluster.wait_for_voters(3, SOON);
    }
    let counted = load.end(&cluster).to_string();
    // All nodes start again at once.
    cluster.kill_all();
    cluster.start_all();
    cluster.wait_for_voters(3, SOON);
    let read = cluster.eventually("a read", SOON, |cluster| {
        cluster.query(1, "GET counter", false).ok()
    });
    assert_eq!(read.data, counted);
}

#[test]
fn nodes_with_and_without_the_file_name_each_other() {
    let mut cluster = Cluster::started(3, 3);
    cluster.kill(3);
    give(&cluster, 3, &Authority::make().unwrap());
    cluster.start(3);
    let leader = cluster.wait_for_leader(&[1, 2], None, SOON);
    for (number, why) in [(leader, "secure/authority.pem"), (3, "plain text")] {
        cluster.eventually(why, SOON, |cluster| {
            let alarms = cluster.status(number)?.alarms;
            alarms.iter().any(|alarm| alarm.contains(why)).then_some(())
        });
    }
    cluster.kill(3);
    open_again(&cluster, 3);
    cluster.start(3);
    for number in cluster.numbers() {
        cluster.eventually("all alarms are over", SOON, |cluster| {
            cluster.status(number)?.alarms.is_empty().then_some(())
        });
    }
}

/// One machine is gone, and on another the file was forgotten. Both logs that are left may hold acknowledged writes that
/// the other one lacks, so nothing is recovered while one of them cannot be asked.
#[test]
fn no_recovery_leaves_out_a_node_that_runs() {
    let mut cluster = secure(3);
    cluster.kill_all();
    open_again(&cluster, 2);
    cluster.start(1);
    cluster.start(2);
    cluster.eventually("node 1 has met node 2", SOON, |cluster| {
        let mut alarms = cluster.status(1)?.alarms.into_iter();
        alarms.any(|it| it.contains("plain text")).then_some(())
    });
    let endpoint = cluster.address(1).to_string();
    let data = cluster.node(1).data.display().to_string();
    let global = ["--endpoints", &endpoint, "--credentials", &data];
    let output = run(&cluster, &[&global[..], &["recover", "--yes"]].concat());
    assert_eq!(output.status.code(), Some(NO_RECOVERY), "{output:?}");
    let said = String::from_utf8(output.stderr).unwrap();
    assert!(
        said.contains("may be better, and nobody can tell"),
        "{said}"
    );
    assert!(said.contains("plain text"), "{said}");
}

#[test]
fn no_copy_begins_a_cluster_while_its_original_cannot_be_asked() {
    let mut cluster = secure(3);
    cluster.kill_all();
    let copy = cluster.folder().join("copy");
    tests::copy(&cluster.data(1), &copy);
    cluster.set("LEEKY_LOCAL_ROLE", "reader");
    cluster.start(1);
    cluster.eventually("node 1 answers", SOON, |cluster| cluster.status(1));
    let (endpoint, copy) = (cluster.address(2).to_string(), copy.to_str().unwrap());
    let output = run(
        &cluster,
        &["--endpoints", &endpoint, "recover", "--data", copy, "--yes"],
    );
    assert_eq!(output.status.code(), Some(NO_RECOVERY), "{output:?}");
    let said = String::from_utf8(output.stderr).unwrap();
    assert!(said.contains("this client cannot ask it"), "{said}");
}

#[test]
fn a_node_without_the_right_file_stays_outside_and_says_why() {
    let mut cluster = secure(3);
    let newcomer = cluster.add();
    let says = |cluster: &Cluster, why: &str| {
        cluster.eventually(why, SOON, |cluster| {
            let alarms = cluster.status(newcomer)?.alarms;
            alarms.iter().any(|alarm| alarm.contains(why)).then_some(())
        });
        let members = cluster.status(1).unwrap().nodes.into_iter();
        assert_eq!(members.filter(|node| node.standing != "none").count(), 3);
    };
    cluster.start(newcomer);
    says(&cluster, "secure/authority.pem");

    cluster.kill(newcomer);
    give(&cluster, newcomer, &Authority::make().unwrap());
    cluster.start(newcomer);
    says(&cluster, "another authority");

    cluster.kill(newcomer);
    give(&cluster, newcomer, "-----BEGIN");
    cluster.start(newcomer);
    let ended = cluster.exited(newcomer, Process::Raft, SOON);
    assert_eq!(ended.code(), Some(1));
    let log = cluster.log(newcomer, Process::Raft);
    assert!(log.contains("authority.pem is damaged"), "{log}");

    // Not even the folder is left. The node must not go on in plain text.
    cluster.kill(newcomer);
    std::fs::remove_dir_all(cluster.node(newcomer).data.join("secure")).unwrap();
    cluster.start(newcomer);
    let ended = cluster.exited(newcomer, Process::Raft, SOON);
    assert_eq!(ended.code(), Some(1));
    let log = cluster.log(newcomer, Process::Raft);
    assert!(log.contains("authority.pem is missing"), "{log}");

    cluster.kill(newcomer);
    let right = std::fs::read_to_string(cluster.node(1).data.join(AUTHORITY_FILE)).unwrap();
    give(&cluster, newcomer, &right);
    cluster.start(newcomer);
    cluster.eventually("it is taken in", SOON, |cluster| {
        let members = cluster.status(1)?.nodes.into_iter();
        (members.filter(|node| node.standing != "none").count() == 4).then_some(())
    });
}

/// The roles, from little to much.
const ROLES: [Role; 3] = [Role::Reader, Role::Writer, Role::Admin];

/// The least role for each call of clients.
const CALLS: [(&str, Role); 19] = [
    ("Reports/News", Role::Reader),
    ("Reports/Story", Role::Reader),
    ("Raft/PutEntry", Role::Writer),
    ("Raft/Query", Role::Reader),
    ("Raft/CallMany", Role::Reader),
    ("Raft/RegisterSession", Role::Writer),
    ("Raft/KeepAlive", Role::Writer),
    ("Raft/Status", Role::Reader),
    ("Raft/SaveSnapshot", Role::Admin),
    ("Raft/TransferLeadership", Role::Admin),
    ("Raft/Leave", Role::Admin),
    ("Raft/Skip", Role::Admin),
    ("Raft/SetDate", Role::Admin),
    ("Raft/Credentials", Role::Admin),
    ("Raft/Tokens", Role::Admin),
    ("Raft/Secure", Role::Admin),
    ("Raft/NewGossipKey", Role::Admin),
    ("Raft/Recover", Role::Admin),
    ("Raft/Watch", Role::Reader),
];

/// Makes a call with a request that makes no sense for it, so that nothing happens.
fn call(cluster: &Cluster, channel: Channel, path: &str) -> Result<(), Status> {
    let path = format!("/leeky.raft.v1.{path}").parse().unwrap();
    let senseless = pb::WatchRequest {
        query: "???".into(),
        ..pb::WatchRequest::default()
    };
    let codec = ProstCodec::<pb::WatchRequest, ()>::default();
    cluster.block_on(async {
        let mut grpc = Grpc::new(channel);
        grpc.ready().await.unwrap();
        let answered = grpc.server_streaming(Request::new(senseless), path, codec);
        answered.await.map(drop)
    })
}

fn is_denied<T>(answer: &Result<T, Status>) -> bool {
    let detail = answer.as_ref().err().and_then(detail_of);
    detail.is_some_and(|detail| detail.kind() == ErrorKind::Denied)
}

#[test]
fn each_call_takes_its_role_at_each_node_until_it_is_revoked() {
    let mut cluster = secure(3);
    let authority = authority(&cluster);
    let calls = [calls("Raft/"), calls("Reports/")].concat();
    assert_eq!(
        calls.len(),
        CALLS.len(),
        "each call has its role: {calls:?}"
    );
    let leader = cluster.wait_for_leader(&[1, 2, 3], None, SOON);
    for number in [leader, leader % 3 + 1] {
        for (has, role) in ROLES.into_iter().enumerate() {
            let channel = channel(&cluster, number, &credential(&authority, role));
            for name in &calls {
                let known = CALLS.iter().find(|(known, _)| name == known);
                let (_, needed) = known.expect("a new call has a role");
                let takes = ROLES.iter().position(|role| role == needed).unwrap();
                let answer = call(&cluster, channel.clone(), name);
                assert_eq!(
                    is_denied(&answer),
                    has < takes,
                    "{role:?} {name}: {answer:?}"
                );
                let is_unknown = answer.is_err_and(|status| {
                    status.code() == Code::Unimplemented && detail_of(&status).is_none()
                });
                assert!(!is_unknown, "{name} has no role in the program");
            }
        }
    }
    // The name of this call does not say what is in it.
    let reader = channel(&cluster, leader, &credential(&authority, Role::Reader));
    let mut many = Calls::new(RaftClient::new(reader));
    let (put, read) = cluster.block_on(async {
        let put = pb::PutEntryRequest {
            entry: "PUT a b".into(),
            ..pb::PutEntryRequest::default()
        };
        let query = pb::QueryRequest {
            query: "GET a".into(),
            ..pb::QueryRequest::default()
        };
        (many.put_entry(put).await, many.query(query).await)
    });
    assert!(is_denied(&put), "{put:?}");
    assert_eq!(read.unwrap().into_inner().kind(), ResultKind::NotFound);
    revoke_shop(&mut cluster, &authority);
}

/// Somebody has stolen the credential of the shop. It may be on no list.
fn revoke_shop(cluster: &mut Cluster, authority: &Authority) {
    let stolen = credential(authority, Role::Reader);
    let watch = |number| watch(cluster, channel(cluster, number, &stolen));
    let watches: Vec<_> = cluster.numbers().map(watch).collect();
    let data = cluster.node(1).data.display().to_string();
    let credentials = |words: &[&str]| {
        let global = ["--credentials", &data, "credentials"];
        run(cluster, &[&global, words].concat())
    };
    let revoked = credentials(&["revoke", "shop"]);
    assert!(revoked.status.success(), "{revoked:?}");
    for replies in watches {
        wait_for_error(cluster, replies);
    }
    for number in cluster.numbers() {
        let answer = call(cluster, channel(cluster, number, &stolen), "Raft/Status");
        assert!(is_denied(&answer), "{answer:?}");
        assert!(answer.unwrap_err().message().contains("was revoked"));
    }
    let again = credentials(&["create", "shop"]);
    assert_eq!(again.status.code(), Some(1), "{again:?}");
    assert!(!cluster.folder().join("shop.pem").exists());
    let till = credentials(&["create", "till", "--role", "reader"]);
    assert!(till.status.success() && till.stderr.is_empty(), "{till:?}");
    let listed = String::from_utf8(credentials(&["list"]).stdout).unwrap();
    let begins = "shop  revoked\ntill  reader  ends ";
    assert!(listed.starts_with(begins), "{listed}");

    // From now on the log knows that the cluster is secure, and no deleted file makes a node forget it.
    cluster.kill(3);
    open_again(cluster, 3);
    cluster.start(3);
    let ended = cluster.exited(3, Process::Raft, SOON);
    assert_eq!(ended.code(), Some(1));
    let log = cluster.log(3, Process::Raft);
    assert!(log.contains("this cluster is secure for good"), "{log}");
}

/// The node that is asked may be wrong, so the leader looks again.
#[test]
fn the_leader_checks_what_is_forwarded() {
    let mut cluster = secure(3);
    let leader = cluster.wait_for_leader(&[1, 2, 3], None, SOON);
    // No node with this id was ever taken in.
    let stranger = authority(&cluster).node(7).unwrap().credential;
    let mut raft = RaftClient::new(channel(&cluster, leader, &stranger));
    let refused = cluster.block_on(raft.status(pb::StatusRequest::default()));
    let refused = refused.unwrap_err();
    assert!(refused.message().contains("is no member"), "{refused}");
    let node = cluster.status(leader % 3 + 1).unwrap().node.unwrap();
    let node = wire::id_from_bytes("node_id", &node.node_id).unwrap();
    let node = authority(&cluster).node(node).unwrap().credential;
    let mut raft = RaftClient::new(channel(&cluster, leader, &node));
    let (reader, writer) = (Role::Reader.into(), Role::Writer.into());
    let denied = cluster.block_on(async {
        let put = pb::PutEntryRequest {
            forwarded: reader,
            ..Default::default()
        };
        let register = pb::RegisterSessionRequest {
            forwarded: reader,
            ..Default::default()
        };
        let keep = pb::KeepAliveRequest {
            forwarded: reader,
            ..Default::default()
        };
        let skip = pb::SkipRequest {
            forwarded: writer,
            ..Default::default()
        };
        let transfer = pb::TransferLeadershipRequest {
            forwarded: writer,
            ..Default::default()
        };
        let leave = pb::LeaveRequest {
            forwarded: writer,
            ..Default::default()
        };
        [
            is_denied(&raft.put_entry(put).await),
            is_denied(&raft.register_session(register).await),
            is_denied(&raft.keep_alive(keep).await),
            is_denied(&raft.skip(skip).await),
            is_denied(&raft.transfer_leadership(transfer).await),
            is_denied(&raft.leave(leave).await),
        ]
    });
    assert_eq!(denied, [true; 6]);

    // A node that was off when a client was revoked may still forward what that client writes.
    let behind = leader % 3 + 1;
    let id = cluster.status(behind).unwrap().node.unwrap().node_id;
    let id = wire::id_from_bytes("node_id", &id).unwrap();
    let node = authority(&cluster).node(id).unwrap().credential;
    let put = || pb::PutEntryRequest {
        entry: "PUT a b".into(),
        forwarded: writer,
        ..Default::default()
    };
    let mut raft = RaftClient::new(channel(&cluster, leader, &node));
    let mut many = Calls::new(raft.clone());
    cluster.block_on(many.put_entry(put())).unwrap();
    cluster.kill(behind);
    let data = cluster.node(leader).data.display().to_string();
    let revoke = ["credentials", "revoke", "shop", "--credentials", &data];
    succeeds(&cluster, &revoke);
    let (alone, on_a_stream) =
        cluster.block_on(async { (raft.put_entry(put()).await, many.put_entry(put()).await) });
    for answer in [alone, on_a_stream] {
        let detail = detail_of(&answer.unwrap_err()).unwrap();
        assert_eq!(detail.kind(), ErrorKind::NotLeader);
    }
}

#[test]
fn the_log_says_who_gave_an_order() {
    let cluster = secure(3);
    let leader = cluster.wait_for_leader(&[1, 2, 3], None, SOON);
    let asked = leader % 3 + 1;
    let name = format!("n{asked}");
    let node = cluster.status(asked).unwrap().node.unwrap();
    let admin = credential(&authority(&cluster), Role::Admin);
    let mut raft = RaftClient::new(channel(&cluster, asked, &admin));
    let transfer = pb::TransferLeadershipRequest {
        to: node.node_id,
        ..pb::TransferLeadershipRequest::default()
    };
    cluster
        .block_on(raft.transfer_leadership(transfer))
        .unwrap();
    let logs = |number| cluster.log(number, Process::Raft);
    let order = format!("orders: transfer the leadership to {name} (");
    let lines = logs(asked);
    let line = lines.lines().find(|line| line.contains(&order)).unwrap();
    assert!(line.contains("[ORDER]: the client \"shop\" at "), "{line}");
    let outcome = format!("has ordered: {name} leads");
    assert!(lines.contains(&outcome), "{lines}");
    // The leader logs it, too. But a leader whose disk is slow may have handed over before, even to the node that was asked.
    let others = String::from_iter(cluster.numbers().filter(|it| *it != asked).map(logs));
    let has_led_before = others.contains(&format!("cannot serve as {name} can"));
    assert!(others.contains(&order) || has_led_before, "{others}");
}

#[test]
fn what_programs_on_the_machine_may_do_is_configured() {
    let mut cluster = Cluster::new(1);
    cluster.set("LEEKY_FOUND_ALONE", "true");
    cluster.set("LEEKY_LOCAL_ROLE", "reader");
    give(&cluster, 1, &Authority::make().unwrap());
    cluster.start_all();
    cluster.wait_for_voters(1, SOON);
    let data = cluster.node(1).data.display().to_string();
    let said = denied(&cluster, &["PUT", "a", "b"]);
    assert!(said.contains("you have the role reader"), "{said}");
    succeeds(&cluster, &["PUT", "a", "b", "--credentials", &data]);
    assert_eq!(succeeds(&cluster, &["GET", "a"]), "b");
    cluster.kill(1);
    cluster.set("LEEKY_LOCAL_ROLE", "none");
    cluster.start(1);
    let read = ["GET", "a"];
    let credentials = ["--credentials", &data];
    assert_eq!(succeeds(&cluster, &[&read[..], &credentials].concat()), "b");
    let said = denied(&cluster, &["GET", "a"]);
    assert!(said.contains("only with a credential"), "{said}");
}

/// Runs the command of the documentation, at the address of a node of this test.
#[test]
fn curl_can_use_a_credential() {
    let cluster = secure(3);
    let data = cluster.node(1).data.display().to_string();
    let create = ["credentials", "create", "shop", "--credentials", &data];
    succeeds(&cluster, &create);
    let guide = include_str!("../../../proto/HTTP.md");
    let mut lines = guide.lines();
    let command = lines.find(|line| line.starts_with("curl --cacert shop.pem"));
    let ip = cluster.node(1).ip.to_string();
    let command = command.unwrap().replace("10.0.0.1", &ip);
    let mut shell = Command::new("sh");
    shell.current_dir(cluster.folder()).args(["-c", &command]);
    let output = shell.output().unwrap();
    if output.status.code() == Some(127) {
        tests::skipped("curl is not installed");
        return;
    }
    assert!(output.status.success(), "{command}: {output:?}");
    assert_eq!(succeeds(&cluster, &["GET", "pizza"]), "cheddar");
}
