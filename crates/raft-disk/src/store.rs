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
    /// Stores a group of writes to the Raft log atomically and durably (group commit). Each write has a sequence number; these
    /// must be consecutive, from 1 after each opening. The result tells the Raft core which write is the last durable one.
    ///
    /// # Errors
    /// [`WriteError::Full`]: the disk is full, or too many files are open; try again. [`WriteError::Invalid`]: the writes do
    /// not fit the log. [`WriteError::Poisoned`]: an I/O error, now or earlier, has left the disk in an unknown state, and the
    /// log must be opened again.
    pub fn write(&mut self, writes: &[Write]) -> Result<Persisted, WriteError> {
        if let Some(first) = &self.poisoned {
            return Err(WriteError::Poisoned(first.clone()));
        }
        self.check(writes)?;
        self.store(writes)?;
        // Remove the segment files that the writes ask to compact, if a snapshot on this disk covers them
        // (rule: one index per snapshot). A failure does not fail the write: `LogReader::surplus` reports it, and the next
        // compaction tries again.
        self.compact(writes);
        if let Some(last) = writes.last() {
            self.sequence = last.sequence;
            // The core counts its truncations and snapshot installs in `generation`, to recognise reports that a later one has
            // outdated.
            self.generation = last.generation;
        }
        // The encoding buffer is reused, but one huge group must not hold its memory for ever.
        if self.buffer.capacity() > BUFFER_KEPT_BYTES {
            self.buffer = Vec::new();
        }
        Ok(Persisted {
            sequence: self.sequence,
            generation: self.generation,
            last: self.terms.end(),
        })
    }

    /// Encodes a group of writes, already validated by [`LogStore::check`], as one batch, and appends it to the log durably.
    /// Then updates the state in memory, including the catalog, the index by which readers find entries. After an error that
    /// leaves the disk in an unknown state, the log is *poisoned*: it takes no more writes.
    fn store(&mut self, writes: &[Write]) -> Result<(), WriteError> {
        let batch = self.encode(writes);
        // A write that only asks for compaction has no records.
        if batch.records > 0 {
            if let Some(index) = batch.drops_from {
                // The batch truncates the log. The Raft core has dropped these entries already, so hide them from readers
                // before the slow disk write.
                self.shared.catalog().truncate_from(index);
            }
            let offset = self.store_batch(&batch).inspect_err(|error| {
                if let WriteError::Poisoned(failure) = error {
                    self.poisoned = Some(failure.clone());
                }
            })?;
            self.apply_in_memory(offset, writes);
            // Share the new term and last entry for the witness file, which records outside of this folder how far the log has
            // reached.
            self.publish_for_witness();
        }
        Ok(())
    }

    /// Tells the keeper of the witness how far the durable log has come.
    fn publish_for_witness(&self) {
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
        // Every batch header repeats the last entry, the term and the vote.
        let log_state = self.log_state();
        // `current` is the last segment file. A new log has none yet.
        let Some(current) = &mut self.current else {
            return;
        };
        let mut mark = [0; BATCH_HEADER_BYTES];
        // `poisoned`: after an I/O error, the log takes no more writes.
        if self.poisoned.is_some() || current.marked || !current.has_room_for(&mark) {
            return;
        }
        // Fill in the header of a batch with 0 records.
        let checksum = current.seal(&mut mark, 0, log_state);
        match current.file.write(current.end, &mark) {
            Ok(()) => {
                // `synced` stays as it is, because this mark is not synced.
                current.end += BATCH_HEADER_BYTES as u64;
                current.checksum = checksum;
                current.marked = true;
            }
            // A mark is optional, so a full disk is ignored.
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

    /// Validates a group of writes before anything is stored. The writes must have consecutive sequence numbers, append entries
    /// without a gap, not truncate what a snapshot covers, and fit into one batch. A failure means a bug in the caller.
    fn check(&self, writes: &[Write]) -> Result<(), WriteError> {
        // Follow the log's bounds through the writes: it holds the entries after `base` up to `last`. A snapshot covers the
        // entries up to `base`.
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
                // Installing a snapshot replaces the whole log by an empty one.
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
        // The first remaining write stores this hard state, unless it has one of its own.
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
        // Pad with zeros, so that the next batch begins at an aligned offset.
        buffer.resize(buffer.len().next_multiple_of(format::ALIGNMENT as usize), 0);
        let resets = last_install.is_some();
        let truncated_from = writes.iter().filter_map(|write| write.truncate_from).min();
        Batch {
            // Each record except a hard state has one item in `staged`. The count fits: a batch has at most 1 GiB.
            records: u32::try_from(staged.len() + hard_state_records).unwrap_or(u32::MAX),
            // The lowest index from which this batch drops existing entries. An install (a reset of the log) drops all.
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

    /// Starts a new segment file of the log, and writes the encoded batch in `self.buffer` as its first batch. `records` is the
    /// number of records in that batch. Returns the batch's offset in the file. The file gets its final name only after header
    /// and batch are durable. So recovery knows that a bad header or first batch is damage, and not a torn write.
    fn begin_segment(&mut self, records: u32) -> Result<u64, WriteError> {
        let header = self.next_segment_header()?;
        let mut content = Vec::new();
        let header_checksum = header.encode(&mut content);
        let header_bytes = content.len() as u64;
        if header_bytes > format::MAX_SEGMENT_HEADER_BYTES {
            let what = "the hard state is too large";
            return Err(WriteError::Invalid(what.to_owned()));
        }
        // Take a preallocated (spare) file that is large enough. It still has a temporary name.
        let (disk, name) = (&*self.shared.disk, segment_name(header.number));
        let needed = (header_bytes + self.buffer.len() as u64).next_multiple_of(BLOCK_BYTES);
        let spare = self.supplier.take(needed).doing("create", disk, &name);
        // If the disk is full or too many files are open, the caller may try again. Any other error stops (poisons) the log.
        let spare = spare.map_err(full_or_poisoned)?;
        let file = NamedFile::new(&spare.name, disk.path(&spare.name), spare.file);
        let mut segment =
            OpenSegment::new(file, &header, spare.bytes, header_bytes, header_checksum);
        // Fill in the batch's header (`seal`), which repeats the last entry, the term and the vote before the batch.
        let log_state = self.log_state();
        let batch_checksum = segment.seal(&mut self.buffer, records, log_state);
        content.extend_from_slice(&self.buffer);
        segment.file = write_and_name(disk, segment.file, &content, &name)?;

        // The file is durable. Make it the current segment.
        let offset = segment.note_durable_batch(self.buffer.len(), batch_checksum);
        let bytes_used = &self.shared.bytes_used;
        bytes_used.fetch_add(segment.bytes, Ordering::Relaxed);
        self.segments.push(&header, segment.bytes);
        self.current = Some(segment);
        Ok(offset)
    }

    /// Builds the header of the log's next segment file. It records the end offset and the last checksum of the current
    /// segment, so that recovery notices if that segment loses its end. It also repeats the last entry and the hard state, so
    /// that older segments can be deleted.
    fn next_segment_header(&mut self) -> Result<SegmentHeader, WriteError> {
        let (number, previous_end, previous_checksum) = match &mut self.current {
            Some(current) => {
                if current.synced < current.end {
                    // An idle log appends an empty batch without a sync. Recovery expects every segment but the last to be
                    // durable to its end, so sync now. A failure stops (poisons) the log.
                    current.file.sync().map_err(poisoned)?;
                    current.synced = current.end;
                }
                (current.number + 1, current.end, current.checksum)
            }
            // The log's first segment has the number 1 and no predecessor.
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
            // `true` only in tests that inject a bug on purpose.
            hard_state: match test_injects_bug!(HardStateNotRepeated) {
                true => HardState::default(),
                false => self.hard_state.clone(),
            },
        })
    }

    /// Updates the state in memory after a group of `writes` has become durable, as the batch at `offset` in the current
    /// segment file. `self.staged` lists the batch's changes to the entries, with byte ranges relative to the batch. They go
    /// into the catalog (where each entry lies on the disk) and into `terms` (the term of each entry). The hard state and the
    /// cluster id come from `writes`.
    fn apply_in_memory(&mut self, offset: u64, writes: &[Write]) {
        // A batch was just written, so there is a current segment.
        let segment = self.current.as_ref().map_or(0, |current| current.number);
        let mut catalog = self.shared.catalog();
        for staged in &self.staged {
            match *staged {
                // A snapshot that ends at `base` has replaced the log. Earlier segment files are no longer needed.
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
        // Release the lock, which readers share.
        drop(catalog);
        for write in writes {
            if let Some(hard_state) = &write.hard_state {
                self.hard_state.clone_from(hard_state);
            }
            if let Some(meta) = &write.install {
                self.cluster_id = Some(meta.cluster_id);
            }
            if write.truncate_from.is_some_and(|from| from <= 1) {
                // This drops entry 1, the founding entry, which names the cluster.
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

/// Creates a log segment atomically: writes `content` to `file`, which has a temporary name, syncs it, renames it to `name`,
/// and syncs the directory. `test_injects_bug!` is false except in tests that leave out a sync on purpose.
///
/// If the disk is full before the rename, the error is `Full`, and the caller may try again. Any other error is `Poisoned`: the
/// state of the disk is unknown, and the log takes no more writes.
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
