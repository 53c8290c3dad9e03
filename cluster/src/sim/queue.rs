//! A queue of future events, ordered by time and then by insertion.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// A priority queue of future events. To keep the heap entries small, the events themselves are stored in a separate
/// table.
#[derive(Debug)]
pub struct Queue<T> {
    keys: BinaryHeap<Reverse<(u64, u64, usize)>>,
    table: Vec<Option<T>>,
    free: Vec<usize>,
    next_sequence: u64,
}

impl<T> Default for Queue<T> {
    fn default() -> Self {
        Self { keys: BinaryHeap::new(), table: Vec::new(), free: Vec::new(), next_sequence: 0 }
    }
}

impl<T> Queue<T> {
    /// Adds an event at a time in nanoseconds.
    pub fn schedule(&mut self, at: u64, what: T) {
        self.next_sequence += 1;
        let slot = match self.free.pop() {
            Some(slot) => {
                self.table[slot] = Some(what);
                slot
            }
            None => {
                self.table.push(Some(what));
                self.table.len() - 1
            }
        };
        self.keys.push(Reverse((at, self.next_sequence, slot)));
    }

    /// Removes the earliest event and returns it with its time, unless that time is later than `end`.
    pub fn pop_due(&mut self, end: u64) -> Option<(u64, T)> {
        if self.keys.peek()?.0.0 > end {
            return None;
        }
        let Reverse((at, _, slot)) = self.keys.pop()?;
        self.free.push(slot);
        Some((at, self.table[slot].take()?))
    }

    /// The number of events.
    #[must_use]
    pub fn len(&self) -> usize {
        self.keys.len()
    }

    /// Whether there are no events.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_ordered_by_time_and_insertion() {
        let mut queue = Queue::default();
        for (at, what) in [(5, 'b'), (3, 'a'), (5, 'c'), (9, 'd')] {
            queue.schedule(at, what);
        }
        assert_eq!(queue.pop_due(2), None);
        let got: String = std::iter::from_fn(|| queue.pop_due(5)).map(|(_, what)| what).collect();
        assert_eq!(got, "abc");
        queue.schedule(9, 'e');
        assert_eq!(queue.table.len(), 4, "a slot was not reused");
        assert_eq!(queue.pop_due(u64::MAX), Some((9, 'd')));
        assert_eq!(queue.pop_due(u64::MAX), Some((9, 'e')));
        assert!(queue.is_empty());
    }
}
