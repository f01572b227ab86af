//! Locks: keys that one holder at a time may set (rules: a paused holder; a renewal counts when it is applied).
//!
//! The value of a lock is its token, and behind a space the words that name the holder. The token is the index of the
//! entry that gave the lock, so it is larger than all tokens before it. Whoever has the token may renew the lock or give
//! it back. Like every key, a lock can be read with GET, watched, and broken with DELETE.

use std::time::Duration;

use state_machine_sdk::Outcome;
use state_machine_sdk::stored::Changes;

use super::ends::has_room_for_expiry;
use super::{Executed, delete, put, shown, split_word, too_many_expiring_keys};

/// The command LOCK: takes the lock `key` if that key does not exist. The lock expires at `end`, a time on the clock of the
/// replicated log. Returns a fencing token, which the client needs to renew or unlock: the `index` of this log entry. The key's
/// value is the token followed by `holder`, the client's free text about itself.
pub(super) fn lock(
    store: &mut dyn Changes,
    key: &[u8],
    holder: &[u8],
    index: u64,
    end: Duration,
) -> Executed {
    if let Some(value) = store.get(key)? {
        let (key, value) = (shown(key), shown(&value));
        return Ok(Outcome::Rejected(format!("{key} is locked: {value}")));
    }
    // The number of keys with an expiry is limited.
    if !has_room_for_expiry(store, key) {
        return Ok(too_many_expiring_keys());
    }
    let token = index.to_string();
    put(store, key, &[token.as_bytes(), b" ", holder].concat())?;
    store.set_timer(key, Some(end));
    Ok(Outcome::ok(token))
}

/// The commands RENEW and UNLOCK. Both are rejected unless `token` is the one that LOCK has returned for `key`. With
/// `Some(end)`, extends the lock until `end`, a time on the clock of the replicated log. With `None`, releases the lock.
pub(super) fn renew(
    store: &mut dyn Changes,
    key: &[u8],
    token: &[u8],
    end: Option<Duration>,
) -> Executed {
    let value = store.get(key)?.unwrap_or_default();
    let old_expiry = store.timer(key);
    // A lock is a key that has an expiry, and whose value begins with the token.
    let is_held = old_expiry.is_some() && !token.is_empty() && split_word(&value).0 == token;
    // `test_injects_bug!` is false except in tests that switch this check off on purpose.
    if !is_held && !test_injects_bug!(AnyTokenRenews) {
        let (key, token) = (shown(key), shown(token));
        let sentence = format!("{key} is not locked with the token {token}: nothing was changed");
        return Ok(Outcome::Rejected(sentence));
    }
    if end.is_some() {
        // Never shorten the lock: a delayed renewal may arrive after a newer and longer one.
        store.set_timer(key, old_expiry.max(end));
    } else {
        delete(store, key)?;
    }
    Ok(Outcome::ok(""))
}
