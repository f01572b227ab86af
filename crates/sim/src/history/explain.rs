//! Finds a small part of a history that is already contradictory, so that a person can understand what went
//! wrong.

use bytes::Bytes;

use super::search::{Found, search};
use super::store::{KeyState, number};
use super::{Answer, Operation, Outcome, Time, Violation};

/// Single operations are left out one by one only if there are no more than this.
const MAX_OPERATIONS_TO_THIN_OUT: usize = 200;

/// The operations on this key are not linearizable. Shrinks them to a small counterexample that a person can read: cuts off the
/// end of the history, then its beginning, and then drops single operations. After each cut, the `window` that is left must still
/// have no valid order. `limit` bounds each search for an order.
pub(super) fn explain(key: &Bytes, operations: &[&Operation], limit: usize) -> Violation {
    // `starts` are the values that the key may have before the window. `None`: it does not exist.
    let is_contradictory = |window: &[Operation], starts: &[KeyState]| {
        let window: Vec<&Operation> = window.iter().collect();
        search(&window, starts, limit) == Found::Nothing
    };
    let absent = [None];
    let mut window =
        shortest_failing_prefix(operations, |window| is_contradictory(window, &absent));
    // Without its beginning, the window must be contradictory whatever the key held before.
    let starts = possible_starts(&window);
    let mut beginning_was_cut = false;
    if let Some(later) =
        shortest_failing_suffix(&window, |window| is_contradictory(window, &starts))
    {
        window = later;
        beginning_was_cut = true;
    }
    let starts: &[KeyState] = if beginning_was_cut { &starts } else { &absent };
    window.sort_by_key(|operation| operation.invoked);
    let mut essential = window.clone();
    // Dropping single operations costs one search for each, so it is done only for a small window.
    if window.len() <= MAX_OPERATIONS_TO_THIN_OUT {
        thin_out(&mut essential, |window| is_contradictory(window, starts));
    }
    // The report has two lists: the answered operations that form the contradiction, and all other writes of the window.
    essential.retain(|operation| operation.returned().is_some());
    window.retain(|operation| {
        let writes = operation.outcome != Outcome::Refused && !operation.action.reads();
        writes && !essential.contains(operation)
    });
    Violation {
        key: key.clone(),
        contradiction: essential,
        others: window,
        total: operations.len(),
        any_start: beginning_was_cut,
    }
}

/// The `operations` on one key are not linearizable. Returns the shortest beginning of this history that is already not
/// linearizable (`is_contradictory`). Finds it by binary search over the times at which answers arrived.
fn shortest_failing_prefix(
    operations: &[&Operation],
    is_contradictory: impl Fn(&[Operation]) -> bool,
) -> Vec<Operation> {
    let mut moments: Vec<Time> = operations.iter().filter_map(|one| one.returned()).collect();
    moments.sort_unstable();
    // The operations that were called by this moment. Those that were answered later get an unknown outcome.
    let known_at = |moment: Time| until(operations, moment);
    let (mut low, mut high) = (0, moments.len() - 1);
    while low < high {
        let middle = (low + high) / 2;
        if is_contradictory(&known_at(moments[middle])) {
            high = middle;
        } else {
            low = middle + 1;
        }
    }
    known_at(moments[high])
}

/// The history as it was known at this moment: operations without an answer yet have an unknown outcome.
fn until(operations: &[&Operation], moment: Time) -> Vec<Operation> {
    let begun = operations.iter().filter(|one| one.invoked <= moment);
    let answers = |one: &Operation| one.returned().is_some_and(|at| at <= moment);
    begun.map(|one| with_answer_if(one, answers)).collect()
}

/// A copy of the operation. If it has an answer and `keeps_answer` is false, the answer is forgotten.
fn with_answer_if(operation: &Operation, keeps_answer: impl Fn(&Operation) -> bool) -> Operation {
    let mut operation = operation.clone();
    if operation.returned().is_some() && !keeps_answer(&operation) {
        operation.outcome = Outcome::Unknown;
    }
    operation
}

/// `window` is a history of one key that is not linearizable. Cuts off as much of its beginning as possible, so that the rest is
/// still not linearizable (`is_contradictory`). Finds the cut by binary search over the times at which answers arrived. Returns
/// the rest; `None` if no cut was found that keeps the contradiction.
fn shortest_failing_suffix(
    window: &[Operation],
    is_contradictory: impl Fn(&[Operation]) -> bool,
) -> Option<Vec<Operation>> {
    let mut moments: Vec<Time> = window.iter().filter_map(Operation::returned).collect();
    moments.sort_unstable();
    // The history without the answers that came up to this moment.
    let history_after = |moment: Time| -> Vec<Operation> {
        let is_answered_later = |one: &Operation| one.returned().is_some_and(|at| at > moment);
        let answered_later = window.iter().filter(|one| is_answered_later(one));
        let first_call = answered_later.map(|one| one.invoked).min();
        // Drop the operations that ended before `first_call`. An operation that ended later, but by `moment`, may have taken
        // effect among the later ones. It stays with an unknown outcome, like those that never got an answer.
        let kept = window.iter();
        let kept = kept.filter(|one| one.returned().is_none() || one.returned() >= first_call);
        kept.map(|one| with_answer_if(one, is_answered_later))
            .collect()
    };
    let mut found = None;
    let (mut low, mut high) = (0, moments.len());
    while low < high {
        let middle = (low + high) / 2;
        let later = history_after(moments[middle]);
        if is_contradictory(&later) {
            found = Some(later);
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    found
}

/// When the beginning of a key's history is cut off, the value of the key before the remaining operations (`window`) is unknown.
/// Returns all values that a check of linearizability must try for it: absent (`None`), each value that the operations write,
/// expect or return, and the number before each increment. "anything else" and "0" stand for all other texts and numbers.
fn possible_starts(window: &[Operation]) -> Vec<KeyState> {
    let mut values: Vec<Bytes> = vec![
        Bytes::from_static(b"anything else"),
        Bytes::from_static(b"0"),
    ];
    for operation in window {
        values.extend(operation.action.value_to_write().cloned());
        if let super::Action::CompareAndSwap { old, .. } = &operation.action {
            values.push(old.clone());
        }
        if let Some(Answer::Value(value)) = operation.answer() {
            values.push(value.clone());
            if let super::Action::Increment(by) = operation.action
                && let Some(before) = number(value).and_then(|sum| sum.checked_sub(by))
            {
                values.push(Bytes::from(before.to_string()));
            }
        }
    }
    values.sort();
    values.dedup();
    std::iter::once(None)
        .chain(values.into_iter().map(Some))
        .collect()
}

/// Shrinks a history of one key that is not linearizable, to make the counterexample easier to read. Goes from the last operation
/// to the first, and tries to do without each answered one. The attempt is undone if the rest is no longer contradictory.
fn thin_out(window: &mut Vec<Operation>, is_contradictory: impl Fn(&[Operation]) -> bool) {
    window.retain(|operation| operation.outcome != Outcome::Refused); // Refused operations had no effect.
    for position in (0..window.len()).rev() {
        let operation = window[position].clone();
        let Some(answer) = operation.answer() else {
            continue;
        };
        if operation.action.changed_nothing(answer) {
            // A read, or a write that failed: remove it.
            window.remove(position);
            if !is_contradictory(window) {
                window.insert(position, operation);
            }
        } else {
            // A write is kept, because other operations may have seen its value. Only its answer is erased.
            window[position].outcome = Outcome::Unknown;
            if !is_contradictory(window) {
                window[position] = operation;
            }
        }
    }
}
