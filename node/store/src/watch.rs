//! Watches on keys. Each watch is a cursor into the history, and has no event queue of its own.
//!
//! ```text
//!                     the dispatcher's position
//! history  ── old ──┬── recent batches ─┤
//!            ▲      ▲                   ▲
//!         behind:   woken:              idle: no event before the position concerns it
//!    reads the disk shares the batches
//! ```
//!
//! A single dispatcher task reads each new event once, and wakes only the idle watches that match it. A woken watch
//! then reads on its own until it has caught up. As a result:
//!
//! - There is no gap between old and live events, because both come from one cursor.
//! - The revision that a watch reports as delivered comes from its cursor, so it is never ahead of the delivered
//!   events.
//! - Watches that are far behind share an index of the history's keys, so each reads little more than its own events.
//! - A watch holds no events between two reads, and a read from the disk is charged to a [`Reservation`]. A client that
//!   stops reading holds only the batch that it was given, and uses no CPU time.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use muster_common::fair::{ClientId, FairPermit, FairSemaphore};
use muster_common::wakeups;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, sleep_until};
use tokio_util::task::AbortOnDropHandle;

use crate::disk::reservation::Reservation;
use crate::memory;
use crate::model::{Cursor, KeyEvent, Keys, ReadError};
use crate::state::{EventBatch, HistoryPosition, State};
use crate::threads::spawn_blocking;

/// The minimum interval between two wakeups of the dispatcher. Under load, this lets a watch send many events with one
/// system call.
const DISPATCH_INTERVAL: Duration = Duration::from_millis(2);
/// The size of the cache of recent events that all watches share. Together with their encoded forms, the events use
/// four to six times as much memory.
const RECENT_BYTES: usize = 1 << 20;
/// The approximate size of the batch of events that a watch reads from the cache at a time.
const BATCH_BYTES: usize = 64 << 10;
/// The number of older event batches that are cached after a lagging watch has read them. After a
/// failover, many watches need the same batches.
const MAX_OLDER_BATCHES: usize = 8;
/// The total size limit of the cached older batches, with 1 GiB of memory or more.
const OLDER_BYTES: usize = 8 << 20;
/// The number of watches that may read from disk concurrently, so that thousands of watches do not start a thread each.
/// The dispatcher is exempt.
const MAX_DISK_READERS: usize = 2;
/// A watch that is at most this many revisions behind reads the history on its own thread, if that needs no disk.
const MAX_INLINE_REVISIONS: u64 = 256;

/// All watches of a node.
#[derive(Debug)]
pub struct Watches {
    state: Arc<State>,
    table: Mutex<WatchTable>,
    /// Wakes the dispatcher when the first watch is created.
    first_watch_added: Notify,
    readers: FairSemaphore,
}

#[derive(Debug, Default)]
struct WatchTable {
    watches: BTreeMap<u64, WatchState>,
    last_id: u64,
    idle: IdleWatches,
    position: HistoryPosition,
    /// The batches of events that the dispatcher has read most recently. The last batch ends at `position`.
    recent: VecDeque<Arc<EventBatch>>,
    recent_bytes: usize,
    /// The batches of events that lagging watches have read most recently, each with the key range that it was read
    /// for.
    older: VecDeque<(Keys, Arc<EventBatch>)>,
}

/// An index of the idle watches. An event is checked only against matching watches, and against watches on non-prefix
/// ranges near its key.
#[derive(Debug, Default)]
struct IdleWatches {
    single_keys: BTreeSet<IdleWatch>,
    /// The watches on prefixes and ranges, grouped by the length of their keys' common prefix.
    prefixes: BTreeMap<usize, BTreeSet<IdleWatch>>,
}

/// An entry in the index of idle watches: the common prefix of the watched keys, the watch's cursor, and the watch's
/// id.
type IdleWatch = (Bytes, Cursor, u64);

#[derive(Debug)]
struct WatchState {
    keys: Keys,
    /// The watch's cursor: all matching events before this position have been consumed. The cursor of an idle watch is
    /// not updated, so its effective position is the later of this and the dispatcher's position.
    next: HistoryPosition,
    is_idle: bool,
    waker: Option<Waker>,
}

/// The handle to one watch. Dropping the handle ends the watch.
#[derive(Debug)]
pub struct Watcher {
    watches: Arc<Watches>,
    id: u64,
    keys: Keys,
    /// The end of the history when the watch started. The watch reads up to here without waiting for the dispatcher, so
    /// that past events arrive in one batch, as etcd clients expect.
    history_end_at_start: Cursor,
    group: Option<WatchGroup>,
    /// The client that is charged for reading old events.
    client: ClientId,
}

/// A group of watches polled by one task. Only a few watches of a group read old events at a time, so if a slow client
/// stalls the task, the group holds a few batches in memory instead of one per watch.
#[derive(Debug, Clone)]
pub struct WatchGroup(Arc<Semaphore>);

impl Default for WatchGroup {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(MAX_DISK_READERS)))
    }
}

impl Watches {
    /// Creates an empty set of watches. The caller must run [`Self::run_dispatcher`].
    pub fn new(state: Arc<State>) -> Self {
        Self {
            state,
            table: Mutex::default(),
            first_watch_added: Notify::new(),
            readers: FairSemaphore::new(MAX_DISK_READERS),
        }
    }

    /// Starts a watch on `keys` at revision `from`.
    pub fn start_watch(self: &Arc<Self>, keys: Keys, from: u64) -> Watcher {
        let mut table = self.table.lock();
        let past = self.history_end();
        if table.watches.is_empty() {
            table.reset_dispatcher_position(past);
            self.first_watch_added.notify_one();
        }
        table.last_id += 1;
        let id = table.last_id;
        let next = Cursor::start_of_revision(from).into();
        table.watches.insert(id, WatchState { keys: keys.clone(), next, is_idle: false, waker: None });
        table.advance_watch_cursor(id, next, next.at >= past);
        Watcher {
            watches: self.clone(),
            id,
            keys,
            history_end_at_start: past,
            group: None,
            client: ClientId::current(),
        }
    }

    /// Returns the number of watches.
    pub fn count(&self) -> usize {
        self.table.lock().watches.len()
    }

    /// Empties the caches of events. The encodings of cached events count against the budget for events, and must not
    /// keep the watches waiting for it.
    pub fn drop_cached_events(&self) {
        self.table.lock().drop_cached_events();
    }

    /// Runs the dispatcher until the future is dropped. It does no work while there are no watches.
    pub async fn run_dispatcher(self: Arc<Self>) {
        let mut progress = self.state.subscribe_progress();
        let mut next_round = Instant::now();
        loop {
            let end = Cursor::start_of_revision(progress.borrow_and_update().revision + 1);
            let (position, is_wanted) = {
                let table = self.table.lock();
                (table.position, !table.watches.is_empty())
            };

            // Sleep until there are both watches and new events.
            if !is_wanted || position.at >= end {
                tokio::select! {
                    () = self.first_watch_added.notified() => {}
                    Ok(()) = progress.changed(), if is_wanted => {}
                }
                if Instant::now() < next_round {
                    sleep_until(next_round).await;
                }
                next_round = Instant::now() + DISPATCH_INTERVAL;
                continue;
            }

            // Read the next events once, and wake the idle watches that match them.
            let piece = self.read_events(&Keys::ALL, position, true).await;
            wakeups::batch(|| {
                let mut table = self.table.lock();
                match piece {
                    // The table was reset during the read, so this batch is stale.
                    _ if table.position != position => {}
                    Ok(piece) => table.dispatch_events(piece),
                    // Skip the unreadable events. Each watch then reads them itself, so only the watches that need
                    // those events get the error.
                    Err(_) => table.reset_dispatcher_position(end),
                }
            });
            tokio::task::coop::consume_budget().await;
        }
    }

    fn delivered_revision(&self, id: u64) -> u64 {
        let table = self.table.lock();
        let next = |slot: &WatchState| if slot.is_idle { slot.next.at.max(table.position.at) } else { slot.next.at };
        table.watches.get(&id).map_or(0, |slot| next(slot).last_complete_revision())
    }

    fn history_end(&self) -> Cursor {
        Cursor::start_of_revision(self.state.subscribe_progress().borrow().revision + 1)
    }

    /// Returns a batch that contains `next`, for a watch that is behind the recent batches. The batch may wait long for
    /// its watch, so it is charged to `reservation`. Without one, it keeps the reader's permit instead.
    async fn read_events_for_lagging_watch(
        &self,
        client: ClientId,
        keys: Keys,
        next: HistoryPosition,
        reservation: Option<Arc<dyn Reservation>>,
    ) -> Result<(Arc<EventBatch>, Option<FairPermit>), ReadError> {
        let permit = self.readers.acquire_for(client, 1).await;
        let Some(reservation) = reservation else {
            return Ok((self.find_or_read_older_events(keys, next).await?, Some(permit)));
        };
        // The last event of a batch may have any size, so the readers can exceed the budget by one event each.
        reservation.reserve(BATCH_BYTES)?;
        let piece = self.find_or_read_older_events(keys, next).await?;
        reservation.reserve(piece.bytes)?;
        Ok((piece, None))
    }

    async fn find_or_read_older_events(&self, keys: Keys, next: HistoryPosition) -> Result<Arc<EventBatch>, ReadError> {
        if let Some(piece) = self.table.lock().find_cached_older_events(&keys, next.at) {
            return Ok(piece);
        }
        let is_near_end = self.history_end().revision.saturating_sub(next.at.revision) <= MAX_INLINE_REVISIONS;
        let piece = Arc::new(self.read_events(&keys, next, is_near_end).await?);
        // Don't cache a batch that stopped at the end of the history. The history may have grown since, so a later
        // watch would get its past events in several batches instead of one.
        let limit = memory::scale_to_memory_limit(OLDER_BYTES);
        if !piece.is_at_end_of_history() && piece.bytes <= limit {
            let older = &mut self.table.lock().older;
            older.push_front((keys, piece.clone()));
            while older.len() > MAX_OLDER_BATCHES || older.iter().map(|(_, piece)| piece.bytes).sum::<usize>() > limit {
                older.pop_back();
            }
        }
        Ok(piece)
    }

    async fn read_events(&self, keys: &Keys, from: HistoryPosition, may_inline: bool) -> Result<EventBatch, ReadError> {
        if may_inline && let Some(batch) = self.state.read_events_if_in_memory(keys, from) {
            return batch;
        }
        let state = self.state.clone();
        let keys = keys.clone();
        let read = spawn_blocking(move || state.read_events(&keys, from));
        read.await.map_err(|error| ReadError::Storage(error.to_string()))?
    }
}

impl WatchTable {
    /// Advances the dispatcher's position past a batch, and wakes the watches that match its events.
    fn dispatch_events(&mut self, piece: EventBatch) {
        for event in &piece.events {
            for id in self.idle.find_candidate_watches(&event.key, event.at) {
                if let Some(slot) = self.watches.get_mut(&id)
                    && slot.keys.contains(&event.key)
                {
                    self.idle.remove(id, slot);
                    slot.wake(piece.from);
                }
            }
        }
        self.position = piece.to;
        while let Some(old) = self.recent.pop_front_if(|_| self.recent_bytes > RECENT_BYTES) {
            self.recent_bytes -= old.bytes;
        }
        self.recent_bytes += piece.bytes;
        self.recent.push_back(Arc::new(piece));
    }

    /// Jumps to `position` without dispatching events. Wakes the idle watches, which must read those events themselves.
    fn reset_dispatcher_position(&mut self, position: Cursor) {
        for slot in self.watches.values_mut().filter(|slot| slot.is_idle) {
            slot.wake(self.position);
        }
        self.idle = IdleWatches::default();
        self.drop_cached_events();
        self.position = position.into();
    }

    fn drop_cached_events(&mut self) {
        self.recent = VecDeque::new();
        self.recent_bytes = 0;
        self.older = VecDeque::new();
    }

    /// Moves the cursor of watch `id` to `next`. If `may_idle` is set and the watch has caught up, marks it as idle
    /// until the dispatcher finds a matching event.
    fn advance_watch_cursor(&mut self, id: u64, next: HistoryPosition, may_idle: bool) {
        let Some(slot) = self.watches.get_mut(&id) else { return };
        slot.next = next;
        slot.is_idle = may_idle && next.at >= self.position.at;
        if slot.is_idle {
            self.idle.insert(id, slot);
        }
    }

    /// Returns about [`BATCH_BYTES`] of recent batches, starting with the batch that contains `next`.
    fn recent_events_from(&self, next: Cursor) -> Vec<Arc<EventBatch>> {
        let first = self.recent.partition_point(|piece| piece.to.at <= next);
        if self.recent.get(first).is_none_or(|piece| piece.from.at > next) {
            return Vec::new();
        }
        let mut bytes = 0;
        let mut pieces = Vec::new();
        for piece in self.recent.range(first..) {
            if bytes >= BATCH_BYTES {
                break;
            }
            bytes += piece.bytes;
            pieces.push(piece.clone());
        }
        pieces
    }

    fn find_cached_older_events(&self, keys: &Keys, next: Cursor) -> Option<Arc<EventBatch>> {
        let fits = |(of, piece): &&(Keys, Arc<EventBatch>)| of == keys && (piece.from.at..piece.to.at).contains(&next);
        self.older.iter().find(fits).map(|(_, piece)| piece.clone())
    }
}

impl IdleWatches {
    fn insert(&mut self, id: u64, slot: &WatchState) {
        let prefix = slot.keys.common_prefix();
        let watches = match slot.keys {
            Keys::One(_) => &mut self.single_keys,
            Keys::Prefix(_) | Keys::Range { .. } => self.prefixes.entry(prefix.len()).or_default(),
        };
        watches.insert((prefix, slot.next.at, id));
    }

    /// Removes watch `id` from the index. Does nothing if the watch is not idle.
    fn remove(&mut self, id: u64, slot: &WatchState) {
        let prefix = slot.keys.common_prefix();
        let length = prefix.len();
        let watch = (prefix, slot.next.at, id);
        if matches!(slot.keys, Keys::One(_)) {
            self.single_keys.remove(&watch);
        } else if let Some(watches) = self.prefixes.get_mut(&length) {
            watches.remove(&watch);
            if watches.is_empty() {
                self.prefixes.remove(&length);
            }
        }
    }

    /// Returns the ids of the watches that may match an event.
    fn find_candidate_watches(&self, key: &Bytes, at: Cursor) -> Vec<u64> {
        let mut ids = Vec::from_iter(watch_ids_with_cursor_up_to(&self.single_keys, key.clone(), at));
        for (length, watches) in self.prefixes.range(..=key.len()) {
            ids.extend(watch_ids_with_cursor_up_to(watches, key.slice(..*length), at));
        }
        ids
    }
}

/// Returns the ids of the watches with this prefix whose cursor is not after `at`.
fn watch_ids_with_cursor_up_to(watches: &BTreeSet<IdleWatch>, prefix: Bytes, at: Cursor) -> impl Iterator<Item = u64> {
    watches.range((prefix.clone(), Cursor::default(), 0)..=(prefix, at, u64::MAX)).map(|(_, _, id)| *id)
}

impl WatchState {
    fn wake(&mut self, position: HistoryPosition) {
        if self.next.at < position.at {
            self.next = position;
        }
        self.is_idle = false;
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

impl Watcher {
    /// Adds this watch to a group.
    pub fn with_group(mut self, group: &WatchGroup) -> Self {
        self.group = Some(group.clone());
        self
    }

    /// Waits for the next events. Cancel-safe.
    ///
    /// A large revision is returned in several batches. If the last event's revision is greater than
    /// [`Self::delivered_revision`], more events of that revision follow.
    ///
    /// # Errors
    /// Fails if the next events have been compacted. The watch cannot continue after that.
    pub async fn next_events(&mut self) -> Result<Vec<Arc<KeyEvent>>, ReadError> {
        loop {
            let events = self.next_batch_or_empty().await?;
            if !events.is_empty() {
                return Ok(events);
            }
        }
    }

    /// Like [`Self::next_events`], but returns an empty batch after reading a part of the history that has no events
    /// for this watch.
    pub async fn next_batch_or_empty(&mut self) -> Result<Vec<Arc<KeyEvent>>, ReadError> {
        self.wait_until_woken().await;
        self.read_batch(|| None).await
    }

    /// Waits until the history may have events for this watch. This is the first half of [`Self::next_batch_or_empty`].
    pub async fn wait_until_woken(&self) {
        tokio::task::coop::consume_budget().await;
        poll_fn(|cx| match self.watches.table.lock().watches.get_mut(&self.id) {
            Some(slot) if slot.is_idle => {
                slot.waker = Some(cx.waker().clone());
                Poll::Pending
            }
            Some(_) | None => Poll::Ready(()),
        })
        .await;
    }

    /// Reads the next batch, which may be empty. This is the second half of [`Self::next_batch_or_empty`]. Cancel-safe.
    ///
    /// `reserve` is called if the events are not cached. If its reservation has no room, the batch is empty. A caller
    /// that may stop polling must return a reservation, because it would otherwise block the other watches.
    pub async fn read_batch(
        &mut self,
        reserve: impl FnOnce() -> Option<Arc<dyn Reservation>>,
    ) -> Result<Vec<Arc<KeyEvent>>, ReadError> {
        let (start, (mut events, mut next)) = {
            let table = self.watches.table.lock();
            let Some(slot) = table.watches.get(&self.id).filter(|slot| !slot.is_idle) else { return Ok(Vec::new()) };
            let (start, is_dispatched) = (slot.next, table.position.at >= self.history_end_at_start);
            let pieces = if is_dispatched { table.recent_events_from(start.at) } else { Vec::new() };
            drop(table);
            (start, self.select_events(&pieces, start))
        };

        // The recent batches lead no further, so read from the history.
        if next.at == start.at {
            match Box::pin(self.read_from_history(start, reserve())).await {
                Ok(piece) => (events, next) = self.select_events(&[piece], start),
                Err(ReadError::NoMemory) => return Ok(Vec::new()),
                Err(error) => return Err(error),
            }
        }
        self.watches.table.lock().advance_watch_cursor(self.id, next, true);
        Ok(events)
    }

    async fn read_from_history(
        &self,
        from: HistoryPosition,
        reservation: Option<Arc<dyn Reservation>>,
    ) -> Result<Arc<EventBatch>, ReadError> {
        let _permit = match &self.group {
            Some(WatchGroup(permits)) => permits.acquire().await.ok(),
            None => None,
        };
        let (watches, keys, client) = (self.watches.clone(), self.keys.clone(), self.client);
        // Keep the reservation here too, so that the batch stays charged until this future takes it.
        let own_reservation = reservation.clone();
        // Read in a separate task, so that a caller that stops polling does not hold on to a reader permit.
        let read = AbortOnDropHandle::new(tokio::spawn(async move {
            watches.read_events_for_lagging_watch(client, keys, from, own_reservation).await
        }));
        let (piece, _reader_permit) = read.await.map_err(|error| ReadError::Storage(error.to_string()))??;
        Ok(piece)
    }

    /// Returns this watch's events in `pieces` from `start` on, and the position after them.
    fn select_events(
        &self,
        pieces: &[Arc<EventBatch>],
        start: HistoryPosition,
    ) -> (Vec<Arc<KeyEvent>>, HistoryPosition) {
        let Some(last_piece) = pieces.last() else { return (Vec::new(), start) };
        let is_wanted = |event: &&Arc<KeyEvent>| event.at >= start.at && self.keys.contains(&event.key);
        let mut events: Vec<_> = pieces.iter().flat_map(|piece| &piece.events).filter(is_wanted).cloned().collect();
        // A batch of the dispatcher can end within a revision, before another watch's key. Then it is unknown whether
        // the last event ends its revision for this watch. Leave it to the next read, which looks ahead for these keys.
        if !last_piece.next_key.as_ref().is_some_and(|key| self.keys.contains(key))
            && let Some(last) = events.pop_if(|last| last.at.revision == last_piece.to.at.revision)
        {
            let piece = pieces.iter().find(|piece| last.at < piece.to.at).unwrap_or(last_piece);
            return (events, piece.from.advanced_to(last.at));
        }
        (events, last_piece.to)
    }

    /// Returns the revision up to which [`Self::next_events`] has returned all events. For a watch that starts at a
    /// future revision, returns the revision before its start.
    pub fn delivered_revision(&self) -> u64 {
        self.watches.delivered_revision(self.id)
    }

    /// Returns whether the next read waits for a matching event. Only a read can make a watch idle.
    pub fn is_idle(&self) -> bool {
        self.watches.table.lock().watches.get(&self.id).is_some_and(|slot| slot.is_idle)
    }

    /// Starts another watch on the same keys at `revision`. The new watch belongs to no group, so it makes progress
    /// even while the other watches are not polled.
    pub fn new_watcher_from_revision(&self, revision: u64) -> Self {
        self.watches.start_watch(self.keys.clone(), revision)
    }

    /// Returns the watched keys.
    pub fn keys(&self) -> &Keys {
        &self.keys
    }

    /// Returns a function that reports [`Self::delivered_revision`], for use while [`Self::next_events`] is pending.
    pub fn delivered_revision_reader(&self) -> impl Fn() -> u64 + use<> {
        let watches = self.watches.clone();
        let id = self.id;
        move || watches.delivered_revision(id)
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        let mut table = self.watches.table.lock();
        if let Some(slot) = table.watches.remove(&self.id) {
            table.idle.remove(self.id, &slot);
        }
        if table.watches.is_empty() {
            table.reset_dispatcher_position(Cursor::default());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_visits_only_the_watches_that_it_concerns() {
        let range = |start: &'static str, end: &'static str| Keys::Range { start: start.into(), end: Some(end.into()) };
        let watches = [
            (Keys::One("a/1".into()), 5),
            (range("a/", "a0"), 5),
            (Keys::Range { start: "\0".into(), end: None }, 5),
            (Keys::One("a".into()), 5),
            (range("a-", "a."), 5),
            (Keys::One("a/1".into()), 6),
        ];
        let mut idle = IdleWatches::default();
        for (id, (keys, from)) in (0..).zip(watches) {
            assert!(!keys.is_non_prefix_range());
            idle.insert(
                id,
                &WatchState { keys, next: Cursor::start_of_revision(from).into(), is_idle: true, waker: None },
            );
        }
        assert_eq!(idle.find_candidate_watches(&"a/1".into(), Cursor::start_of_revision(5)), [0, 2, 1]);
        assert!(range("a", "c").is_non_prefix_range());
    }
}
