//! `raft-client leave [node]`

use clap::Args;

use super::output::Output;
use crate::Client;
use crate::ClientError;
use client_library::basics::{hex, printable};
use client_library::names::{display_name, short_id};

/// Takes a node out of the cluster; exit code 1 when it is needed as a voter
///
/// The node stays out of the cluster. To bring it back as a new node, remove the file that its status names. A node that was
/// being removed already can join again when it starts.
///
/// In a file store, run `defish leave` first: this command does not look at files.
#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  raft-client leave worker-3")]
pub struct Leave {
    /// The node's name, address, or the beginning of its id; without it, the node at the only endpoint
    node: Option<String>,
}

impl Leave {
    /// Runs `raft-client leave`: asks the leader to remove a node from the cluster permanently. It is the node that the user has
    /// named, or else the node at the only endpoint. The leader may refuse because it needs the node as a voter; then the exit
    /// code is 1.
    pub(super) async fn run(&self, client: &mut Client) -> Result<Output, ClientError> {
        let node = match &self.node {
            Some(word) => client.node_called(word).await?,
            None => client.node_behind_endpoint().await?,
        };
        // Shows "name (short id)". For a node without a name, the display name is the short id already.
        let name = match display_name(&node) {
            name if name == short_id(&node) => name,
            name => format!("{name} ({})", short_id(&node)),
        };
        let id = hex(&node.node_id);
        let reply = client.leave(node.node_id).await?;
        // The leader's explanation, if there is one, names the node by its full id. Replace that id by the readable name.
        let sentence = match printable(&reply.sentence).as_str() {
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
