//! Asks many nodes at the same time, and then all others that they name.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::failure::CallFailure;

/// The largest number of nodes to ask, even if nodes claim to know more.
const ASKED_MAX: usize = 2000;

/// The largest number of nodes to ask at the same time.
const ASKED_AT_ONCE_MAX: usize = 64;

/// Each answer may name further nodes, which are asked in the next round. After so many rounds all reachable nodes
/// have been asked.
pub(crate) const ROUNDS_MAX: usize = 4;

/// The nodes that have answered, those of the first round first; and why the others have not.
type AnswersAndFailures<T> = (Vec<(SocketAddr, T)>, BTreeMap<SocketAddr, CallFailure>);

/// Finds and asks the nodes of a cluster, breadth first. The first round calls `ask` for the addresses in `to_ask`, many at the
/// same time. Then `addresses_in` finds further addresses in all answers so far, and the next round asks these. No address is asked
/// twice. There are at most `rounds` rounds, and none begins after `deadline`.
///
/// Returns the answers, and the failure of each address that gave none.
pub(crate) async fn ask_around<T: Send + 'static, F>(
    mut to_ask: Vec<SocketAddr>,
    rounds: usize,
    deadline: Instant,
    ask: impl Fn(SocketAddr) -> F,
    addresses_in: impl Fn(&[(SocketAddr, T)]) -> Vec<SocketAddr>,
) -> AnswersAndFailures<T>
where
    F: Future<Output = Result<T, CallFailure>> + Send + 'static,
{
    let mut asked = BTreeSet::new();
    let (mut answers, mut failures) = (Vec::new(), BTreeMap::new());
    for _ in 0..rounds {
        if Instant::now() >= deadline {
            break;
        }
        // Keeps only addresses that were not asked before (`insert` returns false for the others), up to a limit in total.
        to_ask.retain(|address| asked.len() < ASKED_MAX && asked.insert(*address));
        let (mut queued, mut in_flight) = (to_ask.into_iter(), JoinSet::new());
        loop {
            while in_flight.len() < ASKED_AT_ONCE_MAX
                && let Some(address) = queued.next()
            {
                let answer = ask(address);
                in_flight.spawn(async move { (address, answer.await) });
            }
            match in_flight.join_next().await {
                None => break,
                Some(Ok((address, Ok(answer)))) => answers.push((address, answer)),
                Some(Ok((address, Err(failure)))) => _ = failures.insert(address, failure),
                // The task panicked, and its address is lost with it: neither an answer nor a failure is recorded.
                Some(Err(_)) => {}
            }
        }
        to_ask = addresses_in(&answers);
    }
    (answers, failures)
}
