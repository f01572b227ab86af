//! Faults of disks: they hang, are slow or full, fail, lose single bits or everything, or go back to an older
//! state.

use std::sync::Arc;

use raft_core::Recovered;
use raft_disk::sim::{Fault, Operation, end_of_batches};
use raft_disk::witness::Witness;
use raft_disk::{Disk, LogStore, SimDisk};

use super::{Chore, Kind};
use crate::run::{Image, Run};
use crate::world::{Address, Micros};

impl Run<'_> {
    /// Injects one fault of this kind into the simulated disk of a node. Lengths of time and sizes are drawn by
    /// chance. Returns false if `kind` is no fault of a disk, or if the fault would cost the node its data and
    /// the cluster cannot afford that now.
    pub(super) fn inject_on_disk(&mut self, kind: Kind, at: Address) -> bool {
        match kind {
            Kind::DiskStall => {
                let time = self.dice.millis(200, 6_000);
                self.stall(at, time);
            }
            Kind::DiskSlow => {
                let time = self.dice.millis(1_000, 15_000);
                self.parts(at).slow_until = self.world.now() + time;
            }
            Kind::DiskFull => {
                let free_bytes = self.dice.below(3_000);
                let disk = &self.parts(at).disk;
                disk.set_capacity(Some(disk.used() + free_bytes));
                self.schedule_ms(500, 6_000, Chore::RoomAgain(at));
            }
            Kind::DiskError => {
                let operations = [
                    Operation::Write,
                    Operation::Sync,
                    Operation::Create,
                    Operation::Rename,
                    Operation::SyncDir,
                ];
                // One kind of operation succeeds `after` more times, and then fails. A failing write may leave
                // `written` bytes.
                let operation = self.dice.pick(&operations).copied();
                let fault = Fault {
                    operation: operation.unwrap_or(Operation::Sync),
                    after: self.dice.below(4),
                    error: std::io::ErrorKind::Other,
                    written: usize::try_from(self.dice.below(300)).unwrap_or(0),
                };
                self.parts(at).disk.inject(fault);
            }
            Kind::Wipe if self.may_lose(at) => {
                if self.world.is_up(at) {
                    self.lose_power(at);
                }
                self.begin_anew(at);
            }
            Kind::BitFlip => return self.flip_random_bit(at),
            Kind::LogLost => return self.lose_log(at),
            Kind::RollBack => return self.roll_back(at),
            _ => return false,
        }
        true
    }

    /// A fault of the simulation: flips a random bit on the disk of a node, at a place where the node must notice
    /// it: in a snapshot, in an old file ("segment") of the log, or in the "vouched" part of the newest segment,
    /// which a later batch proves to have been written completely. (Damage in the very last batch would look like
    /// a write that a crash has cut off.) A damaged log must be repaired without losing a vote or an
    /// acknowledgement (rule: damaged log).
    ///
    /// Returns false if there is no such place, or if the cluster cannot afford to lose this node now.
    fn flip_random_bit(&mut self, at: Address) -> bool {
        if !self.may_lose(at) {
            return false;
        }
        let server = self.server(at);
        let disk = &server.parts.disk;
        let names = Disk::list(disk).unwrap_or_default();
        let newest = names.iter().filter(|name| is_segment(name)).max();
        // A file, and the range of its bytes without the padding at its end.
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
        targets.extend(server.vouched().filter(|(_, range)| !range.is_empty()));
        let Some((name, range)) = self.dice.pick(&targets).cloned() else {
            return false;
        };
        let offset = range.start + self.dice.below((range.end - range.start).max(1));
        self.flip_at(at, &name, offset);
        true
    }

    /// Flips a random bit of the byte at `offset`, and tells the checkers. A damaged snapshot cannot be
    /// repaired from other nodes: then the node counts as one that may lose its data.
    pub(crate) fn flip_at(&mut self, at: Address, name: &str, offset: u64) {
        let bit = u8::try_from(self.dice.below(8)).unwrap_or(0);
        self.parts(at).disk.flip(name, offset, bit);
        self.say(at, || format!("bit {bit} of byte {offset} of {name}"));
        if is_snapshot(name) {
            return self.doom(at);
        }
        let id = self.id(at);
        self.checker.damage(id);
        // If nothing else of the node is damaged, its log can be repaired from other nodes.
        if self.doomed.insert(id) {
            self.damaged_logs.insert(id);
        }
    }

    /// A fault of the simulation: cuts the power of a node and deletes the files of its log, or sometimes its
    /// whole folder. The node must not start as if it were new (rules: rolled-back disk; missing folder). Returns
    /// false, and does nothing, if the node is not running in a cluster, or if the cluster cannot afford to lose
    /// it now.
    fn lose_log(&mut self, at: Address) -> bool {
        if self.server(at).cluster().is_none() || !self.may_lose(at) {
            return false;
        }
        self.lose_power(at);
        let whole_folder = self.dice.per_mille(500);
        let parts = self.parts(at);
        for name in Disk::list(&parts.disk).unwrap_or_default() {
            if whole_folder || is_segment(&name) {
                let _ = parts.disk.remove(&name);
            }
        }
        let _ = parts.disk.sync_dir();
        self.expect_loss(at);
        true
    }

    pub(super) fn make_image(&mut self) {
        self.schedule_ms(1_000, 8_000, Chore::Image);
        let at = self.choose_victim();
        let image = self.image_of(at);
        self.images.insert(at, image);
    }

    pub(crate) fn image_of(&self, at: Address) -> Image {
        let parts = &self.server(at).parts;
        Image {
            id: parts.id,
            disk: parts.disk.fork(),
            member: parts.member.fork(),
            machine: parts.machine.disk.fork(),
        }
    }

    /// A fault of the simulation: puts a whole machine, or only the folder of its log, back to the last copy
    /// ("image") that was made of its disks, as a restore from a backup would. Returns false, and does nothing,
    /// if there is no image, or if the cluster could lose a vote or a committed entry by it.
    fn roll_back(&mut self, at: Address) -> bool {
        let Some(image) = self.images.get(&at).cloned() else {
            return false;
        };
        if !self.may_lose(at) || !self.may_roll_back(at, &image) {
            return false;
        }
        if self.world.is_up(at) {
            self.lose_power(at);
        }
        if self.dice.per_mille(500) {
            self.put_image(at, &image);
        } else {
            self.put_folder(at, &image);
        }
        true
    }

    /// A fault of the simulation: puts only the folder with the log of a node back to an older copy (`image`). A
    /// "witness" file in another folder records how far the node has voted and acknowledged. If it shows that the
    /// old log has less, the node must notice that and must not start with it (rule: older copy put back). If it
    /// does not, because the witness lags behind, the checkers are told to forgive what this node has forgotten.
    fn put_folder(&mut self, at: Address, image: &Image) {
        let seed = self.dice.roll();
        let parts = self.parts(at);
        parts.disk = image.disk.fork();
        parts.disk.crash(seed); // What was not synced when the copy was made may be missing.
        let disk = parts.disk.fork();
        let witness = Witness::read(&parts.member).ok().flatten();
        let log_and_witness = self.log_on(disk).zip(witness);
        let witness_shows_loss = log_and_witness.is_some_and(|(log, witness)| {
            let term = log.hard_state.current_term;
            !witness.promised.is_kept_by(term, log.last)
        });
        if !witness_shows_loss {
            return self.doom(at);
        }
        self.coverage.event("older copy");
        self.expect_loss(at);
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
    pub(crate) fn put_image(&mut self, at: Address, image: &Image) {
        let seed = self.dice.roll();
        let parts = self.parts(at);
        parts.disk = image.disk.fork();
        parts.member = image.member.fork();
        parts.machine.crash();
        parts.machine.disk = image.machine.fork();
        for disk in [&parts.disk, &parts.member, &parts.machine.disk] {
            disk.crash(seed);
        }
        self.doom(at);
    }

    /// Cuts the power of a node, and starts it again a little later.
    fn lose_power(&mut self, at: Address) {
        self.cut_power(at);
        self.schedule_ms(50, 3_000, Chore::Start(at));
    }

    /// For this time no write of the node's log is completed.
    pub(crate) fn stall(&mut self, at: Address, time: Micros) {
        self.parts(at).stalled_until = self.world.now() + time;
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
