//! A majority of the nodes starts with an empty folder because the disk with their data is mounted late
//! (rule: lost memory).

use raft_disk::SimDisk;

use super::Run;
use crate::check::{CheckResult, ensure};
use crate::world::Micros;

/// Longer than any leader waits before it counts a node as dead.
const LATE: Micros = 14_000_000;

impl Run<'_> {
    /// A scripted test of the simulator: a majority of the voters starts with an empty folder, as if the disk
    /// with its log were mounted late, and gets the real disk back after a long time. A node that has lost its
    /// log normally takes a new id. Here none may do that, because the cluster has no majority without the old
    /// ids (rule: lost memory).
    pub(super) fn mount_late(&mut self) -> CheckResult {
        let voters = self.running_voters();
        let majority = voters.len() / 2 + 1;
        let mut unmounted = Vec::new();
        for address in voters.into_iter().take(majority) {
            self.cut_power(address);
            // The argument of `SimDisk::new` is only a random seed.
            let (id, empty) = (self.id(address), SimDisk::new(address as u64));
            let disk = std::mem::replace(&mut self.env(address).disk, empty);
            self.at_risk.insert(id); // The simulation expects this node to miss its log.
            unmounted.push((address, id, disk));
        }
        self.coverage.event("folder mounted late");
        for (address, ..) in &unmounted {
            self.start(*address);
        }
        self.run_for(LATE)?;
        for (address, id, disk) in unmounted {
            let error =
                "an id was given up, and there is no majority without it (rule: lost memory)";
            ensure(self.id(address) == id, "memory", error)?;
            self.kill(address);
            self.env(address).disk = disk;
            self.at_risk.remove(&id);
            self.start(address);
        }
        self.converge_after("folders were mounted late")
    }
}
