//! Tells a frozen or partitioned owner from a slow one, seconds before gossip does.
//!
//! ```text
//! a response is late ──> ping all owners ─┬─ the late owner responds, or too few others do ──> keep waiting
//!                                         └─ only the others respond ────────────────────────> the owner is silent
//! ```
//!
//! - A ping needs no disk, and does not share a connection with large requests.
//! - The other owners show how long a ping takes at the moment, and that a request can succeed without the late owner.
//! - All requests share the pings. At most one is in flight to each peer.
//! - A request gives up on an owner before the attempt's timeout at most once, and only while a quorum of the other
//!   owners responds to pings. A late success of that attempt still counts.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use muster_replication::member_list::MemberList;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use crate::service::ring::CALL_TIMEOUT;
use crate::service::ring::wire::{RingCall, RingCalls};

/// A ping is overdue after this many round-trip times, but no sooner than after a heartbeat interval.
const OVERDUE_ROUND_TRIPS: u32 = 3;
/// How long the duration of a ping predicts the next one.
const SAMPLE_LIFETIME: Duration = Duration::from_secs(1);

/// Pings the owners for which requests are waiting.
pub(crate) struct SilenceDetector {
    me: Uuid,
    calls: RingCalls,
    members: watch::Receiver<Arc<MemberList>>,
    heartbeat: Duration,
    peers: Arc<Mutex<BTreeMap<Uuid, Pings>>>,
    runtime: Handle,
}

/// The latest pings to one peer.
#[derive(Debug, Clone, Copy, Default)]
struct Pings {
    /// When the ping in flight was sent.
    pending_since: Option<Instant>,
    /// Whether the ping in flight was found to be overdue.
    is_silent: bool,
    /// When the last response arrived, and how long it took.
    last_response: Option<(Instant, Duration)>,
}

impl SilenceDetector {
    pub(crate) fn new(
        me: Uuid,
        calls: RingCalls,
        members: watch::Receiver<Arc<MemberList>>,
        heartbeat: Duration,
    ) -> Self {
        Self { me, calls, members, heartbeat, peers: Arc::default(), runtime: Handle::current() }
    }

    /// Returns whether `peer` was recently found to be silent, and has not responded since.
    pub(crate) fn is_silent(&self, peer: Uuid) -> bool {
        self.peers.lock().get(&peer).is_some_and(|pings| pings.is_silent)
    }

    /// Waits until `owner` is silent while `quorum` of the `owners` respond. This node counts as responding.
    pub(crate) async fn wait_until_silent(&self, owner: Uuid, owners: &[Uuid], quorum: usize) {
        let began = Instant::now();
        let remote_owners = || owners.iter().copied().filter(|id| *id != self.me);
        let needed = quorum.saturating_sub(usize::from(owners.contains(&self.me)));
        loop {
            // Back off, so that thousands of requests can wait for a slow disk at little cost.
            sleep((self.heartbeat / 2).max(began.elapsed() / 4)).await;
            let round_trip = self.members.borrow().members.get(&owner).and_then(|entry| entry.round_trip);
            let min_wait = self.heartbeat.max(round_trip.unwrap_or_default() * OVERDUE_ROUND_TRIPS);

            let mut peers = self.peers.lock();
            let others: Vec<Pings> =
                remote_owners().filter(|id| *id != owner).filter_map(|id| peers.get(&id).copied()).collect();
            let pings = peers.entry(owner).or_default();
            if pings.overdue_at(&others, needed, min_wait).is_some_and(|at| at <= Instant::now()) {
                pings.is_silent = true;
                return;
            }
            for peer in remote_owners() {
                self.ping_if_due(peer, peers.entry(peer).or_default());
            }
        }
    }

    fn ping_if_due(&self, peer: Uuid, pings: &mut Pings) {
        let now = Instant::now();
        let has_just_responded = pings.last_response.is_some_and(|(at, _)| now - at < self.heartbeat / 4);
        if pings.pending_since.is_some() || has_just_responded {
            return;
        }
        pings.pending_since = Some(now);
        let calls = self.calls.clone();
        let peers = self.peers.clone();
        self.runtime.spawn(async move {
            let response = calls.call(peer, RingCall::Ping, CALL_TIMEOUT).await;
            let last_response = response.is_ok().then(|| (Instant::now(), now.elapsed()));
            peers.lock().insert(peer, Pings { last_response, ..Pings::default() });
        });
    }
}

impl Pings {
    /// Returns when the ping in flight is overdue. Returns `None` if there is no such ping, or if fewer than `needed`
    /// of the `others` have responded since it was sent.
    fn overdue_at(&self, others: &[Self], needed: usize, min_wait: Duration) -> Option<Instant> {
        let sent_at = self.pending_since?;
        let responses = others.iter().filter_map(|other| other.last_response).filter(|(at, _)| *at >= sent_at);
        if responses.clone().count() < needed {
            return None;
        }
        let previous = self.last_response.filter(|(at, _)| sent_at - *at < SAMPLE_LIFETIME);
        let round_trip = responses.chain(previous).map(|(_, took)| took).max().unwrap_or_default();
        Some(sent_at + min_wait.max(round_trip * OVERDUE_ROUND_TRIPS))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wait_follows_the_latency_and_needs_a_quorum() {
        let start = Instant::now();
        let ms = Duration::from_millis;
        let responded = |(at, took)| Pings { last_response: Some((start + ms(at), ms(took))), ..Pings::default() };
        // The ping was sent at 5,000 ms. Each response is its arrival and its duration.
        for (case, previous, other, needed, expected) in [
            ("a fast network", (4_990, 1), (5_001, 1), 1, Some(5_050)),
            ("this node or its link is slow", (4_990, 1), (5_200, 200), 1, Some(5_600)),
            ("the owner or its link is slow", (4_990, 100), (5_001, 1), 1, Some(5_300)),
            ("the owner was slow long ago", (2_000, 900), (5_001, 1), 1, Some(5_050)),
            ("the other owner is silent too", (4_990, 1), (4_990, 1), 1, None),
            ("the request needs all owners", (4_990, 1), (5_001, 1), 2, None),
        ] {
            let pings = Pings { pending_since: Some(start + ms(5_000)), ..responded(previous) };
            let overdue_at = pings.overdue_at(&[responded(other)], needed, ms(50));
            assert_eq!(overdue_at, expected.map(|at| start + ms(at)), "{case}");
        }
        assert_eq!(responded((5_001, 1)).overdue_at(&[], 0, ms(50)), None, "only the owner's disk is slow");
    }
}
