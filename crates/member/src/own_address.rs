//! The address at which the other nodes reach this node. It is configured, or it is the address from which this
//! machine sends to them. The machine may get that address only after the daemon has started, or another one later,
//! so the daemon checks it regularly. The check sends nothing.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::{fs, io, time::Duration};

use config::Config;
use tokio::time::timeout;
use wire::{has_address, listen::descriptors};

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

/// Linux lists the IPv6 addresses of this machine here. The first word of a line is an address, and the fifth has its flags.
const IPV6_TABLE: &str = "/proc/net/if_inet6";
/// The flag of an address that the machine replaces regularly, for privacy (RFC 8981).
const TEMPORARY: u128 = 0x01;
/// The flags of an address that is a duplicate, is about to end, or is still being checked.
const UNUSABLE: u128 = 0x08 | 0x20 | 0x40;
/// The flag of an address without a time limit, such as one that a person has set.
const PERMANENT: u128 = 0x80;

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

    /// The address from which this machine would send to `other`, or the stable one that belongs to it.
    fn source_for(&self, other: IpAddr) -> Option<IpAddr> {
        let mut ip = route_source(other).ok()?;
        if let IpAddr::V6(source) = ip {
            // Other systems have no such table.
            let table = fs::read_to_string(IPV6_TABLE).unwrap_or_default();
            ip = stable_address(source, &table).unwrap_or(source).into();
        }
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
        // A node that has both versions may answer this one, and advertise an address of the other version.
        let (name, address) = members
            .iter()
            .find(|it| it.1.is_ipv4() != advertised.is_ipv4())?;
        let error = route_source(address.ip()).err()?;
        let version = if advertised.is_ipv4() { 4 } else { 6 };
        let is_cut_off = !advertised.is_loopback() && !descriptors::are_short(&error);
        is_cut_off.then(|| format!(
            "{name} is at {address}, and this machine has no route to it. Add one, or set AdvertiseIp on all nodes to an IPv{version} address"
        ))
    }
}

/// The address from which this machine would send to `other`. Connecting a UDP socket sends nothing: the kernel only chooses the
/// address.
fn route_source(other: IpAddr) -> io::Result<IpAddr> {
    let any: IpAddr = match other {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect((other, 9))?;
    Ok(socket.local_addr()?.ip())
}

/// If `source` is a temporary address, returns a stable one of the same /64 network. `table` is the text of [`IPV6_TABLE`].
fn stable_address(source: Ipv6Addr, table: &str) -> Option<Ipv6Addr> {
    let addresses = table.lines().filter_map(|line| {
        let number = |at| u128::from_str_radix(line.split_whitespace().nth(at)?, 16).ok();
        number(0).zip(number(4))
    });
    let source = source.to_bits();
    let near = addresses.filter(|(ip, _)| ip >> 64 == source >> 64);
    near.clone()
        .find(|(ip, flags)| *ip == source && flags & TEMPORARY != 0)?;
    let stable = near.filter(|(_, flags)| flags & (TEMPORARY | UNUSABLE) == 0);
    let (ip, _) = stable.min_by_key(|(ip, flags)| (flags & PERMANENT == 0, *ip))?;
    Some(ip.into())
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

    #[test]
    fn only_a_temporary_address_is_replaced_by_a_stable_one_of_its_network() {
        let table = "\
            fd000001000000000000000000000001 02 40 00 a0 eth0
            fd000001000000000000000000000002 02 40 00 c0 eth0
            fd000001000000000000000000000003 02 40 00 00 eth0
            fd000001000000000000000000000004 02 40 00 80 eth0
            fd00000100000000000000000000aaaa 02 40 00 01 eth0
            fd00000200000000000000000000aaaa 03 40 00 01 eth1
            fd00000200000000000000000000bbbb 03 40 00 00 eth1
            fd00000300000000000000000000aaaa 04 40 00 01 eth2";
        let stable = |source: &str| stable_address(source.parse().unwrap(), table);
        assert_eq!(stable("fd00:1::aaaa"), "fd00:1::4".parse().ok());
        assert_eq!(stable("fd00:2::aaaa"), "fd00:2::bbbb".parse().ok());
        assert_eq!([stable("fd00:3::aaaa"), stable("fd00:1::3")], [None, None]);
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
