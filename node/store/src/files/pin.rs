//! Keeps a file open while it is in use, so that its content survives if someone deletes it.
//!
//! Pins use at most an eighth of the open file limit. Beyond that, a deleted file is still noticed, but it is lost.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Arc, LazyLock};

use muster_common::data_dir::leads_to_file;
use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit};
use tokio::sync::{Semaphore, SemaphorePermit};

use super::{rename_to_new_name, sync_dir};

static PERMITS: LazyLock<Semaphore> = LazyLock::new(|| Semaphore::new(max_pinned_files()));

/// Returns how many file descriptors the pins may use.
pub fn max_pinned_files() -> usize {
    getrlimit(Resource::Nofile).current.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX) / 8
}

/// An open handle of a file that is otherwise opened by name.
#[derive(Debug, Default)]
pub(crate) struct FilePin(Mutex<PinState>);

#[derive(Debug, Default)]
enum PinState {
    /// The file has not been seen yet.
    #[default]
    Absent,
    /// The file was there, but no descriptor was available for it.
    Unpinned,
    Pinned {
        file: Arc<File>,
        _permit: SemaphorePermit<'static>,
    },
}

impl FilePin {
    /// Pins the file at `path` if it exists.
    pub(crate) fn new(path: &Path) -> Self {
        let this = Self::default();
        this.pin(path);
        this
    }

    /// Pins the file that is now at `path`, if there is one.
    pub(crate) fn pin(&self, path: &Path) {
        let Ok(file) = File::open(path) else { return };
        let mut state = self.0.lock();
        *state = match PERMITS.try_acquire() {
            Ok(permit) => PinState::Pinned { file: Arc::new(file), _permit: permit },
            Err(_) => PinState::Unpinned,
        };
    }

    /// Opens the file for reading, even if it was deleted or replaced. The handle may be shared, so read only at explicit
    /// offsets.
    pub(crate) fn open(&self, path: &Path) -> io::Result<Arc<File>> {
        if let Some(pinned) = self.pinned_file()
            && matches!(leads_to_file(path, &pinned), Ok(false))
            && path.is_file()
        {
            return Ok(pinned);
        }
        match File::open(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => self.pinned_file().ok_or(error),
            opened => opened.map(Arc::new),
        }
    }

    /// Returns whether the file was there and is now missing. If it was replaced, pins the new file.
    pub(crate) fn is_deleted(&self, path: &Path) -> bool {
        if self.pinned_file().is_some_and(|file| leads_to_file(path, &file).unwrap_or(true)) {
            return false;
        }
        self.pin(path);
        let was_seen = !matches!(*self.0.lock(), PinState::Absent);
        was_seen && is_missing(path)
    }

    /// Like [`Self::is_deleted`], for a file that only its owner may replace. Another file under its name, such as a copy
    /// made by rsync, lacks whatever is written to the open file afterwards.
    pub(crate) fn is_deleted_or_replaced(&self, path: &Path) -> bool {
        match self.pinned_file() {
            Some(file) => matches!(leads_to_file(path, &file), Ok(false)),
            None => self.is_deleted(path),
        }
    }

    /// Durably copies a deleted file back to `path`. Nothing may be written to the deleted file any more.
    pub(crate) fn restore(&self, path: &Path) -> io::Result<()> {
        let mut deleted = FileCursor::new(self.pinned_file().ok_or(ErrorKind::NotFound)?);
        let temporary = path.with_extension("restoring");
        let mut copy = File::create(&temporary)?;
        let copied = io::copy(&mut deleted, &mut copy).and_then(|_| copy.sync_all());
        if let Err(error) = copied.and_then(|()| rename_to_new_name(&temporary, path)) {
            let _: Result<_, _> = fs::remove_file(&temporary);
            return Err(error);
        }
        self.pin(path);
        sync_dir(path.parent().unwrap_or(path))
    }

    /// Returns the open handle, which may be of a file that has since been replaced.
    pub(crate) fn pinned_file(&self) -> Option<Arc<File>> {
        match &*self.0.lock() {
            PinState::Pinned { file, .. } => Some(file.clone()),
            PinState::Absent | PinState::Unpinned => None,
        }
    }
}

/// Returns whether there is provably no file at `path`. An I/O error proves nothing.
pub(crate) fn is_missing(path: &Path) -> bool {
    matches!(path.try_exists(), Ok(false))
}

/// Reads a shared file handle at an offset of its own.
pub(crate) struct FileCursor {
    file: Arc<File>,
    offset: u64,
}

impl FileCursor {
    pub(crate) fn new(file: Arc<File>) -> Self {
        Self { file, offset: 0 }
    }
}

impl Read for FileCursor {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        super::media::check_read(&self.file, self.offset, buffer.len())?;
        self.file.read_at(buffer, self.offset).inspect(|read| self.offset += *read as u64)
    }
}

impl Seek for FileCursor {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.offset = match to {
            SeekFrom::Start(offset) => offset,
            SeekFrom::Current(distance) => self.offset.saturating_add_signed(distance),
            SeekFrom::End(distance) => self.file.metadata()?.len().saturating_add_signed(distance),
        };
        Ok(self.offset)
    }
}
