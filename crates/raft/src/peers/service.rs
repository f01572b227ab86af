//! What other nodes ask of this one.
//!
//! A stream begins with a Hello, which says who speaks, from which cluster, and to whom. If that is wrong, or the named
//! node does not confirm it (rule: asked back), the stream is refused. All later messages come from the node that the
//! Hello named. A second stream of the same node replaces the first. If an AppendEntries stream ends without a goodbye,
//! the core is told, because the leader may be lost (rule: lost leader).

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};

use raft_core::{ClusterId, Configuration, Format, Input, NodeId, OLDEST_FORMAT};
use raft_node::streams::Lane;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::AsciiMetadataValue;
use tonic::{Request, Response, Status, Streaming};
use wire::listen::Call;
use wire::raft::peer_server::Peer;
use wire::raft::{self as pb, ErrorDetail, ErrorKind, peer_message::Body};
use wire::tls::Speaker;

use crate::convert;
use crate::limits::{CONFIRM_DEADLINE, HELLO_DEADLINE, INBOUND_BYTES, MAX_PEERS, REFUSALS_LOGGED};
use crate::locked;
use crate::node::disk::Disk;
use crate::node::links::{RECOVERED, REFUSAL_HEADER, STAY_OUT, TAKE_A_NEW_ID, VOTERS_HEADER};
use crate::peers::asked_back::{AskedBack, Said};
use crate::peers::stopping;
use crate::say;
use crate::shared::DaemonState;
use crate::shared::addresses::Address;
use crate::shared::inbound::Replaced;
use crate::shared::inbox::Ask;
use crate::shared::securing::no_node;
use crate::state_machine::comparison;
use crate::state_machine::snapshots::Snapshots;

#[derive(Clone)]
pub struct PeerService {
    shared: Arc<DaemonState>,

    snapshots: Snapshots,
    disk: Disk,
    inbound_bytes: Arc<Semaphore>,

    asked_back: Arc<AskedBack>,
    /// When a refusal of each address was last logged.
    refusals: Arc<Mutex<HashMap<IpAddr, Instant>>>,
}

/// Why a stream ended.
enum End {
    /// The peer has said goodbye, or this daemon stops.
    Goodbye,
    Replaced(Replaced),
    Lost(String),
    Refused(Status),
}

impl PeerService {
    pub fn new(shared: Arc<DaemonState>, snapshots: Snapshots, disk: Disk) -> PeerService {
        PeerService {
            disk,
            shared,
            snapshots,
            inbound_bytes: Arc::new(Semaphore::new(INBOUND_BYTES)),
            asked_back: Arc::default(),
            refusals: Arc::default(),
        }
    }

    /// Checks that a question is for this node and its cluster.
    fn meant_for_us(&self, node_id: &[u8], cluster_id: &[u8]) -> Result<(), Status> {
        let node = self.asked_of(node_id, cluster_id)?;
        if node != self.shared.id {
            return Err(Status::failed_precondition(format!(
                "this is node {}, and node {node} was asked",
                self.shared.id
            )));
        }
        Ok(())
    }

    /// The node that a question is about. The question must name this node's cluster.
    fn asked_of(&self, node_id: &[u8], cluster_id: &[u8]) -> Result<NodeId, Status> {
        let invalid = |error: wire::BadId| Status::invalid_argument(error.to_string());
        let node = NodeId(wire::id_from_bytes("node_id", node_id).map_err(invalid)?);
        let cluster = ClusterId(wire::id_from_bytes("cluster_id", cluster_id).map_err(invalid)?);
        let ours = self.shared.cluster_id();
        if ours != Some(cluster) {
            return Err(other_cluster(ours, Some(cluster)));
        }
        Ok(node)
    }

    /// Serves one stream, in a task of its own. When the connection breaks, the future of the call is dropped at once,
    /// and the task can still tell the core that the stream has ended.
    async fn serve(
        &self,
        lane: Lane,
        request: Request<Streaming<pb::PeerMessage>>,
    ) -> Result<Response<pb::PeerGoodbye>, Status> {
        let service = self.clone();
        let stream = tokio::spawn(async move { service.stream(lane, request).await });
        stream
            .await
            .map_err(|error| Status::internal(error.to_string()))?
    }

    /// Serves a stream of another node from its Hello to its end. It ends when the peer closes it, opens a
    /// newer one, or may no longer use its id, and when this daemon stops.
    async fn stream(
        self,
        lane: Lane,
        request: Request<Streaming<pb::PeerMessage>>,
    ) -> Result<Response<pb::PeerGoodbye>, Status> {
        let remote = request.remote_addr();
        let call = request.extensions().get::<Arc<Call>>().cloned();
        let mut messages = request.into_inner();
        let (peer, cluster, hello) = self
            .greet(lane, remote, call.as_ref(), &mut messages)
            .await
            .inspect_err(|status| self.refused(remote, status))?;
        let boot = hello.boot;
        let input = Input::Hello {
            peer,
            boot,
            term: hello.term,
            durable_index: hello.durable_index,
            challenged: None,
        };
        let speaker = call.as_ref().and_then(|call| call.connection().speaker());
        let is_plain = self.shared.trusts_without_certificate(speaker);
        if let Some(call) = call {
            // Clients cannot take the place of a peer's connection.
            call.connection().keep();
        }
        let is_voter = self.shared.core().latest.is_voter(peer);
        let registered = self
            .shared
            .inbound
            .register(peer, lane, boot, cluster, is_voter);
        let (serial, mut replaced) = registered?;
        self.shared.send_to_core(input).await;
        let mut stopping = self.shared.stopping.subscribe();
        let mut plain_text = self.shared.hears_plain_text.subscribe();
        let end = tokio::select! {
            end = self.listen(peer, lane, cluster, &mut messages) => end,
            status = self.loses_its_id(peer), if cluster.is_some() => End::Refused(status),
            _ = plain_text.wait_for(|heard| !heard), if is_plain => {
                End::Refused(Status::unauthenticated("plain text has ended in this cluster"))
            }
            Ok(replaced) = &mut replaced => End::Replaced(replaced),
            _ = stopping.wait_for(|stopping| *stopping) => End::Goodbye,
        };
        self.shared.inbound.remove(peer, lane, serial);
        self.ended(peer, lane, end).await
    }

    /// Counts a refusal, and logs it. Refused nodes try again for ever, so each address is logged only now and then.
    fn refused(&self, remote: Option<SocketAddr>, status: &Status) {
        self.shared.metrics.hellos_refused.inc();
        let ip = remote.map_or(IpAddr::from([0, 0, 0, 0]), |remote| unmapped(remote.ip()));
        let mut logged = locked(&self.refusals);
        logged.retain(|_, at| at.elapsed() < REFUSALS_LOGGED);
        if logged.len() < MAX_PEERS && !logged.contains_key(&ip) {
            logged.insert(ip, Instant::now());
            let reason = status.message();
            say!(warn, "CONNERROR", "refused a stream from {ip}: {reason}");
        }
    }

    /// A stream of a peer has ended. If the peer did not say goodbye, the core is told: perhaps the leader is
    /// lost (rule: lost leader).
    async fn ended(
        &self,
        peer: NodeId,
        lane: Lane,
        end: End,
    ) -> Result<Response<pb::PeerGoodbye>, Status> {
        let is_gone = match end {
            End::Goodbye => false,
            End::Refused(status) => return Err(status),
            End::Replaced(replaced) => replaced.restarted,
            End::Lost(reason) => {
                let name = self.shared.name_of(peer);
                say!(
                    info,
                    "CONNERROR",
                    "stream {lane:?} from {name} ({peer}) ended: {reason}"
                );
                true
            }
        };
        if is_gone && lane == Lane::Bulk {
            self.shared.send_to_core(Input::StreamEnded { peer }).await;
        }
        Ok(Response::new(pb::PeerGoodbye {}))
    }

    /// Reads the messages of a peer and gives them to the core, until the stream ends. A message that no correct node
    /// sends ends it. While the disk is full, entries wait here.
    async fn listen(
        &self,
        peer: NodeId,
        lane: Lane,
        cluster: Option<ClusterId>,
        messages: &mut Streaming<pb::PeerMessage>,
    ) -> End {
        loop {
            let mut message = match messages.message().await {
                Ok(Some(pb::PeerMessage {
                    body: Some(Body::Goodbye(_)),
                })) => return End::Goodbye,
                Ok(Some(message)) => message,
                Ok(None) => return End::Lost("it was closed without a goodbye".to_owned()),
                Err(status) => return End::Lost(crate::net::status_line(&status)),
            };
            let receipts = convert::receipts_field(&mut message).and_then(Option::take);
            if receipts.is_some() {
                self.shared.keep_receipts(peer, receipts.as_ref());
            }
            let message = match convert::from_wire(message) {
                Ok(message) => message,
                Err(error) => {
                    self.shared.metrics.messages_refused.inc();
                    let name = self.shared.name_of(peer);
                    say!(
                        warn,
                        "RPC",
                        "a message of {name} ({peer}) was refused: {error}"
                    );
                    return End::Refused(Status::invalid_argument(error.to_string()));
                }
            };
            if let (Some(ours), theirs) = (self.shared.log_cluster(), cluster)
                && theirs.is_some_and(|theirs| theirs != ours)
            {
                return End::Refused(other_cluster(Some(ours), theirs));
            }
            let cost = convert::cost_bytes(&message);
            if lane == Lane::Bulk {
                // If the disk is full, the entries stay in the stream until there is room. Votes and heartbeats have
                // another stream.
                self.disk.space.wait(cost as u64, &self.shared).await;
            }
            let permits = u32::try_from(cost.min(INBOUND_BYTES)).unwrap_or(u32::MAX);
            let Ok(permit) = self.inbound_bytes.clone().acquire_many_owned(permits).await else {
                return End::Goodbye;
            };
            let input = Ask::Message {
                from: peer,
                message,
                permit,
            };
            if self.shared.inbox.send(input).await.is_err() {
                return End::Goodbye;
            }
        }
    }

    /// Reads the Hello, the first message of each stream, and returns it with its sender and the sender's cluster. Refuses it
    /// if it is for another node or of another cluster, if the peer has the id of this node, or if the peer does not confirm
    /// it.
    async fn greet(
        &self,
        lane: Lane,
        remote: Option<SocketAddr>,
        call: Option<&Arc<Call>>,
        messages: &mut Streaming<pb::PeerMessage>,
    ) -> Result<(NodeId, Option<ClusterId>, pb::Hello), Status> {
        let first = tokio::time::timeout(HELLO_DEADLINE, messages.message())
            .await
            .map_err(|_| {
                Status::deadline_exceeded("no Hello came: a peer stream begins with one")
            })??;
        let Some(pb::PeerMessage {
            body: Some(Body::Hello(hello)),
        }) = first
        else {
            return Err(Status::invalid_argument(
                "a peer stream begins with a Hello",
            ));
        };
        let invalid = |error: wire::BadId| Status::invalid_argument(error.to_string());
        let peer = NodeId(wire::id_from_bytes("Hello.from", &hello.from).map_err(invalid)?);
        self.speaks_for(call, peer)?;
        let to = NodeId(wire::id_from_bytes("Hello.to", &hello.to).map_err(invalid)?);
        let cluster = wire::optional_id_from_bytes("Hello.cluster_id", &hello.cluster_id)
            .map_err(invalid)?
            .map(ClusterId);
        // The peer is still in a cluster that this one has replaced in a recovery.
        let successor = self.shared.cluster_id().filter(|_| {
            let latest = self.shared.core().latest;
            cluster.is_some_and(|theirs| latest.predecessors.contains(&theirs))
        });
        if let (Some(theirs), Some(ours)) = (cluster, successor) {
            let sentence = format!(
                "cluster {theirs} was given up for lost, and cluster {ours} took its place: what is written to the old \
                 one now is missing in the new one. Stop one of them"
            );
            return Err(refusal(&sentence, RECOVERED));
        }
        if to != self.shared.id {
            return Err(Status::failed_precondition(format!(
                "this node is {}, not {to}: the address belongs to another node now",
                self.shared.id
            )));
        }
        if peer == self.shared.id {
            return Err(Status::failed_precondition(format!(
                "two nodes have the id {peer}: was a data directory copied?"
            )));
        }
        self.check_cluster(peer, lane, cluster)?;
        let (boot, word) = (hello.boot, hello.word);
        let said = Said { boot, word };
        self.asked_back
            .check(&self.shared, peer, said, remote)
            .await?;
        // This node may have joined another cluster during the question.
        self.check_cluster(peer, lane, cluster)?;
        self.shared.keep_receipts(peer, hello.receipts.as_ref());
        let name = hello.name.chars().take(MAX_NAME_CHARACTERS).collect();
        self.notice(peer, name, remote);
        self.check_format(peer, hello.format.max(OLDEST_FORMAT));
        Ok((peer, cluster, hello))
    }

    /// In a secure cluster, a node may speak only in its own name, which is in its certificate.
    fn speaks_for(&self, call: Option<&Arc<Call>>, node: NodeId) -> Result<(), Status> {
        match call.and_then(|call| call.connection().speaker()) {
            Some(Speaker::Node(id)) if *id == node.0 => Ok(()),
            speaker if self.shared.trusts_without_certificate(speaker) => Ok(()),
            speaker => Err(Status::unauthenticated(format!(
                "this was said in the name of node {node}, and the certificate is that of {}",
                speaker.unwrap_or(&Speaker::Stranger)
            ))),
        }
    }

    /// Whether a node of that cluster may speak to this one.
    ///
    /// A node with an empty log listens to one cluster at a time: the first one that speaks to it. A node without a
    /// cluster may speak only if this node's configuration names it: it is being taken in, and answers (rule: bound to
    /// a cluster).
    fn check_cluster(
        &self,
        peer: NodeId,
        lane: Lane,
        theirs: Option<ClusterId>,
    ) -> Result<(), Status> {
        let ours = self.shared.log_cluster();
        if ours.is_some() && ours == theirs {
            self.check_identity(peer)?;
        }
        let core = self.shared.core();
        match (ours, theirs) {
            (Some(ours), Some(theirs)) if ours == theirs => Ok(()),
            (Some(_), None) if lane == Lane::Small && core.latest.contains(peer) => Ok(()),
            (None, Some(theirs)) => match self.shared.inbound.cluster_heard() {
                Some(other) if other != theirs => Err(other_cluster(Some(other), Some(theirs))),
                _ => Ok(()),
            },
            _ => Err(other_cluster(ours, theirs)),
        }
    }

    /// Checks that a peer may still use its id: it was not removed from the cluster, and its disk has lost
    /// no vote or acknowledgement.
    fn check_identity(&self, peer: NodeId) -> Result<(), Status> {
        let core = self.shared.core();
        if self.shared.is_taken_out(peer) {
            let sentence = format!("a person took node {peer} out of this cluster");
            return Err(disowned(&core.committed, &sentence, STAY_OUT));
        }
        let sentence = if core.committed.has_left(peer) {
            format!("node {peer} was removed from this cluster for good. It must take a new id")
        } else if core.rolled_back.contains(&peer) {
            format!(
                "node {peer} reports less than it did before: its disk has lost what it promised. It must take a new id"
            )
        } else {
            return Ok(());
        };
        Err(disowned(&core.committed, &sentence, TAKE_A_NEW_ID))
    }

    /// Resolves when the peer may no longer use its id, so that it is told at once.
    async fn loses_its_id(&self, peer: NodeId) -> Status {
        let mut core = self.shared.core.subscribe();
        loop {
            if let Err(status) = self.check_identity(peer) {
                return status;
            }
            if core.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Raises an alarm while the peer's program is too old to read this cluster's log.
    fn check_format(&self, peer: NodeId, theirs: Format) {
        let needed = self.shared.core().latest.format();
        let sentence = (theirs < needed).then(|| {
            format!(
                "{} ({peer}) runs a program that is too old for this cluster: it reads format {theirs} of the \
                 log, which has format {needed} by now. Start the present version on that node; its data stay",
                self.shared.name_of(peer)
            )
        });
        self.shared.alarm(format!("format {peer}"), sentence);
    }

    /// Remembers the address that the peer speaks from, in case gossip does not know it. The peer's port is unknown,
    /// and probably the same as this node's.
    fn notice(&self, peer: NodeId, name: String, remote: Option<SocketAddr>) {
        if let Some(ip) = remote.map(|remote| remote.ip()).map(unmapped) {
            let address = SocketAddr::new(ip, self.shared.config.rpc_port);
            self.shared
                .addresses
                .notice(peer, Address { address, name });
        }
    }
}

/// Characters of a peer's name that are kept.
const MAX_NAME_CHARACTERS: usize = 64;

/// The refusal of a node that may not go on under its id. It names the voters, who can confirm that (rule: word of one peer).
fn disowned(committed: &Configuration, sentence: &str, value: &'static str) -> Status {
    let mut status = refusal(sentence, value);
    let voters: Vec<String> = committed.voters.iter().map(NodeId::to_string).collect();
    // Letters, digits and commas are always valid there.
    if let Ok(voters) = AsciiMetadataValue::try_from(voters.join(",")) {
        status.metadata_mut().insert(VOTERS_HEADER, voters);
    }
    status
}

fn refusal(sentence: &str, value: &'static str) -> Status {
    let mut status = Status::failed_precondition(sentence);
    let value = AsciiMetadataValue::from_static(value);
    status.metadata_mut().insert(REFUSAL_HEADER, value);
    status
}

fn unmapped(ip: IpAddr) -> IpAddr {
    ip.to_canonical()
}

/// The refusal of a node that belongs to another cluster. It names both clusters.
fn other_cluster(ours: Option<ClusterId>, theirs: Option<ClusterId>) -> Status {
    let name = |cluster: Option<ClusterId>| {
        cluster.map_or_else(
            || "no cluster".to_owned(),
            |cluster| format!("cluster {cluster}"),
        )
    };
    let sentence = format!(
        "this node belongs to {}, the caller to {}",
        name(ours),
        name(theirs)
    );
    let cluster_id = ours
        .map(|cluster| wire::id_bytes(cluster.0))
        .unwrap_or_default();
    let kind = ErrorKind::OtherCluster.into();
    wire::status::kind_status(
        &sentence,
        ErrorDetail {
            kind,
            cluster_id,
            ..Default::default()
        },
    )
}

#[tonic::async_trait]
impl Peer for PeerService {
    async fn append_entries(
        &self,
        request: Request<Streaming<pb::PeerMessage>>,
    ) -> Result<Response<pb::PeerGoodbye>, Status> {
        self.serve(Lane::Bulk, request).await
    }

    async fn heartbeat(
        &self,
        request: Request<Streaming<pb::PeerMessage>>,
    ) -> Result<Response<pb::PeerGoodbye>, Status> {
        self.serve(Lane::Small, request).await
    }

    /// Answers the question "do you lead this term?" (rule: lost leader).
    async fn probe(
        &self,
        request: Request<pb::ProbeRequest>,
    ) -> Result<Response<pb::ProbeReply>, Status> {
        let request = request.into_inner();
        let node = self.asked_of(&request.node_id, &request.cluster_id)?;
        let core = self.shared.core();
        let leads = node == self.shared.id
            && core.role == raft_core::RoleName::Leader
            && core.term == request.term
            && !*self.shared.stopping.borrow();
        Ok(Response::new(pb::ProbeReply {
            node_id: wire::id_bytes(self.shared.id.0),
            boot: self.shared.boot,
            term: core.term,
            leads,
        }))
    }

    async fn stop(
        &self,
        request: Request<pb::StopRequest>,
    ) -> Result<Response<pb::StopReply>, Status> {
        let remote = request.remote_addr();
        let call = request.extensions().get::<Arc<Call>>().cloned();
        let request = request.into_inner();
        self.meant_for_us(&request.node_id, &request.cluster_id)?;
        let from = wire::id_from_bytes("from", &request.from)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        let from = NodeId(from);
        self.speaks_for(call.as_ref(), from)?;
        let (boot, word) = (request.boot, request.word);
        let said = Said { boot, word };
        self.asked_back
            .check(&self.shared, from, said, remote)
            .await?;
        let answer = stopping::answer(&self.shared, from, &request).await;
        answer.map(Response::new)
    }

    /// Describes the snapshot that this node can send to a peer. If the peer needs a newer one, has it taken.
    async fn offer_snapshot(
        &self,
        request: Request<pb::SnapshotRequest>,
    ) -> Result<Response<pb::SnapshotOffer>, Status> {
        let request = request.into_inner();
        self.meant_for_us(&request.node_id, &request.cluster_id)?;
        let asked = request.position.map(convert::from_position);
        let snapshots = self.snapshots.clone();
        let offer = tokio::task::spawn_blocking(move || snapshots.offer(asked, request.at_least));
        let offer = offer
            .await
            .map_err(|error| Status::internal(error.to_string()))?
            .ok_or_else(|| Status::not_found("there is no snapshot here"))?;
        Ok(Response::new(pb::SnapshotOffer {
            position: convert::position(offer.position),
            file_bytes: offer.file_bytes,
            checksum: offer.checksum,
        }))
    }

    type PullSnapshotStream = ReceiverStream<Result<pb::SnapshotPart, Status>>;

    /// Sends a snapshot to a peer, part by part, from the offset that the peer names.
    async fn pull_snapshot(
        &self,
        request: Request<pb::SnapshotRequest>,
    ) -> Result<Response<Self::PullSnapshotStream>, Status> {
        let request = request.into_inner();
        self.meant_for_us(&request.node_id, &request.cluster_id)?;
        let Some(position) = request.position.map(convert::from_position) else {
            return Err(Status::invalid_argument("a pull names its position"));
        };
        let snapshots = self.snapshots.clone();
        let parts = tokio::task::spawn_blocking(move || {
            snapshots.parts(position, request.checksum, request.offset)
        });
        let parts = parts
            .await
            .map_err(|error| Status::internal(error.to_string()))??;
        Ok(Response::new(parts))
    }

    /// Reads entries for a peer whose log is damaged (rule: damaged log).
    async fn read_log(
        &self,
        request: Request<pb::ReadLogRequest>,
    ) -> Result<Response<pb::ReadLogReply>, Status> {
        let request = request.into_inner();
        self.meant_for_us(&request.node_id, &request.cluster_id)?;
        let question = convert::repair_question(&request)
            .ok_or_else(|| Status::invalid_argument("a position is missing"))?;
        let from = question.previous.index.saturating_add(1);
        let most = self.shared.config.max_batch_bytes;
        let entries = self.disk.read(from, question.anchor.index, most).await;
        let entries = entries.unwrap_or_default();
        let answer = self
            .shared
            .read_core(move |raft, _| raft.answer(&question, entries));
        let stopping = || Status::unavailable("this daemon is stopping");
        let answer = answer.await.ok_or_else(stopping)?;
        Ok(Response::new(convert::repair_answer(&answer)))
    }

    async fn compare_outcomes(
        &self,
        request: Request<pb::CompareOutcomesRequest>,
    ) -> Result<Response<pb::CompareOutcomesReply>, Status> {
        let request = request.into_inner();
        self.meant_for_us(&request.node_id, &request.cluster_id)?;
        Ok(Response::new(comparison::answer(&self.shared, &request)))
    }

    /// Says what is on this node's disk: its cluster, its last entry and term, and clusters that have ended.
    /// If the caller asks for it, a majority is asked first whether it follows the leader now. If the caller is no
    /// member, notes its address, because it may belong to another cluster.
    ///
    /// The caller may also show what this node has told it before. If the disk has less now, the daemon ends (rule:
    /// receipts).
    async fn discover(
        &self,
        request: Request<pb::DiscoverRequest>,
    ) -> Result<Response<pb::DiscoverReply>, Status> {
        let (is_led, word) = (request.get_ref().is_led, request.get_ref().word);
        let address = request.remote_addr().map(|remote| unmapped(remote.ip()));
        let call = request.extensions().get::<Arc<Call>>().cloned();
        let request = request.into_inner();
        let from = wire::id_from_bytes("from", &request.from).map(NodeId);
        let core = self.shared.core();
        let from = from.ok();
        let speaker = call.as_ref().and_then(|call| call.connection().speaker());
        if self.shared.identity().is_some()
            && self.shared.trusts_without_certificate(speaker)
            && from.is_none_or(|from| self.shared.is_outside(from))
        {
            // The cluster becomes secure. From now on new nodes need a token.
            return Err(no_node(speaker));
        }
        if from.is_some_and(|from| !core.latest.contains(from)) {
            self.shared.others.asked_by.send_replace(address);
        }
        let is_taken_out = from.is_some_and(|from| self.shared.is_taken_out(from));
        // A cluster that is about to end does not count as led (rule: to whom a cluster gives way).
        let is_led = is_led
            && !self.shared.core().is_dissolving
            && self.shared.is_led(CONFIRM_DEADLINE).await;
        // The question to the majority took a while, so the state may have changed.
        let core = self.shared.core();
        let (term, durable_index) = core.claim;
        self.shared.check_receipts(request.told.as_ref());
        let told = from.map(|from| self.shared.receipts.of(from));
        let secret = self.shared.receipts.secret;
        let receipts = secret.of_start(self.shared.boot, core.claim);
        let client_entry = core.client_entry;
        let key_hash = locked(&self.shared.key_hash).clone();
        let ended = locked(&self.shared.others.ended).clone();
        Ok(Response::new(pb::DiscoverReply {
            node_id: wire::id_bytes(self.shared.id.0),
            ended: ended.into_iter().map(convert::ended).collect(),
            is_led: is_led && !core.is_dissolving,
            is_taken_out,
            is_my_key: !key_hash.is_empty() && request.key_hash == key_hash,
            is_my_word: Some(from.is_some_and(|from| word == self.shared.word_for(from))),
            has_client_entries: client_entry != 0 && client_entry <= core.commit,
            strangers: locked(&self.shared.others.strangers).clone(),
            // If a cluster is being founded or joined, this disk is no longer empty.
            cluster_id: self
                .shared
                .log_cluster()
                .map(|cluster| wire::id_bytes(cluster.0))
                .unwrap_or_default(),
            boot: self.shared.boot,
            has_entries: client_entry != 0 || core.configuration_index > 1,
            term,
            durable_index,
            receipts: convert::receipts(receipts),
            told: told.and_then(convert::receipts),
            predecessors: core
                .latest
                .predecessors
                .iter()
                .map(|cluster| wire::id_bytes(cluster.0))
                .collect(),
        }))
    }
}
