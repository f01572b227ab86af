//! Building packets: first what each must have, then as much news as fits.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use crate::event::{Event, Output};
use crate::identity::{ClusterId, NodeId};
use crate::member::Member;
use crate::packet::{Body, Header, PacketWriter};
use crate::record::{Record, State};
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

    pub(crate) fn accusers_of(&self, node_id: NodeId) -> BTreeSet<NodeId> {
        let suspicion = self.suspicions.get(&node_id);
        suspicion.map_or_else(BTreeSet::new, |suspicion| suspicion.accusers.clone())
    }

    /// Begins a packet from this member. `cluster` selects the part of the view whose hash is in the header.
    pub(crate) fn writer(
        &self,
        target: Option<NodeId>,
        cluster: Option<ClusterId>,
        body: &Body,
    ) -> PacketWriter {
        let header = Header {
            sender: self.me.node_id,
            incarnation: self.me.incarnation,
            boot_nonce: self.me.metadata.boot_nonce,
            cluster_id: self.me.metadata.cluster_id,
            target,
            view_hash: self.map.view_hash(cluster),
        };
        PacketWriter::new(&header, body)
    }

    pub(crate) fn put_out(&mut self, to: SocketAddr, writer: PacketWriter) {
        let bytes = writer.finish();
        self.counters.packets_sent += 1;
        self.counters.bytes_sent += bytes.len() as u64;
        self.output.push_back(Output::Send { to, bytes });
    }

    /// Sends a packet with the records of `first`, and then as much queued news as fits. Records of other
    /// clusters than `cluster` are left out.
    pub(crate) fn send(
        &mut self,
        to: SocketAddr,
        target: Option<NodeId>,
        cluster: Option<ClusterId>,
        body: &Body,
        first: &[NodeId],
    ) {
        let mut writer = self.writer(target, cluster, body);
        let mut written = BTreeSet::new();
        for node_id in first {
            if let Some(entry) = self.map.get(*node_id)
                && entry.record.belongs_with(cluster)
                && written.insert(*node_id)
                && !writer.push(&entry.record, &self.accusers_of(*node_id))
            {
                return self.put_out(to, writer);
            }
        }
        let mut sent = Vec::new();
        for node_id in self.queue.iter() {
            let Some(entry) = self.map.get(node_id) else {
                continue;
            };
            let needless = Some(node_id) == target && entry.record.state == State::Alive;
            if needless || written.contains(&node_id) || !entry.record.belongs_with(cluster) {
                continue;
            }
            if !writer.push(&entry.record, &self.accusers_of(node_id)) {
                break;
            }
            sent.push(node_id);
        }
        let budget = UpdateQueue::budget(self.map.ring().len());
        for node_id in sent {
            self.queue.note_sent(node_id, budget);
        }
        self.put_out(to, writer);
    }

    /// Answers a packet.
    pub(crate) fn answer(&mut self, from: SocketAddr, header: &Header, body: &Body) {
        let cluster = self.shared_cluster(header.cluster_id);
        self.send(from, Some(header.sender), cluster, body, &[]);
    }

    /// Sends a packet to a member. If the member is accused, the accusation comes first.
    pub(crate) fn send_to_member(&mut self, node_id: NodeId, body: &Body) {
        let Some(entry) = self.map.get(node_id) else {
            return;
        };
        let address = entry.record.metadata.address;
        let cluster = self.shared_cluster(entry.record.metadata.cluster_id);
        let accused = entry.record.state != State::Alive;
        let first: &[NodeId] = if accused { &[node_id] } else { &[] };
        self.send(address, Some(node_id), cluster, body, first);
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

    /// Sends newer records (`answers`) to a member that has sent old ones. If this member's record of the sender
    /// itself says something wrong, the sender gets it, too, so that it can refute it.
    pub(crate) fn answer_old_news(
        &mut self,
        now: Duration,
        from: SocketAddr,
        header: &Header,
        answers: Vec<Record>,
    ) {
        let sender = header.sender;
        let held = self.map.get(sender).map(|entry| &entry.record);
        // The record is also wrong if it names another cluster. Members of the sender's cluster do not have this
        // record, so they cannot tell the sender.
        let accused = held.filter(|held| {
            let is_wrong =
                held.state != State::Alive || held.metadata.cluster_id != header.cluster_id;
            is_wrong && held.incarnation >= header.incarnation
        });
        let mut answers = answers;
        if let Some(accused) = accused.cloned()
            && !answers.contains(&accused)
            && self.may_correct(now, sender)
        {
            answers.insert(0, accused);
        }
        if answers.is_empty() {
            return;
        }
        let cluster = self.shared_cluster(header.cluster_id);
        let mut writer = self.writer(Some(sender), cluster, &Body::Delta);
        for record in &answers {
            let accusers = self.accusers_of(record.node_id);
            let may_hold = record.node_id == sender || record.belongs_with(cluster);
            if may_hold && !writer.push(record, &accusers) {
                break;
            }
        }
        self.put_out(from, writer);
    }
}
