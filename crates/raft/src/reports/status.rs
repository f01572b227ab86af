//! The reply to `status`: what this node knows of itself and of the cluster. It needs no leader.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use client_library::Survey;
use raft_core::{Configuration, FIRST_VERSION, NO_ZONE, NodeId, PeerView, RoleName, Version, Zone};
use serde_json::Value;
use wire::raft as pb;

use crate::cluster::membership::MemberView;
use crate::cluster::recovery;
use crate::convert::{millis, millis_u32};
use crate::locked;
use crate::reports::readiness::Facts;
use crate::shared::credentials::expiry_warnings;
use crate::shared::inbox::Inspection;
use crate::shared::{DaemonState, FULL_ALARM, ROOM_ALARM};

/// A new leader names no node that has not reported any version yet before it has led for so long.
const REPORTS_PATIENCE: Duration = Duration::from_secs(10);

/// A person need not hear of a clock that differs by less than this, in milliseconds.
const CLOCK_OFF_MS: u64 = 60_000;

/// With fewer zones, one of them always has most of the voters. An alarm would never end.
const ZONES_TO_SURVIVE_ONE: usize = 3;

/// A cluster from before `Insecure` goes on as it is.
const OPEN_WARNING: &str = "whoever reaches this node over the network may do everything, and nobody has said that this is wanted. \
                         Make the cluster secure (raft-client secure init --help); or, if you trust everybody on that network, set \
                         LEEKY_INSECURE=true in the environment of all nodes. Without that, a node with an empty data \
                         directory starts only while one of its Introducers answers";

/// The reply to `raft-client status`: this node, all nodes that it knows, and the alarms for the operator. `view` is what gossip
/// knows. It needs no leader. `inspection` has details from the Raft core, and is `None` while the core does not run.
pub async fn status(shared: &DaemonState, view: &MemberView) -> pb::StatusReply {
    let core = shared.core();
    let inspection = shared.inspect_core().await;
    let configuration = &core.latest;
    let not_serving = Facts::gather(shared, inspection.as_ref()).why_not();
    let machine = shared.machine.borrow().clone();
    let fsync_time = inspection.as_ref().map(|inspection| inspection.health.sync);
    let mut alarms = alarms(shared, configuration, view);
    alarms.extend(inspection.as_ref().and_then(|it| full_disk(shared, it)));
    alarms.extend(inspection.as_ref().and_then(|it| newer_version(shared, it)));
    if let Some(it) = &inspection {
        alarms.extend(wrong_dates(shared, it.date_ms, &it.clocks_ms));
    }
    // Cluster-wide warnings come only from the leader: votes in one zone, credentials that expire soon, and an unfinished switch to TLS.
    if shared.leads() {
        let inspection = inspection.as_ref();
        alarms.extend(inspection.and_then(|it| votes_in_one_zone(shared, configuration, it)));
        alarms.extend(expiry_warnings(&shared.agreement.borrow(), wire::unix_ms()));
        alarms.extend(shared.securing_progress());
    }
    // During that switch: the clients that still call without TLS.
    let plain_callers = shared.plain_callers();
    pb::StatusReply {
        node: Some(shared.reference(shared.id)),
        cluster_id: shared.cluster_bytes(),
        role: role(core.role).to_owned(),
        term: core.term,
        leader: core.leader.map(|leader| shared.reference(leader)),
        last_index: core.last,
        durable_index: core.durable,
        commit_index: core.commit,
        applied_index: machine.applied,
        // How often the daemon has started on this data directory.
        boot: shared.boot,
        nodes: nodes(shared, configuration, view, inspection.as_ref()),
        joint: configuration.is_joint(),
        alarms,
        // What a node without a cluster waits for.
        founding: locked(&shared.founding).clone(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        state_machine: machine.title,
        // The version is 0 while none is known.
        machine_version: machine.version.max(FIRST_VERSION),
        first_index: core.first,
        snapshot_index: core.snapshot,
        log_format: core.log_format,
        not_serving: not_serving.unwrap_or_default(),
        leader_for_ms: millis(core.led_since.elapsed()),
        log_bytes: core.log_bytes,
        max_log_bytes: shared.config.max_log_bytes,
        disk_ms: millis_u32(fsync_time.unwrap_or_default()),
        disk_usual_ms: inspection.as_ref().map(|it| millis_u32(it.usual_sync)),
        log_waits_for_room: shared.has_alarm(FULL_ALARM),
        // These two are about a recovery: the replacement of a cluster that has lost its majority by a new one.
        recovered: recovery::what_was_done(shared).unwrap_or_default(),
        takes_no_part: recovery::stands_aside(shared),
        // Whether other machines can call this node without TLS.
        is_open: is_open(shared),
        zone: shared.config.zone.clone(),
        plain_callers: plain_callers.iter().map(IpAddr::to_string).collect(),
    }
}

/// What `raft-client status --json` would say if only this node answered. The verdict is left out, because it needs the answers of
/// all nodes.
pub fn as_json(status: &pb::StatusReply) -> Value {
    let mut page = serde_json::to_value(Survey::of_one(status.clone())).unwrap_or_default();
    if let Some(page) = page.as_object_mut() {
        page.remove("verdict");
    }
    page
}

/// One row of `status` for each member, and for each other node that gossip (`view`) knows and that was not removed. The progress of a
/// node is known only on the leader, from `inspection`, and is 0 elsewhere.
fn nodes(
    shared: &DaemonState,
    configuration: &Configuration,
    view: &MemberView,
    inspection: Option<&Inspection>,
) -> Vec<pb::NodeStatus> {
    let known = view.nodes.keys().copied();
    let mut everyone: BTreeSet<NodeId> = configuration.members();
    everyone.extend(known.filter(|node| !configuration.removed.contains(node)));
    everyone.insert(shared.id);
    let status = |node: NodeId| {
        let standing = match () {
            () if configuration.is_voter(node) => "voter",
            () if configuration.contains(node) => "learner",
            () => "none",
        };
        let peer = inspection.and_then(|i| Some((i.peers.get(&node)?, i.now)));
        pb::NodeStatus {
            node: Some(shared.reference(node)),
            standing: standing.to_owned(),
            health: view.health(node).to_owned(),
            match_index: peer.map_or(0, |(peer, _)| peer.match_index),
            contact_ms_ago: peer.map_or(0, |(peer, now)| millis(now.since(peer.last_contact))),
            is_unheard: peer.is_some_and(|(peer, _)| !peer.answered),
            applied_index: peer.map_or(0, |(peer, _)| peer.health.applied_index),
        }
    };
    everyone.into_iter().map(status).collect()
}

/// Whether this node speaks plain text with other machines.
fn is_open(shared: &DaemonState) -> bool {
    *shared.hears_plain_text.borrow() && shared.config.is_open_to_network()
}

/// The alarms of this node for `status`, as sentences: those that the tasks of this daemon have raised, those of the gossip daemon
/// `member` (from `view`), and a warning if other machines can call this node without TLS although `insecure` is not set.
fn alarms(shared: &DaemonState, configuration: &Configuration, view: &MemberView) -> Vec<String> {
    let mut alarms = shared.alarms();
    if view.member_is_silent() {
        alarms.push("the member daemon beside this node does not answer".to_owned());
    }
    // `waits_for` says that gossip reaches no other node. That is no problem for a single-node cluster.
    let alone = configuration.members().iter().all(|it| *it == shared.id);
    if !view.waits_for.is_empty() && (shared.cluster_id().is_none() || !alone) {
        alarms.push(view.waits_for.clone());
    }
    // `trouble` says that a setting, a missing route or a clone cuts this node off from other nodes.
    if !view.trouble.is_empty() {
        alarms.push(view.trouble.clone());
    }
    // This warning may stay for a long time, so it comes last.
    if is_open(shared) && !shared.config.insecure {
        alarms.push(OPEN_WARNING.to_owned());
    }
    alarms
}

/// Warns of a full disk before an entry has to wait for it: in an idle cluster, nothing else shows it.
fn full_disk(shared: &DaemonState, inspection: &Inspection) -> Option<String> {
    let config = &shared.config;
    // The core also calls a log full that has reached `MaxLogBytes`.
    let is_at_limit =
        shared.core().log_bytes + config.max_entry_bytes as u64 > config.max_log_bytes;
    (inspection.health.log_full && !is_at_limit && !shared.has_alarm(ROOM_ALARM)).then(|| {
        let data = config.data_dir.display();
        format!("the disk of the log in {data} is full, or nearly so: free some space")
    })
}

/// A warning for `status` during a rolling upgrade. The cluster switches to a newer version of the state machine only when all nodes
/// can run it (rule: version in force). Returns a sentence that names the nodes that block the switch, if any. Only the leader knows
/// the `highest` version that each peer can run.
fn newer_version(shared: &DaemonState, inspection: &Inspection) -> Option<String> {
    let peers = inspection.peers.iter();
    let highest = peers.map(|(node, peer)| (*node, peer.health.versions.highest));
    let own = (shared.id, inspection.health.versions.highest);
    let highest: Vec<(NodeId, Version)> = highest.chain([own]).collect();
    let newest = highest.iter().map(|(_, version)| *version).max()?;
    let in_force = shared.machine.borrow().version.max(FIRST_VERSION);
    // Version 0 means that a node has not reported one. A new leader waits a while for reports. After that, such a node is assumed to
    // run old software.
    let is_overdue = shared.core().led_since.elapsed() >= REPORTS_PATIENCE;
    let blocks = |version: Version| version < newest && (version > 0 || is_overdue);
    let nodes = highest.iter().filter(|(_, version)| blocks(*version));
    let names = shared.names_of(&nodes.map(|(it, _)| *it).collect());
    (newest > in_force && !names.is_empty()).then(|| {
        format!(
            "version {newest} of the state machine comes into force when all nodes can run it. It waits for the new \
             program on {names}"
        )
    })
}

/// The leader's warning that the loss of one zone would stop the cluster (rule: votes follow zones).
fn votes_in_one_zone(
    shared: &DaemonState,
    configuration: &Configuration,
    inspection: &Inspection,
) -> Option<String> {
    // A new leader does not know the zones of nodes that are away. So no leader counts these nodes, and all give the same warning.
    let is_there =
        |it: &PeerView| inspection.now.since(it.last_contact) < shared.config.dead_server_timeout;
    let peers = inspection.peers.iter().filter(|(_, peer)| is_there(peer));
    let reports = peers.map(|(node, peer)| (*node, peer.health));
    let reports = reports.chain([(shared.id, inspection.health)]);
    let zones = reports.map(|(node, report)| (node, report.zone));
    let crowded = majority_in_one_zone(&configuration.voters, &zones.collect())?;
    Some(format!(
        "most of the voters are in the same zone, or have no Zone: {}. If they fail together, the cluster stops. Votes move by \
         themselves to spares of other zones. If this lasts for a minute, give each node a Zone, or add a node to another zone. A voter \
         that is not well can delay this, too: see \"Zones\" in scripts/README.md",
        shared.names_of(&crowded)
    ))
}

/// The voters of one zone, if they are a majority, and there are enough voters and zones to avoid that.
fn majority_in_one_zone(
    voters: &BTreeSet<NodeId>,
    zones: &BTreeMap<NodeId, Zone>,
) -> Option<BTreeSet<NodeId>> {
    let all_zones = BTreeSet::from_iter(zones.values());
    let named_zones = all_zones.iter().filter(|it| ***it != NO_ZONE).count();
    if named_zones.min(voters.len()) < ZONES_TO_SURVIVE_ONE {
        return None;
    }
    let voters_in = |zone| {
        let is_in_zone = |voter: &&NodeId| zones.get(voter) == Some(zone);
        BTreeSet::from_iter(voters.iter().filter(is_in_zone).copied())
    };
    let mut by_zone = all_zones.into_iter().map(voters_in);
    by_zone.find(|it| it.len() > voters.len() / 2)
}

/// The leader's warnings about wrong clocks, for `status` (rule: dates). The date that the leader stamps on new entries follows the
/// clocks of most voters, but never goes back. There is one warning for each voter whose clock is far from that of the majority, and
/// one if the date of entries is far ahead, because the clocks were set back. `date_ms` has the date of entries, and the majority's clock.
fn wrong_dates(
    shared: &DaemonState,
    date_ms: Option<(u64, u64)>,
    clocks: &BTreeMap<NodeId, u64>,
) -> Vec<String> {
    let Some((entry_date_ms, majority_clock_ms)) = date_ms else {
        return Vec::new();
    };
    let stands_still = entry_date_ms.saturating_sub(majority_clock_ms) > CLOCK_OFF_MS;
    let wrong = clocks.iter();
    let wrong = wrong.filter(|(_, shown_ms)| is_wrong(**shown_ms, majority_clock_ms, clocks));
    let mut sentences: Vec<String> = wrong
        .map(|(node, shown_ms)| {
            let (name, shown) = (shared.reference(*node).name, wire::date(*shown_ms));
            let usual = wire::date(majority_clock_ms);
            match stands_still {
                // This clock may be the only right one: machines whose clocks have no battery start with an old date.
                true => format!(
                    "the clock of {name} shows {shown}, and those of most voters show {usual}. Set the wrong clocks right"
                ),
                false => format!(
                    "the clock of {name} shows {shown}, and by the log it is {usual}. Set the clock right. If the log is wrong, \
                     set the clocks of the other nodes right"
                ),
            }
        })
        .collect();
    if stands_still {
        sentences.push(format!(
            "the date of new entries stands still at {}, because the clocks of most voters show {}. When the clocks are \
             right, `raft-client set-date` sets the date back",
            wire::date(entry_date_ms),
            wire::date(majority_clock_ms)
        ));
    }
    sentences
}

/// Whether a clock is far from the date of the log, and no majority of the voters agrees with it. The first alone proves nothing: while
/// the leader cannot write, the date of the log falls behind all clocks. 0 means that the voter has not reported its clock.
fn is_wrong(shown_ms: u64, by_log_ms: u64, of_voters: &BTreeMap<NodeId, u64>) -> bool {
    let is_near = |other_ms: &&u64| other_ms.abs_diff(shown_ms) <= CLOCK_OFF_MS;
    let is_usual = of_voters.values().filter(is_near).count() > of_voters.len() / 2;
    shown_ms != 0 && !is_near(&&by_log_ms) && !is_usual
}

fn role(role: RoleName) -> &'static str {
    match role {
        RoleName::Follower => "follower",
        RoleName::PreCandidate => "pre-candidate",
        RoleName::Candidate => "candidate",
        RoleName::Leader => "leader",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clocks_that_agree_are_not_blamed_for_a_log_that_is_behind() {
        // In hours: the log, the clock of each voter (0: not known), and those that are wrong.
        for (log, clocks, wrong) in [
            (5, [5, 5, 9], &[9][..]),
            (5, [1, 5, 9], &[1, 9]),
            (5, [0, 5, 9], &[9]),
            (4, [5, 5, 5], &[]),
            (4, [5, 5, 9], &[9]),
        ] {
            let in_ms = |hours: u64| hours * 3_600_000;
            let of_voters = (0..).map(NodeId).zip(clocks.map(in_ms)).collect();
            let is_named = |it: &u64| is_wrong(in_ms(*it), in_ms(log), &of_voters);
            assert_eq!(Vec::from_iter(clocks.into_iter().filter(is_named)), wrong);
        }
    }

    #[test]
    fn the_only_right_clock_is_not_blamed_when_the_others_have_gone_back() {
        let (node, early, late) = (crate::shared::tests::new_node(), 1 << 40, 1 << 41);
        let clocks = (0..).map(NodeId).zip([early, early, late]).collect();
        for (log, words) in [
            (early, "by the log it is"),
            (late, "those of most voters show"),
        ] {
            let alarms = wrong_dates(&node, Some((log, early)), &clocks);
            assert!(alarms[0].contains(words), "{alarms:?}");
        }
    }

    #[test]
    fn a_zone_with_most_voters_is_named_only_where_that_can_be_avoided() {
        // The zone of each node (\0: none), how many of the first nodes vote, and how many of them are named.
        for (zones, voters, named) in [
            ("aaabc", 5, Some(3)),
            ("aabc", 3, Some(2)),
            ("aabbc", 5, None),
            ("aaabb", 5, None),
            ("aaaaa", 5, None),
            ("\0\0\0ab", 5, None),
            ("\0\0\0abc", 5, Some(3)),
            ("abc", 1, None),
        ] {
            let first = |count| BTreeSet::from_iter((0..count).map(NodeId));
            let of_nodes = (0..).map(NodeId).zip(zones.chars().map(Zone::from));
            let found = majority_in_one_zone(&first(voters), &of_nodes.collect());
            assert_eq!(found, named.map(first), "{zones}");
        }
    }
}
