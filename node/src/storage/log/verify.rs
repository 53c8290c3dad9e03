//! Verifies the files of a log. They are opened by name, because an open handle would hide that a file was deleted.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use super::control::{self, ControlFile};
use super::record::{self, SegmentTag};
use super::segment::{FIRST_RECORD_OFFSET, Header, SegmentStart};
use super::{Log, recovery};
use crate::storage::corruption::{CorruptData, RecheckResult};
use crate::storage::scrub::{evict_from_page_cache, read_uncached};
use crate::storage::state::StateError;
use crate::storage::{Access, OpenError, Position};

impl Log {
    /// Verifies the log of a stopped node without changing it, and returns the last purged entry. Blocks.
    pub(in crate::storage) fn verify_offline(dir: &Path) -> Result<Option<Position>, OpenError> {
        let (_, contents) = ControlFile::open(&dir.join("control"), Access::ReadOnly)?;
        // The segment size only classifies the spare segments, which are not needed here.
        recovery::recover_log(dir, &contents.watermarks, 0, Access::ReadOnly)?;
        Ok(contents.watermarks.purged)
    }

    /// Returns whether the log of a stopped node is readable and has never held an entry. Changes nothing. Blocks.
    pub(in crate::storage) fn is_unused(dir: &Path) -> bool {
        let Ok((_, contents)) = ControlFile::open(&dir.join("control"), Access::ReadOnly) else { return false };
        let recovered = recovery::recover_log(dir, &contents.watermarks, 0, Access::ReadOnly);
        recovered.is_ok_and(|recovered| recovered.index.last_position().is_none())
    }

    /// Returns the path of a file in use that was deleted or replaced. Blocks.
    pub(in crate::storage) fn find_deleted_file(&self) -> Option<PathBuf> {
        if self.control.is_deleted() {
            return Some(self.control.path.clone());
        }
        self.shared.spares.forget_deleted_segments();
        let segments: Vec<_> =
            self.shared.state.lock().index.segments().map(|it| (it.tag.reuse_count, it.file.clone())).collect();
        // A purge may delete a segment during the check.
        let deleted = segments.iter().find(|(id, file)| file.is_deleted() && self.segment_ids().contains(id));
        deleted.map(|(_, file)| file.path.clone())
    }

    /// Returns the reuse counts of the segments in use.
    pub(in crate::storage) fn segment_ids(&self) -> Vec<u64> {
        self.shared.state.lock().index.segments().map(|segment| segment.tag.reuse_count).collect()
    }

    /// Verifies a segment unless it has been recycled, and returns the number of bytes read. Blocks.
    pub(in crate::storage) fn verify_segment(&self, reuse_count: u64) -> Result<u64, StateError> {
        let state = self.shared.state.lock();
        let Some(segment) = state.index.segments().find(|segment| segment.tag.reuse_count == reuse_count) else {
            return Ok(0);
        };
        let (path, tag, end) = (segment.file.path.clone(), segment.tag, segment.end);
        drop(state);

        evict_from_page_cache(&path, end);
        let mut bytes = vec![0; end as usize];
        let read = File::open(&path).and_then(|file| file.read_exact_at(&mut bytes, 0));
        // A purge may have recycled the file during the read.
        if !self.segment_ids().contains(&reuse_count) {
            return Ok(end);
        }
        if let Err(error) = read {
            let subject = CorruptData::LogRecord { reuse_count, offset: 0 };
            return Err(self.corruption.classify_read_error(subject, &path, error));
        }
        let Some(offset) = find_corrupt_offset(&bytes, tag) else { return Ok(end) };
        let reason = format!("the record at byte {offset} does not match its checksum");
        Err(self.corruption.record_corruption(CorruptData::LogRecord { reuse_count, offset }, &path, &reason))
    }

    /// Verifies that the next start can read the control file. Blocks.
    pub(in crate::storage) fn verify_control_file(&self) -> Result<(), StateError> {
        let path = self.dir.join("control");
        match read_uncached(&path) {
            Ok(bytes) if control::has_vote_and_watermarks(&bytes) => Ok(()),
            Ok(_) => {
                let reason = "both copies of the vote or of the watermarks are corrupt";
                Err(self.corruption.record_corruption(CorruptData::Metadata, &path, reason))
            }
            Err(error) => Err(self.corruption.classify_read_error(CorruptData::Metadata, &path, error)),
        }
    }

    /// Rereads the files that were found corrupt. A segment stops counting as corrupt if it is now intact or was
    /// recycled. Purging the corrupt record is not enough, because the next start would still reject its segment.
    /// Blocks.
    pub(in crate::storage) fn recheck_corrupt_files(&self) {
        self.corruption.recheck_all(|subject| match subject {
            CorruptData::LogRecord { reuse_count, .. } => RecheckResult::from_read(self.verify_segment(reuse_count)),
            _ => RecheckResult::from_read(self.verify_control_file()),
        });
    }
}

/// Returns the offset of the first corrupt header or record in the used part of a segment.
fn find_corrupt_offset(bytes: &[u8], tag: SegmentTag) -> Option<u64> {
    if !matches!(Header::parse(bytes), SegmentStart::Header(..)) {
        return Some(0);
    }
    let mut offset = FIRST_RECORD_OFFSET as usize;
    while offset < bytes.len() {
        let Some(parsed) = record::parse_record(&bytes[offset..], tag) else { return Some(offset as u64) };
        offset += parsed.size_on_disk();
    }
    None
}
