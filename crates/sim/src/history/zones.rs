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
    writer: Option<&'a Operation>,
    /// The operation that was answered first, and when.
    answered_first: &'a Operation,
    first_answer_at: Time,
    /// The operation that was called last.
    called_last: &'a Operation,
}

/// A quick test of linearizability for one key, without a search. Returns two to six operations that contradict each other, in
/// the order of their calls. `None` if there is no simple contradiction; the history may still be wrong.
///
/// A `Zone` is a value that only one operation can have written, with the operations that wrote or saw it. If their first answer
/// came before their last call, the key held the value during the whole interval between the two. Otherwise it held the value at
/// least at one moment between them.
pub(super) fn contradiction<'a>(operations: &[&'a Operation]) -> Option<Vec<&'a Operation>> {
    let zones = zones(operations);
    // An operation saw a value and ended before the only operation that can have set it was called.
    let seen_before_written = zones.iter().find_map(|zone| {
        let writer = zone.writer?;
        (zone.first_answer_at < writer.invoked).then(|| vec![writer, zone.answered_first])
    });
    let (mut intervals, moments): (Vec<Zone<'_>>, Vec<Zone<'_>>) = zones
        .into_iter()
        .partition(|zone| zone.first_answer_at < zone.called_last.invoked);
    intervals.sort_by_key(|zone| zone.first_answer_at);
    // Two intervals overlap, so the key had two values at the same time.
    let overlap = intervals
        .windows(2)
        .find(|pair| pair[1].first_answer_at < pair[0].called_last.invoked)
        .map(|pair| pair[0].members().chain(pair[1].members()).collect());
    // All possible times of a moment lie inside the interval of another value. Only the last interval that begins before them is
    // tried.
    let moment_inside_interval = moments.iter().find_map(|moment| {
        let before =
            intervals.partition_point(|zone| zone.first_answer_at < moment.called_last.invoked);
        let zone = &intervals[before.checked_sub(1)?];
        (moment.first_answer_at < zone.called_last.invoked)
            .then(|| zone.members().chain(moment.members()).collect())
    });
    let mut found: Vec<&Operation> = seen_before_written.or(overlap).or(moment_inside_interval)?;
    found.sort_by_key(|operation| operation.invoked);
    found.dedup_by(|one, other| std::ptr::eq(*one, *other));
    Some(found)
}

impl<'a> Zone<'a> {
    fn at(operation: &'a Operation, returned: Time) -> Zone<'a> {
        Zone {
            writer: None,
            answered_first: operation,
            first_answer_at: returned,
            called_last: operation,
        }
    }

    fn members(&self) -> impl Iterator<Item = &'a Operation> {
        let ends = [self.answered_first, self.called_last];
        self.writer.into_iter().chain(ends)
    }
}

/// Prepares a quick test of linearizability for one key. Groups the answered operations by the value that they wrote
/// (`value_after`) or saw (`value_before`). Each group is a `Zone`. Its first answer and its last call bound the time during
/// which the key held the value. Only a value with exactly one possible writer gets a zone, because only such a value is held
/// during a single interval.
fn zones<'a>(operations: &[&'a Operation]) -> Vec<Zone<'a>> {
    // First pass: the possible writers of each value. A write with an unknown outcome may have succeeded.
    let mut writers: HashMap<KeyState, Vec<&Operation>> = HashMap::new();
    let mut has_unanswered_increment = false;
    for operation in operations {
        let written = match &operation.outcome {
            Outcome::Refused => None,
            Outcome::Unknown => operation.action.value_after(&Answer::Done),
            Outcome::Done { answer, .. } => operation.action.value_after(answer),
        };
        if let Some(written) = written {
            writers.entry(written).or_default().push(operation);
        }
        let increment = matches!(operation.action, Action::Increment(_));
        // An increment without an answer may have written any number.
        has_unanswered_increment |= increment && operation.outcome == Outcome::Unknown;
    }
    // Second pass: build the zones.
    let mut zones_by_value: HashMap<KeyState, Zone<'_>> = HashMap::new();
    let mut all_zones = Vec::new();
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
                all_zones.push(Zone::at(operation, *returned));
                continue;
            };
            let Some([writer]) = writers.get(state).map(Vec::as_slice) else {
                continue; // The value has no writer, or several.
            };
            if has_unanswered_increment && number(value).is_some() {
                continue;
            }
            let zone = zones_by_value.entry(state.clone()).or_insert_with(|| Zone {
                writer: Some(writer),
                called_last: writer,
                ..Zone::at(operation, *returned)
            });
            if *returned < zone.first_answer_at {
                (zone.answered_first, zone.first_answer_at) = (operation, *returned);
            }
            if operation.invoked > zone.called_last.invoked {
                zone.called_last = operation;
            }
        }
    }
    all_zones.extend(zones_by_value.into_values());
    // Sorted, because the order of a hash table is random.
    all_zones.sort_by_key(|zone| (zone.first_answer_at, zone.called_last.invoked));
    all_zones
}
