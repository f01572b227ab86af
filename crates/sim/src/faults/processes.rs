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
    pub(crate) fn kill(&mut self, at: Address) {
        self.crash(at, Crash::Process);
    }

    /// Cuts the power of a node's machine, if its process runs.
    pub(crate) fn cut_power(&mut self, at: Address) {
        self.crash(at, Crash::Power);
    }

    /// Ends the process of a node, if it runs. If it was to stop, it says goodbye first.
    fn crash(&mut self, at: Address, crash: Crash) {
        if !self.world.is_up(at) {
            return;
        }
        if self.goodbyes.remove(&at) {
            self.with_server(at, Server::goodbye);
        }
        if let Some(raft) = self.raft(at) {
            let configuration = raft.configuration().1;
            self.last_configurations.insert(at, configuration);
        }
        self.end_process(at, crash);
    }

    fn end_process(&mut self, at: Address, crash: Crash) {
        self.world.kill(at);
        let server = self.world.node_mut(at).server_mut();
        server.crash(crash, &mut self.dice);
    }

    /// An operator replaces the program of a node by a newer or an older version (rule: programs of different
    /// versions). The program of the state machine follows one step later, so that all combinations occur.
    pub(super) fn replace_program(&mut self, at: Address) -> bool {
        self.kill(at);
        let parts = self.parts(at);
        let format = &mut parts.tuning.options.format;
        parts.machine.newest = match *format {
            OLDEST_FORMAT => *VERSIONS.start(),
            _ => *VERSIONS.end(),
        };
        *format = OLDEST_FORMAT + FORMAT - *format;
        self.schedule_ms(50, 1_500, Chore::Start(at));
        true
    }

    /// An operator gives that node the newest programs. Returns whether one was older.
    pub(crate) fn upgrade(&mut self, at: Address) -> bool {
        let parts = self.parts(at);
        let format = std::mem::replace(&mut parts.tuning.options.format, FORMAT);
        let version = std::mem::replace(&mut parts.machine.newest, *VERSIONS.end());
        (format, version) != (FORMAT, *VERSIONS.end())
    }

    /// The node loses its data and takes a new id.
    pub(crate) fn begin_anew(&mut self, at: Address) {
        self.images.remove(&at);
        self.last_configurations.remove(&at);
        let id = self.id(at);
        self.world.node_mut(at).server_mut().begin_anew();
        self.former.insert(id);
        self.lost_at = Some(self.world.now());
        self.doomed.remove(&id);
        self.damaged_logs.remove(&id);
        self.coverage.event("new id");
    }

    /// Starts the process of a simulated node, if none runs. If it refuses to start, does what an operator would
    /// do, and plans the next start: empty a damaged disk, install the newest program, or just try again. Damage
    /// that no fault of the simulation explains fails the run.
    pub(crate) fn start(&mut self, at: Address) {
        if self.world.is_up(at) {
            return;
        }
        self.world.start(at);
        let started = self.world.with(at, |party| party.server_mut().start());
        // Whether a fault has damaged its disk, or put it back to an older state.
        let doomed = self.doomed.contains(&self.id(at));
        match started {
            Ok(()) => self.check_start(at, doomed),
            Err(StartError::Damaged(reason)) if doomed => {
                self.say(at, || format!("does not start: {reason}"));
                self.coverage.event("damage found");
                self.end_process(at, Crash::Process);
                self.begin_anew(at);
                self.later(50_000, Chore::Start(at));
            }
            Err(StartError::Disk(reason)) => {
                self.say(at, || format!("does not start: {reason}"));
                self.end_process(at, Crash::Process);
                self.later(300_000, Chore::Start(at));
            }
            Err(StartError::Outdated) => {
                self.coverage.event("program too old");
                self.end_process(at, Crash::Process);
                self.upgrade(at);
                self.later(300_000, Chore::Start(at));
            }
            // In these two cases the process runs all the same, and asks the other nodes for help.
            Err(StartError::DamagedLog(_) | StartError::Lost(_)) => {}
            Err(StartError::Damaged(reason)) => {
                let what = format!("node {at} does not start: {reason}");
                self.failed.get_or_insert(("start", what));
            }
        }
    }

    /// Looks at a simulated node whose process has just started, and counts in which condition it is. If it finds
    /// its log lost or damaged, a fault of the simulation must have done that (`doomed` is true). Otherwise the
    /// run fails.
    fn check_start(&mut self, at: Address, doomed: bool) {
        self.coverage.event("start");
        if self.server(at).has_lost_its_memory() {
            self.coverage.event("memory lost");
            if !doomed {
                let what = format!("node {at} has lost its memory, and nobody took it");
                self.failed.get_or_insert(("start", what));
            }
            return;
        }
        let is_damaged = self.server(at).repairing_since().is_some();
        match (is_damaged, doomed) {
            (true, true) => self.coverage.event("damage found"),
            (true, false) => {
                let what = format!("the log of node {at} is damaged, and nobody has damaged it");
                self.failed.get_or_insert(("start", what));
            }
            (false, _) => self.mark_log_intact(at),
        }
    }

    /// The log of this node was read completely, so it is intact again.
    pub(crate) fn mark_log_intact(&mut self, at: Address) {
        let id = self.id(at);
        if self.damaged_logs.remove(&id) {
            self.doomed.remove(&id);
        }
    }

    /// If the log of this node could not be repaired for a long time, an operator empties its disk. Returns
    /// whether that happened.
    pub(super) fn give_up_repair(&mut self, at: Address) -> bool {
        let since = self.server(at).repairing_since();
        let now = self.world.with(at, |party| party.host().now());
        if since.is_none_or(|since| now < since + REPAIR_PATIENCE) {
            return false;
        }
        self.coverage.event("repair given up");
        self.restart_empty(at);
        true
    }

    /// An operator kills the process of a node, empties its disk, and starts it again with a new id.
    pub(super) fn restart_empty(&mut self, at: Address) {
        self.kill(at);
        self.begin_anew(at);
        self.later(100_000, Chore::Start(at));
    }

    /// Acts as the supervisor of a simulated node: if its process has decided to end, removes the process and
    /// plans its next start. Before that, a node whose id must not be used any more gets an empty disk and a new
    /// id, and one whose program cannot read the log gets the newest program.
    pub(crate) fn restart_if_ended(&mut self, at: Address) {
        let Some(ending) = self.parts(at).ending.clone() else {
            return;
        };
        self.say(at, || format!("ends: {ending:?}"));
        self.kill(at);
        match ending {
            Ending::Retired => {
                self.coverage.event("retired");
                self.begin_anew(at);
            }
            Ending::Again => {}
            Ending::Failed(_) => self.coverage.event("disk failed"),
            Ending::Outdated => {
                self.coverage.event("program too old");
                self.upgrade(at);
            }
        }
        self.schedule_ms(20, 400, Chore::Start(at));
    }
}
