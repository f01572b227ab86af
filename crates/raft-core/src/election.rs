//! Leader election (§5.2, §5.4.1), with pre-votes (§9.6), the refusal of candidates while a leader is heard,
//! and the fast succession after a lost leader (rules: elections).
//!
//! Three timers may start a campaign. The first is the paper's random election timeout. The second is shorter,
//! and runs in a node that has heard no leader since it started. The third runs when the leader's process is
//! known to be gone: the followers campaign in the order that the leader named, 20 ms apart, so that they do
//! not split the vote (a *hinted* election). Each campaign begins with a pre-vote, which changes no node's
//! state. So no campaign can disturb a leader that a majority still hears.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::ids::{Boot, Index, NodeId, Term, Time};
use crate::io::{Effect, Event};
use crate::message::{Message, RequestVote, RequestVoteReply};
use crate::raft::{Raft, Role};

/// A node that lets the others go first gives them the time for so many elections.
const ELECTIONS_OF_OTHERS: u32 = 3;

/// Between the turns of two nodes in the order of succession (rule: order of succession).
const TURN_DELAY: Duration = Duration::from_millis(20);
/// A random time up to this is added.
const TURN_SPREAD: Duration = Duration::from_millis(5);
/// A voter that granted a vote or a pre-vote does not campaign for this long (rule: order of succession).
const QUIET_AFTER_GRANT: Duration = Duration::from_millis(50);
/// A hinted election that failed is tried again after a random time between these two.
const RETRY_MIN: Duration = Duration::from_millis(20);
const RETRY_MAX: Duration = Duration::from_millis(60);
/// A hinted election without an outcome counts as failed after this long.
const HINTED_PATIENCE: Duration = Duration::from_millis(100);
/// First try and three retries.
const HINTED_ATTEMPTS: u8 = 4;
/// An unanswered probe means that the leader is lost (rule: lost leader).
const PROBE_PATIENCE: Duration = Duration::from_millis(30);
/// A node asks for its first pre-vote within this time after its start (rule: cold start).
const COLD_START_SPREAD: Duration = Duration::from_millis(150);
/// Random time between two further attempts, while no leader is heard.
const COLD_RETRY_MIN: Duration = Duration::from_millis(100);
const COLD_RETRY_MAX: Duration = Duration::from_millis(250);
/// Why a candidate gets no vote while a leader lives (rule: leader still heard).
const HEARS_LEADER: &str = "a leader is heard";
/// Why a candidate gets no vote whose disk may have lost data (rule: rolled-back disk).
const SUSPECT: &str = "its disk may have lost promises";
/// Cold-start pre-votes before the ordinary timer rules.
const COLD_ATTEMPTS: u8 = 10;

/// An election that this node has called.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Campaign {
    /// Whether each voter that has answered granted its vote.
    votes: BTreeMap<NodeId, bool>,
    /// Set if the leader has handed over to this node: voters grant their votes although they hear that leader.
    transfer_token: u64,
    /// The leader is known to be lost.
    hinted: bool,
}

/// What this node knows of the leader that it follows, and of the last one that it heard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Following {
    /// The leader of the current term, and since when this node has followed it.
    leader: Option<NodeId>,
    pub(crate) since: Time,
    /// The last leader heard in any term.
    heard: Option<LeaderContact>,
    /// This log matches that of the current term's leader up to here.
    pub(crate) verified_index: Index,
    /// Not everything of the last AppendEntries is acknowledged yet.
    pub(crate) owes_acknowledgement: bool,
    /// The last entry that this node has acknowledged in this term.
    pub(crate) acknowledged: Index,
}

/// The last message of a leader.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct LeaderContact {
    leader: NodeId,
    /// The number of the leader's start.
    boot: Boot,
    term: Term,
    at: Time,
    /// The leader's process has ended since (rule: lost leader).
    lost: bool,
}

/// Timers of elections, and the order of succession.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Succession {
    /// Without a message of a leader until then, this node campaigns.
    election_deadline: Time,
    /// Campaigns with a short timeout that are left to a node that has just started (rule: cold start).
    cold_attempts_left: u8,
    /// The voters in the order in which they should succeed the leader, as the leader has sent it.
    order: Vec<NodeId>,
    /// The connection to the leader has ended, and its machine is being asked whether that process still leads:
    /// leader, start, term, and the deadline for the answer.
    probe: Option<(NodeId, Boot, Term, Time)>,
    /// When a leader was last found to be lost.
    last_loss: Option<Time>,
    /// Set after a leader was lost, until there is a new one.
    hinted: Option<Hinted>,
    /// This node has granted a vote, and starts no hinted election before this time.
    quiet_until: Time,
}

/// An election after a lost leader, which does not wait for the election timeout.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Hinted {
    attempts_left: u8,
    next_at: Time,
}

impl Following {
    pub(crate) fn leader(&self) -> Option<NodeId> {
        self.leader
    }

    pub(crate) fn new_term(&mut self) {
        self.leader = None;
        self.verified_index = 0;
        self.owes_acknowledgement = false;
        self.acknowledged = 0;
    }

    pub(crate) fn for_each_time(&mut self, change: &mut dyn FnMut(&mut Time)) {
        change(&mut self.since);
        self.heard.iter_mut().for_each(|it| change(&mut it.at));
    }

    pub(crate) fn set_leader(&mut self, leader: Option<NodeId>, now: Time) {
        if leader != self.leader {
            self.leader = leader;
            self.since = now;
        }
    }
}

impl Succession {
    pub(crate) fn for_each_time(&mut self, change: &mut dyn FnMut(&mut Time)) {
        change(&mut self.election_deadline);
        change(&mut self.quiet_until);
        let probe = self.probe.iter_mut().map(|(.., deadline)| deadline);
        let hinted = self.hinted.iter_mut().map(|it| &mut it.next_at);
        probe
            .chain(&mut self.last_loss)
            .chain(hinted)
            .for_each(change);
    }

    /// When the election after a lost leader begins or goes on.
    fn hinted_at(&self) -> Time {
        let hinted = self.hinted.as_ref();
        hinted.map_or(Time::NEVER, |hinted| hinted.next_at)
    }

    /// From now on only the ordinary election timeout counts.
    pub(crate) fn forget_cold_start(&mut self) {
        self.cold_attempts_left = 0;
    }
}

impl Raft {
    pub(crate) fn arm_cold_start(&mut self) {
        if self.is_last_resort() || test_injects_bug!(NoColdStart) {
            return self.arm_election_timer();
        }
        self.succession.cold_attempts_left = COLD_ATTEMPTS;
        let wait = self.dice.between(Duration::ZERO, COLD_START_SPREAD);
        self.succession.election_deadline = self.now + wait;
    }

    pub(crate) fn arm_election_timer(&mut self) {
        let cold = self.following.heard.is_none() && self.succession.cold_attempts_left > 0;
        let wait = if cold {
            self.dice.between(COLD_RETRY_MIN, COLD_RETRY_MAX)
        } else {
            self.random_election_timeout()
        };
        self.succession.election_deadline = self.now + wait;
    }

    /// Delays the next campaign of this node until the others have had their turns.
    pub(crate) fn let_others_campaign_first(&mut self) {
        let wait = self.options.elect_timeout_max * ELECTIONS_OF_OTHERS;
        self.succession.election_deadline = self.now + wait;
    }

    /// When this node must look at its election timers again: the earliest of the ordinary timeout, a hinted
    /// election, and the deadline for the answer of a leader that was asked whether it still leads.
    pub(crate) fn election_deadline(&self) -> Time {
        // A node that may not campaign still has to notice that its leader is silent.
        let ordinary = if self.may_campaign() || self.following.leader.is_some() {
            self.succession.election_deadline
        } else {
            Time::NEVER
        };
        let probe = self.succession.probe.map(|(.., deadline)| deadline);
        let probe = probe.unwrap_or(Time::NEVER);
        ordinary.min(self.succession.hinted_at()).min(probe)
    }

    /// Only voters of their own latest configuration campaign (rule: one change at a time), and those of
    /// [`Raft::is_last_resort`]. A node that is about to end does not (rule: graceful leave).
    fn may_campaign(&self) -> bool {
        let stopping = self.stopping && !test_injects_bug!(StoppingCampaigns);
        let sick = self.disk.sick && test_injects_bug!(SickNeverCampaigns);
        let is_voter = self.configuration().1.is_voter(self.id) || self.is_last_resort();
        !self.retired
            && !self.is_aside()
            && !stopping
            && !sick
            && (is_voter || test_injects_bug!(OutsiderCampaigns))
    }

    /// Whether this node is a voter that the latest configuration (C_new) removes, while C_new may still be
    /// uncommitted. Such a node campaigns, too (§4.2.2). Its log may hold C_new when no other log does; then it
    /// can vote for none of the others, and C_old may need its vote. Its own vote does not count for itself,
    /// because a quorum is one of C_new. It would lead only until C_new is committed, so it lets all others go
    /// first.
    pub(crate) fn is_last_resort(&self) -> bool {
        if self.configuration().1.is_voter(self.id) {
            return false;
        }
        let before = self.configuration_in_doubt();
        before.is_some_and(|before| before.is_joint() && before.is_voter(self.id))
    }

    /// Runs the three timers of a node that does not lead, as far as they are due.
    pub(crate) fn run_election_timers(&mut self) {
        // 1. The connection to the leader broke, and a probe asked whether it still leads. A timeout counts as "no" (`false`).
        if let Some((leader, boot, term, deadline)) = self.succession.probe
            && self.now >= deadline
        {
            self.on_probed(leader, boot, term, false);
        }
        // 2. Such a probe has failed, so the leader counts as lost. Then followers take turns to campaign before the election
        // timeout (a *hinted* election), and it is this node's turn.
        if self.now >= self.succession.hinted_at() {
            self.run_hinted_election();
        }
        // 3. The election timeout (§5.2).
        if self.now < self.succession.election_deadline {
            return;
        }
        let term = self.term();
        if self.following.leader.is_some() {
            self.event(Event::ElectTimeout { term });
        }
        if !self.may_campaign() {
            // A client that asks this node should hear that nobody leads, not be sent to a silent leader.
            self.following.set_leader(None, self.now);
        } else {
            // A node that has just started has a few attempts with a shorter timeout. This uses one up.
            let attempts = &mut self.succession.cold_attempts_left;
            *attempts = attempts.saturating_sub(1);
            // Begins the pre-vote. `false`: this is no hinted election.
            self.pre_campaign(false);
        }
    }

    /// Called for a message from the leader of the current term. This node follows that leader, restarts its election timer,
    /// and cancels any plan for an early election.
    ///
    /// `boot` is the leader's restart counter, which identifies its process. Only heartbeats carry it, so for other messages
    /// the last known value is kept; 0 means unknown.
    pub(crate) fn hear_leader(&mut self, leader: NodeId, boot: Option<Boot>) {
        let term = self.term();
        let previous = self.following.heard.as_ref();
        let previous = previous.filter(|heard| (heard.leader, heard.term) == (leader, term));
        let boot = boot.or(previous.map(|heard| heard.boot)).unwrap_or(0);
        self.following.heard = Some(LeaderContact {
            leader,
            boot,
            term,
            at: self.now,
            lost: false,
        });
        if !test_injects_bug!(LossNotCleared) {
            // The leader is alive: cancel the early election, and the check whether its process has died.
            self.succession.hinted = None;
            self.succession.probe = None;
        }
        // The short election timeouts of a node that has just started are no longer needed.
        self.succession.cold_attempts_left = 0;
        if !matches!(self.role, Role::Follower) || self.following.leader != Some(leader) {
            self.become_follower(term, Some(leader));
        }
        self.arm_election_timer();
    }

    pub(crate) fn set_succession(&mut self, order: &[NodeId]) {
        if self.succession.order != order {
            self.succession.order = order.to_vec();
        }
    }

    // ---- a lost leader (rule: lost leader) ----

    /// The stream from a peer has ended. If the peer is this node's leader, its process may have died. So this node asks it on a
    /// new connection whether it still leads (a *probe*). If it does not, an election can begin before the election timeout.
    pub(crate) fn on_stream_ended(&mut self, peer: NodeId) {
        // The last message from a leader.
        let Some(heard) = &self.following.heard else {
            return;
        };
        let is_our_leader = self.following.leader == Some(peer)
            && heard.leader == peer
            && heard.term == self.term()
            && matches!(self.role, Role::Follower);
        // A bad network must not cause one election after another. So there is no probe soon after this node began to follow
        // the leader, or soon after a failed probe.
        let is_recent = |time| self.now.since(time) < self.options.elect_timeout_max;
        let lost_one_lately = self.succession.last_loss.is_some_and(is_recent);
        let too_soon = (is_recent(self.following.since) || lost_one_lately)
            && !test_injects_bug!(LostWithoutLimit);
        // No second probe either: one has failed already (`lost`), or is under way.
        if !is_our_leader || heard.lost || too_soon || self.succession.probe.is_some() {
            return;
        }
        let (boot, term) = (heard.boot, heard.term);
        // `boot`, the leader's restart counter, identifies the process that is asked. The last field is the deadline for the
        // answer.
        self.succession.probe = Some((peer, boot, term, self.now + PROBE_PATIENCE));
        // A bug for tests only: the leader counts as lost without being asked.
        if test_injects_bug!(LeaderLostUnasked) {
            return self.on_probed(peer, boot, term, false);
        }
        self.effect(Effect::Probe { peer, boot, term });
    }

    /// Handles the result of a *probe*: after its stream from the leader broke, this node asked whether that process still
    /// leads. `leads` is the answer, and is false after a timeout. `peer`, `boot` (its restart counter) and `term` identify the
    /// process that was asked. If it does not lead, and is still the last leader that this node has heard, an early election is
    /// planned.
    pub(crate) fn on_probed(&mut self, peer: NodeId, boot: Boot, term: Term, leads: bool) {
        let Some((leader, leader_boot, leader_term, _deadline)) = self.succession.probe else {
            return;
        };
        // Only the answer to the latest probe counts.
        let probed = (leader, leader_boot, leader_term);
        if probed != (peer, boot, term) && !test_injects_bug!(AnyAnswerToProbe) {
            return;
        }
        self.succession.probe = None;
        if let Some(heard) = &mut self.following.heard
            && (heard.leader, heard.boot, heard.term) == probed
            && !leads
        {
            heard.lost = true;
            self.on_leader_lost(leader);
        }
    }

    /// Called when the leader counts as lost: a probe was answered with "no", or not in time. Schedules an early (`hinted`)
    /// election, which does not wait for the election timeout. To avoid a split vote, the followers campaign `TURN_DELAY`
    /// apart, in an order that the leader has sent with its heartbeats (rule: order of succession).
    fn on_leader_lost(&mut self, leader: NodeId) {
        self.succession.last_loss = Some(self.now);
        // `place` is the number of nodes that campaign before this one. A node that is not in the list comes last.
        let successors = self.succession.order.iter().filter(|node| **node != leader);
        let place = successors.take_while(|node| **node != self.id).count();
        self.event(Event::LeaderLost { leader, place });
        if self.may_campaign() {
            let jitter = self.dice.between(Duration::ZERO, TURN_SPREAD);
            let turns = match test_injects_bug!(NoOrderOfSuccession) {
                true => 0,
                false => u32::try_from(place).unwrap_or(u32::MAX),
            };
            self.succession.hinted = Some(Hinted {
                attempts_left: HINTED_ATTEMPTS,
                next_at: self.now + (TURN_DELAY * turns + jitter),
            });
        }
    }

    /// Begins or repeats a *hinted* election: one that does not wait for the election timeout, because the leader has failed a
    /// probe and counts as lost. Gives up when the attempts are used up, or if this node may not campaign.
    fn run_hinted_election(&mut self) {
        let (quiet_until, may_campaign) = (self.succession.quiet_until, self.may_campaign());
        let Some(hinted) = &mut self.succession.hinted else {
            return;
        };
        if hinted.attempts_left == 0 || !may_campaign {
            self.succession.hinted = None;
            return;
        }
        // This node has just granted a vote or a pre-vote. Give that candidate time to win.
        if quiet_until > self.now {
            hinted.next_at = quiet_until;
            return;
        }
        hinted.attempts_left -= 1;
        // Try again if this attempt has no result by then.
        hinted.next_at = self.now + HINTED_PATIENCE;
        // Begins the pre-vote. `true` marks the election as hinted.
        self.pre_campaign(true);
    }

    /// Sets the time of the next attempt, if a hinted election is under way.
    fn repeat_hinted_election_in(&mut self, wait: Duration) {
        if let Some(hinted) = &mut self.succession.hinted {
            hinted.next_at = self.now + wait;
        }
    }

    // ---- campaigns ----

    /// Asks who would vote for this node (§9.6 of the dissertation). No node changes its term or its vote for this.
    /// This node no longer follows its leader, and sets its election timer anew.
    fn pre_campaign(&mut self, hinted: bool) {
        if test_injects_bug!(PreVoteLeftOut) {
            return self.campaign(hinted, 0);
        }
        self.arm_election_timer();
        self.following.set_leader(None, self.now);
        self.request_votes(true, hinted, 0);
        self.count_vote(self.id, true);
    }

    /// Campaigns without a pre-vote: the founder of a cluster has nobody to ask.
    pub(crate) fn campaign_now(&mut self) {
        self.campaign(false, 0);
    }

    /// Begins an election (§5.2): a new term, a vote for itself, and a request to every other voter.
    /// Requests and the own vote both wait until term and vote are durable.
    fn campaign(&mut self, hinted: bool, transfer_token: u64) {
        self.arm_election_timer();
        let id = self.id;
        self.change_hard_state(|hard| {
            hard.current_term += 1;
            hard.voted_for = Some(id);
        });
        self.following.new_term();
        self.request_votes(false, hinted, transfer_token);
    }

    /// Becomes a candidate, and asks all other voters for their votes (§5.2). With `pre_vote` it only asks whether they would
    /// grant them in the next term (§9.6). For a real vote, the caller has raised the term already.
    ///
    /// `hinted`: the election began before the timeout, because the leader counts as lost. `transfer_token`: in a leadership
    /// transfer, the old leader's token, which makes voters grant their votes although they have a leader; otherwise 0.
    fn request_votes(&mut self, pre_vote: bool, hinted: bool, transfer_token: u64) {
        // A pre-vote is about the next term, which this node has not entered yet.
        let term = self.term() + Term::from(pre_vote);
        self.event(Event::Election {
            term,
            pre_vote,
            hinted,
        });
        let campaign = Campaign {
            hinted,
            transfer_token,
            votes: BTreeMap::new(),
        };
        self.role = match pre_vote {
            true => Role::PreCandidate(campaign),
            false => Role::Candidate(campaign),
        };
        let last = self.log.last();
        for voter in self.other_voters() {
            let request = RequestVote {
                term,
                pre_vote,
                last,
                transfer_token,
            };
            self.send(voter, Message::RequestVote(request));
        }
    }

    pub(crate) fn count_own_vote(&mut self) {
        let uncounted = matches!(&self.role, Role::Candidate(c) if !c.votes.contains_key(&self.id));
        if uncounted && (self.hard_state_is_durable() || test_injects_bug!(SpeakBeforeDurable)) {
            self.count_vote(self.id, true);
        }
    }

    /// Notes a voter's answer to this node's request for a vote or a pre-vote, reports the count so far, and ends the campaign if
    /// that decides it. A pre-vote is about the next term, which this node has not entered yet.
    fn count_vote(&mut self, from: NodeId, granted: bool) {
        let configuration = self.configuration().1;
        let (campaign, pre_vote) = match &mut self.role {
            Role::PreCandidate(campaign) => (campaign, true),
            Role::Candidate(campaign) => (campaign, false),
            _ => return,
        };
        campaign.votes.insert(from, granted);
        let votes = campaign.votes.values().filter(|granted| **granted);
        let votes = votes.count();
        let term = self.term() + Term::from(pre_vote);
        self.event(Event::Tally {
            term,
            pre_vote,
            from,
            granted,
            votes,
            needed: configuration.voters.len() / 2 + 1,
        });
        self.decide_campaign();
    }

    /// Ends the campaign if the votes received so far decide it. After a won pre-vote the real election begins, and after a won
    /// election this node leads. If it cannot win any more, it becomes a follower. The vote of a *suspect*, a node whose disk
    /// may have lost data, does not count (rule: rolled-back disk).
    ///
    /// A *hinted* campaign began before the election timeout, because the leader counts as lost. It has a short retry timer of
    /// its own. The `transfer_token` marks an election that the old leader has asked for.
    pub(crate) fn decide_campaign(&mut self) {
        let configuration = self.configuration().1;
        let (campaign, pre_vote) = match &self.role {
            Role::PreCandidate(campaign) => (campaign, true),
            Role::Candidate(campaign) => (campaign, false),
            _ => return,
        };
        let votes = &campaign.votes;
        let (hinted, token) = (campaign.hinted, campaign.transfer_token);
        let won = configuration.is_quorum(|voter| {
            let mut granted = votes.get(&voter) == Some(&true);
            // Bugs for tests only: a refusal, or no answer, counts as a vote.
            granted |= test_injects_bug!(RefusalCounts) && votes.contains_key(&voter);
            granted |= test_injects_bug!(QuorumOfTheLiving) && !votes.contains_key(&voter);
            granted && !self.is_suspect(voter)
        });
        // So many voters have refused that the others are no majority.
        let lost = !configuration.is_quorum(|voter| votes.get(&voter) != Some(&false));
        let term = self.term() + Term::from(pre_vote);
        if won && pre_vote {
            // Postpone a hinted retry, so that it does not interrupt the real election. Voters that are far away need more time,
            // so add the time that has passed since the loss of the leader.
            let taken = self
                .now
                .since(self.succession.last_loss.unwrap_or(self.now));
            self.repeat_hinted_election_in(HINTED_PATIENCE + taken);
            self.campaign(hinted, token);
        } else if won {
            self.become_leader();
        } else if lost {
            let reason = match pre_vote {
                true => "refused beforehand",
                false => "refused by a majority",
            };
            self.event(Event::ElectionLost { term, reason });
            self.role = Role::Follower;
            // A hinted campaign is retried soon. An ordinary one waits for the next election timeout.
            if hinted {
                let wait = self.dice.between(RETRY_MIN, RETRY_MAX);
                self.repeat_hinted_election_in(wait);
            }
        }
    }

    fn become_leader(&mut self) {
        let term = self.term();
        self.succession.hinted = None;
        self.succession.probe = None;
        self.succession.cold_attempts_left = 0;
        self.following.set_leader(Some(self.id), self.now);
        self.event(Event::BecameLeader { term });
        self.start_leading();
    }

    // ---- voting ----

    /// Whether this node refuses all candidates because it hears a leader, or leads itself (rule: leader still
    /// heard).
    fn hears_leader(&self) -> bool {
        if test_injects_bug!(NoRefusalBesideLeader) {
            return false;
        }
        if self.is_leader() {
            return true;
        }
        if test_injects_bug!(StartHearsLeader) && self.following.heard.is_none() {
            return self.succession.cold_attempts_left > 0;
        }
        self.following.heard.as_ref().is_some_and(|heard| {
            !heard.lost && self.now.since(heard.at) < self.options.elect_timeout_min
        })
    }

    /// Answers a request for a vote or a pre-vote (§5.2, §5.4.1). This node grants at most one real vote in a term.
    pub(crate) fn on_request_vote(&mut self, from: NodeId, request: &RequestVote) {
        // The reason to refuse, if any: an old term, an outdated log, a live leader, or a candidate whose disk may have lost
        // data.
        let mut refusal = self.objection_to_candidate(from, request);
        // A bug for tests only: the term is adopted before the exceptions below are checked.
        if test_injects_bug!(TermBeforeRefusal) && request.term > self.term() {
            self.become_follower(request.term, None);
        }
        // A pre-vote does not change this node's term. Nor does a request that is refused because of a live leader or the
        // candidate's disk (`SUSPECT`): its higher term must not depose a healthy leader (rule: leader still heard).
        if request.pre_vote || matches!(refusal, Some(HEARS_LEADER | SUSPECT)) {
            return self.answer_vote(from, request, refusal);
        }
        if request.term > self.term() {
            // The text is logged only if this node leads. A leader gets here only in a leadership transfer that it began
            // itself.
            self.enter_term(request.term, Event::HANDED_OVER);
        }
        if refusal.is_none() {
            match self.hard_state().voted_for {
                None => self.change_hard_state(|hard| hard.voted_for = Some(from)),
                Some(voted) if voted == from || test_injects_bug!(VoteTwice) => {}
                Some(_) => refusal = Some("voted for another"),
            }
        }
        self.answer_vote(from, request, refusal);
    }

    /// The reason why this node refuses to vote for the candidate `from`, or `None`. The caller checks whether it has voted
    /// already.
    ///
    /// While this node is in contact with a leader, it refuses all candidates. The exception is a leadership transfer (§3.10):
    /// the leader gives its successor a token, which the successor shows in a real vote request.
    fn objection_to_candidate(&self, from: NodeId, request: &RequestVote) -> Option<&'static str> {
        let current = self.term();
        let has_token = match self.leading() {
            // The leader accepts only the token that it gave out itself.
            Some(leading) => {
                let given = leading.transfer.and_then(|transfer| transfer.token());
                given == Some(request.transfer_token) || test_injects_bug!(AnyTransferToken)
            }
            // A follower cannot verify the token, and accepts any for the next term. It also does so for its current term, since
            // it may have learnt the successor's term from another node. 0 means "no token".
            None => request.transfer_token != 0 && request.term <= current + 1,
        };
        // A pre-vote names the term that the candidate would begin, so that must be higher than ours.
        if request.term < current || (request.pre_vote && request.term == current) {
            Some("its term is behind")
        } else if self.hears_leader() && (request.pre_vote || !has_token) {
            Some(HEARS_LEADER)
        } else if self.is_suspect(from) {
            // The candidate's disk may have lost votes or entries.
            Some(SUSPECT)
        } else if !request.last.is_up_to_date(self.log.last())
            && !test_injects_bug!(UpToDateIgnored)
        {
            Some("its log is behind")
        } else if request.pre_vote && request.last == self.log.last() && self.campaigns_before(from)
        {
            Some("it is not its turn")
        } else if test_injects_bug!(OwnConfigurationDecides)
            && !self.configuration().1.is_voter(from)
        {
            // Only an injected bug gets here. Normally a candidate need not be a voter in this node's configuration, which may
            // be out of date.
            Some("it is no voter here")
        } else {
            None
        }
    }

    /// Whether this node is in a hinted election, and comes before `other` in the order of succession. If the two are far apart, the
    /// turn of `other` comes before it has heard of this election. If both won their pre-votes, they would split the vote.
    fn campaigns_before(&self, other: NodeId) -> bool {
        let (Role::PreCandidate(campaign) | Role::Candidate(campaign)) = &self.role else {
            return false;
        };
        // `other` may have refused this node because it still heard the leader. Then this attempt will probably fail.
        let may_win = campaign.hinted && campaign.votes.get(&other) != Some(&false);
        let mut order = self.succession.order.iter();
        may_win && order.find(|it| [self.id, other].contains(it)) == Some(&self.id)
    }

    /// Sends the answer to a request for a vote or a pre-vote. It is granted unless `refusal` gives a reason. Granting a real
    /// vote restarts the election timer (§5.2).
    fn answer_vote(&mut self, from: NodeId, request: &RequestVote, refusal: Option<&'static str>) {
        let granted = refusal.is_none();
        if granted && !test_injects_bug!(VoterNotQuiet) {
            // After a leader's crash, followers campaign in turn without waiting for the timeout. Hold back our own turn for a
            // moment, so that this candidate can win (rule: order of succession).
            self.succession.quiet_until = self.now + QUIET_AFTER_GRANT;
            if !request.pre_vote {
                self.arm_election_timer();
            }
        }
        self.event(Event::Vote {
            candidate: from,
            term: request.term,
            pre_vote: request.pre_vote,
            granted,
            reason: refusal.unwrap_or("its log is up to date"),
        });
        let reply = RequestVoteReply {
            term: self.term(),
            pre_vote: request.pre_vote,
            granted,
            // Lets the candidate recognise a late answer to an earlier campaign.
            request_term: request.term,
            hears_leader: refusal == Some(HEARS_LEADER),
        };
        self.send(from, Message::RequestVoteReply(reply));
    }

    /// Takes an answer to this node's request for votes. It counts only if it belongs to the present
    /// campaign. A higher term ends the campaign.
    pub(crate) fn on_request_vote_reply(&mut self, from: NodeId, reply: &RequestVoteReply) {
        if reply.term > self.term() {
            // A leader ignores the higher term of a node outside its configuration, so that a removed node cannot depose it.
            if !self.is_leader() || self.others().contains(&from) {
                self.note_other_term(from, reply.term);
                self.become_follower(reply.term, None);
            }
            return;
        }
        let is_for_this_campaign = match &self.role {
            // A pre-vote asks about the next term.
            Role::PreCandidate(_) => reply.pre_vote && reply.request_term == self.term() + 1,
            Role::Candidate(_) => {
                // A real vote for the present term. Each injected bug drops one of these two checks.
                (!reply.pre_vote || test_injects_bug!(PreVoteCounts))
                    && (reply.request_term == self.term() || test_injects_bug!(StaleVoteCounts))
            }
            _ => false,
        };
        if is_for_this_campaign {
            self.count_vote(from, reply.granted);
        }
    }

    /// The leader asks this node to take over at once (§3.10 of the dissertation).
    pub(crate) fn on_timeout_now(&mut self, from: NodeId, token: u64) {
        let asked_by_leader = self.following.leader == Some(from);
        if asked_by_leader && self.may_campaign() && matches!(self.role, Role::Follower) {
            self.campaign(false, token);
        }
    }
}
