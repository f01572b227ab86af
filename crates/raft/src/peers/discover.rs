//! Asks another node what is on its disk. Nodes without a cluster also ask this and answer it (rule: bound to a
//! cluster).

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use raft_core::{ClusterId, Ended, NodeId};
use raft_disk::witness::Answer;
use tokio::time::timeout;
use wire::raft::{DiscoverReply, DiscoverRequest};

use crate::convert;
use crate::limits::{CONFIRM_DEADLINE, LOOKUP_DEADLINE, MAX_DISCOVERED, ROUND_TRIP_DEADLINE};
use crate::node::links::connect_to;
use crate::shared::DaemonState;

/// What another node says of its disk and its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiskReport {
    pub node: NodeId,
    /// The cluster whose founding entry is in its log. None: the disk is empty.
    pub cluster: Option<ClusterId>,
    /// A majority of that cluster has just confirmed its leader (rule: to whom a cluster gives way).
    pub is_led: bool,
    /// An entry of a client is committed there.
    pub has_client_entries: bool,
    /// Clusters to which the node belonged, and which have ended (rule: when a cluster may dissolve).
    pub ended: Vec<Ended>,
    /// Clusters whose place its cluster took in a recovery (rule: old nodes after a recovery).
    pub predecessors: Vec<ClusterId>,
    /// A person took the node that asks out of that cluster (rule: an order names one node).
    pub is_taken_out: bool,
    /// Where the node has heard members of other clusters.
    pub strangers: Vec<IpAddr>,
}

/// Asks this node what is on its disk. `None` if it did not answer, or if another node did.
pub async fn discover(shared: &DaemonState, node: NodeId) -> Option<DiskReport> {
    ask(shared, Some(node), &shared.addresses.all_of(node), false)
        .await
        .filter(|disk| disk.node == node)
}

/// Asks the node at that address, which also finds out whether a majority of its cluster follows a leader now.
pub async fn discover_at(shared: &DaemonState, address: SocketAddr) -> Option<DiskReport> {
    ask(shared, None, &[address], true).await
}

/// Asks the node at that address only for what it knows already, so it answers at once.
pub async fn known_at(shared: &DaemonState, address: SocketAddr) -> Option<DiskReport> {
    ask(shared, None, &[address], false).await
}

/// Asks the node at one of these places whether a majority of its cluster follows a leader now (rule: lost memory).
/// Returns its id and its answer. None: no valid answer.
pub async fn is_led(shared: &DaemonState, addresses: &[SocketAddr]) -> Option<(NodeId, Answer)> {
    let disk = ask(shared, None, addresses, true).await?;
    let ended = disk.ended.iter().map(|ended| ended.cluster);
    let answer = Answer {
        cluster_id: disk.cluster,
        is_led: disk.is_led,
        past: disk.predecessors.into_iter().chain(ended).collect(),
        is_taken_out: disk.is_taken_out,
    };
    Some((disk.node, answer))
}

/// Calls `Discover` on the node at one of `addresses`, and returns its report: its id, its cluster and the state of that cluster.
/// Returns `None` after an error, an invalid reply or a timeout.
///
/// With TLS, the certificate must be that of `node` (`None`: any node of the cluster). With `confirm_leader`, the other node first
/// checks that a majority of its cluster follows a leader now.
async fn ask(
    shared: &DaemonState,
    node: Option<NodeId>,
    addresses: &[SocketAddr],
    confirm_leader: bool,
) -> Option<DiskReport> {
    let mut client = connect_to(shared, node, addresses, ROUND_TRIP_DEADLINE)
        .await
        .ok()?;
    let request = DiscoverRequest {
        from: wire::id_bytes(shared.id.0),
        is_led: confirm_leader,
        ..DiscoverRequest::default()
    };
    let deadline = match confirm_leader {
        true => ROUND_TRIP_DEADLINE + CONFIRM_DEADLINE,
        false => ROUND_TRIP_DEADLINE,
    };
    let reply = timeout(deadline, client.discover(request)).await.ok()?;
    // Raises an alarm if the other node wants a certificate, and this one has none.
    shared.note_denial(addresses, reply.as_ref().err());
    let reply = reply.ok()?.into_inner();
    // `told` has this node's own earlier, signed statements about its disk. If the disk holds less now, the daemon ends. So a node
    // can notice lost data before its first vote.
    shared.check_receipts(reply.told.as_ref());
    report_of(&reply)
}

/// Reads the reply. `None`: the id of the node or of its cluster is not valid.
fn report_of(reply: &DiscoverReply) -> Option<DiskReport> {
    let cluster = wire::optional_id_from_bytes("cluster_id", &reply.cluster_id).ok()?;
    let predecessors = reply.predecessors.iter().take(MAX_DISCOVERED);
    let predecessors = predecessors.filter_map(|id| wire::id_from_bytes("predecessors", id).ok());
    Some(DiskReport {
        node: convert::node_id("node_id", &reply.node_id).ok()?,
        cluster: cluster.map(ClusterId),
        is_led: reply.is_led,
        has_client_entries: reply.has_client_entries,
        ended: reply.ended.iter().filter_map(convert::from_ended).collect(),
        is_taken_out: reply.is_taken_out,
        predecessors: predecessors.map(ClusterId).collect(),
        strangers: ips(&reply.strangers).take(MAX_DISCOVERED).collect(),
    })
}

/// The IPs in "ip:port" addresses of gossip. The port of `raft` is not among them.
pub fn ips(addresses: &[String]) -> impl Iterator<Item = IpAddr> {
    let parsed = addresses.iter().filter_map(|text| text.parse().ok());
    parsed.map(|address: SocketAddr| address.ip().to_canonical())
}

/// The present addresses of the introducers, without this node's own.
pub async fn introducers(shared: &DaemonState) -> BTreeSet<SocketAddr> {
    let port = shared.config.rpc_port;
    let names = shared.config.introducer_addresses().into_iter();
    let lookups = names.map(|(host, _)| async move {
        let found = wire::names::look_up(&host, port, LOOKUP_DEADLINE).await;
        found.unwrap_or_default().into_iter().take(MAX_DISCOVERED)
    });
    let found = futures_util::future::join_all(lookups).await;
    let own = shared.addresses.own_ip();
    let found = found.into_iter().flatten();
    found.filter(|address| Some(address.ip()) != own).collect()
}
