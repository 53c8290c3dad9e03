//! Serves the history to watches as a sequence of events, and deletes its oldest part.

pub(super) mod event_log;
pub(super) mod record;
pub(super) mod times;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use parking_lot::{Mutex, MutexGuard};

use self::event_log::SEGMENT;
use self::record::records;
use super::apply::{Applier, ApplierState};
use super::{Progress, State, StateError, progress_of};
use crate::model::{Cursor, Event, Keys, ReadError, Rejection};

/// The number of bytes to read from the event log at a time. A watch with a stalled client keeps this much in memory.
const PIECE: usize = if cfg!(test) { 256 } else { 128 << 10 };

/// A position in the history, optionally with its cached address in the event log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Bookmark {
    /// The position.
    pub at: Cursor,
    /// A generation number, and the address of the position in that generation's event log.
    address: Option<(u64, u64)>,
}

impl From<Cursor> for Bookmark {
    fn from(at: Cursor) -> Self {
        Self { at, address: None }
    }
}

/// The events of some keys between two positions in the history.
#[derive(Debug, Clone)]
pub struct Piece {
    /// The start position, inclusive.
    pub from: Bookmark,
    /// The end position, exclusive. It may be in the middle of a revision.
    pub to: Bookmark,
    /// The events, in order.
    pub events: Vec<Arc<Event>>,
    /// Bytes of the records and values that were read, including the records of other keys.
    pub bytes: usize,
}

impl Piece {
    /// Returns whether the piece is small because it reached the end of the history.
    pub fn is_short(&self) -> bool {
        self.bytes < PIECE / 2
    }
}

/// The number of live [`Hold`] guards for each revision.
pub(super) type Holds = Arc<Mutex<BTreeMap<u64, usize>>>;

/// A guard that prevents compactions from deleting the events after a revision. The size limit of the history still
/// applies, so a slow reader cannot fill the disk.
#[derive(Debug)]
pub struct Hold {
    holds: Holds,
    revision: u64,
}

impl Drop for Hold {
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
    pub fn hold_history(&self, revision: u64) -> Hold {
        *self.holds.lock().entry(revision).or_default() += 1;
        Hold { holds: self.holds.clone(), revision }
    }

    /// Returns the oldest revision whose events must be kept, either because they were not yet compacted in the state
    /// `earlier`, or because a [`Hold`] protects them.
    fn oldest_needed_revision(&self, earlier: &Progress) -> u64 {
        let held = self.holds.lock().keys().next().map_or(u64::MAX, |revision| revision.saturating_add(1));
        earlier.history.unwrap_or_default().oldest_event().min(held)
    }

    /// Reads the next events of `keys`, up to the published revision. Blocks unless [`Self::has_in_memory`] is true.
    ///
    /// Events before the compaction floor are returned as long as this node still has them.
    pub fn events(&self, keys: &Keys, from: Bookmark) -> Result<Piece, ReadError> {
        let progress = *self.progress.borrow();
        let generation = self.generation();
        generation.check_not_dropped()?;
        let history = progress.history.unwrap_or_default();
        let log = generation.engine()?.events();
        // Pin the value files before reading records, so that every record that can be read also has its values.
        let values = generation.engine()?.values().current();
        let mut piece = Piece { from, to: from, events: Vec::new(), bytes: 0 };
        if from.at.revision > progress.revision {
            return Ok(piece);
        }
        // Find the address to start from. A cached address is valid only within the same generation.
        let compacted = || Rejection::Compacted { oldest: history.oldest_event().max(log.retired()) };
        let start = match from.address {
            Some((number, address)) if number == generation.number => Some(address),
            _ => log.find(from.at.revision).map(|start| start.address),
        };
        let mut address = match start {
            Some(address) if from.at.revision >= history.complete_from => address,
            _ => return Err(compacted().into()),
        };
        // Read until the published revision is reached or the piece is large enough.
        let end = Cursor::at(progress.revision + 1);
        while piece.to.at < end && piece.bytes < PIECE / 2 {
            let bytes = log.read(address, PIECE)?.ok_or_else(compacted)?;
            if bytes.is_empty() {
                piece.to.at = end;
            }
            for record in records(&bytes, address) {
                let record = record.ok_or_else(|| log.corrupt(address))?;
                if record.at >= end {
                    piece.to.at = end;
                    break;
                }
                if piece.bytes >= PIECE {
                    break;
                }
                // The start address may lie before the requested position, so skip any earlier records.
                if record.at >= from.at {
                    if keys.contains(record.key) {
                        piece.events.push(Arc::new(record.event(&bytes, &values)?));
                        piece.bytes += record.len_in_value_log();
                    }
                    piece.to.at = Cursor { nth: record.at.nth + 1, ..record.at };
                    piece.bytes += record.size();
                }
                address += record.size() as u64;
            }
        }
        piece.to.address = Some((generation.number, address));
        Ok(piece)
    }

    /// Returns whether the events from this revision on can be read without the disk.
    pub fn has_in_memory(&self, revision: u64) -> bool {
        self.generation().engine().is_ok_and(|engine| engine.events().is_in_memory(revision))
    }

    /// Returns the size of the history in bytes.
    pub fn history_bytes(&self) -> u64 {
        self.generation().engine().map_or(0, |engine| engine.events().bytes())
    }

    /// Sets the size limit of this node's history.
    pub fn limit_history(&self, bytes: u64) {
        self.history_limit.store(bytes, Ordering::Relaxed);
    }

    /// If the history exceeds its size limit by more than `slack` bytes, returns the oldest revision to keep. The
    /// cutoff leaves an eighth of the limit free, so that trimming, which costs a flush, is infrequent.
    fn size_cutoff(&self, slack: u64) -> Option<u64> {
        let generation = self.generation();
        let limit = self.history_limit.load(Ordering::Relaxed);
        let events = generation.engine().ok()?.events();
        if events.bytes() <= limit.saturating_add(slack) {
            return None;
        }
        events.oldest_revision_within_size(limit - limit / 8)
    }

    /// Like [`Self::size_cutoff`], with enough slack that it triggers only when [`Self::delete_history`] cannot keep
    /// up. The applier needs this because deletes of many keys produce far more events than log data, and are accepted
    /// even on a full disk. The disk reserve has room for the slack of four segments.
    pub(super) fn emergency_size_cutoff(&self) -> Option<u64> {
        self.size_cutoff(4 * SEGMENT + self.history_limit.load(Ordering::Relaxed) / 8)
    }

    /// Returns whether there is enough obsolete history to make a call to [`Self::delete_history`] worthwhile.
    pub fn has_old_history(&self, earlier: &Progress) -> bool {
        let generation = self.generation();
        let oldest = self.oldest_needed_revision(earlier);
        let Some(engine) = generation.engine().ok().filter(|engine| !engine.ran_out_of_space()) else { return false };
        // Deleting history costs a flush, which is worthwhile only if it frees a segment or the engine is already
        // flushed.
        let events = engine.events();
        self.size_cutoff(0).is_some()
            || events.has_segments_before(oldest)
            || (events.retired() < oldest && engine.is_flushed())
    }

    /// Deletes the events that were already compacted in `earlier`, a previous state of this node. If the history
    /// exceeds its size limit, deletes newer events too, but none after `earlier.revision`. Blocks.
    pub fn delete_history(&self, earlier: &Progress) -> Result<(), StateError> {
        let applier = self.applier()?;
        let by_size = self.size_cutoff(0).map(|first| first.min(earlier.revision + 1));
        self.truncate_history(applier, by_size, Some(earlier))
    }

    /// Deletes the events before `new_start`, even if a reader holds them, and the events that were already compacted
    /// in `earlier`, unless a reader holds them. Releases the `applier` before it waits for the disk.
    pub(super) fn truncate_history(
        &self,
        mut applier: MutexGuard<'_, ApplierState>,
        new_start: Option<u64>,
        earlier: Option<&Progress>,
    ) -> Result<(), StateError> {
        let generation = self.generation();
        if let Some(revision) = new_start {
            applier.poisoned = true;
            let mut batch = Applier::new(self, &generation, &mut applier);
            batch.advance_history_start(revision);
            batch.commit()?;
            applier.poisoned = false;
            self.progress.send_replace(progress_of(&applier.applied, generation.is_dropped));
        }
        drop(applier);
        // Flush before deleting files, so that a crash cannot roll the state back to a history whose files are gone.
        let engine = generation.engine()?;
        engine.flush()?;
        let oldest_needed = earlier.map_or(0, |earlier| self.oldest_needed_revision(earlier));
        engine.events().delete_segments_before(oldest_needed.max(new_start.unwrap_or(0)));
        Ok(())
    }
}
