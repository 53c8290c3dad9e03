//! Simulation support: the ring keyspace without HTTP, and deliberate bugs that prove that the tests can detect them.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use muster_cluster::world;
use muster_ring_core::quorum::Consistency;
use muster_ring_core::{CausalContext, HashRange, Layout, Record, VersionVector};
use tokio::sync::watch;

use super::service::Ring;
use super::wire::{RingChange, RingError, RingRequest};
use crate::storage::ring::{KeyDigests, xor_key_digests};

thread_local! {
    static BROKEN: Cell<Option<BrokenRule>> = const { Cell::new(None) };
}

/// A defect that a test must notice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BrokenRule {
    /// A read skips read repair: it does not write its result back to the owners that lack the record.
    NoWriteBack,
    /// A new owner copies a slot from one owner instead of a majority.
    FillsFromOne,
    /// An owner removes all tombstones, without waiting for the horizon.
    NoHorizon,
    /// An owner accepts a delayed copy of a record that is older than the tombstone horizon.
    TakesLateCopies,
    /// The leader begins a move without checking that a quorum of the next owners can serve the slot.
    MovesToLaggingNodes,
    /// The leader refuses a rebuild whenever the ring needs the node, even if its ring files are intact.
    IntactFilesCountAsLost,
}

impl BrokenRule {
    /// Runs a scenario in which every node on this thread has the defect.
    pub fn run_with_defect<T>(self, scene: impl FnOnce() -> T) -> T {
        BROKEN.set(Some(self));
        let result = scene();
        BROKEN.set(None);
        result
    }

    pub(crate) fn is_active(self) -> bool {
        BROKEN.get() == Some(self)
    }

    /// Returns `wrong` if the nodes have this defect, and `right` otherwise.
    pub(super) fn pick_right_or_wrong<T>(self, right: T, wrong: T) -> T {
        if self.is_active() { wrong } else { right }
    }
}

/// The ring keyspace of a node.
#[derive(Debug, Clone)]
pub struct SimulatedRing(pub(crate) Arc<Ring>);

impl SimulatedRing {
    /// Reads `key`, or writes it if `write` provides a causal context and a new value.
    ///
    /// # Errors
    /// Returns the error message, and whether the write may still take effect.
    pub async fn request(
        &self,
        key: &str,
        write: Option<(Option<VersionVector>, Option<Bytes>)>,
        consistency: Consistency,
        timeout: Duration,
    ) -> Result<Record, (String, bool)> {
        let change = write.map(|(seen, value)| RingChange {
            id: world::random(),
            sent_before: None,
            seen: seen.map_or(CausalContext::All, CausalContext::Through),
            value,
            metadata: Default::default(),
        });
        let key = Bytes::copy_from_slice(key.as_bytes());
        let found = self.0.execute_request(RingRequest { key, change, consistency, timeout }).await;
        found.map(|found| found.record).map_err(|error| {
            // After a disk error, the write may still have been stored.
            let may_apply = matches!(error, RingError::Unknown(_) | RingError::Storage(_));
            (error.to_string(), may_apply)
        })
    }

    /// Returns all records on this node's disk.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub async fn records(&self) -> Result<Vec<(String, Record)>, String> {
        if !self.0.shared.replica.may_have_records() {
            return Ok(Vec::new());
        }
        let store = self.0.shared.replica.get_or_open_store().await.map_err(|error| error.to_string())?;
        store.wait_for_merges().await.map_err(|error| error.to_string())?;
        let (records, _) = store.read_page((0, None), None, usize::MAX).await.map_err(|error| error.to_string())?;
        let text = |key: &[u8]| String::from_utf8_lossy(key).into_owned();
        Ok(records.into_iter().map(|(key, record)| (text(key.key()), record)).collect())
    }

    /// Removes the record of a key from this node's disk, without a tombstone.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub async fn erase_local_record(&self, key: &str) -> Result<(), String> {
        let store = self.0.shared.replica.get_or_open_store().await.map_err(|error| error.to_string())?;
        let key = self.0.shared.layouts.to_ring_key(key.as_bytes());
        let layout = self.layout();
        let range = HashRange::containing(layout.hash_key(key.key()), layout.anti_entropy_range(0).count);
        store.range_digest(range).await.map_err(|error| error.to_string())?;
        let lose = |mut all: KeyDigests| {
            store.remove_handed_off(range, xor_key_digests(&all), all.remove_entry(&key).into_iter().collect())
        };
        store.read_key_digests(range).await.and_then(lose).map_err(|error| error.to_string())
    }

    /// Subscribes to changes of the layout that this node uses.
    pub fn layouts(&self) -> watch::Receiver<Arc<Layout>> {
        self.0.shared.layouts.subscribe()
    }

    /// Returns the layout as this node knows it.
    pub fn layout(&self) -> Arc<Layout> {
        self.0.layout()
    }
}
