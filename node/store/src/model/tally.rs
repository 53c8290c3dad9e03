//! Sums amounts by group in bounded memory. When the table is full, the groups with the largest sums stay as they are,
//! and the others are merged into their parent groups:
//!
//! ```text
//! jobs/ 900, users/1/ 2, users/2/ 1, users/3/ 1    ──>    jobs/ 900, users/ 4
//! ```
//!
//! - The sum over all groups is exact.
//! - If all amounts of a group arrive consecutively, the sums of the [`MAX_ROWS`] heaviest groups are exact too.

use std::cmp::Ordering;
use std::hash::Hash;

use foldhash::HashMap;
use muster_api::usage::{DataSize, MAX_ROWS, Requests};

const CAPACITY: usize = 4 * MAX_ROWS;

/// The key that amounts are grouped by.
pub trait Group: Ord + Hash {
    /// Returns a group that includes this one. Repeated calls must converge on a small number of groups.
    fn into_parent(self) -> Self;
}

/// A quantity that can be summed and ranked.
pub trait Amount: Default + Copy {
    /// Adds `other` to this amount.
    fn add(&mut self, other: Self);
    /// Returns the number by which amounts are ranked.
    fn weight(&self) -> f64;
}

/// A bounded table of sums by group.
#[derive(Debug, Clone)]
pub struct Tally<G, A>(HashMap<G, A>);

impl<G: Group, A: Amount> Tally<G, A> {
    /// Adds `amount` to a group. If the table is full, first merges the smallest groups into their parents.
    pub fn add(&mut self, group: G, amount: A) {
        if self.0.len() >= CAPACITY && !self.0.contains_key(&group) {
            self.merge_smallest_groups();
        }
        self.0.entry(group).or_default().add(amount);
    }

    /// Returns the rows, the heaviest first.
    pub fn into_rows(self) -> Vec<(G, A)> {
        let mut rows = Vec::from_iter(self.0);
        rows.sort_unstable_by(Self::compare_by_weight_descending);
        rows
    }

    fn merge_smallest_groups(&mut self) {
        while self.0.len() > CAPACITY / 2 {
            let mut rows = Vec::from_iter(self.0.drain());
            rows.select_nth_unstable_by(MAX_ROWS, Self::compare_by_weight_descending);
            for (rank, (group, amount)) in rows.into_iter().enumerate() {
                // Keep the `MAX_ROWS + 1` largest groups as they are. The extra row is needed because one of them may
                // be the result of earlier merges, and the `MAX_ROWS` largest original groups must stay exact.
                let group = if rank <= MAX_ROWS { group } else { group.into_parent() };
                self.0.entry(group).or_default().add(amount);
            }
        }
    }

    /// Orders rows by weight. Ties are broken by name, so that the result does not depend on hash order.
    fn compare_by_weight_descending((group, amount): &(G, A), (other_group, other_amount): &(G, A)) -> Ordering {
        other_amount.weight().total_cmp(&amount.weight()).then_with(|| group.cmp(other_group))
    }
}

impl<T: Ord + Hash, A> Tally<Option<T>, A> {
    /// Returns whether the table has been full, so that the sums of some groups may be too low.
    pub fn has_merged_groups(&self) -> bool {
        self.0.contains_key(&None)
    }
}

impl<G, A> Default for Tally<G, A> {
    fn default() -> Self {
        Self(HashMap::default())
    }
}

/// `None` is the catch-all group into which small groups are merged.
impl<T: Ord + Hash> Group for Option<T> {
    fn into_parent(self) -> Self {
        None
    }
}

impl Amount for DataSize {
    fn add(&mut self, other: Self) {
        self.keys += other.keys;
        self.bytes += other.bytes;
        self.kept_bytes += other.kept_bytes;
        self.history_bytes += other.history_bytes;
    }

    fn weight(&self) -> f64 {
        (self.bytes + self.kept_bytes + self.history_bytes) as f64
    }
}

impl Amount for Requests {
    fn add(&mut self, other: Self) {
        self.reads += other.reads;
        self.writes += other.writes;
        self.queued += other.queued;
    }

    fn weight(&self) -> f64 {
        // A client with few but expensive requests must not disappear among the others.
        self.reads + self.writes + self.queued
    }
}

/// Returns the lengths of a key's parent directories, such as 2 and 4 for `a/b/c`. A leading slash does not count as a
/// directory.
pub fn directory_prefix_lengths(key: &[u8]) -> impl Iterator<Item = usize> {
    (2..=key.len()).filter(|end| key[end - 1] == b'/')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_table_keeps_the_sum_and_the_heaviest_groups() {
        let bytes = |group: u64| group * 7_919 % 10_000;
        let mut tally = Tally::default();
        for group in (0..10_000).flat_map(|group| [group; 2]) {
            tally.add(Some(group), DataSize { keys: 1, bytes: bytes(group), ..DataSize::default() });
            assert!(tally.0.len() <= CAPACITY);
        }
        let rows = tally.into_rows();
        assert_eq!(rows.iter().map(|(_, stored)| stored.keys).sum::<u64>(), 20_000);
        let heaviest = rows.iter().filter(|(group, _)| group.is_some()).map(|(_, stored)| stored.bytes / 2);
        assert!(heaviest.take(MAX_ROWS).eq((0..10_000).rev().take(MAX_ROWS)));
    }
}
