//! Sends old messages once more, at the moment when they could do the most harm.

use raft_core::RoleName;

use super::Run;
use crate::world::Address;

impl Run<'_> {
    /// Called after each step of a node in runs whose network duplicates and reorders messages. Delivers old
    /// messages again at the moment when they could do the most harm: the votes of earlier terms when the node
    /// campaigns in a new one, and an old "I no longer lead" when it has just asked a leader again whether that
    /// still leads (rule: lost leader).
    pub(super) fn repeat_old_messages(&mut self, address: Address) {
        let Some(raft) = self.raft(address) else {
            return;
        };
        let (id, term) = (raft.id(), raft.term());
        // Old votes come only once in each term.
        let is_candidate = raft.role() == RoleName::Candidate;
        let is_new_campaign = is_candidate && self.votes_repeated_in.insert(id, term) < Some(term);
        let mut old_messages = Vec::new();
        if is_new_campaign {
            old_messages.extend(self.checker.votes_before(id, term));
        }
        old_messages.extend(self.checker.late_answer(id));
        for input in old_messages {
            self.input(address, input);
        }
    }
}
