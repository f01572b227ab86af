//! What `member` on this node knows of the other nodes: their addresses, their health and their clusters.
//!
//! This is only a hint: it goes into the address book and to [`crate::cluster::newcomers`]. The log alone decides who
//! votes.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use config::Config;
use raft_core::{ClusterId, Format, NodeId};
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::transport::Channel;
use wire::member::membership_client::MembershipClient;
use wire::member::{self as pb, MemberState};

use crate::limits::{
    CONNECT_DEADLINE, MAX_MESSAGE_BYTES, MEMBER_BACKOFF, MEMBER_DEADLINE, MEMBER_PATIENCE,
    MEMBER_REMINDER,
};
use crate::locked;
use crate::net;
use crate::say;
use crate::shared::addresses::Address;
use crate::shared::{DaemonState, Ending};

/// A program that reads this format of the log also reads sealed gossip (rule: sealed gossip).
const FORMAT_WITH_SEALS: Format = 4;

/// A node, as gossip shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// Not suspected, dead or gone.
    pub alive: bool,
    /// One word for people.
    pub health: &'static str,
    /// Its `raft` is known to gossip.
    pub announced: bool,
    /// The cluster whose founding entry its log holds.
    pub cluster: Option<ClusterId>,
}

/// The member map, as last seen.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberView {
    /// Since when `member` has not answered. None: it answers, or was not asked yet.
    pub silent_since: Option<Instant>,
    /// Every member known, this one included.
    pub nodes: BTreeMap<NodeId, Member>,
    /// This node is the first of its introducers (rule: only the first introducer founds).
    pub first_introducer: bool,
    /// If no other member answers, a sentence that says which ones `member` asks. Otherwise empty.
    pub waits_for: String,
    /// If a setting of this node keeps others from reaching it, a sentence that says so. Otherwise empty.
    pub trouble: String,
    /// Where members of other clusters were heard lately, and of which cluster.
    pub strangers: BTreeMap<IpAddr, ClusterId>,
}

impl MemberView {
    /// Whether `member` has been silent for so long that this is an alarm. A restart of `member` takes less.
    pub fn member_is_silent(&self) -> bool {
        self.silent_since
            .is_some_and(|since| since.elapsed() >= MEMBER_PATIENCE)
    }

    /// One word for people.
    pub fn health(&self, node: NodeId) -> &'static str {
        self.nodes
            .get(&node)
            .map_or("unknown", |member| member.health)
    }
}

/// Where `member` listens.
fn places(config: &Config) -> Vec<SocketAddr> {
    wire::own_places(config.bind_ip, config.member_rpc_port)
}

/// The same, for people.
fn address(config: &Config) -> String {
    let places = places(config)
        .into_iter()
        .map(|address| address.to_string());
    places.collect::<Vec<_>>().join(" or ")
}

async fn connect(config: &Config) -> Result<MembershipClient<Channel>, String> {
    let stream = net::dial_any(&places(config), config.bind_ip, CONNECT_DEADLINE)
        .await
        .map_err(|error| error.to_string())?;
    let channel = net::channel(stream)
        .await
        .map_err(|error| net::root_cause(&error))?;
    Ok(MembershipClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES))
}

async fn within<T>(
    call: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
) -> Result<T, String> {
    match tokio::time::timeout(MEMBER_DEADLINE, call).await {
        Ok(Ok(reply)) => Ok(reply.into_inner()),
        Ok(Err(status)) => Err(net::status_line(&status)),
        Err(_) => Err("no answer in time".to_owned()),
    }
}

/// Waits until `member` says which id this node has. While `member` still has the `retired` id, it has not started
/// again yet.
pub async fn ask_own_id(config: &Config, retired: Option<NodeId>) -> NodeId {
    let mut wait = MEMBER_BACKOFF.0;
    let mut told: Option<Instant> = None;
    loop {
        let asked = async {
            let mut client = connect(config).await?;
            let reply = within(client.self_(pb::SelfRequest {})).await?;
            let id = wire::id_from_bytes("node_id", &reply.node_id).map_err(|e| e.to_string())?;
            match NodeId(id) {
                id if Some(id) == retired => Err(format!("it still has the retired id {id}")),
                id => Ok(id),
            }
        };
        match asked.await {
            Ok(id) => return id,
            Err(reason) => {
                if told.is_none_or(|told| told.elapsed() >= MEMBER_REMINDER) {
                    told = Some(Instant::now());
                    let address = address(config);
                    say!(
                        info,
                        "SELF",
                        "waiting for member at {address} to give this node its id: {reason}"
                    );
                }
            }
        }
        tokio::time::sleep(wait).await;
        wait = (wait * 2).min(MEMBER_BACKOFF.1);
    }
}

/// Whether `member` says within `patience` that this node is the first of its introducers (rule: only the first
/// introducer founds). It may take a moment until their names are resolved.
pub async fn is_first_introducer(config: &Config, patience: Duration) -> bool {
    let says_so = async || {
        let mut client = connect(config).await?;
        let mut changes = within(client.watch(pb::WatchRequest {})).await?;
        while let Ok(Some(reply)) = changes.message().await {
            if reply.first_introducer {
                return Ok(());
            }
        }
        Err::<(), String>("it ended the stream".to_owned())
    };
    let mut wait = MEMBER_BACKOFF.0;
    let asked = async {
        while let Err(reason) = says_so().await {
            tracing::debug!("member does not say whether this node may found: {reason}");
            tokio::time::sleep(wait).await;
            wait = (wait * 2).min(MEMBER_BACKOFF.1);
        }
    };
    tokio::time::timeout(patience, asked).await.is_ok()
}

/// Gets the map of all members from `member`, and every change of it, for as long as the daemon runs. While `member`
/// does not answer, tries again and again, and notes in the view since when it is silent.
pub async fn run(shared: Arc<DaemonState>, view: watch::Sender<Arc<MemberView>>) {
    let mut wait = MEMBER_BACKOFF.0;
    let mut follower = Follower { shared, view };
    loop {
        let began = Instant::now();
        let Err(reason) = follower.follow().await;
        let fell_silent = follower.view.borrow().silent_since.is_none();
        if fell_silent {
            say!(
                warn,
                "CONNERROR",
                "member at {}: {reason}",
                address(&follower.shared.config)
            );
            let now = Some(Instant::now());
            follower
                .view
                .send_modify(|view| Arc::make_mut(view).silent_since = now);
        }
        if began.elapsed() > MEMBER_BACKOFF.1 {
            wait = MEMBER_BACKOFF.0;
        }
        tokio::time::sleep(wait).await;
        wait = (wait * 2).min(MEMBER_BACKOFF.1);
    }
}

struct Follower {
    shared: Arc<DaemonState>,
    view: watch::Sender<Arc<MemberView>>,
}

impl Follower {
    /// Opens one connection, announces this daemon, and then takes every change until the connection breaks.
    async fn follow(&mut self) -> Result<std::convert::Infallible, String> {
        let mut client = connect(&self.shared.config).await?;
        let mut cluster = self.shared.cluster.subscribe();
        let mut core = self.shared.core.subscribe();
        let mut plain_text = self.shared.hears_plain_text.subscribe();
        cluster.mark_unchanged();
        self.announce(&mut client).await?;
        let mut changes = within(client.watch(pb::WatchRequest {})).await?;
        loop {
            let news = async {
                tokio::select! {
                    changed = cluster.changed() => changed,
                    changed = core.changed() => changed,
                    changed = plain_text.changed() => changed,
                }
            };
            tokio::select! {
                change = changes.message() => match change {
                    Ok(Some(reply)) => self.take(reply).await?,
                    Ok(None) => return Err("it ended the stream".to_owned()),
                    Err(status) => return Err(net::status_line(&status)),
                },
                changed = news => {
                    changed.map_err(|error| error.to_string())?;
                    self.announce(&mut client).await?;
                }
            }
        }
    }

    /// Tells `member` what it must know of this daemon and its cluster.
    async fn announce(&self, client: &mut MembershipClient<Channel>) -> Result<(), String> {
        let committed = self.shared.core().committed;
        let hears_plain_text = *self.shared.hears_plain_text.borrow();
        let request = pb::AnnounceRequest {
            raft_port: self.shared.config.rpc_port.into(),
            cluster_id: self.shared.cluster_bytes(),
            // A new node reads the log from its beginning, when the cluster may have been open.
            all_seal: committed.format() >= FORMAT_WITH_SEALS
                && committed.contains(self.shared.id)
                && !hears_plain_text,
        };
        within(client.announce(request)).await.map(|_| ())
    }

    /// Takes a new member map from `member`: publishes it, and saves addresses that have changed. If `member`
    /// has the id of another node, the folders were mixed up, and the daemon ends.
    async fn take(&mut self, reply: pb::SelfReply) -> Result<(), String> {
        let us = wire::id_from_bytes("node_id", &reply.node_id).map_err(|e| e.to_string())?;
        let us = NodeId(us);
        if us != self.shared.id {
            self.shared.end(Ending::Failed(format!(
                "member says that this node is {us}, but the folder of raft says {}: the two folders \
                 are of different nodes. Put back the one that belongs here, or remove the whole data \
                 directory to begin as a new node",
                self.shared.id
            )));
            return Err("it is another node's".to_owned());
        }
        let mut next = MemberView {
            first_introducer: reply.first_introducer,
            waits_for: reply.waits_for,
            trouble: reply.trouble,
            strangers: strangers(&reply.strangers),
            ..MemberView::default()
        };
        let heard = reply.strangers.iter().map(|one| one.address.clone());
        *locked(&self.shared.others.strangers) = heard.collect();
        let (mut save, members) = (false, self.shared.core().latest);
        for node in reply.member_map {
            let Some((id, member, address)) = self.member(node) else {
                continue;
            };
            match address {
                Some(address) if id != us => {
                    save |= self.shared.addresses.learn(id, address, &members);
                }
                Some(address) => self.shared.addresses.set_own_ip(address.address.ip()),
                None => {}
            }
            next.nodes.insert(id, member);
        }
        self.view.send_if_modified(|view| {
            let changed = **view != next;
            if changed {
                *view = Arc::new(next);
            }
            changed
        });
        if save {
            self.save().await;
        }
        Ok(())
    }

    /// Reads one node of the map. `None` if the message makes no sense.
    fn member(&self, node: pb::MemberNode) -> Option<(NodeId, Member, Option<Address>)> {
        let id = NodeId(wire::id_from_bytes("node_id", &node.node_id).ok()?);
        let cluster = wire::optional_id_from_bytes("cluster_id", &node.cluster_id).ok()?;
        let ours = id == self.shared.id;
        let (alive, health) = match node.state() {
            _ if ours => (true, "alive"),
            MemberState::Alive => (true, "alive"),
            MemberState::Suspect => (false, "suspect"),
            MemberState::Dead => (false, "dead"),
            MemberState::Left => (false, "left"),
            MemberState::Unspecified => (false, "unknown"),
        };
        let ip = node.ip.parse::<IpAddr>().ok();
        let port = u16::try_from(node.raft_port).ok().filter(|port| *port != 0);
        let port = if ours {
            Some(self.shared.config.rpc_port)
        } else {
            port
        };
        let address = ip.zip(port).map(|(ip, port)| Address {
            address: SocketAddr::new(ip, port),
            name: node.name.clone(),
        });
        let cluster = cluster.map(ClusterId);
        Some((
            id,
            Member {
                alive,
                health,
                announced: node.raft_announced,
                cluster,
            },
            address,
        ))
    }

    async fn save(&self) {
        let shared = self.shared.clone();
        let saved = tokio::task::spawn_blocking(move || shared.addresses.save()).await;
        if let Ok(Err(error)) = saved {
            tracing::warn!("the addresses of the other nodes could not be saved: {error}");
        }
    }
}

/// Reads the addresses and clusters of foreign members, and leaves out those that are not valid.
fn strangers(told: &[pb::Stranger]) -> BTreeMap<IpAddr, ClusterId> {
    let one = |stranger: &pb::Stranger| {
        let address: SocketAddr = stranger.address.parse().ok()?;
        let cluster = wire::id_from_bytes("cluster_id", &stranger.cluster_id).ok()?;
        Some((address.ip().to_canonical(), ClusterId(cluster)))
    };
    told.iter().filter_map(one).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn only_a_member_that_stays_silent_is_an_alarm() {
        let mut view = MemberView::default();
        assert!(!view.member_is_silent(), "it was not asked yet");
        let now = Instant::now();
        view.silent_since = Some(now);
        assert!(!view.member_is_silent(), "it may be starting");
        view.silent_since = Some(now.checked_sub(MEMBER_PATIENCE).unwrap());
        assert!(view.member_is_silent());
    }
}
