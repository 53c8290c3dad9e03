//! The address at which other nodes reach this one. The address may change while the node runs.
//!
//! This module finds the address on this machine. Behind NAT, peers find an external one (`address_check`).

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use log::{info, warn};
use muster_api::health::Code;
use muster_common::tasks::join_all;
use muster_common::warnings;
use tokio::net::lookup_host;
use tokio::time::{sleep, timeout};

use super::context::NodeContext;
use super::discovery::Discovery;
use crate::members::route;

/// How often a node checks its address. This is about the time that other nodes take to declare it failed.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The polling interval when a name must be resolved. It is longer because all nodes share a DNS server, where one
/// lookup can turn into ten queries.
const DNS_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// How long startup waits for a registry or a DNS server. The network may not be up yet, and the address is checked
/// again later.
const NETWORK_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a start waits for a name that the node cannot do without. The DNS server may still be starting, or the name
/// may be wrong.
pub(crate) const FIRST_RESOLVE_TIMEOUT: Duration = Duration::from_secs(30);
/// A documentation address (RFC 5737), used to find the source address of the default route. Nothing is sent to it.
const DEFAULT_ROUTE_PROBE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), 9);
const DEFAULT_IPV6_ROUTE_PROBE: SocketAddr =
    SocketAddr::new(IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)), 9);

/// The name in `--advertise` does not resolve.
#[derive(Debug, thiserror::Error)]
#[error("failed to resolve --advertise {name}: {source}")]
pub struct ResolveError {
    name: String,
    source: io::Error,
}

/// The address of this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct OwnAddress {
    /// The advertised address.
    pub(crate) host: IpAddr,
    /// The address that this node advertises whenever the machine has it, even after a restart or after using another
    /// address for a while. `None` while `host` is only a guess, because no node on another machine is known yet.
    pub(crate) preferred_host: Option<IpAddr>,
}

impl NodeContext {
    /// Determines the address to advertise at startup.
    pub(crate) async fn determine_own_address(&self, bound: IpAddr) -> Result<OwnAddress, ResolveError> {
        self.warn_if_network_lacks_ipv4(bound);
        let kept = self.with_identity(|identity| identity.advertised_host().and_then(|host| host.parse().ok())).await;
        let home = kept.filter(|home: &IpAddr| !home.is_loopback());
        let last = OwnAddress { host: home.unwrap_or(Ipv4Addr::LOCALHOST.into()), preferred_host: home };
        match (&self.flags.advertise, &self.discovery) {
            (Some(name), _) if home.is_none() => wait_until_name_resolves(name, bound).await?,
            (None, Some(discovery)) if bound.is_unspecified() && !is_usable_local_address(bound, last.host) => {
                let mut state = discovery.subscribe_state();
                if timeout(NETWORK_TIMEOUT, state.wait_for(|state| state.responding_registries > 0)).await.is_err() {
                    warn!("no registry responded with this node's address; using the address that routes to its peers");
                }
            }
            _ => {}
        }
        // The resolver waits half a minute for an unresponsive DNS server. A node with a saved address doesn't need to
        // wait that long.
        let limit = if home.is_some() { NETWORK_TIMEOUT } else { Duration::MAX };
        let why = match timeout(limit, self.recompute_own_address(bound, last)).await {
            Ok(Ok(address)) => return Ok(address),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "the DNS lookup timed out".to_owned(),
        };
        warn!(address:% = last.host, error:% = why; "{why}; advertising the previous address {} for now", last.host);
        Ok(last)
    }

    fn warn_if_network_lacks_ipv4(&self, bound: IpAddr) {
        let names_ipv6 = self.flags.join.iter().chain(&self.flags.registry_address).any(|seed| seed.contains('['));
        let has_ipv6 = names_ipv6 || route::source_ip_towards(DEFAULT_IPV6_ROUTE_PROBE).is_some();
        if bound == Ipv4Addr::UNSPECIFIED && has_ipv6 && route::source_ip_towards(DEFAULT_ROUTE_PROBE).is_none() {
            let message = "this node listens only on IPv4, but its network seems to have only IPv6; use --http '[::]:8050' and --peer '[::]:8051'";
            warn!("{}", warnings::keep("IPv6", Code::IPV4_ONLY.warning(message, "")));
        }
    }

    /// Waits until this node's address differs from `before`, and returns it. That happens when the machine gets a new
    /// address, its name resolves differently, or the first member on another machine is found. Changes to other nodes'
    /// addresses are ignored, because they may be moving too.
    pub(crate) async fn wait_for_new_address(&self, bound: IpAddr, before: OwnAddress) -> OwnAddress {
        let pause = if self.flags.advertise.is_some() { DNS_POLL_INTERVAL } else { POLL_INTERVAL };
        loop {
            sleep(pause).await;
            // Treat a failed lookup as temporary, and keep the current address.
            let now = self.recompute_own_address(bound, before).await;
            warnings::track_task("determine this node's address", &now);
            let now = now.unwrap_or(before);
            if now.host != before.host {
                info!(event = "address_changed", address:% = now.host; "the advertised address is now {} (was {})", now.host, before.host);
            }
            if now != before {
                return now;
            }
        }
    }

    /// Whether this node may choose its address, because no flag sets it.
    pub(crate) fn may_choose_address(&self) -> bool {
        self.flags.advertise.is_none() && self.flags.peer_address().ip().is_unspecified()
    }

    /// Returns the external address of the last run, if this node still has the same local address.
    pub(crate) async fn saved_external_host(&self, local: IpAddr) -> Option<IpAddr> {
        let saved = self.with_identity(move |identity| identity.external_host_of(local)).await;
        saved.filter(|_| self.may_choose_address())
    }

    /// Sends this node's address to the registries, and saves it for the next start.
    pub(crate) async fn publish_and_save_address(&self, own: OwnAddress, external: Option<IpAddr>) {
        let host = external.unwrap_or(own.host);
        if let Some(discovery) = &self.discovery
            // If the peer port is bound to a specific address, clients may be on another network and unable to reach
            // that address.
            && self.may_choose_address()
            && !host.is_loopback()
        {
            // Send the address explicitly, because a registry on the same machine would only see a loopback address.
            discovery.update_registration(|registration| registration.advertise = Some(host.to_string()));
        }
        if let Some(home) = own.preferred_host
            && let Err(error) = self.with_identity(move |identity| identity.set_hosts(home, external)).await
        {
            warn!(error:%; "failed to save this node's address for the next start: {error}");
        }
    }

    /// Returns the advertised address of the client port.
    pub(crate) fn advertised_client_address(&self, at: SocketAddr, host: IpAddr) -> String {
        match self.flags.advertised_http_address(at.port()) {
            Some(named) => named,
            // The peer port of a lone node with users is on loopback, but its clients may be elsewhere.
            None if at.ip().is_unspecified() && host.is_loopback() && self.flags.is_lone() => {
                SocketAddr::new(route::source_ip_towards(DEFAULT_ROUTE_PROBE).unwrap_or(host), at.port()).to_string()
            }
            None if at.ip().is_unspecified() => SocketAddr::new(host, at.port()).to_string(),
            None => at.to_string(),
        }
    }

    async fn recompute_own_address(&self, bound: IpAddr, before: OwnAddress) -> Result<OwnAddress, ResolveError> {
        let others = async {
            // Collect the hosts whose routes may reveal this node's own address. Registries come before seed nodes,
            // because a seed may be in a container network whose address range is routed elsewhere on this host.
            let mut others: Vec<String> = self.discovery.iter().flat_map(Discovery::registry_addresses).collect();
            others.extend(self.seed_addresses().await);
            others
        };
        choose_advertised_address(self.flags.advertise.as_deref(), bound, before, others).await
    }
}

/// Determines the address to advertise, given the previous address. Fails if `name` does not resolve.
async fn choose_advertised_address(
    name: Option<&str>,
    bound: IpAddr,
    before: OwnAddress,
    others: impl Future<Output = Vec<String>>,
) -> Result<OwnAddress, ResolveError> {
    let preferred = |host| OwnAddress { host, preferred_host: Some(host) };

    // An explicit `--advertise` wins, followed by an explicit bind address.
    if let Some(name) = name {
        let named = resolve_advertised_name(name, bound).await?;
        // DNS servers rotate their records, so prefer the address that is already in use.
        if let Some(host) = named.iter().find(|host| **host == before.host).or(named.first()) {
            return Ok(preferred(*host));
        }
    }
    if !bound.is_unspecified() {
        return Ok(preferred(bound));
    }

    // Keep the preferred or the current address while this machine still has it.
    if let Some(home) = before.preferred_host
        && let Some(host) = [home, before.host].into_iter().find(|host| is_usable_local_address(bound, *host))
    {
        return Ok(OwnAddress { host, ..before });
    }

    // Use the source address of the route to a node on another host. If all known nodes are on this host, fall back to
    // the route to the first of them.
    let mut guess = None;
    for target in resolve_all(others.await).await {
        match route::source_ip_towards(target).filter(|host| bind_address_supports_family(bound, *host)) {
            Some(host) if !host.is_loopback() && !route::is_local_ip(target.ip()) => {
                return Ok(OwnAddress { host, preferred_host: before.preferred_host.or(Some(host)) });
            }
            Some(host) => {
                guess.get_or_insert(host);
            }
            None => {}
        }
    }
    if is_usable_local_address(bound, before.host) {
        return Ok(before);
    }
    // Without a network, the former address is the best guess.
    let guess = guess
        .or_else(|| route::source_ip_towards(DEFAULT_ROUTE_PROBE))
        .filter(|host| before.preferred_host.is_none() || !host.is_loopback());
    Ok(guess.map_or(before, |host| OwnAddress { host, ..before }))
}

/// Resolves names of the form `host:port`, and skips those that fail.
pub(crate) async fn resolve_all(names: impl IntoIterator<Item = String>) -> Vec<SocketAddr> {
    // Resolve concurrently, so that the timeouts of an unresponsive DNS server don't add up.
    let resolve = async |name| Some(Vec::from_iter(timeout(NETWORK_TIMEOUT, lookup_host(name)).await.ok()?.ok()?));
    join_all(names.into_iter().map(resolve)).await.into_iter().flatten().flatten().collect()
}

/// Whether other machines can reach a socket bound to `bound` through the local address `host`.
fn is_usable_local_address(bound: IpAddr, host: IpAddr) -> bool {
    !host.is_loopback() && bind_address_supports_family(bound, host) && route::is_local_ip(host)
}

/// Whether a socket that is bound to all addresses of one family receives packets for `host`.
fn bind_address_supports_family(bound: IpAddr, host: IpAddr) -> bool {
    bound.is_ipv6() || host.is_ipv4()
}

/// Waits up to [`FIRST_RESOLVE_TIMEOUT`] for a name to resolve.
async fn wait_until_name_resolves(name: &str, bound: IpAddr) -> Result<(), ResolveError> {
    let Err(why) = resolve_advertised_name(name, bound).await else { return Ok(()) };
    warn!(address = name, error:% = why; "{why}; retrying for {} s", FIRST_RESOLVE_TIMEOUT.as_secs());
    let again = async {
        while resolve_advertised_name(name, bound).await.is_err() {
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout(FIRST_RESOLVE_TIMEOUT, again).await.map_err(|_| why)
}

/// Resolves a name to addresses that other nodes can reach. Skips loopback addresses, because many systems resolve
/// their own host name to 127.0.1.1.
async fn resolve_advertised_name(name: &str, bound: IpAddr) -> Result<Vec<IpAddr>, ResolveError> {
    let found = lookup_host((name, 0)).await.map_err(|source| ResolveError { name: name.to_owned(), source })?;
    let is_address = name.parse::<IpAddr>().is_ok();
    let found = found.map(|address| address.ip()).filter(|host| is_address || !host.is_loopback());
    let (fitting, others): (Vec<_>, Vec<_>) = found.partition(|host| bind_address_supports_family(bound, *host));
    // A proxy may translate between IPv4 and IPv6, so an address of the other family is better than none.
    Ok(if fitting.is_empty() { others } else { fitting })
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    const ANY: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);
    const HERE: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
    const FIRST: OwnAddress = OwnAddress { host: HERE, preferred_host: None };

    #[test]
    fn an_address_of_the_other_family_does_not_fit() {
        let six = "::".parse().unwrap();
        assert!(
            bind_address_supports_family(ANY, HERE) && !bind_address_supports_family(ANY, "fd00::1".parse().unwrap())
        );
        assert!(
            bind_address_supports_family(six, HERE) && bind_address_supports_family(six, "fd00::1".parse().unwrap())
        );
    }

    #[tokio::test]
    async fn a_name_that_resolves_to_loopback_is_not_used() {
        let bound: IpAddr = "192.0.2.7".parse().unwrap();
        for (name, preferred) in
            [("localhost", bound), ("127.0.0.1", HERE), ("192.0.2.9", "192.0.2.9".parse().unwrap())]
        {
            let own_address = choose_advertised_address(Some(name), bound, FIRST, ready(Vec::new())).await.unwrap();
            assert_eq!(own_address, OwnAddress { host: preferred, preferred_host: Some(preferred) }, "{name}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_name_that_never_resolves_ends_the_first_start() {
        let since = tokio::time::Instant::now();
        let error = wait_until_name_resolves("no..name", ANY).await.unwrap_err().to_string();
        assert!(error.contains("failed to resolve --advertise no..name"), "{error}");
        assert_eq!(since.elapsed(), FIRST_RESOLVE_TIMEOUT);
    }

    #[tokio::test]
    async fn an_address_is_a_guess_until_another_machine_is_known() {
        let beside = ready(vec!["127.0.0.1:9".to_owned()]);
        assert_eq!(choose_advertised_address(None, ANY, FIRST, beside).await.unwrap(), FIRST);
    }
}
