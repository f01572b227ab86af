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
    /// For the simulator's exhaustive search, which must recognise a state that it has seen before: changes this node so that
    /// all nodes which differ only in times, random numbers and numbers of writes become equal. Its clock shows `now` afterwards.
    ///
    /// A past time becomes either `now` or, if it was [`elect_timeout_max`] ago or more, 0. A future time
    /// becomes either one heartbeat's interval from now or, if it was later, a moment less than
    /// [`elect_timeout_max`], so that a disk that has not answered is not sick by then. Log time begins anew,
    /// and no attempts of a cold start are left.
    ///
    /// [`elect_timeout_max`]: crate::Options::elect_timeout_max
    pub fn canonicalise(&mut self, now: Time) -> Renamed {
        let (old_now, timeout) = (self.now, self.options.elect_timeout_max);
        let soon = self.options.heartbeat_interval;
        let late = timeout.saturating_sub(std::time::Duration::from_micros(1));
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
        // Each node has its own seed: two leaders must not give out the same transfer token.
        #[allow(clippy::cast_possible_truncation)]
        let seed = self.id.0 as u64;
        self.dice = Dice(seed);
        self.succession.forget_cold_start();
        self.restart_log_time();
        self.renumber_writes()
    }
}
