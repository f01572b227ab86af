//! A disk in memory that loses what a real disk may lose.
//!
//! It keeps two images: the one that a running process sees, and the one that certainly survives. After a
//! [`crash`] writes that were not synced are there, are missing, or are there in part; names that were not
//! synced are old or new, in the order in which they were changed. A random seed decides which.
//!
//! A failed sync behaves as on Linux: the process still sees what it wrote, but a later sync succeeds without
//! storing it.
//!
//! [`crash`]: SimDisk::crash

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};

use raft_core::dice::Dice;

use crate::disk::{Disk, DiskFile, locked};

pub use crate::format::end_of_batches;

/// Bytes that reach the disk together. A power cut may separate two sectors.
pub const SECTOR_BYTES: u64 = 512;

/// Files are held in pages of this size; a page of zeros takes no memory.
const PAGE_BYTES: u64 = 4096;

/// A simulated disk. A clone is another handle on the same disk; [`SimDisk::fork`] copies it.
#[derive(Clone)]
pub struct SimDisk(Arc<Mutex<DiskImage>>);

impl std::fmt::Debug for SimDisk {
    // Without the content: everything that has a disk would print it.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SimDisk")
    }
}

/// An operation that can be made to fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// [`Disk::create`].
    Create,
    /// [`DiskFile::write_at`].
    Write,
    /// [`DiskFile::sync`].
    Sync,
    /// [`Disk::rename`].
    Rename,
    /// [`Disk::sync_dir`].
    SyncDir,
    /// [`DiskFile::read_at`].
    Read,
    /// [`Disk::remove`].
    Remove,
    /// [`Disk::open`].
    Open,
}

/// A failure that is to happen later.
#[derive(Clone, Copy, Debug)]
pub struct Fault {
    /// The operation that fails.
    pub operation: Operation,
    /// How many calls of this operation succeed first.
    pub after: u64,
    /// The error that the failing call returns.
    pub error: io::ErrorKind,
    /// How many bytes a failing write puts into the file nevertheless.
    pub written: usize,
}

/// What survives a power cut of the writes that were not synced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cut {
    NothingSurvives,
    EverythingSurvives,
    /// Some sectors of any of the writes.
    SectorsAtRandom,
    /// All writes up to one of them, and the beginning of the next one.
    TornInOrder,
}

#[derive(Clone, Debug, Default)]
struct DiskImage {
    /// The number of the file that has each name: as the process sees it, and as it certainly survives.
    names: BTreeMap<String, u64>,
    durable_names: BTreeMap<String, u64>,
    /// The changes between the two.
    pending_names: Vec<NameChange>,
    files: BTreeMap<u64, Content>,
    next_file: u64,
    /// Number of crashes. Files that were opened before the last one answer errors.
    crash_count: u64,
    random: Dice,
    capacity: Option<u64>,
    read_only: bool,
    faults: Vec<Fault>,
    /// Calls of [`DiskFile::sync`] and of [`DiskFile::write_at`].
    syncs: u64,
    writes: u64,
}

#[derive(Clone, Debug)]
enum NameChange {
    Set(String, u64),
    Rename(String, String),
    Remove(String),
}

/// A file as the process sees it, as it certainly survives, and the writes between the two.
#[derive(Clone, Debug, Default)]
struct Content {
    seen: Pages,
    durable: Pages,
    pending: Vec<Change>,
}

#[derive(Clone, Debug)]
enum Change {
    Bytes(u64, Vec<u8>),
    Length(u64),
}

/// A sparse run of bytes.
#[derive(Clone, Debug, Default)]
struct Pages {
    length: u64,
    pages: BTreeMap<u64, Arc<[u8; PAGE_BYTES as usize]>>,
}

impl Pages {
    fn set_len(&mut self, length: u64) {
        // What is cut off must read as zeros if the file grows again.
        self.pages.split_off(&length.div_ceil(PAGE_BYTES));
        if let Some(page) = self.pages.get_mut(&(length / PAGE_BYTES)) {
            Arc::make_mut(page)[(length % PAGE_BYTES) as usize..].fill(0);
        }
        self.length = length;
    }

    /// Writes bytes at this offset. Pages that hold only zeros are not stored.
    fn write(&mut self, offset: u64, bytes: &[u8]) {
        for (start, range) in pieces(offset, bytes.len(), PAGE_BYTES) {
            let (number, in_page) = (start / PAGE_BYTES, (start % PAGE_BYTES) as usize);
            let piece = &bytes[range];
            if self.pages.contains_key(&number) || piece.iter().any(|byte| *byte != 0) {
                let zeros = || Arc::new([0; PAGE_BYTES as usize]);
                let page = self.pages.entry(number).or_insert_with(zeros);
                Arc::make_mut(page)[in_page..][..piece.len()].copy_from_slice(piece);
            }
        }
        self.length = self.length.max(offset + bytes.len() as u64);
    }

    /// Fills `into` with the bytes at this offset. Returns how many there are before the end of the file.
    fn read(&self, offset: u64, into: &mut [u8]) -> usize {
        let count = self.length.saturating_sub(offset).min(into.len() as u64) as usize;
        for (start, range) in pieces(offset, count, PAGE_BYTES) {
            let (number, in_page) = (start / PAGE_BYTES, (start % PAGE_BYTES) as usize);
            let piece = &mut into[range];
            match self.pages.get(&number) {
                Some(page) => piece.copy_from_slice(&page[in_page..][..piece.len()]),
                None => piece.fill(0),
            }
        }
        count
    }

    fn apply(&mut self, change: &Change) {
        match change {
            Change::Bytes(offset, bytes) => self.write(*offset, bytes),
            Change::Length(length) => self.set_len(*length),
        }
    }
}

impl Content {
    fn change(&mut self, change: Change) {
        self.seen.apply(&change);
        self.pending.push(change);
    }

    fn sync(&mut self) {
        for change in self.pending.drain(..) {
            self.durable.apply(&change);
        }
    }

    /// Simulates a power cut for one file of the in-memory disk. `cut` says what happens to the `pending` changes, those that
    /// were not synced, and `dice` is the seeded random generator; `up_to(n)` includes `n`.
    fn cut(&mut self, cut: Cut, dice: &mut Dice) {
        let pending = std::mem::take(&mut self.pending);
        match cut {
            Cut::NothingSurvives => {}
            Cut::EverythingSurvives => {
                pending.iter().for_each(|change| self.durable.apply(change));
            }
            Cut::SectorsAtRandom => {
                for change in &pending {
                    match change {
                        Change::Bytes(offset, bytes) => {
                            // Each sector of the write survives or not, or only in part.
                            scatter(&mut self.durable, *offset, bytes, dice);
                        }
                        // A change of the file's length survives with a chance of one half.
                        Change::Length(_) if dice.up_to(1) == 0 => self.durable.apply(change),
                        Change::Length(_) => {}
                    }
                }
            }
            Cut::TornInOrder => {
                // The oldest changes survive whole, and of the next write only a prefix.
                let count = dice.up_to(pending.len() as u64) as usize;
                let (whole, rest) = pending.split_at(count);
                whole.iter().for_each(|change| self.durable.apply(change));
                if let Some(Change::Bytes(offset, bytes)) = rest.first() {
                    let torn = dice.up_to(bytes.len() as u64) as usize;
                    self.durable.write(*offset, &bytes[..torn]);
                }
            }
        }
        // After the restart, reads see only what is durable.
        self.seen = self.durable.clone();
    }
}

/// Writes some of the sectors of `bytes`, now and then only part of one.
fn scatter(pages: &mut Pages, offset: u64, bytes: &[u8], dice: &mut Dice) {
    for (start, range) in pieces(offset, bytes.len(), SECTOR_BYTES) {
        let sector = &bytes[range];
        let kept = match dice.up_to(7) {
            0..=2 => 0,
            3..=6 => sector.len(),
            _ => dice.up_to(sector.len() as u64) as usize,
        };
        pages.write(start, &sector[..kept]);
    }
}

/// Divides the `length` bytes at `offset` of a file at each multiple of `unit`. Gives for each piece its offset in the file, and
/// which of the bytes it has.
fn pieces(offset: u64, length: usize, unit: u64) -> impl Iterator<Item = (u64, Range<usize>)> {
    let mut done = 0;
    std::iter::from_fn(move || {
        let (from, start) = (done, offset + done as u64);
        done = length.min(from + (unit - start % unit) as usize);
        (from < length).then_some((start, from..done))
    })
}

impl DiskImage {
    /// The injected fault that makes this call of `operation` fail, if one is due. If several are due, each
    /// makes one call fail.
    fn take_fault(&mut self, operation: Operation) -> Option<Fault> {
        let is_due = |fault: &Fault| fault.operation == operation && fault.after == 0;
        let due = self.faults.iter().position(is_due);
        for fault in &mut self.faults {
            if fault.operation == operation {
                fault.after = fault.after.saturating_sub(1);
            }
        }
        due.map(|place| self.faults.remove(place))
    }

    /// Returns the error if this call of `operation` is to fail.
    fn try_to(&mut self, operation: Operation) -> io::Result<()> {
        match self.take_fault(operation) {
            Some(fault) => Err(fault.error.into()),
            None => Ok(()),
        }
    }

    fn used(&self) -> u64 {
        let files = self.names.values().filter_map(|id| self.files.get(id));
        files.map(|file| file.seen.length).sum()
    }

    fn room_for(&self, more: u64) -> io::Result<()> {
        match self.capacity {
            Some(capacity) if self.used().saturating_add(more) > capacity => {
                Err(io::ErrorKind::StorageFull.into())
            }
            _ => Ok(()),
        }
    }

    fn writable(&self) -> io::Result<()> {
        if self.read_only {
            Err(io::ErrorKind::ReadOnlyFilesystem.into())
        } else {
            Ok(())
        }
    }

    fn change_name(&mut self, change: NameChange) {
        change_names(&mut self.names, &change);
        self.pending_names.push(change);
    }

    fn file(&self, name: &str) -> io::Result<u64> {
        let id = self.names.get(name).copied();
        id.ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}

fn change_names(names: &mut BTreeMap<String, u64>, change: &NameChange) {
    match change {
        NameChange::Set(name, id) => {
            names.insert(name.clone(), *id);
        }
        NameChange::Rename(from, to) => {
            if let Some(id) = names.remove(from) {
                names.insert(to.clone(), id);
            }
        }
        NameChange::Remove(name) => {
            names.remove(name);
        }
    }
}

impl SimDisk {
    /// An empty disk of unlimited size. The seed decides what [`Disk::random`] returns.
    pub fn new(seed: u64) -> SimDisk {
        SimDisk(Arc::new(Mutex::new(DiskImage {
            random: Dice(seed),
            ..DiskImage::default()
        })))
    }

    /// A second, independent disk with the same content, synced or not: an image of the machine.
    pub fn fork(&self) -> SimDisk {
        SimDisk(Arc::new(Mutex::new(self.state().clone())))
    }

    /// A power cut. Files that were opened before answer errors from now on.
    pub fn crash(&self, seed: u64) {
        let mut dice = Dice(seed);
        let cut = match dice.up_to(3) {
            0 => Cut::NothingSurvives,
            1 => Cut::EverythingSurvives,
            2 => Cut::SectorsAtRandom,
            _ => Cut::TornInOrder,
        };
        self.cut(cut, &mut dice);
    }

    /// A power cut after which nothing survives that was not synced.
    pub fn crash_losing_all_unsynced(&self) {
        self.cut(Cut::NothingSurvives, &mut Dice(0));
    }

    /// The process dies, and the machine goes on: everything that was written can still be read, and nothing
    /// more is durable. Files that were opened before answer errors from now on.
    pub fn kill(&self) {
        self.state().crash_count += 1;
    }

    /// Simulates a power cut for the whole in-memory disk. `cut` says how much of the unsynced data survives, and `dice` is the
    /// seeded random generator. First decides this for the directory, and then for the content of each file.
    fn cut(&self, cut: Cut, dice: &mut Dice) {
        let state = &mut *self.state();
        // Handles of open files remember this count, and return errors once it has changed.
        state.crash_count += 1;
        // Unsynced creations, renames and removals. As in a journaling file system, only a prefix of them survives.
        let pending = std::mem::take(&mut state.pending_names);
        let kept = match cut {
            Cut::NothingSurvives => 0,
            Cut::EverythingSurvives => pending.len(),
            _ => dice.up_to(pending.len() as u64) as usize,
        };
        for change in &pending[..kept] {
            change_names(&mut state.durable_names, change);
        }
        state.names = state.durable_names.clone();
        // Files that no longer have a name are gone.
        let living: Vec<u64> = state.names.values().copied().collect();
        state.files.retain(|id, _| living.contains(id));
        for file in state.files.values_mut() {
            file.cut(cut, dice);
        }
    }

    /// What a reader of the file would see; `None` without the file.
    pub fn contents(&self, name: &str) -> Option<Vec<u8>> {
        let state = self.state();
        let id = state.file(name).ok()?;
        let pages = &state.files.get(&id)?.seen;
        let mut bytes = vec![0; pages.length as usize];
        pages.read(0, &mut bytes);
        Some(bytes)
    }

    /// Whether the file with all that a reader would see of it, and its name, survive a power cut.
    pub fn is_durable(&self, name: &str) -> bool {
        let state = self.state();
        let Some(id) = state.names.get(name) else {
            return false;
        };
        let content = state.files.get(id);
        state.durable_names.get(name) == Some(id)
            && content.is_some_and(|content| content.pending.is_empty())
    }

    /// Puts a file there, durably, in place of the old one.
    pub fn put(&self, name: &str, bytes: &[u8]) {
        let state = &mut *self.state();
        let mut pages = Pages::default();
        pages.write(0, bytes);
        let content = Content {
            seen: pages.clone(),
            durable: pages,
            pending: Vec::new(),
        };
        let id = state.next_file;
        state.next_file += 1;
        state.files.insert(id, content);
        state.names.insert(name.to_owned(), id);
        state.durable_names.insert(name.to_owned(), id);
    }

    /// Flips one bit on the medium, whatever the process believes.
    pub fn flip(&self, name: &str, offset: u64, bit: u8) {
        let state = &mut *self.state();
        let Ok(id) = state.file(name) else { return };
        let Some(content) = state.files.get_mut(&id) else {
            return;
        };
        for pages in [&mut content.seen, &mut content.durable] {
            let mut byte = [0];
            if pages.read(offset, &mut byte) == 1 {
                pages.write(offset, &[byte[0] ^ (1 << (bit % 8))]);
            }
        }
    }

    /// Makes one coming operation fail.
    pub fn inject(&self, fault: Fault) {
        self.state().faults.push(fault);
    }

    /// Takes back every failure that has not happened yet.
    pub fn clear_faults(&self) {
        self.state().faults.clear();
    }

    /// Sets the size of the disk in bytes; files may then not grow beyond it in sum.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.state().capacity = bytes;
    }

    /// Remounts the disk read-only, or back.
    pub fn set_read_only(&self, read_only: bool) {
        self.state().read_only = read_only;
    }

    /// Whether so many bytes more would fit.
    pub fn has_room(&self, bytes: u64) -> bool {
        self.state().room_for(bytes).is_ok()
    }

    /// Bytes that the files take together.
    pub fn used(&self) -> u64 {
        self.state().used()
    }

    /// How many calls of [`DiskFile::sync`] there were.
    pub fn syncs(&self) -> u64 {
        self.state().syncs
    }

    /// How many calls of [`DiskFile::write_at`] there were.
    pub fn writes(&self) -> u64 {
        self.state().writes
    }

    fn state(&self) -> MutexGuard<'_, DiskImage> {
        locked(&self.0)
    }
}

impl Disk for SimDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.state().names.keys().cloned().collect())
    }

    /// Creates a file of `bytes` zeros on the simulated disk. Neither the file nor its name is durable before a sync. Fails if
    /// the disk is read-only or full, or if the name is taken.
    fn create(&self, name: &str, bytes: u64) -> io::Result<Arc<dyn DiskFile>> {
        let state = &mut *self.state();
        state.writable()?;
        // Fails if a test has injected a fault for this call.
        state.try_to(Operation::Create)?;
        if state.names.contains_key(name) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        state.room_for(bytes)?;
        let id = state.next_file;
        state.next_file += 1;
        let mut content = Content::default();
        content.change(Change::Length(bytes));
        state.files.insert(id, content);
        state.change_name(NameChange::Set(name.to_owned(), id));
        Ok(Arc::new(SimFile {
            disk: self.clone(),
            id,
            // The handle stops working after the next crash.
            crash_count: state.crash_count,
        }))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let mut state = self.state();
        let id = state.file(name)?;
        state.try_to(Operation::Open)?;
        Ok(Arc::new(SimFile {
            disk: self.clone(),
            id,
            crash_count: state.crash_count,
        }))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut state = self.state();
        state.writable()?;
        state.try_to(Operation::Rename)?;
        state.file(from)?;
        state.change_name(NameChange::Rename(from.to_owned(), to.to_owned()));
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut state = self.state();
        state.file(name)?;
        state.writable()?;
        state.try_to(Operation::Remove)?;
        state.change_name(NameChange::Remove(name.to_owned()));
        Ok(())
    }

    fn sync_dir(&self) -> io::Result<()> {
        let state = &mut *self.state();
        // File systems keep names in a journal, and do not forget them after a failed sync.
        state.try_to(Operation::SyncDir)?;
        let pending = std::mem::take(&mut state.pending_names);
        for change in &pending {
            change_names(&mut state.durable_names, change);
        }
        Ok(())
    }

    fn random(&self) -> io::Result<u64> {
        Ok(self.state().random.roll())
    }

    fn path(&self, name: &str) -> String {
        format!("simulated:/{name}")
    }

    fn room(&self) -> Option<(u64, u64)> {
        let state = self.state();
        let capacity = state.capacity?;
        Some((capacity.saturating_sub(state.used()), capacity))
    }
}

#[derive(Debug)]
struct SimFile {
    disk: SimDisk,
    id: u64,
    crash_count: u64,
}

impl SimFile {
    fn with<T>(
        &self,
        work: impl FnOnce(&mut DiskImage, &mut Content) -> io::Result<T>,
    ) -> io::Result<T> {
        let state = &mut *self.disk.state();
        if state.crash_count != self.crash_count {
            return Err(io::Error::other("the machine was switched off"));
        }
        // Taken out of the table, so that the rest of the state can be used meanwhile.
        let mut content = state.files.remove(&self.id).unwrap_or_default();
        let result = work(state, &mut content);
        state.files.insert(self.id, content);
        result
    }
}

impl DiskFile for SimFile {
    fn len(&self) -> io::Result<u64> {
        self.with(|_, content| Ok(content.seen.length))
    }

    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<usize> {
        self.with(|state, content| {
            state.try_to(Operation::Read)?;
            Ok(content.seen.read(offset, into))
        })
    }

    /// Writes to a file of the simulated disk. Reads see the bytes at once (`content.seen`), but they are durable only after a
    /// sync. If a test has injected a fault, only a prefix of the bytes is written, and the fault's error is returned.
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.with(|state, content| {
            state.writable()?;
            state.writes += 1;
            if let Some(fault) = state.take_fault(Operation::Write) {
                let part = &bytes[..fault.written.min(bytes.len())];
                content.change(Change::Bytes(offset, part.to_vec()));
                return Err(fault.error.into());
            }
            // A growing file needs space. While this closure runs, `with` has taken the file out of the disk's table, so
            // `room_for` counts only the other files. Therefore ask for the whole new length, not only for the growth.
            let end = offset + bytes.len() as u64;
            if end > content.seen.length {
                state.room_for(end)?;
            }
            content.change(Change::Bytes(offset, bytes.to_vec()));
            Ok(())
        })
    }

    fn sync(&self) -> io::Result<()> {
        self.with(|state, content| {
            state.syncs += 1;
            if let Err(error) = state.try_to(Operation::Sync) {
                content.pending.clear();
                return Err(error);
            }
            content.sync();
            Ok(())
        })
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.with(|state, content| {
            state.writable()?;
            if bytes > content.seen.length {
                state.room_for(bytes)?;
            }
            content.change(Change::Length(bytes));
            Ok(())
        })
    }
}
