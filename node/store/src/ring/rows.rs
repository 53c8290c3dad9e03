//! The engine's row formats: one row per record, plus index rows for live keys, tombstones and expiring values.

use bytes::Bytes;
use muster_ring_core::Record;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::HashBounds;

/// The prefix of a record's row. The hash and the key follow.
pub(super) const KEY: u8 = crate::rows::RING_RECORD;
/// The prefix of a live key's index row. The key follows, and the row's value is a [`LiveKeyEntry`].
pub(super) const LIVE_KEY: u8 = b'k';
/// The prefix of a tombstone's index row. The timestamp and the record's row key follow.
pub(super) const TOMBSTONE: u8 = b't';
/// The prefix of an expiring value's index row. The timestamp and the record's row key follow.
pub(super) const EXPIRING: u8 = b'x';

/// The name of a record's row in the engine, which consists of a prefix byte, the key's hash and the key.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct RingKey(pub(super) Bytes);

impl RingKey {
    /// Creates a stored key. `hash` must be the hash of `key`.
    pub fn new(hash: u64, key: &[u8]) -> Self {
        Self([&[KEY], &hash.to_be_bytes()[..], key].concat().into())
    }

    /// Returns the hash.
    pub fn hash(&self) -> u64 {
        self.0.get(1..).and_then(<[u8]>::first_chunk).map_or(0, |hash| u64::from_be_bytes(*hash))
    }

    /// Returns a digest of this key and the versions of its record. An empty record has the digest 0, the same as a key
    /// that is not stored.
    pub fn record_digest(&self, record: &Record) -> u64 {
        let dots = record.versions().iter().map(|version| (version.dot.actor, version.dot.timestamp));
        record.version_vector().iter().chain(dots).fold(0, |digest, (actor, timestamp)| {
            xxh3_64_with_seed([self.hash(), actor.0, timestamp].map(u64::to_le_bytes).as_flattened(), digest)
        })
    }

    /// Returns the key without its hash, sharing the underlying buffer.
    pub fn key_bytes(&self) -> Bytes {
        self.0.slice_ref(self.key())
    }

    /// Returns the key without its hash.
    pub fn key(&self) -> &[u8] {
        self.0.get(9..).unwrap_or_default()
    }
}

/// Returns the half-open range of row names that holds the records whose key hashes are in the given range.
pub(super) fn row_range_for_hashes((first, end): HashBounds) -> (Vec<u8>, Vec<u8>) {
    let row = |hash| RingKey::new(hash, b"").0.to_vec();
    (row(first), end.map_or_else(|| vec![KEY + 1], row))
}

/// Returns the name of the index row that lists `key` as live.
pub(super) fn live_key_row_name(key: &[u8]) -> Vec<u8> {
    [&[LIVE_KEY], key].concat()
}

/// Returns the name of a row in a timestamp index. `list` selects the index: [`TOMBSTONE`] or [`EXPIRING`].
pub(super) fn timestamp_index_row_name(list: u8, timestamp: u64, key: &[u8]) -> Vec<u8> {
    [&[list], &timestamp.to_be_bytes()[..], key].concat()
}

/// The value of a [`LIVE_KEY`] row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LiveKeyEntry {
    pub(super) hash: u64,
    /// The timestamp at which the key's latest value expires, or `None` if it has no TTL. It is 0 if the latest
    /// version is a deletion.
    pub(super) expires: Option<u64>,
    /// Whether an older sibling has a value. After `expires`, only the record then tells whether the key is live.
    pub(super) has_older_value: bool,
}

impl LiveKeyEntry {
    /// Returns the index entry for `key`, or `None` if `record` has no live value.
    pub(super) fn from_record(key: &RingKey, record: &Record) -> Option<Self> {
        let (latest, older) = record.versions().split_first()?;
        let expires = if latest.value.is_some() { latest.metadata.expires } else { Some(0) };
        let has_older_value = older.iter().any(|version| version.value.is_some());
        record.has_live_value().then_some(Self { hash: key.hash(), expires, has_older_value })
    }

    pub(super) fn encode(self) -> Bytes {
        let older_value = (self.expires.is_some() && self.has_older_value).then_some(1);
        [self.hash].into_iter().chain(self.expires).chain(older_value).flat_map(u64::to_be_bytes).collect()
    }

    pub(super) fn decode(row: &[u8]) -> Option<Self> {
        let mut numbers = row.as_chunks().0.iter().copied().map(u64::from_be_bytes);
        Some(Self { hash: numbers.next()?, expires: numbers.next(), has_older_value: numbers.next().is_some() })
    }
}

/// Returns all index rows of a record, with their values.
pub(super) fn build_index_rows(key: &RingKey, record: &Record) -> Vec<(Vec<u8>, Bytes)> {
    let in_list =
        |list, timestamp: Option<u64>| Some((timestamp_index_row_name(list, timestamp?, &key.0), Bytes::new()));
    let rows = [
        LiveKeyEntry::from_record(key, record).map(|listing| (live_key_row_name(key.key()), listing.encode())),
        in_list(TOMBSTONE, if *record == Record::default() { None } else { record.deleted_at() }),
        in_list(EXPIRING, record.next_expiry()),
    ];
    rows.into_iter().flatten().collect()
}
