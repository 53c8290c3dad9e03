//! The first and the last step of this node as a member, and the question whether another node may stop.
//!
//! ```text
//!           live nodes have the votes and                    other nodes have
//!           slots of absent nodes           --leave-on-stop  its slots
//! Joining ─────────────────────────> Serving ────────> Leaving ─────────> removed
//!                                       ^─────────────────┘ restarted
//! ```
//!
//! Orchestrators stop the next old node as soon as a new node is ready. So a new node is ready only when that is safe.

use std::sync::Arc;
use std::time::Duration;

use muster_api::health::Check;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use crate::members::context::Context;
use crate::members::member_list::{NodeMetadata, Phase};
use crate::model::{Author, ClusterVersion};
use crate::raft::Replication;
use crate::raft::health::Blocker;
use crate::service::kv::Keyspace;
use crate::storage::Storage;

/// The pause between two rounds of probes. It doubles up to the maximum, because most waits are short.
const MIN_PAUSE: Duration = Duration::from_millis(20);
const MAX_PAUSE: Duration = Duration::from_millis(500);
/// How long this node may take to catch up before it probes the others.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a stopping node tries to begin leaving. Docker kills a container after 10 s by default.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(3);
/// Once its data moves, the node also outlasts an election or the restart of a receiver.
const INTERRUPTION_TIMEOUT: Duration = Duration::from_secs(15);
/// How long the leader may take to remove this node, once the node has no data.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(10);

/// Moves this node from one [`Phase`] to the next.
#[derive(Debug)]
pub struct Lifecycle {
    context: Context,
    pub(crate) metadata: watch::Sender<NodeMetadata>,
    replication: Arc<Replication>,
    keyspace: Arc<Keyspace>,
    storage: Arc<Storage>,
    /// Once this check has passed, it never fails again.
    takeover: Mutex<Check>,
}

impl Lifecycle {
    pub(crate) fn new(
        context: Context,
        metadata: watch::Sender<NodeMetadata>,
        replication: Arc<Replication>,
        keyspace: Arc<Keyspace>,
        storage: Arc<Storage>,
    ) -> Self {
        let takeover = match metadata.borrow().phase {
            Phase::Joining => Check::failed("this node is new, and has not yet heard from the other members"),
            Phase::Serving | Phase::Leaving => Check::passed("this node has returned with its disk"),
        };
        Self { context, metadata, replication, keyspace, storage, takeover: Mutex::new(takeover) }
    }

    /// The check of `/readyz` for a new node.
    pub(crate) fn takeover(&self) -> Check {
        self.takeover.lock().clone()
    }

    /// Probes all members, and says whether the cluster would survive the loss of `node` with its disk. Without a
    /// `node`, it says that for every node.
    pub async fn safe_to_stop(&self, node: Option<Uuid>) -> Check {
        if let Err(why) = self.catch_up().await {
            return Check::failed(why);
        }
        let health = self.replication.health.probe_all().await;
        let (blockers, who) = match node {
            Some(id) => (Vec::from_iter(health.why_must_not_stop(id)), self.replication.view.name(id)),
            None => (health.blockers(), "any one node".to_owned()),
        };
        if blockers.is_empty() {
            Check::passed(format!("{who} may stop"))
        } else {
            Check::failed(self.describe(&blockers))
        }
    }

    /// On a new node, waits until live nodes have the votes and slots of absent nodes. The node is ready afterwards.
    /// There is no timeout: if slots have lost their quorum, only their owners or an operator can end the wait.
    pub(crate) async fn take_over(&self) {
        if self.takeover().ok {
            return;
        }
        let mut pause = MIN_PAUSE;
        loop {
            // After an error, the other checks say why this node has not caught up.
            if self.catch_up().await.is_ok() {
                let monitor = &self.replication.health;
                monitor.note_joining();
                let blockers = monitor.probe_all().await.why_new_node_waits(self.replication.view.me());
                if blockers.is_empty() {
                    break;
                }
                *self.takeover.lock() = Check::failed(self.describe(&blockers));
            }
            sleep(pause).await;
            pause = MAX_PAUSE.min(pause * 2);
        }
        log::info!("this node has finished joining");
        *self.takeover.lock() = Check::passed("this node has finished joining");
        self.enter(Phase::Serving);
        if let Err(error) = self.context.with_identity(|identity| identity.set_was_ready()).await {
            log::warn!("{error}; after a restart, this node waits like a new one");
        }
    }

    /// Gives this node's slots to other nodes, and then has the leader remove it. Until that last step, the cluster
    /// notes no removal, so the node stays a member if its process ends.
    ///
    /// # Errors
    /// The reason why the node cannot leave, for people.
    pub async fn leave(&self) -> Result<(), String> {
        let mut deadline = Instant::now() + REFUSAL_TIMEOUT;
        loop {
            match self.try_to_leave().await {
                Ok(true) => return Ok(()),
                Ok(false) => deadline = Instant::now() + INTERRUPTION_TIMEOUT,
                Err(why) if Instant::now() >= deadline => return Err(why),
                Err(why) => log::debug!("this node cannot leave yet: {why}"),
            }
            sleep(MAX_PAUSE).await;
        }
    }

    /// Returns false while this node still has data of the ring.
    async fn try_to_leave(&self) -> Result<bool, String> {
        let Replication { view, requests, .. } = &*self.replication;
        let me = view.me();
        self.catch_up().await?;
        if view.version() < ClusterVersion::V3_6 {
            return Err("not all nodes run release 3.6 or later".to_owned());
        }
        requests.check_removal(me, true).await.map_err(|refusal| refusal.to_string())?;
        self.enter(Phase::Leaving);
        if self.storage.state().layout().borrow().may_have_data(me) {
            return Ok(false);
        }
        let removed = requests.leave(me, &Author::Node, Instant::now() + REMOVAL_TIMEOUT).await;
        removed.map(|()| true).map_err(|refusal| refusal.to_string())
    }

    /// A leaving node keeps that phase.
    fn enter(&self, phase: Phase) {
        if self.metadata.borrow().phase != Phase::Leaving {
            self.metadata.send_modify(|metadata| metadata.phase = phase);
        }
    }

    async fn catch_up(&self) -> Result<(), String> {
        self.keyspace.linearize(Instant::now() + CATCH_UP_TIMEOUT).await.map_err(|error| error.to_string())
    }

    fn describe(&self, blockers: &[Blocker]) -> String {
        let texts = blockers.iter().map(|blocker| blocker.describe(|id| self.replication.view.label(id)));
        texts.collect::<Vec<_>>().join("; ")
    }
}
