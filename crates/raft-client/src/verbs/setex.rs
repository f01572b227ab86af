//! `raft-client SETEX key time value...`

use std::ffi::OsString;

use clap::Args;

use super::output::{Output, key_command, put_entry};
use crate::Client;
use crate::ClientError;

/// Sets a key of the key-value store, and removes it after a time
#[derive(Debug, Args)]
#[command(after_help = "\
A PUT of the same key takes the end away. Words are taken as PUT takes them. \
Only time in which the cluster has a leader counts.

Examples:
  raft-client SETEX oven 30m preheated
  raft-client SETEX order-17 500ms being baked")]
pub struct Setex {
    /// One word
    key: OsString,

    /// 30, 30s, 500ms, 5m, 12h, 7d
    time: OsString,

    /// Any words
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, required = true)]
    value: Vec<OsString>,
}

impl Setex {
    pub(crate) fn entry(&self) -> Result<Vec<u8>, ClientError> {
        let arguments = [std::slice::from_ref(&self.time), &self.value].concat();
        key_command("SETEX", &self.key, &arguments)
    }

    pub(super) async fn run(&self, client: &mut Client) -> Result<Output, ClientError> {
        client.wait_for_expiry_support().await?;
        put_entry(client, self.entry()?).await
    }
}
