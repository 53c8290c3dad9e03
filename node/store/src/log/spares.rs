//! The pool of spare segments: recycled ones, and new ones that a background thread fills with zeros.
//!
//! One segment is always preallocated. The writer therefore never waits for zeroing, and a full disk is detected while
//! there is still a segment for votes and membership changes.

use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use super::driver::{self, count_inodes, free_bytes};
use super::file::LogFile;
use crate::disk::{DiskMonitor, DiskSpace, DiskUser};
use crate::files::pin::is_missing;
use crate::files::sync_dir;

/// The number of recycled segments to keep: one more than a typical purge frees, so that a steady load needs no new
/// segments. The rest are deleted to return their space.
const MAX_SPARE_SEGMENTS: usize = 5;

/// Time between two measurements of the free space, and between two attempts to create a segment.
const INTERVAL: Duration = Duration::from_millis(500);

/// The spare segments of one log.
#[derive(Debug)]
pub(super) struct SpareSegments {
    dir: PathBuf,
    pub(super) size: u64,
    pub(super) disk: Arc<DiskMonitor>,
    user: DiskUser,
    /// Bytes that the log wrote since the start.
    pub(super) written: AtomicU64,
    pool: Mutex<Pool>,
    changed: Condvar,
    #[cfg(test)]
    pub(super) faults: Arc<super::file::Faults>,
}

#[derive(Debug, Default)]
struct Pool {
    ready: Vec<Arc<LogFile>>,
    /// Segments that are waiting to be deleted. Any that remain at exit are deleted after the next start.
    surplus: Vec<Arc<LogFile>>,
    /// The highest number that has been used in the name of a segment file.
    highest_file: u64,
    /// Whether the last attempt to create a segment failed.
    blocked: bool,
    /// Set when the log is closing. The writer then fails instead of waiting for free space.
    closing: bool,
    stopped: bool,
}

impl SpareSegments {
    pub(super) fn new(
        dir: PathBuf,
        size: u64,
        disk: Arc<DiskMonitor>,
        user: DiskUser,
        mut ready: Vec<Arc<LogFile>>,
        highest_file: u64,
    ) -> Self {
        let surplus = ready.split_off(ready.len().min(MAX_SPARE_SEGMENTS));
        let pool = Pool { ready, surplus, highest_file, ..Pool::default() };
        let this = Self {
            dir,
            size,
            disk,
            user,
            written: AtomicU64::new(0),
            pool: Mutex::new(pool),
            changed: Condvar::new(),
            #[cfg(test)]
            faults: Arc::default(),
        };
        this.publish_free_space();
        this
    }

    /// Takes a segment, waiting while the disk is full. Returns `None` if the log is closed before there is space.
    pub(super) fn wait_for_segment(&self) -> Option<Arc<LogFile>> {
        if !driver::can_create_segments(self) {
            return None;
        }
        let mut pool = self.pool.lock();
        loop {
            if let Some(file) = pool.ready.pop() {
                self.changed.notify_all();
                return Some(file);
            }
            if pool.closing && pool.blocked {
                return None;
            }
            self.changed.wait(&mut pool);
        }
    }

    /// Creates a segment for a record that is longer than a usual segment. Waits while the disk is full, and returns
    /// `None` if the log is closed before there is space.
    pub(super) fn create_oversized_segment(&self, size: u64) -> Option<Arc<LogFile>> {
        if !driver::can_create_segments(self) {
            return None;
        }
        loop {
            match self.create_segment_file(size) {
                Ok(file) => return Some(Arc::new(file)),
                Err(error) => {
                    log::error!(
                        path:% = self.dir.display(), bytes = size, error:%;
                        "{}: failed to create a log segment of {size} bytes: {error}",
                        self.dir.display()
                    );
                    self.report_disk_full();
                }
            }
            let mut pool = self.pool.lock();
            if pool.closing {
                return None;
            }
            self.changed.wait_for(&mut pool, INTERVAL);
        }
    }

    /// Returns a fully purged segment to the pool, or queues it for deletion if the pool is full, or if the segment
    /// is corrupt or has an unusual size.
    pub(super) fn recycle_segment(&self, file: Arc<LogFile>, size: u64) {
        let mut pool = self.pool.lock();
        let is_kept =
            size == self.size && !file.is_corrupt.load(Ordering::Relaxed) && pool.ready.len() < self.max_spare_count();
        if is_kept {
            pool.ready.push(file);
        } else {
            pool.surplus.push(file);
        }
        drop(pool);
        self.changed.notify_all();
    }

    /// Deletes one surplus segment, and returns false if there was none. This runs on the background thread, because
    /// deleting a file takes about 10 ms. On the writer thread, a Raft vote could be queued behind hundreds of such
    /// deletions. The lock is released during the deletion, so that a hung disk does not block
    /// [`Self::spare_segment_count`].
    pub(super) fn delete_one_surplus_segment(&self) -> bool {
        let (file, is_last) = {
            let mut pool = self.pool.lock();
            (pool.surplus.pop(), pool.surplus.is_empty())
        };
        let Some(file) = file else { return false };
        delete_segment_file(&file);
        drop(file);
        // Some file systems free the space only after an fsync of the directory.
        if is_last && let Err(error) = sync_dir(&self.dir) {
            log::warn!(path:% = self.dir.display(), error:%; "{}: fsync failed: {error}", self.dir.display());
        }
        true
    }

    /// Removes the spare segments whose files were deleted from the pool. Blocks.
    pub(super) fn forget_deleted_segments(&self) {
        let ready = self.pool.lock().ready.clone();
        for deleted in ready.iter().filter(|file| file.is_deleted()) {
            self.pool.lock().ready.retain(|file| !Arc::ptr_eq(file, deleted));
        }
    }

    /// Number of segments that are ready.
    pub(super) fn spare_segment_count(&self) -> u64 {
        self.pool.lock().ready.len() as u64
    }

    /// Makes the writer fail instead of waiting for disk space.
    pub(super) fn stop_waiting_for_space(&self) {
        self.pool.lock().closing = true;
        self.changed.notify_all();
    }

    pub(super) fn is_closing(&self) -> bool {
        self.pool.lock().closing
    }

    /// Ends [`Self::run`].
    pub(super) fn stop_preallocation(&self) {
        self.pool.lock().stopped = true;
        self.changed.notify_all();
    }

    /// Preallocates segments and measures the free space until [`Self::stop_preallocation`] is called.
    #[cfg_attr(simulated, expect(dead_code, reason = "there are no threads"))]
    pub(super) fn run(&self) {
        loop {
            self.preallocate_if_empty();
            let swept = self.delete_one_surplus_segment();
            let mut pool = self.pool.lock();
            if pool.stopped {
                return;
            }
            if swept || (pool.ready.is_empty() && !pool.blocked) {
                continue;
            }
            self.changed.wait_for(&mut pool, INTERVAL);
        }
    }

    /// Creates a segment if none is ready, and measures the free space.
    pub(super) fn preallocate_if_empty(&self) {
        let is_needed = self.pool.lock().ready.is_empty();
        // Don't use the reserved disk space for a new segment. The storage engine needs that space for its memtable
        // flushes: if a flush runs out of space, the engine stops and must be reopened.
        let has_space =
            free_bytes(&self.dir).is_none_or(|free| free >= self.disk.reserve_bytes().saturating_add(self.size));
        let created = if !is_needed {
            Ok(None)
        } else if has_space {
            self.create_segment_file(self.size).map(Some)
        } else {
            Err(ErrorKind::StorageFull.into())
        };
        let mut pool = self.pool.lock();
        let was_blocked = std::mem::replace(&mut pool.blocked, created.is_err());
        match created {
            Ok(file) => pool.ready.extend(file.map(Arc::new)),
            Err(error) if !was_blocked => {
                log::error!(
                    path:% = self.dir.display(), error:%;
                    "{}: failed to create the next log segment: {error}",
                    self.dir.display()
                );
            }
            Err(_) => {}
        }
        let kept = self.max_spare_count().min(pool.ready.len());
        let surplus = pool.ready.split_off(kept);
        pool.surplus.extend(surplus);
        drop(pool);
        self.publish_free_space();
        self.changed.notify_all();
    }

    /// Publishes the free space and the space that the log needs.
    pub(super) fn publish_free_space(&self) {
        // A node whose log was deleted must still know whether it has the space for a rebuild.
        let dir = self.dir.ancestors().find(|dir| !is_missing(dir));
        let (free, inodes) = (dir.and_then(free_bytes), dir.and_then(count_inodes));
        let pool = self.pool.lock();
        let segment = if pool.ready.is_empty() { self.size } else { 0 };
        let write_failed = pool.blocked;
        drop(pool);
        self.disk.update(|measured| {
            measured.free = free;
            measured.free_inodes = inodes.map(|inodes| inodes.free);
            measured.space_needed_mut(self.user).segment = segment;
            measured.space_needed_mut(self.user).write_failed = write_failed;
        });
    }

    /// Marks the disk as full until the next measurement.
    pub(super) fn report_disk_full(&self) {
        self.disk.update(|measured| measured.space_needed_mut(self.user).write_failed = true);
    }

    /// Returns how many spare segments to keep. On a full disk, only one is kept.
    fn max_spare_count(&self) -> usize {
        if self.disk.state().space == DiskSpace::Ok { MAX_SPARE_SEGMENTS } else { 1 }
    }

    fn create_segment_file(&self, size: u64) -> std::io::Result<LogFile> {
        let number = {
            let mut pool = self.pool.lock();
            pool.highest_file += 1;
            pool.highest_file
        };
        let path = self.dir.join(format!("{number:010}.seg"));
        #[cfg_attr(not(test), expect(unused_mut, reason = "tests put their faults in"))]
        let mut file = LogFile::create(&path)?;
        #[cfg(test)]
        {
            file.faults = self.faults.clone();
        }
        self.written.fetch_add(size, Ordering::Relaxed);
        file.write_zeros(0, size).and_then(|()| sync_dir(&self.dir)).inspect_err(|_| delete_segment_file(&file))?;
        Ok(file)
    }
}

fn delete_segment_file(file: &LogFile) {
    if let Err(error) = std::fs::remove_file(&file.path) {
        log::warn!(path:% = file.path.display(), error:%; "failed to delete {}: {error}", file.path.display());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_full_when_the_next_segment_finds_no_space() {
        let dir = tempfile::tempdir().unwrap();
        let ready = Arc::new(LogFile::create(&dir.path().join("0000000001.seg")).unwrap());
        // No disk has space for another one of that size.
        let spares = SpareSegments::new(dir.path().to_owned(), 1 << 60, Arc::default(), DiskUser::Kv, vec![ready], 1);
        spares.preallocate_if_empty();
        assert_eq!(spares.disk.state().space, DiskSpace::Ok, "one is ready");
        spares.wait_for_segment().unwrap();
        spares.preallocate_if_empty();
        assert_eq!(spares.disk.state().space, DiskSpace::Low);
    }

    #[test]
    fn surplus_segments_are_deleted_in_the_background() {
        let dir = tempfile::tempdir().unwrap();
        let spares = SpareSegments::new(dir.path().to_owned(), 1 << 20, Arc::default(), DiskUser::Kv, Vec::new(), 0);
        let paths: Vec<_> = (1..=9).map(|number| dir.path().join(format!("{number:010}.seg"))).collect();
        for path in &paths {
            spares.recycle_segment(Arc::new(LogFile::create(path).unwrap()), 1 << 20);
        }
        assert!(paths.iter().all(|path| path.exists()), "the writer waits for no disk here");
        while spares.delete_one_surplus_segment() {}
        assert_eq!(paths.iter().filter(|path| path.exists()).count(), MAX_SPARE_SEGMENTS);
    }
}
