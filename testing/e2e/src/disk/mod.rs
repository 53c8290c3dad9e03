//! A simulated disk in memory, mounted by FUSE. Tests can switch its faults on and off while it is in use.
//!
//! ```text
//! muster-node ── kernel ── mount (system calls) ── trouble (current faults)
//!                               └── platter (files, and their unsynced changes)
//! ```
//!
//! The kernel caches nothing (direct I/O, no attributes), so every read and write arrives here. A test simulates a
//! power failure by killing the process and then discarding all unsynced changes. A flipped bit is visible to the next
//! read.

mod content;
mod mount;
mod platter;
mod trouble;

use std::io;
use std::path::{Path, PathBuf};

use fuser::{BackgroundSession, Config, MountOption};
use mount::Drive;
pub use platter::Lost;
use rand::rngs::StdRng;
use tempfile::TempDir;
pub use trouble::{CrashPoint, Crashed, FaultCounts, Trouble};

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
    /// Mounts an empty disk in a temporary folder.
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
    pub fn trouble(&self, change: impl FnOnce(&mut Trouble)) {
        self.drive.0.switch.set(change);
    }

    /// How often each fault has taken effect since the disk was mounted.
    pub fn fault_counts(&self) -> FaultCounts {
        self.drive.0.switch.fault_counts()
    }

    /// Simulates a power failure: discards all unsynced changes. With `chance`, some writes survive in whole or in
    /// part. The processes that used the disk must be dead.
    pub fn power_off(&self, chance: Option<&mut StdRng>) -> Lost {
        let lost = self.drive.0.platter().power_off(chance);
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
        let mut platter = self.drive.0.platter();
        let used = platter.used();
        platter.capacity = used + left;
        used
    }

    /// Restores the full capacity.
    pub fn empty(&self) {
        self.drive.0.platter().capacity = CAPACITY;
    }

    /// Paths of all files, relative to the disk.
    pub fn files(&self) -> Vec<PathBuf> {
        self.drive.0.platter().files().into_iter().map(|(path, _)| path).collect()
    }

    /// Changes the content of a file without the knowledge of the kernel; `None` if there is no such file.
    pub fn rot<T>(&self, path: &Path, change: impl FnOnce(&mut Vec<u8>) -> T) -> Option<T> {
        self.drive.0.platter().rot(path, change)
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // A process that waits for the disk cannot even be killed, so remove all faults first.
        self.trouble(|trouble| *trouble = Trouble::default());
        // Unmount without waiting. A network namespace created in the meantime has a copy of the mount, and may exist
        // for long.
        drop(self.session.take());
    }
}
