//! Snapshots that are not among the node's own, and so are written outside the folder of the log.
//!
//! Most have the present state of the state machine, for those who cannot wait for a majority: a client that saves what a lone
//! survivor has, and a recovery. They contain no sessions, and their entries may not be committed. Others are copies for clients
//! whose programs cannot read the original.

use std::path::Path;
use std::sync::Arc;

use raft_core::{Index, SessionTable, SnapshotMeta};
use raft_disk::{
    Disk as _, DiskError, RealDisk, SnapshotError, SnapshotOptions, SnapshotReader, SnapshotStore,
};
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;

use super::{Snapshots, Taken};
use crate::joined;
use crate::locked;

/// The state is written in this folder of the data directory. Any file in it may be removed.
const STATE_FOLDER: &str = "state-on-its-way";

/// A client or a recovery that waits for the state.
pub struct StateRequest {
    /// The state must contain everything up to here.
    at_least: Index,
    /// The name of the file in the data directory. None: the file has no name, and disappears with its reader.
    name: Option<&'static str>,
    reply: oneshot::Sender<Result<SnapshotReader, String>>,
}

impl StateRequest {
    /// Tells the waiting task that the state could not be written.
    pub fn refuse(self, reason: String) {
        let _ = self.reply.send(Err(reason));
    }
}

impl Snapshots {
    /// Has the state machine write its present state, committed or not, to a file in the data directory, once it has applied everything up
    /// to `at_least`. This only leaves the request for the task that applies entries, and waits; there is one request at a time. The file
    /// gets this `name`. Without one, it disappears when the returned reader is dropped.
    ///
    /// # Errors
    ///
    /// The state machine has no snapshots or failed, or the disk is full.
    pub async fn take_state(
        &self,
        at_least: Index,
        name: Option<&'static str>,
    ) -> Result<SnapshotReader, String> {
        let one = self.state.writing_state.acquire().await;
        let _one = one.map_err(|error| error.to_string())?;
        let (reply, answer) = oneshot::channel();
        *locked(&self.state.state_wanted) = Some(StateRequest {
            at_least,
            name,
            reply,
        });
        self.state.wake_applier.notify_one();
        let stopping = |_| "this daemon is stopping".to_owned();
        answer.await.map_err(stopping)?
    }

    /// Returns the waiting request for the state, if everything that it needs was applied.
    pub fn wants_state(&self, applied: Index) -> Option<StateRequest> {
        let mut wanted = locked(&self.state.state_wanted);
        wanted
            .take_if(|wanted| wanted.reply.is_closed() || wanted.at_least <= applied)
            .filter(|wanted| !wanted.reply.is_closed())
    }

    /// Writes the state that the state machine has begun to send, in a task of its own.
    pub fn write_state(&self, taken: Taken, wanted: StateRequest) {
        let snapshots = self.clone();
        tokio::spawn(async move {
            let written = snapshots.write_beside(taken, wanted.name).await;
            let _ = wanted.reply.send(written);
        });
    }

    /// Writes the state that the state machine sends to a temporary folder, beside the node's own snapshots, and opens it for reading. With
    /// a `name`, the file is then moved into the data directory under that name, durably. Without one it disappears with its reader.
    async fn write_beside(
        &self,
        taken: Taken,
        name: Option<&'static str>,
    ) -> Result<SnapshotReader, String> {
        let data = self.shared.config.data_dir.clone();
        let folder = data.join(STATE_FOLDER);
        let store = joined(spawn_blocking(move || open_beside(&folder))).await?;
        let position = self.write_all(taken, &store).await?.meta.position;
        let take_out = move || {
            let reader = store.take_out(position, name)?;
            if let Some(name) = name {
                let disk = RealDisk::open(&data)?;
                let moved = disk.rename(&format!("{STATE_FOLDER}/{name}"), name);
                let moved = moved.and_then(|()| disk.sync_dir());
                moved.map_err(|reason| DiskError {
                    action: "move the state to",
                    path: disk.path(name),
                    reason,
                })?;
            }
            // The folder is empty now, and does no harm if it stays.
            let _ = std::fs::remove_dir(data.join(STATE_FOLDER));
            Ok::<_, SnapshotError>(reader)
        };
        joined(spawn_blocking(take_out)).await
    }

    /// Copies the snapshot of `reader` with another description (`meta`) and without sessions, for an older client. The copy is made in a
    /// temporary folder, has no name, and disappears with the returned reader.
    ///
    /// # Errors
    ///
    /// The snapshot is damaged, or the disk is full.
    pub(super) async fn copy_beside(
        &self,
        reader: SnapshotReader,
        meta: SnapshotMeta,
    ) -> Result<SnapshotReader, String> {
        let one = self.state.writing_state.acquire().await;
        let _one = one.map_err(|error| error.to_string())?;
        let folder = self.shared.config.data_dir.join(STATE_FOLDER);
        let space = self.disk.space.clone();
        space.check_disk(reader.info().file_bytes)?;
        let copy = move || {
            let as_text = |error: SnapshotError| error.to_string();
            let store = open_beside(&folder).map_err(as_text)?;
            // Released programs do not read the hashes of commands, and a cluster that begins with a file has no sessions.
            let sessions = SessionTable::empty_as_of(meta.position.index).encode();
            let begun = store.begin(Arc::new(meta), reader.format().to_owned(), sessions);
            let mut writer = begun.map_err(as_text)?;
            for chunk in reader.chunks() {
                let chunk = chunk.map_err(as_text)?;
                space.admit_to_disk(chunk.len() as u64)?;
                writer.append(&chunk).map_err(as_text)?;
            }
            let position = writer.finish().map_err(as_text)?.meta.position;
            let copied = store.take_out(position, None).map_err(as_text)?;
            // The folder is empty now, and does no harm if it stays.
            let _ = std::fs::remove_dir(folder);
            Ok::<_, String>(copied)
        };
        joined(spawn_blocking(copy)).await
    }
}

/// Opens the folder for states, without what an attempt has left that a crash interrupted.
fn open_beside(folder: &Path) -> Result<SnapshotStore, SnapshotError> {
    let folder = Arc::new(RealDisk::open(folder)?);
    let store = SnapshotStore::open(folder, SnapshotOptions::default())?;
    while let Some(left) = store.newest() {
        store.take_out(left.meta.position, None)?;
    }
    Ok(store)
}
