//! Watches over gRPC. Each watch is a task that reads the history by itself, so a watch never delays the commands.
//!
//! A watch that has read everything waits. One task looks at each new change for all that wait, and wakes those whose filter wants it.
//! So hundreds of watches cost little while other things change.

use std::mem::{replace, take};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use bytes::Bytes;
use futures_util::stream::{BoxStream, StreamExt as _};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tracing::debug;
use wire::state_machine as proto;
use wire::task::spawn_blocking;

use crate::Filter;
use crate::history::{Change, Compacted, Piece};
use crate::limits::{MAX_WATCHES, WATCH_PIECE, WATCH_WAITING_BYTES, WATCH_WAITING_REPLIES};
use crate::panics::{catch_panic, locked};
use crate::refusal::Refusal;
use crate::service::Service;

/// When the task that looks for all watches has found so many pieces in a row with more behind them, a filter is slow. Then each
/// watch reads by itself, so that this only delays its own watch.
const MAX_ROUNDS_BEHIND: u32 = 4;

/// A reply that waits for its reader, with the part of [`WATCH_WAITING_BYTES`] that it uses.
type Waiting = (
    Result<proto::WatchReply, Status>,
    Option<OwnedSemaphorePermit>,
);

/// The replies of one watch. Dropping them ends the watch.
pub(crate) type Replies = BoxStream<'static, Result<proto::WatchReply, Status>>;

/// The watches that wait for a change.
#[derive(Default)]
pub(crate) struct Waiters {
    /// The task that looks for them runs.
    is_scanning: bool,
    /// That task has looked at all changes up to this index.
    scanned_up_to: u64,
    waiters: Vec<Waiter>,
}

struct Waiter {
    filter: Arc<Filter>,
    /// The watch has read the changes up to this index, or its filter does not want them.
    checked_up_to: Arc<AtomicU64>,
    /// The index of the last reply to its reader, when the watch began to wait.
    reported_up_to: u64,
    /// The watch goes on when this is dropped.
    wake: oneshot::Sender<()>,
}

/// The result of one look at the next changes.
#[derive(Default)]
struct Scan {
    /// Some watch wanted none of them, and goes on waiting at a later index.
    has_advanced_a_watch: bool,
    /// There may be more changes behind them.
    has_more: bool,
}

/// One watch, and what it has sent.
struct Watcher {
    service: Service,
    epoch: u64,
    filter: Arc<Filter>,
    /// The history's `restores` at the last read, to notice that a snapshot replaced the state.
    restores: u64,
    /// The next index to read from the history.
    next_index: u64,
    /// The index of the last reply. The reader has received all events up to it.
    reported_up_to: u64,
    /// When the next progress reply (a *mark*) is due: a reply without events, which only tells the reader how far the watch has come.
    progress_reply_due: Instant,
    sender: mpsc::Sender<Waiting>,
    queue_bytes: Arc<Semaphore>,
}

impl Service {
    /// Opens a *watch*, a subscription to the state machine's events: starts a task that streams the events which match the call's
    /// query, from the log index `from_index` on (0: from now on). The events come from a bounded history in memory. Refuses if that
    /// history does not reach back far enough, if too many watches are open, or if `epoch` is not the number of the Raft daemon's
    /// latest connection.
    pub(crate) async fn watch_from(&self, call: proto::WatchRequest) -> Result<Replies, Status> {
        self.check_not_failed()?;
        let epoch = call.epoch;
        self.check_epoch(epoch)?;
        let permit = self.shared.watchers.clone().try_acquire_owned();
        let permit = permit.map_err(|_| Refusal::TooManyWatches(MAX_WATCHES))?;
        let filter = self.filter(call.query).await?;

        // Starts the shared task that wakes idle watches, unless it runs already.
        self.start_scanning();
        let (from, restores) = {
            let history = self.shared.history();
            let from = match call.from_index {
                0 => history.applied().saturating_add(1),
                from => from,
            };
            // Reads nothing, and only checks that the history still has all changes from there on.
            let check = history.read(from, 0);
            check.map_err(|Compacted(first)| Refusal::Compacted { from, first })?;
            // The number of snapshots installed so far. If it changes later, a snapshot has replaced the state.
            (from, history.restores())
        };
        // One extra slot for the final error.
        let (sender, receiver) = mpsc::channel(WATCH_WAITING_REPLIES + 1);
        let watcher = Watcher {
            service: self.clone(),
            epoch,
            filter: Arc::new(filter),
            restores,
            next_index: from,
            reported_up_to: from.saturating_sub(1),
            progress_reply_due: Instant::now() + self.shared.limits.watch_mark_interval,
            sender,
            queue_bytes: Arc::new(Semaphore::new(WATCH_WAITING_BYTES)),
        };
        watcher.start(permit)?;
        // Each queued reply holds permits of `queue_bytes` for its bytes. Dropping them here frees that share of the queue.
        let replies = ReceiverStream::new(receiver);
        Ok(replies.map(|(reply, _byte_permits)| reply).boxed())
    }

    /// Starts the task that looks for the watches that wait, if it does not run yet.
    fn start_scanning(&self) {
        if !replace(&mut locked(&self.shared.waiters).is_scanning, true) {
            wire::task::spawn(self.clone().scan_for_waiters());
        }
    }

    /// The background task that checks new events for all idle *watches* (subscriptions to events), so that a commit need not wake
    /// each of them. `scan_changes` wakes the watches whose filter matches an event. Runs until shutdown.
    ///
    /// A watch that matches nothing is woken after `watch_mark_interval`, to tell its client which log index it has reached.
    async fn scan_for_waiters(self) {
        let mut progress = self.shared.progress.subscribe();
        let (mut progress_replies_due, mut rounds_behind) = (None, 0);
        loop {
            let Scan {
                has_advanced_a_watch,
                has_more,
            } = self.scan_changes();
            if has_advanced_a_watch && progress_replies_due.is_none() {
                progress_replies_due =
                    Some(Instant::now() + self.shared.limits.watch_mark_interval);
            }
            rounds_behind = if has_more { rounds_behind + 1 } else { 0 };
            if rounds_behind >= MAX_ROUNDS_BEHIND {
                // This task cannot keep up, probably because of a slow filter. Let each watch read by itself, so that a filter delays
                // only its own watch.
                self.wake_all();
                rounds_behind = 0;
            }
            if rounds_behind > 0 {
                tokio::task::yield_now().await;
                continue;
            }
            tokio::select! {
                // A batch was applied. This cannot fail, because its sender lives as long as the service.
                _ = progress.changed() => {}
                _ = self.stopping() => return,
                () = sleep_until(progress_replies_due.unwrap_or_else(Instant::now)), if progress_replies_due.is_some() => {
                    progress_replies_due = None;
                    // Wake, by removing them, the watches that have come further than their clients know.
                    let has_nothing_to_report = |waiter: &Waiter| waiter.checked_up_to.load(Relaxed) <= waiter.reported_up_to;
                    locked(&self.shared.waiters).waiters.retain(has_nothing_to_report);
                }
            }
        }
    }

    /// Lets each watch read the history by itself until it has caught up.
    fn wake_all(&self) {
        let mut waiters = locked(&self.shared.waiters);
        waiters.waiters.clear();
        waiters.scanned_up_to = self.shared.history().applied();
    }

    /// Checks the next changes in the history for all idle *watches* (subscriptions to events). A change is the events of one log
    /// entry. A watch whose filter matches an event is removed from the list of waiters, which wakes it. Each other watch stays, and
    /// its `checked_up_to` advances past these changes.
    fn scan_changes(&self) -> Scan {
        let (piece, mut waiting) = {
            let mut waiters = locked(&self.shared.waiters);
            let read = self
                .shared
                .history()
                .read(waiters.scanned_up_to + 1, WATCH_PIECE);
            let Ok(piece) = read else {
                drop(waiters);
                // The history has dropped these changes, or a snapshot has replaced the state. Each watch finds out what that means for it.
                self.wake_all();
                return Scan::default();
            };
            // Set under the lock: from now on, only a watch that has read these changes itself can join the list.
            waiters.scanned_up_to = piece.up_to;
            (piece, take(&mut waiters.waiters))
        };
        let mut has_advanced_a_watch = false;
        // A filter may be slow, so the list is not locked meanwhile.
        waiting.retain(|waiter| {
            let checked_up_to = waiter.checked_up_to.load(Relaxed);
            let new = piece
                .changes
                .iter()
                .filter(|change| change.index > checked_up_to);
            let mut events = new.flat_map(|change| &change.events);
            // If the filter panics, wake the watch: it runs the filter again, and reports the panic.
            let has_match = catch_panic(|| events.any(&*waiter.filter)).unwrap_or(true);
            if !has_match && piece.up_to > checked_up_to {
                waiter.checked_up_to.store(piece.up_to, Relaxed);
                has_advanced_a_watch = true;
            }
            // A closed channel means that the watch is no longer waiting.
            !has_match && !waiter.wake.is_closed()
        });
        locked(&self.shared.waiters).waiters.append(&mut waiting);
        let has_more = piece.changes.len() == WATCH_PIECE;
        Scan {
            has_advanced_a_watch,
            has_more,
        }
    }

    /// Gets the author's filter for a query. It runs on a thread that may block, because a machine in memory may be
    /// locked by a batch.
    async fn filter(&self, query: Bytes) -> Result<Filter, Refusal> {
        let machine = self.shared.machine.clone();
        let asked = spawn_blocking(move || catch_panic(|| machine.watch(&query))).await;
        let asked = asked.unwrap_or_else(|error| Err(error.to_string()));
        match asked.map_err(Refusal::QueryPanicked)? {
            None => Err(Refusal::NoWatches),
            Some(Err(sentence)) => Err(Refusal::BadWatch(sentence)),
            Some(Ok(filter)) => Ok(filter),
        }
    }
}

impl Watcher {
    /// Starts a *watch*, a subscription to the state machine's events. Queues a first reply without events, which tells the client
    /// after which log index the watch begins. Then spawns the task that sends the events, and finally the error that says why the
    /// watch has ended. `permit` counts this watch against the limit of open watches until then.
    fn start(mut self, permit: OwnedSemaphorePermit) -> Result<(), Refusal> {
        // Reserved at once, so that the final error can be sent even if the queue is full.
        let slot_for_error = self.sender.clone().try_reserve_owned();
        let slot_for_error = slot_for_error.map_err(|_| Refusal::HungUp)?;
        let first = proto::WatchReply {
            index: self.reported_up_to,
            events: Vec::new(),
            // A random id of this process, sent only in the first reply.
            nonce: self.service.nonce(),
        };
        // The channel is new, so it has room. `None`: this reply holds no share of the queue's byte limit.
        let _ = self.sender.try_send((Ok(first), None));
        wire::task::spawn(async move {
            let _permit = permit;
            let refusal = self.run().await;
            debug!("[STATEMACHINE] [WATCH-X] {refusal}");
            slot_for_error.send((Err(refusal.into()), None));
        });
        Ok(())
    }

    /// The task of one *watch*, a subscription to the state machine's events: reads the history of changes piece by piece, and sends
    /// the matching events to the client. A watch ends only with an error. The returned error has the log index from which the client
    /// can resume.
    async fn run(&mut self) -> Refusal {
        let why = loop {
            let piece = match self.read_piece() {
                Ok(piece) => piece,
                // The history has dropped the next changes, or a snapshot has replaced the state. This error has the index already.
                Err(refusal) => return refusal,
            };
            if let Err(refusal) = self.send_and_wait(piece).await {
                break refusal;
            }
            // Let other tasks run, in case many events did not match.
            tokio::task::yield_now().await;
        };
        match why {
            // The client did not read in time. This error has the index too. The others get it here.
            slow @ Refusal::SlowWatcher { .. } => slow,
            why => Refusal::WatchEnded {
                resume: self.reported_up_to.saturating_add(1),
                why: why.to_string(),
            },
        }
    }

    /// Reads the next changes from the history. Fails if it has them no more: a snapshot has replaced the state since the
    /// last read, or this watch was too slow.
    fn read_piece(&mut self) -> Result<Piece, Refusal> {
        let history = self.service.shared.history();
        let was_restored = replace(&mut self.restores, history.restores()) != self.restores;
        let resume = self.next_index;
        history.read(resume, WATCH_PIECE).map_err(|Compacted(first)| {
            if !was_restored {
                let kept_from = Some(first);
                return Refusal::SlowWatcher { resume, kept_from };
            }
            let why = format!(
                "the state was replaced by a snapshot, and what changed before index {first} is not known here"
            );
            Refusal::WatchEnded { resume, why }
        })
    }

    /// One round of a *watch*, a subscription to events: sends the events in `piece` that match its filter to the client, and then
    /// waits until there may be more. If nothing matches for a while, it sends a reply without events that only reports the index
    /// reached, so that the client can resume from there.
    async fn send_and_wait(&mut self, piece: Piece) -> Result<(), Refusal> {
        for change in piece.changes {
            let events = self.wanted(&change)?;
            if !events.is_empty() {
                self.send(change.index, events).await?;
            }
            self.next_index = change.index.saturating_add(1);
        }
        // `piece` covers the log up to `up_to`, including entries without events.
        self.next_index = self.next_index.max(piece.up_to.saturating_add(1));
        let has_unreported_progress = self.reported_up_to.saturating_add(1) < self.next_index;
        // While this watch waits, a shared task checks new changes for it, and notes in `checked_up_to` up to which index nothing has
        // matched.
        let (checked_up_to, woken) = self.join_waiters();
        let must_report_progress = tokio::select! {
            biased;
            // The Raft daemon has opened a newer connection, or this process shuts down.
            refusal = self.service.epoch_ends(self.epoch) => return Err(refusal),
            () = self.sender.closed() => return Err(Refusal::HungUp),
            _ = woken => false,
            () = sleep_until(self.progress_reply_due), if has_unreported_progress => true,
        };
        self.next_index = self
            .next_index
            .max(checked_up_to.load(Relaxed).saturating_add(1));
        if must_report_progress {
            let last_read = self.next_index.saturating_sub(1);
            self.send(last_read, Vec::new()).await?;
        }
        Ok(())
    }

    /// Adds this *watch* (a subscription to events), which has read all changes before `self.next_index`, to the list of idle watches.
    /// A shared scanner task checks new changes for all of them. Returns the index up to which nothing has matched, which the scanner
    /// advances, and `woken`, which resolves when `wake` is dropped: then the watch must read on.
    fn join_waiters(&self) -> (Arc<AtomicU64>, oneshot::Receiver<()>) {
        let checked_up_to = Arc::new(AtomicU64::new(self.next_index.saturating_sub(1)));
        let (wake, woken) = oneshot::channel();
        let mut waiters = locked(&self.service.shared.waiters);
        // If the scanner is ahead of this watch, it would not check the changes in between. Then `wake` is dropped here, and the watch
        // reads them itself at once.
        if waiters.scanned_up_to < self.next_index {
            // Watches that have stopped waiting leave their entries in the list. Remove those when the list gets long.
            if waiters.waiters.len() >= 2 * MAX_WATCHES {
                waiters.waiters.retain(|waiter| !waiter.wake.is_closed());
            }
            waiters.waiters.push(Waiter {
                filter: self.filter.clone(),
                checked_up_to: checked_up_to.clone(),
                // The scanner wakes the watch now and then to report its progress beyond this index.
                reported_up_to: self.reported_up_to,
                wake,
            });
        }
        (checked_up_to, woken)
    }

    /// The data of those events that the filter wants.
    fn wanted(&self, change: &Change) -> Result<Vec<Bytes>, Refusal> {
        let wanted = change.events.iter().filter(|event| (self.filter)(event));
        let data = wanted.map(|event| event.data.clone());
        catch_panic(|| data.collect()).map_err(Refusal::QueryPanicked)
    }

    /// Queues one reply for the client of this *watch* (a subscription to events): the events of the log entry `index`. Waits until
    /// the queue has a free slot, and the semaphore `queue_bytes` has permits for the bytes. Fails if the client is too slow or gone,
    /// if the Raft daemon has opened a newer connection (`epoch_ends`), or at shutdown.
    async fn send(&mut self, index: u64, events: Vec<Bytes>) -> Result<(), Refusal> {
        let bytes = events.iter().map(Bytes::len).sum::<usize>();
        let reply = proto::WatchReply {
            index,
            events,
            // Only the first reply of a watch has this id of the process.
            nonce: 0,
        };
        // A reply that is larger than the byte limit takes all permits; otherwise it could never be sent.
        let share = u32::try_from(bytes.min(WATCH_WAITING_BYTES)).unwrap_or(u32::MAX);
        let sent = async {
            let permits = self
                .queue_bytes
                .clone()
                .acquire_many_owned(share)
                .await
                .ok();
            self.sender.send((Ok(reply), permits)).await
        };
        let limits = &self.service.shared.limits;
        tokio::select! {
            biased;
            refusal = self.service.epoch_ends(self.epoch) => return Err(refusal),
            () = self.sender.closed() => return Err(Refusal::HungUp),
            sent = timeout(limits.watch_wait, sent) => match sent {
                Ok(sent) => sent.map_err(|_| Refusal::HungUp)?,
                Err(_) => {
                    // Tell the client from which index to resume. `kept_from` is only for a watch whose next changes were dropped from
                    // the history.
                    let (resume, kept_from) = (self.reported_up_to.saturating_add(1), None);
                    return Err(Refusal::SlowWatcher { resume, kept_from });
                }
            },
        }
        self.reported_up_to = index;
        // This reply has told the client the progress, so postpone the next reply without events.
        self.progress_reply_due = Instant::now() + limits.watch_mark_interval;
        Ok(())
    }
}
