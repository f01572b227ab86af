//! Which node is fit to lead, and when a leader that cannot serve clients hands over to a node that can (rules:
//! fit successor; pause between hand-overs).
//!
//! Every answer to a heartbeat has a report ([`Health`]): how far the node's state machine has applied the log,
//! how long the last syncs took, whether the log may grow. These reports decide the order of succession (rule:
//! order of succession). Whenever the driver reports the same of the leader's own node ([`Input::Condition`]),
//! the leader asks [`Raft::due_hand_over`] whether it has a trouble for which it should hand over, and to which
//! node. A slow leader is better than none: if no other node is better off, the leader goes on.
//!
//! [`Input::Condition`]: crate::Input::Condition

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use crate::formats::{OLDEST_FORMAT, Versions};
use crate::ids::{Index, NodeId, Time};
use crate::io::Event;
use crate::leader::Leading;
use crate::message::{HandOver, Health, Trouble};
use crate::progress::Progress;
use crate::raft::Raft;

/// A leader hands over if its state machine has not answered for this long. A process that is restarted at once
/// needs less.
const PROGRAM_PATIENCE: Duration = Duration::from_millis(500);

/// A disk whose syncs take less is fast enough: a hand-over would cost clients more time than it saves.
const SLOW_SYNC: Duration = Duration::from_millis(100);

/// A leader hands over for its slow disk only if the successor's syncs are at least so many times as fast.
const MUCH_FASTER: u32 = 4;

/// The shortest and the longest pause between two hand-overs for the same trouble (rule: pause between
/// hand-overs).
const PAUSE: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(300));

/// The pause after any attempt to hand over, in multiples of `elect_timeout_max`. Clients have to wait while a
/// successor does not take over.
const ATTEMPTS_PAUSE: u32 = 2;

/// The state machine of this node, as the driver last reported it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Program {
    /// It does not answer.
    silent: bool,
    /// The last entry that the running instance has applied.
    pub(crate) applied: Index,
    /// The log time at which it wants to be called next, in milliseconds (rule: timers).
    pub(crate) timer_ms: Option<u64>,
    /// The versions that it can run (rule: version in force).
    pub(crate) versions: Versions,
    /// An entry that was committed at `since`: the state machine should apply it soon.
    owed: Index,
    /// See `owed`.
    since: Time,
    /// At the last report it had not applied `owed`.
    is_behind: bool,
}

impl Program {
    /// The driver reports what the running instance has applied; none if it does not answer. `committed`: the
    /// last entry that it could apply by now.
    pub(crate) fn update(&mut self, applied: Option<Index>, committed: Index, now: Time) {
        let keeps_up = applied.is_some_and(|applied| applied >= self.owed);
        let has_died = applied.is_none() && !self.is_behind;
        if keeps_up || has_died {
            (self.owed, self.since) = (committed, now);
        }
        self.is_behind = !keeps_up;
        self.silent = applied.is_none();
        self.applied = applied.unwrap_or(0);
    }

    /// For how long the state machine has been behind, or silent.
    fn behind_for(&self, now: Time) -> Duration {
        match self.is_behind {
            true => now.since(self.since),
            false => Duration::ZERO,
        }
    }

    pub(crate) fn for_each_time(&mut self, change: &mut dyn FnMut(&mut Time)) {
        change(&mut self.since);
    }
}

/// For each trouble the time of the last hand-over that this node has heard of, and how many there were in a
/// row.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct HandOvers(BTreeMap<Trouble, (Time, u32)>);

fn pause_after(times: u32) -> Duration {
    let doubled = 1 << times.saturating_sub(1).min(16);
    PAUSE.0.saturating_mul(doubled).min(PAUSE.1)
}

impl HandOvers {
    /// No hand-over for that trouble before this time.
    fn next(&self, trouble: Trouble) -> Time {
        let last = self.0.get(&trouble);
        last.map_or(Time(0), |(at, times)| *at + pause_after(*times))
    }

    /// The hand-overs that still count. One is forgotten when its own pause is over and the longest pause has
    /// passed as well.
    fn recent(&self, now: Time) -> impl Iterator<Item = HandOver> {
        let fresh = move |(at, times): &(Time, u32)| now < *at + pause_after(*times) + PAUSE.1;
        let recent = self.0.iter().filter(move |(_, last)| fresh(last));
        recent.map(move |(trouble, (at, times))| HandOver {
            trouble: *trouble,
            ago: now.since(*at),
            times: *times,
        })
    }

    /// This node hands over for that trouble.
    fn note(&mut self, trouble: Trouble, now: Time) {
        let before = self.recent(now).find(|last| last.trouble == trouble);
        let times = before.map_or(0, |last| last.times).saturating_add(1);
        self.0.insert(trouble, (now, times));
    }

    /// Another node has sent the hand-overs that it knows. Keeps the latest one for each trouble.
    fn hear(&mut self, theirs: &[HandOver], now: Time) {
        for last in theirs {
            let ago = u64::try_from(last.ago.as_micros()).unwrap_or(u64::MAX);
            let at = Time(now.0.saturating_sub(ago));
            let known = self.0.get(&last.trouble);
            if known.is_none_or(|(known_at, _)| at > *known_at) {
                self.0.insert(last.trouble, (at, last.times));
            }
        }
    }

    pub(crate) fn for_each_time(&mut self, change: &mut dyn FnMut(&mut Time)) {
        for (at, _) in self.0.values_mut() {
            change(at);
        }
    }
}

impl Raft {
    /// What this node reports of itself in its answers to heartbeats.
    pub fn health(&self) -> Health {
        let owes_long = self.program_lag() >= self.options.elect_timeout_max;
        Health {
            disk_sick: self.disk.sick,
            state_machine_sick: self.program.silent || owes_long,
            stopping: self.stopping,
            applied_index: self.program.applied,
            sync: self.syncs().1,
            log_full: self.log_full,
            versions: self.program.versions,
            clock_ms: self.clock_ms(self.id),
            zone: self.options.zone,
        }
    }

    /// Whether the state machine of this node kept up with the committed entries when the driver last reported
    /// it.
    pub fn program_keeps_up(&self) -> bool {
        !self.program.is_behind
    }

    /// For how long the state machine of this node has been behind the committed entries, or silent.
    pub fn program_lag(&self) -> Duration {
        self.program.behind_for(self.now)
    }

    /// How long a sync takes on this node's disk, if a single slow one is ignored after it has ended.
    pub fn usual_sync(&self) -> Duration {
        let ([last, before], usual_bytes) = (self.disk.syncs, self.options.max_batch_bytes);
        let under_way = self.disk.syncing_for(self.now, usual_bytes);
        last.min(before).max(under_way.unwrap_or_default())
    }

    /// How long the last two syncs of this node's disk took, the shorter first. A sync that is not over yet
    /// counts as soon as it is slow.
    fn syncs(&self) -> (Duration, Duration) {
        let [last, before] = self.disk.syncs;
        let under_way = self
            .disk
            .syncing_for(self.now, self.options.max_batch_bytes);
        let (one, other) = match under_way {
            Some(so_far) if so_far >= SLOW_SYNC => (so_far, last),
            _ => (last, before),
        };
        (one.min(other), one.max(other))
    }

    /// Takes the daemon's periodic health report about this node. A leader that cannot serve clients well transfers leadership,
    /// if another voter is healthier (rule: fit successor).
    ///
    /// Three values describe the state machine (`self.program`): the last entry that it has `applied` (`None` if it does not
    /// respond), the time of its next timer, and the `versions` of its behaviour that it supports.
    pub(crate) fn on_condition(
        &mut self,
        applied: Option<Index>,
        (timer_ms, versions): (Option<u64>, Versions),
        log_full: bool,
    ) {
        let committed = self.reported_commit_index;
        // Tracks for how long the state machine has lagged behind the commit index.
        self.program.update(applied, committed, self.now);
        self.program.timer_ms = timer_ms;
        let previous = std::mem::replace(&mut self.program.versions, versions);
        if previous != versions {
            // The cluster may be able to upgrade to a newer version now.
            self.request_replanning();
        }
        self.log_full = log_full;
        if let Some((trouble, successor)) = self.due_hand_over() {
            // Clients must wait during a transfer, so a failed attempt must not be repeated at once.
            let until = self.now + self.options.elect_timeout_max * ATTEMPTS_PAUSE;
            if let Some(leading) = self.leading_mut() {
                leading.no_hand_over_before = until;
            }
            self.event(Event::CannotServe { trouble, successor });
            self.transfer(Some(successor), Some(trouble));
        }
    }

    /// The trouble for which this leader should hand over, and the node that should lead (rule: fit successor).
    /// None if the leader has no trouble, if no other node is better off, or if the last hand-over for that
    /// trouble was not long enough ago (rule: pause between hand-overs).
    fn due_hand_over(&self) -> Option<(Trouble, NodeId)> {
        let leading = self.leading()?;
        let due = |trouble: &Trouble| {
            let suffers = self.suffers_from(*trouble) && !test_injects_bug!(UnfitLeadsOn);
            suffers && self.may_hand_over(leading, *trouble)
        };
        let mut troubles = Trouble::ALL.into_iter().filter(due);
        troubles.find_map(|trouble| Some((trouble, self.healthier_successor(leading, trouble)?)))
    }

    fn suffers_from(&self, trouble: Trouble) -> bool {
        match trouble {
            Trouble::Program => self.program_lag() >= PROGRAM_PATIENCE,
            Trouble::Room => self.log_full,
            Trouble::Disk => self.syncs().0 >= SLOW_SYNC,
        }
    }

    fn may_hand_over(&self, leading: &Leading, trouble: Trouble) -> bool {
        // If the state machine is silent, clients get no answer at all, so no pause can help them.
        let is_silent = trouble == Trouble::Program && self.program.silent;
        let paused =
            self.now < self.hand_overs.next(trouble) && !test_injects_bug!(HandOverWithoutPause);
        // While the voters change, the successor might need this node for every commit. So the change is finished
        // first.
        let (index, configuration) = self.configuration();
        let is_settled = index <= self.commit_index && !configuration.is_joint();
        is_settled
            && leading.transfer.is_none()
            && self.now >= leading.no_hand_over_before
            && (is_silent || !paused)
    }

    /// The voter to which this leader should transfer leadership because of its own `trouble`: the best-ranked reachable voter
    /// that has neither the same trouble nor a worse one, according to its last heartbeat reply.
    ///
    /// From worst to mildest, the troubles are: `Program` (the state machine lags or does not respond), `Room` (the log is
    /// full), and `Disk` (fsync is slow).
    fn healthier_successor(&self, leading: &Leading, trouble: Trouble) -> Option<NodeId> {
        // The shorter of this node's last two fsync times.
        let (own_sync, _) = self.syncs();
        let is_healthier = |peer: &Progress| {
            let report = peer.health;
            if report.applied_index == 0 {
                // The peer has applied nothing yet, or runs an older release (`OLDEST_FORMAT`) that does not report its applied
                // index. The latter may well be healthy, so it is worth a try, but only if our own state machine does not
                // respond at all.
                let own_is_silent = trouble == Trouble::Program && self.program.silent;
                return own_is_silent && peer.format == OLDEST_FORMAT && !report.state_machine_sick;
            }
            let keeps_up = !report.state_machine_sick && !self.is_behind(&report);
            // A time of zero means "not measured".
            let syncs_faster = !report.sync.is_zero() && report.sync * MUCH_FASTER <= own_sync;
            match trouble {
                // `owed` is the committed entry that our own state machine is late in applying.
                Trouble::Program => keeps_up && report.applied_index >= self.program.owed,
                Trouble::Room => keeps_up && !report.log_full,
                Trouble::Disk => keeps_up && !report.log_full && syncs_faster,
            }
        };
        let may_succeed = |peer: &Progress| {
            let is_fit = !peer.health.disk_sick && is_healthier(peer);
            !self.is_away(peer) && (is_fit || test_injects_bug!(AnySuccessorTakesOver))
        };
        let mut order = self.order_of_succession().into_iter();
        order.find(|voter| leading.progress.get(voter).is_some_and(may_succeed))
    }

    /// Whether the state machine of the reporting node lacks more than one batch of committed entries.
    fn is_behind(&self, report: &Health) -> bool {
        let batch = self.options.max_batch_entries as u64;
        report.applied_index.saturating_add(batch) < self.commit_index
    }

    /// Whether this leader has not heard the peer of late, or not at all yet.
    pub(crate) fn is_away(&self, peer: &Progress) -> bool {
        let silent = self.now.since(peer.last_contact);
        !peer.answered || silent >= self.options.elect_timeout_min
    }

    /// Ranks the other voters as successors of this leader, best first (rule: order of succession). Empty if this node does not
    /// lead. The criteria, most important first: reachable and healthy; fast fsync; a state machine that keeps up; the longest
    /// matching log.
    pub(crate) fn order_of_succession(&self) -> Vec<NodeId> {
        let Some(leading) = self.leading() else {
            return Vec::new();
        };
        let configuration = self.configuration().1;
        let mut successors = Vec::new();
        for voter in &configuration.voters {
            // Leave out a node that is about to stop or to leave (rule: graceful leave), and a node whose disk may
            // have lost entries (rule: rolled-back disk).
            if let Some(peer) = leading.progress.get(voter)
                && !self.is_suspect(*voter)
                && !self.is_leaving_or_stopping(*voter)
            {
                let report = &peer.health;
                // Older releases do not report their applied index. It is 0 then, which must not count as lagging.
                let is_behind = report.applied_index > 0 && self.is_behind(report);
                let cannot_serve = self.is_away(peer) || report.is_sick();
                // The sort key: `false` comes before `true`.
                let handicaps = (cannot_serve, report.sync >= SLOW_SYNC, is_behind);
                successors.push((handicaps, Reverse(peer.match_index), *voter));
            }
        }
        successors.sort_unstable();
        successors.into_iter().map(|(_, _, voter)| voter).collect()
    }

    /// Whether the first node in that order answers, and has a healthy disk and state machine.
    pub(crate) fn has_sound_successor(&self) -> bool {
        let Some(leading) = self.leading() else {
            return false;
        };
        let first = self.order_of_succession().into_iter().next();
        let peer = first.and_then(|successor| leading.progress.get(&successor));
        peer.is_some_and(|peer| {
            let is_sick = peer.health.disk_sick || peer.health.state_machine_sick;
            !self.is_away(peer) && !is_sick
        })
    }

    // ---- what is known of earlier hand-overs (rule: pause between hand-overs) ----

    /// For the successor, and for all who may lead later.
    pub(crate) fn recent_hand_overs(&self) -> Vec<HandOver> {
        self.hand_overs.recent(self.now).collect()
    }

    pub(crate) fn note_hand_over(&mut self, trouble: Trouble) {
        self.hand_overs.note(trouble, self.now);
    }

    pub(crate) fn hear_of_hand_overs(&mut self, theirs: &[HandOver]) {
        if !test_injects_bug!(HandOverForgotten) {
            self.hand_overs.hear(theirs, self.now);
        }
    }
}
