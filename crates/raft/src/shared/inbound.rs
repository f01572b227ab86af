//! The streams that other nodes have open to this one.

use std::collections::HashMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use raft_core::{Boot, ClusterId, NodeId};
use raft_node::streams::StreamKind;
use tokio::sync::oneshot;
use tonic::Status;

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
    /// replaced, and whether the peer has restarted since (`boot` counts its starts).
    ///
    /// Returns a serial number for [`Streams::remove`], and a receiver that learns when this stream is replaced in turn. If there are too
    /// many streams, only voters are still accepted (rule: asked before taken in).
    pub fn register(
        &self,
        peer: NodeId,
        kind: StreamKind,
        boot: Boot,
        cluster: Option<ClusterId>,
        is_voter: bool,
    ) -> Result<(u64, oneshot::Receiver<Replaced>), Status> {
        let mut by_peer = locked(&self.by_peer);
        // Each peer has two streams.
        let is_full = by_peer.len() >= 2 * MAX_PEERS && !by_peer.contains_key(&(peer, kind));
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
