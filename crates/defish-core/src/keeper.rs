//! What one store does by itself: it repairs, takes its share when it is new, gives it up when it leaves, reads everything now and
//! then, and deletes what nobody needs.
//!
//! All that is one loop. The [`Keeper`] goes through the index and through its disk side by side, page by page, and compares:
//!
//! | the log says | on the disk | what it does |
//! |---|---|---|
//! | this store holds the part | yes | reads it, if that was long ago, and repairs it if it is damaged |
//! | | no | reports that it lacks it |
//! | others hold it, and this store should | yes or no | checks or copies it, then takes the place of one that should not hold it, or is gone |
//! | others hold it | yes | deletes it, if all of them are there and have compared their disks |
//! | the ticket is open | yes | leaves it |
//! | nothing | yes | deletes it |
//!
//! A *foreign* disk was used by another cluster before. There the keeper first moves aside what is not this cluster's.
//!
//! The keeper uses no files and no clock. Its host does one [`Task`] after the other, and tells what came of it:
//!
//! ```text
//! let mut done = Done::Nothing;
//! loop {
//!     done = host.perform(keeper.next(host.time(), done));
//! }
//! ```

mod jobs;
mod offers;
mod pace;
mod pages;
mod reports;
mod tasks;
#[cfg(test)]
mod tests;
mod walks;

use std::collections::{BTreeMap, BTreeSet};
use std::{iter::zip, mem, time::Duration};

pub use self::jobs::in_groups;
pub use self::pace::{Pace, pause_beside_clients};
pub use self::reports::{REPORT_AGE_MAX_MS, has_stopped_reporting, is_away, rank_in_report};
pub use self::tasks::{Around, Done, Job, OnDisk, Task};
use crate::limits::{ARRIVED_PARTS, FULL_FOR_REPAIR, RECORDS, has_room};
use crate::model::{Part, Reply, Report, Started, Take};

/// The keeper adds this to the host's clock, which may begin at zero: a store may have been missing since before this start.
const CLOCK_OFFSET: Duration = Duration::from_hours(365 * 24);

/// The parts that need another holder and could be copied to this store, as a walk has seen them.
#[derive(Debug, Default)]
struct Shortage {
    /// The lowest id.
    first: Option<u64>,
    /// How many have a holder that is lost or leaves. Others may only wait for their third copy to be recorded.
    to_replace: u64,
    /// The highest id among those. A walk may scan a page several times, and each part counts once.
    last_counted: Option<u64>,
    /// The size of the largest that did not fit on this disk. The keeper deletes the bytes of deleted files early, to make that room.
    room_wanted: u64,
    /// One of them fits neither on this store, nor on any other that could take it.
    fits_nowhere: bool,
}

/// The decisions of one store, from one start to the next.
#[derive(Debug, Default)]
pub struct Keeper {
    /// The id of this store.
    store: u64,
    pace: Pace,
    around: Around,
    /// The stores that cannot be reached, and since when.
    missing: BTreeMap<u64, Duration>,
    /// Those of them that were missing for so long that their copies are made anew.
    given_up: BTreeSet<u64>,
    /// The stores of the log, and whether they leave.
    known_stores: BTreeMap<u64, bool>,
    /// When `given_up` or `known_stores` last changed.
    stores_changed: Duration,
    /// The disk comes from another cluster, or from before the state was restored. What it had when this store started is moved aside
    /// where the log does not want it, and not deleted. False when all of that is decided.
    is_foreign_disk: bool,
    /// Parts that a walk has found, and that may be from the other cluster.
    undecided: BTreeSet<u64>,
    /// A walk has ended, so all parts that the disk had at the start were seen.
    has_seen_disk: bool,
    /// Lower ids were given before the index was restored. A recorded copy with this id or a higher one is this cluster's.
    first_own_id: u64,
    /// Parts that have arrived, and of which the log may not say yet that they are here.
    arrived: BTreeSet<u64>,
    /// The length of `arrived` when the keeper last asked the log about these parts.
    arrived_before: usize,
    /// What the last full walk has seen, and what was seen since.
    last_shortage: Shortage,
    shortage: Shortage,
    /// Since when the walks have all seen the same shortage, with the same stores.
    short_since: Duration,

    /// A *walk* goes through all ids, page by page. The first id of its present page; `None` between two walks.
    page_from: Option<u64>,
    /// The last id of that page.
    page_to: u64,
    /// The first id that was free when this walk began. Newer parts are copied by the next walk: clients may write faster than this store
    /// copies, and then this walk would never end.
    first_new_id: u64,
    walk_ended: Duration,
    /// The bytes of old copies that this walk has checked. Failed checks do not count, or they could keep the later ones waiting for ever.
    checked_bytes: u64,
    /// Since the last full walk, copying or checking a part has failed, or a copy was not on the disk.
    has_failed: bool,
    /// For how many full walks in a row that was so.
    failed_walks: u32,
    /// When the first of these walks ended.
    failing_since: Duration,
    /// A reader has found damage since the last walk began.
    has_damage: bool,
    /// This walk has left some checks or moves to the next one.
    are_jobs_left: bool,
    /// This walk copies only parts that at most so many reachable stores hold. With `COPIES` it is a full walk, which does everything.
    max_reachable_holders: usize,
    /// What the log says about the parts of the page.
    page: BTreeMap<u64, Part>,
    /// Parts on the disk of which the page does not say that this store holds them.
    unrecorded: BTreeSet<u64>,
    /// What is to be done on this page, each with what the log is to hear when it is done.
    jobs: Vec<(Job, Option<Take>)>,
    /// Parts of this page whose job has failed. They wait for the next walk: otherwise a large one would come first again and again.
    failed: BTreeSet<u64>,

    /// The next report. It is sent until it is answered.
    report: Report,
    next_report: Duration,
    /// A report was sent, and no answer has come since. Meanwhile the keeper asks the log nothing else.
    is_report_in_doubt: bool,
}

impl Keeper {
    /// A store has started. `cluster` is in the mark of its folder; it is empty if the store is new.
    pub fn new(store: u64, started: &Started, cluster: &[u8], pace: Pace) -> Self {
        let mut report = Report::default();
        (report.by.store, report.by.start) = (store, started.start);
        Self {
            store,
            pace,
            is_foreign_disk: !cluster.is_empty() && *cluster != *started.index.cluster,
            first_own_id: started.index.first,
            page_from: Some(0),
            report,
            ..Self::default()
        }
    }

    /// One step of the *keeper*, which repairs and cleans up one *store* (the folder on one node with copies of *parts*, the pieces of
    /// files). The keeper does no I/O: the caller performs the returned task, and passes the result as `done` to the next call. `now`
    /// is a monotonic clock.
    ///
    /// The keeper scans all part ids page by page (a *walk*), and compares the disk with the file index in the Raft log. The arms
    /// below are the steps for one page, in order.
    pub fn next(&mut self, now: Duration, done: Done) -> Task {
        let now = CLOCK_OFFSET + now;
        // The kind of the result tells which step has just ended.
        match done {
            // Step 1: ask which stores are reachable, how full the disk is, and which parts have newly arrived on it.
            Done::Nothing => Task::LookAround,
            // Step 2: if a report is due, tell the index which copies this store has gained (`takes`) and lost (`lacks`).
            Done::Around(around) => {
                self.has_damage |= around.has_new_damage;
                // If a store is back, or a damaged part is good again, failed repairs may succeed now: so end their long pause.
                let is_store_back = self.missing.keys().any(|it| around.reachable.contains(it));
                if is_store_back || around.index.damaged < self.around.index.damaged {
                    self.failed_walks = 0;
                }
                self.around = around;
                // A disk whose writes hang counts as full: then uploads avoid it, and `defish status` warns.
                if self.around.do_writes_hang {
                    self.around.disk.1 = 0;
                }
                self.arrived.extend(mem::take(&mut self.around.arrived));
                for id in &self.arrived {
                    self.undecided.remove(id);
                }
                // During a long repair, clients may write faster than the keeper asks about their parts.
                while self.arrived.len() > ARRIVED_PARTS {
                    self.arrived.pop_first();
                }
                // If another cluster used this disk before, and all its parts are moved away, the disk gets this cluster's id.
                if self.is_foreign_disk && self.report.compared && self.undecided.is_empty() {
                    self.is_foreign_disk = false;
                    return Task::EnterCluster;
                }
                self.note_missing_stores(now);
                self.begin_walk_if_due(now);
                self.report_if_due(now)
            }
            // Step 3: the report is committed. Ask the index for the next page of parts.
            Done::Answer(Reply::Done(())) => {
                (self.is_report_in_doubt, self.next_report) = (false, now + self.pace.report);
                self.report.takes.clear();
                self.report.lacks.clear();
                self.ask_for_page(now)
            }
            // The report was refused: this store has registered again from another process, or was removed. It must register anew.
            Done::Answer(Reply::Refused(_)) if self.is_report_in_doubt => Task::StartAgain,
            // Step 4: list the same range of ids on the disk.
            Done::Answer(Reply::Parts(page)) => {
                self.page = page.parts.into_iter().map(|it| (it.id, it.part)).collect();
                self.page_to = page.to;
                Task::List(self.page_from.unwrap_or(0), self.page_to, RECORDS)
            }
            // Step 5: compare the two lists. Ask the index about the parts on the disk that it does not record for this store.
            Done::Disk(disk) => self.compare_with_page(now, &disk),
            // Step 6: the index has said for each such part whether it may be deleted. Run the jobs: copy, verify, delete.
            Done::Answer(Reply::Disposals(disposals)) => {
                for (id, disposal) in zip(mem::take(&mut self.unrecorded), disposals.disposals) {
                    let job = self.job_for_unrecorded(id, disposal);
                    self.jobs.extend(job);
                }
                self.begin_jobs(now)
            }
            Done::Worked(results) => self.finish_jobs(now, &results),
            // A failure or an unexpected answer: pause, and then begin at step 1 again.
            Done::Answer(_) | Done::Failed => Task::Rest(self.pace.rest),
        }
    }

    fn can_reach(&self, store: u64) -> bool {
        self.around.reachable.contains(&store) || store == self.store
    }

    /// Whether this disk has room for copies of others, and so many bytes.
    fn has_room(&self, more: u64) -> bool {
        let (bytes, free) = self.around.disk;
        has_room(bytes, free.saturating_sub(more), FULL_FOR_REPAIR)
    }

    fn room_wanted(&self) -> u64 {
        self.shortage
            .room_wanted
            .max(self.last_shortage.room_wanted)
    }

    /// For how long the repair has made no progress.
    fn stuck_for(&self) -> Duration {
        self.walk_ended.saturating_sub(self.short_since)
    }

    fn holds_nothing(&self, store: u64) -> bool {
        self.around.index.held.get(&store).is_none_or(|it| *it == 0)
    }
}
