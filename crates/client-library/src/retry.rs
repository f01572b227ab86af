//! What all retries share: the pause between two rounds, when to give up, and the error when no node has answered.
//!
//! A *round* tries every address of the endpoints once.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;

use crate::basics::listed;
use crate::endpoints::Endpoint;
use crate::error::ClientError;
use crate::failure::CallFailure;

/// The pause after the first failure. It doubles with each further one, up to the longest.
pub(crate) const PAUSE_MIN: Duration = Duration::from_millis(10);
pub(crate) const PAUSE_MAX: Duration = Duration::from_millis(100);

/// When every address refuses the connection and no node ever answered, the client gives up after this time. A daemon
/// that restarts is back by then.
const REFUSED_PATIENCE: Duration = Duration::from_secs(1);

/// Exponential backoff: returns a random time between half of `pause` and all of it, and doubles `pause` for the next call.
pub(crate) fn back_off(pause: &mut Duration) -> Duration {
    let wait = pause.mul_f64(rand::random_range(0.5..1.0));
    *pause = (*pause * 2).min(PAUSE_MAX);
    wait
}

/// The failures of one round.
#[derive(Default)]
pub(crate) struct Round {
    /// The latest failure of each address.
    pub(crate) failures: Vec<(SocketAddr, CallFailure)>,
    /// Sentences about endpoints whose names have no address.
    pub(crate) unresolved: Vec<String>,
}

impl Round {
    /// Whether to give up before the deadline: in this round every address has refused for good, and the `next_attempt` would come more than
    /// [`REFUSED_PATIENCE`] after the retries have `begun`. Only for a request that no node has ever answered.
    pub(crate) fn is_hopeless(&self, begun: Instant, next_attempt: Instant) -> bool {
        let mut failures = self.failures.iter();
        self.unresolved.is_empty()
            && failures.all(|(_, failure)| failure.is_hopeless())
            && next_attempt >= begun + REFUSED_PATIENCE
    }

    /// Whether no address has accepted a connection, and at least one has not answered in time.
    pub(crate) fn may_need_more_time_to_connect(&self) -> bool {
        let mut failures = self.failures.iter().map(|(_, failure)| failure);
        let is_late =
            |it: &CallFailure| matches!(it, CallFailure::Connect(error) if error.timed_out);
        failures.clone().any(is_late) && failures.all(|it| matches!(it, CallFailure::Connect(_)))
    }

    /// The error when nothing was written. It is the `most_informative` failure, unless that only says that there was no
    /// connection.
    pub(crate) fn error(
        self,
        endpoints: &[Endpoint],
        most_informative: Option<(SocketAddr, CallFailure)>,
    ) -> ClientError {
        match most_informative {
            Some((address, failure)) if !matches!(failure, CallFailure::Connect(_)) => {
                failure.into_error(address)
            }
            _ => no_node_answered(self.failures, self.unresolved, endpoints),
        }
    }
}

/// The error when no node could be reached. It lists each address with its failure, and the endpoints whose names are
/// `unresolved`. If there was no time for any attempt, it lists the `endpoints`.
pub(crate) fn no_node_answered(
    failures: impl IntoIterator<Item = (SocketAddr, CallFailure)>,
    unresolved: Vec<String>,
    endpoints: &[Endpoint],
) -> ClientError {
    let mut tried = Vec::new();
    for (address, failure) in failures {
        // A node that denies access was reached. Its own message is more useful than the list, so it is returned instead.
        if failure.is_denial() {
            return failure.into_error(address);
        }
        tried.push(format!("{address} ({})", failure.reason()));
    }
    tried.extend(unresolved);
    if tried.is_empty() {
        let late = |endpoint: &Endpoint| format!("{endpoint} (no answer in time)");
        tried = endpoints.iter().map(late).collect();
    }
    let tried = listed(tried);
    ClientError::NoNodeAnswered { tried }
}
