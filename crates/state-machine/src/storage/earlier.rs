//! Reads the file of earlier versions of the store, a `redb` database. When no such file is left anywhere, remove this module
//! and the dependency.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use anyhow::{Context as _, anyhow, ensure};
use raft_disk::{Disk, DiskFile};
use redb::{
    BackendError, Database, Key, ReadOnlyTable, ReadTransaction, ReadableDatabase as _,
    ReadableTable as _, StorageBackend, TableDefinition, TableError, Value,
};
use state_machine_sdk::StorageError;
use state_machine_sdk::stored::{EachItem, Item};

/// The name of the file.
pub(super) const FILE: &str = "state.redb";

type Table<K> = TableDefinition<'static, K, &'static [u8]>;

/// Receives the pairs of a table.
type EachPair<'a, K> = dyn FnMut(<K as Value>::SelfType<'_>, &[u8]) -> anyhow::Result<()> + 'a;

pub(super) const VALUES: Table<&[u8]> = TableDefinition::new("values");
pub(super) const RECORDS: Table<u64> = TableDefinition::new("records");
/// Keys that end, each with the log time of its end in 8 bytes. Under [`COPY`] is a copy of the record [`HEADER`].
pub(super) const ENDS: Table<&[u8]> = TableDefinition::new("ends");

/// The record that changes with each batch.
pub(super) const HEADER: u64 = 0;
/// No key is empty. A program that does not know this table changes the record, and not the copy.
pub(super) const COPY: &[u8] = b"";

const DAMAGED: &str = "it is damaged";

/// The memory for pages of the file, in bytes.
const CACHE_BYTES: usize = 64 << 20;

/// Opens the `redb` database file in which earlier versions kept the key-value store, so that its state can be migrated. `None`
/// if `folder` has no such file, or the file holds no state. A valid database that was never used is removed.
///
/// # Errors
/// When the file cannot be read, or is damaged.
pub(super) fn open(folder: &dyn Disk) -> Result<Option<Database>, StorageError> {
    let file = match folder.open(FILE) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file.map_err(|error| cannot("open", folder, FILE, error))?,
    };
    // `redb` writes its magic number, the first 9 bytes, last. If they are zero, the process was killed while it created the
    // file.
    let mut head = [0; 9];
    let read = file.read_at(0, &mut head);
    read.map_err(|error| cannot("read", folder, FILE, error))?;
    if head == [0; 9] {
        return Ok(None);
    }
    // `redb` panics on some kinds of damage. This wrapper turns that into an error.
    let database = guarded(folder, || {
        let mut options = Database::builder();
        let options = options.set_cache_size(CACHE_BYTES);
        let database = options.create_with_backend(Backend(file))?;
        let transaction = database.begin_read()?;
        let Some(records) = open_table(&transaction, RECORDS)? else {
            return Ok(None);
        };
        // Without the header record, no Raft daemon has ever used this state.
        let header = records.get(HEADER)?;
        Ok(header.map(|_| database))
    })?;
    if database.is_none() {
        remove(folder)?;
    }
    Ok(database)
}

/// Removes the file.
///
/// # Errors
/// When the disk refuses.
pub(super) fn remove(folder: &dyn Disk) -> Result<(), StorageError> {
    let removed = folder.remove(FILE);
    removed.map_err(|error| cannot("remove", folder, FILE, error))?;
    sync_folder(folder)
}

/// Runs `work`, which reads the database. A [`StorageError`] is passed on. Any other error, and a panic, which `redb`
/// has on some kinds of damage, becomes a sentence that tells a person what to do.
fn guarded<T>(
    folder: &dyn Disk,
    work: impl FnOnce() -> anyhow::Result<T>,
) -> Result<T, StorageError> {
    let done = catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|_| Err(anyhow!(DAMAGED)));
    let path = folder.path(FILE);
    done.map_err(|error| match error.downcast() {
        Ok(error) => error,
        Err(why) => StorageError::new(format!(
            "{path} cannot be used: {why}. Rename {path} and start again. The node then builds the state from its snapshot and log"
        )),
    })
}

/// Makes the names in a folder survive a power cut.
///
/// # Errors
/// When the disk refuses.
pub(super) fn sync_folder(folder: &dyn Disk) -> Result<(), StorageError> {
    let synced = folder.sync_dir();
    synced.map_err(|error| cannot("sync", folder, "", error))
}

/// The error of an action on a file, or on the folder if the name is empty.
fn cannot(action: &str, folder: &dyn Disk, name: &str, error: io::Error) -> StorageError {
    StorageError::new(format!("cannot {action} {}: {error}", folder.path(name)))
}

/// The file, as `redb` wants to use it.
#[derive(Debug)]
pub(super) struct Backend(pub Arc<dyn DiskFile>);

impl StorageBackend for Backend {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.0.len()?)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        match self.0.read_at(offset, out)? {
            read if read == out.len() => Ok(()),
            _ => Err(io::Error::from(io::ErrorKind::UnexpectedEof).into()),
        }
    }

    fn set_len(&self, length: u64) -> Result<(), BackendError> {
        Ok(self.0.set_len(length)?)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(self.0.sync()?)
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> Result<(), BackendError> {
        Ok(self.0.write_at(offset, bytes)?)
    }
}

/// Calls `each` with everything that is in the file.
///
/// # Errors
/// The errors of `each`, and when the file is damaged. Also when a program that does not know the keys that end has written to the
/// file since: it may have set such a key anew.
pub(super) fn each(
    folder: &dyn Disk,
    database: &Database,
    each: &mut EachItem<'_>,
) -> Result<(), StorageError> {
    guarded(folder, || read_tables(database, each))
}

/// For the migration from an earlier version: calls `each` with every item in the three tables of the old `redb` database.
/// `RECORDS` has the SDK's own bookkeeping, `VALUES` the keys and values, and `ENDS` the expiry time of each key that has one.
fn read_tables(database: &Database, each: &mut EachItem<'_>) -> anyhow::Result<()> {
    let transaction = database.begin_read()?;
    let (mut header, mut header_copy) = (None, None);
    each_pair(&transaction, RECORDS, &mut |key, record| {
        if key == HEADER {
            header = Some(record.to_vec());
        }
        Ok(each(Item::Record(key, record))?)
    })?;
    each_pair(&transaction, VALUES, &mut |key, value| {
        Ok(each(Item::Value(key, value))?)
    })?;
    // The `HEADER` record changes with each write batch. Versions that know about expiry also copy it into `ENDS`, under the
    // empty key `COPY`, which sorts first. If the copy differs, a version without expiry has written since, and the expiry
    // times may be wrong.
    each_pair(&transaction, ENDS, &mut |key, stored| {
        if key == COPY {
            header_copy = Some(stored.to_vec());
            return Ok(());
        }
        let why = "an older program, which does not know that keys can end, has written to it";
        ensure!(header_copy == header, why);
        let end_ms = u64::from_be_bytes(stored.try_into().context(DAMAGED)?);
        Ok(each(Item::Timer(key, end_ms))?)
    })
}

/// Opens a table. Some versions did not have all tables.
fn open_table<K: Key + 'static>(
    transaction: &ReadTransaction,
    table: Table<K>,
) -> Result<Option<ReadOnlyTable<K, &'static [u8]>>, TableError> {
    match transaction.open_table(table) {
        Err(TableError::TableDoesNotExist(_)) => Ok(None),
        table => table.map(Some),
    }
}

/// Calls `each` with all pairs of a table, if the database has that table.
fn each_pair<K: Key + 'static>(
    transaction: &ReadTransaction,
    table: Table<K>,
    each: &mut EachPair<'_, K>,
) -> anyhow::Result<()> {
    if let Some(table) = open_table(transaction, table)? {
        for pair in table.range(..)? {
            let (key, value) = pair?;
            each(key.value(), value.value())?;
        }
    }
    Ok(())
}
