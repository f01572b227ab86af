//! Reading a snapshot: for the state machine, and for a peer.

use bytes::Bytes;
use raft_core::sessions::BadTable;
use raft_core::{SessionTable, SnapshotMeta};

use super::file::Checked;
use super::{SnapshotError, SnapshotInfo};
use crate::disk::{Disk, NamedFile};

/// Reads one complete snapshot, from any thread. It keeps the file open, so it can go on even if the snapshot
/// is removed or replaced.
#[derive(Clone, Debug)]
pub struct SnapshotReader {
    file: NamedFile,
    checked: Checked,
}

impl SnapshotReader {
    /// Opens the file of a snapshot by its name on `disk`.
    pub(crate) fn on(disk: &dyn Disk, name: &str) -> Result<SnapshotReader, SnapshotError> {
        let file = NamedFile::open(disk, name)?;
        let checked = file.check_ends().map_err(|error| error.of(&file))?;
        Ok(SnapshotReader { file, checked })
    }

    /// Its description.
    pub fn info(&self) -> &SnapshotInfo {
        &self.checked.info
    }

    /// The description for Raft.
    pub fn meta(&self) -> &SnapshotMeta {
        &self.checked.head.meta
    }

    /// The name of the format, from the state machine.
    pub fn format(&self) -> &str {
        &self.checked.head.format
    }

    /// The daemon's session table, as bytes.
    pub fn sessions(&self) -> &Bytes {
        &self.checked.head.sessions
    }

    /// How many sessions are open in it.
    ///
    /// # Errors
    /// The bytes of its sessions are no session table.
    pub fn session_count(&self) -> Result<usize, BadTable> {
        Ok(SessionTable::decode(self.sessions().clone())?.len())
    }

    /// How many chunks of the state machine's bytes there are.
    pub fn chunk_count(&self) -> u64 {
        self.checked.layout.footer.chunks
    }

    /// Reads and checks chunk `n`, from 0. `None` after the last one.
    ///
    /// # Errors
    /// [`SnapshotError::Damaged`], or the disk refused.
    pub fn read_chunk(&self, n: u64) -> Result<Option<Bytes>, SnapshotError> {
        if n >= self.chunk_count() {
            return Ok(None);
        }
        let chunk = self.file.chunk(&self.checked, n);
        chunk.map(Some).map_err(|error| error.of(&self.file))
    }

    /// All chunks in order.
    pub fn chunks(&self) -> impl Iterator<Item = Result<Bytes, SnapshotError>> + '_ {
        (0..self.chunk_count()).filter_map(|n| self.read_chunk(n).transpose())
    }

    /// Reads everything, and checks that it is intact.
    ///
    /// # Errors
    /// [`SnapshotError::Damaged`], or the disk refused.
    pub fn verify(&self) -> Result<(), SnapshotError> {
        self.chunks().try_for_each(|chunk| chunk.map(|_| ()))
    }

    /// At most `max` bytes of the file from `offset` on, to send the file as it is; none at its end. The
    /// receiver checks them.
    ///
    /// # Errors
    /// The disk refused, or the file is cut off.
    pub fn read_raw(&self, offset: u64, max: usize) -> Result<Bytes, SnapshotError> {
        let all = self.checked.info.file_bytes;
        let offset = offset.min(all);
        let bytes = self.file.bytes(offset, (all - offset).min(max as u64), all);
        bytes.map_err(|error| error.of(&self.file))
    }
}
