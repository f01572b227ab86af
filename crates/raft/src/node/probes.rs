//! Questions to a peer on a new connection, because the old one may be the problem. Each runs in a task of its own, and
//! the answer is an input of the driver.

use std::sync::Arc;
use std::time::Duration;

use raft_core::{Boot, Input, NodeId, Term};
use wire::raft::{DiscoverReply, DiscoverRequest, ProbeReply, ProbeRequest};

use crate::convert;
use crate::limits::{DISCOVER_DEADLINE, PROBE_DEADLINE, SECURE_PROBE_DEADLINE};
use crate::net::status_line;
use crate::node::links::connect;
use crate::say;
use crate::shared::DaemonState;

/// Asks another node: "do you lead this term?" (rule: lost leader) A task waits for the answer, and gives it to the
/// core. No answer in time counts as no.
pub fn probe(shared: Arc<DaemonState>, peer: NodeId, boot: Boot, term: Term) {
    tokio::spawn(async move {
        let deadline = match shared.identity() {
            None => PROBE_DEADLINE,
            Some(_) => SECURE_PROBE_DEADLINE,
        };
        let asked = tokio::time::timeout(deadline, ask_probe(&shared, peer, term, deadline)).await;
        let leads = match asked {
            Ok(Ok(reply)) => {
                reply.leads
                    && reply.boot == boot
                    && reply.node_id == wire::id_bytes(peer.0)
                    && reply.term == term
            }
            Ok(Err(reason)) => {
                say!(debug, "CONNERROR", "probe of {peer}: {reason}");
                false
            }
            Err(_) => false,
        };
        shared
            .send_to_core(Input::Probed {
                peer,
                boot,
                term,
                leads,
            })
            .await;
    });
}

/// Asks what is on the peer's disk now (rule: rolled-back disk), and shows it what it has told before (rule: receipts). If
/// there is no answer, the core asks again later.
pub fn challenge(shared: Arc<DaemonState>, peer: NodeId, number: u64) {
    tokio::spawn(async move {
        let asked = tokio::time::timeout(DISCOVER_DEADLINE, ask_disk(&shared, peer)).await;
        match asked {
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

async fn ask_disk(shared: &DaemonState, peer: NodeId) -> Result<DiscoverReply, String> {
    let mut client = connect(shared, peer, DISCOVER_DEADLINE).await?;
    let request = DiscoverRequest {
        from: wire::id_bytes(shared.id.0),
        told: convert::receipts(shared.receipts.of(peer)),
        ..DiscoverRequest::default()
    };
    let reply = client
        .discover(request)
        .await
        .map_err(|status| status_line(&status))?
        .into_inner();
    shared.check_receipts(reply.told.as_ref());
    Ok(reply)
}

async fn ask_probe(
    shared: &DaemonState,
    peer: NodeId,
    term: Term,
    deadline: Duration,
) -> Result<ProbeReply, String> {
    let mut client = connect(shared, peer, deadline).await?;
    let request = ProbeRequest {
        cluster_id: shared.cluster_bytes(),
        node_id: wire::id_bytes(peer.0),
        term,
    };
    let reply = client
        .probe(request)
        .await
        .map_err(|status| status_line(&status))?;
    Ok(reply.into_inner())
}
