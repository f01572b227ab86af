//! Connections to other processes.
//!
//! Each connection is opened explicitly, and is never replaced by another one without the caller's knowledge. Some
//! callers must know when a connection has ended (rules: epoch of a state machine; lost leader).

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::select_ok;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::oneshot;
use tonic::transport::{Channel, Endpoint};
use wire::connect::{Io, Opening, connect};
use wire::listen::{KEEP_ALIVE, prepare};

use crate::limits::{NEXT_ADDRESS, WINDOW_BYTES};

/// Opens a TCP connection from the address `bind`, unless that is unspecified. So a firewall rule for this address cuts
/// the node off in both directions.
pub async fn dial(address: SocketAddr, bind: IpAddr, deadline: Duration) -> io::Result<TcpStream> {
    let socket = if address.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        TcpSocket::new_v6()?
    };
    if !bind.is_unspecified() && bind.is_ipv4() == address.is_ipv4() {
        socket.bind(SocketAddr::new(bind, 0))?;
    }
    let stream = tokio::time::timeout(deadline, socket.connect(address))
        .await
        .map_err(|_| io::Error::from(io::ErrorKind::TimedOut))??;
    prepare(&stream)?;
    Ok(stream)
}

/// Opens a TCP connection to the first of `addresses` that accepts one. They should all belong to the same process. The
/// caller must check who answers.
pub async fn dial_any(
    addresses: &[SocketAddr],
    bind: IpAddr,
    deadline: Duration,
) -> io::Result<TcpStream> {
    let attempts = addresses.iter().zip(0..).map(|(address, earlier)| {
        Box::pin(async move {
            if earlier > 0 {
                tokio::time::sleep(NEXT_ADDRESS * earlier).await;
            }
            dial(*address, bind, deadline).await
        })
    });
    match addresses {
        [] => Err(io::ErrorKind::AddrNotAvailable.into()),
        [one] => dial(*one, bind, deadline).await,
        _ => select_ok(attempts).await.map(|(stream, _)| stream),
    }
}

/// An HTTP/2 connection to another daemon over `io`. When it ends, all later calls fail. Pings show whether the other end still
/// lives.
pub async fn channel<IO>(io: IO) -> Result<Channel, tonic::transport::Error>
where
    IO: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let endpoint = endpoint(WINDOW_BYTES)
        .http2_keep_alive_interval(KEEP_ALIVE.0)
        .keep_alive_timeout(KEEP_ALIVE.1)
        .keep_alive_while_idle(true);
    channel_over(endpoint, io).await
}

/// An HTTP/2 connection to a state machine over `io`, with these windows for a call and for the connection, in bytes. The
/// returned receiver resolves when the connection has ended, even if nobody uses the connection.
///
/// It sends no pings: the servers of the ordinary libraries for gRPC end the connection of a client that sends more than one in
/// five minutes while all is quiet.
pub async fn watched_channel<IO>(
    io: IO,
    windows: (u32, u32),
) -> Result<(Channel, oneshot::Receiver<()>), tonic::transport::Error>
where
    IO: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let (_ended, receiver) = oneshot::channel();
    let channel = channel_over(endpoint(windows), Watched { io, _ended }).await?;
    Ok((channel, receiver))
}

fn endpoint(windows: (u32, u32)) -> Endpoint {
    Endpoint::from_static("http://node.invalid")
        .initial_stream_window_size(windows.0)
        .initial_connection_window_size(windows.1)
}

async fn channel_over<IO>(endpoint: Endpoint, io: IO) -> Result<Channel, tonic::transport::Error>
where
    IO: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let mut once = Some(Box::new(io) as Box<dyn Io>);
    let open = move || -> Opening {
        let io = once.take();
        Box::pin(async move { io.ok_or_else(|| io::Error::other("the connection has ended")) })
    };
    connect(endpoint, Box::new(open)).await
}

/// Drops a sender when the connection drops its socket.
struct Watched<IO> {
    io: IO,
    _ended: oneshot::Sender<()>,
}

impl<IO: AsyncRead + Unpin> AsyncRead for Watched<IO> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_read(cx, buf)
    }
}

impl<IO: AsyncWrite + Unpin> AsyncWrite for Watched<IO> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }
}

/// The innermost error: "Connection refused", and not "transport error".
pub fn root_cause(error: &(dyn std::error::Error + 'static)) -> String {
    let mut deepest = error;
    while let Some(source) = deepest.source() {
        deepest = source;
    }
    deepest.to_string()
}

/// A status in one line: its message, or what broke the connection.
pub fn status_line(status: &tonic::Status) -> String {
    use std::error::Error as _;
    match status.source() {
        Some(source) => root_cause(source),
        None if status.message().is_empty() => status.code().description().to_owned(),
        None => status.message().to_owned(),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use tokio::time::timeout;

    use super::*;

    /// The other end answers nothing, so a ping would end the connection.
    #[tokio::test]
    async fn a_state_machine_gets_no_pings() {
        let (io, _theirs) = tokio::io::duplex(WINDOW_BYTES.0 as usize);
        let (_channel, ended) = watched_channel(io, WINDOW_BYTES).await.unwrap();
        let pinged = KEEP_ALIVE.0 + KEEP_ALIVE.1 + Duration::from_secs(1);
        assert!(timeout(pinged, ended).await.is_err(), "it has ended");
    }
}
