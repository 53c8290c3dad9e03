//! Overviews of the stored data: sizes by prefix, leases and locks. Each overview covers only the keys that the caller
//! may read.

use std::collections::BTreeMap;
use std::ops::ControlFlow::{Break, Continue};
use std::time::Duration;

use bytes::Bytes;
use muster_api::Key;
use muster_api::kv::MAX_PAGE;
use muster_api::lease::{HeldLock, LOCKS, LeaseInfo, LeasePage, LockPage, lock_of};
use muster_api::quantity::Span;
use muster_api::usage::{DataSize, KeyGroup, MAX_ROWS, Usage};
use muster_store::model::kv::keys::KeySet;
use muster_store::model::tally::{Amount, Tally, directory_prefix_lengths};
use muster_store::model::{Freshness, Keys, LeaseId, ReadError};
use muster_store::state::{KeyRow, Reader};
use tokio::time::{Instant, sleep};

use super::kv::Keyspace;
use super::ring::{Ring, RingError};

/// The number of keys that a lease listing shows for each lease.
const SHOWN_KEYS: usize = 3;

/// Group names are truncated to this many bytes after the prefix.
const MAX_GROUP_NAME: usize = 1_024;

/// One step of a scan of `/kv` reads this many keys, which takes a few milliseconds and bounds its memory.
const KEYS_PER_STEP: usize = 4_096;

/// A long scan works for this time and then pauses as long, so that it takes at most half of a core.
const SCAN_INTERVAL: Duration = Duration::from_millis(50);

/// Aggregates key counts and sizes by directory, `depth` levels below a prefix.
///
/// A count reads no single snapshot, so a key that is written or deleted meanwhile may or may not be counted.
#[derive(Debug)]
pub struct UsageCounter {
    grouping: Grouping,
    groups: Tally<Option<Vec<u8>>, DataSize>,
    total: DataSize,
}

#[derive(Debug, Clone)]
struct Grouping {
    prefix: Key,
    depth: usize,
}

/// The result of one step of a scan of `/kv`.
#[derive(Default)]
struct ScanStep {
    groups: Vec<(Vec<u8>, DataSize)>,
    /// The first key of the next step, or `None` at the end.
    next: Option<Bytes>,
}

/// Makes a long scan pause regularly.
struct Pacer {
    working_since: Instant,
}

impl UsageCounter {
    /// Creates a counter that groups the keys `depth` levels below `prefix`. `depth` must be at least 1.
    pub fn new(prefix: Key, depth: usize) -> Self {
        Self { grouping: Grouping { prefix, depth }, groups: Tally::default(), total: DataSize::default() }
    }

    /// Counts the keys and bytes in this node's copy of `/kv`, without loading large values.
    pub async fn count_kv_usage(mut self, keyspace: &Keyspace, readable: KeySet) -> Result<Usage, ReadError> {
        let mut rest = readable.intersect(&Keys::Prefix(self.grouping.prefix.clone().into()));
        let mut pacer = Pacer::new();
        loop {
            let (grouping, keys) = (self.grouping.clone(), rest.clone());
            let step = keyspace.read_local_snapshot(move |reader| grouping.count_first_keys(reader, &keys)).await?.data;
            for (group, stored) in step.groups {
                self.add(group, stored);
            }
            let Some(start) = step.next else { return Ok(self.into_usage()) };
            rest = rest.intersect(&Keys::Range { start, end: None });
            pacer.pause_if_due().await;
        }
    }

    /// Counts the keys and bytes in the ring. This scans every record, because hashing scatters the keys of a prefix.
    pub async fn count_ring_usage(mut self, ring: &Ring, readable: KeySet) -> Result<Usage, RingError> {
        let keys = readable.intersect(&Keys::Prefix(self.grouping.prefix.clone().into()));
        if keys.is_empty() {
            return Ok(self.into_usage());
        }
        let mut scan = ring.start_scan(false).await?;
        let mut pacer = Pacer::new();
        while let Some(page) = scan.next_page().await? {
            for (key, mut record) in page {
                record.expire_values(ring.now_timestamp());
                if record.has_live_value() && keys.contains(&key) {
                    let values = record.versions().iter().flat_map(|version| &version.value);
                    let stored = size_of_key(&key, values.map(|value| value.len()).sum());
                    self.add(self.grouping.group_of(&key).to_vec(), stored);
                }
            }
            pacer.pause_if_due().await;
        }
        Ok(self.into_usage())
    }

    fn add(&mut self, group: Vec<u8>, stored: DataSize) {
        self.groups.add(Some(group), stored);
        self.total.add(stored);
    }

    fn into_usage(self) -> Usage {
        let named = |(prefix, stored): (Option<Vec<u8>>, _)| Some(KeyGroup { prefix: prefix?.into(), stored });
        Usage {
            groups: self.groups.into_rows().into_iter().filter_map(named).take(MAX_ROWS).collect(),
            total: self.total,
        }
    }
}

impl Grouping {
    fn group_of<'a>(&self, key: &'a [u8]) -> &'a [u8] {
        let start = self.prefix.as_bytes().len();
        let end = directory_prefix_lengths(key).filter(|end| *end > start).nth(self.depth - 1).unwrap_or(key.len());
        &key[..end.min(start + MAX_GROUP_NAME)]
    }

    /// Counts as many of `keys` as one step allows. The keys of a group are adjacent.
    fn count_first_keys(&self, reader: &Reader, keys: &KeySet) -> Result<ScanStep, ReadError> {
        let mut step = ScanStep::default();
        let mut counted = 0;
        for range in keys.ranges() {
            reader.view_at_revision(None)?.scan(&range, None, |row| {
                if counted == KEYS_PER_STEP {
                    step.next = Some(Bytes::copy_from_slice(row.key));
                    return Ok(Break(()));
                }
                counted += 1;
                let (group, stored) = (self.group_of(row.key), size_of_key(row.key, row.value_len()));
                match step.groups.last_mut() {
                    Some((last, sum)) if last == group => sum.add(stored),
                    Some(_) | None => step.groups.push((group.to_vec(), stored)),
                }
                Ok(Continue(()))
            })?;
            if step.next.is_some() {
                break;
            }
        }
        Ok(step)
    }
}

impl Pacer {
    fn new() -> Self {
        Self { working_since: Instant::now() }
    }

    async fn pause_if_due(&mut self) {
        if self.working_since.elapsed() >= SCAN_INTERVAL {
            sleep(SCAN_INTERVAL).await;
            self.working_since = Instant::now();
        }
    }
}

fn size_of_key(key: &[u8], value_len: usize) -> DataSize {
    DataSize { keys: 1, bytes: (key.len() + value_len) as u64 }
}

/// Lists the locks in this node's copy of `/kv`. etcd's clients may create locks under any prefix, but the key of a lock
/// always has a granted lease, so only the keys of those leases are searched.
pub async fn list_locks(
    keyspace: &Keyspace,
    readable: KeySet,
    after: Key,
    limit: usize,
) -> Result<LockPage, ReadError> {
    let list = move |reader: &Reader| {
        let mut locks: BTreeMap<Key, HeldLock> = BTreeMap::new();
        let mut more = false;
        let mut add_contender = |row: KeyRow<'_>| {
            let Some((prefix, contender)) = parse_lock_key(&row) else { return };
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
        };
        let view = reader.view_at_revision(None)?;
        reader.visit_leased_keys(|lease, key| {
            if lock_of(key, Some(lease)).is_none_or(|prefix| prefix <= after.as_bytes()) || !readable.contains(key) {
                return Ok(());
            }
            view.scan(&Keys::One(Bytes::copy_from_slice(key)), None, |row| {
                add_contender(row);
                Ok(Continue(()))
            })
        })?;
        let next = if more { locks.keys().next_back().cloned() } else { None };
        Ok(LockPage { locks: locks.into_values().collect(), next })
    };
    Ok(keyspace.read_local_snapshot(list).await?.data)
}

/// If `row` is a key in a lock's queue, returns the lock's prefix and a `HeldLock` that names this key as the holder.
fn parse_lock_key(row: &KeyRow<'_>) -> Option<(Key, HeldLock)> {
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

/// Lists the leases in this node's copy of `/kv`, and asks the leader for their remaining time.
pub async fn list_leases(
    keyspace: &Keyspace,
    readable: KeySet,
    after: Option<LeaseId>,
    limit: usize,
    timeout: Duration,
) -> Result<LeasePage, ReadError> {
    let select = move |reader: &Reader| {
        let read = |id: Result<_, _>| read_lease_if_visible(reader, id?, &readable);
        let visible = reader.lease_ids(after).filter_map(|id| read(id).transpose());
        visible.take(limit + 1).collect::<Result<Vec<_>, _>>()
    };
    let mut page = keyspace.read_with_freshness(None, Freshness::default(), timeout, select).await?.data;
    let more = page.len() > limit;
    page.truncate(limit);
    let next = if more { page.last().map(|(id, _)| *id) } else { None };
    let times = keyspace.fetch_lease_times(page.iter().map(|(id, _)| *id).collect(), Instant::now() + timeout).await?;
    let describe = |(id, mut keys): (LeaseId, Vec<Key>)| {
        // The lease may have ended in the meantime.
        let time = times.get(&id)?;
        let more = keys.len() > SHOWN_KEYS;
        keys.truncate(SHOWN_KEYS);
        let next = if more { keys.last().cloned() } else { None };
        Some(LeaseInfo { id, ttl: Span(time.ttl), remaining_ms: time.remaining.as_millis() as u64, keys, next })
    };
    Ok(LeasePage { leases: page.into_iter().filter_map(describe).collect(), next })
}

/// Returns a lease with its first keys, or `None` if the caller is not allowed to see it.
fn read_lease_if_visible(
    reader: &Reader,
    id: LeaseId,
    readable: &KeySet,
) -> Result<Option<(LeaseId, Vec<Key>)>, ReadError> {
    let first = reader.list_lease_keys(id, None, SHOWN_KEYS + 1)?.unwrap_or_default();
    if *readable != KeySet::union_of([&Keys::ALL]) {
        // Hide a lease without keys from users who may not read all keys, because anyone who learns its id can revoke
        // it.
        if first.is_empty() {
            return Ok(None);
        }
        let mut page = first.clone();
        while let Some(last) = page.last() {
            if !page.iter().all(|key| readable.contains(key)) {
                return Ok(None);
            }
            page = reader.list_lease_keys(id, Some(last), MAX_PAGE)?.unwrap_or_default();
        }
    }
    Ok(Some((id, first.into_iter().map(Key::from).collect())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_long_scan_pauses_and_then_for_half_of_its_time() {
        for (steps, pauses) in [(9, 0), (100, 10)] {
            let (began, step) = (Instant::now(), SCAN_INTERVAL / 10);
            let mut pacer = Pacer::new();
            for _ in 0..steps {
                tokio::time::advance(step).await;
                pacer.pause_if_due().await;
            }
            assert_eq!(began.elapsed(), steps * step + pauses * SCAN_INTERVAL);
        }
    }
}
