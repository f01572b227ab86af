//! Faults of disks: they hang, are slow or full, fail, lose single bits or everything, or go back to an older
//! state.

use std::sync::Arc;

use raft_core::Recovered;
use raft_disk::sim::{Fault, Operation, end_of_batches};
use raft_disk::witness::Witness;
use raft_disk::{Disk, LogStore, SimDisk};

use super::{Chore, FaultKind};
use crate::run::{Image, Run};
use crate::world::{Address, Micros};

impl Run<'_> {
    /// Injects one fault of this kind into the simulated disk of a node. Lengths of time and sizes are drawn by
    /// chance. Returns false if `kind` is no fault of a disk, if the fault is not possible now, or if it would cost
    /// the node its data and the cluster cannot afford that.
    pub(super) fn inject_on_disk(&mut self, kind: FaultKind, address: Address) -> bool {
        match kind {
            FaultKind::DiskStall => {
                let time = self.rng.millis(200, 6_000);
                self.stall(address, time);
            }
            FaultKind::DiskSlow => {
                let time = self.rng.millis(1_000, 15_000);
                self.env(address).slow_until = self.world.now() + time;
            }
            FaultKind::DiskFull => {
                let free_bytes = self.rng.below(3_000);
                let disk = &self.env(address).disk;
                disk.set_capacity(Some(disk.used() + free_bytes));
                self.schedule_ms(500, 6_000, Chore::FreeDiskSpace(address));
            }
            FaultKind::DiskError => {
                let operations = [
                    Operation::Write,
                    Operation::Sync,
                    Operation::Create,
                    Operation::Rename,
                    Operation::SyncDir,
                ];
                // One kind of operation succeeds `after` more times, and then fails. A failing write may leave
                // `written` bytes.
                let operation = self.rng.pick(&operations).copied();
                let fault = Fault {
                    operation: operation.unwrap_or(Operation::Sync),
                    after: self.rng.below(4),
                    error: std::io::ErrorKind::Other,
                    written: usize::try_from(self.rng.below(300)).unwrap_or(0),
                };
                self.env(address).disk.inject(fault);
            }
            // The disk is emptied, and the node takes a new id.
            FaultKind::Wipe if self.may_lose_data(address) => {
                if self.world.is_up(address) {
                    self.cut_power_and_restart(address);
                }
                self.wipe(address);
            }
            FaultKind::BitFlip => return self.flip_random_bit(address),
            FaultKind::LogLost => return self.lose_log(address),
            FaultKind::RollBack => return self.roll_back(address),
            _ => return false,
        }
        true
    }

    /// A fault of the simulation: flips a random bit on the disk of a node, at a place where the node must notice it (rule:
    /// damaged log). Such places are a snapshot, an old file ("segment") of the log, and the part of the newest segment that a
    /// later batch proves to be durable. Damage after that part could look like a write that a crash has cut off.
    ///
    /// Returns false if there is no such place, or if the cluster cannot afford to lose this node's data now.
    fn flip_random_bit(&mut self, address: Address) -> bool {
        if !self.may_lose_data(address) {
            return false;
        }
        let server = self.server(address);
        let disk = &server.env.disk;
        let names = Disk::list(disk).unwrap_or_default();
        let newest = names.iter().filter(|name| is_segment(name)).max();
        // A file, and the range of its bytes without the zero padding at its end, where a flipped bit may go unnoticed.
        let used_bytes = |name: &String| {
            let bytes = disk.contents(name).unwrap_or_default();
            let end = match is_segment(name) {
                true => end_of_batches(&bytes),
                false => bytes.iter().rposition(|byte| *byte != 0).unwrap_or(1),
            };
            (name.clone(), 0..end as u64)
        };
        let mut targets: Vec<(String, std::ops::Range<u64>)> = names
            .iter()
            .filter(|name| is_snapshot(name) || (is_segment(name) && Some(*name) != newest))
            .map(used_bytes)
            .collect();
        // Add the part of the newest segment that is proved to be durable.
        targets.extend(server.vouched().filter(|(_, range)| !range.is_empty()));
        let Some((name, range)) = self.rng.pick(&targets).cloned() else {
            return false;
        };
        let offset = range.start + self.rng.below((range.end - range.start).max(1));
        self.flip_at(address, &name, offset);
        true
    }

    /// Flips a random bit of the byte at `offset`, and tells the checkers. A damaged snapshot cannot be
    /// repaired from other nodes: then the node counts as one that may lose its data.
    pub(crate) fn flip_at(&mut self, address: Address, name: &str, offset: u64) {
        let bit = u8::try_from(self.rng.below(8)).unwrap_or(0);
        self.env(address).disk.flip(name, offset, bit);
        self.trace(address, || format!("bit {bit} of byte {offset} of {name}"));
        if is_snapshot(name) {
            return self.excuse_loss(address);
        }
        let id = self.id(address);
        self.checker.damage(id);
        // If nothing else of the node is damaged, its log can be repaired from other nodes.
        if self.at_risk.insert(id) {
            self.damaged_logs.insert(id);
        }
    }

    /// A fault of the simulation: cuts the power of a node and deletes the files of its log, or sometimes its
    /// whole folder. The node must not start as if it were new (rules: rolled-back disk; missing folder). Returns
    /// false, and does nothing, if the node is not running in a cluster, or if the cluster cannot afford to lose
    /// it now.
    fn lose_log(&mut self, address: Address) -> bool {
        if self.server(address).cluster().is_none() || !self.may_lose_data(address) {
            return false;
        }
        self.cut_power_and_restart(address);
        let whole_folder = self.rng.per_mille(500);
        let env = self.env(address);
        for name in Disk::list(&env.disk).unwrap_or_default() {
            if whole_folder || is_segment(&name) {
                let _ = env.disk.remove(&name);
            }
        }
        let _ = env.disk.sync_dir();
        self.expect_loss(address); // Tells the simulation that this node may now report a lost log.
        true
    }

    pub(super) fn make_image(&mut self) {
        self.schedule_ms(1_000, 8_000, Chore::MakeImage);
        let address = self.choose_victim();
        let image = self.image_of(address);
        self.images.insert(address, image);
    }

    pub(crate) fn image_of(&self, address: Address) -> Image {
        let env = &self.server(address).env;
        Image {
            id: env.id,
            disk: env.disk.fork(),
            member: env.member.fork(),
            machine: env.machine.disk.fork(),
        }
    }

    /// A fault of the simulation: puts a whole machine, or only the folder of its log, back to the last copy
    /// ("image") that was made of its disks, as a restore from a backup would. Returns false, and does nothing,
    /// if there is no image, or if the cluster could lose a vote or a committed entry by it.
    fn roll_back(&mut self, address: Address) -> bool {
        let Some(image) = self.images.get(&address).cloned() else {
            return false;
        };
        if !self.may_lose_data(address) || !self.may_roll_back(address, &image) {
            return false;
        }
        if self.world.is_up(address) {
            self.cut_power_and_restart(address);
        }
        if self.rng.per_mille(500) {
            self.put_image(address, &image);
        } else {
            self.put_folder(address, &image);
        }
        true
    }

    /// A fault of the simulation: puts only the log folder of a node back to an older copy (`image`). A "witness" file in
    /// another folder (`env.member`) records the term and the entries that the node has acknowledged. If the old log has less
    /// than that, the node must notice it, and must not start with that log (rule: older copy put back).
    fn put_folder(&mut self, address: Address, image: &Image) {
        let seed = self.rng.next_u64();
        let env = self.env(address);
        env.disk = image.disk.fork();
        env.disk.crash(seed); // What was not synced when the copy was made may be missing.
        let disk = env.disk.fork();
        let witness = Witness::read(&env.member).ok().flatten();
        let log_and_witness = self.log_on(disk).zip(witness);
        let witness_shows_loss = log_and_witness.is_some_and(|(log, witness)| {
            let term = log.hard_state.current_term;
            !witness.promised.is_kept_by(term, log.last)
        });
        // The witness is updated only from time to time. If it shows no loss, the node cannot know of one, so the checkers are
        // told to forgive what the node has forgotten.
        if !witness_shows_loss {
            return self.excuse_loss(address);
        }
        self.coverage.event("older copy");
        self.expect_loss(address); // The node may report a loss, but the checkers forgive nothing.
    }

    /// What a node would read from this copy of its disk.
    pub(crate) fn log_on(&self, disk: SimDisk) -> Option<Recovered> {
        let options = raft_disk::Options {
            segment_bytes: self.plan.tuning.segment_bytes,
            tail_cache_bytes: 0,
            lay_out_ahead: false,
        };
        let (_, recovered) = LogStore::open(Arc::new(disk), options).ok()?;
        Some(recovered)
    }

    /// Puts a machine that does not run back to the state of an image.
    pub(crate) fn put_image(&mut self, address: Address, image: &Image) {
        let seed = self.rng.next_u64();
        let env = self.env(address);
        env.disk = image.disk.fork();
        env.member = image.member.fork();
        env.machine.crash();
        env.machine.disk = image.machine.fork();
        for disk in [&env.disk, &env.member, &env.machine.disk] {
            disk.crash(seed);
        }
        self.excuse_loss(address);
    }

    /// Cuts the power of a node, and starts it again a little later.
    fn cut_power_and_restart(&mut self, address: Address) {
        self.cut_power(address);
        self.schedule_ms(50, 3_000, Chore::Start(address));
    }

    /// For this time no write of the node's log is completed.
    pub(crate) fn stall(&mut self, address: Address, time: Micros) {
        self.env(address).stalled_until = self.world.now() + time;
    }
}

pub(crate) fn is_segment(name: &str) -> bool {
    name.strip_prefix("log-")
        .is_some_and(|rest| rest.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

pub(crate) fn is_snapshot(name: &str) -> bool {
    name.strip_prefix("snapshot-")
        .is_some_and(|rest| rest.starts_with(|first: char| first.is_ascii_hexdigit()))
}
