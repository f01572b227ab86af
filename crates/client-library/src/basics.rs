//! What all parts use: ids, sentences, lists and times as people read and write them, deadlines, and locks.

use std::fmt::Debug;
use std::time::Duration;

use tokio::time::Instant;
pub use wire::hex;
pub(crate) use wire::task::locked;

/// How many things a sentence lists.
const LISTED_MAX: usize = 5;

/// The longest `--timeout`.
const TIMEOUT_MAX: Duration = Duration::from_secs(3600);

/// Prepares a node's sentence for a terminal: no control characters, limited in length, and without the full stop
/// that the surrounding sentence adds.
pub fn printable(sentence: &str) -> String {
    // The longest alarms must fit, because they end with a warning.
    const SENTENCE_CHARACTERS_MAX: usize = 1500;
    let mut characters = sentence.trim().trim_end_matches('.').chars();
    let start = characters.by_ref().take(SENTENCE_CHARACTERS_MAX);
    let mut text: String = start
        .map(|c| if c.is_control() { ' ' } else { c })
        .collect();
    if characters.next().is_some() {
        text.push('…');
    }
    text
}

/// The first of these, and how many more there are.
pub(crate) fn listed(mut all: Vec<String>) -> String {
    let more = all.len().saturating_sub(LISTED_MAX);
    all.truncate(LISTED_MAX);
    let shown = all.join(", ");
    match more {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}

/// The name of a kind of error as a label: `NoLeader` becomes `no-leader`.
pub fn label_of(kind: impl Debug) -> String {
    let mut label = String::new();
    for letter in format!("{kind:?}").chars() {
        if letter.is_ascii_uppercase() && !label.is_empty() {
            label.push('-');
        }
        label.push(letter.to_ascii_lowercase());
    }
    label
}

/// The time that is left.
pub(crate) fn until(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(Instant::now())
}

/// Reads a time of at most an hour, as people write it.
pub fn duration(text: &str) -> Result<Duration, String> {
    duration_up_to(TIMEOUT_MAX, text)
}

/// Like [`duration`], but 0 is also a time.
pub(crate) fn duration_or_none(text: &str) -> Result<Duration, String> {
    match text.trim_end_matches(['m', 's']) {
        "0" => Ok(Duration::ZERO),
        _ => duration(text),
    }
}

/// Reads a time as people write it: a number with a unit, or without one for seconds. It must be above zero, and no longer
/// than `most`. The error is a sentence for the user.
pub fn duration_up_to(most: Duration, text: &str) -> Result<Duration, String> {
    let number = text.trim_end_matches(|letter: char| letter.is_ascii_alphabetic());
    let unit_seconds = match &text[number.len()..] {
        "ms" => Some(0.001),
        "" | "s" => Some(1.0),
        "m" => Some(60.0),
        "h" => Some(3600.0),
        "d" => Some(86_400.0),
        _ => None,
    };
    let seconds = number.trim().parse::<f64>().ok().zip(unit_seconds);
    let time =
        seconds.and_then(|(n, unit_seconds)| Duration::try_from_secs_f64(n * unit_seconds).ok());
    let time = time.filter(|time| !time.is_zero() && *time <= most);
    time.ok_or_else(|| {
        format!("{text:?} is no time: write 5, 0.5, 500ms, 30s, 5m, 12h or 7d, at most {most:?} and more than 0")
    })
}
