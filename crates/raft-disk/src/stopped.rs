//! The data directory of a node whose daemons do not run, and how a new cluster begins with it (rule: recovery).
//!
//! [`Stopped::open`] finds the log in the data directory, and reads it as the daemon would. If the node has given up
//! its id, the log is in a folder that was moved aside ([`crate::retired`]). No daemon can start on the directory
//! meanwhile, because this process holds its locks.
//!
//! [`Stopped::begin`] writes to the file of the recovery that the new cluster begins with this log
//! ([`Stage::Begun`]). A running node does the same when it is asked to. The file is replaced as a whole, and it
//! alone decides. The next daemon that starts there reads it: it takes no part in the old cluster, lets the state
//! machine apply the log to its end, and begins the new cluster with that state.
//!
//! Afterwards, [`Stopped::begin`] removes everything that would stop this daemon: the marks that the node was
//! retired or taken out, a witness of entries that the log does not have, and the folders that have replaced those
//! that were moved aside. If the process crashes in between, the node takes no part in the old cluster either, and
//! a second call completes the work.

use std::path::Path;
use std::sync::Arc;

use raft_core::{ClusterId, Configuration, Index, NodeId, Position};

use crate::disk::{Disk, DiskError, Doing, names, read_text, remove, sync_name};
use crate::fields;
use crate::identity::{Identity, IdentityError};
use crate::lock::{DirectoryLock, LockError};
use crate::real::RealDisk;
use crate::recover::OpenError;
use crate::recovery::{Recovery, RecoveryError, Stage};
use crate::restore::{FOLDERS, RAFT_FOLDER, RESTORE_FILE};
use crate::retired::RETIRED_FILE;
use crate::segment::has_log;
use crate::store::{LogStore, Options};
use crate::taken_out::TAKEN_OUT_FILE;
use crate::witness::{MemoryLost, Missing, Witness, WitnessError, end_is_missing};

/// `member` and the state machine name the folder that they move aside after the first digits of the node's id. This
/// is how many.
const RETIRED_DIGITS: usize = 8;

/// The names that [`crate::retired::move_aside`] gives to the folder of the log begin with this.
const RAFT_ASIDE: &str = "raft-retired-";

/// A longer mark is not ours.
const MAX_MARK_BYTES: u64 = 4096;

/// Why no cluster can begin with a data directory.
#[derive(Debug, thiserror::Error)]
pub enum StoppedError {
    /// There is no log in it.
    #[error(
        "{path} holds no log of a cluster: name the data directory of a node, which has the folder raft, or \
         raft-retired-... if the node has given up its id. If raft is a mount point, raft-retired-... is inside it: copy the whole \
         data directory with `cp -a`, move raft-retired-... up one level in the copy, and use the copy from now on"
    )]
    Nothing {
        /// The directory.
        path: String,
    },
    /// A new cluster is already going to begin with it at the next start.
    #[error(
        "{path} waits: a new cluster begins with it when the node is started. Start it; or, if that is not wanted, \
         remove that file first"
    )]
    Waiting {
        /// The state that waits.
        path: String,
    },
    /// A daemon runs on it.
    #[error("{0}. If it answers, recover from there: raft-client --endpoints ADDRESS recover")]
    Running(#[from] LockError),
    /// The log cannot be read.
    #[error(transparent)]
    Log(#[from] OpenError),
    /// The identity beside it cannot be read.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The file that says what the node has promised to a recovery cannot be read.
    #[error(transparent)]
    Recovery(#[from] RecoveryError),
    /// The witness cannot be read.
    #[error(transparent)]
    Witness(#[from] WitnessError),
    /// The disk refused.
    #[error(transparent)]
    Disk(#[from] DiskError),
}

/// A node whose daemons do not run. See the module.
#[derive(Debug)]
pub struct Stopped {
    data: Arc<dyn Disk>,
    member: Arc<dyn Disk>,
    log: Arc<dyn Disk>,
    /// The name of the log's folder in the data directory.
    folder: String,
    /// The node that wrote the log.
    pub node: NodeId,
    /// The cluster that it belonged to.
    pub cluster_id: ClusterId,
    /// Where the log ends, committed or not.
    pub last: Position,
    /// The last entry that the newest snapshot covers; 0: there is none.
    pub snapshot_index: Index,
    /// The newest configuration in the log.
    pub configuration: Arc<Configuration>,
    /// The recovery to which the node has promised itself.
    pub promised: Option<Recovery>,
    /// The node was removed from the old cluster, by an operator or otherwise.
    pub has_left: bool,
    /// Set if the log lacks entries that the node has once acknowledged, under this id or a later one.
    pub lost: Option<MemoryLost>,
    /// No daemon can start on the directory until these are dropped.
    _locks: Vec<DirectoryLock>,
}

impl Stopped {
    /// Whether the node could still vote in the old cluster, if its daemons were started again.
    #[must_use]
    pub fn may_vote(&self) -> bool {
        !self.has_left && self.lost.is_none()
    }

    /// For disaster recovery: locks the data directory `path` of a stopped node and reads its Raft log, so that a new cluster
    /// can be started from that log. As at a normal start, a torn write at the end of the log is erased.
    ///
    /// # Errors
    /// There is no log of a cluster, a daemon is running there, a snapshot is waiting to be restored there, or a file cannot be
    /// read.
    pub fn open(path: &Path) -> Result<Stopped, StoppedError> {
        let nothing = || StoppedError::Nothing {
            path: path.display().to_string(),
        };
        if !path.is_dir() {
            return Err(nothing());
        }
        let data = Arc::new(RealDisk::open(path)?);
        // Lock the folder of each of the node's processes, so that none of them can start meanwhile.
        let mut locks = Vec::new();
        for folder in FOLDERS.map(|folder| path.join(folder)) {
            if folder.is_dir() {
                locks.push(DirectoryLock::acquire(&folder)?);
            }
        }
        // All names in the data directory. `RAFT_FOLDER` is only for an error message.
        let names = names(&*data, RAFT_FOLDER)?;
        if names.iter().any(|name| name == RESTORE_FILE) {
            let path = data.path(RESTORE_FILE);
            return Err(StoppedError::Waiting { path });
        }
        // The gossip daemon's folder has the file that records how far the log once reached.
        let member = Arc::new(RealDisk::read_only(path.join("member")));
        let read_log = |name: &String| {
            let folder = Arc::new(RealDisk::open(path.join(name))?);
            Stopped::read_folder(data.clone(), member.clone(), folder, name)
        };
        // A node that was removed from its cluster has renamed its log's folder to `raft-retired-...`. Prefer the current
        // folder. If that has no log, take the most up-to-date log among the renamed folders.
        let (current, retired): (Vec<_>, Vec<_>) = names
            .iter()
            .filter(|name| *name == RAFT_FOLDER || name.starts_with(RAFT_ASIDE))
            .partition(|name| *name == RAFT_FOLDER);
        for folders in [current, retired] {
            let found: Result<Vec<_>, _> = folders.into_iter().map(read_log).collect();
            let end_of_log = |stopped: &Stopped| (stopped.last.term, stopped.last.index);
            if let Some(mut best) = found?.into_iter().flatten().max_by_key(end_of_log) {
                // The locks are held as long as the result lives.
                best._locks = locks;
                // The node may have had a newer id since, whose log is missing: perhaps its volume is not mounted.
                let witness = Witness::read(&*member)?.filter(|it| it.node_id != best.node);
                if let Some(Witness {
                    node_id,
                    cluster_id,
                    ..
                }) = witness.filter(|_| best.folder != RAFT_FOLDER)
                {
                    best.lost = Some(MemoryLost {
                        node_id,
                        cluster_id,
                        folder: data.path(RAFT_FOLDER),
                        missing: Missing::Log,
                    });
                }
                return Ok(best);
            }
        }
        Err(nothing())
    }

    /// For disaster recovery: reads one Raft log of a stopped node, and describes it, so that a new cluster can be started from
    /// it. `folder` holds the log, and is called `name` in the data directory `data`. `member` is the gossip daemon's folder.
    /// `None` if `folder` has no log of a cluster. This takes no locks.
    ///
    /// # Errors
    /// The log, or one of the small files beside it, is damaged or cannot be read.
    pub fn read_folder(
        data: Arc<dyn Disk>,
        member: Arc<dyn Disk>,
        folder: Arc<dyn Disk>,
        name: &str,
    ) -> Result<Option<Stopped>, StoppedError> {
        let has_log = match names(&*folder, "log") {
            Err(failure) if failure.reason.kind() == std::io::ErrorKind::NotFound => false,
            names => has_log(&names?),
        };
        let node = Identity::node_id_on(&*folder)?.filter(|_| has_log);
        let Some(node) = node else {
            return Ok(None);
        };
        let (_, log) = LogStore::open(folder.clone(), Options::without_thread())?;
        // A log without a cluster id or a configuration offers nothing to start a new cluster from.
        let (Some(cluster_id), Some((_, configuration))) =
            (log.cluster_id, log.configurations.last())
        else {
            return Ok(None);
        };
        // Two marker files keep a node out of its cluster: one says that it has given up its id, the other that an operator has
        // removed it. A marker counts only if it names this log's node id, because the node may have had other ids.
        let marker_names_node = |file: &str| {
            let text = read_text(&*data, file, MAX_MARK_BYTES)?.unwrap_or_default();
            Ok::<_, DiskError>(text.contains(&node.to_string()))
        };
        let is_out = marker_names_node(RETIRED_FILE)? || marker_names_node(TAKEN_OUT_FILE)?;
        // A log in a renamed folder is no longer in use.
        let has_left = is_out || name != RAFT_FOLDER;
        // The witness file records how far the log once reached. `lost` is set if the log is now shorter.
        let witness = Witness::read(&*member)?.filter(|witness| witness.node_id == node);
        let (term, last) = (log.hard_state.current_term, log.last);
        let lost = witness.and_then(|witness| end_is_missing(&*folder, &witness, term, last));
        // The node may already have agreed to a recovery of this cluster, which is still unfinished. `binds`: the stored decision
        // is about this node and this cluster, and the recovery has not ended.
        let promised = Recovery::read(&*data)?.filter(|it| it.binds(node, Some(cluster_id)));
        Ok(Some(Stopped {
            has_left,
            data,
            member,
            log: folder,
            folder: name.to_owned(),
            node,
            cluster_id,
            last,
            snapshot_index: log.snapshot.map_or(0, |it| it.position.index),
            configuration: configuration.clone(),
            promised,
            lost,
            // `open` fills this in.
            _locks: Vec::new(),
        }))
    }

    /// The folder of the log, for people.
    pub fn path(&self) -> String {
        self.data.path(&self.folder)
    }

    /// Disaster recovery after a cluster has lost its majority: prepares the data directory of this stopped node so that its
    /// next start founds the new cluster `successor` from this node's log. `note` is free text for operators, stored with the
    /// decision. After a crash, call this again: it does the missing steps.
    ///
    /// # Errors
    /// The disk refused. The call may be repeated.
    pub fn begin(&mut self, successor: ClusterId, note: String) -> Result<(), DiskError> {
        // 1. Write down the decision. From here on the node takes no part in the old cluster.
        let recovery = Recovery {
            node: self.node,
            cluster_id: self.cluster_id,
            successor,
            source: self.node,
            stage: Stage::Begun,
            note,
        };
        recovery.write(&*self.data)?;
        self.promised = Some(recovery);
        // 2. Remove the marker files that say that an operator has removed the node, or that it has given up (retired) its id.
        // The marker in the log's folder goes first: left alone after a crash, it would tell the node to take a new id.
        let marks = [
            (&self.log, TAKEN_OUT_FILE),
            (&self.data, TAKEN_OUT_FILE),
            (&self.data, RETIRED_FILE),
        ];
        for (disk, mark) in marks {
            remove(&**disk, mark)?;
            sync_name(&**disk, mark)?;
        }
        // 3. If the node has retired its id, its folders were renamed. Give the folders of the log and of the state machine their
        // original names again. A newer folder that has such a name is renamed aside.
        let (digits, found) = (self.node.to_string(), names(&*self.data, RAFT_FOLDER)?);
        let digits = digits.get(..RETIRED_DIGITS).unwrap_or(&digits);
        // The gossip daemon's folder may hold a newer id, so it must go. Without it, that daemon takes the id from the Raft folder.
        // Each daemon renames its own folder, and a crash may have come after the first.
        if self.folder != RAFT_FOLDER || found.contains(&format!("member.retired-{digits}")) {
            self.rename_aside("member")?;
        }
        if self.folder != RAFT_FOLDER {
            self.restore_folder_name(RAFT_FOLDER, &self.folder)?;
            self.folder = RAFT_FOLDER.to_owned();
        }
        // If the state machine's renamed folder is missing, the state is rebuilt from the snapshot and the log.
        let state = format!("state-machine.retired-{digits}");
        if found.contains(&state) {
            self.restore_folder_name("state-machine", &state)?;
        }
        // 4. The witness file records how far the log once reached, and a shorter log is refused at a start. Reset the file, so
        // that this log is accepted.
        Witness::forget_promises(&*self.member).map_err(|error| match error {
            WitnessError::Disk(failure) => failure,
            WitnessError::Damaged { path } => DiskError {
                action: "use",
                path,
                reason: std::io::Error::other(fields::DAMAGED),
            },
        })
    }

    /// Gives a folder that was moved aside its old name again.
    fn restore_folder_name(&self, folder: &str, aside: &str) -> Result<(), DiskError> {
        self.rename_aside(folder)?;
        let data = &*self.data;
        data.rename(aside, folder).doing("put back", data, aside)?;
        sync_name(data, folder)
    }

    /// Gives the present folder of this name another name. It is kept, in case a person needs it.
    fn rename_aside(&self, folder: &str) -> Result<(), DiskError> {
        let data = &*self.data;
        let taken = names(data, RAFT_FOLDER)?;
        if !taken.iter().any(|name| name == folder) {
            return Ok(());
        }
        let mut free = format!("{folder}-before-recovery");
        while taken.contains(&free) {
            free.push('+');
        }
        data.rename(folder, &free)
            .doing("move aside", data, folder)?;
        sync_name(data, folder)
    }
}
