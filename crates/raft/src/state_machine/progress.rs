//! Remembers across a restart how far the state machine has run the log (rule: skipped entry).
//!
//! A changed program may fail at an old entry when it builds its state again. Without this file, a node that has restarted would take
//! that entry for a new one, and let an operator skip an acknowledged write.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use raft_core::{ClusterId, Index};
use wire::task::spawn_blocking;

use crate::limits::PROGRESS_PAUSE;
use crate::node::directory::FOLDER;
use crate::shared::DaemonState;
use crate::state_machine::marker::read_index;

/// The file holds `<cluster id> <index>`.
fn path(shared: &DaemonState) -> PathBuf {
    shared.config.data_dir.join(FOLDER).join("applied")
}

/// The last entry that a state machine of this node is known to have run. 0: the file is missing, damaged, or of another cluster.
pub async fn read(shared: &DaemonState, cluster: ClusterId) -> Index {
    let found = read_index(&path(shared)).await;
    found.filter(|it| it.0 == cluster).map_or(0, |it| it.1)
}

/// Keeps the file up to date, for as long as the daemon runs.
///
/// The file is not synced, and no client waits for it. An older index only means that fewer entries are protected.
pub async fn keep(shared: Arc<DaemonState>) {
    let Some(cluster) = shared.wait_for_cluster().await else {
        return;
    };
    let (mut machine, mut written) = (shared.machine.subscribe(), 0);
    loop {
        let index = match machine.wait_for(|it| it.ran_up_to > written).await {
            Ok(machine) => machine.ran_up_to,
            Err(_) => return,
        };
        // All texts have one length, so that a single write replaces the last one.
        let (path, text) = (path(&shared), format!("{cluster} {index:020}"));
        let write = move || {
            let mut options = File::options();
            let file = options
                .write(true)
                .create(true)
                .truncate(false)
                .open(path)?;
            file.write_all_at(text.as_bytes(), 0)?;
            file.set_len(text.len() as u64)
        };
        // A failure needs no alarm of its own: the log is in the same folder.
        if let Ok(Ok(())) = spawn_blocking(write).await {
            written = index;
        }
        tokio::time::sleep(PROGRESS_PAUSE).await;
    }
}
