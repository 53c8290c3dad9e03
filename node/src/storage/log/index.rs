//! The segment and offset of each entry, in memory: four bytes an entry.

use std::collections::VecDeque;
use std::sync::Arc;

use super::super::Position;
use super::file::LogFile;
use super::record::{ALIGN, Brand};

/// A segment in use.
#[derive(Debug)]
pub(super) struct Segment {
    pub(super) file: Arc<LogFile>,
    pub(super) brand: Brand,
    /// Size of the file.
    pub(super) size: u64,
    /// End of its records.
    pub(super) end: u64,
    /// Index of the first entry in `offsets`.
    first: u64,
    /// Offsets of its entries, in units of [`ALIGN`].
    offsets: VecDeque<u32>,
}

/// A range of bytes with entries. Truncated records may lie between them.
#[derive(Debug, Clone)]
pub(super) struct Extent {
    pub(super) file: Arc<LogFile>,
    pub(super) brand: Brand,
    /// Offsets of the entries, in order.
    pub(super) offsets: Vec<u64>,
    /// End of the last entry, or a later offset.
    pub(super) end: u64,
    /// Index of the first entry.
    pub(super) first: u64,
}

/// The entries of the log.
#[derive(Debug, Default)]
pub(super) struct Index {
    segments: VecDeque<Segment>,
    /// Index from which each term runs, oldest first.
    terms: VecDeque<(u64, u64)>,
    purged: Option<Position>,
    last: Option<Position>,
}

impl Index {
    /// An empty log that was purged up to here.
    pub(super) fn new(purged: Option<Position>) -> Self {
        Self { purged, last: purged, ..Self::default() }
    }

    pub(super) fn purged(&self) -> Option<Position> {
        self.purged
    }

    /// The last entry, or the last purged one.
    pub(super) fn last(&self) -> Option<Position> {
        self.last
    }

    pub(super) fn is_empty(&self) -> bool {
        self.first().is_none()
    }

    /// Index of the first entry.
    pub(super) fn first(&self) -> Option<u64> {
        self.segments.iter().find(|segment| !segment.offsets.is_empty()).map(|segment| segment.first)
    }

    /// The newest segment.
    pub(super) fn current(&self) -> Option<&Segment> {
        self.segments.back()
    }

    /// The oldest segment's generation.
    pub(super) fn first_generation(&self) -> Option<u64> {
        self.segments.front().map(|segment| segment.brand.generation)
    }

    /// All segments, oldest first.
    pub(super) fn segments(&self) -> impl Iterator<Item = &Segment> {
        self.segments.iter()
    }

    /// Adds a segment without entries.
    pub(super) fn add_segment(&mut self, file: Arc<LogFile>, brand: Brand, size: u64, end: u64) {
        self.segments.push_back(Segment { file, brand, size, end, first: 0, offsets: VecDeque::new() });
    }

    /// Sets the end of the records in the newest segment.
    pub(super) fn set_end(&mut self, end: u64) {
        if let Some(segment) = self.segments.back_mut() {
            segment.end = end;
        }
    }

    /// Whether an entry may be appended: the next one, or any later one to an empty log.
    pub(super) fn may_follow(last: Option<Position>, is_empty: bool, index: u64) -> bool {
        match last {
            Some(last) if is_empty => index > last.index,
            Some(last) => index == last.index + 1,
            None => true,
        }
    }

    /// Adds the next entry, at this offset of the newest segment.
    pub(super) fn push(&mut self, position: Position, offset: u64) {
        let Some(segment) = self.segments.back_mut() else { return };
        if segment.offsets.is_empty() {
            segment.first = position.index;
        }
        segment.offsets.push_back((offset / ALIGN as u64) as u32);
        if self.terms.back().is_none_or(|(_, term)| *term != position.term) {
            self.terms.push_back((position.index, position.term));
        }
        self.last = Some(position);
    }

    /// Removes every entry after `last`.
    pub(super) fn truncate_after(&mut self, last: Option<u64>) {
        let keep = last.map_or(0, |last| last + 1).max(self.purged.map_or(0, |purged| purged.index + 1));
        for segment in self.segments.iter_mut().rev() {
            if segment.offsets.is_empty() {
                continue;
            }
            if segment.first + segment.offsets.len() as u64 <= keep {
                break;
            }
            segment.offsets.truncate(keep.saturating_sub(segment.first) as usize);
        }
        while self.terms.back().is_some_and(|(from, _)| *from >= keep) {
            self.terms.pop_back();
        }
        let last = self.segments.iter().rev().find(|segment| !segment.offsets.is_empty());
        self.last = match last.map(|segment| segment.first + segment.offsets.len() as u64 - 1) {
            Some(index) => self.term(index).map(|term| Position { term, index }),
            None => self.purged,
        };
    }

    /// Removes every entry up to `purged`. Returns the segments that are empty then, except the newest.
    pub(super) fn purge(&mut self, purged: Position) -> Vec<Segment> {
        for segment in &mut self.segments {
            while !segment.offsets.is_empty() && segment.first <= purged.index {
                segment.offsets.pop_front();
                segment.first += 1;
            }
        }
        while self.terms.get(1).is_some_and(|(from, _)| *from <= purged.index + 1) {
            self.terms.pop_front();
        }
        if self.is_empty() {
            self.terms.clear();
            self.last = Some(purged);
        }
        self.purged = Some(purged);
        let mut free = Vec::new();
        while self.segments.len() > 1 && self.segments.front().is_some_and(|segment| segment.offsets.is_empty()) {
            free.extend(self.segments.pop_front());
        }
        free
    }

    /// The term of an entry.
    pub(super) fn term(&self, index: u64) -> Option<u64> {
        let behind = self.terms.partition_point(|(from, _)| *from <= index);
        behind.checked_sub(1).map(|at| self.terms[at].1)
    }

    /// The places of the entries in `from..to`, as far as there are any. At most `limit` bytes in all, but at least one
    /// entry.
    pub(super) fn locate(&self, from: u64, to: u64, limit: u64) -> Vec<Extent> {
        let mut extents = Vec::new();
        let mut left = limit;
        for segment in &self.segments {
            let past = segment.first + segment.offsets.len() as u64;
            let start = from.max(segment.first);
            let stop = to.min(past);
            if start >= stop {
                continue;
            }
            let end_of = |index: u64| match segment.offsets.get((index + 1 - segment.first) as usize) {
                Some(next) => u64::from(*next) * ALIGN as u64,
                None => segment.end,
            };
            let mut extent =
                Extent { file: segment.file.clone(), brand: segment.brand, offsets: Vec::new(), end: 0, first: start };
            for index in start..stop {
                let offset = u64::from(segment.offsets[(index - segment.first) as usize]) * ALIGN as u64;
                let size = end_of(index) - offset;
                if size > left && !(extents.is_empty() && extent.offsets.is_empty()) {
                    left = 0;
                    break;
                }
                left = left.saturating_sub(size);
                extent.offsets.push(offset);
                extent.end = offset + size;
            }
            if !extent.offsets.is_empty() {
                extents.push(extent);
            }
            if left == 0 {
                break;
            }
        }
        extents
    }

    /// Bytes of the records after the entry at `index`, truncated ones included.
    pub(super) fn bytes_after(&self, index: u64) -> u64 {
        let mut bytes = 0;
        for segment in &self.segments {
            let skipped = index.saturating_add(1).saturating_sub(segment.first);
            if let Some(offset) = segment.offsets.get(skipped as usize) {
                bytes += segment.end.saturating_sub(u64::from(*offset) * ALIGN as u64);
            }
        }
        bytes
    }

    /// Bytes of records, truncated ones included.
    pub(super) fn bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.end).sum()
    }

    /// The last index that can be purged so that the remaining segments hold `keep` bytes.
    pub(super) fn keeping(&self, keep: u64) -> Option<u64> {
        let mut held = 0;
        let mut segments = self.segments.iter().rev();
        for segment in segments.by_ref() {
            held += segment.end;
            if held >= keep {
                break;
            }
        }
        segments
            .find(|segment| !segment.offsets.is_empty())
            .map(|segment| segment.first + segment.offsets.len() as u64 - 1)
    }
}
