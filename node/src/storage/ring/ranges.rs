//! Reads many records: pages for moves, keys for lists, and digests for comparisons.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use muster_ring::{HashRange, Record};

use super::rows::{LISTED, key_rows, listed};
use super::{Hashes, RingKey, RingStore, Shared, Waiting};
use crate::storage::state::{Snapshot, StateError};

/// The keys of a range, each with the digest of its record.
pub type Versions = BTreeMap<RingKey, u64>;

/// The digest of a range with these records.
pub fn range_digest(versions: &Versions) -> u64 {
    versions.values().fold(0, |all, digest| all ^ digest)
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
        let (shared, snapshot) = (self.shared.clone(), self.shared.generation.engine()?.snapshot());
        let scan = move || {
            let (mut records, mut bytes) = (Vec::new(), 0);
            for row in snapshot.range((start.as_ref().map(Vec::as_slice), Bound::Excluded(&end[..]))) {
                let (key, value) = row?;
                if bytes > limit {
                    return Ok((records, true));
                }
                bytes += key.len() + value.len();
                records.push((RingKey(Bytes::copy_from_slice(&key)), shared.parse(&value)?));
            }
            Ok((records, false))
        };
        self.scanner.run(scan).await
    }

    /// Keys with a value that begin with `prefix`, in order, after `after`. `owns` chooses them by their hashes. At most
    /// `limit`. Also returns whether there are more.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn keys(
        &self,
        prefix: &[u8],
        after: Option<&[u8]>,
        limit: usize,
        owns: impl Fn(u64) -> bool,
    ) -> Result<(Vec<Bytes>, bool), StateError> {
        let mut keys = Vec::new();
        let first = listed(prefix);
        let start = match after.filter(|after| *after >= prefix).map(listed) {
            Some(after) => Bound::Excluded(after),
            None => Bound::Included(first.clone()),
        };
        let rows = (start.as_ref().map(Vec::as_slice), Bound::Excluded(&[LISTED + 1][..]));
        for row in self.shared.generation.engine()?.snapshot().range(rows) {
            let (row, hash) = row?;
            if !row.starts_with(&first) {
                break;
            }
            if hash.first_chunk().is_some_and(|hash| owns(u64::from_be_bytes(*hash))) {
                if keys.len() == limit {
                    return Ok((keys, true));
                }
                keys.push(Bytes::copy_from_slice(row.get(1..).unwrap_or_default()));
            }
        }
        Ok((keys, false))
    }

    /// The digest of the records in a range. Two nodes with the same records have the same digest.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn digest(&self, range: HashRange) -> Result<u64, StateError> {
        self.shared.digest(&mut self.shared.waiting.lock(), range)
    }

    /// The number of records; `None` until the digests of all ranges are known.
    pub fn records(&self) -> Option<u64> {
        self.shared.waiting.lock().digests.iter().map(|range| range.map(|(_, records)| records)).sum()
    }

    /// The keys in a range, each with the digest of its record.
    ///
    /// # Errors
    /// When the disk fails.
    pub async fn versions(&self, range: HashRange) -> Result<Versions, StateError> {
        let (shared, frozen) = (self.shared.clone(), self.shared.freeze(&self.shared.waiting.lock(), range)?);
        self.scanner.run(move || shared.versions(frozen)).await
    }
}

impl Shared {
    pub(super) fn digest(&self, waiting: &mut Waiting, range: HashRange) -> Result<u64, StateError> {
        if waiting.digests.len() != range.count {
            waiting.digests = vec![None; range.count];
        }
        if let Some(Some((digest, _))) = waiting.digests.get(range.number) {
            return Ok(*digest);
        }
        let versions = self.versions(self.freeze(waiting, range)?)?;
        let digest = range_digest(&versions);
        if let Some(kept) = waiting.digests.get_mut(range.number) {
            *kept = Some((digest, versions.values().filter(|digest| **digest != 0).count() as u64));
        }
        Ok(digest)
    }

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
            let digest = key.digest(&self.parse(&value)?);
            versions.insert(key, digest);
        }
        versions.extend(pending);
        Ok(versions)
    }
}
