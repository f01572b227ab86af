//! What is known about one member, and which of two records is the newer.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use crate::identity::{ClusterId, Incarnation, NodeId, Pid};

/// Longest name of a node, in bytes.
pub const MAX_NAME_BYTES: usize = 64;

/// Most accusers that are kept of one suspicion: a member has no more watchers.
pub const MAX_ACCUSERS: usize = 4;

/// The state of a member, as others see it. Within one incarnation a state that is later in this list replaces an
/// earlier one. The numbers are those in packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Liveness {
    /// It answers, or nobody has noticed that it does not.
    Alive = 0,
    /// It does not answer a watcher, and can still refute that.
    Suspect = 1,
    /// It did not refute the suspicion in time.
    Dead = 2,
    /// It said goodbye.
    Left = 3,
}

impl Liveness {
    /// Alive or suspect: still on the ring.
    pub fn is_live(self) -> bool {
        matches!(self, Self::Alive | Self::Suspect)
    }
}

/// What a member says about itself. Each change raises its incarnation.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Metadata {
    /// A new random number at each start. It tells two processes apart that run under one node id.
    pub boot_nonce: u64,
    /// Where the other members reach its gossip.
    pub address: SocketAddr,
    /// Port of the node's `raft`; 0 until that has announced itself.
    pub raft_port: u16,
    /// The node's `raft` has announced itself, so that no `cluster_id` means an empty disk.
    pub raft_announced: bool,
    /// At most [`MAX_NAME_BYTES`], no control characters.
    pub name: String,
    /// The cluster whose founding entry is durable in that node's log.
    pub cluster_id: Option<ClusterId>,
}

/// What is known of one member.
///
/// Records of one node are compared by (incarnation, state, metadata), and the greater one is kept. So it does
/// not matter in which order news arrives, nor how often. Metadata decide only when two processes run under one
/// id.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Record {
    /// The node.
    pub node_id: NodeId,
    /// Only the node itself raises it.
    pub incarnation: Incarnation,
    /// Its state, as others see it.
    pub state: Liveness,
    /// What the node says about itself.
    pub metadata: Metadata,
}

impl Record {
    /// The member's place on the ring.
    pub fn pid(&self) -> Pid {
        self.node_id.pid()
    }

    /// Whether a member of `cluster` may know this record: it is of the same cluster, or one of the two has
    /// none.
    pub fn belongs_with(&self, cluster: Option<ClusterId>) -> bool {
        match (self.metadata.cluster_id, cluster) {
            (Some(theirs), Some(ours)) => theirs == ours,
            _ => true,
        }
    }
}

/// A record in a packet, with the members that accuse if it is a suspicion.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Update {
    /// The record itself.
    pub record: Record,
    /// At most [`MAX_ACCUSERS`]; only with [`Liveness::Suspect`].
    pub accusers: BTreeSet<NodeId>,
}

/// Whether a member can live at this address at all. Packets that say otherwise are refused.
pub fn is_usable_address(address: &SocketAddr) -> bool {
    let ip_is_usable = match address.ip() {
        IpAddr::V4(ip) => !ip.is_unspecified() && !ip.is_multicast() && !ip.is_broadcast(),
        IpAddr::V6(ip) => !ip.is_unspecified() && !ip.is_multicast(),
    };
    ip_is_usable && address.port() != 0
}

/// A name that packets can carry: control characters replaced, cut at [`MAX_NAME_BYTES`].
pub fn usable_name(name: &str) -> String {
    let mut usable = String::new();
    for c in name.chars().map(|c| if c.is_control() { '?' } else { c }) {
        if usable.len() + c.len_utf8() > MAX_NAME_BYTES {
            break;
        }
        usable.push(c);
    }
    usable
}
