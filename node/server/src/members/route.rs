//! Queries the routing table for this machine's own addresses.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

/// Whether `ip` belongs to one of this machine's interfaces. Sends nothing.
///
/// A successful `bind` alone does not prove that `ip` is local, because hosts that use a floating address allow binding
/// to any address (`ip_nonlocal_bind`).
pub(crate) fn is_local_ip(ip: IpAddr) -> bool {
    let itself = SocketAddr::new(ip, 9);
    match ip {
        // Connecting from `ip` to `ip` fails for lack of a route unless the address is local.
        IpAddr::V4(_) => UdpSocket::bind(SocketAddr::new(ip, 0)).is_ok_and(|socket| socket.connect(itself).is_ok()),
        // With IPv6, connecting from `ip` to `ip` succeeds for any address. Instead, check that the route to `ip` has
        // `ip` as its source, which is only true for a local address.
        IpAddr::V6(_) => source_ip_towards(itself) == Some(ip),
    }
}

/// Returns the source address that this machine would use to reach `to`. Sends nothing.
pub(crate) fn source_ip_towards(to: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr = if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind(SocketAddr::new(any, 0)).ok()?;
    socket.connect(to).ok()?;
    socket.local_addr().ok().map(|address| address.ip()).filter(|ip| !ip.is_unspecified())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_is_ours_and_a_documentation_address_is_not() {
        let loopback: IpAddr = "127.0.0.1".parse().unwrap();
        assert!(is_local_ip(loopback));
        #[cfg(target_os = "linux")]
        assert!(is_local_ip("127.0.1.1".parse().unwrap()));
        assert!(!is_local_ip("192.0.2.1".parse().unwrap()) && !is_local_ip("2001:db8::1".parse().unwrap()));
        assert_eq!(source_ip_towards("127.0.0.1:9".parse().unwrap()), Some(loopback));
    }
}
