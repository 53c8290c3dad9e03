//! Finds what is intact in a log that [recovery](super::recovery) rejects. A survey changes nothing.
//!
//! ```text
//! [4][5] ░░░ [8][9] ░░░ [11][12][13]
//!        gap        gap  └─ the intact suffix
//! ```
//!
//! - A *gap* is a range of corrupt, unreadable or missing records. It may hide any entries and truncations, so only the
//!   entries after the last gap are certain to be current.
//! - If the log ends with a gap, its last index is unknown unless the log was closed cleanly, or the gap is one record.
//! - A torn write is not a gap.

use std::path::{Path, PathBuf};

use super::LogRecord;
use super::control::{ControlContents, ControlFile};
use super::file::LogFile;
use super::record::{self, ALIGN, Kind, SegmentTag};
use super::recovery::{StrayRecords, find_records_beyond_end, list_segment_files};
use super::segment::{FIRST_RECORD_OFFSET, Header, SegmentStart};
use crate::files::media::{BLOCK, PartialRead};
use crate::files::{Access, OpenError, path_exists};
use crate::model::Position;

const FIRST_RECORD: usize = FIRST_RECORD_OFFSET as usize;

/// What is left of a log.
#[derive(Debug, Default)]
pub(crate) struct Survey {
    /// The vote and the watermarks, unless they are lost.
    pub(super) control: Option<ControlContents>,
    /// The segments in use, oldest first.
    pub(super) segments: Vec<FoundSegment>,
    /// The files whose start is corrupt, and in which no current record was found.
    pub(super) useless_files: Vec<PathBuf>,
    /// The intact entries that no intact record has purged or replaced, in order.
    pub(crate) entries: Vec<FoundEntry>,
    /// How many of `entries` precede the last gap.
    pub(super) before_last_gap: usize,
    /// The index after the last entry of the log, if it is known.
    pub(crate) next_index: Option<u64>,
}

#[derive(Debug)]
pub(super) struct FoundSegment {
    pub(super) file: LogFile,
    pub(super) tag: SegmentTag,
    /// The header and its checksum, unless it is corrupt.
    pub(super) header: Option<(Header, u32)>,
}

/// An intact entry, and where its record is.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FoundEntry {
    pub(crate) position: Position,
    /// An index into [`Survey::segments`].
    pub(super) segment: usize,
    pub(super) offset: usize,
    size: usize,
}

impl Survey {
    /// Reads the whole log in `dir`. Blocks.
    ///
    /// # Errors
    /// After an I/O error that does not prove corruption, or if a newer release has written the log.
    pub(crate) fn read(dir: &Path) -> Result<Self, OpenError> {
        let mut this = Self::default();
        if !path_exists(dir)? {
            return Ok(this);
        }
        let path = dir.join("control");
        this.control = match ControlFile::open(&path, Access::ReadOnly) {
            Ok((_, contents)) => Some(contents),
            Err(error) if matches!(error, OpenError::Corrupt(_)) || !path_exists(&path)? => None,
            Err(error) => return Err(error),
        };
        let control = this.control.clone().unwrap_or_default();
        let watermarks = control.watermarks;
        let mut unidentified = this.find_segments(dir, watermarks.first_reuse_count)?;

        this.next_index = Some(0);
        let mut expected = watermarks.first_reuse_count;
        for number in 0..this.segments.len() {
            let reuse_count = this.segments[number].tag.reuse_count;
            if reuse_count != expected {
                unidentified = unidentified.saturating_sub(reuse_count.saturating_sub(expected));
                this.add_gap();
            }
            expected = reuse_count.saturating_add(1);
            this.scan_segment(number, &control)?;
        }

        // Look for signs of later records. An unidentified file that fills no hole may be the newest segment.
        let reached = watermarks.committed.max(watermarks.purged).map_or(0, |last| last.index + 1);
        let purged_end = watermarks.purged.map_or(0, |purged| purged.index + 1);
        if watermarks.flushed.0 >= expected
            || (unidentified > 0 && control.next_index_at_close.is_none())
            || this.next_index.is_some_and(|next| next.max(purged_end) < reached)
            || this.control.is_none()
        {
            this.add_gap();
        }
        this.next_index = this.next_index.or(control.next_index_at_close);
        Ok(this)
    }

    /// Reads an entry again. Blocks.
    pub(crate) fn read_entry(&self, entry: FoundEntry) -> Result<LogRecord, OpenError> {
        let FoundSegment { file, tag, .. } = &self.segments[entry.segment];
        let bytes = read(file, entry.offset, entry.size)?.bytes;
        let parsed = record::parse_record(&bytes, *tag)
            .ok_or_else(|| OpenError::corrupt(&file.path, entry.offset as u64, "a record has just become corrupt"))?;
        Ok(LogRecord { position: entry.position, payload: parsed.payload.to_vec().into() })
    }

    /// Returns the highest index that an intact entry or the control file names.
    pub(crate) fn last_known_index(&self) -> Option<u64> {
        let saved = self.control.as_ref().and_then(|it| it.watermarks.committed.max(it.watermarks.purged));
        let found = self.entries.last().map(|entry| entry.position);
        let last = self.next_index.and_then(|next| next.checked_sub(1));
        saved.into_iter().chain(found).map(|position| position.index).chain(last).max()
    }

    /// Returns the last entries that the control file records as committed and as purged.
    pub(crate) fn committed_and_purged(&self) -> (Option<Position>, Option<Position>) {
        self.control.as_ref().map_or((None, None), |it| (it.watermarks.committed, it.watermarks.purged))
    }

    /// Returns the saved vote, unless it is lost.
    pub(crate) fn vote(&self) -> Option<Vec<u8>> {
        self.control.as_ref()?.vote.clone()
    }

    /// Collects the segments in use. Returns the number of corrupt files that may or may not have been in use.
    fn find_segments(&mut self, dir: &Path, first_reuse_count: u64) -> Result<u64, OpenError> {
        let mut unidentified = 0;
        for (_, path) in list_segment_files(dir)? {
            let file = LogFile::open(&path, Access::ReadOnly).map_err(|error| OpenError::io("open", &path, error))?;
            match Header::parse(&read(&file, 0, FIRST_RECORD)?.bytes) {
                SegmentStart::Newer(version) => return Err(OpenError::newer_format(&path, version)),
                SegmentStart::Header(header, _) if header.tag.reuse_count < first_reuse_count => {}
                SegmentStart::Header(header, checksum) => {
                    self.segments.push(FoundSegment { file, tag: header.tag, header: Some((header, checksum)) });
                }
                // The first record repeats the tag. Unlike later offsets, its place never holds a client's value.
                SegmentStart::Blank | SegmentStart::Corrupt => {
                    let PartialRead { bytes, bad_blocks } = read(&file, 0, usize::MAX)?;
                    let records = bytes.get(FIRST_RECORD..).unwrap_or_default();
                    match record::tag_of_record(records) {
                        Some(tag) if tag.reuse_count >= first_reuse_count => {
                            self.segments.push(FoundSegment { file, tag, header: None });
                        }
                        Some(_) => self.useless_files.push(path),
                        None => {
                            let is_unused = records.iter().take(FIRST_RECORD).all(|byte| *byte == 0);
                            unidentified += u64::from(!is_unused || bad_blocks.contains(&FIRST_RECORD_OFFSET));
                            self.useless_files.push(path);
                        }
                    }
                }
            }
        }
        self.segments.sort_by_key(|segment| segment.tag.reuse_count);
        Ok(unidentified)
    }

    fn scan_segment(&mut self, number: usize, control: &ControlContents) -> Result<(), OpenError> {
        let FoundSegment { ref file, tag, header } = self.segments[number];
        let content = read(file, 0, usize::MAX)?;
        let bytes = &content.bytes;
        // The next header says where the records end. For the newest segment, the watermarks give a lower bound.
        let next = self.segments.get(number + 1).and_then(|next| next.header).map(|(next, _)| next);
        let next = next.filter(|next| next.tag.reuse_count.checked_sub(1) == Some(tag.reuse_count));
        let (synced_end, is_end_exact) = match (next, control.watermarks.flushed) {
            (Some(next), _) => (next.previous_end as usize, true),
            (None, (count, end)) if count == tag.reuse_count => (end as usize, control.next_index_at_close.is_some()),
            (None, _) => (0, false),
        };

        let mut at = FIRST_RECORD;
        // The checksum that the next record must refer to. It is unknown after a gap.
        let mut chain = header.map(|(_, checksum)| checksum);
        loop {
            let rest = bytes.get(at..).unwrap_or_default();
            if let Some(parsed) = record::parse_record(rest, tag)
                && chain.is_none_or(|chain| chain == parsed.head.previous)
            {
                let position = Position { term: parsed.head.term, index: parsed.head.index };
                let entry = FoundEntry { position, segment: number, offset: at, size: parsed.size_on_disk() };
                self.add_record(parsed.head.kind, entry, control.watermarks.purged);
                // The first record refers to the header's checksum, so it cannot stay under a new header.
                if header.is_none() && at == FIRST_RECORD {
                    self.before_last_gap = self.entries.len();
                }
                chain = Some(parsed.checksum);
                at += entry.size;
                continue;
            }
            if at >= synced_end && (is_end_exact || !may_hide_synced_records(&content, at, tag)) {
                break;
            }

            // Skip the gap. If it is exactly the record of the next entry, the last index stays known.
            let resume = find_next_record(bytes, at, tag).unwrap_or(synced_end);
            let only_entry = record::parse_header_unverified(rest, tag).filter(|(head, length)| {
                (head.kind, Some(head.index), Some(head.previous)) == (Kind::Entry, self.next_index, chain)
                    && at + record::record_size_on_disk(*length) == resume
            });
            self.add_gap();
            self.next_index = only_entry.map(|(head, _)| head.index.saturating_add(1));
            if resume <= at {
                return Ok(());
            }
            (at, chain) = (resume, None);
        }
        // Records are missing if the next segment does not continue where this segment ends.
        if let (Some(next), Some(chain)) = (next, chain)
            && (next.previous_end != at as u64 || next.previous_checksum != chain)
        {
            self.add_gap();
        }
        Ok(())
    }

    fn add_record(&mut self, kind: Kind, entry: FoundEntry, purged: Option<Position>) {
        let Position { term, index } = entry.position;
        let next_index = if kind == Kind::Truncate && term == 0 { 0 } else { index.saturating_add(1) };
        // An entry replaces later entries too, because a gap may hide the truncation before it.
        let first_replaced = if kind == Kind::Entry { index } else { next_index };
        while self.entries.pop_if(|last| last.position.index >= first_replaced).is_some() {}
        self.before_last_gap = self.before_last_gap.min(self.entries.len());
        if kind == Kind::Entry && purged.is_none_or(|purged| index > purged.index) {
            if self.entries.last().is_some_and(|last| last.position.index + 1 != index) {
                self.add_gap();
            }
            self.entries.push(entry);
        }
        self.next_index = Some(next_index);
    }

    fn add_gap(&mut self) {
        self.before_last_gap = self.entries.len();
        self.next_index = None;
    }
}

/// Returns the offset of the first intact record after the corrupt record at `at`.
pub(super) fn find_next_record(bytes: &[u8], at: usize, tag: SegmentTag) -> Option<usize> {
    (at + ALIGN..bytes.len()).step_by(ALIGN).find(|at| record::parse_record(&bytes[*at..], tag).is_some())
}

/// Returns whether records may have been fsynced at `at`, where the intact records end. The watermarks cannot rule that
/// out for a bad block, because a power failure loses their latest updates.
fn may_hide_synced_records(content: &PartialRead, at: usize, tag: SegmentTag) -> bool {
    let rest = content.bytes.get(at..).unwrap_or_default();
    let end = at + if record::starts_like_record(rest, tag.reuse_count) { rest.len() } else { record::HEADER };
    content.bad_blocks.iter().any(|block| *block < end as u64 && block + BLOCK > at as u64)
        || find_records_beyond_end(&content.bytes, at, tag) == StrayRecords::Later
}

fn read(file: &LogFile, offset: usize, limit: usize) -> Result<PartialRead, OpenError> {
    let read = file.length().and_then(|length| file.read_partially(offset as u64, limit.min(length as usize)));
    read.map_err(|error| OpenError::io("read", &file.path, error))
}
