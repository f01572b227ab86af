//! Which members watch each other, and how a silent member is suspected and at last counts as dead.
//!
//! Each member exchanges heartbeats with its two predecessors and two successors on the ring. A neighbour that
//! is silent is probed: directly, and through others, so that one bad link is not taken for a death. Only if it
//! answers none of these it is accused (SUSPECT). The accusation is sent by gossip, and directly to the accused
//! member, which refutes it with a higher incarnation. If it does not do so in time, every member that knows of
//! the suspicion counts it as DEAD.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::identity::NodeId;
use crate::member::Member;
use crate::options::{INDIRECT_PROBES, WATCHERS_PER_SIDE};
use crate::packet::{Body, Origin};
use crate::pending::{Probe, Suspicion};
use crate::record::{Liveness, Update};

/// Steps of a probe; after the last one comes the verdict.
const PROBE_STEPS: u32 = 3;

/// Most members on each side of the ring among which a member looks for neighbours.
const MAX_WALK: usize = 16;

/// After so many heartbeats a random member is probed. If the views differ, there may be a member that nobody
/// watches.
const RANDOM_PROBE_BEATS: u64 = 5;

impl Member {
    /// The heartbeat timer. If it is due, sends a heartbeat to each neighbour on the hash ring (`watched`), and does the other
    /// periodic checks.
    pub(crate) fn tick_beat(&mut self, now: Duration) {
        if now < self.beat_at {
            return;
        }
        // Keep a steady rhythm, but never schedule a time in the past.
        self.beat_at = (self.beat_at + self.options.interval()).max(now);
        self.beats += 1;
        let watched: Vec<NodeId> = self.watched.keys().copied().collect();
        let stamp = Self::stamp(now);
        for node_id in watched {
            // Echoing the neighbour's last timestamp proves to it that we hear it. 0: there is none.
            let echo = self.map.get(node_id).map_or(0, |entry| entry.its_stamp);
            self.send_to_member(node_id, &Body::Heartbeat { stamp, echo });
        }
        // While member lists differ, some member may be nobody's neighbour. Random probes detect its failure too.
        if self.beats.is_multiple_of(RANDOM_PROBE_BEATS) {
            self.probe_somebody(now);
        }
        // Sometimes contacts a dead member or a seed address, so that partitions heal.
        self.contact_lost_members(now);
        // Joins again if no other member is alive, or none has been heard for long.
        self.notice_orphanhood(now);
    }

    fn probe_somebody(&mut self, now: Duration) {
        let others = self.others_alive();
        let unwatched = others.filter(|node_id| !self.watched.contains_key(node_id));
        let unwatched: Vec<NodeId> = unwatched.collect();
        if !unwatched.is_empty() {
            let node_id = unwatched[self.random.index(unwatched.len())];
            self.begin_probe(now, node_id);
        }
    }

    /// The members that count as alive, without this one.
    pub(crate) fn others_alive(&self) -> impl Iterator<Item = NodeId> {
        let live = self.map.ring().iter();
        live.filter(|node_id| *node_id != self.me.node_id && self.is_alive(*node_id))
    }

    pub(crate) fn is_alive(&self, node_id: NodeId) -> bool {
        let entry = self.map.get(node_id);
        entry.is_some_and(|entry| entry.record.state == Liveness::Alive)
    }

    /// Chooses the neighbours that this member monitors by heartbeats. In each direction of the hash ring these are the nearest
    /// `WATCHERS_PER_SIDE` members that are alive, and all suspected members that are nearer. (Dead members are not on the
    /// ring.) `watched` maps each neighbour to the time from which its silence is measured.
    pub(crate) fn refresh_watched(&mut self, now: Duration) {
        let mut neighbours = BTreeSet::new();
        let mut beyond_suspects = BTreeSet::new();
        let me = self.me.node_id;
        let ring = self.map.ring();
        // The nearest members in both directions. `MAX_WALK` bounds the search if many of them are suspects.
        let sides: [Vec<NodeId>; 2] = [
            ring.successors(me).take(MAX_WALK).collect(),
            ring.predecessors(me).take(MAX_WALK).collect(),
        ];
        for side in sides {
            let mut alive_count = 0;
            let mut passed_suspect = false;
            for node_id in side {
                neighbours.insert(node_id);
                if !self.is_alive(node_id) {
                    passed_suspect = true;
                    continue;
                }
                if passed_suspect {
                    beyond_suspects.insert(node_id);
                }
                alive_count += 1;
                if alive_count == WATCHERS_PER_SIDE {
                    break;
                }
            }
        }
        // Drop former neighbours and add new ones. A neighbour that stays keeps its time.
        self.watched.retain(|id, _| neighbours.contains(id));
        for node_id in neighbours {
            if self.watched.contains_key(&node_id) {
                continue;
            }
            self.watched.insert(node_id, now);
            // Adjacent members may have failed together. So a new neighbour beyond a suspect is probed without waiting for a
            // timeout.
            if beyond_suspects.contains(&node_id) {
                self.begin_probe(now, node_id);
            }
        }
    }

    /// The member `node_id` has echoed the timestamp of one of our packets. This proves that it was alive and could hear us at
    /// that time or later. Records the time in `proved_at`, and ends a running probe (a check whether the member has failed) if
    /// the packet was sent during the probe.
    pub(crate) fn on_echo(&mut self, now: Duration, node_id: NodeId, echo: u64) {
        // A stamp is our time in microseconds plus 1, because 0 means "none".
        let Some(micros) = echo.checked_sub(1) else {
            return;
        };
        let sent_at = Duration::from_micros(micros);
        let Some(entry) = self.map.get_mut(node_id) else {
            return;
        };
        // A time in the future cannot be ours, and an older one proves nothing new.
        if sent_at > now || sent_at <= entry.proved_at {
            return;
        }
        entry.proved_at = sent_at;
        let probe = self.probes.get(&node_id);
        if probe.is_some_and(|probe| sent_at >= probe.started) {
            self.probes.remove(&node_id);
            // If the member is a monitored neighbour, its timeout begins anew.
            if let Some(since) = self.watched.get_mut(&node_id) {
                *since = now;
            }
        }
    }

    /// Begins to ask a member whether it lives, unless this member may not accuse anybody now.
    fn begin_probe(&mut self, now: Duration, node_id: NodeId) {
        if now >= self.may_accuse_from && !self.probes.contains_key(&node_id) {
            let probe = Probe {
                started: now,
                step: 0,
                next_at: now,
            };
            self.probes.insert(node_id, probe);
            self.step_probe(now, node_id);
        }
    }

    /// When this member will probe a neighbour, if it hears nothing from it until then.
    fn probe_due_at(&self, node_id: NodeId, since: Duration) -> Option<Duration> {
        let entry = self.map.get(node_id)?;
        if entry.record.state != Liveness::Alive || self.probes.contains_key(&node_id) {
            return None;
        }
        let silent = entry.heard_at.max(since) + self.options.silence();
        let deaf = entry.proved_at.max(since) + self.options.deafness();
        Some(silent.min(deaf).max(self.may_accuse_from))
    }

    /// When a suspicion becomes a death.
    fn suspicion_ends(&self, node_id: NodeId, suspicion: &Suspicion) -> Duration {
        let mut witnesses = self
            .others_alive()
            .filter(|other| *other != node_id && !suspicion.accusers.contains(other));
        let confirmed = suspicion.accusers.len() > 1 || witnesses.next().is_none();
        let patience = match confirmed {
            true => self.options.suspicion_timeout(),
            false => self.options.lone_suspicion_timeout(),
        };
        (suspicion.since + patience).max(self.may_accuse_from)
    }

    pub(crate) fn next_watch_deadline(&self) -> Option<Duration> {
        let watched = self.watched.iter();
        let silences = watched.filter_map(|(id, since)| self.probe_due_at(*id, *since));
        let probes = self.probes.values().map(|probe| probe.next_at);
        let suspicions = self.suspicions.iter();
        let suspicions = suspicions.map(|(id, suspicion)| self.suspicion_ends(*id, suspicion));
        silences.chain(probes).chain(suspicions).min()
    }

    /// The timers of the SWIM failure detector. A neighbour that has timed out is probed with PINGs. A probe without an answer
    /// makes it a suspect. A suspect that does not refute the suspicion in time is declared dead.
    pub(crate) fn tick_watch(&mut self, now: Duration) {
        let is_due = |at: Option<Duration>| at.is_some_and(|at| at <= now);
        // `watched` has the monitored neighbours, each with the time from which its silence is measured.
        for (node_id, since) in self.watched.clone() {
            if is_due(self.probe_due_at(node_id, since)) {
                self.begin_probe(now, node_id);
            }
        }
        let probed: Vec<NodeId> = self.probes.keys().copied().collect();
        for node_id in probed {
            if is_due(self.probes.get(&node_id).map(|probe| probe.next_at)) {
                self.step_probe(now, node_id);
            }
        }
        for (node_id, suspicion) in self.suspicions.clone() {
            if is_due(Some(self.suspicion_ends(node_id, &suspicion))) {
                self.end_suspicion(now, node_id);
            }
        }
    }

    /// Takes the next step of a SWIM probe, which checks whether a member is alive. Step 0 is a direct PING. Later steps also
    /// ask a few other members to ping it, in case only our own link to it is bad. An answer removes the probe elsewhere. So if
    /// all `PROBE_STEPS` have passed, there was no answer, and the member becomes a suspect (`accuse`).
    fn step_probe(&mut self, now: Duration, node_id: NodeId) {
        let Some(probe) = self.probes.get_mut(&node_id) else {
            return;
        };
        let step = probe.step;
        probe.step += 1;
        probe.next_at = now + self.options.probe_timeout() / PROBE_STEPS;
        if step == PROBE_STEPS {
            self.probes.remove(&node_id);
            return self.accuse(now, node_id);
        }
        self.send_to_member(node_id, &Self::ping(now));
        if step > 0 {
            let others = self.others_alive().filter(|other| *other != node_id);
            let others: Vec<NodeId> = others.collect();
            let (stamp, subject) = (Self::stamp(now), node_id);
            for relay in self.random.pick(&others, INDIRECT_PROBES) {
                self.send_to_member(relay, &Body::PingReq { stamp, subject });
            }
        }
    }

    /// This member did not answer the probe: raise or confirm a suspicion.
    fn accuse(&mut self, now: Duration, node_id: NodeId) {
        let is_live = self
            .map
            .record(node_id)
            .is_some_and(|it| it.state.is_live());
        if is_live && now >= self.may_accuse_from {
            self.counters.accusations += 1;
            self.declare(now, node_id, Liveness::Suspect);
        }
    }

    /// This member itself has found that another one is in this state.
    pub(crate) fn declare(&mut self, now: Duration, node_id: NodeId, state: Liveness) {
        if let Some(mut record) = self.map.record(node_id).cloned() {
            record.state = state;
            let me = self.me.node_id;
            let accusers = BTreeSet::from_iter((state == Liveness::Suspect).then_some(me));
            self.learn(now, me, Update { record, accusers });
        }
    }

    /// The timeout of a suspicion has expired, and the suspected member has not refuted it. The member is declared dead, unless
    /// it has answered this member since the suspicion began (`proved_at`). In that case the timeout begins anew.
    fn end_suspicion(&mut self, now: Duration, node_id: NodeId) {
        let Some(suspicion) = self.suspicions.get_mut(&node_id) else {
            return;
        };
        let Some(entry) = self.map.get(node_id) else {
            self.suspicions.remove(&node_id);
            return;
        };
        // The member has answered us, so it is not dead, whatever others say.
        if entry.proved_at > suspicion.since {
            suspicion.since = now;
            // Tells callers that the membership view has changed: it shows `since`.
            self.version += 1;
            return;
        }
        self.declare(now, node_id, Liveness::Dead);
    }

    /// Called when the member `via` has sent a new record of `node_id`. If the record says suspect or dead, contacts the
    /// accused member. The PING carries the accusation, so that the member can refute it if it is alive.
    pub(crate) fn follow_accusation(&mut self, now: Duration, via: NodeId, node_id: NodeId) {
        let Some(entry) = self.map.get(node_id) else {
            return;
        };
        let state = entry.record.state;
        // If the record came from the accused member itself, that member knows it already.
        if state == Liveness::Alive || state == Liveness::Left || via == node_id {
            return;
        }
        let is_our_neighbour = self.watched.contains_key(&node_id);
        let suspicion = self.suspicions.get(&node_id);
        let accused_by_me = suspicion.is_some_and(|it| it.accusers.contains(&self.me.node_id));
        if state == Liveness::Suspect && is_our_neighbour && !accused_by_me {
            // A full probe: if it fails, this member confirms the suspicion as a further accuser.
            self.begin_probe(now, node_id);
        } else {
            // The member is dead, or not ours to monitor, or accused by us already. One PING is enough to inform it.
            self.send_to_member(node_id, &Self::ping(now));
        }
    }

    /// After a pause of this process: probes are given up, and the time of suspicions begins anew.
    pub(crate) fn restart_timeouts(&mut self, now: Duration) {
        self.may_accuse_from = now + self.options.amnesty();
        self.probes.clear();
        for since in self.watched.values_mut() {
            *since = now;
        }
        for suspicion in self.suspicions.values_mut() {
            suspicion.since = now;
            self.version += 1;
        }
    }

    /// A watcher asks us to ping a member for it.
    pub(crate) fn probe_for(&mut self, now: Duration, asker: NodeId, stamp: u64, subject: NodeId) {
        let ping = Body::Ping {
            stamp: Self::stamp(now),
            origin: Some(Origin {
                node_id: asker,
                stamp,
            }),
        };
        self.send_to_member(subject, &ping);
    }

    /// A member that we pinged for a watcher has answered: tell the watcher.
    pub(crate) fn relay_answer(&mut self, subject: NodeId, origin: Origin) {
        let echo = origin.stamp;
        self.send_to_member(origin.node_id, &Body::Relayed { echo, subject });
    }
}
