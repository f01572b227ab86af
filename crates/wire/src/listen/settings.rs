//! The settings of a port: its protocol, its limits, and the deadlines of its connections.

use std::time::Duration;

/// A new connection must begin to speak within this time: the first byte of a request on a web port, and on all other
/// ports as many bytes as the preface of HTTP/2 has. A request over HTTP/1 has more. On a secure port, the handshake of TLS
/// must be over by then, too.
pub const GREETING_DEADLINE: Duration = Duration::from_secs(5);

/// The header of a request over HTTP/1 must be complete within this time after the previous request. So idle
/// connections end, too. (Over HTTP/2, an incomplete header stops the caller from answering pings, and [`KEEP_ALIVE`]
/// ends the connection.)
pub const HEADER_DEADLINE: Duration = Duration::from_secs(75);

/// Within this time [`BODY_PIECE`] more bytes of a message must arrive, or its end. The first message begins
/// with the call.
pub const BODY_DEADLINE: Duration = Duration::from_secs(10);

/// See [`BODY_DEADLINE`].
pub const BODY_PIECE: usize = 16 << 10;

/// The error of a body that has missed its deadline. Libraries that wrap the error keep only its text.
pub const BODY_STOPPED: &str =
    "the request stopped in its middle, and was given up: nothing was done";

/// How often HTTP/2 sends a ping, and how long it waits for the answer.
pub const KEEP_ALIVE: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(5));

/// The kernel gives up a connection whose data is not acknowledged for this long. So after a network failure a
/// new connection is tried soon, instead of waiting until the old one sends again. With `net.ipv4.tcp_mtu_probing=1`,
/// Linux tries smaller packets after a little more than 3 s, so this must be longer.
pub const UNACKNOWLEDGED: Duration = Duration::from_secs(4);

/// A caller over HTTP/1 may stop reading for so long, as a program does that was stopped with Ctrl-Z, or that writes to a
/// slow terminal. To the kernel such a caller looks like one that does not acknowledge, so [`UNACKNOWLEDGED`] would end its
/// connection. (Over HTTP/2, a caller that stops reading answers no pings, and [`KEEP_ALIVE`] ends the connection.)
pub const READING_PAUSE: Duration = Duration::from_secs(60);

/// HTTP/1 has no pings, so the kernel probes such a connection when it has been silent for so long. Then a firewall or NAT does not
/// forget it while the caller waits for a long request, or keeps it for the next one. Without an answer it ends after [`READING_PAUSE`].
pub const PROBE_PAUSE: Duration = Duration::from_secs(15);

/// How many bytes the system may hold for a connection before they are sent. A later message on the same
/// connection waits behind no more than these.
pub const UNSENT_BYTES: u32 = 128 << 10;

/// After a request whose body was not read, a connection takes and drops the caller's bytes for so long before it closes. Otherwise the
/// system would reset it, and a caller that is still sending would see a broken pipe in the place of the refusal.
pub const LINGERING: Duration = Duration::from_secs(2);

/// On a port for HTTP/1, a connection that waits for a request counts as idle for so much longer than it is. Its client just
/// connects again, while a slow transfer that is closed must begin anew. A transfer that stands still for longer is closed first.
pub const IDLE_BETWEEN_REQUESTS: Duration = Duration::from_secs(10);

/// A call that waits for its turn counts as idle for so long. So a full port closes it later than a connection without a request,
/// and earlier than a running transfer, whose work would be lost.
pub const IDLE_IN_QUEUE: Duration = IDLE_BETWEEN_REQUESTS.saturating_sub(Duration::from_secs(2));

/// How long a newcomer waits until the connection that must make room is closed.
pub const GIVING_WAY: Duration = Duration::from_secs(1);

/// When the certificate or the rights of a caller have ended, calls that have begun on its connection may take so much longer.
pub const LAST_CALLS: Duration = Duration::from_secs(5);

/// Pause after an error that concerns the whole process, such as too many open files.
pub const ACCEPT_RETRY: Duration = Duration::from_millis(50);

/// The log repeats the same reason for the same address no more often than this.
pub const LOG_REPEAT_INTERVAL: Duration = Duration::from_secs(60);

/// The protocol of a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// gRPC, only over HTTP/2.
    Grpc,
    /// Web pages, over HTTP/1.
    Web,
    /// gRPC over HTTP/2, and other requests over HTTP/1 or HTTP/2.
    Both,
}

/// The limits of a port.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Connections at the same time.
    pub connections: usize,
    /// Whether a higher limit of open files would allow more `connections`. Only then does the log advise to raise it.
    pub lacks_files: bool,
    /// Bytes in memory, of all connections together: of requests that are not complete, and of answers that are
    /// not read.
    pub held_bytes: usize,
    /// The largest message. A larger one is refused as soon as its length is known.
    pub message_bytes: usize,
    /// Calls that one connection may have open.
    pub streams: u32,
    /// HTTP/2 windows: of one call, and of a connection, in bytes.
    pub windows: (u32, u32),
    /// See [`GREETING_DEADLINE`].
    pub greeting: Duration,
    /// See [`BODY_DEADLINE`].
    pub body: Duration,
    /// See [`READING_PAUSE`].
    pub reading_pause: Duration,
}

impl Limits {
    /// The default limits, with the `wanted` number of connections, or fewer if the port may use only so many `files`.
    pub fn with_connections(wanted: usize, files: usize) -> Limits {
        Limits {
            connections: wanted.min(files),
            lacks_files: files < wanted,
            ..Limits::default()
        }
    }
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            connections: 256,
            lacks_files: false,
            held_bytes: 16 << 20,
            message_bytes: 4 << 20,
            streams: 256,
            windows: (64 << 10, 1 << 20),
            greeting: GREETING_DEADLINE,
            body: BODY_DEADLINE,
            reading_pause: READING_PAUSE,
        }
    }
}
