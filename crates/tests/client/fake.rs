//! A fake node: it answers as the test says, and remembers the requests.

use std::collections::VecDeque;
use std::net::{Shutdown, SocketAddr};
use std::pin::Pin;
use std::process::Output;
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use ::raft_client::{Client, Credentials, Notice, Options, parse_endpoints};
use bytes::Bytes;
use tokio::net::TcpListener;
use tokio::process::Command;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::{TcpListenerStream, UnboundedReceiverStream};
use tokio_stream::{Stream, StreamExt};
use tonic::transport::Server;
use tonic::{Request, Response, Status, Streaming};
use wire::raft::raft_server::{Raft, RaftServer};
use wire::raft::*;
use wire::status::{detail_of, kind_status};

pub const CLUSTER: [u8; 16] = [0xc1; 16];
pub const OTHER_CLUSTER: [u8; 16] = [0xc2; 16];

/// How a node answers one call.
pub enum Step {
    /// The state machine's result.
    Say(ResultKind, &'static [u8]),
    /// An error status.
    Refuse(Status),
    /// The same after more than half of the time that a client gives to an attempt.
    RefuseLate(Status),
    /// No answer, ever.
    Hang,
    /// An answer with the id of another cluster.
    SayFrom([u8; 16]),
}

#[derive(Default)]
pub struct Node {
    /// The answers to PutEntry and Query, in order; afterwards "done".
    pub steps: Mutex<VecDeque<Step>>,
    /// If this is set, it is the answer to all queries, which then take no steps. A client repeats a query whose answer is late.
    pub query_answer: Mutex<Option<(ResultKind, &'static [u8])>>,
    pub registrations: Mutex<VecDeque<Step>>,
    pub puts: Mutex<Vec<PutEntryRequest>>,
    pub queries: Mutex<Vec<QueryRequest>>,
    pub registered: Mutex<u64>,
    pub left: Mutex<Vec<LeaveRequest>>,
    pub transfers: Mutex<Vec<TransferLeadershipRequest>>,
    pub skips: Mutex<Vec<SkipRequest>>,
    pub credentials: Mutex<Vec<ListedCredential>>,
    pub watched: Mutex<Vec<WatchRequest>>,
    /// The replies to each watch, in order. An error ends the watch; without an error the watch stays open.
    pub watches: Mutex<VecDeque<Vec<Result<WatchReply, Status>>>>,
    /// How long a watch stays open before its error is sent.
    pub watch_stands: Mutex<Duration>,
    /// The parts for each call of SaveSnapshot, in order; afterwards there is no snapshot.
    pub saves: Mutex<VecDeque<Vec<Result<SnapshotPart, Status>>>>,
    /// Whether the last of those calls never ends.
    pub last_save_hangs: Mutex<bool>,
    pub saved: Mutex<Vec<SaveSnapshotRequest>>,
    /// The leader that replies name.
    pub leader: Mutex<Option<NodeReference>>,
    pub status: Mutex<StatusReply>,
    /// When the node, as a leader, heard the second node of its status for the last time; `None`: `status` says it.
    pub heard: Mutex<Option<Instant>>,
    /// How long each reply to Status is on its way, in order; afterwards they arrive at once.
    pub status_delays: Mutex<VecDeque<Duration>>,
    /// Whether the node's program is too old to know CallMany.
    pub is_older: Mutex<bool>,
    /// How many streams of many requests were opened.
    pub streams: Mutex<usize>,
    /// How many more times the node answers Status; `None`: always.
    pub statuses_left: Mutex<Option<usize>>,
    /// The answer to each step of a recovery that succeeds; `None`: there is nothing to recover.
    pub survivor: Mutex<Option<RecoverReply>>,
}

/// A fake node on its own thread. Dropping it breaks its connections, as killing a process does.
pub struct Fake {
    pub address: SocketAddr,
    pub node: Arc<Node>,
    listener: socket2::Socket,
    stop: Option<oneshot::Sender<()>>,
    thread: Option<std::thread::JoinHandle<()>>,
}

impl Fake {
    pub async fn start() -> Self {
        Self::start_at(nobody()).await
    }

    pub async fn start_at(address: SocketAddr) -> Self {
        let listener = std::net::TcpListener::bind(address).unwrap();
        listener.set_nonblocking(true).unwrap();
        let address = listener.local_addr().unwrap();
        let kept = listener.try_clone().unwrap();
        let node = Arc::new(Node::default());
        let service = RaftServer::new(Service(node.clone()))
            .max_decoding_message_size(16 * 1024 * 1024)
            .max_encoding_message_size(usize::MAX);
        let (stop, stopped) = oneshot::channel();
        let serve = async move {
            let (reporter, health) = tonic_health::server::health_reporter();
            reporter.set_serving::<RaftServer<Service>>().await;
            let incoming = TcpListenerStream::new(TcpListener::from_std(listener).unwrap());
            let server = Server::builder().add_service(service).add_service(health);
            tokio::select! {
                _ = stopped => {}
                end = server.serve_with_incoming(incoming) => end.unwrap(),
            }
        };
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build();
            runtime.unwrap().block_on(serve);
        });
        Self {
            address,
            node,
            listener: kept.into(),
            stop: Some(stop),
            thread: Some(thread),
        }
    }

    pub fn will(&self, step: Step) -> &Self {
        self.node.steps.lock().unwrap().push_back(step);
        self
    }

    pub fn will_refuse(&self, kind: ErrorKind, sentence: &str) -> &Self {
        self.will(Step::Refuse(refusal(kind, sentence)))
    }

    /// Refuses more calls than a client makes before its time is up.
    pub fn will_keep_refusing(&self, kind: ErrorKind, sentence: &str) {
        for _ in 0..100 {
            self.will_refuse(kind, sentence);
        }
    }

    /// Runs the command line with this node as its only endpoint.
    pub async fn run(&self, words: &[&str]) -> Ran {
        run(&self.address.to_string(), words).await
    }

    /// Sets the replies to the next watch.
    pub fn will_tell(&self, replies: Vec<Result<WatchReply, Status>>) -> &Self {
        self.node.watches.lock().unwrap().push_back(replies);
        self
    }

    /// The indices that watches asked from.
    pub fn watched_from(&self) -> Vec<u64> {
        let watched = self.node.watched.lock().unwrap();
        watched.iter().map(|watch| watch.from_index).collect()
    }

    pub fn sessions(&self) -> Vec<(u64, u64)> {
        let puts = self.node.puts.lock().unwrap();
        puts.iter().map(|put| (put.session, put.sequence)).collect()
    }

    pub fn entries(&self) -> Vec<Vec<u8>> {
        self.node
            .puts
            .lock()
            .unwrap()
            .iter()
            .map(|put| put.entry.to_vec())
            .collect()
    }

    pub fn reference(&self, name: &str) -> NodeReference {
        reference(name, self.address)
    }
}

impl Drop for Fake {
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
        // Closing it is not enough: a process that another test is just starting has a copy of the socket.
        let _ = self.listener.shutdown(Shutdown::Both);
    }
}

/// A reference whose node_id is made of the name's first letter.
pub fn reference(name: &str, address: SocketAddr) -> NodeReference {
    let node_id = vec![name.as_bytes()[0]; 16].into();
    NodeReference {
        node_id,
        name: name.to_owned(),
        address: address.to_string(),
    }
}

pub fn refusal(kind: ErrorKind, sentence: &str) -> Status {
    let cluster_id = Bytes::copy_from_slice(&CLUSTER);
    kind_status(
        sentence,
        ErrorDetail {
            kind: kind.into(),
            cluster_id,
            ..Default::default()
        },
    )
}

/// A reply to a watch; without events it only reports the index.
pub fn told(index: u64, events: &[&str]) -> Result<WatchReply, Status> {
    Ok(WatchReply {
        index,
        events: events
            .iter()
            .map(|event| Bytes::from(event.to_string()))
            .collect(),
        cluster_id: Bytes::copy_from_slice(&CLUSTER),
    })
}

/// An error that names an index.
pub fn refusal_at(kind: ErrorKind, index: u64) -> Status {
    let detail = ErrorDetail {
        kind: kind.into(),
        cluster_id: Bytes::copy_from_slice(&CLUSTER),
        index,
        ..Default::default()
    };
    kind_status(&format!("because, at {index}"), detail)
}

pub fn not_leader(leader: NodeReference) -> Status {
    let detail = ErrorDetail {
        kind: ErrorKind::NotLeader.into(),
        leader: Some(leader),
        cluster_id: Bytes::copy_from_slice(&CLUSTER),
        ..Default::default()
    };
    kind_status("this node does not lead", detail)
}

#[derive(Clone)]
pub struct Service(Arc<Node>);

impl Service {
    /// Answers a request of a stream as the unary call does. A status without a detail ends the stream, as when the
    /// connection breaks.
    async fn answer(&self, request: NumberedRequest) -> Result<ManyReplies, Status> {
        let reply = match request.request.unwrap() {
            numbered_request::Request::PutEntry(put) => {
                let reply = self.put_entry(Request::new(put)).await;
                reply.map(|reply| numbered_reply::Reply::PutEntry(reply.into_inner()))
            }
            numbered_request::Request::Query(query) => {
                let reply = self.query(Request::new(query)).await;
                reply.map(|reply| numbered_reply::Reply::Query(reply.into_inner()))
            }
        };
        let reply = reply.or_else(|status| {
            let detail = Some(detail_of(&status).ok_or_else(|| status.clone())?);
            let sentence = status.message().to_owned();
            Ok::<_, Status>(numbered_reply::Reply::Error(RequestError {
                sentence,
                detail,
            }))
        })?;
        let reply = NumberedReply {
            number: request.number,
            reply: Some(reply),
        };
        Ok(ManyReplies {
            replies: vec![reply],
        })
    }

    async fn step(
        &self,
        steps: &Mutex<VecDeque<Step>>,
    ) -> Result<(ResultKind, Bytes, Bytes), Status> {
        let step = steps.lock().unwrap().pop_front();
        let ours = Bytes::copy_from_slice(&CLUSTER);
        match step {
            None => Ok((ResultKind::Ok, Bytes::from_static(b"done"), ours)),
            Some(Step::Say(kind, data)) => Ok((kind, Bytes::from_static(data), ours)),
            Some(Step::SayFrom(cluster)) => {
                let cluster_id = Bytes::copy_from_slice(&cluster);
                Ok((ResultKind::Ok, Bytes::from_static(b"done"), cluster_id))
            }
            Some(Step::Refuse(status)) => Err(status),
            Some(Step::RefuseLate(status)) => {
                tokio::time::sleep(Duration::from_millis(1100)).await;
                Err(status)
            }
            Some(Step::Hang) => std::future::pending().await,
        }
    }

    fn leader(&self) -> Option<NodeReference> {
        self.0.leader.lock().unwrap().clone()
    }
}

#[tonic::async_trait]
impl Raft for Service {
    async fn put_entry(
        &self,
        request: Request<PutEntryRequest>,
    ) -> Result<Response<PutEntryReply>, Status> {
        self.0.puts.lock().unwrap().push(request.into_inner());
        let (kind, data, cluster_id) = self.step(&self.0.steps).await?;
        let leader = self.leader();
        Ok(Response::new(PutEntryReply {
            kind: kind.into(),
            data,
            index: 9,
            term: 1,
            cluster_id,
            leader,
        }))
    }

    async fn query(&self, request: Request<QueryRequest>) -> Result<Response<QueryReply>, Status> {
        self.0.queries.lock().unwrap().push(request.into_inner());
        let fixed = *self.0.query_answer.lock().unwrap();
        let (kind, data, cluster_id) = match fixed {
            Some((kind, data)) => (kind, data.into(), Bytes::copy_from_slice(&CLUSTER)),
            None => self.step(&self.0.steps).await?,
        };
        let leader = self.leader();
        Ok(Response::new(QueryReply {
            kind: kind.into(),
            data,
            applied_index: 16 + self.0.queries.lock().unwrap().len() as u64,
            cluster_id,
            leader,
        }))
    }

    type CallManyStream = UnboundedReceiverStream<Result<ManyReplies, Status>>;

    async fn call_many(
        &self,
        requests: Request<Streaming<ManyRequests>>,
    ) -> Result<Response<Self::CallManyStream>, Status> {
        if *self.0.is_older.lock().unwrap() {
            return Err(Status::unimplemented(""));
        }
        *self.0.streams.lock().unwrap() += 1;
        let (sender, replies) = mpsc::unbounded_channel();
        let (node, mut requests) = (self.clone(), requests.into_inner());
        tokio::spawn(async move {
            while let Ok(Some(message)) = requests.message().await {
                for request in message.requests {
                    let (node, sender) = (node.clone(), sender.clone());
                    tokio::spawn(async move {
                        let _ = sender.send(node.answer(request).await);
                    });
                }
            }
        });
        Ok(Response::new(UnboundedReceiverStream::new(replies)))
    }

    async fn register_session(
        &self,
        _: Request<RegisterSessionRequest>,
    ) -> Result<Response<RegisterSessionReply>, Status> {
        let (_, _, cluster_id) = self.step(&self.0.registrations).await?;
        let leader = self.leader();
        let mut registered = self.0.registered.lock().unwrap();
        *registered += 1;
        let session = 40 + *registered;
        Ok(Response::new(RegisterSessionReply {
            session,
            cluster_id,
            leader,
        }))
    }

    async fn keep_alive(
        &self,
        _: Request<KeepAliveRequest>,
    ) -> Result<Response<KeepAliveReply>, Status> {
        Ok(Response::new(KeepAliveReply::default()))
    }

    async fn status(&self, _: Request<StatusRequest>) -> Result<Response<StatusReply>, Status> {
        let falls_silent = match &mut *self.0.statuses_left.lock().unwrap() {
            Some(0) => true,
            Some(left) => {
                *left -= 1;
                false
            }
            None => false,
        };
        if falls_silent {
            std::future::pending::<()>().await;
        }
        let mut status = self.0.status.lock().unwrap().clone();
        if let Some(heard) = *self.0.heard.lock().unwrap() {
            status.nodes[1].contact_ms_ago = heard.elapsed().as_millis() as u64;
        }
        let delay = self.0.status_delays.lock().unwrap().pop_front();
        tokio::time::sleep(delay.unwrap_or_default()).await;
        Ok(Response::new(status))
    }

    async fn transfer_leadership(
        &self,
        request: Request<TransferLeadershipRequest>,
    ) -> Result<Response<TransferLeadershipReply>, Status> {
        self.0.transfers.lock().unwrap().push(request.into_inner());
        self.step(&self.0.steps).await?;
        Ok(Response::new(TransferLeadershipReply {
            leader: self.leader(),
        }))
    }

    async fn leave(&self, request: Request<LeaveRequest>) -> Result<Response<LeaveReply>, Status> {
        self.0.left.lock().unwrap().push(request.into_inner());
        let (kind, data, _) = self.step(&self.0.steps).await?;
        let sentence = String::from_utf8(data.to_vec()).unwrap();
        Ok(Response::new(LeaveReply {
            removed: kind == ResultKind::Ok,
            sentence,
        }))
    }

    async fn skip(&self, request: Request<SkipRequest>) -> Result<Response<SkipReply>, Status> {
        self.0.skips.lock().unwrap().push(request.into_inner());
        self.step(&self.0.steps).await?;
        Ok(Response::new(SkipReply { index: 42 }))
    }

    async fn set_date(&self, _: Request<SetDateRequest>) -> Result<Response<SetDateReply>, Status> {
        self.step(&self.0.steps).await?;
        Ok(Response::new(SetDateReply {
            index: 42,
            before_ms: 86_400_000,
            now_ms: 1_000,
        }))
    }

    async fn credentials(
        &self,
        request: Request<CredentialsRequest>,
    ) -> Result<Response<CredentialsReply>, Status> {
        self.step(&self.0.steps).await?;
        let mut credentials = self.0.credentials.lock().unwrap();
        credentials.extend(request.into_inner().changed);
        let credentials = credentials.clone();
        Ok(Response::new(CredentialsReply { credentials }))
    }

    async fn tokens(&self, _: Request<TokensRequest>) -> Result<Response<TokensReply>, Status> {
        self.step(&self.0.steps).await?;
        Err(Status::unimplemented("this node is not secure"))
    }

    async fn secure(&self, _: Request<SecureRequest>) -> Result<Response<SecureReply>, Status> {
        Err(Status::unimplemented("this node is not secure"))
    }

    async fn new_gossip_key(
        &self,
        _: Request<SecureRequest>,
    ) -> Result<Response<SecureReply>, Status> {
        Err(Status::unimplemented("this node is not secure"))
    }

    type SaveSnapshotStream = Pin<Box<dyn Stream<Item = Result<SnapshotPart, Status>> + Send>>;

    async fn save_snapshot(
        &self,
        request: Request<SaveSnapshotRequest>,
    ) -> Result<Response<Self::SaveSnapshotStream>, Status> {
        self.0.saved.lock().unwrap().push(request.into_inner());
        let (parts, is_last) = {
            let mut saves = self.0.saves.lock().unwrap();
            (saves.pop_front(), saves.is_empty())
        };
        match parts {
            Some(parts) => {
                let hangs = is_last && *self.0.last_save_hangs.lock().unwrap();
                let parts = tokio_stream::iter(parts);
                Ok(Response::new(if hangs {
                    Box::pin(parts.chain(tokio_stream::pending()))
                } else {
                    Box::pin(parts)
                }))
            }
            None => Err(refusal(ErrorKind::NoSnapshot, "there is none")),
        }
    }

    async fn recover(
        &self,
        request: Request<RecoverRequest>,
    ) -> Result<Response<RecoverReply>, Status> {
        if request.get_ref().step() != RecoverStep::Look {
            self.step(&self.0.steps).await?;
        }
        let survivor = self.0.survivor.lock().unwrap().clone();
        let nothing = || refusal(ErrorKind::NoRecovery, "there is nothing to recover");
        survivor.map(Response::new).ok_or_else(nothing)
    }

    type WatchStream = Pin<Box<dyn Stream<Item = Result<WatchReply, Status>> + Send>>;

    async fn watch(
        &self,
        request: Request<WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        self.0.watched.lock().unwrap().push(request.into_inner());
        let replies = self.0.watches.lock().unwrap().pop_front();
        let replies = tokio_stream::iter(replies.unwrap_or_default());
        let stands = *self.0.watch_stands.lock().unwrap();
        let replies = replies.then(move |reply| async move {
            if reply.is_err() {
                tokio::time::sleep(stands).await;
            }
            reply
        });
        let for_ever = replies.chain(tokio_stream::pending());
        Ok(Response::new(Box::pin(for_ever)))
    }
}

/// A client of the library for these endpoints, with commas between them.
pub fn client_of(endpoints: &str, timeout_ms: u64) -> Client {
    Client::new(Options {
        endpoints: parse_endpoints(endpoints).unwrap(),
        timeout: Duration::from_millis(timeout_ms),
        credentials: Credentials::default(),
    })
}

/// A client of the library for these nodes.
pub fn client(nodes: &[&Fake], timeout_ms: u64) -> Client {
    let endpoints: Vec<String> = nodes.iter().map(|node| node.address.to_string()).collect();
    client_of(&endpoints.join(","), timeout_ms)
}

/// Collects the notices of a client from now on.
pub fn notices_of(client: &mut Client) -> Arc<Mutex<Vec<Notice>>> {
    let notices = Arc::new(Mutex::new(Vec::new()));
    let kept = notices.clone();
    client.on_notice(move |notice| kept.lock().unwrap().push(notice));
    notices
}

/// Starts the command line as a process.
pub fn raft_client(endpoints: &str) -> Command {
    let mut command = Command::new(tests::program("raft-client"));
    command.env("RAFT_ENDPOINTS", endpoints).kill_on_drop(true);
    command
}

/// The output of the process, with standard error as text.
pub struct Ran {
    pub code: i32,
    pub stdout: Vec<u8>,
    pub stderr: String,
}

impl Ran {
    /// Checks the exit code, and all of standard output.
    #[track_caller]
    pub fn assert_prints(&self, code: i32, stdout: &[u8]) {
        let found = (self.code, &self.stdout[..]);
        assert_eq!(found, (code, stdout), "{}", self.stderr);
    }

    /// Checks that standard error contains this text.
    #[track_caller]
    pub fn assert_says(&self, text: &str) {
        assert!(self.stderr.contains(text), "{}", self.stderr);
    }
}

impl From<Output> for Ran {
    fn from(output: Output) -> Self {
        Self {
            code: output.status.code().unwrap(),
            stdout: output.stdout,
            stderr: String::from_utf8(output.stderr).unwrap(),
        }
    }
}

pub async fn run(endpoints: &str, words: &[&str]) -> Ran {
    raft_client(endpoints)
        .args(words)
        .output()
        .await
        .unwrap()
        .into()
}

/// A host without an address. A name of 64 letters is invalid, so no name service is asked.
pub const NO_HOST: &str = "aaaaaaaabbbbbbbbccccccccddddddddeeeeeeeeffffffffgggggggghhhhhhhh";

/// An address that never answers, like that of a removed container: a listener whose queue is full. It works until
/// the second returned value is dropped.
pub async fn black_hole() -> (SocketAddr, Box<dyn std::any::Any>) {
    let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
    let any: SocketAddr = "127.0.0.1:0".parse().unwrap();
    socket.bind(&any.into()).unwrap();
    socket.listen(0).unwrap();
    let address = socket.local_addr().unwrap().as_socket().unwrap();
    let mut waiting = Vec::new();
    let patience = Duration::from_millis(100);
    for _ in 0..16 {
        let connect = tokio::net::TcpStream::connect(address);
        match tokio::time::timeout(patience, connect).await {
            Ok(stream) => waiting.push(stream.unwrap()),
            Err(_) => return (address, Box::new((socket, waiting))),
        }
    }
    panic!("the queue of {address} does not fill");
}

/// An address of this machine where nothing listens. Each call gives another IP address, so no other test can get the same port.
pub fn nobody() -> SocketAddr {
    static NEXT: AtomicU16 = AtomicU16::new(1);
    let [high, low] = NEXT.fetch_add(1, Ordering::Relaxed).to_be_bytes();
    let socket = tests::reserve_port(([127, 67, high, low], 0).into());
    socket.unwrap().local_addr().unwrap()
}
