//! Applies committed entries ("digest_commits"). [`raft_node::commits`] decides what happens next; this file
//! carries it out with simulated events.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raft_core::apply_state::Sent;
use raft_core::sessions::{Outcome, OutcomeKind};
use raft_core::waiters::Answer;
use raft_core::{Index, Input, Payload, Position, Raft, Time};
use raft_disk::{Disk, LogReader, SnapshotError, SnapshotStore};
use raft_node::commits::{
    Batch, BatchFailure, Commits, Hello, Log, LogRoom, Newest, Next, Over, Taking,
    apply_state_behind,
};
use state_machine::key_value::FORMAT;

use super::message::Reply;
use super::process::{HANDED_OUT_BYTES, Process, Writer};
use super::serving::NOBODY;
use super::{NodeEnv, Note, TakenSnapshot, Task, Tuning};
use crate::world::Micros;

/// After this time a state machine that crashed on an entry is started again.
const MACHINE_BACK: Micros = 50_000;

/// If a call is not answered within this time, its connection ("epoch") ends.
const CALL_DEADLINE: Duration = Duration::from_secs(1);

/// The size that an entry counts for when the growth of the log is measured. The real log measures in steps
/// of 64 KiB, which is more than most runs write.
const ENTRY_BYTES: u64 = 256;

/// How far the log was applied, and the connection to the state machine.
pub(super) struct Applying {
    pub commits: Commits,
    /// The last entry that is committed and on this node's disk.
    pub committed: Index,
    pub epoch: Option<Epoch>,
    /// The number of the epoch that is being opened, and the instance of the state machine. (0, 0): there was none yet.
    handshake: (u64, u64),
    /// Whether the state machine was given a snapshot in this epoch.
    restored: bool,
    /// An epoch, and the entry that must be sent next in it.
    due: (u64, Index),
    /// When the unfinished call of the state machine began.
    called_at: Option<Time>,
    /// When a timer will look again for work.
    pub wake_at: Time,
    taking: Taking,
    /// Whether a snapshot is being written.
    is_writing: bool,
    /// The end of that write, if it waits for the next connection to the state machine.
    held_write: Option<Task>,
}

/// One connection to a state machine.
#[derive(Clone, Copy)]
pub(super) struct Epoch {
    pub number: u64,
    pub nonce: u64,
    /// The last entry that the state machine has acknowledged in this epoch.
    pub applied: Index,
    /// The log time at which it wants to be called next, in milliseconds (rule: timers).
    pub timer_ms: Option<u64>,
}

impl Applying {
    pub fn new(boot: u64, tuning: &Tuning) -> Applying {
        let entries = tuning.snapshot_entries;
        Applying {
            commits: Commits::new(boot, (tuning.batch_entries, HANDED_OUT_BYTES)),
            committed: 0,
            epoch: None,
            handshake: (0, 0),
            restored: false,
            due: (0, 0),
            called_at: None,
            wake_at: Time(0),
            taking: Taking::new(entries * ENTRY_BYTES / 2, entries),
            is_writing: false,
            held_write: None,
        }
    }
}

/// What [`raft_node::commits`] needs to read of the log and the snapshots.
struct LogView<'a>(&'a Raft, &'a LogReader, &'a SnapshotStore);

impl Log for LogView<'_> {
    fn range(&self) -> (Index, Index) {
        (self.1.first(), self.1.last())
    }

    fn bytes_from(&self, index: Index) -> u64 {
        (self.1.last() + 1).saturating_sub(index) * ENTRY_BYTES
    }

    fn newest(&self) -> Option<Newest> {
        self.2.newest().map(|newest| Newest {
            position: newest.meta.position,
            bytes: newest.file_bytes,
            format: newest.format,
        })
    }

    fn next_skipped(&self, index: Index) -> Option<(Index, Index)> {
        let orders = self.0.skips().iter().map(|(at, named)| (*named, *at));
        orders.filter(|(named, _)| *named >= index).min()
    }
}

impl Process {
    /// Applies committed entries to the state machine of this simulated node. Runs after each event. `commits` is the logic
    /// that the real daemon uses, too: it names the next step, and this loop carries the steps out until `commits` has to wait.
    pub fn digest_commits(&mut self, env: &mut NodeEnv) {
        if self.identity.cluster_id().is_none() {
            return; // A node that belongs to no cluster yet has nothing to apply.
        }
        let now = env.now();
        loop {
            let log = LogView(&self.raft, &self.reader, &self.snapshots);
            let applying = &mut self.applying;
            match applying.commits.next(now, &log) {
                // `commits` waits for an entry that has been committed meanwhile: tell it the new commit index, and go on.
                Next::Wait { entry, .. } if entry <= applying.committed => {
                    applying.commits.committed(applying.committed);
                }
                // `commits` must really wait. If it names a time, set a timer, unless one is set for that time already.
                Next::Wait { until, .. } => {
                    if until != Time::NEVER && until != applying.wake_at {
                        applying.wake_at = until;
                        env.host.after(until.0 - now.0, Task::WakeUp);
                    }
                    return;
                }
                next => self.carry_out_next(env, next),
            }
        }
    }

    /// Carries out one step of applying the log, which `commits` (the logic shared with the real daemon) has
    /// asked for, and reports the result back to it. An "epoch" is one connection between the node and its state
    /// machine. `commits.over` says that the epoch has ended, or could not begin.
    fn carry_out_next(&mut self, env: &mut NodeEnv, next: Next) {
        match next {
            // The caller handles waiting.
            Next::Wait { .. } => {}
            // Take the session table from this snapshot.
            Next::TakeUp(position) => self.take_up(env, position),
            Next::Open(number) => self.open_epoch(env, number),
            // Look up the term of the last entry that the state machine has applied, so that `commits` can check that its state
            // comes from this log. The 1 is a limit in bytes: one entry is enough.
            Next::Compare(index) => {
                let read = self.reader.read(index, index, 1).unwrap_or_default();
                let term = read.first().map(|entry| entry.term);
                self.applying.commits.compared(term);
            }
            // Give this snapshot to the state machine.
            Next::Restore(position) => match self.restore(env, position) {
                Ok(()) => {
                    self.applying.restored = true;
                    self.applying.commits.restored(position);
                }
                Err(reason) => self.applying.commits.over(Over::Unreachable(reason)),
            },
            // Get a snapshot from another node.
            Next::Fetch(at_least) => self.fetch_from_any_voter(env, at_least),
            // The connection is ready, and the state machine has applied everything up to here.
            Next::Begin(applied) => {
                self.applying.taking.note_reconnect();
                if let Some(task) = self.applying.held_write.take() {
                    let wait = env.draw(env.tuning.execute);
                    env.host.after(wait, task);
                }
                // `open_epoch` has stored these. The `nonce` is the random id of the state machine's process.
                let (number, nonce) = self.applying.handshake;
                self.applying.epoch = Some(Epoch {
                    number,
                    nonce,
                    applied,
                    timer_ms: env.machine.timer_ms(),
                });
                let restored = std::mem::take(&mut self.applying.restored);
                // Tell the checkers, and then the Raft core, that the state machine is connected.
                env.note(Note::Epoch { applied, restored });
                self.report_machine_state(env);
            }
            // No batch is under way, so a snapshot is possible.
            Next::Settled(applied) => self.snapshot_if_due(env, applied),
            Next::Execute(batch) => self.send_batch(env, &batch),
            Next::Close(over) => {
                env.trace(|| format!("no epoch of the state machine: {over:?}"));
                self.applying.epoch = None;
                self.applying.called_at = None;
                self.report_machine_state(env);
            }
        }
    }

    // ---- epochs: connections to the state machine ----

    pub fn machine_gone(&mut self, nonce: u64) {
        let epoch = self.applying.epoch;
        if epoch.is_some_and(|epoch| epoch.nonce == nonce) {
            let reason = "it is gone".to_owned();
            self.applying.commits.over(Over::Ended(reason));
        }
    }

    /// Connects this simulated node to its state machine. Each connection is an "epoch" with a `number`. The result goes to
    /// `commits`, the logic that applies the log: how far the state machine has applied the log and what it supports, or
    /// (`over`) that it cannot be reached.
    fn open_epoch(&mut self, env: &mut NodeEnv, number: u64) {
        // The default is not used: a node applies entries only when it has a cluster id.
        let cluster = self.identity.cluster_id().unwrap_or(crate::run::CLUSTER);
        match env.machine.handshake(number, cluster, env.id) {
            Ok(hello) => {
                // Kept until `commits` declares the connection ready. The `nonce` is the random id of the state machine's
                // process.
                self.applying.handshake = (number, hello.nonce);
                self.applying.commits.opened(Hello {
                    applied: hello.applied,
                    // The simulated state machine sets no limits of its own on a batch.
                    batch_entries: usize::MAX,
                    batch_bytes: usize::MAX,
                    formats: vec![FORMAT.to_owned()],
                    versions: env.machine.versions(),
                });
            }
            Err(reason) => self.applying.commits.over(Over::Unreachable(reason)),
        }
    }

    fn take_up(&mut self, env: &mut NodeEnv, position: Position) {
        let reader = self.snapshots.reader(position);
        let reader = reader.map_err(|error| self.unreadable(env, position, &error));
        match reader.and_then(|reader| apply_state_behind(reader.meta(), reader.sessions())) {
            Ok(apply_state) => {
                self.applying.commits.take_up(apply_state);
                for Writer { sender, .. } in self.waiters.passed(position.index) {
                    env.reply(sender, Reply::Unknown);
                }
            }
            Err(reason) => self.applying.commits.over(Over::Unusable(reason)),
        }
    }

    fn unreadable(
        &mut self,
        env: &mut NodeEnv,
        position: Position,
        error: &SnapshotError,
    ) -> String {
        let sentence = error.to_string();
        if let SnapshotError::Damaged { .. } | SnapshotError::Disk(_) = error {
            self.snapshots.give_up(position, sentence.clone());
            env.trace(|| format!("a snapshot is damaged: {sentence}"));
        }
        sentence
    }

    fn restore(&mut self, env: &mut NodeEnv, position: Position) -> Result<(), String> {
        let reader = self.snapshots.reader(position);
        let reader = reader.map_err(|error| self.unreadable(env, position, &error))?;
        let chunks: Result<Vec<Bytes>, _> = reader.chunks().collect();
        let chunks = chunks.map_err(|error| self.unreadable(env, position, &error))?;
        let (epoch, _) = self.applying.handshake;
        env.machine
            .restore(epoch, position, &Bytes::from(chunks.concat()))
    }

    // ---- batches ----

    /// Sends a batch of committed entries to the state machine of this simulated node: reads them from the log,
    /// and schedules their arrival after a random delay, which is longer while the state machine hangs. If they
    /// cannot be read, tells `commits`, the logic that applies the log.
    fn send_batch(&mut self, env: &mut NodeEnv, batch: &Batch) {
        let entries = self.entries(batch.from, batch.to);
        let commits = &mut self.applying.commits;
        if entries.is_empty() {
            let log = LogView(&self.raft, &self.reader, &self.snapshots);
            // `commits` ends the connection if a snapshot has replaced these entries, and otherwise tries again later.
            return commits.unread(env.now(), &log);
        }
        // The session table decides which commands are run, and which are retries. Entries that it leaves for later (`_`) are
        // read again for the next batch.
        let (sent, _) = commits.admit(entries);
        self.applying.called_at = Some(env.now()); // For the timeout of this call.
        let now = env.host.world_time();
        let hangs_for = env.machine_hangs_until.saturating_sub(now);
        let wait = env.draw(env.tuning.execute) + hangs_for;
        // `epoch` numbers the connection to the state machine. The state machine may forget outcomes up to the index `floor`.
        let ((epoch, _nonce), floor) = (self.applying.handshake, batch.floor);
        let task = Task::Execute { epoch, sent, floor };
        env.host.after(wait, task);
    }

    /// A batch of entries (`sent`) reaches the state machine of this simulated node, which runs it. Schedules the
    /// arrival of the answer, and leaves a note of each outcome for the checkers. If the state machine crashes at
    /// this batch, schedules its next start.
    ///
    /// `epoch` is the number of the connection on which the batch was sent. The state machine may forget the outcomes of
    /// entries up to the index `floor`.
    pub fn execute(&mut self, env: &mut NodeEnv, epoch: u64, sent: Vec<Sent>, floor: Index) {
        self.check_order(env, epoch, &sent); // No entry may be skipped or sent twice on one connection.
        // The nonce is the random id of the state machine's running process. 0: none runs.
        let nonce = env.machine.nonce().unwrap_or(0);
        env.outcome_floor = env.outcome_floor.max(floor); // What was once allowed to be forgotten stays so.
        let outcomes = env.machine.execute(epoch, floor, &sent);
        if nonce != 0 && env.machine.nonce().is_none() {
            // The state machine crashed in this batch. The node notices the broken connection after 200 microseconds.
            env.host.after(200, Task::MachineGone(nonce));
            env.host.after(MACHINE_BACK, Task::MachineStart);
        }
        if let Ok(outcomes) = &outcomes {
            Self::check_outcomes(env, epoch, &sent, outcomes);
        }
        let wait = env.draw(env.tuning.execute);
        let task = Task::Executed {
            epoch,
            nonce,
            outcomes,
        };
        env.host.after(wait, task);
    }

    /// The state machine has run the entries `sent`, which came on the connection number `epoch`. Leaves a note of each
    /// outcome for the checkers. Fails the run if that connection was not its latest, or if it has forgotten an outcome after
    /// `outcome_floor`, the index up to which it may forget (rule: kept outcomes).
    fn check_outcomes(env: &mut NodeEnv, epoch: u64, sent: &[Sent], outcomes: &[Outcome]) {
        if env.machine.epoch().is_some_and(|latest| latest != epoch) {
            env.report_bug(format!(
                "the state machine obeys epoch {epoch}, which is not its latest"
            ));
        }
        for (sent, outcome) in sent.iter().zip(outcomes) {
            let index = sent.position.index;
            // `AlreadyApplied`: the entry ran earlier, and the state machine no longer has its outcome.
            let is_forgotten = outcome.kind == OutcomeKind::AlreadyApplied;
            if is_forgotten && sent.command.is_some() && index > env.outcome_floor {
                let floor = env.outcome_floor;
                env.report_bug(format!(
                    "the outcome of {index} is lost, and the floor is {floor} (rule: kept outcomes)"
                ));
            }
            env.notes.push(Note::Applied {
                position: sent.position,
                command: sent.command.clone(),
                outcome: outcome.clone(),
            });
        }
    }

    /// Checks that within an epoch each entry is sent once, right after the one before it (rule: in order and
    /// once).
    fn check_order(&mut self, env: &mut NodeEnv, epoch: u64, sent: &[Sent]) {
        for index in sent.iter().map(|sent| sent.position.index) {
            let due = std::mem::replace(&mut self.applying.due, (epoch, index + 1));
            if due.0 == epoch && due.1 != index {
                env.report_bug(format!("entry {index} is sent where {} comes next", due.1));
            }
        }
    }

    /// The answer to a batch of entries arrives from the state machine of this simulated node. Records the outcomes, answers
    /// the clients that wait for these entries, and then serves the reads that wait for this state.
    ///
    /// A late answer is ignored: it must come on the present connection (the "epoch" with this `number`), and from the state
    /// machine process that still runs. `nonce` is the random id of the process that has answered.
    pub fn executed(
        &mut self,
        env: &mut NodeEnv,
        number: u64,
        nonce: u64,
        outcomes: Result<Vec<Outcome>, String>,
    ) {
        let Some(epoch) = self.applying.epoch.filter(|epoch| epoch.number == number) else {
            return;
        };
        if nonce != epoch.nonce || env.machine.nonce() != Some(nonce) {
            return; // The connection has ended. Another event reports that.
        }
        self.applying.called_at = None;
        let outcomes = match outcomes {
            Ok(outcomes) => outcomes,
            Err(reason) => {
                // Count the failure as one that the entries may have caused, not as a mere problem of the connection.
                let blames_the_entries = true;
                let failure = BatchFailure::new(reason, blames_the_entries);
                return self.applying.commits.failed(&failure);
            }
        };
        let applied = env.machine.applied().unwrap_or(epoch.applied); // The last index that it has applied now.
        self.answer_writers(env, applied, outcomes);
        // The state machine may want an entry at a certain time, for example to expire a key. The core must know.
        let timer_ms = env.machine.timer_ms();
        self.applying.epoch = Some(Epoch {
            applied,
            timer_ms,
            ..epoch
        });
        if timer_ms != epoch.timer_ms {
            self.report_machine_state(env);
        }
        self.serve_ready_reads(env);
    }

    /// The state machine of this simulated node has applied the log up to `applied`, with these outcomes. Records them
    /// in the session table, and answers the clients that wait for these entries. A client without a session must get
    /// the outcome of exactly the entry that was appended for it; otherwise the run fails.
    fn answer_writers(&mut self, env: &mut NodeEnv, applied: Index, outcomes: Vec<Outcome>) {
        // First collect the answers, and send them afterwards: sending needs `self`, which is borrowed here.
        let mut answers = Vec::new();
        let (commits, waiters) = (&mut self.applying.commits, &mut self.waiters);
        commits.applied(applied, outcomes, |_, position, answer| {
            if let Answer::Outcome(_, outcome) = &answer
                && outcome.kind == OutcomeKind::AlreadyApplied
            {
                env.note(Note::OutcomeLost(position)); // The entry ran before, and its outcome is lost.
            }
            let collect = |writer, answer| answers.push((writer, answer));
            waiters.wake(position, || answer, collect);
        });
        for (writer, answer) in answers {
            // `entry_position` is `None` in a session, because there an earlier try of the request may supply the outcome.
            if let (Some(expected), Answer::Outcome(position, _)) = (writer.entry_position, &answer)
                && expected != *position
            {
                env.report_bug(format!(
                    "who waits for {expected:?} is answered for {position:?} (rule: answered by position)"
                ));
            }
            self.answer(env, writer.sender, answer);
        }
    }

    /// Regular work: sessions that are idle, and calls that take too long.
    pub fn sweep_commits(&mut self, env: &mut NodeEnv) {
        self.expire_sessions(env);
        self.watch_call(env);
        self.applying.commits.look();
    }

    /// Ends the epoch if a call was not answered in time (rule: in order and once).
    fn watch_call(&mut self, env: &NodeEnv) {
        let called_at = self.applying.called_at;
        if called_at.is_some_and(|at| env.now() > at + CALL_DEADLINE) {
            self.applying.called_at = None;
            let failure = BatchFailure::new("no answer in time", true);
            self.applying.commits.failed(&failure);
        }
    }

    // ---- snapshots ----

    /// A peer needs a snapshot that covers at least this entry.
    pub fn want_snapshot(&mut self, at_least: Index) {
        if at_least <= self.applying.committed {
            self.applying.taking.want(at_least);
            self.applying.commits.look();
        }
    }

    /// Begins a snapshot of this simulated node as of the entry `applied`, if one is due: the log has grown
    /// enough since the last one, or a peer needs it. The state is copied now, and written to the disk after a
    /// delay of two syncs.
    fn snapshot_if_due(&mut self, env: &mut NodeEnv, applied: Index) {
        let now = env.now();
        let log = LogView(&self.raft, &self.reader, &self.snapshots);
        let applying = &mut self.applying;
        // `taking` decides whether a snapshot is due. If so, it counts the snapshot as under way from now on.
        if !applying
            .taking
            .begin(now, applied, &log, LogRoom::UNLIMITED)
        {
            return;
        }
        match self.begin_snapshot(env, applied) {
            Ok(taken) => {
                self.applying.is_writing = true; // A power cut from now on may leave a partly written snapshot.
                let wait = env.draw(env.tuning.sync) * 2;
                let task = Task::WriteSnapshot(Box::new(taken));
                match env.holds_snapshots {
                    true => self.applying.held_write = Some(task),
                    false => env.host.after(wait, task),
                }
            }
            Err(reason) => self.snapshot_failed(env, &reason),
        }
    }

    /// Collects in memory what a snapshot as of the entry `applied` holds: its position and configuration
    /// (`meta`), the session table, and the state of the state machine. The error says why that is not possible
    /// now. If the state machine is at another entry, that is a bug, and the run fails.
    fn begin_snapshot(&self, env: &mut NodeEnv, applied: Index) -> Result<TakenSnapshot, String> {
        let apply_state = &self.applying.commits.apply_state;
        let meta = self.raft.snapshot_meta(applied, apply_state.log_time_ms);
        let meta = meta.ok_or("the entry is not in the log")?;
        let (position, chunks) = env.machine.snapshot()?;
        if position != meta.position {
            let expected = meta.position;
            env.report_bug(format!(
                "the state machine is at {position:?}, and its snapshot was to be as of {expected:?}"
            ));
        }
        Ok(TakenSnapshot {
            meta,
            sessions: apply_state.table.encode(),
            chunks,
        })
    }

    fn snapshot_failed(&mut self, env: &mut NodeEnv, reason: &str) {
        env.trace(|| format!("a snapshot could not be taken: {reason}"));
        self.applying.taking.not_taken(env.now());
    }

    /// The simulated time for writing a snapshot has passed: stores it on the node's disk, leaves a note for the
    /// checkers, deletes older snapshots, and tells the Raft core, which may then compact its log. If the disk
    /// refuses, the snapshot is tried again later.
    pub fn write_snapshot(&mut self, env: &mut NodeEnv, taken: &TakenSnapshot) {
        self.applying.is_writing = false;
        match taken.write(&self.snapshots) {
            Ok(()) => {
                self.applying.taking.taken(env.now()); // The snapshot is no longer under way.
                self.applying.commits.look(); // Check whether the next snapshot is due already.
                let meta = Arc::new(taken.meta.clone());
                self.check_snapshot_durable(env);
                env.note(Note::Snapshot {
                    meta: meta.clone(),
                    installed: false, // Taken here, not received from a peer.
                });
                let _ = self.snapshots.retain(&[]); // Keep only the newest. If this fails, the next call tries again.
                let input = Input::SnapshotTaken {
                    snapshot: meta,
                    // Some of the log is kept for followers that lag behind.
                    keep_from: self.reader.index_within(env.tuning.kept_bytes),
                };
                self.step(env, input);
            }
            Err(error) => self.snapshot_failed(env, &error.to_string()),
        }
    }

    /// Checks that a complete snapshot survives a power cut (rule: one index per snapshot).
    fn check_snapshot_durable(&self, env: &mut NodeEnv) {
        let is_snapshot = |name: &&String| crate::faults::is_snapshot(name);
        let names = Disk::list(&env.disk).unwrap_or_default();
        let newest = names.iter().filter(is_snapshot).max();
        if let Some(name) = newest.filter(|name| !env.disk.is_durable(name)) {
            env.report_bug(format!("{name} counts, and is not on the disk"));
        }
    }

    /// The power is about to fail. If a snapshot is being written, writes a part of it.
    pub fn write_snapshot_in_dying(&mut self, env: &mut NodeEnv) {
        let apply_state = &self.applying.commits.apply_state;
        if self.applying.is_writing
            && apply_state.is_settled()
            && let Ok((position, _)) = env.machine.snapshot()
            && position.index == apply_state.recorded
            && let Ok(taken) = self.begin_snapshot(env, position.index)
        {
            let _ = taken.write(&self.snapshots);
        }
    }

    // ---- sessions ----

    /// If this node leads, proposes to end the sessions that were idle for too long, and more of them if
    /// there is no room for new sessions (rule: idle sessions).
    fn expire_sessions(&mut self, env: &mut NodeEnv) {
        let now = self.raft.log_time_ms();
        let Some(now) = now.filter(|_| self.applying.epoch.is_some()) else {
            return;
        };
        let commits = &self.applying.commits;
        let unused = commits.unused_sessions(now, env.tuning.session_timeout);
        for (session, seen_activity) in unused {
            let payload = Payload::ExpireSession {
                session,
                seen_activity,
            };
            self.put(payload, (NOBODY, 0), env.now() + CALL_DEADLINE);
        }
    }
}
