//! Which files have the state.
//!
//! The file [`LIST`] names the first and the last of the [parts](super::part). It is replaced as a whole, so a crash leaves either the
//! old state or the new one. Parts that it does not name are what a crash has left. They are removed.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use super::part::{FIRST_FRAME, Part, number_of};
use crate::StorageError;
use crc32c::crc32c;
use raft_disk::{Disk, read_small, replace};

pub(super) const LIST: &str = "list";

/// The list: this, the number of the first part, the number after that of the last one, and a checksum, in 4 bytes each.
const MAGIC: &[u8; 16] = b"leeky-kv-list-1\n";
const LIST_BYTES: usize = 28;

/// The files of a store. Only one thread writes them at a time.
pub(super) struct Files {
    pub disk: Arc<dyn Disk>,
    /// The numbers in the list.
    pub listed: Range<u32>,
    /// Up to here, nobody needs the frames of the first part any more.
    pub cleaned_up_to: u32,
    /// How many bytes of commits were written since the last sync ended. The copies of a cleaning do not count.
    pub written: u64,
    /// How many bytes are still to be cleaned for what was synced.
    pub bytes_to_clean: u64,
}

impl Files {
    /// Reads the file [`LIST`], which says which of the numbered data files (*parts*) make up the state. In an empty
    /// folder, writes an empty list. Removes the parts that are not in the list: a crash has left them.
    ///
    /// # Errors
    /// When the disk refuses, or the list is damaged or missing.
    pub fn open(disk: Arc<dyn Disk>) -> Result<Self, StorageError> {
        // A process that was killed may have created or renamed files without syncing the folder. Make that durable before relying on
        // it.
        sync_folder(&*disk)?;
        // With one byte more, a list that is too long is noticed.
        let list = read_small(&*disk, LIST, LIST_BYTES as u64 + 1).map_err(StorageError::new)?;
        let listed = match list {
            Some(list) => numbers_in(&list),
            // The list is written before the first part, so it may be missing only if there are no parts.
            None if parts_in(&*disk)?.is_empty() => {
                // An empty range: the first part will have the number 1.
                replace(&*disk, LIST, &list_of(&(1..1))).map_err(StorageError::new)?;
                Some(1..1)
            }
            None => None,
        };
        let listed = listed.ok_or_else(|| unusable(&*disk, LIST, "is damaged or missing"))?;
        let files = Self {
            disk,
            listed,
            // These three track compaction, which begins at the first commit (*frame*) of the oldest part.
            cleaned_up_to: FIRST_FRAME,
            written: 0,
            bytes_to_clean: 0,
        };
        files.remove_others(0)?;
        Ok(files)
    }

    /// Writes and syncs all frames that were added to these parts before this call. Returns how many bytes they have.
    ///
    /// # Errors
    /// When the disk refuses.
    pub fn write(&self, parts: &[Arc<Part>]) -> Result<u64, StorageError> {
        parts.iter().map(|part| part.write()).sum()
    }

    /// Writes these parts. From then on they are the state, and all others are removed.
    ///
    /// # Errors
    /// When the disk refuses.
    pub fn save(&mut self, parts: &[Arc<Part>]) -> Result<(), StorageError> {
        self.written += self.write(parts)?;
        self.write_list(parts)
    }

    /// Makes these data files (*parts*) the state on the disk: replaces the file [`LIST`], which has the range of their
    /// numbers, and then removes all other parts. Does nothing if the range is the same as before.
    fn write_list(&mut self, parts: &[Arc<Part>]) -> Result<(), StorageError> {
        let listed = match parts {
            [first, .., last] => first.number..last.number + 1,
            [part] => part.number..part.number + 1,
            // An empty range at the end, so that file numbers are not used again.
            [] => self.listed.end..self.listed.end,
        };
        if listed == self.listed {
            return Ok(());
        }
        // Only the last part in the list may have a torn end. So those that get a successor now must be complete, with their heads.
        let mut older = parts
            .iter()
            .rev()
            .skip(1)
            .filter(|it| it.number + 1 >= self.listed.end);
        older.try_for_each(|part| part.sync())?;
        // The parts must survive a power cut before the list names them.
        sync_folder(&*self.disk)?;
        // If this fails, the list may be the old one or the new one. So the parts of both must stay.
        let both = self.listed.start.min(listed.start)..self.listed.end.max(listed.end);
        let before = std::mem::replace(&mut self.listed, both);
        replace(&*self.disk, LIST, &list_of(&listed)).map_err(StorageError::new)?;
        if before.start != listed.start {
            // This is the offset that compaction has reached in the first part. The first part has changed, so start at its beginning.
            self.cleaned_up_to = FIRST_FRAME;
        }
        self.listed = listed;
        self.remove_others(0)
    }

    /// Removes the parts that are not in the list, from the number `first` on.
    ///
    /// # Errors
    /// When the disk refuses.
    pub fn remove_others(&self, first: u32) -> Result<(), StorageError> {
        for (number, name) in parts_in(&*self.disk)? {
            if number >= first && !self.listed.contains(&number) {
                with_path("remove", &*self.disk, &name, self.disk.remove(&name))?;
            }
        }
        Ok(())
    }
}

/// The numbers and names of all parts in a folder.
fn parts_in(disk: &dyn Disk) -> Result<Vec<(u32, String)>, StorageError> {
    let names = with_path("list", disk, "", disk.list())?.into_iter();
    let parts = names.filter_map(|name| Some((number_of(&name)?, name)));
    Ok(parts.collect())
}

/// Makes the names in a folder survive a power cut.
///
/// # Errors
/// When the disk refuses.
pub(super) fn sync_folder(disk: &dyn Disk) -> Result<(), StorageError> {
    with_path("sync", disk, "", disk.sync_dir())
}

/// The result of an action on a file, or on the folder if the name is empty.
pub(super) fn with_path<T>(
    action: &str,
    disk: &dyn Disk,
    name: &str,
    result: io::Result<T>,
) -> Result<T, StorageError> {
    let cannot = |error| format!("cannot {action} {}: {error}", disk.path(name));
    result.map_err(|error| StorageError::new(cannot(error)))
}

/// The error of a file that cannot be used, with what a person can do.
pub(super) fn unusable(disk: &dyn Disk, name: &str, why: &str) -> StorageError {
    let (path, folder) = (disk.path(name), disk.path(""));
    StorageError::new(format!(
        "{path} {why}. Rename {folder} and start again. The node then builds the state from its snapshot and log"
    ))
}

fn list_of(numbers: &Range<u32>) -> [u8; LIST_BYTES] {
    let mut list = [0; LIST_BYTES];
    list[..16].copy_from_slice(MAGIC);
    list[16..20].copy_from_slice(&numbers.start.to_be_bytes());
    list[20..24].copy_from_slice(&numbers.end.to_be_bytes());
    let checksum = crc32c(&list[..24]);
    list[24..].copy_from_slice(&checksum.to_be_bytes());
    list
}

/// The numbers in a list; `None` if it is damaged.
fn numbers_in(list: &[u8]) -> Option<Range<u32>> {
    let number = |at: usize| Some(u32::from_be_bytes(*list.get(at..)?.first_chunk()?));
    let numbers = number(16)?..number(20)?;
    (list == list_of(&numbers)).then_some(numbers)
}
