//! Lets requests go first while tables are written.
//!
//! ```text
//! write 512 KiB, sync │ rest as long │ write 512 KiB, sync │ rest as long │ ...
//! ```
//!
//! The log's syncs wait for all that the disk has to write. A whole table of 64 MiB would hold them up for hundreds of
//! milliseconds. On a busy disk a step takes longer, and so does the rest after it.

use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, Instant, SystemTime};

use lsm_tree::compaction::filter::{CompactionFilter, Context, Factory, ItemAccessor, Verdict};

use super::rows::{DELETED, Deletion};

/// 512 KiB: a disk writes them in a few milliseconds at most.
const STEP: usize = 512 << 10;
/// 2 MiB when writes would soon have to wait, so that a disk with slow syncs keeps up.
const HURRIED_STEP: usize = 2 << 20;

/// The longest pause after a step. If a step takes longer than this, the disk hangs.
const MAX_REST: Duration = Duration::from_secs(1);

/// The state that all flushes and merges of an engine share.
#[derive(Debug)]
pub(super) struct Pace {
    tables: PathBuf,
    /// Writes would soon have to wait, so there is no time to rest.
    pub(super) hurry: AtomicBool,
    /// The engine will soon be closed. Merges end without a result, and flushes do not rest.
    pub(super) ended: AtomicBool,
}

/// A flush or a merge.
#[derive(Debug)]
pub(super) struct Steps {
    pace: Arc<Pace>,
    bytes: usize,
    began: Instant,
    /// When the step began, on the clock of the file system.
    since: SystemTime,
}

impl Pace {
    pub(super) fn new(tables: PathBuf) -> Arc<Self> {
        Arc::new(Self { tables, hurry: AtomicBool::new(false), ended: AtomicBool::new(false) })
    }

    pub(super) fn steps(self: &Arc<Self>) -> Steps {
        Steps { pace: self.clone(), bytes: 0, began: Instant::now(), since: SystemTime::now() }
    }

    /// Syncs the tables that were written to since then.
    fn sync(&self, since: SystemTime) -> io::Result<()> {
        for table in std::fs::read_dir(&self.tables)? {
            let table = table?;
            let changed = table.metadata().and_then(|metadata| metadata.modified());
            if changed.is_ok_and(|changed| changed >= since) {
                match std::fs::File::open(table.path()) {
                    Ok(file) => file.sync_data()?,
                    // Deleted meanwhile.
                    Err(error) if error.kind() == ErrorKind::NotFound => {}
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(())
    }
}

impl Steps {
    /// Call it for each row, with its size. Rests from time to time.
    pub(super) fn wrote(&mut self, bytes: usize) -> io::Result<()> {
        self.bytes += bytes;
        let hurries = self.pace.hurry.load(Relaxed) || self.pace.ended.load(Relaxed);
        let step = if hurries { HURRIED_STEP } else { STEP };
        if self.bytes >= step && cfg!(not(simulated)) {
            self.pace.sync(self.since)?;
            if !hurries {
                std::thread::sleep(self.began.elapsed().min(MAX_REST));
            }
            *self = self.pace.steps();
        }
        Ok(())
    }
}

/// The tree shows each merged row to a filter.
#[derive(Debug)]
pub(super) struct Merges {
    pub(super) pace: Arc<Pace>,
    /// The revision before which the event log may be deleted.
    pub(super) retired: Arc<AtomicU64>,
}

/// Paces a merge, and removes the deletions that the history no longer needs.
struct Merge {
    steps: Steps,
    retired: u64,
}

impl Factory for Merges {
    fn name(&self) -> &'static str {
        "pace"
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        Box::new(Merge { steps: self.pace.steps(), retired: self.retired.load(SeqCst) })
    }
}

impl CompactionFilter for Merge {
    fn filter_item(&mut self, row: ItemAccessor<'_>, _: &Context) -> lsm_tree::Result<Verdict> {
        if self.steps.pace.ended.load(Relaxed) {
            return Err(io::Error::from(ErrorKind::Interrupted).into());
        }
        let value = row.value()?;
        self.steps.wrote(row.key().len() + value.len())?;
        let deletion = Deletion::parse(&value).filter(|_| row.key().first() == Some(&DELETED));
        // This may uncover an older deletion of the key, which readers ignore as well.
        Ok(if deletion.is_some_and(|deletion| deletion.revision < self.retired) {
            Verdict::Destroy
        } else {
            Verdict::Keep
        })
    }
}
