//! The addresses on which a node listens, and the names by which its clients know it.
//!
//! A node is *lone* if nothing suggests that other machines belong to its cluster. Without `--http` and `--peer`:
//!
//! | node | client port | peer port |
//! |---|---|---|
//! | not lone | all addresses | all addresses |
//! | lone and open | loopback, or all addresses with `--listen-all` | the host of the client port |
//! | lone, and its clients need credentials | all addresses | loopback, because whoever joins gets all data |
//! | the same, with `--allowed-networks` | all addresses | the host of the client port |

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs};

use super::Flags;

const HTTP_PORT: u16 = 8050;
const PEER_PORT: u16 = 8051;

/// The value of `--http`, `--peer` or `--metrics-http`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ListenAddress {
    /// The host as it was given, which may be a name.
    pub(super) host: String,
    pub(super) port: u16,
    /// `None` until [`Flags::resolve_listen_addresses`] has resolved a name.
    pub(super) resolved: Option<SocketAddr>,
}

/// The host name of a listen address does not resolve.
#[derive(Debug, thiserror::Error)]
#[error("failed to resolve {flag} {host}: {source}")]
pub struct UnresolvedAddress {
    flag: &'static str,
    host: String,
    source: io::Error,
}

/// What a data directory says about who needs to reach its node.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct DataFacts {
    /// Whether it records a member at another address than loopback.
    pub(crate) has_remote_members: bool,
    /// Whether one of those addresses is an IPv6 address.
    pub(crate) has_ipv6_members: bool,
    /// Whether authentication is enabled.
    pub(crate) has_users: bool,
}

impl ListenAddress {
    /// Returns the address to bind. An unresolved name stands for loopback, which exposes nothing.
    fn address(&self) -> SocketAddr {
        self.resolved.unwrap_or((Ipv4Addr::LOCALHOST, self.port).into())
    }
}

impl Flags {
    /// Resolves the host names of the listen addresses. Blocks.
    ///
    /// Parsing must not do this: systemd does not restart a node after a usage error, and offline commands need no DNS.
    pub(crate) fn resolve_listen_addresses(&mut self) -> Result<(), UnresolvedAddress> {
        let flags =
            [("--http", &mut self.http), ("--peer", &mut self.peer), ("--metrics-http", &mut self.metrics_http)];
        for (flag, given) in flags {
            let Some(ListenAddress { host, port, resolved: resolved @ None }) = given else { continue };
            let found = (host.as_str(), *port).to_socket_addrs();
            let first = found.and_then(|mut found| found.next().ok_or_else(|| io::Error::other("it has no address")));
            *resolved = Some(first.map_err(|source| UnresolvedAddress { flag, host: host.clone(), source })?);
        }
        Ok(())
    }

    /// Whether neither the flags nor the data directory suggest that other machines belong to this node's cluster.
    pub(crate) fn is_lone(&self) -> bool {
        self.tls.secret.is_none()
            && self.registry_address.is_empty()
            && self.join.is_empty()
            && self.peer.is_none()
            && self.advertise.is_none()
            && !self.data.has_remote_members
    }

    fn needs_credentials(&self) -> bool {
        self.data.has_users || self.tls.tls_client_ca.is_some()
    }

    /// Whether the client port is on loopback only because this node is lone and open, as far as is known yet.
    pub(crate) fn defaults_to_loopback(&self) -> bool {
        self.http.is_none() && !self.listen_all && self.is_lone() && !self.needs_credentials()
    }

    /// Returns `--http`, or its default.
    pub fn http_address(&self) -> SocketAddr {
        let host = if self.defaults_to_loopback() { Ipv4Addr::LOCALHOST } else { Ipv4Addr::UNSPECIFIED };
        self.http.as_ref().map_or((host, HTTP_PORT).into(), ListenAddress::address)
    }

    /// Returns `--metrics-http`.
    pub fn metrics_address(&self) -> Option<SocketAddr> {
        self.metrics_http.as_ref().map(ListenAddress::address)
    }

    /// Returns `--peer`, or its default.
    pub(crate) fn peer_address(&self) -> SocketAddr {
        // While the node was lone, members may have joined it through the IPv6 address of `--http`.
        let host = if self.data.has_ipv6_members && self.http_address().is_ipv6() {
            Ipv6Addr::UNSPECIFIED.into()
        } else if !self.is_lone() {
            Ipv4Addr::UNSPECIFIED.into()
        } else if self.needs_credentials() && !self.allowed_networks.is_explicit() {
            Ipv4Addr::LOCALHOST.into()
        } else {
            self.http_address().ip()
        };
        self.peer.as_ref().map_or(SocketAddr::new(host, PEER_PORT), ListenAddress::address)
    }

    /// The host names by which clients reach this node.
    pub fn client_host_names(&self) -> Vec<String> {
        self.http.iter().map(|http| &http.host).chain(&self.advertise).cloned().collect()
    }

    /// Returns the client address as `name:port` if `--advertise` is a host name. Clients should use that name, because
    /// certificates are issued for it.
    ///
    /// The name resolves to the node's peer address, so this returns `None` if the client port is not reachable at that
    /// address.
    pub(crate) fn advertised_http_address(&self, port: u16) -> Option<String> {
        let name = self.advertise.as_ref().filter(|host| host.parse::<IpAddr>().is_err())?;
        let (http, peer) = (self.http_address().ip(), self.peer_address().ip());
        let shares_network = http.is_unspecified() || http == peer || (peer.is_unspecified() && !http.is_loopback());
        shares_network.then(|| format!("{name}:{port}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flags::tests::run;

    #[test]
    fn only_a_lone_node_listens_on_loopback() {
        let empty = DataFacts::default();
        let (users, members) =
            (DataFacts { has_users: true, ..empty }, DataFacts { has_remote_members: true, ..empty });
        for (args, data, expected) in [
            ("", empty, "127.0.0.1:8050 127.0.0.1:8051"),
            ("--http 127.0.0.2:1", empty, "127.0.0.2:1 127.0.0.2:8051"),
            ("--http 10.0.0.1:1", empty, "10.0.0.1:1 10.0.0.1:8051"),
            ("--http [::]:1", empty, "[::]:1 [::]:8051"),
            ("--listen-all", empty, "0.0.0.0:8050 0.0.0.0:8051"),
            ("--listen-all --http 127.0.0.1:1", empty, "127.0.0.1:1 127.0.0.1:8051"),
            ("--allowed-networks 10.0.0.0/8", empty, "127.0.0.1:8050 127.0.0.1:8051"),
            ("", users, "0.0.0.0:8050 127.0.0.1:8051"),
            ("--http 10.0.0.1:1", users, "10.0.0.1:1 127.0.0.1:8051"),
            ("--tls-client-ca ca", empty, "0.0.0.0:8050 127.0.0.1:8051"),
            ("--allowed-networks 10.0.0.0/8", users, "0.0.0.0:8050 0.0.0.0:8051"),
            ("", members, "0.0.0.0:8050 0.0.0.0:8051"),
            ("--http 127.0.0.1:1", members, "127.0.0.1:1 0.0.0.0:8051"),
            ("--http [::]:1", members, "[::]:1 0.0.0.0:8051"),
            ("--http [fd00::1]:1", DataFacts { has_ipv6_members: true, ..members }, "[fd00::1]:1 [::]:8051"),
            ("--secret file", users, "0.0.0.0:8050 0.0.0.0:8051"),
            ("-r http://registry", empty, "0.0.0.0:8050 0.0.0.0:8051"),
            ("--join n2:8051", empty, "0.0.0.0:8050 0.0.0.0:8051"),
            ("--advertise n1", empty, "0.0.0.0:8050 0.0.0.0:8051"),
            ("--peer 10.0.0.1:2", empty, "0.0.0.0:8050 10.0.0.1:2"),
        ] {
            let flags = Flags { data, ..run(&Vec::from_iter(args.split_whitespace())).unwrap() };
            assert_eq!(format!("{} {}", flags.http_address(), flags.peer_address()), expected, "{args} with {data:?}");
        }
    }

    #[test]
    fn the_host_names_of_a_node_are_those_in_its_flags() {
        let flags = run(&["--http", "localhost:8050", "--advertise", "n1.example"]).unwrap();
        assert_eq!(flags.client_host_names(), ["localhost", "n1.example"]);
    }

    #[test]
    fn clients_get_the_advertised_name_if_it_leads_to_their_port() {
        for (http, peer, expected) in [
            ("0.0.0.0:1", "10.0.0.1:2", Some("db1:1")),
            ("10.0.0.1:1", "0.0.0.0:2", Some("db1:1")),
            ("10.0.0.1:1", "10.0.0.1:2", Some("db1:1")),
            ("10.0.0.1:1", "10.9.9.1:2", None),
            ("127.0.0.1:1", "0.0.0.0:2", None),
        ] {
            let flags = run(&["--http", http, "--peer", peer, "--advertise", "db1"]).unwrap();
            assert_eq!(flags.advertised_http_address(1).as_deref(), expected, "{http} and {peer}");
        }
    }
}
