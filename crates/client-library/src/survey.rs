//! Asks every node about itself.

mod summary;
mod waiting;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use wire::raft::{ErrorKind, NodeReference, NodeStatus, StatusReply};

use self::summary::summary;
pub use self::summary::{NodeRow, Survey};
use crate::around::{ROUNDS_MAX, ask_around};
use crate::basics::{hex, printable, until};
use crate::client::Client;
use crate::connection::{CONNECT_DEADLINE, Connector, connect};
use crate::endpoints::resolve;
use crate::error::ClientError;
use crate::failure::{CallFailure, answer_or_failure};
use crate::first_contact::{STATUS_DEADLINE, ask_for_status, cluster_of};
use crate::names::{address_of, display_name, is_called};
use crate::retry::{PAUSE_MIN, Round, back_off};
use crate::verdict::{best_view, is_in_doubt, lagging_members, leads, nodes_in};

/// A node has at least so long to accept the connection of a survey. A request needs only the nearest node, but a survey needs all, and
/// the nodes of a cluster give each other the same time.
const FAR_NODE_DEADLINE: Duration = Duration::from_millis(500);

/// How long to wait before asking again who leads.
const LEADER_PAUSE: Duration = Duration::from_millis(100);

/// How long to wait before the leader is asked again whether it has heard a node.
const RECHECK_PAUSE: Duration = Duration::from_millis(100);

/// A member that lacks entries, and stores none of them for so long, counts as one that stores nothing. The slowest disks that
/// are of any use take less for a write.
const STORING_PATIENCE: Duration = Duration::from_secs(1);

/// All answers, before they become rows.
#[derive(Default)]
struct Answers {
    answers: Vec<(SocketAddr, StatusReply)>,
    unanswered: BTreeMap<SocketAddr, CallFailure>,
    unresolved: Vec<String>,
    /// See [`Answers::find_idle_members`].
    idle: BTreeSet<Bytes>,
}

impl Client {
    /// Asks all endpoints, and every node that they know of, for their status.
    ///
    /// Works without a leader and without a quorum.
    ///
    /// # Errors
    /// [`ClientError::NoNodeAnswered`] when not a single node answers.
    pub async fn status(&mut self) -> Result<Survey, ClientError> {
        Ok(self.status_and_zones().await?.0)
    }

    /// [`Client::status`], and the zones of the nodes that answer and have one, by [`NodeRow::node_id`].
    ///
    /// # Errors
    /// As [`Client::status`].
    pub async fn status_and_zones(
        &mut self,
    ) -> Result<(Survey, BTreeMap<String, String>), ClientError> {
        let deadline = self.deadline();
        let mut found = self.survey(ROUNDS_MAX, deadline).await?;
        let connector = &self.shared.connections.connector();
        found.await_fresh_contacts(connector, deadline).await;
        found.find_idle_members(connector, deadline).await;
        let zone = |it: &StatusReply| Some((hex(&it.node.as_ref()?.node_id), printable(&it.zone)));
        let zones = found.all().filter(|it| !it.zone.is_empty());
        Ok((summary(&found), zones.filter_map(zone).collect()))
    }

    /// The addresses from which programs have called in plain text within the last hour, while the cluster becomes secure.
    ///
    /// # Errors
    /// [`ClientError::NoNodeAnswered`] when not a single node answers. [`ClientError::Rejected`] when a node seems to run and does not
    /// answer: only that node knows its callers.
    pub async fn plain_callers(&mut self) -> Result<BTreeSet<String>, ClientError> {
        let deadline = self.deadline();
        loop {
            let found = self.survey_with_retries(ROUNDS_MAX, deadline).await?;
            let silent = found.silent_but_alive();
            let callers = found.all().flat_map(|answer| &answer.plain_callers);
            let callers: BTreeSet<String> = callers.cloned().collect();
            if silent.is_empty() {
                return Ok(callers);
            }
            if Instant::now() + RECHECK_PAUSE + STATUS_DEADLINE >= deadline {
                let known = match callers.is_empty() {
                    true => "none".to_owned(),
                    false => Vec::from_iter(callers).join(", "),
                };
                return Err(ClientError::Rejected(format!(
                    "These nodes seem to run, and did not say who calls them in plain text: {}. Such callers of the other \
                     nodes: {known}. Try again, or say --yes to cut all of them off. Nothing was changed",
                    silent.join(", ")
                )));
            }
            sleep(RECHECK_PAUSE).await;
        }
    }

    /// Polls the endpoints until one of them knows a leader, and returns that leader. If they name different leaders, the answer
    /// with the highest term wins.
    ///
    /// # Errors
    /// [`ClientError::NoLeader`] when none appears within the timeout, [`ClientError::OtherCluster`] when the
    /// endpoints belong to several clusters.
    pub async fn leader(&mut self) -> Result<NodeReference, ClientError> {
        let deadline = self.deadline();
        let mut previous_error = None;
        loop {
            // 1: asks only the endpoints, and not the further nodes that they name.
            let found = self.survey(1, deadline).await;
            let is_last_round = Instant::now() + LEADER_PAUSE >= deadline;
            // The last poll may fail only because the time is up. Then "no leader" from the previous poll is the better error.
            let better_error = previous_error.filter(|_| is_last_round);
            let found = found.map_err(|error| better_error.unwrap_or(error))?;
            let answers = found.answers.iter();
            let clusters = answers.map(|(address, answer)| (*address, cluster_of(answer)));
            // Fails unless all answers come from the same cluster.
            self.pin_all(&clusters.collect())?;
            if let Some(leader) = leader_of(&found) {
                return Ok(leader.clone());
            }
            let addresses = found.answers.iter().map(|(address, _)| address.to_string());
            let names = addresses.collect::<Vec<_>>().join(", ");
            let error = ClientError::NoLeader(format!("{names} know none"));
            if is_last_round {
                return Err(error);
            }
            previous_error = Some(error);
            sleep(LEADER_PAUSE).await;
        }
    }

    /// Finds the one node that the user means by `word`, which is a name, an address, or a prefix of a node id
    /// (rule: an order names one node). Commands such as `leave` then send the id, because a replacement node may have the same
    /// name and address as the old node.
    ///
    /// # Errors
    /// [`ClientError::Usage`] when no node or several nodes match; the error lists the matching nodes with id and
    /// health.
    pub async fn node_called(&mut self, word: &str) -> Result<NodeReference, ClientError> {
        let deadline = self.deadline();
        // Checks that the endpoints belong to one cluster. `false`: the cluster id itself is not needed.
        self.first_contact(deadline, false).await?;
        // Gets the status of the endpoints, and of all nodes that they know.
        let found = self.survey_with_retries(ROUNDS_MAX, deadline).await?;
        let nodes = found.known_nodes();
        let matching: Vec<&NodeReference> =
            nodes.values().filter(|it| is_called(word, it)).collect();
        match matching.as_slice() {
            [one] => Ok((*one).clone()),
            [] => {
                let known: Vec<String> = nodes.values().map(display_name).collect();
                let known = known.join(", ");
                let sentence = format!("No node is called {word}; there are {known}");
                Err(ClientError::Usage(sentence))
            }
            several => {
                // The rows of `raft-client status` have the health, which helps the user to tell the nodes apart.
                let rows = summary(&found).nodes;
                let lines = several.iter().map(|node| {
                    let id = hex(&node.node_id);
                    let row = rows.iter().find(|row| row.node_id == id);
                    let health = row.map_or("unknown", |row| &row.health);
                    let (name, address) = (printable(&node.name), printable(&node.address));
                    format!("\n  {id}  {name} at {address}: {health}")
                });
                let lines: String = lines.collect();
                Err(ClientError::Usage(format!(
                    "Several nodes are called {word}; nothing was done. Name one by the beginning of its id:{lines}"
                )))
            }
        }
    }

    /// The node at the only endpoint.
    ///
    /// # Errors
    /// [`ClientError::Usage`] when there are several endpoints, since it is not clear which one is meant.
    pub async fn node_behind_endpoint(&mut self) -> Result<NodeReference, ClientError> {
        let found = self.survey_with_retries(1, self.deadline()).await?;
        let ([(_, answer)], true) = (found.answers.as_slice(), found.unanswered.is_empty()) else {
            let sentence = "There are several endpoints: say which node is meant, by its name";
            return Err(ClientError::Usage(sentence.to_owned()));
        };
        let nameless = || ClientError::Invalid("the node does not say who it is".to_owned());
        answer.node.clone().ok_or_else(nameless)
    }

    /// Asks every address of every endpoint whether it serves, by the standard gRPC health check. Returns the addresses if all do.
    ///
    /// # Errors
    /// [`ClientError::NotServing`] when a node does not serve, [`ClientError::NoNodeAnswered`] when a node does not
    /// answer.
    pub async fn health(&mut self) -> Result<Vec<SocketAddr>, ClientError> {
        let deadline = self.deadline();
        let resolved = resolve(&self.options.endpoints, self.options.timeout).await;
        if let Some(first) = resolved.unresolved.into_iter().next() {
            return Err(ClientError::NoNodeAnswered { tried: first });
        }
        for address in &resolved.addresses {
            let failed = |failure: CallFailure| failure.into_error(*address);
            let time_limit = until(deadline).min(STATUS_DEADLINE);
            let channel = connect(&self.options.credentials, *address, time_limit).await;
            let mut health = HealthClient::new(channel.map_err(|it| failed(it.into()))?);
            let check = health.check(HealthCheckRequest::default());
            let reply = answer_or_failure(timeout(until(deadline), check).await).map_err(failed)?;
            let state = reply.get_ref().status();
            if state != ServingStatus::Serving {
                let sentence = format!("{address} says {}", state.as_str_name());
                return Err(ClientError::NotServing(sentence));
            }
        }
        Ok(resolved.addresses)
    }

    /// A survey that prepares a request. While no node answers, it tries again for as long as the request itself would.
    async fn survey_with_retries(
        &mut self,
        rounds: usize,
        deadline: Instant,
    ) -> Result<Answers, ClientError> {
        let (begun, mut pause) = (Instant::now(), PAUSE_MIN);
        loop {
            let failed = match self.try_survey(rounds, deadline).await {
                Ok(found) => return Ok(found),
                Err(failed) => failed,
            };
            self.shared.connections.double_deadline_after(&failed);
            let next_attempt = Instant::now() + back_off(&mut pause);
            // An attempt without time to connect would only replace a good error by a poor one.
            if next_attempt + CONNECT_DEADLINE >= deadline
                || failed.is_hopeless(begun, next_attempt)
            {
                return Err(failed.error(&self.options.endpoints, None));
            }
            sleep_until(next_attempt).await;
        }
    }

    /// A survey with a single attempt, for commands that report the state of this moment. It is only repeated to give nodes that are far
    /// away more time to connect.
    async fn survey(&mut self, rounds: usize, deadline: Instant) -> Result<Answers, ClientError> {
        loop {
            let failed = match self.try_survey(rounds, deadline).await {
                Ok(found) => return Ok(found),
                Err(failed) => failed,
            };
            let connections = &self.shared.connections;
            let has_grown = connections.double_deadline_after(&failed);
            if !has_grown || until(deadline) < connections.deadline() {
                return Err(failed.error(&self.options.endpoints, None));
            }
        }
    }

    /// Asks the endpoints for their status, then the nodes that they name, and so on for `rounds` rounds: with 1, only the endpoints.
    /// The answers are sorted by address. It is an error if no node answers.
    async fn try_survey(&mut self, rounds: usize, deadline: Instant) -> Result<Answers, Round> {
        let resolved = resolve(&self.options.endpoints, until(deadline)).await;
        let ask = |address| status_of(self.shared.connections.connector(), address, deadline);
        // `named` picks the addresses for the next round: nodes that an answer mentions, and that have not answered yet.
        let endpoints = &resolved.addresses;
        let named = |all: &[_]| named_without_answer(&split_off_foreign(all, endpoints).0);
        let (all, mut unanswered) =
            ask_around(endpoints.clone(), rounds, deadline, ask, named).await;
        let (mut answers, foreign) = split_off_foreign(&all, endpoints);
        for (address, _) in foreign {
            let sentence = "a node of another cluster is at its address".to_owned();
            unanswered.insert(
                address,
                CallFailure::of_kind(ErrorKind::OtherCluster, sentence),
            );
        }
        if answers.is_empty() {
            return Err(Round {
                failures: Vec::from_iter(unanswered),
                unresolved: resolved.unresolved,
            });
        }
        answers.sort_by_key(|(address, _)| *address);
        Ok(Answers {
            answers,
            unanswered,
            unresolved: resolved.unresolved,
            // The members that store no entries. Only `status` fills this in, by `find_idle_members`.
            idle: BTreeSet::new(),
        })
    }
}

/// Asks one node for its status, on a connection of its own.
async fn status_of(
    mut connector: Connector,
    address: SocketAddr,
    deadline: Instant,
) -> Result<StatusReply, CallFailure> {
    connector.deadline = connector.deadline.max(FAR_NODE_DEADLINE);
    Ok(ask_for_status(connector, address, deadline).await?.1)
}

impl Answers {
    /// Makes `raft-client status` accurate just after a crash. A node may refuse this client's TCP connection although the leader
    /// heard from it a moment ago. Either the node has just died, or only this client cannot reach it. To find out which, this
    /// polls the leader until the leader has heard from the node after the refusal, or has not heard from it for too long. The
    /// leader's last answer replaces its first one. The answers of the other nodes stay as they are.
    async fn await_fresh_contacts(&mut self, connector: &Connector, deadline: Instant) {
        let (refusals_seen_at, refused) = (Instant::now(), self.refused());
        for (address, answer) in std::mem::take(&mut self.answers) {
            let mut answer = Ok(answer);
            // The time from the refusals to the sending of the latest poll. The arrival of its answer proves nothing: it may be
            // delayed.
            let mut asked_after = Duration::ZERO;
            // `is_in_doubt` holds only for a leader's answer that leaves open whether a refusing node lives.
            while let Ok(status) = &answer
                && is_in_doubt(status, &refused, asked_after)
                && Instant::now() + RECHECK_PAUSE < deadline
            {
                sleep(RECHECK_PAUSE).await;
                asked_after = refusals_seen_at.elapsed();
                answer = status_of(connector.clone(), address, deadline).await;
            }
            match answer {
                Ok(status) => self.answers.push((address, status)),
                Err(failure) => _ = self.unanswered.insert(address, failure),
            }
        }
    }

    /// Finds the *idle* members, and stores their ids in `self.idle`: members that answer the leader but append no entries, for
    /// example because their disk is full. It starts with the members whose match index is below the leader's last index, and
    /// polls the leader for [`STORING_PATIENCE`]. A member whose match index does not grow in that time is idle. If the deadline
    /// comes first, or the leader fails or changes, nothing is stored.
    async fn find_idle_members(&mut self, connector: &Connector, deadline: Instant) {
        let (since, refused) = (Instant::now(), self.refused());
        let Some((address, leader)) = self.leader() else {
            return;
        };
        // Maps each lagging member to its match index. Nodes that refused this client's connection are left out: they are probably
        // dead.
        let mut idle = lagging_members(leader, &refused);
        while !idle.is_empty() && since.elapsed() < STORING_PATIENCE {
            if Instant::now() + RECHECK_PAUSE >= deadline {
                return;
            }
            sleep(RECHECK_PAUSE).await;
            let Ok(latest) = status_of(connector.clone(), *address, deadline).await else {
                return;
            };
            if !leads(&latest) || latest.term != leader.term {
                return;
            }
            idle.retain(|node_id, stored| {
                status_in(Some(&latest), node_id).is_some_and(|it| it.match_index <= *stored)
            });
        }
        self.idle = idle.into_keys().collect();
    }

    /// What all nodes have answered.
    fn all(&self) -> impl Iterator<Item = &StatusReply> + Clone {
        self.answers.iter().map(|(_, answer)| answer)
    }

    /// The answer of the leader, if it gave one.
    fn leader(&self) -> Option<&(SocketAddr, StatusReply)> {
        let leaders = self.answers.iter().filter(|(_, answer)| leads(answer));
        leaders.max_by_key(|(_, answer)| answer.term)
    }

    /// Every node that has answered, or that another one names, by id. Name and address come from the first answer that has them: a
    /// node that joined late may know only the id of one that had gone by then.
    fn known_nodes(&self) -> BTreeMap<Bytes, NodeReference> {
        let mut known: BTreeMap<Bytes, NodeReference> = BTreeMap::new();
        for node in nodes_in(self.all()) {
            let merged = known.entry(node.node_id.clone());
            let merged = merged.or_insert_with(|| node.clone());
            if merged.name.is_empty() {
                merged.name.clone_from(&node.name);
            }
            if merged.address.is_empty() {
                merged.address.clone_from(&node.address);
            }
        }
        known
    }

    /// The names of the nodes that are alive by gossip, and have neither answered nor refused this client.
    fn silent_but_alive(&self) -> Vec<String> {
        let is_silent = |address| match self.unanswered.get(&address) {
            Some(CallFailure::Connect(error)) => !error.refused && !error.denied,
            Some(CallFailure::Refused(_)) => false,
            // A new node may answer at the address of a silent one.
            _ => self.answers.iter().all(|(at, _)| *at != address),
        };
        let mut silent = named_without_answer(&self.answers);
        silent.retain(|address| is_silent(*address));
        let nodes = best_view(self.all()).into_iter().flat_map(|it| &it.nodes);
        let alive = nodes
            .filter(|it| it.health == "alive")
            .flat_map(|it| &it.node);
        let nodes = alive.filter(|node| address_of(node).is_some_and(|it| silent.contains(&it)));
        nodes.map(display_name).collect()
    }

    /// The addresses at which a machine answered that no process listens.
    fn refused(&self) -> BTreeSet<SocketAddr> {
        let refuses = |it: &CallFailure| matches!(it, CallFailure::Connect(error) if error.refused);
        let refused = self
            .unanswered
            .iter()
            .filter(|(_, failure)| refuses(failure));
        refused.map(|(address, _)| *address).collect()
    }
}

/// The status of nodes, each with the address at which it has answered.
type Statuses = Vec<(SocketAddr, StatusReply)>;

/// Returns the answers that count, and those of nodes that have only taken the address of a member. Such a node is of no cluster of the
/// `endpoints`, and these do not know its id. While they have no leader, a cluster that began by a recovery counts, too.
fn split_off_foreign(
    all: &[(SocketAddr, StatusReply)],
    endpoints: &[SocketAddr],
) -> (Statuses, Statuses) {
    let is_led = all
        .iter()
        .any(|(address, it)| endpoints.contains(address) && it.leader.is_some());
    let may_be_successor = |it: &StatusReply| !is_led && !it.recovered.is_empty();
    let own = all
        .iter()
        .filter(|(address, it)| endpoints.contains(address) || may_be_successor(it));
    let own = own.map(|(_, it)| it);
    let known = BTreeSet::from_iter(nodes_in(own.clone()).map(|it| &it.node_id));
    let clusters = BTreeSet::from_iter(own.map(|it| &it.cluster_id));
    all.iter().cloned().partition(|(_, it)| {
        let is_known = it.node.iter().any(|node| known.contains(&node.node_id));
        is_known
            || it.cluster_id.is_empty()
            || clusters.contains(&it.cluster_id)
            || clusters.iter().all(|id| id.is_empty())
    })
}

/// The addresses of nodes that others named and that have not answered under any address.
fn named_without_answer(answers: &[(SocketAddr, StatusReply)]) -> Vec<SocketAddr> {
    let answers = answers.iter().map(|(_, answer)| answer);
    let own = answers.clone().flat_map(|answer| &answer.node);
    let answered: BTreeSet<&Bytes> = own.map(|node| &node.node_id).collect();
    let unanswered = nodes_in(answers).filter(|node| !answered.contains(&node.node_id));
    unanswered.filter_map(address_of).collect()
}

fn leader_of(found: &Answers) -> Option<&NodeReference> {
    let named = found
        .all()
        .filter_map(|it| Some((it.term, it.leader.as_ref()?)));
    let named = named.filter(|(_, leader)| !leader.name.is_empty());
    Some(named.max_by_key(|(term, _)| *term)?.1)
}

/// What an answer says of this node.
fn status_in<'a>(view: Option<&'a StatusReply>, node_id: &Bytes) -> Option<&'a NodeStatus> {
    let mut nodes = view.into_iter().flat_map(|view| &view.nodes);
    let is_it = |node: &NodeReference| node.node_id == *node_id;
    nodes.find(|status| status.node.as_ref().is_some_and(is_it))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_answers_at_the_address_of_a_dead_one_is_not_silent() {
        let at = |host| SocketAddr::from(([10, 0, 0, host], 6004));
        let nodes = [(1, 1, "alive"), (2, 1, "dead"), (3, 3, "alive")].map(|(id, host, health)| {
            NodeStatus {
                node: Some(NodeReference {
                    node_id: vec![id; 16].into(),
                    name: format!("n{host}"),
                    address: at(host).to_string(),
                }),
                health: health.to_owned(),
                ..NodeStatus::default()
            }
        });
        let answer = StatusReply {
            node: nodes[0].node.clone(),
            nodes: nodes.into(),
            ..StatusReply::default()
        };
        let found = Answers {
            answers: vec![(at(1), answer)],
            ..Answers::default()
        };
        assert_eq!(found.silent_but_alive(), ["n3"]);
    }
}
