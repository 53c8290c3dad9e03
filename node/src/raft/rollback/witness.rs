//! The progress that the other nodes have reported, and the `witness` file that stores it.
//!
//! | offset | bytes | |
//! |---|---|---|
//! | 0 | 8 | `MUSTRWIT` |
//! | 8 | 2 | format version, 1 |
//! | 10 | 2 | number of nodes |
//! | 12 | 4 | checksum (CRC-32) of all the rest of the file |
//! | 16 | 40 each | id, u64 incarnation, u64 term, u64 index |
//!
//! The file is replaced atomically: a temporary file is written, fsynced and renamed.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::{Buf, BufMut};
use muster_cluster::world::spawn_blocking;
use parking_lot::Mutex;
use uuid::Uuid;

use crate::raft::wire::Mark;
use crate::storage::OpenError;

const FILE: &str = "witness";
const MAGIC: &[u8; 8] = b"MUSTRWIT";
const VERSION: u16 = 1;
const HEAD: usize = 16;
const ROW: usize = 40;
/// The most nodes that the file stores, far more than there are voters. Beyond that, the nodes with the oldest
/// incarnations are dropped.
const MAX_NODES: usize = 256;

/// How a progress report has changed the stored record of its sender.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Change {
    /// The report contained nothing new.
    None,
    /// The node's term or log index has increased.
    Progress,
    /// The node has a new incarnation.
    Incarnation,
}

/// Why this release cannot use a file.
#[derive(Debug, PartialEq, Eq)]
enum Unusable {
    /// A newer release wrote the file, with the given format version.
    Newer(u16),
    /// The file is corrupt, for the given reason.
    Corrupt(String),
}

/// This node's records of the other nodes. Progress is written periodically, and a new incarnation immediately.
#[derive(Debug)]
pub(in crate::raft) struct Witness {
    path: PathBuf,
    marks: Mutex<Marks>,
    /// Whether there are changes that are not on disk yet.
    unwritten: AtomicBool,
    /// Only one task writes at a time: two would use the same temporary file, and the older version might come last.
    writing: tokio::sync::Mutex<()>,
}

impl Witness {
    /// Reads the file from a data directory. A corrupt file is quarantined, and the records start out empty. Until they
    /// are complete again, a rollback of another node's disk may go unnoticed.
    ///
    /// # Errors
    /// Fails if the file cannot be read or a newer release wrote it. The file is left unchanged.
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
                let quarantined = path.with_extension("damaged");
                log::error!(
                    event = "corruption", path:% = path.display(), error:% = why;
                    "{} is corrupt ({why}); moving it to {}",
                    path.display(),
                    quarantined.display()
                );
                let _: Result<_, _> = fs::rename(&path, quarantined);
                Marks::new()
            }
        };
        Ok(Self { path, marks: Mutex::new(marks), unwritten: AtomicBool::new(false), writing: Default::default() })
    }

    pub(super) fn get(&self, id: Uuid) -> Mark {
        self.marks.lock().get(&id).copied().unwrap_or_default()
    }

    /// Records a node's progress.
    pub(super) async fn note(&self, id: Uuid, mark: Mark) {
        let change = note(&mut self.marks.lock(), id, mark);
        if change != Change::None {
            self.unwritten.store(true, Ordering::Release);
        }
        if change == Change::Incarnation {
            self.write().await;
        }
    }

    /// Writes any changes. They are durable when this returns, unless a warning was logged.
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
            log::warn!(path:% = self.path.display(), error:%; "failed to write the witness file, will retry: {error}");
        }
    }
}

/// The highest incarnation, term and log index that each node has reported.
type Marks = BTreeMap<Uuid, Mark>;

fn note(marks: &mut Marks, id: Uuid, mark: Mark) -> Change {
    let before = marks.get(&id).copied().unwrap_or_default();
    if before.max(mark) == before {
        return Change::None;
    }
    marks.insert(id, before.max(mark));
    while marks.len() > MAX_NODES {
        let oldest = marks.iter().min_by_key(|(_, mark)| mark.incarnation).map(|(id, _)| *id);
        if let Some(id) = oldest {
            marks.remove(&id);
        }
    }
    if before.incarnation < mark.incarnation { Change::Incarnation } else { Change::Progress }
}

/// Replaces the file atomically and durably.
fn write(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temporary = path.with_extension("new");
    let mut file = File::create(&temporary)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    #[cfg(simulated)]
    muster_cluster::world::disk::reached()?;
    fs::rename(&temporary, path)?;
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
        for number in [mark.incarnation, mark.term, mark.index] {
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
        return corrupt("its header is invalid");
    }
    // Check the version before the checksum, because a newer release may use a different layout for the remaining
    // bytes.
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
        (id, Mark { incarnation: row.get_u64_le(), term: row.get_u64_le(), index: row.get_u64_le() })
    };
    Ok(rows.iter().map(parse).collect())
}

/// Decodes arbitrary bytes for the fuzzer, both as they are and with a valid checksum.
#[cfg(any(test, feature = "fuzzing"))]
pub(in crate::raft) fn fuzz_decode(bytes: &[u8]) {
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

/// Returns a valid file with this many rows, as a seed for the fuzzer.
#[cfg(any(test, feature = "fuzzing"))]
pub(in crate::raft) fn sample_file(rows: u64) -> Vec<u8> {
    encode(&(0..rows).map(|n| (Uuid::from_u128(n.into()), Mark { incarnation: n, term: n, index: n })).collect())
}

/// Computes the checksum over everything except the checksum field.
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
        (1..4).map(|n| (Uuid::from_u128(n.into()), Mark { incarnation: n, term: n + 1, index: n << 40 })).collect()
    }

    #[test]
    fn marks_survive_a_restart_and_never_go_back() {
        let dir = tempfile::tempdir().unwrap();
        let mut marks = Marks::new();
        let id = Uuid::from_u128(7);
        assert_eq!(note(&mut marks, id, Mark { incarnation: 5, term: 2, index: 9 }), Change::Incarnation);
        assert_eq!(note(&mut marks, id, Mark { incarnation: 5, term: 1, index: 20 }), Change::Progress);
        assert_eq!(note(&mut marks, id, Mark { incarnation: 4, term: 2, index: 20 }), Change::None);
        write(&dir.path().join(FILE), &encode(&marks)).unwrap();
        assert_eq!(Witness::open(dir.path()).unwrap().get(id), Mark { incarnation: 5, term: 2, index: 20 });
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
        assert_eq!(Witness::open(dir.path()).unwrap().get(Uuid::from_u128(1)), Mark::default());
        assert!(dir.path().join("witness.damaged").exists());
    }

    #[test]
    fn a_file_of_a_newer_release_is_refused_and_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        let mut rollback_evidence = encode(&some());
        rollback_evidence[8] += 1;
        rollback_evidence.extend([7; 9]);
        fs::write(dir.path().join(FILE), &rollback_evidence).unwrap();
        let error = Witness::open(dir.path()).unwrap_err().to_string();
        assert!(error.contains("newer release (format 2)"), "{error}");
        assert_eq!(fs::read(dir.path().join(FILE)).unwrap(), rollback_evidence);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn the_memory_is_bounded_and_the_oldest_go() {
        let mut marks = Marks::new();
        for n in 1..=300u64 {
            note(&mut marks, Uuid::from_u128(n.into()), Mark { incarnation: n, ..Mark::default() });
        }
        assert_eq!(marks.len(), MAX_NODES);
        assert!(marks.contains_key(&Uuid::from_u128(300)) && !marks.contains_key(&Uuid::from_u128(1)));
    }
}
