//! Raises an alarm if a firewall stands between this node and a voter.
//!
//! Followers need each other only in an election. Without this check, a closed port between them would show when the leader dies.
//! A node without a cluster checks all nodes, because a closed port keeps it from founding or joining one.

use std::collections::BTreeMap;
use std::io::ErrorKind::{HostUnreachable, NetworkUnreachable, PermissionDenied, TimedOut};
use std::sync::Arc;

use futures_util::future::join_all;
use raft_core::NodeId;
use tokio::sync::watch;

use crate::cluster::membership::MemberView;
use crate::limits::{CONNECT_DEADLINE, FIREWALL_INTERVAL, FIREWALL_ROUNDS, MAX_DISCOVERED};
use crate::net::dial_any;
use crate::shared::DaemonState;

/// Runs as long as the daemon.
pub async fn run(shared: Arc<DaemonState>, view: watch::Receiver<Arc<MemberView>>) {
    // In how many rounds in a row each node was not reached.
    let mut failures = BTreeMap::new();
    loop {
        tokio::time::sleep(FIREWALL_INTERVAL).await;
        let nodes = nodes_to_reach(&shared, &view.borrow());
        let results = join_all(nodes.iter().map(|node| is_blocked(&shared, *node))).await;
        let blocked = nodes.into_iter().zip(results).filter(|(_, is)| *is);
        let count = |(node, _)| {
            (
                node,
                failures
                    .get(&node)
                    .map_or(1, |it| FIREWALL_ROUNDS.min(it + 1)),
            )
        };
        failures = blocked.map(count).collect();
        let lasting = failures.iter().filter(|(_, it)| **it == FIREWALL_ROUNDS);
        let nodes = lasting.map(|(node, _)| shared.reference(*node));
        let names = Vec::from_iter(nodes.map(|it| format!("{} at {}", it.name, it.address)));
        let sentence = (!names.is_empty()).then(|| {
            format!(
                "{} cannot connect to {}, although gossip hears of it: open that TCP port between all nodes. Otherwise an election \
                 may fail",
                shared.config.name,
                names.join(", ")
            )
        });
        shared.alarm("firewall", sentence);
    }
}

/// The other nodes that this one must be able to reach, if gossip says that they live.
fn nodes_to_reach(shared: &DaemonState, view: &MemberView) -> Vec<NodeId> {
    let members = shared.core().latest;
    let is_needed = |node: NodeId| {
        members.voters.is_empty() || members.is_voter(shared.id) && members.is_voter(node)
    };
    let is_current = view.silent_since.is_none();
    let living = view
        .nodes
        .iter()
        .filter(|(_, it)| is_current && it.alive && it.announced);
    let others = living
        .map(|(node, _)| *node)
        .filter(|it| *it != shared.id && is_needed(*it));
    others.take(MAX_DISCOVERED).collect()
}

/// Whether the network keeps a connection from a node. If its machine refuses one, only its daemon is away.
async fn is_blocked(shared: &DaemonState, node: NodeId) -> bool {
    let addresses = shared.addresses.all_of(node);
    let dialed = dial_any(&addresses, shared.config.bind_ip, CONNECT_DEADLINE).await;
    dialed.is_err_and(|error| {
        matches!(
            error.kind(),
            TimedOut | HostUnreachable | NetworkUnreachable | PermissionDenied
        )
    })
}
