//! Two nodes with empty disks found a cluster each, and one of the two clusters gives way (rules: founding;
//! giving way; bound to a cluster; when a cluster may dissolve).

use std::collections::BTreeSet;

use raft_core::message::AppendEntries;
use raft_core::{
    ClusterId, Ended, Entry, Index, Input, MemberHint, Message, NodeId, Payload, Position, Raft,
    RoleName, Term,
};

use super::put;
use crate::check::{CheckResult, Checker, ensure};
use crate::run::{CLUSTER, Run};
use crate::world::{Address, Micros};

/// The id of the second cluster. It is larger than the first, so the second cluster gives way.
pub(super) const RIVAL: ClusterId = ClusterId(CLUSTER.0 + 1);

/// Of 1,000 runs this many begin with such a start.
const TWO_CLUSTERS_CHANCE: u64 = 400;

/// A term that is higher than that of any founder.
const FORGED_TERM: Term = 20;

/// Longer than a founding takes.
pub(super) const FOUNDING_TIME: Micros = 2_000_000;

const FIRST: Address = 0;
const SECOND: Address = 1;

/// The nodes that join the second cluster. The last one is down when that cluster gives way.
const JOINERS: [Address; 2] = [2, 3];

impl Run<'_> {
    /// In some runs of the simulator, begins with a scripted mistake: two clusters are founded, and must become one. There
    /// are three variants of this test. Two of them need four or more nodes.
    pub(crate) fn maybe_found_two_clusters(&mut self) -> CheckResult {
        if !self.rng.per_mille(TWO_CLUSTERS_CHANCE) {
            return Ok(());
        }
        self.coverage.event("false start");
        if self.plan.nodes >= 4 && self.rng.per_mille(500) {
            return match self.rng.per_mille(500) {
                true => self.dissolve_with_members(),
                false => self.wipe_the_founder(),
            };
        }
        self.found_two_small_clusters()
    }

    /// A scripted test of the simulator: two nodes (`FIRST` and `SECOND`) found a cluster each, by mistake. The second cluster
    /// is then told to dissolve ("give way"), after which its node takes a new id and can join the first. But if it holds an
    /// entry of a client (`with_content`) it must refuse, because the entry would be lost.
    fn found_two_small_clusters(&mut self) -> CheckResult {
        // `alone`: the second cluster is meant for one node, and accepts entries at once. Otherwise it refuses entries until
        // another node joins. So only a cluster that is `alone` can get content here.
        let alone = self.rng.per_mille(600);
        let with_content = alone && self.rng.per_mille(300);
        let second_id = self.id(SECOND);
        // The second cluster has a log of its own, so it needs checkers of its own.
        self.other_cluster = Some((BTreeSet::from([second_id]), Checker::default()));
        self.in_use.extend([FIRST, SECOND]);
        self.found(FIRST, CLUSTER);
        let cluster_id = RIVAL;
        self.start_with_input(SECOND, Input::Found { cluster_id, alone });
        self.run_for(FOUNDING_TIME)?;
        // Rule: founding. The first cluster must refuse these entries, and so must the second unless it is `alone`. A cluster
        // that is `alone` and shall stay empty gets none. The checkers fail the run if a node stores what it must refuse.
        self.propose_client_entries(FIRST);
        if !alone || with_content {
            self.propose_client_entries(SECOND);
        }
        self.run_for(FOUNDING_TIME / 4)?;
        // An extra test: a forged message tries to replace the first entry of the second cluster, and must be refused.
        if self.rng.per_mille(500) {
            self.forge_first_entry()?;
        }
        self.order_dissolve()?;
        // Rule: giving way. A cluster with an entry keeps it, and an empty one ends.
        let keeps_id = self.id(SECOND) == second_id;
        let error = "a cluster with content gives way, or an empty one does not";
        ensure(keeps_id == with_content, "course", error)?; // "course" labels a failure of a scripted test.
        if with_content {
            // An operator empties the node, so that it joins the first cluster.
            self.kill(SECOND);
            self.wipe(SECOND);
        }
        // `order_dissolve` has cut the second node off, because two founders that hear each other depose each other as leader.
        self.world.heal();
        Ok(())
    }

    /// A scripted test of the simulator: two clusters were founded by mistake. The second one has three voters and no entries
    /// of clients, and is told to dissolve ("give way"): it commits a Dissolve entry, and its nodes take new ids and report
    /// that their cluster has ended. One node (`sleeper`) is down meanwhile. When it is back, the report of a single node must
    /// not make it take a new id, but the reports of all must (rule: when a cluster may dissolve).
    fn dissolve_with_members(&mut self) -> CheckResult {
        self.coverage.event("false start with members");
        let sleeper = JOINERS[1];
        let members = [SECOND, JOINERS[0], sleeper];
        let old_id = self.id(sleeper);
        self.in_use.extend([FIRST, SECOND]);
        self.in_use.extend(JOINERS);
        self.found(FIRST, CLUSTER);
        self.found_with(RIVAL, &members, 3)?; // All three vote.
        self.run_for(FOUNDING_TIME / 4)?;
        self.kill(sleeper);
        // The order is repeated, because a node ignores it unless it leads and its configuration is committed.
        for _ in 0..5 {
            self.input(SECOND, Input::GiveWay);
            self.run_for(FOUNDING_TIME)?;
        }
        let reports = self.ended_clusters(&members); // What these nodes say of clusters that have ended.
        let error = "a cluster with members, and without entries, does not give way";
        ensure(!reports.is_empty(), "course", error)?;
        // Cut the sleeper off, so that it can learn of the end only from the reports, and not from a peer's Dissolve entry.
        self.isolate(sleeper);
        self.start(sleeper);
        self.run_for(FOUNDING_TIME)?;
        // An exception: the sleeper may have gone down so early that its configuration names only one voter. The report of that
        // voter is then the report of a majority, and is enough.
        let voters = self
            .raft(sleeper)
            .map(|raft| raft.configuration().1.all_voters());
        let one_is_majority = voters == Some([reports[0].node].into());
        self.input(sleeper, Input::Ended(reports[..1].to_vec()));
        self.run_for(FOUNDING_TIME)?;
        let error = "a node goes because a single one says so (rule: when a cluster may dissolve)";
        let keeps_id = self.id(sleeper) == old_id;
        ensure(one_is_majority || keeps_id, "founding", error)?;
        // Now give all reports to the sleeper, and also to the other joiner, which may not have learnt of the end either.
        for address in [JOINERS[0], sleeper] {
            self.input(address, Input::Ended(self.ended_clusters(&members)));
            self.run_for(FOUNDING_TIME)?;
        }
        self.world.heal();
        let error = "a node that slept through the end of its cluster stays";
        ensure(self.id(sleeper) != old_id, "course", error)
    }

    /// For scripted tests: starts these nodes, lets the first one found the cluster `cluster_id`, and tells it of
    /// the others, so that it adds them. Waits until the committed configuration has all of them as members,
    /// `voters` of them voting, and no further change is under way.
    pub(super) fn found_with(
        &mut self,
        cluster_id: ClusterId,
        nodes: &[Address],
        voters: usize,
    ) -> CheckResult {
        let ids: BTreeSet<NodeId> = nodes.iter().map(|address| self.id(*address)).collect();
        if cluster_id == RIVAL {
            // The second cluster of a run has a log of its own, so it needs checkers of its own.
            self.other_cluster = Some((ids.clone(), Checker::default()));
        }
        for address in nodes {
            self.start(*address);
        }
        let founder = nodes[0];
        self.found(founder, cluster_id);
        self.run_for(FOUNDING_TIME)?;
        // The list of nodes that gossip would deliver. `joinable`: the leader may add this node.
        let hint = |node: &NodeId| MemberHint {
            node: *node,
            joinable: true,
        };
        self.input(founder, Input::Members(ids.iter().map(hint).collect()));
        let all_have_joined = |run: &Run<'_>| {
            run.raft(founder).is_some_and(|raft| {
                let (index, configuration) = raft.committed_configuration();
                // The committed configuration is also the latest one in the log.
                let is_final = index == raft.configuration().0 && !configuration.is_joint();
                is_final && configuration.members() == ids && configuration.voters.len() == voters
            })
        };
        let error = "nobody joins a founder";
        self.require_within(FOUNDING_TIME * 10, error, all_have_joined)
    }

    /// What these nodes have recorded about clusters that have ended.
    pub(super) fn ended_clusters(&self, nodes: &[Address]) -> Vec<Ended> {
        let records = nodes.iter().flat_map(|node| &self.server(*node).env.ended);
        records.cloned().collect()
    }

    /// Has this node found a cluster that waits for more nodes.
    fn found(&mut self, address: Address, cluster_id: ClusterId) {
        let alone = false;
        self.start_with_input(address, Input::Found { cluster_id, alone });
    }

    /// Starts the node if it is down, and gives its core this input at once.
    fn start_with_input(&mut self, address: Address, input: Input) {
        self.start(address);
        self.input(address, input);
    }

    fn propose_client_entries(&mut self, address: Address) {
        let entries = vec![put("PUT false start"), Payload::RegisterSession];
        self.propose(address, entries);
    }

    /// Part of a scripted test with two clusters of one node each, `FIRST` and `SECOND`. `SECOND` restarts, and at once gets a
    /// forged AppendEntries that would replace its first entry, which names its cluster, by the first entry of the other
    /// cluster. Just after a start `SECOND` does not know that its first entry is committed, so plain Raft would overwrite it.
    /// The node must refuse all the same (rule: bound to a cluster); the checkers notice if it does not.
    fn forge_first_entry(&mut self) -> CheckResult {
        let founder = self.id(FIRST);
        let founding = Entry {
            index: 1,
            term: FORGED_TERM,
            log_time_ms: 0,
            payload: Payload::Founding {
                cluster_id: CLUSTER,
                founder,
                alone: false,
            },
        };
        let message = Message::AppendEntries(AppendEntries {
            term: FORGED_TERM,
            previous: Position::ZERO,
            entries: vec![founding],
            commit_index: 0,
        });
        // The checkers of both clusters must accept this leader, which nobody has elected.
        self.checker.accept_forged_leader(FORGED_TERM, founder);
        if let Some((_, checker)) = &mut self.other_cluster {
            checker.accept_forged_leader(FORGED_TERM, founder);
        }
        self.kill(SECOND);
        let from = founder;
        self.start_with_input(SECOND, Input::Message { from, message });
        self.run_for(FOUNDING_TIME)
    }

    /// Part of a scripted test with two clusters of one node each. Waits until the founder of the second cluster
    /// leads, and tells it five times to dissolve its cluster in favour of the first ("give way"). Each time,
    /// unless the node has taken a new id already, checks that it appends nothing after its Dissolve entry (rule:
    /// giving way).
    fn order_dissolve(&mut self) -> CheckResult {
        let leads = |run: &Run<'_>| run.raft(SECOND).map(Raft::role) == Some(RoleName::Leader);
        // As long as the two founders hear each other, each replaces the other as leader. So they are kept
        // apart.
        self.isolate(SECOND);
        self.require_within(FOUNDING_TIME * 5, "a founder does not lead", leads)?;
        self.run_for(FOUNDING_TIME / 4)?;
        // The order is repeated, because a node ignores it unless it leads and its configuration is committed.
        for _ in 0..5 {
            let log_before = self.last_and_committed(SECOND);
            self.start_with_input(SECOND, Input::GiveWay); // Starts it first if it is down: a node that dissolves exits.
            // `other_cluster` lists the original ids of the second cluster. A new id is not among them.
            let id = self.id(SECOND);
            let second_cluster = self.other_cluster.as_ref();
            if second_cluster.is_some_and(|(members, _)| members.contains(&id)) {
                self.check_nothing_follows_dissolve(log_before)?;
            }
            self.run_for(FOUNDING_TIME)?;
        }
        Ok(())
    }

    /// Checks that nothing is appended after a Dissolve entry. `before` is where the log ended, and what was
    /// committed, before the node was told to give way.
    fn check_nothing_follows_dissolve(&mut self, before: Option<(Index, Index)>) -> CheckResult {
        let (Some(before), Some((last, _))) = (before, self.last_and_committed(SECOND)) else {
            return Ok(());
        };
        // While an entry is not committed yet, the node does not dissolve. A client's entry would then be
        // allowed.
        let settled = before.0 == before.1;
        if !settled || last == before.0 {
            return Ok(());
        }
        self.propose_client_entries(SECOND);
        let now = self.last_and_committed(SECOND).map_or(last, |(now, _)| now);
        let error = "entries are taken behind a Dissolve (rule: giving way)";
        ensure(now == last, "founding", error)
    }

    fn last_and_committed(&self, address: Address) -> Option<(Index, Index)> {
        let raft = self.raft(address)?;
        Some((raft.last().index, raft.commit_index()))
    }
}
