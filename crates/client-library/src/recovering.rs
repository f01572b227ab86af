//! The side of a recovery that leads it. It asks every reachable node for the state of its log, makes all of them
//! promise to take part, and lets one node begin the new cluster (rules: best log for a recovery; promised to one
//! recovery). [`raft_core::recovery`] decides whether the new cluster may begin.
//!
//! One of the nodes may be stopped. Its log is then read from its data directory ([`Stopped`]).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raft_core::recovery::{Objection, Survivor, best, may_begin};
use raft_core::{ClusterId, Configuration, NodeId, Position};
use raft_disk::addresses::{self, ADDRESSES_FILE, OWN_ADDRESS_FILE};
use raft_disk::recovery::Stage;
use raft_disk::stopped::Stopped;
use raft_disk::{KEEP_FILES, QUARANTINE_FILE, REPLAY_FILE};
use tokio::time::{Instant, sleep, timeout};
use wire::raft::{ErrorKind, NodeReference, RecoverReply, RecoverRequest, RecoverStep};

use crate::around::{ROUNDS_MAX, ask_around};
use crate::basics::{hex, printable};
use crate::client::Client;
use crate::connection::{connect, service};
use crate::credentials::Credentials;
use crate::endpoints::resolve;
use crate::error::ClientError;
use crate::failure::{CallFailure, answer_or_failure};
use crate::names::{address_of, display_name, short_id};
use crate::retry::no_node_answered;

/// How long one node may take to accept a connection. It is long, because a slow node must not count as lost.
const REACH_DEADLINE: Duration = Duration::from_secs(1);

/// How long one node may take to answer. Before a node promises, it waits to see whether there is a leader.
const ANSWER_DEADLINE: Duration = Duration::from_secs(5);

/// Between two looks whether the new cluster is there.
const PAUSE: Duration = Duration::from_millis(200);

/// All nodes that answered, and the addresses that did not.
#[derive(Debug)]
pub struct Survivors {
    credentials: Credentials,
    logs: BTreeMap<NodeId, NodeLog>,
    /// Why an address gave no answer.
    unanswered: BTreeMap<SocketAddr, CallFailure>,
    /// The node whose log the new cluster begins with.
    source: NodeId,
    /// The lost cluster.
    cluster_id: Bytes,
    /// The new one.
    successor: Bytes,
    /// Another cluster that took the place of this one already, and where it answers.
    replaced: Option<(Bytes, SocketAddr)>,
    /// The source, if its daemon does not run.
    stopped: Option<Stopped>,
}

/// What one node has left of the lost cluster.
#[derive(Debug)]
struct NodeLog {
    /// Where it answers. None: it does not run, and its log was read from its data directory.
    address: Option<SocketAddr>,
    reply: RecoverReply,
    survivor: Survivor,
}

impl NodeLog {
    /// For a disaster recovery: parses the `reply` in which the running node at `address` describes its log. Returns the node's
    /// id and the description. `None`: a field of the reply is missing or malformed.
    fn new(address: SocketAddr, reply: RecoverReply) -> Option<(NodeId, NodeLog)> {
        let node = NodeId(wire::id_from_bytes("node_id", &reply.node.as_ref()?.node_id).ok()?);
        let wire::raft::Position { index, term } = reply.ends?;
        let configuration = Configuration::decode(&mut reply.configuration.clone()).ok()?;
        // The facts that decide which node's log the new cluster starts from.
        let survivor = Survivor {
            // The last entry of the log.
            ends: Position { index, term },
            configuration: Arc::new(configuration),
            // A running node counts as able to vote in the old cluster. Only for a stopped node can this be false.
            may_vote: true,
        };
        let log = NodeLog {
            address: Some(address),
            reply,
            survivor,
        };
        Some((node, log))
    }

    /// For a disaster recovery: describes the log of a stopped node, from what was read in its data directory. Builds the reply
    /// that the node would have sent, so that the other code can treat running and stopped nodes alike.
    fn of_stopped(stopped: &Stopped) -> NodeLog {
        // The log has only the ids of the members. The daemon keeps their names and addresses in these files.
        let read = |name: &&str| addresses::read(&Path::new(&stopped.path()).join(name));
        let known = BTreeMap::from_iter([ADDRESSES_FILE, OWN_ADDRESS_FILE].iter().flat_map(read));
        let reference = |node: NodeId| {
            let known = known
                .get(&node)
                .map(|it| (it.name.clone(), it.address.to_string()));
            let (name, address) = known.unwrap_or_default();
            NodeReference {
                node_id: wire::id_bytes(node.0),
                name,
                address,
            }
        };
        let members = stopped.configuration.members().into_iter();
        let has_file = |name| Path::new(&stopped.path()).join(name).exists();
        let mut reply = RecoverReply {
            node: Some(reference(stopped.node)),
            cluster_id: wire::id_bytes(stopped.cluster_id.0),
            snapshot_index: stopped.snapshot_index,
            members: members.map(reference).collect(),
            state_differs: has_file(QUARANTINE_FILE) || has_file(REPLAY_FILE),
            ..RecoverReply::default()
        };
        // Before it stopped, the node may have agreed to an earlier recovery attempt. `successor` is the id of that attempt's new
        // cluster, and `source` is the node whose log that cluster starts from.
        if let Some(promised) = &stopped.promised {
            reply.successor = wire::id_bytes(promised.successor.0);
            reply.source = Some(reference(promised.source));
            reply.begun = promised.stage == Stage::Begun;
        }
        // The facts that decide whether the new cluster may start from this log.
        let survivor = Survivor {
            ends: stopped.last,
            configuration: stopped.configuration.clone(),
            may_vote: stopped.may_vote(),
        };
        NodeLog {
            address: None,
            reply,
            survivor,
        }
    }

    /// The addresses of the nodes that it knows.
    fn known_addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.reply.members.iter().filter_map(address_of)
    }

    /// Sends a step of the recovery to this node. `None`: the node does not run, so nothing was sent.
    async fn ask(
        &self,
        credentials: &Credentials,
        request: RecoverRequest,
    ) -> Result<Option<RecoverReply>, ClientError> {
        let Some(address) = self.address else {
            return Ok(None);
        };
        let is_change = request.step() != RecoverStep::Look;
        match ask(credentials, address, request).await {
            Err(failure) if is_change && leaves_doubt(&failure) => {
                let (name, reason) = (self.name(), failure.reason());
                Err(ClientError::OutcomeUnknown(format!(
                    "{name} at {address} has not confirmed a step of the recovery ({reason}). Begin no recovery elsewhere. When \
                     that node answers, `raft-client status` shows how far it is, and the same command goes on from there"
                )))
            }
            reply => reply.map(Some).map_err(|it| it.into_error(address)),
        }
    }

    fn name(&self) -> String {
        self.reply
            .node
            .as_ref()
            .map(display_name)
            .unwrap_or_default()
    }
}

/// Whether a node may have taken the step of a recovery that has failed in this way.
fn leaves_doubt(failure: &CallFailure) -> bool {
    match failure.refusal() {
        Some(refusal) => refusal.kind == ErrorKind::OutcomeUnknown,
        None => failure.may_have_executed(),
    }
}

/// Whether the program that has answered does not know of recoveries.
fn is_too_old(failure: &CallFailure) -> bool {
    matches!(failure, CallFailure::NoRaftDaemon(_))
}

/// Asks only for the state of the log.
fn log_state_request() -> RecoverRequest {
    RecoverRequest {
        step: RecoverStep::Look.into(),
        ..RecoverRequest::default()
    }
}

async fn ask(
    credentials: &Credentials,
    address: SocketAddr,
    request: RecoverRequest,
) -> Result<RecoverReply, CallFailure> {
    let mut raft = service(connect(credentials, address, REACH_DEADLINE).await?);
    let reply = answer_or_failure(timeout(ANSWER_DEADLINE, raft.recover(request)).await)?;
    Ok(reply.into_inner())
}

/// Asks the node at `address` for the state of its log.
async fn ask_log_state(
    credentials: Credentials,
    address: SocketAddr,
) -> Result<(NodeId, NodeLog), CallFailure> {
    let reply = ask(&credentials, address, log_state_request()).await?;
    NodeLog::new(address, reply)
        .ok_or_else(|| CallFailure::NoRaftDaemon("it makes no sense".to_owned()))
}

impl Client {
    /// The first step of a recovery, after a majority of the voters was lost: asks the endpoints, and all nodes that they name,
    /// for the state of their logs. Nothing is changed.
    ///
    /// It also chooses the *source*, the node with whose log a new cluster would begin. That is `stopped`, a node that was read
    /// from its data directory, if there is one; then no endpoint needs to answer. Else it is the endpoint with the best log.
    ///
    /// # Errors
    /// No endpoint answers, the endpoints belong to several clusters, or `stopped` is a copy of a node that answers.
    pub async fn survivors(&self, stopped: Option<Stopped>) -> Result<Survivors, ClientError> {
        let resolved = resolve(&self.options.endpoints, self.options.timeout).await;
        let (mut first_round, mut logs) = (resolved.addresses.clone(), BTreeMap::new());
        if let Some(stopped) = &stopped {
            let log = NodeLog::of_stopped(stopped);
            first_round.extend(log.known_addresses());
            logs.insert(stopped.node, log);
        }
        let ask = |address| ask_log_state(self.options.credentials.clone(), address);
        let member_addresses = |answers: &[(SocketAddr, (NodeId, NodeLog))]| {
            let logs = answers.iter().map(|(_, (_, log))| log);
            logs.flat_map(NodeLog::known_addresses).collect()
        };
        // No further round of asking begins after this time.
        let deadline = Instant::now() + (REACH_DEADLINE + ANSWER_DEADLINE) * ROUNDS_MAX as u32;
        let (answers, unanswered) =
            ask_around(first_round, ROUNDS_MAX, deadline, ask, member_addresses).await;
        for (address, (node, log)) in answers {
            // The running node may have later writes, and would go on as the old cluster.
            if stopped.as_ref().is_some_and(|it| it.node == node) {
                return Err(ClientError::NoRecovery(format!(
                    "a node with the id of this directory runs at {address}, and may have newer writes. Nothing was changed. Look at it: \
                     raft-client --endpoints {address} status. If it needs a recovery, recover there, without --data"
                )));
            }
            // A node may answer at several addresses. Keep the first one, which is the endpoint.
            logs.entry(node).or_insert(log);
        }
        // Only the nodes that the user has named can be the source. `clusters` has at most one id: theirs.
        let (mut clusters, candidates) =
            Self::source_candidates(&logs, &resolved.addresses, stopped.as_ref())?;
        // The best log has the highest last term, and then the highest last index. `None`: no node is preferred in a tie.
        let Some((source, cluster_id)) = best(&candidates, None).zip(clusters.pop_first()) else {
            return Err(self.without_source(unanswered, resolved.unresolved));
        };
        let mut survivors = Survivors {
            credentials: self.options.credentials.clone(),
            logs,
            unanswered,
            source,
            cluster_id,
            // The id of the new cluster.
            successor: wire::id_bytes(rand::random()),
            // `leave_out_other_clusters` sets this if an earlier recovery has replaced the cluster already.
            replaced: None,
            stopped,
        };
        survivors.leave_out_other_clusters();
        Ok(survivors)
    }

    /// The error when no endpoint has reported a log. If a node has refused, it runs, so "no node answered" would be false.
    fn without_source(
        &self,
        failures: BTreeMap<SocketAddr, CallFailure>,
        unresolved: Vec<String>,
    ) -> ClientError {
        let has_refused = |it| matches!(it, &CallFailure::Refused(_));
        let one_runs = failures.values().any(has_refused);
        match no_node_answered(failures, unresolved, &self.options.endpoints) {
            ClientError::NoNodeAnswered { tried } if one_runs => ClientError::NoRecovery(format!(
                "no endpoint has a log to begin with: {tried}. Nothing was changed. \"When most machines are gone for good\" in \
                 scripts/README.md says how to choose a node, and when to use --data"
            )),
            other => other,
        }
    }

    /// For a disaster recovery: selects from `logs` the nodes whose log the new cluster may start from. These are those that the user
    /// has named: the `stopped` node if there is one, and otherwise those at the `endpoints`. Returns their cluster id (none if there
    /// is no such node), and these nodes. It is an error if they belong to several clusters.
    fn source_candidates(
        logs: &BTreeMap<NodeId, NodeLog>,
        endpoints: &[SocketAddr],
        stopped: Option<&Stopped>,
    ) -> Result<(BTreeSet<Bytes>, BTreeMap<NodeId, Survivor>), ClientError> {
        let (mut clusters, mut candidates) = (BTreeSet::new(), BTreeMap::new());
        for (node, log) in logs {
            // If there is a stopped node, it is the only candidate.
            let is_endpoint = |address| stopped.is_none() && endpoints.contains(&address);
            // Only the stopped node has no address.
            if log.address.is_none_or(is_endpoint) {
                clusters.insert(log.reply.cluster_id.clone());
                candidates.insert(*node, log.survivor.clone());
            }
        }
        if clusters.len() > 1 {
            let names: Vec<String> = clusters.iter().map(|cluster| hex(cluster)).collect();
            let sentence = format!("the endpoints belong to {}", names.join(" and "));
            return Err(ClientError::OtherCluster(sentence));
        }
        Ok((clusters, candidates))
    }
}

/// A member of the lost cluster that gave no answer.
struct UnseenNode<'a> {
    name: String,
    address: String,
    /// How the call to its address has failed, if it has.
    failure: Option<&'a CallFailure>,
    /// Why it was not seen, for people.
    reason: String,
}

impl Survivors {
    /// What [`raft_core::recovery`] needs to know of each log.
    fn survivors(&self) -> BTreeMap<NodeId, Survivor> {
        let survivor = |(node, log): (&NodeId, &NodeLog)| (*node, log.survivor.clone());
        self.logs.iter().map(survivor).collect()
    }

    /// Forgets the logs of running nodes that belong to another cluster, and counts their addresses as silent. Notes it if such
    /// a cluster has replaced ours in an earlier recovery.
    fn leave_out_other_clusters(&mut self) {
        self.logs.retain(|_, log| {
            let theirs = &log.reply.cluster_id;
            let is_ours = *theirs == self.cluster_id;
            if !is_ours && let Some(address) = log.address {
                let reason = format!("belongs to cluster {}", hex(theirs));
                let failure = CallFailure::of_kind(ErrorKind::OtherCluster, reason);
                self.unanswered.insert(address, failure);
                let mut predecessors = log.survivor.configuration.predecessors.iter();
                if predecessors.any(|it| wire::id_bytes(it.0) == self.cluster_id) {
                    self.replaced = Some((theirs.clone(), address));
                }
            }
            is_ours
        });
    }

    /// The node whose log the new cluster begins with. It has answered, or its folder was read.
    fn source(&self) -> &NodeLog {
        &self.logs[&self.source]
    }

    /// The nodes that have promised themselves to a recovery.
    fn promised(&self) -> impl Iterator<Item = &NodeLog> {
        let logs = self.logs.values();
        logs.filter(|log| !log.reply.successor.is_empty())
    }

    /// For a disaster recovery: lists the members of the lost cluster that did not answer, each with its name, its address and
    /// the reason. The list of members comes from the surviving node with the most up-to-date log, because that log has the
    /// newest configuration.
    fn unseen(&self) -> Vec<UnseenNode<'_>> {
        // In a tie, prefer the source: the node whose log the new cluster starts from.
        let best_node = best(&self.survivors(), Some(self.source));
        let best_log = best_node.and_then(|node| self.logs.get(&node));
        let members = best_log.into_iter().flat_map(|log| &log.reply.members);
        let seen = || self.logs.values().flat_map(|log| &log.reply.node);
        let is_unseen = |node: &&NodeReference| seen().all(|it| it.node_id != node.node_id);
        let in_words = |node: &NodeReference| {
            let is_taken = |address| self.logs.values().any(|log| log.address == Some(address));
            let failure = address_of(node).and_then(|address| self.unanswered.get(&address));
            let reason = match failure {
                Some(it) if it.is_denial() => {
                    format!("it runs, and this client cannot ask it: {}", it.reason())
                }
                Some(it) => it.reason(),
                None if address_of(node).is_some_and(is_taken) => {
                    "another node is at its address".to_owned()
                }
                None => "its address is not known".to_owned(),
            };
            let mut name = display_name(node);
            // The id tells this node from a new one that runs in its place.
            let refusal = failure.and_then(CallFailure::refusal);
            let is_emptied = refusal.is_some_and(|it| it.kind == ErrorKind::NoCluster);
            if is_emptied || seen().any(|it| display_name(it) == name) {
                name = format!("{name} (id {})", short_id(node));
            }
            UnseenNode {
                name,
                address: printable(&node.address),
                failure,
                reason: printable(&reason),
            }
        };
        members.filter(is_unseen).map(in_words).collect()
    }

    /// The overview that the operator sees before confirming a disaster recovery. It has a line for each surviving node, with the
    /// end of its log, and a line for each member that was not found. An arrow marks the source: the node whose log the new
    /// cluster would start from.
    pub fn table(&self) -> String {
        let mut text = format!("What is left of cluster {}:\n", hex(&self.cluster_id));
        for (node, log) in &self.logs {
            let Position { index, term } = log.survivor.ends;
            let marker = match *node == self.source {
                true => "  <- the new cluster would begin with this",
                false => "",
            };
            // A stopped node has no address, and its commit index is not known. It is shown by its data directory.
            let (location, committed) = match (log.address, &self.stopped) {
                (None, Some(stopped)) => (format!("in {}", stopped.path()), String::new()),
                (address, _) => (
                    address.map_or(String::new(), |address| format!("at {address}")),
                    format!("committed up to {}, ", log.reply.commit_index),
                ),
            };
            // Writing to a String cannot fail.
            let _ = writeln!(
                text,
                "  {} {location}: its log ends with entry {index} of term {term}; {committed}snapshot up to {}{marker}",
                log.name(),
                log.reply.snapshot_index,
            );
            if log.reply.state_differs {
                text += "    Beware: its state was found to differ from that of the others. Prefer another node, if one is left\n";
            }
        }
        // Old nodes ask only their members and introducers for a successor (rule: old nodes after a recovery).
        if self.stopped.as_ref().is_some_and(|it| it.has_left) {
            text += "  Beware: this log is of a node that had left the cluster, and lacks all later writes. Old nodes that start may not \
                     ask it, and would then take writes as the old cluster. Before you start one, name this node in its `Introducers`\n";
        }
        // Nobody can ask the program of a stopped node whether it takes snapshots.
        if self
            .stopped
            .as_ref()
            .is_some_and(|it| it.snapshot_index == 0)
        {
            text += "  This node has no snapshot yet. If its program cannot write snapshots, change the program first. Otherwise the \
                     new cluster waits until you do, and you cannot withdraw this recovery\n";
        }
        // The log of the stopped node lacks entries that the node once acknowledged.
        if let Some(lost) = self.stopped.as_ref().and_then(|it| it.lost.as_ref()) {
            let _ = writeln!(text, "  Beware: {lost}");
            if lost.node_id != self.source {
                text += "  The log above is an old one: the node has had a new id since. If a volume is not mounted, mount it first\n";
            }
        }
        (text + &self.remarks()).trim_end().to_owned()
    }

    /// The end of the [table](Self::table): a line for each member that was not found, and one if a recovery has finished.
    pub fn remarks(&self) -> String {
        let mut text = String::new();
        for node in self.unseen() {
            let (name, address, reason) = (node.name, node.address, node.reason);
            let at = if address.is_empty() { "" } else { " at " };
            let _ = writeln!(text, "  {name}{at}{address} is not seen: {reason}");
        }
        // Without a majority, or with promises, the person means a later recovery.
        let has_majority = may_begin(self.source, &self.survivors()) == Err(Objection::Majority);
        let predecessors = &self.source().survivor.configuration.predecessors;
        if !predecessors.is_empty() && has_majority && self.promised().next().is_none() {
            text += "  This cluster comes from a finished recovery. That one need not be repeated, and cannot be withdrawn here\n";
        }
        text
    }

    /// Asks all nodes again, and repeats the [check](Self::check). Call it after a wait for a person: a node that has started meanwhile
    /// may have a better log, or complete a majority.
    ///
    /// # Errors
    /// Those of the check, and [`ClientError::NoRecovery`] if the nodes or the source have changed.
    pub async fn look_again(self, client: &Client) -> Result<Survivors, ClientError> {
        let now = client.survivors(self.stopped).await?;
        now.check()?;
        let is_same_source = now.source == self.source && now.cluster_id == self.cluster_id;
        if !is_same_source || !now.logs.keys().eq(self.logs.keys()) {
            let sentence = "a node has come or gone since the list above, or another one has the best log. Nothing was changed: run this again";
            return Err(ClientError::NoRecovery(sentence.to_owned()));
        }
        Ok(now)
    }

    /// The warning that the operator reads before a disaster recovery, which starts a new cluster from the log of one node (the
    /// source). It says which writes may be lost. It also names the members that did not answer: they must be switched off, or
    /// they could continue as the old cluster.
    pub fn loss(&self) -> String {
        let (name, index) = (self.source().name(), self.source().survivor.ends.index);
        let unseen: Vec<String> = self.unseen().into_iter().map(|it| it.name).collect();
        let unseen = match unseen.is_empty() {
            true => String::new(),
            false => format!(
                " {} must be switched off, for nobody here can tell: if they run, they may go on as the old cluster. \
                 Before you start one of them with its data, name {name} in its `Introducers`, or both clusters may take writes.",
                unseen.join(", ")
            ),
        };
        let original = match self.stopped {
            Some(_) => {
                " If this directory is a copy, the node that has the original must stay switched off. If its state machine has come \
                 further than its log, the new cluster keeps that newer state."
            }
            None => "",
        };
        format!(
            "A new cluster begins with the whole log of {name}, also with entries that may never have been acknowledged. \
             Acknowledged writes may be lost: those behind entry {index}, which only nodes had that are not seen. All \
             sessions expire.{unseen}{original}"
        )
    }

    /// Checks whether a disaster recovery is safe: whether a new cluster may start from the log of the chosen node, the *source*.
    /// It may not if another recovery is under way or has finished, if a running node could not be asked, if a majority of the
    /// old voters is still reachable, or if another node has a more up-to-date log.
    ///
    /// # Errors
    /// [`ClientError::NoRecovery`], with what to do instead.
    pub fn check(&self) -> Result<(), ClientError> {
        let refuse = |sentence: String| Err(ClientError::NoRecovery(sentence));
        if self.source().reply.begun {
            return Ok(()); // An earlier attempt has begun the new cluster already, and that cannot be undone.
        }
        self.check_no_other_recovery()?;
        self.check_no_unseen_node_runs()?;
        self.check_no_original_runs()?;
        // Checks the remaining two conditions: no majority is left, and no log is better than the source's.
        match may_begin(self.source, &self.survivors()) {
            Ok(()) => Ok(()),
            Err(Objection::Majority) => refuse(format!(
                "a majority of the voters can be reached, and elects a leader by itself{}: nothing need be lost. \
                 raft-client status shows what it waits for",
                match self.stopped {
                    Some(_) => " once the node of this directory is started",
                    None => "",
                }
            )),
            Err(Objection::Better(node)) => {
                // The objection names one of the survivors.
                let better = &self.logs[&node];
                let address = better.address.map(|it| it.to_string()).unwrap_or_default();
                let name = better.name();
                refuse(format!(
                    "{name} has a better log. Recover from there: raft-client --endpoints {address} recover"
                ))
            }
            // The source itself is not among the survivors.
            Err(Objection::Unreached) => refuse("the node is gone".to_owned()),
        }
    }

    /// Refuses a disaster recovery if another one is under way, or has replaced the lost cluster. The *source* of a recovery is
    /// the node whose log the new cluster starts from, and the *successor* is the id of that new cluster.
    fn check_no_other_recovery(&self) -> Result<(), ClientError> {
        let refuse = |sentence: String| Err(ClientError::NoRecovery(sentence));
        // The nodes that have already agreed to a recovery attempt. An attempt with the same source can be continued.
        for log in self.promised() {
            let source = log.reply.source.clone().unwrap_or_default();
            if source.node_id != wire::id_bytes(self.source.0) {
                return refuse(format!(
                    "{} has promised itself to the recovery that begins cluster {} with the log of {} at {}. \
                     `raft-client recover --withdraw` takes that back, if it has not begun",
                    log.name(),
                    hex(&log.reply.successor),
                    display_name(&source),
                    printable(&source.address)
                ));
            }
        }
        if let Some((successor, address)) = &self.replaced {
            return refuse(format!(
                "cluster {} at {address} took the place of this one in a recovery. Give this node an empty data \
                 directory, and it joins that one; or stop that one first. {KEEP_FILES}",
                hex(successor)
            ));
        }
        Ok(())
    }

    /// Refuses a disaster recovery if a member that did not describe its log (an *unseen* node) is known to run. Two reasons for
    /// the missing answer show that: its daemon is too old to know the call, or access was denied.
    fn check_no_unseen_node_runs(&self) -> Result<(), ClientError> {
        let refuse = |sentence: String| Err(ClientError::NoRecovery(sentence));
        let unseen = self.unseen();
        let unseen_because =
            |why: fn(&CallFailure) -> bool| unseen.iter().find(|it| it.failure.is_some_and(why));
        if let Some(UnseenNode { address, .. }) = unseen_because(is_too_old) {
            return refuse(format!(
                "the node at {address} runs, and its program does not know of recoveries: it would go on in the old \
                 cluster. Start the present version there, or switch it off"
            ));
        }
        if let Some(UnseenNode { name, reason, .. }) = unseen_because(CallFailure::is_denial) {
            return refuse(format!(
                "the log of {name} may be better, and nobody can tell: {reason}. Put that right, or switch {name} off"
            ));
        }
        Ok(())
    }

    /// Refuses a recovery from a data directory if a node runs at its last address, and does not describe its log. The directory may
    /// be a copy of that node.
    fn check_no_original_runs(&self) -> Result<(), ClientError> {
        if self.stopped.is_some()
            && let Some(address) = self.source().reply.node.as_ref().and_then(address_of)
            && let Some(failure) = self.unanswered.get(&address)
            && (failure.is_denial() || is_too_old(failure))
        {
            let reason = printable(&failure.reason());
            return Err(ClientError::NoRecovery(format!(
                "a node runs at {address}, the last address of this directory, and this client cannot ask it: {reason}. If the \
                 directory is a copy of that node, that one may have newer writes. Nothing was changed. Put that right, or switch off \
                 what runs there"
            )));
        }
        Ok(())
    }

    /// Builds the request that asks a node to take one `step` of this disaster recovery. It names the lost cluster, the new
    /// cluster (`successor`), and the node whose log the new cluster starts from (`source`). The new cluster stores the `note`,
    /// so that operators can read later what was recovered, and which members did not answer (`unseen`).
    fn request(&self, step: RecoverStep) -> RecoverRequest {
        let unseen = self.unseen().into_iter();
        let unseen = unseen.map(|it| format!("{} at {}", it.name, it.address));
        let unseen = match unseen.collect::<Vec<_>>() {
            none if none.is_empty() => "nobody".to_owned(),
            unseen => unseen.join(", "),
        };
        let Position { index, term } = self.source().survivor.ends;
        RecoverRequest {
            step: step.into(),
            cluster_id: self.cluster_id.clone(),
            successor: self.successor.clone(),
            source: wire::id_bytes(self.source.0),
            note: format!(
                "recovered from cluster {} with the log of {} up to entry {index} of term {term}; not seen then: {unseen}",
                hex(&self.cluster_id),
                self.source().name(),
            ),
            // Matters only when a recovery is cancelled, and `take_back` sets it then.
            source_is_gone: false,
        }
    }

    /// The second step of a disaster recovery, like the prepare phase of a two-phase commit. Every surviving node *promises* to
    /// take part only in this recovery, and stops appending to its log. The nodes are asked in the order of their ids, as locks
    /// are taken in a fixed order: of two operators who recover at the same time, the second is refused by the first node that
    /// both ask.
    ///
    /// # Errors
    /// A node refuses, or its log is better than before. Then all promises are taken back.
    pub async fn promise(&mut self) -> Result<(), ClientError> {
        // If nodes have promised already, an earlier attempt was interrupted. Continue it, with its id for the new cluster
        // (`successor`).
        let earlier = self.promised().next();
        if let Some(successor) = earlier.map(|log| log.reply.successor.clone()) {
            self.successor = successor;
        }
        // The source, the node whose log the new cluster starts from, has started that cluster already.
        if self.source().reply.begun {
            return Ok(());
        }
        let promised = self.collect_promises().await;
        // Logs may have grown since the first safety check. Now they are frozen, so this second check is final.
        let checked = promised.and_then(|()| self.check());
        if checked.is_err() {
            // Releases the nodes again. If that fails, a node keeps its promise, and its status shows that.
            let is_ours = |log: &&NodeLog| log.reply.successor == self.successor;
            // A stopped source cannot start the new cluster meanwhile, so the nodes may drop their promise although it does not
            // answer them.
            let source_is_gone = self.stopped.is_some();
            let _ = self.take_back(is_ours, source_is_gone).await;
        }
        checked
    }

    /// Asks one node after the other for its promise, and stops at the first refusal. Each reply has the final state of the
    /// node's log, which replaces the earlier one.
    async fn collect_promises(&mut self) -> Result<(), ClientError> {
        let request = self.request(RecoverStep::Promise);
        for (node, log) in &mut self.logs {
            let reply = log.ask(&self.credentials, request.clone()).await?;
            if let Some((address, reply)) = log.address.zip(reply)
                && let Some((answered, final_log)) = NodeLog::new(address, reply)
                && answered == *node
            {
                *log = final_log;
            }
        }
        Ok(())
    }

    /// The last step of a disaster recovery: tells the chosen node (the *source*) to start the new cluster from its log. Polls
    /// until the source reports the id of the new cluster (`successor`), or until `deadline`. Reaching the deadline is no error,
    /// because the source continues by itself. If the source is stopped, the instruction is written into its data directory
    /// instead. Returns a sentence that tells the operator what comes next.
    ///
    /// # Errors
    /// The source refuses. The promises stay, so the call can be repeated.
    pub async fn begin(&mut self, deadline: Instant) -> Result<String, ClientError> {
        let advice =
            format!("The others join it with empty data directories, once it serves. {KEEP_FILES}");
        let (request, successor) = (self.request(RecoverStep::Begin), hex(&self.successor));
        // A stopped source reads the instruction from its data directory when it is started.
        if let Some(stopped) = &mut self.stopped {
            let id = wire::id_from_bytes("successor", &self.successor);
            let id = ClusterId(id.map_err(|error| ClientError::Invalid(error.to_string()))?);
            if let Err(failure) = stopped.begin(id, request.note) {
                let sentence = format!("{failure}. Say the same once more when it can be written");
                return Err(ClientError::Io(sentence));
            }
            return Ok(format!(
                "Cluster {successor} begins with {} when its node is started. Start it now. {advice}",
                stopped.path()
            ));
        }
        // A running source restarts itself to begin the new cluster. It may not answer meanwhile, so failed polls are ignored.
        let source = self.source();
        source.ask(&self.credentials, request).await?;
        let name = source.name();
        while Instant::now() < deadline {
            if let Ok(Some(reply)) = source.ask(&self.credentials, log_state_request()).await
                && reply.cluster_id == self.successor
            {
                return Ok(format!("{name} has begun cluster {successor}. {advice}"));
            }
            sleep(PAUSE).await;
        }
        Ok(format!(
            "{name} writes down its state and starts again, to begin cluster {successor}; raft-client status shows \
             when it serves. {advice}"
        ))
    }

    /// Takes back all promises to a recovery that has not begun. Returns the names of the nodes that had promised.
    ///
    /// The source answers nobody while it begins the new cluster, which can take minutes. So the nodes refuse while
    /// they do not see the source, unless a person says that all missing nodes are switched off for good
    /// (`are_gone`).
    ///
    /// # Errors
    /// The new cluster has begun or may have begun, or a node refuses.
    pub async fn withdraw(&self, are_gone: bool) -> Result<Vec<String>, ClientError> {
        self.take_back(|_| true, are_gone).await
    }

    /// Cancels a disaster recovery. Nodes have *promised* to take part in it, which freezes their logs. This releases the nodes
    /// for which `is_selected` holds, and returns their names. The new cluster would start from the log of the *source*. A node
    /// drops its promise only if it sees that the source has not started the new cluster, or if `source_is_gone` says that the
    /// source never will.
    async fn take_back(
        &self,
        is_selected: impl Fn(&&NodeLog) -> bool,
        source_is_gone: bool,
    ) -> Result<Vec<String>, ClientError> {
        let mut promised: Vec<&NodeLog> = self.promised().filter(is_selected).collect();
        // The source comes first (`false` sorts before `true`). Without its promise no new cluster can begin.
        promised.sort_by_key(|log| log.reply.source != log.reply.node);
        let mut names = Vec::new();
        for log in promised {
            let request = RecoverRequest {
                // The id of the new cluster identifies the attempt that this node has promised to.
                successor: log.reply.successor.clone(),
                source_is_gone,
                ..self.request(RecoverStep::Withdraw)
            };
            log.ask(&self.credentials, request).await?;
            names.push(log.name());
        }
        Ok(names)
    }
}
