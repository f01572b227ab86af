//! One member as a value: packets and time in, packets and events out.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use crate::event::{Counters, Event, Output};
use crate::identity::{ClusterId, Incarnation, NodeId, Random};
use crate::map::{MemberMap, Merged, Retired};
use crate::options::{MAX_JOIN_ADDRESSES, Options};
use crate::packet::{DecodeError, Packet};
use crate::pending::{Duplicate, Joining, Leaving, Probe, Suspicion};
use crate::record::{Liveness, MAX_ACCUSERS, Metadata, Record, Update, usable_name};
use crate::update_queue::UpdateQueue;

/// What a member knows about itself when it starts.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Identity {
    /// 128 random bits, made once.
    pub node_id: NodeId,
    /// How often it has started on this data directory, from 1. Must be durable before the first packet.
    pub boot_epoch: u32,
    /// Random, drawn at each start.
    pub boot_nonce: u64,
    /// Where others reach the gossip of this member.
    pub address: SocketAddr,
    /// The node's name; control characters are replaced, and it is cut at 64 bytes.
    pub name: String,
}

/// A member of the ring.
///
/// The caller's duties:
/// 1. Times are durations since any fixed instant on one monotonic clock, and never go back.
/// 2. Hand in every datagram ([`Member::handle`]), and call [`Member::tick`] at
///    [`Member::next_deadline`]. If a call is more than a gossip interval late, the process must have stood
///    still. Then the silence of others during that time does not count against them.
/// 3. After each call take all outputs ([`Member::poll_output`]), in order.
///
/// No bytes from the network can cause a panic, and the output of one call is limited.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Member {
    pub(crate) options: Options,
    pub(crate) random: Random,
    pub(crate) me: Record,
    /// All members, this one included.
    pub(crate) map: MemberMap,
    /// The neighbours with which heartbeats are exchanged, and since when.
    pub(crate) watched: BTreeMap<NodeId, Duration>,
    pub(crate) probes: BTreeMap<NodeId, Probe>,
    pub(crate) suspicions: BTreeMap<NodeId, Suspicion>,
    /// When the caller should call again at the latest. If the call comes much later, the process was paused.
    pub(crate) expected_call: Duration,
    /// After a pause, no member is accused before this time.
    pub(crate) may_accuse_from: Duration,
    /// News that is still to be sent.
    pub(crate) queue: UpdateQueue,
    /// When the next heartbeats are due, and how many rounds of them there were.
    pub(crate) beat_at: Duration,
    pub(crate) beats: u64,
    /// When the next round of gossip is due, if there is news, and when the last one was.
    pub(crate) gossip_at: Option<Duration>,
    pub(crate) gossiped_at: Option<Duration>,
    /// No digest is sent before this time.
    pub(crate) next_digest_at: Duration,
    pub(crate) joining: Option<Joining>,
    pub(crate) leaving: Option<Leaving>,
    pub(crate) introducers: Vec<SocketAddr>,
    /// Addresses of members from an earlier run, and of those that were forgotten after a day, each with its id if that is known.
    pub(crate) last_known: Vec<(SocketAddr, Option<NodeId>)>,
    /// See [`Member::set_expelled`].
    pub(crate) expelled: BTreeSet<NodeId>,
    pub(crate) heard_anyone_at: Duration,
    /// A member that knows this one has written to it.
    pub(crate) joined: bool,
    /// The others knew this node from an earlier start.
    pub(crate) rejoin: bool,
    /// Another process that uses the same node id, as far as this one knows.
    pub(crate) duplicate: Option<Duplicate>,
    /// Rises with each change of what [`Member::view`] shows.
    pub(crate) version: u64,
    pub(crate) counters: Counters,
    pub(crate) output: VecDeque<Output>,
}

impl Member {
    /// Creates the gossip state of a node that has just started. It knows only itself, and begins by trying to join. `seed`
    /// decides its random numbers. `last_known` are addresses and ids of members from an earlier run, which are tried as well as the
    /// configured seed addresses ([`Member::set_introducers`]).
    pub fn new(
        identity: Identity,
        options: Options,
        mut last_known: Vec<(SocketAddr, Option<NodeId>)>,
        now: Duration,
        seed: u64,
    ) -> Self {
        let mut random = Random::new(seed);
        let me = Record {
            node_id: identity.node_id,
            // `boot_epoch` counts this node's starts, so this record overrides those of earlier starts.
            incarnation: Incarnation::first_of(identity.boot_epoch),
            state: Liveness::Alive,
            metadata: Metadata {
                boot_nonce: identity.boot_nonce,
                address: identity.address,
                // The Raft daemon reports its port and its cluster later, through `announce`.
                raft_port: 0,
                raft_announced: false,
                name: usable_name(&identity.name),
                cluster_id: None,
            },
        };
        let mut map = MemberMap::default();
        map.merge(&me, now, options.cleanup_timeout);
        // So that members which start together do not send their heartbeats together.
        let stagger = Duration::from_micros(random.below(options.interval().as_micros() as u64));
        last_known.truncate(MAX_JOIN_ADDRESSES);
        Self {
            options,
            random,
            me,
            map,
            // The failure detector: the neighbours that exchange heartbeats with this member, and the checks of silent ones.
            watched: BTreeMap::new(),
            probes: BTreeMap::new(),
            suspicions: BTreeMap::new(),
            // These two keep a process that was suspended from accusing others of silence.
            expected_call: now,
            may_accuse_from: now,
            queue: UpdateQueue::default(),
            // The time of the next heartbeat, and the number of heartbeats so far.
            beat_at: now + stagger,
            beats: 0,
            gossip_at: None,
            gossiped_at: None,
            // Limits the rate of anti-entropy.
            next_digest_at: now,
            joining: Some(Joining::begin(now)),
            leaving: None,
            introducers: Vec::new(),
            last_known,
            expelled: BTreeSet::new(),
            heard_anyone_at: now,
            joined: false,
            rejoin: false,
            // No second process with this node id is known.
            duplicate: None,
            version: 1,
            counters: Counters::default(),
            output: VecDeque::new(),
        }
    }

    /// Reads one datagram, and acts on it. If it cannot be read, only counts it.
    pub fn handle(&mut self, now: Duration, from: SocketAddr, bytes: &[u8]) {
        if self.notice_pause(now) {
            self.run_timers(now);
        }
        self.counters.packets_received += 1;
        self.counters.bytes_received += bytes.len() as u64;
        match Packet::decode(bytes) {
            Ok(packet) => self.on_packet(now, from, packet),
            Err(error) => self.refuse(from, error),
        }
        self.note_next_deadline(now);
    }

    /// Counts and reports a datagram that cannot be read, or that the seal has refused ([`crate::Seal::read`]).
    pub fn refuse(&mut self, from: SocketAddr, error: DecodeError) {
        match error {
            DecodeError::UnknownType(_) => self.counters.refused_unknown_type += 1,
            DecodeError::Unsealed => self.counters.refused_unsealed += 1,
            _ => self.counters.refused_malformed += 1,
        }
        self.event(Event::Malformed { from, error });
    }

    /// Does what is due.
    pub fn tick(&mut self, now: Duration) {
        self.notice_pause(now);
        self.run_timers(now);
        self.note_next_deadline(now);
    }

    /// Remembers when the next call is due. If that time is already over, for example because a suspicion was
    /// confirmed late, the call counts as due now, so that it does not look late.
    pub(crate) fn note_next_deadline(&mut self, now: Duration) {
        self.expected_call = self.next_deadline().max(now);
    }

    fn run_timers(&mut self, now: Duration) {
        self.tick_duplicate(now);
        if self.is_silent() {
            self.tick_leave(now);
            // A silent member does not run the other timers. Move them on, or they would stay overdue.
            self.reschedule_heartbeat(now);
            return;
        }
        self.tick_join(now);
        self.tick_retirements(now);
        self.tick_watch(now);
        self.tick_beat(now);
        self.tick_gossip(now);
    }

    /// When [`Member::tick`] has something to do next.
    pub fn next_deadline(&self) -> Duration {
        let mut deadline = self.beat_at;
        let mut consider = |at: Option<Duration>| deadline = deadline.min(at.unwrap_or(deadline));
        consider(self.duplicate.as_ref().map(|it| it.next_at.min(it.until)));
        consider(self.leaving.as_ref().and_then(Leaving::deadline));
        if !self.is_silent() {
            consider(self.joining.as_ref().map(|joining| joining.next_at));
            consider(self.map.next_retirement());
            consider(self.next_watch_deadline());
            consider(self.gossip_at);
        }
        deadline
    }

    /// The next output, oldest first.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.output.pop_front()
    }

    /// The local Raft daemon reports its port and its cluster. If they have changed, this member gossips them under a higher
    /// incarnation (record version), and drops the members of other clusters. A member that is leaving changes nothing.
    pub fn announce(&mut self, now: Duration, raft_port: u16, cluster_id: Option<ClusterId>) {
        // If this process was suspended since the last call, its timeouts restart.
        self.notice_pause(now);
        let own = &mut self.me.metadata;
        let is_unchanged =
            own.raft_announced && (own.raft_port, own.cluster_id) == (raft_port, cluster_id);
        if self.leaving.is_none() && !is_unchanged {
            (own.raft_announced, own.raft_port, own.cluster_id) = (true, raft_port, cluster_id);
            self.publish_myself(now, self.me.incarnation.next());
            if let Some(cluster_id) = cluster_id {
                // Members of other clusters leave the map, and so also the failure detector and the gossip queue.
                for node_id in self.map.remove_foreign(cluster_id, now) {
                    self.counters.refused_foreign_records += 1;
                    self.suspicions.remove(&node_id);
                    self.probes.remove(&node_id);
                    self.queue.remove(node_id);
                }
                // The dropped members may have been our heartbeat neighbours.
                self.refresh_watched(now);
            }
        }
        // Remembers when the next call is due, so that `notice_pause` can recognise a late one.
        self.note_next_deadline(now);
    }

    /// This member has a new address. It joins again, so that all who knew the old address hear of the new one
    /// at once. It also contacts members that count as dead here, because they may only have been out of reach.
    pub fn set_address(&mut self, now: Duration, address: SocketAddr) {
        self.notice_pause(now);
        let from = self.me.metadata.address;
        if self.leaving.is_none() && from != address {
            self.me.metadata.address = address;
            self.publish_myself(now, self.me.incarnation.next());
            self.begin_joining(now);
            self.event(Event::Moved { from, to: address });
        }
        self.note_next_deadline(now);
    }

    /// Returns whether this process has stood still, which shows in a call that comes much later than it was due.
    /// Others were not heard during that time, but that is not their fault. So all timeouts begin anew, and nobody is
    /// accused for a while. The caller must call [`Self::note_next_deadline`] afterwards, or the same pause is noticed
    /// twice.
    pub(crate) fn notice_pause(&mut self, now: Duration) -> bool {
        let late = now.saturating_sub(self.expected_call);
        if late <= self.options.pause_threshold() {
            return false;
        }
        self.counters.pauses += 1;
        let late_ms = late.as_millis() as u64;
        self.event(Event::Paused { late_ms });
        self.restart_timeouts(now);
        self.ask_duplicate_anew(now);
        self.heard_anyone_at = now;
        // An overdue heartbeat is sent once, not once for every missed interval.
        self.reschedule_heartbeat(now);
        true
    }

    fn reschedule_heartbeat(&mut self, now: Duration) {
        if self.beat_at <= now {
            self.beat_at = match self.is_silent() {
                true => now + self.options.interval(),
                false => now,
            };
        }
    }

    /// Merges one gossiped record (`update`), which the member `via` has sent, into the member map, and reacts to the result.
    /// `accusers` are the members that suspect the record's node.
    ///
    /// Returns a correction for the caller to send back, if `via` believes that a member lives which is dead or gone here. In
    /// this way a member that wrongly counts as dead hears of it, and can refute it.
    pub(crate) fn learn(&mut self, now: Duration, via: NodeId, update: Update) -> Option<Record> {
        let Update { record, accusers } = update;
        let node_id = record.node_id;
        // News about this member itself.
        if node_id == self.me.node_id {
            self.on_record_of_me(now, &record);
            return None;
        }
        // Members of other clusters are not stored.
        if !record.belongs_with(self.me.metadata.cluster_id) {
            self.counters.refused_foreign_records += 1;
            return None;
        }
        match self.map.merge(&record, now, self.options.cleanup_timeout) {
            Merged::New { instead_of } => {
                // The map was full, and has evicted a dead or departed member.
                if let Some(gone) = instead_of {
                    self.on_forgotten(gone);
                }
                // `None`: the member had no previous state here.
                self.on_new_record(now, via, record, None, accusers);
            }
            Merged::Changed { before } => {
                self.on_new_record(now, via, record, Some(before), accusers);
            }
            // A known suspicion may come with further accusers, which confirm it.
            Merged::Same => self.add_accusers(now, node_id, &accusers),
            Merged::Older => {
                // Our record is newer. Correct the sender only if it has missed that the member died or left.
                let held = self.map.record(node_id)?;
                return (!held.state.is_live() && record.state.is_live()).then(|| held.clone());
            }
            Merged::Forgotten(known) => {
                // The member was deleted here at the incarnation `known`. If it is the sender itself, tell it that it counts as
                // dead, so that it comes back with a higher incarnation.
                let is_sender = node_id == via && record.state.is_live();
                return is_sender.then_some(Record {
                    incarnation: known,
                    state: Liveness::Dead,
                    ..record
                });
            }
            // The incarnation is impossibly high: forged or damaged.
            Merged::Leap => self.reject_incarnation(node_id, record.incarnation),
            Merged::Full => {
                self.counters.refused_full += 1;
                self.event(Event::Full(node_id));
            }
        }
        None
    }

    /// Reacts to a new or changed record in the member map, which came from the member `via`. `before` is the previous state of
    /// the record's member; `None` if it was unknown. `accusers` are the members that suspect it. Updates the failure detector,
    /// reports an event, and gossips the record on.
    fn on_new_record(
        &mut self,
        now: Duration,
        via: NodeId,
        record: Record,
        before: Option<Liveness>,
        mut accusers: BTreeSet<NodeId>,
    ) {
        let node_id = record.node_id;
        // Our own probe goes on only for a suspect, because it may confirm the suspicion.
        if record.state != Liveness::Suspect {
            self.probes.remove(&node_id);
        }
        // An earlier suspicion was about the old record.
        self.suspicions.remove(&node_id);
        match (record.state, before) {
            (Liveness::Alive, None) => self.event(Event::Learned(record)),
            (Liveness::Alive, Some(Liveness::Alive)) => self.event(Event::Changed(record)),
            (Liveness::Alive, Some(_)) => self.event(Event::Revived(record)),
            (Liveness::Suspect, _) => {
                // A suspicion that names no accuser is attributed to its sender.
                if accusers.is_empty() {
                    accusers.insert(via);
                }
                let accuser = accusers.first().copied().unwrap_or(via);
                let since = now;
                let suspicion = Suspicion { since, accusers };
                self.suspicions.insert(node_id, suspicion);
                self.event(Event::Suspected { record, accuser });
            }
            // Nothing to report: this node never knew the member.
            (Liveness::Dead | Liveness::Left, None) => {}
            (Liveness::Dead, Some(_)) => {
                self.counters.failures += 1;
                self.event(Event::Failure(record));
            }
            (Liveness::Left, Some(_)) => self.event(Event::Leave(record)),
        }
        self.spread(now, node_id);
        // Our heartbeat neighbours may have changed.
        self.refresh_watched(now);
        // If the member is now suspect or dead, ping it, so that it can refute that.
        self.follow_accusation(now, via, node_id);
    }

    fn add_accusers(&mut self, now: Duration, node_id: NodeId, accusers: &BTreeSet<NodeId>) {
        let Some(suspicion) = self.suspicions.get_mut(&node_id) else {
            return;
        };
        let count_before = suspicion.accusers.len();
        for accuser in accusers {
            if suspicion.accusers.len() < MAX_ACCUSERS {
                suspicion.accusers.insert(*accuser);
            }
        }
        if suspicion.accusers.len() > count_before {
            self.spread(now, node_id);
        }
    }

    /// Publishes `self.me` under this incarnation.
    pub(crate) fn publish_myself(&mut self, now: Duration, incarnation: Incarnation) {
        let is_raised = incarnation.epochs_above(self.me.incarnation) > 0;
        self.me.incarnation = incarnation;
        self.map.merge(&self.me, now, self.options.cleanup_timeout);
        self.spread(now, self.me.node_id);
        if is_raised {
            self.event(Event::BootEpochRaised(incarnation.boot_epoch()));
        }
    }

    pub(crate) fn reject_incarnation(&mut self, node_id: NodeId, claimed: Incarnation) {
        self.counters.refused_leaps += 1;
        self.event(Event::EpochLeap { node_id, claimed });
    }

    /// Queues a changed record for gossip.
    pub(crate) fn spread(&mut self, now: Duration, node_id: NodeId) {
        self.version += 1;
        self.queue.push(node_id);
        let pause = self.options.gossip_pause();
        let soonest = self.gossiped_at.map_or(now, |at| (at + pause).max(now));
        self.gossip_at = Some(self.gossip_at.map_or(soonest, |at| at.min(soonest)));
    }

    fn tick_retirements(&mut self, now: Duration) {
        for retired in self.map.retire(now) {
            self.version += 1;
            match retired {
                Retired::Hidden(record) => self.event(Event::FailureClean(record)),
                Retired::Forgotten(record) => {
                    if record.state == Liveness::Dead {
                        self.remember_address(record.metadata.address, record.node_id);
                    }
                    self.on_forgotten(record.node_id);
                }
            }
        }
    }

    /// Names all nodes that a person has taken out of the cluster. They get no JOIN any more, unless they are introducers: another
    /// cluster may begin on such a machine, and would take the JOIN as a sign that it was founded by mistake. Pings do no harm,
    /// because they name their target, and every other node drops them.
    pub fn set_expelled(&mut self, expelled: BTreeSet<NodeId>) {
        if expelled != self.expelled {
            self.last_known
                .retain(|(_, id)| id.is_none_or(|id| !expelled.contains(&id)));
            self.expelled = expelled;
            self.version += 1;
        }
    }

    pub(crate) fn last_known_addresses(&self) -> Vec<SocketAddr> {
        self.last_known
            .iter()
            .map(|(address, _)| *address)
            .collect()
    }

    /// Remembers the address of a dead member whose record is dropped. It may only be cut off, and perhaps no
    /// introducer is left through which the two sides could meet again.
    fn remember_address(&mut self, address: SocketAddr, node_id: NodeId) {
        if self.expelled.contains(&node_id) {
            return;
        }
        self.last_known.retain(|(known, _)| *known != address);
        if self.last_known.len() >= MAX_JOIN_ADDRESSES {
            self.last_known.remove(0);
        }
        self.last_known.push((address, Some(node_id)));
    }

    /// The map has no record of this member any more.
    fn on_forgotten(&mut self, node_id: NodeId) {
        self.queue.remove(node_id);
        self.event(Event::Forgotten(node_id));
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::MAX_EPOCH_LEAP;
    use crate::packet::testing::{packet, record};
    use crate::packet::{Body, Header, set_checksum};

    /// Most outputs of one call: answers to a full digest, gossip, probes and a line for each record.
    const MAX_OUTPUTS: usize = 100;

    fn member(cluster_id: Option<ClusterId>) -> Member {
        let identity = Identity {
            node_id: NodeId(77),
            boot_epoch: 3,
            boot_nonce: 5,
            address: SocketAddr::from(([127, 0, 0, 1], 6000)),
            name: "me".to_owned(),
        };
        let now = Duration::from_secs(1);
        let mut member = Member::new(identity, Options::default(), Vec::new(), now, 1);
        member.announce(now, 6004, cluster_id);
        member
    }

    /// The view, but for its version and for when members were heard.
    fn what_is_shown(member: &Member) -> crate::View {
        let mut view = member.view(Duration::ZERO);
        for shown in &mut view.members {
            shown.heard_at = Duration::ZERO;
        }
        view
    }

    fn check_version(member: &Member, before: &crate::View) {
        let now = what_is_shown(member);
        assert!(now.version >= before.version);
        if now.version == before.version {
            assert!(now == *before, "a change of the view, not of its version");
        }
    }

    fn check_outputs(member: &mut Member) {
        let outputs: Vec<Output> = std::iter::from_fn(|| member.poll_output()).collect();
        assert!(
            outputs.len() <= MAX_OUTPUTS,
            "{} outputs of one call",
            outputs.len()
        );
        for output in outputs {
            if let Output::Send { bytes, .. } = output {
                assert!(bytes.len() <= crate::MAX_PACKET_BYTES);
                assert!(Packet::decode(&bytes).is_ok(), "what is sent can be read");
            }
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(300))]

        /// Packets of any content, from anyone, also in our own name, at any time.
        #[test]
        fn no_packets_break_a_member(
            bound in any::<bool>(),
            packets in prop::collection::vec((packet(), any::<[u8; 4]>(), 0..4000_u64), 1..40),
            damage in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..40),
        ) {
            let mut member = member(bound.then_some(ClusterId(1)));
            let mut now = Duration::from_secs(1);
            let mut damage = damage.into_iter();
            for (mut packet, choices, wait_ms) in packets {
                // Few ids, so that the packets meet.
                let few = |byte: u8| NodeId(75 + u128::from(byte % 6));
                packet.header.sender = few(choices[0]);
                packet.header.target = (choices[1] % 4 > 0).then_some(NodeId(77));
                for (i, update) in packet.updates.iter_mut().enumerate() {
                    update.record.node_id = few(choices[2].wrapping_add(i as u8));
                    if choices[3] % 2 == 0 {
                        update.record.incarnation = packet.header.incarnation;
                    }
                }
                let Some(mut bytes) = packet.encode() else { continue };
                if let Some((place, byte)) = damage.next() {
                    let place = place.index(bytes.len());
                    bytes[place] = byte;
                    set_checksum(&mut bytes);
                }
                let before = member.me.incarnation;
                let shown = what_is_shown(&member);
                member.handle(now, SocketAddr::from(([127, 0, 0, 2], 6000)), &bytes);
                check_version(&member, &shown);
                check_outputs(&mut member);
                prop_assert!(member.me.incarnation >= before, "our incarnation never falls");
                let leap = member.me.incarnation.epochs_above(before);
                prop_assert!(leap <= MAX_EPOCH_LEAP, "we are led {} epochs up", leap);
                prop_assert_eq!(member.me.state, Liveness::Alive, "only we let ourselves leave");
                now += Duration::from_millis(wait_ms);
                for _ in 0..20 {
                    if member.next_deadline() > now {
                        break;
                    }
                    let shown = what_is_shown(&member);
                    member.tick(now);
                    check_version(&member, &shown);
                    check_outputs(&mut member);
                }
                let ours = member.me.metadata.cluster_id;
                prop_assert!(member.map.iter().all(|entry| entry.record.belongs_with(ours)));
                prop_assert!(member.next_deadline() > now, "ticks come to an end");
            }
        }

        #[test]
        fn any_bytes_leave_a_member_as_it_was(bytes in prop::collection::vec(any::<u8>(), 0..1300)) {
            let mut member = member(None);
            let view = member.view(Duration::from_secs(1));
            member.handle(Duration::from_secs(1), SocketAddr::from(([127, 0, 0, 2], 9)), &bytes);
            prop_assert_eq!(member.view(Duration::from_secs(1)), view);
        }

        /// A large cluster of members with the longest names: nothing that is sent is too large.
        #[test]
        fn a_large_view_is_sent_in_small_packets(records in prop::collection::vec(record(), 50..300), theirs in any::<[u64; 4]>()) {
            let mut member = member(None);
            let now = Duration::from_secs(1);
            for mut record in records {
                record.state = Liveness::Alive;
                record.metadata.name = "x".repeat(crate::MAX_NAME_BYTES);
                member.learn(now, NodeId(1), Update { record, accusers: BTreeSet::new() });
            }
            while member.poll_output().is_some() {}
            let mut buckets = Box::new([0; crate::BUCKETS]);
            buckets[..4].copy_from_slice(&theirs);
            for body in [Body::Digest { reply: false, buckets }, Body::Join { stamp: 1 }] {
                let header = Header {
                    sender: NodeId(1),
                    incarnation: Incarnation::first_of(1),
                    boot_nonce: 1,
                    cluster_id: None,
                    target: None,
                    view_hash: 0,
                };
                let packet = Packet { header, body, updates: Vec::new() };
                let bytes = packet.encode();
                prop_assert!(bytes.is_some());
                let from = SocketAddr::from(([127, 0, 0, 2], 6000));
                member.handle(now, from, &bytes.unwrap_or_default());
                check_outputs(&mut member);
            }
        }
    }

    #[test]
    fn who_is_forgotten_for_want_of_room_is_told_of_no_more() {
        let mut member = member(None);
        let now = Duration::from_secs(1);
        let learn = |member: &mut Member, id: usize, state: Liveness| {
            let mut record = member.me.clone();
            record.node_id = NodeId(1000 + id as u128);
            record.state = state;
            let accusers = BTreeSet::new();
            member.learn(now, NodeId(1), Update { record, accusers });
        };
        for id in 0..crate::MAX_MEMBERS - 1 {
            learn(&mut member, id, Liveness::Alive);
        }
        let gone = NodeId(1000);
        learn(&mut member, 0, Liveness::Dead);
        assert!(member.queue.iter().any(|queued| queued == gone));
        let version = member.view_version();
        learn(&mut member, crate::MAX_MEMBERS, Liveness::Alive);
        assert!(member.view_version() > version);
        assert!(member.map.get(gone).is_none());
        assert!(member.queue.iter().all(|queued| queued != gone));
        let mut outputs = std::iter::from_fn(|| member.poll_output());
        assert!(outputs.any(|output| output == Output::Event(Event::Forgotten(gone))));
    }
}
