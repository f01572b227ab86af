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
    /// Repairs a log that is damaged in its middle. The caller has asked a peer for the lost entries, and `step` is the
    /// conclusion from the peer's answers. `witness` is the folder of the file that records how far the log once reached; a
    /// truncation must reset that file. Returns a text for a log message, which follows the peer's name. Afterwards open the
    /// log again: it may have damage elsewhere, too.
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
            // The peer has the lost entries, which follow the entry `intact`. Write them over the damaged bytes.
            Step::Mend { intact, entries } => {
                self.mend(&*disk, intact, &entries)?;
                Ok(format!("had what was missing: {} entries", entries.len()))
            }
            // The lost entries were never committed. Replace everything after `intact` by the peer's committed entries.
            Step::Truncate { intact, entries } => {
                self.truncate_before_damage(disk, witness, intact, entries)?;
                Ok(format!(
                    "has other entries committed: those from {} on were never committed here, and are replaced",
                    intact.index + 1
                ))
            }
            // This peer cannot help.
            Step::Useless(why) => Err(RepairError::Invalid(why)),
            // More questions would be needed, but the caller has stopped asking.
            Step::Ask => Err(RepairError::Invalid("there was no end to its answers")),
        }
    }

    /// Repairs a log whose damaged entries were never committed: one atomic write truncates the log after the entry `intact`,
    /// which lies before the damage, and appends a peer's committed `entries`. `witness` is the folder of the witness file,
    /// which records how far the log once reached. Afterwards open the log again.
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
        // `known` is the readable part of the log before the damage.
        if !self.lost().known.holds(intact) {
            return Err(RepairError::Invalid("they do not fit the log before them"));
        }
        let write = Write {
            // The log is opened for this one write, so it is the first one.
            sequence: 1,
            generation: 1,
            truncate_from: Some(intact.index + 1),
            entries,
            ..Write::default()
        };
        // The log may become shorter, and two safeguards would mistake that for a rolled-back disk. So reset both first. A
        // crash in between is harmless: the damage is still there, and the repair starts again. The first is the witness file
        // (rule: older copy put back).
        Witness::forget_end(witness)?;
        // The second: peers keep receipts of what this node has acknowledged, each with a keyed hash. Erasing the key makes
        // them invalid (rule: receipts).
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
