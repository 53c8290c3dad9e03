//! Durable files: what it takes for a file or a directory to survive a power failure, and what a failed read proves.
//!
//! - A new or renamed file is durable only after `sync_dir` on its directory.
//! - A small file is changed only by `replace_atomically`.

mod error;
pub mod json_file;
pub mod layout;
pub mod media;
pub mod pin;

use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind, Write};
use std::path::Path;

use muster_common::data_dir::LockedFile;

pub(crate) use self::error::CorruptData;
pub use self::error::{KEEP_DATA_DIR, OpenError};
use self::layout::LOCK;

/// Whether opening a file may clean up after a crash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    ReadWrite,
    ReadOnly,
}

/// Replaces the file at `path` by way of a temporary file next to it, so that a crash leaves the old or the new content.
/// The new content is durable when this returns.
pub(crate) fn replace_atomically(path: &Path, content: &[u8]) -> io::Result<()> {
    let temporary = path.with_extension("new");
    let mut file = File::create(&temporary)?;
    file.write_all(content)?;
    file.sync_all()?;
    #[cfg(simulated)]
    muster_cluster::world::disk::reached()?;
    fs::rename(&temporary, path)?;
    path.parent().map_or(Ok(()), sync_dir)
}

/// Creates a directory and its parents, and fsyncs their directory entries. Otherwise a power failure could lose the
/// directory along with all fsynced files in it.
pub(crate) fn create_dir_durably(dir: &Path) -> io::Result<()> {
    if dir.is_dir() {
        return Ok(());
    }
    let parent = dir.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    create_dir_durably(parent)?;
    match fs::create_dir(dir) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
        Ok(()) | Err(_) => sync_dir(parent),
    }
}

/// Like [`create_dir_durably`], but fails if the parent is missing, instead of recreating part of a deleted directory.
pub(crate) fn recreate_subdir(dir: &Path) -> io::Result<()> {
    fs::metadata(dir.parent().unwrap_or(dir))?;
    create_dir_durably(dir)
}

/// Renames a file, unless that would replace another file.
pub(crate) fn rename_to_new_name(from: &Path, to: &Path) -> io::Result<()> {
    if to.try_exists()? { Err(ErrorKind::AlreadyExists.into()) } else { fs::rename(from, to) }
}

/// Fsyncs a directory, which makes its entries durable.
pub(crate) fn sync_dir(dir: &Path) -> io::Result<()> {
    #[cfg(simulated)]
    muster_cluster::world::disk::reached()?;
    File::open(dir)?.sync_all()
}

/// Removes a file or a directory tree, if it exists.
pub fn remove_path_if_exists(path: &Path) -> io::Result<()> {
    match if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) } {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Locks a directory until the file is dropped.
pub(crate) fn lock_dir(dir: &Path) -> Result<LockedFile, OpenError> {
    let path = dir.join(LOCK);
    let file = File::options().create(true).truncate(false).read(true).write(true).open(&path);
    let file = file.map_err(|error| OpenError::io("open", &path, error))?;
    match file.try_lock() {
        Ok(()) => Ok(LockedFile(file)),
        Err(TryLockError::WouldBlock) => Err(OpenError::locked(dir)),
        Err(TryLockError::Error(error)) => Err(OpenError::io("lock", &path, error)),
    }
}

/// Like [`Path::exists`], but reports I/O errors instead of treating them as a missing file.
pub(crate) fn path_exists(path: &Path) -> Result<bool, OpenError> {
    path.try_exists().map_err(|error| OpenError::io("look for", path, error))
}

/// Reads a little-endian number at the offset `at`. The caller must have checked that `bytes` is long enough.
pub(crate) fn read_u32_le(bytes: &[u8], at: usize) -> u32 {
    let mut number = [0; 4];
    number.copy_from_slice(&bytes[at..at + 4]);
    u32::from_le_bytes(number)
}

/// Reads a little-endian number at the offset `at`. The caller must have checked that `bytes` is long enough.
pub(crate) fn read_u64_le(bytes: &[u8], at: usize) -> u64 {
    let mut number = [0; 8];
    number.copy_from_slice(&bytes[at..at + 8]);
    u64::from_le_bytes(number)
}

/// Creates a temporary directory for a command that must not write to the data directory.
pub(crate) fn create_scratch_dir() -> Result<tempfile::TempDir, OpenError> {
    // In Muster's image, the temporary directory is on the data volume, which may be mounted read-only.
    let scratch = tempfile::tempdir().or_else(|_| tempfile::tempdir_in("/dev/shm"));
    scratch.map_err(|error| OpenError::io("create a directory in", &std::env::temp_dir(), error))
}
