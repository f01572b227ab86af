//! `raft-client query words...`

use std::ffi::OsString;

use clap::Args;

use super::output::{Output, joined, output_of};
use crate::Client;
use crate::ClientError;

/// Asks any state machine, without writing to the log, and prints its answer
#[derive(Debug, Args)]
#[command(after_help = "\
Words are joined by single spaces. Flags stand before the first word or behind the last one; what is between \
them, or follows --, is a word. The answer is printed as it is, and a line ends behind it only on a terminal.

Examples:
  raft-client query COUNT visitors
  raft-client query --stale COUNT visitors")]
pub struct Query {
    /// Accept one node's own state, which may be old; its index goes to standard error
    #[arg(long)]
    stale: bool,

    /// Any words
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, required = true)]
    words: Vec<OsString>,
}

impl Query {
    pub(super) async fn run(&self, client: &mut Client) -> Result<Output, ClientError> {
        ask(client, joined(&self.words), self.stale).await
    }
}

/// Sends a query; for a stale answer, also reports its index.
pub(super) async fn ask(
    client: &mut Client,
    query: Vec<u8>,
    stale: bool,
) -> Result<Output, ClientError> {
    let reply = client.query(query.into(), stale).await?;
    let mut output = output_of(reply.kind(), &reply.data, Output::bytes)?;
    if stale {
        let line = format!("[STALE] as of index {}\n", reply.applied_index);
        output.stderr.splice(0..0, line.into_bytes());
    }
    Ok(output)
}
