//! What has happened in the cluster lately, as sentences for the page for browsers. It is in memory only; the daemon's log has more.

use std::collections::BTreeSet;

use wire::raft::ClusterEvent;

/// A journal keeps so many of the newest events.
const MAX_EVENTS: usize = 50;

/// The time and the sentence of each event. One that is added again stays one.
#[derive(Default)]
pub struct Journal(BTreeSet<(u64, String)>);

impl Journal {
    pub fn add(&mut self, event: ClusterEvent) {
        self.0.insert((event.unix_ms, event.sentence));
        if self.0.len() > MAX_EVENTS {
            self.0.pop_first();
        }
    }

    /// The oldest first.
    pub fn events(&self) -> impl Iterator<Item = ClusterEvent> {
        let events = self.0.iter().cloned();
        events.map(|(unix_ms, sentence)| ClusterEvent { unix_ms, sentence })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_events_are_kept_in_order_and_each_once() {
        let mut journal = Journal::default();
        for unix_ms in (0..100).rev().chain(0..100) {
            let sentence = "node-2 has started.".to_owned();
            journal.add(ClusterEvent { unix_ms, sentence });
        }
        assert!(journal.events().map(|event| event.unix_ms).eq(50..100));
    }
}
