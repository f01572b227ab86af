//! A directory of the operating system as a [`Disk`].

use std::fs::{File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::fs::{FallocateFlags, fallocate, statvfs};
use rustix::io::Errno;

use crate::disk::{Disk, DiskError, DiskFile, lacks_descriptors};

/// Zeros are written in pieces of this many bytes.
const ZERO_CHUNK_BYTES: usize = 1 << 20;

/// If too many files are open, opening one is tried again for this long, at this interval. Other files and
/// connections are often closed in the meantime.
const DESCRIPTOR_WAIT: (Duration, Duration) = (Duration::from_secs(1), Duration::from_millis(10));

/// A directory of the operating system.
#[derive(Clone, Debug)]
pub struct RealDisk {
    directory: PathBuf,
    /// None if the directory is only read.
    kept: Option<Arc<KeptOpen>>,
}

/// Files that are always open, so that the log can begin a prepared segment even if too many files are open.
#[derive(Debug)]
struct KeptOpen {
    /// To make names in it durable.
    directory: File,
    random: File,
}

impl KeptOpen {
    fn of(directory: &Path) -> io::Result<Arc<KeptOpen>> {
        make_directory(directory)?;
        Ok(Arc::new(KeptOpen {
            directory: File::open(directory)?,
            random: File::open(RANDOM)?,
        }))
    }
}

const RANDOM: &str = "/dev/urandom";

#[derive(Debug)]
pub(crate) struct RealFile(pub File);

impl RealDisk {
    /// Uses `directory`, and makes it first if it is missing.
    ///
    /// # Errors
    /// A [`DiskError`] that names the directory.
    pub fn open(directory: impl Into<PathBuf>) -> Result<RealDisk, DiskError> {
        let directory = directory.into();
        let kept =
            KeptOpen::of(&directory).map_err(DiskError::at("use the directory", &directory))?;
        Ok(RealDisk {
            directory,
            kept: Some(kept),
        })
    }

    /// Uses a directory as it is, to look at what is there: its files are opened for reading alone,
    /// so that files which may not be written to can be read.
    pub fn read_only(directory: impl Into<PathBuf>) -> RealDisk {
        RealDisk {
            directory: directory.into(),
            kept: None,
        }
    }

    /// The directory.
    pub fn directory(&self) -> &Path {
        &self.directory
    }
}

/// Makes a directory and its parents, each durable in its own parent.
fn make_directory(directory: &Path) -> io::Result<()> {
    if directory.is_dir() {
        return Ok(());
    }
    let parent = parent_of(directory);
    make_directory(parent)?;
    match std::fs::create_dir(directory) {
        // It is no error if another process has just made the directory.
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists || !directory.is_dir() => {
            Err(error)
        }
        _ => sync_directory(parent),
    }
}

/// The directory that has this file or directory.
pub(crate) fn parent_of(path: &Path) -> &Path {
    let parent = path.parent().filter(|it| !it.as_os_str().is_empty());
    parent.unwrap_or(Path::new("."))
}

/// Opens a file for reading and writing, and creates it if it is missing. Its content stays, because another process may have
/// locked it.
pub(crate) fn open_to_lock(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).truncate(false);
    options.open(path)
}

/// Makes names in a directory durable.
pub(crate) fn sync_directory(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}

/// Opens something, and waits for a moment while too many files are open.
fn open<T>(mut open: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    let (most, pause) = DESCRIPTOR_WAIT;
    let begun = Instant::now();
    loop {
        match open() {
            Err(error) if lacks_descriptors(&error) && begun.elapsed() < most => {
                std::thread::sleep(pause);
            }
            done => return done,
        }
    }
}

impl Disk for RealDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for file in open(|| std::fs::read_dir(&self.directory))? {
            // A name that is not UTF-8 is none of ours.
            if let Ok(name) = file?.file_name().into_string() {
                names.push(name);
            }
        }
        names.sort();
        Ok(names)
    }

    /// Creates the file and reserves its room. If that fails, no file is left.
    fn create(&self, name: &str, bytes: u64) -> io::Result<Arc<dyn DiskFile>> {
        let path = self.directory.join(name);
        let mut options = OpenOptions::new();
        options.read(true).write(true).create_new(true);
        let file = open(|| options.open(&path))?;
        match reserve(&file, bytes) {
            Ok(()) => Ok(Arc::new(RealFile(file))),
            Err(error) => {
                // Half a file is of no use. If it cannot be removed either, the first error is more useful than
                // that one.
                let _ = self.remove(name);
                Err(error)
            }
        }
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let path = self.directory.join(name);
        let mut options = OpenOptions::new();
        options.read(true).write(self.kept.is_some());
        let file = open(|| options.open(&path))?;
        Ok(Arc::new(RealFile(file)))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        std::fs::rename(self.directory.join(from), self.directory.join(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        std::fs::remove_file(self.directory.join(name))
    }

    fn sync_dir(&self) -> io::Result<()> {
        match &self.kept {
            Some(kept) => kept.directory.sync_all(),
            None => sync_directory(&self.directory),
        }
    }

    fn random(&self) -> io::Result<u64> {
        let mut bytes = [0; 8];
        match &self.kept {
            Some(kept) => (&kept.random).read_exact(&mut bytes)?,
            None => open(|| File::open(RANDOM))?.read_exact(&mut bytes)?,
        }
        Ok(u64::from_be_bytes(bytes))
    }

    fn path(&self, name: &str) -> String {
        self.directory.join(name).display().to_string()
    }

    fn room(&self) -> Option<(u64, u64)> {
        let stat = statvfs(&self.directory).ok()?;
        let bytes = |blocks: u64| blocks.saturating_mul(stat.f_frsize.max(1));
        Some((bytes(stat.f_bavail), bytes(stat.f_blocks)))
    }
}

fn write_zeros(file: &File, bytes: u64) -> io::Result<()> {
    let zeros = vec![0; ZERO_CHUNK_BYTES];
    for offset in (0..bytes).step_by(ZERO_CHUNK_BYTES) {
        let length = (bytes - offset).min(ZERO_CHUNK_BYTES as u64);
        file.write_all_at(&zeros[..length as usize], offset)?;
    }
    Ok(())
}

fn reserve(file: &File, bytes: u64) -> io::Result<()> {
    if bytes == 0 {
        return Ok(());
    }
    match fallocate(file, FallocateFlags::empty(), 0, bytes) {
        // Not every file system can reserve.
        Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL) => write_zeros(file, bytes),
        other => Ok(other?),
    }
}

impl DiskFile for RealFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<usize> {
        let mut done = 0;
        while done < into.len() {
            match self.0.read_at(&mut into[done..], offset + done as u64) {
                Ok(0) => break,
                Ok(read) => done += read,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(done)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.0.write_all_at(bytes, offset)
    }

    fn sync(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.0.set_len(bytes)
    }
}
