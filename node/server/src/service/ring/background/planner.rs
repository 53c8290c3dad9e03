//! Proposes changes to the ring's layout. The [`plan`] module decides what to change.
//!
//! Any node can propose the first layout. After that, the leader of the log keyspace collects a report from each
//! member, and proposes the next change.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use muster_cluster::world;
use muster_common::tasks::join_all;
use muster_replication::member_list::Phase;
use muster_replication::raft::HealthMonitor;
use muster_replication::raft::health::NodeReport;
use muster_ring_core::layout::LayoutChange;
use muster_ring_core::plan::{self, PlannerInput, Report, WantedMembers};
use muster_ring_core::{Horizon, Layout, Member, NodeNumber};
use muster_store::error::StateError;
use muster_store::model::{Author, records, settings};
use muster_store::ring::RingMember;
use muster_store::storage::Storage;
use muster_store::threads::run_blocking_in_place;
use tokio::time::{Instant, sleep, timeout_at};
use uuid::Uuid;

use super::mover::Mover;
use super::repairer::Repairer;
use crate::service::kv::Keyspace;
use crate::service::ring::shared::RingShared;
use crate::service::ring::wire::{RingCall, RingError, RingResponse};
use crate::service::ring::{CALL_TIMEOUT, REPLICATION_FACTOR};

/// How often the leader looks for dead members.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often the leader collects progress reports from the members while slots are moving.
const MOVE_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How often the leader collects progress reports from the members while no slot is moving.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// The timeout for the progress report of a node that ignores heartbeats. It is short, because the moves that do not
/// involve the node wait this long at each step.
const SILENT_REPORT_TIMEOUT: Duration = Duration::from_millis(500);
/// The timeout for committing a layout change. The next poll shows whether the change took effect.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);
/// A node that is unresponsive for this long is considered down even if gossip reports it as alive, because its disk
/// may be hung.
const MAX_SILENCE: Duration = Duration::from_secs(10);

/// How long a tombstone horizon waits for its commit after all members have recorded it. Snapshots of the machines that
/// were taken up to this far apart can then be restored together, because none is behind the horizon of another.
const HORIZON_DELAY: Duration = Duration::from_secs(if cfg!(simulated) { 5 } else { 60 });

/// A tombstone horizon that all members of a layout have recorded.
struct RecordedHorizon {
    layout_version: u64,
    timestamp: u64,
    recorded_at: Instant,
}

/// The time at which each unresponsive node stopped responding.
type UnresponsiveSince = BTreeMap<Uuid, Instant>;

/// Proposes layouts, and reports this node's progress with slot moves and anti-entropy to the leader.
pub(crate) struct Planner {
    shared: Arc<RingShared>,
    keyspace: Arc<Keyspace>,
    storage: Arc<Storage>,
    mover: Arc<Mover>,
    repairer: Arc<Repairer>,
    health: Arc<HealthMonitor>,
    is_isolated: bool,
}

impl Planner {
    pub(crate) fn new(
        shared: Arc<RingShared>,
        keyspace: Arc<Keyspace>,
        storage: Arc<Storage>,
        mover: Arc<Mover>,
        repairer: Arc<Repairer>,
        health: Arc<HealthMonitor>,
        is_isolated: bool,
    ) -> Self {
        Self { shared, keyspace, storage, mover, repairer, health, is_isolated }
    }

    /// Creates the ring if it does not exist yet. Creating the ring needs a Raft leader. Once the ring exists, reads
    /// and writes work without a leader.
    pub(crate) async fn create_ring_if_missing(&self, deadline: Instant) -> Result<(), RingError> {
        if self.shared.layouts.borrow().version > 0 {
            return Ok(());
        }
        if self.storage.state().subscribe_layout().borrow().version == 0 {
            Box::pin(self.propose_first_layout(deadline)).await?;
        }
        match timeout_at(deadline, self.shared.layouts.subscribe().wait_for(|layout| layout.version > 0)).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(RingError::NotReady("this node has not seen the ring's layout yet".to_owned())),
        }
    }

    /// Ensures that this node has the layout if the ring exists, so that a lagging node does not report the ring as
    /// empty.
    pub(crate) async fn fetch_layout_if_unknown(&self) -> Result<(), RingError> {
        if self.shared.layouts.borrow().version > 0 {
            return Ok(());
        }
        let unknown = |why: String| RingError::NotReady(format!("failed to check whether the ring exists: {why}"));
        self.keyspace
            .ensure_linearizable(Instant::now() + CALL_TIMEOUT)
            .await
            .map_err(|error| unknown(error.to_string()))?;
        let version = self.storage.state().subscribe_layout().borrow().version;
        self.shared.layouts.wait_for_version(version).await.map_err(|error| unknown(error.to_string()))
    }

    async fn propose_first_layout(&self, deadline: Instant) -> Result<(), RingError> {
        // Catch up first, or a node that has just restarted would assign slots based on an outdated membership.
        self.keyspace.ensure_linearizable(deadline).await.map_err(|_| self.ring_not_created_error())?;
        let view = &self.shared.view;
        let mut alive = &view.voters() | &view.learners();
        alive.retain(|id| self.shared.is_node_alive(*id) && !view.member_list().is_read_replica(*id));
        let left = || deadline.saturating_duration_since(Instant::now());
        let up = self.health.find_responsive_nodes(&alive, left() / 2).await;
        let wanted = self.select_desired_owners(|id| up.contains(&id), view.voters());
        let first = Layout { ring: world::uuid(), ..Layout::default() };
        let Some(change) = plan::plan_next_layout_change(&first, &self.build_planner_input(wanted)) else {
            return Err(RingError::NotReady("this node is not part of a cluster yet".to_owned()));
        };
        self.keyspace.change_ring_layout(change, &Author::Node, left()).await.map_err(|_| self.ring_not_created_error())
    }

    /// Returns the error for a failure to create the ring. The underlying Raft error is not passed on, because a client
    /// would mistake it for the outcome of its own request.
    fn ring_not_created_error(&self) -> RingError {
        let view = &self.shared.view;
        let why = if self.shared.replica.is_disk_full() {
            view.disk_full_message()
        } else {
            view.leader_unavailable_reason()
        };
        RingError::NotReady(format!("the ring does not exist yet, and only a leader can create it: {why}"))
    }

    /// While this node is the leader, collects progress reports and proposes the next layout change. Runs until the
    /// node stops.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut layout = self.shared.layouts.subscribe();
        let mut last_version = 0;
        let mut last_wanted = WantedMembers::new();
        let mut last_absent = BTreeSet::new();
        let mut asked = Instant::now();
        // Whether any node has tombstones. The leader asks for the nodes' anti-entropy progress (`settled`) only if
        // tombstones exist, because each node must fsync before it reports that progress.
        let mut has_tombstones = false;
        let mut recorded_horizon = None;
        let mut silent = BTreeMap::new();
        // Whether moves may be waiting for a node that is up, but has not caught up yet.
        let mut awaits_node = false;
        loop {
            // Wait for a change, or poll. Poll faster while slots are moving.
            let moves = layout.borrow_and_update().slots.iter().any(|slot| slot.next.is_some());
            let expects_node = awaits_node && self.shared.layouts.time_since_last_change() < POLL_INTERVAL;
            tokio::select! {
                changed = layout.changed() => if changed.is_err() { return },
                () = self.shared.view.wait_for_membership_change() => {}
                () = sleep(if moves || expects_node { MOVE_POLL_INTERVAL } else { POLL_INTERVAL }) => {}
            }

            // Only the leader plans, and only once the ring exists.
            let now = layout.borrow().clone();
            if now.version == 0 || !self.shared.view.is_active_leader() {
                silent.clear();
                continue;
            }

            // Decide which nodes should own slots.
            self.track_unresponsive_nodes(&now, &mut silent);
            let absent = self.find_nodes_likely_down(&silent);
            let dead = self.find_nodes_to_replace(&now, &silent, &absent);
            let members = now.members.values().rev().filter(|member| member.left.is_none());
            let mut wanted = self.select_desired_owners(|id| !dead.contains(&id), members.map(|member| member.id));
            if let Some(change) = self.plan_return_from_rebuild(&now, &mut wanted).await {
                self.propose_change(change).await;
                continue;
            }
            if let Some(change) = self.plan_return_after_recovery(&now, &mut wanted).await {
                self.propose_change(change).await;
                continue;
            }

            // Collecting progress reports takes a call to every member, so do it only occasionally while nothing
            // changes.
            let is_unchanged =
                now.version == last_version && wanted == last_wanted && absent == last_absent && !awaits_node;
            let leaves =
                |member: &Member| member.left.is_some() && member.has_data && self.shared.is_node_alive(member.id);
            if !moves && is_unchanged && asked.elapsed() < REPORT_INTERVAL && !now.members.values().any(leaves) {
                continue;
            }
            // The anti-entropy progress also shows that a rejoined node has handed over the records of its former member.
            let awaits_handover = now.members.iter().any(|(number, member)| {
                member.left.is_some() && member.has_data && !now.slots.iter().any(|slot| slot.is_held_by(*number))
            });
            let mut planner_input = PlannerInput {
                reports: self.collect_progress_reports(&now, has_tombstones || awaits_handover).await,
                down_nodes: absent.clone(),
                survivor: if self.shared.view.cluster_id() == Some(now.cluster) {
                    None
                } else {
                    self.shared.replica.read_stored_node_number(&now)
                },
                ..self.build_planner_input(wanted.clone())
            };
            planner_input.horizon = self.advance_horizon(&now, &planner_input.reports, &mut recorded_horizon).await;
            self.add_unready_nodes(&now, &mut planner_input);
            let mut unready = planner_input.lagging_nodes.union(&planner_input.unconfirmed_nodes);
            awaits_node = unready.any(|id| !absent.contains(id));
            last_version = now.version;
            last_wanted = wanted;
            last_absent = absent;
            asked = Instant::now();
            has_tombstones = planner_input.reports.values().any(|report| report.oldest_tombstone.is_some());

            // Propose the next step, if there is one.
            if let Some(change) = plan::plan_next_layout_change(&now, &planner_input) {
                self.propose_change(change).await;
            }
        }
    }

    /// Asks the members to record a new tombstone horizon, and returns it in a later call, once it may be committed.
    /// Returns 0 until then.
    async fn advance_horizon(
        &self,
        layout: &Layout,
        reports: &BTreeMap<NodeNumber, Report>,
        recorded: &mut Option<RecordedHorizon>,
    ) -> u64 {
        // A later layout may have members that have not recorded it.
        if let Some(recorded) = recorded.as_ref().filter(|recorded| recorded.layout_version == layout.version) {
            return if recorded.recorded_at.elapsed() >= HORIZON_DELAY { recorded.timestamp } else { 0 };
        }
        let Some(timestamp) = plan::propose_horizon(layout, reports) else { return 0 };
        let version = layout.version;
        let record_on = async |id: Uuid| {
            let response = if id == self.shared.me {
                self.shared.replica.handle_horizon_proposal(version, timestamp).await.ok()
            } else {
                self.shared.calls.call(id, RingCall::ProposeHorizon { version, timestamp }, CALL_TIMEOUT).await.ok()
            };
            matches!(response, Some(RingResponse::Stored))
        };
        let members = layout.members.values().filter(|member| member.has_data);
        if !join_all(members.map(|member| record_on(member.id))).await.contains(&false) {
            *recorded = Some(RecordedHorizon { layout_version: version, timestamp, recorded_at: Instant::now() });
        }
        0
    }

    async fn propose_change(&self, change: LayoutChange) {
        if let Err(error) = self.keyspace.change_ring_layout(change, &Author::Node, CHANGE_TIMEOUT).await {
            log::info!(keyspace = "ring", error:%; "failed to change the ring layout, will retry: {error}");
        }
    }

    /// Returns the change that gives a rebuilt node its slots back, if its permit says so and it still has the files.
    /// Removes the ids that must not join as new members from `wanted`.
    async fn plan_return_from_rebuild(&self, layout: &Layout, wanted: &mut WantedMembers) -> Option<LayoutChange> {
        let view = &self.shared.view;
        let configuration = view.configuration();
        // A malformed permit may say that the node keeps its slots.
        wanted.retain(|id, _| {
            layout.member(*id).is_some() || records::REBUILD.of(view.name(*id)).get(&configuration).is_ok()
        });
        let permits = records::REBUILD.all_valid(&configuration);
        for (name, permit) in permits.into_iter().filter(|(_, permit)| permit.keeps_slots) {
            let Some(number) = layout.node_number(permit.id) else {
                // The node has returned, but its old id remains a replica for a while.
                wanted.remove(&permit.id);
                continue;
            };
            let is_successor = |id: &Uuid| layout.member(*id).is_none() && view.name(*id) == name;
            for id in Vec::from_iter(wanted.keys().copied().filter(is_successor)) {
                let Some(change) = plan::plan_succession(layout, number, id) else { continue };
                match self.fetch_stored_member(id).await {
                    Some((member, _)) if member == Some((layout.ring, number)) => return Some(change),
                    Some(_) => {}
                    None => drop(wanted.remove(&id)),
                }
            }
        }
        None
    }

    /// Returns the change that lets a new node continue as the member whose files it has, if slots have waited for those
    /// files since a recovery. Removes the new nodes that do not respond from `wanted`, because a node that has joined
    /// under a new number can no longer take its old one.
    async fn plan_return_after_recovery(&self, layout: &Layout, wanted: &mut WantedMembers) -> Option<LayoutChange> {
        if layout.awaited_disks().is_empty() {
            return None;
        }
        for id in Vec::from_iter(wanted.keys().copied().filter(|id| layout.member(*id).is_none())) {
            match self.fetch_stored_member(id).await {
                Some((Some((ring, number)), horizon)) => {
                    // Files that are too old must not count toward a quorum. The node quarantines them when it joins.
                    let files = RingMember { ring, horizon, ..RingMember::new(layout, number) };
                    if files.is_usable_in(layout) && layout.is_disk_awaited(number) {
                        return plan::plan_succession(layout, number, id);
                    }
                }
                Some((None, _)) => {}
                None => drop(wanted.remove(&id)),
            }
        }
        None
    }

    /// Asks node `id` for the ring and the member that its files belong to, and for their horizon. Returns `None` if the
    /// node does not respond.
    async fn fetch_stored_member(&self, id: Uuid) -> Option<(Option<(Uuid, NodeNumber)>, Horizon)> {
        let response = if id == self.shared.me {
            self.shared.replica.handle_stored_member_request().ok()?
        } else {
            self.shared.calls.call(id, RingCall::StoredMember, CALL_TIMEOUT).await.ok()?
        };
        let RingResponse::StoredMember(member, horizon) = response else { return None };
        Some((member, horizon))
    }

    /// Records when each member and replica stopped responding to this leader. A new leader restarts these timers,
    /// which is safe because it only delays moving slots away from dead nodes.
    fn track_unresponsive_nodes(&self, layout: &Layout, silent: &mut UnresponsiveSince) {
        let view = &self.shared.view;
        let ids = layout.members.values().map(|member| member.id).chain(view.voters()).chain(view.learners());
        let ids = ids.filter(|id| *id != self.shared.me && !view.has_acked_recently(*id));
        *silent = ids.map(|id| (id, silent.get(&id).copied().unwrap_or_else(Instant::now))).collect();
    }

    /// Returns the unresponsive nodes that are probably down.
    fn find_nodes_likely_down(&self, silent: &UnresponsiveSince) -> BTreeSet<Uuid> {
        let absent =
            silent.iter().filter(|(id, since)| !self.shared.is_node_alive(**id) || since.elapsed() >= MAX_SILENCE);
        absent.map(|(id, _)| *id).collect()
    }

    /// Returns the unresponsive nodes that should not own slots. A node that is down keeps its slots for the
    /// `replace-after` grace period, unless a new node is joining or has just joined to replace it. A node that holds
    /// no slots is excluded immediately. Otherwise the planner could assign slots to it, and those moves would be stuck
    /// until the grace period ended.
    fn find_nodes_to_replace(
        &self,
        layout: &Layout,
        silent: &UnresponsiveSince,
        absent: &BTreeSet<Uuid>,
    ) -> BTreeSet<Uuid> {
        let replace_after = settings::REPLACE_AFTER.get(&self.shared.view.subscribe_configuration().borrow()).0;
        let member_list = self.shared.members.borrow().clone();
        let view = &self.shared.view;
        let health = self.health.cached_health();
        // An unhealthy new node may be stuck joining for a long time, so it does not count as a replacement.
        let can_take_over = |id: &Uuid| {
            !member_list.is_read_replica(*id) && health.node_report(*id).is_some_and(NodeReport::is_healthy)
        };
        let mut joining = member_list.members.iter().filter(|(_, entry)| entry.metadata.phase == Phase::Joining);
        let has_successor = joining.any(|(id, _)| can_take_over(id)) || health.has_pending_replacement_node();
        // A replaced node may already have been removed from the Raft membership, so also check whether each node is
        // still a replica.
        let replicas = &view.voters() | &view.learners();
        let holds_slots =
            |id| layout.node_number(id).is_some_and(|at| layout.slots.iter().any(|slot| slot.is_held_by(at)));
        let is_dead = |id: Uuid, since: &Instant| match layout.member(id) {
            Some(member) if member.left.is_some() || since.elapsed() >= replace_after => true,
            _ => absent.contains(&id) && (has_successor || !replicas.contains(&id) || !holds_slots(id)),
        };
        silent.iter().filter(|(id, since)| is_dead(**id, since)).map(|(id, _)| *id).collect()
    }

    /// Adds the nodes that cannot be relied on in a move to `input`, which must already have the reports.
    fn add_unready_nodes(&self, layout: &Layout, input: &mut PlannerInput) {
        #[cfg(simulated)]
        if muster_store::model::BrokenRule::MovesToLaggingNodes.is_active() {
            input.down_nodes.clear();
            return;
        }
        let health = self.health.cached_health();
        let members = layout.members.values().filter(|member| member.is_active_or_has_data());
        for id in members.map(|member| member.id).chain(input.wanted.keys().copied()) {
            if !health.node_report(id).is_some_and(NodeReport::keeps_up_with_log) {
                input.lagging_nodes.insert(id);
            }
            if health.node_report(id).is_some_and(|report| report.is_full) {
                input.full_nodes.insert(id);
            }
            let report = layout.node_number(id).and_then(|number| input.reports.get(&number));
            if report.is_none_or(|report| report.version < layout.version) {
                input.unconfirmed_nodes.insert(id);
            }
        }
    }

    /// Collects reports from all live members that may hold data.
    async fn collect_progress_reports(&self, layout: &Layout, settled: bool) -> BTreeMap<NodeNumber, Report> {
        let ask = async |number: NodeNumber, id| Some((number, self.fetch_progress_report(id, settled).await?));
        let members = layout.members.iter().filter(|(number, member)| {
            member.is_active_or_has_data()
                && layout.node_number(member.id) == Some(**number)
                && self.shared.is_node_alive(member.id)
        });
        join_all(members.map(|(number, member)| ask(*number, member.id))).await.into_iter().flatten().collect()
    }

    /// Requests a report from any node, including this one. Returns `None` on failure or timeout.
    async fn fetch_progress_report(&self, id: Uuid, settled: bool) -> Option<Report> {
        if id == self.shared.me {
            return self.build_progress_report(settled).await.ok();
        }
        // The moves of a node that is only slow or distant cannot proceed without its report.
        let timeout = if self.shared.view.has_acked_recently(id) { CALL_TIMEOUT } else { SILENT_REPORT_TIMEOUT };
        #[cfg(simulated)]
        let timeout =
            muster_store::model::BrokenRule::DropsSlowReports.pick_right_or_wrong(timeout, SILENT_REPORT_TIMEOUT);
        match self.shared.calls.call(id, RingCall::Report { settled }, timeout).await {
            Ok(RingResponse::Report(report)) => Some(report),
            _ => None,
        }
    }

    /// Builds this node's progress report for the leader.
    pub(crate) async fn build_progress_report(&self, settled: bool) -> Result<Report, StateError> {
        let layout = self.shared.layout();
        let version = layout.version;
        let filled = self.mover.copied_slots();
        let mut report = Report { version, filled, now: self.shared.now_timestamp(), ..Report::default() };
        let Some(me) = layout.node_number(self.shared.me) else { return Ok(report) };
        let owns = layout.slots.iter().any(|slot| slot.is_held_by(me));
        let is_in = layout.members.get(&me).is_some_and(|member| member.left.is_none());
        if !self.shared.replica.may_have_records() {
            report.has_handed_off = !is_in && !owns;
            return Ok(report);
        }
        let store = self.shared.replica.get_or_open_store().await?;
        report.oldest_tombstone = store.oldest_tombstone_timestamp().await?;
        if !is_in && !owns && store.is_empty()? {
            report.has_handed_off = true;
            return Ok(report);
        }
        let compared = self.repairer.last_complete_round_start();
        if settled && compared > store.member().promised {
            // Before reporting `compared`, persist it as a lower bound for this node's future write timestamps.
            // Otherwise a clock that is behind after a restart could produce older timestamps.
            run_blocking_in_place(|| store.update_member(|member| member.promised = compared))?;
        }
        if settled && compared > 0 {
            report.settled = compared;
            report.succeeds = store.member().succeeds;
        }
        Ok(report)
    }

    /// Returns the nodes that should own slots. Only live Raft replicas qualify, because layouts are distributed
    /// through the Raft log. Departing nodes and read replicas are excluded, so that they hand off their slots. If too
    /// few nodes remain for the replication factor, nodes from `reserve` are added, even dead ones.
    fn select_desired_owners(
        &self,
        is_live: impl Fn(Uuid) -> bool,
        reserve: impl IntoIterator<Item = Uuid>,
    ) -> WantedMembers {
        let view = &self.shared.view;
        let layout = self.shared.layout();
        let member_list = self.shared.members.borrow().clone();
        let zone = |id: Uuid| match member_list.members.get(&id) {
            Some(entry) => entry.metadata.zone.clone(),
            // Gossip may have forgotten a node that is down. Use its last known zone, so that its slots stay put.
            None => layout.member(id).map(|member| member.zone.clone()).unwrap_or_default(),
        };
        let mut wanted = &view.voters() | &view.learners();
        wanted.retain(|id| is_live(*id) && !view.is_departing(*id) && !member_list.is_read_replica(*id));
        for id in reserve {
            if wanted.len() < REPLICATION_FACTOR && !view.is_departing(id) {
                wanted.insert(id);
            }
        }
        wanted.into_iter().map(|id| (id, zone(id))).collect()
    }

    /// Builds the planner's input from this node's view of the cluster. The members' reports are left empty.
    fn build_planner_input(&self, wanted: WantedMembers) -> PlannerInput {
        PlannerInput {
            cluster: self.shared.view.cluster_id().unwrap_or_default(),
            leader: self.shared.me,
            is_isolated: self.is_isolated,
            copies: REPLICATION_FACTOR,
            names: wanted.keys().map(|id| (*id, self.shared.view.name(*id))).collect(),
            wanted,
            now: self.shared.now_timestamp(),
            ..PlannerInput::default()
        }
    }
}
