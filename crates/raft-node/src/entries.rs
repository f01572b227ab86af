//! The first pipeline, `digest_entries`: what clients send becomes entries of the log.
//!
//! [`Entries`] owns the consensus core. The *host*, which is the daemon or the simulator, tells it what happened:
//! messages, reports of the disk, requests of clients. Then the host carries out the [`Action`]s that wait, in their
//! order. A *round* is everything that happened at one moment, between [`Entries::begin_round`] and
//! [`Entries::end_round`].
//!
//! All entries that wait become one batch: one step of the core, one write to the disk, one message to each other
//! node. No timer delays an entry in order to gather more. While the disk writes one batch, the entries that arrive
//! form the next. So a single entry does not wait, and a thousand entries cost little more than one.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Deref;
use std::time::Duration;

use bytes::Bytes;
use raft_core::sessions::SessionRoom;
use raft_core::waiters::Answer;
use raft_core::{
    Boot, Effect, Entry, Format, Index, Input, Message, NodeId, Payload, Position, Proposal, Raft,
    Refusal, RequestId, RoleName, Time, Versions, test_injects_bug,
};

/// If so many entries wait, they become a batch even while the disk is still writing the last one.
pub const MAX_WAITING_ENTRIES: usize = 1024;

/// How many reads may wait for their index. Any further read is refused ([`Refusal::Overloaded`]).
pub const MAX_WAITING_READS: usize = 16_384;

/// The most bytes of entries in one [`Action::Committed`].
pub const COMMITTED_BYTES: usize = 64 << 20;

/// How long a leader delays a notice of a new commit index. If an AppendEntries leaves in this time, it has the
/// commit index, too, and the notice is not needed (rule: notices of commits).
pub const NOTICE_PAUSE: Duration = Duration::from_millis(2);

/// The shortest time between two reports to the core of how well this node can serve (rule: fit successor).
pub const CONDITION_INTERVAL: Duration = Duration::from_millis(100);

/// How often a node that hears from no other node asks the members whether it still belongs to them.
pub const KNOCK_INTERVAL: Duration = Duration::from_secs(1);

/// Somebody who waits for an answer. Only the host knows how to give it.
pub trait Caller {
    /// Whether nobody waits for this answer any more.
    fn gave_up(&self, now: Time) -> bool;
}

/// The types of those who wait for answers at one host.
pub trait Callers {
    /// Waits for what becomes of an entry.
    type Put: Caller;
    /// Waits for the index of a linearizable read.
    type Read: Caller;
    /// Waits for the decision about a leave.
    type Leave: Caller;
    /// Waits until a node may stop.
    type Stop: Caller;
}

/// What the other parts of the node know. [`Entries`] asks for it just before it decides.
pub trait Surroundings {
    /// The last entry that was applied and whose outcome is recorded.
    fn recorded(&self) -> Index;
    /// Sessions that are open as of [`Surroundings::recorded`] or later.
    fn sessions(&self) -> usize;
    /// The last entry that the running state machine has applied. `None` if no state machine serves.
    fn served(&self) -> Option<Index>;
    /// The log time at which the running state machine wants to be called next, in milliseconds (rule: timers).
    fn timer_ms(&self) -> Option<u64>;
    /// The first log time after `after_ms` at which a join token ends. That counts as a timer, too.
    fn token_end_ms(&self, _after_ms: u64) -> Option<u64> {
        None
    }
    /// The versions that the state machine could run when it last served; the default if none has served yet (rule:
    /// version in force).
    fn versions(&self) -> Versions;
    /// What the clock of this machine shows, in milliseconds since 1970 (rule: dates). 0: it has none.
    fn unix_ms(&self) -> u64;
    /// Whether the log has no room for an entry of the largest size.
    fn log_full(&self) -> bool;
    /// Whether an entry of so many bytes may be appended to the log.
    ///
    /// # Errors
    /// A sentence for the client: the log has no room.
    fn admit(&self, bytes: u64) -> Result<(), String>;
}

/// What the host is to do. Actions are carried out in order, but none waits for another.
pub enum Action<C: Callers> {
    /// An effect of the core that no other action stands for.
    Core(Effect),
    /// The entry was not appended, or nobody knows whether it was.
    Answer(C::Put, Answer),
    /// The entry was appended. Its caller gets the answer when the entry is applied (rule: answered by position).
    Wait {
        /// Its index and term.
        position: Position,
        /// Whether the caller may ask again without harm.
        in_session: bool,
        /// Who waits.
        caller: C::Put,
    },
    /// This node no longer leads. Callers that wait in a session for an entry after this index are told now that the
    /// outcome is not known. `None`: the state machine is stuck, so this holds for every entry that it has not
    /// applied.
    SteppedDown(Option<Index>),
    /// Everything up to `index` is committed, and durable here: the second pipeline can apply it.
    Committed {
        /// The newly committed entries, beginning with the first, as far as they are in memory. May be empty.
        entries: Vec<Entry>,
        /// The last one.
        index: Index,
    },
    /// The read may be served once this index is applied, or cannot be served.
    Read(C::Read, Result<Index, Refusal>),
    /// It is decided whether a node leaves for good.
    LeaveDecided {
        /// Who waits for it, if anybody still does.
        caller: Option<C::Leave>,
        /// It was removed.
        removed: bool,
        /// For people.
        sentence: String,
    },
    /// A node that is about to stop may stop now.
    StopDecided {
        /// Who waits for it, if anybody still does.
        caller: Option<C::Stop>,
        /// For people.
        sentence: String,
    },
    /// Ask the members whether this node still belongs to them, by sending a Hello to each. If somebody refuses this node
    /// ([`Raft::refused_by`]), ask all other nodes that the host knows, too.
    Knock,
    /// Open the stream for small messages to each of these nodes, unless it is open. Try it only once (rule: streams before
    /// an election).
    OpenStreams(BTreeSet<NodeId>),
    /// A batch with this number of entries was appended.
    Digested(usize),
}

/// See the module. The core can be read through it, and is changed only by it.
pub struct Entries<C: Callers> {
    raft: Raft,
    actions: VecDeque<Action<C>>,
    last_request: RequestId,
    /// The entries of the next batch.
    waiting_entries: Vec<(Payload, C::Put)>,
    /// For each entry of the batch that the core appends at this moment: whether it is safe to retry, and who waits
    /// for it. The last one has the request id `last_request`.
    batch_callers: Vec<Option<(bool, C::Put)>>,
    reads: BTreeMap<RequestId, C::Read>,
    leaves: BTreeMap<RequestId, C::Leave>,
    stops: BTreeMap<RequestId, C::Stop>,
    /// The size of a usual write. A larger one may take long on a healthy disk, too.
    usual_write_bytes: usize,
    /// The last write that the disk was given, and whether it is of usual size.
    last_write: (u64, bool),
    /// The last write that the disk reported.
    last_persisted: u64,
    /// The second pipeline has got everything up to here.
    delivered_commit_index: Index,
    /// The core was told that everything up to here is applied.
    applied: Index,
    /// Counts sessions, so that a batch does not open too many.
    sessions: SessionRoom,
    /// Notices of the commit index. They are sent at `notices_due`, unless an AppendEntries makes them needless.
    commit_notices: BTreeMap<NodeId, Message>,
    notices_due: Time,
    /// The committed configuration at the end of the last round.
    configuration_index: Index,
    /// A peer has opened a stream to this node since the end of the last round.
    has_new_stream: bool,
    next_membership_check: Time,
    next_health_report: Time,
    /// Whether this node leads, and the index of its configuration, at the last call of [`Entries::kept_open`].
    streams_listed_for: (bool, Index),
}

impl<C: Callers> Deref for Entries<C> {
    type Target = Raft;

    fn deref(&self) -> &Raft {
        &self.raft
    }
}

impl<C: Callers> Entries<C> {
    /// Creates the layer around the Raft core that collects the entries of clients into batches, and remembers which caller waits
    /// for which answer. At first nobody waits. `usual_write_bytes` is the largest disk write that a healthy disk finishes
    /// quickly.
    pub fn new(raft: Raft, usual_write_bytes: usize, now: Time) -> Entries<C> {
        Entries {
            configuration_index: raft.committed_configuration().0,
            has_new_stream: false,
            raft,
            actions: VecDeque::new(),
            last_request: 0,
            waiting_entries: Vec::new(),
            batch_callers: Vec::new(), // Callers of the batch that is being appended.
            reads: BTreeMap::new(),
            leaves: BTreeMap::new(), // Callers that wait for a node to be removed.
            stops: BTreeMap::new(),  // Callers that wait until a node may shut down.
            usual_write_bytes,
            // (number of the last disk write, whether it had at most `usual_write_bytes`). The next batch waits only for such a small
            // write. After a large one it goes out at once, because only a small write can show that the disk hangs.
            last_write: (0, true),
            last_persisted: 0,
            delivered_commit_index: 0,
            applied: 0,
            sessions: SessionRoom::default(), // Limits the number of client sessions.
            commit_notices: BTreeMap::new(), // Delayed messages that tell followers the commit index.
            notices_due: now,
            next_membership_check: now + KNOCK_INTERVAL, // When to ask "was I removed?", if this node is isolated.
            next_health_report: now,
            // (is leader, configuration index). The peers to which streams stay open are listed again only when this pair changes.
            streams_listed_for: (false, 0),
        }
    }

    /// The next action for the host. Call this after every other call, until it returns `None`.
    pub fn next_action(&mut self) -> Option<Action<C>> {
        self.actions.pop_front()
    }

    /// How many entries and requests wait here.
    pub fn waiting(&self) -> usize {
        self.waiting_entries.len() + self.reads.len() + self.leaves.len() + self.stops.len()
    }

    /// The nodes to which this one must keep its bulk streams open, if that may have changed since the last call: a leader
    /// keeps those to all members (rule: lost leader).
    pub fn kept_open(&mut self) -> Option<BTreeSet<NodeId>> {
        let (index, latest) = self.raft.configuration();
        let now = (self.leads(), index);
        if std::mem::replace(&mut self.streams_listed_for, now) == now {
            return None;
        }
        let members = now.0.then(|| latest.members());
        Some(members.unwrap_or_default())
    }

    /// When the next round is due, with an [`Input::Tick`], if nothing else happens before.
    pub fn wake_at(&self, node: &impl Surroundings) -> Time {
        let mut at = self.raft.next_deadline();
        if !self.commit_notices.is_empty() {
            at = at.min(self.notices_due);
        }
        if self.raft.is_left_alone() {
            at = at.min(self.next_membership_check);
        }
        // Clients wait for entries that the state machine could have applied.
        let owes_answers = || {
            node.served()
                .is_none_or(|served| served < self.delivered_commit_index)
        };
        if self.leads() && owes_answers() {
            at = at.min(self.next_health_report);
        }
        at
    }

    fn leads(&self) -> bool {
        self.raft.role() == RoleName::Leader
    }

    // ---- what happened ----

    /// Begins a round. If a report is due, tells the core how well this node can serve, so that the answer to a
    /// heartbeat of this round has the newest report (rule: fit successor).
    pub fn begin_round(&mut self, now: Time, node: &impl Surroundings) {
        if now >= self.next_health_report {
            self.look_at_machine(now, node);
        }
    }

    /// Tells the core how well this node can serve, and what its clock shows. The host calls this when a state machine has
    /// connected or ended.
    pub fn look_at_machine(&mut self, now: Time, node: &impl Surroundings) {
        self.next_health_report = now + CONDITION_INTERVAL;
        let unix_ms = node.unix_ms();
        self.step(now, Input::Clock { unix_ms });
        let token_end_ms = node.token_end_ms(self.last_log_time_ms());
        let condition = Input::Condition {
            applied: node.served(),
            timer_ms: node.timer_ms().into_iter().chain(token_end_ms).min(),
            log_full: node.log_full(),
            versions: node.versions(),
        };
        self.step(now, condition);
    }

    /// Passes an input to the core. Other functions exist for the requests of clients. A report of the disk that is
    /// not newer than the last one is ignored.
    pub fn step(&mut self, now: Time, input: Input) {
        if let Input::Persisted(report) = &input {
            if report.sequence <= self.last_persisted {
                return;
            }
            self.last_persisted = report.sequence;
        }
        if let Input::Hello { challenged, .. } = &input {
            self.has_new_stream |= challenged.is_none();
        }
        for effect in self.raft.step(now, input) {
            self.queue_action(now, effect);
        }
    }

    /// Adds a client's entry to the next batch, which begins at the end of a round. The host limits how many wait.
    pub fn put(&mut self, payload: Payload, caller: C::Put) {
        self.waiting_entries.push((payload, caller));
    }

    /// A caller wants to read, and waits until `deadline` for the index that must be applied before.
    pub fn read(&mut self, now: Time, deadline: Time, caller: C::Read) {
        if self.reads.len() >= MAX_WAITING_READS {
            self.reads.retain(|_, caller| !caller.gave_up(now));
        }
        if self.reads.len() >= MAX_WAITING_READS {
            let refused = Action::Read(caller, Err(Refusal::Overloaded));
            return self.actions.push_back(refused);
        }
        let request = self.request();
        self.reads.insert(request, caller);
        self.step(now, Input::ReadIndex { request, deadline });
    }

    /// A node leaves for good. `stay_out`: a person takes it out, and it must not join again (rule: an order names
    /// one node).
    pub fn leave(&mut self, now: Time, node: NodeId, stay_out: bool, caller: C::Leave) {
        let request = self.request();
        self.leaves.retain(|_, caller| !caller.gave_up(now));
        self.leaves.insert(request, caller);
        let input = match stay_out {
            true => Input::Expel { request, node },
            false => Input::Leave { request, node },
        };
        self.step(now, input);
    }

    /// The node `node` is about to stop, and can wait for so long (`grace`). `boot` is the number of the start that
    /// ends (rule: a stop removes nobody).
    pub fn stop(&mut self, now: Time, node: NodeId, boot: Boot, grace: Duration, caller: C::Stop) {
        let request = self.request();
        self.stops.retain(|_, caller| !caller.gave_up(now));
        self.stops.insert(request, caller);
        let input = Input::Stop {
            request,
            node,
            boot,
            grace,
        };
        self.step(now, input);
    }

    /// A person sets the date by the clocks of most voters (rule: dates). The caller waits until that is applied.
    pub fn set_date(&mut self, now: Time, caller: C::Put) {
        let request = self.request();
        self.batch_callers.push(Some((true, caller)));
        self.step(now, Input::SetDate { request });
        self.batch_callers.clear();
    }

    /// Proposes a new *agreement*: a numbered value that is replicated as a part of the cluster configuration, such as a list of
    /// revoked credentials (rule: agreed one after the other). This is a compare-and-swap: it is refused unless the current
    /// agreement has the number `after`. `format` is the version of the log format that a daemon must support to store this
    /// `content`. Returns the position of the appended entry, which is not committed yet.
    ///
    /// # Errors
    /// Why it was not appended.
    pub fn agree(
        &mut self,
        now: Time,
        after: u64,
        (content, format): (Bytes, Format),
    ) -> Result<Position, Refusal> {
        let request_id = self.request();
        let input = Input::Agree {
            request: request_id,
            after,
            content,
            format,
        };
        // The Raft core accepts or refuses within this step, so `NotNow` is only a fallback. Its other effects, such as writes
        // and messages, are queued for the caller.
        let mut answer = Err(Refusal::NotNow);
        for effect in self.raft.step(now, input) {
            match effect {
                Effect::Accepted { request, position } if request == request_id => {
                    answer = Ok(position)
                }
                Effect::Refused { request, reason } if request == request_id => {
                    answer = Err(reason)
                }
                other => self.queue_action(now, other),
            }
        }
        answer
    }

    /// The caller (the daemon or the simulator) calls this after each round, in which it has passed in all pending messages, disk
    /// reports and client requests. Appends the waiting entries of clients to the log as one batch, and queues the messages whose
    /// timers have expired.
    pub fn end_round(&mut self, now: Time, node: &impl Surroundings) {
        // The entries wait while the disk is busy, so that the batch grows. They also wait while a new leader would stamp them
        // with a wall-clock time ("date") that is far from its own clock. It can correct that only after it has committed its
        // first entry.
        if self.waits_for_disk() || self.raft.waits_for_date() {
            // Drop the entries of clients that no longer wait, so that they do not pile up.
            self.waiting_entries
                .retain(|(_, caller)| !has_given_up(caller, now));
        } else if !self.waiting_entries.is_empty() {
            self.digest_entries(now, node);
        }
        // A node that may have been removed without hearing of it asks the members about that from time to time (`Knock`).
        if now >= self.next_membership_check && self.raft.is_left_alone() {
            self.next_membership_check = now + KNOCK_INTERVAL;
            self.actions.push_back(Action::Knock);
        }
        self.send_due_commit_notices(now);
        self.open_streams_to_voters();
        // `hold_back_notice` compares with this index in the next round: the commit of a new configuration is announced without
        // delay.
        self.configuration_index = self.raft.committed_configuration().0;
    }

    /// A voter connects to the other voters when the members have changed, or when a peer has connected to it. The peer may have
    /// started anew, or a broken network may work again (rule: streams before an election).
    fn open_streams_to_voters(&mut self) {
        let has_changed = self.raft.committed_configuration().0 != self.configuration_index;
        if !std::mem::take(&mut self.has_new_stream) && !has_changed {
            return;
        }
        let mut others = self.raft.configuration().1.all_voters();
        if others.remove(&self.raft.id()) {
            self.actions.push_back(Action::OpenStreams(others));
        }
    }

    /// Queues the delayed messages that tell followers a new commit index, if their time has come. They were delayed for a
    /// moment, because an AppendEntries might have carried the index anyway.
    fn send_due_commit_notices(&mut self, now: Time) {
        if !self.leads() {
            self.commit_notices.clear(); // The next leader sends the commit index.
        } else if now >= self.notices_due {
            for (to, message) in std::mem::take(&mut self.commit_notices) {
                let notice = Effect::Send { to, message };
                self.actions.push_back(Action::Core(notice));
            }
        }
    }

    fn request(&mut self) -> RequestId {
        self.last_request += 1;
        self.last_request
    }

    // ---- a batch ----

    /// Whether the entries should wait until the disk has finished its present write. Then they become one larger
    /// batch. They do not wait for a large write: only writes of usual size show whether the disk is sick (rule: sick
    /// disk), so such a write must follow. They do not wait for a sick disk either, because the core refuses them.
    fn waits_for_disk(&self) -> bool {
        let (last_write, is_usual) = self.last_write;
        last_write > self.last_persisted
            && is_usual
            && self.waiting_entries.len() < MAX_WAITING_ENTRIES
            && self.leads()
            && !self.raft.health().disk_sick
    }

    /// Appends the waiting entries of clients to the Raft log as one batch, in order of arrival (rule: batches of entries). An
    /// entry is refused if the log is full, or if it would exceed the limit of client sessions. Answers are queued in `actions`.
    fn digest_entries(&mut self, now: Time, node: &impl Surroundings) {
        self.update_applied_index(now, node);
        let (leads, term) = (self.leads(), self.raft.term());
        // Between `begin` and `end`, `self.sessions` counts the sessions that this batch opens.
        self.sessions.begin(term, self.raft.last().index);
        let mut batch = Vec::with_capacity(self.waiting_entries.len());
        for (payload, caller) in self.waiting_entries.drain(..) {
            if has_given_up(&caller, now) {
                continue; // The client no longer waits, so its entry is never appended.
            }
            // If the state machine is stuck at an entry, there are no new snapshots, and the log stays full. Only an operator's
            // Skip entry helps then, so it is accepted even if the log is full.
            let is_skip = matches!(payload, Payload::Skip { .. });
            if !is_skip
                && let Err(sentence) = node.admit(payload.encoded_len() as u64)
                // Always true, except in tests that plant the bug of ignoring a full log.
                && !test_injects_bug!(FullLogGrows)
            {
                let full = Action::Answer(caller, Answer::LogFull(sentence));
                self.actions.push_back(full);
                continue;
            }
            // Only a leader counts new sessions. On any other node the core refuses the entry.
            if leads
                && matches!(payload, Payload::RegisterSession)
                && let Err(refusal) = self.sessions.register()
            {
                let refused = Action::Answer(caller, Answer::Refused(refusal));
                self.actions.push_back(refused);
                continue;
            }
            // Only a command without a session (session 0) could run twice.
            let is_safe_to_retry = match &payload {
                Payload::Command(command) => command.session != 0,
                _ => true,
            };
            self.last_request += 1;
            self.batch_callers.push(Some((is_safe_to_retry, caller)));
            batch.push(Proposal {
                request: self.last_request,
                payload,
            });
        }
        if batch.is_empty() {
            return;
        }
        let count = batch.len();
        // Only in tests that plant a bug.
        if test_injects_bug!(BatchAppendedTwice) {
            self.step(now, Input::PutEntries(batch.clone()));
        }
        // The core accepts or refuses each entry within this step, which takes its caller out of `batch_callers`.
        self.step(now, Input::PutEntries(batch));
        self.sessions.end(self.raft.last().index);
        self.actions.push_back(Action::Digested(count)); // For the metric of batch sizes.
        // No caller should be left. If one is, tell it that the outcome is unknown, so that it does not wait forever.
        for (_, caller) in self.batch_callers.drain(..).flatten() {
            let unknown = Action::Answer(caller, Answer::Unknown);
            self.actions.push_back(unknown);
        }
    }

    /// Passes the applied index on, before a batch is appended. The Raft core refuses entries if too many are unapplied, and
    /// `self.sessions`, which limits the number of client sessions, needs the number that are open.
    fn update_applied_index(&mut self, now: Time, node: &impl Surroundings) {
        let applied = node.recorded();
        if applied > self.applied {
            self.applied = applied;
            self.step(now, Input::Applied { index: applied });
            self.sessions.applied(applied, node.sessions());
        }
    }

    /// Takes out the caller that waits for this entry of the batch.
    fn take_caller(&mut self, request: RequestId) -> Option<(bool, C::Put)> {
        let from_end = usize::try_from(self.last_request.checked_sub(request)?).ok()?;
        let at = self.batch_callers.len().checked_sub(from_end + 1)?;
        self.batch_callers[at].take()
    }

    // ---- what the core wants ----

    fn queue_action(&mut self, now: Time, effect: Effect) {
        let action = self.action_for(now, effect);
        self.actions.extend(action);
    }

    /// Turns an effect of the Raft core into an action for the daemon or the simulator to carry out. The core names a request
    /// only by its id, so this looks up the caller that waits for the answer. Returns `None` if there is nothing to do now: the
    /// effect is a message that is delayed, or no caller waits for it.
    fn action_for(&mut self, now: Time, effect: Effect) -> Option<Action<C>> {
        Some(match effect {
            Effect::Send { to, message } => {
                // A message that only announces the commit index is delayed, because the next AppendEntries may carry the index
                // anyway.
                let message = self.hold_back_notice(now, to, message)?;
                Action::Core(Effect::Send { to, message })
            }
            Effect::Persist(write) => {
                // The next batch waits for a write of usual size, and grows meanwhile. It does not wait for a large write: only a
                // write of usual size shows whether the disk hangs, so one must follow.
                let bytes: usize = write.entries.iter().map(Entry::cost_bytes).sum();
                self.last_write = (write.sequence, bytes <= self.usual_write_bytes);
                Action::Core(Effect::Persist(write))
            }
            Effect::Committed { index } => {
                let from = self.delivered_commit_index + 1;
                self.delivered_commit_index = index;
                let entries = self.raft.entries(from, index, COMMITTED_BYTES);
                // Empty if the entries are no longer in memory. They are then read from the disk.
                let entries = entries.unwrap_or_default();
                Action::Committed { entries, index }
            }
            Effect::Accepted { request, position } => {
                // The entry is appended, and its caller now waits until it is applied. `in_session`: a retry would be harmless.
                let (in_session, caller) = self.take_caller(request)?;
                Action::Wait {
                    position,
                    in_session,
                    caller,
                }
            }
            Effect::Refused { request, reason } => {
                // If the request was to remove a node (leave) or to let it shut down (stop), its caller is dropped without an
                // answer, and asks again, perhaps at another node.
                self.leaves.remove(&request);
                self.stops.remove(&request);
                let (_, caller) = self.take_caller(request)?;
                Action::Answer(caller, Answer::Refused(reason))
            }
            // Callers of entries up to the commit index may go on waiting, because those are applied soon. But if the state
            // machine does not keep up, there is no such index (`None`).
            Effect::SteppedDown => {
                let state_machine_keeps_up = self.raft.program_keeps_up();
                Action::SteppedDown(state_machine_keeps_up.then(|| self.raft.commit_index()))
            }
            Effect::ReadReady { request, index } => {
                Action::Read(self.reads.remove(&request)?, Ok(index))
            }
            Effect::ReadFailed { request, reason } => {
                Action::Read(self.reads.remove(&request)?, Err(reason))
            }
            Effect::LeaveDecided {
                request,
                removed,
                sentence,
            } => Action::LeaveDecided {
                caller: self.leaves.remove(&request),
                removed,
                sentence,
            },
            Effect::StopDecided { request, sentence } => Action::StopDecided {
                caller: self.stops.remove(&request),
                sentence,
            },
            other => Action::Core(other),
        })
    }

    /// Filters a message that the Raft core sends to `to`. Returns the message if it must be sent now, and `None` if it is kept
    /// in `commit_notices` to be sent a moment later. Only a `CommitNotice`, which tells a follower the new commit index, is
    /// delayed: no client waits for it, and the next AppendEntries often makes it needless.
    ///
    /// It is not delayed if a new configuration has just been committed, because a node that the change removes may stop soon
    /// (rule: one change at a time).
    fn hold_back_notice(&mut self, now: Time, to: NodeId, message: Message) -> Option<Message> {
        match message {
            // The committed configuration is still the one that was seen at the end of the last round of events.
            Message::CommitNotice { .. }
                if self.raft.committed_configuration().0 == self.configuration_index =>
            {
                // The first delayed notice starts the timer for all.
                if self.commit_notices.is_empty() {
                    self.notices_due = now + NOTICE_PAUSE;
                }
                // Always true, except in tests that plant a bug.
                if !test_injects_bug!(NoticeForgotten) {
                    self.commit_notices.insert(to, message);
                }
                return None;
            }
            // This message carries the commit index, so a delayed notice to the same node is obsolete.
            Message::CommitNotice { .. } | Message::AppendEntries(_) => {
                self.commit_notices.remove(&to);
            }
            _ => {}
        }
        Some(message)
    }
}

fn has_given_up(caller: &impl Caller, now: Time) -> bool {
    caller.gave_up(now) && !test_injects_bug!(AppendedForNobody)
}
