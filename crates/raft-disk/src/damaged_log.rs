//! The repair of a log that is damaged in its middle (rule: damaged log).
//!
//! There are two ways, and after both the log opens like any other. [`DamagedLog::mend`] writes the lost entries
//! over the damaged bytes, where they have room because they were there before. [`DamagedLog::truncate_before_damage`] appends a
//! group that truncates the log before the damage; this is right when the lost entries were never committed.
//! After a crash in the middle of either, the next opening finds the same damage again.
//!
//! `intact` is always the intact entry after which the entries of a peer follow.

use raft_core::repair::Lost;
use raft_core::terms::{Terms, UNKNOWN_TERM};
use raft_core::{Entry, Position, SnapshotMeta};

use crate::disk::{Disk, DiskError, NamedFile, sync_name};
use crate::format::{self, BATCH_HEADER_BYTES, BatchHeader};
use crate::replay::{self, Damage};
use crate::witness::WitnessError;

/// Damage in the middle of a log: which entries are missing, and where they must be written.
#[derive(Clone, Debug)]
pub struct DamagedLog {
    lost: Lost,
    damage: Damage,
    /// The terms of the entries before the damage.
    terms_before: Terms,
    /// Where the log ended after the damage.
    last_after_damage: Position,
}

/// Why a damaged log could not be repaired with what peers have said. Nothing was changed, unless the
/// disk refused.
#[derive(Debug, thiserror::Error)]
pub enum RepairError {
    /// These are not the entries that are missing.
    #[error("the entries that were given are not those that are missing: {0}")]
    Invalid(&'static str),
    /// The disk refused. The same may be tried again once the log was opened again.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// The witness of the log could not be changed.
    #[error(transparent)]
    Witness(#[from] WitnessError),
    /// The log could not be written to.
    #[error("the log could not be truncated before the damage: {0}")]
    Log(String),
}

impl DamagedLog {
    /// Builds the description with which peers are asked for entries that were `lost` to damaged bytes in the middle of the
    /// log. `terms` has the term of each readable entry of the whole log, and `snapshot` is the newest snapshot. `None` if no
    /// repair is possible, because the place of the damage or an anchor is unknown.
    pub(crate) fn new(
        lost: &replay::Lost,
        terms: &Terms,
        snapshot: Option<&SnapshotMeta>,
    ) -> Option<DamagedLog> {
        // Where the damaged bytes are, and the terms of the entries before them.
        let (damage, terms_before) = lost.damage.as_ref()?;
        // The anchor is an entry at or after the last lost one whose term is known. By Log Matching (§5.3), a peer that has the
        // anchor also has the lost entries.
        let anchor = terms.known_from(lost.last)?;
        // `known` is the intact part of the log that the peer's entries will follow: the entries before the damage. If the replay
        // has moved the log's base to the end of the snapshot, `known` begins there, too. A peer may not have the earlier entries, and
        // the log cannot be truncated before its base.
        let mut known = terms_before.clone();
        if snapshot.is_some_and(|it| it.position == terms.base) {
            // If the entry there has another term, the damaged bytes have replaced it, and all entries after it.
            let may_be_same = |term| [UNKNOWN_TERM, terms.base.term].contains(&term);
            match known.term_at(terms.base.index).is_some_and(may_be_same) {
                true => known.cover(terms.base),
                false => known = Terms::after(terms.base),
            }
        }
        Some(DamagedLog {
            lost: Lost {
                known,
                // The last entry to fetch. Damaged entries after it were truncated later, and are not needed.
                last: lost.last,
                anchor,
            },
            damage: damage.clone(),
            terms_before: terms_before.clone(),
            last_after_damage: lost.last_after_damage,
        })
    }

    /// What is missing, in the terms of Raft.
    pub fn lost(&self) -> &Lost {
        &self.lost
    }

    /// Repairs a log that has damaged bytes in its middle: overwrites them, durably, with the missing `entries` that a peer has
    /// sent. `intact` is the entry just before the first of them, and they must reach up to the last missing one. Afterwards
    /// open the log again; it may have damage at another place, too.
    ///
    /// # Errors
    /// [`RepairError::Invalid`] if these are not the missing entries. Otherwise an I/O error.
    pub fn mend(
        &self,
        disk: &dyn Disk,
        intact: Position,
        entries: &[Entry],
    ) -> Result<(), RepairError> {
        let last_index = entries.last().map_or(intact.index, |entry| entry.index);
        if last_index != self.lost.last || !follow_each_other(intact, entries) {
            return Err(RepairError::Invalid("some are missing or too many"));
        }
        // Encode the entries as one batch of exactly the length of the damaged bytes.
        let buffer = self.batch(intact, entries)?;
        let file = NamedFile::open(disk, &self.damage.name)?;
        // If the damaged bytes changed the term or the vote, only the batch after them still has the new values.
        self.make_next_batch_durable(disk, &file)?;
        file.write(self.damage.start, &buffer)?;
        Ok(file.sync()?)
    }

    /// Makes the batch after the damage durable, before anything is written over the damaged bytes. If these changed
    /// the term or the vote, only that batch has the new values. It may be in the system's memory only, if it is a
    /// mark or if the process that wrote it died before its sync. It is written again, because the system may believe
    /// that it is on the disk, and then a sync stores nothing (rule: failed sync).
    fn make_next_batch_durable(&self, disk: &dyn Disk, file: &NamedFile) -> Result<(), DiskError> {
        let end = self.damage.end;
        // Without a batch there, the next segment follows. Only its name may not be durable yet.
        if let Some((header, _)) = BatchHeader::decode(&file.read(end, BATCH_HEADER_BYTES)?) {
            let batch = file.read(end, BATCH_HEADER_BYTES + header.body_bytes as usize)?;
            file.write(end, &batch)?;
        }
        file.sync()?;
        sync_name(disk, &file.name)
    }

    /// Encodes the batch of log records that a repair writes over damaged bytes. It has exactly their length. Replaying it must
    /// end at the same last entry (`self.last_after_damage`) as the original bytes did, so that the batches after it stay valid.
    /// `entries` are the missing entries, from a peer; they follow the entry `intact`, and end at `self.lost.last`.
    ///
    /// Damaged entries that are no longer needed are not fetched. A *lost record* stands in for them: it says "drop all entries
    /// from this index on, and continue after that position".
    fn batch(&self, intact: Position, entries: &[Entry]) -> Result<Vec<u8>, RepairError> {
        // The state of the log just before the damaged bytes.
        let before = self.damage.before;
        let mut buffer = vec![0; BATCH_HEADER_BYTES];
        let mut count = 0;
        // The damaged bytes held further entries after the missing ones. A later batch truncates these, so they are not needed.
        let has_unneeded_tail = self.lost.last < self.last_after_damage.index;
        let starts_with_tail_record = entries.is_empty() && has_unneeded_tail;
        if !self.terms_before.holds(intact) {
            // A snapshot covers the first lost entries, up to `intact`. An entry with that index before the damage is out of date.
            let first = intact.index.min(before.last.index + 1);
            format::put_lost_record(&mut buffer, first, intact);
            count += 1;
        } else if intact.index < before.last.index && !starts_with_tail_record {
            // The damaged bytes truncated the log after `intact`, so repeat that. That is not needed if the batch starts with
            // the lost record for the tail (below), which truncates, too.
            format::put_truncate_record(&mut buffer, intact.index + 1);
            count += 1;
        }
        for entry in entries {
            format::put_entry_record(&mut buffer, entry);
            count += 1;
        }
        if has_unneeded_tail {
            format::put_lost_record(&mut buffer, self.lost.last + 1, self.last_after_damage);
            count += 1;
        }
        if count == 0 {
            return Err(RepairError::Invalid("nothing would be put back"));
        }
        let room = (self.damage.end - self.damage.start) as usize;
        if buffer.len() > room {
            return Err(RepairError::Invalid("they take more room than they had"));
        }
        // Pad with zeros up to the next intact batch.
        buffer.resize(room, 0);
        let header = BatchHeader {
            // The random id of the segment file.
            generation: self.damage.generation,
            offset: self.damage.start,
            // All bytes before this offset are durable.
            synced: self.damage.start,
            // The checksums that link this batch to the intact ones before and after it.
            previous: self.damage.previous,
            count,
            following: Some(self.damage.following),
            log_state: before,
            ..BatchHeader::default()
        };
        // Fills in the length and the checksums, and writes the header to the start of `buffer`.
        header.seal(&mut buffer);
        Ok(buffer)
    }
}

/// Whether the entries have the indices just after `intact`, without a gap.
pub(crate) fn follow_each_other(intact: Position, entries: &[Entry]) -> bool {
    let mut numbered = (intact.index + 1..).zip(entries);
    numbered.all(|(index, entry)| entry.index == index)
}
