//! Makes nodes that behave alike equal.

use crate::dice::Dice;
use crate::ids::Time;
use crate::raft::Raft;

/// How [`Raft::canonicalise`] has changed the numbers of writes. Writes that the disk has not finished must
/// be renumbered in the same way.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Renamed {
    /// Every [`crate::Write::sequence`] is now lower by this.
    pub sequences: u64,
    /// The [`crate::Write::generation`] that became 1. Earlier generations become 0: reports about their
    /// writes do not count any more (rule: late reports of the disk).
    pub generation: u64,
}

impl Raft {
    /// For the simulator's model checker, which must recognise states that it has visited: normalises this node, so that nodes
    /// which differ only in times, random numbers and sequence numbers of disk writes become equal. Its clock shows `now`
    /// afterwards. Returns how the writes were renumbered.
    ///
    /// Each stored time is rounded to one of four classes: soon, late, recent, or at least [`elect_timeout_max`] ago (0).
    ///
    /// [`elect_timeout_max`]: crate::Options::elect_timeout_max
    pub fn canonicalise(&mut self, now: Time) -> Renamed {
        let (old_now, timeout) = (self.now, self.options.elect_timeout_max);
        let soon = self.options.heartbeat_interval;
        // Just below the timeout, so that a pending disk write has not timed out by then.
        let late = timeout.saturating_sub(std::time::Duration::from_micros(1));
        // Four cases: due by the next heartbeat; due later; past, but within the election timeout; longer ago.
        self.for_each_time(&mut |time| {
            *time = match *time {
                Time::NEVER => Time::NEVER,
                future if future > old_now && future - old_now <= soon => now + soon,
                future if future > old_now => now + late,
                past if old_now - past < timeout => now,
                _ => Time(0),
            }
        });
        self.now = now;
        // Reset the random generator. The seed differs by node, so that two leaders do not draw the same token for a leadership
        // transfer.
        #[allow(clippy::cast_possible_truncation)]
        let seed = self.id.0 as u64;
        self.dice = Dice(seed);
        // Drop the quick election attempts that a node has after its start.
        self.succession.forget_cold_start();
        // A leader's clock for stamping entries goes back to the time of its last entry.
        self.restart_log_time();
        self.renumber_writes()
    }
}
