//! Tells the core which nodes could join.
//!
//! What gossip shows of a node may be late, or a lie. So the leader first asks each new node what is on its disk
//! (rules: bound to a cluster; asked before taken in). Other nodes do not ask, because only a leader changes the
//! configuration.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use raft_core::{ClusterId, Input, MemberHint, NodeId, RoleName};
use tokio::{sync::watch, time::Instant};

use crate::cluster::membership::{Member, MemberView};
use crate::limits::{DISCOVER_INTERVAL, MAX_DISCOVERED, NEWCOMER_PATIENCE};
use crate::peers::discover::discover;
use crate::shared::DaemonState;

/// Nodes that gossip shows and the configuration does not name.
#[derive(Default)]
struct Newcomers {
    /// They have said that their disk is empty, or of this cluster.
    confirmed: BTreeSet<NodeId>,
    /// How often the others were asked in vain.
    unconfirmed: BTreeMap<NodeId, u32>,
    /// For each new node that does not answer: since when.
    silent_since: BTreeMap<NodeId, Instant>,
}

/// Background task. While this node leads, it sends the Raft core `hints`: the live nodes that are members or could be added. Gossip
/// (`view`) shows the candidates. Gossip may be late or forged, so each new node is first asked directly whether its disk is empty or
/// belongs to this cluster. Hints are sent only when they have changed.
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
            let hints = hints(&shared, &members, ours, &newcomers.confirmed);
            if last_sent.as_ref() != Some(&hints) {
                last_sent = Some(hints.clone());
                shared.send_to_core(Input::Members(hints)).await;
            }
        } else {
            // The answers may be out of date when this node leads again, so it starts afresh then.
            newcomers = Newcomers::default();
            last_sent = None;
        }
        shared.alarm("newcomer", newcomers.alarm(&shared));
        let ended = tokio::select! {
            changed = view.changed() => changed.is_err(),
            changed = core.changed() => changed.is_err(),
            changed = cluster.changed() => changed.is_err(),
            // Nodes that did not answer are asked again soon.
            () = tokio::time::sleep(DISCOVER_INTERVAL), if !newcomers.unconfirmed.is_empty() => false,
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
        self.confirmed.retain(|node| shown.contains(node));
        self.unconfirmed.retain(|node, _| shown.contains(node));
        // A node with a wrong address keeps changing between alive and suspect. That must not restart the wait for its alarm.
        self.silent_since
            .retain(|node, _| shown.contains(node) || view.health(*node) == "suspect");
        for node in shown.difference(&self.confirmed) {
            self.unconfirmed.entry(*node).or_default();
        }
    }

    /// On the leader: asks a limited number of the nodes that want to join which cluster their disks belong to. A node whose disk is
    /// empty (`None`), or of the cluster `ours`, moves from `unconfirmed` to `confirmed`, and may then be added. For any other node,
    /// its count of failed attempts rises. Nodes with the lowest counts are asked first, so that many dead nodes cannot starve a good
    /// one.
    async fn ask(&mut self, shared: &DaemonState, ours: ClusterId) {
        let unconfirmed = self.unconfirmed.iter();
        let mut to_ask: Vec<_> = unconfirmed.map(|(node, count)| (*count, *node)).collect();
        to_ask.sort_unstable();
        to_ask.truncate(MAX_DISCOVERED);
        let answers = to_ask.iter().map(|(_, node)| discover(shared, *node));
        let answers = futures_util::future::join_all(answers).await;
        for ((_, node), answer) in to_ask.into_iter().zip(answers) {
            if answer.is_some() {
                self.silent_since.remove(&node);
            } else {
                self.silent_since.entry(node).or_insert_with(Instant::now);
            }
            let may_join = |theirs: Option<ClusterId>| theirs.is_none_or(|theirs| theirs == ours);
            if answer.is_some_and(|answer| may_join(answer.cluster)) {
                self.unconfirmed.remove(&node);
                self.confirmed.insert(node);
            } else if let Some(count) = self.unconfirmed.get_mut(&node) {
                *count = count.saturating_add(1);
            }
        }
    }

    /// Names the node that has been silent for longest. Without this alarm, the cluster would look healthy with too few voters.
    fn alarm(&self, shared: &DaemonState) -> Option<String> {
        let (node, since) = self.silent_since.iter().min_by_key(|(_, since)| **since)?;
        let node = shared.reference(*node);
        (since.elapsed() >= NEWCOMER_PATIENCE).then(|| {
            format!(
                "{} cannot join, because the leader gets no answer from it at {}: open that port, or read its log. Behind NAT, set \
                 its AdvertiseIp, and forward each port to the same number",
                node.name, node.address
            )
        })
    }
}

/// The live nodes that the leader's Raft core may keep or add as members: nodes in the configuration, and new nodes that have
/// `confirmed` directly that their disk is empty or of the cluster `ours`. Other nodes in gossip (`view`) are left out, because an
/// attacker can invent thousands of them. `could_join`: the node is alive, its Raft daemon is known, and it is not in another cluster.
fn hints(
    shared: &DaemonState,
    view: &MemberView,
    ours: ClusterId,
    confirmed: &BTreeSet<NodeId>,
) -> Vec<MemberHint> {
    let configuration = shared.core().latest;
    let others = view.nodes.iter().filter(|(node, _)| **node != shared.id);
    others
        .filter(|(node, member)| {
            could_join(member, ours) && (configuration.contains(**node) || confirmed.contains(node))
        })
        .map(|(node, _)| MemberHint {
            node: *node,
            // Nodes that cannot join were left out above.
            joinable: true,
        })
        .collect()
}
