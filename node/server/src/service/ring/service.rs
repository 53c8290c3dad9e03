//! The entry point of the ring keyspace: starts its components and routes calls to them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use muster_api::ring::Repair;
use muster_common::metrics::MetricsPage;
use muster_common::tasks::{self, join_all};
use muster_replication::member_list::MemberList;
use muster_replication::peers::rpc::RpcClient;
use muster_replication::peers::{PeerStream, rpc};
use muster_replication::raft::Replication;
use muster_ring_core::record::{timestamp_from_millis, timestamp_to_millis};
use muster_ring_core::{Layout, NodeNumber, Record};
use muster_store::error::StateError;
use muster_store::model::ReadError;
use muster_store::ring::{RingStore, RingStoreFailure};
use muster_store::storage::Storage;
use muster_store::trace;
use muster_store::trace::Phase;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;
use uuid::Uuid;

use super::CALL_TIMEOUT;
use super::background::mover::Mover;
use super::background::planner::Planner;
use super::background::repairer::Repairer;
use super::metrics::RingMetrics;
use super::requests::coordinator::Coordinator;
use super::requests::list::{self, KeyPage, PageRequest};
use super::requests::scan::{self, RingScan};
use super::requests::tokens::TokenCache;
use super::shared::RingShared;
use super::shared::layouts::LayoutTracker;
use super::shared::replica::Replica;
use super::shared::silence::SilenceDetector;
use super::shared::throttle::Throttle;
use super::stopping::StopState;
use super::wire::{KeyState, RING_STREAM, RingCall, RingError, RingRequest, RingResponse};
use crate::members::context::{Mode, NodeContext};
use crate::service::kv::Keyspace;

/// The timeout for fetching another node's repair status, which it serves from memory.
const STATUS_TIMEOUT: Duration = Duration::from_millis(500);

/// The ring keyspace of this node.
pub struct Ring {
    pub(super) shared: Arc<RingShared>,
    coordinator: Coordinator,
    repairer: Arc<Repairer>,
    mover: Arc<Mover>,
    planner: Arc<Planner>,
    metrics: Arc<RingMetrics>,
    pub(super) stop: StopState,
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
    _tasks: [AbortOnDropHandle<()>; 6],
}

/// Changes with every write that a quorum acknowledges, because each quorum includes one of these owners.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RingFingerprint {
    /// The last change of any slot, or `None` if the ring does not exist.
    epoch: Option<u64>,
    /// The length of the log of each owner that has responded.
    pub(crate) log_entries: BTreeMap<NodeNumber, u64>,
}

impl RingFingerprint {
    pub(crate) fn is_unused(&self) -> bool {
        self.epoch.is_none()
    }
}

impl Ring {
    /// Creates the ring's components and spawns their background tasks. Must be called within a tokio runtime.
    pub(crate) fn start(
        replication: &Replication,
        keyspace: Arc<Keyspace>,
        storage: Arc<Storage>,
        context: &NodeContext,
        members: watch::Receiver<Arc<MemberList>>,
    ) -> RunningRing {
        let flags = &context.flags;
        let view = replication.view.clone();
        let me = view.me();
        let (used, current) = watch::channel(Arc::default());
        let layouts = Arc::new(LayoutTracker::new(current));
        let calls = RpcClient::new(replication.peers.clone(), RING_STREAM, flags.heartbeat.0);
        let shared = Arc::new(RingShared {
            me,
            view,
            silence: SilenceDetector::new(me, calls.clone(), members.clone(), flags.heartbeat.0),
            members,
            calls,
            layouts: layouts.clone(),
            replica: Arc::new(Replica::new(
                me,
                layouts.clone(),
                storage.clone(),
                context.clone(),
                replication.guard.clone(),
            )),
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
            context.mode == Mode::Isolated,
        ));
        let tokens = Arc::new(TokenCache::new(shared.clone()));
        let coordinator = Coordinator::new(
            shared.clone(),
            planner.clone(),
            tokens.clone(),
            repairer.hints(),
            metrics.clone(),
            flags.heartbeat.0,
        );
        let tasks = [
            tasks::spawn(layouts.publish_committed_layouts(storage, used)),
            tasks::spawn(tokens.run()),
            tasks::spawn(mover.clone().run()),
            tasks::spawn(planner.clone().run()),
            tasks::spawn(repairer.clone().run()),
            tasks::spawn(repairer.clone().run_hinted_handoff()),
        ];
        let ring =
            Arc::new(Self { shared, coordinator, repairer, mover, planner, metrics, stop: StopState::default() });
        RunningRing { ring, _tasks: tasks.map(AbortOnDropHandle::new) }
    }

    /// Reads or writes a key, see `Coordinator::execute_request`.
    pub async fn execute_request(&self, request: RingRequest) -> Result<KeyState, RingError> {
        let _phase = trace::enter_phase(Phase::RingOwners);
        self.wait_for_clock_check(request.timeout).await;
        self.check_may_serve()?;
        if request.change.is_some() {
            self.stop.check_accepts_writes()?;
            let deadline = tokio::time::Instant::now() + request.timeout;
            self.shared.view.wait_until_assembled(deadline).await.map_err(RingError::NotReady)?;
        }
        let is_write = request.change.is_some();
        let result = self.coordinator.execute_request(request).await;
        self.withhold_if_fenced(result, is_write)
    }

    /// Replaces the result of a request during which this node was fenced.
    fn withhold_if_fenced(&self, result: Result<KeyState, RingError>, is_write: bool) -> Result<KeyState, RingError> {
        let Err(fenced) = self.check_not_fenced() else { return result };
        Err(if is_write { RingError::Unknown(fenced.to_string()) } else { fenced })
    }

    fn check_not_fenced(&self) -> Result<(), RingError> {
        self.shared.view.check_not_fenced().map_err(|error| match error {
            ReadError::Fenced(successor) => RingError::Fenced(successor),
            error => RingError::NotReady(error.to_string()),
        })
    }

    /// Fails if this node is fenced, or if its disk was rolled back, so that it may lack writes that it has acknowledged.
    fn check_may_serve(&self) -> Result<(), RingError> {
        self.check_not_fenced()?;
        self.shared.view.outdated_ring_reason().map_or(Ok(()), |why| Err(RingError::NotReady(why)))
    }

    /// Returns the cluster's time, as a timestamp.
    pub fn now_timestamp(&self) -> u64 {
        self.shared.now_timestamp()
    }

    /// Returns the expiry timestamp for a value that is written now with a TTL of `ttl_ms`.
    ///
    /// # Errors
    /// Fails if this machine's clock is far from the majority's clock. Another node may accept the write.
    pub async fn compute_expiry_timestamp(&self, ttl_ms: u64, timeout: Duration) -> Result<u64, RingError> {
        self.wait_for_clock_check(timeout).await;
        if let Some(skew) = self.shared.view.clock.skew() {
            let name = self.shared.view.name(self.shared.me);
            return Err(RingError::NotReady(format!(
                "the clock of node {name} is {skew} the cluster's, so it refuses writes with a TTL; use another node, \
                 and correct that clock"
            )));
        }
        if self.shared.view.clock.clocks_disagree() {
            let why = "the clocks of the voters disagree, so this node refuses writes with a TTL; see `muster doctor`";
            return Err(RingError::NotReady(why.to_owned()));
        }
        Ok(self.now_timestamp().saturating_add(timestamp_from_millis(ttl_ms)))
    }

    /// Waits until this node has compared its clock with the other nodes' clocks, for at most a quarter of `timeout`.
    /// This only waits right after startup.
    async fn wait_for_clock_check(&self, timeout: Duration) {
        if self.shared.is_awaiting_first_clock_check() {
            Box::pin(self.shared.view.clock.wait_for_first_measurement(timeout / 4)).await;
        }
    }

    /// Lists keys, see `list::list_keys`.
    pub async fn list_keys(&self, request: PageRequest) -> Result<KeyPage, RingError> {
        let _phase = trace::enter_phase(Phase::RingOwners);
        self.wait_for_clock_check(CALL_TIMEOUT).await;
        self.check_may_serve()?;
        self.planner.fetch_layout_if_unknown().await?;
        Ok(list::list_keys(&self.shared, &self.coordinator, request).await)
    }

    /// Starts a scan of all records. Unless `allow_stale` is set, fails immediately if a slot is known to lack a
    /// quorum.
    pub(crate) async fn start_scan(&self, allow_stale: bool) -> Result<RingScan, RingError> {
        if !allow_stale {
            self.check_may_serve()?;
        }
        // Checking whether the ring exists needs a leader. With `allow_stale`, skip the check if there is no leader.
        if !allow_stale || self.shared.view.leader().is_some() {
            self.planner.fetch_layout_if_unknown().await?;
        }
        let layout = self.layout();
        let is_alive = |node| self.node_id_if_alive(&layout, node).is_some();
        match layout.slots.iter().filter(|slot| slot.tolerated_failures(is_alive).is_none()).count() {
            lost @ 1.. if !allow_stale => {
                let why = if layout.awaited_disks().is_empty() {
                    "have too few live owners"
                } else {
                    "are unavailable since a recovery"
                };
                Err(RingError::TooFew(format!("{lost} of {} slots {why}", layout.slots.len())))
            }
            _ => Ok(RingScan::new(self.shared.clone(), allow_stale)),
        }
    }

    /// Asks the owners how far their logs have got. Returns `None` unless a quorum of each slot responds.
    pub(crate) async fn fetch_fingerprint(&self) -> Option<RingFingerprint> {
        self.planner.fetch_layout_if_unknown().await.ok()?;
        let layout = self.layout();
        let owners = BTreeSet::from_iter(layout.slots.iter().flat_map(|slot| slot.data_holders()));
        let ask = async |node: NodeNumber| {
            let id = self.node_id_if_alive(&layout, node)?;
            let response = self.call_node(id, RingCall::RepairStatus { awaits_save: false }, STATUS_TIMEOUT).await?;
            let RingResponse::RepairStatus { log_entries, .. } = response else { return None };
            Some((node, log_entries?))
        };
        let responses = join_all(owners.into_iter().map(async |node| ask(node).await)).await;
        let log_entries = BTreeMap::from_iter(responses.into_iter().flatten());
        let has_responded = |node| log_entries.contains_key(&node);
        let has_quorums = layout.slots.iter().all(|slot| slot.tolerated_failures(has_responded).is_some());
        has_quorums.then(|| RingFingerprint { epoch: layout.slots.iter().map(|slot| slot.epoch).max(), log_entries })
    }

    /// Handles a peer's calls until the connection closes.
    pub(crate) async fn serve_connection(&self, from: Uuid, stream: PeerStream) -> std::io::Result<()> {
        self.shared.calls.ping_open_connections(from);
        rpc::serve_requests(stream.into_split(), |call| self.handle_call(call)).await
    }

    /// Handles a call from another node or from this node itself.
    async fn handle_call(&self, call: RingCall) -> RingResponse {
        let response = match call {
            RingCall::Ping => Ok(RingResponse::Pong),
            // A stale backup of a fenced cluster needs the records of all its nodes.
            RingCall::Scan { epoch, hashes, after } if self.shared.view.is_fenced() => {
                scan::handle_scan_request(&self.shared, epoch, hashes, after, true).await
            }
            RingCall::Forward(..) if let Err(error) = self.check_may_serve() => Ok(RingResponse::Done(Err(error))),
            _ if let Err(error) = self.check_may_serve() => Ok(RingResponse::Failed(error.to_string())),
            RingCall::Read { epoch, key, attempt, votes, digest } => {
                self.shared.replica.handle_read_request(epoch, &key, attempt, votes, digest).await
            }
            RingCall::RepairStatus { awaits_save } => {
                Ok(self.repairer.repair_status(self.stop.handle_survey(awaits_save)))
            }
            RingCall::Store { .. } if let Err(error) = self.stop.check_accepts_writes() => {
                Ok(RingResponse::Failed(error.to_string()))
            }
            RingCall::Forward(RingRequest { change: Some(_), .. }, _)
                if let Err(error) = self.stop.check_accepts_writes() =>
            {
                Ok(RingResponse::Done(Err(error)))
            }
            RingCall::Store { horizon, epoch, key, record, offered } => {
                match self.shared.replica.handle_store_request(horizon, epoch, &key, &record, offered).await {
                    Ok(RingResponse::Stored) if self.shared.view.is_fenced() => Ok(RingResponse::MaybeStored),
                    response => response,
                }
            }
            RingCall::Page { epoch, slot, after, digest } => {
                self.mover.handle_page_request(epoch, slot, after, digest).await
            }
            RingCall::Scan { epoch, hashes, after } => {
                scan::handle_scan_request(&self.shared, epoch, hashes, after, false).await
            }
            RingCall::Compare { version, node, digest } => {
                self.repairer.handle_compare_request(version, node, digest).await
            }
            RingCall::Versions { range, digest } => self.repairer.handle_versions_request(range, digest).await,
            RingCall::StoredMember => self.shared.replica.handle_stored_member_request(),
            RingCall::Token => self.shared.replica.handle_token_request().await,
            RingCall::Keys(query) => list::handle_keys_request(&self.shared, &self.coordinator, query).await,
            RingCall::Report { settled } => self.planner.build_progress_report(settled).await.map(RingResponse::Report),
            RingCall::ProposeHorizon { version, timestamp } => {
                self.shared.replica.handle_horizon_proposal(version, timestamp).await
            }
            // A wrong clock could push all later timestamps of this node into the future, so refuse the write until the
            // clock is checked. The sender then tries the next owner.
            RingCall::Forward(request, _)
                if request.change.is_some() && self.shared.is_awaiting_first_clock_check() =>
            {
                let name = self.shared.view.name(self.shared.me);
                Ok(RingResponse::Done(Err(RingError::NotReady(format!("node {name} has not yet checked its clock")))))
            }
            RingCall::Forward(request, this_try) => {
                let is_write = request.change.is_some();
                let result = Box::pin(self.coordinator.execute_as_owner(request, this_try)).await;
                Ok(RingResponse::Done(self.withhold_if_fenced(result, is_write)))
            }
        };
        response.unwrap_or_else(|error| RingResponse::Failed(error.to_string()))
    }

    /// Sends `call` to node `id`, which may be this node. Returns `None` if the call fails or takes longer than
    /// `within`.
    pub(super) async fn call_node(&self, id: Uuid, call: RingCall, within: Duration) -> Option<RingResponse> {
        if id == self.shared.me {
            Some(self.handle_call(call).await)
        } else {
            self.shared.calls.call(id, call, within).await.ok()
        }
    }

    /// Returns this node's records, opening them if necessary, or `None` if the node has none.
    pub(crate) async fn local_store(&self) -> Result<Option<Arc<RingStore>>, StateError> {
        let replica = &self.shared.replica;
        if !replica.may_have_records() {
            return Ok(None);
        }
        match replica.get_store_even_if_outdated().await {
            Err(StateError::NotInRing) => Ok(None),
            opened => opened.map(Some),
        }
    }

    /// Waits until this node can no longer store records.
    pub(crate) async fn wait_for_storage_failure(&self) -> &RingStoreFailure {
        self.shared.replica.wait_for_storage_failure().await
    }

    /// Returns the layout as this node knows it.
    pub fn layout(&self) -> Arc<Layout> {
        self.shared.layout()
    }

    /// Returns whether gossip considers the node alive.
    pub(crate) fn is_node_alive(&self, id: Uuid) -> bool {
        self.shared.is_node_alive(id)
    }

    /// Returns the id of a member, if gossip considers the member alive.
    pub(crate) fn node_id_if_alive(&self, layout: &Layout, node: NodeNumber) -> Option<Uuid> {
        self.shared.node_id_if_alive(layout, node)
    }

    /// Fetches a key's record from every node that should hold it. The record is `None` if the node does not respond.
    pub async fn fetch_record_from_owners(&self, layout: &Layout, key: &[u8]) -> Vec<(NodeNumber, Option<Record>)> {
        let Some(slot) = layout.slot_for_hash(layout.hash_key(key)) else { return Vec::new() };
        let ask = async |node: NodeNumber| {
            let id = self.node_id_if_alive(layout, node)?;
            let key = Bytes::copy_from_slice(key);
            let call = RingCall::Read { epoch: slot.epoch, key, attempt: None, votes: false, digest: None };
            let RingResponse::Copy(mut copy, _) = self.call_node(id, call, CALL_TIMEOUT).await? else { return None };
            copy.remove_old_tombstones(layout.horizon);
            Some(copy)
        };
        join_all(slot.data_holders().into_iter().map(async |node| (node, ask(node).await))).await
    }

    /// Returns how long the layout has been unchanged on this node.
    pub fn time_since_layout_change(&self) -> Duration {
        self.shared.layouts.time_since_last_change()
    }

    /// Returns the age of the oldest tombstone on this node.
    pub async fn oldest_tombstone_age(&self) -> Result<Option<Duration>, RingError> {
        let Some(store) = self.shared.replica.store_if_open() else { return Ok(None) };
        let oldest =
            store.oldest_tombstone_timestamp().await.map_err(|error| RingError::NotReady(error.to_string()))?;
        Ok(oldest.map(|timestamp| {
            self.shared.view.clock.now().saturating_sub(Duration::from_millis(timestamp_to_millis(timestamp)))
        }))
    }

    /// Fetches a node's repair status. Returns `None` if the node does not respond.
    pub async fn fetch_repair_status(&self, id: Uuid) -> Option<Repair> {
        let response = self.call_node(id, RingCall::RepairStatus { awaits_save: false }, STATUS_TIMEOUT).await?;
        let RingResponse::RepairStatus { keys, repaired, hints, compared_ms, .. } = response else { return None };
        Some(Repair { keys, repaired, hints, compared_ms })
    }

    /// Adds the counters to `/metrics`.
    pub fn collect_metrics(&self, into: &mut MetricsPage) {
        self.metrics.collect_metrics(self.shared.replica.record_count(), into);
    }
}
