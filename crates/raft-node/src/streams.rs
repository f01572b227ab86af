//! The streams to the other nodes: when one is opened, and which messages wait for it.
//!
//! Each peer has two, so that no heartbeat waits behind large messages (rule: heartbeats beside bulk). A stream is opened
//! when there is something to send, and after a failure not before a pause. A leader also keeps the bulk stream to every
//! member open: when it ends, the member learns that the leader's process is gone (rule: lost leader). Voters open their
//! small streams to each other early (rule: streams before an election).
//!
//! Any message may be lost, and so are those on a stream that has ended. The host tells the core when the next bulk stream
//! is open ([`raft_core::Input::Connected`]), and the core sends them again.
//!
//! The *host*, which is the daemon or the simulator, opens the streams and sends on them. `S` is its own handle of a
//! stream, and `M` is a message as it sends it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use raft_core::{Configuration, Message, NodeId, Time};

use crate::commits::doubled;

/// Nodes whose streams or addresses are kept.
pub const MAX_PEERS: usize = 4096;

/// The first and the longest pause between two attempts to open a stream.
const PAUSE: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));

/// After a stream that was open for so long, the next attempt begins without a pause.
const SETTLED: Duration = Duration::from_secs(1);

/// Small messages, mostly votes, that are kept while a stream is being opened. When there are more, the oldest is dropped.
const MAX_WAITING: usize = 64;

/// The two streams to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum StreamKind {
    /// AppendEntries.
    Bulk,
    /// Everything else.
    Small,
}

impl StreamKind {
    /// The stream on which this message is sent.
    pub fn of(message: &Message) -> StreamKind {
        match message.is_bulk() {
            true => StreamKind::Bulk,
            false => StreamKind::Small,
        }
    }
}

/// What becomes of a message.
pub enum Delivery<'a, M, S> {
    /// The host sends it now, on this stream.
    Sent(&'a mut S, M),
    /// It waits for the stream. Or the core sends it again when the stream is open.
    Delayed,
    /// It waits in the place of an older one, which is lost.
    Displaced,
}

/// See the module.
pub struct OutgoingStreams<M, S> {
    links: BTreeMap<(NodeId, StreamKind), Link<M, S>>,
    /// The nodes whose bulk streams are opened again whenever they end.
    pub kept: BTreeSet<NodeId>,
}

struct Link<M, S> {
    /// `None`: it is neither open nor being opened.
    stream: Option<S>,
    open_since: Option<Time>,
    /// Failed attempts in a row.
    failures: u32,
    /// The end of the pause after the last failure. Followers may not use their streams for days, and then a vote must not wait.
    retry_at: Time,
    waiting: VecDeque<M>,
}

impl<M, S> Default for OutgoingStreams<M, S> {
    fn default() -> OutgoingStreams<M, S> {
        OutgoingStreams {
            links: BTreeMap::new(),
            kept: BTreeSet::new(),
        }
    }
}

impl<M, S> OutgoingStreams<M, S> {
    /// Makes sure that the outgoing stream of this `kind` to `peer` is open or being opened. If it is not, calls `connect`, which
    /// must open the stream after the given delay, and return a handle for it. The delay doubles with each failed attempt.
    ///
    /// Returns false if there are too many streams. Each peer has two, one for AppendEntries and one for all other messages, so
    /// the limit is `2 * MAX_PEERS`. At the limit, the streams to nodes that are not in `members` are dropped first. A voter gets
    /// its streams even above the limit, because the quorum may need it (rule: asked before taken in).
    pub fn open(
        &mut self,
        now: Time,
        (peer, kind): (NodeId, StreamKind),
        members: &Configuration,
        connect: impl FnOnce(Duration) -> S,
    ) -> bool {
        if self.links.len() >= 2 * MAX_PEERS && !self.links.contains_key(&(peer, kind)) {
            self.links.retain(|(peer, _), _| members.contains(*peer));
            if self.links.len() >= 2 * MAX_PEERS && !members.is_voter(peer) {
                return false;
            }
        }
        let link = self.links.entry((peer, kind)).or_insert_with(|| Link {
            stream: None,
            open_since: None,
            failures: 0,
            retry_at: Time(0),
            waiting: VecDeque::new(),
        });
        if link.stream.is_none() {
            link.stream = Some(connect(link.retry_at.since(now)));
        }
        true
    }

    /// The stream to a peer, if it is open or being opened.
    pub fn get(&mut self, peer: NodeId, kind: StreamKind) -> Option<&mut S> {
        self.links.get_mut(&(peer, kind))?.stream.as_mut()
    }

    /// Decides what happens to a Raft message for `peer`; call [`OutgoingStreams::open`] first. If the stream is open, returns
    /// `Sent` with the stream and the message, and the caller does the sending. Otherwise returns `Delayed`, or `Displaced` if
    /// the queue was full and its oldest message was dropped.
    pub fn send(&mut self, peer: NodeId, kind: StreamKind, message: M) -> Delivery<'_, M, S> {
        let Some(link) = self.links.get_mut(&(peer, kind)) else {
            return Delivery::Delayed; // `open` has refused this peer. The message is dropped, which Raft tolerates.
        };
        // A stream without `open_since` is still connecting.
        if let (Some(stream), Some(_)) = (&mut link.stream, link.open_since) {
            return Delivery::Sent(stream, message);
        }
        // Small messages, such as votes, wait in a queue. An AppendEntries is dropped: the Raft core sends it again when the
        // stream opens.
        if kind == StreamKind::Small {
            link.waiting.push_back(message);
            if link.waiting.len() > MAX_WAITING {
                link.waiting.pop_front();
                return Delivery::Displaced;
            }
        }
        Delivery::Delayed
    }

    /// The stream is open. Returns the messages that have waited for it.
    pub fn opened(&mut self, now: Time, peer: NodeId, kind: StreamKind) -> VecDeque<M> {
        let Some(link) = self.links.get_mut(&(peer, kind)) else {
            return VecDeque::new();
        };
        link.open_since = Some(now);
        std::mem::take(&mut link.waiting)
    }

    /// The stream has ended, or could not be opened. Returns how many attempts have failed in a row, and whether the host
    /// must open it again at once ([`OutgoingStreams::open`]).
    pub fn ended(&mut self, now: Time, peer: NodeId, kind: StreamKind) -> (u32, bool) {
        let Some(link) = self.links.get_mut(&(peer, kind)) else {
            return (0, false);
        };
        let since = link.open_since.take();
        link.failures = match since.is_some_and(|since| now >= since + SETTLED) {
            true => 0,
            false => link.failures.saturating_add(1),
        };
        link.retry_at = match link.failures {
            0 => now,
            failures => now + doubled(PAUSE, failures),
        };
        link.stream = None;
        // Small messages that waited through a failed attempt are old. The next heartbeat or campaign opens the stream again.
        link.waiting.clear();
        let is_kept = kind == StreamKind::Bulk && self.kept.contains(&peer);
        (link.failures, is_kept)
    }

    /// All streams that are open, each with its peer.
    pub fn all_open(&mut self) -> impl Iterator<Item = (NodeId, StreamKind, &mut S)> {
        let links = self.links.iter_mut();
        let open = links.filter(|(_, link)| link.open_since.is_some());
        open.filter_map(|((peer, kind), link)| Some((*peer, *kind, link.stream.as_mut()?)))
    }

    /// Gives up all streams that are open. The host ends them.
    pub fn close(&mut self) -> impl Iterator<Item = S> {
        let links = self.links.values_mut();
        links.filter_map(|link| link.open_since.take().and_then(|_| link.stream.take()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: (NodeId, StreamKind) = (NodeId(2), StreamKind::Small);

    /// The pause before the attempt that is under way.
    fn pause(streams: &mut OutgoingStreams<u8, Duration>, now: Time) -> Duration {
        assert!(streams.open(now, PEER, &Configuration::default(), |pause| pause));
        streams.get(PEER.0, PEER.1).copied().unwrap_or_default()
    }

    #[test]
    fn attempts_wait_longer_each_time_until_one_settles() {
        let (peer, kind) = PEER;
        let mut streams = OutgoingStreams::default();
        assert_eq!(pause(&mut streams, Time(0)), Duration::ZERO);
        assert!(matches!(streams.send(peer, kind, 1), Delivery::Delayed));
        assert_eq!(streams.ended(Time(0), peer, kind), (1, false));
        assert_eq!(pause(&mut streams, Time(0)), 2 * PAUSE.0);
        assert!(matches!(streams.send(peer, kind, 2), Delivery::Delayed));
        assert_eq!(streams.opened(Time(0), peer, kind), [2], "the first is old");
        assert!(matches!(streams.send(peer, kind, 3), Delivery::Sent(_, 3)));
        streams.ended(Time(0) + SETTLED, peer, kind);
        assert_eq!(pause(&mut streams, Time(0) + SETTLED), Duration::ZERO);
    }

    #[test]
    fn the_pause_begins_with_the_failure_and_not_with_the_next_message() {
        let (peer, kind) = PEER;
        let mut streams = OutgoingStreams::default();
        for _ in 0..10 {
            pause(&mut streams, Time(0));
            streams.ended(Time(0), peer, kind);
        }
        assert_eq!(pause(&mut streams, Time(0) + PAUSE.1 / 2), PAUSE.1 / 2);
        // A new certificate closes all streams.
        streams.opened(Time(0) + PAUSE.1, peer, kind);
        assert_eq!(streams.close().count(), 1);
        assert_eq!(pause(&mut streams, Time(0) + PAUSE.1), Duration::ZERO);
    }
}
