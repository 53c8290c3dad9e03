//! The `witness` file, which stores the highest incarnation, term and log index that each other node has reported.
//!
//! | offset | bytes | |
//! |---|---|---|
//! | 0 | 8 | `MUSTRWIT` |
//! | 8 | 2 | format version: 2 |
//! | 10 | 2 | number of nodes |
//! | 12 | 4 | checksum (CRC-32) of all the rest of the file |
//! | 16 | 52 each | id, u64 incarnation, u64 term, u64 index, u32 ring member, u64 ring entries |
//!
//! The file is replaced atomically: a temporary file is written, fsynced and renamed.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::{Buf, BufMut};
use muster_cluster::world::spawn_blocking;
use muster_common::warnings;
use muster_ring_core::NodeNumber;
use muster_store::files::OpenError;
use muster_store::files::layout::WITNESS;
use muster_store::ring::RingProgress;
use parking_lot::Mutex;
use uuid::Uuid;

use crate::raft::wire::DurableState;

const MAGIC: &[u8; 8] = b"MUSTRWIT";
const VERSION: u16 = 2;
const HEADER_BYTES: usize = 16;
const ROW_BYTES: usize = 52;
/// The most nodes that the file stores, far more than there are voters. Beyond that, the oldest members of the ring,
/// or the nodes with the oldest incarnations, are dropped.
const MAX_NODES: usize = 256;

/// How a report has changed the stored record of its sender.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RecordChange {
    /// The report contained nothing new.
    None,
    /// The node's term or log index has increased.
    TermOrIndex,
    /// The node has a new incarnation.
    Incarnation,
}

/// Why a `witness` file failed to decode.
#[derive(Debug, PartialEq, Eq)]
enum DecodeError {
    /// A newer release wrote the file, with the given format version.
    Newer(u16),
    /// The file is corrupt, for the given reason.
    Corrupt(String),
}

/// This node's records of the other nodes. A higher term or log index is written to disk periodically, and a new
/// incarnation immediately.
#[derive(Debug)]
pub(in crate::raft) struct Witness {
    path: PathBuf,
    states: Mutex<DurableStates>,
    /// Whether there are changes that are not on disk yet.
    is_dirty: AtomicBool,
    /// Serializes writes of the file. Concurrent writers would share one temporary file, and an older version could
    /// overwrite a newer version.
    writing: tokio::sync::Mutex<()>,
}

impl Witness {
    /// Reads the file from a data directory. A corrupt file is quarantined, and the records start out empty. Until they
    /// are complete again, a rollback of another node's disk may go unnoticed.
    ///
    /// # Errors
    /// Fails if the file cannot be read or a newer release wrote it. The file is left unchanged.
    pub(in crate::raft) fn open(dir: &Path) -> Result<Self, OpenError> {
        let path = dir.join(WITNESS);
        let read = match muster_store::files::media::read_file(&path) {
            Ok(bytes) => decode_witness_file(&bytes),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(DurableStates::new()),
            Err(error) => return Err(OpenError::io("read", &path, error)),
        };
        let marks = match read {
            Ok(marks) => marks,
            Err(DecodeError::Newer(version)) => return Err(OpenError::newer_format(&path, version)),
            Err(DecodeError::Corrupt(why)) => {
                let quarantined = path.with_extension("damaged");
                log::error!(
                    event = "corruption", path:% = path.display(), error:% = why;
                    "{} is corrupt ({why}); moving it to {}",
                    path.display(),
                    quarantined.display()
                );
                let _: Result<_, _> = fs::rename(&path, quarantined);
                DurableStates::new()
            }
        };
        Ok(Self { path, states: Mutex::new(marks), is_dirty: AtomicBool::new(false), writing: Default::default() })
    }

    pub(super) fn reported_state(&self, id: Uuid) -> DurableState {
        self.states.lock().get(&id).copied().unwrap_or_default().kv
    }

    pub(super) fn ring_progress(&self, id: Uuid) -> Option<RingProgress> {
        self.states.lock().get(&id)?.ring
    }

    pub(super) fn record_ring_progress(&self, id: Uuid, progress: RingProgress) {
        let mut states = self.states.lock();
        let reported = find_or_add_node(&mut states, id);
        if reported.ring < Some(progress) {
            reported.ring = Some(progress);
            self.is_dirty.store(true, Ordering::Release);
        }
    }

    /// Records the incarnation, term and log index that node `id` has reported.
    pub(super) async fn record_report(&self, id: Uuid, mark: DurableState) {
        let change = merge_report(&mut self.states.lock(), id, mark);
        if change != RecordChange::None {
            self.is_dirty.store(true, Ordering::Release);
        }
        if change == RecordChange::Incarnation {
            self.flush_to_disk().await;
        }
    }

    /// Writes any changes. They are durable when this returns, unless a warning was logged.
    pub(super) async fn flush_to_disk(&self) {
        let _alone = self.writing.lock().await;
        if !self.is_dirty.swap(false, Ordering::AcqRel) {
            return;
        }
        let path = self.path.clone();
        let bytes = encode_witness_file(&self.states.lock());
        let written = spawn_blocking(move || replace_file_atomically(&path, &bytes)).await;
        let written = written.unwrap_or_else(|panic| Err(io::Error::other(panic)));
        warnings::track_task("write the witness file", &written);
        if written.is_err() {
            self.is_dirty.store(true, Ordering::Release);
        }
    }
}

/// The highest values that a node has reported.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Reported {
    kv: DurableState,
    ring: Option<RingProgress>,
}

type DurableStates = BTreeMap<Uuid, Reported>;

fn find_or_add_node(marks: &mut DurableStates, id: Uuid) -> &mut Reported {
    if marks.len() >= MAX_NODES
        && !marks.contains_key(&id)
        && let Some(oldest) = marks.iter().min_by_key(|(_, mark)| (mark.ring, mark.kv.incarnation)).map(|(id, _)| *id)
    {
        marks.remove(&oldest);
    }
    marks.entry(id).or_default()
}

fn merge_report(marks: &mut DurableStates, id: Uuid, mark: DurableState) -> RecordChange {
    let stored = &mut find_or_add_node(marks, id).kv;
    let before = *stored;
    if before.max(mark) == before {
        return RecordChange::None;
    }
    // The index can decrease in a later term if a majority of the disks was rolled back.
    let index = if mark.term > before.term { mark.index } else { before.index.max(mark.index) };
    *stored = DurableState { index, ..before.max(mark) };
    debug_assert!(stored.incarnation >= before.incarnation && stored.term >= before.term, "a record has gone back");
    if before.incarnation < mark.incarnation { RecordChange::Incarnation } else { RecordChange::TermOrIndex }
}

/// Replaces the file atomically and durably.
fn replace_file_atomically(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temporary = path.with_extension("new");
    let mut file = File::create(&temporary)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    #[cfg(simulated)]
    muster_cluster::world::disk::reached()?;
    fs::rename(&temporary, path)?;
    path.parent().map_or(Ok(()), |dir| File::open(dir)?.sync_all())
}

fn encode_witness_file(marks: &DurableStates) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(HEADER_BYTES + ROW_BYTES * marks.len());
    bytes.put_slice(MAGIC);
    bytes.put_u16_le(VERSION);
    bytes.put_u16_le(u16::try_from(marks.len()).unwrap_or(u16::MAX));
    bytes.put_u32_le(0);
    for (id, Reported { kv, ring }) in marks {
        bytes.put_slice(id.as_bytes());
        for number in [kv.incarnation, kv.term, kv.index] {
            bytes.put_u64_le(number);
        }
        bytes.put_u32_le(ring.map_or(0, |ring| ring.member.0));
        bytes.put_u64_le(ring.map_or(0, |ring| ring.entries));
    }
    let sum = compute_file_checksum(&bytes);
    bytes[12..HEADER_BYTES].copy_from_slice(&sum.to_le_bytes());
    bytes
}

fn decode_witness_file(bytes: &[u8]) -> Result<DurableStates, DecodeError> {
    let corrupt = |why: &str| Err(DecodeError::Corrupt(why.to_owned()));
    if bytes.len() < HEADER_BYTES || &bytes[..8] != MAGIC {
        return corrupt("invalid header");
    }
    // Check the version before the checksum, because a newer release may use a different layout for the remaining
    // bytes.
    let version = u16::from_le_bytes([bytes[8], bytes[9]]);
    if version > VERSION {
        return Err(DecodeError::Newer(version));
    }
    if bytes[12..HEADER_BYTES] != compute_file_checksum(bytes).to_le_bytes() {
        return corrupt("checksum mismatch");
    }
    let count = usize::from(u16::from_le_bytes([bytes[10], bytes[11]]));
    let mut rows = &bytes[HEADER_BYTES..];
    if rows.len() != count * ROW_BYTES {
        return corrupt("invalid length");
    }
    let mut marks = DurableStates::new();
    for _ in 0..count {
        let id = Uuid::from_u128(rows.get_u128());
        let kv = DurableState { incarnation: rows.get_u64_le(), term: rows.get_u64_le(), index: rows.get_u64_le() };
        let ring = RingProgress { member: NodeNumber(rows.get_u32_le()), entries: rows.get_u64_le() };
        marks.insert(id, Reported { kv, ring: (ring.entries > 0).then_some(ring) });
    }
    Ok(marks)
}

/// Decodes arbitrary bytes for the fuzzer, both as they are and with a valid checksum.
#[cfg(any(test, feature = "fuzzing"))]
pub(in crate::raft) fn fuzz_decode(bytes: &[u8]) {
    let _: Result<_, _> = decode_witness_file(bytes);
    if bytes.len() < HEADER_BYTES {
        return;
    }
    let mut bytes = bytes.to_vec();
    let sum = compute_file_checksum(&bytes);
    bytes[12..HEADER_BYTES].copy_from_slice(&sum.to_le_bytes());
    if let Ok(marks) = decode_witness_file(&bytes) {
        assert_eq!(decode_witness_file(&encode_witness_file(&marks)), Ok(marks));
    }
}

/// Returns a valid file with this many rows, as a seed for the fuzzer.
#[cfg(any(test, feature = "fuzzing"))]
pub(in crate::raft) fn sample_file(rows: u64) -> Vec<u8> {
    let reported = |n| Reported {
        kv: DurableState { incarnation: n, term: n + 1, index: n << 40 },
        ring: (n > 1).then_some(RingProgress { member: NodeNumber(7), entries: n }),
    };
    encode_witness_file(&(0..rows).map(|n| (Uuid::from_u128(n.into()), reported(n))).collect())
}

/// Computes the checksum over everything except the checksum field.
fn compute_file_checksum(bytes: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&bytes[..12]);
    hasher.update(&bytes[HEADER_BYTES..]);
    hasher.finalize()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn some() -> DurableStates {
        decode_witness_file(&sample_file(3)).unwrap()
    }

    #[test]
    fn a_report_on_the_ring_is_optional() {
        let entries = Vec::from_iter(some().values().map(|mark| mark.ring.map(|ring| ring.entries)));
        assert_eq!(entries, [None, None, Some(2)]);
    }

    #[test]
    fn marks_survive_a_restart_and_never_go_back() {
        let dir = tempfile::tempdir().unwrap();
        let mut marks = DurableStates::new();
        let id = Uuid::from_u128(7);
        assert_eq!(
            merge_report(&mut marks, id, DurableState { incarnation: 5, term: 2, index: 9 }),
            RecordChange::Incarnation
        );
        assert_eq!(
            merge_report(&mut marks, id, DurableState { incarnation: 5, term: 1, index: 20 }),
            RecordChange::TermOrIndex
        );
        assert_eq!(
            merge_report(&mut marks, id, DurableState { incarnation: 4, term: 2, index: 20 }),
            RecordChange::None
        );
        replace_file_atomically(&dir.path().join(WITNESS), &encode_witness_file(&marks)).unwrap();
        assert_eq!(
            Witness::open(dir.path()).unwrap().reported_state(id),
            DurableState { incarnation: 5, term: 2, index: 20 }
        );
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "nothing is left lying about");
    }

    #[test]
    fn every_flipped_byte_and_every_cut_is_noticed() {
        let good = encode_witness_file(&some());
        assert_eq!(decode_witness_file(&good).unwrap(), some());
        for at in 0..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 0x10;
            assert!(decode_witness_file(&bad).is_err(), "byte {at}");
            assert!(decode_witness_file(&good[..at]).is_err(), "cut at {at}");
        }
    }

    #[test]
    fn a_damaged_file_is_set_aside_and_begun_anew() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(WITNESS), b"nonsense").unwrap();
        assert_eq!(Witness::open(dir.path()).unwrap().reported_state(Uuid::from_u128(1)), DurableState::default());
        assert!(dir.path().join("witness.damaged").exists());
    }

    #[test]
    fn a_file_of_a_newer_release_is_refused_and_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        let mut rollback_evidence = encode_witness_file(&some());
        rollback_evidence[8] += 1;
        rollback_evidence.extend([7; 9]);
        fs::write(dir.path().join(WITNESS), &rollback_evidence).unwrap();
        let error = Witness::open(dir.path()).unwrap_err().to_string();
        assert!(error.contains("newer release (format 3)"), "{error}");
        assert_eq!(fs::read(dir.path().join(WITNESS)).unwrap(), rollback_evidence);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn the_memory_is_bounded_and_the_oldest_go() {
        let mut marks = DurableStates::new();
        for n in 1..=300u64 {
            merge_report(
                &mut marks,
                Uuid::from_u128(n.into()),
                DurableState { incarnation: n, ..DurableState::default() },
            );
        }
        assert_eq!(marks.len(), MAX_NODES);
        assert!(marks.contains_key(&Uuid::from_u128(300)) && !marks.contains_key(&Uuid::from_u128(1)));
    }
}
