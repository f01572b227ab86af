//! The open connections of a port: how many there may be, the memory that each uses, and which one is closed when there is too
//! little room.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, SemaphorePermit};

use super::descriptors;
use super::settings::{GIVING_WAY, IDLE_BETWEEN_REQUESTS, LOG_REPEAT_INTERVAL, Limits, Protocol};
use crate::task::locked;
use crate::tls::{Identity, Speaker};

/// See [`Port::set_buffer_bytes`].
const BUFFER_BYTES: usize = 16 << 10;

/// The memory that an open call counts for, besides its bytes.
const CALL_BYTES: usize = 2 << 10;

/// The sum of all connections is updated in steps of this size, so that small calls need not take the lock.
const STEP_BYTES: usize = 16 << 10;

/// A connection that was idle for less than this is in use: its caller may just be waiting for the network or a processor.
const IN_USE_MS: u64 = 1000;

/// For how many addresses the last log lines are remembered.
const LOGGED_MAX: usize = 1024;

/// Why a connection was closed, or a call or a new connection was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Reason {
    /// The connection did not begin to speak in time.
    Silent,
    /// A new connection took its slot.
    NoFreeSlot,
    /// All connections together used too much memory, and this one had a share in it.
    MemoryLimit,
    /// The process had no free file descriptor.
    Descriptors,
    /// All slots belong to connections that must be kept, so the newcomer was refused.
    AllProtected,
    /// A message stopped in its middle.
    BodyTimeout,
    /// Too many bytes of incomplete messages on one connection.
    TooMuchAnnounced,
    /// The handshake of TLS has failed.
    Untrusted,
    /// A transfer has waited too long for other transfers to end.
    NoFreeTurn,
    /// The caller of a transfer neither sent nor read, while another one waited for its turn.
    Stalled,
}

impl Reason {
    /// Every reason with its label in the metrics, in the order of the enum.
    const ALL: [(Reason, &str); 10] = [
        (Reason::Silent, "silent"),
        (Reason::NoFreeSlot, "places"),
        (Reason::MemoryLimit, "bytes"),
        (Reason::Descriptors, "descriptors"),
        (Reason::AllProtected, "kept"),
        (Reason::BodyTimeout, "body"),
        (Reason::TooMuchAnnounced, "announced"),
        (Reason::Untrusted, "untrusted"),
        (Reason::NoFreeTurn, "transfers"),
        (Reason::Stalled, "stalled"),
    ];

    /// Whether there is too little room for clients, so that a person should do something.
    fn is_shortage(self) -> bool {
        !matches!(
            self,
            Reason::Silent | Reason::BodyTimeout | Reason::Untrusted
        )
    }
}

/// A port and its connections. See the module `listen`.
#[derive(Debug)]
pub struct Port {
    key: &'static str,
    pub(super) protocol: Protocol,
    pub(super) limits: Limits,
    pub(super) buffer_bytes: AtomicUsize,
    /// If there is one, callers may speak TLS, and this port finds out who they are.
    identity: OnceLock<Arc<Identity>>,
    began: Instant,
    slots: Arc<Semaphore>,
    open: Mutex<OpenConnections>,
    /// How many connections were closed or refused, by reason.
    reason_counts: [AtomicU64; Reason::ALL.len()],
    /// When each reason was last logged for each address.
    last_logged: Mutex<HashMap<(IpAddr, Reason), Instant>>,
    /// When there was last too little room, and the sentence about it.
    shortage: Mutex<Option<(Instant, String)>>,
}

/// The connections of a port.
#[derive(Debug, Default)]
struct OpenConnections {
    connections: BTreeMap<u64, Arc<Connection>>,
    /// The number of the last connection.
    last_serial: u64,
    /// The sum of their `charged_bytes`.
    total_bytes: usize,
}

/// The two addresses of an accepted connection.
#[derive(Clone, Copy, Debug)]
pub struct Ends {
    /// The caller.
    pub from: SocketAddr,
    /// The address that it called.
    pub to: SocketAddr,
}

/// An open connection.
#[derive(Debug)]
pub struct Connection {
    pub(super) port: Arc<Port>,
    serial: u64,
    pub(super) ends: Ends,
    pub(super) origin: IpAddr,
    speaker: OnceLock<Speaker>,
    /// When the last request was complete, or the last answer read, by [`Port::now`]. See also [`IDLE_BETWEEN_REQUESTS`].
    last_used: AtomicU64,
    /// How many bytes of memory it uses.
    used_bytes: AtomicUsize,
    /// The part of `used_bytes` that is in the port's sum.
    charged_bytes: AtomicUsize,
    /// Total length of the messages that are not complete.
    announced: AtomicUsize,
    /// The node needs this connection ([`Connection::keep`]).
    is_protected: AtomicBool,
    /// See [`Connection::note_caller`].
    is_caller: AtomicBool,
    /// It is being closed, to make room or because it is silent.
    is_closing: AtomicBool,
    /// The body of its last request, which is no gRPC, was not read to its end.
    pub(super) has_unread_body: AtomicBool,
    /// Its last call has ended, but the end of the answer may still be in a buffer.
    has_call_ended: AtomicBool,
    close_signal: Notify,
}

/// A port has a limited number of slots, one for each open connection. The slot is free again when this value is dropped.
pub(super) struct Slot {
    pub(super) connection: Arc<Connection>,
    permit: Option<OwnedSemaphorePermit>,
}

/// One call, from its header to the end of its answer.
#[derive(Debug)]
pub struct Call {
    pub(super) connection: Arc<Connection>,
    /// Since when the call waits for its caller to read the answer, or to send the body of a request that is not gRPC. 0: it does not wait.
    stalled_since: AtomicU64,
    /// See [`Transfers`](super::Transfers).
    pub(super) turn: OnceLock<SemaphorePermit<'static>>,
}

/// Memory that a call uses for requests or replies that it has not passed on yet.
#[derive(Debug)]
pub struct Held {
    connection: Arc<Connection>,
    bytes: usize,
}

/// Which addresses count as one: an IPv6 caller usually has a whole /64 network.
fn origin(ip: IpAddr) -> IpAddr {
    match ip.to_canonical() {
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() & (u128::MAX << 64)).into(),
        v4 => v4,
    }
}

/// Chooses the connection that a port closes when it has too little room. `share` is how much of that room a connection uses: one
/// slot, or its bytes. The IP address whose connections use most together loses one, so one greedy client does not push out the
/// others. It loses the one with the largest product of share and idle time. Connections that are in use ([`IN_USE_MS`]) are closed
/// last. `None`: no connection may be closed.
fn choose_to_close(
    connections: &BTreeMap<u64, Arc<Connection>>,
    share: impl Fn(&Connection) -> usize,
) -> Option<Arc<Connection>> {
    // The node protects connections that it needs, such as those of its peers.
    let may_close = |it: &&Arc<Connection>| {
        !it.is_protected.load(Relaxed) && !it.is_closing.load(Relaxed) && share(it) > 0
    };
    let candidates = connections.values().filter(may_close);
    let mut sums: HashMap<IpAddr, usize> = HashMap::new();
    for connection in candidates.clone() {
        *sums.entry(connection.origin).or_default() += share(connection);
    }
    let most = sums.values().max()?;
    let of_greediest = candidates.filter(|it| sums.get(&it.origin) == Some(most));
    let now = connections.values().next()?.port.now();
    let waste = |it: &Connection| {
        // One more, so that the shares also decide among connections that were used just now.
        let idle_ms = now.saturating_sub(it.last_used.load(Relaxed)) + 1;
        (
            idle_ms > IN_USE_MS,
            idle_ms.saturating_mul(share(it) as u64),
        )
    };
    // In a tie, the older connection has the lower `serial`.
    of_greediest
        .max_by_key(|it| (waste(it), Reverse(it.serial)))
        .cloned()
}

impl Port {
    /// A port without connections. `key` is its name in the configuration.
    pub fn new(key: &'static str, protocol: Protocol, limits: Limits) -> Arc<Port> {
        Port::secured(key, protocol, limits, None)
    }

    /// Makes the state of a listening port, without connections yet. With an `identity` (the node's certificate), callers may speak
    /// TLS; it can also be set later, once. `key` is the name of the port in the configuration, for the log and the metrics.
    pub fn secured(
        key: &'static str,
        protocol: Protocol,
        limits: Limits,
        identity: Option<Arc<Identity>>,
    ) -> Arc<Port> {
        Arc::new(Port {
            key,
            protocol,
            limits,
            buffer_bytes: AtomicUsize::new(BUFFER_BYTES),
            identity: identity.map_or_else(OnceLock::new, OnceLock::from),
            began: Instant::now(),
            // One permit for each open connection.
            slots: Arc::new(Semaphore::new(limits.connections)),
            open: Mutex::default(),
            // For the metrics: closed and refused connections, by reason.
            reason_counts: Default::default(),
            // When each warning was last logged, to limit repeats.
            last_logged: Mutex::default(),
            // The last warning about a lack of slots or memory.
            shortage: Mutex::default(),
        })
    }

    /// How many bytes a new connection over HTTP/1 reads at once, and collects before it writes: at least 8 KiB, and 16 KiB by default.
    /// Large bodies are faster with more. It is also the largest header.
    pub fn set_buffer_bytes(&self, bytes: usize) {
        self.buffer_bytes.store(bytes, Relaxed);
    }

    /// The number of open connections.
    pub fn connections(&self) -> usize {
        locked(&self.open).connections.len()
    }

    /// A sentence for people while there is too little room for clients, and for a minute after that.
    pub fn shortage(&self) -> Option<String> {
        let (time, sentence) = locked(&self.shortage).clone()?;
        (time.elapsed() < LOG_REPEAT_INTERVAL).then_some(sentence)
    }

    pub(super) fn identity(&self) -> Option<&Identity> {
        self.identity.get().map(Arc::as_ref)
    }

    /// From now on, callers on new connections may speak TLS, too. If the port has an identity already, it keeps that.
    pub fn secure(&self, identity: Arc<Identity>) {
        let _ = self.identity.set(identity);
    }

    /// The IP addresses of callers on open connections for whom this is true: see [`Connection::note_caller`].
    pub fn callers(&self, is_meant: impl Fn(&Speaker) -> bool) -> BTreeSet<IpAddr> {
        let open = locked(&self.open);
        let all = open.connections.values();
        let callers = all.filter(|it| it.is_caller.load(Relaxed));
        let meant = callers.filter(|it| it.speaker().is_some_and(&is_meant));
        meant.map(|it| it.ends.from.ip().to_canonical()).collect()
    }

    /// The clock of this port, in milliseconds.
    fn now(&self) -> u64 {
        // It does not begin at 0: that means "never", and `note_idle_for` subtracts up to `IDLE_BETWEEN_REQUESTS`.
        let now = self.began.elapsed() + IDLE_BETWEEN_REQUESTS;
        u64::try_from(now.as_millis()).unwrap_or(u64::MAX)
    }

    /// Adds a newly accepted connection to the port's table; `ends` are its two addresses. Dropping the returned `Slot` removes it
    /// again. The caller must still get the slot's `permit` from the semaphore that limits the number of connections.
    fn register(self: &Arc<Self>, ends: Ends) -> Slot {
        let mut open = locked(&self.open);
        open.last_serial += 1;
        let serial = open.last_serial;
        let connection = Arc::new(Connection {
            port: self.clone(),
            serial,
            ends,
            // Connections of one origin (an IPv4 address, or an IPv6 /64 network) count together when one must be closed.
            origin: origin(ends.from.ip()),
            // Who calls is known only after the TLS handshake.
            speaker: OnceLock::new(),
            last_used: AtomicU64::new(self.now()),
            used_bytes: AtomicUsize::new(0),
            // The part of `used_bytes` that was added to the port's total so far.
            charged_bytes: AtomicUsize::new(0),
            // The sum of the lengths that its incomplete gRPC messages have announced.
            announced: AtomicUsize::new(0),
            // A protected connection is not closed to make room for another.
            is_protected: AtomicBool::new(false),
            // Set when a caller on another machine makes a call in plain text, so that `status` can list such callers.
            is_caller: AtomicBool::new(false),
            is_closing: AtomicBool::new(false),
            has_unread_body: AtomicBool::new(false),
            has_call_ended: AtomicBool::new(false),
            // Wakes the connection's task when the port closes the connection.
            close_signal: Notify::new(),
        });
        open.connections.insert(serial, connection.clone());
        Slot {
            connection,
            permit: None,
        }
    }

    /// Gives a connection that was just accepted one of the slots of the port. If all are taken, closes another connection, and
    /// waits for its slot. Returns `None` if no other may be closed, or if it does not end in time. Then the new one is refused.
    pub(super) async fn enter(self: &Arc<Self>, ends: Ends) -> Option<Slot> {
        let mut slot = self.register(ends);
        slot.permit = self.slots.clone().try_acquire_owned().ok();
        if slot.permit.is_none() {
            // Picks the longest-idle connection of the IP address with the most connections (each counts 1). If it picks the new one,
            // no other may be closed: they are protected, as those of peers are, or are closing already.
            let victim = choose_to_close(&locked(&self.open).connections, |_| 1);
            let Some(victim) = victim.filter(|it| it.serial != slot.connection.serial) else {
                self.close(&slot.connection, Reason::AllProtected);
                return None;
            };
            self.close(&victim, Reason::NoFreeSlot);
            // The permit is free only when the victim's task has ended. `GIVING_WAY` is the time limit for that.
            let permit = tokio::time::timeout(GIVING_WAY, self.slots.clone().acquire_owned());
            slot.permit = Some(permit.await.ok()?.ok()?);
        }
        // Only now, or the new connection would have been chosen to be closed.
        slot.connection.note_waiting();
        Some(slot)
    }

    /// The system could not accept a connection. If too many files are open, closes one.
    pub(super) fn handle_accept_error(&self, error: &io::Error) {
        if !descriptors::are_short(error) {
            tracing::debug!("a connection could not be accepted: {error}");
            return;
        }
        let victim = choose_to_close(&locked(&self.open).connections, |_| 1);
        if let Some(victim) = victim {
            self.close(&victim, Reason::Descriptors);
        }
    }

    /// Closes the connections of callers for whom this is true. They may not come back: the service behind the port refuses
    /// them from now on.
    pub fn turn_out(&self, is_meant: impl Fn(&Speaker) -> bool) {
        for connection in locked(&self.open).connections.values() {
            if connection.speaker().is_some_and(&is_meant)
                && !connection.is_closing.swap(true, Relaxed)
            {
                connection.close_signal.notify_one();
            }
        }
    }

    /// Closes a connection, and reports why. Its slot is free when its task has ended.
    pub(super) fn close(&self, connection: &Connection, reason: Reason) {
        if !connection.is_closing.swap(true, Relaxed) {
            connection.close_signal.notify_one();
            self.report(connection, reason);
        }
    }

    /// Counts a closed connection or a refused call for the metrics, and logs it. The same reason for the same address (`origin`) is
    /// logged only once in [`LOG_REPEAT_INTERVAL`], so that a client cannot flood the log. If the reason is a lack of slots, memory or
    /// files (a shortage), the sentence and its time are also stored, so that [`Port::shortage`] can show a current warning.
    pub(super) fn report(&self, connection: &Connection, reason: Reason) {
        self.reason_counts[reason as usize].fetch_add(1, Relaxed);
        let event = (connection.origin, reason);
        let is_recent = |time: &Instant| time.elapsed() < LOG_REPEAT_INTERVAL;
        let mut logged = locked(&self.last_logged);
        if logged.get(&event).is_some_and(is_recent) {
            // Not logged again, but the stored warning must stay current.
            if reason.is_shortage()
                && let Some((time, _)) = &mut *locked(&self.shortage)
            {
                *time = Instant::now();
            }
            return;
        }
        // Bound the table, too: if very many addresses were logged recently, further ones are only counted.
        logged.retain(|_, time| is_recent(time));
        if logged.len() >= LOGGED_MAX {
            return;
        }
        logged.insert(event, Instant::now());
        drop(logged);
        let sentence = self.sentence(connection, reason);
        if reason.is_shortage() {
            tracing::warn!(event = "CONNERROR", "{sentence}");
            *locked(&self.shortage) = Some((Instant::now(), sentence));
        } else {
            tracing::info!(event = "CONNERROR", "{sentence}");
        }
    }

    /// The log line about a closed connection or a refused call: what happened, who caused it, and what the operator can do. `key` is
    /// the name of the port. In the texts, a "place" is one of the port's limited slots for connections, and a certificate that "has
    /// ended" has expired.
    fn sentence(&self, connection: &Connection, reason: Reason) -> String {
        let (key, limits) = (self.key, &self.limits);
        let from = connection.ends.from.ip().to_canonical();
        let connections_of_caller = || {
            let open = locked(&self.open);
            let all = open.connections.values();
            all.filter(|it| it.origin == connection.origin).count()
        };
        let files_max = descriptors::in_force();
        let for_more_slots = match limits.lacks_files {
            true => format!("raise the limit of open files (ulimit -n), which is {files_max}"),
            false => "spread the callers over more nodes".to_owned(),
        };
        match reason {
            // A new connection did not complete its handshake in time.
            Reason::Silent => format!(
                "a connection of {from} to {key} was closed: it said nothing that makes sense for {} s",
                limits.greeting.as_secs_f32()
            ),
            Reason::NoFreeSlot => format!(
                "all {} places for connections to {key} are taken, {} of them by {from}: whoever comes now takes \
                 the place of a connection that was idle for longest. Close connections that are not used, or \
                 {for_more_slots}",
                limits.connections,
                connections_of_caller()
            ),
            Reason::MemoryLimit => format!(
                "clients have begun to send, or do not read, more than {} MiB on {key}, and {from} has most of it: \
                 one of its connections was closed. Let clients read the answers that they ask \
                 for, and have fewer large calls under way at the same time",
                limits.held_bytes >> 20
            ),
            Reason::Descriptors => format!(
                "no more files can be opened: a connection of {from} to {key} was closed. Raise the limit of open \
                 files (ulimit -n), which is {files_max}, or that of the whole system (fs.file-max)"
            ),
            Reason::AllProtected => format!(
                "a connection of {from} to {key} was refused: all {} places belong to this node's own peers. To \
                 make room, {for_more_slots}",
                limits.connections
            ),
            Reason::BodyTimeout => format!(
                "a request of {from} to {key} was ended: it stopped in its middle for {} s",
                limits.body.as_secs_f32()
            ),
            // The incomplete gRPC messages of one connection announce too many bytes together.
            Reason::TooMuchAnnounced => format!(
                "a request of {from} to {key} was refused: more than {} MiB are on their way on its connection. Have \
                 fewer large calls under way at the same time",
                self.max_announced_bytes() >> 20
            ),
            Reason::Untrusted => format!(
                "a connection of {from} to {key} was refused: its certificate is of another authority or has ended, or \
                 it did not accept that of this node"
            ),
            Reason::NoFreeTurn => format!(
                "a request of {from} to {key} was refused: it has waited too long for other transfers to end. Let clients \
                 transfer fewer files at the same time, or spread them over more nodes"
            ),
            Reason::Stalled => format!(
                "a connection of {from} to {key} was closed: its transfer was very slow or stood still, and another one was waiting"
            ),
        }
    }

    /// How many bytes of incomplete messages one connection may have, besides one message of any size.
    pub(super) fn max_announced_bytes(&self) -> usize {
        self.limits.held_bytes / 2
    }

    /// Enforces the port's memory limit after the memory use of `connection` has changed. Updates the port's total, in which
    /// `charged_bytes` is this connection's share so far. While the total is over the limit, closes connections of the IP addresses
    /// that use most.
    fn charge(&self, connection: &Connection) {
        let mut open = locked(&self.open);
        // A call may outlive its connection. A connection that is closed, or being closed, no longer counts.
        let gone = !open.connections.contains_key(&connection.serial);
        if gone || connection.is_closing.load(Relaxed) {
            return;
        }
        let held = connection.used_bytes.load(Relaxed);
        let before = connection.charged_bytes.swap(held, Relaxed);
        open.total_bytes = (open.total_bytes + held).saturating_sub(before);
        let mut victims = Vec::new();
        while open.total_bytes > self.limits.held_bytes
            && let Some(victim) =
                choose_to_close(&open.connections, |it| it.charged_bytes.load(Relaxed))
        {
            open.total_bytes = open
                .total_bytes
                .saturating_sub(victim.charged_bytes.swap(0, Relaxed));
            victim.is_closing.store(true, Relaxed);
            victims.push(victim);
        }
        // `report` takes this lock, too.
        drop(open);
        for victim in victims {
            victim.close_signal.notify_one();
            self.report(&victim, Reason::MemoryLimit);
        }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut open = locked(&self.connection.port.open);
        open.connections.remove(&self.connection.serial);
        let charged = self.connection.charged_bytes.swap(0, Relaxed);
        open.total_bytes = open.total_bytes.saturating_sub(charged);
    }
}

impl Connection {
    /// The caller has asked for something on this connection, and did not only look at the state of the node. Until then
    /// [`Port::callers`] leaves it out.
    pub fn note_caller(&self) {
        self.is_caller.store(true, Relaxed);
    }

    /// The node needs this connection: from now on it is not closed to make room for another. At most half of
    /// the slots are kept in this way.
    pub fn keep(&self) {
        if self.is_protected.load(Relaxed) {
            return;
        }
        let open = locked(&self.port.open);
        let all = open.connections.values();
        let kept = all.filter(|other| other.is_protected.load(Relaxed)).count();
        if kept < self.port.limits.connections / 2 {
            self.is_protected.store(true, Relaxed);
        }
    }

    /// Who has called. `None`: that is not known yet.
    pub fn speaker(&self) -> Option<&Speaker> {
        self.speaker.get()
    }

    /// The port has found out who has called.
    pub(super) fn set_speaker(&self, speaker: Speaker) {
        // This happens once, when the connection begins.
        let _ = self.speaker.set(speaker);
    }

    /// Resolves when the connection must end.
    pub(super) async fn given_up(&self) {
        self.close_signal.notified().await;
    }

    #[cfg(test)]
    pub(super) fn is_lost(&self) -> bool {
        self.is_closing.load(Relaxed)
    }

    #[cfg(test)]
    pub(super) fn is_holding(&self) -> usize {
        self.used_bytes.load(Relaxed)
    }

    /// The caller has just used the connection, so another one is closed first if there is too little room.
    pub(super) fn note_use(&self) {
        self.last_used.store(self.port.now(), Relaxed);
    }

    /// The system has taken all bytes that were written. They may have been the end of an answer.
    pub(super) fn note_flush(&self) {
        if self.has_call_ended.swap(false, Relaxed) {
            self.note_waiting();
        }
    }

    /// The connection waits for a request: see [`IDLE_BETWEEN_REQUESTS`].
    fn note_waiting(&self) {
        if self.port.protocol == Protocol::Web {
            self.note_idle_for(IDLE_BETWEEN_REQUESTS);
        }
    }

    /// The connection counts as if it had been idle for so long, which is at most [`IDLE_BETWEEN_REQUESTS`].
    pub(super) fn note_idle_for(&self, time: Duration) {
        let earlier = self.port.now() - time.as_millis() as u64;
        self.last_used.store(earlier, Relaxed);
    }

    /// This connection uses so many bytes more.
    pub(super) fn hold(&self, bytes: usize) {
        let held = self.used_bytes.fetch_add(bytes, Relaxed) + bytes;
        if held >= self.charged_bytes.load(Relaxed) + STEP_BYTES {
            self.port.charge(self);
        }
    }

    /// An answer of so many bytes is ready. Until now the caller has waited for the node, which does not count as idle time, unless
    /// the connection holds more than that already.
    pub(super) fn hold_answer(&self, bytes: usize) {
        if bytes > self.used_bytes.load(Relaxed) {
            self.note_use();
        }
        self.hold(bytes);
    }

    /// This connection uses so many bytes less.
    pub(super) fn release(&self, bytes: usize) {
        let held = self.used_bytes.fetch_sub(bytes, Relaxed) - bytes;
        if held + STEP_BYTES <= self.charged_bytes.load(Relaxed) {
            self.port.charge(self);
        }
    }

    /// A message of so many bytes has begun. Returns whether there is room for it; for the first one there
    /// always is.
    pub(super) fn announce(&self, bytes: usize) -> bool {
        let before = self.announced.fetch_add(bytes, Relaxed);
        before == 0 || before + bytes <= self.port.max_announced_bytes()
    }

    /// A message is complete, or was given up.
    pub(super) fn end_announced(&self, bytes: usize) {
        self.announced.fetch_sub(bytes, Relaxed);
    }
}

impl Call {
    pub(super) fn begin(connection: Arc<Connection>) -> Arc<Call> {
        connection.note_use();
        connection.has_call_ended.store(false, Relaxed);
        connection.hold(CALL_BYTES);
        Arc::new(Call {
            connection,
            stalled_since: AtomicU64::new(0),
            turn: OnceLock::new(),
        })
    }

    /// The connection of the call.
    pub fn connection(&self) -> &Arc<Connection> {
        &self.connection
    }

    /// For how long the caller has not read its answer, or has sent nothing of its body (only if the request is not gRPC). The time in
    /// which it waits for this node does not count.
    pub fn stalled_for(&self) -> Duration {
        match self.stalled_since.load(Relaxed) {
            0 => Duration::ZERO,
            since => Duration::from_millis(self.connection.port.now().saturating_sub(since)),
        }
    }

    /// Starts the clock of [`Call::stalled_for`], unless it runs already: the call cannot go on until its caller reads or sends.
    pub(super) fn begin_waiting_for_caller(&self) {
        if self.stalled_since.load(Relaxed) == 0 {
            self.stalled_since
                .store(self.connection.port.now(), Relaxed);
        }
    }

    /// Resets that clock, because the caller has read or sent something.
    pub(super) fn end_waiting_for_caller(&self) {
        self.stalled_since.store(0, Relaxed);
    }

    /// Counts so many bytes as memory of this call, until the returned value is dropped.
    pub fn hold(&self, bytes: usize) -> Held {
        self.connection.hold(bytes);
        Held {
            connection: self.connection.clone(),
            bytes,
        }
    }
}

impl Held {
    /// A reply of so many bytes takes the place of the request.
    pub fn resize(&mut self, bytes: usize) {
        self.connection.release(self.bytes);
        self.connection.hold_answer(bytes);
        self.bytes = bytes;
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.connection.release(self.bytes);
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.connection.release(CALL_BYTES);
        self.connection.has_call_ended.store(true, Relaxed);
    }
}

/// The metrics of these ports in Prometheus' text format: how many connections each has open, and how many it has closed or
/// refused for each reason. The names of the metrics begin with `prefix`.
pub fn exposition(prefix: &str, ports: &[&Port]) -> String {
    let mut text = format!(
        "# HELP {prefix}_connections Connections that are open.\n# TYPE {prefix}_connections gauge\n"
    );
    for port in ports {
        let (key, open) = (port.key, port.connections());
        text += &format!("{prefix}_connections{{port=\"{key}\"}} {open}\n");
    }
    text += &format!(
        "# HELP {prefix}_refused Connections closed, and calls and newcomers refused.\n\
         # TYPE {prefix}_refused counter\n"
    );
    for port in ports {
        // The counters are in the order of `Reason::ALL`, whose second field is the label.
        for ((_, reason), count) in Reason::ALL.iter().zip(&port.reason_counts) {
            let (key, count) = (port.key, count.load(Relaxed));
            text +=
                &format!("{prefix}_refused_total{{port=\"{key}\",reason=\"{reason}\"}} {count}\n");
        }
    }
    text
}
