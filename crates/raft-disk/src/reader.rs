//! Reading entries while the log is being written.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use raft_core::{Entry, Index};

use crate::catalog::{Catalog, Run};
use crate::disk::{Disk, DiskError, NamedFile, locked};
use crate::format::{self, BATCH_HEADER_BYTES, Flaw, Item, Record};
use crate::segment::segment_name;

/// If the log is truncated or compacted during so many attempts in a row, a read returns no entries.
const MOST_ATTEMPTS: usize = 16;

/// Segments that readers hold open: a process has a limited number of open files.
const MOST_OPEN_FILES: usize = 16;

/// What the store, which writes the log, shares with its readers.
#[derive(Debug)]
pub(crate) struct SharedLog {
    pub disk: Arc<dyn Disk>,
    pub catalog: Mutex<Catalog>,
    pub bytes_used: Arc<AtomicU64>,
    /// Why a segment that is not needed is still there.
    pub surplus: Mutex<Option<String>>,
    files: Mutex<OpenFiles>,
}

/// Segments that readers hold open.
#[derive(Debug, Default)]
struct OpenFiles {
    by_number: BTreeMap<u64, NamedFile>,
    /// Earlier segments are removed. An open file would still take their room.
    lowest: u64,
}

impl SharedLog {
    pub(crate) fn new(disk: Arc<dyn Disk>, catalog: Catalog, bytes_used: u64) -> SharedLog {
        SharedLog {
            disk,
            catalog: Mutex::new(catalog),
            bytes_used: Arc::new(AtomicU64::new(bytes_used)),
            surplus: Mutex::default(),
            files: Mutex::default(),
        }
    }

    pub(crate) fn catalog(&self) -> MutexGuard<'_, Catalog> {
        locked(&self.catalog)
    }

    /// The open file of a segment. Some files are kept open for the next readers.
    fn file(&self, segment: u64) -> Result<NamedFile, DiskError> {
        if let Some(file) = locked(&self.files).by_number.get(&segment) {
            return Ok(file.clone());
        }
        let file = NamedFile::open(&*self.disk, &segment_name(segment))?;
        let mut files = locked(&self.files);
        if segment >= files.lowest {
            if files.by_number.len() >= MOST_OPEN_FILES {
                // Readers go forward, so the oldest is the one that is needed least.
                files.by_number.pop_first();
            }
            files.by_number.insert(segment, file.clone());
        }
        Ok(file)
    }

    /// Closes all segments before this one. A read that is under way can finish, because its file stays open.
    pub(crate) fn forget_before(&self, segment: u64) {
        let mut files = locked(&self.files);
        files.lowest = files.lowest.max(segment);
        files.by_number = files.by_number.split_off(&segment);
    }

    pub(crate) fn note_surplus(&self, why: Option<String>) {
        *locked(&self.surplus) = why;
    }
}

/// Why entries could not be read. The log can still be written, and other entries can be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The disk refused.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// The bytes are not those that were written.
    #[error("the log is damaged at byte {offset} of {path}: {what}")]
    Damaged {
        /// The file.
        path: String,
        /// Where in it the bad record begins.
        offset: u64,
        /// What is wrong with it.
        what: String,
    },
}

/// Reads durable entries. Cheap to clone, and usable from any thread.
#[derive(Clone, Debug)]
pub struct LogReader {
    pub(crate) shared: Arc<SharedLog>,
}

impl LogReader {
    /// The durable entries from `from` to `to`, both included, without a gap. Ends early if the next entry would
    /// exceed `max_bytes`, but always returns the first one. Empty if `from` is not in the log, for example because a
    /// snapshot covers it ([`LogReader::first`]).
    ///
    /// An entry that is truncated or compacted is never returned, even if that happens during the call.
    ///
    /// # Errors
    /// [`ReadError`]: the entries are there, and cannot be read.
    pub fn read(&self, from: Index, to: Index, max_bytes: usize) -> Result<Vec<Entry>, ReadError> {
        let mut entries = Vec::new();
        for _ in 0..MOST_ATTEMPTS {
            entries.clear();
            let before = self.changes();
            let read = self.read_once(from, to, max_bytes, &mut entries);
            // If the log was truncated or compacted meanwhile, the entries may be gone, and an error means nothing.
            if self.changes() == before {
                return read.map(|()| entries);
            }
        }
        Ok(Vec::new())
    }

    /// Truncations and compactions so far.
    fn changes(&self) -> (u64, u64) {
        let catalog = self.shared.catalog();
        (catalog.truncations, catalog.compactions)
    }

    /// The first index that can be read: entries before it are covered by a snapshot. One past
    /// [`LogReader::last`] when the log holds no entry.
    pub fn first(&self) -> Index {
        self.shared.catalog().first()
    }

    /// The last index that can be read; where the log begins when it holds no entry.
    pub fn last(&self) -> Index {
        self.shared.catalog().last()
    }

    /// About how many bytes of log a peer still needs whose log ends at `index`. The count begins with the run of 64
    /// KiB that contains `index`.
    pub fn bytes_from(&self, index: Index) -> u64 {
        self.shared.catalog().bytes_from(index)
    }

    /// The lowest index such that the log from there on takes at most `bytes`, counted in runs of 64 KiB.
    /// Entries before it may be compacted if so many bytes should be kept. The index after [`LogReader::last`]
    /// if even the last run has more.
    pub fn index_within(&self, bytes: u64) -> Index {
        self.shared.catalog().index_within(bytes)
    }

    /// Why the last compaction could not remove all segments that are no longer needed; `None` if it could. The next
    /// compaction tries again. The log is not harmed.
    pub fn surplus(&self) -> Option<String> {
        locked(&self.shared.surplus).clone()
    }

    /// Returns the newest entries of the log, oldest first, whose sizes add up to at most `max_bytes`. They fill the cache at
    /// startup. The log is read backwards, one *run* at a time: a range of consecutive entries of about 64 KiB, which `find`
    /// looks up in the in-memory index.
    pub(crate) fn tail(&self, max_bytes: usize) -> Result<Vec<Entry>, ReadError> {
        let mut tail = Vec::new();
        let mut total_bytes = 0;
        let (first, mut last) = (self.first(), self.last());
        while total_bytes <= max_bytes
            && let Some(run) = self.find(last)
        {
            let mut entries = Vec::new();
            // Read the whole run, without a limit of bytes: its newest entries are at its end.
            self.read_run(&run, run.first..=last, usize::MAX, &mut entries)?;
            // The run may begin with entries that are compacted.
            for entry in entries.into_iter().rev().filter(|it| it.index >= first) {
                total_bytes += entry.cost_bytes();
                if total_bytes <= max_bytes {
                    tail.push(entry);
                }
            }
            last = run.first - 1;
        }
        tail.reverse();
        Ok(tail)
    }

    /// One attempt to read the log entries `from..=to` into `entries`. It stops early at the end of the log, or when their
    /// sizes would exceed `max_bytes`. It reads one *run* at a time: a range of consecutive entries of about 64 KiB, which
    /// `find` looks up in the in-memory index. The caller, [`LogReader::read`], tries again if the log was truncated or
    /// compacted meanwhile.
    fn read_once(
        &self,
        from: Index,
        to: Index,
        max_bytes: usize,
        entries: &mut Vec<Entry>,
    ) -> Result<(), ReadError> {
        let mut next = from;
        let mut budget = max_bytes;
        while next <= to
            && let Some(run) = self.find(next)
        {
            let last = run.last.min(to);
            let Some(budget_left) = self.read_run(&run, next..=last, budget, entries)? else {
                // The next entry does not fit into the budget.
                return Ok(());
            };
            budget = budget_left;
            next = last + 1;
        }
        Ok(())
    }

    fn find(&self, index: Index) -> Option<Run> {
        self.shared.catalog().find(index)
    }

    /// Reads one *run*, a byte range of a segment file with consecutive log entries, and appends the `wanted` ones to
    /// `entries`. Padding, batch headers and other records between the entries are skipped. Returns what is left of the
    /// `budget` of bytes, or `None` if it stopped because the next entry would exceed the budget.
    fn read_run(
        &self,
        run: &Run,
        wanted: RangeInclusive<Index>,
        mut budget: usize,
        entries: &mut Vec<Entry>,
    ) -> Result<Option<usize>, ReadError> {
        let file = self.shared.file(run.segment)?;
        let damaged = |offset, flaw: Flaw| ReadError::Damaged {
            path: file.path.to_string(),
            offset,
            what: flaw.to_string(),
        };
        let bytes = file.read(run.start, (run.end - run.start) as usize)?;
        let bytes = Bytes::from(bytes);
        let (mut offset_in_run, mut next_index) = (0, run.first);
        while next_index <= *wanted.end() {
            let offset = run.start + offset_in_run as u64;
            match format::item(&bytes, offset_in_run).map_err(|flaw| damaged(offset, flaw))? {
                // Skip the zeros up to the next aligned offset. The `+ 1` makes this advance by at least one byte.
                Item::Padding => offset_in_run += (format::align(offset + 1) - offset) as usize,
                Item::Batch => offset_in_run += BATCH_HEADER_BYTES,
                Item::Record(Record::Entry(entry), length) => {
                    if entry.index != next_index {
                        return Err(damaged(offset, Flaw::Damaged("another entry is here")));
                    }
                    offset_in_run += length;
                    next_index += 1;
                    if wanted.contains(&entry.index) {
                        let cost = entry.cost_bytes();
                        // The first entry is taken even if it is too large, so that the caller always makes progress.
                        if cost > budget && !entries.is_empty() {
                            return Ok(None);
                        }
                        budget = budget.saturating_sub(cost);
                        entries.push(entry);
                    }
                }
                Item::Record(_, length) => offset_in_run += length,
            }
        }
        Ok(Some(budget))
    }
}
