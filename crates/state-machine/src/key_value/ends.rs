//! Keys that end by themselves (rule: ends by the log).
//!
//! An end is the timer of a key, which is a log time. Before the store runs the first entry that has reached it, it removes the key, so no command
//! and no query ever has to compare times.

use state_machine_sdk::stored::{Changes, Keys};
use state_machine_sdk::{Entry, MAX_BATCH_ENTRIES, StorageError, WATCH_HISTORY_EVENTS};

/// How many keys may have an end at the same time. All of them may end with one entry, for which clients wait.
pub const MAX_ENDING_KEYS: usize = 1 << 16;

// All watches end if the events of one batch do not fit into the history. Each of its entries may set one more key that ends in it.
const _: () = assert!(MAX_ENDING_KEYS + 2 * MAX_BATCH_ENTRIES as usize <= WATCH_HISTORY_EVENTS);

/// How many bytes these keys may have together. If they all end with one entry, a watch must still be able to tell of
/// them in one message.
pub const MAX_ENDING_BYTES: usize = 8 << 20;

/// The longest time to live, in milliseconds: a hundred years.
const MAX_TIME_MS: u64 = 100 * 365 * 24 * 3_600_000;

/// Whether this key may have an end.
pub(super) fn has_room_for_expiry(store: &dyn Keys, key: &[u8]) -> bool {
    let room = store.timer_count() < MAX_ENDING_KEYS
        && store.timer_bytes().saturating_add(key.len()) <= MAX_ENDING_BYTES;
    room || store.timer(key).is_some()
}

/// Removes all keys that have ended at the log time of this entry. The SDK calls this before the first entry that has reached the
/// first end, so that all replicas do it at the same place.
///
/// # Errors
/// When the store fails.
pub fn end_keys(store: &mut dyn Changes, entry: &Entry) -> Result<(), StorageError> {
    while let Some((end, key)) = store.first_timer()
        && end <= entry.log_time
    {
        let key = key.to_vec();
        super::delete(store, &key)?;
    }
    Ok(())
}

/// Parses a time to live such as `30`, `500ms` or `7d`, and returns it in milliseconds. A number without a unit means seconds.
/// Zero, and times above `MAX_TIME_MS` (100 years), are refused.
///
/// # Errors
/// A sentence for the client.
pub(super) fn parse_time(word: &[u8]) -> Result<u64, String> {
    let text = std::str::from_utf8(word).unwrap_or_default();
    let digits = text.trim_end_matches(|letter: char| letter.is_ascii_alphabetic());
    let unit_ms = match &text[digits.len()..] {
        "ms" => Some(1),
        "" | "s" => Some(1000),
        "m" => Some(60_000),
        "h" => Some(3_600_000),
        "d" => Some(24 * 3_600_000),
        _ => None,
    };
    let number = digits.parse::<u64>().ok();
    let time = number.zip(unit_ms).and_then(|(n, ms)| n.checked_mul(ms));
    let time = time.filter(|time| (1..=MAX_TIME_MS).contains(time));
    time.ok_or_else(|| {
        format!(
            "{} is no time to live: write a whole number of seconds, or one with a unit, such as 500ms, 30s, 5m, 12h \
             or 7d, up to 36500d",
            super::shown(word)
        )
    })
}
