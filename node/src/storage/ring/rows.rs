//! The rows of the engine: a key's record, and the further rows by which keys, tombstones and expiries are listed.

use bytes::Bytes;
use muster_ring_core::Record;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::Hashes;

/// The first byte of each key's row. The hash and the key follow.
pub(super) const KEY: u8 = b'd';
/// The first byte of the second row of a key with a value. The key follows, and the row's value is a [`Listing`].
pub(super) const LISTED: u8 = b'k';
/// The first byte of a tombstone's second row. The timestamp and the key's row follow.
pub(super) const TOMBSTONE: u8 = b't';
/// The first byte of a further row of a key whose value expires. The timestamp and the key's row follow.
pub(super) const EXPIRING: u8 = b'x';

/// A key with its hash, as it is stored.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct RingKey(pub(super) Bytes);

impl RingKey {
    /// The hash must be that of the key.
    pub fn new(hash: u64, key: &[u8]) -> Self {
        Self([&[KEY], &hash.to_be_bytes()[..], key].concat().into())
    }

    /// The hash.
    pub fn hash(&self) -> u64 {
        self.0.get(1..).and_then(<[u8]>::first_chunk).map_or(0, |hash| u64::from_be_bytes(*hash))
    }

    /// Identifies the versions of a record, with its key. An unknown key has 0.
    pub fn digest(&self, record: &Record) -> u64 {
        let dots = record.versions().iter().map(|version| (version.dot.actor, version.dot.timestamp));
        record.vector().iter().chain(dots).fold(0, |digest, (actor, timestamp)| {
            xxh3_64_with_seed([self.hash(), actor.0, timestamp].map(u64::to_le_bytes).as_flattened(), digest)
        })
    }

    /// The key itself, without a copy.
    pub fn name(&self) -> Bytes {
        self.0.slice_ref(self.key())
    }

    /// The key itself.
    pub fn key(&self) -> &[u8] {
        self.0.get(9..).unwrap_or_default()
    }
}

/// The first row of the keys with these hashes, and the first row after them.
pub(super) fn key_rows((first, end): Hashes) -> (Vec<u8>, Vec<u8>) {
    let row = |hash| RingKey::new(hash, b"").0.to_vec();
    (row(first), end.map_or_else(|| vec![KEY + 1], row))
}

/// The second row of a key with a value.
pub(super) fn listed(key: &[u8]) -> Vec<u8> {
    [&[LISTED], key].concat()
}

/// A row of the list [`TOMBSTONE`] or [`EXPIRING`].
pub(super) fn timed(list: u8, timestamp: u64, key: &[u8]) -> Vec<u8> {
    [&[list], &timestamp.to_be_bytes()[..], key].concat()
}

/// The value of a [`LISTED`] row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Listing {
    pub(super) hash: u64,
    /// When the latest value of the key expires.
    pub(super) expires: Option<u64>,
}

impl Listing {
    /// `None`: the key has no value.
    pub(super) fn of(key: &RingKey, record: &Record) -> Option<Self> {
        let latest = record.versions().first().filter(|_| record.is_present())?;
        Some(Self { hash: key.hash(), expires: latest.metadata.expires })
    }

    pub(super) fn encode(self) -> Bytes {
        [self.hash].into_iter().chain(self.expires).flat_map(u64::to_be_bytes).collect()
    }

    pub(super) fn decode(row: &[u8]) -> Option<Self> {
        let mut numbers = row.as_chunks().0.iter().copied().map(u64::from_be_bytes);
        Some(Self { hash: numbers.next()?, expires: numbers.next() })
    }
}

/// The rows of all lists that name a record, with their values.
pub(super) fn list_rows(key: &RingKey, record: &Record) -> Vec<(Vec<u8>, Bytes)> {
    let in_list = |list, timestamp: Option<u64>| Some((timed(list, timestamp?, &key.0), Bytes::new()));
    let rows = [
        Listing::of(key, record).map(|listing| (listed(key.key()), listing.encode())),
        in_list(TOMBSTONE, record.deleted_at().filter(|_| *record != Record::default())),
        in_list(EXPIRING, record.next_expiry()),
    ];
    rows.into_iter().flatten().collect()
}
