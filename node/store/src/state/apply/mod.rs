//! Applies log entries. Many entries go into one engine batch, together with the position of the last entry.
//!
//! Batches are not fsynced. A crash loses only whole batches from the end, and the log replays them. Each write reads
//! from both the engine and the pending batch, so it sees all earlier writes.
//!
//! An entry that changes too much for one batch is split across several batches. Each batch records how much of the
//! entry is done, in a [`PartialEntry`]. Until the write is complete, readers read the previous revision from the
//! history, so they never see half of a write.
//!
//! Only the replicated state decides what an entry does. Which history files this node happens to have never matters,
//! and neither does which rows it has in its value log.

mod access;
mod authors;
mod bulk_delete;
mod kept;
mod keys;
mod leases;
mod retries;
pub(super) mod sessions;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use muster_ring_core::Layout;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

pub(super) use self::sessions::{SessionUsage, Sessions};
use super::generation::Generation;
use super::history::authors::author_rows_up_to_revision;
use super::history::times::{self, RevisionTimes, TimeLookup};
use super::{ClusterRows, State, StateChange, StateEntry, to_apply_progress};
use crate::engine::{BulkRows, Garbage};
use crate::error::StateError;
use crate::event_log::EventLogPosition;
use crate::event_log::record::EventRecord;
use crate::model::auth::users::Users;
use crate::model::kept::KeepRules;
use crate::model::lessor::TimerStart;
use crate::model::{
    ClusterOperation, ClusterVersion, Command, Cursor, Landmarks, LeaseId, Outcome, Position, Rejection, Write, records,
};
use crate::options::Thresholds;
use crate::rows;
use crate::rows::{
    APPLIED, AppliedState, CLUSTER_VERSION, CONFIGURATION, KEY, LANDMARKS, LAYOUT, MEMBERSHIP, PartialEntry, USERS,
};

/// A batch that is this many times too large is committed even in the middle of an entry.
const PART_FACTOR: usize = 4;
/// A compaction deletes at most this many batches of authors, because all writes wait for it. That covers
/// a million changes of the author.
const MAX_AUTHOR_READS: usize = 16;

/// State of the applier between batches.
#[derive(Debug, Default)]
pub(super) struct ApplierState {
    pub(super) applied: AppliedState,
    /// Set while a batch is being applied. The flag stays set if an error or a panic prevents the commit, because the
    /// in-memory state is then ahead of the engine and must not be used.
    pub(super) poisoned: bool,
    sessions: Sessions,
    /// Read from the engine when the first write needs it.
    authors: Option<authors::NewestAuthors>,
    /// Read from the engine for the first entry.
    landmarks: Option<Landmarks>,
    /// Read from the engine when the first key changes.
    keep_rules: Option<KeepRules>,
    /// The last recorded wall-clock time. Read from the engine if a kept change needs it before the next one is recorded.
    wall_clock_time: Option<u64>,
    expiry_scan: retries::ExpiryScan,
    /// Lets tests simulate a crash after this many more batches.
    #[cfg(test)]
    pub(super) crash_after: Option<usize>,
}

impl ApplierState {
    pub(super) fn new(applied: AppliedState, sessions: Sessions) -> Self {
        Self { applied, sessions, ..Self::default() }
    }
}

/// Applies entries to a pending batch, and commits that batch to the engine.
pub(super) struct Applier<'a> {
    state: &'a State,
    thresholds: &'static Thresholds,
    generation: &'a Generation,
    applier_state: &'a mut ApplierState,
    batch: Batch,
    /// The entry that is being applied.
    position: Position,
    /// How much of the current entry has been applied.
    part: PartialEntry,
    cluster_rows_changed: bool,
    /// Whether the replicas are to compare their state as of the end of the current entry.
    is_comparison_requested: bool,
    /// Whether the current write expires leases.
    is_expiring: bool,
    /// The message of the current write.
    message: Option<Arc<str>>,
}

/// Changes that have not been committed yet.
#[derive(Default)]
struct Batch {
    /// The changed rows. `None` removes a row.
    rows: BTreeMap<Vec<u8>, Option<Bytes>>,
    /// The rows of a [bulk delete](bulk_delete). They are set just before the commit, because reads ignore them.
    bulk_rows: Option<BulkRows>,
    /// The complete contents of the rows that were moved to the value log, for which `rows` holds only a stub. They are
    /// needed to update the row cache.
    full_rows: BTreeMap<Vec<u8>, Bytes>,
    /// The size in bytes of the changed rows, including the large values that they add or replace.
    bytes: usize,
    /// The part of that size that kept versions take. Unlike `bytes`, a bulk delete does not reset it.
    kept_bytes: usize,
    /// The encoded records for the event log, and where they start.
    events: Option<(EventLogPosition, Vec<u8>)>,
    /// The lease timers to set or remove in the lessor.
    timers: Vec<(LeaseId, Option<TimerStart>)>,
    /// The leases that got a key.
    grown_leases: Vec<LeaseId>,
    garbage: Garbage,
    /// Whether any revision in the batch changes more than one key.
    has_multi_key_revision: bool,
}

impl Batch {
    fn size(&self) -> usize {
        self.bytes + self.events.as_ref().map_or(0, |(_, records)| records.len())
    }
}

impl State {
    /// Applies entries in order, and returns the outcomes of each entry's writes. Blocks briefly, or longer if the
    /// engine is behind with its flushes.
    pub fn apply(&self, entries: &[StateEntry]) -> Result<Vec<Vec<Outcome>>, StateError> {
        let bytes = entries.iter().map(|entry| entry.change.size()).sum();
        self.apply_and_commit(bytes, |batch| entries.iter().map(|entry| batch.apply(entry)).collect())
    }

    /// Applies only the write at `offset` of an entry, for a replay that stops at any revision. The offset matters,
    /// because the ids of new leases depend on it.
    pub fn apply_single_write(
        &self,
        position: Position,
        log_time_ms: u64,
        offset: u64,
        write: &Write,
    ) -> Result<Outcome, StateError> {
        self.apply_and_commit(write.command.size(), |batch| {
            batch.position = position;
            batch.part = PartialEntry { index: position.index, writes: offset, ..PartialEntry::default() };
            batch.advance_log_time(log_time_ms);
            let outcome = batch.apply_deduplicated(write)?;
            batch.finish_entry()?;
            Ok(outcome)
        })
    }

    fn apply_and_commit<T>(
        &self,
        bytes: usize,
        apply: impl FnOnce(&mut Applier<'_>) -> Result<T, StateError>,
    ) -> Result<T, StateError> {
        let mut applier = self.lock_applier()?;
        let generation = self.current_generation();
        applier.poisoned = true;
        let before = applier.applied.history.end;
        let mut batch = Applier::new(self, &generation, &mut applier);
        let outcomes = apply(&mut batch);
        if outcomes.as_ref().is_err_and(StateError::is_corruption) {
            self.stopped_by_corruption.store(true, Ordering::Relaxed);
        }
        let outcomes = outcomes?;
        let configured = batch.commit()?;
        applier.poisoned = false;
        if configured {
            self.publish_cluster_rows(ClusterRows::read_latest(&generation)?);
        }
        self.applied_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        self.other_bytes_written.fetch_add(applier.applied.history.end - before, Ordering::Relaxed);
        muster_common::wakeups::batch(|| self.progress.send_replace(to_apply_progress(&applier.applied)));
        Ok(outcomes)
    }
}

impl<'a> Applier<'a> {
    pub(super) fn new(state: &'a State, generation: &'a Generation, progress: &'a mut ApplierState) -> Self {
        Self {
            state,
            thresholds: state.options.thresholds,
            generation,
            applier_state: progress,
            batch: Batch::default(),
            position: Position::default(),
            part: PartialEntry::default(),
            cluster_rows_changed: false,
            is_comparison_requested: false,
            is_expiring: false,
            message: None,
        }
    }

    /// Applies one entry to the pending batch. Call [`Self::commit`] to write it to the engine.
    pub(super) fn apply(&mut self, entry: &StateEntry) -> Result<Vec<Outcome>, StateError> {
        if self.batch.size() > self.thresholds.batch_bytes {
            self.commit()?;
        }
        self.position = entry.position;
        let outcomes = match &entry.change {
            StateChange::Nothing => Vec::new(),
            StateChange::Membership(membership) => {
                self.set_row(MEMBERSHIP.to_vec(), Some(membership.clone()));
                Vec::new()
            }
            StateChange::Writes { log_time_ms, writes } => self.apply_writes(*log_time_ms, writes)?,
        };
        self.record_landmark(entry)?;
        self.finish_entry()?;
        Ok(outcomes)
    }

    fn record_landmark(&mut self, entry: &StateEntry) -> Result<(), StateError> {
        let mut landmarks = match self.applier_state.landmarks.take() {
            Some(landmarks) => landmarks,
            None => self.get_decoded_row(LANDMARKS)?.unwrap_or_default(),
        };
        if entry.record_in(&mut landmarks) {
            self.set_row(LANDMARKS.to_vec(), Some(encode_row_value(&landmarks)?));
        }
        self.applier_state.landmarks = Some(landmarks);
        Ok(())
    }

    fn finish_entry(&mut self) -> Result<(), StateError> {
        self.applier_state.applied.position = Some(self.position);
        self.applier_state.applied.part = None;
        if std::mem::take(&mut self.is_comparison_requested) {
            self.commit()?;
            self.state.save_checkpoint(self.applier_state.applied.clone())?;
        }
        Ok(())
    }

    /// Log time never goes backwards, even if the leader's clock is behind.
    fn advance_log_time(&mut self, log_time_ms: u64) {
        self.applier_state.applied.log_time_ms = self.applier_state.applied.log_time_ms.max(log_time_ms);
    }

    /// Commits the pending batch, which makes it visible to readers. Returns whether the replicated configuration or
    /// the ring layout changed.
    pub(super) fn commit(&mut self) -> Result<bool, StateError> {
        #[cfg(test)]
        if let Some(left) = &mut self.applier_state.crash_after {
            *left =
                left.checked_sub(1).ok_or_else(|| StateError::TaskFailed("the test ends the process".to_owned()))?;
        }
        // Add the rows of the sessions that changed.
        for (row, value) in self.applier_state.sessions.take_changed_rows()? {
            self.set_row(row, value);
        }
        self.store_changed_authors()?;
        *self.state.session_usage.lock() = self.applier_state.sessions.usage();
        // Append the events before committing the rows that point to them. Also trim the history if it has grown far
        // beyond its size limit. Because trimming blocks, check for that only when this commit has to block anyway.
        let may_block = self.append_pending_events()? || self.batch.bulk_rows.is_some();
        let mut batch = std::mem::take(&mut self.batch);
        let engine = self.generation.engine()?;
        let excess = if may_block { self.state.emergency_revision_to_trim_to() } else { None };
        if let Some(revision) = excess {
            self.advance_history_start(revision);
        }
        // Commit the rows together with the applied position. The cache is updated one key at a time, so readers must
        // bypass the cache while it could show only part of a revision.
        let applied = &self.applier_state.applied;
        batch.rows.insert(APPLIED.to_vec(), Some(encode_row_value(applied)?));
        self.state
            .avoid_cache
            .fetch_or(batch.has_multi_key_revision || applied.is_write_partially_applied(), Ordering::SeqCst);
        self.state.newest_revision.store(applied.revision, Ordering::SeqCst);
        engine.add_garbage(batch.garbage);
        if let Some(bulk_rows) = batch.bulk_rows {
            engine.commit_in_bulk(bulk_rows.clone(), &batch.rows, applied.position)?;
            for key in bulk_rows.tombstones.iter().map_while(|(row, _)| row.strip_prefix(&[KEY])) {
                self.state.cache.set_or_remove(key, None);
            }
        } else {
            engine.commit(&batch.rows, applied.position)?;
        }
        for (row, value) in batch.rows {
            if let Some(key) = row.strip_prefix(&[KEY]) {
                match batch.full_rows.remove(&row) {
                    Some(whole) => self.state.cache.set_or_remove(key, Some(whole)),
                    None => self.state.cache.set_or_remove_inline(key, value),
                }
            }
        }
        debug_assert!(batch.full_rows.is_empty(), "a row in the value log has no stub in its batch");
        self.state.avoid_cache.store(applied.is_write_partially_applied(), Ordering::SeqCst);
        batch.grown_leases.into_iter().for_each(|id| self.state.forget_allowed_renewal(id));
        // Start and stop the lease timers.
        if !batch.timers.is_empty() {
            let mut lessor = self.state.lock_lessor();
            let now = Instant::now();
            for (id, start) in batch.timers {
                lessor.set_timer(id, start, now);
            }
        }
        if let Some(revision) = excess {
            engine.flush()?;
            engine.event_log().delete_segments_before(revision);
        }
        Ok(self.cluster_rows_changed)
    }

    /// Moves the batch's events to the event log. Returns whether that had to write to disk.
    fn append_pending_events(&mut self) -> Result<bool, StateError> {
        let Some((start, records)) = self.batch.events.take() else { return Ok(false) };
        let records = Bytes::from(records);
        let has_written = self.generation.engine()?.append_events(start, records.clone())?;
        self.generation.key_counters.add_events(start.address, &records);
        Ok(has_written)
    }

    /// Moves the start of this node's history forward to `revision`. Older event files may be deleted once the next
    /// commit is durable.
    pub(super) fn advance_history_start(&mut self, revision: u64) {
        let history = &mut self.applier_state.applied.history;
        history.complete_from = history.complete_from.max(revision);
    }

    /// Starts this node's history anew after the current revision. The event log cannot delete its last segment, so
    /// this appends a placeholder record for a new segment. Readers skip it, because it precedes the new start.
    pub(super) fn restart_history(&mut self) {
        debug_assert!(self.batch.events.is_none(), "the placeholder would replace pending events");
        let revision = self.applier_state.applied.revision;
        self.advance_history_start(revision + 1);
        let history = &mut self.applier_state.applied.history;
        let at = Cursor::start_of_revision(revision);
        let mut bytes = Vec::new();
        EventRecord { at, is_delete: true, key: &[], row: &[], previous: &[] }.encode(history.end, &mut bytes);
        let start = EventLogPosition { address: history.end, after_revision: revision };
        history.end += bytes.len() as u64;
        self.batch.events = Some((start, bytes));
    }

    /// Commits in the middle of an entry if the batch is large. Call this only at points where [`Self::part`] holds
    /// everything needed to resume after a crash.
    fn commit_partial_entry_if_batch_is_large(&mut self) -> Result<(), StateError> {
        if self.batch.size() > PART_FACTOR * self.thresholds.batch_bytes { self.commit_partial_entry() } else { Ok(()) }
    }

    fn commit_partial_entry(&mut self) -> Result<(), StateError> {
        self.applier_state.applied.part = Some(self.part.clone());
        self.commit()?;
        self.state.partial_commits.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    /// Applies the writes of an entry, and returns their outcomes. If the entry is resumed after a crash, the outcomes
    /// of the writes that completed earlier are omitted, since no request is waiting for them any more.
    fn apply_writes(&mut self, log_time_ms: u64, writes: &[Write]) -> Result<Vec<Outcome>, StateError> {
        self.advance_log_time(log_time_ms);
        let index = self.position.index;
        let done = self.applier_state.applied.part.take().filter(|part| part.index == index);
        self.part = done.unwrap_or(PartialEntry { index, ..PartialEntry::default() });
        let mut outcomes = Vec::with_capacity(writes.len());
        for write in writes.iter().skip(self.part.writes as usize) {
            self.commit_partial_entry_if_batch_is_large()?;
            outcomes.push(self.apply_deduplicated(write)?);
            debug_assert_eq!(self.part.events, 0, "a write has changed keys without finishing its revision");
            self.part = PartialEntry { index, writes: self.part.writes + 1, ..PartialEntry::default() };
        }
        Ok(outcomes)
    }

    fn apply_command(&mut self, command: &Command) -> Result<Outcome, StateError> {
        let operation = match command {
            Command::Kv(operation) => return self.apply_operation(operation),
            Command::Cluster(operation) => operation,
        };
        let applied = &mut self.applier_state.applied;
        match operation {
            ClusterOperation::Configure { name, value } => self.set_configuration_value(name, value.clone()),
            ClusterOperation::PauseRetention(ms) => {
                let until = applied.log_time_ms.saturating_add(*ms);
                self.set_configuration_value(&records::RETENTION_PAUSED.name, until.to_string());
            }
            ClusterOperation::NoteTime(second) => self.record_wall_clock_time(*second)?,
            ClusterOperation::RaiseVersion(version) => self.raise_cluster_version(*version)?,
            ClusterOperation::SkipRevisions { count } => {
                applied.skip_to_revision(applied.revision.saturating_add(*count))
            }
            ClusterOperation::SkipTo(revision) if *revision > applied.revision => applied.skip_to_revision(*revision),
            ClusterOperation::SkipTo(_) | ClusterOperation::IdentifyLeader(_) => {}
            ClusterOperation::ChangeLayout { change } => {
                let mut layout: Layout = self.get_decoded_row(LAYOUT)?.unwrap_or_default();
                if layout.try_apply_change(change.clone()) {
                    self.set_row(LAYOUT.to_vec(), Some(encode_row_value(&layout)?));
                    self.cluster_rows_changed = true;
                }
            }
            ClusterOperation::Expire { term, seen, leases } => self.expire_leases(*term, *seen, leases)?,
            ClusterOperation::Renew(lease) => return self.renew_lease(*lease),
            ClusterOperation::KeepVersions { prefix, versions } => return self.set_keep_rule(prefix, *versions),
            ClusterOperation::PurgeVersions(key) => return self.purge_versions(key),
            ClusterOperation::ForgetDeleted(deletes) => self.forget_deleted_keys(deletes)?,
            ClusterOperation::ChangeUsers(changes) => {
                let current = Users::clone(&self.state.users.borrow());
                match current.apply_changes_and_encode(changes) {
                    Ok((users, row)) => self.set_users(row.into(), users),
                    Err(error) => return Ok(Outcome::Rejected(Rejection::Users(error))),
                }
            }
        }
        Ok(Outcome::Configured)
    }

    fn set_configuration_value(&mut self, name: &str, value: String) {
        self.is_comparison_requested |= name == records::COMPARISON_REQUESTED.name;
        self.set_row(rows::row_name(CONFIGURATION, name), Some(value.into()));
        self.cluster_rows_changed = true;
    }

    fn record_wall_clock_time(&mut self, second: u64) -> Result<(), StateError> {
        let row = times::time_rows_up_to_revision(self.applier_state.applied.revision.saturating_add(1)).start;
        let first = self.get_decoded_row::<RevisionTimes>(&row)?.map_or(second, |earlier| earlier.first);
        self.set_row(row, Some(encode_row_value(&RevisionTimes { first, last: second })?));
        self.applier_state.wall_clock_time = Some(second);
        Ok(())
    }

    /// Returns the time of the next revision in seconds since 1970, or 0 if no leader has recorded one.
    fn latest_wall_clock_time(&mut self) -> Result<u64, StateError> {
        if let Some(second) = self.applier_state.wall_clock_time {
            return Ok(second);
        }
        // Had the pending batch a newer time, that would be cached.
        let stored = TimeLookup::default().find(&self.generation.engine()?.snapshot(), u64::MAX)?;
        Ok(*self.applier_state.wall_clock_time.insert(stored.unwrap_or(0)))
    }

    /// Deletes the times and the authors of the revisions before `revision`. If there are very many, the oldest are
    /// left for the next compaction.
    fn delete_times_and_authors_before(&mut self, revision: u64) -> Result<(), StateError> {
        self.store_changed_authors()?;
        self.delete_rows_after_first(times::time_rows_up_to_revision(revision), 1)?;
        self.delete_rows_after_first(author_rows_up_to_revision(revision), MAX_AUTHOR_READS)
    }

    /// Deletes a range of rows that are sorted newest first. Keeps the first row, which covers the range's revision.
    fn delete_rows_after_first(&mut self, mut range: Range<Vec<u8>>, max_reads: usize) -> Result<(), StateError> {
        let mut found = Vec::new();
        for _ in 0..max_reads {
            if !range.is_empty() {
                found.extend(self.read_next_rows(&mut range, usize::MAX)?.into_iter().map(|(row, _)| row));
            }
        }
        found.into_iter().skip(1).for_each(|row| self.set_row(row, None));
        Ok(())
    }

    /// Stores the users and publishes them immediately, so that they apply to the next write and to every reader that
    /// can see that write.
    fn set_users(&mut self, row: Bytes, users: Users) {
        self.set_row(USERS.to_vec(), Some(row));
        self.state.users.send_replace(Arc::new(users));
    }

    /// Returns the cluster version at this position in the log.
    fn cluster_version(&self) -> Result<ClusterVersion, StateError> {
        Ok(ClusterVersion::from_setting(self.get_row(CLUSTER_VERSION)?.as_deref()))
    }

    fn raise_cluster_version(&mut self, version: ClusterVersion) -> Result<(), StateError> {
        if version > self.cluster_version()? {
            self.state.upgrade_data_format(version)?;
            self.set_row(CLUSTER_VERSION.to_vec(), Some(version.0.to_string().into()));
            self.cluster_rows_changed = true;
        }
        Ok(())
    }

    /// Returns the first rows of `range`, including the changes in the pending batch, and advances `range` past them.
    /// Stops after `limit` rows or about the size of a batch.
    fn read_next_rows(&self, range: &mut Range<Vec<u8>>, limit: usize) -> Result<Vec<(Vec<u8>, Bytes)>, StateError> {
        debug_assert!(self.batch.bulk_rows.is_none(), "a scan would miss the rows of a bulk delete");
        let mut found = Vec::new();
        let mut bytes = 0;
        let mut pending = self.batch.rows.range(range.clone()).peekable();
        let mut stored = self.generation.engine()?.snapshot().scan_range(range);
        let mut next = stored.next().transpose()?;
        while found.len() < limit && bytes < self.thresholds.batch_bytes {
            // Take the smaller of the next pending row and the next stored row. On a tie, the pending row wins.
            let changed = pending.next_if(|(row, _)| next.as_ref().is_none_or(|(stored, _)| row[..] <= stored[..]));
            let (row, value) = match (changed, &next) {
                (Some((row, value)), _) => (row.clone(), value.clone()),
                (None, Some((row, value))) => (row.to_vec(), Some(Bytes::copy_from_slice(value))),
                (None, None) => {
                    range.start.clone_from(&range.end);
                    break;
                }
            };
            // Advance the stored rows if their next row was just taken or is shadowed by a pending row.
            if next.as_ref().is_some_and(|(stored, _)| stored[..] == row[..]) {
                next = stored.next().transpose()?;
            }
            range.start = [&row[..], &[0]].concat();
            bytes += value.as_ref().map_or(0, Bytes::len);
            if let Some(value) = value {
                found.push((row, value));
            }
        }
        Ok(found)
    }

    /// Reads a row or its stub from the pending batch, the cache or the engine.
    fn get_row(&self, row: &[u8]) -> Result<Option<Bytes>, StateError> {
        debug_assert!(self.batch.bulk_rows.is_none(), "a read would miss the rows of a bulk delete");
        if let Some(pending) = self.batch.rows.get(row) {
            return Ok(pending.clone());
        }
        // The cache holds complete rows. For a row in the value log, the caller needs the stub, because only a stub in the
        // next event keeps the replaced value from being collected.
        if let Some(cached) = row.strip_prefix(&[KEY]).and_then(|key| self.state.cache.get_if_inline(key)) {
            return Ok(Some(cached));
        }
        self.generation.engine()?.get_row_or_stub(row)
    }

    fn get_decoded_row<T: DeserializeOwned>(&self, row: &[u8]) -> Result<Option<T>, StateError> {
        let Some(value) = self.get_row(row)? else { return Ok(None) };
        postcard::from_bytes(&value).map(Some).map_err(|_| self.generation.corrupt_row_error(row))
    }

    fn set_row(&mut self, row: Vec<u8>, value: Option<Bytes>) {
        self.batch.bytes += row.len() + value.as_ref().map_or(0, Bytes::len);
        self.batch.full_rows.remove(&row);
        self.batch.rows.insert(row, value);
    }
}

pub(super) fn encode_row_value(value: &impl Serialize) -> Result<Bytes, StateError> {
    postcard::to_vec(value).map(Bytes::from).map_err(StateError::Encode)
}
