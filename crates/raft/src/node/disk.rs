//! The node's disk. Writes go to the disk's own thread, and reads to threads that may block. A failed write ends the
//! daemon (rule: failed sync).

use std::sync::{Arc, Mutex};

use anyhow::Context as _;
use raft_core::{ClusterId, Entry, Index, Persisted, Position, Write};
use raft_disk::witness::WitnessKeeper;
use raft_disk::{
    DiskThread, Identity, IdentityError, LogReader, LogStore, ReadError, RealDisk, WriteError,
};
use tokio::sync::watch;
use wire::task::JoinHandle;

use crate::limits::{ROOM_INTERVAL, WITNESS_INTERVAL};
use crate::locked;
use crate::node::directory::{FOLDER, WITNESS_FOLDER};
use crate::node::disk_space::{DiskSpace, segment_bytes};
use crate::shared::{DaemonState, Ending, FULL_ALARM};

/// Name of the alarm while there is no room for the identity file.
const BIND_ALARM: &str = "identity";

/// Name of the alarm while entries cannot be read because too many files are open.
const READ_ALARM: &str = "log-read";

/// Name of the alarm about a bad place in the log. It lasts until a restart, also if nobody needs those entries any more.
const DAMAGE_ALARM: &str = "log-damaged";

#[derive(Clone)]
pub struct Disk {
    thread: Arc<DiskThread>,
    /// Knows where the log begins and ends, without waiting for the disk. Entries are read by [`Disk::read`].
    pub reader: LogReader,
    identity: Arc<Mutex<Identity>>,
    witness: Arc<WitnessKeeper>,
    shared: Arc<DaemonState>,
    /// Says whether the log may grow.
    pub space: Arc<DiskSpace>,
}

impl Disk {
    /// Starts the thread that writes the Raft log. Returns a handle for the disk, and a receiver that always holds the latest report
    /// of what is durable. While the disk is full, an alarm is raised and the thread retries. Any other write error ends the daemon.
    pub fn start(
        identity: Identity,
        store: LogStore,
        witness: WitnessKeeper,
        shared: Arc<DaemonState>,
    ) -> anyhow::Result<(Disk, watch::Receiver<Persisted>)> {
        let (durable_sender, durable) = watch::channel(Persisted {
            sequence: 0,
            generation: 0,
            last: Position::ZERO,
        });
        let (config, reader) = (&shared.config, store.reader());
        let (folder, usage) = (config.data_dir.join(FOLDER), store.usage());
        let space = DiskSpace::new(folder, config.max_log_bytes, segment_bytes(config), usage);
        let witness = Arc::new(witness);
        let (daemon, witness_file) = (shared.clone(), witness.clone());
        // The disk thread calls this with the result of its writes.
        let on_written = move |result: Result<Persisted, WriteError>| match result {
            Ok(persisted) => {
                // The witness is a file in another folder, by which a later start notices a lost log. `begin` creates it if necessary.
                // It must exist before this report lets the node vote or acknowledge, so wait here while the disk is full.
                while let Err(failure) = witness_file.begin() {
                    if !failure.is_for_want_of_room() || *daemon.stopping.borrow() {
                        return daemon.end(Ending::Failed(failure.to_string()));
                    }
                    daemon.alarm(FULL_ALARM, Some(failure.want_of_room()));
                    std::thread::sleep(ROOM_INTERVAL);
                }
                // `None` clears the alarm.
                daemon.alarm(FULL_ALARM, None);
                durable_sender.send_replace(persisted);
            }
            Err(full @ WriteError::Full(_)) => daemon.alarm(FULL_ALARM, Some(full.to_string())),
            Err(error) => daemon.end(Ending::Failed(error.to_string())),
        };
        let thread =
            DiskThread::spawn(store, on_written).context("cannot start the disk's thread")?;
        let disk = Disk {
            thread: Arc::new(thread),
            reader,
            identity: Arc::new(Mutex::new(identity)),
            witness,
            shared,
            space: Arc::new(space),
        };
        Ok((disk, durable))
    }

    /// Queues a write, without waiting.
    pub fn submit(&self, write: Write) {
        if let Err(error) = self.thread.submit(write) {
            // The core relies on this write. Only a new start can tell which writes are on the disk.
            self.shared.end(Ending::Failed(error.to_string()));
        }
    }

    /// Reads durable entries from `from` on, perhaps fewer than asked for. If that fails, there is an alarm, and no
    /// entry.
    pub fn read(&self, from: Index, to: Index, max_bytes: usize) -> JoinHandle<Vec<Entry>> {
        let (reader, shared) = (self.reader.clone(), self.shared.clone());
        wire::task::spawn_blocking(move || match reader.read(from, to, max_bytes) {
            Ok(entries) => entries,
            Err(error) => {
                let sentence = format!(
                    "{error}. If this node leads, let another one lead: raft-client transfer"
                );
                match error {
                    // A good read of other entries must not end the alarm. These ones are read again while somebody needs them.
                    ReadError::Disk(failure) if failure.is_for_want_of_room() => {
                        shared.brief_alarm(READ_ALARM, Some(sentence))
                    }
                    _ => {
                        let advice = "Check this disk, and restart this node when the other voters run and are up to date. If the disk \
                                      keeps refusing the read, the node will not start: replace the disk";
                        shared.alarm(DAMAGE_ALARM, Some(format!("{sentence}. {advice}")));
                    }
                }
                Vec::new()
            }
        })
    }

    /// Writes `cluster_id` into this node's identity file, which ties the node to that cluster. While the disk is full, this raises an
    /// alarm, and tries again. The future borrows nothing, so that it can run in a task of its own.
    pub fn bind(&self, cluster_id: ClusterId) -> impl Future<Output = Result<(), String>> + use<> {
        let (identity, shared) = (self.identity.clone(), self.shared.clone());
        async move {
            loop {
                let identity = identity.clone();
                let bind = move || locked(&identity).bind(cluster_id);
                let written = wire::task::spawn_blocking(bind).await;
                match written.map_err(|error| error.to_string())? {
                    // The disk is full, or too many files are open.
                    Err(IdentityError::Disk(failure)) if failure.is_for_want_of_room() => {
                        shared.alarm(BIND_ALARM, Some(failure.want_of_room()));
                        tokio::time::sleep(ROOM_INTERVAL).await;
                    }
                    written => {
                        shared.alarm(BIND_ALARM, None);
                        return written.map_err(|error| error.to_string());
                    }
                }
            }
        }
    }

    /// Keeps the witness up to date for as long as the daemon runs. What the log has is in the witness after
    /// [`WITNESS_INTERVAL`] and the time of a write, at the latest.
    pub async fn keep_witness(self, mut durable: watch::Receiver<Persisted>) {
        while durable.changed().await.is_ok() {
            // If the disk is full, this is repeated until it succeeds, even if nothing else is written meanwhile.
            while !self.renew_witness().await {
                tokio::time::sleep(WITNESS_INTERVAL).await;
            }
            tokio::time::sleep(WITNESS_INTERVAL).await;
        }
    }

    /// Rewrites the witness: a file outside the log's folder that records how far this node has voted and acknowledged, so that the
    /// next start notices a lost log. If the write fails, raises an alarm and returns false, so that the caller can retry. Success
    /// clears the alarm.
    pub async fn renew_witness(&self) -> bool {
        let (witness, data) = (self.witness.clone(), self.shared.config.data_dir.clone());
        // `lost` is set if a peer has proved that this disk has lost acknowledged data. Record that in the witness for the next start.
        if let Some(lost) = self.shared.proof_of_loss() {
            witness.remember(lost);
        }
        let renewed = wire::task::spawn_blocking(move || {
            // This creates the folder again if somebody has removed it.
            RealDisk::open(data.join(WITNESS_FOLDER))?;
            witness.renew()
        });
        let Ok(renewed) = renewed.await else {
            return true; // The blocking task was cancelled at shutdown, or has panicked: do not retry.
        };
        let sentence = renewed.err().map(|failure| {
            format!(
                "{failure}. This file tells when the folder of raft is lost, or an older copy of it"
            )
        });
        let is_written = sentence.is_none();
        self.shared.alarm("witness", sentence);
        is_written
    }
}
