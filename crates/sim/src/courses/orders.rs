//! An entry that crashes every state machine, and the order of an operator to skip it (rule: skipped entry).

use raft_core::Payload;

use super::{Run, put};
use crate::check::CheckResult;
use crate::node::machine::POISON;
use crate::world::Micros;

/// How long the state machines crash again and again before the operator acts.
const STUCK_TIME: Micros = 2_000_000;

/// How often the order is repeated. The leader may change while its state machine is down.
const ATTEMPTS: usize = 20;

impl Run<'_> {
    /// A scripted test of the simulator: commits an entry that crashes every state machine (`POISON`), so that no
    /// node can apply the entries after it. Then an operator proposes a Skip entry that names it. All nodes must
    /// go on with the next entry and reach the same state, also after a restart (rule: skipped entry).
    pub(super) fn skip_a_poison(&mut self) -> CheckResult {
        let (leader, _) = self.require_leader()?;
        let entries = vec![
            put("PUT course before"),
            put(POISON),
            put("PUT course behind"),
        ];
        self.propose(leader, entries);
        self.run_for(STUCK_TIME)?;
        let is_poison = |payload: &Payload| matches!(payload, Payload::Command(command) if command.bytes == POISON);
        let Some(index) = self.last_committed(is_poison) else {
            return Ok(()); // The leader lost its role before the entry was committed.
        };
        self.coverage.event("poison entry");
        // Repeat the proposal until it is committed: the leader may change while the state machines keep crashing.
        for _ in 0..ATTEMPTS {
            let is_skip = |payload: &Payload| matches!(payload, Payload::Skip { .. });
            if self.last_committed(is_skip).is_some() {
                break;
            }
            if let Some(leader) = self.leader() {
                self.propose(leader, vec![Payload::Skip { index }]);
            }
            self.run_for(STUCK_TIME / 2)?;
        }
        self.converge_after("an entry was poison")?;
        // Remove the bug (`cured`), so that the entry no longer crashes a state machine, and restart all nodes. A node that
        // replays its log must still skip the entry, or the states would differ.
        for address in self.started() {
            self.env(address).machine.cured = true;
            self.cut_power(address);
            self.start(address);
        }
        self.converge_after("an entry was skipped")
    }
}
