//! A new node of a secure cluster, which has no certificate yet. It asks for one with its join token, or, if it has another id now,
//! with the certificate of the earlier one ([`wire::tls::newcomers`]).

use std::sync::Arc;

use config::Config;
use raft_core::NodeId;
use tokio::time::sleep;
use wire::tls::newcomers::{Applicant, NODE_FILE, Secrets};

use crate::cluster::certificates;
use crate::limits::CERTIFY_PAUSE;
use crate::logging::{self, LevelHandle};
use crate::node::directory;
use crate::out_of_service::OutOfService;
use crate::shared::DaemonState;

/// If the node `id` needs a certificate, gets one, and answers only `status` until then.
pub async fn join(
    id: NodeId,
    config: &Arc<Config>,
    places: (&std::net::TcpListener, &std::net::TcpListener),
    level: LevelHandle,
) -> anyhow::Result<()> {
    let token = &config.join_token;
    let applicant = match Secrets::read(&config.data_dir, token)? {
        Some(Secrets::Node(file)) if file.id != id.0 => file.applicant(token)?,
        None if !token.is_empty() => Applicant::with_token(token)?,
        _ => return Ok(()),
    };
    logging::set_pid(id);
    let addresses = directory::addresses(config).never_saved();
    let shared = Arc::new(DaemonState::with_secrets(
        None,
        id,
        0,
        config.clone(),
        addresses,
    )?);
    let standby = OutOfService {
        shared: shared.clone(),
        role: "no-certificate",
        refusal: "this node has no certificate yet: ask another one, see its status",
        why: Arc::default(),
    };
    let asks = async {
        loop {
            let (shown, request) = (&applicant.credential, applicant.request.clone());
            let read = |reply: &_| applicant.file(id.0, reply);
            match certificates::ask(&shared, shown, request, read).await {
                Ok(file) => {
                    return certificates::write(&config.data_dir, NODE_FILE, file.text).await;
                }
                Err(reason) => standby.say(format!(
                    "this node is new, and asks for the certificate that it needs to join: {reason:#}. If no node of the \
                     cluster is left, begin a new one on one machine: stop the node, raft-client secure init --data {}, start it",
                    config.data_dir.display()
                )),
            }
            sleep(CERTIFY_PAUSE).await;
        }
    };
    standby.serve_during(places, level, asks).await
}
