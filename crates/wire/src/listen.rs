//! How the daemons accept connections, on all their ports.
//!
//! A client can leave connections open, stop in the middle of a request, or ask for much and read nothing. None
//! of this may lock out other clients, or use up the daemon's files or memory.
//!
//! - **Slots.** The limit of open files decides how many connections a port accepts ([`descriptors`]). An idle
//!   connection may stay while there is room. When there is none, a new connection takes the place of an old one: the
//!   port finds the address with the most connections, and closes the one of them that was idle for longest. So every
//!   client gets in, even if all share one address. A slow transfer is spared: see [`IDLE_BETWEEN_REQUESTS`].
//! - **Kept connections.** Connections that the node needs, such as those of its peers, are never closed to make room
//!   ([`Connection::keep`]).
//! - **Transfers.** A service that sends or receives whole files lets them wait for their turn ([`Transfers`]). Some turns
//!   are kept for addresses that have few transfers, so that one caller cannot take all.
//! - **Secure ports.** If the port has an identity ([`Port::secured`]), callers speak TLS or plain text, and the port
//!   finds out who they are ([`Connection::speaker`]). The service behind it decides what they may do. A port can get its
//!   identity while it is open ([`Port::secure`]).
//!   When the certificate of a caller ends, its connection ends within [`LAST_CALLS`].
//! - **Deadlines.** [`GREETING_DEADLINE`], [`HEADER_DEADLINE`], [`BODY_DEADLINE`], [`KEEP_ALIVE`], [`READING_PAUSE`], [`LINGERING`].
//! - **Memory.** A message that announces 16 MiB and sends 5 bytes uses 5 bytes. The port counts the bytes of
//!   incomplete requests and of unread answers, for all connections together ([`Limits::held_bytes`]). Above the
//!   limit, the port finds the address that holds most bytes, and closes one of its connections: the one with the largest
//!   product of bytes and idle time. Those that were used within the past second are closed last.
//!
//! Closed connections and refused calls are counted ([`exposition`]), and written to the log, at most once in
//! [`LOG_REPEAT_INTERVAL`] for each address and reason. While there is too little room, [`Port::shortage`] has a
//! sentence that says so, and what to do.

mod body;
mod connections;
pub mod descriptors;
pub mod memory;
mod opening;
mod settings;
mod transfers;

use std::convert::Infallible;
use std::future::Future;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::AsFd;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::Router;
use axum::extract::ConnectInfo;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::sync::watch;
use tokio::time::{Instant, Sleep, sleep};
use tokio_util::either::Either;
use tonic::codegen::{Body, Bytes, Service, StdError, http};
use tonic::transport::server::TcpConnectInfo;

use crate::gather::Gather;
use crate::status::Reader;
use body::{AnswerBody, RequestBody};
pub use connections::{Call, Connection, Ends, Held, Port, exposition};
use connections::{Reason, Slot};
pub use opening::Socket;
use opening::{Opened, certificate_time_left, open, socket, without_certificate};
pub use settings::*;
pub use transfers::Transfers;

/// How every connection over HTTP/2 begins, and no request over HTTP/1.
const HTTP_2: &[u8] = b"PRI";

/// The preface of HTTP/2, and the head of the frame that must follow it.
const PREFACE_BYTES: usize = 24 + 9;

/// Who answers the requests of a port.
#[derive(Clone)]
pub struct Routers {
    /// Calls of gRPC.
    pub grpc: Router,
    /// All other requests.
    pub web: Router,
}

impl From<Router> for Routers {
    fn from(all: Router) -> Routers {
        Routers {
            grpc: all.clone(),
            web: all,
        }
    }
}

/// A source of connections.
pub trait Listener: Send + 'static {
    /// A connection.
    type Stream: Socket + 'static;

    /// Waits for the next connection. It is safe to drop the future.
    fn accept(&mut self) -> impl Future<Output = io::Result<(Self::Stream, Ends)>> + Send;
}

impl Listener for TcpListener {
    type Stream = TcpStream;

    async fn accept(&mut self) -> io::Result<(TcpStream, Ends)> {
        let (stream, from) = TcpListener::accept(self).await?;
        // If the connection is gone already, the first read reports it.
        let _ = prepare(&stream);
        let to = stream.local_addr().unwrap_or(NOWHERE);
        Ok((stream, Ends { from, to }))
    }
}

impl Listener for UnixListener {
    type Stream = UnixStream;

    async fn accept(&mut self) -> io::Result<(UnixStream, Ends)> {
        let (stream, _) = UnixListener::accept(self).await?;
        let (from, to) = (NOWHERE, NOWHERE);
        Ok((stream, Ends { from, to }))
    }
}

/// For an end without an address: a process of this machine.
const NOWHERE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// Sets the options that every TCP connection of a daemon needs, incoming or outgoing.
///
/// # Errors
/// When the connection is closed already.
pub fn prepare(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    set_user_timeout(stream, UNACKNOWLEDGED);
    limit_unsent_bytes(stream, UNSENT_BYTES);
    Ok(())
}

/// Lets the system hold only about `bytes` that it has not sent yet. Otherwise it would take megabytes, and on a slow link all later
/// messages would be late by seconds, even the ping that asks whether the other end still lives.
pub fn limit_unsent_bytes(stream: &TcpStream, bytes: u32) {
    #[cfg(target_os = "linux")]
    let _ = socket2::SockRef::from(stream).set_tcp_notsent_lowat(bytes);
}

/// The kernel closes the connection when the other end has taken none of its data for this time.
fn set_user_timeout(stream: &impl AsFd, time: Duration) {
    // If the system does not support this, keep-alive still ends such a connection, only later. A Unix socket needs no
    // such time.
    #[cfg(target_os = "linux")]
    let _ = socket2::SockRef::from(stream).set_tcp_user_timeout(Some(time));
}

/// See [`PROBE_PAUSE`].
fn probe_while_silent(stream: &impl AsFd) {
    let probes = socket2::TcpKeepalive::new().with_time(PROBE_PAUSE);
    // A Unix socket refuses this, and does not need it.
    let _ = socket2::SockRef::from(stream).set_tcp_keepalive(&probes.with_interval(PROBE_PAUSE));
}

impl Port {
    /// The accept loop of a port: gives each connection of `listener` a slot and a task, in which `routers` answer its requests. When
    /// `closing` resolves, it accepts no more, asks all connections to finish their open calls, and returns when they have ended. If
    /// this future is dropped, the connections end in the same way, but nobody waits for them.
    pub async fn serve(
        self: Arc<Self>,
        mut listener: impl Listener,
        routers: impl Into<Routers>,
        closing: impl Future<Output = ()>,
    ) {
        let routers = routers.into();
        // Each connection has a copy of the receiver until it ends.
        let (close, closing_seen) = watch::channel(());
        let mut closing = pin!(closing);
        loop {
            let accepted = tokio::select! {
                accepted = listener.accept() => accepted,
                () = &mut closing => break,
            };
            match accepted {
                Ok((stream, ends)) => {
                    // If the port is full, `enter` closes another connection, or refuses this one (`None`).
                    if let Some(slot) = self.enter(ends).await {
                        spawn_connection(Box::new(stream), slot, &routers, &closing_seen);
                    }
                }
                Err(error) => {
                    // If the process is out of file descriptors, this closes a connection. The pause avoids a busy loop.
                    self.handle_accept_error(&error);
                    sleep(ACCEPT_RETRY).await;
                }
            }
        }
        // From now on the system refuses new connections at once.
        drop((listener, closing_seen));
        let _ = close.send(());
        // Waits until the last connection has ended.
        close.closed().await;
    }

    /// The settings with which hyper serves one connection of this port: its HTTP versions, limits and deadlines.
    fn http_settings(&self) -> Builder<TokioExecutor> {
        let limits = self.limits;
        let (stream_window, connection_window) = limits.windows;
        let (ping_interval, ping_timeout) = KEEP_ALIVE;
        let mut builder = Builder::new(TokioExecutor::new());
        builder
            .http2()
            .timer(TokioTimer::new())
            .initial_stream_window_size(stream_window)
            .initial_connection_window_size(connection_window)
            .max_concurrent_streams(limits.streams)
            .keep_alive_interval(ping_interval)
            .keep_alive_timeout(ping_timeout);
        builder
            .http1()
            .timer(TokioTimer::new())
            .max_buf_size(self.buffer_bytes.load(Relaxed))
            .header_read_timeout(HEADER_DEADLINE);
        match self.protocol {
            Protocol::Grpc => builder.http2_only(),
            Protocol::Web => builder.http1_only(),
            Protocol::Both => builder,
        }
    }
}

/// Gives a connection a task of its own. It is not generic, so the task is compiled only once for all kinds of listeners.
fn spawn_connection(io: Box<dyn Socket>, slot: Slot, routers: &Routers, closing: &Closing) {
    crate::task::spawn(serve_connection(io, slot, routers.clone(), closing.clone()));
}

/// Changes when the port closes. The port waits until every copy is dropped.
type Closing = watch::Receiver<()>;

/// The task of one accepted connection. If the port has a certificate (`identity`), it first does the TLS handshake, unless the caller
/// speaks plain text. Then it serves HTTP until the connection ends, or the port drops it (`given_up`), for example to make room.
///
/// When the port closes or the caller's certificate expires, the connection shuts down gracefully: it only finishes its open requests.
/// After an expiry these have at most [`LAST_CALLS`]. `slot` counts the connection against the port's limit until this returns.
async fn serve_connection(
    io: Box<dyn Socket>,
    slot: Slot,
    mut routers: Routers,
    mut closing: Closing,
) {
    let connection = slot.connection.clone();
    let (port, from) = (&connection.port, connection.ends.from);
    // The deadline for the TLS handshake and the first bytes of HTTP. It keeps silent callers from using up the slots.
    let mut greeting = Box::pin(sleep(port.limits.greeting));
    // `first` is a byte that was read to tell TLS from plain text, and that HTTP must still get.
    let (io, first) = match port.identity() {
        None => {
            // Records who calls: without a certificate, only whether the caller is on this machine.
            connection.set_speaker(without_certificate(connection.ends));
            (Either::Left(io), None)
        }
        Some(identity) => tokio::select! {
            opened = open(io, identity, &connection) => match opened {
                Ok(opened) => opened,
                Err(error) => return tracing::debug!("{from} did not begin: {error}"),
            },
            () = &mut greeting => return port.close(&connection, Reason::Silent),
            () = connection.given_up() => return,
            _ = closing.changed() => return,
        },
    };
    // `None`: the caller has shown no certificate that can expire. Then the timer is never polled.
    let certificate_life = certificate_time_left(&io);
    let mut certificate_timer = pin!(sleep(certificate_life.unwrap_or_default()));
    // `Gather` joins small writes. `CallerSocket` replays `first`, and enforces the `greeting` deadline.
    let io = TokioIo::new(Gather::new(CallerSocket {
        io,
        first,
        received: 0,
        connection: connection.clone(),
        greeting: Some(greeting),
        lingering: None,
    }));
    let for_requests = connection.clone();
    let service = tower::service_fn(move |request| route(request, &for_requests, &mut routers));
    let settings = port.http_settings();
    let mut http_connection =
        pin!(settings.serve_connection(io, TowerToHyperService::new(service)));
    let (mut is_finishing, mut has_expired) = (false, false);
    loop {
        tokio::select! {
            ended = &mut http_connection => {
                if let Err(error) = ended {
                    tracing::debug!("the connection of {from} ended: {error}");
                }
                return;
            }
            () = connection.given_up() => return,
            // It fires when the certificate expires, and once more when the time for the last calls is over.
            () = &mut certificate_timer, if certificate_life.is_some() => {
                if has_expired {
                    return;
                }
                has_expired = true;
                certificate_timer.as_mut().reset(Instant::now() + LAST_CALLS);
            }
            // This also resolves when `serve` was dropped.
            _ = closing.changed(), if !is_finishing => {}
        }
        // Only two cases get here: the certificate has expired, or the port closes.
        is_finishing = true;
        http_connection.as_mut().graceful_shutdown();
    }
}

/// Counts received bytes, and ends a connection that does not begin to speak in time.
struct CallerSocket {
    io: Opened,
    /// The first byte of the caller, if it was read already to see whether the caller speaks TLS.
    first: Option<u8>,
    /// How many bytes have arrived.
    received: usize,
    connection: Arc<Connection>,
    /// The greeting must arrive before this. None when it has arrived.
    greeting: Option<Pin<Box<Sleep>>>,
    /// The end of [`LINGERING`], once it has begun.
    lingering: Option<Pin<Box<Sleep>>>,
}

impl CallerSocket {
    /// Called while a read finds no bytes. A new connection must send its *greeting*, the first bytes of its protocol, before a
    /// deadline. If it has not when the deadline passes, this closes the connection and returns an error. Else it stays pending.
    fn await_greeting(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let port = &self.connection.port;
        // HTTP/2 begins with a fixed preface. On a port for HTTP/1 alone, any first byte is enough.
        let greeting_bytes = match port.protocol {
            Protocol::Grpc | Protocol::Both => PREFACE_BYTES,
            Protocol::Web => 1,
        };
        if self.received >= greeting_bytes {
            self.greeting = None;
        }
        let Some(deadline) = &mut self.greeting else {
            return Poll::Pending;
        };
        ready!(deadline.as_mut().poll(cx));
        self.greeting = None;
        port.close(&self.connection, Reason::Silent);
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }
}

impl AsyncRead for CallerSocket {
    /// Reads from the socket of an accepted connection. `self.first` is a byte that was read earlier, to tell TLS from plain text; it
    /// is delivered first. Fails if a new caller does not send its first bytes before the deadline `self.greeting`.
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        let first = self.first.take();
        if let Some(first) = first {
            buf.put_slice(&[first]);
        }
        let read = match Pin::new(&mut self.io).poll_read(cx, buf) {
            // The socket has nothing, but `first` is in the buffer, so the read has succeeded.
            Poll::Pending if first.is_some() => Poll::Ready(Ok(())),
            read => read,
        };
        let new = &buf.filled()[before..];
        // If the first bytes are not the HTTP/2 preface, the caller speaks HTTP/1. Such a caller may stop reading for a while (a slow
        // terminal), so its socket gets a longer TCP user timeout than the usual few seconds.
        if self.received == 0 && !HTTP_2.starts_with(&new[..new.len().min(HTTP_2.len())]) {
            set_user_timeout(&socket(&self.io), self.connection.port.limits.reading_pause);
            probe_while_silent(&socket(&self.io));
        }
        self.received = self.received.saturating_add(new.len());
        match read {
            Poll::Pending if self.greeting.is_some() => self.await_greeting(cx),
            read => read,
        }
    }
}

impl AsyncWrite for CallerSocket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.io).poll_flush(cx))?;
        self.connection.note_flush();
        Poll::Ready(Ok(()))
    }

    /// Ends this direction. If the caller may still be sending a body, drops its bytes until it closes, too: see [`LINGERING`].
    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.lingering.is_none() {
            ready!(Pin::new(&mut this.io).poll_shutdown(cx))?;
            if !this.connection.has_unread_body.load(Relaxed) {
                return Poll::Ready(Ok(()));
            }
        }
        let deadline = this
            .lingering
            .get_or_insert_with(|| Box::pin(sleep(LINGERING)));
        let mut dropped = [0; 16 << 10];
        while deadline.as_mut().poll(cx).is_pending() {
            let mut dropped = ReadBuf::new(&mut dropped);
            let read = ready!(Pin::new(&mut this.io).poll_read(cx, &mut dropped));
            if read.is_err() || dropped.filled().is_empty() {
                break;
            }
        }
        Poll::Ready(Ok(()))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(cx, bufs)
    }
}

/// Whether a request to a port of this protocol is a call of gRPC. Where both are served, no web page can send one: browsers speak
/// HTTP/2 only over TLS, and there they need a credential of the cluster.
fn is_grpc<B>(request: &http::Request<B>, protocol: Protocol) -> bool {
    let says_so = || {
        let kind = request.headers().get(http::header::CONTENT_TYPE);
        kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
    };
    match protocol {
        Protocol::Grpc => true,
        Protocol::Web => false,
        Protocol::Both => request.version() == http::Version::HTTP_2 && says_so(),
    }
}

/// The future of a response.
type Responding =
    Pin<Box<dyn Future<Output = Result<http::Response<AnswerBody>, Infallible>> + Send>>;

/// Passes one HTTP request to the router for gRPC or to the router for other HTTP. Wraps the bodies of the request and of the
/// response, so that their bytes count against the port's memory limit. Handlers find the caller's address and the [`Call`] (their
/// handle for the connection) in the extensions of the request.
fn route<B>(
    request: http::Request<B>,
    connection: &Arc<Connection>,
    routers: &mut Routers,
) -> Responding
where
    B: Body<Data = Bytes, Error: Into<StdError>> + Send + Unpin + 'static,
{
    let call = Call::begin(connection.clone());
    // gRPC libraries expect the details of an error in different formats. The caller's is chosen by its `User-Agent`.
    let error_format = Reader::of(request.headers());
    let is_grpc = is_grpc(&request, connection.port.protocol);
    let mut request = request.map(|body| RequestBody::new(body, call.clone(), is_grpc));
    let Ends { from, to } = connection.ends;
    let extensions = request.extensions_mut();
    // axum and tonic each look for the address in a type of their own.
    extensions.insert(ConnectInfo(from));
    extensions.insert(TcpConnectInfo {
        local_addr: Some(to),
        remote_addr: Some(from),
    });
    extensions.insert(call.clone());
    let answered = match is_grpc {
        true => routers.grpc.call(request),
        false => routers.web.call(request),
    };
    Box::pin(async move {
        let mut response = answered.await?;
        // hyper closes an HTTP/1 connection if an unread body has not arrived whole. Let it decide that before it gets the answer: then it
        // adds `Connection: close`, and the caller does not send its next request into a closed connection.
        if call.connection.has_unread_body.load(Relaxed) {
            tokio::task::yield_now().await;
        }
        error_format.translate(response.headers_mut());
        Ok(response.map(|body| AnswerBody::new(body, call, error_format)))
    })
}

#[cfg(test)]
mod tests;
