//! One node with its disk, and everything that can happen to it. The result of a step depends only on the
//! node, so each step is computed once and then remembered.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use raft_core::message::RequestVoteReply;
use raft_core::{
    Boot, ClusterId, Configuration, Effect, Entry, Event, Index, Input, MemberHint, Message,
    NodeId, Options, Position, Proposal, Raft, RoleName, SnapshotMeta, Time,
};

use super::bounds::{Bounds, Start};
use super::disk::Disk;
use super::state::{Envelope, Step};
use crate::check::{is_forgotten, unbacked_promise};
use crate::courses::put;
use crate::run::panic_message;

/// The time that every clock shows between two steps.
const NOW: Time = Time(1_000_000_000_000);
/// A time that is never reached.
const NEVER: Duration = Duration::from_secs(365 * 24 * 3600);

/// A node: the memory of its process, and its disk. A process that crashes starts again at once. A node that
/// is down for a while needs no case of its own: it is the same as a node that gets no messages.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Node {
    pub id: NodeId,
    pub boot: Boot,
    pub raft: Box<Raft>,
    pub disk: Disk,
    /// The node has left for good. Its process ends, and would start with a new id (rule: removed for good).
    pub retired: bool,
}

/// The result of a step.
#[derive(Debug)]
pub(super) struct Outcome {
    pub node: Node,
    pub sent: Vec<(NodeId, Message)>,
    /// The answer to a read: the index whose state may be read, or `None` inside if the read fails.
    pub read: Option<Option<Index>>,
}

pub(super) fn node_id(number: usize) -> NodeId {
    NodeId(number as u128 + 1)
}

/// The number of the node, beginning with 0.
pub(super) fn number(id: NodeId) -> usize {
    usize::try_from(id.0).map_or(usize::MAX, |id| id.wrapping_sub(1))
}

/// The options of the Raft cores in the model checker, which tries every order of events. Timers that only prevent needless
/// elections or membership changes are set to zero, because safety must not depend on them.
fn options() -> Options {
    Options {
        // A node normally refuses candidates for this long after it has heard a leader (rule: leader still heard). Here it never
        // does.
        elect_timeout_min: Duration::ZERO,
        voters: 3, // The number of voters that the leader aims for.
        min_voters: 1,
        // Unreachable nodes are never replaced or removed.
        dead_server_timeout: NEVER,
        remove_server_timeout: NEVER,
        // Promote a learner, and remove a node that asks to leave, without waiting.
        server_stabilization_time: Duration::ZERO,
        leave_gathering_time: Duration::ZERO,
        // Limits the membership changes that the leader begins by itself.
        automatic_changes_per_hour: 1,
        // Every batch has one entry, so that a crash or a message may separate any two of them.
        max_batch_entries: 1,
        ..Options::default()
    }
}

/// The snapshot with which all nodes begin in the model checker. It covers entry 1 of term 1, and holds the first configuration.
/// `bounds.start` says whether all nodes are voters, or only the first one, with the others as learners.
fn beginning(bounds: &Bounds) -> SnapshotMeta {
    let ids = (0..bounds.nodes).map(node_id);
    let (voters, learners) = match bounds.start {
        Start::AllVote => (ids.collect(), Default::default()),
        Start::OneVotes => ids.partition(|id| *id == node_id(0)),
    };
    SnapshotMeta {
        position: Position { index: 1, term: 1 },
        cluster_id: ClusterId(1),
        log_time_ms: 0,
        configuration_index: 1,
        configuration: Arc::new(Configuration {
            voters,
            learners,
            grown: true, // Without this mark, a new cluster refuses entries of clients until a second node has joined.
            ..Configuration::default()
        }),
    }
}

impl Node {
    pub fn first(bounds: &Bounds) -> Vec<Node> {
        let disk = Disk::new(Arc::new(beginning(bounds)));
        let node = |number| Node {
            id: node_id(number),
            boot: 1,
            raft: start(node_id(number), 1, &disk),
            disk: disk.clone(),
            retired: false,
        };
        (0..bounds.nodes).map(node).collect()
    }

    /// One step of the model checker: applies `step` to a copy of this node, and returns the copy with the messages that it
    /// sends. `delivered` is the message that arrives, if the step is a delivery. `bounds` can switch off details (pre-votes,
    /// heartbeats, slow disks), so that there are fewer states to search.
    ///
    /// # Errors
    /// The rule that this step breaks, if the node alone can show it.
    pub fn after(
        &self,
        step: Step,
        delivered: Option<&Envelope>,
        bounds: &Bounds,
    ) -> Result<Outcome, String> {
        let mut outcome = Outcome {
            node: self.clone(),
            sent: Vec::new(),
            read: None,
        };
        if let Step::Crash { parts } = step {
            // The node restarts at once. Only the first `parts` parts of its pending writes have reached the disk.
            let node = &mut outcome.node;
            node.disk.crash(parts.into());
            // `boot` counts restarts, which only matters to reads (rule: confirmed reads). In a search without reads it stays the
            // same, so that there are fewer states.
            node.boot += Boot::from(bounds.budget.reads > 0);
            node.raft = start(node.id, node.boot, &node.disk);
        } else {
            let (now, input) = outcome.node.input(step, delivered);
            outcome.step(now, input)?;
            if step == Step::Timeout && !bounds.pre_votes {
                outcome.grant_pre_votes()?; // Pre-votes are left out: they count as granted.
            }
        }
        // Without slow disks, all pending writes complete within this step.
        if bounds.disks_at_once {
            while let Some(report) = outcome.node.disk.persist(usize::MAX) {
                outcome.step(NOW, Input::Persisted(report))?;
            }
        }
        // Drop the kinds of message that are switched off.
        outcome.sent.retain(|(_, message)| match message {
            Message::RequestVote(request) => bounds.pre_votes || !request.pre_vote,
            Message::RequestVoteReply(reply) => bounds.pre_votes || !reply.pre_vote,
            Message::Heartbeat(_) | Message::HeartbeatReply(_) => bounds.heartbeats,
            _ => true,
        });
        let node = &mut outcome.node;
        // Term, vote and commit index must not have gone back.
        promises_are_kept(self, node, step)?;
        node.normalise(); // Resets clocks and counters, so that there are fewer different states.
        Ok(outcome)
    }

    /// Normalises clocks and counters, so that nodes which differ only in those are the same state of the model checker. The core
    /// renumbers its writes, so the pending writes must follow. A `generation` counts log truncations: the current one becomes 1,
    /// and all earlier ones 0.
    fn normalise(&mut self) {
        let renamed = self.raft.canonicalise(NOW);
        for write in &mut self.disk.queue {
            write.sequence -= renamed.sequences;
            write.generation = u64::from(write.generation == renamed.generation);
        }
    }

    /// Turns a step of the model checker into an input for this node's Raft core, and the time at which the core gets it.
    /// `delivered` is the message that arrives, if the step is a delivery. Between steps every clock is reset to `NOW`. A step
    /// that stands for a timer is a `Tick` at a time at which that timer has expired. Request ids are constants, so that they do
    /// not make states differ.
    fn input(&mut self, step: Step, delivered: Option<&Envelope>) -> (Time, Input) {
        let max_timeout = options().elect_timeout_max;
        if let Some(envelope) = delivered {
            let (from, message) = (node_id(envelope.from), envelope.message.clone());
            return (NOW, Input::Message { from, message });
        }
        let input = match step {
            // Between steps, the election timer is set to expire by this time: one microsecond before the longest timeout.
            Step::Timeout => return (NOW + (max_timeout - Duration::from_micros(1)), Input::Tick),
            Step::Heartbeat => return (NOW + options().heartbeat_interval, Input::Tick),
            // A leader has heard no answer for a whole election timeout.
            Step::Silence => return (NOW + max_timeout, Input::Tick),
            // The simulated disk completes all pending writes, or the oldest one, and reports that to the core.
            Step::Persist { all } => match self.disk.persist(if all { usize::MAX } else { 1 }) {
                Some(report) => Input::Persisted(report),
                None => Input::Tick,
            },
            Step::Put => Input::PutEntries(vec![Proposal {
                request: 1,
                // The command is the last byte of the node's id, so entries of different leaders differ.
                payload: put(self.id.0.to_be_bytes()[15..].to_vec()),
            }]),
            Step::Leave { leaver } => Input::Leave {
                request: 2,
                node: node_id(leaver.into()),
            },
            Step::Transfer => Input::Transfer { to: None }, // The leader chooses its successor.
            Step::Read => Input::ReadIndex {
                request: 3,
                deadline: Time::NEVER,
            },
            // Not reached: the callers handle the other steps.
            _ => Input::Tick,
        };
        (NOW, input)
    }
}

fn start(id: NodeId, boot: Boot, disk: &Disk) -> Box<Raft> {
    let mut raft = Raft::new(id, boot, options(), disk.recover(), NOW, 0);
    let hints = disk.snapshot.configuration.members();
    let hints = hints.into_iter().map(|node| MemberHint {
        node,
        joinable: true,
    });
    raft.step(NOW, Input::Members(hints.collect()));
    raft.canonicalise(NOW);
    Box::new(raft)
}

impl Outcome {
    fn step(&mut self, now: Time, input: Input) -> Result<(), String> {
        let raft = &mut self.node.raft;
        let step = catch_unwind(AssertUnwindSafe(|| raft.step(now, input)));
        let effects =
            step.map_err(|panic| format!("the core panics: {}", panic_message(&*panic)))?;
        self.carry_out(effects)
    }

    /// For a run of the model checker that does not simulate pre-votes. This node has just begun its pre-vote. Feeds it a made-up
    /// granted pre-vote from one voter after another, until it has a majority and begins the real election.
    fn grant_pre_votes(&mut self) -> Result<(), String> {
        let id = self.node.id;
        let voters = self.node.raft.configuration().1.all_voters();
        for from in voters.into_iter().filter(|voter| *voter != id) {
            let raft = &self.node.raft;
            if raft.role() == RoleName::PreCandidate {
                let message = Message::RequestVoteReply(RequestVoteReply {
                    term: raft.term(),
                    pre_vote: true,
                    granted: true,
                    request_term: raft.term() + 1, // A pre-vote asks about the next term.
                    hears_leader: false,
                });
                self.step(NOW, Input::Message { from, message })?;
            }
        }
        Ok(())
    }

    /// Carries out the effects of one step of a Raft core in the model checker: queues its disk writes, collects its messages,
    /// and records the answer to a read, or that the node has left the cluster permanently (`retired`). Returns an error if the
    /// core breaks a rule.
    fn carry_out(&mut self, effects: Vec<Effect>) -> Result<(), String> {
        let node = &mut self.node;
        for effect in effects {
            match effect {
                Effect::Persist(write) => node.disk.queue.push_back(write),
                Effect::Send { to, message } => {
                    let (hard_state, last) = (&node.disk.hard_state, node.disk.last());
                    // The term, the vote or the entries that a message claims must be on the disk before it is sent.
                    if let Some(what) = unbacked_promise(hard_state, last, to, &message) {
                        return Err(format!("{what} leaves before it is durable"));
                    }
                    self.sent.push((to, message));
                }
                // An entry must be on this node's disk before it is applied (rule: durable before applied).
                Effect::Committed { index } if index > node.disk.last().index => {
                    return Err(format!(
                        "{index} goes to the state machine and is not durable"
                    ));
                }
                Effect::ReadReady { index, .. } => self.read = Some(Some(index)),
                Effect::ReadFailed { .. } => self.read = Some(None), // It was answered, with a failure.
                Effect::Retired => node.retired = true,
                // The core has rejected a message as impossible. All nodes here are correct, so that is a bug. The one exception
                // (`is_late`) is a rejection of entries that arrives after a later acknowledgement.
                Effect::Event(Event::Nonsense { peer, what }) if !is_late(what) => {
                    return Err(format!(
                        "{} takes node {}'s word for nonsense: {what}",
                        node.id.0, peer.0
                    ));
                }
                _ => {}
            }
        }
        Ok(())
    }
}

/// A refusal that arrives after a later acknowledgement looks as if the sender's disk had lost entries. That
/// is allowed.
fn is_late(what: &str) -> bool {
    what.starts_with("it denies an entry that it acknowledged")
}

/// Compares one node `before` and `after` a step of the exhaustive search. Its disk must not lose its term or
/// change its vote within a term (§5.2), and the term in memory must not be behind that on the disk. Unless the
/// step is a crash, the term and the commit index in memory must not fall either.
fn promises_are_kept(before: &Node, after: &Node, step: Step) -> Result<(), String> {
    let (old, new) = (&before.disk.hard_state, &after.disk.hard_state);
    // The stored term has fallen, or the stored vote has changed within a term.
    if is_forgotten(old, new) {
        return Err(format!("the disk held {old:?}, and holds {new:?}"));
    }
    if after.raft.term() < new.current_term {
        return Err("the term is behind the disk's".to_owned());
    }
    if matches!(step, Step::Crash { .. }) {
        return Ok(());
    }
    if after.raft.term() < before.raft.term() {
        return Err("the term falls".to_owned());
    }
    if after.raft.commit_index() < before.raft.commit_index() {
        return Err("the commit index falls".to_owned());
    }
    Ok(())
}

/// The log in the memory of the process, after the snapshot.
pub(super) fn log(node: &Node) -> Vec<Entry> {
    let (raft, base) = (&node.raft, node.disk.snapshot.position.index);
    let log = raft.entries(base + 1, raft.last().index, usize::MAX);
    log.unwrap_or_default()
}
