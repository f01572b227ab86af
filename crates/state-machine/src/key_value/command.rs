//! Reads the command in an entry.

use super::operand::{Value, number, two_operands};
use super::{check_key, checked_key, ends, no_watch, shown, split_word, unknown};

const INCR: &str = "INCR key [n]";
const SETEX: &str = "SETEX key time value";

/// What a command does to its key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action<'a> {
    /// Sets it to a value, which may be empty.
    Put { value: &'a [u8] },
    /// Removes it.
    Delete,
    /// Sets it to a new value if it has the old one.
    CompareAndSwap { old: Value<'a>, new: Value<'a> },
    /// Adds to the number in it. `by` may be negative.
    Increment { by: i64 },
    /// Sets it, and lets it end after this time.
    PutFor { time_ms: u64, value: &'a [u8] },
    /// Asks when it ends.
    TimeToLive,
    /// Takes it as a lock. `holder` are words about the client; there may be none.
    Lock { time_ms: u64, holder: &'a [u8] },
    /// Keeps the lock for this time from now on. `token` is the answer to the LOCK.
    Renew { token: &'a [u8], time_ms: u64 },
    /// Gives the lock back.
    Unlock { token: &'a [u8] },
}

/// Reads the command in a log entry, such as `PUT key value`: a verb, a key, and what the verb needs besides, with one
/// space between them. Returns the key, and what to do with it.
///
/// The verbs that only read (queries) and WATCH do not go through the log, and are refused with a hint.
///
/// # Errors
/// A sentence for the client: what was wrong, and how to write it.
pub fn parse_command(entry: &[u8]) -> Result<(&[u8], Action<'_>), String> {
    let (verb, arguments) = split_word(entry);
    let (key, rest) = arguments.map(split_word).unwrap_or_default();
    // Splits what follows the key into its first word and the remainder.
    let split_rest = || rest.map(split_word).unwrap_or_default();
    let action = match verb.to_ascii_uppercase().as_slice() {
        b"PUT" => {
            check_key("PUT key value", key)?;
            // A missing value is more likely a mistake than a wish to store an empty value.
            let usage = "PUT key value; a space after the key and nothing else sets an empty value";
            let value = rest.ok_or_else(|| no_value(key, usage))?;
            Action::Put { value }
        }
        b"DELETE" => return Ok((checked_key("DELETE key", arguments)?, Action::Delete)),
        b"TTL" => return Ok((checked_key("TTL key", arguments)?, Action::TimeToLive)),
        b"CAS" => {
            check_key("CAS key old new", key)?;
            let (old, new) = two_operands(rest.unwrap_or_default())?;
            Action::CompareAndSwap { old, new }
        }
        b"INCR" => {
            // The constants `INCR` and `SETEX` are usage texts for error messages, like the literals in the other arms.
            check_key(INCR, key)?;
            // Without a number, INCR adds 1.
            let by = rest.map_or(Ok(1), parse_increment)?;
            Action::Increment { by }
        }
        b"SETEX" => {
            check_key(SETEX, key)?;
            let (time, value) = split_rest();
            let time_ms = ends::parse_time(time)?;
            let value = value.ok_or_else(|| no_value(key, SETEX))?;
            Action::PutFor { time_ms, value }
        }
        b"LOCK" => {
            check_key("LOCK key time [holder]", key)?;
            // `time` is how long the lock lasts. `holder` is optional free text about its owner.
            let (time, holder) = split_rest();
            let (time_ms, holder) = (ends::parse_time(time)?, holder.unwrap_or_default());
            Action::Lock { time_ms, holder }
        }
        b"RENEW" => {
            check_key("RENEW key token time", key)?;
            // `token` is what LOCK has returned to the owner.
            let (token, time) = split_rest();
            let time_ms = ends::parse_time(time.unwrap_or_default())?;
            Action::Renew { token, time_ms }
        }
        b"UNLOCK" => {
            check_key("UNLOCK key token", key)?;
            let token = rest.unwrap_or_default();
            Action::Unlock { token }
        }
        b"GET" | b"LIST" => {
            let verb = String::from_utf8_lossy(verb).to_ascii_uppercase();
            return Err(format!(
                "{verb} reads and changes nothing, so it is a query and no entry: send it as a query"
            ));
        }
        b"WATCH" => return Err(no_watch("entry")),
        _ => return Err(unknown(verb)),
    };
    Ok((key, action))
}

fn no_value(key: &[u8], usage: &str) -> String {
    format!("there is no value for {}: write {usage}", shown(key))
}

fn parse_increment(word: &[u8]) -> Result<i64, String> {
    number(word).ok_or_else(|| {
        let (word, min, max) = (shown(word), i64::MIN, i64::MAX);
        format!(
            "{word} is no whole number from {min} to {max}: write {INCR}, such as INCR visits 5"
        )
    })
}
