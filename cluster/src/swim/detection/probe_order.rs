//! The live members in the order in which they are probed: a shuffled round robin (SWIM, section 4.3).
//!
//! ```text
//!   order  | probed in this round | not yet probed | not live |
//!          0                      next             live       all slots
//! ```
//!
//! A new member goes to a random position in the order, so every member is probed within 2n - 1 periods. The order is
//! shuffled one step at a time (Fisher-Yates), so there is no O(n) shuffle at the start of a round. Every operation
//! takes O(1).

use rand::RngExt;
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::SliceRandom;

use crate::swim::membership::table::Slot;

/// The cluster size up to which [`ProbeOrder::random_slots`] shuffles all members. In a larger cluster, it draws random
/// members until it has enough distinct ones.
const MAX_MEMBERS_TO_SHUFFLE: usize = 32;

/// The order in which this member probes all other live members.
#[derive(Debug, Clone, Default)]
pub(crate) struct ProbeOrder {
    /// Slots in probing order.
    order: Vec<Slot>,
    /// The index in `order` of each slot.
    index: Vec<u32>,
    live: u32,
    next: u32,
}

impl ProbeOrder {
    pub(crate) const fn len(&self) -> usize {
        self.live as usize
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.live == 0
    }

    /// Iterates in probing order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = Slot> {
        self.order[..self.len()].iter().copied()
    }

    fn swap(&mut self, a: u32, b: u32) {
        self.order.swap(a as usize, b as usize);
        self.index[self.order[a as usize] as usize] = a;
        self.index[self.order[b as usize] as usize] = b;
    }

    /// Adds a member at a random position.
    pub(crate) fn insert(&mut self, slot: Slot, rng: &mut Xoshiro256PlusPlus) {
        let known = self.order.len() as Slot;
        self.order.extend(known..=slot);
        self.index.extend(known..=slot);
        let index = self.index[slot as usize];
        if index < self.live {
            return;
        }
        self.swap(index, self.live);
        self.live += 1;
        if rng.random_range(0..self.live) < self.next {
            // The new member drew a position among the members that were already probed in this round, so it waits for
            // the next round. Advance `next` past it, so that no other member is probed twice in this round.
            self.swap(self.live - 1, self.next);
            self.next += 1;
        }
    }

    pub(crate) fn remove(&mut self, slot: Slot) {
        let Some(mut index) = self.index.get(slot as usize).copied().filter(|index| *index < self.live) else { return };
        if index < self.next {
            self.next -= 1;
            self.swap(index, self.next);
            index = self.next;
        }
        self.live -= 1;
        self.swap(index, self.live);
    }

    /// Returns the next member to probe.
    pub(crate) fn next_probe_target(&mut self, rng: &mut Xoshiro256PlusPlus) -> Option<Slot> {
        if self.live == 0 {
            return None;
        }
        if self.next >= self.live {
            self.next = 0;
        }
        let chosen = rng.random_range(self.next..self.live);
        self.swap(self.next, chosen);
        self.next += 1;
        Some(self.order[self.next as usize - 1])
    }

    /// Returns the table slot of a random live member.
    pub(crate) fn random_slot(&self, rng: &mut Xoshiro256PlusPlus) -> Option<Slot> {
        (self.live > 0).then(|| self.order[rng.random_range(0..self.live) as usize])
    }

    /// Returns the table slots of up to `count` distinct random members, excluding `except`.
    pub(crate) fn random_slots(&self, count: usize, except: Option<Slot>, rng: &mut Xoshiro256PlusPlus) -> Vec<Slot> {
        let mut picked: Vec<Slot> = Vec::with_capacity(count.min(self.len()));
        if self.len() <= MAX_MEMBERS_TO_SHUFFLE.max(count.saturating_mul(4)) {
            picked.extend(self.iter().filter(|slot| Some(*slot) != except));
            picked.shuffle(rng);
            picked.truncate(count);
            return picked;
        }
        while picked.len() < count {
            // At least three out of four draws yield a new member, so this loop ends quickly.
            let slot = self.order[rng.random_range(0..self.live) as usize];
            if Some(slot) != except && !picked.contains(&slot) {
                picked.push(slot);
            }
        }
        picked
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;
    use rand::SeedableRng;

    use super::*;

    fn probe_order(size: Slot, rng: &mut Xoshiro256PlusPlus) -> ProbeOrder {
        let mut probe_order = ProbeOrder::default();
        (0..size).for_each(|slot| probe_order.insert(slot, rng));
        probe_order
    }

    #[test]
    fn each_member_is_probed_once_a_round() {
        for seed in muster_test_support::seeds::all(0..50) {
            let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
            let mut probe_order = probe_order(10, &mut rng);
            let first: BTreeSet<_> = (0..5).filter_map(|_| probe_order.next_probe_target(&mut rng)).collect();
            probe_order.insert(10, &mut rng);
            probe_order.remove(*first.first().expect("five were probed"));
            let mut rest: Vec<_> = (0..5).filter_map(|_| probe_order.next_probe_target(&mut rng)).collect();
            rest.retain(|slot| *slot != 10);
            assert!(rest.iter().all(|slot| !first.contains(slot)), "seed {seed}: probed twice in one round");
            let next: BTreeSet<_> = (0..11).filter_map(|_| probe_order.next_probe_target(&mut rng)).collect();
            assert_eq!(next.len(), 10, "seed {seed}");
        }
    }

    #[test]
    fn picked_members_differ() {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(1);
        for size in [0, 1, 3, 33, 200] {
            let picked = probe_order(size, &mut rng).random_slots(3, Some(0), &mut rng);
            assert_eq!(picked.len(), usize::try_from(size.saturating_sub(1).min(3)).expect("small"));
            assert!(!picked.contains(&0));
            assert_eq!(picked.iter().collect::<BTreeSet<_>>().len(), picked.len());
        }
    }

    proptest! {
        /// The roster holds the same members as a set does, and probes all of them within 2n - 1 periods.
        #[test]
        fn behaves_like_a_set(seed: u64, steps in prop::collection::vec((0..48_u32, 0..4_u8), 0..400)) {
            let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
            let mut probe_order = ProbeOrder::default();
            let mut set = BTreeSet::new();
            for (slot, action) in steps {
                match action {
                    0 => {
                        probe_order.insert(slot, &mut rng);
                        set.insert(slot);
                    }
                    1 => {
                        probe_order.remove(slot);
                        set.remove(&slot);
                    }
                    _ => {
                        let probed = probe_order.next_probe_target(&mut rng);
                        prop_assert_eq!(probed.is_none(), set.is_empty());
                        prop_assert!(probed.is_none_or(|probed| set.contains(&probed)));
                    }
                }
                prop_assert_eq!(probe_order.iter().collect::<BTreeSet<_>>(), set.clone());
                prop_assert_eq!(probe_order.len(), set.len());
            }
            let size = set.len();
            for _ in 0..(2 * size).saturating_sub(1) {
                set.remove(&probe_order.next_probe_target(&mut rng).expect("there are some"));
            }
            prop_assert!(set.is_empty(), "{set:?} of {size} were not probed");
        }
    }
}
