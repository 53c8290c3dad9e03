//! The layouts that this node uses, one after the other.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use muster_ring_core::Layout;
use muster_ring_core::recent::MAX_REQUEST;
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use crate::storage::Storage;

/// The versions of the last minute, and when this node began to use each.
#[derive(Debug, Default)]
pub(super) struct Layouts(Mutex<VecDeque<(u64, Instant)>>);

impl Layouts {
    /// The version that this node used `age` ago. It is at least 1, because no owner had a write before the first layout.
    pub(super) fn used_before(&self, age: Duration) -> u64 {
        self.0.lock().iter().rfind(|(_, since)| since.elapsed() >= age).map_or(0, |(version, _)| *version).max(1)
    }

    /// How long this node has used the present layout.
    pub(super) fn unchanged_for(&self) -> Duration {
        self.0.lock().back().map_or(Duration::ZERO, |(_, since)| since.elapsed())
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
        let mut used = self.0.lock();
        while used.get(1).is_some_and(|(_, since)| since.elapsed() > MAX_REQUEST) {
            used.pop_front();
        }
        used.push_back((version, Instant::now()));
    }
}
