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
use muster_cluster::swim::MemberState;
use muster_cluster::world;
use muster_store::model::settings;
use muster_store::storage::Storage;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until, timeout};
use uuid::Uuid;

use super::MIN_VOTERS;
use super::clocks::VoterClocks;
use super::model::ClusterHealth;
use crate::members::member_list::Phase;
use crate::raft::keyspace::read_index::ReadIndex;
use crate::raft::view::ClusterView;
use crate::raft::wire::lag::Lag;
use crate::raft::wire::node_report::{NodeReport, ProbeResponse, TableOrder};
use crate::raft::wire::{Call, RaftRpcClient, Response};
use crate::tasks::join_all;
use crate::uptime::Uptime;

/// The time between two rounds of probes. It starts at the minimum after each change of the cluster, and doubles.
const MIN_INTERVAL: Duration = Duration::from_millis(50);
const MAX_INTERVAL: Duration = Duration::from_secs(1);
/// A node that does not respond within this time is down. The timeout allows for a new connection to a distant node.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// A probe may name a log index that the probed node should have applied. This is how long the node waits to reach that
/// index before it responds.
const APPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// If a lagging node's fsyncs take at least this long, its disk is reported as the cause of the lag.
const SLOW_SYNC: Duration = Duration::from_millis(100);

type Responses = BTreeMap<Uuid, ProbeResponse>;

/// Keeps track of the cluster's health.
#[derive(Debug)]
pub(crate) struct HealthMonitor {
    view: Arc<ClusterView>,
    calls: RaftRpcClient,
    storage: Arc<Storage>,
    reads: ReadIndex,
    stopping: Arc<AtomicBool>,
    /// The latest response of each node that is probed regularly. A node that did not respond has a default response
    /// without a report.
    responses: Mutex<Responses>,
    clocks: Mutex<VoterClocks>,
    /// The number of replicas that the cluster had before this node joined ([`NodeReport::joined_cluster_of`]), and the
    /// last time at which this node was still joining.
    joined: Mutex<Option<(usize, Instant)>>,
}

impl HealthMonitor {
    pub(in crate::raft) fn new(
        view: Arc<ClusterView>,
        calls: RaftRpcClient,
        storage: Arc<Storage>,
        reads: ReadIndex,
        stopping: Arc<AtomicBool>,
    ) -> Self {
        let (responses, clocks, joined) = Default::default();
        Self { view, calls, storage, reads, stopping, responses, clocks, joined }
    }

    /// Returns the health according to the latest probes. Does not wait for any other node.
    pub(crate) fn cached_health(&self) -> ClusterHealth {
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
        responses.retain(
            |id, _| if voters.contains(id) { self.view.appears_alive(*id) } else { self.is_alive_in_gossip(*id) },
        );
        self.build_cluster_health(responses)
    }

    /// Probes all members now, and returns the cluster's health. In the result, a node counts toward the quorum of
    /// `/kv` only if it has every write that this node has applied. An unresponsive node delays the result by about two
    /// seconds.
    pub(crate) async fn probe_all_members(&self) -> ClusterHealth {
        let applied = self.applied_index();
        let responses = self
            .probe_nodes(&self.replicas_and_live_members(), applied, self.view.liveness_window + APPLY_TIMEOUT)
            .await;
        self.build_cluster_health(responses)
    }

    /// Probes these nodes now, and returns those that are up. The probes time out after the liveness window (about a
    /// second), or after `limit` if that is shorter.
    pub(crate) async fn find_responsive_nodes(&self, ids: &BTreeSet<Uuid>, limit: Duration) -> BTreeSet<Uuid> {
        let responses = self.probe_nodes(ids, None, limit.min(self.view.liveness_window)).await;
        responses.into_iter().filter(|(_, response)| response.report.is_some()).map(|(id, _)| id).collect()
    }

    /// Returns how far a replica is behind, or `None` unless this node is the leader and has heard from that replica.
    pub(crate) fn replica_lag(&self, id: Uuid) -> Option<Lag> {
        self.view.match_indexes().get(&id).copied().flatten().map(|index| self.lag_at_index(index))
    }

    /// Handles a probe, after waiting briefly for the entry at index `wanted` to be applied.
    pub(in crate::raft) async fn handle_probe(&self, wanted: Option<u64>) -> ProbeResponse {
        let mut progress = self.storage.state().subscribe_progress();
        let reached = progress.wait_for(|now| now.applied.map(|applied| applied.index) >= wanted);
        let _: Result<_, _> = timeout(APPLY_TIMEOUT, reached).await.map(drop);
        let mut response = self.build_probe_response(wanted);
        if self.view.is_active_leader() {
            let is_fine =
                |report: &NodeReport| report.can_serve && report.is_healthy() && report.joined_cluster_of.is_none();
            let responses = self.responses.lock();
            let suspects = responses.iter().filter(|(_, response)| !response.report.as_ref().is_some_and(is_fine));
            response.suspects = suspects.map(|(id, _)| *id).collect();
        }
        response
    }

    /// Probes the other nodes regularly. Runs until it is dropped.
    pub(in crate::raft) async fn run(self: Arc<Self>) {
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
                    interval = MAX_INTERVAL.min(interval * 2);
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
    pub(crate) fn record_joining(&self) {
        let state = self.storage.state();
        // In a cluster that is still being set up, a new node doesn't replace any other node.
        if state.subscribe_progress().borrow().revision <= 1 && state.subscribe_layout().borrow().version == 0 {
            return;
        }
        let mut others = &self.view.voters() | &(&self.view.learners() - &self.view.read_replicas());
        others.retain(|id| {
            *id != self.view.me() && (self.lifecycle_phase(*id) != Phase::Joining || !self.is_alive_in_gossip(*id))
        });
        let mut joined = self.joined.lock();
        let size = joined.map_or(others.len(), |(size, _)| size);
        if size >= MIN_VOTERS {
            *joined = Some((size, Instant::now()));
        }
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
        let mut responses = self.responses.lock();
        targets.extend(responses.values().flat_map(|response| &response.suspects));
        targets.remove(&self.view.me());
        responses.retain(|id, _| targets.contains(id));
        targets
    }

    /// Probes a node, stores the result, and returns the node's id.
    async fn probe_and_record(&self, id: Uuid) -> Uuid {
        let sent = Uptime::now();
        let response = self.probe_node(id, None, PROBE_TIMEOUT.max(self.view.liveness_window)).await;
        if let Some(wall_clock) = response.wall_clock {
            let halfway = Uptime::new(sent.since_boot() + sent.elapsed() / 2);
            self.clocks.lock().record_reading(id, wall_clock, halfway);
        }
        self.responses.lock().insert(id, response);
        id
    }

    async fn probe_nodes(&self, ids: &BTreeSet<Uuid>, wanted: Option<u64>, limit: Duration) -> Responses {
        join_all(ids.iter().map(async |id| (*id, self.probe_node(*id, wanted, limit).await)))
            .await
            .into_iter()
            .collect()
    }

    /// Probes any node, including this one. Returns an empty response if the node does not respond in time.
    async fn probe_node(&self, id: Uuid, wanted: Option<u64>, limit: Duration) -> ProbeResponse {
        if id == self.view.me() {
            return self.build_probe_response(wanted);
        }
        if !self.view.member_list().members.contains_key(&id) {
            return ProbeResponse::default();
        }
        match self.calls.call(id, Call::Probe(wanted), limit).await {
            Ok(Response::Probe(response)) => *response,
            Ok(_) | Err(_) => ProbeResponse::default(),
        }
    }

    /// Combines the responses with the roles of the nodes.
    fn build_cluster_health(&self, responses: Responses) -> ClusterHealth {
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
            report.ring_version = response.ring_version.unwrap_or(0);
            report.table_order = response.table_order;
            if report.is_departing {
                departing.insert(id);
            }
            reports.insert(id, report);
        }
        let configuration = view.configuration.borrow().clone();
        let layout = view.ring.borrow().clone();
        ClusterHealth {
            voter_sets: view.all_voter_sets(),
            learners: view.learners(),
            read_replicas: view.read_replicas(),
            leader: view.leader(),
            is_membership_changing: view.is_membership_changing(),
            wanted_voters: settings::VOTERS.get(&configuration) as usize,
            min_voters: settings::min_voters(&configuration) as usize,
            layout,
            alive: self.live_members(),
            departing,
            reports,
        }
    }

    fn build_probe_response(&self, wanted: Option<u64>) -> ProbeResponse {
        let mut response = ProbeResponse { wall_clock: Some(world::wall_clock()), ..ProbeResponse::default() };
        let is_stalled = self.view.disk.borrow().stall_duration().is_some();
        if self.view.may_vote() && !is_stalled && !self.stopping.load(Ordering::Relaxed) {
            response.report = Some(self.build_own_report(wanted));
        }
        let layout = self.view.ring.borrow().clone();
        response.table_order = self.table_order();
        response.ring_version = Some(if layout.member(self.view.me()).is_some() { layout.version } else { 0 });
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
    pub(crate) fn build_own_report(&self, wanted: Option<u64>) -> NodeReport {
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
        NodeReport {
            can_serve: is_in_sync
                && !view.is_assembling()
                && !view.is_disk_too_full_to_apply()
                && self.lifecycle_phase(view.me()) != Phase::Joining,
            is_departing: view.is_departing(view.me()),
            is_full,
            is_catching_up: !is_in_sync || applied < wanted,
            has_dropped_state: view.has_dropped_state(),
            lag,
            lag_cause: if lag.is_caught_up() { String::new() } else { self.describe_lag_cause() },
            kv_corruption: corruption(false),
            ring_corruption: corruption(true),
            clock_offset_ms: self.clock_offset_ms(),
            joined_cluster_of: joined.map(|(size, _)| size),
            ring_version: 0,
            table_order: self.table_order(),
        }
    }

    /// Returns whether this node's tables are misordered.
    pub(in crate::raft) fn table_order(&self) -> TableOrder {
        if self.storage.misordered_tables().is_empty() { TableOrder::Sound } else { TableOrder::Misordered }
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

    fn is_alive_in_gossip(&self, id: Uuid) -> bool {
        let state = self.view.member_list.borrow().members.get(&id).map(|entry| entry.state);
        id == self.view.me() || state == Some(MemberState::Alive)
    }

    fn lifecycle_phase(&self, id: Uuid) -> Phase {
        self.view.member_list.borrow().members.get(&id).map(|entry| entry.metadata.phase).unwrap_or_default()
    }
}
