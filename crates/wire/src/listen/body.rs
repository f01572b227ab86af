//! The bodies of requests and answers, counted while they are in memory.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};

use http_body::{Frame, SizeHint};
use tokio::time::{Sleep, sleep};
use tonic::Status;
use tonic::codegen::{Body, Bytes, StdError};

use super::connections::{Call, Reason};
use super::settings::{BODY_PIECE, BODY_STOPPED};
use crate::raft::{ErrorDetail, ErrorKind};
use crate::status::{Reader, kind_status};

/// The bytes before a gRPC message: a flag and the length.
const HEAD_BYTES: usize = 5;

/// The memory that a call counts for while its first message is awaited.
const AWAITED_BYTES: usize = 24 << 10;

/// A shorter part of a message is copied, so that it does not keep the whole receive buffer in memory.
const COPIED_BYTES: usize = 1 << 10;

/// In a body that is no gRPC, shorter parts are joined until they have this size. Otherwise each would keep a whole receive buffer in
/// memory, and a body that comes in small packets would need many times its size.
const JOINED_BYTES: usize = 8 << 10;

/// An answer is sent in pieces of this size, so that it is known how much the caller has read.
const PIECE_BYTES: usize = 64 << 10;

/// The largest last piece. HTTP/2 accepts a piece as soon as the caller has room for one byte, and after the last
/// piece we cannot see how much was sent.
const LAST_BYTES: usize = 1 << 10;

/// The body of a request. A message of gRPC is passed on only when it is complete, because the decoder reserves memory
/// for its announced length. Other bodies are passed on in parts. They count until the end of the body, since
/// their readers collect them.
pub(super) struct RequestBody<B> {
    inner: B,
    call: Arc<Call>,
    /// What the handler gets next. For gRPC, these are parts of complete messages.
    complete: VecDeque<Bytes>,
    /// Parts of the incomplete message, which wait for its end.
    incomplete: Vec<Bytes>,
    /// See [`JOINED_BYTES`].
    joined: Vec<u8>,
    held_bytes: usize,
    head: Head,
    /// The missing bytes of the incomplete message, as they were reported to [`Connection::announce`].
    ///
    /// [`Connection::announce`]: super::connections::Connection::announce
    announced: usize,
    /// No bytes wait for the end of a message: this is no gRPC, or the decoder will refuse the message for its length.
    is_unbuffered: bool,
    /// One message was complete. So the next one may begin at any time, and has no deadline before that.
    had_message: bool,
    /// The first message did not come with the call, so [`AWAITED_BYTES`] are counted.
    awaits_first_message: bool,
    /// How many bytes have come since the deadline was last put off. After [`BODY_PIECE`] bytes it is put off again.
    bytes_since_deadline_reset: usize,
    deadline: Option<Pin<Box<Sleep>>>,
    /// Nothing more is read from `inner`.
    has_ended: bool,
}

/// The head of the present message, and how much of the message is missing.
#[derive(Default)]
struct Head {
    bytes: [u8; HEAD_BYTES],
    filled: usize,
    /// The missing bytes of the message, once its head is complete.
    missing: usize,
}

impl Head {
    /// Reads bytes of the head or of the message. Returns how many it used.
    fn take(&mut self, data: &[u8]) -> usize {
        if self.filled == HEAD_BYTES {
            let taken = self.missing.min(data.len());
            self.missing -= taken;
            return taken;
        }
        let taken = data.len().min(HEAD_BYTES - self.filled);
        self.bytes[self.filled..self.filled + taken].copy_from_slice(&data[..taken]);
        self.filled += taken;
        if self.filled == HEAD_BYTES {
            let [_, length @ ..] = self.bytes;
            self.missing = usize::try_from(u32::from_be_bytes(length)).unwrap_or(usize::MAX);
        }
        taken
    }

    fn has_begun(&self) -> bool {
        self.filled > 0
    }
}

impl<B: Body> RequestBody<B> {
    /// Wraps the body (`inner`) of a new request, to count its memory for `call` and to enforce a read timeout. If the request
    /// `is_grpc`, each message is buffered until it is complete, so that the decoder reserves no memory for a message that never
    /// arrives. Other bodies are passed through. All buffers and counters start empty.
    pub(super) fn new(inner: B, call: Arc<Call>, is_grpc: bool) -> RequestBody<B> {
        RequestBody {
            has_ended: inner.is_end_stream(),
            inner,
            call,
            complete: VecDeque::new(),
            incomplete: Vec::new(),
            joined: Vec::new(),
            held_bytes: 0,
            // The five bytes before the current gRPC message, and the length that they announce.
            head: Head::default(),
            announced: 0,
            is_unbuffered: !is_grpc,
            had_message: false,
            // Usually the first message comes with the request. `awaits_first_message` and `deadline` are set only when a read
            // finds no bytes, and must wait.
            awaits_first_message: false,
            bytes_since_deadline_reset: 0,
            deadline: None,
        }
    }
}

impl<B> RequestBody<B> {
    #[cfg(test)]
    pub(super) fn parts(&mut self) -> &mut B {
        &mut self.inner
    }

    /// Takes the next bytes of a gRPC request. Those that complete a message go to `self.complete`, where the decoder gets them. Those of a
    /// message whose end has not come yet wait in `self.incomplete`, and count as memory of the connection.
    ///
    /// Each message begins with a head of five bytes that announces its length. Fails if the incomplete messages of the connection announce
    /// too many bytes together.
    fn split_messages(&mut self, data: Bytes) -> Result<(), Status> {
        let max_message_bytes = self.call.connection.port.limits.message_bytes;
        // How many bytes of `data` were looked at, and how many of them belong to complete messages.
        let (mut seen, mut complete_end) = (0, 0);
        while seen < data.len() {
            let was_in_head = self.head.filled < HEAD_BYTES;
            // `take` consumes bytes of the head, or else of the message.
            seen += self.head.take(&data[seen..]);
            if self.head.filled < HEAD_BYTES {
                break;
            }
            // With `was_in_head`, the head has just become complete, so `missing` is the length of the whole message.
            if was_in_head && self.head.missing > max_message_bytes {
                // Too large. Stop buffering and pass everything on: the decoder refuses the message as soon as it sees this length.
                self.is_unbuffered = true;
                self.flush_incomplete();
                self.complete.push_back(data);
                return Ok(());
            }
            if was_in_head && self.head.missing > data.len() - seen {
                // The message does not end in `data`. Add its length to the connection's sum of announced bytes; `false`: over the
                // limit.
                self.announced = self.head.missing;
                if !self.call.connection.announce(self.announced) {
                    return Err(self.refuse(Reason::TooMuchAnnounced));
                }
            }
            // The message is complete. Its length is taken off that sum again.
            if self.head.missing == 0 {
                complete_end = seen;
                self.head = Head::default();
                self.end_announcement();
            }
        }
        if complete_end > 0 {
            self.flush_incomplete();
            // The buffered start of the first message was queued just above, so the order is kept.
            self.complete.push_back(data.slice(..complete_end));
        }
        self.buffer_incomplete(data.slice(complete_end..));
        Ok(())
    }

    /// Keeps `rest`, a part of a message whose end has not come yet, and counts it as memory of the connection.
    fn buffer_incomplete(&mut self, rest: Bytes) {
        if !rest.is_empty() {
            self.call.connection.hold(rest.len());
            self.held_bytes += rest.len();
            self.incomplete.push(match rest.len() {
                // Copy a short rest: a slice would keep the whole receive buffer in memory.
                short if short < COPIED_BYTES => Bytes::copy_from_slice(&rest),
                _ => rest,
            });
        }
    }

    /// Takes the next bytes of a body that is not split into messages. The handler may collect them, so they count as memory of the
    /// connection until the body ends.
    fn join_short_parts(&mut self, data: Bytes, must_flush: bool) {
        self.call.connection.hold(data.len());
        self.held_bytes += data.len();
        if self.joined.is_empty() && (data.len() >= JOINED_BYTES || must_flush) {
            return self.complete.push_back(data);
        }
        self.joined.extend_from_slice(&data);
        if self.joined.len() >= JOINED_BYTES || must_flush {
            self.flush_joined();
        }
    }

    fn flush_joined(&mut self) {
        if !self.joined.is_empty() {
            self.complete
                .push_back(std::mem::take(&mut self.joined).into());
        }
    }

    /// Passes on the parts that have waited, because the rest of their message follows now, or never comes.
    fn flush_incomplete(&mut self) {
        self.had_message = true;
        self.deadline = None;
        self.complete.extend(self.incomplete.drain(..));
        self.release_memory();
        self.call.connection.note_use();
    }

    /// The parts of the incomplete message no longer count as memory in use.
    fn release_memory(&mut self) {
        let mut bytes = std::mem::take(&mut self.held_bytes);
        if std::mem::take(&mut self.awaits_first_message) {
            bytes += AWAITED_BYTES;
        }
        self.call.connection.release(bytes);
    }

    fn end_announcement(&mut self) {
        let announced = std::mem::take(&mut self.announced);
        self.call.connection.end_announced(announced);
    }

    /// Stops reading a gRPC or HTTP request, and returns the error for the caller. `Reason::TooMuchAnnounced`: the incomplete messages
    /// on this connection announce too many bytes together. Otherwise the caller has stopped sending in the middle of a message (a
    /// timeout). The port logs and counts the event. Nothing was executed, because the message was never complete.
    fn refuse(&mut self, reason: Reason) -> Status {
        self.has_ended = true;
        let connection = &self.call.connection;
        connection.port.report(connection, reason);
        let (kind, sentence) = match reason {
            Reason::TooMuchAnnounced => (
                ErrorKind::Overloaded,
                "too much is on its way on this connection: nothing was done. Send fewer large requests at the same \
                 time, or try again shortly",
            ),
            _ => (ErrorKind::Invalid, BODY_STOPPED),
        };
        let detail = ErrorDetail {
            kind: kind.into(),
            ..ErrorDetail::default()
        };
        kind_status(sentence, detail)
    }

    /// Called while no bytes have come. Is ready when the message is late.
    fn poll_deadline(&mut self, cx: &mut Context<'_>) -> Poll<Status> {
        if self.had_message && !self.head.has_begun() {
            return Poll::Pending;
        }
        if !self.had_message && !self.awaits_first_message {
            self.awaits_first_message = true;
            self.call.connection.hold(AWAITED_BYTES);
        }
        let body = self.call.connection.port.limits.body;
        let deadline = self.deadline.get_or_insert_with(|| Box::pin(sleep(body)));
        ready!(deadline.as_mut().poll(cx));
        Poll::Ready(self.refuse(Reason::BodyTimeout))
    }
}

impl<B> Body for RequestBody<B>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: Into<StdError>,
{
    type Data = Bytes;
    type Error = StdError;

    /// Gives the handler of a request the next bytes of its body. For gRPC it reads from the connection until a whole message has come, so
    /// that the decoder reserves no memory for a message that never arrives. Fails if the caller stops sending in the middle of a message.
    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, StdError>>> {
        loop {
            if let Some(bytes) = self.complete.pop_front() {
                return Poll::Ready(Some(Ok(Frame::data(bytes))));
            }
            if self.has_ended {
                return Poll::Ready(None);
            }
            let Poll::Ready(frame) = Pin::new(&mut self.inner).poll_frame(cx) else {
                if self.is_unbuffered {
                    self.call.begin_waiting_for_caller();
                }
                // No bytes now. Stay pending, unless the read timeout has passed.
                let late = ready!(self.poll_deadline(cx));
                return Poll::Ready(Some(Err(late.into())));
            };
            if self.is_unbuffered {
                self.call.end_waiting_for_caller();
            }
            let data = match frame {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => data,
                    // No handler reads the trailers of a request.
                    Err(_) => continue,
                },
                Some(Err(error)) => return Poll::Ready(Some(Err(error.into()))),
                None => {
                    // If a message is incomplete, the decoder reports that.
                    self.has_ended = true;
                    self.flush_joined();
                    self.flush_incomplete();
                    continue;
                }
            };
            // Each `BODY_PIECE` bytes restart the timeout, and show that the connection is not idle. So a slow caller may take long in
            // total, but one that sends a trickle is cut off.
            self.bytes_since_deadline_reset += data.len();
            let is_whole_piece = self.bytes_since_deadline_reset >= BODY_PIECE;
            if is_whole_piece {
                self.bytes_since_deadline_reset = 0;
                self.deadline = None;
                self.call.connection.note_use();
            }
            // Each branch moves to `self.complete` the bytes that are ready for the handler, and buffers the rest.
            if self.is_unbuffered {
                // Pass each `BODY_PIECE` on at once: the handler may forward it to another node, which has the same timeout.
                let must_flush = is_whole_piece || self.inner.is_end_stream();
                self.join_short_parts(data, must_flush);
            } else if let Err(refused) = self.split_messages(data) {
                return Poll::Ready(Some(Err(refused.into())));
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        let nothing_waits =
            self.complete.is_empty() && self.incomplete.is_empty() && self.joined.is_empty();
        nothing_waits && (self.has_ended || self.inner.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        match self.is_unbuffered && self.joined.is_empty() {
            true => self.inner.size_hint(),
            false => SizeHint::default(),
        }
    }
}

impl<B> Drop for RequestBody<B> {
    fn drop(&mut self) {
        let unread = &self.call.connection.has_unread_body;
        unread.store(self.is_unbuffered && !self.has_ended, Relaxed);
        self.release_memory();
        self.end_announcement();
    }
}

/// The body of an answer. The part that the caller has not read counts as memory in use.
pub(super) struct AnswerBody {
    inner: axum::body::Body,
    call: Arc<Call>,
    reader: Reader,
    rest: Bytes,
    /// The size of the last piece, until the caller has taken it.
    last_piece_bytes: usize,
}

impl AnswerBody {
    pub(super) fn new(inner: axum::body::Body, call: Arc<Call>, reader: Reader) -> AnswerBody {
        AnswerBody {
            inner,
            call,
            reader,
            rest: Bytes::new(),
            last_piece_bytes: 0,
        }
    }

    /// The next piece of `rest`.
    fn piece(&mut self) -> Frame<Bytes> {
        let length = match self.rest.len() {
            last if last <= LAST_BYTES => last,
            more => PIECE_BYTES.min(more - LAST_BYTES),
        };
        self.last_piece_bytes = length;
        self.call.begin_waiting_for_caller();
        Frame::data(self.rest.split_to(length))
    }
}

impl Body for AnswerBody {
    type Data = Bytes;
    type Error = axum::Error;

    /// Gives the HTTP connection the next piece of a response. Large data are cut into pieces; `self.rest` is what remains. The
    /// connection asks for a piece only when it has sent the previous one. So unsent bytes can count against the port's memory limit,
    /// from `hold` to `release`.
    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        // The connection asks for more, so the previous piece was sent.
        self.call.end_waiting_for_caller();
        let sent_bytes = std::mem::take(&mut self.last_piece_bytes);
        if sent_bytes > 0 {
            self.call.connection.release(sent_bytes);
            // Notes that the caller is still reading, so that it does not count as idle or slow.
            self.call.connection.note_use();
        }
        if self.rest.is_empty() {
            let Some(frame) = ready!(Pin::new(&mut self.inner).poll_frame(cx)?) else {
                return Poll::Ready(None);
            };
            self.rest = match frame.into_data() {
                Ok(data) => data,
                Err(mut trailers) => {
                    // Trailers may have the details of a gRPC error. Convert them to the format that the caller's gRPC library
                    // expects.
                    if let Some(headers) = trailers.trailers_mut() {
                        self.reader.translate(headers);
                    }
                    return Poll::Ready(Some(Ok(trailers)));
                }
            };
            if self.call.turn.get().is_some() {
                let (bytes, _call) = (std::mem::take(&mut self.rest), self.call.clone());
                self.rest = Bytes::from_owner(BytesOfTransfer { bytes, _call });
            }
            self.call.connection.hold_answer(self.rest.len());
        }
        Poll::Ready(Some(Ok(self.piece())))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        match self.rest.is_empty() {
            true => self.inner.size_hint(),
            false => SizeHint::default(),
        }
    }
}

impl Drop for AnswerBody {
    fn drop(&mut self) {
        let held = self.rest.len() + self.last_piece_bytes;
        self.call.connection.release(held);
        // If the call lives on, its last bytes are not sent yet: see `BytesOfTransfer`.
        self.call.begin_waiting_for_caller();
    }
}

/// Keeps a transfer, and so its turn, until these bytes are sent. The connection drops the body of an answer earlier, and a piece in its
/// buffer keeps a whole block in memory.
struct BytesOfTransfer {
    bytes: Bytes,
    _call: Arc<Call>,
}

impl AsRef<[u8]> for BytesOfTransfer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
