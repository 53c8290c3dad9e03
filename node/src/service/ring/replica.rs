//! This node's copies of the records: it opens their store, and reads and writes single keys for a coordinator.
//!
//! A node answers only requests that name its own epoch of the slot. While a request is checked and takes effect in
//! memory, the node's layout cannot change. So a node that copies the slot in a later epoch finds all earlier writes.

use std::sync::Arc;
use std::time::Duration;

use muster_ring_core::{Attempt, Layout, Member, NodeNumber, Recall, Record};
use parking_lot::RwLock;
use tokio::runtime::Handle;
use tokio::sync::{Mutex, SetOnce};
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use super::actors::Actors;
use super::layouts::Layouts;
use super::wire::RingAnswer;
use crate::members::context::Context;
use crate::storage::Storage;
use crate::storage::ring::{Failure, Offer, RingKey, RingMember, RingStore};
use crate::storage::state::StateError;

/// How often the node checks whether the previous store is still in use.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The records on this node.
pub(super) struct Replica {
    me: Uuid,
    layouts: Arc<Layouts>,
    pub(super) actors: Actors,
    /// Runs the task that opens the store.
    runtime: Handle,
    storage: Arc<Storage>,
    context: Context,
    /// Opened when it is first used.
    store: RwLock<Option<Arc<RingStore>>>,
    /// Locked while the store is opened. It has the time since which no earlier store can have voted for a write.
    opening: Arc<Mutex<Instant>>,
    /// Set when the files of the records cannot be opened, or a write to them has failed.
    failure: Arc<SetOnce<Failure>>,
}

impl Replica {
    pub(super) fn new(me: Uuid, layouts: Arc<Layouts>, storage: Arc<Storage>, context: Context) -> Self {
        Self {
            me,
            layouts,
            actors: Actors::new(),
            runtime: Handle::current(),
            storage,
            context,
            store: RwLock::default(),
            opening: Arc::new(Mutex::new(Instant::now())),
            failure: Arc::default(),
        }
    }

    /// Waits until this node can no longer store records.
    pub(super) async fn failed(&self) -> &Failure {
        self.failure.wait().await
    }

    /// The records on this node's disk. This node must be a member of the ring.
    pub(super) async fn store(self: &Arc<Self>) -> Result<Arc<RingStore>, StateError> {
        match self.opened() {
            Some(store) => Ok(store),
            // The box keeps the future of each request small.
            None => Box::pin(self.open()).await,
        }
    }

    /// The store, if it is open. A task that holds the store must use this, because [`Self::store`] could deadlock.
    pub(super) fn opened(&self) -> Option<Arc<RingStore>> {
        let me = self.layouts.borrow().number(self.me)?;
        self.store.read().clone().filter(|store| store.number == me)
    }

    /// Opens the store in a task. Otherwise a request that times out would close the files again, and the next one would
    /// start over.
    async fn open(self: &Arc<Self>) -> Result<Arc<RingStore>, StateError> {
        let mut closed_since = self.opening.clone().lock_owned().await;
        if let Some(store) = self.opened() {
            return Ok(store);
        }
        let replica = self.clone();
        let opening = self.runtime.spawn(async move { replica.replace_store(&mut closed_since).await });
        opening.await.map_err(|error| StateError(error.to_string()))?
    }

    async fn replace_store(&self, closed_since: &mut Instant) -> Result<Arc<RingStore>, StateError> {
        // With an older layout, a later member would seem to be forgotten.
        let layout = self.layouts.current();
        let me =
            layout.number(self.me).ok_or_else(|| StateError("the node is not a member of the ring yet".to_owned()))?;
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
        let store = self.open_files(&layout, me, *closed_since).await;
        if let Err(error) = &store
            && !self.storage.log().measure_disk().is_full()
        {
            let _: Result<_, _> = self.failure.set(Failure { error: error.clone(), is_full: false });
        }
        let store = Arc::new(store?);
        self.actors.advance_clock(store.member().promised);
        *self.store.write() = Some(store.clone());
        Ok(store)
    }

    async fn open_files(
        &self,
        layout: &Layout,
        me: NodeNumber,
        closed_since: Instant,
    ) -> Result<RingStore, StateError> {
        let member = self.member(layout, me).await?;
        let store = self.storage.open_ring(member, closed_since, self.failure.clone()).await?;
        if let Err(error) = self.set_has_ring(true).await {
            log::warn!("{error}; this node would not notice the loss of its folder `ring`");
        }
        Ok(store)
    }

    async fn set_has_ring(&self, has_ring: bool) -> Result<(), StateError> {
        let noted = self.context.with_identity(move |identity| identity.set_has_ring(has_ring)).await;
        noted.map_err(|error| StateError(error.to_string()))
    }

    /// The notes that this node keeps beside its records. Records of a forgotten member are set aside, because others may
    /// have deleted them and removed the tombstones.
    async fn member(&self, layout: &Layout, me: NodeNumber) -> Result<RingMember, StateError> {
        let new = RingMember { ring: layout.ring, number: me, succeeds: None, promised: 0 };
        let Some(before) = self.storage.ring_member()? else { return Ok(new) };
        let member = layout.members.get(&before.number).filter(|_| before.ring == layout.ring);
        match member.is_some_and(Member::may_have_data) {
            true if before.number == me => Ok(before),
            true => Ok(RingMember { succeeds: Some(before.number), promised: before.promised, ..new }),
            false => {
                self.set_has_ring(false).await?;
                let aside = self.storage.quarantine_ring()?;
                log::warn!(
                    "the cluster has forgotten this node's data of the ring, so the node moved it to {}",
                    aside.display()
                );
                Ok(new)
            }
        }
    }

    /// The number that this node had when it last opened its records.
    pub(super) fn last_number(&self) -> Option<NodeNumber> {
        self.storage.ring_member().ok().flatten().map(|member| member.number)
    }

    /// Whether this node may have records.
    pub(super) fn has_store(&self) -> bool {
        self.store.read().is_some() || self.storage.ring_member().is_ok_and(|member| member.is_some())
    }

    /// The number of records on this node; `None`: it has not counted them since its start.
    pub(super) fn records(&self) -> Option<u64> {
        if self.has_store() { self.store.read().as_ref()?.records() } else { Some(0) }
    }

    /// Makes sure that no crash brings back the records that this node has handed off.
    pub(super) async fn keep_removals(&self) -> Result<(), StateError> {
        let store = self.store.read().clone();
        match store {
            Some(store) => store.keep_removals().await,
            None => Ok(()),
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.storage.disk().borrow().is_full()
    }

    /// Answers a read of another owner. If the copy has the same `digest` as the caller's, the answer leaves it out.
    pub(super) async fn read_copy(
        self: &Arc<Self>,
        epoch: u64,
        key: &[u8],
        attempt: Option<Attempt>,
        votes: bool,
        digest: Option<u64>,
    ) -> Result<RingAnswer, StateError> {
        self.layouts.catch_up(epoch).await?;
        let store = self.store().await?;
        let key = self.layouts.ring_key(key);
        store.load(&key).await?;
        Ok(match self.own_copy(&store, epoch, &key, attempt, votes) {
            RingAnswer::Copy(copy, Recall::New) if digest.is_some_and(|digest| digest == key.digest(&copy)) => {
                RingAnswer::Same
            }
            answer => answer,
        })
    }

    /// This node's copy of a key. A read gets what is on the disk, and a write also what is on its way there.
    pub(super) fn own_copy(
        &self,
        store: &RingStore,
        epoch: u64,
        key: &RingKey,
        attempt: Option<Attempt>,
        votes: bool,
    ) -> RingAnswer {
        let layout = self.layouts.borrow();
        if !layout.is_in_epoch(key.hash(), epoch) {
            return RingAnswer::Later;
        }
        let copy = match attempt {
            Some(attempt) => store.recall(key, attempt, votes),
            None => store.get(key).map(|record| (record, Recall::New)),
        };
        copy.map_or_else(|error| RingAnswer::Failed(error.0), |(record, recall)| RingAnswer::Copy(record, recall))
    }

    /// Stores a copy. The node refuses an offer that lacks one of its versions, and answers with its own copy.
    pub(super) async fn store_copy(
        self: &Arc<Self>,
        horizon: u64,
        epoch: u64,
        key: &[u8],
        record: &Record,
        offered: Option<Attempt>,
    ) -> Result<RingAnswer, StateError> {
        self.layouts.catch_up(epoch).await?;
        let store = self.store().await?;
        let key = self.layouts.ring_key(key);
        store.load(&key).await?;
        let offer = {
            let layout = self.layouts.borrow();
            if !layout.is_in_epoch(key.hash(), epoch) {
                return Ok(RingAnswer::Later);
            }
            #[cfg(simulated)]
            let horizon = super::BrokenRule::TakesLateCopies.replace(horizon, layout.horizon);
            // The request may be late, or from a member that is forgotten by now.
            if record.may_be_deleted(horizon, layout.horizon) {
                return Err(StateError("the record may have been deleted since it was sent".to_owned()));
            }
            match offered {
                Some(attempt) => store.offer(key, record, attempt)?,
                None => Offer::Taken(store.merge(key, record)?),
            }
        };
        Ok(match offer {
            Offer::Taken(merging) => merging.await.map_or(RingAnswer::MaybeStored, |()| RingAnswer::Stored),
            Offer::Refused(own, recall) => RingAnswer::Copy(own, recall),
        })
    }
}
