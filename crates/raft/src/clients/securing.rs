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
use std::sync::Arc;

use anyhow::Context as _;
use futures_util::future::join_all;
use raft_core::{NodeId, PeerView};
use tokio::time::{Instant, sleep, timeout};
use wire::listen::LAST_CALLS;
use wire::raft::{self as pb, DiscoverRequest, ErrorKind, Role};
use wire::tls::newcomers::{Applicant, NODE_FILE, Secrets, fingerprint_of, hash};
use wire::tls::{AUTHORITY_FILE, Authority, NEW_AUTHORITY_FILE, Speaker};

use crate::clients::service::ClientService;
use crate::cluster::certificates;
use crate::convert;
use crate::limits::{CERTIFY_DEADLINE, CERTIFY_PAUSE, CONNECT_DEADLINE, HELLO_DEADLINE};
use crate::locked;
use crate::net::{self, status_line};
use crate::node::agreement;
use crate::node::links::connect;
use crate::say;
use crate::shared::securing::{note_plain_text, without_certificate};
use crate::shared::{ClientError, DaemonState, Ending, invalid};

/// Takes the steps that are this node's, for as long as the daemon runs.
pub async fn run(shared: Arc<DaemonState>, clients: Arc<ClientService>) {
    let began = Instant::now();
    let mut changes = shared.agreement.subscribe();
    loop {
        changes.mark_unchanged();
        let taken = step(&shared, &clients, began).await;
        let sentence = taken.err().map(|reason| {
            format!("the cluster is to become secure, and this node has to wait: {reason:#}")
        });
        shared.alarm("securing", sentence);
        if let Ok(Err(_)) = timeout(CERTIFY_PAUSE, changes.changed()).await {
            return;
        }
    }
}

/// Takes this node's next step in making an open cluster secure, if there is one. It depends on whether the node has a certificate
/// (`identity`), and on the agreement (settings that all nodes share through the log). `began` is when this daemon started. The error
/// says what the node waits for.
async fn step(
    shared: &Arc<DaemonState>,
    clients: &ClientService,
    began: Instant,
) -> anyhow::Result<()> {
    let agreement = shared.agreement.borrow().clone();
    let becomes_secure = !agreement.authority_key.is_empty();
    match shared.identity() {
        None if becomes_secure => get_certificate(shared).await,
        // The others have ended plain text, so this node can no longer get a certificate.
        None if is_closed(shared) => {
            let sentence = without_certificate(&shared.config.data_dir);
            shared.end(Ending::Failed(sentence));
            Ok(())
        }
        None => begin_if_ordered(shared, clients).await,
        Some(_) if becomes_secure && shared.leads() => note_tls_nodes(shared).await,
        Some(_) if agreement.closed && *shared.hears_plain_text.borrow() => {
            end_plain_text(shared, began).await;
            Ok(())
        }
        Some(_) => Ok(()),
    }
}

/// Whether plain text has ended for good.
fn is_closed(shared: &DaemonState) -> bool {
    shared.settled_agreement().is_some_and(|it| it.closed)
}

/// If a person has put the key of an authority here, asks the leader to begin.
async fn begin_if_ordered(shared: &DaemonState, clients: &ClientService) -> anyhow::Result<()> {
    if let Some(authority) = Authority::read_new(&shared.config.data_dir)? {
        let authority_key = authority.public_key();
        *locked(&shared.key_hash) = hash(&holder_proof(&authority_key));
        let request = pb::SecureRequest {
            authority_key,
            key_holder: wire::id_bytes(shared.id.0),
            ..pb::SecureRequest::default()
        };
        let ordered = clients.secure_for(Role::Admin, request).await;
        ordered.map_err(|status| anyhow::Error::msg(status_line(&status)))?;
    }
    Ok(())
}

/// Gets this node its first certificate while an open cluster becomes secure, and switches TLS on. If a person has put the key of the
/// agreed certificate authority on this node, it signs for itself. Otherwise it asks the other nodes. Does nothing before the choice of
/// the authority is committed.
async fn get_certificate(shared: &Arc<DaemonState>) -> anyhow::Result<()> {
    let agreement = shared.settled_agreement().unwrap_or_default();
    let key = agreement.authority_key;
    if key.is_empty() {
        return Ok(());
    }
    let data = &shared.config.data_dir;
    let secrets = match Authority::read_new(data)? {
        Some(authority) if authority.public_key() == key => {
            certificates::write(data, AUTHORITY_FILE, authority.text()).await?;
            Secrets::Authority(Box::new(authority))
        }
        // Perhaps two people have ordered it at two nodes. Then that authority counts which the agreement names.
        _ => {
            let applicant = Applicant::of_member(&key)?;
            // The signer calls this node back, and asks whether this key is really its own.
            *locked(&shared.key_hash) = hash(&applicant.request.public_key);
            let asked = certificates::apply_for(shared, &applicant).await;
            let file = asked.with_context(|| {
                let holder = shared.key_holder().map(|node| shared.name_of(node));
                let holder = holder.unwrap_or_default();
                format!(
                    "it asks for a certificate. The key is on {holder}, which must run. If that node is gone for good, stop all \
                     nodes, make a new key in an empty directory (raft-client secure init --data DIR), copy \
                     DIR/secure/authority.pem to the same place in each data directory, and start them"
                )
            })?;
            certificates::write(data, NODE_FILE, file.text.clone()).await?;
            Secrets::Node(file)
        }
    };
    shared.become_secure(secrets)?;
    // The key that a person has put here is not needed any more. If it cannot be removed, it does no harm.
    let _ = std::fs::remove_file(data.join(NEW_AUTHORITY_FILE));
    say!(
        info,
        "SELF",
        "this node has a certificate, and speaks TLS to all nodes that can"
    );
    tokio::spawn(certificates::keep(shared.clone()));
    Ok(())
}

/// While an open cluster becomes secure, tries a TLS connection to each member that is not known to speak TLS yet. Those that do are
/// added to the list `ready` in the agreement (settings that all nodes share through the log). This node leads.
async fn note_tls_nodes(shared: &DaemonState) -> anyhow::Result<()> {
    let Some(identity) = shared.identity() else {
        return Ok(());
    };
    let asked = shared
        .members_without_tls()
        .into_iter()
        .map(|node| async move {
            let (credential, addresses) =
                (Some(&identity.credential), shared.addresses.all_of(node));
            let speaks_tls = node == shared.id || {
                let opened =
                    shared.connect_as(credential, Some(node), &addresses, CONNECT_DEADLINE);
                opened.await.is_ok()
            };
            speaks_tls.then(|| wire::id_bytes(node.0))
        });
    let ready: Vec<_> = join_all(asked).await.into_iter().flatten().collect();
    if ready.is_empty() {
        return Ok(());
    }
    let deadline = Instant::now() + CERTIFY_DEADLINE;
    let noted = agreement::change(shared, deadline, |agreement| {
        if !agreement.authority_key.is_empty() {
            agreement.ready.extend(ready.iter().cloned());
            agreement.ready.sort();
            agreement.ready.dedup();
        }
        Ok(())
    });
    noted.await.map_err(|(_, why)| anyhow::Error::msg(why))
}

/// The agreement says that plain text has ended. Calls that have begun may still end. This node has run since `began`: if it was
/// away when that was agreed, there are no such calls.
async fn end_plain_text(shared: &DaemonState, began: Instant) {
    sleep(LAST_CALLS.min(began.elapsed())).await;
    if is_closed(shared) {
        shared.hears_plain_text.send_replace(false);
        note_plain_text(&shared.config.data_dir, false);
        let is_stranger = |speaker: &Speaker| *speaker == Speaker::Stranger;
        shared.ports.rpc.turn_out(is_stranger);
        say!(
            info,
            "SELF",
            "the cluster is secure: from now on nobody is heard who speaks plain text"
        );
    }
}

/// Carries out a request that a person or a node has made. This node leads.
pub async fn answer(
    shared: &DaemonState,
    request: pb::SecureRequest,
    deadline: Instant,
) -> Result<pb::SecureReply, ClientError> {
    match request.authority_key.is_empty() {
        true => close(shared, request.without_absent, deadline).await?,
        false => begin(shared, request, deadline).await?,
    }
    Ok(pb::SecureReply {})
}

/// In the place of the authority's public key, its holder confirms this. Everybody knows that public key. If the holder confirmed the
/// key itself, a stranger could ask for a certificate for it, in the name of the holder.
fn holder_proof(authority_key: &[u8]) -> Vec<u8> {
    hash(authority_key)
}

/// Begins to make an open cluster secure: writes into the agreement (settings that all nodes share through the log) which certificate
/// authority counts, and which node holds its key. Each node then asks for its certificate. Does nothing if this has begun already.
async fn begin(
    shared: &DaemonState,
    request: pb::SecureRequest,
    deadline: Instant,
) -> Result<(), ClientError> {
    let key = request.authority_key;
    let authority = fingerprint_of(&key).map_err(invalid)?;
    let holder = convert::node_id("key_holder", &request.key_holder).map_err(invalid)?;
    let is_open =
        |agreement: &pb::Agreement| !agreement.closed && agreement.authority_key.is_empty();
    if shared.identity().is_some() || !is_open(&shared.agreement.borrow()) {
        return Ok(()); // Somebody was faster, or the answer was lost.
    }
    // The holder must be a member, and confirm the key. Otherwise a stranger could name a key of his own, and nobody could take
    // that back.
    check_member(shared, holder, &holder_proof(&key)).await?;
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

/// The last step in making a cluster secure: ends plain text for good, by a change of the agreement (settings that all nodes share
/// through the log). It is refused while a running member does not speak TLS yet. Members without TLS that are switched off prevent it,
/// too, unless the person says `without_absent`.
async fn close(
    shared: &DaemonState,
    without_absent: bool,
    deadline: Instant,
) -> Result<(), ClientError> {
    // The authority's key is named only while the cluster becomes secure. Without it, the cluster is open, or secure already.
    if shared.agreement.borrow().authority_key.is_empty() {
        if shared.identity().is_none() {
            let sentence = "this cluster is open: nothing was changed. If you have just said `raft-client secure init`, wait until \
                            `raft-client status` says that the cluster becomes secure. If not, see raft-client secure init --help";
            return Err((ErrorKind::Unsupported, sentence.to_owned()));
        }
        if is_closed(shared) {
            return Ok(());
        }
    }
    let without_tls = shared.members_without_tls();
    let running = &without_tls & &running_nodes(shared).await;
    let refuse = |why: String| {
        let sentence = format!("{why}. Nothing was changed");
        Err((ErrorKind::Unsupported, sentence))
    };
    if !running.is_empty() {
        return refuse(format!(
            "these nodes run, and would be cut off, because they do not speak TLS yet: {}. `raft-client status` says what they \
             wait for. If their programs are older, start the present ones",
            shared.names_of(&running)
        ));
    }
    if !without_tls.is_empty() && !without_absent {
        return refuse(format!(
            "these nodes are away, and have no certificate yet: {}. Start them first. Or say --without-absent, and copy \
             secure/authority.pem from another node to each of them before it starts again",
            shared.names_of(&without_tls)
        ));
    }
    agreement::change(shared, deadline, |agreement| {
        agreement.authority_key.clear();
        agreement.ready.clear();
        agreement.key_holder.clear();
        Ok(())
    })
    .await
}

/// The nodes that run, as far as this leader knows. Those that it has not heard yet may run.
pub async fn running_nodes(shared: &DaemonState) -> BTreeSet<NodeId> {
    let mut nodes = BTreeSet::from([shared.id]);
    if let Some(inspection) = shared.inspect_core().await {
        let patience = shared.config.elect_timeout_max * 2;
        let runs = |peer: &PeerView| inspection.now.since(peer.last_contact) < patience;
        let running = inspection.peers.iter().filter(|(_, peer)| runs(peer));
        nodes.extend(running.map(|(node, _)| *node));
    }
    nodes
}

/// Checks that `public_key` really belongs to `node`, when somebody without a certificate or token claims that. The node must be a
/// member. It is called back at its known address, and must confirm the hash of the key.
pub async fn check_member(
    shared: &DaemonState,
    node: NodeId,
    public_key: &[u8],
) -> Result<(), ClientError> {
    let asked = async {
        if !shared.core().latest.contains(node) {
            return Err("it is no member of the cluster".to_owned());
        }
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
