//! What the configuration should be next, as a pure function (rules: membership). Gossip proposes nodes, and
//! the log decides.
//!
//! Consul's autopilot is the model. A node that joins becomes a learner. A learner that has kept up becomes a
//! voter, in pairs, so that the number of voters stays odd. A dead voter is replaced by a *spare*, a learner
//! that could vote, and removed without one only after a very long time. Votes move to spares of other zones, so that
//! the cluster survives the loss of any zone. Every change needs a majority of the old and of the new voters that answer
//! the leader. So automatic changes never cost the cluster its majority.
//!
//! A node that stops does not leave (rules: a stop removes nobody; stops that shrink the voters): it keeps its
//! id, its log and its promises, and comes back. It loses its vote until then only if the remaining nodes can
//! survive more losses without it. So one node of five may restart and nothing changes; and if four of five
//! stop one after the other, the last one goes on serving.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::configuration::Configuration;
use crate::ids::{NO_ZONE, NodeId, Zone};
use crate::options::Options;

/// Most learners that one change adds.
pub const MAX_JOINS_PER_CHANGE: usize = 64;

/// How many learners a configuration keeps. When a newcomer makes them more, the learners that have been silent
/// for longest are removed (rule: a stop removes nobody). Without this limit, containers that were scaled away
/// for good would be listed until `remove_server_timeout`.
pub const LEARNER_PLACES: usize = 32;

/// Most learners of a configuration, whether they answer or not. While there are so many, nobody is taken in (rule:
/// asked before taken in).
pub const MAX_LEARNERS: usize = 128;

/// The longest time that a stopping node may wait for its answer.
pub const MAX_STOP_GRACE: Duration = Duration::from_secs(60);

/// Within this time after its start a node has been in contact with its leader.
const STARTING_TIME: Duration = Duration::from_secs(3);

/// Votes move between zones only until this share of `automatic_changes_per_hour` is used, in percent. Otherwise a node that keeps
/// failing, and is alone in its zone, would use up the changes that replace dead voters.
const SPREADING_BUDGET_PERCENT: u64 = 75;

/// A vote moves only to a spare that has been steady for `dead_server_timeout`, or for so many election timeouts if that is shorter.
const STEADY_TIMEOUTS: u32 = 10;

/// What the leader has measured of another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeView {
    /// Time since its last answer to this leader. If it has not answered yet: since the leader first wrote to
    /// it.
    pub silent_for: Duration,
    /// For how long it has stored none of the entries that it lacks, while it says that its log is full.
    pub full_for: Duration,
    /// The node has answered this leader.
    pub answered: bool,
    /// How long the node has kept up with the log without a break. None if it does not keep up.
    pub caught_up_for: Option<Duration>,
    /// The node reports a healthy disk and state machine.
    pub healthy: bool,
    /// The zone that the node has reported to this leader.
    pub zone: Zone,
    /// For how long the node has been well, and has answered and stored each entry in time. Zero if it has no zone, or lacks the
    /// present configuration.
    pub steady_for: Duration,
}

impl NodeView {
    /// For how long the node has not helped to commit entries (rule: dead voter).
    fn absent_for(&self) -> Duration {
        self.silent_for.max(self.full_for)
    }

    /// Whether the node has answered this leader of late, and has room for its entries.
    fn answers(&self, view: &View<'_>) -> bool {
        self.answered
            && self.absent_for() < view.options.elect_timeout_max
            && self.silent_for <= view.contact
    }
}

/// All that decides about the next change.
#[derive(Clone, Debug)]
pub struct View<'a> {
    /// The node that decides.
    pub leader: NodeId,
    /// The configuration in force: committed, and not joint.
    pub configuration: &'a Configuration,
    /// Every other node in it.
    pub nodes: &'a BTreeMap<NodeId, NodeView>,
    /// Nodes that the member map shows as alive and ready to join.
    pub joinable: &'a BTreeSet<NodeId>,
    /// Nodes that asked to leave, once the time for gathering is over.
    pub leaving: &'a BTreeSet<NodeId>,
    /// Nodes that are stopping, or have stopped, and will come back (rule: stops that shrink the voters).
    pub stopping: &'a BTreeSet<NodeId>,
    /// A node that was silent for longer does not count as being there, even if that is less than the election timeout.
    pub contact: Duration,
    /// The limits.
    pub options: &'a Options,
    /// How many automatic changes this leader has made in the last hour.
    pub automatic_changes: usize,
}

impl View<'_> {
    /// Whether one more automatic change fits into so many percent of their hourly limit.
    fn has_budget(&self, percent: u64) -> bool {
        let limit = u64::from(self.options.automatic_changes_per_hour) * percent / 100;
        (self.automatic_changes as u64) < limit || test_injects_bug!(ChangesWithoutBudget)
    }

    fn zone_of(&self, node: NodeId) -> Zone {
        match node == self.leader {
            true => self.options.zone,
            false => self.nodes.get(&node).map_or(NO_ZONE, |it| it.zone),
        }
    }

    /// How many of these voters are in the zone of `node`.
    fn votes_in_zone_of(&self, node: NodeId, voters: &BTreeSet<NodeId>) -> usize {
        let is_neighbour = |voter: &&NodeId| self.zone_of(**voter) == self.zone_of(node);
        voters.iter().filter(is_neighbour).count()
    }

    /// Whether the node is leaving or stopping.
    fn is_leaving_or_stopping(&self, node: NodeId) -> bool {
        self.leaving.contains(&node) || self.stopping.contains(&node)
    }

    /// Whether the node has had no room for its entries for a while.
    fn is_full(&self, node: NodeId) -> bool {
        let node = self.nodes.get(&node);
        node.is_some_and(|it| it.full_for >= self.options.elect_timeout_max)
    }

    /// Whether the node is the leader, or has answered it of late and has room for its entries.
    fn hears(&self, node: NodeId) -> bool {
        node == self.leader || self.nodes.get(&node).is_some_and(|node| node.answers(self))
    }

    /// Whether the node is the leader, or is steady now: see [`NodeView::steady_for`].
    fn is_steady(&self, node: NodeId) -> bool {
        let measured = self.nodes.get(&node);
        node == self.leader || measured.is_some_and(|it| !it.steady_for.is_zero())
    }
}

/// The configuration to come.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// Its voters; an odd number.
    pub voters: BTreeSet<NodeId>,
    /// Its learners.
    pub learners: BTreeSet<NodeId>,
    /// Nodes that it removes for good.
    pub removed: BTreeSet<NodeId>,
    /// Nodes that asked to leave and must stay voters (rule: graceful leave).
    pub kept: BTreeSet<NodeId>,
    /// For people and for the log entry.
    pub reason: String,
    /// Counts for the limit of automatic changes per hour.
    pub automatic: bool,
}

/// The next change of the membership that the leader should make, if one is due. Each planning function proposes at most one
/// change, and the first one in the list that is allowed and safe wins. A change is safe if a majority of the old voters and one
/// of the new voters answer the leader. Automatic changes are not allowed when there were too many in the last hour.
pub fn reconcile(view: &View<'_>) -> Option<Plan> {
    let plans: [fn(&View<'_>) -> Option<Plan>; 7] = [
        plan_leaves,
        plan_stops,
        plan_replacement,
        plan_removal,
        plan_promotion,
        plan_joins,
        plan_spreading,
    ];
    let plans = plans.into_iter().filter_map(|plan| plan(view));
    let mut allowed = plans.filter(|plan| !plan.automatic || view.has_budget(100));
    let mut plan = allowed.find(|plan| is_safe(view, plan))?;
    // An old voter that is neither a new voter nor removed becomes a learner.
    plan.learners.extend(&view.configuration.voters);
    plan.learners = &(&plan.learners - &plan.voters) - &plan.removed;
    Some(plan)
}

/// A plan that changes nothing yet. The planning functions decide about its voters, newcomers and removed nodes.
/// [`reconcile`] makes learners of the voters that are neither.
fn unchanged_plan(view: &View<'_>, reason: String) -> Plan {
    Plan {
        voters: view.configuration.voters.clone(),
        learners: view.configuration.learners.clone(),
        removed: BTreeSet::new(),
        kept: BTreeSet::new(),
        reason,
        automatic: true,
    }
}

/// Rule: dead voter. Whether a majority of the old voters and a majority of the new ones answer this leader.
fn is_safe(view: &View<'_>, plan: &Plan) -> bool {
    let answers = |node: NodeId| view.hears(node);
    let next = Configuration {
        voters: plan.voters.clone(),
        ..Configuration::default()
    };
    let healthy = view.configuration.is_quorum(answers) && next.is_quorum(answers);
    let odd = plan.voters.len() % 2 == 1 || test_injects_bug!(EvenVoters);
    odd && (healthy || test_injects_bug!(NoHealthyMajority))
}

/// Learners that could vote: they are healthy and in contact, have kept up for long enough, and are not about
/// to leave or stop.
fn ready_learners(view: &View<'_>) -> Vec<NodeId> {
    let fit = |node: &NodeId| {
        !view.is_leaving_or_stopping(*node)
            && view.nodes.get(node).is_some_and(|measured| {
                let stable = view.options.server_stabilization_time;
                measured.healthy
                    && measured.answers(view)
                    && (measured.caught_up_for.is_some_and(|time| time >= stable)
                        || test_injects_bug!(PromotedUnproven))
            })
    };
    let learners = view.configuration.learners.iter().copied();
    learners.filter(fit).collect()
}

/// Plans one membership change for all nodes that have asked to leave (rule: graceful leave). Learners that have caught up
/// replace the leaving voters. If there are too few such learners, the voter set shrinks, but its size stays odd and does not
/// fall below `min_voters`. For that, some leaving voters may have to stay (`kept`). `None` if no member leaves.
fn plan_leaves(view: &View<'_>) -> Option<Plan> {
    let is_member = |node: &&NodeId| view.configuration.contains(**node);
    let leavers: BTreeSet<NodeId> = view.leaving.iter().filter(is_member).copied().collect();
    if leavers.is_empty() {
        return None;
    }
    let voters_before = view.configuration.voters.len();
    let fewest_voters = match test_injects_bug!(LeavesBelowMinVoters) {
        true => 1,
        false => view.options.min_voters.min(voters_before),
    };
    let mut plan = unchanged_plan(view, format!("{} node(s) asked to leave", leavers.len()));
    // A requested change does not count for the hourly limit of automatic changes.
    plan.automatic = false;
    plan.voters.retain(|voter| !leavers.contains(voter));
    for learner in ready_learners(view) {
        if plan.voters.len() < voters_before {
            plan.voters.insert(learner);
        }
    }
    // If too few voters remain, leaving voters must stay, in this order. The leader is the last to be held back.
    let voters = &view.configuration.voters;
    let mut may_be_kept: Vec<NodeId> = leavers.intersection(voters).copied().collect();
    may_be_kept.sort_unstable_by_key(|node| (*node == view.leader, *node));
    // Each `?` below gives up the plan if no suitable voter is left.
    let mut may_be_kept = may_be_kept.into_iter();
    while plan.voters.len() < fewest_voters {
        plan.voters.insert(may_be_kept.next()?);
    }
    // An even number of voters tolerates no more failures than one voter less. So demote one, or at the minimum keep one more.
    if plan.voters.len().is_multiple_of(2) && !test_injects_bug!(EvenVoters) {
        if plan.voters.len() > fewest_voters {
            let quietest = longest_silent_voter(view, &plan.voters)?;
            plan.voters.remove(&quietest);
        } else {
            plan.voters.insert(may_be_kept.next()?);
        }
    }
    plan.kept = &leavers & &plan.voters;
    plan.removed = &leavers - &plan.voters;
    Some(plan)
}

/// Some voters are shutting down, and will come back. Proposes a smaller set of voters without them, if the cluster can then
/// survive the loss of more nodes than with the present set (rule: stops that shrink the voters). This is so when three of five
/// stay, or one of three; it is not when four of five stay, or two of three.
///
/// The new voters are those that answer the leader and do not stop, and learners that have caught up, in an odd number. The
/// others become learners, and are promoted again when they are back (rule: a stop removes nobody). The caller checks whether
/// the change is safe now.
pub fn plan_stops(view: &View<'_>) -> Option<Plan> {
    let old_voters = &view.configuration.voters;
    let stopping = old_voters.intersection(view.stopping).count();
    // If most voters are full, no change can be committed, and a stop must not wait for one.
    if stopping == 0 || !view.configuration.is_quorum(|it| !view.is_full(it)) {
        return None;
    }
    let stays = |voter: &NodeId| !view.is_leaving_or_stopping(*voter) && view.hears(*voter);
    let mut voters: BTreeSet<NodeId> = old_voters.iter().copied().filter(stays).collect();
    // How many running voters may be lost, so that a majority of all voters remains. `None`, which is less than
    // `Some(0)`: there is no majority even now.
    let tolerance = |running: usize, all: usize| running.checked_sub(all / 2 + 1);
    let old_tolerance = tolerance(voters.len(), old_voters.len());
    let mut promoted = ready_learners(view);
    // At most one learner for each voter that is missing.
    promoted.truncate(old_voters.len() - voters.len());
    // Make the number odd: promote one learner less, or else drop a voter.
    let is_even = (voters.len() + promoted.len()).is_multiple_of(2);
    if is_even && !test_injects_bug!(EvenVoters) {
        let spared_learner = promoted.pop();
        if spared_learner.is_none() {
            voters.remove(&longest_silent_voter(view, &voters)?);
        }
    }
    voters.extend(promoted);
    let count = voters.len();
    // All of the new voters are running.
    let new_tolerance = tolerance(count, count);
    let mut helps = new_tolerance > old_tolerance;
    helps |= test_injects_bug!(ShrinksForNothing) && count > 0;
    if !helps || test_injects_bug!(StopsChangeNothing) {
        return None;
    }
    let reason = format!("{stopping} voter(s) stop: {count} vote until they are back");
    let mut plan = unchanged_plan(view, reason);
    // A requested change does not count for the hourly limit of automatic changes.
    plan.automatic = false;
    plan.voters = voters;
    if test_injects_bug!(StopRemoves) {
        plan.removed = old_voters & view.stopping;
    }
    Some(plan)
}

/// The nodes in `waiting` have asked the leader for permission to shut down. Returns how long the leader delays its answer, in
/// the hope that another node comes up and keeps the cluster running (rule: stops that shrink the voters). Zero: no delay.
///
/// `STARTING_TIME` is the few seconds that a node needs to start, and `MAX_STOP_GRACE` the longest delay allowed.
pub fn patience_of_stops(view: &View<'_>, waiting: &BTreeSet<NodeId>) -> Duration {
    if let Some(plan) = plan_stops(view) {
        // Case 1: the voter set will shrink. If only one voter would remain, wait for a dropped voter that was in contact a
        // moment ago. It may be restarting, and with it the data would stay on two disks.
        let was_just_heard = |node: &NodeView| node.absent_for() < STARTING_TIME;
        let may_restart = |node| view.nodes.get(node).is_some_and(was_just_heard);
        let mut demoted_voters = view.configuration.voters.difference(&plan.voters);
        let one_may_return =
            demoted_voters.any(|node| !waiting.contains(node) && may_restart(node));
        let waits = plan.voters.len() == 1
            && one_may_return
            && !test_injects_bug!(AloneWhileAnotherRestarts);
        return if waits { STARTING_TIME } else { Duration::ZERO };
    }
    // Case 2: a reachable voter remains, so there is no need to wait.
    let stays = |node: &NodeId| !view.is_leaving_or_stopping(*node);
    let mut voters = view.configuration.voters.iter();
    if voters.any(|voter| stays(voter) && view.hears(*voter)) {
        return Duration::ZERO;
    }
    // Case 3: no reachable voter remains. Perhaps an operator is replacing all nodes at once. Wait as long as allowed for a
    // node that is about to join, or for a reachable learner. For any other member, wait as long as a node needs to start.
    let may_join = |node: &NodeId| {
        stays(node) && !view.is_full(*node) && !view.configuration.removed.contains(node)
    };
    if view.joinable.iter().any(may_join) {
        return MAX_STOP_GRACE;
    }
    let wait_for = |node: &NodeId| match stays(node) && view.hears(*node) {
        true => MAX_STOP_GRACE,
        false => STARTING_TIME,
    };
    // The members that do not wait for permission themselves. If there are none, there is no delay.
    let members = view.configuration.members();
    let longest = members.difference(waiting).map(wait_for).max();
    longest.unwrap_or_default()
}

fn longest_silent_voter(view: &View<'_>, voters: &BTreeSet<NodeId>) -> Option<NodeId> {
    let silence = |node: &NodeId| view.nodes.get(node).map(NodeView::absent_for);
    let others = voters.iter().copied().filter(|node| *node != view.leader);
    others.max_by_key(silence)
}

fn voters_where(view: &View<'_>, condition: impl Fn(&NodeView) -> bool) -> Vec<NodeId> {
    let is_meant = |voter: &NodeId| view.nodes.get(voter).is_some_and(&condition);
    let voters = view.configuration.voters.iter().copied();
    voters.filter(is_meant).collect()
}

/// Replaces each voter that has been silent or full for `dead_server_timeout` by a learner that has caught up, as far as there are such
/// learners (rule: dead voter). That voter is not removed: the caller makes it a learner. `None` if nobody can be replaced.
fn plan_replacement(view: &View<'_>) -> Option<Plan> {
    let limit = match test_injects_bug!(VoterDeadAtOnce) {
        true => view.options.elect_timeout_max,
        false => view.options.dead_server_timeout,
    };
    let dead = voters_where(view, |it| it.absent_for() >= limit);
    let swaps: Vec<_> = dead.into_iter().zip(ready_learners(view)).collect();
    let (first, _) = swaps.first()?;
    let seconds = view.options.dead_server_timeout.as_secs_f32();
    let (kind, lack) = match view.nodes.get(first)?.silent_for >= limit {
        true => ("silent", "contact"),
        false => ("full", "room for entries"),
    };
    let reason = format!(
        "{} {kind} voter(s) replaced, {first} first: no {lack} for {seconds} s",
        swaps.len()
    );
    let mut plan = unchanged_plan(view, reason);
    for (dead, learner) in swaps {
        plan.voters.remove(&dead);
        if test_injects_bug!(ReplacedIsRemoved) {
            plan.removed.insert(dead);
        }
        plan.voters.insert(learner);
    }
    Some(plan)
}

/// Plans to remove the nodes that have been unreachable for `remove_server_timeout` (days, by default). All such learners are
/// removed. The voter set shrinks by exactly two or not at all, so that its size stays odd, and never below `min_voters`.
/// `None` if no node is removed.
fn plan_removal(view: &View<'_>) -> Option<Plan> {
    let limit = view.options.remove_server_timeout;
    let hours = limit.as_secs() / 3600;
    let mut plan = unchanged_plan(view, format!("removed after {hours} h without contact"));
    let gone = |node: &&NodeId| view.nodes.get(node).is_some_and(|n| n.silent_for >= limit);
    let learners = view.configuration.learners.iter();
    plan.removed = learners.filter(gone).copied().collect();
    let dead = voters_where(view, |it| it.silent_for >= limit);
    if let Some(first) = dead.first()
        && plan.voters.len() >= view.options.min_voters + 2
    {
        plan.voters.remove(first);
        plan.removed.insert(*first);
        if let Some(second) = dead.get(1) {
            plan.voters.remove(second);
            plan.removed.insert(*second);
        } else {
            // There is no second one to remove, so another voter becomes a learner.
            let demoted = longest_silent_voter(view, &plan.voters)?;
            plan.voters.remove(&demoted);
        }
    }
    (!plan.removed.is_empty()).then_some(plan)
}

/// Plans to promote learners that have caught up, until there are as many voters as the option `voters` says. The number of
/// voters must stay odd (rule: odd number of voters). `None` if nobody can be promoted.
fn plan_promotion(view: &View<'_>) -> Option<Plan> {
    let mut promoted = ready_learners(view);
    let before = view.configuration.voters.len();
    promoted.truncate(view.options.voters.saturating_sub(before));
    let target = before + promoted.len();
    if target.is_multiple_of(2) && !test_injects_bug!(EvenVoters) {
        // The number would be even. Normally, promote one learner less. But below `min_voters`, add an unreachable learner
        // instead: with three voters of which two run, each write is on two disks, and with a single voter only on one (rule: a
        // stop removes nobody).
        let absent = absent_learner(view).filter(|_| target < view.options.min_voters);
        match absent {
            Some(absent) if !test_injects_bug!(TwoGoOnWithOneVote) => promoted.push(absent),
            _ => _ = promoted.pop(),
        }
    }
    if promoted.is_empty() {
        return None;
    }
    let target = before + promoted.len();
    let mut plan = unchanged_plan(view, format!("voters grow from {before} to {target}"));
    // Automatic changes have an hourly limit. Growing back to `min_voters` is exempt from it.
    plan.automatic = before >= view.options.min_voters;
    plan.voters.extend(promoted);
    Some(plan)
}

/// The learner that has been silent or full for the shortest time. A learner that may just be starting is left out: it will soon be a
/// spare.
fn absent_learner(view: &View<'_>) -> Option<NodeId> {
    let learners = view.configuration.learners.difference(view.leaving);
    let silence = learners.filter_map(|node| Some((view.nodes.get(node)?.absent_for(), *node)));
    let absent = silence.filter(|(silence, _)| *silence >= STARTING_TIME);
    absent.min().map(|(_, node)| node)
}

/// Plans to add the nodes that gossip has discovered (`joinable`) as learners. A removed id is never added again (rule: removed
/// for good). `None` if no node joins.
fn plan_joins(view: &View<'_>) -> Option<Plan> {
    let is_new = |node: &&NodeId| {
        !view.configuration.contains(**node)
            && (!view.configuration.removed.contains(node) || test_injects_bug!(RemovedReturns))
            && !view.is_leaving_or_stopping(**node)
    };
    let joining = view
        .joinable
        .iter()
        .filter(is_new)
        .take(MAX_JOINS_PER_CHANGE);
    let mut joining: Vec<NodeId> = joining.copied().collect();
    // The reason is filled in below, when the number is known.
    let mut plan = unchanged_plan(view, String::new());
    plan.learners.extend(&joining);
    // If there are many learners, this removes those that have been unreachable for long.
    make_room(view, &mut plan);
    // If there are still too many, fewer nodes join.
    while plan.learners.len() > MAX_LEARNERS
        && !test_injects_bug!(LearnersWithoutLimit)
        && let Some(node) = joining.pop()
    {
        plan.learners.remove(&node);
    }
    plan.reason = format!("{} node(s) joined as learners", joining.len());
    (!joining.is_empty()).then_some(plan)
}

/// If there are too many learners, removes those that have been silent for longest (rule: a stop removes
/// nobody). Learners that answer, or may just be restarting, stay.
fn make_room(view: &View<'_>, plan: &mut Plan) {
    let silence = |node: &NodeId| view.nodes.get(node).map(|measured| measured.silent_for);
    let limit = view.options.dead_server_timeout;
    let silent = plan.learners.iter();
    let silent = silent.filter_map(|node| Some((silence(node)?, *node)));
    let mut silent: Vec<_> = silent.filter(|(silence, _)| *silence >= limit).collect();
    silent.sort_unstable();
    while plan.learners.len() > LEARNER_PLACES
        && !test_injects_bug!(NoRoomForNewcomers)
        && let Some((_, node)) = silent.pop()
    {
        plan.learners.remove(&node);
        plan.removed.insert(node);
    }
}

/// Plans to spread the votes evenly over the zones, if the cluster can then survive the loss of any zone (rule: votes follow zones).
/// The leader keeps its vote. `None` if no vote moves.
///
/// Only this plan takes votes from nodes that work. A change whose new voters store nothing is never committed, and stops all writes. So
/// the plan waits until all voters answer, and asks more of a spare than other plans do. In each change, most of the voters must be
/// steady and keep their votes: they can then commit without the spares.
fn plan_spreading(view: &View<'_>) -> Option<Plan> {
    let old_voters = &view.configuration.voters;
    let is_known = |voter: &NodeId| view.hears(*voter) && view.zone_of(*voter) != NO_ZONE;
    if !old_voters.iter().all(is_known)
        || !view.has_budget(SPREADING_BUDGET_PERCENT)
        || test_injects_bug!(ZonesIgnored)
    {
        return None;
    }
    let options = view.options;
    let long = (options.elect_timeout_max * STEADY_TIMEOUTS).min(options.dead_server_timeout);
    let is_proven = |spare: &NodeId| {
        let measured = view.nodes.get(spare);
        measured.is_some_and(|it| it.steady_for >= long && it.zone != NO_ZONE)
    };
    let mut spares = BTreeSet::from_iter(ready_learners(view).into_iter().filter(is_proven));
    let minority = old_voters.len() / 2;
    // The voters after each move.
    let mut steps = Vec::new();
    let mut voters = old_voters.clone();
    while let Some((voter, spare)) = best_move(view, &voters, &spares) {
        voters.remove(&voter);
        spares.remove(&spare);
        voters.insert(spare);
        steps.push(voters.clone());
    }
    if voters
        .iter()
        .any(|it| view.votes_in_zone_of(*it, &voters) > minority)
    {
        return None;
    }
    let is_steady = |it: &&NodeId| view.is_steady(**it);
    steps.retain(|voters| voters.intersection(old_voters).filter(is_steady).count() > minority);
    let reason = format!("{} vote(s) moved to other zones", steps.len());
    Some(Plan {
        voters: steps.pop()?,
        ..unchanged_plan(view, reason)
    })
}

/// A voter of the zone with the most votes, and a spare of the zone with the fewest. `None` if a vote that moves from the one to the
/// other would not make the zones more even.
fn best_move(
    view: &View<'_>,
    voters: &BTreeSet<NodeId>,
    spares: &BTreeSet<NodeId>,
) -> Option<(NodeId, NodeId)> {
    let votes = |node: &NodeId| view.votes_in_zone_of(*node, voters);
    let spare = spares.iter().copied().min_by_key(votes)?;
    let followers = voters.iter().copied().filter(|voter| *voter != view.leader);
    // In a zone, a voter that is not steady loses its vote first.
    let voter = followers.max_by_key(|voter| (votes(voter), !view.is_steady(*voter)))?;
    (votes(&voter) >= votes(&spare) + 2).then_some((voter, spare))
}
