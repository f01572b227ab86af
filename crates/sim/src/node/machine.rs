//! The state machine of a node: the real key-value store, with the real engine and storage of the SDK, on a simulated disk.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use raft_core::apply_state::Sent;
use raft_core::sessions::{Outcome, OutcomeKind};
use raft_core::{ClusterId, Index, NodeId, Position, Version, Versions};
use raft_disk::SimDisk;
use state_machine::key_value::{FORMAT, VERSIONS};
use state_machine::storage::KeyValue;
use state_machine_sdk::engine::{self, Applied, Batch, BatchEntry, Binding, Chunk, Engine};
use state_machine_sdk::engine::{Handshake, PROTOCOL, Restore};
use state_machine_sdk::stored::Stored;
use state_machine_sdk::{Entry, Limits, StorageError};

/// The size of the chunks in which a snapshot is restored.
const CHUNK_BYTES: usize = 4096;

/// A file of the storage is full when it has so many bytes.
const PART_BYTES: u64 = 1 << 16;

/// A command that crashes every state machine (rule: skipped entry).
pub const POISON: &[u8] = b"POISON";

/// The state machine of a node, and its disk, which survives a crash.
pub struct Machine {
    /// Whether its state survives the end of its process.
    durable: bool,
    /// Where its storage is.
    pub disk: SimDisk,
    process: Option<Process>,
    /// Whether it can run the command that would otherwise crash it.
    pub cured: bool,
    /// The newest version of the store that its program can run (rule: version in force).
    pub newest: Version,
}

struct Process {
    storage: Arc<Stored>,
    engine: Engine,
    /// A random number that names this start of the process.
    nonce: u64,
}

/// What a state machine says of itself at the beginning of an epoch.
#[derive(Clone, Copy, Debug)]
pub struct Hello {
    /// Which instance.
    pub nonce: u64,
    /// The last entry that it has applied.
    pub applied: Position,
}

impl Machine {
    /// A state machine that has never run.
    pub fn new(durable: bool) -> Machine {
        Machine {
            durable,
            disk: SimDisk::new(0),
            process: None,
            cured: false,
            newest: *VERSIONS.end(),
        }
    }

    /// The versions that its program can run.
    pub fn versions(&self) -> Versions {
        Versions {
            lowest: *VERSIONS.start(),
            highest: self.newest,
        }
    }

    /// Starts the process.
    ///
    /// # Errors
    /// The storage is not readable.
    pub fn start(&mut self, nonce: u64) -> Result<(), StorageError> {
        if !self.durable {
            self.wipe();
        }
        let disk = Arc::new(self.disk.clone());
        let storage = Arc::new(Stored::on(disk, KeyValue, PART_BYTES, None)?);
        self.process = Some(Process {
            engine: Engine::open(storage.clone(), Limits::default())?,
            storage,
            nonce,
        });
        Ok(())
    }

    /// The process ends. What it has not synced is lost.
    pub fn crash(&mut self) {
        self.process = None;
        self.disk.kill();
    }

    /// Empties its disk. The process must not run.
    pub fn wipe(&mut self) {
        self.process = None;
        self.disk = SimDisk::new(0);
    }

    /// The number of the running instance, or `None` if none runs.
    pub fn nonce(&self) -> Option<u64> {
        Some(self.process.as_ref()?.nonce)
    }

    /// The handshake with which a simulated node opens a connection to its state machine. `epoch` numbers the connections.
    /// `cluster_id` and `node_id` say who connects, so that the state machine can refuse a node to which its state does not
    /// belong. Returns the last entry that the state machine has applied, and the `nonce`: a random id of the state machine's
    /// process, by which the node notices a restart.
    ///
    /// # Errors
    /// The state machine does not run, or refuses.
    pub fn handshake(
        &mut self,
        epoch: u64,
        cluster_id: ClusterId,
        node_id: NodeId,
    ) -> Result<Hello, String> {
        let process = self.running()?;
        let call = Handshake {
            protocol_min: PROTOCOL,
            protocol_max: PROTOCOL,
            binding: Binding {
                cluster_id: cluster_id.0,
                node_id: node_id.0,
            },
            epoch,
        };
        let opened = process.engine.handshake(&call);
        opened.map_err(|failure| format!("{failure:?}"))?;
        let header = process.engine.header();
        Ok(Hello {
            nonce: process.nonce,
            applied: Position {
                index: header.applied_index,
                term: header.applied_term,
            },
        })
    }

    /// The latest epoch that it has accepted.
    pub fn epoch(&self) -> Option<u64> {
        Some(self.process.as_ref()?.engine.epoch())
    }

    /// Lets the key-value store of a simulated node run a batch of entries, and returns their outcomes. `epoch` is the number
    /// of the connection, and the store may forget the outcomes of entries up to the index `floor`. The command `POISON`
    /// imitates a bug: it crashes the store's process, until a test sets `cured` to imitate the fix.
    ///
    /// # Errors
    /// The store does not run, refuses, or has crashed; nothing of the batch was applied.
    pub fn execute(
        &mut self,
        epoch: u64,
        floor: Index,
        sent: &[Sent],
    ) -> Result<Vec<Outcome>, String> {
        let entries = sent.iter().map(|sent| BatchEntry {
            entry: Entry {
                index: sent.position.index,
                term: sent.position.term,
                log_time: Duration::from_millis(sent.log_time_ms),
                date: SystemTime::UNIX_EPOCH + Duration::from_millis(sent.unix_time_ms),
                // The version of the store's behaviour that the cluster has chosen. An older store knows none above
                // `self.newest`.
                version: sent.version.min(self.newest),
            },
            command: sent.command.clone(),
        });
        let is_poison = |sent: &Sent| sent.command.as_deref() == Some(POISON);
        if self.process.is_some() && !self.cured && sent.iter().any(is_poison) {
            self.crash();
            return Err("it died over the entry".to_owned());
        }
        let batch = Batch {
            epoch,
            results_floor: floor,
            entries: entries.collect(),
        };
        let applied = self.running()?.engine.execute(&batch);
        let applied = applied.map_err(|failure| format!("{failure:?}"))?;
        Ok(applied.into_iter().map(outcome_of_applied).collect())
    }

    /// The last entry that it has applied.
    ///
    /// # Errors
    /// It does not run.
    pub fn applied(&mut self) -> Result<Index, String> {
        Ok(self.running()?.engine.header().applied_index)
    }

    /// The log time at which it wants to be called next, in milliseconds (rule: timers). `None`: never, or it does not
    /// run.
    pub fn timer_ms(&self) -> Option<u64> {
        self.process.as_ref()?.engine.timer_ms()
    }

    /// Answers a query, and returns the last entry that the answer includes.
    ///
    /// # Errors
    /// It does not run, or has failed.
    pub fn query(&mut self, query: &[u8]) -> Result<(Index, Outcome), String> {
        let answer = engine::query(&*self.running()?.storage, query);
        let (index, outcome) = answer.map_err(|failure| format!("{failure:?}"))?;
        Ok((index, outcome_of(outcome)))
    }

    /// Exports the whole state of the key-value store as chunks of bytes, and returns them with the position of
    /// the last entry that the state includes.
    ///
    /// # Errors
    /// It does not run, or has failed.
    pub fn snapshot(&mut self) -> Result<(Position, Vec<Bytes>), String> {
        // `export` takes a callback that cannot borrow mutably, hence the `RefCell`.
        let chunks = RefCell::new(Vec::new());
        let keep = |chunk: Chunk| {
            chunks.borrow_mut().push(chunk);
            Ok(())
        };
        let exported = engine::export(&*self.running()?.storage, &keep);
        exported.map_err(|failure| format!("{failure:?}"))?;
        let chunks = chunks.into_inner();
        let first = chunks.first().ok_or("it sent nothing")?; // Every chunk names the position of the snapshot.
        let position = Position {
            index: first.index,
            term: first.term,
        };
        let chunks = chunks.into_iter().map(|chunk| chunk.data);
        Ok((position, chunks.collect()))
    }

    /// Replaces the state of the key-value store by `bytes`, a snapshot as of `position`. The store reads it as
    /// numbered chunks with checksums, as it would from the daemon; an empty snapshot is one empty chunk. `epoch`
    /// is the number of the present connection.
    ///
    /// # Errors
    /// It has failed; the old state is unchanged.
    pub fn restore(&mut self, epoch: u64, position: Position, bytes: &Bytes) -> Result<(), String> {
        let call = Restore {
            epoch,
            format: FORMAT.to_owned(),
            index: position.index,
            term: position.term,
        };
        let count = bytes.len().div_ceil(CHUNK_BYTES).max(1);
        let mut chunks = (0..count).map(|number| {
            let begin = number * CHUNK_BYTES;
            let data = bytes.slice(begin..bytes.len().min(begin + CHUNK_BYTES));
            Chunk {
                index: position.index,
                term: position.term,
                number: number as u64,
                crc32c: crc32c::crc32c(&data),
                data,
                last: number + 1 == count,
            }
        });
        let mut next = move || Ok(chunks.next());
        let restored = self.running()?.engine.restore(&call, &mut next);
        restored.map_err(|failure| format!("{failure:?}"))
    }

    /// Writes everything to the disk that is not there yet.
    ///
    /// # Errors
    /// The disk has failed.
    pub fn sync(&mut self) -> Result<(), StorageError> {
        match &mut self.process {
            Some(process) => process.engine.sync().map(drop),
            None => Ok(()),
        }
    }

    /// All keys and values, for the checkers.
    pub fn pairs(&self) -> BTreeMap<Bytes, Bytes> {
        let Some(process) = &self.process else {
            return BTreeMap::new();
        };
        process.storage.reader().read(|state| {
            let keys = state.walk(Bound::Unbounded);
            let pair = |key: &[u8]| Some((Bytes::copy_from_slice(key), state.get(key).ok()??));
            keys.filter_map(pair).collect()
        })
    }

    fn running(&mut self) -> Result<&mut Process, String> {
        let process = self.process.as_mut();
        process.ok_or_else(|| "it does not run".to_owned())
    }
}

fn outcome_of(outcome: state_machine_sdk::Outcome) -> Outcome {
    let (kind, data) = match outcome {
        state_machine_sdk::Outcome::Ok(data) => (OutcomeKind::Ok, data),
        state_machine_sdk::Outcome::Rejected(sentence) => (OutcomeKind::Rejected, sentence.into()),
        state_machine_sdk::Outcome::NotFound(sentence) => (OutcomeKind::NotFound, sentence.into()),
    };
    Outcome { kind, data }
}

fn outcome_of_applied(applied: Applied) -> Outcome {
    match applied {
        Applied::Outcome(outcome) => outcome_of(outcome),
        Applied::Already => Outcome {
            kind: OutcomeKind::AlreadyApplied,
            data: Bytes::new(),
        },
    }
}
