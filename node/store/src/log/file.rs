//! A file of the log, with faults that tests can inject.

use std::fs::{File, OpenOptions};
use std::io::{self};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
#[cfg(test)]
use std::sync::Arc;
#[cfg(test)]
use std::sync::atomic::AtomicU32;
use std::sync::atomic::{AtomicBool, Ordering};

use muster_common::data_dir::IoCause;

use super::driver::UnsyncedWrites;
use crate::files::media::{PartialRead, Retries};
use crate::files::{Access, media};

/// The buffer for zeroing segments. It is only 16 KiB, because Linux caches a larger write as one large page (folio),
/// and every later fsync would scan that whole page.
const ZEROS: &[u8] = &[0; 16 << 10];
/// How many bytes to write between fsyncs when filling a segment with zeros. Small steps keep the log's own fsyncs from
/// waiting behind a large write.
const ZEROS_PER_SYNC: usize = 1 << 20;

/// The disk faults that a test can inject.
#[cfg(test)]
#[derive(Debug, Default)]
pub(super) struct Faults {
    /// Every sync fails.
    pub(super) sync: AtomicBool,
    /// Creating a segment runs out of space.
    pub(super) space: AtomicBool,
    /// The number of upcoming overwrites that run out of space, as they can on copy-on-write file systems.
    pub(super) overwrites: AtomicU32,
}

#[cfg(test)]
impl Faults {
    /// Consumes one injected out-of-space fault. Returns false if none is left.
    fn take_no_space_fault(&self) -> bool {
        self.overwrites.try_update(Ordering::SeqCst, Ordering::SeqCst, |left| left.checked_sub(1)).is_ok()
    }
}

/// Called when a write runs out of space. Returning `Ok` retries the write, and an error aborts it. Pass `&Err` to
/// never retry.
pub(super) type NoSpaceHandler<'a> = &'a dyn Fn(io::Error) -> io::Result<()>;

pub(super) fn is_out_of_space_error(error: &io::Error) -> bool {
    IoCause::classify(error) == IoCause::Space
}

/// An open file of the log, together with its path for use in error messages.
#[derive(Debug)]
pub(super) struct LogFile {
    pub(super) path: PathBuf,
    file: File,
    /// Whether corruption was found in the file. Such a file is not recycled, because it may have a bad block.
    pub(super) is_corrupt: AtomicBool,
    #[cfg(test)]
    pub(super) faults: Arc<Faults>,
    unsynced: UnsyncedWrites,
}

impl LogFile {
    pub(super) fn open(path: &Path, access: Access) -> io::Result<Self> {
        Self::open_with_options(path, OpenOptions::new().read(true).write(access == Access::ReadWrite))
    }

    pub(super) fn create(path: &Path) -> io::Result<Self> {
        Self::open_with_options(path, OpenOptions::new().read(true).write(true).create_new(true))
    }

    fn open_with_options(path: &Path, options: &OpenOptions) -> io::Result<Self> {
        Ok(Self {
            path: path.to_owned(),
            file: options.open(path)?,
            is_corrupt: AtomicBool::new(false),
            #[cfg(test)]
            faults: Arc::default(),
            unsynced: Default::default(),
        })
    }

    /// Returns whether the file's path provably no longer leads to it.
    pub(super) fn is_deleted(&self) -> bool {
        matches!(muster_common::data_dir::leads_to_file(&self.path, &self.file), Ok(false))
    }

    pub(super) fn length(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    /// Overwrites existing bytes. Only copy-on-write file systems can run out of space here, and retrying is safe
    /// because the write has not been fsynced yet.
    pub(super) fn overwrite(&self, bytes: &[u8], offset: u64, no_space: NoSpaceHandler<'_>) -> io::Result<()> {
        loop {
            #[cfg(test)]
            if self.faults.take_no_space_fault() {
                no_space(io::ErrorKind::StorageFull.into())?;
                continue;
            }
            match self.write_at(bytes, offset) {
                Err(error) if is_out_of_space_error(&error) => no_space(error)?,
                written => return written,
            }
        }
    }

    pub(super) fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.unsynced.before_write(offset, bytes.len(), |offset, length| {
            media::read_without_retries(&self.file, offset, length)
        })?;
        if media::write_at(&self.file, &self.path, bytes, offset)? {
            self.is_corrupt.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Reads `length` bytes, or fewer at the end of the file.
    pub(super) fn read_at(&self, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        self.read_partially(offset, length)?.into_complete()
    }

    /// Like [`Self::read_at`], but a bad block is not an error.
    pub(super) fn read_partially(&self, offset: u64, length: usize) -> io::Result<PartialRead> {
        media::read_at(&self.file, &self.path, offset, length, Retries::Spread)
    }

    /// Makes the file's data durable with `fdatasync`.
    pub(super) fn sync(&self) -> io::Result<()> {
        #[cfg(test)]
        if self.faults.sync.load(Ordering::SeqCst) {
            return Err(io::Error::other("injected"));
        }
        self.unsynced.sync(|| self.file.sync_data())
    }

    /// Writes zeros from `from` to `to`, and fsyncs both the data and the file's length.
    pub(super) fn write_zeros(&self, from: u64, to: u64) -> io::Result<()> {
        #[cfg(test)]
        if self.faults.space.load(Ordering::SeqCst) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        for step in (from..to).step_by(ZEROS_PER_SYNC) {
            let end = to.min(step + ZEROS_PER_SYNC as u64);
            for at in (step..end).step_by(ZEROS.len()) {
                self.write_at(&ZEROS[..ZEROS.len().min((end - at) as usize)], at)?;
            }
            self.unsynced.sync(|| self.file.sync_all())?;
        }
        Ok(())
    }
}

impl Drop for LogFile {
    fn drop(&mut self) {
        // Ignore write errors, because the file of a purged segment may already have been deleted.
        self.unsynced.on_close(|offset, bytes| drop(self.file.write_all_at(bytes, offset)));
    }
}
