//! Courses: scripted faults that chance alone would rarely produce. Each seed runs one of them on a cluster
//! that has converged, and some seeds begin with a false start. The usual checkers judge the result.
//!
//! | | |
//! |---|---|
//! | `false_start` | two nodes with empty disks found a cluster each, and one cluster gives way (rules: founding; giving way; bound to a cluster; when a cluster may dissolve) |
//! | `emptied` | a founder loses its disk while the others are down, and founds a second cluster (rules: founding; to whom a cluster gives way) |
//! | `forgeries` | one node orders another to give up its id, and a cluster with clients' entries to dissolve (rules: word of one peer; receipts; when a cluster may dissolve) |
//! | `damaged_logs` | a log is damaged at a place where another node has a different entry (rule: damaged log) |
//! | `orders` | an entry crashes every state machine, and an operator orders all nodes to skip it (rule: skipped entry) |
//! | `clones` | the disk of a node is put back to an image made several starts ago, and sometimes only an older program knows it (rules: rolled-back disk; word of one peer) |
//! | `cuts` | all voters but the leader lose the ends of their logs, each at another place (rule: receipts) |
//! | `folders` | a majority of the voters starts with empty folders, which are mounted late (rule: lost memory) |
//! | `recovery` | most voters are lost for ever, and a new cluster begins with the log of a survivor (rules: recovery) |
//! | `late_snapshots` | in some seeds, after the other course: state machines restart while their snapshots are being written (rule: replay beside a snapshot) |
//! | `sessions` | requests of one session are repeated, come late, or come after the session has expired (rules: exactly once; idle sessions) |

mod clones;
mod cuts;
mod damaged_logs;
mod emptied;
mod false_start;
mod folders;
mod forgeries;
mod late_snapshots;
mod orders;
mod recovery;
mod sessions;

use std::collections::BTreeSet;

use bytes::Bytes;
use raft_core::{Command, Index, Input, NodeId, Payload, Proposal};

use crate::check::{CheckResult, ensure};
use crate::run::Run;
use crate::world::{Address, Micros};

/// Longer than writing a batch and exchanging messages take when there are no faults.
const ROUND_TIME: Micros = 250_000;

/// Time for a few failed elections and a successful one.
pub(crate) const ELECTION_WITHIN: Micros = 15_000_000;

impl Run<'_> {
    /// Chooses a course by chance and runs it, on a cluster that has converged.
    pub(crate) fn take_course(&mut self) -> CheckResult {
        match self.rng.below(10) {
            0 | 1 => self.damage_a_log(),
            2 => self.skip_a_poison(),
            3 => self.roll_back_follower(),
            4 => self.mount_late(),
            5 => self.forge_dissolve_entry(),
            6 | 7 => self.recover(),
            8 => self.truncate_all_followers(),
            _ => self.try_sessions(),
        }?;
        match self.rng.per_mille(200) {
            true => self.restart_during_snapshots(),
            false => Ok(()),
        }
    }

    /// Has the leader at this address append these payloads, as if clients had asked for them. Returns
    /// whether the node took them.
    fn propose(&mut self, address: Address, payloads: Vec<Payload>) -> bool {
        let proposals = (1..).zip(payloads);
        let proposals = proposals.map(|(request, payload)| Proposal { request, payload });
        self.input(address, Input::PutEntries(proposals.collect()))
    }

    /// Has the leader append `count` entries one by one, so that each is a batch of its own.
    fn propose_slowly(&mut self, address: Address, count: u64) -> CheckResult {
        for number in 0..count {
            self.propose(address, vec![put(format!("PUT course v{number}"))]);
            self.run_for(ROUND_TIME / 2)?;
        }
        Ok(())
    }

    /// Cuts the leader off, has it append `count` entries that are never committed, and waits until the other nodes
    /// have elected a new leader.
    fn replace_leader(&mut self, old: Address, count: u64) -> CheckResult {
        self.isolate(old);
        self.propose_slowly(old, count)?;
        let is_replaced = |run: &Run<'_>| run.leader().is_some_and(|leader| leader != old);
        self.require_within(ELECTION_WITHIN, "the others elect nobody", is_replaced)
    }

    /// The addresses of the running voters, by the leader's configuration.
    fn running_voters(&self) -> Vec<Address> {
        let Some(raft) = self.leader_raft() else {
            return Vec::new();
        };
        let voters = raft.configuration().1.all_voters();
        let started = self.started().into_iter();
        let votes = |address: &Address| {
            let raft = self.raft(*address).filter(|_| self.world.is_up(*address));
            raft.is_some_and(|raft| voters.contains(&raft.id()))
        };
        started.filter(votes).collect()
    }

    /// Whether the running voters are still a majority without this one. A node that lost its disk stays a
    /// voter until a spare node takes its place.
    pub(crate) fn has_majority_without(&self, voter: Address) -> bool {
        let others = self.running_voters().into_iter();
        let others = others.filter(|address| *address != voter);
        let others: BTreeSet<NodeId> = others.map(|address| self.id(address)).collect();
        let leader = self.leader_raft();
        leader.is_some_and(|raft| {
            let configuration = raft.configuration().1;
            configuration.is_quorum(|voter| others.contains(&voter))
        })
    }

    /// The leader, if the other voters could elect a new one without it.
    fn replaceable_leader(&self) -> Option<Address> {
        self.leader().filter(|it| self.has_majority_without(*it))
    }

    /// The index of the last committed entry whose payload satisfies the condition.
    fn last_committed(&self, is: impl Fn(&Payload) -> bool) -> Option<Index> {
        let mut entries = self.checker.ledger.committed_entries().rev();
        entries
            .find(|entry| is(&entry.payload))
            .map(|entry| entry.index)
    }

    /// Lets time pass until the condition holds. It is an error if that takes too long.
    fn require_within(
        &mut self,
        timeout: Micros,
        error: &str,
        done: impl Fn(&Run<'_>) -> bool,
    ) -> CheckResult {
        let until = self.world.now() + timeout;
        ensure(self.run_until(until, done)?, "course", error)
    }
}

/// A client's entry that has no session.
pub(crate) fn put(text: impl Into<Bytes>) -> Payload {
    in_session(0, 0, 0, text)
}

fn in_session(session: Index, sequence: u64, acked_below: u64, text: impl Into<Bytes>) -> Payload {
    Payload::Command(Command {
        session,
        sequence,
        acked_below,
        bytes: text.into(),
    })
}
