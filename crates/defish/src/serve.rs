//! Serves a node: its state machine, and beside it the store and the gateway. These two begin when `raft` has a cluster, and share one
//! port. They have threads of their own, so the log never waits for a file.

use std::io::{self, IsTerminal as _};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use axum::extract::{Request, State};
use axum::http::{StatusCode, header::AUTHORIZATION};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use config::{Config, LogFormat};
use defish_core::model::{Order, Query, Question, Started, Store, StoreStarted};
use defish_core::{Defish, keeper::Pace};
use raft_client::Credentials;
use state_machine_sdk::stored::{Reader, Stored};
use state_machine_sdk::{Limits, Listen, serve, termination};
use tokio::net::TcpListener;
use tokio::runtime::{Builder, Handle};
use tokio::task::spawn_blocking;
use wire::listen::{self, Call, Port, Protocol, exposition};
use wire::{raft::NodeReference, tls::Speaker};

use crate::disk::Disk;
use crate::health::Health;
use crate::index::{IndexClient, IndexError, LocalState, expect_kind, raft_client};
use crate::node::Node;
use crate::peers::{self, OwnStore, Peers, Secret};
use crate::s3::service;
use crate::secure::Security;

/// The port for S3, and for other stores.
const PORT: u16 = 6006;

/// Connections to that port. Each download has up to three blocks of 1 MiB in memory, and each upload up to 1 MiB of pieces for
/// each store, so this limits both.
const CONNECTIONS: usize = 256;

/// A client may stop in the middle of a file for so long.
const BODY_PAUSE: Duration = Duration::from_secs(60);

/// How often `raft` is asked whether it has a cluster by now.
const CLUSTER_PAUSE: Duration = Duration::from_millis(200);

/// The folder of the store in the data directory. The state machine has another one, since a node that gives up its id also gives
/// up its state, and never its parts.
const FOLDER: &str = "files";

/// Starts the log of this process, one thread for the state machine and others for the files, and serves until it is asked to end.
///
/// # Errors
/// When the state, the store or a port cannot be used.
pub fn run(config: Config, pace: Pace) -> Result<()> {
    if let Err(error) = config::keep_private(&config.data_dir) {
        let data = config.data_dir.display();
        output::complain(format_args!("[DEFISH] others may read {data}: {error}"));
    }
    let lines = output::lines().with_target(false);
    let lines = lines.with_ansi(io::stdout().is_terminal());
    // The library for S3 calls every refusal an error.
    let level = format!("s3s=off,{}", config.log_level);
    match config.log_format {
        LogFormat::Human => output::start(&level, lines),
        LogFormat::Json => output::start(&level, lines.json()),
    }?;
    let start = |mut threads: Builder| threads.enable_all().build().context("cannot start threads");
    let for_machine = start(Builder::new_current_thread())?;
    let for_files = start(Builder::new_multi_thread())?;
    let result = for_machine.block_on(serve_node(config, pace, for_files.handle()));
    // The process ends even if a disk hangs.
    for_files.shutdown_background();
    for_machine.shutdown_background();
    result
}

/// Opens the index of files and serves it to `raft`, as the state machine of this node. Beside that, the store and the gateway run on the
/// threads `for_files`. It returns at a signal to end, or when either of the two sides ends.
async fn serve_node(config: Config, pace: Pace, for_files: &Handle) -> Result<()> {
    let mut termination = Box::pin(termination().context("cannot listen to signals")?);
    let socket = config.state_machine_socket.as_deref();
    let listen = Listen::at(config.bind_ip, config.state_machine_port, socket);
    // A batch may have one entry of the largest size in addition to its usual size.
    let largest_batch =
        (config.max_batch_bytes as u64).saturating_add(config.max_entry_bytes as u64);
    let mut limits = Limits::default();
    limits.max_batch_bytes = limits.max_batch_bytes.max(largest_batch);
    let data = config.data_dir.clone();
    let state = tokio::select! {
        opened = spawn_blocking(move || Stored::of_node(data, Defish)) => opened??,
        // A large state takes a while. On the disk is what a crash would leave.
        () = &mut termination => return Ok(()),
    };
    anyhow::ensure!(
        state.reader().read(defish_core::is_own),
        "this node has the state of another program, and nothing was changed: let StateMachineCommand name that one, or give all \
         nodes empty data directories"
    );
    let files = for_files.spawn(serve_files(config, state.reader(), pace));
    let mut end_of_files = Ok(Ok(()));
    let shutdown = async {
        tokio::select! {
            () = termination => {}
            ended = files => end_of_files = ended,
        }
    };
    serve(state, listen, limits, shutdown).await?;
    end_of_files?
}

/// Starts the store of this node: opens its folder, waits for a cluster, and tells the log. Then it serves S3 and other stores on one
/// port, keeps the certificate good, and repairs files. `state` reads the index in this process. It returns only with an error.
async fn serve_files(config: Config, state: Reader, pace: Pace) -> Result<()> {
    let folder = config.data_dir.join(FOLDER);
    let disk = Arc::new(spawn_blocking(move || Disk::open(&folder)).await??);
    let own_raft = wire::own_places(config.bind_ip, config.rpc_port)[0];
    let (member, ip, cluster) = await_cluster(&config, own_raft).await;
    let security = Security::read(&config, &member, ip)?;
    let mut index = connect_to_index(own_raft, &security, state)?;
    let start = StoreStarted {
        store: describe_store(&disk, &member, ip)?,
        cluster: cluster.clone(),
        alone: config.found_alone,
        // The log keeps that of the first store, and with it all stores know each other.
        secret: rand::random::<[u8; 32]>().to_vec().into(),
    };
    let started = announce(&index, start).await?;
    // A new store belongs to this cluster at once. One from another cluster first has its parts moved aside, by the keeper.
    if disk.cluster.is_empty() {
        disk.enter_cluster(&cluster)?;
    }
    let (store, start) = (disk.id, started.start);
    // Entries name this start of the store, so that the log can refuse those of an earlier one.
    (index.owner.store, index.owner.start) = (store, start);
    let (secret, scheme) = (Secret::new(&started.index.secret), security.scheme());
    let node = Node {
        index: Arc::new(index),
        peers: Peers::new(secret.clone(), config.bind_ip, scheme, security.tls()?)?,
        own: OwnStore {
            disk,
            start,
            secret,
        },
        failures: Arc::default(),
    };

    let address = SocketAddr::new(config.bind_ip, PORT);
    let listener = TcpListener::bind(address).await;
    let listener = listener.with_context(|| format!("cannot listen on {address}"))?;
    tracing::info!("serving S3 on {scheme}://{address}, as store {store:016x}");
    let (port, router) = open_port(&node, &security);
    tokio::select! {
        () = port.clone().serve(listener, router, std::future::pending()) => Ok(()),
        ended = security.watch(&config, &member, ip, &port) => ended,
        ended = node.run_keeper(started, pace) => ended,
    }
}

/// Waits until the `raft` of this node, which listens at `own_raft`, belongs to a cluster. That may take as long as the other nodes are
/// away. Returns who this node is, the address at which others reach it, and the id of the cluster.
async fn await_cluster(config: &Config, own_raft: SocketAddr) -> (NodeReference, IpAddr, Bytes) {
    // Any query will do: each answer names the cluster.
    let (query, is_stale) = (Query::bytes(Question::Stores(())), true);
    loop {
        // `raft` may get its certificate only now.
        if let Ok(credentials) = Credentials::read(&config.data_dir)
            && let Ok(mut raft) = raft_client(&own_raft.to_string(), credentials)
            && let Ok(node) = raft.node_behind_endpoint().await
            && let Ok(address) = node.address.parse::<SocketAddr>()
            && let Ok(reply) = raft.query(query.clone().into(), is_stale).await
            && !reply.cluster_id.is_empty()
        {
            return (node, address.ip(), reply.cluster_id);
        }
        tokio::time::sleep(CLUSTER_PAUSE).await;
    }
}

/// A client of the `raft` of this node, which reads the state in this process where it can.
fn connect_to_index(raft: SocketAddr, security: &Security, state: Reader) -> Result<IndexClient> {
    let credentials = security.identity().map(|it| it.credential.clone().into());
    let credentials: Credentials = credentials.unwrap_or_default();
    let client = raft_client(&raft.to_string(), credentials.clone())?;
    let local = LocalState::new(state, credentials, raft);
    Ok(IndexClient::new(client, Some(local)))
}

/// What the log is to know about the store of this node.
fn describe_store(disk: &Disk, node: &NodeReference, ip: IpAddr) -> io::Result<Store> {
    let (bytes, free) = disk.room()?;
    Ok(Store {
        id: disk.id,
        process: rand::random(),
        node_id: node.node_id.clone(),
        node: node.name.clone(),
        address: SocketAddr::new(ip, PORT).to_string(),
        bytes,
        free,
        ..Store::default()
    })
}

/// Tells the log that this store has started, until it answers. The answer has the number of the start, and the secret of the stores.
async fn announce(index: &IndexClient, start: StoreStarted) -> Result<Started> {
    loop {
        match index.append(Order::StoreStarted(start.clone())).await {
            Ok(reply) => return Ok(expect_kind(reply)?),
            Err(error @ IndexError::Refused(_)) => return Err(error.into()),
            // The log repeats the answer to the same process.
            Err(error) => tracing::info!("the store waits for the log: {error}"),
        }
        tokio::time::sleep(CLUSTER_PAUSE).await;
    }
}

/// The limits of the port, and what answers there: other stores, clients of S3, and the metrics.
fn open_port(node: &Node, security: &Security) -> (Arc<Port>, axum::Router) {
    let limits = listen::Limits {
        connections: CONNECTIONS,
        // Bodies are passed on as they come, and never collected.
        held_bytes: usize::MAX,
        body: BODY_PAUSE,
        ..Default::default()
    };
    let port = Port::secured("S3", Protocol::Web, limits, security.identity().cloned());
    let screening = Screening {
        index: node.index.clone(),
        port: port.clone(),
        is_tls_only: security.is_tls_only,
    };
    let router = peers::router(node.own.clone()).merge(service(node.clone()));
    (
        port,
        router.layer(from_fn_with_state(Arc::new(screening), screen)),
    )
}

/// What [`screen`] needs.
struct Screening {
    index: Arc<IndexClient>,
    port: Arc<Port>,
    is_tls_only: bool,
}

/// The answer to who speaks plain text in a secure cluster, as clients of S3 show it.
const PLAIN_TEXT: &str = "<Error><Code>InvalidRequest</Code><Message>this cluster is secure: call https:// instead of http://, and \
                          let AWS_CA_BUNDLE name the file authority.crt of a node</Message></Error>";

/// Sees every request first: refuses plain text in a secure cluster, answers with the metrics, and passes on all other requests.
async fn screen(State(screening): State<Arc<Screening>>, request: Request, next: Next) -> Response {
    // The port tells who is at the other end of the connection. Who speaks TLS is none of these.
    let call = request.extensions().get::<Arc<Call>>();
    let speaker = call.and_then(|call| call.connection().speaker());
    let is_plain_text = matches!(speaker, None | Some(Speaker::Local | Speaker::Stranger));
    if screening.is_tls_only && is_plain_text {
        return (StatusCode::FORBIDDEN, PLAIN_TEXT).into_response();
    }
    // Requests of S3 are signed, so there may be a bucket with this name.
    if request.uri() != "/metrics" || request.headers().contains_key(AUTHORIZATION) {
        return next.run(request).await;
    }
    let health = match Health::query_stale(&screening.index).await {
        Ok(health) => health.metrics(),
        Err(error) => return (StatusCode::SERVICE_UNAVAILABLE, error.to_string()).into_response(),
    };
    let connections = exposition("defish", &[&screening.port]);
    (health + &config::build_info("defish") + &connections).into_response()
}
