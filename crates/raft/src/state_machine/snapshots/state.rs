//! Snapshots that are not among the node's own, and so are written outside the folder of the log.
//!
//! Most have the present state of the state machine, for those who cannot wait for a majority: a client that saves what a lone
//! survivor has, and a recovery. They contain no sessions, and their entries may not be committed. Others are copies for clients
//! whose programs cannot read the original.

use std::path::Path;
use std::sync::{Arc, Weak};

use raft_core::{Index, SessionTable, SnapshotMeta};
use raft_disk::{
    Disk as _, DiskError, RealDisk, SnapshotError, SnapshotOptions, SnapshotReader, SnapshotStore,
};
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::{Instant, timeout_at};
use wire::task::spawn_blocking;

use super::{Snapshots, Taken};
use crate::joined;
use crate::locked;

/// The state is written in this folder of the data directory. Any file in it may be removed.
pub const STATE_FOLDER: &str = "state-on-its-way";

/// A client or a recovery that waits for the state.
pub struct StateRequest {
    /// The state must contain everything up to here.
    at_least: Index,
    /// The name of the file in the data directory. None: the file has no name, and disappears with its reader.
    name: Option<&'static str>,
    reply: oneshot::Sender<Result<SnapshotReader, String>>,
    /// For the temporary folder. It is weak, so that a request which was given up before it began does not block the next one.
    permit: Weak<OwnedSemaphorePermit>,
}

impl StateRequest {
    /// Tells the waiting task that the state could not be written.
    pub fn refuse(self, reason: String) {
        let _ = self.reply.send(Err(reason));
    }
}

impl Snapshots {
    /// Dumps the state machine's current state into a file, and returns a reader for it. This needs no majority, so it serves a
    /// disaster recovery, or a backup from a lone node. The dump begins once the log is applied up to `at_least`. With a `name`, the
    /// file stays in the data directory. Without one, it disappears when the reader is dropped.
    ///
    /// # Errors
    ///
    /// The state machine has no snapshots or failed, or the disk is full.
    pub async fn take_state(
        &self,
        at_least: Index,
        name: Option<&'static str>,
    ) -> Result<SnapshotReader, String> {
        // Only one dump at a time, because `dump_request` holds only one request.
        let permit = self.state.temp_folder_permit.clone().acquire_owned().await;
        let permit = Arc::new(permit.map_err(|error| error.to_string())?);
        let (reply, answer) = oneshot::channel();
        // The task that applies entries owns the connection to the state machine. Leave the request for it, and wake it.
        *locked(&self.state.dump_request) = Some(StateRequest {
            at_least,
            name,
            reply,
            permit: Arc::downgrade(&permit),
        });
        self.state.wake_applier.notify_one();
        let stopping = |_| "this daemon is stopping".to_owned();
        answer.await.map_err(stopping)?
    }

    /// Returns the waiting request for the state, if everything that it needs was applied.
    pub fn wants_state(&self, applied: Index) -> Option<StateRequest> {
        let mut wanted = locked(&self.state.dump_request);
        wanted
            .take_if(|wanted| wanted.reply.is_closed() || wanted.at_least <= applied)
            .filter(|wanted| !wanted.reply.is_closed())
    }

    /// Writes the state that the state machine has begun to send, in a task of its own. That ends early if nobody waits any more.
    pub fn write_state(&self, taken: Taken, mut wanted: StateRequest) {
        let Some(permit) = wanted.permit.upgrade() else {
            return;
        };
        let snapshots = self.clone();
        wire::task::spawn(async move {
            let _permit = permit;
            let written = snapshots.write_in_temp_folder(taken, &mut wanted).await;
            if let Err(unwanted) = wanted.reply.send(written) {
                // The file is unlinked, so closing it frees all its blocks. That can take seconds.
                spawn_blocking(move || drop(unwanted));
            }
        });
    }

    /// Writes a dump of the state machine's state (`taken`) as a snapshot file, and opens it for reading. It is written in a temporary
    /// folder, so that the node never uses it as one of its own snapshots. With a `name`, the file is then moved into the data
    /// directory under that name, durably. Without one it is unlinked, and only the returned reader can still read it.
    async fn write_in_temp_folder(
        &self,
        taken: Taken,
        wanted: &mut StateRequest,
    ) -> Result<SnapshotReader, String> {
        let (data_dir, name) = (self.shared.config.data_dir.clone(), wanted.name);
        let folder = data_dir.join(STATE_FOLDER);
        let store = joined(spawn_blocking(move || open_temp_store(&folder))).await?;
        let written = self.write_all(taken, &store, wanted.reply.closed()).await?;
        let position = written.meta.position;
        let open_and_move = move || {
            // Opens the file, and then renames it to `name` within the temporary folder, or unlinks it.
            let reader = store.take_out(position, name)?;
            if let Some(name) = name {
                let disk = RealDisk::open(&data_dir)?;
                let moved = disk.rename(&format!("{STATE_FOLDER}/{name}"), name);
                let moved = moved.and_then(|()| disk.sync_dir());
                moved.map_err(|reason| DiskError {
                    action: "move the state to",
                    path: disk.path(name),
                    reason,
                })?;
            }
            // The folder is empty now. If it cannot be removed, that does no harm.
            let _ = std::fs::remove_dir(data_dir.join(STATE_FOLDER));
            Ok::<_, SnapshotError>(reader)
        };
        joined(spawn_blocking(open_and_move)).await
    }

    /// Makes a temporary copy of the snapshot in `reader` that an old client can read as a backup: with the metadata `meta`, and with
    /// an empty table of client sessions. The copy disappears when the returned reader is dropped.
    ///
    /// # Errors
    ///
    /// The snapshot is damaged, the disk is full, or the copy is not ready at `deadline`.
    pub(super) async fn copy_in_temp_folder(
        &self,
        reader: SnapshotReader,
        meta: SnapshotMeta,
        deadline: Instant,
    ) -> Result<SnapshotReader, String> {
        const LATE: &str =
            "the snapshot was not copied in time into a format that this client reads";
        // The temporary folder can be used by only one task at a time.
        let permit = self.state.temp_folder_permit.clone().acquire_owned();
        let permit = timeout_at(deadline, permit).await.map_err(|_| LATE)?;
        let permit = permit.map_err(|error| error.to_string())?;
        let folder = self.shared.config.data_dir.join(STATE_FOLDER);
        let space = self.disk.space.clone();
        space.check_disk(reader.info().file_bytes)?;
        let copy = move || {
            // This thread goes on when nobody waits for it any more, so it holds the permit itself.
            let _permit = permit;
            let as_text = |error: SnapshotError| error.to_string();
            let store = open_temp_store(&folder).map_err(as_text)?;
            // Old clients cannot read the current format of sessions, and a cluster that is created from a backup needs none.
            let sessions = SessionTable::empty_as_of(meta.position.index).encode();
            let begun = store.begin(Arc::new(meta), reader.format().to_owned(), sessions);
            let mut writer = begun.map_err(as_text)?;
            for chunk in reader.chunks() {
                if Instant::now() >= deadline {
                    return Err(LATE.to_owned());
                }
                let chunk = chunk.map_err(as_text)?;
                // Fails if the disk is full.
                space.admit_to_disk(chunk.len() as u64)?;
                writer.append(&chunk).map_err(as_text)?;
            }
            let position = writer.finish().map_err(as_text)?.meta.position;
            // Opens the new file, and unlinks it (`None`: it gets no name).
            let copied = store.take_out(position, None).map_err(as_text)?;
            // The folder is empty now. If it cannot be removed, that does no harm.
            let _ = std::fs::remove_dir(folder);
            Ok::<_, String>(copied)
        };
        let copied = timeout_at(deadline, joined(spawn_blocking(copy))).await;
        copied.map_err(|_| LATE)?
    }
}

/// Opens the folder for states, without what an attempt has left that a crash interrupted.
fn open_temp_store(folder: &Path) -> Result<SnapshotStore, SnapshotError> {
    let folder = Arc::new(RealDisk::open(folder)?);
    let store = SnapshotStore::open(folder, SnapshotOptions::default())?;
    while let Some(left) = store.newest() {
        store.take_out(left.meta.position, None)?;
    }
    Ok(store)
}
