//! `raft-client PUT key value...`

use std::ffi::OsString;
use std::io::{IsTerminal as _, stdout};
use std::os::unix::ffi::OsStrExt;

use bytes::Bytes;
use clap::Args;
use wire::raft::ResultKind;

use super::output::{Output, key_command, output_of, standard_input};
use crate::Client;
use crate::ClientError;

/// The key-value store's answer when the key was set. The answer does not repeat the value, because every node would
/// have to keep it with the result.
const SET: &[u8] = b"Success!";

/// If a value from standard input is longer than this, the client prints only its size to a terminal.
const SHOWN_BYTES_MAX: usize = 4096;

/// Sets a key of the key-value store to a value
#[derive(Debug, Args)]
#[command(after_help = "\
Words are joined by single spaces. Flags stand before the value or behind its last word. All between its first \
word and its last one belongs to the value, whatever it looks like, and so does all that follows --.

Examples:
  raft-client PUT pizzatoppings peporoni peppr cheddar anchoves onn it
  raft-client PUT job rsync --timeout 30 /from /to
  raft-client PUT picture --stdin < picture.png
  raft-client PUT option -- --stdin")]
pub struct Put {
    /// One word
    key: OsString,

    /// Takes the value from standard input, byte for byte
    ///
    /// The answer repeats the value, so add >/dev/null for a secret. On a terminal, it gives only the size of a long or binary value.
    #[arg(long, conflicts_with = "value")]
    stdin: bool,

    /// Any words
    #[arg(
        trailing_var_arg = true,
        allow_hyphen_values = true,
        required_unless_present = "stdin"
    )]
    value: Vec<OsString>,
}

impl Put {
    /// The entry: the verb, the key, and the value as it is.
    pub(crate) fn entry(&self) -> Result<Vec<u8>, ClientError> {
        if !self.stdin {
            return key_command("PUT", &self.key, &self.value);
        }
        let verb_and_key = key_command("PUT", &self.key, &[])?;
        Ok([verb_and_key, standard_input()?].join(&b' '))
    }

    pub(super) async fn run(&self, client: &mut Client) -> Result<Output, ClientError> {
        let entry = Bytes::from(self.entry()?);
        let reply = client.put_entry(entry.clone()).await?;
        // Print the answer of any other state machine unchanged.
        if reply.kind() == ResultKind::Ok && reply.data == SET {
            return Ok(Output::line(&self.sentence(&entry, stdout().is_terminal())));
        }
        output_of(reply.kind(), &reply.data, Output::line)
    }

    fn sentence(&self, entry: &[u8], is_for_terminal: bool) -> Vec<u8> {
        let key = self.key.as_bytes();
        let value = entry.get("PUT ".len() + key.len() + " ".len()..);
        let value = value.unwrap_or_default();
        let set = [b"Success! Set \"", key].concat();
        // The bytes of a file would fill the terminal, and could be commands for it.
        let is_text = |it: &str| it.chars().all(|it| !it.is_control() || it.is_whitespace());
        let is_short_text =
            || value.len() <= SHOWN_BYTES_MAX && str::from_utf8(value).is_ok_and(is_text);
        match self.stdin && is_for_terminal && !is_short_text() {
            true => [set, format!("\" to {} bytes", value.len()).into()].concat(),
            false => [&set[..], b"\" to: \"", value, b"\""].concat(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_terminal_does_not_get_the_bytes_of_a_file_back() {
        let (key, stdin, value) = ("k".into(), true, Vec::new());
        let put = Put { key, stdin, value };
        let said = |is_for_terminal| put.sentence(b"PUT k \x1bc", is_for_terminal);
        assert_eq!(said(true), b"Success! Set \"k\" to 2 bytes");
        assert_eq!(said(false), b"Success! Set \"k\" to: \"\x1bc\"");
        assert!(put.sentence(b"PUT k a\n", true).ends_with(b"to: \"a\n\""));
    }
}
