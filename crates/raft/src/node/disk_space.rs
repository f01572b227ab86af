//! Whether the log may grow.
//!
//! A leader refuses entries of clients when the log has reached `MaxLogBytes`, or when only the reserve is left on the
//! file system. Elections and its own configuration entries may use the reserve.
//!
//! A follower cannot refuse the leader's entries. While there is no room, it stops reading the AppendEntries streams,
//! and checks once a second whether there is room again. It still votes and answers heartbeats. The entries wait at the
//! leader, which gives the vote of this node to a spare, if it has one (rule: dead voter).
//! If the disk becomes full in spite of this, the disk's thread keeps its writes and tries again.

use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;

use config::Config;
use raft_disk::{Disk as _, RealDisk};
use raft_node::commits::LogRoom;

use crate::limits::{DISK_RESERVE_BYTES, ROOM_INTERVAL, ROOM_MEASURED};
use crate::locked;
use crate::shared::{DaemonState, ROOM_ALARM};

/// The log is deleted in whole segments, so `MaxLogBytes` must have room for at least so many.
const MIN_SEGMENTS: u64 = 8;

/// The disk is assumed to have at least so much room for the log. Otherwise a nearly full disk would cause constant snapshots.
const MIN_LOG_ROOM_ON_DISK: u64 = 256 << 20;

/// The size of new segments of the log.
pub fn segment_bytes(config: &Config) -> u64 {
    config
        .segment_bytes
        .min(config.max_log_bytes / MIN_SEGMENTS)
}

pub struct DiskSpace {
    directory: PathBuf,
    max_log_bytes: u64,
    segment_bytes: u64,
    /// Bytes that the log takes, kept up to date by the log.
    usage: Arc<AtomicU64>,
    measured: Mutex<Measured>,
}

#[derive(Default)]
struct Measured {
    at: Option<Instant>,
    /// Free bytes above the reserve, when they were last measured.
    free: u64,
    total: u64,
    /// Bytes admitted since then.
    admitted: u64,
}

/// Clears [`ROOM_ALARM`] when the wait for room ends. It also ends when the leader's stream is closed.
struct WaitsForRoom<'a>(&'a DaemonState);

impl Drop for WaitsForRoom<'_> {
    fn drop(&mut self) {
        self.0.alarm(ROOM_ALARM, None);
    }
}

impl DiskSpace {
    /// Watches the log in `directory`. `usage` is the number of bytes that the log takes, which the log
    /// itself keeps up to date.
    pub fn new(
        directory: PathBuf,
        max_log_bytes: u64,
        segment_bytes: u64,
        usage: Arc<AtomicU64>,
    ) -> DiskSpace {
        DiskSpace {
            directory,
            max_log_bytes,
            segment_bytes,
            usage,
            measured: Mutex::default(),
        }
    }

    /// Bytes that the log takes on the disk.
    pub fn log_bytes(&self) -> u64 {
        self.usage.load(Ordering::Relaxed)
    }

    /// Admits so many bytes to the log, or says why not.
    pub fn admit(&self, bytes: u64) -> Result<(), String> {
        let log = self.log_bytes();
        if self.is_at_limit(bytes) {
            return Err(format!(
                "the log has {log} bytes, and MaxLogBytes is {}: it shrinks with the next snapshot, \
                 if the state machine supports them; otherwise raise it",
                self.max_log_bytes
            ));
        }
        self.admit_to_disk(bytes)
    }

    /// Checks that `bytes` more fit on the disk, and counts them as used. This leaves a reserve free for votes and configuration
    /// changes. The error is a message for the operator.
    ///
    /// The file system is not asked on every call. `measured.free` is the space above the reserve at the last measurement, and
    /// `measured.admitted` is the sum of the bytes that were allowed since.
    pub fn admit_to_disk(&self, bytes: u64) -> Result<(), String> {
        let mut measured = self.fresh_measurement(bytes);
        if measured.admitted.saturating_add(bytes) > measured.free {
            return Err(format!(
                "the disk of {} is full but for the reserve of {} bytes: free some space",
                self.directory.display(),
                reserve(measured.total)
            ));
        }
        measured.admitted += bytes;
        Ok(())
    }

    /// Checks that so many bytes fit on the disk now, without reserving them.
    pub fn check_disk(&self, bytes: u64) -> Result<(), String> {
        let free = self.free_bytes();
        if bytes <= free {
            return Ok(());
        }
        Err(format!(
            "{bytes} bytes do not fit on the disk of {}, which has {free} above its reserve: free some space",
            self.directory.display()
        ))
    }

    /// Whether the log may grow by an entry of so many bytes.
    pub fn may_grow(&self, bytes: u64) -> bool {
        !self.is_at_limit(bytes) && self.check_disk(bytes).is_ok()
    }

    /// Whether an entry of so many bytes would pass `MaxLogBytes`.
    fn is_at_limit(&self, bytes: u64) -> bool {
        self.log_bytes().saturating_add(bytes) > self.max_log_bytes
    }

    /// How large the log may become, if another snapshot of `snapshot_bytes` must fit beside it. The log is full if it cannot take an
    /// entry of `entry_bytes`, which counts with at most an eighth of the limit.
    pub fn log_room(&self, snapshot_bytes: u64, entry_bytes: u64) -> LogRoom {
        // The first and the last segment are only partly used.
        let by_limit = self.max_log_bytes.saturating_sub(2 * self.segment_bytes);
        let by_disk = self
            .log_bytes()
            .saturating_add(self.free_bytes())
            .saturating_sub(snapshot_bytes);
        LogRoom {
            bytes: by_limit.min(by_disk.max(MIN_LOG_ROOM_ON_DISK)),
            // `MaxEntryBytes` may be above the limit of the log, and an empty log must not count as full.
            is_full: self.is_at_limit(entry_bytes.min(self.max_log_bytes / MIN_SEGMENTS)),
        }
    }

    /// The free bytes above the reserve.
    fn free_bytes(&self) -> u64 {
        let measured = self.fresh_measurement(0);
        measured.free.saturating_sub(measured.admitted)
    }

    /// Locks the measurement of the disk. Measures again first if it is too old to decide about `bytes` more.
    fn fresh_measurement(&self, bytes: u64) -> MutexGuard<'_, Measured> {
        let mut measured = locked(&self.measured);
        // `ROOM_MEASURED` is how long a measurement stays valid.
        let is_stale = measured.at.is_none_or(|at| at.elapsed() > ROOM_MEASURED);
        // Also measure again once an eighth of the free space is used up, because the state machine's file may grow on the same disk
        // by several bytes for each byte of the log.
        if is_stale || measured.admitted.saturating_add(bytes) > measured.free / 8 {
            self.measure(&mut measured);
        }
        measured
    }

    fn measure(&self, measured: &mut Measured) {
        measured.at = Some(Instant::now());
        measured.admitted = 0;
        match RealDisk::read_only(&self.directory).room() {
            Some((free, total)) => {
                measured.total = total;
                measured.free = free.saturating_sub(reserve(total));
            }
            // If the free space cannot be measured, the disk decides.
            None => measured.free = self.segment_bytes,
        }
    }

    /// Waits until so many bytes fit on the disk.
    pub async fn wait(&self, bytes: u64, shared: &DaemonState) {
        let Err(sentence) = self.admit_to_disk(bytes) else {
            return;
        };
        let sentence = format!("{sentence}. Until then this node takes no entries from its leader");
        let _waiting = WaitsForRoom(shared);
        while self.admit_to_disk(bytes).is_err() {
            // Raise the alarm in each round, because another stream clears it when its own wait ends.
            shared.alarm(ROOM_ALARM, Some(sentence.clone()));
            tokio::time::sleep(ROOM_INTERVAL).await;
        }
    }
}

fn reserve(total: u64) -> u64 {
    DISK_RESERVE_BYTES.min(total / 16)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_log_stops_at_its_limit_with_a_sentence() {
        let directory = tempfile::tempdir().unwrap();
        let usage = Arc::new(AtomicU64::new(900));
        let space = DiskSpace::new(directory.path().to_owned(), 1000, 64, usage.clone());
        space.admit(100).unwrap();
        assert!(space.may_grow(100) && !space.may_grow(101));
        assert!(
            space
                .admit(101)
                .unwrap_err()
                .contains("MaxLogBytes is 1000")
        );
        usage.store(1000, Ordering::Relaxed);
        assert!(space.admit(1).is_err());
    }

    #[test]
    fn more_than_the_disk_has_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        let space = DiskSpace::new(directory.path().to_owned(), u64::MAX, 64, Arc::default());
        space.admit(1).unwrap();
        assert!(
            space
                .admit(u64::MAX / 2)
                .unwrap_err()
                .contains("full but for the reserve")
        );
    }

    #[tokio::test]
    async fn the_alarm_ends_when_nobody_waits_any_more() {
        let (directory, shared) = (
            tempfile::tempdir().unwrap(),
            crate::shared::tests::new_node(),
        );
        let space = DiskSpace::new(directory.path().to_owned(), u64::MAX, 64, Arc::default());
        let mut waiting = Box::pin(space.wait(u64::MAX / 2, &shared));
        assert_eq!(futures_util::FutureExt::now_or_never(&mut waiting), None);
        assert!(shared.check_room_for(0).is_ok() && shared.check_room_for(1).is_err());
        drop(waiting);
        assert_eq!(shared.check_room_for(1), Ok(()));
    }

    #[test]
    fn a_small_log_is_not_always_full() {
        let directory = tempfile::tempdir().unwrap();
        let is_full = |used| {
            let usage = Arc::new(AtomicU64::new(used));
            let space = DiskSpace::new(directory.path().to_owned(), 800, 100, usage);
            space.log_room(0, 4000).is_full
        };
        assert_eq!([0, 700, 701].map(is_full), [false, false, true]);
    }
}
