//! `raft-client INCR key [n]`

use std::ffi::OsString;

use clap::Args;

use super::output::{Output, key_command, put_entry};
use crate::Client;
use crate::ClientError;

/// Adds to the number in a key, and prints the sum; exit code 1 when the value is not a number
#[derive(Debug, Args)]
#[command(after_help = "\
A key that is not there counts as 0. Numbers are whole ones of 64 bits.

Examples:
  raft-client INCR visitors
  raft-client INCR visitors -5")]
pub struct Incr {
    /// One word
    key: OsString,

    /// The number to add; without it, 1
    #[arg(allow_negative_numbers = true)]
    n: Option<i64>,
}

impl Incr {
    pub(crate) fn entry(&self) -> Result<Vec<u8>, ClientError> {
        let n = self.n.map(|n| n.to_string().into());
        key_command("INCR", &self.key, n.as_slice())
    }

    pub(super) async fn run(&self, client: &mut Client) -> Result<Output, ClientError> {
        put_entry(client, self.entry()?).await
    }
}
