//! `raft-client health`

use clap::Args;

use super::output::Output;
use crate::Client;
use crate::ClientError;

/// Exits with 0 if every endpoint serves requests. It does not check for a leader
#[derive(Debug, Args)]
#[command(after_help = "\
A new node serves before it votes. Who replaces one machine after the other waits for its vote before he
takes the next one: until then, the cluster can lose no more nodes than before.
Only the leader knows what a node has stored. If this program cannot ask the leader, --votes leaves that check
out. So give --credentials in a secure cluster.

Examples:
  raft-client health
  raft-client --endpoints 10.0.0.4 --timeout 5m health --votes")]
pub struct Health {
    /// Wait until every endpoint also votes, and has stored what was written before, for no longer than --timeout
    #[arg(long)]
    votes: bool,
}

impl Health {
    pub(super) async fn run(&self, client: &mut Client) -> Result<Output, ClientError> {
        if self.votes {
            client.wait_for_votes().await?;
        }
        let serving = client.health().await?;
        let lines: Vec<_> = serving.iter().map(|it| format!("{it} SERVING")).collect();
        Ok(Output::line(lines.join("\n").as_bytes()))
    }
}
