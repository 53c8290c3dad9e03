//! Checks the links from this node to the other members.
//!
//! A link is checked in the regular round of fresh connections (`lifecycle/joining/connectivity.rs`), as soon as a call
//! on it is late or the leader's commits stall, and before a node may stop. A broken link is checked until it works.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use muster_api::health::{BrokenLink, LinkFault};
use muster_common::tasks::join_all;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};
use uuid::Uuid;

use crate::peers::Peers;
use crate::raft::view::ClusterView;
use crate::raft::wire::{APPEND_STREAM, CALL_STREAM, Call, RaftRpcClient};
use crate::timeouts::{LINK_PING_DELAY, LINK_PING_TIMEOUT, LINK_VERIFICATION_TIMEOUT};

/// The bounds of the pause after a check of a link that is not broken.
const MIN_PAUSE: Duration = Duration::from_millis(500);
const MAX_PAUSE: Duration = Duration::from_secs(4);

/// Finds the broken links from this node.
#[derive(Debug)]
pub(super) struct LinkMonitor {
    pub(super) view: Arc<ClusterView>,
    pub(super) peers: Peers,
    pub(super) calls: RaftRpcClient,
    /// Locked during a verification, so that a flood of requests cannot multiply the connections.
    pub(super) last_verification: Mutex<Option<Verification>>,
}

/// The result of [`LinkMonitor::verify`].
#[derive(Debug)]
pub(super) struct Verification {
    began: Instant,
    nodes: BTreeSet<Uuid>,
    broken: Vec<BrokenLink>,
}

impl LinkMonitor {
    /// Lists the links that have failed their latest check.
    pub(super) fn broken(&self) -> Vec<BrokenLink> {
        // A leader's work is to send entries, and a follower's is to forward calls.
        self.peers.links.list_broken(if self.view.is_active_leader() { APPEND_STREAM } else { CALL_STREAM })
    }

    /// Checks the links to these nodes now. Returns all broken links, and the links that did not pass in time.
    pub(super) async fn verify(&self, nodes: &BTreeSet<Uuid>) -> Vec<BrokenLink> {
        let arrived = Instant::now();
        let mut last = self.last_verification.lock().await;
        if let Some(shared) = last.as_ref().filter(|it| it.began > arrived && it.nodes.is_superset(nodes)) {
            return shared.broken.clone();
        }
        let began = Instant::now();
        let mut broken = self.broken();
        let mut unknown = nodes.clone();
        // The check of a node whose address is not known fails, as it should.
        let has_address = |id| self.view.member_list().members.contains_key(&id);
        unknown.retain(|id| (self.can_check(*id) || !has_address(*id)) && broken.iter().all(|link| link.to != *id));
        let results = join_all(unknown.iter().map(|id| timeout(LINK_VERIFICATION_TIMEOUT, self.check(*id)))).await;
        for (to, result) in unknown.into_iter().zip(results) {
            if let Err(fault) = result.unwrap_or(Err(LinkFault::Other)) {
                self.peers.links.request_check(to);
                broken.push(BrokenLink { to, fault, fails_calls: false });
            }
        }
        *last = Some(Verification { began, nodes: nodes.clone(), broken: broken.clone() });
        broken
    }

    /// Checks the links that are due, and calls `on_result` after each check. Runs until it is dropped.
    pub(super) async fn run(&self, on_result: impl Fn()) {
        let links = &self.peers.links;
        let mut checks = FuturesUnordered::new();
        let mut running = BTreeSet::new();
        let mut logged = BTreeSet::new();
        loop {
            for id in links.take_due(&running) {
                // Gossip may give up on a voter that nobody can call, although that voter could still campaign.
                let is_live = self.view.member_list().members.get(&id).is_some_and(|it| it.state.is_live());
                if self.can_check(id) && (is_live || self.view.voters().contains(&id)) {
                    running.insert(id);
                    checks.push(self.check_in_background(id));
                } else {
                    links.clear(id);
                    logged.remove(&id);
                }
            }
            tokio::select! {
                () = links.wait_for_request() => {}
                Some((id, was_alive)) = checks.next() => {
                    running.remove(&id);
                    if was_alive && self.view.is_alive_in_gossip(id) {
                        self.log_change(id, &mut logged);
                    }
                    on_result();
                }
            }
        }
    }

    /// Whether the node `id` takes part in link checks with this node. Read replicas need no links to each other.
    pub(super) fn can_check(&self, id: Uuid) -> bool {
        #[cfg(simulated)]
        if muster_store::model::BrokenRule::ChecksNoLinks.is_active() {
            return false;
        }
        let member_list = self.view.member_list();
        let metadata = |id| member_list.members.get(&id).map(|entry| &entry.metadata);
        let (Some(own), Some(theirs)) = (metadata(self.view.me()), metadata(id)) else { return false };
        id != self.view.me()
            && theirs.cluster_id.is_some()
            && theirs.cluster_id == own.cluster_id
            && !(own.is_read_replica && theirs.is_read_replica)
    }

    /// Checks a link. Returns `id`, and whether gossip considered that node alive beforehand.
    async fn check_in_background(&self, id: Uuid) -> (Uuid, bool) {
        let was_alive = self.view.is_alive_in_gossip(id);
        let is_broken = || self.broken().iter().any(|link| link.to == id && link.fault != LinkFault::Other);
        let was_broken = is_broken();
        let began = Instant::now();
        let _: Result<_, _> = self.check(id).await;
        // On a congested link, every call is late and requests a check. Leave the bandwidth to the calls.
        if !was_broken && !is_broken() {
            sleep((began.elapsed() * 20).clamp(MIN_PAUSE, MAX_PAUSE)).await;
        }
        (id, was_alive)
    }

    /// Checks a link, and records the result.
    async fn check(&self, id: Uuid) -> Result<(), LinkFault> {
        let began = Instant::now();
        let round_trip = self.view.member_list().members.get(&id).and_then(|entry| entry.round_trip);
        let round_trip = round_trip.unwrap_or_default().max(self.view.round_trips.longest());
        let mut checking = Box::pin(self.peers.check_link(id, round_trip));
        // If the check does not pass at once, find out meanwhile whether the open connection still works.
        let ping = async {
            sleep(LINK_PING_DELAY).await;
            self.calls.call(id, Call::Ping, LINK_PING_TIMEOUT).await
        };
        let result = tokio::select! {
            result = &mut checking => result,
            pong = ping => match checking.await {
                Err(LinkFault::NewConnections) if pong.is_err() => Err(LinkFault::Unreachable),
                result => result,
            },
        };
        match result {
            Ok(()) => self.peers.links.clear(id),
            Err(fault) => self.peers.links.record_fault(id, fault, began),
        }
        result
    }

    /// Logs that a link has failed or recovered. `logged` has the peers whose links were last logged as failed.
    fn log_change(&self, id: Uuid, logged: &mut BTreeSet<Uuid>) {
        let peer = self.view.name(id);
        match self.broken().into_iter().find(|link| link.to == id) {
            Some(link) if logged.insert(id) => {
                let reason = link.fault.describe(&peer);
                log::warn!(event = "link_failed", peer, peer_id:% = id, reason; "this node {reason}");
            }
            None if logged.remove(&id) => {
                log::info!(event = "link_recovered", peer, peer_id:% = id; "the link to {peer} works again");
            }
            Some(_) | None => {}
        }
    }
}
