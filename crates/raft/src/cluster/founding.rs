//! How a node without a cluster founds or joins one (rules: founding clusters).
//!
//! `raft-client secure init` orders a node to found a secure cluster ([`FIRST_FILE`]). It needs no second node, because the others
//! get their certificates only when there is a cluster. A node that has joined with a token, or is to join so, founds none.
//!
//! Any other node with an empty disk founds a cluster only if it is the first of its introducers, another node has answered
//! that its disk is empty, too, and nobody has named an existing cluster for `DiscoveryWindow` since then. With
//! `FoundAlone` it founds one at once, for use as a single node, unless it was in a cluster before. All other nodes
//! wait: the leader of a cluster finds empty nodes by gossip, and takes them in.
//!
//! When this process has heard of a cluster, it never founds one, because the nodes of that cluster may be away for a
//! long time. Two clusters are still possible, if all nodes of the first one are silent during the whole window.
//! [`crate::cluster::other_clusters`] handles that.

use std::sync::Arc;
use std::time::Duration;

use config::Config;
use futures_util::future::join_all;
use raft_core::{ClusterId, Input, NodeId, most};
use raft_disk::retired::RETIRED_FILE;
use raft_node::entries::KNOCK_INTERVAL;
use tokio::sync::watch;
use tokio::time::Instant;
use wire::tls::newcomers::{FIRST_FILE, NODE_FILE};

use crate::cluster::membership::{self, MemberView};
use crate::limits::{
    BRIEF_ALARM, DISCOVER_INTERVAL, MAX_DISCOVERED, RESTORE_PATIENCE, UNANNOUNCED_WINDOWS,
};
use crate::locked;
use crate::peers::discover::{discover, introducers, known_at};
use crate::say;
use crate::shared::{DaemonState, Ending};

/// What a node without a cluster knows. Times count from its start.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FoundingFacts {
    /// Its configuration makes it an introducer: one of the nodes at which others look for the cluster.
    is_introducer: bool,
    /// `FoundAlone`: it is meant to be a cluster by itself.
    may_found_alone: bool,
    /// `DiscoveryWindow`: for so long it listens for an existing cluster.
    window: Duration,
    is_first_introducer: bool,
    /// When another node first said that its disk is empty, too.
    empty_node_seen_at: Option<Duration>,
    /// A living node has not said yet what is on its disk.
    has_silent_node: bool,
    /// Its last cluster dissolved in favour of another one, or goes on without its old id.
    had_cluster: bool,
    heard_cluster: Option<ClusterId>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FoundingStep {
    /// Wait, for this reason.
    Wait(&'static str),
    /// Wait until the leader of a cluster takes this node in.
    Joining,
    Found {
        /// For use as a single node.
        alone: bool,
    },
}

impl FoundingFacts {
    /// What a node with an empty disk knows at its start.
    pub fn new(is_introducer: bool, may_found_alone: bool, window: Duration) -> FoundingFacts {
        FoundingFacts {
            is_introducer,
            may_found_alone,
            window,
            ..FoundingFacts::default()
        }
    }

    /// `member` says whether this node is the first of its introducers (rule: only the first introducer founds), and
    /// whether there is a living node that has not said what is on its disk.
    pub fn see_members(&mut self, first_introducer: bool, unannounced: bool) {
        self.is_first_introducer = first_introducer;
        self.has_silent_node = unannounced;
    }

    /// This node belonged to a cluster before. So it waits a while for that one, or for the one that has replaced it, even if
    /// it could found a cluster.
    pub fn see_earlier_cluster(&mut self) {
        self.had_cluster = true;
    }

    /// Another node answered that its disk is empty.
    pub fn see_empty(&mut self, now: Duration) {
        self.empty_node_seen_at.get_or_insert(now);
    }

    /// A node, or a gossip message, named an existing cluster.
    pub fn see_cluster(&mut self, cluster: ClusterId) {
        self.heard_cluster.get_or_insert(cluster);
    }

    /// Decides what a node without a cluster does, `now` after its start: found a cluster, or wait. Two clusters must not arise. So
    /// only the first of the introducers (seed nodes from the configuration) founds one, and only after it has seen a second node with
    /// an empty disk, and then heard of no cluster for a whole `window`. `Joining` means to wait until a leader adds this node.
    pub fn decide(&self, now: Duration) -> FoundingStep {
        if self.heard_cluster.is_some() {
            return FoundingStep::Joining;
        }
        let longest_wait = self.window * UNANNOUNCED_WINDOWS;
        // Give the earlier cluster, or the one that has replaced it, time to show up.
        if self.had_cluster && now < longest_wait {
            return FoundingStep::Wait(
                "this node was in a cluster before: waiting for that one, or for the one that it gave way to",
            );
        }
        // The node is configured to be a single-node cluster.
        if self.may_found_alone {
            return FoundingStep::Found { alone: true };
        }
        if !self.is_introducer {
            return FoundingStep::Joining;
        }
        if !self.is_first_introducer {
            return FoundingStep::Wait(
                "only the first introducer of the list may found a cluster. \
                 If this machine has the first address of the list, set AdvertiseIp to that address",
            );
        }
        let Some(seen_at) = self.empty_node_seen_at else {
            return FoundingStep::Wait(
                "waiting for a second empty node before a cluster is founded",
            );
        };
        let since = now.saturating_sub(seen_at);
        if since < self.window {
            return FoundingStep::Wait("listening for a cluster before one is founded");
        }
        // Gossip shows a live node whose Raft daemon has not reported yet. Its disk may hold a cluster.
        if self.has_silent_node && since < longest_wait {
            return FoundingStep::Wait("waiting for a node that has not said what is on its disk");
        }
        FoundingStep::Found { alone: false }
    }

    /// Whether the answers of other nodes can still change the decision.
    pub fn asks(&self) -> bool {
        self.is_introducer && self.is_first_introducer && self.heard_cluster.is_none()
    }
}

/// Runs while this node has no cluster. Collects `facts` from gossip (`view`) and from the other nodes, and lets
/// [`FoundingFacts::decide`] whether to found a cluster or to wait. Returns when the node belongs to a cluster. Ends the daemon if an
/// operator removes the node while it waits to join.
pub async fn run(shared: Arc<DaemonState>, mut view: watch::Receiver<Arc<MemberView>>) {
    // With this file, `raft-client secure init` tells this node to found a cluster.
    let is_told_to_found = shared.config.data_dir.join(FIRST_FILE).exists();
    let mut facts = facts_at_start(&shared, is_told_to_found);
    let began = Instant::now();
    let mut cluster = shared.cluster.subscribe();
    let mut has_founded = false;
    // A reason for waiting is shown in `status`, and logged if it is new.
    let mut logged = String::new();
    // While gossip finds nobody, this future calls the seed nodes directly, so that an alarm can say why they refuse this node. It
    // ends only when `view` is closed.
    let asks_introducers = ask_introducers(&shared, view.clone());
    tokio::pin!(asks_introducers);
    while cluster.borrow().is_none() {
        let members = view.borrow_and_update().clone();
        note_gossip(&mut facts, shared.id, &members, is_told_to_found);
        // `asks`: this node is the one that may found a cluster, and has not heard of an existing one.
        if facts.asks() && !has_founded {
            ask_about_disks(&mut facts, &shared, &members, began).await;
            // The answers may have taken long, and gossip may have named a cluster meanwhile.
            note_clusters(&mut facts, shared.id, &view.borrow(), is_told_to_found);
        }
        let step = facts.decide(began.elapsed());
        match step {
            FoundingStep::Found { alone } if !has_founded => {
                has_founded = true;
                let cluster_id = ClusterId(rand::random());
                say!(info, "SELF", "founding cluster {cluster_id}");
                let found = Input::Found { cluster_id, alone };
                shared.send_to_core(found).await;
            }
            // The core was told already. Wait until `cluster` changes.
            FoundingStep::Found { .. } => {}
            FoundingStep::Joining => {
                show_waiting(&shared, "joining", "waiting to be taken in", &mut logged)
            }
            FoundingStep::Wait(why) => show_waiting(&shared, "lobby", why, &mut logged),
        }
        // Whether to poll: new answers may change the decision, and so may time alone, if a single node waits for the cluster that has
        // replaced its previous one (`had_cluster`).
        let must_poll = facts.asks() || (facts.may_found_alone && facts.had_cluster);
        // `is_taken_out` sleeps before it asks the other nodes, so this is no busy loop.
        let removed_by_operator = async { while !is_taken_out(&shared, &members).await {} };
        tokio::select! {
            _ = cluster.changed() => {}
            () = removed_by_operator, if step == FoundingStep::Joining => {
                let sentence = format!("a person took node {} out of the cluster", shared.id);
                return shared.end(Ending::TakenOut(sentence));
            }
            changed = view.changed() => {
                if changed.is_err() {
                    return;
                }
            }
            () = &mut asks_introducers => return,
            () = tokio::time::sleep(DISCOVER_INTERVAL), if must_poll && !has_founded => {}
        }
    }
    // `status` no longer shows a reason for waiting.
    locked(&shared.founding).clear();
}

/// Collects, from the configuration and the data directory, the facts by which a node without a cluster decides whether to found one.
/// `is_told_to_found`: an operator has told this node to found a cluster with TLS (`raft-client secure init`).
fn facts_at_start(shared: &DaemonState, is_told_to_found: bool) -> FoundingFacts {
    let config = &shared.config;
    // A join token or a certificate shows that the node is meant for an existing cluster.
    let is_to_join =
        !config.join_token.is_empty() || config::may_exist(&config.data_dir.join(NODE_FILE));
    // Only an introducer (a seed node) may found a cluster, or a node that is configured to run alone.
    let is_introducer = is_told_to_found || (!is_to_join && config.introducer);
    let may_found_alone = config.found_alone && (is_told_to_found || !is_to_join);
    let mut facts = FoundingFacts::new(is_introducer, may_found_alone, config.discovery_window);
    if is_told_to_found {
        // A founder normally waits until it has seen a second node with an empty disk. Pretend that it saw one at its start (time
        // zero). Otherwise it would wait for ever: the others cannot talk to it without certificates, which only a cluster gives.
        facts.see_empty(Duration::ZERO);
    }
    // An earlier cluster of this node dissolved itself in favour of another cluster. The node then first waits for that one.
    // So does a node that has given up its id: it may have begun alone, and its cluster has grown since.
    let had_other_id = config.found_alone && config::may_exist(&config.data_dir.join(RETIRED_FILE));
    if had_other_id || !locked(&shared.others.ended).is_empty() {
        facts.see_earlier_cluster();
    }
    facts
}

/// While no other `member` answers, asks the `raft` of each introducer. If it refuses this node, an alarm says why. Gossip
/// cannot say it: that of a secure cluster is sealed, and heard only by nodes with the same authority.
async fn ask_introducers(shared: &DaemonState, mut view: watch::Receiver<Arc<MemberView>>) {
    let waits = |view: &Arc<MemberView>| !view.waits_for.is_empty();
    while view.wait_for(waits).await.is_ok() {
        let introducers = introducers(shared).await.into_iter();
        join_all(introducers.map(|address| known_at(shared, address))).await;
        // The alarm lasts until the next answer.
        tokio::time::sleep(BRIEF_ALARM / 2).await;
    }
}

/// Whether this node may begin a cluster with the snapshot at `path` (rule: skipped entry). Every node that may found a
/// cluster may do this. It does not wait for a second node, because the person who put the file there wants the cluster
/// to begin.
pub async fn may_restore(config: &Config, path: &str) -> anyhow::Result<()> {
    let allowed = config.found_alone
        || (config.introducer && membership::is_first_introducer(config, RESTORE_PATIENCE).await);
    if allowed {
        return Ok(());
    }
    anyhow::bail!(
        "{path} waits to be restored, and only the first introducer, or a node with FoundAlone, may begin \
         a cluster: put it into that node's data directory, or remove it and this node waits to be taken in"
    )
}

/// Whether a person has taken this node out before it was taken in (rule: an order names one node). Nobody else would
/// tell it, and it would wait for ever. Most nodes that answer must say so (rule: word of one peer).
async fn is_taken_out(shared: &DaemonState, view: &MemberView) -> bool {
    tokio::time::sleep(KNOCK_INTERVAL).await;
    let others = view.nodes.iter().filter(|(node, _)| **node != shared.id);
    let holders = others.filter(|(_, member)| member.alive && member.cluster.is_some());
    let asked = holders
        .take(MAX_DISCOVERED)
        .map(|(node, _)| discover(shared, *node));
    let answers = join_all(asked).await;
    let answers: Vec<_> = answers.into_iter().flatten().collect();
    most(&answers, |disk| disk.is_taken_out)
}

/// Shows in `status` what this node waits for, and logs it if it differs from what was `logged` last.
fn show_waiting(shared: &DaemonState, standing: &str, why: &str, logged: &mut String) {
    *locked(&shared.founding) = format!("{standing}: {why}");
    if logged != why {
        say!(info, "SELF", "{standing}: {why}");
        *logged = why.to_owned();
    }
}

fn note_gossip(facts: &mut FoundingFacts, own: NodeId, view: &MemberView, is_told_to_found: bool) {
    let mut others = view.nodes.iter().filter(|(node, _)| **node != own);
    facts.see_members(
        view.first_introducer || is_told_to_found,
        others.any(|(_, member)| member.alive && !member.announced),
    );
    note_clusters(facts, own, view, is_told_to_found);
}

fn note_clusters(
    facts: &mut FoundingFacts,
    own: NodeId,
    view: &MemberView,
    is_told_to_found: bool,
) {
    // A node without a cluster believes gossip in plain text, so anybody could stop the founding that a person has ordered. What
    // other nodes answer still counts, because they show certificates of the same authority.
    if !is_told_to_found {
        let others = view.nodes.iter().filter(|(node, _)| **node != own);
        for cluster in others.filter_map(|(_, member)| member.cluster) {
            facts.see_cluster(cluster);
        }
    }
}

/// Before this node founds a cluster: asks the other live nodes whether their disks hold a cluster or are empty, and records the
/// answers in `facts`. Only nodes whose Raft daemon has `announced` itself in gossip (`view`) can be asked. Times in `facts` count
/// from `began`.
async fn ask_about_disks(
    facts: &mut FoundingFacts,
    shared: &DaemonState,
    view: &MemberView,
    began: Instant,
) {
    let asked = view
        .nodes
        .iter()
        .filter(|(node, member)| **node != shared.id && member.alive && member.announced)
        .take(MAX_DISCOVERED)
        .map(|(node, _)| discover(shared, *node));
    for answer in join_all(asked).await.into_iter().flatten() {
        match answer.cluster {
            Some(cluster) => facts.see_cluster(cluster),
            None => facts.see_empty(began.elapsed()),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::assert_matches;

    use super::FoundingStep::{Found, Joining, Wait};
    use super::*;

    const WINDOW: Duration = Duration::from_secs(2);

    fn at(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn introducer() -> FoundingFacts {
        let mut facts = FoundingFacts::new(true, false, WINDOW);
        facts.see_members(true, false);
        facts
    }

    #[test]
    fn an_introducer_alone_never_founds() {
        let facts = introducer();
        assert_matches!(facts.decide(at(1_000_000)), Wait(_));
    }

    #[test]
    fn it_founds_a_window_after_the_first_empty_answer() {
        let mut facts = introducer();
        facts.see_empty(at(1000));
        facts.see_empty(at(2500));
        assert_matches!(facts.decide(at(2999)), Wait(_));
        assert_eq!(facts.decide(at(3000)), Found { alone: false });
    }

    #[test]
    fn a_cluster_heard_at_any_time_is_joined() {
        let mut facts = introducer();
        facts.see_empty(at(0));
        facts.see_cluster(ClusterId(7));
        assert_eq!(facts.decide(at(1_000_000)), Joining);
        assert!(!facts.asks());
    }

    fn view_of_second_node(cluster: Option<ClusterId>) -> MemberView {
        let second = membership::Member {
            alive: true,
            health: "alive",
            announced: true,
            cluster,
        };
        MemberView {
            nodes: [(NodeId(2), second)].into(),
            first_introducer: true,
            ..MemberView::default()
        }
    }

    #[test]
    fn gossip_of_a_cluster_does_not_stop_what_a_person_has_ordered() {
        let view = view_of_second_node(Some(ClusterId(7)));
        for is_ordered in [false, true] {
            let mut facts = introducer();
            facts.see_empty(at(0));
            note_gossip(&mut facts, NodeId(1), &view, is_ordered);
            let founds = facts.decide(WINDOW) == Found { alone: false };
            assert_eq!(founds, is_ordered);
        }
    }

    #[tokio::test]
    async fn a_cluster_that_is_named_while_a_node_is_asked_stops_the_founding() {
        let (inbox, mut for_core) = tokio::sync::mpsc::channel(1);
        let config = Arc::new(Config {
            introducer: true,
            found_alone: true,
            ..Config::default()
        });
        let mut shared = crate::shared::tests::new_node();
        (shared.inbox, shared.config) = (inbox, config);
        let shared = Arc::new(shared);
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, name) = (listener.local_addr().unwrap(), String::new());
        let address = crate::shared::addresses::Address { address, name };
        shared
            .addresses
            .learn(NodeId(2), address, &Default::default());
        let (gossip, view) = watch::channel(Arc::new(view_of_second_node(None)));
        let second_node = async {
            let _connection = listener.accept().await;
            gossip.send_replace(Arc::new(view_of_second_node(Some(ClusterId(7)))));
            // `run` ends when nobody sends gossip any more.
            drop(gossip);
        };
        let both = async { tokio::join!(run(shared.clone(), view), second_node) };
        tokio::time::timeout(Duration::from_secs(60), both)
            .await
            .unwrap();
        assert!(for_core.try_recv().is_err(), "it has founded a cluster");
        assert!(locked(&shared.founding).starts_with("joining"));
    }

    #[test]
    fn workers_and_second_introducers_never_found() {
        let mut worker = FoundingFacts::new(false, false, WINDOW);
        worker.see_members(true, false);
        worker.see_empty(at(0));
        assert_eq!(worker.decide(at(1_000_000)), Joining);
        let mut second = FoundingFacts::new(true, false, WINDOW);
        second.see_members(false, false);
        second.see_empty(at(0));
        assert_matches!(second.decide(at(1_000_000)), Wait(_));
    }

    #[test]
    fn a_node_that_has_not_said_what_it_holds_is_waited_for_but_not_for_ever() {
        let mut facts = introducer();
        facts.see_empty(at(0));
        facts.see_members(true, true);
        assert_matches!(facts.decide(at(9999)), Wait(_));
        assert_eq!(facts.decide(at(10_000)), Found { alone: false });
    }

    #[test]
    fn who_gave_way_waits_for_the_other_cluster_but_not_for_ever() {
        for alone in [false, true] {
            let mut facts = FoundingFacts::new(true, alone, WINDOW);
            facts.see_members(true, false);
            facts.see_empty(at(0));
            facts.see_earlier_cluster();
            assert_matches!(facts.decide(at(9999)), Wait(_));
            assert_eq!(facts.decide(at(10_000)), Found { alone });
        }
    }

    #[test]
    fn found_alone_founds_at_once_unless_a_cluster_was_heard() {
        let mut facts = FoundingFacts::new(false, true, WINDOW);
        assert_eq!(facts.decide(at(0)), Found { alone: true });
        facts.see_cluster(ClusterId(7));
        assert_eq!(facts.decide(at(0)), Joining);
    }
}
