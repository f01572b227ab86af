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

/// Streams a Raft snapshot of the machine's latest committed state through `send`, in chunks, and returns its log index.
///
/// # Errors
/// `send` failed, or the machine failed or panicked.
pub fn export(machine: &dyn DurableStateMachine, send: &SendChunk<'_>) -> Result<u64, Failure> {
    // A writer that cuts the bytes into chunks, and passes them to `send`.
    let outgoing = Outgoing::new(send);
    // The machine calls this when it has opened a fixed view of its state. It sends a first, empty chunk with the index and term.
    let mut on_view_opened = |snapshot: &dyn Snapshot| {
        let header = Header::read(snapshot)?;
        outgoing.begin((header.applied_index, header.applied_term));
        Ok(())
    };
    let exported = catch_panic(|| machine.export(&mut on_view_opened, &mut &outgoing));
    let panic_to_error = |message| {
        Err(TransferError::Content(format!(
            "its code panicked: {message}"
        )))
    };
    let exported = exported.unwrap_or_else(panic_to_error);
    // Sends the last chunk.
    let exported = exported.and_then(|()| Ok(outgoing.finish()?));
    // If `send` has failed, the machine's error has only the text of that failure. Prefer the original, which `outgoing` has kept. A
    // storage error comes first, because it must stop the machine.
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

    /// Installs a Raft snapshot, whose chunks come from `next`: atomically replaces the state and the applied index and term. The
    /// stored outcomes of earlier entries are dropped. The state keeps its cluster id and node id. If the state is at the snapshot's
    /// index and term already, nothing changes.
    ///
    /// # Errors
    /// The call is from another connection of the Raft daemon (`epoch`); the snapshot is older than the state, has the same index and
    /// another term, has an unknown format, or is damaged; or the machine failed.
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
            // Outcomes are stored only for entries above this index, and a snapshot has none.
            results_floor: self.header.results_floor.max(call.index),
            ..self.header
        };
        self.import(call, header, next)?;
        self.header = header;
        // Refresh what was derived from the old state: the next wake-up time, the hash, and the recent changes for watches.
        self.timer = read(&*self.machine, |snapshot| Ok(snapshot.timer()))?;
        self.state_hash = None;
        locked(&self.history).begin_again(header.applied_index);
        // Count the import as a commit of 0 entries and 0 bytes. It is durable already, so nothing is left to sync.
        self.count_commit(0, 0);
        self.synced = self.commits;
        Ok(())
    }

    /// Has the state machine read a Raft snapshot from the chunks that `next` returns. The same transaction deletes the stored
    /// outcomes of earlier entries, and writes `header`, which has the new applied index.
    ///
    /// A bad snapshot is a `Refusal`: the old state stays in use. A `StorageError` is fatal, and stops the machine. Any error after
    /// the commit has begun is fatal too, because it is unknown which state is on disk.
    fn import<'a>(
        &self,
        call: &Restore,
        header: Header,
        next: &'a mut NextChunk<'a>,
    ) -> Result<(), Failure> {
        // Checked for each chunk, because a write to a full disk would be fatal. Up to `RESTORE_ROOM_BYTES` of the received bytes may
        // not show in the free space yet.
        let check_room = |received: u64| {
            let room = self.machine.room_for(0, received.min(RESTORE_ROOM_BYTES));
            room.map_err(Refusal::NoRoom)
        };
        let incoming = Incoming::new((call.index, call.term), next, &check_room);
        let mut commit_began = false;
        // The machine calls this in its transaction, after it has read the state.
        let mut finish_transaction = |transaction: &mut dyn Transaction| {
            // The stream is incomplete, or has extra bytes. `incoming.refusal()` gives the reason below.
            if incoming.finish().is_err() {
                return Ok(Finish::RollBack);
            }
            // All records after the header are stored outcomes.
            transaction.remove_records(HEADER_KEY + 1, u64::MAX)?;
            transaction.put_record(HEADER_KEY, &header.encode())?;
            commit_began = true;
            Ok(Finish::Commit)
        };
        let source = &mut &incoming;
        let imported = self
            .machine
            .import(&call.format, source, &mut finish_transaction);
        // `incoming.refusal()` is a failure of the stream of chunks. It is preferred to the machine's error, which has only its text.
        match (imported, incoming.refusal()) {
            (Err(TransferError::Storage(error)), _) => Err(error.into()),
            (_, Some(refusal)) => Err(refusal.into()),
            (Err(error), None) if commit_began => Err(StorageError::new(error).into()),
            (Err(error), None) => Err(Refusal::BadSnapshot(error.to_string()).into()),
            (Ok(()), None) if commit_began => Ok(()),
            (Ok(()), None) => {
                // A bug in the storage: it has reported success without running `finish_transaction` to its end.
                let why = "the storage did not run the end of the transaction that it was given";
                Err(StorageError::new(why).into())
            }
        }
    }
}
