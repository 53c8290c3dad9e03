//! Parses the `host:port` addresses in a registration. The host is an IP address or a name. If it is `0.0.0.0` or `::`,
//! the registry replaces it with the node's advertised host or source IP.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// An IP address, or a name that is resolved for each connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Host {
    /// An IPv4 or IPv6 address.
    Ip(IpAddr),
    /// A DNS name.
    Name(String),
}

/// A host and a nonzero port.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Address {
    /// The host.
    pub host: Host,
    /// The port.
    pub port: u16,
}

/// Why a text is not a [`Host`] or not an [`Address`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AddressError {
    /// The text is neither an IP address nor a valid host name.
    #[error("invalid host `{0}`: expected an IP address or a host name, without a port")]
    Host(String),
    /// The text is not a valid `host:port` pair.
    #[error("invalid address `{0}`: expected host:port, with a port from 1 to 65535 and IPv6 addresses in brackets")]
    Address(String),
}

impl Host {
    /// Whether the host is the unspecified address, `0.0.0.0` or `::`.
    pub fn is_unspecified(&self) -> bool {
        matches!(self, Self::Ip(ip) if ip.is_unspecified())
    }
}

impl Address {
    /// Returns this address with `host` in place of `0.0.0.0` or `::`. Any other address is returned unchanged.
    pub fn with_default_host(self, host: &Host) -> Self {
        if self.host.is_unspecified() { Self { host: host.clone(), port: self.port } } else { self }
    }
}

/// Whether `text` is a valid DNS host name. Underscores are allowed too, because container names may contain them.
fn is_host_name(text: &str) -> bool {
    let text = text.strip_suffix('.').unwrap_or(text);
    let label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_')
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    // Reject a name that has only digits and dots, because it is a mistyped IPv4 address.
    text.len() <= 253 && text.split('.').all(label) && !text.bytes().all(|b| b.is_ascii_digit() || b == b'.')
}

impl FromStr for Host {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
        match bare {
            Some(inner) => inner.parse::<Ipv6Addr>().ok().map(|ip| Self::Ip(ip.into())),
            None => match text.parse::<IpAddr>() {
                Ok(ip) => Some(Self::Ip(ip)),
                Err(_) => is_host_name(text).then(|| Self::Name(text.to_owned())),
            },
        }
        .ok_or_else(|| AddressError::Host(text.to_owned()))
    }
}

impl FromStr for Address {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        let parts = || {
            let (host, port) = text.rsplit_once(':')?;
            // Without brackets, the end of an IPv6 address and its port cannot be told apart.
            if host.contains(':') && !host.starts_with('[') {
                return None;
            }
            let digits = !port.is_empty() && port.bytes().all(|b| b.is_ascii_digit());
            let port = if digits { port.parse::<u16>().ok().filter(|port| *port != 0)? } else { return None };
            Some(Self { host: host.parse().ok()?, port })
        };
        parts().ok_or_else(|| AddressError::Address(text.to_owned()))
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ip(ip) => ip.fmt(f),
            Self::Name(name) => f.write_str(name),
        }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.host {
            Host::Ip(IpAddr::V6(ip)) => write!(f, "[{ip}]:{}", self.port),
            Host::Ip(_) | Host::Name(_) => write!(f, "{}:{}", self.host, self.port),
        }
    }
}

impl From<Address> for String {
    fn from(address: Address) -> Self {
        address.to_string()
    }
}

impl TryFrom<String> for Address {
    type Error = AddressError;

    fn try_from(text: String) -> Result<Self, AddressError> {
        text.parse()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_printed_as_it_was_read() {
        for text in ["10.0.0.1:8050", "[::1]:8051", "n1:80", "n_1.example.org:65535", "[2001:db8::7]:1"] {
            assert_eq!(text.parse::<Address>().unwrap().to_string(), text);
        }
    }

    #[test]
    fn malformed_addresses_are_refused() {
        for text in [
            "", ":", ":80", "h", "h:", "h:0", "h:65536", "h:+80", "::1:80", "[::1]", "[h]:80", "a b:80", "-h:80",
            "1.2.3:80", "a..b:80", "h:80/x",
        ] {
            assert!(text.parse::<Address>().is_err(), "{text}");
        }
        for text in ["", "h:80", "[::1", "300.1.1.1", "a/b"] {
            assert!(text.parse::<Host>().is_err(), "{text}");
        }
    }

    #[test]
    fn only_an_unspecified_host_is_completed() {
        let seen: Host = "172.17.0.3".parse().unwrap();
        let complete = |text: &str| text.parse::<Address>().unwrap().with_default_host(&seen).to_string();
        assert_eq!(complete("0.0.0.0:8050"), "172.17.0.3:8050");
        assert_eq!(complete("[::]:8050"), "172.17.0.3:8050");
        assert_eq!(complete("10.0.0.1:8050"), "10.0.0.1:8050");
    }
}
