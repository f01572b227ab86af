//! Log replication (§5.3): many entries in one message, many messages under way, and a search for the place
//! where two logs differ.

use crate::dates::at_zero_ms;
use crate::entry::Entry;
use crate::ids::{Index, NO_ZONE, NodeId, Position};
use crate::io::{Effect, Event};
use crate::message::{
    AppendEntries, AppendEntriesReply, AppendOutcome, Heartbeat, HeartbeatReply, Message,
};
use crate::progress::Mode;
use crate::raft::{Raft, Role};

impl Raft {
    // ---- leader ----

    pub(crate) fn replicate_to_all(&mut self) {
        for peer in self.receivers() {
            self.append_entries_until_caught_up(peer);
        }
    }

    /// Sends to one peer the entries that it lacks, as far as its limits allow. Entries that are no longer in memory are first
    /// read from the disk; for those that are no longer in the log, a snapshot is offered. Each answer of the peer calls this
    /// function again.
    pub(crate) fn append_entries_until_caught_up(&mut self, peer: NodeId) {
        let max_bytes = self.options.max_batch_bytes;
        let max_entries = self.options.max_batch_entries;
        loop {
            let last = self.log.last().index;
            let Role::Leader(leading) = &mut self.role else {
                return;
            };
            let Some(progress) = leading.progress.get_mut(&peer) else {
                return;
            };
            let probing = matches!(progress.mode, Mode::Probe { .. });
            // Stop at the flow control limit, or when all is sent. A probe, which searches where the logs match, is sent even
            // without entries.
            if !progress.may_send(&self.options) || (progress.next_index > last && !probing) {
                return;
            }
            let from = progress.next_index;
            // The entries up to the base were compacted.
            if from <= self.log.base().index {
                return self.offer_snapshot(peer, from);
            }
            match self.log.slice(from, last, max_bytes, max_entries) {
                Some(entries) => self.send_entries(peer, from, entries),
                None => {
                    // This makes `may_send` false, and so ends the loop until the disk has answered.
                    progress.fetching = Some(from);
                    self.effect(Effect::Fetch {
                        peer,
                        from,
                        to: last,
                        max_bytes,
                    });
                }
            }
        }
    }

    /// The leader tells a peer to download its snapshot (§7), because the peer needs the committed entry `needed`, which is compacted
    /// or unreadable. The message has only a position; the peer fetches the bytes itself. Repeated while the peer makes no progress.
    ///
    /// If no snapshot covers the entry yet, the position is that of the entry. This node takes a snapshot when the peer asks for it.
    fn offer_snapshot(&mut self, peer: NodeId, needed: Index) {
        let (term, now) = (self.term(), self.now);
        let newest = self.log.snapshot().map(|snapshot| snapshot.position);
        let covering = newest.filter(|position| position.index >= needed);
        let Some(position) = covering.or_else(|| self.log.position_at(needed)) else {
            return;
        };
        let Some(progress) = self.progress_of(peer) else {
            return;
        };
        // Compaction tries to keep the entries after `pulling`. An earlier value stays: the peer may still be downloading that
        // snapshot.
        let is_first_offer = progress.pulling.is_none();
        progress.pulling.get_or_insert(position.index);
        progress.mode = Mode::Snapshot;
        progress.last_progress = now;
        // The offer to a dead peer is repeated with each attempt to connect, and would fill the text log.
        if is_first_offer {
            let index = position.index;
            self.event(Event::SnapshotOffered { peer, index });
        }
        self.send(peer, Message::InstallSnapshot { term, position });
    }

    /// Sends entries that begin at the index `from`. Does nothing if the entry before them is no longer in the log: a
    /// snapshot is offered then.
    fn send_entries(&mut self, peer: NodeId, from: Index, entries: Vec<Entry>) {
        let (commit_index, now) = (self.commit_index, self.now);
        let Some(previous) = self.log.position_at(from - 1) else {
            return;
        };
        let bytes = entries.iter().map(Entry::cost_bytes).sum();
        let last = from + entries.len() as Index - 1;
        let Some(progress) = self.progress_of(peer) else {
            return;
        };
        progress.sent(last, bytes, now);
        // The peer commits only entries that it has. If more is committed, it must be told again later.
        progress.commit_told = progress.commit_told.max(commit_index.min(last));
        self.send_append(peer, previous, entries);
    }

    fn send_append(&mut self, peer: NodeId, previous: Position, entries: Vec<Entry>) {
        let append = AppendEntries {
            term: self.term(),
            previous,
            entries,
            commit_index: self.commit_index,
        };
        self.send(peer, Message::AppendEntries(append));
    }

    /// The leader has asked its disk for entries from the index `from` on, which a peer needs and which are no longer in memory.
    /// Here they are. They are sent if the peer still needs them, and if the log has not changed meanwhile.
    pub(crate) fn on_fetched(&mut self, peer: NodeId, from: Index, entries: Vec<Entry>) {
        let now = self.now;
        let progress = self.progress_of(peer);
        // Ignore the result if this node no longer waits for it.
        let Some(progress) = progress.filter(|peer| peer.fetching == Some(from)) else {
            return;
        };
        progress.fetching = None;
        if progress.next_index != from {
            // The peer needs other entries by now.
            return self.append_entries_until_caught_up(peer);
        }
        let is_in_log = |(entry, index): (&Entry, Index)| {
            entry.index == index && self.log.matches(entry.position())
        };
        if !entries.is_empty() && entries.iter().zip(from..).all(is_in_log) {
            self.send_entries(peer, from, entries);
            self.append_entries_until_caught_up(peer);
        } else if entries.is_empty() && from <= self.commit_index {
            // The disk may be damaged here (rule: damaged log). It is read again before the offer is repeated.
            self.offer_snapshot(peer, from);
        } else if let Some(progress) = self.progress_of(peer) {
            // The disk could not read them now. Pretend that a probe is under way: so nothing is sent until that times out,
            // and then the leader tries again.
            progress.mode = Mode::asked(now);
        }
    }

    /// Asks a peer that has not acknowledged anything for a while whether the last entry has arrived. The
    /// entries are not sent again: on a slow link they may still be on their way, and a second copy would take
    /// as long again. The question is an AppendEntries without entries. It travels after the others on the
    /// same stream, and if something was lost, the refusal says from where on (§5.3).
    fn ask_what_arrived(&mut self, peer: NodeId) {
        let now = self.now;
        let Role::Leader(leading) = &mut self.role else {
            return;
        };
        let Some(progress) = leading.progress.get_mut(&peer) else {
            return;
        };
        let offers_snapshot = matches!(progress.mode, Mode::Snapshot);
        match self.log.position_at(progress.next_index - 1) {
            Some(last_sent) if !offers_snapshot && !test_injects_bug!(SlowIsLost) => {
                // Doubles the time until the next question, up to a limit.
                progress.asked(now);
                self.send_append(peer, last_sent, Vec::new());
            }
            // The peer needs a snapshot, or the last entry sent is compacted by now. Go back to searching where the logs match
            // (`probe`), which leads to a new offer of the snapshot.
            _ => progress.probe(now),
        }
    }

    /// A new stream to the peer was opened. Messages on the old one may be lost.
    pub(crate) fn on_connected(&mut self, peer: NodeId) {
        let (now, last) = (self.now, self.log.last().index);
        if let Some(progress) = self.progress_of(peer) {
            progress.note_new_stream(last, now);
            progress.probe(now);
            let succession = self.order_of_succession();
            self.send_heartbeat(peer, succession);
            self.append_entries_until_caught_up(peer);
        }
    }

    /// The leader takes a follower's answer to an AppendEntries (§5.3). An acknowledgement may commit entries; after a conflict
    /// the leader looks further back for the entry where the two logs agree. Then it sends the next entries.
    pub(crate) fn on_append_entries_reply(&mut self, from: NodeId, reply: &AppendEntriesReply) {
        let (now, last) = (self.now, self.log.last().index);
        let Some(progress) = self.progress_of(from) else {
            return;
        };
        progress.note_contact(now);
        match reply.outcome {
            AppendOutcome::Durable { index } if index > last => {
                return self.nonsense(from, "an acknowledgement beyond the end of the log");
            }
            AppendOutcome::Durable { index } => {
                progress.acknowledged(index, now);
                self.advance_commit_index();
                // Even if the commit index has not grown, this follower may only now be able to use it.
                self.tell_commit_index();
            }
            // A bug for tests only: a rejection counts as an acknowledgement.
            AppendOutcome::Conflict { refused, .. } if test_injects_bug!(ConflictAcknowledges) => {
                progress.acknowledged(refused.min(last), now);
                self.advance_commit_index();
            }
            AppendOutcome::Conflict { refused, hint } => {
                self.look_further_back(from, refused, hint)
            }
        }
        self.append_entries_until_caught_up(from);
        // A transfer of leadership may have waited for this follower to catch up.
        self.run_transfer();
    }

    /// The leader handles a rejected AppendEntries (§5.3): the peer lacks the entry at the index `refused`, or has it with
    /// another term. Moves `next_index` back to just after the last entry that both logs may share. `hint` is the peer's upper
    /// bound for that entry. In `Probe` mode the leader sends one message at a time until the logs match.
    fn look_further_back(&mut self, peer: NodeId, refused: Index, hint: Position) {
        let common = self.log.last_possible_match(hint);
        let now = self.now;
        let Some(progress) = self.progress_of(peer) else {
            return;
        };
        let is_outdated = match &progress.mode {
            // A probe asks about one entry, and this answer is about another one.
            Mode::Probe { .. } => refused != progress.next_index - 1,
            Mode::Replicate { .. } => false,
            // The peer gets a snapshot, so where the logs differ does not matter any more.
            Mode::Snapshot => true,
        };
        // A late answer: the peer has acknowledged later entries since, or the leader no longer waits for this answer.
        if refused < progress.match_index || is_outdated {
            return;
        }
        if refused == progress.match_index && refused > 0 {
            // The peer rejects an entry that it has acknowledged. Usually the two answers were just reordered, so do not go
            // back. A real loss of data is detected when the peer reconnects (rule: rolled-back disk). `Mode::asked` marks a
            // probe as in flight, so that the next one is sent only after a timeout.
            if matches!(progress.mode, Mode::Probe { .. }) {
                progress.mode = Mode::asked(now);
            }
            return;
        }
        progress.probe(now);
        // Go on after the last entry that may match, but before the refused one, and never before what is acknowledged.
        progress.next_index = (common.index + 1)
            .min(refused)
            .max(progress.match_index + 1);
        let next_index = progress.next_index;
        self.event(Event::RetryAppendEntries { peer, next_index });
    }

    /// The leader handles a follower's heartbeat reply. It records the follower's health, wall clock and newest readable log
    /// format, and counts the reply for the linearizable reads that wait for a round of heartbeats (§6.4).
    pub(crate) fn on_heartbeat_reply(&mut self, from: NodeId, reply: &HeartbeatReply) {
        let (now, last_index) = (self.now, self.last().index);
        let is_well = !reply.health.is_sick() && !self.is_suspect(from);
        let Role::Leader(leading) = &mut self.role else {
            return;
        };
        let Some(progress) = leading.progress.get_mut(&from) else {
            return;
        };
        progress.note_contact(now);
        progress.health = reply.health;
        if reply.health.zone != NO_ZONE {
            progress.note_steadiness(&self.options, now, last_index, is_well);
        }
        let is_full = reply.health.log_full && progress.match_index < last_index;
        progress.full_since = is_full.then(|| progress.full_since.unwrap_or(now));
        progress.format = reply.format;
        // Stored as an offset from this node's monotonic clock.
        progress.clock_at_zero_ms = at_zero_ms(reply.health.clock_ms, now);
        // A round that this leader has not begun yet cannot be confirmed.
        if reply.round <= leading.reads.rounds() {
            progress.round = progress.round.max(reply.round);
        }
        // The follower is alive, but has not acknowledged entries for long. They may have been lost.
        if progress.is_stuck(&self.options, now) && !test_injects_bug!(LostAppendNotRepeated) {
            self.ask_what_arrived(from);
        }
        // A learner is promoted only after it has kept up for a while.
        self.note_catching_up(from);
        self.confirm_reads();
        self.append_entries_until_caught_up(from);
    }

    // ---- follower ----

    /// A follower handles a heartbeat: it restarts its election timer, takes over the commit index, and replies with its own
    /// health. A heartbeat from a second leader in the same term is ignored.
    pub(crate) fn on_heartbeat(&mut self, from: NodeId, heartbeat: &Heartbeat) {
        if self.is_second_leader(from) {
            return;
        }
        // `boot` is the leader's restart counter, which identifies its process.
        self.hear_leader(from, Some(heartbeat.boot));
        // Needed if the leader fails: the order in which the voters should campaign, and the recent leadership transfers.
        self.set_succession(&heartbeat.succession);
        self.hear_of_hand_overs(&heartbeat.hand_overs);
        self.follow_commit_index(heartbeat.commit_index);
        let reply = HeartbeatReply {
            term: self.term(),
            // Echoed, so that the leader can confirm its leadership for reads (§6.4).
            round: heartbeat.round,
            health: self.health(),
            // The newest log format that this node can read.
            format: self.options.format,
        };
        self.send(from, Message::HeartbeatReply(reply));
        // Reads may have waited until a leader is known.
        self.ask_for_reads();
    }

    /// Takes over the leader's commit index, as by an AppendEntries without entries (rule 5 of figure 2). The
    /// leader needs no answer to this.
    pub(crate) fn on_commit_notice(&mut self, from: NodeId, commit_index: Index) {
        if self.is_second_leader(from) {
            return;
        }
        self.hear_leader(from, None);
        self.follow_commit_index(commit_index);
        self.ask_for_reads();
    }

    /// Whether `from` speaks as the leader of a term in which another node leads. That cannot be (§5.2), so the
    /// message is ignored.
    pub(crate) fn is_second_leader(&mut self, from: NodeId) -> bool {
        let rival = match self.role {
            Role::Leader(_) => true,
            _ => self.leader().is_some_and(|leader| leader != from),
        };
        if rival {
            self.nonsense(from, "a second leader in one term");
        }
        rival
    }

    /// A follower handles AppendEntries, by the five receiver rules of figure 2 in the Raft paper. The caller has checked rule
    /// 1, the term. A message that no correct leader sends is logged (`nonsense`) and dropped. The acknowledgement is sent when
    /// the entries are durable.
    pub(crate) fn on_append_entries(&mut self, from: NodeId, append: AppendEntries) {
        // Another node is known to lead in this term. Raft allows only one, so the message is logged and dropped.
        if self.is_second_leader(from) {
            return;
        }
        // Even a message that is rejected below shows that the leader is alive, so it resets the election timer
        // (rule: heartbeats beside bulk). `None`: only heartbeats carry the leader's restart counter. The condition is
        // always true, unless a test injects the bug.
        if !test_injects_bug!(RefusedAppendIsNoWord) || self.log.matches(append.previous) {
            self.hear_leader(from, None);
        }
        if !is_well_formed(append.previous, &append.entries, self.term()) {
            return self.nonsense(from, "an AppendEntries with gaps or impossible terms");
        }
        let contradiction = "an AppendEntries that contradicts what is settled";
        // Skip the entries that this node's snapshot covers. `None` if they conflict with the snapshot.
        let Some((previous, entries)) = self.without_compacted(append.previous, append.entries)
        else {
            return self.nonsense(from, contradiction);
        };
        // Rule 2: refuse if the entry before the first one is not here with that term.
        let mut logs_match = self.log.matches(previous);
        logs_match |=
            test_injects_bug!(LogMatchingByIndex) && previous.index <= self.log.last().index;
        if !logs_match {
            let outcome = AppendOutcome::Conflict {
                refused: previous.index,
                hint: self.log.last_possible_match(previous),
            };
            return self.answer_append(from, outcome);
        }
        // An entry that dissolves the cluster is invalid after client entries, which would be lost.
        if !self.log.may_hold(previous.index, &entries) {
            return self.nonsense(from, "the end of a cluster that holds entries of clients");
        }
        let last_sent = previous.index + entries.len() as Index;
        // Rules 3 and 4: replace conflicting entries, and append the new ones.
        if !self.store_entries(entries) {
            return self.nonsense(from, contradiction);
        }
        // The log now matches the leader's up to `last_sent`.
        self.following.verified_index = self.following.verified_index.max(last_sent);
        // Makes `acknowledge_durable` reply even if the message had no new entries.
        self.following.owes_acknowledgement = true;
        // Rule 5: commit what the leader has committed, as far as this log is known to match the leader's.
        self.follow_commit_index(append.commit_index);
        self.acknowledge_durable();
        // Reads may have waited until a leader is known.
        self.ask_for_reads();
    }

    /// A follower adds the entries of an AppendEntries to its log, by the receiver rules 3 and 4 of figure 2 in the Raft paper.
    /// Returns false if an entry conflicts with one that must never be replaced, which no correct leader causes.
    fn store_entries(&mut self, entries: Vec<Entry>) -> bool {
        for entry in entries {
            // Normally, an entry is left out exactly if this log has it with the same term. The injected bugs change that.
            let is_here =
                self.log.matches(entry.position()) && !test_injects_bug!(TruncateWithoutConflict);
            let index_is_taken = entry.index <= self.log.last().index;
            if is_here || (index_is_taken && test_injects_bug!(ConflictKept)) {
                continue; // The message was repeated or overtaken.
            }
            // Rule 3: an entry of another term at the same index is dropped, with all that follow it.
            if index_is_taken {
                // Entries that are committed, or known to match this leader's log, are never replaced.
                if entry.index <= self.last_settled_index()
                    && !test_injects_bug!(TruncateWithoutConflict)
                {
                    return false;
                }
                let (from, to) = (entry.index, self.log.last().index);
                self.event(Event::EntryConflict { from, to });
                self.truncate_log(from);
            }
            // Rule 4: append what is new.
            self.append_to_log(entry);
        }
        true
    }

    /// No correct leader replaces the entries up to here. They are committed, or known to match the present leader's log, or
    /// the founding entry at index 1 (rule: bound to a cluster).
    fn last_settled_index(&self) -> Index {
        let is_founded = self.cluster_id().is_some() && !test_injects_bug!(FoundingReplaced);
        let settled = self.commit_index.max(self.following.verified_index);
        settled.max(Index::from(is_founded))
    }

    /// Leaves out of an AppendEntries what a snapshot of this node covers: those entries are committed, so the
    /// leader's log has the same (§5.4.3). None if the message says otherwise.
    fn without_compacted(
        &self,
        previous: Position,
        mut entries: Vec<Entry>,
    ) -> Option<(Position, Vec<Entry>)> {
        let base = self.log.base();
        if previous.index >= base.index {
            return Some((previous, entries));
        }
        let covered = entries.partition_point(|entry| entry.index <= base.index);
        let last_covered = entries.drain(..covered).next_back();
        let contradicts = |entry: Entry| entry.index == base.index && entry.term != base.term;
        // A message that ends before the base is as good as an empty one that begins there.
        (!last_covered.is_some_and(contradicts)).then_some((base, entries))
    }

    /// A follower acknowledges to the leader the highest index that is both on its disk and known to match the leader's log
    /// (`verified_index`). It does so whenever that index grows.
    ///
    /// An AppendEntries without new entries needs a reply too. So each one sets `owes_acknowledgement`, which stays set until a
    /// reply has covered all verified entries.
    pub(crate) fn acknowledge_durable(&mut self) {
        let following = &mut self.following;
        let Some(leader) = following.leader() else {
            return;
        };
        let index = if test_injects_bug!(AckBeforeDurable) {
            following.verified_index
        } else if test_injects_bug!(AckUnverified) {
            self.disk.durable_index
        } else {
            following.verified_index.min(self.disk.durable_index)
        };
        let all_is_durable = index >= following.verified_index;
        let has_grown = index > following.acknowledged;
        let reply_is_due = has_grown || (all_is_durable && following.owes_acknowledgement);
        if leader == self.id || !reply_is_due {
            return;
        }
        following.acknowledged = following.acknowledged.max(index);
        following.owes_acknowledgement = !all_is_durable;
        self.answer_append(leader, AppendOutcome::Durable { index });
    }

    fn answer_append(&mut self, leader: NodeId, outcome: AppendOutcome) {
        let term = self.term();
        let reply = AppendEntriesReply { term, outcome };
        self.send(leader, Message::AppendEntriesReply(reply));
    }
}

/// Whether the entries have no gaps, and their terms never fall and never exceed the leader's.
fn is_well_formed(previous: Position, entries: &[Entry], term: u64) -> bool {
    let mut last = previous;
    previous.term <= term
        && entries.iter().all(|entry| {
            let follows = entry.index.checked_sub(1) == Some(last.index);
            let fits = follows && entry.term >= last.term;
            last = entry.position();
            fits && entry.term <= term
        })
}
