//! The query LIST: keys in order, a limited number at a time.

use std::ops::Bound;

use state_machine_sdk::Outcome;
use state_machine_sdk::stored::Keys;

use super::{Query, check_key, check_prefix};

/// Keys in one answer.
pub const MAX_LIST_KEYS: usize = 1000;

/// Bytes of one answer, without its last line.
pub const MAX_LIST_BYTES: usize = 1 << 20;

const USAGE: &str = "LIST, LIST prefix, LIST after key, or LIST prefix after key";

/// Reads the words after the verb.
///
/// # Errors
/// A sentence for the client.
pub(super) fn parse(words: &[u8]) -> Result<Query<'_>, String> {
    let mut split = words.split(|byte| *byte == b' ');
    let words = [split.next(), split.next(), split.next(), split.next()];
    let (prefix, after) = match words {
        [prefix, None, ..] => (prefix.unwrap_or_default(), None),
        [Some(word), Some(key), None, _] if is_after(word) => (&b""[..], Some(key)),
        [Some(prefix), Some(word), Some(key), None] if is_after(word) => (prefix, Some(key)),
        _ => return Err(format!("these words mean nothing together: write {USAGE}")),
    };
    if let Some(after) = after {
        check_key(USAGE, after)?;
    }
    check_prefix(USAGE, prefix)?;
    Ok(Query::List { prefix, after })
}

fn is_after(word: &[u8]) -> bool {
    word.eq_ignore_ascii_case(b"after")
}

/// Answers LIST: the keys that begin with `prefix` and come after the key `after`, in order, one on each line. If they
/// are too many for one answer, a last line contains the query for the next ones.
pub(super) fn list(store: &dyn Keys, prefix: &[u8], after: Option<&[u8]>) -> Outcome {
    // `after` is the last key of the previous page. If it sorts before `prefix`, it excludes nothing.
    let from = match after {
        Some(after) if after >= prefix => Bound::Excluded(after),
        _ => Bound::Included(prefix),
    };
    let keys = store.walk(from).take_while(|key| key.starts_with(prefix));
    let (mut lines, mut last_key) = (Vec::new(), &b""[..]);
    for (count, key) in keys.enumerate() {
        if count == MAX_LIST_KEYS || lines.len() + b"\n".len() + key.len() > MAX_LIST_BYTES {
            // The page is full. This line cannot be mistaken for a key, because keys contain no spaces.
            let space: &[u8] = if prefix.is_empty() { b"" } else { b" " };
            for part in [b"\n-- more: LIST ", prefix, space, b"after ", last_key] {
                lines.extend_from_slice(part);
            }
            break;
        }
        if count > 0 {
            lines.push(b'\n');
        }
        lines.extend_from_slice(key);
        last_key = key;
    }
    Outcome::ok(lines)
}
