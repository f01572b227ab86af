//! The address at which the other nodes reach this node. It is configured, or it is the address from which this
//! machine sends to them. The machine may get that address only after the daemon has started, or another one later,
//! so the daemon checks it regularly. The check sends nothing.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use config::Config;
use tokio::time::timeout;
use wire::{has_address, listen::descriptors, route_source, stable_source};

/// How long the lookup of this machine's own name may take. After that the daemon goes on without the answer.
const OWN_NAME_TIMEOUT: Duration = Duration::from_secs(5);
/// For how many other nodes each check asks from which address this machine would send.
const MAX_ROUTE_LOOKUPS: usize = 8;
/// Addresses outside of this network, from the ranges for documentation. Nothing is sent there: the daemon only asks
/// the kernel from which address it would send.
const OUTSIDE: [IpAddr; 2] = [
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)),
    IpAddr::V4(Ipv4Addr::new(203, 0, 113, 1)),
];

/// Finds this node's own address. See the module.
#[derive(Debug, Clone)]
pub(crate) struct OwnAddress {
    bind_ip: IpAddr,
    advertise_ip: Option<IpAddr>,
}

impl OwnAddress {
    pub(crate) fn configured(config: &Config) -> Self {
        Self {
            bind_ip: config.bind_ip,
            advertise_ip: config.advertise_ip,
        }
    }

    /// Chooses, at the daemon's start, the IP address that this node advertises. The choices, in order: the configured address;
    /// the source address of the route to the seed nodes (`others`), or of the default route; the address of this machine's
    /// host name; and, with a warning, the loopback address.
    pub(crate) async fn at_start(&self, others: impl IntoIterator<Item = SocketAddr>) -> IpAddr {
        // `current` tries the configuration and the routes. It returns its first argument if it finds nothing.
        let ip = self.current(Ipv4Addr::LOCALHOST.into(), others);
        // A configured address is used even if it is a loopback address.
        let is_configured = self.advertise_ip.is_some() || !self.bind_ip.is_unspecified();
        if is_configured || !ip.is_loopback() {
            return ip;
        }
        let uname = rustix::system::uname();
        let own_name = uname.nodename().to_string_lossy().into_owned();
        // The lookup needs a port; any will do.
        let resolved = timeout(OWN_NAME_TIMEOUT, tokio::net::lookup_host((own_name, 0))).await;
        if let Ok(Ok(mut addresses)) = resolved
            && let Some(address) = addresses.find(|address| self.is_reachable(address.ip()))
        {
            return address.ip();
        }
        tracing::warn!(
            "[MEMBER] this machine has no address yet that others could reach it at: until it has one, this \
             node says {ip}. If it stays so, set AdvertiseIp"
        );
        ip
    }

    /// The IP address that this node should advertise from now on: the configured one, or else the source address from which
    /// this machine would send to `others`. Those are members and seed nodes, the more important ones first. `advertised` is the
    /// address advertised so far; it stays if nothing better is found.
    pub(crate) fn current(
        &self,
        advertised: IpAddr,
        others: impl IntoIterator<Item = SocketAddr>,
    ) -> IpAddr {
        if let Some(ip) = self.advertise_ip {
            return ip;
        }
        // A socket that is bound to one address, and not to 0.0.0.0 or ::, is reached only there.
        if !self.bind_ip.is_unspecified() {
            return self.bind_ip;
        }
        let others = others.into_iter().map(|other| other.ip());
        // A route to a loopback address does not show how other machines reach this one.
        let remote_ips = others
            .filter(|ip| !ip.is_loopback())
            .take(MAX_ROUTE_LOOKUPS);
        let mut sources: Vec<IpAddr> = remote_ips.filter_map(|ip| self.source_for(ip)).collect();
        // There is no route to another node, and `advertised` is a loopback address or no longer belongs to this machine. Use the
        // source address of the default route, which is the route to the internet addresses in `OUTSIDE`.
        if sources.is_empty() && (advertised.is_loopback() || !has_address(advertised)) {
            sources.extend(OUTSIDE.into_iter().find_map(|ip| self.source_for(ip)));
        }
        // Keeps `advertised` if it is among `sources`, and otherwise prefers the most frequent source. A coin toss decides whether
        // the node may switch between IPv4 and IPv6, so that two nodes do not keep switching in opposite directions.
        choose(advertised, &sources, rand::random())
    }

    /// The address from which this machine would send to `other`. A temporary IPv6 address is replaced by a stable one.
    fn source_for(&self, other: IpAddr) -> Option<IpAddr> {
        let ip = stable_source(other).or_else(|| route_source(other).ok())?;
        self.is_reachable(ip).then_some(ip)
    }

    /// Whether others could reach this node at `ip`. They cannot use a link-local IPv6 address, because it is only
    /// valid together with an interface of one machine.
    fn is_reachable(&self, ip: IpAddr) -> bool {
        let one_link = matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
        !ip.is_loopback() && !ip.is_unspecified() && !one_link && self.can_send_to(ip)
    }

    /// Whether this node's sockets support the kind of address that `ip` is. `::` supports IPv6 and IPv4.
    pub(crate) fn can_send_to(&self, ip: IpAddr) -> bool {
        let both = self.bind_ip.is_ipv6() && self.bind_ip.is_unspecified();
        both || self.bind_ip.is_ipv4() == ip.is_ipv4()
    }

    /// `address` in the form that the gossip socket needs: an IPv6 socket needs an IPv4 address as a mapped IPv6
    /// address.
    pub(crate) fn on_socket(&self, address: SocketAddr) -> SocketAddr {
        match address.ip() {
            IpAddr::V4(ip) if self.bind_ip.is_ipv6() => {
                SocketAddr::new(ip.to_ipv6_mapped().into(), address.port())
            }
            _ => address,
        }
    }

    /// A warning for operators if this node is cut off: this machine has lost the address `BindIp`, or one of the live `members`
    /// (name and address) uses an IP version that the socket or the machine cannot send to. `None` if all is well.
    pub(crate) fn trouble<'a>(
        &self,
        advertised: IpAddr,
        members: impl IntoIterator<Item = (&'a str, SocketAddr)>,
    ) -> Option<String> {
        let bind_ip = self.bind_ip;
        if !bind_ip.is_unspecified() && !has_address(bind_ip) {
            return Some(format!(
                "BindIp is {bind_ip}, and this machine has no such address any more: other nodes cannot reach \
                 this one. Set BindIp to 0.0.0.0 or ::, and this node follows its machine to any address"
            ));
        }
        let members = Vec::from_iter(members);
        if let Some((name, address)) = members.iter().find(|it| !self.can_send_to(it.1.ip())) {
            return Some(format!(
                "{name} is at {address}, where this node cannot reach it: BindIp is {bind_ip}. Set BindIp to ::, \
                 which speaks IPv6 and IPv4"
            ));
        }
        // A node with IPv4 and IPv6 may answer this one over IPv6, and still advertise its IPv4 address, or the other way round.
        let is_of_other_version =
            |ip: IpAddr| !advertised.is_loopback() && ip.is_ipv4() != advertised.is_ipv4();
        let has_no_route = |ip| route_source(ip).is_err_and(|it| !descriptors::are_short(&it));
        let others = members.iter().filter(|it| is_of_other_version(it.1.ip()));
        let (name, address) = others
            .take(MAX_ROUTE_LOOKUPS)
            .find(|it| has_no_route(it.1.ip()))?;
        let version = if advertised.is_ipv4() { 4 } else { 6 };
        Some(format!(
            "{name} is at {address}, and this machine has no route to it. Add one, or set AdvertiseIp on all nodes to an \
             IPv{version} address"
        ))
    }
}

/// Chooses this node's address. `sources` has, for each of some other nodes, the address from which this machine
/// would send to it. The present address stays if it is among them. Otherwise the most frequent one is chosen.
///
/// `cross`: whether the node may change between IPv4 and IPv6 this time. The caller decides this by chance. Otherwise
/// two nodes that support both could follow each other for ever: one changes to IPv6 just when the other changes back
/// to IPv4.
fn choose(present: IpAddr, sources: &[IpAddr], cross: bool) -> IpAddr {
    if sources.contains(&present) {
        return present;
    }
    let is_same_family = |ip: &IpAddr| ip.is_ipv4() == present.is_ipv4();
    let may_cross = (cross || present.is_loopback()) && !sources.iter().any(is_same_family);
    let candidates = sources.iter().filter(|ip| may_cross || is_same_family(ip));
    let uses = |ip: &&IpAddr| sources.iter().filter(|other| other == ip).count();
    // Of equally frequent ones, `max_by_key` takes the last, and the first is wanted.
    candidates.rev().max_by_key(uses).map_or(present, |ip| *ip)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn the_address_stays_while_it_is_used_and_follows_the_machine_after_that() {
        let ips = |texts: &[&str]| texts.iter().map(|text| ip(text)).collect::<Vec<_>>();
        let after = |present: &str, sources: &[&str], cross: bool| {
            choose(ip(present), &ips(sources), cross).to_string()
        };
        // There is no way to anybody at this moment: no reason to change.
        assert_eq!(after("10.0.0.1", &[], true), "10.0.0.1");
        assert_eq!(
            after("10.0.0.1", &["10.9.0.1", "10.0.0.1"], true),
            "10.0.0.1"
        );
        let others = ["10.9.0.1", "10.8.0.1", "10.8.0.1"];
        assert_eq!(after("10.0.0.1", &others, false), "10.8.0.1");
        assert_eq!(after("127.0.0.1", &["fd00::1"], false), "fd00::1");
        // Between the two versions of IP by chance alone, and only if nobody is reached by the present one.
        assert_eq!(after("10.0.0.1", &["fd00::1"], false), "10.0.0.1");
        assert_eq!(after("10.0.0.1", &["fd00::1"], true), "fd00::1");
        let both = ["fd00::1", "fd00::1", "10.8.0.1"];
        assert_eq!(after("10.0.0.1", &both, true), "10.8.0.1");
    }

    fn node(bind_ip: &str, advertise_ip: Option<&str>) -> OwnAddress {
        OwnAddress {
            bind_ip: ip(bind_ip),
            advertise_ip: advertise_ip.map(ip),
        }
    }

    #[tokio::test]
    async fn the_configured_address_is_advertised_before_the_bound_one() {
        let bound = node("127.61.20.2", None);
        assert_eq!(bound.at_start([]).await, ip("127.61.20.2"));
        let configured = node("127.61.20.2", Some("192.0.2.9"));
        assert_eq!(configured.at_start([]).await, ip("192.0.2.9"));
        let neither = node("0.0.0.0", None).at_start([]).await;
        assert!(!neither.is_unspecified() && neither.is_ipv4());
    }

    #[test]
    fn what_bind_ip_prevents_is_said_with_its_name() {
        let six: SocketAddr = "[fd00::7]:6000".parse().unwrap();
        let four: SocketAddr = "10.0.0.7:6000".parse().unwrap();
        let said = node("0.0.0.0", None).trouble(four.ip(), [("n4", four), ("n6", six)]);
        let said = said.unwrap();
        assert!(
            said.contains("n6 is at [fd00::7]:6000") && said.contains("BindIp"),
            "{said}"
        );
        let both = [("n6", six), ("n4", SocketAddr::new(ip("127.0.0.1"), 6000))];
        assert_eq!(node("::", None).trouble(six.ip(), both), None);
        let gone = node("192.0.2.9", None).trouble(four.ip(), []).unwrap();
        assert!(gone.starts_with("BindIp is 192.0.2.9"), "{gone}");
        assert_eq!(
            node("::", None).on_socket(four).to_string(),
            "[::ffff:10.0.0.7]:6000"
        );
        assert_eq!(node("0.0.0.0", None).on_socket(four), four);
    }
}
