//! Kills a scheduled process at a random point, which may be in the middle of any background job.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use tempfile::TempDir;

use super::scheduler::Scheduler;

/// The files that a killed process would leave. The process itself runs on until the test notices.
#[derive(Default)]
pub(crate) struct Crash(Arc<Mutex<Option<TempDir>>>);

impl Crash {
    /// Copies `dir` after a random time.
    pub(crate) fn schedule(scheduler: &Scheduler, dir: PathBuf) -> Self {
        let this = Self::default();
        let files = this.0.clone();
        scheduler.interrupt_later(move || {
            let to = fast_temp_dir();
            copy(&dir, to.path());
            *files.lock() = Some(to);
        });
        this
    }

    /// Returns the copy once the crash has happened.
    pub(crate) fn take_files(&self) -> Option<TempDir> {
        self.0.lock().take()
    }
}

/// Creates a directory in memory if possible, where an fsync costs nothing.
pub(crate) fn fast_temp_dir() -> TempDir {
    tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap()
}

/// Copies a directory tree. Skips what disappears meanwhile, because a replaced engine is deleted in the background.
pub(crate) fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).into_iter().flatten().flatten() {
        let to = to.join(entry.file_name());
        if entry.path().is_dir() {
            copy(&entry.path(), &to);
        } else if let Err(error) = fs::copy(entry.path(), to) {
            assert_eq!(error.kind(), std::io::ErrorKind::NotFound, "{error}");
        }
    }
}
