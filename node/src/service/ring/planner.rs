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
use super::{COPIES, clock};
use crate::model::{Author, settings};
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

/// Proposes layouts, and reports this node's progress to the leader.
pub(super) struct Planner {
    shared: Arc<RingShared>,
    keyspace: Arc<Keyspace>,
    storage: Arc<Storage>,
    mover: Arc<Mover>,
    repairer: Arc<Repairer>,
}

impl Planner {
    pub(super) fn new(
        shared: Arc<RingShared>,
        keyspace: Arc<Keyspace>,
        storage: Arc<Storage>,
        mover: Arc<Mover>,
        repairer: Arc<Repairer>,
    ) -> Self {
        Self { shared, keyspace, storage, mover, repairer }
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

    async fn propose_first_layout(&self, deadline: Instant) -> Result<(), RingError> {
        let wanted = self.wanted(&BTreeSet::new());
        let unknown = self.unknown_members(&wanted);
        if !unknown.is_empty() {
            let why = format!(
                "the ring does not exist yet, and these nodes are away: {}; start or remove them first",
                unknown.join(", ")
            );
            return Err(RingError::NotReady(why));
        }
        let first = Layout { ring: world::uuid(), ..Layout::default() };
        let Some(change) = plan::next_change(&first, &self.outlook(wanted)) else {
            return Err(RingError::NotReady("this node is not part of a cluster yet".to_owned()));
        };
        let left = deadline.saturating_duration_since(Instant::now());
        let created = self.keyspace.change_layout(change, &Author::Node, left).await;
        // The error is about the write of the layout. A client would take it for the outcome of its own request.
        created.map_err(|_| {
            let why = if self.shared.replica.is_full() {
                self.shared.view.why_disk_full()
            } else {
                self.shared.view.why_unanswered()
            };
            RingError::NotReady(format!("the ring does not exist yet, and only a leader can create it: {why}"))
        })
    }

    /// Names of nodes that gossip does not know. The first layout needs their zones.
    fn unknown_members(&self, wanted: &Wanted) -> Vec<String> {
        let roster = self.shared.members.borrow();
        let is_unknown = |id: &Uuid| !roster.members.contains_key(id);
        wanted.keys().filter(|id| **id != self.shared.me && is_unknown(id)).map(|id| roster.name(*id)).collect()
    }

    /// Runs until the node stops.
    pub(super) async fn run(self: Arc<Self>) {
        let mut layout = self.shared.layouts.subscribe();
        let mut last_version = 0;
        let mut last_wanted = Wanted::new();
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
            let dead = self.dead(&now, &mut silent);
            let wanted = self.wanted(&dead);
            let is_unchanged = now.version == last_version && wanted == last_wanted;
            let leaves =
                |member: &Member| member.left.is_some() && member.may_have_data() && self.shared.is_alive(member.id);
            if !moves && is_unchanged && asked.elapsed() < REPORT_INTERVAL && !now.members.values().any(leaves) {
                continue;
            }
            let outlook = Outlook {
                reports: self.reports(&now, has_tombstones).await,
                survivor: if self.shared.view.cluster_id() == Some(now.cluster) {
                    None
                } else {
                    self.shared.replica.last_number()
                },
                ..self.outlook(wanted.clone())
            };
            last_version = now.version;
            last_wanted = wanted;
            asked = Instant::now();
            has_tombstones = outlook.reports.values().any(|report| report.oldest_tombstone.is_some());
            if let Some(change) = plan::next_change(&now, &outlook)
                && let Err(error) = self.keyspace.change_layout(change, &Author::Node, CHANGE_TIMEOUT).await
            {
                log::info!("the layout of the ring was not changed: {error}");
            }
        }
    }

    /// The unreachable members that have been silent for `replace-after`, or have already lost their slots. `silent`
    /// records when each fell silent. A new leader starts over, which only delays the moves.
    fn dead(&self, layout: &Layout, silent: &mut BTreeMap<Uuid, Instant>) -> BTreeSet<Uuid> {
        let ids = layout
            .members
            .values()
            .map(|member| member.id)
            .filter(|id| *id != self.shared.me && !self.shared.view.reached(*id));
        *silent = ids.map(|id| (id, silent.get(&id).copied().unwrap_or_else(Instant::now))).collect();
        let replace_after = settings::replace_after(&self.shared.view.configuration().borrow());
        let has_left = |id| layout.member(id).is_some_and(|member| member.left.is_some());
        silent
            .iter()
            .filter(|(id, since)| since.elapsed() >= replace_after || has_left(**id))
            .map(|(id, _)| *id)
            .collect()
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
        let mut report = Report { version, filled, now: clock(), ..Report::default() };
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

    /// The nodes that should own slots: those that replicate the log, because it brings them every layout. A leaving node
    /// gives its slots to others first. A dead one keeps its slots while there is no other node for their third copies.
    fn wanted(&self, dead: &BTreeSet<Uuid>) -> Wanted {
        let layout = self.shared.layout();
        let roster = self.shared.members.borrow();
        let zone = |id: Uuid| match roster.members.get(&id).filter(|entry| !entry.card.is_outdated()) {
            Some(entry) => entry.card.zone.clone(),
            // Gossip may not know a node that is away. Its slots stay where they are.
            None => layout.member(id).map(|member| member.zone.clone()).unwrap_or_default(),
        };
        let replicas = self.shared.view.voters().into_iter().chain(self.shared.view.learners());
        let mut wanted: BTreeSet<Uuid> =
            replicas.filter(|id| !self.shared.view.is_removed(*id) && !dead.contains(id)).collect();
        for member in layout.members.values().rev().filter(|member| member.left.is_none()) {
            if wanted.len() < COPIES && !self.shared.view.is_removed(member.id) {
                wanted.insert(member.id);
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
            now: clock(),
            ..Outlook::default()
        }
    }
}
