//! The log's `control` file. It stores the Raft vote and the *watermarks*: the committed, purged and fsynced positions
//! of the log, which recovery uses to detect lost records.
//!
//! It has four slots of 4,096 bytes: two for the vote, two for the watermarks. The content of each slot fits into one
//! sector of 512 bytes.
//!
//! ```text
//!  0  8    "MUSTRCTL"
//!  8  u16  format version
//! 10  u16  slot: 0 and 1 vote, 2 and 3 watermarks
//! 12  u32  checksum (CRC-32) of the slot's bytes in use without these four
//! 16  u64  sequence number: the higher of two is the newer
//! 24  u32  length of the content
//! 28       content
//! ```
//!
//! **The vote** is written and fsynced to one slot, then to the other, and only then acknowledged. Either slot alone
//! therefore holds the last acknowledged vote. If both slots are valid, the newer one wins.
//!
//! **The watermarks** alternate between their two slots. They are written only after the records that they refer to
//! have been fsynced, so they never claim more than is on disk. Usually the watermarks themselves are not fsynced. A
//! purge fsyncs both slots, as for the vote. Both slots are also fsynced when a new ring layout is committed, so that
//! the node applies that layout's entry after a restart.
//!
//! **A clean close** appends the log's next index to the watermarks, as eight more bytes. If the
//! last records turn out to be corrupt, that index says which entries they held. The next start removes it.
//!
//! **On startup**, both slots are rewritten and fsynced before they are used, because what was read from them may exist
//! only in the page cache.

use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::file::{LogFile, NoSpaceHandler, is_out_of_space_error};
use super::segment::header_checksum;
use crate::files::{Access, OpenError, media, read_u32_le, read_u64_le, sync_dir};
use crate::model::Position;

const MAGIC: &[u8; 8] = b"MUSTRCTL";
const VERSION: u16 = 1;
const SLOT: u64 = 4096;
pub(super) const HEADER: usize = 28;

/// The maximum content size of a slot. It keeps header and content within one sector, which a disk writes atomically.
pub(super) const MAX_CONTENT_BYTES: usize = 512 - HEADER;

/// The committed, purged and fsynced positions of the log. Recovery uses them to detect missing records.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LogWatermarks {
    /// The last entry that is known to be committed.
    pub(super) committed: Option<Position>,
    /// The last entry purged.
    pub(super) purged: Option<Position>,
    /// The reuse count (the sequence number within the log) of the oldest segment in use.
    pub(super) first_reuse_count: u64,
    /// How far the log has been fsynced, as the reuse count of a segment and a byte offset in that segment.
    pub(super) flushed: (u64, u64),
}

/// The open `control` file.
#[derive(Debug)]
pub(super) struct ControlFile {
    pub(super) file: LogFile,
    vote_sequence: u64,
    watermarks_sequence: u64,
    /// Written along with the watermarks. No entry may be appended once it is set.
    pub(super) next_index_at_close: Option<u64>,
    /// The newest copy of the vote and the newest copy of the watermarks, as read at startup.
    /// [`Self::rewrite_vote_and_watermarks`] writes them back to the file.
    found: Vec<NewestSlot>,
}

/// The newer valid copy of the vote or of the watermarks. The `control` file stores each of them in two slots.
#[derive(Debug)]
struct NewestSlot {
    slot: u64,
    sequence: u64,
    content: Vec<u8>,
}

/// The decoded content of the `control` file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct ControlContents {
    pub(super) vote: Option<Vec<u8>>,
    pub(super) watermarks: LogWatermarks,
    /// The index after the last entry, if the log was closed cleanly.
    pub(super) next_index_at_close: Option<u64>,
}

impl ControlFile {
    /// Creates the `control` file with the given log positions and no vote.
    pub(super) fn create(path: &Path, watermarks: LogWatermarks) -> Result<Self, OpenError> {
        Self::create_atomically(path, watermarks).map_err(|error| OpenError::io("create", path, error))
    }

    /// Writes a temporary file and renames it, so that a crash leaves either no file or a complete one.
    fn create_atomically(path: &Path, watermarks: LogWatermarks) -> io::Result<Self> {
        let temporary = path.with_extension("new");
        if temporary.exists() {
            std::fs::remove_file(&temporary)?;
        }
        let file = LogFile::create(&temporary)?;
        file.write_zeros(0, 4 * SLOT)?;
        let mut control =
            Self { file, vote_sequence: 0, watermarks_sequence: 0, next_index_at_close: None, found: Vec::new() };
        control.write_vote(&[], &Err)?;
        control.write_watermarks_synced(watermarks, &Err)?;
        std::fs::rename(&temporary, path)?;
        sync_dir(path.parent().unwrap_or(Path::new(".")))?;
        control.file.path = path.to_owned();
        Ok(control)
    }

    /// Opens the `control` file, and reads the vote and the log positions.
    pub(super) fn open(path: &Path, access: Access) -> Result<(Self, ControlContents), OpenError> {
        let file = LogFile::open(path, access).map_err(|error| OpenError::io("open", path, error))?;
        let read = file.read_partially(0, 4 * SLOT as usize).map_err(|error| OpenError::io("read", path, error))?;
        let vote = newest_valid_slot(path, &read.bytes, [0, 1], "the vote")?;
        let mut slot = newest_valid_slot(path, &read.bytes, [2, 3], "the watermarks")?;
        let (watermarks, rest) = postcard::take_from_bytes(&slot.content)
            .map_err(|_| both_slots_corrupt_error(path, "the watermarks", 2 * SLOT))?;
        let contents = ControlContents {
            vote: Some(vote.content.clone()).filter(|vote| !vote.is_empty()),
            watermarks,
            next_index_at_close: rest.first_chunk().copied().map(u64::from_le_bytes),
        };
        slot.content.truncate(slot.content.len() - rest.len());
        let (vote_sequence, watermarks_sequence) = (vote.sequence, slot.sequence);
        let mut this =
            Self { file, vote_sequence, watermarks_sequence, next_index_at_close: None, found: vec![vote, slot] };
        if access == Access::ReadWrite && !read.bad_blocks.is_empty() {
            this.replace_with_copy().map_err(|error| OpenError::io("replace", path, error))?;
        }
        Ok((this, contents))
    }

    /// Replaces a file that has a bad block. The caller must then rewrite the vote and the watermarks.
    pub(super) fn replace_with_copy(&mut self) -> io::Result<()> {
        media::replace_with_copy(&self.file.path)?;
        self.file = LogFile::open(&self.file.path, Access::ReadWrite)?;
        Ok(())
    }

    /// Rewrites the vote and the watermarks to both of their slots. A killed process may have left the latest version
    /// in only one slot, and only in the page cache. Call this before the node acts on the vote or the watermarks.
    pub(super) fn rewrite_vote_and_watermarks(&mut self) -> Result<(), OpenError> {
        let found = std::mem::take(&mut self.found);
        // Write the older slot of each pair first, so that a crash always leaves one valid slot.
        let written = [1, 0].into_iter().try_for_each(|other| {
            found
                .iter()
                .try_for_each(|found| self.write_slot(found.slot ^ other, found.sequence, &found.content, &Err))?;
            self.file.sync()
        });
        match written {
            // Only copy-on-write file systems can run out of space on an overwrite. The node starts anyway and reports
            // a full disk.
            Err(error) if is_out_of_space_error(&error) => {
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
    pub(super) fn write_vote(&mut self, vote: &[u8], no_space: NoSpaceHandler<'_>) -> io::Result<()> {
        self.vote_sequence += 1;
        for slot in [0, 1] {
            self.write_slot(slot, self.vote_sequence, vote, no_space)?;
            self.file.sync()?;
        }
        Ok(())
    }

    /// Writes the log positions to both of their slots, with an fsync after each write.
    pub(super) fn write_watermarks_synced(
        &mut self,
        watermarks: LogWatermarks,
        no_space: NoSpaceHandler<'_>,
    ) -> io::Result<()> {
        for _ in 0..2 {
            self.write_watermarks(watermarks, no_space)?;
            self.file.sync()?;
        }
        Ok(())
    }

    /// Writes the log positions to the older of their two slots, without an fsync.
    pub(super) fn write_watermarks(
        &mut self,
        watermarks: LogWatermarks,
        no_space: NoSpaceHandler<'_>,
    ) -> io::Result<()> {
        let sequence = self.watermarks_sequence + 1;
        let mut content = postcard::to_vec(&watermarks).map_err(io::Error::other)?;
        content.extend(self.next_index_at_close.into_iter().flat_map(u64::to_le_bytes));
        self.write_slot(2 + sequence % 2, sequence, &content, no_space)?;
        // Advance the sequence only after a successful write. A failed write may have torn its slot, so the retry must
        // use the same slot and not overwrite the remaining intact slot.
        self.watermarks_sequence = sequence;
        Ok(())
    }

    fn write_slot(&self, slot: u64, sequence: u64, content: &[u8], no_space: NoSpaceHandler<'_>) -> io::Result<()> {
        if content.len() > MAX_CONTENT_BYTES {
            return Err(io::Error::other(format!("{} bytes do not fit in a control file slot", content.len())));
        }
        self.file.overwrite(&encode_slot(slot, sequence, content), slot * SLOT, no_space)
    }
}

/// Encodes a slot of the `control` file: the header with its checksum, followed by `content`.
pub(super) fn encode_slot(slot: u64, sequence: u64, content: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(HEADER + content.len());
    bytes.extend_from_slice(MAGIC);
    bytes.extend_from_slice(&VERSION.to_le_bytes());
    bytes.extend_from_slice(&(slot as u16).to_le_bytes());
    bytes.extend_from_slice(&[0; 4]);
    bytes.extend_from_slice(&sequence.to_le_bytes());
    bytes.extend_from_slice(&(content.len() as u32).to_le_bytes());
    bytes.extend_from_slice(content);
    let checksum = header_checksum(&bytes);
    bytes[12..16].copy_from_slice(&checksum.to_le_bytes());
    bytes
}

fn newest_valid_slot(path: &Path, bytes: &[u8], slots: [u64; 2], what: &str) -> Result<NewestSlot, OpenError> {
    let mut best: Option<NewestSlot> = None;
    for slot in slots {
        match parse_slot(bytes.get((slot * SLOT) as usize..).unwrap_or_default(), slot) {
            Slot::Valid(sequence, content) => {
                if best.as_ref().is_none_or(|best| best.sequence < sequence) {
                    best = Some(NewestSlot { slot, sequence, content });
                }
            }
            Slot::Newer(version) => return Err(OpenError::newer_format(path, version)),
            Slot::Corrupt => {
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
    Valid(u64, Vec<u8>),
    Newer(u16),
    Corrupt,
}

pub(super) fn parse_slot(bytes: &[u8], slot: u64) -> Slot {
    let Some(header) = bytes.get(..HEADER) else { return Slot::Corrupt };
    let length = read_u32_le(header, 24) as usize;
    let Some(used) = bytes.get(..HEADER + length.min(MAX_CONTENT_BYTES)) else { return Slot::Corrupt };
    if &used[..8] != MAGIC
        || header_checksum(used) != read_u32_le(used, 12)
        || u16::from_le_bytes([used[10], used[11]]) != slot as u16
    {
        return Slot::Corrupt;
    }
    match u16::from_le_bytes([used[8], used[9]]) {
        VERSION => Slot::Valid(read_u64_le(used, 16), used[HEADER..].to_vec()),
        other => Slot::Newer(other),
    }
}

/// Returns whether the content of a control file has an intact copy of the vote and of the watermarks. One copy of each
/// is enough, and the writer may be overwriting the other one.
pub(super) fn has_vote_and_watermarks(bytes: &[u8]) -> bool {
    [[0, 1], [2, 3]].into_iter().all(|copies: [u64; 2]| {
        copies.into_iter().any(|slot| {
            matches!(parse_slot(bytes.get((slot * SLOT) as usize..).unwrap_or_default(), slot), Slot::Valid(..))
        })
    })
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering;

    use super::*;

    fn watermarks(index: u64) -> LogWatermarks {
        LogWatermarks { committed: Some(Position { term: 1, index }), ..LogWatermarks::default() }
    }

    fn fresh() -> (tempfile::TempDir, std::path::PathBuf, ControlFile) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("control");
        let control = ControlFile::create(&path, watermarks(0)).unwrap();
        (dir, path, control)
    }

    #[test]
    fn the_last_vote_and_marks_are_read_again() {
        let (_dir, path, mut control) = fresh();
        assert_eq!(
            ControlFile::open(&path, Access::ReadWrite).unwrap().1,
            ControlContents { vote: None, watermarks: watermarks(0), next_index_at_close: None }
        );
        for round in 1..5 {
            control.write_vote(&[round], &Err).unwrap();
            control.write_watermarks(watermarks(u64::from(round)), &Err).unwrap();
            let contents = ControlContents {
                vote: Some(vec![round]),
                watermarks: watermarks(u64::from(round)),
                next_index_at_close: None,
            };
            assert_eq!(ControlFile::open(&path, Access::ReadWrite).unwrap().1, contents);
        }
    }

    #[test]
    fn one_damaged_copy_loses_nothing_and_two_are_refused() {
        let (_dir, path, mut control) = fresh();
        control.write_vote(b"vote", &Err).unwrap();
        control.write_watermarks_synced(watermarks(7), &Err).unwrap();
        let whole = std::fs::read(&path).unwrap();
        let expected =
            ControlContents { vote: Some(b"vote".to_vec()), watermarks: watermarks(7), next_index_at_close: None };
        for slot in 0..4 {
            for bit in 0..48 * 8 {
                let mut bytes = whole.clone();
                bytes[slot * SLOT as usize + bit / 8] ^= 1 << (bit % 8);
                std::fs::write(&path, bytes).unwrap();
                assert_eq!(ControlFile::open(&path, Access::ReadWrite).unwrap().1, expected, "slot {slot}, bit {bit}");
            }
        }
        for slot in [0, 2] {
            let mut bytes = whole.clone();
            bytes[slot * SLOT as usize] ^= 1;
            bytes[(slot + 1) * SLOT as usize] ^= 1;
            std::fs::write(&path, bytes).unwrap();
            let refusal = ControlFile::open(&path, Access::ReadWrite).unwrap_err().to_string();
            assert!(refusal.contains("control") && refusal.contains("both copies"), "{refusal}");
        }
    }

    /// Returns the content of each slot, or `None` if it is corrupt.
    fn slots(path: &Path) -> [Option<(u64, Vec<u8>)>; 4] {
        let bytes = std::fs::read(path).unwrap();
        [0, 1, 2, 3].map(|slot| match parse_slot(&bytes[(slot * SLOT) as usize..], slot) {
            Slot::Valid(sequence, content) => Some((sequence, content)),
            Slot::Newer(_) | Slot::Corrupt => None,
        })
    }

    #[test]
    fn a_start_repairs_both_copies() {
        let (_dir, path, mut control) = fresh();
        control.write_vote(b"vote", &Err).unwrap();
        control.write_watermarks_synced(watermarks(7), &Err).unwrap();
        let whole = std::fs::read(&path).unwrap();
        for slot in 0..4 {
            let mut bytes = whole.clone();
            bytes[slot * SLOT as usize + 20] ^= 1;
            std::fs::write(&path, bytes).unwrap();
            assert_eq!(slots(&path)[slot], None);
            let (mut control, found) = ControlFile::open(&path, Access::ReadWrite).unwrap();
            control.rewrite_vote_and_watermarks().unwrap();
            let [vote, other_vote, watermarks, other_watermarks] = slots(&path);
            assert!(vote.is_some() && vote == other_vote, "slot {slot}");
            assert!(watermarks.is_some() && watermarks == other_watermarks, "slot {slot}");
            // The next writes are newer than both.
            control.write_vote(b"next", &Err).unwrap();
            control.write_watermarks(self::watermarks(8), &Err).unwrap();
            let next = ControlContents {
                vote: Some(b"next".to_vec()),
                watermarks: self::watermarks(8),
                next_index_at_close: None,
            };
            assert_eq!(
                (found.vote, ControlFile::open(&path, Access::ReadWrite).unwrap().1),
                (Some(b"vote".to_vec()), next)
            );
        }
    }

    #[test]
    fn a_start_completes_a_vote_in_one_slot() {
        let (_dir, path, mut control) = fresh();
        control.write_vote(b"old", &Err).unwrap();
        control.write_slot(0, 3, b"new", &Err).unwrap();
        drop(control);
        ControlFile::open(&path, Access::ReadWrite).unwrap().0.rewrite_vote_and_watermarks().unwrap();
        assert_eq!(slots(&path)[..2], [Some((3, b"new".to_vec())), Some((3, b"new".to_vec()))]);
    }

    #[test]
    fn a_full_disk_prevents_no_start_but_a_failing_one_does() {
        let (_dir, path, _) = fresh();
        let (mut full, _) = ControlFile::open(&path, Access::ReadWrite).unwrap();
        full.file.faults.overwrites.store(1, Ordering::SeqCst);
        full.rewrite_vote_and_watermarks().unwrap();
        let (mut failing, _) = ControlFile::open(&path, Access::ReadWrite).unwrap();
        failing.file.faults.sync.store(true, Ordering::SeqCst);
        assert!(matches!(failing.rewrite_vote_and_watermarks(), Err(OpenError::Io(line)) if line.contains("control")));
    }
}
