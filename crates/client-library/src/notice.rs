//! What a client tells while a call is under way.

use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

/// News during a call; the command line prints it to standard error.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Notice {
    /// The node that was asked is not the leader, and the call continues at the leader. Sent once per client.
    Redirect {
        /// The leader's name.
        name: String,
        /// Its address.
        address: SocketAddr,
    },
    /// A watch continues at another node, because the previous node ended the watch.
    WatchMoved {
        /// The node.
        address: SocketAddr,
        /// The first index whose changes were not received yet; 0 when none were.
        from: u64,
        /// Why the previous node ended the watch.
        reason: String,
    },
    /// The progress of a [`Client::bench`](crate::Client::bench).
    Progress(Progress),
}

/// What the caller of a benchmark is told every second.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Progress {
    /// `fill`, `warm-up`, or what is measured.
    pub phase: &'static str,
    /// The time since the phase began.
    pub elapsed: Duration,
    /// The rate since the last notice.
    pub operations_per_second: u64,
    /// Failed operations since the phase began.
    pub errors: u64,
}

impl fmt::Display for Notice {
    /// The notice as one line for a person, with its kind in brackets at the beginning.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Redirect { name, address } => {
                write!(f, "[REDIRECT] the leader is {name} at {address}")
            }
            // A watch has lost its node because of `reason`, and continues at the node at `address`.
            Self::WatchMoved {
                address,
                from,
                reason,
            } => write!(
                f,
                "[WATCH] going on from index {from} at {address}, for {reason}"
            ),
            Self::Progress(progress) => write!(f, "[BENCH] {progress}"),
        }
    }
}

impl fmt::Display for Progress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (phase, seconds) = (self.phase, self.elapsed.as_secs_f64());
        let (rate, errors) = (self.operations_per_second, self.errors);
        write!(
            f,
            "{phase} {seconds:.0} s: {rate} operations/s, {errors} errors"
        )
    }
}
