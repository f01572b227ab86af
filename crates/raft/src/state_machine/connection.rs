//! The connection to the state machine beside this node.
//!
//! Each connection is an epoch, which begins with a Handshake (rule: epoch of a state machine). After any failure the
//! connection is closed, and the next one begins with a higher epoch.

use std::net::SocketAddr;
use std::time::Duration;

use raft_core::ClusterId;
use raft_node::commits::{BatchFailure, Over};
use tokio::net::UnixStream;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::either::Either;
use tonic::transport::Channel;
use tonic::{Status, Streaming};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;
use wire::raft::ErrorKind;
use wire::state_machine::state_machine_client::StateMachineClient;
use wire::state_machine::{self as pb};

use crate::limits::{
    CONNECT_DEADLINE, EXECUTE_DEADLINE, HANDSHAKE_DEADLINE, MACHINE_CHECK_INTERVAL,
    MACHINE_SILENCE, MAX_MESSAGE_BYTES, WATCH_WINDOW_BYTES, WINDOW_BYTES,
};
use crate::net;
use crate::say;
use crate::shared::queries::Queries;
use crate::shared::{CallError, DaemonState, MachineView};

/// The version of the protocol that this daemon speaks.
const PROTOCOL: u32 = 1;

pub struct Connection {
    pub client: StateMachineClient<Channel>,
    /// Resolves when the connection has ended, or when the state machine hangs.
    pub ended: oneshot::Receiver<()>,
    pub epoch: u64,
    /// The state machine's answer to the handshake.
    pub hello: pb::HandshakeReply,
    /// The stream of batches, if the state machine offers it. Opened with the first batch.
    batches: Option<Batches>,
}

/// Both ends of an ExecuteStream.
struct Batches {
    /// There is never more than one batch, because the next one waits for the answer.
    requests: mpsc::Sender<pb::ExecuteRequest>,
    replies: Streaming<pb::ExecuteReply>,
}

/// Whether the entries may be the reason for a failed call. They are not if the state machine refuses and goes on: it
/// has no room or no time, or the call was of another epoch.
fn blames_entries(status: &Status) -> bool {
    use tonic::Code;
    match status.code() {
        Code::ResourceExhausted
        | Code::Aborted
        | Code::FailedPrecondition
        | Code::InvalidArgument
        | Code::Unimplemented => false,
        Code::Unavailable => reason_of(status) != Some("BUSY"),
        _ => true,
    }
}

/// A code in which the state machine says why it refused.
fn reason_of(status: &Status) -> Option<&str> {
    status.metadata().get("leeky-reason")?.to_str().ok()
}

/// The address of the state machine, for people.
pub fn address(shared: &DaemonState) -> String {
    match &shared.config.state_machine_socket {
        Some(path) => path.display().to_string(),
        None => net::listed(&tcp_addresses(shared)),
    }
}

fn tcp_addresses(shared: &DaemonState) -> Vec<SocketAddr> {
    let config = &shared.config;
    wire::own_places(config.bind_ip, config.state_machine_port)
}

/// Connects to the state machine, and begins the `epoch` with a handshake. An epoch is one connection; its number lets the state machine
/// refuse calls of earlier ones. A task then watches whether the state machine hangs. The error says whether it could not be reached, or
/// answers and cannot be used.
pub async fn open(
    shared: &DaemonState,
    cluster: ClusterId,
    epoch: u64,
) -> Result<Connection, Over> {
    let connected = connect(shared, WINDOW_BYTES).await;
    let (channel, ended) = connected.map_err(Over::Unreachable)?;
    let mut client = StateMachineClient::new(channel.clone())
        .max_decoding_message_size(usize::MAX)
        .max_encoding_message_size(MAX_MESSAGE_BYTES);
    let request = pb::HandshakeRequest {
        protocol_min: PROTOCOL,
        protocol_max: PROTOCOL,
        cluster_id: wire::id_bytes(cluster.0),
        node_id: wire::id_bytes(shared.id.0),
        epoch,
    };
    let hello = tokio::time::timeout(HANDSHAKE_DEADLINE, client.handshake(request))
        .await
        .map_err(|_| Over::Unreachable("it did not answer the handshake in time".to_owned()))?
        .map_err(|status| match status.code() {
            tonic::Code::FailedPrecondition => Over::Unusable(status.message().to_owned()),
            _ => Over::Unreachable(net::status_line(&status)),
        })?
        .into_inner();
    check(&hello, cluster)?;
    let (alive, ended_or_hangs) = oneshot::channel();
    let patience = (MACHINE_CHECK_INTERVAL, MACHINE_SILENCE);
    tokio::spawn(end_if_it_hangs(channel, ended, alive, patience));
    Ok(Connection {
        client,
        ended: ended_or_hangs,
        epoch,
        hello,
        batches: None,
    })
}

/// Watches a connection to the state machine. Returns, and so drops `alive`, when the connection has `ended` or the state machine hangs:
/// it is asked once in each `interval`, and does not answer within `silence`.
///
/// The question is the standard health check of gRPC, and any answer will do, also the error that the call is not known. Pings would
/// not do, because many servers end the connection of a client that sends them.
async fn end_if_it_hangs(
    channel: Channel,
    ended: oneshot::Receiver<()>,
    mut alive: oneshot::Sender<()>,
    (interval, silence): (Duration, Duration),
) {
    let mut health = HealthClient::new(channel);
    let hangs = async {
        loop {
            tokio::time::sleep(interval).await;
            let asked = health.check(HealthCheckRequest::default());
            if tokio::time::timeout(silence, asked).await.is_err() {
                break;
            }
        }
    };
    tokio::select! {
        _ = ended => {}
        // The owner has dropped the connection.
        () = alive.closed() => {}
        () = hangs => {
            let seconds = silence.as_secs();
            say!(warn, "CONNERROR", "the state machine has answered nothing for {seconds} s: it hangs");
        }
    }
}

/// Checks that the state machine speaks this protocol, and that its state belongs to this cluster.
fn check(hello: &pb::HandshakeReply, cluster: ClusterId) -> Result<(), Over> {
    if hello.protocol != PROTOCOL {
        return Err(Over::Unusable(format!(
            "it speaks version {} of the protocol, and this daemon speaks {PROTOCOL}",
            hello.protocol
        )));
    }
    let theirs = wire::optional_id_from_bytes("HandshakeReply.cluster_id", &hello.cluster_id)
        .map_err(|error| Over::Unusable(error.to_string()))?;
    match theirs {
        Some(theirs) if theirs != cluster.0 => Err(Over::Unusable(format!(
            "its state belongs to cluster {}, and this node to cluster {cluster}: give it an empty \
             data directory",
            ClusterId(theirs)
        ))),
        _ => Ok(()),
    }
}

/// Opens a connection to the state machine, through its socket file or over TCP, within [`CONNECT_DEADLINE`]. `windows` are the HTTP/2
/// windows of a call and of the connection. The receiver resolves when the connection has ended.
async fn connect(
    shared: &DaemonState,
    windows: (u32, u32),
) -> Result<(Channel, oneshot::Receiver<()>), String> {
    let connecting = async {
        let stream = match &shared.config.state_machine_socket {
            Some(path) => UnixStream::connect(path).await.map(Either::Left),
            None => {
                let (addresses, bind_ip) = (tcp_addresses(shared), shared.config.bind_ip);
                let dialled = net::dial_any(&addresses, bind_ip, CONNECT_DEADLINE).await;
                dialled.map(Either::Right)
            }
        };
        let stream = stream.map_err(|error| error.to_string())?;
        let connected = net::watched_channel(stream, windows).await;
        connected.map_err(|error| net::root_cause(&error))
    };
    let connected = tokio::time::timeout(CONNECT_DEADLINE, connecting).await;
    connected.map_err(|_| "no answer")?
}

/// Opens another connection to the state machine, beside the one that carries the entries, so that a slow
/// client of a watch does not delay them. There is no handshake, so each call must name the epoch.
pub async fn connect_beside(shared: &DaemonState) -> Result<StateMachineClient<Channel>, String> {
    // The end of this connection need not be watched: reading from it shows that.
    let (channel, _ended) = connect(shared, WATCH_WINDOW_BYTES).await?;
    Ok(StateMachineClient::new(channel)
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES))
}

/// If the state machine does not answer within this time, the client's call is refused, and the client asks
/// another node. A restart of the state machine takes less, unless it has much data: it reads all of it first.
pub const MACHINE_PATIENCE: Duration = Duration::from_millis(1000);

/// Waits until the state machine takes queries, for example while it restarts, but no longer than [`MACHINE_PATIENCE`] or `deadline`.
/// Returns a receiver of what is known about it.
pub async fn machine_in_use(
    shared: &DaemonState,
    deadline: Instant,
) -> Result<watch::Receiver<MachineView>, CallError> {
    let mut machine = shared.machine.subscribe();
    let patience = (Instant::now() + MACHINE_PATIENCE).min(deadline);
    let in_use = machine.wait_for(|machine| machine.queries.is_some());
    let in_use = tokio::time::timeout_at(patience, in_use).await;
    match in_use.map(|in_use| in_use.is_ok()) {
        Ok(true) => Ok(machine),
        _ => {
            let sentence = "the state machine beside this node does not answer";
            Err((ErrorKind::StateMachineDown, sentence.to_owned()))
        }
    }
}

impl Connection {
    /// The way for clients' queries.
    pub fn queries(&self) -> Queries {
        Queries::new(self.client.clone(), self.epoch, &self.hello)
    }

    /// Sends one batch of entries to the state machine, and checks that the same process answers, with one outcome for each entry. After a
    /// failure the connection must be closed. The failure says whether the entries may be its cause (`over_the_entries`), as with a
    /// timeout. `results_floor` tells the state machine which earlier results it may forget.
    pub async fn execute(
        &mut self,
        entries: Vec<pb::Entry>,
        results_floor: u64,
    ) -> Result<pb::ExecuteReply, BatchFailure> {
        let wanted: Vec<u64> = entries.iter().map(|entry| entry.index).collect();
        let last = wanted.last().copied().unwrap_or_default();
        let request = pb::ExecuteRequest {
            epoch: self.epoch,
            results_floor,
            entries,
        };
        let call = tokio::time::timeout(EXECUTE_DEADLINE, self.call_execute(request));
        let Ok(answer) = call.await else {
            let reason = format!("Execute took longer than {} s", EXECUTE_DEADLINE.as_secs());
            let over_the_entries = true;
            return Err(BatchFailure::new(reason, over_the_entries));
        };
        let reply = answer.map_err(|status| BatchFailure {
            over_the_entries: blames_entries(&status),
            no_room: reason_of(&status) == Some("NO_ROOM"),
            reason: net::status_line(&status),
        })?;
        let given = reply.outcomes.iter().map(|outcome| outcome.index);
        let reason = if reply.epoch != self.epoch || reply.nonce != self.hello.nonce {
            "another instance of the state machine answered"
        } else if !given.eq(wanted) || reply.applied_index < last {
            "the answer to Execute does not fit the entries"
        } else {
            return Ok(reply);
        };
        let over_the_entries = false;
        Err(BatchFailure::new(reason, over_the_entries))
    }

    /// Sends a batch to the state machine, and waits for its reply. If it offers a stream for batches, that is opened with the first batch
    /// and used for all later ones, because a call for each would cost three times as many writes and wake-ups.
    async fn call_execute(
        &mut self,
        request: pb::ExecuteRequest,
    ) -> Result<pb::ExecuteReply, Status> {
        if !self.hello.execute_stream {
            return Ok(self.client.execute(request).await?.into_inner());
        }
        let replies = match &mut self.batches {
            Some(batches) => {
                // There is always room. If the stream has ended, the next message says why.
                let _ = batches.requests.try_send(request);
                &mut batches.replies
            }
            none => {
                let (requests, outgoing) = mpsc::channel(1);
                // This goes first, because some servers send nothing at all before their first reply.
                let _ = requests.try_send(request);
                let outgoing = ReceiverStream::new(outgoing);
                let replies = self.client.execute_stream(outgoing).await?.into_inner();
                &mut none.insert(Batches { requests, replies }).replies
            }
        };
        let reply = replies.message().await?;
        reply.ok_or_else(|| Status::unavailable("it ended the stream of batches without an answer"))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use axum::Router;
    use hyper_util::rt::{TokioExecutor, TokioIo};
    use hyper_util::server::conn::auto::Builder;
    use hyper_util::service::TowerToHyperService;
    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn a_state_machine_that_hangs_is_noticed_when_all_is_quiet() {
        let (interval, silence) = (Duration::from_millis(10), Duration::from_millis(500));
        for hangs in [true, false] {
            let (ours, theirs) = tokio::io::duplex(1 << 20);
            let (channel, ended) = net::watched_channel(ours, WINDOW_BYTES).await.unwrap();
            let (sender, alive) = oneshot::channel();
            // It knows no call at all, and says so.
            let service = TowerToHyperService::new(Router::new());
            let served = tokio::spawn(async move {
                if hangs {
                    return std::future::pending().await;
                }
                let builder = Builder::new(TokioExecutor::new()).http2_only();
                let _ = builder
                    .serve_connection(TokioIo::new(theirs), service)
                    .await;
            });
            tokio::spawn(end_if_it_hangs(channel, ended, sender, (interval, silence)));
            let noticed = timeout(silence * 4, alive).await.is_ok();
            assert_eq!(noticed, hangs);
            served.abort();
        }
    }

    #[test]
    fn a_refusal_for_want_of_room_or_time_says_nothing_against_an_entry() {
        for status in [
            Status::resource_exhausted("no room"),
            Status::aborted("stale epoch"),
            Status::failed_precondition("out of order"),
        ] {
            assert!(!blames_entries(&status), "{status}");
        }
        let mut busy = Status::unavailable("busy");
        assert!(blames_entries(&busy), "it stops, or died");
        let reason = tonic::metadata::MetadataValue::from_static("BUSY");
        busy.metadata_mut().insert("leeky-reason", reason);
        assert!(!blames_entries(&busy));
        assert!(blames_entries(&Status::internal("panicked")));
        assert!(blames_entries(&Status::unknown("the connection broke")));
    }
}
