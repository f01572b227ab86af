//! Asks every node about itself, and joins the answers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use wire::raft::{ErrorKind, NodeReference, NodeStatus, StatusReply};
use wire::tls::SPEAKS_PLAIN_TEXT;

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
use crate::verdict::{
    CONTACT_NOW_MS, ClusterHealth, Seen, State, Trouble, best_view, is_in_doubt, judge,
    lagging_voters, leads, nodes_in,
};

/// How long to wait until all nodes support keys that expire. A new leader waits for about so long for members that are away.
const EXPIRY_PATIENCE: Duration = Duration::from_secs(12);

/// How long to wait before asking again who leads.
const LEADER_PAUSE: Duration = Duration::from_millis(100);

/// How long to wait before new nodes are asked again whether they vote.
const VOTE_PAUSE: Duration = Duration::from_millis(500);

/// How long to try to ask the leader whether new voters have caught up: longer than an election takes.
const LEADER_PATIENCE: Duration = Duration::from_secs(5);

/// How long to wait before the leader is asked again whether it has heard a node.
const RECHECK_PAUSE: Duration = Duration::from_millis(100);

/// A voter that lacks entries, and stores none of them for so long, counts as one that stores nothing. The slowest disks that
/// are of any use take less for a write.
const STORING_PATIENCE: Duration = Duration::from_secs(1);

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

/// All answers, before they become rows.
#[derive(Default)]
struct Answers {
    answers: Vec<(SocketAddr, StatusReply)>,
    unanswered: BTreeMap<SocketAddr, CallFailure>,
    unresolved: Vec<String>,
    /// See [`Answers::find_idle_voters`].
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
        let deadline = self.deadline();
        let mut found = self.survey(ROUNDS_MAX, deadline).await?;
        let connector = &self.shared.connections.connector();
        found.await_fresh_contacts(connector, deadline).await;
        found.find_idle_voters(connector, deadline).await;
        Ok(summary(&found))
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

    /// Waits until the key-value store of this cluster supports keys that expire (SETEX, TTL, locks). They need version 2 of the
    /// store. The cluster activates a version only when a majority of the voters, and every member that has answered lately, can
    /// run it (rule: version in force). A new cluster needs a moment for that. During a rolling upgrade it normally happens after
    /// the last node is upgraded.
    ///
    /// # Errors
    /// [`ClientError::Rejected`] when version 2 is not active in time; the errors of [`Client::status`].
    #[doc(hidden)]
    pub async fn wait_for_expiry_support(&mut self) -> Result<(), ClientError> {
        let deadline = self.deadline();
        let give_up_at = deadline.min(Instant::now() + EXPIRY_PATIENCE);
        loop {
            let found = self.survey_with_retries(ROUNDS_MAX, deadline).await?;
            // One node with version 2 active is enough, because the activation is committed. And if no node runs an old key-value
            // store, the cluster has another state machine, so there is nothing to wait for.
            if found.all().any(|it| it.machine_version >= 2) || !found.all().any(has_old_store) {
                return Ok(());
            }
            if Instant::now() + LEADER_PAUSE >= give_up_at {
                return Err(ClientError::Rejected(
                    "Keys that end are not in force yet: a node has an older key-value store, or none that runs. Nothing was \
                     written: upgrade the programs of all nodes, and try again some seconds later"
                        .to_owned(),
                ));
            }
            sleep(LEADER_PAUSE).await;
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

    /// Waits until the node at every endpoint serves requests, is a voter, and has caught up with the leader. The goal for
    /// catching up is the leader's commit index when it is first asked. A new node serves as a learner before it votes, and adds
    /// no fault tolerance until then.
    ///
    /// Only the leader knows who has caught up. If it gives this client no answer for some seconds while the endpoints serve, that
    /// check is left out: the client may have no route to the leader, or no credential for it.
    ///
    /// # Errors
    /// [`ClientError::NotServing`] when one does not vote within the timeout, [`ClientError::NoNodeAnswered`] when none answers.
    pub async fn wait_for_votes(&mut self) -> Result<(), ClientError> {
        self.wait_for_standing(&["voter"]).await
    }

    /// Like [`Client::wait_for_votes`], but an endpoint may also be a *spare*: a learner that has caught up, while the cluster has at
    /// least three voters, and all of them answer the leader and have caught up. Only the leader can confirm that.
    ///
    /// # Errors
    /// As [`Client::wait_for_votes`].
    pub async fn wait_for_votes_or_spares(&mut self) -> Result<(), ClientError> {
        self.wait_for_standing(&["voter", "learner"]).await
    }

    /// Waits until every endpoint serves, has one of the `wanted` standings, and has caught up.
    async fn wait_for_standing(&mut self, wanted: &[&str]) -> Result<(), ClientError> {
        let (begun, deadline) = (Instant::now(), self.deadline());
        // These keep their values from poll to poll. The first lag check that reaches the leader sets `goal_index`.
        let (mut goal_index, mut lag_sentence, mut why_waiting) = (None, None, None);
        // Since when all endpoints have served and voted.
        let mut voting_since = Instant::now();
        let patience = LEADER_PATIENCE.min(self.options.timeout / 4);
        loop {
            // 1: asks only the endpoints for their status. `error` is returned if there is no time for another poll.
            let error = match self.survey(1, deadline).await {
                Ok(found) => {
                    // First condition: every endpoint serves and votes. Only then the second one is checked: none of them lags.
                    why_waiting = found.without_standing(wanted);
                    if why_waiting.is_none() {
                        let lag_check =
                            self.lagging_node(&found, &mut goal_index, begun.elapsed(), deadline);
                        // If the leader does not answer now, what it said before still counts.
                        lag_sentence = lag_check.await.unwrap_or(lag_sentence);
                        why_waiting.clone_from(&lag_sentence);
                        let needs_leader = found.has_spare() || voting_since.elapsed() < patience;
                        if goal_index.is_none() && needs_leader {
                            why_waiting =
                                Some("the leader has not said who has caught up".to_owned());
                        }
                    } else {
                        voting_since = Instant::now();
                    }
                    match &why_waiting {
                        Some(sentence) => ClientError::NotServing(sentence.clone()),
                        None => return Ok(()),
                    }
                }
                // This poll may have failed only because the time is up. Then the reason from the previous poll is the better
                // error.
                Err(error) => {
                    voting_since = Instant::now();
                    why_waiting.take().map_or(error, ClientError::NotServing)
                }
            };
            if Instant::now() + VOTE_PAUSE >= deadline {
                return Err(error);
            }
            sleep(VOTE_PAUSE).await;
        }
    }

    /// Asks the leader whether one of the nodes in `endpoints` has not stored the log up to the index `goal_index`, as happens with
    /// a full disk. The first call sets `goal_index` to the leader's commit index, so that the goal does not move. If one of them is a
    /// spare, all voters are checked too: the leader must have heard each just now, and within the time that this client has `waited`.
    ///
    /// Returns `Some(Some(sentence))` about the first such node, `Some(None)` if there is none, and `None` if no leader answered.
    async fn lagging_node(
        &mut self,
        endpoints: &Answers,
        goal_index: &mut Option<u64>,
        waited: Duration,
        deadline: Instant,
    ) -> Option<Option<String>> {
        // The leader may be none of the endpoints, so all known nodes are asked for their status.
        let found = self.survey(ROUNDS_MAX, deadline).await.ok()?;
        let (_, leader) = found.leader()?;
        let goal_index = *goal_index.get_or_insert(leader.commit_index);
        let leader_id = leader.node.as_ref().map(|node| &node.node_id);
        let lagging = endpoints.answers.iter().find_map(|(address, answer)| {
            let node = answer.node.as_ref()?;
            // The leader's match index for this node. The leader itself never counts as lagging.
            let stored = status_in(Some(leader), &node.node_id)?.match_index;
            let lags = leader_id != Some(&node.node_id) && stored < goal_index;
            let name = display_name(node);
            lags.then(|| format!("{name} at {address} has stored {stored} of {goal_index} entries"))
        });
        let recently = waited.min(Duration::from_millis(CONTACT_NOW_MS));
        let missing = missing_voter(leader, goal_index, recently);
        Some(lagging.or(missing.filter(|_| endpoints.has_spare())))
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
            // The voters that store no entries. Only `status` fills this in, by `find_idle_voters`.
            idle: BTreeSet::new(),
        })
    }
}

/// Asks one node for its status, on a connection of its own.
async fn status_of(
    connector: Connector,
    address: SocketAddr,
    deadline: Instant,
) -> Result<StatusReply, CallFailure> {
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

    /// Finds the *idle* voters, and stores their ids in `self.idle`: voters that answer the leader but append no entries, for
    /// example because their disk is full. It starts with the voters whose match index is below the leader's last index, and
    /// polls the leader for [`STORING_PATIENCE`]. A voter whose match index does not grow in that time is idle. If the deadline
    /// comes first, or the leader fails or changes, nothing is stored.
    async fn find_idle_voters(&mut self, connector: &Connector, deadline: Instant) {
        let (since, refused) = (Instant::now(), self.refused());
        let Some((address, leader)) = self.leader() else {
            return;
        };
        // Maps each lagging voter to its match index. Nodes that refused this client's connection are left out: they are probably
        // dead.
        let mut idle = lagging_voters(leader, &refused);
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

    /// Whether one of the endpoints, which all serve, has no vote.
    fn has_spare(&self) -> bool {
        self.without_standing(&["voter"]).is_some()
    }

    /// Which endpoint gave no answer, does not serve, or has none of the `wanted` standings.
    fn without_standing(&self, wanted: &[&str]) -> Option<String> {
        let unanswered = self.unanswered.keys();
        let unanswered = unanswered.map(|address| format!("{address} does not answer"));
        let unresolved = self.unresolved.iter();
        let unresolved = unresolved.map(|endpoint| format!("there is no node at {endpoint}"));
        let answers = self.answers.iter().filter_map(|(address, answer)| {
            let node = answer.node.as_ref()?;
            let own = status_in(Some(answer), &node.node_id);
            let is_wanted = own.is_some_and(|it| wanted.contains(&&*it.standing));
            let is_done = is_wanted && !answer.joint && answer.not_serving.is_empty();
            (!is_done).then(|| format!("{} at {address} does not vote yet", display_name(node)))
        });
        unanswered.chain(unresolved).chain(answers).next()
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

/// Why the voters in the status of the `leader` may not survive a further loss: they are too few, or one has not stored `goal_index`,
/// or was not heard within the time `recently`.
fn missing_voter(leader: &StatusReply, goal_index: u64, recently: Duration) -> Option<String> {
    let mut voters = leader.nodes.iter().filter(|it| it.standing == "voter");
    if leader.joint || voters.clone().count() < 3 {
        return Some("the voters are changing, or are fewer than three".to_owned());
    }
    let leader_id = leader.node.as_ref().map(|node| &node.node_id);
    voters.find_map(|it| {
        let node = it
            .node
            .as_ref()
            .filter(|node| Some(&node.node_id) != leader_id)?;
        let is_heard = !it.is_unheard && Duration::from_millis(it.contact_ms_ago) < recently;
        let is_missing = !is_heard || it.match_index < goal_index;
        is_missing.then(|| format!("the voter {} is silent, or behind", display_name(node)))
    })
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

/// Whether this node has a key-value store that refuses keys that expire. They came with its version 2.
fn has_old_store(status: &StatusReply) -> bool {
    status.state_machine.starts_with("key-value ") && status.machine_version < 2
}

/// Combines the answers of all nodes into what `raft-client status` shows: facts about the cluster, a row for each node, the
/// health of the cluster, and the alarms. Where the nodes disagree, one answer is believed, the `view`: the leader's if possible.
fn summary(found: &Answers) -> Survey {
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
                advice: "read its log. If it is new, it needs a valid LEEKY_JOIN_TOKEN".to_owned(),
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

/// What an answer says of this node.
fn status_in<'a>(view: Option<&'a StatusReply>, node_id: &Bytes) -> Option<&'a NodeStatus> {
    let mut nodes = view.into_iter().flat_map(|view| &view.nodes);
    let is_it = |node: &NodeReference| node.node_id == *node_id;
    nodes.find(|status| status.node.as_ref().is_some_and(is_it))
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
