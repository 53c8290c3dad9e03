//! Segments that are ready for use: new ones, filled with zeros by a thread of their own, and recycled ones.
//!
//! One segment is always created ahead. So the writer never waits for the zeros, and a full disk is noticed while votes
//! and changes of the membership still have a segment to go to.

use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use super::driver::{self, free_bytes};
use super::file::{LogFile, sync_dir};
use crate::storage::disk::{DiskMonitor, DiskSpace, DiskUser};

/// Recycled segments that are kept: as many as a usual purge frees, and one more, so that a steady load needs no new
/// ones. The rest is deleted, so that a log that was long gives its space back.
const KEPT: usize = 5;

/// Time between two measurements of the free space, and between two attempts to create a segment.
const INTERVAL: Duration = Duration::from_millis(500);

/// The pool.
#[derive(Debug)]
pub(super) struct Spares {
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
    /// Segments to delete. The next start deletes those that this process leaves.
    surplus: Vec<Arc<LogFile>>,
    /// The number of the newest file.
    highest_file: u64,
    /// The last attempt to create a segment failed.
    blocked: bool,
    /// The writer no longer waits for free space.
    closing: bool,
    stopped: bool,
}

impl Spares {
    pub(super) fn new(
        dir: PathBuf,
        size: u64,
        disk: Arc<DiskMonitor>,
        user: DiskUser,
        mut ready: Vec<Arc<LogFile>>,
        highest_file: u64,
    ) -> Self {
        let surplus = ready.split_off(ready.len().min(KEPT));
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
        this.measure();
        this
    }

    /// Takes a segment, and waits for one while the disk is full. `None`: the log closes, and there is still no space.
    pub(super) fn take(&self) -> Option<Arc<LogFile>> {
        if !driver::prepares(self) {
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

    /// Creates a segment for a record that is longer than a usual segment. Waits like [`Self::take`].
    pub(super) fn take_large(&self, size: u64) -> Option<Arc<LogFile>> {
        if !driver::prepares(self) {
            return None;
        }
        loop {
            match self.create(size) {
                Ok(file) => return Some(Arc::new(file)),
                Err(error) => {
                    log::error!("{}: cannot create a segment of {size} bytes: {error}", self.dir.display());
                    self.note_failed_write();
                }
            }
            let mut pool = self.pool.lock();
            if pool.closing {
                return None;
            }
            self.changed.wait_for(&mut pool, INTERVAL);
        }
    }

    /// Takes back a segment whose entries were all purged.
    pub(super) fn give_back(&self, file: Arc<LogFile>, size: u64) {
        let mut pool = self.pool.lock();
        let is_kept = size == self.size && pool.ready.len() < self.kept();
        if is_kept {
            pool.ready.push(file);
        } else {
            pool.surplus.push(file);
        }
        drop(pool);
        self.changed.notify_all();
    }

    /// Deletes one surplus segment, if there is one. The writer does not do this itself: each takes some 10 ms, and
    /// votes would wait for hundreds of them. The lock is not held meanwhile, so a disk that hangs does not block
    /// [`Self::count`].
    pub(super) fn sweep(&self) -> bool {
        let (file, is_last) = {
            let mut pool = self.pool.lock();
            (pool.surplus.pop(), pool.surplus.is_empty())
        };
        let Some(file) = file else { return false };
        remove(&file);
        drop(file);
        // Some file systems free the space only with this.
        if is_last && let Err(error) = sync_dir(&self.dir) {
            log::warn!("{}: cannot sync: {error}", self.dir.display());
        }
        true
    }

    /// Number of segments that are ready.
    pub(super) fn count(&self) -> u64 {
        self.pool.lock().ready.len() as u64
    }

    /// From now on the writer gives up where it would wait for free space.
    pub(super) fn close(&self) {
        self.pool.lock().closing = true;
        self.changed.notify_all();
    }

    pub(super) fn is_closing(&self) -> bool {
        self.pool.lock().closing
    }

    /// Ends [`Self::run`].
    pub(super) fn stop(&self) {
        self.pool.lock().stopped = true;
        self.changed.notify_all();
    }

    /// Creates segments ahead and measures the free space, until stopped.
    #[cfg_attr(simulated, expect(dead_code, reason = "there are no threads"))]
    pub(super) fn run(&self) {
        loop {
            self.refill();
            let swept = self.sweep();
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
    pub(super) fn refill(&self) {
        let is_needed = self.pool.lock().ready.is_empty();
        // The reserve belongs to the state engine. Once that finds no space for what it holds in memory, it has to be
        // opened again.
        let has_space = free_bytes(&self.dir).is_none_or(|free| free >= self.disk.reserve().saturating_add(self.size));
        let created = match is_needed {
            true if has_space => self.create(self.size).map(Some),
            true => Err(ErrorKind::StorageFull.into()),
            false => Ok(None),
        };
        let mut pool = self.pool.lock();
        let was_blocked = std::mem::replace(&mut pool.blocked, created.is_err());
        match created {
            Ok(file) => pool.ready.extend(file.map(Arc::new)),
            Err(error) if !was_blocked => {
                log::error!("{}: cannot create the next segment of the log: {error}", self.dir.display());
            }
            Err(_) => {}
        }
        let kept = self.kept().min(pool.ready.len());
        let surplus = pool.ready.split_off(kept);
        pool.surplus.extend(surplus);
        drop(pool);
        self.measure();
        self.changed.notify_all();
    }

    /// Publishes what is free and what the log needs.
    pub(super) fn measure(&self) {
        let free = free_bytes(&self.dir);
        let pool = self.pool.lock();
        let segment = if pool.ready.is_empty() { self.size } else { 0 };
        let write_failed = pool.blocked;
        drop(pool);
        self.disk.update(|measured| {
            measured.free = free;
            measured.needs(self.user).segment = segment;
            measured.needs(self.user).write_failed = write_failed;
        });
    }

    /// The disk counts as full until the next measurement.
    pub(super) fn note_failed_write(&self) {
        self.disk.update(|measured| measured.needs(self.user).write_failed = true);
    }

    /// A full disk needs the space of all spare segments but one.
    fn kept(&self) -> usize {
        if self.disk.state().space == DiskSpace::Ok { KEPT } else { 1 }
    }

    fn create(&self, size: u64) -> std::io::Result<LogFile> {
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
        file.zero(0, size).and_then(|()| sync_dir(&self.dir)).inspect_err(|_| remove(&file))?;
        Ok(file)
    }
}

fn remove(file: &LogFile) {
    if let Err(error) = std::fs::remove_file(&file.path) {
        log::warn!("{}: cannot delete: {error}", file.path.display());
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
        let spares = Spares::new(dir.path().to_owned(), 1 << 60, Arc::default(), DiskUser::Kv, vec![ready], 1);
        spares.refill();
        assert_eq!(spares.disk.state().space, DiskSpace::Ok, "one is ready");
        spares.take().unwrap();
        spares.refill();
        assert_eq!(spares.disk.state().space, DiskSpace::Low);
    }

    #[test]
    fn surplus_segments_are_deleted_in_the_background() {
        let dir = tempfile::tempdir().unwrap();
        let spares = Spares::new(dir.path().to_owned(), 1 << 20, Arc::default(), DiskUser::Kv, Vec::new(), 0);
        let paths: Vec<_> = (1..=9).map(|number| dir.path().join(format!("{number:010}.seg"))).collect();
        for path in &paths {
            spares.give_back(Arc::new(LogFile::create(path).unwrap()), 1 << 20);
        }
        assert!(paths.iter().all(|path| path.exists()), "the writer waits for no disk here");
        while spares.sweep() {}
        assert_eq!(paths.iter().filter(|path| path.exists()).count(), KEPT);
    }
}
