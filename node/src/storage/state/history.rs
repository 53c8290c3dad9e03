//! The history as a sequence of events, for watches, and the deletion of its old part.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use parking_lot::Mutex;

use super::apply::Applier;
use super::event_log::SEGMENT;
use super::record::records;
use super::{Progress, State, StateError, publishable};
use crate::model::{Cursor, Event, Keys, ReadError, Rejection};

/// 128 KiB of the event log are read at a time. A watch whose client does not read keeps them in memory.
const PIECE: usize = if cfg!(test) { 256 } else { 128 << 10 };

/// A place in the history. It may remember where the event log has that place.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Bookmark {
    /// The place.
    pub at: Cursor,
    /// The number of an engine, and an address in its log.
    address: Option<(u64, u64)>,
}

impl From<Cursor> for Bookmark {
    fn from(at: Cursor) -> Self {
        Self { at, address: None }
    }
}

/// The events of some keys between two places.
#[derive(Debug, Clone)]
pub struct Piece {
    /// The first place.
    pub from: Bookmark,
    /// The first place after the piece. It may be in the middle of a revision.
    pub to: Bookmark,
    /// The events, in order.
    pub events: Vec<Arc<Event>>,
    /// Bytes of the records and values that were read, including the records of other keys.
    pub bytes: usize,
}

impl Piece {
    /// Whether the end of the history has cut it short.
    pub fn is_short(&self) -> bool {
        self.bytes < PIECE / 2
    }
}

/// The number of holds on each revision.
pub(super) type Holds = Arc<Mutex<BTreeMap<u64, usize>>>;

/// While it exists, no compaction deletes the events after a revision. The size limit of the history still does, so a
/// slow reader cannot fill the disk.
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
    /// Keeps a revision readable, if it is readable now.
    pub fn hold_history(&self, revision: u64) -> Hold {
        *self.holds.lock().entry(revision).or_default() += 1;
        Hold { holds: self.holds.clone(), revision }
    }

    /// The first revision whose events were not compacted at `earlier`, or are held.
    fn oldest_needed(&self, earlier: &Progress) -> u64 {
        let held = self.holds.lock().keys().next().map_or(u64::MAX, |revision| revision.saturating_add(1));
        earlier.history.unwrap_or_default().oldest_event().min(held)
    }

    /// The next events of `keys`, up to the published revision. Blocks, unless [`Self::has_in_memory`].
    ///
    /// Events before the floor are returned as long as this node has them.
    pub fn events(&self, keys: &Keys, from: Bookmark) -> Result<Piece, ReadError> {
        let progress = *self.progress.borrow();
        let generation = self.generation();
        generation.check_not_dropped()?;
        let history = progress.history.unwrap_or_default();
        let log = generation.engine()?.events();
        // Taken before the records, so that it has the values of all records that can still be read.
        let values = generation.engine()?.values().current();
        let mut piece = Piece { from, to: from, events: Vec::new(), bytes: 0 };
        if from.at.revision > progress.revision {
            return Ok(piece);
        }
        let compacted = || Rejection::Compacted { oldest: history.oldest_event().max(log.retired()) };
        let known = from.address.filter(|(engine, _)| *engine == generation.number).map(|(_, address)| address);
        let address = known.or_else(|| Some(log.find(from.at.revision)?.address));
        let mut address = address.filter(|_| from.at.revision >= history.complete_from).ok_or_else(compacted)?;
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
                if record.at >= from.at {
                    if keys.contains(record.key) {
                        piece.events.push(Arc::new(record.event(&bytes, &values)?));
                        piece.bytes += record.separated_len();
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

    /// Whether the events from this revision on can be read without the disk.
    pub fn has_in_memory(&self, revision: u64) -> bool {
        self.generation().engine().is_ok_and(|engine| engine.events().is_in_memory(revision))
    }

    /// Bytes of the history.
    pub fn history_bytes(&self) -> u64 {
        self.generation().engine().map_or(0, |engine| engine.events().bytes())
    }

    /// Sets the size limit of this node's history.
    pub fn limit_history(&self, bytes: u64) {
        self.history_limit.store(bytes, Ordering::Relaxed);
    }

    /// If the history exceeds its limit by more than `slack`: the revision from which to keep it. That leaves an eighth
    /// of the limit free, because each cut costs a flush.
    fn too_old(&self, slack: u64) -> Option<u64> {
        let generation = self.generation();
        let limit = self.history_limit.load(Ordering::Relaxed);
        let events = generation.engine().ok()?.events();
        (events.bytes() > limit.saturating_add(slack)).then(|| events.revision_keeping(limit - limit / 8)).flatten()
    }

    /// Like [`Self::too_old`], for the applier, which cannot wait for [`Self::delete_history`].
    /// Deletes of many keys write events far faster than the log grows, and a full disk takes them too.
    /// The disk's reserve has room for four segments.
    pub(super) fn far_too_old(&self) -> Option<u64> {
        self.too_old(4 * SEGMENT + self.history_limit.load(Ordering::Relaxed) / 8)
    }

    /// Whether it is time for [`Self::delete_history`].
    pub fn has_old_history(&self, earlier: &Progress) -> bool {
        let generation = self.generation();
        let oldest = self.oldest_needed(earlier);
        let Some(engine) = generation.engine().ok().filter(|engine| !engine.ran_out()) else { return false };
        // Only a file is worth a flush.
        let events = engine.events();
        self.too_old(0).is_some()
            || events.has_segments_before(oldest)
            || (events.retired() < oldest && engine.is_flushed())
    }

    /// Deletes the events that were compacted at `earlier`. If the history is too large, it deletes more of them, but
    /// none that came after `earlier`. Blocks.
    pub fn delete_history(&self, earlier: &Progress) -> Result<(), StateError> {
        let mut applier = self.applier()?;
        let generation = self.generation();
        let by_size = self.too_old(0).map(|first| first.min(earlier.revision + 1));
        if let Some(revision) = by_size {
            applier.ahead = true;
            let mut batch = Applier::new(self, &generation, &mut applier);
            batch.forget_events_before(revision);
            batch.commit()?;
            applier.ahead = false;
            self.progress.send_replace(publishable(&applier.applied, generation.is_dropped));
        }
        drop(applier);
        // After a crash, the state must not return to a history whose files are gone.
        let engine = generation.engine()?;
        engine.flush()?;
        engine.events().retire(self.oldest_needed(earlier).max(by_size.unwrap_or(0)));
        Ok(())
    }
}
