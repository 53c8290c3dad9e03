//! Files and directories of a simulated disk, in memory. Every unsynced change is recorded with the data needed to undo
//! it.
//!
//! It follows a strict reading of POSIX: written data is durable only after its file was synced, and a new name only
//! after its directory was synced. Real file systems often keep more, but a program must not rely on that.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use fuser::Errno;
use rand::RngExt;
use rand::rngs::StdRng;

use super::content::Content;

/// 512 bytes: a disk writes a sector completely or not at all.
const SECTOR: usize = 512;

/// Number of the root directory.
pub(super) const ROOT: u64 = 1;

/// Files and directories by number.
#[derive(Debug)]
pub(super) struct FileSystem {
    nodes: BTreeMap<u64, Node>,
    last: u64,
    /// Unsynced changes by file or directory, with the newest last.
    unsynced: BTreeMap<u64, Vec<Undo>>,
    /// The old and the new parent of each directory whose move is not synced.
    moves: Vec<[u64; 2]>,
    /// Number of open handles. A deleted file exists as long as it is open.
    opened: BTreeMap<u64, usize>,
    /// Size of the disk in bytes.
    pub(super) capacity: u64,
}

#[derive(Debug)]
pub(super) enum Node {
    File(Content),
    Directory(BTreeMap<OsString, u64>),
}

#[derive(Debug)]
enum Undo {
    /// A write or truncation replaced these bytes, when the file had this length.
    Bytes { at: usize, old: Vec<u8>, length: usize },
    /// A change of this name, which referred to `before`.
    Name { name: OsString, before: Option<u64> },
}

/// Effects of a simulated power failure.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Lost {
    /// Unsynced writes that were lost.
    pub writes: usize,
    /// Unsynced writes that survived in part.
    pub torn: usize,
    /// Unsynced changes of names that were lost.
    pub names: usize,
}

impl FileSystem {
    pub(super) fn new(capacity: u64) -> Self {
        let nodes = BTreeMap::from([(ROOT, Node::Directory(BTreeMap::new()))]);
        Self { nodes, last: ROOT, unsynced: BTreeMap::new(), moves: Vec::new(), opened: BTreeMap::new(), capacity }
    }

    pub(super) fn get(&self, number: u64) -> Result<&Node, Errno> {
        self.nodes.get(&number).ok_or(Errno::ENOENT)
    }

    pub(super) fn names(&self, directory: u64) -> Result<&BTreeMap<OsString, u64>, Errno> {
        match self.get(directory)? {
            Node::Directory(names) => Ok(names),
            Node::File(_) => Err(Errno::ENOTDIR),
        }
    }

    pub(super) fn find(&self, directory: u64, name: &OsStr) -> Result<u64, Errno> {
        self.names(directory)?.get(name).copied().ok_or(Errno::ENOENT)
    }

    fn file(&mut self, number: u64) -> Result<&mut Content, Errno> {
        match self.nodes.get_mut(&number).ok_or(Errno::ENOENT)? {
            Node::File(content) => Ok(content),
            Node::Directory(_) => Err(Errno::EISDIR),
        }
    }

    /// Creates a file or directory.
    pub(super) fn create(&mut self, directory: u64, name: &OsStr, node: Node) -> Result<u64, Errno> {
        if self.names(directory)?.contains_key(name) {
            return Err(Errno::EEXIST);
        }
        self.last += 1;
        self.nodes.insert(self.last, node);
        self.name(directory, name, Some(self.last))?;
        Ok(self.last)
    }

    /// Removes a name.
    pub(super) fn remove(&mut self, directory: u64, name: &OsStr) -> Result<(), Errno> {
        if let Node::Directory(names) = self.get(self.find(directory, name)?)?
            && !names.is_empty()
        {
            return Err(Errno::ENOTEMPTY);
        }
        self.name(directory, name, None)
    }

    pub(super) fn rename(&mut self, from: (u64, &OsStr), to: (u64, &OsStr)) -> Result<(), Errno> {
        let moved = self.find(from.0, from.1)?;
        if self.find(to.0, to.1).is_ok() {
            self.remove(to.0, to.1)?;
        }
        if from.0 != to.0 && matches!(self.get(moved)?, Node::Directory(_)) {
            self.moves.push([from.0, to.0]);
        }
        self.name(from.0, from.1, None)?;
        self.name(to.0, to.1, Some(moved))
    }

    fn name(&mut self, directory: u64, name: &OsStr, now: Option<u64>) -> Result<(), Errno> {
        let Some(Node::Directory(names)) = self.nodes.get_mut(&directory) else { return Err(Errno::ENOTDIR) };
        let before = match now {
            Some(number) => names.insert(name.to_owned(), number),
            None => names.remove(name),
        };
        self.unsynced.entry(directory).or_default().push(Undo::Name { name: name.to_owned(), before });
        Ok(())
    }

    pub(super) fn read(&self, number: u64, at: u64, length: usize) -> Result<&[u8], Errno> {
        match self.get(number)? {
            Node::File(content) => {
                let bytes = &content.bytes;
                let from = (at as usize).min(bytes.len());
                Ok(&bytes[from..from.saturating_add(length).min(bytes.len())])
            }
            Node::Directory(_) => Err(Errno::EISDIR),
        }
    }

    pub(super) fn write(&mut self, number: u64, at: u64, new: &[u8]) -> Result<(), Errno> {
        let at = at as usize;
        let missing = self.file(number)?.missing(at, new.len());
        if missing > 0 && missing > self.free() {
            return Err(Errno::ENOSPC);
        }
        let content = self.file(number)?;
        let length = content.bytes.len();
        let old = content.bytes[at.min(length)..(at + new.len()).min(length)].to_vec();
        content.put(at, new);
        self.unsynced.entry(number).or_default().push(Undo::Bytes { at, old, length });
        Ok(())
    }

    pub(super) fn set_length(&mut self, number: u64, length: u64) -> Result<(), Errno> {
        let content = self.file(number)?;
        let before = content.bytes.len();
        let length = length as usize;
        let at = length.min(before);
        let undo = Undo::Bytes { at, old: content.bytes[at..].to_vec(), length: before };
        content.resize(length);
        self.unsynced.entry(number).or_default().push(undo);
        Ok(())
    }

    /// Makes all changes to a file or directory durable.
    pub(super) fn sync(&mut self, number: u64) {
        // No file system lets a directory have two parents, so its move becomes durable in both at once.
        for parent in Vec::from_iter(self.moves.extract_if(.., |parents| parents.contains(&number)).flatten()) {
            self.unsynced.remove(&parent);
        }
        if self.unsynced.remove(&number).is_some() && matches!(self.nodes.get(&number), Some(Node::Directory(_))) {
            self.collect();
        }
    }

    /// Discards the unsynced changes to a file, as after a failed sync: the kernel then marks the pages as clean.
    pub(super) fn drop_unsynced(&mut self, number: u64) {
        for undo in self.unsynced.remove(&number).into_iter().flatten().rev() {
            self.undo(number, undo);
        }
    }

    /// Discards all unsynced changes. With `rng`, each write may survive in whole or in part, because disks reorder
    /// writes.
    pub(super) fn power_off(&mut self, mut rng: Option<&mut StdRng>) -> Lost {
        let mut lost = Lost::default();
        self.opened.clear();
        self.moves.clear();
        for (number, undos) in std::mem::take(&mut self.unsynced) {
            let mut done = Vec::new();
            for undo in undos.into_iter().rev() {
                match &undo {
                    Undo::Name { .. } => lost.names += 1,
                    Undo::Bytes { at, length, old } => {
                        lost.writes += 1;
                        // Save the written data before undoing it. A truncation is restored by the undo of the next
                        // write.
                        if let Some(Node::File(content)) = self.nodes.get(&number) {
                            let new = content.bytes.get(*at..).unwrap_or_default();
                            let end = if content.bytes.len() > *length { new.len() } else { old.len().min(new.len()) };
                            done.push((*at, new[..end].to_vec()));
                        }
                    }
                }
                self.undo(number, undo);
            }
            let (Some(rng), Some(Node::File(content))) = (rng.as_deref_mut(), self.nodes.get_mut(&number)) else {
                continue;
            };
            for (at, new) in done.into_iter().rev() {
                let sectors = new.len().div_ceil(SECTOR);
                let kept = match rng.random_range(0..3) {
                    0 => continue,
                    1 => rng.random_range(0..=sectors) * SECTOR,
                    _ => new.len(),
                };
                let kept = kept.min(new.len());
                lost.writes -= usize::from(kept == new.len());
                lost.torn += usize::from(0 < kept && kept < new.len());
                content.put(at, &new[..kept]);
            }
        }
        self.collect();
        lost
    }

    fn undo(&mut self, number: u64, undo: Undo) {
        match (self.nodes.get_mut(&number), undo) {
            (Some(Node::File(content)), Undo::Bytes { at, old, length }) => {
                content.bytes.resize(length, 0);
                content.bytes[at.min(length)..][..old.len()].copy_from_slice(&old);
            }
            (Some(Node::Directory(names)), Undo::Name { name, before }) => {
                match before {
                    Some(before) => names.insert(name, before),
                    None => names.remove(&name),
                };
            }
            (_, Undo::Bytes { .. } | Undo::Name { .. }) => {}
        }
    }

    pub(super) fn open(&mut self, number: u64) {
        *self.opened.entry(number).or_default() += 1;
    }

    pub(super) fn close(&mut self, number: u64) {
        if let Some(count) = self.opened.get_mut(&number) {
            *count -= 1;
            if *count == 0 {
                self.opened.remove(&number);
                self.collect();
            }
        }
    }

    /// Removes files and directories that are unreachable and would remain so after a power failure.
    fn collect(&mut self) {
        let undone = self.unsynced.values().flatten().filter_map(|undo| match undo {
            Undo::Name { before, .. } => *before,
            Undo::Bytes { .. } => None,
        });
        let mut next: Vec<u64> = undone.chain(self.opened.keys().copied()).chain([ROOT]).collect();
        let mut reached = BTreeSet::new();
        while let Some(number) = next.pop() {
            if reached.insert(number)
                && let Some(Node::Directory(names)) = self.nodes.get(&number)
            {
                next.extend(names.values());
            }
        }
        self.nodes.retain(|number, _| reached.contains(number));
        self.unsynced.retain(|number, _| reached.contains(number));
    }

    /// Bytes in use.
    pub(super) fn used(&self) -> u64 {
        let taken = |node: &Node| match node {
            Node::File(content) => content.allocated_bytes(),
            Node::Directory(_) => 0,
        };
        self.nodes.values().map(taken).sum()
    }

    /// Free bytes.
    pub(super) fn free(&self) -> u64 {
        self.capacity.saturating_sub(self.used())
    }

    /// All files with their paths.
    pub(super) fn files(&self) -> Vec<(PathBuf, u64)> {
        let mut files = self.paths();
        files.retain(|(_, number)| matches!(self.nodes.get(number), Some(Node::File(_))));
        files
    }

    /// All files and directories with their paths.
    fn paths(&self) -> Vec<(PathBuf, u64)> {
        let mut paths = Vec::new();
        let mut next = vec![(PathBuf::new(), ROOT)];
        while let Some((path, number)) = next.pop() {
            if let Some(Node::Directory(names)) = self.nodes.get(&number) {
                next.extend(names.iter().map(|(name, number)| (path.join(name), *number)));
            }
            paths.push((path, number));
        }
        paths.sort();
        paths
    }

    /// Path of a file.
    pub(super) fn path(&self, number: u64) -> Option<PathBuf> {
        self.files().into_iter().find_map(|(path, known)| (known == number).then_some(path))
    }

    /// Path of a file or directory.
    pub(super) fn path_of(&self, number: u64) -> Option<PathBuf> {
        self.paths().into_iter().find_map(|(path, known)| (known == number).then_some(path))
    }

    /// Changes the content of a file, as corruption on the disk would.
    pub(super) fn rot<T>(&mut self, path: &Path, change: impl FnOnce(&mut Vec<u8>) -> T) -> Option<T> {
        let number = self.files().into_iter().find_map(|(known, number)| (known == path).then_some(number))?;
        self.file(number).ok().map(|content| change(&mut content.bytes))
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::super::content::BLOCK;
    use super::*;

    fn name(text: &str) -> &OsStr {
        OsStr::new(text)
    }

    fn file() -> Node {
        Node::File(Content::default())
    }

    #[test]
    fn a_power_failure_discards_only_unsynced_changes() {
        let mut disk = FileSystem::new(1 << 20);
        let kept = disk.create(ROOT, name("kept"), file()).unwrap();
        disk.write(kept, 0, b"one two").unwrap();
        disk.sync(kept);
        disk.sync(ROOT);
        disk.write(kept, 4, b"three").unwrap();
        disk.write(kept, 20, b"far").unwrap();
        disk.set_length(kept, 2).unwrap();
        let fresh = disk.create(ROOT, name("fresh"), file()).unwrap();
        disk.write(fresh, 0, b"x").unwrap();
        disk.rename((ROOT, name("kept")), (ROOT, name("moved"))).unwrap();
        assert_eq!(disk.power_off(None), Lost { writes: 4, torn: 0, names: 3 });
        assert_eq!(disk.names(ROOT).unwrap().keys().collect::<Vec<_>>(), ["kept"]);
        assert_eq!(disk.read(kept, 0, 100).unwrap(), b"one two");
        assert!(disk.get(fresh).is_err(), "the file is unreachable");
    }

    #[test]
    fn a_torn_write_leaves_whole_sectors() {
        let mut torn = 0;
        let mut whole = 0;
        for seed in muster_test_support::seeds::all(0..50) {
            let mut disk = FileSystem::new(1 << 20);
            let number = disk.create(ROOT, name("file"), file()).unwrap();
            disk.write(number, 0, &[1; 4096]).unwrap();
            disk.sync(number);
            disk.sync(ROOT);
            disk.write(number, 0, &[2; 2048]).unwrap();
            disk.write(number, 2048, &[3; 2048]).unwrap();
            let lost = disk.power_off(Some(&mut StdRng::seed_from_u64(seed)));
            let bytes = disk.read(number, 0, 5000).unwrap();
            assert_eq!(bytes.len(), 4096);
            for (at, sector) in bytes.chunks(SECTOR).enumerate() {
                assert!(sector.iter().all(|byte| *byte == sector[0]), "sectors are whole");
                assert!(sector[0] == 1 || sector[0] == if at < 4 { 2 } else { 3 });
            }
            torn += lost.torn;
            whole += 2 - lost.writes;
        }
        assert!(torn > 5 && whole > 5 || !muster_test_support::seeds::are_default(), "{torn} torn, {whole} whole");
    }

    #[test]
    fn a_failed_sync_discards_the_data_permanently() {
        let mut disk = FileSystem::new(1 << 20);
        let number = disk.create(ROOT, name("file"), file()).unwrap();
        disk.write(number, 0, b"old").unwrap();
        disk.sync(number);
        disk.write(number, 0, b"new").unwrap();
        disk.drop_unsynced(number);
        disk.sync(number);
        assert_eq!(disk.read(number, 0, 3).unwrap(), b"old");
    }

    #[test]
    fn holes_use_no_space_and_a_full_disk_allows_overwriting() {
        let mut disk = FileSystem::new(2 * BLOCK);
        let number = disk.create(ROOT, name("file"), file()).unwrap();
        disk.set_length(number, 1 << 20).unwrap();
        assert_eq!(disk.used(), 0);
        disk.write(number, 10 * BLOCK, &[1; 2 * BLOCK as usize]).unwrap();
        assert_eq!(disk.free(), 0);
        assert_eq!(disk.write(number, 0, b"x"), Err(Errno::ENOSPC));
        disk.write(number, 11 * BLOCK, b"again").unwrap();
        assert_eq!(disk.read(number, 0, 1).unwrap(), [0]);
    }

    #[test]
    fn a_deleted_file_exists_while_it_is_open() {
        let mut disk = FileSystem::new(1 << 20);
        let number = disk.create(ROOT, name("file"), file()).unwrap();
        disk.open(number);
        disk.remove(ROOT, name("file")).unwrap();
        disk.sync(ROOT);
        disk.write(number, 0, b"x").unwrap();
        disk.close(number);
        assert!(disk.get(number).is_err());
    }
}
