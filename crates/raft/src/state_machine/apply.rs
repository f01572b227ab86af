//! **digest_commits**: hands committed entries to the state machine, and the results to the clients that wait for them.
//!
//! [`raft_node::commits`] decides what to do next. This task carries that out, with calls to the state machine and
//! reads from the disk.

use std::sync::Arc;

use raft_core::apply_state::{ApplyState, Sent};
use raft_core::sessions::{Outcome, OutcomeKind};
use raft_core::waiters::Answer;
use raft_core::{
    ClusterId, Entry, FIRST_VERSION, Index, Position, Raft, SessionTable, Time, Versions,
};
use raft_node::commits::{Batch, Commits, EMPTY_STATE, FailingEntry, Hello, Next, Over};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tonic::Streaming;
use wire::state_machine as pb;
use wire::task::JoinHandle;

use crate::limits::{MARKER_RETRY_INTERVAL, MAX_TITLE_CHARS, SMALL_QUEUE, SNAPSHOT_BEGIN_DEADLINE};
use crate::locked;
use crate::node::disk::Disk;
use crate::say;
use crate::shared::inbox::Ask;
use crate::shared::stages::Stage;
use crate::shared::waiters::Answers;
use crate::shared::{DaemonState, LookAtSessions, MachineView};
use crate::state_machine::connection::{self, Connection};
use crate::state_machine::marker::Marker;
use crate::state_machine::progress;
use crate::state_machine::quarantine;
use crate::state_machine::sessions;
use crate::state_machine::snapshots::{Snapshots, Taken};

/// Name of the alarm while the state machine cannot be used.
const ALARM: &str = "state-machine";

/// Name of the alarm while an entry cannot be applied.
const POISON_ALARM: &str = "poison";

/// Name of the alarm when the state machine has applied an entry that the others have skipped.
const CONTRADICTION_ALARM: &str = "contradiction";

pub struct Apply {
    shared: Arc<DaemonState>,
    disk: Disk,
    snapshots: Snapshots,
    commits: Commits,
    /// The connection of the present epoch.
    connection: Option<Connection>,
    /// Ends unused sessions.
    session_expiry: Option<JoinHandle<()>>,
    /// Questions about the sessions.
    session_reads: mpsc::Receiver<LookAtSessions>,
    /// The disk of the state machine was full at the last batch.
    is_machine_disk_full: bool,
    /// [`MachineView::deviations`], as far as this task has acted on it.
    handled_deviations: u64,
    /// The state machine gets entries, and no queries before a comparison has shown that its state is right (rule:
    /// deviating state).
    awaits_comparison: bool,
    /// The index that [`Marker::QUARANTINE`] must get, while the file cannot be written.
    unmarked: Option<Index>,
}

impl Apply {
    /// Creates the task that gives committed entries to the state machine. It begins to work with [`Apply::run`].
    pub fn new(shared: Arc<DaemonState>, disk: Disk, snapshots: Snapshots) -> Apply {
        let config = &shared.config;
        let batch_limits = (config.max_batch_entries, config.max_batch_bytes);
        // This task owns the table of client sessions. Other tasks read it by sending a closure through this channel.
        let (session_reads, receiver) = mpsc::channel(SMALL_QUEUE);
        let _ = shared.sessions.set(session_reads);
        Apply {
            // Decides each next step. `boot` is the daemon's restart counter.
            commits: Commits::new(shared.boot, batch_limits),
            shared,
            disk,
            snapshots,
            connection: None,
            session_expiry: None,
            session_reads: receiver,
            is_machine_disk_full: false,
            // A deviation: the state machine's state was found to differ from that of the other nodes. `shared.machine` counts those
            // that were found, and this field those to which this task has reacted.
            handled_deviations: 0,
            // Set while the state machine gets no queries, because its state must first pass a comparison with the other nodes.
            awaits_comparison: false,
            unmarked: None,
        }
    }

    /// The task that gives committed entries to the state machine, for as long as the daemon runs. `self.commits` is the logic without
    /// I/O: it names the next step, and this loop carries it out. If the step is `Wait`, the loop sleeps until the index `entry` is
    /// committed, the time `until` has come, or another event in the `select!` occurs. It then tells `self.commits` of the event.
    pub async fn run(mut self) {
        let Some(cluster) = self.shared.wait_for_cluster().await else {
            return;
        };
        // A state machine is in quarantine if its state differs from that of the majority. That lasts across restarts.
        if let Some(wrong_up_to) = quarantine::continue_at_start(&self.shared, cluster).await {
            self.commits.was_astray(wrong_up_to);
        }
        // So does the doubt after a replay that differed. It must be known before another node can ask for this node's results.
        match Marker::REPLAY.read_at_start(&self.shared, cluster).await {
            Some(index) => locked(&self.shared.history).note_other_outcome(index),
            None => Marker::REPLAY.remove(&self.shared).await,
        }
        let ran_up_to = progress::read(&self.shared, cluster).await;
        self.commits.note_earlier_run(ran_up_to);
        let view = &self.shared.machine;
        view.send_modify(|it| it.ran_up_to = ran_up_to);
        let mut commit_index = self.shared.committed.index.subscribe();
        let mut machine = self.shared.machine.subscribe();
        let mut session_timer = sessions::sweeps(&self.shared);
        let mut marker_timer = tokio::time::interval(MARKER_RETRY_INTERVAL);
        loop {
            let (entry, until) = match self.commits.next(self.snapshots.now(), &self.snapshots) {
                Next::Wait { entry, until } => (entry, until),
                next => {
                    self.carry_out(next, cluster).await;
                    continue;
                }
            };
            // The state machine is idle. If a client or a recovery waits for a dump of its state, begin it now.
            if let Some(applied) = self.commits.acknowledged() {
                self.write_wanted_state(applied).await;
            }
            let (handled_deviations, awaits_comparison) =
                (self.handled_deviations, self.awaits_comparison);
            tokio::select! {
                biased;
                // The connection to the state machine has ended. `commits` decides when to connect again.
                () = ended(&mut self.connection) => {
                    self.connection = None;
                    self.commits.over(Over::Ended("the connection ended".to_owned()));
                }
                // The task that compares the nodes has found a new difference, or has ended the quarantine.
                () = async {
                    let has_changed = |it: &MachineView| {
                        it.deviations != handled_deviations || (awaits_comparison && it.quarantine.is_none())
                    };
                    drop(machine.wait_for(has_changed).await);
                } => self.act_on_comparison(cluster).await,
                _ = marker_timer.tick(), if self.unmarked.is_some() => {
                    self.mark_quarantine(cluster).await;
                    // A disk that fails slowly must leave time for the branches below.
                    marker_timer.reset();
                }
                // Timer: expire idle client sessions. `look` makes `commits` check again whether a snapshot is due.
                _ = session_timer.tick() => {
                    if self.connection.is_some() {
                        self.end_sessions().await;
                    }
                    self.commits.look();
                }
                () = self.snapshots.may_be_due() => self.commits.look(),
                // Another task reads the session table.
                Some(read) = self.session_reads.recv() => read(&self.commits.apply_state.table),
                // The awaited entry is committed.
                committed = async { commit_index.wait_for(|index| *index >= entry).await.map(|index| *index) } => match committed {
                    Ok(committed) => self.commits.committed(committed),
                    Err(_) => return, // The daemon stops.
                },
                () = self.snapshots.wait_until(until), if until != Time::NEVER => {}
            }
        }
    }

    /// The state machine was compared with the others (rule: deviating state). If its state is wrong, the epoch ends. If
    /// this node leads, it then hands over, as with any state machine that does not answer. If the state is right again,
    /// clients are answered.
    async fn act_on_comparison(&mut self, cluster: ClusterId) {
        let deviations = self.shared.machine.borrow().deviations;
        if std::mem::replace(&mut self.handled_deviations, deviations) != deviations {
            locked(&self.shared.history).forget();
            self.unmarked = Some(self.commits.went_astray(self.snapshots.now()));
            return self.mark_quarantine(cluster).await;
        }
        self.awaits_comparison = false;
        self.unmark_quarantine().await;
        let queries = self.connection.as_ref().map(Connection::queries);
        let machine = &self.shared.machine;
        machine.send_modify(|machine| machine.queries = queries);
        self.notify_driver().await;
    }

    /// Tries to write down the quarantine, so that it outlasts a restart.
    async fn mark_quarantine(&mut self, cluster: ClusterId) {
        if let Some(index) = self.unmarked
            && Marker::QUARANTINE.write(&self.shared, cluster, index).await
        {
            self.unmarked = None;
        }
    }

    async fn unmark_quarantine(&mut self) {
        self.unmarked = None;
        Marker::QUARANTINE.remove(&self.shared).await;
    }

    /// Carries out one step of applying the log to the state machine. `self.commits` has chosen the step, and gets its result.
    /// `commits.over` tells it that the connection to the state machine has ended or cannot be used.
    async fn carry_out(&mut self, next: Next, cluster: ClusterId) {
        match next {
            // The caller does the waiting.
            Next::Wait { .. } => {}
            Next::TakeUp(position) => self.load_sessions_from_snapshot(position).await,
            // Connect to the state machine. `epoch` is the number of the new connection.
            Next::Open(epoch) => match connection::open(&self.shared, cluster, epoch).await {
                Ok(connection) => {
                    self.commits.opened(hello_of(&connection.hello));
                    self.connection = Some(connection);
                }
                Err(over) => self.commits.over(over),
            },
            // Read the term of the entry at `index`, to check that the state machine has followed this log. A read with a limit of 1
            // byte still gives one entry.
            Next::Compare(index) => {
                let read = self.disk.read(index, index, 1).await.unwrap_or_default();
                self.commits.compared(read.first().map(|entry| entry.term));
            }
            // Load a snapshot into the state machine.
            Next::Restore(position) => self.restore(position).await,
            // Get a snapshot from another node, preferably from one whose state was found to be right.
            Next::Fetch(at_least) => {
                let correct_node = self.shared.machine.borrow().correct_node;
                self.snapshots.pull_another(at_least, correct_node);
            }
            // The new connection is ready for use.
            Next::Begin(applied) => {
                self.snapshots.note_reconnect();
                self.begin(applied).await;
            }
            // The state machine and the session table are at the same index, so a snapshot can be taken if one is due.
            Next::Settled(applied) => {
                if self.snapshots.begin_if_due(applied) {
                    match self.begin_snapshot(applied).await {
                        Ok(taken) => self.snapshots.write(taken),
                        Err(reason) => self.snapshots.note_failed_attempt(&reason),
                    }
                }
            }
            // Send committed entries to the state machine.
            Next::Execute(batch) => self.execute(&batch).await,
            // Stop sending entries, for the reason `over`.
            Next::Close(over) => self.close(over).await,
        }
    }

    /// Makes this task continue after the snapshot at `position`: loads the table of client sessions from it.
    async fn load_sessions_from_snapshot(&mut self, position: Position) {
        match self.snapshots.apply_state_behind(position).await {
            Ok(apply_state) => {
                // The recent results, kept for comparing nodes, now have a gap.
                locked(&self.shared.history).forget();
                self.commits.take_up(apply_state);
                // Clients that wait for an entry inside the snapshot are told "outcome unknown".
                self.shared.waiters.passed(position.index);
                // Publishes the new position and sessions, with no further change.
                self.publish(|_| ());
            }
            Err(reason) => {
                let sentence = format!("the newest snapshot cannot be used: {reason}");
                self.commits.over(Over::Unusable(sentence));
            }
        }
    }

    // ---- epochs: connections to the state machine ----

    /// Loads the snapshot at `position` into the state machine, for example because it needs entries that are no longer in the log.
    /// Reports success or failure to `self.commits`, which chooses the next step. Does nothing if the state machine is not connected.
    async fn restore(&mut self, position: Position) {
        let Some(connection) = &mut self.connection else {
            return;
        };
        match self.snapshots.restore(connection, position).await {
            Ok(()) => {
                say!(
                    info,
                    "RESTORE",
                    "the state machine had applied {}, and was given the snapshot as of {}",
                    connection.hello.applied_index,
                    position.index
                );
                self.commits.restored(position);
                self.set_machine_disk_full(false);
                // Clear the alarm "this state machine has applied an entry that the other nodes skipped": that state is replaced now.
                self.shared.alarm(CONTRADICTION_ALARM, None);
            }
            Err(reason) => {
                let sentence = format!("it took no snapshot in: {reason}");
                // This closes the connection. A new one is tried later.
                self.commits.over(Over::Unreachable(sentence));
            }
        }
    }

    /// Starts to use a new connection to the state machine (an "epoch"), which has applied the log up to `applied`. Publishes the data
    /// of its handshake (`hello`) to the other tasks, so that they can send it queries.
    ///
    /// If its state had differed from that of the other nodes (`quarantine`), it gets entries but no queries, until a new comparison
    /// has passed.
    async fn begin(&mut self, applied: Index) {
        self.clear_poison_if_passed();
        // The file that marks a wrong state stays until a comparison has passed: the new state may be as wrong as the old one.
        if self.shared.machine.borrow().quarantine.is_none() {
            self.unmark_quarantine().await;
        }
        let Some(connection) = &self.connection else {
            return;
        };
        let hello = &connection.hello;
        self.shared.metrics.epochs.inc();
        // The name and version of the state machine.
        let title = title_of(hello);
        {
            // The nodes compare this history of results. Tell it which state machine produces them, and from which index and hash on.
            let (mut history, apply_state) =
                (locked(&self.shared.history), &self.commits.apply_state);
            history.run_by(&title);
            history.begin(apply_state.recorded, apply_state.table.chain());
        }
        // The apply state may have begun anew.
        self.publish(|_| ());
        self.shared.machine.send_modify(|machine| {
            self.awaits_comparison = machine.quarantine.is_some();
            machine.epoch = connection.epoch;
            machine.queries = (!self.awaits_comparison).then(|| connection.queries());
            // Identifies the state machine's process.
            machine.nonce = hello.nonce;
            machine.applied = applied;
            machine.timer_ms = hello.wake_at_log_time_ms;
            machine.takes_snapshots = !hello.snapshot_formats.is_empty();
            machine.versions = versions_of(hello);
            machine.title = title;
            // `ZERO`: its state is not ahead of this node's log.
            machine.beyond_log = Position::ZERO;
        });
        say!(
            info,
            "RESTORE",
            "{} {} has applied {applied} (epoch {:x})",
            hello.name,
            hello.version,
            connection.epoch
        );
        // An empty state has no entry that the other nodes have skipped.
        if applied == 0 {
            self.shared.alarm(CONTRADICTION_ALARM, None);
        }
        // Clear the alarm about the state machine, and tell the Raft core, unless the state machine's disk is still full.
        if !self.is_machine_disk_full {
            self.shared.alarm(ALARM, None);
            self.notify_driver().await;
        }
    }

    /// Stops giving entries to the state machine, for the reason in `over`, and raises an alarm with that reason. If only the state
    /// machine's disk is full (`NoRoom`), the connection stays open, so that it still answers queries. Otherwise the connection is
    /// closed.
    async fn close(&mut self, over: Over) {
        let sentence = match over {
            Over::NoRoom(reason) => {
                self.set_machine_disk_full(true);
                let sentence =
                    format!("the state machine applies nothing, and answers reads: {reason}");
                self.shared.alarm(ALARM, Some(sentence));
                // Tell the Raft core, so that a leader can transfer its leadership to a healthy node.
                return self.notify_driver().await;
            }
            // An "epoch" is one connection to the state machine.
            Over::Ended(reason) => format!("the state machine's epoch ended: {reason}"),
            Over::Unreachable(reason) => {
                let address = connection::address(&self.shared);
                format!("the state machine at {address} does not answer: {reason}")
            }
            Over::Unusable(reason) => format!("the state machine is not used: {reason}"),
        };
        self.disconnect(sentence).await;
    }

    /// Closes the connection to the state machine, stops the queries to it, and tells the Raft core. An alarm shows `sentence`, the
    /// reason, unless the daemon is stopping anyway.
    async fn disconnect(&mut self, sentence: String) {
        // These two flags (disk full; waiting for a comparison with other nodes) described the old connection.
        self.set_machine_disk_full(false);
        self.awaits_comparison = false;
        // The state machine's position if it is ahead of this node's log. Otherwise `ZERO`.
        let beyond_log = self.commits.beyond_log();
        self.shared.machine.send_modify(|machine| {
            machine.queries = None;
            machine.beyond_log = beyond_log;
        });
        // Its state may be the only copy of entries that the log has lost. If a disaster recovery waits for a dump of the state, begin
        // it before the connection is dropped.
        if beyond_log != Position::ZERO && self.connection.is_some() {
            self.write_wanted_state(beyond_log.index).await;
        }
        self.connection = None;
        if !*self.shared.stopping.borrow() {
            self.shared.alarm(ALARM, Some(sentence));
        }
        self.notify_driver().await;
    }

    fn set_machine_disk_full(&mut self, lacks_room: bool) {
        self.is_machine_disk_full = lacks_room;
        let machine = &self.shared.machine;
        machine.send_modify(|machine| machine.lacks_room = lacks_room);
    }

    /// The core is told at once that the state machine has connected or disconnected, or has another timer.
    async fn notify_driver(&self) {
        let _ = self.shared.inbox.send(Ask::MachineChanged).await;
    }

    // ---- batches ----

    /// Reads the committed entries of `batch`, sends them to the state machine, and handles the reply. Failures are reported to
    /// `self.commits`, which chooses the next step. If the state machine keeps failing at the same entry (a "poison" entry), an alarm
    /// names the entry, and says what to do.
    async fn execute(&mut self, batch: &Batch) {
        let Some(entries) = self.entries(batch).await else {
            // The entries cannot be read now. `commits` retries later, or ends the connection if the log no longer has them.
            return self.commits.unread(self.snapshots.now(), &self.snapshots);
        };
        let Some(connection) = &mut self.connection else {
            return;
        };
        let from = batch.from;
        // An operator has ordered to skip the first entry of this batch. That is only logged here.
        if batch.skips {
            say!(
                warn,
                "SKIP",
                "entry {from} is left out: the order of an operator"
            );
        }
        // `admit` checks the entries against the client sessions, so that retried commands do not run twice. It may end the batch
        // early, for example before an entry that needs the result of an earlier one. The rest goes back into the queue.
        let (to_send, postponed) = self.commits.admit(entries);
        self.shared.committed.put_back(postponed);
        let to_send: Vec<pb::Entry> = to_send.into_iter().map(to_wire).collect();
        let count = to_send.len();
        let metrics = &self.shared.metrics;
        metrics.digest_commits_batch.observe(count as f64);
        let last = to_send.last().map_or(0, |entry| entry.index);
        let last_time_ms = to_send.last().map_or(0, |entry| entry.log_time_ms);
        // Latency metrics: these entries have finished waiting for the state machine.
        metrics.stages.passed(Stage::Queue, last);
        say!(debug, "DIGESTCOMMITS", "{count} entries from {from}");
        // The state machine may forget its results up to the index `floor`, because a snapshot covers them.
        match connection.execute(to_send, batch.floor).await {
            Ok(reply) => self.applied(reply).await,
            Err(failure) => {
                self.commits.failed(&failure);
                if let Some(poison) = self.commits.poison().filter(|it| it.index == last) {
                    let timer_ms = self.shared.machine.borrow().timer_ms;
                    let is_timer_due = (1..=last_time_ms).contains(&timer_ms);
                    let sentence = poison_alarm(poison, &failure.reason, is_timer_due);
                    self.set_poison(Some(poison));
                    self.shared.alarm(POISON_ALARM, Some(sentence));
                }
            }
        }
    }

    /// Reads the committed entries `from..=to` of `batch` for the state machine. The result may be only the first part of them. They
    /// come from the in-memory queue if it has the entry `from`, and otherwise from the disk. Returns `None` if none can be read now.
    async fn entries(&self, batch: &Batch) -> Option<Vec<Entry>> {
        let &Batch {
            from,
            to,
            max_bytes,
            ..
        } = batch;
        let count = usize::try_from(to + 1 - from).unwrap_or(usize::MAX);
        if let Some(entries) = self.shared.committed.take(from, count, max_bytes) {
            return Some(entries);
        }
        // Read from the disk only up to where the queue begins. The next batch can then use the queue again.
        let first_in_memory = self.shared.committed.first().filter(|first| *first > from);
        let to = first_in_memory.map_or(to, |first| to.min(first - 1));
        let entries = self.disk.read(from, to, max_bytes).await;
        entries.ok().filter(|entries| !entries.is_empty())
    }

    /// Handles the state machine's reply to a batch of entries: records the results, answers the waiting clients, publishes the new
    /// applied index, and clears the alarms that no longer hold. The driver is the task that owns the Raft core.
    async fn applied(&mut self, reply: pb::ExecuteReply) {
        // Its disk was full. It has applied this batch, so there is room again.
        if self.is_machine_disk_full {
            self.set_machine_disk_full(false);
            self.shared.alarm(ALARM, None);
            self.notify_driver().await;
        }
        let outcomes = reply.outcomes.into_iter().map(from_wire);
        let timer_ms = reply.wake_at_log_time_ms;
        self.record(reply.applied_index, outcomes, reply.state_hash, timer_ms);
        let is_new_timer = self.shared.machine.borrow().timer_ms != timer_ms;
        self.publish(|machine| {
            machine.applied = reply.applied_index;
            machine.timer_ms = timer_ms;
        });
        // The state machine can ask to be called at a certain time. The core must know it, because the leader appends an entry then.
        if is_new_timer {
            self.notify_driver().await;
        }
        self.clear_poison_if_passed();
        // Raises an alarm if this node has applied an entry that the other nodes have skipped.
        self.warn_of_contradictions();
        // Too many client sessions are open, so a leader expires some.
        if self.commits.lacks_places() {
            self.end_sessions().await;
        }
    }

    async fn end_sessions(&mut self) {
        sessions::end_unused(&self.shared, &self.commits, &mut self.session_expiry).await;
    }

    /// Records the state machine's results (`outcomes`) for a batch that ends at the index `applied`, and then answers the waiting
    /// clients.
    ///
    /// The results go into the session table, for retried requests, and into `history`, which the nodes compare to detect diverging
    /// state machines. `state_hash` and `timer_ms` (when the state machine wants to be called next) are stored for the same
    /// comparison.
    fn record(
        &mut self,
        applied: Index,
        outcomes: impl Iterator<Item = Outcome>,
        state_hash: Option<u64>,
        timer_ms: u64,
    ) {
        let shared = &self.shared;
        // In quarantine, this state machine is suspected to differ from those of the other nodes.
        let may_be_wrong = shared.machine.borrow().quarantine.is_some();
        // Only for the latency metrics.
        shared.metrics.stages.passed(Stage::Execute, applied);
        let (now, mut answers) = (Instant::now(), Answers::default());
        let mut history = locked(&shared.history);
        let each_entry = |state: &ApplyState, position: Position, answer: Answer| {
            let Position { index, term } = position;
            let outcome = match &answer {
                Answer::Outcome(_, outcome) => Some(outcome),
                _ => None,
            };
            // `latest` stands for the entry itself, and `chain` is a running hash of all results.
            history.note(index, state.latest, outcome, state.table.chain());
            say!(trace, "APPLY", "{index} [TERM={term}]: {}", shown(&answer));
            // Clients get no outcome from a state that may be wrong (rule: deviating state).
            let is_hidden = outcome.is_some() && may_be_wrong;
            let answer = || if is_hidden { Answer::Unknown } else { answer };
            // This only collects the answers. `tell` sends them below.
            shared.waiters.wake(position, answer, &mut answers);
        };
        // Updates the session table, and calls `each_entry` for each entry of the batch.
        self.commits.applied(applied, outcomes, each_entry);
        match self.commits.must_record_again() {
            true => history.note_other_outcome(applied),
            false => history.note_state(applied, state_hash, timer_ms),
        }
        answers.tell(now);
    }

    /// The state machine had already applied an entry that the other nodes have skipped, so its state differs from
    /// theirs.
    fn warn_of_contradictions(&mut self) {
        for index in std::mem::take(&mut self.commits.apply_state.contradicted) {
            let sentence = format!(
                "entry {index} was skipped by an operator, and this node's state machine had applied \
                 it: its state differs from the others'. If it does not get that of another node by itself, start it with \
                 {EMPTY_STATE}"
            );
            self.shared.alarm(CONTRADICTION_ALARM, Some(sentence));
        }
    }

    /// Publishes what is recorded, and applies `change`.
    fn publish(&self, change: impl FnOnce(&mut MachineView)) {
        let apply_state = &self.commits.apply_state;
        self.shared.machine.send_modify(|machine| {
            machine.sessions = apply_state.table.len();
            machine.recorded = apply_state.recorded;
            machine.ran_up_to = self.commits.ran_up_to();
            machine.version = apply_state.version_at(apply_state.recorded + 1);
            change(machine);
        });
    }

    /// Ends the alarm about an entry at which the state machine kept failing, if that is now applied, skipped, or in a snapshot.
    fn clear_poison_if_passed(&self) {
        if self.shared.machine.borrow().poison.is_some() && self.commits.poison().is_none() {
            self.set_poison(None);
            self.shared.alarm(POISON_ALARM, None);
        }
    }

    fn set_poison(&self, poison: Option<FailingEntry>) {
        let machine = &self.shared.machine;
        machine.send_modify(|machine| machine.poison = poison);
    }

    // ---- snapshots ----

    /// Begins a snapshot as of the entry `applied`, the last one that the state machine has run. Collects the configuration from the
    /// core, and the session table, and asks the state machine for its state. Waits only for the first chunk of that.
    async fn begin_snapshot(&mut self, applied: Index) -> Result<Taken, String> {
        let log_time_ms = self.commits.apply_state.log_time_ms;
        let meta = move |raft: &Raft, _| raft.snapshot_meta(applied, log_time_ms);
        let meta = self.shared.read_core(meta).await;
        let meta = meta.ok_or("the daemon stops")?;
        let meta = meta.ok_or_else(|| format!("entry {applied} is not in the log"))?;
        let (format, first, rest) = request_snapshot(self.connection.as_mut()).await?;
        Ok(Taken {
            meta,
            format,
            sessions: self.commits.apply_state.table.encode(),
            first,
            rest,
        })
    }

    /// If a client or a recovery waits for the present state, committed or not, the state machine writes it
    /// down for them.
    async fn write_wanted_state(&mut self, applied: Index) {
        let Some(wanted) = self.snapshots.wants_state(applied) else {
            return;
        };
        match self.begin_state_dump().await {
            Ok(taken) => self.snapshots.write_state(taken, wanted),
            Err(reason) => wanted.refuse(reason),
        }
    }

    /// Asks the state machine for a dump of its current state, for a disaster recovery or for a client's backup without a majority.
    /// Returns as soon as the first chunk has arrived, which names the log position of the state. The caller reads the `rest`.
    async fn begin_state_dump(&mut self) -> Result<Taken, String> {
        let (format, first, rest) = request_snapshot(self.connection.as_mut()).await?;
        let position = Position {
            index: first.index,
            term: first.term,
        };
        // Get the snapshot's metadata (cluster id, configuration) from the Raft core. There are two `Option`s: the core may have
        // stopped, and it has no metadata for a state from before its log.
        let meta = move |raft: &Raft, _| raft.meta_of_state(position);
        let meta = self.shared.read_core(meta).await;
        let meta = meta.ok_or("the daemon stops")?;
        Ok(Taken {
            meta: meta.ok_or("this node has no log that reaches back to its state")?,
            format,
            // The dump is not used as this node's own snapshot, and a cluster that is created from it begins without client sessions.
            sessions: SessionTable::empty_as_of(position.index).encode(),
            first,
            rest,
        })
    }
}

/// The alarm about an entry at which the state machine keeps failing. `reason` is its last error.
fn poison_alarm(poison: FailingEntry, reason: &str, is_timer_due: bool) -> String {
    let index = poison.index;
    // The entry may have run on other nodes, or here just before a crash.
    let warning =
        "To skip an entry that an earlier program has run would lose an acknowledged write";
    let skip = format!("have the entry left out for good with `raft-client skip {index}`");
    let advice = match poison.why_not_skip {
        Some(why) => format!("Correct the program. The entry cannot be skipped: {why}"),
        None if is_timer_due => format!(
            "{warning}. Correct the program. A timer runs before this entry. If the program's log shows that the command fails, \
             and not the timer, you can also {skip}"
        ),
        None => format!("{warning}. Correct the program, or {skip}"),
    };
    format!(
        "the state machine fails at entry {index}, and nothing behind it is applied: {reason}. {advice}"
    )
}

/// Resolves when the connection has ended.
async fn ended(connection: &mut Option<Connection>) {
    match connection {
        Some(connection) => drop((&mut connection.ended).await),
        None => std::future::pending().await,
    }
}

/// Asks the state machine to send its state, in the first format that it offers. Returns that format, the first chunk, which names the
/// index, and the stream of the other chunks.
async fn request_snapshot(
    connection: Option<&mut Connection>,
) -> Result<(String, pb::SnapshotChunk, Streaming<pb::SnapshotChunk>), String> {
    let connection = connection.ok_or("the connection ended")?;
    let format = connection.hello.snapshot_formats.first().cloned();
    let format = format
        .ok_or("the state machine beside this node has no snapshots: its state cannot be saved")?;
    let request = pb::SnapshotRequest {
        epoch: connection.epoch,
        format: format.clone(),
    };
    let first_chunk = async {
        let mut rest = connection.client.snapshot(request).await?.into_inner();
        let first = rest.message().await?;
        Ok::<_, tonic::Status>((first, rest))
    };
    let first_chunk = tokio::time::timeout(SNAPSHOT_BEGIN_DEADLINE, first_chunk).await;
    let first_chunk = first_chunk.map_err(|_| "the state machine did not begin in time")?;
    let (first, rest) = first_chunk.map_err(|status| crate::net::status_line(&status))?;
    let first = first.ok_or("the state machine sent nothing")?;
    Ok((format, first, rest))
}

fn to_wire(sent: Sent) -> pb::Entry {
    let payload = match sent.command {
        Some(command) => pb::entry::Payload::Command(command),
        None => pb::entry::Payload::Empty(pb::Empty {}),
    };
    pb::Entry {
        index: sent.position.index,
        term: sent.position.term,
        log_time_ms: sent.log_time_ms,
        payload: Some(payload),
        version: sent.version,
        unix_time_ms: sent.unix_time_ms,
    }
}

/// What became of an entry, for the log. It never has what a client writes or reads.
fn shown(answer: &Answer) -> String {
    match answer {
        Answer::Outcome(_, outcome) => format!("{:?}, {} bytes", outcome.kind, outcome.data.len()),
        other => format!("{other:?}"),
    }
}

fn from_wire(outcome: pb::Outcome) -> Outcome {
    let kind = u8::try_from(outcome.kind).ok();
    let kind = kind.and_then(OutcomeKind::from_code);
    Outcome {
        // The state machine did not say the kind, so the outcome is unknown.
        kind: kind.unwrap_or(OutcomeKind::AlreadyApplied),
        data: outcome.data,
    }
}

/// The name and version of the program. They come from a program of somebody else, and are shown in alarms.
fn title_of(hello: &pb::HandshakeReply) -> String {
    let title = format!("{} {}", hello.name, hello.version);
    title.trim().chars().take(MAX_TITLE_CHARS).collect()
}

/// Converts the state machine's protobuf handshake reply into the plain struct that [`raft_node::commits`], the logic for applying
/// entries, works with.
fn hello_of(hello: &pb::HandshakeReply) -> Hello {
    // 0 means that the state machine has no limit.
    let limit = |value: u64| match value {
        0 => usize::MAX,
        value => usize::try_from(value).unwrap_or(usize::MAX),
    };
    Hello {
        applied: Position {
            index: hello.applied_index,
            term: hello.applied_term,
        },
        batch_entries: limit(hello.max_batch_entries.into()),
        batch_bytes: limit(hello.max_batch_bytes),
        formats: hello.snapshot_formats.clone(),
        // The range of versions of its own behaviour that the state machine can run.
        versions: versions_of(hello),
    }
}

/// The versions that the state machine can run. If it names none, it was written before there were versions, or has only
/// one.
fn versions_of(hello: &pb::HandshakeReply) -> Versions {
    Versions {
        lowest: hello.version_min.max(FIRST_VERSION),
        highest: hello.version_max.max(FIRST_VERSION),
    }
}
