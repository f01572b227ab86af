//! Compares one page of the index with the disk, and decides what to do with each part.

use std::{collections::BTreeMap, mem, time::Duration};

use super::{Job, Keeper, OnDisk, Task, offers::request_to_hold};
use crate::limits::{COPIES, RECORDS};
use crate::model::{Disposal, MayDelete, Question, Store, Take};

/// A walk leaves further old copies to the next one when it has checked so many bytes: ten minutes of work beside clients. Terabytes
/// that were written together are due together, and repairs and deletions must not wait until all of them are read.
const CHECKED_BYTES_OF_A_WALK: u64 = 24 << 30;

/// When a reader finds damage, the disk dates the last check of that copy back to 1970. So a copy that seems unread for this long may
/// be damaged, and its check does not wait for the next walk.
const UNREAD_IF_SUSPECT: Duration = Duration::from_secs(50 * 365 * 24 * 3600);

impl Keeper {
    /// Between two walks there is no page, and only the parts that have arrived are looked at.
    pub(super) fn ask_for_page(&mut self, now: Duration) -> Task {
        self.unrecorded.clear();
        self.jobs.clear();
        match self.page_from {
            // A hanging disk counts as full, so a walk would skip repairs, and delete the bytes that running downloads need.
            _ if self.around.do_writes_hang => Task::Rest(self.pace.rest),
            Some(from) => Task::Ask(Question::PartsFrom(from)),
            None => self.ask_what_may_be_deleted(now),
        }
    }

    /// One step of the repair scan of a *store* (a node's folder of *parts*, the pieces of files). Compares one page of the file index
    /// (`self.page`) with the parts in the same range of ids on the `disk`. A *holder* is a store that the index lists for a part.
    ///
    /// It notes the parts to report as lost, to copy, and to verify. Parts on the disk of which this store is no holder stay in
    /// `unrecorded`; the next step asks the index whether those may be deleted.
    pub(super) fn compare_with_page(&mut self, now: Duration, disk: &[OnDisk]) -> Task {
        // The disk listing has at most `RECORDS` ids. If it is full, end the page at its last id, or later parts would look lost.
        if let Some(last) = disk.last().filter(|_| disk.len() >= RECORDS) {
            self.page_to = last.id;
        }
        let mut page = mem::take(&mut self.page);
        page.retain(|id, _| *id <= self.page_to);
        let on_disk = BTreeMap::from_iter(disk.iter().map(|copy| (copy.id, copy)));
        // Begin with all parts on the disk. The loop takes out those that the index records for this store.
        self.unrecorded.extend(on_disk.keys());
        // Nothing is left to decide about a part that is gone.
        let ids = self.page_from.unwrap_or(0)..=self.page_to;
        let is_gone = |id: &u64| !on_disk.contains_key(id);
        self.undecided.extract_if(ids, is_gone).for_each(drop);
        // An urgent scan, which repairs only the parts with few copies, does not spend time on verification.
        let is_full_walk = self.max_reachable_holders >= COPIES;
        for (id, part) in page {
            let is_holder = part.is_on(self.store);
            if is_holder {
                self.unrecorded.remove(&id);
            }
            match on_disk.get(&id) {
                // The part should be on this disk, and is lost.
                None if is_holder => {
                    self.report.lacks.push(id);
                    self.has_failed = true;
                }
                None if id >= self.first_new_id => {}
                // Other stores hold the part. Copy it if this store should hold it too.
                None => self.plan_copy(id, part),
                // The first walk only notes the copies that may be foreign, so that urgent repairs need not wait for all their labels.
                Some(_) if is_holder && self.is_foreign_disk && !self.has_seen_disk => {
                    self.undecided
                        .extend((id < self.first_own_id).then_some(id));
                }
                // This comes before any check, which would overwrite the bytes of another cluster.
                Some(_) if is_holder && is_full_walk && self.undecided.contains(&id) => {
                    self.jobs.push((Job::Identify(id, part), None));
                    // The checks follow soon. A move that keeps failing must not cause a walk each minute.
                    self.are_jobs_left |= !self.report.compared;
                }
                // A person may have put a good copy of a damaged part back, or the disk may work again. A file that is too short may be
                // what is left when a copy of the whole folder was interrupted.
                Some(copy)
                    if is_holder && is_full_walk && (part.damaged || copy.bytes < part.size) =>
                {
                    self.jobs.push((Job::Check(id, part), None));
                }
                // The copy was not verified for too long: read it, and compare its checksums.
                Some(copy) if is_holder && is_full_walk && copy.unread >= self.pace.read => {
                    if self.checked_bytes < CHECKED_BYTES_OF_A_WALK
                        || copy.unread >= UNREAD_IF_SUSPECT
                    {
                        self.jobs.push((Job::Check(id, part), None));
                    } else {
                        self.are_jobs_left = true;
                    }
                }
                Some(_) => {}
            }
        }
        self.ask_what_may_be_deleted(now)
    }

    /// Asks what may be deleted. The disk was read before, so a part that gets its name meanwhile is not taken for garbage.
    fn ask_what_may_be_deleted(&mut self, now: Duration) -> Task {
        self.arrived_before = self.arrived.len();
        let room = RECORDS.saturating_sub(self.unrecorded.len());
        self.unrecorded.extend(self.arrived.iter().rev().take(room));
        if self.unrecorded.is_empty() {
            return self.begin_jobs(now);
        }
        let (store, parts) = (self.store, self.unrecorded.iter().copied().collect());
        Task::Ask(Question::MayDelete(MayDelete { store, parts }))
    }

    /// Decides whether to keep (`None`), delete or offer a *part* (a piece of a file) that is on this node's disk, but was not seen in
    /// the file index as held by this node. An offer is a [`Take`]: a request to be listed as a holder, sent if the job succeeds.
    ///
    /// `disposal` is the index's answer about the part. It forbids deletion if this node is a holder after all, or if the upload may
    /// still finish.
    pub(super) fn job_for_unrecorded(
        &mut self,
        id: u64,
        disposal: Disposal,
    ) -> Option<(Job, Option<Take>)> {
        // `arrived` has the parts that were written to this disk lately, and about which the index is asked in each round.
        let has_just_arrived = self.arrived.contains(&id);
        // Stop asking once the upload has failed or is recorded.
        if disposal.may_delete || disposal.part.is_some() {
            self.arrived.remove(&id);
        }
        let (delete, is_file_deleted) = ((Job::Delete(id), None), disposal.ended);
        let is_undecided = !self.has_seen_disk || self.undecided.contains(&id);
        let is_holder = matches!(&disposal.part, Some(it) if it.is_on(self.store));
        let is_own = has_just_arrived || (is_holder && id >= self.first_own_id);
        let may_be_foreign = self.is_foreign_disk && !is_own && is_undecided;
        if !disposal.may_delete {
            // The other cluster may have used the id of an open ticket, or of a part whose file was deleted lately.
            if may_be_foreign {
                self.undecided.insert(id);
                return None;
            }
            // The part of a deleted file is kept for running downloads, unless the disk is full or a lost copy needs the room.
            return (is_file_deleted && !self.has_room(self.room_wanted())).then_some(delete);
        }
        let part = disposal.part.filter(|_| !is_file_deleted);
        // Another cluster's ids may mean other parts, so move its parts to a folder for an operator. Only a test turns this off.
        if may_be_foreign && !test_removes_rule!(StrangersAside) {
            return Some((Job::Aside(id, part), None));
        }
        // No existing file has this part.
        let Some(part) = part else {
            return Some(delete);
        };
        // Other nodes hold the part. Offer this copy if one is lacking, or if the placement rule chooses this node.
        let offer = match self.lacks_copy(&part) {
            true => Some(request_to_hold(id, &part, self.lost_holder(&part))),
            false => self.request_if_placed_here(id, &part, 0),
        };
        // A store that comes back may have terabytes of copies that were replaced. An urgent walk has no time to verify them.
        let can_wait = self.max_reachable_holders < COPIES
            && !self.needs_holder(&part)
            && part.holders.iter().all(|it| self.can_reach(*it));
        match offer {
            // Verify the copy before it is offered.
            Some(_) if has_just_arrived => Some((Job::CheckArrived(id, part), offer)),
            Some(_) if can_wait => None,
            Some(_) => Some((Job::Check(id, part), offer)),
            // A spare copy. Delete it only if all holders are reachable, and have compared their disks with the index.
            None => self.are_reliable(&part.holders).then_some(delete),
        }
    }

    /// Whether all these stores can be reached, and are sure of what they have: one that came back with an old disk may lack it.
    fn are_reliable(&self, holders: &[u64]) -> bool {
        let is_sure = |store: &&Store| store.compared || test_removes_rule!(HoldersCompared);
        let there = self.around.stores.iter().filter(is_sure);
        let there = there.filter(|store| self.around.reachable.contains(&store.id));
        there.filter(|store| holders.contains(&store.id)).count() == holders.len()
    }
}
