//! Removes corrupt records whose entries the state already contains.
//!
//! ```text
//! corrupt    [1][2][3]   [4][░░][6][7]   [8]
//! purged                 [ ][░░][6][7]   [8]    the control file says that the log begins after entry 5
//! replaced               [filler][6][7]  [8]    a new file takes the name of the oldest segment
//! ```
//!
//! - The filler is a valid record of a purged entry, with the checksum that the next record refers to. All later records
//!   therefore keep their bytes and offsets.
//! - The vote is not touched. After a crash between the two steps, the next start repeats the repair.

use std::path::Path;
use std::{fs, io};

use super::control::{ControlFile, LogWatermarks};
use super::file::LogFile;
use super::record::{self, SegmentTag};
use super::segment::{FIRST_RECORD_OFFSET, Header};
use super::survey::Survey;
use crate::files::{Access, OpenError, media, sync_dir};
use crate::model::Position;

/// How a log of a stopped node can get rid of its corruption.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LogRepair {
    /// No entry is corrupt, only purged records or unused space.
    KeepAllEntries,
    /// Purge the log up to this entry, which the state contains.
    Purge(Position),
    /// The node may still need a corrupt entry, or has lost its vote.
    Impossible,
}

/// What decides the [`LogRepair`].
#[derive(Debug, Clone, Copy)]
struct Findings {
    purged: Option<Position>,
    /// The last intact entry before the last gap, and the first entry after it.
    before_gap: Option<Position>,
    after_gap: Option<Position>,
    /// The index after the last entry, if it is known.
    next_index: Option<u64>,
}

fn decide_repair(found: Findings, applied: Option<Position>) -> LogRepair {
    let Some(first_kept) = found.after_gap.map(|entry| entry.index).or(found.next_index) else {
        return LogRepair::Impossible;
    };
    if first_kept <= found.purged.map_or(0, |purged| purged.index + 1) {
        return LogRepair::KeepAllEntries;
    }
    let index = first_kept - 1;
    let Some(applied) = applied.filter(|applied| applied.index >= index) else { return LogRepair::Impossible };
    // A purge needs the term of its last entry, which is corrupt.
    match (found.before_gap.or(found.purged), found.after_gap) {
        (_, None) => LogRepair::Purge(applied),
        // A snapshot has replaced the state, and the entries after it are from an older leader.
        (_, Some(after)) if index == applied.index && after.term < applied.term => LogRepair::Impossible,
        (_, Some(_)) if index == applied.index => LogRepair::Purge(applied),
        (Some(before), Some(after)) if before.term == after.term => LogRepair::Purge(Position { index, ..after }),
        // The term is unknown, but the state contains the next entry too.
        (_, Some(after)) => LogRepair::Purge(after),
    }
}

impl Survey {
    /// Decides how to repair the log, given the last entry in the state on disk.
    pub(crate) fn plan_repair(&self, applied: Option<Position>) -> LogRepair {
        let Some(control) = &self.control else { return LogRepair::Impossible };
        let (before, after) = self.entries.split_at(self.before_last_gap);
        let found = Findings {
            purged: control.watermarks.purged,
            before_gap: before.last().map(|entry| entry.position),
            after_gap: after.first().map(|entry| entry.position),
            next_index: self.next_index,
        };
        // A filler is only valid in a log that has been purged.
        let needs_filler = after.first().is_some_and(|entry| entry.offset as u64 > FIRST_RECORD_OFFSET);
        match decide_repair(found, applied) {
            LogRepair::KeepAllEntries if needs_filler && found.purged.is_none() => LogRepair::Impossible,
            repair => repair,
        }
    }

    /// Repairs the log in `dir` as [planned](Self::plan_repair). The state must be durable up to `purge`. Blocks.
    pub(crate) fn repair(&self, dir: &Path, purge: Option<Position>) -> Result<(), OpenError> {
        let (mut control, contents) = ControlFile::open(&dir.join("control"), Access::ReadWrite)?;
        let watermarks = LogWatermarks { purged: purge.or(contents.watermarks.purged), ..contents.watermarks };
        // An interrupted repair must find the same evidence again.
        control.next_index_at_close = contents.next_index_at_close;
        self.remove_corruption(dir, &mut control, watermarks).map_err(|error| OpenError::io("repair", dir, error))
    }

    fn remove_corruption(
        &self,
        dir: &Path,
        control: &mut ControlFile,
        mut watermarks: LogWatermarks,
    ) -> io::Result<()> {
        let first_kept = self.entries.get(self.before_last_gap);
        let (dropped, kept) = self.segments.split_at(first_kept.map_or(self.segments.len(), |entry| entry.segment));
        let highest = dropped.last().map_or(0, |segment| segment.tag.reuse_count).max(watermarks.flushed.0);
        watermarks.first_reuse_count = match kept.first() {
            Some(oldest) => oldest.tag.reuse_count,
            None => watermarks.first_reuse_count.max(highest.saturating_add(1)),
        };
        self.useless_files.iter().try_for_each(fs::remove_file)?;
        sync_dir(dir)?;
        control.write_watermarks_synced(watermarks, &Err)?;
        dropped.iter().try_for_each(|segment| fs::remove_file(&segment.file.path))?;

        if let Some((entry, oldest)) = first_kept.zip(kept.first())
            && entry.offset as u64 > FIRST_RECORD_OFFSET
        {
            let size = oldest.header.map_or(oldest.file.length()?, |(header, _)| header.size);
            let records = oldest.file.read_partially(entry.offset as u64, size as usize)?.bytes;
            let first = record::parse_record(&records, oldest.tag).ok_or(io::ErrorKind::InvalidData)?;
            let suffix = Suffix { offset: entry.offset as u64, previous: first.head.previous, records: &records };
            replace_segment(&oldest.file.path, oldest.tag, size, suffix)?;
        }
        // Any remaining bad blocks are in unused space, where they would make a later append fail.
        for segment in kept.iter().filter(|segment| media::has_bad_block(&segment.file.path)) {
            media::replace_with_copy(&segment.file.path)?;
        }
        sync_dir(dir)
    }
}

/// The records that a segment keeps.
pub(super) struct Suffix<'a> {
    pub(super) offset: u64,
    /// The checksum of the record that ends at `offset`.
    pub(super) previous: u32,
    pub(super) records: &'a [u8],
}

/// Replaces the oldest segment with a new file that has only `suffix`, and returns that file. The entries before
/// `suffix` must be durably purged, and the caller must fsync the directory. An error changes nothing.
pub(super) fn replace_segment(path: &Path, tag: SegmentTag, size: u64, suffix: Suffix<'_>) -> io::Result<LogFile> {
    let (header, checksum) = Header { tag, size, previous_end: 0, previous_checksum: 0 }.encode();
    let filler_size = suffix.offset.saturating_sub(FIRST_RECORD_OFFSET) as usize;
    let filler = record::encode_filler(tag, filler_size, checksum, suffix.previous)
        .ok_or_else(|| io::Error::other("the segment has no purged record yet"))?;
    let temporary = path.with_file_name(media::REPLACEMENT);
    let _: Result<_, _> = fs::remove_file(&temporary);
    let written = LogFile::create(&temporary).and_then(|mut file| {
        file.write_zeros(0, size)?;
        file.write_at(&header, 0)?;
        file.write_at(&filler, FIRST_RECORD_OFFSET)?;
        file.write_at(suffix.records, suffix.offset)?;
        file.sync()?;
        fs::rename(&temporary, path)?;
        file.path = path.to_owned();
        Ok(file)
    });
    written.inspect_err(|_| drop(fs::remove_file(&temporary)))
}

#[cfg(test)]
mod tests {
    use super::LogRepair::{Impossible, KeepAllEntries};
    use super::*;

    #[test]
    fn only_entries_that_the_state_contains_are_purged() {
        let at = |term, index| Some(Position { term, index });
        let purge = |term, index| LogRepair::Purge(Position { term, index });
        // Purged, before the gap, after the gap, the next index, applied.
        for (purged, before_gap, after_gap, next_index, applied, expected) in [
            (None, at(1, 3), at(1, 5), Some(9), at(1, 8), purge(1, 4)),
            (None, at(1, 3), at(2, 5), Some(9), at(1, 4), purge(1, 4)),
            (None, at(1, 3), at(2, 5), Some(9), at(2, 8), purge(2, 5)),
            (None, at(1, 3), at(1, 5), Some(9), at(1, 3), Impossible),
            (None, at(1, 3), at(1, 5), Some(9), at(2, 4), Impossible),
            (None, None, at(1, 1), Some(9), None, Impossible),
            (None, None, at(1, 0), Some(9), None, KeepAllEntries),
            (at(1, 4), None, at(1, 5), Some(9), at(1, 4), KeepAllEntries),
            (at(1, 4), None, None, Some(3), at(1, 4), KeepAllEntries),
            (None, at(1, 3), None, Some(9), at(1, 8), purge(1, 8)),
            (None, at(1, 3), None, Some(9), at(1, 7), Impossible),
            (None, at(1, 3), None, None, at(1, 8), Impossible),
        ] {
            let found = Findings { purged, before_gap, after_gap, next_index };
            assert_eq!(decide_repair(found, applied), expected, "{found:?}, applied {applied:?}");
        }
    }
}
