//! Lets the parts that arrive at about the same time share their syncs (group commit), and ends the process if a sync fails.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant};

use super::arriving::{Arriving, Caller, NotStored, WholePart};

/// Files that are synced one by one. If more are waiting, the whole disk is synced: that takes as long as two or three files, unless
/// other programs have written much.
const MAX_SEPARATE_SYNCS: usize = 3;

/// The longest time that a part waits for others, so that they share their syncs.
const GROUP_WAIT_MAX: Duration = Duration::from_millis(10);

/// With this empty file, a process that ends after a failed sync tells the next one. That one removes it with the rest of `incoming`.
pub const SYNC_FAILED: &str = "incoming/sync-failed";

/// The file systems whose syncs are known to do all that they promise, by their numbers in `statfs`: ext4, XFS and btrfs. Others may
/// report success for a sync that they have ignored, so there each part is synced by itself, before and after it gets its name.
const KNOWN_FILE_SYSTEMS: [u32; 3] = [0xEF53, 0x5846_5342, 0x9123_683E];

/// The thread that makes uploaded *parts* (pieces of files) durable, until `queue` is closed. `folder` is that of the whole store.
///
/// A part needs two syncs: its file is synced, then hard-linked into `parts`, and then that folder is synced. To share syncs among
/// parts, each round syncs the files of the new parts (`written`) together with the links of the previous round (`linked`).
pub fn sync_parts_in_rounds(folder: &Path, parts: &File, queue: &Receiver<WholePart>) {
    // Old Linux kernels do not report errors of `syncfs`, so it is not used on them.
    let release = fs::read_to_string("/proc/sys/kernel/osrelease");
    let is_known = file_system_of(parts).is_some_and(|it| KNOWN_FILE_SYSTEMS.contains(&it));
    let may_sync_whole_disk = is_known && release.is_ok_and(|it| reports_sync_errors(&it));
    let mut linked: Vec<(Arriving, Caller, Result<(), NotStored>)> = Vec::new();
    let mut load = Load::default();
    loop {
        let mut written = Vec::new();
        let write = |(mut part, last_pieces, caller): WholePart| {
            let result = part.write(&last_pieces).and_then(|()| part.check());
            match result {
                Ok(()) => written.push((part, caller)),
                failed => part.tell_result(caller, failed),
            }
        };
        // Wait for new parts only if no link is waiting for its sync.
        if linked.is_empty() {
            let Ok(first) = queue.recv() else { return };
            load.take_group(first, queue).for_each(write);
        } else {
            queue.try_iter().for_each(write);
        }
        // Large parts are synced already.
        let unsynced = written.iter_mut().map(|(part, _)| part);
        let unsynced = Vec::from_iter(unsynced.filter(|it| !it.is_synced()));
        let begun = Instant::now();
        // A failed sync ends the process, because a retry could report success for lost data.
        if unsynced.len() > MAX_SEPARATE_SYNCS && may_sync_whole_disk {
            exit_unless_synced(folder, sync_whole_disk(parts));
        } else {
            unsynced.into_iter().for_each(Arriving::sync_or_exit);
            if !is_known {
                // mergerfs and bindfs ignore a folder's sync. If the file system below has a journal, this commits the new name.
                linked.iter_mut().for_each(|(part, ..)| part.sync_or_exit());
            }
            if !linked.is_empty() {
                exit_unless_synced(folder, parts.sync_all());
            }
        }
        load.note_round(written.len() + linked.len(), begun.elapsed());
        for (part, caller, result) in linked.drain(..) {
            part.tell_result(caller, result);
        }
        // A name that exists already may not be synced either, so a failure waits for the next round, too.
        for (part, caller) in written {
            let result = part.link();
            linked.push((part, caller, result));
        }
    }
}

/// What the thread had to do in its last busy period. This decides how long the first part after that waits for others.
///
/// Clients that get their answers together send their next parts at about the same time. If the first of these were synced at once, the
/// group would fall apart, and cost more syncs, here and in the Raft log.
#[derive(Default)]
struct Load {
    /// The most parts in one round.
    parts: usize,
    /// Twice the longest time that a round has synced, because one more group would cost two rounds. So it is short on a fast disk.
    wait: Duration,
}

impl Load {
    fn note_round(&mut self, parts: usize, sync_time: Duration) {
        // Files that are synced one by one gain too little from waiting.
        if parts <= MAX_SEPARATE_SYNCS {
            return;
        }
        self.parts = self.parts.max(parts);
        self.wait = self.wait.max(2 * sync_time).min(GROUP_WAIT_MAX);
    }

    /// Returns `first` and all that is in `queue`, and waits a little if these are fewer parts than last time. Forgets that load.
    fn take_group<T>(&mut self, first: T, queue: &Receiver<T>) -> impl Iterator<Item = T> {
        let (Load { parts, wait }, begun) = (std::mem::take(self), Instant::now());
        let time_left = move || wait.saturating_sub(begun.elapsed());
        let expected = (1..parts).map_while(move |_| queue.recv_timeout(time_left()).ok());
        [first].into_iter().chain(expected).chain(queue.try_iter())
    }
}

/// The number by which `statfs` names the file system of `folder`.
fn file_system_of(folder: &File) -> Option<u32> {
    rustix::fs::fstatfs(folder).ok().map(|it| it.f_type as u32)
}

/// Syncs all files and names on the file system of `folder`.
///
/// # Errors
/// When the disk fails.
pub fn sync_whole_disk(folder: &File) -> io::Result<()> {
    rustix::fs::syncfs(folder)?;
    if file_system_of(folder) == Some(config::FUSE) {
        // FUSE does not pass `syncfs` on. This reaches the disks below it, too, but reports no errors.
        rustix::fs::sync();
    }
    // On ext4 without a journal, `syncfs` writes inodes after it has flushed the disk's cache. This flushes the cache again.
    folder.sync_all()
}

/// Whether this release of Linux reports it when a sync of the whole disk has failed.
fn reports_sync_errors(release: &str) -> bool {
    // Linux does since 5.8.
    let mut numbers = release.split('.').map(|it| it.parse().unwrap_or(0));
    (numbers.next(), numbers.next()) >= (Some(5), Some(8))
}

/// Syncs a file, or the names in a folder.
pub fn sync_path(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Looks at what came of a sync. After a failure the system may have forgotten what it could not write, and the next attempt would
/// say that all is well. So the process ends, and reads the disk again when it starts. It leaves a note in the `folder` of the store.
/// Without that, the next process would look healthy, take the next upload, and end again.
pub fn exit_unless_synced(folder: &Path, result: io::Result<()>) {
    if let Err(error) = result {
        output::complain(format_args!(
            "[DEFISH] the disk could not keep what was written: {error}. The parts that were arriving are not stored. This \
             process ends, and begins again with what is on the disk"
        ));
        // A disk that cannot take the note is probably read-only or full, which the next process sees by itself.
        let _ = File::create(folder.join(SYNC_FAILED));
        output::exit(1);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn a_group_waits_for_missing_parts_until_its_deadline_and_only_once() {
        let ((sender, queue), mut load) = (mpsc::channel(), Load::default());
        load.note_round(MAX_SEPARATE_SYNCS, Duration::from_secs(60));
        load.note_round(9, Duration::from_micros(50));
        assert_eq!(load.wait, Duration::from_micros(100));
        load.note_round(8, Duration::from_secs(60));
        assert_eq!((load.parts, load.wait), (9, GROUP_WAIT_MAX));
        sender.send(2).unwrap();
        let begun = Instant::now();
        assert_eq!(Vec::from_iter(load.take_group(1, &queue)), [1, 2]);
        assert!(begun.elapsed() >= GROUP_WAIT_MAX);
        assert_eq!((load.parts, load.wait), (0, Duration::ZERO));
    }

    #[test]
    fn a_group_that_is_as_large_as_the_last_one_does_not_wait() {
        for (parts, arrived) in [(0, 1), (1, 1), (3, 3), (3, 5)] {
            let ((sender, queue), wait) = (mpsc::channel(), Duration::from_secs(60));
            (1..arrived).for_each(|it| sender.send(it).unwrap());
            let (mut load, begun) = (Load { parts, wait }, Instant::now());
            assert!(load.take_group(0, &queue).eq(0..arrived));
            assert!(begun.elapsed() < wait);
        }
    }

    #[test]
    fn the_wait_ends_when_the_missing_part_comes() {
        // Without a buffer, `try_send` succeeds only while the receiver waits.
        let ((sender, queue), wait) = (mpsc::sync_channel(0), Duration::from_secs(60));
        std::thread::spawn(move || {
            while sender.try_send(2) == Err(mpsc::TrySendError::Full(2)) {
                std::thread::yield_now();
            }
        });
        assert!(Load { parts: 2, wait }.take_group(1, &queue).eq([1, 2]));
    }

    #[test]
    fn a_sync_of_the_whole_disk_includes_an_fsync() {
        // This file system accepts `syncfs`, and refuses `fsync`.
        let folder = File::open("/proc").unwrap();
        rustix::fs::syncfs(&folder).unwrap();
        assert!(sync_whole_disk(&folder).is_err());
    }

    #[test]
    fn old_systems_do_not_tell() {
        let told = [
            "4.19.0-27-amd64",
            "5.7.1",
            "5.8.0",
            "5.10.0-1",
            "6.1.0",
            "?",
        ]
        .map(reports_sync_errors);
        assert_eq!(told, [false, false, true, true, true, false]);
    }
}
