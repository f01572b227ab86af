//! The running process of a node. It passes each event to [`Entries`], which holds the core, and carries out
//! the actions that come back.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use raft_core::receipts::{Book, Secret};
use raft_core::waiters::{Answer, Waiters};
use raft_core::{
    Effect, Entry, Index, Input, Message, NodeId, Position, Raft, RequestId, RoleName, Term, Time,
    Versions,
};
use raft_disk::witness::{self, Witness, WitnessKeeper};
use raft_disk::{Disk, Identity, LogReader, LogStore, SnapshotStore};
use raft_node::entries::{Action, Caller, Callers, Entries, Surroundings};
use raft_node::streams::Lane;

use super::applying::Applying;
use super::links::Links;
use super::message::{Reply, Wire};
use super::pulling::Pulling;
use super::serving::{Reader, Reading, Serving};
use super::storing::Storing;
use super::{
    Ending, Note, Parts, Power, StartError, Task, Told, address_of, date_at, snapshot_options,
};
use crate::dice::Dice;
use crate::world::{Address, Event, Micros};

/// How many bytes of entries are passed to the state machine from memory at once.
pub(super) const HANDED_OUT_BYTES: usize = 1 << 20;

/// Where an answer goes: an address, and the number that the request has there.
pub(super) type Sender = (Address, u64);

/// A request that waits for an entry.
#[derive(Clone, Debug)]
pub(super) struct Writer {
    pub sender: Sender,
    /// Nobody waits for the answer after this time on the node's clock.
    pub deadline: Time,
    /// The position of the entry. `None` for a request of a session, whose entry may also be elsewhere in the log.
    pub entry_position: Option<Position>,
}

impl Caller for Writer {
    fn gave_up(&self, now: Time) -> bool {
        now > self.deadline
    }
}

/// The number of a read or order, and who waits for the answer until it comes.
pub(super) struct Numbered<T = ()>(RequestId, T);

impl<T> Caller for Numbered<T> {
    fn gave_up(&self, _: Time) -> bool {
        false
    }
}

pub(super) struct CallerTypes;

impl Callers for CallerTypes {
    type Put = Writer;
    type Read = Numbered<Reader>;
    type Leave = Numbered;
    type Stop = Numbered;
}

/// What [`Entries`] needs to know of the rest of the node.
struct NodeView<'a>(&'a Applying, &'a Parts);

impl Surroundings for NodeView<'_> {
    fn recorded(&self) -> Index {
        self.0.commits.apply_state.recorded
    }

    fn sessions(&self) -> usize {
        self.0.commits.apply_state.table.len()
    }

    fn served(&self) -> Option<Index> {
        self.0.epoch.map(|epoch| epoch.applied.min(self.recorded()))
    }

    fn timer_ms(&self) -> Option<u64> {
        self.0.epoch.and_then(|epoch| epoch.timer_ms)
    }

    fn versions(&self) -> Versions {
        match self.0.epoch {
            Some(_) => self.1.machine.versions(),
            None => Versions::default(),
        }
    }

    fn unix_ms(&self) -> u64 {
        self.1.clock_ms
    }

    fn log_full(&self) -> bool {
        !self.1.disk.has_room(self.1.tuning.segment_bytes)
    }

    fn admit(&self, _: u64) -> Result<(), String> {
        match self.log_full() {
            true => Err("the disk is full".to_owned()),
            false => Ok(()),
        }
    }
}

/// The process of a node.
pub(super) struct Process {
    pub raft: Entries<CallerTypes>,
    pub identity: Identity,
    pub witness: WitnessKeeper,
    pub store: LogStore,
    pub reader: LogReader,
    pub snapshots: SnapshotStore,
    pub power: Power,
    pub storing: Storing,
    pub applying: Applying,
    pub links: Links,
    pub pulling: Pulling,
    pub serving: Serving,
    pub waiters: Waiters<Writer>,
    /// Queries for the state machine.
    pub reads: BTreeMap<RequestId, Reading>,
    pub next_request: RequestId,
    /// The term and the last entry on the disk.
    pub held: (Term, Index),
    /// Seals what this node tells others of its disk (rule: receipts).
    pub secret: Secret,
    /// It was drawn late, and no leader has accepted this node since ([`raft_disk::receipts::secret`]).
    secret_is_late: bool,
    /// What the others have told this node.
    pub receipts: Book,
    pub receipts_are_written: bool,
    /// Peers whose disks have lost votes or acknowledgements.
    pub rolled_back: BTreeSet<NodeId>,
    /// The indexes of the latest configuration and of the committed one, as they were after the last event.
    configurations: (Index, Index),
}

impl Process {
    /// Starts the process of a simulated node from what its disks hold, in the same steps as the real daemon, and
    /// sets its first timers. The comments below name the steps.
    ///
    /// # Errors
    /// Why the node cannot start.
    pub fn open(parts: &mut Parts) -> Result<Process, StartError> {
        let identity_error = |error: raft_disk::IdentityError| match error {
            raft_disk::IdentityError::Disk(failure) => StartError::Disk(failure.to_string()),
            other => StartError::Damaged(other.to_string()),
        };
        let power = Power::on(&parts.disk);
        let disk: Arc<dyn Disk> = Arc::new(power.clone());
        // The "witness" is a file on another disk that says how far this node has voted and acknowledged. It shows
        // whether the log is missing or older than that.
        let old_witness = Witness::read(&parts.member);
        let old_witness = old_witness.map_err(|error| StartError::Damaged(error.to_string()))?;
        if let Some(lost) =
            witness::missing(&*disk, old_witness.as_ref()).map_err(identity_error)?
        {
            return Err(StartError::Lost(Box::new(lost)));
        }
        // Open identity, log and snapshots. If a recovery has left a saved state, a new cluster begins with it.
        let mut identity =
            Identity::open_or_create(disk.clone(), Some(parts.id)).map_err(identity_error)?;
        let restore = parts.restore(&identity, disk.clone())?;
        let options = raft_disk::Options {
            segment_bytes: parts.tuning.segment_bytes,
            tail_cache_bytes: parts.tuning.options.log_cache_bytes,
            lay_out_ahead: false,
        };
        let disk_error = |failure: raft_disk::Failure| StartError::Disk(failure.to_string());
        let (store, recovered) =
            LogStore::open_witnessed(disk.clone(), options, old_witness.as_ref())?;
        if recovered.format > parts.tuning.options.format {
            return Err(StartError::Outdated);
        }
        let snapshots = SnapshotStore::open(disk, snapshot_options()).map_err(disk_error)?;
        identity
            .settle(recovered.cluster_id)
            .map_err(identity_error)?;
        if let Some(restore) = restore {
            parts.restored(restore, &recovered)?;
        }
        // Count this start, and write the witness again.
        let boot = identity.next_boot().map_err(identity_error)?;
        let folder = Arc::new(parts.member.clone());
        let witness = WitnessKeeper::new(folder, parts.id, &store, old_witness);
        witness.renew().map_err(disk_error)?;
        let start_note = Note::Began {
            recovered: Box::new(recovered.clone()),
            boot,
        };
        // "Receipts" are statements about a disk, which its node seals with a secret and its peers keep. If the
        // secret is younger than the node, nobody can prove a loss to it, so it has to believe its leader alone.
        let (secret, secret_is_late) =
            raft_disk::receipts::secret(&power, boot).map_err(disk_error)?;
        let receipts = match parts.keeps_receipts {
            true => raft_disk::receipts::read(&power).map_err(disk_error)?,
            false => Book::default(),
        };
        // Make the Raft core.
        let seed = parts.dice.roll();
        let mut options = parts.tuning.options.clone();
        options.trusts_one = secret_is_late;
        let (now, batch_bytes) = (parts.now(), options.max_batch_bytes);
        let promised = parts.promised(recovered.cluster_id);
        let mut raft = Raft::new(parts.id, boot, options, recovered, now, seed);
        parts.note(start_note);
        if promised.is_some() {
            // The node has promised its log to a recovery, so it must neither vote nor acknowledge. The core is
            // new and has sent nothing yet, so this input has no effects to carry out.
            raft.step(now, Input::StandAside(true));
            parts.step_begins(Told::Input(Input::StandAside(true)));
        }
        parts.host.after(500_000, Task::Sweep);
        parts.host.after(1_000, Task::Look);
        Ok(Process {
            reader: store.reader(),
            held: raft.durable_claim().unwrap_or_default(),
            raft: Entries::new(raft, batch_bytes, now),
            identity,
            witness,
            store,
            snapshots,
            power,
            storing: Storing::default(),
            applying: Applying::new(boot, &parts.tuning),
            links: Links::default(),
            pulling: Pulling::default(),
            serving: Serving::default(),
            waiters: Waiters::default(),
            reads: BTreeMap::new(),
            next_request: 0,
            secret,
            secret_is_late,
            receipts,
            receipts_are_written: true,
            rolled_back: BTreeSet::new(),
            configurations: (0, 0),
        })
    }

    /// The process ends. The write that its disk was busy with may be complete, partial, or missing.
    pub fn die(&mut self, parts: &mut Parts, dice: &mut Dice) {
        self.power.off_after(dice.below(8));
        self.write_snapshot_in_dying(parts);
        self.write_in_dying(parts);
        self.power.off_after(0);
    }

    pub fn recorded(&self) -> Index {
        self.applying.commits.apply_state.recorded
    }

    pub fn waiting(&self) -> usize {
        self.waiters.len()
            + self.reads.len()
            + self.raft.waiting()
            + self.storing.queue.len()
            + self.serving.forwarded.len()
    }

    pub fn leads(&self) -> bool {
        self.raft.role() == RoleName::Leader
    }

    /// Handles one event of the simulated world in the running process of a node, as one round of the real
    /// daemon's main loop does. `self.raft` wraps the Raft core: it is told when the round begins and ends, and
    /// at the end it appends the requests of clients as one batch. After that, committed entries go to the state
    /// machine, and the connections to the peers are adjusted.
    pub fn happen(&mut self, parts: &mut Parts, event: Event<Wire, Task>) {
        parts.step_begins(Told::Other); // The checkers learn the time on this node's clock.
        let date_ms = date_at(parts.host.world_time());
        parts.clock_ms = date_ms.saturating_add_signed(parts.clock_ahead_ms);
        let view = NodeView(&self.applying, parts);
        self.raft.begin_round(parts.now(), &view);
        self.carry_out_all(parts);
        match event {
            Event::Timer => self.step(parts, Input::Tick),
            Event::Task(task) => self.run_task(parts, task),
            Event::Received {
                from,
                lane,
                message,
            } => self.received(parts, from, lane, message),
            // A "call" is a single message outside of the streams. It is refused if no process listens.
            Event::Called { from, message } => self.on_call(parts, from, message),
            Event::Refused { message, .. } => self.refused(parts, message),
            // A stream of this node has opened or closed, or one of a peer has ended.
            Event::Opened { peer, lane } => self.opened(parts, peer, lane),
            Event::Closed { peer, lane } => self.closed(parts, peer, lane),
            Event::Ended { peer, lane } => self.ended(parts, peer, lane),
        }
        let view = NodeView(&self.applying, parts);
        self.raft.end_round(parts.now(), &view);
        self.carry_out_all(parts);
        self.digest_commits(parts);
        self.act_on_changes(parts);
    }

    /// Handles a task that this process of a simulated node had scheduled for now. Tasks stand for what takes
    /// time in the real daemon: work of the disk, calls of the state machine, and timers.
    fn run_task(&mut self, parts: &mut Parts, task: Task) {
        match task {
            Task::Stored => self.stored(parts),
            // If the log was idle since that write, it notes that all of it is on the disk.
            Task::Mark(written) => self.mark(written),
            Task::Tell(input) => self.step(parts, input),
            // Only wakes the node: the state machine is looked at after every event.
            Task::Look => self.applying.wake_at = Time(0),
            // A batch reaches the state machine, and its answer comes back.
            Task::Execute { epoch, sent, floor } => self.execute(parts, epoch, sent, floor),
            Task::Executed {
                epoch,
                nonce,
                outcomes,
            } => self.executed(parts, epoch, nonce, outcomes),
            Task::MachineGone(nonce) => self.machine_gone(nonce),
            Task::Query(request) => self.query(parts, request),
            Task::WriteSnapshot(taken) => self.write_snapshot(parts, &taken),
            // A peer has not sent a part of its snapshot in time.
            Task::PullLate(serial) => self.pull_late(parts, serial),
            Task::Open(peer, lane) => parts.host.open(address_of(peer), lane),
            Task::Sweep => self.sweep(parts),
            // Entries were read for a peer that repairs its log.
            Task::AnswerLog(requester, question, entries) => {
                self.answer_log(parts, requester, &question, entries);
            }
            // These are for a node that does not serve, for its state machine, or for a client.
            Task::Repair(_)
            | Task::AskLed
            | Task::MachineSync
            | Task::MachineStart
            | Task::Think(_)
            | Task::Late(_) => {}
        }
    }

    /// Tells the core whether the state machine is connected.
    pub fn report_machine_state(&mut self, parts: &mut Parts) {
        let view = NodeView(&self.applying, parts);
        self.raft.look_at_machine(parts.now(), &view);
        self.carry_out_all(parts);
    }

    /// When the next [`Event::Timer`] is due.
    pub fn deadline(&self, parts: &Parts) -> Micros {
        self.raft.wake_at(&NodeView(&self.applying, parts)).0
    }

    /// Work that is done regularly.
    fn sweep(&mut self, parts: &mut Parts) {
        parts.host.after(500_000, Task::Sweep);
        // If this fails, the next write will report it.
        let _ = self.witness.renew();
        self.write_receipts();
        if self.secret_is_late && !self.raft.trusts_one() {
            self.secret_is_late = raft_disk::receipts::accepted(&self.power, self.secret).is_err();
        }
        self.sweep_commits(parts);
    }

    /// Gives the Raft core of this simulated node one input, after a note of it for the checkers, and carries out
    /// the actions that come back. `self.raft` wraps the core, and keeps track of requests that get an answer
    /// later: reads, leaves and stops. So those go through methods of their own, with their request id.
    pub fn step(&mut self, parts: &mut Parts, input: Input) {
        parts.step_begins(Told::of(&self.raft, &input));
        let now = parts.now();
        match input {
            Input::Members(hints) => {
                parts.known.extend(hints.iter().map(|hint| hint.node));
                self.raft.step(now, Input::Members(hints));
            }
            Input::ReadIndex { request, deadline } => {
                // It comes from a scripted test, so no client waits for it.
                self.raft
                    .read(now, deadline, Numbered(request, Reader::Nobody));
            }
            Input::Leave { request, node } | Input::Expel { request, node } => {
                let by_force = matches!(input, Input::Expel { .. });
                self.raft.leave(now, node, by_force, Numbered(request, ()));
            }
            Input::Stop {
                request,
                node,
                boot,
                grace,
            } => self
                .raft
                .stop(now, node, boot, grace, Numbered(request, ())),
            other => self.raft.step(now, other),
        }
        self.carry_out_all(parts);
    }

    /// Asks the core for the index that the answer to this reader must include.
    pub fn read(&mut self, parts: &mut Parts, deadline: Time, reader: Reader) {
        self.next_request += 1;
        let request = self.next_request;
        parts.step_begins(Told::Input(Input::ReadIndex { request, deadline }));
        self.raft
            .read(parts.now(), deadline, Numbered(request, reader));
        self.carry_out_all(parts);
    }

    fn carry_out_all(&mut self, parts: &mut Parts) {
        // This comes before any acknowledgement is sent: a later Hello must not say that the disk holds less
        // than was acknowledged (rule: rolled-back disk).
        self.held = self.raft.durable_claim().unwrap_or(self.held);
        while let Some(action) = self.raft.next_action() {
            self.carry_out(parts, action);
        }
    }

    /// Carries out one action that `Entries`, the wrapper around the Raft core, asks of this simulated node:
    /// answers a client, lets a request wait for its entry, or passes on what is committed. `parts.note` records
    /// something for the checkers, and `parts.report_bug` fails the run.
    fn carry_out(&mut self, parts: &mut Parts, action: Action<CallerTypes>) {
        match action {
            Action::Core(effect) => self.carry_out_effect(parts, effect),
            // The entry of a client was appended. The client waits until it is applied.
            Action::Wait {
                position,
                in_session,
                caller,
            } => {
                if caller.gave_up(parts.now()) || NodeView(&self.applying, parts).log_full() {
                    parts.report_bug(format!(
                        "{position:?} is appended for nobody, or without room"
                    ));
                }
                let entry_position = (!in_session).then_some(position);
                let requester = Writer {
                    entry_position,
                    ..caller
                };
                self.waiters.wait(position, in_session, requester);
            }
            // The entry was not appended.
            Action::Answer(Writer { sender, .. }, answer) => {
                parts.say(|| format!("answers {sender:?}: {answer:?}"));
                if answer == Answer::Unknown {
                    parts.report_bug("a proposal was not answered at once");
                }
                self.answer(parts, sender, answer);
            }
            Action::Digested(_) => {} // Only for metrics.
            Action::Committed { mut entries, index } => {
                // The core no longer has them in memory.
                if entries.is_empty() {
                    let from = self.applying.committed + 1;
                    entries = self.entries(from.max(self.reader.first()), index);
                }
                parts.note(Note::Committed { index, entries });
                self.applying.committed = index;
            }
            // Clients that wait in a session for a later entry are told that its outcome is unknown, and may retry.
            Action::SteppedDown(answered) => {
                let answered = answered.unwrap_or(self.recorded());
                for Writer { sender, .. } in self.waiters.stepped_down(answered) {
                    parts.reply(sender, Reply::Unknown);
                }
            }
            Action::Read(Numbered(request, reader), outcome) => {
                let index = outcome.ok();
                parts.note(Note::Read { request, index });
                self.read_decided(parts, request, reader, index);
            }
            Action::LeaveDecided {
                caller, removed, ..
            } => {
                if let Some(Numbered(request, ())) = caller {
                    parts.note(Note::LeaveDecided { request, removed });
                }
            }
            Action::StopDecided { caller, .. } => {
                if let Some(Numbered(request, ())) = caller {
                    parts.note(Note::StopDecided(request));
                }
            }
            // Find out whether this node is still a member: a new stream begins with a Hello, which a node that has
            // removed this one refuses. After a refusal, all known nodes are asked.
            Action::Knock => {
                let mut asked = self.raft.configuration().1.members();
                if self.raft.refused_by().next().is_some() {
                    asked.extend(self.raft.named_by_refusals());
                    asked.extend(parts.known.iter().copied());
                }
                for node in asked {
                    if address_of(node) != parts.address {
                        self.open_stream(parts, node, Lane::Small);
                    }
                }
            }
        }
    }

    /// Carries out one effect of the Raft core of this simulated node: writes to the disk, sends a message, reads
    /// entries for a peer, fetches a snapshot, asks a peer a question, or ends the process. `parts.note` records
    /// something for the checkers.
    fn carry_out_effect(&mut self, parts: &mut Parts, effect: Effect) {
        match effect {
            Effect::Persist(write) => self.submit(parts, write),
            Effect::Send { to, message } => {
                if is_promise(&message) {
                    let message = message.clone();
                    parts.note(Note::Sent { to, message });
                }
                self.send(parts, to, message);
            }
            // Read old entries from the disk for a follower. The core gets them after a delay.
            Effect::Fetch {
                peer,
                from,
                to,
                max_bytes,
            } => {
                let entries = self.reader.read(from, to, max_bytes).unwrap_or_default();
                let wait = parts.draw(parts.tuning.sync);
                let fetched = Input::Fetched {
                    peer,
                    from,
                    entries,
                };
                parts.host.after(wait, Task::Tell(fetched));
            }
            Effect::PullSnapshot { from, position } => self.pull(parts, from, position),
            Effect::SnapshotInstalled { snapshot } => parts.note(Note::Snapshot {
                meta: snapshot,
                installed: true,
            }),
            // Ask the leader whether it still leads.
            Effect::Probe { peer, boot, term } => {
                let leadership = (peer, boot, term);
                parts.note(Note::Probe(leadership));
                let question = Wire::Probe(leadership);
                parts.host.call(address_of(peer), question);
            }
            // The disk of a peer may have lost data: ask it. One of the next two effects follows.
            Effect::Challenge { peer, number } => {
                self.ask_disk(parts, peer, (number, self.raft.boot()));
                parts.note(Note::Challenged(peer));
            }
            Effect::RolledBack { peer } => {
                self.rolled_back.insert(peer);
                parts.note(Note::RolledBack(peer));
                self.refuse_outcasts(parts);
            }
            Effect::TrustedAgain { peer } => {
                self.rolled_back.remove(&peer);
                parts.note(Note::Trusted(peer));
            }
            // This node's id must not be used any more: others refuse it, or it has left, or its cluster has ended.
            Effect::Disowned { .. } => parts.end(Ending::Retired),
            Effect::Retired => {
                parts.ended.extend(self.raft.ended());
                parts.end(Ending::Retired);
            }
            Effect::Event(event) => parts.note(Note::Event(event)),
            // `Entries` turns these effects into actions of their own.
            Effect::Committed { .. }
            | Effect::Accepted { .. }
            | Effect::Refused { .. }
            | Effect::SteppedDown
            | Effect::ReadReady { .. }
            | Effect::ReadFailed { .. }
            | Effect::LeaveDecided { .. }
            | Effect::StopDecided { .. } => {}
        }
    }

    /// Reads entries of the log, from memory or from disk. It may return fewer than were asked for.
    pub fn entries(&self, from: Index, to: Index) -> Vec<Entry> {
        if from > to {
            return Vec::new();
        }
        match self.raft.entries(from, to, HANDED_OUT_BYTES) {
            Some(entries) => entries,
            None => {
                let read = self.reader.read(from, to, HANDED_OUT_BYTES);
                read.unwrap_or_default()
            }
        }
    }

    /// Runs after each event of this simulated node, and acts on what has changed in its Raft core. After a
    /// change of the configuration, streams from removed nodes are refused. A leader keeps a stream open to every
    /// member. And when the first entry of the log is on disk, the id of the cluster is stored, so that the node
    /// never joins another one.
    fn act_on_changes(&mut self, parts: &mut Parts) {
        let (index, latest) = self.raft.configuration();
        let indexes = (index, self.raft.committed_configuration().0);
        if std::mem::replace(&mut self.configurations, indexes) != indexes {
            parts.known.extend(latest.members());
            self.refuse_outcasts(parts);
        }
        if let Some(members) = self.raft.kept_open() {
            for peer in &members {
                self.open_stream(parts, *peer, Lane::Bulk);
            }
            self.links.streams.kept = members;
        }
        if self.identity.cluster_id().is_none()
            && self.raft.durable_index() >= 1
            && let Some(cluster) = self.raft.cluster_id()
        {
            // If this fails, the next write will report it.
            let _ = self.identity.bind(cluster);
        }
    }

    pub fn goodbye(&mut self, parts: &mut Parts) {
        let _ = self.witness.renew();
        for (peer, lane, ()) in self.links.streams.all_open() {
            parts.host.send(address_of(peer), lane, Wire::Goodbye);
        }
        self.links.streams.kept.clear();
    }
}

/// Whether this message may leave only when something is on the sender's disk: its term, its vote, or its entries.
fn is_promise(message: &Message) -> bool {
    matches!(
        message,
        Message::RequestVote(_)
            | Message::RequestVoteReply(_)
            | Message::AppendEntriesReply(_)
            | Message::TimeoutNow { .. }
    )
}
