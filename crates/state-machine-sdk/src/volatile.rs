//! Serves a machine whose state and records are in memory. Each process starts at index 0 without outcomes.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::ops::RangeInclusive;
use std::sync::{PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Duration;

use crate::limits::MAX_VOLATILE_SNAPSHOT_BYTES;
use crate::panics::catch_panic;
use crate::{
    DurableStateMachine, Entry, Event, Filter, Finish, Outcome, Snapshot, SnapshotWork,
    StateMachine, StorageError, Transaction, TransactionWork, TransferError,
};

/// Wraps a [`StateMachine`], so that it can be served.
pub struct Volatile<M> {
    name: String,
    version: String,
    memory: RwLock<Memory<M>>,
}

struct Memory<M> {
    machine: M,
    records: BTreeMap<u64, Vec<u8>>,
    /// True while a transaction is open, and for ever after a transaction that was not committed: memory cannot be
    /// rolled back, so its state may not be used any more.
    half_applied: bool,
}

impl<M: StateMachine> Volatile<M> {
    /// Starts a machine at index 0.
    pub fn new(machine: M) -> Self {
        Self {
            name: machine.name().to_owned(),
            version: machine.version().to_owned(),
            memory: RwLock::new(Memory {
                machine,
                records: BTreeMap::new(),
                half_applied: false,
            }),
        }
    }

    // A poisoned lock only means that a thread panicked. `half_applied` says whether the state is damaged.
    fn shared(&self) -> RwLockReadGuard<'_, Memory<M>> {
        self.memory.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn exclusive(&self) -> RwLockWriteGuard<'_, Memory<M>> {
        self.memory.write().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<M> Memory<M> {
    /// Fails if a transaction was not committed.
    fn check_intact(&self) -> Result<(), StorageError> {
        if !self.half_applied {
            return Ok(());
        }
        Err(StorageError::new(
            "a command was given up half-way and memory cannot be rolled back: the process must \
             start again, from an empty state",
        ))
    }
}

impl<M: StateMachine> DurableStateMachine for Volatile<M> {
    fn name(&self) -> &str {
        &self.name
    }

    fn version(&self) -> &str {
        &self.version
    }

    fn versions(&self) -> RangeInclusive<u32> {
        self.shared().machine.versions()
    }

    fn durable(&self) -> bool {
        false
    }

    fn transact(&self, work: &mut TransactionWork<'_>) -> Result<(), StorageError> {
        let mut memory = self.exclusive();
        memory.check_intact()?;
        memory.half_applied = true;
        memory.half_applied = work(&mut *memory)? == Finish::RollBack;
        memory.check_intact()
    }

    fn sync(&self) -> Result<(), StorageError> {
        Ok(())
    }

    fn read(&self, work: &mut SnapshotWork<'_>) -> Result<(), StorageError> {
        let memory = self.shared();
        memory.check_intact()?;
        work(&*memory)
    }

    fn watch(&self, query: &[u8]) -> Option<Result<Filter, String>> {
        self.shared().machine.watch(query)
    }

    fn snapshot_formats(&self) -> &'static [&'static str] {
        self.shared().machine.snapshot_formats()
    }

    /// Runs `work` on the present state, and writes the machine's snapshot of that same state to `out`. The snapshot is
    /// first made in memory.
    fn export(
        &self,
        work: &mut SnapshotWork<'_>,
        out: &mut dyn Write,
    ) -> Result<(), TransferError> {
        // Release the lock before writing, because the reader may be slow.
        let bytes = {
            let memory = self.shared();
            memory.check_intact()?;
            work(&*memory)?;
            memory.machine.snapshot()
        };
        // The daemon cuts its log behind a snapshot, so `import` must be able to read each one.
        let length = bytes.len() as u64;
        if length > MAX_VOLATILE_SNAPSHOT_BYTES {
            return Err(TransferError::Content(format!(
                "the snapshot has {length} bytes, and a machine in memory reads at most {MAX_VOLATILE_SNAPSHOT_BYTES}. It was not \
                 written: make the state smaller"
            )));
        }
        Ok(out.write_all(&bytes)?)
    }

    /// Installs a snapshot in a state machine that lives only in memory: reads all bytes of `source`, up to a limit, and builds a new
    /// machine from them. Then runs `work` as a transaction on the new machine; the caller stores the applied index with it. If `work`
    /// commits, the new machine replaces the present one.
    fn import(
        &self,
        format: &str,
        source: &mut dyn Read,
        work: &mut TransactionWork<'_>,
    ) -> Result<(), TransferError> {
        let mut bytes = Vec::new();
        let mut source = source.take(MAX_VOLATILE_SNAPSHOT_BYTES);
        source.read_to_end(&mut bytes)?;
        // `restore` does not change the present machine, so a panic in it only rejects this snapshot, and is not fatal.
        let machine = catch_panic(|| self.shared().machine.restore(format, &bytes))
            .unwrap_or_else(|why| Err(format!("the state machine's code panicked: {why}")));
        let mut new = Memory {
            machine: machine.map_err(TransferError::Content)?,
            // The SDK's own records, such as the applied index. `work` writes them.
            records: BTreeMap::new(),
            half_applied: false,
        };
        if work(&mut new)? == Finish::Commit {
            let mut memory = self.exclusive();
            // Fails if an earlier transaction broke off and left the present machine `half_applied`. That failure is final.
            memory.check_intact()?;
            *memory = new;
        }
        Ok(())
    }
}

impl<M: StateMachine> Transaction for Memory<M> {
    fn execute(&mut self, entry: &Entry, command: &[u8]) -> Result<Outcome, StorageError> {
        Ok(self.machine.execute(entry, command))
    }

    fn timer(&self) -> Option<Duration> {
        self.machine.timer()
    }

    fn wake(&mut self, entry: &Entry) -> Result<(), StorageError> {
        self.machine.wake(entry);
        Ok(())
    }

    fn state_hash(&self) -> Result<Option<u64>, StorageError> {
        Ok(self.machine.state_hash())
    }

    fn take_events(&mut self) -> Vec<Event> {
        self.machine.take_events()
    }

    fn put_record(&mut self, key: u64, value: &[u8]) -> Result<(), StorageError> {
        self.records.insert(key, value.to_vec());
        Ok(())
    }

    fn remove_records(&mut self, first: u64, last: u64) -> Result<(), StorageError> {
        // Remove one key at a time: the range is a small part of a large map.
        while first <= last
            && let Some((&key, _)) = self.records.range(first..=last).next()
        {
            self.records.remove(&key);
        }
        Ok(())
    }
}

impl<M: StateMachine> Snapshot for Memory<M> {
    fn query(&self, query: &[u8]) -> Result<Outcome, StorageError> {
        Ok(self.machine.query(query))
    }

    fn timer(&self) -> Option<Duration> {
        self.machine.timer()
    }

    fn record_from(&self, key: u64) -> Result<Option<(u64, Vec<u8>)>, StorageError> {
        let first = self.records.range(key..).next();
        Ok(first.map(|(key, record)| (*key, record.clone())))
    }
}
