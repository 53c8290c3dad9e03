//! Parses and checks single values of flags. Each error says what to write instead.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs};

use muster_api::quantity::Size;

/// 16 MiB: a value travels in one log entry, and an entry must fit one frame between peers.
pub const MAX_VALUE: u64 = 16 << 20;
/// 64: the longest label in DNS has 63 bytes, and a column on a screen fits it.
pub const MAX_NAME: usize = 64;

/// Where clients connect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listen {
    /// The address to bind.
    pub address: SocketAddr,
    /// The host as it was given, which may be a name.
    pub host: String,
}

/// An address to listen on, with its host.
pub(super) fn listen(text: &str) -> Result<Listen, String> {
    let host = text.rsplit_once(':').map_or(text, |(host, _)| host).to_owned();
    Ok(Listen { address: address(text)?, host })
}

/// An address to bind. A name is resolved now, because it must belong to this machine.
pub(super) fn address(text: &str) -> Result<SocketAddr, String> {
    let found = text.to_socket_addrs().map_err(|error| format!("{error}; write host:port, such as 127.0.0.1:8050"))?;
    found.into_iter().next().ok_or_else(|| "the name has no address; write host:port".to_owned())
}

/// The address of another node. A name is resolved at each connection attempt.
pub(super) fn host_port(text: &str) -> Result<String, String> {
    let parts = text.rsplit_once(':');
    match parts.map(|(host, port)| (host, port.parse::<u16>())) {
        Some((host, Ok(1..))) if is_host(host) => Ok(text.to_owned()),
        _ => Err("write host:port, such as 10.0.0.7:8051 or [::1]:8051".to_owned()),
    }
}

/// The URL of a registry, without a final slash.
pub(super) fn url(text: &str) -> Result<String, String> {
    match text.strip_prefix("http://").or(text.strip_prefix("https://")).map(|rest| rest.trim_end_matches('/')) {
        Some(host) if !host.is_empty() && !host.contains(['/', '?', '#', '@', ' ']) => {
            Ok(text.trim_end_matches('/').to_owned())
        }
        _ => Err("write http://host:port, such as http://127.0.0.1:8080".to_owned()),
    }
}

/// A host name or address that others use.
pub(super) fn host(text: &str) -> Result<String, String> {
    let bare = text.strip_prefix('[').and_then(|text| text.strip_suffix(']')).unwrap_or(text);
    match bare.parse::<IpAddr>() {
        Ok(ip) if ip.is_unspecified() || ip.is_multicast() => {
            Err("others can reach no node under this address".to_owned())
        }
        Ok(_) => Ok(bare.to_owned()),
        Err(_) if is_host(text) && !text.contains(':') => Ok(text.to_owned()),
        Err(_) => Err("write a host name or an address, without a port".to_owned()),
    }
}

fn is_host(text: &str) -> bool {
    !text.is_empty() && !text.chars().any(|c| c.is_whitespace() || c.is_control() || "/?#@".contains(c))
}

/// The name of a node, a cluster or a zone.
pub(super) fn name(text: &str) -> Result<String, String> {
    if text.is_empty() || text.len() > MAX_NAME {
        return Err(format!("a name has 1 to {MAX_NAME} bytes, and this one has {}", text.len()));
    }
    if text.chars().any(char::is_control) {
        return Err("a name is printable text without line breaks and other control characters".to_owned());
    }
    Ok(text.to_owned())
}

/// The name of a zone. Files with variables keep spaces at the end of a line.
pub(super) fn zone(text: &str) -> Result<String, String> {
    if text.trim() != text {
        return Err(format!("`{text}` would be another zone than `{}`; remove the spaces around it", text.trim()));
    }
    name(text)
}

/// The size of a value.
pub(super) fn value_size(text: &str) -> Result<Size, String> {
    let size: Size = text.parse().map_err(|error| format!("{error}"))?;
    match size.0 {
        1..=MAX_VALUE => Ok(size),
        _ => Err(format!("must be between 1B and {}", Size(MAX_VALUE))),
    }
}

/// A size of at least 1 MiB.
pub(super) fn mebibyte(text: &str) -> Result<Size, String> {
    let size: Size = text.parse().map_err(|error| format!("{error}"))?;
    if size.0 < 1 << 20 { Err("must be at least 1MiB".to_owned()) } else { Ok(size) }
}

/// The host's name, changed where it is not valid as the name of a node.
pub(super) fn host_name() -> String {
    let system = rustix::system::uname();
    let told = system.nodename().to_str().unwrap_or_default();
    let mut fit: String = told.trim().chars().filter(|c| !c.is_control()).collect();
    while fit.len() > MAX_NAME {
        fit.pop();
    }
    if fit.is_empty() { "node".to_owned() } else { fit }
}
