//! Snapshots in files outside of any node: saving and reading them.
//!
//! The file has the same bytes as the one that a node keeps. It is written under another name, and gets its own
//! name when it is complete, checked and durable. So after a crash the name that a person gave never belongs to
//! half a snapshot.

use std::fs::{self, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft_core::ClusterId;

use super::file::CheckError;
use super::{SnapshotError, SnapshotInfo, SnapshotOffer, SnapshotReader, full_or_refused};
use crate::disk::{DiskError, NamedFile};
use crate::real::{RealDisk, RealFile, sync_directory};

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

impl SnapshotReader {
    /// Opens a snapshot's file for reading, at any path.
    ///
    /// # Errors
    /// [`SnapshotError::Damaged`] by what its head and its end say, or the disk refused.
    pub fn of_file(path: &Path) -> Result<SnapshotReader, SnapshotError> {
        let (directory, name) = directory_and_name(path)?;
        SnapshotReader::on(&RealDisk::read_only(directory), &name)
    }
}

/// The directory, and the name in it.
fn directory_and_name(path: &Path) -> Result<(PathBuf, String), DiskError> {
    let Some(name) = path.file_name().and_then(|name| name.to_str()) else {
        return Err(failure("use", path)(io::ErrorKind::InvalidInput.into()));
    };
    let directory = match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    };
    Ok((directory.to_owned(), name.to_owned()))
}

fn failure(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> DiskError + use<> {
    let path = path.display().to_string();
    move |reason| DiskError {
        action,
        path,
        reason,
    }
}

/// A snapshot that is being saved to a file. Dropped before [`Saving::finish`] has succeeded, it leaves
/// nothing behind; a process that is killed leaves `<file>.part`, which the next one uses again.
#[derive(Debug)]
pub struct Saving {
    path: PathBuf,
    part: PathBuf,
    directory: PathBuf,
    replace: bool,
    /// Locked, so that no other process writes or renames it.
    file: NamedFile,
    written: u64,
    finished: bool,
}

impl Saving {
    /// Begins to save to `path`. `replace`: the new file may replace an existing one, when it is complete and
    /// durable.
    ///
    /// # Errors
    /// [`SaveError::Exists`], [`SaveError::Busy`], or the disk refused.
    pub fn begin(path: &Path, replace: bool) -> Result<Saving, SaveError> {
        let (directory, name) = directory_and_name(path).map_err(SnapshotError::Disk)?;
        if !replace {
            refuse_existing(path)?;
        }
        let name = name + PART_SUFFIX;
        let part = directory.join(&name);
        let file = Arc::new(RealFile(open_and_lock(&part)?));
        let mut saving = Saving {
            path: path.to_owned(),
            file: NamedFile::new(&name, part.display().to_string(), file),
            part,
            directory,
            replace,
            written: 0,
            finished: false,
        };
        saving.begin_again()?;
        Ok(saving)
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
        written.map_err(full_or_refused)?;
        self.written += bytes.len() as u64;
        Ok(())
    }

    /// Begins again with an empty file.
    ///
    /// # Errors
    /// The disk refused.
    pub fn begin_again(&mut self) -> Result<(), SaveError> {
        self.written = 0;
        Ok(self.file.cut(0).map_err(SnapshotError::Disk)?)
    }

    /// Checks the whole file, and gives it its name, durably.
    ///
    /// # Errors
    /// [`SnapshotError::Incomplete`]; [`SnapshotError::NotAsOffered`] when it is damaged, or another
    /// snapshot, or of another cluster: it may be begun again. [`SaveError::Exists`] when the name was
    /// taken meanwhile. Otherwise the disk refused.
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
        let info = match self.file.verify() {
            Ok(checked) => checked.info,
            Err(CheckError::Disk(failure)) => return Err(SnapshotError::Disk(failure).into()),
            Err(CheckError::Flaw(offset, flaw)) => {
                let what = format!("at byte {offset}: {flaw}");
                return Err(SnapshotError::NotAsOffered(what).into());
            }
        };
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
        self.file.sync().map_err(full_or_refused)?;
        if !self.replace {
            refuse_existing(&self.path)?;
        }
        fs::rename(&self.part, &self.path)
            .map_err(failure("rename", &self.part))
            .map_err(SnapshotError::Disk)?;
        self.finished = true;
        sync_directory(&self.directory)
            .map_err(failure("sync the directory of", &self.path))
            .map_err(SnapshotError::Disk)?;
        Ok(())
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
        Err(error) => Err(SnapshotError::Disk(failure("look for", path)(error)).into()),
        Ok(_) => Err(SaveError::Exists {
            path: path.display().to_string(),
        }),
    }
}

/// Opens the incomplete file, and locks it against other processes.
fn open_and_lock(part: &Path) -> Result<fs::File, SaveError> {
    for _ in 0..MOST_ATTEMPTS {
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(part)
            .map_err(failure("create", part))
            .map_err(full_or_refused)?;
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => break,
            Err(TryLockError::Error(reason)) => {
                return Err(SnapshotError::Disk(failure("lock", part)(reason)).into());
            }
        }
        // The other process may have finished and renamed it meanwhile. Then this is a
        // complete file, which must not be changed.
        let inode = file.metadata().map(|data| data.ino());
        let inode = inode
            .map_err(failure("read", part))
            .map_err(SnapshotError::Disk)?;
        if fs::symlink_metadata(part).is_ok_and(|data| data.ino() == inode) {
            return Ok(file);
        }
    }
    Err(SaveError::Busy {
        path: part.display().to_string(),
    })
}
