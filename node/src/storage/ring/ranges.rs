//! Bulk reads: pages for moves, keys for listings, and digests for anti-entropy.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use muster_ring_core::{HashRange, Record};

use super::rows::{LISTED, Listing, live_key_row_name, row_range_for_hashes};
use super::{Hashes, RingKey, RingStore, StoreShared, Waiting};
use crate::storage::state::{Snapshot, StateError, Stub};

/// The keys of a range, each with the digest of its record.
pub type Versions = BTreeMap<RingKey, u64>;

/// Returns the digest of a range with these records.
pub fn range_digest(versions: &Versions) -> u64 {
    versions.values().fold(0, |all, digest| all ^ digest)
}

/// The XOR of the digests of the records in a range, and their number.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct RangeSum {
    pub(super) digest: u64,
    pub(super) records: i64,
    /// Whether `digest` and `records` cover the whole range. Until the range has been scanned, they reflect only the
    /// changes since startup.
    pub(super) is_complete: bool,
}

impl RangeSum {
    /// Updates the sum for a record whose digest changed from `before` to `after`. A digest of 0 means that there is no
    /// record.
    pub(super) fn replace(&mut self, before: u64, after: u64) {
        self.digest ^= before ^ after;
        self.records += i64::from(after != 0) - i64::from(before != 0);
    }

    pub(super) fn known_digest(&self) -> Option<u64> {
        self.is_complete.then_some(self.digest)
    }

    /// Completes the sum with `versions`, the result of a scan that began when the sum was `earlier`. Changes made
    /// since the scan began are preserved.
    fn complete_from_scan(&mut self, earlier: Self, versions: &Versions) {
        if !self.is_complete {
            self.is_complete = true;
            self.digest ^= earlier.digest;
            self.records -= earlier.records;
            for digest in versions.values() {
                self.replace(0, *digest);
            }
        }
    }
}

impl Waiting {
    /// Returns the sum of a range. All sums are discarded if the number of ranges has changed.
    pub(super) fn sum(&mut self, range: HashRange) -> RangeSum {
        if self.digests.len() != range.count {
            self.digests = vec![RangeSum::default(); range.count];
            self.discards += 1;
        }
        self.digests.get(range.number).copied().unwrap_or_default()
    }
}

/// A point-in-time view of the records in a hash range.
struct FrozenRange {
    range: HashRange,
    snapshot: Snapshot,
    /// Merges that the snapshot may lack.
    pending: Versions,
}

impl RingStore {
    /// Reads records in hash order, from the start of the range or after a key. The page ends with the first record
    /// that takes it beyond `limit` bytes. Also returns whether there are more.
    ///
    /// # Errors
    /// When the disk fails.
    pub async fn page(
        &self,
        hashes: Hashes,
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
                let value = snapshot.values.resolve(Bytes::from_owner(value))?;
                bytes += key.len() + value.len();
                records.push((RingKey(Bytes::copy_from_slice(&key)), shared.parse(&value)?));
            }
            Ok((records, false))
        };
        self.scanner.run(scan).await
    }

    /// Lists up to `limit` keys after `after`, in order, that start with `prefix`, have a value at the timestamp `now`,
    /// and have a hash that `owns` accepts. Also returns whether there are more.
    ///
    /// # Errors
    /// When the disk fails.
    pub async fn keys(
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
            let rows = (start.as_ref().map(Vec::as_slice), Bound::Excluded(&[LISTED + 1][..]));
            for row in shared.generation.engine()?.snapshot().range(rows) {
                let (row, listing) = row?;
                if !row.starts_with(&first) {
                    break;
                }
                let is_wanted = |Listing { hash, expires }| owns(hash) && expires.is_none_or(|expires| expires >= now);
                if Listing::decode(&listing).is_some_and(is_wanted) {
                    if keys.len() == limit {
                        return Ok((keys, true));
                    }
                    keys.push(Bytes::copy_from_slice(row.get(1..).unwrap_or_default()));
                }
            }
            Ok((keys, false))
        };
        self.read_on_blocking_thread(scan).await
    }

    /// Returns the digest of the records in a range. Two nodes with the same records have the same digest.
    ///
    /// # Errors
    /// When the disk fails.
    pub async fn digest(&self, range: HashRange) -> Result<u64, StateError> {
        let (earlier, discards, frozen) = {
            let mut waiting = self.shared.waiting.lock();
            let earlier = waiting.sum(range);
            if let Some(digest) = earlier.known_digest() {
                return Ok(digest);
            }
            (earlier, waiting.discards, self.shared.freeze_range(&waiting, range)?)
        };
        let shared = self.shared.clone();
        let versions = self.scanner.run(move || shared.versions(frozen)).await?;
        let mut waiting = self.shared.waiting.lock();
        if waiting.discards == discards
            && let Some(sum) = waiting.digests.get_mut(range.number)
        {
            sum.complete_from_scan(earlier, &versions);
        }
        Ok(range_digest(&versions))
    }

    /// Returns the digest of each range. After a start, this reads all their records, which can take seconds.
    ///
    /// # Errors
    /// When the disk fails.
    pub async fn digests(&self, ranges: Vec<HashRange>) -> Result<Vec<u64>, StateError> {
        let mut digests = Vec::with_capacity(ranges.len());
        for range in ranges {
            digests.push(self.digest(range).await?);
        }
        Ok(digests)
    }

    /// Returns the number of records, or `None` until the digests of all ranges are known.
    pub fn records(&self) -> Option<u64> {
        self.shared.waiting.lock().digests.iter().map(|sum| sum.is_complete.then_some(sum.records as u64)).sum()
    }

    /// Returns the keys in a range, each with the digest of its record.
    ///
    /// # Errors
    /// When the disk fails.
    pub async fn versions(&self, range: HashRange) -> Result<Versions, StateError> {
        let shared = self.shared.clone();
        let frozen = self.shared.freeze_range(&self.shared.waiting.lock(), range)?;
        self.scanner.run(move || shared.versions(frozen)).await
    }
}

impl StoreShared {
    fn freeze_range(&self, waiting: &Waiting, range: HashRange) -> Result<FrozenRange, StateError> {
        let in_range = waiting.records.iter().filter(|(key, _)| HashRange::of(key.hash(), range.count) == range);
        let pending = in_range.map(|(key, (_, record))| (key.clone(), key.digest(record))).collect();
        Ok(FrozenRange { range, snapshot: self.generation.engine()?.snapshot(), pending })
    }

    fn versions(&self, FrozenRange { range, snapshot, pending }: FrozenRange) -> Result<Versions, StateError> {
        let (first, end) = row_range_for_hashes(range.bounds());
        let mut versions = BTreeMap::new();
        for row in snapshot.range(&first[..]..&end[..]) {
            let (key, value) = row?;
            let key = RingKey(Bytes::copy_from_slice(&key));
            let digest = match Stub::parse(&value) {
                Some(stub) => u64::from_le_bytes(self.parse(stub.summary)?),
                None => key.digest(&self.parse(&value)?),
            };
            versions.insert(key, digest);
        }
        versions.extend(pending);
        Ok(versions)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sum_keeps_the_changes_during_its_scan() {
        let mut sum = RangeSum::default();
        sum.replace(8, 0);
        let earlier = sum;
        let scanned = Versions::from([(RingKey::new(0, b"a"), 1), (RingKey::new(0, b"b"), 2)]);
        sum.replace(2, 4);
        sum.replace(0, 16);
        for _ in 0..2 {
            sum.complete_from_scan(earlier, &scanned);
            assert_eq!((sum.known_digest(), sum.records), (Some(1 ^ 4 ^ 16), 3));
        }
    }
}
