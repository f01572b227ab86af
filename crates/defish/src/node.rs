//! What the store and the gateway of a node share.

use std::collections::HashMap;
use std::convert::Infallible;
use std::mem::DropGuard;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use defish_core::model::{Question, Store, Stores};
use futures_util::future::join_all;

use crate::{disk::Disk, index::IndexClient, locked, peers::Peers};

/// A store that has failed, or was slow, is asked last for so long.
const AVOIDED: Duration = Duration::from_secs(10);

/// A store is slow if it needs so long for one block.
const SLOW_READ: Duration = Duration::from_secs(1);

/// The pause before all stores are asked again whether they are there.
const WATCH_PAUSE: Duration = Duration::from_secs(1);

/// With this, a node serves clients and looks after its files.
#[derive(Clone)]
pub struct Node {
    /// The log, which knows all files and all stores.
    pub index: Arc<IndexClient>,
    /// The stores of other nodes.
    pub peers: Peers,
    /// The store of this one.
    pub disk: Arc<Disk>,
    /// A store with a lower start is known only from a restored log. If it runs, it serves the old cluster, and deletes our parts.
    pub first_start: u64,
    /// Which stores should be avoided.
    pub failures: Arc<Mutex<Failures>>,
}

/// What a node knows of stores that do not work, by their ids.
#[derive(Default)]
pub struct Failures {
    /// When each last failed a request.
    last: HashMap<u64, Instant>,
    /// When each was last slow. Only readers avoid slow stores: if uploads did, their copies would have to move later.
    slow: HashMap<u64, Instant>,
    /// How long all uploads through this node have waited for each to take more bytes.
    upload_waits: HashMap<u64, Duration>,
    /// Those that have failed the last [`Node::is_there`], so that clients and the keeper need not wait for them. The value is the
    /// incarnation number (`start`) that the store had then.
    silent: HashMap<u64, u64>,
}

/// How well a store works, as far as this node knows. Readers and uploads choose stores in this order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum StoreState {
    Working,
    /// It has failed a request lately. The cause may have been in that one request, so it is still better than a silent store.
    Failed,
    /// It did not answer when it was last asked whether it is there.
    Silent,
}

impl Node {
    pub fn state_of(&self, store: u64) -> StoreState {
        let Failures { last, silent, .. } = &*locked(&self.failures);
        if silent.contains_key(&store) {
            StoreState::Silent
        } else if last.get(&store).is_some_and(|at| at.elapsed() < AVOIDED) {
            StoreState::Failed
        } else {
            StoreState::Working
        }
    }

    /// The order in which `holders` are asked for a part: by their [`StoreState`]. Among equal ones, slow stores come last, and this
    /// node's own store comes first.
    pub fn in_reading_order(&self, holders: &[u64]) -> Vec<u64> {
        let is_recent = |at: &Instant| at.elapsed() < AVOIDED;
        let is_slow = |id: &u64| locked(&self.failures).slow.get(id).is_some_and(is_recent);
        let mut holders = holders.to_vec();
        holders.sort_by_cached_key(|id| (self.state_of(*id), is_slow(id), *id != self.disk.id));
        holders
    }

    /// Call this before a read from a store, and drop the result after it. If that is late, the store counts as slow. That also happens
    /// if the client gives up first: its next attempt then asks another store.
    pub fn time_read(&self, store: u64) -> impl Sized + Send {
        DropGuard::new(Instant::now(), move |begun| {
            if begun.elapsed() >= SLOW_READ {
                locked(&self.failures).slow.insert(store, Instant::now());
            }
        })
    }

    /// Adds to the time for which uploads have waited for a store.
    pub fn note_upload_wait(&self, store: u64, time: Duration) {
        let waits = &mut locked(&self.failures).upload_waits;
        *waits.entry(store).or_default() += time;
    }

    /// For how long uploads have waited for a store, since this process has started.
    pub fn upload_wait(&self, store: u64) -> Duration {
        let waits = &locked(&self.failures).upload_waits;
        waits.get(&store).copied().unwrap_or_default()
    }

    /// Whether a store is silent, and has not started again since it was asked.
    pub fn is_still_silent(&self, store: &Store) -> bool {
        locked(&self.failures).silent.get(&store.id) == Some(&store.start)
    }

    /// Asks a store whether it is there, and remembers the result. Another store may have its address now.
    pub async fn is_there(&self, store: &Store) -> bool {
        let is_there = store.start >= self.first_start
            && self.peers.store_at(&store.address).await.ok() == Some(store.id);
        let silent = &mut locked(&self.failures).silent;
        match is_there {
            true => silent.remove(&store.id),
            false => silent.insert(store.id, store.start),
        };
        is_there
    }

    /// Asks all stores again and again whether they are there. The keeper asks too seldom, because one of its jobs may take minutes.
    pub async fn watch_stores(&self) -> Infallible {
        loop {
            let stores = self.index.query_stale(Question::Stores(())).await;
            let Stores { stores } = stores.unwrap_or_default();
            join_all(stores.iter().map(|it| self.is_there(it))).await;
            tokio::time::sleep(WATCH_PAUSE).await;
        }
    }

    /// Remembers that a store has failed.
    pub fn note_failure(&self, store: u64) {
        locked(&self.failures).last.insert(store, Instant::now());
    }

    /// Whether the node at this address serves clients now. The question is one for part 0, which does not exist: so a node of an
    /// earlier version answers it with no.
    pub async fn serves_clients(&self, address: &str) -> bool {
        self.peers.read(address, 0, 0, 0).await.is_ok()
    }
}
