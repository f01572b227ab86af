//! The marker files by which a node remembers something about its state machine across a restart.

use std::path::PathBuf;

use raft_core::{ClusterId, Index};
use raft_disk::recovery::Stage;
use raft_disk::{QUARANTINE_FILE, REPLAY_FILE, RealDisk};
use wire::task::spawn_blocking;

use crate::node::directory::FOLDER;
use crate::say;
use crate::shared::DaemonState;

/// A file in the folder of the log. It holds `<cluster id> <index>`, with the last entry that it is about.
#[derive(Clone, Copy)]
pub struct Marker(&'static str);

impl Marker {
    /// The state differs from that of a majority (rule: deviating state).
    pub const QUARANTINE: Marker = Marker(QUARANTINE_FILE);

    /// A replay has differed from the first run, and no other node has confirmed it (rule: checked replay).
    pub const REPLAY: Marker = Marker(REPLAY_FILE);

    /// The entries have run (rule: skipped entry). [`super::progress`] writes this one.
    pub const APPLIED: Marker = Marker("applied");

    pub fn path(self, shared: &DaemonState) -> PathBuf {
        shared.config.data_dir.join(FOLDER).join(self.0)
    }

    /// Writes and syncs the file. A failure is logged.
    pub async fn write(self, shared: &DaemonState, cluster: ClusterId, index: Index) {
        let folder = shared.config.data_dir.join(FOLDER);
        let content = format!("{cluster} {index}");
        let write =
            move || raft_disk::replace(&RealDisk::open(folder)?, self.0, content.as_bytes());
        if let Ok(Err(failure)) = spawn_blocking(write).await {
            say!(
                warn,
                "COMPARE",
                "after a restart this node will not know that its state is wrong: {failure}"
            );
        }
    }

    pub async fn remove(self, shared: &DaemonState) {
        // Mostly there is no such file.
        let _ = tokio::fs::remove_file(self.path(shared)).await;
    }

    /// Returns the index in the file. `None`: there is no file of this cluster, or no other node could have a better state.
    pub async fn read_at_start(self, shared: &DaemonState, cluster: ClusterId) -> Option<Index> {
        if !config::may_exist(&self.path(shared)) {
            return None;
        }
        let index = match self.read(shared).await {
            Some((its_cluster, _)) if its_cluster != cluster => return None,
            Some((_, index)) => index,
            // The result of any entry may be wrong. If a leader cuts off the end of this log, the doubt lasts until the log is as long
            // again, or until the next start.
            None => {
                let advice = "cannot be read. If the state is not replaced soon, restart this node";
                say!(warn, "COMPARE", "{} {advice}", self.path(shared).display());
                shared.core().last
            }
        };
        // A promise alone is not enough: it can be withdrawn, and another survivor may have the right state.
        let promise = shared.recovery_promise();
        let begins_cluster = promise.is_some_and(|it| it.stage == Stage::Begun);
        // Learners count: voters that have stopped become learners, and bring the right state when they return.
        let is_alone = shared.core().latest.members().len() < 2;
        (!begins_cluster && !is_alone).then_some(index)
    }

    /// `None`: the file is missing or damaged, or cannot be read.
    pub async fn read(self, shared: &DaemonState) -> Option<(ClusterId, Index)> {
        let content = tokio::fs::read_to_string(self.path(shared)).await.ok()?;
        let (cluster, index) = content.split_once(' ')?;
        Some((cluster.parse().ok()?, index.parse().ok()?))
    }
}
