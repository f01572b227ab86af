//! The folder of a store, with one file for each part.
//!
//! A part's file holds its bytes and, after them, a [`Label`]: whose they are, and their checksums. So a person can read a
//! disk that is left of a cluster, and a part that has arrived says by itself that it is whole.
//!
//! ```text
//! mark         who this store is, and to which cluster it belongs: another folder is another store
//! parts/       the parts, each by its id
//! incoming/    parts that are arriving: worth nothing after a restart
//! aside/       parts that the log does not know, or whose repair could not be synced, for a person to look at
//! ```

mod arriving;
mod aside;
mod mark;
mod room;
mod syncing;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::{self, File, FileTimes};
use std::io::{self, ErrorKind, IoSliceMut};
use std::ops::RangeInclusive;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::mpsc::{self, Sender};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant, SystemTime};

use anyhow::Context as _;
use bytes::Bytes;
use defish_core::keeper::OnDisk;
use defish_core::limits::{BLOCK_BYTES, FULL_FOR_UPLOADS, has_room};
use rustix::buffer::spare_capacity;
use rustix::fs::{Advice, CWD, Mode, OFlags, ResolveFlags, fadvise, openat2};
use rustix::io::{Errno, ReadWriteFlags, pread, preadv2};
use tokio::{sync::Semaphore, time::timeout};
use wire::{listen::descriptors, task::spawn_blocking};

use self::arriving::{ARRIVING_MAX, WholePart};
pub use self::arriving::{NotStored, WRITE_DEADLINE};
pub use self::aside::{id_aside, is_of_file_manager};
use self::mark::{NO_MARK, ids_in_mark, prepare};
use self::room::FULL_AFTER_FAILED_WRITE;
pub use self::syncing::sync_whole_disk;
use self::syncing::{SYNC_FAILED, exit_unless_synced, sync_parts_in_rounds, sync_path};
use crate::label::{Label, label_of};
use crate::locked;
use crate::probe::Probe;

/// How long a reader waits for this disk.
const READ_DEADLINE: Duration = Duration::from_secs(5);

/// So many calls of [`Disk::run`] have a thread at the same time.
const RUNNING_MAX: usize = 256;

/// The most threads that wait for the disk. If it hangs, they wait for ever, so the runtime needs more than these.
pub const THREADS_MAX: usize = RUNNING_MAX + ARRIVING_MAX;

/// The least time between two lines of [`Disk::log_failure`] about the same action.
const FAILURE_LOG_PAUSE: Duration = Duration::from_secs(300);

/// If a copy seems unread for 50 years, the keeper suspects damage, and checks it at once. A wrong clock must not cause that.
const UNREAD_MAX: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// See [`Disk::read_soon`].
const CACHED_READ_BYTES_MAX: usize = 64 << 10;

/// A piece of a part's file.
#[derive(Clone, Copy, PartialEq)]
pub enum Piece {
    /// Bytes with one checksum.
    Block,
    /// The end of the file.
    Label,
}

/// The ids of parts. The date of a part's last check is that of its file. It is here only if it could not be written there, because
/// the disk is read-only or the file belongs to another user.
type Ids = BTreeMap<u64, Option<SystemTime>>;

/// The folder of a store. Its functions wait for the disk.
pub struct Disk {
    folder: PathBuf,
    /// Who this store is.
    pub id: u64,
    /// The cluster to whose log the parts belong, as the mark has named it at the start; empty: none yet.
    cluster: Vec<u8>,
    /// The text that the mark should have, and since when. `None` while this process writes it.
    expected_mark: Mutex<Option<(String, Instant)>>,
    /// A sync has failed at this start, or the last process has ended because of one. So parts from before may be only in memory.
    pub has_sync_failed: bool,
    /// Says whether the disk hangs.
    pub probe: Probe,
    /// To the thread that stores parts which have come whole.
    to_store: Sender<WholePart>,
    /// See [`ARRIVING_MAX`].
    arriving: Arc<Semaphore>,
    /// See [`RUNNING_MAX`].
    running: Arc<Semaphore>,
    /// The ids of all parts whose names are synced.
    ids: Mutex<Ids>,
    /// Those that have come since somebody asked.
    arrived: Mutex<Vec<u64>>,
    /// The parts whose date [`Disk::note_suspect`] is writing now.
    marking: Mutex<BTreeSet<u64>>,
    /// See [`Disk::take_new_damage`].
    has_new_damage: AtomicBool,
    /// When the disk has last refused a part.
    write_failed: Mutex<Option<Instant>>,
    /// See [`Disk::time_write`]. The oldest comes first, and each part that arrives has at most one.
    writes: Mutex<Vec<Weak<Instant>>>,
    /// When [`Disk::log_failure`] has last written a line about each action.
    failure_logged: Mutex<BTreeMap<&'static str, Instant>>,
    /// Locked while this process has the folder.
    lock: File,
    /// The folder `parts` that this process syncs.
    parts_folder: Arc<File>,
}

impl Disk {
    /// Opens and locks the folder in which this node keeps *parts* (pieces of files), and starts the thread that writes new parts. A
    /// missing folder is created. The folder is called a *store*, and its [`mark`] identifies it.
    ///
    /// # Errors
    /// When the disk fails, or another process has the folder.
    pub fn open(folder: &Path) -> anyhow::Result<Disk> {
        let name = || folder.display().to_string();
        prepare(folder).with_context(|| format!("cannot use the folder {}", name()))?;
        if let Some(warning) = config::warning_about_file_system(folder) {
            tracing::warn!("{warning}");
        }
        // Lock the folder and not `mark`, because that file is replaced when the cluster's id is written.
        let lock = File::open(folder).with_context(name)?;
        lock.try_lock()
            .with_context(|| format!("another process has the folder {}", name()))?;
        let ids = ids_in(&folder.join("parts")).with_context(name)?;
        let mark = fs::read_to_string(folder.join("mark")).with_context(name)?;
        let (id, cluster) = ids_in_mark(&mark, !ids.is_empty())
            .with_context(|| format!("{}/mark {NO_MARK}", name()))?;
        let mut has_sync_failed = folder.join(SYNC_FAILED).exists();
        let (to_store, arriving) = mpsc::channel();
        let parts_folder = Arc::new(File::open(folder.join("parts")).with_context(name)?);
        // After a failed sync the store still serves: it may have the last copies. A disk that the kernel has made read-only because of
        // an error refuses every sync. The folder itself may be new, so its parent is synced, too.
        has_sync_failed |= folder.ancestors().take(2).try_for_each(sync_path).is_err();
        // This store will offer the parts that it finds. But the last process may have died before it had synced a name or a repair, and
        // a person may have copied parts here.
        has_sync_failed |= !ids.is_empty() && sync_whole_disk(&parts_folder).is_err();
        let (store, parts) = (folder.to_owned(), parts_folder.clone());
        std::thread::spawn(move || sync_parts_in_rounds(&store, &parts, &arriving));
        if has_sync_failed {
            tracing::error!(
                "check this disk: a sync has failed before this start. The disk counts as full for {FULL_AFTER_FAILED_WRITE:?}"
            );
        }
        let disk = Disk {
            folder: folder.to_owned(),
            id,
            cluster,
            expected_mark: Mutex::new(Some((mark, Instant::now()))),
            has_sync_failed,
            ids: Mutex::new(ids),
            // The ids of new parts, for the repair task.
            arrived: Mutex::default(),
            marking: Mutex::default(),
            has_new_damage: AtomicBool::default(),
            probe: Probe::start(folder.join("mark")),
            to_store,
            arriving: Arc::new(Semaphore::new(ARRIVING_MAX)),
            running: Arc::new(Semaphore::new(RUNNING_MAX)),
            write_failed: Mutex::new(has_sync_failed.then(Instant::now)),
            writes: Mutex::default(),
            failure_logged: Mutex::default(),
            lock,
            parts_folder,
        };
        // Free this room now, because the Raft log may need it to start. Even if another node uses the folder, it has no uploads
        // running on so full a disk.
        if (disk.room()).is_ok_and(|(bytes, free)| !has_room(bytes, free, FULL_FOR_UPLOADS)) {
            disk.clear_incoming().with_context(name)?;
        }
        Ok(disk)
    }

    /// Removes the temporary files of uploads that the last process did not finish. Call it before the store serves, but only when no
    /// other node is known to use the folder. A file that cannot be removed does no harm, and the store still serves its parts.
    ///
    /// # Errors
    /// When the folder `incoming` cannot be read.
    pub fn clear_incoming(&self) -> io::Result<()> {
        for unfinished in fs::read_dir(self.folder.join("incoming"))? {
            let _ = fs::remove_file(unfinished?.path());
        }
        Ok(())
    }

    /// Checks that the folder is still the one that was opened, with all that a store needs. A disk that fails passes this check.
    ///
    /// # Errors
    /// Somebody has removed something, or has mounted a disk here: this process would sync one disk, and write to another one. Also
    /// those of [`Disk::check_mark`].
    pub fn check_in_place(&self) -> io::Result<()> {
        let is_gone = |name| fs::exists(self.folder.join(name)).is_ok_and(|is_there| !is_there);
        let is_other = |name, opened: &File| {
            let folders = [fs::metadata(self.folder.join(name)), opened.metadata()];
            let folders = folders.map(|it| it.map(|it| (it.dev(), it.ino())));
            matches!(folders, [Ok(now), Ok(opened)] if now != opened)
        };
        let is_replaced = is_other(".", &self.lock) || is_other("parts", &self.parts_folder);
        if is_replaced || ["mark", "parts", "incoming"].into_iter().any(is_gone) {
            let what = "was replaced, or something in it was removed: the file store begins again";
            let folder = self.folder.display();
            return Err(io::Error::other(format!("{folder} {what}")));
        }
        self.check_mark()
    }

    fn path(&self, id: u64) -> PathBuf {
        self.folder.join("parts").join(format!("{id:016x}"))
    }

    /// Runs what waits for the disk without holding up others.
    ///
    /// # Errors
    /// Those of `work`.
    pub async fn run<T: Send + 'static>(
        self: &Arc<Disk>,
        work: impl FnOnce(&Disk) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        // Callers wait here, and not in Tokio's queue: that has no limit, and keeps the work of those who have given up.
        let (disk, permit) = (self.clone(), self.running.clone().acquire_owned().await);
        let running = spawn_blocking(move || {
            let _permit = permit;
            work(&disk)
        });
        running.await?
    }

    /// Reads some bytes of a part. The caller checks them: it has the checksums from the log.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] when there is no such part, [`ErrorKind::UnexpectedEof`] when it is too short. A part of this store that
    /// cannot be read is checked soon.
    pub fn read(&self, id: u64, from: u64, length: usize) -> io::Result<Bytes> {
        let file = File::open(self.path(id)).inspect_err(|error| {
            // A lack of file descriptors says nothing about the copy.
            if !descriptors::are_short(error) {
                let _ = self.note_suspect(id);
            }
        })?;
        let mut bytes = Vec::with_capacity(length);
        while bytes.len() < length {
            // To clear the memory first would take as long as to read.
            let at = from + bytes.len() as u64;
            let read = pread(&file, spare_capacity(&mut bytes), at);
            if matches!(read, Ok(0) | Err(_)) {
                let _ = self.note_suspect(id);
                read?;
                return Err(ErrorKind::UnexpectedEof.into());
            }
        }
        bytes.truncate(length);
        Ok(bytes.into())
    }

    /// As [`Disk::read`], without holding up others. A few bytes that the system has in memory are read at once: to wake a thread
    /// for them would cost more than the whole answer.
    ///
    /// # Errors
    /// Also [`ErrorKind::TimedOut`], so that another store is asked while this disk hangs.
    pub async fn read_soon(
        self: &Arc<Disk>,
        id: u64,
        from: u64,
        length: usize,
    ) -> io::Result<Bytes> {
        if let Some(bytes) = self.read_cached(id, from, length) {
            return Ok(bytes);
        }
        let read = self.run(move |disk| disk.read(id, from, length));
        timeout(READ_DEADLINE, read).await?
    }

    /// Reads without waiting. `None`: there are too many bytes, the system would have to ask the disk, or it is older than Linux 5.12.
    fn read_cached(&self, id: u64, from: u64, length: usize) -> Option<Bytes> {
        let mut bytes = (length <= CACHED_READ_BYTES_MAX).then(|| vec![0; length])?;
        let (flags, cached) = (OFlags::RDONLY | OFlags::CLOEXEC, ResolveFlags::CACHED);
        let file = openat2(CWD, self.path(id), flags, Mode::empty(), cached).ok()?;
        let buffer = &mut [IoSliceMut::new(&mut bytes)];
        let read = preadv2(file, buffer, from, ReadWriteFlags::NOWAIT).ok()?;
        (read == length).then(|| bytes.into())
    }

    /// Whether the part is on the list of this store. This does not ask the disk.
    pub fn has(&self, id: u64) -> bool {
        locked(&self.ids).contains_key(&id)
    }

    /// The parts with these ids, in order and at most so many. For each: how long ago it was written, or last found good.
    pub fn list(&self, ids: RangeInclusive<u64>, most: usize) -> Vec<OnDisk> {
        let copied = |(id, date): (&u64, &Option<SystemTime>)| (*id, *date);
        let ids = Ids::from_iter(locked(&self.ids).range(ids).take(most).map(copied));
        let now = SystemTime::now();
        let part = |(id, date): (u64, Option<SystemTime>)| {
            let file = fs::metadata(self.path(id)).and_then(|it| Ok((it.modified()?, it.len())));
            let known = |(of_file, bytes)| (unread_for(date.unwrap_or(of_file), now), bytes);
            // One that cannot be asked for is to be read now.
            let (unread, bytes) = file.map_or((Duration::MAX, 0), known);
            OnDisk { id, unread, bytes }
        };
        ids.into_iter().map(part).collect()
    }

    /// The parts that have arrived since the last call.
    pub fn take_arrived(&self) -> Vec<u64> {
        std::mem::take(&mut locked(&self.arrived))
    }

    /// Whether [`Disk::note_suspect`] has named a part of this store since the last call.
    pub fn take_new_damage(&self) -> bool {
        self.has_new_damage.swap(false, Relaxed)
    }

    /// Tells the operator that something cannot be done on this disk. The cause often lasts, so most calls are silent.
    pub fn log_failure(&self, action: &'static str, path: &Path, error: &io::Error) {
        let mut logged = locked(&self.failure_logged);
        let last = logged.get(action);
        if last.is_none_or(|at| at.elapsed() >= FAILURE_LOG_PAUSE) {
            logged.insert(action, Instant::now());
            tracing::error!("check this disk: cannot {action} {path:?}: {error}");
        }
    }

    /// Remembers the date of a part's last check: see [`Ids`].
    fn set_date(&self, id: u64, date: SystemTime) -> io::Result<()> {
        let written = File::open(self.path(id)).and_then(|it| set_file_date(&it, date));
        match &written {
            Err(error) if error.kind() == ErrorKind::NotFound => return written,
            Err(error) => self.log_failure("set the date of", &self.path(id), error),
            Ok(()) => {}
        }
        if let Some(in_memory) = locked(&self.ids).get_mut(&id) {
            *in_memory = written.is_err().then_some(date);
        }
        Ok(())
    }

    /// Asks the system to drop a part from its memory, so that a check reads the disk.
    ///
    /// # Errors
    /// When its file cannot be opened.
    pub fn drop_cached(&self, id: u64) -> io::Result<()> {
        let file = File::open(self.path(id))?;
        Ok(fadvise(file, 0, None, Advice::DontNeed)?)
    }

    /// Syncs a part that an earlier process has left, and its name.
    ///
    /// # Errors
    /// The part may be only in memory, as on a disk that the kernel has made read-only because of an error.
    pub fn sync_copy(&self, id: u64) -> io::Result<()> {
        let path = self.path(id);
        match sync_path(&path).and_then(|()| sync_path(&self.folder.join("parts"))) {
            // The check that follows notices that the file is gone, and takes it off the list.
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            // A lack of file descriptors says nothing about the disk.
            Err(error) if descriptors::are_short(&error) => Err(error),
            synced => synced.inspect_err(|error| self.log_failure("sync the copy", &path, error)),
        }
    }

    /// Remembers that a part was read whole and is good.
    ///
    /// # Errors
    /// When its file is gone.
    pub fn note_good(&self, id: u64) -> io::Result<()> {
        self.set_date(id, SystemTime::now())
    }

    /// Lets a part count as never checked. So the keeper reads it in its next walk, and repairs it if it is bad.
    ///
    /// # Errors
    /// When its file is gone.
    pub fn note_suspect(&self, id: u64) -> io::Result<()> {
        // One writer of the date is enough. On a frozen disk that write hangs, and each reader of the part would block a thread.
        if !locked(&self.marking).insert(id) {
            return Ok(());
        }
        let noted = self.set_date(id, SystemTime::UNIX_EPOCH);
        locked(&self.marking).remove(&id);
        // Also if its file is gone: a walk notices that without a date.
        let is_here = self.has(id);
        self.has_new_damage.fetch_or(is_here, Relaxed);
        noted
    }

    /// Writes good bytes over damaged ones, and syncs them. The part counts as never checked afterwards, since more may be damaged.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn overwrite(&self, id: u64, piece: Piece, at: u64, bytes: &[u8]) -> io::Result<()> {
        let file = File::options().write(true).open(self.path(id))?;
        // A write gives the file today's date. If that could not be undone, the copy would count as checked after a restart.
        set_file_date(&file, SystemTime::UNIX_EPOCH)?;
        let is_at_end = piece == Piece::Label || (bytes.len() as u64) < BLOCK_BYTES;
        let is_bad_sector = |error: &io::Error| Errno::from_io_error(error) == Some(Errno::IO);
        let is_end_unreadable = || label_of(&self.path(id)).is_err();
        match file.write_all_at(bytes, at) {
            // The last block and the label share a page, which the kernel must read to change only one of them. If the disk cannot
            // read it, the file gets a new end. The check that repairs the last block then also writes the label.
            Err(error) if is_at_end && is_bad_sector(&error) && is_end_unreadable() => {
                file.set_len(at)?;
                file.write_all_at(bytes, at)?;
            }
            written => written?,
        }
        if piece == Piece::Label {
            file.set_len(at + bytes.len() as u64)?;
        }
        set_file_date(&file, SystemTime::UNIX_EPOCH)?;
        // Otherwise the next process would write to the same bad place, and end again.
        let set_aside = |_: &io::Error| drop(self.set_aside(id));
        exit_unless_synced(&self.folder, file.sync_all().inspect_err(set_aside));
        Ok(())
    }

    /// The label of a part.
    ///
    /// # Errors
    /// See [`label_of`]. A part whose label is damaged is checked soon.
    pub fn label(&self, id: u64) -> io::Result<Label> {
        let label = label_of(&self.path(id));
        match &label {
            Err(it) if it.kind() == ErrorKind::InvalidData => _ = self.note_suspect(id),
            Err(it) if it.kind() != ErrorKind::NotFound && !descriptors::are_short(it) => {
                self.log_failure("read the end of", &self.path(id), it);
            }
            _ => {}
        }
        label
    }

    /// Removes a part; that there is none is fine.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn delete(&self, id: u64) -> io::Result<()> {
        let listed = locked(&self.ids).remove_entry(&id);
        match fs::remove_file(self.path(id)) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                // The file is still there. If it were not listed, it would never be deleted, and no new copy could get its name.
                locked(&self.ids).extend(listed);
                self.log_failure("delete", &self.path(id), &error);
                Err(error)
            }
            _ => Ok(()),
        }
    }
}

/// For how long a part counts as unread, if the date of its last check is `checked`. Either date may come from a wrong clock.
fn unread_for(checked: SystemTime, now: SystemTime) -> Duration {
    // See `Disk::note_suspect`. This must also work while the clock says 1970.
    if checked == SystemTime::UNIX_EPOCH {
        return Duration::MAX;
    }
    // A clock that was years ahead must not put the next check off for years.
    let age = now.duration_since(checked);
    age.unwrap_or_else(|ahead| ahead.duration()).min(UNREAD_MAX)
}

/// The id of the part that has a file with this name.
fn id_of(name: &OsStr) -> Option<u64> {
    u64::from_str_radix(name.to_str()?, 16).ok()
}

/// The ids of all parts in a folder. What a person has put there is left alone.
fn ids_in(folder: &Path) -> io::Result<Ids> {
    let ids = fs::read_dir(folder)?.map(|file| Ok(id_of(&file?.file_name()).map(|id| (id, None))));
    ids.filter_map(Result::transpose).collect()
}

/// Sets the date of the last change of a file. bindfs ignores that unless the date of the last access is set, too.
fn set_file_date(file: &File, date: SystemTime) -> io::Result<()> {
    file.set_times(FileTimes::new().set_accessed(date).set_modified(date))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::assert_matches;

    use defish_core::keeper::Pace;
    use futures_util::FutureExt as _;

    use super::*;

    pub fn label(bytes: &[u8]) -> Label {
        let mut label = Label {
            bucket: "photos".to_owned(),
            key: "cat.jpg".to_owned(),
            ..Label::default()
        };
        label.add(bytes);
        label
    }

    pub async fn store(disk: &Arc<Disk>, id: u64, bytes: &[u8]) -> Result<(), NotStored> {
        let whole = [bytes, &label(bytes).ending()].concat();
        take(disk, id, bytes.len() as u64, &whole).await
    }

    /// Brings these bytes in pieces that end anywhere, also within the label.
    pub async fn take(disk: &Arc<Disk>, id: u64, size: u64, all: &[u8]) -> Result<(), NotStored> {
        let pieces = all.chunks(700_001).map(Bytes::copy_from_slice);
        let pieces = futures_util::stream::iter(pieces.map(Ok::<_, ()>));
        disk.store(id, size, pieces, WRITE_DEADLINE).await
    }

    pub fn arriving(folder: &Path) -> usize {
        fs::read_dir(folder.join("incoming")).unwrap().count()
    }

    #[tokio::test]
    async fn a_part_comes_back_and_its_file_says_whose_it_is() {
        let folder = tempfile::tempdir().unwrap();
        let disk = Arc::new(Disk::open(&folder.path().join("files")).unwrap());
        let bytes: Vec<u8> = (0..3_000_000u32).map(|n| (n % 251) as u8).collect();
        store(&disk, 7, &bytes).await.unwrap();
        store(&disk, 3, b"").await.unwrap();
        let listed = disk.list(0..=u64::MAX, 9);
        assert_eq!(listed.iter().map(|it| it.id).collect::<Vec<_>>(), [3, 7]);
        assert_eq!(disk.take_arrived(), [7, 3]);
        assert_eq!(disk.read(7, 1 << 20, 100).unwrap(), bytes[1 << 20..][..100]);
        assert_eq!(disk.label(7).unwrap(), label(&bytes));
        disk.delete(7).unwrap();
        disk.delete(7).unwrap();
        assert_eq!(disk.read(7, 0, 1).unwrap_err().kind(), ErrorKind::NotFound);
        assert_eq!(arriving(&disk.folder), 0);
    }

    #[tokio::test]
    async fn the_keeper_hears_once_of_a_part_that_is_short_or_gone() {
        let folder = tempfile::tempdir().unwrap();
        let disk = Arc::new(Disk::open(folder.path()).unwrap());
        for id in 1..=3 {
            store(&disk, id, b"meow").await.unwrap();
        }
        fs::write(disk.path(1), "me").unwrap();
        fs::remove_file(disk.path(2)).unwrap();
        // The third is good, and the fourth never was here.
        let heard = [1, 2, 3, 4].map(|id| {
            let _ = disk.read(id, 0, 4);
            disk.take_new_damage()
        });
        assert_eq!(heard, [true, true, false, false]);
        assert!(
            disk.sync_copy(2).is_ok(),
            "a lost file must not stop its check"
        );
    }

    #[tokio::test]
    async fn only_one_reader_waits_for_a_frozen_disk_to_mark_a_part() {
        let folder = tempfile::tempdir().unwrap();
        let disk = Arc::new(Disk::open(folder.path()).unwrap());
        store(&disk, 1, b"meow").await.unwrap();
        // To open a named pipe waits until its other end is open.
        fs::remove_file(disk.path(1)).unwrap();
        rustix::fs::mkfifoat(CWD, disk.path(1), Mode::RWXU).unwrap();
        let readers = [(); 2].map(|()| Box::pin(disk.run(|it| it.note_suspect(1))));
        let one = timeout(READ_DEADLINE, futures_util::future::select_all(readers)).await;
        let _other_end = File::options().read(true).write(true).open(disk.path(1));
        let (_, _, mut waiting) = one.expect("both wait");
        waiting.remove(0).await.unwrap();
        assert!(disk.take_new_damage() && locked(&disk.marking).is_empty());
    }

    #[tokio::test]
    async fn a_part_that_cannot_be_opened_is_suspect_until_it_is_found_good() {
        let folder = tempfile::tempdir().unwrap();
        let disk = Arc::new(Disk::open(folder.path()).unwrap());
        store(&disk, 1, b"meow").await.unwrap();
        // Also root cannot open a socket.
        fs::remove_file(disk.path(1)).unwrap();
        std::os::unix::net::UnixListener::bind(disk.path(1)).unwrap();
        let is_due = || disk.list(1..=1, 1)[0].unread >= Pace::default().read;
        assert!(!is_due() && disk.read(1, 0, 4).is_err());
        assert!(is_due() && disk.take_new_damage());
        disk.note_good(1).unwrap();
        assert!(!is_due());
    }

    #[tokio::test]
    async fn only_a_date_far_in_the_future_makes_a_check_due() {
        let folder = tempfile::tempdir().unwrap();
        let disk = Arc::new(Disk::open(folder.path()).unwrap());
        store(&disk, 1, b"meow").await.unwrap();
        let interval = Pace::default().read;
        let is_due = [interval / 2, interval * 2].map(|ahead| {
            disk.set_date(1, SystemTime::now() + ahead).unwrap();
            disk.list(1..=1, 1)[0].unread >= interval
        });
        assert_eq!(is_due, [false, true]);
    }

    #[test]
    fn a_clock_that_says_1970_neither_hides_damage_nor_invents_it() {
        let (suspect, today) = (SystemTime::UNIX_EPOCH, SystemTime::now());
        let after_boot = suspect + Duration::from_secs(60);
        assert_eq!(unread_for(suspect, after_boot), Duration::MAX);
        assert_eq!(unread_for(today, after_boot), UNREAD_MAX);
        assert_eq!(unread_for(after_boot, today), UNREAD_MAX);
    }

    #[tokio::test]
    async fn work_that_was_given_up_does_not_pile_up_before_a_disk_that_hangs() {
        let folder = tempfile::tempdir().unwrap();
        let disk = Arc::new(Disk::open(folder.path()).unwrap());
        let busy = Arc::new(Mutex::new(()));
        let _hangs = locked(&busy);
        for _ in 0..2 * RUNNING_MAX {
            let busy = busy.clone();
            let work = disk.run(move |_| Ok(busy.lock().is_ok()));
            assert!(tokio::task::unconstrained(work).now_or_never().is_none());
        }
        assert_eq!(Arc::strong_count(&busy) - 1, RUNNING_MAX);
    }

    #[tokio::test]
    async fn a_part_that_cannot_be_deleted_stays_listed() {
        let folder = tempfile::tempdir().unwrap();
        let disk = Arc::new(Disk::open(folder.path()).unwrap());
        store(&disk, 1, b"kept").await.unwrap();
        // Also root cannot remove a folder as if it were a file.
        fs::remove_file(disk.path(1)).unwrap();
        fs::create_dir(disk.path(1)).unwrap();
        // Another failure that lasts is logged, too, and does not hide this one.
        let aside = folder.path().join("aside");
        fs::remove_dir(&aside).unwrap();
        fs::write(&aside, b"no folder").unwrap();
        assert!(disk.has_aside() && locked(&disk.failure_logged).contains_key("read"));
        let logged = [(); 2].map(|()| {
            assert!(disk.delete(1).is_err());
            locked(&disk.failure_logged)["delete"]
        });
        assert_eq!(logged[0], logged[1], "only the first failure is logged");
        assert_eq!(disk.list(0..=u64::MAX, 9).len(), 1);
    }

    #[test]
    fn a_store_notices_that_its_folder_is_replaced_or_takes_no_files() {
        let data = tempfile::tempdir().unwrap();
        let folder = data.path().join("files");
        let disk = Disk::open(&folder).unwrap();
        assert!(disk.check_in_place().is_ok() && disk.is_writable(Instant::now()));
        fs::rename(&folder, data.path().join("hidden")).unwrap();
        assert!(disk.room_to_report().is_err() && !locked(&disk.failure_logged).is_empty());
        let other = Disk::open(&folder).unwrap();
        assert!(
            disk.enter_cluster(b"first").is_err(),
            "the mark is of another store"
        );
        fs::remove_dir(folder.join("incoming")).unwrap();
        assert!(other.check_in_place().is_err() && !other.is_writable(Instant::now()));
        other.note_failed_write(ErrorKind::NotFound.into());
        fs::create_dir(folder.join("incoming")).unwrap();
        assert!(other.is_writable(Instant::now()), "at once");
        other.check_in_place().unwrap();
        fs::rename(folder.join("parts"), folder.join("old")).unwrap();
        fs::create_dir(folder.join("parts")).unwrap();
        assert!(other.check_in_place().is_err(), "it would sync the old one");
    }

    #[tokio::test]
    async fn a_part_that_a_person_has_put_back_is_listed_when_it_is_copied() {
        let folder = tempfile::tempdir().unwrap();
        let disk = Arc::new(Disk::open(folder.path()).unwrap());
        fs::write(disk.path(1), "put back").unwrap();
        let copied = store(&disk, 1, b"put back").await;
        assert_matches!(copied, Err(NotStored::Exists));
        assert_eq!(
            (disk.list(0..=9, 9).len(), disk.take_arrived()),
            (1, vec![1])
        );
    }

    #[test]
    fn a_store_syncs_the_parts_that_it_finds_at_its_start() {
        let folder = tempfile::tempdir().unwrap();
        prepare(folder.path()).unwrap();
        // This folder has names that look like ids, and refuses a sync.
        fs::remove_dir(folder.path().join("parts")).unwrap();
        std::os::unix::fs::symlink("/proc", folder.path().join("parts")).unwrap();
        let disk = Disk::open(folder.path()).unwrap();
        assert!(disk.has_failed_lately(Instant::now()));
    }
}
