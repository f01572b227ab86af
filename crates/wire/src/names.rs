//! Looks up the names of hosts.
//!
//! Nobody may wait long for that, because the name service may be down. But it may also be slow: if its first server is dead, each
//! lookup takes 5 s. So a lookup goes on when its caller has given up, and the next caller who gives up gets its result.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::sync::Mutex;
use std::time::Duration;

use crate::task::{locked, spawn_blocking};

/// So many names are remembered.
const MAX_NAMES: usize = 1024;

/// A host and a port.
type Name = (String, u16);

/// What the last lookup of each name has found.
static FOUND: Mutex<BTreeMap<Name, Vec<SocketAddr>>> = Mutex::new(BTreeMap::new());

/// Why a name has no addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotFound {
    /// The lookup has failed.
    #[error("the name does not resolve")]
    Failed,
    /// The lookup has not ended in time, and no earlier one has succeeded.
    #[error("the name service does not answer")]
    Late,
}

/// The addresses of `host`, which is a name or an IP address. This waits for `patience` at most.
///
/// # Errors
/// See [`NotFound`].
pub async fn look_up(
    host: &str,
    port: u16,
    patience: Duration,
) -> Result<Vec<SocketAddr>, NotFound> {
    if let Ok(ip) = host.parse::<IpAddr>() {
        return Ok(vec![SocketAddr::new(ip, port)]);
    }
    let system = |name: &Name| Ok(name.to_socket_addrs()?.collect());
    look_up_by(system, (host.to_owned(), port), patience).await
}

async fn look_up_by(
    service: impl FnOnce(&Name) -> io::Result<Vec<SocketAddr>> + Send + 'static,
    name: Name,
    patience: Duration,
) -> Result<Vec<SocketAddr>, NotFound> {
    let asked = name.clone();
    let lookup = spawn_blocking(move || {
        let addresses = service(&asked).ok().filter(|it| !it.is_empty());
        let mut found = locked(&FOUND);
        found.remove(&asked);
        if found.len() >= MAX_NAMES {
            found.clear();
        }
        found.extend(addresses.clone().map(|it| (asked, it)));
        addresses
    });
    match tokio::time::timeout(patience, lookup).await {
        Ok(ended) => ended.ok().flatten().ok_or(NotFound::Failed),
        Err(_elapsed) => locked(&FOUND).get(&name).cloned().ok_or(NotFound::Late),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn a_late_answer_serves_the_next_caller_until_the_name_is_gone() {
        let (name, address) = (
            ("slow.invalid".to_owned(), 7),
            "192.0.2.1:7".parse().unwrap(),
        );
        // Returns the result, and a sender with which the name service answers too late.
        let give_up = async || {
            let (answer, wait) = mpsc::channel();
            let service = move |_: &Name| wait.recv().map_err(io::Error::other);
            let found = look_up_by(service, name.clone(), Duration::from_millis(1));
            (found.await, answer)
        };
        let (found, answer) = give_up().await;
        assert_eq!(found, Err(NotFound::Late));
        answer.send(vec![address]).unwrap();
        let is_remembered = async {
            while !locked(&FOUND).contains_key(&name) {
                tokio::task::yield_now().await;
            }
        };
        let soon = Duration::from_secs(20);
        tokio::time::timeout(soon, is_remembered).await.unwrap();
        let (found, _unanswered) = give_up().await;
        assert_eq!(found, Ok(vec![address]));

        let is_gone = |_: &Name| Err(io::ErrorKind::NotFound.into());
        let found = look_up_by(is_gone, name.clone(), soon).await;
        assert_eq!(found, Err(NotFound::Failed));
        assert_eq!(give_up().await.0, Err(NotFound::Late));
    }
}
