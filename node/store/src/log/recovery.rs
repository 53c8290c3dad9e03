//! Log recovery: reads the entries, truncates a torn tail, and rejects a corrupt log.
//!
//! A crash can affect only the records written since the last fsync, which are at the end of the newest segment. An
//! invalid record there is a torn tail, unless one of these proves that it had been fsynced:
//!
//! - a later valid record that was written after that fsync,
//! - the watermark of the last fsync,
//! - the watermark of the last committed entry.
//!
//! Anywhere else, an invalid record means corruption.
//!
//! After a failed fsync, the page cache may hold pages that will never reach the disk. Recovery therefore rewrites all
//! records that are not known to be durable.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::control::LogWatermarks;
use super::file::{LogFile, is_out_of_space_error};
use super::index::Index;
use super::record::{self, ALIGN, Kind, SegmentTag};
use super::segment::{self, FIRST_RECORD_OFFSET, Header, SegmentStart};
use crate::files::{Access, OpenError};
use crate::model::Position;

/// The result of log recovery: the index of all entries, and the unused segment files.
#[derive(Debug)]
pub(super) struct RecoveredLog {
    pub(super) index: Index,
    /// Segments without entries.
    pub(super) spares: Vec<Arc<LogFile>>,
    /// Empty segments whose size differs from the configured segment size.
    pub(super) wrong_size_spares: Vec<PathBuf>,
    /// Checksum of the last record of the newest segment.
    pub(super) checksum: u32,
    /// The highest number among the names of the segment files.
    pub(super) highest_file: u64,
}

struct SegmentInUse {
    file: Arc<LogFile>,
    header: Header,
    checksum: u32,
}

/// Reads the segments in `dir`. `size` is the size of new segments.
pub(super) fn recover_log(
    dir: &Path,
    watermarks: &LogWatermarks,
    size: u64,
    access: Access,
) -> Result<RecoveredLog, OpenError> {
    let mut spares = Vec::new();
    let mut wrong_size_spares = Vec::new();
    let mut live = Vec::new();
    let mut highest_file = 0;
    // Classify the files by their headers: segments in use, and spares.
    for (number, path) in list_segment_files(dir)? {
        highest_file = highest_file.max(number);
        let opened =
            LogFile::open(&path, access).and_then(|file| Ok((file.length()?, file.read_at(0, segment::HEADER)?, file)));
        let (length, head, file) = opened.map_err(|error| OpenError::io("read", &path, error))?;
        match Header::parse(&head) {
            SegmentStart::Header(header, checksum) if header.tag.reuse_count >= watermarks.first_reuse_count => {
                live.push(SegmentInUse { file: Arc::new(file), header, checksum });
            }
            SegmentStart::Header(..) | SegmentStart::Blank if length == size => spares.push(Arc::new(file)),
            SegmentStart::Header(..) | SegmentStart::Blank => wrong_size_spares.push(path),
            SegmentStart::Newer(version) => return Err(OpenError::newer_format(&path, version)),
            SegmentStart::Corrupt => return Err(OpenError::corrupt(&path, 0, "the segment's header is corrupt")),
        }
    }
    live.sort_by_key(|candidate| candidate.header.tag.reuse_count);
    check_no_segment_missing(dir, &live, watermarks)?;

    // Replay the segments in order. Each header says where the previous segment must end.
    let mut index = Index::new(watermarks.purged);
    let mut checksum = 0;
    for (at, candidate) in live.iter().enumerate() {
        let next = live.get(at + 1).map(|next| (next.header.previous_end, next.header.previous_checksum));
        checksum = replay_segment(candidate, next, watermarks, &mut index, access)?;
    }

    // The log must reach the last entry that is known to be committed.
    if let Some(committed) = watermarks.committed
        && index.last_position().map(|last| last.index) < Some(committed.index)
    {
        let (path, end) = live
            .last()
            .map_or((dir, 0), |last| (last.file.path.as_path(), index.newest_segment().map_or(0, |s| s.end)));
        let found = index.last_position().map_or_else(|| "empty".to_owned(), |last| format!("at entry {}", last.index));
        let what = format!("entry {} was committed, but the log ends {found}", committed.index);
        return Err(OpenError::corrupt(path, end, &what));
    }
    Ok(RecoveredLog { index, spares, wrong_size_spares, checksum, highest_file })
}

/// Returns the segment files and their numbers.
pub(super) fn list_segment_files(dir: &Path) -> Result<Vec<(u64, PathBuf)>, OpenError> {
    let listed = std::fs::read_dir(dir).and_then(Iterator::collect::<io::Result<Vec<_>>>);
    let mut files = Vec::new();
    for entry in listed.map_err(|error| OpenError::io("list", dir, error))? {
        let path = entry.path();
        if path.extension().is_some_and(|extension| extension == "seg")
            && let Some(number) = path.file_stem().and_then(|stem| stem.to_str()?.parse::<u64>().ok())
            && path.ends_with(format!("{number:010}.seg"))
        {
            files.push((number, path));
        }
    }
    files.sort();
    Ok(files)
}

/// Checks that no segment is missing. The segments' reuse counts (their sequence numbers) must be consecutive, from the
/// oldest segment that the control file names up to at least the last fsynced segment.
fn check_no_segment_missing(dir: &Path, live: &[SegmentInUse], watermarks: &LogWatermarks) -> Result<(), OpenError> {
    let mut expected = watermarks.first_reuse_count;
    for candidate in live {
        if candidate.header.tag.reuse_count != expected {
            return Err(missing_segment_error(dir, expected));
        }
        expected += 1;
    }
    let flushed = watermarks.flushed.0;
    if flushed >= expected { Err(missing_segment_error(dir, expected)) } else { Ok(()) }
}

fn missing_segment_error(dir: &Path, reuse_count: u64) -> OpenError {
    OpenError::corrupt(dir, 0, &format!("the log segment with reuse count {reuse_count} is missing"))
}

/// Adds the entries of one segment to `index`, and returns the checksum of the segment's last record. `next` is the end
/// offset and checksum that the following segment expects, or `None` for the newest segment.
fn replay_segment(
    candidate: &SegmentInUse,
    next: Option<(u64, u32)>,
    watermarks: &LogWatermarks,
    index: &mut Index,
    access: Access,
) -> Result<u32, OpenError> {
    let SegmentInUse { file, header, checksum } = candidate;
    let path = &file.path;
    // One segment at a time is in memory, 16 MiB by default.
    let bytes = file.read_at(0, header.size as usize).map_err(|error| OpenError::io("read", path, error))?;
    index.add_segment(file.clone(), header.tag, header.size, FIRST_RECORD_OFFSET);
    let mut at = FIRST_RECORD_OFFSET as usize;
    let mut chain = *checksum;
    let mut synced = FIRST_RECORD_OFFSET as usize;
    while let Some(parsed) = bytes.get(at..).and_then(|rest| record::parse_record(rest, header.tag)) {
        if parsed.head.previous != chain {
            break;
        }
        let position = Position { term: parsed.head.term, index: parsed.head.index };
        match parsed.head.kind {
            Kind::Truncate => index.truncate_after((position.term == 1).then_some(position.index)),
            Kind::Entry if watermarks.purged.is_some_and(|purged| position.index <= purged.index) => {}
            Kind::Entry => {
                if !Index::is_valid_next_index(index.last_position(), index.is_empty(), position.index) {
                    let what = format!("entry {} does not follow the previous entry", position.index);
                    return Err(OpenError::corrupt(path, at as u64, &what));
                }
                index.push(position, at as u64);
            }
        }
        chain = parsed.checksum;
        synced = parsed.head.synced as usize;
        at += parsed.size_on_disk();
    }
    index.set_newest_segment_end(at as u64);
    match next {
        Some(expected) if expected == (at as u64, chain) => Ok(chain),
        Some(_) => Err(OpenError::corrupt(path, at as u64, "a record is corrupt, and a newer segment follows")),
        None => {
            check_and_repair_tail(
                candidate,
                &bytes,
                synced.clamp(FIRST_RECORD_OFFSET as usize, at)..at,
                watermarks,
                access,
            )?;
            Ok(chain)
        }
    }
}

/// Decides whether the end of the newest segment is intact, torn or corrupt, and repairs it if it is torn. `unproven`
/// covers the final records, which may not have been fsynced.
fn check_and_repair_tail(
    candidate: &SegmentInUse,
    bytes: &[u8],
    unproven: Range<usize>,
    watermarks: &LogWatermarks,
    access: Access,
) -> Result<(), OpenError> {
    let SegmentInUse { file, header, .. } = candidate;
    let at = unproven.end;
    let path = &file.path;

    // The invalid record is corruption, not a torn write, if the control file or a later record shows that it had been
    // fsynced.
    if watermarks.flushed.0 == header.tag.reuse_count && watermarks.flushed.1 > at as u64 {
        let what = format!(
            "a record that had been synced is corrupt or missing (the log was synced up to byte {})",
            watermarks.flushed.1
        );
        return Err(OpenError::corrupt(path, at as u64, &what));
    }
    let strays = find_records_beyond_end(bytes, at, header.tag);
    if strays == StrayRecords::Later {
        return Err(OpenError::corrupt(path, at as u64, "a record is corrupt, and valid newer records follow it"));
    }
    if access == Access::ReadOnly {
        return Ok(());
    }

    // Nothing shows that the data after the last valid record was fsynced, so treat any trace of a record there as a
    // torn write.
    let mut torn = strays == StrayRecords::SameGroup
        || record::starts_like_record(bytes.get(at..).unwrap_or_default(), header.tag.reuse_count);
    // The checks above miss a partly written record whose header did not reach the disk. The log's very first segment
    // allows a stricter check: it started out zeroed, so any nonzero byte after its last record is a torn write.
    torn |= header.tag.reuse_count == 1 && end_of_data(bytes) > at;
    repair_tail(candidate, bytes, unproven, torn).map_err(|error| OpenError::io("repair", path, error))
}

/// Makes the records in the byte range `unproven` durable. If `torn` is set, also erases the partial write after them.
fn repair_tail(candidate: &SegmentInUse, bytes: &[u8], unproven: Range<usize>, torn: bool) -> io::Result<()> {
    let SegmentInUse { file, header, .. } = candidate;
    let at = unproven.end;
    let path = file.path.display();
    match rewrite_header_and_records(file, bytes, unproven) {
        // Only copy-on-write file systems can run out of space on an overwrite. The node starts anyway.
        Err(error) if is_out_of_space_error(&error) => log::warn!(
            path:%, error:%;
            "{path}: no space to rewrite the last records: {error}"
        ),
        written => written?,
    }
    if torn {
        log::warn!(
            path:%;
            "{path}: discarding a write that a crash left incomplete at byte {at}; it was never acknowledged"
        );
    }
    if torn || (bytes.len() as u64) < header.size {
        file.write_zeros(at as u64, header.size)?;
    }
    // The records of a killed process may still be only in the page cache.
    file.sync()
}

/// The valid records, if any, that lie beyond the end of the log.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum StrayRecords {
    Nothing,
    /// There are valid records, but they were written before the invalid record was fsynced, so they may be part of a
    /// torn write.
    SameGroup,
    /// A valid record was written after the invalid record had been fsynced.
    Later,
}

/// Searches for valid records after the invalid record at offset `at`. The salt in `tag` keeps a leftover client value
/// from passing for a record.
pub(super) fn find_records_beyond_end(bytes: &[u8], at: usize, tag: SegmentTag) -> StrayRecords {
    let mut found = StrayRecords::Nothing;
    for stray in (at + ALIGN..end_of_data(bytes)).step_by(ALIGN) {
        match record::parse_record(&bytes[stray..], tag) {
            Some(record) if record.head.synced as usize > at => return StrayRecords::Later,
            Some(_) => found = StrayRecords::SameGroup,
            None => {}
        }
    }
    found
}

/// Returns the offset after the last nonzero byte. Most of a new segment is zeros, so this skips them in blocks.
fn end_of_data(mut bytes: &[u8]) -> usize {
    while let Some(rest) = bytes.strip_suffix(&[0; 4096]) {
        bytes = rest;
    }
    bytes.iter().rposition(|&byte| byte != 0).map_or(0, |last| last + 1)
}

/// Rewrites the segment header and the byte range `records`, so that the next fsync is certain to write them to disk.
fn rewrite_header_and_records(file: &LogFile, bytes: &[u8], records: Range<usize>) -> io::Result<()> {
    /// Write in pieces, because a record can be up to 1 GiB.
    const PIECE: usize = 1 << 20;
    file.write_at(bytes.get(..segment::HEADER).unwrap_or_default(), 0)?;
    let start = records.start;
    for (number, piece) in bytes.get(records).unwrap_or_default().chunks(PIECE).enumerate() {
        file.write_at(piece, (start + number * PIECE) as u64)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_header_and_unproven_records_are_written_again() {
        let dir = tempfile::tempdir().unwrap();
        let bytes: Vec<u8> = (0..4 << 20).map(|at: usize| (at % 251) as u8 + 1).collect();
        let start = FIRST_RECORD_OFFSET as usize;
        let long = (3 << 20) + 5;
        for (number, records) in [start..start, 5_000..5_008, 5_000..long].into_iter().enumerate() {
            let file = LogFile::create(&dir.path().join(number.to_string())).unwrap();
            file.write_zeros(0, bytes.len() as u64).unwrap();
            rewrite_header_and_records(&file, &bytes, records.clone()).unwrap();
            let mut expected = vec![0; bytes.len()];
            for written in [0..segment::HEADER, records] {
                expected[written.clone()].copy_from_slice(&bytes[written]);
            }
            assert!(file.read_at(0, bytes.len()).unwrap() == expected, "case {number}");
        }
    }
}
