//! The first call asks all endpoints at the same time which cluster they belong to.
//!
//! The node that answers first may belong to the wrong cluster (rule: numbers of one cluster). So a client with
//! several endpoints compares them, and stops when they belong to two clusters. The client waits only a short time
//! for a silent endpoint, and asks it last from then on.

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
use crate::connection::{CONNECT_DEADLINE, connect, service};
use crate::credentials::Credentials;
use crate::endpoints::{Resolved, resolve};
use crate::error::ClientError;
use crate::failure::{CallFailure, answer_or_failure};

/// How long the first answer may take. Without any answer nothing is compared, and the call itself reports why.
const FIRST_ANSWER: Duration = Duration::from_millis(500);

/// How long to wait for the other endpoints after the first answer. Only an endpoint that is silent costs this time;
/// one that refuses the connection has answered.
const GRACE: Duration = Duration::from_millis(250);

/// The largest number of addresses to ask.
const ASKED_MAX: usize = 64;

/// How long one node may take to answer with its status, after it is connected.
pub(crate) const STATUS_DEADLINE: Duration = Duration::from_secs(1);

/// Asks one node for its status; also returns the connection.
pub(crate) async fn ask_for_status(
    credentials: Credentials,
    address: SocketAddr,
    deadline: Instant,
) -> Result<(Channel, StatusReply), CallFailure> {
    let patience = until(deadline).min(CONNECT_DEADLINE);
    let channel = connect(&credentials, address, patience).await?;
    let mut raft = service(channel.clone());
    let patience = until(deadline).min(STATUS_DEADLINE);
    let reply = answer_or_failure(timeout(patience, raft.status(StatusRequest {})).await)?;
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
    /// remembers its id. The clones of a client do this once for all of them. A single endpoint is only asked if the request
    /// `needs_cluster_id`, because it names a log index, which is only valid in its own cluster.
    ///
    /// Returns the addresses of the endpoints, those that have answered before the silent ones. `None`: the check was done
    /// before, and nothing was looked up.
    ///
    /// # Errors
    /// [`ClientError::OtherCluster`] when the endpoints belong to several clusters.
    pub(crate) async fn first_contact(
        &mut self,
        deadline: Instant,
        needs_cluster_id: bool,
    ) -> Result<Option<Resolved>, ClientError> {
        let needs_cluster_id = needs_cluster_id && self.cluster_id().is_empty();
        let shared = self.shared.clone();
        let is_done = || shared.is_compared.get().is_some() && !needs_cluster_id;
        if is_done() {
            return Ok(None);
        }
        // If another clone asks until the time is up, the call itself reports why there was no answer.
        let comparing = timeout_at(deadline, shared.comparing.lock()).await;
        if comparing.is_err() || is_done() {
            return Ok(None);
        }
        let left = until(deadline);
        let mut resolved = resolve(&self.options.endpoints, left).await;
        if resolved.addresses.len() < 2 && !needs_cluster_id {
            if !resolved.addresses.is_empty() {
                shared.is_compared.get_or_init(|| ());
            }
            return Ok(Some(resolved));
        }
        let first_by = Instant::now() + FIRST_ANSWER.min(left / 4);
        let addresses = &resolved.addresses;
        let statuses = self.quick_statuses(addresses, first_by, deadline).await;
        // If no node takes part in its cluster, a recovery is under way. Then the index belongs to the log with which the new
        // cluster begins, so the ids of the old cluster count.
        let is_recovery = needs_cluster_id && statuses.values().all(|it| cluster_of(it).is_empty());
        let cluster_of = |(address, status): (SocketAddr, StatusReply)| match is_recovery {
            true => (address, status.cluster_id),
            false => (address, cluster_of(&status)),
        };
        let answers: BTreeMap<_, _> = statuses.into_iter().map(cluster_of).collect();
        // After an error nothing was compared, so every further call asks again, and is refused, too.
        self.pin_all(&answers)?;
        if !answers.is_empty() {
            shared.is_compared.get_or_init(|| ());
        }
        let silent = |address: &SocketAddr| !answers.contains_key(address);
        resolved.addresses.sort_by_key(silent);
        Ok(Some(resolved))
    }

    /// Asks these addresses for their status at the same time, and keeps the connections. Waits for the first answer until
    /// `wait_until`, and then [`GRACE`] for the others. Addresses without an answer by then are left out.
    async fn quick_statuses(
        &mut self,
        addresses: &[SocketAddr],
        mut wait_until: Instant,
        deadline: Instant,
    ) -> BTreeMap<SocketAddr, StatusReply> {
        let mut asking = JoinSet::new();
        for address in addresses.iter().copied().take(ASKED_MAX) {
            let status = ask_for_status(self.options.credentials.clone(), address, deadline);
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

    /// Takes the cluster id that each address has answered with. If all are the same, remembers it: from then on the client
    /// refuses other clusters. An empty id is that of a node without a cluster, and does not count.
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
        if is_one {
            found.push_str(&format!("; cluster {} was meant", hex(&pinned)));
        }
        Err(ClientError::OtherCluster(found))
    }
}
