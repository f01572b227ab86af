//! Raises an alarm if a firewall stands between this node and a voter.
//!
//! Followers need each other only in an election. Without this check, a closed port between them would show when the leader dies.
//! A node without a cluster checks all nodes, because a closed port keeps it from founding or joining one.

use std::collections::BTreeMap;
use std::io::ErrorKind::{HostUnreachable, NetworkUnreachable, PermissionDenied, TimedOut};
use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::future::join_all;
use raft_core::NodeId;
use tokio::sync::watch;

use crate::cluster::membership::MemberView;
use crate::limits::{FIREWALL_DEADLINE, FIREWALL_INTERVAL, FIREWALL_ROUNDS, MAX_DISCOVERED};
use crate::net::dial;
use crate::shared::DaemonState;

/// Runs as long as the daemon.
pub async fn run(shared: Arc<DaemonState>, view: watch::Receiver<Arc<MemberView>>) {
    // In how many rounds in a row each node was not reached.
    let mut failures = BTreeMap::new();
    loop {
        tokio::time::sleep(FIREWALL_INTERVAL).await;
        let nodes = nodes_to_reach(&shared, &view.borrow());
        let results = join_all(nodes.iter().map(|node| is_blocked(&shared, *node))).await;
        let before = std::mem::take(&mut failures);
        for (node, _) in nodes.into_iter().zip(results).filter(|(_, is)| *is) {
            let rounds = before.get(&node).unwrap_or(&0) + 1;
            failures.insert(node, FIREWALL_ROUNDS.min(rounds));
        }
        let lasting = failures.iter().filter(|(_, it)| **it == FIREWALL_ROUNDS);
        let nodes = lasting.map(|(node, _)| shared.reference(*node));
        let names = Vec::from_iter(nodes.map(|it| format!("{} at {}", it.name, it.address)));
        let sentence = (!names.is_empty()).then(|| {
            format!(
                "{} cannot connect to {} by TCP, although gossip arrives: open that port between all nodes. If it is open, \
                 `raft` hangs there",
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

/// Whether the network blocks connections to a node. A refusal does not count: it can come from a firewall, but mostly the daemon of
/// that node is away.
async fn is_blocked(shared: &DaemonState, node: NodeId) -> bool {
    let addresses = shared.addresses.all_of(node);
    let is_blocked = |address: SocketAddr| async move {
        let dialed = dial(address, shared.config.bind_ip, FIREWALL_DEADLINE).await;
        let kinds = [
            TimedOut,
            HostUnreachable,
            NetworkUnreachable,
            PermissionDenied,
        ];
        dialed.is_err_and(|error| kinds.contains(&error.kind()))
    };
    let results = join_all(addresses.into_iter().map(is_blocked)).await;
    !results.is_empty() && !results.contains(&false)
}
