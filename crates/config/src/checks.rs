//! Checks the bounds of each value.
//!
//! The error of a check completes the sentence "must be ...".

#![allow(clippy::ptr_arg)] // A check takes a reference to the field's own type.

use std::net::IpAddr;
use std::num::NonZeroU16;
use std::time::Duration;

use crate::value::Setting;

/// The longest name of a node, in bytes: that of a DNS name.
const NAME_BYTES_MAX: usize = 253;

/// The largest number of introducers.
const INTRODUCERS_MAX: usize = 64;

/// A smaller `RPCTimeout` was surely meant in seconds, the unit of the Go original.
const RPC_TIMEOUT_MIN: Duration = Duration::from_millis(100);

/// The longest `RPCTimeout`.
const RPC_TIMEOUT_MAX: Duration = Duration::from_secs(600);

/// Passes if the value `is_good`, and otherwise says what it must be.
fn require(is_good: bool, wanted: impl Into<String>) -> Result<(), String> {
    if is_good { Ok(()) } else { Err(wanted.into()) }
}

pub(crate) fn any<T>(_: &T) -> Result<(), String> {
    Ok(())
}

pub(crate) fn between<T: PartialOrd + Setting>(
    least: T,
    most: T,
) -> impl Fn(&T) -> Result<(), String> {
    let [from, to] = [&least, &most].map(|bound| format!("{}{}", bound.to_json(), T::UNIT));
    let wanted = format!("between {from} and {to}");
    move |value| require((&least..=&most).contains(&value), &wanted)
}

pub(crate) fn odd_between(least: usize, most: usize) -> impl Fn(&usize) -> Result<(), String> {
    let wanted = format!("an odd number between {least} and {most}");
    move |value| require((least..=most).contains(value) && value % 2 == 1, &wanted)
}

pub(crate) fn port(value: &u16) -> Result<(), String> {
    between(1, u16::MAX)(value)
}

pub(crate) fn not_seconds(value: &Duration) -> Result<(), String> {
    let least = RPC_TIMEOUT_MIN.as_millis();
    let wanted = format!("at least {least} ms (the unit is now milliseconds, it was seconds)");
    require(*value >= RPC_TIMEOUT_MIN, wanted)?;
    between(RPC_TIMEOUT_MIN, RPC_TIMEOUT_MAX)(value)
}

pub(crate) fn node_name(value: &String) -> Result<(), String> {
    let printable = value.chars().all(|c| !c.is_whitespace() && !c.is_control());
    let wanted = format!("1 to {NAME_BYTES_MAX} bytes without white space");
    require(
        (1..=NAME_BYTES_MAX).contains(&value.len()) && printable,
        wanted,
    )
}

/// White space around the name does not count: it is removed later.
pub(crate) fn zone_name(value: &String) -> Result<(), String> {
    let name = value.trim();
    let is_good = name.len() <= NAME_BYTES_MAX && !name.contains(char::is_control);
    let wanted = format!("at most {NAME_BYTES_MAX} bytes without control characters");
    require(is_good, wanted)
}

pub(crate) fn bind_ip(value: &IpAddr) -> Result<(), String> {
    let wanted = "an address of this machine, or 0.0.0.0";
    require(!value.is_multicast(), wanted)
}

pub(crate) fn advertise_ip(value: &Option<IpAddr>) -> Result<(), String> {
    let is_good = value.is_none_or(|ip| !ip.is_unspecified() && !ip.is_multicast());
    require(is_good, "an address that other nodes can reach, or empty")
}

pub(crate) fn hosts(value: &Vec<String>) -> Result<(), String> {
    let are_hosts = value.iter().all(|host| split_host(host).is_some());
    let wanted = format!(
        r#"at most {INTRODUCERS_MAX} hosts, each "host", "host:port" or "[IPv6]:port" (in a variable: with commas between them)"#
    );
    require(value.len() <= INTRODUCERS_MAX && are_hosts, wanted)
}

/// Takes `host`, `host:port`, an IPv6 address with or without brackets, or `[IPv6]:port` apart. `None` if the text is none of these.
pub(crate) fn split_host(text: &str) -> Option<(String, Option<u16>)> {
    if let Ok(ip) = text.parse::<IpAddr>() {
        return Some((ip.to_string(), None));
    }
    let (host, port) = match text.rsplit_once(':').filter(|_| !text.ends_with(']')) {
        None => (text, None),
        Some((host, port)) => (host, Some(port.parse::<NonZeroU16>().ok()?.get())),
    };
    if let Some(inner) = host.strip_circumfix('[', ']') {
        let ip: std::net::Ipv6Addr = inner.parse().ok()?;
        return Some((ip.to_string(), port));
    }
    let plain = |c: char| c.is_alphanumeric() || matches!(c, '-' | '_' | '.');
    let good = !host.is_empty() && host.len() <= NAME_BYTES_MAX && host.chars().all(plain);
    good.then(|| (host.to_owned(), port))
}

pub(crate) fn role(value: &String) -> Result<(), String> {
    let is_role = matches!(value.as_str(), "admin" | "writer" | "reader" | "none");
    require(is_role, "admin, writer, reader or none")
}

/// Checks a log filter: one level, or a list such as `info,raft=debug`.
pub(crate) fn filter(value: &String) -> Result<(), String> {
    const LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];
    let is_level = |word: &str| LEVELS.iter().any(|level| word.eq_ignore_ascii_case(level));
    let is_of_target = |c: char| c.is_alphanumeric() || matches!(c, '_' | ':' | '-');
    let is_target = |word: &str| !word.is_empty() && word.chars().all(is_of_target);
    let is_good = |part: &str| match part.split_once('=') {
        None => is_level(part),
        Some((target, level)) => is_target(target) && is_level(level),
    };
    let wanted = "a level (off, error, warn, info, debug, trace) or levels by target, \
                  for example \"info,raft=debug\"";
    require(value.split(',').map(str::trim).all(is_good), wanted)
}
