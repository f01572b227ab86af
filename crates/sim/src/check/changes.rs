//! Checks that each change of the configuration is one that the rules allow.

use std::collections::BTreeSet;
use std::sync::Arc;

use raft_core::{Configuration, Index, NodeId, Raft, RoleName};

use super::{CheckResult, fail};
use crate::world::Micros;

/// The reason of a change contains this if nodes are stopping.
const STOPS: &str = " stop:";

/// Rule: graceful leave. Below this number only stops may reduce the voters (rule: stops that shrink the
/// voters). All runs use the same limit.
const MIN_VOTERS: usize = 3;

/// Rule: dead voter. In no run may a voter count as dead earlier than this.
const DEAD_AT_THE_LEAST: Micros = 4_000_000;

/// Checks that the committed configuration `next`, at `index` of the log, is a change that the rules allow after
/// the configuration `before` (§6; rules: membership). Each branch is one forbidden change, and its text says
/// which.
///
/// In a joint configuration `outgoing` are the old voters and `voters` the new ones. `removed` are the ids that
/// may never return. `agreement` is a numbered value that all nodes share. `reason` is the text in which the
/// leader says why it made the change.
pub(super) fn check_committed(
    before: &Configuration,
    next: &Configuration,
    index: Index,
) -> CheckResult {
    // The entry that ends a joint configuration must change nothing else.
    let has_same_members = next.voters == before.voters
        && next.learners == before.learners
        && next.removed == before.removed;
    let replaces_dead_voter = next.reason.contains("replaced");
    let is_for_stop = next.reason.contains(STOPS);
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
    } else if is_for_stop && next.removed != before.removed {
        "who stops is removed for good (rule: a stop removes nobody)"
    } else if !is_for_stop && before.voters.len() >= MIN_VOTERS && next.voters.len() < MIN_VOTERS {
        "there are fewer voters than MinVoters (rule: graceful leave)"
    } else if replaces_dead_voter && next.removed != before.removed {
        "who is replaced for its silence is removed for good (rule: dead voter)"
    } else {
        return Ok(());
    };
    let error = format!("{index}: {error}: {next:?} behind {before:?}");
    fail("configuration", error)
}

/// Checks the node `id` after each step against its latest configuration: that entry is within its log, and the
/// node does not lead if a committed configuration no longer lets it vote. Also checks that a node which was a
/// follower about to stop before this step (`was_stopping`) has not begun to campaign.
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

/// Checks that the leader `id` may append the configuration `new` after `old` now. Each comes with its index in
/// the log.
///
/// - `old`, and an entry of the leader's own term, must be committed (rule: one change at a time).
/// - Every new voter must have acknowledged an entry to this leader (rule: promoted learner). One exception is
///   allowed while there are fewer than `MIN_VOTERS`: an absent node may make the number of voters odd (rule: a
///   stop removes nobody).
pub(super) fn check_timing(
    id: NodeId,
    raft: &Raft,
    (old_index, old): &(Index, Arc<Configuration>),
    (index, new): &(Index, Arc<Configuration>),
) -> CheckResult {
    let commit_index = raft.commit_index();
    let peers = raft.peers();
    // Whether this node would become a voter without having acknowledged anything.
    let unproven = |node: &&NodeId| {
        let peer = peers.get(node);
        **node != id && !old.is_voter(**node) && peer.is_none_or(|peer| peer.match_index == 0)
    };
    let exceptions = usize::from(old.voters.len() < MIN_VOTERS);
    let error = if *index == 1 {
        return Ok(()); // The first entry founds the cluster.
    } else if *old_index > commit_index {
        format!("while {old_index} is not committed (rule: one change at a time)")
    } else if raft.term_at(commit_index) != Some(raft.term()) {
        "before an entry of its term is committed (rule: one change at a time)".to_owned()
    } else if let Some(node) = new.voters.iter().filter(unproven).nth(exceptions) {
        format!("and {node} is to vote, and has acknowledged nothing (rule: promoted learner)")
    } else {
        return Ok(());
    };
    let error = format!("{id} appends configuration {index}, {error}");
    fail("configuration", error)
}

/// Checks that the leader `id` is in contact with enough nodes to append the configuration `new`, at `index`,
/// after `old`. A majority of the old voters and a majority of the new voters must have answered it lately
/// (`answers`). If it replaces a voter as dead, that voter must have been silent for long (rule: dead voter).
/// `now` is the time on the leader's clock.
pub(super) fn check_contact(
    (id, raft): (NodeId, &Raft),
    now: Micros,
    answers: impl Fn(NodeId) -> bool,
    old: &Configuration,
    (index, new): &(Index, Arc<Configuration>),
) -> CheckResult {
    // The founder of a cluster has nobody to ask. A joint configuration may always be ended.
    if *index == 1 || old.is_joint() {
        return Ok(());
    }
    let peers = raft.peers();
    let silence = |node: &NodeId| {
        let peer = peers.get(node);
        peer.map_or(Micros::MAX, |peer| now.saturating_sub(peer.last_contact.0))
    };
    let majority_answers = |voters: &BTreeSet<NodeId>| {
        let heard = voters.iter().filter(|node| **node == id || answers(**node));
        heard.count() * 2 > voters.len()
    };
    let replaces_dead_voter = new.reason.contains("replaced");
    let replaced_too_soon = old
        .voters
        .difference(&new.voters)
        .find(|node| replaces_dead_voter && silence(node) < DEAD_AT_THE_LEAST);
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

/// Checks a configuration `new`, at `index`, that the leader `id` appends after `old` because voters are about to
/// stop (`is_stopping`). Other changes pass. At least one old voter must really be stopping now (rule: late news
/// of a stop), and no new one. And the change must be a gain: afterwards the cluster must survive more failures
/// of the remaining voters than without it (rule: stops that shrink the voters). Remaining voters are those that
/// do not stop and that have answered the leader lately (`answers`).
pub(super) fn check_shrinking(
    id: NodeId,
    answers: impl Fn(NodeId) -> bool,
    is_stopping: impl Fn(NodeId) -> bool,
    old: &Configuration,
    (index, new): &(Index, Arc<Configuration>),
) -> CheckResult {
    if !new.reason.contains(STOPS) || old.is_joint() {
        return Ok(());
    }
    let remains = |node: &&NodeId| !is_stopping(**node) && (**node == id || answers(**node));
    let remaining = old.voters.iter().filter(remains).count();
    // Without the change, `remaining - old_majority` more voters may fail. With it, a minority of the new voters may.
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
