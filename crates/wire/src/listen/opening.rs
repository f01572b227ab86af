//! How a connection to a secure port begins: with TLS, or with plain text. So the port learns who calls.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, copy, sink};
use tokio::time::timeout;
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;

use super::connections::{Connection, Ends, Reason};
use crate::is_local;
use crate::tls::{self, Identity, Speaker};

/// The first byte of every handshake of TLS. No request over HTTP begins with it.
const HANDSHAKE: u8 = 0x16;

/// So much memory counts for a handshake until it is over: a stranger can make the library keep one large message.
const HANDSHAKE_BYTES: usize = 64 << 10;

/// How long, and for how many bytes, a refused caller may go on sending before its connection is closed.
const LINGER: (Duration, u64) = (Duration::from_secs(1), 64 << 10);

/// What a connection is made of. Everything above it is compiled for any socket: once, and not for each kind and program.
pub trait Socket: AsyncRead + AsyncWrite + AsFd + Send + Unpin {}

impl<IO: AsyncRead + AsyncWrite + AsFd + Send + Unpin> Socket for IO {}

/// A connection with plain text, or with TLS.
pub(super) type Opened = Either<Box<dyn Socket>, Box<TlsStream<Box<dyn Socket>>>>;

/// The socket below.
pub(super) fn socket(opened: &Opened) -> BorrowedFd<'_> {
    match opened {
        Either::Left(io) => io.as_fd(),
        Either::Right(tls) => tls.get_ref().0.as_fd(),
    }
}

/// How long the caller may speak on this connection. `None`: it has shown no certificate that could end.
pub(super) fn certificate_time_left(opened: &Opened) -> Option<Duration> {
    match opened {
        Either::Left(_) => None,
        Either::Right(tls) => tls::may_speak(tls.get_ref().1),
    }
}

/// Who calls in plain text.
pub(super) fn without_certificate(Ends { from, to }: Ends) -> Speaker {
    match is_local(from.ip(), to.ip()) {
        true => Speaker::Local,
        false => Speaker::Stranger,
    }
}

/// Begins an accepted connection on a port that has a certificate (`identity`). The first byte shows whether the caller speaks TLS or
/// plain text. For TLS, does the server's handshake. In both cases, `set_speaker` records who the caller is.
///
/// Returns the stream, and for plain text also that first byte, which belongs to the request. The calling function must apply a
/// timeout.
pub(super) async fn open(
    mut io: Box<dyn Socket>,
    identity: &Identity,
    connection: &Connection,
) -> io::Result<(Opened, Option<u8>)> {
    let first = io.read_u8().await?;
    if first != HANDSHAKE {
        connection.set_speaker(without_certificate(connection.ends));
        return Ok((Either::Left(io), Some(first)));
    }
    // Count the handshake's buffers against the port's memory limit. If this future is dropped before `release`, the connection ends,
    // and that releases everything.
    connection.hold(HANDSHAKE_BYTES);
    let accepted = identity.accept(first, io).await;
    connection.release(HANDSHAKE_BYTES);
    match accepted {
        Ok((tls, speaker)) => {
            connection.set_speaker(speaker);
            Ok((Either::Right(Box::new(tls)), None))
        }
        Err((error, io)) => {
            // Only a TLS error is reported as a refusal. Any other error means that the caller has just disconnected.
            let cause = error.get_ref();
            if cause.is_some_and(|cause| cause.is::<rustls::Error>()) {
                connection.port.report(connection, Reason::Untrusted);
                // Keep reading for a moment. Closing with unread data would reset the connection, and the caller could lose the TLS
                // alert.
                linger(io).await;
            }
            Err(error)
        }
    }
}

/// A refused caller may have sent a request already. If the connection were closed before that is read, the caller's
/// system would throw away the reason of the refusal, which is on its way.
async fn linger(mut io: Box<dyn Socket>) {
    let (time, bytes) = LINGER;
    let read = async {
        io.shutdown().await?;
        copy(&mut io.take(bytes), &mut sink()).await
    };
    let _ = timeout(time, read).await;
}
