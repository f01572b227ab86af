//! Writing a snapshot.

use std::sync::Arc;

use bytes::Bytes;
use raft_core::{SnapshotMeta, test_injects_bug};

use super::format::{self, Footer, Head};
use super::{
    MAX_FORMAT_BYTES, MAX_SNAPSHOT_HEAD_BYTES, SharedStore, SnapshotError, SnapshotInfo, TAKING,
    classify_disk_error,
};
use crate::disk::{DiskError, Doing, NamedFile};

/// Writes a snapshot, from any thread. The snapshot exists only when [`SnapshotWriter::finish`] has returned.
/// If the writer is dropped before, it leaves no file.
///
/// After an error it cannot be used any more.
#[derive(Debug)]
pub struct SnapshotWriter {
    shared: Arc<SharedStore>,
    file: NamedFile,
    head: Head,
    /// The length of the file, where the next chunk goes.
    end: u64,
    /// Everything below this place in the file is durable.
    synced: u64,
    /// The checksum of everything that was written. Each chunk continues it.
    checksum: u32,
    footer: Footer,
    /// Bytes for the next chunk.
    buffer: Vec<u8>,
    /// A chunk may be written in part, so the file is of no use.
    failed: bool,
    finished: bool,
}

impl SnapshotWriter {
    /// Begins to write a snapshot: creates its file under a temporary name, and writes the header (`Head`). The header holds
    /// Raft's metadata (`meta`), the state machine's name for the `format` of its data, and the encoded table of client
    /// `sessions`.
    pub(super) fn begin(
        shared: Arc<SharedStore>,
        meta: Arc<SnapshotMeta>,
        format: String,
        sessions: Bytes,
    ) -> Result<SnapshotWriter, SnapshotError> {
        // The snapshot's last index must not be 0 or the maximum, nor lower than the index of its configuration.
        if !format::is_possible(meta.position, meta.configuration_index) {
            return Err(SnapshotError::Invalid("it stands at an impossible place"));
        }
        let chunk_bytes = shared.options.chunk_bytes;
        let head = Head {
            meta,
            // This fits: it is at most SNAPSHOT_CHUNK_BYTES.
            chunk_bytes: u32::try_from(chunk_bytes).unwrap_or(u32::MAX),
            format,
            sessions,
        };
        let Some((bytes, checksum)) = head.encode() else {
            // The head is too long. Say which of its parts is the reason.
            let (what, bytes, most) = match head.format.len() {
                long if long > MAX_FORMAT_BYTES => ("a name", long, MAX_FORMAT_BYTES as u64),
                _ => ("sessions", head.sessions.len(), MAX_SNAPSHOT_HEAD_BYTES),
            };
            let bytes = bytes as u64;
            return Err(SnapshotError::TooLarge { what, bytes, most });
        };
        let disk = &*shared.disk;
        // A random name: several snapshots may be written at the same time, and one may be left from a crash.
        let number = disk.random();
        let number = number.doing("find a random number for", disk, TAKING)?;
        let name = format!("{TAKING}{number:016x}.tmp");
        // 0: the file starts empty.
        let file = NamedFile::create(disk, &name, 0).map_err(classify_disk_error)?;
        let mut writer = SnapshotWriter {
            shared,
            file,
            head,
            // How many bytes are written, and how many of them are synced.
            end: 0,
            synced: 0,
            checksum,
            footer: Footer::default(),
            buffer: Vec::new(),
            failed: false,
            finished: false,
        };
        writer.write(&bytes).map_err(classify_disk_error)?;
        Ok(writer)
    }

    /// Appends any number of the state machine's bytes. At most one chunk is kept in memory.
    ///
    /// # Errors
    /// [`SnapshotError::Full`], or the disk refused.
    pub fn append(&mut self, mut bytes: &[u8]) -> Result<(), SnapshotError> {
        if self.failed {
            return Err(SnapshotError::GivenUp);
        }
        let chunk_bytes = self.shared.options.chunk_bytes;
        while !bytes.is_empty() {
            let (now, later) = bytes.split_at(bytes.len().min(chunk_bytes - self.buffer.len()));
            self.buffer.extend_from_slice(now);
            bytes = later;
            if self.buffer.len() == chunk_bytes {
                self.write_chunk()?;
            }
        }
        Ok(())
    }

    /// Completes the snapshot that is being written: writes the last chunk and the footer, syncs the temporary file, and
    /// renames it into the store (`publish`). After that the snapshot survives a power cut, and the log may be compacted up to
    /// it.
    ///
    /// # Errors
    /// [`SnapshotError::Full`], or the disk refused: there is no snapshot then. (If only the sync of the directory
    /// failed, the next opening may find the complete snapshot.)
    pub fn finish(mut self) -> Result<SnapshotInfo, SnapshotError> {
        // An earlier write has failed, so the file may hold half a chunk.
        if self.failed {
            return Err(SnapshotError::GivenUp);
        }
        if !self.buffer.is_empty() {
            self.write_chunk()?;
        }
        let (footer, checksum) = self.footer.encode(self.checksum);
        self.write(&footer).map_err(classify_disk_error)?;
        self.sync().map_err(classify_disk_error)?;
        let info = SnapshotInfo {
            meta: self.head.meta.clone(),
            format: self.head.format.clone(),
            application_bytes: self.footer.bytes,
            file_bytes: self.end,
            checksum,
        };
        self.shared.publish(&self.file.name, &info)?;
        // Otherwise `drop` would try to remove the temporary file.
        self.finished = true;
        Ok(info)
    }

    /// Appends the buffered state machine bytes to the snapshot file as one chunk: a header with their length and the running
    /// CRC of the file, and then the bytes. Counts the chunk for the footer.
    fn write_chunk(&mut self) -> Result<(), SnapshotError> {
        let bytes = std::mem::take(&mut self.buffer);
        // If a step below returns an error, this stays true, and the writer refuses further use.
        self.failed = true;
        let (head, checksum) = format::chunk_head(self.checksum, &bytes);
        self.write(&head).map_err(classify_disk_error)?;
        self.write(&bytes).map_err(classify_disk_error)?;
        self.checksum = checksum;
        self.footer.chunks += 1;
        self.footer.bytes += bytes.len() as u64;
        // Sync in small steps, so that the log on the same disk never waits for one huge sync.
        if self.end - self.synced >= self.shared.options.sync_bytes {
            self.sync().map_err(classify_disk_error)?;
        }
        self.failed = false;
        // Keep the memory for the next chunk.
        self.buffer = bytes;
        self.buffer.clear();
        Ok(())
    }

    fn write(&mut self, bytes: &[u8]) -> Result<(), DiskError> {
        self.file.write(self.end, bytes)?;
        self.end += bytes.len() as u64;
        Ok(())
    }

    /// A failed sync is not tried again: the file is removed (rule: failed sync).
    fn sync(&mut self) -> Result<(), DiskError> {
        if test_injects_bug!(SnapshotNotSynced) {
            return Ok(());
        }
        self.file.sync()?;
        self.synced = self.end;
        Ok(())
    }
}

impl Drop for SnapshotWriter {
    fn drop(&mut self) {
        if !self.finished {
            // If it cannot be removed now, the next opening removes it.
            let _ = self.shared.disk.remove(&self.file.name);
        }
    }
}
