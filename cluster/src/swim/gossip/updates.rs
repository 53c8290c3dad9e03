//! The queue of membership updates to gossip. The updates that have been sent least often go first, and newer updates
//! win ties.
//!
//! ```text
//!   queue     a heap of (times sent, number, slot)
//!   numbers   slot -> the number of the current update; entries of the heap with other numbers are stale
//! ```
//!
//! The queue stores only the member's table slot. The statement is encoded from the table at send time, so it is always
//! current. Each operation takes O(log n).

use std::collections::{BinaryHeap, HashMap};
use std::hash::{BuildHasherDefault, Hasher};

use super::dissemination::MAX_MISSES;
use crate::swim::membership::table::Slot;
use crate::swim::wire::MIN_STATEMENT;

/// Stale entries are deleted once the heap has this many entries and more than half of them are stale.
const COMPACT_AT: usize = 1_024;

/// The largest capacity that the queue retains while it is empty. Larger allocations are freed.
const IDLE_CAPACITY: usize = 64;

/// An entry of the update heap. The entry with the highest `rank` is sent first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct QueuedUpdate {
    /// The priority, which favors updates that were sent less often, and then newer updates. The upper 16 bits are the
    /// bitwise complement of the send count, and the lower 48 bits are the update's sequence number.
    rank: u64,
    slot: Slot,
}

/// The mask for the update's sequence number in `QueuedUpdate::rank`.
const SEQUENCE_MASK: u64 = (1 << 48) - 1;

impl QueuedUpdate {
    const fn new(sent: u16, number: u64, slot: Slot) -> Self {
        Self { rank: ((!sent as u64) << 48) | (number & SEQUENCE_MASK), slot }
    }

    const fn send_count(self) -> u16 {
        !((self.rank >> 48) as u16)
    }

    const fn number(self) -> u64 {
        self.rank & SEQUENCE_MASK
    }
}

/// A fast hasher for table slots. Nothing depends on the iteration order of the map.
#[derive(Debug, Default)]
struct SlotHasher(u64);

impl Hasher for SlotHasher {
    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.write_u32(u32::from(*byte));
        }
    }

    fn write_u32(&mut self, slot: u32) {
        self.0 = (self.0 ^ u64::from(slot)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }

    fn finish(&self) -> u64 {
        self.0.rotate_left(32)
    }
}

/// The updates to send.
#[derive(Debug, Default)]
pub(crate) struct Updates {
    queue: BinaryHeap<QueuedUpdate>,
    numbers: HashMap<Slot, u64, BuildHasherDefault<SlotHasher>>,
    last_number: u64,
    /// Scratch space for the entries popped while a packet is being filled. They are pushed back onto the heap
    /// afterwards.
    sent: Vec<QueuedUpdate>,
    missed: Vec<QueuedUpdate>,
}

impl Updates {
    pub(crate) fn is_empty(&self) -> bool {
        self.numbers.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.numbers.len()
    }

    /// Queues an update about a member, replacing any earlier update.
    pub(crate) fn insert(&mut self, slot: Slot) {
        self.last_number += 1;
        let number = self.last_number & SEQUENCE_MASK;
        self.numbers.insert(slot, number);
        self.queue.push(QueuedUpdate::new(0, number, slot));
        if self.queue.len() > COMPACT_AT.max(2 * self.numbers.len()) {
            let numbers = &self.numbers;
            self.queue.retain(|entry| numbers.get(&entry.slot) == Some(&entry.number()));
        }
    }

    /// Removes the queued update about a member. This must be called before the member's table slot is reused.
    pub(crate) fn remove(&mut self, slot: Slot) {
        self.numbers.remove(&slot);
        self.shrink_if_empty();
    }

    fn shrink_if_empty(&mut self) {
        if self.numbers.is_empty() {
            self.queue.clear();
            if self.numbers.capacity() > IDLE_CAPACITY {
                self.numbers = HashMap::default();
                self.queue = BinaryHeap::new();
            }
        }
    }

    /// Appends updates to `out` without letting it grow beyond `room` bytes. `encode` appends the update about one
    /// member. Removes updates that have been sent `limit` times or that encode to nothing.
    pub(crate) fn fill_packet(
        &mut self,
        out: &mut Vec<u8>,
        room: usize,
        limit: u32,
        mut encode: impl FnMut(Slot, &mut Vec<u8>),
    ) {
        let limit = u16::try_from(limit).unwrap_or(u16::MAX);
        while out.len() + MIN_STATEMENT <= room && self.missed.len() < MAX_MISSES {
            let Some(entry) = self.queue.pop() else { break };
            if self.numbers.get(&entry.slot) != Some(&entry.number()) {
                continue;
            }
            let len = out.len();
            encode(entry.slot, out);
            if out.len() > room {
                out.truncate(len);
                self.missed.push(entry);
            } else if out.len() == len || entry.send_count() + 1 >= limit {
                self.numbers.remove(&entry.slot);
            } else {
                self.sent.push(QueuedUpdate::new(entry.send_count() + 1, entry.number(), entry.slot));
            }
        }
        self.queue.extend(self.missed.drain(..));
        self.queue.extend(self.sent.drain(..));
        self.shrink_if_empty();
    }
}

#[cfg(test)]
mod tests {
    use std::cmp::Reverse;
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    const ROOM: usize = 3 * MIN_STATEMENT;

    /// The members of one packet, whose updates are `slot % 7` bytes longer than the shortest statement.
    fn sent(updates: &mut Updates, room: usize, limit: u32) -> Vec<Slot> {
        let mut out = Vec::new();
        let mut slots = Vec::new();
        updates.fill_packet(&mut out, room, limit, |slot, out| {
            out.extend(std::iter::repeat_n(0, MIN_STATEMENT + slot as usize % 7));
            slots.push((out.len(), slot));
        });
        assert!(out.len() <= room);
        slots.into_iter().filter(|(len, _)| *len <= room).map(|(_, slot)| slot).collect()
    }

    #[test]
    fn least_sent_updates_go_first() {
        let mut updates = Updates::default();
        updates.insert(7);
        updates.insert(14);
        assert_eq!(sent(&mut updates, MIN_STATEMENT, 3), [14]);
        assert_eq!(sent(&mut updates, MIN_STATEMENT, 3), [7]);
        updates.insert(21);
        assert_eq!(sent(&mut updates, 2 * MIN_STATEMENT, 3), [21, 14]);
        assert_eq!(sent(&mut updates, ROOM, 3), [21, 7, 14]);
        assert_eq!(sent(&mut updates, ROOM, 3), [21, 7], "14 was sent three times");
        assert!(updates.is_empty() && updates.queue.is_empty());
    }

    #[test]
    fn a_new_update_replaces_the_old_one() {
        let mut updates = Updates::default();
        updates.insert(7);
        assert_eq!(sent(&mut updates, ROOM, 2), [7]);
        updates.insert(7);
        assert_eq!(updates.len(), 1);
        assert_eq!(sent(&mut updates, ROOM, 2), [7]);
        assert_eq!(sent(&mut updates, ROOM, 2), [7], "its count starts again");
        assert!(updates.is_empty());
    }

    #[test]
    fn stale_entries_are_deleted() {
        let mut updates = Updates::default();
        for round in 0..100_000_u32 {
            updates.insert(round % 100);
            assert!(updates.queue.len() <= COMPACT_AT + 1);
        }
        assert_eq!(updates.len(), 100);
    }

    proptest! {
        /// Compares the queue with a slow one.
        #[test]
        fn behaves_like_a_sorted_list(steps in prop::collection::vec((0..24_u32, 0..4_u8), 0..300), limit in 1..5_u32) {
            let mut updates = Updates::default();
            let mut model: BTreeMap<Slot, (u32, Reverse<usize>)> = BTreeMap::new();
            for (age, (slot, what)) in steps.into_iter().enumerate() {
                match what {
                    0 => {
                        let room = ROOM + slot as usize;
                        let mut order: Vec<_> = model.iter().map(|(slot, entry)| (*entry, *slot)).collect();
                        order.sort();
                        let mut left = room;
                        let mut wanted = Vec::new();
                        let mut misses = 0;
                        for (_, slot) in order {
                            let len = MIN_STATEMENT + slot as usize % 7;
                            if left < MIN_STATEMENT || misses == MAX_MISSES {
                                break;
                            }
                            if len > left {
                                misses += 1;
                                continue;
                            }
                            left -= len;
                            wanted.push(slot);
                            let entry = model.get_mut(&slot).expect("it is there");
                            entry.0 += 1;
                            if entry.0 >= limit {
                                model.remove(&slot);
                            }
                        }
                        prop_assert_eq!(sent(&mut updates, room, limit), wanted);
                    }
                    1 => {
                        updates.remove(slot);
                        model.remove(&slot);
                    }
                    _ => {
                        updates.insert(slot);
                        model.insert(slot, (0, Reverse(age)));
                    }
                }
                prop_assert_eq!(updates.len(), model.len());
                prop_assert_eq!(updates.is_empty(), model.is_empty());
            }
        }
    }
}
