//! An index from the keys in one segment of the event log to the blocks that have their events. With it, a watch that
//! resumes, or any other read of the past, reads only its own events.
//!
//! ```text
//! spans    config/a    jobs/1 ..= jobs/3    nodes/7        a span is one key, or several in a coarse index
//! blocks   2           0 1 5                1 4            a block is 4 KiB of records, or more
//! ```
//!
//! - The index is only a cache in memory. It may name a block that has no event of a key, but never omits one.
//! - An index that exceeds its size limit gets coarser: it merges the keys that have the longest common prefixes, and
//!   enlarges its blocks.

use std::ops::Range;

use super::record::EventRecord;
use crate::model::kv::keys::Span;
use crate::model::{Cursor, Keys};

/// How many blocks a segment of the usual size has.
const BLOCKS: u64 = 1_024;

/// The index of the records from the start of a segment to [`Self::end`]. Offsets count from that start.
#[derive(Debug)]
pub(crate) struct KeyIndex {
    pub(crate) start: u64,
    /// The address after the last indexed record.
    pub(crate) end: u64,
    /// The position after the last indexed record.
    pub(crate) end_cursor: Cursor,
    block_bytes: u64,
    /// The bytes of the keys in `spans`.
    keys: Vec<u8>,
    /// Sorted and disjoint.
    spans: Vec<KeySpan>,
    /// For each span, the ascending offsets of its first record in each block.
    offsets: Vec<u32>,
}

/// The keys from `first` to `last`. All fields are ranges in the vectors of [`KeyIndex`].
#[derive(Debug)]
struct KeySpan {
    first: Range<u32>,
    last: Range<u32>,
    offsets: Range<u32>,
}

/// Collects the records of a segment, in order.
#[derive(Debug, Default)]
pub(super) struct KeyIndexBuilder {
    keys: Vec<u8>,
    /// The key and the offset of each record.
    records: Vec<(Range<u32>, u32)>,
    end_cursor: Cursor,
    /// The total size of the records.
    pub(super) bytes: u32,
}

impl KeyIndexBuilder {
    pub(super) fn push(&mut self, record: &EventRecord<'_>) {
        self.records.push((append(&mut self.keys, record.key), self.bytes));
        self.end_cursor = Cursor { index: record.at.index + 1, ..record.at };
        self.bytes += record.size() as u32;
    }

    /// Returns the most precise index that fits into `max_bytes`, if any does. `start` is the segment's address.
    pub(super) fn finish(mut self, start: u64, segment_bytes: u64, max_bytes: usize) -> Option<KeyIndex> {
        self.records.sort_unstable_by(|a, b| slice(&self.keys, &a.0).cmp(slice(&self.keys, &b.0)));
        let mut indexes = (0..=self.records.len().max(1).ilog2() + 1).map(|level| {
            let mut index = KeyIndex {
                start,
                end: start + u64::from(self.bytes),
                end_cursor: self.end_cursor,
                block_bytes: segment_bytes.div_ceil(BLOCKS) << (level / 2),
                keys: Vec::new(),
                spans: Vec::new(),
                offsets: Vec::new(),
            };
            self.add_spans(&mut index, 1 << level);
            index
        });
        indexes.find(|index| index.memory_bytes() <= max_bytes)
    }

    /// Divides the sorted records into spans of about `keys_per_span` keys. Among that many neighbors, it cuts between
    /// the two with the shortest common prefix, because that is where the keys of other clients are most likely to be.
    fn add_spans(&self, index: &mut KeyIndex, keys_per_span: usize) {
        let key = |at: usize| slice(&self.keys, &self.records[at].0);
        let common_prefix = |at: &usize| key(at - 1).iter().zip(key(*at)).take_while(|(a, b)| a == b).count();
        let gaps = Vec::from_iter((1..self.records.len()).filter(|at| key(at - 1) != key(*at)));
        let cuts = gaps.chunks(keys_per_span).filter_map(|gaps| gaps.iter().copied().min_by_key(common_prefix));
        let mut from = 0;
        for to in cuts.chain([self.records.len()]).filter(|to| *to > 0) {
            let mut offsets = Vec::from_iter(self.records[from..to].iter().map(|(_, offset)| *offset));
            offsets.sort_unstable();
            offsets.dedup_by_key(|offset| u64::from(*offset) / index.block_bytes);
            let first = append(&mut index.keys, key(from));
            let last = if key(from) == key(to - 1) { first.clone() } else { append(&mut index.keys, key(to - 1)) };
            index.spans.push(KeySpan { first, last, offsets: append(&mut index.offsets, &offsets) });
            from = to;
        }
        index.keys.shrink_to_fit();
        index.spans.shrink_to_fit();
        index.offsets.shrink_to_fit();
    }
}

impl KeyIndex {
    pub(crate) fn memory_bytes(&self) -> usize {
        self.keys.len() + size_of_val(&self.spans[..]) + size_of_val(&self.offsets[..])
    }

    /// Returns ascending address ranges. Each indexed event of `keys` from `address` on begins in one of them, and each
    /// range begins with a record. A record must begin at `address`.
    pub(crate) fn find_records(&self, keys: &Keys, address: u64) -> Vec<Range<u64>> {
        let from = address - self.start;
        let Span { start, end } = Span::from_keys(keys);
        let first = self.spans.partition_point(|span| slice(&self.keys, &span.last) < &start[..]);
        let spans = &self.spans[first..];
        let is_before_end = |span: &KeySpan| end.as_ref().is_none_or(|end| slice(&self.keys, &span.first) < &end[..]);
        if !spans.first().is_some_and(is_before_end) {
            return Vec::new();
        }
        let last = &spans[spans.partition_point(is_before_end) - 1];
        let offsets = slice(&self.offsets, &(spans[0].offsets.start..last.offsets.end));
        // Most blocks have an event, so sorting them would not pay.
        if offsets.len() as u64 > BLOCKS {
            return Vec::from_iter(std::iter::once(self.start + from..self.end));
        }

        let offsets = offsets.iter().map(|offset| u64::from(*offset));
        let block_end = |offset: u64| (offset / self.block_bytes + 1) * self.block_bytes;
        let mut offsets = Vec::from_iter(offsets.filter(|offset| block_end(*offset) > from));
        offsets.sort_unstable();

        let mut ranges = Vec::<Range<u64>>::new();
        for offset in offsets {
            let block = self.start + offset.max(from)..self.end.min(self.start + block_end(offset));
            match ranges.last_mut() {
                // One read across a short gap is cheaper than two reads.
                Some(last) if block.start < last.end + self.block_bytes => last.end = block.end,
                _ => ranges.push(block),
            }
        }
        ranges
    }
}

fn append<T: Copy>(all: &mut Vec<T>, items: &[T]) -> Range<u32> {
    all.extend_from_slice(items);
    (all.len() - items.len()) as u32..all.len() as u32
}

fn slice<'a, T>(all: &'a [T], range: &Range<u32>) -> &'a [T] {
    &all[range.start as usize..range.end as usize]
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    const START: u64 = 500;

    /// Returns the index of one event for each key, and the addresses of these events.
    fn build(keys: &[String], max_bytes: usize) -> (KeyIndex, Vec<u64>) {
        let mut builder = KeyIndexBuilder::default();
        let mut addresses = Vec::new();
        for (revision, key) in (0..).zip(keys) {
            addresses.push(START + u64::from(builder.bytes));
            let at = Cursor::start_of_revision(revision);
            builder.push(&EventRecord { at, is_delete: false, key: key.as_bytes(), row: &[0; 50], previous: &[] });
        }
        (builder.finish(START, 256 << 10, max_bytes).unwrap(), addresses)
    }

    #[test]
    fn no_event_is_omitted_at_any_size() {
        let mut dice = StdRng::seed_from_u64(muster_test_support::seeds::first(1));
        let mut key = || dice.random_range(0..1_500).to_string();
        let keys = Vec::from_iter((0..2_000).map(|_| key()));
        for max_bytes in [usize::MAX, 20_000, 5_000, 1_500] {
            let (index, addresses) = build(&keys, max_bytes);
            for from in (0..2_000).step_by(37) {
                let range = Keys::Range { start: key().into(), end: Some(key().into()) };
                for watched in [Keys::One(key().into()), Keys::Prefix(key().into()), range] {
                    let ranges = index.find_records(&watched, addresses[from]);
                    assert!(ranges.iter().all(|it| addresses[from..].binary_search(&it.start).is_ok()));
                    for at in (from..keys.len()).filter(|at| watched.contains(keys[*at].as_bytes())) {
                        assert!(ranges.iter().any(|it| it.contains(&addresses[at])), "{watched:?}, {max_bytes}");
                    }
                }
            }
        }
    }

    #[test]
    fn a_coarse_index_still_tells_directories_apart() {
        let keys = Vec::from_iter((0..2_000).map(|n| format!("{}/{n}", ["a", "c"][n % 2])));
        let find = |max_bytes, key: &'static str| build(&keys, max_bytes).0.find_records(&Keys::One(key.into()), START);
        assert_eq!([find(usize::MAX, "a/1235"), find(5_000, "b/1")], [[], []]);
        assert_ne!(find(5_000, "a/1235"), []);
    }
}
