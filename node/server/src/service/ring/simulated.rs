//! Simulation support: the ring keyspace without HTTP.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use muster_cluster::world;
use muster_ring_core::quorum::Consistency;
use muster_ring_core::{CausalContext, HashRange, Layout, Record, VersionVector};
use muster_store::ring::{KeyDigests, xor_key_digests};
use tokio::sync::watch;

use super::service::Ring;
use super::wire::{RingChange, RingError, RingRequest};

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
        let store = self.0.shared.replica.get_store_even_if_outdated().await.map_err(|error| error.to_string())?;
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
        let store = self.0.shared.replica.get_store_even_if_outdated().await.map_err(|error| error.to_string())?;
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
