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

/// Sends `request` to one node after the other, until `read` accepts an answer: first to the leader, then to the introducers (the
/// nodes that the configuration names), then to all known nodes. `credential` is what this node shows on the connection. No single
/// node, whatever it answers, can keep this one from getting a certificate or keys.
///
/// # Errors
/// Why the first node that denied the request did so, or else why the last attempt failed.
async fn ask<T>(
    shared: &DaemonState,
    credential: &Credential,
    mut request: CertifyRequest,
    read: impl Fn(&CertifyReply) -> Result<T, TlsError>,
) -> anyhow::Result<T> {
    request.node_id = wire::id_bytes(shared.id.0);
    let mut addresses = signer_addresses(shared).await;
    let mut asked = BTreeSet::new();
    let mut why = "no other node is known here: Introducers names where to look".to_owned();
    let mut denial = None;
    while let Some(address) = addresses.pop_front() {
        if asked.len() >= MAX_DISCOVERED || !asked.insert(address) {
            continue;
        }
        let one = [address];
        let opened = shared.connect_as(Some(credential), None, &one, CERTIFY_DEADLINE);
        let mut client = match opened.await {
            Ok(channel) => CertificatesClient::new(channel),
            Err(reason) => {
                why = reason;
                continue;
            }
        };
        match timeout(CERTIFY_DEADLINE, client.certify(request.clone())).await {
            Ok(Ok(reply)) => match read(reply.get_ref()) {
                Ok(accepted) => return Ok(accepted),
                Err(error) => why = format!("{address} is of no use: {error}"),
            },
            Ok(Err(status)) => {
                why = format!("{address} says: {}", status_line(&status));
                let detail = detail_of(&status).unwrap_or_default();
                if detail.kind() == ErrorKind::Denied {
                    denial.get_or_insert(why.clone());
                }
                // Only the leader can let a new node in, and the error may say where it is.
                let leader = detail.leader.map(|it| it.address.parse::<SocketAddr>());
                addresses.extend(leader.and_then(Result::ok));
            }
            Err(_) => why = format!("{address} does not answer in time"),
        }
    }
    Err(anyhow::Error::msg(denial.unwrap_or(why)))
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
        // If the power went now, and the folder was there without a certificate, this node would not start again.
        let half_made = format!("{folder}.new");
        let disk = RealDisk::open(data.join(&half_made))?;
        replace(&disk, file, text.as_bytes())?;
        let disk = RealDisk::open(data)?;
        disk.rename(&half_made, folder)?;
        Ok(disk.sync_dir()?)
    };
    tokio::task::spawn_blocking(write).await?
}

/// Runs as long as the daemon of a node with a certificate. Renews the certificate when half of its life is over. Also fetches the
/// key of the certificate authority once the node is a voter, and newer keys for encrypting gossip. It looks again whenever the
/// leader or the configuration changes. After many failures in a row there is an alarm.
pub async fn keep(shared: Arc<DaemonState>) {
    let Some(identity) = shared.identity().cloned() else {
        return;
    };
    let (mut core, mut agreement) = (shared.core.subscribe(), shared.agreement.subscribe());
    let mut leaderless_since = Instant::now();
    let mut failures = 0;
    let mut renew_when_left = identity.left() / 2;
    loop {
        agreement.mark_unchanged();
        let (is_voter, has_leader) = {
            let core = core.borrow_and_update();
            (core.committed.is_voter(shared.id), core.leader.is_some())
        };
        let is_cut_off = !has_leader && leaderless_since.elapsed() >= LEADERLESS_PATIENCE;
        let is_due = identity.left() <= renew_when_left;
        let mut renewed = renew(&shared, &identity, is_voter, is_due).await;
        if !matches!(renewed, Ok(true)) {
            // Also if that has failed: perhaps this node finds the others only with these keys.
            let taken = take_gossip_keys(&shared, &identity, is_cut_off).await;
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
            renew_when_left = identity.left() / 2;
            continue; // Perhaps it still lacks the key of the authority.
        }
        // Never longer than an hour: if the machine sleeps, the clock moves, and the timer does not.
        let longest = match has_leader && shared.settled_agreement().is_some() {
            true => Duration::from_secs(3600),
            false => CERTIFY_PAUSE,
        };
        tokio::select! {
            _ = core.changed() => {}
            _ = agreement.changed() => {}
            () = sleep(identity.left().saturating_sub(renew_when_left).min(longest)) => {}
        }
        // There was a leader until now, or the others were asked for their keys just before.
        if has_leader || is_cut_off {
            leaderless_since = Instant::now();
        }
    }
}

/// The alarm of a node that gets no new certificate, or no keys.
fn not_renewed(identity: &Identity, reason: &anyhow::Error) -> String {
    let ends = wire::date(wire::unix_ms().saturating_add(convert::millis(identity.left())));
    format!(
        "this node has a certificate that ends on {ends}, and gets no other one, or not the key of the \
         authority, which it needs to vote, or not the key of gossip: {reason:#}. If no node has the key of the \
         authority any more, stop all nodes, and make a new one: raft-client secure init"
    )
}

/// Brings this node's keys for encrypting gossip up to date, and saves them (rule: another gossip key). The log lists the numbers of the
/// keys in force. If that list is newer than this node's, it derives the keys itself if it can, or else asks the other nodes.
///
/// It also asks if it `is_cut_off`: it has heard no leader for a while, so its log may be old, and the others may use a key that it
/// lacks. A node that is no member gets no keys at first, and asks again with its join token.
async fn take_gossip_keys(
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
    let keys = match secrets.gossip_keys_with(&agreed) {
        Some(keys) if is_outdated => keys,
        _ if is_outdated || is_cut_off => {
            let (credential, request) =
                (identity.credential.to_signers(), CertifyRequest::default());
            let read = |reply: &CertifyReply| secrets.newer_gossip_keys(reply, &agreed);
            match ask(shared, &credential, request, read).await {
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
        _ => return Ok(()),
    };
    let newer = secrets.with_gossip_keys(&keys)?;
    let (file, text) = newer.file();
    write(&shared.config.data_dir, file, text).await?;
    *locked(&shared.secrets) = Some(Arc::new(newer));
    Ok(())
}

/// Gets what this node lacks, and puts it to use: the key of the certificate authority if it `is_voter`, or a new certificate if that
/// `is_due`. A node with the authority's key signs its own certificate. Returns whether there is a new certificate.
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
        // Only a certificate that is still valid gets the key.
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
            let no_token = "";
            let file = apply_for(shared, &file.applicant(no_token)?).await?;
            write(data, NODE_FILE, file.text.clone()).await?;
            Arc::new(Secrets::Node(file))
        }
        Secrets::Authority(_) if is_due => present.clone(),
        _ => return Ok(false),
    };
    identity.renew(&newer.identity(shared.id.0)?);
    *locked(&shared.secrets) = Some(newer);
    Ok(true)
}
