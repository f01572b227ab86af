//! Questions to a peer on a new connection, because the old one may be the problem. Each runs in a task of its own, and
//! the answer is an input of the driver.

use std::sync::Arc;

use raft_core::{Boot, Input, NodeId, Term};
use tokio::time::timeout;
use wire::raft::ProbeRequest;

use crate::limits::{DISCOVER_DEADLINE, PROBE_DEADLINE, SECURE_PROBE_DEADLINE};
use crate::net;
use crate::node::links::{connect, exchange_receipts};
use crate::say;
use crate::shared::DaemonState;

/// Asks `peer` whether it still leads in `term`, and has not restarted (`boot` counts its starts). A task waits for the answer, and
/// gives it to the core (rule: lost leader). No answer in time counts as no.
pub fn probe(shared: Arc<DaemonState>, peer: NodeId, boot: Boot, term: Term) {
    tokio::spawn(async move {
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

/// Asks a peer which term and last entry it has on its disk now, because the core suspects that the disk was put back to an older state
/// (rule: rolled-back disk). A task waits for the answer, and gives it to the core with the `number` of this challenge. If there is no
/// answer, the core asks again later.
pub fn challenge(shared: Arc<DaemonState>, peer: NodeId, number: u64) {
    tokio::spawn(async move {
        let (addresses, no_word) = (shared.addresses.all_of(peer), 0);
        let asked = exchange_receipts(&shared, peer, &addresses, no_word, DISCOVER_DEADLINE);
        match timeout(DISCOVER_DEADLINE, asked).await {
            Ok(Ok(reply)) if reply.node_id == wire::id_bytes(peer.0) => {
                shared.keep_receipts(peer, reply.receipts.as_ref());
                let hello = Input::Hello {
                    peer,
                    boot: reply.boot,
                    term: reply.term,
                    durable_index: reply.durable_index,
                    challenged: Some(number),
                };
                shared.send_to_core(hello).await;
            }
            Ok(Err(reason)) => say!(debug, "CONNERROR", "challenge to {peer}: {reason}"),
            _ => say!(debug, "CONNERROR", "challenge to {peer}: no answer"),
        }
    });
}
