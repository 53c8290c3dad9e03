//! Publishes a set of files with one atomic switch, in the layout of a Kubernetes volume.
//!
//! ```text
//! conf/
//!     nginx.conf -> ..data/nginx.conf     one link for each top-level name
//!     ..data -> ..41-9f3a07c2-5be1d0aa    the link that is switched
//!     ..41-9f3a07c2-5be1d0aa/             a version: its revision, a random number, and its fingerprint
//!     ..muster/
//!         lock                            keeps a second `render` away
//!         next/                           the version that is being written and validated
//!         origin                          the command and the cluster that the published files come from
//!         reloaded                        the version for which the reload command last succeeded
//! ```
//!
//! - A version is complete and synced before the link changes, so neither a kill nor a power failure shows a partial one.
//! - A program that watches `conf` gets no event before a version is valid, and gets one after the old version is gone.
//!   Traefik needs both, because it also reads hidden directories.
//! - `conf` may belong to a hostile user. Files are written only below `..muster`, which no other user can change.
//! - `render` writes and deletes only through the directory that it has opened, and follows no link inside it.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::hash::Hash;
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, FileType, OFlags, Timespec, Timestamps, UTIME_NOW, renameat, symlinkat, utimensat};
use rustix::process::geteuid;
use uuid::Uuid;

use super::access::Access;
use super::handle::{CREATE_NEW, Handle};
use super::origin::{Origin, Selection};
use super::version::{self, Files};

const DATA: &str = "..data";
const STATE: &str = "..muster";
const STAGED: &str = "next";
const RELOADED: &str = "reloaded";
const ORIGIN: &str = "origin";
const NEXT_ORIGIN: &str = "next-origin";
/// The mode of the directories that outlast a change of `--mode`. Each version has its own permissions.
const PUBLIC: u32 = 0o755;

/// A published directory, which this process has locked.
pub(super) struct Directory {
    path: PathBuf,
    root: Handle,
    state: Handle,
    lock: File,
    access: Access,
    selection: Selection,
}

impl Directory {
    /// Opens the directory, and creates it if necessary.
    pub(super) fn open(path: &Path, access: Access, selection: Selection) -> io::Result<Self> {
        let path = std::path::absolute(path)?;
        let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
            return Err(io::Error::other("the path must end with a name"));
        };
        let parent = Handle::resolve(parent)?;
        if parent.read_link(name).is_some() {
            return Err(io::Error::other("this is a symbolic link; give the real path, or delete the link"));
        }
        parent.create_directory(name, PUBLIC)?;
        let root = Handle(parent.open_file(name, OFlags::DIRECTORY)?);
        if selection.names.is_empty() && root.file_type(STATE).is_none() {
            check_no_foreign_files(&root, &[])?;
        }

        let access = access.within(&root.0.metadata()?);
        root.create_directory(STATE, PUBLIC)?;
        let state = root.open_own(STATE)?;
        let lock = state.lock()?;
        access.apply_to_directory(&state.0, PUBLIC)?;
        Ok(Self { path, root, state, lock, access, selection })
    }

    /// Fails if this command would delete or replace the files of another command.
    pub(super) fn check_takeover(&self) -> io::Result<()> {
        let mut published = self.published_names().unwrap_or_default();
        let is_shared = check_no_foreign_files(&self.root, &published).is_err();
        published.retain(|name| is_own_link(&self.root, name));
        let (earlier, of_prefix) = match self.origin()? {
            Some(Origin { selection, .. }) => (selection.clone(), format!(" of the prefix {:?}", selection.prefix)),
            // A directory of release 6.0 adopts its next command, but loses no file if it also has other files.
            None if is_shared => (self.selection.clone(), String::new()),
            None => return Ok(()),
        };
        match self.selection.find_lost_name(&earlier, &published) {
            Some(name) => Err(io::Error::other(format!(
                "an earlier `muster render`{of_prefix} published {name:?}, which this command would delete or replace; \
                 use another directory, name all files in one command, or add --replace"
            ))),
            None => Ok(()),
        }
    }

    /// Returns where the published files come from, if that was recorded.
    pub(super) fn origin(&self) -> io::Result<Option<Origin>> {
        match self.read_state(ORIGIN).and_then(|text| Ok(serde_json::from_str(&text)?)) {
            Ok(origin) => Ok(Some(origin)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(io::Error::other(format!(
                "cannot tell whose files these are; if they are this command's, delete {STATE}/{ORIGIN}: {error}"
            ))),
        }
    }

    /// Records that the files come from this command and from `cluster`. The version `keep` is never deleted afterwards.
    pub(super) fn record_origin(&self, cluster: Option<Uuid>, keep: Option<&OsStr>) -> io::Result<()> {
        let recorded = self.origin()?;
        let mut kept = recorded.clone().map(|origin| origin.kept).unwrap_or_default();
        kept.retain(|version| self.root.file_type(version).is_some() && keep != Some(version.as_ref()));
        kept.extend(keep.map(|version| version.to_string_lossy().into_owned()));
        let origin = Origin { selection: self.selection.clone(), cluster, kept };
        if recorded.as_ref() == Some(&origin) {
            return Ok(());
        }
        self.state.unlink(NEXT_ORIGIN)?;
        let mut file = self.state.open_file(NEXT_ORIGIN, CREATE_NEW)?;
        file.write_all(&serde_json::to_vec(&origin)?)?;
        file.sync_all()?;
        renameat(&self.state.0, NEXT_ORIGIN, &self.state.0, ORIGIN)?;
        self.state.0.sync_all()
    }

    /// Returns the path for the user's commands. Nothing is written through it.
    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns whether the path still leads to the directory that this process has locked.
    pub(super) fn is_in_place(&self) -> bool {
        let [found, locked] = [self.path.join(STATE).join("lock").metadata(), self.lock.metadata()]
            .map(|file| file.ok().map(|file| (file.dev(), file.ino())));
        found == locked
    }

    /// Returns the name of the published version.
    pub(super) fn current_version(&self) -> Option<OsString> {
        self.root.read_link(DATA).map(PathBuf::into_os_string).filter(|name| is_version(name))
    }

    /// Returns whether exactly these files were published, and are still intact.
    pub(super) fn has_published(&self, files: &Files) -> bool {
        let Some(version) = self.current_version() else { return false };
        version.as_bytes().ends_with(self.fingerprint(files).as_bytes())
            && top_level_names(files).iter().all(|name| is_own_link(&self.root, name))
            && self.root.open_own(version).is_ok_and(|version| version::is_intact(&version, files, self.access))
    }

    /// Begins a version without publishing it, and returns its path. With `has_drafts`, it can be validated there.
    pub(super) fn stage(&self, files: &Files, has_drafts: bool) -> io::Result<PathBuf> {
        self.check_names(files)?;
        self.state.remove_tree(STAGED.as_ref())?;
        let staged = version::create_directory(&self.state, STAGED.as_ref(), self.access)
            .map_err(|error| version::write_error("".as_ref(), &error))?;
        version::prepare(&staged, files, self.access, has_drafts)?;
        Ok(self.path.join(STATE).join(STAGED))
    }

    /// Completes the version that was staged with these arguments, and switches to it.
    pub(super) fn publish(&self, revision: u64, files: &Files, has_drafts: bool) -> io::Result<()> {
        let published = self.current_version().and_then(|version| self.root.open_own(version).ok());
        version::complete(&self.state.open_own(STAGED)?, published.as_ref(), files, self.access, has_drafts)?;
        // Other files may have appeared during the validation.
        self.check_names(files)?;
        let version = format!("..{revision}-{:08x}-{}", rand::random::<u32>(), self.fingerprint(files));
        renameat(&self.state.0, STAGED, &self.root.0, &version)?;
        // New links dangle until the switch, so their files appear together with the rest of the change.
        let names = top_level_names(files);
        for name in names.iter().filter(|name| !is_own_link(&self.root, name)) {
            self.set_link(name, &Path::new(DATA).join(name))?;
        }
        self.root.0.sync_all()?;
        self.set_link(DATA.as_ref(), version.as_ref())?;
        self.root.0.sync_all()?;

        // Touch the links, for programs that react only to events with the name of their file.
        let now = Timespec { tv_sec: 0, tv_nsec: UTIME_NOW };
        let times = Timestamps { last_access: now, last_modification: now };
        for name in names {
            let _: Result<_, _> = utimensat(&self.root.0, name, &times, AtFlags::SYMLINK_NOFOLLOW);
        }
        Ok(())
    }

    /// Returns the version for which the reload command last succeeded.
    pub(super) fn reloaded_version(&self) -> Option<OsString> {
        self.read_state(RELOADED).ok().map(Into::into)
    }

    pub(super) fn record_reload(&self, version: &OsStr) -> io::Result<()> {
        self.state.unlink(RELOADED)?;
        self.state.open_file(RELOADED, CREATE_NEW)?.write_all(version.as_bytes())
    }

    /// Deletes the links that lead nowhere, and all versions except for the published one, the kept ones and `in_use`.
    pub(super) fn clean_up(&self, in_use: Option<OsString>) -> io::Result<()> {
        let mut kept = Vec::from_iter(self.current_version().into_iter().chain(in_use));
        kept.extend(self.origin()?.into_iter().flat_map(|origin| origin.kept).map(OsString::from));
        // One failure must not keep the other files from being deleted.
        let mut result = self.state.remove_tree(STAGED.as_ref());
        let published = BTreeSet::from_iter(self.published_names()?);
        for name in self.root.list()? {
            if is_version(&name) && !kept.contains(&name) {
                result = result.and(self.root.remove_tree(&name));
            } else if is_own_link(&self.root, &name) && !published.contains(&name) {
                result = result.and(self.root.unlink(&name));
            }
        }
        result
    }

    fn read_state(&self, name: &str) -> io::Result<String> {
        let file = self.state.open_file(name, OFlags::RDONLY)?;
        let metadata = file.metadata()?;
        if metadata.uid() != geteuid().as_raw() || metadata.mode() & 0o022 != 0 {
            return Err(io::Error::other("another user can change it"));
        }
        io::read_to_string(file)
    }

    /// Fails if a file would take a name that is not ours to take.
    fn check_names(&self, files: &Files) -> io::Result<()> {
        let collision =
            |name: &OsStr| io::Error::other(format!("{name:?} was not created by `muster render`; move it away"));
        if self.current_version().is_none() && self.root.file_type(DATA).is_some() {
            return Err(collision(DATA.as_ref()));
        }
        let published = self.published_names().unwrap_or_default();
        let mut has_new_names = false;
        for name in top_level_names(files) {
            if is_internal(name) {
                return Err(io::Error::other(format!(
                    "the name {name:?} is reserved, because it begins with two dots"
                )));
            }
            if is_own_link(&self.root, name) {
                continue;
            }
            match (self.root.file_type(name), published.iter().any(|published| published == name)) {
                // Our link was deleted, or an editor such as `sed -i` has replaced it with a file.
                (None | Some(FileType::RegularFile), true) => {}
                (None, false) => has_new_names = true,
                (Some(_), _) => return Err(collision(name)),
            }
        }
        if has_new_names && self.selection.names.is_empty() {
            check_no_foreign_files(&self.root, &published)
        } else {
            Ok(())
        }
    }

    fn published_names(&self) -> io::Result<Vec<OsString>> {
        self.current_version().map_or(Ok(Vec::new()), |version| self.root.open_own(version)?.list())
    }

    /// Returns a checksum of the names and the permissions. Listing a version could not tell the file of a deleted key
    /// from a file that a program has added, such as `__pycache__`.
    fn fingerprint(&self, files: &Files) -> String {
        let mut hasher = crc32fast::Hasher::new();
        self.access.hash(&mut hasher);
        files.keys().for_each(|path| path.as_os_str().hash(&mut hasher));
        format!("{:08x}", hasher.finalize())
    }

    /// Creates or replaces a link atomically. Targets are relative, because a container mounts the directory elsewhere.
    fn set_link(&self, name: &OsStr, target: &Path) -> io::Result<()> {
        self.state.unlink("link")?;
        symlinkat(target, &self.state.0, "link")?;
        Ok(renameat(&self.state.0, "link", &self.root.0, name)?)
    }
}

/// Fails if the directory is shared. A writer of keys must not be able to add files to a directory such as `/etc`.
fn check_no_foreign_files(root: &Handle, published: &[OsString]) -> io::Result<()> {
    for name in root.list()? {
        if !(is_internal(&name) || name == "lost+found" || is_own_link(root, &name) || published.contains(&name)) {
            return Err(io::Error::other(format!(
                "the directory has other files, such as {name:?}; name the files to create with --only or --template"
            )));
        }
    }
    Ok(())
}

fn top_level_names(files: &Files) -> BTreeSet<&OsStr> {
    files.keys().filter_map(|path| path.iter().next()).collect()
}

fn is_own_link(root: &Handle, name: &OsStr) -> bool {
    root.read_link(name) == Some(Path::new(DATA).join(name))
}

fn is_internal(name: &OsStr) -> bool {
    name.as_bytes().starts_with(b"..")
}

/// Returns the revision at which a version was published.
pub(super) fn revision_of(version: &OsStr) -> Option<u64> {
    version.to_str()?.strip_prefix("..")?.split_once('-')?.0.parse().ok()
}

fn is_version(name: &OsStr) -> bool {
    let Some(numbers) = name.to_str().and_then(|name| name.strip_prefix("..")) else { return false };
    numbers.split('-').map(|number| u128::from_str_radix(number, 16).is_ok()).eq([true; 3])
}
