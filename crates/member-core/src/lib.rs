//! The gossip protocol as a value: which nodes are members, at which addresses, and which of them live.
//!
//! [`Member`] is one member. Datagrams and time go in ([`Member::handle`], [`Member::tick`]), datagrams and
//! events come out ([`Member::poll_output`]). It has no sockets, clocks, threads or random numbers of its own.
//! The daemon and the tests drive the same code, and the same inputs give the same outputs, byte for byte.
//!
//! # What is held of a member
//!
//! Each member keeps a [`Record`] for every node id: incarnation, state, address, and what the node says about
//! itself. Two records of one node can always be compared, and the greater one is kept. So all members come to
//! the same view, whatever is lost, doubled or late. Only a node itself raises its incarnation: a restart
//! raises the upper half, the boot epoch, and an answer to an accusation raises the lower half. So "dead,
//! incarnation 7" is stronger than "alive, incarnation 7" for ever, and "alive, incarnation 8", which only the
//! node itself can say, is stronger than both. A dead member is shown for the cleanup timeout and remembered
//! for a day. After that only its last incarnation is kept (a *tombstone*), so that old news cannot bring it
//! back.
//!
//! # Who watches whom
//!
//! Members are ordered on a ring by (pid, node id); the pid is a hash of the node id ([`NodeId::pid`]). Each
//! member exchanges heartbeats with its two predecessors and two successors. If a neighbour is silent, it is
//! probed, directly and through others. If it does not answer, it is suspected, and if it does not refute the
//! suspicion, it counts as dead. [`Options`] has the times.
//!
//! # How news spreads
//!
//! Every packet carries news. While there is news, a member also sends it to three others every fifth of an
//! interval. Every packet has a hash of its sender's view. If two views differ, the members compare digests of
//! 64 hashes, and send only the parts that differ. Whole views are never exchanged regularly.
//!
//! # How partitions heal
//!
//! The addresses of dead members are kept for a day. In each interval a few members of the cluster contact one
//! of them, or an introducer that is not a known member. Then both sides learn that they count as dead on the
//! other side, raise their incarnations, and the views merge. No person has to do anything.
//!
//! # Fences
//!
//! Members of different clusters do not merge: they refuse each other's packets. A member without a cluster
//! talks to all, but tells a member of a cluster only about nodes of that cluster or of none. A node that joins
//! another cluster counts as departed, not as dead. A packet names the node that it is meant for, and another
//! node on the same address refuses it. If two processes run under one node id, both raise an alarm, and the
//! one with the lower boot epoch is silent until the other is gone.
//!
//! # Lies
//!
//! One forged datagram can bring a member under suspicion, or to a higher boot epoch. It cannot shut the member
//! out: nobody believes a boot epoch that is more than [`MAX_EPOCH_LEAP`] above the known one, so the member
//! can always go higher. And a member becomes silent as the earlier of two processes only after an answer that
//! repeats its own question. No safety depends on gossip, because only the log's configuration says who votes.
//! In a secure cluster, strangers can only send old packets again: see [`Seal`].
//!
//! # What is left out
//!
//! Zones, round-trip times, streams for large messages and adaptive timeouts.

mod duplicate_id;
mod event;
mod gossip;
mod identity;
mod join;
mod map;
mod member;
mod options;
mod packet;
mod pending;
mod receiving;
mod record;
mod ring;
mod seal;
mod sending;
mod update_queue;
mod view;
mod watch;

pub use event::{Counters, Event, Output};
pub use identity::{
    ClusterId, Incarnation, MAX_BOOT_EPOCH, MAX_EPOCH_LEAP, NodeId, Pid, RING_BITS,
};
pub use member::{Identity, Member};
pub use options::{
    FORGET_TIMEOUT, LEAVE_TIMEOUT, MAX_DELTA_PACKETS, MAX_MEMBERS, Options, WATCHERS_PER_SIDE,
};
pub use packet::{
    BUCKETS, Body, Buckets, DecodeError, Header, MAX_PACKET_BYTES, NONCE_BYTES, Origin, Packet,
};
pub use record::{Liveness, MAX_ACCUSERS, MAX_NAME_BYTES, Metadata, Record, Update};
pub use ring::Finger;
pub use seal::Seal;
pub use view::{View, ViewedMember, ViewedSuspicion};
