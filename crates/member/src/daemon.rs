//! Starts and stops the parts of the daemon.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow};
use config::Config;
use member_core::{Identity, Liveness, Member, Options, Record, View};
use tokio::net::{TcpListener, UdpSocket};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tonic::service::Routes;
use wire::cannot_listen;
use wire::introducers::find_open_cluster;
use wire::listen::{Limits, Port, Protocol, descriptors};
use wire::member::membership_server::MembershipServer;
use wire::tls::newcomers::Secrets;
use wire::web_pages::CalledNames;

use crate::driver::Driver;
use crate::handle::{DriverHandle, Request};
use crate::home::{Home, KnownMember, StoredIdentity};
use crate::http::Http;
use crate::introducers::{Introducers, keep_resolving};
use crate::own_address::OwnAddress;
use crate::service::MembershipService;

/// Calls that one gRPC connection may have open.
const MAX_CALLS_PER_CONNECTION: u32 = 64;
/// Connections to each of the two ports, if the limit of open files allows as many.
const MAX_CONNECTIONS: usize = 256;
/// How long open answers may take when the daemon ends.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);
/// How many lost members are remembered: the latest ones that did not leave.
const MAX_GONE_REMEMBERED: usize = 32;
/// The shortest time between two writes of the last known members.
const LAST_KNOWN_PAUSE: Duration = Duration::from_secs(5);

/// A running membership daemon. Dropping it ends its tasks.
#[derive(Debug)]
pub struct Daemon {
    driver: DriverHandle,
    tasks: JoinSet<anyhow::Result<()>>,
}

impl Daemon {
    /// Starts the membership (gossip) daemon: locks its folder, finds its own address, opens its three ports, counts this start
    /// on the disk, and spawns its tasks. *Introducers* are the configured seed nodes, which this node asks when it joins.
    ///
    /// # Errors
    /// The data directory is in use or cannot be written, a port is taken, or the cluster's keys cannot be read. Also if this
    /// node has no keys, is not allowed to run without them ([`config::may_be_open`]), and finds no unencrypted cluster to
    /// join.
    pub async fn start(config: &Config, log_level: output::Level) -> anyhow::Result<Self> {
        // Allow this process as many open files as the system does.
        descriptors::raise();
        let secrets = read_secrets(config).await?;
        // `Home` is this daemon's folder in the data directory.
        let home = Arc::new(Home::open(&config.data_dir)?);
        // After a boot, the machine may not have the configured address yet.
        let warn = |sentence| tracing::warn!("[MEMBER] {sentence}");
        wire::await_address(config.bind_ip, warn).await;
        let mut introducers = Introducers::configured(config);
        introducers.resolve().await;
        let own_address = OwnAddress::configured(config);
        let own_ip = own_address.at_start(introducers.all()).await;

        let bind = |port: u16| SocketAddr::new(config.bind_ip, port);
        let port = config.member_gossip_port;
        let socket = UdpSocket::bind(bind(port))
            .await
            .map_err(|error| anyhow!(cannot_listen(bind(port), "MemberGossipPort, UDP", &error)))?;
        // tokio treats a new socket as full until it has polled it once. The first requests to join would be dropped then.
        socket.writable().await?;
        let rpc_listener = listen(bind(config.member_rpc_port), "MemberRPCPort").await?;
        let http_listener = listen(bind(config.member_http_port), "MemberHTTPPort").await?;

        let gossip_address = SocketAddr::new(own_ip, config.member_gossip_port);
        // The node id and the increased start counter (boot epoch) must be durable before the first packet is sent.
        let stored = home.begin_boot()?;
        let member = new_member(config, stored, gossip_address, &home);
        tracing::info!(
            "[MEMBER] [ONLINE] {} [PID={}] node {} boot {} gossips at {gossip_address}",
            config.name,
            stored.node_id.pid(),
            stored.node_id,
            stored.boot_epoch
        );
        // `keep_resolving` repeats the DNS lookups, and sends new addresses to the gossip loop on this channel.
        let (resolved, introducers) = watch::channel(introducers);
        // `gossip` is the event loop of the protocol. `driver` is the handle by which the other tasks reach that loop.
        let (gossip, driver) =
            Driver::new(config, member, secrets, socket, home.clone(), introducers);
        let mut tasks = JoinSet::new();
        tasks.spawn(gossip.run());
        tasks.spawn(remember_members(home, driver.clone()));
        tasks.spawn(keep_resolving(resolved, driver.clone()));
        let mut daemon = Self { driver, tasks };
        daemon.serve(config, log_level, rpc_listener, http_listener);
        Ok(daemon)
    }

    /// Spawns the gossip daemon's two servers: gRPC on the listener `rpc`, and HTTP (metrics, liveness, log level) on `web`.
    /// Both run until shutdown, and answer by asking the gossip loop through the handle `self.driver`.
    fn serve(
        &mut self,
        config: &Config,
        log_level: output::Level,
        rpc: TcpListener,
        web: TcpListener,
    ) {
        let limits = Limits {
            streams: MAX_CALLS_PER_CONNECTION,
            // The two ports share the file descriptors that are available for connections.
            ..Limits::with_connections(MAX_CONNECTIONS, descriptors::for_connections() / 2)
        };
        let rpc_port = Port::new("MemberRPCPort", Protocol::Grpc, limits);
        let http_port = Port::new("MemberHTTPPort", Protocol::Web, limits);
        let service = MembershipService {
            driver: self.driver.clone(),
            introducers: config.introducers.clone(),
        };
        let http = Http {
            driver: self.driver.clone(),
            log_level,
            // This node's host names, which protect `/log-level` against DNS rebinding.
            names: CalledNames::new(config.called_names()),
            // `/metrics` shows the connection counters of both ports.
            ports: [rpc_port.clone(), http_port.clone()],
        };
        let calls = Routes::new(MembershipServer::new(service)).prepare();
        for (port, listener, router) in [
            (rpc_port, rpc, calls.into_axum_router()),
            (http_port, web, http.router()),
        ] {
            let shutdown = self.driver.shutdown.clone().cancelled_owned();
            self.tasks.spawn(async move {
                port.serve(listener, router, shutdown).await;
                Ok(())
            });
        }
    }

    /// Leaves the cluster. Returns how many members acknowledged it. After this the daemon sends nothing more.
    pub async fn leave(&self) -> usize {
        self.driver.ask(Request::Leave).await.unwrap_or(0)
    }

    /// Waits until one of the daemon's tasks ends: after a shutdown request, such as the gRPC call `Leave`, or after a failure.
    /// Then tells the other tasks to end, and waits a short time so that they can finish the requests in progress.
    ///
    /// # Errors
    /// The error or panic of the task that ended first, or else that of another task.
    pub async fn finished(&mut self) -> anyhow::Result<()> {
        let first = self.tasks.join_next().await;
        self.driver.shutdown.cancel();
        let rest = async {
            while let Some(result) = self.tasks.join_next().await {
                result.context("a part of the daemon failed")??;
            }
            anyhow::Ok(())
        };
        let rest = tokio::time::timeout(SHUTDOWN_TIMEOUT, rest).await;
        if let Some(first) = first {
            first.context("a part of the daemon failed")??;
        }
        // A timeout is no error: the daemon ends without waiting for slow requests.
        rest.unwrap_or(Ok(()))
    }

    /// Ends the daemon without telling the other members.
    ///
    /// # Errors
    /// A failure while the daemon ended.
    pub async fn stop(mut self) -> anyhow::Result<()> {
        self.driver.shutdown.cancel();
        self.finished().await
    }
}

/// The keys of a secure cluster; `None` if this node has none. Without keys, a new node on the network may only start
/// if a person has allowed it, or if its introducers belong to an open cluster.
async fn read_secrets(config: &Config) -> anyhow::Result<Option<Secrets>> {
    let secrets = Secrets::read(&config.data_dir, &config.join_token)?;
    if secrets.is_none()
        && let Err(refusal) = config::may_be_open(config)
    {
        let own = SocketAddr::new(config.bind_ip, config.rpc_port);
        let found = find_open_cluster(&config.introducer_addresses(), own, refusal).await;
        found.map_err(anyhow::Error::msg)?;
    }
    Ok(secrets)
}

/// Creates the initial state of the gossip protocol for this node, which other nodes reach at `address`. To join, the protocol
/// will also contact the members of the previous run, whose addresses are stored in `home`, the daemon's folder.
fn new_member(config: &Config, stored: StoredIdentity, address: SocketAddr, home: &Home) -> Member {
    let identity = Identity {
        node_id: stored.node_id,
        // The count of this node's starts.
        boot_epoch: stored.boot_epoch,
        // Tells two processes apart that run under the same node id, for example after a disk was copied.
        boot_nonce: rand::random(),
        address,
        name: config.name.clone(),
    };
    let options = Options {
        gossip_interval: config.gossip_interval,
        fail_timeout: config.fail_timeout,
        cleanup_timeout: config.cleanup_timeout,
    };
    let last_known = home.last_known().into_iter();
    let last_known = last_known.map(|it| (it.address, it.node_id)).collect();
    // The protocol's clock counts from the start of the daemon.
    let (now, seed) = (Duration::ZERO, rand::random());
    Member::new(identity, options, last_known, now, seed)
}

async fn listen(address: SocketAddr, port_key: &str) -> anyhow::Result<TcpListener> {
    TcpListener::bind(address)
        .await
        .map_err(|error| anyhow!(cannot_listen(address, port_key, &error)))
}

/// A task that writes the addresses of the known members to `home`, the daemon's folder, when they change. The next start can
/// then join through them if no seed node answers. `driver` is the handle to the gossip loop, which publishes each change.
async fn remember_members(home: Arc<Home>, mut driver: DriverHandle) -> anyhow::Result<()> {
    let (mut stored, mut has_failed) = (home.last_known(), false);
    loop {
        tokio::select! {
            () = driver.shutdown.cancelled() => return Ok(()),
            changed = driver.published.changed() => if changed.is_err() { return Ok(()) },
        }
        let published = driver.published.borrow_and_update().clone();
        let mut members = to_remember(&stored, &published.view);
        // Also keep the members of other clusters that have sent us packets. Two clusters may have been founded by mistake. If
        // our cluster is then dissolved, its nodes must find the other cluster.
        for (address, _) in published.strangers {
            if !members.iter().any(|member| member.address == address) {
                members.push(KnownMember {
                    address,
                    name: "stranger".to_owned(),
                    node_id: None,
                });
            }
        }
        if members == stored && !has_failed {
            continue;
        }
        stored.clone_from(&members);
        let home = home.clone();
        let written = wire::task::spawn_blocking(move || home.store_last_known(&members)).await?;
        if let Err(error) = &written {
            if !has_failed {
                tracing::warn!("[MEMBER] the known members were not written down: {error:#}");
            }
            // Try again after the pause.
            driver.published.mark_changed();
        }
        has_failed = written.is_err();
        // Pause, so that frequent changes cause few disk writes.
        tokio::select! {
            () = driver.shutdown.cancelled() => return Ok(()),
            () = tokio::time::sleep(LAST_KNOWN_PAUSE) => {}
        }
    }
}

/// The members whose addresses are stored for joining at the next start. First come the members in the gossip `view`, except
/// those that have left on purpose. Then comes a limited number of members from the previous list (`before`) that are no longer
/// in `view`. These may be behind a network partition, and may later be the only way to find the cluster.
/// Nodes that a person has taken out (`expelled`) are left out.
fn to_remember(before: &[KnownMember], view: &View) -> Vec<KnownMember> {
    let present = view
        .others()
        .filter(|record| record.state != Liveness::Left);
    let present = present.map(|record| KnownMember {
        address: record.metadata.address,
        name: record.metadata.name.clone(),
        node_id: Some(record.node_id),
    });
    // An old record is outdated if `view` has its address or its node id, or if this node has that address now.
    let is_in_view = |old: &KnownMember| {
        let is_same =
            |it: &Record| it.metadata.address == old.address || Some(it.node_id) == old.node_id;
        view.others().any(is_same) || old.address == view.me.metadata.address
    };
    let gone = before.iter().filter(|old| !is_in_view(old)).cloned();
    let is_wanted = |it: &KnownMember| it.node_id.is_none_or(|id| !view.expelled.contains(&id));
    let all = present.chain(gone.take(MAX_GONE_REMEMBERED));
    all.filter(is_wanted).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_never_said_goodbye_is_remembered_until_it_is_seen_elsewhere() {
        let address = |host: u8| SocketAddr::from(([10, 0, 0, host], 6000));
        let known = |id: u8, host: u8| KnownMember {
            address: address(host),
            name: format!("n{id}"),
            node_id: Some(member_core::NodeId(id.into())),
        };
        let identity = |id: u8| Identity {
            node_id: member_core::NodeId(id.into()),
            boot_epoch: 1,
            boot_nonce: id.into(),
            address: address(id),
            name: format!("n{id}"),
        };
        let member = |id| {
            let options = Options::default();
            Member::new(identity(id), options, Vec::new(), Duration::ZERO, 1)
        };
        let mut view = member(1).view(Duration::ZERO);
        let before = [known(2, 22), known(3, 3), known(4, 4), known(5, 1)];
        let shown = |id, state| {
            let mut shown = member(id).view(Duration::ZERO).members.remove(0);
            shown.record.state = state;
            shown
        };
        view.members.push(shown(2, Liveness::Alive));
        view.members.push(shown(3, Liveness::Left));
        // Node 2 has moved, 3 has left, 4 was not seen, and this node now has the old address of 5.
        assert_eq!(to_remember(&before, &view), [known(2, 2), known(4, 4)]);
        view.expelled = [2, 4].map(member_core::NodeId).into();
        assert_eq!(to_remember(&before, &view), []);
    }
}
