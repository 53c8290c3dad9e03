//! Removes expired values and old tombstones.
//!
//! ```text
//! value ── its expiry has passed ──> tombstone ── the horizon has passed it ──> no record
//! ```

use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures_util::future::try_join_all;
use muster_ring_core::Record;

use super::rows::{EXPIRING, TOMBSTONE, timed};
use super::{RingKey, RingStore, StoreShared};
use crate::storage::state::StateError;

/// Records that are changed together. Each may have megabytes.
const TOGETHER: usize = 256;

impl RingStore {
    /// Removes the deletes that are older than `horizon`, now and from now on.
    ///
    /// # Errors
    /// When the disk fails.
    pub async fn forget_deletes(&self, horizon: u64) -> Result<(), StateError> {
        self.shared.horizon.store(horizon, Ordering::Relaxed);
        self.shared.waiting.lock().recent.expire(self.shared.recalls_since.elapsed());
        self.sweep(TOMBSTONE, horizon, Record::forget_deletes).await
    }

    /// Drops the values that have expired before `now`, see [`Record::expire`].
    ///
    /// # Errors
    /// When the disk fails.
    pub async fn expire(&self, now: u64) -> Result<(), StateError> {
        self.sweep(EXPIRING, now, Record::expire).await
    }

    /// The timestamp of the oldest tombstone. Its key may have been written since.
    ///
    /// # Errors
    /// When the disk fails.
    pub async fn oldest_tombstone(&self) -> Result<Option<u64>, StateError> {
        self.first_timestamp(TOMBSTONE).await
    }

    /// No value expires before this timestamp. `None`: no value expires.
    ///
    /// # Errors
    /// When the disk fails.
    pub async fn next_expiry(&self) -> Result<Option<u64>, StateError> {
        self.first_timestamp(EXPIRING).await
    }

    async fn first_timestamp(&self, list: u8) -> Result<Option<u64>, StateError> {
        let first = self.read(move |shared| shared.generation.engine()?.snapshot().prefix(&[list]).next().transpose());
        Ok(first.await?.and_then(|(row, _)| row.get(1..)?.first_chunk().map(|bytes| u64::from_be_bytes(*bytes))))
    }

    /// Changes each record that a list names before the timestamp `end`, and removes it from the list.
    async fn sweep(&self, list: u8, end: u64, change: fn(&mut Record, u64)) -> Result<(), StateError> {
        let mut first = vec![list];
        loop {
            let shared = self.shared.clone();
            let due = self.scanner.run(move || shared.some_rows(&first, &timed(list, end, &[]))).await?;
            let Some(last) = due.last() else { return Ok(()) };
            first = last.clone();
            let keys = due.iter().map(|row| RingKey(Bytes::copy_from_slice(row.get(9..).unwrap_or_default())));
            let keys: Vec<RingKey> = keys.collect();
            let change_key = async |key: &RingKey| {
                self.load(key).await?;
                let mut waiting = self.shared.waiting.lock();
                let own = self.shared.latest(&waiting, key)?;
                self.change(&mut waiting, key.clone(), own, |own| change(own, end))
            };
            try_join_all(keys.iter().map(change_key)).await?;
            self.settle().await?;
            let engine = self.shared.generation.engine()?;
            engine.amend(&due.into_iter().map(|row| (row, None)).collect())?;
        }
    }
}

impl StoreShared {
    fn some_rows(&self, first: &[u8], end: &[u8]) -> Result<Vec<Vec<u8>>, StateError> {
        let snapshot = self.generation.engine()?.snapshot();
        snapshot.range(first..end).take(TOGETHER).map(|row| Ok(row?.0.to_vec())).collect()
    }
}
