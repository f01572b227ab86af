//! The running process of a node. It passes each event to [`Entries`], which holds the core, and carries out
//! the actions that come back.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use raft_core::receipts::{Book, Secret};
use raft_core::waiters::{Answer, Waiters};
use raft_core::{
    Boot, Effect, Entry, Index, Input, Message, NodeId, Position, Raft, Recovered, RequestId,
    RoleName, Term, Time, Versions,
};
use raft_disk::witness::{self, Witness, WitnessKeeper};
use raft_disk::{Disk, Identity, LogReader, LogStore, SnapshotStore};
use raft_node::entries::{Action, Caller, Callers, Entries, Surroundings};
use raft_node::streams::StreamKind;

use super::applying::Applying;
use super::links::Links;
use super::message::{Reply, Wire};
use super::pulling::Pulling;
use super::serving::{Reader, Reading, Serving};
use super::storing::Storing;
use super::{
    Ending, InputSummary, NodeEnv, Note, Power, StartError, Task, address_of, date_at,
    snapshot_options,
};
use crate::rng::Rng;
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
struct NodeView<'a>(&'a Applying, &'a NodeEnv);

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
    /// Starts the process of a simulated node from what its disks hold, in the same steps as the real daemon: checks that the
    /// log is not lost, opens the files, makes the Raft core, and sets the first timers.
    ///
    /// # Errors
    /// Why the node cannot start.
    pub fn open(env: &mut NodeEnv) -> Result<Process, StartError> {
        let power = Power::on(&env.disk); // A wrapper by which the simulation can cut the power in the middle of a write.
        let disk: Arc<dyn Disk> = Arc::new(power.clone());
        // The "witness" is a file on another disk that says how far this node has voted and acknowledged. It shows
        // whether the log is missing or older than that.
        let old_witness = Witness::read(&env.member);
        let old_witness = old_witness.map_err(|error| StartError::Damaged(error.to_string()))?;
        if let Some(lost) = witness::missing(&*disk, old_witness.as_ref())? {
            return Err(StartError::Lost(Box::new(lost)));
        }
        // Open the identity file (node id and cluster id), the log and the snapshots. `restore` is a saved state from which a
        // new cluster begins after the loss of a majority. Usually there is none.
        let mut identity = Identity::open_or_create(disk.clone(), Some(env.id))?;
        let restore = env.restore(&identity, disk.clone())?;
        let options = raft_disk::Options {
            segment_bytes: env.tuning.segment_bytes,
            tail_cache_bytes: env.tuning.options.log_cache_bytes,
            lay_out_ahead: false, // No background thread: runs must be repeatable.
        };
        let (store, recovered) =
            LogStore::open_witnessed(disk.clone(), options, old_witness.as_ref())?;
        if recovered.format > env.tuning.options.format {
            return Err(StartError::Outdated);
        }
        let snapshots = SnapshotStore::open(disk, snapshot_options())?;
        identity.settle(recovered.cluster_id)?; // The identity file and the log must name the same cluster.
        if let Some(restore) = restore {
            env.restored(restore, &recovered)?;
        }
        // Count this start, and write the witness again.
        let boot = identity.next_boot()?;
        let folder = Arc::new(env.member.clone());
        let witness = WitnessKeeper::new(folder, env.id, &store, old_witness);
        witness.renew()?;
        // "Receipts" are statements of a node about its disk, which it signs with its `secret`. Its peers keep them, and can so
        // prove a later loss of data. `secret_is_late`: the secret was made after the node's first start, so such proofs may be
        // missing.
        let (secret, secret_is_late) = raft_disk::receipts::secret(&power, boot)?;
        let receipts = match env.keeps_receipts {
            true => raft_disk::receipts::read(&power)?,
            false => Book::default(),
        };
        let raft = new_core(env, boot, recovered, secret_is_late);
        env.host.after(500_000, Task::Sweep); // Periodic housekeeping.
        env.host.after(1_000, Task::WakeUp); // Begin to apply the log.
        Ok(Process {
            reader: store.reader(),
            // The term and the last index on the disk.
            held: raft.durable_claim().unwrap_or_default(),
            raft: Entries::new(raft, env.tuning.options.max_batch_bytes, env.now()),
            identity,
            witness,
            store,
            snapshots,
            power,
            storing: Storing::default(),
            applying: Applying::new(boot, &env.tuning),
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
    pub fn die(&mut self, env: &mut NodeEnv, rng: &mut Rng) {
        self.power.off_after(rng.below(8));
        self.write_snapshot_in_dying(env);
        self.write_in_dying(env);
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

    /// Handles one event of the simulated world in the running process of a node, as one round of the real daemon's main loop
    /// does. `self.raft` wraps the Raft core. It is told when the round begins and ends, and at the end it appends the requests
    /// of clients as one batch. After each such call, `carry_out_all` performs the actions that the core has asked for.
    pub fn handle_event(&mut self, env: &mut NodeEnv, event: Event<Wire, Task>) {
        // A step is one input to the core, and a round may have several. This one has no content: it only tells the simulator's
        // invariant checkers the time on this node's monotonic clock, which `env` knows.
        env.step_begins(InputSummary::Other);
        // Set the node's other clock, its wall clock: the true date, plus the error that a fault has given it.
        let date_ms = date_at(env.host.world_time());
        env.clock_ms = date_ms.saturating_add_signed(env.clock_ahead_ms);
        // What the core needs to know of the state machine, the disk and the clock.
        let view = NodeView(&self.applying, env);
        self.raft.begin_round(env.now(), &view);
        self.carry_out_all(env);
        match event {
            Event::Timer => self.step(env, Input::Tick),
            Event::Task(task) => self.run_task(env, task),
            Event::Received {
                from,
                kind,
                message,
            } => self.received(env, from, kind, message),
            // A "call" is a single message outside of the streams. It is refused if no process listens.
            Event::Called { from, message } => self.on_call(env, from, message),
            Event::Refused { message, .. } => self.refused(env, message),
            // A stream of this node has opened or closed, or one of a peer has ended.
            Event::Opened { peer, kind } => self.opened(env, peer, kind),
            Event::Closed { peer, kind } => self.closed(env, peer, kind),
            Event::Ended { peer, kind } => self.ended(env, peer, kind),
        }
        let view = NodeView(&self.applying, env);
        self.raft.end_round(env.now(), &view);
        self.carry_out_all(env);
        self.digest_commits(env); // Apply committed entries to the state machine.
        self.act_on_changes(env); // Adjust the connections to the peers.
    }

    /// Handles a task that this process of a simulated node had scheduled for now. Tasks stand for what takes
    /// time in the real daemon: work of the disk, calls of the state machine, and timers.
    fn run_task(&mut self, env: &mut NodeEnv, task: Task) {
        match task {
            Task::Stored => self.stored(env), // A group of writes has reached the disk.
            // If nothing was written since the group number `written`, mark in the log that this group is complete.
            Task::MarkDurable(written) => self.mark(written),
            Task::Input(input) => self.step(env, input),
            // The caller applies entries after every event, so only the record of the pending timer is cleared here.
            Task::WakeUp => self.applying.wake_at = Time(0),
            // A batch reaches the state machine, and its answer comes back. `epoch` numbers the connection to the state
            // machine, `nonce` identifies its process, and outcomes up to the index `floor` may be forgotten.
            Task::Execute { epoch, sent, floor } => self.execute(env, epoch, sent, floor),
            Task::Executed {
                epoch,
                nonce,
                outcomes,
            } => self.executed(env, epoch, nonce, outcomes),
            Task::MachineGone(nonce) => self.machine_gone(nonce),
            Task::Query(request) => self.query(env, request),
            Task::WriteSnapshot(taken) => self.write_snapshot(env, &taken),
            // A peer has not sent a part of its snapshot in time.
            Task::PullTimeout(serial) => self.on_pull_timeout(env, serial),
            Task::Open(peer, kind) => env.host.open(address_of(peer), kind),
            Task::Sweep => self.sweep(env), // Periodic housekeeping.
            // Entries were read for a peer that repairs its log.
            Task::AnswerLog(requester, question, entries) => {
                self.answer_log(env, requester, &question, entries);
            }
            // Not for this process: these belong to a node with a damaged or lost log, to the state machine, or to a client.
            Task::Repair(_)
            | Task::AskLed
            | Task::MachineSync
            | Task::MachineStart
            | Task::PauseOver(_)
            | Task::Timeout(_) => {}
        }
    }

    /// Tells the core whether the state machine is connected.
    pub fn report_machine_state(&mut self, env: &mut NodeEnv) {
        let view = NodeView(&self.applying, env);
        self.raft.look_at_machine(env.now(), &view);
        self.carry_out_all(env);
    }

    /// When the next [`Event::Timer`] is due.
    pub fn deadline(&self, env: &NodeEnv) -> Micros {
        self.raft.wake_at(&NodeView(&self.applying, env)).0
    }

    /// Work that is done regularly.
    fn sweep(&mut self, env: &mut NodeEnv) {
        env.host.after(500_000, Task::Sweep);
        // If this fails, the next write will report it.
        let _ = self.witness.renew();
        self.write_receipts();
        if self.secret_is_late && !self.raft.trusts_one() {
            self.secret_is_late = raft_disk::receipts::accepted(&self.power, self.secret).is_err();
        }
        self.sweep_commits(env);
    }

    /// Gives the Raft core of this simulated node one input, and carries out the actions that come back. The input is first
    /// recorded for the checkers. Reads, and requests to remove (`Leave`, `Expel`) or to stop a node, are answered later. So
    /// they go through special methods of `self.raft`, the wrapper around the core, which remembers who waits:
    /// `Numbered(request id, caller)`.
    pub fn step(&mut self, env: &mut NodeEnv, input: Input) {
        env.step_begins(InputSummary::of(&self.raft, &input));
        let now = env.now();
        match input {
            // The list of nodes from gossip. Remember them, to ask them for help if this node's log gets damaged or lost.
            Input::Members(hints) => {
                env.known.extend(hints.iter().map(|hint| hint.node));
                self.raft.step(now, Input::Members(hints));
            }
            Input::ReadIndex { request, deadline } => {
                // It comes from a scripted test, so no client waits for it.
                let caller = Numbered(request, Reader::Nobody);
                self.raft.read(now, deadline, caller);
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
            } => {
                let caller = Numbered(request, ());
                self.raft.stop(now, node, boot, grace, caller);
            }
            other => self.raft.step(now, other),
        }
        self.carry_out_all(env);
    }

    /// Asks the core for the index that the answer to this reader must include.
    pub fn read(&mut self, env: &mut NodeEnv, deadline: Time, reader: Reader) {
        self.next_request += 1;
        let request = self.next_request;
        env.step_begins(InputSummary::Input(Input::ReadIndex { request, deadline }));
        self.raft
            .read(env.now(), deadline, Numbered(request, reader));
        self.carry_out_all(env);
    }

    fn carry_out_all(&mut self, env: &mut NodeEnv) {
        // This comes before any acknowledgement is sent: a later Hello must not say that the disk holds less
        // than was acknowledged (rule: rolled-back disk).
        self.held = self.raft.durable_claim().unwrap_or(self.held);
        while let Some(action) = self.raft.next_action() {
            self.carry_out(env, action);
        }
    }

    /// Carries out one action that `Entries`, the wrapper around the Raft core, asks of this simulated node:
    /// answers a client, lets a request wait for its entry, or passes on what is committed. `env.note` records
    /// something for the checkers, and `env.report_bug` fails the run.
    fn carry_out(&mut self, env: &mut NodeEnv, action: Action<CallerTypes>) {
        match action {
            Action::Core(effect) => self.carry_out_effect(env, effect),
            // The entry of a client was appended. The client waits until it is applied.
            Action::Wait {
                position,
                in_session,
                caller,
            } => self.wait_for_entry(env, position, in_session, caller),
            // The entry was not appended. That is a certain outcome, so the answer must not be "unknown".
            Action::Answer(Writer { sender, .. }, answer) => {
                env.trace(|| format!("answers {sender:?}: {answer:?}"));
                if answer == Answer::Unknown {
                    env.report_bug("a proposal was not answered at once");
                }
                self.answer(env, sender, answer);
            }
            Action::Digested(_) => {} // Only for metrics.
            Action::Committed { mut entries, index } => {
                // Empty: the core no longer has the entries in memory. Read those that the log still has, for the checkers.
                if entries.is_empty() {
                    let from = self.applying.committed + 1;
                    entries = self.entries(from.max(self.reader.first()), index);
                }
                env.note(Note::Committed { index, entries });
                self.applying.committed = index;
            }
            // This node no longer leads. Clients with a session that wait for an entry after `last_kept` are told that the
            // outcome is unknown, and may retry. `last_kept` is the commit index, or the last applied index if the state
            // machine is stuck.
            Action::SteppedDown(commit_index) => {
                let last_kept = commit_index.unwrap_or(self.recorded());
                for Writer { sender, .. } in self.waiters.stepped_down(last_kept) {
                    env.reply(sender, Reply::Unknown);
                }
            }
            Action::Read(Numbered(request, reader), outcome) => {
                let index = outcome.ok();
                env.note(Note::Read { request, index });
                self.read_decided(env, request, reader, index);
            }
            // Requests to remove or to stop a node come from the simulation itself, so only the checkers get the answers.
            Action::LeaveDecided {
                caller, removed, ..
            } => {
                if let Some(Numbered(request, ())) = caller {
                    env.note(Note::LeaveDecided { request, removed });
                }
            }
            Action::StopDecided { caller, .. } => {
                if let Some(Numbered(request, ())) = caller {
                    env.note(Note::StopDecided(request));
                }
            }
            Action::Knock => self.ask_whether_member(env),
            Action::OpenStreams(nodes) => self.open_small_streams(env, nodes),
        }
    }

    /// The entry of a client (`caller`) was appended at `position`. Lets the client wait until that entry is applied.
    fn wait_for_entry(
        &mut self,
        env: &mut NodeEnv,
        position: Position,
        in_session: bool,
        caller: Writer,
    ) {
        // No entry may be appended for a client whose deadline has passed, or when the disk is full.
        if caller.gave_up(env.now()) || NodeView(&self.applying, env).log_full() {
            env.report_bug(format!(
                "{position:?} is appended for nobody, or without room"
            ));
        }
        // Without a session, the answer must later come from exactly this entry. In a session it may come from an
        // earlier try.
        let entry_position = (!in_session).then_some(position);
        let requester = Writer {
            entry_position,
            ..caller
        };
        self.waiters.wait(position, in_session, requester);
    }

    /// Finds out whether this node is still a member, by opening a stream to each member: a peer that knows of its removal
    /// refuses the stream. After a first refusal, all other known nodes are asked, too.
    fn ask_whether_member(&mut self, env: &mut NodeEnv) {
        let mut asked = self.raft.configuration().1.members();
        if self.raft.refused_by().next().is_some() {
            asked.extend(self.raft.named_by_refusals());
            asked.extend(env.known.iter().copied());
        }
        self.open_small_streams(env, asked);
    }

    fn open_small_streams(&mut self, env: &mut NodeEnv, nodes: BTreeSet<NodeId>) {
        for node in nodes {
            if address_of(node) != env.address {
                self.open_stream(env, node, StreamKind::Small);
            }
        }
    }

    /// Carries out one effect of the Raft core of this simulated node: writes to the disk, sends a message, reads
    /// entries for a peer, fetches a snapshot, asks a peer a question, or ends the process. `env.note` records
    /// something for the checkers.
    fn carry_out_effect(&mut self, env: &mut NodeEnv, effect: Effect) {
        match effect {
            Effect::Persist(write) => self.submit(env, write),
            Effect::Send { to, message } => {
                // The checkers verify that a vote or an acknowledgement is sent only after it is on the disk.
                if needs_durable_state(&message) {
                    let message = message.clone();
                    env.note(Note::Sent { to, message });
                }
                self.send(env, to, message);
            }
            // Read old entries from the disk for a follower. The core gets them after a delay.
            Effect::Fetch {
                peer,
                from,
                to,
                max_bytes,
            } => {
                let entries = self.reader.read(from, to, max_bytes).unwrap_or_default();
                let wait = env.draw(env.tuning.sync);
                let fetched = Input::Fetched {
                    peer,
                    from,
                    entries,
                };
                env.host.after(wait, Task::Input(fetched));
            }
            Effect::PullSnapshot { from, position } => self.pull(env, from, position),
            Effect::SnapshotInstalled { snapshot } => env.note(Note::Snapshot {
                meta: snapshot,
                installed: true,
            }),
            // Ask the leader whether it still leads. `boot` counts the starts of a node, and so identifies its process.
            Effect::Probe { peer, boot, term } => {
                let leadership = (peer, boot, term);
                env.note(Note::Probe(leadership));
                let question = Wire::Probe(leadership);
                env.host.call(address_of(peer), question);
            }
            // The disk of a peer may have lost data: ask the peer what it holds. The answer leads to `RolledBack` (it has lost
            // data, and its id is refused from now on) or to `TrustedAgain`.
            Effect::Challenge { peer, number } => {
                self.ask_about_disk(env, peer, (number, self.raft.boot()));
                env.note(Note::Challenged(peer));
            }
            Effect::RolledBack { peer } => {
                self.rolled_back.insert(peer);
                env.note(Note::RolledBack(peer));
                self.refuse_unusable_ids(env);
            }
            Effect::TrustedAgain { peer } => {
                self.rolled_back.remove(&peer);
                env.note(Note::Trusted(peer));
            }
            // This node's id must not be used any more, so the process exits. `Disowned`: other nodes refuse the id. `Retired`:
            // the node has left, or its cluster has dissolved, which the node records in order to tell others.
            Effect::Disowned { .. } => env.end(Ending::Retired),
            Effect::Retired => {
                env.ended.extend(self.raft.ended());
                env.end(Ending::Retired);
            }
            Effect::Event(event) => env.note(Note::Event(event)),
            // These never arrive here: the wrapper around the core turns them into actions of its own.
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
    fn act_on_changes(&mut self, env: &mut NodeEnv) {
        let (index, latest) = self.raft.configuration();
        let indexes = (index, self.raft.committed_configuration().0);
        // Has the latest or the committed configuration changed since the last event?
        if std::mem::replace(&mut self.configurations, indexes) != indexes {
            env.known.extend(latest.members());
            self.refuse_unusable_ids(env);
        }
        // `Some` only if the leadership or the configuration has changed; empty for a node that does not lead. `kept` lists the
        // peers whose bulk streams (those for entries) are opened again when they break.
        if let Some(members) = self.raft.kept_open() {
            for peer in &members {
                self.open_stream(env, *peer, StreamKind::Bulk);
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

    pub fn goodbye(&mut self, env: &mut NodeEnv) {
        let _ = self.witness.renew();
        for (peer, kind, ()) in self.links.streams.all_open() {
            env.host.send(address_of(peer), kind, Wire::Goodbye);
        }
        self.links.streams.kept.clear();
    }
}

/// Makes the Raft core of a simulated node that starts for the `boot`-th time and has read `recovered` from its disk, and tells
/// the checkers of that start. `trusts_one`: if the leader says that this node's disk has lost data, the core believes it
/// without proof and without a second opinion.
fn new_core(env: &mut NodeEnv, boot: Boot, recovered: Recovered, trusts_one: bool) -> Raft {
    env.note(Note::Started {
        recovered: Box::new(recovered.clone()),
        boot,
    });
    let (now, seed) = (env.now(), env.rng.next_u64());
    let mut options = env.tuning.options.clone();
    options.trusts_one = trusts_one;
    let promised = env.promised(recovered.cluster_id);
    let mut raft = Raft::new(env.id, boot, options, recovered, now, seed);
    if promised.is_some() {
        // An operator is replacing this cluster after the loss of a majority, and this node has promised to take no more part
        // in it. `StandAside` stops its votes and acknowledgements. A new core returns no effects for this input.
        raft.step(now, Input::StandAside(true));
        env.step_begins(InputSummary::Input(Input::StandAside(true))); // Tell the checkers.
    }
    raft
}

/// Whether this message may leave only when something is on the sender's disk: its term, its vote, or its entries.
fn needs_durable_state(message: &Message) -> bool {
    matches!(
        message,
        Message::RequestVote(_)
            | Message::RequestVoteReply(_)
            | Message::AppendEntriesReply(_)
            | Message::TimeoutNow { .. }
    )
}
