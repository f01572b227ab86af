//! The repair of a log that is damaged in its middle (rule: damaged log).
//!
//! There are two ways, and after both the log opens like any other. [`DamagedLog::mend`] writes the lost entries
//! over the damaged bytes, where they have room because they were there before. [`DamagedLog::truncate_before_damage`] appends a
//! group that truncates the log before the damage; this is right when the lost entries were never committed.
//! After a crash in the middle of either, the next opening finds the same damage again.
//!
//! `intact` is always the intact entry after which the entries of a peer follow.

use std::sync::Arc;

use raft_core::repair::{Lost, Step};
use raft_core::terms::Terms;
use raft_core::{Entry, Position, SnapshotMeta, Write};

use crate::disk::{Disk, DiskError, NamedFile, sync_name};
use crate::format::{self, BATCH_HEADER_BYTES, BatchHeader};
use crate::receipts;
use crate::replay::{self, Damage};
use crate::witness::{Witness, WitnessError};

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
    /// What is known about the damage. `None` if no intact entry at or after the last missing one has a
    /// known term.
    pub(crate) fn new(
        lost: &replay::Lost,
        terms: &Terms,
        snapshot: Option<&SnapshotMeta>,
    ) -> Option<DamagedLog> {
        let (damage, before) = lost.damage.as_ref()?;
        let anchor = terms.known_from(lost.last)?;
        // Entries that the snapshot covers need not be found.
        let covered = snapshot.map(|snapshot| snapshot.position);
        let covered =
            covered.filter(|covered| *covered == terms.base && lost.first == covered.index + 1);
        let known = match covered.filter(|covered| covered.index > before.last) {
            Some(covered) => Terms::after(covered),
            None => before.clone(),
        };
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

    /// Repairs the log with what the answers of one peer have shown. Afterwards open the log again. It may have
    /// damage at another place, too. `witness` is the folder of the log's witness. Returns what the peer had, for people.
    ///
    /// # Errors
    /// See [`RepairError`]. After [`RepairError::Invalid`] another peer may help.
    pub fn repair(
        &self,
        disk: Arc<dyn Disk>,
        witness: &dyn Disk,
        step: Step,
    ) -> Result<String, RepairError> {
        match step {
            Step::Mend { intact, entries } => {
                self.mend(&*disk, intact, &entries)?;
                Ok(format!("had what was missing: {} entries", entries.len()))
            }
            Step::Truncate { intact, entries } => {
                self.truncate_before_damage(disk, witness, intact, entries)?;
                Ok(format!(
                    "has other entries committed: those from {} on were never committed here, and are replaced",
                    intact.index + 1
                ))
            }
            Step::Useless(why) => Err(RepairError::Invalid(why)),
            Step::Ask => Err(RepairError::Invalid("there was no end to its answers")),
        }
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
        let ends = entries.last().map_or(intact.index, |entry| entry.index);
        if ends != self.lost.last || !follow_each_other(intact, entries) {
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

    /// The batch for [`DamagedLog::mend`], as long as the damaged bytes. Entries that are lost and need not be repaired,
    /// because a snapshot covers them or a later truncation drops them, are recorded as lost.
    fn batch(&self, intact: Position, entries: &[Entry]) -> Result<Vec<u8>, RepairError> {
        let Damage { before, .. } = &self.damage;
        let mut buffer = vec![0; BATCH_HEADER_BYTES];
        let mut count = 0;
        // After the missing entries there were others, which were truncated later.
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
            previous: self.damage.previous,
            count,
            following: Some(self.damage.following),
            log_state: *before,
            ..BatchHeader::default()
        };
        header.seal(&mut buffer);
        Ok(buffer)
    }

    /// Removes all entries after `intact`, which is before the damage, and appends `entries`. One write does both. This
    /// is right if the missing entries were never committed, and `entries` are committed. Afterwards open the log
    /// again.
    ///
    /// The new log may be shorter than the witness says, and would then be taken for an older copy (rule: older copy
    /// put back). So the witness is changed first, to accept a shorter log, and the node disclaims what it told others of its
    /// log (rule: receipts). If the node crashes before the log is written, the damage is still there, and the repair begins
    /// again.
    ///
    /// # Errors
    /// See [`RepairError`].
    pub fn truncate_before_damage(
        &self,
        disk: Arc<dyn Disk>,
        witness: &dyn Disk,
        intact: Position,
        entries: Vec<Entry>,
    ) -> Result<(), RepairError> {
        if entries.is_empty() || !follow_each_other(intact, &entries) {
            return Err(RepairError::Invalid("they do not follow each other"));
        }
        if !self.lost.known.holds(intact) {
            return Err(RepairError::Invalid("they do not fit the log before them"));
        }
        let write = Write {
            sequence: 1,
            generation: 1,
            truncate_from: Some(intact.index + 1),
            entries,
            ..Write::default()
        };
        Witness::forget_end(witness)?;
        receipts::disclaim(&*disk)?;
        crate::LogStore::truncate_damaged(disk, write)
    }
}

/// Whether the entries have the indices just after `intact`, without a gap.
fn follow_each_other(intact: Position, entries: &[Entry]) -> bool {
    let mut numbered = (intact.index + 1..).zip(entries);
    numbered.all(|(index, entry)| entry.index == index)
}
