//! The ring keyspace of this node: its parts, its members and its records.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use muster_cluster::swim::MemberState;
use muster_cluster::world;
use muster_ring_core::plan::{self, Outlook, Wanted};
use muster_ring_core::{Layout, Member, NodeNumber, Record};
use parking_lot::{Mutex, RwLock};
use tokio::runtime::Handle;
use tokio::sync::{Mutex as AsyncMutex, SetOnce, watch};
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::task::AbortOnDropHandle;
use uuid::Uuid;

use super::actors::Actors;
use super::figures::Figures;
use super::hints::Hints;
use super::layouts::Layouts;
use super::throttle::Throttle;
use super::wire::{RING_STREAM, RingAnswer, RingCall, RingCalls, RingError};
use super::{ANSWER, COPIES, clock, fill, hints, lead, repair};
use crate::flags::Flags;
use crate::members::roster::{Entry, Roster};
use crate::model::Author;
use crate::peers::rpc::RpcClient;
use crate::peers::{PeerStream, Peers, rpc};
use crate::raft::ClusterView;
use crate::service::kv::Keyspace;
use crate::storage::Storage;
use crate::storage::ring::{Failure, RingKey, RingMember, RingStore};
use crate::storage::state::StateError;

/// How often the node checks whether the previous store is still in use.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The ring keyspace of this node.
pub(crate) struct Ring {
    pub(super) me: Uuid,
    pub(super) view: Arc<ClusterView>,
    pub(super) keyspace: Arc<Keyspace>,
    pub(super) calls: RingCalls,
    /// The layout that this node uses, see [`Layouts::follow`]. Its version is 0 until there is one.
    pub(super) layout: watch::Receiver<Arc<Layout>>,
    /// Slots that this node has copied, with the epoch in which it began.
    pub(super) filled: Mutex<BTreeSet<(usize, u64)>>,
    pub(super) layouts: Arc<Layouts>,
    pub(super) actors: Actors,
    pub(super) throttle: Throttle,
    /// Runs the tasks that wait for late replies, so that these wake no HTTP thread.
    pub(super) runtime: Handle,
    storage: Arc<Storage>,
    /// Opened when it is first used.
    store: RwLock<Option<Arc<RingStore>>>,
    /// Locked while the store is opened. It has the time since which no earlier store can have voted for a write.
    opening: Arc<AsyncMutex<Instant>>,
    /// For the task that opens the store.
    this: Weak<Self>,
    /// Set when the files of the records cannot be opened, or a write to them has failed.
    failure: Arc<SetOnce<Failure>>,
    members: watch::Receiver<Arc<Roster>>,
    /// The last timestamp of this node.
    clock: AtomicU64,
    /// The last version of the layout for which this node has handed off all records that it does not own.
    pub(super) handed_off: AtomicU64,
    /// When the last complete round of comparisons began, as a timestamp.
    pub(super) settled: AtomicU64,
    pub(super) figures: Figures,
    pub(super) hints: Arc<Hints>,
}

impl std::fmt::Debug for Ring {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Ring").field("me", &self.me).finish_non_exhaustive()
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
        view: Arc<ClusterView>,
        keyspace: Arc<Keyspace>,
        storage: Arc<Storage>,
        peers: Peers,
        flags: &Flags,
        members: watch::Receiver<Arc<Roster>>,
    ) -> RunningRing {
        let (used, layout) = watch::channel(Arc::default());
        let ring = Arc::new_cyclic(|this| Self {
            me: view.me(),
            view,
            keyspace,
            calls: RpcClient::new(peers, RING_STREAM, flags.heartbeat.0),
            layout,
            filled: Mutex::default(),
            layouts: Arc::default(),
            actors: Actors::new(),
            throttle: Throttle::new(flags.ring_rate.0),
            runtime: Handle::current(),
            storage,
            store: RwLock::default(),
            opening: Arc::new(AsyncMutex::new(Instant::now())),
            this: this.clone(),
            failure: Arc::default(),
            members,
            clock: AtomicU64::new(0),
            handed_off: AtomicU64::new(0),
            settled: AtomicU64::new(0),
            figures: Figures::default(),
            hints: Arc::default(),
        });
        let tasks = [
            tokio::spawn(ring.layouts.clone().follow(ring.storage.clone(), used)),
            tokio::spawn(fill::run(ring.clone())),
            tokio::spawn(lead::run(ring.clone())),
            tokio::spawn(repair::run(ring.clone())),
            tokio::spawn(hints::run(ring.clone())),
        ];
        RunningRing { ring, _tasks: tasks.map(AbortOnDropHandle::new) }
    }

    /// Serves a connection of a peer, until it ends.
    pub(crate) async fn serve(&self, from: Uuid, stream: PeerStream) -> std::io::Result<()> {
        self.calls.check(from);
        rpc::serve(stream.into_split(), |call| self.answer(call)).await
    }

    /// Waits until this node can no longer store records.
    pub(crate) async fn failed(&self) -> &Failure {
        self.failure.wait().await
    }

    /// Whether gossip sees a node alive. This only decides which node is asked first, or at all for now.
    pub(crate) fn is_alive(&self, id: Uuid) -> bool {
        let is_alive = |entry: &Entry| entry.state == MemberState::Alive;
        id == self.me || self.members.borrow().members.get(&id).is_some_and(is_alive)
    }

    /// The id of a member, if gossip sees it alive.
    pub(crate) fn live_id(&self, layout: &Layout, node: NodeNumber) -> Option<Uuid> {
        layout.id(node).filter(|id| self.is_alive(*id))
    }

    /// Asks any node, including this one. `None`: it did not answer in time.
    pub(super) async fn ask(&self, id: Uuid, call: RingCall, within: Duration) -> Option<RingAnswer> {
        if id == self.me { Some(self.answer(call).await) } else { self.calls.call(id, call, within).await.ok() }
    }

    /// Creates the ring, unless there is one. After that, changes of the layout need the leader, but no request does.
    pub(super) async fn create(&self, deadline: Instant) -> Result<(), RingError> {
        if self.layout.borrow().version > 0 {
            return Ok(());
        }
        if self.storage.state().layout().borrow().version == 0 {
            Box::pin(self.propose_first_layout(deadline)).await?;
        }
        match timeout_at(deadline, self.layout.clone().wait_for(|layout| layout.version > 0)).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(RingError::NotReady("this node has not seen the ring's layout yet".to_owned())),
        }
    }

    async fn propose_first_layout(&self, deadline: Instant) -> Result<(), RingError> {
        let wanted = self.wanted(&BTreeSet::new());
        let old = self.old_members(&wanted);
        if !old.is_empty() {
            let why = format!(
                "the ring does not exist yet, and these nodes are away or have an older release: {}; start, upgrade or \
                 remove them first",
                old.join(", ")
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
            let why = if self.is_full() { self.view.why_disk_full() } else { self.view.why_unanswered() };
            RingError::NotReady(format!("the ring does not exist yet, and only a leader can create it: {why}"))
        })
    }

    /// The nodes that should own slots: those that replicate the log, because it brings them every layout. A leaving node
    /// gives its slots to others first. A dead one keeps its slots while there is no other node for their third copies.
    pub(super) fn wanted(&self, dead: &BTreeSet<Uuid>) -> Wanted {
        let layout = self.layout();
        let roster = self.members.borrow();
        let zone = |id: Uuid| match roster.members.get(&id).filter(|entry| entry.card.knows_ring) {
            Some(entry) => entry.card.zone.clone(),
            // Gossip may not know a node that is away. Its slots stay where they are.
            None => layout.member(id).map(|member| member.zone.clone()).unwrap_or_default(),
        };
        let replicas = self.view.voters().into_iter().chain(self.view.learners());
        let mut wanted: BTreeSet<Uuid> =
            replicas.filter(|id| !self.view.is_removed(*id) && !dead.contains(id)).collect();
        for member in layout.members.values().rev().filter(|member| member.left.is_none()) {
            if wanted.len() < COPIES && !self.view.is_removed(member.id) {
                wanted.insert(member.id);
            }
        }
        wanted.into_iter().map(|id| (id, zone(id))).collect()
    }

    /// The cluster as this node sees it, without reports.
    pub(super) fn outlook(&self, wanted: Wanted) -> Outlook {
        Outlook {
            cluster: self.view.cluster_id().unwrap_or_default(),
            leader: self.me,
            copies: COPIES,
            names: wanted.keys().map(|id| (*id, self.view.name(*id))).collect(),
            wanted,
            now: clock(),
            ..Outlook::default()
        }
    }

    /// Names of nodes whose release may not know the ring. They would stop at the first layout.
    fn old_members(&self, wanted: &Wanted) -> Vec<String> {
        let roster = self.members.borrow();
        let is_old = |id: &Uuid| roster.members.get(id).is_none_or(|entry| !entry.card.knows_ring);
        wanted.keys().filter(|id| **id != self.me && is_old(id)).map(|id| roster.name(*id)).collect()
    }

    pub(super) fn ring_key(&self, key: &[u8]) -> RingKey {
        RingKey::new(self.layout.borrow().hash(key), key)
    }

    /// The records on this node's disk. This node must be a member of the ring.
    pub(super) async fn store(&self) -> Result<Arc<RingStore>, StateError> {
        match self.opened() {
            Some(store) => Ok(store),
            // The box keeps the future of each request small.
            None => Box::pin(self.open()).await,
        }
    }

    /// The store, if it is open. A task that holds the store must use this, because [`Self::store`] could deadlock.
    pub(super) fn opened(&self) -> Option<Arc<RingStore>> {
        let me = self.layout.borrow().number(self.me)?;
        self.store.read().clone().filter(|store| store.number == me)
    }

    /// Opens the store in a task. Otherwise a request that times out would close the files again, and the next one would
    /// start over.
    async fn open(&self) -> Result<Arc<RingStore>, StateError> {
        let mut closed_since = self.opening.clone().lock_owned().await;
        if let Some(store) = self.opened() {
            return Ok(store);
        }
        let ring = self.this.upgrade().ok_or_else(|| StateError("the node is stopping".to_owned()))?;
        let opening = self.runtime.spawn(async move { ring.replace_store(&mut closed_since).await });
        opening.await.map_err(|error| StateError(error.to_string()))?
    }

    async fn replace_store(&self, closed_since: &mut Instant) -> Result<Arc<RingStore>, StateError> {
        // With an older layout, a later member would seem to be forgotten.
        let layout = self.layout();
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
        let store =
            async { self.storage.open_ring(self.member(&layout, me)?, *closed_since, self.failure.clone()).await }
                .await;
        if let Err(error) = &store
            && !self.storage.log().measure_disk().is_full()
        {
            let _: Result<_, _> = self.failure.set(Failure { error: error.clone(), is_full: false });
        }
        let store = Arc::new(store?);
        self.clock.fetch_max(store.member().promised, Ordering::Relaxed);
        *self.store.write() = Some(store.clone());
        Ok(store)
    }

    /// The notes that this node keeps beside its records. Records of a forgotten member are set aside, because others may
    /// have deleted them and removed the tombstones.
    fn member(&self, layout: &Layout, me: NodeNumber) -> Result<RingMember, StateError> {
        let new = RingMember { ring: layout.ring, number: me, succeeds: None, promised: 0 };
        let Some(before) = self.storage.ring_member()? else { return Ok(new) };
        let member = layout.members.get(&before.number).filter(|_| before.ring == layout.ring);
        match member.is_some_and(Member::may_have_data) {
            true if before.number == me => Ok(before),
            true => Ok(RingMember { succeeds: Some(before.number), promised: before.promised, ..new }),
            false => {
                let aside = self.storage.set_ring_aside()?;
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

    /// A timestamp above all earlier ones of this node.
    pub(super) fn timestamp(&self, layout: &Layout) -> u64 {
        let next = |last: u64| clock().max(layout.horizon).max(last) + 1;
        let last = self.clock.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |last| Some(next(last)));
        last.map_or_else(next, next)
    }

    pub(super) fn is_full(&self) -> bool {
        self.storage.disk().borrow().is_full()
    }

    /// The copy of a key at each node that should have one; `None`: the node does not answer.
    pub(crate) async fn copies(&self, layout: &Layout, key: &[u8]) -> Vec<(NodeNumber, Option<Record>)> {
        let Some(slot) = layout.slot(layout.hash(key)) else { return Vec::new() };
        let ask = async |node: NodeNumber| {
            let id = self.live_id(layout, node)?;
            let key = Bytes::copy_from_slice(key);
            let call = RingCall::Read { epoch: slot.epoch, key, attempt: None, votes: false, digest: None };
            let RingAnswer::Copy(mut copy, _) = self.ask(id, call, ANSWER).await? else { return None };
            copy.forget_deletes(layout.horizon);
            Some(copy)
        };
        join_all(slot.holders().into_iter().map(async |node| (node, ask(node).await))).await
    }

    /// The layout as this node knows it.
    pub(crate) fn layout(&self) -> Arc<Layout> {
        self.layout.borrow().clone()
    }
}
