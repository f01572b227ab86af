//! The storage: all keys in memory, their values in files to which each commit is appended.
//!
//! A batch changes only memory. [`sync`](DurableStateMachine::sync) writes the changes to the last file in the background. When
//! much of the files is no longer needed, [`tidy`](DurableStateMachine::tidy) *cleans* them: it copies what is needed of the first
//! file to the end, and removes that file.

mod files;
mod frame;
mod new_state;
mod part;
mod state;
#[cfg(test)]
mod tests;
mod transaction;

use std::io::{BufRead, BufReader, Read, Write};
use std::ops::{Bound, RangeInclusive};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use raft_disk::retired::RETIRED_FILE;
use raft_disk::{DirectoryLock, Disk, RealDisk, read_small};
use tracing::{info, warn};

use super::{Item, Keys, Program, snapshot};
use crate::panics::locked;
use crate::{
    DurableStateMachine, Filter, Finish, Outcome, Snapshot, SnapshotWork, StorageError,
    TransactionWork, TransferError, bound_node_id,
};
use files::{Files, LIST, sync_folder, with_path};
use frame::{CHANGE_BYTES, Frame, changes};
use new_state::NewState;
use part::Part;
use state::{StoredState, keys_in};
use transaction::OpenTransaction;

/// The folder of a node's state, in that of its state machine.
const STATE: &str = "state";

/// The same one, when it belongs to an id that the node has given up.
const ASIDE: &str = "state.retired";

/// Free space that is never used, in bytes, because other files grow, too. On a small file system this is a 64th of its
/// size. `raft` stops accepting entries while more space than this is free, so accepted entries can still be applied.
const RESERVE_BYTES: u64 = 16 << 20;

/// With so much free space, in bytes, no batch waits for the disk.
const QUICK_ROOM_BYTES: u64 = 1 << 30;

/// The estimated disk space for a byte of a command: the byte is in the value and in the outcome, where it may become a sign
/// of three bytes.
const ROOM_PER_BYTE: u64 = 4;

/// The estimated disk space for an entry in addition to its bytes: lengths, and the sentence of an outcome.
const ROOM_PER_ENTRY: u64 = 512;

/// A file is full when it has so many bytes. Those of a large state are larger.
#[doc(hidden)]
pub const PART_BYTES: u64 = 16 << 20;

/// For each byte that a sync writes, so many are cleaned after it. Even if only a fifth of them is given back, the files do not grow.
const CLEANED_PER_BYTE: u64 = 5;

/// One call of `tidy` cleans so many bytes. After each call, one batch may pass, even if too much is unsynced. It must not bring more
/// than a fifth of this, or more and more would wait for the next sync.
const TIDY_BYTES: u64 = 32 << 20;

/// How soon `tidy` is called again while nothing is written and it could give room back, now or when others have filled the disk.
const TIDY_INTERVAL: Duration = Duration::from_secs(2);

/// A snapshot reads about so many bytes of keys and values at once.
const EXPORT_GROUP_BYTES: u64 = 16 << 20;

/// The estimated memory for a key that a snapshot reads, in addition to its bytes.
const MEMORY_PER_KEY: u64 = 128;

/// A batch that finds no room waits until so many bytes are cleaned.
const STEP_BYTES: u64 = 4 << 20;

/// So many changes are looked at in one go. Batches and reads wait meanwhile.
const CHANGES_AT_ONCE: usize = 256;

/// How often the disk is checked again while the start waits for free space.
const ROOM_INTERVAL: Duration = Duration::from_secs(1);

/// A [`Program`] with its state, which is in memory and in files. [`run`](crate::run) serves it.
pub struct Stored {
    program: Box<dyn Program>,
    /// Snapshots have this format.
    formats: &'static [&'static str],
    /// Locked only for moments, and never while a file is read or written.
    state: Arc<Mutex<StoredState>>,
    /// Whoever writes files locks them. `None` after a write that failed.
    files: Mutex<Option<Files>>,
    disk: Arc<dyn Disk>,
    /// Each snapshot that is being written holds a clone.
    snapshots: Arc<()>,
    /// For the frame of the next batch.
    buffer: Mutex<Vec<u8>>,
    /// The length of the last batch's frame.
    changed_bytes: AtomicU64,
    /// Excludes other processes.
    _lock: Option<DirectoryLock>,
}

/// Reads the state while it is served, in the same process. A clone reads the same one.
///
/// This is the state of one node, so it may be old: the node may be behind or cut off, and after a crash its state goes back to the last
/// sync. To see all that was acknowledged, first send a query with `only_wait` to the `raft` of this node: see `proto/raft.proto`.
/// After each start of this process, that node must first have answered an ordinary query.
///
/// If a value cannot be read, the SDK ends with that error at the next entry of the log, as it does if a command finds the damage.
#[derive(Clone)]
pub struct Reader(Arc<Mutex<StoredState>>);

impl Reader {
    /// Runs `work` on the state after the latest commit. Others follow meanwhile, and `work` does not see them.
    pub fn read<T>(&self, work: impl FnOnce(&dyn Keys) -> T) -> T {
        let state = locked(&self.0).clone();
        work(&state)
    }
}

/// Receives everything that a storage has.
#[doc(hidden)]
pub type EachItem<'a> = dyn FnMut(Item<'_>) -> Result<(), StorageError> + 'a;

/// Calls a function with everything that another storage has.
#[doc(hidden)]
pub type Source<'a> = dyn FnMut(&mut EachItem<'_>) -> Result<(), StorageError> + 'a;

/// Waits until the disk of this folder has room for a start, which would otherwise fail again and again.
pub fn wait_for_room(folder: &Path) {
    wait_for_bytes(&RealDisk::read_only(folder), 0);
}

/// Waits until the disk has `bytes` free in addition to the reserve.
fn wait_for_bytes(disk: &dyn Disk, bytes: u64) {
    let mut warned = false;
    while let Err(sentence) = check_room(disk, bytes) {
        if !std::mem::replace(&mut warned, true) {
            warn!("[STATEMACHINE] {sentence}. This state machine waits until there is room");
        }
        std::thread::sleep(ROOM_INTERVAL);
    }
}

/// If the disk is full, removes the data files that a crash has left in the folder `state`: they may be what fills it. `home` is the
/// folder that the owner of the state locks. If this fails, the caller still waits for room, and says so in the log.
#[doc(hidden)]
pub fn remove_leftovers(home: &Path, state: &Path) {
    if state.join(LIST).exists()
        && let Ok(disk) = RealDisk::open(state)
        && check_room(&disk, 0).is_err()
        && let Ok(_lock) = DirectoryLock::acquire(home)
    {
        // Opening removes all data files that the list does not name.
        let _ = Files::open(Arc::new(disk));
    }
}

/// Makes and locks a folder, when its disk has room for a start. The data files are in `state`.
fn lock(folder: &Path, state: &Path) -> Result<(RealDisk, DirectoryLock), StorageError> {
    let disk = RealDisk::open(folder).map_err(StorageError::new)?;
    remove_leftovers(folder, state);
    wait_for_bytes(&disk, 0);
    let lock = DirectoryLock::acquire(folder).map_err(StorageError::new)?;
    Ok((disk, lock))
}

/// When a node is removed from its cluster, it retires its node id: the Raft daemon writes that id in hexadecimal to a marker file in
/// the data folder `data`. Returns the id in that file, or `None` if there is no such file.
///
/// # Errors
/// When the file cannot be read, or has something else in it.
#[doc(hidden)]
pub fn retired_node_id(data: &Path) -> Result<Option<u128>, StorageError> {
    const MOST_BYTES: u64 = 64;
    let disk = RealDisk::read_only(data);
    let marker = read_small(&disk, RETIRED_FILE, MOST_BYTES).map_err(StorageError::new)?;
    let Some(marker) = marker else {
        return Ok(None);
    };
    let text = String::from_utf8_lossy(&marker);
    let node_id = u128::from_str_radix(text.trim(), 16).map_err(|_| {
        let path = disk.path(RETIRED_FILE);
        StorageError::new(format!(
            "{path} should name the node_id that was given up, in hexadecimal digits, and holds {text:?}"
        ))
    })?;
    Ok(Some(node_id))
}

/// Checks that the disk has `bytes` free in addition to the reserve.
///
/// # Errors
/// A sentence that names the folder.
fn check_room(disk: &dyn Disk, bytes: u64) -> Result<(), String> {
    // If the file system does not report its free space, continue: a write can still fail.
    let Some((free, total)) = disk.room() else {
        return Ok(());
    };
    let wanted = reserve(total).saturating_add(bytes);
    if free >= wanted {
        return Ok(());
    }
    let folder = disk.path("");
    Err(format!(
        "the disk of {folder} is full: {free} bytes are free, and {wanted} are wanted"
    ))
}

fn reserve(total: u64) -> u64 {
    RESERVE_BYTES.min(total / 64)
}

/// The error of every write after one that failed.
fn write_failed() -> StorageError {
    StorageError::new(
        "an earlier write to the disk failed, so this process writes nothing more: after a restart \
         the lost changes are made again from the log",
    )
}

impl Stored {
    /// Opens the state in a folder, or makes the folder with an empty one. After a crash the state is that of the last sync, or of a
    /// later commit. Waits while the disk is full.
    ///
    /// # Errors
    /// When another process uses the folder, or the files cannot be created, written or read.
    pub fn open(folder: impl AsRef<Path>, program: impl Program) -> Result<Self, StorageError> {
        let (disk, lock) = lock(folder.as_ref(), folder.as_ref())?;
        let opened = Self::open_on_disk(Arc::new(disk), Box::new(program), PART_BYTES, None)?;
        Ok(opened.locked_by(lock))
    }

    /// Other processes are excluded as long as this value lives.
    #[doc(hidden)]
    #[must_use]
    pub fn locked_by(self, lock: DirectoryLock) -> Self {
        let _lock = Some(lock);
        Self { _lock, ..self }
    }

    /// Opens the stored state of the state machine `program` in a node's data folder. That folder is in the variable
    /// `LEEKY_DATA_DIR` when the node starts the state machine's process.
    ///
    /// A node that was removed from its cluster retires its id, and starts again under a new one. If the stored state belongs to the
    /// retired id, it is moved to another folder, and an empty state begins.
    ///
    /// # Errors
    /// As [`Stored::open`].
    pub fn of_node(data: impl AsRef<Path>, program: impl Program) -> Result<Self, StorageError> {
        let data = data.as_ref();
        let home = data.join("state-machine");
        let (disk, lock) = lock(&home, &home.join(STATE))?;
        let open = |program| {
            let disk = RealDisk::open(home.join(STATE)).map_err(StorageError::new)?;
            // `PART_BYTES` is the size of a full data file while the state is small. `None`: there is no other storage to copy from.
            Self::open_on_disk(Arc::new(disk), program, PART_BYTES, None)
        };
        let mut opened = open(Box::new(program))?;
        if let Some(retired) = retired_node_id(data)?
            && bound_node_id(&opened)? == Some(retired)
        {
            let program = opened.close();
            let aside = home.join(ASIDE);
            // Only the latest retired state is kept. `with_path` adds the action and the path to an error.
            if aside.exists() {
                with_path("remove", &disk, ASIDE, std::fs::remove_dir_all(&aside))?;
            }
            with_path("rename", &disk, STATE, disk.rename(STATE, ASIDE))?;
            sync_folder(&disk)?;
            info!(
                "[STATEMACHINE] [RETIRED] node {retired:032x} was given up: its state is now in {}, and this one starts empty",
                aside.display()
            );
            opened = open(program)?;
        }
        Ok(opened.locked_by(lock))
    }

    /// Closes the files, and returns the program.
    fn close(self) -> Box<dyn Program> {
        self.program
    }

    /// Opens the state on a disk, on which only this process writes. If there is a `source`, its state first takes the place of that
    /// on the disk, when there is room. `source` is called twice: it must give the same again.
    ///
    /// # Errors
    /// When the files cannot be created, written or read, and the errors of `source`.
    #[doc(hidden)]
    pub fn on(
        disk: Arc<dyn Disk>,
        program: impl Program,
        part_bytes: u64,
        source: Option<&mut Source<'_>>,
    ) -> Result<Self, StorageError> {
        Self::open_on_disk(disk, Box::new(program), part_bytes, source)
    }

    /// Opens the key-value storage of the state machine `program` on `disk`. The state is in numbered, append-only data files, which
    /// are full at `part_bytes`, or later if the state is large. There are three cases: with a `source` (another storage, to migrate
    /// from), its state replaces the one on disk; otherwise the existing files are loaded; and if there are none, an empty state is
    /// written.
    fn open_on_disk(
        disk: Arc<dyn Disk>,
        program: Box<dyn Program>,
        part_bytes: u64,
        source: Option<&mut Source<'_>>,
    ) -> Result<Self, StorageError> {
        let mut files = Files::open(disk.clone())?;
        // The first file number after those in use.
        let unused_number = files.listed.end;
        let state = if let Some(source) = source {
            // Saving an empty list removes the present files. `source` is then read twice: to measure the disk space to wait for, and
            // to copy.
            files.save(&[])?;
            let mut bytes = 0;
            source(&mut |item| {
                bytes += CHANGE_BYTES + item.bytes();
                Ok(())
            })?;
            wait_for_bytes(&*disk, bytes);
            let mut new = NewState::begin(&mut files, unused_number, part_bytes);
            source(&mut |item| new.put(item))?;
            new.install()?
        } else if let Some(state) = StoredState::open(&files, part_bytes)? {
            state
        } else {
            NewState::begin(&mut files, unused_number, part_bytes).install()?
        };
        Ok(Self {
            // The trait needs a `'static` slice. The leak is small, because a process opens its state once.
            formats: vec![program.snapshot_format()].leak(),
            program,
            state: Arc::new(Mutex::new(state)),
            files: Mutex::new(Some(files)),
            disk,
            // Its reference count tells how many snapshots are being written.
            snapshots: Arc::new(()),
            buffer: Mutex::default(),
            changed_bytes: AtomicU64::new(0),
            _lock: None,
        })
    }

    /// For other parts of this process, which read the state while the SDK serves it.
    pub fn reader(&self) -> Reader {
        Reader(self.state.clone())
    }

    /// The state after the latest commit.
    fn state(&self) -> StoredState {
        self.state_mut().clone()
    }

    fn state_mut(&self) -> MutexGuard<'_, StoredState> {
        locked(&self.state)
    }

    /// The parts of the state. The next commit may go to the last one, or to another after it.
    fn parts(&self) -> Arc<Vec<Arc<Part>>> {
        self.state_mut().parts.clone()
    }

    /// Compacts the append-only data files (*parts*), while too much of them is overwritten or deleted values (`is_wasteful`). It
    /// copies the live values from the oldest part to the end of the newest, piece by piece, and removes the oldest parts once they
    /// have no live values. Stops after it has read about `max_bytes`, or when the disk has no room for the next step.
    fn clean(&self, files: &mut Files, max_bytes: u64) -> Result<(), StorageError> {
        // How much of the oldest part one step reads.
        let piece_bytes = (self.state_mut().part_bytes / 4) as usize;
        let mut read_bytes = 0;
        while read_bytes < max_bytes && self.is_wasteful() {
            let state = self.state_mut();
            let (parts, dead_parts) = (state.parts.clone(), state.dead_parts_at_front());
            // Release the lock: the steps below take it again.
            drop(state);
            let oldest = &parts[0];
            if parts.len() == 1 {
                // The copies need another part to go to.
                self.state_mut().begin_part();
            } else if dead_parts > 0 {
                if !self.has_room_to_save(&parts) {
                    break;
                }
                // Syncs the copies, and then deletes the files that are not in this list.
                files.save(&parts[dead_parts..])?;
                self.state_mut().remove_parts(dead_parts);
            } else if self.has_room_to_copy(oldest) {
                read_bytes += self.compact_piece(files, oldest, piece_bytes)?;
            } else {
                break;
            }
        }
        Ok(())
    }

    /// Whether the disk has room for the commits that wait in memory, and for a new list. They may use most of the reserve.
    fn has_room_to_save(&self, parts: &[Arc<Part>]) -> bool {
        let waiting = parts.iter().map(|part| part.waiting()).sum::<u64>();
        let is_enough = |(free, total)| free >= reserve(total) / 4 + waiting;
        self.disk.room().is_none_or(is_enough)
    }

    /// Whether the disk has room to clean a part: the copies are written before the room comes back.
    fn has_room_to_copy(&self, part: &Part) -> bool {
        let copies = match Arc::strong_count(&self.snapshots) {
            1 => part.needed(),
            // A snapshot reads all files of before it, so their room comes back when it ends, and `raft` needs room for it.
            _ => self.state_mut().needed(),
        };
        check_room(&*self.disk, copies).is_ok()
    }

    /// One step of compaction: reads about `bytes` more bytes of `part`, the oldest append-only data file, and appends the values in
    /// them that are still live to the newest file. `files.cleaned_up_to` is the offset that compaction has reached. A *frame* is one
    /// commit in a file. Returns the number of bytes read.
    fn compact_piece(
        &self,
        files: &mut Files,
        part: &Part,
        bytes: usize,
    ) -> Result<u64, StorageError> {
        // `written` counts the bytes that commits have added; the more they are, the more compaction is due later. Some frames of this
        // file may still be only in memory, so write them before reading.
        files.written += part.write()?;
        let frames = part.read_frames(files.cleaned_up_to, bytes)?;
        // Live values are left in this file, so a frame must follow.
        if frames.is_empty() {
            return Err(part.damaged(files.cleaned_up_to));
        }
        let copied = self.copy_live_values(part, files.cleaned_up_to, &frames)?;
        files.cleaned_up_to += frames.len() as u32;
        // Syncs the copies.
        files.save(&self.parts())?;
        // `save` has added the copies to `written`. Take them out, or compaction would cause more compaction.
        files.written -= copied;
        Ok(frames.len() as u64)
    }

    /// Whether too much of the files is no longer needed.
    fn is_wasteful(&self) -> bool {
        let free = match self.disk.room() {
            Some((free, total)) => free.saturating_sub(reserve(total)),
            None => u64::MAX,
        };
        self.state_mut().is_wasteful(free)
    }

    /// Part of compaction. `frames` are old commits, read from the offset `start` of the append-only data file `part`. Each value in
    /// them that is still the latest of its key is committed again, to the newest file, so that the old file can be removed later.
    /// Returns the size of the copies in bytes.
    fn copy_live_values(
        &self,
        part: &Part,
        start: u32,
        frames: &[u8],
    ) -> Result<u64, StorageError> {
        let mut copied = 0;
        let mut changes = changes(frames).ok_or_else(|| part.damaged(start))?;
        // Lookups in the B-tree of keys are faster in the order of the keys.
        changes.sort_unstable_by(|a, b| a.key.cmp(b.key));
        // The state is locked for a few changes at a time, because batches and reads wait meanwhile.
        for changes in changes.chunks(CHANGES_AT_ONCE) {
            let mut state = self.state_mut();
            let mut copy = Frame::new();
            for change in changes {
                // The value is live if the key still points to this very position.
                if state.has_at(change.key, part, start + change.offset) {
                    copy.push(change.key, change.value);
                }
            }
            // `seal` finishes the new commit, and returns `None` if it is empty.
            if let Some(copy) = copy.seal()? {
                copied += copy.len() as u64;
                state.commit(copy)?;
            }
        }
        Ok(copied)
    }
}

/// Runs `work`, which writes files. If it fails or panics, nothing is written any more, because the next write could succeed and
/// build on what is lost (rule: failed sync). If there was no room, nothing is lost.
fn write_files<T>(
    mut guard: MutexGuard<'_, Option<Files>>,
    work: impl FnOnce(&mut Files) -> Result<T, StorageError>,
) -> Result<T, StorageError> {
    let mut files = guard.take().ok_or_else(write_failed)?;
    let done = work(&mut files);
    if done.as_ref().err().is_none_or(StorageError::is_no_room) {
        *guard = Some(files);
    }
    done
}

/// The state after one commit, for the SDK.
struct View<'s> {
    program: &'s dyn Program,
    state: StoredState,
}

impl Snapshot for View<'_> {
    fn query(&self, query: &[u8]) -> Result<Outcome, StorageError> {
        self.program.query(&self.state, query)
    }

    fn timer(&self) -> Option<Duration> {
        Some(self.state.timers.first()?.0)
    }

    fn record_from(&self, key: u64) -> Result<Option<(u64, Vec<u8>)>, StorageError> {
        let Some((key, location)) = self.state.records(key..=u64::MAX).next() else {
            return Ok(None);
        };
        let number = key[1..].try_into().map(u64::from_be_bytes);
        let record = self.state.value_at(location)?.to_vec();
        Ok(Some((number.map_err(StorageError::new)?, record)))
    }
}

impl DurableStateMachine for Stored {
    fn name(&self) -> &str {
        self.program.name()
    }

    fn version(&self) -> &str {
        self.program.version()
    }

    fn versions(&self) -> RangeInclusive<u32> {
        self.program.versions()
    }

    /// A batch changes only memory, and the values that it reads are there, too, or in a file that the system mostly has in memory. With
    /// little room, a batch may have to wait for a sync first.
    fn is_quick(&self) -> bool {
        self.program.is_quick() && check_room(&*self.disk, QUICK_ROOM_BYTES).is_ok()
    }

    /// Checks by an estimate that the disk has room for a batch of so many log `entries` and `bytes` of commands. If it has not,
    /// compacts (`clean`) a little of the old data files, and checks again. The error is a message that the disk is full.
    fn room_for(&self, entries: u64, bytes: u64) -> Result<(), String> {
        let room_for_entries = entries.saturating_mul(ROOM_PER_ENTRY);
        let room_for_bytes = bytes.saturating_mul(ROOM_PER_BYTE);
        let wanted = room_for_entries.saturating_add(room_for_bytes);
        let Err(full) = check_room(&*self.disk, wanted) else {
            return Ok(());
        };
        // Compaction normally follows a sync. On a full disk no batch is accepted and so no sync comes, so compact here. Do not wait
        // for the lock: its holder is writing the files, and may be the import of a snapshot that has called this function.
        let Ok(files) = self.files.try_lock() else {
            return Err(full);
        };
        // One short step, no more than the oldest file. If that is not enough, the Raft daemon retries the batch, and the next step
        // follows.
        let step = u64::from(self.parts()[0].end()).min(STEP_BYTES);
        if let Err(error) = write_files(files, |files| self.clean(files, step))
            && !error.is_no_room()
        {
            // The storage is broken. "No room" would make the daemon retry for ever. Accept the batch: its sync fails, and ends the
            // process.
            warn!("[STATEMACHINE] {error}");
            return Ok(());
        }
        check_room(&*self.disk, wanted)
    }

    fn transact(&self, work: &mut TransactionWork<'_>) -> Result<(), StorageError> {
        let state = self.state();
        let failed_read = state.failed_read.clone();
        let frame = Frame::in_buffer(std::mem::take(&mut *locked(&self.buffer)));
        let mut open = OpenTransaction::after(state, frame, &*self.program);
        let finish = work(&mut open)?;
        // If the program has ignored a failed read, its changes differ from those of other nodes. If only a `Reader` has found the
        // damage, the node would look healthy, and fail the same reads for ever.
        if let Some(error) = failed_read.get() {
            return Err(error.clone());
        }
        if finish == Finish::Commit {
            let (changes, used) = open.finish()?;
            *locked(&self.buffer) = used;
            let bytes = changes.as_ref().map_or(0, Bytes::len);
            self.changed_bytes.store(bytes as u64, Ordering::Relaxed);
            if let Some(changes) = changes {
                self.state_mut().commit(changes)?;
            }
        }
        Ok(())
    }

    fn weight_of_last_commit(&self) -> u64 {
        self.changed_bytes.load(Ordering::Relaxed) / ROOM_PER_BYTE
    }

    fn sync(&self) -> Result<(), StorageError> {
        write_files(locked(&self.files), |files| {
            files.save(&self.parts())?;
            files.bytes_to_clean += CLEANED_PER_BYTE * std::mem::take(&mut files.written);
            Ok(())
        })
    }

    /// Does one limited step of background compaction (`clean`) of the data files. `bytes_to_clean` is the backlog: each sync adds to
    /// it in proportion to what it has written. With no backlog, a step covers up to the size of one file (`part_bytes`).
    /// `is_wasteful` says whether there is enough garbage to compact; the less free disk space, the less garbage it tolerates.
    ///
    /// Returns after which time to call again; `None` means not before the next sync.
    fn tidy(&self) -> Result<Option<Duration>, StorageError> {
        let tidied = write_files(locked(&self.files), |files| {
            let step_bytes = match files.bytes_to_clean.min(TIDY_BYTES) {
                0 => self.state_mut().part_bytes,
                bytes_to_clean => bytes_to_clean,
            };
            files.bytes_to_clean = files.bytes_to_clean.saturating_sub(step_bytes);
            self.clean(files, step_bytes)?;
            if !self.is_wasteful() {
                files.bytes_to_clean = 0;
            }
            Ok(match files.bytes_to_clean {
                // Another process may fill the disk. Then no batch is accepted, and no sync triggers compaction. So check again later
                // if there is garbage that would be worth compacting with 0 free bytes.
                0 => (self.state_mut().is_wasteful(0)).then_some(TIDY_INTERVAL),
                // A backlog is left: go on as soon as possible.
                _ => Some(Duration::ZERO),
            })
        });
        match tidied {
            // A full disk is not fatal: try again later.
            Err(error) if error.is_no_room() => Ok(Some(TIDY_INTERVAL)),
            tidied => tidied,
        }
    }

    fn read(&self, work: &mut SnapshotWork<'_>) -> Result<(), StorageError> {
        work(&self.view())
    }

    fn watch(&self, query: &[u8]) -> Option<Result<Filter, String>> {
        self.program.watch(query)
    }

    fn snapshot_formats(&self) -> &'static [&'static str] {
        self.formats
    }

    /// Writes the latest committed state to `out` as a snapshot: all keys with their values, in the order of the keys, and then the
    /// timers of keys. Before that it calls `work` with a view of the same state, so that the caller can read its log index. The keys
    /// are in memory, but the values are in data files, and are read in groups of limited size.
    fn export(
        &self,
        work: &mut SnapshotWork<'_>,
        out: &mut dyn Write,
    ) -> Result<(), TransferError> {
        // The reference count tells compaction that a snapshot holds the old files open, so that deleting them frees no space yet.
        let _snapshot = self.snapshots.clone();
        let view = self.view();
        work(&view)?;
        let state = view.state;
        let mut encoder = snapshot::Encoder::begin(self.formats[0], out)?;
        let mut keys = keys_in(&state.entries, Bound::Unbounded).peekable();
        while keys.peek().is_some() {
            let mut bytes = 0;
            // The next group of keys, each with a placeholder for its value.
            let group = std::iter::from_fn(|| {
                let (key, location) = keys.next_if(|_| bytes < EXPORT_GROUP_BYTES)?;
                bytes += MEMORY_PER_KEY + key.len() as u64 + u64::from(location.length);
                Some((key, location, Bytes::new()))
            });
            let mut pairs = group.collect::<Vec<_>>();
            // Read the values in the order in which they lie in the files: a slow disk does that much faster.
            pairs.sort_unstable_by_key(|(_, location, _)| (location.part, location.offset));
            for (_, location, value) in &mut pairs {
                *value = state.value_at(location)?;
            }
            pairs.sort_unstable_by_key(|(key, ..)| *key);
            for (key, _, value) in pairs {
                encoder.pair(key, &value)?;
            }
        }
        Ok(encoder.end(state.timers.iter())?)
    }

    /// Writes the state of the snapshot to new files, with what `work` changes, and puts them in the place of the present ones. No
    /// earlier record stays, because `work` would only remove them.
    fn import(
        &self,
        format: &str,
        source: &mut dyn Read,
        work: &mut TransactionWork<'_>,
    ) -> Result<(), TransferError> {
        write_files(locked(&self.files), |files| {
            match self.import_into(files, format, source, work) {
                Err(TransferError::Storage(error)) => Err(error),
                // A bad snapshot is no reason to stop.
                done => Ok(done),
            }
        })?
    }
}

impl Stored {
    fn view(&self) -> View<'_> {
        View {
            program: &*self.program,
            state: self.state(),
        }
    }

    /// Installs the snapshot in `source`: writes its state to new data files, beside those of the present state. Then runs `work` as a
    /// transaction on the new state; the caller stores the applied index with it. If `work` commits, the new state replaces the
    /// present one, on disk and in memory. Otherwise dropping `new` removes the new files.
    fn import_into(
        &self,
        files: &mut Files,
        format: &str,
        source: &mut dyn Read,
        work: &mut TransactionWork<'_>,
    ) -> Result<(), TransferError> {
        let before = self.state();
        // The data files (*parts*) are numbered, and the new ones follow the present ones.
        let unused_number = before.last_part().number + 1;
        let mut new = NewState::begin(files, unused_number, before.part_bytes);
        read_snapshot(&mut new, format, source)?;
        // The empty frame is the buffer for the transaction's changes.
        let mut open = OpenTransaction::after(new.state.clone(), Frame::new(), &*self.program);
        if work(&mut open)? == Finish::Commit {
            let (changes, _spare_buffer) = open.finish()?;
            if let Some(changes) = changes {
                new.state.commit(changes)?;
            }
            let new = new.install()?;
            let old = std::mem::replace(&mut *self.state_mut(), new);
            // To free many keys takes a while, so it is done without the lock.
            drop(old);
        }
        Ok(())
    }
}

/// Adds the keys of a snapshot.
fn read_snapshot(
    new: &mut NewState<'_>,
    format: &str,
    source: &mut dyn Read,
) -> Result<(), TransferError> {
    let mut source = BufReader::new(source);
    snapshot::decode(format, &mut source, &mut |item| Ok(new.put(item)?))?;
    new.write()?;
    if source.fill_buf()?.is_empty() {
        return Ok(());
    }
    Err(TransferError::Content(
        "there are bytes after the end of the snapshot".to_owned(),
    ))
}
