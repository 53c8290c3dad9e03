//! The addresses of this machine, as its routing table has them.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

/// Whether `ip` belongs to one of this machine's interfaces. Sends nothing.
///
/// A successful `bind` does not prove that: hosts with a floating address allow any (`ip_nonlocal_bind`).
pub(crate) fn is_own(ip: IpAddr) -> bool {
    let itself = SocketAddr::new(ip, 9);
    match ip {
        // The system finds no route from a foreign address to itself.
        IpAddr::V4(_) => UdpSocket::bind(SocketAddr::new(ip, 0)).is_ok_and(|socket| socket.connect(itself).is_ok()),
        // It finds one here, but only the route to an own address starts at that address.
        IpAddr::V6(_) => towards(itself) == Some(ip),
    }
}

/// The own address from which this machine would send to `to`. Sends nothing.
pub(crate) fn towards(to: SocketAddr) -> Option<IpAddr> {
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
        assert!(is_own(loopback));
        #[cfg(target_os = "linux")]
        assert!(is_own("127.0.1.1".parse().unwrap()));
        assert!(!is_own("192.0.2.1".parse().unwrap()) && !is_own("2001:db8::1".parse().unwrap()));
        assert_eq!(towards("127.0.0.1:9".parse().unwrap()), Some(loopback));
    }
}
