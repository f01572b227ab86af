//! Opens the state of the key-value store in its folder. If an earlier version has left its own file, the state in that is taken over.

mod earlier;
#[cfg(test)]
mod tests;

use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::Arc;

use raft_disk::{Disk, RealDisk};
use state_machine_sdk::stored::{Changes, EachItem, Keys, PART_BYTES, Program, Stored};
use state_machine_sdk::{Entry, Filter, Outcome, StorageError};
use tracing::info;

use crate::key_value;

/// The version of the commands. 2 knows keys that end; before, this was the version of the program, such as 0.1.0. Clients
/// send a new command only when all nodes know it.
const VERSION: &str = "2";

/// Opens the store in the folder `path`, or creates an empty one. After a crash the store has the state of the last sync, or
/// of a later commit. If the file of an earlier version lies beside the folder, its state is taken over, when there is room.
///
/// # Errors
/// When the files cannot be created, written or read.
pub fn open(path: &Path) -> Result<Stored, StorageError> {
    let parent = match path.parent() {
        Some(folder) if folder != Path::new("") => folder,
        _ => Path::new("."),
    };
    let parent = RealDisk::open(parent).map_err(StorageError::new)?;
    let disk = RealDisk::open(path).map_err(StorageError::new)?;
    open_on(Arc::new(disk), &parent, PART_BYTES)
}

/// Opens the key-value store in the folder `disk`. `part_bytes` is the size at which the store begins a new data file. Earlier
/// versions kept the state in one database file in the `parent` folder. If that file exists, its state is migrated to `disk`,
/// and then the file is removed.
fn open_on(
    disk: Arc<dyn Disk>,
    parent: &dyn Disk,
    part_bytes: u64,
) -> Result<Stored, StorageError> {
    // A killed process may have created the folder `disk` without making its directory entry durable.
    earlier::sync_folder(parent)?;
    // As long as the old file exists, it holds the true state, even if a crash has left a partial copy on `disk`.
    let Some(database) = earlier::open(parent)? else {
        // `None`: there is nothing to migrate.
        return Stored::on(disk, KeyValue, part_bytes, None);
    };
    // `source` feeds every item of the old database to the new store, and replaces what that store had.
    let source = &mut |each: &mut EachItem<'_>| earlier::each(parent, &database, each);
    let store = Stored::on(disk, KeyValue, part_bytes, Some(source))?;
    drop(database);
    earlier::remove(parent)?;
    info!("[STATEMACHINE] the state of an earlier version was taken over");
    Ok(store)
}

/// The key-value store as a program on this storage.
pub struct KeyValue;

impl Program for KeyValue {
    fn name(&self) -> &str {
        "key-value"
    }

    fn is_quick(&self) -> bool {
        true
    }

    fn version(&self) -> &str {
        VERSION
    }

    fn versions(&self) -> RangeInclusive<u32> {
        key_value::VERSIONS
    }

    fn snapshot_format(&self) -> &'static str {
        key_value::FORMAT
    }

    fn execute(
        &self,
        state: &mut dyn Changes,
        entry: &Entry,
        command: &[u8],
    ) -> Result<Outcome, StorageError> {
        key_value::execute(state, entry, command)
    }

    fn query(&self, state: &dyn Keys, query: &[u8]) -> Result<Outcome, StorageError> {
        key_value::query(state, query)
    }

    fn wake(&self, state: &mut dyn Changes, entry: &Entry) -> Result<(), StorageError> {
        key_value::end_keys(state, entry)
    }

    fn watch(&self, query: &[u8]) -> Option<Result<Filter, String>> {
        Some(key_value::watch(query))
    }
}
