//! Throttles flushes and merges, so that they do not delay client requests.
//!
//! ```text
//! write 512 KiB, fsync │ pause │ write 512 KiB, fsync │ pause │ ...
//! ```
//!
//! An fsync of the Raft log waits for all of the disk's pending writes, so writing a 64 MiB table at once would delay
//! that fsync by hundreds of milliseconds. Each pause is as long as the preceding step, so the throttling adapts to a
//! busy disk.

use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, Instant, SystemTime};

use lsm_tree::compaction::filter::{CompactionFilter, Context, Factory, ItemAccessor, Verdict};

use super::foreign::is_table;
use crate::rows::is_obsolete_deletion;
use crate::threads::sleep;

/// When writers are about to stall, a step is this many times as large, so that a disk with slow fsyncs keeps up.
const HURRY_FACTOR: usize = 4;

/// The maximum pause between two bursts of writes. A pause normally lasts as long as the preceding burst, so this limit
/// matters only if the disk hangs.
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// The throttling state that all flushes and merges of an engine share.
#[derive(Debug)]
pub(super) struct WriteThrottle {
    tables: PathBuf,
    step_bytes: usize,
    /// Set when writers are about to stall, which disables the pauses.
    pub(super) skip_pauses: AtomicBool,
    /// Set when the engine is about to close. Merges are then aborted, and flushes no longer pause.
    pub(super) is_closing: AtomicBool,
    /// Set while the running merge only frees garbage.
    pub(super) is_merge_optional: AtomicBool,
    /// Set while level 0 has more runs than trigger a regular merge. An optional merge is then aborted.
    pub(super) is_merge_overdue: AtomicBool,
}

/// Throttles one flush or merge by splitting its writes into steps.
#[derive(Debug)]
pub(super) struct ThrottledWrite {
    pace: Arc<WriteThrottle>,
    bytes: usize,
    began: Instant,
    /// The wall-clock time at which the step began, for comparison with file modification times.
    since: SystemTime,
}

impl WriteThrottle {
    pub(super) fn new(tables: PathBuf, step_bytes: usize) -> Arc<Self> {
        Arc::new(Self {
            tables,
            step_bytes,
            skip_pauses: AtomicBool::new(false),
            is_closing: AtomicBool::new(false),
            is_merge_optional: AtomicBool::new(false),
            is_merge_overdue: AtomicBool::new(false),
        })
    }

    pub(super) fn start_throttled_write(self: &Arc<Self>) -> ThrottledWrite {
        ThrottledWrite { pace: self.clone(), bytes: 0, began: Instant::now(), since: SystemTime::now() }
    }

    /// Fsyncs the tables that were modified at or after `since`.
    fn sync_tables_modified_since(&self, since: SystemTime) -> io::Result<()> {
        for table in std::fs::read_dir(&self.tables)? {
            let table = table?;
            let changed = table.metadata().and_then(|metadata| metadata.modified());
            if changed.is_ok_and(|changed| changed >= since) && is_table(&table.path()) {
                match std::fs::File::open(table.path()) {
                    Ok(file) => file.sync_data()?,
                    // The table was deleted in the meantime.
                    Err(error) if error.kind() == ErrorKind::NotFound => {}
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(())
    }
}

impl ThrottledWrite {
    /// Counts the bytes of a written row. After each step, fsyncs the tables and pauses.
    pub(super) fn record_write_and_throttle(&mut self, bytes: usize) -> io::Result<()> {
        self.bytes += bytes;
        let hurries = self.pace.skip_pauses.load(Relaxed) || self.pace.is_closing.load(Relaxed);
        let step = self.pace.step_bytes * if hurries { HURRY_FACTOR } else { 1 };
        if self.bytes >= step && cfg!(not(simulated)) {
            self.pace.sync_tables_modified_since(self.since)?;
            if !hurries {
                sleep(self.began.elapsed().min(MAX_PAUSE));
            }
            *self = self.pace.start_throttled_write();
        }
        Ok(())
    }
}

/// Creates a compaction filter for each merge, which `lsm-tree` calls for every merged row.
#[derive(Debug)]
pub(super) struct MergeFilterFactory {
    pub(super) pace: Arc<WriteThrottle>,
    /// The revision before which the events in the event log may be deleted.
    pub(super) deleted_before: Arc<AtomicU64>,
}

/// A compaction filter that throttles one merge, and removes the deletion rows that the history no longer needs.
struct MergeFilter {
    steps: ThrottledWrite,
    deleted_before: u64,
}

impl Factory for MergeFilterFactory {
    fn name(&self) -> &'static str {
        "pace"
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        Box::new(MergeFilter {
            steps: self.pace.start_throttled_write(),
            deleted_before: self.deleted_before.load(SeqCst),
        })
    }
}

impl CompactionFilter for MergeFilter {
    fn filter_item(&mut self, row: ItemAccessor<'_>, _: &Context) -> lsm_tree::Result<Verdict> {
        let pace = &self.steps.pace;
        if pace.is_closing.load(Relaxed)
            || (pace.is_merge_optional.load(Relaxed) && pace.is_merge_overdue.load(Relaxed))
        {
            return Err(io::Error::from(ErrorKind::Interrupted).into());
        }
        let value = row.value()?;
        self.steps.record_write_and_throttle(row.key().len() + value.len())?;
        if is_obsolete_deletion(row.key(), &value, self.deleted_before) {
            // This row records a delete that is older than the retained history, so remove it. That may uncover an even
            // older version of the row in a deeper level, which is harmless because readers ignore such old deletes.
            return Ok(Verdict::Destroy);
        }
        Ok(Verdict::Keep)
    }
}
