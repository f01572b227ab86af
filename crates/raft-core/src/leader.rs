//! What only a leader has, its timers, and the entries that clients send (§5.3, `digest_entries`).

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use crate::entry::{Entry, Payload};
use crate::ids::{Index, NodeId, Time};
use crate::io::{Effect, Proposal, Refusal};
use crate::message::{Heartbeat, Message};
use crate::progress::Progress;
use crate::raft::{Raft, Role};
use crate::reads::LeaderReads;
use crate::reconfiguration::Reconfiguring;
use crate::transfer::Transfer;

/// When a client repeats a command of fewer bytes, the leader appends it again: to look for the first copy
/// would cost more.
const MIN_SOUGHT_BYTES: usize = 16 << 10;

/// The shortest log time between two empty entries for the same timer, in milliseconds. A state machine that has more to
/// do than it can do at once gets several.
const TIMER_PAUSE_MS: u64 = 10;

/// The longest log time without an entry while a state machine wants to be called, in milliseconds. The next leader counts
/// from the last entry on, so a change of leader costs a timer no more than this.
const IDLE_MAX_MS: u64 = 60_000;

/// State on leaders, reinitialised after election (figure 2).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Leading {
    /// The time of the last entry that it found when it was elected, and what has passed since (rules: idle sessions;
    /// log time does not jump).
    log_time: Duration,
    /// Index of the no-op of its own term: once that is committed, so is all before it (§5.4.2).
    pub(crate) noop_index: Index,
    pub(crate) progress: BTreeMap<NodeId, Progress>,
    next_heartbeat: Time,
    pub(crate) reads: LeaderReads,
    pub(crate) transfer: Option<Transfer>,
    /// Before this time the leader does not hand over because of its own trouble.
    pub(crate) no_hand_over_before: Time,
    pub(crate) reconfiguring: Reconfiguring,
    /// Before this time the leader does not change the calendar by itself (rule: dates).
    pub(crate) next_calendar: Time,
    /// Index and bytes of every entry that is not committed.
    uncommitted: VecDeque<(Index, usize)>,
    uncommitted_bytes: usize,
}

impl Leading {
    /// Log time by this leader's clock, as of the last step.
    pub(crate) fn log_time_ms(&self) -> u64 {
        u64::try_from(self.log_time.as_millis()).unwrap_or(u64::MAX)
    }

    /// Adds the time since the last step to log time. A longer time than `most` means that this process did not run: all
    /// that clients have sent meanwhile, such as a sign of life, still waits (rule: log time does not jump).
    pub(crate) fn pass(&mut self, time: Duration, most: Duration) {
        let most = if test_injects_bug!(LogTimeJumps) {
            time
        } else {
            most
        };
        self.log_time = self.log_time.saturating_add(time.min(most));
    }

    pub(crate) fn match_index(&self, peer: NodeId) -> Index {
        let progress = self.progress.get(&peer);
        progress.map_or(0, |progress| progress.match_index)
    }

    pub(crate) fn for_each_time(&mut self, change: &mut dyn FnMut(&mut Time)) {
        change(&mut self.next_heartbeat);
        change(&mut self.no_hand_over_before);
        change(&mut self.next_calendar);
        for progress in self.progress.values_mut() {
            progress.for_each_time(change);
        }
        self.reads.for_each_time(change);
        self.reconfiguring.for_each_time(change);
        let transfer = self.transfer.iter_mut();
        transfer.for_each(|transfer| change(&mut transfer.deadline));
    }

    pub(crate) fn committed_up_to(&mut self, index: Index) {
        while let Some((_, bytes)) = self.uncommitted.pop_front_if(|(at, _)| *at <= index) {
            self.uncommitted_bytes -= bytes;
        }
    }
}

impl Raft {
    pub(crate) fn is_leader(&self) -> bool {
        self.leading().is_some()
    }

    /// The state that only a leader has. None if this node does not lead.
    pub(crate) fn leading(&self) -> Option<&Leading> {
        match &self.role {
            Role::Leader(leading) => Some(leading),
            _ => None,
        }
    }

    pub(crate) fn leading_mut(&mut self) -> Option<&mut Leading> {
        match &mut self.role {
            Role::Leader(leading) => Some(leading),
            _ => None,
        }
    }

    /// How far one of the others has come. None if this node does not lead, or does not send the log to that one.
    pub(crate) fn progress_of(&mut self, peer: NodeId) -> Option<&mut Progress> {
        self.leading_mut()?.progress.get_mut(&peer)
    }

    /// The nodes to which this leader sends the log: the others in the configuration, and those that the latest
    /// configuration removes, until it is committed.
    pub(crate) fn receivers(&self) -> Vec<NodeId> {
        let peers = self.leading().map(|leading| leading.progress.keys());
        peers.unwrap_or_default().copied().collect()
    }

    /// Counts log time from the last entry on, as if this leader had been elected just now (rule: idle sessions).
    pub(crate) fn restart_log_time(&mut self) {
        let last = Duration::from_millis(self.log.last_log_time_ms);
        if let Some(leading) = self.leading_mut() {
            leading.log_time = last;
        }
    }

    /// Begins to lead (figure 2, "Leaders"): appends a no-op of the new term, and sends heartbeats and
    /// entries to all others. Reads that waited for a leader are answered here from now on.
    pub(crate) fn start_leading(&mut self) {
        let last = self.log.last();
        // Replicate to the members of the latest configuration, and also to nodes whose removal may still be uncommitted (rule:
        // one change at a time).
        let mut peers = self.others();
        peers.extend(self.committed_configuration().1.members());
        // After a restart the commit index may be too low, and the "committed" configuration too old. So add the last
        // configuration but one, unless the latest is known to be committed.
        let previous = self.configuration_in_doubt().unwrap_or_default();
        peers.extend(previous.members());
        peers.remove(&self.id);
        let progress = peers
            .into_iter()
            .map(|peer| (peer, Progress::new(last.index + 1, self.now)));
        // For backpressure the leader tracks (index, bytes) of uncommitted entries. Those of earlier terms count as one item.
        let mut uncommitted = VecDeque::new();
        let uncommitted_bytes = self.log.cost_from(self.commit_index + 1);
        if uncommitted_bytes > 0 {
            uncommitted.push_back((last.index, uncommitted_bytes));
        }
        self.role = Role::Leader(Box::new(Leading {
            // Log time, the clock that entries carry, goes on from the last entry.
            log_time: match test_injects_bug!(LogTimeBeginsAnew) {
                true => Duration::ZERO,
                false => Duration::from_millis(self.log.last_log_time_ms),
            },
            noop_index: last.index + 1,
            progress: progress.collect(),
            next_heartbeat: self.now,
            reads: LeaderReads::default(),
            transfer: None,
            // `now` here and in `next_calendar`: this leader has not tried a transfer or corrected the date yet.
            no_hand_over_before: self.now,
            reconfiguring: Reconfiguring::default(),
            next_calendar: self.now,
            uncommitted,
            uncommitted_bytes,
        }));
        // Nothing of an earlier term counts as committed before this entry is (§8; rule: reads of a new leader).
        if !test_injects_bug!(NoopLeftOut) {
            self.append_as_leader(Payload::Noop);
        }
        self.heartbeat();
        self.replicate_to_all();
        self.take_over_reads();
    }

    /// Appends an entry of the present term to the leader's own log (§5.3), and returns its index. The entry is stamped with log
    /// time, a clock that never goes back along the log, and counts for the limit of uncommitted bytes.
    pub(crate) fn append_as_leader(&mut self, payload: Payload) -> Index {
        let index = self.log.last().index + 1;
        let term = self.term();
        let mut entry = Entry {
            index,
            term,
            log_time_ms: self.log.last_log_time_ms,
            payload,
        };
        if let Some(leading) = self.leading_mut() {
            // The leader's clock, but never less than the time of the previous entry.
            entry.log_time_ms = match test_injects_bug!(LogTimeBeginsAnew) {
                true => leading.log_time_ms(),
                false => leading.log_time_ms().max(entry.log_time_ms),
            };
            let cost = entry.cost_bytes();
            leading.uncommitted.push_back((index, cost));
            leading.uncommitted_bytes += cost;
        }
        self.append_to_log(entry);
        index
    }

    /// Appends a batch of client requests to the log, and replicates it while the leader's own disk is still writing. Each
    /// request is answered with a refusal, or with the position of its entry.
    pub(crate) fn put_entries(&mut self, proposals: Vec<Proposal>) {
        let mut appended = false;
        for Proposal { request, payload } in proposals {
            match self.refusal_of(&payload) {
                Some(reason) => self.refuse(request, reason),
                None => {
                    // A retry of a large command whose first attempt is still uncommitted gets that position, and is not
                    // appended again.
                    let position = self.find_uncommitted(&payload).unwrap_or_else(|| {
                        appended = true;
                        self.append_as_leader(payload);
                        self.log.last()
                    });
                    self.effect(Effect::Accepted { request, position });
                }
            }
        }
        if appended && self.is_recovery_source {
            // Disaster recovery: a new cluster will begin with this node's log. There are no peers, so appended means
            // committed.
            self.commit_whole_log();
        } else if appended {
            self.replicate_to_all();
        }
    }

    /// The place of the same command of the same session, if it is in the log and uncommitted: its client got
    /// no answer in time and asks again. On a slow link a second copy would double the wait for everybody.
    fn find_uncommitted(&self, payload: &Payload) -> Option<crate::Position> {
        let Payload::Command(command) = payload else {
            return None;
        };
        let is_sought = command.session != 0 && command.bytes.len() >= MIN_SOUGHT_BYTES;
        if !is_sought || test_injects_bug!(RetryIsCopied) {
            return None;
        }
        self.log.find(command, self.commit_index + 1)
    }

    /// Why this node does not append a client's entry with this payload. `None` if it does.
    fn refusal_of(&self, payload: &Payload) -> Option<Refusal> {
        // A Skip is an operator's instruction not to run an entry that crashes the state machine (rule: skipped entry). It is
        // accepted even during a disaster recovery from this node's log, when nobody leads.
        if self.is_recovery_source && matches!(payload, Payload::Skip { .. }) {
            return None;
        }
        let Some(leading) = self.leading() else {
            return Some(self.not_leader());
        };
        // The cluster is being dissolved, so that its nodes can join another one.
        if self.log.dissolved_at.is_some() && !test_injects_bug!(AcceptsAfterDissolve) {
            return Some(Refusal::Dissolved);
        }
        if !payload.is_of_client() {
            return Some(Refusal::NotForClients);
        }
        if leading.transfer.is_some() && !test_injects_bug!(TransferTakesEntries) {
            return Some(Refusal::Transferring);
        }
        // A newly founded cluster accepts no client entries until its second node has joined, unless it was founded as a
        // single-node cluster.
        if !self.configuration().1.grown && !test_injects_bug!(AloneTakesEntries) {
            return Some(Refusal::Founding);
        }
        let limit = self.options.max_entry_bytes;
        if let Payload::Command(command) = payload
            && command.bytes.len() > limit
        {
            let bytes = command.bytes.len();
            return Some(Refusal::TooLarge { bytes, limit });
        }
        if matches!(payload, Payload::Skip { .. }) {
            // A stuck state machine causes a backlog, and a Skip is meant to end it (rule: skipped entry). So the limits below
            // do not apply to it.
            return None;
        }
        // Backpressure: refuse while replication or the state machine lags too far, or the own disk has stalled (`sick`).
        let uncommitted = self.log.last().index - self.commit_index;
        let unapplied = self.commit_index.saturating_sub(self.applied_index);
        let overloaded = uncommitted >= self.options.max_uncommitted_entries as u64
            || leading.uncommitted_bytes >= self.options.max_uncommitted_bytes
            || unapplied >= self.options.max_unapplied_entries
            || self.disk.sick;
        overloaded.then_some(Refusal::Overloaded)
    }

    // ---- timers ----

    pub(crate) fn leader_deadline(&self, leading: &Leading) -> Time {
        let transfer = leading.transfer.map(|transfer| transfer.deadline);
        leading
            .next_heartbeat
            .min(transfer.unwrap_or(Time::NEVER))
            .min(leading.reconfiguring.next_deadline())
            .min(leading.reads.next_deadline())
            .min(self.timer_entry_due(leading))
    }

    /// The time at which this leader must append an empty entry, so that a timer of the state machine fires (rule: timers). A
    /// state machine knows the time only from the timestamps (*log time*) of the entries that it applies, so in an idle cluster
    /// no timer would ever fire. `self.program` is the leader's own state machine, which reports when its next timer is due.
    fn timer_entry_due(&self, leading: &Leading) -> Time {
        let Some(timer_ms) = self.program.timer_ms else {
            return Time::NEVER;
        };
        let (last_index, last_entry_ms) = (self.log.last().index, self.log.last_log_time_ms);
        // The log already has an entry that will fire the timer when it is applied.
        let is_under_way = timer_ms <= last_entry_ms && self.program.applied < last_index;
        let may_append = leading.transfer.is_none() && !self.is_dissolving() && !self.log_full;
        if is_under_way || !may_append || test_injects_bug!(NobodyTicks) {
            return Time::NEVER;
        }
        // Keep a minimum distance from the last entry, so that timers cannot flood the log.
        let Some(earliest_ms) = last_entry_ms.checked_add(TIMER_PAUSE_MS) else {
            return Time::NEVER; // Log time cannot grow further.
        };
        let mut due_ms = timer_ms.max(earliest_ms);
        if !test_injects_bug!(IdleTimeForgotten) {
            // A new leader continues log time from the last entry, so the time since then would be lost. An entry at least
            // every `IDLE_MAX_MS` limits that loss.
            due_ms = due_ms.min(last_entry_ms.saturating_add(IDLE_MAX_MS));
        }
        // Convert from log time to this node's clock.
        self.now + Duration::from_millis(due_ms).saturating_sub(leading.log_time)
    }

    /// Appends that empty entry when its time has come.
    fn append_timer_entry(&mut self) {
        if let Some(leading) = self.leading()
            && self.now >= self.timer_entry_due(leading)
        {
            self.append_as_leader(Payload::Noop);
            self.replicate_to_all();
        }
    }

    pub(crate) fn run_leader_timers(&mut self) {
        self.expire_leader_reads();
        self.run_transfer();
        self.append_timer_entry();
        let due = self.leading_mut().map(|leading| leading.next_heartbeat);
        if due.is_some_and(|due| self.now >= due) {
            if !self.hears_quorum() && !test_injects_bug!(NoCheckQuorum) {
                return self.step_down("a majority has not answered for too long");
            }
            if self.blocks_writes() {
                self.step_down("its heartbeats reach a majority, and its entries do not: check the MTU of the network");
                return self.let_others_campaign_first();
            }
            self.stop_feeding_removed();
            self.heartbeat();
        }
        self.reconfigure();
    }

    /// Whether a majority has answered of late. A leader that is cut off from the majority steps down, so that
    /// clients look for the new one.
    pub(crate) fn hears_quorum(&self) -> bool {
        let Some(leading) = self.leading() else {
            return false;
        };
        let patience = self.options.elect_timeout_max;
        let is_heard = |peer: &Progress| self.now.since(peer.last_contact) < patience;
        self.majority_of(|node| {
            node == self.id || leading.progress.get(&node).is_some_and(is_heard)
        })
    }

    /// Whether the entries of this leader reach no majority, while other voters that are a majority by themselves answer, and can store
    /// entries (rule: entries that do not arrive).
    fn blocks_writes(&self) -> bool {
        let leading = self.leading();
        let Some(leading) = leading.filter(|_| !test_injects_bug!(BlockedLeaderLeadsOn)) else {
            return false;
        };
        let heard = |node| leading.progress.get(&node).filter(|it| !self.is_away(it));
        let is_blocked = |peer: &Progress| peer.is_blocked(&self.options, self.now);
        let can_store = |peer: &Progress| !peer.health.disk_sick && !peer.health.log_full;
        // If all blocked peers lack entries that others have received, the fault is probably on their side. Then a successor would
        // serve no reads.
        let committed = self.index_for_reads().unwrap_or(0);
        let mut peers = leading.progress.values();
        peers.any(|it| is_blocked(it) && it.match_index >= committed)
            && !self.majority_of(|node| {
                node == self.id || heard(node).is_some_and(|it| !is_blocked(it))
            })
            && self.majority_of(|node| heard(node).is_some_and(can_store))
    }

    /// Becomes a follower of nobody, in the same term.
    pub(crate) fn step_down(&mut self, reason: &'static str) {
        self.enter_term(self.term(), reason);
    }

    /// Tells all peers who leads, who may succeed, and what is committed.
    pub(crate) fn heartbeat(&mut self) {
        let interval = self.options.heartbeat_interval;
        let now = self.now;
        if let Some(leading) = self.leading_mut() {
            leading.next_heartbeat = now + interval;
            leading.reconfiguring.request_replanning();
        }
        let succession = self.order_of_succession();
        for peer in self.receivers() {
            self.send_heartbeat(peer, succession.clone());
        }
    }

    /// Sends a heartbeat to one peer, if this node leads. `succession` is the order in which the voters should campaign if this
    /// leader fails. `boot`, the leader's restart counter, identifies its process.
    pub(crate) fn send_heartbeat(&mut self, peer: NodeId, succession: Vec<NodeId>) {
        // Recent leadership transfers. A future leader must know them, so that it does not transfer back at once.
        let hand_overs = self.recent_hand_overs();
        let (term, boot, commit_index) = (self.term(), self.boot, self.commit_index);
        let Some(leading) = self.leading_mut() else {
            return;
        };
        // The peer echoes this number, which confirms our leadership for the waiting reads (§6.4).
        let round = leading.reads.round_in_flight();
        let Some(progress) = leading.progress.get_mut(&peer) else {
            return;
        };
        // Never more than the peer has acknowledged: its later entries may not be those of this leader.
        let commit_index = commit_index.min(progress.match_index);
        // Remember what the peer was told, to avoid a separate notice of the same commit index.
        progress.commit_told = progress.commit_told.max(commit_index);
        let heartbeat = Heartbeat {
            term,
            boot,
            commit_index,
            round,
            succession,
            hand_overs,
        };
        self.send(peer, Message::Heartbeat(heartbeat));
    }

    /// Whether the node is leaving the cluster or about to stop, as far as this leader knows (rule: graceful
    /// leave).
    pub(crate) fn is_leaving_or_stopping(&self, node: NodeId) -> bool {
        let Some(leading) = self.leading() else {
            return false;
        };
        let progress = leading.progress.get(&node);
        let stops = progress.is_some_and(|progress| progress.health.stopping);
        (stops || leading.reconfiguring.is_leaving_or_stopping(node))
            && !test_injects_bug!(LeaverInherits)
    }
}
