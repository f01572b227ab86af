//! Serves a machine on a Unix socket, with a client that acts as the daemon.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use state_machine_sdk::{DurableStateMachine, Limits, Listen, REASON_HEADER, ServeError, serve};
use tempfile::TempDir;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};
use wire::state_machine::entry::Payload;
use wire::state_machine::state_machine_client::StateMachineClient;
use wire::state_machine::{
    Empty, Entry, ExecuteReply, ExecuteRequest, HandshakeReply, HandshakeRequest, QueryReply,
    QueryRequest,
};

pub type Client = StateMachineClient<Channel>;

/// The timeout of a test step.
pub const PATIENCE: Duration = Duration::from_secs(20);

pub struct Served {
    pub socket: PathBuf,
    pub stop: oneshot::Sender<()>,
    pub ended: JoinHandle<Result<(), ServeError>>,
    _directory: TempDir,
}

impl Served {
    pub async fn stop(self) -> Result<(), ServeError> {
        // The server may have ended already.
        let _ = self.stop.send(());
        end_of(self.ended).await
    }
}

/// Waits until the server has ended.
pub async fn end_of(server: JoinHandle<Result<(), ServeError>>) -> Result<(), ServeError> {
    let ended = tokio::time::timeout(PATIENCE, server).await;
    ended.unwrap().unwrap()
}

pub async fn started(machine: impl DurableStateMachine, limits: Limits) -> (Served, Client) {
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("socket");
    let (stop, stopped) = oneshot::channel();
    let listen = Listen::Unix(socket.clone());
    let ended = tokio::spawn(serve(machine, listen, limits, async {
        let _ = stopped.await;
    }));
    let client = Client::new(channel(&socket).await);
    (
        Served {
            socket,
            stop,
            ended,
            _directory: directory,
        },
        client,
    )
}

/// Serves a machine with the default limits, and opens this epoch.
pub async fn in_epoch(epoch: u64, machine: impl DurableStateMachine) -> (Served, Client) {
    let (served, mut client) = started(machine, Limits::default()).await;
    handshake(&mut client, epoch).await.unwrap();
    (served, client)
}

/// Serves a machine with these limits, and opens epoch 1.
pub async fn with_limits(machine: impl DurableStateMachine, limits: Limits) -> (Served, Client) {
    let (served, mut client) = started(machine, limits).await;
    handshake(&mut client, 1).await.unwrap();
    (served, client)
}

/// Checks that a call does not end within this time.
pub async fn still_waits_after(millis: u64, call: impl Future<Output: std::fmt::Debug>) {
    let ended = tokio::time::timeout(Duration::from_millis(millis), call).await;
    ended.unwrap_err();
}

pub async fn channel(socket: &Path) -> Channel {
    let endpoint = Endpoint::from_shared(format!("unix:{}", socket.display())).unwrap();
    let deadline = Instant::now() + PATIENCE;
    loop {
        match endpoint.connect().await {
            Ok(channel) => return channel,
            Err(error) => assert!(Instant::now() < deadline, "{error}"),
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

pub fn hello(epoch: u64) -> HandshakeRequest {
    HandshakeRequest {
        protocol_min: 1,
        protocol_max: 1,
        cluster_id: wire::id_bytes(0xc1),
        node_id: wire::id_bytes(0xa1),
        epoch,
    }
}

pub fn entry(index: u64, term: u64, command: &str) -> Entry {
    let payload = if command.is_empty() {
        Payload::Empty(Empty {})
    } else {
        Payload::Command(command.to_owned().into())
    };
    Entry {
        index,
        term,
        log_time_ms: index,
        payload: Some(payload),
        version: 0,
        unix_time_ms: index.saturating_add(1_000_000),
    }
}

pub fn batch(epoch: u64, first: u64, commands: &[&str]) -> ExecuteRequest {
    let entries = (first..)
        .zip(commands)
        .map(|(index, command)| entry(index, 1, command));
    ExecuteRequest {
        epoch,
        results_floor: 0,
        entries: entries.collect(),
    }
}

pub async fn handshake(client: &mut Client, epoch: u64) -> Result<HandshakeReply, Status> {
    client
        .handshake(hello(epoch))
        .await
        .map(tonic::Response::into_inner)
}

pub async fn execute(client: &mut Client, batch: ExecuteRequest) -> Result<ExecuteReply, Status> {
    client.execute(batch).await.map(tonic::Response::into_inner)
}

/// Executes a batch that must be accepted.
pub async fn apply(client: &mut Client, epoch: u64, first: u64, commands: &[&str]) -> ExecuteReply {
    let reply = execute(client, batch(epoch, first, commands)).await;
    reply.unwrap()
}

pub async fn query(client: &mut Client, epoch: u64, min_index: u64) -> Result<QueryReply, Status> {
    ask(client, epoch, min_index, "").await
}

pub async fn ask(
    client: &mut Client,
    epoch: u64,
    min_index: u64,
    query: &str,
) -> Result<QueryReply, Status> {
    let query = query.to_owned().into();
    let call = client.query(QueryRequest {
        epoch,
        min_index,
        query,
    });
    call.await.map(tonic::Response::into_inner)
}

pub fn data(reply: &ExecuteReply) -> Vec<&str> {
    reply
        .outcomes
        .iter()
        .map(|outcome| std::str::from_utf8(&outcome.data).unwrap())
        .collect()
}

/// The code of a refusal, and the reason in its header.
pub type Refusal = (Code, &'static str);

pub const AHEAD: Refusal = (Code::FailedPrecondition, "AHEAD");
pub const BAD_SNAPSHOT: Refusal = (Code::DataLoss, "BAD_SNAPSHOT");
pub const BAD_WATCH: Refusal = (Code::InvalidArgument, "BAD_WATCH");
pub const BEHIND: Refusal = (Code::Unavailable, "BEHIND");
pub const BUSY: Refusal = (Code::Unavailable, "BUSY");
pub const EPOCH_NOT_LARGER: Refusal = (Code::Aborted, "EPOCH_NOT_LARGER");
pub const WRONG_FORMAT: Refusal = (Code::FailedPrecondition, "FORMAT");
pub const MALFORMED: Refusal = (Code::InvalidArgument, "MALFORMED");
pub const NO_ROOM: Refusal = (Code::ResourceExhausted, "NO_ROOM");
pub const NO_SNAPSHOTS: Refusal = (Code::Unimplemented, "NO_SNAPSHOTS");
pub const NO_WATCHES: Refusal = (Code::Unimplemented, "NO_WATCHES");
pub const OTHER_CLUSTER: Refusal = (Code::FailedPrecondition, "OTHER_CLUSTER");
pub const OTHER_HISTORY: Refusal = (Code::FailedPrecondition, "OTHER_HISTORY");
pub const OTHER_NODE: Refusal = (Code::FailedPrecondition, "OTHER_NODE");
pub const OUT_OF_ORDER: Refusal = (Code::FailedPrecondition, "OUT_OF_ORDER");
pub const OVERLOADED: Refusal = (Code::ResourceExhausted, "OVERLOADED");
pub const PANICKED: Refusal = (Code::Internal, "PANICKED");
pub const PROTOCOL: Refusal = (Code::FailedPrecondition, "PROTOCOL");
pub const SLOW: Refusal = (Code::DeadlineExceeded, "SLOW");
pub const SNAPSHOT_UNDER_WAY: Refusal = (Code::Unavailable, "SNAPSHOT_UNDER_WAY");
pub const STALE_EPOCH: Refusal = (Code::Aborted, "STALE_EPOCH");
pub const STOPPING: Refusal = (Code::Unavailable, "STOPPING");
pub const TOO_LARGE: Refusal = (Code::ResourceExhausted, "TOO_LARGE");

/// Checks that a call was refused in this way, and returns the sentence.
#[track_caller]
pub fn refused<T: std::fmt::Debug>(result: Result<T, Status>, (code, reason): Refusal) -> String {
    let status = result.unwrap_err();
    let found = status
        .metadata()
        .get(REASON_HEADER)
        .map(|value| value.to_str().unwrap());
    assert_eq!((status.code(), found), (code, Some(reason)), "{status}");
    status.message().to_owned()
}
