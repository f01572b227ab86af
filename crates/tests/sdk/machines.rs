//! Machines for tests. [`Counter`] lives in memory. [`Ledger`] is durable within a process: a test can crash it back
//! to its last synced commit, and make its commits fail. [`Plain`] has no snapshots.

// The tests inside the crate use this file, too, but not all of it.
#![allow(dead_code, unreachable_pub)]

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, RwLock};
use std::time::Duration;

use state_machine_sdk::{
    DurableStateMachine, Entry, Event, Filter, Finish, Outcome, Snapshot, SnapshotWork,
    StateMachine, StorageError, Transaction, TransactionWork, TransferError,
};

/// The snapshot format that a counter writes.
pub const FORMAT: &str = "counter-2";
/// An older format that a counter also reads: only the number.
pub const OLD_FORMAT: &str = "counter-1";
/// The snapshot format of a ledger.
pub const LEDGER_FORMAT: &str = "ledger-1";

/// A machine with only the required functions.
pub struct Plain;

impl StateMachine for Plain {
    fn name(&self) -> &str {
        "plain"
    }

    fn execute(&mut self, _: &Entry, _: &[u8]) -> Outcome {
        Outcome::ok("")
    }

    fn query(&self, _: &[u8]) -> Outcome {
        Outcome::ok("")
    }
}

/// A machine that adds numbers. The command "panic" panics after it has changed the state, which is the worst moment.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Counter(pub i64);

impl StateMachine for Counter {
    fn name(&self) -> &str {
        "counter"
    }

    fn version(&self) -> &str {
        "7"
    }

    fn execute(&mut self, entry: &Entry, command: &[u8]) -> Outcome {
        if command == b"panic" {
            self.0 = -1;
            panic!("a bug in the author's code");
        }
        if command == b"time" {
            return Outcome::ok(entry.log_time.as_millis().to_string());
        }
        if let Some(number) = command.strip_prefix(b"set ") {
            self.0 = String::from_utf8_lossy(number).parse().unwrap();
            return Outcome::ok("");
        }
        let Some(step) = std::str::from_utf8(command)
            .ok()
            .and_then(|text| text.parse().ok())
        else {
            return Outcome::rejected("send a whole number");
        };
        self.0 = self.0.saturating_add(step);
        Outcome::ok(self.0.to_string())
    }

    fn query(&self, query: &[u8]) -> Outcome {
        match query {
            b"panic" => panic!("a bug in the author's query"),
            b"nothing" => Outcome::not_found("nothing was not found"),
            _ => Outcome::ok(self.0.to_string()),
        }
    }

    fn snapshot_formats(&self) -> &'static [&'static str] {
        &[FORMAT, OLD_FORMAT]
    }

    /// One special number panics here.
    fn snapshot(&self) -> Vec<u8> {
        assert_ne!(self.0, 13, "a bug in the author's snapshot");
        format!("counter {}", self.0).into_bytes()
    }

    fn restore(&self, format: &str, bytes: &[u8]) -> Result<Self, String> {
        assert_ne!(bytes, b"counter panic", "a bug in the author's restore");
        let text = std::str::from_utf8(bytes).map_err(|_| "no text".to_owned())?;
        let number = match format {
            FORMAT => text.strip_prefix("counter ").ok_or("no counter")?,
            _ => text,
        };
        let number = number.parse().map_err(|_| "no number".to_owned())?;
        Ok(Self(number))
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct State {
    pub counter: Counter,
    pub records: BTreeMap<u64, Vec<u8>>,
}

#[derive(Default)]
struct Disk {
    synced: State,
    fail_next_commit: bool,
    fail_next_sync: bool,
    syncs: u32,
}

/// A counter on a simulated disk. Clones share the disk.
#[derive(Clone, Default)]
pub struct Ledger {
    committed: Arc<RwLock<State>>,
    disk: Arc<Mutex<Disk>>,
    /// While a test holds this, commands block inside the transaction.
    pub gate: Arc<Mutex<()>>,
    /// While a test holds this, a sync does not end.
    pub sync_gate: Arc<Mutex<()>>,
    /// While this is set, syncs find no room, although the disk shows some.
    pub is_over_quota: Arc<AtomicBool>,
    /// While a test holds this, the machine does not end to tidy.
    pub tidy_gate: Arc<Mutex<()>>,
    /// How many times the machine still has to tidy.
    pub untidy: Arc<AtomicUsize>,
    /// While a test holds this lock, a snapshot waits after opening its view, before it writes.
    pub export_gate: Arc<Mutex<()>>,
    /// The number of bytes that a snapshot contains after the number.
    pub padding: Arc<AtomicUsize>,
    /// Set when a snapshot was written completely.
    pub exported: Arc<AtomicBool>,
}

impl Ledger {
    /// Simulates a crash: unsynced commits are lost.
    pub fn crash(&self) {
        *self.committed.write().unwrap() = self.disk.lock().unwrap().synced.clone();
    }

    pub fn state(&self) -> State {
        self.committed.read().unwrap().clone()
    }

    pub fn syncs(&self) -> u32 {
        self.disk.lock().unwrap().syncs
    }

    pub fn fail_next_commit(&self) {
        self.disk.lock().unwrap().fail_next_commit = true;
    }

    pub fn fail_next_sync(&self) {
        self.disk.lock().unwrap().fail_next_sync = true;
    }

    /// Whether the sync that will fail has not begun yet.
    pub fn will_fail_a_sync(&self) -> bool {
        self.disk.lock().unwrap().fail_next_sync
    }
}

struct Open {
    state: State,
    gate: Arc<Mutex<()>>,
    events: Vec<Event>,
}

impl Transaction for Open {
    fn execute(&mut self, entry: &Entry, command: &[u8]) -> Result<Outcome, StorageError> {
        drop(self.gate.lock().unwrap());
        let outcome = self.state.counter.execute(entry, command);
        if let Outcome::Ok(sum) = &outcome {
            self.events.push(Event::new("sum", sum.clone()));
        }
        Ok(outcome)
    }

    fn take_events(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.events)
    }

    fn put_record(&mut self, key: u64, value: &[u8]) -> Result<(), StorageError> {
        self.state.records.insert(key, value.to_vec());
        Ok(())
    }

    fn remove_records(&mut self, first: u64, last: u64) -> Result<(), StorageError> {
        self.state
            .records
            .retain(|key, _| !(first..=last).contains(key));
        Ok(())
    }
}

impl Snapshot for State {
    fn query(&self, query: &[u8]) -> Result<Outcome, StorageError> {
        Ok(self.counter.query(query))
    }

    fn record_from(&self, key: u64) -> Result<Option<(u64, Vec<u8>)>, StorageError> {
        let first = self.records.range(key..).next();
        Ok(first.map(|(key, record)| (*key, record.clone())))
    }
}

impl DurableStateMachine for Ledger {
    fn name(&self) -> &str {
        "ledger"
    }

    fn transact(&self, work: &mut TransactionWork<'_>) -> Result<(), StorageError> {
        let mut open = Open {
            state: self.state(),
            gate: self.gate.clone(),
            events: Vec::new(),
        };
        if work(&mut open)? == Finish::RollBack {
            return Ok(());
        }
        let mut disk = self.disk.lock().unwrap();
        if std::mem::take(&mut disk.fail_next_commit) {
            return Err(StorageError::new("no space left on the pretended disk"));
        }
        *self.committed.write().unwrap() = open.state;
        Ok(())
    }

    fn sync(&self) -> Result<(), StorageError> {
        if self.is_over_quota.load(Ordering::Relaxed) {
            return Err(StorageError::no_room("the quota is used up"));
        }
        let state = self.state();
        let fails = std::mem::take(&mut self.disk.lock().unwrap().fail_next_sync);
        drop(self.sync_gate.lock().unwrap());
        if fails {
            return Err(StorageError::new("a page of the pretended disk is damaged"));
        }
        let mut disk = self.disk.lock().unwrap();
        disk.synced = state;
        disk.syncs += 1;
        Ok(())
    }

    fn tidy(&self) -> Result<Option<Duration>, StorageError> {
        drop(self.tidy_gate.lock().unwrap());
        let left = self.untidy.load(Ordering::Relaxed).saturating_sub(1);
        self.untidy.store(left, Ordering::Relaxed);
        Ok((left > 0).then_some(Duration::ZERO))
    }

    fn read(&self, work: &mut SnapshotWork<'_>) -> Result<(), StorageError> {
        work(&self.state())
    }

    fn watch(&self, _: &[u8]) -> Option<Result<Filter, String>> {
        Some(Ok(Box::new(|_| true)))
    }

    fn snapshot_formats(&self) -> &'static [&'static str] {
        &[LEDGER_FORMAT]
    }

    fn export(
        &self,
        work: &mut SnapshotWork<'_>,
        out: &mut dyn Write,
    ) -> Result<(), TransferError> {
        let state = self.state();
        work(&state)?;
        drop(self.export_gate.lock().unwrap());
        writeln!(out, "{}", state.counter.0)?;
        let padding = vec![b'.'; self.padding.load(Ordering::Relaxed)];
        out.write_all(&padding)?;
        self.exported.store(true, Ordering::Relaxed);
        Ok(())
    }

    fn import(
        &self,
        format: &str,
        source: &mut dyn Read,
        work: &mut TransactionWork<'_>,
    ) -> Result<(), TransferError> {
        assert_eq!(format, LEDGER_FORMAT, "nobody asks for another one");
        let mut source = BufReader::new(source);
        let mut line = String::new();
        source.by_ref().take(40).read_line(&mut line)?;
        let number = line.strip_suffix('\n').map(str::parse::<i64>);
        let number = number
            .and_then(Result::ok)
            .ok_or_else(|| TransferError::Content("no number".to_owned()))?;
        let mut dots = [0; 4096];
        loop {
            let length = source.read(&mut dots)?;
            if length == 0 {
                break;
            }
            if ![b'.'; 4096].starts_with(&dots[..length]) {
                return Err(TransferError::Content("no padding".to_owned()));
            }
        }
        let mut finish = Finish::RollBack;
        self.transact(&mut |transaction| {
            // A transaction can change the state only by a command.
            let entry = Entry {
                index: 0,
                term: 0,
                log_time: Duration::ZERO,
                date: std::time::SystemTime::UNIX_EPOCH,
                version: 1,
            };
            transaction.execute(&entry, format!("set {number}").as_bytes())?;
            finish = work(transaction)?;
            Ok(finish)
        })?;
        if finish == Finish::Commit {
            self.sync()?;
        }
        Ok(())
    }
}
