//! Carries out the repair of a damaged log (rule: damaged log). One of its two ways writes through the store.

use std::sync::Arc;

use raft_core::repair::Step;
use raft_core::terms::UNKNOWN_TERM;
use raft_core::{Entry, Position, Write};

use super::{LogStore, Options};
use crate::damaged_log::{DamagedLog, RepairError, follow_each_other};
use crate::disk::Disk;
use crate::receipts;
use crate::recover::{WithLost, recover};
use crate::witness::Witness;

impl DamagedLog {
    /// Repairs a log that is damaged in its middle, in the way that the answers of a peer have shown (`step`): writes the missing
    /// entries back, or replaces them by committed ones. `witness` is the folder with the file that says how far the log once reached.
    /// Returns a sentence for people about what the peer had. Afterwards open the log again: it may have damage elsewhere, too.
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

    /// Repairs a log whose damaged entries were never committed: removes all entries after `intact`, which lies before the damage,
    /// and appends the committed `entries` of a peer instead. One write does both. Afterwards open the log again.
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
        if !self.lost().known.holds(intact) {
            return Err(RepairError::Invalid("they do not fit the log before them"));
        }
        let write = Write {
            sequence: 1,
            generation: 1,
            truncate_from: Some(intact.index + 1),
            entries,
            ..Write::default()
        };
        // The log may become shorter. Two checks would take that for lost data, so they are reset first: the *witness*, a file that
        // says how far the log once reached (rule: older copy put back), and the secret by which this node recognises
        // the proofs that peers keep (rule: receipts). After a crash in between the damage is still there, and
        // the repair begins again.
        Witness::forget_end(witness)?;
        receipts::disclaim(&*disk)?;
        write_to_damaged(disk, write).map_err(|error| RepairError::Log(error.to_string()))
    }
}

/// Opens a log although entries are missing in its middle, and stores one write.
fn write_to_damaged(disk: Arc<dyn Disk>, write: Write) -> Result<(), Box<dyn std::error::Error>> {
    let (replay, _) = recover(&*disk, WithLost::Accept, None)?;
    let last = replay.terms.end();
    if last.term == UNKNOWN_TERM && last.index > replay.terms.base.index {
        return Err("nobody knows how it ends".into());
    }
    let mut store = LogStore::assemble(disk, Options::without_thread(), replay)?;
    let writes = [write];
    store.check(&writes)?;
    Ok(store.store(&writes)?)
}
