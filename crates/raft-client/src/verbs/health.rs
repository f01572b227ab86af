//! `raft-client health`

use clap::Args;

use super::output::Output;
use crate::Client;
use crate::ClientError;

/// Exits with 0 if the daemon at every endpoint takes requests. It does not check for a leader or a state machine
#[derive(Debug, Args)]
#[command(after_help = "\
A new node serves before it votes. If you replace one machine after the other, wait for its vote before you \
take the next one: until then, the cluster can lose no more nodes than before. \
With four nodes, or more than `Voters` (five), some are spares and never vote: then add --or-spare. \
Only the leader knows what a node has stored. If this program cannot ask the leader, --votes leaves that check \
out, and a spare does not count. So give --credentials in a secure cluster.

Examples:
  raft-client health
  raft-client --endpoints 10.0.0.4 --timeout 5m health --votes --or-spare")]
pub struct Health {
    /// Wait until every endpoint also votes, and has stored what was written before, for no longer than --timeout
    #[arg(long)]
    votes: bool,
    /// Also accept a node without a vote, if there are at least three voters, and all of them answer and have caught up
    #[arg(long, requires = "votes")]
    or_spare: bool,
}

impl Health {
    pub(super) async fn run(&self, client: &mut Client) -> Result<Output, ClientError> {
        if self.or_spare {
            client.wait_for_votes_or_spares().await?;
        } else if self.votes {
            client.wait_for_votes().await?;
        }
        let serving = client.health().await?;
        let lines: Vec<_> = serving.iter().map(|it| format!("{it} SERVING")).collect();
        Ok(Output::line(lines.join("\n").as_bytes()))
    }
}
