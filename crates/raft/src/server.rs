//! Starts everything, and stops it in the right order.

use std::future::pending;
use std::net::SocketAddr;
use std::ops::ControlFlow::{self, Break, Continue};
use std::pin::Pin;
use std::sync::Arc;

use anyhow::Context as _;
use config::Config;
use raft_core::{Input, NodeId, Options, Raft, Recovered, Time};
use raft_disk::recovery::Recovery;
use raft_disk::taken_out::Standing;
use raft_disk::{Identity, RealDisk};
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tonic::service::Routes;
use wire::introducers::find_open_cluster;
use wire::listen::descriptors;
use wire::raft::certificates_server::CertificatesServer;
use wire::raft::peer_server::PeerServer;
use wire::raft::raft_server::RaftServer;
use wire::raft::{self as pb, Role};
use wire::task::JoinHandle;
use wire::tls::newcomers::Secrets;

use crate::clients::access::disconnect_former_nodes;
use crate::clients::certify::CertificateService;
use crate::clients::gossip_key;
use crate::clients::listeners::{Listeners, serve_rpc};
use crate::clients::securing_steps::{self, make_first_token};
use crate::clients::service::ClientService;
use crate::cluster::certificates;
use crate::cluster::firewalls;
use crate::cluster::founding;
use crate::cluster::membership::{self, MemberView};
use crate::cluster::newcomers;
use crate::cluster::other_clusters;
use crate::cluster::recovery;
use crate::limits::{
    FAREWELL, INBOX, LEAVE_AND_STOP_DEADLINE, LEAVE_DEADLINE, MAX_MESSAGE_BYTES, WITNESS_INTERVAL,
};
use crate::locked;
use crate::logging::{self, LevelHandle};
use crate::node::directory::{self, Directory, Opened};
use crate::node::disk::Disk;
use crate::node::driver::{Driver, Parts};
use crate::out_of_service::{joining, lost_log, repair, taken_out};
use crate::peers::service::PeerService;
use crate::peers::stopping;
use crate::reports::http;
use crate::say;
use crate::shared::inbox::Ask;
use crate::shared::receipts;
use crate::shared::securing::{note_plain_text, without_certificate};
use crate::shared::{DaemonState, Ending};
use crate::state_machine::apply::Apply;
use crate::state_machine::comparison::Comparison;
use crate::state_machine::progress;
use crate::state_machine::snapshots::Snapshots;

/// The largest number of threads for the daemon's tasks. No task blocks its thread, and the disk has a thread of its
/// own.
const MAX_WORKERS: usize = 4;

/// Threads for work that blocks: reading the log, the identity and the saved addresses.
const BLOCKING_THREADS: usize = 16;

/// Half of the processors: the state machine needs the others. Fewer threads also mean fewer wake-ups between threads.
fn workers() -> usize {
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    (processors / 2).clamp(1, MAX_WORKERS)
}

/// The threads of the daemon. With one worker, this is tokio's single-threaded runtime, which runs tasks in the order
/// in which they were woken. So when one batch answers twenty calls of a connection, all twenty answers leave in one
/// write. A worker of the other runtime first runs the task that was woken last, and writes after every answer.
fn runtime() -> anyhow::Result<tokio::runtime::Runtime> {
    let mut builder = match workers() {
        1 => tokio::runtime::Builder::new_current_thread(),
        _ => tokio::runtime::Builder::new_multi_thread(),
    };
    builder
        .worker_threads(workers())
        .max_blocking_threads(BLOCKING_THREADS)
        .enable_all()
        .build()
        .context("cannot start the runtime")
}

/// Resolves at the first SIGTERM or SIGINT.
fn signals() -> anyhow::Result<impl Future<Output = ()>> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    })
}

/// Runs the daemon until it is told to stop or must end. Returns why it ended.
///
/// # Errors
/// The daemon could not start; the error is one sentence for a person.
pub fn run(config: Config) -> anyhow::Result<Ending> {
    let level = logging::start(&config)?;
    for remark in config.remarks() {
        tracing::warn!("{remark}");
    }
    if let Some(warning) = config::warning_about_file_system(&config.data_dir) {
        tracing::warn!("{warning}");
    }
    let data = config.data_dir.display();
    match config::keep_private(&config.data_dir) {
        Ok(None) => {}
        Ok(Some(other)) => tracing::warn!(
            "others may read {data}: it also holds {other:?}, so its permissions stay. Run `chmod go=` on it if only this node uses it"
        ),
        Err(error) => tracing::warn!("others may read {data}: {error}"),
    }
    let runtime = runtime()?;
    let ending = runtime.block_on(async { run_until(config, level, signals()?).await });
    runtime.shutdown_timeout(FAREWELL);
    ending
}

/// The whole life of the daemon: binds the ports, locks the data directory, gets a TLS certificate if needed, opens the log, and
/// serves. Returns when `shutdown` resolves, or when the daemon must end by itself. A step that returns `Break` has found a reason to
/// end early. `level` is the handle for changing the log level.
async fn run_until(
    mut config: Config,
    level: LevelHandle,
    shutdown: impl Future<Output = ()>,
) -> anyhow::Result<Ending> {
    tokio::pin!(shutdown);
    // Raises the limit of open files.
    descriptors::raise();
    // A new node without TLS that is reachable over the network needs the operator's explicit permission. Without the permission, it
    // may only join a cluster that already runs without TLS (an "open" one).
    if Secrets::read(&config.data_dir, &config.join_token)?.is_none()
        && let Err(refusal) = config::may_be_open(&config)
    {
        // Look for such a cluster at the seed nodes. If the search fails, so does the start.
        let own_address = SocketAddr::new(config.bind_ip, config.rpc_port);
        let seed_nodes = config.introducer_addresses();
        tokio::select! {
            found = find_open_cluster(&seed_nodes, own_address, refusal) => found.map_err(anyhow::Error::msg)?,
            () = shutdown.as_mut() => return Ok(Ending::Stopped),
        }
        // This node may only join: it must not create a new cluster if the one just found disappears.
        (config.introducer, config.found_alone) = (false, false);
    }
    let config = Arc::new(config);
    let (directory, new_id, listeners) = match prepare(&config, level, shutdown.as_mut()).await? {
        Continue(prepared) => prepared,
        Break(ending) => return Ok(ending),
    };
    // `new_id` is the id for a node with an empty disk. `join` returns at once if no certificate is needed.
    if let Some(id) = directory.node_id()?.or(new_id) {
        tokio::select! {
            joined = joining::join(id, &config, &listeners) => joined?,
            () = shutdown.as_mut() => return Ok(Ending::Stopped),
        }
    }
    let (began, directory) = (Instant::now(), Arc::new(directory));
    let opened = open_or_repair(&config, &directory, new_id, &listeners, shutdown.as_mut());
    let (opened, repairs) = match opened.await? {
        Continue(opened) => opened,
        Break(ending) => return Ok(ending),
    };
    let daemon = Daemon::start(config, &directory, opened, began)?;
    // Each damage that was found has been repaired, so both counters get the same number.
    daemon.shared.metrics.log_damages.inc_by(repairs);
    daemon.shared.metrics.log_repairs.inc_by(repairs);
    // `directory` stays locked until this returns.
    daemon.serve_until(listeners, shutdown).await
}

async fn open_ports(config: &Config, level: LevelHandle) -> anyhow::Result<Listeners> {
    Ok(Listeners {
        rpc: listen(config, config.rpc_port, "RPCPort").await?,
        web: listen(config, config.http_port, "HTTPPort").await?,
        level,
    })
}

/// The steps of the start before the log is opened: binds the ports, and locks the data directory. `Continue` has the directory, the
/// id for a node whose disk is empty, and the listeners. `level` is the handle for changing the log level.
///
/// `Break` says how the daemon must end instead. A node that has lost its log, or that an operator has removed from its cluster, does
/// not start: it waits here until that changes.
async fn prepare(
    config: &Arc<Config>,
    level: LevelHandle,
    mut shutdown: Pin<&mut impl Future<Output = ()>>,
) -> anyhow::Result<ControlFlow<Ending, (Directory, Option<NodeId>, Listeners)>> {
    // At boot the network may not be up yet, so wait until this machine has the address.
    tokio::select! {
        () = wire::await_address(config.bind_ip, |sentence| say!(warn, "SELF", "{sentence}")) => {}
        () = shutdown.as_mut() => return Ok(Break(Ending::Stopped)),
    }
    // Has an operator removed this node from its cluster? A marker file records that.
    match taken_out::read(config)? {
        Standing::In => {}
        // Yes, but has since deleted the marker file. The node gives up its id, and restarts as a new one.
        Standing::WantedBack(node) => {
            return taken_out::come_back(config.clone(), node).await.map(Break);
        }
        // Yes. The node only answers `status` and health checks, until the marker file is deleted.
        Standing::Out { node, marker } => {
            let listeners = open_ports(config, level).await?;
            let ending = taken_out::wait(node, &marker, config, &listeners, shutdown).await;
            return ending.map(Break);
        }
    }
    let files = lost_log::files(config).await?;
    // A lost log is handled only after the ports are bound, because such a node must still answer `status` requests.
    let directory_or_lost_log = match lost_log::detect(config)? {
        Some(lost) => Err(lost),
        None => Ok(Directory::open(config)?),
    };
    let listeners = open_ports(config, level).await?;
    let directory = match directory_or_lost_log {
        Ok(directory) => directory,
        Err(lost) => {
            return Ok(Break(
                lost_log::wait(lost, files, config, &listeners, shutdown).await?,
            ));
        }
    };
    // An interrupted disaster recovery may need this node to give up its id and restart.
    if let Some(ending) = recovery::continue_at_start(config, directory.node_id()?)? {
        return Ok(Break(ending));
    }
    // A node with an empty disk gets its id from the gossip daemon. It must differ from an id that was given up (`retired`).
    let new_id = match directory.node_id()? {
        Some(_) => None,
        None => tokio::select! {
            id = membership::ask_own_id(config, directory.retired) => Some(id),
            () = shutdown.as_mut() => return Ok(Break(Ending::Stopped)),
        },
    };
    // An operator has put a saved snapshot into the data directory. Restoring it creates a cluster, which not every node may do.
    if let Some(snapshot) = directory.to_restore(config)? {
        tokio::select! {
            allowed = founding::may_restore(config, &snapshot) => allowed?,
            () = shutdown => return Ok(Break(Ending::Stopped)),
        }
    }
    Ok(Continue((directory, new_id, listeners)))
}

/// Opens the node's identity file and its log. If the log is damaged, fetches the missing entries from other nodes, and opens it
/// again. `Continue` has the result and the number of repairs. `new_id` is the id for a node whose disk is empty.
async fn open_or_repair(
    config: &Arc<Config>,
    directory: &Arc<Directory>,
    new_id: Option<NodeId>,
    listeners: &Listeners,
    mut shutdown: Pin<&mut impl Future<Output = ()>>,
) -> anyhow::Result<ControlFlow<Ending, (Opened, u64)>> {
    let mut repairs = 0;
    loop {
        let files = lost_log::files(config).await?;
        let (folder, settings) = (directory.clone(), config.clone());
        let open = move || directory::open(&folder, &settings, new_id);
        let error = match wire::task::spawn_blocking(open).await? {
            Ok(opened) => return Ok(Continue((opened, repairs))),
            Err(error) => error,
        };
        // The log is missing, or is an old copy that lacks votes or acknowledged entries. That cannot be repaired. The node waits
        // until the log is back or it can give up its id, and then the daemon ends (`Break`).
        let error = match lost_log::from_error(error) {
            Ok(lost) => {
                return Ok(Break(
                    lost_log::wait(lost, files, config, listeners, shutdown).await?,
                ));
            }
            Err(error) => error,
        };
        // `repair` returns the error unchanged if it is not a damage that peers can repair.
        tokio::select! {
            repaired = repair::repair(error, config, directory.disk(), listeners) => repaired?,
            () = shutdown.as_mut() => return Ok(Break(Ending::Stopped)),
        }
        repairs += 1;
    }
}

async fn listen(config: &Config, port: u16, key: &str) -> anyhow::Result<std::net::TcpListener> {
    let address = SocketAddr::new(config.bind_ip, port);
    let listener = TcpListener::bind(address)
        .await
        .map_err(|error| anyhow::anyhow!(wire::cannot_listen(address, key, &error)))?;
    Ok(listener.into_std()?)
}

struct Daemon {
    shared: Arc<DaemonState>,
    clients: Arc<ClientService>,
    peers: PeerService,
    disk: Disk,
}

impl Daemon {
    /// Builds all parts of the daemon from the `opened` log, and starts its background tasks. The ports are not served yet. `began` is
    /// when the opening of the log began, and is only logged.
    fn start(
        config: Arc<Config>,
        directory: &Directory,
        opened: Opened,
        began: Instant,
    ) -> anyhow::Result<Daemon> {
        let (identity, recovered) = (opened.identity, opened.recovered);
        // `boot` is the restart counter.
        let (id, boot) = (identity.node_id(), identity.boot());
        // The queue of requests for the driver, the event loop that owns the Raft core.
        let (inbox_sender, inbox) = mpsc::channel(INBOX);
        let mut shared = load_state(&config, &identity, &recovered)?;
        (shared.inbox, shared.receipts) = (inbox_sender, opened.receipts);
        let shared = Arc::new(shared);
        // Starts the thread that writes the log. `durable` receives its reports.
        let (disk, durable) = Disk::start(identity, opened.store, opened.witness, shared.clone())?;
        // These two tasks keep the files up to date by which lost data is detected: the witness for this node's own log, and the
        // receipts for the logs of its peers.
        wire::task::spawn(disk.clone().keep_witness(durable.clone()));
        wire::task::spawn(receipts::write(shared.clone(), directory.disk()));
        say!(
            info,
            "ONLINE",
            "{} ({id}), boot {boot}, log up to {} [TERM={}], timeout {}-{} ms, opened in {} ms{}",
            config.name,
            recovered.last.index,
            recovered.hard_state.current_term,
            config.elect_timeout_min.as_millis(),
            config.elect_timeout_max.as_millis(),
            began.elapsed().as_millis(),
            match config.zone.as_str() {
                "" => String::new(),
                zone => format!(", zone {zone}"),
            }
        );
        shared.report(format!("{} has started.", shared.name_of(id)));
        let snapshots = Snapshots::new(opened.snapshots, shared.clone(), disk.clone());
        wire::task::spawn(snapshots.clone().clean_up());
        let fetcher = snapshots.clone();
        // What the driver needs besides the core.
        let parts = Parts {
            started: Instant::now(),
            shared: shared.clone(),
            inbox,
            disk: disk.clone(),
            durable,
            fetch_snapshot: Box::new(move |from, position| fetcher.pull(from, position)),
        };
        let options = core_options(&shared);
        // The core's clock starts at 0. The last argument seeds its random numbers.
        let raft = Raft::new(id, boot, options, recovered, Time(0), rand::random());
        let driver = Driver::new(raft, parts);
        // Gives committed entries to the state machine.
        let apply = Apply::new(shared.clone(), disk.clone(), snapshots.clone());
        // Resume a disaster recovery that the last stop has interrupted.
        if recovery::has_begun(&shared) {
            recovery::carry_out(&shared, &snapshots);
        }
        // `view` is the gossip daemon's list of nodes.
        let view = spawn_tasks(&shared, driver, apply, disk.clone());
        Ok(Daemon {
            clients: ClientService::new(shared.clone(), snapshots.clone(), view),
            peers: PeerService::new(shared.clone(), snapshots, disk.clone()),
            disk,
            shared,
        })
    }

    /// Waits until the daemon must end by itself. If a peer has proved that this disk has lost data, it also waits until the witness
    /// says so, however long that takes: the next start might not get the proof again, and would vote (rule: receipts).
    async fn wait_until_it_may_end(&self) -> Option<Ending> {
        let ending = self.shared.wait_for_ending().await;
        while self.shared.proof_of_loss().is_some() && !self.disk.renew_witness().await {
            tokio::time::sleep(WITNESS_INTERVAL).await;
        }
        ending
    }

    /// Serves clients, peers and web pages until `shutdown` resolves or the daemon must end by itself. Then saves what the next start
    /// must know, and returns why the daemon ends. `level` lets a web request change the log level.
    async fn serve_until(
        self,
        Listeners { rpc, web, level }: Listeners,
        shutdown: impl Future<Output = ()>,
    ) -> anyhow::Result<Ending> {
        let (shared, clients) = (&self.shared, &self.clients);
        let (rpc, web) = (TcpListener::from_std(rpc)?, TcpListener::from_std(web)?);
        let server = self.serve(rpc).await;
        self.spawn_security_tasks();
        // For the readiness endpoint: says why the node cannot serve, if it cannot.
        let checker = clients.clone();
        let not_ready = move || {
            let checker = checker.clone();
            async move { checker.not_ready().await }
        };
        let pages = http::router(shared.clone(), clients.clone(), not_ready, level);
        // `pending()` as the shutdown signal: this server runs until it is aborted below.
        let web = wire::task::spawn(shared.ports.web.clone().serve(web, pages, pending()));
        let ended_by_itself = tokio::select! {
            ending = self.wait_until_it_may_end() => ending,
            () = shutdown => None,
        };
        let ending = match ended_by_itself {
            Some(ending) => ending,
            // A signal has come: shut down gracefully.
            None => self.stop().await,
        };
        // Update the witness, the file that records how far this node has voted and acknowledged, so that the next start notices a
        // lost log. `FAREWELL` (half a second) is the time that one step of a shutdown gets: here as a limit, below as a pause.
        let _ = tokio::time::timeout(FAREWELL, self.disk.renew_witness()).await;
        if let Ending::Retired(_) = &ending {
            // This id is finished, for example because the node has left, has lost data, or its cluster has dissolved. The node may
            // come back: record that the next start must take a new id.
            directory::retire_async(shared.config.clone(), shared.id).await?;
            // A client may have requested the removal. Let the reply to it go out before the servers are aborted.
            tokio::time::sleep(FAREWELL).await;
        }
        if let Ending::TakenOut(_) = &ending {
            // An operator has removed this node, so it must not come back by itself. Record that, and wait as above.
            taken_out::write(shared.config.clone(), shared.id).await?;
            tokio::time::sleep(FAREWELL).await;
        }
        clients.tell_waiting_clients().await;
        server.abort();
        web.abort();
        Ok(ending)
    }

    /// Starts the tasks that renew the TLS certificate, rotate the gossip key, register a new cluster's first join token, and carry
    /// out a switch to TLS.
    fn spawn_security_tasks(&self) {
        let (shared, clients) = (&self.shared, &self.clients);
        wire::task::spawn(certificates::keep(shared.clone()));
        wire::task::spawn(gossip_key::run(shared.clone()));
        wire::task::spawn(disconnect_former_nodes(shared.clone()));
        wire::task::spawn(make_first_token(shared.clone(), clients.clone()));
        wire::task::spawn(securing_steps::run(shared.clone(), clients.clone()));
    }

    /// Starts the task that serves all gRPC services on `listener`, for clients and peers, and returns the task. The standard health
    /// service reports "serving" from now on, even while there is no leader.
    async fn serve(&self, listener: TcpListener) -> JoinHandle<()> {
        let (health, health_service) = tonic_health::server::health_reporter();
        health.set_serving::<RaftServer<ClientService>>().await;
        let clients = RaftServer::from_arc(self.clients.clone())
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            // No limit here: the state machine decides how large a reply to a client is.
            .max_encoding_message_size(usize::MAX);
        let peers = PeerServer::new(self.peers.clone())
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES);
        let certificates = CertificateService {
            shared: self.shared.clone(),
        };
        let routes = Routes::new(health_service)
            .add_service(CertificatesServer::new(certificates))
            .add_service(clients)
            .add_service(peers);
        let (shared, raft) = (&self.shared, self.clients.clone());
        // `pending()` as the shutdown signal: the server runs until its task is aborted.
        serve_rpc(shared, listener, routes, raft, health, pending())
    }

    /// The graceful shutdown after a signal. If `LeaveOnTerminate` is set, the node leaves the cluster for good. Otherwise it tells
    /// the leader that it stops for a while; a leader first transfers its leadership. Then it stops the Raft core. Returns how the
    /// daemon ends.
    async fn stop(&self) -> Ending {
        say!(info, "SELF", "stopping");
        let deadline = Instant::now() + LEAVE_AND_STOP_DEADLINE;
        self.clients.prepare_to_stop();
        // From now on no leader transfers its leadership to this node (rule: graceful leave).
        self.shared.send_to_core(Input::Stopping).await;
        let mut has_left = self.shared.config.leave_on_terminate && self.leave().await;
        // A leader may learn of its own removal from its log instead of from the reply. `ending` is then `Retired`.
        has_left |= matches!(*self.shared.ending.borrow(), Some(Ending::Retired(_)));
        // The node stays a member. Announce the stop, and wait until the cluster is ready for it.
        if !has_left && self.shared.cluster_id().is_some() {
            let sentence = stopping::tell_leader(&self.shared, deadline).await;
            say!(info, "SELF", "stop: {sentence}");
        }
        // Tells the other tasks to finish.
        self.shared.stopping.send_replace(true);
        // The driver is the task that owns the core. It takes up to `FAREWELL` to close the streams to the peers, so wait longer.
        let driver_stopped = self.shared.ask_driver(|done| Ask::Stop { done });
        let _ = tokio::time::timeout(FAREWELL * 2, driver_stopped).await;
        // Gives the clients' watch streams time to end.
        self.clients.wait_for_watches().await;
        // A node that has left takes a new id at its next start.
        let (config, id) = (&self.shared.config, self.shared.id);
        if has_left && let Err(error) = directory::retire_async(config.clone(), id).await {
            return Ending::Failed(format!("{error:#}"));
        }
        // An operator has removed this node meanwhile. That is reported instead of a normal stop.
        if let Some(Ending::TakenOut(sentence)) = &*self.shared.ending.borrow() {
            return Ending::TakenOut(sentence.clone());
        }
        Ending::Stopped
    }

    /// During a shutdown, asks the leader to remove this node from the cluster for good, and logs the result (rule: graceful leave).
    /// Returns whether the node was removed. A node without a cluster has nothing to leave.
    async fn leave(&self) -> bool {
        if self.shared.cluster_id().is_none() {
            return false;
        }
        // A request without a node id means this node.
        let request = pb::LeaveRequest::default();
        // Uses the handler for an operator's `leave` request, which forwards it to the leader. The future is large, and is boxed so that
        // it does not enlarge the futures of all callers.
        let leaving = self
            .clients
            .take_out(Role::Admin, request, Some(LEAVE_DEADLINE));
        match Box::pin(leaving).await {
            Ok(reply) => {
                let reply = reply.into_inner();
                say!(info, "SELF", "leave: {}", reply.sentence);
                reply.removed
            }
            Err(status) => {
                let reason = status.message();
                match wire::status::detail_of(&status).map(|it| it.kind()) {
                    Some(pb::ErrorKind::OutcomeUnknown) => say!(
                        warn,
                        "SELF",
                        "not removed in time, and may yet be: {reason}"
                    ),
                    _ => say!(warn, "SELF", "not removed, stays a voter: {reason}"),
                }
                false
            }
        }
    }
}

/// At the start, creates the state that all tasks of the daemon share, and fills it from the disk. `recovered` is what was read from
/// the log. Fails if the cluster requires TLS and this node has no certificate.
fn load_state(
    config: &Arc<Config>,
    identity: &Identity,
    recovered: &Recovered,
) -> anyhow::Result<DaemonState> {
    let (id, data) = (identity.node_id(), &config.data_dir);
    // Log lines now name this node.
    logging::set_pid(id);
    let addresses = directory::addresses(config);
    let shared = DaemonState::new(id, identity.boot(), config.clone(), addresses)?;
    if let Some((index, newest)) = recovered.configurations.last() {
        // Each configuration carries the cluster's security settings (the "agreement").
        shared.adopt_agreement_at_start(newest);
        // Publish the members now, so that other nodes are refused even before the Raft core runs.
        shared.core.send_modify(|core| {
            (core.configuration_index, core.latest) = (*index, newest.clone());
        });
    }
    // `closed`: the cluster requires TLS. `shared.identity()` is this node's certificate.
    if shared.agreement.borrow().closed && shared.identity().is_none() {
        // Leave a marker file, from which `raft-client secure init` learns that this cluster already uses TLS.
        note_plain_text(data, false);
        anyhow::bail!(without_certificate(data));
    }
    shared.cluster.send_replace(identity.cluster_id());
    // The records of dissolved clusters to which this node belonged, and of a disaster recovery, if there are any.
    *locked(&shared.others.ended) = raft_disk::ended::read(data)?;
    *locked(&shared.others.recovery) = Recovery::read(&RealDisk::open(data)?)?;
    Ok(shared)
}

/// Starts the background tasks that run as long as the daemon. `guard` ends the daemon if a task panics, and names the task in the
/// error. Returns a receiver of the gossip daemon's list of nodes.
fn spawn_tasks(
    shared: &Arc<DaemonState>,
    driver: Driver,
    apply: Apply,
    disk: Disk,
) -> watch::Receiver<Arc<MemberView>> {
    let (view_sender, view) = watch::channel(Arc::default());
    let guard = |name, task| end_on_panic(name, task, shared.clone());
    // The event loop of the Raft core. `drive` keeps it passive if a disaster recovery replaces this node's cluster.
    let driver = recovery::drive(shared.clone(), driver);
    guard("the driver", wire::task::spawn(driver));
    // Gives committed entries to the state machine.
    guard("digest_commits", wire::task::spawn(apply.run()));
    let progress = progress::keep(shared.clone());
    guard("the record of applied entries", wire::task::spawn(progress));
    // Follows the gossip daemon, and fills `view`.
    let members = membership::run(shared.clone(), view_sender);
    guard("the view of the members", wire::task::spawn(members));
    // Tells the core about the nodes in `view`, so that a leader can adjust the membership.
    let newcomers = newcomers::run(shared.clone(), view.clone());
    guard("the hints for the reconciler", wire::task::spawn(newcomers));
    // While this node has no cluster, waits to be added to one, or creates one.
    let founding = founding::run(shared.clone(), view.clone());
    guard("the lobby", wire::task::spawn(founding));
    // Checks that this node's state machine gives the same results as the others.
    let comparison = Comparison::new(shared.clone(), disk);
    guard(
        "the comparison of outcomes",
        wire::task::spawn(comparison.run()),
    );
    let firewalls = firewalls::run(shared.clone(), view.clone());
    guard("the check for firewalls", wire::task::spawn(firewalls));
    // Looks for other clusters among the known addresses.
    let others = other_clusters::run(shared.clone(), view.clone());
    guard("the watch for other clusters", wire::task::spawn(others));
    view
}

/// Ends the daemon when one of its tasks panics. Then an invariant is broken, and going on could spread the damage. A
/// crash is safe.
fn end_on_panic(name: &'static str, task: JoinHandle<()>, shared: Arc<DaemonState>) {
    wire::task::spawn(async move {
        if let Err(error) = task.await
            && error.is_panic()
        {
            shared.end(Ending::Failed(format!(
                "{name} has stopped: an invariant of this program is broken, and the lines above say \
                 which. Please report it; starting again is safe"
            )));
        }
    });
}

/// Copies the settings of the daemon's configuration into the options of the Raft core.
fn core_options(shared: &DaemonState) -> Options {
    let config = &shared.config;
    Options {
        // Not a setting. Normally several voters must confirm that this node's id is no longer valid. With `trusts_one`, the leader
        // alone is believed. That is needed for a while if the node ran before it got its key for signing receipts (`is_late`), as
        // after an upgrade: its peers may have no receipts with which to prove that it has lost data.
        trusts_one: shared.receipts.is_late(),
        elect_timeout_min: config.elect_timeout_min,
        elect_timeout_max: config.elect_timeout_max,
        heartbeat_interval: config.heartbeat_interval,
        max_batch_bytes: config.max_batch_bytes,
        max_batch_entries: config.max_batch_entries,
        max_inflight_batches: config.max_inflight_batches,
        // All of these may wait for the disk of a follower, which ends if its queue overflows.
        max_inflight_bytes: config
            .max_inflight_bytes
            .min(raft_disk::MAX_QUEUED_BYTES / 2),
        max_entry_bytes: config.max_entry_bytes,
        max_uncommitted_entries: config.max_waiting_entries,
        max_uncommitted_bytes: config.max_waiting_bytes,
        log_cache_bytes: config.log_cache_bytes,
        voters: config.voters,
        min_voters: config.min_voters,
        zone: crc32c::crc32c(config.zone.as_bytes()),
        dead_server_timeout: config.dead_server_timeout,
        remove_server_timeout: config.remove_server_timeout,
        server_stabilization_time: config.server_stabilization_time,
        automatic_changes_per_hour: config.automatic_changes_per_hour,
        ..Options::default()
    }
}
