//! A majority of the nodes starts with an empty folder because the disk with their data is mounted late
//! (rule: lost memory).

use raft_disk::SimDisk;

use super::Run;
use crate::check::{Wrong, ensure};
use crate::world::Micros;

/// Longer than any leader waits before it counts a node as dead.
const LATE: Micros = 14_000_000;

impl Run<'_> {
    /// A scripted test of the simulator: a majority of the voters starts with an empty folder, as if the disk
    /// with its log were mounted late, and gets the real disk back after a long time. A node that has lost its
    /// log normally takes a new id. Here none may do that, because the cluster has no majority without the old
    /// ids (rule: lost memory).
    pub(super) fn mount_late(&mut self) -> Result<(), Wrong> {
        let voters = self.running_voters();
        let majority = voters.len() / 2 + 1;
        let mut unmounted = Vec::new();
        for at in voters.into_iter().take(majority) {
            self.cut_power(at);
            let (id, empty) = (self.id(at), SimDisk::new(at as u64));
            let disk = std::mem::replace(&mut self.parts(at).disk, empty);
            self.doomed.insert(id); // The simulation expects this node to miss its log.
            unmounted.push((at, id, disk));
        }
        self.coverage.event("folder mounted late");
        for (at, ..) in &unmounted {
            self.start(*at);
        }
        self.pass(LATE)?;
        for (at, id, disk) in unmounted {
            let what =
                "an id was given up, and there is no majority without it (rule: lost memory)";
            ensure(self.id(at) == id, "memory", what)?;
            self.kill(at);
            self.parts(at).disk = disk;
            self.doomed.remove(&id);
            self.start(at);
        }
        self.settle_again("folders were mounted late")
    }
}
