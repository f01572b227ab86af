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
use tonic::{Request, Response, Status, Streaming};
use wire::calls::REQUESTS_MAX;
use wire::listen::{Call, Held};
use wire::raft::numbered_reply::Reply;
use wire::raft::raft_server::Raft;
use wire::raft::{self as pb, ErrorKind, Role};
use wire::status::detail_of;

use crate::clients::service::ClientService;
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
    until: Option<Instant>,
}

impl Caller {
    /// How long a request may take, in milliseconds. If it does not say that, it has as long as the stream.
    fn patience_ms(&self, timeout_ms: u32) -> u32 {
        match self.until {
            Some(until) if timeout_ms == 0 => {
                let left = until.saturating_duration_since(Instant::now());
                u32::try_from(left.as_millis()).unwrap_or(u32::MAX).max(1)
            }
            _ => timeout_ms,
        }
    }
}

/// A reply that is ready, with its size and the memory that it uses.
type Answered = (pb::NumberedReply, usize, Option<Held>);

/// Answers the requests of a stream until it ends. `role` is that of the client.
pub fn serve(
    clients: Arc<ClientService>,
    role: Role,
    requests: Request<Streaming<pb::ManyRequests>>,
) -> ManyReplies {
    let (sender, replies) = mpsc::channel(1);
    let caller = Caller {
        role,
        call: requests.extensions().get::<Arc<Call>>().cloned(),
        until: wire::patience(requests.metadata()).map(|it| Instant::now() + it),
    };
    let requests = requests.into_inner();
    tokio::spawn(answer_all(clients, caller, requests, sender));
    let replies = ReceiverStream::new(replies);
    replies.map(|next| next.map(|(message, _)| message)).boxed()
}

/// Reads requests, works on a limited number of them at a time, and sends replies, until the client has sent its last
/// request and all are answered. If the connection breaks first, nobody can receive the replies, and this returns at
/// once.
async fn answer_all(
    clients: Arc<ClientService>,
    caller: Caller,
    mut requests: Streaming<pb::ManyRequests>,
    replies: mpsc::Sender<Result<Outgoing, Status>>,
) {
    // Of requests without a reply, and of replies that were not sent.
    let bytes_held = AtomicUsize::new(0);
    let mut begun = FuturesUnordered::new();
    let (mut waiting, mut answered) = (VecDeque::new(), VecDeque::new());
    let mut end = None;
    loop {
        while begun.len() + answered.len() < REQUESTS_MAX
            && let Some(request) = waiting.pop_front()
        {
            begun.push(answer(&clients, &caller, &bytes_held, request));
        }
        if let Some(end) = &end
            && begun.is_empty()
            && answered.is_empty()
        {
            if let Err(status) = end {
                let _ = replies.send(Err(Status::clone(status))).await;
            }
            return;
        }
        tokio::select! {
            biased;
            () = replies.closed() => return,
            () = take_ready(&mut begun, &mut answered), if !begun.is_empty() => {}
            Ok(room) = replies.reserve(), if !answered.is_empty() => {
                room.send(Ok(next_message(&mut answered, &bytes_held)));
            }
            message = requests.message(), if waiting.is_empty()
                && end.is_none()
                && bytes_held.load(Relaxed) < STREAM_BYTES => match message {
                Ok(Some(message)) if message.requests.len() > REQUESTS_MAX => {
                    let sentence = format!(
                        "a message has more than {REQUESTS_MAX} requests: none of them was carried out"
                    );
                    end = Some(clients.refuse(ErrorKind::Invalid, &sentence));
                }
                Ok(Some(message)) => waiting.extend(message.requests.into_iter().map(|request| {
                    let bytes = REQUEST_BYTES + request.encoded_len();
                    bytes_held.fetch_add(bytes, Relaxed);
                    (request, bytes, caller.call.as_ref().map(|call| call.hold(bytes)))
                })),
                Ok(None) => end = Some(Ok(())),
                Err(status) => end = Some(Err(status)),
            },
        }
    }
}

/// Moves all replies that are ready to `answered`. Waits for the first one.
async fn take_ready<F: Future>(
    begun: &mut FuturesUnordered<F>,
    answered: &mut VecDeque<F::Output>,
) {
    let before = answered.len();
    poll_fn(|cx| {
        while let Poll::Ready(Some(reply)) = begun.poll_next_unpin(cx) {
            answered.push_back(reply);
        }
        match answered.len() > before {
            true => Poll::Ready(()),
            false => Poll::Pending,
        }
    })
    .await;
}

/// Answers one request. Its reply then uses the memory that was held for the request.
async fn answer(
    clients: &ClientService,
    caller: &Caller,
    bytes_held: &AtomicUsize,
    (request, request_bytes, mut held): (pb::NumberedRequest, usize, Option<Held>),
) -> Answered {
    use pb::numbered_request::Request as Body;
    let reply = match request.request {
        Some(Body::PutEntry(mut request)) => {
            request.timeout_ms = caller.patience_ms(request.timeout_ms);
            let reply = match clients.check_again(caller.call.as_deref()) {
                // In a box, so that a query does not take the memory of a put.
                Ok(()) => Box::pin(clients.put(caller.role, request)).await,
                Err(status) => Err(status),
            };
            reply.map(Response::into_inner).map(Reply::PutEntry)
        }
        Some(Body::Query(mut request)) => {
            request.timeout_ms = caller.patience_ms(request.timeout_ms);
            let reply = clients.query(Request::new(request)).await;
            reply.map(Response::into_inner).map(Reply::Query)
        }
        None => clients.refuse(
            ErrorKind::Invalid,
            "the request is of a kind that this program does not know: nothing was done",
        ),
    };
    let mut reply = pb::NumberedReply {
        number: request.number,
        reply: Some(reply.unwrap_or_else(|status| error_of(&status))),
    };
    let mut bytes = reply.encoded_len();
    if bytes > MAX_MESSAGE_BYTES - REQUEST_BYTES {
        // The client would refuse the message, and that would end the stream for all its callers.
        let sentence = "the reply is too large for a stream: a call of its own may bring it";
        let refused = clients.refuse::<Reply>(ErrorKind::OutcomeUnknown, sentence);
        reply.reply = refused.map_err(|status| error_of(&status)).err();
        bytes = reply.encoded_len();
    }
    bytes_held.fetch_add(bytes, Relaxed);
    bytes_held.fetch_sub(request_bytes, Relaxed);
    if let Some(held) = &mut held {
        held.resize(bytes);
    }
    (reply, bytes, held)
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

/// A message of the first replies: at least one, and no further one beyond [`REPLIES_BYTES`].
fn next_message(answered: &mut VecDeque<Answered>, bytes_held: &AtomicUsize) -> Outgoing {
    let mut total = 0;
    let fits = |(_, bytes, _): &&Answered| {
        let is_first = total == 0;
        total += bytes;
        is_first || total <= REPLIES_BYTES
    };
    let count = answered.iter().take_while(fits).count();
    let first = answered.drain(..count);
    let sent = first.map(|(reply, bytes, held)| {
        bytes_held.fetch_sub(bytes, Relaxed);
        (reply, held)
    });
    let (replies, held) = sent.unzip();
    (pb::ManyReplies { replies }, held)
}
