//! File operations relative to an open directory.
//!
//! Another user may rename or replace an entry at any time. So each operation takes a single name, and never follows a
//! symbolic link with that name.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{self, AtFlags, FileType, Mode, OFlags, RawMode};
use rustix::io::Errno;
use rustix::process::{geteuid, umask};

/// Linux follows the same number of links in a path.
const MAX_LINKS: usize = 40;

/// Opens a directory only to look up names. On Linux, that needs no permission to list it.
#[cfg(target_os = "linux")]
const LOOKUP: OFlags = OFlags::DIRECTORY.union(OFlags::PATH);
#[cfg(not(target_os = "linux"))]
const LOOKUP: OFlags = OFlags::DIRECTORY;

pub(super) const CREATE_NEW: OFlags = OFlags::WRONLY.union(OFlags::CREATE).union(OFlags::EXCL);

/// An open directory.
pub(super) struct Handle(pub(super) File);

impl Handle {
    /// Opens an absolute path. It follows only links that no other user can have placed, such as `/var/run`.
    pub(super) fn resolve(path: &Path) -> io::Result<Self> {
        let is_trusted = |user| user == 0 || user == geteuid().as_raw();
        let mut current = Self(File::open("/")?);
        let mut pending: Vec<OsString> = path.iter().rev().map(Into::into).collect();
        let mut links = 0;
        while let Some(name) = pending.pop() {
            let Some(target) = current.read_link(&name) else {
                current = Self(current.open_file(&name, LOOKUP)?);
                continue;
            };
            let parent = current.0.metadata()?;
            let link = fs::statat(&current.0, &name, AtFlags::SYMLINK_NOFOLLOW)?;
            if !is_trusted(link.st_uid) || !is_trusted(parent.uid()) || parent.mode() & 0o022 != 0 {
                let problem = format!("{name:?} is a symbolic link that another user can change; give the real path");
                return Err(io::Error::other(problem));
            }
            links += 1;
            if links > MAX_LINKS {
                return Err(Errno::LOOP.into());
            }
            pending.extend(target.iter().rev().map(Into::into));
        }
        Ok(current)
    }

    pub(super) fn open_file(&self, name: impl AsRef<OsStr>, flags: OFlags) -> io::Result<File> {
        // Without `NONBLOCK`, a FIFO would block forever.
        let flags = flags | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        Ok(fs::openat(&self.0, name.as_ref(), flags, Mode::RUSR | Mode::WUSR)?.into())
    }

    /// Opens a directory of this user, by a relative path without `..`.
    pub(super) fn open_own(&self, path: impl AsRef<Path>) -> io::Result<Self> {
        let mut current = Self(self.0.try_clone()?);
        for name in path.as_ref() {
            let opened = current.open_file(name, OFlags::DIRECTORY);
            current = Self(opened.map_err(|error| io::Error::new(error.kind(), format!("{name:?}: {error}")))?);
            if current.0.metadata()?.uid() != geteuid().as_raw() {
                return Err(io::Error::other(format!("{name:?} belongs to another user")));
            }
        }
        Ok(current)
    }

    /// Creates a directory with exactly this mode, unless the name exists already.
    pub(super) fn create_directory(&self, name: impl AsRef<OsStr>, mode: u32) -> io::Result<()> {
        // Changing the mode afterwards could clear an inherited setgid bit. No other thread creates files.
        let mask = umask(Mode::empty());
        let created = fs::mkdirat(&self.0, name.as_ref(), Mode::from_raw_mode(mode as RawMode));
        umask(mask);
        match created {
            Ok(()) | Err(Errno::EXIST) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    pub(super) fn list(&self) -> io::Result<Vec<OsString>> {
        let mut names = Vec::new();
        for entry in fs::Dir::read_from(&self.0)? {
            names.push(OsStr::from_bytes(entry?.file_name().to_bytes()).to_owned());
        }
        names.retain(|name| name != "." && name != "..");
        Ok(names)
    }

    pub(super) fn file_type(&self, name: impl AsRef<OsStr>) -> Option<FileType> {
        let found = fs::statat(&self.0, name.as_ref(), AtFlags::SYMLINK_NOFOLLOW).ok()?;
        Some(FileType::from_raw_mode(found.st_mode))
    }

    pub(super) fn read_link(&self, name: impl AsRef<OsStr>) -> Option<PathBuf> {
        let target = fs::readlinkat(&self.0, name.as_ref(), Vec::new()).ok()?;
        Some(OsStr::from_bytes(target.as_bytes()).into())
    }

    /// Deletes a file or a link, if it exists.
    pub(super) fn unlink(&self, name: impl AsRef<OsStr>) -> io::Result<()> {
        match fs::unlinkat(&self.0, name.as_ref(), AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Like [`Self::unlink`], but also deletes a directory of this user with its contents.
    pub(super) fn remove_tree(&self, name: &OsStr) -> io::Result<()> {
        let unlinked = self.unlink(name);
        if unlinked.is_ok() || self.file_type(name) != Some(FileType::Directory) {
            return unlinked;
        }
        // An empty directory may have any owner. `nginx -t` creates such directories for its workers.
        if fs::unlinkat(&self.0, name, AtFlags::REMOVEDIR).is_ok() {
            return Ok(());
        }
        let directory = self.open_own(name)?;
        // One failure must not keep the other files, which may be secrets, from being deleted.
        let mut result = Ok(());
        for child in directory.list()? {
            result = result.and(directory.remove_tree(&child));
        }
        result?;
        Ok(fs::unlinkat(&self.0, name, AtFlags::REMOVEDIR)?)
    }

    /// Locks the file `lock`. A directory that has other files but not that one is not ours.
    pub(super) fn lock(&self) -> io::Result<File> {
        if !self.list()?.is_empty() && self.file_type("lock").is_none() {
            return Err(io::Error::other(
                "its hidden directory has no lock file, so `muster render` did not create it",
            ));
        }
        let lock = self.open_file("lock", OFlags::CREATE | OFlags::WRONLY)?;
        lock.try_lock().map_err(|_| io::Error::other("another `muster render` is writing this directory"))?;
        Ok(lock)
    }
}
