//! Receiving a packet: the checks, the news in it, and the answer.

use std::net::SocketAddr;
use std::time::Duration;

use crate::event::Event;
use crate::identity::{ClusterId, MAX_EPOCH_LEAP};
use crate::member::Member;
use crate::packet::{Body, Header, Packet};
use crate::record::{Liveness, Update};

impl Member {
    /// Handles one gossip packet. Five kinds of packets are set aside first, and their membership updates are not merged here.
    /// From any other packet this member merges the updates, and then answers it.
    pub(crate) fn on_packet(&mut self, now: Duration, from: SocketAddr, mut packet: Packet) {
        let header = &packet.header;
        // Drop packets for another node before anything else: an eavesdropper can replay our own packets to us.
        if let Some(target) = header.target
            && target != self.me.node_id
        {
            self.counters.refused_other_target += 1;
            return self.event(Event::OtherTarget { from, target });
        }
        // A second process may run under our node id.
        if header.sender == self.me.node_id {
            return self.on_packet_of_own_id(now, from, &packet);
        }
        if let (Some(theirs), Some(ours)) = (header.cluster_id, self.me.metadata.cluster_id)
            && theirs != ours
        {
            self.counters.refused_other_cluster += 1;
            self.event(Event::OtherCluster { from, theirs, ours });
            return self.on_packet_of_other_cluster(now, from, &packet);
        }
        // This member is leaving, or a newer process with its id has replaced it.
        if self.is_silent() {
            return self.on_packet_while_silent(now, header, &packet.body);
        }
        // The packet is from an older process of the sender than the one that is known here.
        if self.is_of_stale_boot(header) {
            return self.on_packet_of_stale_boot(now, from, &packet);
        }
        // Whether the sender has restarted. This must be checked before its new record is merged.
        let rejoin = self.is_known_from_before(header);
        // The packet is a sign of life of its sender.
        self.note_heard(now, header, &packet.body);
        // Merging returns our newer records of members that the sender wrongly believes alive. Send them back.
        let updates = packet.updates.drain(..);
        let corrections = updates.filter_map(|update| self.learn(now, header.sender, update));
        let corrections = corrections.collect();
        self.send_corrections(now, from, header, corrections);
        self.on_body(now, from, &packet, rejoin);
        // Begins anti-entropy if the header's hash of the member list differs from ours.
        self.compare_views(now, from, &packet);
    }

    /// The packet is from an earlier start of its sender than the one that is known here. Either it is late, or the
    /// sender's disk was restored from an image. So the sender gets our record of it, and can raise its boot epoch above
    /// that. Of the packet's news, only that about this member is read, because perhaps nobody else can tell it.
    fn on_packet_of_stale_boot(&mut self, now: Duration, from: SocketAddr, packet: &Packet) {
        let node_id = packet.header.sender;
        self.counters.refused_stale_boot += 1;
        self.event(Event::StaleBoot { node_id, from });
        for Update { record, .. } in &packet.updates {
            if record.node_id == self.me.node_id {
                self.on_record_of_me(now, record);
            }
        }
        if self.may_correct(now, node_id) {
            self.answer(from, &packet.header, &Body::Delta, &[node_id]);
        }
    }

    /// Handles a gossip packet whose sender belongs to another cluster. If our member map has an older record of the sender, it
    /// has moved to that cluster. It is marked as `Left`, because otherwise it would soon be reported as dead.
    fn on_packet_of_other_cluster(&mut self, now: Duration, from: SocketAddr, packet: &Packet) {
        // This member is leaving, or a newer process with its id has replaced it.
        if self.is_silent() {
            return;
        }
        let header = &packet.header;
        // The packet must be newer than our record. But an impossible number of restarts (`epochs`) in between means a forgery.
        let has_moved = self.map.record(header.sender).is_some_and(|held| {
            header.incarnation > held.incarnation
                && header.incarnation.epochs_above(held.incarnation) <= MAX_EPOCH_LEAP
        });
        if has_moved {
            self.declare(now, header.sender, Liveness::Left);
        }
        // The sender still monitors us. Answer with an empty packet: its header tells the sender our cluster.
        if matches!(packet.body, Body::Ping { .. } | Body::Heartbeat { .. }) {
            self.emit_packet(from, self.delta_for(header));
        }
    }

    /// Acts on a gossip packet according to its type. A `stamp` is a timestamp of the sender, which the answer repeats as its
    /// `echo`. So an echo proves that a member is alive and hears us; `on_echo` records that. `rejoin`: the sender was known
    /// here before it restarted.
    ///
    /// SWIM's indirect probe has four packets: A sends `PingReq` to B; B sends the `subject` a `Ping` with A as its `origin`;
    /// the subject sends B an `Ack`; B sends A `Relayed`.
    fn on_body(&mut self, now: Duration, from: SocketAddr, packet: &Packet, rejoin: bool) {
        let (header, sender) = (&packet.header, packet.header.sender);
        let acknowledge = |member: &mut Self, echo, origin| {
            member.answer(from, header, &Body::Ack { echo, origin }, &[]);
        };
        match packet.body {
            Body::Join { stamp } => self.on_join(from, header, stamp, rejoin),
            Body::JoinReply { echo, rejoin } => {
                self.on_echo(now, sender, echo);
                self.on_join_reply(from, sender, rejoin);
            }
            Body::Leave { stamp } => acknowledge(self, stamp, None),
            Body::Heartbeat { stamp, echo } => {
                self.event(Event::Heartbeat(sender));
                self.on_echo(now, sender, echo);
                // Our neighbours (`watched`) get their echo with our next heartbeat. Any other sender needs an `Ack`.
                if !self.watched.contains_key(&sender) {
                    acknowledge(self, stamp, None);
                }
            }
            Body::Ping { stamp, origin } => acknowledge(self, stamp, origin),
            Body::Ack { echo, origin } => {
                self.on_echo(now, sender, echo);
                if let Some(origin) = origin {
                    self.relay_answer(sender, origin);
                }
            }
            Body::PingReq { stamp, subject } => self.probe_for(now, sender, stamp, subject),
            Body::Relayed { echo, subject } => self.on_echo(now, subject, echo),
            Body::Digest { reply, ref buckets } => self.on_digest(from, header, reply, buckets),
            // It carries only membership updates, which the caller has merged.
            Body::Delta => {}
        }
    }

    /// The cluster whose records both the sender and this member may know: the one that either of them belongs
    /// to.
    pub(crate) fn shared_cluster(&self, theirs: Option<ClusterId>) -> Option<ClusterId> {
        self.me.metadata.cluster_id.or(theirs)
    }

    fn is_of_stale_boot(&self, header: &Header) -> bool {
        self.map.get(header.sender).is_some_and(|entry| {
            entry.record.metadata.boot_nonce != header.boot_nonce
                && entry.record.incarnation >= header.incarnation
        })
    }

    fn is_known_from_before(&self, header: &Header) -> bool {
        let known = self.map.last_incarnation(header.sender);
        known.is_some_and(|known| known.boot_epoch() < header.incarnation.boot_epoch())
    }

    fn note_heard(&mut self, now: Duration, header: &Header, body: &Body) {
        self.heard_anyone_at = now;
        if header.target.is_some() && !matches!(body, Body::Join { .. }) {
            self.become_joined();
        }
        if let Some(entry) = self.map.get_mut(header.sender)
            && entry.record.metadata.boot_nonce == header.boot_nonce
        {
            entry.heard_at = now;
            if let Body::Heartbeat { stamp, .. } = body {
                entry.its_stamp = *stamp;
            }
        }
    }
}
