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
const FALSE_STARTS: u64 = 400;

/// A term that is higher than that of any founder.
const FORGED_TERM: Term = 20;

/// Longer than a founding takes.
pub(super) const FOUNDING_TIME: Micros = 2_000_000;

const FIRST: Address = 0;
const SECOND: Address = 1;

/// The nodes that join the second cluster. The last one is down when that cluster gives way.
const JOINERS: [Address; 2] = [2, 3];

impl Run<'_> {
    /// In some runs of the simulator, begins with a scripted mistake: two nodes found a cluster each. The second
    /// cluster is then told to dissolve ("give way"), after which its node takes a new id and can join the first.
    /// If it holds an entry of a client it must refuse, because the entry would be lost. With four or more nodes,
    /// one of two larger variants of this test may run instead.
    ///
    /// A cluster that is founded `alone` is meant for one node and takes entries at once. Any other one waits for
    /// a second node first.
    pub(crate) fn start_falsely(&mut self) -> CheckResult {
        if !self.rng.per_mille(FALSE_STARTS) {
            return Ok(());
        }
        self.coverage.event("false start");
        if self.plan.nodes >= 4 && self.rng.per_mille(500) {
            return match self.rng.per_mille(500) {
                true => self.end_with_members(),
                false => self.empty_the_founder(),
            };
        }
        let alone = self.rng.per_mille(600);
        let with_content = alone && self.rng.per_mille(300);
        let second_id = self.id(SECOND);
        // The second cluster has a log of its own, so it needs checkers of its own.
        self.other_cluster = Some((BTreeSet::from([second_id]), Checker::default()));
        self.begun.extend([FIRST, SECOND]);
        self.found(FIRST, CLUSTER);
        let cluster_id = RIVAL;
        self.start_with_input(SECOND, Input::Found { cluster_id, alone });
        self.run_for(FOUNDING_TIME)?;
        // Rule: founding. A founder that waits for others takes no entries yet. One that was founded to be
        // alone does.
        self.propose_client_entries(FIRST);
        if !alone || with_content {
            self.propose_client_entries(SECOND);
        }
        self.run_for(FOUNDING_TIME / 4)?;
        if self.rng.per_mille(500) {
            self.forge_first_entry()?;
        }
        self.give_way()?;
        // Rule: giving way. A cluster with an entry keeps it, and an empty one ends.
        let keeps_id = self.id(SECOND) == second_id;
        let error = "a cluster with content gives way, or an empty one does not";
        ensure(keeps_id == with_content, "course", error)?;
        if with_content {
            // An operator empties the node, so that it joins the first cluster.
            self.kill(SECOND);
            self.wipe(SECOND);
        }
        self.world.heal();
        Ok(())
    }

    /// A scripted test of the simulator: two clusters were founded by mistake, and the second one, which has
    /// three voters and no entries of clients, is told to dissolve ("give way"). Its nodes then take new ids. One
    /// of them (`sleeper`) is down meanwhile. When it is back, it must not believe the report of a single node
    /// that its cluster has ended, but it must take a new id when it has the reports of all (rule: when a cluster
    /// may dissolve).
    fn end_with_members(&mut self) -> CheckResult {
        self.coverage.event("false start with members");
        let sleeper = JOINERS[1];
        let members = [SECOND, JOINERS[0], sleeper];
        let old_id = self.id(sleeper);
        self.begun.extend([FIRST, SECOND]);
        self.begun.extend(JOINERS);
        self.found(FIRST, CLUSTER);
        self.found_with(RIVAL, &members, 3)?; // All three vote.
        self.run_for(FOUNDING_TIME / 4)?;
        self.kill(sleeper);
        for _ in 0..5 {
            self.input(SECOND, Input::GiveWay);
            self.run_for(FOUNDING_TIME)?;
        }
        let reports = self.ended_clusters(&members);
        let error = "a cluster with members, and without entries, does not give way";
        ensure(!reports.is_empty(), "course", error)?;
        // The node is kept apart from the others. One of them may hold the Dissolve entry without knowing
        // that it is committed, and would finish the end of the cluster together with this node.
        self.isolate(sleeper);
        self.start(sleeper);
        self.run_for(FOUNDING_TIME)?;
        // Entries may come late: the node may have gone down before it heard of the second and third voter. Then the
        // only voter that it knows is the majority of its last configuration, and the word of this voter is enough.
        let voters = self
            .raft(sleeper)
            .map(|raft| raft.configuration().1.all_voters());
        let one_is_majority = voters == Some([reports[0].node].into());
        self.input(sleeper, Input::Ended(reports[..1].to_vec()));
        self.run_for(FOUNDING_TIME)?;
        let error = "a node goes because a single one says so (rule: when a cluster may dissolve)";
        let keeps_id = self.id(sleeper) == old_id;
        ensure(one_is_majority || keeps_id, "founding", error)?;
        // The other joiner may have been down, too, with the Dissolve entry in its log. Both hear all reports
        // now.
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
        let hint = |node: &NodeId| MemberHint {
            node: *node,
            joinable: true,
        };
        self.input(founder, Input::Members(ids.iter().map(hint).collect()));
        let all_have_joined = |run: &Run<'_>| {
            run.raft(founder).is_some_and(|raft| {
                let (index, configuration) = raft.committed_configuration();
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

    /// Part of a scripted test with two clusters of one node each. The founder of the second cluster restarts,
    /// and at that moment receives a forged AppendEntries that would replace its first entry by that of the first
    /// cluster. It does not know yet that its own first entry is committed, and must still refuse (rule: bound to
    /// a cluster). The checkers notice if it does not. The daemon would drop such a message earlier; the core
    /// must be safe without that.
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
    fn give_way(&mut self) -> CheckResult {
        let leads = |run: &Run<'_>| run.raft(SECOND).map(Raft::role) == Some(RoleName::Leader);
        // As long as the two founders hear each other, each replaces the other as leader. So they are kept
        // apart.
        self.isolate(SECOND);
        self.require_within(FOUNDING_TIME * 5, "a founder does not lead", leads)?;
        self.run_for(FOUNDING_TIME / 4)?;
        for _ in 0..5 {
            let before = self.last_and_committed(SECOND);
            self.start_with_input(SECOND, Input::GiveWay);
            let id = self.id(SECOND);
            let second_cluster = self.other_cluster.as_ref();
            if second_cluster.is_some_and(|(members, _)| members.contains(&id)) {
                self.check_nothing_follows_dissolve(before)?;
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
