//! The state after one commit: all keys in memory, with the locations of their values in the files.

use std::ops::{Bound, RangeInclusive};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use crc32c::crc32c;
use tracing::info;

use super::files::Files;
use super::frame::{self, CHANGE_BYTES};
use super::part::{FIRST_FRAME, Location, Part};
use crate::StorageError;
use crate::stored::Keys;
use crate::stored::timers::Timers;
use crate::stored::tree::Tree;

/// What a key in the files is for: its first byte. The SDK's records, by their numbers in 8 bytes.
pub(super) const RECORD: u8 = 0;
/// The program's keys.
pub(super) const VALUE: u8 = 1;
/// Its keys that have a timer, with the log time in 8 bytes.
pub(super) const TIMER: u8 = 2;

/// A part of a large state has this share of it, so that there are not too many files.
const PART_OF_STATE: u64 = 64;

/// No part gets another frame when it has so many bytes. Offsets in it have 4 bytes.
const MAX_PART_BYTES: u64 = 1 << 30;

/// The state after one commit. A clone is cheap, and later commits do not change it.
#[derive(Clone)]
pub(super) struct StoredState {
    pub entries: Tree<Location>,
    /// All of this is in memory, too.
    pub timers: Timers,
    /// Their numbers follow each other. There is always one: the next frame goes to the last.
    pub parts: Arc<Vec<Arc<Part>>>,
    /// A part of a small state is full when it has so many bytes.
    pub part_bytes: u64,
    /// The error of the first value that could not be read, by this state or by any clone of it.
    pub failed_read: Arc<OnceLock<StorageError>>,
}

/// The key in a file.
pub(super) fn file_key(kind: u8, key: &[u8]) -> Box<[u8]> {
    let mut bytes = Vec::with_capacity(1 + key.len());
    bytes.push(kind);
    bytes.extend_from_slice(key);
    bytes.into()
}

/// The key of a record in a file.
pub(super) fn record_key(key: u64) -> Box<[u8]> {
    file_key(RECORD, &key.to_be_bytes())
}

impl StoredState {
    /// No keys yet. There must be a part.
    pub fn new(parts: Vec<Arc<Part>>, part_bytes: u64) -> Self {
        Self {
            entries: Tree::default(),
            timers: Timers::default(),
            parts: Arc::new(parts),
            part_bytes,
            failed_read: Arc::default(),
        }
    }

    /// At the start: rebuilds the state in memory by reading all data files (*parts*) in order, and applying their
    /// commits again. `None`: there are no such files yet. `part_bytes` is the size at which a part is full.
    ///
    /// # Errors
    /// When the files cannot be read, or are damaged.
    pub fn open(files: &Files, part_bytes: u64) -> Result<Option<Self>, StorageError> {
        let parts = files.listed.clone();
        let parts = parts.map(|number| Part::open(files.disk.clone(), number).map(Arc::new));
        let parts = parts.collect::<Result<Vec<_>, _>>()?;
        if parts.is_empty() {
            return Ok(None);
        }
        let lengths = parts.iter().map(|part| part.length());
        info!(
            "[STATEMACHINE] the start reads all {} bytes of the state in {}",
            lengths.sum::<Result<u64, _>>()?,
            files.disk.path("")
        );
        let mut state = Self::new(parts.clone(), part_bytes);
        for part in &parts {
            // Only the newest part may end in a commit that a crash has torn.
            let is_last = part.number + 1 == files.listed.end;
            part.load(is_last, &mut |offset, frames| {
                state.apply(part, offset, frames)
            })?;
        }
        Ok(Some(state))
    }

    /// Updates the in-memory index of the key-value storage with the commits (`frames`) at `offset` in the append-only data file
    /// `part`. It is called for each new commit, and for all old ones at startup. The index has the keys, their timers, and the
    /// locations of their values; the values stay in the files. It also counts the live bytes of each file, for compaction.
    fn apply(&mut self, part: &Part, offset: u32, frames: &[u8]) -> Result<(), StorageError> {
        let mut changes = frame::changes(frames).ok_or_else(|| part.damaged(offset))?;
        // Updates of the B-tree are much faster in the order of the keys, because of the CPU cache. The offset keeps the changes of
        // one key in their order.
        changes.sort_unstable_by_key(|change| (change.key, change.offset));
        for change in changes {
            let key = change.key;
            // The first byte of a stored key is its kind. For the kind `TIMER`, the value is the time at which the timer is due. A
            // timer is also indexed below like any key, so that compaction keeps it.
            if let Some((&TIMER, key)) = key.split_first() {
                let time_ms = change.value.and_then(|bytes| bytes.try_into().ok());
                self.timers.set(key, time_ms.map(u64::from_be_bytes));
            }
            // `None` for a deleted key.
            let location = change.value.map(|value| Location {
                part: part.number,
                offset: offset + change.offset,
                length: value.len() as u32,
                checksum: crc32c(value),
            });
            let size_on_disk =
                |value: Location| CHANGE_BYTES + key.len() as u64 + u64::from(value.length);
            // The new value is live in this file, and the value that it replaces becomes garbage in its own file.
            part.add_live_bytes(location.map_or(0, size_on_disk));
            if let Some(old) = self.entries.set(key, location) {
                self.part_of(&old).remove_live_bytes(size_on_disk(old));
            }
        }
        Ok(())
    }

    /// Makes the changes of a frame, and adds it to the last part.
    ///
    /// # Errors
    /// When these are no changes.
    pub fn commit(&mut self, frame: Bytes) -> Result<(), StorageError> {
        let full = (self.needed() / PART_OF_STATE).clamp(self.part_bytes, MAX_PART_BYTES);
        if bytes_of(self.last_part()) >= full {
            self.begin_part();
        }
        let part = self.last_part().clone();
        self.apply(&part, part.end(), &frame)?;
        part.append(frame);
        Ok(())
    }

    /// How many bytes of the parts are still needed. Only the latest state knows.
    pub fn needed(&self) -> u64 {
        self.parts.iter().map(|part| part.needed()).sum()
    }

    /// How many of the first parts have nothing that is needed. The last part does not count, because it gets the next frame.
    pub fn dead_parts_at_front(&self) -> usize {
        let before_last = self.parts[..self.parts.len() - 1].iter();
        before_last.take_while(|part| part.needed() == 0).count()
    }

    fn part_of(&self, location: &Location) -> &Part {
        &self.parts[(location.part - self.parts[0].number) as usize]
    }

    pub fn last_part(&self) -> &Arc<Part> {
        &self.parts[self.parts.len() - 1]
    }

    /// The next frame goes to a new part.
    pub fn begin_part(&mut self) {
        let next = self.last_part().next();
        Arc::make_mut(&mut self.parts).push(Arc::new(next));
    }

    /// Forgets the first parts, which have nothing that is needed.
    pub fn remove_parts(&mut self, count: usize) {
        Arc::make_mut(&mut self.parts).drain(..count);
    }

    /// Whether the parts have too much that is no longer needed: more than the state, or, if the disk has little room, more than
    /// a quarter of what is `free` there, because `raft` needs room for a snapshot. Less than a fifth of the files is not worth
    /// the copies.
    pub fn is_wasteful(&self, free: u64) -> bool {
        let bytes = self.parts.iter().map(|part| bytes_of(part)).sum::<u64>();
        let needed = self.needed();
        let least = needed / 4 + self.part_bytes;
        let most = needed + 2 * self.part_bytes;
        bytes.saturating_sub(needed) > (free / 4).clamp(least, most)
    }

    pub fn has(&self, key: &[u8]) -> bool {
        self.entries.get(key).is_some()
    }

    /// Whether the value of a key is at this place.
    pub fn has_at(&self, key: &[u8], part: &Part, offset: u32) -> bool {
        let location = self.entries.get(key);
        location.is_some_and(|location| (location.part, location.offset) == (part.number, offset))
    }

    pub fn value(&self, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        let location = self.entries.get(key);
        location.map(|location| self.value_at(location)).transpose()
    }

    /// Reads the value at a place of this state.
    ///
    /// # Errors
    /// When the file cannot be read, or is damaged there.
    pub fn value_at(&self, location: &Location) -> Result<Bytes, StorageError> {
        let value = self.part_of(location).read(location);
        value.inspect_err(|error| _ = self.failed_read.set(error.clone()))
    }

    /// The keys of the records in this range.
    pub fn records(&self, range: RangeInclusive<u64>) -> impl Iterator<Item = (&[u8], &Location)> {
        let first = record_key(*range.start());
        let last = record_key(*range.end());
        let keys = self.entries.from(Bound::Included(&first[..]));
        keys.take_while(move |(key, _)| **key <= *last)
    }
}

/// How many bytes the frames of a part have.
fn bytes_of(part: &Part) -> u64 {
    (part.end() - FIRST_FRAME).into()
}

/// The program's keys from `from` on, in order.
pub(super) fn keys_in<'t>(
    entries: &'t Tree<Location>,
    from: Bound<&[u8]>,
) -> impl Iterator<Item = (&'t [u8], &'t Location)> + use<'t> {
    let from = match from {
        Bound::Unbounded => Bound::Included(&[][..]),
        from => from,
    };
    let from = from.map(|key| file_key(VALUE, key));
    let keys = entries.from(from.as_ref().map(|key| &key[..]));
    keys.map_while(|(key, location)| Some((key.strip_prefix(&[VALUE])?, location)))
}

impl Keys for StoredState {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.value(&file_key(VALUE, key))
    }

    fn next(&self, from: Bound<&[u8]>) -> Option<&[u8]> {
        keys_in(&self.entries, from).next().map(|(key, _)| key)
    }

    fn walk<'k>(&'k self, from: Bound<&[u8]>) -> Box<dyn Iterator<Item = &'k [u8]> + 'k> {
        Box::new(keys_in(&self.entries, from).map(|(key, _)| key))
    }

    fn timer(&self, key: &[u8]) -> Option<Duration> {
        self.timers.of(key).map(Duration::from_millis)
    }

    fn first_timer(&self) -> Option<(Duration, &[u8])> {
        self.timers.first()
    }

    fn timer_count(&self) -> usize {
        self.timers.count
    }

    fn timer_bytes(&self) -> usize {
        self.timers.bytes
    }
}
