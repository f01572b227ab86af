//! The marker files by which a node remembers across a restart that its state may be wrong.

use std::path::{Path, PathBuf};

use raft_core::{ClusterId, Index};
use raft_disk::recovery::Stage;
use raft_disk::{QUARANTINE_FILE, REPLAY_FILE, RealDisk};
use wire::task::spawn_blocking;

use crate::node::directory::FOLDER;
use crate::say;
use crate::shared::DaemonState;

/// A file in the folder of the log. It holds `<cluster id> <index>`: the results of entries up to that index may be wrong.
#[derive(Clone, Copy)]
pub struct Marker {
    file: &'static str,
    /// The name of the alarm while the file cannot be written.
    alarm: &'static str,
    advice_if_damaged: &'static str,
}

impl Marker {
    /// The state differs from that of a majority (rule: deviating state).
    pub const QUARANTINE: Marker = Marker {
        file: QUARANTINE_FILE,
        alarm: "quarantine-not-stored",
        advice_if_damaged: "If the state is not replaced soon, restart this node",
    };

    /// A replay has differed from the first run, and no other node has confirmed it (rule: checked replay).
    pub const REPLAY: Marker = Marker {
        file: REPLAY_FILE,
        alarm: "replay-not-stored",
        advice_if_damaged: "If the alarm stays, follow \"A replay with other results\" in scripts/README.md",
    };

    pub fn path(self, shared: &DaemonState) -> PathBuf {
        shared.config.data_dir.join(FOLDER).join(self.file)
    }

    /// Writes and syncs the file. `false`: that has failed, the node has an alarm, and the caller must try again later.
    #[must_use]
    pub async fn write(self, shared: &DaemonState, cluster: ClusterId, index: Index) -> bool {
        let folder = shared.config.data_dir.join(FOLDER);
        let content = format!("{cluster} {index}");
        let write =
            move || raft_disk::replace(&RealDisk::open(folder)?, self.file, content.as_bytes());
        // The task fails only when the daemon stops.
        let failure = spawn_blocking(write).await.ok().and_then(Result::err);
        let sentence = failure.as_ref().map(|failure| {
            format!(
                "this node cannot write down that its state may be wrong, and keeps trying: {failure}. Give the disk room or repair \
                 it. Do not restart the node meanwhile: it would take its state for right"
            )
        });
        shared.alarm(self.alarm, sentence);
        failure.is_none()
    }

    pub async fn remove(self, shared: &DaemonState) {
        shared.alarm(self.alarm, None);
        // Mostly there is no such file.
        let _ = tokio::fs::remove_file(self.path(shared)).await;
    }

    /// Returns the index in the file. `None`: there is no file of this cluster, or no other node could have a better state.
    pub async fn read_at_start(self, shared: &DaemonState, cluster: ClusterId) -> Option<Index> {
        let path = self.path(shared);
        if !config::may_exist(&path) {
            return None;
        }
        let index = match read_index(&path).await {
            Some((its_cluster, _)) if its_cluster != cluster => return None,
            Some((_, index)) => index,
            // The result of any entry may be wrong. If a leader cuts off the end of this log, the doubt lasts until the log is as long
            // again, or until the operator follows the advice.
            None => {
                let (path, advice) = (path.display(), self.advice_if_damaged);
                say!(warn, "COMPARE", "{path} cannot be read. {advice}");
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
}

/// Reads a file that holds `<cluster id> <index>`. `None`: it is missing or damaged, or cannot be read.
pub async fn read_index(path: &Path) -> Option<(ClusterId, Index)> {
    let content = tokio::fs::read_to_string(path).await.ok()?;
    let (cluster, index) = content.split_once(' ')?;
    Some((cluster.parse().ok()?, index.parse().ok()?))
}
