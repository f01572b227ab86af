//! One HTTP/2 connection per node, opened on demand and kept.

use std::collections::BTreeMap;
use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::sync::OnceCell;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tonic::transport::{Channel, Endpoint};
use wire::calls::Calls;
use wire::causes::{find_cause, root_cause};
use wire::connect::Opening;
use wire::raft::raft_client::RaftClient;

use crate::basics::locked;
use crate::credentials::Credentials;
use crate::request::MESSAGE_BYTES_MAX;
use crate::retry::Round;

/// How long one attempt to connect may take. The address of a removed container never answers, and must not use up
/// the whole timeout.
pub const CONNECT_DEADLINE: Duration = Duration::from_millis(300);

/// If no node accepts a connection in time, they may all be far away. Then the deadline doubles, up to this one.
const CONNECT_DEADLINE_MAX: Duration = Duration::from_millis(1200);

/// How long a doubled deadline holds. The cause may have been an outage, and afterwards dead nodes should cost little again.
const DOUBLED_DEADLINE_LIFETIME: Duration = Duration::from_secs(60);

/// The shortest deadline for a connection when many addresses share the time.
const CONNECT_DEADLINE_MIN: Duration = Duration::from_millis(50);

/// During a call the client sends a ping this often. A stopped process keeps its connections open, and would
/// otherwise look slow instead of dead.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_millis(400);

/// How long the answer to a ping may take.
const KEEP_ALIVE_DEADLINE: Duration = Duration::from_millis(800);

/// How many bytes of a large entry may wait in the system before a ping. On a slow link they must leave well within
/// [`KEEP_ALIVE_DEADLINE`].
const BYTES_BEFORE_PING_MAX: u32 = 16 << 10;

/// The largest number of connections that are kept.
const CONNECTIONS_MAX: usize = 256;

/// Why there is no connection.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ConnectError {
    /// A few words: "refused", "no answer within 300 ms".
    pub reason: String,
    /// Whether the machine answered that nothing listens on the port.
    pub refused: bool,
    /// Whether the client or the node did not accept the certificate of the other.
    pub denied: bool,
    /// Whether the deadline passed.
    pub timed_out: bool,
}

/// The credentials and the deadline for a task that opens a connection by itself.
#[derive(Clone)]
pub(crate) struct Connector {
    pub(crate) credentials: Credentials,
    /// See [`Connections::deadline`].
    pub(crate) deadline: Duration,
}

/// Connections by address. All clones of a client use them.
#[derive(Debug, Default)]
pub struct Connections {
    credentials: Credentials,
    open: Mutex<BTreeMap<SocketAddr, Arc<OnceCell<Calls>>>>,
    /// An address that is being connected to in the background, and the task for it.
    background: Mutex<(Option<SocketAddr>, JoinSet<()>)>,
    /// A deadline that is longer than [`CONNECT_DEADLINE`], and since when it holds.
    doubled: Mutex<Option<(Duration, Instant)>>,
}

impl Connections {
    /// None is open yet.
    pub fn new(credentials: Credentials) -> Self {
        Self {
            credentials,
            ..Self::default()
        }
    }

    /// How long one attempt to connect may take now.
    pub(crate) fn deadline(&self) -> Duration {
        match *locked(&self.doubled) {
            Some((deadline, since)) if since.elapsed() < DOUBLED_DEADLINE_LIFETIME => deadline,
            _ => CONNECT_DEADLINE,
        }
    }

    /// Doubles the [deadline](Self::deadline) if `round` has reached no node, and more time may help. Returns whether it has grown.
    pub(crate) fn double_deadline_after(&self, round: &Round) -> bool {
        let before = self.deadline();
        if !round.may_need_more_time_to_connect() || before >= CONNECT_DEADLINE_MAX {
            return false;
        }
        *locked(&self.doubled) = Some((before * 2, Instant::now()));
        true
    }

    pub(crate) fn connector(&self) -> Connector {
        Connector {
            credentials: self.credentials.clone(),
            deadline: self.deadline(),
        }
    }

    /// The time for connecting to one of `candidates` addresses, at most [`Self::deadline`]. Two more shares of `left` remain for the
    /// call itself.
    pub(crate) fn share_of(&self, left: Duration, candidates: usize) -> Duration {
        let share = left / u32::try_from(candidates.saturating_add(2)).unwrap_or(u32::MAX);
        share.clamp(CONNECT_DEADLINE_MIN, self.deadline())
    }

    /// Returns the connection to an address; opens one if needed. Callers that need the same one wait for it together.
    ///
    /// # Errors
    /// [`ConnectError`] when there is no connection within the deadline.
    pub async fn get(
        &self,
        address: SocketAddr,
        deadline: Duration,
    ) -> Result<Calls, ConnectError> {
        let cell = self.cell(address);
        if let Some(calls) = cell.get() {
            return Ok(calls.clone());
        }
        let opening = open(&cell, &self.credentials, address, deadline);
        let time_limit = self.credentials.time_limit(deadline);
        let opened = timeout(time_limit, opening).await;
        opened.map_err(|_| timed_out(time_limit))?
    }

    /// Starts to connect to `address`, the leader's, in a background task, so that no request has to wait for the connection.
    /// Does nothing if the connection exists, or if that task is opening it already. There is only one such task: a new address
    /// cancels the attempt for the previous one.
    pub fn connect_in_background(&self, address: SocketAddr) {
        let mut background = locked(&self.background);
        let (connecting_to, task) = &mut *background;
        // Removes the task if it has finished, so that a task in the set is one that still connects.
        let _ = task.try_join_next();
        if self.has(address) || (*connecting_to == Some(address) && !task.is_empty()) {
            return;
        }
        // The cell is the shared slot for this address. The task stores the connection there, where later requests find it.
        let (cell, connector) = (self.cell(address), self.connector());
        // Dropping the old set cancels its task.
        *task = JoinSet::new();
        task.spawn(async move {
            // A failure does no harm: the client keeps sending to a follower, which forwards to the leader.
            let _ = open(&cell, &connector.credentials, address, connector.deadline).await;
        });
        *connecting_to = Some(address);
    }

    /// The cell that holds the connection to `address` once it is open. If there are too many cells, first forgets the empty
    /// ones, and then all.
    fn cell(&self, address: SocketAddr) -> Arc<OnceCell<Calls>> {
        let mut open = locked(&self.open);
        if open.len() >= CONNECTIONS_MAX && !open.contains_key(&address) {
            open.retain(|_, cell| cell.initialized());
        }
        if open.len() >= CONNECTIONS_MAX && !open.contains_key(&address) {
            open.clear();
        }
        open.entry(address).or_default().clone()
    }

    /// Keeps a connection that was opened elsewhere.
    pub fn put(&self, address: SocketAddr, channel: Channel) {
        // If there is one already, that is kept.
        let _ = self.cell(address).set(Calls::new(service(channel)));
    }

    /// Whether there is a connection already.
    pub fn has(&self, address: SocketAddr) -> bool {
        let open = locked(&self.open);
        open.get(&address).is_some_and(|cell| cell.initialized())
    }

    /// Forgets the connection to an address. If `failed` is given, a newer one stays: many callers may see the same
    /// failure.
    pub fn close(&self, address: SocketAddr, failed: Option<&Calls>) {
        let mut open = locked(&self.open);
        let cell = open.get(&address).and_then(|cell| cell.get());
        let is_meant = |calls: &Calls| failed.is_none_or(|failed| calls.is(failed));
        if cell.is_some_and(is_meant) {
            open.remove(&address);
        }
    }
}

/// The gRPC client of a node, with our message limits.
pub(crate) fn service(channel: Channel) -> RaftClient<Channel> {
    RaftClient::new(channel)
        .max_decoding_message_size(wire::calls::REPLY_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

async fn open(
    cell: &OnceCell<Calls>,
    credentials: &Credentials,
    address: SocketAddr,
    deadline: Duration,
) -> Result<Calls, ConnectError> {
    let connect = || async {
        let channel = connect(credentials, address, deadline).await?;
        Ok(Calls::new(service(channel)))
    };
    cell.get_or_try_init(connect).await.cloned()
}

/// The error when the machine has not answered within this time.
pub(crate) fn timed_out(deadline: Duration) -> ConnectError {
    ConnectError {
        reason: format!("no answer within {} ms", deadline.as_millis()),
        timed_out: true,
        ..ConnectError::default()
    }
}

/// Opens a connection.
///
/// # Errors
/// There is no connection within the deadline.
pub async fn connect(
    credentials: &Credentials,
    address: SocketAddr,
    deadline: Duration,
) -> Result<Channel, ConnectError> {
    open_channel(credentials, address, deadline, true).await
}

/// Opens a gRPC channel to `address`: TCP within `deadline`, and then TLS if there is a credential. With `has_pings` the
/// channel sends HTTP/2 pings during a call, and ends if one is not answered soon.
pub async fn open_channel(
    credentials: &Credentials,
    address: SocketAddr,
    deadline: Duration,
    has_pings: bool,
) -> Result<Channel, ConnectError> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"));
    let mut endpoint = endpoint.map_err(|error| reason_of(&error))?;
    if has_pings {
        endpoint = endpoint.http2_keep_alive_interval(KEEP_ALIVE_INTERVAL);
        endpoint = endpoint.keep_alive_timeout(KEEP_ALIVE_DEADLINE);
    }
    // The limit for the whole connection. It is longer than `deadline` if there is a TLS handshake.
    let (credentials, time_limit) = (credentials.clone(), credentials.time_limit(deadline));
    // tonic calls this now, and again whenever it needs a new connection for the channel.
    let open = move || -> Opening {
        let credentials = credentials.clone();
        Box::pin(async move {
            // The TCP connect keeps the short `deadline`, so that TLS does not delay the detection of a dead machine.
            let tcp = timeout(deadline, TcpStream::connect(address)).await;
            let too_late = |_| io::Error::new(io::ErrorKind::TimedOut, timed_out(deadline).reason);
            let stream = tcp.map_err(too_late)??;
            stream.set_nodelay(true)?;
            wire::listen::limit_unsent_bytes(&stream, BYTES_BEFORE_PING_MAX);
            credentials.start_tls(address, stream).await
        })
    };
    let connected = timeout(time_limit, wire::connect::connect(endpoint, Box::new(open))).await;
    let channel = connected.map_err(|_| timed_out(time_limit))?;
    channel.map_err(|error| reason_of(&error))
}

/// Converts the error of a failed connection attempt into a `ConnectError`: a short reason, whether the port is closed
/// (`refused`), and whether a certificate was rejected (`denied`). Uses the `io::Error` among the causes of `error`, or else the
/// innermost cause.
pub(crate) fn reason_of(error: &(dyn Error + 'static)) -> ConnectError {
    let cause = find_cause::<io::Error>(error);
    let kind = cause.map(io::Error::kind);
    let refused = kind == Some(io::ErrorKind::ConnectionRefused);
    // Our TLS reports a refused certificate as `PermissionDenied`. So may a firewall, but then with an error number.
    let is_os_error = cause.and_then(io::Error::raw_os_error).is_some();
    ConnectError {
        reason: match cause {
            _ if refused => "refused".to_owned(),
            Some(cause) => cause.to_string(),
            None => root_cause(error),
        },
        refused,
        timed_out: kind == Some(io::ErrorKind::TimedOut),
        denied: kind == Some(io::ErrorKind::PermissionDenied) && !is_os_error,
    }
}
