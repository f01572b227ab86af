//! The log of a node is damaged at a place where another node has a different entry (rule: damaged log).

use super::Run;
use crate::check::{CheckResult, ensure};
use crate::world::{Address, Micros};

/// How many entries each of the two leaders appends: enough for the damage to lie after the entries that
/// both have.
const ENTRIES: u64 = 4;

/// For this time the damaged node can only reach the node that has different entries.
const ONLY_OLD_LEADER_FOR: Micros = 2_500_000;

/// Longer than an operator would wait for a repair.
const REPAIRED_WITHIN: Micros = 60_000_000;

impl Run<'_> {
    /// A scripted test of the simulator: a leader is cut off and appends entries that are never committed, while a new leader
    /// commits different ones at the same indexes. Then a bit is flipped in the log of the `victim`: the old leader, or a
    /// follower of the new one. At its next start the victim must fetch the damaged entries from other nodes (rule: damaged
    /// log). The checkers notice if it takes the wrong ones.
    ///
    /// The victim may instead "give up", that is, drop its log and take a new node id, but only if a repair may be impossible.
    pub(super) fn damage_a_log(&mut self) -> CheckResult {
        let Some(old) = self.replaceable_leader() else {
            return Ok(());
        };
        let last_common = self.checker.ledger.len(); // The last committed index before the two logs diverge.
        self.replace_leader(old, ENTRIES)?;
        let Some(new) = self.leader() else {
            return Ok(());
        };
        self.propose_slowly(new, ENTRIES)?;
        let mut voters = self.running_voters().into_iter();
        let follower = voters.find(|voter| *voter != old && *voter != new);
        let prefers_follower = self.rng.per_mille(500);
        let victim = match follower {
            Some(follower) if prefers_follower => follower,
            _ => old,
        };
        // Usually the damage is near the end of the log, where the two logs differ. `anywhere`: at a random place of the newest
        // file.
        let anywhere = self.rng.per_mille(400);
        let is_damaged = self.damage_log(victim, anywhere);
        self.world.heal();
        if !is_damaged {
            return Ok(());
        }
        self.coverage.event("log damaged");
        let id = self.id(victim);
        let victim_is_follower = victim != old;
        if victim_is_follower {
            // At first the follower can ask only the old leader, which has the wrong entries.
            for other in self.all_but(victim).into_iter().filter(|it| *it != old) {
                self.world.cut_both_ways(other, victim);
                self.world.cut_both_ways(other, old);
            }
        }
        self.start(victim);
        // If the intact records after the damage name no entries, the node cannot know what is missing, and
        // may give up its log.
        let knows_what_is_missing = self.server(victim).repairing_since().is_some();
        if victim_is_follower {
            self.run_for(ONLY_OLD_LEADER_FOR)?;
            self.world.heal();
        }
        let is_running = |run: &Run<'_>| run.raft(victim).is_some();
        self.require_within(REPAIRED_WITHIN, "a damaged log is not repaired", is_running)?;
        let leader = self.leader_raft();
        // The leader can supply the damaged entries if it has committed beyond `last_common`, and has not compacted that far.
        let leader_has_all = leader.is_some_and(|raft| {
            raft.base().index < last_common && raft.commit_index() > last_common
        });
        // Damage `anywhere` may hit older entries, which the leader may have compacted.
        let may_give_up = !leader_has_all || !knows_what_is_missing || anywhere;
        let error = "a log was given up, and the leader has all that it lacks";
        ensure(self.id(victim) == id || may_give_up, "repair", error)
    }

    /// Cuts the power of a node, and flips one bit in its log, so that the next start finds damage. Only the
    /// "vouched" part of the newest log file is hit: the batches that a later batch proves to have been written
    /// completely. (Damage behind that would look like a write that a crash has cut off.) With `anywhere` any
    /// byte of that part is hit, and otherwise one in the records of its last batch.
    ///
    /// Returns false, and does nothing, if that part is too short, or if the cluster cannot afford to lose this
    /// node now.
    fn damage_log(&mut self, address: Address, anywhere: bool) -> bool {
        let Some((file, range)) = self.server(address).vouched() else {
            return false;
        };
        if range.end < range.start + BYTES_FROM_END || !self.may_lose_data(address) {
            return false;
        }
        self.cut_power(address);
        let offset = match anywhere {
            true => range.start + self.rng.below(range.end - range.start),
            false => range.end - BYTES_FROM_END,
        };
        self.flip_at(address, &file, offset);
        true
    }
}

/// The distance from the end of a batch to a byte within its records.
const BYTES_FROM_END: u64 = 16;
