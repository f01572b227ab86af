//! Searches for an order in which a correct store could have given all the answers for one key.

use std::collections::HashMap;

use super::store::{KeyState, execute, number};
use super::{Action, Answer, Operation, Time};

/// The result of a search.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Found {
    /// Such an order exists.
    Order,
    /// No such order exists.
    Nothing,
    /// The search reached its limit.
    Limit,
}

/// An operation with an answer.
struct Answered<'a> {
    invoked: Time,
    returned: Time,
    action: &'a Action,
    answer: &'a Answer,
}

/// An operation whose outcome is unknown.
struct Unknown<'a> {
    invoked: Time,
    action: &'a Action,
    /// An earlier operation with an unknown outcome that does the same.
    same_before: Option<usize>,
}

/// A beginning of an order of the operations.
#[derive(Clone)]
struct Prefix {
    /// The answered operations in this beginning.
    placed: Placed,
    /// The operations in it whose outcome is unknown.
    used: Used,
    /// The value of the key after them.
    state: KeyState,
    /// Whether the last operation that was placed has an unknown outcome.
    after_unknown: bool,
}

/// Searches depth first for an order of the operations on one key in which a correct store gives all their
/// answers (Wing and Gong). A `Prefix` is a beginning of such an order: which answered operations are `placed` in
/// it, which of those with an unknown outcome are `used`, and the value of the key after them. `starts` are the
/// values that the key may have at the beginning. The search gives up after `limit` prefixes.
pub(super) fn search(operations: &[&Operation], starts: &[KeyState], limit: usize) -> Found {
    let search = Search::new(operations);
    let mut seen = Seen::default();
    let mut open: Vec<Prefix> = starts
        .iter()
        .rev()
        .map(|state| Prefix {
            placed: Placed::default(),
            used: Used::new(search.unknown.len()),
            state: state.clone(),
            after_unknown: false,
        })
        .collect();
    while let Some(mut prefix) = open.pop() {
        search.place_observations(&mut prefix);
        // All answered operations are placed. The others need not have happened.
        if prefix.placed.first_missing == search.answered.len() {
            return Found::Order;
        }
        if !seen.is_new(&prefix) {
            continue;
        }
        if seen.count > limit {
            return Found::Limit;
        }
        let before = open.len();
        search.successors(&prefix, &mut open);
        // The most promising successor was found first. The end of `open` is taken first, so the order is
        // reversed.
        open[before..].reverse();
        if open.len() > limit {
            return Found::Limit;
        }
    }
    Found::Nothing
}

struct Search<'a> {
    /// Sorted by the time of their calls.
    answered: Vec<Answered<'a>>,
    unknown: Vec<Unknown<'a>>,
    values: HashMap<KeyState, Value>,
    /// Whether an increment has an unknown outcome. Then the key may hold numbers that no answer names.
    unknown_increments: bool,
}

/// The operations that are connected with one value of the key.
#[derive(Default)]
struct Value {
    /// Answered operations that are only possible if the key holds this value.
    needed_by: Vec<usize>,
    /// Answered operations, and operations with an unknown outcome, that can set this value.
    set_by: Vec<usize>,
    may_be_set_by: Vec<usize>,
}

/// For each value of the key: the operations that are only possible with it, and those that can write it. They are
/// given by their positions in the two lists.
fn by_value(answered: &[Answered<'_>], unknown: &[Unknown<'_>]) -> HashMap<KeyState, Value> {
    let mut values: HashMap<KeyState, Value> = HashMap::new();
    for (number, one) in answered.iter().enumerate() {
        if let Some(needed) = one.action.value_before(one.answer) {
            values.entry(needed).or_default().needed_by.push(number);
        }
        if let Some(set) = one.action.value_after(one.answer) {
            values.entry(set).or_default().set_by.push(number);
        }
    }
    for (number, one) in unknown.iter().enumerate() {
        // If an operation with an unknown outcome has any effect, it has succeeded.
        if let Some(set) = one.action.value_after(&Answer::Done) {
            values.entry(set).or_default().may_be_set_by.push(number);
        }
    }
    values
}

impl<'a> Search<'a> {
    /// Prepares the search for a linearizable order of the operations on one key. Sorts them by their calls into
    /// those with an answer and those whose outcome is unknown; refused operations and reads without an answer
    /// are left out. For each value of the key, notes which operations need it and which can set it, so that the
    /// search can stop early on a hopeless path.
    fn new(operations: &[&'a Operation]) -> Search<'a> {
        let mut answered = Vec::new();
        let mut unknown: Vec<Unknown<'_>> = Vec::new();
        let mut in_order = operations.to_vec();
        in_order.sort_by_key(|operation| operation.invoked);
        for operation in in_order {
            let (invoked, action) = (operation.invoked, &operation.action);
            match &operation.outcome {
                super::Outcome::Done {
                    returned, answer, ..
                } => answered.push(Answered {
                    invoked,
                    returned: *returned,
                    action,
                    answer,
                }),
                super::Outcome::Unknown if !action.reads() => {
                    // An earlier operation with an unknown outcome that does exactly the same.
                    let same_before = unknown.iter().rposition(|other| other.action == action);
                    unknown.push(Unknown {
                        invoked,
                        action,
                        same_before,
                    });
                }
                super::Outcome::Unknown | super::Outcome::Refused => {}
            }
        }
        let increments = |one: &Unknown<'_>| matches!(one.action, Action::Increment(_));
        Search {
            unknown_increments: unknown.iter().any(increments),
            values: by_value(&answered, &unknown),
            answered,
            unknown,
        }
    }

    /// Whether the key may change from this value: no answered operation that is still to be placed needs
    /// this value, or another operation can set it again.
    fn may_overwrite(&self, state: &KeyState, placed: &Placed, used: &Used) -> bool {
        let Some(value) = self.values.get(state) else {
            return true;
        };
        let missing = |number: &usize| !placed.contains(*number);
        !value.needed_by.iter().any(missing)
            || value.set_by.iter().any(missing)
            || value.may_be_set_by.iter().any(|one| !used.contains(*one))
            || self.unknown_increments && state.as_ref().and_then(number).is_some()
    }

    /// The answered operations that may come next in a linearization that holds those in `placed` already, as
    /// positions in `self.answered`, which is sorted by the time of the call. Also returns the earliest time at
    /// which an operation that is not placed yet was answered. Only operations that were called by then can come
    /// next.
    fn candidates(&self, placed: &Placed) -> (Vec<usize>, Time) {
        let mut candidates = Vec::new();
        let mut first_return = Time::MAX;
        for number in placed.first_missing..self.answered.len() {
            if placed.contains(number) {
                continue;
            }
            let operation = &self.answered[number];
            if operation.invoked > first_return {
                break;
            }
            first_return = first_return.min(operation.returned);
            candidates.push(number);
        }
        // A candidate may have been called after an end that was only found later.
        candidates.retain(|number| self.answered[*number].invoked <= first_return);
        (candidates, first_return)
    }

    /// Extends a beginning of a linearization by all operations that may come next, change nothing (reads, and
    /// writes that failed), and whose answer fits the present value of the key. Repeats that until none is left.
    /// Placing them early never prevents a solution, so the search need not branch for them.
    fn place_observations(&self, prefix: &mut Prefix) {
        loop {
            let (candidates, _) = self.candidates(&prefix.placed);
            let fitting = candidates.into_iter().filter(|number| {
                let Answered { action, answer, .. } = self.answered[*number];
                action.changed_nothing(answer) && execute(&prefix.state, action).1 == *answer
            });
            let fitting: Vec<usize> = fitting.collect();
            if fitting.is_empty() {
                return;
            }
            for number in fitting {
                prefix.placed.insert(number);
            }
            prefix.after_unknown = false;
        }
    }

    /// Adds to `found` every way to extend this beginning of a linearization by one operation. First come the
    /// answered operations that may be next and whose answer fits the present value (`state`) of the key.
    /// Operations with an unknown outcome are tried only if some answer does not fit, because only then can one
    /// of them be needed. `may_overwrite` drops paths that overwrite a value which is still needed.
    fn successors(&self, prefix: &Prefix, found: &mut Vec<Prefix>) {
        let (mut candidates, first_return) = self.candidates(&prefix.placed);
        candidates.sort_by_key(|number| self.answered[*number].returned);
        let mut one_does_not_fit = false;
        for number in candidates {
            let Answered { action, answer, .. } = self.answered[number];
            let (state, correct_answer) = execute(&prefix.state, action);
            if correct_answer != *answer {
                one_does_not_fit = true;
                continue;
            }
            let mut placed = prefix.placed.clone();
            placed.insert(number);
            // Another operation still has to see the present value, and nobody could set it again.
            if state != prefix.state && !self.may_overwrite(&prefix.state, &placed, &prefix.used) {
                continue;
            }
            found.push(Prefix {
                placed,
                used: prefix.used.clone(),
                state,
                after_unknown: false,
            });
        }
        let Prefix { placed, used, .. } = prefix;
        if !one_does_not_fit || !self.may_overwrite(&prefix.state, placed, used) {
            return;
        }
        for (number, unknown) in self.unknown.iter().enumerate() {
            // Of operations that do the same, the earlier one comes first. And if one operation without an answer
            // overwrites what another has just written, the order without that other one is the same.
            let twin_comes_first = unknown.same_before.is_some_and(|same| !used.contains(same));
            let overwrites = prefix.after_unknown && unknown.action.overwrites();
            if unknown.invoked > first_return
                || used.contains(number)
                || twin_comes_first
                || overwrites
            {
                continue;
            }
            let (state, _) = execute(&prefix.state, unknown.action);
            if state == prefix.state {
                continue;
            }
            let mut used = used.clone();
            used.insert(number);
            found.push(Prefix {
                placed: prefix.placed.clone(),
                used,
                state,
                after_unknown: true,
            });
        }
    }
}

const WORD: usize = u64::BITS as usize;

/// A set of answered operations. It holds nearly all of the first ones, so only the part after the first
/// missing one is stored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Placed {
    first_missing: usize,
    /// The bits from the word with the first missing operation on. The last word is never 0.
    words: Vec<u64>,
}

impl Placed {
    fn contains(&self, number: usize) -> bool {
        if number < self.first_missing {
            return true;
        }
        let word_index = number / WORD - self.first_missing / WORD;
        self.words
            .get(word_index)
            .is_some_and(|word| word & (1 << (number % WORD)) != 0)
    }

    fn insert(&mut self, number: usize) {
        let word_index = number / WORD - self.first_missing / WORD;
        if self.words.len() <= word_index {
            self.words.resize(word_index + 1, 0);
        }
        self.words[word_index] |= 1 << (number % WORD);
        let full = self.words.iter().take_while(|word| **word == u64::MAX);
        let full = full.count();
        self.words.drain(..full);
        let word = self.first_missing / WORD + full;
        let ones = self.words.first().map_or(0, |word| word.trailing_ones());
        self.first_missing = word * WORD + ones as usize;
    }
}

/// A set of operations with an unknown outcome.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Used(Box<[u64]>);

impl Used {
    fn new(of: usize) -> Used {
        Used(vec![0; of.div_ceil(WORD)].into())
    }

    fn contains(&self, number: usize) -> bool {
        self.0[number / WORD] & (1 << (number % WORD)) != 0
    }

    fn insert(&mut self, number: usize) {
        self.0[number / WORD] |= 1 << (number % WORD);
    }

    fn is_part_of(&self, other: &Used) -> bool {
        let mut pairs = self.0.iter().zip(&other.0);
        pairs.all(|(one, other)| one & !other == 0)
    }
}

/// The prefixes that the search has visited, by their answered operations and value. For each it keeps
/// which operations with an unknown outcome were used, and whether the last one was such an operation.
#[derive(Default)]
struct Seen {
    met: HashMap<(Placed, KeyState), Vec<(Used, bool)>>,
    count: usize,
}

impl Seen {
    /// Remembers a beginning of a linearization that the search has reached. Returns false if it need not be
    /// followed, because an earlier one leaves at least the same choices: it has the same answered operations and
    /// the same value, has used only a subset of these operations with an unknown outcome, and does not end with
    /// such an operation unless this one does. (After one of those, the search tries fewer next steps.)
    fn is_new(&mut self, prefix: &Prefix) -> bool {
        let Prefix {
            placed,
            used,
            state,
            after_unknown,
        } = prefix;
        let others = self.met.entry((placed.clone(), state.clone())).or_default();
        let covered = others.iter().any(|(other_used, other_after_unknown)| {
            (!other_after_unknown || *after_unknown) && other_used.is_part_of(used)
        });
        if covered {
            return false;
        }
        others.push((used.clone(), *after_unknown));
        self.count += 1;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::Placed;

    #[test]
    fn a_set_that_begins_full_is_the_same_however_it_was_filled() {
        let orders: [Vec<usize>; 3] = [
            (0..200).collect(),
            (0..200).rev().collect(),
            (0..200).step_by(2).chain((1..200).step_by(2)).collect(),
        ];
        for order in orders {
            let mut placed = Placed::default();
            for number in &order {
                assert!(!placed.contains(*number));
                placed.insert(*number);
                assert!(*number < placed.first_missing || placed.contains(*number));
            }
            assert_eq!(placed.first_missing, 200);
            assert_eq!(placed.words, [0xff], "{order:?}");
        }
    }
}
