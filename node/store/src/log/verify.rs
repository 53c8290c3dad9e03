//! Verifies the files of a log. They are opened by name, because an open handle would hide that a file was deleted.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use super::control::{self, ControlFile};
use super::file::LogFile;
use super::record::{self, SegmentTag};
use super::segment::{FIRST_RECORD_OFFSET, Header, SegmentStart};
use super::survey::find_next_record;
use super::writer::Job;
use super::{Log, recovery};
use crate::corruption::{CorruptData, RecheckResult};
use crate::error::StateError;
use crate::files::media::{BLOCK, PartialRead, Retries, evict_from_page_cache, read_uncached};
use crate::files::{Access, OpenError, media};
use crate::model::Position;

impl Log {
    /// Verifies the log of a stopped node without changing it, and returns the last purged entry. Blocks.
    pub(crate) fn verify_offline(dir: &Path) -> Result<Option<Position>, OpenError> {
        let (_, contents) = ControlFile::open(&dir.join("control"), Access::ReadOnly)?;
        // The segment size only classifies the spare segments, which are not needed here.
        recovery::recover_log(dir, &contents.watermarks, 0, Access::ReadOnly)?;
        Ok(contents.watermarks.purged)
    }

    /// Returns the path of a file in use that was deleted or replaced. Blocks.
    pub(crate) fn find_deleted_file(&self) -> Option<PathBuf> {
        let control = self.shared.watched_control.lock();
        if control.is_deleted() {
            return Some(control.path.clone());
        }
        self.shared.spares.forget_deleted_segments();
        let segments: Vec<_> =
            self.shared.state.lock().index.segments().map(|it| (it.tag.reuse_count, it.file.clone())).collect();
        // A purge may delete a segment during the check.
        let deleted = segments.iter().find(|(id, file)| file.is_deleted() && self.segment_ids().contains(id));
        deleted.map(|(_, file)| file.path.clone())
    }

    /// Verifies the segments that have become shorter, which marks the entries that they have lost. Blocks.
    pub(crate) fn verify_truncated_segments(&self) {
        let segments: Vec<_> = self
            .shared
            .state
            .lock()
            .index
            .segments()
            .map(|it| (it.tag.reuse_count, it.size, it.file.clone()))
            .collect();
        for (id, size, file) in segments {
            if !file.is_corrupt.load(Ordering::Relaxed) && file.length().is_ok_and(|length| length < size) {
                let _: Result<_, _> = self.verify_segment(id);
            }
        }
    }

    /// Returns the reuse counts of the segments in use.
    pub(crate) fn segment_ids(&self) -> Vec<u64> {
        self.shared.state.lock().index.segments().map(|segment| segment.tag.reuse_count).collect()
    }

    /// Verifies a segment unless it has been recycled, and returns the number of bytes read. Blocks.
    pub(crate) fn verify_segment(&self, reuse_count: u64) -> Result<u64, StateError> {
        self.check_segment(reuse_count).map_err(|(_, error)| error)
    }

    /// Like [`Self::verify_segment`], but an error comes with the mark of the corrupt entries, if there are any.
    fn check_segment(&self, reuse_count: u64) -> Result<u64, (Option<CorruptData>, StateError)> {
        let state = self.shared.state.lock();
        let Some(segment) = state.index.segments().find(|segment| segment.tag.reuse_count == reuse_count) else {
            return Ok(0);
        };
        let (file, tag, end) = (segment.file.clone(), segment.tag, segment.end);
        drop(state);

        let path = &file.path;
        // The kernel evicts only whole pages.
        evict_from_page_cache(path, end.next_multiple_of(BLOCK));
        let read = File::open(path).and_then(|file| media::read_at(&file, path, 0, end as usize, Retries::Spread));
        // A purge may have recycled the file during the read.
        if !self.segment_ids().contains(&reuse_count) {
            return Ok(end);
        }
        let PartialRead { bytes, bad_blocks } = read.map_err(|error| {
            (None, self.corruption.classify_read_error(CorruptData::LogRecord { reuse_count, offset: 0 }, path, error))
        })?;
        let (corrupt_end, reason) = match (find_corrupt_range(&bytes, end as usize, tag), bad_blocks.last()) {
            (None, None) => {
                file.is_corrupt.store(false, Ordering::Relaxed);
                return Ok(end);
            }
            (Some((start, end)), None) => (end, format!("the record at byte {start} does not match its checksum")),
            (range, Some(block)) => (range.map_or(0, |(_, end)| end).max(block + BLOCK), media::UNREADABLE.to_owned()),
        };
        let (subject, error) = self.mark_corrupt_records(&file, reuse_count, corrupt_end, &reason);
        Err((Some(subject), error))
    }

    /// Marks a segment whose corrupt records all begin before the offset `end`.
    pub(super) fn mark_corrupt_records(
        &self,
        file: &LogFile,
        reuse_count: u64,
        end: u64,
        reason: &str,
    ) -> (CorruptData, StateError) {
        file.is_corrupt.store(true, Ordering::Relaxed);
        // A corrupt header takes the first record with it, because that record refers to the header's checksum.
        let last_index =
            self.shared.state.lock().index.last_index_before(reuse_count, end.max(FIRST_RECORD_OFFSET + 1));
        let subject = CorruptData::LogEntries { reuse_count, last_index };
        (subject, self.corruption.record_corruption(subject, &file.path, reason))
    }

    /// Starts replacing the control file if it has a bad block, and returns its path in that case. Blocks.
    pub(crate) fn repair_control_file(&self) -> Option<PathBuf> {
        let path = self.dir.join("control");
        evict_from_page_cache(&path, path.metadata().ok()?.len());
        // A failed replacement stops the log, so don't try it without space.
        if self.disk_monitor().state().is_full() || !media::has_bad_block(&path) {
            return None;
        }
        self.enqueue_job(Job::ReplaceControlFile(Box::new(drop)));
        Some(path)
    }

    /// Verifies that the next start can read the control file. Blocks.
    pub(crate) fn verify_control_file(&self) -> Result<(), StateError> {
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
    /// recycled. Purging the corrupt record is not enough: its file must be replaced too. Blocks.
    pub(crate) fn recheck_corrupt_files(&self) {
        self.corruption.recheck_all(|subject| match subject {
            CorruptData::LogRecord { reuse_count, .. } => RecheckResult::from_read(self.verify_segment(reuse_count)),
            CorruptData::LogEntries { reuse_count, .. } => match self.check_segment(reuse_count) {
                // A new mark says more exactly where the corruption ends.
                Err((Some(current), _)) if current != subject => RecheckResult::Clear,
                Err(_) => RecheckResult::Keep,
                Ok(_) => RecheckResult::Clear,
            },
            _ => RecheckResult::from_read(self.verify_control_file()),
        });
    }
}

/// Returns where the first corrupt header or record of a segment begins, and where the last one ends. The segment's
/// records should reach `end`.
fn find_corrupt_range(bytes: &[u8], end: usize, tag: SegmentTag) -> Option<(u64, u64)> {
    let has_header = matches!(Header::parse(bytes), SegmentStart::Header(..));
    let mut corrupt = (!has_header).then_some((0, FIRST_RECORD_OFFSET));
    let mut offset = FIRST_RECORD_OFFSET as usize;
    while offset < end {
        if let Some(parsed) = record::parse_record(bytes.get(offset..).unwrap_or_default(), tag) {
            offset += parsed.size_on_disk();
        } else {
            let start = corrupt.map_or(offset as u64, |(start, _)| start);
            offset = find_next_record(bytes, offset, tag).unwrap_or(end);
            corrupt = Some((start, offset as u64));
        }
    }
    corrupt
}
