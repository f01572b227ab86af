//! The node: its state, the step function, and what guards the order of disk and network.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use crate::agreement::Agreement;
use crate::canonical::Renamed;
use crate::configuration::Configuration;
use crate::dice::Dice;
use crate::durable::{HardState, Persisted, Recovered, SnapshotMeta, Write};
use crate::election::{Campaign, Following, Succession};
use crate::entry::{Entry, Payload};
use crate::fitness::{HandOvers, Program};
use crate::formats::{Format, OLDEST_FORMAT};
use crate::ids::{Boot, ClusterId, Index, NodeId, Position, Term, Time};
use crate::io::{Effect, Event, Input, MemberHint, PeerView, Refusal, RequestId, RoleName};
use crate::leader::Leading;
use crate::log::Log;
use crate::message::Message;
use crate::options::Options;
use crate::reads::FollowerReads;
use crate::refusals::Refusals;

/// A term, or a number of starts, that lies further ahead than this is not believed: to get there takes a
/// century of elections every second. If a stranger's u64::MAX were believed, no higher term would be left for
/// the next election.
pub(crate) const MAX_LEAP: u64 = 1 << 32;

/// Messages that may wait for the disk. When there is one more, the oldest is dropped: messages may be lost.
const MAX_HELD_MESSAGES: usize = 16_384;

/// One node of the cluster, as a value. See the crate's essay for the contract.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Raft {
    pub(crate) id: NodeId,
    pub(crate) boot: Boot,
    pub(crate) options: Options,
    pub(crate) dice: Dice,
    pub(crate) now: Time,
    /// The newest term and vote, which may not be on the disk yet.
    hard: HardState,
    pub(crate) log: Log,
    pub(crate) role: Role,
    pub(crate) commit_index: Index,
    /// The driver has heard that everything up to here is committed ([`Effect::Committed`]).
    pub(crate) reported_commit_index: Index,
    pub(crate) applied_index: Index,
    pub(crate) disk: DiskState,
    /// Messages that wait until the newest term and vote are durable ([`Raft::send`]).
    held: VecDeque<(NodeId, Message)>,
    /// Peers that may have lost data. Each was asked what its disk holds. Until it answers, its votes and
    /// acknowledgements do not count (rule: rolled-back disk).
    suspects: BTreeMap<NodeId, Suspect>,
    /// How often each other member has started, as it said when it opened a stream to this process (rule: late
    /// news of a stop).
    pub(crate) boots: BTreeMap<NodeId, Boot>,
    /// How many questions suspects were asked so far.
    challenges: u64,
    pub(crate) refusals: Refusals,
    pub(crate) following: Following,
    pub(crate) succession: Succession,
    pub(crate) follower_reads: FollowerReads,
    pub(crate) program: Program,
    /// The disk is full, or the log has reached its limit.
    pub(crate) log_full: bool,
    pub(crate) hand_overs: HandOvers,
    /// What this machine's clock showed when `now` was 0, in milliseconds since 1970 (rule: dates). 0: not known.
    pub(crate) clock_at_zero_ms: u64,
    /// This daemon is about to end (rule: graceful leave).
    pub(crate) stopping: bool,
    pub(crate) members: Vec<MemberHint>,
    pub(crate) retired: bool,
    /// The entry that ended the cluster, if that is why this node is retired (rule: when a cluster may
    /// dissolve).
    pub(crate) ended_at: Option<Position>,
    /// See [`Input::StandAside`].
    pub(crate) aside: bool,
    /// See [`Input::TakeWhole`].
    pub(crate) is_recovery_source: bool,
    effects: Vec<Effect>,
}

/// What a node is doing (figure 4).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Role {
    Follower,
    PreCandidate(Campaign),
    Candidate(Campaign),
    Leader(Box<Leading>),
}

/// What the disk of a peer must have at least, by what the peer has told this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Reported {
    /// The highest number of starts, and the highest term.
    boot: Boot,
    term: Term,
    /// The last entry that it has acknowledged to this leader, with the leader's term. (0, 0) if this node does not lead.
    acknowledged: (Term, Index),
}

impl Reported {
    /// Whether a disk with so many starts, this term and a log up to `durable_index` has less than that.
    fn is_more_than(&self, boot: Boot, term: Term, durable_index: Index) -> bool {
        // A peer that has acknowledged an entry in a term has that term on its disk, whatever an earlier Hello said.
        let (_, acknowledged_index) = self.acknowledged;
        let lacks_entries = acknowledged_index > 0 && (term, durable_index) < self.acknowledged;
        (boot < self.boot || term < self.term || lacks_entries)
            && !test_injects_bug!(RollbackUnnoticed)
    }
}

/// A peer that reported less than it had before.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Suspect {
    /// What it had reported when it was first asked.
    known: Reported,
    /// The number of the first question. An answer to an earlier question does not count.
    first_challenge: u64,
    /// When it was last asked.
    asked: Time,
}

/// What is known of the disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct DiskState {
    next_sequence: u64,
    /// The last write that the disk has reported as durable.
    persisted_sequence: u64,
    /// The write with the newest term and vote.
    hard_sequence: u64,
    /// Rises whenever entries are dropped from the log, so that reports of earlier writes can be told from later
    /// ones.
    generation: u64,
    /// The log is durable up to here.
    pub(crate) durable_index: Index,
    /// Writes under way, in order.
    outstanding: VecDeque<Outstanding>,
    /// Since when the disk has been busy with the oldest outstanding write. Every report moves this on.
    waiting_since: Time,
    /// A write has taken too long (rule: sick disk).
    pub(crate) sick: bool,
    /// How long the last two syncs took, the newer first. Only writes of usual size count.
    pub(crate) syncs: [Duration; 2],
    /// What the next write will have.
    pending: Option<Write>,
}

/// A write that the disk has not reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Outstanding {
    sequence: u64,
    /// When it was handed over.
    since: Time,
    /// What its entries cost.
    bytes: usize,
}

impl DiskState {
    /// For how long the disk has been busy with its oldest write. None if that write has more than `usual`
    /// bytes: a large write may take long on a healthy disk.
    pub(crate) fn syncing_for(&self, now: Time, usual: usize) -> Option<Duration> {
        let write = self.outstanding.front().filter(|w| w.bytes <= usual)?;
        Some(now.since(write.since.max(self.waiting_since)))
    }
}

impl Raft {
    /// Creates a Raft node as a follower, from what its disk held (`recovered`). `boot` counts the starts of this node, and
    /// `seed` decides its random numbers. The `test_injects_bug!` branches are faults for tests, and are never taken in a
    /// release.
    pub fn new(
        id: NodeId,
        boot: Boot,
        options: Options,
        recovered: Recovered,
        now: Time,
        seed: u64,
    ) -> Raft {
        let log = Log::new(&recovered);
        // A crash during the installation of a snapshot can leave the log with a later term than the stored current term. The
        // current term must never be lower than the log's.
        let mut hard = recovered.hard_state;
        if log.last().term > hard.current_term {
            hard.current_term = log.last().term;
            hard.voted_for = None;
        }
        if test_injects_bug!(TermForgottenByCrash) {
            hard.current_term = log.last().term;
        }
        if test_injects_bug!(VoteForgottenByCrash) {
            hard.voted_for = None;
        }
        if test_injects_bug!(PeerMarksForgotten) {
            hard.peers.clear();
        }
        // What a snapshot covers is committed (§7).
        let snapshot_index = log.snapshot().map_or(0, |snapshot| snapshot.position.index);
        let snapshot_index = snapshot_index.min(log.last().index);
        let mut raft = Raft {
            id,
            boot,
            options,
            dice: Dice(seed),
            now,
            hard,
            disk: DiskState {
                // Disk writes are numbered, and the generation rises when the log is truncated or replaced.
                next_sequence: 1,
                generation: 1,
                durable_index: log.last().index,
                waiting_since: now,
                ..DiskState::default()
            },
            log,
            role: Role::Follower,
            commit_index: snapshot_index,
            reported_commit_index: 0,
            applied_index: snapshot_index,
            // Messages that wait until term and vote are durable.
            held: VecDeque::new(),
            // Peers whose disk may have lost data, the restart counters of peers, and the number of inquiries about such disks.
            suspects: BTreeMap::new(),
            boots: BTreeMap::new(),
            challenges: 0,
            refusals: Refusals::default(),
            following: Following::default(),
            succession: Succession::default(),
            follower_reads: FollowerReads::new(boot),
            // The health of the state machine.
            program: Program::default(),
            log_full: false,
            hand_overs: HandOvers::default(),
            // The offset of the wall clock. 0: not known yet.
            clock_at_zero_ms: 0,
            stopping: false,
            members: Vec::new(),
            // The node was not removed, its cluster was not dissolved, and no disaster recovery is under way.
            retired: false,
            ended_at: None,
            aside: false,
            is_recovery_source: false,
            effects: Vec::new(),
        };
        // The first election timeouts are short, so that a restarted cluster gets a leader quickly.
        raft.arm_cold_start();
        raft
    }

    /// The only entry point of the Raft core, which does no I/O itself. Passes one input to its handler, runs the timers that
    /// are due at `now`, and returns the effects that the caller must carry out. Never panics on input from a peer, a client or
    /// a disk.
    pub fn step(&mut self, now: Time, input: Input) -> Vec<Effect> {
        self.advance_clocks(now);
        let is_from_peer = matches!(
            input,
            Input::Message { .. }
                | Input::Hello { .. }
                | Input::Refused { .. }
                | Input::SnapshotReceived { .. }
        );
        match input {
            // During a disaster recovery this node *stands aside*: it ignores its peers, so that its log does not change.
            _ if is_from_peer && self.is_aside() => {}
            // Only the timers below need to run.
            Input::Tick => {}
            // Creates a new cluster.
            Input::Found { cluster_id, alone } => self.found(cluster_id, alone),
            Input::Message { from, message } => self.on_message(from, message),
            Input::Persisted(report) => self.on_persisted(report),
            Input::PutEntries(proposals) => self.put_entries(proposals),
            Input::ReadIndex { request, deadline } => self.read_index(request, deadline),
            // The disk has read entries that a peer needs.
            Input::Fetched {
                peer,
                from,
                entries,
            } => self.on_fetched(peer, from, entries),
            Input::Connected { peer } => self.on_connected(peer),
            Input::Hello {
                peer,
                boot,
                term,
                durable_index,
                challenged,
            } => self.on_hello(peer, (boot, term), durable_index, challenged),
            Input::Refused { by, verdict } => self.on_refused(by, verdict),
            Input::StreamEnded { peer } => self.on_stream_ended(peer),
            // The answer to "do you still lead?", asked after the stream from the leader ended.
            Input::Probed {
                peer,
                boot,
                term,
                leads,
            } => self.on_probed(peer, boot, term, leads),
            Input::SnapshotTaken {
                snapshot,
                keep_from,
            } => self.on_snapshot_taken(snapshot, keep_from),
            Input::SnapshotReceived { snapshot } => self.on_snapshot_received(snapshot),
            Input::Applied { index } => self.applied_index = self.applied_index.max(index),
            // The health of the local state machine and disk.
            Input::Condition {
                applied,
                timer_ms,
                log_full,
                versions,
            } => self.on_condition(applied, (timer_ms, versions), log_full),
            Input::Clock { unix_ms } => self.on_clock(unix_ms),
            Input::SetDate { request } => self.set_date(request),
            // Compare-and-set of an opaque value in the configuration.
            Input::Agree {
                request,
                after,
                content,
                format,
            } => {
                let next = Agreement {
                    number: after.saturating_add(1),
                    content,
                    format,
                };
                self.agree(request, next);
            }
            Input::Stopping => self.stopping = true,
            Input::StandAside(aside) => self.stand_aside(aside),
            // Disaster recovery: a new cluster begins with this node's log.
            Input::TakeWhole => self.commit_whole_log(),
            // The nodes that gossip has discovered.
            Input::Members(members) => {
                self.members = members;
                self.request_replanning();
            }
            // `Leave` is permanent, `Stop` is a temporary shutdown, and `Expel` is a removal by an operator.
            Input::Leave { request, node } => self.leave(request, node),
            Input::Stop {
                request,
                node,
                boot,
                grace,
            } => self.stop(request, node, boot, grace),
            Input::Expel { request, node } => self.expel(request, node),
            // `None`: the transfer was requested, and is not due to a health problem.
            Input::Transfer { to } => self.transfer(to, None),
            // Dissolve this cluster in favour of another one; or former members report that it was dissolved.
            Input::GiveWay => self.give_way(),
            Input::Ended(reports) => self.on_ended(&reports),
        }
        self.run_timers();
        self.finish()
    }

    /// Sets this node's clock, which never goes back. A leader adds the time that has passed to log time.
    fn advance_clocks(&mut self, now: Time) {
        let (passed, most) = (now.since(self.now), self.options.elect_timeout_min);
        self.now = self.now.max(now);
        if !self.waits_for_date()
            && let Some(leading) = self.leading_mut()
        {
            leading.pass(passed, most);
        }
    }

    /// When [`Input::Tick`] is due, if no other input comes before.
    pub fn next_deadline(&self) -> Time {
        let role = match &self.role {
            Role::Leader(leading) => self.leader_deadline(leading),
            _ => self.election_deadline(),
        };
        role.min(self.disk_deadline())
            .min(self.follower_reads.next_deadline())
    }

    /// This node.
    pub fn id(&self) -> NodeId {
        self.id
    }

    /// How often this node has started, this time included.
    pub fn boot(&self) -> Boot {
        self.boot
    }

    /// What it is doing.
    pub fn role(&self) -> RoleName {
        match self.role {
            Role::Follower => RoleName::Follower,
            Role::PreCandidate(_) => RoleName::PreCandidate,
            Role::Candidate(_) => RoleName::Candidate,
            Role::Leader(_) => RoleName::Leader,
        }
    }

    /// Latest term seen (§5.1).
    pub fn term(&self) -> Term {
        self.hard.current_term
    }

    /// What a Hello may say of this disk: the durable term, and where the durable log ends (rule: rolled-back
    /// disk). None while a new term or a snapshot is being written. A log that a new leader has shortened must
    /// never be reported under the old term, where it would look like lost data.
    pub fn durable_claim(&self) -> Option<(Term, Index)> {
        (self.hard_state_is_durable() && !self.is_installing())
            .then_some((self.hard.current_term, self.disk.durable_index))
    }

    /// Whether a snapshot has replaced the log in memory, and not yet on the disk.
    pub(crate) fn is_installing(&self) -> bool {
        self.disk.durable_index < self.log.base().index
    }

    pub(crate) fn hard_state_is_durable(&self) -> bool {
        self.disk.persisted_sequence >= self.disk.hard_sequence
    }

    /// Whether the disk of this peer may have lost promises: the peer was asked, and has not answered yet.
    /// Until then its votes and acknowledgements do not count, it gets no vote, and no leader hands over to it
    /// (rule: rolled-back disk).
    pub(crate) fn is_suspect(&self, peer: NodeId) -> bool {
        self.suspects.contains_key(&peer) && !test_injects_bug!(SuspectCounts)
    }

    /// The leader of this node's term, as far as this node knows.
    pub fn leader(&self) -> Option<NodeId> {
        match self.role {
            Role::Leader(_) => Some(self.id),
            _ => self.following.leader(),
        }
    }

    /// Whether this node may have been removed without hearing of it. No leader sends it anything, and it does
    /// not campaign; or another node refuses it. The driver should open streams to the others from time to time:
    /// their answer tells (rules: graceful leave; removed for good; word of one peer).
    pub fn is_left_alone(&self) -> bool {
        let configuration = self.configuration().1;
        let removed = configuration.has_left(self.id);
        let listens = self.leader().is_none() && !configuration.is_voter(self.id);
        let is_refused = !self.refusals.is_empty();
        self.log.last() != Position::ZERO && (removed || listens || is_refused) && !self.aside
    }

    /// Whether this node takes no part in its cluster (rules: promised to one recovery; old nodes after a
    /// recovery).
    pub(crate) fn is_aside(&self) -> bool {
        self.aside && !test_injects_bug!(PromisedTakesPart)
    }

    fn stand_aside(&mut self, aside: bool) {
        self.aside = aside;
        if aside {
            self.become_follower(self.term(), None);
            self.held.clear();
        } else {
            self.arm_election_timer();
        }
    }

    pub(crate) fn commit_whole_log(&mut self) {
        if self.aside {
            self.is_recovery_source = true;
            self.set_commit_index(self.log.last().index);
        }
    }

    /// The last entry that this node knows to be committed.
    pub fn commit_index(&self) -> Index {
        self.commit_index
    }

    /// Durable in this node's own log up to here.
    pub fn durable_index(&self) -> Index {
        self.disk.durable_index
    }

    /// The entry just before the first one in the log: the last one that was removed because a snapshot covers
    /// it (§7).
    pub fn base(&self) -> Position {
        self.log.base()
    }

    /// The newest complete snapshot that this node's disk holds.
    pub fn snapshot(&self) -> Option<&Arc<SnapshotMeta>> {
        self.log.snapshot()
    }

    /// The metadata for a snapshot that ends with the entry at `index`, whose timestamp is `log_time_ms`. `None` unless that
    /// entry is committed and its term is still known. Also `None` if the log has a Dissolve entry, which ends this cluster.
    pub fn snapshot_meta(&self, index: Index, log_time_ms: u64) -> Option<SnapshotMeta> {
        // A snapshot does not record a Dissolve entry, so after compaction the node would forget it (rule: giving way).
        if index > self.commit_index || self.log.dissolved_at.is_some() {
            return None;
        }
        // Term and configuration must be those at `index`. The `true` arms are bugs for tests, which take the present ones.
        let term = match test_injects_bug!(SnapshotOfPresentTerm) {
            true => self.term(),
            false => self.log.term_at(index)?,
        };
        let (configuration_index, mut configuration) =
            match test_injects_bug!(SnapshotOfLatestConfiguration) {
                true => (index, self.configuration().1),
                false => self.log.facts.configurations.as_of(index),
            };
        // A bug for tests only: the ids of removed nodes are forgotten.
        if test_injects_bug!(SnapshotWithoutTombstones) {
            Arc::make_mut(&mut configuration).removed.clear();
        }
        Some(SnapshotMeta {
            position: Position { index, term },
            cluster_id: self.cluster_id()?,
            log_time_ms,
            configuration_index,
            configuration,
        })
    }

    /// The description of a state as of `position` that a person saves, to look at it or to begin another
    /// cluster with it. The entry at `position` need not be committed, so this node must never use such a
    /// snapshot itself. None while the log is empty, or if it begins later: the configuration of that time is forgotten.
    pub fn meta_of_state(&self, position: Position) -> Option<SnapshotMeta> {
        if position.index < self.log.base().index {
            return None;
        }
        let (configuration_index, mut configuration) =
            self.log.facts.configurations.as_of(position.index);
        // What all programs of this cluster read says nothing of those that read the file.
        Arc::make_mut(&mut configuration).read_by_all = 0;
        Some(SnapshotMeta {
            position,
            cluster_id: self.cluster_id()?,
            // This may be the time of a later entry. Log time may be a moment ahead, and must never go back.
            log_time_ms: self.log.last_log_time_ms,
            configuration_index,
            configuration,
        })
    }

    /// Log time at the last step (rule: idle sessions). None unless this node leads: only the leader's clock counts.
    pub fn log_time_ms(&self) -> Option<u64> {
        Some(self.leading()?.log_time_ms().max(self.log.last_log_time_ms))
    }

    /// The log time of the last entry. A new leader counts on from there.
    pub fn last_log_time_ms(&self) -> u64 {
        self.log.last_log_time_ms
    }

    /// Operators' orders to skip an entry, committed or not: the index of each order, and the index of the
    /// entry that it names. The driver must know an order before it applies that entry (rule: skipped entry).
    pub fn skips(&self) -> &BTreeMap<Index, Index> {
        &self.log.facts.skips
    }

    /// Where the log ends, durable or not.
    pub fn last(&self) -> Position {
        self.log.last()
    }

    /// Term of the entry at `index`. None beyond the end, and for entries that were cut off.
    pub fn term_at(&self, index: Index) -> Option<Term> {
        self.log.term_at(index)
    }

    /// The cluster, once its founding entry is in the log.
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.log.facts.cluster_id
    }

    /// The configuration in force: the latest in the log (§6).
    pub fn configuration(&self) -> (Index, Arc<Configuration>) {
        self.log.facts.configurations.latest()
    }

    /// The lowest format that a program must read to open this node's log (rule: programs of different versions).
    pub fn log_format(&self) -> Format {
        self.log.facts.format.max(OLDEST_FORMAT)
    }

    /// The latest configuration that is committed.
    pub fn committed_configuration(&self) -> (Index, Arc<Configuration>) {
        self.log.facts.configurations.as_of(self.commit_index)
    }

    /// The configuration before the latest, while this node does not know that the latest is committed. The
    /// previous configuration is committed, even if a crash lost that knowledge (rule: one change at a time).
    pub(crate) fn configuration_in_doubt(&self) -> Option<Arc<Configuration>> {
        let configurations = &self.log.facts.configurations;
        let (latest, _) = configurations.latest();
        (latest > self.commit_index).then(|| configurations.as_of(latest - 1).1)
    }

    /// What this leader knows of the others. Empty if this node does not lead.
    pub fn peers(&self) -> BTreeMap<NodeId, PeerView> {
        let peers = self.leading().into_iter().flat_map(|it| &it.progress);
        peers.map(|(node, peer)| (*node, peer.view())).collect()
    }

    /// The entries from `from` to `to`, or fewer if they have more than `max_bytes`, but at least one. None if
    /// the first one is no longer in memory: then read it from the disk.
    pub fn entries(&self, from: Index, to: Index, max_bytes: usize) -> Option<Vec<Entry>> {
        self.log.slice(from, to, max_bytes, usize::MAX)
    }

    /// What this node promised (figure 2).
    pub fn hard_state(&self) -> &HardState {
        &self.hard
    }

    // ---- what leaves the core ----

    pub(crate) fn event(&mut self, event: Event) {
        self.effects.push(Effect::Event(event));
    }

    pub(crate) fn effect(&mut self, effect: Effect) {
        self.effects.push(effect);
    }

    pub(crate) fn refuse(&mut self, request: RequestId, reason: Refusal) {
        self.effect(Effect::Refused { request, reason });
    }

    /// The refusal of what only a leader can do.
    pub(crate) fn not_leader(&self) -> Refusal {
        let leader = self.leader();
        Refusal::NotLeader { leader }
    }

    /// A message has arrived that no correct node sends.
    pub(crate) fn nonsense(&mut self, peer: NodeId, what: &'static str) {
        self.event(Event::Nonsense { peer, what });
    }

    /// A message of another term has arrived.
    pub(crate) fn note_other_term(&mut self, peer: NodeId, theirs: Term) {
        let ours = self.term();
        self.event(Event::MismatchTerm { peer, theirs, ours });
    }

    /// Sends a message as soon as the newest term and vote are durable (figure 2, "updated on stable storage before
    /// responding to RPCs").
    pub(crate) fn send(&mut self, to: NodeId, message: Message) {
        if self.is_aside() {
            return;
        }
        if self.hard_state_is_durable() || test_injects_bug!(SpeakBeforeDurable) {
            self.effects.push(Effect::Send { to, message });
        } else {
            if self.held.len() >= MAX_HELD_MESSAGES {
                self.held.pop_front();
            }
            self.held.push_back((to, message));
        }
    }

    // ---- what goes to the disk ----

    /// The write that collects all changes of this step. It is handed to the disk at the end of the step.
    pub(crate) fn pending_write(&mut self) -> &mut Write {
        let disk = &mut self.disk;
        disk.pending.get_or_insert_with(|| {
            let sequence = disk.next_sequence;
            disk.next_sequence += 1;
            Write {
                sequence,
                generation: disk.generation,
                ..Write::default()
            }
        })
    }

    /// Changes the hard state, which is stored with the next write. If the term or the vote changes, later messages
    /// wait until this write is durable. They need not wait for what this node remembers of its peers.
    pub(crate) fn change_hard_state(&mut self, change: impl FnOnce(&mut HardState)) {
        let promises = (self.hard.current_term, self.hard.voted_for);
        change(&mut self.hard);
        let hard = self.hard.clone();
        let promised = promises != (hard.current_term, hard.voted_for);
        let write = self.pending_write();
        write.hard_state = Some(hard);
        let sequence = write.sequence;
        if promised {
            self.disk.hard_sequence = sequence;
        }
    }

    /// Appends to the log, in memory now and on disk with the next write.
    pub(crate) fn append_to_log(&mut self, entry: Entry) {
        self.log.append(entry.clone());
        self.pending_write().entries.push(entry);
    }

    /// Drops the entries from this index on, here and on the disk: they are not committed, and the leader does not have
    /// them (§5.3).
    pub(crate) fn truncate_log(&mut self, from: Index) {
        assert!(
            from > self.commit_index,
            "committed entries are never truncated"
        );
        // The disk truncates before it appends. So entries that are pending must go in a write before this one.
        let pending = self.disk.pending.as_ref();
        if pending.is_some_and(|write| !write.entries.is_empty()) {
            self.flush_write();
        }
        self.log.truncate_from(from);
        let write = self.begin_generation(from - 1);
        write.truncate_from = Some(write.truncate_from.unwrap_or(from).min(from));
    }

    /// Replaces the log by a snapshot. Nothing of the new log is durable until the disk reports it. Term and
    /// vote stay (rule: installed snapshot).
    pub(crate) fn install_snapshot(&mut self, snapshot: Arc<SnapshotMeta>) {
        // The disk installs before it appends. So what is pending must go in a write before this one.
        self.flush_write();
        self.log.install(snapshot.clone());
        let write = self.begin_generation(0);
        write.install = Some(snapshot);
        if test_injects_bug!(VoteForgottenByInstall) {
            self.change_hard_state(|hard| hard.voted_for = None);
        }
    }

    /// Begins a new generation of the log, of which `durable_index` is on the disk already. Reports of earlier
    /// writes say nothing of this log any more (rule: late reports of the disk).
    fn begin_generation(&mut self, durable_index: Index) -> &mut Write {
        let disk = &mut self.disk;
        disk.generation += 1;
        if !test_injects_bug!(DurableNotLowered) {
            disk.durable_index = disk.durable_index.min(durable_index);
        }
        let generation = disk.generation;
        let write = self.pending_write();
        write.generation = generation;
        write
    }

    fn flush_write(&mut self) {
        if let Some(write) = self.disk.pending.take() {
            if self.disk.outstanding.is_empty() {
                self.disk.waiting_since = self.now;
            }
            self.disk.outstanding.push_back(Outstanding {
                sequence: write.sequence,
                since: self.now,
                bytes: write.entries.iter().map(Entry::cost_bytes).sum(),
            });
            self.effects.push(Effect::Persist(write));
        }
    }

    /// The disk reports that all writes up to `report.sequence` are durable. Raises the durable index, sends the messages that
    /// waited for the disk, and counts what became durable: for the commit index, the own vote, or an acknowledgement.
    fn on_persisted(&mut self, report: Persisted) {
        if report.sequence >= self.disk.next_sequence {
            return; // This core never asked for such a write.
        }
        self.disk.persisted_sequence = self.disk.persisted_sequence.max(report.sequence);
        self.note_disk_speed(report.sequence);
        // Each truncation begins a new generation of the log. A report from before it is about entries that may be gone (rule:
        // late reports of the disk).
        let is_current = report.generation == self.disk.generation && self.log.matches(report.last);
        if is_current || test_injects_bug!(LateReportCounts) {
            let was_installing = self.is_installing();
            self.disk.durable_index = self.disk.durable_index.max(report.last.index);
            // The log had been replaced by a snapshot in memory only. Now the disk has followed.
            if was_installing && let Some(snapshot) = self.log.snapshot().cloned() {
                self.effect(Effect::SnapshotInstalled { snapshot });
            }
        }
        // `durable_claim` is `Some` when term, vote and any installed snapshot are on disk. Only then may the held messages go
        // out. Otherwise this node could later report an older term than one that it has sent, and its peers would conclude
        // that its disk has lost data (rule: rolled-back disk).
        if self.durable_claim().is_some() {
            for (to, message) in self.held.drain(..) {
                self.effects.push(Effect::Send { to, message });
            }
        }
        match self.role {
            Role::Leader(_) => self.advance_commit_index(),
            // A candidate's vote for itself counts only when it is on disk.
            Role::Candidate(_) => self.count_own_vote(),
            _ => self.acknowledge_durable(),
        }
    }

    /// Called when the disk writes up to `sequence` are durable. Records the last two fsync times, which decide whether this
    /// node is fit to lead. A disk that was marked as stalled (`sick`) is healthy again after one quick write (rule: sick
    /// disk).
    fn note_disk_speed(&mut self, sequence: u64) {
        let max_usual_bytes = self.options.max_batch_bytes;
        // `None` if the oldest write was unusually large: such a write may be slow on a healthy disk too.
        let mut sync_time = self.disk.syncing_for(self.now, max_usual_bytes);
        let is_done = |write: &mut Outstanding| write.sequence <= sequence;
        while let Some(write) = self.disk.outstanding.pop_front_if(is_done) {
            // The writes of one report have shared an fsync, so `take` records the time only once.
            if let Some(newest) = sync_time.take() {
                self.disk.syncs = [newest, self.disk.syncs[0]];
            }
            let is_quick = self.now.since(write.since) < self.options.elect_timeout_min / 2;
            if is_quick && self.disk.sick && !test_injects_bug!(SickNeverHeals) {
                self.disk.sick = false;
                // Forget the slow sync: an idle node would report it until its next write.
                self.disk.syncs[1] = self.disk.syncs[0];
                self.event(Event::DiskHealth { sick: false });
            }
        }
        // The disk begins with the next write now.
        self.disk.waiting_since = self.now;
    }

    /// Gives up leadership if the disk has been busy with a write of usual size for too long (rule: sick disk). A disk that
    /// is sick already, and idle, gets a write that changes nothing, and shows whether it has recovered.
    fn check_disk(&mut self) {
        if self.now < self.disk_deadline() {
            return;
        }
        if self.disk.sick {
            self.change_hard_state(|_| {});
        } else {
            self.disk.sick = true;
            self.event(Event::DiskHealth { sick: true });
            if !test_injects_bug!(SickLeads) {
                self.yield_leadership("its disk is sick");
            }
        }
    }

    /// The disk counts as sick if it reports no write until then. The time begins when the disk turns to a
    /// write of usual size. For a sick disk, this is the time at which it is tried again.
    fn disk_deadline(&self) -> Time {
        let disk = &self.disk;
        let since = if disk.sick {
            // Do not try it during an election: a vote would have to wait behind that write.
            let may_try = disk.outstanding.is_empty() && self.leader().is_some();
            may_try.then_some(disk.waiting_since)
        } else {
            let usual = self.options.max_batch_bytes;
            let write = disk.outstanding.iter().find(|write| write.bytes <= usual);
            write.map(|write| disk.waiting_since.max(write.since))
        };
        since.map_or(Time::NEVER, |it| it + self.options.elect_timeout_max)
    }

    fn run_timers(&mut self) {
        self.check_disk();
        self.refusals.forget_old(self.now);
        self.note_acceptance();
        self.ask_suspects_again();
        match self.role {
            Role::Leader(_) => self.run_leader_timers(),
            _ => self.run_election_timers(),
        }
        self.run_follower_reads();
    }

    /// Ends a step: hands the collected write to the disk, says which entries may go to the state machine
    /// now, and returns all effects.
    fn finish(&mut self) -> Vec<Effect> {
        self.flush_write();
        // An entry is applied only when it is committed and also on this node's own disk (rule: durable before applied).
        let may_apply = if test_injects_bug!(AppliedBeforeDurable) {
            self.commit_index
        } else {
            self.commit_index.min(self.disk.durable_index)
        };
        if may_apply > self.reported_commit_index {
            self.reported_commit_index = may_apply;
            self.effects.push(Effect::Committed { index: may_apply });
            // These entries may remove this node, or end its cluster.
            self.check_retirement(may_apply);
        }
        // Shrink the cache of entries. Only durable ones can be dropped.
        self.log
            .evict(self.options.log_cache_bytes, self.disk.durable_index);
        std::mem::take(&mut self.effects)
    }

    /// Bootstraps a new cluster with this node as its only voter, unless the node has a log already (rule: founding). `alone`:
    /// the cluster accepts client entries at once, and does not wait for a second node.
    fn found(&mut self, cluster_id: ClusterId, alone: bool) {
        if self.log.last() != Position::ZERO {
            return;
        }
        let id = self.id;
        // The founding entry gets a term of its own. This node then wins the election for the next term, and its no-op commits
        // the founding entry like any entry of an earlier term.
        let term = self.hard.current_term + 1;
        self.change_hard_state(|hard| {
            hard.current_term = term;
            hard.voted_for = Some(id);
        });
        self.append_to_log(Entry {
            index: 1,
            term,
            log_time_ms: 0,
            payload: Payload::Founding {
                cluster_id,
                founder: id,
                alone,
            },
        });
        self.campaign_now();
    }

    /// Becomes a follower in `term`, which is a higher term or the present one. In a higher term it has not voted yet.
    /// If it led until now, refuses the requests that only a leader can serve.
    pub(crate) fn become_follower(&mut self, term: Term, leader: Option<NodeId>) {
        assert!(term >= self.hard.current_term, "terms never fall");
        if term > self.hard.current_term {
            self.change_hard_state(|hard| {
                hard.current_term = term;
                hard.voted_for = None;
            });
            // Forget the old leader, and how far this log was known to match that leader's.
            self.following.new_term();
        } else if test_injects_bug!(VoteForgottenByStepDown) {
            self.change_hard_state(|hard| hard.voted_for = None);
        }
        let old_role = std::mem::replace(&mut self.role, Role::Follower);
        if let Role::Leader(leading) = old_role {
            self.effects.push(Effect::SteppedDown);
            self.fail_leader_requests(*leading);
            // A leader has no running election timer.
            self.arm_election_timer();
        }
        if self.following.leader() != leader {
            self.event(Event::BecameFollower { term, leader });
        }
        self.following.set_leader(leader, self.now);
    }

    /// Becomes a follower of nobody in `term`, which is a higher term or the present one. If this node led until now, says
    /// for which reason it does so no more.
    pub(crate) fn enter_term(&mut self, term: Term, reason: &'static str) {
        if self.is_leader() {
            let term = self.term();
            self.event(Event::SteppedDown { term, reason });
        }
        self.become_follower(term, None);
    }

    // ---- making equal what behaves alike (see `canonical`) ----

    /// Calls `change` on every timestamp and deadline that is stored in this node and its parts. The simulator's model checker
    /// uses it to round them, so that states which differ only in times become equal ([`Raft::canonicalise`]).
    pub(crate) fn for_each_time(&mut self, change: &mut dyn FnMut(&mut Time)) {
        let writes = self.disk.outstanding.iter_mut();
        writes.for_each(|write| change(&mut write.since));
        change(&mut self.disk.waiting_since);
        let suspects = self.suspects.values_mut();
        suspects.for_each(|suspect| change(&mut suspect.asked));
        self.refusals.for_each_time(change);
        self.program.for_each_time(change);
        self.hand_overs.for_each_time(change);
        self.following.for_each_time(change);
        self.succession.for_each_time(change);
        self.follower_reads.for_each_time(change);
        if let Role::Leader(leading) = &mut self.role {
            leading.for_each_time(change);
        }
    }

    /// For the simulator's model checker ([`Raft::canonicalise`]): renumbers the disk writes, so that states which differ only
    /// in the number of past writes become equal. Afterwards the last durable write has the sequence number 0, the *generation*
    /// (which rises when the log is truncated or replaced) is 1, and the measured fsync times are zero. Returns the old
    /// numbers, so that the simulated disk can do the same.
    pub(crate) fn renumber_writes(&mut self) -> Renamed {
        let disk = &mut self.disk;
        disk.syncs = [Duration::ZERO; 2];
        let renamed = Renamed {
            sequences: disk.persisted_sequence,
            generation: disk.generation,
        };
        disk.persisted_sequence = 0;
        disk.generation = 1;
        disk.next_sequence -= renamed.sequences;
        // The write with the latest term and vote. It may be older than the last durable write.
        disk.hard_sequence = disk.hard_sequence.saturating_sub(renamed.sequences);
        for write in &mut disk.outstanding {
            write.sequence -= renamed.sequences;
        }
        renamed
    }

    pub(crate) fn majority_of(&self, has: impl Fn(NodeId) -> bool) -> bool {
        self.configuration().1.is_quorum(has)
    }

    /// All other nodes that receive the log.
    pub(crate) fn others(&self) -> BTreeSet<NodeId> {
        let mut members = self.configuration().1.members();
        members.remove(&self.id);
        members
    }

    /// All other voters.
    pub(crate) fn other_voters(&self) -> BTreeSet<NodeId> {
        let mut voters = self.configuration().1.all_voters();
        voters.remove(&self.id);
        voters
    }

    pub(crate) fn random_election_timeout(&mut self) -> Duration {
        let options = &self.options;
        let (min, max) = (options.elect_timeout_min, options.elect_timeout_max);
        let timeout = self.dice.between(min, max);
        // Rule: sick disk. A node with a sick disk lets the others go first, but does campaign. So does a voter
        // that is about to be removed.
        match (self.disk.sick && !test_injects_bug!(SickInNoHurry)) || self.is_last_resort() {
            true => timeout * 4,
            false => timeout,
        }
    }

    // ---- messages of peers ----

    /// Checks the term of a message from another node, and passes the message to its handler. A request of an older term is
    /// answered with the present term. A newer term makes this node a follower (§5.1), with the exceptions below.
    fn on_message(&mut self, from: NodeId, message: Message) {
        // If we have asked the sender whether its disk has lost data, and it has not answered, ask again now that it is
        // reachable.
        self.repeat_challenge(from, self.options.elect_timeout_min);
        if from == self.id {
            return self.nonsense(from, "a message from itself");
        }
        // A huge term must not be adopted: no higher one might be left for the next election.
        if message.term() > self.hard.current_term.saturating_add(MAX_LEAP) {
            return self.nonsense(from, "a term that nobody can reach");
        }
        // Elections have rules of their own for terms: a request for a vote may be refused without entering its term (rule:
        // leader still heard).
        let message = match message {
            Message::RequestVote(request) => return self.on_request_vote(from, &request),
            Message::RequestVoteReply(reply) => return self.on_request_vote_reply(from, &reply),
            other => other,
        };
        let term = message.term();
        if term < self.hard.current_term && !test_injects_bug!(StaleTermObeyed) {
            return self.on_older_term(from, &message);
        }
        if term > self.hard.current_term {
            // A node that was removed may not know it yet, and have a higher term. Its answers must not make this
            // leader step down. Only a message of a newer leader does.
            let is_outsider = self.is_leader() && !self.others().contains(&from);
            let is_ignored =
                is_outsider && !message.is_from_leader() && !test_injects_bug!(StrangerDeposes);
            if is_ignored || test_injects_bug!(HigherTermIgnored) {
                return;
            }
            self.note_other_term(from, term);
            self.enter_term(term, "a higher term was seen");
        }
        match message {
            Message::AppendEntries(append) => self.on_append_entries(from, append),
            Message::AppendEntriesReply(reply) => self.on_append_entries_reply(from, &reply),
            Message::InstallSnapshot { position, .. } => self.on_install_snapshot(from, position),
            Message::Heartbeat(heartbeat) => self.on_heartbeat(from, &heartbeat),
            Message::HeartbeatReply(reply) => self.on_heartbeat_reply(from, &reply),
            Message::CommitNotice { commit_index, .. } => self.on_commit_notice(from, commit_index),
            // Leadership transfer. `hand_overs` lists recent transfers, so that this node does not transfer back at once.
            Message::TimeoutNow {
                token, hand_overs, ..
            } => {
                self.hear_of_hand_overs(&hand_overs);
                self.on_timeout_now(from, token);
            }
            Message::ReadIndex { ask, .. } => self.on_read_index(from, ask),
            Message::ReadIndexReply { ask, index, .. } => {
                self.on_read_index_reply(from, ask, index);
            }
            // These were handled above.
            Message::HigherTerm { .. } | Message::RequestVote(_) | Message::RequestVoteReply(_) => {
            }
        }
    }

    /// Tells a sender of an older term which term it is (rule: leader still heard). A late answer to a message
    /// of this node needs no reply.
    fn on_older_term(&mut self, from: NodeId, message: &Message) {
        let asks = message.is_from_leader() || matches!(message, Message::ReadIndex { .. });
        if asks && !test_injects_bug!(HigherTermNotTold) {
            self.note_other_term(from, message.term());
            let term = self.term();
            self.send(from, Message::HigherTerm { term });
        }
    }

    /// Detects peers whose disk has lost data, for example by a restore from a backup (rule: rolled-back disk). A peer that
    /// opens a stream sends a Hello with its restart counter (`boot`), its term, and the end of its durable log.
    ///
    /// If it reports less than it did before, either it has lost data, or this Hello was merely delayed. So the peer becomes a
    /// *suspect*, whose votes and acknowledgements do not count, and is sent a numbered *challenge*. It answers with a fresh
    /// Hello, which has the number in `challenged`. That Hello decides.
    fn on_hello(
        &mut self,
        peer: NodeId,
        (boot, term): (Boot, Term),
        durable_index: Index,
        challenged: Option<u64>,
    ) {
        // The highest numbers that the peer has reported so far.
        let known = self.reported_by(peer);
        let is_absurd = |old: u64, new: u64| new > old.saturating_add(MAX_LEAP);
        if is_absurd(known.boot, boot) || is_absurd(self.term(), term) {
            return self.nonsense(peer, "a hello from a term or start that nobody can reach");
        }
        self.note_boot(peer, boot);
        let suspect = self.suspects.get(&peer).copied();
        // `Some` if the peer is a suspect and this Hello answers a challenge of the present suspicion.
        let answered_suspicion =
            suspect.filter(|it| challenged.is_some_and(|number| number >= it.first_challenge));
        // Compare an answer with what was known when the question was asked: acknowledgements that the peer
        // sent after its answer may have arrived before it.
        let expected = answered_suspicion.map_or(known, |suspect| suspect.known);
        let reports_less = expected.is_more_than(boot, term, durable_index);
        if answered_suspicion.is_some() && reports_less {
            // The disk has lost data. The peer stays a suspect.
            return self.effect(Effect::RolledBack { peer });
        } else if answered_suspicion.is_some() {
            self.trust_again(peer);
        } else if suspect.is_some() {
            // Still a suspect, and this Hello is no answer: ask again.
            self.challenge(peer);
        } else if reports_less {
            return self.begin_suspicion(peer, known);
        }
        // Persist the highest numbers of each voter, for later comparisons.
        let is_news = boot > known.boot || term > known.term;
        if is_news && !reports_less && self.configuration().1.is_voter(peer) {
            let highest = (boot.max(known.boot), term.max(known.term));
            self.change_hard_state(|hard| _ = hard.peers.insert(peer, highest));
        }
    }

    fn reported_by(&self, peer: NodeId) -> Reported {
        let (boot, term) = self.hard.peers.get(&peer).copied().unwrap_or_default();
        let acknowledged = self.leading().map(|it| (self.term(), it.match_index(peer)));
        Reported {
            boot,
            term,
            acknowledged: acknowledged.unwrap_or_default(),
        }
    }

    /// Makes a suspect of a peer that reports less than is `known` of it, and asks it what its disk holds now.
    fn begin_suspicion(&mut self, peer: NodeId, known: Reported) {
        let suspect = Suspect {
            known,
            first_challenge: self.challenges + 1,
            asked: self.now,
        };
        self.suspects.insert(peer, suspect);
        if test_injects_bug!(CondemnedUnasked) {
            self.effect(Effect::RolledBack { peer });
        }
        self.challenge(peer);
    }

    /// Asks all suspects again from time to time, also those whose answer has condemned them. Perhaps somebody else
    /// answered at their address. Who has left for good is not asked.
    fn ask_suspects_again(&mut self) {
        if self.suspects.is_empty() || test_injects_bug!(CondemnedForEver) {
            return;
        }
        let (_, committed) = self.committed_configuration();
        let suspects: Vec<NodeId> = self.suspects.keys().copied().collect();
        for peer in suspects {
            if !committed.has_left(peer) {
                self.repeat_challenge(peer, self.options.dead_server_timeout);
            }
        }
    }

    /// Repeats the question to a suspect that was not asked for so long (`patience`): question or answer may be lost.
    fn repeat_challenge(&mut self, peer: NodeId, patience: Duration) {
        let now = self.now;
        if let Some(suspect) = self.suspects.get_mut(&peer)
            && now.since(suspect.asked) >= patience
        {
            suspect.asked = now;
            self.challenge(peer);
        }
    }

    fn challenge(&mut self, peer: NodeId) {
        self.challenges += 1;
        let number = self.challenges;
        self.effect(Effect::Challenge { peer, number });
    }

    /// The peer's disk still has all that it ever reported, so its votes and acknowledgements count again.
    fn trust_again(&mut self, peer: NodeId) {
        self.suspects.remove(&peer);
        self.effect(Effect::TrustedAgain { peer });
        match self.role {
            Role::Leader(_) => {
                self.advance_commit_index();
                self.confirm_reads();
            }
            _ => self.decide_campaign(),
        }
    }
}
