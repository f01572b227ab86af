//! Records and packets with this member's own node id.
//!
//! Most of them say that this member is dead or suspect. It refutes them with a higher incarnation. But a record may
//! also come from another start of this node that seems to be as new as this one or newer. There are two possible
//! reasons. The node's disk was restored from an older image, and the others remember a later start. Or a second
//! process runs with a copy of this identity (a *duplicate*). To find out, this member sends a PING to the address in the
//! record. If no process answers, it takes an incarnation above the remembered one. If a process answers under this
//! id, both raise an alarm, and the one with the lower (boot epoch, nonce) is silent while the other one lives.
//!
//! Such packets can be forged, because id, nonce and address are known to all. A forged packet must not shut
//! this member out. So a boot epoch more than [`MAX_EPOCH_LEAP`] above the known one is not believed, here and
//! by all others; this member can always go above what they were told. It takes a higher epoch only after a
//! PING was not answered, because each new epoch must be written to the disk. And it becomes silent only after
//! an answer that repeats one of its own stamps.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use crate::event::Event;
use crate::identity::{Incarnation, MAX_BOOT_EPOCH, MAX_EPOCH_LEAP};
use crate::member::Member;
use crate::packet::{Body, Packet};
use crate::pending::Duplicate;
use crate::record::{Liveness, Record};

/// How many PINGs another process under our id gets before it counts as gone.
const DUPLICATE_PINGS: u32 = 6;

/// How many pings are remembered, so that an answer to them counts.
const MAX_OPEN_PINGS: usize = 32;

impl Member {
    pub(crate) fn is_superseded(&self) -> bool {
        self.duplicate.as_ref().is_some_and(|it| it.superseded)
    }

    /// Gossip has brought a record about this member itself. If it accuses this member, this member refutes it with a
    /// higher incarnation. If it is of another start of this node, a second process may run under our id, so this
    /// member first asks at that address. It also asks first if the refutation needs a new boot epoch, since that must
    /// be written to the disk.
    pub(crate) fn on_record_of_me(&mut self, now: Duration, record: &Record) {
        let claimed = record.incarnation;
        if self.leaving.is_some() || claimed < self.me.incarnation {
            return;
        }
        if !self.is_credible(claimed) {
            return self.refuse_leap(self.me.node_id, claimed);
        }
        let is_accused = record.state != Liveness::Alive || *record > self.me;
        let costs_an_epoch = self.above(claimed).epochs_above(self.me.incarnation) > 0;
        let same_boot = record.metadata.boot_nonce == self.me.metadata.boot_nonce;
        if !same_boot || (is_accused && costs_an_epoch) {
            self.ask_duplicate(now, record.metadata.address, claimed);
        } else if is_accused {
            self.counters.refutations += 1;
            self.go_above(now, claimed);
            self.event(Event::Refuted(self.me.incarnation));
        }
    }

    /// Whether this node can have had such an incarnation, and can still go above it.
    fn is_credible(&self, claimed: Incarnation) -> bool {
        let leap = claimed.epochs_above(self.me.incarnation);
        leap == 0
            || (leap <= MAX_EPOCH_LEAP && claimed.boot_epoch() < MAX_BOOT_EPOCH - MAX_EPOCH_LEAP)
    }

    /// The next incarnation above ours and the claimed one, but never more than [`MAX_EPOCH_LEAP`] epochs above
    /// ours, because the others would not believe that. If this is not enough, they tell us of the claim again,
    /// and the next step goes above it.
    fn above(&self, claimed: Incarnation) -> Incarnation {
        let ours = self.me.incarnation;
        if claimed.epochs_above(ours) > 0 {
            let highest = ours.boot_epoch().saturating_add(MAX_EPOCH_LEAP);
            Incarnation::first_of(claimed.boot_epoch().saturating_add(1).min(highest))
        } else {
            claimed.max(ours).next()
        }
    }

    fn go_above(&mut self, now: Duration, claimed: Incarnation) {
        self.publish_myself(now, self.above(claimed));
        // Tell the others at once: the watchers wait for it.
        self.gossip_at = Some(now);
    }

    /// After a pause of this process: give the other process more time, because its answer may still be unread.
    pub(crate) fn ask_duplicate_anew(&mut self, now: Duration) {
        let timeout = self.options.duplicate_timeout();
        if let Some(duplicate) = &mut self.duplicate {
            duplicate.next_at = now;
            duplicate.until = duplicate.until.max(now + timeout);
        }
    }

    /// Another process may run under our node id at `address`, with the incarnation `claimed`. Begins to send PINGs
    /// there, to find out whether it lives. If that is under way already, only notes the higher incarnation.
    fn ask_duplicate(&mut self, now: Duration, address: SocketAddr, claimed: Incarnation) {
        if let Some(duplicate) = &mut self.duplicate {
            duplicate.claimed = duplicate.claimed.max(claimed);
            return;
        }
        let until = now + self.options.duplicate_timeout();
        self.duplicate = Some(Duplicate {
            address,
            claimed,
            until,
            next_at: now,
            asked: BTreeSet::new(),
            superseded: false,
        });
        self.tick_duplicate(now);
    }

    /// While another process may run under our node id: sends it a PING, if it is time for that, and remembers the
    /// PING's stamp to recognise the answer. If it has not answered for long enough, it is gone. Then this member takes
    /// a higher incarnation than that one had, and joins again if it was silent because of it (`superseded`).
    pub(crate) fn tick_duplicate(&mut self, now: Duration) {
        let Some(duplicate) = &mut self.duplicate else {
            return;
        };
        if now >= duplicate.until {
            let (claimed, superseded) = (duplicate.claimed, duplicate.superseded);
            self.duplicate = None;
            if self.leaving.is_some() {
                return;
            }
            self.go_above(now, claimed);
            if superseded {
                self.version += 1;
                self.restart_timeouts(now);
                self.begin_joining(now);
                self.event(Event::CollisionOver);
            }
            return;
        }
        if now >= duplicate.next_at {
            duplicate.next_at = now + self.options.duplicate_timeout() / DUPLICATE_PINGS;
            let address = duplicate.address;
            let stamp = Self::stamp(now);
            duplicate.asked.insert(stamp);
            if duplicate.asked.len() > MAX_OPEN_PINGS {
                duplicate.asked.pop_first();
            }
            self.write_to_duplicate(address, &Self::ping(now));
        }
    }

    /// Sends nothing but this message and our cluster.
    fn write_to_duplicate(&mut self, address: SocketAddr, body: &Body) {
        let cluster = self.me.metadata.cluster_id;
        let writer = self.writer(Some(self.me.node_id), cluster, body);
        self.emit_packet(address, writer);
    }

    /// A packet has arrived whose sender has our own node id: another process runs under it. Of two such processes, the
    /// one that started earlier must be silent. A packet may be forged, so only an answer to our own PING decides that.
    pub(crate) fn on_packet_of_own_id(&mut self, now: Duration, from: SocketAddr, packet: &Packet) {
        let (header, me) = (&packet.header, &self.me);
        // With our nonce, it is a packet that we have sent ourselves.
        if header.boot_nonce == me.metadata.boot_nonce || self.leaving.is_some() {
            return;
        }
        if !self.is_credible(header.incarnation) {
            return self.refuse_leap(header.sender, header.incarnation);
        }
        // The random nonce decides between equal boot epochs.
        let ours = (me.incarnation.boot_epoch(), me.metadata.boot_nonce);
        let started_later = (header.incarnation.boot_epoch(), header.boot_nonce) > ours;
        match packet.body {
            Body::Ping { stamp, .. } => {
                let (echo, origin) = (stamp, None);
                self.write_to_duplicate(from, &Body::Ack { echo, origin });
                self.raise_alarm(from, started_later);
            }
            Body::Ack { echo, .. } if self.has_asked_duplicate(echo) => {
                self.raise_alarm(from, started_later);
                return match started_later {
                    true => self.yield_to_duplicate(now, from, header.incarnation),
                    false => self.outrank_duplicate(now, from, header.incarnation),
                };
            }
            _ => {}
        }
        if started_later {
            // Send it a PING, at the address in its own record if the packet has that.
            let mut records = packet.updates.iter().map(|update| &update.record);
            let theirs = records.find(|record| record.node_id == self.me.node_id);
            let address = theirs.map_or(from, |theirs| theirs.metadata.address);
            self.ask_duplicate(now, address, header.incarnation);
        }
    }

    fn has_asked_duplicate(&self, stamp: u64) -> bool {
        let duplicate = self.duplicate.as_ref();
        duplicate.is_some_and(|duplicate| duplicate.asked.contains(&stamp))
    }

    fn raise_alarm(&mut self, other: SocketAddr, superseded: bool) {
        self.counters.collisions += 1;
        let node_id = self.me.node_id;
        self.event(Event::Collision {
            node_id,
            other,
            superseded,
        });
    }

    /// The other process under our node id lives, and started earlier. This member goes on, above its incarnation.
    fn outrank_duplicate(&mut self, now: Duration, from: SocketAddr, theirs: Incarnation) {
        if self.above(theirs).epochs_above(self.me.incarnation) > 0 {
            // This needs a new boot epoch, so wait until the question was not answered.
            return self.ask_duplicate(now, from, theirs);
        }
        self.duplicate = None;
        if theirs >= self.me.incarnation {
            self.go_above(now, theirs);
        }
    }

    /// The other process under our node id has answered our PING, and started later. This one is silent until that one is gone.
    fn yield_to_duplicate(&mut self, now: Duration, from: SocketAddr, theirs: Incarnation) {
        let timeout = self.options.duplicate_timeout();
        if let Some(duplicate) = &mut self.duplicate {
            self.version += u64::from(!duplicate.superseded);
            duplicate.superseded = true;
            duplicate.address = from;
            duplicate.claimed = duplicate.claimed.max(theirs);
            // Ask again later, and then wait for the whole time.
            (duplicate.next_at, duplicate.until) = (now + timeout, now + timeout * 3);
        }
    }
}
