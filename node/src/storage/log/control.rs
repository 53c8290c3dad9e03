//! The log's `control` file. It stores the Raft vote and the *marks*: the committed, purged and fsynced positions of
//! the log, which recovery uses to detect lost records.
//!
//! It has four slots of 4,096 bytes: two for the vote, two for the marks. The content of a slot fits into one sector of
//! 512 bytes.
//!
//! ```text
//!  0  8    "MUSTRCTL"
//!  8  u16  format version
//! 10  u16  slot: 0 and 1 vote, 2 and 3 marks
//! 12  u32  checksum (CRC-32) of the slot's bytes in use without these four
//! 16  u64  sequence number: the higher of two is the newer
//! 24  u32  length of the content
//! 28       content
//! ```
//!
//! **The vote** is written and fsynced to one slot, then to the other, and only then acknowledged. Either slot alone
//! therefore holds the last acknowledged vote. If both slots are valid, the newer one wins.
//!
//! **The marks** alternate between their two slots. They are written only after the records that they refer to have
//! been fsynced, so they never claim more than is on disk. Usually the marks themselves are not fsynced. A purge fsyncs
//! both slots, as for the vote. So does a new ring layout, so that a restart applies the entry that contains it.
//!
//! **On startup**, both slots are rewritten and fsynced before they are used, because what was read from them may exist
//! only in the page cache.

use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::super::{OpenError, Position};
use super::file::{LogFile, NoSpace, is_no_space, sync_dir};
use super::record::{u32_at, u64_at};
use super::segment::checksum;

const MAGIC: &[u8; 8] = b"MUSTRCTL";
const VERSION: u16 = 1;
const SLOT: u64 = 4096;
pub(super) const HEADER: usize = 28;

/// The maximum content size of a slot. It keeps header and content within one sector, which a disk writes atomically.
pub(super) const CONTENT: usize = 512 - HEADER;

/// The positions that let recovery detect missing records.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Marks {
    /// The last entry known as committed.
    pub(super) committed: Option<Position>,
    /// The last entry purged.
    pub(super) purged: Option<Position>,
    /// The reuse count of the oldest segment in use.
    pub(super) first_reuse_count: u64,
    /// How far the log has been fsynced, as the reuse count of a segment and a byte offset in that segment.
    pub(super) flushed: (u64, u64),
}

/// The open `control` file.
#[derive(Debug)]
pub(super) struct Control {
    pub(super) file: LogFile,
    vote_sequence: u64,
    marks_sequence: u64,
    /// The newest vote slot and marks slot that were read at startup. [`Self::rewrite_slots`] consumes them.
    found: Vec<NewestSlot>,
}

/// The newer valid slot of a pair.
#[derive(Debug)]
struct NewestSlot {
    slot: u64,
    sequence: u64,
    content: Vec<u8>,
}

/// The content of the file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Contents {
    pub(super) vote: Option<Vec<u8>>,
    pub(super) marks: Marks,
}

impl Control {
    /// Creates the `control` file with the given log positions and no vote.
    pub(super) fn create(path: &Path, marks: Marks) -> Result<Self, OpenError> {
        Self::create_atomically(path, marks).map_err(|error| OpenError::io("create", path, error))
    }

    /// Writes a temporary file and renames it, so that a crash leaves either no file or a complete one.
    fn create_atomically(path: &Path, marks: Marks) -> io::Result<Self> {
        let temporary = path.with_extension("new");
        if temporary.exists() {
            std::fs::remove_file(&temporary)?;
        }
        let file = LogFile::create(&temporary)?;
        file.zero(0, 4 * SLOT)?;
        let mut control = Self { file, vote_sequence: 0, marks_sequence: 0, found: Vec::new() };
        control.write_vote(&[], &Err)?;
        control.write_marks_synced(marks, &Err)?;
        std::fs::rename(&temporary, path)?;
        sync_dir(path.parent().unwrap_or(Path::new(".")))?;
        control.file.path = path.to_owned();
        Ok(control)
    }

    /// Opens the `control` file, and reads the vote and the log positions.
    pub(super) fn open(path: &Path) -> Result<(Self, Contents), OpenError> {
        let file = LogFile::open(path).map_err(|error| OpenError::io("open", path, error))?;
        let bytes = file.read_at(0, 4 * SLOT as usize).map_err(|error| OpenError::io("read", path, error))?;
        let vote = newest_valid_slot(path, &bytes, [0, 1], "the vote")?;
        let marks = newest_valid_slot(path, &bytes, [2, 3], "the marks")?;
        let contents = Contents {
            vote: Some(vote.content.clone()).filter(|vote| !vote.is_empty()),
            marks: postcard::from_bytes(&marks.content)
                .map_err(|_| both_slots_corrupt_error(path, "the marks", 2 * SLOT))?,
        };
        let vote_sequence = vote.sequence;
        let marks_sequence = marks.sequence;
        Ok((Self { file, vote_sequence, marks_sequence, found: vec![vote, marks] }, contents))
    }

    /// Rewrites the vote and the marks to both of their slots. A killed process may have left them in only one slot,
    /// and only in the page cache. Must run before anything relies on them.
    pub(super) fn rewrite_slots(&mut self) -> Result<(), OpenError> {
        let found = std::mem::take(&mut self.found);
        // Write the other slot first, so that one slot is valid at all times.
        let written = [1, 0].into_iter().try_for_each(|other| {
            found
                .iter()
                .try_for_each(|found| self.write_slot(found.slot ^ other, found.sequence, &found.content, &Err))?;
            self.file.sync()
        });
        match written {
            // Only copy-on-write file systems can run out of space on an overwrite. The node starts anyway and reports
            // a full disk.
            Err(error) if is_no_space(&error) => {
                log::warn!(
                    path:% = self.file.path.display(), error:%;
                    "{}: no space to rewrite both copies of the control record: {error}",
                    self.file.path.display()
                );
                Ok(())
            }
            written => written.map_err(|error| OpenError::io("write", &self.file.path, error)),
        }
    }

    /// Writes and fsyncs a vote to one slot, then to the other. An empty slice means no vote. Fails if the vote does
    /// not fit into a sector.
    pub(super) fn write_vote(&mut self, vote: &[u8], no_space: NoSpace<'_>) -> io::Result<()> {
        self.vote_sequence += 1;
        for slot in [0, 1] {
            self.write_slot(slot, self.vote_sequence, vote, no_space)?;
            self.file.sync()?;
        }
        Ok(())
    }

    /// Writes the log positions to both of their slots, with an fsync after each write.
    pub(super) fn write_marks_synced(&mut self, marks: Marks, no_space: NoSpace<'_>) -> io::Result<()> {
        for _ in 0..2 {
            self.write_marks(marks, no_space)?;
            self.file.sync()?;
        }
        Ok(())
    }

    /// Writes the log positions to the older of their two slots, without an fsync.
    pub(super) fn write_marks(&mut self, marks: Marks, no_space: NoSpace<'_>) -> io::Result<()> {
        let sequence = self.marks_sequence + 1;
        let content = postcard::to_stdvec(&marks).map_err(io::Error::other)?;
        self.write_slot(2 + sequence % 2, sequence, &content, no_space)?;
        // Advance the sequence only after a successful write. A failed write may have torn its slot, so the retry must
        // use the same slot and leave the intact one alone.
        self.marks_sequence = sequence;
        Ok(())
    }

    fn write_slot(&self, slot: u64, sequence: u64, content: &[u8], no_space: NoSpace<'_>) -> io::Result<()> {
        if content.len() > CONTENT {
            return Err(io::Error::other(format!("{} bytes do not fit in a slot", content.len())));
        }
        self.file.overwrite(&encode(slot, sequence, content), slot * SLOT, no_space)
    }
}

/// Encodes a slot.
pub(super) fn encode(slot: u64, sequence: u64, content: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(HEADER + content.len());
    bytes.extend_from_slice(MAGIC);
    bytes.extend_from_slice(&VERSION.to_le_bytes());
    bytes.extend_from_slice(&(slot as u16).to_le_bytes());
    bytes.extend_from_slice(&[0; 4]);
    bytes.extend_from_slice(&sequence.to_le_bytes());
    bytes.extend_from_slice(&(content.len() as u32).to_le_bytes());
    bytes.extend_from_slice(content);
    let checksum = checksum(&bytes);
    bytes[12..16].copy_from_slice(&checksum.to_le_bytes());
    bytes
}

fn newest_valid_slot(path: &Path, bytes: &[u8], slots: [u64; 2], what: &str) -> Result<NewestSlot, OpenError> {
    let mut best: Option<NewestSlot> = None;
    for slot in slots {
        match parse(bytes.get((slot * SLOT) as usize..).unwrap_or_default(), slot) {
            Slot::Good(sequence, content) => {
                if best.as_ref().is_none_or(|best| best.sequence < sequence) {
                    best = Some(NewestSlot { slot, sequence, content });
                }
            }
            Slot::Newer(version) => return Err(OpenError::newer(path, version)),
            Slot::Bad => {
                log::warn!(
                    event = "corruption", path:% = path.display();
                    "{}: the copy of {what} at byte {} is corrupt; using the other copy",
                    path.display(),
                    slot * SLOT
                );
            }
        }
    }
    best.ok_or_else(|| both_slots_corrupt_error(path, what, slots[0] * SLOT))
}

fn both_slots_corrupt_error(path: &Path, what: &str, offset: u64) -> OpenError {
    OpenError::corrupt(path, offset, &format!("both copies of {what} are corrupt"))
}

pub(super) enum Slot {
    Good(u64, Vec<u8>),
    Newer(u16),
    Bad,
}

pub(super) fn parse(bytes: &[u8], slot: u64) -> Slot {
    let Some(header) = bytes.get(..HEADER) else { return Slot::Bad };
    let length = u32_at(header, 24) as usize;
    let Some(used) = bytes.get(..HEADER + length.min(CONTENT)) else { return Slot::Bad };
    if &used[..8] != MAGIC
        || checksum(used) != u32_at(used, 12)
        || u16::from_le_bytes([used[10], used[11]]) != slot as u16
    {
        return Slot::Bad;
    }
    match u16::from_le_bytes([used[8], used[9]]) {
        VERSION => Slot::Good(u64_at(used, 16), used[HEADER..].to_vec()),
        other => Slot::Newer(other),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering;

    use super::*;

    fn marks(index: u64) -> Marks {
        Marks { committed: Some(Position { term: 1, index }), ..Marks::default() }
    }

    fn fresh() -> (tempfile::TempDir, std::path::PathBuf, Control) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("control");
        let control = Control::create(&path, marks(0)).unwrap();
        (dir, path, control)
    }

    #[test]
    fn the_last_vote_and_marks_are_read_again() {
        let (_dir, path, mut control) = fresh();
        assert_eq!(Control::open(&path).unwrap().1, Contents { vote: None, marks: marks(0) });
        for round in 1..5 {
            control.write_vote(&[round], &Err).unwrap();
            control.write_marks(marks(u64::from(round)), &Err).unwrap();
            let contents = Contents { vote: Some(vec![round]), marks: marks(u64::from(round)) };
            assert_eq!(Control::open(&path).unwrap().1, contents);
        }
    }

    #[test]
    fn one_damaged_copy_loses_nothing_and_two_are_refused() {
        let (_dir, path, mut control) = fresh();
        control.write_vote(b"vote", &Err).unwrap();
        control.write_marks_synced(marks(7), &Err).unwrap();
        let whole = std::fs::read(&path).unwrap();
        let expected = Contents { vote: Some(b"vote".to_vec()), marks: marks(7) };
        for slot in 0..4 {
            for bit in 0..48 * 8 {
                let mut bytes = whole.clone();
                bytes[slot * SLOT as usize + bit / 8] ^= 1 << (bit % 8);
                std::fs::write(&path, bytes).unwrap();
                assert_eq!(Control::open(&path).unwrap().1, expected, "slot {slot}, bit {bit}");
            }
        }
        for slot in [0, 2] {
            let mut bytes = whole.clone();
            bytes[slot * SLOT as usize] ^= 1;
            bytes[(slot + 1) * SLOT as usize] ^= 1;
            std::fs::write(&path, bytes).unwrap();
            let refusal = Control::open(&path).unwrap_err().to_string();
            assert!(refusal.contains("control") && refusal.contains("both copies"), "{refusal}");
        }
    }

    /// Returns the content of each slot, or `None` if it is corrupt.
    fn slots(path: &Path) -> [Option<(u64, Vec<u8>)>; 4] {
        let bytes = std::fs::read(path).unwrap();
        [0, 1, 2, 3].map(|slot| match parse(&bytes[(slot * SLOT) as usize..], slot) {
            Slot::Good(sequence, content) => Some((sequence, content)),
            Slot::Newer(_) | Slot::Bad => None,
        })
    }

    #[test]
    fn a_start_repairs_both_copies() {
        let (_dir, path, mut control) = fresh();
        control.write_vote(b"vote", &Err).unwrap();
        control.write_marks_synced(marks(7), &Err).unwrap();
        let whole = std::fs::read(&path).unwrap();
        for slot in 0..4 {
            let mut bytes = whole.clone();
            bytes[slot * SLOT as usize + 20] ^= 1;
            std::fs::write(&path, bytes).unwrap();
            assert_eq!(slots(&path)[slot], None);
            let (mut control, found) = Control::open(&path).unwrap();
            control.rewrite_slots().unwrap();
            let [vote, other_vote, marks, other_marks] = slots(&path);
            assert!(vote.is_some() && vote == other_vote, "slot {slot}");
            assert!(marks.is_some() && marks == other_marks, "slot {slot}");
            // The next writes are newer than both.
            control.write_vote(b"next", &Err).unwrap();
            control.write_marks(self::marks(8), &Err).unwrap();
            let next = Contents { vote: Some(b"next".to_vec()), marks: self::marks(8) };
            assert_eq!((found.vote, Control::open(&path).unwrap().1), (Some(b"vote".to_vec()), next));
        }
    }

    #[test]
    fn a_start_completes_a_vote_in_one_slot() {
        let (_dir, path, mut control) = fresh();
        control.write_vote(b"old", &Err).unwrap();
        control.write_slot(0, 3, b"new", &Err).unwrap();
        drop(control);
        Control::open(&path).unwrap().0.rewrite_slots().unwrap();
        assert_eq!(slots(&path)[..2], [Some((3, b"new".to_vec())), Some((3, b"new".to_vec()))]);
    }

    #[test]
    fn a_full_disk_prevents_no_start_but_a_failing_one_does() {
        let (_dir, path, _) = fresh();
        let (mut full, _) = Control::open(&path).unwrap();
        full.file.faults.overwrites.store(1, Ordering::SeqCst);
        full.rewrite_slots().unwrap();
        let (mut failing, _) = Control::open(&path).unwrap();
        failing.file.faults.sync.store(true, Ordering::SeqCst);
        assert!(matches!(failing.rewrite_slots(), Err(OpenError::Io(line)) if line.contains("control")));
    }
}
