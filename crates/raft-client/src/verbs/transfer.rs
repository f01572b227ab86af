//! `raft-client transfer [node]`

use clap::Args;

use super::output::Output;
use crate::Client;
use crate::ClientError;
use client_library::basics::printable;

/// Hands leadership over, and prints the new leader's name
#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  raft-client transfer worker-2")]
pub struct Transfer {
    /// The node's name, address, or the beginning of its id; without it, the leader chooses
    node: Option<String>,
}

impl Transfer {
    pub(super) async fn run(&self, client: &mut Client) -> Result<Output, ClientError> {
        let to = match &self.node {
            Some(word) => Some(client.node_called(word).await?.node_id),
            None => None,
        };
        let leader = client.transfer_leadership(to).await?;
        let name = printable(&leader.unwrap_or_default().name);
        Ok(Output::line(name.as_bytes()))
    }
}
