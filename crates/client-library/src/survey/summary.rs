//! Joins the answers of all nodes into what `raft-client status` shows.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use bytes::Bytes;
use serde::Serialize;
use wire::raft::{NodeReference, NodeStatus, StatusReply};
use wire::tls::SPEAKS_PLAIN_TEXT;

use super::{Answers, leader_of, status_in};
use crate::basics::{hex, printable};
use crate::failure::CallFailure;
use crate::names::address_of;
use crate::verdict::{ClusterHealth, Seen, State, Trouble, best_view, judge, nodes_in};

/// One row of the status table. It shows the node's own answer, if it answered.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct NodeRow {
    /// The node's name; empty when no node knows it.
    pub node: String,
    /// The node's id in hexadecimal; empty when no node knows it.
    pub node_id: String,
    /// The address at which the node was asked.
    pub address: String,
    /// Whether the node answered. Otherwise the fields below come from other nodes, or are zero.
    pub answered: bool,
    /// Follower, candidate or leader; or what a node without a cluster waits for.
    pub role: String,
    /// Its current term.
    pub term: u64,
    /// The name of the leader that the node follows; empty: none.
    pub leader: String,
    /// The last index of the node's log; if the node did not answer, the last index that the leader knows of.
    pub last: u64,
    /// Its commit index.
    pub commit: u64,
    /// The index up to which its state machine has applied.
    pub applied: u64,
    /// The size of the node's log on disk.
    pub log_bytes: u64,
    /// MaxLogBytes of the node; 0: unknown.
    pub max_log_bytes: u64,
    /// Voter, learner or none, according to the leader.
    pub standing: String,
    /// The node's health in the member map, and why the node did not answer.
    pub health: String,
}

/// Everything that a survey found.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Survey {
    /// The cluster's id in hexadecimal; empty: no node has a cluster yet.
    pub cluster_id: String,
    /// The name of the leader with the highest term; empty: none.
    pub leader: String,
    /// The log format that a program must be able to read. Above 1, programs that read only older formats cannot be
    /// used again.
    pub log_format: u32,
    /// The version of the state machine that is in force; 0: only older nodes answered.
    pub machine_version: u32,
    /// The leader's term.
    pub term: u64,
    /// How long the leader has led.
    pub leader_for_ms: u64,
    /// If the cluster began by a recovery and a node that did it answered: what was recovered. Otherwise empty.
    pub recovered: String,
    /// Whoever reaches a node that answered may do everything.
    pub is_open: bool,
    /// One row per node, by address.
    pub nodes: Vec<NodeRow>,
    /// Problems that a person should look at, each with the node that reports it.
    pub alarms: Vec<String>,
    /// The state of the cluster, in a word and a few numbers.
    pub verdict: ClusterHealth,
}

impl Survey {
    /// What a survey finds if only this node answers.
    pub fn of_one(answer: StatusReply) -> Survey {
        let address = answer.node.as_ref().map(|node| printable(&node.address));
        let mut survey = Survey::of_all(vec![answer]);
        // It may not know its own address yet.
        for row in survey.nodes.iter_mut().filter(|row| row.answered) {
            row.address = address.clone().unwrap_or_default();
        }
        survey
    }

    /// What a survey finds if these nodes answer, each at the address that it names as its own.
    pub fn of_all(answers: Vec<StatusReply>) -> Survey {
        let nowhere = SocketAddr::from(([0; 4], 0));
        let address = |answer: &StatusReply| answer.node.as_ref().and_then(address_of);
        let with_address = |answer| (address(&answer).unwrap_or(nowhere), answer);
        summary(&Answers {
            answers: answers.into_iter().map(with_address).collect(),
            ..Answers::default()
        })
    }
}

/// Combines the answers of all nodes into what `raft-client status` shows: facts about the cluster, a row for each node, the
/// health of the cluster, and the alarms. Where the nodes disagree, one answer is believed, the `view`: the leader's if possible.
pub(super) fn summary(found: &Answers) -> Survey {
    let answers: Vec<&StatusReply> = found.all().collect();
    let view = best_view(found.all());
    // What this client has observed itself: addresses that refused the connection, and voters that append no entries.
    let seen_by_client = Seen {
        refused: found.refused(),
        idle: found.idle.clone(),
    };
    let mut verdict = judge(&answers, &seen_by_client);
    // A new node that waits for its certificate cannot answer over TLS, and no other node knows of it yet.
    let known: BTreeSet<_> = nodes_in(answers.iter().copied())
        .filter_map(address_of)
        .collect();
    for (address, failure) in &found.unanswered {
        if !known.contains(address) && failure.reason().contains(SPEAKS_PLAIN_TEXT) {
            verdict.state = verdict.state.max(State::Look);
            verdict.troubles.push(Trouble {
                what: format!("the node at {address} has no certificate"),
                advice: "read its log. If it is new, it needs a valid LEEKY_JOIN_TOKEN, and must reach the other nodes".to_owned(),
            });
        }
    }
    let in_cluster = found.all().find(|it| !it.cluster_id.is_empty());
    // If the cluster was created by a disaster recovery, a node has a note about that.
    let recovered = found.all().find(|it| !it.recovered.is_empty());
    let formats = found.all().map(|answer| answer.log_format);
    let versions = found.all().map(|answer| answer.machine_version);
    Survey {
        cluster_id: in_cluster.map_or(String::new(), |it| hex(&it.cluster_id)),
        leader: name_of(leader_of(found)),
        // A lagging node may still report an older format or version, so take the highest. Old daemons send 0 for format 1.
        log_format: formats.max().unwrap_or_default().max(1),
        machine_version: versions.max().unwrap_or_default(),
        term: view.map_or(0, |view| view.term),
        leader_for_ms: view.map_or(0, |view| view.leader_for_ms),
        recovered: recovered.map_or(String::new(), |it| printable(&it.recovered)),
        // A node accepts anybody, without authentication.
        is_open: found.all().any(|answer| answer.is_open),
        nodes: rows(found, view),
        alarms: alarms(found, &verdict),
        verdict,
    }
}

/// Builds the rows of the table of `raft-client status`, sorted by address. `found` has the status answers of the nodes, and the
/// failures of the addresses that did not answer. `view` is the answer that is trusted for facts about other nodes, usually the
/// leader's.
fn rows(found: &Answers, view: Option<&StatusReply>) -> Vec<NodeRow> {
    let mut rows: BTreeMap<Bytes, NodeRow> = BTreeMap::new();
    // The nodes that have answered.
    for (address, answer) in &found.answers {
        let Some(node) = &answer.node else { continue };
        rows.insert(node.node_id.clone(), own_row(*address, node, answer, view));
    }
    // The nodes that only others have named.
    for (node_id, node) in found.known_nodes() {
        rows.entry(node_id)
            .or_insert_with(|| absent_row(&node, view, found));
    }
    let mut rows: Vec<NodeRow> = rows.into_values().collect();
    // The addresses that gave no answer, and at which no node is known.
    let shown: BTreeSet<String> = rows.iter().map(|row| row.address.clone()).collect();
    for (address, failure) in &found.unanswered {
        if !shown.contains(&address.to_string()) {
            rows.push(NodeRow {
                address: address.to_string(),
                health: failure.reason(),
                ..NodeRow::default()
            });
        }
    }
    rows.sort_by_key(|row| (row.address.parse::<SocketAddr>().ok(), row.node.clone()));
    rows
}

/// The endpoints at which there is no node, and all troubles of the verdict, each once.
fn alarms(found: &Answers, verdict: &ClusterHealth) -> Vec<String> {
    let unresolved = found.unresolved.iter();
    let unresolved = unresolved.map(|endpoint| format!("no node at {endpoint}"));
    let troubles = verdict.troubles.iter().map(ToString::to_string);
    let mut seen = BTreeSet::new();
    let all = unresolved.chain(troubles);
    all.filter(|alarm| seen.insert(alarm.clone())).collect()
}

/// Builds the row of `raft-client status` for a node that gave this `answer` at `address`. The node's membership (`standing`:
/// voter or learner) and its gossip health come from `view`, which is usually the leader's answer. If `view` does not know the
/// node, they come from the node's own answer, like all other fields.
fn own_row(
    address: SocketAddr,
    node: &NodeReference,
    answer: &StatusReply,
    view: Option<&StatusReply>,
) -> NodeRow {
    let status = status_in(view, &node.node_id).filter(|status| !status.standing.is_empty());
    let status = status.or_else(|| status_in(Some(answer), &node.node_id));
    let health = status.map_or("", |status| &status.health);
    // A node without a cluster has no role. It says instead what it waits for.
    let role = match answer.founding.as_str() {
        "" => answer.role.as_str(),
        founding => founding,
    };
    NodeRow {
        node: printable(&node.name),
        node_id: hex(&node.node_id),
        // A node may not know its own address yet.
        address: match node.address.as_str() {
            "" => address.to_string(),
            own => printable(own),
        },
        answered: true,
        role: printable(role),
        term: answer.term,
        leader: name_of(answer.leader.as_ref()),
        last: answer.last_index,
        commit: answer.commit_index,
        applied: answer.applied_index,
        log_bytes: answer.log_bytes,
        max_log_bytes: answer.max_log_bytes,
        standing: status.map_or(String::new(), |status| printable(&status.standing)),
        // The node has answered, so it is alive even if gossip says nothing about it.
        health: printable(if health.is_empty() { "alive" } else { health }),
    }
}

fn name_of(node: Option<&NodeReference>) -> String {
    node.map_or(String::new(), |node| printable(&node.name))
}

/// Builds the row of `raft-client status` for a node that other nodes know, but that did not answer. The row says why there was
/// no answer, and what `view` knows about the node. `view` is the most trusted status answer, usually the leader's.
fn absent_row(node: &NodeReference, view: Option<&StatusReply>, found: &Answers) -> NodeRow {
    let address = address_of(node);
    let failure = address.and_then(|address| found.unanswered.get(&address));
    let mut answering_addresses = found.answers.iter().map(|(address, _)| Some(*address));
    let reason = match failure {
        // A table only has room for the first sentence.
        Some(failure) => failure.reason().split(". ").take(1).collect(),
        None if answering_addresses.any(|other| other == address) => {
            "another node is at its address".to_owned()
        }
        // Nobody has asked it.
        None => String::new(),
    };
    let mut row = NodeRow {
        node: printable(&node.name),
        node_id: hex(&node.node_id),
        address: printable(&node.address),
        health: reason,
        ..NodeRow::default()
    };
    let Some((view, status)) = view.zip(status_in(view, &node.node_id)) else {
        return row;
    };
    // The health column shows the gossip health, and then the reason why the node did not answer.
    let health = [printable(&status.health), row.health];
    let health = health.into_iter().filter(|part| !part.is_empty());
    row.health = health.collect::<Vec<_>>().join(", ");
    // `standing` is voter, learner or none. The match index stands in for the node's last log index.
    (row.standing, row.last) = (printable(&status.standing), status.match_index);
    // A node that denied access, for example because this client has no certificate, does run. So its role and indexes are
    // estimated from `view`.
    if failure.is_some_and(CallFailure::is_denial) {
        estimate_role_and_indexes(&mut row, node, view, status);
    }
    row
}

/// Fills in the `row` of a running `node` that gave no status, from the answer `view` of another node. `status` is what `view` says
/// about the node.
fn estimate_role_and_indexes(
    row: &mut NodeRow,
    node: &NodeReference,
    view: &StatusReply,
    status: &NodeStatus,
) {
    let leader = view.leader.as_ref();
    row.role = match leader {
        Some(leader) if leader.node_id == node.node_id => "leader".to_owned(),
        Some(_) => "follower".to_owned(),
        None => "unknown".to_owned(),
    };
    (row.term, row.leader) = (view.term, name_of(leader));
    row.commit = status.match_index.min(view.commit_index);
    row.applied = status.applied_index;
}

#[cfg(test)]
mod tests {
    use wire::raft::ErrorKind;

    use super::*;

    #[test]
    fn an_endpoint_that_waits_for_its_certificate_is_a_reason_to_look() {
        let at = |host| SocketAddr::from(([10, 0, 0, host], 6004));
        let node = Some(NodeReference {
            node_id: vec![1; 16].into(),
            name: "n1".to_owned(),
            address: at(1).to_string(),
        });
        let answer = StatusReply {
            cluster_id: vec![9; 16].into(),
            node: node.clone(),
            leader: node.clone(),
            nodes: vec![NodeStatus {
                node,
                standing: "voter".to_owned(),
                ..NodeStatus::default()
            }],
            ..StatusReply::default()
        };
        for (reason, state) in [
            (SPEAKS_PLAIN_TEXT, State::Look),
            ("no credential", State::Ok),
        ] {
            let failure = CallFailure::of_kind(ErrorKind::Denied, reason.to_owned());
            let found = Answers {
                answers: vec![(at(1), answer.clone())],
                unanswered: [(at(2), failure)].into(),
                ..Answers::default()
            };
            assert_eq!(summary(&found).verdict.state, state, "{reason}");
        }
    }
}
