//! A simulated node: the real core, log, snapshots and identity, with the real key-value store and SDK engine
//! beside it. What the daemon does with threads and sockets is done here with events. Both use the same code
//! for all decisions ([`raft_node`], [`raft_core::apply_state`], [`raft_core::waiters`]).
//!
//! | | |
//! |---|---|
//! | [`Server`] | a machine: its disk, its state machine, and the process if one runs |
//! | `process` | the daemon's driver: tells `Entries` what happened, and carries out what comes back |
//! | `storing` | group commit, as the daemon's disk thread does it |
//! | `repairing` | a process whose log is damaged: it is not up |
//! | `waiting` | a process whose log is gone, or older than the node's votes and acknowledgements: it is not up either |
//! | `recovering` | promises to a recovery, and the cluster that begins with this node's log |
//! | `applying` | digest_commits: epochs, batches, snapshots |
//! | `links`, `pulling`, `serving` | streams to peers, snapshots from peers, requests of clients |

mod applying;
mod links;
pub mod machine;
pub mod message;
mod power;
mod process;
mod pulling;
mod recovering;
mod repairing;
mod serving;
mod storing;
mod summary;
mod waiting;

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raft_core::apply_state::Sent;
use raft_core::receipts::{Book, Receipts};
use raft_core::repair::Question;
use raft_core::sessions::Outcome;
use raft_core::{
    Boot, ClusterId, Configuration, Ended, Entry, Event as CoreEvent, FIRST_VERSION, Index, Input,
    Message, NodeId, OLDEST_FORMAT, Options, Position, Raft, Recovered, RequestId, SnapshotMeta,
    Time, Write,
};
use raft_disk::witness::MemoryLost;
use raft_disk::{
    DamagedLog, IdentityError, OpenError, SimDisk, SnapshotError, SnapshotOptions, SnapshotStore,
};
use state_machine::key_value::FORMAT;

use crate::party::Host;
use crate::rng::Rng;
use crate::world::{Address, Event, Micros, NEVER, StreamKind};
use machine::Machine;
use message::{Leadership, Wire};
use power::Power;
use process::Process;
use repairing::Repairing;
pub use summary::InputSummary;
use waiting::Waiting;

/// The settings of a node, and how fast its parts are.
#[derive(Clone, Debug)]
pub struct Tuning {
    /// The options of the core.
    pub options: Options,
    /// The size of a segment of the log.
    pub segment_bytes: u64,
    /// The shortest and the longest time for writing a group of entries to disk.
    pub sync: (Micros, Micros),
    /// The shortest and the longest time of a call of the state machine.
    pub execute: (Micros, Micros),
    /// A snapshot is taken after this many entries.
    pub snapshot_entries: u64,
    /// About how many bytes of log are kept although a snapshot covers them.
    pub kept_bytes: u64,
    /// The size of the parts in which a snapshot is sent to a peer.
    pub part_bytes: usize,
    /// A session that is idle for longer than this ends, by log time.
    pub session_timeout: Duration,
    /// How many entries one call of the state machine may have.
    pub batch_entries: usize,
}

/// What a node or client has planned for later.
#[derive(Debug)]
pub enum Task {
    /// The group of writes is on disk.
    Stored,
    /// If nothing was written since this group, note in the log that everything is durable.
    MarkDurable(u64),
    /// The core gets this: entries that were read from the disk.
    Input(Input),
    /// Look whether the state machine has something to do.
    WakeUp,
    /// A batch arrives at the state machine.
    Execute {
        /// The epoch in which it was sent.
        epoch: u64,
        /// The entries.
        sent: Vec<Sent>,
        /// Outcomes up to this index need not be kept.
        floor: Index,
    },
    /// The answer to a batch arrives.
    Executed {
        /// The epoch in which the batch was sent.
        epoch: u64,
        /// The instance that has answered.
        nonce: u64,
        /// The outcomes of the entries, or why the batch failed.
        outcomes: Result<Vec<Outcome>, String>,
    },
    /// The connection to this instance has ended.
    MachineGone(u64),
    /// The state machine writes its state to its storage.
    MachineSync,
    /// The process of the state machine starts.
    MachineStart,
    /// A query arrives at the state machine.
    Query(u64),
    /// A snapshot is written to disk.
    WriteSnapshot(Box<TakenSnapshot>),
    /// The peer has not sent the next part of a snapshot in time.
    PullTimeout(u64),
    /// A stream is opened.
    Open(NodeId, StreamKind),
    /// Ask the next peer for what is missing in the log, unless this question was answered.
    Repair(u64),
    /// Ask the other nodes whether they have a leader without this node.
    AskLed,
    /// Entries for the damaged log of a peer were read from the disk: where the answer goes, the question, and the entries.
    AnswerLog((Address, u64), Question, Vec<Entry>),
    /// Regular work: idle sessions, questions to members, and requests that wait for too long.
    Sweep,
    /// The client begins its next request. The number shows whether this plan is still valid.
    PauseOver(u64),
    /// The client's request was not answered in time.
    Timeout(u64),
}

/// A snapshot that was taken and will now be written.
#[derive(Debug)]
pub struct TakenSnapshot {
    meta: SnapshotMeta,
    sessions: Bytes,
    chunks: Vec<Bytes>,
}

impl TakenSnapshot {
    fn write(&self, store: &SnapshotStore) -> Result<(), SnapshotError> {
        let meta = Arc::new(self.meta.clone());
        let mut writer = store.begin(meta, FORMAT.to_owned(), self.sessions.clone())?;
        for chunk in &self.chunks {
            writer.append(chunk)?;
        }
        writer.finish().map(drop)
    }
}

/// A report of something that a node did, for the checkers. They read all notes after every step.
#[derive(Debug)]
pub enum Note {
    /// A process has started.
    Started {
        /// What it has read from its disk.
        recovered: Box<Recovered>,
        /// Its boot number.
        boot: Boot,
    },
    /// Writes failed, or the power went while they were written: they may be on the disk or not.
    WriteInDoubt,
    /// The core is about to get an input.
    Step {
        /// The time on the node's clock.
        now: Micros,
        /// The input, as far as the checkers need it.
        summary: InputSummary,
    },
    /// These writes are on disk.
    Stored(Vec<Write>),
    /// The core has sent a message.
    Sent {
        /// The receiver.
        to: NodeId,
        /// The message: a vote, an acknowledgement, or another one that needs something on the sender's disk.
        message: Message,
    },
    /// The core reports that entries are committed and on this node's disk.
    Committed {
        /// The last of them.
        index: Index,
        /// Those that are new, as far as the log still has them.
        entries: Vec<Entry>,
    },
    /// A snapshot was taken, or has replaced the log.
    Snapshot {
        /// The description of the snapshot.
        meta: Arc<SnapshotMeta>,
        /// Whether it came from a peer.
        installed: bool,
    },
    /// The state machine has applied an entry.
    Applied {
        /// The entry.
        position: Position,
        /// The command, if it was run as one.
        command: Option<Bytes>,
        /// The outcome.
        outcome: Outcome,
    },
    /// A connection to the state machine was opened.
    Epoch {
        /// The last entry that the state machine had applied then.
        applied: Index,
        /// Whether it was given a snapshot first.
        restored: bool,
    },
    /// The damaged log was repaired from a peer, and is about to be opened again (rule: damaged log).
    Repaired,
    /// The core asks a peer whether its disk has lost votes or acknowledgements. Until it answers, nothing that it
    /// acknowledges counts (rule: rolled-back disk).
    Challenged(NodeId),
    /// The peer has answered that its disk has lost nothing.
    Trusted(NodeId),
    /// A request was answered: it was applied before, but its outcome is no longer known.
    OutcomeLost(Position),
    /// An event that the core reports.
    Event(CoreEvent),
    /// The disk of this peer has lost votes or acknowledgements.
    RolledBack(NodeId),
    /// The node was shown what it has told before, and its own disk has less now (rule: receipts).
    HasLost(Receipts),
    /// A request to leave was decided.
    LeaveDecided {
        /// The request.
        request: RequestId,
        /// Whether the node was removed for good.
        removed: bool,
    },
    /// The announcement of a stop was answered.
    StopDecided(RequestId),
    /// A leader is asked whether it still leads (rule: lost leader).
    Probe(Leadership),
    /// A read may be answered now, or has failed.
    Read {
        /// The read.
        request: RequestId,
        /// The entry that the answer must include, or `None` if the read has failed.
        index: Option<Index>,
    },
    /// The node itself has found something that must never happen.
    Bug(String),
    /// A line for the trace.
    Trace(String),
}

/// Why a process ends by itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ending {
    /// Its id must not be used any more.
    Retired,
    /// Its disk has less than it has told others (rule: receipts). The next start looks at that.
    Again,
    /// Its disk has failed (rule: failed sync).
    Failed(String),
    /// The cluster writes a format that this program cannot read (rule: programs of different versions).
    Outdated,
}

/// How a process is ended from outside.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Crash {
    /// Only the process of the node is killed.
    Process,
    /// The whole machine loses its power: what was not synced is lost, or only partly there.
    Power,
}

/// The right date at that time of the world, in milliseconds since 1970.
pub fn date_at(world_time: Micros) -> u64 {
    1_700_000_000_000 + world_time / 1_000
}

/// What belongs to a node and survives its process.
pub struct NodeEnv {
    /// Where it says what it wants from the world.
    pub host: Host,
    /// Its address.
    pub address: Address,
    /// Its id. It takes a new one when it has lost its votes or acknowledgements.
    pub id: NodeId,
    /// The disk with the folder of `raft`.
    pub disk: SimDisk,
    /// The disk with the folder of `member`. It also holds a record of how far the node has voted and acknowledged
    /// (rule: missing folder).
    pub member: SimDisk,
    /// The folder around the other two. It stays when the node takes a new id.
    pub data: SimDisk,
    /// Its state machine.
    pub machine: Machine,
    /// Its settings.
    pub tuning: Tuning,
    /// No write is completed before this time.
    pub stalled_until: Micros,
    /// A snapshot that begins now becomes complete only after the next connection to the state machine has begun.
    pub holds_snapshots: bool,
    /// Every write is slow until this time.
    pub slow_until: Micros,
    /// Reports for the checkers.
    pub notes: Vec<Note>,
    /// Why the process has ended by itself, if it has.
    pub ending: Option<Ending>,
    /// Whether it writes lines for the trace.
    pub tracing: bool,
    /// All nodes that it has ever seen in a configuration or in the member map, as in the daemon's book of addresses.
    pub known: BTreeSet<NodeId>,
    /// Whether a damaged log was repaired.
    pub repaired: bool,
    /// Clusters that this node belonged to and that have ended (rule: when a cluster may dissolve). The list
    /// stays when the node takes a new id.
    pub ended: Vec<Ended>,
    /// The state machine does not answer before this time.
    pub machine_hangs_until: Micros,
    /// Whether the next part of a snapshot that is sent to a peer gets damaged.
    pub corrupts_next_part: bool,
    /// The date that its clock shows, in milliseconds since 1970 (rule: dates).
    pub clock_ms: u64,
    /// By how much that is ahead of the right date.
    pub clock_ahead_ms: i64,
    /// The highest index up to which the state machine was told that it need not keep outcomes (rule: kept
    /// outcomes).
    pub outcome_floor: Index,
    /// Its program sends, keeps and shows receipts (rule: receipts). Older ones do not.
    pub keeps_receipts: bool,
    rng: Rng,
    /// How often it has taken a new id.
    generation: u64,
}

impl NodeEnv {
    /// The time on the node's clock.
    fn now(&self) -> Time {
        Time(self.host.now())
    }

    fn draw(&mut self, (least, most): (Micros, Micros)) -> Micros {
        self.rng.between(least, most)
    }

    fn note(&mut self, note: Note) {
        self.notes.push(note);
    }

    /// The node itself has found something that must never happen. The run fails.
    fn report_bug(&mut self, sentence: impl Into<String>) {
        self.note(Note::Bug(sentence.into()));
    }

    /// The core is about to get an input.
    fn step_begins(&mut self, summary: InputSummary) {
        let now = self.host.now();
        self.note(Note::Step { now, summary });
    }

    fn trace(&mut self, what: impl FnOnce() -> String) {
        if self.tracing {
            self.notes.push(Note::Trace(what()));
        }
    }

    /// The nodes that it can ask for help when its log is damaged or lost.
    fn others(&self) -> Vec<NodeId> {
        let others = self.known.iter().filter(|id| **id != self.id);
        others.copied().collect()
    }

    /// Whether this node's program can read the format of this configuration.
    fn reads(&self, configuration: &Configuration) -> bool {
        configuration.format() <= self.tuning.options.format
    }

    fn end(&mut self, ending: Ending) {
        self.ending.get_or_insert(ending);
    }
}

/// A node: what survives its process, and the process if one runs.
pub struct Server {
    /// What outlives the process.
    pub env: NodeEnv,
    daemon: Daemon,
}

/// The process of a node.
#[derive(Default)]
enum Daemon {
    #[default]
    None,
    Serving(Box<Process>),
    /// Its log is damaged.
    Repairing(Box<Repairing>),
    /// It has lost its votes and acknowledgements.
    Waiting(Box<Waiting>),
}

/// The address of the node with this id. In a real cluster it comes by gossip.
pub fn address_of(id: NodeId) -> Address {
    usize::try_from(id.0 >> 64).unwrap_or(0)
}

fn id_at(address: Address, generation: u64) -> NodeId {
    NodeId(((address as u128) << 64) | u128::from(generation + 1))
}

/// Why a process could not start.
#[derive(Debug)]
pub enum StartError {
    /// Its data is damaged.
    Damaged(String),
    /// Its log is damaged, and the other nodes may have what is missing (rule: damaged log).
    DamagedLog(Box<DamagedLog>),
    /// The log is missing, or older than the node's votes and acknowledgements (rules: missing folder; older copy put
    /// back).
    Lost(Box<MemoryLost>),
    /// The disk does not work at the moment.
    Disk(String),
    /// A newer program has written this log (rule: programs of different versions).
    Outdated,
}

impl Server {
    /// A simulated node at this address, with empty disks, whose process does not run yet. `seed` decides its
    /// random numbers. `durable` says whether its state machine keeps its state when its process ends.
    pub fn new(address: Address, seed: u64, tuning: Tuning, durable: bool) -> Server {
        let mut rng = Rng::new(seed, &format!("node {address}"));
        let mut machine = Machine::new(durable);
        // A node whose daemon knows only the oldest log format also gets the oldest version of the state machine.
        if tuning.options.format == OLDEST_FORMAT {
            machine.newest = FIRST_VERSION;
        }
        Server {
            env: NodeEnv {
                host: Host::default(),
                address,
                // 0: its first id. It takes the next one when it loses its data.
                id: id_at(address, 0),
                // Three folders, each a simulated disk with a random seed: for the Raft log, for gossip, and for the rest of
                // the data.
                disk: SimDisk::new(rng.next_u64()),
                member: SimDisk::new(address as u64),
                data: SimDisk::new(address as u64),
                machine,
                tuning,
                stalled_until: 0,
                holds_snapshots: false,
                slow_until: 0,
                notes: Vec::new(),
                ending: None,
                tracing: false,
                known: BTreeSet::new(),
                repaired: false,
                ended: Vec::new(),
                machine_hangs_until: 0,
                corrupts_next_part: false,
                clock_ms: 0,
                clock_ahead_ms: 0,
                outcome_floor: 0,
                // It keeps its peers' signed statements about their disks, as new daemons do.
                keeps_receipts: true,
                rng,
                generation: 0,
            },
            daemon: Daemon::None,
        }
    }

    fn process(&self) -> Option<&Process> {
        match &self.daemon {
            Daemon::Serving(process) => Some(process),
            _ => None,
        }
    }

    /// The core, while a process runs.
    pub fn raft(&self) -> Option<&Raft> {
        Some(&self.process()?.raft)
    }

    /// The last entry whose outcome is recorded.
    pub fn recorded(&self) -> Option<Index> {
        Some(self.process()?.recorded())
    }

    /// The last entry that the running state machine has applied. `None`: none runs, or the daemon is not connected to it.
    pub fn served(&self) -> Option<Index> {
        self.env.machine.nonce()?;
        Some(self.process()?.applying.epoch?.applied)
    }

    /// How many requests and writes wait. This number must stay bounded.
    pub fn waiting(&self) -> usize {
        self.process().map_or(0, Process::waiting)
    }

    /// The cluster to which this node belongs, while a process runs.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.process()?.identity.cluster_id()
    }

    /// Starts the process of this simulated node with what is on its disks, and its state machine. If the log is
    /// damaged or lost, the process runs without taking part in the cluster: it asks the other nodes for the
    /// damaged entries, or waits until it may take a new id.
    ///
    /// # Errors
    /// Why it could not start.
    pub fn start(&mut self) -> Result<(), StartError> {
        let env = &mut self.env;
        env.ending = None;
        self.daemon = match Process::open(env) {
            Err(StartError::DamagedLog(damaged_log)) => {
                env.trace(|| format!("its log lacks {:?}", damaged_log.lost()));
                Daemon::Repairing(Box::new(Repairing::new(env, *damaged_log)))
            }
            Err(StartError::Lost(lost)) => {
                env.trace(|| lost.to_string());
                Daemon::Waiting(Box::new(Waiting::new(env, *lost)))
            }
            opened => {
                let process = Box::new(opened?);
                // After one second the state machine begins to sync its state to its disk regularly.
                env.host.after(1_000_000, Task::MachineSync);
                self.start_machine();
                Daemon::Serving(process)
            }
        };
        Ok(())
    }

    /// Since when it has been repairing its log, by its own clock.
    pub fn repairing_since(&self) -> Option<Micros> {
        match &self.daemon {
            Daemon::Repairing(repairing) => Some(repairing.since),
            _ => None,
        }
    }

    /// The part of the newest segment in which damage can be told from a write that a crash has cut off.
    pub fn vouched(&self) -> Option<(String, Range<u64>)> {
        let (name, range) = self.process()?.store.vouched()?;
        Some((name.to_owned(), range))
    }

    /// Whether it waits because it has lost its votes and acknowledgements.
    pub fn has_lost_its_log(&self) -> bool {
        matches!(self.daemon, Daemon::Waiting(_))
    }

    /// Starts the process of the state machine.
    pub fn start_machine(&mut self) {
        if self.env.machine.nonce().is_some() {
            return;
        }
        let nonce = self.env.rng.next_u64();
        if let Err(reason) = self.env.machine.start(nonce) {
            self.env
                .report_bug(format!("the state machine cannot start: {reason}"));
        }
    }

    /// The state machine crashes, and is started again a little later.
    pub fn crash_machine(&mut self, back_after: Micros) {
        if let Some(nonce) = self.env.machine.nonce() {
            self.env.machine.crash();
            let host = &mut self.env.host;
            host.after(200, Task::MachineGone(nonce));
            host.after(back_after, Task::MachineStart);
        }
    }

    /// Ends the process of this simulated node at once, while it may be writing. If only the process is killed,
    /// its state machine runs on, and the disks keep what was written. If the power fails, the state machine
    /// ends, too, and what was not synced is lost or only partly there, as `rng` decides.
    pub fn crash(&mut self, crash: Crash, rng: &mut Rng) {
        if let Daemon::Serving(mut process) = std::mem::take(&mut self.daemon) {
            process.die(&mut self.env, rng); // Writes that were under way reach the disk completely, partly, or not at all.
        }
        let (env, seed) = (&mut self.env, rng.next_u64());
        // Each folder of the node is a simulated disk: the Raft log, the data of gossip, and the directory that contains both.
        for disk in [&env.disk, &env.member, &env.data] {
            match crash {
                Crash::Power => disk.crash(seed),
                Crash::Process => disk.kill(),
            }
        }
        if crash == Crash::Power {
            env.machine.crash();
            env.machine.disk.crash(seed);
        }
    }

    /// The node takes a new id. Its old data is moved aside.
    pub fn wipe(&mut self) {
        let env = &mut self.env;
        env.generation += 1;
        env.id = id_at(env.address, env.generation);
        env.disk = SimDisk::new(env.rng.next_u64());
        env.member = SimDisk::new(env.generation);
        env.machine.wipe();
        env.known.clear();
        env.repaired = false;
        env.outcome_floor = 0;
        env.ending = None;
        // The checkers need no reports of the old id any more.
        env.notes.clear();
    }

    /// Gives the core an input, as an operator or the member map would.
    pub fn input(&mut self, input: Input) {
        if let Daemon::Serving(process) = &mut self.daemon {
            process.step(&mut self.env, input);
        }
    }

    /// From now on the node behaves as if its program were older than the receipts.
    pub fn forget_receipts(&mut self) {
        self.env.keeps_receipts = false;
        if let Daemon::Serving(process) = &mut self.daemon {
            process.receipts = Book::default();
        }
    }

    /// Says goodbye to all peers.
    pub fn goodbye(&mut self) {
        if let Daemon::Serving(process) = &mut self.daemon {
            process.goodbye(&mut self.env);
        }
    }

    /// See [`crate::world::Node::deadline`].
    pub fn deadline(&self) -> Micros {
        let process = self.process();
        process.map_or(NEVER, |process| process.deadline(&self.env))
    }

    /// Handles an event of the simulated world for this node. The state machine is a process of its own, so its
    /// start and its regular sync are handled in any case. All other events go to the node's process, which
    /// serves normally, or repairs its damaged log, or waits because its log is lost. When a repair is complete,
    /// the process starts again normally.
    pub fn handle_event(&mut self, event: Event<Wire, Task>) {
        let env = &mut self.env;
        match event {
            Event::Task(Task::MachineStart) => return self.start_machine(),
            Event::Task(Task::MachineSync) => {
                if let Err(failure) = env.machine.sync() {
                    env.report_bug(format!("the state machine's disk: {failure}"));
                }
                return env.host.after(2_000_000, Task::MachineSync);
            }
            _ => {}
        }
        let is_repaired = match &mut self.daemon {
            Daemon::Serving(process) => return process.handle_event(env, event),
            Daemon::Waiting(waiting) => return waiting.handle_event(env, event),
            Daemon::Repairing(repairing) => repairing.handle_event(env, event),
            Daemon::None => false,
        };
        if is_repaired {
            match self.start() {
                // Tell the simulation that the log is intact again, unless this start has found more damage.
                Ok(()) => self.env.repaired = self.process().is_some(),
                // The process exits. The simulation restarts it, and handles the error if it comes again.
                Err(error) => self.env.end(Ending::Failed(format!("{error:?}"))),
            }
        }
    }
}

fn snapshot_options() -> SnapshotOptions {
    SnapshotOptions {
        chunk_bytes: 512,
        sync_bytes: 2048,
    }
}

impl From<raft_disk::DiskError> for StartError {
    fn from(failure: raft_disk::DiskError) -> StartError {
        StartError::Disk(failure.to_string())
    }
}

impl From<IdentityError> for StartError {
    fn from(error: IdentityError) -> StartError {
        match error {
            IdentityError::Disk(failure) => StartError::Disk(failure.to_string()),
            other => StartError::Damaged(other.to_string()),
        }
    }
}

impl From<OpenError> for StartError {
    fn from(error: OpenError) -> StartError {
        match error {
            OpenError::Disk(failure) => StartError::Disk(failure.to_string()),
            OpenError::Damaged {
                damaged_log: Some(damaged_log),
                ..
            } => StartError::DamagedLog(damaged_log),
            OpenError::MemoryLost(lost) => StartError::Lost(lost),
            damaged => StartError::Damaged(damaged.to_string()),
        }
    }
}
