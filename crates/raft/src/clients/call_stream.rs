//! Many requests of clients on one stream (`CallMany`).
//!
//! Every request is answered by the function that answers the unary call, so all rules are the same. A stream has one
//! task, and no request has a task of its own. When many replies are ready at the same time, they leave in one message.
//!
//! If the client does not take its replies, its requests end nevertheless, and give back their places in other queues.
//! What the stream keeps in memory counts among the bytes of all connections ([`wire::listen`]).

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::Poll;

use futures_util::StreamExt;
use futures_util::future::poll_fn;
use futures_util::stream::{BoxStream, FuturesUnordered};
use prost::Message;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Status, Streaming};
use wire::calls::{REQUESTS_MAX, TOO_LARGE_FOR_STREAM};
use wire::listen::{Call, Held};
use wire::raft::numbered_reply::Reply;
use wire::raft::numbered_request::Request as Body;
use wire::raft::raft_server::Raft;
use wire::raft::{self as pb, ErrorKind, Role};
use wire::status::detail_of;

use crate::clients::access;
use crate::clients::service::ClientService;
use crate::convert;
use crate::limits::{MAX_MESSAGE_BYTES, REPLIES_BYTES, REQUEST_BYTES, STREAM_BYTES};

/// The replies of one stream, for its client. Dropping them ends its requests.
pub type ManyReplies = BoxStream<'static, Result<pb::ManyReplies, Status>>;

/// A message, and the memory that is held for it until it is taken.
type Outgoing = (pb::ManyReplies, Vec<Option<Held>>);

/// Who has opened a stream.
struct Caller {
    role: Role,
    call: Option<Arc<Call>>,
    /// The end of the stream, if the caller has given its library a deadline.
    deadline: Option<Instant>,
}

impl Caller {
    /// How long a request may take, in milliseconds. If it does not say that, it has as long as the stream.
    fn effective_timeout_ms(&self, timeout_ms: u32) -> u32 {
        match self.deadline {
            Some(deadline) if timeout_ms == 0 => {
                let left = deadline.saturating_duration_since(Instant::now());
                convert::millis_u32(left).max(1)
            }
            _ => timeout_ms,
        }
    }
}

/// A reply that is ready, with its size and the memory that it uses.
type ReadyReply = (pb::NumberedReply, usize, Option<Held>);

/// Serves the gRPC call `CallMany`, a stream that carries many puts and queries of a client. Starts a task that answers them, and
/// returns the stream of replies. `role` says what the client may do.
pub fn serve(
    clients: Arc<ClientService>,
    role: Role,
    requests: Request<Streaming<pb::ManyRequests>>,
) -> ManyReplies {
    let (sender, replies) = mpsc::channel(1);
    let caller = Caller {
        role,
        // The port's handle for this call, with which the stream's memory is counted against the port's limit.
        call: requests.extensions().get::<Arc<Call>>().cloned(),
        // The client's gRPC deadline, if it has set one.
        deadline: wire::patience(requests.metadata()).map(|it| Instant::now() + it),
    };
    let requests = requests.into_inner();
    wire::task::spawn(answer_all(clients, caller, requests, sender));
    // Each message comes with guards that count its memory. The `map` drops them when gRPC takes the message.
    let replies = ReceiverStream::new(replies);
    replies
        .map(|next| next.map(|(message, _guards)| message))
        .boxed()
}

/// Serves one stream of requests. Each request goes through three stages: `waiting` (read), `running`, and `finished` (its reply is not
/// sent yet). At most [`REQUESTS_MAX`] are in the last two, and no more are read while the stream holds too much memory.
///
/// Returns when the client has sent its last request and all are answered, or at once when nobody can receive the replies any more.
async fn answer_all(
    clients: Arc<ClientService>,
    caller: Caller,
    mut requests: Streaming<pb::ManyRequests>,
    replies: mpsc::Sender<Result<Outgoing, Status>>,
) {
    // The memory of requests without a reply, and of replies that were not sent.
    let bytes_held = AtomicUsize::new(0);
    let mut running = FuturesUnordered::new();
    let (mut waiting, mut finished) = (VecDeque::new(), VecDeque::new());
    // How the stream of requests has ended, once it has.
    let mut input_end = None;
    loop {
        while running.len() + finished.len() < REQUESTS_MAX
            && let Some(request) = waiting.pop_front()
        {
            running.push(answer(&clients, &caller, &bytes_held, request));
        }
        if let Some(input_end) = &input_end
            && running.is_empty()
            && finished.is_empty()
        {
            // An error ends the stream only now, after the replies to all earlier requests.
            if let Err(status) = input_end {
                let _ = replies.send(Err(Status::clone(status))).await;
            }
            return;
        }
        tokio::select! {
            // In this order: finish and send what is in memory before more is read.
            biased;
            () = replies.closed() => return,
            () = take_ready(&mut running, &mut finished), if !running.is_empty() => {}
            Ok(slot) = replies.reserve(), if !finished.is_empty() => {
                slot.send(Ok(next_message(&mut finished, &bytes_held)));
            }
            message = requests.message(), if waiting.is_empty()
                && input_end.is_none()
                && bytes_held.load(Relaxed) < STREAM_BYTES => match message {
                Ok(Some(message)) if message.requests.len() > REQUESTS_MAX => {
                    let sentence = format!(
                        "a message has more than {REQUESTS_MAX} requests: none of them was carried out"
                    );
                    // `refuse` returns an `Err`.
                    input_end = Some(clients.refuse(ErrorKind::Invalid, &sentence));
                }
                Ok(Some(message)) => waiting.extend(message.requests.into_iter().map(|request| {
                    // `REQUEST_BYTES` is the fixed overhead of one request.
                    let bytes = REQUEST_BYTES + request.encoded_len();
                    bytes_held.fetch_add(bytes, Relaxed);
                    // `hold` also counts the bytes against the memory limit of the whole port, until its guard is dropped.
                    (request, bytes, caller.call.as_ref().map(|call| call.hold(bytes)))
                })),
                Ok(None) => input_end = Some(Ok(())),
                Err(status) => input_end = Some(Err(status)),
            },
        }
    }
}

/// Waits until at least one of the `running` futures has finished, and moves the results of all that have to `finished`.
async fn take_ready<F: Future>(
    running: &mut FuturesUnordered<F>,
    finished: &mut VecDeque<F::Output>,
) {
    let before = finished.len();
    poll_fn(|cx| {
        while let Poll::Ready(Some(reply)) = running.poll_next_unpin(cx) {
            finished.push_back(reply);
        }
        match finished.len() > before {
            true => Poll::Ready(()),
            false => Poll::Pending,
        }
    })
    .await;
}

/// Executes one request of a client's stream, and returns the reply, its size, and the guard `held`.
///
/// Memory is counted twice: in `bytes_held` for this stream, and by the guard `held` for the whole port. Both count `request_bytes` at
/// first. When the reply is ready, both count the size of the reply instead.
async fn answer(
    clients: &ClientService,
    caller: &Caller,
    bytes_held: &AtomicUsize,
    (request, request_bytes, mut held): (pb::NumberedRequest, usize, Option<Held>),
) -> ReadyReply {
    let result = carry_out(clients, caller, request.request).await;
    let mut reply = pb::NumberedReply {
        number: request.number,
        reply: Some(result.unwrap_or_else(|status| error_of(&status))),
    };
    let mut bytes = reply.encoded_len();
    // `REQUEST_BYTES` serves as a margin here, for the gRPC message that wraps the reply.
    if bytes > MAX_MESSAGE_BYTES - REQUEST_BYTES {
        // An older client would refuse the message, and that would end the stream for all its callers.
        let status = clients.error(ErrorKind::OutcomeUnknown, TOO_LARGE_FOR_STREAM);
        reply.reply = Some(error_of(&status));
        bytes = reply.encoded_len();
    }
    bytes_held.fetch_add(bytes, Relaxed);
    bytes_held.fetch_sub(request_bytes, Relaxed);
    if let Some(held) = &mut held {
        held.resize(bytes);
    }
    (reply, bytes, held)
}

/// Executes one put or query from a client's stream, with the same function that answers the unary gRPC call. A request without a
/// timeout gets the time that is left until the stream's deadline. A `request` of `None` is empty, or of a kind that this version does
/// not know.
async fn carry_out(
    clients: &ClientService,
    caller: &Caller,
    request: Option<Body>,
) -> Result<Reply, Status> {
    match request {
        Some(Body::PutEntry(mut request)) => {
            request.timeout_ms = caller.effective_timeout_ms(request.timeout_ms);
            // If the caller is a node that forwards for clients, it must know the latest list of revoked clients. That list may have
            // changed since the stream was opened. Queries need no such check, because nodes do not forward them.
            access::recheck_forwarder(&clients.shared, caller.call.as_deref())?;
            // The future of a put is large. Without the box, the future of every query would be as large.
            let reply = Box::pin(clients.put(caller.role, request)).await?;
            Ok(Reply::PutEntry(reply.into_inner()))
        }
        Some(Body::Query(mut request)) => {
            request.timeout_ms = caller.effective_timeout_ms(request.timeout_ms);
            let reply = clients.query(Request::new(request)).await?;
            Ok(Reply::Query(reply.into_inner()))
        }
        None => clients.refuse(
            ErrorKind::Invalid,
            "the request is of a kind that this program does not know: nothing was done",
        ),
    }
}

fn error_of(status: &Status) -> Reply {
    // Without a detail, nobody knows whether anything was done.
    let detail = detail_of(status).unwrap_or_else(|| pb::ErrorDetail {
        kind: ErrorKind::OutcomeUnknown.into(),
        ..pb::ErrorDetail::default()
    });
    Reply::Error(pb::RequestError {
        sentence: status.message().to_owned(),
        detail: Some(detail),
    })
}

/// Takes replies from the front of `finished` for one gRPC message: as many as fit into [`REPLIES_BYTES`], and at least one. Their
/// sizes are subtracted from `bytes_held`, the memory count of this stream. Each reply also has a guard (`held`) that counts it
/// against the memory limit of the whole port; the guards are returned with the message.
fn next_message(finished: &mut VecDeque<ReadyReply>, bytes_held: &AtomicUsize) -> Outgoing {
    let mut total = 0;
    let fits = |(_, bytes, _): &&ReadyReply| {
        let is_first = total == 0;
        total += bytes;
        is_first || total <= REPLIES_BYTES
    };
    let count = finished.iter().take_while(fits).count();
    let batch = finished.drain(..count);
    let sent = batch.map(|(reply, bytes, held)| {
        bytes_held.fetch_sub(bytes, Relaxed);
        (reply, held)
    });
    let (replies, held) = sent.unzip();
    (pb::ManyReplies { replies }, held)
}
