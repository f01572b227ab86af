//! One run of the simulator: a cluster with clients, random faults and checkers. At the end the faults stop,
//! and all nodes must reach the same state.

mod budget;
mod echo;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use raft_core::dates::DATE_TOLERANCE_MS;
use raft_core::{ClusterId, Configuration, Index, Input, NodeId, Raft, RoleName, Term, Zone};
use raft_disk::SimDisk;

use crate::check::{self, CheckError, CheckResult, Checker};
use crate::client::Client;
use crate::coverage::Coverage;
use crate::faults::Chore;
use crate::node::{NodeEnv, Server, Task, date_at};
use crate::party::Party;
use crate::rng::Rng;
use crate::settings::{Plan, Settings};
use crate::world::{Address, MAX_WAITING_EVENTS, Micros, NEVER, NORMAL_RATE, World};

/// The id of the cluster in every run.
pub const CLUSTER: ClusterId = ClusterId(0xc105_7e12);

/// How many lines of a trace are kept.
const TRACE_LINES: usize = 400_000;

/// How long the nodes may take to form a cluster.
const FORMED_WITHIN: Micros = 60_000_000;

/// The longest time with faults. It is only reached if there were too few operations or faults before.
const MAX_FAULT_TIME: Micros = 400_000_000;

/// How long clients go on after the last fault.
const CLIENTS_GO_ON: Micros = 15_000_000;

/// After this time without a disk the leader knows that a node is gone, and does not make it a voter.
pub(crate) const KNOWN_TO_BE_GONE: Micros = 3_000_000;

/// How long the cluster may take to reach one state after the last fault.
const CONVERGED_WITHIN: Micros = 120_000_000;

/// A run in which a checker found an error.
#[derive(Clone, Debug)]
pub struct FailedRun {
    /// The seed, which repeats the run.
    pub seed: u64,
    /// The checker that found the error.
    pub checker: &'static str,
    /// When, in microseconds of simulated time.
    pub time: Micros,
    /// The error.
    pub sentence: String,
    /// What happened before, if a trace was asked for.
    pub trace: Vec<String>,
    /// What had happened until then.
    pub coverage: Coverage,
    /// How many nodes have lost their disks.
    pub lost: usize,
}

impl std::fmt::Display for FailedRun {
    /// Prints a failed run for people: the seed, the checker, the simulated time in seconds, what was wrong, and
    /// the command that repeats the run.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        writeln!(
            f,
            "seed {}: {} at {}.{:06} s: {}",
            self.seed,
            self.checker,
            self.time / 1_000_000,
            self.time % 1_000_000,
            self.sentence
        )?;
        writeln!(
            f,
            "  nodes lost with their disks: {}, always fewer than half of the voters of each configuration",
            self.lost
        )?;
        write!(
            f,
            "  again: cargo run --release -p sim -- run {} --trace",
            self.seed
        )
    }
}

/// Runs one seed from beginning to end.
///
/// # Errors
/// A checker has found an error, or the code under test has panicked.
pub fn run(seed: u64, settings: &Settings) -> Result<Coverage, Box<FailedRun>> {
    run_traced(seed, settings).map(|(coverage, _)| coverage)
}

/// Simulates one cluster from beginning to end. The `seed` decides everything that is random. Returns the counts
/// of what happened, and the lines of the trace, which is empty unless `settings.trace` is set. A panic in the
/// code under test counts as an error, too.
///
/// # Errors
/// A checker has found an error, or the code under test has panicked.
pub fn run_traced(
    seed: u64,
    settings: &Settings,
) -> Result<(Coverage, Vec<String>), Box<FailedRun>> {
    let mut run = Run::new(seed, settings);
    let ended = catch_unwind(AssertUnwindSafe(|| run.run_all_phases()));
    run.finish_coverage();
    let error = match ended {
        Ok(Ok(())) => return Ok((run.coverage, run.trace)),
        Ok(Err(error)) => error,
        Err(panic) => CheckError {
            checker: "panic",
            sentence: panic_message(&*panic),
        },
    };
    Err(Box::new(FailedRun {
        seed,
        checker: error.checker,
        time: run.world.now(),
        sentence: error.sentence,
        trace: run.trace,
        coverage: run.coverage,
        lost: run.lost_ids.len(),
    }))
}

/// The text that a panic carries.
pub(crate) fn panic_message(panic: &(dyn std::any::Any + Send)) -> String {
    let message = panic.downcast_ref::<&str>().copied();
    let message = message.or_else(|| panic.downcast_ref::<String>().map(String::as_str));
    message.unwrap_or("without a message").to_owned()
}

/// What a machine held at one moment.
#[derive(Clone)]
pub(crate) struct Image {
    pub id: NodeId,
    pub disk: SimDisk,
    pub member: SimDisk,
    pub machine: SimDisk,
}

/// A run.
pub(crate) struct Run<'a> {
    settings: &'a Settings,
    pub plan: Plan,
    pub world: World<Party>,
    pub checker: Checker,
    pub coverage: Coverage,
    /// Random numbers for faults, planned actions and operators.
    pub rng: Rng,
    agenda: BTreeMap<(Micros, u64), Chore>,
    chore_count: u64,
    trace: Vec<String>,
    /// How many addresses belong to nodes. Clients have the higher ones.
    pub servers: usize,
    pub clients: Vec<Address>,
    /// Nodes that have ever started. The others are spares.
    pub in_use: BTreeSet<Address>,
    /// Whether faults are made.
    pub faults_enabled: bool,
    pub images: BTreeMap<Address, Image>,
    /// The latest configurations of processes that do not run.
    pub last_configurations: BTreeMap<Address, Arc<Configuration>>,
    /// Ids that no node has any more.
    pub lost_ids: BTreeSet<NodeId>,
    /// When the last of them was lost.
    pub lost_at: Option<Micros>,
    /// Ids whose disks are damaged or were put back to an older state. Their nodes may lose their data at any
    /// moment.
    pub at_risk: BTreeSet<NodeId>,
    /// Those of the ids in `at_risk` that may be repaired, because only their log is damaged.
    pub damaged_logs: BTreeSet<NodeId>,
    /// A second cluster that will give way, or that a recovery has replaced: its nodes, and its own checkers.
    pub other_cluster: Option<(BTreeSet<NodeId>, Checker)>,
    /// Indexes of the log that a recovery has lost.
    pub lost_indexes: Range<Index>,
    /// Nodes that say goodbye before they end.
    pub stopping_nodes: BTreeSet<Address>,
    /// After this time no announcement of a stop is valid any more.
    pub stops_until: Micros,
    /// For each node, the last term in which old votes were sent to it again.
    votes_repeated_in: BTreeMap<NodeId, Term>,
    pub requests: u64,
    pub failed: Option<(&'static str, String)>,
}

impl<'a> Run<'a> {
    /// Prepares one run of the simulator. Draws its plan from the seed (how many nodes and clients, which faults,
    /// how good a network), and makes the simulated world with those nodes and clients. No process of a node runs
    /// yet.
    pub(crate) fn new(seed: u64, settings: &'a Settings) -> Run<'a> {
        let plan = Plan::draw(seed, settings);
        let mut world = World::new(seed, plan.network.clone());
        let servers = plan.nodes + plan.spares; // Spare nodes may join the cluster later.
        let mut clocks = Rng::new(seed, "clocks");
        let mut zones = Rng::new(seed, "zone of each node");
        for address in 0..servers {
            let mut tuning = plan.tuning.clone();
            if plan.has_zones {
                tuning.options.zone = 1 + zones.below(3) as Zone;
            }
            let mut server = Server::new(address, seed, tuning, plan.durable_machines);
            server.env.tracing = settings.trace;
            // The clock of each node begins at another time.
            let clock = clocks.between(1_000_000, 1_000_000_000);
            world.add(Party::Server(Box::new(server)), clock);
            world.kill(address); // `add` marks the node as running, but it must not run yet.
        }
        let mut clients = Vec::new();
        for (number, client_settings) in plan.clients.iter().enumerate() {
            let mut client = Client::new(number as u64, seed, plan.nodes, *client_settings);
            client.tracing = settings.trace;
            clients.push(world.add(Party::Client(Box::new(client)), 0)); // A client's clock begins at 0.
        }
        let mut coverage = Coverage {
            nodes: plan.nodes as u64,
            ..Coverage::default()
        };
        // A "raw" network loses, duplicates and reorders messages, unlike TCP.
        if plan.network.is_raw {
            coverage.event("network without order");
        }
        Run {
            settings,
            plan,
            world,
            checker: Checker::default(),
            coverage,
            rng: Rng::new(seed, "faults"),
            agenda: BTreeMap::new(), // Scheduled actions ("chores"), such as faults and restarts.
            chore_count: 0,
            trace: Vec::new(),
            servers,
            clients,
            in_use: BTreeSet::new(), // Nodes that have ever started.
            faults_enabled: false,
            images: BTreeMap::new(), // Copies of disks, for rollback faults.
            last_configurations: BTreeMap::new(),
            lost_ids: BTreeSet::new(),
            lost_at: None,
            at_risk: BTreeSet::new(), // Nodes whose disks a fault has damaged.
            damaged_logs: BTreeSet::new(),
            other_cluster: None,
            lost_indexes: 0..0, // Log entries that a scripted recovery has lost: none yet.
            stopping_nodes: BTreeSet::new(),
            stops_until: 0,
            votes_repeated_in: BTreeMap::new(),
            requests: 0,
            failed: None,
        }
    }

    /// At the end of a run, adds what the simulated network and the clients have counted to `coverage`, the
    /// statistics of the run. Kinds of events that never happened are left out.
    fn finish_coverage(&mut self) {
        let counts = self.world.counts;
        // A message that "straggled" was delayed far longer than usual.
        let mut events = vec![
            ("message lost", counts.lost),
            ("message doubled", counts.doubled),
            ("message straggled", counts.straggled),
        ];
        let coverage = &mut self.coverage;
        coverage.simulated = self.world.now();
        for address in &self.clients {
            let client = self.world.node(*address).client();
            coverage.operations += client.history.len() as u64;
            let answered = client.history.iter().filter(|o| o.answer().is_some());
            coverage.answered += answered.count() as u64;
            events.extend([
                ("session opened", client.sessions_opened),
                ("session expired", client.sessions_expired),
                ("request repeated", client.retries),
                ("stale read", client.stale.len() as u64),
            ]);
        }
        for (name, count) in events.into_iter().filter(|(_, count)| *count > 0) {
            *coverage.events.entry(name).or_default() += count;
        }
    }

    // ---- the phases of a run ----

    /// All phases of one run of the simulator: the cluster forms, clients work while random faults happen, the
    /// faults end, all nodes must reach the same state, scripted tests run, and the last checks look at the
    /// history of the whole run.
    fn run_all_phases(&mut self) -> CheckResult {
        self.form()?;
        // Start three activities, each of which schedules itself again: the requests of clients, copies ("images") of disks for
        // later rollback faults, and the faults. Times are in microseconds.
        self.with_clients(|client| client.host.after(1_000, Task::PauseOver(0))); // 0: the client's first pause.
        self.faults_enabled = true;
        self.schedule(1_000_000, Chore::MakeImage);
        self.schedule(1_500_000, Chore::Fault);
        let began = self.world.now();
        self.run_for(self.settings.seconds * 1_000_000)?;
        // Go on until there were enough faults and requests.
        self.run_until(began + MAX_FAULT_TIME, |run| {
            run.coverage.fault_count() >= run.settings.faults
                && run.operations_so_far() >= run.settings.operations
        })?;
        self.end_run()?; // Ends the faults, waits until all nodes agree, and runs the scripted tests.
        // A scripted test may have destroyed a majority, and with it committed entries. The clients forget what they saw of
        // those entries, so that the check of their histories does not report that expected loss.
        let lost = self.lost_indexes.clone();
        self.with_clients(|client| client.lose(&lost));
        let nodes: Vec<&Server> = (0..self.servers).map(|node| self.server(node)).collect();
        let clients: Vec<&Client> = self.all_clients().collect();
        check::at_end(&self.checker, &nodes, &clients)
    }

    /// The first phase of a run: forms the simulated cluster. Starts the nodes, and schedules the gossip that tells each node
    /// of the others. Node 0 founds the cluster, and the others join. Waits until the committed configuration has the expected
    /// number of voters.
    pub(crate) fn form(&mut self) -> CheckResult {
        // In some runs a scripted test comes first, in which two clusters are founded by mistake. It leaves a cluster behind.
        self.maybe_found_two_clusters()?;
        for address in 0..self.plan.nodes {
            self.in_use.insert(address); // From now on faults and checks include this node.
            self.start(address);
            self.schedule(10_000, Chore::Gossip(address));
        }
        // Spare nodes do not start yet. Their gossip timer runs from now on, because they may join later.
        for address in self.plan.nodes..self.servers {
            self.schedule(10_000, Chore::Gossip(address));
        }
        let found = Input::Found {
            cluster_id: CLUSTER,
            // The founder accepts no entries of clients until a second node has joined.
            alone: false,
        };
        // Found the cluster, unless that test has done it.
        if self.running_cores().all(|raft| raft.cluster_id().is_none()) {
            self.input(0, found);
        }
        // The number of voters is always odd: with an even number of nodes, one does not vote.
        let voters = self.plan.nodes - 1 + self.plan.nodes % 2;
        let voters = voters.min(self.plan.tuning.options.voters);
        let formed = self.run_until(FORMED_WITHIN, |run| {
            run.leader_raft().is_some_and(|raft| {
                let (_, configuration) = raft.committed_configuration();
                configuration.voters.len() == voters && !configuration.is_joint()
            })
        })?;
        check::ensure(formed, "liveness", "the cluster did not form")
    }

    /// Ends the time of random faults in a run: repairs the network, the clocks and the disks, gives all nodes the newest
    /// version of the daemon, and makes sure that every node that is down, or has to restart, is started soon.
    pub fn end_faults(&mut self) {
        self.faults_enabled = false;
        self.world.heal();
        self.set_clocks(&self.started(), 0); // 0: no offset from the true date.
        let network = self.world.network();
        network.loss = 0;
        network.straggling = 0; // No more messages with very long delays.
        network.duplication = 0;
        for address in self.started() {
            self.world.drift_clock(address, NORMAL_RATE);
            let env = self.env(address);
            env.disk.set_capacity(None);
            env.disk.clear_faults();
            env.stalled_until = 0;
            // Restart a node whose disk a fault has damaged, because it finds the damage only when it starts.
            if self.at_risk.contains(&self.id(address)) {
                self.cut_power(address);
            }
            // True if the node had an older version. The new one needs a restart.
            if self.upgrade(address) {
                self.kill(address);
            }
            if !self.world.is_up(address) {
                self.schedule(100_000, Chore::Start(address));
            }
        }
        self.cancel_scheduled_faults();
    }

    /// Removes future faults from the `agenda`, the list of scheduled actions. Graceful stops count as faults, too.
    fn cancel_scheduled_faults(&mut self) {
        // `RestoreNetwork` would bring back the losses of messages that the plan of this run has.
        self.agenda.retain(|_, chore| {
            !matches!(
                chore,
                Chore::EndProcess(_)
                    | Chore::AnnounceStop(..)
                    | Chore::Fault
                    | Chore::MakeImage
                    | Chore::RestoreNetwork
            )
        });
        // Nodes that were in the middle of a graceful stop restart now.
        for address in self.started() {
            if self.stopping_nodes.contains(&address) {
                self.kill(address);
                self.schedule(100_000, Chore::Start(address));
            }
        }
    }

    /// The last phase of a run: ends the random faults, and checks that all nodes reach the same state in time. Then
    /// runs the scripted tests: all those that need a calm cluster, and one scripted fault that is chosen by chance.
    fn end_run(&mut self) -> CheckResult {
        self.end_faults();
        // A node may need a new entry or the next snapshot to catch up, so the clients go on for a while.
        self.run_for(CLIENTS_GO_ON)?;
        self.with_clients(Client::stop);
        let until = self.world.now() + CONVERGED_WITHIN;
        if !self.run_until(until, |run| run.why_not_converged().is_none())? {
            self.trace_all_nodes();
            return check::fail("liveness", self.why_not_converged().unwrap_or_default());
        }
        self.run_calm_tests()?;
        self.take_course()?;
        self.converge_after("the last course")
    }

    /// Writes the state of each running core to the trace.
    fn trace_all_nodes(&mut self) {
        for address in self.started() {
            if let Some(raft) = self.raft(address) {
                let (id, role, term, last) = (raft.id(), raft.role(), raft.term(), raft.last());
                let (commit, (index, members)) = (raft.commit_index(), raft.configuration());
                let state = format!("{id:?} {role:?} of term {term}, {last:?}, commit {commit}");
                self.trace(address, || format!("{state}, {index}: {members:?}"));
            }
        }
    }

    /// Waits until all nodes have the same state again. `tried` says in the error message what happened
    /// before.
    pub fn converge_after(&mut self, tried: &str) -> CheckResult {
        let until = self.world.now() + CONVERGED_WITHIN;
        let settled = self.run_until(until, |run| run.why_not_converged().is_none())?;
        let reason = self.why_not_converged().unwrap_or_default();
        let sentence = format!("after {tried}: {reason}");
        check::ensure(settled, "liveness", sentence)
    }

    /// Lets this much simulated time pass, with everything that happens in it.
    pub fn run_for(&mut self, time: Micros) -> CheckResult {
        let until = self.world.now() + time;
        self.run_until(until, |_| false).map(|_| ())
    }

    /// Says in a sentence why the simulated cluster has not come to rest yet. `None` if it has: there is a
    /// leader, its whole log is committed, every node runs, is a member and has applied all of it, the votes are spread
    /// over the zones, and no client waits.
    fn why_not_converged(&self) -> Option<String> {
        let Some(leader) = self.leader() else {
            return Some("nobody leads".to_owned());
        };
        let raft = self.raft(leader)?; // Never returns here: `leader` names a running node.
        let (index, configuration) = raft.configuration();
        if configuration.is_joint() || raft.committed_configuration().0 != index {
            return Some("the configuration is still changing".to_owned());
        }
        let (commit_index, last) = (raft.commit_index(), raft.last().index);
        if last != commit_index {
            return Some(format!("{commit_index} of {last} entries are committed"));
        }
        // The leader derives a date for its entries from the clocks of the voters. After faults of the clocks, that date must
        // come close to the true one (`right_ms`) again.
        let right_ms = date_at(self.world.now());
        // `None`: the log has no dates yet, so there is nothing to check.
        if let Some((_, by_clocks_ms)) = raft.date_ms()
            && by_clocks_ms.abs_diff(right_ms) > 2 * DATE_TOLERANCE_MS
        {
            return Some(format!(
                "the date is {by_clocks_ms}, and the clocks show {right_ms}"
            ));
        }
        for address in self.started() {
            let server = self.server(address);
            let Some(raft) = server.raft() else {
                return Some(format!("node {address} does not run"));
            };
            // A timer, for example for a key that expires, will cause another entry.
            if server.env.machine.timer_ms().is_some() {
                return Some(format!(
                    "the state machine of node {address} waits for a timer"
                ));
            }
            if !configuration.contains(server.env.id) {
                return Some(format!("node {address} is not in the configuration"));
            }
            if raft.commit_index() != commit_index || server.recorded() != Some(commit_index) {
                return Some(format!(
                    "node {address} has committed {} and applied {:?} of {commit_index}",
                    raft.commit_index(),
                    server.recorded()
                ));
            }
            // `recorded` stays when a state machine crashes, and the next one must replay the log.
            if server.served() != Some(commit_index) {
                return Some(format!(
                    "the state machine of node {address} has applied {:?} of {commit_index}",
                    server.served()
                ));
            }
        }
        if self.should_votes_move(&configuration) {
            return Some("votes could move to other zones (rule: votes follow zones)".to_owned());
        }
        let is_waiting = self.all_clients().any(Client::is_waiting);
        is_waiting.then(|| "a client waits for an answer".to_owned())
    }

    /// Whether one zone has most of the votes, although the running members could vote so that none has. Voters that do not run
    /// prevent all moves.
    fn should_votes_move(&self, configuration: &Configuration) -> bool {
        let count_by_zone = |nodes: &BTreeSet<NodeId>| {
            let mut counts = BTreeMap::<Zone, usize>::new();
            let all = self.started().into_iter().map(|it| &self.server(it).env);
            for env in all.filter(|it| nodes.contains(&it.id)) {
                *counts.entry(env.tuning.options.zone).or_default() += 1;
            }
            Vec::from_iter(counts.into_values())
        };
        let (voters, minority) = (configuration.voters.len(), configuration.voters.len() / 2);
        let votes = count_by_zone(&configuration.voters);
        let members = count_by_zone(&configuration.members());
        let places: usize = members.iter().map(|it| minority.min(*it)).sum();
        votes.iter().sum::<usize>() == voters
            && votes.iter().any(|it| *it > minority)
            && places >= voters
    }

    // ---- time ----

    /// Plans something for later.
    pub fn schedule(&mut self, wait: Micros, chore: Chore) {
        self.chore_count += 1;
        let then = self.world.now() + wait;
        self.agenda.insert((then, self.chore_count), chore);
    }

    /// Plans something for a random time, from `low_ms` to `high_ms` milliseconds from now.
    pub fn schedule_ms(&mut self, low_ms: u64, high_ms: u64, chore: Chore) {
        let wait = self.rng.millis(low_ms, high_ms);
        self.schedule(wait, chore);
    }

    /// The main loop of the simulator: lets simulated time pass until `until`, or until `done` holds. Each step
    /// is the earliest of two things: an action that the run has scheduled (a "chore", such as a fault or a
    /// restart), or an event of the world (a message or a timer). The checkers run after every step. Returns
    /// whether `done` holds.
    pub fn run_until(
        &mut self,
        until: Micros,
        done: impl Fn(&Run<'_>) -> bool,
    ) -> CheckResult<bool> {
        let mut steps = 0;
        loop {
            let first_chore = self.agenda.first_key_value();
            let chore_time = first_chore.map_or(NEVER, |((time, _), _)| *time);
            let next = self.world.next_at().min(chore_time);
            if next > until {
                self.world.wait_until(until);
                return Ok(done(self));
            }
            if chore_time <= next {
                self.world.wait_until(chore_time);
                if let Some((_, chore)) = self.agenda.pop_first() {
                    self.run_chore(chore);
                    self.check_all_nodes()?;
                }
            } else if let Some(address) = self.world.step() {
                self.check_step(address)?;
            }
            self.coverage.steps += 1;
            steps += 1;
            // `done` may be slow, so it is not asked after every step.
            if steps % 32 == 0 && done(self) {
                return Ok(true);
            }
            if self.world.waiting_events() > MAX_WAITING_EVENTS {
                return check::fail("limits", "the world drowns in events");
            }
        }
    }

    fn check_all_nodes(&mut self) -> CheckResult {
        for address in 0..self.servers {
            self.check_step(address)?;
        }
        match self.failed.take() {
            Some((checker, what)) => check::fail(checker, what),
            None => Ok(()),
        }
    }

    /// Called after each step of the simulated node or client at this address. Adds the step to the hash of the
    /// run, by which two runs of a seed are compared. For a node, it also runs the checkers on what the node has
    /// reported, and schedules a restart if its process has decided to end.
    pub fn check_step(&mut self, address: Address) -> CheckResult {
        let now = self.world.now();
        let tracing = self.settings.trace;
        let (trace, checker, coverage) = (&mut self.trace, &mut self.checker, &mut self.coverage);
        let server = match self.world.node_mut(address) {
            Party::Server(server) => server,
            Party::Client(client) => {
                trace.extend(client.lines.drain(..).map(|what| line(now, address, &what)));
                coverage.hash = mix(coverage.hash, now, address as u64);
                return Ok(());
            }
        };
        let mut write_trace = |what: String| {
            if tracing && trace.len() < TRACE_LINES {
                trace.push(line(now, address, &what));
            }
        };
        // A cheap fingerprint of the node's Raft state. The 7 only fills the last argument of `mix`; any constant would do.
        let state = server.raft().map_or(0, |raft| {
            raft.commit_index() ^ (raft.term() << 32) ^ raft.last().index
        });
        coverage.hash = mix(mix(coverage.hash, now, address as u64), state, 7);
        // While two clusters exist, each has its own checkers.
        let checker = match &mut self.other_cluster {
            Some((ids, their_checker)) if ids.contains(&server.env.id) => their_checker,
            _ => checker,
        };
        checker.after_step(server, coverage, &mut write_trace)?;
        // Whether the node has just repaired its damaged log. Then the simulation no longer counts it as damaged.
        let repaired = std::mem::take(&mut server.env.repaired);
        if server.env.ending.is_some() {
            self.restart_if_ended(address);
        } else if self.plan.network.is_raw {
            self.repeat_old_messages(address); // On a network that duplicates and reorders, old messages come again.
        }
        if repaired {
            self.mark_log_intact(address);
        }
        Ok(())
    }

    /// Writes a line to the trace.
    pub fn trace(&mut self, address: Address, what: impl FnOnce() -> String) {
        if self.settings.trace && self.trace.len() < TRACE_LINES {
            self.trace.push(line(self.world.now(), address, &what()));
        }
    }

    // ---- the nodes ----

    /// The node at this address.
    pub fn server(&self, address: Address) -> &Server {
        self.world.node(address).server()
    }

    /// What outlives the process of this node.
    pub fn env(&mut self, address: Address) -> &mut NodeEnv {
        &mut self.world.node_mut(address).server_mut().env
    }

    /// Lets a node do something. `None`: its process does not run.
    pub fn with_server<T>(
        &mut self,
        address: Address,
        work: impl FnOnce(&mut Server) -> T,
    ) -> Option<T> {
        let runs = self.world.is_up(address) && !self.world.is_paused(address);
        runs.then(|| self.world.with(address, |party| work(party.server_mut())))
    }

    /// Lets each client do something.
    pub fn with_clients(&mut self, work: impl Fn(&mut Client)) {
        for address in &self.clients {
            self.world.with(*address, |party| work(party.client_mut()));
        }
    }

    /// The clients.
    fn all_clients(&self) -> impl Iterator<Item = &Client> {
        let clients = self.clients.iter();
        clients.map(|address| self.world.node(*address).client())
    }

    /// Gives the core of a node an input, if its process runs.
    pub fn input(&mut self, address: Address, input: Input) -> bool {
        let given = self.with_server(address, |server| server.input(input));
        given.is_some()
    }

    /// The core of this node, if its process runs.
    pub fn raft(&self, address: Address) -> Option<&Raft> {
        self.server(address).raft()
    }

    /// The cores of all nodes whose processes run.
    pub fn running_cores(&self) -> impl Iterator<Item = &Raft> {
        self.in_use.iter().filter_map(|address| self.raft(*address))
    }

    /// Nodes that have ever started.
    pub fn started(&self) -> Vec<Address> {
        self.in_use.iter().copied().collect()
    }

    /// Nodes that have ever started, without this one.
    pub fn all_but(&self, address: Address) -> Vec<Address> {
        let others = self.in_use.iter().filter(|other| **other != address);
        others.copied().collect()
    }

    /// The id of the node at this address.
    pub fn id(&self, address: Address) -> NodeId {
        self.server(address).env.id
    }

    /// Whether this id is in the last committed configuration.
    pub fn is_committed_member(&self, id: NodeId) -> bool {
        let last = self.checker.ledger.configuration_at(u64::MAX);
        last.is_some_and(|(_, configuration)| configuration.contains(id))
    }

    /// The node that leads the highest term.
    pub fn leader(&self) -> Option<Address> {
        let leads = |address: &Address| -> Option<(u64, Address)> {
            let raft = self.raft(*address)?;
            (raft.role() == RoleName::Leader && !self.world.is_paused(*address))
                .then_some((raft.term(), *address))
        };
        let (_term, address) = self.in_use.iter().filter_map(leads).max()?;
        Some(address)
    }

    /// The core of the node that leads the highest term.
    pub fn leader_raft(&self) -> Option<&Raft> {
        self.raft(self.leader()?)
    }

    fn operations_so_far(&self) -> u64 {
        let asked = self.all_clients().map(|client| client.history.len() as u64);
        asked.sum()
    }
}

fn line(now: Micros, address: Address, what: &str) -> String {
    format!(
        "{:>5}.{:06} [{address}] {what}",
        now / 1_000_000,
        now % 1_000_000
    )
}

fn mix(hash: u64, a: u64, b: u64) -> u64 {
    (hash ^ a.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ b.rotate_left(17))
        .wrapping_mul(0xbf58_476d_1ce4_e5b9)
        .rotate_left(29)
}
