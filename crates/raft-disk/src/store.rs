//! Writing the log: each group of writes becomes one batch, with one sync.

mod compaction;
mod opening;
mod repair;

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use raft_core::terms::Terms;
use raft_core::{
    ClusterId, HardState, Index, Payload, Persisted, Position, Write, test_injects_bug,
};

use crate::disk::{Disk, DiskError, Doing, NamedFile, is_full, locked, rename, sync_name};
use crate::format::{self, BATCH_HEADER_BYTES, LogState, MAX_BATCH_BYTES, SegmentHeader};
use crate::reader::{LogReader, SharedLog};
use crate::segment::{OpenSegment, Supplier, segment_name};
use crate::segment_list::SegmentList;
use crate::witness::{Promised, Promises};

/// Default of [`Options::segment_bytes`]: large enough that a change of segment is rare, small
/// enough that many nodes fit on one machine (each holds one segment more than it uses).
pub const SEGMENT_BYTES: u64 = 16 << 20;

/// Segments smaller than this are not made: header and one small batch must fit.
pub const MIN_SEGMENT_BYTES: u64 = 1 << 10;

/// If the buffer is larger than this after a group, its memory is freed.
const BUFFER_KEPT_BYTES: usize = 16 << 20;

/// A segment's size is a multiple of this.
const BLOCK_BYTES: u64 = 4096;

/// Options for a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Options {
    /// Size of a segment's file. A group of writes that is larger gets one of its own size.
    pub segment_bytes: u64,
    /// How many bytes of the last entries to return in [`raft_core::Recovered::tail`], counted as
    /// [`raft_core::Entry::cost_bytes`].
    pub tail_cache_bytes: usize,
    /// Whether a thread prepares the next segment before it is needed. Not in a simulation, where every run
    /// must be the same.
    pub lay_out_ahead: bool,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            segment_bytes: SEGMENT_BYTES,
            tail_cache_bytes: 64 << 20,
            lay_out_ahead: true,
        }
    }
}

impl Options {
    /// For a log that is opened only for a moment, so that no segment needs to be prepared.
    pub(crate) fn without_thread() -> Options {
        Options {
            lay_out_ahead: false,
            ..Options::default()
        }
    }
}

/// Why writes were not stored.
#[derive(Clone, Debug, thiserror::Error)]
pub enum WriteError {
    /// The disk is full, or too many files are open. What was stored before is safe. The same writes may be
    /// tried again, or fewer of them. After a crash each group of them is there as a whole or not at all.
    #[error("{}; the write is tried again", .0.want_of_room())]
    Full(Arc<DiskError>),
    /// The disk failed, now or earlier, and nobody knows what it has stored. The log must be opened again before
    /// it takes more writes (rule: failed sync).
    #[error("the log takes no more writes since the disk failed: {0}")]
    Poisoned(Arc<DiskError>),
    /// Writes that no correct caller makes. Nothing of them was stored.
    #[error("these writes do not fit the log: {0}")]
    Invalid(String),
}

/// The durable log, hard state included. One writer; readers come from [`LogStore::reader`].
#[derive(Debug)]
pub struct LogStore {
    supplier: Supplier,
    shared: Arc<SharedLog>,
    segments: SegmentList,
    current: Option<OpenSegment>,
    terms: Terms,
    hard_state: HardState,
    cluster_id: Option<ClusterId>,
    /// Sequence and generation of the last write that was stored.
    sequence: u64,
    generation: u64,
    /// The first failure after which nobody knows what the disk has stored. Nothing is written any more.
    poisoned: Option<Arc<DiskError>>,
    /// The batch that is being written.
    buffer: Vec<u8>,
    staged: Vec<Staged>,
    promises: Promises,
}

/// A change of the catalog that is made only when the group is durable. Offsets are within the buffer.
#[derive(Debug)]
enum Staged {
    Reset(Position),
    Truncate(Index),
    /// An entry, and the bytes of its record.
    Entry(Position, Range<u64>),
}

/// A batch in the buffer, still without its header.
struct Batch {
    records: u32,
    /// The batch drops earlier entries from this index on.
    drops_from: Option<Index>,
    /// The batch drops the whole log before it, and begins a new segment.
    resets: bool,
}

impl LogStore {
    /// Stores a group of writes durably: all of it or nothing. When this returns, everything up to
    /// and including the last of them survives a power cut.
    ///
    /// The sequences must follow each other, from 1 after each opening.
    ///
    /// Afterwards segments are removed that hold only entries up to [`Write::compact_to`], or that an install
    /// has replaced, if a snapshot file on this disk covers them (rule: one index per snapshot). If a segment
    /// cannot be removed, the write has succeeded nevertheless: [`LogReader::surplus`] says why, and the next
    /// such write tries again.
    ///
    /// # Errors
    /// See [`WriteError`] for what each leaves behind.
    pub fn write(&mut self, writes: &[Write]) -> Result<Persisted, WriteError> {
        if let Some(first) = &self.poisoned {
            return Err(WriteError::Poisoned(first.clone()));
        }
        self.check(writes)?;
        self.store(writes)?;
        self.compact(writes);
        if let Some(last) = writes.last() {
            self.sequence = last.sequence;
            self.generation = last.generation;
        }
        if self.buffer.capacity() > BUFFER_KEPT_BYTES {
            self.buffer = Vec::new();
        }
        Ok(Persisted {
            sequence: self.sequence,
            generation: self.generation,
            last: self.terms.end(),
        })
    }

    /// Writes a group that has passed [`LogStore::check`] as one batch, durably. Afterwards readers find its entries in the catalog,
    /// the index in memory. After an error that leaves the disk in an unknown state, the log is *poisoned*: it takes no more writes.
    fn store(&mut self, writes: &[Write]) -> Result<(), WriteError> {
        let batch = self.encode(writes);
        if batch.records > 0 {
            if let Some(index) = batch.drops_from {
                // The core has dropped these entries already, so readers must not find them any more.
                self.shared.catalog().truncate_from(index);
            }
            let offset = self.store_batch(&batch).inspect_err(|error| {
                if let WriteError::Poisoned(failure) = error {
                    self.poisoned = Some(failure.clone());
                }
            })?;
            self.publish(offset, writes);
            // How far the log reaches is also written down outside of its folder, by another thread.
            self.publish_promises();
        }
        Ok(())
    }

    /// Tells the keeper of the witness how far the durable log has come.
    fn publish_promises(&self) {
        let promised = Promised::by(self.hard_state.current_term, self.terms.end());
        *locked(&self.promises) = self.cluster_id.map(|cluster_id| (cluster_id, promised));
    }

    /// How far the durable log has come. Other threads may read it while the log is written.
    pub(crate) fn promises(&self) -> Promises {
        self.promises.clone()
    }

    /// Appends an empty batch, a *mark*, whose header says that everything before it is durable. Without it, damage to the last batch
    /// would look like a write that a power cut has torn, and the batch would be dropped (rule: torn tail or damage). Call this when
    /// nothing else is written for a while. It does not wait for the disk, and does nothing if the log ends with a mark already, or
    /// if the segment has no room.
    pub fn mark(&mut self) {
        // The log is idle, so this is also the time to remove spare files if the disk is getting full.
        self.supplier.make_room();
        let log_state = self.log_state();
        let Some(current) = &mut self.current else {
            return;
        };
        let mut mark = [0; BATCH_HEADER_BYTES];
        if self.poisoned.is_some() || current.marked || !current.has_room_for(&mark) {
            return;
        }
        let checksum = current.seal(&mut mark, 0, log_state);
        match current.file.write(current.end, &mark) {
            Ok(()) => {
                // `synced` stays as it is, because this mark is not synced.
                current.end += BATCH_HEADER_BYTES as u64;
                current.checksum = checksum;
                current.marked = true;
            }
            Err(failure) if is_full(&failure.reason) => {}
            // The next write reports this failure.
            Err(failure) => self.poisoned = Some(Arc::new(failure)),
        }
    }

    /// A handle for reading entries, from any thread.
    pub fn reader(&self) -> LogReader {
        LogReader {
            shared: self.shared.clone(),
        }
    }

    /// Where the durable log ends.
    pub fn last(&self) -> Position {
        self.terms.end()
    }

    /// The entry just before the first one in the log. It and all before it were removed: a snapshot covers them.
    pub fn base(&self) -> Position {
        self.terms.base
    }

    /// For tests that damage a disk on purpose: the name of the newest segment, and those of its bytes of which a
    /// later durable batch says that they are durable. If these are damaged, the opening must notice (rule: torn tail
    /// or damage).
    pub fn vouched(&self) -> Option<(&str, Range<u64>)> {
        let current = self.current.as_ref()?;
        Some((&current.file.name, current.vouched.clone()))
    }

    /// What every batch repeats: where the log ends, the term and the vote (rule: damaged log).
    fn log_state(&self) -> LogState {
        LogState::new(self.terms.end(), &self.hard_state)
    }

    /// The cluster that the log's first entry names, or the snapshot that covers this entry. `None` before the
    /// founding entry is durable.
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.cluster_id
    }

    /// Bytes that the log's segments take on the disk, without those that were prepared for later.
    pub fn bytes_used(&self) -> u64 {
        self.shared.bytes_used.load(Ordering::Relaxed)
    }

    /// [`LogStore::bytes_used`] for other threads.
    pub fn usage(&self) -> Arc<AtomicU64> {
        self.shared.bytes_used.clone()
    }

    /// Checks that a group continues the log without a gap, does not change what a snapshot covers, and is
    /// not too large. A correct caller never fails this.
    fn check(&self, writes: &[Write]) -> Result<(), WriteError> {
        // Where the log begins and ends after each write. A snapshot covers the entries up to `base`.
        let mut base = self.terms.base.index;
        let mut last = self.terms.last;
        let mut sequence = self.sequence;
        let mut bytes = 0usize;
        for write in writes {
            sequence += 1;
            if write.sequence != sequence {
                let found = write.sequence;
                let what = format!("write {found} comes where {sequence} is expected");
                return Err(WriteError::Invalid(what));
            }
            if let Some(meta) = &write.install {
                self.check_install(meta, base)?;
                base = meta.position.index;
                last = base;
            }
            if let Some(from) = write.truncate_from {
                if from <= base {
                    let what = format!("a truncation from index {from} behind a base at {base}");
                    return Err(WriteError::Invalid(what));
                }
                last = last.min(from - 1);
            }
            for entry in &write.entries {
                if entry.index != last + 1 {
                    let what = format!("entry {} comes behind entry {last}", entry.index);
                    return Err(WriteError::Invalid(what));
                }
                last = entry.index;
            }
            bytes = bytes.saturating_add(format::write_len(write));
        }
        if bytes > MAX_BATCH_BYTES {
            let what = format!("{bytes} bytes at once; the most is {MAX_BATCH_BYTES}");
            return Err(WriteError::Invalid(what));
        }
        Ok(())
    }

    /// Turns a group of writes into one batch of records in `self.buffer`, and leaves room for its header at the beginning. Notes
    /// in `self.staged` how the index in memory must change when the batch is durable.
    fn encode(&mut self, writes: &[Write]) -> Batch {
        let LogStore { buffer, staged, .. } = self;
        buffer.clear();
        staged.clear();
        buffer.resize(BATCH_HEADER_BYTES, 0);
        // A snapshot that is installed replaces the whole log. So the writes before the last install are left out, except that
        // their newest hard state is kept.
        let last_install = writes.iter().rposition(|write| write.install.is_some());
        let (left_out, writes) = writes.split_at(last_install.unwrap_or(0));
        let mut carried_over = left_out.iter().rev().find_map(|it| it.hard_state.as_ref());
        let mut hard_state_records = 0;
        for write in writes {
            if let Some(snapshot) = &write.install {
                format::put_reset_record(buffer, snapshot.position, snapshot.log_time_ms);
                staged.push(Staged::Reset(snapshot.position));
            }
            if let Some(hard_state) = write.hard_state.as_ref().or(carried_over.take()) {
                format::put_hard_state_record(buffer, hard_state);
                hard_state_records += 1;
            }
            if let Some(from) = write.truncate_from {
                format::put_truncate_record(buffer, from);
                staged.push(Staged::Truncate(from));
            }
            for entry in &write.entries {
                let start = buffer.len() as u64;
                format::put_entry_record(buffer, entry);
                staged.push(Staged::Entry(entry.position(), start..buffer.len() as u64));
            }
        }
        buffer.resize(buffer.len().next_multiple_of(format::ALIGNMENT as usize), 0);
        let resets = last_install.is_some();
        let truncated_from = writes.iter().filter_map(|write| write.truncate_from).min();
        Batch {
            // This fits: each record takes at least 17 bytes of a batch of at most 1 GiB.
            records: u32::try_from(staged.len() + hard_state_records).unwrap_or(u32::MAX),
            drops_from: if resets { Some(0) } else { truncated_from },
            resets,
        }
    }

    /// Writes the batch in the buffer to the end of the log, syncs it, and returns its offset in the current segment file. A new
    /// segment begins with it if it does not fit, or if it replaces the whole log by a snapshot (`resets`). If the disk has no room
    /// for the bytes or for a new file, the caller may try again. Any other error of the disk *poisons* the log: it takes no more
    /// writes. So does every failed sync of a segment, whatever its reason (rule: failed sync).
    fn store_batch(&mut self, batch: &Batch) -> Result<u64, WriteError> {
        let log_state = self.log_state();
        match &mut self.current {
            Some(current) if current.has_room_for(&self.buffer) && !batch.resets => {
                let checksum = current.seal(&mut self.buffer, batch.records, log_state);
                // No durable bytes lie after `end`, so a failed write here leaves at most a torn tail, which
                // the next one overwrites.
                let written = current.file.write(current.end, &self.buffer);
                written.map_err(full_or_poisoned)?;
                sync(&current.file).map_err(poisoned)?;
                Ok(current.note_durable_batch(self.buffer.len(), checksum))
            }
            _ => self.begin_segment(batch.records),
        }
    }

    /// Begins the next segment file of the log with the batch in the buffer, which has so many `records`. Returns the offset of the
    /// batch in it. The file gets its name only when its header and this batch are durable. So a segment without them is
    /// damaged, and not just torn by a power cut.
    fn begin_segment(&mut self, records: u32) -> Result<u64, WriteError> {
        let header = self.next_segment_header()?;
        let mut content = Vec::new();
        let header_checksum = header.encode(&mut content);
        let header_bytes = content.len() as u64;
        if header_bytes > format::MAX_SEGMENT_HEADER_BYTES {
            let what = "the hard state is too large";
            return Err(WriteError::Invalid(what.to_owned()));
        }
        // Take a file that is large enough. It still has a temporary name.
        let (disk, name) = (&*self.shared.disk, segment_name(header.number));
        let needed = (header_bytes + self.buffer.len() as u64).next_multiple_of(BLOCK_BYTES);
        let spare = self.supplier.take(needed).doing("create", disk, &name);
        let spare = spare.map_err(full_or_poisoned)?;
        let file = NamedFile::new(&spare.name, disk.path(&spare.name), spare.file);
        let mut segment =
            OpenSegment::new(file, &header, spare.bytes, header_bytes, header_checksum);
        let log_state = self.log_state();
        let batch_checksum = segment.seal(&mut self.buffer, records, log_state);
        content.extend_from_slice(&self.buffer);
        segment.file = write_and_name(disk, segment.file, &content, &name)?;

        let offset = segment.note_durable_batch(self.buffer.len(), batch_checksum);
        let bytes_used = &self.shared.bytes_used;
        bytes_used.fetch_add(segment.bytes, Ordering::Relaxed);
        self.segments.push(&header, segment.bytes);
        self.current = Some(segment);
        Ok(offset)
    }

    /// The header of the next segment file. It says where the present segment ends and with which checksum, so that the loss of
    /// its end would be noticed. It also repeats the last entry and the hard state, so that older segments can be removed.
    fn next_segment_header(&mut self) -> Result<SegmentHeader, WriteError> {
        let (number, previous_end, previous_checksum) = match &mut self.current {
            Some(current) => {
                if current.synced < current.end {
                    // The last batch is an empty one that was not synced (see `mark`). The header will say that the whole
                    // segment is durable, so sync it first.
                    current.file.sync().map_err(poisoned)?;
                    current.synced = current.end;
                }
                (current.number + 1, current.end, current.checksum)
            }
            None => (1, 0, 0),
        };
        let (disk, name) = (&*self.shared.disk, segment_name(number));
        let random = disk.random().doing("find a random number for", disk, &name);
        Ok(SegmentHeader {
            // Each batch repeats this number, so that old bytes of a reused file are not taken for a batch.
            generation: random.map_err(full_or_poisoned)?,
            number,
            last: self.terms.end(),
            previous_end,
            previous_checksum,
            hard_state: match test_injects_bug!(HardStateNotRepeated) {
                true => HardState::default(),
                false => self.hard_state.clone(),
            },
        })
    }

    /// A group of writes has become durable, as the batch at `offset` in the current segment file. Now makes the same changes in
    /// memory: in the catalog, by which readers find each entry on the disk, and in the terms, the hard state and the cluster's id.
    fn publish(&mut self, offset: u64, writes: &[Write]) {
        let segment = self.current.as_ref().map_or(0, |current| current.number);
        let mut catalog = self.shared.catalog();
        for staged in &self.staged {
            match *staged {
                Staged::Reset(base) => {
                    catalog.reset(base.index);
                    self.terms = Terms::after(base);
                    self.segments.keep_from(segment);
                }
                Staged::Truncate(from) => {
                    catalog.truncate_from(from);
                    self.terms.truncate_from(from);
                }
                Staged::Entry(position, ref bytes) => {
                    let (start, end) = (offset + bytes.start, offset + bytes.end);
                    catalog.append(position.index, segment, start, end);
                    self.terms.append(position);
                }
            }
        }
        drop(catalog);
        for write in writes {
            if let Some(hard_state) = &write.hard_state {
                self.hard_state.clone_from(hard_state);
            }
            if let Some(meta) = &write.install {
                self.cluster_id = Some(meta.cluster_id);
            }
            if write.truncate_from.is_some_and(|from| from <= 1) {
                // This drops the founding entry, which names the cluster.
                self.cluster_id = None;
            }
            if let Some(first) = write.entries.first()
                && let Payload::Founding { cluster_id, .. } = &first.payload
            {
                self.cluster_id = Some(*cluster_id);
            }
        }
    }
}

/// Writes `content` to the beginning of a file with a temporary name, syncs it, and only then gives it its `name`, durably. If
/// writing or syncing the temporary file fails for lack of room, it may be tried again. After any other error the log is
/// *poisoned*: it takes no more writes.
fn write_and_name(
    disk: &dyn Disk,
    file: NamedFile,
    content: &[u8],
    name: &str,
) -> Result<NamedFile, WriteError> {
    let mut written = file.write(0, content);
    if !test_injects_bug!(NamedBeforeDurable) {
        written = written.and_then(|()| file.sync());
    }
    if let Err(failure) = written {
        // If the file cannot be removed now, the next opening of the log removes it.
        let _ = disk.remove(&file.name);
        return Err(full_or_poisoned(failure));
    }
    rename(disk, &file.name, name).map_err(poisoned)?;
    if !test_injects_bug!(SegmentDirectoryNotSynced) {
        sync_name(disk, name).map_err(poisoned)?;
    }
    Ok(file.renamed(disk, name))
}

/// Syncs once, and never again after a failure (rule: failed sync).
fn sync(file: &NamedFile) -> Result<(), DiskError> {
    if test_injects_bug!(GroupNotSynced) {
        return Ok(());
    }
    match file.sync() {
        Err(_) if test_injects_bug!(SyncTriedAgain) => file.sync(),
        synced => synced,
    }
}

fn poisoned(failure: DiskError) -> WriteError {
    WriteError::Poisoned(Arc::new(failure))
}

fn full_or_poisoned(failure: DiskError) -> WriteError {
    match is_full(&failure.reason) {
        true => WriteError::Full(Arc::new(failure)),
        false => poisoned(failure),
    }
}
