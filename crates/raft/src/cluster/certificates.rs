//! How a node without the authority's key gets its certificate, and a newer one before that ends ([`wire::tls::newcomers`]).
//!
//! Any node that has the key signs, so this needs no leader and no majority, unless the node is new. A node that has become a
//! voter gets the key itself. From then on it needs nobody.

use std::collections::{BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use raft_core::NodeId;
use raft_disk::{Disk as _, RealDisk, replace};
use tokio::time::{Instant, sleep, timeout};
use wire::raft::certificates_client::CertificatesClient;
use wire::raft::{CertifyReply, CertifyRequest, ErrorKind};
use wire::status::detail_of;
use wire::tls::gossip::{is_newer, numbers};
use wire::tls::newcomers::{Applicant, NODE_FILE, NodeFile, Secrets};
use wire::tls::{AUTHORITY_FILE, Credential, Identity, TlsError};

use crate::convert;
use crate::limits::{
    CERTIFY_DEADLINE, CERTIFY_PATIENCE, CERTIFY_PAUSE, LEADERLESS_PATIENCE, MAX_DISCOVERED,
};
use crate::locked;
use crate::net::status_line;
use crate::peers::discover::introducers;
use crate::shared::DaemonState;

/// Name of the alarm while this node gets no new certificate, or no keys.
const ALARM: &str = "no new certificate";

/// The longest time between two checks of the certificate. The address may change, and timers stand still while a machine is suspended.
const CHECK_PAUSE: Duration = Duration::from_secs(5);

/// An error names the failures of so many nodes.
const FAILURES_SHOWN: usize = 3;

/// Asks other nodes for a certificate or keys: sends `request` to one node after the other, until `accept` takes a reply. The order is
/// the leader, the introducers (seed nodes from the configuration), then all known nodes. `credential` has this node's TLS client
/// settings. After any failure the next node is tried, so one faulty node cannot block this one.
///
/// # Errors
/// The first denial, or [`TlsError::Clocks`], because these say most. Otherwise some of the other failures.
async fn ask<T>(
    shared: &DaemonState,
    credential: &Credential,
    mut request: CertifyRequest,
    accept: impl Fn(&CertifyReply) -> Result<T, TlsError>,
) -> anyhow::Result<T> {
    request.node_id = wire::id_bytes(shared.id.0);
    let mut addresses = signer_addresses(shared).await;
    let mut asked = BTreeSet::new();
    // The error shows `answers` first. They say more than `failures` to reach a node, which may just be another new one.
    let (mut answers, mut failures) = (Vec::new(), Vec::new());
    let mut clear_reason = None;
    while let Some(address) = addresses.pop_front() {
        // Ask each address once, and only a limited number of them.
        if asked.len() >= MAX_DISCOVERED || !asked.insert(address) {
            continue;
        }
        let one = [address];
        // `None`: it does not matter which node id answers at this address.
        let opened = shared.connect_as(Some(credential), None, &one, CERTIFY_DEADLINE);
        let mut client = match opened.await {
            Ok(channel) => CertificatesClient::new(channel),
            Err(reason) => {
                failures.push(reason);
                continue;
            }
        };
        match timeout(CERTIFY_DEADLINE, client.certify(request.clone())).await {
            Ok(Ok(reply)) => match accept(reply.get_ref()) {
                Ok(accepted) => return Ok(accepted),
                Err(error) => {
                    let error =
                        anyhow::Error::new(error).context(format!("{address} is of no use"));
                    answers.push(format!("{error:#}"));
                    if do_clocks_differ(&error) {
                        clear_reason.get_or_insert(error);
                    }
                }
            },
            Ok(Err(status)) => {
                let failure = format!("{address} says: {}", status_line(&status));
                let detail = detail_of(&status).unwrap_or_default();
                if detail.kind() == ErrorKind::Denied {
                    clear_reason.get_or_insert(anyhow::Error::msg(failure.clone()));
                }
                answers.push(failure);
                // Only the leader can let a new node in, and the error may say where it is.
                let leader = detail.leader.map(|it| it.address.parse::<SocketAddr>());
                if let Some(Ok(leader)) = leader {
                    addresses.push_front(leader);
                }
            }
            Err(_) => failures.push(format!("{address} does not answer in time")),
        }
    }
    // The nodes are asked in a random order, and an alarm is logged again whenever its text changes.
    failures.sort();
    answers.append(&mut failures);
    anyhow::ensure!(
        !answers.is_empty(),
        "no other node is known here: Introducers names where to look, and its names must resolve"
    );
    answers.truncate(FAILURES_SHOWN);
    Err(clear_reason.unwrap_or_else(|| anyhow::Error::msg(answers.join("; "))))
}

/// Whether a node has signed a certificate that has ended already by the clock here.
pub fn do_clocks_differ(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(TlsError::Clocks { .. }))
}

/// Where a node may be that signs certificates, with the likeliest first.
async fn signer_addresses(shared: &DaemonState) -> VecDeque<SocketAddr> {
    let mut known = shared.addresses.nodes();
    // Most of them may be gone for good, and not all are asked each time.
    known.sort_by_cached_key(|_| rand::random::<u32>());
    let addresses_of = |node: &NodeId| match *node == shared.id {
        true => Vec::new(),
        false => shared.addresses.all_of(*node),
    };
    let mut addresses: VecDeque<_> = shared.leader().iter().flat_map(addresses_of).collect();
    addresses.extend(introducers(shared).await);
    addresses.extend(known.iter().flat_map(addresses_of));
    addresses
}

/// Asks the other nodes to sign a certificate for this one. Returns the content of the file that it must keep.
pub async fn apply_for(shared: &DaemonState, applicant: &Applicant) -> anyhow::Result<NodeFile> {
    let request = applicant.request.clone();
    let read = |reply: &_| applicant.file(shared.id.0, reply);
    ask(shared, &applicant.credential, request, read).await
}

/// Writes `text` durably to the file `name` in the data directory, such as `secure/node.pem`. Only this user may read it. If the folder
/// is missing, it is made under another name and renamed once it has the file.
pub async fn write(data: &Path, name: &'static str, text: String) -> anyhow::Result<()> {
    let data = data.to_owned();
    let write = move || {
        let (folder, file) = name.split_once('/').context("it has no folder")?;
        if data.join(folder).exists() {
            let disk = RealDisk::open(data.join(folder))?;
            return anyhow::Ok(replace(&disk, file, text.as_bytes())?);
        }
        // A node without a join token refuses to start if the folder exists but is empty. So a crash must not leave it that way.
        let half_made = format!("{folder}.new");
        let disk = RealDisk::open(data.join(&half_made))?;
        replace(&disk, file, text.as_bytes())?;
        let disk = RealDisk::open(data)?;
        disk.rename(&half_made, folder)?;
        Ok(disk.sync_dir()?)
    };
    wire::task::spawn_blocking(write).await?
}

/// Background task of a node with a TLS certificate (`identity`; `left()` is its remaining lifetime). Renews the certificate when half
/// of that time has passed, or when the node has a new address. Also fetches the key of the certificate authority once the node is a
/// voter, and newer keys for encrypting gossip. Checks again whenever the Raft state (`core`) or the cluster-wide settings (`agreement`)
/// change. Raises an alarm after many failures in a row.
pub async fn keep(shared: Arc<DaemonState>) {
    let Some(identity) = shared.identity().cloned() else {
        return;
    };
    let (mut core, mut agreement) = (shared.core.subscribe(), shared.agreement.subscribe());
    let mut leaderless_since = Instant::now();
    let mut failures = 0;
    let mut renew_when_left = identity.left() / 2;
    // The signer names the address that it sees. Behind NAT that is never the node's own, so the pause between such renewals doubles.
    let (mut asked_for_address, mut address_pause) = (Instant::now(), Duration::ZERO);
    loop {
        agreement.mark_unchanged();
        let (is_voter, has_leader) = {
            let core = core.borrow_and_update();
            (core.committed.is_voter(shared.id), core.leader.is_some())
        };
        // A node without a leader for this long may have missed a new gossip key, so it asks the other nodes for one.
        let is_cut_off = !has_leader && leaderless_since.elapsed() >= LEADERLESS_PATIENCE;
        let lacks_address = lacks_own_address(&shared, &identity);
        if !lacks_address {
            address_pause = Duration::ZERO;
        }
        let asks_for_address =
            lacks_address && has_leader && asked_for_address.elapsed() >= address_pause;
        let is_due = asks_for_address || identity.left() <= renew_when_left;
        // `Ok(true)`: there is a new certificate. `Ok(false)`: none was needed.
        let mut renewed = renew(&shared, &identity, is_voter, is_due).await;
        if !matches!(renewed, Ok(true)) {
            // Also after a failed renewal: this node may need newer gossip keys to find the other nodes at all.
            let taken = update_gossip_keys(&shared, &identity, is_cut_off).await;
            renewed = taken.and(renewed);
        }
        if let Err(reason) = &renewed {
            failures += 1;
            if failures >= CERTIFY_PATIENCE {
                shared.alarm(ALARM, Some(not_renewed(&identity, reason)));
            }
            sleep(CERTIFY_PAUSE).await;
            continue;
        }
        failures = 0;
        shared.alarm(ALARM, None);
        if matches!(renewed, Ok(true)) {
            if asks_for_address {
                (asked_for_address, address_pause) =
                    (Instant::now(), CHECK_PAUSE + address_pause * 2);
            }
            renew_when_left = identity.left() / 2;
            continue; // Perhaps it still lacks the key of the authority.
        }
        // Check again soon without a leader, or while the settings are not committed.
        let max_sleep = match has_leader && shared.settled_agreement().is_some() {
            true => CHECK_PAUSE,
            false => CERTIFY_PAUSE,
        };
        tokio::select! {
            _ = core.changed() => {}
            _ = agreement.changed() => {}
            () = sleep(identity.left().saturating_sub(renew_when_left).min(max_sleep)) => {}
        }
        // Restart the leaderless timer if there was a leader, or if the other nodes were just asked for keys: do not ask in every
        // round.
        if has_leader || is_cut_off {
            leaderless_since = Instant::now();
        }
    }
}

/// Whether other nodes sign the certificate of this one, and it does not name the address at which clients call this node now.
fn lacks_own_address(shared: &DaemonState, identity: &Identity) -> bool {
    let ip = shared.addresses.own_ip();
    matches!(shared.secrets().as_deref(), Some(Secrets::Node(_)))
        && ip.is_some_and(|it| !identity.is_valid_for(&it.to_string()))
}

/// The alarm of a node that gets no new certificate, or no keys.
fn not_renewed(identity: &Identity, reason: &anyhow::Error) -> String {
    let ends = wire::date(wire::unix_ms().saturating_add(convert::millis(identity.left())));
    let ends = match identity.left().is_zero() {
        true => "has ended".to_owned(),
        false => format!("ends on {ends}"),
    };
    format!(
        "this node has a certificate that {ends}, and gets no other one, or not the key of the \
         authority, which it needs to vote, or not the key of gossip: {reason:#}. If no node has the key of the \
         authority any more, stop all nodes, and make a new one: raft-client secure init"
    )
}

/// Brings this node's keys for encrypting gossip up to date, and saves them (rule: another gossip key). The committed log lists the
/// version numbers of the valid keys (`agreed`). If that list is newer than this node's, the node gets those keys.
///
/// `is_cut_off`: the node has had no leader for a while, so its log may be old. Then it asks the other nodes for newer keys in any
/// case.
async fn update_gossip_keys(
    shared: &DaemonState,
    identity: &Identity,
    is_cut_off: bool,
) -> anyhow::Result<()> {
    let Some(secrets) = shared.secrets() else {
        return Ok(());
    };
    let own = numbers(secrets.gossip_keys());
    let agreed = shared.settled_agreement().unwrap_or_default().gossip_keys;
    let is_outdated = is_newer(&agreed, &own);
    // `Some`: this node has the agreed keys, or can derive them from the key of the certificate authority.
    let keys = match secrets.gossip_keys_with(&agreed) {
        Some(keys) if is_outdated => keys,
        // It must ask the other nodes.
        _ if is_outdated || is_cut_off => {
            // `to_signers`: trust only nodes that have the key of the certificate authority.
            let (credential, request) =
                (identity.credential.to_signers(), CertifyRequest::default());
            let read = |reply: &CertifyReply| secrets.newer_gossip_keys(reply, &agreed);
            match ask(shared, &credential, request, read).await {
                // Newer keys exist, but were withheld because this node is not a member. Ask again with the join token.
                Ok(keys) if keys.is_empty() => {
                    let Ok(applicant) = Applicant::with_token(&shared.config.join_token) else {
                        anyhow::bail!(
                            "the others took another key for gossip while this node was no member. Make a join token on any node \
                             (raft-client secure token), and start this one again with that"
                        );
                    };
                    ask(shared, &credential, applicant.request, read).await?
                }
                Ok(keys) => keys,
                // It was only a guess that there are newer keys.
                Err(_) if !is_outdated => return Ok(()),
                Err(reason) => return Err(reason),
            }
        }
        // It knows of no newer keys that are committed.
        _ => return Ok(()),
    };
    let newer = secrets.with_gossip_keys(&keys)?;
    let (file, text) = newer.file();
    write(&shared.config.data_dir, file, text).await?;
    *locked(&shared.secrets) = Some(Arc::new(newer));
    Ok(())
}

/// Fetches and installs what this node lacks: the private key of the certificate authority (CA) if it `is_voter`, or a new certificate
/// if renewal `is_due`. Returns whether the node has a new certificate now. `Secrets::Node` is a certificate that another node has
/// signed. `Secrets::Authority` is the CA key, with which the node signs its own.
async fn renew(
    shared: &DaemonState,
    identity: &Identity,
    is_voter: bool,
    is_due: bool,
) -> anyhow::Result<bool> {
    let data = &shared.config.data_dir;
    let Some(present) = shared.secrets() else {
        return Ok(false);
    };
    let newer = match &*present {
        // The CA key is given only to a caller with an unexpired certificate (`left` is its remaining validity). With an
        // expired one, the next arm renews that first.
        Secrets::Node(file) if is_voter && !identity.left().is_zero() => {
            let (credential, request) = (&identity.credential, CertifyRequest::default());
            let authority = ask(shared, credential, request, |reply| {
                file.authority_in(reply)
            })
            .await?;
            write(data, AUTHORITY_FILE, authority.text()).await?;
            Arc::new(Secrets::Authority(Box::new(authority)))
        }
        Secrets::Node(file) if is_due => {
            // The old certificate is proof enough, so no join token is sent.
            let no_token = "";
            let file = apply_for(shared, &file.applicant(no_token)?).await?;
            write(data, NODE_FILE, file.text.clone()).await?;
            Arc::new(Secrets::Node(file))
        }
        // The secrets stay the same: `newer.identity` below signs a fresh certificate with the CA key.
        Secrets::Authority(_) if is_due => present.clone(),
        _ => return Ok(false),
    };
    // In all three cases the node gets a new certificate, from the secrets that it has now.
    identity.renew(&newer.identity(shared.id.0)?);
    *locked(&shared.secrets) = Some(newer);
    Ok(true)
}
