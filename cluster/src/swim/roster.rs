//! The live members in the order in which they are probed: a shuffled round robin (SWIM, section 4.3).
//!
//! ```text
//!   order  | probed in this round | not yet probed | not live |
//!          0                      next             live       all slots
//! ```
//!
//! A new member goes to a random place in the order, so every member is probed within 2n - 1 periods. The order is
//! shuffled one step at a time (Fisher-Yates), so no round begins with a pause. Every operation takes O(1).

use rand::RngExt;
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::SliceRandom;

use super::table::Slot;

/// Up to this many members, [`Roster::pick`] shuffles all of them. Above, it draws until enough differ.
const SHUFFLE_ALL: usize = 32;

/// All live members except ourselves.
#[derive(Debug, Clone, Default)]
pub(super) struct Roster {
    /// Slots in probing order.
    order: Vec<Slot>,
    /// The index in `order` of each slot.
    index: Vec<u32>,
    live: u32,
    next: u32,
}

impl Roster {
    pub(super) const fn len(&self) -> usize {
        self.live as usize
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.live == 0
    }

    /// In probing order.
    pub(super) fn iter(&self) -> impl Iterator<Item = Slot> {
        self.order[..self.len()].iter().copied()
    }

    fn swap(&mut self, a: u32, b: u32) {
        self.order.swap(a as usize, b as usize);
        self.index[self.order[a as usize] as usize] = a;
        self.index[self.order[b as usize] as usize] = b;
    }

    /// Adds a member at a random place.
    pub(super) fn insert(&mut self, slot: Slot, rng: &mut Xoshiro256PlusPlus) {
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
            // The random place is among those already probed. No other member is probed twice in this round because
            // of it.
            self.swap(self.live - 1, self.next);
            self.next += 1;
        }
    }

    pub(super) fn remove(&mut self, slot: Slot) {
        let Some(mut index) = self.index.get(slot as usize).copied().filter(|index| *index < self.live) else { return };
        if index < self.next {
            self.next -= 1;
            self.swap(index, self.next);
            index = self.next;
        }
        self.live -= 1;
        self.swap(index, self.live);
    }

    /// The next member to probe.
    pub(super) fn advance(&mut self, rng: &mut Xoshiro256PlusPlus) -> Option<Slot> {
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

    /// A random member.
    pub(super) fn one(&self, rng: &mut Xoshiro256PlusPlus) -> Option<Slot> {
        (self.live > 0).then(|| self.order[rng.random_range(0..self.live) as usize])
    }

    /// Up to `count` different random members, none of them `except`.
    pub(super) fn pick(&self, count: usize, except: Option<Slot>, rng: &mut Xoshiro256PlusPlus) -> Vec<Slot> {
        let mut picked: Vec<Slot> = Vec::with_capacity(count.min(self.len()));
        if self.len() <= SHUFFLE_ALL.max(count.saturating_mul(4)) {
            picked.extend(self.iter().filter(|slot| Some(*slot) != except));
            picked.shuffle(rng);
            picked.truncate(count);
            return picked;
        }
        while picked.len() < count {
            // At least three of four draws give a new one.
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

    fn roster(size: Slot, rng: &mut Xoshiro256PlusPlus) -> Roster {
        let mut roster = Roster::default();
        (0..size).for_each(|slot| roster.insert(slot, rng));
        roster
    }

    #[test]
    fn each_member_is_probed_once_a_round() {
        for seed in 0..50 {
            let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
            let mut roster = roster(10, &mut rng);
            let first: BTreeSet<_> = (0..5).filter_map(|_| roster.advance(&mut rng)).collect();
            roster.insert(10, &mut rng);
            roster.remove(*first.first().expect("five were probed"));
            let mut rest: Vec<_> = (0..5).filter_map(|_| roster.advance(&mut rng)).collect();
            rest.retain(|slot| *slot != 10);
            assert!(rest.iter().all(|slot| !first.contains(slot)), "seed {seed}: probed twice in one round");
            let next: BTreeSet<_> = (0..11).filter_map(|_| roster.advance(&mut rng)).collect();
            assert_eq!(next.len(), 10, "seed {seed}");
        }
    }

    #[test]
    fn picked_members_differ() {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(1);
        for size in [0, 1, 3, 33, 200] {
            let picked = roster(size, &mut rng).pick(3, Some(0), &mut rng);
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
            let mut roster = Roster::default();
            let mut set = BTreeSet::new();
            for (slot, action) in steps {
                match action {
                    0 => {
                        roster.insert(slot, &mut rng);
                        set.insert(slot);
                    }
                    1 => {
                        roster.remove(slot);
                        set.remove(&slot);
                    }
                    _ => {
                        let probed = roster.advance(&mut rng);
                        prop_assert_eq!(probed.is_none(), set.is_empty());
                        prop_assert!(probed.is_none_or(|probed| set.contains(&probed)));
                    }
                }
                prop_assert_eq!(roster.iter().collect::<BTreeSet<_>>(), set.clone());
                prop_assert_eq!(roster.len(), set.len());
            }
            let size = set.len();
            for _ in 0..(2 * size).saturating_sub(1) {
                set.remove(&roster.advance(&mut rng).expect("there are some"));
            }
            prop_assert!(set.is_empty(), "{set:?} of {size} were not probed");
        }
    }
}
