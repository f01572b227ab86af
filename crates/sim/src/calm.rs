//! Scripted tests ("courses") on a cluster that has converged, with no other faults. Each course makes one
//! situation on purpose and checks how the nodes react: whether a leader keeps or loses its role, and who
//! campaigns. Random faults rarely make these situations, and they hide an election that should not have
//! happened.
//!
//! | course | what it puts to the test |
//! |---|---|
//! | `check_disks_healthy`, `messages_from_outside`, `repeat_snapshot_message` | sick disk, leader still heard, installed snapshot |
//! | `reset_leader_streams`, `deaf_voter` | lost leader, leader still heard, §9.6 |
//! | [`succession`] | elections: leaders die, links flap, everything starts at once |
//! | [`apart`] | §5.3, §5.4.1, §6, leader still heard: a leader alone, a successor that nobody hears |
//! | [`beside`] | confirmed reads, sick disk, membership, stopping, §3.10: reads beside writes, a disk that hangs, leaves, stops and hand-overs |

mod apart;
mod beside;
mod succession;
#[cfg(test)]
mod tests;

use raft_core::message::RequestVoteReply;
use raft_core::{Input, Message, NodeId, Raft, Term, Time};

use crate::check::{CheckResult, PROBE_PATIENCE, ensure, fail};
use crate::courses::{ELECTION_WITHIN, put};
use crate::node::message::{Ask, Wire};
use crate::run::Run;
use crate::world::{Address, Event, Micros, Node as _};

/// How long a node is cut off: longer than any election timeout, and shorter than the time after which a
/// silent node counts as dead.
const CUT_TIME: Micros = 3_000_000;

/// How long the simulation goes on after a cut is healed, so that the node that was cut off is heard again.
const GRACE_TIME: Micros = 3_000_000;

/// Time between two resets of all streams.
const BETWEEN_RESETS: Micros = 300_000;

const RESETS: usize = 6;

/// If a leader was followed for a shorter time than this, the ordinary election timers replace it (rule: lost
/// leader).
const LONG_LEADERSHIP: Micros = 1_600_000;

/// How often [`Run::wait_for`] looks whether its condition holds.
const POLL_STEP: Micros = 10_000;

/// The first request number that courses use. It is so high that no client uses the same number.
const FIRST_REQUEST_ID: u64 = 1 << 60;

/// One scripted test.
type Course<'a> = fn(&mut Run<'a>) -> CheckResult;

impl<'a> Run<'a> {
    /// Runs the scripted tests ("courses") of this module, one after the other, on a simulated cluster that is "calm": all
    /// nodes have the same state, and no random faults happen. Each test disturbs the cluster in one way and checks the
    /// reaction, for example that no leader is replaced without need. After each test all nodes must reach the same state
    /// again. The text beside a test is only a label. It completes the error message "after ...: ".
    pub(crate) fn run_calm_tests(&mut self) -> CheckResult {
        let courses: [(&str, Course<'a>); 16] = [
            ("all faults", Run::check_disks_healthy),
            ("words that were said again", Run::repeat_snapshot_message),
            ("strangers", Run::messages_from_outside),
            ("leaders that died", Run::leaders_die),
            ("resets", Run::reset_leader_streams),
            ("a deaf voter", Run::deaf_voter),
            (
                "a commit behind which nothing comes",
                Run::commit_of_last_entry,
            ),
            ("reads beside writes", Run::reads_beside_writes),
            ("a hand-over beside writes", Run::hand_over_beside_writes),
            ("a flapping link", Run::flapping),
            ("a successor that nobody heard", Run::unheard_successor),
            ("a leader alone", Run::isolated_leader),
            ("a follower whose disk hung", Run::sick_follower),
            ("leaves", Run::all_followers_leave),
            ("stops", Run::all_followers_stop),
            ("a start of all", Run::cold_start),
        ];
        for (name, course) in courses {
            // A trace line needs a node address. 0 is arbitrary.
            self.trace(0, || format!("CALM {name}"));
            course(self)?;
            self.converge_after(name)?;
        }
        Ok(())
    }

    /// Rule: sick disk. When a slow disk is fast again, its node must count as healthy again.
    fn check_disks_healthy(&mut self) -> CheckResult {
        for address in self.started() {
            let is_sick = |raft: &Raft| raft.health().disk_sick;
            let error = format!("node {address} calls its disk sick");
            ensure(!self.raft(address).is_some_and(is_sick), "calm", error)?;
        }
        Ok(())
    }

    /// Rule: installed snapshot. The message that a snapshot is complete may arrive twice, and late. It must
    /// do no harm.
    fn repeat_snapshot_message(&mut self) -> CheckResult {
        for address in self.started() {
            if let Some(snapshot) = self.raft(address).and_then(|raft| raft.snapshot().cloned()) {
                self.input_and_check(address, |_| Input::SnapshotReceived { snapshot })?;
            }
        }
        Ok(())
    }

    /// A scripted test of the simulator: a node that is not in the configuration sends the leader three kinds of
    /// messages with a higher term. The leader must ignore that term and go on leading (rule: leader still
    /// heard).
    fn messages_from_outside(&mut self) -> CheckResult {
        let (leader, term) = self.require_leader()?;
        let from = self.unknown_node_id();
        // Any higher term would do. From a member, it would make the leader step down.
        let higher_term = term + 3;
        let refusal = RequestVoteReply {
            term: higher_term,
            pre_vote: false,
            granted: false,
            request_term: higher_term,
            hears_leader: false,
        };
        let messages = [
            Message::HigherTerm { term: higher_term },
            Message::RequestVoteReply(refusal),
            Message::ReadIndex {
                term: higher_term,
                ask: 1, // The number of the read request. Any will do.
            },
        ];
        for message in messages {
            self.input_and_check(leader, |_| Input::Message { from, message })?;
        }
        self.check_still_leads(leader, term, "a stranger spoke")
    }

    /// A scripted test of the simulator: all connections between the leader and the other voters are reset
    /// several times, while its process keeps running. A follower whose connection ends asks the leader whether
    /// it still leads (a "probe"). The leader answers, so no follower may replace it (rule: lost leader).
    fn reset_leader_streams(&mut self) -> CheckResult {
        // If a round trip can take longer than a follower waits for its probe, the followers are right to replace
        // the leader.
        let (_, max_delay) = self.plan.network.delay;
        if max_delay * 2 >= PROBE_PATIENCE {
            return Ok(());
        }
        // A follower reacts to a broken connection before its election timeout only if it has followed the leader for a while.
        self.run_for(LONG_LEADERSHIP)?;
        let (leader, term) = self.require_leader()?;
        for _ in 0..RESETS {
            for address in self.other_voters(leader) {
                self.world.reset(leader, address);
                self.world.reset(address, leader);
            }
            self.run_for(BETWEEN_RESETS)?;
        }
        self.check_still_leads(leader, term, "all its streams were reset")
    }

    /// Rule: leader still heard. One voter no longer hears the leader and campaigns. The others still hear
    /// the leader, so they must refuse (§9.6).
    fn deaf_voter(&mut self) -> CheckResult {
        let (leader, term) = self.require_leader()?;
        let mut others = self.other_voters(leader).into_iter();
        let Some(deaf) = others.find(|voter| self.has_majority_without(*voter)) else {
            return Ok(());
        };
        self.coverage.event("deaf voter");
        self.world.cut(leader, deaf);
        self.run_for(CUT_TIME)?;
        self.world.heal();
        self.run_for(GRACE_TIME)?;
        self.check_still_leads(leader, term, "one voter did not hear it for a while")
    }

    // ---- helpers of the courses ----

    /// The address and the term of the leader. It is an error if no node leads.
    pub(crate) fn require_leader(&self) -> CheckResult<(Address, Term)> {
        let nobody = || fail("calm", "nobody leads");
        self.leader_and_term().map_or_else(nobody, Ok)
    }

    /// The address and the term of the leader, if a node leads.
    pub(crate) fn leader_and_term(&self) -> Option<(Address, Term)> {
        let leader = self.leader()?;
        let term = self.raft(leader)?.term();
        Some((leader, term))
    }

    /// The addresses of all other voters in the leader's configuration.
    fn other_voters(&self, leader: Address) -> Vec<Address> {
        let Some(raft) = self.raft(leader) else {
            return Vec::new();
        };
        let voters = raft.configuration().1.all_voters();
        let is_voter = |address: &Address| voters.contains(&self.id(*address));
        self.all_but(leader).into_iter().filter(is_voter).collect()
    }

    /// Checks that this node still leads this term. `after` says in the error message what happened to it.
    fn check_still_leads(&self, leader: Address, term: Term, after: &str) -> CheckResult {
        let now = self.leader_and_term();
        let error =
            format!("node {leader} led term {term}, {after}, and now (node, term) lead: {now:?}");
        ensure(now == Some((leader, term)), "calm", error)
    }

    /// Waits until a node leads a later term than `term`, and returns it. It is an error if that takes more
    /// than a few failed elections. `after` says in the error message what happened to the old leader.
    fn wait_for_new_leader(&mut self, term: Term, after: &str) -> CheckResult<(Address, Term)> {
        let new_leader = |run: &Run<'_>| run.leader_and_term().filter(|(_, now)| *now > term);
        self.wait_for(ELECTION_WITHIN, POLL_STEP, |run| new_leader(run).is_some())?;
        let nobody = || fail("calm", format!("nobody succeeds in term {term}: {after}"));
        new_leader(self).map_or_else(nobody, Ok)
    }

    /// Lets simulated time pass until the condition holds, at most for the given time, and looks after each
    /// `step`. Returns whether it holds.
    fn wait_for(
        &mut self,
        timeout: Micros,
        step: Micros,
        holds: impl Fn(&Run<'_>) -> bool,
    ) -> CheckResult<bool> {
        let until = self.world.now() + timeout;
        while !holds(self) && self.world.now() < until {
            self.run_for(step)?;
        }
        Ok(holds(self))
    }

    /// Cuts the network so that no message from other nodes reaches this node.
    fn cut_incoming(&mut self, address: Address) {
        for other in self.all_but(address) {
            self.world.cut(other, address);
        }
    }

    /// Cuts the network between this node and all others, in both directions.
    pub(crate) fn isolate(&mut self, address: Address) {
        for other in self.all_but(address) {
            self.world.cut_both_ways(other, address);
        }
    }

    /// Gives the core of a node an input, and lets the checkers look at the result.
    fn input_and_check(
        &mut self,
        address: Address,
        input: impl FnOnce(Time) -> Input,
    ) -> CheckResult {
        self.with_server(address, |server| {
            let now = Time(server.env.host.now());
            server.input(input(now));
        });
        self.check_step(address)
    }

    fn next_request_id(&mut self) -> u64 {
        self.requests += 1;
        FIRST_REQUEST_ID + self.requests
    }

    /// Asks a node to append `count` entries, like a client without a session that never retries.
    fn request_appends(&mut self, address: Address, count: u64) -> CheckResult {
        let Some(from) = self.clients.first().copied() else {
            return Ok(());
        };
        for _ in 0..count {
            let message = self.request_to_append();
            let event = Event::Called { from, message };
            self.world.with(address, |party| party.handle_event(event));
            self.check_step(address)?;
        }
        Ok(())
    }

    /// Asks the core of a node for the index of a linearizable read. Only the checkers look at the answer.
    fn request_read(&mut self, address: Address) -> CheckResult {
        let request = self.next_request_id();
        self.input_and_check(address, |now| {
            let deadline = Time(now.0 + CUT_TIME);
            Input::ReadIndex { request, deadline }
        })
    }

    /// A request to append one entry.
    fn request_to_append(&mut self) -> Wire {
        let number = self.next_request_id();
        Wire::Request {
            number,
            ask: Ask::Put(put(format!("PUT calm {number}"))),
            patience: GRACE_TIME,
            forwarded: true,
        }
    }

    /// A node id that is in no configuration. No node of this cluster has the address that belongs to it.
    fn unknown_node_id(&self) -> NodeId {
        NodeId(((self.servers as u128) << 64) | 1)
    }
}
