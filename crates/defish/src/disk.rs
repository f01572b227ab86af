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
mod syncing;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, ErrorKind, IoSliceMut, Write as _};
use std::ops::RangeInclusive;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::mpsc::{self, Sender};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use anyhow::Context as _;
use bytes::Bytes;
use defish_core::keeper::OnDisk;
use defish_core::limits::BLOCK_BYTES;
use defish_core::model::Part;
use rustix::buffer::spare_capacity;
use rustix::fs::{
    Access, Advice, CWD, FlockOperation, Mode, OFlags, ResolveFlags, StatVfs, access, fadvise,
    flock, openat2, statvfs,
};
use rustix::io::{Errno, ReadWriteFlags, pread, preadv2};
use tokio::{sync::Semaphore, time::timeout};
use wire::{listen::descriptors, task::spawn_blocking};

use self::arriving::{ARRIVING_MAX, WholePart};
pub use self::arriving::{NotStored, WRITE_DEADLINE};
use self::syncing::sync_parts_in_rounds;
pub use self::syncing::sync_whole_disk;
use crate::label::{Label, label_of};
use crate::probe::Probe;
use crate::{hex, locked};

/// How long a reader waits for this disk.
const READ_DEADLINE: Duration = Duration::from_secs(5);

/// So many calls of [`Disk::run`] have a thread at the same time.
const RUNNING_MAX: usize = 256;

/// The most threads that wait for the disk. If it hangs, they wait for ever, so the runtime needs more than these.
pub const THREADS_MAX: usize = RUNNING_MAX + ARRIVING_MAX;

/// A disk that has refused a part counts as full for so long. Then it gets parts again, which shows whether somebody has mended it.
const FULL_AFTER_FAILED_WRITE: Duration = Duration::from_secs(300);

/// The least time between two lines of [`Disk::log_failure`] about the same action.
const FAILURE_LOG_PAUSE: Duration = Duration::from_secs(300);

/// If a copy seems unread for 50 years, the keeper suspects damage, and checks it at once. A wrong clock must not cause that.
const UNREAD_MAX: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// See [`Disk::read_soon`].
const CACHED_READ_BYTES_MAX: usize = 64 << 10;

/// In the mark, in the place of a cluster's id: the parts may be of several clusters. See [`Disk::start_in_cluster`].
const MIXED: &[u8] = &[0];

/// With this empty file, a process that ends after a failed sync tells the next one. That one removes it with the rest of `incoming`.
const SYNC_FAILED: &str = "incoming/sync-failed";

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
    /// The cluster to whose log the parts belong, as the mark names it; empty: none yet.
    pub cluster: Vec<u8>,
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
    /// When [`Disk::log_failure`] has last written a line about each action.
    failure_logged: Mutex<BTreeMap<&'static str, Instant>>,
    /// Locked while this process has the folder.
    lock: File,
    /// The folder `parts` that this process syncs.
    parts_folder: Arc<File>,
}

impl Disk {
    /// Opens and locks the folder in which this node keeps *parts* (pieces of files), and starts the thread that writes new parts. A
    /// missing folder is created. The folder is called a *store*, and its file `mark` identifies it: the store's id, a space, and the
    /// cluster's id, both in hexadecimal. The cluster's id is empty in a new store.
    ///
    /// # Errors
    /// When the disk fails, or another process has the folder.
    pub fn open(folder: &Path) -> anyhow::Result<Disk> {
        let name = || folder.display().to_string();
        prepare(folder).with_context(|| format!("cannot use the folder {}", name()))?;
        // Lock the folder and not `mark`, because that file is replaced when the cluster's id is written.
        let lock = File::open(folder).with_context(name)?;
        flock(&lock, FlockOperation::NonBlockingLockExclusive)
            .with_context(|| format!("another process has the folder {}", name()))?;
        let mark = fs::read_to_string(folder.join("mark")).with_context(name)?;
        let (id, cluster) = mark.trim().split_once(' ').unwrap_or((mark.trim(), ""));
        let id = u64::from_str_radix(id, 16);
        let id = id.with_context(|| format!("{}/mark is no mark of a store", name()))?;
        let ids = ids_in(&folder.join("parts")).with_context(name)?;
        // If the mark is damaged or cut off, the parts may belong to any cluster. So none may delete them as its garbage.
        let cluster = hex_simd::decode_to_vec(cluster).ok();
        let cluster = cluster.filter(|it| !it.is_empty() || ids.is_empty());
        let mut has_sync_failed = folder.join(SYNC_FAILED).exists();
        // `incoming` has the temporary files of uploads that the last process did not finish. One that cannot be removed does no
        // harm, and the store still serves its parts.
        for unfinished in fs::read_dir(folder.join("incoming")).with_context(name)? {
            let _ = fs::remove_file(unfinished?.path());
        }
        let (to_store, arriving) = mpsc::channel();
        let parts_folder = Arc::new(File::open(folder.join("parts")).with_context(name)?);
        // After a failed sync the store still serves: it may have the last copies. A disk that the kernel has made read-only because of
        // an error refuses every sync. The folder itself may be new, so its parent is synced, too.
        let sync = |folder| File::open(folder)?.sync_all();
        has_sync_failed |= folder.ancestors().take(2).try_for_each(sync).is_err();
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
        Ok(Disk {
            folder: folder.to_owned(),
            id,
            cluster: cluster.unwrap_or(MIXED.to_vec()),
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
            failure_logged: Mutex::default(),
            lock,
            parts_folder,
        })
    }

    /// Writes the mark before this store takes any part of `cluster`. A new store belongs to that cluster at once. A store of another
    /// cluster belongs to none, until the keeper has moved its old parts away. If it kept its mark, and somebody put the old logs back,
    /// it would take the parts of `cluster` for garbage.
    ///
    /// # Errors
    /// Those of [`Disk::enter_cluster`].
    pub fn start_in_cluster(&self, cluster: &[u8]) -> anyhow::Result<()> {
        let written = match &*self.cluster {
            [] => self.enter_cluster(cluster),
            own if own == cluster => Ok(()),
            _ => self.enter_cluster(MIXED),
        };
        let folder = self.folder.display();
        written.with_context(|| format!(
            "the file store has not started, because it must write {folder}/mark in a new or restored cluster: \
             make the disk writable, or free some room"
        ))
    }

    /// From now on the parts belong to this cluster. That counts from the next start on.
    ///
    /// # Errors
    /// When the disk fails, or the folder was replaced: the mark of another store must not be overwritten.
    pub fn enter_cluster(&self, cluster: &[u8]) -> io::Result<()> {
        self.check_in_place()?;
        write_mark(&self.folder, self.id, &hex(cluster))?;
        File::open(&self.folder)?.sync_all()
    }

    /// Removes the mark. From its next start on, this is a new store: see [`prepare`].
    ///
    /// # Errors
    /// Those of [`Disk::enter_cluster`].
    pub fn give_up_id(&self) -> io::Result<()> {
        self.check_in_place()?;
        fs::remove_file(self.folder.join("mark"))
    }

    /// Checks that the folder is still the one that was opened, with all that a store needs. A disk that fails passes this check.
    ///
    /// # Errors
    /// Somebody has removed something, or has mounted a disk here: this process would sync one disk, and write to another one.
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
            return Err(io::Error::other(format!(
                "{} {what}",
                self.folder.display()
            )));
        }
        Ok(())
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

    /// The parts with these ids, in order and at most so many. For each: how long ago it was written, or last found good.
    pub fn list(&self, ids: RangeInclusive<u64>, most: usize) -> Vec<OnDisk> {
        let copied = |(id, date): (&u64, &Option<SystemTime>)| (*id, *date);
        let ids = Ids::from_iter(locked(&self.ids).range(ids).take(most).map(copied));
        let now = SystemTime::now();
        let part = |(id, date): (u64, Option<SystemTime>)| {
            let of_file = fs::metadata(self.path(id)).and_then(|it| it.modified());
            // One that cannot be asked for is to be read now.
            let unread = of_file.map_or(Duration::MAX, |it| unread_for(date.unwrap_or(it), now));
            OnDisk { id, unread }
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
        let written = File::open(self.path(id)).and_then(|it| it.set_modified(date));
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
        let (path, sync) = (self.path(id), |path: &Path| File::open(path)?.sync_all());
        match sync(&path).and_then(|()| sync(&self.folder.join("parts"))) {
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
        let is_here = locked(&self.ids).contains_key(&id);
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
        file.set_modified(SystemTime::UNIX_EPOCH)?;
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
        file.set_modified(SystemTime::UNIX_EPOCH)?;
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

    /// Puts a part where nobody deletes it. Also succeeds if a person has removed the file of the part.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn set_aside(&self, id: u64) -> io::Result<()> {
        if let Err(error) = move_aside(&self.folder, format!("{id:016x}").as_ref()) {
            // On a disk that is not mounted, the file looks removed, too. So the folder of the store must be in place.
            let is_gone = matches!(fs::exists(self.path(id)), Ok(false));
            if !is_gone || self.check_in_place().is_err() {
                self.log_failure("move to files/aside the part", &self.path(id), &error);
                return Err(error);
            }
        }
        locked(&self.ids).remove(&id);
        Ok(())
    }

    /// Whether anything may be in `aside`. This reads only the first name.
    pub fn has_aside(&self) -> bool {
        let aside = self.folder.join("aside");
        match fs::read_dir(&aside) {
            Ok(mut names) => names.next().is_some(),
            Err(error) if error.kind() == ErrorKind::NotFound => false,
            Err(error) => {
                self.log_failure("read", &aside, &error);
                true
            }
        }
    }

    /// The parts in `aside`, each with its id.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn list_aside(&self) -> io::Result<Vec<(u64, PathBuf)>> {
        let files = fs::read_dir(self.folder.join("aside"))?;
        let parts = files.map(|file| file.map(|it| Some((id_aside(&it.file_name())?, it.path()))));
        parts.filter_map(Result::transpose).collect()
    }

    /// Takes a file of [`Disk::list_aside`] back if it has the size and the checksums of `part`, and this store has no such copy.
    /// Another part with its id, or a copy that cannot be read, is set aside. Returns whether it took the file. Then the caller
    /// syncs the folders, before the store serves.
    ///
    /// # Errors
    /// When the disk fails, the label of the file is damaged, or the file is marked by [`Disk::note_suspect`].
    pub fn bring_back(&self, id: u64, part: &Part, from: &Path) -> io::Result<bool> {
        let fits = |path: &Path| label_of(path).map(|it| it.is_of(part.size, &part.checksums));
        if fits(&self.path(id)).unwrap_or(false) || !fits(from)? {
            return Ok(false);
        }
        // A copy whose repair could not be synced would end the process again.
        if fs::metadata(from)?.modified()? == SystemTime::UNIX_EPOCH {
            return Err(io::Error::other("it may be damaged"));
        }
        if fs::exists(self.path(id))? {
            self.set_aside(id)?;
        }
        fs::rename(from, self.path(id))?;
        locked(&self.ids).insert(id, None);
        Ok(true)
    }

    /// Syncs which parts are in `parts`, and which in `aside`.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn sync_names(&self) -> io::Result<()> {
        sync_names(&self.folder)
    }

    /// Whether this process can make files here. It cannot if the disk is read-only, or the folders belong to another user. Other
    /// causes, such as a quota or a file system without hard links, show only when a write fails.
    fn is_writable(&self, now: Instant) -> bool {
        let allows = |name| access(self.folder.join(name), Access::WRITE_OK).is_ok();
        !self.has_failed_lately(now) && allows("incoming") && allows("parts")
    }

    fn has_failed_lately(&self, now: Instant) -> bool {
        locked(&self.write_failed).is_some_and(|at| now < at + FULL_AFTER_FAILED_WRITE)
    }

    /// Remembers the error of a write for [`Disk::is_writable`], unless that knows the cause already, and returns the error. Too many
    /// open files say nothing about the disk.
    fn note_failed_write(&self, error: io::Error) -> io::Error {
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
    fn room(&self) -> io::Result<(u64, u64)> {
        let about = statvfs(&self.folder).map_err(io::Error::from);
        let log = |error: &_| self.log_failure("read the free space of", &self.folder, error);
        Ok(room_of(&about.inspect_err(log)?))
    }

    /// As [`Disk::room`], for the log. A disk that takes no files counts as full: then uploads avoid it, and `defish status` warns.
    ///
    /// # Errors
    /// When the system does not say.
    pub fn room_to_report(&self) -> io::Result<(u64, u64)> {
        let ((bytes, free), is_writable) = (self.room()?, self.is_writable(Instant::now()));
        Ok((bytes, if is_writable { free } else { 0 }))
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

/// Makes what is missing of the folder of a store, which the caller syncs. The file `mark` says which store the folder is. Parts that
/// are there without it may be of any time: they go to `aside`, and the store begins empty, with a new id.
fn prepare(folder: &Path) -> io::Result<()> {
    if folder.is_symlink() && !fs::exists(folder)? {
        let sentence = "it is a link that leads nowhere: mount the disk. If the disk is new, make the folder on it";
        return Err(io::Error::other(sentence));
    }
    for name in ["incoming", "parts"] {
        fs::create_dir_all(folder.join(name))?;
    }
    // A person may have removed it, and a store on a read-only disk can serve without it.
    let _ = fs::create_dir(folder.join("aside"));
    if !fs::exists(folder.join("mark"))? {
        for part in fs::read_dir(folder.join("parts"))? {
            move_aside(folder, &part?.file_name())?;
        }
        write_mark(folder, rand::random_range(1..=u64::MAX), "")?;
    }
    Ok(())
}

/// Moves a file of a store from `parts` to `aside`. Two clusters may have given the same id, so a name that is taken gets a `+`.
fn move_aside(folder: &Path, name: &OsStr) -> io::Result<()> {
    // A person may have removed `aside`.
    fs::create_dir_all(folder.join("aside"))?;
    let mut to = folder.join("aside").join(name);
    while fs::exists(&to)? {
        to.as_mut_os_string().push("+");
    }
    fs::rename(folder.join("parts").join(name), to)
}

/// See [`Disk::sync_names`].
fn sync_names(folder: &Path) -> io::Result<()> {
    for name in ["aside", "parts"] {
        // A person may have removed `aside`.
        fs::create_dir_all(folder.join(name))?;
        File::open(folder.join(name))?.sync_all()?;
    }
    Ok(())
}

/// Writes a mark in the place of the old one. The caller syncs the folder.
fn write_mark(folder: &Path, id: u64, cluster: &str) -> io::Result<()> {
    // A part that was moved aside must not come back after a power failure: under the new mark it would be deleted as garbage.
    sync_names(folder)?;
    let new = folder.join("incoming/mark");
    let mut file = File::create(&new)?;
    writeln!(file, "{id:016x} {cluster}")?;
    file.sync_all()?;
    fs::rename(new, folder.join("mark"))
}

/// The id of the part that has a file with this name.
fn id_of(name: &OsStr) -> Option<u64> {
    u64::from_str_radix(name.to_str()?, 16).ok()
}

/// The id of a part in `aside`, whose name may end with plus signs: see [`move_aside`].
pub fn id_aside(name: &OsStr) -> Option<u64> {
    id_of(name.to_str()?.trim_end_matches('+').as_ref())
}

/// The ids of all parts in a folder. What a person has put there is left alone.
fn ids_in(folder: &Path) -> io::Result<Ids> {
    let ids = fs::read_dir(folder)?.map(|file| Ok(id_of(&file?.file_name()).map(|id| (id, None))));
    ids.filter_map(Result::transpose).collect()
}

/// Looks at what came of a sync. After a failure the system may have forgotten what it could not write, and the next attempt would
/// say that all is well. So the process ends, and reads the disk again when it starts. It leaves a note in the `folder` of the store.
/// Without that, the next process would look healthy, take the next upload, and end again.
fn exit_unless_synced(folder: &Path, result: io::Result<()>) {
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

    use std::collections::BTreeSet;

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
    async fn the_mark_says_which_store_it_is() {
        let folder = tempfile::tempdir().unwrap();
        let disk = Arc::new(Disk::open(folder.path()).unwrap());
        let mark = disk.id;
        store(&disk, 1, b"kept").await.unwrap();
        fs::write(folder.path().join("incoming/1"), "half").unwrap();
        assert_eq!(arriving(folder.path()), 1);
        disk.enter_cluster(b"first").unwrap();
        assert!(Disk::open(folder.path()).is_err(), "it is in use");
        flock(&disk.lock, FlockOperation::Unlock).unwrap();
        let again = Disk::open(folder.path()).unwrap();
        assert_eq!((again.id, arriving(folder.path())), (mark, 0));
        assert_eq!(again.list(0..=u64::MAX, 9).len(), 1);
        drop(again);
        fs::remove_file(folder.path().join("mark")).unwrap();
        let new = Disk::open(folder.path()).unwrap();
        assert_ne!(new.id, mark);
        assert!(
            new.list(0..=u64::MAX, 9).is_empty(),
            "the old parts are aside"
        );
        assert!(folder.path().join("aside/0000000000000001").exists());
    }

    #[tokio::test]
    async fn no_part_replaces_another_that_lies_aside() {
        let folder = tempfile::tempdir().unwrap();
        let disk = Arc::new(Disk::open(folder.path()).unwrap());
        // As a person may do who has saved its files.
        fs::remove_dir(folder.path().join("aside")).unwrap();
        for bytes in [b"a", b"b"] {
            store(&disk, 1, bytes).await.unwrap();
            disk.set_aside(1).unwrap();
        }
        store(&disk, 1, b"c").await.unwrap();
        fs::remove_file(folder.path().join("mark")).unwrap();
        prepare(folder.path()).unwrap();
        let aside = fs::read_dir(folder.path().join("aside")).unwrap();
        let kept = aside.map(|it| fs::read(it.unwrap().path()).unwrap()[0]);
        assert_eq!(BTreeSet::from_iter(kept), BTreeSet::from(*b"abc"));
    }

    #[tokio::test]
    async fn a_part_that_cannot_be_set_aside_stays_listed_until_its_file_is_removed() {
        let folder = tempfile::tempdir().unwrap();
        let disk = Arc::new(Disk::open(folder.path()).unwrap());
        let [parts, aside, away] = ["parts", "aside", "away"].map(|it| folder.path().join(it));
        store(&disk, 1, b"a").await.unwrap();
        let attempt = || (disk.set_aside(1).is_ok(), locked(&disk.ids).len());
        fs::remove_dir(&aside).unwrap();
        fs::write(&aside, "no folder").unwrap();
        assert_eq!(attempt(), (false, 1));
        fs::rename(&parts, &away).unwrap();
        assert_eq!(attempt(), (false, 1));
        fs::create_dir(&parts).unwrap();
        assert_eq!(attempt(), (false, 1));
        fs::rename(&away, &parts).unwrap();
        fs::remove_file(disk.path(1)).unwrap();
        assert_eq!(attempt(), (true, 0));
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
            assert!(matches!(refused, Err(NotStored::Disk(_))), "{refused:?}");
            assert!(!disk.is_writable(Instant::now()), "{broken}");
            assert_eq!(disk.room_to_report().unwrap().1, 0);
            let next = store(&disk, 2, b"meow").await;
            assert!(matches!(next, Err(NotStored::FailedLately)), "{next:?}");
            assert!(disk.is_writable(Instant::now() + FULL_AFTER_FAILED_WRITE));
        }
    }

    #[test]
    fn a_store_that_has_started_in_another_cluster_is_a_stranger_in_its_old_one() {
        let folder = tempfile::tempdir().unwrap();
        // Returns the cluster that the mark has named before.
        let start_in = |cluster: &[u8]| {
            let disk = Disk::open(folder.path()).unwrap();
            disk.start_in_cluster(cluster).unwrap();
            disk.cluster
        };
        let marks = [b"old", b"old", b"new", b"old", b"new"].map(|it| start_in(it));
        assert_eq!(marks, [b"", &b"old"[..], b"old", MIXED, MIXED]);
        // Also root cannot write a folder as if it were a file.
        fs::create_dir(folder.path().join("incoming/mark")).unwrap();
        let refused = Disk::open(folder.path()).unwrap().start_in_cluster(b"new");
        let refused = refused.unwrap_err().to_string();
        assert!(refused.contains("make the disk writable"), "{refused}");
    }

    #[test]
    fn parts_under_a_damaged_mark_belong_to_no_cluster() {
        let folder = tempfile::tempdir().unwrap();
        fs::write(Disk::open(folder.path()).unwrap().path(1), "meow").unwrap();
        for mark in ["07 6f6c6", "07 6f6x64\n", "07 ", "07"] {
            fs::write(folder.path().join("mark"), mark).unwrap();
            assert_eq!(Disk::open(folder.path()).unwrap().cluster, MIXED, "{mark}");
        }
    }

    #[test]
    fn a_link_to_a_disk_that_is_not_mounted_is_explained() {
        let data = tempfile::tempdir().unwrap();
        let (link, folder) = (data.path().join("files"), data.path().join("disk"));
        std::os::unix::fs::symlink(&folder, &link).unwrap();
        let refused = Disk::open(&link).err().unwrap();
        assert!(format!("{refused:#}").contains("mount the disk"));
        fs::create_dir(&folder).unwrap();
        Disk::open(&link).unwrap();
    }

    #[tokio::test]
    async fn only_the_part_that_the_log_means_is_brought_back() {
        let folder = tempfile::tempdir().unwrap();
        let disk = Arc::new(Disk::open(folder.path()).unwrap());
        // Four clusters have used one id.
        for bytes in [b"a", b"b", b"c"] {
            store(&disk, 1, bytes).await.unwrap();
            if bytes == b"c" {
                disk.note_suspect(1).unwrap();
            }
            disk.set_aside(1).unwrap();
        }
        store(&disk, 1, b"d").await.unwrap();
        for (wanted, found) in [(b"x", b"d"), (b"c", b"d"), (b"b", b"b"), (b"d", b"d")] {
            let mut part = Part::default();
            (part.size, part.checksums) = (1, label(wanted).sums);
            for (id, path) in disk.list_aside().unwrap() {
                let _ = disk.bring_back(id, &part, &path);
            }
            assert_eq!(disk.read(1, 0, 1).unwrap(), &found[..]);
            assert_eq!(disk.list_aside().unwrap().len(), 3);
        }
        let unreadable = folder.path().join("loop");
        std::os::unix::fs::symlink("loop", &unreadable).unwrap();
        assert!(disk.bring_back(1, &Part::default(), &unreadable).is_err());
    }

    #[tokio::test]
    async fn a_part_that_a_person_has_put_back_is_listed_when_it_is_copied() {
        let folder = tempfile::tempdir().unwrap();
        let disk = Arc::new(Disk::open(folder.path()).unwrap());
        fs::write(disk.path(1), "put back").unwrap();
        let copied = store(&disk, 1, b"put back").await;
        assert!(matches!(copied, Err(NotStored::Exists)));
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
