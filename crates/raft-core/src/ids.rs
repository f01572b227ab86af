//! Names of things: nodes, clusters, positions in the log, points in time.

use std::fmt;
use std::ops::{Add, Sub};
use std::time::Duration;

/// Number of a term (§5.1). Terms act as a logical clock: at most one leader each.
pub type Term = u64;

/// Index of an entry in the log, from 1; 0 is the place before the first entry.
pub type Index = u64;

/// No log ever reaches this index. A snapshot that claims a higher one is refused, because nothing could be
/// appended after it.
pub const MAX_INDEX: Index = 1 << 62;

/// How often the `raft` daemon has started on one data directory, from 1.
pub type Boot = u64;

/// Nodes that can fail together, such as those of one rack or room, have the same number (rule: votes follow zones).
pub type Zone = u32;

/// The node was given no zone, runs an older program, or has not reported to this leader yet.
pub const NO_ZONE: Zone = 0;

/// A node, for as long as its data directory lives: 128 random bits, never configured by hand (rule: removed
/// for good). Addresses change; this does not.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(pub u128);

/// A cluster: 128 random bits, the content of the first entry of its log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterId(pub u128);

macro_rules! hexadecimal {
    ($name:ident) => {
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:032x}", self.0)
            }
        }
        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}({:x})", stringify!($name), self.0)
            }
        }
        /// Reads what `Display` writes.
        impl std::str::FromStr for $name {
            type Err = std::num::ParseIntError;
            fn from_str(digits: &str) -> Result<$name, Self::Err> {
                u128::from_str_radix(digits, 16).map($name)
            }
        }
    };
}
hexadecimal!(NodeId);
hexadecimal!(ClusterId);

/// An entry's place in the log. If two logs have an entry with the same index and term, they are equal up to
/// that entry (§5.3, Log Matching).
///
/// Ordered by term first: that is the order of "at least as up-to-date" (§5.4.1).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Position {
    /// The entry's index.
    pub index: Index,
    /// The term of the leader that created it.
    pub term: Term,
}

impl Position {
    /// The place before the first entry.
    pub const ZERO: Position = Position { index: 0, term: 0 };

    /// Whether a log that ends here is at least as up-to-date as one that ends at `other` (§5.4.1).
    pub fn is_up_to_date(self, other: Position) -> bool {
        if test_injects_bug!(UpToDateByIndex) {
            return self.index >= other.index;
        }
        if test_injects_bug!(UpToDateByTerm) {
            return self.term >= other.term;
        }
        (self.term, self.index) >= (other.term, other.index)
    }
}

/// A point on the node's monotonic clock, in microseconds since a moment of the caller's choice. The caller
/// hands it in. Times of two nodes are never compared.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Time(pub u64);

impl Time {
    /// A time that never comes.
    pub const NEVER: Time = Time(u64::MAX);

    /// The time since `earlier`; zero if that is in the future.
    pub fn since(self, earlier: Time) -> Duration {
        Duration::from_micros(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Duration> for Time {
    type Output = Time;
    fn add(self, duration: Duration) -> Time {
        let micros = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        Time(self.0.saturating_add(micros))
    }
}

impl Sub for Time {
    type Output = Duration;
    fn sub(self, earlier: Time) -> Duration {
        self.since(earlier)
    }
}
