//! The interface to a disk: one directory of files.

use std::fmt::Debug;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rustix::io::Errno;

/// One directory of files: a real one ([`crate::RealDisk`]) or a simulated one ([`crate::SimDisk`]).
///
/// Nothing is promised to survive a power cut before it was synced: a file's bytes by
/// [`DiskFile::sync`], its name by [`Disk::sync_dir`]. A name carries no directory part.
pub trait Disk: Debug + Send + Sync {
    /// The names of all files, in order.
    fn list(&self) -> io::Result<Vec<String>>;

    /// Makes a new file of `bytes` zero bytes, for which the disk has room from then on. Fails when the name is taken, and with
    /// [`io::ErrorKind::StorageFull`] when there is no room. Neither bytes nor name are synced.
    fn create(&self, name: &str, bytes: u64) -> io::Result<Arc<dyn DiskFile>>;

    /// Opens a file for reading and writing.
    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>>;

    /// Gives a file another name, in place of whatever had it.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Removes a file.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Makes creations, renames and removals durable.
    fn sync_dir(&self) -> io::Result<()>;

    /// A number that nobody can guess (a simulated disk: the next one of its seed).
    fn random(&self) -> io::Result<u64>;

    /// The path of the file, for people.
    fn path(&self, name: &str) -> String;

    /// How many bytes this process may still write, and how many the whole file system has. `None`: it does not say.
    fn room(&self) -> Option<(u64, u64)> {
        None
    }
}

/// An open file. Shared by the writer and any number of readers.
pub trait DiskFile: Debug + Send + Sync {
    /// Length in bytes.
    fn len(&self) -> io::Result<u64>;

    /// Whether it has no bytes.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Fills `into` from `offset` on, up to the end of the file; returns how many bytes there were.
    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<usize>;

    /// Writes all of `bytes` at `offset`. After an error any part of them may be in the file.
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;

    /// Makes everything written so far durable. An error is final: what was written since the last
    /// success may be lost, even if a later call says otherwise (rule: failed sync).
    fn sync(&self) -> io::Result<()>;

    /// Cuts the file, or extends it with zeros.
    fn set_len(&self, bytes: u64) -> io::Result<()>;
}

/// Whether the error means that there is no room now, for bytes or for one more open file. Then nothing is
/// broken.
pub fn is_full(error: &io::Error) -> bool {
    let no_room = matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded | io::ErrorKind::FileTooLarge
    );
    no_room || lacks_descriptors(error)
}

/// Whether this process, or the whole system, has too many files open. That says nothing about the disk.
pub(crate) fn lacks_descriptors(error: &io::Error) -> bool {
    let code = error.raw_os_error();
    code == Some(Errno::MFILE.raw_os_error()) || code == Some(Errno::NFILE.raw_os_error())
}

/// What was being done to which file when the disk refused.
#[derive(Debug, thiserror::Error)]
#[error("cannot {action} {path}: {reason}")]
pub struct DiskError {
    /// A verb: "write", "sync".
    pub action: &'static str,
    /// The file.
    pub path: String,
    /// What the system said.
    pub reason: io::Error,
}

impl DiskError {
    /// For `map_err`: adds to an error of the system what was being done, and to which path.
    pub(crate) fn at(action: &'static str, path: &Path) -> impl Fn(io::Error) -> DiskError {
        move |reason| DiskError {
            action,
            path: path.display().to_string(),
            reason,
        }
    }

    /// Whether there is just no room now, for bytes or for one more open file. Then nothing is broken, and the
    /// same may succeed later.
    pub fn is_for_want_of_room(&self) -> bool {
        is_full(&self.reason)
    }

    /// A sentence that names the failure, and says what there is no room for and what helps.
    pub fn want_of_room(&self) -> String {
        match lacks_descriptors(&self.reason) {
            true => format!("too many files are open: {self}. Raise the limit of open files"),
            false if self.reason.kind() == io::ErrorKind::FileTooLarge => {
                format!("the disk is full: {self}. Raise the limit of file sizes (ulimit -f)")
            }
            false => format!("the disk is full: {self}. Free some space"),
        }
    }
}

/// Names the file in an error.
pub(crate) trait Doing<T> {
    fn doing(self, action: &'static str, disk: &dyn Disk, name: &str) -> Result<T, DiskError>;
}

impl<T> Doing<T> for io::Result<T> {
    fn doing(self, action: &'static str, disk: &dyn Disk, name: &str) -> Result<T, DiskError> {
        self.map_err(|reason| DiskError {
            action,
            path: disk.path(name),
            reason,
        })
    }
}

/// An open file whose errors say which file it is.
#[derive(Clone, Debug)]
pub(crate) struct NamedFile {
    pub name: Arc<str>,
    pub path: Arc<str>,
    file: Arc<dyn DiskFile>,
}

impl NamedFile {
    pub(crate) fn open(disk: &dyn Disk, name: &str) -> Result<NamedFile, DiskError> {
        let file = disk.open(name).doing("open", disk, name)?;
        Ok(NamedFile::new(name, disk.path(name), file))
    }

    /// Makes a new file of `bytes` zeros.
    pub(crate) fn create(disk: &dyn Disk, name: &str, bytes: u64) -> Result<NamedFile, DiskError> {
        let file = disk.create(name, bytes).doing("create", disk, name)?;
        Ok(NamedFile::new(name, disk.path(name), file))
    }

    pub(crate) fn new(name: &str, path: String, file: Arc<dyn DiskFile>) -> NamedFile {
        NamedFile {
            name: name.into(),
            path: path.into(),
            file,
        }
    }

    /// The same file, after it has got another name.
    pub(crate) fn renamed(self, disk: &dyn Disk, name: &str) -> NamedFile {
        NamedFile::new(name, disk.path(name), self.file)
    }

    fn doing<T>(&self, action: &'static str, done: io::Result<T>) -> Result<T, DiskError> {
        done.map_err(DiskError::at(action, Path::new(&*self.path)))
    }

    pub(crate) fn length(&self) -> Result<u64, DiskError> {
        self.doing("read", self.file.len())
    }

    /// The bytes from `offset` on, fewer than `length` only at the end of the file.
    pub(crate) fn read(&self, offset: u64, length: usize) -> Result<Vec<u8>, DiskError> {
        let mut bytes = vec![0; length];
        let read = self.doing("read", self.file.read_at(offset, &mut bytes))?;
        bytes.truncate(read);
        Ok(bytes)
    }

    /// The file is shorter than it was a moment ago: another program is changing it.
    pub(crate) fn too_short(&self) -> DiskError {
        DiskError::at("read", Path::new(&*self.path))(io::ErrorKind::UnexpectedEof.into())
    }

    pub(crate) fn write(&self, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        self.doing("write", self.file.write_at(offset, bytes))
    }

    pub(crate) fn sync(&self) -> Result<(), DiskError> {
        self.doing("sync", self.file.sync())
    }

    pub(crate) fn cut(&self, length: u64) -> Result<(), DiskError> {
        self.doing("cut", self.file.set_len(length))
    }
}

/// The names in a directory. If that fails, the error names the file `sought` there.
pub(crate) fn names(disk: &dyn Disk, sought: &str) -> Result<Vec<String>, DiskError> {
    disk.list().doing("list the directory of", disk, sought)
}

/// Makes the name of a file durable, or its absence.
pub(crate) fn sync_name(disk: &dyn Disk, name: &str) -> Result<(), DiskError> {
    disk.sync_dir().doing("sync the directory of", disk, name)
}

/// Gives a file another name. That is not durable yet.
pub(crate) fn rename(disk: &dyn Disk, from: &str, to: &str) -> Result<(), DiskError> {
    disk.rename(from, to).doing("rename", disk, from)
}

/// Removes a file that may be gone already.
pub(crate) fn remove(disk: &dyn Disk, name: &str) -> Result<(), DiskError> {
    match disk.remove(name) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.doing("remove", disk, name),
    }
}

/// Replaces the content of the file `name`, durably. After a crash the file has either all of the old content
/// or all of the new one.
///
/// # Errors
/// When the disk refuses. Then the file has either content, too.
pub fn replace(disk: &dyn Disk, name: &str, bytes: &[u8]) -> Result<(), DiskError> {
    let half_made = format!("{name}.tmp");
    remove(disk, &half_made)?;
    let file = NamedFile::create(disk, &half_made, bytes.len() as u64)?;
    file.write(0, bytes)?;
    file.sync()?;
    rename(disk, &half_made, name)?;
    sync_name(disk, name)
}

/// The whole content of a small file; `None` when there is no such file.
///
/// # Errors
/// When the disk refuses.
pub fn read_small(disk: &dyn Disk, name: &str, most: u64) -> Result<Option<Vec<u8>>, DiskError> {
    use io::ErrorKind::{NotADirectory, NotFound};
    let file = match NamedFile::open(disk, name) {
        // If the directory itself is a file, the first write reports it.
        Err(error) if matches!(error.reason.kind(), NotFound | NotADirectory) => return Ok(None),
        opened => opened?,
    };
    let length = file.length()?.min(most);
    let length = usize::try_from(length).unwrap_or(usize::MAX);
    file.read(0, length).map(Some)
}

/// The same as text. Bytes that are no UTF-8 are replaced.
pub(crate) fn read_text(
    disk: &dyn Disk,
    name: &str,
    most: u64,
) -> Result<Option<String>, DiskError> {
    let bytes = read_small(disk, name, most)?;
    Ok(bytes.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()))
}

/// Locks even if another thread panicked while it held the lock: no value here is ever left half changed.
pub(crate) fn locked<T: ?Sized>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
