//! Opens the streams to the other nodes, and sends on them. [`raft_node::streams`] decides when, and what waits.
//!
//! The driver calls [`Links::send`], which never waits; tasks do the rest. Each stream has a connection of its own.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use raft_core::{IdRefusal, Input, Message, NodeId, Time};
use raft_node::streams::{Delivery, OutgoingStreams, StreamKind};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::transport::Channel;
use wire::raft::peer_client::PeerClient;
use wire::raft::{self as pb, peer_message::Body};

use crate::convert::{self, EncodedEntries};
use crate::limits::{
    BULK_QUEUE_MARGIN, CONNECT_DEADLINE, FAREWELL, MAX_MESSAGE_BYTES, MAX_PEERS, SMALL_QUEUE,
};
use crate::net;
use crate::node::events;
use crate::say;
use crate::shared::DaemonState;
use crate::shared::inbox::{Ask, LinkNews, LinkReport};

/// A node that refuses a stream says in this header what the refused daemon must do. One node alone is not believed (rule:
/// word of one peer).
pub const REFUSAL_HEADER: &str = "leeky-refusal";

/// The voters, as the node that refuses knows them: their ids, with commas between them. Programs that keep no receipts do not
/// send this.
pub const VOTERS_HEADER: &str = "leeky-voters";

/// The refused node was removed from the configuration for good (rule: removed for good), or its disk has lost what the
/// node had promised (rule: rolled-back disk).
pub const TAKE_A_NEW_ID: &str = "take-a-new-id";

/// Another cluster took the place of the refused node's cluster (rule: old nodes after a recovery).
pub const RECOVERED: &str = "recovered";

/// A person took the refused node out of the cluster (rule: an order names one node). An older program does not know
/// this value. It asks again and again, and so stays out as well.
pub const STAY_OUT: &str = "stay-out";

/// A stream that is open or being opened.
struct Outgoing {
    /// Ends when this is dropped.
    task: JoinSet<()>,
    sender: mpsc::Sender<pb::PeerMessage>,
    serial: u64,
    /// A bulk message was dropped because the queue was full.
    has_dropped_message: bool,
}

/// All streams out of this node. Owned by the driver.
pub struct Links {
    shared: Arc<DaemonState>,
    streams: OutgoingStreams<pb::PeerMessage, Outgoing>,
    /// The [`Time`] of `streams` counts from here.
    began: Instant,
    /// The number of attempts to open a stream.
    serial: u64,
    encoded: EncodedEntries,
    /// The value of [`DaemonState::renewals`] when they were opened.
    renewals: u64,
}

impl Links {
    pub fn new(shared: Arc<DaemonState>) -> Links {
        Links {
            shared,
            streams: OutgoingStreams::default(),
            began: Instant::now(),
            serial: 0,
            encoded: EncodedEntries::default(),
            renewals: 0,
        }
    }

    fn now(&self) -> Time {
        Time(0) + self.began.elapsed()
    }

    /// Entries that were sent to one peer are kept encoded for the others until this is called. If this node has a new
    /// certificate, opens all streams anew.
    pub fn end_round(&mut self) {
        self.encoded.clear();
        let renewals = self.shared.renewals();
        if std::mem::replace(&mut self.renewals, renewals) != renewals {
            let open = Vec::from_iter(self.streams.all_open().map(|(peer, kind, _)| (peer, kind)));
            for mut task in self.close() {
                task.detach_all();
            }
            self.keep(self.streams.kept.clone());
            for (peer, _) in open.into_iter().filter(|it| it.1 == StreamKind::Small) {
                self.open(peer, StreamKind::Small);
            }
        }
    }

    /// From now on the bulk streams to these nodes are kept open, and no others.
    pub fn keep(&mut self, members: BTreeSet<NodeId>) {
        for peer in &members {
            self.open(*peer, StreamKind::Bulk);
        }
        self.streams.kept = members;
    }

    /// Opens the small stream to each of these nodes, unless it is open.
    pub fn open_small_streams(&mut self, nodes: &BTreeSet<NodeId>) {
        for peer in nodes {
            self.open(*peer, StreamKind::Small);
        }
    }

    /// Sends a message of the Raft core to a peer, without waiting. There are two streams to each peer: `Bulk` for entries, and
    /// `Small` for heartbeats and votes. If the stream is not open, this begins to open it. If a queue is full, a message is dropped
    /// and counted: Raft tolerates lost messages.
    pub fn send(&mut self, to: NodeId, message: Message) {
        events::log_sent(&self.shared, to, &message);
        let kind = StreamKind::of(&message);
        // Some messages carry a receipt: a signed statement that a term and an index are durable here. The peer keeps it, and can
        // later prove with it that this disk has lost data (rule: receipts).
        let durable = self.shared.core.borrow().claim;
        let receipts = self.shared.receipts.secret.of_message(&message, durable);
        let mut message = convert::to_wire(message, &mut self.encoded);
        if let Some(field) = convert::receipts_field(&mut message) {
            *field = convert::receipts(receipts);
        }
        let has_stream = self.open(to, kind);
        let is_dropped = !has_stream
            || match self.streams.send(to, kind, message) {
                // The stream is open, and the message is handed back to be put into its channel.
                Delivery::Sent(stream, message) => {
                    let sent = stream.sender.try_send(message);
                    let is_full = matches!(sent, Err(mpsc::error::TrySendError::Full(_)));
                    // Remember the loss, so that the core is told to resend the entries when the queue has room.
                    stream.has_dropped_message |= is_full && kind == StreamKind::Bulk;
                    is_full
                }
                // The stream is still opening. The message is queued, or the core will send it again.
                Delivery::Delayed => false,
                // The message is queued, but has pushed an older one out.
                Delivery::Displaced => true,
            };
        if is_dropped {
            self.shared.metrics.messages_dropped.inc();
        }
    }

    /// Makes sure that the stream of this kind to `peer` is open or being opened. Returns false if there will be no stream: `peer` is
    /// this node, or there are too many peers.
    fn open(&mut self, peer: NodeId, kind: StreamKind) -> bool {
        let now = self.now();
        // The latest configuration, which `streams` needs to apply its limit of peers.
        let members = self.shared.core.borrow().latest.clone();
        // `streams.open` calls this only if there is no stream yet. `backoff` is the delay that is due after earlier failures.
        let start_connecting = |backoff: Duration| {
            // Numbers the attempts, so that late reports of an earlier attempt can be ignored.
            self.serial += 1;
            let attempt = Attempt {
                shared: self.shared.clone(),
                peer,
                kind,
                serial: self.serial,
            };
            let (sender, messages) = mpsc::channel(match kind {
                // `Bulk` carries entries, and `Small` heartbeats and votes.
                StreamKind::Bulk => self.shared.config.max_inflight_batches + BULK_QUEUE_MARGIN,
                StreamKind::Small => SMALL_QUEUE,
            });
            // Jitter, so that several nodes do not reconnect at the same moment.
            let backoff = backoff.mul_f64(0.75 + 0.25 * rand::random::<f64>());
            // A `JoinSet` aborts its task when it is dropped.
            let mut task = JoinSet::new();
            task.spawn(attempt.run(backoff, messages));
            Outgoing {
                task,
                sender,
                serial: self.serial,
                has_dropped_message: false,
            }
        };
        peer != self.shared.id
            && self
                .streams
                .open(now, (peer, kind), &members, start_connecting)
    }

    /// Handles a report from the task of an outgoing stream: the stream has opened, or has closed. Reports of an earlier connection
    /// attempt (another `serial`) are ignored.
    ///
    /// Returns an input for the Raft core, if there is one. `Connected`: the stream for entries (`Bulk`) has opened, so the core must
    /// resend what may have been lost on the previous one. `Refused`: the peer rejects this node's id, for example because the node
    /// was removed.
    pub fn report(&mut self, report: LinkReport) -> Option<Input> {
        let (now, peer, kind) = (self.now(), report.peer, report.kind);
        let stream = self.streams.get(peer, kind);
        let stream = stream.filter(|stream| stream.serial == report.serial)?;
        match report.news {
            LinkNews::Opened => {
                let sender = stream.sender.clone();
                // Send the messages that were queued while the stream was opening.
                for message in self.streams.opened(now, peer, kind) {
                    // The channel is larger than that queue, so they fit.
                    let _ = sender.try_send(message);
                }
                (kind == StreamKind::Bulk).then_some(Input::Connected { peer })
            }
            LinkNews::Closed { reason, refused } => {
                let (failures, must_reopen) = self.streams.ended(now, peer, kind);
                let name = self.shared.name_of(peer);
                // Repeated failures get a lower level, so that a dead peer does not flood the log.
                if failures <= 1 {
                    say!(
                        info,
                        "CONNERROR",
                        "stream {kind:?} to {name} ({peer}) ended: {reason}"
                    );
                } else {
                    say!(
                        debug,
                        "CONNERROR",
                        "stream {kind:?} to {peer}, attempt {failures}: {reason}"
                    );
                }
                if must_reopen {
                    self.open(peer, kind);
                }
                let by = peer;
                refused.map(|verdict| Input::Refused { by, verdict })
            }
        }
    }

    /// Peers to which a message was dropped, and whose queue has room again.
    pub fn recovered(&mut self) -> Vec<NodeId> {
        let has_room = |stream: &Outgoing| {
            let sender = &stream.sender;
            sender.capacity() > sender.max_capacity() / 2
        };
        let mut recovered = Vec::new();
        for (peer, _, stream) in self.streams.all_open() {
            if stream.has_dropped_message && has_room(stream) {
                stream.has_dropped_message = false;
                recovered.push(peer);
            }
        }
        recovered
    }

    /// Says goodbye on every stream, so that the peers do not take its end for a crash (rule: lost leader), and gives
    /// them a moment to read it.
    pub async fn goodbye(&mut self) {
        self.streams.kept.clear();
        let mut tasks = self.close();
        let ended = tasks.iter_mut().map(JoinSet::join_next);
        let all = futures_util::future::join_all(ended);
        let _ = tokio::time::timeout(FAREWELL, all).await;
    }

    /// Says goodbye on every stream. The returned tasks end when the peers have read that.
    fn close(&mut self) -> Vec<JoinSet<()>> {
        let part = |stream: Outgoing| {
            let goodbye = message(Body::Goodbye(pb::PeerGoodbye {}));
            let _ = stream.sender.try_send(goodbye);
            stream.task
        };
        self.streams.close().map(part).collect()
    }
}

fn message(body: Body) -> pb::PeerMessage {
    pb::PeerMessage { body: Some(body) }
}

/// One attempt to open a stream. If it succeeds, this lives as long as the stream.
struct Attempt {
    shared: Arc<DaemonState>,
    peer: NodeId,
    kind: StreamKind,
    serial: u64,
}

impl Attempt {
    async fn run(self, pause: Duration, messages: mpsc::Receiver<pb::PeerMessage>) {
        tokio::time::sleep(pause).await;
        let (reason, refused) = match self.connect().await {
            Err(reason) => (reason, None),
            Ok(client) => self.stream(client, messages).await,
        };
        self.report(LinkNews::Closed { reason, refused }).await;
    }

    /// Tells the driver. False: the daemon stops.
    async fn report(&self, news: LinkNews) -> bool {
        let report = LinkReport {
            peer: self.peer,
            kind: self.kind,
            serial: self.serial,
            news,
        };
        self.shared.inbox.send(Ask::Link(report)).await.is_ok()
    }

    async fn connect(&self) -> Result<PeerClient<Channel>, String> {
        if self.shared.leads() {
            // The peer refuses a Hello without a cluster, and this node may be writing down that it has founded one.
            let _ = tokio::time::timeout(CONNECT_DEADLINE, self.shared.wait_for_cluster()).await;
        }
        let channel = self.shared.connect_for_stream(self.peer).await?;
        Ok(peer_client(channel))
    }

    /// Runs one outgoing stream to the peer: sends a Hello, which identifies this node, and then all `messages`, until the stream
    /// ends. Returns why it ended, as text for the log. The second value is `Some` if the peer rejects this node's id, for example
    /// because the node was removed.
    async fn stream(
        &self,
        mut client: PeerClient<Channel>,
        messages: mpsc::Receiver<pb::PeerMessage>,
    ) -> (String, Option<IdRefusal>) {
        // Tell the event loop that it can send. This fails only if that loop has ended.
        if !self.report(LinkNews::Opened).await {
            return ("the daemon stops".to_owned(), None);
        }
        let hello = tokio_stream::once(message(Body::Hello(self.hello())));
        let messages = hello.chain(ReceiverStream::new(messages));
        // Both RPCs are client streams. They return only when the stream has ended.
        let ended = match self.kind {
            StreamKind::Bulk => client.append_entries(messages).await,
            StreamKind::Small => client.heartbeat(messages).await,
        };
        match ended {
            Ok(_) => ("it was closed on purpose".to_owned(), None),
            Err(status) => {
                let reason = net::status_line(&status);
                let addresses = self.shared.addresses.all_of(self.peer);
                // Raises an alarm if the peer wants a certificate, and this node has none.
                self.shared.note_denial(&addresses, Some(&status));
                if refusal_of(&status) == Some(RECOVERED)
                    && let Some(address) = addresses.first()
                {
                    // The peer says that our cluster was replaced by its own in a disaster recovery. One foreign node must not be able
                    // to stop this cluster. So only pass its address to the task that looks for other clusters, which checks the
                    // claim.
                    self.shared.others.asked_by.send_replace(Some(address.ip()));
                }
                // Old daemons put fewer headers into a refusal. They also send no receipts (signed statements about their disk), so a
                // peer from which none has come may be old.
                let may_be_old_version = !self.shared.receipts.are_kept_by(self.peer);
                (reason, id_refusal_of(&status, may_be_old_version))
            }
        }
    }

    /// Builds the first message of a stream to a peer. It names the sender and the receiver, and reports the sender's durable term and
    /// last index, so that the peer notices if this disk has lost data.
    fn hello(&self) -> pb::Hello {
        let shared = &self.shared;
        let durable @ (term, durable_index) = shared.core().claim;
        pb::Hello {
            cluster_id: shared.cluster_bytes(),
            from: wire::id_bytes(shared.id.0),
            to: wire::id_bytes(self.peer.0),
            // This daemon's restart counter.
            boot: shared.boot,
            term,
            durable_index,
            name: shared.config.name.clone(),
            // The newest log format that this daemon can read.
            format: raft_core::FORMAT,
            // A secret token for this peer. The peer calls this node back and asks whether the token is ours, to authenticate the
            // stream (rule: asked back).
            word: shared.word_for(self.peer),
            stream_number: self.serial,
            // `boot` and `durable`, signed. The peer keeps this, and shows it later as proof if this disk loses data (rule: receipts).
            receipts: convert::receipts(shared.receipts.secret.of_start(shared.boot, durable)),
        }
    }
}

/// What the refused daemon must do.
fn refusal_of(status: &Status) -> Option<&str> {
    status.metadata().get(REFUSAL_HEADER)?.to_str().ok()
}

/// Parses the gRPC error with which a peer has refused a stream. Returns `Some` if its headers say that this node's id is no longer
/// accepted in the cluster, and `None` for any other error. `stay_out`: an operator removed this node. Otherwise it may join again
/// with a new id.
///
/// One peer alone is normally not believed, so the refusal also lists the voters that can confirm it, as hexadecimal ids.
fn id_refusal_of(status: &Status, may_be_old_version: bool) -> Option<IdRefusal> {
    let stay_out = match refusal_of(status)? {
        TAKE_A_NEW_ID => false,
        STAY_OUT => true,
        _ => return None,
    };
    let header = status.metadata().get(VOTERS_HEADER);
    let voters = header.map(|header| {
        let ids = header.to_str().unwrap_or_default().split(',');
        let ids = ids.filter_map(|id| u128::from_str_radix(id, 16).ok());
        ids.take(MAX_PEERS).map(NodeId).collect()
    });
    Some(IdRefusal {
        stay_out,
        // Old daemons do not send the list, and `None` marks such a refusal. A peer that is known to be newer gets an empty set
        // instead, so that it cannot pass for an old one by omitting the header.
        voters: voters.or_else(|| (!may_be_old_version).then(BTreeSet::new)),
    })
}

/// A fresh connection to `peer`'s gRPC port.
pub async fn connect(
    shared: &DaemonState,
    peer: NodeId,
    deadline: Duration,
) -> Result<PeerClient<Channel>, String> {
    let addresses = shared.addresses.all_of(peer);
    connect_to(shared, Some(peer), &addresses, deadline).await
}

/// A fresh connection to the first of `addresses` that answers, as [`DaemonState::connect`] opens it.
pub async fn connect_to(
    shared: &DaemonState,
    node: Option<NodeId>,
    addresses: &[SocketAddr],
    deadline: Duration,
) -> Result<PeerClient<Channel>, String> {
    let channel = shared.connect(node, addresses, deadline).await?;
    Ok(peer_client(channel))
}

fn peer_client(channel: Channel) -> PeerClient<Channel> {
    PeerClient::new(channel)
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES)
}

/// Calls `Discover` on `peer`, on a new connection to one of `addresses`, and returns its report of its own disk.
///
/// The call also exchanges receipts (field `told`). A receipt is a node's signed statement of what its disk held. Each side shows the
/// receipts that it once got from the other, so that the other can notice that it has lost data (rule: receipts).
///
/// `word` is an authentication token that arrived in the name of `peer`, or 0. The reply says whether the token is really the peer's
/// (rule: asked back). The connection has `deadline`, and so has the answer.
pub async fn exchange_receipts(
    shared: &DaemonState,
    peer: NodeId,
    addresses: &[SocketAddr],
    word: u64,
    deadline: Duration,
) -> Result<pb::DiscoverReply, String> {
    let mut client = connect_to(shared, Some(peer), addresses, deadline).await?;
    let request = pb::DiscoverRequest {
        from: wire::id_bytes(shared.id.0),
        word,
        told: convert::receipts(shared.receipts.of(peer)),
        ..pb::DiscoverRequest::default()
    };
    let reply = net::reply_within(
        deadline,
        client.discover(request),
        "it does not answer in time",
    )
    .await?;
    // Ends this daemon if its disk now holds less than it once told the peer.
    shared.check_receipts(reply.told.as_ref());
    Ok(reply)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::net::Ipv4Addr;
    use std::path::Path;

    use config::Config;
    use raft_core::Configuration;
    use tokio::net::TcpListener;
    use wire::tls::{AUTHORITY_FILE, Authority};

    use super::*;
    use crate::shared::addresses::{Address, AddressBook};

    /// Node 1 of a secure cluster, which has the addresses of nodes 1 and 2. It begins to answer there after `delay`.
    async fn secure_node(data: &Path, delay: Duration) -> DaemonState {
        let file = data.join(AUTHORITY_FILE);
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        std::fs::write(file, Authority::make().unwrap()).unwrap();
        let config = Config {
            data_dir: data.to_owned(),
            ..Config::default()
        };
        let addresses = AddressBook::open(Path::new("none")).never_saved();
        let shared = DaemonState::new(NodeId(1), 1, Arc::new(config), addresses).unwrap();
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = Address {
            address: listener.local_addr().unwrap(),
            name: String::new(),
        };
        let port = shared.ports.rpc.clone();
        wire::task::spawn(async move {
            tokio::time::sleep(delay).await;
            port.serve(listener, axum::Router::new(), std::future::pending())
                .await
        });
        for node in [1, 2] {
            let members = Configuration::default();
            shared
                .addresses
                .learn(NodeId(node), address.clone(), &members);
        }
        shared
    }

    /// Otherwise a node that is far away could never be asked: its handshake takes longer than the TCP connection.
    #[tokio::test]
    async fn the_handshake_of_tls_has_a_deadline_of_its_own() {
        let (data, deadline) = (tempfile::tempdir().unwrap(), Duration::from_millis(100));
        let shared = secure_node(data.path(), deadline * 2).await;
        connect(&shared, NodeId(1), deadline).await.unwrap();
    }

    /// In a secure cluster, a node that has taken over the address of another one gets nothing that is meant for that one.
    #[tokio::test]
    async fn only_the_node_that_is_meant_is_spoken_to() {
        let data = tempfile::tempdir().unwrap();
        let shared = secure_node(data.path(), Duration::ZERO).await;
        let deadline = Duration::from_secs(20);
        connect(&shared, NodeId(1), deadline).await.unwrap();
        let refused = connect(&shared, NodeId(2), deadline).await.unwrap_err();
        assert!(refused.contains("not valid for name"), "{refused}");
    }
}
