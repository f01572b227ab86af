//! Converts the core's types to gRPC messages.

use std::time::Duration;

use member_core::{Liveness, RING_BITS, Record};
use wire::member::{Finger, MemberNode, MemberState, SelfReply, Stranger, Suspicion};

use crate::handle::Published;

/// Builds the gossip daemon's answer to the gRPC calls `Self` and `Watch` from the state that the gossip loop has `published`.
/// The members form a Chord ring, and a `pid` is a member's position on that ring. Points in time become ages at `now`.
/// `introducers` are the configured seed nodes, which this node asks when it joins.
pub(crate) fn self_reply(
    published: &Published,
    introducers: &[String],
    now: Duration,
) -> SelfReply {
    let view = &*published.view;
    let millis_since = |at: Duration| now.saturating_sub(at).as_millis() as u64;
    let member_map = view.members.iter().map(|member| {
        let is_me = member.record.node_id == view.me.node_id;
        // This node gets no heartbeats from itself, so its own age is 0.
        let heard_at = if is_me { now } else { member.heard_at };
        member_node(&member.record, millis_since(heard_at))
    });
    let fingers = view.fingers.iter().map(|finger| Finger {
        exponent: finger.exponent,
        start: finger.start.0,
        pid: finger.pid.0,
    });
    let suspicions = view.suspicions.iter().map(|suspicion| Suspicion {
        pid: suspicion.node_id.pid().0,
        since_ms: millis_since(suspicion.since),
        accusers: suspicion.accusers.iter().map(|it| it.pid().0).collect(),
    });
    let strangers = published.strangers.iter();
    let strangers = strangers.map(|(address, cluster)| Stranger {
        address: address.to_string(),
        cluster_id: wire::id_bytes(cluster.0),
    });
    SelfReply {
        // Chord's name for the number of bits of a ring position.
        m: RING_BITS,
        pid: view.me.pid().0,
        member_map: member_map.collect(),
        finger_table: fingers.collect(),
        suspicion_map: suspicions.collect(),
        // Whether the member that let this node join knew it from an earlier start.
        rejoin: view.rejoin,
        node_id: wire::id_bytes(view.me.node_id.0),
        // The count of this node's starts. It is the upper half of the SWIM incarnation number.
        boot_epoch: view.me.incarnation.boot_epoch().into(),
        incarnation: view.me.incarnation.value(),
        view_version: published.version,
        joined: view.joined,
        introducers: introducers.to_vec(),
        // Whether this node is the first seed node in the list. Only that node may found a cluster by itself.
        first_introducer: published.first_introducer,
        // Two messages for operators, usually empty: which nodes do not answer a join, and which setting is wrong.
        waits_for: published.waits_for.clone(),
        trouble: published.trouble.clone(),
        // Members of other clusters that have sent packets to this node.
        strangers: strangers.collect(),
    }
}

/// Converts the gossip `record` of one member into its gRPC message. `heard_ms_ago` is the time since the last news of that
/// member.
fn member_node(record: &Record, heard_ms_ago: u64) -> MemberNode {
    let metadata = &record.metadata;
    let cluster_id = metadata.cluster_id.map(|id| wire::id_bytes(id.0));
    let state = match record.state {
        Liveness::Alive => MemberState::Alive,
        Liveness::Suspect => MemberState::Suspect,
        Liveness::Dead => MemberState::Dead,
        Liveness::Left => MemberState::Left,
    };
    MemberNode {
        // The member's position on the Chord ring.
        pid: record.pid().0,
        node_id: wire::id_bytes(record.node_id.0),
        ip: metadata.address.ip().to_string(),
        gossip_port: metadata.address.port().into(),
        raft_port: metadata.raft_port.into(),
        name: metadata.name.clone(),
        state: state.into(),
        incarnation: record.incarnation.value(),
        // Empty if the member has named no cluster.
        cluster_id: cluster_id.unwrap_or_default(),
        heard_ms_ago,
        // Whether the member's Raft daemon has reported its port and cluster yet.
        raft_announced: metadata.raft_announced,
    }
}
