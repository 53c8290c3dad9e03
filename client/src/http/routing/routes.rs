//! Chooses the node for each attempt from the known addresses, the leader and recent failures. It does no I/O, and
//! takes time and randomness as arguments.
//!
//! Reads stay with one node while it responds. This reuses the connection, and that node has already applied every
//! revision that the client read from it. Each client starts at a random node. Writes go to the leader if it is known,
//! because other nodes forward them. For the same reason, requests to the ring go to the first owner of their key.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use uuid::Uuid;

/// An address, `http://host:port`.
pub(crate) type Endpoint = Arc<str>;

/// The maximum number of known addresses. It keeps a faulty member list from filling the client's memory.
pub(crate) const MAX_ENDPOINTS: usize = 1024;
/// How long a node is avoided after its first failure: about the duration of an election.
const INITIAL_BACKOFF: Duration = Duration::from_millis(250);
/// The maximum time for which a failed node is avoided. A node that recovers is used again within this time.
const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// How often, and at how many nodes, a client whose node has no leader looks for one. In a full outage, that is in vain.
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);
const MAX_SEARCHED: usize = 8;

/// Which node a request should be sent to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Destination {
    /// Any node.
    Any,
    /// The leader, or any node while the leader is unknown.
    Leader,
    /// The first of these owners that the client can reach, or else any node.
    Owners([Option<Uuid>; 3]),
}

/// The known node addresses, with the state needed to choose among them.
#[derive(Debug, Default)]
pub(crate) struct Routes {
    known: Vec<KnownEndpoint>,
    /// The leader's id, which is often known before its address.
    leader: Option<Uuid>,
    /// The id of a leader for which discovery found no reachable address. It stops the client from searching for that
    /// leader every second.
    unreachable_leader: Option<Uuid>,
    /// The index of the address that is asked first.
    current: usize,
    /// When the client may next look for a node that has a leader.
    next_search: Option<Instant>,
}

#[derive(Debug)]
struct KnownEndpoint {
    endpoint: Endpoint,
    id: Option<Uuid>,
    /// Whether the user configured this address. Such an address is kept even if the cluster does not list it.
    is_configured: bool,
    /// Whether a node or a registry has listed this address, which is therefore not a load balancer's.
    is_listed: bool,
    failures: u32,
    /// The end of the backoff after a failure. The address is avoided until then.
    backoff_until: Option<Instant>,
    /// Whether a request to this node has failed since it last appeared in a member list. If so, the client sends
    /// requests for the node's ring keys to other nodes, because an extra hop costs much less than another timeout.
    is_suspect: bool,
}

impl Routes {
    /// Starts with the configured addresses. `random` picks the address to try first.
    pub(crate) fn new(given: impl IntoIterator<Item = Endpoint>, random: usize) -> Self {
        let known: Vec<_> = given.into_iter().take(MAX_ENDPOINTS).map(KnownEndpoint::new_configured).collect();
        Self { current: random.checked_rem(known.len()).unwrap_or(0), known, ..Self::default() }
    }

    /// Whether no address is known.
    pub(crate) fn has_no_endpoints(&self) -> bool {
        self.known.is_empty()
    }

    /// Whether there is only one address, and several nodes may be behind it.
    pub(crate) fn may_be_balancer(&self) -> bool {
        matches!(&self.known[..], [only] if !only.is_listed)
    }

    /// All addresses, beginning with the one that is asked first.
    pub(crate) fn endpoints(&self) -> Vec<Endpoint> {
        let (before, after) = self.known.split_at(self.current.min(self.known.len()));
        after.iter().chain(before).map(|known| known.endpoint.clone()).collect()
    }

    /// Returns the addresses that the user has configured, each once.
    pub(crate) fn configured_endpoints(&self) -> BTreeSet<Endpoint> {
        self.known.iter().filter(|known| known.is_configured).map(|known| known.endpoint.clone()).collect()
    }

    /// Returns the best address for a request. If all addresses are in backoff, returns the address whose backoff ends
    /// first.
    pub(crate) fn pick_endpoint(&self, destination: Destination, now: Instant) -> Option<Endpoint> {
        if let Some(preferred) = self.find_leader_or_owner(destination, |known| known.is_backoff_over(now)) {
            return Some(preferred.endpoint.clone());
        }
        if let Some(usable) = self.iter_round_robin().find(|known| known.is_backoff_over(now)) {
            return Some(usable.endpoint.clone());
        }
        self.iter_round_robin().min_by_key(|known| known.backoff_until).map(|known| known.endpoint.clone())
    }

    /// Iterates over all addresses in round-robin order, starting at the current address.
    fn iter_round_robin(&self) -> impl Iterator<Item = &KnownEndpoint> {
        (0..self.known.len()).map(|step| &self.known[(self.current + step) % self.known.len()])
    }

    /// Returns the best address that is neither in backoff nor in `asked`.
    pub(crate) fn pick_hedge_endpoint(
        &self,
        destination: Destination,
        now: Instant,
        asked: &[Endpoint],
    ) -> Option<Endpoint> {
        let fit = |known: &&KnownEndpoint| known.is_backoff_over(now) && !asked.contains(&known.endpoint);
        let best = self.find_leader_or_owner(destination, fit).or_else(|| self.iter_round_robin().find(fit));
        best.map(|known| known.endpoint.clone())
    }

    /// Returns the nodes to ask, because the node at `leaderless` has no leader. There are none if it is too soon.
    pub(crate) fn begin_search_for_leader(&mut self, leaderless: &str, now: Instant) -> Vec<Endpoint> {
        if self.known.len() < 2 || self.next_search.is_some_and(|next| now < next) {
            return Vec::new();
        }
        self.next_search = Some(now + SEARCH_INTERVAL);
        let others = self.iter_round_robin().filter(|known| &*known.endpoint != leaderless);
        others.take(MAX_SEARCHED).map(|known| known.endpoint.clone()).collect()
    }

    /// Returns the leader or owner that can serve `destination` without forwarding, among the nodes that `fit` accepts.
    fn find_leader_or_owner(
        &self,
        destination: Destination,
        fit: impl Fn(&&KnownEndpoint) -> bool,
    ) -> Option<&KnownEndpoint> {
        match destination {
            Destination::Any => None,
            Destination::Leader => self.leader_endpoint().filter(fit),
            Destination::Owners(owners) => owners
                .into_iter()
                .flatten()
                .find_map(|id| self.known.iter().find(|known| known.id == Some(id) && !known.is_suspect && fit(known))),
        }
    }

    /// Returns whether an address is known for the node `id`.
    pub(crate) fn has_address_of(&self, id: Uuid) -> bool {
        self.known.iter().any(|known| known.id == Some(id))
    }

    /// Returns whether at least one address is not in backoff.
    pub(crate) fn has_usable_endpoint(&self, now: Instant) -> bool {
        self.known.iter().any(|known| known.is_backoff_over(now))
    }

    /// Records that the node at `endpoint` responded but could not serve a request, so that the next attempt goes to
    /// another node.
    pub(crate) fn deprioritize_endpoint(&mut self, endpoint: &str, destination: Destination) {
        if self.index_of(endpoint) == Some(self.current) {
            self.current = (self.current + 1) % self.known.len();
        }
        if destination == Destination::Leader {
            self.leader = None;
        }
        if let Destination::Owners(_) = destination
            && let Some(index) = self.index_of(endpoint)
        {
            self.known[index].is_suspect = true;
        }
    }

    /// Returns `destination` without the ring owner at `endpoint`, so that the call's remaining attempts avoid that
    /// owner. Setting `is_suspect` is not enough, because a refresh from the registry clears that flag for every
    /// registered node, even for a node that is partitioned from the other owners.
    pub(crate) fn exclude_owner(&self, destination: Destination, endpoint: &str) -> Destination {
        let Destination::Owners(owners) = destination else { return destination };
        let failed = self.index_of(endpoint).and_then(|index| self.known[index].id);
        Destination::Owners(owners.map(|owner| if owner == failed { None } else { owner }))
    }

    fn leader_endpoint(&self) -> Option<&KnownEndpoint> {
        self.known.iter().find(|known| self.leader.is_some() && known.id == self.leader)
    }

    /// Returns whether the leader's id is known, but its address is unknown and has not been searched for yet.
    pub(crate) fn needs_leader_address(&self) -> bool {
        self.leader.is_some() && self.leader_endpoint().is_none() && self.leader != self.unreachable_leader
    }

    /// Returns whether `endpoint` is known, and neither in backoff nor suspect.
    pub(crate) fn is_usable(&self, endpoint: &str, now: Instant) -> bool {
        self.index_of(endpoint)
            .is_some_and(|index| self.known[index].is_backoff_over(now) && !self.known[index].is_suspect)
    }

    /// Records a response from `endpoint`, which ends its backoff. `node` and `leader` are the ids in the response's
    /// headers.
    pub(crate) fn record_response(
        &mut self,
        endpoint: &str,
        destination: Destination,
        node: Option<Uuid>,
        leader: Option<Uuid>,
    ) {
        if let Some(index) = self.index_of(endpoint) {
            let known = &mut self.known[index];
            known.failures = 0;
            known.backoff_until = None;
            if node.is_some() {
                known.id = node;
            }
            if destination == Destination::Any {
                self.current = index;
            }
        }
        self.leader = leader.or(self.leader);
    }

    /// Discards all state except the addresses that the user configured.
    pub(crate) fn reset(&mut self) {
        let given = self.known.iter().filter(|known| known.is_configured).map(|known| known.endpoint.clone());
        *self = Self::new(given, self.current);
    }

    /// Records that `endpoint` did not respond, and avoids it with exponential backoff. `jitter` (0 to 1) keeps all
    /// clients from retrying the node at the same moment.
    pub(crate) fn record_failure(&mut self, endpoint: &str, now: Instant, jitter: f64) {
        let Some(index) = self.index_of(endpoint) else { return };
        if self.leader_endpoint().is_some_and(|leader| &*leader.endpoint == endpoint) {
            self.leader = None;
        }
        let known = &mut self.known[index];
        let pause = INITIAL_BACKOFF.saturating_mul(1 << known.failures.min(16)).min(MAX_BACKOFF);
        known.is_suspect = true;
        known.failures = known.failures.saturating_add(1);
        known.backoff_until = Some(now + pause.mul_f64(0.5 + jitter.clamp(0.0, 1.0) / 2.0));
        if index == self.current {
            self.current = (self.current + 1) % self.known.len();
        }
    }

    /// Adds the addresses that a registry or a node has listed. If the list is `complete`, also removes all unlisted
    /// addresses, except those that the user configured.
    pub(crate) fn merge_discovered_endpoints(
        &mut self,
        listed: &[(Uuid, Endpoint)],
        leader: Option<Uuid>,
        complete: bool,
    ) {
        let current = self.known.get(self.current).map(|known| known.endpoint.clone());
        let named = |known: &KnownEndpoint| {
            known.is_configured || listed.iter().any(|(_, endpoint)| *endpoint == known.endpoint)
        };
        self.known.retain(|known| !complete || named(known));
        for (id, endpoint) in listed {
            match self.index_of(endpoint) {
                Some(index) => {
                    self.known[index].id = Some(*id);
                    self.known[index].is_suspect = false;
                    self.known[index].is_listed = true;
                }
                None if self.known.len() < MAX_ENDPOINTS => {
                    self.known.push(KnownEndpoint {
                        id: Some(*id),
                        is_configured: false,
                        is_listed: true,
                        ..KnownEndpoint::new_configured(endpoint.clone())
                    });
                }
                None => {}
            }
        }
        self.current = current.and_then(|endpoint| self.index_of(&endpoint)).unwrap_or(0);
        self.leader = leader.or(self.leader);
        self.unreachable_leader = if self.leader_endpoint().is_none() { self.leader } else { None };
    }

    fn index_of(&self, endpoint: &str) -> Option<usize> {
        self.known.iter().position(|known| &*known.endpoint == endpoint)
    }
}

impl KnownEndpoint {
    fn new_configured(endpoint: Endpoint) -> Self {
        Self {
            endpoint,
            id: None,
            is_configured: true,
            is_listed: false,
            failures: 0,
            backoff_until: None,
            is_suspect: false,
        }
    }

    fn is_backoff_over(&self, now: Instant) -> bool {
        self.backoff_until.is_none_or(|until| until <= now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(port: u16) -> Endpoint {
        format!("http://h:{port}").into()
    }

    fn three() -> Routes {
        Routes::new([at(1), at(2), at(3)], 0)
    }

    #[test]
    fn reads_stay_with_a_node_while_it_answers() {
        let mut routes = three();
        let now = Instant::now();
        assert_eq!(routes.pick_endpoint(Destination::Any, now), Some(at(1)));
        routes.record_failure(&at(1), now, 1.0);
        assert_eq!(routes.pick_endpoint(Destination::Any, now), Some(at(2)));
        routes.record_response(&at(2), Destination::Any, None, None);
        assert_eq!(
            routes.pick_endpoint(Destination::Any, now + Duration::from_secs(60)),
            Some(at(2)),
            "it does not return"
        );
    }

    #[test]
    fn pauses_double_and_end_with_an_answer() {
        let mut routes = Routes::new([at(1), at(2)], 0);
        let now = Instant::now();
        for _ in 0..40 {
            routes.record_failure(&at(1), now, 1.0);
        }
        routes.record_failure(&at(2), now, 1.0);
        assert_eq!(routes.pick_endpoint(Destination::Any, now), Some(at(2)), "its pause ends first");
        assert_eq!(routes.known[0].backoff_until, Some(now + MAX_BACKOFF));
        assert_eq!(routes.known[1].backoff_until, Some(now + INITIAL_BACKOFF));
        routes.record_response(&at(1), Destination::Any, None, None);
        assert_eq!(routes.pick_endpoint(Destination::Any, now), Some(at(1)));
    }

    #[test]
    fn writes_follow_the_leader_while_it_answers() {
        let mut routes = three();
        let now = Instant::now();
        let id = Uuid::from_u128(3);
        routes.record_response(&at(1), Destination::Leader, None, Some(id));
        assert!(routes.needs_leader_address());
        assert_eq!(routes.pick_endpoint(Destination::Leader, now), Some(at(1)), "any node forwards");
        routes.merge_discovered_endpoints(&[(id, at(3))], None, true);
        assert!(!routes.needs_leader_address());
        assert_eq!(routes.pick_endpoint(Destination::Leader, now), Some(at(3)));
        assert_eq!(routes.pick_endpoint(Destination::Any, now), Some(at(1)), "reads stay");
        routes.record_failure(&at(3), now, 1.0);
        assert_eq!(routes.pick_endpoint(Destination::Leader, now), Some(at(1)));
    }

    #[test]
    fn a_failed_owner_is_passed_over_until_it_is_listed_again() {
        let mut routes = three();
        let now = Instant::now();
        let id = Uuid::from_u128;
        let later = now + MAX_BACKOFF;
        let destination = Destination::Owners([9, 3, 2].map(|node| Some(id(node))));
        let listed = [(id(2), at(2)), (id(3), at(3))];
        routes.merge_discovered_endpoints(&listed, None, true);
        assert_eq!(routes.pick_endpoint(destination, now), Some(at(3)), "the first owner has no address");
        assert_eq!(routes.pick_hedge_endpoint(destination, now, &[at(3)]), Some(at(2)));
        routes.record_failure(&at(3), now, 1.0);
        assert_eq!(routes.pick_endpoint(destination, later), Some(at(2)));
        routes.deprioritize_endpoint(&at(2), destination);
        assert_eq!(routes.pick_endpoint(destination, later), Some(at(1)), "any node forwards");
        routes.merge_discovered_endpoints(&listed, None, true);
        assert_eq!(routes.pick_endpoint(destination, later), Some(at(3)));
    }

    #[test]
    fn a_hedge_prefers_the_leader_and_asks_no_node_twice() {
        let mut routes = three();
        let now = Instant::now();
        let id = Uuid::from_u128(3);
        routes.merge_discovered_endpoints(&[(id, at(3))], Some(id), false);
        assert_eq!(routes.pick_hedge_endpoint(Destination::Leader, now, &[at(1)]), Some(at(3)));
        assert_eq!(routes.pick_hedge_endpoint(Destination::Leader, now, &[at(3)]), Some(at(1)));
        assert_eq!(routes.pick_hedge_endpoint(Destination::Any, now, &[at(1)]), Some(at(2)));
        routes.record_failure(&at(2), now, 1.0);
        assert_eq!(routes.pick_hedge_endpoint(Destination::Any, now, &[at(1), at(3)]), None, "the other one is paused");
    }

    #[test]
    fn a_complete_list_keeps_only_given_addresses() {
        let mut routes = Routes::new([at(1)], 0);
        routes.merge_discovered_endpoints(&[(Uuid::from_u128(2), at(2)), (Uuid::from_u128(3), at(3))], None, true);
        routes.merge_discovered_endpoints(&[(Uuid::from_u128(3), at(3))], None, false);
        assert_eq!(routes.endpoints(), [at(1), at(2), at(3)], "an incomplete list removes none");
        routes.merge_discovered_endpoints(&[(Uuid::from_u128(3), at(3))], None, true);
        assert_eq!(routes.endpoints(), [at(1), at(3)]);
    }

    #[test]
    fn without_addresses_none_is_picked() {
        let mut routes = Routes::new([], 7);
        assert_eq!(routes.pick_endpoint(Destination::Leader, Instant::now()), None);
        routes.record_failure("http://h:1", Instant::now(), 0.5);
        routes.record_response("http://h:1", Destination::Any, None, None);
    }
}
