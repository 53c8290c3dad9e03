//! The local storage of the ring keyspace: one record per key, in an engine with its own write-ahead log.
//!
//! ```text
//! merge(key, record) ──> batch ──> log: one write and one fsync ──> engine ──> acknowledged and readable
//! ```
//!
//! - Records are only ever merged, so the order of two merges does not matter.
//! - Readers see only durable data, so a crash loses nothing that was acknowledged or read.
//! - Rows are sorted by key hash, so the keys of a slot are adjacent. Secondary indexes hold the live keys in
//!   lexicographic order, and the tombstones and expiring values in timestamp order.

mod journal;
mod member;
mod ranges;
mod repair;
mod rows;
mod scanner;
mod space;
mod sweeps;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::HashMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use muster_api::users::KeyspaceKind;
use muster_ring_core::layout::MIN_RANGES;
use muster_ring_core::recent::MAX_WRITES;
use muster_ring_core::{Attempt, DedupStatus, DedupToken, HashRange, NodeNumber, RecentWrites, Record};
use serde::Deserialize;
use tokio::sync::{OwnedMutexGuard, SetOnce, mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use self::journal::{Batch, EncodedMerge};
pub use self::member::{RingMember, RingProgress};
use self::ranges::RangeSummary;
pub use self::ranges::{KeyDigests, xor_key_digests};
pub use self::rows::RingKey;
use self::rows::{KEY, build_index_rows, live_key_row_name};
use self::scanner::Scanner;
pub(crate) use self::space::RingSpace;
use crate::disk::reads::{DiskReadable, DiskReads};
use crate::disk::{DiskMonitor, DiskUser};
use crate::engine::cache::Cache;
use crate::engine::{Engine, Rows};
use crate::error::StateError;
use crate::files::OpenError;
use crate::log::Log;
use crate::memory;
use crate::model::ReadError;
use crate::options::StorageOptions;
use crate::state::Generation;
use crate::threads::{Mutex, run_blocking_in_place, spawn_blocking};
use crate::values::CorruptValue;

/// The timeout for table reads, so that `/metrics` and key listings still respond while the disk is hung.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// This node's ring records. Share the store in an [`Arc`].
pub struct RingStore {
    shared: Arc<StoreShared>,
    /// This node's member number in the ring. The number is copied from `member`, so that readers need not take that
    /// lock, which is held during disk writes.
    pub number: NodeNumber,
    member: Mutex<RingMember>,
    entries_at_open: u64,
    /// Wakes the task that writes the batches. The task ends when this is dropped.
    wake: mpsc::Sender<()>,
    writing: JoinHandle<()>,
    scanner: Scanner,
    reads: Arc<DiskReads<StoreShared>>,
    /// The corrupt records that no other owner can restore.
    lost: Mutex<HashMap<RingKey, CorruptValue>>,
}

struct StoreShared {
    dir: PathBuf,
    log: Log,
    generation: Generation,
    cache: Cache,
    /// The zero point of the times in [`RecentWrites`], which remembers recent writes in order to detect retries.
    recent_writes_epoch: Instant,
    waiting: Mutex<MergeQueue>,
    /// Held while records are written to or removed from the engine.
    committing: Mutex<()>,
    /// The timestamp before which tombstones are no longer needed. Whenever a record changes, its older tombstones are
    /// removed.
    tombstone_horizon: AtomicU64,
    is_purging: AtomicBool,
    /// The length of the log at this process's last fsync, or 0 before the first one.
    durable_entries: AtomicU64,
    /// The number of the engine's last batch that has removed records. Removals are not logged, so a crash before the
    /// flush of that batch would undo them.
    last_removal: AtomicU64,
    /// Set by the first failed write. The store accepts no writes afterwards.
    failure: Arc<SetOnce<RingStoreFailure>>,
    /// Keeps another store from opening the same directory. Declared last, so that it is released after the files are
    /// closed.
    _in_use: OwnedMutexGuard<()>,
}

/// The reason why the store no longer accepts writes.
#[derive(Debug)]
pub struct RingStoreFailure {
    /// The first error.
    pub error: StateError,
    /// Whether the error was caused by a full disk.
    pub is_full: bool,
}

/// A half-open range of hashes. An end of `None` means unbounded.
pub type HashBounds = (u64, Option<u64>);

/// The changed records that have not been written to the engine yet. Also holds the digests and counters that must be
/// updated under the same lock.
struct MergeQueue {
    /// The index of the next entry in the log.
    next: u64,
    batch: Batch,
    /// The bytes of the previous batch, while it is being written.
    writing_bytes: usize,
    /// For each key with pending merges, the log index of the latest merge and the resulting record.
    records: HashMap<RingKey, (u64, Record)>,
    /// The digest and record count of each [`HashRange`], for anti-entropy.
    digests: Vec<RangeSummary>,
    /// How many times `digests` has been reset. A scan uses this to detect that its result is outdated.
    digest_resets: u64,
    recent: RecentWrites,
}

impl MergeQueue {
    fn update_range_digest(&mut self, key: &RingKey, before: u64, after: u64) {
        let range = HashRange::containing(key.hash(), self.digests.len());
        if let Some(sum) = self.digests.get_mut(range.number) {
            sum.update_record_digest(before, after);
        }
    }
}

/// A future that resolves when a record is durable and readable. Dropping it does not cancel the write.
#[derive(Debug)]
pub struct MergeFuture(Option<oneshot::Receiver<Result<(), StateError>>>);

impl Future for MergeFuture {
    type Output = Result<(), StateError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let Some(done) = &mut self.0 else { return Poll::Ready(Ok(())) };
        Pin::new(done).poll(context).map(|result| result.unwrap_or_else(|_| Err(ring_store_closed_error())))
    }
}

/// The result of [`RingStore::merge_if_newer`].
#[derive(Debug)]
pub enum OfferResult {
    /// The offered record was accepted. The future resolves once it is durable.
    Accepted(MergeFuture),
    /// The offered record was refused, because it lacks versions that this node has, or because this node may have seen
    /// the same write before. The fields are this node's own record, and whether the node has seen the write.
    Refused(Record, DedupStatus),
}

impl RingStore {
    /// Opens or creates the store in `dir` for a member. `in_use` stays locked until the store is closed, and a failed
    /// write sets `failure`. Must be called within a tokio runtime. Blocks.
    ///
    /// `closed_since` is a time by which any previous store on this node had stopped receiving writes. The new store
    /// knows every write that this node has received since then, so it can tell whether such a write is a retry.
    ///
    /// # Errors
    /// When the files cannot be used.
    pub(crate) fn open(
        dir: &Path,
        member: RingMember,
        closed_since: Instant,
        options: &StorageOptions,
        disk: Arc<DiskMonitor>,
        in_use: OwnedMutexGuard<()>,
        failure: Arc<SetOnce<RingStoreFailure>>,
    ) -> Result<Self, OpenError> {
        crate::files::create_dir_durably(dir).map_err(|error| OpenError::io("create", dir, error))?;
        // Write the member file only if it has changed, so that the store can still be opened for reading on a full
        // disk.
        if RingMember::read(dir) != Ok(Some(member)) {
            member.write(dir).map_err(|error| OpenError::io("write", dir, error))?;
        }
        let log = crate::integrity::salvage::open_log(dir, KeyspaceKind::Ring, |path| {
            Log::open_with_monitor(path, options.segment_bytes, disk.clone(), DiskUser::Ring)
        })?;
        let generation = Generation::open_current(&dir.join("state"), options)?;
        let is_new = log.bounds().last.is_none();
        let shared = StoreShared {
            dir: dir.to_owned(),
            log,
            generation,
            cache: Cache::new(Engine::row_cache_bytes(options.cache_bytes), options.thresholds.medium_row_bytes),
            recent_writes_epoch: closed_since,
            waiting: Mutex::new(MergeQueue {
                next: 0,
                batch: Batch::default(),
                writing_bytes: 0,
                records: HashMap::new(),
                digests: vec![RangeSummary { is_complete: is_new, ..RangeSummary::default() }; MIN_RANGES],
                digest_resets: 0,
                recent: RecentWrites::new(
                    Duration::ZERO,
                    muster_cluster::world::random(),
                    memory::scale_to_memory_limit(MAX_WRITES),
                    options.thresholds.ring_write_retention,
                ),
            }),
            committing: Mutex::default(),
            tombstone_horizon: AtomicU64::new(0),
            is_purging: AtomicBool::new(false),
            durable_entries: AtomicU64::new(0),
            last_removal: AtomicU64::new(0),
            failure,
            _in_use: in_use,
        };
        shared.replay_log()?;
        let entries_at_open = shared.waiting.lock().next;
        let scanner = Scanner::start().map_err(|error| OpenError::io("start a thread for", dir, error))?;
        let shared = Arc::new(shared);
        let (wake, woken) = mpsc::channel(1);
        let writing = tokio::spawn(journal::run_batch_writer(shared.clone(), woken));
        let reads = DiskReads::new(shared.clone());
        Ok(Self {
            reads,
            shared,
            number: member.number,
            member: Mutex::new(member),
            entries_at_open,
            wake,
            writing,
            scanner,
            lost: Mutex::default(),
        })
    }

    /// Waits until all pending merges have been written to the engine, and then closes the files.
    pub async fn close(self) {
        drop(self.wake);
        let _: Result<_, _> = self.writing.await;
        // A maintenance thread keeps the files open until its merge has ended.
        if let Ok(engine) = self.shared.generation.engine() {
            engine.stop_table_merges();
        }
    }

    /// Returns this node's identity in the ring.
    pub fn member(&self) -> RingMember {
        *self.member.lock()
    }

    /// Returns where the log ended when the store was opened.
    pub fn progress_at_open(&self) -> RingProgress {
        RingProgress { member: self.number, entries: self.entries_at_open }
    }

    /// Returns how much of the log survives a power failure, or `None` if nothing was written since the store was opened.
    pub fn durable_progress(&self) -> Option<RingProgress> {
        let entries = self.shared.durable_entries.load(Ordering::Acquire);
        (entries > 0).then_some(RingProgress { member: self.number, entries })
    }

    /// Updates the member metadata. The change is durable when this returns. Blocks.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn update_member(&self, change: impl FnOnce(&mut RingMember)) -> Result<(), StateError> {
        let mut member = self.member.lock();
        let mut changed = *member;
        change(&mut changed);
        if changed != *member {
            let dir = &self.shared.dir;
            changed.write(dir).map_err(|error| StateError::Io(format!("{}: {error}", dir.display())))?;
            *member = changed;
        }
        Ok(())
    }

    /// Loads a key's record into the caches on a blocking thread. Call this before reading or merging the key, or the
    /// read or merge will wait for the disk on the caller's thread while holding a lock that all requests need. Returns
    /// the number of bytes read, which is 0 if the record was already in memory.
    ///
    /// # Errors
    /// When the disk fails or hangs.
    pub async fn load_into_cache(&self, key: &RingKey) -> Result<usize, StateError> {
        if self.shared.cache.get(&key.0).is_ok() || !self.shared.generation.engine()?.needs_disk_read(&key.0) {
            return Ok(0);
        }
        // The box keeps the future of each request small.
        Box::pin(self.reads.get(&key.0, Instant::now() + READ_TIMEOUT)).await.map_err(to_io_error)
    }

    /// Runs `read` on a blocking thread, and fails after [`READ_TIMEOUT`].
    async fn read_on_blocking_thread<T: Send + 'static>(
        &self,
        read: impl FnOnce(&StoreShared) -> Result<T, StateError> + Send + 'static,
    ) -> Result<T, StateError> {
        self.reads
            .run_with_deadline(Instant::now() + READ_TIMEOUT, |shared| Ok(read(shared)?))
            .await
            .map_err(to_io_error)
    }

    /// Returns the durable record of a key. An unknown key has the default record.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn get(&self, key: &RingKey) -> Result<Record, StateError> {
        self.shared.get(key)
    }

    /// Returns the record of a key, including merges that are not on disk yet.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn get_including_pending(&self, key: &RingKey) -> Result<Record, StateError> {
        self.shared.get_including_pending(&self.shared.waiting.lock(), key)
    }

    /// Returns the latest record of `key`, and whether this node has seen the write `attempt` before. If `votes` is
    /// set, this node also [votes](RecentWrites::vote_for_attempt) for this attempt. An owner votes for only one
    /// attempt of each write, so that a retried write is applied only once.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn get_with_retry_status(
        &self,
        key: &RingKey,
        attempt: Attempt,
        votes: bool,
    ) -> Result<(Record, DedupStatus), StateError> {
        let mut waiting = self.shared.waiting.lock();
        #[cfg(simulated)]
        let attempt = with_trusted_token(attempt, &waiting.recent);
        let now = self.shared.recent_writes_epoch.elapsed();
        let record = self.shared.get_including_pending(&waiting, key)?;
        Ok((
            record,
            if votes {
                waiting.recent.vote_for_attempt(attempt, now)
            } else {
                waiting.recent.dedup_status(attempt, now)
            },
        ))
    }

    /// Returns a token that later writes can present, see [`RecentWrites::issue_token`].
    pub fn issue_token(&self) -> DedupToken {
        self.shared.waiting.lock().recent.issue_token()
    }

    /// Merges a record into a key's stored record. The result is visible to [`Self::get_including_pending`] when this
    /// returns.
    ///
    /// # Errors
    /// When the disk fails, is full, or is too slow. The record is then unchanged.
    pub fn merge(&self, key: RingKey, record: &Record) -> Result<MergeFuture, StateError> {
        let mut waiting = self.shared.waiting.lock();
        let own = self.shared.get_including_pending(&waiting, &key)?;
        self.shared.check_disk_space(&waiting, &own, record)?;
        self.merge_into_batch(&mut waiting, key, own, record)
    }

    /// Like [`Self::merge`], but may use part of the reserve on a full disk. Use this only for merges that a client
    /// request depends on.
    ///
    /// # Errors
    /// The errors of [`Self::merge`].
    pub fn merge_using_reserved_disk_space(&self, key: RingKey, record: &Record) -> Result<MergeFuture, StateError> {
        if !self.shared.fits_in_disk_reserve(record) {
            return self.merge(key, record);
        }
        let mut waiting = self.shared.waiting.lock();
        let own = self.shared.get_including_pending(&waiting, &key)?;
        self.merge_into_batch(&mut waiting, key, own, record)
    }

    /// Like [`Self::merge`], but only if `record` includes every version that this node has for the key, and this node
    /// has not seen the write `attempt` before.
    ///
    /// # Errors
    /// The errors of [`Self::merge`].
    pub fn merge_if_newer(&self, key: RingKey, record: &Record, attempt: Attempt) -> Result<OfferResult, StateError> {
        let mut waiting = self.shared.waiting.lock();
        let own = self.shared.get_including_pending(&waiting, &key)?;
        #[cfg(simulated)]
        let attempt = with_trusted_token(attempt, &waiting.recent);
        let recall = waiting.recent.dedup_status(attempt, self.shared.recent_writes_epoch.elapsed());
        if recall != DedupStatus::New || !record.version_vector().covers_all(own.version_vector()) {
            return Ok(OfferResult::Refused(own, recall));
        }
        self.shared.check_disk_space(&waiting, &own, record)?;
        self.merge_into_batch(&mut waiting, key, own, record).map(OfferResult::Accepted)
    }

    /// Merges `record` into `own`, the key's latest record, and adds the result to the pending batch.
    fn merge_into_batch(
        &self,
        waiting: &mut MergeQueue,
        key: RingKey,
        own: Record,
        record: &Record,
    ) -> Result<MergeFuture, StateError> {
        let merging = self.update_record_in_batch(waiting, key, own, |own| own.merge(record))?;
        waiting.recent.record_stored_writes(record, self.shared.recent_writes_epoch.elapsed());
        Ok(merging)
    }

    /// Applies `change` to `own`, the key's latest record, removes its expired tombstones, and adds the result to the
    /// pending batch.
    fn update_record_in_batch(
        &self,
        waiting: &mut MergeQueue,
        key: RingKey,
        mut own: Record,
        change: impl FnOnce(&mut Record),
    ) -> Result<MergeFuture, StateError> {
        if self.shared.log.disk_monitor().state().has_deleted_ring_files {
            return Err(StateError::FilesDeleted);
        }
        if let Some(failure) = self.shared.failure.get() {
            return Err(failure.error.clone());
        }
        if waiting.batch.bytes > memory::RING_WRITES.bytes() {
            return Err(StateError::Overloaded { queued_bytes: waiting.batch.bytes });
        }
        let before = key.record_digest(&own);
        let size = own.size();
        let expiry = own.next_expiry();
        let lists = build_index_rows(&key, &own);
        change(&mut own);
        own.remove_old_tombstones(self.shared.tombstone_horizon.load(Ordering::Relaxed));
        let after = key.record_digest(&own);
        let has_changed = after != before || own.next_expiry() != expiry;
        let is_waiting = has_changed || waiting.records.contains_key(&key);
        if has_changed {
            let index = waiting.next;
            waiting.batch.push(EncodedMerge::encode(index, key.clone(), &own, lists)?);
            waiting.next += 1;
            // Report the replaced record, so that background maintenance knows when to free its space.
            if self.shared.generation.engine()?.value_log().should_store_row_of_len(size) {
                waiting.batch.garbage.unflushed_values += size as u64;
            } else if before != 0 {
                waiting.batch.garbage.rows += (key.0.len() + size) as u64;
            }
            waiting.update_range_digest(&key, before, after);
            waiting.records.insert(key, (index, own));
        }
        Ok(if is_waiting { self.subscribe_to_current_batch(waiting) } else { MergeFuture(None) })
    }

    /// Returns a future that resolves when the current batch has been applied.
    fn subscribe_to_current_batch(&self, waiting: &mut MergeQueue) -> MergeFuture {
        if waiting.batch.waiters.is_empty() {
            // If the channel is full, a wakeup is already pending.
            let _: Result<_, _> = self.wake.try_send(());
        }
        let (done, merging) = oneshot::channel();
        waiting.batch.waiters.push(done);
        MergeFuture(Some(merging))
    }

    /// Returns whether there are no records.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn is_empty(&self) -> Result<bool, StateError> {
        let is_waiting = !self.shared.waiting.lock().records.is_empty();
        Ok(!is_waiting && self.shared.generation.engine()?.snapshot().scan_prefix(&[KEY]).next().transpose()?.is_none())
    }

    /// Waits until all merges that began before this call are durable and readable.
    ///
    /// # Errors
    /// When the disk fails.
    pub async fn wait_for_merges(&self) -> Result<(), StateError> {
        let merging = {
            let mut waiting = self.shared.waiting.lock();
            if waiting.records.is_empty() { MergeFuture(None) } else { self.subscribe_to_current_batch(&mut waiting) }
        };
        merging.await
    }

    /// Removes records that were handed off to their new owners, except records with pending merges. Does nothing if
    /// the range has changed since the handoff, meaning that its digest no longer equals `digest`, or if
    /// [`Self::range_digest`] has not computed the digest yet. The removal is durable only after
    /// [`Self::persist_removals`] returns.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn remove_handed_off(&self, range: HashRange, digest: u64, mut records: KeyDigests) -> Result<(), StateError> {
        let engine = self.shared.generation.engine()?;
        let _alone = self
            .shared
            .committing
            .try_lock()
            .unwrap_or_else(|| run_blocking_in_place(|| self.shared.committing.lock()));
        let mut waiting = self.shared.waiting.lock();
        if waiting.range_summary(range).known_digest() != Some(digest) {
            return Ok(());
        }
        records.retain(|key, _| !waiting.records.contains_key(key));
        let rows = records.keys().flat_map(|key| [(live_key_row_name(key.key()), None), (key.0.to_vec(), None)]);
        let rows = Rows::from_iter(rows);
        engine.add_garbage_of_removed_rows(rows.len());
        engine.commit_without_log_entry(&rows)?;
        for (key, digest) in records {
            waiting.update_range_digest(&key, digest, 0);
            self.shared.cache.set_or_remove(&key.0, None);
        }
        self.shared.last_removal.store(engine.committed_batches(), Ordering::Relaxed);
        Ok(())
    }

    /// Flushes the engine to make removals durable, because they are not written to the log.
    ///
    /// # Errors
    /// When the disk fails.
    pub async fn persist_removals(&self) -> Result<(), StateError> {
        if self.shared.last_removal.load(Ordering::Relaxed) > self.shared.generation.engine()?.flushed_batches() {
            let shared = self.shared.clone();
            let flush = move || shared.generation.engine().and_then(|engine| engine.flush());
            spawn_blocking(flush).await.map_err(|error| StateError::TaskFailed(error.to_string()))??;
        }
        Ok(())
    }
}

impl DiskReadable for StoreShared {
    type Found = usize;

    fn read_key(&self, key: &[u8]) -> Result<usize, ReadError> {
        Ok(self.read_row(key)?.map_or(0, |row| row.len()))
    }
}

impl StoreShared {
    /// Returns the stored row of a key. An absent key is cached as an empty row, so that looking it up again needs no
    /// disk read.
    fn read_row(&self, key: &[u8]) -> Result<Option<Bytes>, StateError> {
        let read = || self.generation.engine()?.get(key).map(|row| Some(row.unwrap_or_default()));
        Ok(self.cache.get_or_read(key, read)?.filter(|row| !row.is_empty()))
    }

    fn get(&self, key: &RingKey) -> Result<Record, StateError> {
        let row = self.read_row(&key.0)?;
        row.map_or_else(
            || Ok(Record::default()),
            |row| Ok(self.decode_row::<Record<&[u8]>>(&row)?.into_slices_of(&row)),
        )
    }

    fn get_including_pending(&self, waiting: &MergeQueue, key: &RingKey) -> Result<Record, StateError> {
        waiting.records.get(key).map_or_else(|| self.get(key), |(_, record)| Ok(record.clone()))
    }

    /// Returns the digest of a large record, to be stored in the stub that points to the record in the value log.
    /// Anti-entropy can then compare records without reading large values.
    fn encode_record_digest(&self, name: &[u8], row: &Bytes) -> Result<Bytes, StateError> {
        let record = self.decode_row::<Record<&[u8]>>(row)?.into_slices_of(row);
        Ok(RingKey(Bytes::copy_from_slice(name)).record_digest(&record).to_le_bytes().to_vec().into())
    }

    fn decode_row<'a, R: Deserialize<'a>>(&self, value: &'a [u8]) -> Result<R, StateError> {
        let unreadable = |_| StateError::InvalidData {
            path: self.generation.dir.clone(),
            reason: "failed to decode a ring record".to_owned(),
        };
        postcard::from_bytes(value).map_err(unreadable)
    }
}

fn to_io_error(error: impl ToString) -> StateError {
    StateError::Io(error.to_string())
}

fn ring_store_closed_error() -> StateError {
    StateError::RingClosed
}

impl fmt::Debug for RingStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RingStore").field("dir", &self.shared.generation.dir).finish_non_exhaustive()
    }
}

/// Makes the token of `attempt` valid if the simulation has broken that rule.
#[cfg(simulated)]
fn with_trusted_token(attempt: Attempt, recent: &RecentWrites) -> Attempt {
    let token = crate::model::BrokenRule::TrustsLateAttempts.pick_right_or_wrong(attempt.token, recent.issue_token());
    Attempt { token, ..attempt }
}
