//! How the other tasks of the daemon reach the [driver](crate::driver): they send it requests, and read what it publishes.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use member_core::{ClusterId, Counters, NodeId, View};
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;

/// The other tasks' end of the channels to the driver.
#[derive(Debug, Clone)]
pub(crate) struct DriverHandle {
    pub(crate) requests: mpsc::Sender<Request>,
    pub(crate) published: watch::Receiver<Published>,
    /// The zero of the times in the published view.
    pub(crate) origin: Instant,
    /// The daemon ends when this is cancelled.
    pub(crate) shutdown: CancellationToken,
}

impl DriverHandle {
    /// Sends a request to the driver, and waits for its answer. `None`: the driver has ended.
    pub(crate) async fn ask<T>(
        &self,
        request: impl FnOnce(oneshot::Sender<T>) -> Request,
    ) -> Option<T> {
        let (sender, receiver) = oneshot::channel();
        self.requests.send(request(sender)).await.ok()?;
        receiver.await.ok()
    }
}

/// Requests of the other tasks to the driver.
pub(crate) enum Request {
    /// Returns the present view and the counters.
    Inspect(oneshot::Sender<(Published, Counters)>),
    Announce {
        raft_port: u16,
        cluster_id: Option<ClusterId>,
        all_seal: bool,
        expelled: BTreeSet<NodeId>,
        done: oneshot::Sender<()>,
    },
    /// Returns how many members acknowledged it.
    Leave(oneshot::Sender<usize>),
}

/// The state that the daemon shows to others.
#[derive(Debug, Clone)]
pub(crate) struct Published {
    pub(crate) view: Arc<View>,
    pub(crate) first_introducer: bool,
    /// When no member has answered for a while: the nodes that this member asks to let it in.
    pub(crate) waits_for: String,
    /// What separates this node from others: a setting, or a missing route.
    pub(crate) trouble: String,
    /// Strangers learn nothing of a secure cluster.
    pub(crate) is_secure: bool,
    /// Addresses and clusters of members of other clusters; the newest last.
    pub(crate) strangers: Vec<(SocketAddr, ClusterId)>,
    /// Increases with every change.
    pub(crate) version: u64,
}
