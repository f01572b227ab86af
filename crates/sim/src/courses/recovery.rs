//! Most voters are lost for ever, and an operator begins a new cluster with the log of a survivor (rules:
//! recovery). Clients go on writing all the time. Some of the lost machines return later with their old
//! disks.

use std::collections::{BTreeMap, BTreeSet};

use raft_core::recovery::{Objection, Survivor, best, may_begin};
use raft_core::{ClusterId, Input, NodeId, Raft};
use raft_disk::recovery::{Recovery, Stage};

use super::{ROUND_TIME, Run};
use crate::check::{CheckResult, ensure, fail};
use crate::client::Client;
use crate::faults::Chore;
use crate::node::{Server, address_of};
use crate::run::CLUSTER;
use crate::world::{Address, Micros};

/// The id of the new cluster, and of one that another operator tries to begin at the same time.
const SUCCESSOR: ClusterId = ClusterId(CLUSTER.0 + 2);
const RIVAL: ClusterId = ClusterId(CLUSTER.0 + 3);

/// How often the operator looks for the survivor with the best log.
const ATTEMPTS: usize = 3;

/// How many entries a leader that is cut off appends.
const ENTRIES: u64 = 6;

/// How long clients write before the voters are lost.
const WRITING_TIME: Micros = 1_500_000;

/// After this time every node that is able to campaign has done so.
const CAMPAIGNS_WITHIN: Micros = 4_000_000;

/// How long the survivor may take to apply its log and to lead the new cluster.
const BEGINS_WITHIN: Micros = 20_000_000;

/// How long clients use the new cluster while faults happen.
const FAULT_TIME: Micros = 20_000_000;

impl Run<'_> {
    /// A scripted test of the simulator: a majority of the voters is lost while clients write, and an operator "recovers" the
    /// cluster, that is, begins a new one with the most up-to-date log among the survivors. That log must hold every entry that
    /// the logs of the survivors show to be committed. If no majority can be lost at this moment, nothing is tested.
    pub(super) fn recover(&mut self) -> CheckResult {
        let Some(old_leader) = self.replaceable_leader() else {
            return Ok(());
        };
        self.with_clients(Client::resume);
        if self.rng.per_mille(700) {
            // The old leader is cut off and appends entries that are never committed. Now its log is the
            // longest, but not the best.
            self.replace_leader(old_leader, ENTRIES)?;
        }
        self.run_for(WRITING_TIME)?;
        let Some(lost) = self.choose_lost(old_leader) else {
            self.with_clients(Client::stop);
            self.world.heal();
            return self.converge_after("a leader was alone");
        };
        self.coverage.event("recovery");
        self.lose_voters(&lost)?;
        self.world.heal();
        // Each survivor promises to take no more part in the old cluster, so that no log grows. `source` has the best log.
        let source = self.collect_promises()?;
        let survivors: Vec<NodeId> = self.survivors().into_keys().collect();
        // The simulator's own record of committed entries (`ledger`) finds one that a survivor has and `source` lacks.
        let missing = self.checker.ledger.lost_by(source, &survivors);
        let error = format!(
            "{source} begins, and lacks {missing:?}, which others have and is committed (rule: best log for a recovery)"
        );
        ensure(missing.is_none(), "recovery", error)?;
        // The first lost node is gone for good. The others return with disks of the old cluster. They are too
        // few for a majority.
        self.replace_cluster(source, &lost[1..])
    }

    /// Cuts the power of these voters, which are exactly a majority, one after the other. Checks that a recovery is
    /// refused as long as a majority still runs.
    fn lose_voters(&mut self, lost: &[Address]) -> CheckResult {
        let (voters, majority) = (self.running_voters().len(), lost.len());
        for (gone, address) in lost.iter().enumerate() {
            let survivors = self.survivors();
            let decision = best(&survivors, None).map(|source| may_begin(source, &survivors));
            let is_refused = decision == Some(Err(Objection::Majority));
            let error = "a majority can be reached, and a recovery would begin (rule: best log for a recovery)";
            ensure(voters - gone < majority || is_refused, "recovery", error)?;
            self.cut_power(*address);
        }
        Ok(())
    }

    /// The second half of the scripted test of a recovery: a majority of the voters was lost, and the survivors have
    /// promised to take no more part in the old cluster. Begins a new cluster with the log of the node `source`, lets
    /// all other nodes join it with empty disks, and runs it with random faults for a while.
    ///
    /// The lost nodes in `returned` start again with their old disks, before or after the new cluster begins. The old
    /// cluster must not elect a leader with their help.
    fn replace_cluster(&mut self, source: NodeId, returned: &[Address]) -> CheckResult {
        let return_early = self.rng.per_mille(500);
        if return_early {
            self.restart_lost(returned);
        }
        self.run_for(CAMPAIGNS_WITHIN)?; // Time for an election, if the old cluster could hold one.
        let error =
            "somebody leads the old cluster beside a recovery (rule: promised to one recovery)";
        ensure(self.leader().is_none(), "recovery", error)?;
        let founder = address_of(source);
        self.begin_new_cluster(founder, source)?;
        if !return_early {
            self.restart_lost(returned);
            self.run_for(CAMPAIGNS_WITHIN)?;
        }
        // The operator empties the disks of all other nodes, so that they join the new cluster.
        for address in self.all_but(founder) {
            self.kill(address);
            self.wipe(address);
            self.start(address);
        }
        // The new cluster grows while faults happen again.
        self.faults_enabled = true;
        self.schedule(0, Chore::Fault);
        self.run_for(FAULT_TIME)?;
        self.end_faults();
        self.with_clients(Client::stop);
        self.converge_after("a recovery")
    }

    /// Chooses by chance which running voters the test of a recovery destroys: exactly a majority. The former
    /// leader `old_leader` is mostly left out, so that its log, which may be long and outdated, is among those of
    /// the survivors. `None` if the configuration is changing, if too few voters run, or if no running node would
    /// be left.
    fn choose_lost(&mut self, old_leader: Address) -> Option<Vec<Address>> {
        let raft = self.leader_raft()?;
        let (index, configuration) = raft.configuration();
        if configuration.is_joint() || index > raft.commit_index() {
            return None;
        }
        // Begin with all running voters, and remove random ones until exactly a majority is left.
        let mut lost = self.running_voters();
        let majority = configuration.voters.len() / 2 + 1;
        let spares_old = majority < lost.len() && self.rng.per_mille(800);
        lost.retain(|address| !(spares_old && *address == old_leader));
        while lost.len() > majority {
            let spared = self.rng.below(lost.len() as u64);
            lost.remove(usize::try_from(spared).unwrap_or(0));
        }
        let survives = |address: &Address| !lost.contains(address) && self.raft(*address).is_some();
        let any_left = self.started().iter().any(survives);
        (lost.len() == majority && any_left).then_some(lost)
    }

    /// What an operator sees of the nodes that still run.
    fn survivors(&self) -> BTreeMap<NodeId, Survivor> {
        let running = self.running_cores();
        let survivor = |raft: &Raft| Survivor {
            ends: raft.last(),
            configuration: raft.configuration().1,
            may_vote: true,
        };
        running.map(|raft| (raft.id(), survivor(raft))).collect()
    }

    /// Asks all survivors to promise themselves to a recovery from the best log, and returns the node with
    /// that log. After this promise no log grows, so the second comparison of the logs is final. A second
    /// operator then tries another recovery, and must be refused.
    fn collect_promises(&mut self) -> CheckResult<NodeId> {
        for _ in 0..ATTEMPTS {
            let Some(source) = best(&self.survivors(), None) else {
                break;
            };
            self.ask_for_promises(SUCCESSOR, source, true)?;
            self.run_for(ROUND_TIME)?;
            if may_begin(source, &self.survivors()).is_ok() {
                self.ask_for_promises(RIVAL, source, false)?;
                return Ok(source);
            }
        }
        fail("course", "nobody may begin a new cluster")
    }

    /// Part of the scripted test of a recovery, in which the new cluster `successor` begins with the log of the
    /// node `source`. Asks every running node to promise that it takes no more part in the old cluster and in no
    /// other recovery. Checks that all agree if `must_agree` is true, and that all refuse otherwise.
    fn ask_for_promises(
        &mut self,
        successor: ClusterId,
        source: NodeId,
        must_agree: bool,
    ) -> CheckResult {
        let recovery = Recovery {
            node: source,        // `promise` replaces this by the id of the node that is asked.
            cluster_id: CLUSTER, // The old cluster.
            successor,
            source,
            stage: Stage::Promised,
            note: String::new(),
        };
        for id in self.survivors().into_keys() {
            let address = address_of(id);
            let promised = self.with_server(address, |server| server.promise(&recovery));
            let error = format!(
                "{id} is asked to promise itself to {successor}: {promised:?} (rule: promised to one recovery)"
            );
            ensure(promised == Some(must_agree), "recovery", error)?;
        }
        Ok(())
    }

    /// Part of the scripted test of a recovery: the survivor `source`, which has this address, begins a new
    /// cluster with its log. It applies the whole log, also what is not committed, and saves its state as a
    /// snapshot; its power sometimes fails on the way. Then it starts with a new id and an empty log, finds that
    /// snapshot, and must become the leader of the new cluster.
    fn begin_new_cluster(&mut self, address: Address, source: NodeId) -> CheckResult {
        // The new cluster gets new checkers. The old ones go on watching all other nodes.
        let new_checker = self.checker.succeeded_by(SUCCESSOR, source);
        // The last committed index of the old cluster that the new one keeps.
        let last_kept = self.checker.ledger.kept_by(&new_checker.ledger);
        let old_checker = std::mem::replace(&mut self.checker, new_checker);
        let others = self.all_but(address).into_iter();
        let others: BTreeSet<NodeId> = others.map(|other| self.id(other)).collect();
        self.other_cluster = Some((others, old_checker));
        self.save_survivor_state(address)?;
        // `wipe` empties the log and gives the node a new id. The saved snapshot is in another folder, and stays.
        self.kill(address);
        self.wipe(address);
        self.start(address);
        let leads = |run: &Run<'_>| run.leader() == Some(address);
        self.require_within(BEGINS_WITHIN, "the new cluster has no leader", leads)?;
        let new_base = self.raft(address).map_or(0, |raft| raft.base().index);
        // Committed entries of the old cluster may be lost between `last_kept` and the index at which the new log begins. The
        // final checks of the clients' histories must allow for that.
        self.lost_indexes = last_kept + 1..new_base;
        Ok(())
    }

    /// Lets the node at `address` apply its whole log and save its state for the new cluster. Tries until that succeeds or
    /// the time is over, and sometimes cuts the node's power between the tries.
    fn save_survivor_state(&mut self, address: Address) -> CheckResult {
        let until = self.world.now() + BEGINS_WITHIN;
        let mut is_saved = false;
        while !is_saved && self.world.now() < until {
            if self.rng.per_mille(200) {
                self.cut_power(address);
                self.start(address);
            }
            self.input(address, Input::TakeWhole); // Count the whole log as committed.
            self.run_for(ROUND_TIME)?;
            is_saved = self.with_server(address, Server::save_state_for_recovery) == Some(true);
        }
        let error = "the survivor's state is not written down";
        ensure(is_saved, "course", error)
    }

    /// Part of the scripted test of a recovery: starts lost nodes again with their disks of the old cluster
    /// (`CLUSTER`). As in the daemon, each first looks whether a running node belongs to a new cluster that has
    /// replaced the old one. If so, it takes no part in the old cluster any more (rule: old nodes after a
    /// recovery).
    fn restart_lost(&mut self, nodes: &[Address]) {
        for address in nodes {
            self.start(*address);
            let is_successor = |raft: &Raft| raft.configuration().1.predecessors.contains(&CLUSTER);
            if self.running_cores().any(is_successor) {
                // Through `promise` the node stores that its cluster was replaced, and stops voting. The two node ids do not
                // matter here.
                let replaced = Recovery {
                    node: NodeId(0),
                    cluster_id: CLUSTER,
                    successor: SUCCESSOR,
                    source: NodeId(0),
                    stage: Stage::Replaced,
                    note: String::new(),
                };
                self.with_server(*address, |server| server.promise(&replaced));
            }
        }
    }
}
