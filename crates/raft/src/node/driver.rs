//! The one loop that owns the consensus core.
//!
//! [`Entries`] holds the core and makes the node's decisions around it. It is a value, which the simulator runs, too.
//! The driver gives it a clock, a disk and streams. In each round the driver takes all inputs that wait, hands them to
//! [`Entries`], and carries out the actions that come back. The driver never waits for a peer, the disk or the state
//! machine: its orders go into bounded queues, and the results come back as inputs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use raft_core::message::AppendOutcome;
use raft_core::{
    Effect, Index, Input, Message, NodeId, Persisted, Position, Raft, Refusal, RoleName, Time,
    Versions,
};
use raft_disk::KEEP_FILES;
use raft_disk::ended;
use raft_node::entries::{Action, Caller, Callers, Entries, Surroundings};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};
use tokio::time::Instant;

use crate::limits::{DISSOLVE_DELAY, INBOX_BATCH, MAX_DISCOVERED, MAX_WAITING_READS};
use crate::locked;
use crate::node::disk::Disk;
use crate::node::events;
use crate::node::links::Links;
use crate::node::{news, probes};
use crate::say;
use crate::shared::inbox::Ask;
use crate::shared::stages::Stage;
use crate::shared::timeline::Step;
use crate::shared::waiters::{Answer, TimedAnswer};
use crate::shared::{DaemonState, Ending};

/// Name of the alarm while a snapshot cannot be fetched. As soon as entries are committed again, this node needs none.
pub const FETCH_ALARM: &str = "snapshot-pull";

/// What the driver needs to begin.
pub struct Parts {
    /// The core's clock counts from here.
    pub started: Instant,
    pub shared: Arc<DaemonState>,
    /// The other end of [`DaemonState::inbox`].
    pub inbox: mpsc::Receiver<Ask>,
    pub disk: Disk,
    /// The disk's reports. Each of them covers all earlier ones.
    pub durable: watch::Receiver<Persisted>,
    /// Begins to fetch a snapshot from the leader, and does not wait for it.
    pub fetch_snapshot: Box<dyn Fn(NodeId, Position) + Send>,
}

impl Parts {
    /// That moment, on the core's clock.
    fn time(&self, moment: Instant) -> Time {
        let micros = moment.saturating_duration_since(self.started).as_micros();
        Time(u64::try_from(micros).unwrap_or(u64::MAX))
    }
}

/// The channel to a task that waits for an answer.
struct Reply<T>(oneshot::Sender<T>);

impl<T> Reply<T> {
    fn send(self, answer: T) {
        let _ = self.0.send(answer);
    }
}

impl<T> Caller for Reply<T> {
    fn gave_up(&self, _: Time) -> bool {
        self.0.is_closed()
    }
}

/// A request that waits for what becomes of its entry.
struct Request {
    arrived: Instant,
    reply: oneshot::Sender<TimedAnswer>,
}

impl Caller for Request {
    fn gave_up(&self, _: Time) -> bool {
        self.reply.is_closed()
    }
}

/// All reads of one round. They share a confirmation, which begins after the last of them has come (rule: confirmed
/// reads).
#[derive(Default)]
struct Readers {
    /// Each with its place among all that wait. Who gives up keeps it until the others are answered.
    replies: Vec<(Reply<Result<Index, Refusal>>, OwnedSemaphorePermit)>,
    /// Nobody waits longer.
    deadline: Time,
}

impl Readers {
    fn add(
        &mut self,
        permits: &Arc<Semaphore>,
        deadline: Time,
        reply: Reply<Result<Index, Refusal>>,
    ) {
        let Ok(permit) = permits.clone().try_acquire_owned() else {
            return reply.send(Err(Refusal::Overloaded));
        };
        self.deadline = self.deadline.max(deadline);
        self.replies.push((reply, permit));
    }
}

impl Caller for Readers {
    fn gave_up(&self, now: Time) -> bool {
        self.replies.iter().all(|(reply, _)| reply.gave_up(now))
    }
}

struct Channels;

impl Callers for Channels {
    type Put = Request;
    type Read = Readers;
    type Leave = Reply<(bool, String)>;
    type Stop = Reply<String>;
}

impl Surroundings for Parts {
    fn recorded(&self) -> Index {
        self.shared.machine.borrow().recorded
    }

    fn sessions(&self) -> usize {
        self.shared.machine.borrow().sessions
    }

    fn served(&self) -> Option<Index> {
        self.shared.machine.borrow().served()
    }

    fn timer_ms(&self) -> Option<u64> {
        Some(self.shared.machine.borrow().timer_ms).filter(|timer| *timer != 0)
    }

    fn token_end_ms(&self, after_ms: u64) -> Option<u64> {
        let agreement = self.shared.agreement.borrow();
        let ends = agreement.tokens.iter().map(|token| token.ends_ms);
        ends.filter(|ends_ms| *ends_ms > after_ms).min()
    }

    fn versions(&self) -> Versions {
        self.shared.machine.borrow().versions
    }

    fn unix_ms(&self) -> u64 {
        wire::unix_ms()
    }

    fn log_full(&self) -> bool {
        let largest = self.shared.config.max_entry_bytes as u64;
        !self.disk.space.may_grow(largest)
    }

    fn admit(&self, bytes: u64) -> Result<(), String> {
        self.disk.space.admit(bytes)
    }
}

pub struct Driver {
    raft: Entries<Channels>,
    parts: Parts,
    links: Links,
    /// Whether this node belongs to a cluster, or is writing that down.
    is_bound_to_cluster: bool,
    /// The orders to skip entries, as they were last published.
    published_skips: BTreeMap<Index, Index>,
    /// Who refuses this node, as an alarm says (rule: word of one peer).
    refused_by: Vec<NodeId>,
    readers: Readers,
    /// For [`MAX_WAITING_READS`] readers.
    read_permits: Arc<Semaphore>,
    /// Entries of clients that the log has just taken: when the first of them arrived, and the index of the last.
    batch_timing: Option<(Instant, Index)>,
}

impl Driver {
    /// Creates the driver: the event loop that owns the Raft core (`raft`, just loaded from the disk) and does its I/O. `parts` has
    /// the disk, the request queue and the shared state. The core's first actions are carried out and its state is published here, so
    /// that other tasks see it before [`Driver::run`] begins.
    pub fn new(raft: Raft, parts: Parts) -> Driver {
        let max_batch_bytes = parts.shared.config.max_batch_bytes;
        let now = parts.time(Instant::now());
        let mut driver = Driver {
            // `Entries` wraps the core, and collects the entries of clients into batches.
            raft: Entries::new(raft, max_batch_bytes, now),
            links: Links::new(parts.shared.clone()),
            // Whether the identity file already names this node's cluster.
            is_bound_to_cluster: parts.shared.cluster_id().is_some(),
            // The entries that an operator has ordered to skip.
            published_skips: BTreeMap::new(),
            // The peers that reject this node's id.
            refused_by: Vec::new(),
            readers: Readers::default(),
            read_permits: Arc::new(Semaphore::new(MAX_WAITING_READS)),
            batch_timing: None,
            parts,
        };
        driver.carry_out_all();
        driver.publish();
        driver
    }

    /// This node takes no part in its cluster. To be called before [`Driver::run`].
    pub fn stand_aside(&mut self) {
        self.step(Input::StandAside(true));
    }

    /// The event loop that owns the Raft core. Waits until the disk reports a durable write, other tasks send requests, or the core's
    /// timer fires. Then handles everything that is pending in one [`Driver::round`]. Returns when the daemon ends.
    pub async fn run(mut self) {
        let mut ending = self.parts.shared.ending.subscribe();
        let mut requests = Vec::with_capacity(INBOX_BATCH);
        let timer = tokio::time::sleep_until(self.wake_at());
        tokio::pin!(timer);
        loop {
            let deadline = self.wake_at();
            if timer.deadline() != deadline {
                timer.as_mut().reset(deadline);
            }
            tokio::select! {
                biased;
                _ = ending.wait_for(Option::is_some) => return,
                // `round` below reads the new report.
                changed = self.parts.durable.changed() => {
                    if changed.is_err() {
                        return; // The disk's thread has ended, and has said why.
                    }
                }
                count = self.parts.inbox.recv_many(&mut requests, INBOX_BATCH) => {
                    // 0 means that the channel is closed.
                    if count == 0 {
                        return;
                    }
                }
                () = &mut timer => self.step(Input::Tick),
            }
            // Let other ready tasks queue their requests first. Otherwise the first of many entries that have arrived together would
            // become a batch of its own.
            tokio::task::yield_now().await;
            // `Some`: a request has told the daemon to stop. Tell the peers, so that they do not suspect a crash, and then confirm.
            if let Some(done) = self.round(&mut requests) {
                self.links.goodbye().await;
                let _ = done.send(());
                return;
            }
        }
    }

    /// One iteration of the event loop: gives the Raft core the disk's latest report and the pending requests, carries out the
    /// resulting actions, and publishes the core's state. `requests` has the requests that were already received. All client entries
    /// of a round become one batch, and all its reads share one ReadIndex.
    ///
    /// If a request tells the daemon to stop, returns its reply channel. The caller answers it after closing the streams to the peers.
    fn round(&mut self, requests: &mut Vec<Ask>) -> Option<oneshot::Sender<()>> {
        // Add the requests that have arrived since, up to the limit of a round.
        while requests.len() < INBOX_BATCH
            && let Ok(ask) = self.parts.inbox.try_recv()
        {
            requests.push(ask);
        }
        let (now, report) = (self.now(), *self.parts.durable.borrow_and_update());
        self.raft.step(now, Input::Persisted(report));
        // Latency metrics: the entries up to the durable index have finished their fsync.
        let stages = &self.parts.shared.metrics.stages;
        stages.passed(Stage::Sync, self.raft.durable_index());
        // If a health report is due, gives it to the core, so that the heartbeat replies of this round report it.
        self.raft.begin_round(now, &self.parts);
        self.carry_out_all();
        let mut stop_reply = None;
        for ask in requests.drain(..) {
            stop_reply = self.handle(ask).or(stop_reply);
        }
        // `handle` has collected the reads of this round. Start one ReadIndex for all of them.
        if !self.readers.replies.is_empty() {
            let readers = std::mem::take(&mut self.readers);
            self.raft.read(self.now(), readers.deadline, readers);
        }
        // Appends the collected client entries as one batch, unless they should wait, for example for a busy disk.
        self.raft.end_round(self.now(), &self.parts);
        self.carry_out_all();
        self.publish();
        // Drops the entries that were cached in encoded form for the peers.
        self.links.end_round();
        stop_reply
    }

    /// Hands one input to the core, and carries out what comes back.
    fn step(&mut self, input: Input) {
        self.raft.step(self.now(), input);
        self.carry_out_all();
    }

    fn carry_out_all(&mut self) {
        self.publish_before_effects();
        while let Some(action) = self.raft.next_action() {
            self.carry_out(action);
        }
    }

    /// Passes one request of another task to the Raft core, and carries out the resulting actions. Entries and reads of clients are
    /// only collected here: [`Driver::round`] submits them together at its end. Returns `Some` only for `Ask::Stop`: the channel on
    /// which the caller confirms the stop.
    fn handle(&mut self, ask: Ask) -> Option<oneshot::Sender<()>> {
        let now = self.now();
        match ask {
            // A client's entry joins the batch of this round.
            Ask::Put {
                payload,
                arrived,
                reply,
            } => {
                self.raft.put(payload, Request { arrived, reply });
                return None;
            }
            Ask::Stop { done } => return Some(done),
            // Entries carry a date. An operator asks to reset that date, so that it matches the clocks of most voters.
            Ask::SetDate { reply } => {
                let arrived = Instant::now();
                self.raft.set_date(now, Request { arrived, reply });
            }
            // Replaces the cluster's security settings, if their version is still `after`.
            Ask::Agree {
                after,
                content,
                reply,
            } => {
                let _ = reply.send(self.raft.agree(now, after, content));
            }
            Ask::Input(input) => self.raft.step(now, input),
            // Like `Input`, but the sender waits. `self.step` is `self.raft.step` plus `carry_out_all`, so `done` follows the actions.
            Ask::Tell { input, done } => {
                self.step(input);
                let _ = done.send(());
            }
            Ask::Message {
                from,
                message,
                permit,
            } => {
                events::log_received(&self.parts.shared, from, &message);
                // For the story of an entry: when this leader heard that a follower has it.
                if let Message::AppendEntriesReply(reply) = &message
                    && let AppendOutcome::Durable { index } = reply.outcome
                {
                    let timeline = &self.parts.shared.metrics.stages.timeline;
                    timeline.mark(Step::SyncedBy(from), index);
                }
                self.raft.step(now, Input::Message { from, message });
                // The permit limits the bytes of peer messages that wait in the queue.
                drop(permit);
            }
            // A stream to a peer has opened or closed.
            Ask::Link(report) => {
                if let Some(input) = self.links.report(report) {
                    self.raft.step(now, input);
                }
            }
            // A client's read joins the reads of this round. It is refused if no permit is free.
            Ask::ReadIndex { deadline, reply } => {
                let deadline = self.parts.time(deadline);
                self.readers.add(&self.read_permits, deadline, Reply(reply));
                return None;
            }
            // The state machine has connected, disconnected, or changed the time at which it wants to be called. Read its status
            // again.
            Ask::MachineChanged => self.raft.look_at_machine(now, &self.parts),
            // The id `node` is to be removed from the cluster for good. With `stay_out`, the node does not rejoin under a new id.
            Ask::Leave {
                node,
                stay_out,
                reply,
            } => self.raft.leave(now, node, stay_out, Reply(reply)),
            // `node` announces a temporary stop, and can wait for `grace`.
            Ask::NodeStops {
                node,
                boot,
                grace,
                reply,
            } => self.raft.stop(now, node, boot, grace, Reply(reply)),
            // Runs a closure that reads the core's state.
            Ask::ReadCore(read) => read(&self.raft, now),
        }
        self.carry_out_all();
        None
    }

    /// Carries out one action of [`Entries`], the wrapper around the Raft core that handles client requests. Most actions answer a
    /// task that waits. `metrics.stages` measures how long each batch takes from stage to stage, and has no other effect.
    fn carry_out(&mut self, action: Action<Channels>) {
        let (metrics, waiters) = (&self.parts.shared.metrics, &self.parts.shared.waiters);
        match action {
            // Disk writes, messages to peers, and the like.
            Action::Core(effect) => self.carry_out_effect(effect),
            // A client's entry was appended. The request now waits until the entry is applied.
            Action::Wait {
                position,
                in_session,
                caller,
            } => {
                metrics.entries_accepted.inc();
                // For the metrics: the arrival time of the batch's first entry, and the index of its last one.
                let first = self.batch_timing.map_or(caller.arrived, |(first, _)| first);
                self.batch_timing = Some((first, position.index));
                waiters.wait(position, in_session, caller.reply);
            }
            // The entry was not appended, or its outcome is unknown.
            Action::Answer(caller, answer) => {
                if matches!(answer, Answer::Refused(_) | Answer::LogFull(_)) {
                    metrics.entries_refused.inc();
                }
                if let Answer::Refused(reason) = &answer {
                    say!(debug, "PUTENTRY-X", "refused: {reason}");
                }
                let _ = caller.reply.send((answer, Instant::now()));
            }
            // A batch of `entries` client entries is complete.
            Action::Digested(entries) => {
                metrics.digest_entries_batch.observe(entries as f64);
                // `batch_timing` is `None` if all of them were refused.
                if let Some((arrived, last)) = self.batch_timing.take() {
                    metrics.stages.appended(last, arrived);
                }
                say!(
                    debug,
                    "DIGESTENTRIES",
                    "{entries} entries, up to {:?}",
                    self.raft.last()
                );
            }
            Action::Committed { entries, index } => {
                // These entries are committed and durable here, so both stages have ended.
                metrics.stages.passed(Stage::Sync, index);
                metrics.stages.passed(Stage::Majority, index);
                // Queue the entries for the state machine.
                self.parts.shared.committed.hand_out(entries, index);
                // Entries arrive again, so clear the alarm about a failed download of a snapshot.
                self.parts.shared.alarm(FETCH_ALARM, None);
            }
            // This node is no longer the leader. Requests that have a client session can be retried safely, so those that wait for an
            // entry after `keep_up_to` (default: the last applied index) are told "outcome unknown" now.
            Action::SteppedDown(keep_up_to) => {
                metrics.stages.forget();
                waiters.stepped_down(keep_up_to.unwrap_or(self.parts.recorded()));
            }
            // The result of a ReadIndex, for all reads that share it.
            Action::Read(readers, index) => {
                for (reply, _permit) in readers.replies {
                    reply.send(index.clone());
                }
            }
            // The leader has decided whether a node is removed for good.
            Action::LeaveDecided {
                caller,
                removed,
                sentence,
            } => {
                say!(info, "SELF", "leave: {sentence}");
                if let Some(caller) = caller {
                    caller.send((removed, sentence));
                }
            }
            // A node that has announced its stop may stop now.
            Action::StopDecided { caller, sentence } => {
                say!(info, "SELF", "stop: {sentence}");
                if let Some(caller) = caller {
                    caller.send(sentence);
                }
            }
            Action::Knock => self.check_own_membership(),
            Action::OpenStreams(nodes) => self.links.open_small_streams(&nodes),
        }
    }

    /// Checks whether this node is still a member, by opening a stream to each member: a peer refuses the stream of a removed node. If
    /// some peer has already rejected this node's id, also asks the voters that it named and other known nodes, because one peer alone
    /// may be wrong.
    fn check_own_membership(&mut self) {
        let mut asked = self.raft.configuration().1.members();
        if !self.refused_by.is_empty() {
            let known = self.parts.shared.addresses.nodes();
            asked.extend(self.raft.named_by_refusals().take(MAX_DISCOVERED));
            asked.extend(known.into_iter().take(MAX_DISCOVERED));
        }
        self.links.open_small_streams(&asked);
    }

    /// Carries out one effect of the Raft core: a write, a message, a read from the disk, a question to a peer, or the end of the
    /// daemon. This never waits: slow work runs in other tasks, and its result comes back to the core as an input.
    fn carry_out_effect(&mut self, effect: Effect) {
        match effect {
            Effect::Persist(write) => self.parts.disk.submit(write),
            Effect::Send { to, message } => self.links.send(to, message),
            // A peer needs entries that are no longer in memory.
            Effect::Fetch {
                peer,
                from,
                to,
                max_bytes,
            } => {
                let shared = self.parts.shared.clone();
                let read = self.parts.disk.read(from, to, max_bytes);
                wire::task::spawn(async move {
                    // If nothing could be read, the core asks again.
                    let entries = read.await.unwrap_or_default();
                    let fetched = Input::Fetched {
                        peer,
                        from,
                        entries,
                    };
                    shared.send_to_core(fetched).await;
                });
            }
            Effect::PullSnapshot { from, position } => (self.parts.fetch_snapshot)(from, position),
            // Only logged. The task that applies entries finds the snapshot by itself when it needs it.
            Effect::SnapshotInstalled { snapshot } => say!(
                info,
                "SNAPSHOT",
                "the log goes on behind the snapshot as of {}",
                snapshot.position.index
            ),
            // Ask `peer` whether it is still the leader of `term`.
            Effect::Probe { peer, boot, term } => {
                probes::probe(self.parts.shared.clone(), peer, boot, term)
            }
            // The core suspects that the peer's disk has lost acknowledged data. Ask the peer what its disk holds.
            Effect::Challenge { peer, number } => {
                probes::challenge(self.parts.shared.clone(), peer, number)
            }
            // The peer has lost data: refuse its streams from now on.
            Effect::RolledBack { peer } => self.parts.shared.note_rolled_back(peer),
            // The peer has all its data after all: accept its streams again.
            Effect::TrustedAgain { peer } => self.parts.shared.trust_again(peer),
            // Enough peers (`by`) have rejected this node's id, so the daemon ends. `stay_out`: an operator removed the node.
            // Otherwise it joins with a new id after its restart.
            Effect::Disowned { by, stay_out } => {
                let (id, by) = (self.parts.shared.id, self.names(&by));
                self.parts.shared.end(match stay_out {
                    true => Ending::TakenOut(format!(
                        "a person took node {id} out of the cluster, according to {by}"
                    )),
                    false => Ending::Retired(format!(
                        "node {id} has left the cluster for good, or its disk has lost data, according to {by}"
                    )),
                });
            }
            // This node's own log says that it is no longer a member.
            Effect::Retired => self.retire(),
            Effect::Event(event) => {
                events::log(&self.parts.shared, &event);
                news::report_event(&self.parts.shared, &event);
            }
            // These never arrive here: `Entries`, the wrapper around the core, turns them into actions for `carry_out`.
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

    /// Ends the daemon, because the log says that this node is no longer a member. There are three cases: an operator has removed it
    /// (`expelled`), it has left for good, or its whole cluster has dissolved. A cluster without client entries dissolves to join
    /// another cluster that it has found (rule: when a cluster may dissolve). After `Ending::Retired` the node restarts with a new id.
    fn retire(&self) {
        let shared = self.parts.shared.clone();
        let id = shared.id;
        if self.raft.configuration().1.expelled.contains(&id) {
            let sentence = format!("a person took node {id} out of the cluster");
            return shared.end(Ending::TakenOut(sentence));
        }
        // Without a record of a dissolution, only this node has left.
        let Some(dissolution) = self.raft.ended() else {
            let sentence = format!("this node's id {id} has left the cluster for good");
            return shared.end(Ending::Retired(sentence));
        };
        let cluster = dissolution.cluster;
        say!(warn, "SELF", "cluster {cluster} has given way to another");
        // Keep the record in memory and on the disk, to tell nodes that are down now and ask later.
        locked(&shared.others.ended).push(dissolution);
        wire::task::spawn(async move {
            let data = shared.config.data_dir.clone();
            let saved = wire::task::spawn_blocking(move || ended::keep(&data, dissolution)).await;
            if let Ok(Err(error)) = saved {
                tracing::warn!(
                    "nodes that are switched off now will not learn from this one that the cluster has ended: {error}"
                );
            }
            // Keep running for a moment: if this node is the leader, the others must still learn of the dissolution from it.
            tokio::time::sleep(DISSOLVE_DELAY).await;
            let sentence =
                format!("its cluster {cluster} held no entry of a client, and gave way to another");
            shared.end(Ending::Retired(sentence));
        });
    }

    /// Copies two parts of the Raft core's state to `shared.core`, where other tasks read them. This runs before the core's actions
    /// are carried out, because those actions depend on them.
    ///
    /// The first is what is durable on the disk: messages to peers report it, and an outdated value would look like data loss (rule:
    /// rolled-back disk). The second is which entries an operator has ordered to skip: the state machine must not get those (rule:
    /// skipped entry).
    fn publish_before_effects(&mut self) {
        let skips = self.raft.skips();
        let new_skips = (*skips != self.published_skips).then(|| {
            self.published_skips.clone_from(skips);
            // A skip command is itself a log entry. The core maps the command's index to the skipped index, and readers need the
            // inverse map. In `collect` the last value wins, so `rev` keeps the first of several commands for one entry.
            let command_by_skipped_index = skips
                .iter()
                .rev()
                .map(|(command, skipped)| (*skipped, *command));
            Arc::new(command_by_skipped_index.collect())
        });
        self.parts.shared.core.send_if_modified(|core| {
            core.durable = self.raft.durable_index();
            // `claim` is the durable term and last index, as reported to peers. The core gives none while a new term or a snapshot is
            // being written. Then the previous value is still true.
            core.claim = self.raft.durable_claim().unwrap_or(core.claim);
            if let Some(skips) = new_skips {
                core.skips = skips;
            }
            false // Nobody needs to be woken for this.
        });
    }

    /// Copies the state of the Raft core into the `watch` channel `shared.core`, where the other tasks read it. They are woken only if
    /// the role, the term, the leader or the committed configuration has changed.
    fn publish_view(&self) {
        let raft = &self.raft;
        let log_bytes = self.parts.disk.space.log_bytes();
        let (latest_index, latest) = raft.configuration();
        let (_, committed) = raft.committed_configuration();
        // On a leader: the nodes that have not yet acknowledged the newest security settings.
        let uninformed = raft.uninformed();
        // Each configuration carries the cluster's security settings (the "agreement"). Apply those of a new one.
        if !Arc::ptr_eq(&latest, &self.parts.shared.core.borrow().latest) {
            self.parts.shared.adopt_agreement(&latest.agreement);
            self.parts.shared.disconnect_taken_out(&latest);
            for node in latest.removed.iter().filter(|it| latest.has_left(**it)) {
                self.parts.shared.clear_alarms_about(*node);
            }
            // Only the leader that has made a change reports it: a node that starts or catches up would take old ones for new.
            if raft.role() == RoleName::Leader && self.parts.shared.leads() {
                news::report_members(&self.parts.shared, &latest);
            }
        }
        self.parts.shared.core.send_if_modified(|core| {
            let (old_role, old_term, old_leader) = (core.role, core.term, core.leader);
            (core.role, core.term, core.leader) = (raft.role(), raft.term(), raft.leader());
            if (old_term, old_leader) != (core.term, core.leader) {
                core.led_since = Instant::now();
            }
            // Whether this node has known any leader since its start.
            core.was_led |= core.leader.is_some();
            core.commit = raft.commit_index();
            // `base` is the last entry that compaction has removed.
            core.first = raft.base().index + 1;
            core.last = raft.last().index;
            core.snapshot = raft.snapshot().map_or(0, |it| it.position.index);
            // The index of the first client entry or security settings in the log; 0: none. Compacted entries count as such.
            core.client_entry = raft.client_entry().unwrap_or(0);
            core.log_bytes = log_bytes;
            core.log_format = raft.log_format();
            core.log_cluster = raft.cluster_id();
            // Whether this cluster is ending so that its nodes can join another one.
            core.is_dissolving = raft.is_dissolving();
            if *core.uninformed != uninformed {
                core.uninformed = Arc::new(uninformed);
            }
            (core.configuration_index, core.latest) = (latest_index, latest);
            let old_committed = std::mem::replace(&mut core.committed, committed);
            // Whether to wake the readers.
            old_committed != core.committed
                || (old_role, old_term, old_leader) != (core.role, core.term, core.leader)
        });
    }

    /// Runs at the end of each iteration of the event loop. Publishes the state of the Raft core to the other tasks, and updates what
    /// depends on that state: the streams to the peers, two files on the disk, and an alarm.
    fn publish(&mut self) {
        self.publish_view();
        // Normally several voters must confirm that this node's id is rejected. `trusts_one` is a temporary mode, for example after an
        // upgrade, in which the leader alone is believed. `accepted` has the end of that mode saved, so that the next start does not
        // enter it again. Repeated calls do nothing.
        if !self.raft.trusts_one() {
            self.parts.shared.receipts.accepted();
        }
        // A leader keeps a stream open to every member. `Some`: that set may have changed.
        if let Some(members) = self.raft.kept_open() {
            self.links.keep(members);
        }
        if self.raft.role() == RoleName::Leader {
            // The send queues of these peers overflowed, and have room again. `Connected` makes the core resend the dropped entries.
            for peer in self.links.recovered() {
                self.step(Input::Connected { peer });
            }
        }
        // Entry 1 creates the cluster. Once it is durable, write the cluster id into the identity file.
        if !self.is_bound_to_cluster && self.raft.durable_index() >= 1 {
            self.bind();
        }
        // The peers that reject this node's id. Update the alarm if they have changed, unless the daemon is ending anyway.
        let refused_by: Vec<_> = self.raft.refused_by().collect();
        if refused_by != self.refused_by && !self.is_about_to_end() {
            self.refused_by = refused_by;
            self.alarm_if_refused();
        }
    }

    /// Whether the daemon is ending, or will end when its leader says that the removal of this node is committed.
    fn is_about_to_end(&self) -> bool {
        let shared = &self.parts.shared;
        let is_removed = self.raft.configuration().1.removed.contains(&shared.id);
        shared.ending.borrow().is_some() || (is_removed && self.raft.leader().is_some())
    }

    /// Raises an alarm while other nodes refuse this one, and too few of them to be sure that they are right (rule: word
    /// of one peer).
    fn alarm_if_refused(&self) {
        let shared = &self.parts.shared;
        let sentence = (!self.refused_by.is_empty()).then(|| {
            format!(
                "{} will not work with this node: it was taken out of the cluster, its disk has lost data, or they are \
                 wrong. It keeps its id until most of the voters say so. If it was taken out, and the voters that it knew are gone for good, \
                 stop it, delete its data directory {} and start it: it joins as a new node. {KEEP_FILES}",
                self.names(&self.refused_by),
                shared.config.data_dir.display()
            )
        });
        shared.alarm("refused", sentence);
    }

    fn names(&self, nodes: &[NodeId]) -> String {
        let names = nodes.iter().map(|node| self.parts.shared.name_of(*node));
        names.collect::<Vec<_>>().join(" and ")
    }

    /// Ties this node to its cluster for good. Called when the first log entry, which creates the cluster, is durable (rule: bound to
    /// a cluster). A background task writes the cluster id into the identity file, and then announces it to the other tasks. If the
    /// write fails, the daemon ends.
    fn bind(&mut self) {
        let Some(cluster_id) = self.raft.cluster_id() else {
            return;
        };
        // Set before the write has finished, so that this is not called a second time.
        self.is_bound_to_cluster = true;
        let shared = self.parts.shared.clone();
        let written = self.parts.disk.bind(cluster_id);
        wire::task::spawn(async move {
            match written.await {
                Ok(()) => {
                    say!(info, "SELF", "this node belongs to cluster {cluster_id}");
                    shared.cluster.send_replace(Some(cluster_id));
                }
                Err(sentence) => shared.end(Ending::Failed(sentence)),
            }
        });
    }

    fn now(&self) -> Time {
        self.parts.time(Instant::now())
    }

    fn wake_at(&self) -> Instant {
        // Tokio's timers do not reach much farther.
        let farthest = self.now() + Duration::from_secs(3600);
        let at = self.raft.wake_at(&self.parts).min(farthest);
        self.parts.started + Duration::from_micros(at.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readers_that_have_gone_count_until_their_group_is_answered() {
        let permits = Arc::new(Semaphore::new(1));
        let (mut first, mut second) = (Readers::default(), Readers::default());
        first.add(&permits, Time(1), Reply(oneshot::channel().0));
        let (reply, mut answer) = oneshot::channel();
        second.add(&permits, Time(1), Reply(reply));
        assert_eq!(answer.try_recv(), Ok(Err(Refusal::Overloaded)));
        drop(first);
        second.add(&permits, Time(1), Reply(oneshot::channel().0));
        assert_eq!(second.replies.len(), 1);
    }
}
