//! A server's data directory: locked against other processes, and reached through its open file descriptor.
//!
//! ```text
//! --data-dir /data ──lock──> the directory <── /proc/self/fd/5, for all I/O
//!              └── later: a mount, a rename or a changed link ──> another directory, which is never touched
//! ```
//!
//! - The anchor is a path instead of `openat`, because the storage engine accepts only paths.
//! - Its descriptor is never closed. Otherwise a thread that outlives the lock could write to whichever directory gets
//!   that number next.
//! - Without `/proc`, as on macOS, I/O uses the resolved path until [`LockedDir::wait_until_displaced`] returns.
//!
//! A server writes only to the directory that it has locked, and neither replaces nor deletes a file that is not its
//! own. The exceptions are the reserved names in `docs/internals/storage.md`, and the directories that a restore
//! replaces.

use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedMutexGuard, oneshot};

use crate::{paths, warnings};

const LOCK_FILE: &str = "lock";
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// A locked directory. The lock is released when the last clone is dropped.
#[derive(Debug, Clone)]
pub struct LockedDir(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    given: PathBuf,
    path: PathBuf,
    anchor: Option<&'static Mutex<OwnedFd>>,
    locks: Mutex<Locks>,
    in_use: Arc<tokio::sync::Mutex<()>>,
    has_deleted_files: AtomicBool,
}

#[derive(Debug)]
struct Locks {
    dir: LockedFile,
    file: LockedFile,
}

/// Releases the lock on a file when it is dropped. Closing the file would not be enough, because a child process shares
/// the lock from its `fork` until its `exec`.
#[derive(Debug)]
pub struct LockedFile(pub File);

impl Drop for LockedFile {
    fn drop(&mut self) {
        let _: Result<_, _> = self.0.unlock();
    }
}

/// The path of a data directory no longer leads to the directory that the server has locked.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "stopped: {0} no longer leads to the data directory that this server has locked, because a volume was mounted or \
     unmounted there, or the directory was renamed; make sure that the path has the right data, then start the server \
     again"
)]
pub struct DirDisplaced(PathBuf);

impl LockedDir {
    /// Locks an existing directory. This uses up one file descriptor for the life of the process.
    ///
    /// # Errors
    /// [`ErrorKind::WouldBlock`] if the directory is already locked, or any error from opening it.
    pub fn lock(given: &Path) -> io::Result<Self> {
        if cfg!(simulated) {
            return Self::lock_without_anchor(given);
        }
        let dir = File::open(given)?;
        let alias = paths::register_alias(dir.as_raw_fd(), given);
        let is_usable = leads_to_file(&alias, &dir).unwrap_or(false);
        let anchor = &*Box::leak(Box::new(Mutex::new(OwnedFd::from(dir))));
        Self::new(given, if is_usable { alias } else { given.canonicalize()? }, Some(anchor))
    }

    /// Like [`Self::lock`], but I/O uses `path` as it is. This is for a directory inside a locked directory.
    ///
    /// # Errors
    /// See [`Self::lock`].
    pub fn lock_without_anchor(path: &Path) -> io::Result<Self> {
        Self::new(path, path.to_owned(), None)
    }

    fn new(given: &Path, path: PathBuf, anchor: Option<&'static Mutex<OwnedFd>>) -> io::Result<Self> {
        let locks = Mutex::new(Locks::acquire(&path)?);
        Ok(Self(Arc::new(Shared {
            given: given.to_owned(),
            path,
            anchor,
            locks,
            in_use: Arc::default(),
            has_deleted_files: false.into(),
        })))
    }

    /// Returns the path to use for all I/O. [`paths::shown`] formats it for a message.
    pub fn path(&self) -> &Path {
        &self.0.path
    }

    /// Returns the path that the user gave.
    pub fn given_path(&self) -> &Path {
        &self.0.given
    }

    /// Reserves the files for one user within this process. Returns `None` while an earlier guard exists.
    pub fn try_reserve(&self) -> Option<OwnedMutexGuard<()>> {
        self.0.in_use.clone().try_lock_owned().ok()
    }

    /// Waits until no guard from [`Self::try_reserve`] exists.
    pub async fn wait_until_unreserved(&self) {
        drop(self.0.in_use.lock().await);
    }

    /// Returns whether the directory itself was deleted. Blocks.
    pub fn is_deleted(&self) -> bool {
        let locks = self.0.locks.lock();
        let is_unlinked = |file: &File| file.metadata().is_ok_and(|metadata| metadata.nlink() == 0);
        // Some file systems don't count the links of a directory.
        is_unlinked(&locks.dir.0) || (is_unlinked(&locks.file.0) && !self.given_path_leads_to(&locks.dir.0))
    }

    /// Returns whether the directory still exists, but the user's path no longer leads to it. Blocks.
    pub fn is_displaced(&self) -> bool {
        let is_in_place = self.given_path_leads_to(&self.0.locks.lock().dir.0);
        !is_in_place && !self.is_deleted()
    }

    fn given_path_leads_to(&self, dir: &File) -> bool {
        // An I/O error proves nothing.
        leads_to_file(&self.0.given, dir).unwrap_or(true)
    }

    /// Records whether the server has open files that were deleted, and that an exit would therefore destroy.
    pub fn set_has_deleted_files(&self, has_deleted_files: bool) {
        self.0.has_deleted_files.store(has_deleted_files, Ordering::SeqCst);
    }

    /// Waits until the server must exit because the directory [is displaced](Self::is_displaced). Does not return while
    /// the server has deleted files open.
    pub async fn wait_until_displaced(&self) -> DirDisplaced {
        if cfg!(simulated) {
            return std::future::pending().await;
        }
        // A thread of its own wakes once for each check. A timer and a blocking task would wake three threads.
        loop {
            let (report, reported) = oneshot::channel();
            let dir = Arc::downgrade(&self.0);
            let thread = std::thread::Builder::new().name("data-dir".to_owned());
            warnings::track_task(
                "watch the data directory",
                &thread.spawn(move || Self::watch(&dir, report)).map(drop),
            );
            match reported.await {
                Ok(displaced) => return displaced,
                Err(_) => tokio::time::sleep(CHECK_INTERVAL).await,
            }
        }
    }

    /// Checks the directory until it is displaced, or until the report's receiver is dropped. Blocks.
    fn watch(dir: &Weak<Shared>, report: oneshot::Sender<DirDisplaced>) {
        // One check is not enough, because a network file system may fail briefly.
        let mut was_displaced = false;
        loop {
            std::thread::sleep(CHECK_INTERVAL);
            if report.is_closed() {
                return;
            }
            let Some(dir) = dir.upgrade().map(Self) else { return };
            let is_displaced = dir.is_displaced();
            if was_displaced && is_displaced && !dir.0.has_deleted_files.load(Ordering::SeqCst) {
                let _: Result<_, _> = report.send(DirDisplaced(dir.0.given.clone()));
                return;
            }
            was_displaced = is_displaced;
        }
    }

    /// Creates and locks the directory or its lock file again if they were deleted. [`Self::path`] stays valid. Blocks.
    ///
    /// # Errors
    /// [`ErrorKind::DirectoryNotEmpty`] if another directory with files has taken its place, or any I/O error.
    pub fn recreate_if_deleted(&self) -> io::Result<()> {
        let Shared { given, path, anchor, locks, .. } = &*self.0;
        if self.is_deleted() {
            let mut locks = locks.lock();
            fs::create_dir_all(given)?;
            File::open(given.join(".."))?.sync_all()?;
            let dir = File::open(given)?;
            if fs::read_dir(given)?.next().is_some() {
                return Err(io::Error::new(ErrorKind::DirectoryNotEmpty, DirDisplaced(given.clone())));
            }
            if let Some(anchor) = anchor {
                rustix::io::dup2(&dir, &mut anchor.lock())?;
            }
            *locks = Locks::acquire(path)?;
        } else if !path.join(LOCK_FILE).try_exists()? {
            locks.lock().file = lock_file_in(path)?;
        }
        Ok(())
    }
}

impl Locks {
    fn acquire(path: &Path) -> io::Result<Self> {
        // The lock on the directory holds even if someone deletes the lock file, but not all file systems support it.
        let dir = File::open(path)?;
        if let Err(fs::TryLockError::WouldBlock) = dir.try_lock() {
            return Err(ErrorKind::WouldBlock.into());
        }
        Ok(Self { dir: LockedFile(dir), file: lock_file_in(path)? })
    }
}

fn lock_file_in(dir: &Path) -> io::Result<LockedFile> {
    let file = File::options().create(true).truncate(false).read(true).write(true).open(dir.join(LOCK_FILE))?;
    file.try_lock()?;
    Ok(LockedFile(file))
}

/// Returns whether `path` names the open `file`, which is not so once the file was deleted, moved or replaced.
///
/// # Errors
/// When an I/O error prevents the check.
pub fn leads_to_file(path: &Path, file: &File) -> io::Result<bool> {
    let id = |metadata: Metadata| (metadata.dev(), metadata.ino());
    match fs::metadata(path) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(false),
        named => Ok(id(named?) == id(file.metadata()?)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn locked() -> (tempfile::TempDir, PathBuf, LockedDir) {
        let parent = tempfile::tempdir().unwrap();
        let given = parent.path().join("data");
        fs::create_dir(&given).unwrap();
        let dir = LockedDir::lock(&given).unwrap();
        (parent, given, dir)
    }

    #[tokio::test(start_paused = true)]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
    async fn writes_follow_the_directory_and_not_its_path() {
        let (parent, given, dir) = locked();
        assert!(!dir.is_displaced());
        fs::rename(&given, parent.path().join("moved")).unwrap();
        fs::create_dir(&given).unwrap();
        fs::write(dir.path().join("file"), "").unwrap();
        assert!(parent.path().join("moved/file").exists() && !given.join("file").exists());

        dir.set_has_deleted_files(true);
        assert!(tokio::time::timeout(10 * CHECK_INTERVAL, dir.wait_until_displaced()).await.is_err());
        dir.set_has_deleted_files(false);
        assert_eq!(dir.wait_until_displaced().await, DirDisplaced(given));
    }

    #[test]
    fn the_lock_lasts_until_the_last_clone_is_dropped_even_without_its_file() {
        let (_parent, given, dir) = locked();
        drop(dir.clone());
        fs::remove_file(given.join(LOCK_FILE)).unwrap();
        assert_eq!(LockedDir::lock(&given).unwrap_err().kind(), ErrorKind::WouldBlock);
        drop(dir);
        LockedDir::lock(&given).unwrap();
    }

    #[test]
    fn a_descriptor_in_a_child_process_does_not_keep_the_lock() {
        let (_parent, given, dir) = locked();
        let locks = dir.0.locks.lock();
        let _inherited = [&locks.dir, &locks.file].map(|file| file.0.try_clone().unwrap());
        drop(locks);
        drop(dir);
        LockedDir::lock(&given).unwrap();
    }

    #[test]
    fn a_deleted_directory_is_recreated_unless_other_files_have_taken_its_place() {
        let (_parent, given, dir) = locked();
        fs::remove_dir_all(&given).unwrap();
        fs::create_dir_all(given.join("other")).unwrap();
        assert!(dir.is_deleted() && !dir.is_displaced());
        assert_eq!(dir.recreate_if_deleted().unwrap_err().kind(), ErrorKind::DirectoryNotEmpty);

        fs::remove_dir_all(&given).unwrap();
        dir.recreate_if_deleted().unwrap();
        fs::write(dir.path().join("file"), "").unwrap();
        assert!(given.join("file").exists() && !dir.is_deleted() && LockedDir::lock(&given).is_err());
    }
}
