//! Writing the log: each group of writes becomes one batch, with one sync.

mod compaction;
mod opening;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use raft_core::terms::Terms;
use raft_core::{ClusterId, HardState, Index, Payload, Persisted, Position, Write, mutant};

use crate::disk::{Disk, DiskError, Doing, NamedFile, is_full, locked, sync_name};
use crate::format::{self, BATCH_HEADER_BYTES, BatchHeader, LogState, SegmentHeader};
use crate::reader::{LogReader, SharedLog};
use crate::recover::OpenSegment;
use crate::segment::{LaidOut, Supplier, segment_name};
use crate::segment_list::{HeldSegment, SegmentList};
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
    disk: Arc<dyn Disk>,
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
    Entry {
        position: Position,
        start: usize,
        end: usize,
    },
}

/// A batch in the buffer, still without its header.
struct Batch {
    records: u32,
    /// The batch drops earlier entries from this index on.
    hidden_from: Option<Index>,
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

    /// Writes a group that has passed [`LogStore::check`], durably. Then readers find its entries.
    fn store(&mut self, writes: &[Write]) -> Result<(), WriteError> {
        let batch = self.encode(writes);
        if batch.records > 0 {
            if let Some(index) = batch.hidden_from {
                // The core has dropped these entries already, so readers must not find them any more.
                self.shared.catalog().truncate_from(index);
            }
            let offset = self.store_batch(&batch).inspect_err(|error| {
                if let WriteError::Poisoned(failure) = error {
                    self.poisoned = Some(failure.clone());
                }
            })?;
            self.publish(offset, writes);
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

    /// Writes into the log that everything so far is durable, without waiting for the disk. From then on damage
    /// to the last group differs from a torn tail (rule: torn tail or damage). Call this when nothing else is
    /// written for a while. Does nothing if the log has such a mark already, or if the segment has no room.
    pub fn mark(&mut self) {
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
    pub fn vouched(&self) -> Option<(&str, std::ops::Range<u64>)> {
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
        if bytes > format::MAX_BATCH_BYTES {
            let what = format!(
                "{bytes} bytes at once; the most is {}",
                format::MAX_BATCH_BYTES
            );
            return Err(WriteError::Invalid(what));
        }
        Ok(())
    }

    /// Fills the buffer with a batch, and leaves room for its header.
    fn encode(&mut self, writes: &[Write]) -> Batch {
        let LogStore { buffer, staged, .. } = self;
        buffer.clear();
        staged.clear();
        buffer.resize(BATCH_HEADER_BYTES, 0);
        // The last install drops all that the writes before it would store, except the hard state.
        let install = writes.iter().rposition(|write| write.install.is_some());
        let (dropped, writes) = writes.split_at(install.unwrap_or(0));
        let mut before = dropped.iter().rev();
        let mut hard_states = 0;
        for write in writes {
            let mut hard_state = write.hard_state.as_ref();
            if let Some(meta) = &write.install {
                format::put_reset_record(buffer, meta.position, meta.log_time_ms);
                staged.push(Staged::Reset(meta.position));
                hard_state = hard_state.or_else(|| before.find_map(|it| it.hard_state.as_ref()));
            }
            if let Some(hard_state) = hard_state {
                format::put_hard_state_record(buffer, hard_state);
                hard_states += 1;
            }
            if let Some(from) = write.truncate_from {
                format::put_truncate_record(buffer, from);
                staged.push(Staged::Truncate(from));
            }
            for entry in &write.entries {
                let start = buffer.len();
                format::put_entry_record(buffer, entry);
                let position = entry.position();
                staged.push(Staged::Entry {
                    position,
                    start,
                    end: buffer.len(),
                });
            }
        }
        buffer.resize(buffer.len().next_multiple_of(format::ALIGNMENT as usize), 0);
        let truncated = writes.iter().filter_map(|write| write.truncate_from).min();
        Batch {
            // Each record takes at least 17 bytes of a batch of at most 1 GiB.
            records: u32::try_from(staged.len() + hard_states).unwrap_or(u32::MAX),
            hidden_from: install.map(|_| 0).or(truncated),
            resets: install.is_some(),
        }
    }

    /// Writes the batch in the buffer, durably, and returns where it lies in the current segment. If it does not fit
    /// there, or begins with a reset, a new segment begins with it.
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
                let offset = current.end;
                current.end += self.buffer.len() as u64;
                // The header of this batch says that all bytes before it are durable.
                current.vouched.end = current.synced;
                current.synced = current.end;
                current.marked = false;
                current.checksum = checksum;
                Ok(offset)
            }
            _ => self.begin_segment(batch.records),
        }
    }

    /// Begins a segment with the batch in the buffer. The file gets its name only when header and batch are
    /// durable. So a segment without an intact header and first batch is damaged.
    fn begin_segment(&mut self, records: u32) -> Result<u64, WriteError> {
        let disk = self.disk.clone();
        let log_state = self.log_state();
        let (number, previous_end, previous_checksum) = match &mut self.current {
            Some(current) => {
                if current.synced < current.end {
                    // The last batch is a mark that was not synced. The header of the new segment will say that the
                    // whole old one is durable, so sync it first.
                    current.file.sync().map_err(poisoned)?;
                    current.synced = current.end;
                }
                (current.number + 1, current.end, current.checksum)
            }
            None => (1, 0, 0),
        };
        let name = segment_name(number);
        let generation = disk
            .random()
            .doing("find a random number for", &*disk, &name)
            .map_err(full_or_poisoned)?;
        let header = SegmentHeader {
            generation,
            number,
            last: self.terms.end(),
            previous_end,
            previous_checksum,
            hard_state: match mutant!(HardStateNotRepeated) {
                true => HardState::default(),
                false => self.hard_state.clone(),
            },
        };
        let mut start = Vec::new();
        let checksum = header.encode(&mut start);
        if start.len() as u64 > format::MAX_SEGMENT_HEADER_BYTES {
            return Err(WriteError::Invalid(
                "the hard state is too large".to_owned(),
            ));
        }
        let offset = start.len() as u64;
        let first = BatchHeader {
            generation,
            offset,
            synced: offset,
            previous: checksum,
            count: records,
            log_state,
            ..BatchHeader::default()
        };
        let checksum = first.seal(&mut self.buffer);
        start.extend_from_slice(&self.buffer);
        let bytes = (start.len() as u64).next_multiple_of(BLOCK_BYTES);
        let laid_out = self.supplier.take(bytes);
        let LaidOut {
            name: half_made,
            bytes,
            file,
        } = laid_out
            .doing("create", &*disk, &name)
            .map_err(full_or_poisoned)?;
        let file = NamedFile::new(&half_made, disk.path(&half_made), file);
        let written = file.write(0, &start);
        let synced = written.and_then(|()| match mutant!(NamedBeforeDurable) {
            true => Ok(()),
            false => file.sync(),
        });
        if let Err(failure) = synced {
            // If the file cannot be removed now, the next opening of the log removes it.
            let _ = disk.remove(&half_made);
            return Err(full_or_poisoned(failure));
        }
        disk.rename(&half_made, &name)
            .doing("rename", &*disk, &half_made)
            .map_err(poisoned)?;
        if !mutant!(SegmentDirectoryNotSynced) {
            sync_name(&*disk, &name).map_err(poisoned)?;
        }

        self.shared.bytes_used.fetch_add(bytes, Ordering::Relaxed);
        self.segments.push(HeldSegment {
            number,
            last: header.last.index,
            bytes,
        });
        let end = start.len() as u64;
        self.current = Some(OpenSegment {
            file: file.renamed(&*disk, &name),
            number,
            generation,
            bytes,
            end,
            synced: end,
            marked: false,
            checksum,
            vouched: offset..offset,
        });
        Ok(offset)
    }

    /// The group is durable. Makes its changes in memory, so that readers find its entries from now on. `offset`:
    /// where the batch begins in the current segment.
    fn publish(&mut self, offset: u64, writes: &[Write]) {
        let number = self.current.as_ref().map_or(0, |current| current.number);
        let mut catalog = self.shared.catalog();
        for staged in &self.staged {
            match *staged {
                Staged::Reset(base) => {
                    catalog.reset(base.index);
                    self.terms = Terms::after(base);
                    self.segments.keep_from(number);
                }
                Staged::Truncate(from) => {
                    catalog.truncate_from(from);
                    self.terms.truncate_from(from);
                }
                Staged::Entry {
                    position,
                    start,
                    end,
                } => {
                    let (start, end) = (offset + start as u64, offset + end as u64);
                    catalog.append(position.index, number, start, end);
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

impl OpenSegment {
    fn has_room_for(&self, batch: &[u8]) -> bool {
        self.end + batch.len() as u64 <= self.bytes
    }

    /// Writes the header of a batch for the end of the segment, and returns its checksum.
    fn seal(&self, batch: &mut [u8], count: u32, log_state: LogState) -> u32 {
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

/// Syncs once, and never again after a failure (rule: failed sync).
fn sync(file: &NamedFile) -> Result<(), DiskError> {
    if mutant!(GroupNotSynced) {
        return Ok(());
    }
    match file.sync() {
        Err(_) if mutant!(SyncTriedAgain) => file.sync(),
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
