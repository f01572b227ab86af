//! What a member remembers of the exchanges that it has begun and not yet ended. The modules `join`, `watch` and
//! `duplicate_id` carry them out.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use crate::identity::{Incarnation, NodeId};
use crate::options::JOIN_PAUSE_MIN;

/// This member asks to be let in.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Joining {
    /// When the next round of JOIN is due, and about how long the pause after it is.
    pub next_at: Duration,
    pub pause: Duration,
}

impl Joining {
    pub fn begin(now: Duration) -> Self {
        Self {
            next_at: now,
            pause: JOIN_PAUSE_MIN,
        }
    }
}

/// This member leaves, or has left.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Leaving {
    /// The members that get a LEAVE.
    pub targets: Vec<NodeId>,
    pub acknowledged: BTreeSet<NodeId>,
    pub began: Duration,
    /// When the next round of LEAVE is due, and when this member stops waiting for answers.
    pub next_at: Duration,
    pub until: Duration,
    pub done: bool,
}

impl Leaving {
    pub fn deadline(&self) -> Option<Duration> {
        (!self.done).then(|| self.next_at.min(self.until))
    }
}

/// A member that is being probed.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Probe {
    pub started: Duration,
    /// The number of the next step, from 0, and when it is due.
    pub step: u32,
    pub next_at: Duration,
}

/// A member that is accused.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Suspicion {
    pub since: Duration,
    pub accusers: BTreeSet<NodeId>,
}

/// A question to another process that uses this node id.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Duplicate {
    pub address: SocketAddr,
    /// The highest incarnation that was named with another nonce than ours.
    pub claimed: Incarnation,
    /// When the other process counts as gone if it has not answered, and when the next PING is due.
    pub until: Duration,
    pub next_at: Duration,
    /// The stamps of our pings: an answer repeats one of them.
    pub asked: BTreeSet<u64>,
    /// The other process answered, and started later: this one is silent.
    pub superseded: bool,
}
