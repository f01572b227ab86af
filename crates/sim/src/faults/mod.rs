//! Makes the faults of a run, and repairs them later.
//!
//! Some faults cost a node what it has promised. `Run::may_lose` allows them only while a majority of every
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
pub enum Kind {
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

impl Kind {
    /// All of them, with their names in tables and traces.
    pub const ALL: [(Kind, &'static str); 31] = [
        (Kind::Kill, "process killed"),
        (Kind::PowerCut, "power cut"),
        (Kind::PowerCutOfAll, "power cut of all nodes"),
        (Kind::Pause, "process paused"),
        (Kind::Partition, "partition"),
        (Kind::OneWayCut, "one-way cut"),
        (Kind::SlowLink, "slow link"),
        (Kind::StreamReset, "stream reset"),
        (Kind::BadNetwork, "bad network"),
        (Kind::DiskStall, "disk stall"),
        (Kind::DiskSlow, "disk slow"),
        (Kind::DiskFull, "disk full"),
        (Kind::DiskError, "disk error"),
        (Kind::BitFlip, "bit flip"),
        (Kind::Wipe, "disk wiped"),
        (Kind::LogLost, "log lost"),
        (Kind::RollBack, "disk back in time"),
        (Kind::ClockJump, "clock jump"),
        (Kind::ClockDrift, "clock drift"),
        (Kind::ClockStop, "clock stopped"),
        (Kind::WrongDate, "clock shows a wrong date"),
        (Kind::MachineCrash, "state machine crash"),
        (Kind::MachineHangs, "state machine hangs"),
        (Kind::GarbledPart, "snapshot part garbled"),
        (Kind::GracefulStop, "graceful stop"),
        (Kind::Transfer, "leadership transfer"),
        (Kind::SetDate, "date set by a person"),
        (Kind::Agree, "agreement changed by a person"),
        (Kind::Leave, "node leaves"),
        (Kind::Join, "node joins"),
        (Kind::OtherProgram, "program of another version"),
    ];
}

/// Something that the run does at a planned time.
#[derive(Clone, Debug)]
pub(crate) enum Chore {
    /// Make the next fault.
    Fault,
    /// Tell this node what the member map shows.
    Hints(Address),
    /// Start the process of this node.
    Start(Address),
    /// Tell the leader that this start of a node is about to end.
    SaysStop(NodeId, Boot),
    /// End a process that was told to stop.
    Gone(Address),
    /// Let all messages through again.
    HealNetwork,
    /// Set the network back to its usual quality.
    CalmNetwork,
    /// Give the disk of this node free space again.
    RoomAgain(Address),
    /// Let the clock of this node run at the right speed again.
    ClockRight(Address),
    /// Let all clocks show the right date again.
    DatesRight,
    /// Make an image of a machine.
    Image,
}

impl Run<'_> {
    /// Carries out one action that the simulation had scheduled for this moment: the next random fault, the end
    /// of an earlier fault, or something that an operator or the gossip of the nodes does.
    pub(crate) fn run_chore(&mut self, chore: Chore) {
        match chore {
            Chore::Fault => self.next_fault(),
            Chore::Hints(at) => self.gossip_to(at),
            Chore::Start(at) => self.start(at),
            Chore::SaysStop(node, boot) => {
                self.announce_stop(node, boot, operators::STOP_GRACE);
            }
            Chore::Gone(at) => self.kill(at),
            Chore::HealNetwork => self.world.heal(),
            Chore::CalmNetwork => *self.world.network() = self.plan.network.clone(),
            Chore::RoomAgain(at) => self.parts(at).disk.set_capacity(None),
            Chore::ClockRight(at) => self.world.drift_clock(at, NORMAL_RATE),
            Chore::DatesRight => self.set_clocks(&self.started(), 0),
            Chore::Image => self.make_image(),
        }
    }

    /// Unless the time of faults is over, schedules the next call of this function, and injects one random fault
    /// into the simulated cluster. The kind is one of those that the plan of this run allows.
    fn next_fault(&mut self) {
        if !self.faulty {
            return;
        }
        let gap = self
            .dice
            .between(self.plan.fault_gap / 4, self.plan.fault_gap);
        self.later(gap, Chore::Fault);
        let kinds = self.plan.kinds.clone();
        // Some faults are not allowed at this moment. Then another one is tried, up to eight in all.
        for _ in 0..8 {
            let at = self.choose_victim();
            if let Some((kind, name)) = self.dice.pick(&kinds).copied()
                && self.inject(kind, at)
            {
                self.say(at, || format!("FAULT {name}"));
                return self.coverage.fault(name);
            }
        }
    }

    /// Chooses the node for a fault. The leader is chosen more often than the others.
    fn choose_victim(&mut self) -> Address {
        match self.leader() {
            Some(leader) if self.dice.per_mille(400) => leader,
            _ => {
                let started = self.started();
                self.dice.pick(&started).copied().unwrap_or(0)
            }
        }
    }

    /// Injects one fault of this kind into the simulated cluster, and schedules its end if it has one. Most kinds
    /// hit the node at `address`; some hit the network or all nodes. Lengths of time are drawn by chance. Returns
    /// false if the fault is not possible or not allowed at this moment, for example because the node is down.
    fn inject(&mut self, kind: Kind, at: Address) -> bool {
        let is_up = self.world.is_up(at);

        match kind {
            Kind::Kill | Kind::PowerCut if !is_up => return false,
            Kind::Kill | Kind::PowerCut => {
                match kind {
                    Kind::Kill => self.kill(at),
                    _ => self.cut_power(at),
                }
                let (low_ms, high_ms) = self.dice.either(500, (5, 300), (300, 9_000));
                self.schedule_ms(low_ms, high_ms, Chore::Start(at));
            }
            Kind::PowerCutOfAll => {
                for at in self.started() {
                    if self.world.is_up(at) {
                        self.cut_power(at);
                        self.schedule_ms(50, 1_500, Chore::Start(at));
                    }
                }
            }
            Kind::Pause => {
                let until = self.world.now() + self.dice.millis(50, 6_000);
                self.world.pause(at, until);
                return is_up;
            }
            Kind::Partition => self.partition(),
            Kind::OneWayCut => self.cut_one_way(at),
            Kind::SlowLink => self.slow_down(at),
            Kind::StreamReset => return self.reset(at),
            Kind::BadNetwork => self.worsen_network(),
            Kind::ClockJump => {
                let by = self.dice.millis(100, 20_000);
                self.world.jump_clock(at, by);
            }
            Kind::ClockDrift => {
                let rate = self.dice.between(700_000, 1_400_000);
                self.change_clock_rate(at, rate);
            }
            // A leader whose clock stands still would not notice that the lost node is gone.
            Kind::ClockStop if self.lost_node_lately() => return false,
            Kind::ClockStop => self.change_clock_rate(at, 0),
            Kind::WrongDate => self.set_wrong_date(at),
            Kind::GracefulStop => return is_up && self.stop_some(at),
            Kind::Transfer | Kind::Leave | Kind::SetDate | Kind::Agree => {
                return self.give_order(kind);
            }
            Kind::Join => return self.join(),
            Kind::OtherProgram => return is_up && self.replace_program(at),
            // The "machine" is the state machine of the node, which is a process of its own.
            Kind::MachineCrash => {
                let restart_after = self.dice.millis(5, 3_000);
                let crashed = self.with_server(at, |server| server.crash_machine(restart_after));
                return crashed.is_some();
            }
            Kind::MachineHangs => {
                let until = self.world.now() + self.dice.millis(500, 4_000);
                self.parts(at).machine_hangs_until = until;
            }
            Kind::GarbledPart => self.parts(at).garbles = true,
            _ => return self.inject_on_disk(kind, at),
        }
        true
    }

    /// For a while the network loses, duplicates and delays many messages.
    fn worsen_network(&mut self) {
        let network = self.world.network();
        network.loss = self.dice.between(50, 300);
        network.duplication = self.dice.below(300);
        network.straggling = 50;
        self.schedule_ms(1_000, 6_000, Chore::CalmNetwork);
    }

    /// For a while the clock of this node runs at this speed, in millionths of the right one.
    fn change_clock_rate(&mut self, at: Address, rate: u64) {
        self.world.drift_clock(at, rate);
        self.schedule_ms(500, 8_000, Chore::ClockRight(at));
    }

    /// For a while the clock of this node shows a date that is wrong by seconds or by months. Sometimes all clocks do,
    /// as with a wrong time server.
    fn set_wrong_date(&mut self, at: Address) {
        let max_ms = self.dice.either(500, 20_000, 10_000_000_000);
        let error_ms = self.dice.between(500, max_ms) as i64;
        let ahead_ms = self.dice.either(500, error_ms, -error_ms);
        let nodes = self.dice.either(300, self.started(), vec![at]);
        self.set_clocks(&nodes, ahead_ms);
        self.schedule_ms(500, 20_000, Chore::DatesRight);
    }

    /// Whether a node has lost its data so recently that the leader may not know it yet.
    fn lost_node_lately(&self) -> bool {
        let now = self.world.now();
        self.lost_at
            .is_some_and(|then| now < then + KNOWN_TO_BE_GONE)
    }

    /// Lets the clocks of these nodes show a date that is so many milliseconds ahead.
    pub(crate) fn set_clocks(&mut self, nodes: &[Address], ahead_ms: i64) {
        for at in nodes {
            self.parts(*at).clock_ahead_ms = ahead_ms;
        }
    }

    /// A fault of the simulation: divides the nodes by chance into two groups that cannot reach each other, and
    /// schedules when the network heals. One group may be empty.
    fn partition(&mut self) {
        let started = self.started();
        let group: Vec<Address> = started
            .iter()
            .copied()
            .filter(|_| self.dice.per_mille(400))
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

    fn cut_one_way(&mut self, at: Address) {
        let outward = self.dice.per_mille(500);
        for other in self.started() {
            if other != at && self.dice.per_mille(600) {
                if outward {
                    self.world.cut(at, other);
                } else {
                    self.world.cut(other, at);
                }
            }
        }
        self.heal_later();
    }

    fn slow_down(&mut self, at: Address) {
        for other in self.started() {
            if other != at && self.dice.per_mille(600) {
                let by = self.dice.millis(5, 900);
                self.world.slow_down(at, other, by);
                if self.dice.per_mille(500) {
                    self.world.slow_down(other, at, by);
                }
            }
        }
        self.heal_later();
    }

    fn heal_later(&mut self) {
        self.schedule_ms(200, 9_000, Chore::HealNetwork);
    }

    fn reset(&mut self, at: Address) -> bool {
        let mut any = false;
        for other in self.started() {
            if other != at && self.dice.per_mille(500) {
                any |= self.world.reset(at, other);
            }
        }
        any
    }
}
