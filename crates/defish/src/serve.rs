//! Serves a node: its state machine, and beside it the store and the gateway. These two begin when `raft` has a cluster, and share one
//! port. They have threads of their own, so the log never waits for a file.

mod clones;

use std::io::{self, IsTerminal as _};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use config::{Config, LogFormat};
use defish_core::model::{Order, Query, Question, Started, Store, StoreStarted};
use defish_core::{Defish, keeper::Pace, limits::RECORDS};
use raft_client::Credentials;
use state_machine_sdk::stored::{Reader, Stored};
use state_machine_sdk::{Limits, Listen, serve, termination};
use tokio::net::TcpListener;
use tokio::runtime::{Builder, Handle};
use tokio::sync::watch;
use wire::{raft::NodeReference, task::spawn_blocking};

use self::clones::find_clone;
use crate::index::{
    IndexClient, IndexError, IndexResult, LocalState, PAGE_THREADS, expect_kind, raft_client,
};
use crate::peers::{Peers, Secret};
use crate::{disk, disk::Disk, node::Node, port::open_port, secure::Security};

/// The port for S3, and for other stores.
pub const PORT: u16 = 6006;

/// How often `raft` is asked whether it has a cluster by now.
const CLUSTER_PAUSE: Duration = Duration::from_millis(200);

/// How often `raft` is asked whether the node still has its address.
const ADDRESS_PAUSE: Duration = Duration::from_secs(5);

/// How often the store looks whether its folder is still in its place.
const FOLDER_PAUSE: Duration = Duration::from_secs(1);

/// After the order to stop, open requests have this time to end. A client whose answer is cut off cannot know whether it has got a
/// lock. `scripts/init.sh` kills the process after 3 s.
const LAST_REQUESTS: Duration = Duration::from_secs(2);

/// Threads for long computations, such as the checksum of an upload in parts. They stay free while the disk hangs.
const THREADS_WITHOUT_DISK: usize = 16;

/// The folder of the store in the data directory. The state machine has another one, since a node that gives up its id also gives
/// up its state, and never its parts.
const FOLDER: &str = "files";

/// Runs the file store's server until the process is told to end. It sets up logging and two Tokio runtimes: one thread for the Raft
/// state machine, and a pool for the transfer of files, so that the state machine never waits for a file. `pace` has the intervals of
/// the background repair.
///
/// # Errors
/// When the state, the store or a port cannot be used.
pub fn run(config: Config, pace: Pace) -> Result<()> {
    // Restricts the permissions of the data directory. A failure is only a warning.
    if let Err(error) = config::keep_private(&config.data_dir) {
        let data = config.data_dir.display();
        output::complain(format_args!("[DEFISH] others may read {data}: {error}"));
    }
    let lines = output::lines().with_target(false);
    let lines = lines.with_ansi(io::stdout().is_terminal());
    // Silence the S3 library `s3s`, which logs each refused request as an error.
    let level = format!("s3s=off,{}", config.log_level);
    match config.log_format {
        LogFormat::Human => output::start(&level, lines),
        LogFormat::Json => output::start(&level, lines.json()),
    }?;
    let start = |mut threads: Builder| threads.enable_all().build().context("cannot start threads");
    let for_machine = start(Builder::new_current_thread())?;
    let for_files = start(runtime_for_files())?;
    let result = for_machine.block_on(serve_node(config, pace, for_files.handle()));
    // Do not wait for running tasks, so that the process ends even if a disk hangs.
    for_files.shutdown_background();
    for_machine.shutdown_background();
    result
}

/// The runtime of the store and the gateway.
fn runtime_for_files() -> Builder {
    let mut runtime = Builder::new_multi_thread();
    runtime.max_blocking_threads(disk::THREADS_MAX + PAGE_THREADS + THREADS_WITHOUT_DISK);
    runtime
}

/// Opens the file index, which is the state machine of this node, and serves it to the Raft daemon. It also starts the S3 server and
/// the background repair (`serve_files`) on the runtime `for_files`. Returns at a termination signal, or when either side ends.
async fn serve_node(config: Config, pace: Pace, for_files: &Handle) -> Result<()> {
    let mut termination = Box::pin(termination().context("cannot listen to signals")?);
    // Tests now whether the port is free. `serve_files` opens it only after the state machine serves. If the process failed only then,
    // `status` would say OK for a moment after each start.
    let address = SocketAddr::new(config.bind_ip, PORT);
    if let Err(error) = TcpListener::bind(address).await
        && error.kind() == io::ErrorKind::AddrInUse
    {
        anyhow::bail!(
            "cannot listen on {address}: {error}. The file store has no other port: stop the program that has it"
        );
    }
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
        // Opening a large state takes a while. It is safe to exit in the middle: that is no worse than a crash.
        () = &mut termination => return Ok(()),
    };
    // The data directory may have the state of another kind of state machine, such as the key-value store.
    anyhow::ensure!(
        state.reader().read(defish_core::is_own),
        "this node has the state of another program, and nothing was changed: let StateMachineCommand name that one. A file store \
         needs a new cluster, with other data directories"
    );
    let stopping = watch::Sender::new(false);
    let mut files_task =
        for_files.spawn(serve_files(config, state.reader(), pace, stopping.clone()));
    // Stays `Ok` after a signal. If the task ends first, this gets its error (inner) or its panic (outer).
    let mut files_result = Ok(Ok(()));
    let shutdown = async {
        tokio::select! {
            ended = &mut files_task => files_result = ended,
            () = termination => {
                // `send` fails until `serve_files` has opened its port. Then there is no request to wait for.
                if stopping.send(true).is_ok()
                    && let Ok(ended) = tokio::time::timeout(LAST_REQUESTS, files_task).await
                {
                    files_result = ended;
                }
            }
        }
    };
    serve(state, listen, limits, shutdown).await?;
    files_result?
}

/// Runs the file side of a node. It opens the *store* (the folder of file bytes), waits until Raft has a cluster, and registers the
/// store in the file index. Then it serves S3 clients and other nodes on one port, renews the TLS certificate, and repairs missing
/// copies (the *keeper*). `state` reads this process's copy of the index. When `stopping` becomes true, it closes the port, and
/// returns after the last open request.
async fn serve_files(
    config: Config,
    state: Reader,
    pace: Pace,
    stopping: watch::Sender<bool>,
) -> Result<()> {
    let folder = config.data_dir.join(FOLDER);
    let disk = Arc::new(spawn_blocking(move || Disk::open(&folder)).await??);
    // Where this node's Raft daemon can be reached. A machine may have only one of the two loopback addresses.
    let places = wire::own_places(config.bind_ip, config.rpc_port);
    let own_raft = places.iter().find(|it| wire::has_address(it.ip()));
    let own_raft = *own_raft.unwrap_or(&places[0]);
    // This node's id and name, its address, and the cluster's id.
    let (member, ip, cluster) = await_cluster(&config, own_raft).await;
    let security = Security::read(&config, &member, ip)?;
    let mut index = connect_to_index(own_raft, &security, state.clone())?;
    let scheme = security.scheme();
    let connect_to_peers = |secret| Peers::new(secret, config.bind_ip, scheme, security.tls()?);
    if let Some(clone) = find_clone(disk.id, &cluster, &index, &state, connect_to_peers).await? {
        return clone.give_way(&disk, &member).await;
    }
    let cleared = disk.run(Disk::clear_incoming).await;
    cleared.context("cannot read DATADIR/files/incoming")?;
    let own_cluster = cluster.clone();
    let highest_id = disk.run(move |it| Ok(it.highest_id(&own_cluster)));
    let registration = StoreStarted {
        store: Store {
            zone: config.zone.clone(),
            ..describe_store(&disk, &member, ip).await?
        },
        highest_id: highest_id.await?,
        cluster,
        // In a cluster that was founded to have a single node, one copy of a file is enough.
        alone: config.found_alone,
        // A proposal for the shared secret with which nodes authenticate each other. The index keeps the first that it gets.
        secret: rand::random::<[u8; 32]>().to_vec().into(),
    };
    // The log repeats its answer to the same process. That has the number of the start, and the secret of the stores.
    let register = || index.append(Order::StoreStarted(registration.clone()));
    let started: Started = expect_kind(until_answered(register).await?)?;
    // From now on other stores call, and would take this one for dead if the port were closed.
    let address = SocketAddr::new(config.bind_ip, PORT);
    let listener = TcpListener::bind(address).await;
    let listener = listener.with_context(|| format!("cannot listen on {address}"))?;
    // The mark comes first. Otherwise another cluster could take the parts that come back for its own garbage, and delete them.
    let answer = started.clone();
    let marking = disk.run(move |it| Ok(it.start_in_cluster(&answer)));
    let marked = marking.await??;
    bring_back_known_parts(&disk, &index).await?;
    let (store, start) = (disk.id, started.start);
    // `start` is the incarnation number of this process. The index issues idempotency keys only to the latest incarnation.
    (index.owner.store, index.owner.start) = (store, start);
    let node = Node {
        index: Arc::new(index),
        peers: connect_to_peers(Secret::new(&started.index.secret))?,
        disk,
        first_start: started.index.first,
        failures: Arc::default(),
    };

    tracing::info!("serving S3 on {scheme}://{address}, as store {store:016x}");
    let (port, router) = open_port(&node, &security);
    let mut stopping = stopping.subscribe();
    let closing = async {
        let _ = stopping.wait_for(|it| *it).await;
        fail_over_to_other_nodes(&node, config.rpc_port).await;
    };
    tokio::select! {
        () = port.clone().serve(listener, router, closing) => Ok(()),
        ended = security.watch(&config, &member, ip, &port) => ended,
        ended = watch_address(&config, own_raft, ip) => ended,
        ended = watch_folder(&node.disk) => ended,
        never = node.watch_stores() => match never {},
        ended = node.run_keeper(started, &marked, pace) => ended,
    }
}

/// Lets the index be reached through the nodes of all other stores. That works where their `raft` has the same port as this one.
async fn fail_over_to_other_nodes(node: &Node, port: u16) {
    let stores = node.index.stores().await.unwrap_or_default();
    // A restored state also lists the stores of the old cluster.
    let is_other = |it: &&Store| it.id != node.disk.id && it.start >= node.first_start;
    let mut others = Vec::from_iter(stores.iter().filter(is_other));
    others.sort_by_key(|it| node.is_still_silent(it));
    let others = others
        .iter()
        .filter_map(|it| it.address.parse::<SocketAddr>().ok());
    node.index
        .fail_over(others.map(|it| (it.ip(), port).into()));
}

/// Takes back from the folder `aside` the parts that the log knows. The nodes may have founded an empty cluster on their disks, before
/// somebody has restored the snapshot. Or the store has lost its mark.
async fn bring_back_known_parts(disk: &Arc<Disk>, index: &IndexClient) -> Result<()> {
    disk.run(Disk::check_in_place).await?;
    // The store can serve without that folder.
    let unreadable = |error: &_| tracing::error!("files/aside cannot be read: {error}");
    let Ok(aside) = disk.run(Disk::list_aside).await.inspect_err(unreadable) else {
        return Ok(());
    };
    let mut is_any_back = false;
    for page in aside.chunks(RECORDS) {
        let known = index.parts(page.iter().map(|it| it.0).collect()).await?;
        for (id, path) in page.iter().cloned() {
            let Some(part) = known.get(&id).cloned() else {
                continue;
            };
            match disk.run(move |it| it.bring_back(id, &part, &path)).await {
                Ok(is_back) => is_any_back |= is_back,
                Err(error) => tracing::error!(
                    "part {id} stays in files/aside, where `defish rescue` reads it: {error}"
                ),
            }
        }
    }
    // A disk that refuses every sync must still serve its copies.
    if is_any_back {
        disk.run(Disk::sync_names).await?;
    }
    Ok(())
}

/// Ends with an error when the folder of the store was replaced. The process is then started again, with what is there now.
async fn watch_folder(disk: &Arc<Disk>) -> Result<()> {
    loop {
        tokio::time::sleep(FOLDER_PAUSE).await;
        // This task logs a hanging write, because the keeper may be waiting for the same disk.
        disk.log_hanging_write();
        disk.run(Disk::check_in_place).await?;
    }
}

/// Ends with an error when the node has another address than `ip`. The process is then started again, tells the log its new address,
/// and gets a certificate for it.
async fn watch_address(config: &Config, own_raft: SocketAddr, ip: IpAddr) -> Result<()> {
    loop {
        tokio::time::sleep(ADDRESS_PAUSE).await;
        let (_, new, _) = await_cluster(config, own_raft).await;
        anyhow::ensure!(
            new == ip,
            "the node has moved from {ip} to {new}: the file store begins again"
        );
    }
}

/// Polls this node's Raft daemon at `own_raft`, without a time limit, until it belongs to a cluster. Returns the id and name of this
/// node, the IP address at which other nodes reach it, and the id of the cluster.
///
/// The answer to its query also shows that the daemon is connected to this process, which [`LocalState`] relies on.
async fn await_cluster(config: &Config, own_raft: SocketAddr) -> (NodeReference, IpAddr, Bytes) {
    // Any query will do, because each reply has the cluster's id. A stale read needs no leader.
    let (query, is_stale) = (Query::bytes(Question::Stores(())), true);
    loop {
        // Read the credentials again each time: the daemon may get its certificate only when it joins.
        if let Ok(credentials) = Credentials::read(&config.data_dir)
            && let Ok(mut raft) = raft_client(&own_raft.to_string(), credentials)
            && let Ok(node) = raft.node_behind_endpoint().await
            && let Ok(address) = node.address.parse::<SocketAddr>()
            // Until gossip has found the address of this node, the daemon names the one that it listens on.
            && !address.ip().is_unspecified()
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
async fn describe_store(disk: &Arc<Disk>, node: &NodeReference, ip: IpAddr) -> io::Result<Store> {
    let (bytes, free) = disk.run(Disk::room_to_report).await?;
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

/// Repeats a call to the log until it is answered or refused.
async fn until_answered<T, F: Future<Output = IndexResult<T>>>(call: impl Fn() -> F) -> Result<T> {
    loop {
        match call().await {
            answer @ (Ok(_) | Err(IndexError::Refused(_))) => return Ok(answer?),
            Err(error) => tracing::info!("the store waits for the log: {error}"),
        }
        tokio::time::sleep(CLUSTER_PAUSE).await;
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_disk_that_hangs_leaves_threads_for_other_work() {
        let runtime = runtime_for_files().enable_time().build().unwrap();
        runtime.block_on(async {
            let hanging = Arc::new(tokio::sync::RwLock::new(()));
            let _until_the_end = hanging.write().await;
            for disk in std::iter::repeat_n(hanging.clone(), disk::THREADS_MAX + PAGE_THREADS) {
                spawn_blocking(move || drop(disk.blocking_read()));
            }
            let other_work = tokio::time::timeout(Duration::from_secs(30), spawn_blocking(|| ()));
            assert!(other_work.await.is_ok());
        });
    }
}
