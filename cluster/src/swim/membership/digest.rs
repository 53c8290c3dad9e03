//! A digest of the member table: the sum of all row hashes, both in total and per bucket of ids. Each change updates
//! the digest in O(1).
//!
//! A row's hash covers the incarnation and the removal. It does not cover suspicions, which soon end in a new
//! incarnation or a removal. The digest finds differences between honest members, and is no defense against malicious
//! ones.

use uuid::Uuid;

use super::lww::{RemovalReason, Row};

/// The number of buckets in the digest. For a small table, they are combined into fewer buckets before being sent.
pub(crate) const BUCKETS: usize = 1_024;

/// The smallest number of buckets that is sent.
pub(crate) const MIN_BUCKETS: usize = 16;

/// The target number of rows per bucket when a digest is sent. It is a trade-off: every bucket costs 8 bytes, but when
/// a bucket differs, each of its rows costs another 24 bytes.
const ROWS_PER_BUCKET: usize = 8;

/// The finalizer of `SplitMix64` (G. Steele, D. Lea, C. Flood, "Fast Splittable Pseudorandom Number Generators", 2014).
const fn splitmix64(mut z: u64) -> u64 {
    z = z.wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

fn id_hash(id: Uuid) -> u64 {
    let (high, low) = id.as_u64_pair();
    splitmix64(splitmix64(high) ^ low)
}

/// Returns the hash of a row, which covers the row's removal only if `with_removal` is true. An empty row hashes to 0.
pub(crate) fn row_hash(id: Uuid, row: &Row, with_removal: bool) -> u64 {
    let removal = if with_removal { row.removal() } else { None };
    if row.incarnation.is_none() && removal.is_none() {
        return 0;
    }
    let (timestamp, boot) = row.incarnation.as_ref().map_or((0, 0), |member| (member.timestamp.to_bits(), member.boot));
    let (removed, reason) = removal.map_or((0, 0), |removal| {
        let reason = match removal.reason {
            RemovalReason::Failed => 1,
            RemovalReason::Left => 2,
        };
        (removal.timestamp.to_bits(), reason)
    });
    [timestamp, boot, removed, reason].into_iter().fold(id_hash(id), |hash, part| splitmix64(hash ^ part))
}

/// Returns the bucket of an id. `count` is the number of buckets, a power of two.
pub(crate) fn bucket_for_id(id: Uuid, count: usize) -> usize {
    (id_hash(id) % count.max(1) as u64) as usize
}

/// How many buckets to send for a table of this size.
pub(crate) fn bucket_count_for_rows(rows: usize) -> usize {
    (rows / ROWS_PER_BUCKET).next_power_of_two().clamp(MIN_BUCKETS, BUCKETS)
}

/// The sums of the row hashes, in total and per bucket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Digest {
    total: u64,
    buckets: Box<[u64; BUCKETS]>,
}

impl Default for Digest {
    fn default() -> Self {
        Self { total: 0, buckets: Box::new([0; BUCKETS]) }
    }
}

impl Digest {
    /// Updates the sums after a row's hash changed.
    pub(crate) fn replace_row_hash(&mut self, id: Uuid, old: u64, new: u64) {
        let change = new.wrapping_sub(old);
        self.total = self.total.wrapping_add(change);
        let bucket = &mut self.buckets[bucket_for_id(id, BUCKETS)];
        *bucket = bucket.wrapping_add(change);
    }

    pub(crate) const fn total(&self) -> u64 {
        self.total
    }

    /// Folds the digest into `count` buckets and returns their sums. `count` must be a power of two and at most
    /// [`BUCKETS`].
    pub(crate) fn bucket_sums(&self, count: usize) -> Vec<u64> {
        let mut sums = vec![0_u64; count.clamp(1, BUCKETS)];
        let len = sums.len();
        for (index, sum) in self.buckets.iter().enumerate() {
            sums[index % len] = sums[index % len].wrapping_add(*sum);
        }
        sums
    }
}
