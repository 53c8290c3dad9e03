//! For a simulated world: the ring keyspace without HTTP, and a rule that a test breaks on purpose, to prove that it would
//! notice.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use muster_cluster::world;
use muster_ring::quorum::Consistency;
use muster_ring::{Layout, Record, VersionVector};
use tokio::sync::watch;

use super::service::Ring;
use super::wire::{Change, RingError, RingRequest};

thread_local! {
    static WRITES_BACK: Cell<bool> = const { Cell::new(true) };
}

/// Whether a read in this thread stores what it returns.
pub(super) fn writes_back() -> bool {
    WRITES_BACK.get()
}

/// The ring keyspace of a node.
#[derive(Debug, Clone)]
pub struct SimulatedRing(pub(crate) Arc<Ring>);

impl SimulatedRing {
    /// Breaks a rule, or restores it: whether the reads of all nodes in this thread store what they return.
    pub fn set_write_back(writes_back: bool) {
        WRITES_BACK.set(writes_back);
    }

    /// Reads a key or writes it: the context and the new value.
    ///
    /// # Errors
    /// The reason, and whether a write may take effect nevertheless.
    pub async fn request(
        &self,
        key: &str,
        write: Option<(Option<VersionVector>, Option<Bytes>)>,
        consistency: Consistency,
        timeout: Duration,
    ) -> Result<Record, (String, bool)> {
        let change = write.map(|(seen, value)| {
            let (id, sent_before, content_type) = (world::random(), None, None);
            Change { id, sent_before, seen, value, content_type }
        });
        let key = Bytes::copy_from_slice(key.as_bytes());
        let found = self.0.request(RingRequest { key, change, consistency, timeout }).await;
        found.map(|found| found.record).map_err(|error| {
            // A write to a disk that fails may have reached it.
            let may_apply = matches!(error, RingError::Unknown(_) | RingError::Storage(_));
            (error.to_string(), may_apply)
        })
    }

    /// All records on this node's disk.
    ///
    /// # Errors
    /// When the disk fails.
    pub async fn records(&self) -> Result<Vec<(String, Record)>, String> {
        if !self.0.has_store() {
            return Ok(Vec::new());
        }
        let store = self.0.store().await.map_err(|error| error.0)?;
        store.settle().await.map_err(|error| error.0)?;
        let (records, _) = store.page((0, None), None, usize::MAX).map_err(|error| error.0)?;
        let text = |key: &[u8]| String::from_utf8_lossy(key).into_owned();
        Ok(records.into_iter().map(|(key, record)| (text(key.key()), record)).collect())
    }

    /// Follows the layout that this node uses.
    pub fn layouts(&self) -> watch::Receiver<Arc<Layout>> {
        self.0.layout.clone()
    }

    /// The layout as this node knows it.
    pub fn layout(&self) -> Arc<Layout> {
        self.0.layout()
    }
}
