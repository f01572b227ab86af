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

    /// Queues a write for the thread that writes the log, and wakes that thread. Never waits for the disk.
    ///
    /// # Errors
    /// The queue is full, or the thread is ending or has ended. The error gives the write back to the caller.
    pub fn submit(&self, write: Write) -> Result<(), SubmitError> {
        let bytes = write_len(&write);
        let mut state = self.queue.lock();
        if state.stopped || state.stopping {
            return Err(SubmitError::Stopped(Box::new(write)));
        }
        // An empty queue takes a write of any size. Otherwise a very large write could never be stored.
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

    /// The log's writer thread calls this to get the next group commit. Waits for queued writes, and moves the oldest ones into
    /// `group`, until their size reaches [`MAX_GROUP_BYTES`]. If no write arrives within the time [`IDLE_MARK`], calls `idle`
    /// once and keeps waiting. Returns false if the queue is empty and the thread was asked to stop.
    fn take(&self, group: &mut Vec<Write>, mut idle: impl FnMut()) -> bool {
        let must_wait = |state: &mut Backlog| state.writes.is_empty() && !state.stopping;
        let waited = self
            .changed
            .wait_timeout_while(self.lock(), IDLE_MARK, must_wait);
        let (mut state, timeout) = waited.unwrap_or_else(PoisonError::into_inner);
        if timeout.timed_out() {
            // `idle` writes to the disk, so it must not hold the queue's lock.
            drop(state);
            idle();
            let waited = self.changed.wait_while(self.lock(), must_wait);
            state = waited.unwrap_or_else(PoisonError::into_inner);
        }
        if state.writes.is_empty() {
            // The wait ends without a write only if `stopping` is set.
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

/// The main loop of the thread that writes the log (group commit). Takes the waiting writes from the `queue`, stores them with
/// one sync, and passes the result to `report`. Returns the store when it is asked to stop, or after a failed write.
///
/// When idle, and before a regular stop, it calls `mark`. That appends an empty batch which states that all earlier bytes are
/// durable, so that recovery can tell damage in the last batch from a torn write.
fn run(
    mut store: LogStore,
    queue: &Queue,
    report: &dyn Fn(Result<Persisted, WriteError>),
) -> LogStore {
    // However this thread ends, even by a panic, the queue then refuses new writes.
    let _guard = StopOnDrop(queue);
    let mut group = Vec::new();
    while queue.take(&mut group, || store.mark()) {
        if !store_group(&mut store, queue, &group, report) {
            return store;
        }
        // Empty `group`, and free its share of the queue's limits.
        queue.release(&mut group);
    }
    store.mark();
    store
}

/// Stores a group of writes in the log, and calls `report` with each result. If the disk is too full for the whole group,
/// stores the writes one by one. If even one write does not fit, reports that once, and retries after a pause until there is
/// space. Returns false if the writer thread must end: after any other error, or if it is asked to stop during such a pause.
fn store_group(
    store: &mut LogStore,
    queue: &Queue,
    group: &[Write],
    report: &dyn Fn(Result<Persisted, WriteError>),
) -> bool {
    let mut rest = group;
    let mut writes_per_attempt = group.len();
    let mut full_is_reported = false;
    while !rest.is_empty() {
        let (attempted, later) = rest.split_at(writes_per_attempt.min(rest.len()));
        match store.write(attempted) {
            Ok(persisted) => {
                report(Ok(persisted));
                rest = later;
                full_is_reported = false;
            }
            // The segment may still have room for the first write alone, which may be a vote.
            Err(WriteError::Full(_)) if attempted.len() > 1 => writes_per_attempt = 1,
            Err(full @ WriteError::Full(_)) => {
                if !full_is_reported {
                    report(Err(full));
                    full_is_reported = true;
                }
                // Sleeps before the retry. False if the thread was asked to stop.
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
