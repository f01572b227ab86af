//! Opening a log, and what the core needs to know of it.

use std::sync::Arc;

use raft_core::terms::UNKNOWN_TERM;
use raft_core::{Position, Recovered, SnapshotMeta, Write, mutant};

use super::{LogStore, MIN_SEGMENT_BYTES, Options, WriteError};
use crate::damaged_log::RepairError;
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

    /// Like [`LogStore::open`], but refuses a log that is shorter than the node's witness says, and changes
    /// nothing in it (rule: older copy put back). The witness is a file outside of this folder that knows how
    /// far the log once reached.
    ///
    /// # Errors
    /// As those of [`LogStore::open`], and [`OpenError::MemoryLost`].
    pub fn open_witnessed(
        disk: Arc<dyn Disk>,
        options: Options,
        witness: Option<&Witness>,
    ) -> Result<(LogStore, Recovered), OpenError> {
        let (mut replay, snapshot) = recover(&disk, WithLost::Refuse, witness)?;
        // A snapshot that the log does not reach. It was installed, and the process ended before the log was
        // replaced. So nothing of the old log counts.
        let beyond = snapshot
            .as_ref()
            .filter(|snapshot| !replay.holds(snapshot.position) && !mutant!(HalfInstallLeft));
        if let Some(snapshot) = beyond {
            replay.drop_facts();
            replay.base_log_time_ms = snapshot.log_time_ms;
        }
        let (mut facts, dissolved_at) = (replay.facts.clone(), replay.dissolved_at);
        if let Some(SnapshotMeta {
            configuration_index,
            configuration,
            ..
        }) = snapshot.as_deref()
        {
            facts.format = facts.format.max(configuration.format());
            let configurations = &mut facts.configurations;
            configurations.begin_with(*configuration_index, configuration.clone());
        }
        let base_log_time_ms = replay.base_log_time_ms;
        let mut store = LogStore::assemble(disk, options, replay)?;
        if let Some(snapshot) = beyond {
            store.reset_behind(snapshot)?;
        }
        store.remove_surplus();
        let tail = store
            .reader()
            .tail(options.tail_cache_bytes)
            .map_err(unreadable)?;
        let last = store.last();
        // The last entry may be too large for the tail.
        let last_entry = store.reader().read(last.index, last.index, 0);
        let last_entry = last_entry.map_err(unreadable)?;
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

    /// Puts the store together from what was read from the disk, and starts the thread that prepares new
    /// segments.
    fn assemble(
        disk: Arc<dyn Disk>,
        options: Options,
        mut replay: Replay,
    ) -> Result<LogStore, OpenError> {
        let bytes = options.segment_bytes.max(MIN_SEGMENT_BYTES);
        let supplier = Supplier::new(disk.clone(), bytes, options.lay_out_ahead).doing(
            "start a thread for",
            &*disk,
            "log",
        )?;
        let catalog = std::mem::take(&mut replay.catalog);
        let shared = Arc::new(SharedLog::new(
            disk.clone(),
            catalog,
            replay.segments.bytes(),
        ));
        let store = LogStore {
            disk,
            supplier,
            shared,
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
        store.publish_promises();
        Ok(store)
    }

    /// Appends a group that truncates a damaged log before the damage (rule: damaged log).
    pub(crate) fn truncate_damaged(disk: Arc<dyn Disk>, write: Write) -> Result<(), RepairError> {
        let refused = |error: &dyn std::fmt::Display| RepairError::Log(error.to_string());
        let options = Options {
            lay_out_ahead: false,
            ..Options::default()
        };
        let (replay, _) =
            recover(&disk, WithLost::Accept, None).map_err(|error| refused(&error))?;
        let last = replay.terms.end();
        if last.term == UNKNOWN_TERM && last.index > replay.terms.base.index {
            return Err(refused(&"nobody knows how it ends"));
        }
        let mut store =
            LogStore::assemble(disk, options, replay).map_err(|error| refused(&error))?;
        store
            .check(std::slice::from_ref(&write))
            .and_then(|()| store.store(&[write]))
            .map_err(|error| refused(&error))
    }

    /// Replaces the log by the snapshot (rule: installed snapshot). This completes what the process could not do: it
    /// ended after it had stored the snapshot, and before it replaced the log.
    fn reset_behind(&mut self, snapshot: &Arc<SnapshotMeta>) -> Result<(), OpenError> {
        let install = Write {
            install: Some(snapshot.clone()),
            ..Write::default()
        };
        self.store(&[install]).map_err(|error| match error {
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
