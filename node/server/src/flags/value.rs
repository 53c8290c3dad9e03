//! Parsers for individual flag values. Each error tells the user what to write instead.

use std::net::IpAddr;

use muster_api::quantity::Size;
use muster_store::model::MAX_VALUE;

use super::listen::ListenAddress;

/// The maximum length of a node, cluster or zone name in bytes. It is long enough for any DNS label (63 bytes), and
/// short enough for a table column.
const MAX_NAME: usize = 64;

/// Parses an address to bind. A host name is resolved when the node starts.
pub(super) fn parse_listen_address(text: &str) -> Result<ListenAddress, String> {
    match text.rsplit_once(':').map(|(host, port)| (host, port.parse())) {
        Some((host, Ok(port))) if is_valid_host(host) => {
            Ok(ListenAddress { host: host.to_owned(), port, resolved: text.parse().ok() })
        }
        _ => Err("expected host:port, such as 127.0.0.1:8050".to_owned()),
    }
}

/// Parses the address of another node. A host name is resolved later, on each connection attempt.
pub(super) fn parse_host_port(text: &str) -> Result<String, String> {
    let parts = text.rsplit_once(':');
    match parts.map(|(host, port)| (host, port.parse::<u16>())) {
        Some((host, Ok(1..))) if is_valid_host(host) => Ok(text.to_owned()),
        _ => Err("expected host:port, such as 10.0.0.7:8051 or [::1]:8051".to_owned()),
    }
}

/// Parses the URL of a registry and strips trailing slashes.
pub(super) fn parse_registry_url(text: &str) -> Result<String, String> {
    match text.strip_prefix("http://").or(text.strip_prefix("https://")).map(|rest| rest.trim_end_matches('/')) {
        Some(host) if !host.is_empty() && !host.contains(['/', '?', '#', '@', ' ']) => {
            Ok(text.trim_end_matches('/').to_owned())
        }
        _ => Err("expected http://host:port, such as http://127.0.0.1:8080".to_owned()),
    }
}

/// Parses a host name or IP address to advertise.
pub(super) fn parse_advertised_host(text: &str) -> Result<String, String> {
    let bare = text.strip_prefix('[').and_then(|text| text.strip_suffix(']')).unwrap_or(text);
    match bare.parse::<IpAddr>() {
        Ok(ip) if ip.is_unspecified() || ip.is_multicast() => {
            Err("expected an address that other hosts can reach, not a wildcard or multicast address".to_owned())
        }
        Ok(_) => Ok(bare.to_owned()),
        Err(_) if is_valid_host(text) && !text.contains(':') => Ok(text.to_owned()),
        Err(_) => Err("expected a host name or an IP address, without a port".to_owned()),
    }
}

fn is_valid_host(text: &str) -> bool {
    !text.is_empty() && !text.chars().any(|c| c.is_whitespace() || c.is_control() || "/?#@".contains(c))
}

/// Parses the name of a node, cluster or zone.
pub(super) fn parse_name(text: &str) -> Result<String, String> {
    if text.is_empty() || text.len() > MAX_NAME {
        return Err(format!("a name must have 1 to {MAX_NAME} bytes, but this one has {}", text.len()));
    }
    if text.chars().any(char::is_control) {
        return Err("a name must be printable text without line breaks or other control characters".to_owned());
    }
    Ok(text.to_owned())
}

/// Parses `--max-value-size`.
pub(super) fn parse_max_value_size(text: &str) -> Result<Size, String> {
    let size: Size = text.parse().map_err(|error| format!("{error}"))?;
    match size.0 {
        1..=MAX_VALUE => Ok(size),
        _ => Err(format!("must be between 1B and {}", Size(MAX_VALUE))),
    }
}

/// Parses a size of at least 1 MiB.
pub(super) fn parse_size_at_least_1_mib(text: &str) -> Result<Size, String> {
    let size: Size = text.parse().map_err(|error| format!("{error}"))?;
    if size.0 < 1 << 20 { Err("must be at least 1MiB".to_owned()) } else { Ok(size) }
}

pub(super) fn parse_memory_limit(text: &str) -> Result<Size, String> {
    let size: Size = text.parse().map_err(|error| format!("{error}"))?;
    let least = Size(muster_store::memory::MIN_MEMORY_BYTES);
    if size < least { Err(format!("a node needs at least {least}")) } else { Ok(size) }
}

/// Returns this machine's host name, sanitized so that it is a valid node name.
pub(super) fn default_node_name() -> String {
    let system = rustix::system::uname();
    let raw = system.nodename().to_str().unwrap_or_default();
    let mut name: String = raw.trim().chars().filter(|c| !c.is_control()).collect();
    while name.len() > MAX_NAME {
        name.pop();
    }
    if name.is_empty() { "node".to_owned() } else { name }
}
