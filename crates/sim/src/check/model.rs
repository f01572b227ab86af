//! A key-value store that is so simple that one can see that it is correct. The checkers run the committed
//! entries on it and compare the result.

use std::collections::BTreeMap;

use bytes::Bytes;
use raft_core::Entry;

/// All keys with their values.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Model {
    pub pairs: BTreeMap<Bytes, Bytes>,
    /// The log times at which keys end.
    expiries: BTreeMap<Bytes, u64>,
    /// Version 2 of the store is in force: it knows keys that end (rule: version in force).
    pub has_expiry: bool,
}

impl Model {
    /// An entry has reached this log time: the keys that have ended are gone (rule: ends by the log).
    pub fn expire_keys(&mut self, log_time_ms: u64) {
        let ended = self.expiries.extract_if(.., |_, end| *end <= log_time_ms);
        for (key, _) in ended {
            self.pairs.remove(&key);
        }
    }

    /// Runs the command of an entry on this model of the key-value store. A command is words with spaces between
    /// them. Unknown commands, and commands that only read, change nothing.
    ///
    /// - `PUT`, `DELETE`, `CAS` (compare and swap) and `INCR` (add a number) are the usual ones.
    /// - `SETEX` sets a key that expires after `time`, counted from the time stamp of the entry.
    /// - `LOCK` sets such a key if it does not exist. The value begins with a token, the index of the entry.
    /// - `RENEW` extends a lock if the token is right.
    ///
    /// The last three are ignored until the cluster runs a version of the store that has them.
    pub fn execute(&mut self, entry: &Entry, command: &[u8]) {
        let text = String::from_utf8_lossy(command).into_owned();
        let words: Vec<&str> = text.split(' ').collect();
        let bytes = |word: &str| Bytes::copy_from_slice(word.as_bytes());
        let (pairs, expiries) = (&mut self.pairs, &mut self.expiries);
        let millis = |time: &str| time.trim_end_matches("ms").parse::<u64>().unwrap_or(0);
        let expiry_after = |time: &str| entry.log_time_ms + millis(time);
        match words[..] {
            ["SETEX" | "LOCK" | "RENEW", ..] if !self.has_expiry => {}
            ["PUT", key, value] => {
                pairs.insert(bytes(key), bytes(value));
                expiries.remove(key.as_bytes());
            }
            ["DELETE", key] => {
                pairs.remove(key.as_bytes());
                expiries.remove(key.as_bytes());
            }
            ["SETEX", key, time, value] => {
                pairs.insert(bytes(key), bytes(value));
                expiries.insert(bytes(key), expiry_after(time));
            }
            ["LOCK", key, time, holder] if !pairs.contains_key(key.as_bytes()) => {
                pairs.insert(bytes(key), bytes(&format!("{} {holder}", entry.index)));
                expiries.insert(bytes(key), expiry_after(time));
            }
            ["RENEW", key, token, time] => {
                let start = format!("{token} ");
                let value = pairs.get(key.as_bytes());
                if value.is_some_and(|value| value.starts_with(start.as_bytes())) {
                    let before = expiries.get(key.as_bytes()).copied().unwrap_or(0);
                    // A renewal never shortens a lock.
                    let end = expiry_after(time).max(before);
                    expiries.insert(bytes(key), end);
                }
            }
            ["CAS", key, old, new] => {
                if let Some(value) = pairs.get_mut(key.as_bytes())
                    && *value == old.as_bytes()
                {
                    *value = bytes(new);
                }
            }
            ["INCR", key, by] => {
                let number = |b: &[u8]| String::from_utf8_lossy(b).parse::<i64>().unwrap_or(0);
                let from = pairs.get(key.as_bytes()).map_or(0, |v| number(v));
                let sum = from + number(by.as_bytes());
                pairs.insert(bytes(key), Bytes::from(sum.to_string()));
            }
            _ => {}
        }
    }
}
