//! Probes the other nodes, responds to their probes, and feeds the results into the [health model](super::model).
//!
//! The leader probes all members. The other nodes probe the voters, and the members that the leader suspects, so the
//! traffic grows only linearly with the size of the cluster. Those nodes assume that the remaining live members are
//! healthy.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use muster_api::health::{BrokenLink, Code, Condition, LeaderFaultKind, Level, LinkFault};
use muster_cluster::world;
use muster_common::tasks::join_all;
use muster_common::warnings;
use muster_store::model::settings;
use muster_store::storage::Storage;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};
use uuid::Uuid;

use super::MIN_VOTERS;
use super::clocks::VoterClocks;
use super::fitness::{Fitness, FitnessTracker};
use super::flapping::FlapDetector;
use super::link_monitor::LinkMonitor;
use super::model::ReplicaHealth;
use crate::member_list::Phase;
use crate::peers::Peers;
use crate::raft::keyspace::read_index::ReadIndex;
use crate::raft::view::ClusterView;
use crate::raft::wire::lag::Lag;
use crate::raft::wire::node_report::{NodeReport, ProbeResponse, ProbeScope};
use crate::raft::wire::{ControlCall, ControlResponse, RaftRpcClient};
use crate::timeouts::{LINK_VERIFICATION_TIMEOUT, MAX_PROBE_INTERVAL, PROBE_APPLY_TIMEOUT};
use crate::uptime::Uptime;

/// The time between two rounds of probes after each change of the cluster. It then doubles.
const MIN_INTERVAL: Duration = Duration::from_millis(50);
/// If a lagging node's fsyncs take at least this long, its disk is reported as the cause of the lag.
const SLOW_SYNC: Duration = Duration::from_millis(100);

type Responses = BTreeMap<Uuid, ProbeResponse>;

/// Keeps track of the cluster's health.
#[derive(Debug)]
pub struct HealthMonitor {
    view: Arc<ClusterView>,
    calls: RaftRpcClient,
    storage: Arc<Storage>,
    reads: ReadIndex,
    stopping: Arc<AtomicBool>,
    /// The latest response of each node that is probed regularly. A node that did not respond has a default response
    /// without a report.
    responses: Mutex<Responses>,
    clocks: Mutex<VoterClocks>,
    held_slots_at_start: bool,
    links: LinkMonitor,
    flaps: Mutex<FlapDetector>,
    started_at: Duration,
    fitness_tracker: Mutex<FitnessTracker>,
    fitness: watch::Sender<Fitness>,
    /// The number of replicas that the cluster had before this node joined ([`NodeReport::joined_cluster_of`]), and the
    /// last time at which this node was still joining.
    joined: Mutex<Option<(usize, Instant)>>,
}

impl HealthMonitor {
    pub(in crate::raft) fn new(
        view: Arc<ClusterView>,
        peers: Peers,
        calls: RaftRpcClient,
        storage: Arc<Storage>,
        reads: ReadIndex,
        stopping: Arc<AtomicBool>,
    ) -> Self {
        let (responses, clocks, fitness, joined, last_verification) = Default::default();
        let fitness_tracker = Mutex::new(FitnessTracker::new(view.timeouts));
        let links = LinkMonitor { view: view.clone(), peers, calls: calls.clone(), last_verification };
        let held_slots_at_start = view.holds_slots();
        Self {
            view,
            calls,
            storage,
            reads,
            stopping,
            responses,
            clocks,
            held_slots_at_start,
            links,
            flaps: Mutex::default(),
            started_at: world::wall_clock(),
            fitness_tracker,
            fitness,
            joined,
        }
    }

    /// Returns the health according to the latest probes. Does not wait for any other node.
    pub fn cached_health(&self) -> ReplicaHealth {
        let mut responses = self.responses.lock().clone();
        responses.insert(self.view.me(), self.build_probe_response(None));
        let voters = self.view.voters();
        if !self.view.is_active_leader() {
            for id in self.live_members().difference(&voters) {
                let report = Some(NodeReport { can_serve: true, ..NodeReport::default() });
                responses.entry(*id).or_insert(ProbeResponse { report, ..ProbeResponse::default() });
            }
        }
        // Ignore the responses of nodes that heartbeats or gossip show to be down, because heartbeats and gossip may
        // notice a failure before the next probe does.
        responses.retain(|id, _| {
            if voters.contains(id) { self.view.appears_alive(*id) } else { self.view.is_alive_in_gossip(*id) }
        });
        self.build_replica_health(responses)
    }

    /// Probes all members now, and returns the cluster's health. In the result, a node counts toward the quorum of
    /// `/kv` only if it has every write that this node has applied. An unresponsive node delays the result by about two
    /// seconds.
    pub(crate) async fn probe_all_members(&self) -> ReplicaHealth {
        self.probe_members(&self.replicas_and_live_members(), &BTreeSet::new()).await
    }

    /// Like `probe_all_members`. If the result `is_acceptable`, the nodes also check their disks and their links to each
    /// other, and the health after those checks is returned. A link that has just broken delays it by about three seconds.
    pub async fn probe_members_and_links(&self, is_acceptable: impl Fn(&ReplicaHealth) -> bool) -> ReplicaHealth {
        let health = self.probe_all_members().await;
        if !is_acceptable(&health) {
            return health;
        }
        let up = BTreeSet::from_iter(health.reports.keys().copied());
        self.probe_members(&up, &(&up - &(&health.read_replicas & &health.learners))).await
    }

    /// Probes the nodes that are up in `checked`, the result of [`Self::probe_members_and_links`], once more. The result
    /// has their current reports. It also keeps the broken links from `checked`, because a node does not remember the
    /// links whose check has merely timed out.
    pub async fn refresh_reports(&self, checked: ReplicaHealth) -> ReplicaHealth {
        let up = BTreeSet::from_iter(checked.reports.keys().copied());
        self.probe_members(&up, &BTreeSet::new()).await.with_broken_links_from(checked)
    }

    /// Checks now whether the other voters form a working quorum. If so, counts a handover.
    pub(in crate::raft) async fn confirm_handover(&self) -> bool {
        let me = self.view.me();
        let cached = self.cached_health();
        let mut others = self.view.voters();
        others.retain(|id| *id != me && cached.is_up(*id));
        let scope = ProbeScope { links_to: others.clone(), relay_to: None };
        let responses = self.probe_nodes(&others, None, &scope, self.probe_timeout(&scope)).await;
        self.responses.lock().extend(responses);
        self.assess_fitness();
        let is_confirmed = self.fitness.borrow().should_hand_over;
        if is_confirmed {
            self.fitness_tracker.lock().record_handover(Instant::now());
        }
        is_confirmed
    }

    /// Subscribes to this node's conclusions about its fitness to lead.
    pub(in crate::raft) fn subscribe_fitness(&self) -> watch::Receiver<Fitness> {
        self.fitness.subscribe()
    }

    /// Lists the broken links from this node, including those to voters that are down.
    pub fn broken_links(&self) -> Vec<BrokenLink> {
        self.links.broken()
    }

    /// Returns a warning about the links that keep failing, if there are any.
    pub fn describe_flapping_links(&self) -> Option<Condition> {
        let peers = self.flaps.lock().flapping_peers(Uptime::now().since_boot());
        let names = Vec::from_iter(peers.iter().map(|id| self.view.name(*id))).join(", ");
        let advice = "Check the network between them, and whether one of the machines keeps freezing. `muster status \
            events` has the times. This warning ends 15 minutes after the last failure, or with a restart.";
        (!peers.is_empty()).then(|| Code::LINK_FLAPPING.warning(format!("keeps losing its link to {names}"), advice))
    }

    /// Explains why broken links fail this node's writes although it has a leader, if they do.
    pub fn describe_link_outage(&self) -> Option<String> {
        let leader = self.view.leader()?;
        if let Some(link) = self.links.broken().into_iter().find(|link| link.to == leader && link.fails_calls) {
            return Some(format!("this node hears the leader, but {}", link.fault.describe(&self.view.name(leader))));
        }
        let fault = if leader == self.view.me() {
            self.fitness.borrow().leader_fault.clone()?
        } else {
            self.responses.lock().get(&leader)?.report.as_ref()?.leader_fault.clone()?
        };
        let fails_all_writes = fault.kind == LeaderFaultKind::CannotReplicate;
        fails_all_writes.then(|| format!("the leader {} {}", self.view.name(leader), fault.message))
    }

    /// Probes these nodes now, and returns those that are up. The probes time out after the liveness window (about a
    /// second), or after `limit` if that is shorter.
    pub async fn find_responsive_nodes(&self, ids: &BTreeSet<Uuid>, limit: Duration) -> BTreeSet<Uuid> {
        let responses =
            self.probe_nodes(ids, None, &ProbeScope::default(), limit.min(self.view.timeouts.liveness_window())).await;
        responses.into_iter().filter(|(_, response)| response.report.is_some()).map(|(id, _)| id).collect()
    }

    /// Returns how far a replica is behind, or `None` unless this node is the leader and has heard from that replica.
    pub(crate) fn replica_lag(&self, id: Uuid) -> Option<Lag> {
        self.view.match_indexes().get(&id).copied().flatten().map(|index| self.lag_at_index(index))
    }

    /// Handles a probe, after waiting briefly for the entry at index `wanted` to be applied.
    pub(in crate::raft) async fn handle_probe(&self, wanted: Option<u64>, mut scope: ProbeScope) -> ProbeResponse {
        if let Some(id) = scope.relay_to.take() {
            // Box this rare path, so that it doesn't enlarge the future of every call.
            return Box::pin(self.probe_node(id, wanted, &scope, self.probe_timeout(&scope))).await;
        }
        let mut progress = self.storage.state().subscribe_progress();
        let reached = progress.wait_for(|now| now.applied.map(|applied| applied.index) >= wanted);
        let _: Result<_, _> = timeout(PROBE_APPLY_TIMEOUT, reached).await.map(drop);
        let mut response = self.verify_and_respond(wanted, &scope).await;
        if self.view.is_active_leader() {
            let is_fine =
                |report: &NodeReport| report.can_serve && report.is_healthy() && report.joined_cluster_of.is_none();
            let responses = self.responses.lock();
            let is_up = |id| responses.get(&id).is_none_or(|response| response.report.is_some());
            let suspects = responses.iter().filter(|(_, response)| {
                !response.report.as_ref().is_some_and(is_fine)
                    || response.broken_links().iter().any(|link| is_up(link.to))
            });
            response.suspects = suspects.map(|(id, _)| *id).collect();
        }
        response
    }

    /// Probes the other nodes regularly, and checks the links to them. Runs until it is dropped.
    pub(in crate::raft) async fn run(self: Arc<Self>) {
        tokio::join!(self.run_probes(), self.links.run(|| self.assess_fitness()));
    }

    async fn run_probes(&self) {
        let mut leadership = self.view.subscribe_leadership();
        let mut member_list = self.view.member_list.clone();
        // Each node has at most one probe in flight, so an unresponsive node doesn't delay the probes of other nodes.
        let mut probes = FuturesUnordered::new();
        let mut in_flight = BTreeSet::new();
        let mut interval = MIN_INTERVAL;
        let mut last_round = Instant::now();
        loop {
            tokio::select! {
                Some(id) = probes.next() => {
                    in_flight.remove(&id);
                }
                Ok(()) = leadership.changed() => interval = MIN_INTERVAL,
                Ok(()) = member_list.changed() => interval = MIN_INTERVAL,
                () = self.view.wait_for_membership_change() => interval = MIN_INTERVAL,
                () = sleep_until(last_round + interval) => {
                    last_round = Instant::now();
                    interval = MAX_PROBE_INTERVAL.min(interval * 2);
                    self.assess_fitness();
                    for id in self.select_probe_targets() {
                        if in_flight.insert(id) {
                            probes.push(self.probe_and_record(id));
                        }
                    }
                }
            }
        }
    }

    /// Records that this new node is still joining, and the size of the cluster that it joins.
    pub fn record_joining(&self) {
        let state = self.storage.state();
        // In a cluster that is still being set up, a new node doesn't replace any other node.
        if state.subscribe_progress().borrow().revision <= 1 && state.subscribe_layout().borrow().version == 0 {
            return;
        }
        let mut others = &self.view.voters() | &(&self.view.learners() - &self.view.read_replicas());
        others.retain(|id| {
            *id != self.view.me() && (self.lifecycle_phase(*id) != Phase::Joining || !self.view.is_alive_in_gossip(*id))
        });
        let mut joined = self.joined.lock();
        let size = joined.map_or(others.len(), |(size, _)| size);
        if size >= MIN_VOTERS {
            *joined = Some((size, Instant::now()));
        }
    }

    /// Updates this node's [`Fitness`]. If its commits are stalled, also requests checks of the links to the voters.
    fn assess_fitness(&self) {
        let view = &self.view;
        let now = Instant::now();
        let is_leader = view.is_active_leader();
        let raft = view.raft_metrics();
        let waiting_at = (is_leader && raft.last_log_index > raft.committed_index).then_some(raft.committed_index);
        let mut tracker = self.fitness_tracker.lock();
        if tracker.record_commits(waiting_at, now) {
            for voter in view.voters() {
                self.links.peers.links.request_check(voter);
            }
        }
        let peers_have_intact_links = self.responses.lock().values().all(|it| it.broken_links().is_empty());
        let mut fitness = if peers_have_intact_links && self.links.broken().is_empty() {
            tracker.record_intact_links(view.leader_since().map_or(Duration::ZERO, |since| now - since));
            Fitness::default()
        } else {
            tracker.assess(&self.cached_health(), view.me(), now)
        };
        if is_leader && fitness.leader_fault.is_none() {
            fitness.leader_fault = tracker.find_slowness(view.slow_commits.latest(), now);
        }
        self.fitness.send_if_modified(|published| std::mem::replace(published, fitness) != *published);
    }

    /// Returns the nodes to probe in this round, and forgets the responses of all others.
    fn select_probe_targets(&self) -> BTreeSet<Uuid> {
        let voters = self.view.voters();
        self.clocks.lock().retain_voters(&voters);
        let agreed = self.clocks.lock().offset_from_agreeing_majority_ms(
            self.view.me(),
            &voters,
            world::wall_clock(),
            Uptime::now(),
        );
        self.view.clock.record_offset(agreed);
        self.view.clock.set_clocks_disagree(agreed.is_none() && self.clock_offset_ms().is_some());
        // Followers probe only the voters, and the members that the leader reports as down or unhealthy.
        let mut targets = if self.view.is_active_leader() { self.replicas_and_live_members() } else { voters };
        self.flaps.lock().retain(&self.replicas_and_live_members());
        let mut responses = self.responses.lock();
        targets.extend(responses.values().flat_map(|response| &response.suspects));
        targets.remove(&self.view.me());
        responses.retain(|id, _| targets.contains(id));
        targets
    }

    /// Probes a node, stores the result, and returns the node's id.
    async fn probe_and_record(&self, id: Uuid) -> Uuid {
        let sent = Uptime::now();
        let response = self.probe_node(id, None, &ProbeScope::default(), self.view.timeouts.periodic_probe()).await;
        if let Some(wall_clock) = response.wall_clock {
            let halfway = Uptime::new(sent.since_boot() + sent.elapsed() / 2);
            self.clocks.lock().record_reading(id, wall_clock, halfway);
        }
        let is_broken = self.links.broken().iter().any(|link| link.to == id && link.fault != LinkFault::Other);
        self.flaps.lock().record(id, response.started_at, is_broken, Uptime::now().since_boot());
        let broken_links = response.broken_links().to_vec();
        let previous = self.responses.lock().insert(id, response);
        if previous.unwrap_or_default().broken_links() != broken_links {
            self.assess_fitness();
        }
        id
    }

    /// Probes the nodes `ids`, which first check their links to the nodes `links_to`.
    async fn probe_members(&self, ids: &BTreeSet<Uuid>, links_to: &BTreeSet<Uuid>) -> ReplicaHealth {
        let applied = self.applied_index();
        let probes = ids.iter().map(async |id| {
            let relay = self.choose_relay(*id);
            let scope = ProbeScope { links_to: links_to.clone(), relay_to: relay.map(|_| *id) };
            (*id, self.probe_node(relay.unwrap_or(*id), applied, &scope, self.probe_timeout(&scope)).await)
        });
        self.build_replica_health(join_all(probes).await.into_iter().collect())
    }

    /// Returns a node that can pass a probe on to node `id`, if this node cannot reach `id` itself.
    fn choose_relay(&self, id: Uuid) -> Option<Uuid> {
        let reaches =
            |links: &[BrokenLink]| !links.iter().any(|link| link.to == id && link.fault == LinkFault::Unreachable);
        if reaches(&self.links.broken()) {
            return None;
        }
        let mut relays = self.responses.lock().clone();
        relays.retain(|_, response| response.report.is_some() && reaches(response.broken_links()));
        relays.into_keys().find(|relay| self.links.can_check(*relay))
    }

    fn probe_timeout(&self, scope: &ProbeScope) -> Duration {
        self.view.timeouts.probe(!scope.links_to.is_empty())
    }

    async fn probe_nodes(
        &self,
        ids: &BTreeSet<Uuid>,
        wanted: Option<u64>,
        scope: &ProbeScope,
        limit: Duration,
    ) -> Responses {
        join_all(ids.iter().map(async |id| (*id, self.probe_node(*id, wanted, scope, limit).await)))
            .await
            .into_iter()
            .collect()
    }

    /// Probes any node, including this one. Returns an empty response if the node does not respond in time.
    async fn probe_node(&self, id: Uuid, wanted: Option<u64>, scope: &ProbeScope, limit: Duration) -> ProbeResponse {
        if id == self.view.me() {
            return self.verify_and_respond(wanted, scope).await;
        }
        if !self.view.member_list().members.contains_key(&id) {
            return ProbeResponse::default();
        }
        match self.calls.control(id, ControlCall::Probe { wanted, scope: scope.clone() }, limit).await {
            Ok(ControlResponse::Probe(response)) => *response,
            Ok(_) | Err(_) => ProbeResponse::default(),
        }
    }

    async fn verify_and_respond(&self, wanted: Option<u64>, scope: &ProbeScope) -> ProbeResponse {
        if scope.links_to.is_empty() {
            return self.build_probe_response(wanted);
        }
        // An idle node checks its disk only every few seconds, which is too long ago for a decision to stop a node.
        let disk_check = timeout(LINK_VERIFICATION_TIMEOUT, self.storage.check_disk());
        let (broken_links, disk_check) = tokio::join!(self.links.verify(&scope.links_to), disk_check);
        let mut response = self.build_probe_response(wanted);
        if disk_check != Ok(true) {
            response.report = None;
        }
        if let Some(report) = &mut response.report {
            report.broken_links = broken_links;
        }
        response
    }

    /// Combines the responses with the roles of the nodes.
    fn build_replica_health(&self, responses: Responses) -> ReplicaHealth {
        let view = &self.view;
        // Also use the lag that the leader has measured. Only the leader knows how many bytes a replica lacks, and it
        // notices the lag of a replica that has just resumed from a pause.
        let leader = view.leadership.borrow().leader;
        let lags = leader.and_then(|leader| responses.get(&leader)).map(|response| response.lags.clone());
        let lags = lags.unwrap_or_default();
        let mut departing: BTreeSet<Uuid> =
            self.replicas_and_live_members().into_iter().filter(|id| view.is_removed(*id)).collect();
        let mut reports = BTreeMap::new();
        for (id, response) in responses {
            let Some(mut report) = response.report else { continue };
            if let Some(lag) = lags.get(&id) {
                report.lag = report.lag.max(*lag);
            }
            if report.is_departing {
                departing.insert(id);
            }
            reports.insert(id, report);
        }
        let configuration = view.configuration.borrow().clone();
        ReplicaHealth {
            voter_sets: view.all_voter_sets(),
            learners: view.learners(),
            read_replicas: view.read_replicas(),
            leader: view.leader(),
            is_membership_changing: view.is_membership_changing(),
            wanted_voters: settings::VOTERS.get(&configuration) as usize,
            min_voters: settings::min_voters(&configuration) as usize,
            layout: view.ring_layout(),
            alive: self.live_members(),
            departing,
            reports,
        }
    }

    fn build_probe_response(&self, wanted: Option<u64>) -> ProbeResponse {
        let mut response = ProbeResponse {
            wall_clock: Some(world::wall_clock()),
            started_at: Some(self.started_at),
            ..ProbeResponse::default()
        };
        let is_stalled = self.view.disk.borrow().stall_duration().is_some();
        if self.view.may_vote() && !is_stalled && !self.stopping.load(Ordering::Relaxed) {
            response.report = Some(self.build_own_report(wanted));
        }
        for (id, matched) in self.view.match_indexes() {
            // A replica that needs a snapshot has no matching entry to measure from, so use the time since this leader
            // was elected as its lag.
            let unmatched = Lag { time: self.view.leadership.borrow().since.elapsed(), bytes: 0 };
            let lag = matched.map_or(unmatched, |index| self.lag_at_index(index));
            if !lag.is_caught_up() && id != self.view.me() {
                response.lags.insert(id, lag);
            }
        }
        response
    }

    /// Returns this node's report. The node counts as catching up unless it has applied the entry at index `wanted`.
    pub fn build_own_report(&self, wanted: Option<u64>) -> NodeReport {
        let view = &self.view;
        let applied = self.applied_index();
        let has_leader = view.leader().is_some();
        let is_in_sync = has_leader && self.reads.has_caught_up();
        // Lag is measured against the leader, so it is zero while there is no leader.
        let lag = if has_leader { self.lag_at_index(applied.unwrap_or(0)) } else { Lag::default() };
        let corrupt_files = self.storage.corrupt_files();
        let corruption = |in_ring: bool| {
            let file = corrupt_files.iter().find(|file| file.in_ring == in_ring)?;
            Some(format!("{} ({})", file.path, file.reason))
        };
        let replace_after = settings::REPLACE_AFTER.get(&view.configuration.borrow()).0;
        let joined = self.joined.lock().filter(|(_, at)| at.elapsed() < replace_after);
        let is_full = view.disk.borrow().is_full();
        let layout = view.ring_layout();
        let leader_fault = self.fitness.borrow().leader_fault.clone();
        let kept = warnings::kept().into_iter().filter(|condition| condition.level != Level::Note);
        NodeReport {
            can_serve: is_in_sync
                && !view.is_assembling()
                && !self.is_checking_ring()
                && self.describe_link_outage().is_none()
                && !view.is_disk_too_full_to_apply()
                && self.lifecycle_phase(view.me()) != Phase::Joining,
            is_departing: view.is_departing(view.me()),
            is_full,
            is_catching_up: !is_in_sync || applied < wanted,
            lag,
            lag_cause: if lag.is_caught_up() { String::new() } else { self.describe_lag_cause() },
            kv_corruption: corruption(false),
            ring_corruption: corruption(true),
            clock_offset_ms: self.clock_offset_ms(),
            joined_cluster_of: joined.map(|(size, _)| size),
            ring_version: if layout.member(view.me()).is_some() { layout.version } else { 0 },
            is_checking_ring: self.is_checking_ring(),
            broken_links: self.links.broken(),
            leader_fault: leader_fault.filter(|_| view.is_active_leader()),
            warnings: kept.chain(self.describe_flapping_links()).collect(),
        }
    }

    /// Whether this node's slots still wait for the rollback check that follows a start.
    pub fn is_checking_ring(&self) -> bool {
        let has_asked = self.view.eligibility.borrow().has_asked_about_ring;
        let has_opened = self.view.eligibility.borrow().has_opened_ring;
        // A full disk may keep the files closed, and clients must still reach this node to delete keys.
        let is_opening = self.held_slots_at_start && !has_opened && !self.view.disk.borrow().is_full();
        (!has_asked || is_opening) && self.view.holds_slots()
    }

    /// Describes the most likely reason why this node lags behind the leader.
    fn describe_lag_cause(&self) -> String {
        let view = &self.view;
        let has_the_entries = self.lag_at_index(view.raft_metrics().last_log_index).is_caught_up();
        if let Some(shortage) = view.snapshot_shortage() {
            let free = shortage.free_bytes >> 20;
            let needed = shortage.needed_bytes >> 20;
            format!("it lacks the disk space for a snapshot ({free} MiB are free, {needed} MiB are needed)")
        } else if view.disk.borrow().is_full() {
            "its disk is full".to_owned()
        } else if view.fsync_latency() >= SLOW_SYNC {
            format!("its disk takes {} ms for an fsync", view.fsync_latency().as_millis())
        } else if has_the_entries {
            "it applies writes too slowly (check its CPU and disk)".to_owned()
        } else {
            "the leader's data reaches it too slowly (check the network between them)".to_owned()
        }
    }

    /// Returns the lag of a replica that has the entries up to `index`.
    fn lag_at_index(&self, index: u64) -> Lag {
        Lag { time: self.view.contact.staleness_at_index(index), bytes: self.storage.log().bytes_after_index(index) }
    }

    fn applied_index(&self) -> Option<u64> {
        self.storage.state().subscribe_progress().borrow().applied.map(|applied| applied.index)
    }

    fn clock_offset_ms(&self) -> Option<i64> {
        let voters = self.view.voters();
        self.clocks.lock().offset_from_majority_ms(self.view.me(), &voters, world::wall_clock(), Uptime::now())
    }

    /// Returns the replicas, and the members of this cluster that may be alive.
    fn replicas_and_live_members(&self) -> BTreeSet<Uuid> {
        &(&self.view.voters() | &self.view.learners()) | &self.live_members()
    }

    fn live_members(&self) -> BTreeSet<Uuid> {
        let cluster_id = self.view.cluster_id();
        let member_list = self.view.member_list();
        let live = member_list
            .members
            .iter()
            .filter(|(_, entry)| entry.state.is_live() && entry.metadata.cluster_id == cluster_id);
        live.map(|(id, _)| *id).collect()
    }

    fn lifecycle_phase(&self, id: Uuid) -> Phase {
        self.view.member_list.borrow().members.get(&id).map(|entry| entry.metadata.phase).unwrap_or_default()
    }
}
