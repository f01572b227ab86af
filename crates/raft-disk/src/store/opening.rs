//! Opening a log, and what the core needs to know of it.

use std::sync::Arc;

use raft_core::{Position, Recovered, SnapshotMeta, Write, test_injects_bug};

use super::{LogStore, MIN_SEGMENT_BYTES, Options, WriteError};
use crate::disk::{Disk, DiskError, Doing};
use crate::reader::{LogReader, ReadError, SharedLog};
use crate::recover::{OpenError, WithLost, recover};
use crate::replay::Replay;
use crate::segment::Supplier;
use crate::witness::{Promises, Witness};

impl LogStore {
    /// Opens the log on `disk`, or begins one. Reads all of it, and the heads of the snapshots beside
    /// it, which it finds itself.
    ///
    /// A half-written group at the end is dropped and overwritten. All other bytes must be intact, or not be
    /// needed any more; if entries are missing, the error says which ([`crate::DamagedLog`]). If the log does not
    /// have the last entry of the newest snapshot, a crash came after the snapshot was stored and before the
    /// log was reset. Then the log is reset now, durably.
    ///
    /// # Errors
    /// [`OpenError`]; the log is then as it was.
    pub fn open(disk: Arc<dyn Disk>, options: Options) -> Result<(LogStore, Recovered), OpenError> {
        LogStore::open_witnessed(disk, options, None)
    }

    /// Opens the Raft log on `disk`, and returns the store together with the state that the Raft core needs to start. The
    /// `witness` is a file outside of this folder that records how far the log once reached. A shorter log is refused, and not
    /// changed (rule: older copy put back).
    ///
    /// # Errors
    /// [`OpenError`]: for example, the log is damaged, lacks a segment or its snapshot, or is shorter than the witness says.
    pub fn open_witnessed(
        disk: Arc<dyn Disk>,
        options: Options,
        witness: Option<&Witness>,
    ) -> Result<(LogStore, Recovered), OpenError> {
        // Read all segment files. Damaged entries in the middle are an error.
        let (mut replay, snapshot) = recover(&*disk, WithLost::Refuse, witness)?;
        // If the log lacks the newest snapshot's last entry, a crash has interrupted an install: the snapshot was stored, and
        // the log not yet replaced. Then the old entries do not count, and the install is completed below. The same happens
        // after a restore from a backup, which stores only a snapshot.
        let half_installed = snapshot.as_ref().filter(|it| !replay.holds(it.position));
        // Only in tests: an injected bug leaves the install unfinished.
        let half_installed = half_installed.filter(|_| !test_injects_bug!(HalfInstallLeft));
        if let Some(snapshot) = half_installed {
            // Forget what was collected from the old entries (`facts`), such as the configurations.
            replay.drop_facts();
            replay.base_log_time_ms = snapshot.log_time_ms;
        }
        // Add the snapshot's configuration as the first one. `format` is the lowest format version that a program must
        // understand to read these files.
        let (mut facts, dissolved_at) = (replay.facts.clone(), replay.dissolved_at);
        if let Some(snapshot) = &snapshot {
            let (index, first) = (snapshot.configuration_index, snapshot.configuration.clone());
            facts.format = facts.format.max(first.format());
            facts.configurations.begin_with(index, first);
        }
        let base_log_time_ms = replay.base_log_time_ms;
        let mut store = LogStore::assemble(disk, options, replay)?;
        if let Some(snapshot) = half_installed {
            store.complete_install(snapshot)?;
        }
        // A crash may have left segment files from before the install of a snapshot.
        store.remove_surplus();
        let (reader, last) = (store.reader(), store.last());
        // The newest entries, for the core's cache.
        let tail = reader.tail(options.tail_cache_bytes).map_err(unreadable)?;
        let entry_time = log_time_of(&reader, last)?;
        let snapshot_time = snapshot.as_ref().map_or(0, |snapshot| snapshot.log_time_ms);
        let recovered = Recovered {
            hard_state: store.hard_state.clone(),
            cluster_id: store.cluster_id(),
            base: store.base(),
            snapshot,
            // The log's clock must continue from its latest timestamp.
            last_log_time_ms: entry_time.max(snapshot_time).max(base_log_time_ms),
            // The index of the first entry with a client's content, and that of an entry that has ended the cluster.
            client_entry: facts.client_entry,
            dissolved_at,
            // Operators' requests not to apply an entry.
            skips: facts.skips.into_iter().collect(),
            terms: store.terms.runs.clone(),
            last,
            configurations: facts.configurations.by_index.into_iter().collect(),
            format: facts.format,
            tail,
        };
        Ok((store, recovered))
    }

    /// Builds the log store from `replay`, the result of reading the segment files at startup. The `Supplier` provides
    /// preallocated files for new segments, from a background thread if `lay_out_ahead` is set.
    pub(super) fn assemble(
        disk: Arc<dyn Disk>,
        options: Options,
        replay: Replay,
    ) -> Result<LogStore, OpenError> {
        let bytes = options.segment_bytes.max(MIN_SEGMENT_BYTES);
        let supplier = Supplier::new(disk.clone(), bytes, options.lay_out_ahead);
        let store = LogStore {
            supplier: supplier.doing("start a thread for", &*disk, "log")?,
            // Shared with readers: the index of where each entry lies (`catalog`), and the size of the log.
            shared: Arc::new(SharedLog::new(
                disk,
                replay.catalog,
                replay.segments.bytes(),
            )),
            segments: replay.segments,
            current: replay.current,
            terms: replay.terms,
            hard_state: replay.hard_state,
            cluster_id: replay.facts.cluster_id,
            // The two counters of the last stored write. They start again at each opening.
            sequence: 0,
            generation: 0,
            // Set after an I/O error; the log then takes no more writes.
            poisoned: None,
            // Scratch space for the batch that is being written.
            buffer: Vec::new(),
            staged: Vec::new(),
            promises: Promises::default(),
        };
        // Fill `promises` with the durable term and last entry. They are copied from there into the witness file, by which a
        // later start notices a log that has lost its end.
        store.publish_for_witness();
        Ok(store)
    }

    /// Called while the log is opened, if a crash has interrupted the install of a snapshot: the snapshot was stored, but the
    /// log was not yet replaced. Replaces the log by an empty one that begins after `snapshot`, durably
    /// (rule: installed snapshot). The rest of the function converts a `WriteError` into an `OpenError`.
    fn complete_install(&mut self, snapshot: &Arc<SnapshotMeta>) -> Result<(), OpenError> {
        let install = Write {
            install: Some(snapshot.clone()),
            ..Write::default()
        };
        self.store(&[install]).map_err(|error| match error {
            // A full disk or another I/O error. It is in an `Arc`, and an `io::Error` cannot be cloned, so it is built again.
            WriteError::Full(failure) | WriteError::Poisoned(failure) => {
                OpenError::Disk(DiskError {
                    action: failure.action,
                    path: failure.path.clone(),
                    reason: std::io::Error::new(failure.reason.kind(), failure.reason.to_string()),
                })
            }
            // Not expected: it needs a hard state too large for a segment's header. `OpenError` has no variant for this, so the
            // explanation goes into `path`.
            WriteError::Invalid(what) => OpenError::Disk(DiskError {
                action: "reset",
                path: what,
                reason: std::io::ErrorKind::InvalidData.into(),
            }),
        })
    }
}

fn unreadable(error: ReadError) -> OpenError {
    match error {
        ReadError::Disk(failure) => OpenError::Disk(failure),
        ReadError::Damaged { path, offset, what } => OpenError::Damaged {
            path,
            offset,
            what,
            intact: Position::ZERO,
            damaged_log: None,
        },
    }
}

/// The timestamp of the log's `last` entry; 0 if the log is empty. The entry is read separately, because it may be too large for
/// the cache of the newest entries.
fn log_time_of(reader: &LogReader, last: Position) -> Result<u64, OpenError> {
    // A limit of 0 bytes still returns one entry.
    let entries = reader.read(last.index, last.index, 0).map_err(unreadable)?;
    Ok(entries.last().map_or(0, |entry| entry.log_time_ms))
}
