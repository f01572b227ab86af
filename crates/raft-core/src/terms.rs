//! The terms of a log's entries: of the log in memory, of one that is read from a disk, and of what is left of a
//! damaged one.

use crate::ids::{Index, Position, Term};

/// Stands for the term of an entry that is damaged (rule: damaged log), or that was removed with its segment. No entry
/// has it.
pub const UNKNOWN_TERM: Term = 0;

/// Where a log begins, where it ends, and the term of each entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Terms {
    /// The entry just before the first one.
    pub base: Position,
    /// For each run of entries of one term: the first index and the term, in order.
    pub runs: Vec<(Index, Term)>,
    /// The last index; that of the base if there is no entry.
    pub last: Index,
}

impl Terms {
    /// The terms of an empty log that goes on after `base`.
    pub fn after(base: Position) -> Terms {
        Terms {
            base,
            runs: Vec::new(),
            last: base.index,
        }
    }

    /// Where the log ends: its last entry, or the base.
    pub fn end(&self) -> Position {
        match self.runs.last() {
            Some((_, term)) => Position {
                index: self.last,
                term: *term,
            },
            None => self.base,
        }
    }

    /// Term of the entry at `index`, or of the base; none elsewhere. It may be [`UNKNOWN_TERM`].
    pub fn term_at(&self, index: Index) -> Option<Term> {
        if index == self.base.index {
            return Some(self.base.term);
        }
        if index > self.last {
            return None;
        }
        let run = self.runs.partition_point(|(first, _)| *first <= index);
        self.runs.get(run.checked_sub(1)?).map(|(_, term)| *term)
    }

    /// The entry at `index`, or the base. None elsewhere, and where the term is not known.
    fn known_at(&self, index: Index) -> Option<Position> {
        let term = self.term_at(index)?;
        (term != UNKNOWN_TERM || index == 0).then_some(Position { index, term })
    }

    /// The first entry at or after `index` whose term is known.
    pub fn known_from(&self, index: Index) -> Option<Position> {
        let later = self.runs.iter().map(|(first, _)| *first);
        let later = later.filter(|first| *first > index);
        let mut candidates = std::iter::once(index).chain(later);
        candidates.find_map(|index| self.known_at(index))
    }

    /// Whether an entry with this index and term is here, or is the base. An unknown term is the same as no other.
    pub fn holds(&self, position: Position) -> bool {
        self.known_at(position.index) == Some(position)
    }

    /// The last entry at or before `limit.index` whose term is at most `limit.term`, the base included. No later entry
    /// can agree with a log that has `limit.term` at `limit.index` (§5.3, "the protocol can be optimized").
    pub fn last_possible_match(&self, limit: Position) -> Option<Position> {
        let mut index = limit.index.min(self.last);
        for (first, term) in self.runs.iter().rev() {
            if *first > index {
                continue;
            }
            if *term != UNKNOWN_TERM && *term <= limit.term {
                return Some(Position { index, term: *term });
            }
            index = first - 1;
        }
        (index >= self.base.index && self.base.term <= limit.term).then_some(self.base)
    }

    /// Appends an entry.
    pub fn append(&mut self, entry: Position) {
        let last = self.runs.last();
        if last.is_none_or(|(_, term)| *term != entry.term) {
            self.runs.push((entry.index, entry.term));
        }
        self.last = entry.index;
    }

    /// The next entries, up to `last`, are damaged. Only the term of the last one is known.
    pub fn append_damaged(&mut self, last: Position) {
        if self.last + 1 < last.index {
            self.append(Position {
                index: self.last + 1,
                term: UNKNOWN_TERM,
            });
        }
        self.append(last);
    }

    /// The term of the last entry, or of the base, was not known, and was found in what follows it.
    pub fn set_last_term(&mut self, term: Term) {
        match self.runs.last_mut() {
            None => self.base.term = term,
            Some((first, unknown)) if *first == self.last => *unknown = term,
            Some(_) => self.runs.push((self.last, term)),
        }
    }

    /// Drops all entries from `index` on. If the base is one of them, the new end becomes the base, and its term is not
    /// known.
    pub fn truncate_from(&mut self, index: Index) {
        if index > self.last {
            return;
        }
        self.last = index.saturating_sub(1);
        let kept = self.runs.partition_point(|(first, _)| *first <= self.last);
        self.runs.truncate(kept);
        if self.last < self.base.index {
            self.base = Position {
                index: self.last,
                term: UNKNOWN_TERM,
            };
        }
    }

    /// The entry at `index` becomes the base, and what lies before it is forgotten.
    pub fn compact(&mut self, index: Index) {
        if let Some(term) = self.term_at(index) {
            self.cover(Position { index, term });
        }
    }

    /// A snapshot covers everything up to `base`, damaged or not, and the log goes on after it.
    pub fn cover(&mut self, base: Position) {
        let next = base.index + 1;
        let term = self.term_at(next);
        self.runs.retain(|(first, _)| *first > next);
        if let Some(term) = term {
            self.runs.insert(0, (next, term));
        }
        self.base = base;
        self.last = self.last.max(base.index);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first segment of a log truncates it to a place before the beginning of the log.
    #[test]
    fn a_truncation_behind_the_base_leaves_a_vague_one() {
        let mut terms = Terms::after(Position { index: 50, term: 3 });
        terms.append(Position { index: 51, term: 3 });
        terms.truncate_from(41);
        let vague = Position { index: 40, term: 0 };
        assert_eq!((terms.end(), terms.base), (vague, vague));
        assert!(!terms.holds(vague), "an unknown term is no term");
        terms.append(Position { index: 41, term: 4 });
        terms.compact(41);
        assert!(terms.holds(Position { index: 41, term: 4 }));
        assert_eq!(terms.runs.len(), 0);
        terms.truncate_from(1);
        assert!(terms.holds(Position::ZERO));
    }
}
