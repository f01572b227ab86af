//! Which parts this store offers to hold, and in whose place.

use super::{Job, Keeper, has_stopped_reporting};
use crate::limits::{COPIES, FULL_FOR_REPAIR, has_room};
use crate::model::{Part, Store, Take};
use crate::placing::preferred_stores;

impl Keeper {
    /// Plans to copy a part, if this store should hold it, and it is the turn of parts with so many holders.
    pub(super) fn plan_copy(&mut self, id: u64, part: Part) {
        let mut from = part.holders.clone();
        from.retain(|holder| self.around.reachable.contains(holder));
        if from.is_empty() {
            return;
        }
        if self.needs_holder(&part) {
            self.shortage.first.get_or_insert(id);
            if self.has_holder_to_replace(&part) && self.shortage.last_counted < Some(id) {
                self.shortage.to_replace += 1;
                self.shortage.last_counted = Some(id);
            }
            if !self.has_room(part.size) {
                self.shortage.room_wanted = self.shortage.room_wanted.max(part.size);
                let could_take = |it: &&Store| !it.leaving && !part.is_on(it.id);
                let takers = Vec::from_iter(self.around.stores.iter().filter(could_take));
                let fits = |it: &&Store| self.can_reach(it.id) && self.fits(it, &part, part.size);
                self.shortage.fits_nowhere |=
                    takers.iter().any(|it| it.id == self.store) && !takers.iter().any(fits);
            }
        }
        if from.len() <= self.max_reachable_holders
            && self.has_room(part.size)
            && let Some(take) = self.request_if_placed_here(id, &part, part.size)
        {
            self.jobs.push((Job::Copy(id, part, from), Some(take)));
        }
    }

    /// Whether a store has room for a copy of a part: this one for `needed` bytes, and another one for all, by its last report.
    fn fits(&self, store: &Store, part: &Part, needed: u64) -> bool {
        let left = store.free.saturating_sub(part.size);
        match store.id == self.store {
            true => self.has_room(needed),
            false => has_room(store.bytes, left, FULL_FOR_REPAIR),
        }
    }

    /// Whether this store should hold a part, and whose place it takes. `needed` is the room that the part needs on this disk: 0 if
    /// a copy is here already.
    pub(super) fn request_if_placed_here(&self, id: u64, part: &Part, needed: u64) -> Option<Take> {
        let holds = |store: &Store| part.holders.contains(&store.id);
        let can_hold = |store: &&Store| {
            !self.given_up.contains(&store.id) && (holds(store) || self.fits(store, part, needed))
        };
        let due = preferred_stores(id, self.around.stores.iter().filter(can_hold)).into_iter();
        // A preferred store may answer, and yet fail to copy. Then the next one joins in. And while a repair is stuck, one store after
        // another does.
        let periods_stuck = self.stuck_for().as_millis() / self.pace.gone.as_millis().max(1);
        let extra_stores = match self.needs_holder(part) {
            true => (periods_stuck as usize).max(self.count_failing(part, due.clone())),
            false => 0,
        };
        let due = Vec::from_iter(due.map(|it| it.id).take(COPIES + extra_stores));
        let others = part.holders.iter().filter(|holder| !due.contains(holder));
        let instead_of = others.max_by_key(|holder| !self.around.reachable.contains(holder));
        let is_wanted = part.holders.len() < COPIES || instead_of.is_some();
        (due.contains(&self.store) && is_wanted)
            .then(|| request_to_hold(id, part, instead_of.copied()))
    }

    /// How many of the stores that should copy a part report failures, or do not report. For each of them, one more of the `preferred`
    /// stores should copy it, and that one may fail, too.
    fn count_failing<'a>(&self, part: &Part, preferred: impl Iterator<Item = &'a Store>) -> usize {
        let newest = self.newest_report();
        let mut failing = 0;
        for (rank, store) in preferred.enumerate() {
            let should_copy = rank < COPIES + failing && !part.is_on(store.id);
            let is_silent = self.can_reach(store.id) && has_stopped_reporting(store, newest);
            if should_copy && (store.failing || is_silent) {
                failing += 1;
            }
        }
        failing
    }

    /// A holder of this part that is given up, or is not in the list of stores any more.
    pub(super) fn lost_holder(&self, part: &Part) -> Option<u64> {
        let is_listed = |id: &u64| self.around.stores.iter().any(|it| it.id == *id);
        let is_lost = |id: &u64| self.given_up.contains(id) || !is_listed(id);
        part.holders.iter().copied().find(is_lost)
    }

    pub(super) fn lacks_copy(&self, part: &Part) -> bool {
        part.holders.len() < COPIES || self.lost_holder(part).is_some()
    }

    /// Whether a holder of this part is lost, or leaves.
    fn has_holder_to_replace(&self, part: &Part) -> bool {
        let leaves = |store: &Store| store.leaving && part.is_on(store.id);
        self.lost_holder(part).is_some() || self.around.stores.iter().any(leaves)
    }

    pub(super) fn needs_holder(&self, part: &Part) -> bool {
        part.holders.len() < COPIES || self.has_holder_to_replace(part)
    }
}

/// Asks that this store become a holder of a part: instead of another one, or in addition.
pub(super) fn request_to_hold(id: u64, part: &Part, instead_of: Option<u64>) -> Take {
    Take {
        part: id,
        holders: part.holders.clone(),
        instead_of: instead_of.unwrap_or(0),
    }
}
