//! Connections to the `raft` of other nodes. In a secure cluster both sides show their certificates ([`wire::tls`]).

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use raft_core::NodeId;
use tokio_util::either::Either;
use tonic::Status;
use tonic::transport::Channel;
use wire::causes::root_cause;
use wire::raft::ErrorKind;
use wire::status::detail_of;
use wire::tls::{Credential, is_plain_text};

use crate::limits::{CONNECT_DEADLINE, STREAM_DEADLINE, TLS_DEADLINE};
use crate::net;
use crate::shared::DaemonState;

/// How long it may take to open a connection.
#[derive(Clone, Copy)]
struct Deadlines {
    /// Until the other machine has accepted the TCP connection.
    tcp: Duration,
    /// From then on, until the handshakes are done.
    handshakes: Duration,
}

impl Deadlines {
    fn each(tcp: Duration) -> Deadlines {
        let handshakes = tcp.max(TLS_DEADLINE);
        Deadlines { tcp, handshakes }
    }
}

impl DaemonState {
    /// Opens a connection to the first of `addresses` that answers. In a secure cluster, `node` must answer there; `None`: any
    /// node of the cluster. While an open cluster becomes a secure one, a member may also answer in plain text.
    ///
    /// The TCP connection has `deadline`. The handshakes have as long again, and at least [`TLS_DEADLINE`].
    pub async fn connect(
        &self,
        node: Option<NodeId>,
        addresses: &[SocketAddr],
        deadline: Duration,
    ) -> Result<Channel, String> {
        self.connect_within(node, addresses, Deadlines::each(deadline))
            .await
    }

    /// Like [`DaemonState::connect`], for a stream to `peer`. It soon gives up a machine that is gone, but waits for a busy daemon.
    pub async fn connect_for_stream(&self, peer: NodeId) -> Result<Channel, String> {
        let (tcp, handshakes) = (CONNECT_DEADLINE, STREAM_DEADLINE);
        let addresses = self.addresses.all_of(peer);
        self.connect_within(Some(peer), &addresses, Deadlines { tcp, handshakes })
            .await
    }

    async fn connect_within(
        &self,
        node: Option<NodeId>,
        addresses: &[SocketAddr],
        deadlines: Deadlines,
    ) -> Result<Channel, String> {
        let credential = self.identity().map(|identity| &identity.credential);
        // A node that has lost its log does not know the members.
        let needs_tls = node.is_some_and(|node| self.is_outside(node) || self.speaks_tls(node));
        let may_be_plain = !needs_tls && *self.hears_plain_text.borrow();
        let opening = self.open(credential, may_be_plain, node, addresses, deadlines);
        opening.await
    }

    /// Like [`DaemonState::connect`], and shows this credential. `None`: speaks plain text.
    pub async fn connect_as(
        &self,
        credential: Option<&Credential>,
        node: Option<NodeId>,
        addresses: &[SocketAddr],
        deadline: Duration,
    ) -> Result<Channel, String> {
        self.open(
            credential,
            false,
            node,
            addresses,
            Deadlines::each(deadline),
        )
        .await
    }

    /// Opens an HTTP/2 connection to the first of `addresses` that answers in time. With a `credential` it uses TLS, and the
    /// other side must prove that it is `node` (`None`: any node of the cluster). If the other side turns out to speak only plain text,
    /// and `may_be_plain` allows it, this dials again without TLS. The error is a sentence for people.
    async fn open(
        &self,
        credential: Option<&Credential>,
        may_be_plain: bool,
        node: Option<NodeId>,
        addresses: &[SocketAddr],
        Deadlines { tcp, handshakes }: Deadlines,
    ) -> Result<Channel, String> {
        if addresses.is_empty() {
            return Err("no address is known".to_owned());
        }
        let location = net::listed(addresses);
        let dial = || async {
            let stream = net::dial_any(addresses, self.config.bind_ip, tcp).await;
            stream.map_err(|error| format!("{location}: {error}"))
        };
        let stream = dial().await?;
        let connected = async {
            let stream = match credential {
                None => Either::Left(stream),
                Some(credential) => match credential.connect(node.map(|node| node.0), stream).await
                {
                    Err(error) if may_be_plain && is_plain_text(&error) => {
                        // The failed TLS handshake has used up the first connection.
                        Either::Left(dial().await?)
                    }
                    secured => {
                        // Raises or clears the alarm about a peer whose certificate is not accepted.
                        self.note_certificate(node, &location, secured.as_ref().err());
                        Either::Right(secured.map_err(|error| format!("{location}: {error}"))?)
                    }
                },
            };
            let channel = net::channel(stream).await;
            channel.map_err(|error| format!("{location}: {}", root_cause(&error)))
        };
        // In a box, because the state of TLS is large, and would enlarge the future of every call that may open a connection.
        tokio::time::timeout(handshakes, Box::pin(connected))
            .await
            .map_err(|_| format!("{location}: no answer in {} ms", handshakes.as_millis()))?
    }

    /// Raises an alarm while a member shows no certificate of this cluster. Gossip can invent other nodes, so they count only
    /// for a node that waits to be taken in.
    fn note_certificate(&self, node: Option<NodeId>, location: &str, error: Option<&io::Error>) {
        let is_new = self.log_cluster().is_none();
        if is_new || node.is_some_and(|node| self.core.borrow().latest.contains(node)) {
            let may_be_plain = *self.hears_plain_text.borrow();
            let refused = error.filter(|error| {
                let is_refusal = error.kind() == io::ErrorKind::PermissionDenied;
                is_refusal && !(may_be_plain && is_plain_text(error))
            });
            let name = node.map_or("a node".to_owned(), |node| self.name_of(node));
            let sentence = refused.map(|why| format!("{name} at {location}: {why}"));
            let who = node.map_or(location.to_owned(), |node| node.to_string());
            self.brief_alarm(format!("certificate {who}"), sentence);
        }
    }

    /// Raises an alarm while a secure node at these places refuses this one, which has no certificate. Otherwise a node without
    /// the authority's file would wait for ever, and not say why.
    pub fn note_denial(&self, addresses: &[SocketAddr], error: Option<&Status>) {
        if self.identity().is_none() {
            let is_denial = |status: &&Status| {
                detail_of(status).is_some_and(|detail| detail.kind() == ErrorKind::Denied)
            };
            let location = net::listed(addresses);
            let denial = error.filter(is_denial);
            let sentence = denial.map(|status| format!("{location} says: {}", status.message()));
            self.brief_alarm(format!("denied at {location}"), sentence);
        }
    }
}
