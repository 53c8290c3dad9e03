//! Removes expired values and old tombstones.
//!
//! ```text
//! value ── its expiry has passed ──> tombstone ── the horizon has passed it ──> no record
//! ```

use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures_util::future::try_join_all;
use muster_ring_core::Record;

use super::rows::{EXPIRING, TOMBSTONE, build_index_rows, timestamp_index_row_name};
use super::{RingKey, RingStore, StoreShared};
use crate::engine::Rows;
use crate::error::StateError;

/// The number of records changed per batch. Each record can be several megabytes.
const SWEEP_BATCH: usize = 256;

impl RingStore {
    /// Removes the tombstones that are older than `horizon`, and makes later merges drop them too.
    ///
    /// # Errors
    /// When the disk fails.
    pub async fn purge_tombstones(&self, horizon: u64) -> Result<(), StateError> {
        self.shared.tombstone_horizon.store(horizon, Ordering::Relaxed);
        self.shared.waiting.lock().recent.expire_old_writes(self.shared.recent_writes_epoch.elapsed());
        self.update_records_indexed_before(TOMBSTONE, horizon, Record::remove_old_tombstones).await
    }

    /// Drops the values that have expired before `now`, see [`Record::expire_values`].
    ///
    /// # Errors
    /// When the disk fails.
    pub async fn expire_values(&self, now: u64) -> Result<(), StateError> {
        self.update_records_indexed_before(EXPIRING, now, Record::expire_values).await
    }

    /// Returns the timestamp of the oldest entry in the tombstone index. The deleted key may have been written again
    /// since.
    ///
    /// # Errors
    /// When the disk fails.
    pub async fn oldest_tombstone_timestamp(&self) -> Result<Option<u64>, StateError> {
        self.oldest_timestamp_in_index(TOMBSTONE).await
    }

    /// Returns the earliest time at which a value may expire, or `None` if no value has a TTL.
    ///
    /// # Errors
    /// When the disk fails.
    pub async fn next_expiry(&self) -> Result<Option<u64>, StateError> {
        self.oldest_timestamp_in_index(EXPIRING).await
    }

    async fn oldest_timestamp_in_index(&self, list: u8) -> Result<Option<u64>, StateError> {
        let first = self.read_on_blocking_thread(move |shared| {
            shared.generation.engine()?.snapshot().scan_prefix(&[list]).next().transpose()
        });
        Ok(first.await?.and_then(|(row, _)| row.get(1..)?.first_chunk().map(|bytes| u64::from_be_bytes(*bytes))))
    }

    /// Applies `change` to each record that has a timestamp before `end` in the index `list`, and removes those index
    /// rows.
    async fn update_records_indexed_before(
        &self,
        list: u8,
        end: u64,
        change: fn(&mut Record, u64),
    ) -> Result<(), StateError> {
        let mut first = vec![list];
        loop {
            let shared = self.shared.clone();
            let due = self
                .scanner
                .run(move || shared.read_row_name_batch(&first, &timestamp_index_row_name(list, end, &[])))
                .await?;
            let Some(last) = due.last() else { return Ok(()) };
            first = [last, &[0][..]].concat();
            let keys = due.iter().map(|row| RingKey(Bytes::copy_from_slice(row.get(9..).unwrap_or_default())));
            let keys: Vec<RingKey> = keys.collect();
            let change_key = async |key: &RingKey| {
                self.load_into_cache(key).await?;
                let mut waiting = self.shared.waiting.lock();
                let own = self.shared.get_including_pending(&waiting, key)?;
                self.update_record_in_batch(&mut waiting, key.clone(), own, |own| change(own, end))
            };
            try_join_all(keys.iter().map(change_key)).await?;
            self.wait_for_merges().await?;

            // Some of the rows were outdated, so no change has removed them. A merge may have added others again.
            let waiting = self.shared.waiting.lock();
            let mut outdated = Rows::new();
            for (row, key) in due.into_iter().zip(&keys) {
                let record = self.shared.get_including_pending(&waiting, key)?;
                if build_index_rows(key, &record).iter().all(|(needed, _)| *needed != row) {
                    outdated.insert(row, None);
                }
            }
            self.shared.generation.engine()?.commit_without_log_entry(&outdated)?;
        }
    }
}

impl StoreShared {
    fn read_row_name_batch(&self, first: &[u8], end: &[u8]) -> Result<Vec<Vec<u8>>, StateError> {
        let snapshot = self.generation.engine()?.snapshot();
        snapshot.range(first..end).take(SWEEP_BATCH).map(|row| Ok(row?.0.to_vec())).collect()
    }
}
