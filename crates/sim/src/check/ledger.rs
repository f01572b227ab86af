//! The checkers' own record of what was stored, committed and applied on all nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use raft_core::sessions::{Outcome, OutcomeKind};
use raft_core::{
    Boot, ClusterId, Configuration, Entry, HardState, Index, NodeId, Payload, Position, Raft,
    Recovered, SnapshotMeta, Term, Write,
};

use super::{CheckResult, ensure, fail, kept};

/// What the disk of one node holds, as far as the checkers compare it.
#[derive(Clone, Debug, Default)]
pub(crate) struct DiskRecord {
    pub hard_state: HardState,
    pub base: Position,
    /// The terms of the entries after `base`.
    pub terms: Vec<Term>,
}

impl DiskRecord {
    pub fn of(recovered: &Recovered) -> DiskRecord {
        let mut terms = Vec::new();
        let starts = recovered.terms.iter().map(|(first, _)| *first).skip(1);
        let ends = starts.chain([recovered.last.index + 1]);
        for ((first, term), end) in recovered.terms.iter().zip(ends) {
            terms.extend((*first..end).map(|_| *term));
        }
        DiskRecord {
            hard_state: recovered.hard_state.clone(),
            base: recovered.base,
            terms,
        }
    }

    pub fn last(&self) -> Position {
        let index = self.base.index + self.terms.len() as u64;
        let term = self.terms.last().copied().unwrap_or(self.base.term);
        Position { index, term }
    }

    pub fn term_at(&self, index: Index) -> Option<Term> {
        if index == self.base.index {
            return Some(self.base.term);
        }
        let at = index.checked_sub(self.base.index + 1)?;
        self.terms.get(usize::try_from(at).ok()?).copied()
    }

    fn truncate(&mut self, from: Index) {
        let kept = from.saturating_sub(self.base.index + 1);
        self.terms.truncate(usize::try_from(kept).unwrap_or(0));
    }

    fn reset(&mut self, base: Position) {
        self.base = base;
        self.terms.clear();
    }
}

/// A recovered cluster begins at a higher index than the old cluster ever used (rule: no number given twice).
struct IndexJump {
    /// The last entry of the log with which the recovered cluster began.
    from: Index,
    to: Position,
    configuration: Arc<Configuration>,
}

/// An entry that was committed, and the term in which that was first seen.
#[derive(Clone)]
struct Committed {
    entry: Entry,
    seen_in: Term,
}

/// How an entry was applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Applied {
    pub command: Option<Bytes>,
    pub outcome: Outcome,
}

/// What was done to the disk of a node since its process ended.
#[derive(Clone, Copy)]
pub(crate) struct DiskFaults {
    /// The disk may have lost anything.
    pub may_have_lost_anything: bool,
    /// A bit of its log was flipped.
    pub damaged: bool,
    /// Its log was repaired.
    pub repaired: bool,
}

/// The record of all nodes.
#[derive(Default)]
pub(crate) struct Ledger {
    /// Disks that were lost stay here: an acknowledgement from such a disk may still be on its way.
    disks: BTreeMap<NodeId, DiskRecord>,
    /// Nodes with a write that failed, or was under way when the power went: it may have reached the disk or
    /// not.
    write_in_doubt: BTreeSet<NodeId>,
    boots: BTreeMap<NodeId, Boot>,
    /// Every entry that was ever stored on any disk, with the term of the entry before it.
    entries: BTreeMap<(Index, Term), (Term, Entry)>,
    committed: Vec<Committed>,
    pub applied: BTreeMap<Index, Applied>,
    /// The recovered cluster that takes the place of this one.
    new_cluster: Option<ClusterId>,
    jump: Option<IndexJump>,
}

impl Ledger {
    /// The simulator calls this when node `id` starts, for the `boot`-th time, and has read `recovered` from its disk. Updates
    /// this record of all disks. Checks that `boot` has grown, and that the disk still holds what the node had stored before.
    /// `faults` says what the simulator has done to that disk meanwhile.
    pub fn record_start(
        &mut self,
        id: NodeId,
        recovered: &Recovered,
        boot: Boot,
        faults: DiskFaults,
    ) -> CheckResult {
        // A disaster recovery replaces the cluster by a new one, whose log indexes jump ahead. The first node that
        // starts in the new cluster shows to which index.
        let is_in_new_cluster =
            self.new_cluster.is_some() && self.new_cluster == recovered.cluster_id;
        if is_in_new_cluster && self.jump.is_none() {
            self.record_jump(recovered)?;
        }
        let on_disk_now = DiskRecord::of(recovered);
        let write_was_under_way = self.write_in_doubt.remove(&id);
        let stored = self.disks.insert(id, on_disk_now.clone());
        let last_boot = self.boots.insert(id, boot);
        // The simulator has rolled this disk back, or damaged a snapshot on it, so it may have lost anything.
        if faults.may_have_lost_anything {
            return Ok(());
        }
        let error = format_args!("{id} starts again as boot {boot}");
        ensure(last_boot < Some(boot), "promises-are-kept", error)?;
        let Some(mut stored) = stored else {
            return Ok(());
        };
        if faults.damaged || faults.repaired {
            // `peers` has the start counts and terms that other nodes had reported. A damaged log may lose them, so they are not
            // compared.
            stored.hard_state.peers.clear();
        }
        if faults.repaired {
            // The log was repaired from other nodes. It may have lost entries, but no committed one.
            self.check_log_matching(id, &on_disk_now)?;
            return kept::through_repair(id, &stored, &on_disk_now, self.committed_entries());
        }
        kept::on_disk(id, &stored, &on_disk_now, write_was_under_way)
    }

    /// Checks log matching (§5.3) for a whole log: wherever an entry of the same index and term was stored,
    /// the entry before it must have had the same term.
    fn check_log_matching(&self, id: NodeId, log: &DiskRecord) -> CheckResult {
        let mut before = log.base;
        for (index, term) in (log.base.index + 1..).zip(&log.terms) {
            if let Some((known, _)) = self.entries.get(&(index, *term)) {
                let error = format_args!(
                    "{id} has {index} of term {term} behind {before:?}, and elsewhere it stands behind term {known}"
                );
                ensure(*known == before.term, "repair", error)?;
            }
            before = Position { index, term: *term };
        }
        Ok(())
    }

    /// What the disk of that node holds.
    #[cfg(test)]
    pub fn disk(&mut self, id: NodeId, disk: DiskRecord) {
        self.disks.insert(id, disk);
    }

    /// A write of that node failed, or was under way when the power went: the next start may find it or not.
    pub fn doubt(&mut self, id: NodeId) {
        self.write_in_doubt.insert(id);
    }

    pub fn disk_of(&self, id: NodeId) -> Option<&DiskRecord> {
        self.disks.get(&id)
    }

    /// Whether the disk of that node holds the entry, or a snapshot that covers it.
    pub fn holds(&self, id: NodeId, position: Position) -> bool {
        self.disks.get(&id).is_some_and(|disk| {
            position.index < disk.base.index || disk.term_at(position.index) == Some(position.term)
        })
    }

    /// Whether both disks hold an entry at this index, and the two are different.
    pub fn differ(&self, one: NodeId, other: NodeId, index: Index) -> bool {
        let term = |id| self.disks.get(&id).and_then(|disk| disk.term_at(index));
        term(one).is_some_and(|one| term(other).is_some_and(|other| one != other))
    }

    /// A check of the simulator: the `configuration` that node `id` uses must equal the entry that its log has at `index` (§6).
    /// This finds a node that goes on using a configuration after its entry was overwritten. Only an uncommitted configuration is
    /// checked. `self.entries` has every entry that any disk has stored, by index and term.
    pub fn check_configuration_in_log(
        &self,
        id: NodeId,
        raft: &Raft,
        (index, configuration): &(Index, Arc<Configuration>),
    ) -> CheckResult {
        let uncommitted = *index > raft.commit_index();
        let term = raft.term_at(*index).filter(|_| uncommitted); // `None` for a committed entry.
        let stored = term.and_then(|term| self.entries.get(&(*index, term)));
        match stored.map(|(_, entry)| &entry.payload) {
            // Nothing to compare: the entry is committed or on no disk yet, or it is the first entry, which only implies a
            // configuration.
            None | Some(Payload::Founding { .. }) => Ok(()),
            Some(Payload::Configuration(in_log)) if in_log == configuration => Ok(()),
            Some(other) => {
                let error = format!("{id} goes by {configuration:?}, and at {index} is {other:?}");
                fail("configuration", error)
            }
        }
    }

    /// The index of the last committed entry.
    pub fn len(&self) -> Index {
        let count = self.committed.len() as Index;
        match &self.jump {
            Some(jump) => jump.to.index + (count - jump.from),
            None => count,
        }
    }

    /// The indexes of all committed entries, preceded by 0, the empty state; also the index at which a
    /// recovered cluster begins.
    pub fn indexes(&self) -> impl Iterator<Item = Index> {
        let first = self.jump.as_ref().map_or(self.len(), |jump| jump.from);
        let second = self.jump.as_ref().map(|jump| jump.to.index..=self.len());
        (0..=first).chain(second.into_iter().flatten())
    }

    /// The committed entry at this index.
    pub fn entry(&self, index: Index) -> Option<&Entry> {
        let count = match &self.jump {
            Some(jump) if index > jump.to.index => index - jump.to.index + jump.from,
            Some(jump) if index > jump.from => return None,
            _ => index,
        };
        let at = usize::try_from(count.checked_sub(1)?).ok()?;
        self.committed.get(at).map(|committed| &committed.entry)
    }

    /// After a majority of the nodes was lost, a disaster recovery begins the new `cluster` with the log of the surviving node
    /// `source`. `self` is the simulator's record of the old cluster. Returns the record for the new cluster, in which everything
    /// on the disk of `source` counts as committed.
    pub fn succeeded_by(&self, cluster: ClusterId, source: NodeId) -> Ledger {
        let disk = self.disks.get(&source).cloned().unwrap_or_default();
        // The entries that the snapshot of `source` covers (up to `base`) were committed in the old cluster, too.
        let in_snapshot = usize::try_from(disk.base.index).unwrap_or(usize::MAX);
        let mut committed: Vec<Committed> =
            self.committed.iter().take(in_snapshot).cloned().collect();
        // For the later entries, the record of a disk has only their terms. `self.entries` has their content, by index and term.
        let after_snapshot = (disk.base.index + 1..).zip(&disk.terms);
        let entries = after_snapshot.filter_map(|(index, term)| self.entries.get(&(index, *term)));
        committed.extend(entries.map(|(_, entry)| Committed {
            entry: entry.clone(),
            seen_in: disk.hard_state.current_term, // The term in which the entry counts as committed.
        }));
        let mut next = Ledger {
            disks: self.disks.clone(),
            boots: self.boots.clone(),
            entries: self.entries.clone(),
            committed,
            new_cluster: Some(cluster),
            ..Ledger::default()
        };
        // Keep the results of applied entries only as far as both clusters have the same committed entries.
        let last_common = self.kept_by(&next);
        let applied = self
            .applied
            .iter()
            .filter(|(index, _)| **index <= last_common);
        next.applied = applied
            .map(|(index, applied)| (*index, applied.clone()))
            .collect();
        next
    }

    /// The last index up to which `next` holds the same committed entries.
    pub fn kept_by(&self, next: &Ledger) -> Index {
        let both = self.committed_entries().zip(next.committed_entries());
        both.take_while(|(ours, theirs)| ours == theirs).count() as Index
    }

    /// Returns a committed entry that a recovery from `source` would lose, although the logs of the other
    /// survivors show that it is committed (rule: best log for a recovery).
    pub fn lost_by(&self, source: NodeId, others: &[NodeId]) -> Option<Position> {
        let shows = |committed: &Committed| {
            let has = |node: &&NodeId| self.holds(**node, committed.entry.position());
            let mut logs = others
                .iter()
                .filter(has)
                .filter_map(|node| self.disks.get(node));
            logs.any(|log| log.last().term >= committed.seen_in)
        };
        let mut lost = self
            .committed
            .iter()
            .filter(|it| !self.holds(source, it.entry.position()));
        lost.find(|it| shows(it)).map(|it| it.entry.position())
    }

    /// A disaster recovery has created a new cluster. The simulator calls this when the first of its nodes starts; `recovered` is
    /// what that node read from its disk. The new cluster does not continue the indexes of the old log, but jumps ahead, so that
    /// no index is used for two different entries (rule: no number given twice). Records the jump and the first configuration.
    /// Checks that the jump leads above every index that any disk has stored.
    fn record_jump(&mut self, recovered: &Recovered) -> CheckResult {
        let Some((_, configuration)) = recovered.configurations.first().cloned() else {
            return Ok(());
        };
        // From the last entry that was taken over from the old log, to the snapshot with which the new log begins.
        let (from, to) = (self.len(), recovered.base);
        let highest_stored = self
            .entries
            .last_key_value()
            .map_or(0, |((index, _), _)| *index);
        self.jump = Some(IndexJump {
            from,
            to,
            configuration,
        });
        let error = format_args!(
            "a cluster begins at {to:?}, and entry {highest_stored} was given before (rule: no number given twice)"
        );
        ensure(to.index > highest_stored, "recovery", error)
    }

    /// All committed entries, in order.
    pub fn committed_entries(&self) -> impl DoubleEndedIterator<Item = &Entry> {
        self.committed.iter().map(|committed| &committed.entry)
    }

    /// The entries that were committed in terms before this one.
    pub fn committed_before(&self, term: Term) -> impl Iterator<Item = (Index, &Entry)> {
        let earlier = move |committed: &&Committed| committed.seen_in < term;
        let committed = self.committed.iter().filter(earlier);
        committed.map(|committed| (committed.entry.index, &committed.entry))
    }

    /// Applies a completed write to the checkers' record of the disk of node `id`. Checks that the stored term
    /// never falls, that a vote is not changed within a term (§5.2), and that the log has no gap. Also checks log
    /// matching (§5.3): `self.entries` has every entry that any disk ever stored, with the term of the entry
    /// before it, and an entry of the same index and term must be equal in both.
    pub fn stored(&mut self, id: NodeId, write: Write) -> CheckResult {
        let disk = self.disks.entry(id).or_default();
        if let Some(hard_state) = write.hard_state {
            let before = &disk.hard_state;
            let error = format_args!("{id} stored {before:?}, and stores {hard_state:?}");
            let keeps = !kept::is_forgotten(before, &hard_state);
            ensure(keeps, "durable-promises", error)?;
            disk.hard_state = hard_state;
        }
        // Installing a snapshot drops the whole log.
        if let Some(snapshot) = write.install {
            disk.reset(snapshot.position);
        }
        if let Some(from) = write.truncate_from {
            disk.truncate(from);
        }
        for entry in write.entries {
            let before = disk.last();
            let error = format_args!("{id} stores {entry:?} behind {before:?}");
            ensure(entry.index == before.index + 1, "log-matching", error)?;
            disk.terms.push(entry.term);
            let key = (entry.index, entry.term);
            if let Some((known_previous_term, known)) = self.entries.get(&key) {
                let is_equal = *known_previous_term == before.term && *known == entry;
                let error = format_args!(
                    "{id} stores {entry:?} behind {before:?}; elsewhere {known:?} stands behind term {known_previous_term}"
                );
                ensure(is_equal, "log-matching", error)?;
            } else {
                self.entries.insert(key, (before.term, entry));
            }
        }
        Ok(())
    }

    /// Adds an entry to the simulator's record of the committed log: node `id`, which is in `term`, knows it to be committed.
    /// Checks that no other entry was committed at the same index (§5.4.3), that no index is left out, and that the time stamps
    /// of the entries never go back. If the entry is a configuration that no node has committed before, returns it with its
    /// index, so that the caller can check the change.
    pub fn commit(
        &mut self,
        id: NodeId,
        term: Term,
        entry: Entry,
    ) -> CheckResult<Option<(Index, Arc<Configuration>)>> {
        if let Some(known) = self.entry(entry.index) {
            let error = format_args!("{id} has {entry:?} committed, and {known:?} was");
            ensure(*known == entry, "state-machine-safety", error)?;
            return Ok(None);
        }
        let last = self.len();
        let error = format_args!("{id} commits {} behind {last}", entry.index);
        ensure(entry.index == last + 1, "state-machine-safety", error)?;
        let log_time = self.committed.last().map(|last| last.entry.log_time_ms);
        let error = format_args!("log time goes back from {log_time:?} ms at {entry:?}");
        ensure(Some(entry.log_time_ms) >= log_time, "monotone", error)?;
        let configuration = match &entry.payload {
            Payload::Configuration(configuration) => Some((entry.index, configuration.clone())),
            _ => None,
        };
        let seen_in = term; // Leaders of later terms must have this entry.
        self.committed.push(Committed { entry, seen_in });
        Ok(configuration)
    }

    /// The configuration that is in effect at `index` of the committed log, with the index of its own entry. The first entry of a
    /// log (`Founding`) implies a configuration with only the founder.
    ///
    /// A disaster recovery creates a new cluster, whose indexes jump ahead to `jump.to`, and which begins with
    /// `jump.configuration`. For an `index` at or after that jump, the configurations of the old cluster do not count.
    pub fn configuration_at(&self, index: Index) -> Option<(Index, Arc<Configuration>)> {
        let jump = self.jump.as_ref().filter(|jump| jump.to.index <= index);
        let cluster_start = jump.map_or(0, |jump| jump.to.index);
        let entries = self.committed_entries().rev();
        let latest = entries
            .skip_while(|entry| entry.index > index)
            .take_while(|entry| entry.index > cluster_start)
            .find_map(|entry| match &entry.payload {
                Payload::Configuration(configuration) => Some((entry.index, configuration.clone())),
                Payload::Founding { founder, alone, .. } => {
                    let founding = Configuration::founding(*founder, *alone);
                    Some((entry.index, Arc::new(founding)))
                }
                _ => None,
            });
        latest.or_else(|| jump.map(|jump| (jump.to.index, jump.configuration.clone())))
    }

    /// Checks the description `meta` of a snapshot that node `id` has taken or received (§7): its last entry must
    /// be the one that was committed at that index, and its configuration the one that was in force there.
    pub fn check_snapshot(&self, id: NodeId, meta: &SnapshotMeta) -> CheckResult {
        let index = meta.position.index;
        // A cluster that a recovery has made begins with a snapshot at a position that has no entry.
        let cluster_start = self.jump.as_ref().map(|jump| jump.to);
        let cluster_start = cluster_start.filter(|start| start.index == index);
        let position = self.entry(index).map(Entry::position).or(cluster_start);
        let configuration = self.configuration_at(index);
        let claimed = (meta.configuration_index, meta.configuration.clone());
        let is_right = position == Some(meta.position) && configuration.as_ref() == Some(&claimed);
        let error = format_args!(
            "{id} has a snapshot that says {meta:?}, and committed were {position:?} and {configuration:?}"
        );
        ensure(is_right, "state-machine-safety", error)
    }

    /// Records that the state machine of node `id` has applied the entry at `position`. `command` is what it ran;
    /// `None` for an entry that is not run, such as a retry. Checks that the entry is committed and on that
    /// node's own disk, and that all nodes run the same command with the same outcome.
    pub fn applied(
        &mut self,
        id: NodeId,
        position: Position,
        command: Option<Bytes>,
        outcome: Outcome,
    ) -> CheckResult {
        let index = position.index;
        let committed = self.entry(index).map(Entry::position);
        let is_committed = committed == Some(position);
        let error = format_args!("{id} applies {position:?}, and {committed:?} is committed");
        ensure(is_committed, "applied-is-committed", error)?;
        let error = format_args!("{id} applies {position:?}, which is not in its own log");
        ensure(self.holds(id, position), "applied-is-committed", error)?;
        // After a reconnect, a state machine may get an entry again whose outcome it no longer knows. There is nothing to
        // compare.
        if outcome.kind == OutcomeKind::AlreadyApplied {
            return Ok(());
        }
        let applied = Applied { command, outcome };
        // The first node that applies an entry sets what all others must match.
        let known = self.applied.entry(index).or_insert_with(|| applied.clone());
        let error = format_args!("{id} applies {index} as {applied:?}, and elsewhere as {known:?}");
        ensure(*known == applied, "same-outcome", error)
    }
}
