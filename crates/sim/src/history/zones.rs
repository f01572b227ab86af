//! A contradiction between two values, found without a search.
//!
//! If only one operation can have set a value, the key holds that value during one interval, and never again.
//! (Each delete, and each answer that the key does not exist, is an interval of one moment.) Of all
//! operations that set or saw the value, one ended first, at `f`, and one was called last, at `s`. So the
//! interval begins at `f` or earlier and ends at `s` or later. If `f < s`, the key certainly holds the value
//! from `f` to `s` (Gibbons and Korach call that a zone), and no other value may be seen or set in that time:
//! there may be no other value with `s' > f` and `f' < s`.
//!
//! For keys that are only put and read, each value once, this is all there is to linearizability.

use std::collections::HashMap;

use super::store::{KeyState, number};
use super::{Action, Answer, Operation, Outcome, Time};

/// All operations that set or saw one value.
struct Zone<'a> {
    /// The only operation that can have set the value, if that is known.
    setter: Option<&'a Operation>,
    /// The operation that was answered first, and when.
    first: &'a Operation,
    first_answer: Time,
    /// The operation that was called last.
    last: &'a Operation,
}

/// A quick test of linearizability for one key, without a search. Returns two to six operations that contradict each other, in
/// the order of their calls. `None` if there is no simple contradiction; the history may still be wrong.
///
/// A `Zone` is a value that only one operation (`setter`) can have written, with all operations that wrote or saw it. Of those,
/// `first` was answered first, at `first_answer`, and `last` was called last. If `first` was answered before `last` was called,
/// the key held the value during the whole interval between the two. Otherwise it held the value at least at one moment between
/// them.
pub(super) fn contradiction<'a>(operations: &[&'a Operation]) -> Option<Vec<&'a Operation>> {
    let zones = zones(operations);
    // An operation saw a value and ended before the only operation that can have set it was called.
    let seen_before_written = zones.iter().find_map(|zone| {
        let setter = zone.setter?;
        (zone.first_answer < setter.invoked).then(|| vec![setter, zone.first])
    });
    // `held`: the zones with a whole interval. `momentary`: the zones with only a moment.
    let (mut held, momentary): (Vec<Zone<'_>>, Vec<Zone<'_>>) = zones
        .into_iter()
        .partition(|zone| zone.first_answer < zone.last.invoked);
    held.sort_by_key(|zone| zone.first_answer);
    // Two intervals overlap, so the key had two values at the same time.
    let overlap = held
        .windows(2)
        .find(|pair| pair[1].first_answer < pair[0].last.invoked)
        .map(|pair| pair[0].members().chain(pair[1].members()).collect());
    // All possible times of a moment lie inside the interval of another value. Only the last interval that begins before them is
    // tried.
    let within = momentary.iter().find_map(|moment| {
        let before = held.partition_point(|zone| zone.first_answer < moment.last.invoked);
        let zone = &held[before.checked_sub(1)?];
        (moment.first_answer < zone.last.invoked)
            .then(|| zone.members().chain(moment.members()).collect())
    });
    let mut found: Vec<&Operation> = seen_before_written.or(overlap).or(within)?;
    found.sort_by_key(|operation| operation.invoked);
    found.dedup_by(|one, other| std::ptr::eq(*one, *other));
    Some(found)
}

impl<'a> Zone<'a> {
    fn at(operation: &'a Operation, returned: Time) -> Zone<'a> {
        Zone {
            setter: None,
            first: operation,
            first_answer: returned,
            last: operation,
        }
    }

    fn members(&self) -> impl Iterator<Item = &'a Operation> {
        let all = [self.setter, Some(self.first), Some(self.last)];
        all.into_iter().flatten()
    }
}

/// Prepares a quick test of linearizability for one key. Groups the answered operations by the value that they wrote
/// (`value_after`) or saw (`value_before`). Each group is a `Zone`, which keeps the operation that was answered `first` and the
/// one that was called `last`: these two bound the time during which the key held the value. Only a value with exactly one
/// possible writer (`setter`) gets a zone, because only such a value is held during a single interval.
fn zones<'a>(operations: &[&'a Operation]) -> Vec<Zone<'a>> {
    // First pass: the possible writers of each value. A write with an unknown outcome may have succeeded.
    let mut setters: HashMap<KeyState, Vec<&Operation>> = HashMap::new();
    let mut numbers_are_unsure = false;
    for operation in operations {
        let written = match &operation.outcome {
            Outcome::Refused => None,
            Outcome::Unknown => operation.action.value_after(&Answer::Done),
            Outcome::Done { answer, .. } => operation.action.value_after(answer),
        };
        if let Some(written) = written {
            setters.entry(written).or_default().push(operation);
        }
        let increment = matches!(operation.action, Action::Increment(_));
        // An increment without an answer may have written any number.
        numbers_are_unsure |= increment && operation.outcome == Outcome::Unknown;
    }
    // Second pass: build the zones.
    let mut zones: HashMap<KeyState, Zone<'_>> = HashMap::new();
    let mut found = Vec::new();
    for operation in operations {
        let Outcome::Done {
            returned, answer, ..
        } = &operation.outcome
        else {
            continue;
        };
        let (seen, written) = (
            operation.action.value_before(answer),
            operation.action.value_after(answer),
        );
        for state in [&seen, &written].into_iter().flatten() {
            let Some(value) = state else {
                // The key is absent. That can happen many times, so each such operation is a zone of its own.
                found.push(Zone::at(operation, *returned));
                continue;
            };
            let Some([setter]) = setters.get(state).map(Vec::as_slice) else {
                continue;
            };
            if numbers_are_unsure && number(value).is_some() {
                continue;
            }
            let zone = zones.entry(state.clone()).or_insert_with(|| Zone {
                setter: Some(setter),
                last: setter,
                ..Zone::at(operation, *returned)
            });
            if *returned < zone.first_answer {
                (zone.first, zone.first_answer) = (operation, *returned);
            }
            if operation.invoked > zone.last.invoked {
                zone.last = operation;
            }
        }
    }
    found.extend(zones.into_values());
    // Sorted, because the order of a hash table is random.
    found.sort_by_key(|zone| (zone.first_answer, zone.last.invoked));
    found
}
