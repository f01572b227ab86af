//! The streams that other nodes have open to this one.

use std::collections::HashMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use raft_core::{Boot, ClusterId, NodeId};
use raft_node::streams::StreamKind;
use tokio::sync::oneshot;
use tonic::Status;
use wire::raft::Hello;

use crate::limits::MAX_PEERS;
use crate::locked;

#[derive(Default)]
pub struct Streams {
    by_peer: Mutex<HashMap<(NodeId, StreamKind), Inbound>>,
    serials: AtomicU64,
}

struct Inbound {
    serial: u64,
    boot: Boot,
    /// From the Hello. The word is different for each process of the peer, also if two have the same `boot`.
    word: u64,
    stream_number: u64,
    cluster: Option<ClusterId>,
    /// Told when a newer stream of the same peer takes the place of this one.
    replaced: oneshot::Sender<Replaced>,
}

/// A newer stream of the same peer has taken the place of this one.
pub struct Replaced {
    /// The peer has restarted: the process behind this stream is gone.
    pub restarted: bool,
}

impl Streams {
    /// Registers a stream that a peer has opened. A peer has one stream of each kind, so an older one is told that it was
    /// replaced, and whether the peer has restarted since (`boot` counts its starts). A stream that arrives after a newer one of the
    /// same process is refused.
    ///
    /// Returns a serial number for [`Streams::remove`], and a receiver that learns when this stream is replaced in turn. If there are too
    /// many streams, only voters are still accepted (rule: asked before taken in).
    pub fn register(
        &self,
        peer: NodeId,
        kind: StreamKind,
        hello: &Hello,
        cluster: Option<ClusterId>,
        is_voter: bool,
    ) -> Result<(u64, oneshot::Receiver<Replaced>), Status> {
        let mut by_peer = locked(&self.by_peer);
        let (boot, word, stream_number) = (hello.boot, hello.word, hello.stream_number);
        let present = by_peer.get(&(peer, kind));
        if present.is_some_and(|it| it.word == word && it.stream_number > stream_number) {
            return Err(Status::aborted("a newer stream is open already"));
        }
        // Each peer has two streams.
        let is_full = by_peer.len() >= 2 * MAX_PEERS && present.is_none();
        if is_full && !is_voter {
            return Err(Status::resource_exhausted(
                "too many nodes have a stream to this one",
            ));
        }
        let (replaced, receiver) = oneshot::channel();
        let serial = self.serials.fetch_add(1, Ordering::Relaxed);
        let inbound = Inbound {
            serial,
            boot,
            word,
            stream_number,
            cluster,
            replaced,
        };
        if let Some(old) = by_peer.insert((peer, kind), inbound) {
            let _ = old.replaced.send(Replaced {
                restarted: old.boot != boot,
            });
        }
        Ok((serial, receiver))
    }

    /// Removes the stream with that serial number, which has ended.
    pub fn remove(&self, peer: NodeId, kind: StreamKind, serial: u64) {
        let mut by_peer = locked(&self.by_peer);
        let present = by_peer.get(&(peer, kind));
        if present.is_some_and(|inbound| inbound.serial == serial) {
            by_peer.remove(&(peer, kind));
        }
    }

    /// The cluster of a node that has a stream to this one now.
    pub fn cluster_heard(&self) -> Option<ClusterId> {
        locked(&self.by_peer)
            .values()
            .find_map(|inbound| inbound.cluster)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn an_old_stream_that_arrives_late_does_not_replace_a_newer_one() {
        let streams = Streams::default();
        let open = |boot, word, stream_number| {
            let hello = Hello {
                boot,
                word,
                stream_number,
                ..Hello::default()
            };
            let registered = streams.register(NodeId(1), StreamKind::Bulk, &hello, None, true);
            registered.map(|(_, replaced)| replaced)
        };
        let mut newer = open(1, 11, 8).unwrap();
        assert!(open(1, 11, 7).is_err());
        assert!(newer.try_recv().is_err(), "it was not replaced");
        let mut newest = open(1, 11, 9).unwrap();
        assert!(!newer.try_recv().unwrap().restarted);
        // The next process counts anew. This one is an older program, which does not count at all.
        let mut unnumbered = open(2, 13, 0).unwrap();
        assert!(newest.try_recv().unwrap().restarted);
        open(2, 13, 0).unwrap();
        assert!(!unnumbered.try_recv().unwrap().restarted);
    }
}
