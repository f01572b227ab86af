//! A node that begins with the state of another cluster (rule: skipped entry).
//!
//! A cluster is lost, and a snapshot of it was saved. The snapshot brings back the state, not the cluster,
//! because the nodes that made promises are gone. So a new cluster begins with it: with another cluster_id, one
//! voter, and no sessions. Log time goes on, and the log begins far above every index and term that the old
//! cluster can have given to a client ([`INDEX_LEAP`]). So it gives none of that cluster's numbers again (rule: no
//! number given twice).
//!
//! A person puts the snapshot into the data directory of a node that has never run ([`place`]), as
//! [`RESTORE_FILE`]. The daemon finds it when it starts ([`Restore::waiting`]) and carries these steps out,
//! each of which is durable before the next:
//!
//! 1. the identity, with the id that `member` gave, and of no cluster yet ([`crate::Identity`])
//! 2. the snapshot as that of the new cluster, under its own name beside the log to come
//!    ([`Restore::begin_anew`])
//! 3. the log after it: [`crate::LogStore::open`] makes up for the reset by itself, and the identity is
//!    bound to what the log then says ([`crate::Identity::settle`])
//! 4. the file goes ([`Restore::finish`])
//!
//! After a crash before the third step the node has no cluster and no log, and the first two steps are done
//! again, with another cluster_id. If the node crashes after the third step, the log begins exactly where the
//! restored one must, so only the file has to be removed. If the node has any other log, the file does not
//! belong to it, and the node does not start.

use std::io;
use std::path::Path;
use std::sync::Arc;

use raft_core::{
    ClusterId, Configuration, Index, MAX_INDEX, NodeId, Position, Recovered, SessionTable,
    SnapshotMeta, Term, test_injects_bug,
};

use crate::disk::{Disk, DiskError, names, remove, sync_name};
use crate::identity::{Identity, IdentityError};
use crate::lock::{DirectoryLock, LOCK_FILE, LockError};
use crate::real::RealDisk;
use crate::snapshot::{
    SNAPSHOT_CHUNK_BYTES, SaveError, Saving, SnapshotError, SnapshotInfo, SnapshotOptions,
    SnapshotReader, SnapshotStore,
};

/// Name, in the data directory, of a snapshot that waits to be restored.
pub const RESTORE_FILE: &str = "restore.snapshot";

/// The new log begins so many indices above the end of the restored state. The old cluster may have gone on
/// after the snapshot, and given later indices to clients, as sessions, as tokens of locks, or as places to
/// watch from (rule: no number given twice).
pub const INDEX_LEAP: Index = 1 << 32;

/// The same for terms. It is more than the elections that can happen without an entry being written, and few
/// enough that other nodes accept the new term.
pub const TERM_LEAP: Term = 1 << 16;

/// Where the new log begins if the restored state ends here.
fn new_beginning(Position { index, term }: Position) -> Position {
    if test_injects_bug!(IndicesGoOn) {
        return Position { index, term };
    }
    Position {
        index: index + INDEX_LEAP,
        term: term + TERM_LEAP,
    }
}

/// The folders of a node's processes. If there is anything in them, the node has run before.
pub const FOLDERS: [&str; 3] = ["member", "raft", "state-machine"];

/// The folder of the `raft` daemon, which must not run while a snapshot is placed.
pub(crate) const RAFT_FOLDER: &str = "raft";

/// Why a snapshot is not restored.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The data directory is that of a node that has run, or that is to be restored already.
    #[error(
        "{path} is in the way: a snapshot is restored into the data directory of a node that has \
         never run. Name another one, or move what is in this one elsewhere, and keep it: it may have newer writes than the snapshot. \
         Leave the folders `files` and `secure` where they are"
    )]
    InTheWay {
        /// What was found.
        path: String,
    },
    /// A daemon runs on the data directory.
    #[error(transparent)]
    Running(#[from] LockError),
    /// No cluster can begin with this snapshot.
    #[error("{path} cannot be restored: {what}")]
    Unusable {
        /// The file.
        path: String,
        /// What is wrong with it.
        what: &'static str,
    },
    /// The file lies beside a node that it does not belong to.
    #[error(
        "{path} waits to be restored, but this node is not empty: a snapshot is restored into the data \
         directory of a node that has never run. Remove that file, and this node starts as it is"
    )]
    NotEmpty {
        /// The file.
        path: String,
    },
    /// It could not be written.
    #[error(transparent)]
    Save(SaveError),
    /// It is damaged, or the disk refused.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// The node's identity cannot be read.
    #[error(transparent)]
    Identity(#[from] IdentityError),
}

impl From<DiskError> for RestoreError {
    fn from(failure: DiskError) -> RestoreError {
        RestoreError::Snapshot(SnapshotError::Disk(failure))
    }
}

/// Prepares a restore from a backup: verifies the snapshot in `file`, and copies it durably into the data directory `data` of a
/// node that has never run. At its first start, the Raft daemon finds the copy and begins a new cluster with that state.
///
/// # Errors
/// The snapshot is damaged or unusable, a node has run in `data`, a copy is there already, or an I/O error.
pub fn place(file: &Path, data: &Path) -> Result<SnapshotInfo, RestoreError> {
    let reader = SnapshotReader::of_file(file)?;
    reader.verify()?;
    // Refuses an index, term or time so high that the new cluster would have no room above it.
    check(&reader, &file.display().to_string())?;
    refuse_used_directory(data)?;
    RealDisk::open(data)?; // Creates the directory.
    // Lock the Raft daemon's folder, if it exists, until the copy has its final name. A daemon that started earlier would not
    // see the copy. Without that folder no lock is needed: a daemon refuses to start beside an unfinished copy.
    let raft = data.join(RAFT_FOLDER);
    let _lock = match raft.is_dir() {
        true => Some(DirectoryLock::acquire(&raft)?),
        false => None,
    };
    let target = data.join(RESTORE_FILE);
    // `Saving` writes under a temporary name. `finish` checks the copy against the original's position, length and checksum
    // (`offer`), and renames it.
    let replace_existing = false;
    let mut saving = Saving::begin(&target, replace_existing).map_err(to_restore_error)?;
    loop {
        let bytes = reader.read_raw(saving.written(), SNAPSHOT_CHUNK_BYTES)?;
        if bytes.is_empty() {
            break;
        }
        saving.append(&bytes).map_err(to_restore_error)?;
    }
    let info = reader.info();
    let placed = saving.finish(&info.offer(), info.meta.cluster_id);
    placed.map_err(to_restore_error)
}

fn to_restore_error(error: SaveError) -> RestoreError {
    match error {
        SaveError::Exists { path } => RestoreError::InTheWay { path },
        other => RestoreError::Save(other),
    }
}

/// A snapshot may only be restored into the data directory of a node that has never run. Returns an error if the folder of one
/// of the node's three processes (`FOLDERS`) has any file other than a lock file, or the `lost+found` of a mount point. The error
/// names that file.
fn refuse_used_directory(data: &Path) -> Result<(), RestoreError> {
    for folder in FOLDERS.map(|folder| data.join(folder)) {
        let to_disk_error = DiskError::at("look into", &folder);
        let files = match std::fs::read_dir(&folder) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            files => files.map_err(&to_disk_error)?,
        };
        let mut names = Vec::new();
        for file in files {
            names.push(file.map_err(&to_disk_error)?.file_name());
        }
        // So that the error names the same file each time.
        names.sort();
        if let Some(name) = names
            .iter()
            .find(|name| *name != LOCK_FILE && *name != "lost+found")
        {
            let path = folder.join(name).display().to_string();
            return Err(RestoreError::InTheWay { path });
        }
    }
    Ok(())
}

/// Checks that a new cluster can begin with the snapshot. Its log begins [`INDEX_LEAP`] higher, and may not come near the
/// highest index.
fn check(reader: &SnapshotReader, path: &str) -> Result<(), RestoreError> {
    let Position { index, term } = reader.meta().position;
    let log_time_ms = reader.meta().log_time_ms;
    let most = MAX_INDEX - INDEX_LEAP;
    if [index, term, log_time_ms].iter().any(|it| *it > most) {
        return Err(RestoreError::Unusable {
            path: path.to_owned(),
            what: "its index, term or time is one that no log ever comes to",
        });
    }
    Ok(())
}

/// A snapshot that waits to be restored. See the module for the order of the steps.
#[derive(Debug)]
pub struct Restore {
    data: Arc<dyn Disk>,
    reader: SnapshotReader,
}

impl Restore {
    /// The snapshot that waits in the data directory, if there is one.
    ///
    /// # Errors
    /// It is damaged, or the disk refused.
    pub fn waiting(data: Arc<dyn Disk>) -> Result<Option<Restore>, RestoreError> {
        if !names(&*data, RESTORE_FILE)?.contains(&RESTORE_FILE.to_owned()) {
            return Ok(None);
        }
        let reader = SnapshotReader::on(&*data, RESTORE_FILE)?;
        check(&reader, &data.path(RESTORE_FILE))?;
        Ok(Some(Restore { data, reader }))
    }

    /// What is to be restored.
    pub fn info(&self) -> &SnapshotInfo {
        self.reader.info()
    }

    /// The file, for people.
    pub fn path(&self) -> String {
        self.data.path(RESTORE_FILE)
    }

    /// A step of restoring a backup: copies the backup's state (`self.reader`) into a snapshot of the new cluster `cluster_id`,
    /// and stores that in `folder`, the folder of the Raft log. The only voter of the new cluster is the node of `identity`.
    /// The log that is opened next begins after this snapshot.
    ///
    /// `is_recovery` is true if the new cluster replaces the old one, and must tell that to old nodes that return
    /// (rule: old nodes after a recovery). It is false if the old cluster keeps running.
    ///
    /// # Errors
    /// The snapshot is damaged, there is no room, or the disk refused.
    pub fn begin_anew(
        &self,
        identity: &Identity,
        folder: Arc<dyn Disk>,
        options: SnapshotOptions,
        cluster_id: ClusterId,
        is_recovery: bool,
    ) -> Result<(), RestoreError> {
        // The node already has a log or a cluster, for example because the restored log was created before a crash.
        if !Identity::is_empty_on(&*folder)? {
            return Ok(());
        }
        let old = self.reader.meta();
        // Jump far above the backup's index and term. The old cluster may have given later indexes to clients, for example as
        // lock tokens, and those must not be used twice.
        let position = new_beginning(old.position);
        let meta = Arc::new(SnapshotMeta {
            position,
            cluster_id,
            log_time_ms: old.log_time_ms,
            configuration_index: position.index,
            configuration: Arc::new(first_configuration(old, identity.node_id(), is_recovery)),
        });
        // Client sessions of the old cluster are not carried over. The state machine's bytes are copied unchanged.
        let sessions = SessionTable::empty_as_of(position.index).encode();
        let store = SnapshotStore::open(folder, options)?;
        // An interrupted attempt may have left its copy, and the disk may have no room for a second one.
        if store
            .newest()
            .is_some_and(|it| it.meta.position == position)
        {
            store.take_out(position, None)?;
        }
        let mut writer = store.begin(meta, self.reader.format().to_owned(), sessions)?;
        for chunk in self.reader.chunks() {
            writer.append(&chunk?)?;
        }
        writer.finish()?;
        Ok(())
    }

    /// Removes the file, durably. `log` is the log that was opened, which must begin after the restored state.
    ///
    /// # Errors
    /// [`RestoreError::NotEmpty`] when this is not the log that [`Restore::begin_anew`] began, or the
    /// disk refused.
    pub fn finish(self, log: &Recovered) -> Result<SnapshotInfo, RestoreError> {
        let info = self.reader.info().clone();
        // The log must be empty, begin right after the restored state, and be of another cluster than the snapshot.
        let is_new_cluster = log.cluster_id.is_some_and(|id| id != info.meta.cluster_id);
        let beginning = new_beginning(info.meta.position);
        if !is_new_cluster || log.base != beginning || log.last != beginning {
            return Err(RestoreError::NotEmpty { path: self.path() });
        }
        let data = &*self.data;
        remove(data, RESTORE_FILE)?;
        sync_name(data, RESTORE_FILE)?;
        Ok(info)
    }
}

/// The first Raft configuration of a new cluster that is restored from the snapshot `old` of another cluster. `node` is its
/// only voter; no old node is a member. `is_recovery` is true if the new cluster replaces the old one.
fn first_configuration(old: &SnapshotMeta, node: NodeId, is_recovery: bool) -> Configuration {
    let reason = format!(
        "begun with the state of cluster {} as of entry {}",
        old.cluster_id, old.position.index
    );
    // The clusters that this one replaces. Their nodes are told so when they return (rule: old nodes after a recovery).
    let mut predecessors = old.configuration.predecessors.clone();
    predecessors.extend(is_recovery.then_some(old.cluster_id));
    let taken_out = || old.configuration.taken_out().filter(|it| *it != node);
    Configuration {
        reason,
        predecessors,
        // The new cluster may keep the authority. The certificates of these nodes must not count again.
        removed: taken_out().collect(),
        expelled: taken_out().collect(),
        // These stay as they were: the version of the state machine's behaviour, the data from which entries get their dates,
        // and the cluster-wide settings, which include the clients' credentials (rule: agreed one after the other).
        newer_version: old.configuration.newer_version,
        calendar: old.configuration.calendar,
        agreement: old.configuration.agreement.clone(),
        // `true`: the single voter accepts client entries at once, without waiting for more nodes (rule: founding).
        ..Configuration::founding(node, true)
    }
}
