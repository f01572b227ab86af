//! Makes the faults of a run, and repairs them later.
//!
//! Some faults cost a node what it has promised. `Run::may_lose_data` allows them only while a majority of every
//! configuration in force keeps its disks.

mod disks;
mod operators;
mod processes;

pub(crate) use disks::is_snapshot;

use raft_core::{Boot, NodeId};

use crate::run::{KNOWN_TO_BE_GONE, Run};
use crate::world::{Address, NORMAL_RATE};

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs)]
pub enum FaultKind {
    Kill,
    PowerCut,
    PowerCutOfAll,
    Pause,
    Partition,
    OneWayCut,
    SlowLink,
    StreamReset,
    BadNetwork,
    DiskStall,
    DiskSlow,
    DiskFull,
    DiskError,
    BitFlip,
    Wipe,
    LogLost,
    RollBack,
    ClockJump,
    ClockDrift,
    ClockStop,
    WrongDate,
    MachineCrash,
    MachineHangs,
    GarbledPart,
    GracefulStop,
    Transfer,
    SetDate,
    Agree,
    Leave,
    Join,
    OtherProgram,
}

impl FaultKind {
    /// All of them, with their names in tables and traces.
    pub const ALL: [(FaultKind, &'static str); 31] = [
        (FaultKind::Kill, "process killed"),
        (FaultKind::PowerCut, "power cut"),
        (FaultKind::PowerCutOfAll, "power cut of all nodes"),
        (FaultKind::Pause, "process paused"),
        (FaultKind::Partition, "partition"),
        (FaultKind::OneWayCut, "one-way cut"),
        (FaultKind::SlowLink, "slow link"),
        (FaultKind::StreamReset, "stream reset"),
        (FaultKind::BadNetwork, "bad network"),
        (FaultKind::DiskStall, "disk stall"),
        (FaultKind::DiskSlow, "disk slow"),
        (FaultKind::DiskFull, "disk full"),
        (FaultKind::DiskError, "disk error"),
        (FaultKind::BitFlip, "bit flip"),
        (FaultKind::Wipe, "disk wiped"),
        (FaultKind::LogLost, "log lost"),
        (FaultKind::RollBack, "disk back in time"),
        (FaultKind::ClockJump, "clock jump"),
        (FaultKind::ClockDrift, "clock drift"),
        (FaultKind::ClockStop, "clock stopped"),
        (FaultKind::WrongDate, "clock shows a wrong date"),
        (FaultKind::MachineCrash, "state machine crash"),
        (FaultKind::MachineHangs, "state machine hangs"),
        (FaultKind::GarbledPart, "snapshot part garbled"),
        (FaultKind::GracefulStop, "graceful stop"),
        (FaultKind::Transfer, "leadership transfer"),
        (FaultKind::SetDate, "date set by a person"),
        (FaultKind::Agree, "agreement changed by a person"),
        (FaultKind::Leave, "node leaves"),
        (FaultKind::Join, "node joins"),
        (FaultKind::OtherProgram, "program of another version"),
    ];
}

/// Something that the run does at a planned time.
#[derive(Clone, Debug)]
pub(crate) enum Chore {
    /// Make the next fault.
    Fault,
    /// Tell this node what the member map shows.
    Gossip(Address),
    /// Start the process of this node.
    Start(Address),
    /// Tell the leader that this start of a node is about to end.
    AnnounceStop(NodeId, Boot),
    /// End a process that was told to stop.
    EndProcess(Address),
    /// Let all messages through again.
    HealNetwork,
    /// Set the network back to its usual quality.
    RestoreNetwork,
    /// Give the disk of this node free space again.
    FreeDiskSpace(Address),
    /// Let the clock of this node run at the right speed again.
    ResetClockRate(Address),
    /// Let all clocks show the right date again.
    ResetDates,
    /// Make an image of a machine.
    MakeImage,
}

impl Run<'_> {
    /// Carries out one action that the simulation had scheduled for this moment: the next random fault, the end
    /// of an earlier fault, or something that an operator or the gossip of the nodes does.
    pub(crate) fn run_chore(&mut self, chore: Chore) {
        match chore {
            Chore::Fault => self.next_fault(),
            Chore::Gossip(address) => self.gossip_to(address),
            Chore::Start(address) => self.start(address),
            // Tell the leader that this process (`boot` counts the starts of the node) is about to stop.
            Chore::AnnounceStop(node, boot) => {
                self.announce_stop(node, boot, operators::STOP_GRACE);
            }
            Chore::EndProcess(address) => self.kill(address),
            Chore::HealNetwork => self.world.heal(),
            Chore::RestoreNetwork => *self.world.network() = self.plan.network.clone(),
            Chore::FreeDiskSpace(address) => self.env(address).disk.set_capacity(None),
            Chore::ResetClockRate(address) => self.world.drift_clock(address, NORMAL_RATE),
            // 0: no offset from the true date.
            Chore::ResetDates => self.set_clocks(&self.started(), 0),
            // Copy the disks of a node, for a later rollback fault.
            Chore::MakeImage => self.make_image(),
        }
    }

    /// Unless the time of faults is over, schedules the next call of this function, and injects one random fault
    /// into the simulated cluster. The kind is one of those that the plan of this run allows.
    fn next_fault(&mut self) {
        if !self.faults_enabled {
            return;
        }
        let gap = self
            .rng
            .between(self.plan.fault_gap / 4, self.plan.fault_gap);
        self.schedule(gap, Chore::Fault);
        let kinds = self.plan.kinds.clone();
        // Some faults are not allowed at this moment. Then another one is tried, up to eight in all.
        for _ in 0..8 {
            let address = self.choose_victim();
            if let Some((kind, name)) = self.rng.pick(&kinds).copied()
                && self.inject(kind, address)
            {
                self.trace(address, || format!("FAULT {name}"));
                return self.coverage.fault(name);
            }
        }
    }

    /// Chooses the node for a fault. The leader is chosen more often than the others.
    fn choose_victim(&mut self) -> Address {
        match self.leader() {
            Some(leader) if self.rng.per_mille(400) => leader,
            _ => {
                let started = self.started();
                self.rng.pick(&started).copied().unwrap_or(0)
            }
        }
    }

    /// Injects one fault of this kind into the simulated cluster, and schedules its end if it has one. Most kinds
    /// hit the node at `address`; some hit the network or all nodes. Lengths of time are drawn by chance. Returns
    /// false if the fault is not possible or not allowed at this moment, for example because the node is down.
    fn inject(&mut self, kind: FaultKind, address: Address) -> bool {
        let is_up = self.world.is_up(address);
        match kind {
            FaultKind::Kill | FaultKind::PowerCut if !is_up => return false,
            FaultKind::Kill | FaultKind::PowerCut => {
                match kind {
                    FaultKind::Kill => self.kill(address),
                    _ => self.cut_power(address),
                }
                // In half of the cases (500 of 1,000) the node is back quickly.
                let (low_ms, high_ms) = self.rng.either(500, (5, 300), (300, 9_000));
                self.schedule_ms(low_ms, high_ms, Chore::Start(address));
            }
            FaultKind::PowerCutOfAll => {
                for address in self.started() {
                    if self.world.is_up(address) {
                        self.cut_power(address);
                        self.schedule_ms(50, 1_500, Chore::Start(address));
                    }
                }
            }
            FaultKind::Pause => {
                let until = self.world.now() + self.rng.millis(50, 6_000);
                self.world.pause(address, until);
                return is_up;
            }
            FaultKind::Partition => self.partition(),
            FaultKind::OneWayCut => self.cut_one_way(address),
            FaultKind::SlowLink => self.slow_down(address),
            FaultKind::StreamReset => return self.reset(address),
            FaultKind::BadNetwork => self.worsen_network(),
            FaultKind::ClockJump => {
                let by = self.rng.millis(100, 20_000);
                self.world.jump_clock(address, by);
            }
            FaultKind::ClockDrift => {
                let rate = self.rng.between(700_000, 1_400_000); // In millionths: 70% to 140% of the right speed.
                self.change_clock_rate(address, rate);
            }
            // A node has just lost its data. A leader whose clock stands still would not notice that, and might make it a
            // voter.
            FaultKind::ClockStop if self.lost_data_recently() => return false,
            FaultKind::ClockStop => self.change_clock_rate(address, 0),
            FaultKind::WrongDate => self.set_wrong_date(address),
            FaultKind::GracefulStop => return is_up && self.stop_some(address),
            FaultKind::Transfer | FaultKind::Leave | FaultKind::SetDate | FaultKind::Agree => {
                return self.give_operator_command(kind);
            }
            FaultKind::Join => return self.join(),
            // Restart the node with an older or a newer version of the daemon.
            FaultKind::OtherProgram => return is_up && self.switch_version(address),
            // The "machine" is the state machine of the node, which is a process of its own.
            FaultKind::MachineCrash => {
                let restart_after = self.rng.millis(5, 3_000);
                let crashed =
                    self.with_server(address, |server| server.crash_machine(restart_after));
                return crashed.is_some();
            }
            FaultKind::MachineHangs => {
                let until = self.world.now() + self.rng.millis(500, 4_000);
                self.env(address).machine_hangs_until = until;
            }
            // Flip a bit in the next part of a snapshot that this node sends.
            FaultKind::GarbledPart => self.env(address).corrupts_next_part = true,
            _ => return self.inject_on_disk(kind, address),
        }
        true
    }

    /// For a while the network loses, duplicates and delays many messages.
    fn worsen_network(&mut self) {
        let network = self.world.network();
        network.loss = self.rng.between(50, 300);
        network.duplication = self.rng.below(300);
        network.straggling = 50;
        self.schedule_ms(1_000, 6_000, Chore::RestoreNetwork);
    }

    /// For a while the clock of this node runs at this speed, in millionths of the right one.
    fn change_clock_rate(&mut self, address: Address, rate: u64) {
        self.world.drift_clock(address, rate);
        self.schedule_ms(500, 8_000, Chore::ResetClockRate(address));
    }

    /// For a while the clock of this node shows a date that is wrong by seconds or by months. Sometimes all clocks do,
    /// as with a wrong time server.
    fn set_wrong_date(&mut self, address: Address) {
        let max_ms = self.rng.either(500, 20_000, 10_000_000_000);
        let error_ms = self.rng.between(500, max_ms) as i64;
        let ahead_ms = self.rng.either(500, error_ms, -error_ms);
        let nodes = self.rng.either(300, self.started(), vec![address]);
        self.set_clocks(&nodes, ahead_ms);
        self.schedule_ms(500, 20_000, Chore::ResetDates);
    }

    /// Whether a node has lost its data so recently that the leader may not know it yet.
    fn lost_data_recently(&self) -> bool {
        let now = self.world.now();
        self.lost_at
            .is_some_and(|then| now < then + KNOWN_TO_BE_GONE)
    }

    /// Lets the clocks of these nodes show a date that is so many milliseconds ahead.
    pub(crate) fn set_clocks(&mut self, nodes: &[Address], ahead_ms: i64) {
        for address in nodes {
            self.env(*address).clock_ahead_ms = ahead_ms;
        }
    }

    /// A fault of the simulation: divides the nodes by chance into two groups that cannot reach each other, and
    /// schedules when the network heals. One group may be empty.
    fn partition(&mut self) {
        let started = self.started();
        let group: Vec<Address> = started
            .iter()
            .copied()
            .filter(|_| self.rng.per_mille(400))
            .collect();
        for from in &started {
            for to in &started {
                if group.contains(from) != group.contains(to) {
                    self.world.cut(*from, *to);
                }
            }
        }
        self.heal_later();
    }

    fn cut_one_way(&mut self, address: Address) {
        let outward = self.rng.per_mille(500);
        for other in self.all_but(address) {
            if self.rng.per_mille(600) {
                if outward {
                    self.world.cut(address, other);
                } else {
                    self.world.cut(other, address);
                }
            }
        }
        self.heal_later();
    }

    fn slow_down(&mut self, address: Address) {
        for other in self.all_but(address) {
            if self.rng.per_mille(600) {
                let by = self.rng.millis(5, 900);
                self.world.slow_down(address, other, by);
                if self.rng.per_mille(500) {
                    self.world.slow_down(other, address, by);
                }
            }
        }
        self.heal_later();
    }

    fn heal_later(&mut self) {
        self.schedule_ms(200, 9_000, Chore::HealNetwork);
    }

    fn reset(&mut self, address: Address) -> bool {
        let mut any = false;
        for other in self.all_but(address) {
            if self.rng.per_mille(500) {
                any |= self.world.reset(address, other);
            }
        }
        any
    }
}
