//! The addresses of the introducers. Their names may resolve to many addresses, to new ones later, or not yet at all,
//! so they are looked up regularly.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use config::Config;
use tokio::sync::watch;

use crate::handle::DriverHandle;
use crate::own_address::OwnAddress;

/// How long a round waits for a name. A later answer counts in the next round: see [`wire::names`].
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause between rounds while no member has answered, at first and later.
const SEEKING_PAUSE: Duration = Duration::from_secs(1);
const SEEKING_PAUSE_LATER: Duration = Duration::from_secs(5);
/// The number of rounds with the shorter pause.
const EAGER_ROUNDS: u64 = 60;
/// The pause between rounds while other members are known.
const SETTLED_PAUSE: Duration = Duration::from_secs(30);
/// How many addresses of one name are used.
const MAX_ADDRESSES: usize = 64;

/// The key of the port at which members ask each other.
const GOSSIP_PORT: &str = "MemberGossipPort";

/// The addresses of the introducers, one list for each configured name, in order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Introducers {
    names: Vec<(String, u16)>,
    addresses: Vec<Vec<SocketAddr>>,
    /// Whether this node listens on all its addresses, including the loopback ones.
    binds_all: bool,
    /// The ports of this node, each with its key. Other nodes most likely have the same ones.
    ports: Vec<(&'static str, u16)>,
}

impl Introducers {
    pub(crate) fn configured(config: &Config) -> Self {
        let names = config.introducer_addresses();
        let addresses = vec![Vec::new(); names.len()];
        Self {
            names,
            addresses,
            binds_all: config.bind_ip.is_unspecified(),
            ports: config.ports().into(),
        }
    }

    /// Resolves the host names of all seed nodes concurrently, and stores the addresses of each. If a lookup fails or times
    /// out, that name keeps its old addresses.
    pub(crate) async fn resolve(&mut self) {
        let lookups = self.names.iter().cloned().map(|(host, port)| {
            wire::task::spawn(async move {
                let found = wire::names::look_up(&host, port, RESOLVE_TIMEOUT).await;
                let mut found = found.ok()?;
                found.truncate(MAX_ADDRESSES);
                // DNS may change the order of its answers. That must not look like a change of the addresses.
                found.sort();
                found.dedup();
                Some(found)
            })
        });
        // Start all lookups before waiting for the first.
        let lookups: Vec<_> = lookups.collect();
        for (addresses, lookup) in self.addresses.iter_mut().zip(lookups) {
            if let Ok(Some(found)) = lookup.await {
                *addresses = found;
            }
        }
    }

    pub(crate) fn all(&self) -> Vec<SocketAddr> {
        self.addresses.iter().flatten().copied().collect()
    }

    /// Whether the first introducer is this node (`own`): only that node may found a cluster. A machine may know its
    /// own name by a loopback address. If this node listens on all addresses, that address is its own.
    pub(crate) fn first_is(&self, own: SocketAddr) -> bool {
        let is_own = |address: &SocketAddr| {
            let is_this_machine = self.binds_all && address.ip().is_loopback();
            *address == own || (is_this_machine && address.port() == own.port())
        };
        let first = self.addresses.first();
        first.is_some_and(|addresses| addresses.iter().any(is_own))
    }

    /// Lists the introducers (configured seed nodes) as `host:port`, for the message that says which nodes do not answer a
    /// join. `own` is this node's gossip address, which is left out. If a mistake in the configuration is likely, a hint
    /// follows in brackets.
    pub(crate) fn asked(&self, own: SocketAddr, own_address: &OwnAddress) -> Vec<String> {
        let introducers = self.names.iter().zip(&self.addresses);
        let others = introducers.filter(|(_, addresses)| **addresses != [own]);
        let asked = others.map(|((host, port), addresses)| {
            let host = match host.parse::<IpAddr>() {
                // `SocketAddr` puts an IPv6 address in square brackets.
                Ok(ip) => SocketAddr::new(ip, *port).to_string(),
                Err(_) => format!("{host}:{port}"),
            };
            if addresses.is_empty() {
                return format!("{host} (the name does not resolve)");
            }
            // For example, the socket is bound to IPv4, and the introducer has only IPv6 addresses.
            if !addresses.iter().any(|it| own_address.can_send_to(it.ip())) {
                return format!("{host} (BindIp does not allow it: set BindIp to ::, for IPv6 and IPv4)");
            }
            // `self.ports` has this node's ports with the names of their settings. Other nodes probably use the same ports. So
            // if this port serves something other than gossip here, the operator has probably named the wrong one.
            match self.ports.iter().find(|(_, own_port)| own_port == port) {
                Some((key, _)) if *key != GOSSIP_PORT => format!(
                    "{host} (here {port} is {key}, and Introducers take the port of gossip, {GOSSIP_PORT}, or none)"
                ),
                _ => host,
            }
        });
        asked.collect()
    }
}

/// A task that repeats the DNS lookups of the introducers (configured seed nodes) until shutdown, and sends changed addresses
/// to the gossip loop through `sender`. `driver` is the handle to that loop. While this node knows no live member, the pause
/// between lookups is short at first and longer later. When it knows one, the pause is longest.
pub(crate) async fn keep_resolving(
    sender: watch::Sender<Introducers>,
    driver: DriverHandle,
) -> anyhow::Result<()> {
    let mut introducers = sender.borrow().clone();
    // IP addresses need no lookup.
    let mut hosts = introducers.names.iter().map(|(host, _)| host);
    let has_names = hosts.any(|host| host.parse::<IpAddr>().is_err());
    let mut rounds_alone: u64 = 0;
    loop {
        let view = driver.published.borrow().view.clone();
        let is_alone = !view.joined || !view.others().any(|other| other.state.is_live());
        let pause = match is_alone {
            true if rounds_alone < EAGER_ROUNDS => SEEKING_PAUSE,
            true => SEEKING_PAUSE_LATER,
            false => SETTLED_PAUSE,
        };
        rounds_alone = if is_alone { rounds_alone + 1 } else { 0 };
        tokio::select! {
            () = driver.shutdown.cancelled() => return Ok(()),
            // Without host names this branch is disabled, and the task only waits for the shutdown.
            () = tokio::time::sleep(pause), if has_names => {}
        }
        introducers.resolve().await;
        if *sender.borrow() != introducers {
            sender.send_replace(introducers.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn config(bind_ip: &str, introducers: &[&str]) -> Config {
        Config {
            bind_ip: bind_ip.parse().unwrap(),
            introducers: introducers.iter().map(|&name| name.to_owned()).collect(),
            ..Config::default()
        }
    }

    async fn resolved(config: &Config) -> Introducers {
        let mut introducers = Introducers::configured(config);
        introducers.resolve().await;
        introducers
    }

    #[tokio::test]
    async fn only_the_first_configured_introducer_is_the_first() {
        let own: SocketAddr = "127.61.20.2:6000".parse().unwrap();
        for (names, is_first) in [
            (vec!["127.61.20.2", "127.61.20.1"], true),
            (vec!["127.61.20.2:6000"], true),
            (vec!["127.61.20.2:7000"], false),
            (vec!["127.61.20.1", "127.61.20.2"], false),
            (vec!["no-such-name.invalid", "127.61.20.2"], false),
            (vec![], false),
        ] {
            let introducers = resolved(&config("127.61.20.2", &names)).await;
            assert_eq!(introducers.first_is(own), is_first, "{names:?}");
        }
    }

    #[tokio::test]
    async fn a_loopback_name_is_this_node_when_it_has_the_machine_for_itself() {
        let own: SocketAddr = "192.0.2.7:6000".parse().unwrap();
        assert!(
            resolved(&config("0.0.0.0", &["127.0.1.1"]))
                .await
                .first_is(own)
        );
        assert!(
            !resolved(&config("192.0.2.7", &["127.0.1.1"]))
                .await
                .first_is(own)
        );
        assert!(
            !resolved(&config("0.0.0.0", &["127.0.1.1:7000"]))
                .await
                .first_is(own)
        );
    }

    #[tokio::test]
    async fn who_is_waited_for_is_named_with_what_is_wrong() {
        let names = [
            "127.0.0.5",
            "no-such-name.invalid",
            "::1",
            "127.0.0.6",
            "127.0.0.7:6004",
            "127.0.0.8:7000",
        ];
        let config = config("127.0.0.6", &names);
        let introducers = resolved(&config).await;
        let own = "127.0.0.6:6000".parse().unwrap();
        let asked = introducers.asked(own, &OwnAddress::configured(&config));
        assert_eq!(asked[0], "127.0.0.5:6000");
        assert_eq!(
            asked[1],
            "no-such-name.invalid:6000 (the name does not resolve)"
        );
        assert!(asked[2].starts_with("[::1]:6000 (") && asked[2].contains("BindIp"));
        assert!(asked[3].starts_with("127.0.0.7:6004 (here 6004 is RPCPort, and"));
        assert_eq!(asked[4], "127.0.0.8:7000", "it may have other ports");
        assert_eq!(asked.len(), 5, "nobody waits for itself: {asked:?}");
    }

    #[tokio::test]
    async fn a_name_that_stops_resolving_keeps_its_addresses() {
        let mut introducers = resolved(&config("127.0.0.1", &["127.0.0.5"])).await;
        introducers.names[0].0 = "no-such-name.invalid".to_owned();
        introducers.resolve().await;
        assert_eq!(introducers.all(), ["127.0.0.5:6000".parse().unwrap()]);
    }
}
