//! What clients asked of a key-value store and what it answered, and a check whether one correct store could
//! have given all these answers.
//!
//! # Linearizability
//!
//! A history is linearizable if every operation can be given one moment between its call and its
//! answer, such that a store which executes them at those moments gives those very answers (Herlihy and
//! Wing). It may be checked key by key: a history is linearizable if and only if that of each key is.
//!
//! An operation that was *refused* never takes effect. An operation with an *unknown* outcome may take effect
//! once, at any time after its call, or never.
//!
//! [`check`] first looks for a simple contradiction between two values (`zones`), and then searches for a
//! possible order of the operations (`search`, the algorithm of Wing and Gong with Lowe's improvement). The
//! search has a limit, [`CONFIGURATIONS_MAX`]. A history that needs more is [`Linearizability::Undecided`], which
//! does not count as success.
//!
//! # What else is checked
//!
//! [`plain`] has checks that need no search, and so have an answer for every history: values that nobody
//! wrote, acknowledged writes that are gone, sums of increments, indices that go back, stale reads.
//! They are weaker, and their sentences are easier to read.

mod explain;
pub mod plain;
mod search;
mod store;
#[cfg(test)]
mod tests;
mod zones;

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;

pub use store::{Action, Answer};

/// A time on a clock that all clients of a history share. The unit does not matter here.
pub type Time = u64;

/// How many partial orders the search looks at for each key. Each needs some hundred bytes of memory.
pub const CONFIGURATIONS_MAX: usize = 1_000_000;

/// How many of the other writes are printed.
const OTHERS_SHOWN_MAX: usize = 20;

/// One request of a client, and its answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    /// The client. The checks do not use it; it helps the reader of an error.
    pub client: u64,
    /// The key that it concerns.
    pub key: Bytes,
    /// What the store should do.
    pub action: Action,
    /// When it was sent, or a little earlier.
    pub invoked: Time,
    /// What the client knows of the result.
    pub outcome: Outcome,
}

/// What a client knows of the result of an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It was answered.
    Done {
        /// When the answer had arrived, or a little later.
        returned: Time,
        /// The answer.
        answer: Answer,
        /// The index of the log that came with the answer, or 0. A write was executed at this index or before
        /// it (this entry may be a retry). A read saw the state at exactly this index.
        index: u64,
    },
    /// It was not carried out, and never will be.
    Refused,
    /// It may have been carried out, or may still be.
    Unknown,
}

/// The result of [`check`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Linearizability {
    /// One correct store could have given all the answers.
    Linearizable,
    /// No correct store could have.
    Violated(Violation),
    /// The search reached its limit for these keys. All other keys are linearizable.
    Undecided(Vec<Bytes>),
}

/// A key whose answers no correct store can give.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The key.
    pub key: Bytes,
    /// Operations that contradict each other: a small part of the history, in the order of their calls.
    pub contradiction: Vec<Operation>,
    /// Other writes that may have taken effect at that time. They do not resolve the contradiction, whenever
    /// they took effect.
    pub others: Vec<Operation>,
    /// How many operations the history has on this key.
    pub total: usize,
    /// Whether the contradiction holds for any value that the key may have had before. Otherwise the key did
    /// not exist.
    pub any_start: bool,
}

/// Checks whether a history is linearizable. At the beginning there are no keys.
pub fn check(history: &[Operation]) -> Linearizability {
    check_within(history, CONFIGURATIONS_MAX)
}

/// Checks whether a history of operations on a key-value store is linearizable, key by key. At the beginning
/// there are no keys. For each key a quick test looks for two values that the key must have held at the same
/// time. Only if it finds none, the full search for an order of the operations runs. That gives up after
/// `max_states` states; the key is then undecided.
pub fn check_within(history: &[Operation], max_states: usize) -> Linearizability {
    let mut undecided = Vec::new();
    for (key, operations) in by_key(history) {
        if let Some(found) = zones::contradiction(&operations) {
            return Linearizability::Violated(Violation {
                key: key.clone(),
                contradiction: found.into_iter().cloned().collect(),
                // No further writes need to be shown, and the contradiction holds whatever value the key had at the start.
                others: Vec::new(),
                total: operations.len(),
                any_start: true,
            });
        }
        // `None` is the only value with which the key may begin: it does not exist.
        match search::search(&operations, &[None], max_states) {
            search::Found::Order => {} // A valid order exists, so this key is linearizable.
            search::Found::Limit => undecided.push(key.clone()),
            search::Found::Nothing => {
                // No valid order exists. `explain` shrinks the history to a small counterexample.
                return Linearizability::Violated(explain::explain(key, &operations, max_states));
            }
        }
    }
    if undecided.is_empty() {
        Linearizability::Linearizable
    } else {
        Linearizability::Undecided(undecided)
    }
}

/// The operations on each key.
fn by_key(history: &[Operation]) -> BTreeMap<&Bytes, Vec<&Operation>> {
    let mut keys: BTreeMap<&Bytes, Vec<&Operation>> = BTreeMap::new();
    for operation in history {
        keys.entry(&operation.key).or_default().push(operation);
    }
    keys
}

impl Operation {
    /// When the answer arrived, if one did.
    pub fn returned(&self) -> Option<Time> {
        match self.outcome {
            Outcome::Done { returned, .. } => Some(returned),
            Outcome::Refused | Outcome::Unknown => None,
        }
    }

    /// The answer, if one arrived.
    pub fn answer(&self) -> Option<&Answer> {
        match &self.outcome {
            Outcome::Done { answer, .. } => Some(answer),
            Outcome::Refused | Outcome::Unknown => None,
        }
    }

    /// The index of the log that came with the answer, if there was one.
    pub fn index(&self) -> Option<u64> {
        match self.outcome {
            Outcome::Done { index, .. } => (index > 0).then_some(index),
            Outcome::Refused | Outcome::Unknown => None,
        }
    }

    /// Whether it was answered before the other operation began.
    pub fn precedes(&self, other: &Operation) -> bool {
        self.returned()
            .is_some_and(|returned| returned < other.invoked)
    }
}

impl fmt::Display for Operation {
    /// Prints an operation as one line for people: the time of the call, the client, the request, and the answer
    /// with its time and its index in the log (0 stands for none).
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:>12} client {:<3} {}",
            self.invoked,
            self.client,
            self.action.describe(&self.key)
        )?;
        match &self.outcome {
            Outcome::Done {
                returned,
                answer,
                index,
            } => {
                write!(f, " -> {answer}, at {returned}")?;
                match index {
                    0 => Ok(()),
                    _ => write!(f, " (entry {index})"),
                }
            }
            Outcome::Refused => write!(f, " -> refused"),
            Outcome::Unknown => write!(f, " -> unknown"),
        }
    }
}

impl fmt::Display for Violation {
    /// Prints why the operations on a key are not linearizable. First come the operations that contradict each other, one per
    /// line. Then come some of the `others`: further writes from the same period, listed so that the reader can see that none of
    /// them explains the answers. `any_start` means that the contradiction holds for every initial value of the key.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "key {}: no correct store gives these answers ({} of the {} operations; {})",
            store::shown(&self.key),
            self.contradiction.len(),
            self.total,
            if self.any_start {
                "whatever the key held before"
            } else {
                "the key was absent before"
            }
        )?;
        for operation in &self.contradiction {
            writeln!(f, "  {operation}")?;
        }
        if !self.others.is_empty() {
            writeln!(f, "  and of these writes none helps:")?;
        }
        for operation in self.others.iter().take(OTHERS_SHOWN_MAX) {
            writeln!(f, "  {operation}")?;
        }
        if self.others.len() > OTHERS_SHOWN_MAX {
            writeln!(f, "  ... and {} more", self.others.len() - OTHERS_SHOWN_MAX)?;
        }
        Ok(())
    }
}
