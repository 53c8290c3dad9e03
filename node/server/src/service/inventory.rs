//! Overviews of the stored data: sizes by prefix, leases and locks. Each overview covers only the keys that the caller
//! may see.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow::{Break, Continue};
use std::time::Duration;

use bytes::Bytes;
use muster_api::Key;
use muster_api::kv::MAX_PAGE;
use muster_api::lease::{HeldLock, LOCKS, LeaseInfo, LeasePage, ListedHolder, LockPage, lock_of, parse_lock_key};
use muster_api::quantity::Span;
use muster_api::usage::{DataSize, KeyGroup, MAX_ROWS, Usage};
use muster_store::model::kv::keys::KeySet;
use muster_store::model::tally::{Amount, Tally, directory_prefix_lengths};
use muster_store::model::{Cursor, Freshness, Keys, LeaseId, ReadError};
use muster_store::state::{KeyRow, Reader};
use tokio::time::{Instant, sleep};

use super::kv::Keyspace;
use super::lock_limit::{LockLimit, count_holders};
use super::ring::{Ring, RingError};

/// The number of keys that a lease listing shows for each lease.
const SHOWN_KEYS: usize = 3;

/// A page of locks ends early once it has this many contenders in memory, because one lock can have many holders.
const MAX_LISTED_CONTENDERS: usize = 4 * MAX_PAGE;

/// Group names are truncated to this many bytes after the prefix.
const MAX_GROUP_NAME: usize = 1_024;

/// One step of a scan of `/kv` reads this many keys, which takes a few milliseconds and bounds its memory.
const KEYS_PER_STEP: usize = 4_096;
/// The same for the events of the history.
const EVENT_BYTES_PER_STEP: usize = 1 << 20;

/// A long scan works for this time and then pauses as long, so that it takes at most half of a core.
const SCAN_INTERVAL: Duration = Duration::from_millis(50);

/// Aggregates key counts and sizes by directory, `depth` levels below a prefix.
///
/// A count reads no single snapshot, so a key that is written or deleted meanwhile may or may not be counted.
///
/// A full [`Tally`] drops its smallest groups, and a group that returns starts again at zero. So if the amounts of a
/// group do not arrive together, the groups that are left at the end are counted a second time.
#[derive(Debug)]
pub struct UsageCounter {
    grouping: Grouping,
    groups: Tally<Option<Vec<u8>>, DataSize>,
    total: DataSize,
    /// During the second count, the groups that it covers.
    recounted: Option<BTreeSet<Vec<u8>>>,
}

#[derive(Debug, Clone)]
struct Grouping {
    prefix: Key,
    depth: usize,
}

/// The result of one step of a scan of `/kv`.
#[derive(Default)]
struct ScanStep<P> {
    groups: Vec<(Vec<u8>, DataSize)>,
    /// Where the next step begins, or `None` at the end.
    next: Option<P>,
}

type CountStep<P> = fn(&Grouping, &Reader, &KeySet, Option<P>) -> Result<ScanStep<P>, ReadError>;

/// Makes a long scan pause regularly.
struct Pacer {
    working_since: Instant,
}

impl UsageCounter {
    /// Creates a counter that groups the keys `depth` levels below `prefix`. `depth` must be at least 1.
    pub fn new(prefix: Key, depth: usize) -> Self {
        Self {
            grouping: Grouping { prefix, depth },
            groups: Tally::default(),
            total: DataSize::default(),
            recounted: None,
        }
    }

    /// Counts the keys and bytes in this node's copy of `/kv`, without loading large values. With `with_history`, also
    /// counts the kept versions and the history.
    pub async fn count_kv_usage(
        mut self,
        keyspace: &Keyspace,
        readable: KeySet,
        with_history: bool,
    ) -> Result<Usage, ReadError> {
        let keys = readable.intersect(&Keys::Prefix(self.grouping.prefix.clone().into()));
        if !with_history {
            // The keys of a group are adjacent, so one count is exact.
            self.count_in_steps(keyspace, &keys, Grouping::count_first_keys).await?;
            return Ok(self.into_usage());
        }
        self.count_with_history(keyspace, &keys).await?;
        if let Some(groups) = self.begin_recount() {
            let in_group = |group: &Vec<u8>| keys.clone().intersect(&Keys::Prefix(group.clone().into()));
            let keys = KeySet::union_of_sets(&Vec::from_iter(groups.iter().map(in_group)));
            self.count_with_history(keyspace, &keys).await?;
        }
        Ok(self.into_usage())
    }

    async fn count_with_history(&mut self, keyspace: &Keyspace, keys: &KeySet) -> Result<(), ReadError> {
        self.count_in_steps(keyspace, keys, Grouping::count_first_keys).await?;
        self.count_in_steps(keyspace, keys, Grouping::count_first_kept_lists).await?;
        self.count_in_steps(keyspace, keys, Grouping::count_last_events).await
    }

    /// Calls `count` on one snapshot after the other. It gets the position at which its previous step has ended.
    async fn count_in_steps<P: Clone + Send + Sync + 'static>(
        &mut self,
        keyspace: &Keyspace,
        keys: &KeySet,
        count: CountStep<P>,
    ) -> Result<(), ReadError> {
        let mut position = None;
        let mut pacer = Pacer::new();
        loop {
            let (grouping, keys) = (self.grouping.clone(), keys.clone());
            let read = move |reader: &Reader| count(&grouping, reader, &keys, position.clone());
            let step = keyspace.read_local_snapshot(read).await?.data;
            for (group, stored) in step.groups {
                self.add(group, stored);
            }
            position = step.next;
            if position.is_none() {
                return Ok(());
            }
            pacer.pause_if_due().await;
        }
    }

    /// Counts the keys and bytes in the ring. This scans every record, because hashing scatters the keys of a prefix.
    pub async fn count_ring_usage(mut self, ring: &Ring, readable: KeySet) -> Result<Usage, RingError> {
        let keys = readable.intersect(&Keys::Prefix(self.grouping.prefix.clone().into()));
        if keys.is_empty() {
            return Ok(self.into_usage());
        }
        self.count_ring_records(ring, &keys).await?;
        if self.begin_recount().is_some() {
            self.count_ring_records(ring, &keys).await?;
        }
        Ok(self.into_usage())
    }

    async fn count_ring_records(&mut self, ring: &Ring, keys: &KeySet) -> Result<(), RingError> {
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
        Ok(())
    }

    /// Starts the second count if groups were dropped, and returns the groups to count. They all fit into the tally.
    fn begin_recount(&mut self) -> Option<&BTreeSet<Vec<u8>>> {
        if !self.groups.has_merged_groups() {
            return None;
        }
        let rows = std::mem::take(&mut self.groups).into_rows();
        Some(self.recounted.insert(rows.into_iter().filter_map(|(group, _)| group).collect()))
    }

    fn add(&mut self, group: Vec<u8>, stored: DataSize) {
        match &self.recounted {
            None => self.total.add(stored),
            Some(groups) if groups.contains(&group) => {}
            Some(_) => return,
        }
        self.groups.add(Some(group), stored);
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
    fn count_first_keys(
        &self,
        reader: &Reader,
        keys: &KeySet,
        start: Option<Bytes>,
    ) -> Result<ScanStep<Bytes>, ReadError> {
        let mut step = ScanStep::default();
        let mut counted = 0;
        for range in keys_from(keys, start).ranges() {
            reader.view_at_revision(None)?.scan(&range, None, |row| {
                if counted == KEYS_PER_STEP {
                    step.next = Some(Bytes::copy_from_slice(row.key));
                    return Ok(Break(()));
                }
                counted += 1;
                step.add(self.group_of(row.key), size_of_key(row.key, row.value_len()));
                Ok(Continue(()))
            })?;
            if step.next.is_some() {
                break;
            }
        }
        Ok(step)
    }

    /// Like [`Self::count_first_keys`], for their kept versions.
    fn count_first_kept_lists(
        &self,
        reader: &Reader,
        keys: &KeySet,
        start: Option<Bytes>,
    ) -> Result<ScanStep<Bytes>, ReadError> {
        let mut step = ScanStep::default();
        let mut counted = 0;
        for range in keys_from(keys, start).ranges() {
            reader.scan_kept_sizes(&range, |key, versions, kept_bytes| {
                if counted >= KEYS_PER_STEP {
                    step.next = Some(Bytes::copy_from_slice(key));
                    return Break(());
                }
                counted += versions;
                step.add(self.group_of(key), DataSize { kept_bytes, ..DataSize::default() });
                Continue(())
            })?;
            if step.next.is_some() {
                break;
            }
        }
        Ok(step)
    }

    /// Counts as many events of `keys` as one step allows, from the position `before` backwards.
    fn count_last_events(
        &self,
        reader: &Reader,
        keys: &KeySet,
        before: Option<Cursor>,
    ) -> Result<ScanStep<Cursor>, ReadError> {
        let mut step = ScanStep::default();
        let prefix = Keys::Prefix(self.prefix.clone().into());
        step.next = reader.scan_history_sizes(&prefix, before, EVENT_BYTES_PER_STEP, |key, history_bytes| {
            if keys.contains(key) {
                step.add(self.group_of(key), DataSize { history_bytes, ..DataSize::default() });
            }
        })?;
        Ok(step)
    }
}

impl<P> ScanStep<P> {
    fn add(&mut self, group: &[u8], stored: DataSize) {
        match self.groups.last_mut() {
            Some((last, sum)) if last == group => sum.add(stored),
            Some(_) | None => self.groups.push((group.to_vec(), stored)),
        }
    }
}

fn keys_from(keys: &KeySet, start: Option<Bytes>) -> KeySet {
    keys.clone().intersect(&Keys::Range { start: start.unwrap_or_default(), end: None })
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
    DataSize { keys: 1, bytes: (key.len() + value_len) as u64, ..DataSize::default() }
}

/// Lists the locks in this node's copy of `/kv`. etcd's clients may create locks under any prefix, but the key of a lock
/// has a granted lease, so only the keys of those leases are searched, and those under [`LOCKS`].
pub async fn list_locks(
    keyspace: &Keyspace,
    readable: KeySet,
    after: Key,
    limit: usize,
) -> Result<LockPage, ReadError> {
    let list = move |reader: &Reader| {
        let mut locks: BTreeMap<Key, LockQueue> = BTreeMap::new();
        let mut contenders = 0;
        // The prefix of the first lock that does not fit on the page.
        let mut end: Option<Key> = None;
        let view = reader.view_at_revision(None)?;
        let mut add_contender = |prefix: &[u8], key: &[u8], lease: LeaseId| {
            let is_on_page = prefix > after.as_bytes() && end.as_ref().is_none_or(|end| prefix < end.as_bytes());
            if !is_on_page || !readable.contains(key) {
                return Ok(());
            }
            view.scan(&Keys::One(Bytes::copy_from_slice(key)), None, |row| {
                let queue = locks.entry(prefix.into()).or_default();
                contenders -= queue.front.len();
                queue.add(read_contender(&row, lease)?);
                contenders += queue.front.len();
                Ok(Continue(()))
            })?;
            while (locks.len() > limit || contenders > MAX_LISTED_CONTENDERS)
                && let Some((prefix, queue)) = locks.pop_last()
            {
                contenders -= queue.front.len();
                end = Some(prefix);
            }
            Ok(())
        };
        reader.visit_leased_keys(|lease, key| {
            lock_of(key, Some(lease)).map_or(Ok(()), |prefix| add_contender(prefix, key, lease))
        })?;
        // A key that was overwritten without its lease holds its lock forever, so an operator needs to see it.
        view.scan(&Keys::Prefix(LOCKS.into()), None, |row| {
            if let Some((prefix, lease)) = parse_lock_key(row.key)
                && lock_of(row.key, row.without_value().lease).is_none()
            {
                add_contender(prefix, row.key, lease)?;
            }
            Ok(Continue(()))
        })?;
        let next = end.and(locks.keys().next_back().cloned());
        let locks = locks.into_iter().filter_map(|(prefix, queue)| queue.into_held_lock(prefix.as_bytes())).collect();
        Ok(LockPage { locks, next })
    };
    Ok(keyspace.read_local_snapshot(list).await?.data)
}

/// What a listing remembers of a lock's contenders, which it finds in no particular order.
#[derive(Default)]
struct LockQueue {
    /// The holders so far, oldest first, and the first waiter. That waiter keeps all newer contenders waiting.
    front: Vec<(ListedHolder, LockLimit)>,
    /// The number of all contenders.
    len: u64,
}

impl LockQueue {
    fn add(&mut self, contender: (ListedHolder, LockLimit)) {
        let position = self.front.partition_point(|(older, _)| older.token < contender.0.token);
        self.front.insert(position, contender);
        self.front.truncate(self.count_holders() + 1);
        self.len += 1;
    }

    fn count_holders(&self) -> usize {
        count_holders(self.front.iter().map(|(_, limit)| *limit))
    }

    fn into_held_lock(mut self, prefix: &[u8]) -> Option<HeldLock> {
        let path = prefix.strip_suffix(b"/")?;
        let escaped_name = str::from_utf8(path).ok().and_then(|path| path.strip_prefix(LOCKS));
        let name = escaped_name.and_then(|name| Key::from_path(name).ok()).unwrap_or_else(|| path.into());
        self.front.truncate(self.count_holders());
        let limit = self.front.iter().map(|(_, limit)| limit.get()).min()?;
        let waiting = self.len - self.front.len() as u64;
        let mut holders = self.front.into_iter().map(|(holder, _)| holder);
        let ListedHolder { key, token, lease } = holders.next()?;
        Some(HeldLock { name, key, token, lease, limit, other_holders: holders.collect(), waiting })
    }
}

/// Returns the contender whose key is in `row`, and its limit.
fn read_contender(row: &KeyRow<'_>, lease: LeaseId) -> Result<(ListedHolder, LockLimit), ReadError> {
    // Reading the content type also loads the value, so skip it for the locks that cannot have a limit.
    let content_type = if row.key.starts_with(LOCKS.as_bytes()) { row.read()?.content_type } else { None };
    let holder = ListedHolder { key: row.key.into(), token: row.without_value().create_revision, lease };
    Ok((holder, LockLimit::from_content_type(content_type.as_deref())))
}

/// Selects the leases of a listing.
#[derive(Debug)]
pub struct LeaseFilter {
    /// A lease is listed only if all of its keys are among these.
    pub visible: KeySet,
    /// Whether to leave out the leases of keys with a TTL.
    pub granted_only: bool,
    /// Whether to include the leases without keys.
    pub with_empty: bool,
}

/// Lists the leases in this node's copy of `/kv`, and asks the leader for their remaining time.
pub async fn list_leases(
    keyspace: &Keyspace,
    filter: LeaseFilter,
    after: Option<LeaseId>,
    limit: usize,
    timeout: Duration,
) -> Result<LeasePage, ReadError> {
    let select = move |reader: &Reader| {
        let read = |id: Result<_, _>| read_lease_if_visible(reader, id?, &filter);
        let ids: &mut dyn Iterator<Item = _> =
            if filter.granted_only { &mut reader.granted_lease_ids(after) } else { &mut reader.lease_ids(after) };
        let visible = ids.filter_map(|id| read(id).transpose());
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
    filter: &LeaseFilter,
) -> Result<Option<(LeaseId, Vec<Key>)>, ReadError> {
    let first = reader.list_lease_keys(id, None, SHOWN_KEYS + 1)?.unwrap_or_default();
    if first.is_empty() && !filter.with_empty {
        return Ok(None);
    }
    if filter.visible != KeySet::union_of([&Keys::ALL]) {
        let mut page = first.clone();
        while let Some(last) = page.last() {
            if !page.iter().all(|key| filter.visible.contains(key)) {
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

    #[test]
    fn the_holders_of_a_lock_do_not_depend_on_the_order_of_the_scan() {
        let limits = [3, 3, 1, 3, 3];
        for order in [[0, 1, 2, 3, 4], [4, 3, 2, 1, 0], [3, 0, 4, 1, 2], [2, 4, 0, 3, 1]] {
            let mut queue = LockQueue::default();
            for token in order {
                let holder = ListedHolder { key: "key".into(), token, lease: "1".parse().unwrap() };
                queue.add((holder, LockLimit::new(limits[token as usize]).unwrap()));
            }
            let lock = queue.into_held_lock(b"_locks/job/").unwrap();
            let tokens = Vec::from_iter(lock.holders().map(|holder| holder.token));
            assert_eq!((tokens, lock.limit, lock.waiting), (vec![0, 1], 3, 3), "{order:?}");
        }
    }

    #[test]
    fn every_row_is_exact_although_the_amounts_of_its_group_are_scattered() {
        // Each of three passes has an amount for each group, and only the last pass shows which groups are large.
        let count = |counter: &mut UsageCounter| {
            for pass in 0..3 {
                for group in 0..3_000_u64 {
                    let stored = DataSize { keys: 1, bytes: if pass == 2 { group } else { 1 }, ..DataSize::default() };
                    counter.add(group.to_string().into(), stored);
                }
            }
        };
        let mut counter = UsageCounter::new(Key::default(), 1);
        count(&mut counter);
        assert!(counter.begin_recount().is_some());
        count(&mut counter);
        let Usage { groups, total } = counter.into_usage();
        assert_eq!((groups.len(), total.keys), (MAX_ROWS, 9_000));
        for (row, group) in groups.iter().zip((0..3_000).rev()) {
            assert_eq!((row.prefix.to_string(), row.stored.keys, row.stored.bytes), (group.to_string(), 3, group + 2));
        }
    }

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
