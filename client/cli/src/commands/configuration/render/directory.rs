//! Publishes a set of files with one atomic switch.
//!
//! ```text
//! conf -> .conf.muster/41-9f3a07c2      the path that programs read
//! .conf.muster/
//!     41-9f3a07c2/                      a version: the files of revision 41
//!     41-9f3a07c2.files                 their names, so that nothing else is ever deleted
//!     lock                              keeps a second `render` away
//!     reloaded                          the version for which the reload command last succeeded
//! ```
//!
//! A version is complete and synced before the link changes, so neither a kill nor a power failure shows a partial one.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use rustix::process::geteuid;

use crate::output;

const LIST_EXTENSION: &str = "files";

/// The contents of files, by relative paths without `..`.
pub(super) type Files = BTreeMap<PathBuf, Bytes>;

/// A published directory, which this process has locked.
pub(super) struct Directory {
    link: PathBuf,
    /// The directory of the versions.
    store: PathBuf,
    file_mode: u32,
    _lock: File,
}

impl Directory {
    /// # Errors
    /// If `link` or the directory of its versions exists and belongs to somebody else, or to a running `render`.
    pub(super) fn open(link: &Path, file_mode: u32) -> io::Result<Self> {
        let link = std::path::absolute(link)?;
        let (Some(parent), Some(name)) = (link.parent(), link.file_name()) else {
            return Err(io::Error::other("the path must end with a name"));
        };
        // This also drops a final slash, with which the system would follow the link.
        let (link, store) = (parent.join(name), parent.join(format!(".{}.muster", name.display())));
        read_own_link(&link, &store)?;
        match DirBuilder::new().mode(0o700).create(&store) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
            Ok(()) | Err(_) => {}
        }
        // Another user could have planted lists of files to delete.
        let is_own = store.symlink_metadata().is_ok_and(|it| it.is_dir() && it.uid() == geteuid().as_raw());
        if !is_own || (!store.join("lock").exists() && store.read_dir()?.next().is_some()) {
            return Err(io::Error::other(format!(
                "{} was not created by this user's `muster render`",
                store.display()
            )));
        }
        let lock = File::options().append(true).create(true).mode(0o600).open(store.join("lock"))?;
        lock.try_lock().map_err(|_| io::Error::other("another `muster render` is writing this directory"))?;
        fs::set_permissions(&store, directory_permissions(file_mode))?;
        Ok(Self { link, store, file_mode, _lock: lock })
    }

    /// Returns the path of the published version.
    pub(super) fn current_version(&self) -> io::Result<Option<PathBuf>> {
        read_own_link(&self.link, &self.store)
    }

    /// Returns whether the published version has exactly these files, with the right mode.
    pub(super) fn has_published(&self, files: &Files) -> bool {
        let Ok(Some(version)) = self.current_version() else { return false };
        let is_same = |(name, content): (&PathBuf, &Bytes)| {
            let path = version.join(name);
            path.metadata().is_ok_and(|it| it.permissions().mode() & 0o777 == self.file_mode)
                && fs::read(path).is_ok_and(|found| found == *content)
        };
        read_file_list(&version).is_ok_and(|names| names.iter().eq(files.keys())) && files.iter().all(is_same)
    }

    /// Writes a version without publishing it, and returns its path.
    pub(super) fn write_version(&self, revision: u64, files: &Files) -> io::Result<PathBuf> {
        let version = self.store.join(format!("{revision}-{:08x}", rand::random::<u32>()));
        let names: Vec<&[u8]> = files.keys().map(|name| name.as_os_str().as_bytes()).collect();
        self.write_file(&version.with_extension(LIST_EXTENSION), &names.join(&0))?;
        let directories = parent_directories(files.keys());
        let about = |name: &Path, error: io::Error| {
            io::Error::other(format!("failed to write {}: {error}", output::escape_bytes(name.as_os_str().as_bytes())))
        };
        for name in &directories {
            fs::create_dir(version.join(name)).map_err(|error| about(name, error))?;
            fs::set_permissions(version.join(name), directory_permissions(self.file_mode))?;
        }
        for (name, content) in files {
            self.write_file(&version.join(name), content).map_err(|error| about(name, error))?;
        }
        for directory in directories.iter().map(|name| version.join(name)).chain([self.store.clone()]) {
            File::open(directory)?.sync_all()?;
        }
        Ok(version)
    }

    /// Points the link to `version`.
    pub(super) fn publish(&self, version: &Path) -> io::Result<()> {
        // The link may have been replaced since the start.
        self.current_version()?;
        let parent = self.link.parent().unwrap_or(&self.store);
        let next = self.store.join("next");
        let _: Result<_, _> = fs::remove_file(&next);
        // A relative link also works in a container that mounts the parent directory elsewhere.
        symlink(version.strip_prefix(parent).unwrap_or(version), &next)?;
        fs::rename(next, &self.link)?;
        File::open(parent)?.sync_all()
    }

    /// Returns the version for which the reload command last succeeded.
    pub(super) fn reloaded_version(&self) -> Option<PathBuf> {
        fs::read_to_string(self.store.join("reloaded")).ok().map(|name| self.store.join(name))
    }

    pub(super) fn record_reload(&self, version: &Path) -> io::Result<()> {
        fs::write(self.store.join("reloaded"), version.file_name().unwrap_or_default().as_bytes())
    }

    /// Deletes all versions except for the published one, and the one that the program has loaded.
    pub(super) fn delete_old_versions(&self) -> io::Result<()> {
        let kept = [self.current_version()?, self.reloaded_version()];
        for entry in self.store.read_dir()? {
            let list = entry?.path();
            let version = list.with_extension("");
            if list.extension().is_some_and(|it| it == LIST_EXTENSION)
                && !kept.iter().flatten().any(|it| *it == version)
            {
                delete_version(&version)?;
            }
        }
        Ok(())
    }

    fn write_file(&self, path: &Path, content: &[u8]) -> io::Result<()> {
        let mut file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
        file.write_all(content)?;
        file.set_permissions(Permissions::from_mode(self.file_mode))?;
        file.sync_all()
    }
}

/// Returns the version that `link` points to, or `None` if `link` does not exist.
fn read_own_link(link: &Path, store: &Path) -> io::Result<Option<PathBuf>> {
    match link.read_link().map(|target| link.with_file_name(target)) {
        Ok(version) if version.parent() == Some(store) => Ok(Some(version)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) if error.kind() != ErrorKind::InvalidInput => Err(error),
        Ok(_) | Err(_) => {
            Err(io::Error::other("this path was not created by `muster render`; name one that does not exist yet"))
        }
    }
}

fn read_file_list(version: &Path) -> io::Result<Vec<PathBuf>> {
    let list = fs::read(version.with_extension(LIST_EXTENSION))?;
    Ok(list
        .split(|byte| *byte == 0)
        .filter(|name| !name.is_empty())
        .map(|name| OsStr::from_bytes(name).into())
        .collect())
}

/// Deletes the listed files of a version, and the directories that this leaves empty. The version may be incomplete.
fn delete_version(version: &Path) -> io::Result<()> {
    let names = read_file_list(version)?;
    for name in &names {
        let _: Result<_, _> = fs::remove_file(version.join(name));
    }
    for directory in parent_directories(&names).iter().rev() {
        let _: Result<_, _> = fs::remove_dir(version.join(directory));
    }
    if version.exists() {
        log::warn!("left {} in place, because it has files that `muster render` did not create", version.display());
    }
    fs::remove_file(version.with_extension(LIST_EXTENSION))
}

/// Returns the directories that contain these files, including the empty path. Parents sort before their children.
fn parent_directories<'a>(names: impl IntoIterator<Item = &'a PathBuf>) -> BTreeSet<&'a Path> {
    names.into_iter().flat_map(|name| name.ancestors().skip(1)).chain([Path::new("")]).collect()
}

/// Lets those who may read the files enter the directories.
fn directory_permissions(file_mode: u32) -> Permissions {
    let readers = file_mode & 0o444;
    Permissions::from_mode(0o700 | readers | readers >> 2)
}
