//! A state of the cluster as a few numbers, and the steps from one state to the next.

use raft_core::Message;

use super::bounds::{EventBudget, MAX_IN_FLIGHT, MAX_NODES};

/// The number that stands for "no message".
pub(super) const NONE: u32 = u32::MAX;

/// In the list of new messages, `WRITE` minus the number of a node stands for a new write of that node.
pub(super) const WRITE: u32 = u32::MAX - 1;

/// The node whose write this number stands for in the list of new messages. `None` if it is a message.
pub(super) fn writer(number: u32) -> Option<usize> {
    Some(WRITE.checked_sub(number)? as usize).filter(|node| *node < MAX_NODES)
}

/// How many messages and writes may be new at the same time.
pub(super) const MAX_FRESH: usize = 16;

/// A message between two nodes.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Envelope {
    pub from: usize,
    pub to: usize,
    pub message: Message,
}

/// The state of the whole cluster. Nodes, messages and the history are given by their numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct ClusterState {
    pub nodes: [u32; MAX_NODES],
    /// The messages and writes of the last steps, in order. What happens to the first one is decided before
    /// anything else happens.
    pub fresh: [u32; MAX_FRESH],
    /// The messages that are delayed, sorted.
    pub delayed: [u32; MAX_IN_FLIGHT],
    pub history: u32,
    /// How often each kind of event may still happen.
    pub budget_left: EventBudget,
}

/// What can happen next.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Step {
    /// A message arrives. With `again` it stays on its way, and will arrive once more.
    Deliver { message: u32, again: bool },
    /// A message is lost.
    Lose { message: u32 },
    /// A message is delayed.
    Delay { message: u32 },
    /// The oldest waiting write reaches the disk, or all do.
    Persist { all: bool },
    /// A write is delayed.
    Hold,
    /// The election timer ends.
    Timeout,
    /// A heartbeat is due.
    Heartbeat,
    /// A leader has heard no answer for too long.
    Silence,
    /// The node crashes and starts again. So many parts of its waiting writes have reached the disk.
    Crash { parts: u8 },
    /// A client writes an entry.
    Put,
    /// The leader is asked to remove the node with this number.
    Leave { leaver: u8 },
    /// The leader is asked to hand over.
    Transfer,
    /// A client asks for a linearizable read.
    Read,
}

impl Step {
    /// The name under which steps of this kind are counted in the report of the exhaustive search.
    pub fn name(self) -> &'static str {
        match self {
            Step::Deliver { again: false, .. } => "deliver",
            Step::Deliver { again: true, .. } => "duplicate",
            Step::Lose { .. } => "lose",
            Step::Delay { .. } => "delay",
            Step::Hold => "hold", // A disk write is delayed.
            Step::Persist { .. } => "persist",
            Step::Timeout => "timeout",
            Step::Heartbeat => "heartbeat",
            Step::Silence => "silence", // A leader hears from no follower for an election timeout.
            Step::Crash { .. } => "crash",
            Step::Put => "put",
            Step::Leave { .. } => "leave",
            Step::Transfer => "transfer",
            Step::Read => "read",
        }
    }

    /// This message arrives, once.
    pub fn deliver(message: u32) -> Step {
        let again = false;
        Step::Deliver { message, again }
    }

    /// Takes this step from the `budget`, if it is of a kind that may happen only a limited number of times.
    pub fn spend(self, budget: &mut EventBudget) {
        match self {
            Step::Deliver { again: true, .. } => budget.duplicates -= 1,
            Step::Crash { .. } => budget.crashes -= 1,
            Step::Timeout => budget.campaigns -= 1,
            Step::Silence => budget.silences -= 1,
            Step::Put => budget.entries -= 1,
            Step::Leave { .. } => budget.leaves -= 1,
            Step::Transfer => budget.transfers -= 1,
            Step::Read => budget.reads -= 1,
            _ => {}
        }
    }
}

/// The numbers in the list, without the places that are empty.
pub(super) fn listed(numbers: &[u32]) -> impl Iterator<Item = u32> + '_ {
    numbers.iter().copied().take_while(|one| *one != NONE)
}

pub(super) fn fixed<const N: usize>(numbers: &[u32]) -> [u32; N] {
    let mut places = [NONE; N];
    for (place, one) in places.iter_mut().zip(numbers) {
        *place = *one;
    }
    places
}
