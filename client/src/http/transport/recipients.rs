//! Decides which servers may get a login. Anyone may be able to add a node to a registry, so its list is not enough.
//!
//! | a login may go to | because |
//! |---|---|
//! | any node, with TLS and a given CA or the secret | that CA vouches for the node |
//! | an endpoint that the user has given | the user has sent it there |
//! | a member that such a node names | that node could pass the login on anyway |
//! | loopback, if a registry on loopback lists it | both are on this machine, or on ports that it has published |
//!
//! `testdata/logins.txt` has the cases, for the Python client too.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::Mutex as AsyncMutex;
use tokio::time::Instant;

use crate::http::routing::routes::{Endpoint, MAX_ENDPOINTS};

/// The endpoints that may get a login.
#[derive(Debug, Default)]
pub(crate) struct Recipients {
    /// Whether the user has chosen the CAs. The system's CAs would vouch for the owner of any public name.
    has_own_ca: bool,
    known: Mutex<Known>,
    /// When the client last asked for the members on behalf of an unknown endpoint. It is locked meanwhile.
    pub(super) last_search: AsyncMutex<Option<Instant>>,
}

#[derive(Debug, Default)]
struct Known {
    given: BTreeSet<Endpoint>,
    learned: BTreeSet<Endpoint>,
}

impl Recipients {
    pub(super) fn new(has_own_ca: bool) -> Self {
        Self { has_own_ca, ..Self::default() }
    }

    pub(super) fn contains(&self, endpoint: &str) -> bool {
        (self.has_own_ca && has_tls(endpoint)) || {
            let known = self.lock();
            known.given.contains(endpoint) || known.learned.contains(endpoint)
        }
    }

    /// Returns up to `limit` recipients, beginning with the given endpoints.
    pub(super) fn first(&self, limit: usize) -> Vec<Endpoint> {
        let known = self.lock();
        known.given.iter().chain(known.learned.difference(&known.given)).take(limit).cloned().collect()
    }

    pub(crate) fn add_given(&self, endpoints: &[Endpoint]) {
        self.lock().given.extend(endpoints.iter().cloned());
    }

    /// Learns from the member list of `node`.
    pub(super) fn add_members(&self, node: &str, members: impl Iterator<Item = Endpoint>) {
        if self.contains(node) {
            self.learn(members);
        }
    }

    /// Learns from the nodes that `registry` lists.
    pub(crate) fn add_registered(&self, registry: &str, nodes: impl Iterator<Item = Endpoint>) {
        // TLS would only prove who the registry is, and not who has added the nodes to it.
        self.learn(nodes.filter(|node| is_loopback(registry) && is_loopback(node)));
    }

    fn learn(&self, endpoints: impl Iterator<Item = Endpoint>) {
        let mut known = self.lock();
        // Most of so many endpoints belong to nodes that have left.
        if known.learned.len() >= 2 * MAX_ENDPOINTS {
            known.learned.clear();
        }
        known.learned.extend(endpoints.take(MAX_ENDPOINTS));
    }

    fn lock(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn has_tls(endpoint: &str) -> bool {
    endpoint.starts_with("https://")
}

/// Judges by the text, because the owner of a name can point it to loopback for one lookup, and elsewhere for the next.
fn is_loopback(endpoint: &str) -> bool {
    let host = endpoint.split_once("://").and_then(|(_, rest)| rest.rsplit_once(':')).map_or("", |(host, _)| host);
    host == "localhost" || host.trim_matches(['[', ']']).parse().is_ok_and(|ip: IpAddr| ip.to_canonical().is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recipients_follow_the_shared_table() {
        let table = include_str!("../../../testdata/logins.txt");
        for line in table.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
            let (events, expected) = line.split_once("->").unwrap();
            let recipients = Recipients::new(events.starts_with("ca"));
            for event in events.split(',') {
                match Vec::from_iter(event.split_whitespace())[..] {
                    ["ca"] => {}
                    ["given", node] => recipients.add_given(&[node.into()]),
                    [node, "names", member] => recipients.add_members(node, [member.into()].into_iter()),
                    [registry, "lists", node] => recipients.add_registered(registry, [node.into()].into_iter()),
                    _ => panic!("{line}"),
                }
            }
            let (verdict, node) = expected.trim().split_once(' ').unwrap();
            assert_eq!(recipients.contains(node), verdict == "send", "{line}");
        }
    }
}
