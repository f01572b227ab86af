//! Whether a disk takes new parts, and how much room it has for them.

use std::io;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use rustix::fs::{Access, StatVfs, access, statvfs};
use wire::listen::descriptors;

use super::{Disk, WRITE_DEADLINE};
use crate::locked;

/// A disk that has refused a part counts as full for so long. Then it gets parts again, which shows whether somebody has mended it.
pub const FULL_AFTER_FAILED_WRITE: Duration = Duration::from_secs(300);

/// When a write began to wait for the disk. It lives until the write has ended, also if its caller has given up.
pub type WriteTimer = Arc<Instant>;

impl Disk {
    /// Whether this process can make files here. It cannot if the disk is read-only, or the folders belong to another user. Other
    /// causes, such as a quota or a file system without hard links, show only when a write fails.
    pub(super) fn is_writable(&self, now: Instant) -> bool {
        let allows = |name| access(self.folder.join(name), Access::WRITE_OK).is_ok();
        !self.has_failed_lately(now) && allows("incoming") && allows("parts")
    }

    /// Call this before a write, and drop the result after it.
    pub(super) fn time_write(&self) -> WriteTimer {
        let mut writes = locked(&self.writes);
        let timer = Arc::new(Instant::now());
        writes.retain(|it| it.strong_count() > 0);
        writes.push(Arc::downgrade(&timer));
        timer
    }

    /// Whether a part has waited longer than [`WRITE_DEADLINE`], and still waits. Such a disk may answer reads, so its store does not
    /// count as away. It refuses new parts, and counts as full.
    pub fn do_writes_hang(&self) -> bool {
        let oldest = locked(&self.writes).iter().find_map(Weak::upgrade);
        oldest.is_some_and(|begun| begun.elapsed() >= WRITE_DEADLINE)
    }

    /// Logs an error if [`Disk::do_writes_hang`].
    pub fn log_hanging_write(&self) {
        if self.do_writes_hang() {
            let why = "a part has waited too long for the disk, which takes no new parts until that one is written";
            self.log_failure("write to", &self.folder, &io::Error::other(why));
        }
    }

    pub(super) fn has_failed_lately(&self, now: Instant) -> bool {
        locked(&self.write_failed).is_some_and(|at| now < at + FULL_AFTER_FAILED_WRITE)
    }

    /// Remembers the error of a write for [`Disk::is_writable`], unless that knows the cause already, and returns the error. Too many
    /// open files say nothing about the disk.
    pub(super) fn note_failed_write(&self, error: io::Error) -> io::Error {
        if !descriptors::are_short(&error) && self.is_writable(Instant::now()) {
            *locked(&self.write_failed) = Some(Instant::now());
            tracing::error!(
                "check this disk: a part was not written: {error}. The disk counts as full for {FULL_AFTER_FAILED_WRITE:?}"
            );
        }
        error
    }

    /// How many bytes the disk has in all, and how many count as free: see [`room_of`].
    ///
    /// # Errors
    /// When the system does not say.
    pub(super) fn room(&self) -> io::Result<(u64, u64)> {
        let about = statvfs(&self.folder).map_err(io::Error::from);
        let log = |error: &_| self.log_failure("read the free space of", &self.folder, error);
        Ok(room_of(&about.inspect_err(log)?))
    }

    /// As [`Disk::room`], for the log. A disk that takes no files counts as full: then uploads avoid it, and `defish status` warns.
    ///
    /// # Errors
    /// When the system does not say.
    pub fn room_to_report(&self) -> io::Result<(u64, u64)> {
        let (bytes, free) = self.room()?;
        let takes_parts = self.is_writable(Instant::now());
        Ok((bytes, if takes_parts { free } else { 0 }))
    }
}

/// How many bytes a file system has in all, and how many count as free.
///
/// Each part needs an inode, and ext4 has only one for each 16 KiB. So small files use up the inodes long before the bytes, and then
/// the log cannot make a file either. Therefore the share of free bytes is at most that of free inodes.
fn room_of(about: &StatVfs) -> (u64, u64) {
    // What is reserved for others is no room for this store.
    let all = about
        .f_blocks
        .saturating_sub(about.f_bfree)
        .saturating_add(about.f_bavail);
    // Some file systems have no limit of inodes, and say 0.
    let by_inodes = u128::from(all) * u128::from(about.f_favail);
    let by_inodes = by_inodes.checked_div(about.f_files.into());
    let free = by_inodes.unwrap_or(u128::MAX).min(about.f_bavail.into()) as u64;
    let bytes = |blocks: u64| blocks.saturating_mul(about.f_frsize);
    (bytes(all), bytes(free))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::assert_matches;
    use std::fs;
    use std::sync::Arc;

    use rustix::io::Errno;

    use super::*;
    use crate::disk::NotStored;
    use crate::disk::tests::store;

    #[test]
    fn a_disk_without_free_inodes_is_full() {
        let room = |inodes, free_inodes| {
            let mut about = statvfs("/").unwrap();
            (about.f_blocks, about.f_bfree, about.f_bavail) = (105, 85, 80);
            (about.f_frsize, about.f_files, about.f_favail) = (10, inodes, free_inodes);
            room_of(&about)
        };
        assert_eq!(room(200, 190), (1000, 800));
        assert_eq!(room(200, 10), (1000, 50));
        assert_eq!(room(0, 0), (1000, 800));
        assert_eq!(room(7, u64::MAX), (1000, 800));
    }

    #[tokio::test]
    async fn while_a_write_hangs_the_disk_refuses_parts() {
        let folder = tempfile::tempdir().unwrap();
        let disk = Arc::new(Disk::open(folder.path()).unwrap());
        let hang = || {
            let timer = Arc::new(Instant::now() - WRITE_DEADLINE);
            locked(&disk.writes).push(Arc::downgrade(&timer));
            timer
        };
        let timer = hang();
        assert_matches!(store(&disk, 1, b"meow").await, Err(NotStored::Hangs));
        assert!(disk.do_writes_hang());
        drop(timer);
        store(&disk, 1, b"meow").await.unwrap();
        assert!(disk.room_to_report().unwrap().1 > 0);

        // A dying disk often hangs first, and then fails.
        let timer = hang();
        disk.note_failed_write(Errno::IO.into());
        drop(timer);
        assert_eq!(disk.room_to_report().unwrap().1, 0);
    }

    #[tokio::test]
    async fn a_disk_that_has_refused_a_part_is_not_writable_for_a_while() {
        for broken in ["incoming", "parts"] {
            let folder = tempfile::tempdir().unwrap();
            let disk = Arc::new(Disk::open(folder.path()).unwrap());
            // As with a quota: the permissions allow a write, and it fails.
            fs::remove_dir(folder.path().join(broken)).unwrap();
            fs::write(folder.path().join(broken), "").unwrap();
            disk.note_failed_write(Errno::MFILE.into());
            assert!(disk.is_writable(Instant::now()));
            let refused = store(&disk, 1, b"meow").await;
            assert_matches!(refused, Err(NotStored::Disk(_)));
            assert!(!disk.is_writable(Instant::now()), "{broken}");
            assert_eq!(disk.room_to_report().unwrap().1, 0);
            let next = store(&disk, 2, b"meow").await;
            assert_matches!(next, Err(NotStored::FailedLately));
            assert!(disk.is_writable(Instant::now() + FULL_AFTER_FAILED_WRITE));
        }
    }
}
