//! When a walk through all parts begins, and when it ends.

use std::collections::{BTreeMap, BTreeSet};
use std::{mem, time::Duration};

use super::{Around, Keeper, Shortage, Task, is_away};
use crate::limits::{COPIES, RECORDS};

impl Keeper {
    /// Decides whether this *store* (a node's folder of file copies) starts a *walk*: a scan of all parts of files, which makes
    /// missing copies. A walk starts or restarts when a store is newly *given up* (unreachable for so long that its copies are
    /// replaced), when such a store is back, when the list of stores has changed, or when the last walk was long ago.
    ///
    /// `begin_walk(n)` copies only parts that have at most `n` reachable copies. With [`COPIES`], the target number, it covers all
    /// parts.
    pub(super) fn begin_walk_if_due(&mut self, now: Duration) {
        let is_given_up = |id: &u64| self.repair_begins(self.missing[id]) <= now;
        let given_up: BTreeSet<u64> = self.missing.keys().copied().filter(is_given_up).collect();
        let stores = &self.around.stores;
        let stores_now = BTreeMap::from_iter(stores.iter().map(|it| (it.id, it.leaving)));
        let is_walking = self.page_from.is_some();
        // After a start, the first walk only compares this disk with the index, even if a store is given up: others wait for that.
        let is_first_look = self.known_stores.is_empty();
        let has_lost_a_store = !given_up.is_subset(&self.given_up) && !is_first_look;
        // A store that was given up and is back may have the only copy of a part.
        let have_stores_changed = stores_now != self.known_stores || given_up != self.given_up;
        if have_stores_changed {
            (self.short_since, self.stores_changed) = (now, now);
        }
        if has_lost_a_store {
            // Copies were lost. Repair the parts with a single copy first.
            self.begin_walk(1);
        } else if is_walking && have_stores_changed {
            // Parts that were scanned already may belong on other stores now, so restart the walk with its present limit.
            self.begin_walk(self.max_reachable_holders);
        } else if !is_walking
            && (have_stores_changed || now >= self.walk_ended + self.pause_between_walks())
        {
            self.begin_walk(COPIES);
        }
        (self.given_up, self.known_stores) = (given_up, stores_now);
    }

    /// How long the keeper waits after a walk, if the stores do not change.
    fn pause_between_walks(&self) -> Duration {
        let Around { stores, index, .. } = &self.around;
        // When all copies of a store are taken over, only that store has work left: it deletes them.
        let mut leaving = stores
            .iter()
            .filter(|it| it.leaving && self.can_reach(it.id));
        let is_draining = leaving.any(|it| it.id == self.store || !self.holds_nothing(it.id));
        // Pause only briefly between walks while a store is being drained (an operator waits for that), while this disk is full (a
        // walk frees the space of deleted files), or while the last walk has left jobs.
        let is_disk_full = !self.has_room(0) || self.room_wanted() > 0;
        let brief = self.pace.report.min(self.pace.walk);
        let holds_all = index.held.get(&self.store) == Some(&index.parts());
        let mut pause = if is_draining || is_disk_full || self.are_jobs_left {
            brief
        } else if self.last_shortage.to_replace > 0 {
            // A copy that fails again and again is tried less and less often.
            (self.stuck_for() / 4).clamp(brief, self.pace.walk)
        } else if !holds_all && self.is_any_copy_lost() {
            // Since the last walk, a store that did not know of the loss may have taken the place of this one, and not of the lost one.
            // The pause grows with time, because a lost holder stays in the index for ever if its part has no other good copy.
            let unchanged_for = self.walk_ended.saturating_sub(self.stores_changed);
            (unchanged_for / 4).clamp(self.pace.walk_if_holders_lack(index), self.pace.walk)
        } else {
            self.pace.walk
        };
        // This store has a copy to repair, or may have missed an upload. One walk fails when it finds a copy gone, and the next makes
        // it anew. If that fails too, the damage may be for good, and the pause doubles each time.
        if self.has_damage || (index.lacking_holders() > 0 && !holds_all) {
            let shortest = self.pace.walk_if_holders_lack(index);
            let factor = 2u32.saturating_pow(self.failed_walks.saturating_sub(1));
            // Many early walks can fail within minutes, so the time of the failures also limits the pause.
            let failing_for = self.walk_ended.saturating_sub(self.failing_since);
            pause = pause.min(shortest * factor).min(shortest + failing_for);
        }
        pause
    }

    /// Whether the log counts copies on a store that leaves, is off the list, or is given up. A given-up store counts only if most
    /// others miss it, too: with a firewall between two stores, each would replace the other in every walk.
    fn is_any_copy_lost(&self) -> bool {
        let Around { stores, index, .. } = &self.around;
        let witnesses = Vec::from_iter(stores.iter().filter(|it| self.can_reach(it.id)));
        let stays = |id: u64| stores.iter().any(|it| it.id == id && !it.leaving);
        let is_gone = |id: u64| self.given_up.contains(&id) && is_away(id, &witnesses);
        let mut holders = index.held.keys().filter(|id| !self.holds_nothing(**id));
        holders.any(|id| !stays(*id) || is_gone(*id))
    }

    pub(super) fn begin_walk(&mut self, max_reachable_holders: usize) {
        self.failed.clear();
        self.first_new_id = self.around.index.next;
        (self.checked_bytes, self.are_jobs_left, self.has_damage) = (0, false, false);
        (self.page_from, self.max_reachable_holders) = (Some(0), max_reachable_holders);
    }

    /// Advances the *walk*: the scan, page by page, that compares all part ids in the file index with this node's disk, and makes
    /// missing copies. `Task::LookAround` begins the work on the page at `page_from`.
    ///
    /// A walk copies only parts with at most `max_reachable_holders` reachable copies. After the loss of a node, and on a foreign disk,
    /// this limit rises by one with each walk, so that the parts in most danger come first. The walk with the limit [`COPIES`] covers all
    /// parts, and is the last.
    pub(super) fn advance_walk(&mut self, now: Duration) -> Task {
        self.failed.clear();
        if self.page_from.is_none() {
            // No walk is running. One question covers only `RECORDS` new parts, and clients may write more during one rest. So the
            // keeper skips the rest if this round has *settled* many: it has taken them out of `arrived`, or has offered their copies
            // to the log. Parts with open tickets are not settled, so they cannot keep the keeper busy.
            let settled =
                (self.arrived_before + self.report.takes.len()).saturating_sub(self.arrived.len());
            return match settled >= RECORDS / 2 {
                true => Task::LookAround,
                false => Task::Rest(self.pace.rest),
            };
        }
        // Only the last page ends at `u64::MAX`.
        if self.page_to < u64::MAX {
            self.page_from = Some(self.page_to + 1);
            return Task::LookAround;
        }
        self.has_seen_disk = true;
        let is_full_walk = self.max_reachable_holders >= COPIES;
        // The whole disk has been compared with the index, so other nodes may rely on its copies, and delete their spare ones. On a
        // foreign disk that takes a full walk, which identifies the copies.
        if !self.report.compared && (is_full_walk || !self.is_foreign_disk) {
            // Report it at once: `defish status` warns until then.
            (self.report.compared, self.next_report) = (true, now);
        }
        if is_full_walk {
            (self.page_from, self.walk_ended) = (None, now);
            let has_failed = mem::take(&mut self.has_failed);
            self.failed_walks = if has_failed { self.failed_walks + 1 } else { 0 };
            if self.failed_walks == 1 {
                self.failing_since = now;
            }
            let parts = |it: &Shortage| (it.first, it.to_replace, it.last_counted, it.room_wanted);
            if self.shortage.first.is_none() || parts(&self.shortage) != parts(&self.last_shortage)
            {
                self.short_since = now;
            }
            self.last_shortage = mem::take(&mut self.shortage);
        } else if self.given_up.is_empty() && !self.is_foreign_disk {
            // Urgent walks come first only if a node is lost, or if the full walk is slow because it reads all labels.
            self.begin_walk(COPIES);
        } else {
            self.begin_walk(self.max_reachable_holders + 1);
        }
        Task::LookAround
    }
}
