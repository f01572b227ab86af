//! Counts what happened in a run, so that one can see that the rare cases occur.

use std::collections::BTreeMap;

use raft_core::Event;

use crate::world::Micros;

/// What happened in one run, or in many.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Coverage {
    /// How many faults of each kind were made.
    pub faults: BTreeMap<&'static str, u64>,
    /// How often each kind of event happened.
    pub events: BTreeMap<&'static str, u64>,
    /// Requests of clients.
    pub operations: u64,
    /// Those that were answered.
    pub answered: u64,
    /// Simulated time.
    pub simulated: Micros,
    /// Nodes.
    pub nodes: u64,
    /// A hash of everything that happened, in order. The same seed must give the same hash.
    pub hash: u64,
    /// Steps.
    pub steps: u64,
}

impl Coverage {
    /// Counts a fault.
    pub fn fault(&mut self, kind: &'static str) {
        *self.faults.entry(kind).or_default() += 1;
    }

    /// Counts an event.
    pub fn event(&mut self, kind: &'static str) {
        *self.events.entry(kind).or_default() += 1;
    }

    /// Counts an event that a Raft core reports, under its name in the statistics of the run. Pre-votes, and
    /// kinds of events that are not listed, are not counted. A "hinted" election is one that begins early because
    /// the leader is known to be lost.
    pub fn core(&mut self, event: &Event) {
        match event {
            Event::Election {
                pre_vote: false,
                hinted,
                ..
            } => {
                self.event("election");
                if *hinted {
                    self.event("hinted election");
                }
            }
            Event::BecameLeader { .. } => self.event("leader elected"),
            Event::ElectionLost { .. } => self.event("election lost"),
            Event::EntryConflict { .. } => self.event("entry conflict"),
            Event::SnapshotOffered { .. } => self.event("snapshot offered"),
            Event::LeaderLost { .. } => self.event("leader lost"),
            Event::ConfigurationAppended { joint, .. } => {
                self.event("configuration change");
                if *joint {
                    self.event("joint configuration");
                }
            }
            Event::DiskHealth { sick: true } => self.event("sick disk"),
            Event::SteppedDown { .. } => self.event("step-down"),
            Event::Transfer { .. } => self.event("transfer"),
            // The core has received something that it takes to be impossible.
            Event::Nonsense { .. } => self.event("nonsense"),
            _ => {}
        }
    }

    /// The number of all faults.
    pub fn fault_count(&self) -> u64 {
        self.faults.values().sum()
    }
}
