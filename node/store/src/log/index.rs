//! The in-memory index of the log, which maps each entry to its segment and offset using four bytes per entry.

use std::collections::VecDeque;
use std::sync::Arc;

use super::file::LogFile;
use super::record::{ALIGN, SegmentTag};
use crate::model::Position;

/// A segment file that is in use by the log, as opposed to an empty file that is kept for later use.
#[derive(Debug)]
pub(super) struct Segment {
    pub(super) file: Arc<LogFile>,
    pub(super) tag: SegmentTag,
    /// Size of the file.
    pub(super) size: u64,
    /// The file offset after the segment's last record.
    pub(super) end: u64,
    /// Index of the first entry in `offsets`.
    first: u64,
    /// The file offsets of the segment's entries, in units of [`ALIGN`] bytes.
    offsets: VecDeque<u32>,
}

impl Segment {
    /// Returns the offset of the first entry, or the end of the records if the segment has no entry.
    pub(super) fn first_entry_offset(&self) -> u64 {
        self.offsets.front().map_or(self.end, |offset| u64::from(*offset) * ALIGN as u64)
    }
}

/// A byte range of a segment file that contains consecutive entries. Records of truncated entries may lie between them.
#[derive(Debug, Clone)]
pub(super) struct Extent {
    pub(super) file: Arc<LogFile>,
    pub(super) tag: SegmentTag,
    /// Offsets of the entries, in order.
    pub(super) offsets: Vec<u64>,
    /// A file offset at or after the end of the last entry.
    pub(super) end: u64,
    /// Index of the first entry.
    pub(super) first: u64,
}

/// Maps the index of each log entry to its term and its location on disk.
#[derive(Debug, Default)]
pub(super) struct Index {
    segments: VecDeque<Segment>,
    /// One `(index of the first entry, term)` pair for each term in the log, oldest first.
    terms: VecDeque<(u64, u64)>,
    purged: Option<Position>,
    last: Option<Position>,
}

impl Index {
    /// Creates the index of an empty log that has been purged up to `purged`.
    pub(super) fn new(purged: Option<Position>) -> Self {
        Self { purged, last: purged, ..Self::default() }
    }

    pub(super) fn last_purged(&self) -> Option<Position> {
        self.purged
    }

    /// Returns the position of the last entry or, if the log is empty, of the last purged entry.
    pub(super) fn last_position(&self) -> Option<Position> {
        self.last
    }

    pub(super) fn is_empty(&self) -> bool {
        self.first_index().is_none()
    }

    /// Index of the first entry.
    pub(super) fn first_index(&self) -> Option<u64> {
        self.segments.iter().find(|segment| !segment.offsets.is_empty()).map(|segment| segment.first)
    }

    /// Returns the newest segment.
    pub(super) fn newest_segment(&self) -> Option<&Segment> {
        self.segments.back()
    }

    /// Returns the reuse count of the oldest segment, which is its sequence number within the log.
    pub(super) fn first_reuse_count(&self) -> Option<u64> {
        self.segments.front().map(|segment| segment.tag.reuse_count)
    }

    /// All segments, oldest first.
    pub(super) fn segments(&self) -> impl Iterator<Item = &Segment> {
        self.segments.iter()
    }

    /// Adds a segment without entries.
    pub(super) fn add_segment(&mut self, file: Arc<LogFile>, tag: SegmentTag, size: u64, end: u64) {
        self.segments.push_back(Segment { file, tag, size, end, first: 0, offsets: VecDeque::new() });
    }

    /// Sets the file offset at which the records of the newest segment end.
    pub(super) fn set_newest_segment_end(&mut self, end: u64) {
        if let Some(segment) = self.segments.back_mut() {
            segment.end = end;
        }
    }

    /// Returns whether `index` may be appended. It must be the next index, or any later index if the log is empty.
    pub(super) fn is_valid_next_index(last: Option<Position>, is_empty: bool, index: u64) -> bool {
        match last {
            Some(last) if is_empty => index > last.index,
            Some(last) => index == last.index + 1,
            None => true,
        }
    }

    /// Adds the next entry, which is stored at `offset` in the newest segment.
    pub(super) fn push(&mut self, position: Position, offset: u64) {
        debug_assert!(
            Self::is_valid_next_index(self.last, self.is_empty(), position.index),
            "{position:?} does not follow {:?}",
            self.last
        );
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
            Some(index) => self.term_of_entry(index).map(|term| Position { term, index }),
            None => self.purged,
        };
    }

    /// Removes every entry up to and including `purged`. Removes and returns the segments that are then empty, but
    /// always keeps the newest segment.
    pub(super) fn purge(&mut self, purged: Position) -> Vec<Segment> {
        debug_assert!(self.purged.is_none_or(|old| old.index <= purged.index), "a purge cannot be taken back");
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

    /// Returns the index before the first entry that is stored at or after `offset` of a segment. Once the log is purged
    /// up to that index, it needs no earlier record.
    pub(super) fn last_index_before(&self, reuse_count: u64, offset: u64) -> u64 {
        for segment in &self.segments {
            let is_before = |at: &u32| (segment.tag.reuse_count, u64::from(*at) * ALIGN as u64) < (reuse_count, offset);
            let before = segment.offsets.partition_point(is_before);
            if before < segment.offsets.len() {
                return (segment.first + before as u64).saturating_sub(1);
            }
        }
        self.last.map_or(0, |last| last.index)
    }

    /// Gives the oldest segment a new file, which has its entries at the same offsets.
    pub(super) fn replace_oldest_file(&mut self, file: Arc<LogFile>) {
        if let Some(oldest) = self.segments.front_mut() {
            oldest.file = file;
        }
    }

    /// Returns the term of an entry.
    pub(super) fn term_of_entry(&self, index: u64) -> Option<u64> {
        let behind = self.terms.partition_point(|(from, _)| *from <= index);
        behind.checked_sub(1).map(|at| self.terms[at].1)
    }

    /// Returns where the entries with indices in `from..to` are on disk. Stops at a total of `limit` bytes, but
    /// includes at least one entry if any exists.
    pub(super) fn locate_entries(&self, from: u64, to: u64, limit: u64) -> Vec<Extent> {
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
                Extent { file: segment.file.clone(), tag: segment.tag, offsets: Vec::new(), end: 0, first: start };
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

    /// Returns the size in bytes of all records after the entry at `index`, including records of truncated entries.
    pub(super) fn bytes_after_index(&self, index: u64) -> u64 {
        let mut bytes = 0;
        for segment in &self.segments {
            let skipped = index.saturating_add(1).saturating_sub(segment.first);
            if let Some(offset) = segment.offsets.get(skipped as usize) {
                bytes += segment.end.saturating_sub(u64::from(*offset) * ALIGN as u64);
            }
        }
        bytes
    }

    /// Returns the used bytes of all segments, including records of truncated entries.
    pub(super) fn used_bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.end).sum()
    }

    /// Returns the highest index up to which the log can be purged while still retaining at least `keep` bytes.
    pub(super) fn last_purgeable_index(&self, keep: u64) -> Option<u64> {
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
