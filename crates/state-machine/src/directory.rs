//! Opens and locks the state machine's folder in the node's data directory. If its state belongs to an id that the
//! node has given up, the folder is renamed first.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, bail};
use raft_disk::{DirectoryLock, Disk as _, LockError, RealDisk};
use state_machine_sdk::bound_node_id;
use state_machine_sdk::stored::{self, Stored, retired_node_id};
use tracing::{info, warn};

use crate::storage;

/// The state machine's folder, in the data directory.
pub const FOLDER: &str = "state-machine";

/// The store's folder in that folder.
const STORE_FOLDER: &str = "state";

/// How many digits of a retired node_id are in the name of its folder.
const RETIRED_DIGITS: usize = 8;

/// Waits until the disk of `data_dir` has room for a start. First it frees what a crash of the store has left there.
pub fn wait_for_room(data_dir: &Path) {
    let folder = data_dir.join(FOLDER);
    stored::remove_leftovers(&folder, &folder.join(STORE_FOLDER));
    stored::wait_for_room(data_dir);
}

/// Creates, locks and opens the state machine's folder in `data_dir`.
///
/// A node that was removed from its cluster gives up (*retires*) its id, and starts again under a new one. If the
/// stored state belongs to the retired id, the folder is renamed first, and an empty one is opened.
///
/// # Errors
/// The folder is locked by another process, or cannot be created, read or renamed. Or its files are damaged.
pub fn open(data_dir: &Path) -> anyhow::Result<Stored> {
    let folder = data_dir.join(FOLDER);
    let store = open_folder(data_dir, &folder)?;
    // The id of the node that the stored state belongs to, if it has one.
    let owner = bound_node_id(&store);
    let owner = owner.with_context(|| format!("cannot open {}", folder.display()))?;
    let Some(retired) = retired_node_id(data_dir)?.filter(|id| owner == Some(*id)) else {
        return Ok(store);
    };
    let digits = format!("{retired:032x}");
    let name = format!("{FOLDER}.retired-{}", &digits[..RETIRED_DIGITS]);
    // If the folder is a mount point, its content is moved piece by piece. `STORE_FOLDER` moves last, so that a start after a
    // crash finishes the move.
    let aside = config::move_aside(data_dir, FOLDER, &name, STORE_FOLDER)
        .with_context(|| format!("cannot move aside {}", folder.display()))?;
    // Close the old store and release its lock, before a new folder is opened.
    drop(store);
    // Keep only the newest retired folder, so that they do not fill the disk.
    if let Err(error) = config::remove_older_aside(FOLDER, &aside) {
        warn!("[STATEMACHINE] an older folder of this node cannot be removed: {error}");
    }
    info!(
        "[STATEMACHINE] [RETIRED] node {retired:032x} was given up: its state is now in {}, and \
         this one starts empty",
        aside.display()
    );
    open_folder(data_dir, &folder)
}

/// Creates a folder, and excludes every other process from it while the returned lock lives.
///
/// # Errors
/// When another process uses it, or the operating system refuses an action.
pub fn lock(folder: &Path) -> anyhow::Result<DirectoryLock> {
    fs::create_dir_all(folder).with_context(|| format!("cannot make {}", folder.display()))?;
    match DirectoryLock::acquire(folder) {
        Err(LockError::Held { directory, .. }) => bail!(
            "{directory} is in use by another state machine: stop that one, or give this node a DataDir of its own"
        ),
        lock => Ok(lock?),
    }
}

fn open_folder(data_dir: &Path, folder: &Path) -> anyhow::Result<Stored> {
    let lock = lock(folder)?;
    let store = storage::open(&folder.join(STORE_FOLDER))
        .with_context(|| format!("cannot open {}", folder.display()))?;
    // The store has synced everything in this folder. A new name of the folder itself could still be lost in a power cut.
    let synced = RealDisk::read_only(data_dir).sync_dir();
    synced.with_context(|| format!("cannot sync {}", data_dir.display()))?;
    Ok(store.locked_by(lock))
}
