//! Snapshots in files outside of any node: saving and reading them.
//!
//! The file has the same bytes as the one that a node keeps. It is written under another name, and gets its own
//! name when it is complete, checked and durable. So after a crash the name that a person gave never belongs to
//! half a snapshot.

use std::fs::{self, TryLockError};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft_core::ClusterId;

use super::file::CheckError;
use super::{SnapshotError, SnapshotInfo, SnapshotOffer, SnapshotReader, classify_disk_error};
use crate::disk::{DiskError, NamedFile};
use crate::real::{RealDisk, RealFile, open_to_lock, parent_of, sync_directory};

/// Added to the name of a file while it is being written.
pub const PART_SUFFIX: &str = ".part";

/// Another process may finish or remove the growing file while this one opens it. Then it is opened again, at
/// most so many times.
const MOST_ATTEMPTS: u32 = 100;

/// Why a file was not saved.
#[derive(Debug, thiserror::Error)]
pub enum SaveError {
    /// There is already a file with that name.
    #[error("{path} is there already, and was left as it is")]
    Exists {
        /// The file.
        path: String,
    },
    /// Another process saves to the same name.
    #[error("{path} is being written by another process: wait for that one, or name another file")]
    Busy {
        /// The file that grows.
        path: String,
    },
    /// The snapshot is wrong, or the disk refused.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
}

impl From<DiskError> for SaveError {
    fn from(error: DiskError) -> SaveError {
        SaveError::Snapshot(SnapshotError::Disk(error))
    }
}

impl SnapshotReader {
    /// Opens a snapshot's file for reading, at any path.
    ///
    /// # Errors
    /// [`SnapshotError::Damaged`] by what its head and its end say, or the disk refused.
    pub fn of_file(path: &Path) -> Result<SnapshotReader, SnapshotError> {
        // A pipe has the size 0, so a good snapshot would count as cut off.
        if path
            .metadata()
            .is_ok_and(|it| !it.is_file() && !it.is_dir())
        {
            let why = "it is not a regular file. If the snapshot comes through a pipe, write it to a file first";
            return Err(DiskError::at("read", path)(io::Error::other(why)).into());
        }
        SnapshotReader::on(&RealDisk::read_only(parent_of(path)), name_of(path)?)
    }
}

/// The name of the file in its directory.
fn name_of(path: &Path) -> Result<&str, DiskError> {
    let name = path.file_name().and_then(|name| name.to_str());
    let why = "it must end with the name of a file, in UTF-8";
    name.ok_or_else(|| DiskError::at("use", path)(io::Error::new(io::ErrorKind::InvalidInput, why)))
}

/// A snapshot that is being saved to a file. Dropped before [`Saving::finish`] has succeeded, it leaves
/// nothing behind; a process that is killed leaves `<file>.part`, which the next one uses again.
#[derive(Debug)]
pub struct Saving {
    path: PathBuf,
    part: PathBuf,
    replace: bool,
    /// Locked, so that no other process writes or renames it.
    file: NamedFile,
    written: u64,
    finished: bool,
}

impl Saving {
    /// Begins to save a snapshot to the file `path`, for example as a backup. The bytes first go to `<path>.part`, which is
    /// locked against other processes. [`Saving::finish`] renames that file to `path`. If `replace` is false, `path` must not
    /// exist yet.
    ///
    /// # Errors
    /// [`SaveError::Exists`], [`SaveError::Busy`], or the disk refused.
    pub fn begin(path: &Path, replace: bool) -> Result<Saving, SaveError> {
        let name = format!("{}{PART_SUFFIX}", name_of(path)?);
        if !replace {
            refuse_existing(path)?;
        }
        // `Path` ignores these endings, so `backups/` would be written to `backups.part`.
        let text = path.to_string_lossy();
        if text.ends_with('/') || text.ends_with("/.") {
            let why = "it is not a regular file. Nothing was written: name a file";
            return Err(DiskError::at("write", path)(io::Error::other(why)).into());
        }
        let part = parent_of(path).join(&name);
        // Opening a link would create the file behind it.
        if part.is_symlink() {
            refuse_existing(&part)?;
        }
        let file = Arc::new(RealFile(open_and_lock(&part)?));
        let mut saving = Saving {
            path: path.to_owned(),
            file: NamedFile::new(&name, part.display().to_string(), file),
            part,
            replace,
            written: 0,
            finished: false,
        };
        // Truncate the file: a process that was killed may have left bytes in it.
        saving.begin_again()?;
        Ok(saving)
    }

    /// Where the bytes are until [`Saving::finish`].
    pub fn temporary_path(&self) -> &Path {
        &self.part
    }

    /// How many bytes there are.
    pub fn written(&self) -> u64 {
        self.written
    }

    /// Appends the next bytes of the file.
    ///
    /// # Errors
    /// [`SnapshotError::Full`], or the disk refused.
    pub fn append(&mut self, bytes: &[u8]) -> Result<(), SaveError> {
        let written = self.file.write(self.written, bytes);
        written.map_err(classify_disk_error)?;
        self.written += bytes.len() as u64;
        Ok(())
    }

    /// Begins again with an empty file.
    ///
    /// # Errors
    /// The disk refused.
    pub fn begin_again(&mut self) -> Result<(), SaveError> {
        self.written = 0;
        Ok(self.file.cut(0)?)
    }

    /// Completes saving a snapshot to a file. Verifies all checksums of the temporary file. Checks that its last entry, length
    /// and checksum are those that the sender announced (`offer`), and that it belongs to `cluster_id`. Then syncs it, and
    /// renames it to its final name.
    ///
    /// # Errors
    /// [`SnapshotError::Incomplete`]: bytes are missing. [`SnapshotError::NotAsOffered`]: a check has failed; the caller may
    /// start the transfer again. [`SaveError::Exists`]: the final name was taken meanwhile. Otherwise an I/O error.
    pub fn finish(
        &mut self,
        offer: &SnapshotOffer,
        cluster_id: ClusterId,
    ) -> Result<SnapshotInfo, SaveError> {
        if self.written < offer.file_bytes {
            return Err(SaveError::Snapshot(SnapshotError::Incomplete {
                received: self.written,
                offered: offer.file_bytes,
            }));
        }
        let info = self.file.verify().map_err(CheckError::of_received)?.info;
        if info.offer() != *offer || info.meta.cluster_id != cluster_id {
            let what = format!(
                "it is as of entry {} of cluster {}, or differs",
                info.meta.position.index, info.meta.cluster_id
            );
            return Err(SnapshotError::NotAsOffered(what).into());
        }
        self.publish()?;
        Ok(info)
    }

    /// Makes the file durable, and gives it its final name.
    fn publish(&mut self) -> Result<(), SaveError> {
        // A failed sync is not tried again: the file is removed (rule: failed sync).
        self.file.sync().map_err(classify_disk_error)?;
        if !self.replace {
            refuse_existing(&self.path)?;
        }
        fs::rename(&self.part, &self.path).map_err(DiskError::at("rename", &self.part))?;
        self.finished = true;
        let synced = sync_directory(parent_of(&self.path));
        Ok(synced.map_err(DiskError::at("sync the directory of", &self.path))?)
    }
}

impl Drop for Saving {
    fn drop(&mut self) {
        if !self.finished {
            // If it cannot be removed, the next process uses it again.
            let _ = fs::remove_file(&self.part);
        }
    }
}

fn refuse_existing(path: &Path) -> Result<(), SaveError> {
    match fs::symlink_metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(DiskError::at("look for", path)(error).into()),
        Ok(_) => Err(SaveError::Exists {
            path: path.display().to_string(),
        }),
    }
}

/// Opens or creates the temporary file `part`, to which a snapshot is saved, and locks it against other processes. Returns
/// `Busy` if another process holds the lock, or if every attempt loses the race described below.
fn open_and_lock(part: &Path) -> Result<fs::File, SaveError> {
    let failure = |action| DiskError::at(action, part);
    for _ in 0..MOST_ATTEMPTS {
        let file = open_to_lock(part).map_err(failure("create"));
        let file = file.map_err(classify_disk_error)?;
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => break,
            Err(TryLockError::Error(reason)) => return Err(failure("lock")(reason).into()),
        }
        // Between our open and our lock, another process may have finished this file and renamed it. Then it is a complete
        // snapshot, which must not be changed. So check that the path still leads to the locked file, and otherwise try again.
        let inode = file.metadata().map_err(failure("read"))?.ino();
        if fs::symlink_metadata(part).is_ok_and(|data| data.ino() == inode) {
            return Ok(file);
        }
    }
    let path = part.display().to_string();
    Err(SaveError::Busy { path })
}
