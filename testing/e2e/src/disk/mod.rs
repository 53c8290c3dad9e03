//! A simulated disk in memory, mounted by FUSE. Tests can switch its faults on and off while it is in use.
//!
//! ```text
//! muster-node ── kernel ── mount (system calls) ── faults (current faults)
//!                               └── file_system (files, and their unsynced changes)
//! ```
//!
//! The kernel caches nothing (direct I/O, no attributes), so every read and write arrives here. A test simulates a
//! power failure by killing the process and then discarding all unsynced changes. A flipped bit is visible to the next
//! read.

mod content;
mod faults;
mod file_system;
mod mount;

use std::io;
use std::path::{Path, PathBuf};

pub use faults::{CrashPoint, Crashed, FaultCounts, Faults};
pub use file_system::Lost;
use fuser::{BackgroundSession, Config, MountOption};
use mount::Drive;
use rand::rngs::StdRng;
use tempfile::TempDir;

/// 1 GiB: a node stores a few hundred MiB in a run of some minutes. Memory is allocated only as the disk fills.
const CAPACITY: u64 = 1 << 30;

/// A mounted disk. Dropping it unmounts it and discards its data.
#[derive(Debug)]
pub struct Disk {
    drive: Drive,
    session: Option<BackgroundSession>,
    // Dropped last, after the disk has been unmounted.
    at: TempDir,
}

impl Disk {
    /// Mounts an empty disk in a temporary directory.
    ///
    /// # Errors
    /// Without root or `/dev/fuse`.
    pub fn mount() -> io::Result<Self> {
        let at = tempfile::Builder::new().prefix("muster-disk-").tempdir()?;
        let drive = Drive::new(CAPACITY);
        let mut config = Config::default();
        config.mount_options = vec![MountOption::FSName("muster-e2e".to_owned()), MountOption::NoAtime];
        let session = fuser::spawn_mount(drive.clone(), at.path(), &config)?;
        Ok(Self { drive, at, session: Some(session) })
    }

    /// Mount point.
    pub fn path(&self) -> &Path {
        self.at.path()
    }

    /// Changes the current faults.
    pub fn faults(&self, change: impl FnOnce(&mut Faults)) {
        self.drive.0.switch.set(change);
    }

    /// How often each fault has taken effect since the disk was mounted.
    pub fn fault_counts(&self) -> FaultCounts {
        self.drive.0.switch.fault_counts()
    }

    /// Simulates a power failure: discards all unsynced changes. With `rng`, some writes survive in whole or in
    /// part. The processes that used the disk must be dead.
    pub fn power_off(&self, rng: Option<&mut StdRng>) -> Lost {
        let lost = self.drive.0.file_system().power_off(rng);
        self.drive.0.switch.revive();
        lost
    }

    /// Continues after a crash of the process alone: its unsynced writes survive.
    pub fn go_on(&self) {
        self.drive.0.switch.revive();
    }

    /// The sync at which the simulated power failed, until [`Self::power_off`] or [`Self::go_on`] is called.
    pub fn died(&self) -> Option<Crashed> {
        self.drive.0.switch.died()
    }

    /// Reduces the free space to this many bytes, as if other data filled the disk. Returns the number of bytes in use.
    pub fn fill(&self, left: u64) -> u64 {
        let mut file_system = self.drive.0.file_system();
        let used = file_system.used();
        file_system.capacity = used + left;
        used
    }

    /// Restores the full capacity.
    pub fn empty(&self) {
        self.drive.0.file_system().capacity = CAPACITY;
    }

    /// Paths of all files, relative to the disk.
    pub fn files(&self) -> Vec<PathBuf> {
        self.drive.0.file_system().files().into_iter().map(|(path, _)| path).collect()
    }

    /// Changes the content of a file without the knowledge of the kernel; `None` if there is no such file.
    pub fn rot<T>(&self, path: &Path, change: impl FnOnce(&mut Vec<u8>) -> T) -> Option<T> {
        self.drive.0.file_system().rot(path, change)
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // A process that waits for the disk cannot even be killed, so remove all faults first.
        self.faults(|faults| *faults = Faults::default());
        // Unmount without waiting. A network namespace created in the meantime has a copy of the mount, and may exist
        // for long.
        drop(self.session.take());
        if std::thread::panicking() {
            let name = Path::new(self.path().file_name().unwrap_or_default());
            for file in self.files() {
                self.rot(&file, |content| crate::evidence::save(&name.join(&file), content));
            }
            eprintln!("=== kept the files of {} beside the logs", self.path().display());
        }
    }
}
