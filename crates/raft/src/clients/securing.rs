//! How an open cluster becomes a secure one while it runs (rule: secure while it runs).
//!
//! | step | who takes it |
//! |---|---|
//! | The key of a new authority lies in the data directory of one node | a person, with `raft-client secure init` |
//! | The agreement names the authority | that node asks the leader |
//! | A node gets its certificate, and speaks TLS to all that can | each node, by itself |
//! | The agreement names the nodes that speak TLS | the leader |
//! | Plain text ends for good | a person, with `raft-client secure close` |
//!
//! Until the last step, everything works in plain text as before. So no step interrupts anything, and each can wait for as long as
//! it must.

use std::collections::BTreeSet;

use raft_core::{NodeId, PeerView};
use tokio::time::{Instant, sleep, timeout};
use wire::raft::{self as pb, DiscoverRequest, ErrorKind};
use wire::tls::newcomers::{fingerprint_of, hash};

use crate::convert;
use crate::limits::{AGREE_RETRY, HELLO_DEADLINE};
use crate::locked;
use crate::net;
use crate::node::agreement;
use crate::node::links::connect;
use crate::shared::inbox::Inspection;
use crate::shared::{CallError, DaemonState, invalid};

/// Carries out a request that a person or a node has made. This node leads.
pub async fn answer(
    shared: &DaemonState,
    request: pb::SecureRequest,
    deadline: Instant,
) -> Result<pb::SecureReply, CallError> {
    match request.authority_key.is_empty() {
        true => close(shared, request.without_absent, deadline).await?,
        false => begin(shared, request, deadline).await?,
    }
    Ok(pb::SecureReply {})
}

/// In the place of the authority's public key, its holder confirms this. Everybody knows that public key. If the holder confirmed the
/// key itself, a stranger could ask for a certificate for it, in the name of the holder.
pub fn holder_proof(authority_key: &[u8]) -> Vec<u8> {
    hash(authority_key)
}

/// Whether plain text has ended for good.
pub fn is_closed(shared: &DaemonState) -> bool {
    shared.settled_agreement().is_some_and(|it| it.closed)
}

/// On the leader: begins to switch a running plain-text ("open") cluster to TLS. Writes into the agreement (cluster-wide settings,
/// replicated through the Raft log) the public key of the certificate authority, and which node (`holder`) has its private key. Each
/// node then asks for a certificate. Does nothing if the switch has already begun.
async fn begin(
    shared: &DaemonState,
    request: pb::SecureRequest,
    deadline: Instant,
) -> Result<(), CallError> {
    let key = request.authority_key;
    let authority = fingerprint_of(&key).map_err(invalid)?;
    let holder = convert::node_id("key_holder", &request.key_holder).map_err(invalid)?;
    // `authority_key` is set during the switch, and `closed` means that the cluster uses TLS for good.
    let is_open =
        |agreement: &pb::Agreement| !agreement.closed && agreement.authority_key.is_empty();
    // `identity` is this node's certificate.
    if shared.identity().is_some() || !is_open(&shared.agreement.borrow()) {
        return Ok(()); // Begun already, by another request or by an earlier attempt of this one.
    }
    // Call the holder back: it must be a member, and confirm the hash of the key (`holder_proof`). Otherwise any caller could install
    // its own authority for good.
    check_member(shared, holder, &holder_proof(&key)).await?;
    // The ordinary `agreement::change` refuses to work without TLS. Check `is_open` again: another request may have been faster.
    agreement::change_also_if_open(shared, deadline, |agreement| {
        if is_open(agreement) {
            agreement.authority = authority.clone();
            agreement.authority_key = key.clone();
            agreement.key_holder = request.key_holder.clone();
        }
        Ok(())
    })
    .await
}

/// On the leader: the last step of switching a cluster to TLS. Forbids plain text for good, by a change of the agreement (cluster-wide
/// settings, replicated through the Raft log). Refused while a running member does not speak TLS yet. Stopped members without TLS also
/// prevent it, unless the operator passes `without_absent`.
async fn close(
    shared: &DaemonState,
    without_absent: bool,
    deadline: Instant,
) -> Result<(), CallError> {
    // `authority_key` is set only during the switch. So here the switch has not begun, or it has ended.
    if shared.agreement.borrow().authority_key.is_empty() {
        // Not begun: this node has no certificate.
        if shared.identity().is_none() {
            let sentence = "this cluster is open: nothing was changed. If you have just said `raft-client secure init`, wait until \
                            `raft-client status` says that the cluster becomes secure. If not, see raft-client secure init --help";
            return Err((ErrorKind::Unsupported, sentence.to_owned()));
        }
        // Ended and committed. If the end is not committed yet, go on, and wait for the commit below.
        if is_closed(shared) {
            return Ok(());
        }
    }
    let running_without_tls = running_without_tls(shared, deadline).await?;
    let without_tls = shared.members_without_tls();
    let refuse = |why: String| {
        let sentence = format!("{why}. Nothing was changed");
        Err((ErrorKind::Unsupported, sentence))
    };
    if !running_without_tls.is_empty() {
        return refuse(format!(
            "these nodes run, and would be cut off, because they do not speak TLS yet: {}. `raft-client status` says what they \
             wait for. If their programs are older, start the present ones",
            shared.names_of(&running_without_tls)
        ));
    }
    if !without_tls.is_empty() && !without_absent {
        return refuse(format!(
            "these nodes are away, and have no certificate yet: {}. Start them first. Take out those that are gone for good, with \
             raft-client leave. Or say --without-absent, and copy secure/authority.pem from another node to each of them before it \
             starts again",
            shared.names_of(&without_tls)
        ));
    }
    // Clearing the fields that describe the switch is what ends it.
    agreement::change(shared, deadline, |agreement| {
        agreement.authority_key.clear();
        agreement.ready.clear();
        agreement.key_holder.clear();
        Ok(())
    })
    .await
}

/// On the leader: finds out which members without TLS run. Waits until each has answered again, or is away. An earlier contact proves
/// nothing: the node may just have stopped, and a new leader counts its election as a contact with all.
async fn running_without_tls(
    shared: &DaemonState,
    deadline: Instant,
) -> Result<BTreeSet<NodeId>, CallError> {
    let mut began = None;
    loop {
        let inspection = shared.inspect_core().await;
        // Nodes may join, or get their certificates, while this waits.
        let mut unknown = shared.members_without_tls();
        let mut running = BTreeSet::from_iter(unknown.take(&shared.id));
        if let Some(inspection) = inspection {
            let began = *began.get_or_insert(inspection.now);
            let answers = |peer: &PeerView| peer.answered && peer.last_contact > began;
            let runs = |node: &&NodeId| inspection.peers.get(node).is_some_and(answers);
            running.extend(unknown.iter().filter(runs));
            unknown = &(&unknown - &running) - &absent_nodes(shared, &inspection);
        }
        if unknown.is_empty() {
            return Ok(running);
        }
        if !shared.leads() {
            return Err((ErrorKind::NotLeader, "this node does not lead".to_owned()));
        }
        if Instant::now() + AGREE_RETRY >= deadline {
            let sentence = format!(
                "the leader does not know yet whether these nodes run: {}. Try again in a few seconds. Nothing was changed",
                shared.names_of(&unknown)
            );
            return Err((ErrorKind::Unsupported, sentence));
        }
        sleep(AGREE_RETRY).await;
    }
}

/// The nodes that have not answered this leader for two election timeouts. All others may run.
pub fn absent_nodes(shared: &DaemonState, inspection: &Inspection) -> BTreeSet<NodeId> {
    let patience = shared.config.elect_timeout_max * 2;
    let is_silent = |peer: &PeerView| inspection.now.since(peer.last_contact) >= patience;
    let absent = inspection.peers.iter().filter(|(_, peer)| is_silent(peer));
    absent.map(|(node, _)| *node).collect()
}

/// While a cluster switches to TLS: checks the claim of an unauthenticated caller that `public_key` belongs to the member `node`.
/// Calls that member back at its known address, and asks whether the hash of the key is that of its own key. So a caller cannot pose
/// as a member.
pub async fn check_member(
    shared: &DaemonState,
    node: NodeId,
    public_key: &[u8],
) -> Result<(), CallError> {
    let asked = async {
        if !shared.core().latest.contains(node) {
            return Err("it is no member of the cluster".to_owned());
        }
        // This node needs no call to itself: `key_hash` is the hash of the key that it has claimed last.
        if node == shared.id && *locked(&shared.key_hash) == hash(public_key) {
            return Ok(());
        }
        let mut client = connect(shared, node, HELLO_DEADLINE).await?;
        let request = DiscoverRequest {
            from: wire::id_bytes(shared.id.0),
            key_hash: hash(public_key).into(),
            ..DiscoverRequest::default()
        };
        let reply = net::reply(client.discover(request).await)?;
        match reply.is_my_key && reply.node_id == wire::id_bytes(node.0) {
            true => Ok(()),
            false => Err("it has not asked for this".to_owned()),
        }
    };
    let answer = timeout(HELLO_DEADLINE, asked).await;
    let answer = answer.unwrap_or_else(|_| Err("it does not answer in time".to_owned()));
    answer.map_err(|reason: String| {
        let name = shared.name_of(node);
        let sentence =
            format!("{name} ({node}) does not confirm that this key is its own: {reason}");
        (ErrorKind::Denied, sentence)
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use raft_core::{Configuration, RoleName};

    use super::*;
    use crate::shared::tests::new_node;

    #[tokio::test]
    async fn a_leader_whose_core_does_not_answer_takes_nobody_for_absent() {
        let shared = new_node();
        let members = Configuration {
            voters: [NodeId(1), NodeId(2)].into(),
            ..Configuration::default()
        };
        shared.core.send_modify(|core| {
            (core.role, core.latest) = (RoleName::Leader, members.into());
        });
        let agreement = pb::Agreement {
            authority_key: "key".into(),
            ready: vec![wire::id_bytes(1)],
            ..pb::Agreement::default()
        };
        shared.agreement.send_replace(agreement.into());
        for without_absent in [false, true] {
            let closed = close(&shared, without_absent, Instant::now()).await;
            let (_, sentence) = closed.unwrap_err();
            assert!(sentence.contains("does not know yet"), "{sentence}");
        }
    }
}
