//! Linearizable reads without writing to the log (§6.4 of the dissertation; rules: reads).
//!
//! A leader that answers a read must be sure that it still leads. It remembers its commit index, sends a
//! *round* of heartbeats, and waits for the answers of a majority. A read uses only a round that began after
//! the read arrived (rule: confirmed reads): reads that arrive while a round is under way share the next one. A
//! follower asks its leader, by the same rule. By asking, the follower confirms the leader. If these two are a majority, as among
//! three voters, the leader answers without a round.

use std::time::Duration;

use crate::ids::{Boot, Index, NodeId, Time};
use crate::io::{Effect, Refusal, RequestId};
use crate::leader::Leading;
use crate::message::Message;
use crate::progress::Progress;
use crate::raft::{Raft, Role};

/// How many reads may wait on one node. The next one is refused with OVERLOADED.
pub const MAX_WAITING_READS: usize = 65_536;

/// After this time without an answer a follower repeats its question. It keeps the number, because the answer of a leader that is far
/// away may still be on its way.
const ASK_PATIENCE: Duration = Duration::from_millis(200);

/// Who waits for a read: a client of this node, or a follower with the number of its question.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Reader {
    Local(RequestId),
    Follower(NodeId, u64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Read {
    reader: Reader,
    deadline: Time,
}

/// The reads of a leader, which wait for a round of heartbeats, or those of a follower, which wait for the answer to a
/// question.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Reads {
    /// For the next round or question.
    waiting: Vec<Read>,
    /// Those of the round or question that is under way.
    under_way: Vec<Read>,
    /// No deadline is earlier. This spares a search through thousands of reads at every step.
    earliest: Option<Time>,
}

impl Reads {
    fn push(&mut self, reader: Reader, deadline: Time) {
        let earliest = self.next_deadline().min(deadline);
        self.earliest = Some(earliest);
        self.waiting.push(Read { reader, deadline });
    }

    fn len(&self) -> usize {
        self.waiting.len() + self.under_way.len()
    }

    fn contains(&self, reader: Reader) -> bool {
        let mut all = self.waiting.iter().chain(&self.under_way);
        all.any(|read| read.reader == reader)
    }

    fn next_deadline(&self) -> Time {
        self.earliest.unwrap_or(Time::NEVER)
    }

    /// Removes and returns the reads whose deadline has passed.
    fn take_expired(&mut self, now: Time) -> Vec<Read> {
        if now < self.next_deadline() {
            return Vec::new();
        }
        let is_over = |read: &mut Read| now >= read.deadline;
        let mut expired: Vec<Read> = self.waiting.extract_if(.., is_over).collect();
        expired.extend(self.under_way.extract_if(.., is_over));
        let left = self.waiting.iter().chain(&self.under_way);
        self.earliest = left.map(|read| read.deadline).min();
        expired
    }

    fn take_all(&mut self) -> Vec<Read> {
        let all = std::mem::take(self);
        all.waiting.into_iter().chain(all.under_way).collect()
    }

    fn for_each_time(&mut self, change: &mut dyn FnMut(&mut Time)) {
        for read in self.waiting.iter_mut().chain(&mut self.under_way) {
            change(&mut read.deadline);
        }
        self.earliest.iter_mut().for_each(change);
    }
}

/// A leader's reads.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct LeaderReads {
    reads: Reads,
    /// The round of heartbeats that is under way.
    round: Option<Round>,
    /// How many rounds were begun in this term.
    rounds: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Round {
    number: u64,
    /// The commit index when the round began. The reads may be served once this index is applied.
    index: Index,
}

impl LeaderReads {
    /// How many rounds were begun in this term.
    pub(crate) fn rounds(&self) -> u64 {
        self.rounds
    }

    pub(crate) fn round_in_flight(&self) -> u64 {
        self.round.map_or(0, |round| round.number)
    }

    pub(crate) fn next_deadline(&self) -> Time {
        self.reads.next_deadline()
    }

    pub(crate) fn for_each_time(&mut self, change: &mut dyn FnMut(&mut Time)) {
        self.reads.for_each_time(change);
    }

    /// Ends the round that is under way, and returns its reads.
    fn end_round(&mut self) -> Vec<Read> {
        self.round = None;
        std::mem::take(&mut self.reads.under_way)
    }
}

/// A follower's reads.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct FollowerReads {
    reads: Reads,
    /// The question that is under way.
    asked: Option<Ask>,
    /// Never reused, not even by a later boot (rule: confirmed reads).
    next_ask: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Ask {
    number: u64,
    leader: NodeId,
    /// When it was last sent.
    sent: Time,
}

impl FollowerReads {
    pub(crate) fn new(boot: Boot) -> FollowerReads {
        FollowerReads {
            reads: Reads::default(),
            asked: None,
            next_ask: (boot << 40) + 1,
        }
    }

    pub(crate) fn for_each_time(&mut self, change: &mut dyn FnMut(&mut Time)) {
        self.reads.for_each_time(change);
        self.asked.iter_mut().for_each(|ask| change(&mut ask.sent));
    }

    pub(crate) fn next_deadline(&self) -> Time {
        let again = self.asked.as_ref().map(|ask| ask.sent + ASK_PATIENCE);
        self.reads.next_deadline().min(again.unwrap_or(Time::NEVER))
    }
}

impl Raft {
    /// A client of this node wants a linearizable read (§6.4). The read waits in a queue, or is refused if that is full. A leader
    /// then confirms by a round of heartbeats that it still leads; a follower asks its leader for the index to read at.
    pub(crate) fn read_index(&mut self, request: RequestId, deadline: Time) {
        let reader = Reader::Local(request);
        let reads = match &mut self.role {
            Role::Leader(leading) => &mut leading.reads.reads,
            _ => &mut self.follower_reads.reads,
        };
        if reads.len() >= MAX_WAITING_READS {
            let reason = Refusal::Overloaded;
            return self.effect(Effect::ReadFailed { request, reason });
        }
        reads.push(reader, deadline);
        if self.is_leader() {
            return self.start_read_round();
        }
        // A bug for tests only: the read joins a request that was sent before the read arrived.
        if test_injects_bug!(ReadJoinsAsk) && self.follower_reads.asked.is_some() {
            let reads = &mut self.follower_reads.reads;
            reads.under_way.append(&mut reads.waiting);
        }
        // Sends a ReadIndex request to the leader, unless one is in flight.
        self.ask_for_reads();
    }

    // ---- leader ----

    /// A follower asks, in the present term. It has sent the question after its reads arrived, so it had not voted for a later leader
    /// by then, and neither has this node. If these two are a majority, a round of heartbeats would prove nothing more (rule:
    /// confirmed reads).
    pub(crate) fn on_read_index(&mut self, from: NodeId, ask: u64) {
        if let Some(index) = self.index_for_reads()
            && self.is_confirmed_by(|voter| voter == from || test_injects_bug!(AskConfirmsAlone))
        {
            let term = self.term();
            return self.send(from, Message::ReadIndexReply { term, ask, index });
        }
        let deadline = self.now + self.options.elect_timeout_max;
        let reader = Reader::Follower(from, ask);
        // A follower that is far away repeats its question before the answer can arrive.
        if let Some(leading) = self.leading_mut()
            && leading.reads.reads.len() < MAX_WAITING_READS
            && !leading.reads.reads.contains(reader)
        {
            leading.reads.reads.push(reader, deadline);
            self.start_read_round();
        }
    }

    /// The commit index of a leader. `None` until it has committed the no-op of its term, because that index may be too low before
    /// (rule: reads of a new leader).
    pub(crate) fn index_for_reads(&self) -> Option<Index> {
        let has_noop = self.commit_index >= self.leading()?.noop_index;
        (has_noop || test_injects_bug!(ReadBeforeOwnTerm)).then_some(self.commit_index)
    }

    /// Whether this leader and the voters that have confirmed it are a majority. Learners do not count (rule: confirmed reads), nor do
    /// *suspects*: voters whose disk may have lost data.
    fn is_confirmed_by(&self, has_confirmed: impl Fn(NodeId) -> bool) -> bool {
        self.majority_of(|it| it == self.id || (!self.is_suspect(it) && has_confirmed(it)))
    }

    /// ReadIndex (§6.4): begins a numbered round of heartbeats for the waiting reads. Answers from a majority prove that this
    /// node was still the leader after the reads arrived, so they may be served at the present commit index.
    ///
    /// Does nothing while another round is in flight.
    pub(crate) fn start_read_round(&mut self) {
        let (Some(index), Some(leading)) = (self.index_for_reads(), self.leading_mut()) else {
            return;
        };
        let pending = &mut leading.reads;
        // A bug for tests only: new reads join a round that began before they arrived.
        if test_injects_bug!(ReadJoinsRound) && pending.round.is_some() {
            pending.reads.under_way.append(&mut pending.reads.waiting);
        }
        if pending.round.is_some() || pending.reads.waiting.is_empty() {
            return;
        }
        pending.rounds += 1;
        let number = pending.rounds;
        pending.round = Some(Round { number, index });
        pending.reads.under_way = std::mem::take(&mut pending.reads.waiting);
        // Every heartbeat carries the ranking of this leader's successors.
        let succession = self.order_of_succession();
        for voter in self.other_voters() {
            self.send_heartbeat(voter, succession.clone());
        }
        // A single voter is a majority by itself.
        self.confirm_reads();
    }

    /// ReadIndex (§6.4): ends the present round of heartbeats if a majority of the voters has answered it. This proves that
    /// this node still leads. Each read of the round is then given the index at which it may be served, and the next round
    /// begins.
    pub(crate) fn confirm_reads(&mut self) {
        let Some(leading) = self.leading() else {
            return;
        };
        let Some(Round { number, index }) = leading.reads.round else {
            return;
        };
        let answered = |progress: &Progress| progress.round >= number;
        let confirmed = self.is_confirmed_by(|it| leading.progress.get(&it).is_some_and(answered));
        if !confirmed && !test_injects_bug!(ReadWithoutRound) {
            return;
        }
        let reads = self.leading_mut().map(|leading| leading.reads.end_round());
        let term = self.term();
        for read in reads.into_iter().flatten() {
            match read.reader {
                Reader::Local(request) => self.effect(Effect::ReadReady { request, index }),
                // A read that a follower has forwarded. `ask` is the id of its request.
                Reader::Follower(node, ask) => {
                    self.send(node, Message::ReadIndexReply { term, ask, index });
                }
            }
        }
        self.start_read_round();
    }

    pub(crate) fn expire_leader_reads(&mut self) {
        let now = self.now;
        if let Some(leading) = self.leading_mut() {
            let expired = leading.reads.reads.take_expired(now);
            self.fail_reads(expired, &Refusal::Deadline);
        }
    }

    /// A follower needs no answer: it asks again, or its own deadline passes.
    fn fail_reads(&mut self, reads: Vec<Read>, reason: &Refusal) {
        for read in reads {
            if let Reader::Local(request) = read.reader {
                let reason = reason.clone();
                self.effect(Effect::ReadFailed { request, reason });
            }
        }
    }

    /// This node leads no more: refuses the requests that only a leader can serve.
    pub(crate) fn fail_leader_requests(&mut self, mut leading: Leading) {
        let reads = leading.reads.reads.take_all();
        self.fail_reads(reads, &Refusal::LeaderChanged);
        if let Some(transfer) = &leading.transfer {
            self.report_transfer(transfer.to, "this node leads no more");
        }
        for request in leading.reconfiguring.waiting_requests() {
            self.refuse(request, Refusal::LeaderChanged);
        }
    }

    // ---- follower ----

    /// A follower sends one ReadIndex request to its leader for all reads that wait (§6.4). Only one request is under way at a
    /// time. Reads that arrive meanwhile wait for the next one, because the answer to this one may be too old for them.
    pub(crate) fn ask_for_reads(&mut self) {
        let (term, sent) = (self.term(), self.now);
        let leader = self.leader().filter(|leader| *leader != self.id);
        let pending = &mut self.follower_reads;
        if let Some(leader) = leader
            && pending.asked.is_none()
            && !pending.reads.waiting.is_empty()
        {
            // Each request has a new id, so that a late answer is not taken for the answer to a later request.
            let number = pending.next_ask;
            if !test_injects_bug!(ReadAsksReused) {
                pending.next_ask += 1;
            }
            pending.asked = Some(Ask {
                number,
                leader,
                sent,
            });
            pending.reads.under_way = std::mem::take(&mut pending.reads.waiting);
            self.send(leader, Message::ReadIndex { term, ask: number });
        }
    }

    /// The leader has answered which index is safe to read at. All reads of that question may be served when
    /// this index is applied.
    pub(crate) fn on_read_index_reply(&mut self, from: NodeId, ask: u64, index: Index) {
        let is_answered = |asked: &mut Ask| {
            asked.leader == from && (asked.number == ask || test_injects_bug!(AnyAnswerToRead))
        };
        if self.follower_reads.asked.take_if(is_answered).is_none() {
            return;
        }
        self.follow_commit_index(index);
        for read in std::mem::take(&mut self.follower_reads.reads.under_way) {
            if let Reader::Local(request) = read.reader {
                self.effect(Effect::ReadReady { request, index });
            }
        }
        self.ask_for_reads();
    }

    /// Repeats a question that has no answer. Gives it up if all its reads have expired, or if the leader has changed: then its reads
    /// wait for the next question.
    pub(crate) fn run_follower_reads(&mut self) {
        let (now, leader, term) = (self.now, self.leader(), self.term());
        let FollowerReads { reads, asked, .. } = &mut self.follower_reads;
        let expired = reads.take_expired(now);
        let is_void = |ask: &mut Ask| leader != Some(ask.leader) || reads.under_way.is_empty();
        if asked.take_if(is_void).is_some() {
            reads.waiting.append(&mut reads.under_way);
        }
        if let Some(asked) = asked
            && now.since(asked.sent) >= ASK_PATIENCE
        {
            asked.sent = now;
            let (leader, ask) = (asked.leader, asked.number);
            self.send(leader, Message::ReadIndex { term, ask });
        }
        self.fail_reads(expired, &Refusal::Deadline);
        self.ask_for_reads();
    }

    /// This node leads now, and serves the reads that waited for a leader.
    pub(crate) fn take_over_reads(&mut self) {
        self.follower_reads.asked = None;
        for read in self.follower_reads.reads.take_all() {
            if let Reader::Local(request) = read.reader {
                self.read_index(request, read.deadline);
            }
        }
    }
}
