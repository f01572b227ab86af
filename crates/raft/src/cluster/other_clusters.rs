//! Finds other clusters where there should be only one, raises an alarm, and gives way if this cluster must (rules:
//! when a cluster may dissolve; to whom a cluster gives way).
//!
//! Members of two clusters refuse each other's gossip, but `member` reports at which addresses it has heard members of
//! another cluster. Each node asks the `raft` at those addresses, and every node that has asked this one what is on its
//! disk. An alarm in its status says what it found.
//!
//! The leader of a cluster without any entry of a client looks further. It asks the introducers, all nodes whose address
//! it has ever known, and the addresses at which its own members have heard others. So a cluster that was founded by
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
use tokio::sync::watch;
use tokio::time::timeout;

use crate::cluster::membership::MemberView;
use crate::cluster::recovery::{give_way_to, replaced_by, stands_aside};
use crate::limits::{MAX_DISCOVERED, MAX_LOOKED_AT, OTHERS_INTERVAL};
use crate::peers::discover::{DiskReport, discover_at, introducers};
use crate::say;
use crate::shared::DaemonState;

/// Name of the alarm while there is another cluster.
const ALARM: &str = "other-cluster";

/// Looks for other clusters for as long as the daemon runs, once this node belongs to one.
pub async fn run(shared: Arc<DaemonState>, mut view: watch::Receiver<Arc<MemberView>>) {
    let Some(ours) = shared.wait_for_cluster().await else {
        return;
    };
    let mut asked_by = shared.others.asked_by.subscribe();
    let mut pause = OTHERS_INTERVAL.0;
    loop {
        let heard = view.borrow_and_update().strangers.clone();
        let asker = *asked_by.borrow_and_update();
        // Nodes of other clusters of which this node knows already.
        let near = at_our_port(&shared, heard.into_keys().chain(asker)).collect();
        // Only a cluster without entries of clients can give way.
        let may_give_way = shared.core().client_entry == 0;
        let is_led = shared.leader().is_some();
        // Such a leader also looks for clusters of which it has not heard. So does each node without a leader,
        // because its cluster may have ended.
        let far = !is_led || (may_give_way && shared.leads());
        let found = look(&shared, ours, near, far).await;
        let met = act(&shared, ours, &found).await;
        tokio::time::sleep(OTHERS_INTERVAL.0).await;
        // Look again soon if something is to be decided, and otherwise more and more rarely.
        pause = match met || !is_led {
            true => OTHERS_INTERVAL.0,
            false => (pause * 2).min(OTHERS_INTERVAL.1),
        };
        let changed = async {
            tokio::select! {
                changed = view.changed() => changed.is_ok(),
                changed = asked_by.changed() => changed.is_ok(),
            }
        };
        // A cluster that is led and has entries of clients looks again only when it hears of another cluster.
        let goes_on = match may_give_way || met || !is_led {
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

/// Asks the nodes at these addresses to which cluster they belong; if `far`, also all others that may know of
/// another cluster. Returns the other clusters, and whether somebody knows that this one has ended.
async fn look(
    shared: &DaemonState,
    ours: ClusterId,
    near: BTreeSet<SocketAddr>,
    far: bool,
) -> Found {
    let mut found = Found::default();
    let mut asked = BTreeSet::new();
    let mut next: Vec<SocketAddr> = near.into_iter().collect();
    if far {
        next.extend(introducers(shared).await);
        let known = shared.addresses.nodes().into_iter();
        next.extend(known.filter_map(|node| Some(shared.addresses.get(node)?.address)));
    }
    // The first round also shows where this cluster's own members have heard others. They are asked in the second.
    for _ in 0..2 {
        next.retain(|address| asked.len() < MAX_LOOKED_AT && asked.insert(*address));
        let mut named = Vec::new();
        for some in next.chunks(MAX_DISCOVERED) {
            let answers = some.iter().map(|address| async {
                let disk = discover_at(shared, *address).await?;
                Some((*address, disk))
            });
            let answers = futures_util::future::join_all(answers).await;
            for (address, disk) in answers.into_iter().flatten() {
                let ended = disk.ended.iter().rev();
                found
                    .ended
                    .extend(ended.copied().find(|ended| ended.cluster == ours));
                if disk.cluster.is_some_and(|theirs| theirs != ours) {
                    found.others.insert(address, disk);
                } else if far && disk.cluster.is_some() {
                    named.extend(at_our_port(shared, disk.strangers));
                }
            }
        }
        next = named;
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
    missing in the other. Choose one. On each node of the other, save what you need (raft-client snapshot save), \
    stop it, delete its data directory and start it: it joins";

/// Ends this cluster or this node's part in it, if one of the clusters that were found is to stay instead. Raises an
/// alarm if there is another cluster, and clears it if there is none. Returns whether there is one.
async fn act(shared: &DaemonState, ours: ClusterId, found: &Found) -> bool {
    let holds_entries = shared.core().client_entry != 0;
    let judged = found.others.iter().filter_map(|(address, disk)| {
        let stranger = Stranger {
            cluster: disk.cluster?,
            led: disk.is_led,
            has_client_entries: disk.has_client_entries,
        };
        let meeting = meet(ours, holds_entries, &stranger);
        Some((meeting, *address, stranger.cluster))
    });
    let judged: Vec<_> = judged.collect();
    let gives_way = judged
        .iter()
        .find(|(meeting, ..)| *meeting == Meeting::GivesWay);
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
    // Without a leader, this node may have missed that its cluster has ended.
    let is_led = shared.leader().is_some();
    if !is_led && !found.ended.is_empty() {
        shared.send_to_core(Input::Ended(found.ended.clone())).await;
    }
    // A cluster that began in a recovery may have taken the place of this one.
    let mut others = found.others.values();
    if !stands_aside(shared)
        && let Some(replaced) = others.find_map(|disk| replaced_by(shared, disk))
    {
        give_way_to(shared, replaced).await;
    }
    // A node that stands aside has an alarm of its own, which says what to do.
    let judged = judged.iter().filter(|_| !stands_aside(shared));
    let worst = judged.max_by_key(|(meeting, ..)| *meeting);
    let sentence = worst.map(|(meeting, address, theirs)| {
        let here = format!(
            "this node belongs to cluster {ours}, and the one at {address} to cluster {theirs}"
        );
        let disk = found.others.get(address);
        let has_replaced_us = disk.is_some_and(|disk| replaced_by(shared, disk).is_some());
        match has_replaced_us {
            true => format!("{here}, {AFTER_RECOVERY}"),
            false => format!("{here}: {}", advice(*meeting, is_led)),
        }
    });
    shared.alarm(ALARM, sentence);
    worst.is_some()
}

/// What a person must do about another cluster. `is_led`: this node's own cluster has a leader.
fn advice(meeting: Meeting, is_led: bool) -> &'static str {
    match (meeting, is_led) {
        (Meeting::Same, _) => "they are one",
        (Meeting::Unled, false) => {
            "neither has a leader that a majority follows. Start the other nodes of the one that you want to keep"
        }
        (Meeting::Unled, true) => {
            "the other one has no leader that a majority follows. Start its other nodes; or, if they are gone for \
             good, stop the node there, delete its data directory and start it again, and it joins this cluster"
        }
        (_, false) => {
            "this one has no leader. Start its other nodes; or, if they are gone for good, stop this node, delete \
             its data directory and start it again, and it joins the other cluster"
        }
        (Meeting::GivesWay, true) => {
            "this one holds no entry of a client, and gives way by itself. Nothing is to be done"
        }
        (Meeting::Stays, true) => {
            "the other one holds no entry of a client, and gives way by itself. Nothing is to be done"
        }
        (Meeting::Both, true) => {
            "both hold entries of clients, so neither gives way. Choose one. On each node of the other, save what \
             you need (raft-client snapshot save), stop it, delete its data directory and start it: it joins"
        }
    }
}
