//! How news spreads, and how different views become equal again.
//!
//! Every packet carries news. While there is news, three members get a DELTA every fifth of a gossip interval.
//! How often a record is sent grows with the logarithm of the number of members. If a member still misses
//! something, the view hash in every packet shows it: then two members compare a digest of 64 hashes, and send
//! only the parts that differ.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use crate::event::Event;
use crate::identity::NodeId;
use crate::map::bucket_of;
use crate::member::Member;
use crate::options::MAX_DELTA_PACKETS;
use crate::packet::{BUCKETS, Body, Buckets, Header, Packet};
use crate::record::Liveness;

/// Members that a round of gossip goes to: two along the ring, one anywhere.
const FINGER_TARGETS: usize = 2;
const RANDOM_TARGETS: usize = 1;

/// How many members of the whole cluster contact a dead member in each interval.
const SEEKERS: u64 = 3;

impl Member {
    /// If a round of gossip is due, sends the queued membership updates to a few members, and schedules the next round. No
    /// round is scheduled while the queue is empty.
    pub(crate) fn tick_gossip(&mut self, now: Duration) {
        if self.gossip_at.is_none_or(|at| now < at) {
            return;
        }
        // Drop updates that no current member needs. Members that join later get the whole member list anyway.
        let needless = self.queue.iter().filter(|id| !self.has_audience(*id));
        for node_id in needless.collect::<Vec<_>>() {
            self.queue.remove(node_id);
        }
        if self.queue.is_empty() {
            self.gossip_at = None;
            return;
        }
        for node_id in self.gossip_targets() {
            // Sending fills every packet with updates from the queue. `Delta` is the packet type that carries nothing else.
            self.send_to_member(node_id, &Body::Delta);
        }
        self.gossiped_at = Some(now);
        // An update leaves the queue when it has been sent often enough.
        let more = !self.queue.is_empty();
        self.gossip_at = more.then(|| now + self.options.gossip_pause());
    }

    /// Whether any member needs this record. A living member needs no news of itself, and members of other clusters
    /// do not get it.
    fn has_audience(&self, node_id: NodeId) -> bool {
        let Some(record) = self.map.record(node_id) else {
            return false;
        };
        let is_other = node_id != self.me.node_id && record.state == Liveness::Alive;
        let without = usize::from(self.me.state.is_live()) + usize::from(is_other);
        self.map.audience(record.metadata.cluster_id) > without
    }

    /// Chooses a few members: some at ring distances of 1, 2, 4 and so on, and a random one. In this way each member
    /// gets news from equally many others. (Chord's own fingers would prefer members behind large gaps.)
    fn gossip_targets(&mut self) -> Vec<NodeId> {
        let others: Vec<NodeId> = self.map.ring().successors(self.me.node_id).collect();
        let fingers: Vec<NodeId> = (0..usize::BITS)
            .map_while(|exponent| others.get((1_usize << exponent) - 1).copied())
            .collect();
        let mut targets = self.random.pick(&fingers, FINGER_TARGETS);
        targets.extend(self.random.pick(&others, RANDOM_TARGETS));
        targets.sort();
        targets.dedup();
        targets
    }

    /// Every packet has a hash of the members that its sender knows. If ours differs, sends the sender a *digest*: a
    /// hash for each of 64 parts (`buckets`) of the ring, by which it finds the parts that differ. Digests are limited
    /// to one in each `digest_pause`.
    pub(crate) fn compare_views(&mut self, now: Duration, from: SocketAddr, packet: &Packet) {
        let Packet { header, body, .. } = packet;
        let cluster = self.shared_cluster(header.cluster_id);
        // A digest has been answered already, and a member that leaves needs no news.
        if matches!(body, Body::Digest { .. } | Body::Leave { .. })
            || now < self.next_digest_at
            || header.view_hash == self.map.view_hash(cluster)
        {
            return;
        }
        self.next_digest_at = now + self.options.digest_pause();
        self.counters.digests_sent += 1;
        let (reply, buckets) = (false, Box::new(self.map.buckets(cluster)));
        self.answer(from, header, &Body::Digest { reply, buckets }, &[]);
    }

    /// Anti-entropy: another member has sent a digest of its member list. The members are divided into 64 buckets by their id,
    /// and `theirs` has one hash for each bucket. Sends back our records of the buckets that differ. Also sends our own digest,
    /// so that the other member does the same, unless its digest was already the `reply` to ours.
    pub(crate) fn on_digest(
        &mut self,
        from: SocketAddr,
        header: &Header,
        reply: bool,
        theirs: &Buckets,
    ) {
        // Several clusters may share a network. Compare only the records that both sides may know.
        let cluster = self.shared_cluster(header.cluster_id);
        let ours = self.map.buckets(cluster);
        if ours == *theirs {
            return;
        }
        self.send_differing(from, header, &ours, theirs);
        if !reply {
            let (reply, buckets) = (true, Box::new(ours));
            // `&[]`: no particular records need to go with the digest.
            self.answer(from, header, &Body::Digest { reply, buckets }, &[]);
        }
    }

    /// Anti-entropy: two members have compared their member lists by one hash for each bucket of node ids (`ours`, `theirs`).
    /// Sends the other member, from which `header` came, all our records in the buckets that differ, because a hash does not
    /// tell which record differs. Sends at most `MAX_DELTA_PACKETS` packets.
    fn send_differing(
        &mut self,
        to: SocketAddr,
        header: &Header,
        ours: &Buckets,
        theirs: &Buckets,
    ) {
        // Leave out members of other clusters, and members that have been dead or gone for long (`hidden`).
        let cluster = self.shared_cluster(header.cluster_id);
        let shown = self.map.iter().filter(|entry| !entry.hidden);
        let records = shown.map(|entry| &entry.record).filter(|record| {
            let bucket = bucket_of(record.pid());
            record.belongs_with(cluster) && ours[bucket] != theirs[bucket]
        });
        let mut ids: Vec<NodeId> = records.map(|record| record.node_id).collect();
        // The records may not all fit. Begin at a random bucket, so that repeated exchanges cover all of them. `pid` is the
        // hash of a node id.
        let first = self.random.index(BUCKETS);
        ids.sort_by_key(|id| ((bucket_of(id.pid()) + BUCKETS - first) % BUCKETS, *id));
        let mut ids = ids.into_iter().peekable();
        for _ in 0..MAX_DELTA_PACKETS {
            if ids.peek().is_none() {
                return;
            }
            // Fill one packet. `add_record` returns false when the packet is full.
            let mut writer = self.delta_for(header);
            while let Some(record) = ids.peek().and_then(|id| self.map.record(*id))
                && self.add_record(&mut writer, record)
            {
                ids.next();
            }
            self.emit_packet(to, writer);
        }
    }

    /// Contacts a dead member, which may only have been cut off, or an introducer or former member at whose
    /// address no living member is known. So partitions heal by themselves. In each interval a few members of
    /// the cluster do this.
    pub(crate) fn contact_lost_members(&mut self, now: Duration) {
        let alive = self.others_alive().count() as u64 + 1;
        if self.random.below(alive) >= SEEKERS {
            return;
        }
        let dead = self.map.in_state(|state| state == Liveness::Dead);
        let dead: Vec<NodeId> = dead.map(|record| record.node_id).collect();
        let strangers = self.unknown_addresses();
        let choice = self.random.index(dead.len() + strangers.len());
        if let Some(node_id) = dead.get(choice) {
            self.send_to_member(*node_id, &Self::ping(now));
        } else if let Some(address) = strangers.get(choice - dead.len()) {
            self.send_join(now, *address);
        }
    }

    /// Addresses without a known living member, where one may be: all introducers, and one address of a former
    /// member.
    fn unknown_addresses(&mut self) -> Vec<SocketAddr> {
        let living = self.map.in_state(Liveness::is_live);
        let known: BTreeSet<SocketAddr> = living.map(|it| it.metadata.address).collect();
        let unknown = |addresses: &[SocketAddr]| -> Vec<SocketAddr> {
            let unknown = addresses.iter().filter(|address| !known.contains(address));
            unknown.copied().collect()
        };
        let mut addresses = unknown(&self.introducers);
        let once_known = unknown(&self.last_known_addresses());
        addresses.extend(self.random.pick(&once_known, 1));
        addresses
    }

    /// Joins again if no other member is left, or if none has been heard for long.
    pub(crate) fn notice_orphanhood(&mut self, now: Duration) {
        if self.joining.is_some() {
            return;
        }
        let nobody = self.others_alive().next().is_none();
        if nobody || now.saturating_sub(self.heard_anyone_at) > self.options.orphan_timeout() {
            self.event(Event::Orphaned);
            self.begin_joining(now);
        }
    }
}
