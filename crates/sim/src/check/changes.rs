//! Checks that each change of the configuration is one that the rules allow.

use std::collections::BTreeSet;
use std::sync::Arc;

use raft_core::{Configuration, Index, NodeId, Raft, RoleName};

use super::{CheckResult, fail};
use crate::world::Micros;

/// The reason of a change contains this if nodes are stopping.
const SHUTDOWN_REASON: &str = " stop:";

/// Rule: graceful leave. Below this number only stops may reduce the voters (rule: stops that shrink the
/// voters). All runs use the same limit.
const MIN_VOTERS: usize = 3;

/// Rule: dead voter. In no run may a voter count as dead earlier than this.
const MIN_SILENCE_OF_DEAD_VOTER: Micros = 4_000_000;

/// A check of the simulator: the committed configuration `next`, at `index` of the log, must be an allowed change of the
/// configuration `before` (§6; rules: membership). Each branch is one forbidden change.
///
/// In a joint configuration, `outgoing` are the old voters and `voters` the new ones. `removed` are the ids that may never
/// return. `agreement` is a replicated value whose number grows by one with each change. `reason` is the leader's explanation of
/// the change.
pub(super) fn check_committed(
    before: &Configuration,
    next: &Configuration,
    index: Index,
) -> CheckResult {
    // The entry that ends a joint configuration must change nothing else.
    let has_same_members = next.voters == before.voters
        && next.learners == before.learners
        && next.removed == before.removed;
    // A voter that is replaced as dead, or that shuts down, may come back. So neither change may add to `removed`. Only a
    // shutdown may take the number of voters below `MIN_VOTERS`.
    let replaces_dead_voter = next.reason.contains("replaced");
    let for_shutdown = next.reason.contains(SHUTDOWN_REASON);
    let error = if next.voters.len().is_multiple_of(2) {
        "the number of voters is even (rule: odd number of voters)"
    } else if before.is_joint() && (next.is_joint() || !has_same_members) {
        "it does not end the joint one before it (rule: one change at a time)"
    } else if !before.is_joint() && next.voters != before.voters && next.outgoing != before.voters {
        "the voters change at once (§6)"
    } else if !before.removed.is_subset(&next.removed) {
        "it forgets who has left (rule: removed for good)"
    } else if next.agreement != before.agreement
        && next.agreement.number != before.agreement.number + 1
    {
        "its agreement was not made from the one before it (rule: agreed one after the other)"
    } else if for_shutdown && next.removed != before.removed {
        "who stops is removed for good (rule: a stop removes nobody)"
    } else if !for_shutdown && before.voters.len() >= MIN_VOTERS && next.voters.len() < MIN_VOTERS {
        "there are fewer voters than MinVoters (rule: graceful leave)"
    } else if replaces_dead_voter && next.removed != before.removed {
        "who is replaced for its silence is removed for good (rule: dead voter)"
    } else {
        return Ok(());
    };
    let error = format!("{index}: {error}: {next:?} behind {before:?}");
    fail("configuration", error)
}

/// The simulator calls this after each step of node `id`. Checks three things. The entry of the node's latest configuration lies
/// within its log. A follower that was shutting down before this step (`was_stopping`) has not begun to campaign. And a leader
/// has stepped down once a configuration in which it is no voter is committed.
pub(super) fn check_node(id: NodeId, raft: &Raft, was_stopping: bool) -> CheckResult {
    let (index, latest) = raft.configuration();
    let last = raft.last().index;
    let error = if index > last {
        format!("{id} goes by configuration {index}, and its log ends at {last}")
    } else if was_stopping && raft.role() != RoleName::Follower {
        format!("{id} campaigns, and is about to end (rule: graceful leave)")
    } else if raft.role() == RoleName::Leader
        && index <= raft.commit_index()
        && !latest.is_voter(id)
    {
        format!("{id} leads, and is no voter of configuration {index} (rule: one change at a time)")
    } else {
        return Ok(());
    };
    fail("configuration", error)
}

/// A check of the simulator: may the leader `id` append the configuration `new` after `old` now? Each comes with its log index.
///
/// `old` must be committed, and so must an entry of the leader's own term (rule: one change at a time). Every node that becomes
/// a voter must have acknowledged an entry to this leader (rule: promoted learner). One exception is allowed while there are
/// fewer than `MIN_VOTERS`.
pub(super) fn check_timing(
    id: NodeId,
    raft: &Raft,
    (old_index, old): &(Index, Arc<Configuration>),
    (index, new): &(Index, Arc<Configuration>),
) -> CheckResult {
    let commit_index = raft.commit_index();
    let peers = raft.peers();
    // Whether this node would become a voter without having acknowledged anything.
    let lacks_ack = |node: &&NodeId| {
        let peer = peers.get(node);
        **node != id && !old.is_voter(**node) && peer.is_none_or(|peer| peer.match_index == 0)
    };
    // After shutdowns there may be fewer than `MIN_VOTERS`. Then one node that has acknowledged nothing may become a voter, to
    // keep the number of voters odd (rule: a stop removes nobody).
    let allowed_without_ack = usize::from(old.voters.len() < MIN_VOTERS);
    // `nth` below finds the first such node beyond that allowance.
    let error = if *index == 1 {
        return Ok(()); // The first entry founds the cluster.
    } else if *old_index > commit_index {
        format!("while {old_index} is not committed (rule: one change at a time)")
    } else if raft.term_at(commit_index) != Some(raft.term()) {
        "before an entry of its term is committed (rule: one change at a time)".to_owned()
    } else if let Some(node) = new.voters.iter().filter(lacks_ack).nth(allowed_without_ack) {
        format!("and {node} is to vote, and has acknowledged nothing (rule: promoted learner)")
    } else {
        return Ok(());
    };
    let error = format!("{id} appends configuration {index}, {error}");
    fail("configuration", error)
}

/// A check of the simulator for the configuration `new`, which the leader `id` appends at `index`, after `old`. A majority of the
/// old voters and a majority of the new voters must have replied to the leader recently. If the change replaces a voter as dead,
/// the leader must not have heard from that voter for a long time (rule: dead voter). `now` is the time on the leader's clock.
pub(super) fn check_contact(
    (id, raft): (NodeId, &Raft),
    now: Micros,
    replied_recently: impl Fn(NodeId) -> bool,
    old: &Configuration,
    (index, new): &(Index, Arc<Configuration>),
) -> CheckResult {
    // Entry 1 founds the cluster, which has no other node yet. And a joint configuration may always be ended.
    if *index == 1 || old.is_joint() {
        return Ok(());
    }
    let peers = raft.peers();
    // For how long the leader has not heard from this node.
    let silence = |node: &NodeId| {
        let peer = peers.get(node);
        peer.map_or(Micros::MAX, |peer| now.saturating_sub(peer.last_contact.0))
    };
    let majority_answers = |voters: &BTreeSet<NodeId>| {
        let heard = voters
            .iter()
            .filter(|node| **node == id || replied_recently(**node));
        heard.count() * 2 > voters.len()
    };
    // `reason` is the text in which the leader explains the change.
    let replaces_dead_voter = new.reason.contains("replaced");
    let replaced_too_soon = old
        .voters
        .difference(&new.voters)
        .filter(|node| !is_full(raft, **node))
        .find(|node| replaces_dead_voter && silence(node) < MIN_SILENCE_OF_DEAD_VOTER);
    let error = if !majority_answers(&old.voters) || !majority_answers(&new.voters) {
        "and no majority answers (rule: dead voter)".to_owned()
    } else if let Some(node) = replaced_too_soon {
        let micros = silence(node);
        format!("and {node} is replaced, silent for {micros} us (rule: dead voter)")
    } else {
        return Ok(());
    };
    let error = format!("{id} appends configuration {index} behind {old:?}, {error}: {new:?}");
    fail("configuration", error)
}

/// Whether `node` has told this leader that its log is full. Then it may count as dead although it answers (rule: dead voter).
pub(super) fn is_full(raft: &Raft, node: NodeId) -> bool {
    raft.peers().get(&node).is_some_and(|it| it.health.log_full)
}

/// A check of the simulator. When voters announce that they shut down (`is_stopping`), the leader `id` may shrink the set of
/// voters, by appending the configuration `new` at `index`, after `old`. Then at least one old voter must really be shutting down
/// (rule: late news of a stop), and no new voter. And the cluster must tolerate more failures with the change than without it
/// (rule: stops that shrink the voters).
pub(super) fn check_shrinking(
    id: NodeId,
    stores_entries: impl Fn(NodeId) -> bool,
    is_stopping: impl Fn(NodeId) -> bool,
    old: &Configuration,
    (index, new): &(Index, Arc<Configuration>),
) -> CheckResult {
    // Changes for other reasons are not checked here, nor is the entry that ends a joint configuration.
    if !new.reason.contains(SHUTDOWN_REASON) || old.is_joint() {
        return Ok(());
    }
    // The old voters that are alive and stay up.
    let remains = |node: &&NodeId| !is_stopping(**node) && (**node == id || stores_entries(**node));
    let remaining = old.voters.iter().filter(remains).count();
    // Without the change, `remaining - old_majority` more voters may fail. With it, `new_minority` may. So the test is
    // `new_minority > remaining - old_majority`, rearranged so that no unsigned number becomes negative.
    let old_majority = old.voters.len() / 2 + 1;
    let new_minority = new.voters.len() / 2;
    let is_gain = new_minority + old_majority > remaining;
    let error = if !old.voters.iter().any(|node| is_stopping(*node)) {
        "and nobody stops (rule: late news of a stop)"
    } else if let Some(node) = new.voters.iter().find(|node| is_stopping(**node)) {
        let error = format!(
            "{id}: {node} stops, and is to vote by {index} (rule: stops that shrink the voters)"
        );
        return fail("configuration", error);
    } else if !is_gain {
        "and nothing is gained by it (rule: stops that shrink the voters)"
    } else {
        return Ok(());
    };
    let error = format!("{id} appends configuration {index} behind {old:?}, {error}: {new:?}");
    fail("configuration", error)
}

#[cfg(test)]
mod tests {
    use raft_core::Agreement;

    use super::*;

    fn of(voters: &[u128]) -> Configuration {
        Configuration {
            voters: voters.iter().copied().map(NodeId).collect(),
            grown: true,
            ..Configuration::default()
        }
    }

    fn joint(old: &Configuration, new: &[u128]) -> Configuration {
        Configuration {
            outgoing: old.voters.clone(),
            ..of(new)
        }
    }

    #[test]
    fn a_change_by_the_rules_follows() {
        let three = of(&[1, 2, 3]);
        let five = joint(&three, &[1, 2, 3, 4, 5]);
        let steps = [
            (&three, &five),
            (&five, &of(&[1, 2, 3, 4, 5])),
            (&three, &three),
        ];
        for (before, next) in steps {
            assert!(
                check_committed(before, next, 9).is_ok(),
                "{before:?} {next:?}"
            );
        }
    }

    #[test]
    fn every_other_change_is_noticed() {
        let three = of(&[1, 2, 3]);
        let five = joint(&three, &[1, 2, 3, 4, 5]);
        let left = Configuration {
            removed: BTreeSet::from([NodeId(9)]),
            ..three.clone()
        };
        let replaced = Configuration {
            removed: BTreeSet::from([NodeId(3)]),
            reason: "1 silent voter(s) replaced".to_owned(),
            ..joint(&three, &[1, 2, 4])
        };
        let agreement = Agreement {
            number: 1,
            ..Agreement::default()
        };
        let agreed = Configuration {
            agreement,
            ..three.clone()
        };
        let steps = [
            (&agreed, &three),
            (&three, &joint(&three, &[1, 2, 3, 4])),
            (&five, &joint(&three, &[1, 2, 3])),
            (&five, &of(&[1, 2, 3])),
            (&three, &of(&[1, 2, 3, 4, 5])),
            (&left, &three),
            (&three, &joint(&three, &[1])),
            (&three, &replaced),
        ];
        for (before, next) in steps {
            assert!(
                check_committed(before, next, 9).is_err(),
                "{before:?} {next:?}"
            );
        }
    }

    #[test]
    fn a_stop_shrinks_by_the_rules() {
        let five = of(&[1, 2, 3, 4, 5]);
        let by_stops = |new: &[u128]| Configuration {
            reason: "2 voter(s) stop: 3 vote until they are back".to_owned(),
            ..joint(&five, new)
        };
        // Who stops, who is silent, who votes afterwards.
        type Ids = &'static [u128];
        let cases: [(Ids, Ids, Ids, bool); 6] = [
            (&[4, 5], &[], &[1, 2, 3], true),
            (&[5], &[4], &[1, 2, 3], true),
            (&[3, 4, 5], &[], &[1], true),
            (&[5], &[], &[1, 2, 3], false),
            (&[4, 5], &[], &[1, 2, 4], false),
            (&[], &[4, 5], &[1, 2, 3], false),
        ];
        for (stopping, silent, voters, held) in cases {
            let hears = |node: NodeId| !silent.contains(&node.0);
            let stops = |node: NodeId| stopping.contains(&node.0);
            let next = (9, Arc::new(by_stops(voters)));
            let begun = check_shrinking(NodeId(1), hears, stops, &five, &next);
            assert_eq!(begun.is_ok(), held, "{stopping:?} {silent:?} {voters:?}");
            let mut removed = by_stops(voters);
            assert!(check_committed(&five, &removed, 9).is_ok());
            removed.removed.insert(NodeId(5));
            assert!(
                check_committed(&five, &removed, 9).is_err(),
                "a stop removes"
            );
        }
    }

    #[test]
    fn a_change_waits_for_who_answers() {
        let (id, now) = (NodeId(1), raft_core::Time(1));
        let raft = Raft::new(id, 1, Default::default(), Default::default(), now, 1);
        let five = of(&[1, 2, 3, 4, 5]);
        let next = (9, Arc::new(joint(&five, &[1, 4, 5])));
        for (heard, held) in [([2, 3], false), ([2, 4], true), ([4, 9], false)] {
            let hears = |node| heard.map(NodeId).contains(&node);
            let begun = check_contact((id, &raft), 1, hears, &five, &next);
            assert_eq!(begun.is_ok(), held, "{heard:?}");
        }
    }
}
