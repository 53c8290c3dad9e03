//! The ring keyspace on this node's disk: the record of each key, in an engine with a log of its own.
//!
//! ```text
//! merge(key, record) ──> batch ──> log: one write and one sync ──> engine ──> answered, and readable
//! ```
//!
//! - A record is only ever merged with another one, so the order of two merges does not matter.
//! - Readers see what is on the disk. A crash loses nothing that was answered or read.
//! - Rows are sorted by the hash of their keys, so the keys of a slot are neighbours. Further lists have the keys with a
//!   value in alphabetical order, and the tombstones and expiring values by their timestamps.

mod journal;
mod member;
mod ranges;
mod rows;
mod scanner;
mod space;
mod sweeps;
#[cfg(test)]
pub(super) mod tests;

use std::collections::HashMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use muster_cluster::world::spawn_blocking;
use muster_ring_core::layout::MIN_RANGES;
use muster_ring_core::recent::MAX_WRITES;
use muster_ring_core::{Attempt, HashRange, NodeNumber, Recall, Recent, Record};
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::sync::{OwnedMutexGuard, SetOnce, mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use self::journal::{Batch, Merged};
pub use self::member::RingMember;
use self::ranges::RangeSum;
pub use self::ranges::{Versions, range_digest};
pub use self::rows::RingKey;
use self::rows::{KEY, list_rows, listed};
use self::scanner::Scanner;
pub(super) use self::space::RingSpace;
use super::disk::{DiskMonitor, DiskUser};
use super::log::Log;
use super::state::{Cache, Engine, Generation, StateError, Untidy};
use super::{OpenError, StorageOptions, in_place};
use crate::memory;
use crate::model::ReadError;
use crate::storage::disk_reads::{DiskReads, OnDisk};

/// 64 MiB: if more than this waits for the disk, further merges are refused.
const MAX_WAITING: usize = 64 << 20;
/// A read of the tables fails after 2 s, so that `/metrics` and lists answer while the disk hangs.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// The records. Share it in an [`Arc`].
pub struct RingStore {
    shared: Arc<StoreShared>,
    /// The number of the member. Unlike `member`, it never waits for the disk.
    pub number: NodeNumber,
    member: Mutex<RingMember>,
    /// Wakes the task that writes the batches. The task ends when this is dropped.
    wake: mpsc::Sender<()>,
    writing: JoinHandle<()>,
    scanner: Scanner,
    reads: Arc<DiskReads<StoreShared>>,
}

struct StoreShared {
    dir: PathBuf,
    log: Log,
    generation: Generation,
    cache: Cache,
    /// The zero of the clock of [`Recent`].
    recalls_since: Instant,
    waiting: Mutex<Waiting>,
    /// Held while the rows of records change in the engine.
    committing: Mutex<()>,
    /// Older deletes are dropped.
    horizon: AtomicU64,
    is_shortening: AtomicBool,
    /// Whether a crash would bring back records that were removed.
    has_removed: AtomicBool,
    /// After a failed write, nothing is stored any more.
    failure: Arc<SetOnce<Failure>>,
    /// Released after the files are closed.
    _in_use: OwnedMutexGuard<()>,
}

/// Why no record can be stored any more.
#[derive(Debug)]
pub struct Failure {
    /// The first error.
    pub error: StateError,
    /// Whether the reason is a full disk.
    pub is_full: bool,
}

/// A range of hashes: the first one, and the first one after it; `None`: it has no end.
pub(crate) type Hashes = (u64, Option<u64>);

/// Merges that are not applied yet, and everything that changes together with them.
struct Waiting {
    /// The index of the next entry in the log.
    next: u64,
    batch: Batch,
    /// The bytes of the previous batch, while it is being written.
    writing_bytes: usize,
    /// By key, the last record and its index.
    records: HashMap<RingKey, (u64, Record)>,
    /// One sum for each [`HashRange`].
    digests: Vec<RangeSum>,
    /// How often the digests were discarded.
    discards: u64,
    recent: Recent,
    untidy: Untidy,
}

impl Waiting {
    fn replace(&mut self, key: &RingKey, before: u64, after: u64) {
        let range = HashRange::of(key.hash(), self.digests.len());
        if let Some(sum) = self.digests.get_mut(range.number) {
            sum.replace(before, after);
        }
    }
}

/// Ends when a record is on the disk and readable. The record gets there also if this is dropped.
#[derive(Debug)]
pub struct Merging(Option<oneshot::Receiver<Result<(), StateError>>>);

impl Future for Merging {
    type Output = Result<(), StateError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let Some(done) = &mut self.0 else { return Poll::Ready(Ok(())) };
        Pin::new(done).poll(context).map(|result| result.unwrap_or_else(|_| Err(closed())))
    }
}

/// This node's decision on an offer.
#[derive(Debug)]
pub enum Offer {
    /// The copy is being stored.
    Taken(Merging),
    /// The offered copy does not cover this node's record, or the write is not new here.
    Refused(Record, Recall),
}

impl RingStore {
    /// Opens the records in `dir` for a member, or creates the folder. `in_use` stays locked until they are closed. A
    /// failed write sets `failure`. Must be called within a tokio runtime. Blocks.
    ///
    /// The node has seen no write after `closed_since`. So it may vote for a repeated write that was first sent later.
    ///
    /// # Errors
    /// When the files cannot be used.
    pub(super) fn open(
        dir: &Path,
        member: RingMember,
        closed_since: Instant,
        options: &StorageOptions,
        disk: Arc<DiskMonitor>,
        in_use: OwnedMutexGuard<()>,
        failure: Arc<SetOnce<Failure>>,
    ) -> Result<Self, OpenError> {
        super::log::create_dir(dir).map_err(|error| OpenError::io("create", dir, error))?;
        // A full disk must not keep the records from being read.
        if RingMember::read(dir) != Ok(Some(member)) {
            member.write(dir).map_err(|error| OpenError::io("write", dir, error))?;
        }
        let log = Log::open_on(&dir.join("log"), options.segment_bytes, disk, DiskUser::Ring)?;
        let generation = Generation::open_current(&dir.join("state"), options.cache_bytes)?;
        let is_new = log.bounds().last.is_none();
        let shared = StoreShared {
            dir: dir.to_owned(),
            log,
            generation,
            cache: Cache::new(Engine::row_cache_bytes(options.cache_bytes)),
            recalls_since: closed_since,
            waiting: Mutex::new(Waiting {
                next: 0,
                batch: Batch::default(),
                writing_bytes: 0,
                records: HashMap::new(),
                digests: vec![RangeSum { is_complete: is_new, ..RangeSum::default() }; MIN_RANGES],
                discards: 0,
                untidy: Untidy::default(),
                recent: Recent::with_limit(Duration::ZERO, memory::fit(MAX_WRITES)),
            }),
            committing: Mutex::default(),
            horizon: AtomicU64::new(0),
            is_shortening: AtomicBool::new(false),
            has_removed: AtomicBool::new(false),
            failure,
            _in_use: in_use,
        };
        shared.replay().map_err(|error| OpenError::Corrupt(error.0))?;
        let scanner = Scanner::start().map_err(|error| OpenError::io("start a thread for", dir, error))?;
        let shared = Arc::new(shared);
        let (wake, woken) = mpsc::channel(1);
        let writing = tokio::spawn(journal::run(shared.clone(), woken));
        let reads = DiskReads::new(shared.clone());
        Ok(Self { reads, shared, number: member.number, member: Mutex::new(member), wake, writing, scanner })
    }

    /// Closes the files, once everything that was merged is applied.
    pub async fn close(self) {
        drop(self.wake);
        let _: Result<_, _> = self.writing.await;
    }

    /// The member that the records belong to.
    pub fn member(&self) -> RingMember {
        *self.member.lock()
    }

    /// Changes the notes about the member. They are on the disk when this returns. Blocks.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn note(&self, change: impl FnOnce(&mut RingMember)) -> Result<(), StateError> {
        let mut member = self.member.lock();
        let mut changed = *member;
        change(&mut changed);
        if changed != *member {
            let dir = &self.shared.dir;
            changed.write(dir).map_err(|error| StateError(format!("{}: {error}", dir.display())))?;
            *member = changed;
        }
        Ok(())
    }

    /// Has a thread read the record of a key into the caches. Call this before the methods that read or merge the key.
    /// Otherwise they wait for the disk on the caller's thread, and under a lock that all requests need.
    /// Returns the bytes that it has read; 0: the record was in memory.
    ///
    /// # Errors
    /// When the disk fails or hangs.
    pub async fn load(&self, key: &RingKey) -> Result<usize, StateError> {
        if self.shared.cache.get(&key.0).is_ok() || !self.shared.generation.engine()?.needs_disk(&key.0) {
            return Ok(0);
        }
        // The box keeps the future of each request small.
        Box::pin(self.reads.get(&key.0, Instant::now() + READ_TIMEOUT)).await.map_err(failed)
    }

    /// Reads the tables on a thread.
    async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&StoreShared) -> Result<T, StateError> + Send + 'static,
    ) -> Result<T, StateError> {
        self.reads.run(Instant::now() + READ_TIMEOUT, |shared| Ok(read(shared)?)).await.map_err(failed)
    }

    /// The record of a key, as far as it is on the disk. An unknown key has the default record.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn get(&self, key: &RingKey) -> Result<Record, StateError> {
        self.shared.get(key)
    }

    /// The record of a key, including merges that are not on the disk yet.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn latest(&self, key: &RingKey) -> Result<Record, StateError> {
        self.shared.latest(&self.shared.waiting.lock(), key)
    }

    /// Returns the latest record and what this node knows about a write. With `votes`, it also [votes](Recent::vote).
    ///
    /// # Errors
    /// When the disk fails.
    pub fn recall(&self, key: &RingKey, attempt: Attempt, votes: bool) -> Result<(Record, Recall), StateError> {
        let mut waiting = self.shared.waiting.lock();
        let now = self.shared.recalls_since.elapsed();
        let record = self.shared.latest(&waiting, key)?;
        Ok((record, if votes { waiting.recent.vote(attempt, now) } else { waiting.recent.recall(attempt, now) }))
    }

    /// Merges a record into that of a key. [`Self::latest`] knows it when this returns.
    ///
    /// # Errors
    /// When the disk fails, is full, or is too slow. Nothing has changed then.
    pub fn merge(&self, key: RingKey, record: &Record) -> Result<Merging, StateError> {
        let mut waiting = self.shared.waiting.lock();
        let own = self.shared.latest(&waiting, &key)?;
        self.shared.check_space(&waiting, &own, record)?;
        self.add(&mut waiting, key, own, record)
    }

    /// Like [`Self::merge`], for a request that would fail otherwise. It may use a part of a full disk's reserve.
    ///
    /// # Errors
    /// The errors of [`Self::merge`].
    pub fn merge_needed(&self, key: RingKey, record: &Record) -> Result<Merging, StateError> {
        if !self.shared.has_reserve(record) {
            return self.merge(key, record);
        }
        let mut waiting = self.shared.waiting.lock();
        let own = self.shared.latest(&waiting, &key)?;
        self.add(&mut waiting, key, own, record)
    }

    /// Like [`Self::merge`], but only if the record covers everything that this node has, and if its write is new here.
    ///
    /// # Errors
    /// The errors of [`Self::merge`].
    pub fn offer(&self, key: RingKey, record: &Record, attempt: Attempt) -> Result<Offer, StateError> {
        let mut waiting = self.shared.waiting.lock();
        let own = self.shared.latest(&waiting, &key)?;
        let recall = waiting.recent.recall(attempt, self.shared.recalls_since.elapsed());
        if recall != Recall::New || !record.vector().covers_all(own.vector()) {
            return Ok(Offer::Refused(own, recall));
        }
        self.shared.check_space(&waiting, &own, record)?;
        self.add(&mut waiting, key, own, record).map(Offer::Taken)
    }

    /// Merges a record into the latest one, and adds the result to the batch.
    fn add(&self, waiting: &mut Waiting, key: RingKey, own: Record, record: &Record) -> Result<Merging, StateError> {
        let merging = self.change(waiting, key, own, |own| own.merge(record))?;
        waiting.recent.note(record, self.shared.recalls_since.elapsed());
        Ok(merging)
    }

    /// Changes the latest record, drops its old deletes, and adds the result to the batch.
    fn change(
        &self,
        waiting: &mut Waiting,
        key: RingKey,
        mut own: Record,
        change: impl FnOnce(&mut Record),
    ) -> Result<Merging, StateError> {
        if let Some(failure) = self.shared.failure.get() {
            return Err(failure.error.clone());
        }
        if waiting.batch.bytes > memory::fit(MAX_WAITING) {
            return Err(StateError(format!("{} MiB of the ring wait for the disk", waiting.batch.bytes >> 20)));
        }
        let before = key.digest(&own);
        let size = own.size();
        let expiry = own.next_expiry();
        let lists = list_rows(&key, &own);
        change(&mut own);
        own.forget_deletes(self.shared.horizon.load(Ordering::Relaxed));
        let after = key.digest(&own);
        let has_changed = after != before || own.next_expiry() != expiry;
        let is_waiting = has_changed || waiting.records.contains_key(&key);
        if has_changed {
            let index = waiting.next;
            waiting.batch.push(Merged::encode(index, key.clone(), &own, lists)?);
            waiting.next += 1;
            waiting.untidy.written += own.size();
            // A flush frees a large record, and a merge frees a small one.
            if self.shared.generation.engine()?.values().takes(size) {
                waiting.untidy.written += size;
            } else {
                waiting.untidy.replaced += size as u64;
            }
            waiting.replace(&key, before, after);
            waiting.records.insert(key, (index, own));
        }
        Ok(if is_waiting { self.after_batch(waiting) } else { Merging(None) })
    }

    /// Ends when the present batch is applied.
    fn after_batch(&self, waiting: &mut Waiting) -> Merging {
        if waiting.batch.waiters.is_empty() {
            // If the channel is full, the task wakes anyway.
            let _: Result<_, _> = self.wake.try_send(());
        }
        let (done, merging) = oneshot::channel();
        waiting.batch.waiters.push(done);
        Merging(Some(merging))
    }

    /// Whether there are no records.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn is_empty(&self) -> Result<bool, StateError> {
        let is_waiting = !self.shared.waiting.lock().records.is_empty();
        Ok(!is_waiting && self.shared.generation.engine()?.snapshot().prefix(&[KEY]).next().transpose()?.is_none())
    }

    /// Waits until everything that was merged before is readable.
    ///
    /// # Errors
    /// When the disk fails.
    pub async fn settle(&self) -> Result<(), StateError> {
        let merging = {
            let mut waiting = self.shared.waiting.lock();
            if waiting.records.is_empty() { Merging(None) } else { self.after_batch(&mut waiting) }
        };
        merging.await
    }

    /// Removes records that were handed off, except those with pending merges. Does nothing unless [`Self::digest`]
    /// has read their range, and it still has this digest. A crash may bring them back until
    /// [`Self::keep_removals`] has returned.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn remove(&self, range: HashRange, digest: u64, mut records: Versions) -> Result<(), StateError> {
        let engine = self.shared.generation.engine()?;
        let _alone = self.shared.committing.try_lock().unwrap_or_else(|| in_place(|| self.shared.committing.lock()));
        let mut waiting = self.shared.waiting.lock();
        if waiting.sum(range).known_digest() != Some(digest) {
            return Ok(());
        }
        records.retain(|key, _| !waiting.records.contains_key(key));
        let rows = records.keys().flat_map(|key| [(listed(key.key()), None), (key.0.to_vec(), None)]);
        engine.amend(&rows.collect())?;
        for (key, digest) in records {
            waiting.replace(&key, digest, 0);
            self.shared.cache.change(&key.0, None);
        }
        self.shared.has_removed.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Brings the removals to the disk. The log alone would restore the records.
    ///
    /// # Errors
    /// When the disk fails.
    pub async fn keep_removals(&self) -> Result<(), StateError> {
        if self.shared.has_removed.load(Ordering::Relaxed) {
            let shared = self.shared.clone();
            let flush = move || shared.generation.engine().and_then(|engine| engine.flush());
            spawn_blocking(flush).await.map_err(|error| StateError(error.to_string()))??;
            self.shared.has_removed.store(false, Ordering::Relaxed);
        }
        Ok(())
    }
}

impl OnDisk for StoreShared {
    type Found = usize;

    fn read_key(&self, key: &[u8]) -> Result<usize, ReadError> {
        Ok(self.row(key)?.map_or(0, |row| row.len()))
    }
}

impl StoreShared {
    /// The row of a key. The cache has an empty row for an absent key, so that a loaded key needs no second search.
    fn row(&self, key: &[u8]) -> Result<Option<Bytes>, StateError> {
        let read = || self.generation.engine()?.get(key).map(|row| Some(row.unwrap_or_default()));
        Ok(self.cache.get_or_read(key, read)?.filter(|row| !row.is_empty()))
    }

    fn get(&self, key: &RingKey) -> Result<Record, StateError> {
        let row = self.row(&key.0)?;
        row.map_or_else(|| Ok(Record::default()), |row| Ok(self.parse::<Record<&[u8]>>(&row)?.share(&row)))
    }

    fn latest(&self, waiting: &Waiting, key: &RingKey) -> Result<Record, StateError> {
        waiting.records.get(key).map_or_else(|| self.get(key), |(_, record)| Ok(record.clone()))
    }

    /// The summary for the stub of a large record is its digest. So comparisons of replicas read no large value.
    fn summarize(&self, name: &[u8], row: &Bytes) -> Result<Bytes, StateError> {
        let record = self.parse::<Record<&[u8]>>(row)?.share(row);
        Ok(RingKey(Bytes::copy_from_slice(name)).digest(&record).to_le_bytes().to_vec().into())
    }

    fn parse<'a, R: Deserialize<'a>>(&self, value: &'a [u8]) -> Result<R, StateError> {
        let unreadable = |_| StateError(format!("{}: a record cannot be read", self.generation.dir.display()));
        postcard::from_bytes(value).map_err(unreadable)
    }
}

fn failed(error: impl ToString) -> StateError {
    StateError(error.to_string())
}

fn closed() -> StateError {
    StateError("the ring's data is closed".to_owned())
}

impl fmt::Debug for RingStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RingStore").field("dir", &self.shared.generation.dir).finish_non_exhaustive()
    }
}
