//! `raft-client CAS key old new`

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};

use clap::Args;

use super::output::{Output, key_command, put_entry};
use crate::Client;
use crate::ClientError;

/// Sets a key to a new value if it has the old one; exit code 1 when it has another value, or none
#[derive(Debug, Args)]
#[command(after_help = "\
A value of several words is one argument of the shell, in the shell's quotes. In the log it is a \
JSON string: CAS door \"wide open\" shut.

Examples:
  raft-client CAS door open shut
  raft-client CAS door 'wide open' shut")]
pub struct Cas {
    /// One word
    key: OsString,

    /// The value that the key must have
    #[arg(allow_hyphen_values = true)]
    old: OsString,

    /// The new value
    #[arg(allow_hyphen_values = true)]
    new: OsString,
}

impl Cas {
    /// The entry, with each value as one word or as a JSON string.
    pub(crate) fn entry(&self) -> Result<Vec<u8>, ClientError> {
        let values = [&self.old, &self.new].map(|value| OsString::from_vec(operand(value)));
        key_command("CAS", &self.key, &values)
    }

    pub(super) async fn run(&self, client: &mut Client) -> Result<Output, ClientError> {
        put_entry(client, self.entry()?).await
    }
}

/// Encodes the old or the new value of a compare-and-swap (CAS) command. The command is one text with spaces between its parts.
/// So a value stays unchanged only if it is one word. If it is empty, has white space, or begins with a quote, it is written as a
/// JSON string.
fn operand(value: &OsStr) -> Vec<u8> {
    let bytes = value.as_bytes();
    let is_one_word = !bytes.is_empty()
        && !bytes.starts_with(b"\"")
        && !bytes.iter().any(u8::is_ascii_whitespace);
    if is_one_word {
        return bytes.to_vec();
    }
    let mut quoted = vec![b'"'];
    for byte in bytes {
        match byte {
            b'"' | b'\\' => quoted.extend([b'\\', *byte]),
            0..0x20 => quoted.extend(format!("\\u{byte:04x}").bytes()),
            // Bytes that are not UTF-8 stay unchanged, as in a PUT.
            _ => quoted.push(*byte),
        }
    }
    quoted.push(b'"');
    quoted
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_that_are_no_words_become_json_strings() {
        let shown = |value: &[u8]| operand(OsStr::from_bytes(value));
        assert_eq!(shown(b"shut"), b"shut");
        assert_eq!(
            shown(b"a\"b\\c"),
            b"a\"b\\c",
            "a quote within a word is a letter"
        );
        assert_eq!(shown(b""), b"\"\"");
        assert_eq!(shown(b"wide open"), b"\"wide open\"");
        assert_eq!(shown(b"\"quoted\""), b"\"\\\"quoted\\\"\"");
        assert_eq!(shown(b"a\\ \"\n"), b"\"a\\\\ \\\"\\u000a\"");
        assert_eq!(shown(b"\xff \xfe"), b"\"\xff \xfe\"");
        for value in ["", "wide open", "\"\\\n\t\u{1}", "\"", "\u{e9} \u{1f355}"] {
            let quoted = operand(OsStr::new(value));
            let read: Option<String> = serde_json::from_slice(&quoted).ok();
            assert_eq!(read.as_deref(), Some(value), "as any JSON reader reads it");
        }
    }
}
