//! `raft-client TTL key`

use std::ffi::OsString;

use clap::Args;

use super::output::{Output, key_command, put_entry};
use crate::Client;
use crate::ClientError;

/// Prints in how many seconds a key ends, or -1 if it does not end; exit code 1 when it does not exist
#[derive(Debug, Args)]
#[command(after_help = "\
The log measures the time, so this is an entry in the log.

Example:
  raft-client TTL oven")]
pub struct Ttl {
    /// One word
    key: OsString,
}

impl Ttl {
    pub(super) async fn run(&self, client: &mut Client) -> Result<Output, ClientError> {
        client.wait_for_expiry_support().await?;
        put_entry(client, key_command("TTL", &self.key, &[])?).await
    }
}
