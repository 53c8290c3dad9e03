//! A bounded cache of recently read or written rows.
//!
//! The engine's own cache holds blocks of tables. After many overwrites, most of them are of deleted tables. This cache
//! holds live rows only. It saves the search through the tables, for the applier as well.
//!
//! Each keyspace has its own cache. In the ring, the journal and `RingStore::remove` have the role of the applier.
//!
//! Only the applier changes keys, and it updates the cache before it reports them as applied. A reader stores a row
//! that it read from the engine only if the shard has not changed since it looked. So an old row never replaces a newer
//! one.

use std::collections::{HashMap, VecDeque};
use std::hash::BuildHasher;

use bytes::Bytes;
use lsm_tree::Slice;
use muster_cluster::world::RandomState;
use parking_lot::Mutex;

/// With 64 shards, two threads rarely need the same one.
const SHARDS: usize = 64;

/// Bytes of the map, the queue and the counters for each row.
const OVERHEAD: u64 = 128;

/// The cache.
#[derive(Debug)]
pub(in crate::storage) struct Cache {
    shards: Vec<Mutex<Shard>>,
    /// Random for each process, so that a client cannot choose keys for one shard.
    hasher: RandomState,
    shard_limit: u64,
}

/// Lets a reader that missed a row store it later.
#[derive(Debug, Clone, Copy)]
pub(in crate::storage) struct Ticket {
    shard: usize,
    version: u64,
}

#[derive(Debug, Default)]
struct Shard {
    rows: HashMap<Slice, Slot>,
    /// Second-chance queue, oldest first. It may contain removed keys.
    queue: VecDeque<Slice>,
    bytes: u64,
    /// Counts the changes by the applier.
    version: u64,
}

#[derive(Debug)]
struct Slot {
    row: Bytes,
    /// Read since it was inserted or last spared.
    read: bool,
}

impl Cache {
    /// Takes at most about `limit` bytes.
    pub(in crate::storage) fn new(limit: u64) -> Self {
        let shards = (0..SHARDS).map(|_| Mutex::default()).collect();
        Self { shards, hasher: RandomState::default(), shard_limit: limit / SHARDS as u64 }
    }

    /// The row of a key. If the cache does not have it, `read` asks the engine.
    pub(in crate::storage) fn get_or_read<E>(
        &self,
        key: &[u8],
        read: impl FnOnce() -> Result<Option<Bytes>, E>,
    ) -> Result<Option<Bytes>, E> {
        match self.get(key) {
            Ok(row) => Ok(Some(row)),
            Err(ticket) => Ok(read()?.inspect(|row| self.fill(ticket, key, row.clone()))),
        }
    }

    /// The row of a key, or a ticket to store it.
    pub(in crate::storage) fn get(&self, key: impl AsRef<[u8]>) -> Result<Bytes, Ticket> {
        let key = key.as_ref();
        let at = self.shard_of(key);
        let mut shard = self.shards[at].lock();
        match shard.rows.get_mut(key) {
            Some(slot) => {
                slot.read = true;
                Ok(slot.row.clone())
            }
            None => Err(Ticket { shard: at, version: shard.version }),
        }
    }

    /// Stores a row that was read from the engine after the ticket was issued.
    fn fill(&self, ticket: Ticket, key: impl AsRef<[u8]>, row: Bytes) {
        let mut shard = self.shards[ticket.shard].lock();
        if shard.version == ticket.version {
            shard.put(key.as_ref(), row, self.shard_limit);
        }
    }

    /// A key was set (`None`: removed) in the engine.
    pub(in crate::storage) fn change(&self, key: impl AsRef<[u8]>, row: Option<Bytes>) {
        let key = key.as_ref();
        let mut shard = self.shards[self.shard_of(key)].lock();
        shard.version += 1;
        match row {
            Some(row) => shard.put(key, row, self.shard_limit),
            None => shard.remove(key),
        }
    }

    /// Drops all rows, and voids all tickets.
    pub(super) fn clear(&self) {
        for shard in &self.shards {
            let mut shard = shard.lock();
            let version = shard.version + 1;
            *shard = Shard { version, ..Shard::default() };
        }
    }

    fn shard_of(&self, key: &[u8]) -> usize {
        self.hasher.hash_one(key) as usize % SHARDS
    }
}

impl Shard {
    fn put(&mut self, key: &[u8], row: Bytes, limit: u64) {
        let cost = cost(key, &row);
        // A row this large would evict most others.
        if cost > limit / 4 {
            return self.remove(key);
        }
        self.bytes += cost;
        if let Some(slot) = self.rows.get_mut(key) {
            let old = std::mem::replace(&mut slot.row, row);
            self.bytes -= self::cost(key, &old);
        } else {
            let key = Slice::from(key);
            self.queue.push_back(key.clone());
            self.rows.insert(key, Slot { row, read: false });
        }
        while self.bytes > limit || self.queue.len() > 2 * self.rows.len() + 16 {
            self.turn();
        }
    }

    fn remove(&mut self, key: &[u8]) {
        if let Some(slot) = self.rows.remove(key) {
            self.bytes -= cost(key, &slot.row);
        }
    }

    /// Removes the oldest row, or spares it if it was read.
    fn turn(&mut self) {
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

fn cost(key: &[u8], row: &Bytes) -> u64 {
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
        let cache = Cache::new(64 * 10_000);
        cache.change("read", Some(row(100)));
        for at in 0..20_000 {
            assert!(cache.get("read").is_ok(), "after {at}");
            cache.change(format!("{at}"), Some(row(100)));
            if at % 3 == 0 {
                cache.change(format!("{at}"), None);
            }
        }
        for shard in &cache.shards {
            let shard = shard.lock();
            let sum: u64 = shard.rows.iter().map(|(key, slot)| cost(key, &slot.row)).sum();
            assert_eq!(shard.bytes, sum);
            assert!((5_000..=10_000).contains(&sum), "{sum}");
            assert!(shard.queue.len() <= 2 * shard.rows.len() + 16);
        }
        cache.change("read", Some(row(5_000)));
        assert!(cache.get("read").is_err(), "too large for a shard");
    }

    #[test]
    fn an_old_row_never_replaces_a_newer_one() {
        let cache = Cache::new(1 << 20);
        let late = cache.get("k").unwrap_err();
        cache.change("k", Some(row(2)));
        cache.fill(late, "k", row(1));
        assert_eq!(cache.get("k").unwrap(), row(2));
        let late = cache.get("gone").unwrap_err();
        cache.change("gone", None);
        cache.fill(late, "gone", row(1));
        assert!(cache.get("gone").is_err());
        let late = cache.get("other").unwrap_err();
        cache.clear();
        cache.fill(late, "other", row(1));
        assert!(cache.get("other").is_err() && cache.get("k").is_err());
        let ticket = cache.get("k").unwrap_err();
        cache.fill(ticket, "k", row(3));
        assert_eq!(cache.get("k").unwrap(), row(3));
    }
}
