//! Watches. Each one is a cursor in the history, and has no queue.
//!
//! ```text
//!                     the dispatcher's position
//! history  ── old ──┬── recent pieces ──┤
//!            ▲      ▲                   ▲
//!         behind:   woken:              idle: no event before the position concerns it
//!    reads the disk shares the pieces
//! ```
//!
//! One task, the dispatcher, reads each new event once. It wakes only the idle watches that the event concerns. From
//! there on, a watch reads by itself until it has caught up. So:
//!
//! - There is no gap between old and live events, because both come from one cursor.
//! - The progress of a watch is its cursor, and is never ahead of its events.
//! - A client that does not read holds one piece in memory, and takes no processor time.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use muster_cluster::world;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, sleep_until};
use tokio_util::task::AbortOnDropHandle;

use crate::model::{Cursor, Event, Keys, ReadError};
use crate::storage::state::{Bookmark, Piece, State};

/// The dispatcher wakes watches at most every 2 ms. Under load, a watch then sends many events with one system call.
const ROUND: Duration = Duration::from_millis(2);
/// 1 MiB of recent events are shared. With their encoded forms they take four to six times as much.
const RECENT_BYTES: usize = 1 << 20;
/// A watch takes about 64 KiB of events at a time.
const BATCH_BYTES: usize = 64 << 10;
/// Watches also share the last eight pieces that they have read themselves. After a failover, many need the same ones.
const OLDER: usize = 8;
/// These pieces have at most 8 MiB together.
const OLDER_BYTES: usize = 8 << 20;
/// Watches that read the disk at a time. The others wait, so that thousands of them do not start a thread each. The
/// dispatcher does not wait.
const READERS: usize = 2;

/// All watches of a node.
#[derive(Debug)]
pub struct Watches {
    state: Arc<State>,
    table: Mutex<Table>,
    /// Wakes the dispatcher for the first watch.
    wanted: Notify,
    readers: Semaphore,
}

#[derive(Debug, Default)]
struct Table {
    slots: BTreeMap<u64, Slot>,
    last_id: u64,
    idle: IdleWatches,
    /// The number of watches on [arbitrary ranges](Keys::is_arbitrary_range).
    arbitrary_ranges: usize,
    position: Bookmark,
    /// The pieces that the dispatcher has read last. They end at `position`.
    recent: VecDeque<Arc<Piece>>,
    recent_bytes: usize,
    /// The last pieces that watches have read themselves, with the keys of those watches.
    older: VecDeque<(Keys, Arc<Piece>)>,
}

/// An index of the idle watches. An event visits only the watches that it concerns, and those on arbitrary ranges near
/// its key.
#[derive(Debug, Default)]
struct IdleWatches {
    single_keys: BTreeSet<IdleWatch>,
    /// By the length of the prefix.
    prefixes: BTreeMap<usize, BTreeSet<IdleWatch>>,
}

/// The prefix that the keys of a watch have in common, its cursor, and its id.
type IdleWatch = (Bytes, Cursor, u64);

#[derive(Debug)]
struct Slot {
    keys: Keys,
    /// The watch has taken all its events before this place. If it is idle, also those before the dispatcher's position.
    next: Bookmark,
    is_idle: bool,
    waker: Option<Waker>,
}

/// One watch. Dropping it ends the watch.
#[derive(Debug)]
pub struct Watcher {
    watches: Arc<Watches>,
    id: u64,
    keys: Keys,
    /// The end of the history when the watch began. The watch does not wait for the dispatcher to get there, so its
    /// past events come together, as clients of etcd expect.
    past: Cursor,
    /// The last event so far of a revision that may have more.
    held: Option<Arc<Event>>,
    group: Option<WatchGroup>,
}

/// Watches that one task polls. Only a few of them read old events at a time. If the task stops for a slow client, they
/// hold a few pieces in memory, and not one each.
#[derive(Debug, Clone)]
pub struct WatchGroup(Arc<Semaphore>);

impl Default for WatchGroup {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(READERS)))
    }
}

impl Watches {
    /// The watches of a state. They need [`Self::dispatch`] to run.
    pub fn new(state: Arc<State>) -> Self {
        Self { state, table: Mutex::default(), wanted: Notify::new(), readers: Semaphore::new(READERS) }
    }

    /// Watches keys from a revision on.
    pub fn watch(self: &Arc<Self>, keys: Keys, from: u64) -> Watcher {
        let mut table = self.table.lock();
        let past = self.end();
        if table.slots.is_empty() {
            table.restart(past);
            self.wanted.notify_one();
        }
        table.last_id += 1;
        let id = table.last_id;
        let next = Cursor::at(from).into();
        table.arbitrary_ranges += usize::from(keys.is_arbitrary_range());
        table.slots.insert(id, Slot { keys: keys.clone(), next, is_idle: false, waker: None });
        table.advance(id, next, next.at >= past);
        Watcher { watches: self.clone(), id, keys, past, held: None, group: None }
    }

    /// The number of watches.
    pub fn count(&self) -> usize {
        self.table.lock().slots.len()
    }

    /// The number of watches on [arbitrary ranges](Keys::is_arbitrary_range). Each may cost time for every event.
    pub fn arbitrary_ranges(&self) -> usize {
        self.table.lock().arbitrary_ranges
    }

    /// The dispatcher. It runs until it is dropped, and costs nothing while there is no watch.
    pub async fn dispatch(self: Arc<Self>) {
        let mut progress = self.state.progress();
        let mut next_round = Instant::now();
        loop {
            let end = Cursor::at(progress.borrow_and_update().revision + 1);
            let is_dropped = self.state.is_dropped();
            let (position, is_wanted) = {
                let mut table = self.table.lock();
                if is_dropped {
                    // Wakes the idle watches, which then end with an error.
                    table.restart(end);
                }
                (table.position, !table.slots.is_empty())
            };
            if !is_wanted || position.at >= end {
                tokio::select! {
                    () = self.wanted.notified() => {}
                    Ok(()) = progress.changed(), if is_wanted => {}
                }
                if Instant::now() < next_round {
                    sleep_until(next_round).await;
                }
                next_round = Instant::now() + ROUND;
                continue;
            }
            let piece = self.read(&Keys::ALL, position).await;
            {
                let mut table = self.table.lock();
                match piece {
                    // All watches have ended meanwhile, and a new one has begun.
                    _ if table.position != position => {}
                    Ok(piece) => table.add(piece),
                    // Each watch reads these events itself, and gets the error only if it needs them.
                    Err(_) => table.restart(end),
                }
            }
            tokio::task::coop::consume_budget().await;
        }
    }

    fn progress(&self, id: u64) -> u64 {
        let table = self.table.lock();
        let next = |slot: &Slot| if slot.is_idle { slot.next.at.max(table.position.at) } else { slot.next.at };
        table.slots.get(&id).map_or(0, |slot| next(slot).completed())
    }

    fn end(&self) -> Cursor {
        Cursor::at(self.state.progress().borrow().revision + 1)
    }

    /// A piece that contains `next`, for a watch that is behind the recent ones.
    async fn read_older(&self, keys: Keys, next: Bookmark) -> Result<Arc<Piece>, ReadError> {
        let _turn = self.readers.acquire().await;
        if let Some(piece) = self.table.lock().older_from(&keys, next.at) {
            return Ok(piece);
        }
        let piece = Arc::new(self.read(&keys, next).await?);
        // A short piece would split the past events of another watch.
        if !piece.is_short() && piece.bytes <= OLDER_BYTES {
            let older = &mut self.table.lock().older;
            older.push_front((keys, piece.clone()));
            while older.len() > OLDER || older.iter().map(|(_, piece)| piece.bytes).sum::<usize>() > OLDER_BYTES {
                older.pop_back();
            }
        }
        Ok(piece)
    }

    async fn read(&self, keys: &Keys, from: Bookmark) -> Result<Piece, ReadError> {
        if self.state.has_in_memory(from.at.revision) {
            return self.state.events(keys, from);
        }
        let state = self.state.clone();
        let keys = keys.clone();
        let read = world::spawn_blocking(move || state.events(&keys, from));
        read.await.map_err(|error| ReadError::Storage(error.to_string()))?
    }
}

impl Table {
    /// Moves the position over a piece, and wakes the watches that it concerns.
    fn add(&mut self, piece: Piece) {
        for event in &piece.events {
            for id in self.idle.candidates(&event.key, event.at) {
                if let Some(slot) = self.slots.get_mut(&id)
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

    /// Moves the position without a look at the events. The idle watches must read them by themselves.
    fn restart(&mut self, position: Cursor) {
        for slot in self.slots.values_mut().filter(|slot| slot.is_idle) {
            slot.wake(self.position);
        }
        self.idle = IdleWatches::default();
        self.recent = VecDeque::new();
        self.recent_bytes = 0;
        self.older = VecDeque::new();
        self.position = position.into();
    }

    /// Moves the cursor of a watch. If it `may_idle` and has caught up, the dispatcher takes over.
    fn advance(&mut self, id: u64, next: Bookmark, may_idle: bool) {
        let Some(slot) = self.slots.get_mut(&id) else { return };
        slot.next = next;
        slot.is_idle = may_idle && next.at >= self.position.at;
        if slot.is_idle {
            self.idle.insert(id, slot);
        }
    }

    /// Some recent pieces, the first of which contains `next`.
    fn recent_from(&self, next: Cursor) -> Vec<Arc<Piece>> {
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

    fn older_from(&self, keys: &Keys, next: Cursor) -> Option<Arc<Piece>> {
        let fits = |(of, piece): &&(Keys, Arc<Piece>)| of == keys && (piece.from.at..piece.to.at).contains(&next);
        self.older.iter().find(fits).map(|(_, piece)| piece.clone())
    }
}

impl IdleWatches {
    fn insert(&mut self, id: u64, slot: &Slot) {
        let prefix = slot.keys.common_prefix();
        let watches = match slot.keys {
            Keys::One(_) => &mut self.single_keys,
            Keys::Prefix(_) | Keys::Range { .. } => self.prefixes.entry(prefix.len()).or_default(),
        };
        watches.insert((prefix, slot.next.at, id));
    }

    /// Does nothing if the watch is not idle.
    fn remove(&mut self, id: u64, slot: &Slot) {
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

    /// The ids of the watches that an event may concern.
    fn candidates(&self, key: &Bytes, at: Cursor) -> Vec<u64> {
        let mut ids = Vec::from_iter(started_by(&self.single_keys, key.clone(), at));
        for (length, watches) in self.prefixes.range(..=key.len()) {
            ids.extend(started_by(watches, key.slice(..*length), at));
        }
        ids
    }
}

/// The ids of the watches with this prefix whose cursor is not after `at`.
fn started_by(watches: &BTreeSet<IdleWatch>, prefix: Bytes, at: Cursor) -> impl Iterator<Item = u64> {
    watches.range((prefix.clone(), Cursor::default(), 0)..=(prefix, at, u64::MAX)).map(|(_, _, id)| *id)
}

impl Slot {
    fn wake(&mut self, position: Bookmark) {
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
    /// The same watch as a member of a group.
    pub fn in_group(mut self, group: &WatchGroup) -> Self {
        self.group = Some(group.clone());
        self
    }

    /// Waits for the next events. Cancel-safe.
    ///
    /// A large revision comes in several parts. If the last event is beyond [`Self::progress`], another event of its
    /// revision follows.
    ///
    /// # Errors
    /// When the history no longer has the next events. The watch cannot go on then.
    pub async fn next(&mut self) -> Result<Vec<Arc<Event>>, ReadError> {
        loop {
            let events = self.step().await?;
            if !events.is_empty() {
                return Ok(events);
            }
        }
    }

    /// Like [`Self::next`], but also returns after a part of the history that has no event for this watch.
    pub async fn step(&mut self) -> Result<Vec<Arc<Event>>, ReadError> {
        tokio::task::coop::consume_budget().await;
        let (mut next, mut pieces) = poll_fn(|cx| {
            let mut table = self.watches.table.lock();
            self.watches.state.check_not_dropped()?;
            let Some(slot) = table.slots.get_mut(&self.id) else { return Poll::Pending };
            if slot.is_idle {
                slot.waker = Some(cx.waker().clone());
                return Poll::Pending;
            }
            let next = slot.next;
            let pieces = if table.position.at < self.past { Vec::new() } else { table.recent_from(next.at) };
            Poll::Ready(Ok::<_, ReadError>((next, pieces)))
        })
        .await?;
        if pieces.is_empty() {
            let _turn = match &self.group {
                Some(WatchGroup(turns)) => turns.acquire().await.ok(),
                None => None,
            };
            let watches = self.watches.clone();
            let keys = self.keys.clone();
            // In a task of its own, because a caller that stops polling must not keep its turn.
            let read = AbortOnDropHandle::new(tokio::spawn(async move { watches.read_older(keys, next).await }));
            pieces.push(read.await.map_err(|error| ReadError::Storage(error.to_string()))??);
        }
        let mut events = Vec::from_iter(self.held.take());
        for piece in pieces {
            let new = piece.events.iter().filter(|event| event.at >= next.at && self.keys.contains(&event.key));
            events.extend(new.cloned());
            next = piece.to;
        }
        self.held = events.pop_if(|last| last.at.revision == next.at.revision);
        self.watches.table.lock().advance(self.id, next, self.held.is_none());
        Ok(events)
    }

    /// The revision up to which [`Self::next`] has returned all events. For a watch from a future revision, it is the
    /// one before that.
    pub fn progress(&self) -> u64 {
        self.watches.progress(self.id)
    }

    /// Another watch of the same keys, which reads their events again. It is in no group, so it can run while the
    /// other watches are not polled.
    pub fn again_from(&self, revision: u64) -> Self {
        self.watches.watch(self.keys.clone(), revision)
    }

    /// Its keys.
    pub fn keys(&self) -> &Keys {
        &self.keys
    }

    /// A function that returns [`Self::progress`] while [`Self::next`] waits.
    pub fn gauge(&self) -> impl Fn() -> u64 + use<> {
        let watches = self.watches.clone();
        let id = self.id;
        move || watches.progress(id)
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        let mut table = self.watches.table.lock();
        table.arbitrary_ranges -= usize::from(self.keys.is_arbitrary_range());
        if let Some(slot) = table.slots.remove(&self.id) {
            table.idle.remove(self.id, &slot);
        }
        if table.slots.is_empty() {
            table.restart(Cursor::default());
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
            assert!(!keys.is_arbitrary_range());
            idle.insert(id, &Slot { keys, next: Cursor::at(from).into(), is_idle: true, waker: None });
        }
        assert_eq!(idle.candidates(&"a/1".into(), Cursor::at(5)), [0, 2, 1]);
        assert!(range("a", "c").is_arbitrary_range());
    }
}
