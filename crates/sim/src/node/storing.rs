//! Writes to the log in groups, as the disk thread of the daemon does: everything that has arrived during the
//! last sync is the next group. If the disk is full, the writes are repeated one by one. Any other error ends
//! the process (rule: failed sync).

use std::collections::VecDeque;

use raft_core::{Input, Write};
use raft_disk::WriteError;

use super::process::Process;
use super::{Ending, NodeEnv, Note, Task};
use crate::world::Micros;

/// How long the node waits before it tries a full disk again: `FULL_RETRY` in the daemon.
const FULL_RETRY: Micros = 500_000;

/// If nothing is written for this time, the log notes that everything is durable: `IDLE_MARK` in the daemon.
const IDLE_MARK: Micros = 1_000_000;

/// The shortest and the longest time for a group while the disk is slow.
const SLOW_SYNC: (Micros, Micros) = (200_000, 800_000);

/// Writes that wait for the disk.
#[derive(Default)]
pub(super) struct Storing {
    pub queue: VecDeque<Write>,
    /// The group that is being written.
    group: Vec<Write>,
    /// How many groups were written so far.
    written: u64,
    /// The disk was full: the next writes are tried one by one.
    one_by_one: bool,
}

impl Process {
    pub(super) fn submit(&mut self, env: &mut NodeEnv, write: Write) {
        self.storing.queue.push_back(write);
        if self.storing.group.is_empty() {
            self.begin_group(env, 0);
        }
    }

    /// Begins the next group commit on the simulated disk: takes all writes that wait, or only one after the disk
    /// was full, and schedules the moment at which they are stored. That takes a random time, which is longer
    /// while a fault makes the disk slow or lets it hang, plus `extra_delay`.
    fn begin_group(&mut self, env: &mut NodeEnv, extra_delay: Micros) {
        let storing = &mut self.storing;
        let max_writes = if storing.one_by_one { 1 } else { usize::MAX };
        let count = storing.queue.len().min(max_writes);
        storing.group.extend(storing.queue.drain(..count));
        if !storing.group.is_empty() {
            let now = env.host.world_time();
            let hangs_for = env.stalled_until.saturating_sub(now);
            let sync = match now < env.slow_until {
                true => SLOW_SYNC,
                false => env.tuning.sync,
            };
            let wait = env.draw(sync) + extra_delay;
            env.host.after(wait + hangs_for, Task::Stored);
        }
    }

    /// The simulated time for a group commit has passed: writes the group to the log, begins the next group, and
    /// tells the Raft core what is on the disk now. While a fault lets the disk hang, this is put off. If the
    /// disk is full, the writes are tried again later, one by one. If the disk fails, the process ends.
    /// `Note::WriteInDoubt` tells the checkers that the writes may be on the disk or not.
    pub(super) fn stored(&mut self, env: &mut NodeEnv) {
        let hangs_for = env.stalled_until.saturating_sub(env.host.world_time());
        if hangs_for > 0 {
            return env.host.after(hangs_for, Task::Stored);
        }
        let group = std::mem::take(&mut self.storing.group);
        match self.store.write(&group) {
            Ok(report) => {
                self.storing.written += 1;
                self.storing.one_by_one = false;
                env.note(Note::Stored(group));
                // The "witness" is a file on another disk, by which a later start notices that the log is gone. It must exist
                // before the first write is acknowledged.
                if let Err(failure) = self.witness.begin() {
                    return env.end(Ending::Failed(failure.to_string()));
                }
                if self.storing.queue.is_empty() {
                    // If no write follows for a while, add a mark to the log that this group is complete. With that mark a
                    // later start can tell damage in this group from a write that a crash has cut off.
                    // The task gets the number of this group, and does nothing if another group was written meanwhile.
                    let group_number = self.storing.written;
                    env.host.after(IDLE_MARK, Task::MarkDurable(group_number));
                }
                self.begin_group(env, 0); // 0: without extra delay.
                self.step(env, Input::Persisted(report));
            }
            Err(WriteError::Full(_)) => {
                env.note(Note::WriteInDoubt);
                env.trace(|| "the disk is full".to_owned());
                for write in group.into_iter().rev() {
                    self.storing.queue.push_front(write);
                }
                // As in the daemon: a single write may still fit where the whole group does not.
                self.storing.one_by_one = true;
                self.begin_group(env, FULL_RETRY);
            }
            // A write or a sync has failed, so the log cannot be used any more.
            Err(error @ WriteError::Poisoned(_)) => {
                env.note(Note::WriteInDoubt);
                env.end(Ending::Failed(error.to_string()));
            }
            Err(error) => env.report_bug(error.to_string()),
        }
    }

    pub(super) fn mark(&mut self, written: u64) {
        if self.storing.written == written && self.storing.group.is_empty() {
            self.store.mark();
        }
    }

    /// The power is about to fail during this write. It decides how much of the group reaches the disk.
    pub(super) fn write_in_dying(&mut self, env: &mut NodeEnv) {
        let mut group = std::mem::take(&mut self.storing.group);
        if group.is_empty() {
            return;
        }
        group.extend(self.storing.queue.drain(..));
        if self.store.write(&group).is_ok() {
            env.note(Note::Stored(group));
        } else {
            env.note(Note::WriteInDoubt);
        }
    }
}
