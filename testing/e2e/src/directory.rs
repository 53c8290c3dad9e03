//! Copies and edits data directories.

use std::fs::{self, File};
use std::io;
use std::path::Path;

/// Replaces a directory, if it exists, with a copy of another directory.
///
/// # Errors
/// Any I/O error.
pub fn replace(from: &Path, to: &Path) -> io::Result<()> {
    remove(to)?;
    copy(from, to)
}

/// Removes a directory, if it exists, and waits until its disk space is free: a file system may keep the blocks until
/// the next sync.
///
/// # Errors
/// Any I/O error.
pub fn remove(directory: &Path) -> io::Result<()> {
    if directory.exists() {
        fs::remove_dir_all(directory)?;
    }
    sync(directory.parent().unwrap_or(directory))
}

/// Changes a JSON file of a data directory as a person with an editor would. Removes the checksum.
///
/// # Errors
/// Any I/O error, or invalid JSON.
pub fn edit(path: &Path, change: impl FnOnce(&mut serde_json::Map<String, serde_json::Value>)) -> io::Result<()> {
    let mut object = serde_json::from_slice(&fs::read(path)?)?;
    change(&mut object);
    object.remove("sum");
    fs::write(path, serde_json::to_vec(&object)?)
}

/// Copies a directory recursively into an empty or missing directory, and syncs the copy.
///
/// # Errors
/// Any I/O error.
pub fn copy(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy(&entry.path(), &target)?;
        } else {
            fs::copy(entry.path(), &target)?;
            sync(&target)?;
        }
    }
    sync(to)?;
    sync(to.parent().unwrap_or(to))
}

fn sync(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}
