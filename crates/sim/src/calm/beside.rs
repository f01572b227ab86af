//! Courses in which reads, hanging disks, leaves, stops and hand-overs happen while entries are written.

use super::*;

/// How many reads are asked for.
const READS: u64 = 40;
const READS_PER_WRITE: u64 = 4;

/// A disk that hangs for this long counts as sick.
const SICK_AFTER: Micros = 1_900_000;

/// After this time even a node with a sick disk must have campaigned.
const SICK_CAMPAIGNS_WITHIN: Micros = 6_100_000;

/// After this time any healthy node that hears no leader must have campaigned.
const CAMPAIGNS_WITHIN: Micros = 1_600_000;

/// Time between two requests to leave that shall become one change of the configuration.
const BETWEEN_LEAVES: Micros = 50_000;

/// After this time the leader has gathered all requests to leave.
const LEAVES_GATHERED: Micros = 600_000;

/// Longest time between the stops of two nodes that one command stops.
const BETWEEN_STOPS: Micros = 400_000;

/// After this time every node that stops must have its answer, also with slow disks and networks.
const STOP_TIMEOUT: Micros = 8_000_000;

/// Extra time after which the followers must know what is committed, beyond what messages and disks need.
const MARGIN: Micros = 20_000;

impl Run<'_> {
    /// A scripted test of the simulator: one entry is committed, and no other entry follows that would carry the
    /// new commit index. The followers must learn of the commit all the same, without waiting for a heartbeat.
    ///
    /// They get the time for three messages (the entry, its acknowledgement, and the notice of the commit), and
    /// for two writes of a disk, which may be busy with an earlier write.
    pub(super) fn commit_of_last_entry(&mut self) -> CheckResult {
        let (leader, _) = self.require_leader()?;
        let others = self.other_voters(leader);
        let last_index = |run: &Run<'_>| run.raft(leader).map_or(0, |raft| raft.last().index);
        self.request_appends(leader, 1)?;
        let last = last_index(self);
        let ((_, max_delay), (_, max_write)) = (self.plan.network.delay, self.plan.tuning.sync);
        self.run_for(3 * max_delay + 2 * max_write + MARGIN)?;
        if last_index(self) != last {
            // Another entry has followed, for example because the leader ends idle sessions. That entry may delay the notice of
            // the commit, so the time limit does not hold, and nothing is checked.
            return Ok(());
        }
        // A node that is down is not checked. If even the leader has not committed the entry yet, the followers need not know.
        let knows_commit = |node| self.raft(node).is_none_or(|it| it.commit_index() >= last);
        let all_know = !knows_commit(leader) || others.into_iter().all(knows_commit);
        let error = format!("a node was not told that entry {last} is committed");
        ensure(all_know, "calm", error)
    }

    /// A scripted test of the simulator: asks the leader and one follower for linearizable reads (ReadIndex),
    /// with a write after every few reads. The reads come faster than a message travels, so the leader is still
    /// confirming its leadership for one read when the next arrives. This function checks nothing itself: the
    /// checkers that run after every step notice a read that misses a committed entry (rule: confirmed reads).
    pub(super) fn reads_beside_writes(&mut self) -> CheckResult {
        let (leader, _) = self.require_leader()?;
        let follower = self.other_voters(leader).first().copied();
        let (_, max_delay) = self.plan.network.delay;
        for read in 0..READS {
            if read % READS_PER_WRITE == 0 {
                self.request_appends(leader, 1)?;
            }
            for address in [Some(leader), follower].into_iter().flatten() {
                self.request_read(address)?;
            }
            self.run_for(max_delay / 4)?;
        }
        Ok(())
    }

    /// The leader hands over (§3.10) while clients go on writing, so that its successor first has to catch
    /// up. A node that is leaving must not be chosen.
    pub(super) fn hand_over_beside_writes(&mut self) -> CheckResult {
        let (leader, _) = self.require_leader()?;
        let others = self.other_voters(leader);
        let successor = others.last().copied();
        for address in others {
            if Some(address) != successor {
                self.request_leave(leader, address)?;
            }
        }
        self.request_appends(leader, 2)?;
        self.input_and_check(leader, |_| Input::Transfer { to: None })?;
        self.request_appends(leader, 2)?;
        self.run_for(GRACE_TIME)
    }

    /// A scripted test of the simulator: the disk of a follower hangs (the follower is "sick"), and then the follower no longer
    /// hears its leader. It would be a slow leader, so it must wait longer than a healthy node before it campaigns, but not for
    /// ever. The checkers that run after every step judge the time of its campaign. When the disk works again, the node must
    /// count as healthy again (rule: sick disk).
    pub(super) fn sick_follower(&mut self) -> CheckResult {
        let (leader, _) = self.require_leader()?;
        let Some(sick) = self.other_voters(leader).first().copied() else {
            return Ok(());
        };
        self.stall(sick, SICK_AFTER + SICK_CAMPAIGNS_WITHIN);
        self.request_appends(leader, 1)?; // The follower notices the hanging disk when it writes.
        self.run_for(SICK_AFTER)?;
        self.cut_incoming(sick);
        self.run_for(SICK_CAMPAIGNS_WITHIN)?;
        self.world.heal();
        self.converge_after("a disk hung")?;
        let (leader, _) = self.require_leader()?;
        self.request_appends(leader, 1)?; // A fast write shows that the disk works again.
        self.converge_after("a disk hung")?;
        self.check_disks_healthy()?;
        // A related test: a follower that is shutting down and no longer hears its leader must not campaign at all.
        self.stopping_follower(leader)
    }

    /// A follower that is about to stop no longer hears its leader. It must not campaign at all.
    fn stopping_follower(&mut self, leader: Address) -> CheckResult {
        let Some(stopping) = self.other_voters(leader).last().copied() else {
            return Ok(());
        };
        self.input_and_check(stopping, |_| Input::Stopping)?;
        self.cut_incoming(stopping);
        self.run_for(CAMPAIGNS_WITHIN)?;
        self.world.heal();
        self.kill(stopping);
        self.start(stopping);
        Ok(())
    }

    /// A scripted test of the simulator: all other voters ask the leader to remove them from the cluster, shortly one after the
    /// other. With five or more voters, half of them are sometimes killed instead: the leader must not shrink the cluster so
    /// that dead voters block the majority. This function checks nothing itself: the checkers that run after every step judge
    /// each change of the configuration (rules: graceful leave; dead voter).
    pub(super) fn all_followers_leave(&mut self) -> CheckResult {
        let (leader, _) = self.require_leader()?;
        let mut leavers = self.other_voters(leader);
        let dead = if leavers.len() >= 4 && self.rng.per_mille(500) {
            leavers.split_off(leavers.len() / 2)
        } else {
            Vec::new()
        };
        for address in &dead {
            self.kill(*address);
        }
        if !dead.is_empty() {
            self.run_for(CAMPAIGNS_WITHIN)?; // The leader notices that they are silent.
        }
        for address in leavers {
            self.request_leave(leader, address)?;
            self.run_for(BETWEEN_LEAVES)?;
        }
        self.run_for(LEAVES_GATHERED)?; // The leader collects the requests for a moment before it acts on them.
        for address in dead {
            self.start(address);
        }
        Ok(())
    }

    /// A scripted test of the simulator: all nodes but the leader stop gracefully, shortly one after the other.
    /// Each announces its stop to the leader, and its process ends when the leader has answered. The leader must
    /// answer all in time, become the only voter, and go on leading (rule: stops that shrink the voters). At the
    /// end the others start again with their old ids.
    pub(super) fn all_followers_stop(&mut self) -> CheckResult {
        let (leader, term) = self.require_leader()?;
        let others = self.all_but(leader);
        let gap = self.rng.between(0, BETWEEN_STOPS);
        // The nodes that wait for the answer of the leader, each with the id of its request.
        let mut waiting = Vec::new();
        for address in &others {
            // `boot` counts the starts of the node. It tells the leader which process is stopping.
            if let Some((node, boot)) = self.raft(*address).map(|raft| (raft.id(), raft.boot())) {
                self.input_and_check(*address, |_| Input::Stopping)?;
                waiting.push((*address, self.announce_stop(node, boot, STOP_TIMEOUT)));
            }
            self.run_for(gap)?;
            self.kill_answered(&mut waiting);
        }
        let until = self.world.now() + STOP_TIMEOUT;
        while !waiting.is_empty() {
            self.run_for(POLL_STEP)?;
            self.kill_answered(&mut waiting);
            let error = "nodes stop, and are not answered (rule: stops that shrink the voters)";
            ensure(self.world.now() <= until, "calm", error)?;
        }
        // Give the leader work and time. If it still needed the stopped nodes for a majority, it would step down.
        self.request_appends(leader, 1)?;
        self.run_for(GRACE_TIME)?;
        let after = "all others stopped (rule: stops that shrink the voters)";
        self.check_still_leads(leader, term, after)?;
        for address in others {
            self.start(address);
        }
        Ok(())
    }

    /// Ends the processes whose request to stop was answered, and removes them from `waiting`.
    fn kill_answered(&mut self, waiting: &mut Vec<(Address, u64)>) {
        let decided = &self.checker.stops_decided;
        let done = waiting.extract_if(.., |(_, request)| decided.contains(request));
        for (address, _) in done.collect::<Vec<_>>() {
            self.kill(address);
        }
    }

    fn request_leave(&mut self, leader: Address, address: Address) -> CheckResult {
        let (node, request) = (self.id(address), self.next_request_id());
        self.input_and_check(leader, |_| Input::Leave { request, node })
    }
}
