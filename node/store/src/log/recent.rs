//! A bounded in-memory cache of the newest log items, so that followers and the state machine rarely need disk reads.

use std::collections::VecDeque;

/// A cache of items with consecutive indices.
#[derive(Debug)]
pub struct Recent<T> {
    first: u64,
    items: VecDeque<(T, u64)>,
    bytes: u64,
    limit: u64,
}

impl<T: Clone> Recent<T> {
    /// Creates a cache that holds at most `limit` bytes, and evicts the oldest items first.
    pub fn new(limit: u64) -> Self {
        Self { first: 0, items: VecDeque::new(), bytes: 0, limit }
    }

    /// Adds `item`, whose size is `bytes`, at `index`. Clears the cache first if `index` does not directly follow the
    /// last item.
    pub fn push(&mut self, index: u64, item: T, bytes: u64) {
        if index != self.first + self.items.len() as u64 {
            self.clear();
            self.first = index;
        }
        self.items.push_back((item, bytes));
        self.bytes += bytes;
        while self.bytes > self.limit {
            self.pop_front();
        }
    }

    /// Returns the items with indices in `from..to`, or `None` unless all of them are cached.
    pub fn range(&self, from: u64, to: u64) -> Option<Vec<T>> {
        let start = from.checked_sub(self.first)? as usize;
        let stop = to.checked_sub(self.first)? as usize;
        (start <= stop && stop <= self.items.len())
            .then(|| self.items.range(start..stop).map(|(item, _)| item.clone()).collect())
    }

    /// Returns the sizes of the items from `from` on.
    pub fn item_sizes_from(&self, from: u64) -> impl Iterator<Item = u64> {
        let start = from.checked_sub(self.first).map_or(self.items.len(), |start| start as usize);
        self.items.range(start.min(self.items.len())..).map(|(_, bytes)| *bytes)
    }

    /// Drops the items after the index `last`, or all items if `last` is `None`.
    pub fn truncate_after(&mut self, last: Option<u64>) {
        let keep = last.map_or(0, |last| last + 1);
        while !self.items.is_empty() && self.first + self.items.len() as u64 > keep {
            if let Some((_, bytes)) = self.items.pop_back() {
                self.bytes -= bytes;
            }
        }
    }

    /// Drops the items up to and including `last`.
    pub fn purge_up_to(&mut self, last: u64) {
        while !self.items.is_empty() && self.first <= last {
            self.pop_front();
        }
    }

    fn clear(&mut self) {
        self.items.clear();
        self.bytes = 0;
    }

    fn pop_front(&mut self) {
        if let Some((_, bytes)) = self.items.pop_front() {
            self.bytes -= bytes;
            self.first += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filled() -> Recent<u64> {
        let mut recent = Recent::new(10);
        for index in 5..20 {
            recent.push(index, index, 2);
        }
        recent
    }

    #[test]
    fn the_oldest_go_when_the_limit_is_reached() {
        let recent = filled();
        assert_eq!(recent.range(15, 20), Some(vec![15, 16, 17, 18, 19]));
        assert_eq!(recent.range(14, 20), None);
        assert_eq!(recent.range(15, 21), None);
        assert_eq!(recent.range(17, 17), Some(vec![]));
        assert_eq!(recent.item_sizes_from(18).count(), 2);
        assert_eq!(recent.bytes, 10);
    }

    #[test]
    fn truncating_purging_and_gaps_keep_the_rest() {
        let mut recent = filled();
        recent.truncate_after(Some(17));
        assert_eq!((recent.range(15, 18), recent.range(15, 19)), (Some(vec![15, 16, 17]), None));
        recent.purge_up_to(16);
        assert_eq!((recent.range(16, 18), recent.range(17, 18)), (None, Some(vec![17])));
        recent.push(40, 40, 1);
        assert_eq!((recent.range(17, 18), recent.range(40, 41)), (None, Some(vec![40])));
        recent.truncate_after(None);
        assert_eq!((recent.range(40, 41), recent.bytes), (None, 0));
    }
}
