//! This node's replica of the ring. Opens the store, and reads and writes single keys on behalf of coordinators.
//!
//! A node serves only requests whose slot epoch matches its own. The node's layout cannot change between checking a
//! request and applying it in memory, so a node that copies the slot in a later epoch sees all earlier writes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use muster_replication::raft::VoteGuard;
use muster_ring_core::{Attempt, DedupStatus, Horizon, Layout, NodeNumber, Record};
use muster_store::error::StateError;
use muster_store::ring::{OfferResult, RingKey, RingMember, RingStore, RingStoreFailure};
use muster_store::storage::Storage;
use muster_store::threads::run_blocking_in_place;
use parking_lot::RwLock;
use tokio::runtime::Handle;
use tokio::sync::{Mutex, SetOnce};
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use super::actors::VersionVectorActors;
use super::layouts::LayoutTracker;
use crate::members::context::NodeContext;
use crate::service::ring::wire::RingResponse;

/// How often to check whether all tasks have dropped their references to the record store, so that it can be closed and
/// reopened.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// This node's copy of the ring's records.
pub(crate) struct Replica {
    me: Uuid,
    layouts: Arc<LayoutTracker>,
    pub(crate) actors: VersionVectorActors,
    /// Runs the task that opens the store.
    runtime: Handle,
    storage: Arc<Storage>,
    context: NodeContext,
    guard: Arc<VoteGuard>,
    /// The record store, which is opened on first use.
    store: RwLock<Option<Arc<RingStore>>>,
    /// The time before which the open store has seen all deletes. Each request checks it, so it needs no lock.
    deletes_seen_until: AtomicU64,
    /// Whether the node started without a store, and has not opened one since.
    is_unused: AtomicBool,
    /// Serializes attempts to open the store. The value is when the previous store was closed, or else when the process
    /// started. The node cannot detect duplicates of writes that it saw before that time.
    opening: Arc<Mutex<Instant>>,
    /// Set when opening the record store or writing to it has failed.
    failure: Arc<SetOnce<RingStoreFailure>>,
}

impl Replica {
    pub(crate) fn new(
        me: Uuid,
        layouts: Arc<LayoutTracker>,
        storage: Arc<Storage>,
        context: NodeContext,
        guard: Arc<VoteGuard>,
    ) -> Self {
        Self {
            me,
            layouts,
            actors: VersionVectorActors::new(),
            runtime: Handle::current(),
            is_unused: AtomicBool::new(storage.read_ring_member() == Ok(None)),
            storage,
            context,
            guard,
            store: RwLock::default(),
            deletes_seen_until: AtomicU64::new(0),
            opening: Arc::new(Mutex::new(Instant::now())),
            failure: Arc::default(),
        }
    }

    /// Waits until this node can no longer store records.
    pub(crate) async fn wait_for_storage_failure(&self) -> &RingStoreFailure {
        self.failure.wait().await
    }

    /// Returns the store, opening it if necessary. This node must be a member of the ring. Fails if the store was rolled
    /// back, and waits after a start until that is known.
    pub(crate) async fn get_or_open_store(self: &Arc<Self>) -> Result<Arc<RingStore>, StateError> {
        let store = self.get_store_even_if_outdated().await?;
        // The guard misses a rollback if no peer remembers this node's reports, but the horizon still reveals it.
        if self.is_behind_horizon(store.number) {
            self.guard.handle_ring_behind_horizon();
        }
        if self.guard.is_ring_current().await { Ok(store) } else { Err(StateError::RingOutdated) }
    }

    /// Whether the cluster has purged tombstones that the open store of the member `me` has never seen. That matters only
    /// if there is another member to which the deleted values could spread.
    fn is_behind_horizon(&self, me: NodeNumber) -> bool {
        #[cfg(simulated)]
        if muster_store::model::BrokenRule::IgnoresAgeOfRingFiles.is_active() {
            return false;
        }
        let layout = self.layouts.borrow();
        self.deletes_seen_until.load(Ordering::Relaxed) < layout.horizon
            && layout.members.get(&me).is_some_and(|member| member.has_data)
            && layout.members.iter().any(|(number, member)| *number != me && member.has_data)
    }

    /// Handles the leader's proposal of a tombstone horizon for the layout `version`, by recording it in the files.
    pub(crate) async fn handle_horizon_proposal(
        self: &Arc<Self>,
        version: u64,
        timestamp: u64,
    ) -> Result<RingResponse, StateError> {
        let store = self.get_or_open_store().await?;
        let layout = self.layouts.current();
        // Only a higher value distinguishes the files from all copies that were made before this proposal.
        if layout.version != version || timestamp <= layout.deletes_seen_until(store.member().horizon) {
            return Ok(RingResponse::Later);
        }
        let horizon = Horizon { cluster: layout.cluster, timestamp };
        run_blocking_in_place(|| store.update_member(|member| member.horizon = horizon))?;
        self.deletes_seen_until.store(timestamp, Ordering::Relaxed);
        Ok(RingResponse::Stored)
    }

    /// Like [`Self::get_or_open_store`], for callers that do not count this node toward a quorum.
    pub(crate) async fn get_store_even_if_outdated(self: &Arc<Self>) -> Result<Arc<RingStore>, StateError> {
        match self.store_if_open() {
            Some(store) => Ok(store),
            // The box keeps the future of each request small.
            None => Box::pin(self.open_store_in_task()).await,
        }
    }

    /// Returns the store if it is open. A task that already has a reference to the store must use this method, because
    /// [`Self::get_or_open_store`] may wait for all references to be dropped and so deadlock.
    pub(crate) fn store_if_open(&self) -> Option<Arc<RingStore>> {
        let me = self.layouts.borrow().node_number(self.me)?;
        self.store.read().clone().filter(|store| store.number == me)
    }

    /// Opens the store in a separate task. Otherwise a request that timed out would close the files again, and the next
    /// request would have to start over.
    async fn open_store_in_task(self: &Arc<Self>) -> Result<Arc<RingStore>, StateError> {
        let mut closed_since = self.opening.clone().lock_owned().await;
        if let Some(store) = self.store_if_open() {
            return Ok(store);
        }
        let replica = self.clone();
        let opening = self.runtime.spawn(async move { replica.close_and_reopen_store(&mut closed_since).await });
        opening.await.map_err(|error| StateError::TaskFailed(error.to_string()))?
    }

    async fn close_and_reopen_store(&self, closed_since: &mut Instant) -> Result<Arc<RingStore>, StateError> {
        // Use the current layout. An older layout would lack members that joined later, and their data would be
        // mistaken for the data of a forgotten member.
        let layout = self.layouts.current();
        let me = layout.node_number(self.me).ok_or(StateError::NotInRing)?;
        let mut previous = self.store.write().take();
        while let Some(store) = previous.take() {
            match Arc::try_unwrap(store) {
                Ok(store) => {
                    store.close().await;
                    *closed_since = Instant::now();
                }
                Err(used) => {
                    previous = Some(used);
                    sleep(POLL_INTERVAL).await;
                }
            }
        }
        let store = self.open_store_files(&layout, me, *closed_since).await;
        if let Err(error) = &store
            && !self.storage.log().measure_disk().is_full()
        {
            let _: Result<_, _> = self.failure.set(RingStoreFailure { error: error.clone(), is_full: false });
        }
        let store = Arc::new(store?);
        self.guard.handle_opened_ring(&store);
        self.actors.advance_timestamp_to(store.member().promised);
        self.deletes_seen_until.store(layout.deletes_seen_until(store.member().horizon), Ordering::Relaxed);
        *self.store.write() = Some(store.clone());
        self.is_unused.store(false, Ordering::Relaxed);
        Ok(store)
    }

    async fn open_store_files(
        &self,
        layout: &Layout,
        me: NodeNumber,
        closed_since: Instant,
    ) -> Result<RingStore, StateError> {
        let member = self.load_or_reset_member_metadata(layout, me).await?;
        let store = self.storage.open_ring(member, closed_since, self.failure.clone()).await?;
        if let Err(error) = self.persist_has_ring_flag(true).await {
            log::warn!(
                keyspace = "ring", error:%;
                "failed to record that this node has ring data: {error}; it will not detect a missing `ring` directory"
            );
        }
        Ok(store)
    }

    async fn persist_has_ring_flag(&self, has_ring: bool) -> Result<(), StateError> {
        let noted = self.context.with_identity(move |identity| identity.set_has_ring_data(has_ring)).await;
        noted.map_err(StateError::io)
    }

    /// Returns the metadata that identifies which ring member the local records belong to. If the records could
    /// resurrect deleted keys whose tombstones the other nodes have already purged, this quarantines them first.
    async fn load_or_reset_member_metadata(&self, layout: &Layout, me: NodeNumber) -> Result<RingMember, StateError> {
        let new = RingMember::new(layout, me);
        let Some(before) = self.storage.read_ring_member()? else { return Ok(new) };
        let former = if before.ring == layout.ring { layout.members.get(&before.number) } else { None };
        let is_remembered = former.is_some_and(|member| member.has_data);
        // Quorums rely on the files of a member, so it cannot go on with empty ones. If they are old, it is rebuilt.
        if is_remembered && before.number == me {
            return Ok(before);
        }
        if before.is_usable_in(layout) {
            // This node has rejoined the ring under a new number, and hands off the records of its old number.
            return Ok(RingMember { number: me, succeeds: Some(before.number), ..before });
        }

        let may_be_last_copy = former.is_none_or(|member| member.has_lost_slots);
        self.persist_has_ring_flag(false).await?;
        let quarantined = self.storage.quarantine_ring(may_be_last_copy)?;
        log::warn!(
            event = "quarantined", keyspace = "ring", path:% = quarantined.display();
            "quarantined this node's ring files in {}, because they may hold keys that were deleted since",
            quarantined.display()
        );
        // The cluster can stop waiting for the old number, unless a newer copy of its files would still be needed.
        Ok(RingMember { succeeds: (is_remembered && !may_be_last_copy).then_some(before.number), ..new })
    }

    /// Returns the number of the member that this node's ring files belong to, unless they are too old to be used.
    pub(crate) fn read_stored_node_number(&self, layout: &Layout) -> Option<NodeNumber> {
        let stored = self.storage.read_ring_member().ok().flatten();
        stored.filter(|member| member.is_usable_in(layout)).map(|member| member.number)
    }

    /// Reports the member that this node's ring files belong to, unless files are missing or corrupt.
    pub(crate) fn handle_stored_member_request(&self) -> Result<RingResponse, StateError> {
        let exist = self.storage.check_ring_files_exist().map_err(StateError::Open);
        match exist.and_then(|()| self.storage.read_ring_member()) {
            Ok(Some(member)) => Ok(RingResponse::StoredMember(Some((member.ring, member.number)), member.horizon)),
            Ok(None) => Ok(RingResponse::StoredMember(None, Horizon::default())),
            Err(error) if error.is_corruption() => Ok(RingResponse::StoredMember(None, Horizon::default())),
            Err(error) => Err(error),
        }
    }

    /// Returns whether this node may have records.
    pub(crate) fn may_have_records(&self) -> bool {
        self.store.read().is_some() || self.storage.read_ring_member().is_ok_and(|member| member.is_some())
    }

    /// Returns the number of records on this node, or `None` if they have not been counted since startup. Does not
    /// use the disk, because the metrics must be available while it hangs.
    pub(crate) fn record_count(&self) -> Option<u64> {
        if self.is_unused.load(Ordering::Relaxed) { Some(0) } else { self.store.read().as_ref()?.record_count() }
    }

    /// Makes the removal of handed-off records durable.
    pub(crate) async fn persist_removals(&self) -> Result<(), StateError> {
        let store = self.store.read().clone();
        match store {
            Some(store) => store.persist_removals().await,
            None => Ok(()),
        }
    }

    pub(crate) fn has_deleted_files(&self) -> bool {
        self.storage.subscribe_disk_state().borrow().has_deleted_ring_files
    }

    pub(crate) fn is_disk_full(&self) -> bool {
        self.storage.subscribe_disk_state().borrow().is_full()
    }

    /// Issues a token. The caller may have learned of a new ring before this node.
    pub(crate) async fn handle_token_request(self: &Arc<Self>) -> Result<RingResponse, StateError> {
        self.layouts.wait_for_version(1).await?;
        Ok(RingResponse::Token(self.get_store_even_if_outdated().await?.issue_token()))
    }

    /// Handles a read from another owner. The response omits the record if it matches the caller's `digest`.
    pub(crate) async fn handle_read_request(
        self: &Arc<Self>,
        epoch: u64,
        key: &[u8],
        attempt: Option<Attempt>,
        votes: bool,
        digest: Option<u64>,
    ) -> Result<RingResponse, StateError> {
        self.layouts.wait_for_version(epoch).await?;
        let store = self.get_or_open_store().await?;
        let key = self.layouts.to_ring_key(key);
        store.load_for_request(&key, attempt.is_some()).await?;
        Ok(match self.read_local_record(&store, epoch, &key, attempt, votes) {
            RingResponse::Copy(copy, DedupStatus::New)
                if digest.is_some_and(|digest| digest == key.record_digest(&copy)) =>
            {
                RingResponse::Same
            }
            response => response,
        })
    }

    /// Returns this node's copy of a key. For a client read, only fsynced data is returned. For a write (`attempt` is
    /// set), the copy also includes changes that are not fsynced yet.
    pub(crate) fn read_local_record(
        &self,
        store: &RingStore,
        epoch: u64,
        key: &RingKey,
        attempt: Option<Attempt>,
        votes: bool,
    ) -> RingResponse {
        let layout = self.layouts.borrow();
        if !layout.is_slot_in_epoch(key.hash(), epoch) {
            return RingResponse::Later;
        }
        let copy = match attempt {
            Some(attempt) => store.get_with_retry_status(key, attempt, votes),
            None => store.get(key).map(|record| (record, DedupStatus::New)),
        };
        copy.map_or_else(
            |error| RingResponse::Failed(error.to_string()),
            |(record, recall)| RingResponse::Copy(record, recall),
        )
    }

    /// Merges another owner's `record` into the local copy. If `offered` is set, the record carries a new write. Such a
    /// record is refused unless it supersedes all local versions, and the refusal contains the local copy.
    pub(crate) async fn handle_store_request(
        self: &Arc<Self>,
        horizon: u64,
        epoch: u64,
        key: &[u8],
        record: &Record,
        offered: Option<Attempt>,
    ) -> Result<RingResponse, StateError> {
        self.layouts.wait_for_version(epoch).await?;
        let store = self.get_or_open_store().await?;
        let key = self.layouts.to_ring_key(key);
        store.load_for_request(&key, offered.is_some()).await?;
        let offer = {
            let layout = self.layouts.borrow();
            if !layout.is_slot_in_epoch(key.hash(), epoch) {
                return Ok(RingResponse::Later);
            }
            #[cfg(simulated)]
            let horizon = muster_store::model::BrokenRule::TakesLateCopies.pick_right_or_wrong(horizon, layout.horizon);
            // Reject a record from before the tombstone horizon, which could resurrect a deleted key. Such a request
            // was delayed, or comes from a member that has since been forgotten.
            if record.may_resurrect_deleted_value(horizon, layout.horizon) {
                return Err(StateError::StaleRecord);
            }
            match offered {
                Some(attempt) => store.merge_if_newer(key, record, attempt)?,
                None => OfferResult::Accepted(store.merge(key, record)?),
            }
        };
        Ok(match offer {
            OfferResult::Accepted(merging) => {
                merging.await.map_or(RingResponse::MaybeStored, |()| RingResponse::Stored)
            }
            OfferResult::Refused(own, recall) => RingResponse::Copy(own, recall),
        })
    }
}
