//! The founder of a cluster loses its disk while the other members are down, and founds a second cluster with
//! a new node. Then the others return, one after the other, and the two clusters must become one (rules:
//! founding; to whom a cluster gives way; when a cluster may dissolve).

use std::collections::BTreeSet;

use raft_core::dissolving::{Meeting, Stranger, meet};
use raft_core::{ClusterId, Input, Raft, RoleName};

use super::false_start::{FOUNDING_TIME, RIVAL};
use super::put;
use crate::check::{CheckResult, ensure, fail};
use crate::run::{CLUSTER, Run};
use crate::world::Address;

const FOUNDER: Address = 0;

/// The nodes that join the first cluster, and are down when the second one is founded.
const OTHERS: [Address; 2] = [1, 2];

/// The node that joins the second cluster.
const NEWCOMER: Address = 3;

/// How often the nodes look for other clusters: more often than the two clusters need to become one.
const ATTEMPTS: usize = 15;

impl Run<'_> {
    /// A scripted test of the simulator: three nodes form a cluster and lose their power. The founder (the node
    /// that wrote the first entry) comes back with an empty disk, and founds a second cluster with a new node.
    /// When the two old members return, one cluster must dissolve ("give way"), so that its nodes can join the
    /// other: the second one if the first holds an entry of a client, and otherwise the one with the larger id.
    ///
    /// The ids are chosen so that `CLUSTER`, which is smaller than `RIVAL`, is always the one that must remain.
    pub(super) fn wipe_the_founder(&mut self) -> CheckResult {
        self.coverage.event("emptied founder");
        let first_has_entry = self.rng.per_mille(600);
        let (first, second) = match first_has_entry || self.rng.per_mille(500) {
            true => (CLUSTER, RIVAL),
            false => (RIVAL, CLUSTER),
        };
        self.in_use.extend([FOUNDER, NEWCOMER]);
        self.in_use.extend(OTHERS);
        let first_members = [FOUNDER, OTHERS[0], OTHERS[1]];
        self.found_with(first, &first_members, 3)?; // All three vote.
        if first_has_entry {
            let leader = self.leader().unwrap_or(FOUNDER);
            self.propose(leader, vec![put("PUT emptied founder")]);
            self.run_for(FOUNDING_TIME / 2)?;
        }
        for address in first_members {
            self.cut_power(address);
        }
        self.wipe(FOUNDER);
        // Only one of the two votes, because the number of voters is always odd.
        self.found_with(second, &[FOUNDER, NEWCOMER], 1)?;
        self.return_old_members()
    }

    /// The second half of `wipe_the_founder`: two members of the first cluster (`OTHERS`) return one after the other, while
    /// the emptied founder runs a second cluster. In the end all nodes must belong to `CLUSTER`.
    fn return_old_members(&mut self) -> CheckResult {
        // The first member returns with its disk. Alone it has no leader, and the second cluster must not dissolve in its
        // favour. The nodes of a cluster that dissolves take new ids, so an unchanged id shows that it has not.
        let id = self.id(FOUNDER);
        self.start(OTHERS[0]);
        for _ in 0..2 {
            self.run_for(FOUNDING_TIME)?;
            self.exchange_cluster_reports();
        }
        self.run_for(FOUNDING_TIME)?;
        let error =
            "a cluster gives way to one that has no leader (rule: to whom a cluster gives way)";
        ensure(self.id(FOUNDER) == id, "founding", error)?;
        // With its second member the first cluster has a majority again, and elects a leader. Now one cluster must dissolve.
        self.start(OTHERS[1]);
        for _ in 0..ATTEMPTS {
            self.run_for(FOUNDING_TIME)?;
            self.exchange_cluster_reports();
            if self.clusters().iter().all(|cluster| *cluster == CLUSTER) {
                return Ok(());
            }
        }
        let error = "two clusters do not become one (rule: to whom a cluster gives way)";
        fail("founding", error)
    }

    /// The clusters to which the running nodes belong.
    fn clusters(&self) -> BTreeSet<ClusterId> {
        self.running_cores().filter_map(Raft::cluster_id).collect()
    }

    /// Does for all simulated nodes what the real daemons do when two clusters exist by mistake. A leader looks at what
    /// the other nodes report about their clusters, and is told to dissolve its own ("give way") if another one has
    /// precedence. A node without a leader is told which clusters the others know to have ended, because its own may
    /// be among them.
    fn exchange_cluster_reports(&mut self) {
        let nodes = self.started();
        let reports: Vec<Stranger> = nodes
            .iter()
            .filter_map(|address| self.cluster_report(*address))
            .collect();
        let ended = self.ended_clusters(&nodes);
        for address in nodes {
            let Some(raft) = self.raft(address) else {
                continue;
            };
            let Some(ours) = raft.cluster_id() else {
                continue;
            };
            // `meet` is the daemon's rule for which of two clusters must dissolve. It depends on the ids, and on entries of
            // clients.
            let has_entries = raft.client_entry().is_some();
            let has_precedence = |theirs| meet(ours, has_entries, theirs) == Meeting::GivesWay;
            if raft.leader().is_none() {
                self.input(address, Input::Ended(ended.clone()));
            } else if raft.leader() == Some(raft.id()) && reports.iter().any(has_precedence) {
                self.input(address, Input::GiveWay);
            }
        }
    }

    /// What the node at this address reports to a node of another cluster, so that one of the two clusters can decide
    /// to dissolve: the id of its cluster, whether a majority follows a leader there (`led`), and whether an entry of
    /// a client is committed. `None` if the node is down or has no cluster.
    fn cluster_report(&self, address: Address) -> Option<Stranger> {
        let raft = self.raft(address)?;
        let cluster = raft.cluster_id()?;
        let is_our_leader =
            |node: &&Raft| node.cluster_id() == Some(cluster) && node.role() == RoleName::Leader;
        let mut leaders = self.running_cores().filter(is_our_leader);
        let client_entry = raft.client_entry();
        Some(Stranger {
            cluster,
            led: leaders.any(|leader| self.majority_follows(leader)),
            has_client_entries: client_entry.is_some_and(|index| index <= raft.commit_index()),
        })
    }

    /// Whether a majority of the voters runs, is in the term of this leader, and knows it as the leader.
    fn majority_follows(&self, leader: &Raft) -> bool {
        let follows =
            |raft: &Raft| raft.term() == leader.term() && raft.leader() == Some(leader.id());
        let is_follower = |voter| {
            self.running_cores()
                .any(|it| it.id() == voter && follows(it))
        };
        leader.configuration().1.is_quorum(is_follower)
    }
}
