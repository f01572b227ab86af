//! `raft-client leader`

use clap::Args;

use super::output::Output;
use crate::Client;
use crate::ClientError;
use client_library::basics::printable;

/// Prints the leader's name, and nothing else
#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  docker kill $(raft-client leader)")]
pub struct Leader {}

impl Leader {
    pub(super) async fn run(&self, client: &mut Client) -> Result<Output, ClientError> {
        let leader = client.leader().await?;
        Ok(Output::line(printable(&leader.name).as_bytes()))
    }
}
