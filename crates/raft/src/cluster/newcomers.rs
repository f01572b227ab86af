//! Tells the core which nodes could join.
//!
//! What gossip shows of a node may be late, or a lie. So the leader first asks each new node what is on its disk
//! (rules: bound to a cluster; asked before taken in). Other nodes do not ask, because only a leader changes the
//! configuration.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use raft_core::{ClusterId, Input, MemberHint, NodeId, RoleName};
use tokio::sync::watch;

use crate::cluster::membership::{Member, MemberView};
use crate::limits::{DISCOVER_INTERVAL, MAX_DISCOVERED};
use crate::peers::discover::discover;
use crate::shared::DaemonState;

/// Nodes that gossip shows and the configuration does not name.
#[derive(Default)]
struct Newcomers {
    /// They have said that their disk is empty, or of this cluster.
    answered: BTreeSet<NodeId>,
    /// How often the others were asked in vain.
    attempts: BTreeMap<NodeId, u32>,
}

/// While this node leads, tells the core which other nodes are alive and could be members. Gossip (`view`) shows the candidates, and
/// each new one is first asked what is on its disk. The core hears only of changes. Runs as long as the daemon.
pub async fn run(shared: Arc<DaemonState>, mut view: watch::Receiver<Arc<MemberView>>) {
    let mut core = shared.core.subscribe();
    let mut cluster = shared.cluster.subscribe();
    let mut newcomers = Newcomers::default();
    let mut last_sent = None;
    loop {
        let members = view.borrow_and_update().clone();
        let leads = core.borrow_and_update().role == RoleName::Leader;
        let ours = *cluster.borrow_and_update();
        if leads && let Some(ours) = ours {
            newcomers.note_gossip(&shared, &members, ours);
            newcomers.ask(&shared, ours).await;
            let hints = hints(&shared, &members, ours, &newcomers.answered);
            if last_sent.as_ref() != Some(&hints) {
                last_sent = Some(hints.clone());
                shared.send_to_core(Input::Members(hints)).await;
            }
        } else {
            newcomers = Newcomers::default();
            last_sent = None;
        }
        let ended = tokio::select! {
            changed = view.changed() => changed.is_err(),
            changed = core.changed() => changed.is_err(),
            changed = cluster.changed() => changed.is_err(),
            // Nodes that did not answer are asked again soon.
            () = tokio::time::sleep(DISCOVER_INTERVAL), if !newcomers.attempts.is_empty() => false,
        };
        if ended {
            return;
        }
    }
}

/// Whether the node could join, if what gossip shows of it is true.
fn could_join(member: &Member, ours: ClusterId) -> bool {
    member.alive && member.announced && member.cluster.is_none_or(|theirs| theirs == ours)
}

impl Newcomers {
    /// Notes the nodes that gossip shows now. One that was away is asked again.
    fn note_gossip(&mut self, shared: &DaemonState, view: &MemberView, ours: ClusterId) {
        let configuration = shared.core().latest;
        let is_new =
            |node: &NodeId| !configuration.contains(*node) && !configuration.removed.contains(node);
        let shown = view.nodes.iter().filter(|(node, member)| {
            **node != shared.id && is_new(node) && could_join(member, ours)
        });
        let shown: BTreeSet<NodeId> = shown.map(|(node, _)| *node).collect();
        self.answered.retain(|node| shown.contains(node));
        self.attempts.retain(|node, _| shown.contains(node));
        for node in shown.difference(&self.answered) {
            self.attempts.entry(*node).or_default();
        }
    }

    /// Asks some of the new nodes what is on their disks: first those with the fewest `attempts`, so that nobody waits behind a crowd that
    /// never answers. A node whose disk is empty, or of the cluster `ours`, moves to `answered`.
    async fn ask(&mut self, shared: &DaemonState, ours: ClusterId) {
        let attempts = self.attempts.iter();
        let mut next: Vec<_> = attempts.map(|(node, count)| (*count, *node)).collect();
        next.sort_unstable();
        next.truncate(MAX_DISCOVERED);
        let answers = next.iter().map(|(_, node)| discover(shared, *node));
        let answers = futures_util::future::join_all(answers).await;
        for ((_, node), disk) in next.into_iter().zip(answers) {
            let may_join = |theirs: Option<ClusterId>| theirs.is_none_or(|theirs| theirs == ours);
            if disk.is_some_and(|disk| may_join(disk.cluster)) {
                self.attempts.remove(&node);
                self.answered.insert(node);
            } else if let Some(count) = self.attempts.get_mut(&node) {
                *count = count.saturating_add(1);
            }
        }
    }
}

/// The list of living nodes for the core: members of the cluster `ours`, and new nodes that have `answered` what is on their disks. The
/// core does not hear of other nodes that gossip (`view`) shows, because a stranger can invent thousands of them.
fn hints(
    shared: &DaemonState,
    view: &MemberView,
    ours: ClusterId,
    answered: &BTreeSet<NodeId>,
) -> Vec<MemberHint> {
    let configuration = shared.core().latest;
    let others = view.nodes.iter().filter(|(node, _)| **node != shared.id);
    others
        .filter(|(node, member)| {
            could_join(member, ours) && (configuration.contains(**node) || answered.contains(node))
        })
        .map(|(node, _)| MemberHint {
            node: *node,
            joinable: true,
        })
        .collect()
}
