//! One of the files that have the state together: a head, and then a frame for each commit.
//!
//! | part | bytes |
//! |---|---|
//! | head | [`MAGIC`]; up to which offset the file is synced; a checksum of both; zeros up to [`FIRST_FRAME`] |
//! | frames | one after the other ([`frame`]) |
//!
//! Frames are only appended. After a power cut, those that were not synced may be there in part: a torn tail. So the last file
//! ends before the first frame that is not intact, which is the state after an earlier commit (rule: written back as of one
//! index). If that frame was synced, the file is damaged, and is not used (rule: torn tail or damage).

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use bytes::Bytes;
use crc32c::crc32c;
use raft_disk::{Disk, DiskFile, is_full};

use super::{files, frame};
use crate::StorageError;
use crate::panics::locked;

const MAGIC: &[u8; 16] = b"leeky-kv-part-1\n";
const HEAD_BYTES: usize = 24;

/// Where the first frame begins. The head has a page for itself, because it is written again after each sync.
pub(super) const FIRST_FRAME: u32 = 4096;

/// A file is written in pieces of about this size, each with a sync, so that the log of the node, which may be on the same
/// disk, never waits for a long one.
pub(super) const PIECE_BYTES: usize = 1 << 20;

/// When the store is opened, a file is read in pieces of this size, because a disk that turns is slow to find each of them.
const READ_BYTES: usize = 32 << 20;

/// So many values of a file stay in memory after they were read. Programs read a few small records, such as their settings, in each
/// command, and each read from the file is a call to the system.
const CACHED_VALUES: usize = 61;

/// Larger values are always read from the file.
const CACHED_VALUE_BYTES: usize = 256;

/// A file, with the frames that are not written yet.
pub(super) struct Part {
    disk: Arc<dyn Disk>,
    pub number: u32,
    needed: AtomicU64,
    /// Made when the part is written for the first time.
    file: OnceLock<Arc<dyn DiskFile>>,
    frames: Mutex<Frames>,
}

struct Frames {
    /// Those that are not in the file yet, by their offsets in it.
    waiting: BTreeMap<u32, Bytes>,
    /// Where the next one goes.
    end: u32,
    /// Small values that were read lately, with their offsets. The offset decides the slot. A value at an offset never changes.
    cached: [(u32, Bytes); CACHED_VALUES],
}

/// Where a value is: the number of its part, and its offset there.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Location {
    pub part: u32,
    pub offset: u32,
    pub length: u32,
    pub checksum: u32,
}

/// Receives frames that follow each other, and the offset of the first one in the part.
pub(super) type EachFrames<'a> = dyn FnMut(u32, &[u8]) -> Result<(), StorageError> + 'a;

/// The name of a part's file.
fn name_of(number: u32) -> String {
    format!("part-{number}")
}

/// The number of the part whose file has this name; `None` for other files.
pub(super) fn number_of(name: &str) -> Option<u32> {
    name.strip_prefix("part-")?.parse().ok()
}

impl Part {
    /// A part without frames.
    pub fn new(disk: Arc<dyn Disk>, number: u32) -> Self {
        let frames = Frames {
            waiting: BTreeMap::new(),
            end: FIRST_FRAME,
            cached: [const { (0, Bytes::new()) }; CACHED_VALUES],
        };
        Self {
            disk,
            number,
            needed: AtomicU64::new(0),
            file: OnceLock::new(),
            frames: Mutex::new(frames),
        }
    }

    /// An empty part that comes after this one.
    pub fn next(&self) -> Self {
        Self::new(self.disk.clone(), self.number + 1)
    }

    /// Opens the file of a part. Before any other use, [`Part::load`] must read it.
    ///
    /// # Errors
    /// When there is no such file, or it cannot be opened.
    pub fn open(disk: Arc<dyn Disk>, number: u32) -> Result<Self, StorageError> {
        let part = Self::new(disk, number);
        let file = match part.disk.open(&name_of(number)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(part.unusable("is missing"));
            }
            file => part.with_path("open", file)?,
        };
        part.file.get_or_init(|| file);
        Ok(part)
    }

    /// How many bytes the file has.
    ///
    /// # Errors
    /// When the disk refuses.
    pub fn length(&self) -> Result<u64, StorageError> {
        self.with_path("read", self.file()?.len())
    }

    /// At startup: reads this append-only data file, and passes its intact *frames* (commits) to `each`, many at a time, with their
    /// offset. `is_last`: this is the newest data file. Only the newest file may end in a frame that a crash has torn; it is truncated
    /// before that frame, and synced.
    ///
    /// # Errors
    /// The errors of `each`, and when the file cannot be read or is damaged.
    pub fn load(&self, is_last: bool, each: &mut EachFrames<'_>) -> Result<(), StorageError> {
        let length = self.length()?;
        let mut header = [0; HEAD_BYTES];
        self.read_at(0, &mut header)?;
        if !header.starts_with(MAGIC) || length > u64::from(u32::MAX) {
            return Err(self.damaged(0));
        }
        let mut intact_end = FIRST_FRAME;
        while u64::from(intact_end) < length {
            let left = (length - u64::from(intact_end)) as usize;
            // Empty if the next frame is torn or damaged.
            let frames = self.read_frames(intact_end, left.min(READ_BYTES))?;
            if frames.is_empty() {
                break;
            }
            each(intact_end, &frames)?;
            intact_end += frames.len() as u32;
        }
        // The file's header records up to which offset it was synced. `None`: a power cut has torn the header.
        let synced_end = synced_in(&header);
        // A bad frame before the synced offset is damage, not a torn write. An older file must be intact and synced up to its end.
        let is_complete = match is_last {
            true => synced_end.is_none_or(|synced_end| synced_end <= intact_end),
            false => synced_end == Some(intact_end) && length == u64::from(intact_end),
        };
        if !is_complete {
            return Err(self.damaged(intact_end));
        }
        // New frames are appended here.
        self.frames().end = intact_end;
        if is_last {
            self.repair_tail(synced_end.unwrap_or(FIRST_FRAME), intact_end)?;
        }
        Ok(())
    }

    /// How many bytes of the frames the latest state needs. When another part follows, this never grows.
    pub fn needed(&self) -> u64 {
        self.needed.load(Relaxed)
    }

    /// The latest state needs so many more bytes.
    pub fn add_live_bytes(&self, bytes: u64) {
        self.needed.fetch_add(bytes, Relaxed);
    }

    /// The latest state does not need so many bytes any more.
    pub fn remove_live_bytes(&self, bytes: u64) {
        self.needed.fetch_sub(bytes, Relaxed);
    }

    /// Where the next frame goes.
    pub fn end(&self) -> u32 {
        self.frames().end
    }

    /// How many bytes of frames are only in memory.
    pub fn waiting(&self) -> u64 {
        let frames = self.frames();
        let first = frames.waiting.keys().next();
        first.map_or(0, |first| (frames.end - first).into())
    }

    /// Adds a frame. Until the next write it is only in memory.
    pub fn append(&self, frame: Bytes) {
        let mut frames = self.frames();
        let offset = frames.end;
        frames.end += frame.len() as u32;
        frames.waiting.insert(offset, frame);
    }

    /// Reads a value.
    ///
    /// # Errors
    /// When the file cannot be read, or is damaged there.
    pub fn read(&self, location: &Location) -> Result<Bytes, StorageError> {
        let length = location.length as usize;
        let (frames, slot) = (self.frames(), location.offset as usize % CACHED_VALUES);
        if let Some((offset, frame)) = frames.waiting.range(..=location.offset).next_back() {
            let begin = (location.offset - offset) as usize;
            let value = frame.slice(begin..begin + length);
            drop(frames);
            // A slice would keep its whole frame in memory for as long as an event or a reader has it.
            return Ok(Bytes::copy_from_slice(&value));
        }
        let (offset, cached) = &frames.cached[slot];
        if (*offset, cached.len()) == (location.offset, length) {
            return Ok(cached.clone());
        }
        drop(frames);
        let mut value = vec![0; length];
        let read = self.read_at(location.offset, &mut value)?;
        if read < length || crc32c(&value) != location.checksum {
            return Err(self.damaged(location.offset));
        }
        let value = Bytes::from(value);
        if length <= CACHED_VALUE_BYTES {
            self.frames().cached[slot] = (location.offset, value.clone());
        }
        Ok(value)
    }

    /// Reads intact frames from the file, from this offset on: about so many bytes, but at least one frame. Returns nothing if the
    /// next frame is not intact.
    ///
    /// # Errors
    /// When the file cannot be read.
    pub fn read_frames(&self, offset: u32, mut bytes: usize) -> Result<Vec<u8>, StorageError> {
        loop {
            let mut frames = vec![0; bytes];
            let read = self.read_at(offset, &mut frames)?;
            frames.truncate(read);
            let (intact, first) = frame::intact(&frames);
            if intact > 0 || first <= bytes {
                frames.truncate(intact);
                return Ok(frames);
            }
            bytes = first;
        }
    }

    /// Writes the *frames* (commits) that wait in memory to this append-only data file, and returns their size. It writes in pieces
    /// with a sync after each, so that the Raft log on the same disk never waits for one long sync. The first call creates the file.
    ///
    /// # Errors
    /// The disk fails or is full. After a failure, written data may be lost, and nothing more may be written (rule: failed sync).
    /// Only after the error `no_room` may the call be repeated.
    pub fn write(&self) -> Result<u64, StorageError> {
        // Frames that are added during this call wait for the next one.
        let end = self.end();
        if self.file.get().is_none() {
            let file = self.disk.create(&name_of(self.number), FIRST_FRAME.into());
            let file = self.with_path("create", file)?;
            self.file.get_or_init(|| file);
            self.write_head(FIRST_FRAME)?;
            self.sync()?;
        }
        let mut bytes = 0;
        while let Some((offset, piece)) = self.next_piece(end) {
            let written = self.file()?.write_at(offset.into(), &piece);
            let disk_is_full = written.as_ref().is_err_and(is_full);
            match self.with_path("write", written) {
                // The frames stay in memory, and the next call writes them to the same offset.
                Err(error) if disk_is_full => return Err(StorageError::no_room(error)),
                written => written?,
            }
            self.sync()?;
            bytes += piece.len() as u64;
            // Remove the written frames from memory: from now on they are read from the file.
            let mut frames = self.frames();
            let later = frames.waiting.split_off(&(offset + piece.len() as u32));
            let written = std::mem::replace(&mut frames.waiting, later);
            // Their memory is freed without the lock.
            drop(frames);
            drop(written);
        }
        if bytes > 0 {
            // Record in the file's header how far the file is synced, so that a later start can tell damage from a torn write. The
            // header itself becomes durable with the next sync.
            self.write_head(end)?;
        }
        Ok(bytes)
    }

    /// The next frames to write, and their offset.
    fn next_piece(&self, end: u32) -> Option<(u32, Vec<u8>)> {
        let frames = self.frames();
        let mut waiting = frames.waiting.range(..end).peekable();
        let offset = *waiting.peek()?.0;
        let mut bytes = 0;
        let piece = waiting.map(|(_, frame)| frame.clone()).take_while(|frame| {
            let is_in = bytes < PIECE_BYTES;
            bytes += frame.len();
            is_in
        });
        let piece = piece.collect::<Vec<_>>();
        drop(frames);
        Some((offset, piece.concat()))
    }

    /// At startup: truncates the newest data file at `end`, the end of its last intact *frame* (commit), and makes it durable.
    ///
    /// The file is known to be synced up to the offset `synced`. The bytes after that are read and written again. If the previous
    /// process failed to sync them, they may be only in the page cache and marked as clean, and a sync alone would not store them
    /// (rule: failed sync).
    fn repair_tail(&self, synced: u32, end: u32) -> Result<(), StorageError> {
        // Without the truncation, an old frame after the torn one could become valid again when new frames fill the gap.
        self.with_path("cut", self.file()?.set_len(end.into()))?;
        let mut offset = synced;
        while offset < end {
            let mut piece = vec![0; PIECE_BYTES.min((end - offset) as usize)];
            if self.read_at(offset, &mut piece)? < piece.len() {
                return Err(self.damaged(offset));
            }
            self.write_at(offset, &piece)?;
            self.sync()?;
            offset += piece.len() as u32;
        }
        self.sync()?;
        // Records in the file's header that it is synced up to `end`.
        self.write_head(end)
    }

    fn write_head(&self, synced: u32) -> Result<(), StorageError> {
        self.write_at(0, &head(synced))
    }

    fn read_at(&self, offset: u32, into: &mut [u8]) -> Result<usize, StorageError> {
        self.with_path("read", self.file()?.read_at(offset.into(), into))
    }

    fn write_at(&self, offset: u32, bytes: &[u8]) -> Result<(), StorageError> {
        self.with_path("write", self.file()?.write_at(offset.into(), bytes))
    }

    /// Syncs the file, and so the head that [`Part::write`] has written last.
    ///
    /// # Errors
    /// When the disk refuses.
    pub fn sync(&self) -> Result<(), StorageError> {
        self.with_path("sync", self.file()?.sync())
    }

    /// The file. Only frames that wait need none.
    fn file(&self) -> Result<&dyn DiskFile, StorageError> {
        let file = self.file.get().ok_or_else(|| self.unusable("is missing"))?;
        Ok(&**file)
    }

    fn frames(&self) -> MutexGuard<'_, Frames> {
        locked(&self.frames)
    }

    fn with_path<T>(&self, action: &str, result: io::Result<T>) -> Result<T, StorageError> {
        files::with_path(action, &*self.disk, &name_of(self.number), result)
    }

    /// The error of everybody who finds something else than was written.
    pub fn damaged(&self, offset: u32) -> StorageError {
        self.unusable(&format!("is damaged at byte {offset}"))
    }

    fn unusable(&self, why: &str) -> StorageError {
        files::unusable(&*self.disk, &name_of(self.number), why)
    }
}

/// The head of a file that is synced up to this offset.
fn head(synced: u32) -> [u8; HEAD_BYTES] {
    let mut head = [0; HEAD_BYTES];
    head[..16].copy_from_slice(MAGIC);
    head[16..20].copy_from_slice(&synced.to_be_bytes());
    let checksum = crc32c(&head[..20]);
    head[20..].copy_from_slice(&checksum.to_be_bytes());
    head
}

/// Up to which offset the file with this head is synced. `None`: a power cut has damaged the head.
fn synced_in(first_bytes: &[u8; HEAD_BYTES]) -> Option<u32> {
    let synced = u32::from_be_bytes(*first_bytes[16..].first_chunk()?);
    (head(synced) == *first_bytes).then_some(synced)
}
