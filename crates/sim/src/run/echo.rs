//! Sends old messages once more, at the moment when they could do the most harm.

use raft_core::RoleName;

use super::Run;
use crate::world::Address;

impl Run<'_> {
    /// Called after each step of a node, in runs whose network duplicates and reorders messages. Delivers old messages again at
    /// the moment when they could do the most harm. A node that campaigns in a new term gets the votes of its earlier terms. A
    /// follower that has just asked its leader "do you still lead?" gets an old "no" (rule: lost leader). The node must ignore
    /// both.
    pub(super) fn repeat_old_messages(&mut self, address: Address) {
        let Some(raft) = self.raft(address) else {
            return;
        };
        let (id, term) = (raft.id(), raft.term());
        // Repeat the votes only once in each term: `insert` returns the last term in which that was done.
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
