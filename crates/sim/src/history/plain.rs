//! Simple checks that need no search. A correct history passes all of them, but passing them does not prove
//! that it is correct. They can always judge the whole history.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;

use super::store::{number, shown};
use super::{Action, Answer, Operation, Outcome, by_key, zones};

/// How many errors of one kind are reported.
const REPORTED_MAX: usize = 5;

/// Runs the quick checks on a history of a key-value store that should be linearizable. For each key: no read
/// returns a value that nobody wrote, no two values were held at the same time, and counters have possible sums.
/// Over all keys: no read sees an older log index than an earlier answer. Returns a sentence for each error, and
/// only a few of each kind.
pub fn check(history: &[Operation]) -> Vec<String> {
    let mut errors = Vec::new();
    for (key, operations) in by_key(history) {
        let key = shown(key);
        let mut report = |found: Vec<String>| {
            let sentences = found.into_iter().take(REPORTED_MAX);
            errors.extend(sentences.map(|sentence| format!("key {key}: {sentence}")));
        };
        // Both the writes (first argument) and the reads to check (second argument) come from the same list.
        report(unwritten_values(&operations, &operations));
        // Looks for two values that the key must have held at the same time.
        if let Some(found) = zones::contradiction(&operations) {
            let found = listed(&found);
            report(vec![format!("these cannot be reconciled:{found}")]);
        }
        report(wrong_sums(&operations));
    }
    errors.extend(indices_that_go_back(history).into_iter().take(REPORTED_MAX));
    errors
}

/// Checks stale reads. Each must return a value that was written, and that was not certainly overwritten at
/// the index which the answer names. At the same index all reads must return the same value.
pub fn check_stale(history: &[Operation], stale: &[Operation]) -> Vec<String> {
    let mut errors = Vec::new();
    let written = by_key(history);
    for (key, reads) in by_key(stale) {
        let key_shown = shown(key);
        let empty = Vec::new();
        let operations = written.get(key).unwrap_or(&empty);
        let mut found = unwritten_values(operations, &reads);
        found.extend(two_at_one_index(&reads));
        found.extend(overwritten_values(operations, &reads));
        let sentences = found.into_iter().take(REPORTED_MAX);
        errors.extend(sentences.map(|sentence| format!("key {key_shown}: {sentence}")));
    }
    errors
}

fn listed(operations: &[&Operation]) -> String {
    let lines = operations
        .iter()
        .map(|operation| format!("\n  {operation}"));
    lines.collect()
}

/// Finds reads of one key that returned a value which nobody had written. For each GET among `reads`, some write of that value
/// among `operations` must have been called before the GET returned. If the key was ever incremented, any number is accepted.
/// Returns an error message for each such read.
fn unwritten_values(operations: &[&Operation], reads: &[&Operation]) -> Vec<String> {
    // For each value, the time of the earliest call that may have written it.
    let mut first_written: HashMap<&Bytes, u64> = HashMap::new();
    let mut has_increments = false;
    for operation in operations {
        if operation.outcome == Outcome::Refused {
            continue;
        }
        has_increments |= matches!(operation.action, Action::Increment(_));
        if let Some(value) = operation.action.value_to_write() {
            let first = first_written.entry(value).or_insert(operation.invoked);
            *first = operation.invoked.min(*first);
        }
    }
    let errors = reads.iter().filter_map(|operation| {
        let (Action::Get, Some(Answer::Value(value))) = (&operation.action, operation.answer())
        else {
            return None;
        };
        let returned = operation.returned()?;
        let was_written = first_written.get(value).is_some_and(|it| *it <= returned);
        let may_be_sum = has_increments && number(value).is_some();
        (!was_written && !may_be_sum)
            .then(|| format!("nobody had written what this read:\n  {operation}"))
    });
    errors.collect()
}

/// For each value of one key, the operations that may have written it: all PUTs and swaps to that value, except
/// those that are known to have failed. Empty if the key was also incremented, because then the writer of a
/// number is not certain.
fn writers<'a>(operations: &[&'a Operation]) -> HashMap<&'a Bytes, Vec<&'a Operation>> {
    let mut writers: HashMap<&Bytes, Vec<&Operation>> = HashMap::new();
    for operation in operations {
        if matches!(operation.action, Action::Increment(_)) {
            return HashMap::new();
        }
        if let Some(value) = operation.action.value_to_write()
            && operation.outcome != Outcome::Refused
            && !matches!(
                operation.answer(),
                Some(Answer::Rejected | Answer::NotFound)
            )
        {
            writers.entry(value).or_default().push(operation);
        }
    }
    writers
}

/// Checks the operations on a key that was only incremented, by positive numbers, and read; other keys pass.
/// Every read must return at least the sum of the increments that were acknowledged before its call, and at most
/// the sum of those that were called before its answer. No two increments may have returned the same sum. Returns
/// a sentence for each error.
fn wrong_sums(operations: &[&Operation]) -> Vec<String> {
    let mut increments: Vec<(&Operation, i128)> = Vec::new();
    let mut reads = Vec::new();
    for operation in operations {
        match operation.action {
            Action::Increment(amount) if amount > 0 => increments.push((operation, amount.into())),
            Action::Get => reads.push(operation),
            Action::Exists => {}
            _ => return Vec::new(),
        }
    }
    increments.retain(|(operation, _)| operation.outcome != Outcome::Refused);
    // Errors for increments that returned the same sum.
    let mut errors = equal_sums(&increments);
    // For each moment: the sum of the increments that were called until then, and of those that were answered.
    let mut called_sums: Vec<(u64, i128)> = Vec::new();
    let mut answered_sums: Vec<(u64, i128)> = Vec::new();
    for (operation, amount) in &increments {
        called_sums.push((operation.invoked, *amount));
        if let Some(returned) = operation.returned() {
            answered_sums.push((returned, *amount));
        }
    }
    let (called_sums, answered_sums) = (running_sums(called_sums), running_sums(answered_sums));
    for read in reads {
        let sum = match read.answer() {
            Some(Answer::Value(value)) => number(value).map(i128::from),
            Some(Answer::NotFound) => Some(0),
            _ => continue,
        };
        let returned = read.returned().unwrap_or_default();
        // `sum_where` gives the running sum at the last time that meets the condition.
        let least = sum_where(&answered_sums, |time| time < read.invoked);
        let most = sum_where(&called_sums, |time| time <= returned);
        // `None`: the read returned something that is not a number.
        if sum.is_none_or(|sum| sum < least || sum > most) {
            errors.push(format!(
                "{least} was acknowledged before this read, and {most} was asked for by its end:\n  {read}"
            ));
        }
    }
    errors
}

/// Finds increments that have returned the same sum.
fn equal_sums(additions: &[(&Operation, i128)]) -> Vec<String> {
    let mut found = Vec::new();
    let mut by_sum = BTreeMap::new();
    for (operation, _) in additions {
        if let Some(Answer::Value(sum)) = operation.answer()
            && let Some(sum) = number(sum)
            && let Some(other) = by_sum.insert(sum, operation)
        {
            found.push(format!("two have the same sum:\n  {other}\n  {operation}"));
        }
    }
    found
}

fn running_sums(mut steps: Vec<(u64, i128)>) -> Vec<(u64, i128)> {
    steps.sort_unstable();
    let mut sum = 0;
    for (_, step) in &mut steps {
        sum += *step;
        *step = sum;
    }
    steps
}

fn sum_where(sums: &[(u64, i128)], holds: impl Fn(u64) -> bool) -> i128 {
    let count = sums.partition_point(|(at, _)| holds(*at));
    count.checked_sub(1).map_or(0, |last| sums[last].1)
}

/// For each item, the greatest one up to there. Of equal ones the first counts.
fn running_max<T: Copy>(items: impl Iterator<Item = T>, key: impl Fn(&T) -> u64) -> Vec<T> {
    let mut maxima: Vec<T> = Vec::new();
    for item in items {
        let earlier = maxima.last().filter(|max| key(max) >= key(&item));
        maxima.push(earlier.copied().unwrap_or(item));
    }
    maxima
}

/// Each answer of the store names the log index of the state that it saw. Checks that a linearizable read never
/// names a lower index than an operation, on any key, that was answered before the read was called. Returns a
/// sentence for each error.
fn indices_that_go_back(history: &[Operation]) -> Vec<String> {
    let mut answered: Vec<(u64, &Operation)> = history
        .iter()
        .filter_map(|one| Some((one.index()?, one)))
        .collect();
    answered.sort_by_key(|(_, one)| one.returned());
    // `highest[n]` is the one with the highest index among `answered[..=n]`.
    let highest = running_max(answered.iter().copied(), |(index, _)| *index);
    let mut found = Vec::new();
    for (index, read) in answered.iter().filter(|(_, one)| one.action.reads()) {
        // How many operations were answered before this read was called. They are at the front of the sorted list.
        let before = answered.partition_point(|(_, one)| one.precedes(read));
        if let Some((higher, earlier)) = before.checked_sub(1).map(|last| highest[last])
            && higher > *index
        {
            found.push(format!(
                "the second saw an older state than the first had seen:\n  {earlier}\n  {read}"
            ));
        }
    }
    found
}

fn two_at_one_index(reads: &[&Operation]) -> Vec<String> {
    let mut at: BTreeMap<u64, &Operation> = BTreeMap::new();
    let mut found = Vec::new();
    for read in reads {
        if let (Action::Get, Some(index)) = (&read.action, read.index()) {
            let first = at.entry(index).or_insert(read);
            if first.answer() != read.answer() {
                found.push(format!("at one index there are two:\n  {first}\n  {read}"));
            }
        }
    }
    found
}

/// Finds stale reads of one key that returned an overwritten value. A stale read may return an old state, but it names the log
/// index of that state. Suppose that it returns the value of write A. That is an error if a write B was called after A had been
/// answered, and B was certainly executed at or before the read's index. `operations` has the writes. Only values with exactly
/// one possible writer are checked. Returns an error message for each error.
fn overwritten_values(operations: &[&Operation], reads: &[&Operation]) -> Vec<String> {
    let writers = writers(operations);
    // Writes that were certainly executed at or before an index, as (index, write, proof). The proof is the write
    // itself if it was acknowledged, or a read that saw its value.
    let mut executed: Vec<(u64, &Operation, &Operation)> = Vec::new();
    // The stale reads, as (index, the write whose value it returned, read).
    let mut stale_reads: Vec<(u64, &Operation, &Operation)> = Vec::new();
    for operation in operations {
        if let (Some(_), Some(index)) = (operation.action.value_to_write(), operation.index())
            && operation.answer() == Some(&Answer::Done)
        {
            executed.push((index, operation, operation));
        }
    }
    for read in reads {
        if let (Action::Get, Some(Answer::Value(value)), Some(index)) =
            (&read.action, read.answer(), read.index())
            && let Some([write_a]) = writers.get(value).map(Vec::as_slice)
        {
            executed.push((index, write_a, read));
            stale_reads.push((index, write_a, read));
        }
    }
    executed.sort_by_key(|(index, ..)| *index);
    // `called_last[n]` is the one whose write was called last among `executed[..=n]`.
    let called_last = running_max(executed.iter().copied(), |(_, write, _)| write.invoked);
    let mut found = Vec::new();
    for (index, write_a, read) in stale_reads {
        // Among the writes that were executed by this index, the one that was called last is the best candidate for B.
        let count = executed.partition_point(|(other, ..)| *other <= index);
        if let Some((_, write_b, proof)) = count.checked_sub(1).map(|last| called_last[last])
            && write_a.precedes(write_b)
        {
            let mut all = vec![write_a, write_b, proof, read];
            all.dedup(); // The proof may be the same operation as its neighbour in the list.
            found.push(format!(
                "a stale read returned what was overwritten at its index:{}",
                listed(&all)
            ));
        }
    }
    found
}
