//! Lists and measures an archive in a directory. All functions block.
//!
//! object_store's own listings skip each entry that they fail to `stat`, as after an error of NFS.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

use muster_store::disk::{DISK_RESERVE_BYTES, Inodes, RESERVED_INODES};
use muster_store::log::{count_inodes, free_bytes};

use super::ArchiveError;
use super::bucket::Failure;

/// The space that an archive leaves free in its directory, which may be on the same disk as a node's data.
const MIN_FREE_BYTES: u64 = 4 * DISK_RESERVE_BYTES;

/// The entries of one directory, in no particular order.
#[derive(Debug, Default)]
pub(super) struct Listing {
    /// The name and the size of each file.
    pub(super) files: Vec<(String, u64)>,
    pub(super) directories: Vec<String>,
}

/// Lists the entries of `dir` whose names sort behind `after`. A missing directory has none.
pub(super) fn list(dir: &Path, after: &str) -> Result<Listing, Failure> {
    read_entries(dir, after).map_err(|error| {
        let cause = format!("cannot list {}: {error}", dir.display());
        match error.kind() {
            ErrorKind::PermissionDenied => Failure::Permanent(cause),
            _ => Failure::Transient(cause),
        }
    })
}

fn read_entries(dir: &Path, after: &str) -> io::Result<Listing> {
    let mut listing = Listing::default();
    for entry in unless_missing(fs::read_dir(dir))?.into_iter().flatten() {
        // object_store uploads to `NAME#NUMBER`, and then renames that file.
        let name = entry?.file_name().into_string().ok().filter(|name| **name > *after && !name.contains('#'));
        let Some(name) = name else { continue };
        match unless_missing(fs::metadata(dir.join(&name)))? {
            Some(metadata) if metadata.is_dir() => listing.directories.push(name),
            Some(metadata) => listing.files.push((name, metadata.len())),
            None => {}
        }
    }
    Ok(listing)
}

/// Retention may delete a file or a directory at any time.
fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
        result => result.map(Some),
    }
}

/// Fails if more objects in `dir` could take the space or the inodes of a node on the same disk.
pub(super) fn check_free_space(dir: &Path) -> Result<(), ArchiveError> {
    if let Some(free @ ..MIN_FREE_BYTES) = free_bytes(dir) {
        let [free, needed] = [free >> 20, MIN_FREE_BYTES >> 20];
        return Err(ArchiveError::Unavailable(format!(
            "its disk has {free} MiB free, and must keep {needed} MiB; add space, or lower --archive-retention"
        )));
    }
    let Some(Inodes { free, total }) = count_inodes(dir) else { return Ok(()) };
    // A node's files are large, so a small share is enough to fill the rest of the disk with them.
    let needed = (total / 100).clamp(4 * RESERVED_INODES, 10_000);
    if free < needed {
        return Err(ArchiveError::Unavailable(format!(
            "its disk has {free} inodes free, and must keep {needed} (see `df -i`); enlarge the disk, lower \
             --archive-retention, or raise --archive-upload-interval"
        )));
    }
    Ok(())
}
