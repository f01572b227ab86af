//! Whether replicas that applied the same entries had the same outcomes (rule: deviating state).

use std::collections::{BTreeMap, BTreeSet};

use crate::configuration::Configuration;
use crate::ids::NodeId;

/// What a node says of its state machine as of one entry. `None`: it does not know.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Mark {
    /// A hash of all outcomes since the cluster began ([`crate::sessions::Chain`]).
    pub outcomes: Option<u64>,
    /// The sum of a hash of each entry, with its outcome, behind an earlier entry ([`crate::outcome_history::OutcomeHistory`]).
    pub entries: Option<u64>,
    /// A hash of the state, if the program gives one.
    pub state: Option<u64>,
    /// The log time at which the program wants to be called next, in milliseconds (rule: timers); 0: never.
    pub timer_ms: Option<u64>,
    /// The program that says both: its name and version. In the same state, another program may calculate another hash and ask
    /// for another time, so the two are not compared.
    pub program: String,
}

impl Mark {
    /// The node knows nothing that could be compared.
    pub fn is_empty(&self) -> bool {
        [self.outcomes, self.entries, self.state, self.timer_ms] == [None; 4]
    }

    /// The hash of the state and the timer, if `program` would say the same in this state.
    pub fn said_as(&self, program: &str) -> [Option<u64>; 2] {
        let is_same = self.program == program || test_injects_bug!(StatesOfAnyProgram);
        let timer_ms = self
            .timer_ms
            .filter(|_| !test_injects_bug!(TimersNotCompared));
        [self.state, timer_ms].map(|said| said.filter(|_| is_same))
    }
}

/// What a node learns when it compares its own [`Mark`] with those of the voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StateComparison {
    /// A majority of the voters says the same.
    Alike,
    /// A majority says something else, and this node belongs to it.
    Astray(NodeId),
    /// This node says something else, and no majority has decided.
    Torn {
        /// The other node.
        other: NodeId,
        /// The voters that have not answered cannot change that.
        is_final: bool,
    },
    /// Too few voters have answered.
    Open,
}

impl StateComparison {
    /// Detects whether the state machine of the node `own` has diverged from those of the voters. `marks` has each node's
    /// checksums as of the same entry, in four *parts* that are compared separately.
    ///
    /// Returns `Alike` (`own` agrees with a majority), `Astray` (`own` has diverged), `Torn` (nodes differ, and no majority says
    /// who is right), or `Open` (too few have answered). A diverged node stops serving clients, so `own` is `Astray` only if the
    /// nodes that are wrong in no part are a majority, which can go on serving.
    pub fn of(
        configuration: &Configuration,
        own: NodeId,
        marks: &BTreeMap<NodeId, Mark>,
    ) -> StateComparison {
        let Some(own_mark) = marks.get(&own) else {
            return Self::Open;
        };
        // `wrong` maps each node that differs from a majority to a node of that majority.
        let (verdict_if_right, wrong) = Self::compare_parts(configuration, own, own_mark, marks);
        // Different parts may have different majorities, so check that enough nodes are right in all parts.
        let may_be_right =
            |node: NodeId| !wrong.contains_key(&node) || test_injects_bug!(MostAreAstray);
        if let Some((first, _)) = wrong.first_key_value()
            && !configuration.is_quorum(may_be_right)
        {
            // So many nodes are wrong in some part that no further answer can decide.
            return Self::Torn {
                other: *wrong.get(&own).unwrap_or(first),
                is_final: true,
            };
        }
        let has_answered = |node: NodeId| marks.get(&node).is_some_and(|mark| !mark.is_empty());
        let is_right = |node: NodeId| may_be_right(node) && has_answered(node);
        match wrong.get(&own) {
            Some(other) if configuration.is_quorum(is_right) => Self::Astray(*other),
            // `own` is wrong, but too few of the right nodes have answered so far.
            Some(other) => Self::Torn {
                other: *other,
                is_final: false,
            },
            None => verdict_if_right,
        }
    }

    /// Finds the majority for each of the four checksums (*parts*) in the nodes' `marks`. Returns the verdict for the node `own`,
    /// which holds unless `own` is wrong, and the nodes that are wrong: those that differ from a majority in some part.
    fn compare_parts(
        configuration: &Configuration,
        own: NodeId,
        own_mark: &Mark,
        marks: &BTreeMap<NodeId, Mark>,
    ) -> (StateComparison, BTreeMap<NodeId, NodeId>) {
        let mut result = Self::Open;
        // Maps each wrong node to a node of the majority, with which it can be compared.
        let mut wrong = BTreeMap::new();
        // States and timers are compared only among nodes with the same state machine software (`program`).
        for values in values_by_part(marks, &own_mark.program) {
            let own_value = values.get(&own);
            let majority = Majority::of(configuration, &values);
            if let Majority::Agreed(agreed) = majority {
                let majority_node = values.iter().find(|(_, value)| **value == agreed);
                let differ = values.iter().filter(|(_, value)| **value != agreed);
                wrong.extend(differ.filter_map(|(node, _)| Some((*node, *majority_node?.0))));
                // A `Torn` from another part must not be overwritten.
                if own_value.is_some() && result == Self::Open {
                    result = Self::Alike;
                }
            } else if let Some(own_value) = own_value
                && let Some((&other, _)) = values.iter().find(|(_, value)| *value != own_value)
            {
                // No majority, and some node differs from `own`. That is final if further answers cannot make a majority.
                let is_final = majority == Majority::Torn;
                result = Self::Torn { other, is_final };
            }
        }
        (result, wrong)
    }
}

/// For each of the four parts of a mark: its value on each node that knows it, and that can be compared with `program`.
fn values_by_part(marks: &BTreeMap<NodeId, Mark>, program: &str) -> [BTreeMap<NodeId, u64>; 4] {
    let mut parts: [BTreeMap<NodeId, u64>; 4] = Default::default();
    for (node, mark) in marks {
        let [state, timer_ms] = mark.said_as(program);
        let values = [mark.outcomes, mark.entries, state, timer_ms];
        for (part, value) in parts.iter_mut().zip(values) {
            part.extend(value.map(|value| (*node, value)));
        }
    }
    parts
}

/// The result of comparing the nodes' hashes as of one index ([`crate::sessions::Chain`]).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Majority {
    /// A majority of the voters has this hash, or both majorities while the configuration is joint. A node with
    /// another hash has a wrong state.
    Agreed(u64),
    /// Hashes differ, and none of them can get a majority any more. So nobody knows which state is right.
    Torn,
    /// Too few nodes have answered, or no two hashes differ yet.
    Open,
}

impl Majority {
    /// Finds out whether a majority of the voters has the same hash. `hashes` has the hash of each node that has answered.
    /// Returns `Agreed` with that hash; `Torn` if hashes differ and none of them can still get a majority; and otherwise
    /// `Open`. In a joint configuration the old voters (`outgoing`) need a majority of their own.
    pub fn of(configuration: &Configuration, hashes: &BTreeMap<NodeId, u64>) -> Majority {
        // Whether the answers of a majority pass `test`. It gets `None` for a voter that has not answered.
        let majority_passes = |test: &dyn Fn(Option<&u64>) -> bool| {
            let groups = [&configuration.voters, &configuration.outgoing];
            groups.iter().all(|voters| {
                let passed = voters.iter().filter(|voter| test(hashes.get(voter)));
                voters.is_empty() || passed.count() * 2 > voters.len()
            })
        };
        let distinct: BTreeSet<u64> = hashes.values().copied().collect();
        // Without two different hashes there is no disagreement yet.
        let mut may_be_agreed = distinct.len() < 2;
        for hash in &distinct {
            if majority_passes(&|answer| answer == Some(hash)) || test_injects_bug!(MinorityDecides)
            {
                return Majority::Agreed(*hash);
            }
            // The voters that have not answered yet may still give this hash a majority.
            may_be_agreed |= majority_passes(&|answer| answer.is_none_or(|answer| answer == hash));
        }
        match may_be_agreed {
            true => Majority::Open,
            false => Majority::Torn,
        }
    }
}
