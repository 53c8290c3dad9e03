//! The layouts that this node uses, one after the other.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use muster_ring_core::recent::MAX_REQUEST;
use muster_ring_core::{Layout, NodeNumber};
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, timeout};

use super::CALL_TIMEOUT;
use crate::storage::Storage;
use crate::storage::ring::RingKey;
use crate::storage::state::StateError;

/// The present layout of this node, and the versions before it.
#[derive(Debug)]
pub(super) struct Layouts {
    /// Its version is 0 until the ring exists.
    current: watch::Receiver<Arc<Layout>>,
    /// The versions of the last minute, and when this node began to use each.
    recent: Mutex<VecDeque<(u64, Instant)>>,
}

impl Layouts {
    /// Pass the sender of `current` to [`Self::follow`].
    pub(super) fn new(current: watch::Receiver<Arc<Layout>>) -> Self {
        Self { current, recent: Mutex::default() }
    }

    pub(super) fn current(&self) -> Arc<Layout> {
        self.current.borrow().clone()
    }

    /// The present layout. The node cannot switch to another layout until the guard is dropped.
    pub(super) fn borrow(&self) -> watch::Ref<'_, Arc<Layout>> {
        self.current.borrow()
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<Arc<Layout>> {
        self.current.clone()
    }

    /// Waits until this node knows the layout of a request.
    pub(super) async fn catch_up(&self, epoch: u64) -> Result<(), StateError> {
        if self.current.borrow().version >= epoch {
            return Ok(());
        }
        let mut layout = self.current.clone();
        let known = timeout(CALL_TIMEOUT / 2, layout.wait_for(|layout| layout.version >= epoch)).await;
        let behind = |_| StateError("it does not know the present layout of the ring".to_owned());
        known.map(drop).map_err(behind)
    }

    pub(super) fn ring_key(&self, key: &[u8]) -> RingKey {
        RingKey::new(self.current.borrow().hash(key), key)
    }

    /// The epoch of the key's slot, if a node holds it. A slot may move while it is compared.
    pub(super) fn epoch_of(&self, key: &[u8], node: NodeNumber) -> Option<u64> {
        let layout = self.current();
        layout.slot(layout.hash(key)).filter(|slot| slot.is_held_by(node)).map(|slot| slot.epoch)
    }

    /// The version that this node used `age` ago. It is at least 1, because no owner had a write before the first layout.
    pub(super) fn used_before(&self, age: Duration) -> u64 {
        let recent = self.recent.lock();
        let used = recent.iter().rfind(|(_, since)| since.elapsed() >= age);
        used.map_or(0, |(version, _)| *version).max(1)
    }

    /// How long this node has used the present layout.
    pub(super) fn unchanged_for(&self) -> Duration {
        self.recent.lock().back().map_or(Duration::ZERO, |(_, since)| since.elapsed())
    }

    /// Switches to each committed layout once its commit is on the disk. Other nodes rely on that: a node
    /// never answers at an earlier step of a move again, or with an earlier horizon.
    pub(super) async fn follow(self: Arc<Self>, storage: Arc<Storage>, used: watch::Sender<Arc<Layout>>) {
        let mut committed = storage.state().layout();
        loop {
            let layout = committed.borrow_and_update().clone();
            let (done, kept) = oneshot::channel();
            storage.log().keep_committed(Box::new(move |result| drop(done.send(result))));
            let Ok(Ok(())) = kept.await else {
                log::debug!("the node stops: its log has failed or is closed");
                return;
            };
            self.note(layout.version);
            used.send_replace(layout);
            if committed.changed().await.is_err() {
                return;
            }
        }
    }

    fn note(&self, version: u64) {
        let mut used = self.recent.lock();
        while used.get(1).is_some_and(|(_, since)| since.elapsed() > MAX_REQUEST) {
            used.pop_front();
        }
        used.push_back((version, Instant::now()));
    }
}
