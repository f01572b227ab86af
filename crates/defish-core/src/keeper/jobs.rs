//! Gives the jobs of a page to the host, the most urgent first, and takes their results.

use std::{mem, time::Duration};

use super::{Around, Job, Keeper, Task, is_away};
use super::{offers::request_to_hold, pace::LEAST_COUNTED_BYTES};
use crate::{limits::COPIES, model::Take};

/// One task ends when so many bytes were copied or checked, so that reports and deletions need not wait for long.
pub(super) const BYTES_AT_ONCE: u64 = 256 << 20;

/// So many small copies are made at the same time.
const SMALL_COPIES_AT_ONCE: usize = 16;

/// Cuts the jobs of a task into groups. The host does the jobs of a group at the same time, and the groups in order. Only small copies
/// share a group: they spend most of their time in syncs, and can share those.
pub fn in_groups(jobs: &[Job]) -> Vec<&[Job]> {
    let runs = jobs.chunk_by(|one, next| is_small_copy(one) && is_small_copy(next));
    Vec::from_iter(runs.flat_map(|run| run.chunks(SMALL_COPIES_AT_ONCE)))
}

fn is_small_copy(job: &Job) -> bool {
    matches!(job, Job::Copy(_, part, _) if part.size <= LEAST_COUNTED_BYTES)
}

impl Keeper {
    /// Chooses the next repair jobs for this node's disk, and returns them as a task for the caller to perform. Each job is about one
    /// *part* (a piece of a file). A task reads or copies only about [`BYTES_AT_ONCE`], so that reports and deletions need not wait
    /// long. If no job is left, the scan of the file index goes on to its next page.
    pub(super) fn begin_jobs(&mut self, now: Duration) -> Task {
        self.jobs
            .retain(|(job, _)| !self.failed.contains(&job.id()));
        self.postpone_moves_if_unreachable();
        if self.jobs.is_empty() {
            return self.advance_walk(now);
        }
        // The most urgent first. Removals (`Aside` moves a part to another folder) are quick. Then come the copies, those with the
        // fewest sources first. Verifications rank like a part that has all its `COPIES`.
        let rank = |job: &Job| match job {
            Job::Delete(_) | Job::Aside(..) => 0,
            Job::Copy(_, _, sources) => sources.len(),
            Job::Check(..) | Job::CheckArrived(..) | Job::Identify(..) => COPIES,
        };
        // Small copies of one rank stay together, so that they fill their groups. They come first, because checks of new parts have
        // the same rank as a move, and more of those may come all the time.
        self.jobs
            .sort_by_key(|(job, _)| (rank(job), !is_small_copy(job)));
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
    pub(super) fn finish_jobs(&mut self, now: Duration, results: &[bool]) -> Task {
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
}
