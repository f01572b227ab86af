//! State machines restart while their snapshots are still being written (rule: replay beside a snapshot).

use super::{ROUND_TIME, Run, put};
use crate::check::CheckResult;

/// Every leader takes so many entries at once.
const ENTRIES_AT_ONCE: usize = 8;

impl Run<'_> {
    /// Lets each voter begin a snapshot, and crashes its state machine. The snapshot becomes complete just after the restart.
    pub(super) fn restart_during_snapshots(&mut self) -> CheckResult {
        self.converge_after("the first course")?;
        let (leader, _) = self.require_leader()?;
        let voters = self.running_voters();
        for voter in &voters {
            self.env(*voter).holds_snapshots = true;
        }
        for first in (0..self.env(leader).tuning.snapshot_entries).step_by(ENTRIES_AT_ONCE) {
            let entries = (first..).map(|number| put(format!("PUT course v{number}")));
            self.propose(leader, entries.take(ENTRIES_AT_ONCE).collect());
            self.run_for(ROUND_TIME)?;
        }
        for voter in voters {
            self.env(voter).holds_snapshots = false;
            self.with_server(voter, |server| server.crash_machine(ROUND_TIME));
            self.env(voter).machine.wipe();
        }
        self.run_for(4 * ROUND_TIME)?;
        self.converge_after("state machines restarted during their snapshots")
    }
}
