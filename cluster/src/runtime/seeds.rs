//! Re-resolves the seeds (`host:port`) periodically, so that this member finds a seed whose address has changed.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::lookup_host;
use tokio::select;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout_at};

use crate::swim::MAX_SEEDS;

/// How long each round of name resolution waits for DNS. A later response is picked up in the next round.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(500);

/// The initial retry delay for a name that does not resolve. The delay doubles up to the regular interval. It starts
/// short because the names of containers that start together become resolvable within moments.
const FIRST_PAUSE: Duration = Duration::from_millis(250);

/// A seed is invalid. The existing seeds have not changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid seed {0:?}: it must have the form host:port")]
pub struct BadSeed(pub String);

/// Checks that a seed has a host and a port.
pub(super) fn validate_seed(seed: &str) -> Result<(), BadSeed> {
    let good = seed.rsplit_once(':').is_some_and(|(host, port)| {
        let bracketed = host.starts_with('[') && host.ends_with(']');
        let whole = bracketed || !host.contains(':');
        !host.is_empty() && whole && port.parse::<u16>().is_ok_and(|port| port != 0)
    });
    if good { Ok(()) } else { Err(BadSeed(seed.to_owned())) }
}

/// Adds seeds to a list. If there are more than [`MAX_SEEDS`], the oldest are removed. Returns whether the list
/// changed.
pub(super) fn add_to_seed_list(list: &mut Vec<String>, more: Vec<String>) -> bool {
    let before = list.clone();
    for seed in more {
        if !list.contains(&seed) {
            list.push(seed);
        }
    }
    list.drain(..list.len().saturating_sub(MAX_SEEDS));
    *list != before
}

/// Resolves the host names of seeds. At most one lookup per name runs at a time, so an unresponsive name server blocks
/// only a few threads.
#[derive(Default)]
pub(super) struct Resolver {
    lookups: BTreeMap<String, JoinHandle<Vec<SocketAddr>>>,
    known: BTreeMap<String, Vec<SocketAddr>>,
}

impl Resolver {
    /// Resolves all names and returns their addresses. A name that no longer resolves keeps its last addresses.
    pub(super) async fn resolve_all(&mut self, names: &[String]) -> Vec<SocketAddr> {
        self.known.retain(|name, _| names.contains(name));
        self.lookups.retain(|name, lookup| names.contains(name) || !lookup.is_finished());
        for name in names {
            if let Ok(address) = name.parse::<SocketAddr>() {
                self.known.insert(name.clone(), vec![address]);
            } else if !self.lookups.contains_key(name) {
                let host = name.clone();
                let lookup = async move { lookup_host(host).await.map(Iterator::collect).unwrap_or_default() };
                self.lookups.insert(name.clone(), tokio::spawn(lookup));
            }
        }
        let deadline = Instant::now() + LOOKUP_TIMEOUT;
        for name in names {
            let Some(lookup) = self.lookups.get_mut(name) else { continue };
            let Ok(found) = timeout_at(deadline, lookup).await else { continue };
            self.lookups.remove(name);
            match found {
                Ok(addresses) if !addresses.is_empty() => {
                    self.known.insert(name.clone(), addresses);
                }
                Ok(_) | Err(_) => log::debug!(address:% = name; "failed to resolve seed {name}"),
            }
        }
        let mut all: Vec<SocketAddr> = Vec::new();
        for address in names.iter().filter_map(|name| self.known.get(name)).flatten() {
            if all.len() < MAX_SEEDS && !all.contains(address) {
                all.push(*address);
            }
        }
        all
    }
}

/// Resolves the names when they change and at every `interval`, and more often while a name does not resolve.
pub(super) async fn resolve_periodically(
    mut resolver: Resolver,
    mut names: watch::Receiver<Vec<String>>,
    addresses: watch::Sender<Vec<SocketAddr>>,
    interval: Duration,
) {
    let mut pause = FIRST_PAUSE;
    loop {
        let all_known = names.borrow().iter().all(|name| resolver.known.contains_key(name));
        pause = if all_known { interval } else { pause.min(interval) };
        select! {
            changed = names.changed() => match changed {
                Ok(()) => pause = FIRST_PAUSE,
                Err(_) => return,
            },
            () = sleep(pause) => pause *= 2,
        }
        let current = names.borrow_and_update().clone();
        let found = resolver.resolve_all(&current).await;
        addresses.send_if_modified(|known| {
            let changed = *known != found;
            *known = found;
            changed
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_has_a_host_and_a_port() {
        for good in ["a:1", "node-1.example:8051", "127.0.0.1:8051", "[::1]:8051"] {
            assert_eq!(validate_seed(good), Ok(()), "{good}");
        }
        for bad in ["", ":", "a", "a:", ":1", "a:0", "a:65536", "::1:8051", "http://a:1"] {
            assert!(validate_seed(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn the_list_of_seeds_is_bounded_and_unique() {
        let mut list = vec!["a:1".to_owned()];
        assert!(!add_to_seed_list(&mut list, vec!["a:1".to_owned()]));
        assert!(add_to_seed_list(&mut list, (0..100).map(|n| format!("b:{}", n + 1)).collect()));
        assert_eq!(list.len(), MAX_SEEDS);
        assert!(!list.contains(&"a:1".to_owned()), "the oldest was removed");
        assert!(list.contains(&"b:100".to_owned()));
    }
}
