//! The repair of a log that is damaged in its middle (rule: damaged log).
//!
//! There are two ways, and after both the log opens like any other. [`DamagedLog::mend`] writes the lost entries
//! over the damaged bytes, where they have room because they were there before. [`DamagedLog::truncate_before_damage`] appends a
//! group that truncates the log before the damage; this is right when the lost entries were never committed.
//! After a crash in the middle of either, the next opening finds the same damage again.
//!
//! `intact` is always the intact entry after which the entries of a peer follow.

use raft_core::repair::Lost;
use raft_core::terms::Terms;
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
    /// Where the log ended after the damage.
    end: Position,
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
    /// Describes a range of entries that was `lost` in the middle of the log, so that peers can be asked for them. `terms` are
    /// those of the whole log, as far as it could be read. `None` if such a repair is not possible: it is not known which bytes are
    /// damaged, or there is no *anchor*, an entry at or after the last lost one whose term is known. A peer that has the anchor has
    /// the same entries before it (§5.3).
    pub(crate) fn new(
        lost: &replay::Lost,
        terms: &Terms,
        snapshot: Option<&SnapshotMeta>,
    ) -> Option<DamagedLog> {
        let (damage, terms_before) = lost.damage.as_ref()?;
        let anchor = terms.known_from(lost.last)?;
        // The part of the log after which the peer's entries will follow. If the snapshot reaches into the damage, that is its end.
        let ends_in_damage = |end: &Position| {
            *end == terms.base && lost.first == end.index + 1 && end.index > terms_before.last
        };
        let snapshot_end = snapshot.map(|it| it.position).filter(ends_in_damage);
        let known = snapshot_end.map_or_else(|| terms_before.clone(), Terms::after);
        Some(DamagedLog {
            lost: Lost {
                known,
                last: lost.last,
                anchor,
            },
            damage: damage.clone(),
            end: lost.end,
        })
    }

    /// What is missing, in the terms of Raft.
    pub fn lost(&self) -> &Lost {
        &self.lost
    }

    /// Writes the missing entries over the damaged bytes, durably. `intact` is the entry just before them, and
    /// `entries` must reach up to the last missing one. Afterwards open the log again. It may have damage at another
    /// place, too.
    ///
    /// # Errors
    /// See [`RepairError`].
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
        let buffer = self.batch(intact, entries)?;
        let file = NamedFile::open(disk, &self.damage.name)?;
        self.keep_what_follows(disk, &file)?;
        file.write(self.damage.start, &buffer)?;
        Ok(file.sync()?)
    }

    /// Makes the batch after the damage durable, before anything is written over the damaged bytes. If these changed
    /// the term or the vote, only that batch has the new values. It may be in the system's memory only, if it is a
    /// mark or if the process that wrote it died before its sync. It is written again, because the system may believe
    /// that it is on the disk, and then a sync stores nothing (rule: failed sync).
    fn keep_what_follows(&self, disk: &dyn Disk, file: &NamedFile) -> Result<(), DiskError> {
        let end = self.damage.end;
        // Without a batch there, the next segment follows. Only its name may not be durable yet.
        if let Some((header, _)) = BatchHeader::decode(&file.read(end, BATCH_HEADER_BYTES)?) {
            let batch = file.read(end, BATCH_HEADER_BYTES + header.body_bytes as usize)?;
            file.write(end, &batch)?;
        }
        file.sync()?;
        sync_name(disk, &file.name)
    }

    /// Builds the batch of records that a repair writes over the damaged bytes. It has exactly their length, and leads the log from
    /// where it stood before them to where it stood after them. `entries` are the missing ones, from a peer, and follow the entry
    /// `intact`. Entries that were in the damaged bytes and are not needed any more are only recorded as lost.
    fn batch(&self, intact: Position, entries: &[Entry]) -> Result<Vec<u8>, RepairError> {
        // The state of the log just before the damaged bytes.
        let before = self.damage.before;
        let mut buffer = vec![0; BATCH_HEADER_BYTES];
        let mut count = 0;
        // The damaged bytes had further entries after the missing ones, which a later batch truncates.
        let has_truncated = self.lost.last < self.end.index;
        if intact.index > before.last.index {
            // A snapshot covers the first lost entries, up to `intact`.
            format::put_lost_record(&mut buffer, before.last.index + 1, intact);
            count += 1;
        } else if intact.index < before.last.index && !(entries.is_empty() && has_truncated) {
            // The damaged bytes truncated the log after `intact`. (A record of lost entries truncates it, too.)
            format::put_truncate_record(&mut buffer, intact.index + 1);
            count += 1;
        }
        for entry in entries {
            format::put_entry_record(&mut buffer, entry);
            count += 1;
        }
        if has_truncated {
            format::put_lost_record(&mut buffer, self.lost.last + 1, self.end);
            count += 1;
        }
        if count == 0 {
            return Err(RepairError::Invalid("nothing would be put back"));
        }
        let room = (self.damage.end - self.damage.start) as usize;
        if buffer.len() > room {
            return Err(RepairError::Invalid("they take more room than they had"));
        }
        buffer.resize(room, 0);
        let header = BatchHeader {
            generation: self.damage.generation,
            offset: self.damage.start,
            synced: self.damage.start,
            // The checksums that link this batch to the intact ones before and after it.
            previous: self.damage.previous,
            count,
            following: Some(self.damage.following),
            log_state: before,
            ..BatchHeader::default()
        };
        header.seal(&mut buffer);
        Ok(buffer)
    }
}

/// Whether the entries have the indices just after `intact`, without a gap.
pub(crate) fn follow_each_other(intact: Position, entries: &[Entry]) -> bool {
    let mut numbered = (intact.index + 1..).zip(entries);
    numbered.all(|(index, entry)| entry.index == index)
}
