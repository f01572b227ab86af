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
    lost: bool,
}

/// All streams out of this node. Owned by the driver.
pub struct Links {
    shared: Arc<DaemonState>,
    streams: OutgoingStreams<pb::PeerMessage, Outgoing>,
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
            serial: 0,
            encoded: EncodedEntries::default(),
            renewals: 0,
        }
    }

    /// Entries that were sent to one peer are kept encoded for the others until this is called. If this node has a new
    /// certificate, opens all streams anew.
    pub fn end_round(&mut self) {
        self.encoded.clear();
        let renewals = self.shared.renewals();
        if std::mem::replace(&mut self.renewals, renewals) != renewals {
            for mut task in self.close() {
                task.detach_all();
            }
            self.keep(self.streams.kept.clone());
        }
    }

    /// From now on the bulk streams to these nodes are kept open, and no others.
    pub fn keep(&mut self, members: BTreeSet<NodeId>) {
        for peer in &members {
            self.open(*peer, StreamKind::Bulk);
        }
        self.streams.kept = members;
    }

    /// Opens the small stream to each of these nodes. One that no longer knows this node refuses its Hello.
    pub fn knock(&mut self, nodes: &BTreeSet<NodeId>) {
        for peer in nodes {
            self.open(*peer, StreamKind::Small);
        }
    }

    /// Sends a message of the core to a peer, without waiting. If the stream is not open, this begins to open it, and the message is
    /// queued. If a queue is full, a message is dropped and counted: Raft allows any message to be lost.
    pub fn send(&mut self, to: NodeId, message: Message) {
        events::log_sent(&self.shared, to, &message);
        let kind = StreamKind::of(&message);
        // Receipts are sealed statements of what this node has on its disk. The peer keeps them (rule: receipts).
        let claim = self.shared.core.borrow().claim;
        let receipts = self.shared.receipts.secret.of_message(&message, claim);
        let mut message = convert::to_wire(message, &mut self.encoded);
        if let Some(field) = convert::receipts_field(&mut message) {
            *field = convert::receipts(receipts);
        }
        let is_dropped = !self.open(to, kind)
            || match self.streams.send(to, kind, message) {
                Delivery::Sent(stream, message) => {
                    let sent = stream.sender.try_send(message);
                    let is_full = matches!(sent, Err(mpsc::error::TrySendError::Full(_)));
                    // Entries that were dropped are sent again when the queue has room: see `recovered`.
                    stream.lost |= is_full && kind == StreamKind::Bulk;
                    is_full
                }
                Delivery::Delayed => false,
                Delivery::Displaced => true,
            };
        if is_dropped {
            self.shared.metrics.messages_dropped.inc();
        }
    }

    /// Makes sure that the stream of this kind to a peer is open or being opened. If it is not, `streams` calls `begin` with the
    /// pause that is due after earlier failures, and a task opens the stream after that pause. Returns false if there will be no stream:
    /// there are too many peers, or `peer` is this node.
    fn open(&mut self, peer: NodeId, kind: StreamKind) -> bool {
        let members = self.shared.core.borrow().latest.clone();
        let begin = |pause: Duration| {
            self.serial += 1;
            let attempt = Attempt {
                shared: self.shared.clone(),
                peer,
                kind,
                serial: self.serial,
            };
            let (sender, messages) = mpsc::channel(match kind {
                StreamKind::Bulk => self.shared.config.max_inflight_batches + BULK_QUEUE_MARGIN,
                StreamKind::Small => SMALL_QUEUE,
            });
            // A random part keeps several nodes from calling at the same moments.
            let pause = pause.mul_f64(0.75 + 0.25 * rand::random::<f64>());
            let mut task = JoinSet::new();
            task.spawn(attempt.run(pause, messages));
            Outgoing {
                task,
                sender,
                serial: self.serial,
                lost: false,
            }
        };
        peer != self.shared.id && self.streams.open((peer, kind), &members, begin)
    }

    /// Handles the news from a stream's task that the stream has opened or ended. News of an earlier attempt is ignored. A stream that must
    /// stay open is opened again.
    ///
    /// Returns an input for the core, if there is one. `Connected`: the stream for entries (the bulk stream) is open again, so entries on
    /// the earlier one may be lost, and must be sent again. `Refused`: the peer says that this node may not go on under its id.
    pub fn report(&mut self, now: Time, report: LinkReport) -> Option<Input> {
        let (peer, kind) = (report.peer, report.kind);
        let stream = self.streams.get(peer, kind);
        let stream = stream.filter(|stream| stream.serial == report.serial)?;
        match report.news {
            LinkNews::Opened => {
                let sender = stream.sender.clone();
                for message in self.streams.opened(now, peer, kind) {
                    // The queue is larger than what waited.
                    let _ = sender.try_send(message);
                }
                (kind == StreamKind::Bulk).then_some(Input::Connected { peer })
            }
            LinkNews::Closed { reason, refused } => {
                let (failures, is_kept) = self.streams.ended(now, peer, kind);
                let name = self.shared.name_of(peer);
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
                if is_kept {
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
            if stream.lost && has_room(stream) {
                stream.lost = false;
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
        connect(&self.shared, self.peer, CONNECT_DEADLINE).await
    }

    /// Opens the stream to the peer, sends a Hello and then all `messages`, and returns when the stream has ended. Returns the reason for
    /// people, and the peer's refusal if it says that this node may not go on under its id.
    async fn stream(
        &self,
        mut client: PeerClient<Channel>,
        messages: mpsc::Receiver<pb::PeerMessage>,
    ) -> (String, Option<IdRefusal>) {
        if !self.report(LinkNews::Opened).await {
            return ("the daemon stops".to_owned(), None);
        }
        let hello = tokio_stream::once(message(Body::Hello(self.hello())));
        let messages = hello.chain(ReceiverStream::new(messages));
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
                    // The peer says that its cluster has replaced ours in a recovery. One node of another cluster must not stop a
                    // majority, so the search for other clusters only gets its address, and raises an alarm if it is true.
                    self.shared.others.asked_by.send_replace(Some(address.ip()));
                }
                let may_be_old_program = !self.shared.receipts.are_kept_by(self.peer);
                (reason, id_refusal_of(&status, may_be_old_program))
            }
        }
    }

    /// The first message of a stream. It says who speaks to whom, and what the speaker has on its disk. With `word` the peer can
    /// check who speaks (rule: asked back). With `receipts` it can later prove that this disk has lost data (rule: receipts).
    fn hello(&self) -> pb::Hello {
        let shared = &self.shared;
        let claim @ (term, durable_index) = shared.core().claim;
        pb::Hello {
            cluster_id: shared.cluster_bytes(),
            from: wire::id_bytes(shared.id.0),
            to: wire::id_bytes(self.peer.0),
            boot: shared.boot,
            term,
            durable_index,
            name: shared.config.name.clone(),
            format: raft_core::FORMAT,
            word: shared.word_for(self.peer),
            receipts: convert::receipts(shared.receipts.secret.of_start(shared.boot, claim)),
        }
    }
}

/// What the refused daemon must do.
fn refusal_of(status: &Status) -> Option<&str> {
    status.metadata().get(REFUSAL_HEADER)?.to_str().ok()
}

/// Reads from the headers of a peer's error whether the peer says that this node may not go on under its id, and which voters can
/// confirm that. `None`: the error is of another kind.
///
/// Old programs name no voters, and for them `voters` is `None`. A peer that is known to be newer and names none gets an empty set, so
/// that it cannot pass for an old program.
fn id_refusal_of(status: &Status, may_be_old_program: bool) -> Option<IdRefusal> {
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
        voters: voters.or_else(|| (!may_be_old_program).then(BTreeSet::new)),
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
    Ok(PeerClient::new(channel)
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES))
}

/// Asks the node at one of these addresses what is on its disk, on a fresh connection. Both sides show each other the receipts
/// that they have kept, and this daemon ends if they prove that its own disk has lost data (rule: receipts). `word`: the node is
/// also asked whether this is its secret word for this one (rule: asked back).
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
    let reply = net::reply(client.discover(request).await)?;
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

    /// In a secure cluster, a node that has taken over the address of another one gets nothing that is meant for that one.
    #[tokio::test]
    async fn only_the_node_that_is_meant_is_spoken_to() {
        let data = tempfile::tempdir().unwrap();
        let file = data.path().join(AUTHORITY_FILE);
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        std::fs::write(file, Authority::make().unwrap()).unwrap();
        let config = Config {
            data_dir: data.path().to_owned(),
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
        tokio::spawn(port.serve(listener, axum::Router::new(), std::future::pending()));
        // Node 1 answers at the addresses of both.
        for node in [1, 2] {
            let members = Configuration::default();
            shared
                .addresses
                .learn(NodeId(node), address.clone(), &members);
        }
        let deadline = Duration::from_secs(20);
        connect(&shared, NodeId(1), deadline).await.unwrap();
        let refused = connect(&shared, NodeId(2), deadline).await.unwrap_err();
        assert!(refused.contains("not valid for name"), "{refused}");
    }
}
