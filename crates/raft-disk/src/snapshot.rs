//! Snapshots: files that replace the beginning of the log (§7).

mod file;
mod format;
mod reader;
mod receiver;
mod saving;
mod writer;

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use raft_core::{ClusterId, Index, Position, SnapshotMeta, Term, test_injects_bug};

use crate::disk::{
    Disk, DiskError, Doing, NamedFile, is_full, locked, names, remove, rename, sync_name,
};
use file::CheckError;
use receiver::Receiving;

pub use reader::SnapshotReader;
pub use receiver::{SnapshotOffer, SnapshotReceiver};
pub use saving::{PART_SUFFIX, SaveError, Saving};
pub use writer::SnapshotWriter;

/// The longest chunk, which is checked and kept in memory as a whole.
pub const SNAPSHOT_CHUNK_BYTES: usize = 1 << 20;

/// The longest head of a snapshot: everything but the application's bytes, sessions above all.
pub const MAX_SNAPSHOT_HEAD_BYTES: u64 = 256 << 20;

/// The longest name of a format, in bytes.
pub const MAX_FORMAT_BYTES: usize = 1024;

/// A snapshot that is being written or received is synced after so many bytes. The log is on the same disk, and
/// never waits for more than this.
pub const SNAPSHOT_SYNC_BYTES: u64 = 8 << 20;

const PREFIX: &str = "snapshot-";
const TAKING: &str = "snapshot-taking-";
const RECEIVING: &str = "snapshot-receiving-";

/// How snapshots are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotOptions {
    /// Length of the chunks, from 1 to [`SNAPSHOT_CHUNK_BYTES`].
    pub chunk_bytes: usize,
    /// See [`SNAPSHOT_SYNC_BYTES`].
    pub sync_bytes: u64,
}

impl Default for SnapshotOptions {
    fn default() -> SnapshotOptions {
        SnapshotOptions {
            chunk_bytes: SNAPSHOT_CHUNK_BYTES,
            sync_bytes: SNAPSHOT_SYNC_BYTES,
        }
    }
}

/// A complete snapshot on the disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotInfo {
    /// Its description, for Raft.
    pub meta: Arc<SnapshotMeta>,
    /// The name of the format, from the state machine.
    pub format: String,
    /// Bytes of the state machine.
    pub application_bytes: u64,
    /// Length of the file.
    pub file_bytes: u64,
    /// Checksum of the whole file. Position, length and checksum identify the file; another node's snapshot of
    /// the same entries may have other bytes.
    pub checksum: u32,
}

/// Why a snapshot cannot be taken, read or received. The log is not touched by any of this.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// The disk is full, or too many files are open. No data is lost.
    #[error("no room for a snapshot: {}", .0.want_of_room())]
    Full(DiskError),
    /// The disk refused.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// The bytes are not those that were written.
    #[error("the snapshot {path} is damaged at byte {offset}: {what}")]
    Damaged {
        /// The file.
        path: String,
        /// Where in it the bad part begins.
        offset: u64,
        /// What is wrong with it.
        what: String,
    },
    /// There is no such snapshot here, or not any more.
    #[error("there is no snapshot that ends with entry {} of term {}", .0.index, .0.term)]
    Missing(Position),
    /// More than a limit allows.
    #[error("{what} of {bytes} bytes; the most is {most}")]
    TooLarge {
        /// What is too large.
        what: &'static str,
        /// How large it is.
        bytes: u64,
        /// The limit.
        most: u64,
    },
    /// The received snapshot is complete, but this node cannot use it. It was removed.
    #[error("the snapshot that was received cannot be used here: {0}")]
    Unusable(String),
    /// The received file is not the snapshot that was offered. It was removed, and may be received again.
    #[error("the snapshot that was received is not the one that was offered: {0}")]
    NotAsOffered(String),
    /// Bytes are still missing. The received part is kept, and the transfer may be resumed.
    #[error("the snapshot has {received} of {offered} bytes")]
    Incomplete {
        /// How many there are.
        received: u64,
        /// How many there should be.
        offered: u64,
    },
    /// An earlier call failed, or another receiver has replaced this one. It cannot be used any more.
    #[error("this snapshot was given up")]
    GivenUp,
    /// The caller asked for something impossible.
    #[error("this cannot be a snapshot: {0}")]
    Invalid(&'static str),
}

/// A file with the name of a complete snapshot, and without its content. It is ignored.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{path} is damaged, and ignored ({what})")]
pub struct DamagedSnapshot {
    /// The file.
    pub path: String,
    /// The last entry that it should cover, by its name.
    pub position: Position,
    /// What is wrong with it.
    pub what: String,
}

/// The snapshots in one directory. A clone is another handle on the same ones; all are for use from
/// any thread, while the log beside them is written to.
#[derive(Clone, Debug)]
pub struct SnapshotStore {
    shared: Arc<SharedStore>,
}

#[derive(Debug)]
struct SharedStore {
    disk: Arc<dyn Disk>,
    options: SnapshotOptions,
    /// Held while files are created or removed, which may take long.
    changing: Mutex<()>,
    /// Never held during an operation of the disk, because the thread that applies entries takes this lock for
    /// every batch.
    kept: Mutex<Kept>,
    receiving: Mutex<Receiving>,
}

/// Ordered by index, so that the newest snapshot is the last.
type SortKey = (Index, Term);

#[derive(Debug, Default)]
struct Kept {
    complete: BTreeMap<SortKey, SnapshotInfo>,
    damaged: Vec<DamagedSnapshot>,
}

fn sort_key(position: Position) -> SortKey {
    (position.index, position.term)
}

impl SnapshotStore {
    /// Finds the snapshots on `disk`. Incomplete ones are removed, except one that was being received and would
    /// be the newest: that transfer may be resumed ([`SnapshotStore::receive`]).
    ///
    /// Only heads and footers are read. Damage between them is found later, when the snapshot is read. A file
    /// that is damaged is ignored, and listed by [`SnapshotStore::damaged`]. [`crate::LogStore::open`] reports
    /// it if the log needs that file.
    ///
    /// # Errors
    /// The disk refused.
    pub fn open(
        disk: Arc<dyn Disk>,
        mut options: SnapshotOptions,
    ) -> Result<SnapshotStore, DiskError> {
        // Here and below, "snapshot" is only the file name for an error message.
        let names = names(&*disk, "snapshot")?;
        let survey = survey(&*disk, &names)?;
        let newest = survey.complete.last().map(|info| info.meta.position.index);
        // Of the partly received files that are newer than all complete snapshots, the one with the highest index.
        let resumable = names
            .iter()
            .filter_map(|name| Some((receiver::offer_of(name)?.position.index, name)))
            .filter(|(index, _)| newest.is_none_or(|newest| *index > newest))
            .max();
        for name in &names {
            // The prefixes of temporary files: of a snapshot that this node was writing, and of one that a peer was sending.
            let is_incomplete = name.starts_with(TAKING) || name.starts_with(RECEIVING);
            if is_incomplete && resumable.is_none_or(|(_, resumable)| resumable != name) {
                disk.remove(name).doing("remove", &*disk, name)?;
            }
        }
        // Sync the directory: the previous process may have died just after it renamed a snapshot.
        sync_name(&*disk, "snapshot")?;
        let with_key = |info: SnapshotInfo| (sort_key(info.meta.position), info);
        let kept = Kept {
            complete: survey.complete.into_iter().map(with_key).collect(),
            damaged: survey.damaged,
        };
        options.chunk_bytes = options.chunk_bytes.clamp(1, SNAPSHOT_CHUNK_BYTES);
        Ok(SnapshotStore {
            shared: Arc::new(SharedStore {
                disk,
                options,
                changing: Mutex::default(),
                kept: Mutex::new(kept),
                receiving: Mutex::default(),
            }),
        })
    }

    /// The newest complete snapshot.
    pub fn newest(&self) -> Option<SnapshotInfo> {
        let kept = self.shared.kept();
        kept.complete.last_key_value().map(|(_, info)| info.clone())
    }

    /// The damaged files.
    pub fn damaged(&self) -> Vec<DamagedSnapshot> {
        self.shared.kept().damaged.clone()
    }

    /// Bytes that the complete snapshots take on the disk.
    pub fn bytes_used(&self) -> u64 {
        let kept = self.shared.kept();
        kept.complete.values().map(|info| info.file_bytes).sum()
    }

    /// Begins to write a snapshot. `format` is the state machine's name for the format, and `sessions` is the
    /// daemon's session table. Readers get both back unchanged.
    ///
    /// # Errors
    /// [`SnapshotError::TooLarge`], [`SnapshotError::Full`], or the disk refused.
    pub fn begin(
        &self,
        meta: Arc<SnapshotMeta>,
        format: String,
        sessions: Bytes,
    ) -> Result<SnapshotWriter, SnapshotError> {
        SnapshotWriter::begin(self.shared.clone(), meta, format, sessions)
    }

    /// Opens the complete snapshot whose last entry is `position`. The reader keeps the file open, so it still works if the
    /// snapshot is removed later.
    ///
    /// # Errors
    /// [`SnapshotError::Missing`], [`SnapshotError::Damaged`], or the disk refused.
    pub fn reader(&self, position: Position) -> Result<SnapshotReader, SnapshotError> {
        // Only snapshots in the store's in-memory list count. A file that was found to be damaged is not in that list.
        let key = sort_key(position);
        let is_listed = || self.shared.kept().complete.contains_key(&key);
        if !is_listed() {
            return Err(SnapshotError::Missing(position));
        }
        // Another thread may be removing the snapshot. If it is still listed after that, somebody else has removed its file.
        let was_removed = || {
            let _changing = self.shared.changing();
            !is_listed()
        };
        match SnapshotReader::on(&*self.shared.disk, &snapshot_name(position)) {
            Err(SnapshotError::Disk(failure))
                if failure.reason.kind() == io::ErrorKind::NotFound && was_removed() =>
            {
                Err(SnapshotError::Missing(position))
            }
            opened => opened,
        }
    }

    /// Opens the complete snapshot whose last entry is `position`, and takes it out of the store, durably. Its file is renamed
    /// to `name`, or deleted if `name` is `None`. The returned reader keeps the file open, so it works in both cases.
    ///
    /// # Errors
    /// The snapshot is missing or damaged, or an I/O error.
    pub fn take_out(
        &self,
        position: Position,
        name: Option<&str>,
    ) -> Result<SnapshotReader, SnapshotError> {
        let reader = self.reader(position)?;
        let (disk, old_name) = (&*self.shared.disk, snapshot_name(position));
        // This lock keeps other threads from adding or removing snapshot files meanwhile.
        let _changing = self.shared.changing();
        match name {
            Some(name) => rename(disk, &old_name, name)?,
            None => remove(disk, &old_name)?,
        }
        // Remove it from the in-memory list, and sync the directory.
        self.shared.kept().complete.remove(&sort_key(position));
        sync_name(disk, &old_name)?;
        Ok(reader)
    }

    /// Marks the snapshot at `position` as damaged, after a read found that ([`SnapshotError::Damaged`]). It is
    /// not used any more. The file stays until there is a newer snapshot, or the same one is written again.
    pub fn give_up(&self, position: Position, what: String) {
        let mut kept = self.shared.kept();
        if kept.complete.remove(&sort_key(position)).is_some() {
            let path = self.shared.disk.path(&snapshot_name(position));
            kept.damaged.push(DamagedSnapshot {
                path,
                position,
                what,
            });
        }
    }

    /// Begins to receive the file of another node's snapshot. If the same offer was received in part before,
    /// even by an earlier process, the transfer is resumed: [`SnapshotReceiver::offset`] says from where.
    /// Starting another snapshot deletes the partial one. An earlier receiver cannot be used any more.
    ///
    /// To resume, the part that is there is read and written once, which may take a while.
    ///
    /// # Errors
    /// [`SnapshotError::TooLarge`] beyond `max_file_bytes`, [`SnapshotError::Full`], or the disk
    /// refused.
    pub fn receive(
        &self,
        offer: SnapshotOffer,
        cluster_id: ClusterId,
        max_file_bytes: u64,
    ) -> Result<SnapshotReceiver, SnapshotError> {
        SnapshotReceiver::begin(self.shared.clone(), offer, cluster_id, max_file_bytes)
    }

    /// The offer of the snapshot that was received in part, and the number of bytes that are there, so that the
    /// rest can be fetched.
    ///
    /// # Errors
    /// The disk refused.
    pub fn begun(&self) -> Result<Option<(SnapshotOffer, u64)>, DiskError> {
        let disk = &*self.shared.disk;
        let names = names(disk, RECEIVING)?;
        let begun = |name| Some((receiver::offer_of(name)?, name));
        let begun = names.iter().map(String::as_str).find_map(begun);
        let Some((offer, name)) = begun else {
            return Ok(None);
        };
        let bytes = NamedFile::open(disk, name)?.length()?;
        Ok(Some((offer, bytes)))
    }

    /// Removes the snapshot that was received in part, unless it ends after the entry `up_to`. Its receiver cannot be used any more.
    ///
    /// # Errors
    /// The disk refused.
    pub fn discard_begun(&self, up_to: Index) -> Result<(), DiskError> {
        receiver::discard_partial(&self.shared, up_to)
    }

    /// Removes all snapshots except the newest and those that `keep` lists, and all damaged files that are
    /// older than the newest.
    ///
    /// # Errors
    /// The disk refused to remove one; it is still there, and is tried again the next time. The others are removed.
    pub fn retain(&self, keep: &[Position]) -> Result<(), DiskError> {
        let shared = &self.shared;
        // This lock keeps other threads from adding or removing snapshot files meanwhile.
        let _changing = shared.changing();
        let mut result = Ok(());
        for position in shared.superfluous(keep) {
            // `kept()` locks the in-memory lists of complete and of damaged snapshots. Take the snapshot off its list first, so
            // that no new reader opens it. Put it back if the file cannot be removed.
            let key = sort_key(position);
            let listed = shared.kept().complete.remove(&key);
            let removed = remove(&*shared.disk, &snapshot_name(position));
            let mut kept = shared.kept();
            match removed {
                Ok(()) => kept.damaged.retain(|damaged| damaged.position != position),
                Err(_) => kept.complete.extend(listed.map(|info| (key, info))),
            }
            result = result.and(removed);
        }
        result
    }
}

impl SharedStore {
    fn kept(&self) -> MutexGuard<'_, Kept> {
        locked(&self.kept)
    }

    fn changing(&self) -> MutexGuard<'_, ()> {
        locked(&self.changing)
    }

    /// The files to remove: all but the newest snapshot and those that `keep` lists. Of damaged files, only those that
    /// are older than the newest snapshot.
    fn superfluous(&self, keep: &[Position]) -> Vec<Position> {
        let kept = self.kept();
        let Some((newest, _)) = kept.complete.last_key_value() else {
            return Vec::new();
        };
        let complete = kept.complete.values().map(|info| info.meta.position);
        let unwanted = complete.filter(|position| !keep.contains(position));
        let damaged = kept.damaged.iter().map(|damaged| damaged.position);
        let is_older = |position: &Position| sort_key(*position) < *newest;
        unwanted.chain(damaged).filter(is_older).collect()
    }

    fn receiving(&self) -> MutexGuard<'_, Receiving> {
        locked(&self.receiving)
    }

    /// Renames the temporary file of a snapshot, which is complete and synced, to its final name, durably. Then lists it for
    /// readers. It replaces a damaged file of the same name.
    fn publish(&self, half_made: &str, info: &SnapshotInfo) -> Result<(), DiskError> {
        let (disk, position) = (&*self.disk, info.meta.position);
        let name = snapshot_name(position);
        let _changing = self.changing();
        rename(disk, half_made, &name)?;
        if !test_injects_bug!(SnapshotDirectoryNotSynced) {
            sync_name(disk, &name)?;
        }
        let mut kept = self.kept();
        kept.damaged.retain(|damaged| damaged.position != position);
        kept.complete.insert(sort_key(position), info.clone());
        Ok(())
    }
}

/// Distinguishes a full disk from other errors.
fn classify_disk_error(failure: DiskError) -> SnapshotError {
    match is_full(&failure.reason) {
        true => SnapshotError::Full(failure),
        false => SnapshotError::Disk(failure),
    }
}

/// Name of a complete snapshot.
pub(crate) fn snapshot_name(Position { index, term }: Position) -> String {
    format!("{PREFIX}{index:016x}-{term:016x}")
}

/// The last entry of the snapshot with this name.
fn snapshot_position(name: &str) -> Option<Position> {
    let (index, term) = name.strip_prefix(PREFIX)?.split_once('-')?;
    let position = Position {
        index: u64::from_str_radix(index, 16).ok()?,
        term: u64::from_str_radix(term, 16).ok()?,
    };
    // Accept only the spelling that `snapshot_name` writes.
    (snapshot_name(position) == name).then_some(position)
}

/// The last entry of the newest snapshot among these files, by their names; 0 without one.
pub(crate) fn newest_named(names: &[String]) -> Index {
    let positions = names.iter().filter_map(|name| snapshot_position(name));
    positions.map(|position| position.index).max().unwrap_or(0)
}

/// All complete snapshots, by index, and the damaged ones.
#[derive(Debug, Default)]
pub(crate) struct Survey {
    pub complete: Vec<SnapshotInfo>,
    pub damaged: Vec<DamagedSnapshot>,
}

/// Finds the snapshots among the files `names`, and divides them into intact ones (`complete`, oldest first) and damaged ones,
/// each with the reason. Only the header and the footer of each file are checked. A snapshot's file name contains the index and
/// term of its last entry, and the header must agree with that.
pub(crate) fn survey(disk: &dyn Disk, names: &[String]) -> Result<Survey, DiskError> {
    let mut survey = Survey::default();
    for name in names {
        let Some(position) = snapshot_position(name) else {
            // Not the name of a complete snapshot.
            continue;
        };
        let what = match NamedFile::open(disk, name)?.check_ends() {
            Ok(checked) if checked.info.meta.position == position => {
                survey.complete.push(checked.info);
                continue;
            }
            Ok(_) => "it is another snapshot under this one's name".to_owned(),
            Err(CheckError::Flaw(offset, flaw)) => format!("at byte {offset}: {flaw}"),
            Err(CheckError::Disk(failure)) => return Err(failure),
        };
        survey.damaged.push(DamagedSnapshot {
            path: disk.path(name),
            position,
            what,
        });
    }
    survey
        .complete
        .sort_by_key(|info| sort_key(info.meta.position));
    Ok(survey)
}
