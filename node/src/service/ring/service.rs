//! The ring keyspace of this node: it starts the parts, and passes calls on to them.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use muster_api::ring::Repair;
use muster_common::metrics::Page;
use muster_ring_core::record::{milliseconds, timestamp};
use muster_ring_core::{Layout, NodeNumber, Record, Version};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;
use uuid::Uuid;

use super::CALL_TIMEOUT;
use super::coordinator::Coordinator;
use super::layouts::Layouts;
use super::list::{self, Keys};
use super::metrics::RingMetrics;
use super::mover::Mover;
use super::planner::Planner;
use super::repairer::Repairer;
use super::replica::Replica;
use super::scan::{self, RingScan};
use super::shared::RingShared;
use super::throttle::Throttle;
use super::wire::{Found, RING_STREAM, RingAnswer, RingCall, RingError, RingRequest};
use crate::members::context::Context;
use crate::members::member_list::MemberList;
use crate::model::ClusterVersion;
use crate::peers::rpc::RpcClient;
use crate::peers::{PeerStream, rpc};
use crate::raft::Replication;
use crate::service::kv::Keyspace;
use crate::storage::Storage;
use crate::storage::ring::Failure;
use crate::trace::{self, Phase};

/// How long another node may take to send the status of its repair, which it has in memory.
const STATUS_TIMEOUT: Duration = Duration::from_millis(500);

/// The ring keyspace of this node.
pub(crate) struct Ring {
    pub(super) shared: Arc<RingShared>,
    coordinator: Coordinator,
    repairer: Arc<Repairer>,
    mover: Arc<Mover>,
    planner: Arc<Planner>,
    metrics: Arc<RingMetrics>,
}

impl std::fmt::Debug for Ring {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Ring").field("me", &self.shared.me).finish_non_exhaustive()
    }
}

/// The ring and its tasks, which end when this is dropped.
#[derive(Debug)]
pub(crate) struct RunningRing {
    pub(crate) ring: Arc<Ring>,
    _tasks: [AbortOnDropHandle<()>; 5],
}

impl Ring {
    /// Starts to follow the layout. Must be called within a tokio runtime.
    pub(crate) fn start(
        replication: &Replication,
        keyspace: Arc<Keyspace>,
        storage: Arc<Storage>,
        context: &Context,
        members: watch::Receiver<Arc<MemberList>>,
    ) -> RunningRing {
        let flags = &context.flags;
        let view = replication.view.clone();
        let me = view.me();
        let (used, current) = watch::channel(Arc::default());
        let layouts = Arc::new(Layouts::new(current));
        let shared = Arc::new(RingShared {
            me,
            view,
            members,
            calls: RpcClient::new(replication.peers.clone(), RING_STREAM, flags.heartbeat.0),
            layouts: layouts.clone(),
            replica: Arc::new(Replica::new(me, layouts.clone(), storage.clone(), context.clone())),
            throttle: Throttle::new(flags.ring_rate.0),
        });
        let metrics = Arc::new(RingMetrics::default());
        let mover = Arc::new(Mover::new(shared.clone()));
        let repairer = Arc::new(Repairer::new(shared.clone(), mover.clone(), metrics.clone()));
        let planner = Arc::new(Planner::new(
            shared.clone(),
            keyspace,
            storage.clone(),
            mover.clone(),
            repairer.clone(),
            replication.health.clone(),
        ));
        let coordinator = Coordinator::new(shared.clone(), planner.clone(), repairer.hints(), metrics.clone());
        let tasks = [
            tokio::spawn(layouts.follow(storage, used)),
            tokio::spawn(mover.clone().run()),
            tokio::spawn(planner.clone().run()),
            tokio::spawn(repairer.clone().run()),
            tokio::spawn(repairer.clone().deliver_hints()),
        ];
        let ring = Arc::new(Self { shared, coordinator, repairer, mover, planner, metrics });
        RunningRing { ring, _tasks: tasks.map(AbortOnDropHandle::new) }
    }

    /// Reads or writes a key, see [`Coordinator::request`].
    pub(crate) async fn request(&self, request: RingRequest) -> Result<Found, RingError> {
        let _phase = trace::enter(Phase::Owners);
        self.wait_for_clock_check(request.timeout).await;
        self.coordinator.request(request).await
    }

    /// The cluster's time, as a timestamp.
    pub(crate) fn now(&self) -> u64 {
        self.shared.now()
    }

    /// The timestamp at which a value expires that is written now with a TTL in milliseconds.
    ///
    /// # Errors
    /// When this machine's clock is far from the majority's. Another node may take the write.
    pub(crate) async fn expiry(&self, ttl_ms: u64, timeout: Duration) -> Result<u64, RingError> {
        self.wait_for_clock_check(timeout).await;
        if let Some(skew) = self.shared.view.clock.skew() {
            let name = self.shared.view.name(self.shared.me);
            return Err(RingError::NotReady(format!(
                "the clock of node {name} is {skew} the cluster's, so it refuses writes with a TTL; use another node, \
                 and correct that clock"
            )));
        }
        if self.shared.view.clock.is_disputed() {
            let why = "the clocks of the voters disagree, so this node refuses writes with a TTL; see `muster doctor`";
            return Err(RingError::NotReady(why.to_owned()));
        }
        Ok(self.now().saturating_add(timestamp(ttl_ms)))
    }

    /// Right after a start, waits for up to a quarter of a request's timeout until this node has checked its clock.
    async fn wait_for_clock_check(&self, timeout: Duration) {
        if self.shared.is_clock_unchecked() {
            Box::pin(self.shared.view.clock.wait_for_first_measurement(timeout / 4)).await;
        }
    }

    /// The context for a client that knows these versions. Until all nodes run release 3.6, it covers all versions,
    /// because older nodes understand no other context.
    pub(crate) fn context(&self, found: &Found, key: &[u8], knows: impl Fn(&Version) -> bool) -> String {
        found.record.context(key, |version| knows(version) || self.shared.view.version() < ClusterVersion::V3_6)
    }

    /// Lists keys, see [`list::list`].
    pub(crate) async fn list(&self, prefix: Bytes, after: Option<Bytes>, limit: usize) -> Result<Keys, RingError> {
        let _phase = trace::enter(Phase::Owners);
        self.planner.find_ring().await?;
        Ok(list::list(&self.shared, &self.coordinator, prefix, after, limit).await)
    }

    /// Begins to read all records. Unless `allow_stale` is set, it fails at once if a slot certainly has no majority.
    pub(crate) async fn scan(&self, allow_stale: bool) -> Result<RingScan, RingError> {
        // Without a leader, this node cannot learn of a ring that it does not know yet.
        if !allow_stale || self.shared.view.leader().is_some() {
            self.planner.find_ring().await?;
        }
        let layout = self.layout();
        if !layout.slots.is_empty() && self.shared.view.version() < ClusterVersion::V3_8 {
            return Err(RingError::NotReady("not all nodes run release 3.8 or later".to_owned()));
        }
        let is_alive = |node| self.live_id(&layout, node).is_some();
        match layout.slots.iter().filter(|slot| slot.spare(is_alive).is_none()).count() {
            lost @ 1.. if !allow_stale => {
                Err(RingError::TooFew(format!("{lost} of {} slots have too few live owners", layout.slots.len())))
            }
            _ => Ok(RingScan::new(self.shared.clone(), allow_stale)),
        }
    }

    /// Serves a connection of a peer, until it ends.
    pub(crate) async fn serve(&self, from: Uuid, stream: PeerStream) -> std::io::Result<()> {
        self.shared.calls.check(from);
        rpc::serve(stream.into_split(), |call| self.answer(call)).await
    }

    /// Answers a request of another node, or of this one.
    async fn answer(&self, call: RingCall) -> RingAnswer {
        let answer = match call {
            RingCall::Ping => Ok(RingAnswer::Pong),
            RingCall::Read { epoch, key, attempt, votes, digest } => {
                self.shared.replica.read_copy(epoch, &key, attempt, votes, digest).await
            }
            RingCall::RepairStatus => Ok(self.repairer.status()),
            RingCall::Store { horizon, epoch, key, record, offered } => {
                self.shared.replica.store_copy(horizon, epoch, &key, &record, offered).await
            }
            RingCall::Page { epoch, slot, after, digest } => self.mover.page(epoch, slot, after, digest).await,
            RingCall::Scan { epoch, hashes, after } => scan::page(&self.shared, epoch, hashes, after).await,
            RingCall::Compare { version, node, digest } => self.repairer.compare(version, node, digest).await,
            RingCall::Versions { range, digest } => self.repairer.versions(range, digest).await,
            RingCall::Keys(query) => list::keys(&self.shared, query).await,
            RingCall::Report { settled } => self.planner.report(settled).await.map(RingAnswer::Report),
            // A timestamp from the future would raise all later timestamps of this node, so the next owner takes the write.
            RingCall::Forward(request, _) if request.change.is_some() && self.shared.is_clock_unchecked() => {
                let name = self.shared.view.name(self.shared.me);
                Ok(RingAnswer::Done(Err(RingError::NotReady(format!("node {name} has not yet checked its clock")))))
            }
            RingCall::Forward(request, this_try) => {
                Ok(RingAnswer::Done(Box::pin(self.coordinator.coordinate(request, this_try)).await))
            }
        };
        answer.unwrap_or_else(|error| RingAnswer::Failed(error.0))
    }

    /// Asks any node, including this one. `None`: it did not answer in time.
    async fn ask(&self, id: Uuid, call: RingCall, within: Duration) -> Option<RingAnswer> {
        if id == self.shared.me {
            Some(self.answer(call).await)
        } else {
            self.shared.calls.call(id, call, within).await.ok()
        }
    }

    /// Waits until this node can no longer store records.
    pub(crate) async fn failed(&self) -> &Failure {
        self.shared.replica.failed().await
    }

    /// The layout as this node knows it.
    pub(crate) fn layout(&self) -> Arc<Layout> {
        self.shared.layout()
    }

    /// Whether gossip sees a node alive.
    pub(crate) fn is_alive(&self, id: Uuid) -> bool {
        self.shared.is_alive(id)
    }

    /// The id of a member, if gossip sees it alive.
    pub(crate) fn live_id(&self, layout: &Layout, node: NodeNumber) -> Option<Uuid> {
        self.shared.live_id(layout, node)
    }

    /// The copy of a key at each node that should have one; `None`: the node does not answer.
    pub(crate) async fn copies(&self, layout: &Layout, key: &[u8]) -> Vec<(NodeNumber, Option<Record>)> {
        let Some(slot) = layout.slot(layout.hash(key)) else { return Vec::new() };
        let ask = async |node: NodeNumber| {
            let id = self.live_id(layout, node)?;
            let key = Bytes::copy_from_slice(key);
            let call = RingCall::Read { epoch: slot.epoch, key, attempt: None, votes: false, digest: None };
            let RingAnswer::Copy(mut copy, _) = self.ask(id, call, CALL_TIMEOUT).await? else { return None };
            copy.forget_deletes(layout.horizon);
            Some(copy)
        };
        join_all(slot.holders().into_iter().map(async |node| (node, ask(node).await))).await
    }

    /// How long this node has seen no new layout.
    pub(crate) fn unchanged_for(&self) -> Duration {
        self.shared.layouts.unchanged_for()
    }

    /// The age of the oldest delete that this node keeps.
    pub(crate) async fn oldest_delete(&self) -> Result<Option<Duration>, RingError> {
        let Some(store) = self.shared.replica.opened() else { return Ok(None) };
        let oldest = store.oldest_tombstone().await.map_err(|error| RingError::NotReady(error.0))?;
        Ok(oldest.map(|timestamp| {
            self.shared.view.clock.now().saturating_sub(Duration::from_millis(milliseconds(timestamp)))
        }))
    }

    /// Asks a node for the state of its repair. `None`: it does not answer.
    pub(crate) async fn repair_of(&self, id: Uuid) -> Option<Repair> {
        let answer = self.ask(id, RingCall::RepairStatus, STATUS_TIMEOUT).await?;
        let RingAnswer::RepairStatus { keys, repaired, hints, compared_ms } = answer else { return None };
        Some(Repair { keys, repaired, hints, compared_ms })
    }

    /// Adds the counters to `/metrics`.
    pub(crate) fn collect(&self, into: &mut Page) {
        self.metrics.collect(self.shared.replica.records(), into);
    }
}
