//! What one store does by itself: it repairs, takes its share when it is new, gives it up when it leaves, reads everything now and
//! then, and deletes what nobody needs.
//!
//! All that is one loop. The [`Keeper`] goes through the index and through its disk side by side, page by page, and compares:
//!
//! | the log says | on the disk | what it does |
//! |---|---|---|
//! | this store holds the part | yes | reads it, if that was long ago |
//! | | no | reports that it lacks it |
//! | others hold it, and this store should | yes or no | checks or copies it, then takes the place of one that should not hold it, or is gone |
//! | others hold it | yes | deletes it, if all of them are there and have compared their disks |
//! | the ticket is open | yes | leaves it |
//! | nothing | yes | deletes it |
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

use crate::limits::{COPIES, FULL_FOR_REPAIR, RECORDS, has_room};
use crate::model::{Disposal, MayDelete, Part, Question, Reply, Report, Started, Store, Take};
use crate::placing::preferred_stores;

/// One task ends when so many bytes were copied or checked, so that reports and deletions need not wait for long.
const BYTES_AT_ONCE: u64 = 256 << 20;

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
    /// If a store is replaced when it was gone for so long.
    pub fn replacing_after(gone: Duration) -> Self {
        Self {
            gone,
            gone_together: gone * 6,
            walk: gone * 6,
            read: Duration::from_secs(30 * 24 * 3600),
            report: Duration::from_secs(60),
            rest: Duration::from_secs(2),
        }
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
    /// [`Done::Disk`]. Only names that are synced count. If a folder cannot be read: [`Done::Failed`], since what is not in the list is
    /// reported as lost.
    List(u64, u64, usize),
    /// Do all of this, in any order: [`Done::Worked`].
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
    /// For each job whether it was done.
    Worked(Vec<bool>),
    /// It failed, or nobody knows.
    Failed,
}

/// How things are.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Around {
    /// All stores of the log, this one included.
    pub stores: Vec<Store>,
    /// Those that can be reached, by their ids.
    pub reachable: BTreeSet<u64>,
    /// The size of this store's disk, and what is free.
    pub disk: (u64, u64),
    /// Parts that have arrived since the last time.
    pub arrived: Vec<u64>,
}

/// A part on the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OnDisk {
    /// Its id.
    pub id: u64,
    /// How long ago it was written, or last read whole and found good.
    pub unread: Duration,
}

/// Something to do with one part.
#[derive(Debug, Clone, PartialEq)]
pub enum Job {
    /// Copy it from one of these stores: from the next one if that fails, or if a checksum differs. It is done when file and folder
    /// are synced.
    Copy(u64, Part, Vec<u64>),
    /// Read it whole and compare the checksums. It is done if all are right.
    Check(u64, Part),
    /// As [`Job::Check`]. Delete it if one is wrong.
    CheckOrDelete(u64, Part),
    /// Delete it.
    Delete(u64),
    /// Move it out of the way, to where people can find it.
    Aside(u64),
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
    listed: BTreeMap<u64, bool>,
    /// The disk comes from another cluster, or from before the state was restored. What it had when this store started is moved aside
    /// where the log does not want it, and not deleted. False after the first walk.
    is_foreign_disk: bool,
    /// Parts that have arrived, and of which the log may not say yet that they are here.
    arrived: BTreeSet<u64>,

    /// A *walk* goes through all ids, page by page. The first id of its present page; `None` between two walks.
    page_from: Option<u64>,
    /// The last id of that page.
    page_to: u64,
    walk_ended: Duration,
    /// This walk copies only parts that at most so many reachable stores hold. With [`COPIES`] it is a full walk, which does everything.
    most_holders: usize,
    /// What the log says about the parts of the page.
    page: BTreeMap<u64, Part>,
    /// Parts on the disk of which the page does not say that this store holds them.
    unrecorded: BTreeSet<u64>,
    /// What is to be done on this page, each with what the log is to hear when it is done.
    jobs: Vec<(Job, Option<Take>)>,

    /// The next report. It is sent until it is answered.
    report: Report,
    next_report: Duration,
    /// A report was sent, and no answer has come since.
    is_report_in_doubt: bool,
    /// The last task was to send it.
    was_report_sent: bool,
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
            page_from: Some(0),
            report,
            ..Self::default()
        }
    }

    /// Takes the result of the last task, and says what to do next. `now` is any clock that only goes forward.
    ///
    /// One round handles one page of part ids, and its steps are in the order of the arms below: look around, report to the log if
    /// there is a reason, ask the log for the page, list the same ids on the disk, ask what may be deleted, and do the jobs.
    pub fn next(&mut self, now: Duration, done: Done) -> Task {
        let was_report_sent = mem::take(&mut self.was_report_sent);
        // Each task has a result of its own kind, which tells how far the round is.
        match done {
            Done::Nothing => Task::LookAround,
            Done::Around(around) => {
                self.around = around;
                self.arrived.extend(mem::take(&mut self.around.arrived));
                self.note_missing_stores(now);
                self.begin_walk_if_due(now);
                self.report_if_due(now)
            }
            // The log has taken the report.
            Done::Answer(Reply::Done(())) => {
                (self.is_report_in_doubt, self.next_report) = (false, now + self.pace.report);
                self.report.takes.clear();
                self.report.lacks.clear();
                self.ask_for_page(now)
            }
            // The log knows a later start of this store.
            Done::Answer(Reply::Refused(_)) if was_report_sent => Task::StartAgain,
            Done::Answer(Reply::Parts(page)) => {
                self.page = page.parts.into_iter().map(|it| (it.id, it.part)).collect();
                self.page_to = page.to;
                Task::List(self.page_from.unwrap_or(0), self.page_to, RECORDS)
            }
            Done::Disk(disk) => self.compare_with_page(now, &disk),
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

    fn note_missing_stores(&mut self, now: Duration) {
        let ids = self.around.stores.iter().map(|store| store.id);
        let since = |id: u64| (id, *self.missing.get(&id).unwrap_or(&now));
        self.missing = ids.filter(|id| !self.can_reach(*id)).map(since).collect();
    }

    /// When the copies of a store that has been missing since this time are made anew: later, if others vanished with it.
    fn repair_begins(&self, since: Duration) -> Duration {
        let is_near = |other: &&Duration| other.abs_diff(since) < self.pace.gone;
        match self.missing.values().filter(is_near).count() {
            0 | 1 => since + self.pace.gone,
            _ => since + self.pace.gone_together,
        }
    }

    /// Begins a walk through all parts, or begins the present one again, if a missing store was given up, if the list of stores has
    /// changed, or if the last walk was long ago.
    fn begin_walk_if_due(&mut self, now: Duration) {
        let is_given_up = |id: &u64| self.repair_begins(self.missing[id]) <= now;
        let given_up: BTreeSet<u64> = self.missing.keys().copied().filter(is_given_up).collect();
        let stores = &self.around.stores;
        let listed = BTreeMap::from_iter(stores.iter().map(|it| (it.id, it.leaving)));
        // The pause is short while somebody waits until a store that leaves is empty: an upload may have brought it more. It is also
        // short on a full disk, where deleted files make room.
        let is_emptying = stores.iter().any(|it| it.leaving && self.can_reach(it.id));
        let pause = match is_emptying || !self.has_room(0) {
            true => self.pace.report,
            false => self.pace.walk,
        };
        let is_walking = self.page_from.is_some();
        if !given_up.is_subset(&self.given_up) {
            // Parts with a single copy come first, in the whole index.
            self.begin_walk(1);
        } else if is_walking && listed != self.listed {
            // The parts that this walk has passed may belong to other stores now.
            self.begin_walk(self.most_holders);
        } else if !is_walking && (listed != self.listed || now >= self.walk_ended + pause) {
            self.begin_walk(COPIES);
        }
        (self.given_up, self.listed) = (given_up, listed);
    }

    fn begin_walk(&mut self, most_holders: usize) {
        (self.page_from, self.most_holders) = (Some(0), most_holders);
    }

    /// Sends a report to the log if there is news, if it is time, or if the last one had no answer. Otherwise the round goes on.
    ///
    /// A report without an answer may still get into the log at any time, and make this store the holder of a part that it has deleted
    /// since. So nothing goes on before a report with a higher number (`turn`) has an answer: from then on the log refuses earlier ones.
    fn report_if_due(&mut self, now: Duration) -> Task {
        let missing: Vec<u64> = self.missing.keys().copied().collect();
        let repairs = self.missing.values().map(|it| self.repair_begins(*it));
        let repair_in = repairs.min().unwrap_or(now).saturating_sub(now);
        let report = &mut self.report;
        let has_news =
            !report.takes.is_empty() || !report.lacks.is_empty() || report.missing != missing;
        if !self.is_report_in_doubt && !has_news && now < self.next_report {
            return self.ask_for_page(now);
        }
        report.missing = missing;
        report.repair_in = repair_in.as_millis().try_into().unwrap_or(u64::MAX);
        (report.bytes, report.free) = self.around.disk;
        report.turn += 1;
        // `test_removes_rule!` is true only in a test that takes this rule out.
        (self.is_report_in_doubt, self.was_report_sent) =
            (!test_removes_rule!(ReportsInOrder), true);
        Task::Send(report.clone())
    }

    /// Between two walks there is no page, and only the parts that have arrived are looked at.
    fn ask_for_page(&mut self, now: Duration) -> Task {
        self.unrecorded.clear();
        self.jobs.clear();
        match self.page_from {
            Some(from) => Task::Ask(Question::PartsFrom(from)),
            None => self.ask_for_fates(now),
        }
    }

    /// Compares what the log says about a page of parts with the same ids on the disk. It notes the parts that this store has lost, that
    /// it should copy, and that it should read again; then the log is asked about those that are on the disk without being recorded.
    fn compare_with_page(&mut self, now: Duration, disk: &[OnDisk]) -> Task {
        // If the list of the disk was cut off, the page ends there, too.
        if let Some(last) = disk.last().filter(|_| disk.len() >= RECORDS) {
            self.page_to = last.id;
        }
        let mut page = mem::take(&mut self.page);
        page.retain(|id, _| *id <= self.page_to);
        let unread_for = BTreeMap::from_iter(disk.iter().map(|part| (part.id, part.unread)));
        self.unrecorded.extend(unread_for.keys());
        let is_full_walk = self.most_holders >= COPIES;
        for (id, part) in page {
            let is_holder = part.is_on(self.store);
            if is_holder {
                self.unrecorded.remove(&id);
            }
            match unread_for.get(&id) {
                // It is not on the disk.
                None if is_holder => self.report.lacks.push(id),
                None => self.plan_copy(id, part),
                Some(unread) if is_holder && is_full_walk && *unread >= self.pace.read => {
                    self.jobs.push((Job::Check(id, part), None));
                }
                Some(_) => {}
            }
        }
        self.ask_for_fates(now)
    }

    /// Plans to copy a part, if this store should hold it, and it is the turn of parts with so many holders.
    fn plan_copy(&mut self, id: u64, part: Part) {
        let mut from = part.holders.clone();
        from.retain(|holder| self.around.reachable.contains(holder));
        let is_its_turn = self.most_holders >= COPIES || from.len() <= self.most_holders;
        if !from.is_empty()
            && is_its_turn
            && self.has_room(part.size)
            && let Some(take) = self.wish_to_hold(id, &part)
        {
            self.jobs.push((Job::Copy(id, part, from), Some(take)));
        }
    }

    /// Whether this store should hold a part, and whose place it takes.
    fn wish_to_hold(&self, id: u64, part: &Part) -> Option<Take> {
        let holds = |store: &Store| part.holders.contains(&store.id);
        let due = preferred_stores(id, &self.around.stores)
            .into_iter()
            .filter(|store| !self.given_up.contains(&store.id))
            .filter(|store| holds(store) || has_room(store.bytes, store.free, FULL_FOR_REPAIR));
        let due: Vec<u64> = due.map(|store| store.id).take(COPIES).collect();
        let others = part.holders.iter().filter(|holder| !due.contains(holder));
        let instead_of = others.max_by_key(|holder| !self.around.reachable.contains(holder));
        let is_wanted = part.holders.len() < COPIES || instead_of.is_some();
        (due.contains(&self.store) && is_wanted).then(|| take(id, part, instead_of.copied()))
    }

    /// Asks what may be deleted. The disk was read before, so a part that gets its name meanwhile is not taken for garbage.
    fn ask_for_fates(&mut self, now: Duration) -> Task {
        let room = RECORDS.saturating_sub(self.unrecorded.len());
        self.unrecorded.extend(self.arrived.iter().rev().take(room));
        if self.unrecorded.is_empty() {
            return self.begin_jobs(now);
        }
        let (store, parts) = (self.store, self.unrecorded.iter().copied().collect());
        Task::Ask(Question::MayDelete(MayDelete { store, parts }))
    }

    /// Decides about a part that is on the disk, and of which this store did not know that it holds it. `disposal` is what the log says:
    /// whether the store may delete it, whether its file was deleted (`ended`), and its record. Returns a job, with what to ask of the log
    /// when the job has succeeded. `None`: the part stays for now.
    fn job_for_unrecorded(&mut self, id: u64, disposal: Disposal) -> Option<(Job, Option<Take>)> {
        let is_new = self.arrived.contains(&id);
        // Otherwise its writer has not finished, and the log is asked again soon.
        if disposal.may_delete || disposal.part.is_some() {
            self.arrived.remove(&id);
        }
        let delete = (Job::Delete(id), None);
        if !disposal.may_delete {
            // A deleted file stays for running downloads only while there is room.
            return (disposal.ended && !self.has_room(0)).then_some(delete);
        }
        // It is from another cluster, even if the log knows its id. `test_removes_rule!` is true only in a test that takes this rule out.
        if self.is_foreign_disk && !is_new && !test_removes_rule!(StrangersAside) {
            return Some((Job::Aside(id), None));
        }
        let Some(part) = disposal.part.filter(|_| !disposal.ended) else {
            return Some(delete);
        };
        // Others hold it. This copy is offered if it is needed, and is deleted only when they surely have theirs.
        let offer = match part.holders.len() < COPIES {
            true => Some(take(id, &part, None)),
            false => self.wish_to_hold(id, &part),
        };
        match offer {
            Some(_) => Some((Job::CheckOrDelete(id, part), offer)),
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

    /// Hands the most urgent jobs of this page to the host: as many as have about [`BYTES_AT_ONCE`]. Deletions make room, and come
    /// first. Then come copies, those with the fewest sources first, and then checks. Without jobs, the walk goes on.
    fn begin_jobs(&mut self, now: Duration) -> Task {
        if self.jobs.is_empty() {
            return self.turn_page(now);
        }
        self.jobs.sort_by_key(|(job, _)| match job {
            Job::Delete(_) | Job::Aside(_) => 0,
            Job::Copy(_, _, sources) => sources.len(),
            Job::Check(..) | Job::CheckOrDelete(..) => COPIES,
        });
        let (mut begun, mut bytes) = (Vec::new(), 0);
        while bytes < BYTES_AT_ONCE
            && let Some((job, _)) = self.jobs.get(begun.len())
        {
            if let Job::Copy(_, part, _) | Job::Check(_, part) | Job::CheckOrDelete(_, part) = job {
                bytes += part.size;
            }
            begun.push(job.clone());
        }
        Task::Work(begun)
    }

    /// Notes for the next report what came of the jobs. `results` says for the first of them whether each has succeeded; the others were
    /// not begun. If there are such others, the same page is done again, unless nothing has succeeded: that might go on for ever.
    fn finish_jobs(&mut self, now: Duration, results: &[bool]) -> Task {
        let jobs = mem::take(&mut self.jobs);
        let has_more_jobs = results.len() < jobs.len();
        for ((job, take), has_succeeded) in jobs.into_iter().zip(results) {
            match job {
                // This store has a good copy, and asks to become a holder.
                Job::Copy(id, ..) | Job::CheckOrDelete(id, _) if *has_succeeded => {
                    self.report.takes.extend(take);
                    // If another store was quicker, the log refuses: so look soon what has become of it.
                    self.arrived.insert(id);
                }
                Job::Check(id, _) if !has_succeeded => self.report.lacks.push(id),
                _ => {}
            }
        }
        match has_more_jobs && results.contains(&true) {
            true => Task::LookAround,
            false => self.turn_page(now),
        }
    }

    /// Goes to the next page of the walk through all part ids. After the last page, a walk for parts with few holders is followed by one
    /// for parts with more. The last is the full walk, and after that the keeper rests.
    fn turn_page(&mut self, now: Duration) -> Task {
        if self.page_from.is_none() {
            // No walk goes on.
            return Task::Rest(self.pace.rest);
        }
        if self.page_to < u64::MAX {
            self.page_from = Some(self.page_to + 1);
            return Task::LookAround;
        }
        // The whole disk has been compared with the log, so others may rely on this store.
        self.report.compared = true;
        if self.most_holders >= COPIES {
            (self.page_from, self.walk_ended) = (None, now);
        } else if self.given_up.is_empty() {
            // No store is lost, so no part is more urgent than others.
            self.begin_walk(COPIES);
        } else {
            self.begin_walk(self.most_holders + 1);
        }
        // What came from another cluster lies aside now.
        match mem::take(&mut self.is_foreign_disk) {
            true => Task::EnterCluster,
            false => Task::LookAround,
        }
    }
}

/// Asks that this store become a holder of a part: instead of another one, or in addition.
fn take(id: u64, part: &Part, instead_of: Option<u64>) -> Take {
    Take {
        part: id,
        holders: part.holders.clone(),
        instead_of: instead_of.unwrap_or(0),
    }
}
