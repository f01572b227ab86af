//! Serves a state machine: listens, answers, and ends cleanly.

use std::env;
use std::future::Future;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_util::FutureExt as _;
use tokio::net::{TcpListener, TcpStream, UnixListener};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;
use tokio::time::timeout;
use tonic::service::Routes;
use tracing::{debug, info, warn};
use wire::is_local;
use wire::listen::{self, Ends, Listener, Port, Protocol, descriptors};
use wire::state_machine::state_machine_server::StateMachineServer;
use wire::task::JoinHandle;

use crate::limits::{
    HELD_BYTES, Limits, MAX_CONNECTIONS, MAX_STREAMS, MESSAGE_MARGIN_BYTES, SHUTDOWN_SYNC_WAIT,
    SHUTDOWN_WAIT, SNAPSHOT_CHUNK_BYTES, WINDOW_BYTES,
};
use crate::service::Service;
use crate::{DurableStateMachine, StorageError};

/// The default port of a state machine.
const DEFAULT_PORT: u16 = 6005;

/// The address at which the node's `raft` daemon reaches the state machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Listen {
    /// A TCP address. Only connections from this machine are accepted.
    Tcp(SocketAddr),
    /// A Unix socket, by its path.
    Unix(PathBuf),
}

impl Listen {
    /// The address from `BindIp`, `StateMachinePort` and `StateMachineSocket` of the configuration: the socket if
    /// there is one. For an address that means "all", the loopback address is used, because only the daemon on the
    /// same node needs the state machine.
    pub fn at(bind_ip: IpAddr, port: u16, socket: Option<&Path>) -> Self {
        let ip = match bind_ip {
            IpAddr::V4(ip) if ip.is_unspecified() => IpAddr::V4(Ipv4Addr::LOCALHOST),
            IpAddr::V6(ip) if ip.is_unspecified() => IpAddr::V6(Ipv6Addr::LOCALHOST),
            specific => specific,
        };
        match socket {
            Some(path) => Self::Unix(path.to_owned()),
            None => Self::Tcp(SocketAddr::new(ip, port)),
        }
    }

    /// Reads from the environment where the state machine listens for the Raft daemon: at the Unix socket `LEEKY_STATE_MACHINE_SOCKET`
    /// if that is set, or else at `LEEKY_BIND_IP` (default 127.0.0.1) and `LEEKY_STATE_MACHINE_PORT` (default 6005). An empty variable
    /// counts as not set.
    ///
    /// # Errors
    /// When a variable is not an IP address or port.
    pub fn from_environment() -> Result<Self, ServeError> {
        fn read<T: std::str::FromStr>(name: &str, default: T) -> Result<T, ServeError> {
            let Some(value) = env::var_os(name).filter(|value| !value.is_empty()) else {
                return Ok(default);
            };
            let value = value.to_string_lossy();
            value.parse().map_err(|_| ServeError::Environment {
                name: name.to_owned(),
                value: value.into_owned(),
            })
        }
        let socket = env::var_os("LEEKY_STATE_MACHINE_SOCKET").filter(|path| !path.is_empty());
        let ip = read("LEEKY_BIND_IP", IpAddr::V4(Ipv4Addr::LOCALHOST))?;
        let port = read("LEEKY_STATE_MACHINE_PORT", DEFAULT_PORT)?;
        Ok(Self::at(ip, port, socket.as_deref().map(Path::new)))
    }
}

impl std::fmt::Display for Listen {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Tcp(address) => write!(out, "{address}"),
            Self::Unix(path) => write!(out, "{}", path.display()),
        }
    }
}

/// Why a state machine could not be served, or could not go on.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// An environment variable has a wrong value.
    #[error("{name} is set to {value:?}, which is no IP address or port")]
    Environment {
        /// The variable.
        name: String,
        /// Its value.
        value: String,
    },
    /// The address or socket cannot be used.
    #[error("cannot listen on {at}: {reason}")]
    Listen {
        /// The address or the path.
        at: Listen,
        /// The error of the operating system.
        reason: io::Error,
    },
    /// The runtime or the signals of the process could not be set up.
    #[error("cannot start: {0}")]
    Start(io::Error),
    /// After the process was told to stop, the last call or the last sync took too long. What is on disk is the same
    /// as after a crash.
    #[error(
        "told to stop, and still busy after {} s: ending without a last sync",
        SHUTDOWN_SYNC_WAIT.as_secs()
    )]
    StillBusy,
    /// The disk had no room for the last sync.
    #[error(
        "told to stop, and the last sync was refused, for {reason}. On disk is the state as of \
         entry {durable_index}, and the entries after it up to {applied_index} will be applied \
         again from the log"
    )]
    NotSynced {
        /// The sentence of the storage.
        reason: String,
        /// The last index that is on disk.
        durable_index: u64,
        /// The last index that was applied.
        applied_index: u64,
    },
    /// The storage failed, or a machine in memory could not go on.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

/// Waits until the process is asked to end: SIGTERM, or SIGINT from a terminal.
///
/// # Errors
/// When the process cannot listen to signals.
pub fn termination() -> io::Result<impl Future<Output = ()> + Send + 'static> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    })
}

/// Serves a machine with the default [`Limits`] until SIGTERM, on its own runtime.
///
/// # Errors
/// As [`serve`].
pub fn run(machine: impl DurableStateMachine, listen: Listen) -> Result<(), ServeError> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .map_err(ServeError::Start)?;
    let result = runtime.block_on(async {
        let termination = termination().map_err(ServeError::Start)?;
        serve(machine, listen, Limits::default(), termination).await
    });
    // The process ends even if a command hangs.
    runtime.shutdown_background();
    result
}

/// Serves a state machine to the node's Raft daemon by gRPC, until `shutdown` completes. Then it ends the open calls, syncs the state
/// to disk, and returns. The standard gRPC health service is served too. The soft limit of open files of this process is raised to the
/// hard limit.
///
/// # Errors
/// [`ServeError::Listen`] when it cannot start; [`ServeError::NotSynced`] and [`ServeError::StillBusy`] when it ended
/// without a last sync; [`ServeError::Start`] also when the task of the gRPC server panics; [`ServeError::Storage`] when the
/// storage fails, or when a state machine that keeps its state in memory panics, which may leave it half changed. After `Storage`
/// this process must not serve the machine again: exit with a code other than 0, and start a new process.
pub async fn serve(
    machine: impl DurableStateMachine,
    listen: Listen,
    limits: Limits,
    shutdown: impl Future<Output = ()>,
) -> Result<(), ServeError> {
    // Raises the limit of open files.
    descriptors::raise();
    let machine: Arc<dyn DurableStateMachine> = Arc::new(machine);
    let service = Service::open(machine.clone(), limits)?;

    let (health, health_service) = tonic_health::server::health_reporter();
    health.set_serving::<StateMachineServer<Service>>().await;
    // The server also stops when `stop` is dropped.
    let (stop, stopped) = oneshot::channel();
    let server = start_server(&service, Routes::new(health_service), &listen, stopped).await;
    let at = listen.clone();
    let mut server = server.map_err(|reason| ServeError::Listen { at, reason })?;
    let (applied_index, _) = service.indices().await;
    // The nonce is a random id of this process.
    info!(
        "[STATEMACHINE] [ONLINE] {} {} on {listen}, at index {applied_index}, instance {:016x}",
        machine.name(),
        machine.version(),
        service.nonce()
    );

    // Serve until the caller asks for the end, or the machine fails.
    let syncing = wire::task::spawn(service.clone().sync_when_dirty());
    let failure = tokio::select! {
        () = shutdown => None,
        error = service.failure() => Some(error),
        ended = &mut server => {
            // The server never ends by itself, unless it has panicked.
            syncing.abort();
            let ended = ended.err().map_or(io::ErrorKind::Other.into(), io::Error::other);
            return Err(ServeError::Start(ended));
        }
    };

    // End the open calls.
    health
        .set_not_serving::<StateMachineServer<Service>>()
        .await;
    // Ends the long-running streams, such as snapshots and watches.
    service.end_transfers();
    // Sending fails only if the server has ended.
    let _ = stop.send(());
    if timeout(SHUTDOWN_WAIT, &mut server).await.is_err() {
        // Watches of the health service and idle connections never end by themselves.
        server.abort();
    }
    syncing.abort();
    remove_socket_file(&listen);
    match failure {
        Some(error) => Err(error.into()),
        None => last_sync(&service).await,
    }
}

/// Removes the file of a Unix socket, if `listen` is one. A failure is only logged.
fn remove_socket_file(listen: &Listen) {
    if let Listen::Unix(path) = listen
        && let Err(error) = std::fs::remove_file(path)
    {
        let path = path.display();
        warn!("[STATEMACHINE] the socket {path} could not be removed: {error}");
    }
}

/// Binds the address `listen`, and spawns the gRPC server for `service` (the state machine) and `other_routes`. The server runs until
/// `stop` gets a value or its sender is dropped.
async fn start_server(
    service: &Service,
    other_routes: Routes,
    listen: &Listen,
    stop: oneshot::Receiver<()>,
) -> io::Result<JoinHandle<()>> {
    // The largest message is a batch of log entries or a chunk of a snapshot, plus a margin for the other fields.
    let batch_bytes =
        usize::try_from(service.shared.limits.max_entry_bytes()).unwrap_or(usize::MAX);
    let payload_bytes = batch_bytes.max(SNAPSHOT_CHUNK_BYTES);
    let message_bytes = payload_bytes.saturating_add(MESSAGE_MARGIN_BYTES);
    let calls = StateMachineServer::new(service.clone()).max_decoding_message_size(message_bytes);
    let routes = other_routes.add_service(calls).prepare().into_axum_router();
    let allowed = listen::Limits {
        // The limit on buffered requests must leave room for two messages of the largest size.
        held_bytes: HELD_BYTES.max(message_bytes.saturating_mul(2)),
        message_bytes,
        streams: MAX_STREAMS,
        // HTTP/2 flow control.
        windows: WINDOW_BYTES,
        ..listen::Limits::with_connections(MAX_CONNECTIONS, descriptors::for_connections())
    };
    let port = Port::new("StateMachinePort", Protocol::Grpc, allowed);
    Ok(match listen {
        Listen::Tcp(address) => {
            // `OfThisMachine` closes connections from other hosts: only the local Raft daemon may call.
            let listener = OfThisMachine(listen_locally(*address).await?);
            wire::task::spawn(port.serve(listener, routes, stop.map(drop)))
        }
        Listen::Unix(path) => {
            wire::task::spawn(port.serve(bind_unix(path)?, routes, stop.map(drop)))
        }
    })
}

/// At shutdown: syncs all commits of the state machine to disk, and logs the final applied index. Fails if the sync takes too long, if
/// the disk is full, or if the storage has failed.
async fn last_sync(service: &Service) -> Result<(), ServeError> {
    let synced = timeout(SHUTDOWN_SYNC_WAIT, service.sync()).await;
    let synced = synced.map_err(|_timeout| ServeError::StillBusy)?;
    // `Some` is a message that the disk is full.
    if let Ok(Some(reason)) = synced {
        let (applied_index, durable_index) = service.indices().await;
        return Err(ServeError::NotSynced {
            reason,
            durable_index,
            applied_index,
        });
    }
    // If the sync has failed, the service has recorded its error.
    if let Some(error) = service.failed() {
        return Err(error.into());
    }
    info!(
        "[STATEMACHINE] [OFFLINE] at index {}",
        service.indices().await.0
    );
    Ok(())
}

/// Listens at `address`. Containers may support IPv6 without an IPv6 loopback address. Then the IPv4 loopback address
/// is used, which the daemon also tries.
async fn listen_locally(address: SocketAddr) -> io::Result<TcpListener> {
    match TcpListener::bind(address).await {
        Err(error)
            if error.kind() == io::ErrorKind::AddrNotAvailable
                && address.ip() == Ipv6Addr::LOCALHOST =>
        {
            TcpListener::bind((Ipv4Addr::LOCALHOST, address.port())).await
        }
        listener => listener,
    }
}

/// Closes every connection from another machine: a caller from elsewhere could open an epoch, and so end the daemon's
/// epoch.
struct OfThisMachine(TcpListener);

impl Listener for OfThisMachine {
    type Stream = TcpStream;

    async fn accept(&mut self) -> io::Result<(TcpStream, Ends)> {
        loop {
            let (stream, ends) = Listener::accept(&mut self.0).await?;
            if is_local(ends.from.ip(), ends.to.ip()) {
                return Ok((stream, ends));
            }
            debug!(
                "[STATEMACHINE] [CONNERROR] {} is not of this machine: the connection is closed",
                ends.from
            );
        }
    }
}

/// Binds a Unix socket. It replaces the socket file of a dead process, but not the socket of a live one, nor any
/// other file.
fn bind_unix(path: &Path) -> io::Result<UnixListener> {
    match std::fs::symlink_metadata(path) {
        Ok(found) if !found.file_type().is_socket() => {
            let why = "there is a file of that name which is no socket";
            return Err(io::Error::new(io::ErrorKind::AlreadyExists, why));
        }
        Ok(_) => match UnixStream::connect(path) {
            Ok(_) => return Err(io::ErrorKind::AddrInUse.into()),
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
                std::fs::remove_file(path)?;
            }
            Err(error) => return Err(error),
        },
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    UnixListener::bind(path)
}
