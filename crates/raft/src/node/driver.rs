//! The one loop that owns the consensus core.
//!
//! [`Entries`] holds the core and makes the node's decisions around it. It is a value, which the simulator runs, too.
//! The driver gives it a clock, a disk and streams. In each round the driver takes all inputs that wait, hands them to
//! [`Entries`], and carries out the actions that come back. The driver never waits for a peer, the disk or the state
//! machine: its orders go into bounded queues, and the results come back as inputs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use raft_core::{
    Effect, Index, Input, NodeId, Persisted, Position, Raft, Refusal, RoleName, Time, Versions,
};
use raft_disk::ended;
use raft_node::entries::{Action, Caller, Callers, Entries, Surroundings};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};
use tokio::time::Instant;

use crate::limits::{DISSOLVE_DELAY, INBOX_BATCH, MAX_DISCOVERED, MAX_WAITING_READS};
use crate::locked;
use crate::node::disk::Disk;
use crate::node::events;
use crate::node::links::Links;
use crate::node::probes;
use crate::say;
use crate::shared::inbox::Ask;
use crate::shared::stages::Stage;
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
    bound: bool,
    /// The orders to skip entries, as they were last published.
    skips: BTreeMap<Index, Index>,
    /// Who refuses this node, as an alarm says (rule: word of one peer).
    refused_by: Vec<NodeId>,
    readers: Readers,
    /// For [`MAX_WAITING_READS`] readers.
    read_permits: Arc<Semaphore>,
    /// Entries of clients that the log has just taken: when the first of them arrived, and the index of the last.
    batch: Option<(Instant, Index)>,
}

impl Driver {
    /// Makes the driver around `raft`, the core as it was read from the disk. Carries out what the core has decided at its start, and
    /// publishes its state, so that other tasks see it before [`Driver::run`] begins.
    pub fn new(raft: Raft, parts: Parts) -> Driver {
        let usual_bytes = parts.shared.config.max_batch_bytes;
        let now = parts.time(Instant::now());
        let mut driver = Driver {
            raft: Entries::new(raft, usual_bytes, now),
            links: Links::new(parts.shared.clone()),
            bound: parts.shared.cluster_id().is_some(),
            skips: BTreeMap::new(),
            refused_by: Vec::new(),
            readers: Readers::default(),
            read_permits: Arc::new(Semaphore::new(MAX_WAITING_READS)),
            batch: None,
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

    /// The main loop of the daemon. Waits for a report of the disk, for requests of other tasks, or for the core's timer, and then handles
    /// all that waits in one [`Driver::round`]. Returns when the daemon ends.
    pub async fn run(mut self) {
        let mut ending = self.parts.shared.ending.subscribe();
        let mut waiting = Vec::with_capacity(INBOX_BATCH);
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
                changed = self.parts.durable.changed() => {
                    if changed.is_err() {
                        return; // The disk's thread has ended, and has said why.
                    }
                }
                count = self.parts.inbox.recv_many(&mut waiting, INBOX_BATCH) => {
                    if count == 0 {
                        return;
                    }
                }
                () = &mut timer => self.step(Input::Tick),
            }
            // Other tasks that are ready send their inputs first. Otherwise the first of many entries that have
            // arrived together would become a batch of its own.
            tokio::task::yield_now().await;
            if let Some(done) = self.round(&mut waiting) {
                self.links.goodbye().await;
                let _ = done.send(());
                return;
            }
        }
    }

    /// One round of the main loop: gives the core the disk's latest report and all requests that wait, carries out what it decides, and
    /// publishes its state. The clients' entries of a round become one batch, and its reads share one ReadIndex.
    ///
    /// If a request orders the daemon to stop, returns its channel, which must be answered after the goodbye to the peers.
    fn round(&mut self, waiting: &mut Vec<Ask>) -> Option<oneshot::Sender<()>> {
        while waiting.len() < INBOX_BATCH
            && let Ok(ask) = self.parts.inbox.try_recv()
        {
            waiting.push(ask);
        }
        let (now, report) = (self.now(), *self.parts.durable.borrow_and_update());
        self.raft.step(now, Input::Persisted(report));
        let stages = &self.parts.shared.metrics.stages;
        stages.passed(Stage::Sync, self.raft.durable_index());
        self.raft.begin_round(now, &self.parts);
        self.carry_out_all();
        let mut stop = None;
        for ask in waiting.drain(..) {
            stop = self.handle(ask).or(stop);
        }
        if !self.readers.replies.is_empty() {
            let readers = std::mem::take(&mut self.readers);
            self.raft.read(self.now(), readers.deadline, readers);
        }
        self.raft.end_round(self.now(), &self.parts);
        self.carry_out_all();
        self.publish();
        self.links.end_round();
        stop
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

    /// Passes one request of another task to the core, and carries out what the core decides. Entries and reads of clients are only
    /// collected here: [`Driver::round`] hands them over together at its end. The order to stop is not carried out: its channel is
    /// returned.
    fn handle(&mut self, ask: Ask) -> Option<oneshot::Sender<()>> {
        let now = self.now();
        match ask {
            // Waits for the end of the round.
            Ask::Put {
                payload,
                arrived,
                reply,
            } => {
                self.raft.put(payload, Request { arrived, reply });
                return None;
            }
            Ask::Stop { done } => return Some(done),
            Ask::SetDate { reply } => {
                let arrived = Instant::now();
                self.raft.set_date(now, Request { arrived, reply });
            }
            Ask::Agree {
                after,
                content,
                reply,
            } => {
                let _ = reply.send(self.raft.agree(now, after, content));
            }
            Ask::Input(input) => self.raft.step(now, input),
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
                self.raft.step(now, Input::Message { from, message });
                drop(permit);
            }
            Ask::Link(report) => {
                if let Some(input) = self.links.report(now, report) {
                    self.raft.step(now, input);
                }
            }
            Ask::ReadIndex { deadline, reply } => {
                let deadline = self.parts.time(deadline);
                self.readers.add(&self.read_permits, deadline, Reply(reply));
                return None;
            }
            Ask::MachineChanged => self.raft.look_at_machine(now, &self.parts),
            Ask::Leave {
                node,
                stay_out,
                reply,
            } => self.raft.leave(now, node, stay_out, Reply(reply)),
            Ask::NodeStops {
                node,
                boot,
                grace,
                reply,
            } => self.raft.stop(now, node, boot, grace, Reply(reply)),
            Ask::ReadCore(look) => look(&self.raft, now),
        }
        self.carry_out_all();
        None
    }

    /// Carries out one action that [`Entries`], the layer around the core, has decided. Most actions answer a task that waits. Effects of
    /// the core itself go to [`Driver::carry_out_effect`].
    fn carry_out(&mut self, action: Action<Channels>) {
        let (metrics, waiters) = (&self.parts.shared.metrics, &self.parts.shared.waiters);
        match action {
            Action::Core(effect) => self.carry_out_effect(effect),
            // The log has taken a client's entry. The request now waits until that is applied.
            Action::Wait {
                position,
                in_session,
                caller,
            } => {
                metrics.entries_accepted.inc();
                let first = self.batch.map_or(caller.arrived, |(first, _)| first);
                self.batch = Some((first, position.index));
                waiters.wait(position, in_session, caller.reply);
            }
            Action::Answer(caller, answer) => {
                if let Answer::Refused(reason) = &answer {
                    metrics.entries_refused.inc();
                    say!(debug, "PUTENTRY-X", "refused: {reason}");
                }
                let _ = caller.reply.send((answer, Instant::now()));
            }
            // So many entries of clients were handed to the core as one batch.
            Action::Digested(entries) => {
                metrics.digest_entries_batch.observe(entries as f64);
                // If all of them were refused, there is none.
                if let Some((arrived, last)) = self.batch.take() {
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
                // The others may be a majority before the leader's own disk has the entries.
                metrics.stages.passed(Stage::Sync, index);
                metrics.stages.passed(Stage::Majority, index);
                self.parts.shared.committed.hand_out(entries, index);
                self.parts.shared.alarm(FETCH_ALARM, None);
            }
            // Requests that wait for an entry behind this index may never get its outcome here.
            Action::SteppedDown(answered) => {
                metrics.stages.forget();
                waiters.stepped_down(answered.unwrap_or(self.parts.recorded()));
            }
            Action::Read(readers, index) => {
                for (reply, _permit) in readers.replies {
                    reply.send(index.clone());
                }
            }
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
            Action::StopDecided { caller, sentence } => {
                say!(info, "SELF", "stop: {sentence}");
                if let Some(caller) = caller {
                    caller.send(sentence);
                }
            }
            // Opens streams to other nodes, to learn whether they still accept this one. If some refuse it, more are asked.
            Action::Knock => {
                let mut asked = self.raft.configuration().1.members();
                if !self.refused_by.is_empty() {
                    let known = self.parts.shared.addresses.nodes();
                    asked.extend(self.raft.named_by_refusals().take(MAX_DISCOVERED));
                    asked.extend(known.into_iter().take(MAX_DISCOVERED));
                }
                self.links.knock(&asked);
            }
        }
    }

    /// Carries out one effect of the Raft core: a write, a message, a read from the disk, a question to a peer, or the end of the daemon.
    /// None of them is waited for: disk, peers and snapshots have their own tasks, and their results come back as inputs.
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
                tokio::spawn(async move {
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
            // digest_commits finds the snapshot when it needs entries that are no longer in the log.
            Effect::SnapshotInstalled { snapshot } => say!(
                info,
                "SNAPSHOT",
                "the log goes on behind the snapshot as of {}",
                snapshot.position.index
            ),
            // Does that peer still lead?
            Effect::Probe { peer, boot, term } => {
                probes::probe(self.parts.shared.clone(), peer, boot, term)
            }
            // The peer's disk may have lost data. The next two effects are the core's findings.
            Effect::Challenge { peer, number } => {
                probes::challenge(self.parts.shared.clone(), peer, number)
            }
            Effect::RolledBack { peer } => self.parts.shared.note_rolled_back(peer),
            Effect::TrustedAgain { peer } => self.parts.shared.trust_again(peer),
            // Enough other nodes say that this one may not go on under its id.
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
            Effect::Retired => self.retire(),
            Effect::Event(event) => events::log(&self.parts.shared, &event),
            // [`Entries`] turns these effects into actions of their own.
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

    /// Ends the daemon, because the log says that this node is no member any more. There are three cases: a person took it out, it has
    /// left for good, or its whole cluster has dissolved in favour of another one.
    ///
    /// In the last case the node writes that down, for nodes that are switched off now and ask later. And it runs on for a moment, so that
    /// the others can learn of the end from their leader (rule: when a cluster may dissolve).
    fn retire(&self) {
        let shared = self.parts.shared.clone();
        let id = shared.id;
        if self.raft.configuration().1.expelled.contains(&id) {
            let sentence = format!("a person took node {id} out of the cluster");
            return shared.end(Ending::TakenOut(sentence));
        }
        let Some(ended) = self.raft.ended() else {
            let sentence = format!("this node's id {id} has left the cluster for good");
            return shared.end(Ending::Retired(sentence));
        };
        let cluster = ended.cluster;
        say!(warn, "SELF", "cluster {cluster} has given way to another");
        locked(&shared.others.ended).push(ended);
        tokio::spawn(async move {
            let data = shared.config.data_dir.clone();
            let kept = tokio::task::spawn_blocking(move || ended::keep(&data, ended)).await;
            if let Ok(Err(error)) = kept {
                tracing::warn!(
                    "nodes that are switched off now will not learn from this one that the cluster has ended: {error}"
                );
            }
            tokio::time::sleep(DISSOLVE_DELAY).await;
            let sentence =
                format!("its cluster {cluster} held no entry of a client, and gave way to another");
            shared.end(Ending::Retired(sentence));
        });
    }

    /// Publishes the two things that other tasks must know before the effects of a step are carried out:
    ///
    /// - How far the disk is. A message to a peer must not say that the disk holds less than an earlier one said (rule: rolled-back disk).
    /// - Which entries an operator has ordered to skip. The state machine must not get them (rule: skipped entry).
    fn publish_before_effects(&mut self) {
        let skips = self.raft.skips();
        let new_skips = (*skips != self.skips).then(|| {
            self.skips.clone_from(skips);
            // The core maps the index of each order to the skipped entry, and this maps the other way. Backwards, so that the first
            // of several orders for the same entry counts.
            let by_entry = skips
                .iter()
                .rev()
                .map(|(order, skipped)| (*skipped, *order));
            Arc::new(by_entry.collect())
        });
        self.parts.shared.core.send_if_modified(|core| {
            core.durable = self.raft.durable_index();
            // While a new term is being written, there is no new claim, and the last one stays true.
            core.claim = self.raft.durable_claim().unwrap_or(core.claim);
            if let Some(skips) = new_skips {
                core.skips = skips;
            }
            false // Nobody needs to be woken for this.
        });
    }

    /// Copies the state of the core to where the other tasks read it. They are woken only if role, term, leader or the committed
    /// configuration has changed.
    fn publish_view(&self) {
        let raft = &self.raft;
        let log_bytes = self.parts.disk.space.log_bytes();
        let (index, latest) = raft.configuration();
        let (_, committed) = raft.committed_configuration();
        let uninformed = raft.uninformed();
        if !Arc::ptr_eq(&latest, &self.parts.shared.core.borrow().latest) {
            self.parts.shared.adopt_agreement(&latest.agreement);
        }
        self.parts.shared.core.send_if_modified(|core| {
            let before = (core.role, core.term, core.leader);
            (core.role, core.term, core.leader) = (raft.role(), raft.term(), raft.leader());
            if (before.1, before.2) != (core.term, core.leader) {
                core.led_since = Instant::now();
            }
            core.was_led |= core.leader.is_some();
            core.commit = raft.commit_index();
            core.first = raft.base().index + 1;
            core.last = raft.last().index;
            core.snapshot = raft.snapshot().map_or(0, |it| it.position.index);
            core.client_entry = raft.client_entry().unwrap_or(0);
            core.log_bytes = log_bytes;
            core.log_format = raft.log_format();
            core.log_cluster = raft.cluster_id();
            core.is_dissolving = raft.is_dissolving();
            if *core.uninformed != uninformed {
                core.uninformed = Arc::new(uninformed);
            }
            (core.configuration_index, core.latest) = (index, latest);
            let old = std::mem::replace(&mut core.committed, committed);
            old != core.committed || before != (core.role, core.term, core.leader)
        });
    }

    /// Ends a round: publishes the state of the core, and brings in line with it what lies outside the core. That is the streams to
    /// other nodes, the file that names this node's cluster, and an alarm.
    fn publish(&mut self) {
        self.publish_view();
        // After its first start with receipts, a node believes a single leader, until one has accepted it for a while.
        if !self.raft.trusts_one() {
            self.parts.shared.receipts.accepted();
        }
        if let Some(members) = self.raft.kept_open() {
            self.links.keep(members);
        }
        if self.raft.role() == RoleName::Leader {
            // Entries for these peers were dropped from a full queue. As after a new connection, the core sends them again.
            for peer in self.links.recovered() {
                self.step(Input::Connected { peer });
            }
        }
        // Entry 1 founds the cluster.
        if !self.bound && self.raft.durable_index() >= 1 {
            self.bind();
        }
        let refused_by: Vec<_> = self.raft.refused_by().collect();
        if refused_by != self.refused_by && self.parts.shared.ending.borrow().is_none() {
            self.refused_by = refused_by;
            self.alarm_if_refused();
        }
    }

    /// Raises an alarm while other nodes refuse this one, and too few of them to be sure that they are right (rule: word
    /// of one peer).
    fn alarm_if_refused(&self) {
        let shared = &self.parts.shared;
        let sentence = (!self.refused_by.is_empty()).then(|| {
            format!(
                "{} will not work with this node: it was taken out of the cluster, its disk has lost data, or they are \
                 wrong. It keeps its id until most of the voters say so. If it was taken out, and the voters that it knew are gone for good, \
                 stop it, delete its data directory {} and start it: it joins as a new node",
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

    /// The entry that founds the cluster is on this node's disk, so the node belongs to that cluster from now on (rule: bound to a
    /// cluster). A task writes that into the identity file, and then publishes it. If the write fails, the daemon ends.
    fn bind(&mut self) {
        let Some(cluster_id) = self.raft.cluster_id() else {
            return;
        };
        self.bound = true;
        let shared = self.parts.shared.clone();
        let written = self.parts.disk.bind(cluster_id);
        tokio::spawn(async move {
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
