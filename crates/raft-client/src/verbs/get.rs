//! `raft-client GET key`

use std::ffi::OsString;

use clap::Args;

use super::output::{Output, key_command};
use super::query::ask;
use crate::Client;
use crate::ClientError;

/// Prints the value of a key; exit code 1 when the key does not exist
#[derive(Debug, Args)]
#[command(after_help = "\
The value is printed as it was put, byte for byte; a line ends behind it only on a terminal.

Examples:
  raft-client GET pizzatoppings
  raft-client GET picture > picture.png")]
pub struct Get {
    /// One word
    key: OsString,

    /// Accept one node's own state, which may be old; its index goes to standard error
    #[arg(long)]
    stale: bool,
}

impl Get {
    pub(super) async fn run(&self, client: &mut Client) -> Result<Output, ClientError> {
        ask(client, key_command("GET", &self.key, &[])?, self.stale).await
    }
}
