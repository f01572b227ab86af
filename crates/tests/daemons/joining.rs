//! Secure clusters that grow by join tokens. Nodes without the key of the authority get their certificates from others.

use std::net::UdpSocket;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use member_core::Seal;
use prost::Message as _;
use raft_client::Credentials;
use wire::raft::{JoinToken, NodeStatus};
use wire::tls::AUTHORITY_FILE;
use wire::tls::gossip::GossipKeys;
use wire::tls::newcomers::{FIRST_FILE, NODE_FILE, Secrets};

use crate::cluster::{Cluster, Process, program};
use crate::secure::{Load, run};

/// Everything that takes a moment on an idle machine is done within this on a busy one.
const SOON: Duration = Duration::from_secs(30);

/// How long certificates are good in the test that renews them all the time.
const LIFE: Duration = Duration::from_secs(6);

const TOKEN: &str = "LEEKY_JOIN_TOKEN";

/// `raft-client secure`, on the machine of the first node.
fn secure(cluster: &Cluster, words: &[&str]) -> Command {
    let mut command = Command::new(program("raft-client"));
    command
        .env("RAFT_ENDPOINTS", cluster.address(1).to_string())
        .args(["--timeout", "20s", "secure"])
        .args(words);
    command
}

/// Runs this as the user of the node.
fn succeeds(cluster: &Cluster, words: &[&str]) -> String {
    let mut command = secure(cluster, words);
    let data = &cluster.node(1).data;
    if data.join(AUTHORITY_FILE).exists() {
        command.env("RAFT_CREDENTIALS", data);
    }
    let output = command.output().unwrap();
    assert!(output.status.success(), "{words:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// The token in what `raft-client` has printed.
fn token(said: &str) -> String {
    let line = said.lines().last().unwrap();
    let token = line.strip_prefix("LEEKY_JOIN_TOKEN=");
    token.expect(said).to_owned()
}

/// A cluster whose first node was prepared with `secure init`. The others have the token that this has printed.
fn begun(nodes: usize, words: &[&str]) -> Cluster {
    let mut cluster = Cluster::new(nodes);
    let data = cluster.node(1).data.display().to_string();
    let said = succeeds(&cluster, &[&["init", "--data", &data], words].concat());
    for number in 2..=nodes {
        cluster.set_for(number, TOKEN, &token(&said));
    }
    // While a node is killed for a moment, no other one votes in its place.
    cluster.set("LEEKY_DEAD_SERVER_TIMEOUT", "600000");
    cluster.start_all();
    cluster
}

fn members(cluster: &Cluster) -> usize {
    let nodes = cluster.status(1).map(|status| status.nodes);
    let nodes = nodes.into_iter().flatten();
    nodes.filter(|node| node.standing != "none").count()
}

fn wait_for_members(cluster: &Cluster, wanted: usize) {
    cluster.eventually("all nodes are members", SOON, |cluster| {
        (members(cluster) == wanted).then_some(())
    });
}

#[test]
fn a_first_token_that_cannot_be_read_is_reported_and_read_later() {
    let mut cluster = Cluster::new(2);
    let data = cluster.node(1).data.clone();
    let said = succeeds(&cluster, &["init", "--data", data.to_str().unwrap()]);
    cluster.set_for(2, TOKEN, &token(&said));
    let (file, kept) = (data.join(FIRST_FILE), cluster.folder().join("kept"));
    std::fs::rename(&file, &kept).unwrap();
    // Not even root can read a folder as a file.
    std::os::unix::fs::symlink(".", &file).unwrap();
    cluster.start_all();
    let has_alarm =
        |cluster: &Cluster| Some(cluster.status(1)?.alarms.concat().contains(FIRST_FILE));
    cluster.eventually("an alarm", SOON, |it| has_alarm(it)?.then_some(()));
    std::fs::rename(&kept, &file).unwrap();
    wait_for_members(&cluster, 2);
    assert_eq!(has_alarm(&cluster), Some(false));
}

#[test]
fn a_new_node_with_a_wrong_clock_is_not_told_to_begin_a_cluster() {
    let mut cluster = begun(1, &[]);
    cluster.wait_for_voters(1, SOON);
    let said = succeeds(&cluster, &["token"]);
    let clock = tests::compile_for_preload("daemons/fast_clock.c", &cluster.folder());
    let new = cluster.add();
    cluster.set_for(new, TOKEN, &token(&said));
    cluster.set_for(new, "LD_PRELOAD", clock.to_str().unwrap());
    cluster.start(new);
    // Each attempt names another time. Advice would come with the tenth.
    let mut attempts = Vec::new();
    cluster.eventually("eleven attempts", 2 * SOON, |cluster| {
        let reason = cluster.status(new)?.not_serving;
        attempts.extend(reason.contains("Compare the clocks").then_some(reason));
        attempts.dedup();
        (attempts.len() > 10).then_some(())
    });
    assert!(!attempts.concat().contains("secure init"), "{attempts:?}");
}

#[test]
fn a_token_that_has_ended_in_an_idle_cluster_does_not_come_back() {
    let mut cluster = Cluster::new(1);
    let data = cluster.node(1).data.clone();
    succeeds(&cluster, &["init", "--data", data.to_str().unwrap()]);
    let file = data.join(FIRST_FILE);
    let mut token = JoinToken::decode(&*std::fs::read(&file).unwrap()).unwrap();
    token.ends_ms = 5_000;
    std::fs::write(&file, token.encode_to_vec()).unwrap();
    cluster.start_all();
    cluster.wait_for_voters(1, SOON);
    let ended = |it: &Cluster| succeeds(it, &["tokens"]).find("has ended");
    cluster.eventually("it ends", SOON, ended);
    cluster.eventually("all entries are committed", SOON, |it| {
        it.status(1).filter(|it| it.commit_index == it.last_index)
    });
    cluster.kill(1);
    cluster.start(1);
    cluster.wait_for_leader(&[1], None, SOON);
    assert!(ended(&cluster).is_some());
}

/// Rule: old nodes after a recovery. Without a certificate, the new cluster could not tell old nodes that it exists.
#[test]
fn a_node_that_has_never_voted_needs_the_authority_for_a_recovery() {
    let mut cluster = begun(2, &[]);
    cluster.eventually("node 2 has the log", SOON, |cluster| {
        let (leader, learner) = (cluster.status(1)?, cluster.status(2)?);
        (learner.commit_index > 0 && learner.commit_index == leader.last_index).then_some(())
    });
    cluster.kill(1);
    let (data, endpoint) = (cluster.data(2), cluster.address(2).to_string());
    let recover = |cluster: &Cluster, words: &[&str]| {
        let global = [
            "--endpoints",
            &endpoint,
            "--timeout",
            "20s",
            "recover",
            "--yes",
        ];
        let output = run(cluster, &[&global, words].concat());
        (
            output.status.success(),
            String::from_utf8(output.stderr).unwrap(),
        )
    };
    let running = recover(&cluster, &[]);
    cluster.kill(2);
    let stopped = recover(&cluster, &["--data", data.to_str().unwrap()]);
    for (has_begun, said) in [running, stopped] {
        assert!(
            !has_begun && said.contains("authority.pem is missing, so this node cannot"),
            "{said}"
        );
    }
    std::fs::copy(
        cluster.data(1).join(AUTHORITY_FILE),
        data.join(AUTHORITY_FILE),
    )
    .unwrap();
    let (has_begun, said) = recover(&cluster, &["--data", data.to_str().unwrap()]);
    assert!(has_begun, "{said}");
}

#[test]
fn new_nodes_join_with_a_token() {
    let mut cluster = begun(3, &[]);
    cluster.wait_for_voters(3, SOON);
    let has = |cluster: &Cluster, number, file| cluster.node(number).data.join(file).exists();
    for number in cluster.numbers() {
        cluster.eventually("each voter has the key of the authority", SOON, |cluster| {
            has(cluster, number, AUTHORITY_FILE).then_some(())
        });
    }
    let by_anybody = secure(&cluster, &["token"]).output().unwrap();
    let said = String::from_utf8(by_anybody.stderr).unwrap();
    assert!(said.contains("No token was made"), "{said}");
    // So the first node is not needed any more.
    let said = succeeds(&cluster, &["token", "--uses", "1"]);
    cluster.kill(1);
    cluster.wait_for_leader(&[2, 3], None, SOON);
    let last = cluster.add();
    let introducers = cluster.node(2).ip.to_string();
    cluster.set("LEEKY_INTRODUCERS", &introducers);
    cluster.set_for(last, TOKEN, &token(&said));
    cluster.start(last);
    let serves = |cluster: &Cluster| cluster.query(last, "GET a", false).ok().map(drop);
    cluster.eventually("it is taken in", SOON, serves);
    cluster.start(1);
    wait_for_members(&cluster, 4);
    assert!(has(&cluster, last, NODE_FILE) && !has(&cluster, last, AUTHORITY_FILE));

    let other = cluster.folder().join("other");
    let foreign = succeeds(&cluster, &["init", "--data", other.to_str().unwrap()]);
    let newcomer = cluster.add();
    let refuses = |cluster: &mut Cluster, number, token: &str, why: &str| {
        cluster.kill(number);
        cluster.set_for(number, TOKEN, token);
        cluster.start(number);
        cluster.eventually(why, SOON, |cluster| {
            let alarms = cluster.status(number)?.alarms;
            alarms.iter().any(|alarm| alarm.contains(why)).then_some(())
        });
    };
    refuses(
        &mut cluster,
        newcomer,
        &token(&foreign),
        "another authority",
    );
    refuses(&mut cluster, newcomer, &token(&said), "used up: n4 joined");
    let known = succeeds(&cluster, &["tokens"]);
    let line = known
        .lines()
        .find(|line| line.ends_with("used 1 of 1 times: n4"));
    let name = line.expect(&known).split(' ').next().unwrap();
    assert!(said.contains(name), "{said}");
    let revoked = succeeds(&cluster, &["revoke-token", name]);
    assert!(revoked.contains(&format!("Revoked {name}")), "{revoked}");
    refuses(&mut cluster, newcomer, &token(&said), "was revoked");
    // It takes another id, and needs no token for that.
    let id = |cluster: &Cluster| cluster.status(last)?.node.map(|node| node.node_id);
    let before = id(&cluster).unwrap();
    cluster.set_for(last, "LEEKY_LEAVE_ON_TERMINATE", "true");
    cluster.set_for(last, TOKEN, "");
    cluster.kill(last);
    cluster.start(last);
    cluster.eventually("it serves", SOON, serves);
    cluster.terminate(last, Process::Raft, SOON);
    cluster.kill(last);
    cluster.start(last);
    cluster.eventually("it joins as another one", SOON, |cluster| {
        serves(cluster)?;
        (id(cluster)? != before).then_some(())
    });

    // Whoever has stolen a token cannot take the place of a node that is switched off.
    cluster.kill(2);
    std::fs::remove_dir_all(cluster.node(2).data.join("secure")).unwrap();
    let standing = succeeds(&cluster, &["token", "--standing"]);
    cluster.set("LEEKY_INTRODUCERS", &cluster.node(3).ip.to_string());
    refuses(&mut cluster, 2, &token(&standing), "is known here");

    // The others take another key for gossip while a node is no member. That node may be stolen, so now it needs a token.
    cluster.terminate(last, Process::Raft, SOON);
    cluster.kill(last);
    change_gossip_key(&cluster, &[1, 3], 1);
    cluster.start(last);
    cluster.eventually("it says what it needs", 2 * SOON, |cluster| {
        let mut alarms = cluster.status(last)?.alarms.into_iter();
        let says = alarms.any(|alarm| alarm.contains("another key for gossip"));
        says.then_some(())
    });
    cluster.kill(last);
    cluster.set_for(last, TOKEN, &token(&standing));
    cluster.start(last);
    cluster.eventually("it is taken in", SOON, serves);
}

#[test]
fn a_new_node_names_the_node_that_it_misses_and_not_only_another_new_one() {
    let mut cluster = Cluster::new(3);
    let data = cluster.node(1).data.display().to_string();
    let said = succeeds(&cluster, &["init", "--data", &data]);
    let all = Vec::from_iter(cluster.numbers().map(|it| cluster.node(it).ip.to_string()));
    cluster.set("LEEKY_INTRODUCERS", &all.join(","));
    for number in [2, 3] {
        cluster.set_for(number, TOKEN, &token(&said));
        cluster.start(number);
    }
    let alarm = cluster.eventually("it gives advice", 2 * SOON, |cluster| {
        let mut alarms = cluster.status(2)?.alarms.into_iter();
        alarms.find(|it| it.contains("begin a new one"))
    });
    for number in [1, 3] {
        let address = cluster.address(number).to_string();
        assert!(alarm.contains(&address), "{alarm}");
    }
    let log = cluster.log(2, Process::Raft);
    let first = log.lines().find(|it| it.contains("this node is new"));
    assert!(!first.unwrap().contains("begin a new one"), "{log}");
    // Nodes that start together wait for each other, so that is no warning.
    assert!(first.unwrap().contains("INFO"), "{log}");
}

/// How long the certificate is still good that others have signed for this node.
fn left(data: &Path) -> Duration {
    let Ok(Some(Secrets::Node(file))) = Secrets::read(data, "") else {
        panic!("it has none")
    };
    file.identity().unwrap().left()
}

#[test]
fn certificates_end_all_the_time_and_no_call_fails() {
    let life = format!("{}s", LIFE.as_secs());
    let mut cluster = begun(4, &["--standing", "--certificate-life", &life]);
    cluster.wait_for_voters(3, SOON);
    wait_for_members(&cluster, 4);
    let load = Load::begin(&cluster, Credentials::read(&cluster.node(1).data).unwrap());
    let learner = learner(&cluster);
    let data = cluster.node(learner).data.clone();
    let renewals = |cluster: &Cluster, count| {
        for _ in 0..count {
            let present = || std::fs::read(data.join(NODE_FILE)).unwrap();
            let before = present();
            cluster.eventually("its certificate is renewed", SOON, |_| {
                (present() != before).then_some(())
            });
        }
    };
    // Connections of the first certificates would be cut off meanwhile. Their streams were closed before.
    renewals(&cluster, 4);
    for number in cluster.numbers() {
        let log = cluster.log(number, Process::Raft);
        let cut_off = log
            .lines()
            .find(|line| line.contains("stream") && line.contains("ended: "));
        assert_eq!(cut_off, None);
    }
    for number in cluster.numbers() {
        cluster.kill(number);
        cluster.start(number);
        cluster.wait_for_voters(3, SOON);
    }
    renewals(&cluster, 1);
    let done = load.end(&cluster).to_string();
    // All nodes were switched off for so long that no certificate is good any more. The one that made the authority is lost.
    let said = succeeds(&cluster, &["token"]);
    cluster.kill_all();
    std::fs::remove_dir_all(&cluster.node(1).data).unwrap();
    cluster.eventually("it has ended", SOON, |_| {
        left(&data).is_zero().then_some(())
    });
    cluster.start(learner);
    cluster.eventually("alone, it says so", 2 * SOON, |cluster| {
        let mut alarms = cluster.status(learner)?.alarms.into_iter();
        alarms.find(|it| it.contains("a certificate that has ended"))
    });
    cluster.kill(learner);
    let newcomer = cluster.add();
    cluster.set_for(newcomer, TOKEN, &token(&said));
    let voter = (2..newcomer).find(|number| *number != learner).unwrap();
    let introducer = cluster.node(voter).ip.to_string();
    cluster.set("LEEKY_INTRODUCERS", &introducer);
    (2..=newcomer).for_each(|number| cluster.start(number));
    cluster.eventually("the learner serves again", SOON, |cluster| {
        let counted = cluster.query(learner, "GET counter", false).ok()?;
        (counted.data == done).then_some(())
    });
    let data = cluster.node(voter).data.display().to_string();
    let create = ["credentials", "create", "shop", "--credentials", &data];
    let created = run(&cluster, &create);
    assert!(created.status.success(), "{created:?}");
    let endpoint = cluster.address(newcomer).to_string();
    let read = ["GET", "counter", "--credentials", "shop.pem", "--endpoints"];
    cluster.eventually("a new node serves a new client", SOON, |cluster| {
        let counted = run(cluster, &[&read[..], &[&endpoint]].concat());
        (counted.stdout == done.as_bytes()).then_some(())
    });
}

/// The only node that has not got the key of the authority.
fn learner(cluster: &Cluster) -> usize {
    cluster.eventually("one node cannot sign its own", SOON, |cluster| {
        let lacks_key = |number: &usize| !cluster.node(*number).data.join(AUTHORITY_FILE).exists();
        let without: Vec<_> = cluster.numbers().filter(lacks_key).collect();
        (without.len() == 1).then(|| without[0])
    })
}

/// The keys with which this node seals its gossip.
fn gossip_keys(cluster: &Cluster, number: usize) -> GossipKeys {
    let secrets = Secrets::read(&cluster.node(number).data, "");
    secrets.unwrap().unwrap().gossip_keys().clone()
}

/// Orders another key of gossip, and waits until these nodes accept only that.
fn change_gossip_key(cluster: &Cluster, numbers: &[usize], orders: usize) {
    let old = gossip_keys(cluster, 1);
    for _ in 0..orders {
        succeeds(cluster, &["new-gossip-key"]);
    }
    cluster.eventually("they have only the new key", 2 * SOON, |cluster| {
        let new = gossip_keys(cluster, 1);
        let is_new = new.len() == 1 && new != old;
        let have_all = |number: &usize| gossip_keys(cluster, *number) == new;
        (is_new && numbers.iter().all(have_all)).then_some(())
    });
    let forged = Seal::new(&old, true).write(vec![0; 99], [7; 24]);
    for number in numbers {
        let refusals = |cluster: &Cluster| {
            let log = cluster.log(*number, Process::Member);
            log.matches("not sealed with the key of this cluster")
                .count()
        };
        let before = refusals(cluster);
        let ip = cluster.node(*number).ip;
        let socket = UdpSocket::bind((ip, 0)).unwrap();
        cluster.eventually("the old key is good for nothing", SOON, |cluster| {
            socket.send_to(&forged, (ip, 6000)).unwrap();
            (refusals(cluster) > before).then_some(())
        });
    }
}

/// Rule: another gossip key. First all nodes are there. Then a voter and a learner are away while the key changes twice, and all
/// nodes get other addresses. So gossip does not show the two where the others are.
#[test]
fn another_gossip_key_reaches_all_nodes_and_no_call_fails() {
    let mut cluster = begun(4, &[]);
    cluster.wait_for_voters(3, SOON);
    wait_for_members(&cluster, 4);
    let learner = learner(&cluster);
    let load = Load::begin(&cluster, Credentials::read(&cluster.node(1).data).unwrap());
    load.goes_on(&cluster);
    change_gossip_key(&cluster, &[1, 2, 3, 4], 1);
    load.goes_on(&cluster);
    let done = load.end(&cluster).to_string();
    for number in cluster.numbers() {
        let log = cluster.log(number, Process::Member);
        assert!(!log.contains("[FAILURE]"), "one was taken for dead: {log}");
    }

    let mut others = [2, 3, 4].into_iter().filter(|number| *number != learner);
    let (stays, voter) = (others.next().unwrap(), others.next().unwrap());
    cluster.kill(learner);
    cluster.kill(voter);
    let moves = |cluster: &mut Cluster, number: usize| {
        cluster.kill(number);
        cluster.move_to(number, 100 + number as u8);
        cluster.start(number);
    };
    for number in [1, stays] {
        moves(&mut cluster, number);
        cluster.eventually("a leader serves", SOON, |cluster| {
            cluster.query(number, "GET counter", false).ok()
        });
    }
    change_gossip_key(&cluster, &[1, stays], 2);
    for number in [learner, voter] {
        moves(&mut cluster, number);
    }
    for number in cluster.numbers() {
        cluster.eventually("all nodes see each other", 2 * SOON, |cluster| {
            let nodes = cluster.status(number)?.nodes.into_iter();
            let is_there = |node: &NodeStatus| node.standing != "none" && node.health == "alive";
            let counted = cluster.query(number, "GET counter", false).ok()?;
            (nodes.filter(is_there).count() == 4 && counted.data == done).then_some(())
        });
    }

    // Only the learner can take the place of a voter, as soon as it has kept up for long enough.
    let leader = cluster.wait_for_leader(&[1, stays, voter], None, SOON);
    let leaves = if leader == voter { stays } else { voter };
    let name = cluster.node(leaves).name.clone();
    let data = cluster.node(1).data.display().to_string();
    let leave = ["leave", &name, "--credentials", &data];
    let said = cluster.eventually("a voter leaves", 2 * SOON, |cluster| {
        let left = run(cluster, &leave);
        let said = String::from_utf8(left.stdout).unwrap();
        left.status.success().then_some(said)
    });
    assert!(said.contains("the key of the whole cluster"), "{said}");
}
