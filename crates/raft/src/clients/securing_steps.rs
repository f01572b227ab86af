//! The steps that each node takes by itself while its cluster becomes a secure one. [`crate::clients::securing`] lists all steps,
//! and has those that the leader takes when it is asked.

use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use futures_util::future::join_all;
use prost::Message as _;
use tokio::time::{Instant, sleep, timeout};
use wire::listen::LAST_CALLS;
use wire::raft::{self as pb, JoinToken, Role};
use wire::tls::newcomers::{Applicant, FIRST_FILE, NODE_FILE, Secrets, hash};
use wire::tls::{AUTHORITY_FILE, Authority, NEW_AUTHORITY_FILE, Speaker, heard_plain_text};

use crate::clients::securing::{holder_proof, is_closed};
use crate::clients::service::ClientService;
use crate::cluster::certificates;
use crate::limits::{CERTIFY_DEADLINE, CERTIFY_GRACE, CERTIFY_PAUSE, CONNECT_DEADLINE};
use crate::locked;
use crate::net::status_line;
use crate::node::agreement;
use crate::say;
use crate::shared::securing::{note_plain_text, without_certificate};
use crate::shared::{DaemonState, Ending};

/// Takes the steps that are this node's, for as long as the daemon runs.
pub async fn run(shared: Arc<DaemonState>, clients: Arc<ClientService>) {
    let began = Instant::now();
    let mut changes = shared.agreement.subscribe();
    let mut last_success = began;
    loop {
        changes.mark_unchanged();
        correct_plain_text(&shared).await;
        let taken = step(&shared, &clients, began).await;
        if taken.is_ok() {
            last_success = Instant::now();
        }
        let lasting = taken
            .err()
            .filter(|_| last_success.elapsed() >= CERTIFY_GRACE);
        let sentence = lasting.map(|reason| {
            format!("the cluster is to become secure, and this node has to wait: {reason:#}")
        });
        shared.alarm("securing", sentence);
        if let Ok(Err(_)) = timeout(CERTIFY_PAUSE, changes.changed()).await {
            return;
        }
    }
}

/// Called regularly: takes this node's next step, if any, in switching a running cluster from plain text to TLS. The step depends on
/// whether the node has a certificate (`identity`), and on the agreement (cluster-wide settings, replicated through the Raft log).
/// `started_at` is when this daemon started. An error says what the node waits for.
async fn step(
    shared: &Arc<DaemonState>,
    clients: &ClientService,
    started_at: Instant,
) -> anyhow::Result<()> {
    let agreement = shared.agreement.borrow().clone();
    // `authority_key` is set only during the switch.
    let becomes_secure = !agreement.authority_key.is_empty();
    match shared.identity() {
        None if becomes_secure => get_certificate(shared).await,
        // The other nodes have finished the switch and refuse plain text. This node can no longer get a certificate, so it exits.
        None if is_closed(shared) => {
            let sentence = without_certificate(&shared.config.data_dir);
            shared.end(Ending::Failed(sentence));
            Ok(())
        }
        // If an operator has put the key of a certificate authority on this node, ask the leader to begin the switch.
        None => begin_if_requested(shared, clients).await,
        // The leader records which members speak TLS already.
        Some(_) if becomes_secure && shared.leads() => note_tls_nodes(shared).await,
        // The switch is over, but this node still accepts plain text. Open calls get a grace period. A daemon that has just started
        // has no old calls, so its grace period is shorter.
        Some(_) if agreement.closed && *shared.hears_plain_text.borrow() => {
            end_plain_text(shared, started_at).await;
            Ok(())
        }
        Some(_) => Ok(()),
    }
}

/// Allows plain text on a node that has joined during the switch to TLS. Also corrects the file that tells the file store whether plain
/// text is accepted, because stores that disagree on that cannot call each other. A crash or a new authority can make that file wrong.
async fn correct_plain_text(shared: &DaemonState) {
    let (data, is_heard) = (&shared.config.data_dir, *shared.hears_plain_text.borrow());
    // `end_plain_text` is about to write the file, and must not be delayed.
    let is_closing = is_heard && shared.agreement.borrow().closed;
    let is_correct = heard_plain_text(data) == is_heard && (is_heard || !shared.is_switching());
    if shared.identity().is_none() || is_closing || is_correct {
        return;
    }
    // A node that catches up passes through old agreements. These must not allow plain text again.
    if let Some(agreement) = agreement::confirmed(shared, Instant::now() + CERTIFY_DEADLINE).await {
        let is_switching = !agreement.authority_key.is_empty();
        if is_switching {
            shared.hears_plain_text.send_replace(true);
        }
        note_plain_text(data, is_switching);
    }
}

/// If a person has put the key of an authority here, asks the leader to begin.
async fn begin_if_requested(shared: &DaemonState, clients: &ClientService) -> anyhow::Result<()> {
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

/// While a running cluster switches from plain text to TLS: gets this node its first certificate, and turns TLS on. If an operator has
/// put the private key of the chosen certificate authority (CA) on this node, the node signs its own certificate. Otherwise it asks
/// the other nodes. Does nothing until the choice of the CA is committed.
async fn get_certificate(shared: &Arc<DaemonState>) -> anyhow::Result<()> {
    // The committed cluster-wide settings. `authority_key` is the public key of the chosen CA.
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
        // This node has no CA key, or that of a CA that was not chosen: two operators may have begun the switch on two nodes.
        _ => {
            let applicant = Applicant::of_member(&key)?;
            // The signing node calls this node back to ask whether the public key is really its own. The answer comes from `key_hash`.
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
    // The operator's file is no longer needed. If it cannot be removed, it does no harm.
    let _ = std::fs::remove_file(data.join(NEW_AUTHORITY_FILE));
    say!(
        info,
        "SELF",
        "this node has a certificate, and speaks TLS to all nodes that can"
    );
    // This task renews the certificate from now on.
    wire::task::spawn(certificates::keep(shared.clone()));
    Ok(())
}

/// On the leader, while the cluster switches from plain text to TLS: tries a TLS connection to each member that is not known to speak
/// TLS yet. Adds those that do to the list `ready` in the agreement (cluster-wide settings, replicated through the Raft log). That
/// list tells when plain text can be switched off.
async fn note_tls_nodes(shared: &DaemonState) -> anyhow::Result<()> {
    let Some(identity) = shared.identity() else {
        return Ok(());
    };
    let unknown = shared.members_without_tls().into_iter();
    let asked = unknown.map(|node| async move {
        let (credential, addresses) = (Some(&identity.credential), shared.addresses.all_of(node));
        let speaks_tls = node == shared.id || {
            let opened = shared.connect_as(credential, Some(node), &addresses, CONNECT_DEADLINE);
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
        // If `authority_key` is empty, the switch has ended meanwhile, and the list must stay empty.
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
        // An open stream keeps the role with which it began. No request on a stream needs more than that of a writer.
        let local_may_write = Role::named(&shared.config.local_role).includes(Role::Writer);
        shared.ports.rpc.turn_out(|speaker| {
            *speaker == Speaker::Stranger || (*speaker == Speaker::Local && !local_may_write)
        });
        say!(
            info,
            "SELF",
            "the cluster is secure: from now on nobody is heard who speaks plain text"
        );
    }
}

/// Adds the first join token of a new secure cluster. `raft-client secure init` has left it in a file in the data directory. This tries
/// until the cluster exists and has the token, and then removes the file. Without such a file it does nothing.
pub async fn make_first_token(shared: Arc<DaemonState>, clients: Arc<ClientService>) {
    let file = shared.config.data_dir.join(FIRST_FILE);
    let Some(encoded) = retry_on_first_token(&shared, &file, "read", std::fs::read).await else {
        return;
    };
    // An empty file decodes, too, but has no secret.
    let made = JoinToken::decode(&*encoded).ok();
    let made = made.filter(|token| !token.secret_hash.is_empty());
    if made.is_none() {
        say!(
            warn,
            "SELF",
            "{} is damaged, and will be removed. No node can join with the token that `secure init` has printed. Make another one: \
             raft-client secure token",
            file.display()
        );
    }
    let request = pb::TokensRequest {
        // Without a token the request only lists tokens. So the file stays until the cluster exists: it is also the order to found one.
        made,
        ..pb::TokensRequest::default()
    };
    while let Err(status) = clients.tokens_for(Role::Admin, request.clone()).await {
        tracing::debug!("no first join token yet: {}", status.message());
        sleep(CERTIFY_PAUSE).await;
    }
    retry_on_first_token(&shared, &file, "remove", std::fs::remove_file).await;
}

/// Repeats an `attempt` on the file of the first token until it succeeds, or the file is gone (`None`). Meanwhile an alarm names the
/// `action`, because a leader refuses all tokens while it has that file.
async fn retry_on_first_token<'a, T>(
    shared: &DaemonState,
    file: &'a Path,
    action: &str,
    attempt: impl Fn(&'a Path) -> std::io::Result<T>,
) -> Option<T> {
    loop {
        match attempt(file) {
            Err(error) if file.exists() => {
                let sentence = format!(
                    "cannot {action} {}: {error}. No node can join while this one leads: let it read and remove that file",
                    file.display()
                );
                shared.alarm("first-token", Some(sentence));
                sleep(CERTIFY_PAUSE).await;
            }
            result => {
                shared.alarm("first-token", None);
                return result.ok();
            }
        }
    }
}
