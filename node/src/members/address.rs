//! The address at which other nodes reach this one. It may change while the node runs.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use futures_util::future::join_all;
use log::{info, warn};
use tokio::net::lookup_host;
use tokio::time::{sleep, timeout};

use super::context::Context;
use super::discovery::Discovery;
use super::gossip::GossipError;
use crate::members::route;

/// How often a node checks its address: about as often as others would declare it dead.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The interval if a name must be resolved.
/// All nodes ask the same name server, and one question may become ten there.
const ASK: Duration = Duration::from_secs(5);
/// How long a start waits for a registry or a name server. There may be no network yet, and the address is checked
/// again later.
const NETWORK: Duration = Duration::from_secs(2);
/// How long the first start waits until `--advertise` resolves. The name server may be starting, or the name may be
/// wrong.
const NAMED: Duration = Duration::from_secs(30);
/// A documentation address (RFC 5737), to learn which own address the default route uses. The node sends nothing there.
const ELSEWHERE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), 9);

/// The address of this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct OwnAddress {
    /// The address that other nodes are told.
    pub(crate) host: IpAddr,
    /// The address to return to when it works again, also after a restart. `None` while `host` is a guess, because no
    /// node on another machine is known.
    pub(crate) home: Option<IpAddr>,
}

impl Context {
    /// The address to start with.
    pub(crate) async fn place(&self, bound: IpAddr) -> Result<OwnAddress, GossipError> {
        let kept = self.with_identity(|identity| identity.advertised().and_then(|host| host.parse().ok())).await;
        let home = kept.filter(|home: &IpAddr| !home.is_loopback());
        let last = OwnAddress { host: home.unwrap_or(Ipv4Addr::LOCALHOST.into()), home };
        match (&self.flags.advertise, &self.discovery) {
            (Some(name), _) if home.is_none() => has_address(name, bound).await?,
            (None, Some(discovery)) if bound.is_unspecified() && !leads_here(bound, last.host) => {
                let mut picture = discovery.picture();
                if timeout(NETWORK, picture.wait_for(|picture| picture.answering > 0)).await.is_err() {
                    warn!(
                        "no registry answers to tell this node its address; it takes the one that leads to its peers"
                    );
                }
            }
            _ => {}
        }
        // It takes half a minute until a silent name server is given up. With a former address there is no need to
        // wait.
        let patience = if home.is_some() { NETWORK } else { Duration::MAX };
        let found = timeout(patience, self.look(bound, last)).await;
        Ok(found.unwrap_or_else(|_| Err("name servers do not answer".to_owned())).unwrap_or_else(|why| {
            warn!("{why}; until then others are told {}, as before", last.host);
            last
        }))
    }

    /// Returns the new address once it differs from `before`: the network gave the machine another one, its name
    /// resolves to another one, or the first member on another machine was found. The others' addresses do not count,
    /// because they may be changing as well.
    pub(crate) async fn moved(&self, bound: IpAddr, before: OwnAddress) -> OwnAddress {
        let pause = if self.flags.advertise.is_some() { ASK } else { POLL_INTERVAL };
        loop {
            sleep(pause).await;
            // A name that does not resolve now will do so again.
            let now = self.look(bound, before).await.unwrap_or(before);
            if now.host != before.host {
                info!("others reach this node at {} now, no more at {}", now.host, before.host);
            }
            if now != before {
                return now;
            }
        }
    }

    /// Tells the registries the address of this node, and keeps it for the next start.
    pub(crate) async fn keep_place(&self, OwnAddress { host, home }: OwnAddress) {
        if let Some(discovery) = &self.discovery
            && self.flags.advertise.is_none()
            // Clients may use another network than members.
            && self.flags.peer.ip().is_unspecified()
            && !host.is_loopback()
        {
            // A registry on this machine sees only a loopback address.
            discovery.update(|registration| registration.advertise = Some(host.to_string()));
        }
        if let Some(home) = home
            && let Err(error) = self.with_identity(move |identity| identity.keep_advertised(home.to_string())).await
        {
            warn!("this node's address is not kept for its next start: {error}");
        }
    }

    /// The address of the client port that other nodes are told.
    pub(crate) fn http_name(&self, at: SocketAddr, host: IpAddr) -> String {
        match self.flags.advertised_http(at.port()) {
            Some(named) => named,
            None if at.ip().is_unspecified() => SocketAddr::new(host, at.port()).to_string(),
            None => at.to_string(),
        }
    }

    async fn look(&self, bound: IpAddr, before: OwnAddress) -> Result<OwnAddress, String> {
        let others = async {
            // The registries come first. A seed may be in a container network whose addresses this host uses for
            // another one.
            let mut others: Vec<String> = self.discovery.iter().flat_map(Discovery::places).collect();
            others.extend(self.seeds().await);
            others
        };
        look(self.flags.advertise.as_deref(), bound, before, others).await
    }
}

/// The address of a node that had `before`. Fails when `name` does not resolve.
async fn look(
    name: Option<&str>,
    bound: IpAddr,
    before: OwnAddress,
    others: impl Future<Output = Vec<String>>,
) -> Result<OwnAddress, String> {
    let told = |host| OwnAddress { host, home: Some(host) };
    if let Some(name) = name {
        let named = resolve(name, bound).await?;
        // Name servers rotate their answers.
        if let Some(host) = named.iter().find(|host| **host == before.host).or(named.first()) {
            return Ok(told(*host));
        }
    }
    if !bound.is_unspecified() {
        return Ok(told(bound));
    }
    if let Some(home) = before.home
        && let Some(host) = [home, before.host].into_iter().find(|host| leads_here(bound, *host))
    {
        return Ok(OwnAddress { host, ..before });
    }
    // Take the own address from which this host reaches another one. If all known nodes are on this host, take the one
    // from which it reaches the first of them.
    let mut guess = None;
    // All at once: a silent name server is given up after half a minute, and for each name again.
    let found = others.await.into_iter().map(|other| timeout(NETWORK, lookup_host(other)));
    for targets in join_all(found).await.into_iter().flatten().flatten() {
        for target in targets {
            match route::towards(target).filter(|host| fits(bound, *host)) {
                Some(host) if !host.is_loopback() && !route::is_own(target.ip()) => {
                    return Ok(OwnAddress { host, home: before.home.or(Some(host)) });
                }
                Some(host) => {
                    guess.get_or_insert(host);
                }
                None => {}
            }
        }
    }
    if leads_here(bound, before.host) {
        return Ok(before);
    }
    // Without a network, the former address is the best guess.
    let guess = guess.or_else(|| route::towards(ELSEWHERE)).filter(|host| before.home.is_none() || !host.is_loopback());
    Ok(guess.map_or(before, |host| OwnAddress { host, ..before }))
}

/// Whether this node can be reached at `host`.
fn leads_here(bound: IpAddr, host: IpAddr) -> bool {
    !host.is_loopback() && fits(bound, host) && route::is_own(host)
}

/// Whether a socket that is bound to all addresses of one family receives packets for `host`.
fn fits(bound: IpAddr, host: IpAddr) -> bool {
    bound.is_ipv6() || host.is_ipv4()
}

/// Waits until a name resolves, for a while.
async fn has_address(name: &str, bound: IpAddr) -> Result<(), GossipError> {
    let Err(why) = resolve(name, bound).await else { return Ok(()) };
    warn!("{why}; trying again for {} s", NAMED.as_secs());
    let again = async {
        while resolve(name, bound).await.is_err() {
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout(NAMED, again).await.map_err(|_| GossipError::Advertise(format!("{why}; name one that others can reach")))
}

/// The addresses of a name that other nodes can reach. Loopback is left out: many systems resolve their own name to
/// 127.0.1.1, where other nodes would reach themselves.
async fn resolve(name: &str, bound: IpAddr) -> Result<Vec<IpAddr>, String> {
    let found = lookup_host((name, 0)).await.map_err(|error| format!("--advertise {name} has no address: {error}"))?;
    let is_address = name.parse::<IpAddr>().is_ok();
    let found = found.map(|address| address.ip()).filter(|host| is_address || !host.is_loopback());
    let (fitting, others): (Vec<_>, Vec<_>) = found.partition(|host| fits(bound, *host));
    // A proxy may translate between the two, so an address of the other family is better than none.
    Ok(if fitting.is_empty() { others } else { fitting })
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    const ANY: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);
    const HERE: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
    const FIRST: OwnAddress = OwnAddress { host: HERE, home: None };

    #[test]
    fn an_address_of_the_other_family_does_not_fit() {
        let six = "::".parse().unwrap();
        assert!(fits(ANY, HERE) && !fits(ANY, "fd00::1".parse().unwrap()));
        assert!(fits(six, HERE) && fits(six, "fd00::1".parse().unwrap()));
    }

    #[tokio::test]
    async fn a_name_that_resolves_to_loopback_is_not_used() {
        let bound: IpAddr = "192.0.2.7".parse().unwrap();
        for (name, told) in [("localhost", bound), ("127.0.0.1", HERE), ("192.0.2.9", "192.0.2.9".parse().unwrap())] {
            let place = look(Some(name), bound, FIRST, ready(Vec::new())).await.unwrap();
            assert_eq!(place, OwnAddress { host: told, home: Some(told) }, "{name}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_name_that_never_resolves_ends_the_first_start() {
        let since = tokio::time::Instant::now();
        let error = has_address("no..name", ANY).await.unwrap_err().to_string();
        assert!(error.contains("--advertise no..name has no address"), "{error}");
        assert_eq!(since.elapsed(), NAMED);
    }

    #[tokio::test]
    async fn an_address_is_a_guess_until_another_machine_is_known() {
        let beside = ready(vec!["127.0.0.1:9".to_owned()]);
        assert_eq!(look(None, ANY, FIRST, beside).await, Ok(FIRST));
    }
}
