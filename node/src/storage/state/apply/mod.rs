//! Applies entries: many in one batch of the engine, together with the position of the last one.
//!
//! Batches are not synced. A crash loses whole batches from the end, and the log replays them. A write is decided
//! against the engine and the batch so far, so it sees the writes before it.
//!
//! An entry that changes too much for one batch takes several. Each of them stores the [`Part`] that is done. Readers
//! use the history meanwhile, so they never see half of a write.

mod access;
mod keys;
mod leases;
mod retries;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use muster_ring_core::Layout;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::event_log::Start;
use super::generation::Generation;
use super::rows::{
    self, APPLIED, Applied, CLUSTER_VERSION, CONFIGURATION, History, KEY, LAYOUT, MEMBERSHIP, Part, USERS,
};
use super::sessions::Sessions;
use super::times::{self, NotedTimes};
use super::{State, StateChange, StateEntry, StateError};
use crate::model::backup::Item;
use crate::model::lessor::Timer;
use crate::model::users::Users;
use crate::model::{ClusterOperation, ClusterVersion, Command, LeaseId, Outcome, Rejection, Write, settings};
use crate::storage::Position;

/// 1 MiB: a larger batch is committed before the next entry. That bounds memory.
const BATCH_BYTES: usize = if cfg!(test) { 256 } else { 1 << 20 };
/// 4 MiB: a larger batch is committed in the middle of the entry.
const PART_BYTES: usize = 4 * BATCH_BYTES;

/// State of the applier between batches.
#[derive(Debug, Default)]
pub(super) struct ApplierState {
    pub(super) applied: Applied,
    /// An error or a panic came before the batch was committed, so this is ahead of the engine.
    pub(super) ahead: bool,
    sessions: Sessions,
    /// Bytes of rows that were committed since the last flush at rest.
    pub(super) unrested: usize,
    /// Bytes of rows that were replaced or deleted since garbage was last collected.
    pub(super) replaced: u64,
    forgetting: retries::Forgetting,
    /// Tests end the process after this many further batches.
    #[cfg(test)]
    pub(super) crash_after: Option<usize>,
}

impl ApplierState {
    pub(super) fn new(applied: Applied, sessions: Sessions) -> Self {
        Self { applied, sessions, ..Self::default() }
    }
}

/// Entries on their way into the engine.
pub(super) struct Applier<'a> {
    state: &'a State,
    generation: &'a Generation,
    progress: &'a mut ApplierState,
    batch: Batch,
    /// The entry that is being applied.
    position: Position,
    /// The progress within that entry.
    part: Part,
    configured: bool,
}

/// Changes that are not committed.
#[derive(Default)]
struct Batch {
    /// `None`: removed.
    rows: BTreeMap<Vec<u8>, Option<Bytes>>,
    /// The whole rows behind its stubs, for the cache.
    separated: BTreeMap<Vec<u8>, Bytes>,
    /// Bytes of the rows, and of the large values that they add or replace.
    bytes: usize,
    /// Records for the event log, and their start.
    events: Option<(Start, Vec<u8>)>,
    /// For the lessor.
    timers: Vec<(LeaseId, Option<Timer>)>,
    /// One of its revisions changes several keys.
    has_several: bool,
    /// The keys that it creates, less those that it deletes.
    added_keys: i64,
}

impl Batch {
    fn size(&self) -> usize {
        self.bytes + self.events.as_ref().map_or(0, |(_, records)| records.len())
    }
}

impl<'a> Applier<'a> {
    pub(super) fn new(state: &'a State, generation: &'a Generation, progress: &'a mut ApplierState) -> Self {
        Self {
            state,
            generation,
            progress,
            batch: Batch::default(),
            position: Position::default(),
            part: Part::default(),
            configured: false,
        }
    }

    /// Applies one entry. The engine has it after [`Self::commit`].
    pub(super) fn apply(&mut self, entry: &StateEntry) -> Result<Vec<Outcome>, StateError> {
        if self.batch.size() > BATCH_BYTES {
            self.commit()?;
        }
        self.position = entry.position;
        let outcomes = match &entry.change {
            StateChange::Nothing => Vec::new(),
            StateChange::Membership(membership) => {
                self.set(MEMBERSHIP.to_vec(), Some(membership.clone()));
                Vec::new()
            }
            // Entries that were committed before the drop may still arrive. The awaited snapshot has their effects.
            StateChange::Writes { .. } if self.generation.is_dropped => Vec::new(),
            StateChange::Writes { log_time_ms, writes } => self.apply_writes(*log_time_ms, writes)?,
        };
        self.progress.applied.position = Some(entry.position);
        self.progress.applied.part = None;
        Ok(outcomes)
    }

    /// Adds an item of a backup. It makes no event.
    pub(super) fn load(&mut self, item: Item) -> Result<(), StateError> {
        if self.batch.size() > BATCH_BYTES {
            self.commit()?;
        }
        match item {
            Item::Setting(name, value) => self.set(rows::row(CONFIGURATION, name), Some(value.into())),
            Item::Users(users) => self.set_users(users)?,
            Item::Lease { id, ttl_ms, is_of_a_key } => {
                self.grant(Some(id), ttl_ms, is_of_a_key)?;
            }
            Item::Key(key, found) => self.load_key(&key, found)?,
            Item::End => {}
        }
        Ok(())
    }

    /// Commits the applied entries, so that readers see them. Returns whether the configuration or the layout changed.
    pub(super) fn commit(&mut self) -> Result<bool, StateError> {
        #[cfg(test)]
        if let Some(left) = &mut self.progress.crash_after {
            *left = left.checked_sub(1).ok_or_else(|| StateError("the test ends the process".to_owned()))?;
        }
        for (row, value) in self.progress.sessions.rows()? {
            self.set(row, value);
        }
        self.state.session_count.store(self.progress.sessions.count(), Ordering::Relaxed);
        let mut batch = std::mem::take(&mut self.batch);
        let engine = self.generation.engine()?;
        let mut excess = None;
        if let Some((start, records)) = batch.events {
            let may_block = engine.append_events(start, records.into())?;
            excess = self.state.far_too_old().filter(|_| may_block);
        }
        if let Some(revision) = excess {
            self.forget_events_before(revision);
        }
        let applied = &self.progress.applied;
        batch.rows.insert(APPLIED.to_vec(), Some(encode(applied)?));
        self.state.avoid_cache.fetch_or(batch.has_several || applied.is_amid_a_write(), Ordering::SeqCst);
        engine.commit(&batch.rows, applied.position)?;
        self.generation.key_count.add(batch.added_keys);
        for (row, value) in batch.rows {
            if let Some(key) = row.strip_prefix(&[KEY]) {
                let whole = value.map(|stored| batch.separated.remove(&row).unwrap_or(stored));
                self.state.cache.change(key, whole);
            }
        }
        self.state.avoid_cache.store(applied.is_amid_a_write(), Ordering::SeqCst);
        if !batch.timers.is_empty() {
            let mut lessor = self.state.lessor();
            for (id, timer) in batch.timers {
                lessor.set(id, timer);
            }
        }
        self.progress.unrested += batch.bytes;
        if let Some(revision) = excess {
            engine.flush()?;
            engine.events().retire(revision);
        }
        Ok(self.configured)
    }

    /// Shortens this node's history. The files may be deleted once the next commit is on the disk.
    pub(super) fn forget_events_before(&mut self, revision: u64) {
        if let Some(history) = &mut self.progress.applied.history {
            history.complete_from = history.complete_from.max(revision);
        }
    }

    /// Commits in the middle of the entry if the batch is large. Call it only where [`Self::part`] says all that the
    /// applier needs to continue.
    fn commit_part_if_large(&mut self) -> Result<(), StateError> {
        if self.batch.size() > PART_BYTES {
            self.progress.applied.part = Some(self.part.clone());
            self.commit()?;
        }
        Ok(())
    }

    /// After a crash in the middle of the entry, the outcomes of the first writes are missing. The crash has also ended
    /// the requests that waited for them.
    fn apply_writes(&mut self, log_time_ms: u64, writes: &[Write]) -> Result<Vec<Outcome>, StateError> {
        // A leader with a slow clock does not turn time back.
        self.progress.applied.log_time_ms = self.progress.applied.log_time_ms.max(log_time_ms);
        let index = self.position.index;
        let done = self.progress.applied.part.take().filter(|part| part.index == index);
        self.part = done.unwrap_or(Part { index, ..Part::default() });
        let mut outcomes = Vec::with_capacity(writes.len());
        for write in writes.iter().skip(self.part.writes as usize) {
            self.commit_part_if_large()?;
            outcomes.push(self.apply_once(write)?);
            self.part = Part { index, writes: self.part.writes + 1, ..Part::default() };
        }
        Ok(outcomes)
    }

    fn apply_command(&mut self, command: &Command) -> Result<Outcome, StateError> {
        let operation = match command {
            Command::Kv(operation) => return self.apply_operation(operation),
            Command::Cluster(operation) => operation,
        };
        let applied = &mut self.progress.applied;
        match operation {
            ClusterOperation::Configure { name, value } => self.configure(name, value.clone()),
            ClusterOperation::PauseRetention(ms) => {
                let until = applied.log_time_ms.saturating_add(*ms);
                self.configure(settings::RETENTION_PAUSED, until.to_string());
            }
            ClusterOperation::NoteTime(second) => self.note_time(*second)?,
            ClusterOperation::RaiseVersion(version) => self.raise_version(*version)?,
            ClusterOperation::SkipRevisions { count } => applied.skip_to(applied.revision.saturating_add(*count)),
            ClusterOperation::SkipTo(revision) if *revision > applied.revision => applied.skip_to(*revision),
            ClusterOperation::SkipTo(_) => {}
            ClusterOperation::ChangeLayout { change } => {
                let mut layout: Layout = self.get_decoded(LAYOUT)?.unwrap_or_default();
                if layout.apply(change.clone()) {
                    self.set(LAYOUT.to_vec(), Some(encode(&layout)?));
                    self.configured = true;
                }
            }
            ClusterOperation::BeginHistory => {
                // An empty store is at revision 1, as in etcd.
                let floor = applied.revision.max(1);
                let complete_from = applied.revision.saturating_add(1);
                applied.revision = floor;
                applied.history.get_or_insert(History { floor, complete_from, ..History::default() });
            }
            ClusterOperation::Expire { term, seen, leases } => self.expire(*term, *seen, leases)?,
            ClusterOperation::Renew(lease) => return self.renew(*lease),
            ClusterOperation::ChangeUsers(changes) => {
                match self.get_decoded::<Users>(USERS)?.unwrap_or_default().changed(changes) {
                    Ok(users) => self.set_users(users)?,
                    Err(error) => return Ok(Outcome::Rejected(Rejection::Users(error))),
                }
            }
        }
        Ok(Outcome::Configured)
    }

    fn configure(&mut self, name: &str, value: String) {
        self.set(rows::row(CONFIGURATION, name), Some(value.into()));
        self.configured = true;
    }

    fn note_time(&mut self, second: u64) -> Result<(), StateError> {
        let row = times::rows_until(self.progress.applied.revision.saturating_add(1)).start;
        let first = self.get_decoded::<NotedTimes>(&row)?.map_or(second, |earlier| earlier.first);
        self.set(row, Some(encode(&NotedTimes { first, last: second })?));
        Ok(())
    }

    /// Drops the times before a revision. Of very many, it leaves the oldest to the next compaction.
    fn forget_times_before(&mut self, revision: u64) -> Result<(), StateError> {
        // The first row has the time of the revision itself.
        for (row, _) in self.take_rows(&mut times::rows_until(revision), usize::MAX)?.into_iter().skip(1) {
            self.set(row, None);
        }
        Ok(())
    }

    /// Publishes the users at once. The next write is checked against them, and so is every reader that can see it.
    fn set_users(&mut self, users: Users) -> Result<(), StateError> {
        self.set(USERS.to_vec(), Some(encode(&users)?));
        self.state.users.send_replace(Arc::new(users));
        Ok(())
    }

    /// The cluster version at this place in the log.
    fn cluster_version(&self) -> Result<ClusterVersion, StateError> {
        Ok(self.get(CLUSTER_VERSION)?.and_then(|value| ClusterVersion::parse(&value)).unwrap_or_default())
    }

    pub(super) fn raise_version(&mut self, version: ClusterVersion) -> Result<(), StateError> {
        if version > self.cluster_version()? {
            self.state.raise_format(version)?;
            self.generation.engine()?.values().allow_formats_of(version);
            self.set(CLUSTER_VERSION.to_vec(), Some(version.0.to_string().into()));
            self.configured = true;
        }
        Ok(())
    }

    /// The first rows of a range, with the changes of this batch: up to `limit`, and about [`BATCH_BYTES`]. They are
    /// removed from the range.
    fn take_rows(&self, range: &mut Range<Vec<u8>>, limit: usize) -> Result<Vec<(Vec<u8>, Bytes)>, StateError> {
        let mut found = Vec::new();
        let mut bytes = 0;
        let mut pending = self.batch.rows.range(range.clone()).peekable();
        let mut stored = self.generation.engine()?.snapshot().within(range);
        let mut next = stored.next().transpose()?;
        while found.len() < limit && bytes < BATCH_BYTES {
            let changed = pending.next_if(|(row, _)| next.as_ref().is_none_or(|(stored, _)| row[..] <= stored[..]));
            let (row, value) = match (changed, &next) {
                (Some((row, value)), _) => (row.clone(), value.clone()),
                (None, Some((row, value))) => (row.to_vec(), Some(Bytes::copy_from_slice(value))),
                (None, None) => {
                    range.start.clone_from(&range.end);
                    break;
                }
            };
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

    /// A row, or its stub.
    fn get(&self, row: &[u8]) -> Result<Option<Bytes>, StateError> {
        if let Some(pending) = self.batch.rows.get(row) {
            return Ok(pending.clone());
        }
        let engine = self.generation.engine()?;
        // The cache has no stubs.
        if let Some(Ok(cached)) = row.strip_prefix(&[KEY]).map(|key| self.state.cache.get(key))
            && !engine.values().takes(cached.len())
        {
            return Ok(Some(cached));
        }
        engine.get_stored(row)
    }

    fn get_decoded<T: DeserializeOwned>(&self, row: &[u8]) -> Result<Option<T>, StateError> {
        let decode = |value: Bytes| postcard::from_bytes(&value).map_err(|_| self.generation.unreadable(row));
        self.get(row)?.map(decode).transpose()
    }

    fn set(&mut self, row: Vec<u8>, value: Option<Bytes>) {
        self.batch.bytes += row.len() + value.as_ref().map_or(0, Bytes::len);
        self.batch.separated.remove(&row);
        self.batch.rows.insert(row, value);
    }
}

fn encode(value: &impl Serialize) -> Result<Bytes, StateError> {
    postcard::to_stdvec(value).map(Bytes::from).map_err(|error| StateError(error.to_string()))
}
