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

use crate::members::context::Context;
use crate::members::roster::{Card, Phase};
use crate::model::{Author, ClusterVersion};
use crate::raft::Replication;
use crate::raft::membership::census::{Census, Gap};
use crate::service::kv::Keyspace;
use crate::storage::Storage;

/// The pause between two roll calls. It doubles up to the maximum, because most waits are short.
const MIN_PAUSE: Duration = Duration::from_millis(20);
const MAX_PAUSE: Duration = Duration::from_millis(500);
/// A node that misses a roll call makes moves seem impossible, but it may only be slow or restarting. So a new node
/// gives up only after this time.
const PATIENCE: Duration = Duration::from_secs(30);
/// How long this node may take to catch up before a roll call.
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
    pub(crate) card: watch::Sender<Card>,
    replication: Arc<Replication>,
    keyspace: Arc<Keyspace>,
    storage: Arc<Storage>,
    /// Once this check has passed, it never fails again.
    takeover: Mutex<Check>,
}

impl Lifecycle {
    pub(crate) fn new(
        context: Context,
        card: watch::Sender<Card>,
        replication: Arc<Replication>,
        keyspace: Arc<Keyspace>,
        storage: Arc<Storage>,
    ) -> Self {
        let takeover = match card.borrow().phase {
            Phase::Joining => Check::failed("this node is new, and has yet to hear from the other members"),
            Phase::Serving | Phase::Leaving => Check::passed("this node has returned with its disk"),
        };
        Self { context, card, replication, keyspace, storage, takeover: Mutex::new(takeover) }
    }

    /// The check of `/readyz` for a new node.
    pub(crate) fn takeover(&self) -> Check {
        self.takeover.lock().clone()
    }

    /// Asks all members, and says whether the cluster would survive the loss of any node with its disk.
    pub async fn safe_to_stop(&self) -> Check {
        match self.census().await.map(|census| census.gaps()) {
            Ok(gaps) if gaps.is_empty() => Check::passed("any one node may stop"),
            Ok(gaps) => Check::failed(self.describe(gaps)),
            Err(why) => Check::failed(why),
        }
    }

    /// On a new node, waits until the cluster has closed all gaps that it can close. The node is ready afterwards.
    pub(crate) async fn take_over(&self) {
        if self.takeover().ok {
            return;
        }
        let gaps = self.lasting_gaps().await;
        let message = match gaps.is_empty() {
            true => "when this node joined, live nodes had all votes and slots".to_owned(),
            false => format!("when this node joined, no other node could stop: {}", self.describe(gaps)),
        };
        log::info!("{message}");
        *self.takeover.lock() = Check::passed(message);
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

    /// Waits until the cluster has no gaps, or only such as it cannot close. Returns these.
    async fn lasting_gaps(&self) -> Vec<Gap> {
        let mut pause = MIN_PAUSE;
        let mut stuck_since = Instant::now();
        loop {
            // After an error, the other checks say why this node has not caught up.
            let census = self.census().await.ok();
            let gaps = census.iter().flat_map(Census::gaps).collect::<Vec<_>>();
            let is_full = self.storage.disk().borrow().is_full();
            if census.is_none() || is_full || gaps.iter().any(Gap::closes) {
                stuck_since = Instant::now();
            } else if gaps.is_empty()
                || census.is_some_and(|census| census.is_complete())
                || stuck_since.elapsed() >= PATIENCE
            {
                return gaps;
            }
            if is_full {
                *self.takeover.lock() = Check::failed("this node is new, and cannot take over while its disk is full");
            } else if !gaps.is_empty() {
                *self.takeover.lock() = Check::failed(self.describe(gaps));
            }
            sleep(pause).await;
            pause = MAX_PAUSE.min(pause * 2);
        }
    }

    /// A leaving node keeps that phase.
    fn enter(&self, phase: Phase) {
        if self.card.borrow().phase != Phase::Leaving {
            self.card.send_modify(|card| card.phase = phase);
        }
    }

    async fn census(&self) -> Result<Census, String> {
        self.catch_up().await?;
        Ok(self.replication.roll_call.census().await)
    }

    async fn catch_up(&self) -> Result<(), String> {
        self.keyspace.linearize(Instant::now() + CATCH_UP_TIMEOUT).await.map_err(|error| error.to_string())
    }

    fn describe(&self, gaps: Vec<Gap>) -> String {
        let texts = gaps.into_iter().map(|gap| gap.describe(|ids| self.replication.view.names(ids)));
        texts.collect::<Vec<_>>().join("; ")
    }
}
