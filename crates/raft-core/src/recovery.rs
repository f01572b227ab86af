//! Most machines of a cluster are gone for good, and a new cluster begins with the log of a survivor (rules:
//! best log for a recovery; promised to one recovery).
//!
//! This module decides which log that may be, and whether a recovery is allowed at all. Before the comparison
//! all survivors stop taking part in the old cluster ([`crate::Input::StandAside`]), so their logs do not
//! change any more.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::configuration::Configuration;
use crate::ids::{ClusterId, NodeId, Position};

/// What a survivor has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Survivor {
    /// The end of its log, committed or not; or of its state machine's state, if that is further.
    pub ends: Position,
    /// The newest configuration in its log.
    pub configuration: Arc<Configuration>,
    /// The node runs, or can be started, with its id and with everything that it has promised.
    pub may_vote: bool,
}

/// Why a recovery may not begin with one node's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Objection {
    /// That node cannot be reached.
    Unreached,
    /// A majority of the newest configuration can be reached, and will elect a leader without any loss.
    Majority,
    /// This node has a better log.
    Better(NodeId),
}

/// Whether a node may promise itself to the recovery that begins the cluster `successor`. `held`: the cluster that begins
/// with the recovery to which it has promised itself already (rule: promised to one recovery).
pub fn may_promise(held: Option<ClusterId>, successor: ClusterId) -> bool {
    held.is_none_or(|held| held == successor) || test_injects_bug!(PromisesTwice)
}

/// The survivor with the best log: the highest last term, then the highest last index (rule: best log for a
/// recovery). Of equals `first`, if it is one of them.
pub fn best(survivors: &BTreeMap<NodeId, Survivor>, first: Option<NodeId>) -> Option<NodeId> {
    let ahead = |(node, survivor): &(&NodeId, &Survivor)| {
        let Position { index, term } = survivor.ends;
        match test_injects_bug!(LongestLogIsBest) {
            true => (index, term, Some(**node) == first),
            false => (term, index, Some(**node) == first),
        }
    };
    survivors.iter().max_by_key(ahead).map(|(node, _)| *node)
}

/// Whether a new cluster may begin with the log of `source`, as far as can be seen.
///
/// # Errors
/// [`Objection`].
pub fn may_begin(source: NodeId, survivors: &BTreeMap<NodeId, Survivor>) -> Result<(), Objection> {
    let best = best(survivors, Some(source)).filter(|_| survivors.contains_key(&source));
    let best = best.ok_or(Objection::Unreached)?;
    let newest = survivors.get(&best).map(|survivor| &survivor.configuration);
    let may_vote = |node| survivors.get(&node).is_some_and(|one| one.may_vote);
    let majority = newest.is_some_and(|newest| newest.is_quorum(may_vote));
    if majority && !test_injects_bug!(RecoveryBesideMajority) {
        return Err(Objection::Majority);
    }
    match best == source {
        true => Ok(()),
        false => Err(Objection::Better(best)),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    type Log = (u128, (u64, u64), &'static [u128]);

    /// Nodes with the index and term that they end with, and the voters that their logs name.
    fn survivors(logs: &[Log]) -> BTreeMap<NodeId, Survivor> {
        let survivor = |(node, (index, term), voters): &Log| {
            let configuration = Configuration {
                voters: voters.iter().copied().map(NodeId).collect(),
                ..Configuration::default()
            };
            let survivor = Survivor {
                ends: Position {
                    index: *index,
                    term: *term,
                },
                configuration: Arc::new(configuration),
                may_vote: true,
            };
            (NodeId(*node), survivor)
        };
        logs.iter().map(survivor).collect()
    }

    #[test]
    fn the_best_log_begins_and_only_without_a_majority() {
        const FIVE: &[u128] = &[1, 2, 3, 4, 5];
        const ONE: &[u128] = &[1];
        type Case<'a> = (&'a str, &'a [Log], u128, Result<(), Objection>);
        let cases: &[Case] = &[
            ("alone", &[(4, (9, 2), FIVE)], 4, Ok(())),
            (
                "a later term beats a longer log",
                &[(4, (1010, 7), FIVE), (5, (1004, 8), FIVE)],
                4,
                Err(Objection::Better(NodeId(5))),
            ),
            (
                "and begins",
                &[(4, (1010, 7), FIVE), (5, (1004, 8), FIVE)],
                5,
                Ok(()),
            ),
            (
                "of one term the longer log",
                &[(4, (9, 2), FIVE), (5, (10, 2), FIVE)],
                4,
                Err(Objection::Better(NodeId(5))),
            ),
            (
                "of equals either",
                &[(4, (9, 2), FIVE), (5, (9, 2), FIVE)],
                4,
                Ok(()),
            ),
            (
                "three of five elect a leader",
                &[(3, (9, 2), FIVE), (4, (9, 2), FIVE), (5, (9, 2), FIVE)],
                4,
                Err(Objection::Majority),
            ),
            (
                "the newest configuration counts, whoever else remembers an older one",
                &[(1, (20, 3), ONE), (4, (9, 2), FIVE)],
                4,
                Err(Objection::Majority),
            ),
            (
                "a learner whose only voter is gone",
                &[(4, (20, 3), ONE), (5, (9, 2), FIVE)],
                4,
                Ok(()),
            ),
            (
                "nobody answers there",
                &[(5, (9, 2), FIVE)],
                4,
                Err(Objection::Unreached),
            ),
        ];
        for (what, logs, source, expected) in cases {
            let found = may_begin(NodeId(*source), &survivors(logs));
            assert_eq!(found, *expected, "{what}");
        }
    }

    #[test]
    fn of_two_recoveries_one_gets_the_promise() {
        let [first, second] = [ClusterId(1), ClusterId(2)];
        assert!(may_promise(None, first));
        assert!(may_promise(Some(first), first), "the order may be repeated");
        assert!(!may_promise(Some(first), second));
    }

    #[test]
    fn who_has_given_up_its_id_elects_nobody() {
        let mut left = survivors(&[(4, (9, 2), &[4])]);
        assert_eq!(may_begin(NodeId(4), &left), Err(Objection::Majority));
        left.get_mut(&NodeId(4)).unwrap().may_vote = false;
        assert_eq!(may_begin(NodeId(4), &left), Ok(()));
    }
}
