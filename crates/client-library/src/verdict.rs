//! The state of a cluster in one line: how many voters live, how many more may be lost, what is wrong, and what to
//! do.
//!
//! [`judge`] makes this verdict from the answers of all nodes. `status`, its exit code and `top` show it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use wire::raft::{NodeReference, NodeStatus, StatusReply};

use crate::basics::{hex, listed, printable};
use crate::exit_codes::ExitCode;
use crate::names::{address_of, display_name, short_id, word_for};

/// If the leader has not heard a node for this many milliseconds, the node counts as dead. This is twice the time after
/// which a leader steps down because no majority answers it.
const CONTACT_MAX_MS: u64 = 3000;

/// The same limit for a node that also refuses this client's connection: the time of two heartbeats.
pub(crate) const CONTACT_NOW_MS: u64 = 750;

/// A disk that takes longer than this to make a write durable, in milliseconds, is slow: each write waits for
/// the disks of a majority.
const DISK_SLOW_MS: u32 = 250;

/// If the log has reached this many percent of `MaxLogBytes`, a person should know.
const LOG_FULL_PERCENT: u64 = 90;

/// What a person can do when there is no majority, and there will never be one again.
const LAST_RESORT: &str =
    ", or, if too many are gone for good, begin a new cluster with the rest: raft-client recover";

/// What a person can do when a node does not serve. Its status has the symptom, and only its log has what its program has said.
const READ_ITS_LOG: &str = "if this lasts, read the log of that node";

/// `raft-client leave` does not look at files, and may take out their only holder.
const FILES_FIRST: &str = ". In a file store, run defish leave NODE before raft-client leave, and go on only if it succeeds";

/// The default of `MinVoters`. A cluster with so many voters lets one leave only if a spare takes its vote.
const MIN_VOTERS: usize = 3;

/// How many members without a vote are named, and how many commands one sentence has.
const NAMED_MAX: usize = 5;

/// How the cluster is, in one word.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    /// Nothing to do.
    Ok,
    /// Requests are served, and a person should look.
    Look,
    /// Requests are not served.
    Down,
}

/// Something that is wrong, and what a person can do about it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Trouble {
    /// What is wrong.
    pub what: String,
    /// What to do; empty when `what` says it.
    pub advice: String,
}

/// How a cluster is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ClusterHealth {
    /// How it is, in one word.
    pub state: State,
    /// How many nodes vote.
    pub voters: usize,
    /// How many of the voters live.
    pub living: usize,
    /// How many more voters may be lost before requests are no longer served.
    pub may_be_lost: usize,
    /// What is wrong, the worst first.
    pub troubles: Vec<Trouble>,
    /// Members that have no vote, and do not answer or store no entries, and what to do. They are no reason to look at once.
    pub remains: Vec<Trouble>,
}

/// The name that [`ClusterHealth`] was published with.
pub type Verdict = ClusterHealth;

/// What a client has found out beside the answers of the nodes.
#[derive(Debug, Default)]
pub struct Seen {
    /// The addresses at which a machine answered that no process listens there.
    pub refused: BTreeSet<SocketAddr>,
    /// The ids of members that lack entries of the leader, and store none.
    pub idle: BTreeSet<Bytes>,
}

impl ClusterHealth {
    /// What `status --exit-code` exits with.
    pub fn exit_code(&self) -> ExitCode {
        match self.state {
            State::Ok => ExitCode::Ok,
            State::Look => ExitCode::Look,
            State::Down => ExitCode::Down,
        }
    }
}

impl fmt::Display for Trouble {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.advice.as_str() {
            "" => write!(f, "{}", self.what),
            advice => write!(f, "{}: {advice}", self.what),
        }
    }
}

impl fmt::Display for ClusterHealth {
    /// The health of the cluster in one line: its state, how many voters are alive, how many more may fail, and the worst
    /// problem. For example: `OK: 3 of 3 voters live, 1 more may be lost.` The state `LOOK` means that the cluster works, but an
    /// operator should look at it.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let word = match self.state {
            State::Ok => "OK",
            State::Look => "LOOK",
            State::Down => "DOWN",
        };
        let (living, voters) = (self.living, self.voters);
        let majority = majority_of(voters);
        let margin = match self.may_be_lost {
            // Gives, for example, "1 of 3 voters live, and 2 must".
            _ if living < majority => format!("and {majority} must"),
            0 => "none more may be lost".to_owned(),
            more => format!("{more} more may be lost"),
        };
        write!(f, "{word}:")?;
        if voters > 0 {
            write!(f, " {living} of {voters} voters live, {margin}.")?;
        }
        if let Some(worst) = self.troubles.first() {
            write!(f, " {worst}.")?;
        }
        match self.troubles.len() {
            0 | 1 => Ok(()),
            2 => write!(f, " And one more alarm."),
            count => write!(f, " And {} more alarms.", count - 1),
        }
    }
}

/// How many of so many voters are a majority.
fn majority_of(voters: usize) -> usize {
    voters / 2 + 1
}

/// A trouble, and how bad it is.
type RatedTrouble = (State, Trouble);

fn rated(severity: State, what: impl Into<String>, advice: impl Into<String>) -> RatedTrouble {
    let (what, advice) = (what.into(), advice.into());
    (severity, Trouble { what, advice })
}

/// The answer that is believed about the other nodes: one of the highest term, and the leader's own if it is among them.
pub(crate) fn best_view<'a>(
    answers: impl IntoIterator<Item = &'a StatusReply>,
) -> Option<&'a StatusReply> {
    let rank = |answer: &&StatusReply| (answer.term, leads(answer), answer.commit_index);
    answers.into_iter().max_by_key(rank)
}

/// Every node in these answers: first those that gave them, and then all that they name. A node may come several times.
pub(crate) fn nodes_in<'a>(
    answers: impl Iterator<Item = &'a StatusReply> + Clone,
) -> impl Iterator<Item = &'a NodeReference> {
    let own = answers.clone().flat_map(|answer| &answer.node);
    let statuses = answers.flat_map(|answer| &answer.nodes);
    own.chain(statuses.flat_map(|status| &status.node))
}

/// Whether this is the answer of a leader.
pub(crate) fn leads(answer: &StatusReply) -> bool {
    let leader = answer.leader.as_ref();
    leader.is_some_and(|leader| is_answer_of(answer, leader))
}

/// Whether this is the answer of that node.
fn is_answer_of(answer: &StatusReply, node: &NodeReference) -> bool {
    let own = answer.node.as_ref();
    own.is_some_and(|own| own.node_id == node.node_id)
}

/// Computes the health of a cluster from the status answers of its nodes, and from the client's own observations, such as refused
/// connections. Collects all problems (`troubles`); the worst one decides the state. `State::Look` means that an operator should
/// look.
///
/// One answer, the `view`, is trusted for facts about the other nodes: the leader's if possible. A node that did not answer is
/// judged by the `view`, because the node may run where this client cannot reach it.
pub fn judge(answers: &[&StatusReply], seen_by_client: &Seen) -> ClusterHealth {
    let all = answers.iter().copied();
    let in_cluster = all.clone().filter(|it| !it.cluster_id.is_empty());
    let Some(view) = best_view(in_cluster) else {
        // There is no cluster, and so there are no voters.
        let (voters, living) = (0, 0);
        return health_from(without_cluster(answers), voters, living, Vec::new());
    };
    let is_of_other_cluster =
        |it: &&StatusReply| !it.cluster_id.is_empty() && it.cluster_id != view.cluster_id;
    let (of_other_clusters, of_this_cluster): (Vec<_>, Vec<_>) = all.partition(is_of_other_cluster);
    let cluster = ClusterView::new(view, of_this_cluster, seen_by_client);
    let mut troubles = Vec::new();
    let voters = cluster.voters().count();
    if voters == 0 {
        troubles.push(rated(State::Look, "no voter is known", "ask another node"));
    }
    let (missing, mut remains) = cluster.missing_nodes();
    remains.extend(cluster.idle_learners());
    troubles.extend(missing);
    troubles.extend(cluster.last_node());
    // Voters that are alive but append no entries, for example because of a full disk.
    troubles.extend(cluster.idle_voters());
    troubles.extend(cluster.trouble_with_leader());
    troubles.extend(of_other_clusters.into_iter().map(belongs_elsewhere));
    troubles.extend(cluster.nodes_that_do_not_serve());
    troubles.extend(cluster.duplicate_names());
    // Also those of other clusters: after a recovery, the alarm of an old node says what to do with it.
    troubles.extend(answers.iter().flat_map(|answer| alarms_of(answer)));
    let mut health = health_from(troubles, voters, cluster.living(), remains);
    // While the voters change, both the old and the new ones need a majority, and the answer does not say who is in which set.
    if view.joint {
        health.may_be_lost = 0;
    }
    health
}

/// Builds the health summary of a cluster from its problems (`troubles`). The worst problem decides the state and is listed
/// first. Duplicates are removed. `living` is how many of the `voters` work. `remains` are remarks about
/// learners; they do not change the state.
fn health_from(
    mut troubles: Vec<RatedTrouble>,
    voters: usize,
    living: usize,
    remains: Vec<Trouble>,
) -> ClusterHealth {
    let state = troubles.iter().map(|(severity, _)| *severity).max();
    let mut listed_already = BTreeSet::new();
    troubles.retain(|(_, trouble)| listed_already.insert(trouble.what.clone()));
    troubles.sort_by_key(|(severity, _)| Reverse(*severity));
    ClusterHealth {
        state: state.unwrap_or(State::Ok),
        voters,
        living,
        may_be_lost: living.saturating_sub(majority_of(voters)),
        troubles: troubles.into_iter().map(|(_, trouble)| trouble).collect(),
        remains,
    }
}

/// A node, as the answers show it.
struct NodeView<'a> {
    node: &'a NodeReference,
    /// What the believed answer says of it.
    status: &'a NodeStatus,
    lives: bool,
    /// It has answered that it takes no part in the cluster, for example because its log is lost.
    takes_no_part: bool,
    /// See [`Seen::idle`].
    is_idle: bool,
}

/// The nodes of one cluster, as their answers show them.
struct ClusterView<'a> {
    /// The answer that is believed about the other nodes ([`best_view`]).
    view: &'a StatusReply,
    /// All answers, except those of nodes of other clusters.
    answers: Vec<&'a StatusReply>,
    /// The nodes that `view` names.
    nodes: Vec<NodeView<'a>>,
}

impl<'a> ClusterView<'a> {
    /// Prepares the health check of a cluster: combines, for each node, what is known about it. `view` is the status answer that
    /// is trusted for facts about other nodes, usually the leader's. `answers` are the status answers of all nodes of that
    /// cluster. `seen` has this client's own observations.
    fn new(view: &'a StatusReply, answers: Vec<&'a StatusReply>, seen: &Seen) -> Self {
        let node = |status: &'a NodeStatus| {
            let node = status.node.as_ref()?;
            // The node's own answer, if it gave one.
            let answer = answers.iter().find(|answer| is_answer_of(answer, node));
            // Another node answers at its address, as after its data directory was emptied.
            let has_its_address = |it: &NodeReference| it.address == node.address;
            let mut answering = answers.iter().filter_map(|it| it.node.as_ref());
            let is_displaced = answer.is_none() && answering.any(has_its_address);
            let seems_gone = is_displaced || refuses(node, &seen.refused);
            Some(NodeView {
                node,
                status,
                lives: lives(node, status, view, answer.is_some(), seems_gone),
                // The node runs, but says that it stays out of Raft, for example because its log is lost.
                takes_no_part: answer.is_some_and(|answer| answer.takes_no_part),
                // The node is a lagging member that appends no entries, for example because its disk is full.
                is_idle: seen.idle.contains(&node.node_id),
            })
        };
        Self {
            view,
            nodes: view.nodes.iter().filter_map(node).collect(),
            answers,
        }
    }

    /// How many voters live and take part.
    fn living(&self) -> usize {
        let takes_part = |it: &&NodeView| it.lives && !it.takes_no_part && !it.is_idle;
        self.voters().filter(takes_part).count()
    }

    /// Whether enough voters live, or no voter is known.
    fn has_majority(&self) -> bool {
        let voters = self.voters().count();
        voters == 0 || self.living() >= majority_of(voters)
    }

    fn voters(&self) -> impl Iterator<Item = &NodeView<'a>> {
        self.nodes.iter().filter(|it| it.status.standing == "voter")
    }

    /// The voters that live and store nothing. What keeps a node from it is one of its own alarms, if it knows.
    fn idle_voters(&self) -> Option<RatedTrouble> {
        let idle = self.voters().filter(|it| it.is_idle && it.lives);
        let names = Vec::from_iter(idle.map(|it| display_name(it.node)));
        let stores = if names.len() == 1 { "stores" } else { "store" };
        let names = listed(names);
        let what = format!("no write can count on {names}, which {stores} no new entries");
        let advice = "look at its alarms and its log, and at those of the leader. Its disk may be full, or its program too old. If \
                      streams time out there, check the MTU. Until it stores them, restart no other node";
        (!names.is_empty()).then(|| rated(self.look_or_down(), what, advice))
    }

    /// The same for members without a vote. No write needs them, and a new one looks like this while it fetches a snapshot.
    fn idle_learners(&self) -> Option<Trouble> {
        let is_idle = |it: &&NodeView| {
            it.status.standing == "learner" && it.is_idle && it.lives && !it.takes_no_part
        };
        let names = Vec::from_iter(
            self.nodes
                .iter()
                .filter(is_idle)
                .map(|it| display_name(it.node)),
        );
        let verbs = if names.len() == 1 {
            "has no vote, and stores"
        } else {
            "have no vote, and store"
        };
        let advice = "that is normal while a node fetches a snapshot. Otherwise look at its log, and at that of the leader. If streams \
                      time out there, check the MTU. Meanwhile, requests to such a node can fail";
        (!names.is_empty()).then(|| Trouble {
            what: format!("{} {verbs} no new entries", listed(names)),
            advice: advice.to_owned(),
        })
    }

    /// Describes the members that are not alive, with advice for the operator. The first list has the problems that affect the
    /// health of the cluster: dead voters, and members that a new node of the same name seems to have replaced. The second list
    /// has the first few dead learners: no majority needs them, so they do not affect the health.
    fn missing_nodes(&self) -> (Vec<RatedTrouble>, Vec<Trouble>) {
        let (mut troubles, mut dead_voters, mut dead_learners) =
            (Vec::new(), Vec::new(), Vec::new());
        // A node that answers, but says that it stays out of Raft (`takes_no_part`), is reported elsewhere, with its reason.
        let is_missing = |it: &&NodeView| is_member(it.status) && !it.lives && !it.takes_no_part;
        for missing in self.nodes.iter().filter(is_missing) {
            let (node, name) = (missing.node, display_name(missing.node));
            // The advice is to remove the old node. That is a configuration change, which needs a majority.
            if self.has_majority() && self.is_replaced(node) {
                let address = printable(&node.address);
                let what = format!(
                    "the {name} that was at {address} does not answer, and another node has its name now"
                );
                let leave = self.leave_commands(&[node]);
                let advice =
                    format!("if that one took its place, take the old one out with {leave}");
                troubles.push(rated(State::Look, what, advice));
            } else if missing.status.standing == "voter" {
                dead_voters.push(node);
            } else {
                let leave = self.leave_commands(&[node]) + self.files_first();
                dead_learners.push(Trouble {
                    what: format!("{name} does not answer, and has no vote"),
                    advice: format!("if it does not come back, take it out with {leave}"),
                });
            }
        }
        // A single further node is named, too: a count would need the same room.
        if dead_learners.len() > NAMED_MAX + 1 {
            let more = dead_learners.split_off(NAMED_MAX).len();
            dead_learners.push(Trouble {
                what: format!("{more} more nodes without a vote do not answer"),
                advice: "the table of `raft-client status` names them".to_owned(),
            });
        }
        troubles.extend(self.dead_voters(&dead_voters));
        (troubles, dead_learners)
    }

    /// Whether another node runs under the name of this one.
    fn is_replaced(&self, node: &NodeReference) -> bool {
        let has_its_name = |it: &NodeReference| it.name == node.name && it.node_id != node.node_id;
        !node.name.is_empty() && self.living_nodes().any(has_its_name)
    }

    /// Warns if only one of three or more members runs. Nodes that are stopped one by one give up their votes, so no voter is missing,
    /// but new writes have a single copy. A cluster of two gets no warning, because it always has only one voter.
    fn last_node(&self) -> Option<RatedTrouble> {
        let members = self.nodes.iter().filter(|it| is_member(it.status));
        let (living, away): (Vec<_>, Vec<_>) = members.partition(|it| it.lives);
        let [last] = living[..] else { return None };
        let what = format!(
            "only {} runs, and new writes are on its disk alone",
            display_name(last.node)
        );
        let advice = match self.is_file_store() {
            // The others may have the only copies of files.
            true => "start the other nodes",
            false => {
                "start the other nodes. If one node is what you want, take them out with raft-client leave"
            }
        };
        (away.len() >= 2 && self.has_majority()).then(|| rated(State::Look, what, advice))
    }

    /// Describes all `dead` voters as one problem, with advice for the operator; `None` if there are none. The advice is to
    /// restart them. The alternative is to remove them if a majority is left, and otherwise a disaster recovery (the text
    /// `LAST_RESORT`).
    fn dead_voters(&self, dead: &[&NodeReference]) -> Option<RatedTrouble> {
        let (does, them) = match dead.len() {
            0 => return None,
            1 => ("does", "it"),
            _ => ("do", "them"),
        };
        let names = listed(dead.iter().map(|node| display_name(node)).collect());
        let replaced = dead.iter().filter(|node| self.is_replaced(node));
        let replaced = listed(replaced.map(|node| display_name(node)).collect());
        let running = self.voters().filter(|it| it.lives && !it.takes_no_part);
        let advice = match self.has_majority() {
            true => {
                let (leave, files) = (self.leave_commands(dead), self.files_first());
                let is_spare = |it: &NodeView| it.lives && it.status.standing == "learner";
                let needs_spare =
                    self.voters().count() <= MIN_VOTERS && !self.nodes.iter().any(is_spare);
                let spare = if needs_spare {
                    ". If that is refused, add a node first"
                } else {
                    ""
                };
                format!(
                    "start {them} again, or take {them} out for good with {leave}{spare}{files}"
                )
            }
            // A recovery would be wrong while enough voters run, and only need room or an upgrade.
            false if running.count() >= majority_of(self.voters().count()) => {
                format!(
                    "start {them} again, or repair the voters that store no entries: see the other alarms"
                )
            }
            false if replaced.is_empty() => format!("start {them} again{LAST_RESORT}"),
            false => format!(
                "start {them} again with the old data (a new node runs as {replaced}: is a volume not mounted?){LAST_RESORT}"
            ),
        };
        let what = format!("{names} {does} not answer");
        // The severity is a warning while a majority is left, and "down" without one.
        Some(rated(self.look_or_down(), what, advice))
    }

    /// How bad it is if one node does not serve: without a majority, nothing is served.
    fn look_or_down(&self) -> State {
        match self.has_majority() {
            true => State::Look,
            false => State::Down,
        }
    }

    /// The leader, if one is known, and lives as far as this client can tell.
    fn leader(&self) -> Option<&'a NodeReference> {
        let leader = self.view.leader.as_ref()?;
        let mut voters = self.voters();
        let is_dead = voters.any(|it| it.node.node_id == leader.node_id && !it.lives);
        (!is_dead).then_some(leader)
    }

    /// Part of the health check: reports the cluster as down if a majority of the voters is alive, but there is no leader,
    /// or the leader says that it does not serve requests. Without a majority, the dead voters are reported instead.
    fn trouble_with_leader(&self) -> Option<RatedTrouble> {
        if !self.has_majority() {
            return None;
        }
        let Some(leader) = self.leader() else {
            if self.voters().next().is_none() {
                return Some(rated(
                    State::Down,
                    "There is no leader that these nodes know",
                    "read their alarms, or ask another node",
                ));
            }
            let what = "There is no leader, though enough voters live";
            let advice = match self.answers.iter().any(|it| it.log_waits_for_room) {
                true => {
                    "a node cannot vote while it cannot write its log: do what its alarm says. Then look whether the nodes reach each other"
                }
                false => {
                    "an election takes a few seconds. If it does not end, look whether the nodes reach each other"
                }
            };
            return Some(rated(State::Down, what, advice));
        };
        let answer = self.answers.iter().find(|it| is_answer_of(it, leader));
        // Nothing to report if the leader has not answered this client, or if it serves.
        let reason = not_serving(answer?)?;
        let what = format!(
            "the leader, {}, does not serve: {reason}",
            display_name(leader)
        );
        Some(rated(State::Down, what, READ_ITS_LOG))
    }

    /// The nodes, except the leader, that say that they do not serve. Without a leader no node serves, and all give the
    /// same reason. Then only those are named that take no part in the cluster, because they may be the cause.
    fn nodes_that_do_not_serve(&self) -> impl Iterator<Item = RatedTrouble> {
        let is_served = self.has_majority() && self.leader().is_some();
        let leader = self.view.leader.as_ref();
        let answers = self.answers.iter().filter(move |answer| {
            let is_leader = leader.is_some_and(|leader| is_answer_of(answer, leader));
            !is_leader && (is_served || answer.takes_no_part)
        });
        answers.filter_map(move |answer| {
            // A node that takes no part has its own advice in its reason.
            let advice = match answer.takes_no_part {
                true => "",
                false => READ_ITS_LOG,
            };
            Some(rated(self.look_or_down(), does_not_serve(answer)?, advice))
        })
    }

    /// The nodes that live: those that answer, and living members that the member map shows as alive. Anybody can invent others.
    fn living_nodes(&self) -> impl Iterator<Item = &'a NodeReference> {
        let own = self.answers.iter().filter_map(|it| it.node.as_ref());
        let members = self.nodes.iter().filter(|it| is_member(it.status));
        let alive = members.filter(|it| it.lives && it.status.health == "alive");
        own.chain(alive.map(|it| it.node))
    }

    /// Reports a warning (`State::Look`) for each name that several live nodes share, with the id and the address of each of
    /// these nodes.
    fn duplicate_names(&self) -> Vec<RatedTrouble> {
        // Groups the nodes by name. The inner map is by id, because `living_nodes` may yield the same node more than once.
        let mut by_name: BTreeMap<&str, BTreeMap<&Bytes, &NodeReference>> = BTreeMap::new();
        for node in self.living_nodes().filter(|node| !node.name.is_empty()) {
            let same = by_name.entry(&node.name).or_default();
            same.entry(&node.node_id).or_insert(node);
        }
        let shared = by_name.into_iter().filter(|(_, nodes)| nodes.len() > 1);
        let trouble = |(name, nodes): (&str, BTreeMap<&Bytes, &NodeReference>)| {
            let each = |node: &&NodeReference| {
                format!("{} at {}", short_id(node), printable(&node.address))
            };
            let each = listed(nodes.values().map(each).collect());
            let what = format!(
                "{} nodes are called {}: {each}",
                nodes.len(),
                printable(name)
            );
            rated(State::Look, what, "give each a Name of its own")
        };
        shared.map(trouble).collect()
    }

    fn is_file_store(&self) -> bool {
        let mut answers = self.answers.iter();
        answers.any(|it| it.state_machine.starts_with("defish "))
    }

    /// What follows the advice to take a node out.
    fn files_first(&self) -> &'static str {
        if self.is_file_store() {
            FILES_FIRST
        } else {
            ""
        }
    }

    /// The commands that take these nodes out of the cluster. Each names its node so that no other one is meant that any answer
    /// names.
    fn leave_commands(&self, nodes: &[&NodeReference]) -> String {
        let known: Vec<&NodeReference> = nodes_in(self.answers.iter().copied()).collect();
        let nodes = nodes.iter().take(NAMED_MAX);
        let commands = nodes.map(|it| format!("raft-client leave {}", word_for(it, &known)));
        commands.collect::<Vec<_>>().join("; ")
    }
}

/// The trouble that an endpoint leads to a node of another cluster.
fn belongs_elsewhere(stranger: &StatusReply) -> RatedTrouble {
    let node = stranger.node.clone().unwrap_or_default();
    let (name, address) = (display_name(&node), printable(&node.address));
    let cluster_id = hex(&stranger.cluster_id);
    let what = format!("{name} at {address} belongs to another cluster, {cluster_id}");
    let own_reason = not_serving(stranger).filter(|_| stranger.takes_no_part);
    let advice = own_reason.unwrap_or("name nodes of one cluster alone as endpoints".to_owned());
    rated(State::Look, what, advice)
}

/// The warnings (`State::Look`) for the operator in the status answer of one node: a slow disk, a log that is nearly full, and
/// the alarms that the node itself has raised. Each has a description and advice, which may be empty.
fn alarms_of(answer: &StatusReply) -> Vec<RatedTrouble> {
    let Some(name) = answer.node.as_ref().map(display_name) else {
        return Vec::new();
    };
    let mut troubles = Vec::new();
    let disk_ms = answer.disk_usual_ms.unwrap_or(answer.disk_ms);
    let log_bytes_max = answer.max_log_bytes;
    // Writes to a full disk wait for room. That must not be reported as a slow disk.
    if disk_ms >= DISK_SLOW_MS && !answer.log_waits_for_room {
        let what = format!("the disk of {name} is slow: a write takes {disk_ms} ms");
        troubles.push(rated(State::Look, what, "look what else uses that disk"));
    }
    // A limit of 0 means that it is not known. The `max` prevents a division by zero then.
    let percent = answer.log_bytes.saturating_mul(100) / log_bytes_max.max(1);
    if log_bytes_max > 0 && percent >= LOG_FULL_PERCENT {
        let what = format!(
            "the log of {name} has {percent} % of MaxLogBytes, and writes are refused at 100 %"
        );
        let advice =
            "it shrinks with a snapshot, if the state machine takes them; else raise MaxLogBytes";
        troubles.push(rated(State::Look, what, advice));
    }
    // The reason why a node does not serve may also be one of its alarms. That reason is reported separately, so it is skipped
    // here.
    let alarms = answer.alarms.iter();
    let alarms = alarms.filter(|alarm| **alarm != answer.not_serving);
    let alarms = alarms.map(|alarm| format!("{name}: {}", printable(alarm)));
    troubles.extend(alarms.map(|alarm| rated(State::Look, alarm, "")));
    troubles
}

/// Describes the problems, with advice for the operator, when nodes answer but none of them belongs to a cluster yet. The advice
/// depends on what the nodes wait for before they bootstrap (*found*) or join a cluster. Each node says that as text in its field
/// `founding`.
fn without_cluster(answers: &[&StatusReply]) -> Vec<RatedTrouble> {
    // A node that stays out of Raft (`takes_no_part`) gives its own reason, which is better than our guess below. For example, a
    // new node of a TLS cluster waits for its certificate.
    let outside = answers.iter().filter(|answer| answer.takes_no_part);
    let outside = outside.filter_map(|answer| does_not_serve(answer));
    let mut troubles: Vec<RatedTrouble> = outside.map(|it| rated(State::Down, it, "")).collect();
    if troubles.is_empty() {
        let nodes = answers.iter().filter_map(|answer| answer.node.as_ref());
        let names = listed(nodes.map(display_name).collect());
        let any_waits =
            |is_reason: fn(&str) -> bool| answers.iter().any(|it| is_reason(&it.founding));
        let advice = if any_waits(|it| it.ends_with("before one is founded")) {
            // A node is ready to found a cluster, but first listens for a while whether one exists already.
            "one is founded within seconds"
        } else if any_waits(|it| it.starts_with("joining")) {
            // A node will not found a cluster itself, and waits until a leader adds it. `Introducers` is the configured
            // list of seed nodes.
            "start a node that has the cluster's data, or the first of Introducers"
        } else if let [only] = answers {
            match only.founding.strip_prefix("lobby: ") {
                Some(why) if why.contains("a second empty node") => {
                    "start a second node with an empty disk, and they found a cluster. If one runs, look whether they reach each other"
                }
                // A second node would not help.
                Some(why) => &printable(why),
                None => READ_ITS_LOG,
            }
        } else {
            "a cluster is founded within seconds; if it is not, the logs say for whom they wait"
        };
        let what = format!("there is no cluster yet, and {names} waits for others");
        troubles.push(rated(State::Down, what, advice));
    }
    troubles.extend(answers.iter().flat_map(|answer| alarms_of(answer)));
    troubles
}

/// Whether a machine has answered, at the address where that node should be, that nothing listens.
fn refuses(node: &NodeReference, refused: &BTreeSet<SocketAddr>) -> bool {
    address_of(node).is_some_and(|address| refused.contains(&address))
}

/// Whether `answer` is a leader's, and it has heard a node that refuses this client a moment ago, but not since
/// then: `waited` is how long after the refusal the client asked for `answer`. That node may be dead, and it is soon
/// known.
pub(crate) fn is_in_doubt(
    answer: &StatusReply,
    refused: &BTreeSet<SocketAddr>,
    waited: Duration,
) -> bool {
    let is_doubtful = |status: &NodeStatus| {
        let contact = status.contact_ms_ago;
        let heard = waited.as_millis() <= u128::from(contact) && contact < CONTACT_NOW_MS;
        let node = status.node.as_ref();
        let refuses = node.is_some_and(|it| !is_answer_of(answer, it) && refuses(it, refused));
        heard && refuses && is_member(status) && !status.is_unheard
    };
    leads(answer) && answer.nodes.iter().any(is_doubtful)
}

/// Whether the node is in the configuration.
fn is_member(status: &NodeStatus) -> bool {
    ["voter", "learner"].contains(&status.standing.as_str())
}

/// Whether `node` counts as alive in the health check of a cluster. `view` is the most trusted status answer, usually the
/// leader's, and `status` is what `view` says about the node. `has_answered`: the node has answered this client. `seems_gone`:
/// at its address, this client has found nothing that listens, or another node.
///
/// If `view` comes from a leader, the time since the leader's last contact with the node decides, because a node that the leader
/// cannot reach is of no use. Otherwise the client's own attempt and the gossip health decide.
fn lives(
    node: &NodeReference,
    status: &NodeStatus,
    view: &StatusReply,
    has_answered: bool,
    seems_gone: bool,
) -> bool {
    if is_answer_of(view, node) {
        // The node itself gave the answer `view`.
        return true;
    }
    // If a new leader has not heard from the node yet (`is_unheard`), `contact_ms_ago` counts from the election. A small value
    // then proves nothing.
    let is_contact_known = !status.is_unheard || status.contact_ms_ago >= CONTACT_MAX_MS;
    if leads(view) && is_contact_known {
        // A node that seems gone has probably just died, so the limit is shorter. If the leader still hears from it, the client has
        // only tried an address that does not work.
        let time_limit = match seems_gone {
            true => CONTACT_NOW_MS,
            false => CONTACT_MAX_MS,
        };
        return status.contact_ms_ago < time_limit;
    }
    !seems_gone && (has_answered || status.health == "alive")
}

/// The members that the leader hears, and that lack entries of its log, each with the last index that it has stored.
pub(crate) fn lagging_members(
    leader: &StatusReply,
    refused: &BTreeSet<SocketAddr>,
) -> BTreeMap<Bytes, u64> {
    let members = leader.nodes.iter().filter(|it| is_member(it));
    let heard = members.filter(|it| !it.is_unheard && it.contact_ms_ago < CONTACT_MAX_MS);
    let behind = heard.filter(|it| it.match_index < leader.last_index);
    let laggards = behind.filter_map(|it| Some((it.node.as_ref()?, it.match_index)));
    laggards
        .filter(|(node, _)| !is_answer_of(leader, node) && !refuses(node, refused))
        .map(|(node, stored)| (node.node_id.clone(), stored))
        .collect()
}

/// Why the node does not serve, in its own words. `None` if it serves. An older program does not send a reason, but it
/// says what it waits for while it has no cluster.
fn not_serving(answer: &StatusReply) -> Option<String> {
    match (answer.not_serving.as_str(), answer.founding.as_str()) {
        ("", "") => None,
        ("", founding) => Some(format!("it has no cluster yet ({})", printable(founding))),
        (reason, _) => Some(printable(reason)),
    }
}

/// The same with the name of the node.
fn does_not_serve(answer: &StatusReply) -> Option<String> {
    let (node, reason) = (answer.node.as_ref()?, not_serving(answer)?);
    Some(format!("{} does not serve: {reason}", display_name(node)))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn reference(number: u8, name: &str) -> NodeReference {
        NodeReference {
            node_id: vec![number; 16].into(),
            name: name.to_owned(),
            address: format!("10.0.0.{number}:6004"),
        }
    }

    /// Nodes `n1` to `nN`, all voters, led by `n1`; each answers.
    fn cluster(nodes: u8) -> Vec<StatusReply> {
        let each: Vec<NodeStatus> = (1..=nodes)
            .map(|number| NodeStatus {
                node: Some(reference(number, &format!("n{number}"))),
                standing: "voter".to_owned(),
                health: "alive".to_owned(),
                ..NodeStatus::default()
            })
            .collect();
        let answer = |number: u8| StatusReply {
            node: Some(reference(number, &format!("n{number}"))),
            cluster_id: vec![9; 16].into(),
            role: if number == 1 { "leader" } else { "follower" }.to_owned(),
            term: 3,
            leader: Some(reference(1, "n1")),
            commit_index: 100,
            nodes: each.clone(),
            max_log_bytes: 1000,
            ..StatusReply::default()
        };
        (1..=nodes).map(answer).collect()
    }

    /// That node was killed a while ago: it does not answer, and the others know.
    fn kill(answers: &mut Vec<StatusReply>, number: u8) {
        answers.retain(|answer| answer.node.as_ref().unwrap().node_id[0] != number);
        for answer in answers {
            for status in &mut answer.nodes {
                if status.node.as_ref().unwrap().node_id[0] == number {
                    (status.contact_ms_ago, status.health) = (60_000, "dead".to_owned());
                }
            }
        }
    }

    fn lose_leader(answers: &mut [StatusReply]) {
        for answer in answers {
            answer.leader = None;
            answer.role = "follower".to_owned();
            answer.not_serving = "no leader is known".to_owned();
        }
    }

    type Change = fn(&mut Vec<StatusReply>);

    #[test]
    fn from_the_answers_of_all_nodes_to_one_line() {
        let cases: &[(u8, Change, State, &[&str])] = &[
            (
                3,
                |_| {},
                State::Ok,
                &["OK: 3 of 3 voters live, 1 more may be lost."],
            ),
            (
                5,
                |_| {},
                State::Ok,
                &["OK: 5 of 5 voters live, 2 more may be lost."],
            ),
            (
                1,
                |_| {},
                State::Ok,
                &["OK: 1 of 1 voters live, none more may be lost."],
            ),
            (
                3,
                |all| all[0].joint = true,
                State::Ok,
                &["OK: 3 of 3 voters live, none more may be lost."],
            ),
            (
                3,
                |all| kill(all, 3),
                State::Look,
                &[
                    "LOOK: 2 of 3 voters live, none more",
                    "n3 does not answer: start it",
                    "leave n3",
                ],
            ),
            (
                5,
                |all| kill(all, 3),
                State::Look,
                &[
                    "4 of 5 voters live, 1 more may be lost",
                    "n3 does not answer",
                ],
            ),
            (
                3,
                |all| {
                    kill(all, 2);
                    kill(all, 3);
                    lose_leader(all);
                },
                State::Down,
                &[
                    "DOWN: 1 of 3 voters live, and 2 must.",
                    "n2, n3 do not answer: start them again, or, if",
                    "gone for good, begin a new cluster with the rest: raft-client recover.",
                ],
            ),
            (
                // The same, and one of them has started with an empty disk.
                3,
                |all| {
                    kill(all, 2);
                    kill(all, 3);
                    lose_leader(all);
                    all.push(StatusReply {
                        node: Some(reference(4, "n3")),
                        ..StatusReply::default()
                    });
                },
                State::Down,
                &["with the old data (a new node runs as n3:", "recover."],
            ),
            (
                // Two were stopped, one after the other.
                3,
                |all| {
                    for number in [2, 3] {
                        kill(all, number);
                        all[0].nodes[usize::from(number) - 1].standing = "learner".to_owned();
                    }
                },
                State::Look,
                &["1 of 1 voters live", "only n1 runs"],
            ),
            (
                // The client reaches one node alone, as from outside of the containers' network.
                3,
                |all| all.truncate(1),
                State::Ok,
                &["3 of 3 voters live"],
            ),
            (
                // The one that it reaches follows.
                3,
                |all| drop(all.drain(..2)),
                State::Ok,
                &["3 of 3 voters live"],
            ),
            (
                // It answers the client, and not the leader: somebody has cut a cable.
                3,
                |all| all[0].nodes[1].contact_ms_ago = 10_000,
                State::Look,
                &["2 of 3 voters live", "n2 does not answer"],
            ),
            (
                3,
                |all| lose_leader(all),
                State::Down,
                &["3 of 3 voters live", "There is no leader"],
            ),
            (
                3,
                |all| {
                    lose_leader(all);
                    all.iter_mut().for_each(|it| it.nodes.clear());
                },
                State::Down,
                &["no leader that these nodes know"],
            ),
            (
                // Killed a moment ago: nobody has noticed but the client.
                3,
                |all| {
                    kill(all, 1);
                },
                State::Down,
                &["DOWN: 2 of 3 voters live", "There is no leader"],
            ),
            (
                3,
                |all| all[0].not_serving = "it has applied 5 of 100 entries".to_owned(),
                State::Down,
                &[
                    "the leader, n1, does not serve: it has applied 5 of 100 entries: if this lasts, read the log",
                ],
            ),
            (
                3,
                |all| all[1].not_serving = "it has applied 5 of 100 entries".to_owned(),
                State::Look,
                &[
                    "n2 does not serve: it has applied 5 of 100 entries: if this lasts, read the log",
                ],
            ),
            (
                // It answers, and has lost its log.
                3,
                |all| {
                    all[1].takes_no_part = true;
                    all[1].not_serving = "its folder is missing".to_owned();
                    all[1].alarms = vec!["its folder is missing".to_owned()];
                },
                State::Look,
                &[
                    "2 of 3 voters live, none more may be lost. n2 does not serve: its folder is missing.",
                ],
            ),
            (
                3,
                |all| {
                    kill(all, 3);
                    lose_leader(all);
                    all[1].takes_no_part = true;
                    all[1].not_serving = "its folder is missing".to_owned();
                },
                State::Down,
                &[
                    "DOWN: 1 of 3 voters live, and 2 must.",
                    "And one more alarm.",
                ],
            ),
            (
                3,
                |all| {
                    let founding = "joining".to_owned();
                    let node = Some(reference(4, "n4"));
                    all.push(StatusReply {
                        node,
                        founding,
                        ..StatusReply::default()
                    });
                },
                State::Look,
                &[
                    "3 of 3 voters live",
                    "n4 does not serve: it has no cluster yet (joining)",
                ],
            ),
            (
                3,
                |all| {
                    for answer in all.iter_mut() {
                        answer.nodes[2].node = Some(reference(3, "n2"));
                    }
                    all[2].node = Some(reference(3, "n2"));
                },
                State::Look,
                &[
                    "2 nodes are called n2: 02020202 at 10.0.0.2:6004, 03030303 at",
                    "Name of its own",
                ],
            ),
            (
                // The old container of that name is gone, and no member any more.
                3,
                |all| {
                    for answer in all.iter_mut() {
                        let mut old = answer.nodes[2].clone();
                        old.node = Some(reference(7, "n3"));
                        (old.standing, old.health) = ("none".to_owned(), "dead".to_owned());
                        answer.nodes.push(old);
                    }
                },
                State::Ok,
                &["OK: 3 of 3"],
            ),
            (
                3,
                |all| {
                    let (node, cluster_id) = (Some(reference(4, "n4")), vec![8; 16].into());
                    all.push(StatusReply {
                        node,
                        cluster_id,
                        ..StatusReply::default()
                    });
                },
                State::Look,
                &[
                    "3 of 3 voters live",
                    "n4 at 10.0.0.4:6004 belongs to another cluster, 0808",
                ],
            ),
            (
                3,
                |all| all[2].disk_ms = 700,
                State::Look,
                &["disk of n3 is slow: a write takes 700 ms"],
            ),
            (
                3,
                |all| (all[2].disk_ms, all[2].disk_usual_ms) = (700, Some(2)),
                State::Ok,
                &["3 of 3 voters live"],
            ),
            (
                3,
                |all| all[2].log_bytes = 950,
                State::Look,
                &["log of n3 has 95 % of MaxLogBytes"],
            ),
            (
                3,
                |all| all[1].alarms = vec!["it rains".to_owned(), "it pours".to_owned()],
                State::Look,
                &["n2: it rains.", "And one more alarm."],
            ),
            (
                1,
                |all| {
                    *all = vec![StatusReply {
                        node: Some(reference(1, "n1")),
                        founding: "lobby: waiting for a second empty node".to_owned(),
                        ..StatusReply::default()
                    }];
                },
                State::Down,
                &[
                    "DOWN: there is no cluster yet, and n1 waits",
                    "start a second node",
                ],
            ),
            (
                1,
                |all| {
                    *all = vec![StatusReply {
                        node: Some(reference(1, "n1")),
                        takes_no_part: true,
                        not_serving: "the join token has ended".to_owned(),
                        alarms: vec!["the join token has ended".to_owned()],
                        ..StatusReply::default()
                    }];
                },
                State::Down,
                &["DOWN: n1 does not serve: the join token has ended."],
            ),
        ];
        for (place, (nodes, change, state, expected)) in cases.iter().enumerate() {
            let mut answers = cluster(*nodes);
            change(&mut answers);
            let verdict = judge(&answers.iter().collect::<Vec<_>>(), &Seen::default());
            let line = verdict.to_string();
            assert_eq!(verdict.state, *state, "case {place}: {line}");
            for part in *expected {
                assert!(line.contains(part), "case {place}: {line}");
            }
            assert!(!line.contains('\n'), "one line: {line}");
        }
    }

    /// Killed a moment ago: gossip shows it as alive, and the client is told that nothing listens there.
    #[test]
    fn who_refuses_a_connection_does_not_live() {
        let refused = Seen {
            refused: BTreeSet::from(["10.0.0.2:6004".parse().unwrap()]),
            ..Seen::default()
        };
        let mut follower = cluster(3).remove(2);
        assert_eq!(judge(&[&follower], &refused).living, 2);
        lose_leader(std::slice::from_mut(&mut follower));
        assert_eq!(judge(&[&follower], &refused).living, 2);
        // The leader's word of this moment counts more: the address may be one that only nodes reach.
        let mut leader = cluster(3).remove(0);
        assert_eq!(judge(&[&leader], &refused).living, 3);
        leader.nodes[1].contact_ms_ago = 1000;
        assert_eq!(judge(&[&leader], &refused).living, 2);
        // But not the word of one that has only begun to lead, and counts from there.
        leader.nodes[1].contact_ms_ago = 10;
        leader.nodes[1].is_unheard = true;
        assert_eq!(judge(&[&leader], &refused).living, 2);
        assert_eq!(judge(&[&leader], &Seen::default()).living, 3);
        leader.nodes[1].contact_ms_ago = 5000;
        assert_eq!(judge(&[&leader], &Seen::default()).living, 2);
    }

    /// It answers this client, but not the leader, and has said why. To take it out would lose what it may yet have.
    #[test]
    fn who_takes_no_part_is_not_said_to_be_silent() {
        for standing in ["voter", "learner"] {
            let mut answers = cluster(3);
            answers[0].nodes[2].standing = standing.to_owned();
            answers[0].nodes[2].contact_ms_ago = 10_000;
            answers[2].takes_no_part = true;
            answers[2].not_serving = "its folder is missing: put it back".to_owned();
            let verdict = judge(&answers.iter().collect::<Vec<_>>(), &Seen::default());
            assert_eq!(verdict.troubles.len(), 1, "{verdict:?}");
            assert!(verdict.remains.is_empty(), "{verdict:?}");
            assert!(verdict.to_string().contains("put it back"), "{verdict}");
        }
    }

    /// A leader has heard a node just before that was killed: whether it lives is known when it was heard again,
    /// or not for a while.
    #[test]
    fn whom_the_leader_has_heard_before_the_refusal_is_in_doubt() {
        let refused = BTreeSet::from(["10.0.0.2:6004".parse().unwrap()]);
        let [mut leader, follower, _] = cluster(3).try_into().unwrap();
        let cases = [
            (0, 0, true),
            (300, 200, true),
            (300, 400, false),
            (800, 0, false),
        ];
        for (contact, waited, expected) in cases {
            leader.nodes[1].contact_ms_ago = contact;
            let waited = Duration::from_millis(waited);
            assert_eq!(is_in_doubt(&leader, &refused, waited), expected);
            assert!(!is_in_doubt(&leader, &BTreeSet::new(), waited));
            assert!(!is_in_doubt(&follower, &refused, waited));
        }
    }

    /// A machine was replaced: the old node does not answer, and the new one has its name. What a person reads is
    /// what he has to type.
    #[test]
    fn who_was_replaced_is_named_so_that_no_other_is_meant() {
        for (standing, address, word) in [
            ("voter", "10.0.0.4:6004", "10.0.0.3:6004"),
            ("learner", "10.0.0.4:6004", "10.0.0.3:6004"),
            ("learner", "10.0.0.3:6004", "03030303"),
        ] {
            let mut answers = cluster(3);
            kill(&mut answers, 3);
            let new = NodeReference {
                address: address.to_owned(),
                ..reference(4, "n3")
            };
            let seen = NodeStatus {
                node: Some(new.clone()),
                standing: "voter".to_owned(),
                health: "alive".to_owned(),
                ..NodeStatus::default()
            };
            for answer in &mut answers {
                answer.nodes[2].standing = standing.to_owned();
                answer.nodes.push(seen.clone());
            }
            let answer = StatusReply {
                node: Some(new),
                ..answers[1].clone()
            };
            answers.push(answer);
            let verdict = judge(&answers.iter().collect::<Vec<_>>(), &Seen::default());
            let line = verdict.to_string();
            let command = format!("take the old one out with raft-client leave {word}.");
            assert!(line.contains(&command), "{line}");
            assert_eq!(verdict.troubles.len(), 1, "{line}");
        }
    }

    /// A node has just started again with an emptied data directory. Gossip and the leader still take its old id for alive.
    #[test]
    fn a_node_does_not_live_if_another_one_answers_at_its_address() {
        let mut answers = cluster(3);
        answers[0].nodes[2].contact_ms_ago = 1000;
        answers[2].node.as_mut().unwrap().node_id = vec![4; 16].into();
        let seen = Seen {
            idle: BTreeSet::from([vec![3; 16].into()]),
            ..Seen::default()
        };
        let verdict = judge(&answers.iter().collect::<Vec<_>>(), &seen);
        assert_eq!(verdict.troubles.len(), 1, "{verdict:?}");
        let line = verdict.to_string();
        assert!(line.contains("another node has its name now"), "{line}");
    }

    #[test]
    fn no_recovery_is_advised_while_a_majority_runs() {
        let mut answers = cluster(3);
        kill(&mut answers, 2);
        let seen = Seen {
            idle: BTreeSet::from([vec![3; 16].into()]),
            ..Seen::default()
        };
        let line = judge(&answers.iter().collect::<Vec<_>>(), &seen).to_string();
        assert!(
            line.starts_with("DOWN")
                && line.contains("store no entries")
                && !line.contains("recover"),
            "{line}"
        );
    }

    #[test]
    fn a_dead_node_without_a_vote_is_no_reason_to_look_and_is_named() {
        let mut answers = cluster(4);
        kill(&mut answers, 4);
        for answer in &mut answers {
            answer.nodes[3].standing = "learner".to_owned();
        }
        let verdict = judge(&answers.iter().collect::<Vec<_>>(), &Seen::default());
        assert_eq!(verdict.state, State::Ok, "{verdict}");
        let [remains] = &verdict.remains[..] else {
            panic!("{verdict:?}");
        };
        assert!(
            remains.to_string().ends_with("raft-client leave n4"),
            "{remains}"
        );
    }

    #[test]
    fn a_node_without_a_vote_that_stores_nothing_is_no_reason_to_look_and_is_named() {
        let mut answers = cluster(4);
        for answer in &mut answers {
            answer.last_index = 9;
            answer.nodes.iter_mut().for_each(|it| it.match_index = 9);
            (answer.nodes[3].standing, answer.nodes[3].match_index) = ("learner".to_owned(), 8);
        }
        let leader = best_view(&answers).unwrap();
        let seen = Seen {
            idle: lagging_members(leader, &BTreeSet::new())
                .into_keys()
                .collect(),
            ..Seen::default()
        };
        let verdict = judge(&answers.iter().collect::<Vec<_>>(), &seen);
        assert_eq!(verdict.state, State::Ok, "{verdict}");
        let remains = Vec::from_iter(verdict.remains.iter().map(|it| &it.what));
        assert_eq!(remains, ["n4 has no vote, and stores no new entries"]);
    }

    #[test]
    fn the_advice_to_take_a_node_out_says_what_must_come_first() {
        // The nodes, how many of them vote, the program, and the end of the advice about the dead third node.
        for (nodes, voters, program, end) in [
            (
                3,
                3,
                "store 1",
                "leave n3. If that is refused, add a node first",
            ),
            (4, 3, "store 1", "leave n3"),
            (5, 5, "store 1", "leave n3"),
            (5, 5, "defish 1", FILES_FIRST),
            (3, 1, "defish 1", FILES_FIRST),
        ] {
            let mut answers = cluster(nodes);
            kill(&mut answers, 3);
            for answer in &mut answers {
                answer.state_machine = program.to_owned();
                for spare in &mut answer.nodes[voters..] {
                    spare.standing = "learner".to_owned();
                }
            }
            let verdict = judge(&answers.iter().collect::<Vec<_>>(), &Seen::default());
            let trouble = verdict.troubles.iter().chain(&verdict.remains).next();
            assert!(trouble.unwrap().advice.ends_with(end), "{verdict:?}");
        }
    }

    #[test]
    fn dead_nodes_that_are_not_named_are_counted() {
        let mut answers = cluster(11);
        for number in (4..=11).rev() {
            kill(&mut answers, number);
            for answer in &mut answers {
                answer.nodes[usize::from(number) - 1].standing = "learner".to_owned();
            }
        }
        let verdict = judge(&answers.iter().collect::<Vec<_>>(), &Seen::default());
        let rest = &verdict.remains[NAMED_MAX];
        assert!(rest.what.starts_with("3 more nodes"), "{verdict:?}");
    }

    #[test]
    fn a_node_that_waits_for_something_else_needs_no_second_one() {
        for (founding, advice) in [
            (
                "lobby: only the first may found",
                "only the first may found",
            ),
            // It founds a cluster, and cannot write that to its disk.
            ("", READ_ITS_LOG),
        ] {
            let answer = StatusReply {
                node: Some(reference(1, "n1")),
                founding: founding.to_owned(),
                ..StatusReply::default()
            };
            let verdict = judge(&[&answer], &Seen::default());
            assert_eq!(verdict.troubles[0].advice, advice);
        }
    }

    #[test]
    fn full_disks_are_not_taken_for_slow_ones_or_for_a_fault_of_the_network() {
        let mut answers = cluster(3);
        for answer in &mut answers {
            (answer.leader, answer.disk_ms) = (None, 10_000);
            answer.alarms = vec!["the disk is full: cannot write".to_owned()];
            answer.log_waits_for_room = true;
        }
        let verdict = judge(&answers.iter().collect::<Vec<_>>(), &Seen::default());
        assert!(
            verdict.to_string().contains("cannot write its log"),
            "{verdict}"
        );
        assert_eq!(verdict.troubles.len(), 1 + 3, "{verdict:?}");
    }

    #[test]
    fn nobody_can_make_it_say_nothing() {
        assert_eq!(judge(&[], &Seen::default()).state, State::Down);
        let empty = StatusReply::default();
        assert_eq!(judge(&[&empty], &Seen::default()).state, State::Down);
    }
}
