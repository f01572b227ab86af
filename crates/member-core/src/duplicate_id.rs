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

    /// Handles a gossip record about this member itself. A record that calls it suspect or dead is refuted as in SWIM: this
    /// member announces a higher incarnation (the version number of its record).
    ///
    /// An incarnation consists of a *boot epoch*, which counts restarts and is stored on disk, and a counter in memory. The
    /// `boot_nonce` is a random number that identifies one process.
    pub(crate) fn on_record_of_me(&mut self, now: Duration, record: &Record) {
        let claimed = record.incarnation;
        // A leaving member refutes nothing, and an older record is refuted already.
        if self.leaving.is_some() || claimed < self.me.incarnation {
            return;
        }
        // The boot epoch is impossibly high, so the record is forged or damaged.
        if !self.is_credible(claimed) {
            return self.reject_incarnation(self.me.node_id, claimed);
        }
        // A record that sorts above ours would replace ours on the other members, so it must be refuted too.
        let must_refute = record.state != Liveness::Alive || *record > self.me;
        // A refutation uses the next incarnation `above` the claimed one. If that is in a new boot epoch, it costs a disk write.
        let needs_new_boot_epoch = self.above(claimed).epochs_above(self.me.incarnation) > 0;
        let same_process = record.metadata.boot_nonce == self.me.metadata.boot_nonce;
        if !same_process || (must_refute && needs_new_boot_epoch) {
            // A second process may run under our id, so ping the record's address, and refute only after that check. The delay
            // also limits how often forged records can cause a disk write.
            self.check_for_duplicate(now, record.metadata.address, claimed);
        } else if must_refute {
            self.counters.refutations += 1;
            self.raise_incarnation_above(now, claimed);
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

    fn raise_incarnation_above(&mut self, now: Duration, claimed: Incarnation) {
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

    /// Checks whether a second process with our node id (a *duplicate*) runs at `address`, by sending it PINGs until a timeout.
    /// `claimed` is the incarnation (record version) that gossip has shown for our id. If nobody answers, this member will
    /// announce an incarnation above `claimed`. If a check is running already, only the higher `claimed` is kept.
    fn check_for_duplicate(&mut self, now: Duration, address: SocketAddr, claimed: Incarnation) {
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
            // The timestamps of our PINGs. A real answer repeats one of them.
            asked: BTreeSet::new(),
            // Becomes true if the duplicate answers and has started later than this process, which must then stop sending.
            superseded: false,
        });
        // Sends the first PING.
        self.tick_duplicate(now);
    }

    /// The timer of the check whether a second process runs under our node id (a *duplicate*). Sends it a PING at intervals. If
    /// it has not answered by the deadline `until`, it counts as gone, and the check ends.
    pub(crate) fn tick_duplicate(&mut self, now: Duration) {
        let Some(duplicate) = &mut self.duplicate else {
            return;
        };
        if now >= duplicate.until {
            let (claimed, superseded) = (duplicate.claimed, duplicate.superseded);
            self.duplicate = None;
            // A member that leaves the cluster must not announce itself again.
            if self.leaving.is_some() {
                return;
            }
            // With a higher incarnation (record version), our record replaces the duplicate's on all members.
            self.raise_incarnation_above(now, claimed);
            // This member had stopped gossiping in favour of the duplicate. Now it joins again, with fresh timeouts for the
            // others. `version` tells callers that the membership view has changed.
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
            // Remember the timestamps of the last few PINGs: only an answer that repeats one of them is believed.
            let stamp = Self::stamp(now);
            duplicate.asked.insert(stamp);
            if duplicate.asked.len() > MAX_OPEN_PINGS {
                duplicate.asked.pop_first();
            }
            self.send_to_duplicate(address, &Self::ping(now));
        }
    }

    /// Sends nothing but this message and our cluster.
    fn send_to_duplicate(&mut self, address: SocketAddr, body: &Body) {
        let cluster = self.me.metadata.cluster_id;
        let writer = self.writer(Some(self.me.node_id), cluster, body);
        self.emit_packet(address, writer);
    }

    /// Handles a packet whose sender has our own node id: a second process (a *duplicate*) may run with a copy of our identity.
    /// Of the two, the process that started earlier must stop gossiping. Packets can be forged, so this member stops only after
    /// the duplicate has answered a PING.
    ///
    /// An `incarnation` is the version of a member's record. It contains the *boot epoch*, which counts the restarts of the
    /// node. The `boot_nonce` is a random number that identifies one process.
    pub(crate) fn on_packet_of_own_id(&mut self, now: Duration, from: SocketAddr, packet: &Packet) {
        let (header, me) = (&packet.header, &self.me);
        // Ignore our own packets. A member that is leaving has nothing to decide.
        if header.boot_nonce == me.metadata.boot_nonce || self.leaving.is_some() {
            return;
        }
        // The boot epoch is impossibly high, so the packet is forged or damaged.
        if !self.is_credible(header.incarnation) {
            return self.reject_incarnation(header.sender, header.incarnation);
        }
        // The random nonce breaks a tie between equal boot epochs.
        let ours = (me.incarnation.boot_epoch(), me.metadata.boot_nonce);
        let duplicate_is_newer = (header.incarnation.boot_epoch(), header.boot_nonce) > ours;
        match packet.body {
            // The duplicate checks whether we are alive. Answer (`origin` is only for relayed PINGs), and warn the operator.
            Body::Ping { stamp, .. } => {
                let (echo, origin) = (stamp, None);
                self.send_to_duplicate(from, &Body::Ack { echo, origin });
                self.report_duplicate(from, duplicate_is_newer);
            }
            // The answer repeats the timestamp of one of our PINGs, so the duplicate really exists. It may be the older process:
            // PINGs are also sent when gossip of others shows a foreign record with our id.
            Body::Ack { echo, .. } if self.has_asked_duplicate(echo) => {
                self.report_duplicate(from, duplicate_is_newer);
                // Either stop gossiping until the duplicate is gone, or go on with a record that overrides the duplicate's.
                return match duplicate_is_newer {
                    true => self.yield_to_duplicate(now, from, header.incarnation),
                    false => self.outrank_duplicate(now, from, header.incarnation),
                };
            }
            _ => {}
        }
        // Reached for every packet but such an answer, also for a PING.
        if duplicate_is_newer {
            // This member may have to stop, so verify by a PING. Prefer the address that the duplicate announces.
            let mut records = packet.updates.iter().map(|update| &update.record);
            let theirs = records.find(|record| record.node_id == self.me.node_id);
            let address = theirs.map_or(from, |theirs| theirs.metadata.address);
            self.check_for_duplicate(now, address, header.incarnation);
        }
    }

    fn has_asked_duplicate(&self, stamp: u64) -> bool {
        let duplicate = self.duplicate.as_ref();
        duplicate.is_some_and(|duplicate| duplicate.asked.contains(&stamp))
    }

    fn report_duplicate(&mut self, other: SocketAddr, superseded: bool) {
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
            return self.check_for_duplicate(now, from, theirs);
        }
        self.duplicate = None;
        if theirs >= self.me.incarnation {
            self.raise_incarnation_above(now, theirs);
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
