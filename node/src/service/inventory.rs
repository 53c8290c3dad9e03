//! Overviews of the stored data: sizes by prefix, leases and locks. Each covers only the keys that its caller may read.

use std::collections::BTreeMap;
use std::ops::ControlFlow::Continue;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use muster_api::Key;
use muster_api::kv::MAX_PAGE;
use muster_api::lease::{HeldLock, LOCKS, LeaseInfo, LeasePage, LockPage, lock_of};
use muster_api::quantity::Span;
use muster_api::usage::{KeyGroup, MAX_ROWS, Stored, Usage};

use super::kv::Keyspace;
use super::ring::{Ring, RingError};
use crate::model::keys::KeySet;
use crate::model::tally::{Amount, Tally, folder_ends};
use crate::model::{Freshness, Keys, LeaseId, ReadError, Rejection};
use crate::storage::state::{KeyRow, Reader};

/// A list of leases names this many keys of each.
const SHOWN_KEYS: usize = 3;

/// At most this many questions about leases go to the leader at once.
const LEASES_AT_ONCE: usize = 64;

/// The name of a group is cut after this many bytes below the prefix.
const MAX_GROUP_NAME: usize = 1_024;

/// Sums up keys by their folders, `depth` levels below a prefix.
#[derive(Debug, Clone)]
pub(crate) struct UsageCounter {
    prefix: Key,
    depth: usize,
    groups: Tally<Option<Vec<u8>>, Stored>,
    total: Stored,
}

impl UsageCounter {
    /// `depth` is at least 1.
    pub(crate) fn new(prefix: Key, depth: usize) -> Self {
        Self { prefix, depth, groups: Tally::default(), total: Stored::default() }
    }

    /// Counts this node's copy of `/kv`. It reads no large values.
    pub(crate) async fn count_kv(self, keyspace: &Keyspace, readable: KeySet) -> Result<Usage, ReadError> {
        let keys = readable.within(&Keys::Prefix(self.prefix.clone().into()));
        let count = move |reader: &Reader| {
            let mut counter = self.clone();
            scan(reader, &keys, None, |row| counter.add(row.key, row.value_len()))?;
            Ok(counter.finish())
        };
        Ok(keyspace.scan(count).await?.data)
    }

    /// Counts the ring. It reads all records, because their hashes scatter the keys of a prefix.
    pub(crate) async fn count_ring(mut self, ring: &Ring, readable: KeySet) -> Result<Usage, RingError> {
        let keys = readable.within(&Keys::Prefix(self.prefix.clone().into()));
        if keys.is_empty() {
            return Ok(self.finish());
        }
        let mut scan = ring.scan(false).await?;
        while let Some(page) = scan.next_page().await? {
            for (key, mut record) in page {
                record.expire(ring.now());
                if record.is_present() && keys.contains(&key) {
                    let values = record.versions().iter().flat_map(|version| &version.value);
                    self.add(&key, values.map(|value| value.len()).sum());
                }
            }
        }
        Ok(self.finish())
    }

    fn add(&mut self, key: &[u8], value_len: usize) {
        let start = self.prefix.as_bytes().len();
        let end = folder_ends(key).filter(|end| *end > start).nth(self.depth - 1).unwrap_or(key.len());
        let stored = Stored { keys: 1, bytes: (key.len() + value_len) as u64 };
        self.groups.add(Some(key[..end.min(start + MAX_GROUP_NAME)].to_vec()), stored);
        self.total.add(stored);
    }

    fn finish(self) -> Usage {
        let named = |(prefix, stored): (Option<Vec<u8>>, _)| Some(KeyGroup { prefix: prefix?.into(), stored });
        Usage {
            groups: self.groups.into_rows().into_iter().filter_map(named).take(MAX_ROWS).collect(),
            total: self.total,
        }
    }
}

/// Lists the locks in this node's copy. It looks at every key, because etcd's clients put locks anywhere.
pub(crate) async fn locks(
    keyspace: &Keyspace,
    readable: KeySet,
    after: Key,
    limit: usize,
) -> Result<LockPage, ReadError> {
    let list = move |reader: &Reader| {
        let mut locks: BTreeMap<Key, HeldLock> = BTreeMap::new();
        let mut more = false;
        scan(reader, &readable, Some(after.as_bytes()), |row| {
            let Some((prefix, contender)) = contender(&row).filter(|(prefix, _)| *prefix > after) else { return };
            let holder = match locks.remove(&prefix) {
                Some(known) if known.token < contender.token => HeldLock { waiting: known.waiting + 1, ..known },
                Some(known) => HeldLock { waiting: known.waiting + 1, ..contender },
                None => contender,
            };
            locks.insert(prefix, holder);
            if locks.len() > limit {
                locks.pop_last();
                more = true;
            }
        })?;
        let next = locks.keys().next_back().filter(|_| more).cloned();
        Ok(LockPage { locks: locks.into_values().collect(), next })
    };
    Ok(keyspace.scan(list).await?.data)
}

/// If a key belongs to a lock, returns the lock's prefix, and the lock as if this key held it.
fn contender(row: &KeyRow<'_>) -> Option<(Key, HeldLock)> {
    let found = row.without_value();
    let prefix = lock_of(row.key, found.lease)?;
    let path = prefix.strip_suffix(b"/")?;
    let escaped_name = str::from_utf8(path).ok().and_then(|path| path.strip_prefix(LOCKS));
    let name = escaped_name.and_then(|name| Key::from_path(name).ok()).unwrap_or_else(|| path.into());
    Some((
        prefix.into(),
        HeldLock { name, key: row.key.into(), token: found.create_revision, lease: found.lease?, waiting: 0 },
    ))
}

/// Lists the leases in this node's copy, and asks the leader for their times.
pub(crate) async fn leases(
    keyspace: &Keyspace,
    readable: KeySet,
    after: Option<LeaseId>,
    limit: usize,
    timeout: Duration,
) -> Result<LeasePage, ReadError> {
    let mut ids = keyspace.local_leases();
    ids.retain(|id| Some(*id) > after);
    ids.sort_unstable();
    let select = move |reader: &Reader| {
        let visible = ids.iter().filter_map(|id| visible_lease(reader, *id, &readable).transpose());
        visible.take(limit + 1).collect::<Result<Vec<_>, _>>()
    };
    let mut page = keyspace.read(None, Freshness::default(), timeout, select).await?.data;
    let more = page.len() > limit;
    page.truncate(limit);
    let next = page.last().filter(|_| more).map(|(id, _)| *id);
    let described = stream::iter(page).map(|(id, keys)| describe(keyspace, id, keys, timeout));
    let leases: Vec<Option<LeaseInfo>> = described.buffered(LEASES_AT_ONCE).try_collect().await?;
    Ok(LeasePage { leases: leases.into_iter().flatten().collect(), next })
}

/// A lease with its first keys, if the caller may know of it.
fn visible_lease(reader: &Reader, id: LeaseId, readable: &KeySet) -> Result<Option<(LeaseId, Vec<Key>)>, ReadError> {
    let first = reader.leased(id, None, SHOWN_KEYS + 1)?.unwrap_or_default();
    if *readable != KeySet::of([&Keys::ALL]) {
        // The id of an empty lease would let a limited user revoke it.
        if first.is_empty() {
            return Ok(None);
        }
        let mut page = first.clone();
        while let Some(last) = page.last() {
            if !page.iter().all(|key| readable.contains(key)) {
                return Ok(None);
            }
            page = reader.leased(id, Some(last), MAX_PAGE)?.unwrap_or_default();
        }
    }
    Ok(Some((id, first.into_iter().map(Key::from).collect())))
}

/// Adds the time that a lease has left. `None`: it has ended meanwhile.
async fn describe(
    keyspace: &Keyspace,
    id: LeaseId,
    mut keys: Vec<Key>,
    timeout: Duration,
) -> Result<Option<LeaseInfo>, ReadError> {
    let time = match keyspace.lease_time(id, timeout).await {
        Err(ReadError::Rejected(Rejection::NoLease(_))) => return Ok(None),
        time => time?,
    };
    let more = keys.len() > SHOWN_KEYS;
    keys.truncate(SHOWN_KEYS);
    let next = keys.last().filter(|_| more).cloned();
    Ok(Some(LeaseInfo { id, ttl: Span(time.ttl), remaining_ms: time.remaining.as_millis() as u64, keys, next }))
}

fn scan(
    reader: &Reader,
    keys: &KeySet,
    after: Option<&[u8]>,
    mut visit: impl FnMut(KeyRow<'_>),
) -> Result<(), ReadError> {
    for range in keys.ranges() {
        reader.moment(None)?.scan(&range, after, |row| {
            visit(row);
            Ok(Continue(()))
        })?;
    }
    Ok(())
}
