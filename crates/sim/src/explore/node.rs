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

/// The options of the Raft cores in the exhaustive search. Timers that only prevent needless elections or changes
/// are set to zero, because safety must not depend on them. Voters are never removed for their silence.
fn options() -> Options {
    Options {
        // Nodes refuse candidates while they hear a leader only to avoid needless elections (rule: leader
        // still heard). Here no node ever refuses for that reason.
        elect_timeout_min: Duration::ZERO,
        voters: 3,
        min_voters: 1,
        dead_server_timeout: NEVER,
        remove_server_timeout: NEVER,
        server_stabilization_time: Duration::ZERO,
        leave_gathering_time: Duration::ZERO,
        automatic_changes_per_hour: 1,
        // Every batch has one entry, so that a crash or a message may separate any two of them.
        max_batch_entries: 1,
        ..Options::default()
    }
}

/// The snapshot with which the logs of all nodes begin in the exhaustive search. It stands for entry 1 of term 1,
/// and holds the first configuration: all nodes vote, or only the first, as `bounds` says.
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
            grown: true, // The cluster has more than its founder, so it takes entries of clients.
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

    /// One step of the exhaustive search: lets `step` happen to a copy of this node, and returns the copy with
    /// the messages that it sends. `delivered` is the message that arrives, if the step is a delivery. `bounds`
    /// switches off details that this search leaves out, so that there are fewer states.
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
            let node = &mut outcome.node;
            node.disk.crash(parts.into());
            // The boot number only matters to reads (rule: confirmed reads). In all other explorations it
            // stays the same, so that there are fewer states.
            node.boot += Boot::from(bounds.budget.reads > 0);
            node.raft = start(node.id, node.boot, &node.disk);
        } else {
            let (now, input) = outcome.node.input(step, delivered);
            outcome.step(now, input)?;
            if step == Step::Timeout && !bounds.pre_votes {
                outcome.grant_pre_votes()?; // Pre-votes are left out: they count as granted.
            }
        }
        if bounds.disks_at_once {
            while let Some(report) = outcome.node.disk.persist(usize::MAX) {
                outcome.step(NOW, Input::Persisted(report))?;
            }
        }
        outcome.sent.retain(|(_, message)| match message {
            Message::RequestVote(request) => bounds.pre_votes || !request.pre_vote,
            Message::RequestVoteReply(reply) => bounds.pre_votes || !reply.pre_vote,
            Message::Heartbeat(_) | Message::HeartbeatReply(_) => bounds.heartbeats,
            _ => true,
        });
        let node = &mut outcome.node;
        promises_are_kept(self, node, step)?;
        // Nodes that differ only in clocks and counters shall be equal. The core resets its counters of writes, so
        // the waiting writes get the matching numbers: generation 1 is the present one, and 0 any earlier one.
        let renamed = node.raft.canonicalise(NOW);
        for write in &mut node.disk.queue {
            write.sequence -= renamed.sequences;
            write.generation = u64::from(write.generation == renamed.generation);
        }
        Ok(outcome)
    }

    /// Turns a step of the exhaustive search into the input for this node's Raft core, and the time on its clock
    /// at that moment. Between steps every clock shows `NOW`; a step that stands for a timer moves it forward by
    /// just enough. A `Persist` step also completes the writes on the model of the disk. Request ids are fixed
    /// numbers, so that equal states stay equal.
    fn input(&mut self, step: Step, delivered: Option<&Envelope>) -> (Time, Input) {
        let max_timeout = options().elect_timeout_max;
        if let Some(envelope) = delivered {
            let (from, message) = (node_id(envelope.from), envelope.message.clone());
            return (NOW, Input::Message { from, message });
        }
        let input = match step {
            // Just below the longest election timeout: the timer of any follower has ended.
            Step::Timeout => return (NOW + (max_timeout - Duration::from_micros(1)), Input::Tick),
            Step::Heartbeat => return (NOW + options().heartbeat_interval, Input::Tick),
            // A leader has heard no answer for a whole election timeout.
            Step::Silence => return (NOW + max_timeout, Input::Tick),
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
            Step::Transfer => Input::Transfer { to: None },
            Step::Read => Input::ReadIndex {
                request: 3,
                deadline: Time::NEVER,
            },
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

    /// For a search that leaves pre-votes out: gives this node a granted pre-vote from one other voter after the
    /// other, until it is no pre-candidate any more and has begun the real election.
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
                    request_term: raft.term() + 1,
                    hears_leader: false,
                });
                self.step(NOW, Input::Message { from, message })?;
            }
        }
        Ok(())
    }

    /// Carries out the effects of a step of the Raft core in the exhaustive search: queues its writes, collects
    /// its messages, and notes the answer to a read, or that the node has left for good ("retired"). Returns an
    /// error if a message promises what is not on the disk yet, if an entry is handed to the state machine before
    /// it is on the disk, or if the core rejects a message as impossible ("nonsense").
    fn carry_out(&mut self, effects: Vec<Effect>) -> Result<(), String> {
        let node = &mut self.node;
        for effect in effects {
            match effect {
                Effect::Persist(write) => node.disk.queue.push_back(write),
                Effect::Send { to, message } => {
                    let (hard_state, last) = (&node.disk.hard_state, node.disk.last());
                    if let Some(what) = unbacked_promise(hard_state, last, to, &message) {
                        return Err(format!("{what} leaves before it is durable"));
                    }
                    self.sent.push((to, message));
                }
                // Rule: durable before applied.
                Effect::Committed { index } if index > node.disk.last().index => {
                    return Err(format!(
                        "{index} goes to the state machine and is not durable"
                    ));
                }
                Effect::ReadReady { index, .. } => self.read = Some(Some(index)),
                Effect::ReadFailed { .. } => self.read = Some(None), // It was answered, with a failure.
                Effect::Retired => node.retired = true,
                // There are only correct nodes here, so no message may look like nonsense.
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
