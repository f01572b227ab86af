//! Counts the results of calls, their latencies, and the most informative failure.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use hdrhistogram::Histogram;
use serde::Serialize;
use tokio::time::Instant;

use crate::basics::{label_of, printable};
use crate::error::ClientError;
use crate::failure::CallFailure;

/// The longest latency that the histogram can hold, in microseconds: the longest `--timeout`.
const LATENCY_US_MAX: u64 = 3600 * 1_000_000;

/// Decimal digits of a latency that are kept.
const LATENCY_DIGITS: u8 = 3;

/// The latencies of successful operations, in microseconds, with three significant digits.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[allow(missing_docs)] // Each is the share of operations that were no slower.
pub struct Latency {
    pub mean: u64,
    pub p50: u64,
    pub p90: u64,
    pub p99: u64,
    pub p99_9: u64,
    pub max: u64,
}

/// One call, with the number of its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Call {
    Get(u64),
    Put(u64),
}

/// Why a call does not count as an operation.
#[derive(Debug, Clone)]
pub(super) enum FailedCall {
    /// The call failed, but it may have been carried out.
    Failed(SocketAddr, CallFailure),
    /// The library has given up, or the cluster refused.
    Error(ClientError),
    /// The state machine refused the call.
    Rejected(Bytes),
    /// The answer is of a kind that says neither yes nor no.
    UnexpectedKind,
    /// All callers were busy for so long that the call was given up before it began.
    NotBegun,
}

impl FailedCall {
    /// The short name under which a report counts this kind of failed call. It must not change, because people compare reports of
    /// different versions.
    fn label(&self) -> String {
        let label = match self {
            Self::Rejected(_) => "rejected",
            Self::UnexpectedKind => "strange-answer",
            Self::NotBegun => "not-begun",
            // `Error` comes from the client library, and `Failed` from a plain gRPC call. The same cause gets the same label in
            // both.
            Self::Error(ClientError::NoNodeAnswered { .. }) => "no-connection",
            Self::Error(ClientError::TimedOut(_)) => "no-answer",
            // `label_of` writes the name of a variant in kebab case: `NoLeader` becomes `no-leader`.
            Self::Error(error) => return label_of(error.exit_code()),
            Self::Failed(_, failure) => match failure {
                CallFailure::Connect(_) => "no-connection",
                CallFailure::Silent => "no-answer",
                CallFailure::Broken(_) => "connection-broke",
                CallFailure::NoRaftDaemon(_) => "no-raft-daemon",
                CallFailure::Refused(refusal) => return label_of(refusal.kind),
            },
        };
        label.to_owned()
    }

    /// Converts the failure of one call into the error that `raft-client bench` exits with. This is used if no call at all has
    /// succeeded. `writes`: the benchmark sent PUTs, so a call without an answer may have changed something.
    fn into_error(self, writes: bool) -> ClientError {
        match self {
            Self::Failed(address, failure) if writes && failure.may_have_executed() => {
                ClientError::OutcomeUnknown(format!("{address}: {}", failure.reason()))
            }
            Self::Failed(address, failure) => failure.into_error(address),
            Self::Error(error) => error,
            Self::Rejected(sentence) => ClientError::Rejected(format!(
                "the state machine refused every operation, at last with: {}",
                printable(&String::from_utf8_lossy(&sentence))
            )),
            Self::UnexpectedKind => ClientError::Invalid(
                "the answers are of a kind that this raft-client does not know".to_owned(),
            ),
            // The call was never sent: its timeout passed while it waited for a free worker.
            Self::NotBegun => ClientError::TimedOut("all callers were busy".to_owned()),
        }
    }

    /// How informative the failure is: the command reports the most informative one.
    fn weight(&self) -> u8 {
        match self {
            Self::Failed(_, failure) => failure.weight(),
            Self::NotBegun | Self::Error(ClientError::NoNodeAnswered { .. }) => 0,
            Self::Error(_) => 1,
            Self::Rejected(_) | Self::UnexpectedKind => u8::MAX,
        }
    }
}

/// The counts of one phase.
#[derive(Debug, Default)]
pub(super) struct Tally {
    /// The latencies of GETs, and of PUTs.
    latency: [Option<Histogram<u64>>; 2],
    /// Operations that succeeded.
    pub(super) operations: u64,
    /// Successful operations whose key does not exist.
    pub(super) not_found: u64,
    /// Calls that began late, because all callers were busy.
    pub(super) late: u64,
    /// Failed calls by kind.
    pub(super) errors: BTreeMap<String, u64>,
    /// The time of the last successful answer.
    pub(super) last: Option<Instant>,
    most_informative: Option<FailedCall>,
}

/// For [`Tally::latency`].
pub(super) const GETS: Range<usize> = 0..1;
pub(super) const PUTS: Range<usize> = 1..2;
pub(super) const ALL: Range<usize> = 0..2;

impl Tally {
    pub(super) fn new() -> Self {
        // The histogram accepts these constant bounds; a test checks that.
        let histogram = || Histogram::new_with_bounds(1, LATENCY_US_MAX, LATENCY_DIGITS).ok();
        Self {
            latency: [histogram(), histogram()],
            ..Self::default()
        }
    }

    pub(super) fn succeeded(&mut self, call: Call, took: Duration, now: Instant, found: bool) {
        self.operations += 1;
        self.not_found += u64::from(!found);
        self.last = Some(now);
        let kind = usize::from(matches!(call, Call::Put(_)));
        if let Some(latency) = &mut self.latency[kind] {
            let us = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
            latency.saturating_record(us.max(1));
        }
    }

    pub(super) fn failed(&mut self, failed_call: &FailedCall) {
        *self.errors.entry(failed_call.label()).or_default() += 1;
        let weight = self.most_informative.as_ref().map_or(0, FailedCall::weight);
        if failed_call.weight() >= weight {
            self.most_informative = Some(failed_call.clone());
        }
    }

    /// The latencies of [`GETS`], [`PUTS`] or [`ALL`]. `None` when nothing succeeded.
    pub(super) fn latency(&self, of: Range<usize>) -> Option<Latency> {
        let mut kinds = self.latency[of].iter().flatten();
        let mut latency = kinds.next()?.clone();
        for more in kinds {
            latency += more;
        }
        (!latency.is_empty()).then(|| Latency {
            mean: latency.mean().round() as u64,
            p50: latency.value_at_quantile(0.5),
            p90: latency.value_at_quantile(0.9),
            p99: latency.value_at_quantile(0.99),
            p99_9: latency.value_at_quantile(0.999),
            max: latency.max(),
        })
    }

    /// The error of the whole run, if no operation succeeded.
    pub(super) fn failure(&self, writes: bool) -> Option<ClientError> {
        if self.operations > 0 {
            return None;
        }
        let none = || ClientError::TimedOut("not one operation ended".to_owned());
        let most = self.most_informative.clone();
        Some(most.map_or_else(none, |failed_call| failed_call.into_error(writes)))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::assert_matches;

    use wire::raft::ErrorKind;

    use super::*;

    fn of(kind: ErrorKind) -> FailedCall {
        let status = wire::status::kind_status(
            "because",
            wire::raft::ErrorDetail {
                kind: kind.into(),
                ..Default::default()
            },
        );
        let address = "127.0.0.1:6004".parse().unwrap();
        FailedCall::Failed(address, CallFailure::from_status(&status))
    }

    #[test]
    fn latencies_are_what_was_recorded_to_three_digits() {
        let mut tally = Tally::new();
        assert_eq!(tally.latency(ALL), None);
        let mut succeeded = |call, us| {
            let took = Duration::from_micros(us);
            tally.succeeded(call, took, Instant::now(), true);
        };
        for us in 1..=1000 {
            succeeded(Call::Put(0), us * 10);
        }
        // The histogram counts the shortest and the longest latency.
        succeeded(Call::Get(0), 0);
        succeeded(Call::Get(0), 100_000_000_000);
        let near = |seen: u64, exact: u64| seen.abs_diff(exact) * 1000 <= exact;
        let (puts, gets) = (tally.latency(PUTS).unwrap(), tally.latency(GETS).unwrap());
        for (seen, exact) in [
            (puts.mean, 5005),
            (puts.p50, 5000),
            (puts.p90, 9000),
            (puts.p99, 9900),
            (puts.p99_9, 9990),
            (puts.max, 10_000),
            (gets.p50, 1),
            (gets.max, LATENCY_US_MAX),
        ] {
            assert!(near(seen, exact), "{seen} for {exact}");
        }
        let all = tally.latency(ALL).unwrap();
        assert_eq!((all.p50, all.max), (puts.p50, gets.max));
        assert_eq!(tally.operations, 1002);
    }

    #[test]
    fn errors_count_by_kind_and_the_most_telling_one_is_the_end() {
        let mut tally = Tally::new();
        for kind in [
            ErrorKind::NoLeader,
            ErrorKind::Overloaded,
            ErrorKind::NoLeader,
        ] {
            tally.failed(&of(kind));
        }
        tally.failed(&FailedCall::Error(ClientError::LogFull(String::new())));
        let counts: Vec<(&str, u64)> = tally.errors.iter().map(|(k, n)| (&**k, *n)).collect();
        assert_eq!(
            counts,
            [("log-full", 1), ("no-leader", 2), ("overloaded", 1)]
        );
        let failure = tally.failure(true).unwrap();
        assert!(matches!(failure, ClientError::Overloaded(_)), "{failure}");
        let took = Duration::from_millis(1);
        tally.succeeded(Call::Get(7), took, Instant::now(), false);
        assert!(tally.failure(true).is_none());
        assert_eq!((tally.operations, tally.not_found), (1, 1));
    }

    #[test]
    fn a_put_without_an_answer_may_have_been_done_and_a_get_has_not() {
        let mut tally = Tally::new();
        tally.failed(&FailedCall::Failed(
            "127.0.0.1:6004".parse().unwrap(),
            CallFailure::Silent,
        ));
        let failure = |writes| tally.failure(writes).unwrap();
        assert_matches!(failure(true), ClientError::OutcomeUnknown(_));
        assert_matches!(failure(false), ClientError::TimedOut(_));
    }
}
