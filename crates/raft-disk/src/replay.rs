//! What a log holds after its records were applied one after the other.

use std::ops::Range;
use std::sync::Arc;

use raft_core::facts::Facts;
use raft_core::terms::{Terms, UNKNOWN_TERM};
use raft_core::{HardState, Index, Payload, Position, test_injects_bug};

use crate::catalog::Catalog;
use crate::format::{Flaw, LogState, Record, SegmentHeader};
use crate::segment::OpenSegment;
use crate::segment_list::SegmentList;

/// Bytes of a segment that are damaged, between two batches that are not.
#[derive(Clone, Debug)]
pub(crate) struct Damage {
    /// Name of the segment.
    pub name: Arc<str>,
    pub generation: u64,
    pub start: u64,
    pub end: u64,
    /// Checksum of the batch before them, and the one that the batch after them names as its predecessor's.
    pub previous: u32,
    pub following: u32,
    /// The end of the log, the term and the vote before them.
    pub before: LogState,
    /// What is wrong, for people.
    pub what: &'static str,
}

/// Entries that are damaged.
#[derive(Clone, Debug)]
pub(crate) struct Lost {
    pub first: Index,
    pub last: Index,
    /// Where the log ended after the damage. Entries beyond `last` were truncated since.
    pub last_after_damage: Position,
    /// The damage, and the terms of the entries before it. None if the damage was repaired at a time when these
    /// entries were not needed.
    pub damage: Option<(Damage, Terms)>,
}

/// The state of a log after its records were applied.
#[derive(Debug, Default)]
pub(crate) struct Replay {
    pub hard_state: HardState,
    pub terms: Terms,
    pub facts: Facts,
    pub dissolved_at: Option<Index>,
    /// Log time of the base, if a reset named it.
    pub base_log_time_ms: u64,
    pub catalog: Catalog,
    /// Entries that are damaged, in order: the log cannot be opened while there are any.
    pub lost: Vec<Lost>,
    /// The last batch was written by a repair, in place of damaged ones. If the damaged ones changed the term or the
    /// vote, the next batch has the new values.
    pub follows_repaired_batch: bool,
    /// All batches that a repair has written: the number of the segment, and the bytes in it.
    pub repaired: Vec<(u64, Range<u64>)>,
    /// The segments, in order.
    pub segments: SegmentList,
    pub current: Option<OpenSegment>,
}

impl Replay {
    /// Called for each segment file while the log is replayed at startup, before the file's batches. Checks that the segment
    /// continues the log: `header.last`, the last entry before this segment, must be the last entry replayed so far. Then takes
    /// the hard state from the header, and lists the segment with its file size `bytes`.
    pub(crate) fn begin_segment(&mut self, header: &SegmentHeader, bytes: u64) -> Result<(), Flaw> {
        refuse_max_index(header.last)?;
        if self.segments.is_empty() && header.number > 1 {
            // Compaction has removed the earlier segments. Let the table of terms and the index of entries (`catalog`) begin
            // here.
            self.terms = Terms::after(header.last);
            self.catalog.reset(header.last.index);
        }
        if !self.ends_with(header.last) {
            return Err(Flaw::Damaged(
                "the segment does not begin where the log before it ends",
            ));
        }
        self.hard_state = header.hard_state.clone();
        // After a repaired batch, term and vote may be outdated. The header has just supplied both.
        self.follows_repaired_batch = false;
        self.segments.push(header, bytes);
        Ok(())
    }

    /// Whether the log that was read so far ends with this entry. If the term of its last entry is not known,
    /// it is taken from here.
    fn ends_with(&mut self, last: Position) -> bool {
        let ours = self.terms.end();
        let is_vague = ours.term == UNKNOWN_TERM && ours.index > 0;
        let may_be_vague = self.terms.runs.is_empty() || !self.lost.is_empty();
        if is_vague && may_be_vague && ours.index == last.index {
            self.terms.set_last_term(last.term);
            return true;
        }
        ours == last
    }

    /// Whether the log was truncated to a place whose entry lay in a segment that has been removed.
    fn base_term_is_unknown(&self) -> bool {
        self.terms.base.term == UNKNOWN_TERM && self.terms.base.index > 0
    }

    /// Begins a batch. The state of the log that its header names must be what was read so far.
    pub(crate) fn begin_batch(&mut self, log_state: &LogState) -> Result<(), Flaw> {
        if std::mem::take(&mut self.follows_repaired_batch) {
            self.take_term_and_vote(log_state);
        }
        let promised = LogState::new(log_state.last, &self.hard_state);
        if !self.ends_with(log_state.last)
            || (promised != *log_state && !test_injects_bug!(VoteForgottenByRepair))
        {
            return Err(Flaw::Damaged(
                "the batch does not go on where the log stands",
            ));
        }
        Ok(())
    }

    /// Called when the replay of the log at startup meets damaged bytes in its middle. Records which entries are lost, so that
    /// the replay can continue after the `damage`. `log_state` is the last entry, the term and the vote just after the damage,
    /// as the next intact header states them. `self.terms` has the term of each entry replayed so far.
    pub(crate) fn skip_damage(&mut self, damage: Damage, log_state: &LogState) -> Result<(), Flaw> {
        self.take_term_and_vote(log_state);
        let (terms_before, last_after) = (self.terms.clone(), log_state.last);
        let last_before = terms_before.end();
        refuse_max_index(last_after)?;
        // The log after the damage ends with an entry that was already read. So no entry is lost; at most some were truncated.
        if terms_before.holds(last_after) {
            self.truncate(last_after.index + 1);
            // Begin a new range in the index of entries, so that no reader reads across the damaged bytes.
            self.catalog.end_run();
            return Ok(());
        }
        // If the last term is unchanged, or the log was empty, the entries before the damage are still valid (§5.3), and only
        // later ones are lost. Otherwise the damaged bytes may have held a truncation, so every entry since the beginning of
        // the log counts as lost.
        let was_empty = terms_before.runs.is_empty();
        let only_appended = last_before.term == last_after.term || was_empty;
        let first_lost = match only_appended && last_before.index < last_after.index {
            true => last_before.index + 1,
            false => terms_before.base.index + 1,
        };
        // Give up if the term of the entry before the log's beginning is unknown, or if the lost range would be empty.
        if self.base_term_is_unknown() || last_after.index < first_lost {
            return Err(Flaw::Damaged(
                "nothing shows which entries are lost with it",
            ));
        }
        // Replace the entries from `first_lost` to `last_after` by placeholders, so that the next batch continues the log.
        self.truncate(first_lost);
        self.add_lost(first_lost, last_after, Some((damage, terms_before)));
        Ok(())
    }

    /// Uses the term and the vote that the first intact batch after the damage names.
    fn take_term_and_vote(&mut self, log_state: &LogState) {
        if !test_injects_bug!(VoteForgottenByRepair) {
            self.hard_state.current_term = log_state.current_term;
            self.hard_state.voted_for = log_state.voted_for;
        }
    }

    fn add_lost(&mut self, first: Index, last: Position, damage: Option<(Damage, Terms)>) {
        self.catalog.end_run();
        self.terms.append_damaged(last);
        self.lost.push(Lost {
            first,
            last: last.index,
            last_after_damage: last,
            damage,
        });
    }

    /// Drops all entries from this index on.
    fn truncate(&mut self, from: Index) {
        self.catalog.truncate_from(from);
        self.terms.truncate_from(from);
        if self.terms.base.index < self.catalog.first() - 1 {
            self.catalog.reset(self.terms.base.index);
        }
        self.facts.truncate_from(from);
        self.dissolved_at = self.dissolved_at.filter(|at| *at < from);
        for lost in &mut self.lost {
            lost.last = lost.last.min(from - 1);
        }
        self.lost.retain(|lost| lost.first <= lost.last);
    }

    /// Damaged entries that a snapshot covers are not lost. This holds if the log has the snapshot's last
    /// entry, or if that entry is damaged, too. In the second case the log may be an old one that the snapshot
    /// was about to replace. Then its later entries conflict with the leader's, and are dropped as in every
    /// conflict.
    pub(crate) fn drop_damage_covered_by(&mut self, snapshot: Position) {
        let term = self.terms.term_at(snapshot.index);
        if self.lost.is_empty() || term.is_none_or(|t| t != UNKNOWN_TERM && t != snapshot.term) {
            return;
        }
        for lost in &mut self.lost {
            lost.first = lost.first.max(snapshot.index + 1);
        }
        self.lost.retain(|lost| lost.first <= lost.last);
        self.terms.cover(snapshot);
        self.catalog.compact(snapshot.index);
        let configurations = &mut self.facts.configurations.by_index;
        configurations.retain(|index, _| *index > snapshot.index);
    }

    /// A snapshot is to take the place of the whole log, so nothing that its entries said counts any more.
    pub(crate) fn drop_facts(&mut self) {
        let format = self.facts.format;
        self.facts = Facts {
            format,
            ..Facts::default()
        };
        self.dissolved_at = None;
    }

    /// Applies one record to the state of the log that is being rebuilt at startup. That state includes `terms` (the term of
    /// each entry), `catalog` (where each entry lies on the disk) and `facts` (the cluster id and configurations that entries
    /// carry). The record lies in the file number `segment`, from byte `start` to `end`; `begins_segment` says that it is the
    /// first record there. A record that no correct writer produces is reported as damage.
    pub(crate) fn apply(
        &mut self,
        record: Record,
        begins_segment: bool,
        segment: u64,
        start: u64,
        end: u64,
    ) -> Result<(), Flaw> {
        match record {
            Record::HardState(hard_state) => self.hard_state = hard_state,
            Record::Truncate(0) => return Err(Flaw::Damaged("a truncation from index 0")),
            Record::Truncate(from) => self.truncate(from),
            // A repair has left out these damaged entries, because a snapshot covers them or a later record truncates them.
            // They count as lost until the replay reaches that record or snapshot. `None`: no bytes are damaged any more.
            Record::Lost { first, last } => {
                refuse_max_index(last)?;
                if first == 0 || first > last.index || first > self.terms.last + 1 {
                    return Err(Flaw::Damaged("an impossible range of lost entries"));
                }
                self.truncate(first);
                self.add_lost(first, last, None);
            }
            // A snapshot has replaced the whole log, which goes on after `base`.
            Record::Reset { .. } if !begins_segment => {
                return Err(Flaw::Damaged("a reset that begins no segment"));
            }
            Record::Reset { base, log_time_ms } => {
                refuse_max_index(base)?;
                self.catalog.reset(base.index);
                self.terms = Terms::after(base);
                self.drop_facts();
                self.lost.clear();
                self.base_log_time_ms = log_time_ms;
                // All earlier segment files can be removed.
                self.segments.keep_from(segment);
            }
            Record::Entry(entry) => {
                if entry.index != self.terms.last + 1 {
                    return Err(Flaw::Damaged("an entry does not follow the one before"));
                }
                refuse_max_index(entry.position())?;
                self.catalog.append(entry.index, segment, start, end);
                self.terms.append(entry.position());
                self.facts.note(&entry);
                // This entry ends the cluster in favour of another one. No entry is accepted after it.
                if entry.payload == Payload::Dissolve {
                    self.dissolved_at = Some(entry.index);
                }
            }
        }
        Ok(())
    }

    /// Called when everything was read. The term of the base may still be unknown, if a truncation dropped entries of
    /// a segment that was removed later. Then the log's first entry becomes the base. A snapshot covers this entry,
    /// because segments are removed only if a snapshot covers all entries that they can have.
    pub(crate) fn advance_base_if_term_unknown(&mut self) {
        if self.base_term_is_unknown()
            && let Some((first, _)) = self.terms.runs.first().copied()
        {
            self.terms.compact(first);
            self.catalog.compact(first);
        }
    }

    /// The last entry before the first damaged one, or else the last that was read. What a repair has left out is no damage.
    pub(crate) fn last_intact(&self) -> Position {
        let damaged = self.lost.iter().find(|it| it.damage.is_some());
        self.entry_at(damaged.map_or(self.terms.last, |it| it.first - 1))
    }

    /// The position of an entry. Its term is 0 if it is unknown.
    pub(crate) fn entry_at(&self, index: Index) -> Position {
        let term = self.terms.term_at(index).unwrap_or(UNKNOWN_TERM);
        Position { index, term }
    }

    /// Whether the log, base included, holds this entry.
    pub(crate) fn holds(&self, position: Position) -> bool {
        self.terms.holds(position)
    }
}

/// Refuses the highest possible index, because the next one would overflow.
fn refuse_max_index(base: Position) -> Result<(), Flaw> {
    if base.index == Index::MAX {
        return Err(Flaw::Damaged("the last index that there is"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn header(number: u64, index: Index, term: u64) -> SegmentHeader {
        SegmentHeader {
            generation: 1,
            number,
            last: Position { index, term },
            previous_end: 0,
            previous_checksum: 0,
            hard_state: HardState::default(),
        }
    }

    /// Under sound checksums: what no log of ours says is refused, and nothing wraps.
    #[test]
    fn nonsense_is_refused() {
        let reset = |index| Record::Reset {
            base: Position { index, term: 1 },
            log_time_ms: 0,
        };
        let mut replay = Replay::default();
        assert!(replay.begin_segment(&header(2, Index::MAX, 1), 9).is_err());
        assert!(replay.begin_segment(&header(1, 5, 1), 9).is_err());
        replay.begin_segment(&header(3, 5, 1), 9).unwrap();
        assert!(replay.begin_segment(&header(4, 5, 2), 9).is_err());
        assert!(replay.apply(Record::Truncate(0), true, 3, 0, 9).is_err());
        assert!(replay.apply(reset(9), false, 3, 0, 9).is_err());
        assert!(replay.apply(reset(Index::MAX), true, 3, 0, 9).is_err());
        replay.apply(reset(Index::MAX - 1), true, 3, 0, 9).unwrap();
        let entry = raft_core::Entry {
            index: Index::MAX,
            term: 1,
            log_time_ms: 0,
            payload: Payload::Noop,
        };
        assert!(replay.apply(Record::Entry(entry), false, 3, 0, 9).is_err());
    }

    /// The first segment of a log truncates it to a place before the beginning of the log: the next header, or
    /// else the first entry, says where the log begins then.
    #[test]
    fn a_base_of_unknown_term_is_settled() {
        for with_header in [false, true] {
            let mut replay = Replay::default();
            replay.begin_segment(&header(3, 50, 1), 9).unwrap();
            replay.apply(Record::Truncate(41), true, 3, 0, 9).unwrap();
            if with_header {
                assert!(replay.begin_segment(&header(4, 39, 1), 9).is_err());
                replay.begin_segment(&header(4, 40, 1), 9).unwrap();
            }
            for index in 41..45 {
                let entry = raft_core::Entry {
                    index,
                    term: 2,
                    log_time_ms: 0,
                    payload: Payload::Noop,
                };
                replay
                    .apply(Record::Entry(entry), false, 4, index, index + 1)
                    .unwrap();
            }
            replay.advance_base_if_term_unknown();
            let base = match with_header {
                true => Position { index: 40, term: 1 },
                false => Position { index: 41, term: 2 },
            };
            assert!(replay.holds(base));
            assert_eq!(replay.terms.base, base);
            assert_eq!(replay.catalog.first(), base.index + 1);
            assert!(replay.catalog.find(base.index).is_none());
        }
    }
}
