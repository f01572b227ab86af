//! What a node does in a recovery, as in the daemon (rules: recovery). Its promise, and the state with which
//! a new cluster begins, are stored in its data directory. The next start finds them there
//! ([`raft_disk::recovery`]).

use std::sync::Arc;

use raft_core::recovery::may_promise;
use raft_core::{ClusterId, Input, Recovered};
use raft_disk::recovery::{Recovery, Stage};
use raft_disk::restore::{RESTORE_FILE, Restore, RestoreError};
use raft_disk::{Disk, Identity, SnapshotStore};

use super::process::Process;
use super::{Daemon, NodeEnv, Server, StartError, TakenSnapshot, snapshot_options};

impl NodeEnv {
    /// The recovery to which this node has promised itself, if it belongs to this cluster.
    pub(super) fn promised(&self, cluster: Option<ClusterId>) -> Option<Recovery> {
        let written = Recovery::read(&self.data).ok().flatten();
        written.filter(|recovery| recovery.binds(self.id, cluster))
    }

    /// Called when a simulated node starts. A "recovery" (an operator begins a new cluster after a majority was lost) leaves a
    /// saved state in the data directory. If there is such a state, this function makes it the first snapshot of the new
    /// cluster, in the still empty log `folder`. Returns the saved state, so that the caller can remove it when the start has
    /// succeeded. `None` is the usual case: there is no saved state.
    pub(super) fn restore(
        &self,
        identity: &Identity,
        folder: Arc<dyn Disk>,
    ) -> Result<Option<Restore>, StartError> {
        let damaged = |error: RestoreError| StartError::Damaged(error.to_string());
        let data: Arc<dyn Disk> = Arc::new(self.data.clone());
        let Some(restore) = Restore::waiting(data).map_err(damaged)? else {
            return Ok(None);
        };
        // The record of the recovery names the id of the new cluster (`successor`).
        if let Ok(Some(recovery)) = Recovery::read(&self.data) {
            let (options, cluster, is_recovery) = (snapshot_options(), recovery.successor, true);
            let begun = restore.begin_anew(identity, folder, options, cluster, is_recovery);
            begun.map_err(damaged)?;
        }
        Ok(Some(restore))
    }

    /// The node has started with the restored state: the waiting file is no longer needed.
    pub(super) fn restored(&self, restore: Restore, log: &Recovered) -> Result<(), StartError> {
        if let Ok(Some(mut recovery)) = Recovery::read(&self.data) {
            recovery.stage = Stage::Done;
            recovery.write(&self.data)?;
        }
        let finished = restore.finish(log).map(drop);
        finished.map_err(|error| StartError::Damaged(error.to_string()))
    }
}

impl Server {
    /// Asks the node to promise itself to this recovery. Returns whether it has: it refuses if it has
    /// promised itself to another one.
    pub fn promise(&mut self, recovery: &Recovery) -> bool {
        let id = self.env.id;
        let held = self.env.promised(Some(recovery.cluster_id));
        let may = may_promise(held.map(|held| held.successor), recovery.successor);
        let recovery = Recovery {
            node: id,
            ..recovery.clone()
        };
        if !may || recovery.write(&self.env.data).is_err() {
            return false;
        }
        self.input(Input::StandAside(true));
        true
    }

    /// Writes the state for the new cluster, if the state machine has applied the whole log. Returns whether
    /// it did.
    pub fn save_state_for_recovery(&mut self) -> bool {
        let Daemon::Serving(process) = &self.daemon else {
            return false;
        };
        process.save_state(&mut self.env).is_some()
    }
}

impl Process {
    /// Part of a recovery, in which a new cluster begins with the log of this node. Saves the state of the state machine and
    /// the client sessions as a snapshot in the data directory, as `RESTORE_FILE`, where the next start looks for it. `None` if
    /// the whole log is not applied yet, or if writing fails.
    fn save_state(&self, env: &mut NodeEnv) -> Option<()> {
        let apply_state = &self.applying.commits.apply_state;
        let last = self.raft.last();
        let epoch = self.applying.epoch?; // The connection to the state machine.
        // Both parts of the snapshot must be as of the last entry: the session table (`apply_state`), and the state machine.
        let has_all_outcomes = apply_state.is_settled() && apply_state.recorded == last.index;
        if !has_all_outcomes || epoch.applied != last.index {
            return None;
        }
        let (position, chunks) = env.machine.snapshot().ok()?;
        let taken = TakenSnapshot {
            meta: self.raft.meta_of_state(position)?,
            sessions: apply_state.table.encode(),
            chunks,
        };
        // Write an ordinary snapshot into the data directory, and then rename its file (`take_out`).
        let data = Arc::new(env.data.clone());
        let store = SnapshotStore::open(data, snapshot_options()).ok()?;
        taken.write(&store).ok()?;
        store.take_out(position, Some(RESTORE_FILE)).ok().map(drop)
    }
}
