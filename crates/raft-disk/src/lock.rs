//! One daemon for one data directory.

use std::fs::{File, TryLockError};
use std::io::ErrorKind::{InvalidInput, PermissionDenied, ReadOnlyFilesystem};
use std::io::{Read, Seek, SeekFrom, Write};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use crate::disk::{DiskError, is_full};
use crate::real::{open_to_lock, parent_of, sync_directory};

/// Name of the file.
pub const LOCK_FILE: &str = "lock";

/// An exclusive lock on a directory. The system releases it when the process ends, even by a crash.
#[derive(Debug)]
pub struct DirectoryLock {
    // Closing the file releases the lock.
    _file: File,
}

/// Why a directory cannot be locked.
#[derive(Debug, thiserror::Error)]
pub enum LockError {
    /// Another process has it.
    #[error(
        "{directory} is in use by {}: a node's data belongs to one daemon. Stop the other one, or \
         give this one a data directory of its own", holder(*pid)
    )]
    Held {
        /// The directory.
        directory: String,
        /// The process that holds it, if it said so.
        pid: Option<u32>,
    },
    /// The disk refused.
    #[error(transparent)]
    Disk(#[from] DiskError),
}

fn holder(pid: Option<u32>) -> String {
    pid.map_or("another process".to_owned(), |pid| format!("process {pid}"))
}

/// Whether the file has this path now.
fn is_at(file: &File, path: &Path) -> bool {
    let now = std::fs::metadata(path).map(|it| it.ino());
    now.is_ok_and(|now| file.metadata().is_ok_and(|it| it.ino() == now))
}

impl DirectoryLock {
    /// Locks a directory, which must exist, for this process: takes an exclusive lock on the file `lock` in it, and writes the id of
    /// this process into that file.
    ///
    /// Also syncs the directory and its parent. The last holder may have died before it had synced a name, on which this process relies.
    ///
    /// # Errors
    /// Another process holds it, or the disk refused.
    pub fn acquire(directory: &Path) -> Result<DirectoryLock, LockError> {
        let path = directory.join(LOCK_FILE);
        let failure = |action| DiskError::at(action, &path);
        let mut file = open_to_lock(&path).map_err(failure("open"))?;
        match file.try_lock() {
            // Between our open and our lock, the previous holder has renamed the directory. So the locked file is no longer at
            // `path`. Try again.
            Ok(()) if !is_at(&file, &path) => return DirectoryLock::acquire(directory),
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                let mut text = String::new();
                // Read the holder's process id. It only improves the error message, so a failure is ignored.
                let _ = file.take(32).read_to_string(&mut text);
                let (directory, pid) = (directory.display().to_string(), text.trim().parse().ok());
                return Err(LockError::Held { directory, pid });
            }
            Err(TryLockError::Error(reason)) => return Err(failure("lock")(reason).into()),
        }
        file.set_len(0).map_err(failure("write"))?;
        file.seek(SeekFrom::Start(0)).map_err(failure("write"))?;
        match writeln!(file, "{}", std::process::id()) {
            // The id is only for messages, and the caller may need the lock to make room.
            Err(error) if is_full(&error) => {}
            written => written.map_err(failure("write"))?,
        }
        for directory in [directory, parent_of(directory)] {
            match sync_directory(directory) {
                // The last holder could not sync it either: it belongs to somebody else, or to a read-only image.
                Err(it)
                    if [PermissionDenied, ReadOnlyFilesystem, InvalidInput]
                        .contains(&it.kind()) => {}
                synced => synced.map_err(DiskError::at("sync", directory))?,
            }
        }
        // The lock lasts as long as the file is open.
        Ok(DirectoryLock { _file: file })
    }
}
