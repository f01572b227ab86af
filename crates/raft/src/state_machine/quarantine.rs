//! A state machine whose state is wrong answers no clients (rule: deviating state), also after this node has started again.
//! [`crate::state_machine::comparison`] finds it out, and [`raft_node::commits`] decides what the state machine needs.

use std::sync::Arc;

use raft_core::{ClusterId, Configuration, Index, NodeId};

use crate::limits::END_PATIENCE;
use crate::say;
use crate::shared::DaemonState;
use crate::state_machine::marker::Marker;
use crate::state_machine::sessions;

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

/// A node with a wrong state needs a snapshot as of the entry `at_least`, which may be beyond all committed entries. Perhaps no client
/// writes that entry. So the leader appends a no-op: an entry that expires session 0, which does not exist.
pub fn append_if_awaited(shared: &DaemonState, at_least: Index) {
    if at_least == shared.core().commit + 1 && shared.leads() {
        sessions::end(vec![(0, 0)], shared, END_PATIENCE);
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

/// At the start of the daemon, resumes a quarantine that the restart has interrupted. Returns the last entry whose result may be wrong, or
/// `None` if there is no quarantine to resume.
pub async fn continue_at_start(shared: &DaemonState, cluster: ClusterId) -> Option<Index> {
    let index = Marker::QUARANTINE.read_at_start(shared, cluster).await?;
    let sentence = format!(
        "{STATE_DIFFERS}: it was found out before this node started again. It answers no clients until it has the state of \
         another node. If it is the only voter and cannot get one, let another node take over: `raft-client leave` this one. If all \
         other nodes are lost, remove {} and restart this node: it then serves its own state",
        Marker::QUARANTINE.path(shared).display()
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
