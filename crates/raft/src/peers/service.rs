//! What other nodes ask of this one.
//!
//! A stream begins with a Hello, which says who speaks, from which cluster, and to whom. If that is wrong, or the named
//! node does not confirm it (rule: asked back), the stream is refused. All later messages come from the node that the
//! Hello named. A newer stream of the same node replaces the older one. If an AppendEntries stream ends without a goodbye,
//! the core is told, because the leader may be lost (rule: lost leader).

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};

use raft_core::{ClusterId, Configuration, Format, Input, NodeId, OLDEST_FORMAT, Raft};
use raft_node::streams::StreamKind;
use tokio::sync::Semaphore;
use tokio::task::JoinError;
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
use crate::peers::asked_back::{AskedBack, Proof};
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
enum StreamEnd {
    /// The peer has said goodbye, or this daemon stops.
    Goodbye,
    Replaced(Replaced),
    Lost(String),
    Refused(Status),
}

/// The answer to a call.
type Answer<T> = Result<Response<T>, Status>;

/// A call that opens a stream of messages.
type PeerStream = Request<Streaming<pb::PeerMessage>>;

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
    fn check_addressee(&self, node_id: &[u8], cluster_id: &[u8]) -> Result<(), Status> {
        let node = self.addressee_of(node_id, cluster_id)?;
        if node != self.shared.id {
            return Err(Status::failed_precondition(format!(
                "this is node {}, and node {node} was asked",
                self.shared.id
            )));
        }
        Ok(())
    }

    /// The node that a question is about. The question must name this node's cluster.
    fn addressee_of(&self, node_id: &[u8], cluster_id: &[u8]) -> Result<NodeId, Status> {
        let node = convert::node_id("node_id", node_id).map_err(invalid)?;
        let cluster = ClusterId(wire::id_from_bytes("cluster_id", cluster_id).map_err(invalid)?);
        let ours = self.shared.cluster_id();
        if ours != Some(cluster) {
            return Err(other_cluster(ours, Some(cluster)));
        }
        Ok(node)
    }

    /// Serves one stream, in a task of its own. When the connection breaks, the future of the call is dropped at once,
    /// and the task can still tell the core that the stream has ended.
    async fn serve(&self, kind: StreamKind, request: PeerStream) -> Answer<pb::PeerGoodbye> {
        let service = self.clone();
        let stream = wire::task::spawn(async move { service.stream(kind, request).await });
        stream.await.map_err(internal)?
    }

    /// Serves an incoming stream of a peer: checks its first message, the Hello, and then passes all further messages to the Raft
    /// core, until one of the five conditions in the `select!` ends the stream.
    async fn stream(self, kind: StreamKind, request: PeerStream) -> Answer<pb::PeerGoodbye> {
        let remote = request.remote_addr();
        // The server attaches this to each request. It gives access to the connection and its TLS certificate.
        let call = request.extensions().get::<Arc<Call>>().cloned();
        let mut messages = request.into_inner();
        let (peer, cluster, hello) = self
            .greet(kind, remote, call.as_ref(), &mut messages)
            .await
            .inspect_err(|status| self.log_refusal(remote, status))?;
        let boot = hello.boot;
        // Tells the core the peer's restart counter (`boot`) and what is on its disk.
        let hello_for_core = Input::Hello {
            peer,
            boot,
            term: hello.term,
            durable_index: hello.durable_index,
            // This Hello is not the answer to a question of the core.
            challenged: None,
        };
        // `speaker` is the caller according to its certificate.
        let speaker = call.as_ref().and_then(|call| call.connection().speaker());
        let is_without_tls = self.shared.trusts_without_certificate(speaker);
        if let Some(call) = call {
            // When there are too many connections, the server must not close this one to make room for a client.
            call.connection().keep();
        }
        // A voter's stream is accepted even if there are too many streams.
        let is_voter = self.shared.core().latest.is_voter(peer);
        let inbound = &self.shared.inbound;
        // Each peer has one stream of each kind. `replaced` resolves when it opens a newer one.
        let (serial, mut replaced) = inbound.register(peer, kind, &hello, cluster, is_voter)?;
        let name = self.shared.name_of(peer);
        say!(debug, "RPC", "stream {kind:?} from {name} ({peer}) began");
        self.shared.send_to_core(hello_for_core).await;
        let mut stopping = self.shared.stopping.subscribe();
        let mut allows_plain_text = self.shared.hears_plain_text.subscribe();
        let end = tokio::select! {
            // The peer has closed the stream, or has sent a bad message.
            end = self.listen(peer, kind, cluster, &mut messages) => end,
            // The peer was removed from the cluster, or its disk has lost data.
            status = self.wait_until_disowned(peer), if cluster.is_some() => StreamEnd::Refused(status),
            // The cluster now requires TLS.
            _ = allows_plain_text.wait_for(|is_allowed| !is_allowed), if is_without_tls => {
                StreamEnd::Refused(Status::unauthenticated("plain text has ended in this cluster"))
            }
            Ok(replaced) = &mut replaced => StreamEnd::Replaced(replaced),
            _ = stopping.wait_for(|stopping| *stopping) => StreamEnd::Goodbye,
        };
        inbound.remove(peer, kind, serial);
        self.finish_stream(peer, kind, end).await
    }

    /// Counts a refusal, and logs it. Refused nodes try again for ever, so each address is logged only now and then.
    fn log_refusal(&self, remote: Option<SocketAddr>, status: &Status) {
        self.shared.metrics.hellos_refused.inc();
        let ip = remote.map_or(IpAddr::from([0, 0, 0, 0]), |remote| {
            remote.ip().to_canonical()
        });
        let mut logged = locked(&self.refusals);
        logged.retain(|_, at| at.elapsed() < REFUSALS_LOGGED);
        if logged.len() < MAX_PEERS && !logged.contains_key(&ip) {
            logged.insert(ip, Instant::now());
            let reason = status.message();
            // A node that a person has just taken out may call once more, before it learns of that.
            match status
                .metadata()
                .get(REFUSAL_HEADER)
                .is_some_and(|it| it == STAY_OUT)
            {
                true => say!(info, "CONNERROR", "refused a stream from {ip}: {reason}"),
                false => say!(warn, "CONNERROR", "refused a stream from {ip}: {reason}"),
            }
        }
    }

    /// Called when an incoming stream of `peer` has ended, for the reason `end`. Returns the gRPC response for that stream.
    ///
    /// If the peer has vanished or restarted without a goodbye, and the stream carried entries (`Bulk`), the Raft core is told. The
    /// peer may be the leader, and the core can then react before the election timeout (rule: lost leader).
    async fn finish_stream(
        &self,
        peer: NodeId,
        kind: StreamKind,
        end: StreamEnd,
    ) -> Answer<pb::PeerGoodbye> {
        let is_gone = match end {
            StreamEnd::Goodbye => false,
            StreamEnd::Refused(status) => return Err(status),
            // The peer has opened a newer stream. Its old process is gone only if it has restarted.
            StreamEnd::Replaced(replaced) => replaced.restarted,
            StreamEnd::Lost(reason) => {
                let name = self.shared.name_of(peer);
                say!(
                    info,
                    "CONNERROR",
                    "stream {kind:?} from {name} ({peer}) ended: {reason}"
                );
                true
            }
        };
        if is_gone && kind == StreamKind::Bulk {
            self.shared.send_to_core(Input::StreamEnded { peer }).await;
        }
        Ok(Response::new(pb::PeerGoodbye {}))
    }

    /// Reads the messages of a peer's stream, and queues them for the task that owns the Raft core, until the stream ends. Returns why
    /// it ended. `cluster` is the cluster that the peer named in its first message. A malformed message ends the stream. Reading
    /// pauses while too many bytes are queued, and on the stream for entries also while the disk is full.
    async fn listen(
        &self,
        peer: NodeId,
        kind: StreamKind,
        cluster: Option<ClusterId>,
        messages: &mut Streaming<pb::PeerMessage>,
    ) -> StreamEnd {
        loop {
            let mut message = match messages.message().await {
                Ok(Some(pb::PeerMessage {
                    body: Some(Body::Goodbye(_)),
                })) => return StreamEnd::Goodbye,
                Ok(Some(message)) => message,
                Ok(None) => return StreamEnd::Lost("it was closed without a goodbye".to_owned()),
                Err(status) => return StreamEnd::Lost(crate::net::status_line(&status)),
            };
            // A receipt is the peer's signed statement of what is on its disk. Keep it as proof, in case that disk loses data.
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
                    return StreamEnd::Refused(Status::invalid_argument(error.to_string()));
                }
            };
            // This node may have joined another cluster since the stream was opened.
            let ours = self.shared.log_cluster();
            if ours.is_some() && cluster.is_some() && ours != cluster {
                return StreamEnd::Refused(other_cluster(ours, cluster));
            }
            let cost = convert::cost_bytes(&message);
            if kind == StreamKind::Bulk {
                // `Bulk` carries entries. Wait until they fit on the disk. Votes and heartbeats use another stream, and are not
                // delayed.
                self.disk.space.wait(cost as u64, &self.shared).await;
            }
            // Backpressure: one permit for each queued byte. The `min` keeps a huge message from waiting for more permits than exist.
            let permits = u32::try_from(cost.min(INBOUND_BYTES)).unwrap_or(u32::MAX);
            let Ok(permit) = self.inbound_bytes.clone().acquire_many_owned(permits).await else {
                return StreamEnd::Goodbye;
            };
            let input = Ask::Message {
                from: peer,
                message,
                permit,
            };
            // The queue is closed only when the daemon stops.
            if self.shared.inbox.send(input).await.is_err() {
                return StreamEnd::Goodbye;
            }
        }
    }

    /// Reads and checks the Hello, the first message of each incoming stream of a peer. Returns the peer's id, its cluster, and the
    /// Hello. The stream is refused if the Hello is meant for another node, comes from another cluster, has this node's own id, or
    /// cannot be authenticated. `remote` is the caller's address, and `call` gives access to its TLS certificate.
    async fn greet(
        &self,
        kind: StreamKind,
        remote: Option<SocketAddr>,
        call: Option<&Arc<Call>>,
        messages: &mut Streaming<pb::PeerMessage>,
    ) -> Result<(NodeId, Option<ClusterId>, pb::Hello), Status> {
        let hello = read_hello(messages).await?;
        let peer = convert::node_id("Hello.from", &hello.from).map_err(invalid)?;
        self.check_certificate(call, peer)?;
        let to = convert::node_id("Hello.to", &hello.to).map_err(invalid)?;
        let cluster = wire::optional_id_from_bytes("Hello.cluster_id", &hello.cluster_id);
        let cluster = cluster.map_err(invalid)?.map(ClusterId);
        self.check_not_replaced_cluster(cluster)?;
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
        self.check_cluster(peer, kind, cluster)?;
        // Anybody can write a Hello. So call the named node back, and ask whether this restart counter (`boot`) and this secret token
        // (`word`) are its own.
        let (boot, word) = (hello.boot, hello.word);
        let proof = Proof { boot, word };
        self.asked_back
            .check(&self.shared, peer, proof, remote)
            .await?;
        // Check again: this node may have joined another cluster while it waited for that call.
        self.check_cluster(peer, kind, cluster)?;
        // A receipt is the peer's signed statement of what is on its disk. Keep it as proof, in case that disk loses data.
        self.shared.keep_receipts(peer, hello.receipts.as_ref());
        let name = hello.name.chars().take(MAX_NAME_CHARACTERS).collect();
        self.note_address(peer, name, remote);
        // Raises an alarm if the peer is too old to read this cluster's log format. Old daemons send 0.
        self.check_format(peer, hello.format.max(OLDEST_FORMAT));
        Ok((peer, cluster, hello))
    }

    /// Refuses a peer that still runs in a `cluster` which ours has replaced in a disaster recovery.
    fn check_not_replaced_cluster(&self, cluster: Option<ClusterId>) -> Result<(), Status> {
        if let (Some(theirs), Some(ours)) = (cluster, self.shared.cluster_id())
            && self.shared.core().latest.predecessors.contains(&theirs)
        {
            let sentence = format!(
                "cluster {theirs} was given up for lost, and cluster {ours} took its place: what is written to the old \
                 one now is missing in the new one. Stop one of them"
            );
            return Err(refusal(&sentence, RECOVERED));
        }
        Ok(())
    }

    /// While the cluster switches to TLS, its members may still call without a certificate, but other nodes may not. `from` is the
    /// node that the caller claims to be.
    fn check_caller_without_tls(
        &self,
        call: Option<&Arc<Call>>,
        from: Option<NodeId>,
    ) -> Result<(), Status> {
        let shared = &self.shared;
        // The caller according to its TLS certificate, if it has one.
        let speaker = call.and_then(|call| call.connection().speaker());
        if shared.identity().is_some()
            && shared.trusts_without_certificate(speaker)
            && from.is_none_or(|from| shared.is_outside(from))
        {
            return Err(no_node(speaker));
        }
        Ok(())
    }

    /// In a secure cluster, a node may speak only in its own name, which is in its certificate.
    fn check_certificate(&self, call: Option<&Arc<Call>>, node: NodeId) -> Result<(), Status> {
        match call.and_then(|call| call.connection().speaker()) {
            Some(Speaker::Node(id)) if *id == node.0 => Ok(()),
            speaker if self.shared.trusts_without_certificate(speaker) => Ok(()),
            speaker => Err(Status::unauthenticated(format!(
                "this was said in the name of node {node}, and the certificate is that of {}",
                speaker.unwrap_or(&Speaker::Stranger)
            ))),
        }
    }

    /// Checks that a peer may open a stream to this node, by comparing their clusters (rule: bound to a cluster). `theirs` is the
    /// peer's cluster; `None` means that a node has not joined one yet.
    fn check_cluster(
        &self,
        peer: NodeId,
        kind: StreamKind,
        theirs: Option<ClusterId>,
    ) -> Result<(), Status> {
        let ours = self.shared.log_cluster();
        if ours.is_some() && ours == theirs {
            // Fails if the peer was removed, or if its disk has lost data.
            self.check_identity(peer)?;
        }
        let core = self.shared.core();
        match (ours, theirs) {
            (Some(ours), Some(theirs)) if ours == theirs => Ok(()),
            // The peer is just being added to our cluster. It sends only replies, so it needs only the stream for small messages.
            (Some(_), None) if kind == StreamKind::Small && core.latest.contains(peer) => Ok(()),
            // This node has no cluster yet. It must not be added to two clusters at once, so it refuses the peer if a node of another
            // cluster already has a stream open.
            (None, Some(theirs)) => match self.shared.inbound.cluster_heard() {
                Some(other) if other != theirs => Err(other_cluster(Some(other), Some(theirs))),
                _ => Ok(()),
            },
            _ => Err(other_cluster(ours, theirs)),
        }
    }

    /// Checks that a peer may still use its node id. It may not if it was removed from the cluster, or if its disk has lost votes or
    /// acknowledged entries (`rolled_back`).
    ///
    /// `disowned` builds the gRPC error. Its headers tell the peer what to do: `STAY_OUT` if an operator removed it, or else
    /// `TAKE_A_NEW_ID` and join again. They also list the committed voters, whom the peer can ask for confirmation.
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
    async fn wait_until_disowned(&self, peer: NodeId) -> Status {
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
        let latest = self.shared.core().latest;
        let needed = latest.format();
        let sentence = (theirs < needed && !latest.has_left(peer)).then(|| {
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
    fn note_address(&self, peer: NodeId, name: String, remote: Option<SocketAddr>) {
        if let Some(remote) = remote {
            let address = SocketAddr::new(remote.ip().to_canonical(), self.shared.config.rpc_port);
            let address = Address { address, name };
            self.shared.addresses.notice(peer, address);
        }
    }
}

/// Characters of a peer's name that are kept.
const MAX_NAME_CHARACTERS: usize = 64;

/// Waits for the first message of a stream, which must be a Hello.
async fn read_hello(messages: &mut Streaming<pb::PeerMessage>) -> Result<pb::Hello, Status> {
    let first = tokio::time::timeout(HELLO_DEADLINE, messages.message()).await;
    let late = |_| Status::deadline_exceeded("no Hello came: a peer stream begins with one");
    match first.map_err(late)??.and_then(|message| message.body) {
        Some(Body::Hello(hello)) => Ok(hello),
        _ => Err(Status::invalid_argument(
            "a peer stream begins with a Hello",
        )),
    }
}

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

fn invalid(error: wire::BadId) -> Status {
    Status::invalid_argument(error.to_string())
}

fn internal(error: JoinError) -> Status {
    Status::internal(error.to_string())
}

/// The refusal of a node that belongs to another cluster. It names both clusters.
fn other_cluster(ours: Option<ClusterId>, theirs: Option<ClusterId>) -> Status {
    let detail = ErrorDetail {
        kind: ErrorKind::OtherCluster.into(),
        cluster_id: convert::cluster_bytes(ours),
        ..ErrorDetail::default()
    };
    let [ours, theirs] = [ours, theirs].map(|cluster| match cluster {
        Some(cluster) => format!("cluster {cluster}"),
        None => "no cluster".to_owned(),
    });
    let sentence = format!("this node belongs to {ours}, the caller to {theirs}");
    wire::status::kind_status(&sentence, detail)
}

#[tonic::async_trait]
impl Peer for PeerService {
    async fn append_entries(&self, request: PeerStream) -> Answer<pb::PeerGoodbye> {
        self.serve(StreamKind::Bulk, request).await
    }

    async fn heartbeat(&self, request: PeerStream) -> Answer<pb::PeerGoodbye> {
        self.serve(StreamKind::Small, request).await
    }

    /// Answers a follower's question "do you still lead this term?" (rule: lost leader). The answer is no if another node was meant,
    /// or if this daemon is stopping.
    async fn probe(&self, request: Request<pb::ProbeRequest>) -> Answer<pb::ProbeReply> {
        let request = request.into_inner();
        let node = self.addressee_of(&request.node_id, &request.cluster_id)?;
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

    /// Another node tells this leader that it is about to stop. Checks that the request really comes from that node, by its
    /// certificate and by calling it back. Answers when the core has decided that the cluster is ready for the stop.
    async fn stop(&self, request: Request<pb::StopRequest>) -> Answer<pb::StopReply> {
        let remote = request.remote_addr();
        let call = request.extensions().get::<Arc<Call>>().cloned();
        let request = request.into_inner();
        self.check_addressee(&request.node_id, &request.cluster_id)?;
        let from = convert::node_id("from", &request.from).map_err(invalid)?;
        self.check_certificate(call.as_ref(), from)?;
        let (boot, word) = (request.boot, request.word);
        let proof = Proof { boot, word };
        self.asked_back
            .check(&self.shared, from, proof, remote)
            .await?;
        let answer = stopping::answer(&self.shared, from, &request).await;
        answer.map(Response::new)
    }

    /// RPC by which a peer asks, before a download, which snapshot this node can send. Returns position, size and checksum of the
    /// snapshot at `request.position` if it still exists, or else of the newest one. If the newest one is older than the index
    /// `request.at_least`, this also triggers a new snapshot for the peer's next attempt.
    async fn offer_snapshot(
        &self,
        request: Request<pb::SnapshotRequest>,
    ) -> Answer<pb::SnapshotOffer> {
        let request = request.into_inner();
        // The request must be meant for this node and this cluster.
        self.check_addressee(&request.node_id, &request.cluster_id)?;
        let asked = request.position.map(convert::from_position);
        let snapshots = self.snapshots.clone();
        // `offer` may read from the disk.
        let offer = wire::task::spawn_blocking(move || snapshots.offer(asked, request.at_least));
        let offer = offer
            .await
            .map_err(internal)?
            .ok_or_else(|| Status::not_found("there is no snapshot here"))?;
        Ok(Response::new(pb::SnapshotOffer {
            position: convert::position(offer.position),
            file_bytes: offer.file_bytes,
            checksum: offer.checksum,
        }))
    }

    type PullSnapshotStream = ReceiverStream<Result<pb::SnapshotPart, Status>>;

    /// RPC by which a peer downloads the snapshot that `offer_snapshot` has described. Returns a stream with the parts of the file,
    /// from the byte `request.offset` on, so that a download can be resumed. `request.checksum` makes sure that it is still the same
    /// file.
    async fn pull_snapshot(
        &self,
        request: Request<pb::SnapshotRequest>,
    ) -> Answer<Self::PullSnapshotStream> {
        let request = request.into_inner();
        // The request must be meant for this node and this cluster.
        self.check_addressee(&request.node_id, &request.cluster_id)?;
        let Some(position) = request.position.map(convert::from_position) else {
            return Err(Status::invalid_argument("a pull names its position"));
        };
        let snapshots = self.snapshots.clone();
        // `parts` opens the file, which may block.
        let parts = wire::task::spawn_blocking(move || {
            snapshots.parts(position, request.checksum, request.offset)
        });
        let parts = parts.await.map_err(internal)??;
        Ok(Response::new(parts))
    }

    /// Answers a peer whose log is damaged (rule: damaged log). It asks for the entries behind `previous`, up to `anchor`. They are
    /// read from the disk, and the core adds whether this log has those two entries.
    async fn read_log(&self, request: Request<pb::ReadLogRequest>) -> Answer<pb::ReadLogReply> {
        let request = request.into_inner();
        self.check_addressee(&request.node_id, &request.cluster_id)?;
        let question = convert::repair_question(&request)
            .ok_or_else(|| Status::invalid_argument("a position is missing"))?;
        let from = question.previous.index.saturating_add(1);
        let max_bytes = self.shared.config.max_batch_bytes;
        let entries = self.disk.read(from, question.anchor.index, max_bytes).await;
        let entries = entries.unwrap_or_default();
        let complete = move |raft: &Raft, _| raft.answer(&question, entries);
        let stopping = || Status::unavailable("this daemon is stopping");
        let answer = self.shared.read_core(complete).await.ok_or_else(stopping)?;
        Ok(Response::new(convert::repair_answer(&answer)))
    }

    async fn compare_outcomes(
        &self,
        request: Request<pb::CompareOutcomesRequest>,
    ) -> Answer<pb::CompareOutcomesReply> {
        let request = request.into_inner();
        self.check_addressee(&request.node_id, &request.cluster_id)?;
        Ok(Response::new(comparison::answer(&self.shared, &request)))
    }

    /// RPC by which another node asks about this node: its cluster, and the term and last index on its disk. Nodes use it to find a
    /// cluster to join, to authenticate callers, and to detect lost data. The comments in the reply explain the optional questions.
    ///
    /// A receipt is a node's signed statement of what its disk held. In `told`, each side shows the receipts that it got from the
    /// other, so that the other can notice that it has lost data (rule: receipts).
    async fn discover(&self, request: Request<pb::DiscoverRequest>) -> Answer<pb::DiscoverReply> {
        let shared = &self.shared;
        let address = request.remote_addr().map(|from| from.ip().to_canonical());
        let call = request.extensions().get::<Arc<Call>>().cloned();
        let request = request.into_inner();
        let from = convert::node_id("from", &request.from).ok();
        self.check_caller_without_tls(call.as_ref(), from)?;
        if from.is_some_and(|from| !shared.core().latest.contains(from)) {
            // The caller may belong to another cluster. Pass its address to the task that looks for other clusters.
            shared.others.asked_by.send_replace(address);
        }
        let is_taken_out = from.is_some_and(|from| shared.is_taken_out(from));
        // If asked, confirm by a ReadIndex that a majority follows a leader now. A cluster that is dissolving answers no, so that
        // nobody joins it (rule: to whom a cluster gives way).
        let is_leader_confirmed =
            request.is_led && !shared.core().is_dissolving && shared.is_led(CONFIRM_DEADLINE).await;
        // Read the state only now: the ReadIndex took a while.
        let core = shared.core();
        // What is durable on this disk.
        let (term, durable_index) = core.claim;
        // Ends the daemon if this disk holds less than this node once told the caller.
        shared.check_receipts(request.told.as_ref());
        let key_hash = locked(&shared.key_hash).clone();
        let ended = locked(&shared.others.ended).clone();
        let predecessors = core.latest.predecessors.iter();
        Ok(Response::new(pb::DiscoverReply {
            node_id: wire::id_bytes(shared.id.0),
            // Dissolved clusters to which this node belonged.
            ended: ended.into_iter().map(convert::ended).collect(),
            is_led: is_leader_confirmed && !core.is_dissolving,
            // An operator has removed the caller from the cluster.
            is_taken_out,
            // Whether this node has requested a certificate for the key with that hash.
            is_my_key: !key_hash.is_empty() && request.key_hash == key_hash,
            // Whether `word` is the secret token with which this node opens streams to the caller (rule: asked back).
            is_my_word: Some(from.is_some_and(|from| request.word == shared.word_for(from))),
            // `client_entry` is the index of the first entry of a client, or 0.
            has_client_entries: core.client_entry != 0 && core.client_entry <= core.commit,
            // Addresses at which gossip has seen nodes of other clusters.
            strangers: locked(&shared.others.strangers).clone(),
            // Includes a cluster that this node is only just creating or joining.
            cluster_id: convert::cluster_bytes(shared.log_cluster()),
            boot: shared.boot,
            // For older callers: whether the log has a client entry, or a configuration after the first one.
            has_entries: core.client_entry != 0 || core.configuration_index > 1,
            term,
            durable_index,
            receipts: convert::receipts(shared.receipts.secret.of_start(shared.boot, core.claim)),
            told: from.and_then(|from| convert::receipts(shared.receipts.of(from))),
            // Clusters that this one has replaced in a disaster recovery.
            predecessors: predecessors.map(|it| wire::id_bytes(it.0)).collect(),
        }))
    }
}
