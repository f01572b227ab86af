//! The commands, as plain functions on a store.
//!
//! | entry | result |
//! | --- | --- |
//! | `PUT key value` | sets the key; the result is one word |
//! | `DELETE key` | removes the key; not found when it is not there |
//! | `CAS key old new` | sets the key to `new` if its value is `old`; rejected if it has another value, not found if the key does not exist |
//! | `INCR key [n]` | adds `n`, or 1, to the number in the key, and answers with the sum; a key that is not there counts as 0 |
//! | `SETEX key time value` | sets the key, and removes it after this time |
//! | `TTL key` | answers with the seconds until the key ends, such as `29.412`; -1 if it does not end |
//! | `LOCK key time [holder]` | gives the key to one client for this time, and answers with a token; rejected if the key exists |
//! | `RENEW key token time` | gives it for at least this time from now on; rejected if the token is not the holder's |
//! | `UNLOCK key token` | removes the key; rejected likewise |
//!
//! | query | answer |
//! | --- | --- |
//! | `GET key` | the value |
//! | `LIST [prefix]` | the keys with this prefix, in order of their bytes, one on each line |
//! | `LIST [prefix] after key` | the same, but only keys after `key` |
//!
//! | watch | events |
//! | --- | --- |
//! | `WATCH [prefix]` | every change of a key with this prefix, as `PUT key value` or `DELETE key` |
//!
//! PUT, CAS, INCR, SETEX and LOCK all appear as `PUT`, even when the value did not change, and the end of a key as
//! `DELETE`. A command that was refused or found nothing does not appear.
//!
//! The verb is one word in upper or lower case. The key is one word of any bytes except white space. The value of a
//! PUT is everything after the single space that follows the key: any bytes, or none. The two values of a CAS are
//! single words or JSON strings in double quotes: `CAS key "an old value" "a new one"`. Numbers are whole 64-bit
//! numbers in decimal digits. A time is a whole number of seconds, or has a unit: `500ms`, `30s`, `5m`, `12h`, `7d`.
//!
//! A PUT takes the end of a key away; CAS and INCR leave it. Times count by the log ([`end_keys`]). That is why TTL is an
//! entry: a query has no time of its own.
//!
//! SETEX, TTL, LOCK, RENEW and UNLOCK came with version 2 of the store. Until that is in force ([`Entry::version`]), they
//! are unknown, as they are to the older programs that may still run on other nodes.
//!
//! A LIST returns at most [`MAX_LIST_KEYS`] keys and [`MAX_LIST_BYTES`] bytes. If there are more keys, the last line
//! is `-- more: LIST prefix after key`, which contains the query for the next keys. It cannot be a key, because keys
//! contain no spaces. Each query sees the state at its own time.

mod command;
mod ends;
mod list;
mod lock;
mod operand;
#[cfg(test)]
mod tests;
mod watch;

use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Bytes;
use state_machine_sdk::stored::{Changes, Keys};
use state_machine_sdk::{Entry, Outcome, StorageError};
use tracing::debug;

use command::Action;
pub use command::parse_command;
pub use ends::{MAX_ENDING_BYTES, MAX_ENDING_KEYS, end_keys};
pub use list::{MAX_LIST_BYTES, MAX_LIST_KEYS};
use operand::number;
pub use watch::{delete_event, parse_watch, put_event, watch};

/// The name of its snapshots.
pub const FORMAT: &str = "leeky-kv-1";

/// The longest key, in bytes.
pub const MAX_KEY_BYTES: usize = 4096;

/// The result of a PUT. It does not repeat the value: results are written to disk, sent back and kept for retries,
/// and the client knows the value.
const SET: &[u8] = b"Success!";

/// How many bytes of a client's input an error repeats.
const SHOWN_BYTES: usize = 40;

/// The versions of the store's behaviour (rule: version in force).
pub const VERSIONS: RangeInclusive<u32> = 1..=2;

/// The verbs that came with version 2.
const VERBS_OF_VERSION_2: [&[u8]; 5] = [b"SETEX", b"TTL", b"LOCK", b"RENEW", b"UNLOCK"];

/// The verbs of the first version. All replicas must answer nonsense with the same sentence, so this text never changes.
const VERBS: &str = "PUT key value, DELETE key, CAS key old new, INCR key [n], and as queries GET key, \
                     LIST [prefix], and as a watch WATCH [prefix]";

/// The outcome for the client, or the failure of the storage.
type Executed = Result<Outcome, StorageError>;

/// A query.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Query<'a> {
    /// The value of a key.
    Get {
        /// The key.
        key: &'a [u8],
    },
    /// Keys, in order.
    List {
        /// The prefix of the keys; it may be empty.
        prefix: &'a [u8],
        /// Only keys after this one.
        after: Option<&'a [u8]>,
    },
}

/// Applies the command of one committed log entry to the key-value store. An invalid command is rejected with a message, which
/// is part of the replicated outcome. So do not change these messages: replicas of different versions would disagree.
///
/// # Errors
/// When the store fails.
pub fn execute(store: &mut dyn Changes, entry: &Entry, command: &[u8]) -> Executed {
    // Until the cluster has switched to the version that added a verb, reject it exactly as older replicas do.
    if let Some(verb) = verb_of_later_version(entry, command) {
        return Ok(Outcome::Rejected(unknown(verb)));
    }
    let (key, action) = match parse_command(command) {
        Ok(parsed) => parsed,
        Err(sentence) => return Ok(Outcome::Rejected(sentence)),
    };
    // Expiry counts from the entry's timestamp, which is the same on every replica.
    let expiry_after = |time_ms| {
        entry
            .log_time
            .saturating_add(Duration::from_millis(time_ms))
    };
    match action {
        // `None`: the key does not expire.
        Action::Put { value } => set(store, key, value, None),
        // SETEX. The number of keys with an expiry is limited.
        Action::PutFor { .. } if !ends::has_room_for_expiry(store, key) => {
            Ok(too_many_expiring_keys())
        }
        Action::PutFor { time_ms, value } => set(store, key, value, Some(expiry_after(time_ms))),
        Action::Delete => Ok(match delete(store, key)? {
            true => Outcome::ok([b"Success! Deleted \"", key, b"\""].concat()),
            false => not_found(key),
        }),
        Action::CompareAndSwap { old, new } => compare_and_swap(store, key, &old, &new),
        Action::Increment { by } => increment(store, key, by),
        Action::TimeToLive => time_to_live(store, key, entry.log_time),
        Action::Lock { time_ms, holder } => {
            // The entry's index becomes the lock's token.
            lock::lock(store, key, holder, entry.index, expiry_after(time_ms))
        }
        Action::Renew { token, time_ms } => {
            lock::renew(store, key, token, Some(expiry_after(time_ms)))
        }
        // `renew` without a new expiry releases the lock.
        Action::Unlock { token } => lock::renew(store, key, token, None),
    }
}

/// PUT and SETEX: sets a key, and the log time at which it ends. `None`: it does not end, even if it did before.
fn set(store: &mut dyn Changes, key: &[u8], value: &[u8], end: Option<Duration>) -> Executed {
    put(store, key, value)?;
    store.set_timer(key, end);
    Ok(Outcome::Ok(Bytes::from_static(SET)))
}

/// CAS: sets a key to `new` if its value is `old`.
fn compare_and_swap(store: &mut dyn Changes, key: &[u8], old: &[u8], new: &[u8]) -> Executed {
    let Some(present) = store.get(key)? else {
        return Ok(not_found(key));
    };
    if present != old {
        let (present, old) = (shown_and_measured(&present), shown_and_measured(old));
        let key = shown(key);
        let sentence = format!("Key {key} holds {present}, and not {old}: nothing was changed");
        return Ok(Outcome::Rejected(sentence));
    }
    put(store, key, new)?;
    let result = [b"Success! Set \"", key, b"\" to: \"", new, b"\""];
    Ok(Outcome::ok(result.concat()))
}

/// TTL: the seconds from the log time `now` until the key ends; -1 if it does not end.
fn time_to_live(store: &dyn Keys, key: &[u8], now: Duration) -> Executed {
    Ok(match store.timer(key) {
        Some(end) => {
            let left_ms = end.saturating_sub(now).as_millis();
            Outcome::ok(format!("{}.{:03}", left_ms / 1000, left_ms % 1000))
        }
        None if store.get(key)?.is_some() => Outcome::ok("-1"),
        None => not_found(key),
    })
}

/// The verb, if it came with a later version than the one in force.
fn verb_of_later_version<'a>(entry: &Entry, command: &'a [u8]) -> Option<&'a [u8]> {
    if entry.version >= 2 {
        return None;
    }
    let (verb, _) = split_word(command);
    let is_verb = |later: &&[u8]| verb.eq_ignore_ascii_case(later);
    VERBS_OF_VERSION_2.iter().any(is_verb).then_some(verb)
}

/// Sets a key, and tells those who watch it.
fn put(store: &mut dyn Changes, key: &[u8], value: &[u8]) -> Result<(), StorageError> {
    let length = value.len();
    debug!("[STATEMACHINE] [PUT] {} ({length} bytes)", shown(key));
    store.put(key, value)?;
    store.emit(put_event(key, value));
    Ok(())
}

/// Removes a key, and tells those who watch it. Returns whether it existed.
fn delete(store: &mut dyn Changes, key: &[u8]) -> Result<bool, StorageError> {
    let found = store.delete(key)?;
    let name = if found { "DELETE" } else { "DELETE-X" };
    debug!("[STATEMACHINE] [{name}] {}", shown(key));
    if found {
        store.emit(delete_event(key));
    }
    Ok(found)
}

fn too_many_expiring_keys() -> Outcome {
    Outcome::Rejected(format!(
        "there is no room for another key that ends: {MAX_ENDING_KEYS} keys, or {MAX_ENDING_BYTES} bytes of keys, wait \
         for their end. Nothing was changed"
    ))
}

/// INCR: adds `by` to the number under `key`. A missing key counts as 0. Changes nothing if the value is no number
/// or the sum is too large.
fn increment(store: &mut dyn Changes, key: &[u8], by: i64) -> Executed {
    let (min, max) = (i64::MIN, i64::MAX);
    let present = store.get(key)?.unwrap_or(Bytes::from_static(b"0"));
    let Some(from) = number(&present) else {
        let (key, present) = (shown(key), shown_and_measured(&present));
        return Ok(Outcome::Rejected(format!(
            "Key {key} holds {present}, which is no whole number from {min} to {max}: nothing was changed"
        )));
    };
    let Some(sum) = from.checked_add(by) else {
        let key = shown(key);
        return Ok(Outcome::Rejected(format!(
            "Key {key} holds {from}, and with {by} added it would not be between {min} and {max}: nothing \
             was changed"
        )));
    };
    let sum = sum.to_string();
    put(store, key, sum.as_bytes())?;
    Ok(Outcome::ok(sum))
}

/// Answers one query.
///
/// # Errors
/// When the store fails.
pub fn query(store: &dyn Keys, query: &[u8]) -> Executed {
    match parse_query(query) {
        Ok(Query::Get { key }) => {
            let value = store.get(key)?;
            let event = if value.is_some() { "GET" } else { "GET-X" };
            debug!("[STATEMACHINE] [{event}] {}", shown(key));
            Ok(value.map_or_else(|| not_found(key), Outcome::Ok))
        }
        Ok(Query::List { prefix, after }) => Ok(list::list(store, prefix, after)),
        Err(sentence) => Ok(Outcome::Rejected(sentence)),
    }
}

/// Parses a read-only query of the key-value store: `GET key`, or `LIST`. A client can send three kinds of request: a query, a
/// command that becomes a log *entry*, and a watch. A verb of one of the other two kinds is refused with a hint.
///
/// # Errors
/// A sentence for the client: what was wrong, and how to write it.
pub fn parse_query(query: &[u8]) -> Result<Query<'_>, String> {
    let (verb, rest) = split_word(query);
    match verb.to_ascii_uppercase().as_slice() {
        b"GET" => {
            let key = checked_key("GET key", rest)?;
            Ok(Query::Get { key })
        }
        b"LIST" => list::parse(rest.unwrap_or_default()),
        // TTL changes nothing, but it needs the current time, and only a log entry has a replicated timestamp.
        b"TTL" => Err("TTL counts by the time of its own entry: send it as an entry".to_owned()),
        b"PUT" | b"DELETE" | b"CAS" | b"INCR" | b"SETEX" | b"LOCK" | b"RENEW" | b"UNLOCK" => {
            let verb = String::from_utf8_lossy(verb).to_ascii_uppercase();
            Err(format!(
                "{verb} changes the state, so it is an entry and no query: send it as an entry"
            ))
        }
        b"WATCH" => Err(no_watch("query")),
        _ => Err(unknown(verb)),
    }
}

fn no_watch(sent_as: &str) -> String {
    format!(
        "WATCH tells of changes as they come, so it is a watch and no {sent_as}: raft-client WATCH"
    )
}

/// Splits at the first space: the bytes before it, and the bytes after it if there is a space.
fn split_word(bytes: &[u8]) -> (&[u8], Option<&[u8]>) {
    let mut parts = bytes.splitn(2, |byte| *byte == b' ');
    (parts.next().unwrap_or_default(), parts.next())
}

fn checked_key<'a>(usage: &str, rest: Option<&'a [u8]>) -> Result<&'a [u8], String> {
    let key = rest.unwrap_or_default();
    check_key(usage, key)?;
    Ok(key)
}

/// Refuses a key that is missing, too long, or has white space in it. `usage` is how to write the command.
fn check_key(usage: &str, key: &[u8]) -> Result<(), String> {
    if key.is_empty() {
        return Err(format!(
            "there is no key: write {usage}, with one space between the words"
        ));
    }
    if key.len() > MAX_KEY_BYTES {
        let length = key.len();
        return Err(format!(
            "the key has {length} bytes, and may have {MAX_KEY_BYTES}"
        ));
    }
    if key.iter().any(u8::is_ascii_whitespace) {
        return Err(format!(
            "the key {} has white space in it: write {usage}",
            shown(key)
        ));
    }
    Ok(())
}

/// Checks a prefix: it may be empty, and otherwise follows the rules for keys.
fn check_prefix(usage: &str, prefix: &[u8]) -> Result<(), String> {
    if prefix.len() > MAX_KEY_BYTES || prefix.iter().any(u8::is_ascii_whitespace) {
        return Err(format!(
            "no key begins with {}, for a key has no white space in it and {MAX_KEY_BYTES} bytes \
             at the most: write {usage}",
            shown(prefix)
        ));
    }
    Ok(())
}

fn unknown(verb: &[u8]) -> String {
    if verb.is_empty() {
        return format!("there is no verb at the beginning: this state machine knows {VERBS}");
    }
    format!(
        "the verb {} is unknown: this state machine knows {VERBS}",
        shown(verb)
    )
}

fn not_found(key: &[u8]) -> Outcome {
    let key = String::from_utf8_lossy(key);
    Outcome::NotFound(format!("Key \"{key}\" was not found"))
}

/// A client's input, quoted, shortened, and without control characters.
pub(crate) fn shown(bytes: &[u8]) -> String {
    let cut = bytes.get(..SHOWN_BYTES).unwrap_or(bytes);
    let dots = if cut.len() < bytes.len() { "..." } else { "" };
    format!("\"{}{dots}\"", String::from_utf8_lossy(cut).escape_debug())
}

/// Like `shown`, with the length if the input was shortened.
fn shown_and_measured(bytes: &[u8]) -> String {
    if bytes.len() <= SHOWN_BYTES {
        return shown(bytes);
    }
    format!("{} ({} bytes)", shown(bytes), bytes.len())
}
