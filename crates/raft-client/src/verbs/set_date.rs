//! `raft-client set-date`

use clap::Args;
use wire::date;

use super::output::Output;
use crate::Client;
use crate::ClientError;

/// Sets the date of the log by the clocks of the nodes, also if that is earlier
#[derive(Debug, Args)]
#[command(after_help = "\
Every entry of the log has a date, which follows the clocks of most voters and never goes back by \
itself. If those clocks were ahead, the date stands still until they have reached it again, and \
`raft-client status` says so. First set the clocks of the nodes right, and then give this order. The \
state machines see that the date goes back, and nothing else changes: sessions, locks and keys that \
end go by the time of the log, which no clock moves.

Example:
  raft-client set-date")]
pub struct SetDate {}

impl SetDate {
    pub(super) async fn run(&self, client: &mut Client) -> Result<Output, ClientError> {
        let reply = client.set_date().await?;
        let (before, now) = (date(reply.before_ms), date(reply.now_ms));
        let index = reply.index;
        let sentence = match reply.now_ms {
            // Another node leads now, and the old leader no longer knows the date.
            0 => format!("The date is set, and counts for the entries behind {index}"),
            _ => format!("The date was {before}. The entries behind {index} have {now}"),
        };
        Ok(Output::line(sentence.as_bytes()))
    }
}
