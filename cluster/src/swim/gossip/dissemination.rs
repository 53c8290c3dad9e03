//! The queues for gossip: [`Updates`] about members, at most one for each member, and user broadcasts.
//!
//! The items that have been sent least often go first, and newer items win ties. The two queues take turns at filling a
//! packet first, so neither starves the other. Every operation takes O(log n) per item.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use uuid::Uuid;

use super::updates::Updates;
use crate::swim::config::{BROADCAST_AGE, BROADCAST_QUEUE};
use crate::swim::membership::table::Slot;
use crate::time::Mono;

/// One in this many packets is filled with user broadcasts first, so that membership updates cannot starve them.
const BROADCASTS_FIRST_EVERY: u64 = 4;

/// A packet is considered full after this many queued items have failed to fit into it.
pub(crate) const MAX_MISSES: usize = 8;

/// Returns how many times each gossip item is sent: `multiplier * ceil(ln(members + 1))`. The logarithm is natural
/// because log10 would give too few transmissions in a small cluster.
pub(crate) fn retransmit_limit(multiplier: u32, members: usize) -> u32 {
    let log = (members as f64 + 1.0).ln().ceil().max(1.0);
    multiplier.saturating_mul(log as u32)
}

#[derive(Debug)]
struct Item {
    sent: u32,
    age: u64,
    since: Mono,
    bytes: Vec<u8>,
}

/// A gossip queue of encoded messages, indexed by key and sorted by sending priority.
#[derive(Debug)]
pub(crate) struct Queue<K> {
    items: BTreeMap<K, Item>,
    order: BTreeSet<(u32, Reverse<u64>, K)>,
    next_age: u64,
}

impl<K> Default for Queue<K> {
    fn default() -> Self {
        Self { items: BTreeMap::new(), order: BTreeSet::new(), next_age: 0 }
    }
}

impl<K: Ord + Copy> Queue<K> {
    pub(crate) fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.items.len()
    }

    /// Queues an encoded message, replacing any message with the same key.
    pub(crate) fn insert(&mut self, key: K, bytes: Vec<u8>, now: Mono) {
        self.remove(key);
        let age = self.next_age;
        self.next_age += 1;
        self.items.insert(key, Item { sent: 0, age, since: now, bytes });
        self.order.insert((0, Reverse(age), key));
    }

    pub(crate) fn remove(&mut self, key: K) {
        if let Some(item) = self.items.remove(&key) {
            self.order.remove(&(item.sent, Reverse(item.age), key));
        }
    }

    /// Removes the item that was sent most often, or the oldest in case of a tie. Returns false if the queue was empty.
    pub(crate) fn evict_most_sent(&mut self) -> bool {
        match self.order.pop_last() {
            Some((_, _, key)) => self.items.remove(&key).is_some(),
            None => false,
        }
    }

    /// Removes all items that were queued before this time, and returns their number. It takes O(n).
    pub(crate) fn remove_older_than(&mut self, before: Mono) -> u64 {
        let old: Vec<K> = self.items.iter().filter(|(_, item)| item.since < before).map(|(key, _)| *key).collect();
        for key in &old {
            self.remove(*key);
        }
        old.len() as u64
    }

    /// Appends queued items to `out` without letting it grow beyond `room` bytes. Removes items that have been sent
    /// `limit` times.
    fn fill_packet(&mut self, out: &mut Vec<u8>, room: usize, limit: u32) {
        let mut left = room.saturating_sub(out.len());
        let mut picked = Vec::new();
        let mut misses = 0;
        for (_, _, key) in &self.order {
            let Some(item) = self.items.get(key) else { continue };
            if item.bytes.len() <= left {
                left -= item.bytes.len();
                out.extend_from_slice(&item.bytes);
                picked.push(*key);
            } else {
                misses += 1;
                if misses == MAX_MISSES {
                    break;
                }
            }
        }
        for key in picked {
            let Some(item) = self.items.get_mut(&key) else { continue };
            self.order.remove(&(item.sent, Reverse(item.age), key));
            item.sent += 1;
            if item.sent >= limit {
                self.items.remove(&key);
            } else {
                self.order.insert((item.sent, Reverse(item.age), key));
            }
        }
    }
}

/// Identifies a user broadcast: the origin, its boot number and its sequence number.
pub(crate) type BroadcastKey = (Uuid, u64, u64);

/// The queues of membership updates and user broadcasts that are waiting to be gossiped.
#[derive(Debug, Default)]
pub(crate) struct Dissemination {
    pub(crate) updates: Updates,
    pub(crate) broadcasts: Queue<BroadcastKey>,
    packets: u64,
}

impl Dissemination {
    pub(crate) fn is_empty(&self) -> bool {
        self.updates.is_empty() && self.broadcasts.is_empty()
    }

    /// Queues a broadcast, and returns how many others were evicted to make room.
    pub(crate) fn queue_broadcast(&mut self, key: BroadcastKey, bytes: Vec<u8>, now: Mono) -> u64 {
        let mut dropped = 0;
        while self.broadcasts.len() >= BROADCAST_QUEUE && self.broadcasts.evict_most_sent() {
            dropped += 1;
        }
        self.broadcasts.insert(key, bytes, now);
        dropped
    }

    /// Drops broadcasts that are too old, and returns their number.
    pub(crate) fn drop_expired_broadcasts(&mut self, now: Mono) -> u64 {
        if now.since_origin() < BROADCAST_AGE { 0 } else { self.broadcasts.remove_older_than(now - BROADCAST_AGE) }
    }

    /// Appends queued updates and broadcasts to the packet `out`, until it is `room` bytes long. The callback `encode`
    /// appends the update about one member.
    pub(crate) fn fill_packet(
        &mut self,
        out: &mut Vec<u8>,
        room: usize,
        limit: u32,
        encode: impl FnMut(Slot, &mut Vec<u8>),
    ) {
        self.packets += 1;
        if self.packets.is_multiple_of(BROADCASTS_FIRST_EVERY) {
            self.broadcasts.fill_packet(out, room, limit);
            self.updates.fill_packet(out, room, limit, encode);
        } else {
            self.updates.fill_packet(out, room, limit, encode);
            self.broadcasts.fill_packet(out, room, limit);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;
    use crate::swim::wire::MIN_STATEMENT;

    fn sent(queue: &mut Queue<u32>, room: usize, limit: u32) -> Vec<u8> {
        let mut out = Vec::new();
        queue.fill_packet(&mut out, room, limit);
        out
    }

    #[test]
    fn least_sent_items_go_first() {
        let mut queue = Queue::default();
        queue.insert(1, vec![1], Mono::ZERO);
        queue.insert(2, vec![2], Mono::ZERO);
        assert_eq!(sent(&mut queue, 1, 3), [2]);
        assert_eq!(sent(&mut queue, 1, 3), [1]);
        queue.insert(3, vec![3], Mono::ZERO);
        assert_eq!(sent(&mut queue, 2, 3), [3, 2]);
        assert_eq!(sent(&mut queue, 9, 3), [3, 1, 2]);
        assert_eq!(sent(&mut queue, 9, 3), [3, 1], "2 was sent three times");
        assert!(queue.is_empty());
    }

    #[test]
    fn a_new_message_replaces_the_old_one() {
        let mut queue = Queue::default();
        queue.insert(1, vec![1], Mono::ZERO);
        assert_eq!(sent(&mut queue, 9, 2), [1]);
        queue.insert(1, vec![11], Mono::ZERO);
        assert_eq!(queue.len(), 1);
        assert_eq!(sent(&mut queue, 9, 2), [11]);
        assert_eq!(sent(&mut queue, 9, 2), [11], "its count starts again");
        assert!(queue.is_empty());
    }

    #[test]
    fn long_messages_wait_while_short_ones_are_sent() {
        let mut queue = Queue::default();
        queue.insert(1, vec![1], Mono::ZERO);
        queue.insert(2, vec![2; 5], Mono::ZERO);
        assert_eq!(sent(&mut queue, 4, 9), [1]);
        assert_eq!(sent(&mut queue, 5, 9), [2; 5]);
    }

    const LEN: usize = MIN_STATEMENT;

    /// Fills `count` packets with room for `room` items. Returns how many begin with a broadcast, and how many items
    /// of each kind are sent.
    fn shares(both: &mut Dissemination, count: usize, room: usize) -> (usize, usize, usize) {
        let mut first = 0;
        let mut broadcasts = 0;
        let mut news = 0;
        for _ in 0..count {
            let mut packet = Vec::new();
            both.fill_packet(&mut packet, room * LEN, u32::MAX, |_, out| out.extend([b'n'; LEN]));
            first += usize::from(packet.first() == Some(&b'b'));
            broadcasts += packet.chunks(LEN).filter(|item| item[0] == b'b').count();
            news += packet.chunks(LEN).filter(|item| item[0] == b'n').count();
        }
        (first, broadcasts, news)
    }

    #[test]
    fn neither_kind_starves_the_other() {
        let mut both = Dissemination::default();
        for i in 0..100 {
            both.updates.insert(i);
            both.queue_broadcast((Uuid::from_u128(1), 1, i.into()), vec![b'b'; LEN], Mono::ZERO);
        }
        assert_eq!(shares(&mut both, 100, 1), (25, 25, 75));
    }

    proptest! {
        /// A quarter of the packets has broadcasts first and the others have updates first. Either kind uses the room
        /// that the other leaves.
        #[test]
        fn each_kind_has_its_share(
            rounds in prop::collection::vec((0..200_u32, 0..200_u64), 1..20),
            room in 1..20_usize,
        ) {
            let mut both = Dissemination::default();
            let mut seq = 0;
            for (news, broadcasts) in rounds {
                for slot in 0..news {
                    both.updates.insert(slot);
                }
                for _ in 0..broadcasts {
                    seq += 1;
                    both.queue_broadcast((Uuid::from_u128(1), 1, seq), vec![b'b'; LEN], Mono::ZERO);
                }
                let queued_news = both.updates.len();
                let queued = both.broadcasts.len();
                let (first, sent, told) = shares(&mut both, 8, room);
                prop_assert_eq!(first, if queued_news == 0 && queued > 0 { 8 } else if queued > 0 { 2 } else { 0 });
                let least = 2 * room.min(queued);
                let least_news = 6 * room.min(queued_news);
                prop_assert!(sent >= least && told >= least_news, "{sent} of {least}, {told} of {least_news}");
                prop_assert_eq!(sent + told, 8 * room.min(queued_news + queued), "all room is used");
            }
        }
    }

    #[test]
    fn broadcasts_are_bounded_in_number_and_age() {
        let mut both = Dissemination::default();
        let key = |seq| (Uuid::from_u128(1), 1, seq);
        for seq in 0..BROADCAST_QUEUE as u64 {
            assert_eq!(both.queue_broadcast(key(seq), vec![b'o'], Mono::ZERO), 0);
        }
        let newest = key(BROADCAST_QUEUE as u64 - 1);
        both.fill_packet(&mut Vec::new(), 1, 9, |_, _| {});
        let later = Mono::ZERO + BROADCAST_AGE + Duration::from_millis(1);
        assert_eq!(both.queue_broadcast(key(u64::MAX), vec![b'n'], later), 1);
        assert!(!both.broadcasts.items.contains_key(&newest), "it was sent most often");
        assert_eq!(both.drop_expired_broadcasts(later), BROADCAST_QUEUE as u64 - 1);
        assert_eq!(both.broadcasts.len(), 1);
    }

    #[test]
    fn small_groups_send_often_enough() {
        assert_eq!(retransmit_limit(4, 1), 4);
        assert_eq!(retransmit_limit(4, 3), 8);
        assert_eq!(retransmit_limit(4, 30), 16);
        assert_eq!(retransmit_limit(4, 16_384), 40);
    }
}
