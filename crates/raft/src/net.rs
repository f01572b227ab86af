//! Connections to other processes.
//!
//! Each connection is opened explicitly, and is never replaced by another one without the caller's knowledge. Some
//! callers must know when a connection has ended (rules: epoch of a state machine; lost leader).

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::future::select_ok;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::oneshot;
use tokio_util::io::InspectReader;
use tonic::transport::{Channel, Endpoint};
use tonic::{Response, Status};
use wire::causes::root_cause;
use wire::connect::{Io, Opening, connect};
use wire::listen::{KEEP_ALIVE, prepare};

use crate::limits::{NEXT_ADDRESS, WINDOW_BYTES};

/// Opens a TCP connection from the address `bind`, unless that is unspecified. So a firewall rule for this address cuts
/// the node off in both directions. It avoids a temporary IPv6 address: see [`wire::stable_source`].
pub async fn dial(address: SocketAddr, bind: IpAddr, deadline: Duration) -> io::Result<TcpStream> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    let source = match bind.is_unspecified() {
        true => wire::stable_source(address.ip()),
        false => (bind.is_ipv4() == address.is_ipv4()).then_some(bind),
    };
    if let Some(source) = source {
        socket.bind(SocketAddr::new(source, 0))?;
    }
    let stream = tokio::time::timeout(deadline, socket.connect(address))
        .await
        .map_err(|_| io::Error::from(io::ErrorKind::TimedOut))??;
    prepare(&stream)?;
    Ok(stream)
}

/// Opens a TCP connection to the first of `addresses` that accepts one. They should belong to one process, but the caller must check
/// who answers. The attempts overlap, so that a dead address does not cost a whole timeout: each begins [`NEXT_ADDRESS`] after the one
/// before it. `bind` is the local address, and `deadline` the timeout of each attempt.
pub async fn dial_any(
    addresses: &[SocketAddr],
    bind: IpAddr,
    deadline: Duration,
) -> io::Result<TcpStream> {
    let attempts = addresses.iter().zip(0..).map(|(address, attempts_before)| {
        Box::pin(async move {
            if attempts_before > 0 {
                tokio::time::sleep(NEXT_ADDRESS * attempts_before).await;
            }
            dial(*address, bind, deadline).await
        })
    });
    match addresses {
        // `select_ok` would panic without any attempt.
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
    let (sender, ended) = oneshot::channel();
    // The closure does nothing but own the sender, which is dropped when the connection drops its socket.
    let io = InspectReader::new(io, move |_| _ = &sender);
    Ok((channel_over(endpoint(windows), io).await?, ended))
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

/// A status in one line: its message, or what broke the connection.
pub fn status_line(status: &Status) -> String {
    use std::error::Error as _;
    match status.source() {
        Some(source) => root_cause(source),
        None if status.message().is_empty() => status.code().description().to_owned(),
        None => status.message().to_owned(),
    }
}

/// The message in the answer to a call, or why there is none, in one line.
pub fn reply<T>(answer: Result<Response<T>, Status>) -> Result<T, String> {
    Ok(answer.map_err(|status| status_line(&status))?.into_inner())
}

/// Waits for the answer to a call, and returns it like [`reply`]. After `patience`, the error is `late`.
pub async fn reply_within<T>(
    patience: Duration,
    call: impl Future<Output = Result<Response<T>, Status>>,
    late: &str,
) -> Result<T, String> {
    let answer = tokio::time::timeout(patience, call).await;
    reply(answer.map_err(|_| late)?)
}

/// The addresses at which one process may be, for people.
pub fn listed(addresses: &[SocketAddr]) -> String {
    let addresses: Vec<_> = addresses.iter().map(SocketAddr::to_string).collect();
    addresses.join(" or ")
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
