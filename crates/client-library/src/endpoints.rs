//! Endpoints: hosts and ports as a person writes them, and their addresses.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::Instant;
use wire::names::{NotFound, look_up};

use crate::error::ClientError;

/// The port of `raft` when an endpoint names none.
pub const RAFT_PORT: u16 = 6004;

/// The largest number of endpoints.
const ENDPOINTS_MAX: usize = 256;

/// The largest number of addresses to try, for all endpoints together.
const ADDRESSES_MAX: usize = 1024;

/// How long the endpoints that have an address wait for the lookups of the others.
const RESOLVE_DEADLINE: Duration = Duration::from_millis(1500);

/// A host, by name or by address, and a port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    host: String,
    port: u16,
}

/// The addresses of the endpoints at one moment.
#[derive(Debug, Default)]
pub struct Resolved {
    /// Every address once, in the order of the endpoints.
    pub addresses: Vec<SocketAddr>,
    /// The endpoints that have no address, each with the reason.
    pub unresolved: Vec<String>,
}

impl FromStr for Endpoint {
    type Err = ClientError;

    /// Reads an endpoint: a host or an IP address, with or without a port.
    fn from_str(text: &str) -> Result<Self, ClientError> {
        let text = text.trim();
        let plain = text.trim_prefix("http://");
        let (host, port) = host_and_port(plain.trim_end_matches('/')).ok_or_else(|| {
            let sentence = "is no endpoint: write host, host:port, or [IPv6]:port, with commas between several";
            ClientError::Usage(format!("{text:?} {sentence}"))
        })?;
        Ok(Self { host, port })
    }
}

impl From<SocketAddr> for Endpoint {
    fn from(address: SocketAddr) -> Self {
        let (host, port) = (address.ip().to_string(), address.port());
        Self { host, port }
    }
}

/// Splits an endpoint into host and port. It may be `host`, `host:port`, an IP address alone, `[IPv6]` or `[IPv6]:port`.
/// Without a port it is [`RAFT_PORT`]. `None`: it is malformed, or the port is 0.
fn host_and_port(endpoint: &str) -> Option<(String, u16)> {
    if let Ok(ip) = endpoint.parse::<IpAddr>() {
        return Some((ip.to_string(), RAFT_PORT));
    }
    let (host, port) = match endpoint.rsplit_once(':') {
        // In `[::1]` the last colon is part of the address, and no port follows.
        Some((host, port)) if !endpoint.ends_with(']') => (host, port.parse().ok()?),
        _ => (endpoint, RAFT_PORT),
    };
    if let Some(ip) = host.strip_prefix('[') {
        let ip: IpAddr = ip.strip_suffix(']')?.parse().ok()?;
        return (port > 0).then(|| (ip.to_string(), port));
    }
    let is_allowed = |c: char| c.is_alphanumeric() || matches!(c, '-' | '_' | '.');
    let is_name = !host.is_empty() && host.chars().all(is_allowed);
    (port > 0 && is_name).then(|| (host.to_owned(), port))
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            return write!(f, "[{}]:{}", self.host, self.port);
        }
        write!(f, "{}:{}", self.host, self.port)
    }
}

/// Reads endpoints separated by commas.
///
/// # Errors
/// [`ClientError::Usage`] when an endpoint is malformed, or there are none or too many.
pub fn parse_endpoints(text: &str) -> Result<Vec<Endpoint>, ClientError> {
    let parts = text.split(',').filter(|part| !part.trim().is_empty());
    let endpoints: Vec<Endpoint> = parts.map(str::parse).collect::<Result<_, _>>()?;
    if endpoints.is_empty() || endpoints.len() > ENDPOINTS_MAX {
        let sentence = format!("between 1 and {ENDPOINTS_MAX} endpoints are needed: {text:?}");
        return Err(ClientError::Usage(sentence));
    }
    Ok(endpoints)
}

/// Looks up the addresses of all endpoints at the same time, within `deadline`. The result has each address once, in the
/// order of the endpoints. While the name service is silent and no endpoint has an address, this goes on waiting.
pub async fn resolve(endpoints: &[Endpoint], deadline: Duration) -> Resolved {
    let began = Instant::now();
    let answers = loop {
        let left = deadline.saturating_sub(began.elapsed());
        let answers = look_up_all(endpoints, left.min(RESOLVE_DEADLINE)).await;
        let must_wait =
            answers.contains(&Err(NotFound::Late)) && answers.iter().all(Result::is_err);
        if !must_wait || left <= RESOLVE_DEADLINE {
            break answers;
        }
    };
    let mut resolved = Resolved::default();
    for (endpoint, answer) in endpoints.iter().zip(answers) {
        match answer {
            Ok(addresses) => resolved.addresses.extend(addresses),
            Err(reason) => resolved.unresolved.push(format!("{endpoint} ({reason})")),
        }
    }
    let mut seen = BTreeSet::new();
    resolved.addresses.retain(|address| seen.insert(*address));
    resolved.addresses.truncate(ADDRESSES_MAX);
    resolved
}

/// The answer for each endpoint, in their order.
async fn look_up_all(
    endpoints: &[Endpoint],
    patience: Duration,
) -> Vec<Result<Vec<SocketAddr>, NotFound>> {
    let mut lookups = JoinSet::new();
    for (number, Endpoint { host, port }) in endpoints.iter().cloned().enumerate() {
        lookups.spawn(async move { (number, look_up(&host, port, patience).await) });
    }
    let mut answers = lookups.join_all().await;
    answers.sort_by_key(|(number, _)| *number);
    answers.into_iter().map(|(_, answer)| answer).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn endpoints_as_people_write_them() {
        let shown = |text: &str| {
            let endpoints = parse_endpoints(text).unwrap();
            endpoints
                .iter()
                .map(Endpoint::to_string)
                .collect::<Vec<_>>()
                .join(" ")
        };
        assert_eq!(shown("127.0.0.1"), "127.0.0.1:6004");
        assert_eq!(
            shown("introducer, worker:7004,"),
            "introducer:6004 worker:7004"
        );
        assert_eq!(shown("::1,[::1]:7,[::2]"), "[::1]:6004 [::1]:7 [::2]:6004");
        assert_eq!(shown("http://a.b:1/"), "a.b:1");
        for wrong in [
            "",
            ",",
            "a:b",
            "a:0",
            "a:70000",
            "a b",
            "https://a:1",
            "[x]:1",
            ":6004",
        ] {
            assert!(parse_endpoints(wrong).is_err(), "{wrong:?}");
        }
    }

    #[tokio::test]
    async fn an_address_named_twice_is_tried_once_and_a_bad_name_hinders_nobody() {
        // A name of 64 letters is against the rules: no name service needs to be asked.
        let bad = "a".repeat(64);
        let endpoints = parse_endpoints(&format!("127.0.0.1,{bad},127.0.0.1:6004")).unwrap();
        let resolved = resolve(&endpoints, RESOLVE_DEADLINE).await;
        assert_eq!(resolved.addresses, vec!["127.0.0.1:6004".parse().unwrap()]);
        assert_eq!(resolved.unresolved.len(), 1);
        assert!(resolved.unresolved[0].ends_with(":6004 (the name does not resolve)"));
    }
}
