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
use raft_disk::KEEP_FILES;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tonic::transport::Channel;
use wire::causes::root_cause;
use wire::member::membership_client::MembershipClient;
use wire::member::{self as pb, MemberState};

use crate::convert;
use crate::limits::{
    ADDRESSES_SAVE_PAUSE, CONNECT_DEADLINE, MAX_MESSAGE_BYTES, MEMBER_DEADLINE, MEMBER_PATIENCE,
    MEMBER_PAUSE_MAX, MEMBER_PAUSE_MIN, MEMBER_REMINDER,
};
use crate::locked;
use crate::say;
use crate::shared::addresses::Address;
use crate::shared::{DaemonState, Ending};
use crate::{net, node::news};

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
    /// If a setting or a missing route separates this node from others, a sentence that says so. Otherwise empty.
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
        self.nodes.get(&node).map_or("unknown", |it| it.health)
    }
}

/// Where `member` listens.
fn addresses(config: &Config) -> Vec<SocketAddr> {
    wire::own_places(config.bind_ip, config.member_rpc_port)
}

async fn connect(config: &Config) -> Result<MembershipClient<Channel>, String> {
    let stream = net::dial_any(&addresses(config), config.bind_ip, CONNECT_DEADLINE).await;
    let channel = net::channel(stream.map_err(|error| error.to_string())?).await;
    let channel = channel.map_err(|error| root_cause(&error))?;
    Ok(MembershipClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES))
}

async fn within<T>(
    call: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
) -> Result<T, String> {
    net::reply_within(MEMBER_DEADLINE, call, "no answer in time").await
}

/// Waits before the next attempt to reach `member`, and doubles the `pause` for the one after that.
async fn back_off(pause: &mut Duration) {
    tokio::time::sleep(*pause).await;
    *pause = (*pause * 2).min(MEMBER_PAUSE_MAX);
}

/// Asks `member`, the gossip daemon on this machine, for this node's id, and retries until it answers. `retired` is an id that this
/// node has given up. If `member` still answers with that id, it has not restarted with a new one yet, so this keeps waiting.
pub async fn ask_own_id(config: &Config, retired: Option<NodeId>) -> NodeId {
    let mut pause = MEMBER_PAUSE_MIN;
    let mut logged_at: Option<Instant> = None;
    loop {
        let asked = async {
            let mut client = connect(config).await?;
            let reply = within(client.self_(pb::SelfRequest {})).await?;
            convert::node_id("node_id", &reply.node_id).map_err(|error| error.to_string())
        };
        let reason = match asked.await {
            Ok(id) if Some(id) == retired => format!("it still has the retired id {id}"),
            Ok(id) => return id,
            Err(reason) => reason,
        };
        if logged_at.is_none_or(|at| at.elapsed() >= MEMBER_REMINDER) {
            logged_at = Some(Instant::now());
            let address = net::listed(&addresses(config));
            say!(
                info,
                "SELF",
                "waiting for member at {address} to give this node its id: {reason}"
            );
        }
        back_off(&mut pause).await;
    }
}

/// Whether `member`, the gossip daemon on this machine, says within `patience` that this node is the first of the introducers (seed
/// nodes from the configuration). Only that node may found a cluster. `member` says no until it has resolved their host names, so this
/// waits for a yes, and the timeout means no. `within` puts a timeout on one call.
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
    let mut pause = MEMBER_PAUSE_MIN;
    let asked = async {
        while let Err(reason) = says_so().await {
            tracing::debug!("member does not say whether this node may found: {reason}");
            back_off(&mut pause).await;
        }
    };
    tokio::time::timeout(patience, asked).await.is_ok()
}

/// Background task that keeps `view` and the address book up to date with what `member`, the gossip daemon on this machine, knows of
/// all nodes.
pub async fn run(shared: Arc<DaemonState>, view: watch::Sender<Arc<MemberView>>) {
    let subscriber = Subscriber {
        shared,
        view,
        book_changed: Notify::new(),
    };
    // The view must not wait for the disk.
    tokio::join!(stay_connected(&subscriber), subscriber.save_addresses());
}

/// When the connection to `member` fails, records in the view since when it is down (`silent_since`), and reconnects with exponential
/// backoff.
async fn stay_connected(subscriber: &Subscriber) {
    let mut pause = MEMBER_PAUSE_MIN;
    loop {
        let began = Instant::now();
        // `follow` returns only when the connection fails.
        let Err(reason) = subscriber.follow().await;
        let view = &subscriber.view;
        // Warn only at the first failure of an outage. The next update from `member` clears `silent_since`.
        if view.borrow().silent_since.is_none() {
            let address = net::listed(&addresses(&subscriber.shared.config));
            say!(warn, "CONNERROR", "member at {address}: {reason}");
            view.send_modify(|view| Arc::make_mut(view).silent_since = Some(Instant::now()));
        }
        // The connection has lasted for a while, so reset the backoff.
        if began.elapsed() > MEMBER_PAUSE_MAX {
            pause = MEMBER_PAUSE_MIN;
        }
        back_off(&mut pause).await;
    }
}

struct Subscriber {
    shared: Arc<DaemonState>,
    view: watch::Sender<Arc<MemberView>>,
    /// Wakes [`Subscriber::save_addresses`].
    book_changed: Notify,
}

impl Subscriber {
    /// Connects to `member`, the gossip daemon on this machine, and applies each update of its list of nodes until the connection
    /// fails. Returns only the reason of that failure.
    ///
    /// In the other direction, `announce` tells `member` this daemon's port, its cluster id, the expelled nodes, and whether all gossip
    /// must be encrypted. That depends on `cluster`, on the Raft state (`core`), and on whether `plain_text` is accepted. So it is
    /// repeated when one of them changes.
    async fn follow(&self) -> Result<std::convert::Infallible, String> {
        let mut client = connect(&self.shared.config).await?;
        let mut cluster = self.shared.cluster.subscribe();
        let mut core = self.shared.core.subscribe();
        let mut plain_text = self.shared.hears_plain_text.subscribe();
        // The next line announces the current value.
        cluster.mark_unchanged();
        self.announce(&mut client).await?;
        let mut changes = within(client.watch(pb::WatchRequest {})).await?;
        loop {
            let own_change = async {
                tokio::select! {
                    changed = cluster.changed() => changed,
                    changed = core.changed() => changed,
                    changed = plain_text.changed() => changed,
                }
            };
            tokio::select! {
                change = changes.message() => match change {
                    Ok(Some(reply)) => self.update(reply).await?,
                    Ok(None) => return Err("it ended the stream".to_owned()),
                    Err(status) => return Err(net::status_line(&status)),
                },
                changed = own_change => {
                    changed.map_err(|error| error.to_string())?;
                    self.announce(&mut client).await?;
                    self.update_address_book();
                }
            }
        }
    }

    /// Tells `member` what it must know of this daemon and its cluster.
    async fn announce(&self, client: &mut MembershipClient<Channel>) -> Result<(), String> {
        let committed = self.shared.core().committed;
        let hears_plain_text = *self.shared.hears_plain_text.borrow();
        // A node that has just started does not know yet what is committed.
        let latest = self.shared.core().latest;
        let expelled = latest.taken_out();
        let request = pb::AnnounceRequest {
            raft_port: self.shared.config.rpc_port.into(),
            cluster_id: self.shared.cluster_bytes(),
            // A new node reads the log from its beginning, when the cluster may have been open.
            all_seal: committed.format() >= FORMAT_WITH_SEALS
                && committed.contains(self.shared.id)
                && !hears_plain_text
                && !self.shared.is_switching(),
            expelled: expelled.map(|node| wire::id_bytes(node.0)).collect(),
        };
        within(client.announce(request)).await.map(|_| ())
    }

    /// Applies an update from `member`, the gossip daemon on this machine: publishes its list of nodes as the new view, and saves
    /// changed addresses to disk. If `member` reports another node id than this daemon has, the data folders of two nodes were mixed
    /// up, and this daemon ends.
    async fn update(&self, reply: pb::SelfReply) -> Result<(), String> {
        let reported_id =
            convert::node_id("node_id", &reply.node_id).map_err(|error| error.to_string())?;
        if reported_id != self.shared.id {
            self.shared.end(Ending::Failed(format!(
                "member says that this node is {reported_id}, but the folder of raft says {}: the two folders \
                 are of different nodes. Put back the one that belongs here, or remove the whole data \
                 directory to begin as a new node. {KEEP_FILES}",
                self.shared.id
            )));
            return Err("it is another node's".to_owned());
        }
        let mut new_view = MemberView {
            first_introducer: reply.first_introducer,
            waits_for: reply.waits_for,
            trouble: reply.trouble,
            strangers: strangers(&reply.strangers),
            ..MemberView::default()
        };
        // "Strangers" are nodes of other clusters whose gossip `member` has heard. Their addresses are kept to tell peers that ask.
        let heard = reply.strangers.iter().map(|one| one.address.clone());
        *locked(&self.shared.others.strangers) = heard.collect();
        let members = self.shared.core().latest;
        for node in reply.member_map {
            let Some((id, member, address)) = self.read_node(node) else {
                continue;
            };
            match address {
                Some(address) if id != reported_id => {
                    self.shared.addresses.learn(id, address, &members);
                }
                Some(address) => self.shared.addresses.set_own(id, address),
                None => {}
            }
            let was_there = ["alive", "suspect"].contains(&self.view.borrow().health(id));
            // All nodes notice that a member is gone. The leader tells people, or without a leader everybody.
            let tells = self.shared.leader().is_none_or(|it| it == reported_id);
            if tells && was_there && members.contains(id) {
                news::report_health(&self.shared, id, member.health);
            }
            new_view.nodes.insert(id, member);
        }
        let nodes = new_view.nodes.keys().copied();
        let alive = nodes.filter(|node| new_view.health(*node) == "alive");
        self.shared.addresses.set_alive(alive.collect());
        self.view.send_if_modified(|view| {
            let changed = **view != new_view;
            if changed {
                *view = Arc::new(new_view);
            }
            changed
        });
        self.update_address_book();
        Ok(())
    }

    /// Converts one node of the gossip daemon's list: its id, its state, and the address of its Raft daemon if gossip knows that. This
    /// node itself always counts as alive. `None` if the node id or the cluster id is malformed.
    fn read_node(&self, node: pb::MemberNode) -> Option<(NodeId, Member, Option<Address>)> {
        let id = convert::node_id("node_id", &node.node_id).ok()?;
        let cluster = wire::optional_id_from_bytes("cluster_id", &node.cluster_id).ok()?;
        let is_this_node = id == self.shared.id;
        let (alive, health) = match node.state() {
            _ if is_this_node => (true, "alive"),
            MemberState::Alive => (true, "alive"),
            MemberState::Suspect => (false, "suspect"),
            MemberState::Dead => (false, "dead"),
            MemberState::Left => (false, "left"),
            MemberState::Unspecified => (false, "unknown"),
        };
        let member = Member {
            alive,
            health,
            // Whether the node's Raft daemon has reported to gossip. Until then its port is 0.
            announced: node.raft_announced,
            cluster: cluster.map(ClusterId),
        };
        let port = match is_this_node {
            true => Some(self.shared.config.rpc_port),
            false => u16::try_from(node.raft_port).ok().filter(|port| *port != 0),
        };
        let ip = node.ip.parse::<IpAddr>().ok();
        let address = ip.zip(port).map(|(ip, port)| Address {
            address: SocketAddr::new(ip, port),
            name: node.name,
        });
        Some((id, member, address))
    }

    /// Marks the expelled nodes in the address book, and has the book saved if it has changed.
    fn update_address_book(&self) {
        let book = &self.shared.addresses;
        book.mark_expelled(&self.shared.core().latest);
        if book.must_save() {
            self.book_changed.notify_one();
        }
    }

    /// Saves the address book after each change. Never returns.
    async fn save_addresses(&self) {
        loop {
            let _ = tokio::time::timeout(ADDRESSES_SAVE_PAUSE, self.book_changed.notified()).await;
            if !self.shared.addresses.must_save() {
                continue;
            }
            let shared = self.shared.clone();
            let saved = wire::task::spawn_blocking(move || shared.addresses.save()).await;
            if let Ok(Err(error)) = saved {
                tracing::warn!("the addresses of the other nodes could not be saved: {error}");
            }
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
