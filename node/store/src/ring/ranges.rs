//! Bulk reads: pages of records for slot moves, keys for listings, and digests for anti-entropy.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use muster_ring_core::{HashRange, Record};
use tokio::time::Instant;

use super::rows::{LIVE_KEY, LiveKeyEntry, live_key_row_name, row_range_for_hashes};
use super::{HashBounds, MergeQueue, READ_TIMEOUT, RingKey, RingStore, StoreShared};
use crate::engine::{Rows, Snapshot};
use crate::error::StateError;
use crate::values::{Stub, full_row_len};

/// The keys in a hash range, each with the digest of its record.
pub type KeyDigests = BTreeMap<RingKey, u64>;

/// Combines the digests of individual records into the digest of their range.
pub fn xor_key_digests(versions: &KeyDigests) -> u64 {
    versions.values().fold(0, |all, digest| all ^ digest)
}

/// The digest of a hash range, which is the XOR of its records' digests, and the number of records in the range.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct RangeSummary {
    pub(super) digest: u64,
    pub(super) records: i64,
    /// Whether `digest` and `records` cover the whole range. Until the range has been scanned, they reflect only the
    /// changes since startup.
    pub(super) is_complete: bool,
}

impl RangeSummary {
    /// Updates the summary for a record whose digest changed from `before` to `after`. A digest of 0 means that there
    /// is no record.
    pub(super) fn update_record_digest(&mut self, before: u64, after: u64) {
        self.digest ^= before ^ after;
        self.records += i64::from(after != 0) - i64::from(before != 0);
    }

    pub(super) fn known_digest(&self) -> Option<u64> {
        self.is_complete.then_some(self.digest)
    }

    /// Completes the summary with `versions`, the result of a scan of the whole range. `earlier` is the summary as it
    /// was when the scan began. Changes made since the scan began are preserved.
    fn complete_from_scan(&mut self, earlier: Self, versions: &KeyDigests) {
        if !self.is_complete {
            self.is_complete = true;
            self.digest ^= earlier.digest;
            self.records -= earlier.records;
            for digest in versions.values() {
                self.update_record_digest(0, *digest);
            }
        }
    }
}

impl MergeQueue {
    /// Returns the digest and record count of a range. The summaries of all ranges are discarded if the number of
    /// ranges has changed.
    pub(super) fn range_summary(&mut self, range: HashRange) -> RangeSummary {
        if self.digests.len() != range.count {
            self.digests = vec![RangeSummary::default(); range.count];
            self.digest_resets += 1;
        }
        self.digests.get(range.number).copied().unwrap_or_default()
    }
}

/// A point-in-time view of the records in a hash range.
struct RangeSnapshot {
    range: HashRange,
    snapshot: Snapshot,
    /// The digests of the records with pending merges, which the snapshot may not include yet.
    pending: KeyDigests,
}

impl RingStore {
    /// Reads records in hash order, from the start of the range or after a key. The page ends with the first record
    /// that takes its size beyond `limit` bytes. Also returns whether more records follow.
    ///
    /// # Errors
    /// When the disk fails.
    pub async fn read_page(
        &self,
        hashes: HashBounds,
        after: Option<&RingKey>,
        limit: usize,
    ) -> Result<(Vec<(RingKey, Record)>, bool), StateError> {
        let (start, end) = row_range_for_hashes(hashes);
        let start = after.map_or(Bound::Included(start), |key| Bound::Excluded(key.0.to_vec()));
        let shared = self.shared.clone();
        let snapshot = self.shared.generation.engine()?.snapshot();
        let scan = move || {
            let mut records = Vec::new();
            let mut bytes = 0;
            for row in snapshot.range((start.as_ref().map(Vec::as_slice), Bound::Excluded(&end[..]))) {
                let (key, value) = row?;
                if bytes > limit {
                    return Ok((records, true));
                }
                let value = snapshot.values.resolve_stub(&key[1..], Bytes::from_owner(value))?;
                bytes += key.len() + value.len();
                records.push((RingKey(Bytes::copy_from_slice(&key)), shared.decode_row(&value)?));
            }
            Ok((records, false))
        };
        self.scanner.run(scan).await
    }

    /// Lists up to `limit` keys that start with `prefix` and sort after `after`, in order. Skips keys whose values have
    /// all expired at the timestamp `now`, and keys whose hash `owns` rejects. Also returns whether more keys follow.
    ///
    /// # Errors
    /// When the disk fails.
    pub async fn list_keys(
        &self,
        prefix: &[u8],
        after: Option<&[u8]>,
        limit: usize,
        now: u64,
        owns: impl Fn(u64) -> bool + Send + 'static,
    ) -> Result<(Vec<Bytes>, bool), StateError> {
        let first = live_key_row_name(prefix);
        let start = match after.filter(|after| *after >= prefix).map(live_key_row_name) {
            Some(after) => Bound::Excluded(after),
            None => Bound::Included(first.clone()),
        };
        let scan = move |shared: &StoreShared| {
            let mut keys = Vec::new();
            let rows = (start.as_ref().map(Vec::as_slice), Bound::Excluded(&[LIVE_KEY + 1][..]));
            for row in shared.generation.engine()?.snapshot().range(rows) {
                let (row, listing) = row?;
                if !row.starts_with(&first) {
                    break;
                }
                let key = row.get(1..).unwrap_or_default();
                let Some(entry) = LiveKeyEntry::decode(&listing).filter(|entry| owns(entry.hash)) else { continue };
                if shared.is_key_live(key, entry, now)? {
                    if keys.len() == limit {
                        return Ok((keys, true));
                    }
                    keys.push(Bytes::copy_from_slice(key));
                }
            }
            Ok((keys, false))
        };
        self.read_on_blocking_thread(scan).await
    }

    /// Reads the records of the first `keys`. Stops before a record that would take their total size beyond `max_bytes`,
    /// without loading it, so the result may be empty. On a slow disk, it also stops early rather than time out.
    ///
    /// # Errors
    /// When the disk fails.
    pub async fn read_records(&self, keys: Vec<RingKey>, max_bytes: usize) -> Result<Vec<Record>, StateError> {
        let until = Instant::now() + READ_TIMEOUT / 4;
        let read = move |shared: &StoreShared| {
            let snapshot = shared.generation.engine()?.snapshot();
            let mut records = Vec::new();
            let mut bytes = 0;
            for key in keys {
                // Don't add rows to the cache, or an export would evict those that are in use.
                let stored = match shared.cache.get(&key.0) {
                    Ok(row) => row,
                    Err(_) => snapshot.get(&key.0)?.unwrap_or_default(),
                };
                bytes += full_row_len(&stored);
                if bytes > max_bytes {
                    break;
                }
                let row = snapshot.values.resolve_stub(&key.0[1..], stored)?;
                records.push(if row.is_empty() { Record::default() } else { shared.decode_row(&row)? });
                if Instant::now() > until {
                    break;
                }
            }
            Ok(records)
        };
        self.read_on_blocking_thread(read).await
    }

    /// Returns the digest of the records in a range. Two nodes with the same records have the same digest.
    ///
    /// # Errors
    /// When the disk fails.
    pub async fn range_digest(&self, range: HashRange) -> Result<u64, StateError> {
        let (earlier, discards, frozen) = {
            let mut waiting = self.shared.waiting.lock();
            let earlier = waiting.range_summary(range);
            if let Some(digest) = earlier.known_digest() {
                return Ok(digest);
            }
            (earlier, waiting.digest_resets, self.shared.snapshot_range(&waiting, range)?)
        };
        let shared = self.shared.clone();
        let versions = self.scanner.run(move || shared.scan_key_digests(frozen)).await?;
        let mut waiting = self.shared.waiting.lock();
        if waiting.digest_resets == discards
            && let Some(sum) = waiting.digests.get_mut(range.number)
        {
            sum.complete_from_scan(earlier, &versions);
        }
        Ok(xor_key_digests(&versions))
    }

    /// Returns the digest of each range. The first call after a restart reads all records in the ranges, which can take
    /// seconds.
    ///
    /// # Errors
    /// When the disk fails.
    pub async fn range_digests(&self, ranges: Vec<HashRange>) -> Result<Vec<u64>, StateError> {
        let mut digests = Vec::with_capacity(ranges.len());
        for range in ranges {
            digests.push(self.range_digest(range).await?);
        }
        Ok(digests)
    }

    /// Returns the number of records, or `None` until every hash range has been scanned once since startup.
    pub fn record_count(&self) -> Option<u64> {
        self.shared.waiting.lock().digests.iter().map(|sum| sum.is_complete.then_some(sum.records as u64)).sum()
    }

    /// Returns the keys in a range, each with the digest of its record.
    ///
    /// # Errors
    /// When the disk fails.
    pub async fn read_key_digests(&self, range: HashRange) -> Result<KeyDigests, StateError> {
        let shared = self.shared.clone();
        let frozen = self.shared.snapshot_range(&self.shared.waiting.lock(), range)?;
        self.scanner.run(move || shared.scan_key_digests(frozen)).await
    }
}

impl StoreShared {
    /// Returns whether a key in the index of live keys has a value at the timestamp `now`.
    fn is_key_live(&self, key: &[u8], entry: LiveKeyEntry, now: u64) -> Result<bool, StateError> {
        if entry.expires.is_none_or(|expires| expires >= now) {
            return Ok(true);
        }
        if !entry.has_older_value {
            return Ok(false);
        }
        let mut record = self.get(&RingKey::new(entry.hash, key))?;
        record.expire_values(now);
        Ok(record.has_live_value())
    }

    fn snapshot_range(&self, waiting: &MergeQueue, range: HashRange) -> Result<RangeSnapshot, StateError> {
        let in_range =
            waiting.records.iter().filter(|(key, _)| HashRange::containing(key.hash(), range.count) == range);
        let pending = in_range.map(|(key, (_, record))| (key.clone(), key.record_digest(record))).collect();
        Ok(RangeSnapshot { range, snapshot: self.generation.engine()?.snapshot(), pending })
    }

    fn scan_key_digests(
        &self,
        RangeSnapshot { range, snapshot, pending }: RangeSnapshot,
    ) -> Result<KeyDigests, StateError> {
        let (first, end) = row_range_for_hashes(range.bounds());
        let mut versions = BTreeMap::new();
        for row in snapshot.range(&first[..]..&end[..]) {
            let (key, value) = row?;
            let key = RingKey(Bytes::copy_from_slice(&key));
            let (digest, may_have_siblings) = match Stub::parse(&value) {
                Some(stub) => (u64::from_le_bytes(self.decode_row(stub.summary)?), true),
                None => {
                    let record: Record = self.decode_row(&value)?;
                    (key.record_digest(&record), record.versions().len() > 1)
                }
            };
            if may_have_siblings && snapshot.get(&live_key_row_name(key.key()))?.is_none() {
                self.index_key_if_live(&key)?;
            }
            versions.insert(key, digest);
        }
        versions.extend(pending);
        Ok(versions)
    }

    /// Adds a key to the index of live keys, if it has a value. Release 5.0 left out the keys whose newest sibling is a
    /// deletion. The scan after each start finds them, also if that release has run again in between.
    fn index_key_if_live(&self, key: &RingKey) -> Result<(), StateError> {
        let _alone = self.committing.lock();
        let Some(entry) = LiveKeyEntry::from_record(key, &self.get(key)?) else { return Ok(()) };
        let rows = Rows::from([(live_key_row_name(key.key()), Some(entry.encode()))]);
        self.generation.engine()?.commit_without_log_entry(&rows)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sum_keeps_the_changes_during_its_scan() {
        let mut sum = RangeSummary::default();
        sum.update_record_digest(8, 0);
        let earlier = sum;
        let scanned = KeyDigests::from([(RingKey::new(0, b"a"), 1), (RingKey::new(0, b"b"), 2)]);
        sum.update_record_digest(2, 4);
        sum.update_record_digest(0, 16);
        for _ in 0..2 {
            sum.complete_from_scan(earlier, &scanned);
            assert_eq!((sum.known_digest(), sum.records), (Some(1 ^ 4 ^ 16), 3));
        }
    }
}
