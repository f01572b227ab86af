//! Writes a snapshot from one view of the state, and reads one back in one transaction.

use super::{Engine, Failure, check_same_term};
use crate::chunks::{Incoming, NextChunk, Outgoing, SendChunk};
use crate::header::{HEADER_KEY, Header};
use crate::limits::RESTORE_ROOM_BYTES;
use crate::panics::{catch_panic, locked};
use crate::refusal::Refusal;
use crate::{
    DurableStateMachine, Finish, Snapshot, StorageError, Transaction, TransferError, read,
};

/// The description of a restore, from its first chunk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Restore {
    /// The epoch of the call.
    pub epoch: u64,
    /// The format of the bytes.
    pub format: String,
    /// The last entry that the snapshot includes.
    pub index: u64,
    /// The term of that entry.
    pub term: u64,
}

/// Sends the state after the latest commit in chunks, and returns its index. The first chunk names the index; it is
/// sent when the view is open, before the state is read.
///
/// # Errors
/// `send` refused, or the machine failed.
pub fn export(machine: &dyn DurableStateMachine, send: &SendChunk<'_>) -> Result<u64, Failure> {
    let outgoing = Outgoing::new(send);
    let mut begin = |snapshot: &dyn Snapshot| {
        let header = Header::read(snapshot)?;
        outgoing.begin((header.applied_index, header.applied_term));
        Ok(())
    };
    let exported = catch_panic(|| machine.export(&mut begin, &mut &outgoing));
    let panicked = |message| {
        Err(TransferError::Content(format!(
            "its code panicked: {message}"
        )))
    };
    let exported = exported.unwrap_or_else(panicked);
    let exported = exported.and_then(|()| Ok(outgoing.finish()?));
    // The machine passes on only the text of a refusal by `send`, so the refusal itself is better than its error.
    match (exported, outgoing.refusal()) {
        (Err(TransferError::Storage(error)), _) => Err(error.into()),
        (_, Some(refusal)) => Err(refusal.into()),
        (Err(error), None) => Err(Refusal::SnapshotFailed(error.to_string()).into()),
        (Ok(index), None) => Ok(index),
    }
}

impl Engine {
    /// Refuses a call that is not of the latest epoch.
    ///
    /// # Errors
    /// The call belongs to another epoch.
    pub fn check_epoch(&self, given: u64) -> Result<(), Refusal> {
        if (given == self.epoch || test_injects_bug!(AnyEpochObeyed)) && given != 0 {
            return Ok(());
        }
        let latest = self.epoch;
        Err(Refusal::StaleEpoch { given, latest })
    }

    /// Replaces the state, applied index and term by those of a snapshot, and forgets all outcomes: all or nothing. A
    /// snapshot of the present applied index and term changes nothing. The state still belongs to the same cluster and
    /// node.
    ///
    /// # Errors
    /// The call is of another epoch; the snapshot is older than the state, has the same index and another term, has an
    /// unknown format, or is damaged; or the machine failed.
    pub fn restore<'a>(
        &mut self,
        call: &Restore,
        next: &'a mut NextChunk<'a>,
    ) -> Result<(), Failure> {
        self.check_epoch(call.epoch)?;
        let applied = self.header.applied_index;
        if call.index < applied {
            let index = call.index;
            return Err(Refusal::Ahead { index, applied }.into());
        }
        if call.index == applied {
            return Ok(check_same_term(
                applied,
                self.header.applied_term,
                call.term,
            )?);
        }
        let formats = self.machine.snapshot_formats();
        if !formats.contains(&call.format.as_str()) {
            return Err(Refusal::format(&call.format, formats).into());
        }
        let header = Header {
            applied_index: call.index,
            applied_term: call.term,
            results_floor: self.header.results_floor.max(call.index),
            ..self.header
        };
        self.import(call, header, next)?;
        self.header = header;
        self.timer = read(&*self.machine, |snapshot| Ok(snapshot.timer()))?;
        self.state_hash = None;
        locked(&self.history).begin_again(header.applied_index);
        // An import is on the disk when it returns.
        self.count_commit(0, 0);
        self.synced = self.commits;
        Ok(())
    }

    /// Lets the machine read the snapshot from the chunks that `next` returns. In the same transaction, removes all
    /// stored outcomes and writes the new `header`. A bad snapshot is only refused; an error of the storage, or any
    /// error during the commit, ends the machine.
    fn import<'a>(
        &self,
        call: &Restore,
        header: Header,
        next: &'a mut NextChunk<'a>,
    ) -> Result<(), Failure> {
        // Refuse early: a full disk within the transaction would end the machine.
        let room = |received: u64| {
            let room = self.machine.room_for(0, received.min(RESTORE_ROOM_BYTES));
            room.map_err(Refusal::NoRoom)
        };
        let incoming = Incoming::new((call.index, call.term), next, &room);
        let mut commit_began = false;
        // The machine calls this in its transaction, after it has read the state.
        let mut finish = |transaction: &mut dyn Transaction| {
            if incoming.finish().is_err() {
                return Ok(Finish::RollBack);
            }
            // The records after the header have the outcomes.
            transaction.remove_records(HEADER_KEY + 1, u64::MAX)?;
            transaction.put_record(HEADER_KEY, &header.encode())?;
            commit_began = true;
            Ok(Finish::Commit)
        };
        let source = &mut &incoming;
        let imported = self.machine.import(&call.format, source, &mut finish);
        match (imported, incoming.refusal()) {
            (Err(TransferError::Storage(error)), _) => Err(error.into()),
            (_, Some(refusal)) => Err(refusal.into()),
            (Err(error), None) if commit_began => Err(StorageError::new(error).into()),
            (Err(error), None) => Err(Refusal::BadSnapshot(error.to_string()).into()),
            (Ok(()), None) if commit_began => Ok(()),
            (Ok(()), None) => {
                let why = "the storage did not run the end of the transaction that it was given";
                Err(StorageError::new(why).into())
            }
        }
    }
}
