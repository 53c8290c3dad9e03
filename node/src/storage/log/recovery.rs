//! Opens a log: reads the entries, truncates a torn tail, and refuses damage.
//!
//! A crash can only harm records that were written since the last sync: the end of the newest segment. A bad record
//! there is a torn tail, unless one of these proves that it had been synced:
//!
//! - a good record after it that was written after that sync,
//! - the mark of the last sync,
//! - the mark of the last committed entry.
//!
//! Anywhere else, a bad record is damage.
//!
//! After a failed sync, the system may keep pages in memory that never reach the disk. So a start writes records again
//! unless they were certainly synced.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::super::{OpenError, Position};
use super::control::Marks;
use super::file::{LogFile, is_no_space};
use super::index::Index;
use super::record::{self, ALIGN, Brand, Kind};
use super::segment::{self, Header, START, SegmentStart};

/// The content of the directory.
#[derive(Debug)]
pub(super) struct Recovered {
    pub(super) index: Index,
    /// Segments without entries.
    pub(super) spares: Vec<Arc<LogFile>>,
    /// Segments without entries, and of another size than new ones.
    pub(super) misfits: Vec<PathBuf>,
    /// Checksum of the last record of the newest segment.
    pub(super) checksum: u32,
    /// The highest number in a file name.
    pub(super) highest_file: u64,
}

struct Candidate {
    file: Arc<LogFile>,
    header: Header,
    checksum: u32,
}

/// Reads the segments in `dir`. `size` is the size of new segments.
pub(super) fn recover(dir: &Path, marks: &Marks, size: u64) -> Result<Recovered, OpenError> {
    let mut spares = Vec::new();
    let mut misfits = Vec::new();
    let mut live = Vec::new();
    let mut highest_file = 0;
    for (number, path) in segment_files(dir)? {
        highest_file = highest_file.max(number);
        let opened =
            LogFile::open(&path).and_then(|file| Ok((file.length()?, file.read_at(0, segment::HEADER)?, file)));
        let (length, head, file) = opened.map_err(|error| OpenError::io("read", &path, error))?;
        match Header::parse(&head) {
            SegmentStart::Header(header, checksum) if header.brand.generation >= marks.first_generation => {
                live.push(Candidate { file: Arc::new(file), header, checksum });
            }
            SegmentStart::Header(..) | SegmentStart::Blank if length == size => spares.push(Arc::new(file)),
            SegmentStart::Header(..) | SegmentStart::Blank => misfits.push(path),
            SegmentStart::Newer(version) => return Err(OpenError::newer(&path, version)),
            SegmentStart::Corrupt => return Err(OpenError::corrupt(&path, 0, "the segment's header is damaged")),
        }
    }
    live.sort_by_key(|candidate| candidate.header.brand.generation);
    check_generations(dir, &live, marks)?;

    let mut index = Index::new(marks.purged);
    let mut checksum = 0;
    for (at, candidate) in live.iter().enumerate() {
        let next = live.get(at + 1).map(|next| (next.header.previous_end, next.header.previous_checksum));
        checksum = scan(candidate, next, marks, &mut index)?;
    }
    if let Some(committed) = marks.committed
        && index.last().map(|last| last.index) < Some(committed.index)
    {
        let (path, end) =
            live.last().map_or((dir, 0), |last| (last.file.path.as_path(), index.current().map_or(0, |s| s.end)));
        let found = index.last().map_or_else(|| "empty".to_owned(), |last| format!("at entry {}", last.index));
        let what = format!("entry {} was committed, but the log ends {found}", committed.index);
        return Err(OpenError::corrupt(path, end, &what));
    }
    Ok(Recovered { index, spares, misfits, checksum, highest_file })
}

/// The segment files and their numbers.
fn segment_files(dir: &Path) -> Result<Vec<(u64, PathBuf)>, OpenError> {
    let listed = std::fs::read_dir(dir).and_then(Iterator::collect::<io::Result<Vec<_>>>);
    let mut files = Vec::new();
    for entry in listed.map_err(|error| OpenError::io("list", dir, error))? {
        let path = entry.path();
        if path.extension().is_some_and(|extension| extension == "seg")
            && let Some(number) = path.file_stem().and_then(|stem| stem.to_str()?.parse().ok())
        {
            files.push((number, path));
        }
    }
    files.sort();
    Ok(files)
}

/// The generations in use have no gap, and begin and end where the marks say.
fn check_generations(dir: &Path, live: &[Candidate], marks: &Marks) -> Result<(), OpenError> {
    let mut expected = marks.first_generation;
    for candidate in live {
        if candidate.header.brand.generation != expected {
            return Err(missing(dir, expected));
        }
        expected += 1;
    }
    let flushed = marks.flushed.0;
    if flushed >= expected { Err(missing(dir, expected)) } else { Ok(()) }
}

fn missing(dir: &Path, generation: u64) -> OpenError {
    OpenError::corrupt(dir, 0, &format!("the log's segment of generation {generation} is missing"))
}

/// Reads one segment into the index. Returns the checksum of its last record.
fn scan(candidate: &Candidate, next: Option<(u64, u32)>, marks: &Marks, index: &mut Index) -> Result<u32, OpenError> {
    let Candidate { file, header, checksum } = candidate;
    let path = &file.path;
    // One segment at a time is in memory, 16 MiB by default.
    let bytes = file.read_at(0, header.size as usize).map_err(|error| OpenError::io("read", path, error))?;
    index.add_segment(file.clone(), header.brand, header.size, START);
    let mut at = START as usize;
    let mut chain = *checksum;
    let mut synced = START as usize;
    while let Some(parsed) = bytes.get(at..).and_then(|rest| record::parse(rest, header.brand)) {
        if parsed.head.previous != chain {
            break;
        }
        let position = Position { term: parsed.head.term, index: parsed.head.index };
        match parsed.head.kind {
            Kind::Truncate => index.truncate_after((position.term == 1).then_some(position.index)),
            Kind::Entry if marks.purged.is_some_and(|purged| position.index <= purged.index) => {}
            Kind::Entry => {
                if !Index::may_follow(index.last(), index.is_empty(), position.index) {
                    let what = format!("entry {} does not follow the one before it", position.index);
                    return Err(OpenError::corrupt(path, at as u64, &what));
                }
                index.push(position, at as u64);
            }
        }
        chain = parsed.checksum;
        synced = parsed.head.synced as usize;
        at += parsed.size();
    }
    index.set_end(at as u64);
    match next {
        Some(expected) if expected == (at as u64, chain) => Ok(chain),
        Some(_) => Err(OpenError::corrupt(path, at as u64, "a record is damaged, and the next segment has newer ones")),
        None => {
            let last = index.last().filter(|_| !index.is_empty()).map(|last| last.index);
            check_tail(candidate, &bytes, synced.clamp(START as usize, at)..at, last, marks)?;
            Ok(chain)
        }
    }
}

/// Decides whether the end of the newest segment is complete, torn or damaged. `unproven`: the last records, which may
/// not be synced. `last`: the last entry.
fn check_tail(
    candidate: &Candidate,
    bytes: &[u8],
    unproven: Range<usize>,
    last: Option<u64>,
    marks: &Marks,
) -> Result<(), OpenError> {
    let Candidate { file, header, .. } = candidate;
    let at = unproven.end;
    let path = &file.path;
    if marks.flushed.0 == header.brand.generation && marks.flushed.1 > at as u64 {
        let what = format!(
            "a record is damaged or gone that had been synced (the log was synced up to byte {})",
            marks.flushed.1
        );
        return Err(OpenError::corrupt(path, at as u64, &what));
    }
    let behind = behind(bytes, at, header.brand, last);
    if behind == Behind::Later {
        return Err(OpenError::corrupt(path, at as u64, "a record is damaged, and good newer ones follow it"));
    }
    let mut torn =
        behind == Behind::SameGroup || record::resembles(bytes.get(at..).unwrap_or_default(), header.brand.generation);
    // A partly written record may have no generation yet. In a segment that is used for the first time, any other byte
    // than zero belongs to such a record.
    torn |= header.brand.generation == 1 && bytes.get(at..).is_some_and(|rest| rest.iter().any(|&byte| byte != 0));
    let length = bytes.len() as u64;
    let repaired = (|| {
        match write_again(file, bytes, unproven) {
            // Only file systems that copy on write can run out of space here. The node starts all the same.
            Err(error) if is_no_space(&error) => {
                log::warn!("{}: there is no space to write the last records again: {error}", path.display());
            }
            written => written?,
        }
        if torn || length < header.size {
            if torn {
                log::warn!(
                    "{}: the last write was torn by a crash at byte {at}; it had not been acknowledged and is removed",
                    path.display()
                );
            }
            file.zero(at as u64, header.size)?;
        }
        // Records of a killed process may not be on disk yet.
        file.sync()
    })();
    repaired.map_err(|error| OpenError::io("repair", path, error))
}

/// Good records after the end of the log.
#[derive(Debug, PartialEq, Eq)]
enum Behind {
    Nothing,
    /// They were written together with the bad record, or in its place.
    SameGroup,
    /// A good record was written after the bad record had been synced.
    Later,
}

/// Looks for good records after `at`. In a segment without a salt, a client's old value may look like many records. So
/// records that no writer would have written are skipped, and the number of bytes that are summed is bounded.
fn behind(bytes: &[u8], at: usize, brand: Brand, last: Option<u64>) -> Behind {
    /// Records do not overlap, so together they are no longer than the segment. The rest is for damaged ones with a
    /// wrong length.
    const OVERLAP: usize = 4;
    let mut left = OVERLAP * bytes.len();
    let mut found = Behind::Nothing;
    for stray in (at + ALIGN..bytes.len()).step_by(ALIGN) {
        let Some((head, length)) = record::claim(&bytes[stray..], brand) else { continue };
        let synced = head.synced as usize;
        // Each record adds one entry at most. There is no lower bound, since a damaged truncation may lie between.
        let highest = last.map_or(u64::MAX, |last| last.saturating_add(1 + ((stray - at) / record::HEADER) as u64));
        if !(START as usize..=stray).contains(&synced) || head.index > highest {
            continue;
        }
        // These bytes are not records. The marks still say what the log must contain.
        let Some(rest) = left.checked_sub(record::HEADER + length) else { break };
        left = rest;
        if record::parse(&bytes[stray..], brand).is_some() {
            if synced > at {
                return Behind::Later;
            }
            found = Behind::SameGroup;
        }
    }
    found
}

/// Writes the header and these records again, so that the next sync includes them.
fn write_again(file: &LogFile, bytes: &[u8], records: Range<usize>) -> io::Result<()> {
    /// 1 MiB at a time, since a record may have a thousand times that.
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
    use super::super::record::RecordHeader;
    use super::*;

    #[test]
    fn only_the_header_and_unproven_records_are_written_again() {
        let dir = tempfile::tempdir().unwrap();
        let bytes: Vec<u8> = (0..4 << 20).map(|at: usize| (at % 251) as u8 + 1).collect();
        let start = START as usize;
        let long = (3 << 20) + 5;
        for (number, records) in [start..start, 5_000..5_008, 5_000..long].into_iter().enumerate() {
            let file = LogFile::create(&dir.path().join(number.to_string())).unwrap();
            file.zero(0, bytes.len() as u64).unwrap();
            write_again(&file, &bytes, records.clone()).unwrap();
            let mut expected = vec![0; bytes.len()];
            for written in [0..segment::HEADER, records] {
                expected[written.clone()].copy_from_slice(&bytes[written]);
            }
            assert!(file.read_at(0, bytes.len()).unwrap() == expected, "case {number}");
        }
    }

    /// Bytes after an end: lures that look like long records, then a good record of a later group.
    fn baited(lures: usize, brand: Brand) -> Vec<u8> {
        let head = RecordHeader { kind: Kind::Entry, brand, index: 1, term: 1, previous: 0, synced: START as u32 + 8 };
        let mut bytes = vec![0; START as usize + 8];
        for _ in 0..lures {
            record::encode(&RecordHeader { brand: Brand { salt: 0, ..brand }, ..head }, &[], &mut bytes);
        }
        record::encode(&head, b"good", &mut bytes);
        let end = bytes.len();
        for lure in 0..lures {
            let at = START as usize + 8 + lure * record::HEADER;
            bytes[at + 4..at + 8].copy_from_slice(&((end - at - record::HEADER) as u32).to_le_bytes());
        }
        bytes
    }

    #[test]
    fn forged_long_records_cost_little_time() {
        let look = |lures, salt| {
            let brand = Brand { generation: 5, salt };
            behind(&baited(lures, brand), START as usize, brand, Some(0))
        };
        assert_eq!((look(0, 0), look(0, 9)), (Behind::Later, Behind::Later));
        assert_eq!((look(5, 0), look(5, 9)), (Behind::Later, Behind::Later));
        // All of them would be 20,000 times half a megabyte.
        assert_eq!((look(20_000, 0), look(20_000, 9)), (Behind::Nothing, Behind::Later));
    }

    #[test]
    fn records_with_impossible_indices_are_skipped() {
        let brand = Brand { generation: 5, salt: 0 };
        let with = |index, last| {
            let mut bytes = vec![0; START as usize + 2 * record::HEADER];
            let head = RecordHeader { kind: Kind::Entry, brand, index, term: 1, previous: 0, synced: START as u32 + 8 };
            record::encode(&head, b"good", &mut bytes);
            behind(&bytes, START as usize, brand, last)
        };
        // Two records may lie between, with the entries 11 and 12, or a truncation.
        assert_eq!([13, 10, 1].map(|index| with(index, Some(10))), [Behind::Later, Behind::Later, Behind::Later]);
        assert_eq!((with(14, Some(10)), with(14, None)), (Behind::Nothing, Behind::Later));
    }
}
