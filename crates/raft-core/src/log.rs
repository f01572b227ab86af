//! The log in memory: where it begins, the term of every entry, and the newest entries themselves.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use crate::configuration::Configurations;
use crate::durable::{Recovered, SnapshotMeta};
use crate::entry::{Command, Entry, Payload};
use crate::facts::Facts;
use crate::ids::{Index, Position, Term};
use crate::terms::Terms;

/// The log in memory.
///
/// Invariants: indices are contiguous after the base up to the last one; terms never fall (§5.3);
/// `entries` are the newest ones, contiguous up to the last; an entry leaves memory only once it is
/// durable; what is at or before the base is committed, and covered by `snapshot` (§7).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Log {
    terms: Terms,
    /// The newest snapshot that this node's disk holds complete.
    snapshot: Option<Arc<SnapshotMeta>>,
    entries: VecDeque<Entry>,
    bytes: usize,
    /// If the beginning of the log was cut off, the entry at the base counts as one of a client, because nobody can
    /// look any more (rule: when a cluster may dissolve).
    pub(crate) facts: Facts,
    /// Index of a valid Dissolve entry: one with no client's entry before it. Nothing is accepted after it
    /// (rules: giving way; when a cluster may dissolve).
    pub(crate) dissolved_at: Option<Index>,
    pub(crate) last_log_time_ms: u64,
}

impl Log {
    /// Builds the in-memory log from what the disk held when the node started. `base` is the last compacted entry, `tail` has
    /// the newest entries, which are cached, and `facts` is a summary of all entries.
    pub(crate) fn new(recovered: &Recovered) -> Log {
        // The first entry with client data. If the log was compacted, assume that the compacted part had such an entry.
        let client_entry = match recovered.base.index {
            0 => recovered.client_entry,
            base => Some(base),
        };
        // A Dissolve entry ends the cluster so that its nodes can join another one. It is valid only if no client data come
        // before it, because those would be lost.
        let is_valid = |dissolve: &Index| may_end_at(client_entry, *dissolve);
        Log {
            terms: Terms {
                base: recovered.base,
                // The first index and the term of each run of entries with the same term.
                runs: recovered.terms.clone(),
                last: recovered.last.index,
            },
            snapshot: recovered.snapshot.clone(),
            bytes: recovered.tail.iter().map(Entry::cost_bytes).sum(),
            entries: recovered.tail.iter().cloned().collect(),
            facts: Facts {
                cluster_id: recovered.cluster_id,
                configurations: Configurations {
                    by_index: recovered.configurations.iter().cloned().collect(),
                },
                format: recovered.format,
                client_entry,
                // Entries that an operator has told the nodes not to run.
                skips: recovered.skips.iter().copied().collect(),
            },
            dissolved_at: recovered.dissolved_at.filter(is_valid),
            last_log_time_ms: recovered.last_log_time_ms,
        }
    }

    pub(crate) fn last(&self) -> Position {
        self.terms.end()
    }

    /// The entry just before the first one in the log.
    pub(crate) fn base(&self) -> Position {
        self.terms.base
    }

    /// The newest complete snapshot.
    pub(crate) fn snapshot(&self) -> Option<&Arc<SnapshotMeta>> {
        self.snapshot.as_ref()
    }

    /// Whether a Dissolve at this index would be valid: no client's entry comes before it (rule: when a
    /// cluster may dissolve).
    pub(crate) fn may_end_at(&self, index: Index) -> bool {
        may_end_at(self.facts.client_entry, index)
    }

    /// Whether every Dissolve among these entries is valid: no client's entry comes before it, neither in this
    /// log up to `previous` nor among `entries` (rule: when a cluster may dissolve).
    pub(crate) fn may_hold(&self, previous: Index, entries: &[Entry]) -> bool {
        let mut client_entry = self.facts.client_entry.filter(|at| *at <= previous);
        entries.iter().all(|entry| {
            if entry.payload.is_content() {
                client_entry.get_or_insert(entry.index);
            }
            entry.payload != Payload::Dissolve || may_end_at(client_entry, entry.index)
        })
    }

    /// Term of the entry at `index`, from the base to the last one.
    pub(crate) fn term_at(&self, index: Index) -> Option<Term> {
        self.terms.term_at(index)
    }

    /// The entry at `index`, from the base to the last one.
    pub(crate) fn position_at(&self, index: Index) -> Option<Position> {
        let term = self.term_at(index)?;
        Some(Position { index, term })
    }

    /// Whether an entry with this index and term is here.
    pub(crate) fn matches(&self, position: Position) -> bool {
        self.term_at(position.index) == Some(position.term)
    }

    /// See [`Terms::last_possible_match`]. If that entry was removed, because a snapshot covers it: [`Position::ZERO`].
    pub(crate) fn last_possible_match(&self, limit: Position) -> Position {
        let found = self.terms.last_possible_match(limit);
        found.unwrap_or(Position::ZERO)
    }

    /// Appends an entry, and notes what it changes at once: the configuration, the cluster, and orders to
    /// skip entries.
    pub(crate) fn append(&mut self, entry: Entry) {
        let last = self.last();
        assert_eq!(entry.index, last.index + 1, "the log has no gaps");
        assert!(entry.term >= last.term, "terms never fall along the log");
        self.terms.append(entry.position());
        self.last_log_time_ms = self.last_log_time_ms.max(entry.log_time_ms);
        self.bytes += entry.cost_bytes();
        self.facts.note(&entry);
        if entry.payload == Payload::Dissolve && self.may_end_at(entry.index) {
            self.dissolved_at = Some(entry.index);
        }
        self.entries.push_back(entry);
    }

    /// Drops all entries from `index` on.
    pub(crate) fn truncate_from(&mut self, index: Index) {
        assert!(
            index > self.base().index,
            "what a snapshot covers is never truncated"
        );
        while let Some(entry) = self.entries.pop_back_if(|entry| entry.index >= index) {
            self.bytes -= entry.cost_bytes();
        }
        self.terms.truncate_from(index);
        self.facts.truncate_from(index);
        self.dissolved_at = self.dissolved_at.filter(|at| *at < index);
    }

    /// A complete snapshot is on the disk, and its last entry is in this log.
    pub(crate) fn set_snapshot(&mut self, snapshot: Arc<SnapshotMeta>) {
        self.snapshot = Some(snapshot);
    }

    /// Drops the entries up to `index`, which a snapshot covers (§7).
    pub(crate) fn compact(&mut self, index: Index) {
        self.terms.compact(index);
        while let Some(entry) = self.entries.pop_front_if(|entry| entry.index <= index) {
            self.bytes -= entry.cost_bytes();
        }
        let facts = &mut self.facts;
        facts.configurations.forget_before(index);
        facts.skips.retain(|_, skipped| *skipped > index);
        facts.client_entry = Some(facts.client_entry.map_or(index, |at| at.min(index)));
    }

    /// Replaces the whole log by a snapshot from the leader (§7; rule: installed snapshot). All entries are dropped, and the
    /// summary of the log (`facts`) is rebuilt from the snapshot.
    pub(crate) fn install(&mut self, snapshot: Arc<SnapshotMeta>) {
        let configuration = (snapshot.configuration_index, snapshot.configuration.clone());
        let old_facts = std::mem::take(&mut self.facts);
        self.facts = Facts {
            cluster_id: Some(snapshot.cluster_id),
            // The format that a release must understand to open this log. The files may still hold old entries, so it is not
            // lowered.
            format: old_facts.format.max(snapshot.configuration.format()),
            configurations: match test_injects_bug!(ConfigurationSurvivesInstall) {
                true => old_facts.configurations,
                false => Configurations {
                    by_index: BTreeMap::from([configuration]),
                },
            },
            // The snapshot may contain client data, so assume that it does. A cluster with client data is never dissolved.
            client_entry: Some(snapshot.position.index),
            skips: BTreeMap::new(),
        };
        self.terms = Terms::after(snapshot.position);
        self.entries.clear();
        self.bytes = 0;
        self.dissolved_at = None;
        // The timestamps of entries must never go back.
        self.last_log_time_ms = self.last_log_time_ms.max(snapshot.log_time_ms);
        self.snapshot = Some(snapshot);
    }

    /// The entries from `from` to `to`, or fewer if they exceed the limits, but at least one. None if `from` is
    /// no longer in memory.
    pub(crate) fn slice(
        &self,
        from: Index,
        to: Index,
        max_bytes: usize,
        max_entries: usize,
    ) -> Option<Vec<Entry>> {
        let first_in_memory = self.last().index + 1 - self.entries.len() as Index;
        let offset = usize::try_from(from.checked_sub(first_in_memory)?).ok()?;
        let mut bytes = 0;
        let mut slice = Vec::new();
        for entry in self.entries.range(offset.min(self.entries.len())..) {
            bytes += entry.cost_bytes();
            let full = bytes > max_bytes || slice.len() >= max_entries;
            if entry.index > to || (full && !slice.is_empty()) {
                break;
            }
            slice.push(entry.clone());
        }
        Some(slice)
    }

    /// Removes durable entries from memory until at most `budget` bytes are left.
    pub(crate) fn evict(&mut self, budget: usize, durable_index: Index) {
        let is_durable = |entry: &mut Entry| entry.index <= durable_index;
        while self.bytes > budget
            && let Some(entry) = self.entries.pop_front_if(is_durable)
        {
            self.bytes -= entry.cost_bytes();
        }
    }

    /// The place of the same command with the same session and sequence, at `from` or later, if it is in memory.
    pub(crate) fn find(&self, command: &Command, from: Index) -> Option<Position> {
        let name = (command.session, command.sequence);
        let is_same = |entry: &&Entry| match &entry.payload {
            Payload::Command(other) => {
                (other.session, other.sequence) == name
                    && (other.bytes == command.bytes || test_injects_bug!(NumberAloneDecides))
            }
            _ => false,
        };
        self.newest_down_to(from).find(is_same).map(Entry::position)
    }

    /// The cost of the entries from `from` on, as far as they are in memory.
    pub(crate) fn cost_from(&self, from: Index) -> usize {
        self.newest_down_to(from).map(Entry::cost_bytes).sum()
    }

    /// The entries in memory from the last one back to the index `from`.
    fn newest_down_to(&self, from: Index) -> impl Iterator<Item = &Entry> {
        let newest_first = self.entries.iter().rev();
        newest_first.take_while(move |entry| entry.index >= from)
    }
}

fn may_end_at(client_entry: Option<Index>, index: Index) -> bool {
    client_entry.is_none_or(|at| at > index) || test_injects_bug!(DissolveBehindContentObeyed)
}
