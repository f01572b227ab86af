//! Courses in which leaders die, links fail for a moment, or all nodes start at once.

use raft_core::Position;
use raft_core::message::RequestVote;

use super::*;

/// Time for two successors in a row to campaign, and too short for an ordinary election timer.
const TWO_CAMPAIGNS: Micros = 200_000;

/// How long a link fails: too short for a leader to notice that nobody answers, and long enough for its successors
/// to campaign.
const FLAP: Micros = 400_000;

/// The longest wait before the first campaign after a start (rule: cold start), with a small margin.
const FIRST_CAMPAIGN_WITHIN: Micros = 155_000;

/// Time that a supervisor needs to start a process again.
const RESTART_TIME: Micros = 20_000;

impl Run<'_> {
    /// A scripted test of the simulator: two leaders are killed shortly one after the other, and each time a new leader must be
    /// elected. The first leader has led for long. It has told its followers in which order they shall succeed it, so they
    /// campaign without waiting for an election timeout. The second leader dies too early for that fast way, so the ordinary
    /// election timers must elect the third (rules: order of succession; lost leader).
    pub(super) fn leaders_die(&mut self) -> CheckResult {
        // The fast way is used only for a leader that was followed for a whole election timeout. Wait longer than that.
        self.run_for(LONG_LEADERSHIP)?;
        let (first, first_term) = self.require_leader()?;
        // Without a majority no election is possible, so there is nothing to test.
        if !self.has_majority_without(first) {
            return Ok(());
        }
        self.kill(first);
        let (second, second_term) =
            self.wait_for_new_leader(first_term, "its leader was killed")?;
        self.start(first);
        self.run_for(TWO_CAMPAIGNS)?; // Other successors of the first leader may still campaign.
        if self.leader_and_term() != Some((second, second_term)) {
            return Ok(()); // Another node has replaced it since: this run cannot show the second case.
        }
        self.coverage.event("two leaders died");
        self.kill(second);
        self.run_for(RESTART_TIME)?;
        self.start(second);
        self.wait_for_new_leader(second_term, "two leaders were killed")?;
        Ok(())
    }

    /// Rules: lost leader; leader still heard. All streams of the leader end, and for a moment nobody can ask
    /// it whether it still leads. The others may elect a new leader. The old one is alive, and must follow
    /// when it sees the higher term.
    pub(super) fn flapping(&mut self) -> CheckResult {
        self.run_for(LONG_LEADERSHIP)?;
        let (leader, _) = self.require_leader()?;
        for address in self.other_voters(leader) {
            self.world.reset(leader, address);
        }
        self.isolate(leader);
        self.run_for(FLAP)?;
        self.world.heal();
        self.run_for(FLAP)
    }

    /// A scripted test of the simulator: all processes are killed and started again at the same time. A node must
    /// campaign much earlier than after an ordinary election timeout, and a leader must be elected (rule: cold
    /// start).
    ///
    /// Each node also gets a pre-vote request from a node that its configuration does not name, as if that one
    /// had joined while this node was down. The checkers that run after every step judge the answer.
    pub(super) fn cold_start(&mut self) -> CheckResult {
        let (_, term) = self.require_leader()?;
        let all = self.started();
        for address in &all {
            self.kill(*address);
        }
        self.run_for(RESTART_TIME)?;
        let from = self.unknown_node_id();
        for address in &all {
            self.start(*address);
            let last = self.raft(*address).map_or(Position::ZERO, Raft::last);
            let request = RequestVote {
                term: term + 1,
                pre_vote: true,
                last,
                transfer_token: 0, // 0: the request is not part of a leadership transfer.
            };
            let message = Message::RequestVote(request);
            self.input_and_check(*address, |_| Input::Message { from, message })?;
        }
        let campaigns_before = self.checker.campaigns;
        self.run_for(FIRST_CAMPAIGN_WITHIN)?;
        let error = "all have started, and nobody campaigns";
        ensure(self.checker.campaigns > campaigns_before, "calm", error)?;
        self.wait_for_new_leader(term, "all have started").map(drop)
    }
}
