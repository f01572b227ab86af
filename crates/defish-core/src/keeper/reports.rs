//! What a store tells the log about itself, and about the stores that it cannot reach.

use std::time::Duration;

use super::{Keeper, Task};
use crate::limits::{FULL_FOR_REPAIR, FULL_FOR_UPLOADS, has_room};
use crate::model::Store;

/// A store reports that its repairs fail when that has happened in so many full walks in a row. One failure is normal: the walk that
/// finds a copy gone counts as failed, and the next one makes the copy anew.
const FAILED_WALKS_TO_REPORT: u32 = 3;

/// A store reports once in a minute. A report that is so much older than another one says nothing about the present: its store may
/// hang, or the date of the log may have jumped.
pub const REPORT_AGE_MAX_MS: u64 = 5 * 60 * 1000;

/// Whether the last report of a store is much older than the `newest` one. The first entries of a new cluster have no date.
pub fn has_stopped_reporting(store: &Store, newest: u64) -> bool {
    store.heard > 0 && newest.saturating_sub(store.heard) > REPORT_AGE_MAX_MS
}

/// A report has the time of the repair for only one of the missing stores: the one with the lowest rank. Stores with copies come first,
/// then empty ones, and last those that leave, because nobody waits for them.
pub fn rank_in_report(is_leaving: bool, is_empty: bool) -> impl Ord {
    (is_leaving, is_empty)
}

/// Whether most of the other witnesses miss a store. So two that cannot reach each other, and can be reached by the rest, are not away.
pub fn is_away(store: u64, witnesses: &[&Store]) -> bool {
    let others = || witnesses.iter().filter(|it| it.id != store);
    2 * others().filter(|it| it.missing.contains(&store)).count() > others().count()
}

impl Keeper {
    /// Returns the task to append the status report of this *store* (a node's folder of file copies) to the Raft log, or, if no report
    /// is due, to go on with the scan of the parts. A report is due periodically, and when there is news: copies that this store has
    /// gained (`takes`) or lost (`lacks`), a change in the stores that it cannot reach (`missing`), repairs that begin or cease to
    /// fail, or a disk that has become too full for copies or uploads, or has room again. Gateways and other keepers choose stores by the
    /// last report.
    ///
    /// A report is also due if the last one got no answer (`is_report_in_doubt`). That old report could still be committed later, and
    /// claim a copy that this store has deleted meanwhile. A committed report with a higher sequence number (`turn`) makes the log
    /// refuse the old one, so the scan waits for that.
    pub(super) fn report_if_due(&mut self, now: Duration) -> Task {
        let missing: Vec<u64> = self.missing.keys().copied().collect();
        // For `defish status`, and for stores that start later: the time until the copies of the first unreachable store are replaced.
        let repairs = self.around.stores.iter().filter_map(|it| {
            let begins = self.repair_begins(*self.missing.get(&it.id)?);
            let rank = rank_in_report(it.leaving, self.holds_nothing(it.id));
            Some((rank, begins))
        });
        let first_repair = repairs.min().map_or(now, |(_, begins)| begins);
        let repair_in = first_repair.saturating_sub(now);
        let disk = self.disk_to_report();
        let failing = self.failed_walks >= FAILED_WALKS_TO_REPORT;
        // The record counts, and not the last report: in its first seconds, a new cluster has a version that does not record this.
        let own = self.around.stores.iter().find(|it| it.id == self.store);
        // `defish leave` must also keep a disk with undecided parts, because they may still go to `aside`. After a restore
        // (`first_own_id` is not 0), even good copies are undecided at first. So there they count only when the disk is compared.
        let is_comparing = self.is_foreign_disk && !self.report.compared;
        let has_undecided = !self.undecided.is_empty() && (!is_comparing || self.first_own_id == 0);
        // A restart forgets the undecided parts, so the keeper repeats what the log has recorded until the disk is compared.
        let was_recorded = is_comparing && own.is_some_and(|it| it.has_aside);
        let has_aside = self.around.has_aside || has_undecided || was_recorded;
        // A store that is off the list takes no uploads. It reports at once, because the refusal of that report makes it start again.
        let is_off_list = own.is_none();
        let is_aside_unknown = own.is_some_and(|it| it.has_aside != has_aside);
        let report = &mut self.report;
        let room =
            |(bytes, free)| [FULL_FOR_REPAIR, FULL_FOR_UPLOADS].map(|it| has_room(bytes, free, it));
        let has_news = !report.takes.is_empty()
            || !report.lacks.is_empty()
            || (&report.missing, report.failing) != (&missing, failing)
            || is_aside_unknown
            || is_off_list
            || room((report.bytes, report.free)) != room(disk);
        let must_repeat = self.is_report_in_doubt && !test_removes_rule!(ReportsInOrder);
        if !must_repeat && !has_news && now < self.next_report {
            return self.ask_for_page(now);
        }
        (report.missing, report.failing) = (missing, failing);
        report.repair_in = repair_in.as_millis().try_into().unwrap_or(u64::MAX);
        (report.bytes, report.free) = disk;
        report.has_aside = has_aside;
        report.turn += 1;
        self.is_report_in_doubt = true;
        Task::Send(report.clone())
    }

    /// The size of this disk, and how much of it counts as free.
    ///
    /// A repair that runs out of room stops just below [`FULL_FOR_REPAIR`], where the next part does not fit. If that part fits on no
    /// other store either, this disk counts as filled up to the limit, so that `defish status` warns. Uploads still go to it.
    pub(super) fn disk_to_report(&self) -> (u64, u64) {
        let (bytes, free) = self.around.disk;
        let fits_nowhere = self.shortage.fits_nowhere || self.last_shortage.fits_nowhere;
        match fits_nowhere && !self.has_room(self.room_wanted()) {
            true => (bytes, free.min(bytes / 100 * (100 - FULL_FOR_REPAIR))),
            false => (bytes, free),
        }
    }

    pub(super) fn note_missing_stores(&mut self, now: Duration) {
        let since = |store: &Store| match self.missing.get(&store.id) {
            Some(since) => *since,
            None => now.saturating_sub(self.missed_by_others_for(store)),
        };
        let stores = self.around.stores.iter();
        let missing = stores.filter(|it| !self.can_reach(it.id));
        self.missing = missing.map(|it| (it.id, since(it))).collect();
    }

    /// For how long the stores that answer have missed `gone`, by their reports. So a store that joins or restarts does not begin the
    /// wait anew. A start erases the last report of a store, so no time counts in which all nodes were off.
    fn missed_by_others_for(&self, gone: &Store) -> Duration {
        let present = self.newest_report();
        let silence = Duration::from_millis(present.saturating_sub(gone.heard));
        let time = |witness: &Store| {
            let wait_left = Duration::from_millis(witness.repair.saturating_sub(present));
            let waited = self.wait_for(&witness.missing).saturating_sub(wait_left);
            // A report has only one time for all missing stores. If that is over, use the time since the last report of `gone`.
            match wait_left.is_zero() {
                true => silence,
                false => silence.min(waited),
            }
        };
        let is_witness = |it: &&Store| {
            let is_recent = it.heard.abs_diff(present) <= REPORT_AGE_MAX_MS;
            self.can_reach(it.id) && is_recent && it.missing.contains(&gone.id)
        };
        let witnesses = self.around.stores.iter().filter(is_witness);
        witnesses.map(time).max().unwrap_or_default()
    }

    /// The date of the newest report or start of a store that answers.
    pub(super) fn newest_report(&self) -> u64 {
        let answering = self.around.stores.iter().filter(|it| self.can_reach(it.id));
        answering.map(|it| it.heard).max().unwrap_or(0)
    }

    /// When the copies of a store that has been missing since this time are made anew.
    pub(super) fn repair_begins(&self, since: Duration) -> Duration {
        let is_near = |id: &&u64| self.missing[id].abs_diff(since) < self.pace.gone;
        since + self.wait_for(self.missing.keys().filter(is_near))
    }

    /// How long the repair waits for stores that have vanished together: longer if they are several. Empty stores do not count: they
    /// may have left, or have been replaced long ago.
    fn wait_for<'a>(&self, stores: impl IntoIterator<Item = &'a u64>) -> Duration {
        let holders = stores.into_iter().filter(|id| !self.holds_nothing(**id));
        match holders.count() {
            0 | 1 => self.pace.gone,
            _ => self.pace.gone_together,
        }
    }
}
