//! Joining and leaving: JOIN, JOINREPLY, LEAVE.
//!
//! An introducer is only an address where a new member begins to ask: every member answers JOIN. A joining member
//! asks introducers and members that it knows from an earlier run, again and again, with growing random pauses.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use crate::event::Event;
use crate::identity::NodeId;
use crate::member::Member;
use crate::options::{JOIN_FANOUT, JOIN_PAUSE_MAX, LEAVE_ACKS, LEAVE_TIMEOUT, MAX_JOIN_ADDRESSES};
use crate::packet::{Body, Header};
use crate::pending::{Joining, Leaving};
use crate::record::Liveness;

/// How many neighbours of the joiner, and how many other members, a JOINREPLY should name. The rest follows
/// when the views are compared.
const JOIN_REPLY_NEIGHBOURS: usize = 4;
const JOIN_REPLY_OTHERS: usize = 8;

/// Pause between two rounds of LEAVE.
const LEAVE_PAUSE: Duration = Duration::from_millis(200);

/// Members beside the neighbours that are told of a leave directly.
const LEAVE_OTHERS: usize = 3;

impl Member {
    /// Sets the addresses of the introducers, as they resolve now. A new one is tried at once.
    pub fn set_introducers(&mut self, now: Duration, mut introducers: Vec<SocketAddr>) {
        self.notice_pause(now);
        introducers.sort();
        introducers.dedup();
        introducers.retain(|address| *address != self.me.metadata.address);
        introducers.truncate(MAX_JOIN_ADDRESSES);
        let is_new = |address| !self.introducers.contains(address);
        let has_new = introducers.iter().any(is_new);
        self.introducers = introducers;
        if has_new && let Some(joining) = &mut self.joining {
            *joining = Joining::begin(now);
        }
        self.note_next_deadline(now);
    }

    /// Leaves the gossip group gracefully: tells some members, so that they need not detect a failure. Ends with
    /// [`Event::LeaveDone`], at the latest after [`LEAVE_TIMEOUT`]. After that this member sends nothing.
    pub fn leave(&mut self, now: Duration) {
        if self.leaving.is_some() {
            return;
        }
        // If this process was suspended since the last call, its timeouts restart.
        self.notice_pause(now);
        // Tell the current neighbours on the hash ring (`watched`), which would miss our heartbeats, and a few random others.
        self.refresh_watched(now);
        let mut targets: Vec<NodeId> = self.watched.keys().copied().collect();
        let others = self.others_alive().filter(|id| !targets.contains(id));
        let others: Vec<NodeId> = others.collect();
        targets.extend(self.random.pick(&others, LEAVE_OTHERS));
        // The incarnation can stay: within one incarnation, `Left` overrides every other state.
        self.me.state = Liveness::Left;
        self.publish_myself(now, self.me.incarnation);
        self.leaving = Some(Leaving {
            targets,
            acknowledged: BTreeSet::new(),
            began: now,
            next_at: now,
            until: now + LEAVE_TIMEOUT,
            done: false,
        });
        // Sends the first LEAVE packets.
        self.tick_leave(now);
        // Remembers when the next call is due, so that `notice_pause` can recognise a late one.
        self.note_next_deadline(now);
    }

    /// While this member leaves: sends LEAVE, again and again, to the members that have not acknowledged it. Reports
    /// the end as an event when enough of them have, or when the time is over.
    pub(crate) fn tick_leave(&mut self, now: Duration) {
        let Some(leaving) = self.leaving.as_mut().filter(|leaving| !leaving.done) else {
            return;
        };
        let wanted = LEAVE_ACKS.min(leaving.targets.len());
        if leaving.acknowledged.len() >= wanted || now >= leaving.until {
            leaving.done = true;
            let acknowledged = leaving.acknowledged.len();
            return self.event(Event::LeaveDone { acknowledged });
        }
        if now < leaving.next_at {
            return;
        }
        leaving.next_at = now + LEAVE_PAUSE;
        let mut missing = leaving.targets.clone();
        missing.retain(|id| !leaving.acknowledged.contains(id));
        // An acknowledgement repeats this timestamp, which shows that it answers a LEAVE and no earlier packet.
        let stamp = Self::stamp(now);
        for node_id in missing {
            // Attach our own record, whose state is `Left`.
            self.send_with_records(node_id, &Body::Leave { stamp }, &[self.me.node_id]);
        }
    }

    /// A member that has left, or that a later process under its id has replaced, sends nothing more. It only
    /// counts the answers to its LEAVE.
    pub(crate) fn is_silent(&self) -> bool {
        self.leaving.is_some() || self.is_superseded()
    }

    pub(crate) fn on_packet_while_silent(&mut self, now: Duration, header: &Header, body: &Body) {
        if let Some(leaving) = &mut self.leaving
            && let Body::Ack { echo, origin: None } = *body
            && echo >= Self::stamp(leaving.began)
            && header.target.is_some()
            && leaving.targets.contains(&header.sender)
        {
            leaving.acknowledged.insert(header.sender);
            self.tick_leave(now);
        }
    }

    /// Whether this member sends JOIN, because no member has answered yet, or none answers any more.
    pub fn is_joining(&self) -> bool {
        self.joining.is_some()
    }

    pub(crate) fn begin_joining(&mut self, now: Duration) {
        self.joining = Some(Joining::begin(now));
    }

    /// While this member is joining the gossip group: if the next attempt is due, sends JOIN to some seed addresses and to some
    /// members that it knew earlier. The pause between attempts grows by exponential backoff, up to a limit.
    pub(crate) fn tick_join(&mut self, now: Duration) {
        let Some(joining) = self.joining.as_mut().filter(|it| it.next_at <= now) else {
            return;
        };
        // Wait 75% to 125% of the pause, so that members that start together do not all ask at the same time.
        let jitter = self.random.below(joining.pause.as_micros() as u64 / 2);
        joining.next_at = now + joining.pause * 3 / 4 + Duration::from_micros(jitter);
        joining.pause = (joining.pause * 2).min(JOIN_PAUSE_MAX);
        let addresses = self.join_addresses();
        self.event(Event::JoinSent {
            addresses: addresses.len(),
        });
        for address in addresses {
            self.send_join(now, address);
        }
    }

    /// The addresses to ask in one round, drawn at random: at most two thirds are introducers, and the others
    /// are members that this one has known.
    fn join_addresses(&mut self) -> Vec<SocketAddr> {
        let mut once_known = self.last_known_addresses();
        let not_left = self.map.in_state(|state| state != Liveness::Left);
        let wanted = not_left.filter(|record| !self.expelled.contains(&record.node_id));
        once_known.extend(wanted.map(|record| record.metadata.address));
        once_known.sort();
        once_known.dedup();
        let own = self.me.metadata.address;
        once_known.retain(|address| *address != own && !self.introducers.contains(address));
        let mut addresses = self.random.pick(&self.introducers, JOIN_FANOUT * 2 / 3);
        addresses.extend(self.random.pick(&once_known, JOIN_FANOUT - addresses.len()));
        addresses
    }

    /// Sends a JOIN. It only has the record of this member, because the member at that address may belong to another
    /// cluster. If it does not, the answer and the digests exchange the other records.
    pub(crate) fn send_join(&mut self, now: Duration, address: SocketAddr) {
        let cluster = self.me.metadata.cluster_id;
        let stamp = Self::stamp(now);
        let mut writer = self.writer(None, cluster, &Body::Join { stamp });
        writer.push(&self.me, &BTreeSet::new());
        self.emit_packet(address, writer);
    }

    /// Answers the JOIN packet of a new member, and reports it as an event. The answer has the records of the joiner, of this
    /// member, of the joiner's neighbours on the hash ring, and of a few random others. The joiner gets the rest later by
    /// anti-entropy.
    ///
    /// `echo` is the timestamp of the JOIN, which the answer repeats as proof of receipt. `rejoin`: the joiner was known here
    /// before it restarted.
    pub(crate) fn on_join(&mut self, from: SocketAddr, header: &Header, echo: u64, rejoin: bool) {
        let joiner = header.sender;
        let ring = self.map.ring();
        let mut members = vec![joiner, self.me.node_id];
        members.extend(ring.successors(joiner).take(JOIN_REPLY_NEIGHBOURS));
        members.extend(ring.predecessors(joiner).take(JOIN_REPLY_NEIGHBOURS));
        let others: Vec<NodeId> = ring.iter().collect();
        members.extend(self.random.pick(&others, JOIN_REPLY_OTHERS));
        self.answer(from, header, &Body::JoinReply { echo, rejoin }, &members);
        // The caller has merged the joiner's record into the map already, unless it was refused.
        if let Some(record) = self.map.record(joiner).cloned() {
            self.event(Event::Join {
                record,
                from,
                rejoin,
            });
        }
    }

    pub(crate) fn on_join_reply(&mut self, from: SocketAddr, sender: NodeId, rejoin: bool) {
        if rejoin && !self.rejoin {
            self.rejoin = true;
            self.version += 1;
        }
        self.event(Event::JoinReply {
            node_id: sender,
            from,
            rejoin,
        });
    }

    /// A member that knows this one has written to it.
    pub(crate) fn become_joined(&mut self) {
        self.joining = None;
        if !self.joined {
            self.joined = true;
            self.version += 1;
        }
    }
}
