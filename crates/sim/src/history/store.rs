//! How a correct store treats one key.

use std::fmt;

use bytes::Bytes;

/// How many bytes of a key or value are printed.
const SHOWN_BYTES: usize = 60;

/// An operation on a key.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Action {
    /// Sets it.
    Put(Bytes),
    /// Removes it.
    Delete,
    /// Sets it to `new` if it holds `old`.
    CompareAndSwap {
        /// What it must hold.
        old: Bytes,
        /// What it holds then.
        new: Bytes,
    },
    /// Adds to a whole number. No key counts as 0.
    Increment(i64),
    /// Reads it.
    Get,
    /// Asks only whether the key exists. A LIST does this for each key.
    Exists,
}

/// An answer of the store.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Answer {
    /// The operation was carried out. For [`Action::Exists`]: the key exists.
    Done,
    /// The value that GET has read, or the sum after INCR.
    Value(Bytes),
    /// The key does not exist.
    NotFound,
    /// The key holds another value, and nothing was changed.
    Rejected,
}

/// The value of a key, or `None` if the key does not exist.
pub(super) type KeyState = Option<Bytes>;

/// What a correct key-value store does with this action on a key that holds `state` (`None`: the key does not exist).
/// Returns the new value, and the answer.
///
/// The search for a linearization relies on this: for a given answer, the new value is either the old one, or does
/// not depend on the old one.
pub(super) fn execute(state: &KeyState, action: &Action) -> (KeyState, Answer) {
    match (action, state) {
        (Action::Put(value), _) => (Some(value.clone()), Answer::Done),
        (Action::Get, Some(value)) => (state.clone(), Answer::Value(value.clone())),
        (Action::Exists, Some(_)) => (state.clone(), Answer::Done),
        (Action::Delete, Some(_)) => (None, Answer::Done),
        (Action::CompareAndSwap { old, new }, Some(value)) if old == value => {
            (Some(new.clone()), Answer::Done)
        }
        (Action::CompareAndSwap { .. }, Some(_)) => (state.clone(), Answer::Rejected),
        (Action::Get | Action::Exists | Action::Delete | Action::CompareAndSwap { .. }, None) => {
            (None, Answer::NotFound)
        }
        (Action::Increment(by), _) => {
            let from = state.as_ref().map_or(Some(0), number);
            match from.and_then(|from| from.checked_add(*by)) {
                Some(sum) => {
                    let sum = Bytes::from(sum.to_string());
                    (Some(sum.clone()), Answer::Value(sum))
                }
                None => (state.clone(), Answer::Rejected),
            }
        }
    }
}

impl Action {
    /// Whether the new value never depends on the old one.
    pub(super) fn overwrites(&self) -> bool {
        matches!(self, Action::Put(_) | Action::Delete)
    }

    /// Whether it never changes anything.
    pub(super) fn reads(&self) -> bool {
        matches!(self, Action::Get | Action::Exists)
    }

    /// Whether an operation with this answer has changed nothing.
    pub(super) fn changed_nothing(&self, answer: &Answer) -> bool {
        self.reads() || matches!(answer, Answer::NotFound | Answer::Rejected)
    }

    /// The value that the key must have had for this answer, if only one is possible. (A number can be
    /// written in several ways, so a sum does not tell the value before it.)
    pub(super) fn value_before(&self, answer: &Answer) -> Option<KeyState> {
        match (self, answer) {
            (_, Answer::NotFound) => Some(None),
            (Action::Get, Answer::Value(value)) => Some(Some(value.clone())),
            (Action::CompareAndSwap { old, .. }, Answer::Done) => Some(Some(old.clone())),
            _ => None,
        }
    }

    /// The value that the operation has set, if it has set one.
    pub(super) fn value_after(&self, answer: &Answer) -> Option<KeyState> {
        match (self, answer) {
            (_, Answer::NotFound | Answer::Rejected) | (Action::Get | Action::Exists, _) => None,
            (Action::Put(value) | Action::CompareAndSwap { new: value, .. }, _) => {
                Some(Some(value.clone()))
            }
            (Action::Delete, _) => Some(None),
            (Action::Increment(_), Answer::Value(sum)) => Some(Some(sum.clone())),
            (Action::Increment(_), Answer::Done) => None,
        }
    }

    /// The operation as a person would write it.
    pub(super) fn describe(&self, key: &Bytes) -> String {
        let key = shown(key);
        match self {
            Action::Put(value) => format!("PUT {key} {}", shown(value)),
            Action::Delete => format!("DELETE {key}"),
            Action::CompareAndSwap { old, new } => {
                format!("CAS {key} {} {}", shown(old), shown(new))
            }
            Action::Increment(by) => format!("INCR {key} {by}"),
            Action::Get => format!("GET {key}"),
            Action::Exists => format!("EXISTS {key}"),
        }
    }

    /// The value that the operation itself names and sets.
    pub(crate) fn value_to_write(&self) -> Option<&Bytes> {
        match self {
            Action::Put(value) | Action::CompareAndSwap { new: value, .. } => Some(value),
            Action::Delete | Action::Increment(_) | Action::Get | Action::Exists => None,
        }
    }
}

/// The value as a whole number, if it is one.
pub(super) fn number(value: &Bytes) -> Option<i64> {
    std::str::from_utf8(value).ok()?.parse().ok()
}

/// A key or a value, shortened for people.
pub(super) fn shown(bytes: &[u8]) -> String {
    let cut = bytes.get(..SHOWN_BYTES).unwrap_or(bytes);
    let dots = if cut.len() < bytes.len() { "..." } else { "" };
    format!("\"{}{dots}\"", cut.escape_ascii())
}

impl fmt::Display for Answer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Answer::Done => write!(f, "done"),
            Answer::Value(value) => write!(f, "{}", shown(value)),
            Answer::NotFound => write!(f, "not found"),
            Answer::Rejected => write!(f, "rejected"),
        }
    }
}
