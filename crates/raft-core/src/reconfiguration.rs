//! Changes of the configuration (§6; joint consensus, chapter 4 of the dissertation; rules: membership).
//!
//! There is one change at a time. The leader appends a change of voters as a joint configuration, which decides
//! from that moment. When it is committed, the leader appends C_new, even if an earlier leader appended the
//! joint one. A new leader proposes no change before an entry of its own term is committed (rule: one change at
//! a time).
//!
//! A node that stops tells the leader, and ends when it gets the answer (rules: stopping). The reconciler's
//! [`plan_stops`] decides whether the others are better off without its vote. If they are not, as when a single
//! node restarts, the answer comes at once. If they are, the answer comes when the change is committed, because
//! the change may need the node's acknowledgement. The leader remembers the stop for as long as the node may
//! take to end, and counts it if another node stops meanwhile.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use crate::agreement::Agreement;
use crate::configuration::{Configuration, MAX_CONFIGURATION_NODES, MAX_REASON_BYTES};
use crate::entry::Payload;
use crate::ids::{Boot, Index, NodeId, Position, Time};
use crate::io::{Effect, Event, Refusal, RequestId};
use crate::options::Options;
use crate::progress::Progress;
use crate::raft::{Raft, Role};
use crate::reconciler::{
    MAX_STOP_GRACE, NodeView, Plan, View, patience_of_stops, plan_stops, reconcile,
};

/// How many requests to leave or to stop may wait. The next one is refused.
pub const MAX_WAITING_REQUESTS: usize = 1024;

/// A leave that was not possible for this long is void. A node that leaves on SIGTERM waits 5 s longer than
/// this. So it hears whether it stays in the configuration, unless its request needed more than those 5 s to arrive.
const LEAVE_PATIENCE: Duration = Duration::from_secs(15);

const BUDGET_PERIOD: Duration = Duration::from_secs(3600);

/// A leader's memory of changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Reconfiguring {
    leaves: BTreeMap<NodeId, Leaving>,
    stops: BTreeMap<NodeId, Stop>,
    /// Until then the leader waits for further stops.
    gathers_until: Option<Time>,
    /// Nodes that a committed configuration removed, and until when they still get the log.
    departing: BTreeMap<NodeId, Time>,
    /// When the automatic changes of the last hour were made.
    automatic: VecDeque<Time>,
    /// Something has changed since the reconciler was last asked.
    needs_plan: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Leaving {
    since: Time,
    /// The start that asked, if its number is known.
    boot: Option<Boot>,
    requests: Vec<RequestId>,
    /// The node must stay a voter. It hears so when the change that decided this is committed.
    kept: bool,
    /// A person takes the node out (rule: an order names one node).
    by_operator: bool,
}

/// A node that has said that it is about to end.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Stop {
    since: Time,
    /// The start that ends.
    boot: Boot,
    /// By then the node has ended, or was killed.
    until: Time,
    /// The requests that wait for the answer. Empty when it was given.
    requests: Vec<RequestId>,
    /// If the leader itself stops: it has tried to hand over.
    handed_over: bool,
}

impl Reconfiguring {
    /// Whether the node leaves or stops.
    pub(crate) fn is_leaving_or_stopping(&self, node: NodeId) -> bool {
        self.leaves.contains_key(&node) || self.stops.contains_key(&node)
    }

    /// The nodes that wait for permission to end, and since when.
    fn unanswered_stops(&self) -> impl Iterator<Item = (NodeId, Time)> {
        let waiting = self.stops.iter().filter(|(_, it)| !it.requests.is_empty());
        waiting.map(|(node, stop)| (*node, stop.since))
    }

    pub(crate) fn waiting_requests(&self) -> Vec<RequestId> {
        let leaves = self.leaves.values().flat_map(|leaving| &leaving.requests);
        let stops = self.stops.values().flat_map(|stop| &stop.requests);
        leaves.chain(stops).copied().collect()
    }

    pub(crate) fn next_deadline(&self) -> Time {
        self.gathers_until.unwrap_or(Time::NEVER)
    }

    /// Calls `change` for every point in time that is remembered here (see `canonical`).
    pub(crate) fn for_each_time(&mut self, change: &mut dyn FnMut(&mut Time)) {
        let leaves = self.leaves.values_mut().map(|leaving| &mut leaving.since);
        let stops = self.stops.values_mut();
        let stops = stops.flat_map(|stop| [&mut stop.since, &mut stop.until]);
        let others = self.gathers_until.iter_mut().chain(&mut self.automatic);
        let others = others.chain(self.departing.values_mut());
        leaves.chain(stops).chain(others).for_each(change);
    }

    /// The reconciler is to be asked again: something has changed, or time has passed.
    pub(crate) fn request_replanning(&mut self) {
        self.needs_plan = true;
    }
}

impl Raft {
    /// Handles a request that `node` leave the cluster permanently. The leader only records it here. It answers later, when a
    /// configuration change has removed the node, or when it turns out that the node must stay. A node that does not lead
    /// refuses.
    pub(crate) fn leave(&mut self, request: RequestId, node: NodeId) {
        // Another leader may drop a configuration that is not committed, and the node would be a member again.
        let (index, configuration) = self.configuration();
        if self.is_leader() && index <= self.commit_index && !configuration.contains(node) {
            let sentence = format!("{node} is not in the configuration");
            // Not a member: answer at once with "removed" (`true`).
            return self.send_leave_answers(vec![request], true, &sentence);
        }
        // Record the node's restart counter (`boot`), so that the request can be dropped if the node restarts.
        let (since, boot) = (self.now, self.boots.get(&node).copied());
        let Some(changes) = self.changes_or_refuse(request) else {
            return;
        };
        let is_first_leave = changes.leaves.is_empty();
        let leaving = changes.leaves.entry(node).or_insert_with(|| Leaving {
            since,
            boot,
            ..Leaving::default()
        });
        leaving.requests.push(request);
        changes.request_replanning();
        if is_first_leave {
            // The change relies only on nodes that have answered since this request, so ask them all now.
            self.heartbeat();
        }
    }

    /// The leader's memory of changes, to note a request there. None if the request was refused, because this node does not
    /// lead, or because too many wait.
    fn changes_or_refuse(&mut self, request: RequestId) -> Option<&mut Reconfiguring> {
        let waiting = self
            .leading_mut()
            .map(|it| it.reconfiguring.waiting_requests());
        let refusal = match waiting {
            None => Some(self.not_leader()),
            Some(waiting) => (waiting.len() >= MAX_WAITING_REQUESTS).then_some(Refusal::Overloaded),
        };
        if let Some(reason) = refusal {
            self.refuse(request, reason);
            return None;
        }
        self.changes()
    }

    fn changes(&mut self) -> Option<&mut Reconfiguring> {
        self.leading_mut().map(|leading| &mut leading.reconfiguring)
    }

    /// Answers requests to leave.
    fn send_leave_answers(&mut self, requests: Vec<RequestId>, removed: bool, sentence: &str) {
        for request in requests {
            self.effect(Effect::LeaveDecided {
                request,
                removed,
                sentence: sentence.to_owned(),
            });
        }
    }

    /// Answers nodes that stop: they may end.
    fn permit_stops(&mut self, requests: Vec<RequestId>, sentence: &str) {
        for request in requests {
            let sentence = sentence.to_owned();
            self.effect(Effect::StopDecided { request, sentence });
        }
    }

    /// Appends the configuration that a request asks for, or refuses the request.
    pub(crate) fn change_for(&mut self, request: RequestId, next: Result<Configuration, Refusal>) {
        match next {
            Ok(next) => {
                let term = self.term();
                let index = self.append_configuration(next);
                let position = Position { index, term };
                self.effect(Effect::Accepted { request, position });
            }
            Err(reason) => self.refuse(request, reason),
        }
    }

    /// Handles a node's request for permission to shut down temporarily (rule: a stop removes nobody). The leader only records
    /// it here. It answers later, when it has demoted the node to a learner or has found that unnecessary. `boot` is the
    /// restart counter of the process that shuts down, and `grace` is how long it can wait for the answer.
    pub(crate) fn stop(&mut self, request: RequestId, node: NodeId, boot: Boot, grace: Duration) {
        let now = self.now;
        // The request is out of date if the node has restarted since, or is no member.
        let is_obsolete =
            has_restarted_since(&self.boots, node, boot) || !self.configuration().1.contains(node);
        if is_obsolete && self.is_leader() {
            let sentence = format!("nothing waits for start {boot} of {node}");
            return self.permit_stops(vec![request], &sentence);
        }
        // Refuses the request if this node does not lead, or if too many requests wait.
        let Some(changes) = self.changes_or_refuse(request) else {
            return;
        };
        let fresh = Stop {
            since: now,
            boot,
            until: now,
            ..Stop::default()
        };
        let stop = changes.stops.entry(node).or_insert_with(|| fresh.clone());
        if stop.boot < boot {
            *stop = fresh; // The existing record is about an earlier process of the node.
        } else if stop.requests.is_empty() {
            // The node was answered before, and asks again. Restart the short wait for other nodes that shut down at the same
            // time.
            stop.since = now;
        }
        // The record expires at `until`.
        stop.until = stop.until.max(now + grace.min(MAX_STOP_GRACE));
        stop.requests.push(request);
        changes.request_replanning();
        self.probe_full_voters();
    }

    /// Before a stop, the leader appends an empty entry, to see whether voters that report a full log can still store it. In an idle
    /// cluster they lack no entry, so nothing else shows that.
    fn probe_full_voters(&mut self) {
        let (now, configuration) = (self.now, self.configuration().1);
        let may_append = self.may_reconfigure() && !self.log_full;
        let Some(leading) = self.leading_mut().filter(|_| may_append) else {
            return;
        };
        let mut is_in_doubt = false;
        for (node, peer) in &mut leading.progress {
            if configuration.is_voter(*node) && peer.health.log_full && peer.full_since.is_none() {
                (peer.full_since, is_in_doubt) = (Some(now), true);
            }
        }
        if is_in_doubt {
            self.append_as_leader(Payload::Noop);
            self.replicate_to_all();
        }
    }

    /// Remembers the number of starts that a peer has reported.
    pub(crate) fn note_boot(&mut self, peer: NodeId, boot: Boot) {
        let configuration = self.configuration().1;
        self.boots.retain(|node, _| configuration.contains(*node));
        if configuration.contains(peer) {
            let known = self.boots.entry(peer).or_default();
            *known = boot.max(*known);
        }
    }

    /// The leader drops obsolete requests to shut down (`stops`) or to leave the cluster (`leaves`), and answers them. A
    /// request is obsolete if it has timed out, or if its node has restarted since it asked (rule: late news of a stop).
    /// `boots` has the latest restart counter of each node.
    fn drop_obsolete_requests(&mut self) {
        let (now, boots) = (self.now, &self.boots);
        let Role::Leader(leading) = &mut self.role else {
            return;
        };
        let changes = &mut leading.reconfiguring;
        let is_obsolete = |node: &NodeId, stop: &mut Stop| {
            let timed_out = now >= stop.until && !test_injects_bug!(GraceOfStopIgnored);
            timed_out || has_restarted_since(boots, *node, stop.boot)
        };
        let stops: Vec<_> = changes.stops.extract_if(.., is_obsolete).collect();
        let is_obsolete = |node: &NodeId, leaving: &mut Leaving| {
            // A removal that an operator has requested stays valid after a restart.
            let boot = leaving.boot.filter(|_| !leaving.by_operator);
            let runs_again = boot.is_some_and(|boot| has_restarted_since(boots, *node, boot));
            let timed_out = now.since(leaving.since) >= LEAVE_PATIENCE;
            runs_again || (timed_out && !test_injects_bug!(GraceOfStopIgnored))
        };
        let leaves: Vec<_> = changes.leaves.extract_if(.., is_obsolete).collect();
        // An obsolete shutdown request is simply permitted. An obsolete leave is refused.
        for (_, stop) in stops {
            self.permit_stops(stop.requests, "the node runs again, or its time is over");
        }
        for (node, leaving) in leaves {
            let sentence = format!(
                "{node} stays: too few of the other voters answer, or it runs again. Nothing was changed; ask again"
            );
            // `false`: the node was not removed.
            self.send_leave_answers(leaving.requests, false, &sentence);
        }
    }

    /// The leader gives permission to shut down to those waiting nodes for which `may_stop` is true. The answer says whether
    /// the node is still a voter. Only the requests are taken out of `stops`: the record stays, because later plans must know
    /// that the node is down.
    fn answer_stops(&mut self, may_stop: impl Fn(NodeId) -> bool) {
        let configuration = self.configuration().1;
        let Some(leading) = self.leading_mut() else {
            return;
        };
        let stops = leading.reconfiguring.stops.iter_mut();
        let settled = stops.filter(|(node, _)| may_stop(**node));
        let settled: Vec<_> = settled
            .map(|(node, stop)| (*node, std::mem::take(&mut stop.requests)))
            .collect();
        for (node, requests) in settled {
            let sentence = match configuration.is_voter(node) {
                true => format!("{node} stops, and stays a voter"),
                false => format!("{node} stops, and does not vote until it is back"),
            };
            self.permit_stops(requests, &sentence);
        }
    }

    /// A leader that stops hands over first, and leaves the decision about its stop to the next leader. It
    /// tries once, and only if a healthy voter is there. Returns whether it is handing over.
    fn hands_over_before_stop(&mut self) -> bool {
        let id = self.id;
        let stop = self.changes().and_then(|it| it.stops.get_mut(&id));
        match stop {
            Some(stop) if !stop.handed_over => stop.handed_over = true,
            _ => return false,
        }
        if !self.has_sound_successor() {
            return false;
        }
        self.transfer(None, None);
        self.leading_mut().is_none_or(|it| it.transfer.is_some())
    }

    /// A person takes a node out: it leaves, and does not come back by itself.
    pub(crate) fn expel(&mut self, request: RequestId, node: NodeId) {
        self.leave(request, node);
        let leaving = self.changes().and_then(|it| it.leaves.get_mut(&node));
        if let Some(leaving) = leaving {
            leaving.by_operator = !test_injects_bug!(ExpulsionForgotten);
        }
    }

    /// Marks the nodes that a person takes out with this change, if all programs in the cluster can read that
    /// mark (rule: programs of different versions).
    fn mark_expelled(&mut self, next: Configuration) -> Configuration {
        let mut marked = next.clone();
        if let Some(changes) = self.changes() {
            let by_operator = changes.leaves.iter().filter(|(_, it)| it.by_operator);
            let by_operator = by_operator.map(|(node, _)| *node);
            let removed = by_operator.filter(|node| next.removed.contains(node));
            marked.expelled.extend(removed);
        }
        match marked.format() == next.format() || self.everyone_reads(marked.format()) {
            true => marked,
            false => next,
        }
    }

    /// A peer that has acknowledged the log up to this index lacks no more than one batch.
    fn kept_up_index(&self) -> Index {
        let slack = self.options.max_batch_entries as u64;
        self.log.last().index.saturating_sub(slack)
    }

    /// Takes note whether a peer keeps up or has fallen behind.
    pub(crate) fn note_catching_up(&mut self, peer: NodeId) {
        let (now, kept_up) = (self.now, self.kept_up_index());
        if let Some(progress) = self.progress_of(peer) {
            let keeps_up = progress.match_index >= kept_up && progress.match_index > 0;
            let since = progress.caught_up_since.unwrap_or(now);
            progress.caught_up_since = keeps_up.then_some(since);
        }
        self.request_replanning();
    }

    /// The reconciler is to be asked again, if this node leads: something has changed, or time has passed.
    pub(crate) fn request_replanning(&mut self) {
        if let Some(changes) = self.changes() {
            changes.request_replanning();
        }
    }

    /// Whether this leader may append a configuration now. Before it has committed an entry of its own term, it does not
    /// know whether the latest configuration is committed. Then, or while that one is not committed, there must be no other
    /// change.
    pub(crate) fn may_reconfigure(&self) -> bool {
        let Some(leading) = self.leading() else {
            return false;
        };
        let known =
            self.commit_index >= leading.noop_index || test_injects_bug!(ChangeBeforeOwnTerm);
        let settled =
            known && (self.configuration().0 <= self.commit_index || test_injects_bug!(TwoChanges));
        settled && leading.transfer.is_none() && self.log.dissolved_at.is_none()
    }

    /// The leader appends the next configuration entry, if one is needed and the previous one is committed. It makes one change
    /// at a time, in the order of priority below. Besides the members, a configuration holds a few cluster-wide settings.
    pub(crate) fn reconfigure(&mut self) {
        let now = self.now;
        // The leader waits briefly to batch shutdown requests. Clear that timer when it has expired, or it would fire again and
        // again.
        if let Some(changes) = self.changes() {
            changes.gathers_until.take_if(|until| now >= *until);
        }
        if !self.may_reconfigure() {
            return;
        }
        let configuration = self.configuration().1;
        // A bug for tests only: a joint configuration is never ended.
        if configuration.is_joint() && test_injects_bug!(JointNotEnded) {
            return;
        }
        // `Some` if the offset that converts entry timestamps to dates (the *calendar*) has drifted from the voters' clocks.
        let date_corrected = self.with_corrected_date(&configuration);
        if date_corrected.is_some() {
            // Starts the pause before the next correction.
            self.delay_next_calendar();
        }
        // 1. End a joint configuration with C_new (§6).
        if configuration.is_joint() {
            // A corrected date need not wait for an entry of its own.
            let configuration = date_corrected.as_ref().unwrap_or(&configuration);
            self.append_configuration(configuration.leave_joint());
            return;
        }
        // 2. Correct the date, or record that all members can read a newer log format.
        if let Some(next) = date_corrected.or_else(|| self.announcement(&configuration)) {
            self.append_configuration(next);
            return;
        }
        // The rest runs only when `needs_plan` was set, for example by a request, a commit or a heartbeat.
        let needs_plan = self.changes().map(|it| std::mem::take(&mut it.needs_plan));
        if needs_plan != Some(true) {
            return;
        }
        // 3. Activate a newer version of the state machine.
        if let Some(next) = self.with_newer_version(&configuration) {
            self.append_configuration(next);
            return;
        }
        // 4. Change the membership.
        if let Some(plan) = self.next_plan(&configuration) {
            if plan.automatic
                && let Some(changes) = self.changes()
            {
                changes.automatic.push_back(now); // Counts for the limit per hour.
            }
            self.carry_out(&configuration, plan);
        }
    }

    /// The same configuration with a newer version of the state machine, if one can come into force now (rule: version in
    /// force). A cluster that takes no entries yet waits for its second member, whose program may be older.
    fn with_newer_version(&self, configuration: &Configuration) -> Option<Configuration> {
        let version = self.newer_version(configuration)?;
        let next = Configuration {
            newer_version: version,
            reason: format!("version {version} of the state machine came into force"),
            ..configuration.clone()
        };
        (configuration.grown && self.everyone_reads(next.format())).then_some(next)
    }

    /// Collects what the leader knows of all nodes in a [`View`], and asks [`reconcile`] for the next membership change. `None`
    /// if no change is needed, or if the leader must wait first. A *leave* is a request to be removed permanently, and a *stop*
    /// is a request to shut down temporarily.
    fn next_plan(&mut self, configuration: &Configuration) -> Option<Plan> {
        let (now, options, leader) = (self.now, self.options.clone(), self.id);
        // The nodes that gossip has discovered.
        let joinable = self.members.iter().filter(|hint| hint.joinable);
        let joinable: BTreeSet<NodeId> = joinable.map(|hint| hint.node).collect();
        self.drop_obsolete_requests();
        // A peer counts as caught up if it has acknowledged this index.
        let caught_up_index = self.kept_up_index();
        let configuration_index = self.configuration().0;
        let leading = self.leading_mut()?;
        let nodes = leading.progress.iter();
        let nodes = nodes.map(|(node, peer)| {
            (
                *node,
                node_view(peer, &options, now, caught_up_index, configuration_index),
            )
        });
        let nodes: BTreeMap<NodeId, NodeView> = nodes.collect();
        let changes = &mut leading.reconfiguring;
        // Automatic changes are limited per hour, so only those of the last hour count.
        let is_old = |at: &mut Time| now.since(*at) >= BUDGET_PERIOD;
        while changes.automatic.pop_front_if(is_old).is_some() {}
        // `kept`: it is decided already that the node must stay.
        let undecided = changes.leaves.values().filter(|leaving| !leaving.kept);
        let first_leave = undecided.map(|leaving| leaving.since).min();
        let since_first_leave = first_leave.map_or(Duration::MAX, |since| now.since(since));
        // Wait briefly for more leaves, so that one change covers them all (rule: graceful leave). Plan again in the next step.
        if since_first_leave < options.leave_gathering_time && !test_injects_bug!(LeavesNotGathered)
        {
            changes.needs_plan = true;
            return None;
        }
        let view = View {
            leader,
            configuration,
            nodes: &nodes,
            joinable: &joinable,
            leaving: &changes.leaves.keys().copied().collect(),
            stopping: &changes.stops.keys().copied().collect(),
            // A node counts as reachable only if it has answered since the first undecided leave. Without such a leave this is
            // `Duration::MAX`, which adds no condition.
            contact: since_first_leave,
            options: &options,
            automatic_changes: changes.automatic.len(),
        };
        // Stops can delay the change for three reasons: more of them may arrive; the leader itself stops, and transfers
        // leadership first; or a replacement node may still come up.
        if self.must_wait_before_stops(&view)
            || self.hands_over_before_stop()
            || self.permit_or_postpone_stops(&view)
        {
            return None;
        }
        reconcile(&view)
    }

    /// Whether the leader must wait before it decides about *stops*: requests of nodes to shut down (rule: stops that shrink
    /// the voters). It waits for three things. First, a moment for further stops, so that one change covers them all. Second,
    /// until each remaining voter has answered since the first stop, because a voter that has not may be down too.
    /// Third, until it is clear whether a voter that calls its log full still stores entries: a new leader does not know that yet.
    fn must_wait_before_stops(&mut self, view: &View<'_>) -> bool {
        let (now, options) = (self.now, view.options);
        let peers = self.leading().into_iter().flat_map(|it| &it.progress);
        let voters = peers.filter(|(node, _)| view.configuration.is_voter(**node));
        let mut full_since = voters.filter_map(|(_, it)| it.full_since);
        let a_voter_may_be_full = full_since.any(|it| now.since(it) < options.elect_timeout_max);
        let Some(changes) = self.changes() else {
            return true; // This node does not lead, so it decides nothing.
        };
        let first_stop_at = changes.unanswered_stops().map(|(_, since)| since).min();
        // The smaller voter set without the stopping nodes, if shrinking helps.
        let plan = plan_stops(view);
        // If no stop waits for an answer, a voter only needs to have answered within the election timeout.
        let max_silence = first_stop_at.map_or(options.elect_timeout_min, |since| now.since(since));
        let a_voter_is_unheard = plan.iter().flat_map(|plan| &plan.voters).any(|voter| {
            let silence = view.nodes.get(voter).map(|node| node.silent_for);
            silence.is_some_and(|silence| silence >= max_silence)
                && !test_injects_bug!(StaleContactCounts)
        });
        // Further stops matter only if the voters will change, or if the leader itself stops and has not yet tried to transfer
        // leadership (`handed_over`): its successor should be a node that stays.
        let own_stop = changes.stops.get(&view.leader);
        let more_stops_matter = plan.is_some() || own_stop.is_some_and(|stop| !stop.handed_over);
        // The end of the wait for further stops; `None` if it is over or pointless. It is stored as a timer.
        let wait_until = first_stop_at.map(|since| since + options.leave_gathering_time);
        let wait_until = wait_until.filter(|wait_until| {
            now < *wait_until && more_stops_matter && !test_injects_bug!(StopsNotGathered)
        });
        let wait_begins_now = wait_until.is_some() && changes.gathers_until.is_none();
        changes.gathers_until = wait_until;
        let waits = wait_until.is_some()
            || a_voter_is_unheard
            || (a_voter_may_be_full && first_stop_at.is_some());
        // Makes the leader check again in its next step.
        changes.needs_plan |= waits;
        if wait_begins_now {
            self.heartbeat(); // The answers show which nodes are still there.
        }
        waits
    }

    /// Decides about the nodes that wait for permission to shut down (*stops*). They all get it now, unless the voter set must
    /// shrink first, or the leader still waits for another node to come up and take over. [`patience_of_stops`] says how long
    /// it waits for such a node, counted from the first request.
    ///
    /// Returns true if the voter set should shrink, but the caller must postpone that because of this wait.
    fn permit_or_postpone_stops(&mut self, view: &View<'_>) -> bool {
        let changes = self.leading().map(|leading| &leading.reconfiguring);
        let unanswered = || {
            changes
                .into_iter()
                .flat_map(Reconfiguring::unanswered_stops)
        };
        let max_wait = patience_of_stops(view, &unanswered().map(|(node, _)| node).collect());
        let first_stop = unanswered().map(|(_, since)| since).min();
        let waits_for_another_node = first_stop.is_some_and(|since| self.now < since + max_wait);
        let voters_change = plan_stops(view).is_some();
        // If the voters change, the nodes get their permission later, when that change is committed.
        if !voters_change && !waits_for_another_node {
            self.answer_stops(|_| true);
        }
        voters_change && waits_for_another_node
    }

    /// Makes the plan the next configuration of the log. If voters change, this is a joint configuration
    /// (§6). If the plan changes nothing, only answers the nodes that asked to leave. If it names more nodes than a
    /// configuration may have, nothing is changed.
    fn carry_out(&mut self, current: &Configuration, plan: Plan) {
        // Mark the nodes that asked to leave but must stay (`kept`), so that enough voters remain.
        if let Some(changes) = self.changes() {
            for (node, leaving) in &mut changes.leaves {
                leaving.kept |= plan.kept.contains(node);
            }
        }
        let voters_change = plan.voters != current.voters;
        if !voters_change && plan.removed.is_empty() && plan.learners == current.learners {
            return self.answer_leaves(); // All nodes that asked to leave have to stay.
        }
        let mut reason = plan.reason;
        reason.truncate(reason.floor_char_boundary(MAX_REASON_BYTES));
        let nodes = plan.voters.len() + plan.learners.len();
        // Ids of removed nodes stay in the configuration, so they need room, too.
        let tombstones = current.removed.len() + plan.removed.len();
        if nodes.max(tombstones) > MAX_CONFIGURATION_NODES as usize {
            return self.event(Event::ConfigurationFull { nodes, tombstones });
        }
        // `mark_expelled` records which nodes an operator has removed, so that they do not join again by themselves. It does so
        // only if all members can read that record.
        let next = self.mark_expelled(Configuration {
            // The old voters, C_old. Empty unless the configuration is joint.
            outgoing: match voters_change && !test_injects_bug!(JointLeftOut) {
                true => current.voters.clone(),
                false => BTreeSet::new(),
            },
            voters: plan.voters,
            learners: plan.learners,
            removed: match test_injects_bug!(TombstonesForgotten) {
                true => plan.removed,
                false => &current.removed | &plan.removed,
            },
            // A new cluster accepts client entries (`grown`) once it has had a second node.
            grown: current.grown || nodes > 1,
            reason,
            agreement: match test_injects_bug!(AgreementForgotten) {
                true => Agreement::default(),
                false => current.agreement.clone(),
            },
            ..current.clone()
        });
        self.append_configuration(next);
    }

    /// The leader appends a configuration entry, which takes effect at once (§6), and replicates it to all members. Returns its
    /// index.
    pub(crate) fn append_configuration(&mut self, next: Configuration) -> Index {
        let next = Arc::new(next);
        let index = self.append_as_leader(Payload::Configuration(next.clone()));
        self.event(Event::ConfigurationAppended {
            index,
            reason: next.reason.clone(),
            joint: next.is_joint(),
            voters: next.voters.len(),
            learners: next.learners.len(),
        });
        // Begin to track the replication to new members.
        let (now, peers) = (self.now, self.others());
        if let Some(leading) = self.leading_mut() {
            for peer in peers {
                let progress = leading.progress.entry(peer);
                progress.or_insert_with(|| Progress::new(index, now));
            }
        }
        self.heartbeat();
        self.replicate_to_all();
        // Entries may be committed by this configuration already, if it has fewer voters.
        self.advance_commit_index();
        index
    }

    /// The leader calls this whenever the commit index has grown. If the latest configuration is committed and not joint, the change
    /// is complete: nodes that asked to leave or to shut down get their answers, and the leader steps down if it is no voter any more.
    pub(crate) fn on_configuration_committed(&mut self) {
        let (index, configuration) = self.configuration();
        // Index 0 means that the log has no configuration.
        if index > self.commit_index || configuration.is_joint() || index == 0 {
            return;
        }
        self.answer_leaves();
        // A node that waits to shut down may do so now if it is no voter.
        self.answer_stops(|node| !configuration.is_voter(node));
        // Removed nodes still get the log for a while, so that they hear of their removal.
        let until = self.now + self.options.elect_timeout_max;
        if let Some(leading) = self.leading_mut() {
            let departing = &mut leading.reconfiguring.departing;
            for peer in leading.progress.keys() {
                if !configuration.contains(*peer) {
                    departing.entry(*peer).or_insert(until);
                }
            }
            // The next change may begin now.
            leading.reconfiguring.request_replanning();
        }
        // Rule: one change at a time. A leader that is no voter any more steps down.
        let is_no_voter = !configuration.is_voter(self.id) && !test_injects_bug!(OutsiderLeads);
        if is_no_voter && self.is_leader() {
            self.step_down("it is no voter of the new configuration");
        }
    }

    /// Stops sending the log to nodes that were removed a while ago. Until then they could hear that the
    /// configuration without them is committed, even if a message was lost (rule: graceful leave).
    pub(crate) fn stop_feeding_removed(&mut self) {
        let now = self.now;
        let Some(leading) = self.leading_mut() else {
            return;
        };
        let progress = &mut leading.progress;
        leading.reconfiguring.departing.retain(|peer, until| {
            if now >= *until {
                progress.remove(peer);
            }
            now < *until
        });
    }

    /// Answers the requests to leave the cluster that are decided: the node is no longer in the configuration, or it must stay a
    /// voter (`kept`), because too few would remain. `expelled` nodes were taken out by an operator, and do not join again by themselves.
    fn answer_leaves(&mut self) {
        let configuration = self.configuration().1;
        let Some(leading) = self.leading_mut() else {
            return;
        };
        let leaves = &mut leading.reconfiguring.leaves;
        let is_settled =
            |node: &NodeId, leaving: &mut Leaving| leaving.kept || !configuration.contains(*node);
        let settled: Vec<_> = leaves.extract_if(.., is_settled).collect();
        for (node, leaving) in settled {
            let removed = !configuration.contains(node);
            let sentence = if configuration.expelled.contains(&node) {
                format!("{node} left for good, and stays out until a person wants it back")
            } else if removed {
                format!("{node} left the configuration for good")
            } else {
                format!(
                    "{node} stays a voter, because no other node can take its place. First start a new node, and ask again some \
                     seconds after it was taken in"
                )
            };
            self.send_leave_answers(leaving.requests, removed, &sentence);
        }
    }
}

/// Whether the node has started again since start number `boot`. Then nothing that it said about its end before counts
/// (rule: late news of a stop).
fn has_restarted_since(boots: &BTreeMap<NodeId, Boot>, node: NodeId, boot: Boot) -> bool {
    boots.get(&node).is_some_and(|heard| *heard > boot) && !test_injects_bug!(LateStopCounts)
}

/// A peer that fell silent cannot reset its `caught_up_since`, so ignore that time once the log has gone on
/// without the peer.
fn node_view(
    peer: &Progress,
    options: &Options,
    now: Time,
    kept_up: Index,
    configuration_index: Index,
) -> NodeView {
    let caught_up_since = peer.caught_up_since.filter(|_| peer.match_index >= kept_up);
    NodeView {
        silent_for: now.since(peer.last_contact),
        full_for: now.since(peer.full_since.unwrap_or(now)),
        answered: peer.answered,
        caught_up_for: caught_up_since.map(|since| now.since(since)),
        healthy: !peer.health.disk_sick && !peer.health.state_machine_sick,
        zone: peer.health.zone,
        // In an idle cluster, only the last change shows whether the peer still stores entries.
        steady_for: match peer.match_index >= configuration_index {
            true => peer.steady_for(options, now),
            false => Duration::ZERO,
        },
    }
}
