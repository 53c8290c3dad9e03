//! Writes changed ring records to disk: first to the write-ahead log, then to the storage engine. Records that arrive
//! during an fsync form the next batch.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use muster_ring_core::Record;
use tokio::sync::{mpsc, oneshot};

use super::rows::{build_index_rows, live_key_row_name};
use super::{RingKey, RingStoreFailure, StoreShared, ring_store_closed_error, to_io_error};
use crate::engine::{Engine, Garbage};
use crate::error::StateError;
use crate::log::LogRecord;
use crate::model::Position;
use crate::rows::{APPLIED, AppliedState};
use crate::state::read_applied_state;
use crate::threads::{run_blocking_in_place, spawn_blocking};

/// On startup, the log is replayed in chunks of this size.
const REPLAY_BYTES: u64 = 1 << 20;
/// The log is purged once it exceeds this size.
const MAX_LOG_BYTES: u64 = 32 << 20;

/// After a batch of this size, the free space is measured immediately, because the free space decides whether the next
/// writes are admitted.
const MEASURE_DISK_AFTER_BYTES: usize = 1 << 20;

/// Records that are written to the log with a single fsync.
#[derive(Default)]
pub(super) struct Batch {
    records: Vec<EncodedMerge>,
    pub(super) bytes: usize,
    pub(super) garbage: Garbage,
    pub(super) waiters: Vec<oneshot::Sender<Result<(), StateError>>>,
}

impl Batch {
    pub(super) fn push(&mut self, merged: EncodedMerge) {
        self.bytes += merged.entry.payload.len();
        self.records.push(merged);
    }
}

/// A key's new record after a merge, encoded both as an entry for the write-ahead log and as rows for the storage
/// engine.
pub(super) struct EncodedMerge {
    entry: LogRecord,
    key: RingKey,
    /// The encoded record to store in the engine, or `None` to remove the record.
    row: Option<Bytes>,
    /// The changes to the index rows, in order. `None` removes a row.
    index_changes: Vec<(Vec<u8>, Option<Bytes>)>,
}

impl EncodedMerge {
    /// Encodes `record` as the log entry number `index` and as engine rows. `before` holds the [`build_index_rows`] of
    /// the key's previous record, so that outdated index rows can be removed.
    pub(super) fn encode(
        index: u64,
        key: RingKey,
        record: &Record,
        before: Vec<(Vec<u8>, Bytes)>,
    ) -> Result<Self, StateError> {
        let mut payload = Vec::with_capacity(key.0.len() + record.size() + 16);
        postcard::serialize_with_flavor(&key.0, &mut payload).map_err(to_io_error)?;
        let start = payload.len();
        postcard::serialize_with_flavor(record, &mut payload).map_err(to_io_error)?;
        let entry = LogRecord { position: Position { term: 0, index }, payload: payload.into() };
        let is_kept = *record != Record::default();
        let after = build_index_rows(&key, record);
        let mut lists = Vec::new();
        if after != before {
            lists.extend(before.into_iter().map(|(row, _)| (row, None)));
            lists.extend(after.into_iter().map(|(row, value)| (row, Some(value))));
        }
        Ok(Self { row: is_kept.then(|| entry.payload.slice(start..)), index_changes: lists, entry, key })
    }
}

/// Writes the pending batch each time `woken` receives a signal, until the store is closed.
pub(super) async fn run_batch_writer(shared: Arc<StoreShared>, mut woken: mpsc::Receiver<()>) {
    let mut result = Ok(());
    while woken.recv().await.is_some() {
        let batch = {
            let mut waiting = shared.waiting.lock();
            waiting.writing_bytes = waiting.batch.bytes;
            std::mem::take(&mut waiting.batch)
        };
        if result.is_ok() && !batch.records.is_empty() {
            result = shared.append_to_log_and_commit(&batch).await;
        }
        if batch.bytes >= MEASURE_DISK_AFTER_BYTES {
            run_blocking_in_place(|| shared.log.measure_disk());
        }
        shared.waiting.lock().writing_bytes = 0;
        if let Err(error) = &result {
            let is_full = shared.generation.engine().is_ok_and(Engine::ran_out_of_space);
            let _: Result<_, _> = shared.failure.set(RingStoreFailure { error: error.clone(), is_full });
        }
        for waiter in batch.waiters {
            let _: Result<_, _> = waiter.send(result.clone());
        }
        shared.purge_log_if_long();
    }
}

impl StoreShared {
    async fn append_to_log_and_commit(&self, Batch { records, garbage, .. }: &Batch) -> Result<(), StateError> {
        let (done, synced) = oneshot::channel();
        let entries = records.iter().map(|merged| merged.entry.clone()).collect();
        self.log.append(entries, Box::new(move |result| drop(done.send(result)))).map_err(to_io_error)?;
        synced.await.map_err(|_| ring_store_closed_error())?.map_err(to_io_error)?;
        let engine = self.generation.engine()?;
        engine.add_garbage(*garbage);
        let has_large_row = records
            .iter()
            .flat_map(|merged| &merged.row)
            .any(|row| engine.value_log().should_store_row_of_len(row.len()));
        // Commit directly if that cannot block, because `run_blocking_in_place` moves other tasks to another thread,
        // which costs more than the commit itself.
        if engine.can_commit_without_blocking() && !has_large_row && !self.committing.is_locked() {
            self.commit_to_engine(records)?;
        } else {
            run_blocking_in_place(|| self.commit_to_engine(records))?;
        }
        // Count the entries only now, so that a scan that begins later sees all that were counted.
        if let Some(last) = records.last() {
            self.durable_entries.store(last.entry.position.index + 1, Ordering::Release);
        }
        let mut waiting = self.waiting.lock();
        for EncodedMerge { entry, key, .. } in records {
            if waiting.records.get(key).is_some_and(|(last, _)| *last == entry.position.index) {
                waiting.records.remove(key);
            }
        }
        Ok(())
    }

    /// Replays the log at startup, to apply the entries that the engine lost in a crash. Also remembers the write ids
    /// in all entries, so that retries of those writes are recognized.
    pub(super) fn replay_log(&self) -> Result<(), StateError> {
        let after = |position: Option<Position>| position.map_or(0, |position| position.index + 1);
        let applied = read_applied_state(&self.generation)?.position;
        let bounds = self.log.bounds();
        let corrupt = |reason: &str| StateError::InvalidData { path: self.dir.join("log"), reason: reason.to_owned() };
        if !(after(bounds.purged)..=after(bounds.last)).contains(&after(applied)) {
            return Err(corrupt("the last entry applied to the ring's data is not in the ring's write-ahead log"));
        }
        self.generation.engine()?.set_initial_position(applied);
        let mut waiting = self.waiting.lock();
        waiting.next = after(bounds.purged);
        while waiting.next < after(bounds.last) {
            let entries = self.log.read(waiting.next, after(bounds.last), REPLAY_BYTES).map_err(to_io_error)?;
            waiting.next = entries.last().ok_or_else(|| corrupt("a log entry is missing"))?.position.index + 1;
            let mut records = Vec::new();
            for LogRecord { position, payload } in entries {
                let (key, record): (Bytes, Record) =
                    postcard::from_bytes(&payload).map_err(|_| corrupt("failed to decode a log entry"))?;
                waiting.recent.record_stored_writes(&record, self.recent_writes_epoch.elapsed());
                if position.index >= after(applied) {
                    let key = RingKey(key);
                    // During replay, the key's previous record is unknown, and so are its index rows. Assume that the
                    // key was in the index of live keys, so that a delete removes it from there. Outdated rows in the
                    // tombstone and expiry indexes are removed by a later sweep.
                    let before = vec![(live_key_row_name(key.key()), Bytes::new())];
                    records.push(EncodedMerge::encode(position.index, key, &record, before)?);
                }
            }
            self.commit_to_engine(&records)?;
        }
        Ok(())
    }

    /// Writes a batch to the engine. The last record of a key wins, because it includes all earlier records of that
    /// key.
    fn commit_to_engine(&self, records: &[EncodedMerge]) -> Result<(), StateError> {
        let Some(position) = records.last().map(|last| last.entry.position) else { return Ok(()) };
        let engine = self.generation.engine()?;
        let _alone = self.committing.lock();
        let mut rows = BTreeMap::new();
        for EncodedMerge { key, row, index_changes: lists, .. } in records {
            rows.extend(lists.iter().cloned());
            let stored = match row {
                Some(row) if engine.value_log().should_store_row_of_len(row.len()) => {
                    Some(engine.move_to_value_log(row, &self.encode_record_digest(&key.0, row)?, &mut rows)?)
                }
                _ => row.clone(),
            };
            rows.insert(key.0.to_vec(), stored);
        }
        rows.insert(
            APPLIED.to_vec(),
            Some(postcard::to_vec(&AppliedState::from_position(position)).map_err(to_io_error)?.into()),
        );
        engine.commit(&rows, Some(position))?;
        for merged in records {
            self.cache.set_or_remove(&merged.key.0, merged.row.clone());
        }
        Ok(())
    }

    /// Flushes the engine and purges the log in the background, if the log has grown too long.
    fn purge_log_if_long(self: &Arc<Self>) {
        if self.log.live_bytes() < MAX_LOG_BYTES || self.is_purging.swap(true, Ordering::Relaxed) {
            return;
        }
        let shared = self.clone();
        drop(spawn_blocking(move || {
            muster_common::warnings::track_task("purge the ring's log", &shared.purge_log());
            shared.publish_merge_space_needed();
            shared.is_purging.store(false, Ordering::Relaxed);
        }));
    }
}

impl Drop for StoreShared {
    /// Flushes the engine, so that the next start needs no entry of the log, even if the log is corrupt by then.
    fn drop(&mut self) {
        if self.failure.get().is_none()
            && let Err(error) = self.generation.engine().and_then(Engine::flush)
        {
            log::warn!(keyspace = "ring", error:%; "failed to flush the ring's records on close: {error}");
        }
    }
}
