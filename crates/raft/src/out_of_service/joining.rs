//! A new node of a secure cluster, which has no certificate yet. It asks for one with its join token, or, if it has another id now,
//! with the certificate of the earlier one ([`wire::tls::newcomers`]).

use std::path::Path;
use std::sync::Arc;

use config::Config;
use raft_core::NodeId;
use raft_disk::restore::RESTORE_FILE;
use tokio::time::{Instant, sleep};
use wire::tls::AUTHORITY_FILE;
use wire::tls::newcomers::{Applicant, NODE_FILE, Secrets};

use crate::clients::listeners::Listeners;
use crate::cluster::certificates;
use crate::limits::{CERTIFY_GRACE, CERTIFY_PATIENCE, CERTIFY_PAUSE};
use crate::logging;
use crate::node::directory;
use crate::out_of_service::OutOfService;
use crate::shared::DaemonState;

/// At the start of the daemon, gets a TLS certificate for the node `id`, if it needs one to join a secure cluster. Asks the other
/// nodes again and again until one signs it, and saves it. Meanwhile the node refuses all client requests except `status`.
pub async fn join(id: NodeId, config: &Arc<Config>, listeners: &Listeners) -> anyhow::Result<()> {
    let token = &config.join_token;
    let applicant = match Secrets::read(&config.data_dir, token)? {
        // The node has a new id, and applies with the certificate of its earlier id.
        Some(Secrets::Node(file)) if file.id != id.0 => file.applicant(token)?,
        // A new node applies with its join token.
        None if !token.is_empty() => Applicant::with_token(token)?,
        // It has what it needs, or does not use TLS.
        _ => return Ok(()),
    };
    // Log lines now name this node.
    logging::set_pid(id);
    let addresses = directory::addresses(config).never_saved();
    // The restart counter is not known yet, and `None` below means no certificate.
    let no_boot = 0;
    let shared = DaemonState::with_secrets(None, id, no_boot, config.clone(), addresses)?;
    let refusal = "this node has no certificate yet: ask another one, see its status";
    // `status` shows "no-certificate" as the role.
    let service = OutOfService::new(shared, "no-certificate", refusal);
    let asks = async {
        let (mut failures, began) = (0, Instant::now());
        loop {
            let reason = match certificates::apply_for(&service.shared, &applicant).await {
                Ok(file) => {
                    return certificates::write(&config.data_dir, NODE_FILE, file.text).await;
                }
                Err(reason) => reason,
            };
            // The advice comes late, because nodes that start together wait a few seconds for each other. An operator who followed it
            // during that time would get two clusters. If only the clocks differ, the cluster runs and the token is good.
            failures += 1;
            let advice =
                match failures < CERTIFY_PATIENCE || certificates::do_clocks_differ(&reason) {
                    true => String::new(),
                    false => advice_for(&config.data_dir),
                };
            let sentence = format!(
                "this node is new, and asks for the certificate that it needs to join: {reason:#}{advice}"
            );
            match began.elapsed() < CERTIFY_GRACE {
                true => service.say_without_alarm(sentence),
                false => service.say(sentence),
            }
            sleep(CERTIFY_PAUSE).await;
        }
    };
    service.serve_during(listeners, asks).await
}

/// What an operator can do if nobody signs the certificate of the node with this data directory.
fn advice_for(data: &Path) -> String {
    let init = format!(
        "stop the node, raft-client secure init --data {}, start it",
        data.display()
    );
    match data.join(RESTORE_FILE).exists() {
        true => format!(
            ". This node is to begin a cluster, so it needs {AUTHORITY_FILE}: copy that from an old voter or from your backup, and \
             restart the node. If it is lost, all clients need new credentials: {init}"
        ),
        false => format!(
            ". If the cluster runs, check that LEEKY_JOIN_TOKEN is one of its tokens. If no node of the cluster is left, begin a new \
             one on one machine: {init}"
        ),
    }
}
