//! The networks that a port serves if it needs no credentials.

use std::net::IpAddr;

use clap::Args;
use ipnet::IpNet;

/// The flag `--allowed-networks`.
#[derive(Args, Debug, Clone, Default, PartialEq, Eq)]
#[group(skip)]
pub struct AllowedNetworks {
    /// Networks that may use a port without credentials, such as 203.0.113.0/24
    ///
    /// The list replaces the default, and loopback is always allowed. 0.0.0.0/0,::/0 allows every address. By default,
    /// the private networks: 10/8, 172.16/12, 192.168/16, 100.64/10, link-local and unique local addresses.
    #[arg(long, env = "MUSTER_ALLOWED_NETWORKS", value_name = "CIDR", value_delimiter = ',', value_parser = parse_network)]
    allowed_networks: Vec<IpNet>,
}

impl AllowedNetworks {
    /// Whether the flag is set.
    pub fn is_explicit(&self) -> bool {
        !self.allowed_networks.is_empty()
    }

    /// Whether `address` is loopback or in the list, which has the private networks unless the flag is set.
    pub fn contains(&self, address: IpAddr) -> bool {
        self.contains_explicitly(address) || (!self.is_explicit() && is_private(address.to_canonical()))
    }

    /// Whether `address` is loopback, or in a network that the flag names.
    pub fn contains_explicitly(&self, address: IpAddr) -> bool {
        // A socket on `[::]` reports its IPv4 clients as `::ffff:a.b.c.d`.
        let address = address.to_canonical();
        address.is_loopback() || self.allowed_networks.iter().any(|network| network.contains(&address))
    }
}

fn is_private(address: IpAddr) -> bool {
    match address {
        // 100.64/10 is the shared address space of RFC 6598, which overlay networks such as Tailscale use.
        IpAddr::V4(v4) => v4.is_private() || v4.is_link_local() || matches!(v4.octets(), [100, 64..128, ..]),
        IpAddr::V6(v6) => v6.is_unique_local() || v6.is_unicast_link_local(),
    }
}

/// Parses a network, or a single address.
fn parse_network(text: &str) -> Result<IpNet, String> {
    let network = text.parse::<IpNet>().or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
    let network = network.map_err(|_| "expected a network such as 10.0.0.0/24 or fd00::/8, or an IP address")?;
    if network.addr() != network.addr().to_canonical() {
        return Err(format!("write {} as an IPv4 address", network.addr()));
    }
    // `203.0.113.7/2` is more likely a typing error than a wish to admit a quarter of the Internet.
    if network != network.trunc() {
        return Err(format!("write {} for the whole network, or {} for one address", network.trunc(), network.addr()));
    }
    Ok(network)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn allows(list: &str, address: &str) -> bool {
        let allowed_networks = list.split_terminator(',').map(|network| parse_network(network).unwrap()).collect();
        AllowedNetworks { allowed_networks }.contains(address.parse().unwrap())
    }

    #[test]
    fn the_default_is_loopback_and_the_private_networks() {
        let private = "127.9.9.9 ::1 10.0.0.0 10.255.255.255 172.16.0.0 172.31.255.255 192.168.0.1 100.64.0.0 \
            100.127.255.255 169.254.0.1 fe80::1 febf::1 fc00::1 fdff::1 ::ffff:10.0.0.1 ::ffff:127.0.0.1";
        let public = "9.255.255.255 11.0.0.0 172.15.255.255 172.32.0.0 192.169.0.0 100.63.255.255 100.128.0.0 \
            203.0.113.7 0.0.0.0 :: 2001:db8::1 fec0::1 fbff::1 ::ffff:203.0.113.7 ::10.0.0.1 64:ff9b::10.0.0.1";
        for (addresses, expected) in [(private, true), (public, false)] {
            for address in addresses.split(' ') {
                assert_eq!(allows("", address), expected, "{address}");
            }
        }
    }

    #[test]
    fn the_flag_replaces_the_default_but_not_loopback() {
        let list = "203.0.113.0/24,2001:db8::7";
        for address in ["203.0.113.7", "::ffff:203.0.113.7", "2001:db8::7", "127.0.0.1", "::1"] {
            assert!(allows(list, address), "{address}");
        }
        for address in ["10.0.0.1", "fd00::1", "203.0.114.7", "2001:db8::8"] {
            assert!(!allows(list, address) && allows("0.0.0.0/0,::/0", address), "{address}");
        }
    }

    #[test]
    fn a_doubtful_network_is_refused() {
        for text in ["10/8", "10.0.0.0/33", "example.com", "10.0.0.1:8051", "*", "::ffff:10.0.0.0/104"] {
            assert!(parse_network(text).is_err(), "{text}");
        }
        assert!(parse_network("10.0.0.7/24").unwrap_err().contains("10.0.0.0/24 for the whole network"));
    }
}
