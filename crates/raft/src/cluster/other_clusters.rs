//! Finds other clusters where there should be only one, raises an alarm, and gives way if this cluster must (rules:
//! when a cluster may dissolve; to whom a cluster gives way).
//!
//! Members of two clusters refuse each other's gossip, but `member` reports at which addresses it has heard members of
//! another cluster. Each node asks the `raft` at those addresses, and every node that has asked this one what is on its
//! disk. An alarm in its status says what it found.
//!
//! The leader of a cluster without any entry of a client looks further. It asks the introducers, all nodes in its
//! address book, and the addresses at which its own members have heard others. So a cluster that was founded by
//! mistake finds the true one, whichever node leads it. It gives way only if a majority of the other cluster confirms
//! its leader now.
//!
//! A node without a leader looks as far. It may learn that its cluster ended while the node was switched off, or that
//! another cluster took its place (rule: old nodes after a recovery).

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use raft_core::dissolving::{Meeting, Stranger, meet};
use raft_core::{ClusterId, Ended, Input};
use raft_disk::KEEP_FILES;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::cluster::membership::MemberView;
use crate::cluster::recovery::{give_way_to, is_withdrawn, replaced_by, stands_aside};
use crate::limits::{MAX_DISCOVERED, MAX_LOOKED_AT, SEARCH_PAUSE_MAX, SEARCH_PAUSE_MIN};
use crate::peers::discover::{DiskReport, discover_at, introducers};
use crate::say;
use crate::shared::DaemonState;

/// Name of the alarm while there is another cluster.
const ALARM: &str = "other-cluster";

/// Background task that detects a second cluster among nodes that should form only one. Each round asks some nodes to which cluster
/// they belong. Then `handle_other_clusters` raises an alarm, or dissolves this cluster, so that its nodes join the other one. A
/// cluster may dissolve only while its log has no entry of a client.
pub async fn run(shared: Arc<DaemonState>, mut view: watch::Receiver<Arc<MemberView>>) {
    let Some(ours) = shared.wait_for_cluster().await else {
        return;
    };
    let mut asked_by = shared.others.asked_by.subscribe();
    let mut pause = SEARCH_PAUSE_MIN;
    loop {
        let heard_by_gossip = view.borrow_and_update().strangers.clone();
        let other_suspect = *asked_by.borrow_and_update();
        // The IP addresses at which gossip has heard nodes of other clusters, and the last one that was suspicious for another reason,
        // such as a call from a non-member. Their Raft daemons probably use the same port as this one.
        let suspects =
            at_our_port(&shared, heard_by_gossip.into_keys().chain(other_suspect)).collect();
        // `client_entry` is the index of the first entry of a client, or 0.
        let may_dissolve = shared.core().client_entry == 0;
        let has_leader = shared.leader().is_some();
        // Ask all known nodes, not only the suspects, if this node leads a cluster that may have to dissolve. Do so without a leader,
        // too: this node's cluster may have dissolved while the node was down.
        let ask_all = !has_leader || (may_dissolve && shared.leads());
        let found = search(&shared, ours, suspects, ask_all).await;
        let found_other = handle_other_clusters(&shared, ours, &found).await;
        // A minimum pause, so that frequent changes of gossip cannot cause a flood of searches.
        tokio::time::sleep(SEARCH_PAUSE_MIN).await;
        // Look again soon if something is to be decided, and otherwise more and more rarely.
        pause = match found_other || !has_leader {
            true => SEARCH_PAUSE_MIN,
            false => (pause * 2).min(SEARCH_PAUSE_MAX),
        };
        let changed = async {
            tokio::select! {
                changed = view.changed() => changed.is_ok(),
                changed = asked_by.changed() => changed.is_ok(),
            }
        };
        // A cluster with a leader and with entries of clients searches again only after a change. Any other also does so after
        // `pause`. `false`: a channel is closed, because the daemon stops.
        let goes_on = match may_dissolve || found_other || !has_leader {
            true => timeout(pause, changed).await.unwrap_or(true),
            false => changed.await,
        };
        if !goes_on {
            return;
        }
    }
}

/// What the answers say.
#[derive(Default)]
struct Found {
    /// Nodes of other clusters.
    others: BTreeMap<SocketAddr, DiskReport>,
    /// One entry for each node that says that this node's cluster has ended.
    ended: Vec<Ended>,
}

/// Searches for other clusters: asks the nodes at the `suspects` addresses to which cluster they belong. With `ask_all` it also asks
/// the introducers (seed nodes from the configuration) and every node with a known address. Returns the nodes of other clusters than
/// `ours`, and the reports of nodes that say that `ours` has dissolved ("ended").
async fn search(
    shared: &DaemonState,
    ours: ClusterId,
    suspects: BTreeSet<SocketAddr>,
    ask_all: bool,
) -> Found {
    let mut found = Found::default();
    let mut asked = BTreeSet::new();
    let mut to_ask: Vec<SocketAddr> = suspects.into_iter().collect();
    if ask_all {
        to_ask.extend(introducers(shared).await);
        // Members come first, because there may be more former nodes than one search asks.
        let (mut known, members) = (shared.addresses.nodes(), shared.core().latest);
        known.sort_by_key(|node| !members.contains(*node));
        let address_of = |node| Some(shared.addresses.get(node)?.address);
        to_ask.extend(known.into_iter().filter_map(address_of));
    }
    // Two rounds. In the first, members of `ours` may report IP addresses at which they have heard other clusters (`strangers`). The
    // second round asks those addresses. Without `ask_all` it is empty: the caller wants only the suspects asked.
    for _ in 0..2 {
        // Ask each address once, and limit each round. The chunks limit how many calls run at the same time.
        let limit = asked.len() + MAX_LOOKED_AT;
        to_ask.retain(|address| asked.len() < limit && asked.insert(*address));
        let mut heard_by_members = Vec::new();
        for chunk in to_ask.chunks(MAX_DISCOVERED) {
            let answers = chunk.iter().map(|address| async {
                let report = discover_at(shared, *address).await?;
                Some((*address, report))
            });
            let answers = futures_util::future::join_all(answers).await;
            for (address, report) in answers.into_iter().flatten() {
                // `report.ended` lists the dissolved clusters to which that node has belonged. Take its last record about `ours`, if
                // it has any: each node counts as one witness.
                let our_dissolution = report.ended.iter().rfind(|ended| ended.cluster == ours);
                found.ended.extend(our_dissolution);
                if report.cluster.is_some_and(|theirs| theirs != ours) {
                    found.others.insert(address, report);
                } else if ask_all && report.cluster.is_some() {
                    heard_by_members.extend(at_our_port(shared, report.strangers));
                }
            }
        }
        to_ask = heard_by_members;
    }
    found
}

/// The `raft` of another machine most likely listens at the same port as this one.
fn at_our_port(
    shared: &DaemonState,
    ips: impl IntoIterator<Item = IpAddr>,
) -> impl Iterator<Item = SocketAddr> {
    let port = shared.config.rpc_port;
    ips.into_iter().map(move |ip| SocketAddr::new(ip, port))
}

/// What a person must know if the other cluster has replaced this one.
const AFTER_RECOVERY: &str = "which took the place of this one in a recovery: what is written to one of them is \
    missing in the other";

/// The advice when two clusters have data. A node that is emptied while others of its cluster run may join these again.
const CHOOSE_ONE: &str = "Choose one. Save what you need of the one that you give up (raft-client snapshot save; the files of a file \
    store with an S3 client), and stop all its nodes. Then empty their data directories and start them: they join";

/// The advice for a node of the cluster that this one has replaced. A second recovery with that node would be refused.
const LEFT_OVER: &str = "which this one has replaced in a recovery. That node may have writes that are missing here: its own alarm \
    says what to do";

/// The advice for a cluster without a leader. Nodes that have lost their disks may have founded the other one, which is then empty.
const WITHOUT_LEADER: &str = "Start its other nodes. If they are gone for good, its last node may have the only copy of its data. To \
    keep them, run `raft-client recover` with that node as the only endpoint. To give them up, stop that node, empty its data \
    directory and start it again";

/// Reacts to the other clusters that a search has `found`, where there should be only the cluster `ours`. Raises an alarm about the
/// most serious one, or clears the alarm. Returns whether there is such an alarm.
///
/// [`meet`] compares two clusters. `GivesWay` means that ours, which has no entries of clients, must dissolve so that its nodes can
/// join the other. A node "stands aside" when it keeps its data but takes no more part in its cluster.
async fn handle_other_clusters(shared: &DaemonState, ours: ClusterId, found: &Found) -> bool {
    // `client_entry` is the index of the first entry of a client, or 0.
    let holds_entries = shared.core().client_entry != 0;
    let meetings = found.others.iter().filter_map(|(address, report)| {
        let stranger = Stranger {
            cluster: report.cluster?,
            led: report.is_led,
            has_client_entries: report.has_client_entries,
        };
        let meeting = meet(ours, holds_entries, &stranger);
        Some((meeting, *address, stranger.cluster))
    });
    let meetings: Vec<_> = meetings.collect();
    let gives_way = meetings.iter().find(|(it, ..)| *it == Meeting::GivesWay);
    if let Some((_, address, theirs)) = gives_way
        && shared.leads()
    {
        say!(
            warn,
            "SELF",
            "this cluster holds no entry of a client, and gives way to cluster {theirs} at {address}"
        );
        shared.send_to_core(Input::GiveWay).await;
    }
    // Other nodes may report that our cluster has already dissolved. A node without a leader may have missed that.
    let is_led = shared.leader().is_some();
    if !is_led && !found.ended.is_empty() {
        shared.send_to_core(Input::Ended(found.ended.clone())).await;
    }
    // An operator may have replaced our cluster by a new one after the loss of a majority (a recovery). Then `give_way_to` makes this
    // node stand aside, unless its cluster has a leader, has had one since this node started, or an operator has chosen to keep it.
    let successors = found
        .others
        .values()
        .filter(|it| replaced_by(shared, it).is_some());
    if !stands_aside(shared)
        && let Some(other) = successors.min_by_key(|it| is_withdrawn(shared, it))
    {
        give_way_to(shared, other).await;
    }
    update_alarm(shared, ours, found, &meetings, is_led)
}

/// Raises the alarm about the most serious of the other clusters that were `found`, or clears it. Returns whether there is an alarm.
/// `meetings` has, for each node of another cluster: how that cluster compares with `ours`, the node's address, and the cluster's id.
/// `is_led`: our cluster has a leader.
fn update_alarm(
    shared: &DaemonState,
    ours: ClusterId,
    found: &Found,
    meetings: &[(Meeting, SocketAddr, ClusterId)],
    is_led: bool,
) -> bool {
    // A node that has left its cluster for a recovery ("stands aside") has an alarm of its own, which says what to do.
    let meetings = meetings.iter().filter(|_| !stands_aside(shared));
    let worst = meetings.max_by_key(|(meeting, ..)| *meeting);
    let sentence = worst.map(|(meeting, address, theirs)| {
        let here = format!(
            "this node belongs to cluster {ours}, and the one at {address} to cluster {theirs}"
        );
        let report = found.others.get(address);
        let has_replaced_us = report.is_some_and(|report| replaced_by(shared, report).is_some());
        let was_replaced = shared.core().latest.predecessors.contains(theirs);
        match has_replaced_us {
            true => format!("{here}, {AFTER_RECOVERY}. {CHOOSE_ONE}. {KEEP_FILES}"),
            false if was_replaced && *meeting == Meeting::Unled => format!("{here}, {LEFT_OVER}"),
            false => format!("{here}: {}", advice(*meeting, is_led)),
        }
    });
    shared.alarm(ALARM, sentence);
    worst.is_some()
}

/// The text of an alarm: what an operator must do when this node has found a second cluster. `meeting` compares the two clusters.
/// `Unled`: the other has no leader. `GivesWay`: ours has no entries of clients, and dissolves by itself. `Stays`: the other does so.
/// `Both`: both have such entries. `is_led`: this node's own cluster has a leader.
fn advice(meeting: Meeting, is_led: bool) -> String {
    match (meeting, is_led) {
        (Meeting::Same, _) => "they are one".to_owned(),
        (Meeting::Unled, false) => {
            "neither has a leader that a majority follows. Start the other nodes of the one that you want to keep".to_owned()
        }
        (Meeting::Unled, true) => format!(
            "the other one has no leader that a majority follows. {WITHOUT_LEADER}, and it joins this cluster. {KEEP_FILES}"
        ),
        (_, false) => format!("this one has no leader. {WITHOUT_LEADER}, and it joins the other cluster. {KEEP_FILES}"),
        (Meeting::GivesWay, true) => {
            "this one holds no entry of a client, and gives way by itself. Nothing is to be done".to_owned()
        }
        (Meeting::Stays, true) => {
            "the other one holds no entry of a client, and gives way by itself. Nothing is to be done".to_owned()
        }
        (Meeting::Both, true) => format!(
            "both hold entries of clients, so neither gives way. {CHOOSE_ONE}. {KEEP_FILES}"
        ),
    }
}
