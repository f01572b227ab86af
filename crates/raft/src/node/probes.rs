//! Questions to a peer on a new connection, because the old one may be the problem. Each runs in a task of its own, and
//! the answer is an input of the driver.

use std::sync::Arc;

use raft_core::{Boot, Input, NodeId, Term};
use tokio::time::timeout;
use wire::raft::ProbeRequest;

use crate::limits::{PROBE_DEADLINE, ROUND_TRIP_DEADLINE, SECURE_PROBE_DEADLINE};
use crate::net;
use crate::node::links::{connect, exchange_receipts};
use crate::say;
use crate::shared::DaemonState;

/// A follower calls this when it suspects that its leader, `peer`, is gone. A background task asks `peer` whether it still leads in
/// `term` and has not restarted (`boot` is its restart counter), and gives the answer to the Raft core. An error or a timeout counts
/// as no. So an election can begin without waiting for the election timeout (rule: lost leader).
pub fn probe(shared: Arc<DaemonState>, peer: NodeId, boot: Boot, term: Term) {
    wire::task::spawn(async move {
        // With a certificate (`identity`), the TLS handshake needs more time.
        let deadline = match shared.identity() {
            None => PROBE_DEADLINE,
            Some(_) => SECURE_PROBE_DEADLINE,
        };
        let asked = async {
            let mut client = connect(&shared, peer, deadline).await?;
            let request = ProbeRequest {
                cluster_id: shared.cluster_bytes(),
                node_id: wire::id_bytes(peer.0),
                term,
            };
            net::reply(client.probe(request).await)
        };
        let leads = match timeout(deadline, asked).await {
            Ok(Ok(reply)) => {
                let is_same_process = reply.node_id == wire::id_bytes(peer.0) && reply.boot == boot;
                is_same_process && reply.leads && reply.term == term
            }
            Ok(Err(reason)) => {
                say!(debug, "CONNERROR", "probe of {peer}: {reason}");
                false
            }
            Err(_) => false,
        };
        let answer = Input::Probed {
            peer,
            boot,
            term,
            leads,
        };
        shared.send_to_core(answer).await;
    });
}

/// Asks a peer for the term and the last index on its disk. The Raft core wants this when it suspects that the peer has lost
/// acknowledged data, for example through a restored backup (rule: rolled-back disk). A background task gives the answer to the core,
/// with `number`, by which the core matches it to its question. Without an answer, the core asks again later.
pub fn challenge(shared: Arc<DaemonState>, peer: NodeId, number: u64) {
    wire::task::spawn(async move {
        // The same RPC can also verify an authentication token ("word"). 0: there is none to verify.
        let (addresses, no_word) = (shared.addresses.all_of(peer), 0);
        // Calls `Discover`. Receipts are a node's signed statements about its disk, which peers keep as proof.
        match exchange_receipts(&shared, peer, &addresses, no_word, ROUND_TRIP_DEADLINE).await {
            // Another node may have taken over the address, so check who has answered.
            Ok(reply) if reply.node_id == wire::id_bytes(peer.0) => {
                shared.keep_receipts(peer, reply.receipts.as_ref());
                // The core takes reports about a peer's disk in the form of a Hello.
                let hello = Input::Hello {
                    peer,
                    boot: reply.boot,
                    term: reply.term,
                    durable_index: reply.durable_index,
                    challenged: Some(number),
                };
                shared.send_to_core(hello).await;
            }
            Ok(_) => say!(
                debug,
                "CONNERROR",
                "challenge to {peer}: another node has answered"
            ),
            Err(reason) => say!(debug, "CONNERROR", "challenge to {peer}: {reason}"),
        }
    });
}
