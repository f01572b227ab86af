//! The connection to the state machine beside this node.
//!
//! Each connection is an epoch, which begins with a Handshake (rule: epoch of a state machine). After any failure the
//! connection is closed, and the next one begins with a higher epoch.

use std::net::SocketAddr;
use std::time::Duration;

use raft_core::ClusterId;
use raft_node::commits::{BatchFailure, EMPTY_STATE, Over};
use tokio::net::UnixStream;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::either::Either;
use tonic::transport::Channel;
use tonic::{Status, Streaming};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;
use wire::causes::root_cause;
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

/// Connects to the state machine, and performs the handshake. `epoch` is the number of this connection, by which the state machine can
/// refuse late calls of earlier connections. The error is `Unreachable` if it does not answer, and `Unusable` if it answers but does
/// not fit this node.
pub async fn open(
    shared: &DaemonState,
    cluster: ClusterId,
    epoch: u64,
) -> Result<Connection, Over> {
    let connected = connect(shared, WINDOW_BYTES).await;
    let (channel, ended) = connected.map_err(Over::Unreachable)?;
    let mut client = StateMachineClient::new(channel.clone())
        // No limit here: the state machine decides how large its results are.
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
        .map_err(|_| may_hang("it did not answer the handshake in time"))?
        .map_err(|status| match status.code() {
            // The state machine has answered, and refuses this node.
            tonic::Code::FailedPrecondition => Over::Unusable(status.message().to_owned()),
            _ if reason_of(&status) == Some("BUSY") => may_hang(status.message()),
            _ => Over::Unreachable(net::status_line(&status)),
        })?
        .into_inner();
    // Its protocol version and its cluster id must match.
    check(&hello, cluster)?;
    // A watchdog task drops `alive` when the connection has ended or health checks time out. That resolves `ended_or_hangs`.
    let (alive, ended_or_hangs) = oneshot::channel();
    let interval_and_timeout = (MACHINE_CHECK_INTERVAL, MACHINE_SILENCE);
    wire::task::spawn(end_if_it_hangs(channel, ended, alive, interval_and_timeout));
    Ok(Connection {
        client,
        ended: ended_or_hangs,
        epoch,
        hello,
        // The stream for batches of entries is opened with the first batch.
        batches: None,
    })
}

/// The state machine runs, but has no time for a handshake.
fn may_hang(reason: &str) -> Over {
    Over::Unreachable(format!(
        "{reason}. If this lasts, its disk or its code may hang: check the disk, or kill only its process, so that it starts again"
    ))
}

/// Watchdog for a connection to the state machine. Sends a gRPC health check every `interval`. Returns if a check gets no answer
/// within `silence`, or if the connection has `ended`. Returning drops `alive`, which tells the owner of the connection to close it.
///
/// Any answer counts, even the error "unimplemented". HTTP/2 pings are not used, because many gRPC servers disconnect a client that
/// sends them often.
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

/// Checks the state machine's handshake reply: it must speak this daemon's protocol version, and its state must not belong to another
/// cluster. An empty cluster id is accepted, since a new state machine has none yet. `Over::Unusable` carries the reason for an alarm.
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
            "its state belongs to cluster {}, and this node to cluster {cluster}. If it is this node's state machine, start it with \
             {EMPTY_STATE}",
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
        connected.map_err(|error| root_cause(&error))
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

/// Called before a client's request needs the state machine. Waits until the state machine accepts queries (`queries` is `Some`), so
/// that a short restart does not fail the request. Waits at most [`MACHINE_PATIENCE`], and not beyond the client's `deadline`. Returns
/// a receiver of the state machine's status.
pub async fn machine_in_use(
    shared: &DaemonState,
    deadline: Instant,
) -> Result<watch::Receiver<MachineView>, CallError> {
    let mut machine = shared.machine.subscribe();
    let wait_until = (Instant::now() + MACHINE_PATIENCE).min(deadline);
    let in_use = machine.wait_for(|machine| machine.queries.is_some());
    let in_use = tokio::time::timeout_at(wait_until, in_use).await;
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

    /// Sends one batch of entries to the state machine, and returns its checked reply. The state machine may forget its results up to
    /// the index `results_floor`.
    ///
    /// After a failure the caller must send no more batches on this connection. `over_the_entries` in the failure means that the
    /// entries themselves may have caused it, as when one makes the state machine hang. The caller uses that to find such an entry.
    pub async fn execute(
        &mut self,
        entries: Vec<pb::Entry>,
        results_floor: u64,
    ) -> Result<pb::ExecuteReply, BatchFailure> {
        let sent_indexes: Vec<u64> = entries.iter().map(|entry| entry.index).collect();
        let last = sent_indexes.last().copied().unwrap_or_default();
        let request = pb::ExecuteRequest {
            epoch: self.epoch,
            results_floor,
            entries,
        };
        let call = tokio::time::timeout(EXECUTE_DEADLINE, self.call_execute(request));
        let Ok(answer) = call.await else {
            let reason = format!("Execute took longer than {} s", EXECUTE_DEADLINE.as_secs());
            let entries_may_be_cause = true;
            return Err(BatchFailure::new(reason, entries_may_be_cause));
        };
        let reply = answer.map_err(|status| BatchFailure {
            over_the_entries: blames_entries(&status),
            // The state machine's disk is full.
            no_room: reason_of(&status) == Some("NO_ROOM"),
            reason: net::status_line(&status),
        })?;
        let answered_indexes = reply.outcomes.iter().map(|outcome| outcome.index);
        // `epoch` identifies the connection, and `nonce` the state machine's process. There must be one result for each entry.
        let reason = if reply.epoch != self.epoch || reply.nonce != self.hello.nonce {
            "another instance of the state machine answered"
        } else if !answered_indexes.eq(sent_indexes) || reply.applied_index < last {
            "the answer to Execute does not fit the entries"
        } else {
            return Ok(reply);
        };
        let entries_may_be_cause = false;
        Err(BatchFailure::new(reason, entries_may_be_cause))
    }

    /// Sends a batch of entries to the state machine, and waits for the reply. If the state machine supports it, all batches share one
    /// bidirectional gRPC stream, which is opened with the first batch. That is cheaper than one call for each batch.
    async fn call_execute(
        &mut self,
        request: pb::ExecuteRequest,
    ) -> Result<pb::ExecuteReply, Status> {
        if !self.hello.execute_stream {
            return Ok(self.client.execute(request).await?.into_inner());
        }
        let replies = match &mut self.batches {
            Some(batches) => {
                // The channel has room, because only one batch is in flight. If the stream has ended, reading the reply below gives
                // the error.
                let _ = batches.requests.try_send(request);
                &mut batches.replies
            }
            // The first batch: open the stream, and store it in `self.batches`.
            none => {
                let (requests, outgoing) = mpsc::channel(1);
                // Queue the request before the call. Some servers send no response headers before their first reply, so the call would
                // hang.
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
