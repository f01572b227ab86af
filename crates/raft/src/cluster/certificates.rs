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
use wire::tls::newcomers::{Applicant, NODE_FILE, Secrets};
use wire::tls::{AUTHORITY_FILE, Credential, Identity, TlsError};

use crate::limits::{
    CERTIFY_DEADLINE, CERTIFY_PATIENCE, CERTIFY_PAUSE, LEADERLESS_PATIENCE, MAX_DISCOVERED,
};
use crate::locked;
use crate::net::status_line;
use crate::peers::discover::introducers;
use crate::shared::DaemonState;

/// Asks the leader, the introducers and all known nodes for a certificate, one after the other, until `read` accepts an answer. `shown`
/// is for the connection. So no single node, whatever it answers, keeps this one from a certificate.
///
/// # Errors
/// A sentence says why there is none.
pub async fn ask<T>(
    shared: &DaemonState,
    shown: &Credential,
    mut request: CertifyRequest,
    read: impl Fn(&CertifyReply) -> Result<T, TlsError>,
) -> anyhow::Result<T> {
    request.node_id = wire::id_bytes(shared.id.0);
    let mut known = shared.addresses.nodes();
    // Most of them may be gone for good, and not all are asked each time.
    known.sort_by_cached_key(|_| rand::random::<u32>());
    let places_of = |node: &NodeId| match *node == shared.id {
        true => Vec::new(),
        false => shared.addresses.all_of(*node),
    };
    let leader = shared.leader();
    let mut addresses: VecDeque<SocketAddr> = leader.iter().flat_map(places_of).collect();
    addresses.extend(introducers(shared).await);
    addresses.extend(known.iter().flat_map(places_of));
    let mut asked = BTreeSet::new();
    let mut why = "no other node is known here: Introducers names where to look".to_owned();
    let mut denial = None;
    while let Some(address) = addresses.pop_front() {
        if asked.len() >= MAX_DISCOVERED || !asked.insert(address) {
            continue;
        }
        let one = [address];
        let opened = shared.connect_as(Some(shown), None, &one, CERTIFY_DEADLINE);
        let mut client = match opened.await {
            Ok(channel) => CertificatesClient::new(channel),
            Err(reason) => {
                why = reason;
                continue;
            }
        };
        let status = match timeout(CERTIFY_DEADLINE, client.certify(request.clone())).await {
            Ok(Ok(reply)) => match read(reply.get_ref()) {
                Ok(read) => return Ok(read),
                Err(error) => {
                    why = format!("{address} is of no use: {error}");
                    continue;
                }
            },
            Ok(Err(status)) => status,
            Err(_) => {
                why = format!("{address} does not answer in time");
                continue;
            }
        };
        why = format!("{address} says: {}", status_line(&status));
        let detail = detail_of(&status).unwrap_or_default();
        if detail.kind() == ErrorKind::Denied {
            denial.get_or_insert(why.clone());
        }
        // Only the leader can let a new node in.
        let leader = detail
            .leader
            .map(|leader| leader.address.parse::<SocketAddr>());
        addresses.extend(leader.and_then(Result::ok));
    }
    Err(anyhow::Error::msg(denial.unwrap_or(why)))
}

/// Writes a file in the folder `secure` of the data directory, durably. Nobody else may read it.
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

/// Keeps the certificate of this node good for as long as the daemon runs. If the node votes, also gets the key of the authority.
/// Gets the keys of gossip, too, when there are others.
pub async fn keep(shared: Arc<DaemonState>) {
    let Some(identity) = shared.identity().cloned() else {
        return;
    };
    let (mut core, mut agreement) = (shared.core.subscribe(), shared.agreement.subscribe());
    let mut led = Instant::now();
    let mut failures = 0;
    // It is renewed at half of its life.
    let mut enough = identity.left() / 2;
    loop {
        agreement.mark_unchanged();
        let (votes, is_led) = {
            let core = core.borrow_and_update();
            (core.committed.is_voter(shared.id), core.leader.is_some())
        };
        let is_lost = !is_led && led.elapsed() >= LEADERLESS_PATIENCE;
        let renewed = async {
            let renewed = renew(&shared, &identity, votes, identity.left() <= enough).await;
            if !matches!(renewed, Ok(true)) {
                // Also if that has failed: perhaps this node finds the others only with these keys.
                take_gossip_keys(&shared, &identity, is_lost).await?;
            }
            renewed
        };
        match renewed.await {
            Ok(is_new) => {
                failures = 0;
                shared.alarm("no new certificate", None);
                if is_new {
                    enough = identity.left() / 2;
                    continue; // Perhaps it still lacks the key.
                }
            }
            Err(reason) => {
                failures += 1;
                if failures >= CERTIFY_PATIENCE {
                    let ends = identity.left().as_millis().try_into().unwrap_or(u64::MAX);
                    let ends = wire::date(wire::unix_ms().saturating_add(ends));
                    let sentence = format!(
                        "this node has a certificate that ends on {ends}, and gets no other one, or not the key of the \
                         authority, which it needs to vote, or not the key of gossip: {reason:#}. If no node has the key of the \
                         authority any more, stop all nodes, and make a new one: raft-client secure init"
                    );
                    shared.alarm("no new certificate", Some(sentence));
                }
                sleep(CERTIFY_PAUSE).await;
                continue;
            }
        }
        // If the machine slept, the clock has moved, and the timer has not.
        let wait = identity.left().saturating_sub(enough);
        let wait = wait.min(match is_led && shared.settled_agreement().is_some() {
            true => Duration::from_secs(3600),
            false => CERTIFY_PAUSE,
        });
        let changed = async {
            tokio::select! {
                changed = core.changed() => changed,
                changed = agreement.changed() => changed,
            }
        };
        if let Ok(Err(_)) = timeout(wait, changed).await {
            return;
        }
        // There was a leader until now, or the others were asked just before.
        if is_led || is_lost {
            led = Instant::now();
        }
    }
}

/// Takes the keys of gossip on which the nodes have agreed, if this node has only older ones. If it `is_lost`, because it has heard no
/// leader for a while, the others may have another key, and so gossip may not show where they are. Then any node with the key of
/// the authority is asked. A node that is no member needs a join token for them (rule: another gossip key).
async fn take_gossip_keys(
    shared: &DaemonState,
    identity: &Identity,
    is_lost: bool,
) -> anyhow::Result<()> {
    let Some(present) = shared.secrets() else {
        return Ok(());
    };
    let known = numbers(present.gossip_keys());
    let agreed = shared.settled_agreement().unwrap_or_default().gossip_keys;
    let is_agreed = is_newer(&agreed, &known);
    let keys = match present.gossip_keys_with(&agreed) {
        Some(keys) if is_agreed => keys,
        _ if is_agreed || is_lost => {
            let (shown, request) = (identity.credential.to_signers(), CertifyRequest::default());
            let read = |reply: &CertifyReply| present.newer_gossip_keys(reply, &agreed);
            match ask(shared, &shown, request, read).await {
                Ok(keys) if keys.is_empty() => {
                    let Ok(applicant) = Applicant::with_token(&shared.config.join_token) else {
                        anyhow::bail!(
                            "the others took another key for gossip while this node was no member. Make a join token on any node \
                             (raft-client secure token), and start this one again with that"
                        );
                    };
                    ask(shared, &shown, applicant.request, read).await?
                }
                Ok(keys) => keys,
                // Mostly there is no other key.
                Err(_) if !is_agreed => return Ok(()),
                Err(reason) => return Err(reason),
            }
        }
        _ => return Ok(()),
    };
    let newer = present.with_gossip_keys(&keys)?;
    let (file, text) = newer.file();
    write(&shared.config.data_dir, file, text).await?;
    *locked(&shared.secrets) = Some(Arc::new(newer));
    Ok(())
}

/// Gets what this node lacks: a certificate, if it `is_due`, and the key of the authority, if it `votes`. Returns whether there is
/// a new certificate.
async fn renew(
    shared: &DaemonState,
    identity: &Identity,
    votes: bool,
    is_due: bool,
) -> anyhow::Result<bool> {
    let (data, id) = (&shared.config.data_dir, shared.id.0);
    let Some(present) = shared.secrets() else {
        return Ok(false);
    };
    let newer = match &*present {
        Secrets::Node(file) if votes && !identity.left().is_zero() => {
            let (shown, request) = (&identity.credential, CertifyRequest::default());
            let authority = ask(shared, shown, request, |reply| file.authority_in(reply)).await?;
            write(data, AUTHORITY_FILE, authority.text()).await?;
            Arc::new(Secrets::Authority(Box::new(authority)))
        }
        Secrets::Node(file) if is_due => {
            let applicant = file.applicant("")?;
            let (shown, request) = (&applicant.credential, applicant.request.clone());
            let file = ask(shared, shown, request, |reply| applicant.file(id, reply)).await?;
            write(data, NODE_FILE, file.text.clone()).await?;
            Arc::new(Secrets::Node(file))
        }
        Secrets::Authority(_) if is_due => present.clone(),
        _ => return Ok(false),
    };
    identity.renew(&newer.identity(id)?);
    *locked(&shared.secrets) = Some(newer);
    Ok(true)
}
