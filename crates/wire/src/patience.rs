//! How long the caller of gRPC waits.
//!
//! Most programs give their library a deadline, as in `stub.Query(request, timeout=30)`. The library sends it in a header, and
//! gives up by itself when the time is over.

use std::time::Duration;

use tonic::metadata::MetadataMap;

/// The header, in the form that the protocol of gRPC prescribes: up to 8 digits and a unit.
const TIMEOUT_HEADER: &str = "grpc-timeout";

/// The answer must arrive before the library gives up: otherwise its caller never learns what became of the request. So a node
/// stops waiting earlier by this part of the time, and by no more than [`MARGIN_MAX`].
const MARGIN_PART: u32 = 8;

/// See [`MARGIN_PART`].
const MARGIN_MAX: Duration = Duration::from_millis(250);

/// For how long a node may wait before it answers this call, by the deadline that the caller has given its library. `None`: it
/// has given none.
pub fn patience(headers: &MetadataMap) -> Option<Duration> {
    let given = parse(headers.get(TIMEOUT_HEADER)?.to_str().ok()?)?;
    Some(given - (given / MARGIN_PART).min(MARGIN_MAX))
}

/// A request that tells the node how long its caller waits. This is for messages that have no field `timeout_ms`.
pub fn with_timeout<T>(message: T, timeout: Duration) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(timeout);
    request
}

/// [`patience`] in milliseconds, as requests have it in `timeout_ms`; 0: the caller has given no deadline.
pub fn patience_ms(headers: &MetadataMap) -> u32 {
    let ms = patience(headers).map_or(0, |it| it.as_millis().max(1));
    u32::try_from(ms).unwrap_or(u32::MAX)
}

fn parse(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let is_number = (1..=8).contains(&digits.len()) && digits.bytes().all(|it| it.is_ascii_digit());
    let number: u64 = is_number.then(|| digits.parse().ok())??;
    Some(match unit {
        "H" => Duration::from_secs(number * 3600),
        "M" => Duration::from_secs(number * 60),
        "S" => Duration::from_secs(number),
        "m" => Duration::from_millis(number),
        "u" => Duration::from_micros(number),
        "n" => Duration::from_nanos(number),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn of(header: &str) -> u32 {
        let mut headers = MetadataMap::new();
        headers.insert(TIMEOUT_HEADER, header.parse().unwrap());
        patience_ms(&headers)
    }

    #[test]
    fn the_answer_comes_before_the_library_gives_up() {
        assert_eq!(patience_ms(&MetadataMap::new()), 0, "no deadline");
        // As grpc-python and grpc-go write 30 seconds.
        assert_eq!(of("29999m"), 29_749);
        assert_eq!(of("29999871u"), 29_749);
        assert_eq!(of("30S"), 29_750);
        assert_eq!(of("1M"), 59_750);
        assert_eq!(of("800m"), 700);
        assert_eq!(of("99999999H"), u32::MAX);
        // The time is over, and that is not the same as no deadline.
        assert_eq!((of("0m"), of("5n")), (1, 1));
    }

    #[test]
    fn what_is_no_time_is_no_deadline() {
        for wrong in [
            "",
            "S",
            "30",
            "30s",
            "-1S",
            "+1S",
            "1.5S",
            "123456789S",
            "30 S",
        ] {
            assert_eq!(of(wrong), 0, "{wrong:?}");
        }
    }
}
