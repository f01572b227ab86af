//! Names of segments, the one that is being written, and files for the next ones: old segments that the log does not need
//! any more, or files of zeros.
//!
//! When the log writes over bytes that a file has already, a sync stores only these bytes, and no news of the file system. An old
//! segment has such bytes, so writing over it costs nothing more. Zeros cost as much as the entries that are written over them. What
//! is left of the old segment cannot be taken for a part of the new one (see `generation` in [`crate::format`]).

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, TryRecvError, channel};
use std::thread::JoinHandle;
use std::time::Instant;

use raft_core::test_injects_bug;

use crate::disk::{Disk, DiskError, DiskFile, NamedFile, remove};
use crate::format::{BatchHeader, LogState, SegmentHeader};

/// The zeros of a new segment are written and synced in pieces of so many bytes, and after each the disk rests for as long as
/// that took. Whoever syncs the log meanwhile waits for one piece, and not for the whole segment.
const PIECE_BYTES: u64 = 1 << 20;

/// So many old segments wait to be written again, and others are removed. With the defaults, a snapshot frees four to eight at once.
const MAX_REUSABLE_FILES: usize = 8;

/// While less than this part of the disk is free, no old segment is kept.
const FREE_SHARE: u64 = 8;

/// A file that is not yet a segment: ignored and removed when the log is opened.
pub(crate) fn temporary_segment_name(number: u64) -> String {
    format!("log-next-{number:016x}.tmp")
}

pub(crate) fn is_temporary_segment(name: &str) -> bool {
    name.starts_with("log-next-") && name.ends_with(".tmp")
}

/// Name of a segment; they sort as their numbers do.
pub(crate) fn segment_name(number: u64) -> String {
    format!("log-{number:016x}")
}

/// The number in a segment's name.
pub(crate) fn segment_number(name: &str) -> Option<u64> {
    let digits = name.strip_prefix("log-")?;
    let number = u64::from_str_radix(digits, 16).ok()?;
    // Accept only the spelling that `segment_name` writes.
    (segment_name(number) == name).then_some(number)
}

/// Whether there is a log among these files.
pub(crate) fn has_log(names: &[String]) -> bool {
    names.iter().any(|name| segment_number(name).is_some())
}

/// A segment, as far as it was read or written.
#[derive(Debug)]
pub(crate) struct OpenSegment {
    pub file: NamedFile,
    pub number: u64,
    pub generation: u64,
    /// Size of the file.
    pub bytes: u64,
    /// Where the next batch goes.
    pub end: u64,
    /// Everything below this is durable.
    pub synced: u64,
    /// The last batch is a mark ([`crate::LogStore::mark`]).
    pub marked: bool,
    /// Checksum of the last header.
    pub checksum: u32,
    /// The bytes that were written since the opening, and of which a later batch says that they are durable.
    pub vouched: Range<u64>,
}

impl OpenSegment {
    /// The state of a log segment file directly after its header was read or written, before any batch of records. `bytes` is
    /// the size of the file. `end` is the offset at which the header ends and the first batch begins. `checksum` is the
    /// header's checksum, which the first batch repeats.
    pub(crate) fn new(
        file: NamedFile,
        header: &SegmentHeader,
        bytes: u64,
        end: u64,
        checksum: u32,
    ) -> OpenSegment {
        OpenSegment {
            file,
            number: header.number,
            // The random id that each batch of this segment carries.
            generation: header.generation,
            bytes,
            end,
            // The offset up to which the file counts as durable.
            synced: end,
            // Whether the last batch is a mark, an empty batch that confirms that the earlier ones are durable.
            marked: false,
            checksum,
            // For tests: the bytes that a later batch has confirmed as durable. None yet.
            vouched: end..end,
        }
    }

    /// A batch of this length, whose header has this checksum, was written at the end, and is durable. Returns its offset.
    pub(crate) fn note_durable_batch(&mut self, length: usize, checksum: u32) -> u64 {
        let offset = self.end;
        self.end += length as u64;
        // The header of this batch says that all bytes before it are durable.
        self.vouched.end = self.synced;
        self.synced = self.end;
        self.marked = false;
        self.checksum = checksum;
        offset
    }

    pub(crate) fn has_room_for(&self, batch: &[u8]) -> bool {
        self.end + batch.len() as u64 <= self.bytes
    }

    /// Writes the header of a batch for the end of the segment, and returns its checksum.
    pub(crate) fn seal(&self, batch: &mut [u8], count: u32, log_state: LogState) -> u32 {
        let header = BatchHeader {
            generation: self.generation,
            offset: self.end,
            synced: self.synced,
            previous: self.checksum,
            count,
            log_state,
            ..BatchHeader::default()
        };
        header.seal(batch)
    }
}

/// A file that waits to become a segment.
#[derive(Debug)]
pub(crate) struct SpareFile {
    pub name: String,
    pub bytes: u64,
    pub file: Arc<dyn DiskFile>,
}

/// Supplies the files for the next segments. While there are no old segments, a thread of its own makes files of zeros ahead of time.
#[derive(Debug)]
pub(crate) struct Supplier {
    disk: Arc<dyn Disk>,
    bytes: u64,
    name_counter: u64,
    thread: Option<Thread>,
    reusable: Vec<SpareFile>,
    /// An old segment has got another name, and that is not durable yet.
    has_unsynced_rename: bool,
    /// An old segment could not be opened. Each attempt takes time, so there is none before the next segment begins.
    cannot_open: bool,
}

#[derive(Debug)]
struct Thread {
    requests: Sender<String>,
    results: Receiver<io::Result<SpareFile>>,
    request_pending: bool,
    handle: JoinHandle<()>,
}

impl Supplier {
    /// Creates the supplier of preallocated files, each `bytes` long, for future segments of the log. If `prepare_ahead` is true, a
    /// background thread prepares the next file in advance by filling it with zeros. Otherwise each file is created when it is
    /// needed.
    pub(crate) fn new(
        disk: Arc<dyn Disk>,
        bytes: u64,
        prepare_ahead: bool,
    ) -> io::Result<Supplier> {
        let thread = prepare_ahead
            .then(|| spawn(disk.clone(), bytes))
            .transpose()?;
        // Start at random, so that the temporary file names differ from those of an earlier opening.
        let name_counter = disk.random()?;
        let mut supplier = Supplier {
            disk,
            bytes,
            name_counter,
            thread,
            // The state for reusing the files of compacted segments; there are none yet.
            reusable: Vec::new(),
            has_unsynced_rename: false,
            cannot_open: false,
        };
        // Ask the thread, if there is one, for the first file.
        supplier.request_next_file();
        Ok(supplier)
    }

    /// Takes the file named `segment`, of size `bytes`, which the log no longer needs. The file is kept under a temporary name
    /// for reuse as a later segment, because overwriting a file is faster than allocating one. It is deleted instead if it does
    /// not have the standard size, enough files are kept, the disk is almost full, or renaming fails.
    pub(crate) fn give_back(&mut self, segment: &str, bytes: u64) -> Result<(), DiskError> {
        let disk = self.disk.clone();
        let is_wanted =
            bytes == self.bytes && self.reusable.len() < MAX_REUSABLE_FILES && !self.cannot_open;
        let name = self.next_name();
        if !is_wanted || !self.has_room() || disk.rename(segment, &name).is_err() {
            return remove(&*disk, segment);
        }
        // The rename is not durable yet. `take` syncs the directory before the file is reused.
        self.has_unsynced_rename = true;
        match disk.open(&name) {
            Ok(file) => self.reusable.push(SpareFile { name, bytes, file }),
            Err(_) => {
                // For example, too many files are open. Each attempt takes time, so keep no more files until the next segment
                // begins.
                self.cannot_open = true;
                // If this fails, the next opening of the log removes the file.
                let _ = disk.remove(&name);
            }
        }
        Ok(())
    }

    fn has_room(&self) -> bool {
        let room = self.disk.room();
        room.is_none_or(|(free, total)| free >= total / FREE_SHARE)
    }

    /// Removes the old segments if others need the room.
    pub(crate) fn make_room(&mut self) {
        if !self.reusable.is_empty() && !self.has_room() {
            for old in self.reusable.drain(..) {
                let _ = self.disk.remove(&old.name);
            }
        }
    }

    /// Returns a file of at least `bytes` bytes, under a temporary name, for the next segment of the log. In order of
    /// preference: the file of a compacted segment (`self.reusable`); a file that the background thread has filled with zeros; or a
    /// new file, whose space is only reserved. The first two have the standard size `self.bytes`, so they do not serve a larger
    /// request.
    pub(crate) fn take(&mut self, bytes: u64) -> io::Result<SpareFile> {
        // After a failure to open an old file, `give_back` has stopped keeping files. Let it try again.
        self.cannot_open = false;
        if bytes <= self.bytes && !self.reusable.is_empty() {
            // The rename to the temporary name must be durable before the file is overwritten. Otherwise a power cut could
            // leave the old segment's name with new content. (Only in tests, an injected bug leaves this sync out.)
            if self.has_unsynced_rename && !test_injects_bug!(OldSegmentLost) {
                self.disk.sync_dir()?;
            }
            self.has_unsynced_rename = false;
            if let Some(old) = self.reusable.pop() {
                return Ok(old);
            }
        }
        if bytes <= self.bytes
            && let Some(spare) = self.take_prepared_file()
        {
            self.request_next_file();
            return Ok(spare);
        }
        // Ask the thread again, in case its last attempt failed. This does nothing if a request is pending.
        self.request_next_file();
        let name = self.next_name();
        let bytes = bytes.max(self.bytes);
        let file = self.disk.create(&name, bytes)?;
        Ok(SpareFile { name, bytes, file })
    }

    fn take_prepared_file(&mut self) -> Option<SpareFile> {
        let thread = self.thread.as_mut()?;
        let result = thread.results.try_recv().ok()?;
        thread.request_pending = false;
        // If it failed, `take` makes the file itself, and reports the reason.
        result.ok()
    }

    fn request_next_file(&mut self) {
        let name = self.next_name();
        if let Some(thread) = &mut self.thread
            && !thread.request_pending
        {
            thread.request_pending = thread.requests.send(name).is_ok();
        }
    }

    fn next_name(&mut self) -> String {
        self.name_counter = self.name_counter.wrapping_add(1);
        temporary_segment_name(self.name_counter)
    }
}

impl Drop for Supplier {
    /// Ends the thread, and removes the files that were prepared and not used.
    fn drop(&mut self) {
        if let Some(thread) = self.thread.take() {
            drop(thread.requests);
            let _ = thread.handle.join();
            self.reusable.extend(thread.results.try_iter().flatten());
        }
        // What cannot be removed now is removed at the next start.
        for unused in &self.reusable {
            let _ = self.disk.remove(&unused.name);
        }
    }
}

/// Starts the thread that prepares files for future segments of the log, and returns the channels to it. For each file name
/// sent on `requests`, the thread creates a file of `bytes` zeros, and sends that file, or the error, on `results`. It ends
/// when a channel is closed.
fn spawn(disk: Arc<dyn Disk>, bytes: u64) -> io::Result<Thread> {
    let (requests, names) = channel::<String>();
    let (result_sender, results) = channel();
    let work = move || {
        while let Ok(name) = names.recv() {
            // `write_zeros` gets the channel only to notice when it is closed, and to stop early then.
            let created = write_zeros(&*disk, &name, bytes, &names);
            if created.is_err() {
                let _ = disk.remove(&name);
            }
            let spare = created.map(|file| SpareFile { name, bytes, file });
            if result_sender.send(spare).is_err() {
                return;
            }
        }
    };
    let handle = std::thread::Builder::new()
        .name("log-layout".to_owned())
        .spawn(work)?;
    Ok(Thread {
        requests,
        results,
        request_pending: false,
        handle,
    })
}

/// Creates a future segment file of the log, and fills it with `bytes` zeros: an fsync is faster after overwriting existing
/// bytes, because no metadata of the file system must be stored. Runs on a background thread, which gets its requests from the
/// channel `requests`.
fn write_zeros(
    disk: &dyn Disk,
    name: &str,
    bytes: u64,
    requests: &Receiver<String>,
) -> io::Result<Arc<dyn DiskFile>> {
    let file = disk.create(name, bytes)?;
    let zeros = vec![0; PIECE_BYTES as usize];
    for offset in (0..bytes).step_by(PIECE_BYTES as usize) {
        // A closed channel means that the log was closed. No request is lost here: the next one is sent only after this one is
        // answered.
        if requests.try_recv() == Err(TryRecvError::Disconnected) {
            return Err(io::ErrorKind::Interrupted.into());
        }
        let began = Instant::now();
        let piece = (bytes - offset).min(PIECE_BYTES);
        file.write_at(offset, &zeros[..piece as usize])?;
        file.sync()?;
        // Leave the disk idle for as long as this piece took, so that the log's own fsyncs do not wait long.
        std::thread::sleep(began.elapsed());
    }
    Ok(file)
}
