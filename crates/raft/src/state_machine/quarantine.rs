//! A state machine whose state is wrong answers no clients (rule: deviating state), also after this node has started again.
//! [`crate::state_machine::comparison`] finds it out, and [`raft_node::commits`] decides what the state machine needs.

use std::path::PathBuf;

use raft_core::{ClusterId, Index, NodeId};
use raft_disk::RealDisk;
use tokio::task::spawn_blocking;

use crate::locked;
use crate::node::directory::FOLDER;
use crate::say;
use crate::shared::DaemonState;

/// Name of the alarm while this node's state is wrong.
const ALARM: &str = "state-astray";

const ASTRAY: &str = "the state machine beside this node does not go the way of the others";

/// This file is in the folder of the log while the state is wrong, and moves aside with it when the node takes another id.
/// It names the cluster, and the last entry whose outcome may be wrong.
const FILE: &str = "astray";

/// The state of this node is wrong, and that of `right` is not. From now on clients get no answers, also while `difference`
/// finds out where the two part.
pub async fn begin(shared: &DaemonState, right: NodeId, difference: impl Future<Output = String>) {
    let mut way_back = "";
    shared.machine.send_modify(|machine| {
        machine.queries = None;
        machine.quarantine = Some(ASTRAY.to_owned());
        machine.astray += 1;
        machine.right = Some(right);
        way_back = match machine.takes_snapshots {
            true => "it has the state of another node, which it gets by itself",
            false => "its program is started again with an empty state",
        };
    });
    let difference = difference.await;
    let sentence = format!(
        "{ASTRAY}: it differs from a majority {difference}. It answers no clients until {way_back}"
    );
    shared.alarm(ALARM, Some(sentence.clone()));
    let machine = &shared.machine;
    machine.send_modify(|machine| machine.quarantine = Some(sentence));
}

/// No majority differs from the state of this node, as of the entry at `index`.
pub fn end(shared: &DaemonState, index: Index) {
    let machine = &shared.machine;
    if machine.send_if_modified(|machine| machine.quarantine.take().is_some()) {
        say!(
            info,
            "COMPARE",
            "the state machine goes the way of the others again, as of entry {index}"
        );
        shared.alarm(ALARM, None);
    }
}

fn path(shared: &DaemonState) -> PathBuf {
    shared.config.data_dir.join(FOLDER).join(FILE)
}

/// Writes down, durably, that the state is wrong up to the entry at `index`. The next start finds it, also after a power cut.
pub async fn write(shared: &DaemonState, cluster: ClusterId, index: Index) {
    let folder = shared.config.data_dir.join(FOLDER);
    let write = move || {
        let content = format!("{cluster} {index}");
        raft_disk::replace(&RealDisk::open(folder)?, FILE, content.as_bytes())
    };
    if let Ok(Err(failure)) = spawn_blocking(write).await {
        say!(
            warn,
            "COMPARE",
            "after a restart this node will not know that its state is wrong: {failure}"
        );
    }
}

/// The state was replaced.
pub async fn forget(shared: &DaemonState) {
    // Mostly there is no such file.
    let _ = tokio::fs::remove_file(path(shared)).await;
}

/// If the state was wrong when this node last ended, it is wrong now. Returns the last entry whose outcome may be wrong.
pub async fn continue_at_start(shared: &DaemonState, cluster: ClusterId) -> Option<Index> {
    let content = tokio::fs::read_to_string(path(shared)).await.ok()?;
    let (of, index) = content.split_once(' ')?;
    let index = index.parse().ok().filter(|_| of == cluster.to_string())?;
    let recovery = locked(&shared.others.recovery).clone();
    let recovers = recovery.is_some_and(|it| it.binds(shared.id, Some(cluster)));
    if recovers || shared.core().latest.all_voters().len() < 2 {
        return None; // No other node has a better state.
    }
    let sentence = format!(
        "{ASTRAY}: it was found out before this node started again. It answers no clients until it has the state of \
         another node"
    );
    shared.alarm(ALARM, Some(sentence.clone()));
    let machine = &shared.machine;
    machine.send_modify(|machine| machine.quarantine = Some(sentence));
    Some(index)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use super::*;
    use crate::shared::addresses::AddressBook;

    /// Rule: deviating state.
    #[tokio::test]
    async fn clients_get_no_answers_while_the_difference_is_looked_for() {
        let addresses = AddressBook::open(Path::new("none")).never_saved();
        let shared = DaemonState::new(NodeId(1), 1, Arc::default(), addresses).unwrap();
        let search = std::future::pending();
        tokio::select! {
            biased;
            () = begin(&shared, NodeId(2), search) => panic!("the search has no end"),
            () = std::future::ready(()) => {}
        }
        assert!(shared.machine.borrow().quarantine.is_some());
    }
}
