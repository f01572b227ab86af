//! Group commit: the log on a thread of its own.
//!
//! All writes that arrive during one sync form the next group. If the disk is idle, a write is stored at once.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use raft_core::{Persisted, Write};

use crate::disk::locked;
use crate::format::write_len;
use crate::store::{LogStore, WriteError};

/// Writes that may wait. The core bounds what it leaves outstanding far below this.
pub const MAX_QUEUED_WRITES: usize = 65_536;

/// Bytes of writes that may wait; a single larger one is taken when nothing else waits.
pub const MAX_QUEUED_BYTES: usize = 256 << 20;

/// A group takes no more writes once it has so many bytes. Larger groups would save few syncs, and delay the
/// first report.
pub const MAX_GROUP_BYTES: usize = 8 << 20;

/// How long a full disk is left alone before the next attempt.
pub const FULL_RETRY: Duration = Duration::from_millis(500);

/// After so long without a write the thread marks the log as durable ([`LogStore::mark`]).
pub const IDLE_MARK: Duration = Duration::from_secs(1);

/// Why a write was not taken. It comes back to the caller.
#[derive(Debug, thiserror::Error)]
pub enum SubmitError {
    /// Too many writes are waiting.
    #[error(
        "the disk is too far behind: {MAX_QUEUED_WRITES} writes or {MAX_QUEUED_BYTES} bytes wait"
    )]
    QueueFull(Box<Write>),
    /// The thread has ended: the report of its last error said why.
    #[error("the log takes no more writes")]
    Stopped(Box<Write>),
}

/// The log, writing on a thread of its own. Dropping it stores what waits and ends the thread.
#[derive(Debug)]
pub struct DiskThread {
    queue: Arc<Queue>,
    handle: Option<JoinHandle<LogStore>>,
}

#[derive(Debug, Default)]
struct Queue {
    state: Mutex<Backlog>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct Backlog {
    writes: VecDeque<Write>,
    /// Writes that wait or are being stored.
    count: usize,
    bytes: usize,
    /// The thread should end when nothing waits any more.
    stopping: bool,
    /// The thread has ended.
    stopped: bool,
}

impl DiskThread {
    /// Starts the thread. `report` is called on it, once for each group:
    ///
    /// * `Ok`: everything up to that sequence is durable;
    /// * [`WriteError::Full`]: once when the disk becomes full. The thread keeps the writes, tries
    ///   again every [`FULL_RETRY`], and the next `Ok` says that it went well;
    /// * any other error: the last report. The log must be opened again.
    ///
    /// # Errors
    /// The system has no thread to give.
    pub fn spawn(
        store: LogStore,
        report: impl Fn(Result<Persisted, WriteError>) + Send + 'static,
    ) -> io::Result<DiskThread> {
        let queue = Arc::new(Queue::default());
        let theirs = queue.clone();
        let handle = std::thread::Builder::new()
            .name("log-disk".to_owned())
            .spawn(move || run(store, &theirs, &report))?;
        Ok(DiskThread {
            queue,
            handle: Some(handle),
        })
    }

    /// Queues a write; never waits for the disk.
    ///
    /// # Errors
    /// [`SubmitError`], with the write.
    pub fn submit(&self, write: Write) -> Result<(), SubmitError> {
        let bytes = write_len(&write);
        let mut state = self.queue.lock();
        if state.stopped || state.stopping {
            return Err(SubmitError::Stopped(Box::new(write)));
        }
        let fits = state.bytes.saturating_add(bytes) <= MAX_QUEUED_BYTES || state.count == 0;
        if !fits || state.count >= MAX_QUEUED_WRITES {
            return Err(SubmitError::QueueFull(Box::new(write)));
        }
        state.bytes += bytes;
        state.count += 1;
        state.writes.push_back(write);
        drop(state);
        self.queue.changed.notify_one();
        Ok(())
    }

    /// Stores what waits, ends the thread, and gives the log back; `None` if the report panicked. On
    /// a full disk it ends without storing what waits.
    pub fn shutdown(mut self) -> Option<LogStore> {
        self.join()
    }

    fn join(&mut self) -> Option<LogStore> {
        self.queue.lock().stopping = true;
        self.queue.changed.notify_one();
        self.handle.take()?.join().ok()
    }
}

impl Drop for DiskThread {
    fn drop(&mut self) {
        self.join();
    }
}

impl Queue {
    fn lock(&self) -> MutexGuard<'_, Backlog> {
        locked(&self.state)
    }

    /// Waits for writes, and moves the oldest ones into `group`, until that has [`MAX_GROUP_BYTES`]. Calls `idle` once if none
    /// arrives for [`IDLE_MARK`]. Returns false if the thread shall end, and no write is left.
    fn take(&self, group: &mut Vec<Write>, mut idle: impl FnMut()) -> bool {
        let waiting = |state: &mut Backlog| state.writes.is_empty() && !state.stopping;
        let waited = self
            .changed
            .wait_timeout_while(self.lock(), IDLE_MARK, waiting);
        let (mut state, timeout) = waited.unwrap_or_else(PoisonError::into_inner);
        if timeout.timed_out() {
            drop(state);
            idle();
            let waited = self.changed.wait_while(self.lock(), waiting);
            state = waited.unwrap_or_else(PoisonError::into_inner);
        }
        if state.writes.is_empty() {
            return false;
        }
        let mut bytes = 0usize;
        while bytes < MAX_GROUP_BYTES
            && let Some(write) = state.writes.pop_front()
        {
            bytes = bytes.saturating_add(write_len(&write));
            group.push(write);
        }
        true
    }

    fn release(&self, group: &mut Vec<Write>) {
        let bytes: usize = group.iter().map(write_len).sum();
        let mut state = self.lock();
        state.bytes = state.bytes.saturating_sub(bytes);
        state.count = state.count.saturating_sub(group.len());
        drop(state);
        group.clear();
    }

    /// Waits for [`FULL_RETRY`]. False: the thread shall end.
    fn pause(&self) -> bool {
        let state = self.lock();
        let waited = self
            .changed
            .wait_timeout_while(state, FULL_RETRY, |state| !state.stopping);
        let (state, _) = waited.unwrap_or_else(PoisonError::into_inner);
        !state.stopping
    }
}

/// Refuses further writes when the thread ends, for whatever reason.
struct StopOnDrop<'a>(&'a Queue);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        state.stopped = true;
        state.writes.clear();
    }
}

/// The work of the thread that writes the log: takes group after group of writes from the queue and stores it, until it shall end
/// or the disk fails. When it is idle, and at the end, it appends a mark which says that all earlier bytes are durable.
fn run(
    mut store: LogStore,
    queue: &Queue,
    report: &dyn Fn(Result<Persisted, WriteError>),
) -> LogStore {
    let _guard = StopOnDrop(queue);
    let mut group = Vec::new();
    while queue.take(&mut group, || store.mark()) {
        if !store_group(&mut store, queue, &group, report) {
            return store;
        }
        queue.release(&mut group);
    }
    store.mark();
    store
}

/// Stores a group of writes, and reports when it is durable. If the disk is almost full, does this write by write. If
/// there is no room at all, reports that once, and tries again and again. Returns false if the thread must end: a write
/// has failed for another reason, or the log is being closed.
fn store_group(
    store: &mut LogStore,
    queue: &Queue,
    group: &[Write],
    report: &dyn Fn(Result<Persisted, WriteError>),
) -> bool {
    let mut rest = group;
    let mut at_once = group.len();
    let mut is_reported = false;
    while !rest.is_empty() {
        let (now, later) = rest.split_at(at_once.min(rest.len()));
        match store.write(now) {
            Ok(persisted) => {
                report(Ok(persisted));
                rest = later;
                is_reported = false;
            }
            // The segment may still have room for the first write alone, which may be a vote.
            Err(WriteError::Full(_)) if now.len() > 1 => at_once = 1,
            Err(full @ WriteError::Full(_)) => {
                if !is_reported {
                    report(Err(full));
                    is_reported = true;
                }
                if !queue.pause() {
                    return false;
                }
            }
            Err(error) => {
                report(Err(error));
                return false;
            }
        }
    }
    true
}
