//! `raft-client DELETE key`

use std::ffi::OsString;

use clap::Args;

use super::output::{Output, key_command, put_entry};
use crate::Client;
use crate::ClientError;

/// Deletes a key of the key-value store; exit code 1 when the key does not exist
#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  raft-client DELETE pizzatoppings")]
pub struct Delete {
    /// One word
    key: OsString,
}

impl Delete {
    pub(super) async fn run(&self, client: &mut Client) -> Result<Output, ClientError> {
        put_entry(client, key_command("DELETE", &self.key, &[])?).await
    }
}
