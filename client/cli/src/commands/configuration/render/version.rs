//! Writes and checks the files of one version.
//!
//! A file that has not changed is a hard link to the file of the published version, so it costs no write and no fsync.
//! But a validation must not see such links, because by editing one it would change the published version. It gets
//! *drafts*: copies of all files, which are not fsynced. The unchanged drafts are replaced with links afterwards.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{File, Metadata};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use rustix::fs::{AtFlags, OFlags, linkat};

use super::access::Access;
use super::handle::{CREATE_NEW, Handle};

/// The contents of files, by relative paths without `..`.
pub(super) type Files = BTreeMap<PathBuf, Bytes>;

/// Creates the directories of `files` in the empty directory `staged`. With `has_drafts`, also writes all files, but
/// fsyncs none.
pub(super) fn prepare(staged: &Handle, files: &Files, access: Access, has_drafts: bool) -> io::Result<()> {
    // Parents sort before their children.
    for (path, files) in group_by_directory(files) {
        let directory = match path.parent().zip(path.file_name()) {
            Some((parent, name)) => staged.open_own(parent).and_then(|parent| create_directory(&parent, name, access)),
            None => staged.open_own(path),
        };
        let directory = directory.map_err(|error| write_error(path, &error))?;
        if has_drafts {
            for (name, content) in files {
                create_file(&directory, name, content, access)
                    .map_err(|error| write_error(&path.join(name), &error))?;
            }
        }
    }
    Ok(())
}

/// Gives a [prepared](prepare) version its final files, and makes it durable.
pub(super) fn complete(
    staged: &Handle,
    published: Option<&Handle>,
    files: &Files,
    access: Access,
    has_drafts: bool,
) -> io::Result<()> {
    for (path, files) in group_by_directory(files) {
        let directory = staged.open_own(path)?;
        let metadata = directory.0.metadata()?;
        let previous = published.and_then(|published| published.open_own(path).ok());
        let complete_file = |name: &OsStr, content: &[u8]| {
            let is_right_in = |directory: &Handle| {
                metadata_if_equal(directory, name, content)
                    .is_some_and(|file| access.matches_new_file(&file, &metadata))
            };
            let unchanged = previous.as_ref().filter(|previous| is_right_in(previous));
            if has_drafts {
                // Whatever the validation has made of a draft is published, even its deletion.
                if unchanged.is_none() || !is_right_in(&directory) {
                    return match directory.open_file(name, OFlags::RDONLY) {
                        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
                        draft => draft?.sync_all(),
                    };
                }
                directory.unlink(name)?;
            }
            // A link can fail, because some file systems have none.
            if unchanged.is_some_and(|previous| linkat(&previous.0, name, &directory.0, name, AtFlags::empty()).is_ok())
            {
                return Ok(());
            }
            create_file(&directory, name, content, access)?.sync_all()
        };
        for (name, content) in files {
            complete_file(name, content).map_err(|error| write_error(&path.join(name), &error))?;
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

fn create_file(directory: &Handle, name: &OsStr, content: &[u8], access: Access) -> io::Result<File> {
    let mut file = directory.open_file(name, CREATE_NEW)?;
    file.write_all(content)?;
    access.apply(&file)?;
    Ok(file)
}

pub(super) fn write_error(path: &Path, error: &io::Error) -> io::Error {
    io::Error::other(format!("failed to write {:?}: {error}", Path::new(".").join(path)))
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
