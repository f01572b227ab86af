//! Opening a log, and what the core needs to know of it.

use std::sync::Arc;

use raft_core::{Position, Recovered, SnapshotMeta, Write, test_injects_bug};

use super::{LogStore, MIN_SEGMENT_BYTES, Options, WriteError};
use crate::disk::{Disk, DiskError, Doing};
use crate::reader::{ReadError, SharedLog};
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

    /// Opens the log on `disk`, completes the install of a snapshot that a crash has interrupted, and returns the store with all that
    /// the consensus core needs to start. The `witness` is a file outside of this folder that says how far the log once reached. A
    /// log that is shorter is refused, and not changed (rule: older copy put back).
    ///
    /// # Errors
    /// As those of [`LogStore::open`], and [`OpenError::MemoryLost`].
    pub fn open_witnessed(
        disk: Arc<dyn Disk>,
        options: Options,
        witness: Option<&Witness>,
    ) -> Result<(LogStore, Recovered), OpenError> {
        let (mut replay, snapshot) = recover(&*disk, WithLost::Refuse, witness)?;
        // A snapshot that the log does not reach. It was installed, and the process ended before the log was
        // replaced. So nothing of the old log counts.
        let half_installed = snapshot.as_ref().filter(|snapshot| {
            !replay.holds(snapshot.position) && !test_injects_bug!(HalfInstallLeft)
        });
        if let Some(snapshot) = half_installed {
            replay.drop_facts();
            replay.base_log_time_ms = snapshot.log_time_ms;
        }
        // What the entries say about the cluster, such as its configurations. Those begin with the one in the snapshot.
        let (mut facts, dissolved_at) = (replay.facts.clone(), replay.dissolved_at);
        if let Some(snapshot) = &snapshot {
            let (index, first) = (snapshot.configuration_index, snapshot.configuration.clone());
            facts.format = facts.format.max(first.format());
            facts.configurations.begin_with(index, first);
        }
        let base_log_time_ms = replay.base_log_time_ms;
        let mut store = LogStore::assemble(disk, options, replay)?;
        if let Some(snapshot) = half_installed {
            store.reset_behind(snapshot)?;
        }
        // Segments that a snapshot has made needless may be left from a crash.
        store.remove_surplus();
        let (reader, last) = (store.reader(), store.last());
        let tail = reader.tail(options.tail_cache_bytes).map_err(unreadable)?;
        // Log time goes on from the last entry. That is read by itself, because it may be too large for the tail.
        let last_entry = reader.read(last.index, last.index, 0).map_err(unreadable)?;
        let entry_time = last_entry.last().map_or(0, |entry| entry.log_time_ms);
        let snapshot_time = snapshot.as_ref().map_or(0, |snapshot| snapshot.log_time_ms);
        let recovered = Recovered {
            hard_state: store.hard_state.clone(),
            cluster_id: store.cluster_id(),
            base: store.base(),
            snapshot,
            last_log_time_ms: entry_time.max(snapshot_time).max(base_log_time_ms),
            client_entry: facts.client_entry,
            dissolved_at,
            skips: facts.skips.into_iter().collect(),
            terms: store.terms.runs.clone(),
            last,
            configurations: facts.configurations.by_index.into_iter().collect(),
            format: facts.format,
            tail,
        };
        Ok((store, recovered))
    }

    /// Puts the store together from what reading the log has found (`replay`), and starts the thread that prepares new
    /// segment files.
    pub(super) fn assemble(
        disk: Arc<dyn Disk>,
        options: Options,
        replay: Replay,
    ) -> Result<LogStore, OpenError> {
        let bytes = options.segment_bytes.max(MIN_SEGMENT_BYTES);
        let supplier = Supplier::new(disk.clone(), bytes, options.lay_out_ahead);
        let store = LogStore {
            supplier: supplier.doing("start a thread for", &*disk, "log")?,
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
            sequence: 0,
            generation: 0,
            poisoned: None,
            buffer: Vec::new(),
            staged: Vec::new(),
            promises: Promises::default(),
        };
        // From the start, other threads can ask how far the durable log reaches.
        store.publish_promises();
        Ok(store)
    }

    /// Replaces the whole log by the snapshot, durably (rule: installed snapshot). This completes an install that a crash has
    /// interrupted: the snapshot was stored, and the log not yet replaced. An error of the write becomes an error of the opening.
    fn reset_behind(&mut self, snapshot: &Arc<SnapshotMeta>) -> Result<(), OpenError> {
        let install = Write {
            install: Some(snapshot.clone()),
            ..Write::default()
        };
        self.store(&[install]).map_err(|error| match error {
            // The error is shared, and an `io::Error` cannot be cloned, so it is built again.
            WriteError::Full(failure) | WriteError::Poisoned(failure) => {
                OpenError::Disk(DiskError {
                    action: failure.action,
                    path: failure.path.clone(),
                    reason: std::io::Error::new(failure.reason.kind(), failure.reason.to_string()),
                })
            }
            // Cannot happen: only a hard state too large for the head of a segment would be refused.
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
