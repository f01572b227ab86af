//! Where each entry lies on the disk. The store, which writes the log, keeps this up to date, and its readers use it.
//!
//! It has one [`Run`] for some 64 KiB of log, and one more for each truncation and segment: 48 bytes
//! of memory for 64 KiB of disk. Compaction takes runs off its front.

use std::collections::VecDeque;

use raft_core::Index;

/// A run ends when it is longer than this.
pub(crate) const RUN_BYTES: u64 = 64 << 10;

/// Consecutive entries that lie one after the other in one segment, with nothing but batch headers
/// and records of other kinds between them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Run {
    pub first: Index,
    pub last: Index,
    pub segment: u64,
    /// Where the first entry's record begins, and where the last one's ends.
    pub start: u64,
    pub end: u64,
    /// Bytes of all earlier runs, even of those that were removed.
    before: u64,
}

impl Run {
    fn bytes_through(&self) -> u64 {
        self.before + (self.end - self.start)
    }
}

/// All runs, in order of index and without gaps (except after damage, while a log is replayed).
#[derive(Debug, Default)]
pub(crate) struct Catalog {
    runs: VecDeque<Run>,
    /// The next entry may join the last run.
    growing: bool,
    /// Entries up to this index are covered by a snapshot, and are not read here.
    base: Index,
    /// Number of truncations. If it changes while a reader reads, the reader starts again.
    pub truncations: u64,
    /// Number of compactions. If it changes and a read fails, the reader tries again.
    pub compactions: u64,
}

impl Catalog {
    /// Adds the log entry `index` to the catalog, the in-memory index of where entries lie on the disk. The entry lies in the
    /// segment file with the number `segment`, from byte `start` to `end`. To save memory, the catalog stores only *runs*:
    /// ranges of consecutive entries in one file. The entry extends the last run if it can, and otherwise begins a new run.
    pub(crate) fn append(&mut self, index: Index, segment: u64, start: u64, end: u64) {
        // `growing` is false after a truncation or damaged bytes: a run must not span bytes that are no longer part of the log.
        if self.growing
            && let Some(run) = self.runs.back_mut()
            && run.segment == segment
            && end - run.start <= RUN_BYTES
        {
            run.last = index;
            run.end = end;
            return;
        }
        // The total bytes of all earlier runs. With this prefix sum, the size of a part of the log is one subtraction.
        let before = self.runs.back().map_or(0, Run::bytes_through);
        self.runs.push_back(Run {
            first: index,
            last: index,
            segment,
            start,
            end,
            before,
        });
        self.growing = true;
    }

    /// Drops all entries from `index` on.
    pub(crate) fn truncate_from(&mut self, index: Index) {
        let Some(last) = self.runs.back() else { return };
        if index > last.last {
            return;
        }
        let kept = self.runs.partition_point(|run| run.first < index);
        self.runs.truncate(kept);
        if let Some(run) = self.runs.back_mut() {
            run.last = run.last.min(index - 1);
        }
        self.growing = false;
        self.truncations += 1;
    }

    /// The next entries are damaged, so later ones must begin a new run.
    pub(crate) fn end_run(&mut self) {
        self.growing = false;
    }

    /// Drops all entries. The log goes on after `base`.
    pub(crate) fn reset(&mut self, base: Index) {
        self.runs.clear();
        self.growing = false;
        self.base = base;
        self.truncations += 1;
    }

    /// Entries up to `base` are no longer to be read.
    pub(crate) fn compact(&mut self, base: Index) {
        if base <= self.base {
            return;
        }
        self.base = base;
        self.compactions += 1;
        while self.runs.front().is_some_and(|run| run.last <= base) {
            self.runs.pop_front();
        }
    }

    /// The index of the first entry that lies in `segment` or after it; none when there is no such
    /// entry.
    pub(crate) fn first_in(&self, segment: u64) -> Option<Index> {
        let found = self.runs.partition_point(|run| run.segment < segment);
        self.runs.get(found).map(|run| run.first)
    }

    /// The run that holds `index`.
    pub(crate) fn find(&self, index: Index) -> Option<Run> {
        if index <= self.base {
            return None;
        }
        let next = self.runs.partition_point(|run| run.first <= index);
        let run = *self.runs.get(next.checked_sub(1)?)?;
        (run.last >= index).then_some(run)
    }

    /// The first index that can be read; one past the end when there is none.
    pub(crate) fn first(&self) -> Index {
        self.base + 1
    }

    pub(crate) fn last(&self) -> Index {
        self.runs.back().map_or(self.base, |run| run.last)
    }

    /// Bytes of log from the run that holds `index` on.
    pub(crate) fn bytes_from(&self, index: Index) -> u64 {
        let found = self.runs.partition_point(|run| run.last < index);
        match (self.runs.get(found), self.runs.back()) {
            (Some(run), Some(last)) => last.bytes_through() - run.before,
            _ => 0,
        }
    }

    /// The lowest index at which a run begins and from which on the log takes no more than `bytes`;
    /// one past the end when even the last run takes more.
    pub(crate) fn index_within(&self, bytes: u64) -> Index {
        let all = self.runs.back().map_or(0, Run::bytes_through);
        let found = self.runs.partition_point(|run| all - run.before > bytes);
        let first = self
            .runs
            .get(found)
            .map_or(self.last() + 1, |run| run.first);
        first.max(self.first())
    }

    #[cfg(test)]
    pub(crate) fn runs(&self) -> &VecDeque<Run> {
        &self.runs
    }
}

#[cfg(test)]
mod tests {
    use raft_core::terms::Terms;
    use raft_core::{Position, Term};

    use super::*;

    /// Against the plainest of models: one place for each entry.
    #[test]
    fn every_entry_is_found_where_it_was_put() {
        let mut state = 7u64;
        let mut below = |n: u64| {
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            (state >> 33) % n
        };
        let mut catalog = Catalog::default();
        let mut terms = Terms::default();
        let mut base = Position::ZERO;
        let mut model: Vec<(u64, u64, u64, Term)> = Vec::new();
        let (mut segment, mut at, mut term) = (1, 100, 1);
        for round in 0..20_000 {
            let last = base.index + model.len() as Index;
            match below(20) {
                0 => {
                    let from = base.index + 1 + below(model.len() as u64 + 2);
                    catalog.truncate_from(from);
                    terms.truncate_from(from);
                    model.truncate((from - base.index) as usize - 1);
                    term += below(2);
                }
                1 => (segment, at) = (segment + 1, 100),
                2 if below(9) == 0 => {
                    let index = base.index + below(model.len() as u64 + 1);
                    if let Some(gone) = (index - base.index).checked_sub(1) {
                        let (.., term) = model[gone as usize];
                        base = Position { index, term };
                        model.drain(..=gone as usize);
                    }
                    catalog.compact(index);
                    terms.compact(index);
                }
                3 if below(300) == 0 => {
                    let index = last + below(9);
                    base = Position { index, term };
                    model.clear();
                    catalog.reset(index);
                    terms = Terms::after(base);
                    segment += 1;
                }
                _ => {
                    let length = 20 + below(9000);
                    model.push((segment, at, at + length, term));
                    let index = base.index + model.len() as Index;
                    catalog.append(index, segment, at, at + length);
                    terms.append(Position { index, term });
                    at += length + below(50);
                }
            }
            let last = model.last().map_or(base, |(.., term)| Position {
                index: base.index + model.len() as Index,
                term: *term,
            });
            assert_eq!((catalog.last(), terms.end()), (last.index, last));
            assert_eq!((catalog.first(), terms.base), (base.index + 1, base));
            assert_eq!(catalog.find(base.index), None);
            assert_eq!(catalog.find(last.index + 1), None);
            assert!(terms.holds(base) && terms.term_at(last.index + 1).is_none());
            let mut starts = Vec::new();
            if round % 16 == 0 {
                for (index, (.., term)) in (base.index + 1..).zip(&model) {
                    if starts.last().is_none_or(|(_, last)| last != term) {
                        starts.push((index, *term));
                    }
                }
                assert_eq!(terms.runs, starts);
            }
            for _ in 0..3 {
                let index = base.index + 1 + below((model.len() as u64).max(1));
                let place = |index: Index| (index - base.index) as usize - 1;
                let Some((segment, start, end, term)) = model.get(place(index)) else {
                    continue;
                };
                assert_eq!(terms.term_at(index), Some(*term));
                let Some(run) = catalog.find(index) else {
                    panic!("entry {index} is not found")
                };
                assert_eq!(run.segment, *segment);
                assert!((run.first..=run.last).contains(&index));
                assert!(run.start <= *start && *end <= run.end);
                assert!(run.end - run.start <= RUN_BYTES.max(end - start));
                if run.first > base.index {
                    assert_eq!(model[place(run.first)].1, run.start);
                }
                assert!(
                    catalog
                        .first_in(*segment)
                        .is_some_and(|first| first <= index)
                );
                // The entries themselves, and no more than a run and the gaps beside them.
                let least: u64 = model[place(index)..].iter().map(|(_, s, e, _)| e - s).sum();
                let bytes = catalog.bytes_from(index);
                assert!(bytes >= least, "{bytes} for {least}");
                let within = catalog.index_within(bytes);
                assert!(within <= index && within > base.index);
                assert!(catalog.bytes_from(within) <= bytes);
                assert!(catalog.index_within(bytes - 1) > within || within == base.index + 1);
            }
            assert_eq!(catalog.bytes_from(last.index + 1), 0);
            assert_eq!(catalog.index_within(0), last.index + 1);
        }
        let entries = model.len();
        assert!(
            catalog.runs().len() * 2 < entries,
            "{} for {entries}",
            catalog.runs().len()
        );
    }
}
