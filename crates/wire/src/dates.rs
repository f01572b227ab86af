//! Dates for people.

use std::time::{Duration, SystemTime};

/// The last second of the year 9999. No date after it can be written.
const LATEST_MS: u64 = 253_402_300_799_000;

/// What the clock of this machine shows, in milliseconds since 1970. 0: it was never set.
pub fn unix_ms() -> u64 {
    u64::try_from(since_1970().as_millis()).unwrap_or(u64::MAX)
}

/// The same as a duration.
pub(crate) fn since_1970() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// The date of that moment as a text, such as `Tue, 22 Dec 2026 00:48:32 GMT`.
pub fn date(unix_ms: u64) -> String {
    let since = Duration::from_millis(unix_ms.min(LATEST_MS));
    httpdate::fmt_http_date(SystemTime::UNIX_EPOCH + since)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_moment_has_a_date() {
        assert_eq!(date(1_798_000_000_999), "Wed, 23 Dec 2026 04:26:40 GMT");
        assert_eq!(date(u64::MAX), "Fri, 31 Dec 9999 23:59:59 GMT");
        assert!(unix_ms() > 1_700_000_000_000);
    }
}
