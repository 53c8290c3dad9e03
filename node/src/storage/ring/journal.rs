//! Persists merged records: first to the write-ahead log, then to the engine. Records that arrive during an fsync form
//! the next batch.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use muster_cluster::world::spawn_blocking;
use muster_ring_core::Record;
use tokio::sync::{mpsc, oneshot};

use super::rows::{index_rows, live_key_row_name};
use super::{Failure, RingKey, StoreShared, ring_closed_error, to_io_error};
use crate::storage::log::Record as LogEntry;
use crate::storage::state::{APPLIED, Applied, Engine, StateError, applied};
use crate::storage::{Position, in_place};

/// On startup, the log is replayed in chunks of this size.
const REPLAY_BYTES: u64 = 1 << 20;
/// The log is purged once it exceeds this size.
const MAX_LOG_BYTES: u64 = 32 << 20;

/// After a batch of this size, the free space is measured immediately, because it decides whether the next writes are
/// admitted.
const MEASURED_BYTES: usize = 1 << 20;

/// Records that are synced together.
#[derive(Default)]
pub(super) struct Batch {
    records: Vec<Merged>,
    pub(super) bytes: usize,
    pub(super) waiters: Vec<oneshot::Sender<Result<(), StateError>>>,
}

impl Batch {
    pub(super) fn push(&mut self, merged: Merged) {
        self.bytes += merged.entry.payload.len();
        self.records.push(merged);
    }
}

/// A new record of a key, as an entry of the log and as rows of the engine.
pub(super) struct Merged {
    entry: LogEntry,
    key: RingKey,
    /// The encoded record to store in the engine, or `None` to remove the record.
    row: Option<Bytes>,
    /// The changes to the index rows, in order. `None` removes a row.
    lists: Vec<(Vec<u8>, Option<Bytes>)>,
}

impl Merged {
    /// Encodes `record` as the log entry number `index` and as engine rows. `before` holds the [`index_rows`] of the
    /// key's previous record, so that outdated ones can be removed.
    pub(super) fn encode(
        index: u64,
        key: RingKey,
        record: &Record,
        before: Vec<(Vec<u8>, Bytes)>,
    ) -> Result<Self, StateError> {
        let mut payload = Vec::with_capacity(key.0.len() + record.size() + 16);
        postcard::to_io(&key.0, &mut payload).map_err(to_io_error)?;
        let start = payload.len();
        postcard::to_io(record, &mut payload).map_err(to_io_error)?;
        let entry = LogEntry { position: Position { term: 0, index }, payload: payload.into() };
        let is_kept = *record != Record::default();
        let after = index_rows(&key, record);
        let mut lists = Vec::new();
        if after != before {
            lists.extend(before.into_iter().map(|(row, _)| (row, None)));
            lists.extend(after.into_iter().map(|(row, value)| (row, Some(value))));
        }
        Ok(Self { row: is_kept.then(|| entry.payload.slice(start..)), lists, entry, key })
    }
}

/// Writes a batch whenever it is woken, until the store is closed.
pub(super) async fn run(shared: Arc<StoreShared>, mut woken: mpsc::Receiver<()>) {
    let mut result = Ok(());
    while woken.recv().await.is_some() {
        let batch = {
            let mut waiting = shared.waiting.lock();
            waiting.writing_bytes = waiting.batch.bytes;
            std::mem::take(&mut waiting.batch)
        };
        if result.is_ok() && !batch.records.is_empty() {
            result = shared.log_and_commit(&batch.records).await;
        }
        if batch.bytes >= MEASURED_BYTES {
            in_place(|| shared.log.measure_disk());
        }
        shared.waiting.lock().writing_bytes = 0;
        if let Err(error) = &result {
            let is_full = shared.generation.engine().is_ok_and(Engine::ran_out_of_space);
            let _: Result<_, _> = shared.failure.set(Failure { error: error.clone(), is_full });
        }
        for waiter in batch.waiters {
            let _: Result<_, _> = waiter.send(result.clone());
        }
        shared.purge_log_if_long();
    }
}

impl StoreShared {
    async fn log_and_commit(&self, records: &[Merged]) -> Result<(), StateError> {
        let (done, synced) = oneshot::channel();
        let entries = records.iter().map(|merged| merged.entry.clone()).collect();
        self.log.append(entries, Box::new(move |result| drop(done.send(result)))).map_err(to_io_error)?;
        synced.await.map_err(|_| ring_closed_error())?.map_err(to_io_error)?;
        let engine = self.generation.engine()?;
        let has_large_row =
            records.iter().flat_map(|merged| &merged.row).any(|row| engine.values().should_store(row.len()));
        // Commit directly if that cannot block, because `in_place` moves other tasks to another thread, which costs
        // more than such a commit.
        if engine.will_not_block() && !has_large_row && !self.committing.is_locked() {
            self.commit(records)?;
        } else {
            in_place(|| self.commit(records))?;
        }
        let mut waiting = self.waiting.lock();
        for Merged { entry, key, .. } in records {
            if waiting.records.get(key).is_some_and(|(last, _)| *last == entry.position.index) {
                waiting.records.remove(key);
            }
        }
        Ok(())
    }

    /// Replays the log at startup: applies the entries that the engine lost in a crash, and adds the writes of all
    /// entries to the table of recent writes that detects retries.
    pub(super) fn replay(&self) -> Result<(), StateError> {
        let after = |position: Option<Position>| position.map_or(0, |position| position.index + 1);
        let applied = applied(&self.generation)?.position;
        let bounds = self.log.bounds();
        let corrupt = |reason: &str| StateError::InvalidData { path: self.dir.join("log"), reason: reason.to_owned() };
        if !(after(bounds.purged)..=after(bounds.last)).contains(&after(applied)) {
            return Err(corrupt("the log does not continue the state"));
        }
        self.generation.engine()?.set_initial_position(applied);
        let mut waiting = self.waiting.lock();
        waiting.next = after(bounds.purged);
        while waiting.next < after(bounds.last) {
            let entries = self.log.read(waiting.next, after(bounds.last), REPLAY_BYTES).map_err(to_io_error)?;
            waiting.next = entries.last().ok_or_else(|| corrupt("an entry is missing"))?.position.index + 1;
            let mut records = Vec::new();
            for LogEntry { position, payload } in entries {
                let (key, record): (Bytes, Record) =
                    postcard::from_bytes(&payload).map_err(|_| corrupt("an entry cannot be read"))?;
                waiting.recent.note(&record, self.recalls_since.elapsed());
                if position.index >= after(applied) {
                    let key = RingKey(key);
                    // The previous record is unknown, so assume that it had a live-key index row. A later sweep removes
                    // any tombstone or expiry index rows that it had.
                    let before = vec![(live_key_row_name(key.key()), Bytes::new())];
                    records.push(Merged::encode(position.index, key, &record, before)?);
                }
            }
            self.commit(&records)?;
        }
        Ok(())
    }

    /// Writes a batch to the engine. The last record of a key wins, because it includes all earlier ones.
    fn commit(&self, records: &[Merged]) -> Result<(), StateError> {
        let Some(position) = records.last().map(|last| last.entry.position) else { return Ok(()) };
        let engine = self.generation.engine()?;
        let _alone = self.committing.lock();
        let mut rows = BTreeMap::new();
        for Merged { key, row, lists, .. } in records {
            rows.extend(lists.iter().cloned());
            let stored = match row {
                Some(row) if engine.values().should_store(row.len()) => {
                    Some(engine.move_to_value_log(row, &self.stub_summary(&key.0, row)?, &mut rows)?)
                }
                _ => row.clone(),
            };
            rows.insert(key.0.to_vec(), stored);
        }
        rows.insert(APPLIED.to_vec(), Some(postcard::to_stdvec(&Applied::at(position)).map_err(to_io_error)?.into()));
        engine.commit(&rows, Some(position))?;
        for merged in records {
            self.cache.change(&merged.key.0, merged.row.clone());
        }
        Ok(())
    }

    /// Flushes the engine and purges the log in the background, if the log has grown too long.
    fn purge_log_if_long(self: &Arc<Self>) {
        if self.log.live_bytes() < MAX_LOG_BYTES || self.is_purging.swap(true, Ordering::Relaxed) {
            return;
        }
        let shared = self.clone();
        spawn_blocking(move || {
            if let Err(error) = shared.purge_log() {
                log::warn!(keyspace = "ring", error:%; "failed to purge the ring's log: {error}");
            }
            shared.publish_merge_space_needed();
            shared.is_purging.store(false, Ordering::Relaxed);
        });
    }
}
