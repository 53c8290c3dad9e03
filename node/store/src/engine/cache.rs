//! A bounded cache of recently read or written rows.
//!
//! The engine's own cache holds table blocks, and after many overwrites most of the cached blocks belong to deleted
//! tables. This cache holds only live rows. It saves both readers and the applier a search through the tables.
//!
//! Each keyspace has its own cache. "The applier" below means the keyspace's writer, which in the ring is the journal
//! task or `RingStore::remove_handed_off`.
//!
//! Only the applier changes keys, and it updates the cache before it reports the changes as applied. After a miss, a
//! reader inserts the row from the engine only if the shard has not changed in the meantime, so a stale row never
//! replaces a newer row.

use std::collections::{HashMap, VecDeque};
use std::hash::BuildHasher;

use bytes::Bytes;
use lsm_tree::Slice;
use muster_cluster::world::RandomState;

use crate::threads::Mutex;

/// The number of cache shards. With 64, two threads rarely contend for the same lock.
const SHARDS: usize = 64;

/// The bookkeeping overhead per row, in bytes.
const OVERHEAD: u64 = 128;

/// A sharded row cache with second-chance eviction.
#[derive(Debug)]
pub(crate) struct Cache {
    /// Shorter rows are never in the value log.
    min_value_log_row_bytes: usize,
    shards: Vec<Mutex<Shard>>,
    /// Seeded per process, so that a client cannot pick keys that all fall into one shard.
    hasher: RandomState,
    shard_limit: u64,
}

/// Issued on a cache miss. Lets the reader insert the row later, provided that the shard has not changed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CacheMissTicket {
    shard: usize,
    version: u64,
}

#[derive(Debug, Default)]
struct Shard {
    rows: HashMap<Slice, Slot>,
    /// Second-chance queue, oldest first. It may contain removed keys.
    queue: VecDeque<Slice>,
    bytes: u64,
    /// Incremented on every change by the applier, which invalidates the shard's outstanding [`CacheMissTicket`]s.
    version: u64,
}

#[derive(Debug)]
struct Slot {
    row: Bytes,
    /// Whether the row was read since it was inserted or last got a second chance.
    read: bool,
    /// Whether the tree is known to have this row itself, and not a stub.
    is_inline: bool,
}

impl Cache {
    /// Creates a cache that uses at most about `limit` bytes.
    pub(crate) fn new(limit: u64, min_value_log_row_bytes: usize) -> Self {
        let shards = (0..SHARDS).map(|_| Mutex::default()).collect();
        Self { min_value_log_row_bytes, shards, hasher: RandomState::default(), shard_limit: limit / SHARDS as u64 }
    }

    /// Returns the row of a key, calling `read` on a cache miss.
    pub(crate) fn get_or_read<E>(
        &self,
        key: &[u8],
        read: impl FnOnce() -> Result<Option<Bytes>, E>,
    ) -> Result<Option<Bytes>, E> {
        match self.get(key) {
            Ok(row) => Ok(Some(row)),
            Err(ticket) => Ok(read()?.inspect(|row| self.insert_if_shard_unchanged(ticket, key, row.clone()))),
        }
    }

    /// Returns the row of a key, or on a miss a ticket for inserting it.
    pub(crate) fn get(&self, key: impl AsRef<[u8]>) -> Result<Bytes, CacheMissTicket> {
        let key = key.as_ref();
        let at = self.shard_index(key);
        let mut shard = self.shards[at].lock();
        match shard.rows.get_mut(key) {
            Some(slot) => {
                slot.read = true;
                Ok(slot.row.clone())
            }
            None => Err(CacheMissTicket { shard: at, version: shard.version }),
        }
    }

    /// Returns the row of a key if it is cached, and if the tree is known to have the row itself and not a stub.
    pub(crate) fn get_if_inline(&self, key: &[u8]) -> Option<Bytes> {
        let mut shard = self.shards[self.shard_index(key)].lock();
        let slot = shard.rows.get_mut(key)?;
        slot.read = true;
        (slot.is_inline || slot.row.len() < self.min_value_log_row_bytes).then(|| slot.row.clone())
    }

    /// Returns a ticket for inserting or replacing the row of a key.
    pub(crate) fn ticket(&self, key: &[u8]) -> CacheMissTicket {
        let shard = self.shard_index(key);
        CacheMissTicket { shard, version: self.shards[shard].lock().version }
    }

    /// Caches a row that was read from the engine after a miss, unless the shard has changed since `ticket` was issued.
    pub(crate) fn insert_if_shard_unchanged(&self, ticket: CacheMissTicket, key: impl AsRef<[u8]>, row: Bytes) {
        let mut shard = self.shards[ticket.shard].lock();
        if shard.version == ticket.version {
            shard.put(key.as_ref(), row, false, self.shard_limit);
        }
    }

    /// Records that a key was set in the engine, or removed if `row` is `None`.
    pub(crate) fn set_or_remove(&self, key: impl AsRef<[u8]>, row: Option<Bytes>) {
        self.update(key.as_ref(), row, false);
    }

    /// Like [`Self::set_or_remove`], for a row that is not in the value log.
    pub(crate) fn set_or_remove_inline(&self, key: &[u8], row: Option<Bytes>) {
        self.update(key, row, true);
    }

    fn update(&self, key: &[u8], row: Option<Bytes>, is_inline: bool) {
        let mut shard = self.shards[self.shard_index(key)].lock();
        shard.version += 1;
        match row {
            Some(row) => shard.put(key, row, is_inline, self.shard_limit),
            None => shard.remove(key),
        }
    }

    /// Drops all rows and invalidates all tickets.
    pub(crate) fn clear(&self) {
        for shard in &self.shards {
            let mut shard = shard.lock();
            let version = shard.version + 1;
            *shard = Shard { version, ..Shard::default() };
        }
    }

    fn shard_index(&self, key: &[u8]) -> usize {
        self.hasher.hash_one(key) as usize % SHARDS
    }
}

impl Shard {
    fn put(&mut self, key: &[u8], row: Bytes, is_inline: bool, limit: u64) {
        let cost = cache_entry_bytes(key, &row);
        // Do not cache a very large row, because it would evict many others.
        if cost > limit / 4 {
            return self.remove(key);
        }
        self.bytes += cost;
        if let Some(slot) = self.rows.get_mut(key) {
            slot.is_inline = is_inline;
            let old = std::mem::replace(&mut slot.row, row);
            self.bytes -= cache_entry_bytes(key, &old);
        } else {
            let key = Slice::from(key);
            self.queue.push_back(key.clone());
            self.rows.insert(key, Slot { row, read: false, is_inline });
        }
        while self.bytes > limit || self.queue.len() > 2 * self.rows.len() + 16 {
            self.evict_one();
        }
    }

    fn remove(&mut self, key: &[u8]) {
        if let Some(slot) = self.rows.remove(key) {
            self.bytes -= cache_entry_bytes(key, &slot.row);
        }
    }

    /// Evicts the oldest row, or gives it a second chance if it was read.
    fn evict_one(&mut self) {
        let Some(key) = self.queue.pop_front() else { return };
        match self.rows.get_mut(&key) {
            Some(slot) if slot.read => {
                slot.read = false;
                self.queue.push_back(key);
            }
            Some(_) => self.remove(&key),
            None => {}
        }
    }
}

fn cache_entry_bytes(key: &[u8], row: &Bytes) -> u64 {
    key.len() as u64 + row.len() as u64 + OVERHEAD
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(length: usize) -> Bytes {
        vec![7; length].into()
    }

    #[test]
    fn it_stays_within_its_limit_and_spares_what_is_read() {
        let cache = Cache::new(64 * 10_000, 43);
        cache.set_or_remove("read", Some(row(100)));
        for at in 0..20_000 {
            assert!(cache.get("read").is_ok(), "after {at}");
            cache.set_or_remove(format!("{at}"), Some(row(100)));
            if at % 3 == 0 {
                cache.set_or_remove(format!("{at}"), None);
            }
        }
        for shard in &cache.shards {
            let shard = shard.lock();
            let sum: u64 = shard.rows.iter().map(|(key, slot)| cache_entry_bytes(key, &slot.row)).sum();
            assert_eq!(shard.bytes, sum);
            assert!((5_000..=10_000).contains(&sum), "{sum}");
            assert!(shard.queue.len() <= 2 * shard.rows.len() + 16);
        }
        cache.set_or_remove("read", Some(row(5_000)));
        assert!(cache.get("read").is_err(), "too large for a shard");
    }

    #[test]
    fn an_old_row_never_replaces_a_newer_one() {
        let cache = Cache::new(1 << 20, 43);
        let late = cache.get("k").unwrap_err();
        cache.set_or_remove("k", Some(row(2)));
        cache.insert_if_shard_unchanged(late, "k", row(1));
        assert_eq!(cache.get("k").unwrap(), row(2));
        let late = cache.get("gone").unwrap_err();
        cache.set_or_remove("gone", None);
        cache.insert_if_shard_unchanged(late, "gone", row(1));
        assert!(cache.get("gone").is_err());
        let late = cache.get("other").unwrap_err();
        cache.clear();
        cache.insert_if_shard_unchanged(late, "other", row(1));
        assert!(cache.get("other").is_err() && cache.get("k").is_err());
        let ticket = cache.get("k").unwrap_err();
        cache.insert_if_shard_unchanged(ticket, "k", row(3));
        assert_eq!(cache.get("k").unwrap(), row(3));
    }
}
