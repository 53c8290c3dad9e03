//! Proposes layouts, as [`plan`] decides.
//!
//! Any node can propose the first layout. After that, the leader of the log keyspace collects a report from each
//! member, and proposes the next change.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use muster_cluster::world;
use muster_ring_core::layout::NO_DATA;
use muster_ring_core::plan::{self, Outlook, Report, Wanted};
use muster_ring_core::{Layout, Member, NodeNumber};
use tokio::time::{Instant, sleep, timeout_at};
use uuid::Uuid;

use super::mover::Mover;
use super::repairer::Repairer;
use super::shared::RingShared;
use super::wire::{RingAnswer, RingCall, RingError};
use super::{CALL_TIMEOUT, COPIES};
use crate::members::member_list::Phase;
use crate::model::{Author, settings};
use crate::raft::HealthMonitor;
use crate::raft::health::NodeReport;
use crate::service::kv::Keyspace;
use crate::storage::state::StateError;
use crate::storage::{Storage, in_place};

/// How often the leader looks for dead members.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often the leader asks for reports while slots move.
const MOVE_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How often the leader asks for reports if nothing moves.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// How long a node may take to report. The moves of others go on without it.
const REPORT_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a change may take to be committed. The next poll shows what became of it.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);
/// After this time, a silent node counts as absent although it answers gossip. Its disk may hang.
const MAX_SILENCE: Duration = Duration::from_secs(10);

/// Since when each node has been silent.
type Silences = BTreeMap<Uuid, Instant>;

/// Proposes layouts, and reports this node's progress to the leader.
pub(super) struct Planner {
    shared: Arc<RingShared>,
    keyspace: Arc<Keyspace>,
    storage: Arc<Storage>,
    mover: Arc<Mover>,
    repairer: Arc<Repairer>,
    health: Arc<HealthMonitor>,
}

impl Planner {
    pub(super) fn new(
        shared: Arc<RingShared>,
        keyspace: Arc<Keyspace>,
        storage: Arc<Storage>,
        mover: Arc<Mover>,
        repairer: Arc<Repairer>,
        health: Arc<HealthMonitor>,
    ) -> Self {
        Self { shared, keyspace, storage, mover, repairer, health }
    }

    /// Creates the ring, unless there is one. After that, changes of the layout need the leader, but no request does.
    pub(super) async fn create(&self, deadline: Instant) -> Result<(), RingError> {
        if self.shared.layouts.borrow().version > 0 {
            return Ok(());
        }
        if self.storage.state().layout().borrow().version == 0 {
            Box::pin(self.propose_first_layout(deadline)).await?;
        }
        match timeout_at(deadline, self.shared.layouts.subscribe().wait_for(|layout| layout.version > 0)).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(RingError::NotReady("this node has not seen the ring's layout yet".to_owned())),
        }
    }

    /// Makes sure that this node knows the ring, if there is one. A node that is behind must not take it for empty.
    pub(super) async fn find_ring(&self) -> Result<(), RingError> {
        if self.shared.layouts.borrow().version > 0 {
            return Ok(());
        }
        let unknown =
            |why: String| RingError::NotReady(format!("this node cannot tell whether the ring exists: {why}"));
        self.keyspace.linearize(Instant::now() + CALL_TIMEOUT).await.map_err(|error| unknown(error.to_string()))?;
        let version = self.storage.state().layout().borrow().version;
        self.shared.layouts.catch_up(version).await.map_err(|error| unknown(error.0))
    }

    async fn propose_first_layout(&self, deadline: Instant) -> Result<(), RingError> {
        // A node that has just returned would give slots to the voters of the past.
        self.keyspace.linearize(deadline).await.map_err(|_| self.why_not_created())?;
        let view = &self.shared.view;
        let mut alive = &view.voters() | &view.learners();
        alive.retain(|id| self.shared.is_alive(*id));
        let left = || deadline.saturating_duration_since(Instant::now());
        let up = self.health.find_up(&alive, left() / 2).await;
        let wanted = self.wanted(|id| up.contains(&id), view.voters());
        let first = Layout { ring: world::uuid(), ..Layout::default() };
        let Some(change) = plan::next_change(&first, &self.outlook(wanted)) else {
            return Err(RingError::NotReady("this node is not part of a cluster yet".to_owned()));
        };
        self.keyspace.change_layout(change, &Author::Node, left()).await.map_err(|_| self.why_not_created())
    }

    /// Replaces an error of the log keyspace, which a client would take for the outcome of its own request.
    fn why_not_created(&self) -> RingError {
        let view = &self.shared.view;
        let why = if self.shared.replica.is_full() { view.why_disk_full() } else { view.why_unanswered() };
        RingError::NotReady(format!("the ring does not exist yet, and only a leader can create it: {why}"))
    }

    /// Runs until the node stops.
    pub(super) async fn run(self: Arc<Self>) {
        let mut layout = self.shared.layouts.subscribe();
        let mut last_version = 0;
        let mut last_wanted = Wanted::new();
        let mut last_absent = BTreeSet::new();
        let mut asked = Instant::now();
        // Whether a node has tombstones. Only then does the leader ask for `settled`, because that costs each node a sync.
        let mut has_tombstones = false;
        let mut silent = BTreeMap::new();
        loop {
            let moves = layout.borrow_and_update().slots.iter().any(|slot| slot.next.is_some());
            tokio::select! {
                changed = layout.changed() => if changed.is_err() { return },
                () = self.shared.view.replicas_changed() => {}
                () = sleep(if moves { MOVE_POLL_INTERVAL } else { POLL_INTERVAL }) => {}
            }
            let now = layout.borrow().clone();
            if now.version == 0 || !self.shared.view.leads() {
                silent.clear();
                continue;
            }
            self.note_silence(&now, &mut silent);
            let absent = self.absent(&silent);
            let dead = self.dead(&now, &silent, &absent);
            let members = now.members.values().rev().filter(|member| member.left.is_none());
            let wanted = self.wanted(|id| !dead.contains(&id), members.map(|member| member.id));
            let is_unchanged = now.version == last_version && wanted == last_wanted && absent == last_absent;
            let leaves =
                |member: &Member| member.left.is_some() && member.may_have_data() && self.shared.is_alive(member.id);
            if !moves && is_unchanged && asked.elapsed() < REPORT_INTERVAL && !now.members.values().any(leaves) {
                continue;
            }
            let outlook = Outlook {
                reports: self.reports(&now, has_tombstones).await,
                absent: absent.clone(),
                survivor: if self.shared.view.cluster_id() == Some(now.cluster) {
                    None
                } else {
                    self.shared.replica.last_number()
                },
                ..self.outlook(wanted.clone())
            };
            last_version = now.version;
            last_wanted = wanted;
            last_absent = absent;
            asked = Instant::now();
            has_tombstones = outlook.reports.values().any(|report| report.oldest_tombstone.is_some());
            if let Some(change) = plan::next_change(&now, &outlook)
                && let Err(error) = self.keyspace.change_layout(change, &Author::Node, CHANGE_TIMEOUT).await
            {
                log::info!("the layout of the ring was not changed: {error}");
            }
        }
    }

    /// Records since when each member and replica has not answered this leader. A new leader starts over, which only
    /// delays the moves.
    fn note_silence(&self, layout: &Layout, silent: &mut Silences) {
        let view = &self.shared.view;
        let ids = layout.members.values().map(|member| member.id).chain(view.voters()).chain(view.learners());
        let ids = ids.filter(|id| *id != self.shared.me && !view.reached(*id));
        *silent = ids.map(|id| (id, silent.get(&id).copied().unwrap_or_else(Instant::now))).collect();
    }

    /// The silent nodes that are probably down.
    fn absent(&self, silent: &Silences) -> BTreeSet<Uuid> {
        let absent = silent.iter().filter(|(id, since)| !self.shared.is_alive(**id) || since.elapsed() >= MAX_SILENCE);
        absent.map(|(id, _)| *id).collect()
    }

    /// The silent nodes that should own no slots. An absent node keeps its slots for `replace-after`, unless a new node
    /// takes its place: one that is joining, or that joined shortly before. A node without slots gets no such time,
    /// because the moves to it would wait as long.
    fn dead(&self, layout: &Layout, silent: &Silences, absent: &BTreeSet<Uuid>) -> BTreeSet<Uuid> {
        let replace_after = settings::replace_after(&self.shared.view.configuration().borrow());
        let member_list = self.shared.members.borrow().clone();
        let view = &self.shared.view;
        let health = self.health.current();
        // A new node with a fault may stay in that phase for long, and replaces nobody.
        let can_take_over = |id: &Uuid| health.report(*id).is_some_and(NodeReport::is_healthy);
        let mut joining = member_list.members.iter().filter(|(_, entry)| entry.metadata.phase == Phase::Joining);
        let has_successor = joining.any(|(id, _)| can_take_over(id)) || health.has_replacement();
        // The controller may already have forgotten the node that was replaced.
        let replicas = &view.voters() | &view.learners();
        let holds_slots = |id| layout.number(id).is_some_and(|at| layout.slots.iter().any(|slot| slot.is_held_by(at)));
        let is_dead = |id: Uuid, since: &Instant| match layout.member(id) {
            Some(member) if member.left.is_some() || since.elapsed() >= replace_after => true,
            _ => absent.contains(&id) && (has_successor || !replicas.contains(&id) || !holds_slots(id)),
        };
        silent.iter().filter(|(id, since)| is_dead(**id, since)).map(|(id, _)| *id).collect()
    }

    /// Asks all members that may have data.
    async fn reports(&self, layout: &Layout, settled: bool) -> BTreeMap<NodeNumber, Report> {
        let ask = async |number: NodeNumber, id| Some((number, self.report_of(id, settled).await?));
        let members = layout.members.iter().filter(|(number, member)| {
            member.is_present() && layout.number(member.id) == Some(**number) && self.shared.is_alive(member.id)
        });
        join_all(members.map(|(number, member)| ask(*number, member.id))).await.into_iter().flatten().collect()
    }

    /// Asks any node, including this node. `None`: it has failed, or did not answer in time.
    async fn report_of(&self, id: Uuid, settled: bool) -> Option<Report> {
        if id == self.shared.me {
            return self.report(settled).await.ok();
        }
        match self.shared.calls.call(id, RingCall::Report { settled }, REPORT_TIMEOUT).await {
            Ok(RingAnswer::Report(report)) => Some(report),
            _ => None,
        }
    }

    /// Tells the leader how far this node has come.
    pub(super) async fn report(&self, settled: bool) -> Result<Report, StateError> {
        let layout = self.shared.layout();
        let version = layout.version;
        let filled = self.mover.filled();
        let mut report = Report { version, filled, now: self.shared.now(), ..Report::default() };
        let Some(me) = layout.number(self.shared.me) else { return Ok(report) };
        let owns = layout.slots.iter().any(|slot| slot.is_held_by(me));
        let is_in = layout.members.get(&me).is_some_and(|member| member.left.is_none());
        if !self.shared.replica.has_store() {
            report.settled = if is_in || owns { 0 } else { NO_DATA };
            return Ok(report);
        }
        let store = self.shared.replica.store().await?;
        report.oldest_tombstone = store.oldest_tombstone().await?;
        if !is_in && !owns && store.is_empty()? {
            report.settled = NO_DATA;
            return Ok(report);
        }
        let compared = self.repairer.settled();
        if settled && compared > store.member().promised {
            // After a restart, the clock may be behind.
            in_place(|| store.note(|member| member.promised = compared))?;
        }
        if settled && compared > 0 {
            report.settled = compared;
            report.succeeds = store.member().succeeds;
        }
        Ok(report)
    }

    /// The nodes that should own slots: the live ones that replicate the log, because it brings them every layout. A
    /// departing node gives its slots to others first. Dead nodes of the `reserve` count while a third copy needs them.
    fn wanted(&self, is_live: impl Fn(Uuid) -> bool, reserve: impl IntoIterator<Item = Uuid>) -> Wanted {
        let view = &self.shared.view;
        let layout = self.shared.layout();
        let member_list = self.shared.members.borrow().clone();
        let zone = |id: Uuid| match member_list.members.get(&id).filter(|entry| !entry.metadata.is_outdated()) {
            Some(entry) => entry.metadata.zone.clone(),
            // Gossip may not know a node that is away. Its slots stay where they are.
            None => layout.member(id).map(|member| member.zone.clone()).unwrap_or_default(),
        };
        let mut wanted = &view.voters() | &view.learners();
        wanted.retain(|id| is_live(*id) && !view.is_departing(*id));
        for id in reserve {
            if wanted.len() < COPIES && !view.is_departing(id) {
                wanted.insert(id);
            }
        }
        wanted.into_iter().map(|id| (id, zone(id))).collect()
    }

    /// The cluster as this node sees it, without reports.
    fn outlook(&self, wanted: Wanted) -> Outlook {
        Outlook {
            cluster: self.shared.view.cluster_id().unwrap_or_default(),
            leader: self.shared.me,
            copies: COPIES,
            names: wanted.keys().map(|id| (*id, self.shared.view.name(*id))).collect(),
            wanted,
            now: self.shared.now(),
            ..Outlook::default()
        }
    }
}
