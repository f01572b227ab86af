//! What the introducers of a new node say of their cluster.
//!
//! A node without a certificate believes whoever reaches it. A new one that nobody has allowed to be open may still join a cluster
//! that is open. So both daemons of the node ask this before they write anything, and before they listen.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use tokio::net::TcpSocket;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Endpoint;

use crate::connect::{Opening, connect};
use crate::names::look_up;
use crate::raft::peer_client::PeerClient;
use crate::raft::{DiscoverRequest, ErrorKind};
use crate::status::detail_of;
use crate::{has_address, hex};

/// A new node asks for so long. Introducers that are started together with it have founded their cluster by then.
const PATIENCE: Duration = Duration::from_secs(30);

/// An introducer must answer within this time, and its name must resolve.
const ANSWER_DEADLINE: Duration = Duration::from_secs(2);

/// The pause before all are asked again.
const PAUSE: Duration = Duration::from_millis(500);

/// How many addresses are asked at the same time.
const MAX_ASKED: usize = 64;

/// What one introducer says.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Answer {
    /// It speaks plain text with everybody. Empty: it belongs to no cluster yet.
    Open(Bytes),
    /// It wants a certificate, because the cluster is secure or becomes so.
    Secure,
}

/// Called by a new node without a certificate before it joins. Polls its introducers (seed nodes from its configuration) until one
/// says that it belongs to an *open* cluster, which is one without TLS. `own_address` is the address at which this node's Raft daemon
/// will listen. The introducers are called at that same port, not at the ports in `introducers`.
///
/// # Errors
/// The cluster uses TLS or is switching to it, or the introducers belong to different clusters. The error is the caller's text
/// `refusal` if this node is the only introducer, or if none belongs to a cluster within half a minute.
pub async fn find_open_cluster(
    introducers: &[(String, u16)],
    own_address: SocketAddr,
    refusal: String,
) -> Result<(), String> {
    let deadline = Instant::now() + PATIENCE;
    let names: Vec<&str> = introducers.iter().map(|(host, _)| host.as_str()).collect();
    let names = names.join(", ");
    for round in 0.. {
        // Resolves the host names anew in each round. `None`: there is no introducer but this node.
        let Some(addresses) = addresses_of(introducers, own_address).await else {
            return Err(refusal);
        };
        if round == 0 {
            tracing::info!(
                "this node is new and has no certificate: it asks {names} whether their cluster is open"
            );
        }
        if let Some(cluster) = open_cluster_in(&ask(addresses, own_address.ip()).await)? {
            tracing::warn!(
                "this new node joins the open cluster {cluster}: whoever reaches the node may do everything"
            );
            return Ok(());
        }
        if Instant::now() + PAUSE >= deadline {
            break;
        }
        sleep(PAUSE).await;
    }
    Err(refusal)
}

/// Where the introducers are, without this node. `None`: there is no other.
async fn addresses_of(introducers: &[(String, u16)], own: SocketAddr) -> Option<Vec<SocketAddr>> {
    let is_own = |ip: IpAddr| ip == own.ip() || (own.ip().is_unspecified() && has_address(ip));
    let (mut addresses, mut are_known) = (Vec::new(), true);
    for (host, _) in introducers {
        match look_up(host, own.port(), ANSWER_DEADLINE).await {
            Ok(found) => addresses.extend(found.into_iter().filter(|it| !is_own(it.ip()))),
            Err(_) => are_known = false,
        }
    }
    addresses.truncate(MAX_ASKED);
    (!are_known || !addresses.is_empty()).then_some(addresses)
}

/// Asks all of them at the same time. Those without a valid answer are left out.
///
/// This is no `async fn`: the compiler would build HTTP/2 once more in each crate that calls it.
fn ask(
    addresses: Vec<SocketAddr>,
    from: IpAddr,
) -> BoxFuture<'static, BTreeMap<SocketAddr, Answer>> {
    let ask = move |address| async move { Some((address, ask_one(address, from).await?)) };
    Box::pin(async move {
        join_all(addresses.into_iter().map(ask))
            .await
            .into_iter()
            .flatten()
            .collect()
    })
}

async fn ask_one(address: SocketAddr, from: IpAddr) -> Option<Answer> {
    // Like all connections of the node, this one comes from `BindIp`, if that is a single address.
    let has_source = !from.is_unspecified() && from.is_ipv4() == address.is_ipv4();
    let endpoint = Endpoint::from_shared(format!("http://{address}")).ok()?;
    let open = move || -> Opening {
        Box::pin(async move {
            let socket = if address.is_ipv4() {
                TcpSocket::new_v4()?
            } else {
                TcpSocket::new_v6()?
            };
            if has_source {
                socket.bind((from, 0).into())?;
            }
            let stream = socket.connect(address).await?;
            stream.set_nodelay(true)?;
            Ok(Box::new(stream) as _)
        })
    };
    let asked = async {
        let mut peer = PeerClient::new(connect(endpoint, Box::new(open)).await.ok()?);
        match peer.discover(DiscoverRequest::default()).await {
            Ok(reply) => Some(Answer::Open(reply.into_inner().cluster_id)),
            Err(status) if detail_of(&status)?.kind() == ErrorKind::Denied => Some(Answer::Secure),
            Err(_) => None,
        }
    };
    timeout(ANSWER_DEADLINE, asked).await.ok()?
}

/// Decides by the answers of the introducers which open cluster (one without TLS) a new node may join, and returns its id in
/// hexadecimal. `None`: no introducer belongs to a cluster yet. It is an error if they belong to different clusters, or if any of them
/// wants a certificate: that counts more than all other answers, because anybody can say that a cluster is open.
fn open_cluster_in(answers: &BTreeMap<SocketAddr, Answer>) -> Result<Option<String>, String> {
    let mut clusters = BTreeMap::new();
    for (address, answer) in answers {
        match answer {
            Answer::Open(cluster) if cluster.is_empty() => {}
            Answer::Open(cluster) => _ = clusters.insert(hex(cluster), address),
            Answer::Secure => {
                return Err(format!(
                    "the node at {address} belongs to a cluster that is secure, or becomes so. To join it, this new node needs a \
                     token: set LEEKY_JOIN_TOKEN, as `raft-client secure token` prints it there. Nothing was written here"
                ));
            }
        }
    }
    if let Some((one, here)) = clusters.first_key_value()
        && let Some((other, there)) = clusters.last_key_value()
        && one != other
    {
        return Err(format!(
            "the introducers of this new node belong to different clusters: {here} to {one}, and {there} to {other}. Name nodes \
             of one cluster as Introducers. Nothing was written here"
        ));
    }
    Ok(clusters.into_keys().next())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn say(answers: &[Answer]) -> Result<Option<String>, String> {
        let addresses = (1..).map(|host| SocketAddr::from(([10, 0, 0, host], 6004)));
        open_cluster_in(&addresses.zip(answers.iter().cloned()).collect())
    }

    #[test]
    fn who_asks_for_a_certificate_counts_more_than_who_says_that_all_is_open() {
        let open = |cluster: &'static [u8]| Answer::Open(Bytes::from_static(cluster));
        assert_eq!(say(&[]), Ok(None));
        assert_eq!(say(&[open(b"")]), Ok(None), "it is new, too");
        assert_eq!(
            say(&[open(b""), open(b"\x0a"), open(b"\x0a")]),
            Ok(Some("0a".to_owned()))
        );
        let secure = say(&[open(b"\x0a"), Answer::Secure]).unwrap_err();
        assert!(secure.contains("10.0.0.2:6004") && secure.contains("LEEKY_JOIN_TOKEN"));
        let several = say(&[open(b"\x0b"), open(b"\x0a")]).unwrap_err();
        assert!(several.contains("different clusters"), "{several}");
    }
}
