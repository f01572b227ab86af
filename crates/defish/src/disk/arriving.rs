//! Writes a new part: into a temporary file, which is checked and synced before it gets its name.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use defish_core::limits::{ARRIVED_PARTS, COPIES, FULL_FOR_UPLOADS, TRANSFERS, has_room};
use futures_util::{Stream, StreamExt as _};
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::{runtime::Handle, time::timeout};
use wire::task::spawn_blocking;

use super::{Disk, exit_unless_synced, room::WriteTimer};
use crate::label::{LABEL_BYTES_MAX, Label};
use crate::locked;

/// So many parts can be on their way to this disk. Each keeps about [`WRITE_BYTES`] in memory until the disk takes them, even if its
/// sender has given up. When all gateways are busy with uploads, a store gets [`COPIES`] times [`TRANSFERS`] on average.
pub const ARRIVING_MAX: usize = (COPIES + 1) * TRANSFERS;

/// How long an upload waits for this disk at a time. The store reads nothing from the connection meanwhile, and does not notice if the
/// sender has gone. Without this deadline, a disk that hangs would keep these connections for ever. See also [`Disk::do_writes_hang`].
pub const WRITE_DEADLINE: Duration = Duration::from_secs(60);

/// How much of a part is collected before it is written.
const WRITE_BYTES: usize = 1 << 20;

/// How many pieces are collected at most. A client may send chunks of one byte, and each piece needs much more memory than that.
const WRITE_PIECES: usize = 1024;

/// After so many bytes a part is synced while it comes, so that its last sync is short.
const UNSYNCED_BYTES: usize = 64 << 20;

/// Why a part was not stored.
#[derive(Debug, thiserror::Error)]
pub enum NotStored {
    /// Another attempt has stored a part with this id.
    #[error("there is a part with this id already")]
    Exists,
    /// Its end is missing, or its checksums are of other bytes.
    #[error("the part is not whole: it ended early, or was changed on its way")]
    NotWhole,
    /// The rest of the disk is kept for the log.
    #[error("the disk would be over {FULL_FOR_UPLOADS} % full: delete files, or add a node")]
    Full,
    /// The disk hangs, or is much slower than those of other nodes.
    #[error(
        "{ARRIVING_MAX} parts are waiting for the disk: it hangs, or is too slow for so many uploads"
    )]
    Busy,
    /// Gateways hear of a failure a moment late. One more attempt could end the process again.
    #[error("the disk has failed lately, and takes no parts for some minutes: check it")]
    FailedLately,
    /// See [`WRITE_DEADLINE`].
    #[error("the disk has not finished a write within {WRITE_DEADLINE:?}: check it")]
    Hangs,
    /// The disk could not write it.
    #[error("the disk could not write the part: {0}")]
    Disk(#[from] io::Error),
}

impl Disk {
    /// Writes the *part* (piece of a file) `id` to this node's disk. `pieces` brings its `size` bytes, followed by its [`Label`], a
    /// trailer with the checksums. On success, the part is verified and synced.
    ///
    /// The bytes are written to a temporary file whenever `WRITE_BYTES` or `WRITE_PIECES` have been collected. At the end, a background
    /// thread writes what is left, verifies the part, and gives the file its final name. That thread lets many small parts share one sync.
    ///
    /// # Errors
    /// The part is incomplete or damaged, its id is taken, or the disk fails. The temporary file is removed then. After a wait for
    /// the disk that is longer than `deadline`, a whole part may still be stored later.
    pub async fn store<E>(
        self: &Arc<Disk>,
        id: u64,
        size: u64,
        pieces: impl Stream<Item = Result<Bytes, E>>,
        deadline: Duration,
    ) -> Result<(), NotStored> {
        let (mut part, mut pieces) = (self.receive(id, size)?, std::pin::pin!(pieces));
        let (mut unwritten, mut unwritten_bytes) = (Vec::new(), 0);
        while let Some(piece) = pieces.next().await {
            let piece = piece.map_err(|_| NotStored::NotWhole)?;
            unwritten_bytes += piece.len();
            unwritten.push(piece);
            if unwritten_bytes >= WRITE_BYTES || unwritten.len() >= WRITE_PIECES {
                part = part.write_on_thread(unwritten, |_| (), deadline).await?;
                (unwritten, unwritten_bytes) = (Vec::new(), 0);
            }
        }
        // If the part has a file by now, it may be large. Sync it here, so that it does not delay the small parts in the background
        // thread. A failed sync ends the process, because a second attempt could report success for lost data.
        if part.file.is_some() {
            let last = std::mem::take(&mut unwritten);
            let synced = part.write_on_thread(last, Arriving::sync_or_exit, deadline);
            part = synced.await?;
        }
        let (caller, answer) = oneshot::channel();
        let caller = (caller, self.time_write());
        // If the thread has ended, `caller` is dropped, and the last line reports the error.
        let _ = self.to_store.send((part, unwritten, caller));
        let answer = timeout(deadline, answer).await;
        let answer = answer.map_err(|_| NotStored::Hangs)?;
        answer.map_err(io::Error::other)?
    }

    /// Each attempt has a temporary file of its own.
    fn receive(self: &Arc<Disk>, id: u64, size: u64) -> Result<Arriving, NotStored> {
        if self.has_failed_lately(Instant::now()) {
            return Err(NotStored::FailedLately);
        }
        if self.do_writes_hang() {
            return Err(NotStored::Hangs);
        }
        let name = format!("incoming/{}", rand::random::<u128>());
        let permit = self.arriving.clone().try_acquire_owned();
        Ok(Arriving {
            permit: Some(permit.map_err(|_| NotStored::Busy)?),
            disk: self.clone(),
            id,
            size,
            path: self.folder.join(name),
            file: None,
            computed: Label::default(),
            unsynced: 0,
            label_bytes: Vec::new(),
        })
    }
}

/// A part that is arriving. If it is dropped before it is stored, nothing of it stays.
pub struct Arriving {
    /// See [`ARRIVING_MAX`]. It is kept until the temporary file is removed.
    permit: Option<OwnedSemaphorePermit>,
    disk: Arc<Disk>,
    id: u64,
    size: u64,
    path: PathBuf,
    /// Made by the first [`Arriving::write`].
    file: Option<File>,
    /// The size and the checksums of what has come.
    computed: Label,
    /// How many bytes were written since the last sync.
    unsynced: usize,
    /// What came after the part's own bytes.
    label_bytes: Vec<u8>,
}

impl Arriving {
    /// Runs [`Arriving::write`] and `then` on a thread that may wait for the disk.
    async fn write_on_thread(
        mut self,
        pieces: Vec<Bytes>,
        then: fn(&mut Arriving),
        deadline: Duration,
    ) -> Result<Arriving, NotStored> {
        let timer = self.disk.time_write();
        let written = spawn_blocking(move || {
            let _timer = timer;
            self.write(&pieces)?;
            then(&mut self);
            Ok(self)
        });
        let written = timeout(deadline, written).await;
        let written = written.map_err(|_| NotStored::Hangs)?;
        written.map_err(io::Error::from)?
    }

    /// Appends the next `pieces` of an upload to its temporary file, which is created for the first piece. An upload is `self.size`
    /// bytes of data, followed by a *label*: a trailer with the sender's checksums. Both go to the file. The checksums of the data are
    /// computed on the way, and the label is collected, so that `check` can compare them at the end.
    pub fn write(&mut self, pieces: &[Bytes]) -> Result<(), NotStored> {
        // Refuse before the disk is completely full: the Raft log needs the remaining space, or files could not even be deleted. Other
        // uploads may have taken room since the last time.
        let ((bytes, free), to_come) = (self.disk.room()?, self.size - self.computed.size);
        if !has_room(bytes, free.saturating_sub(to_come), FULL_FOR_UPLOADS) {
            return Err(NotStored::Full);
        }
        for piece in pieces {
            let data_bytes_left = (self.size - self.computed.size) as usize;
            let (data, label_bytes) = piece.split_at(data_bytes_left.min(piece.len()));
            self.computed.add(data);
            self.label_bytes.extend(label_bytes);
            // No label is so long: the sender has sent more data than it announced.
            if self.label_bytes.len() > LABEL_BYTES_MAX {
                return Err(NotStored::NotWhole);
            }
            let failed = |error| self.disk.note_failed_write(error);
            let file = match &mut self.file {
                Some(file) => file,
                none => none.insert(File::create_new(&self.path).map_err(failed)?),
            };
            file.write_all(piece).map_err(failed)?;
            self.unsynced += piece.len();
            // Sync now and then, so that the final sync is short.
            if self.unsynced >= UNSYNCED_BYTES {
                self.sync_or_exit();
            }
        }
        Ok(())
    }

    /// Whether all that was written is synced.
    pub fn is_synced(&self) -> bool {
        self.unsynced == 0
    }

    /// Syncs the temporary file. A failure ends the process.
    pub fn sync_or_exit(&mut self) {
        self.unsynced = 0;
        let synced = self.file.as_ref().map_or(Ok(()), File::sync_all);
        exit_unless_synced(&self.disk.folder, synced);
    }

    /// Checks that all bytes have come, and that the label has their checksums.
    pub fn check(&self) -> Result<(), NotStored> {
        let (size, computed) = (self.size, &self.computed);
        match Label::read(&self.label_bytes) {
            Some(label) if computed.size == size && label.is_of(size, &computed.sums) => Ok(()),
            _ => Err(NotStored::NotWhole),
        }
    }

    /// Gives the file its name in `parts`, which must not exist.
    pub fn link(&self) -> Result<(), NotStored> {
        match fs::hard_link(&self.path, self.disk.path(self.id)) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                // The keeper will hear of that file, and a person who has put it here may not have synced it.
                let synced = File::open(self.disk.path(self.id))?.sync_all();
                exit_unless_synced(&self.disk.folder, synced);
                Err(NotStored::Exists)
            }
            Err(error) => {
                // exFAT has no hard links, and says only that this is not permitted. mergerfs may have put the two folders on two disks.
                let guide = "See \"File systems\" in crates/defish/OPERATIONS.md";
                let error = io::Error::new(
                    error.kind(),
                    format!("cannot make a hard link: {error}. {guide}"),
                );
                Err(self.disk.note_failed_write(error).into())
            }
            Ok(()) => Ok(()),
        }
    }

    /// Tells the caller what has become of the part, and the keeper if a file with its id is new here. A person may have put that
    /// one back, after the store had found that it was gone. Unless the keeper hears of it, it stands in the way of every copy.
    pub fn tell_result(self, (caller, _timer): Caller, result: Result<(), NotStored>) {
        let was_there = matches!(result, Err(NotStored::Exists));
        if result.is_ok() || (was_there && !locked(&self.disk.ids).contains_key(&self.id)) {
            locked(&self.disk.ids).insert(self.id, None);
            let mut arrived = locked(&self.disk.arrived);
            if arrived.len() < ARRIVED_PARTS {
                arrived.push(self.id);
            }
        }
        // The temporary file goes first.
        drop(self);
        // Who does not wait any more needs no answer.
        let _ = caller.send(result);
    }
}

impl Drop for Arriving {
    fn drop(&mut self) {
        let Some(file) = self.file.take() else {
            return;
        };
        let (path, permit) = (std::mem::take(&mut self.path), self.permit.take());
        // If it cannot be removed now, the next start does it.
        let remove = move || drop((fs::remove_file(path), file, permit));
        // Removing gigabytes takes seconds, and a disk may hang. A thread that serves requests must not wait for that.
        match Handle::try_current() {
            Ok(_) => drop(spawn_blocking(remove)),
            Err(_) => remove(),
        }
    }
}

/// Who waits until a part is stored, and since when.
pub type Caller = (oneshot::Sender<Result<(), NotStored>>, WriteTimer);

/// A part that has come whole, with its last pieces, which are not written yet.
pub type WholePart = (Arriving, Vec<Bytes>, Caller);

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::assert_matches;
    use std::sync::mpsc;

    use futures_util::FutureExt as _;

    use super::*;
    use crate::disk::tests::{arriving, label, store, take};

    #[tokio::test]
    async fn a_part_that_is_not_whole_is_no_part() {
        let folder = tempfile::tempdir().unwrap();
        let disk = Arc::new(Disk::open(folder.path()).unwrap());
        let ending = label(b"the whole").ending();
        let whole = [b"the whole", &ending[..]].concat();
        let mut others = vec![b"the hwole".to_vec(), whole.clone(), whole.clone()];
        others[0].extend(&ending[..]);
        others[1].truncate(whole.len() - 1);
        others[2].insert(9, b'!');
        for other in others {
            let taken = take(&disk, 1, 9, &other).await;
            assert!(matches!(taken, Err(NotStored::NotWhole)), "{other:?}");
        }
        assert_eq!(
            (disk.list(0..=u64::MAX, 99).len(), arriving(folder.path())),
            (0, 0)
        );
        assert!(take(&disk, 1, 9, &vec![0; 100_000]).await.is_err());
    }

    #[tokio::test]
    async fn nobody_replaces_a_part() {
        let folder = tempfile::tempdir().unwrap();
        let disk = Arc::new(Disk::open(folder.path()).unwrap());
        store(&disk, 1, b"first").await.unwrap();
        let other = store(&disk, 1, b"other").await;
        assert_matches!(other, Err(NotStored::Exists));
        assert_eq!(disk.read(1, 0, 5).unwrap(), &b"first"[..]);
    }

    #[tokio::test]
    async fn many_parts_at_once_all_arrive() {
        let folder = tempfile::tempdir().unwrap();
        let disk = Arc::new(Disk::open(folder.path()).unwrap());
        // Large ones, which are written while they come.
        let bytes = Arc::new(vec![7; WRITE_BYTES + 1]);
        let parts = (0..8).map(|id| {
            let (disk, bytes) = (disk.clone(), bytes.clone());
            tokio::spawn(async move { store(&disk, id, &bytes).await })
        });
        for part in parts.collect::<Vec<_>>() {
            part.await.unwrap().unwrap();
        }
        assert_eq!(disk.list(0..=u64::MAX, 99).len(), 8);
    }

    #[tokio::test]
    async fn small_parts_are_stored_together() {
        let folder = tempfile::tempdir().unwrap();
        let disk = Arc::new(Disk::open(folder.path()).unwrap());
        let store = |id: u64, ending: Bytes| {
            let bytes = Bytes::copy_from_slice(&id.to_le_bytes());
            let disk = disk.clone();
            tokio::spawn(async move { take(&disk, id, 8, &[bytes, ending].concat()).await })
        };
        let good = (0..32u64).map(|id| store(id, label(&id.to_le_bytes()).ending()));
        let good: Vec<_> = good.collect();
        let bad = store(32, label(b"others!!").ending());
        for part in good {
            part.await.unwrap().unwrap();
        }
        assert_matches!(bad.await.unwrap(), Err(NotStored::NotWhole));
        let again = store(1, label(&1u64.to_le_bytes()).ending()).await;
        assert_matches!(again.unwrap(), Err(NotStored::Exists));
        assert_eq!(disk.list(0..=u64::MAX, 99).len(), 32);
        assert_eq!(disk.read(31, 0, 8).unwrap(), &31u64.to_le_bytes()[..]);
        assert_eq!(
            (disk.take_arrived().len(), arriving(folder.path())),
            (32, 0)
        );
    }

    #[tokio::test]
    async fn a_disk_that_does_not_write_does_not_fill_the_memory() {
        let folder = tempfile::tempdir().unwrap();
        let mut disk = Disk::open(folder.path()).unwrap();
        // Nobody takes parts out of this queue, as if the thread that writes them hung.
        let (to_store, queue) = mpsc::channel();
        disk.to_store = to_store;
        let disk = Arc::new(disk);
        // Each sender gives up at once.
        let ended = (0..2000).filter_map(|id| store(&disk, id, b"lost").now_or_never());
        let refused = ended.filter(Result::is_err).count();
        assert_eq!(refused, 2000 - ARRIVING_MAX);
        assert_eq!(queue.try_iter().count(), ARRIVING_MAX);
        let waits = store(&disk, 1, b"next").now_or_never().is_none();
        assert!(waits, "there is room again when the queue is empty");
    }

    #[tokio::test]
    async fn very_short_pieces_are_written_before_they_fill_the_memory() {
        let folder = tempfile::tempdir().unwrap();
        let disk = Arc::new(Disk::open(folder.path()).unwrap());
        let bytes = [7; 2 * WRITE_PIECES];
        let pieces = bytes.chunks(1).map(Bytes::copy_from_slice);
        let end = std::iter::once_with(|| {
            assert_eq!(arriving(folder.path()), 1, "nothing is written yet");
            label(&bytes).ending()
        });
        let pieces = futures_util::stream::iter(pieces.chain(end).map(anyhow::Ok));
        let stored = disk.store(1, bytes.len() as u64, pieces, WRITE_DEADLINE);
        stored.await.unwrap();
    }

    #[tokio::test]
    async fn an_upload_ends_when_others_have_taken_its_room() {
        let folder = tempfile::tempdir().unwrap();
        let disk = Arc::new(Disk::open(folder.path()).unwrap());
        let (mut part, piece) = (disk.receive(1, 9).unwrap(), [Bytes::from_static(b"some")]);
        part.write(&piece).unwrap();
        // What is still to come does not fit any more.
        part.size = disk.room().unwrap().0;
        assert_matches!(part.write(&piece), Err(NotStored::Full));
    }

    #[test]
    fn a_thread_that_serves_requests_does_not_remove_an_aborted_upload() {
        let folder = tempfile::tempdir().unwrap();
        let disk = Arc::new(Disk::open(folder.path()).unwrap());
        let mut part = disk.receive(1, 9).unwrap();
        part.write(&[Bytes::from_static(b"half")]).unwrap();
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.max_blocking_threads(1).build();
        runtime.unwrap().block_on(async {
            // The only thread that may wait for the disk does its jobs in order.
            let (hangs, awaited) = mpsc::channel::<()>();
            spawn_blocking(move || awaited.recv());
            drop(part);
            assert_eq!(arriving(folder.path()), 1);
            drop(hangs);
            spawn_blocking(|| ()).await.unwrap();
            assert_eq!(arriving(folder.path()), 0);
        });
    }

    #[test]
    fn an_upload_ends_when_the_disk_takes_nothing_and_its_write_is_still_timed() {
        // A large part waits for a thread of Tokio, and a small one for the thread that syncs.
        for size in [WRITE_BYTES, 1] {
            let folder = tempfile::tempdir().unwrap();
            let mut disk = Disk::open(folder.path()).unwrap();
            let (to_store, queue) = mpsc::channel();
            disk.to_store = to_store;
            let disk = Arc::new(disk);
            let is_timed = || locked(&disk.writes).iter().any(|it| it.strong_count() > 0);
            let mut runtime = tokio::runtime::Builder::new_current_thread();
            let runtime = runtime.enable_time().max_blocking_threads(1).build();
            runtime.unwrap().block_on(async {
                // The only thread that may wait for the disk does its jobs in order.
                let (hangs, awaited) = mpsc::channel::<()>();
                spawn_blocking(move || awaited.recv());
                let pieces = futures_util::stream::iter([anyhow::Ok(vec![7; size].into())]);
                let stored = disk.store(1, size as u64, pieces, Duration::from_millis(10));
                let stored = timeout(WRITE_DEADLINE / 4, stored).await;
                assert_matches!(stored, Ok(Err(NotStored::Hangs)));
                assert!(is_timed());
                drop((hangs, queue));
                spawn_blocking(|| ()).await.unwrap();
                assert!(!is_timed());
            });
        }
    }
}
