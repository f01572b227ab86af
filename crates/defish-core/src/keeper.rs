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

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::time::Duration;

use crate::limits::{COPIES, FULL_FOR_REPAIR, FULL_FOR_UPLOADS, RECORDS, has_room};
use crate::model::{
    Disposal, Index, MayDelete, Part, Question, Reply, Report, Started, Store, Take,
};
use crate::placing::preferred_stores;

/// One task ends when so many bytes were copied or checked, so that reports and deletions need not wait for long.
const BYTES_AT_ONCE: u64 = 256 << 20;

/// A walk leaves further old copies to the next one when it has checked so many bytes: ten minutes of work beside clients. Terabytes
/// that were written together are due together, and repairs and deletions must not wait until all of them are read.
const CHECKED_BYTES_OF_A_WALK: u64 = 24 << 30;

/// When a reader finds damage, the disk dates the last check of that copy back to 1970. So a copy that seems unread for this long may
/// be damaged, and its check does not wait for the next walk.
const UNREAD_IF_SUSPECT: Duration = Duration::from_secs(50 * 365 * 24 * 3600);

/// A store reports that its repairs fail when that has happened in so many full walks in a row. One failure is normal: the walk that
/// finds a copy gone counts as failed, and the next one makes the copy anew.
const FAILED_WALKS_TO_REPORT: u32 = 3;

/// While any node serves clients, a store copies and checks at most so many bytes in a second.
const BYTES_BESIDE_CLIENTS: f64 = (40 << 20) as f64;

/// A smaller part counts as one of this size, since each part costs a request and a sync.
const LEAST_COUNTED_BYTES: u64 = 256 << 10;

/// How long a store pauses for so many bytes of one part that it copies or checks while clients are served.
pub fn pause_beside_clients(bytes: u64) -> Duration {
    Duration::from_secs_f64(bytes.max(LEAST_COUNTED_BYTES) as f64 / BYTES_BESIDE_CLIENTS)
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

/// When things begin. The default is for real disks; tests are in a hurry.
#[derive(Debug, Clone)]
pub struct Pace {
    /// A store that was gone for so long is replaced.
    pub gone: Duration,
    /// The same if several have vanished together: probably a switch, and no disks.
    pub gone_together: Duration,
    /// Between two walks through the whole index, if nothing happens.
    pub walk: Duration,
    /// Everything is read once in this time.
    pub read: Duration,
    /// Between two reports without news.
    pub report: Duration,
    /// Between two looks at what has arrived.
    pub rest: Duration,
}

impl Pace {
    /// If a store is replaced when it was gone for so long: at least a second, so that the keeper rests, and at most a century.
    pub fn replacing_after(gone: Duration) -> Self {
        let gone = gone.clamp(Duration::from_secs(1), Duration::from_hours(100 * 365 * 24));
        Self {
            gone,
            gone_together: gone * 6,
            // Walks also delete garbage and check copies. That must go on for those who never want a store replaced.
            walk: (gone * 6).min(Duration::from_hours(1)),
            read: Duration::from_secs(30 * 24 * 3600),
            report: Duration::from_secs(60),
            rest: Duration::from_secs(2),
        }
    }

    /// Between two walks while a part has too few holders: one second for each page of the index. While clients write, there is nearly
    /// always such a part, because the third copy is recorded late. The stores must not spend their time on walks then.
    pub fn walk_if_holders_lack(&self, index: &Index) -> Duration {
        let pages = index.parts() / RECORDS as u64;
        Duration::from_secs(pages).max(self.report).min(self.walk)
    }
}

impl Default for Pace {
    fn default() -> Self {
        Self::replacing_after(Duration::from_secs(600))
    }
}

/// What the host is to do.
#[derive(Debug, Clone, PartialEq)]
pub enum Task {
    /// Tell how things are: [`Done::Around`].
    LookAround,
    /// Ask the log: a linearizable query, whose answer is [`Done::Answer`].
    Ask(Question),
    /// List the parts on the disk from the first to the second id, both included, in order, and no more than the third number:
    /// [`Done::Disk`]. Only names that are synced count. What is not in the list is reported as lost.
    List(u64, u64, usize),
    /// Do these jobs in order: at least the first, and as many as there is time for. [`Done::Worked`].
    Work(Vec<Job>),
    /// Put this into the log: [`Done::Answer`]. If nobody knows whether it got there: [`Done::Failed`].
    Send(Report),
    /// Write the cluster's id into the mark of the store: all that is from another cluster lies aside now. [`Done::Nothing`].
    EnterCluster,
    /// Wait for so long: [`Done::Nothing`].
    Rest(Duration),
    /// The store has started again elsewhere, or was taken off the list. Send another `StoreStarted`, and make a new keeper.
    StartAgain,
}

/// What came of a task.
#[derive(Debug, Clone, PartialEq)]
pub enum Done {
    /// Nothing to tell. The loop also begins with this.
    Nothing,
    /// How things are.
    Around(Around),
    /// The answer of the log.
    Answer(Reply),
    /// Parts on the disk.
    Disk(Vec<OnDisk>),
    /// For each job that was begun, whether it was done.
    Worked(Vec<bool>),
    /// It failed, or nobody knows.
    Failed,
}

/// How things are.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Around {
    /// The counts of parts and their holders.
    pub index: Index,
    /// All stores of the log, this one included.
    pub stores: Vec<Store>,
    /// Those that can be reached, by their ids.
    pub reachable: BTreeSet<u64>,
    /// The size of this store's disk, and what is free.
    pub disk: (u64, u64),
    /// Parts that have arrived since the last time.
    pub arrived: Vec<u64>,
    /// Since the last time, a reader has found a copy on this disk damaged or gone.
    pub has_new_damage: bool,
}

/// A part on the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OnDisk {
    /// Its id.
    pub id: u64,
    /// How long ago it was written, or last read whole and found good. For a copy that may be damaged: the time since 1970.
    pub unread: Duration,
}

/// Something to do with one part.
#[derive(Debug, Clone, PartialEq)]
pub enum Job {
    /// Copy it from one of these stores: from the next one if that fails, or if a checksum differs. It is done when file and folder
    /// are synced.
    Copy(u64, Part, Vec<u64>),
    /// Read it whole and compare the checksums. Overwrite each damaged block with a good one from any other store. It is done if all
    /// are right afterwards. A damaged copy is never deleted for that: it may have the last good copy of another block.
    Check(u64, Part),
    /// As [`Job::Check`], for the third copy of what a client has just written. This must be as fast as the clients are.
    CheckArrived(u64, Part),
    /// Delete it.
    Delete(u64),
    /// Move it out of the way, to where people can find it. But if the log has a part with this id, and the copy has its size and
    /// checksums, the copy stays. In both cases the job is done.
    Aside(u64, Option<Part>),
    /// The log names this store as a holder, but another cluster may have used the same id. If the label of the copy shows another size
    /// or other checksums, move the copy aside, and fail. A copy whose label cannot be read stays, and the job is done.
    Identify(u64, Part),
}

impl Job {
    /// The id of its part.
    fn id(&self) -> u64 {
        match *self {
            Job::Copy(id, ..) | Job::Check(id, _) | Job::CheckArrived(id, _) => id,
            Job::Delete(id) | Job::Aside(id, _) | Job::Identify(id, _) => id,
        }
    }
}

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
    /// A reader has found damage since the last walk began.
    has_damage: bool,
    /// This walk has left some checks or moves to the next one.
    are_jobs_left: bool,
    /// This walk copies only parts that at most so many reachable stores hold. With [`COPIES`] it is a full walk, which does everything.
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
                self.arrived.extend(mem::take(&mut self.around.arrived));
                for id in &self.arrived {
                    self.undecided.remove(id);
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
                for (id, disposal) in mem::take(&mut self.unrecorded)
                    .into_iter()
                    .zip(disposals.disposals)
                {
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

    /// A holder of this part that is given up, or is not in the list of stores any more.
    fn lost_holder(&self, part: &Part) -> Option<u64> {
        let is_listed = |id: &u64| self.around.stores.iter().any(|it| it.id == *id);
        let is_lost = |id: &u64| self.given_up.contains(id) || !is_listed(id);
        part.holders.iter().copied().find(is_lost)
    }

    fn lacks_copy(&self, part: &Part) -> bool {
        part.holders.len() < COPIES || self.lost_holder(part).is_some()
    }

    /// Whether a holder of this part is lost, or leaves.
    fn has_holder_to_replace(&self, part: &Part) -> bool {
        let leaves = |store: &Store| store.leaving && part.is_on(store.id);
        self.lost_holder(part).is_some() || self.around.stores.iter().any(leaves)
    }

    fn needs_holder(&self, part: &Part) -> bool {
        part.holders.len() < COPIES || self.has_holder_to_replace(part)
    }

    /// For how long the repair has made no progress.
    fn stuck_for(&self) -> Duration {
        self.walk_ended.saturating_sub(self.short_since)
    }

    /// The size of this disk, and how much of it counts as free.
    ///
    /// A repair that runs out of room stops just below [`FULL_FOR_REPAIR`], where the next part does not fit. If that part fits on no
    /// other store either, this disk counts as filled up to the limit, so that `defish status` warns. Uploads still go to it.
    fn disk_to_report(&self) -> (u64, u64) {
        let (bytes, free) = self.around.disk;
        let fits_nowhere = self.shortage.fits_nowhere || self.last_shortage.fits_nowhere;
        match fits_nowhere && !self.has_room(self.room_wanted()) {
            true => (bytes, free.min(bytes / 100 * (100 - FULL_FOR_REPAIR))),
            false => (bytes, free),
        }
    }

    fn note_missing_stores(&mut self, now: Duration) {
        let ids = self.around.stores.iter().map(|store| store.id);
        let since = |id: u64| (id, *self.missing.get(&id).unwrap_or(&now));
        self.missing = ids.filter(|id| !self.can_reach(*id)).map(since).collect();
    }

    fn holds_nothing(&self, store: u64) -> bool {
        self.around.index.held.get(&store).is_none_or(|it| *it == 0)
    }

    /// When the copies of a store that has been missing since this time are made anew: later, if others vanished with it. Empty stores
    /// do not count among those: they may have left, or have been replaced long ago.
    fn repair_begins(&self, since: Duration) -> Duration {
        let is_near = |other: &&Duration| other.abs_diff(since) < self.pace.gone;
        let holders = self.missing.keys().filter(|id| !self.holds_nothing(**id));
        let vanished = holders.map(|id| &self.missing[id]);
        match vanished.filter(is_near).count() {
            0 | 1 => since + self.pace.gone,
            _ => since + self.pace.gone_together,
        }
    }

    /// Decides whether this *store* (a node's folder of file copies) starts a *walk*: a scan of all parts of files, which makes
    /// missing copies. A walk starts or restarts when a store is newly *given up* (unreachable for so long that its copies are
    /// replaced), when such a store is back, when the list of stores has changed, or when the last walk was long ago.
    ///
    /// `begin_walk(n)` copies only parts that have at most `n` reachable copies. With [`COPIES`], the target number, it covers all
    /// parts.
    fn begin_walk_if_due(&mut self, now: Duration) {
        let is_given_up = |id: &u64| self.repair_begins(self.missing[id]) <= now;
        let given_up: BTreeSet<u64> = self.missing.keys().copied().filter(is_given_up).collect();
        let stores = &self.around.stores;
        let stores_now = BTreeMap::from_iter(stores.iter().map(|it| (it.id, it.leaving)));
        // When all copies of a store are taken over, only that store has work left: it deletes them.
        let mut leaving = stores
            .iter()
            .filter(|it| it.leaving && self.can_reach(it.id));
        let is_draining = leaving.any(|it| it.id == self.store || !self.holds_nothing(it.id));
        // Pause only briefly between walks while a store is being drained (an operator waits for that), while this disk is full (a
        // walk frees the space of deleted files), while the last walk has left jobs, or while lost copies are not replaced.
        let is_disk_full = !self.has_room(0) || self.room_wanted() > 0;
        let brief = self.pace.report.min(self.pace.walk);
        let index = &self.around.index;
        let holds_all = index.held.get(&self.store) == Some(&index.parts());
        let mut pause = if is_draining || is_disk_full || self.are_jobs_left {
            brief
        } else if self.last_shortage.to_replace > 0 {
            // A copy that fails again and again is tried less and less often.
            (self.stuck_for() / 4).clamp(brief, self.pace.walk)
        } else {
            self.pace.walk
        };
        // This store has a copy to repair, or may have missed an upload. One walk fails when it finds a copy gone, and the next makes
        // it anew. If that fails too, the damage may be for good, and the pause doubles each time.
        if self.has_damage || (index.lacking_holders() > 0 && !holds_all) {
            let factor = 2u32.saturating_pow(self.failed_walks.saturating_sub(1));
            pause = pause.min(self.pace.walk_if_holders_lack(index) * factor);
        }
        let is_walking = self.page_from.is_some();
        let has_lost_a_store = !given_up.is_subset(&self.given_up);
        // A store that was given up and is back may have the only copy of a part.
        let have_stores_changed = stores_now != self.known_stores || given_up != self.given_up;
        if have_stores_changed {
            self.short_since = now;
        }
        if has_lost_a_store {
            // Copies were lost. Repair the parts with a single copy first.
            self.begin_walk(1);
        } else if is_walking && have_stores_changed {
            // Parts that were scanned already may belong on other stores now, so restart the walk with its present limit.
            self.begin_walk(self.max_reachable_holders);
        } else if !is_walking && (have_stores_changed || now >= self.walk_ended + pause) {
            self.begin_walk(COPIES);
        }
        (self.given_up, self.known_stores) = (given_up, stores_now);
    }

    fn begin_walk(&mut self, max_reachable_holders: usize) {
        self.failed.clear();
        self.first_new_id = self.around.index.next;
        (self.checked_bytes, self.are_jobs_left, self.has_damage) = (0, false, false);
        (self.page_from, self.max_reachable_holders) = (Some(0), max_reachable_holders);
    }

    /// Returns the task to append the status report of this *store* (a node's folder of file copies) to the Raft log, or, if no report
    /// is due, to go on with the scan of the parts. A report is due periodically, and when there is news: copies that this store has
    /// gained (`takes`) or lost (`lacks`), a change in the stores that it cannot reach (`missing`), repairs that begin or cease to
    /// fail, or a disk that has become too full for copies or uploads, or has room again. Gateways and other keepers choose stores by the
    /// last report.
    ///
    /// A report is also due if the last one got no answer (`is_report_in_doubt`). That old report could still be committed later, and
    /// claim a copy that this store has deleted meanwhile. A committed report with a higher sequence number (`turn`) makes the log
    /// refuse the old one, so the scan waits for that.
    fn report_if_due(&mut self, now: Duration) -> Task {
        let missing: Vec<u64> = self.missing.keys().copied().collect();
        // For status displays: the time until the copies of the first unreachable store are replaced.
        let repairs = self.around.stores.iter().filter_map(|it| {
            let begins = self.repair_begins(*self.missing.get(&it.id)?);
            let rank = rank_in_report(it.leaving, self.holds_nothing(it.id));
            Some((rank, begins))
        });
        let first_repair = repairs.min().map_or(now, |(_, begins)| begins);
        let repair_in = first_repair.saturating_sub(now);
        let disk = self.disk_to_report();
        let failing = self.failed_walks >= FAILED_WALKS_TO_REPORT;
        let report = &mut self.report;
        let room =
            |(bytes, free)| [FULL_FOR_REPAIR, FULL_FOR_UPLOADS].map(|it| has_room(bytes, free, it));
        let has_news = !report.takes.is_empty()
            || !report.lacks.is_empty()
            || (&report.missing, report.failing) != (&missing, failing)
            || room((report.bytes, report.free)) != room(disk);
        let must_repeat = self.is_report_in_doubt && !test_removes_rule!(ReportsInOrder);
        if !must_repeat && !has_news && now < self.next_report {
            return self.ask_for_page(now);
        }
        (report.missing, report.failing) = (missing, failing);
        report.repair_in = repair_in.as_millis().try_into().unwrap_or(u64::MAX);
        (report.bytes, report.free) = disk;
        report.turn += 1;
        self.is_report_in_doubt = true;
        Task::Send(report.clone())
    }

    /// Between two walks there is no page, and only the parts that have arrived are looked at.
    fn ask_for_page(&mut self, now: Duration) -> Task {
        self.unrecorded.clear();
        self.jobs.clear();
        match self.page_from {
            Some(from) => Task::Ask(Question::PartsFrom(from)),
            None => self.ask_what_may_be_deleted(now),
        }
    }

    /// One step of the repair scan of a *store* (a node's folder of *parts*, the pieces of files). Compares one page of the file index
    /// (`self.page`) with the parts in the same range of ids on the `disk`. A *holder* is a store that the index lists for a part.
    ///
    /// It notes the parts to report as lost, to copy, and to verify. Parts on the disk of which this store is no holder stay in
    /// `unrecorded`; the next step asks the index whether those may be deleted.
    fn compare_with_page(&mut self, now: Duration, disk: &[OnDisk]) -> Task {
        // The disk listing has at most `RECORDS` ids. If it is full, end the page at its last id, or later parts would look lost.
        if let Some(last) = disk.last().filter(|_| disk.len() >= RECORDS) {
            self.page_to = last.id;
        }
        let mut page = mem::take(&mut self.page);
        page.retain(|id, _| *id <= self.page_to);
        // For each part on the disk: the time since it was written or last verified.
        let time_since_check = BTreeMap::from_iter(disk.iter().map(|part| (part.id, part.unread)));
        // Begin with all parts on the disk. The loop takes out those that the index records for this store.
        self.unrecorded.extend(time_since_check.keys());
        // Nothing is left to decide about a part that is gone.
        let ids = self.page_from.unwrap_or(0)..=self.page_to;
        let is_gone = |id: &u64| !time_since_check.contains_key(id);
        self.undecided.extract_if(ids, is_gone).for_each(drop);
        // An urgent scan, which repairs only the parts with few copies, does not spend time on verification.
        let is_full_walk = self.max_reachable_holders >= COPIES;
        for (id, part) in page {
            let is_holder = part.is_on(self.store);
            if is_holder {
                self.unrecorded.remove(&id);
            }
            match time_since_check.get(&id) {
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
                // A person may have put a good copy back, or the disk may work again.
                Some(_) if is_holder && is_full_walk && part.damaged => {
                    self.jobs.push((Job::Check(id, part), None));
                }
                // The copy was not verified for too long: read it, and compare its checksums.
                Some(time) if is_holder && is_full_walk && *time >= self.pace.read => {
                    if self.checked_bytes < CHECKED_BYTES_OF_A_WALK || *time >= UNREAD_IF_SUSPECT {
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

    /// Plans to copy a part, if this store should hold it, and it is the turn of parts with so many holders.
    fn plan_copy(&mut self, id: u64, part: Part) {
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
    fn request_if_placed_here(&self, id: u64, part: &Part, needed: u64) -> Option<Take> {
        let holds = |store: &Store| part.holders.contains(&store.id);
        let can_hold = |store: &&Store| {
            !self.given_up.contains(&store.id) && (holds(store) || self.fits(store, part, needed))
        };
        let due = preferred_stores(id, self.around.stores.iter().filter(can_hold)).into_iter();
        // A preferred store may answer, and yet fail to copy. The next one joins in if that store reports failures. And while a repair
        // is stuck, one store after another does.
        let is_any_failing = due.clone().take(COPIES).any(|it| it.failing && !holds(it));
        let periods_stuck = self.stuck_for().as_millis() / self.pace.gone.as_millis().max(1);
        let extra_stores = match self.needs_holder(part) {
            true => (periods_stuck as usize).max(is_any_failing.into()),
            false => 0,
        };
        let due: Vec<u64> = due
            .map(|store| store.id)
            .take(COPIES + extra_stores)
            .collect();
        let others = part.holders.iter().filter(|holder| !due.contains(holder));
        let instead_of = others.max_by_key(|holder| !self.around.reachable.contains(holder));
        let is_wanted = part.holders.len() < COPIES || instead_of.is_some();
        (due.contains(&self.store) && is_wanted)
            .then(|| request_to_hold(id, part, instead_of.copied()))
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
    fn job_for_unrecorded(&mut self, id: u64, disposal: Disposal) -> Option<(Job, Option<Take>)> {
        // `arrived` has the parts that were written to this disk lately, and about which the index is asked in each round.
        let has_just_arrived = self.arrived.contains(&id);
        // Stop asking once the upload has failed or is recorded.
        if disposal.may_delete || disposal.part.is_some() {
            self.arrived.remove(&id);
        }
        let (delete, is_file_deleted) = ((Job::Delete(id), None), disposal.ended);
        let is_undecided = !self.has_seen_disk || self.undecided.contains(&id);
        let is_holder = disposal
            .part
            .as_ref()
            .is_some_and(|it| it.is_on(self.store));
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

    /// Chooses the next repair jobs for this node's disk, and returns them as a task for the caller to perform. Each job is about one
    /// *part* (a piece of a file). A task reads or copies only about [`BYTES_AT_ONCE`], so that reports and deletions need not wait
    /// long. If no job is left, the scan of the file index goes on to its next page.
    fn begin_jobs(&mut self, now: Duration) -> Task {
        self.jobs
            .retain(|(job, _)| !self.failed.contains(&job.id()));
        self.postpone_moves_if_unreachable();
        if self.jobs.is_empty() {
            return self.advance_walk(now);
        }
        // The most urgent first. Removals (`Aside` moves a part to another folder) are quick. Then come the copies, those with the
        // fewest sources first. Verifications rank like a part that has all its `COPIES`.
        self.jobs.sort_by_key(|(job, _)| match job {
            Job::Delete(_) | Job::Aside(..) => 0,
            Job::Copy(_, _, sources) => sources.len(),
            Job::Check(..) | Job::CheckArrived(..) | Job::Identify(..) => COPIES,
        });
        let (mut chosen, mut bytes) = (Vec::new(), 0);
        while bytes < BYTES_AT_ONCE
            && let Some((job, _)) = self.jobs.get(chosen.len())
        {
            if let Job::Copy(_, part, _) | Job::Check(_, part) | Job::CheckArrived(_, part) = job {
                bytes += part.size;
            }
            chosen.push(job.clone());
        }
        Task::Work(chosen)
    }

    /// If most other stores cannot reach this one, it must not replace a holder that answers. A firewall may close only one direction.
    fn postpone_moves_if_unreachable(&mut self) {
        let Around {
            stores, reachable, ..
        } = &self.around;
        let witnesses = Vec::from_iter(stores.iter().filter(|it| reachable.contains(&it.id)));
        if is_away(self.store, &witnesses) {
            let is_move =
                |it: &Take| it.holders.len() >= COPIES && reachable.contains(&it.instead_of);
            let moves = self
                .jobs
                .extract_if(.., |(_, take)| take.as_ref().is_some_and(is_move));
            self.are_jobs_left |= moves.count() > 0;
        }
    }

    /// Takes the results of repair jobs on this node's disk, and notes them for the next report to the file index: `takes` are
    /// requests to be listed as a holder of a *part* (a piece of a file), and `lacks` are parts whose copy here is bad. `results` says
    /// for the first jobs in `self.jobs` whether each has succeeded. The other jobs were not begun.
    fn finish_jobs(&mut self, now: Duration, results: &[bool]) -> Task {
        let mut jobs = mem::take(&mut self.jobs).into_iter();
        for (has_succeeded, (job, take)) in results.iter().zip(jobs.by_ref()) {
            if !has_succeeded {
                self.failed.insert(job.id());
                self.has_failed |= !matches!(job, Job::Delete(_) | Job::Aside(..));
            }
            match (job, take) {
                // This store has a good copy, and asks to become a holder.
                (_, Some(take)) if *has_succeeded => {
                    // The index ignores the request if another node was quicker. Parts in `arrived` are looked up again soon, so that
                    // a spare copy gets deleted.
                    self.arrived.insert(take.part);
                    self.report.takes.push(take);
                }
                (Job::Check(id, _), None) if !has_succeeded => self.report.lacks.push(id),
                // The index hears that the last copy is good again.
                (Job::Check(id, part), None) if part.damaged => {
                    self.report.takes.push(request_to_hold(id, &part, None));
                }
                (Job::Check(_, part), None) => {
                    self.checked_bytes += part.size.max(LEAST_COUNTED_BYTES);
                }
                (Job::Aside(id, _), _) if !has_succeeded => drop(self.undecided.insert(id)),
                (Job::Aside(id, part), _) => {
                    self.undecided.remove(&id);
                    // If the copy has stayed, it belongs to this cluster.
                    self.arrived.extend(part.map(|_| id));
                }
                (Job::Identify(id, _), _) if !has_succeeded => self.report.lacks.push(id),
                (Job::Identify(id, _), _) => drop(self.undecided.remove(&id)),
                _ => {}
            }
        }
        // `LookAround` scans the same page of the index again, and finds the jobs that are left. New parts may be on no page, and
        // more may come all the time. So they are kept in `arrived`, and a walk does not wait for them.
        let mut has_more_jobs = false;
        for (job, _) in jobs {
            let is_new = matches!(job, Job::CheckArrived(..));
            self.arrived.extend(is_new.then(|| job.id()));
            has_more_jobs |= !is_new || self.page_from.is_none();
        }
        match has_more_jobs && !results.is_empty() {
            true => Task::LookAround,
            false => self.advance_walk(now),
        }
    }

    /// Advances the *walk*: the scan, page by page, that compares all part ids in the file index with this node's disk, and makes
    /// missing copies. `Task::LookAround` begins the work on the page at `page_from`.
    ///
    /// A walk copies only parts with at most `max_reachable_holders` reachable copies. After the loss of a node, and on a foreign disk,
    /// this limit rises by one with each walk, so that the parts in most danger come first. The walk with the limit [`COPIES`] covers all
    /// parts, and is the last.
    fn advance_walk(&mut self, now: Duration) -> Task {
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

/// Asks that this store become a holder of a part: instead of another one, or in addition.
fn request_to_hold(id: u64, part: &Part, instead_of: Option<u64>) -> Take {
    Take {
        part: id,
        holders: part.holders.clone(),
        instead_of: instead_of.unwrap_or(0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{Disposals, PartOf, Parts};

    #[test]
    fn a_disk_that_has_become_full_or_has_room_again_is_reported_at_once() {
        let mut keeper = Keeper::new(1, &Started::default(), b"", Pace::default());
        let is_reported = |free: u64| {
            let around = Around {
                disk: (1000, free),
                ..Around::default()
            };
            let task = keeper.next(Duration::ZERO, Done::Around(around));
            keeper.next(Duration::ZERO, Done::Answer(Reply::Done(())));
            matches!(task, Task::Send(report) if report.free == free)
        };
        let reported = [500, 400, 200, 150, 50, 40, 300].map(is_reported);
        assert_eq!(reported, [true, false, true, false, true, false, true]);
    }

    #[test]
    fn the_keeper_does_not_rest_while_it_settles_many_new_parts() {
        let with = |may_delete, part| Disposal {
            may_delete,
            part,
            ..Disposal::default()
        };
        let (recorded, late) = (
            with(false, Some(Part::default())),
            with(true, Some(Part::default())),
        );
        let open_ticket = with(false, None);
        for (disposal, left) in [(&recorded, 0), (&late, 0), (&open_ticket, 5 * RECORDS)] {
            let mut keeper = Keeper::new(1, &Started::default(), b"", Pace::default());
            keeper.page_from = None;
            keeper.arrived = (1..=5 * RECORDS as u64).collect();
            let (mut done, mut taken) = (Done::Nothing, BTreeSet::new());
            let rests = (0..100).any(|_| {
                done = match keeper.next(Duration::ZERO, mem::replace(&mut done, Done::Nothing)) {
                    Task::LookAround => Done::Around(Around::default()),
                    Task::Ask(Question::MayDelete(asked)) => {
                        let of = |id| {
                            if taken.contains(id) {
                                &recorded
                            } else {
                                disposal
                            }
                        };
                        let disposals = asked.parts.iter().map(of).cloned().collect();
                        Done::Answer(Reply::Disposals(Disposals { disposals }))
                    }
                    Task::Work(jobs) => Done::Worked(vec![true; jobs.len()]),
                    Task::Send(report) => {
                        taken.extend(report.takes.iter().map(|it| it.part));
                        Done::Answer(Reply::Done(()))
                    }
                    task => return matches!(task, Task::Rest(_)),
                };
                false
            });
            assert_eq!((rests, keeper.arrived.len()), (true, left));
        }
    }

    #[test]
    fn an_upload_that_is_just_arriving_does_not_keep_a_disk_foreign() {
        let mut keeper = Keeper::new(1, &Started::default(), b"other", Pace::default());
        assert_eq!(keeper.job_for_unrecorded(7, Disposal::default()), None);
        (keeper.has_seen_disk, keeper.report.compared) = (true, true);
        let enters = [vec![], vec![7]].map(|arrived| {
            let around = Around {
                arrived,
                ..Around::default()
            };
            keeper.next(Duration::ZERO, Done::Around(around)) == Task::EnterCluster
        });
        assert_eq!(enters, [false, true]);
    }

    #[test]
    fn one_undecided_part_does_not_send_all_later_garbage_aside() {
        let mut keeper = Keeper::new(1, &Started::default(), b"other", Pace::default());
        assert_eq!(keeper.job_for_unrecorded(7, Disposal::default()), None);
        (keeper.has_seen_disk, keeper.report.compared) = (true, true);
        let garbage = Disposal {
            may_delete: true,
            ..Disposal::default()
        };
        let jobs = [7, 8].map(|id| {
            keeper
                .job_for_unrecorded(id, garbage.clone())
                .map(|it| it.0)
        });
        assert_eq!(jobs, [Some(Job::Aside(7, None)), Some(Job::Delete(8))]);
    }

    /// The keeper of a store among those with the ids 1 to 5. Store 5 is given up, and each other one has so many of 1000 bytes free.
    fn keeper_among(store: u64, free: [u64; 4]) -> Keeper {
        let mut keeper = Keeper::new(store, &Started::default(), b"", Pace::default());
        let described = (1..).zip(free).chain([(5, 1000)]).map(|(id, free)| Store {
            id,
            bytes: 1000,
            free,
            ..Store::default()
        });
        keeper.around.stores = described.collect();
        keeper.around.reachable = (1..=4).collect();
        keeper.around.disk = (1000, free[store as usize - 1]);
        (keeper.given_up, keeper.max_reachable_holders) = ([5].into(), COPIES);
        keeper
    }

    #[test]
    fn an_empty_store_does_not_change_when_a_repair_begins() {
        // Store 5 vanishes at minute 0, and store 4 `later`. Returns the reported minutes until the repair.
        let wait = |copies_of_5, later, is_4_leaving| {
            let mut keeper = keeper_among(1, [500; 4]);
            keeper.around.stores[3].leaving = is_4_leaving;
            keeper.around.index.held = [(4, 9), (5, copies_of_5)].into();
            keeper.note_missing_stores(Duration::ZERO);
            keeper.around.reachable = (1..=3).collect();
            keeper.note_missing_stores(Duration::from_mins(later));
            keeper.report_if_due(Duration::from_mins(later));
            keeper.report.repair_in / 60_000
        };
        assert_eq!(wait(9, 1, false), 59, "both have copies");
        let waits = [wait(0, 1, false), wait(0, 999, false), wait(0, 999, true)];
        assert_eq!(waits, [10, 10, 0]);
    }

    fn part_with_a_lost_copy() -> Part {
        Part {
            size: 50,
            holders: vec![1, 2, 5],
            ..Part::default()
        }
    }

    /// What the log says of a copy that is not recorded, of a part that has lost a holder.
    fn spare() -> Disposal {
        Disposal {
            may_delete: true,
            ended: false,
            part: Some(part_with_a_lost_copy()),
        }
    }

    #[test]
    fn a_part_that_does_not_fit_on_the_preferred_store_goes_to_the_next() {
        for id in 1..50 {
            // Store 3 is below the limit, and would be above it with the part.
            let mut keeper = keeper_among(4, [500, 500, 220, 500]);
            keeper.plan_copy(id, part_with_a_lost_copy());
            assert_eq!(keeper.jobs.len(), 1, "part {id}");
        }
    }

    #[test]
    fn a_store_that_most_others_cannot_reach_replaces_only_lost_holders() {
        let copies = |missed_by: usize, third_holder| {
            let mut keeper = keeper_among(4, [500; 4]);
            for other in &mut keeper.around.stores[..missed_by] {
                other.missing = vec![4];
            }
            let mut part = part_with_a_lost_copy();
            part.holders[2] = third_holder;
            (1..50).for_each(|id| keeper.plan_copy(id, part.clone()));
            let works = matches!(keeper.begin_jobs(Duration::ZERO), Task::Work(_));
            assert_ne!(works, keeper.are_jobs_left);
            works
        };
        assert_eq!(
            [copies(1, 3), copies(2, 3), copies(2, 5)],
            [true, false, true]
        );
    }

    #[test]
    fn deleted_files_give_way_to_a_lost_copy() {
        let mut keeper = keeper_among(3, [500, 500, 220, 220]);
        let deleted = Disposal {
            ended: true,
            ..Disposal::default()
        };
        assert_eq!(keeper.job_for_unrecorded(7, deleted.clone()), None);
        keeper.plan_copy(1, part_with_a_lost_copy());
        let job = keeper.job_for_unrecorded(7, deleted.clone());
        assert_eq!(job, Some((Job::Delete(7), None)));
        // That ends with the first whole walk that finds no such part.
        for gives_way in [true, false] {
            (keeper.page_from, keeper.page_to) = (Some(0), u64::MAX);
            keeper.advance_walk(Duration::ZERO);
            let job = keeper.job_for_unrecorded(7, deleted.clone());
            assert_eq!(job.is_some(), gives_way);
        }
    }

    #[test]
    fn a_disk_counts_as_full_while_a_lost_copy_fits_on_no_store() {
        // What store 3 reports when it has come to a part of 50 bytes, which only it and store 4 could take.
        let reported = |free: [u64; 2], change: fn(&mut Around)| {
            let mut keeper = keeper_among(3, [500, 500, free[0], free[1]]);
            change(&mut keeper.around);
            keeper.plan_copy(1, part_with_a_lost_copy());
            keeper.disk_to_report().1
        };
        assert_eq!(reported([220, 220], |_| {}), 200, "it still takes uploads");
        assert_eq!(reported([150, 220], |_| {}), 150);
        assert_eq!(reported([220, 500], |_| {}), 220);
        assert_eq!(reported([500, 220], |_| {}), 500);
        assert_eq!(reported([220, 500], |it| it.stores[3].leaving = true), 200);
        assert_eq!(reported([220, 500], |it| it.reachable = [1].into()), 200);
        assert_eq!(reported([220, 220], |it| it.stores[2].leaving = true), 220);
    }

    #[test]
    fn a_disk_counts_as_full_until_it_has_room_or_a_walk_finds_no_such_copy() {
        let mut keeper = keeper_among(3, [500, 500, 220, 220]);
        keeper.plan_copy(1, part_with_a_lost_copy());
        keeper.around.disk.1 = 300;
        assert_eq!(keeper.disk_to_report().1, 300);
        keeper.around.disk.1 = 220;
        for free in [200, 220] {
            (keeper.page_from, keeper.page_to) = (Some(0), u64::MAX);
            keeper.advance_walk(Duration::ZERO);
            assert_eq!(keeper.disk_to_report().1, free);
        }
    }

    #[test]
    fn room_that_comes_and_goes_on_another_store_does_not_look_like_progress() {
        let mut keeper = keeper_among(3, [500, 500, 220, 220]);
        for (second, free) in (0..).zip([220, 500, 220]) {
            keeper.around.stores[3].free = free;
            keeper.plan_copy(1, part_with_a_lost_copy());
            (keeper.page_from, keeper.page_to) = (Some(0), u64::MAX);
            keeper.advance_walk(Duration::from_secs(second));
        }
        assert_eq!(keeper.stuck_for(), Duration::from_secs(2));
    }

    #[test]
    fn the_copy_on_a_disk_that_was_replaced_is_lost() {
        let mut keeper = keeper_among(3, [500, 500, 220, 220]);
        keeper.around.stores.pop();
        keeper.given_up.clear();
        keeper.plan_copy(1, part_with_a_lost_copy());
        let deleted = Disposal {
            ended: true,
            ..Disposal::default()
        };
        assert!(keeper.job_for_unrecorded(7, deleted).is_some());
    }

    #[test]
    fn a_spare_copy_takes_the_place_of_a_lost_one_also_on_a_full_disk() {
        let job = keeper_among(3, [500, 500, 150, 500]).job_for_unrecorded(1, spare());
        assert_eq!(job.and_then(|it| it.1).map(|it| it.instead_of), Some(5));
    }

    #[test]
    fn the_copy_for_a_store_that_is_gone_or_full_stays_in_its_zone() {
        let mut keeper = keeper_among(3, [500; 4]);
        for (store, zone) in keeper.around.stores.iter_mut().zip("abcac".chars()) {
            store.zone = zone.into();
        }
        let takes_all = |keeper: &Keeper, holders: [u64; 3]| {
            let part = Part {
                holders: holders.into(),
                ..Part::default()
            };
            (0..100).all(|id| keeper.request_if_placed_here(id, &part, 0).is_some())
        };
        assert!(takes_all(&keeper, [1, 2, 5]), "store 5 is gone");
        keeper.given_up.clear();
        keeper.around.stores[4].free = 0;
        assert!(takes_all(&keeper, [1, 2, 4]), "store 5 is full");
    }

    #[test]
    fn a_copy_that_is_on_the_disk_needs_no_more_room() {
        let job = keeper_among(3, [500, 500, 220, 220]).job_for_unrecorded(1, spare());
        assert!(matches!(job, Some((Job::Check(..), Some(_)))), "{job:?}");
    }

    #[test]
    fn a_large_part_that_cannot_be_copied_does_not_keep_others_from_their_repair() {
        let part = Part {
            size: BYTES_AT_ONCE,
            ..Part::default()
        };
        let copy = |id| Job::Copy(id, part.clone(), vec![7]);
        let (mut keeper, now) = (Keeper::default(), Duration::ZERO);
        // Each look at the page finds both again.
        let look = |keeper: &mut Keeper| {
            keeper.jobs = vec![(copy(1), None), (copy(2), None)];
            keeper.begin_jobs(now)
        };
        assert_eq!(look(&mut keeper), Task::Work(vec![copy(1)]));
        assert_eq!(keeper.finish_jobs(now, &[false]), Task::LookAround);
        assert_eq!(look(&mut keeper), Task::Work(vec![copy(2)]));
        keeper.finish_jobs(now, &[true]);
        // The next walk tries it again.
        assert_eq!(look(&mut keeper), Task::Work(vec![copy(1)]));
    }

    #[test]
    fn all_large_parts_that_have_arrived_are_offered_without_waiting_for_a_walk() {
        let (mut keeper, now) = (keeper_among(3, [1000; 4]), Duration::ZERO);
        let part = Part {
            size: BYTES_AT_ONCE,
            holders: vec![1, 2],
            ..Part::default()
        };
        let disposal = Disposal {
            part: Some(part.clone()),
            ..spare()
        };
        keeper.page_from = None;
        keeper.arrived = [7, 8].into();
        keeper.ask_for_page(now);
        let disposals = vec![disposal; 2];
        let answer = Reply::Disposals(Disposals { disposals });
        let task = keeper.next(now, Done::Answer(answer));
        assert_eq!(task, Task::Work(vec![Job::CheckArrived(7, part)]));
        keeper.next(now, Done::Worked(vec![true]));
        let (store, parts) = (3, vec![7, 8]);
        let asked = Question::MayDelete(MayDelete { store, parts });
        assert_eq!(keeper.ask_for_page(now), Task::Ask(asked));
    }

    #[test]
    fn a_walk_goes_on_while_new_parts_wait_for_their_check() {
        let mut keeper = keeper_among(3, [1000; 4]);
        let job = |id| (Job::CheckArrived(id, Part::default()), None);
        (keeper.jobs, keeper.page_to) = (vec![job(7), job(8)], 99);
        keeper.next(Duration::ZERO, Done::Worked(vec![true]));
        assert_eq!((keeper.page_from, keeper.arrived), (Some(100), [8].into()));
    }

    #[test]
    fn a_store_looks_soon_for_a_missed_copy_unless_it_has_all_or_the_index_is_large() {
        let minutes = |change: fn(&mut Around)| {
            let mut keeper = keeper_that_has_missed_a_part();
            change(&mut keeper.around);
            minutes_until_walk(&mut keeper)
        };
        assert_eq!(minutes(|_| {}), 1);
        assert_eq!(minutes(|it| it.reachable = [1, 3].into()), 1);
        assert_eq!(minutes(|it| it.index.on_two = 0), 60);
        assert_eq!(minutes(|it| it.index.held = [(1, 1), (3, 1)].into()), 60);
        assert_eq!(minutes(|it| it.index.held = [(1, 3_000_000)].into()), 17);
    }

    #[test]
    fn a_drained_store_that_still_runs_does_not_keep_the_others_walking() {
        let minutes = [(1, 9), (1, 0), (4, 0)].map(|(store, copies_of_4)| {
            let mut keeper = keeper_among(store, [1000; 4]);
            keeper.around.stores[3].leaving = true;
            keeper.around.index.held = [(4, copies_of_4)].into();
            keeper.begin_walk_if_due(Duration::ZERO);
            keeper.page_from = None;
            minutes_until_walk(&mut keeper)
        });
        assert_eq!(minutes, [1, 60, 1]);
    }

    #[test]
    fn damage_that_a_reader_finds_brings_one_early_walk() {
        let mut keeper = keeper_that_has_missed_a_part();
        keeper.around.index.on_two = 0;
        // The disk tells it once.
        for has_new_damage in [true, false] {
            let around = Around {
                has_new_damage,
                ..keeper.around.clone()
            };
            keeper.next(Duration::ZERO, Done::Around(around));
        }
        // Otherwise the loss of store 5 would begin a walk.
        keeper.missing.clear();
        assert_eq!(minutes_until_walk(&mut keeper), 1);
        keeper.page_from = None;
        assert_eq!(minutes_until_walk(&mut keeper), 60);
    }

    #[test]
    fn damage_that_cannot_be_repaired_is_read_less_and_less_often() {
        let mut keeper = keeper_that_has_missed_a_part();
        let walk = |has_succeeded| {
            (keeper.page_from, keeper.page_to) = (Some(0), u64::MAX);
            keeper.jobs = vec![(Job::Check(7, Part::default()), Some(Take::default()))];
            keeper.finish_jobs(Duration::ZERO, &[has_succeeded]);
            minutes_until_walk(&mut keeper)
        };
        let pauses = [false, false, false, false, false, false, false, true].map(walk);
        assert_eq!(pauses, [1, 2, 4, 8, 16, 32, 60, 1]);
    }

    #[test]
    fn the_log_hears_at_once_when_repairs_keep_failing_and_when_that_ends() {
        let mut keeper = keeper_that_has_missed_a_part();
        (keeper.next_report, keeper.report.compared) = (Duration::MAX, true);
        let reported = |has_succeeded| {
            (keeper.page_from, keeper.page_to) = (Some(0), u64::MAX);
            keeper.jobs = vec![(Job::Copy(7, Part::default(), vec![1]), None)];
            keeper.finish_jobs(Duration::ZERO, &[has_succeeded]);
            let task = keeper.report_if_due(Duration::ZERO);
            keeper.is_report_in_doubt = false;
            match task {
                Task::Send(report) => Some(report.failing),
                _ => None,
            }
        };
        // The first report has the size of the disk.
        let reports = [false, false, false, false, true].map(reported);
        assert_eq!(reports, [Some(false), None, Some(true), None, Some(false)]);
    }

    #[test]
    fn a_file_that_cannot_be_deleted_is_no_failed_repair() {
        let mut keeper = keeper_that_has_missed_a_part();
        (keeper.page_from, keeper.page_to) = (Some(0), u64::MAX);
        keeper.jobs = vec![(Job::Delete(7), None), (Job::Aside(8, None), None)];
        keeper.finish_jobs(Duration::ZERO, &[false, false]);
        assert_eq!(keeper.failed_walks, 0);
    }

    #[test]
    fn a_repair_that_has_often_failed_is_tried_soon_when_there_is_a_new_source() {
        let minutes = |change: fn(&mut Around)| {
            let mut keeper = keeper_that_has_missed_a_part();
            (keeper.failed_walks, keeper.around.index.damaged) = (4, 2);
            keeper.note_missing_stores(Duration::ZERO);
            let mut around = keeper.around.clone();
            change(&mut around);
            keeper.next(Duration::ZERO, Done::Around(around));
            minutes_until_walk(&mut keeper)
        };
        assert_eq!(minutes(|_| {}), 8);
        assert_eq!(minutes(|it| it.index.damaged = 3), 8);
        assert_eq!(minutes(|it| it.index.damaged = 1), 1);
        assert_eq!(minutes(|it| it.reachable.extend([5])), 1);
    }

    /// Store 3, whose walk has just ended. Only stores 1 and 2 hold the one part that there is.
    fn keeper_that_has_missed_a_part() -> Keeper {
        let mut keeper = keeper_among(3, [1000; 4]);
        keeper.begin_walk_if_due(Duration::ZERO);
        (keeper.page_from, keeper.around.index.on_two) = (None, 1);
        keeper.around.index.held = [(1, 1), (2, 1)].into();
        keeper
    }

    fn minutes_until_walk(keeper: &mut Keeper) -> usize {
        let rests = |minute: &u64| {
            keeper.begin_walk_if_due(Duration::from_mins(*minute));
            keeper.page_from.is_none()
        };
        (0..100).take_while(rests).count()
    }

    #[test]
    fn a_page_that_is_scanned_again_does_not_look_like_progress() {
        let mut keeper = keeper_among(3, [1000; 4]);
        let part = Part {
            holders: vec![1, 2, 99],
            ..Part::default()
        };
        for id in [0, 1, 0, 1, 2] {
            keeper.plan_copy(id, part.clone());
        }
        assert_eq!(keeper.shortage.to_replace, 3);
    }

    #[test]
    fn many_copies_that_are_due_for_a_check_do_not_make_one_long_walk() {
        let (minute, pace) = (Duration::from_secs(60), Pace::default());
        let mut keeper = Keeper::new(1, &Started::default(), b"", pace.clone());
        let part = Part {
            size: BYTES_AT_ONCE,
            holders: vec![1],
            ..Part::default()
        };
        let around = Around {
            disk: (1000, 1000),
            ..Around::default()
        };
        // 300 copies are due. The first 100 are damaged, and cannot be repaired.
        let mut unread = vec![pace.read; 300];
        let (mut now, mut done) = (Duration::ZERO, Done::Nothing);
        let (mut walks, mut checked) = (Vec::new(), Vec::new());
        while now < minute * 55 {
            done = match keeper.next(now, done) {
                Task::LookAround => Done::Around(around.clone()),
                Task::Send(_) => Done::Answer(Reply::Done(())),
                Task::Ask(_) => {
                    let of = |id| PartOf {
                        id,
                        part: part.clone(),
                    };
                    let (parts, to) = ((0..300).map(of).collect(), u64::MAX);
                    Done::Answer(Reply::Parts(Parts { parts, to }))
                }
                Task::List(..) => {
                    let listed = (0..)
                        .zip(&unread)
                        .map(|(id, &unread)| OnDisk { id, unread });
                    Done::Disk(listed.collect())
                }
                Task::Work(jobs) => {
                    let id = jobs[0].id() as usize;
                    now += Duration::from_secs(1);
                    if id >= 100 {
                        unread[id] = Duration::ZERO;
                        checked.push(id);
                    }
                    // A reader finds the last one damaged.
                    if id == 105 {
                        unread[299] = Duration::MAX;
                    }
                    Done::Worked(vec![id >= 100])
                }
                Task::Rest(time) => {
                    now += time;
                    walks.push(mem::take(&mut checked));
                    Done::Nothing
                }
                other => panic!("{other:?}"),
            };
        }
        walks.retain(|checked| !checked.is_empty());
        assert_eq!(Vec::from_iter(walks.iter().map(Vec::len)), [97, 96, 7]);
        assert!(walks[0].contains(&299));
    }

    #[test]
    fn any_time_to_replace_a_store_gives_a_usable_pace() {
        for gone in [Duration::ZERO, Duration::MAX] {
            let walk = Pace::replacing_after(gone).walk;
            assert!(!walk.is_zero() && walk <= Pace::default().walk, "{walk:?}");
        }
    }

    #[test]
    fn an_urgent_walk_checks_only_the_spare_copies_that_are_needed() {
        // For how many ids store 3 offers its copy.
        let offered = |limit, holders: [u64; 3], reachable: &[u64]| {
            let mut keeper = keeper_among(3, [1000; 4]);
            keeper.max_reachable_holders = limit;
            keeper.around.reachable = reachable.iter().copied().collect();
            let mut disposal = spare();
            disposal.part.get_or_insert_default().holders = holders.into();
            let jobs = (0..50).filter_map(|id| keeper.job_for_unrecorded(id, disposal.clone()));
            jobs.filter(|(_, offer)| offer.is_some()).count()
        };
        let its_share = offered(COPIES, [1, 2, 4], &[1, 2, 4]);
        assert!(its_share > 0);
        assert_eq!(offered(1, [1, 2, 4], &[1, 2, 4]), 0);
        assert_eq!(offered(1, [1, 2, 4], &[1, 2]), its_share);
        assert_eq!(offered(1, [1, 2, 5], &[1, 2, 4]), 50);
    }

    #[test]
    fn parts_that_are_written_during_a_walk_are_copied_in_the_next_one() {
        let mut keeper = keeper_among(3, [1000, 1000, 1000, 0]);
        let copied = [64, 128].map(|next_id| {
            keeper.around.index.next = next_id;
            keeper.begin_walk(COPIES);
            (keeper.around.index.next, keeper.page_to) = (128, u64::MAX);
            keeper.page = [63, 64].map(|id| (id, part_with_a_lost_copy())).into();
            keeper.compare_with_page(Duration::ZERO, &[]);
            Vec::from_iter(keeper.jobs.drain(..).map(|(job, _)| job.id()))
        });
        assert_eq!(copied, [vec![63], vec![63, 64]]);
    }

    #[test]
    fn the_end_of_the_first_walk_is_reported_at_once() {
        let mut keeper = Keeper::new(1, &Started::default(), b"", Pace::default());
        let is_reported = [(); 2].map(|()| {
            keeper.next(Duration::ZERO, Done::Answer(Reply::Done(())));
            keeper.page_to = u64::MAX;
            keeper.advance_walk(Duration::ZERO);
            matches!(keeper.report_if_due(Duration::ZERO), Task::Send(it) if it.compared)
        });
        assert_eq!(is_reported, [true, false]);
    }

    #[test]
    fn the_next_store_helps_one_that_reports_failed_repairs() {
        // How many of 50 parts store 4 copies. Only store 3 could take them instead.
        let copied = |failing: u64, holders: [u64; 3]| {
            let mut keeper = keeper_among(4, [1000; 4]);
            keeper.around.stores[failing as usize - 1].failing = true;
            let mut part = part_with_a_lost_copy();
            part.holders = holders.into();
            (0..50).for_each(|id| keeper.plan_copy(id, part.clone()));
            keeper.jobs.len()
        };
        let its_share = copied(5, [1, 2, 5]);
        assert!(its_share < 50);
        assert_eq!(copied(3, [1, 2, 5]), 50);
        assert_eq!(copied(1, [1, 2, 5]), its_share, "store 1 has its copies");
        assert_eq!(copied(4, [1, 2, 5]), its_share, "it is no help");
        assert_eq!(copied(3, [1, 2, 3]), its_share, "no copy is lost");
    }

    #[test]
    fn the_next_store_helps_with_a_stuck_repair_of_which_nobody_reports() {
        let mut keeper = keeper_among(4, [1000; 4]);
        keeper.walk_ended = keeper.pace.gone;
        (0..50).for_each(|id| keeper.plan_copy(id, part_with_a_lost_copy()));
        assert_eq!(keeper.jobs.len(), 50);
    }
}
