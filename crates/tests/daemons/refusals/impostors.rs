//! What a stranger achieves who speaks in the name of a node, or invents nodes: nothing (rules: asked back; asked before
//! taken in).

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};

use bytes::Bytes;
use member_core::{Body as News, Header, Incarnation, Liveness, Metadata, Packet, Record, Update};
use wire::raft::peer_client::PeerClient;
use wire::raft::peer_message::Body;
use wire::raft::{self as pb, Position};

use super::hostile::{Lane, stream};
use super::writer::{SOON, all_live};
use crate::cluster::Cluster;
use crate::cluster_more::impostor::Impostor;

/// The ids of all nodes, in the order of their numbers.
fn ids(cluster: &Cluster) -> Vec<Bytes> {
    let id = |number| Some(cluster.status(number)?.node?.node_id);
    let ids = cluster.numbers();
    ids.map(|number| cluster.eventually("its id", SOON, |_| id(number)))
        .collect()
}

#[test]
fn what_is_said_in_the_name_of_another_counts_for_nothing() {
    let mut cluster = Cluster::started(3, 3);
    let index = cluster.put(1, "PUT precious value").unwrap().index;
    cluster.wait_for_applied(&[1, 2, 3], index, SOON);
    let ids = ids(&cluster);
    let status = cluster.status(1).unwrap();
    // A leader of a later term, which nobody has elected.
    let append = pb::AppendEntries {
        term: status.term + 1,
        previous: Some(Position {
            index: status.last_index,
            term: status.term,
        }),
        entries: Vec::new(),
        commit_index: u64::MAX,
        receipts: None,
    };
    for number in cluster.numbers() {
        for other in cluster.numbers().filter(|other| *other != number) {
            let hello = pb::Hello {
                cluster_id: status.cluster_id.clone(),
                from: ids[other - 1].clone(),
                to: ids[number - 1].clone(),
                boot: 1000,
                term: status.term + 1000,
                durable_index: status.last_index,
                ..pb::Hello::default()
            };
            for (lane, word) in [(Lane::Small, 0), (Lane::Bulk, 7)] {
                let hello = pb::Hello {
                    word,
                    ..hello.clone()
                };
                let append = pb::PeerMessage {
                    body: Some(Body::AppendEntries(append.clone())),
                };
                let refused = stream(&cluster, number, lane, hello, vec![append]).unwrap_err();
                let code = refused.code();
                assert_eq!(code, tonic::Code::Unauthenticated, "{refused}");
            }
            let mut peer = PeerClient::new(cluster.channel(number));
            let stop = pb::StopRequest {
                cluster_id: status.cluster_id.clone(),
                node_id: ids[number - 1].clone(),
                from: ids[other - 1].clone(),
                boot: 1,
                grace_ms: 10_000,
                word: 0,
            };
            cluster.block_on(peer.stop(stop)).unwrap_err();
        }
    }
    // All of them connect anew, and are the nodes that they were.
    for number in cluster.numbers() {
        cluster.kill(number);
        cluster.start(number);
    }
    cluster.wait_for_voters(3, SOON);
    assert_eq!(self::ids(&cluster), ids);
    for number in cluster.numbers() {
        let read = cluster.eventually("a read", SOON, |cluster| {
            cluster.query(number, "GET precious", false).ok()
        });
        assert_eq!(read.data, "value");
        let now = cluster.status(number).unwrap();
        assert!(now.term < status.term + 1000, "node {number}");
        assert_eq!(now.alarms, Vec::<String>::new(), "node {number}");
    }
    all_live(&mut cluster);
}

/// Rule: word of one peer. One of three has gone wrong, and tells whoever speaks to it to take a new id or to stay out. It
/// names no voters, as if its program were older. The two others start again, elect a leader, serve, and say who refuses them.
#[test]
fn one_node_that_went_wrong_retires_nobody() {
    for order in ["take-a-new-id", "stay-out"] {
        let mut cluster = Cluster::started(3, 3);
        let index = cluster.put(1, "PUT precious value").unwrap().index;
        cluster.wait_for_applied(&[1, 2, 3], index, SOON);
        let ids = ids(&cluster);
        let wrong = Impostor::refusing(&mut cluster, 3, order);
        for number in [1, 2] {
            cluster.kill(number);
        }
        for number in [1, 2] {
            cluster.start(number);
        }
        cluster.eventually("a write without node 3", SOON, |cluster| {
            cluster.put(1, "PUT precious again").ok()
        });
        let says_who = |cluster: &Cluster| {
            let alarms = [1, 2].map(|number| cluster.status(number).map(|status| status.alarms));
            let mut alarms = alarms.into_iter().flatten().flatten();
            alarms.any(|alarm| alarm.starts_with("n3 will not work with this node"))
        };
        cluster.eventually("they say who refuses them", SOON, |cluster| {
            says_who(cluster).then_some(())
        });
        drop(wrong);
        cluster.start(3);
        cluster.wait_for_voters(3, SOON);
        assert_eq!(self::ids(&cluster), ids, "{order}");
        cluster.eventually("nobody refuses them", SOON, |cluster| {
            (!says_who(cluster)).then_some(())
        });
        all_live(&mut cluster);
    }
}

/// Packets of gossip with nodes that do not exist, and how many nodes each of them has.
const PACKETS: u64 = 100;
const GHOSTS: u64 = 8;

/// A packet that says of so many nodes that they live, and belong to the cluster.
fn ghosts(cluster: &Cluster, cluster_id: u128, first: u64) -> Vec<u8> {
    let incarnation = Incarnation::from_wire(1 << 32).unwrap();
    let cluster_id = Some(member_core::ClusterId(cluster_id));
    let [a, b, c, _] = cluster.node(1).ip.octets();
    let nobody = Ipv4Addr::new(a, b, c, 200);
    let ghost = |number: u64| Update {
        record: Record {
            node_id: member_core::NodeId(u128::from(number) << 64 | 666),
            incarnation,
            state: Liveness::Alive,
            metadata: Metadata {
                boot_nonce: 1,
                address: SocketAddr::from((nobody, 6000)),
                raft_port: 6004,
                raft_announced: true,
                name: "ghost".to_owned(),
                cluster_id,
            },
        },
        accusers: BTreeSet::new(),
    };
    let packet = Packet {
        header: Header {
            sender: member_core::NodeId(666),
            incarnation,
            boot_nonce: 1,
            cluster_id,
            target: None,
            view_hash: 0,
        },
        body: News::Delta,
        updates: (first..first + GHOSTS).map(ghost).collect(),
    };
    packet.encode().unwrap()
}

#[test]
fn ghosts_are_not_taken_in_and_disturb_nobody() {
    let mut cluster = Cluster::started(3, 3);
    let status = cluster.status(1).unwrap();
    let cluster_id = wire::id_from_bytes("cluster_id", &status.cluster_id).unwrap();
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    for packet in 0..PACKETS {
        let bytes = ghosts(&cluster, cluster_id, 1 + packet * GHOSTS);
        for number in cluster.numbers() {
            let place = (cluster.node(number).ip, 6000);
            socket.send_to(&bytes, place).unwrap();
        }
    }
    let leader = cluster.wait_for_leader(&[1, 2, 3], None, SOON);
    cluster.eventually("the leader hears of ghosts", SOON, |cluster| {
        (cluster.status(leader)?.nodes.len() > 100).then_some(())
    });
    // Nobody waits behind them.
    let newcomer = cluster.add();
    cluster.start(newcomer);
    let members = cluster.eventually("the newcomer is taken in", SOON, |cluster| {
        let nodes = cluster.status(leader)?.nodes;
        let members = nodes.iter().filter(|node| node.standing != "none");
        let names = members.filter_map(|node| Some(node.node.as_ref()?.name.clone()));
        let names: Vec<String> = names.collect();
        let name = &cluster.node(newcomer).name;
        names.contains(name).then_some(names)
    });
    assert_eq!(members.len(), 4, "{members:?}");
    let index = cluster.put(leader, "PUT a b").unwrap().index;
    cluster.wait_for_applied(&[1, 2, 3, newcomer], index, SOON);
    all_live(&mut cluster);
}
