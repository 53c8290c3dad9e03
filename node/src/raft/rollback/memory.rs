//! How far each other node has reported to have come, and the file `witness` that keeps it.
//!
//! | offset | bytes | |
//! |---|---|---|
//! | 0 | 8 | `MUSTRWIT` |
//! | 8 | 2 | format version, 1 |
//! | 10 | 2 | number of nodes |
//! | 12 | 4 | checksum (CRC-32) of all the rest of the file |
//! | 16 | 40 each | id, u64 stamp, u64 term, u64 index |
//!
//! A new version is written beside the file, synced, and renamed over it.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::{Buf, BufMut};
use muster_cluster::world::spawn_blocking;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::storage::OpenError;

const FILE: &str = "witness";
const MAGIC: &[u8; 8] = b"MUSTRWIT";
const VERSION: u16 = 1;
const HEAD: usize = 16;
const ROW: usize = 40;
/// Nodes that are remembered: far more than there are voters. Beyond that, those with the oldest stamps are forgotten.
const MAX_NODES: usize = 256;

/// How far a node has come, by what was synced to its disk. On an intact disk, none of the three ever goes back.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Mark {
    /// The stamp of its life in gossip; 0 if it has none.
    pub(crate) stamp: u64,
    /// The term of its vote.
    pub(crate) term: u64,
    /// The last entry in its log that is known to be committed.
    pub(crate) index: u64,
}

impl Mark {
    /// The higher of the two in each respect.
    fn max(self, other: Self) -> Self {
        Self { stamp: self.stamp.max(other.stamp), term: self.term.max(other.term), index: self.index.max(other.index) }
    }
}

/// The news that a report brings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum News {
    /// Nothing.
    None,
    /// The node has come further.
    Further,
    /// The node has begun a new life.
    Life,
}

/// Why this release cannot use a file.
#[derive(Debug, PartialEq, Eq)]
enum Unusable {
    /// A newer release wrote it, in this format.
    Newer(u16),
    /// It is damaged; the text is for people.
    Corrupt(String),
}

/// This node's memory of the others. Changes are written in the background, and a new life of a node at once.
#[derive(Debug)]
pub(in crate::raft) struct Memory {
    path: PathBuf,
    marks: Mutex<Marks>,
    /// It has changed since it was last written.
    unwritten: AtomicBool,
    /// Only one task writes at a time: two would use the same temporary file, and the older version might come last.
    writing: tokio::sync::Mutex<()>,
}

impl Memory {
    /// Reads the file of a data dir. A damaged file is moved aside, and the memory starts empty: until it is complete
    /// again, a rollback of another node's disk may go unnoticed.
    ///
    /// # Errors
    /// When a newer release wrote the file. It is left as it is.
    pub(in crate::raft) fn open(dir: &Path) -> Result<Self, OpenError> {
        let path = dir.join(FILE);
        let read = match fs::read(&path) {
            Ok(bytes) => decode(&bytes),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Marks::new()),
            Err(error) => return Err(OpenError::io("read", &path, error)),
        };
        let marks = match read {
            Ok(marks) => marks,
            Err(Unusable::Newer(version)) => return Err(OpenError::newer(&path, version)),
            Err(Unusable::Corrupt(why)) => {
                let aside = path.with_extension("damaged");
                log::error!("{} cannot be used ({why}); it is moved to {}", path.display(), aside.display());
                let _: Result<_, _> = fs::rename(&path, aside);
                Marks::new()
            }
        };
        Ok(Self { path, marks: Mutex::new(marks), unwritten: AtomicBool::new(false), writing: Default::default() })
    }

    pub(super) fn get(&self, id: Uuid) -> Mark {
        self.marks.lock().get(&id).copied().unwrap_or_default()
    }

    /// Takes in how far a node has come.
    pub(super) async fn note(&self, id: Uuid, mark: Mark) {
        let news = note(&mut self.marks.lock(), id, mark);
        if news != News::None {
            self.unwritten.store(true, Ordering::Release);
        }
        if news == News::Life {
            self.write().await;
        }
    }

    /// Writes what has changed. It is on the disk when this returns, unless a warning was logged.
    pub(super) async fn write(&self) {
        let _alone = self.writing.lock().await;
        if !self.unwritten.swap(false, Ordering::AcqRel) {
            return;
        }
        let path = self.path.clone();
        let bytes = encode(&self.marks.lock());
        let written = spawn_blocking(move || write(&path, &bytes)).await;
        if let Err(error) = written.unwrap_or_else(|panic| Err(io::Error::other(panic))) {
            self.unwritten.store(true, Ordering::Release);
            log::warn!("the reports of the other voters are not on this node's disk yet: {error}");
        }
    }
}

/// The last mark of each node.
type Marks = BTreeMap<Uuid, Mark>;

fn note(marks: &mut Marks, id: Uuid, mark: Mark) -> News {
    let before = marks.get(&id).copied().unwrap_or_default();
    if before.max(mark) == before {
        return News::None;
    }
    marks.insert(id, before.max(mark));
    while marks.len() > MAX_NODES {
        let oldest = marks.iter().min_by_key(|(_, mark)| mark.stamp).map(|(id, _)| *id);
        if let Some(id) = oldest {
            marks.remove(&id);
        }
    }
    if before.stamp < mark.stamp { News::Life } else { News::Further }
}

/// Replaces the file. It is on the disk when this returns.
fn write(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let beside = path.with_extension("new");
    let mut file = File::create(&beside)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    #[cfg(simulated)]
    muster_cluster::world::disk::reached()?;
    fs::rename(&beside, path)?;
    path.parent().map_or(Ok(()), |dir| File::open(dir)?.sync_all())
}

fn encode(marks: &Marks) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(HEAD + ROW * marks.len());
    bytes.put_slice(MAGIC);
    bytes.put_u16_le(VERSION);
    bytes.put_u16_le(u16::try_from(marks.len()).unwrap_or(u16::MAX));
    bytes.put_u32_le(0);
    for (id, mark) in marks {
        bytes.put_slice(id.as_bytes());
        for number in [mark.stamp, mark.term, mark.index] {
            bytes.put_u64_le(number);
        }
    }
    let sum = checksum(&bytes);
    bytes[12..HEAD].copy_from_slice(&sum.to_le_bytes());
    bytes
}

fn decode(bytes: &[u8]) -> Result<Marks, Unusable> {
    let corrupt = |why: &str| Err(Unusable::Corrupt(why.to_owned()));
    if bytes.len() < HEAD || &bytes[..8] != MAGIC {
        return corrupt("it does not begin like a file of this program");
    }
    // The version comes first, because a newer release may lay out the rest in another way.
    let version = u16::from_le_bytes([bytes[8], bytes[9]]);
    if version > VERSION {
        return Err(Unusable::Newer(version));
    }
    if bytes[12..HEAD] != checksum(bytes).to_le_bytes() {
        return corrupt("its checksum is wrong");
    }
    let count = usize::from(u16::from_le_bytes([bytes[10], bytes[11]]));
    let (rows, rest) = bytes[HEAD..].as_chunks::<ROW>();
    if rows.len() != count || !rest.is_empty() {
        return corrupt("its length is wrong");
    }
    let parse = |row: &[u8; ROW]| {
        let mut row = &row[..];
        let id = Uuid::from_u128(row.get_u128());
        (id, Mark { stamp: row.get_u64_le(), term: row.get_u64_le(), index: row.get_u64_le() })
    };
    Ok(rows.iter().map(parse).collect())
}

/// For the fuzzer: reads any bytes as the file, also with the right checksum over them.
#[cfg(any(test, feature = "fuzzing"))]
pub(in crate::raft) fn take_any(bytes: &[u8]) {
    let _: Result<_, _> = decode(bytes);
    if bytes.len() < HEAD {
        return;
    }
    let mut bytes = bytes.to_vec();
    let sum = checksum(&bytes);
    bytes[12..HEAD].copy_from_slice(&sum.to_le_bytes());
    if let Ok(marks) = decode(&bytes) {
        assert_eq!(decode(&encode(&marks)), Ok(marks));
    }
}

/// For the fuzzer: a file with so many rows.
#[cfg(any(test, feature = "fuzzing"))]
pub(in crate::raft) fn a_file(rows: u64) -> Vec<u8> {
    encode(&(0..rows).map(|n| (Uuid::from_u128(n.into()), Mark { stamp: n, term: n, index: n })).collect())
}

/// Covers everything but its own four bytes.
fn checksum(bytes: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&bytes[..12]);
    hasher.update(&bytes[HEAD..]);
    hasher.finalize()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn some() -> Marks {
        (1..4).map(|n| (Uuid::from_u128(n.into()), Mark { stamp: n, term: n + 1, index: n << 40 })).collect()
    }

    #[test]
    fn marks_survive_a_restart_and_never_go_back() {
        let dir = tempfile::tempdir().unwrap();
        let mut marks = Marks::new();
        let id = Uuid::from_u128(7);
        assert_eq!(note(&mut marks, id, Mark { stamp: 5, term: 2, index: 9 }), News::Life);
        assert_eq!(note(&mut marks, id, Mark { stamp: 5, term: 1, index: 20 }), News::Further);
        assert_eq!(note(&mut marks, id, Mark { stamp: 4, term: 2, index: 20 }), News::None);
        write(&dir.path().join(FILE), &encode(&marks)).unwrap();
        assert_eq!(Memory::open(dir.path()).unwrap().get(id), Mark { stamp: 5, term: 2, index: 20 });
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "nothing is left lying about");
    }

    #[test]
    fn every_flipped_byte_and_every_cut_is_noticed() {
        let good = encode(&some());
        assert_eq!(decode(&good).unwrap(), some());
        for at in 0..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 0x10;
            assert!(decode(&bad).is_err(), "byte {at}");
            assert!(decode(&good[..at]).is_err(), "cut at {at}");
        }
    }

    #[test]
    fn a_damaged_file_is_set_aside_and_begun_anew() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(FILE), b"nonsense").unwrap();
        assert_eq!(Memory::open(dir.path()).unwrap().get(Uuid::from_u128(1)), Mark::default());
        assert!(dir.path().join("witness.damaged").exists());
    }

    #[test]
    fn a_file_of_a_newer_release_is_refused_and_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        let mut newer = encode(&some());
        newer[8] += 1;
        newer.extend([7; 9]);
        fs::write(dir.path().join(FILE), &newer).unwrap();
        let error = Memory::open(dir.path()).unwrap_err().to_string();
        assert!(error.contains("newer release (format 2)"), "{error}");
        assert_eq!(fs::read(dir.path().join(FILE)).unwrap(), newer);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn the_memory_is_bounded_and_the_oldest_go() {
        let mut marks = Marks::new();
        for n in 1..=300u64 {
            note(&mut marks, Uuid::from_u128(n.into()), Mark { stamp: n, ..Mark::default() });
        }
        assert_eq!(marks.len(), MAX_NODES);
        assert!(marks.contains_key(&Uuid::from_u128(300)) && !marks.contains_key(&Uuid::from_u128(1)));
    }
}
