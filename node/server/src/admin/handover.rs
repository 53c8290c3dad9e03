//! Handles how this node joins and leaves a cluster, and decides whether a node is safe to stop.
//!
//! ```text
//!           live nodes have the votes and                    other nodes have
//!           slots of absent nodes           --leave-on-stop  its slots
//! Joining ─────────────────────────> Serving ────────> Leaving ─────────> removed
//!                                       ^─────────────────┘ restarted, or all voters want to leave
//! ```
//!
//! Orchestrators stop the next old node as soon as a new node is ready, so a new node reports ready only once another
//! node can safely stop.
//!
//! No timeout makes a new node ready.

use std::sync::Arc;
use std::time::Duration;

use muster_api::health::Check;
use muster_replication::member_list::{NodeMetadata, Phase};
use muster_replication::raft::health::ReplicaHealth;
use muster_replication::raft::{AdminRefusal, Replication};
use muster_store::model::{Author, ReadError};
use muster_store::storage::Storage;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use crate::health::{Blocker, ClusterHealth};
use crate::members::context::NodeContext;
use crate::service::kv::Keyspace;

/// The initial pause between two rounds of health probes. It is short because most waits are short, and doubles up to
/// [`MAX_PAUSE`].
const MIN_PAUSE: Duration = Duration::from_millis(20);
const MAX_PAUSE: Duration = Duration::from_millis(500);
/// How long a stopping node retries although it has no prospect of leaving, because its view of the members may be out of
/// date. Docker kills a container after 10 s by default.
const HOPELESS_TIMEOUT: Duration = Duration::from_secs(3);
/// How often a node that cannot leave yet says why.
const REMINDER_INTERVAL: Duration = Duration::from_secs(30);

/// Why this node cannot leave its cluster.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LeaveError {
    /// This node could not catch up with the leader.
    #[error(transparent)]
    NotCaughtUp(#[from] ReadError),
    /// The leader refused the removal, or did not confirm it in time.
    #[error(transparent)]
    Refused(#[from] AdminRefusal),
}

/// Moves this node from one [`Phase`] to the next.
#[derive(Debug)]
pub struct Handover {
    context: NodeContext,
    pub(crate) metadata: watch::Sender<NodeMetadata>,
    replication: Arc<Replication>,
    keyspace: Arc<Keyspace>,
    storage: Arc<Storage>,
    /// The readiness check that reports whether a new node has finished joining. Once it has passed, it never fails
    /// again.
    join_check: Mutex<Check>,
}

impl Handover {
    pub(crate) fn new(
        context: NodeContext,
        metadata: watch::Sender<NodeMetadata>,
        replication: Arc<Replication>,
        keyspace: Arc<Keyspace>,
        storage: Arc<Storage>,
    ) -> Self {
        let takeover = match metadata.borrow().phase {
            Phase::Joining => Check::failed("this node is new, and has not yet heard from the other members"),
            Phase::Serving | Phase::Leaving => Check::passed("this node has restarted with its existing data"),
        };
        Self { context, metadata, replication, keyspace, storage, join_check: Mutex::new(takeover) }
    }

    /// Returns the `/readyz` check that keeps a new node unready until it has finished joining.
    pub(crate) fn join_readiness_check(&self) -> Check {
        self.join_check.lock().clone()
    }

    /// Probes all members, and checks whether the cluster would survive losing `node` and its disk. If `node` is
    /// `None`, runs the check for every node.
    pub async fn check_safe_to_stop(&self, node: Option<Uuid>) -> Check {
        if let Err(why) = self.catch_up_with_leader().await {
            return Check::failed(why.to_string());
        }
        let find_blockers = |replicas: &ReplicaHealth| match node {
            Some(id) => Vec::from_iter(ClusterHealth::new(replicas).find_stop_blocker(id)),
            None => ClusterHealth::new(replicas).fault_tolerance_blockers(),
        };
        let monitor = &self.replication.health;
        let mut health = monitor.probe_members_and_links(|health| find_blockers(health).is_empty()).await;
        if find_blockers(&health).is_empty() {
            // The check of a slow link takes seconds, in which any node may have fallen behind, including this one.
            if let Err(why) = self.catch_up_with_leader().await {
                return Check::failed(why.to_string());
            }
            health = monitor.refresh_reports(health).await;
        }
        let blockers = find_blockers(&health);
        if !blockers.is_empty() {
            return Check::failed(self.describe_blockers(&blockers));
        }
        let who = node.map_or("any one node".to_owned(), |id| self.replication.view.name(id));
        let mut message = format!("{who} may stop{}", self.describe_lost_registries());
        let health = ClusterHealth::new(&health);
        for id in health.members() {
            for warning in health.replicas.node_report(id).into_iter().flat_map(|report| &report.warnings) {
                message += &format!("; warning: {}: {}", self.replication.view.name(id), warning.what);
            }
        }
        if let Some(links) = health.broken_links_blocker(&[health.members()]) {
            message += &format!("; warning: {}", self.describe_blockers(&[links]));
        }
        Check::passed(message)
    }

    /// Marks a new node as ready, after waiting until the votes and ring slots of all dead nodes have moved to live
    /// nodes. There is no timeout: if slots have lost their quorum, the wait lasts until their owners return or an
    /// operator intervenes.
    pub(crate) async fn finish_joining(&self) {
        if self.join_readiness_check().ok {
            return;
        }
        let mut pause = MIN_PAUSE;
        loop {
            // Ignore an error here, because the other readiness checks explain why this node has not caught
            // up.
            if self.catch_up_with_leader().await.is_ok() {
                let monitor = &self.replication.health;
                monitor.record_joining();
                let me = self.replication.view.me();
                let find_blockers =
                    |replicas: &ReplicaHealth| ClusterHealth::new(replicas).new_node_readiness_blockers(me);
                let blockers = find_blockers(&monitor.probe_members_and_links(|it| find_blockers(it).is_empty()).await);
                if blockers.is_empty() {
                    break;
                }
                *self.join_check.lock() = Check::failed(self.describe_blockers(&blockers));
            }
            sleep(pause).await;
            pause = MAX_PAUSE.min(pause * 2);
        }
        log::info!(event = "join_finished"; "this node has finished joining");
        *self.join_check.lock() = Check::passed("this node has finished joining");
        self.publish_phase(Phase::Serving);
        if let Err(error) = self.context.with_identity(|identity| identity.mark_as_joined()).await {
            log::warn!(
                error:%;
                "failed to record that this node has joined: {error}; after a restart, it may take longer to become \
                 ready"
            );
        }
    }

    /// Hands off this node's slots, and then asks the leader to remove it. The cluster records no removal before that
    /// last step, so the node remains a member if its process exits early.
    ///
    /// There is no timeout while the cause may pass, as when the leader or a receiver is down, because a node without a
    /// persistent disk that exits as a member takes its vote and its slots with it.
    ///
    /// # Errors
    /// Returns the last [`LeaveError`] if waiting cannot help.
    pub(crate) async fn leave_cluster(&self) -> Result<(), LeaveError> {
        let mut hopeless_since = None;
        let mut next_reminder = Instant::now();
        loop {
            match self.try_to_leave().await {
                Ok(true) => return Ok(()),
                Ok(false) => hopeless_since = None,
                Err(why) if self.is_leaving_hopeless(&why) => {
                    if hopeless_since.get_or_insert_with(Instant::now).elapsed() >= HOPELESS_TIMEOUT {
                        return Err(why);
                    }
                }
                Err(why) => {
                    hopeless_since = None;
                    self.stay_if_all_voters_leave();
                    if Instant::now() >= next_reminder {
                        next_reminder = Instant::now() + REMINDER_INTERVAL;
                        log::warn!(
                            reason:% = why;
                            "this node cannot leave yet: {why}; it keeps trying (send the signal again to shut down and \
                             remain a member)"
                        );
                    }
                }
            }
            sleep(MAX_PAUSE).await;
        }
    }

    fn is_leaving_hopeless(&self, why: &LeaveError) -> bool {
        let view = &self.replication.view;
        let list = view.member_list();
        let is_last =
            view.voters().into_iter().eq([view.me()]) && view.learners().iter().all(|id| list.is_read_replica(*id));
        let is_broken = matches!(why, LeaveError::NotCaughtUp(ReadError::Storage(_)));
        is_last || is_broken || view.cluster_id().is_none() || view.is_fenced()
    }

    /// If all voters have begun to leave at once, each waits for another to take over. So the one with the lowest id stays.
    fn stay_if_all_voters_leave(&self) {
        let view = &self.replication.view;
        let mut voters = view.voters();
        voters.retain(|id| !view.is_removed(*id));
        if voters.first() == Some(&view.me()) && voters.iter().all(|id| view.is_departing(*id)) {
            self.metadata.send_modify(|metadata| metadata.phase = Phase::Serving);
        }
    }

    /// Warns if the other nodes need this node, which is about to stop as a member, for a quorum.
    pub(crate) fn warn_if_stop_costs_quorum(&self) {
        if let Some(cost) = ClusterHealth::cached(&self.replication).describe_cost_of_stop(self.replication.view.me()) {
            log::warn!(
                event = "quorum_lost";
                "the cluster loses its quorum without this node: {cost} until this node or another missing member \
                 returns. Keep this node's data directory, and start the node again"
            );
        }
    }

    /// Makes one attempt to leave. Returns false while this node still holds ring data.
    async fn try_to_leave(&self) -> Result<bool, LeaveError> {
        let Replication { view, requests, .. } = &*self.replication;
        let me = view.me();
        self.catch_up_with_leader().await?;
        requests.check_removal_is_safe(me, true).await?;
        self.publish_phase(Phase::Leaving);
        if self.storage.state().subscribe_layout().borrow().may_have_data(me) {
            return Ok(false);
        }
        requests.remove_live_member(me, &Author::Node, Instant::now() + view.timeouts.admin_execution()).await?;
        Ok(true)
    }

    /// Publishes a new phase, unless the node is already leaving.
    fn publish_phase(&self, phase: Phase) {
        if self.metadata.borrow().phase != Phase::Leaving {
            self.metadata.send_modify(|metadata| metadata.phase = phase);
        }
    }

    /// Returns a warning to append to a message, or an empty string if all registries respond.
    fn describe_lost_registries(&self) -> String {
        let Some(discovery) = &self.context.discovery else { return String::new() };
        let lost = Vec::from_iter(discovery.subscribe_state().borrow().lost_registries.keys().cloned());
        if lost.is_empty() {
            return String::new();
        }
        format!("; warning: a replacement could not join through {}, which does not respond", lost.join(" or "))
    }

    async fn catch_up_with_leader(&self) -> Result<(), ReadError> {
        self.keyspace.ensure_linearizable(Instant::now() + self.replication.view.timeouts.leader_wait()).await
    }

    fn describe_blockers(&self, blockers: &[Blocker]) -> String {
        let texts = blockers.iter().map(|blocker| blocker.describe(|id| self.replication.view.name_with_short_id(id)));
        texts.collect::<Vec<_>>().join("; ")
    }
}
