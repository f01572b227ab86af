//! `raft-client leave [node]`

use clap::Args;

use super::output::Output;
use crate::basics::{hex, quoted};
use crate::client::Client;
use crate::error::ClientError;
use crate::names::{called, short_id};

/// Takes a node out of the cluster; exit code 1 when it is needed as a voter
///
/// The node stays out of the cluster. To bring it back as a new node, remove the file that its status names.
#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  raft-client leave worker-3")]
pub struct Leave {
    /// The node's name, address, or the beginning of its id; without it, the node at the only endpoint
    node: Option<String>,
}

impl Leave {
    /// Runs `raft-client leave`: asks the leader to remove a node from the cluster for good. It is the node that the user has named, or else
    /// the one at the endpoint. The leader may refuse because it needs the node as a voter; then the exit code is 1.
    pub(super) async fn run(&self, client: &mut Client) -> Result<Output, ClientError> {
        let node = match &self.node {
            Some(word) => client.node_called(word).await?,
            None => client.node_behind_endpoint().await?,
        };
        // A node without a name is called by the beginning of its id, which is then not shown twice.
        let name = match called(&node) {
            name if name == short_id(&node) => name,
            name => format!("{name} ({})", short_id(&node)),
        };
        let id = hex(&node.node_id);
        let reply = client.leave(node.node_id).await?;
        // The leader's explanation, if it gives one, calls the node by its id.
        let sentence = match quoted(&reply.sentence).as_str() {
            "" if reply.removed => format!("{name} has left"),
            "" => format!("{name} was kept as a voter"),
            sentence => sentence.replace(&id, &name),
        };
        Ok(match reply.removed {
            true => Output::line(sentence.as_bytes()),
            false => Output::refusal(sentence.as_bytes()),
        })
    }
}
