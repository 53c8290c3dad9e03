//! Chooses the node for each attempt, by the known addresses, the leader, and recent failures. Pure: time and chance
//! are arguments.
//!
//! Reads stay with one node while it answers. This keeps connections open, and later reads need not wait for earlier
//! revisions. Each client starts at a random node. Writes go to the leader if it is known, because other nodes forward
//! them. For the same reason, requests to the ring go to the first owner of their key.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use uuid::Uuid;

/// An address, `http://host:port`.
pub(super) type Endpoint = Arc<str>;

/// Further addresses are ignored, so that a wrong list cannot fill the client's memory.
const MAX_ENDPOINTS: usize = 1024;
/// The first pause after a failure: about the duration of an election.
const FIRST_PAUSE: Duration = Duration::from_millis(250);
/// The longest pause, and so the longest time until a node is used again after its return.
const MAX_PAUSE: Duration = Duration::from_secs(30);

/// The node that a request needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Aim {
    /// Any node.
    Any,
    /// The leader, or any node while the leader is unknown.
    Leader,
    /// The first of these owners that the client can reach, or else any node.
    Owners([Option<Uuid>; 3]),
}

/// The known addresses.
#[derive(Debug, Default)]
pub(super) struct Routes {
    known: Vec<Known>,
    /// Its address is looked up late, since the id is often known first.
    leader: Option<Uuid>,
    /// The leader for which no address was found that works from here.
    unreachable: Option<Uuid>,
    /// The index of the address that is asked first.
    current: usize,
}

#[derive(Debug)]
struct Known {
    endpoint: Endpoint,
    id: Option<Uuid>,
    /// Given by the user, so it is kept even if the cluster does not list it.
    given: bool,
    failures: u32,
    /// Paused until then.
    until: Option<Instant>,
    /// It has failed since the cluster last listed it, so it is not preferred as an owner. Forwarding costs much less than
    /// waiting for it again.
    is_suspect: bool,
    /// The other cluster that it belonged to when it last answered.
    foreign: Option<Uuid>,
}

impl Routes {
    /// Starts with the addresses that the user gave. `chance` chooses the first one.
    pub(super) fn new(given: impl IntoIterator<Item = Endpoint>, chance: usize) -> Self {
        let known: Vec<_> = given.into_iter().take(MAX_ENDPOINTS).map(Known::given).collect();
        Self { current: chance.checked_rem(known.len()).unwrap_or(0), known, leader: None, unreachable: None }
    }

    /// Whether no address is known.
    pub(super) fn is_empty(&self) -> bool {
        self.known.is_empty()
    }

    /// All addresses, beginning with the one that is asked first.
    pub(super) fn endpoints(&self) -> Vec<Endpoint> {
        let (before, after) = self.known.split_at(self.current.min(self.known.len()));
        after.iter().chain(before).map(|known| known.endpoint.clone()).collect()
    }

    /// Returns the best address for a request. If all are paused, it is the one whose pause ends first.
    pub(super) fn pick(&self, aim: Aim, now: Instant) -> Option<Endpoint> {
        if let Some(preferred) = self.preferred(aim, |known| known.usable(now)) {
            return Some(preferred.endpoint.clone());
        }
        let in_turn = || (0..self.known.len()).map(|step| &self.known[(self.current + step) % self.known.len()]);
        let best = in_turn().find(|known| known.usable(now)).or_else(|| in_turn().min_by_key(|known| known.until));
        best.map(|known| known.endpoint.clone())
    }

    /// Returns the best address that is neither paused nor in `asked`.
    pub(super) fn pick_another(&self, aim: Aim, now: Instant, asked: &[Endpoint]) -> Option<Endpoint> {
        let fit = |known: &&Known| known.usable(now) && !asked.contains(&known.endpoint);
        let best = self.preferred(aim, fit).or_else(|| {
            (0..self.known.len()).map(|step| &self.known[(self.current + step) % self.known.len()]).find(fit)
        });
        best.map(|known| known.endpoint.clone())
    }

    /// The best node that is `fit` and need not forward the request.
    fn preferred(&self, aim: Aim, fit: impl Fn(&&Known) -> bool) -> Option<&Known> {
        match aim {
            Aim::Any => None,
            Aim::Leader => self.leader().filter(fit),
            Aim::Owners(owners) => owners
                .into_iter()
                .flatten()
                .find_map(|id| self.known.iter().find(|known| known.id == Some(id) && !known.is_suspect && fit(known))),
        }
    }

    /// Whether an address of this node is known.
    pub(super) fn knows(&self, id: Uuid) -> bool {
        self.known.iter().any(|known| known.id == Some(id))
    }

    /// Whether any address is not paused.
    pub(super) fn has_usable(&self, now: Instant) -> bool {
        self.known.iter().any(|known| known.usable(now))
    }

    /// Notes that a healthy node could not serve a request, so that another is asked first.
    pub(super) fn avoid(&mut self, endpoint: &str, aim: Aim) {
        if self.index(endpoint) == Some(self.current) {
            self.current = (self.current + 1) % self.known.len();
        }
        if aim == Aim::Leader {
            self.leader = None;
        }
        if let Aim::Owners(_) = aim
            && let Some(index) = self.index(endpoint)
        {
            self.known[index].is_suspect = true;
        }
    }

    /// The aim for the rest of a call that has failed at this address. The registry still lists an owner that is cut off
    /// from the other owners, so its next list would send the call back there.
    pub(super) fn without_owner(&self, aim: Aim, endpoint: &str) -> Aim {
        let Aim::Owners(owners) = aim else { return aim };
        let failed = self.index(endpoint).and_then(|index| self.known[index].id);
        Aim::Owners(owners.map(|owner| owner.filter(|_| owner != failed)))
    }

    fn leader(&self) -> Option<&Known> {
        self.known.iter().find(|known| self.leader.is_some() && known.id == self.leader)
    }

    /// Whether it is worth looking for the leader's address.
    pub(super) fn misses_leader(&self) -> bool {
        self.leader.is_some() && self.leader().is_none() && self.leader != self.unreachable
    }

    /// Whether an address is known, and neither paused nor suspect.
    pub(super) fn is_usable(&self, endpoint: &str, now: Instant) -> bool {
        self.index(endpoint).is_some_and(|index| self.known[index].usable(now) && !self.known[index].is_suspect)
    }

    /// Notes an answer, with the ids of the node and of its leader.
    pub(super) fn answered(&mut self, endpoint: &str, aim: Aim, node: Option<Uuid>, leader: Option<Uuid>) {
        if let Some(index) = self.index(endpoint) {
            let known = &mut self.known[index];
            known.failures = 0;
            known.until = None;
            known.foreign = None;
            if node.is_some() {
                known.id = node;
            }
            if aim == Aim::Any {
                self.current = index;
            }
        }
        self.leader = leader.or(self.leader);
    }

    /// Notes that a node belongs to another cluster. Returns whether all given endpoints belong to that cluster, and no
    /// other known node answers.
    pub(super) fn note_foreign(&mut self, endpoint: &str, cluster: Uuid) -> bool {
        if let Some(index) = self.index(endpoint) {
            self.known[index].foreign = Some(cluster);
        }
        let agrees = |known: &Known| known.foreign == Some(cluster) || (!known.given && known.failures > 0);
        self.known.iter().all(agrees)
    }

    /// Forgets everything but the given addresses.
    pub(super) fn reset(&mut self) {
        let given = self.known.iter().filter(|known| known.given).map(|known| known.endpoint.clone());
        *self = Self::new(given, self.current);
    }

    /// Pauses a node that did not answer, each time for twice as long. `chance` (0 to 1) spreads the returns of many
    /// clients.
    pub(super) fn failed(&mut self, endpoint: &str, now: Instant, chance: f64) {
        let Some(index) = self.index(endpoint) else { return };
        if self.leader().is_some_and(|leader| &*leader.endpoint == endpoint) {
            self.leader = None;
        }
        let known = &mut self.known[index];
        let pause = FIRST_PAUSE.saturating_mul(1 << known.failures.min(16)).min(MAX_PAUSE);
        known.is_suspect = true;
        known.failures = known.failures.saturating_add(1);
        known.until = Some(now + pause.mul_f64(0.5 + chance.clamp(0.0, 1.0) / 2.0));
        if index == self.current {
            self.current = (self.current + 1) % self.known.len();
        }
    }

    /// Adds the addresses that a registry or a node lists. If the list is `complete`, all others are forgotten, except
    /// those that the user gave.
    pub(super) fn take_over(&mut self, listed: &[(Uuid, Endpoint)], leader: Option<Uuid>, complete: bool) {
        let current = self.known.get(self.current).map(|known| known.endpoint.clone());
        let named = |known: &Known| known.given || listed.iter().any(|(_, endpoint)| *endpoint == known.endpoint);
        self.known.retain(|known| !complete || named(known));
        for (id, endpoint) in listed {
            match self.index(endpoint) {
                Some(index) => {
                    self.known[index].id = Some(*id);
                    self.known[index].is_suspect = false;
                }
                None if self.known.len() < MAX_ENDPOINTS => {
                    self.known.push(Known { id: Some(*id), given: false, ..Known::given(endpoint.clone()) });
                }
                None => {}
            }
        }
        self.current = current.and_then(|endpoint| self.index(&endpoint)).unwrap_or(0);
        self.leader = leader.or(self.leader);
        self.unreachable = self.leader.filter(|_| self.leader().is_none());
    }

    fn index(&self, endpoint: &str) -> Option<usize> {
        self.known.iter().position(|known| &*known.endpoint == endpoint)
    }
}

impl Known {
    fn given(endpoint: Endpoint) -> Self {
        Self { endpoint, id: None, given: true, failures: 0, until: None, is_suspect: false, foreign: None }
    }

    fn usable(&self, now: Instant) -> bool {
        self.until.is_none_or(|until| until <= now)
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
        assert_eq!(routes.pick(Aim::Any, now), Some(at(1)));
        routes.failed(&at(1), now, 1.0);
        assert_eq!(routes.pick(Aim::Any, now), Some(at(2)));
        routes.answered(&at(2), Aim::Any, None, None);
        assert_eq!(routes.pick(Aim::Any, now + Duration::from_secs(60)), Some(at(2)), "it does not return");
    }

    #[test]
    fn pauses_double_and_end_with_an_answer() {
        let mut routes = Routes::new([at(1), at(2)], 0);
        let now = Instant::now();
        for _ in 0..40 {
            routes.failed(&at(1), now, 1.0);
        }
        routes.failed(&at(2), now, 1.0);
        assert_eq!(routes.pick(Aim::Any, now), Some(at(2)), "its pause ends first");
        assert_eq!(routes.known[0].until, Some(now + MAX_PAUSE));
        assert_eq!(routes.known[1].until, Some(now + FIRST_PAUSE));
        routes.answered(&at(1), Aim::Any, None, None);
        assert_eq!(routes.pick(Aim::Any, now), Some(at(1)));
    }

    #[test]
    fn writes_follow_the_leader_while_it_answers() {
        let mut routes = three();
        let now = Instant::now();
        let id = Uuid::from_u128(3);
        routes.answered(&at(1), Aim::Leader, None, Some(id));
        assert!(routes.misses_leader());
        assert_eq!(routes.pick(Aim::Leader, now), Some(at(1)), "any node forwards");
        routes.take_over(&[(id, at(3))], None, true);
        assert!(!routes.misses_leader());
        assert_eq!(routes.pick(Aim::Leader, now), Some(at(3)));
        assert_eq!(routes.pick(Aim::Any, now), Some(at(1)), "reads stay");
        routes.failed(&at(3), now, 1.0);
        assert_eq!(routes.pick(Aim::Leader, now), Some(at(1)));
    }

    #[test]
    fn a_failed_owner_is_passed_over_until_it_is_listed_again() {
        let mut routes = three();
        let now = Instant::now();
        let id = Uuid::from_u128;
        let later = now + MAX_PAUSE;
        let aim = Aim::Owners([9, 3, 2].map(|node| Some(id(node))));
        let listed = [(id(2), at(2)), (id(3), at(3))];
        routes.take_over(&listed, None, true);
        assert_eq!(routes.pick(aim, now), Some(at(3)), "the first owner has no address");
        assert_eq!(routes.pick_another(aim, now, &[at(3)]), Some(at(2)));
        routes.failed(&at(3), now, 1.0);
        assert_eq!(routes.pick(aim, later), Some(at(2)));
        routes.avoid(&at(2), aim);
        assert_eq!(routes.pick(aim, later), Some(at(1)), "any node forwards");
        routes.take_over(&listed, None, true);
        assert_eq!(routes.pick(aim, later), Some(at(3)));
    }

    #[test]
    fn a_hedge_prefers_the_leader_and_asks_no_node_twice() {
        let mut routes = three();
        let now = Instant::now();
        let id = Uuid::from_u128(3);
        routes.take_over(&[(id, at(3))], Some(id), false);
        assert_eq!(routes.pick_another(Aim::Leader, now, &[at(1)]), Some(at(3)));
        assert_eq!(routes.pick_another(Aim::Leader, now, &[at(3)]), Some(at(1)));
        assert_eq!(routes.pick_another(Aim::Any, now, &[at(1)]), Some(at(2)));
        routes.failed(&at(2), now, 1.0);
        assert_eq!(routes.pick_another(Aim::Any, now, &[at(1), at(3)]), None, "the other one is paused");
    }

    #[test]
    fn a_complete_list_keeps_only_given_addresses() {
        let mut routes = Routes::new([at(1)], 0);
        routes.take_over(&[(Uuid::from_u128(2), at(2)), (Uuid::from_u128(3), at(3))], None, true);
        routes.take_over(&[(Uuid::from_u128(3), at(3))], None, false);
        assert_eq!(routes.endpoints(), [at(1), at(2), at(3)], "an incomplete list removes none");
        routes.take_over(&[(Uuid::from_u128(3), at(3))], None, true);
        assert_eq!(routes.endpoints(), [at(1), at(3)]);
    }

    #[test]
    fn without_addresses_none_is_picked() {
        let mut routes = Routes::new([], 7);
        assert_eq!(routes.pick(Aim::Leader, Instant::now()), None);
        routes.failed("http://h:1", Instant::now(), 0.5);
        routes.answered("http://h:1", Aim::Any, None, None);
    }
}
