//! The address from which this machine sends to another one.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::{fs, io};

/// Linux lists the IPv6 addresses of this machine here. The first word of a line is an address, and the fifth has its flags.
const IPV6_TABLE: &str = "/proc/net/if_inet6";
/// The flag of an address that the machine replaces regularly, for privacy (RFC 8981).
const TEMPORARY: u128 = 0x01;
/// The flags of an address that is a duplicate, is about to end, or is still being checked.
const UNUSABLE: u128 = 0x08 | 0x20 | 0x40;
/// The flag of an address without a time limit, such as one that a person has set.
const PERMANENT: u128 = 0x80;

/// The address from which this machine would send to `other`. Connecting a UDP socket sends nothing: the kernel only chooses the
/// address.
///
/// # Errors
/// When there is no route, or no socket can be opened.
pub fn route_source(other: IpAddr) -> io::Result<IpAddr> {
    let any: IpAddr = match other {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect((other, 9))?;
    Ok(socket.local_addr()?.ip())
}

/// If this machine would send to `other` from a temporary IPv6 address, returns a stable one of the same network. A node advertises
/// that one, and connects from it: a connection breaks when its address expires, and a certificate names the address of its caller.
pub fn stable_source(other: IpAddr) -> Option<IpAddr> {
    if other.is_ipv6()
        && let Ok(IpAddr::V6(source)) = route_source(other)
        && let Ok(table) = fs::read_to_string(IPV6_TABLE)
    {
        return stable_address(source, &table).map(IpAddr::V6);
    }
    None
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

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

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
}
