//! Serves the history to watches as a sequence of events, and deletes its oldest part.

pub(super) mod authors;
pub(super) mod times;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use parking_lot::MutexGuard;

use super::apply::{Applier, ApplierState};
use super::{ApplyProgress, State, to_apply_progress};
use crate::error::StateError;
use crate::event_log::EventLog;
use crate::event_log::record::parse_records;
use crate::model::{Cursor, KeyEvent, Keys, ReadError, Rejection};
use crate::threads::Mutex;
use crate::values::ValueLogView;

/// A position in the history, optionally with its cached address in the event log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HistoryPosition {
    /// The revision, and the event's number within that revision.
    pub at: Cursor,
    /// The cached location of `at`, as `(generation number, address in the event log)`. The address becomes invalid
    /// when a snapshot installs a new generation of the state. It may be after `at`, if the events in between are of
    /// other keys than those that were read.
    address: Option<(u64, u64)>,
}

impl HistoryPosition {
    /// Returns the position of a later event, which a read finds by starting at this position's address.
    pub(crate) fn advanced_to(self, at: Cursor) -> Self {
        Self { at, ..self }
    }
}

impl From<Cursor> for HistoryPosition {
    fn from(at: Cursor) -> Self {
        Self { at, address: None }
    }
}

/// The events for a set of keys between two positions in the history.
#[derive(Debug, Clone)]
pub struct EventBatch {
    /// The start position, inclusive.
    pub(crate) from: HistoryPosition,
    /// The end position, exclusive. It may be in the middle of a revision.
    pub to: HistoryPosition,
    /// The events, in order.
    pub events: Vec<Arc<KeyEvent>>,
    /// The key of the next event, if that belongs to the same revision as the last one of this batch.
    pub(crate) next_key: Option<Bytes>,
    /// Bytes of the records and values that were read, including the records of other keys.
    pub(crate) bytes: usize,
    max_bytes: usize,
}

impl EventBatch {
    /// Returns whether the batch is small because the read reached the end of the history.
    pub(crate) fn is_at_end_of_history(&self) -> bool {
        self.bytes < self.max_bytes / 2
    }

    /// Returns whether it is still unknown if the last event is the last of its revision. A full batch then looks
    /// ahead, because a watch that had to keep that event until its next read would hold memory that no budget counts.
    fn must_look_ahead(&self) -> bool {
        self.next_key.is_none() && self.events.last().is_some_and(|last| last.at.revision == self.to.at.revision)
    }
}

/// Fills a batch from the event log.
struct BatchReader<'a> {
    log: &'a EventLog,
    values: ValueLogView,
    keys: &'a Keys,
    /// The position after the latest applied revision.
    end: Cursor,
    /// The address of the next record to read.
    address: u64,
    batch: EventBatch,
    /// The error for events that were deleted.
    compacted: &'a dyn Fn() -> Rejection,
}

impl BatchReader<'_> {
    fn is_done(&self) -> bool {
        let batch = &self.batch;
        batch.to.at >= self.end || (batch.bytes >= batch.max_bytes / 2 && !batch.must_look_ahead())
    }

    /// Reads until the batch is done. Uses the index of each segment that has one, and builds one if `may_index`.
    fn read_batch(&mut self, may_index: bool) -> Result<(), ReadError> {
        while !self.is_done() {
            let from = self.address;
            let Some(index) = self.log.find_key_index(from) else {
                let wasted = self.read_records(from..u64::MAX)?;
                // Indexing takes as long as many batches, so let the other watches go first afterwards.
                if may_index && self.log.record_wasted_read(from, wasted) {
                    self.batch.bytes = self.batch.bytes.max(self.batch.max_bytes);
                }
                continue;
            };
            for range in index.find_records(self.keys, from) {
                self.address = self.address.max(range.start);
                while self.address < range.end {
                    self.read_records(self.address..range.end)?;
                    if self.is_done() {
                        return Ok(());
                    }
                }
            }
            // The rest of the indexed records are of other keys.
            self.address = self.address.max(index.end);
            self.batch.to.at = self.batch.to.at.max(index.end_cursor).min(self.end);
        }
        Ok(())
    }

    /// Reads the first records of `range` into the batch. Returns the size of the records that it did not need.
    fn read_records(&mut self, range: Range<u64>) -> Result<u64, ReadError> {
        let batch = &mut self.batch;
        let only_looks_ahead = batch.bytes >= batch.max_bytes / 2;
        let wanted = if only_looks_ahead { batch.max_bytes / 8 } else { batch.max_bytes };
        let wanted = (range.end - range.start).min(wanted as u64) as usize;
        let bytes = self.log.read(range.start, wanted)?.ok_or_else(self.compacted)?;
        if bytes.is_empty() {
            batch.to.at = self.end;
        }
        let mut wasted = 0;
        for record in parse_records(&bytes, range.start) {
            let record = record.ok_or_else(|| self.log.corrupt_event_error(self.address))?;
            if record.at >= self.end {
                batch.to.at = self.end;
                break;
            }
            // The start address may lie before the requested position, so skip any earlier records.
            let is_new = record.at >= batch.from.at;
            let is_wanted = is_new && self.keys.contains(record.key);
            let is_full = only_looks_ahead || batch.bytes >= batch.max_bytes;
            if is_full && (is_wanted || !batch.must_look_ahead()) {
                if batch.must_look_ahead() && record.at.revision == batch.to.at.revision {
                    batch.next_key = Some(Bytes::copy_from_slice(record.key));
                }
                batch.to.at = batch.to.at.max(record.at);
                break;
            }
            if is_wanted {
                batch.events.push(Arc::new(record.decode_event(&bytes, &self.values)?));
                batch.bytes += record.len_in_value_log();
            } else {
                wasted += record.size() as u64;
            }
            if is_new {
                batch.to.at = Cursor { index: record.at.index + 1, ..record.at };
                batch.bytes += if is_full { 0 } else { record.size() };
            }
            self.address += record.size() as u64;
        }
        Ok(wasted)
    }
}

/// The number of live [`HistoryGuard`]s for each revision.
pub(super) type HistoryGuardCounts = Arc<Mutex<BTreeMap<u64, usize>>>;

/// A guard that prevents compactions from deleting the events after a revision. The size limit of the history still
/// applies, so a slow reader cannot fill the disk.
#[derive(Debug)]
pub struct HistoryGuard {
    holds: HistoryGuardCounts,
    revision: u64,
}

impl Drop for HistoryGuard {
    fn drop(&mut self) {
        let mut holds = self.holds.lock();
        if let Some(count @ 2..) = holds.remove(&self.revision) {
            holds.insert(self.revision, count - 1);
        }
    }
}

impl State {
    /// Returns a guard that keeps compactions from making `revision` unreadable. It has no effect on history that is
    /// already deleted.
    pub fn hold_history(&self, revision: u64) -> HistoryGuard {
        *self.history_guards.lock().entry(revision).or_default() += 1;
        HistoryGuard { holds: self.history_guards.clone(), revision }
    }

    /// Returns the oldest revision whose events must be kept. Events are kept if a [`HistoryGuard`] protects them, or
    /// if they were not yet compacted in `earlier`, a previous state of this node.
    fn oldest_needed_revision(&self, earlier: &ApplyProgress) -> u64 {
        let held = self.history_guards.lock().keys().next().map_or(u64::MAX, |revision| revision.saturating_add(1));
        earlier.history.oldest_watchable_revision().min(held)
    }

    /// Reads the next events of `keys`, up to the latest applied revision. Blocks.
    ///
    /// Compacted events are returned as long as this node still has them.
    pub fn read_events(&self, keys: &Keys, from: HistoryPosition) -> Result<EventBatch, ReadError> {
        self.read_event_batch(keys, from, true)
    }

    /// Like [`Self::read_events`], but returns `None` unless the events are in memory.
    pub(crate) fn read_events_if_in_memory(
        &self,
        keys: &Keys,
        from: HistoryPosition,
    ) -> Option<Result<EventBatch, ReadError>> {
        let is_in_memory = self.current_generation().engine().ok()?.event_log().has_events_in_memory(from.at.revision);
        is_in_memory.then(|| self.read_event_batch(keys, from, false))
    }

    fn read_event_batch(&self, keys: &Keys, from: HistoryPosition, may_index: bool) -> Result<EventBatch, ReadError> {
        let progress = *self.progress.borrow();
        let generation = self.current_generation();
        let history = progress.history;
        let log = generation.engine()?.event_log();
        // Take a view of the value log before reading any events. The view keeps the garbage collector from deleting
        // the large values that those events point to.
        let values = generation.engine()?.value_log().view();
        let max_bytes = self.options.thresholds.event_batch_bytes;
        let batch = EventBatch { from, to: from, events: Vec::new(), next_key: None, bytes: 0, max_bytes };
        if from.at.revision > progress.revision {
            return Ok(batch);
        }
        // Find the address to start from. A cached address is invalid if a snapshot has replaced the state since.
        let compacted =
            || Rejection::Compacted { oldest: history.oldest_watchable_revision().max(log.deleted_before_revision()) };
        let start = match from.address {
            Some((number, address)) if number == generation.number => Some(address),
            _ => log.find_revision(from.at.revision).map(|start| start.address),
        };
        let address = match start {
            Some(address) if from.at.revision >= history.complete_from => address,
            _ => return Err(compacted().into()),
        };
        let end = Cursor::start_of_revision(progress.revision + 1);
        let mut reader = BatchReader { log, values, keys, end, address, batch, compacted: &compacted };
        reader.read_batch(may_index)?;
        reader.batch.to.address = Some((generation.number, reader.address));
        Ok(reader.batch)
    }

    /// Returns the size of the history in bytes.
    pub fn history_bytes(&self) -> u64 {
        self.current_generation().engine().map_or(0, |engine| engine.event_log().total_bytes())
    }

    /// Returns the oldest revision to keep for a history of about `bytes`, or `None` if it is not larger than that.
    pub fn oldest_revision_within_size(&self, bytes: u64) -> Option<u64> {
        self.current_generation().engine().ok()?.event_log().oldest_revision_within_size(bytes)
    }

    /// Sets the size limit of this node's history.
    pub fn set_history_size_limit(&self, bytes: u64) {
        self.history_limit.store(bytes, Ordering::Relaxed);
    }

    /// If the history exceeds its size limit by more than `slack` bytes, returns the oldest revision to keep. The
    /// cutoff leaves an eighth of the limit free, so that trimming, which costs a flush, is infrequent.
    fn revision_to_trim_to(&self, slack: u64) -> Option<u64> {
        let generation = self.current_generation();
        let limit = self.history_limit.load(Ordering::Relaxed);
        let events = generation.engine().ok()?.event_log();
        if events.total_bytes() <= limit.saturating_add(slack) {
            return None;
        }
        events.oldest_revision_within_size(limit - limit / 8)
    }

    /// Returns the oldest revision to keep if the history is far above its size limit, which means that
    /// [`Self::delete_old_history`] cannot keep up. The applier then trims the history itself. This is needed because
    /// one small log entry can delete many keys, each of which adds an event, and deletes are accepted even on a full
    /// disk. The tolerated excess includes four segments, which fit into the disk reserve.
    pub(super) fn emergency_revision_to_trim_to(&self) -> Option<u64> {
        self.revision_to_trim_to(
            4 * self.options.thresholds.history_segment_bytes + self.history_limit.load(Ordering::Relaxed) / 8,
        )
    }

    /// Returns whether there is enough obsolete history to make a call to [`Self::delete_old_history`] worthwhile.
    pub fn has_history_to_delete(&self, earlier: &ApplyProgress) -> bool {
        let generation = self.current_generation();
        let oldest = self.oldest_needed_revision(earlier);
        let Some(engine) = generation.engine().ok().filter(|engine| !engine.ran_out_of_space()) else { return false };
        // Deleting history costs a flush, which is worthwhile only if it frees a segment or the engine is already
        // flushed.
        let events = engine.event_log();
        self.revision_to_trim_to(0).is_some()
            || events.has_segments_before(oldest)
            || (events.deleted_before_revision() < oldest && engine.is_flushed())
    }

    /// Deletes compacted events from disk. `earlier` is a previous state of this node, and only the compactions that it
    /// had already applied count. If the history exceeds its size limit, deletes newer events too, but none after
    /// `earlier.revision`. Blocks.
    pub fn delete_old_history(&self, earlier: &ApplyProgress) -> Result<(), StateError> {
        let applier = self.lock_applier()?;
        let by_size = self.revision_to_trim_to(0).map(|first| first.min(earlier.revision + 1));
        self.truncate_history(applier, by_size, Some(earlier))
    }

    /// Ends the history segment that contains `address`, so that [`Self::drop_history_through`] can keep the events
    /// that arrive from now on. Blocks.
    pub fn seal_history_segment(&self, address: u64) -> Result<(), StateError> {
        self.current_generation().engine()?.event_log().seal_segment(address).map(drop).map_err(StateError::io)
    }

    /// Deletes this node's history up to the end of the segment that contains `address`. Returns the oldest revision
    /// that a watch can still start from. Blocks.
    ///
    /// `found_in` is the [generation](Self::generation_number) from before the caller found `address`. If a snapshot has
    /// replaced it since, this deletes nothing and returns `None`.
    pub fn drop_history_through(&self, found_in: u64, address: u64) -> Result<Option<u64>, StateError> {
        let mut applier = self.lock_applier()?;
        let generation = self.current_generation();
        if generation.number != found_in {
            return Ok(None);
        }
        let next_segment = generation.engine()?.event_log().seal_segment(address).map_err(StateError::io)?;
        let first_kept = next_segment.map_or(applier.applied.revision, |next| next.after_revision) + 1;
        if next_segment.is_none() {
            applier.poisoned = true;
            let mut batch = Applier::new(self, &generation, &mut applier);
            batch.restart_history();
            batch.commit()?;
            applier.poisoned = false;
        }
        self.truncate_history(applier, Some(first_kept), None)?;
        Ok(Some(first_kept))
    }

    /// Deletes the events before `new_start`, even if a [`HistoryGuard`] protects them. Also deletes the events that
    /// were already compacted in `earlier`, unless a [`HistoryGuard`] protects them. Releases the lock `applier` before
    /// it waits for the disk.
    pub(super) fn truncate_history(
        &self,
        mut applier: MutexGuard<'_, ApplierState>,
        new_start: Option<u64>,
        earlier: Option<&ApplyProgress>,
    ) -> Result<(), StateError> {
        let generation = self.current_generation();
        if let Some(revision) = new_start {
            applier.poisoned = true;
            let mut batch = Applier::new(self, &generation, &mut applier);
            batch.advance_history_start(revision);
            batch.commit()?;
            applier.poisoned = false;
            self.progress.send_replace(to_apply_progress(&applier.applied));
        }
        // `earlier` may describe a generation that had less history than the snapshot that has replaced it since.
        let oldest_kept = applier.applied.history.oldest_watchable_revision();
        drop(applier);
        // Flush before deleting files, so that a crash cannot roll the state back to a history whose files are gone.
        let engine = generation.engine()?;
        engine.flush()?;
        let oldest_needed = earlier.map_or(0, |earlier| self.oldest_needed_revision(earlier));
        engine.event_log().delete_segments_before(oldest_needed.max(new_start.unwrap_or(0)).min(oldest_kept));
        Ok(())
    }
}
