//! Locks: keys that one holder at a time may set (rules: a paused holder; a renewal counts when it is applied).
//!
//! The value of a lock is its token, and behind a space the words that name the holder. The token is the index of the
//! entry that gave the lock, so it is larger than all tokens before it. Whoever has the token may renew the lock or give
//! it back. Like every key, a lock can be read with GET, watched, and broken with DELETE.

use std::time::Duration;

use state_machine_sdk::Outcome;
use state_machine_sdk::stored::Changes;

use super::ends::have_room_for;
use super::{Executed, delete, no_room_to_end, put, shown, split_word};

/// LOCK: gives the lock `key` to a client until the log time `end`, if the key does not exist. The result is a token,
/// which the client needs to renew or unlock: the `index` of this log entry. The key's value is the token and the words
/// about the `holder`.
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
    if !have_room_for(store, key) {
        return Ok(no_room_to_end());
    }
    let token = index.to_string();
    put(store, key, &[token.as_bytes(), b" ", holder].concat())?;
    store.set_timer(key, Some(end));
    Ok(Outcome::ok(token))
}

/// RENEW and UNLOCK: if `token` is that of the lock's holder, lets the lock last until the log time `end`, or gives it
/// back if that is `None`. The lock never ends sooner than before: a renewal may arrive after a later, longer one.
pub(super) fn renew(
    store: &mut dyn Changes,
    key: &[u8],
    token: &[u8],
    end: Option<Duration>,
) -> Executed {
    let value = store.get(key)?.unwrap_or_default();
    let old_end = store.timer(key);
    // A lock is a key that ends, and whose value begins with the token.
    let is_held = old_end.is_some() && !token.is_empty() && split_word(&value).0 == token;
    if !is_held && !test_injects_bug!(AnyTokenRenews) {
        let (key, token) = (shown(key), shown(token));
        let sentence = format!("{key} is not locked with the token {token}: nothing was changed");
        return Ok(Outcome::Rejected(sentence));
    }
    if end.is_some() {
        store.set_timer(key, old_end.max(end));
    } else {
        delete(store, key)?;
    }
    Ok(Outcome::ok(""))
}
