//! Watches: clients follow the changes in the state machine beside this node.
//!
//! Only committed entries are applied, so every node reports the same changes in the same order. If a watch ends here,
//! the client can continue at any node, from the index that the last message names.
//!
//! A watch belongs to one epoch of the state machine, and ends with it (rule: epoch of a state machine). It has its own
//! connection to the state machine, so that a slow client does not delay Execute. The request names the epoch, and the
//! first reply names the instance, so another instance cannot answer.
//!
//! The next reply is read from the state machine only when the client has room for it. Replies that were read and not
//! yet taken count among the bytes of all connections ([`wire::listen`]). If a client takes nothing for [`WATCH_WAIT`],
//! its watch ends, and another client can have its place.

use std::pin::Pin;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, ready};

use raft_core::{ClusterId, Index};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_stream::Stream;
use tonic::{Code, Status, Streaming};
use wire::listen::{Call, descriptors};
use wire::raft::{self as pb, ErrorKind};
use wire::state_machine as machine;

use crate::clients::forward::error_status;
use crate::clients::reads::Reads;
use crate::limits::{
    FAREWELL, MAX_WATCHES, WATCH_CHECK_INTERVAL, WATCH_LEADERLESS, WATCH_STALLED, WATCH_WAIT,
};
use crate::locked;
use crate::net;
use crate::say;
use crate::shared::{DaemonState, MachineView};
use crate::state_machine::connection::{MACHINE_PATIENCE, connect_beside, machine_in_use};

/// In these headers the state machine says why it refused, and with which index.
const REASON_HEADER: &str = "leeky-reason";
const INDEX_HEADER: &str = "leeky-index";

/// For an error that names no log index.
const NO_INDEX: Index = 0;

/// Why the watch of a client that takes nothing ends.
const TOO_SLOW: &str = "its reader is too slow";

pub struct Watches {
    shared: Arc<DaemonState>,
    reads: Arc<Reads>,
    /// Every watch needs a file descriptor for its connection to the state machine.
    capacity: usize,
    permits: Arc<Semaphore>,
    /// An epoch, and why its watches must end. One task finds that out for all of them.
    epoch_end: Mutex<(u64, EndReason)>,
}

type EndReason = watch::Receiver<Option<String>>;

/// The replies of one watch, for its client. Dropping them ends it.
pub struct Replies {
    shared: Arc<DaemonState>,
    watch: Arc<Mutex<Watch>>,
    /// Resolves, with the reason, when all watches of this epoch must end.
    epoch_end: Pin<Box<dyn Future<Output = String> + Send>>,
}

/// A watch that is open or has ended.
struct Watch {
    /// The first reply, without events.
    first: Option<pb::WatchReply>,
    /// The replies of the state machine. None: the watch has ended.
    source: Option<Streaming<machine::WatchReply>>,
    /// The client has received everything before this index.
    next_index: Index,
    end_reason: String,
    is_end_sent: bool,
    permit: Option<OwnedSemaphorePermit>,
}

impl Watch {
    fn end(&mut self, why: String) {
        if self.source.take().is_some() {
            say!(debug, "WATCH-X", "before {}: {why}", self.next_index);
            self.end_reason = why;
        }
    }

    /// A watch streams changes from the state machine to a client. This converts one reply of the state machine into one for the
    /// client, and advances `self.next_index`, the first log index that the client has not seen. Fails if the index goes back: that is
    /// a bug of the state machine.
    fn check_and_convert(&mut self, reply: machine::WatchReply) -> Result<pb::WatchReply, String> {
        // A reply with events must have at least `next_index`. One without events only reports progress, and may repeat the index
        // before.
        let may_repeat = reply.events.is_empty();
        let allowance = u64::from(may_repeat);
        if reply.index.saturating_add(allowance) < self.next_index {
            return Err(format!(
                "the state machine told of index {} after index {}, and its indices must rise",
                reply.index,
                self.next_index.saturating_sub(1)
            ));
        }
        self.next_index = reply.index.saturating_add(1);
        Ok(pb::WatchReply {
            index: reply.index,
            events: reply.events,
            // Only the first reply of a watch names the cluster.
            cluster_id: bytes::Bytes::new(),
        })
    }
}

impl Stream for Replies {
    type Item = Result<pb::WatchReply, Status>;

    /// The next item for the client of a watch (a stream of changes): the `first` reply, then the replies of the state machine
    /// (`source`). When the watch ends, the client gets one error with the reason and the index at which it can resume, and then the
    /// stream ends.
    ///
    /// `watch.end` drops `source` and stores the reason in `watch.end_reason`.
    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = &mut *self;
        let mut watch = locked(&this.watch);
        if let Some(first) = watch.first.take() {
            return Poll::Ready(Some(Ok(first)));
        }
        // `epoch_end` resolves when the state machine is disconnected, the daemon stops, or no leader was known for too long.
        if watch.source.is_some()
            && let Poll::Ready(why) = this.epoch_end.as_mut().poll(cx)
        {
            watch.end(why);
        }
        if let Some(source) = &mut watch.source {
            let why = match ready!(Pin::new(source).poll_next(cx)) {
                // This fails if the state machine's index goes back.
                Some(Ok(reply)) => match watch.check_and_convert(reply) {
                    Ok(reply) => return Poll::Ready(Some(Ok(reply))),
                    Err(why) => why,
                },
                Some(Err(status)) if header(&status, REASON_HEADER) == "SLOW_WATCHER" => {
                    TOO_SLOW.to_owned()
                }
                Some(Err(status)) => net::status_line(&status),
                None => "the state machine ended it without a word".to_owned(),
            };
            watch.end(why);
        }
        // The watch has ended. The error is sent only once.
        if std::mem::replace(&mut watch.is_end_sent, true) {
            return Poll::Ready(None);
        }
        let (why, next) = (&watch.end_reason, watch.next_index);
        let sentence = format!(
            "the watch has ended at this node: {why}. Everything before index {next} was told, and it can go on \
             from there"
        );
        let kind = ErrorKind::WatchEnded;
        Poll::Ready(Some(Err(error_status(&this.shared, kind, &sentence, next))))
    }
}

/// Ends the watch of a client that takes nothing, which frees its place and its connection to the state machine.
async fn end_if_unread(watch: Weak<Mutex<Watch>>, call: Arc<Call>) {
    loop {
        sleep(WATCH_CHECK_INTERVAL).await;
        let Some(watch) = watch.upgrade() else { return };
        if call.stalled_for() >= WATCH_WAIT {
            let mut watch = locked(&watch);
            watch.end(TOO_SLOW.to_owned());
            watch.permit = None;
            return;
        }
    }
}

impl Watches {
    /// `reads` asks the leader how far its log is.
    pub fn new(shared: Arc<DaemonState>, reads: Arc<Reads>) -> Watches {
        let capacity = MAX_WATCHES.min(descriptors::own() / 2);
        Watches {
            shared,
            reads,
            capacity,
            permits: Arc::new(Semaphore::new(capacity)),
            epoch_end: Mutex::new((0, watch::channel(Some(String::new())).1)),
        }
    }

    /// Returns a future that resolves, with the reason, when all watches (clients' streams of changes) of this `epoch` must end. An
    /// epoch numbers one connection to the state machine. `must_end` waits until that connection breaks, the daemon stops, or this
    /// node gets no more changes. All watches share one task for this, whose result channel is cached in `self.epoch_end`.
    fn wait_for_epoch_end(&self, epoch: u64) -> impl Future<Output = String> + use<> {
        let (watched_epoch, reason) = &mut *locked(&self.epoch_end);
        // Start a new task if the cached one is for another epoch, or has already given its reason.
        if *watched_epoch != epoch || reason.borrow().is_some() {
            let (sender, receiver) = watch::channel(None);
            (*watched_epoch, *reason) = (epoch, receiver);
            let shared = self.shared.clone();
            wire::task::spawn(async move {
                // One receiver is the cached one.
                let is_watched = || sender.receiver_count() > 1;
                sender.send_replace(Some(must_end(&shared, epoch, is_watched).await));
            });
        }
        let mut reason = reason.clone();
        async move {
            let why = reason.wait_for(Option::is_some).await;
            let why = why.ok().and_then(|why| why.clone());
            why.unwrap_or_else(|| "the node stops".to_owned())
        }
    }

    /// Opens a watch: a stream of the changes in the state machine that match `request.query`, from `request.from_index` on. Its first
    /// reply is there when this returns. With `call`, the client's connection, the watch ends if the client stops reading.
    ///
    /// # Errors
    /// A limit is exceeded, there is no leader, `from_index` is beyond the log, or the state machine is down or refuses the watch.
    /// The error `WATCH_COMPACTED` names the first index that can be watched.
    pub async fn open(
        &self,
        mut request: pb::WatchRequest,
        cluster: ClusterId,
        deadline: Instant,
        call: Option<Arc<Call>>,
    ) -> Result<Replies, Status> {
        let (length, limit) = (request.query.len(), self.shared.config.max_entry_bytes);
        if length > limit {
            let sentence = format!("the query has {length} bytes, and MaxEntryBytes is {limit}");
            return Err(self.status(ErrorKind::TooLarge, &sentence, NO_INDEX));
        }
        let permit = self.permits.clone().try_acquire_owned().map_err(|_| {
            let sentence = format!("{} watches are open here: ask another node", self.capacity);
            self.status(ErrorKind::Overloaded, &sentence, NO_INDEX)
        })?;
        // Wait only briefly for a leader and for the state machine. Without a leader this node may be cut off, and would miss changes.
        let short_deadline = (Instant::now() + MACHINE_PATIENCE).min(deadline);
        self.wait_for_leader(short_deadline).await?;
        let machine = machine_in_use(&self.shared, short_deadline).await;
        let machine = machine.map_err(|(kind, sentence)| self.status(kind, &sentence, NO_INDEX))?;
        let machine = machine.borrow().clone();
        // `from_index` 0 means: only what is committed from now on.
        let first_new_index = self.next_unknown_index(&machine);
        if request.from_index == 0 {
            request.from_index = first_new_index;
        }
        // The index is beyond what this node knows. Ask the leader whether this node only lags, or the index is wrong.
        if request.from_index > first_new_index {
            self.check_log_reaches(request.from_index, deadline).await?;
        }
        let next = request.from_index;
        let opened = timeout_at(deadline, self.open_at_machine(&machine, request)).await;
        let (first, source) = opened.unwrap_or_else(|_| {
            let sentence = "the state machine did not answer in time";
            Err(self.status(ErrorKind::StateMachineDown, sentence, NO_INDEX))
        })?;
        // The first reply must be a marker: no events, the index just before the watch, and the `nonce` (the id of one run of the
        // state machine's process) that this node knows. Otherwise another process has answered, or it starts at a wrong index.
        let is_marker = first.nonce == machine.nonce && first.events.is_empty();
        if !is_marker || first.index.saturating_add(1) != next {
            let sentence = "the state machine began the watch with something else than a mark of this \
                            instance and of the index before the first one";
            return Err(self.status(ErrorKind::StateMachineDown, sentence, NO_INDEX));
        }
        say!(debug, "WATCH", "from {next} on");
        let first = pb::WatchReply {
            index: first.index,
            events: Vec::new(),
            cluster_id: wire::id_bytes(cluster.0),
        };
        let watch = Arc::new(Mutex::new(Watch {
            first: Some(first),
            source: Some(source),
            next_index: next,
            end_reason: String::new(),
            is_end_sent: false,
            permit: Some(permit),
        }));
        if let Some(call) = call {
            wire::task::spawn(end_if_unread(Arc::downgrade(&watch), call));
        }
        Ok(Replies {
            shared: self.shared.clone(),
            watch,
            // Ends the watch if, for example, the connection to the state machine (numbered by `epoch`) breaks.
            epoch_end: Box::pin(self.wait_for_epoch_end(machine.epoch)),
        })
    }

    /// Waits a moment until every watch has ended and its client was told.
    pub async fn drained(&self) {
        let all = u32::try_from(self.capacity).unwrap_or(u32::MAX);
        // After this time, clients learn of the end when their connections close.
        let _ = timeout(FAREWELL, self.permits.acquire_many(all)).await;
    }

    fn status(&self, kind: ErrorKind, sentence: &str, index: Index) -> Status {
        error_status(&self.shared, kind, sentence, index)
    }

    /// A node without a leader may be cut off, and then its watches would show nothing new.
    async fn wait_for_leader(&self, patience: Instant) -> Result<(), Status> {
        let mut core = self.shared.core.subscribe();
        let led = core.wait_for(|now| now.leader.is_some());
        match timeout_at(patience, led).await {
            Ok(Ok(_)) => Ok(()),
            _ => {
                let sentence = "no leader is known here, and news may be missing: ask another node";
                Err(self.status(ErrorKind::NoLeader, sentence, NO_INDEX))
            }
        }
    }

    /// Checks that `from` is at most the next index that the leader will commit. A higher index never came from this
    /// log. Perhaps it came from another cluster, or was mistyped, and the watch would miss all changes before it.
    async fn check_log_reaches(&self, from: Index, deadline: Instant) -> Result<(), Status> {
        let committed = self.reads.read_index(deadline).await;
        let committed =
            committed.map_err(|(kind, sentence)| self.status(kind, &sentence, NO_INDEX))?;
        let next = committed.saturating_add(1);
        if from <= next {
            return Ok(());
        }
        let sentence = format!(
            "index {from} lies ahead of this cluster's log: the next change can have index {next}. Was \
             {from} told by another cluster?"
        );
        Err(self.status(ErrorKind::Invalid, &sentence, next))
    }

    /// The index after everything that is known to be committed: a new watch does not show older changes, even if this
    /// node has yet to apply them.
    fn next_unknown_index(&self, machine: &MachineView) -> Index {
        let known = self.shared.core().commit.max(machine.applied);
        known.saturating_add(1)
    }

    /// Opens a watch (a stream of changes) at the state machine, which is a separate process. Returns the first reply, and the stream
    /// of the later ones. Each watch has its own connection, so that a slow client does not delay the applying of entries.
    async fn open_at_machine(
        &self,
        machine: &MachineView,
        request: pb::WatchRequest,
    ) -> Result<(machine::WatchReply, Streaming<machine::WatchReply>), Status> {
        let down = |sentence: &str| self.status(ErrorKind::StateMachineDown, sentence, NO_INDEX);
        let client = connect_beside(&self.shared).await;
        let mut client = client.map_err(|reason| down(&reason))?;
        let request = machine::WatchRequest {
            // The number of the daemon's main connection to the state machine. The watch is valid only as long as that connection.
            epoch: machine.epoch,
            from_index: request.from_index,
            query: request.query,
        };
        let refused = |status: Status| self.refused(&status);
        let mut replies = client.watch(request).await.map_err(refused)?.into_inner();
        match replies.message().await.map_err(refused)? {
            Some(first) => Ok((first, replies)),
            None => Err(down("the state machine ended the watch at once")),
        }
    }

    /// Translates the state machine's refusal of a watch into an error for the client. Besides its code, the refusal may have a reason and
    /// an index in its headers: with `COMPACTED`, that is the first index that can still be watched.
    fn refused(&self, status: &Status) -> Status {
        let kind = match status.code() {
            Code::Unimplemented => ErrorKind::Unsupported,
            Code::OutOfRange if header(status, REASON_HEADER) == "COMPACTED" => {
                ErrorKind::WatchCompacted
            }
            Code::InvalidArgument => ErrorKind::Invalid,
            Code::ResourceExhausted => ErrorKind::Overloaded,
            _ => ErrorKind::StateMachineDown,
        };
        let sentence = match header(status, REASON_HEADER) {
            // This state machine was written without watches.
            "" if kind == ErrorKind::Unsupported => "this state machine has no watches".to_owned(),
            _ => net::status_line(status),
        };
        let index = header(status, INDEX_HEADER).parse().unwrap_or(0);
        self.status(kind, &sentence, index)
    }
}

fn header<'a>(status: &'a Status, header: &str) -> &'a str {
    let value = status.metadata().get(header);
    value.and_then(|it| it.to_str().ok()).unwrap_or_default()
}

/// Resolves, with the reason, when all watches of this epoch must end.
async fn must_end(shared: &DaemonState, epoch: u64, is_watched: impl Fn() -> bool) -> String {
    let mut machine = shared.machine.subscribe();
    let (mut stopping, mut ending) = (shared.stopping.subscribe(), shared.ending.subscribe());
    let why = tokio::select! {
        _ = machine.wait_for(|now| now.epoch != epoch || now.queries.is_none()) => {
            "the epoch of the state machine is over"
        }
        _ = stopping.wait_for(|stopping| *stopping) => "the node stops",
        _ = ending.wait_for(Option::is_some) => "the node stops, or has left the cluster",
        () = without_leader(shared) => "no leader is known here, and news may be missing",
        () = stalled(shared, is_watched) => "this node is behind its leader, and applies no entries: see its status",
    };
    why.to_owned()
}

/// Resolves when this node has applied nothing for [`WATCH_STALLED`], although more is committed. For example, its disk is full. Such a
/// node does not know that it is behind, so it asks the leader, but only while somebody watches.
async fn stalled(shared: &DaemonState, is_watched: impl Fn() -> bool) {
    let applied = || shared.machine.borrow().applied;
    loop {
        let mut committed = 0;
        if is_watched()
            && let Some(Ok(index)) = shared.read_index(Instant::now() + WATCH_STALLED).await
        {
            committed = index;
        }
        let before = applied();
        sleep(WATCH_STALLED).await;
        if before < committed && applied() == before {
            return;
        }
    }
}

/// Resolves when no leader was known for [`WATCH_LEADERLESS`]. On a node that is cut off, a watch would just be silent.
async fn without_leader(shared: &DaemonState) {
    let mut core = shared.core.subscribe();
    loop {
        let lost = core.wait_for(|now| now.leader.is_none()).await;
        // The sender is dropped when the daemon ends.
        if lost.map(drop).is_err() {
            return;
        }
        let found = core.wait_for(|now| now.leader.is_some());
        if timeout(WATCH_LEADERLESS, found).await.map(drop).is_err() {
            return;
        }
    }
}
