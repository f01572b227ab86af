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
    placed_answered: Placed,
    /// The operations in it whose outcome is unknown.
    placed_unknown: Used,
    /// The value of the key after them.
    state: KeyState,
    /// Whether the last operation that was placed has an unknown outcome.
    ends_with_unknown: bool,
}

/// Checks the operations on one key for linearizability, by a depth-first search for an order in which a correct store gives all
/// their answers (Wing and Gong). `starts` are the values that the key may have at the beginning. Returns `Order` if there is
/// such an order, `Nothing` if there is none, and `Limit` if the search gives up after `limit` prefixes.
///
/// A `Prefix` is a beginning of an order, with the value of the key after it (`state`). "Unknown" are the writes that got no
/// answer, and so may or may not have happened.
pub(super) fn search(operations: &[&Operation], starts: &[KeyState], limit: usize) -> Found {
    let search = Search::new(operations);
    let mut seen = Seen::default();
    let mut stack: Vec<Prefix> = starts
        .iter()
        .rev()
        .map(|state| Prefix {
            placed_answered: Placed::default(),
            placed_unknown: Used::new(search.unknown.len()),
            state: state.clone(),
            ends_with_unknown: false,
        })
        .collect();
    while let Some(mut prefix) = stack.pop() {
        // Reads that fit the current value can be appended at once, without branching.
        search.place_observations(&mut prefix);
        // All answered operations are placed. The others need not have happened.
        if prefix.placed_answered.first_missing == search.answered.len() {
            return Found::Order;
        }
        if !seen.is_new(&prefix) {
            continue;
        }
        if seen.count > limit {
            return Found::Limit;
        }
        let before = stack.len();
        search.successors(&prefix, &mut stack);
        // The most promising successor was pushed first. Reverse them, so that it is popped first.
        stack[before..].reverse();
        if stack.len() > limit {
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
    /// Answered operations that compare the key with this value, and whether one with an unknown outcome does.
    compared_by: Vec<usize>,
    may_be_compared: bool,
}

/// Builds an index for the check of linearizability of one key. For each value, it lists the answered operations whose answer is
/// only possible if the key held that value (`needed_by`), the answered operations that wrote it (`set_by`), and the operations
/// with an unknown outcome that may have written it (`may_be_set_by`). Operations are given by their positions in `answered` or
/// `unknown`. It also notes who compares the key with the value. With this index the search avoids overwriting a value that is still
/// needed, and finds the values that nobody looks at.
fn by_value(answered: &[Answered<'_>], unknown: &[Unknown<'_>]) -> HashMap<KeyState, Value> {
    let mut values: HashMap<KeyState, Value> = HashMap::new();
    for (number, one) in answered.iter().enumerate() {
        if let Some(needed) = one.action.value_before(one.answer) {
            values.entry(needed).or_default().needed_by.push(number);
        }
        if let Some(set) = one.action.value_after(one.answer) {
            values.entry(set).or_default().set_by.push(number);
        }
        if let Action::CompareAndSwap { old, .. } = one.action {
            values
                .entry(Some(old.clone()))
                .or_default()
                .compared_by
                .push(number);
        }
    }
    for (number, one) in unknown.iter().enumerate() {
        // If an operation with an unknown outcome has any effect, it has succeeded.
        if let Some(set) = one.action.value_after(&Answer::Done) {
            values.entry(set).or_default().may_be_set_by.push(number);
        }
        if let Action::CompareAndSwap { old, .. } = one.action {
            values.entry(Some(old.clone())).or_default().may_be_compared = true;
        }
    }
    values
}

impl<'a> Search<'a> {
    /// Prepares the search for a linearizable order of the operations on one key. Splits them into two lists, each sorted by the
    /// time of the call: operations with an answer, and writes whose outcome is unknown. Refused operations and reads without an
    /// answer say nothing about the key, and are left out.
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
                    // The latest earlier write with an unknown outcome that does exactly the same. The search uses equal writes
                    // only in order.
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
            // With such an increment, the key may hold numbers that appear in no answer.
            unknown_increments: unknown.iter().any(increments),
            // For each value, which operations need it and which can write it. This lets the search drop hopeless paths early.
            values: by_value(&answered, &unknown),
            answered,
            unknown,
        }
    }

    /// Whether the key may change from this value: no answered operation that is still to be placed needs
    /// this value, or another operation can set it again before any operation that needs it has returned.
    fn may_overwrite(&self, state: &KeyState, placed: &Placed, used: &Used) -> bool {
        let Some(value) = self.values.get(state) else {
            return true;
        };
        let missing = |number: &usize| (!placed.contains(*number)).then(|| &self.answered[*number]);
        let needing = value.needed_by.iter().filter_map(missing);
        let Some(due) = needing.map(|one| one.returned).min() else {
            return true;
        };
        let mut setting = value.set_by.iter().filter_map(missing);
        let may_set = |one: &usize| !used.contains(*one) && self.unknown[*one].invoked <= due;
        setting.any(|one| one.invoked <= due)
            || value.may_be_set_by.iter().any(may_set)
            || self.unknown_increments && state.as_ref().and_then(number).is_some()
    }

    /// Whether this is a PUT whose value no remaining operation reads, compares or increments. All such PUTs have the same effect.
    fn is_unread_put(&self, action: &Action, placed: &Placed) -> bool {
        let Action::Put(value) = action else {
            return false;
        };
        let users = &self.values[&Some(value.clone())];
        // Looks from the end: an operation that is not placed yet is most likely there.
        let are_placed = |all: &[usize]| all.iter().rev().all(|one| placed.contains(*one));
        are_placed(&users.needed_by)
            && are_placed(&users.compared_by)
            && !users.may_be_compared
            && number(value).is_none()
    }

    /// For the search for a linearizable order: which answered operations may come next, after those that are in the order
    /// already (`placed`)? An operation cannot come next if another unplaced operation returned before it was called. Returns the
    /// candidates as positions in `self.answered`, which is sorted by the time of the call. Also returns the earliest time at
    /// which an unplaced operation returned.
    fn candidates(&self, placed: &Placed) -> (Vec<usize>, Time) {
        let mut candidates = Vec::new();
        let mut first_return = Time::MAX;
        // All operations before `first_missing` are placed.
        for (number, operation) in self.answered.iter().enumerate().skip(placed.first_missing) {
            if placed.contains(number) {
                continue;
            }
            if operation.invoked > first_return {
                break;
            }
            first_return = first_return.min(operation.returned);
            candidates.push(number);
        }
        // `first_return` may have fallen after a candidate was added, so check them all against its final value.
        candidates.retain(|number| self.answered[*number].invoked <= first_return);
        (candidates, first_return)
    }

    /// A step of the search for a linearizable order of the operations on one key. `prefix` is the order so far. Appends to it
    /// all operations that may come next, change nothing (reads, and writes that failed), and whose answer fits the current value
    /// of the key (`prefix.state`). Repeats that until none is left. Placing them early never prevents a solution, so the search
    /// need not branch for them.
    fn place_observations(&self, prefix: &mut Prefix) {
        loop {
            let (candidates, _) = self.candidates(&prefix.placed_answered);
            let fitting = candidates.into_iter().filter(|number| {
                let Answered { action, answer, .. } = self.answered[*number];
                // `execute` gives the new value and the answer of a correct store.
                action.changed_nothing(answer) && execute(&prefix.state, action).1 == *answer
            });
            let fitting: Vec<usize> = fitting.collect();
            if fitting.is_empty() {
                return;
            }
            for number in fitting {
                prefix.placed_answered.insert(number);
            }
            prefix.ends_with_unknown = false; // The order no longer ends with an operation whose outcome is unknown.
        }
    }

    /// A step of the search for a linearizable order of the operations on one key. `prefix` is the order so far, with the value
    /// of the key after it (`state`). Adds to `found` the useful ways to extend it by one operation. Answered operations are
    /// added first, in the order of their return.
    fn successors(&self, prefix: &Prefix, found: &mut Vec<Prefix>) {
        // First the answered operations that may come next, if a correct store would give their answer now.
        let (mut candidates, first_return) = self.candidates(&prefix.placed_answered);
        candidates.sort_by_key(|number| self.answered[*number].returned);
        let mut some_answer_does_not_fit = false;
        let mut tried = Vec::new();
        for number in candidates {
            let Answered { action, answer, .. } = self.answered[number];
            let (state, correct_answer) = execute(&prefix.state, action);
            if correct_answer != *answer {
                some_answer_does_not_fit = true;
                continue;
            }
            // Of several operations that do the same, only the one that returns first is tried: in a valid order that begins with
            // another one, the two can swap places. `None` stands for all PUTs that nobody reads.
            let effect = (!self.is_unread_put(action, &prefix.placed_answered)).then_some(action);
            if tried.contains(&effect) {
                continue;
            }
            tried.push(effect);
            let mut placed_answered = prefix.placed_answered.clone();
            placed_answered.insert(number);
            // A dead end: an unplaced operation still needs the current value, and no remaining write could bring it back.
            if state != prefix.state
                && !self.may_overwrite(&prefix.state, &placed_answered, &prefix.placed_unknown)
            {
                continue;
            }
            found.push(Prefix {
                placed_answered,
                placed_unknown: prefix.placed_unknown.clone(),
                state,
                ends_with_unknown: false,
            });
        }
        // Then the writes with an unknown outcome. One of them is needed only if some answer does not fit the current value.
        let (answered, unknown) = (&prefix.placed_answered, &prefix.placed_unknown);
        if !some_answer_does_not_fit || !self.may_overwrite(&prefix.state, answered, unknown) {
            return;
        }
        self.add_unknown_writes(prefix, first_return, found);
    }

    /// A step of the search for a linearizable order of the operations on one key. `prefix` is the order so far, with the value
    /// of the key after it (`state`). Adds to `found` the useful ways to extend it by one write whose outcome is unknown.
    /// `first_return` is the earliest time at which an operation that is not yet in the order returned.
    fn add_unknown_writes(&self, prefix: &Prefix, first_return: Time, found: &mut Vec<Prefix>) {
        let placed_unknown = &prefix.placed_unknown;
        for (number, unknown) in self.unknown.iter().enumerate() {
            // Of two equal writes, use the earlier one first: the other way gives nothing new.
            let earlier_equal_is_unused = unknown
                .same_before
                .is_some_and(|same| !placed_unknown.contains(same));
            // If the order ends with another unknown write, overwriting its value unseen is the same as leaving that write out.
            let hides_last_write = prefix.ends_with_unknown && unknown.action.overwrites();
            // A write cannot come next if an unplaced operation had returned before the write was called.
            if unknown.invoked > first_return
                || placed_unknown.contains(number)
                || earlier_equal_is_unused
                || hides_last_write
            {
                continue;
            }
            let (state, _) = execute(&prefix.state, unknown.action);
            if state == prefix.state {
                continue; // A write that changes nothing is of no use here.
            }
            let mut placed_unknown = placed_unknown.clone();
            placed_unknown.insert(number);
            found.push(Prefix {
                placed_answered: prefix.placed_answered.clone(),
                placed_unknown,
                state,
                ends_with_unknown: true,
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

    fn is_subset_of(&self, other: &Used) -> bool {
        let mut pairs = self.0.iter().zip(&other.0);
        pairs.all(|(one, other)| one & !other == 0)
    }
}

/// The prefixes that the search has visited, by their answered operations and value. For each it keeps
/// which operations with an unknown outcome were used, and whether the last one was such an operation.
#[derive(Default)]
struct Seen {
    visited: HashMap<(Placed, KeyState), Vec<(Used, bool)>>,
    count: usize,
}

impl Seen {
    /// The visited set of the search for a linearizable order. `prefix` is a beginning of an order. Returns true and remembers
    /// it, unless a visited prefix allows every continuation that this one allows.
    ///
    /// That is so if the visited prefix has the same answered operations and the same value of the key (`state`), and has used up
    /// only a subset of this one's writes with an unknown outcome. Also, the search tries fewer next steps directly after such a
    /// write. So the visited prefix may end with one only if this prefix does, too.
    fn is_new(&mut self, prefix: &Prefix) -> bool {
        let Prefix {
            placed_answered,
            placed_unknown,
            state,
            ends_with_unknown,
        } = prefix;
        let key = (placed_answered.clone(), state.clone());
        let visited = self.visited.entry(key).or_default();
        let covered = visited.iter().any(|(its_unknown, it_ends_so)| {
            (!it_ends_so || *ends_with_unknown) && its_unknown.is_subset_of(placed_unknown)
        });
        if covered {
            return false;
        }
        visited.push((placed_unknown.clone(), *ends_with_unknown));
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
