//! What must be remembered of the past to check the properties of figure 3. Each is checked as the paper
//! defines it.

use std::collections::BTreeMap;

use raft_core::{Configuration, Entry, Index, NodeId, Payload, RoleName, Term};

use super::bounds::MAX_NODES;
use super::intern::Interner;
use super::node::{Node, number};

/// The number that stands for an entry.
pub(super) type EntryNumber = u32;

/// What is compared of a node. The entries of its logs are replaced by their numbers.
#[derive(Clone, Debug)]
pub(super) struct NodeFacts {
    pub retired: bool,
    pub role: RoleName,
    pub term: Term,
    pub durable_term: Term,
    /// How many entries of the log the node knows to be committed.
    pub committed: usize,
    pub log: Vec<EntryNumber>,
    pub disk: Vec<EntryNumber>,
    pub pending_writes: usize,
    pub pending_write_parts: usize,
}

impl NodeFacts {
    pub fn of(node: &Node, log: Vec<EntryNumber>, disk: Vec<EntryNumber>) -> NodeFacts {
        let base = node.disk.snapshot.position.index;
        let commit = node.raft.commit_index();
        NodeFacts {
            retired: node.retired,
            role: node.raft.role(),
            term: node.raft.term(),
            durable_term: node.disk.hard_state.current_term,
            committed: usize::try_from(commit.saturating_sub(base)).unwrap_or(usize::MAX),
            log,
            disk,
            pending_writes: node.disk.queue.len(),
            pending_write_parts: node.disk.parts(),
        }
    }
}

/// What has happened, as far as a property depends on it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct History {
    /// The leader of each term in which a node could still become leader.
    pub leaders: BTreeMap<Term, usize>,
    /// Every entry that a node has committed, with the term in which it did so. The term is 0 if no node can
    /// become leader in or before it any more.
    pub committed: Vec<(EntryNumber, Term)>,
    /// For each node with an open read: how many entries were committed when the read was asked for.
    pub read_floors: [Option<usize>; MAX_NODES],
}

/// The entries behind the numbers, and the configuration with which the exploration begins.
pub(super) struct EntryTable<'a> {
    pub entries: &'a Interner<Entry>,
    pub first_configuration: &'a Configuration,
}

impl EntryTable<'_> {
    fn configuration(&self, entry: EntryNumber) -> Option<&Configuration> {
        match &self.entries.get(entry).payload {
            Payload::Configuration(configuration) => Some(configuration),
            _ => None,
        }
    }
}

/// The index in the Raft log of the entry at this offset of a list. Entry 1 is in the snapshot, and in no list.
fn log_index(offset: usize) -> usize {
    offset + 2
}

impl History {
    /// The model checker calls this after each step of the node `nodes[actor]`. Checks the safety properties of Raft: a term has
    /// one leader, a leader has every entry that was committed in earlier terms, no committed entry is replaced, and each is on
    /// the disks of a majority. Also adds the node's leadership and its newly committed entries to this history.
    ///
    /// A log is a list of entry ids, which `entries` resolves. `self.committed` has each committed entry with the term of its
    /// commit.
    ///
    /// # Errors
    /// The property that does not hold.
    pub fn check_step(
        &mut self,
        actor: usize,
        nodes: &[&NodeFacts],
        entries: &EntryTable<'_>,
    ) -> Result<(), String> {
        let (node, name) = (nodes[actor], actor + 1); // In messages, nodes are counted from 1.
        if node.role == RoleName::Leader {
            let term = node.term;
            let first_leader = *self.leaders.entry(term).or_insert(actor) + 1;
            if first_leader != name {
                return Err(format!(
                    "election safety: nodes {first_leader} and {name} both led term {term}"
                ));
            }
            for (offset, (entry, committed_in)) in self.committed.iter().enumerate() {
                if *committed_in < term && node.log.get(offset) != Some(entry) {
                    let index = log_index(offset);
                    return Err(format!(
                        "leader completeness: node {name} leads term {term} without the entry {index} that was committed in term {committed_in}"
                    ));
                }
            }
        }
        // Each entry that this node counts as committed must equal the known one. A new one is added to the history.
        for offset in 0..node.committed {
            let Some(entry) = node.log.get(offset).copied() else {
                return Err(format!("node {name} takes for committed what it lacks"));
            };
            match self.committed.get(offset) {
                Some((known, _)) if *known == entry => {}
                Some(_) => {
                    let index = log_index(offset);
                    return Err(format!(
                        "state machine safety: node {name} has another entry {index} than was committed"
                    ));
                }
                None => self.committed.push((entry, node.term)),
            }
        }
        self.check_durable(nodes, entries)?;
        self.forget_old_terms(nodes);
        Ok(())
    }

    /// No node can go back to a term below the lowest one on a disk, so the details of earlier terms no longer matter. Erases
    /// them, so that more states are equal and the search is smaller. A `retired` node has left the cluster.
    fn forget_old_terms(&mut self, nodes: &[&NodeFacts]) {
        let active = nodes.iter().filter(|node| !node.retired);
        let lowest = active.map(|node| node.durable_term).min().unwrap_or(0);
        self.leaders.retain(|term, _| *term >= lowest);
        for (_, term) in &mut self.committed {
            if *term < lowest {
                *term = 0; // Stands for "before every term that can still have a leader".
            }
        }
    }

    /// A check of the model checker: every committed entry must be on the disks of a majority of the voters of the newest
    /// committed configuration. In a joint configuration, both the new voters and the old (`outgoing`) ones need a majority;
    /// otherwise `outgoing` is empty. `self.committed` and each node's `disk` are lists of entry ids, which `entries` resolves.
    fn check_durable(&self, nodes: &[&NodeFacts], entries: &EntryTable<'_>) -> Result<(), String> {
        let mut newest = self.committed.iter().rev();
        let configuration = newest
            .find_map(|(entry, _)| entries.configuration(*entry))
            .unwrap_or(entries.first_configuration);
        for (offset, (entry, _)) in self.committed.iter().enumerate() {
            let has_entry = |node: &&NodeFacts| node.disk.get(offset) == Some(entry);
            // `number` gives the position of a node in `nodes`.
            let holds = |voter: &NodeId| nodes.get(number(*voter)).is_some_and(has_entry);
            for voters in [&configuration.voters, &configuration.outgoing] {
                let holders = voters.iter().filter(|voter| holds(voter)).count();
                if !voters.is_empty() && holders * 2 <= voters.len() {
                    return Err(format!(
                        "durability: the committed entry {} is on {holders} disks of {} voters",
                        log_index(offset),
                        voters.len()
                    ));
                }
            }
        }
        Ok(())
    }

    /// Node `actor` is asked for a read.
    pub fn begin_read(&mut self, actor: usize) {
        self.read_floors[actor] = Some(self.committed.len());
    }

    /// The read of node `actor` is answered as of `index`, or fails.
    ///
    /// # Errors
    /// The answer misses an entry that was committed before the read was asked for.
    pub fn check_read_answer(&mut self, actor: usize, index: Option<Index>) -> Result<(), String> {
        let floor = self.read_floors[actor].take().unwrap_or(0) as Index + 1;
        match index {
            Some(index) if index < floor => Err(format!(
                "linearizable reads: node {} reads as of {index}, and {floor} was committed when it was asked",
                actor + 1
            )),
            _ => Ok(()),
        }
    }
}

/// Checks log matching (§5.3): if two logs hold an entry of the same index and term, everything before it
/// must be equal, too.
///
/// # Errors
/// The property does not hold.
pub(super) fn logs_match(
    one: &[EntryNumber],
    other: &[EntryNumber],
    entries: &Interner<Entry>,
) -> Result<(), String> {
    let mut both = one.iter().zip(other);
    let same_term = both.rposition(|(a, b)| entries.get(*a).term == entries.get(*b).term);
    match same_term {
        Some(last) if one[..=last] != other[..=last] => Err(format!(
            "log matching: two logs agree in the term of entry {}, and not up to there",
            log_index(last)
        )),
        _ => Ok(()),
    }
}
