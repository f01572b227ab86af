//! A state machine whose state is wrong answers no clients (rule: deviating state), also after this node has started again.
//! [`crate::state_machine::comparison`] finds it out, and [`raft_node::commits`] decides what the state machine needs.

use std::path::PathBuf;
use std::sync::Arc;

use raft_core::{ClusterId, Configuration, Index, NodeId};
use raft_disk::recovery::Stage;
use raft_disk::{QUARANTINE_FILE, RealDisk};
use wire::task::spawn_blocking;

use crate::node::directory::FOLDER;
use crate::say;
use crate::shared::DaemonState;

/// Name of the alarm while this node's state is wrong.
const ALARM: &str = "state-astray";

const STATE_DIFFERS: &str = "the state machine beside this node does not go the way of the others";

/// Puts this node's state machine into quarantine, because its state as of the entry at `index` differs from that of
/// `correct_node`. It answers no clients until its state is replaced. That node is asked first for a snapshot.
///
/// The quarantine begins at once. Only then does this await `difference`, the slow search for where the states diverged, and raise an
/// alarm with its text, which says from whom the state differs, and where.
pub async fn begin(
    shared: &DaemonState,
    correct_node: NodeId,
    index: Index,
    difference: impl Future<Output = String>,
) {
    let mut remedy = "";
    shared.machine.send_modify(|machine| {
        // This stops the queries of clients.
        machine.queries = None;
        machine.quarantine = Some(STATE_DIFFERS.to_owned());
        machine.wrong_at = machine.wrong_at.max(index);
        // The task that applies entries watches this counter, and then arranges for another state.
        machine.deviations += 1;
        machine.correct_node = Some(correct_node);
        remedy = match machine.takes_snapshots {
            true => "it has the state of another node, which it gets by itself",
            false => "its program is started again with an empty state",
        };
    });
    let difference = difference.await;
    let mut sentence = format!(
        "{STATE_DIFFERS}: it differs from {difference}. It answers no clients until {remedy}"
    );
    if is_only_voter(shared.id, &shared.core().latest) {
        sentence += ". It is the only voter. If the difference stays, find out whose state is wrong, and take that node out with \
                     `raft-client leave`. If this node is then alone, restart it";
    }
    show(shared, sentence);
}

/// Says why the state machine is in quarantine, in an alarm and to clients.
fn show(shared: &DaemonState, sentence: String) {
    shared.alarm(ALARM, Some(sentence.clone()));
    let machine = &shared.machine;
    machine.send_modify(|machine| machine.quarantine = Some(sentence));
}

/// No majority differs from the state of this node, as of the entry at `index`. That ends the quarantine, unless the program is running the
/// log again, and has not yet reached the entry at which it went wrong.
pub fn end(shared: &DaemonState, index: Index) {
    let machine = &shared.machine;
    if machine.send_if_modified(|it| index >= it.wrong_at && it.quarantine.take().is_some()) {
        say!(
            info,
            "COMPARE",
            "the state machine goes the way of the others again, as of entry {index}"
        );
        shared.alarm(ALARM, None);
    }
}

/// The configuration whose voters can show this node the right state. The only voter must not take its own word for it: then the
/// learners count, too. They are probably the voters that have found its state wrong, and have stopped since.
pub fn judges(shared: &DaemonState) -> Arc<Configuration> {
    let mut latest = shared.core().latest;
    if is_only_voter(shared.id, &latest) {
        let all = Arc::make_mut(&mut latest);
        all.voters.append(&mut all.learners);
    }
    latest
}

pub fn is_only_voter(node: NodeId, configuration: &Configuration) -> bool {
    configuration.all_voters() == [node].into()
}

/// The file that makes a quarantine outlast a restart.
pub fn path(shared: &DaemonState) -> PathBuf {
    shared.config.data_dir.join(FOLDER).join(QUARANTINE_FILE)
}

/// Writes down, durably, that the state is wrong up to the entry at `index`. The next start finds it, also after a power cut.
pub async fn write(shared: &DaemonState, cluster: ClusterId, index: Index) {
    let folder = shared.config.data_dir.join(FOLDER);
    let write = move || {
        let content = format!("{cluster} {index}");
        raft_disk::replace(
            &RealDisk::open(folder)?,
            QUARANTINE_FILE,
            content.as_bytes(),
        )
    };
    if let Ok(Err(failure)) = spawn_blocking(write).await {
        say!(
            warn,
            "COMPARE",
            "after a restart this node will not know that its state is wrong: {failure}"
        );
    }
}

/// What [`write()`] has written. `None`: the file is damaged, or cannot be read.
async fn read(shared: &DaemonState) -> Option<(ClusterId, Index)> {
    let content = tokio::fs::read_to_string(path(shared)).await.ok()?;
    let (cluster, index) = content.split_once(' ')?;
    Some((cluster.parse().ok()?, index.parse().ok()?))
}

/// The state is not in doubt any more.
pub async fn forget(shared: &DaemonState) {
    // Mostly there is no such file.
    let _ = tokio::fs::remove_file(path(shared)).await;
}

/// At the start of the daemon, resumes a quarantine: if this node's state machine was found to differ from the majority before the
/// restart, it must still not answer clients. A marker file records that as `<cluster id> <index>`, with the last entry whose result
/// may be wrong. Returns that index, or `None` if there is no quarantine to resume.
pub async fn continue_at_start(shared: &DaemonState, cluster: ClusterId) -> Option<Index> {
    if !config::may_exist(&path(shared)) {
        return None;
    }
    let index = match read(shared).await {
        Some((its_cluster, _)) if its_cluster != cluster => return None,
        Some((_, index)) => index,
        // The result of any entry may be wrong. If a leader cuts off the end of this log, the quarantine lasts until the log is as long
        // again, or until the next start.
        None => {
            let advice = "cannot be read. If the state is not replaced soon, restart this node";
            say!(warn, "COMPARE", "{} {advice}", path(shared).display());
            shared.core().last
        }
    };
    // A promise alone is not enough: it can be withdrawn, and another survivor may have the right state.
    let begins_cluster = shared
        .recovery_promise()
        .is_some_and(|it| it.stage == Stage::Begun);
    // Learners count: voters that have stopped become learners, and bring the right state when they return.
    if begins_cluster || shared.core().latest.members().len() < 2 {
        return None; // This node cannot get a better state.
    }
    let sentence = format!(
        "{STATE_DIFFERS}: it was found out before this node started again. It answers no clients until it has the state of \
         another node. If it is the only voter and cannot get one, let another node take over: `raft-client leave` this one. If all \
         other nodes are lost, remove {} and restart this node: it then serves its own state",
        path(shared).display()
    );
    shared.machine.send_modify(|it| it.wrong_at = index);
    // Sets the quarantine, and raises its alarm.
    show(shared, sentence);
    Some(index)
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::shared::tests::new_node;

    /// Rule: deviating state.
    #[tokio::test]
    async fn clients_get_no_answers_while_the_difference_is_looked_for() {
        let shared = new_node();
        let search = std::future::pending();
        tokio::select! {
            biased;
            () = begin(&shared, NodeId(2), 7, search) => panic!("the search has no end"),
            () = std::future::ready(()) => {}
        }
        assert!(shared.machine.borrow().quarantine.is_some());
    }

    /// Rule: deviating state.
    #[tokio::test]
    async fn agreement_about_earlier_entries_does_not_end_a_quarantine() {
        let shared = new_node();
        begin(&shared, NodeId(2), 7, async { String::new() }).await;
        for (index, goes_on) in [(0, true), (6, true), (7, false)] {
            end(&shared, index);
            assert_eq!(shared.machine.borrow().quarantine.is_some(), goes_on);
        }
    }
}
