//! The first call asks all endpoints at the same time which cluster they belong to.
//!
//! The node that answers first may belong to the wrong cluster (rule: numbers of one cluster). So a client with
//! several endpoints compares them, and stops when they belong to two clusters. The client waits only a short time
//! for a silent endpoint, and asks it last from then on. Among those that answer, the ones that know a leader come first.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};
use tonic::transport::Channel;
use wire::raft::{StatusReply, StatusRequest};

use crate::basics::{hex, until};
use crate::client::Client;
use crate::connection::{Connector, connect, service, timed_out};
use crate::endpoints::{Resolved, resolve};
use crate::error::ClientError;
use crate::failure::{CallFailure, answer_or_failure};

/// How long to wait for the other endpoints after the first answer. Only an endpoint that is silent costs this time;
/// one that refuses the connection has answered.
const GRACE: Duration = Duration::from_millis(250);

/// The largest number of addresses to ask.
const ASKED_MAX: usize = 64;

/// How long one node may take to answer with its status, after it is connected.
pub(crate) const STATUS_DEADLINE: Duration = Duration::from_secs(1);

/// Asks one node for its status; also returns the connection.
pub(crate) async fn ask_for_status(
    connector: Connector,
    address: SocketAddr,
    deadline: Instant,
) -> Result<(Channel, StatusReply), CallFailure> {
    let left = until(deadline);
    let connecting = connect(
        &connector.credentials,
        address,
        left.min(connector.deadline),
    );
    // With TLS, `connect` may take longer than its deadline.
    let channel = timeout(left, connecting)
        .await
        .map_err(|_| timed_out(left))??;
    let mut raft = service(channel.clone());
    let time_limit = until(deadline).min(STATUS_DEADLINE);
    let reply = answer_or_failure(timeout(time_limit, raft.status(StatusRequest {})).await)?;
    Ok((channel, reply.into_inner()))
}

/// The cluster that this node serves; empty when it serves none. A node that takes no part in its cluster does not
/// count: a recovery may have replaced that cluster.
pub(crate) fn cluster_of(status: &StatusReply) -> Bytes {
    match status.takes_no_part {
        true => Bytes::new(),
        false => status.cluster_id.clone(),
    }
}

impl Client {
    /// Before the first request of a client: asks all endpoints for their status, checks that they belong to one cluster, and
    /// remembers the cluster id. The clones of a client share the result. With a single address there is nothing to compare, so
    /// it is asked only if `needs_cluster_id`: the request names a log index, which is only valid in one cluster.
    ///
    /// Returns the addresses of the endpoints. `None`: nothing was looked up, because the check was done before, or the deadline has
    /// passed.
    ///
    /// # Errors
    /// [`ClientError::OtherCluster`] when the endpoints belong to several clusters.
    pub(crate) async fn first_contact(
        &mut self,
        deadline: Instant,
        needs_cluster_id: bool,
    ) -> Result<Option<Resolved>, ClientError> {
        // There are two reasons to ask: the endpoints were never compared, or the id is needed and still unknown.
        let needs_cluster_id = needs_cluster_id && self.cluster_id().is_empty();
        let shared = self.shared.clone();
        let is_done = || shared.endpoints_checked.get().is_some() && !needs_cluster_id;
        if is_done() {
            return Ok(None);
        }
        // Only one clone checks at a time. If the deadline passes while we wait for the lock, the caller reports the timeout.
        let guard = timeout_at(deadline, shared.endpoint_check_lock.lock()).await;
        if guard.is_err() || is_done() {
            return Ok(None);
        }
        let left = until(deadline);
        let resolved = resolve(&self.options.endpoints, left).await;
        if resolved.addresses.len() < 2 && !needs_cluster_id {
            // With no address at all, a later lookup may find several, so the check stays open.
            if !resolved.addresses.is_empty() {
                shared.endpoints_checked.get_or_init(|| ());
            }
            return Ok(Some(resolved));
        }
        // Nodes may be far away, so the first answer may take half of the time. The rest is for the request itself, which reports why
        // if nobody answers.
        let wait_until = Instant::now() + left / 2;
        let addresses = &resolved.addresses;
        let statuses = self.quick_statuses(addresses, wait_until, deadline).await;
        self.avoid_doubtful(addresses, &statuses);
        // If the id is needed and no node serves, that of the cluster which they no longer serve is taken.
        let cluster_ids = Self::cluster_ids_in(statuses, needs_cluster_id);
        // Fails if the ids differ. The check is then not marked as done, so the next request repeats it.
        self.pin_all(&cluster_ids)?;
        // If nobody has answered, nothing was compared.
        if !cluster_ids.is_empty() {
            shared.endpoints_checked.get_or_init(|| ());
        }
        Ok(Some(resolved))
    }

    /// Makes this client and its clones ask last those `addresses` that would let a request wait: first the nodes that know no leader
    /// while others do, because they may be cut off, and then those that have not answered.
    fn avoid_doubtful(
        &self,
        addresses: &[SocketAddr],
        statuses: &BTreeMap<SocketAddr, StatusReply>,
    ) {
        if statuses.values().any(|it| it.leader.is_some()) {
            let is_leaderless =
                |it: &&SocketAddr| statuses.get(it).is_some_and(|it| it.leader.is_none());
            addresses
                .iter()
                .filter(is_leaderless)
                .for_each(|it| self.avoid(*it));
        }
        if !statuses.is_empty() {
            let silent = addresses.iter().filter(|it| !statuses.contains_key(it));
            silent.for_each(|it| self.avoid(*it));
        }
    }

    /// The cluster id that each address reports in its status. `needs_cluster_id`: the request names a log index.
    fn cluster_ids_in(
        statuses: BTreeMap<SocketAddr, StatusReply>,
        needs_cluster_id: bool,
    ) -> BTreeMap<SocketAddr, Bytes> {
        // `cluster_of` is empty for a node that does not serve its cluster. If that holds for all nodes, they may be waiting for
        // a disaster recovery. The log index then refers to the old cluster's log, so the old cluster id is used.
        let is_recovery = needs_cluster_id && statuses.values().all(|it| cluster_of(it).is_empty());
        let with_id = |(address, status): (SocketAddr, StatusReply)| match is_recovery {
            true => (address, status.cluster_id),
            false => (address, cluster_of(&status)),
        };
        statuses.into_iter().map(with_id).collect()
    }

    /// Asks these addresses for their status in parallel, and keeps the connections for later requests. Waits for the first
    /// answer until `wait_until`, and then only for the short time [`GRACE`], so that a dead node does not delay the client.
    /// Addresses without an answer by then are left out. `deadline` limits each single call.
    async fn quick_statuses(
        &mut self,
        addresses: &[SocketAddr],
        mut wait_until: Instant,
        deadline: Instant,
    ) -> BTreeMap<SocketAddr, StatusReply> {
        let mut asking = JoinSet::new();
        for address in addresses.iter().copied().take(ASKED_MAX) {
            let status = ask_for_status(self.shared.connections.connector(), address, deadline);
            asking.spawn(async move { (address, status.await) });
        }
        let mut statuses = BTreeMap::new();
        while let Ok(Some(answer)) = timeout_at(wait_until, asking.join_next()).await {
            if let Ok((address, Ok((channel, status)))) = answer {
                if statuses.is_empty() {
                    wait_until = Instant::now() + GRACE;
                }
                self.shared.connections.put(address, channel);
                statuses.insert(address, status);
            }
        }
        statuses
    }

    /// `answers` has the cluster id that each address has reported. If all ids are the same, the client remembers (*pins*) that
    /// id, and from then on refuses answers of other clusters. An empty id comes from a node that serves no cluster, and is
    /// ignored.
    ///
    /// # Errors
    /// [`ClientError::OtherCluster`] when there are several clusters, or another one than before; the error lists the
    /// addresses of each.
    pub(crate) fn pin_all(
        &mut self,
        answers: &BTreeMap<SocketAddr, Bytes>,
    ) -> Result<(), ClientError> {
        let mut clusters: BTreeMap<&Bytes, BTreeSet<SocketAddr>> = BTreeMap::new();
        for (address, cluster) in answers.iter().filter(|(_, cluster)| !cluster.is_empty()) {
            clusters.entry(cluster).or_default().insert(*address);
        }
        let pinned = self.cluster_id();
        let Some(first) = clusters.keys().next().copied() else {
            return Ok(());
        };
        let is_one = clusters.len() == 1;
        if is_one && (pinned.is_empty() || *first == pinned) {
            // If it is pinned already, this is the same one.
            let _ = self.shared.cluster_id.set(first.clone());
            return Ok(());
        }
        let described = clusters.iter().map(|(cluster, addresses)| {
            let addresses: Vec<String> = addresses.iter().map(SocketAddr::to_string).collect();
            format!("cluster {} at {}", hex(cluster), addresses.join(", "))
        });
        let mut found = described.collect::<Vec<_>>().join("; ");
        // The nodes agree with each other, but not with the id that was pinned earlier.
        if is_one {
            found.push_str(&format!("; cluster {} was meant", hex(&pinned)));
        }
        Err(ClientError::OtherCluster(found))
    }
}
