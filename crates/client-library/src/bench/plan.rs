//! What to measure, and how: the flags of `raft-client bench`.

use std::time::Duration;

use clap::{Args, ValueEnum, value_parser};
use serde::Serialize;

use crate::basics::{duration, duration_or_none};
use crate::error::ClientError;

/// The largest number of callers. Each is a task with its own entry.
const CALLERS_MAX: i64 = 4096;

/// The largest number of connections.
const CONNECTIONS_MAX: u16 = 256;

/// The default number of connections, if there are as many callers.
const CONNECTIONS_DEFAULT: usize = 8;

/// The largest value, in bytes. The daemon also refuses entries above its MaxEntryBytes.
const VALUE_BYTES_MAX: i64 = 8 * 1024 * 1024;

/// The limit for the entries of all callers together, in bytes.
const ENTRIES_BYTES_MAX: u64 = 512 * 1024 * 1024;

/// The largest number of keys.
const KEYS_MAX: u64 = 1_000_000_000;

/// The most calls that may begin in a second.
const RATE_MAX: i64 = 1_000_000;

/// What the calls do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Operation {
    /// Set keys
    Put,
    /// Ask for keys
    Get,
    /// Both, at random: --reads says how many calls ask
    Mixed,
}

impl Operation {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Put => "put",
            Self::Get => "get",
            Self::Mixed => "mixed",
        }
    }
}

/// How the callers call.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Calls {
    /// Single gRPC calls, as any program can make them; what fails is counted and not repeated
    Unary,
    /// The library, within sessions; it repeats what fails until --timeout
    Library,
    /// Single gRPC calls to all endpoints of an etcd cluster, to compare it
    Etcd,
}

/// Where the callers send.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Through {
    /// The present leader
    Leader,
    /// All endpoints
    Any,
}

/// What to measure, and how: the flags of `raft-client bench`.
#[derive(Debug, Clone, Args, Serialize)]
pub struct Plan {
    /// The kind of the calls
    #[arg(ignore_case = true)]
    pub(crate) operation: Operation,

    /// mixed: how many calls of a hundred ask for a key; by default 50%
    #[arg(long, value_name = "SHARE", value_parser = percent)]
    #[serde(rename = "reads_percent")]
    pub(crate) reads: Option<u8>,

    /// The number of callers, and so the most calls in progress
    #[arg(long, value_name = "N", default_value = "64", value_parser = value_parser!(u16).range(1..=CALLERS_MAX))]
    pub(crate) callers: u16,

    /// Begin so many calls a second, even if earlier ones are not answered. Latencies count from the time at which a call
    /// should have begun
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=RATE_MAX))]
    pub(super) rate: Option<u32>,

    /// How to call: one gRPC call for each operation, or through the library, whose callers share one stream
    #[arg(long, value_name = "HOW", default_value = "unary")]
    pub(crate) calls: Calls,

    /// The number of shared connections; by default 8, or one to each endpoint with --through any
    #[arg(long, value_name = "N", value_parser = value_parser!(u16).range(1..=i64::from(CONNECTIONS_MAX)))]
    pub(super) connections: Option<u16>,

    /// The length of each value
    #[arg(long = "value-size", value_name = "BYTES", default_value = "256")]
    #[arg(value_parser = value_parser!(u32).range(..=VALUE_BYTES_MAX))]
    pub(super) value_bytes: u32,

    /// The number of keys; each call uses a random one
    #[arg(long, value_name = "N", default_value = "1000", value_parser = value_parser!(u64).range(1..=KEYS_MAX))]
    pub(super) keys: u64,

    /// The duration of the measurement
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = duration)]
    #[serde(skip)]
    pub(super) duration: Duration,

    /// The number of calls to measure, instead of a duration
    #[arg(long, value_name = "N", conflicts_with = "duration", value_parser = value_parser!(u64).range(1..))]
    #[serde(skip)]
    pub(crate) operations: Option<u64>,

    /// The duration of the same load before the measurement; 0: none
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = duration_or_none)]
    #[serde(skip)]
    pub(crate) warm_up: Duration,

    /// Where to send the calls: to the leader, or to all endpoints, where followers forward them
    #[arg(long, value_name = "WHERE", default_value = "leader")]
    pub(crate) through: Through,

    /// get, mixed: accept a node's own state, which may be old
    #[arg(long)]
    pub(crate) stale: bool,

    /// get, mixed: put every key once before the measurement
    #[arg(long)]
    #[serde(skip)]
    pub(crate) fill: bool,

    /// put, mixed: use a session for each caller
    #[arg(long)]
    pub(super) session: bool,

    /// Shows the progress every second, even if standard error is not a terminal
    #[arg(long)]
    #[serde(skip)]
    #[doc(hidden)]
    pub progress: bool,
}

/// Reads a share: `90%` or `90`.
fn percent(text: &str) -> Result<u8, String> {
    let number = text.trim_suffix('%').parse().ok();
    let number = number.filter(|percent| *percent <= 100);
    number.ok_or_else(|| format!("{text:?} is no share: write 0% to 100%"))
}

impl Plan {
    /// Checks that the flags of `raft-client bench` fit together. For example, `--stale` makes no sense if nothing is read.
    ///
    /// # Errors
    /// [`ClientError::Usage`] that says which do not.
    pub(super) fn check(&self) -> Result<(), ClientError> {
        let reads = self.operation != Operation::Put;
        let writes = self.operation != Operation::Get;
        // The client library chooses its connections, sessions and target by itself, so these flags cannot apply to it.
        let has_unary_flags =
            self.connections.is_some() || self.session || self.through == Through::Any;
        // Each caller (concurrent worker) holds one value in memory.
        let values_bytes = u64::from(self.callers) * u64::from(self.value_bytes);
        let sentence = if (self.stale || self.fill) && !reads {
            "--stale and --fill are for bench get and mixed"
        } else if self.session && !writes {
            "--session is for bench put and mixed"
        } else if self.reads.is_some() && !(reads && writes) {
            "--reads is for bench mixed"
        } else if self.calls == Calls::Library && has_unary_flags {
            "--connections, --session and --through any are for --calls unary"
        } else if self.calls == Calls::Etcd && self.session {
            "--session is not for --calls etcd: etcd has no sessions"
        } else if values_bytes > ENTRIES_BYTES_MAX {
            "the values of all callers together have more than 512 MiB"
        } else {
            return Ok(());
        };
        Err(ClientError::Usage(sentence.to_owned()))
    }

    /// How many of a hundred calls ask for a key.
    pub(crate) fn reads_percent(&self) -> u8 {
        match self.operation {
            Operation::Put => 0,
            Operation::Get => 100,
            Operation::Mixed => self.reads.unwrap_or(50),
        }
    }

    /// Replaces what the user has left open by what the benchmark will do with so many `nodes` to send to. So the report shows
    /// the true values.
    pub(super) fn fill_in_defaults(&mut self, nodes: usize) {
        // All clones of the library's client share one connection, and they always write within sessions.
        if self.calls == Calls::Library {
            self.connections = Some(1);
            self.session = self.operation != Operation::Get;
        }
        self.connections = Some(self.connections(nodes));
        self.reads = Some(self.reads_percent());
    }

    /// The number of connections to so many nodes: never more than callers.
    pub(super) fn connections(&self, nodes: usize) -> u16 {
        let usual = nodes.clamp(CONNECTIONS_DEFAULT, CONNECTIONS_MAX.into());
        // A limit of 16 bits holds it.
        let usual = u16::try_from(usual).unwrap_or(CONNECTIONS_MAX);
        self.connections.unwrap_or(usual).min(self.callers)
    }
}

#[cfg(test)]
pub(super) mod tests {
    #![allow(clippy::unwrap_used)]
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        plan: Plan,
    }

    /// The plan of `raft-client bench WORDS`.
    pub(in crate::bench) fn plan(words: &str) -> Plan {
        Line::parse_from(["bench"].into_iter().chain(words.split(' '))).plan
    }

    #[test]
    fn the_flags_of_bench() {
        let usual = plan("put");
        assert_eq!((usual.operation, usual.callers), (Operation::Put, 64));
        assert_eq!((usual.operations, usual.reads_percent()), (None, 0));
        assert_eq!(usual.warm_up, Duration::from_secs(1));
        assert_eq!((usual.through, usual.progress), (Through::Leader, false));
        let other = "GET --stale --fill --through any --operations 7 --warm-up 0 --progress";
        let other = plan(other);
        assert_eq!(
            (other.operation, other.reads_percent()),
            (Operation::Get, 100)
        );
        assert!(other.stale && other.fill && other.progress);
        assert_eq!(other.operations, Some(7));
        assert_eq!(other.through, Through::Any);
        assert_eq!(other.warm_up, Duration::ZERO);
        for (share, reads) in [("", 50), (" --reads 90%", 90), (" --reads 0", 0)] {
            assert_eq!(plan(&format!("mixed{share}")).reads_percent(), reads);
        }
        for wrong in [
            "--callers 0",
            "--callers 4097",
            "--connections 0",
            "--connections 257",
            "--keys 0",
            "--operations 0",
            "--value-size 8388609",
            "--rate 0",
            "--reads 101%",
        ] {
            let words = format!("bench put {wrong}");
            let read = Line::try_parse_from(words.split(' '));
            assert!(read.is_err(), "{wrong}");
        }
    }

    #[test]
    fn what_does_not_fit_together_is_refused() {
        for right in ["put --session", "mixed --stale --fill --session --reads 5"] {
            plan(right).check().unwrap();
        }
        for (wrong, why) in [
            ("put --stale", "--stale"),
            ("put --fill", "--fill"),
            ("put --reads 5", "--reads"),
            ("get --session", "--session"),
            ("put --calls library --through any", "--through any"),
            ("put --calls etcd --session", "no sessions"),
            ("put --callers 4096 --value-size 8388608", "512 MiB"),
        ] {
            let error = plan(wrong).check().unwrap_err();
            assert!(matches!(error, ClientError::Usage(_)), "{wrong}: {error}");
            assert!(error.to_string().contains(why), "{wrong}: {error}");
        }
    }

    #[test]
    fn connections_are_never_more_than_callers_and_reach_every_address() {
        for (words, nodes, connections) in [
            ("put", 1, 8),
            ("put --callers 3", 1, 3),
            ("put", 11, 11),
            ("put --connections 2", 11, 2),
            ("put --callers 1 --connections 2", 11, 1),
        ] {
            assert_eq!(plan(words).connections(nodes), connections, "{words}");
        }
    }
}
