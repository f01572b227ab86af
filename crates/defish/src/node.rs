//! What the store and the gateway of a node share.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crate::index::IndexClient;
use crate::locked;
use crate::peers::{OwnStore, Peers};

/// A store that has failed is asked last for so long.
const AVOIDED: Duration = Duration::from_secs(10);

/// With this, a node serves clients and looks after its files.
#[derive(Clone)]
pub struct Node {
    /// The log, which knows all files and all stores.
    pub index: Arc<IndexClient>,
    /// The stores of other nodes.
    pub peers: Peers,
    /// The store of this one.
    pub own: OwnStore,
    /// When each store last failed.
    pub failures: Arc<Mutex<HashMap<u64, Instant>>>,
}

impl Node {
    /// Whether a store has failed lately, so that others are asked first.
    pub fn has_failed(&self, store: u64) -> bool {
        let failures = locked(&self.failures);
        failures
            .get(&store)
            .is_some_and(|at| at.elapsed() < AVOIDED)
    }

    /// Remembers that a store has failed.
    pub fn note_failure(&self, store: u64) {
        locked(&self.failures).insert(store, Instant::now());
    }
}
