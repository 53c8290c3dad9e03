//! Reads many records: pages for moves, keys for lists, and digests for comparisons.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use muster_ring_core::{HashRange, Record};

use super::rows::{LISTED, Listing, key_rows, listed};
use super::{Hashes, RingKey, RingStore, StoreShared, Waiting};
use crate::storage::state::{Snapshot, StateError, Stub};

/// The keys of a range, each with the digest of its record.
pub type Versions = BTreeMap<RingKey, u64>;

/// The digest of a range with these records.
pub fn range_digest(versions: &Versions) -> u64 {
    versions.values().fold(0, |all, digest| all ^ digest)
}

/// The XOR of the digests of the records in a range, and their number.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct RangeSum {
    pub(super) digest: u64,
    pub(super) records: i64,
    /// False until the range was read. The fields then have only the changes since the start.
    pub(super) is_complete: bool,
}

impl RangeSum {
    /// Replaces the digest of one record; 0: no record.
    pub(super) fn replace(&mut self, before: u64, after: u64) {
        self.digest ^= before ^ after;
        self.records += i64::from(after != 0) - i64::from(before != 0);
    }

    pub(super) fn known_digest(&self) -> Option<u64> {
        self.is_complete.then_some(self.digest)
    }

    /// Adds the records that the range had when its sum was `earlier`. Later changes stay.
    fn complete(&mut self, earlier: Self, versions: &Versions) {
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
    /// The sum of a range. Another number of ranges discards all sums.
    pub(super) fn sum(&mut self, range: HashRange) -> RangeSum {
        if self.digests.len() != range.count {
            self.digests = vec![RangeSum::default(); range.count];
            self.discards += 1;
        }
        self.digests.get(range.number).copied().unwrap_or_default()
    }
}

/// A range as it was at one moment.
struct FrozenRange {
    range: HashRange,
    snapshot: Snapshot,
    /// Merges that the snapshot may lack.
    pending: Versions,
}

impl RingStore {
    /// Records in the order of their hashes, from the first one or after a key. The page ends with the first record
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
        let (start, end) = key_rows(hashes);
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

    /// Keys that begin with `prefix` and have a value at the timestamp `now`, in order, after `after`. `owns` chooses
    /// them by their hashes. At most `limit`. Also returns whether there are more.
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
        let first = listed(prefix);
        let start = match after.filter(|after| *after >= prefix).map(listed) {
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
        self.read(scan).await
    }

    /// The digest of the records in a range. Two nodes with the same records have the same digest.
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
            (earlier, waiting.discards, self.shared.freeze(&waiting, range)?)
        };
        let shared = self.shared.clone();
        let versions = self.scanner.run(move || shared.versions(frozen)).await?;
        let mut waiting = self.shared.waiting.lock();
        if waiting.discards == discards
            && let Some(sum) = waiting.digests.get_mut(range.number)
        {
            sum.complete(earlier, &versions);
        }
        Ok(range_digest(&versions))
    }

    /// The digest of each range. After a start, this reads all their records, which can take seconds.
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

    /// The number of records; `None` until the digests of all ranges are known.
    pub fn records(&self) -> Option<u64> {
        self.shared.waiting.lock().digests.iter().map(|sum| sum.is_complete.then_some(sum.records as u64)).sum()
    }

    /// The keys in a range, each with the digest of its record.
    ///
    /// # Errors
    /// When the disk fails.
    pub async fn versions(&self, range: HashRange) -> Result<Versions, StateError> {
        let shared = self.shared.clone();
        let frozen = self.shared.freeze(&self.shared.waiting.lock(), range)?;
        self.scanner.run(move || shared.versions(frozen)).await
    }
}

impl StoreShared {
    fn freeze(&self, waiting: &Waiting, range: HashRange) -> Result<FrozenRange, StateError> {
        let in_range = waiting.records.iter().filter(|(key, _)| HashRange::of(key.hash(), range.count) == range);
        let pending = in_range.map(|(key, (_, record))| (key.clone(), key.digest(record))).collect();
        Ok(FrozenRange { range, snapshot: self.generation.engine()?.snapshot(), pending })
    }

    fn versions(&self, FrozenRange { range, snapshot, pending }: FrozenRange) -> Result<Versions, StateError> {
        let (first, end) = key_rows(range.bounds());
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
            sum.complete(earlier, &scanned);
            assert_eq!((sum.known_digest(), sum.records), (Some(1 ^ 4 ^ 16), 3));
        }
    }
}
