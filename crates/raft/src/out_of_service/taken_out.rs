//! A node that a person took out of its cluster (rule: an order names one node). It answers `status`, and does nothing
//! else until a person wants it back. See [`raft_disk::taken_out`].

use std::path::Path;
use std::sync::Arc;

use config::Config;
use raft_core::NodeId;
use raft_disk::taken_out::{self, Standing};

use crate::clients::listeners::Listeners;
use crate::limits::WANTED_INTERVAL;
use crate::logging;
use crate::node::directory::{self, FOLDER};
use crate::out_of_service::OutOfService;
use crate::shared::{DaemonState, Ending};

/// `status` shows this in the place of a role.
const ROLE: &str = "taken-out";

/// The answer to all requests except `status`.
const REFUSAL: &str = "a person took this node out of its cluster: ask another one, see its status";

/// Whether this node was taken out.
pub fn read(config: &Config) -> anyhow::Result<Standing> {
    Ok(taken_out::read(&config.data_dir, FOLDER)?)
}

/// Writes down that this node was taken out.
pub async fn write(config: Arc<Config>, node: NodeId) -> anyhow::Result<()> {
    let write = move || taken_out::write(&config.data_dir, FOLDER, node);
    Ok(wire::task::spawn_blocking(write).await??)
}

/// A person wants this node back: it gives up its id, and the whole node must start again.
pub async fn come_back(config: Arc<Config>, node: NodeId) -> anyhow::Result<Ending> {
    directory::retire_async(config, node).await?;
    let sentence = format!("a person had taken node {node} out, and wants it back");
    Ok(Ending::Retired(sentence))
}

/// Runs instead of the normal daemon if an operator has removed this node from its cluster, which the file `marker` records. The node
/// answers only `status` and health checks, until the operator deletes that file or `shutdown` resolves. Returns how the daemon must
/// end.
pub async fn wait(
    node: NodeId,
    marker: &Path,
    config: &Arc<Config>,
    listeners: &Listeners,
    shutdown: impl Future<Output = ()>,
) -> anyhow::Result<Ending> {
    // Log lines now name this node.
    logging::set_pid(node);
    // The Raft core does not run, so the restart counter is not needed.
    let (no_boot, addresses) = (0, directory::addresses(config));
    let shared = DaemonState::new(node, no_boot, config.clone(), addresses)?;
    let sentence = format!(
        "a person took this node out of its cluster, and it stays out. To bring it back, as a new node, remove the \
         file {} (otherwise stop the node, and take its address out of RAFT_ENDPOINTS)",
        marker.display()
    );
    let service = OutOfService::new(shared, ROLE, REFUSAL);
    // Shows the text in the log and in `status`.
    service.say(sentence.clone());
    // `serve_during` is not used here: it contacts the gossip daemon, which would advertise this node to the others as running.
    let rpc = service.serve(&listeners.rpc).await?;
    let web = service.serve_web(listeners)?;
    let wanted_back = async {
        while config::may_exist(marker) {
            tokio::time::sleep(WANTED_INTERVAL).await;
        }
        // Gives up the old id, so that the node restarts and joins as a new one.
        come_back(config.clone(), node).await
    };
    let ending = tokio::select! {
        ending = wanted_back => ending,
        () = shutdown => Ok(Ending::TakenOut(sentence)),
    };
    service.close(rpc).await;
    service.close(web).await;
    ending
}
