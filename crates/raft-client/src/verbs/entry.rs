//! `raft-client entry words...`

use std::ffi::OsString;

use clap::Args;

use super::output::{Output, joined, output_of, standard_input};
use crate::Client;
use crate::ClientError;

/// Puts an entry for any state machine into the log, and prints the state machine's answer
#[derive(Debug, Args)]
#[command(after_help = "\
Words are joined by single spaces. Flags stand before the first word or behind the last one; what is between \
them, or follows --, is a word. The answer is printed as it is, and a line ends behind it only on a terminal.

Examples:
  raft-client entry INCR visitors 1
  raft-client entry --stdin < entry.bin")]
pub struct Entry {
    /// Takes the entry from standard input, byte for byte
    #[arg(long, conflicts_with = "words")]
    stdin: bool,

    /// Any words
    #[arg(
        trailing_var_arg = true,
        allow_hyphen_values = true,
        required_unless_present = "stdin"
    )]
    words: Vec<OsString>,
}

impl Entry {
    pub(crate) fn bytes(&self) -> Result<Vec<u8>, ClientError> {
        if self.stdin {
            return standard_input();
        }
        Ok(joined(&self.words))
    }

    pub(super) async fn run(&self, client: &mut Client) -> Result<Output, ClientError> {
        let reply = client.put_entry(self.bytes()?.into()).await?;
        output_of(reply.kind(), &reply.data, Output::bytes)
    }
}
