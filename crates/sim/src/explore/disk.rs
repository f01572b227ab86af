//! A minimal disk for the exploration. It stores values, not bytes, and can lose everything that was not
//! written yet.

use std::collections::VecDeque;

use raft_core::{Entry, HardState, Payload, Persisted, Position, Recovered, SnapshotMeta, Write};
use std::sync::Arc;

/// What is on the disk, and the writes that are not finished.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Disk {
    pub hard_state: HardState,
    /// The snapshot with which the log of every node begins.
    pub snapshot: Arc<SnapshotMeta>,
    /// The entries that follow the snapshot, without gaps.
    pub entries: Vec<Entry>,
    pub queue: VecDeque<Write>,
}

impl Disk {
    pub fn new(snapshot: Arc<SnapshotMeta>) -> Disk {
        Disk {
            hard_state: HardState {
                current_term: snapshot.position.term,
                ..HardState::default()
            },
            snapshot,
            entries: Vec::new(),
            queue: VecDeque::new(),
        }
    }

    pub fn last(&self) -> Position {
        let base = self.snapshot.position;
        self.entries.last().map_or(base, Entry::position)
    }

    /// Completes the oldest writes that wait in the queue of this model of a disk, at most `writes` of them.
    /// Returns the report for the Raft core: the numbers by which it knows the last of these writes, and where
    /// the log on the disk ends now. `None` if no write waits.
    pub fn persist(&mut self, writes: usize) -> Option<Persisted> {
        let mut done = None;
        let count = writes.min(self.queue.len());
        for write in self.queue.drain(..count).collect::<Vec<_>>() {
            done = Some((write.sequence, write.generation));
            self.apply(write);
        }
        done.map(|(sequence, generation)| Persisted {
            sequence,
            generation,
            last: self.last(),
        })
    }

    fn apply(&mut self, write: Write) {
        if let Some(hard_state) = write.hard_state {
            self.hard_state = hard_state;
        }
        if let Some(from) = write.truncate_from {
            self.entries.retain(|entry| entry.index < from);
        }
        self.entries.extend(write.entries);
    }

    /// Into how many parts the waiting writes can be divided. A crash may happen between any two parts.
    pub fn parts(&self) -> usize {
        let parts = |write: &Write| {
            usize::from(write.hard_state.is_some())
                + usize::from(write.truncate_from.is_some())
                + write.entries.len()
        };
        self.queue.iter().map(parts).sum()
    }

    /// Lets the node crash in the middle of the writes that wait for this model of a disk. Each write consists of
    /// parts, in this order: term and vote, a truncation, and each entry. The first `parts_left` parts of all writes
    /// have reached the disk; the others are lost.
    pub fn crash(&mut self, mut parts_left: usize) {
        // Whether the next part reaches the disk. A part that this write does not have (`exists` is false) uses up none of
        // `parts_left`.
        let mut reached = |exists: bool| {
            let reached = exists && parts_left > 0;
            parts_left -= usize::from(reached);
            reached
        };
        for mut write in std::mem::take(&mut self.queue) {
            if !reached(write.hard_state.is_some()) {
                write.hard_state = None;
            }
            if !reached(write.truncate_from.is_some()) {
                write.truncate_from = None;
            }
            write.entries.retain(|_| reached(true));
            self.apply(write);
        }
    }

    /// What a Raft core reads from this model of a disk when it starts: term and vote, the snapshot, and the
    /// entries after it. From the entries it also needs the first index of each term, the latest time stamp, and
    /// all configurations with their indexes.
    pub fn recover(&self) -> Recovered {
        let snapshot = &self.snapshot;
        let mut recovered = Recovered {
            hard_state: self.hard_state.clone(),
            cluster_id: Some(snapshot.cluster_id),
            base: snapshot.position,
            snapshot: Some(snapshot.clone()),
            last_log_time_ms: snapshot.log_time_ms,
            last: self.last(),
            configurations: vec![(snapshot.configuration_index, snapshot.configuration.clone())],
            tail: self.entries.clone(),
            ..Recovered::default()
        };
        let mut term = 0;
        for entry in &self.entries {
            if entry.term > term {
                term = entry.term;
                recovered.terms.push((entry.index, term));
            }
            recovered.last_log_time_ms = recovered.last_log_time_ms.max(entry.log_time_ms);
            if let Payload::Configuration(next) = &entry.payload {
                recovered.configurations.push((entry.index, next.clone()));
            }
        }
        recovered
    }
}
