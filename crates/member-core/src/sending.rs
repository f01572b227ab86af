//! Building packets: first what each must have, then as much news as fits.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use crate::event::{Event, Output};
use crate::identity::{ClusterId, NodeId};
use crate::member::Member;
use crate::packet::{Body, Header, PacketWriter};
use crate::record::{Liveness, Record};
use crate::update_queue::UpdateQueue;

impl Member {
    pub(crate) fn event(&mut self, event: Event) {
        self.output.push_back(Output::Event(event));
    }

    /// The time as it is written in packets. Never 0, which means "none".
    pub(crate) fn stamp(now: Duration) -> u64 {
        now.as_micros() as u64 + 1
    }

    /// "Do you hear me?"
    pub(crate) fn ping(now: Duration) -> Body {
        Body::Ping {
            stamp: Self::stamp(now),
            origin: None,
        }
    }

    /// Adds a record to a packet, with the accusers if the member is suspected. Returns `false` if the packet is full.
    pub(crate) fn add_record(&self, writer: &mut PacketWriter, record: &Record) -> bool {
        let (nobody, suspicion) = (BTreeSet::new(), self.suspicions.get(&record.node_id));
        writer.push(record, suspicion.map_or(&nobody, |it| &it.accusers))
    }

    /// Begins a gossip packet from this member to `target`, which is `None` if only an address is known. The header has a hash
    /// of our member list (`view_hash`), by which the receiver notices a difference. The hash covers the live members of
    /// `cluster` and those without a cluster, or all live members if `cluster` is `None`.
    pub(crate) fn writer(
        &self,
        target: Option<NodeId>,
        cluster: Option<ClusterId>,
        body: &Body,
    ) -> PacketWriter {
        let header = Header {
            sender: self.me.node_id,
            incarnation: self.me.incarnation,
            // A random number that identifies this process.
            boot_nonce: self.me.metadata.boot_nonce,
            cluster_id: self.me.metadata.cluster_id,
            target,
            view_hash: self.map.view_hash(cluster),
        };
        PacketWriter::new(&header, body)
    }

    pub(crate) fn emit_packet(&mut self, to: SocketAddr, writer: PacketWriter) {
        let bytes = writer.finish();
        self.counters.packets_sent += 1;
        self.counters.bytes_sent += bytes.len() as u64;
        self.output.push_back(Output::Send { to, bytes });
    }

    /// Sends a packet to the member `target` at the address `to`, and piggybacks membership records on it: first those of the
    /// members in `first`, and then as many queued updates as fit. Records of other clusters than `cluster` are left out.
    fn send(
        &mut self,
        to: SocketAddr,
        target: NodeId,
        cluster: Option<ClusterId>,
        body: &Body,
        first: &[NodeId],
    ) {
        let mut writer = self.writer(Some(target), cluster, body);
        let for_target = |id| self.map.record(id).filter(|it| it.belongs_with(cluster));
        let mut written = BTreeSet::new();
        for record in first.iter().copied().filter_map(for_target) {
            // `add_record` returns false when the packet is full.
            if written.insert(record.node_id) && !self.add_record(&mut writer, record) {
                return self.emit_packet(to, writer);
            }
        }
        let mut sent = Vec::new();
        for record in self.queue.iter().filter_map(for_target) {
            // The target knows that it is alive.
            let needless = record.node_id == target && record.state == Liveness::Alive;
            if needless || written.contains(&record.node_id) {
                continue;
            }
            if !self.add_record(&mut writer, record) {
                break;
            }
            sent.push(record.node_id);
        }
        // An update leaves the queue after `budget` transmissions. Larger clusters need more of them.
        let budget = UpdateQueue::budget(self.map.ring().len());
        for node_id in sent {
            self.queue.note_sent(node_id, budget);
        }
        self.emit_packet(to, writer);
    }

    /// Answers the packet with this header. The answer carries the records of the members in `first`, and news.
    pub(crate) fn answer(
        &mut self,
        to: SocketAddr,
        header: &Header,
        body: &Body,
        first: &[NodeId],
    ) {
        let cluster = self.shared_cluster(header.cluster_id);
        self.send(to, header.sender, cluster, body, first);
    }

    /// Begins an answer that carries only the records which the caller adds.
    pub(crate) fn delta_for(&self, header: &Header) -> PacketWriter {
        let cluster = self.shared_cluster(header.cluster_id);
        self.writer(Some(header.sender), cluster, &Body::Delta)
    }

    /// Sends a packet to a member. If the member is accused, the accusation comes first.
    pub(crate) fn send_to_member(&mut self, node_id: NodeId, body: &Body) {
        let accused = (!self.is_alive(node_id)).then_some(node_id);
        self.send_with_records(node_id, body, accused.as_slice());
    }

    /// Sends a packet to a member, with the records of the members in `first`, and news.
    pub(crate) fn send_with_records(&mut self, node_id: NodeId, body: &Body, first: &[NodeId]) {
        if let Some(Record { metadata, .. }) = self.map.record(node_id) {
            let cluster = self.shared_cluster(metadata.cluster_id);
            self.send(metadata.address, node_id, cluster, body, first);
        }
    }

    /// Whether to tell the member `node_id` now that it counts as dead or suspect. This is limited, because otherwise
    /// two members that accuse each other would send answers for ever.
    pub(crate) fn may_correct(&mut self, now: Duration, node_id: NodeId) -> bool {
        let pause = self.options.gossip_pause();
        let Some(entry) = self.map.get_mut(node_id) else {
            return false;
        };
        let is_due = entry.corrected_at.is_none_or(|at| now >= at + pause);
        if is_due {
            entry.corrected_at = Some(now);
        }
        is_due
    }

    /// Corrects the sender of a gossip packet. `corrections` are our records of dead or departed members that the sender still
    /// believes alive. If our record of the sender itself is wrong (it says suspect, dead or departed), the sender gets that
    /// record too, so that it can refute it with a higher incarnation.
    pub(crate) fn send_corrections(
        &mut self,
        now: Duration,
        from: SocketAddr,
        header: &Header,
        mut corrections: Vec<Record>,
    ) {
        let sender = header.sender;
        // Our record is also wrong if it names another cluster than the sender's header does. A record with a lower incarnation
        // than the header is refuted already.
        let wrong_record = self.map.record(sender).filter(|held| {
            let is_wrong =
                held.state != Liveness::Alive || held.metadata.cluster_id != header.cluster_id;
            is_wrong && held.incarnation >= header.incarnation
        });
        // `may_correct` limits the rate. Otherwise two members that accuse each other would answer each other for ever.
        if let Some(wrong_record) = wrong_record.cloned()
            && !corrections.contains(&wrong_record)
            && self.may_correct(now, sender)
        {
            corrections.insert(0, wrong_record);
        }
        if corrections.is_empty() {
            return;
        }
        let cluster = self.shared_cluster(header.cluster_id);
        let mut writer = self.delta_for(header);
        for record in &corrections {
            // Records of other clusters are not passed on. `add_record` returns false when the packet is full.
            let may_be_sent = record.node_id == sender || record.belongs_with(cluster);
            if may_be_sent && !self.add_record(&mut writer, record) {
                break;
            }
        }
        self.emit_packet(from, writer);
    }
}
