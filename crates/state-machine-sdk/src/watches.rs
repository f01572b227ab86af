//! Watches over gRPC. Each watch is a task that reads the history by itself, so a watch never delays the commands.
//!
//! A watch that has read everything waits. One task looks at each new change for all that wait, and wakes those whose filter wants it.
//! So hundreds of watches cost little while other things change.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use bytes::Bytes;
use futures_util::stream::{BoxStream, StreamExt as _};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tracing::debug;
use wire::state_machine as proto;

use crate::Filter;
use crate::history::{Change, Compacted, Piece};
use crate::limits::{MAX_WATCHES, WATCH_PIECE, WATCH_WAITING_BYTES, WATCH_WAITING_REPLIES};
use crate::panics::{catch_panic, locked};
use crate::refusal::Refusal;
use crate::service::Service;

/// When the task that looks for all watches has found so many pieces in a row with more behind them, a filter is slow. Then each
/// watch reads by itself, so that this only delays its own watch.
const MOST_BEHIND: u32 = 4;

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
    is_attended: bool,
    /// That task has looked at all changes up to this index.
    looked: u64,
    waiters: Vec<Waiter>,
}

struct Waiter {
    filter: Arc<Filter>,
    /// The watch has read the changes up to this index, or its filter does not want them.
    passed: Arc<AtomicU64>,
    /// The index of the last reply to its reader, when the watch began to wait.
    told: u64,
    /// The watch goes on when this is dropped.
    waits: oneshot::Sender<()>,
}

/// One watch, and what it has sent.
struct Watcher {
    service: Service,
    epoch: u64,
    filter: Arc<Filter>,
    /// The history's `restores` at the last read, to notice that a snapshot replaced the state.
    restores: u64,
    /// The next index to read from the history.
    next: u64,
    /// The index of the last reply. The reader has received all events up to it.
    told: u64,
    /// When the next *mark* is due: a reply without events, which only tells the reader how far the watch has come.
    mark_due: Instant,
    sender: mpsc::Sender<Waiting>,
    room: Arc<Semaphore>,
}

impl Service {
    /// Opens a watch. When this returns, its first reply is ready.
    pub(crate) async fn watch_from(&self, call: proto::WatchRequest) -> Result<Replies, Status> {
        self.usable()?;
        let epoch = call.epoch;
        self.check_epoch(epoch)?;
        let permit = self.shared.watchers.clone().try_acquire_owned();
        let permit = permit.map_err(|_| Refusal::TooManyWatches(MAX_WATCHES))?;
        let filter = self.filter(call.query).await?;

        self.attend_waiters();
        let (from, restores) = {
            let history = self.shared.history();
            let from = match call.from_index {
                0 => history.applied().saturating_add(1),
                from => from,
            };
            // Reads nothing, and only checks that the history still has all changes from there on.
            let check = history.read(from, 0);
            check.map_err(|Compacted(first)| Refusal::Compacted { from, first })?;
            (from, history.restores())
        };
        // One extra place, which is reserved at once, so that the final error can always be sent.
        let (sender, receiver) = mpsc::channel(WATCH_WAITING_REPLIES + 1);
        let Ok(place_for_error) = sender.clone().try_reserve_owned() else {
            return Err(Refusal::HungUp.into());
        };
        let mut watcher = Watcher {
            service: self.clone(),
            epoch,
            filter: Arc::new(filter),
            restores,
            next: from,
            told: from.saturating_sub(1),
            mark_due: Instant::now() + self.shared.limits.watch_mark_interval,
            sender,
            room: Arc::new(Semaphore::new(WATCH_WAITING_BYTES)),
        };
        let mark = proto::WatchReply {
            index: watcher.told,
            events: Vec::new(),
            nonce: self.nonce(),
        };
        // Sending cannot fail: the channel is new and has room.
        let _ = watcher.sender.try_send((Ok(mark), None));
        tokio::spawn(async move {
            // Another watch may begin when this one ends.
            let _permit = permit;
            let refusal = watcher.run().await;
            debug!("[STATEMACHINE] [WATCH-X] {refusal}");
            place_for_error.send((Err(refusal.into()), None));
        });
        let replies = ReceiverStream::new(receiver);
        Ok(replies.map(|(reply, _room)| reply).boxed())
    }

    /// Starts the task that looks for the watches that wait, if it does not run yet.
    fn attend_waiters(&self) {
        if !std::mem::replace(&mut locked(&self.shared.waiters).is_attended, true) {
            tokio::spawn(self.clone().look_for_waiters());
        }
    }

    async fn look_for_waiters(self) {
        let mut progress = self.shared.progress.subscribe();
        let (mut mark_at, mut behind) = (None, 0);
        loop {
            let (passes, has_more) = self.look_at_changes();
            if passes && mark_at.is_none() {
                mark_at = Some(Instant::now() + self.shared.limits.watch_mark_interval);
            }
            behind = if has_more { behind + 1 } else { 0 };
            if behind >= MOST_BEHIND {
                self.wake_all();
                behind = 0;
            }
            if behind > 0 {
                tokio::task::yield_now().await;
                continue;
            }
            tokio::select! {
                // This cannot fail, because its sender lives as long as the service.
                _ = progress.changed() => {}
                _ = self.stops() => return,
                () = sleep_until(mark_at.unwrap_or_else(Instant::now)), if mark_at.is_some() => {
                    mark_at = None;
                    let is_told = |waiter: &Waiter| waiter.passed.load(Relaxed) <= waiter.told;
                    locked(&self.shared.waiters).waiters.retain(is_told);
                }
            }
        }
    }

    /// Lets each watch read the history by itself until it has caught up.
    fn wake_all(&self) {
        let mut waiters = locked(&self.shared.waiters);
        waiters.waiters.clear();
        waiters.looked = self.shared.history().applied();
    }

    /// Looks at the next changes, and wakes the watches that want one of them. Returns whether any other watch has passed some, and
    /// whether there are more.
    fn look_at_changes(&self) -> (bool, bool) {
        let (piece, mut old) = {
            let mut waiters = locked(&self.shared.waiters);
            let read = self.shared.history().read(waiters.looked + 1, WATCH_PIECE);
            let Ok(piece) = read else {
                drop(waiters);
                // There were too many, or a snapshot has replaced the state. Each watch finds out what that means for it.
                self.wake_all();
                return (false, false);
            };
            // Who begins to wait from now on has read these changes.
            waiters.looked = piece.up_to;
            (piece, std::mem::take(&mut waiters.waiters))
        };
        let mut passes = false;
        // A filter may take its time, so the others can begin to wait meanwhile.
        old.retain(|waiter| {
            let passed = waiter.passed.load(Relaxed);
            let new = piece.changes.iter().filter(|change| change.index > passed);
            let mut events = new.flat_map(|change| &change.events);
            // If the filter panics, the watch finds that out, too.
            let wants = catch_panic(|| events.any(&*waiter.filter)).unwrap_or(true);
            if !wants && piece.up_to > passed {
                waiter.passed.store(piece.up_to, Relaxed);
                passes = true;
            }
            !wants && !waiter.waits.is_closed()
        });
        locked(&self.shared.waiters).waiters.append(&mut old);
        (passes, piece.changes.len() == WATCH_PIECE)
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
    /// Sends events until something ends the watch, and returns the reason, with the index from which the reader can
    /// resume. If the history no longer has the change at `next`, that is `next`, and the function returns at once.
    /// All other reasons leave the loop. With them the reader resumes after the last reply, at `told + 1`.
    async fn run(&mut self) -> Refusal {
        let why = loop {
            let (piece, restores) = {
                let history = self.service.shared.history();
                (history.read(self.next, WATCH_PIECE), history.restores())
            };
            let piece = match piece {
                Ok(piece) => piece,
                Err(Compacted(first)) if restores != self.restores => {
                    return Refusal::WatchEnded {
                        resume: self.next,
                        why: format!(
                            "the state was replaced by a snapshot, and what changed before index \
                             {first} is not known here"
                        ),
                    };
                }
                Err(Compacted(first)) => {
                    let (resume, kept_from) = (self.next, Some(first));
                    return Refusal::SlowWatcher { resume, kept_from };
                }
            };
            self.restores = restores;
            let up_to = piece.up_to;
            if let Err(refusal) = self.tell(piece).await {
                break refusal;
            }
            self.next = self.next.max(up_to.saturating_add(1));
            let (next, service, epoch) = (self.next, self.service.clone(), self.epoch);
            // If the filter did not want the last changes, the reader does not know yet that the watch has passed
            // them.
            let needs_mark = self.told.saturating_add(1) < next;
            let (passed, change) = self.wait();
            let mark_is_due = tokio::select! {
                biased;
                refusal = service.must_end(epoch) => break refusal,
                () = self.sender.closed() => break Refusal::HungUp,
                _ = change => false,
                () = sleep_until(self.mark_due), if needs_mark => true,
            };
            self.next = self.next.max(passed.load(Relaxed).saturating_add(1));
            if mark_is_due
                && let Err(refusal) = self.send(self.next.saturating_sub(1), Vec::new()).await
            {
                break refusal;
            }
            // Let other tasks run, in case many events did not match.
            tokio::task::yield_now().await;
        };
        match why {
            slow @ Refusal::SlowWatcher { .. } => slow,
            why => Refusal::WatchEnded {
                resume: self.told.saturating_add(1),
                why: why.to_string(),
            },
        }
    }

    /// The watch has read everything before `next`. Returns what resolves when it must read on, and up to where its filter wants
    /// nothing meanwhile.
    fn wait(&self) -> (Arc<AtomicU64>, oneshot::Receiver<()>) {
        let passed = Arc::new(AtomicU64::new(self.next.saturating_sub(1)));
        let (waits, change) = oneshot::channel();
        let mut waiters = locked(&self.service.shared.waiters);
        // Otherwise there are newer changes at which nobody would look for this watch.
        if waiters.looked < self.next {
            if waiters.waiters.len() >= 2 * MAX_WATCHES {
                waiters.waiters.retain(|waiter| !waiter.waits.is_closed());
            }
            waiters.waiters.push(Waiter {
                filter: self.filter.clone(),
                passed: passed.clone(),
                told: self.told,
                waits,
            });
        }
        (passed, change)
    }

    /// Sends those events of the piece that the filter wants.
    async fn tell(&mut self, piece: Piece) -> Result<(), Refusal> {
        for change in &piece.changes {
            let events = self.wanted(change)?;
            if !events.is_empty() {
                self.send(change.index, events).await?;
            }
            self.next = change.index.saturating_add(1);
        }
        Ok(())
    }

    /// The data of those events that the filter wants.
    fn wanted(&self, change: &Change) -> Result<Vec<Bytes>, Refusal> {
        let wanted = change.events.iter().filter(|event| (self.filter)(event));
        let data = wanted.map(|event| event.data.clone());
        catch_panic(|| data.collect()).map_err(Refusal::QueryPanicked)
    }

    /// Sends one reply as soon as there is room for it.
    async fn send(&mut self, index: u64, events: Vec<Bytes>) -> Result<(), Refusal> {
        let bytes = events.iter().map(Bytes::len).sum::<usize>();
        let reply = proto::WatchReply {
            index,
            events,
            nonce: 0,
        };
        // A reply that is larger than the limit uses all of it, and waits alone.
        let share = u32::try_from(bytes.min(WATCH_WAITING_BYTES)).unwrap_or(u32::MAX);
        let sent = async {
            let room = self.room.clone().acquire_many_owned(share).await.ok();
            self.sender.send((Ok(reply), room)).await
        };
        let limits = &self.service.shared.limits;
        tokio::select! {
            biased;
            refusal = self.service.must_end(self.epoch) => return Err(refusal),
            () = self.sender.closed() => return Err(Refusal::HungUp),
            sent = timeout(limits.watch_wait, sent) => match sent {
                Ok(Ok(())) => {}
                Ok(Err(_)) => return Err(Refusal::HungUp),
                Err(_) => {
                    let (resume, kept_from) = (self.told.saturating_add(1), None);
                    return Err(Refusal::SlowWatcher { resume, kept_from });
                }
            },
        }
        self.told = index;
        self.mark_due = Instant::now() + limits.watch_mark_interval;
        Ok(())
    }
}
