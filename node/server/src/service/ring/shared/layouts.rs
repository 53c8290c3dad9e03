//! Tracks the ring layout that this node is using.
//!
//! A node that has used a layout never returns to an older one, not after a crash either.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use muster_ring_core::recent::MAX_REQUEST;
use muster_ring_core::{Layout, NodeNumber};
use muster_store::error::StateError;
use muster_store::ring::RingKey;
use muster_store::storage::Storage;
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, timeout};

use crate::service::ring::CALL_TIMEOUT;

/// This node's current layout, and the versions that preceded it.
#[derive(Debug)]
pub(crate) struct LayoutTracker {
    /// The layout in use. Its version is 0 until the ring is created.
    current: watch::Receiver<Arc<Layout>>,
    /// The layout versions used during the last minute, each with the time at which this node switched to it.
    recent: Mutex<VecDeque<(u64, Instant)>>,
}

impl LayoutTracker {
    /// Creates a tracker that reads the layout from `current`. The caller must pass that channel's sender to
    /// [`Self::publish_committed_layouts`].
    pub(crate) fn new(current: watch::Receiver<Arc<Layout>>) -> Self {
        Self { current, recent: Mutex::default() }
    }

    pub(crate) fn current(&self) -> Arc<Layout> {
        self.current.borrow().clone()
    }

    /// Borrows the current layout. The node cannot switch layouts until the guard is dropped.
    pub(crate) fn borrow(&self) -> watch::Ref<'_, Arc<Layout>> {
        self.current.borrow()
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Arc<Layout>> {
        self.current.clone()
    }

    /// Waits until this node's layout version is at least `epoch`.
    pub(crate) async fn wait_for_version(&self, epoch: u64) -> Result<(), StateError> {
        if self.current.borrow().version >= epoch {
            return Ok(());
        }
        let mut layout = self.current.clone();
        let known = timeout(CALL_TIMEOUT / 2, layout.wait_for(|layout| layout.version >= epoch)).await;
        let behind = |_| StateError::StaleLayout;
        known.map(drop).map_err(behind)
    }

    pub(crate) fn to_ring_key(&self, key: &[u8]) -> RingKey {
        RingKey::new(self.current.borrow().hash_key(key), key)
    }

    /// Returns the epoch of the key's slot if `node` holds that slot. Slots can move during a repair round.
    pub(crate) fn slot_epoch_if_held_by(&self, key: &[u8], node: NodeNumber) -> Option<u64> {
        let layout = self.current();
        layout.slot_for_hash(layout.hash_key(key)).filter(|slot| slot.is_held_by(node)).map(|slot| slot.epoch)
    }

    /// Returns the layout version that this node used `age` ago. The result is at least 1, because no write can predate
    /// the first layout.
    pub(crate) fn version_used_ago(&self, age: Duration) -> u64 {
        let recent = self.recent.lock();
        let used = recent.iter().rfind(|(_, since)| since.elapsed() >= age);
        used.map_or(0, |(version, _)| *version).max(1)
    }

    /// Returns how long this node has been using the current layout.
    pub(crate) fn time_since_last_change(&self) -> Duration {
        self.recent.lock().back().map_or(Duration::ZERO, |(_, since)| since.elapsed())
    }

    /// Makes each committed layout the current one by sending it to `used`. The Raft commit index is fsynced first, so
    /// that this node cannot fall back to an older layout after a crash. Other nodes rely on that when they advance a
    /// slot move or purge tombstones.
    pub(crate) async fn publish_committed_layouts(
        self: Arc<Self>,
        storage: Arc<Storage>,
        used: watch::Sender<Arc<Layout>>,
    ) {
        let mut committed = storage.state().subscribe_layout();
        loop {
            let layout = committed.borrow_and_update().clone();
            let (done, kept) = oneshot::channel();
            storage.log().sync_committed(Box::new(move |result| drop(done.send(result))));
            let Ok(Ok(())) = kept.await else {
                log::debug!("no longer following ring layouts: the log has failed or is closed");
                return;
            };
            self.record_layout_switch(layout.version);
            used.send_replace(layout);
            if committed.changed().await.is_err() {
                return;
            }
        }
    }

    fn record_layout_switch(&self, version: u64) {
        let mut used = self.recent.lock();
        while used.get(1).is_some_and(|(_, since)| since.elapsed() > MAX_REQUEST) {
            used.pop_front();
        }
        used.push_back((version, Instant::now()));
    }
}
