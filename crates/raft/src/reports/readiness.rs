//! Whether requests are served here, and if not, why. `/readyz`, `status` and calls that got no answer in time use the
//! same words.
//!
//! A write needs a majority and the leader's state machine. A read needs a majority and the state machine of the node
//! that is asked. So a node may know a leader, and have a complete state machine, and still serve nothing.

use raft_core::{Configuration, NodeId, PeerView, RoleName};

use crate::shared::DaemonState;
use crate::shared::inbox::Inspection;

/// What a node knows without asking another one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Facts {
    /// It is about to end.
    pub stopping: bool,
    /// This node belongs to a cluster.
    pub in_cluster: bool,
    /// What a node without a cluster waits for: see `StatusReply.founding`.
    pub founding: String,
    /// It takes no part in its cluster, because of a recovery.
    pub stands_aside: bool,
    /// Why it knows no leader. `None`: it knows one.
    pub no_leader: Option<String>,
    /// A second node has joined at some time, or the cluster was founded for a single node (rule: founding).
    pub takes_entries: bool,
    /// Only on a leader: the number of voters that answer it, itself included, the number of all voters, and whether a
    /// majority answers.
    pub voters: Option<(usize, usize, bool)>,
    /// Why the state machine is no longer used (rule: deviating state).
    pub quarantine: Option<String>,
    pub machine_answers: bool,
    /// Everything up to here was applied by the state machine that runs now.
    pub applied: u64,
    /// Everything up to here is committed, as far as this node knows.
    pub committed: u64,
    /// The last entry of this node's log.
    pub last: u64,
    /// The state machine may be this many entries behind without an effect on clients.
    pub usual_lag: u64,
    /// Only on a follower: a committed entry has waited for the state machine for longer than a request may take.
    pub is_entry_overdue: bool,
}

impl Facts {
    /// Gathers the facts that decide whether this node can serve requests, for `/readyz` and `status`. `inspection` is the Raft core's
    /// view, if the core has answered in time. With it, a leader fills in `voters`: how many voters have answered within an
    /// election timeout, how many there are, and whether the first are a quorum.
    pub fn gather(shared: &DaemonState, inspection: Option<&Inspection>) -> Facts {
        let core = shared.core();
        let machine = shared.machine.borrow().clone();
        let leads = core.role == RoleName::Leader;
        let election_timeout = shared.config.elect_timeout_max;
        let voters = inspection.filter(|_| leads).map(|inspection| {
            let is_recent =
                |peer: &PeerView| inspection.now.since(peer.last_contact) < election_timeout;
            let answers =
                |node| node == shared.id || inspection.peers.get(&node).is_some_and(is_recent);
            count(&core.latest, answers)
        });
        Facts {
            stopping: *shared.stopping.borrow(),
            in_cluster: shared.cluster_id().is_some(),
            // What a node without a cluster waits for.
            founding: crate::locked(&shared.founding).clone(),
            stands_aside: shared.recovery_promise().is_some(),
            no_leader: core.leader.is_none().then(|| shared.why_no_leader()),
            // A new cluster takes writes only once it has had a second node, unless it was founded as a single node.
            takes_entries: core.latest.grown,
            voters,
            // Why the state machine is no longer used, if its state differs from that of the other nodes.
            quarantine: machine.quarantine,
            machine_answers: machine.queries.is_some(),
            // An entry is done when it is applied, and its result is `recorded` in the table of client sessions. After a restart these
            // differ.
            applied: machine.applied.min(machine.recorded),
            committed: core.commit,
            last: core.last,
            // Being one batch behind the commit index is normal.
            usual_lag: shared.config.max_batch_entries as u64,
            // A leader hands over if another node is faster. If all are slow, it stays ready, so that a load balancer still has a node.
            is_entry_overdue: !leads
                && inspection.is_some_and(|it| it.program_lag > shared.config.rpc_timeout),
        }
    }

    /// Why an entry may have got no answer in time, although [`Facts::why_not`] knows no reason.
    pub fn why_late(&self) -> String {
        let (applied, committed, last) = (self.applied, self.committed, self.last);
        let late = "this took longer than was allowed";
        if applied < committed {
            format!(
                "{late}. The state machine has applied {applied} of {committed} entries: it may be slow or stuck"
            )
        } else if committed < last {
            format!(
                "{late}. A majority has stored only {committed} of {last} entries: voters may be slow, or their programs too old"
            )
        } else {
            format!("the cluster serves, and {late}")
        }
    }

    /// Why this node serves no requests: the first reason that applies, as a sentence. None: as far as it knows, it serves them.
    pub fn why_not(&self) -> Option<String> {
        let lag = self.committed.saturating_sub(self.applied);
        let sentence = match self {
            _ if self.stopping => "the daemon is stopping".to_owned(),
            // `founding` has the form "stage: reason".
            _ if !self.in_cluster => match self.founding.split_once(": ") {
                Some((_, why)) => format!("this node belongs to no cluster yet: {why}"),
                None => "this node belongs to no cluster yet".to_owned(),
            },
            _ if self.stands_aside => {
                "this node takes no part because of a recovery: see its alarm".to_owned()
            }
            Facts {
                no_leader: Some(why),
                ..
            } => format!("no leader is known: {why}"),
            // `false`: those that answer are no majority.
            Facts {
                voters: Some((answering, voters, false)),
                ..
            } => format!(
                "there is no majority: {answering} of {voters} voters answer the leader, itself included"
            ),
            _ if !self.takes_entries => {
                "the cluster takes no entries before a second node has joined".to_owned()
            }
            Facts {
                // Its state was found to differ from that of the other nodes.
                quarantine: Some(reason),
                ..
            } => format!("the state machine is in quarantine: {reason}"),
            _ if !self.machine_answers => "the state machine does not answer".to_owned(),
            _ if lag > self.usual_lag || (lag > 0 && self.is_entry_overdue) => format!(
                "the state machine is behind the log: it has applied {} of {} entries",
                self.applied, self.committed
            ),
            _ => return None,
        };
        Some(sentence)
    }
}

/// The number of voters for which `answers` is true, the number of all voters, and whether the first are a quorum. In a
/// joint configuration, a quorum is a majority of each half.
fn count(configuration: &Configuration, answers: impl Fn(NodeId) -> bool) -> (usize, usize, bool) {
    let voters = configuration.all_voters();
    let answering = voters.iter().filter(|voter| answers(**voter)).count();
    (answering, voters.len(), configuration.is_quorum(answers))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn serving() -> Facts {
        Facts {
            in_cluster: true,
            takes_entries: true,
            machine_answers: true,
            applied: 90,
            committed: 100,
            usual_lag: 10,
            ..Facts::default()
        }
    }

    #[test]
    fn what_stands_against_serving_is_said() {
        assert_eq!(serving().why_not(), None);
        type Change = fn(&mut Facts);
        let cases: [(Change, &str); 11] = [
            (|facts| facts.stopping = true, "is stopping"),
            (|facts| facts.in_cluster = false, "no cluster yet"),
            (
                |facts| {
                    facts.in_cluster = false;
                    facts.founding = "joining: waiting to be taken in".to_owned();
                },
                "no cluster yet: waiting to be taken in",
            ),
            (
                |facts| facts.no_leader = Some(String::new()),
                "no leader is known",
            ),
            (
                |facts| facts.voters = Some((1, 3, false)),
                "no majority: 1 of 3 voters",
            ),
            (|facts| facts.takes_entries = false, "a second node"),
            (
                |facts| facts.quarantine = Some("it went astray".to_owned()),
                "quarantine: it went astray",
            ),
            (|facts| facts.machine_answers = false, "does not answer"),
            (|facts| facts.applied = 89, "applied 89 of 100 entries"),
            (|facts| facts.is_entry_overdue = true, "applied 90 of 100"),
            // It replays from the beginning.
            (|facts| facts.applied = 0, "applied 0 of 100 entries"),
        ];
        for (change, expected) in cases {
            let mut facts = serving();
            change(&mut facts);
            let told = facts.why_not().unwrap();
            assert!(told.contains(expected), "{told}");
        }
        let mut facts = serving();
        facts.voters = Some((2, 3, true));
        assert_eq!(facts.why_not(), None, "a majority is enough");
    }

    #[test]
    fn a_cluster_that_commits_nothing_is_not_said_to_serve() {
        for (applied, last, expected) in [
            (90, 105, "applied 90 of 100"),
            (100, 105, "stored only 100 of 105"),
            (100, 100, "the cluster serves"),
        ] {
            let told = Facts {
                applied,
                last,
                ..serving()
            }
            .why_late();
            assert!(told.contains(expected), "{told}");
        }
    }

    #[test]
    fn a_joint_configuration_needs_a_majority_of_each_half() {
        let ids = |numbers: &[u128]| numbers.iter().map(|number| NodeId(*number)).collect();
        let configuration = Configuration {
            voters: ids(&[1, 2, 3]),
            outgoing: ids(&[1, 4, 5]),
            ..Configuration::default()
        };
        let with = |numbers: &[u128]| {
            let answering: Vec<u128> = numbers.to_vec();
            count(&configuration, move |node| answering.contains(&node.0))
        };
        assert_eq!(with(&[1, 2, 3]), (3, 5, false));
        assert_eq!(with(&[1, 2, 4]), (3, 5, true));
    }
}
