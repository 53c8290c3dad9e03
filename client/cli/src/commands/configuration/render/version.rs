//! Writes and checks the files of one version.
//!
//! A file that has not changed is a hard link to the file of the published version, so it costs no write and no fsync.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::Metadata;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use rustix::fs::{AtFlags, OFlags, linkat};

use super::access::Access;
use super::handle::{CREATE_NEW, Handle};

/// The contents of files, by relative paths without `..`.
pub(super) type Files = BTreeMap<PathBuf, Bytes>;

/// Fills the empty directory `staged` with `files`, and makes them durable.
pub(super) fn write(staged: &Handle, published: Option<&Handle>, files: &Files, access: Access) -> io::Result<()> {
    let failed = |path: &Path, error: io::Error| {
        io::Error::other(format!("failed to write {:?}: {error}", Path::new(".").join(path)))
    };
    let directories = group_by_directory(files);
    // Parents sort before their children.
    for path in directories.keys() {
        if let Some((parent, name)) = path.parent().zip(path.file_name()) {
            let created = staged.open_own(parent).and_then(|parent| create_directory(&parent, name, access));
            created.map_err(|error| failed(path, error))?;
        }
    }
    for (path, files) in directories {
        let directory = staged.open_own(path)?;
        let metadata = directory.0.metadata()?;
        let previous = published.and_then(|published| published.open_own(path).ok());
        for (name, content) in files {
            // A link can fail, because some file systems have none.
            let is_linked = previous.as_ref().is_some_and(|previous| {
                metadata_if_equal(previous, name, content).is_some_and(|file| access.matches_new_file(&file, &metadata))
                    && linkat(&previous.0, name, &directory.0, name, AtFlags::empty()).is_ok()
            });
            if !is_linked {
                create_file(&directory, name, content, access).map_err(|error| failed(&path.join(name), error))?;
            }
        }
        directory.0.sync_all()?;
    }
    Ok(())
}

/// Returns whether `version` has all `files`, with their contents and permissions.
pub(super) fn is_intact(version: &Handle, files: &Files, access: Access) -> bool {
    group_by_directory(files).into_iter().all(|(path, files)| {
        let Ok(directory) = version.open_own(path) else { return false };
        files.into_iter().all(|(name, content)| {
            metadata_if_equal(&directory, name, content).is_some_and(|file| access.matches(&file))
        })
    })
}

/// Creates a directory of a version, and opens it.
pub(super) fn create_directory(parent: &Handle, name: &OsStr, access: Access) -> io::Result<Handle> {
    let mode = access.directory_mode();
    parent.create_directory(name, mode)?;
    let directory = parent.open_own(name)?;
    access.apply_to_directory(&directory.0, mode)?;
    Ok(directory)
}

fn create_file(directory: &Handle, name: &OsStr, content: &[u8], access: Access) -> io::Result<()> {
    let mut file = directory.open_file(name, CREATE_NEW)?;
    file.write_all(content)?;
    access.apply(&file)?;
    file.sync_all()
}

/// Returns the metadata of a file, if it is a regular file with exactly this content.
fn metadata_if_equal(directory: &Handle, name: &OsStr, content: &[u8]) -> Option<Metadata> {
    let mut file = directory.open_file(name, OFlags::RDONLY).ok()?;
    let metadata = file.metadata().ok().filter(|file| file.is_file() && file.len() == content.len() as u64)?;
    let mut found = vec![0; content.len()];
    file.read_exact(&mut found).ok()?;
    (found == content).then_some(metadata)
}

/// Lists every directory, including the top one, with the names and contents of the files directly in it.
fn group_by_directory(files: &Files) -> BTreeMap<&Path, Vec<(&OsStr, &Bytes)>> {
    let mut directories = BTreeMap::from([(Path::new(""), Vec::new())]);
    for (path, content) in files {
        let Some((parent, name)) = path.parent().zip(path.file_name()) else { continue };
        directories.entry(parent).or_default().push((name, content));
    }
    for ancestor in Vec::from_iter(directories.keys().flat_map(|&path| path.ancestors())) {
        directories.entry(ancestor).or_default();
    }
    directories
}
