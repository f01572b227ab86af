//! Functions about this machine's own addresses.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use tokio::time::{Instant, sleep};

/// How long a daemon that starts waits for its `BindIp` to exist.
const ADDRESS_PATIENCE: Duration = Duration::from_secs(60);
/// How often it checks for the address.
const ADDRESS_INTERVAL: Duration = Duration::from_millis(200);

/// Whether a caller is a process of this machine: its address is a loopback address, or `own`, the address of this
/// node or the one that was called. Only such processes may change a node.
pub fn is_local(caller: IpAddr, own: IpAddr) -> bool {
    let (caller, own) = (caller.to_canonical(), own.to_canonical());
    caller.is_loopback() || caller == own
}

/// The addresses at which processes of this machine reach a daemon with this `BindIp`. If the daemon listens on all
/// addresses, these are the loopback ones. A machine may have only IPv4 or only IPv6, so callers try them in turn.
pub fn own_places(bind_ip: IpAddr, port: u16) -> Vec<SocketAddr> {
    let (v4, v6) = (Ipv4Addr::LOCALHOST, Ipv6Addr::LOCALHOST);
    match bind_ip {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => vec![(v4, port).into()],
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => vec![(v6, port).into(), (v4, port).into()],
        one => vec![(one, port).into()],
    }
}

/// Whether this machine has the address `ip` now, so that a process can listen on it.
pub fn has_address(ip: IpAddr) -> bool {
    // The port does not matter, and nothing is sent.
    !matches!(UdpSocket::bind((ip, 0)), Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable)
}

/// Waits until this machine has the address `bind_ip`, because a node may start before its network. After a minute it
/// returns anyway, and listening will then fail with an explanation. `tell` gets a sentence if the address is
/// missing.
pub async fn await_address(bind_ip: IpAddr, tell: impl FnOnce(String)) {
    if has_address(bind_ip) {
        return;
    }
    tell(format!(
        "this machine has no address {bind_ip}, which BindIp names; waiting for it for up to {} s",
        ADDRESS_PATIENCE.as_secs()
    ));
    let deadline = Instant::now() + ADDRESS_PATIENCE;
    while !has_address(bind_ip) && Instant::now() < deadline {
        sleep(ADDRESS_INTERVAL).await;
    }
}

/// Explains to the person who started a daemon why it cannot listen at `address`. `port_key` is the configuration key
/// of the port.
pub fn cannot_listen(address: SocketAddr, port_key: &str, error: &io::Error) -> String {
    let why = match error.kind() {
        io::ErrorKind::AddrInUse => {
            format!("another program listens there. Is it another daemon? {port_key} is the port")
        }
        io::ErrorKind::AddrNotAvailable => {
            "this machine has no such address. Set BindIp to one that it has, or to 0.0.0.0 for all of IPv4, or to \
             :: for all of IPv6 and IPv4"
                .to_owned()
        }
        _ => format!("{error}. BindIp and {port_key} say where to listen"),
    };
    format!("cannot listen on {address} ({port_key}): {why}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_caller_is_local_by_loopback_or_by_the_address_it_called() {
        let own = IpAddr::from([192, 0, 2, 7]);
        let mapped = |ip: Ipv4Addr| IpAddr::from(ip.to_ipv6_mapped());
        assert!(is_local(own, own));
        assert!(is_local(Ipv4Addr::LOCALHOST.into(), own));
        assert!(is_local(mapped(Ipv4Addr::LOCALHOST), own));
        assert!(is_local(mapped([192, 0, 2, 7].into()), own));
        assert!(is_local(Ipv6Addr::LOCALHOST.into(), own));
        assert!(!is_local([192, 0, 2, 8].into(), own));
        assert!(!is_local(mapped([192, 0, 2, 8].into()), own));
    }

    #[test]
    fn a_daemon_that_listens_everywhere_is_found_at_a_loopback_address() {
        let places = |bind_ip: IpAddr| {
            let places = own_places(bind_ip, 7).into_iter();
            places.map(|place| place.to_string()).collect::<Vec<_>>()
        };
        assert_eq!(places(Ipv4Addr::UNSPECIFIED.into()), ["127.0.0.1:7"]);
        assert_eq!(
            places(Ipv6Addr::UNSPECIFIED.into()),
            ["[::1]:7", "127.0.0.1:7"]
        );
        assert_eq!(places([192, 0, 2, 7].into()), ["192.0.2.7:7"]);
    }

    #[test]
    fn an_address_of_another_machine_is_named_with_the_setting() {
        // This address is reserved for documentation, so no machine has it.
        let foreign = SocketAddr::from(([192, 0, 2, 7], 6000));
        assert!(!has_address(foreign.ip()));
        let error = UdpSocket::bind(foreign).expect_err("nobody has this address");
        let said = cannot_listen(foreign, "RPCPort", &error);
        assert!(
            said.contains("192.0.2.7:6000") && said.contains("BindIp"),
            "{said}"
        );
    }
}
