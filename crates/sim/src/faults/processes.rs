//! How processes end, and start again.

use raft_core::{FORMAT, OLDEST_FORMAT};
use state_machine::key_value::VERSIONS;

use super::Chore;
use crate::node::{Crash, Ending, Server, StartError};
use crate::run::Run;
use crate::world::{Address, Micros, Node as _};

/// How long a log is being repaired before an operator gives it up.
const REPAIR_PATIENCE: Micros = 15_000_000;

impl Run<'_> {
    /// Kills the process of a node.
    pub(crate) fn kill(&mut self, address: Address) {
        self.crash(address, Crash::Process);
    }

    /// Cuts the power of a node's machine, if its process runs.
    pub(crate) fn cut_power(&mut self, address: Address) {
        self.crash(address, Crash::Power);
    }

    /// Ends the process of a node, if it runs. If it was to stop, it says goodbye first.
    fn crash(&mut self, address: Address, crash: Crash) {
        if !self.world.is_up(address) {
            return;
        }
        if self.stopping_nodes.remove(&address) {
            self.with_server(address, Server::goodbye);
        }
        if let Some(raft) = self.raft(address) {
            let configuration = raft.configuration().1;
            self.last_configurations.insert(address, configuration);
        }
        self.end_process(address, crash);
    }

    fn end_process(&mut self, address: Address, crash: Crash) {
        self.world.kill(address);
        let server = self.world.node_mut(address).server_mut();
        server.crash(crash, &mut self.rng);
    }

    /// An operator replaces the program of a node by a newer or an older version (rule: programs of different
    /// versions). The program of the state machine follows one step later, so that all combinations occur.
    pub(super) fn switch_version(&mut self, address: Address) -> bool {
        self.kill(address);
        let env = self.env(address);
        let format = &mut env.tuning.options.format;
        env.machine.newest = match *format {
            OLDEST_FORMAT => *VERSIONS.start(),
            _ => *VERSIONS.end(),
        };
        *format = OLDEST_FORMAT + FORMAT - *format;
        self.schedule_ms(50, 1_500, Chore::Start(address));
        true
    }

    /// An operator gives that node the newest programs. Returns whether one was older.
    pub(crate) fn upgrade(&mut self, address: Address) -> bool {
        let env = self.env(address);
        let format = std::mem::replace(&mut env.tuning.options.format, FORMAT);
        let version = std::mem::replace(&mut env.machine.newest, *VERSIONS.end());
        (format, version) != (FORMAT, *VERSIONS.end())
    }

    /// The node loses its data and takes a new id.
    pub(crate) fn wipe(&mut self, address: Address) {
        self.images.remove(&address);
        self.last_configurations.remove(&address);
        let id = self.id(address);
        self.world.node_mut(address).server_mut().wipe();
        self.lost_ids.insert(id);
        self.lost_at = Some(self.world.now());
        self.at_risk.remove(&id);
        self.damaged_logs.remove(&id);
        self.coverage.event("new id");
    }

    /// Starts the process of a simulated node, if none runs. If the node refuses to start, does what an operator would do, and
    /// schedules the next start (in microseconds): empties a damaged disk, installs the newest version of the daemon, or just
    /// tries again. Damage that no injected fault explains fails the run.
    pub(crate) fn start(&mut self, address: Address) {
        if self.world.is_up(address) {
            return;
        }
        self.world.start(address);
        let started = self.world.with(address, |party| party.server_mut().start());
        // Whether a fault has damaged its disk, or put it back to an older state.
        let at_risk = self.at_risk.contains(&self.id(address));
        match started {
            Ok(()) => self.check_start(address, at_risk),
            Err(StartError::Damaged(reason)) if at_risk => {
                self.trace(address, || format!("does not start: {reason}"));
                self.coverage.event("damage found");
                self.end_process(address, Crash::Process);
                self.wipe(address);
                self.schedule(50_000, Chore::Start(address));
            }
            Err(StartError::Disk(reason)) => {
                self.trace(address, || format!("does not start: {reason}"));
                self.end_process(address, Crash::Process);
                self.schedule(300_000, Chore::Start(address));
            }
            Err(StartError::Outdated) => {
                self.coverage.event("program too old");
                self.end_process(address, Crash::Process);
                self.upgrade(address);
                self.schedule(300_000, Chore::Start(address));
            }
            // `Server::start` handles these two itself: the process runs, and asks the other nodes for help.
            Err(StartError::DamagedLog(_) | StartError::Lost(_)) => {}
            Err(StartError::Damaged(reason)) => {
                let error = format!("node {address} does not start: {reason}");
                self.failed.get_or_insert(("start", error));
            }
        }
    }

    /// Checks a simulated node whose process has just started, and counts its condition in the statistics. If the node finds
    /// its log lost or damaged, an injected fault must have caused that (`at_risk` is true). Otherwise the run fails.
    fn check_start(&mut self, address: Address, at_risk: bool) {
        self.coverage.event("start");
        if self.server(address).has_lost_its_log() {
            self.coverage.event("memory lost");
            if !at_risk {
                let error = format!("node {address} has lost its memory, and nobody took it");
                self.failed.get_or_insert(("start", error));
            }
            return;
        }
        let is_damaged = self.server(address).repairing_since().is_some();
        match (is_damaged, at_risk) {
            (true, true) => self.coverage.event("damage found"),
            (true, false) => {
                let error =
                    format!("the log of node {address} is damaged, and nobody has damaged it");
                self.failed.get_or_insert(("start", error));
            }
            // The log was read without error. If a fault had damaged it earlier, the node no longer counts as `at_risk`.
            (false, _) => self.mark_log_intact(address),
        }
    }

    /// The log of this node was read completely, so it is intact again.
    pub(crate) fn mark_log_intact(&mut self, address: Address) {
        let id = self.id(address);
        if self.damaged_logs.remove(&id) {
            self.at_risk.remove(&id);
        }
    }

    /// If the log of this node could not be repaired for a long time, an operator empties its disk. Returns
    /// whether that happened.
    pub(super) fn give_up_repair(&mut self, address: Address) -> bool {
        let since = self.server(address).repairing_since();
        let now = self.world.with(address, |party| party.host().now());
        if since.is_none_or(|since| now < since + REPAIR_PATIENCE) {
            return false;
        }
        self.coverage.event("repair given up");
        self.restart_empty(address);
        true
    }

    /// An operator kills the process of a node, empties its disk, and starts it again with a new id.
    pub(super) fn restart_empty(&mut self, address: Address) {
        self.kill(address);
        self.wipe(address);
        self.schedule(100_000, Chore::Start(address));
    }

    /// Acts as the supervisor of a simulated node: if its process has decided to exit, removes the process and schedules the
    /// next start. Before that start, a node whose id must not be used any more (`Retired`) gets an empty disk and a new id. A
    /// node whose daemon is too old for the log format (`Outdated`) gets the newest version.
    pub(crate) fn restart_if_ended(&mut self, address: Address) {
        let Some(ending) = self.env(address).ending.clone() else {
            return;
        };
        self.trace(address, || format!("ends: {ending:?}"));
        self.kill(address);
        match ending {
            Ending::Retired => {
                self.coverage.event("retired");
                self.wipe(address);
            }
            // The node has learnt that its disk lost data. Its next start deals with that.
            Ending::Again => {}
            Ending::Failed(_) => self.coverage.event("disk failed"),
            Ending::Outdated => {
                self.coverage.event("program too old");
                self.upgrade(address);
            }
        }
        self.schedule_ms(20, 400, Chore::Start(address));
    }
}
