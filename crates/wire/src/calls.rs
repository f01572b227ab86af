//! Calls to one node, for many callers at the same time: their PutEntry and Query requests share a stream (`CallMany`
//! in `raft.proto`).
//!
//! The stream is opened by the first request, and again after it has ended. If the program of the node is too old to
//! know `CallMany`, each request is a call of its own.

use std::collections::HashMap;
use std::ops::{Deref, DerefMut};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures::{StreamExt as _, TryFutureExt as _};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::sleep;
use tonic::codegen::tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use crate::raft::numbered_reply::Reply;
use crate::raft::numbered_request::Request;
use crate::raft::raft_client::RaftClient;
use crate::raft::{
    ManyRequests, NumberedRequest, PutEntryReply, PutEntryRequest, QueryReply, QueryRequest,
};
use crate::status::kind_status;

/// Requests of one stream that are under way at the same time. When there are more, callers wait.
pub const REQUESTS_MAX: usize = 1024;

/// The largest reply that a client or a forwarding node reads. An outcome of the SDK has up to 64 MiB.
pub const REPLY_BYTES_MAX: usize = 80 << 20;

/// What a node answers on a stream in the place of a reply of about 16 MiB or more. Older nodes use the same words.
pub const TOO_LARGE_FOR_STREAM: &str =
    "the reply is too large for a stream: a call of its own may bring it";

/// A larger request is a call of its own, because it would delay those after it on the stream.
const REQUEST_BYTES_MAX: usize = 64 << 10;

/// A message has no further request once it is so large.
const MESSAGE_BYTES: usize = 64 << 10;

/// A stream without requests ends after this time. While it is open, both sides check the connection with pings.
const IDLE: Duration = Duration::from_secs(10);

/// All calls to a node. [`Calls::put_entry`] and [`Calls::query`] share a stream; the other calls are those of
/// [`RaftClient`]. Clones share the stream, too. It ends with the last clone.
#[derive(Clone, Debug)]
pub struct Calls {
    raft: RaftClient<Channel>,
    shared: Arc<SharedStream>,
}

#[derive(Debug, Default)]
struct SharedStream {
    /// The way into the stream, and its task, which ends when this is dropped.
    stream: Mutex<Option<(mpsc::Sender<QueuedRequest>, JoinSet<()>)>>,
    /// The node does not know `CallMany`.
    needs_unary_calls: Arc<AtomicBool>,
}

/// Somebody waits for a reply, or for the error of the stream. `None`: the node was not asked.
type Caller = oneshot::Sender<Option<Result<Reply, Status>>>;

#[derive(Debug)]
struct QueuedRequest {
    request: Request,
    /// Since when the caller waits.
    since: Instant,
    caller: Caller,
}

impl Deref for Calls {
    type Target = RaftClient<Channel>;

    fn deref(&self) -> &RaftClient<Channel> {
        &self.raft
    }
}

impl DerefMut for Calls {
    fn deref_mut(&mut self) -> &mut RaftClient<Channel> {
        &mut self.raft
    }
}

impl Calls {
    /// Calls over the connection of `raft`.
    pub fn new(raft: RaftClient<Channel>) -> Calls {
        Calls {
            raft,
            shared: Arc::default(),
        }
    }

    /// Whether the two use the same connection.
    pub fn is(&self, other: &Calls) -> bool {
        Arc::ptr_eq(&self.shared, &other.shared)
    }

    /// As [`RaftClient::put_entry`].
    ///
    /// # Errors
    /// As the unary call.
    pub async fn put_entry(
        &mut self,
        request: PutEntryRequest,
    ) -> Result<Response<PutEntryReply>, Status> {
        if request.entry.len() <= REQUEST_BYTES_MAX
            && let Some(reply) = self.ask(Request::PutEntry(request.clone())).await
        {
            return match reply {
                Ok(Reply::PutEntry(reply)) => Ok(Response::new(reply)),
                Ok(_) => Err(mixed_up()),
                // The entry was applied. So only a session may repeat it, and no error of that call may say "not written".
                Err(status) if is_too_large(&status) && request.session != 0 => {
                    self.raft.put_entry(request).await.map_err(|_| status)
                }
                Err(status) => Err(status),
            };
        }
        self.raft.put_entry(request).await
    }

    /// As [`RaftClient::query`].
    ///
    /// # Errors
    /// As the unary call.
    pub async fn query(&mut self, request: QueryRequest) -> Result<Response<QueryReply>, Status> {
        if request.query.len() <= REQUEST_BYTES_MAX
            && let Some(reply) = self.ask(Request::Query(request.clone())).await
            && !reply.as_ref().is_err_and(is_too_large)
        {
            return match reply? {
                Reply::Query(reply) => Ok(Response::new(reply)),
                _ => Err(mixed_up()),
            };
        }
        self.raft.query(request).await
    }

    /// Sends a request on the stream that all callers share, and waits for its reply. If the stream ends before the request has left, it is
    /// queued again for a new stream. `None`: the node is too old for such streams (`CallMany`), so the caller must make a unary call.
    async fn ask(&self, request: Request) -> Option<Result<Reply, Status>> {
        let since = Instant::now();
        while !self.shared.needs_unary_calls.load(Relaxed) {
            let (caller, reply) = oneshot::channel();
            let queued = QueuedRequest {
                request: request.clone(),
                since,
                caller,
            };
            if self.queue().send(queued).await.is_err() {
                continue; // The stream has just ended, so the next one is asked.
            }
            match reply.await {
                // The node has not executed the request, so it is safe to send it again.
                Ok(None) => {}
                Ok(Some(reply)) => return Some(reply),
                // The stream's task is gone without a word. The request may have been sent, so it is not repeated.
                Err(_) => return Some(Err(Status::unavailable("the stream has ended"))),
            }
        }
        None
    }

    /// The way into the stream, which is opened if there is none.
    fn queue(&self) -> mpsc::Sender<QueuedRequest> {
        let mut stream = crate::task::locked(&self.shared.stream);
        if let Some((requests, _)) = &*stream
            && !requests.is_closed()
        {
            return requests.clone();
        }
        let (requests, queue) = mpsc::channel(REQUESTS_MAX);
        let (raft, needs_unary_calls) = (self.raft.clone(), self.shared.needs_unary_calls.clone());
        let mut task = JoinSet::new();
        task.spawn(run_stream(raft, queue, needs_unary_calls));
        *stream = Some((requests.clone(), task));
        requests
    }
}

fn is_too_large(status: &Status) -> bool {
    status.message().contains(TOO_LARGE_FOR_STREAM)
}

/// The node has answered with the reply to another kind of request.
fn mixed_up() -> Status {
    Status::unknown("the reply does not belong to the request")
}

/// Requests that were sent, and have no reply.
#[derive(Default)]
struct Unanswered {
    /// The number of the last request that was sent.
    last_number: u64,
    callers: HashMap<u64, Caller>,
}

impl Unanswered {
    /// Makes the next message for the stream: `first`, and further requests from the `queue` until the message is large enough or too many
    /// are unanswered. Each request gets a number, under which its caller is kept until the reply comes. Requests whose callers have given
    /// up are left out.
    fn message(
        &mut self,
        first: QueuedRequest,
        queue: &mut mpsc::Receiver<QueuedRequest>,
    ) -> ManyRequests {
        let (mut requests, mut bytes) = (Vec::new(), 0);
        let mut next = Some(first);
        while let Some(mut queued) = next {
            let (length, timeout_ms) = match &mut queued.request {
                Request::PutEntry(it) => (it.entry.len(), &mut it.timeout_ms),
                Request::Query(it) => (it.query.len(), &mut it.timeout_ms),
            };
            // The time in the queue is taken off the request's timeout. That must not become 0, which means "the node chooses".
            if *timeout_ms > 0 {
                let waited = u32::try_from(queued.since.elapsed().as_millis()).unwrap_or(u32::MAX);
                *timeout_ms = timeout_ms.saturating_sub(waited).max(1);
            }
            if !queued.caller.is_closed() {
                bytes += length;
                self.last_number += 1;
                self.callers.insert(self.last_number, queued.caller);
                requests.push(NumberedRequest {
                    number: self.last_number,
                    request: Some(queued.request),
                });
            }
            let has_room = bytes < MESSAGE_BYTES && self.callers.len() < REQUESTS_MAX;
            next = has_room.then(|| queue.try_recv().ok()).flatten();
        }
        ManyRequests { requests }
    }
}

/// The task of one `CallMany` stream to a node. Sends the requests from the `queue` in batches, and hands each reply to the caller that
/// waits for it. Ends when the stream fails, or when nobody has waited for a reply for [`IDLE`].
///
/// Then every caller that still waits gets the error, or `None` if it may safely send its request again. If the node does not know
/// such streams, sets `needs_unary_calls`, so that each request becomes a call of its own.
async fn run_stream(
    mut raft: RaftClient<Channel>,
    mut queue: mpsc::Receiver<QueuedRequest>,
    needs_unary_calls: Arc<AtomicBool>,
) {
    let (messages, outgoing) = mpsc::channel(1);
    // Whether the node has accepted the stream. After a failure, this tells an old or unreachable node from a stream that broke later.
    let was_opened = AtomicBool::new(false);
    let opening = raft.call_many(ReceiverStream::new(outgoing));
    let opening = opening.inspect_ok(|_| was_opened.store(true, Relaxed));
    // One stream for both: an error of opening the call arrives as its first item.
    let mut replies = pin!(opening.map_ok(Response::into_inner).try_flatten_stream());
    let mut unanswered = Unanswered::default();
    let end_status = loop {
        tokio::select! {
            message = replies.next() => match message {
                Some(Ok(message)) => for reply in message.replies {
                    // If the caller has given up, nobody wants the reply.
                    if let Some(caller) = unanswered.callers.remove(&reply.number) {
                        let _ = caller.send(Some(result_of(reply.reply)));
                    }
                },
                Some(Err(status)) => break status,
                None => break Status::unavailable("the node has ended the stream"),
            },
            // Wait for room in the stream first, and only then take a request: `select!` may cancel this future, and must not lose
            // one.
            (Ok(permit), Some(first)) = async { (messages.reserve().await, queue.recv().await) },
                if unanswered.callers.len() < REQUESTS_MAX =>
            {
                let message = unanswered.message(first, &mut queue);
                if !message.requests.is_empty() {
                    permit.send(message);
                }
            }
            () = sleep(IDLE), if unanswered.callers.is_empty() => {
                break Status::unavailable("the stream was idle");
            }
        }
    };
    let was_opened = was_opened.load(Relaxed);
    let is_unsupported = !was_opened && end_status.code() == Code::Unimplemented;
    needs_unary_calls.store(is_unsupported, Relaxed);
    // These requests were sent, and may have been carried out, unless the node does not know the call.
    for caller in unanswered.callers.into_values() {
        let _ = caller.send((!is_unsupported).then(|| Err(end_status.clone())));
    }
    // These were never sent. They go to the next stream, unless the node cannot even be reached.
    let is_down = !was_opened && !is_unsupported;
    queue.close();
    while let Ok(queued) = queue.try_recv() {
        let _ = queued.caller.send(is_down.then(|| Err(end_status.clone())));
    }
}

/// An error becomes the status that the unary call would have returned.
fn result_of(reply: Option<Reply>) -> Result<Reply, Status> {
    match reply {
        Some(Reply::Error(error)) => {
            let detail = error.detail.unwrap_or_default();
            Err(kind_status(&error.sentence, detail))
        }
        Some(reply) => Ok(reply),
        None => Err(mixed_up()),
    }
}
