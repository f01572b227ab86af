//! Courses in which a leader is cut off from all others, or a node is told to take over while nobody hears
//! it.

use raft_core::{MemberHint, RoleName};
use raft_disk::sim::{Fault, Operation};

use super::*;

/// For so long a leader that is cut off may believe that it still leads, although the others may have elected
/// another one.
const MAY_STILL_LEAD: Micros = 900_000;

/// Time between two reads that the cut-off leader is asked for.
const BETWEEN_READS: Micros = 100_000;

/// How many entries the cut-off leader and the new leader append. The first number is the larger one, and no larger
/// than any limit on uncommitted entries.
const FEW: (u64, u64) = (8, 2);

/// The same two numbers for runs in which the other nodes shall take a snapshot and compact their logs.
const MANY: (u64, u64) = (150, 130);

/// How long [`Run::crash_during_install`] waits for a moment that is very short.
const SHORT_WAIT: Micros = 1_000_000;
const FINE_STEP: Micros = 200;

/// How many entries are asked for at a time.
const GROUP: u64 = 10;

impl Run<'_> {
    /// A scripted test of the simulator: the leader is cut off from all other nodes, and appends entries that can never be
    /// committed. It must step down (rule: leader still heard). When the network is back, its log must be replaced by that of
    /// the new leader (§5.3), even if it is longer (§5.4.1) and holds a newer configuration (§6). The checkers that run after
    /// every step compare the logs.
    ///
    /// There are three variants. The old leader simply returns; or it returns while the new leader is down; or it needs a
    /// snapshot, and loses its power while it installs that snapshot.
    pub(super) fn isolated_leader(&mut self) -> CheckResult {
        let (leader, _) = self.require_leader()?;
        // Fewer than two other voters could not elect a new leader.
        if self.other_voters(leader).len() < 2 {
            return Ok(());
        }
        let options = &self.plan.tuning.options;
        // In the variant with a snapshot, the old leader appends 150 entries and the new one 130 (`MANY`). So the settings of
        // this run must allow 150 uncommitted entries, and must make the new leader compact its log well before 130.
        let compacts_after = self.plan.tuning.snapshot_entries + options.snapshot_trailing_entries;
        let needs_snapshot = compacts_after <= 90 && options.max_uncommitted_entries > 150;
        let (old_entries, new_entries) = if needs_snapshot { MANY } else { FEW };
        self.isolate(leader);
        self.request_appends(leader, old_entries)?;
        self.run_for(BETWEEN_READS)?;
        // The cut-off leader hears of a new member, so that it also appends a configuration.
        let node = self.unknown_node_id();
        let joinable = true;
        self.input_and_check(leader, |_| {
            Input::Members(vec![MemberHint { node, joinable }])
        })?;
        self.check_steps_down(leader)?;
        if let Some((new_leader, term)) = self.leader_and_term() {
            // The new leader commits other entries at the same indexes. It gets them in small groups, with time to commit each.
            for _ in 0..new_entries.div_ceil(GROUP) {
                self.request_appends(new_leader, new_entries.min(GROUP))?;
                self.run_for(2 * POLL_STEP)?;
            }
            self.run_for(BETWEEN_READS)?;
            if !needs_snapshot && self.rng.per_mille(500) {
                // Force an election in which the old leader takes part. Its log is longer but ends in an older term, so it must
                // lose.
                self.kill(new_leader);
                self.world.heal();
                self.wait_for_new_leader(term, "its leader was killed, and another is back")?;
                self.start(new_leader);
            }
        }
        self.world.heal();
        match self.leader_and_term() {
            Some((_, term)) if needs_snapshot => self.crash_during_install(leader, term),
            _ => Ok(()),
        }
    }

    /// Lets time pass while `leader` is cut off, and asks it for reads meanwhile. At the end it must have stepped down.
    fn check_steps_down(&mut self, leader: Address) -> CheckResult {
        self.run_for(MAY_STILL_LEAD)?; // For so long the old leader may not notice that it is alone.
        // By now another node may lead. The checkers notice if the old leader answers a read with an old state.
        for _ in (0..CUT_TIME - MAY_STILL_LEAD).step_by(BETWEEN_READS as usize) {
            self.request_read(leader)?;
            self.run_for(BETWEEN_READS)?;
        }
        let role = self.raft(leader).map(Raft::role);
        let error = format!("node {leader} leads on, all alone");
        ensure(role != Some(RoleName::Leader), "calm", error)
    }

    /// The last part of a scripted test: the node at `address` was cut off, and now gets a snapshot from the leader of
    /// `term`. Cuts its power at the moment when the snapshot is on its disk and the old log has not been replaced yet,
    /// and starts it again. The checkers see whether it starts correctly (rule: installed snapshot). If that moment
    /// does not come, nothing is tested.
    fn crash_during_install(&mut self, address: Address, term: Term) -> CheckResult {
        // First wait until the node has stored the new term. That needs a write of the log, and these writes will hang below.
        let has_stored_term = |run: &Run<'_>| {
            let on_disk = run.raft(address).and_then(Raft::durable_claim);
            on_disk.is_some_and(|(stored_term, _)| stored_term >= term)
        };
        if !self.wait_for(SHORT_WAIT, FINE_STEP, has_stored_term)? {
            return Ok(());
        }
        // From now on writes of the log hang. So the old log stays on the disk long enough for the test to hit that moment.
        self.stall(address, CUT_TIME);
        // In memory the log begins after the snapshot, while the log on the disk still ends before that.
        let is_installing = |raft: &Raft| raft.durable_index() < raft.base().index;
        let installs = |run: &Run<'_>| run.raft(address).is_some_and(is_installing);
        if self.wait_for(SHORT_WAIT, FINE_STEP, installs)? {
            self.coverage.event("crash within an install");
            self.cut_power_before_write(address);
            self.start(address);
        }
        self.stall(address, 0); // Writes no longer hang.
        Ok(())
    }

    /// Cuts the power of a node at a moment when its disk has not begun the next write.
    fn cut_power_before_write(&mut self, address: Address) {
        for operation in [Operation::Write, Operation::Create] {
            self.env(address).disk.inject(Fault {
                operation,
                after: 0,
                error: std::io::ErrorKind::Other,
                written: 0,
            });
        }
        self.cut_power(address);
        self.env(address).disk.clear_faults();
    }

    /// A scripted test of the simulator: the leader hands over (§3.10) to a follower whose messages reach nobody.
    /// The follower campaigns, and is left with a higher term than the others. The leader must go on leading
    /// meanwhile (rule: leader still heard). When the network is back, that follower and the other voters must
    /// end up in the term of one leader again.
    pub(super) fn unheard_successor(&mut self) -> CheckResult {
        let (leader, term) = self.require_leader()?;
        let mut others = self.other_voters(leader);
        // Choose only among voters that the leader does not need for its majority.
        others.retain(|address| self.has_majority_without(*address));
        let Some(successor) = others.last().copied() else {
            return Ok(());
        };
        let to = self.id(successor);
        self.coverage.event("unheard successor");
        let all = self.started();
        for other in self.all_but(successor) {
            self.world.cut(successor, other);
        }
        self.input_and_check(leader, |_| Input::Transfer { to: Some(to) })?;
        self.run_for(LONG_LEADERSHIP)?;
        self.check_still_leads(leader, term, "its successor was not heard")?;
        // Messages that were still on their way from the successor are dropped.
        for address in all {
            self.world.reset(successor, address);
        }
        self.world.heal();
        let have_same_term = |run: &Run<'_>| {
            let leader_term = run.leader_and_term().map(|(_, term)| term);
            let term_of = |address: &Address| run.raft(*address).map(Raft::term);
            leader_term.is_some() && others.iter().all(|address| term_of(address) == leader_term)
        };
        let error = format!("node {successor} is left behind in a term of its own");
        let has_caught_up = self.wait_for(ELECTION_WITHIN, POLL_STEP, have_same_term)?;
        ensure(has_caught_up, "calm", error)
    }
}
