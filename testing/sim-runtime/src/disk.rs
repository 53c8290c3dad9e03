//! Disks that lose unsynced writes in a power failure.
//!
//! The program uses real files. A [`Journal`] remembers the previous content of each sector until the next sync. In a
//! power failure, it restores a random half of the unsynced sectors.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rand::RngExt;
use rustix::fs::SeekFrom;

use crate::world::{try_with, with};

/// The free space of every disk. None is ever full.
pub const FREE_BYTES: u64 = 1 << 40;
/// The size of the unit that a disk writes completely or not at all.
const SECTOR: u64 = 512;
/// The size of the unit that becomes unreadable.
const BLOCK: u64 = 4096;

/// Whether the current machine has lost its power. Its files must not change then. False outside of a simulation.
pub fn is_lost() -> bool {
    try_with(|world| world.current.is_some_and(|current| !world.machines[current].powered)).unwrap_or(false)
}

/// How much longer than usual a sync takes on the current machine.
pub fn sync_delay() -> Duration {
    with(|world| world.here().disk.sync_delay)
}

/// The unsynced sectors of a file, with their previous content.
#[derive(Debug, Default)]
pub struct Journal {
    before: BTreeMap<u64, Vec<u8>>,
}

impl Journal {
    /// Call this before a write. `read` returns the current content of the sector at an offset.
    ///
    /// # Errors
    /// If `read` fails.
    pub fn writes(
        &mut self,
        offset: u64,
        length: usize,
        mut read: impl FnMut(u64, usize) -> io::Result<Vec<u8>>,
    ) -> io::Result<()> {
        let end = offset + length as u64;
        for sector in (offset / SECTOR)..end.div_ceil(SECTOR) {
            if let std::collections::btree_map::Entry::Vacant(entry) = self.before.entry(sector) {
                entry.insert(read(sector * SECTOR, SECTOR as usize)?);
            }
        }
        Ok(())
    }

    /// Call this for each sync of the file.
    ///
    /// # Errors
    /// If the machine has no power. The sync may still have reached the disk.
    pub fn synced(&mut self) -> io::Result<()> {
        let sync = sync();
        if sync.reached_disk {
            self.before.clear();
        }
        sync.result
    }

    /// Call this after a power failure. `write` restores the previous content of a sector.
    pub fn fails(&mut self, mut write: impl FnMut(u64, &[u8])) {
        for (sector, bytes) in std::mem::take(&mut self.before) {
            let lost = with(|world| {
                let lost = world.rng.random_bool(0.5);
                let disk = &mut world.here().disk;
                disk.sectors.lost += u64::from(lost);
                disk.sectors.kept += u64::from(!lost);
                lost
            });
            if lost {
                write(sector * SECTOR, &bytes);
            }
        }
    }
}

/// Call this when a whole directory is synced, for libraries that write their own files. A power failure restores the
/// directory to this state.
///
/// # Errors
/// If the machine has no power.
pub fn synced(directory: &Path) -> io::Result<()> {
    let sync = sync();
    // If copying fails, the previous copy stays, as if the sync had not happened.
    if sync.reached_disk && try_with(|_| ()).is_some() {
        let copy = beside(directory, "synced");
        let new = beside(directory, "syncing");
        drop(std::fs::remove_dir_all(&new));
        if copy_directory(directory, &new).is_ok() {
            drop(std::fs::remove_dir_all(&copy));
            drop(std::fs::rename(&new, &copy));
        }
    }
    sync.result
}

/// Call this for any other sync, for example of a small file or a directory entry. A power failure does not undo such
/// writes, but can happen at this point.
///
/// # Errors
/// If the machine has no power.
pub fn reached() -> io::Result<()> {
    sync().result
}

/// Call this before a read.
///
/// # Errors
/// If the range has a bad block.
pub fn check_read(file: &File, offset: u64, length: usize) -> io::Result<()> {
    let inode = |file: &File| file.metadata().map(|metadata| metadata.ino()).ok();
    let blocks = offset / BLOCK..(offset + length as u64).div_ceil(BLOCK);
    let failed = try_with(|world| {
        let disk = &mut world.machines[world.current?].disk;
        let mut in_range =
            disk.bad_blocks.iter_mut().filter(|bad| length > 0 && blocks.contains(&(bad.offset / BLOCK)));
        let bad = in_range.find(|bad| bad.failures_left > 0 && inode(&bad.file) == inode(file))?;
        bad.failures_left -= 1;
        disk.failed_reads += 1;
        Some(rustix::io::Errno::IO)
    });
    failed.flatten().map_or(Ok(()), |error| Err(error.into()))
}

/// A block that cannot be read, even after it has been overwritten.
#[derive(Debug)]
pub struct BadBlock {
    /// The file. It stays open, so that no other file gets its inode.
    pub file: File,
    /// Any offset in the block.
    pub offset: u64,
    /// How many more reads fail.
    pub failures_left: u64,
}

/// A machine's disk.
#[derive(Debug, Default)]
pub(crate) struct Disk {
    /// The number of syncs.
    pub(crate) syncs: u64,
    /// How much longer than usual a sync takes.
    pub(crate) sync_delay: Duration,
    pub(crate) sectors: Sectors,
    pub(crate) bad_blocks: Vec<BadBlock>,
    pub(crate) failed_reads: u64,
    /// The number of the sync at which the power fails.
    pub(crate) fails: Option<(u64, Moment)>,
}

/// The fate of unsynced sectors in power failures.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Sectors {
    /// Sectors with their previous content.
    pub lost: u64,
    /// Sectors with their new content.
    pub kept: u64,
}

/// The moment of a power failure during a sync.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Moment {
    /// Before the data reaches the disk.
    Before,
    /// After all data has reached the disk, but before the program knows.
    After,
}

/// The outcome of a sync.
struct Sync {
    reached_disk: bool,
    result: io::Result<()>,
}

/// Counts a sync of the current machine. Outside of a simulation, it always succeeds.
fn sync() -> Sync {
    let done = Sync { reached_disk: true, result: Ok(()) };
    let simulated = try_with(|world| {
        let machine = &mut world.machines[world.current?];
        if !machine.powered {
            return Some(Sync { reached_disk: false, result: Err(io::Error::other("no power")) });
        }
        machine.disk.syncs += 1;
        let (_, moment) = machine.disk.fails.take_if(|(at, _)| *at == machine.disk.syncs)?;
        machine.powered = false;
        Some(Sync { reached_disk: moment == Moment::After, result: Err(io::Error::other("the power fails")) })
    });
    simulated.flatten().unwrap_or(done)
}

/// Copies a directory for [`restore`]. Call this before a process is killed, because its libraries may write files when
/// they are dropped.
///
/// # Errors
/// If copying fails.
pub fn keep(directory: &Path) -> io::Result<()> {
    replace_with_copy(directory, &beside(directory, "kept"))
}

/// Replaces the directory `to` with a copy of `from`, or removes it if `from` does not exist.
///
/// # Errors
/// If copying fails.
pub fn replace_with_copy(from: &Path, to: &Path) -> io::Result<()> {
    drop(std::fs::remove_dir_all(to));
    if from.exists() { copy_directory(from, to) } else { Ok(()) }
}

/// Restores a directory: after a power failure to the last [sync](synced), otherwise to the last [copy](keep).
///
/// # Errors
/// If the files cannot be moved.
pub fn restore(directory: &Path, power_failed: bool) -> io::Result<()> {
    let kept = beside(directory, "kept");
    let synced = beside(directory, "synced");
    let (from, other) = if power_failed { (&synced, &kept) } else { (&kept, &synced) };
    if directory.exists() {
        std::fs::remove_dir_all(directory)?;
    }
    if from.exists() {
        std::fs::rename(from, directory)?;
    }
    if other.exists() {
        std::fs::remove_dir_all(other)?;
    }
    Ok(())
}

fn beside(directory: &Path, what: &str) -> PathBuf {
    directory.with_extension(what)
}

fn copy_directory(from: &Path, to: &Path) -> io::Result<()> {
    std::fs::create_dir_all(to)?;
    for entry in std::fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_directory(&entry.path(), &target)?;
        } else {
            copy_file(&entry.path(), &target)?;
        }
    }
    Ok(())
}

/// Copies a file without its holes, because journals are created with their full size.
fn copy_file(from: &Path, to: &Path) -> io::Result<()> {
    let source = File::open(from)?;
    let target = File::create(to)?;
    target.set_len(source.metadata()?.len())?;
    let mut at = 0;
    loop {
        let begin = match rustix::fs::seek(&source, SeekFrom::Data(at)) {
            Ok(begin) => begin,
            Err(rustix::io::Errno::NXIO) => return Ok(()),
            Err(error) => return Err(error.into()),
        };
        at = rustix::fs::seek(&source, SeekFrom::Hole(begin))?;
        let mut bytes = vec![0; usize::try_from(at - begin).map_err(io::Error::other)?];
        source.read_exact_at(&mut bytes, begin)?;
        target.write_all_at(&bytes, begin)?;
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_restored_with_its_holes() {
        let directory = std::env::temp_dir().join(format!("muster-sim-runtime-{}", std::process::id()));
        let state = directory.join("state");
        std::fs::create_dir_all(state.join("inner")).unwrap();
        let file = File::create(state.join("inner/journal")).unwrap();
        file.set_len(1 << 20).unwrap();
        file.write_all_at(b"begin", 0).unwrap();
        file.write_all_at(b"end", (1 << 20) - 3).unwrap();
        let before = std::fs::read(state.join("inner/journal")).unwrap();
        keep(&state).unwrap();
        file.write_all_at(b"later", 5).unwrap();
        std::fs::write(state.join("new"), "new").unwrap();
        restore(&state, false).unwrap();
        assert_eq!(std::fs::read(state.join("inner/journal")).unwrap(), before);
        assert!(!state.join("new").exists());
        assert_eq!(std::fs::read_dir(&directory).unwrap().count(), 1, "a copy remains");
        std::fs::remove_dir_all(&directory).unwrap();
    }
}
