//! `raft-client WATCH [prefix]`

use std::ffi::OsString;

use clap::Args;
use serde::{Serialize, Serializer};
use serde_json::Value;

use super::output::{Output, key_command, print};
use crate::Client;
use crate::ClientError;
use client_library::basics::hex;

/// Prints every change of the keys with a prefix as soon as it is applied, one on each line
#[derive(Debug, Args)]
#[command(after_help = "\
A line is the index of the entry in the log and what it did: `17 PUT key value` or `18 DELETE key` \
(CAS and INCR are told as PUT). Control characters are escaped; --json has the bytes as they are. \
Each change is told once and in the order of the log. When a node dies the watch goes on at another \
endpoint where it was; if none is found within --timeout, it ends with the exit code for that.

The nodes keep the changes of late only. To miss nothing, read first with --stale, which prints an index, \
and watch from the index after it. An index that is no longer kept is exit code 18, and one that lies ahead \
of the cluster's log, such as one of another cluster, is exit code 15. Ctrl-C ends a watch.

Examples:
  raft-client WATCH
  raft-client WATCH pizza --from 4711
  raft-client watch pizza --json --count 10")]
pub struct Watch {
    /// The prefix of the keys; without it, all keys
    prefix: Option<OsString>,

    /// Begin with the changes at this index of the log; 0: begin now, as far as the node knows the log
    #[arg(long, value_name = "INDEX", default_value_t = 0)]
    from: u64,

    /// Print a JSON object on each line: index, kind, key, and for PUT value (key_hex, value_hex if not UTF-8)
    #[arg(long)]
    json: bool,

    /// End after so many changes, even if the same index has more, as when keys expire together
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
}

/// One change as JSON, by the index of its entry. The key-value store tells of keys. Other state machines have changes of their
/// own form, which stay whole.
struct Line<'a>(u64, &'a [u8]);

impl Serialize for Line<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let kind = |kind: &str| ("kind".to_owned(), Value::from(kind));
        let mut parts = vec![("index".to_owned(), Value::from(self.0))];
        if let Some(put) = self.1.strip_prefix(b"PUT ") {
            let mut words = put.splitn(2, |byte| *byte == b' ');
            let key = text("key", words.next().unwrap_or_default());
            let value = text("value", words.next().unwrap_or_default());
            parts.extend([kind("PUT"), key, value]);
        } else if let Some(key) = self.1.strip_prefix(b"DELETE ") {
            parts.extend([kind("DELETE"), text("key", key)]);
        } else {
            parts.push(text("event", self.1));
        }
        serializer.collect_map(parts)
    }
}

/// A text with its name. Bytes need not be UTF-8: then they are hexadecimal digits, and the name says it.
fn text(name: &str, bytes: &[u8]) -> (String, Value) {
    match std::str::from_utf8(bytes) {
        Ok(text) => (name.to_owned(), text.into()),
        Err(_) => (format!("{name}_hex"), hex(bytes).into()),
    }
}

impl Watch {
    pub(crate) fn query(&self) -> Result<Vec<u8>, ClientError> {
        match &self.prefix {
            Some(prefix) if !prefix.is_empty() => key_command("WATCH", prefix, &[]),
            _ => Ok(b"WATCH".into()),
        }
    }

    /// Runs `raft-client WATCH`: prints every change of the keys, until the person interrupts, `--count` changes are printed, or the reader of
    /// the output has closed it.
    pub(super) async fn run(&self, client: &mut Client) -> Result<Output, ClientError> {
        let mut left = self.count.unwrap_or(u64::MAX);
        let mut watch = client.watch(self.query()?.into(), self.from);
        let interrupted = tokio::signal::ctrl_c();
        tokio::pin!(interrupted);
        loop {
            let changes = tokio::select! {
                // Ctrl-C is checked first, so that it works even if changes arrive without a pause.
                biased;
                _ = &mut interrupted => return Ok(Output::default()),
                changes = watch.next() => changes?,
            };
            let mut events = changes.events.iter();
            while let Some(event) = events.next() {
                // `print` returns false if the reader has closed the pipe.
                let is_still_read = print(&self.line(changes.index, event))?;
                left -= 1;
                if left == 0 && events.len() > 0 {
                    let (more, index) = (events.len(), changes.index);
                    let note = format!(
                        "--count has left out {more} of the changes at index {index}: to see them, use --from {index}\n"
                    );
                    return Ok(Output {
                        stderr: note.into_bytes(),
                        ..Output::default()
                    });
                }
                if !is_still_read || left == 0 {
                    return Ok(Output::default());
                }
            }
        }
    }

    /// The line that is printed for one change (`event`) by the log entry at `index`: a JSON object with `--json`, or else the index and the
    /// text of the change, in which control characters are escaped.
    fn line(&self, index: u64, event: &[u8]) -> Vec<u8> {
        if self.json {
            // Numbers and strings can always be written as JSON.
            let mut line = serde_json::to_vec(&Line(index, event)).unwrap_or_default();
            line.push(b'\n');
            return line;
        }
        let mut line = format!("{index} ");
        for c in String::from_utf8_lossy(event).chars() {
            if c.is_control() {
                line.extend(c.escape_default());
            } else {
                line.push(c);
            }
        }
        line.push('\n');
        line.into_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(json: bool, event: &[u8]) -> String {
        let watch = Watch {
            prefix: None,
            from: 0,
            json,
            count: None,
        };
        String::from_utf8_lossy(&watch.line(7, event)).into_owned()
    }

    #[test]
    fn one_change_is_one_line() {
        assert_eq!(line(false, b"PUT k two words"), "7 PUT k two words\n");
        assert_eq!(
            line(false, b"PUT k a\nb\x1b[2J"),
            "7 PUT k a\\nb\\u{1b}[2J\n"
        );
        assert_eq!(line(false, b"DELETE k"), "7 DELETE k\n");
    }

    #[test]
    fn json_has_the_bytes_as_they_are() {
        assert_eq!(
            line(true, b"PUT k a\nb c"),
            "{\"index\":7,\"kind\":\"PUT\",\"key\":\"k\",\"value\":\"a\\nb c\"}\n"
        );
        assert_eq!(
            line(true, b"PUT \xff \xfe"),
            "{\"index\":7,\"kind\":\"PUT\",\"key_hex\":\"ff\",\"value_hex\":\"fe\"}\n"
        );
        assert_eq!(
            line(true, b"DELETE k"),
            "{\"index\":7,\"kind\":\"DELETE\",\"key\":\"k\"}\n"
        );
        assert_eq!(
            line(true, b"PUT k "),
            "{\"index\":7,\"kind\":\"PUT\",\"key\":\"k\",\"value\":\"\"}\n"
        );
        assert_eq!(line(true, b"+5"), "{\"index\":7,\"event\":\"+5\"}\n");
    }
}
