//! `raft-client LIST [prefix]`

use std::ffi::OsString;

use clap::Args;
use wire::raft::ResultKind;

use super::output::{Output, joined, key, output_of, print};
use crate::Client;
use crate::ClientError;

/// The last line of an answer begins like this when there are more keys; no key contains spaces. The query for the
/// next keys follows.
const MORE: &[u8] = b"-- more: ";

/// Prints all keys, or those with a prefix, one on each line in the order of their bytes
#[derive(Debug, Args)]
#[command(after_help = "\
The state machine gives a bounded number of keys at a time, and is asked until there are no more: what was \
there all the while is listed. If the exit code is not 0, the list is not complete. --timeout is for each \
answer.

Examples:
  raft-client LIST
  raft-client LIST pizza
  raft-client LIST pizza --after pizzatoppings")]
pub struct List {
    /// The prefix of the keys; without it, all keys
    prefix: Option<OsString>,

    /// Only keys after this one
    #[arg(long, value_name = "KEY")]
    after: Option<OsString>,

    /// Accept one node's own state, which may be old; its index goes to standard error
    #[arg(long)]
    stale: bool,
}

impl List {
    pub(crate) fn query(&self) -> Result<Vec<u8>, ClientError> {
        let mut words = vec!["LIST".into()];
        if let Some(prefix) = self.prefix.as_deref().filter(|prefix| !prefix.is_empty()) {
            words.push(key(prefix)?);
        }
        if let Some(after) = &self.after {
            words.extend(["after".into(), key(after)?]);
        }
        Ok(joined(&words))
    }

    /// Runs `raft-client LIST`. The key-value store answers with one page of keys, and with the query for the next page. Prints page after
    /// page, until the list ends or the reader closes the output.
    pub(super) async fn run(&self, client: &mut Client) -> Result<Output, ClientError> {
        let mut query = self.query()?;
        let (mut output, mut index) = (Output::default(), u64::MAX);
        loop {
            let reply = client.query(query.clone().into(), self.stale).await?;
            if reply.kind() != ResultKind::Ok {
                return output_of(reply.kind(), &reply.data, Output::line);
            }
            // A stale read may be out of date, so the user is told the log index of the oldest page. A watch after it misses nothing.
            if self.stale {
                index = index.min(reply.applied_index);
                output.stderr = format!("[STALE] as of index {index}\n").into_bytes();
            }
            let (keys, next) = page(&reply.data);
            // Each page is printed at once, because all keys together may not fit into memory. An empty page prints nothing.
            // `print` returns false if the reader has closed the pipe.
            let is_still_read = keys.is_empty() || print(&[keys, b"\n"].concat())?;
            match next {
                Some(next) if next == query => {
                    let sentence =
                        "the state machine answers the same again, and the list has no end";
                    return Err(ClientError::Invalid(sentence.to_owned()));
                }
                Some(next) if is_still_read => query = next.to_vec(),
                _ => return Ok(output),
            }
        }
    }
}

/// Splits an answer into the lines with keys and the query for the next keys.
fn page(answer: &[u8]) -> (&[u8], Option<&[u8]>) {
    let last = answer.iter().rposition(|byte| *byte == b'\n');
    let last_line = last.map_or(0, |end| end + 1);
    match answer[last_line..].strip_prefix(MORE) {
        Some(next) => (&answer[..last.unwrap_or(0)], Some(next)),
        None => (answer, None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_ends_with_the_query_for_the_next_one() {
        assert_eq!(page(b""), (&b""[..], None));
        assert_eq!(page(b"a\nb"), (&b"a\nb"[..], None));
        assert_eq!(
            page(b"a\nb\n-- more: LIST after b"),
            (&b"a\nb"[..], Some(&b"LIST after b"[..]))
        );
        assert_eq!(page(b"-- more: LIST"), (&b""[..], Some(&b"LIST"[..])));
    }
}
