//! Persists a member's last HLC timestamp, which is its incarnation number.
//!
//! A member must never use a timestamp twice, not even after a restart, so it persists each timestamp before using it.
//! No other membership state has to survive a restart. An application with a database can implement [`TimestampStore`];
//! others use [`TimestampFile`].

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use crate::swim::HlcTimestamp;
use crate::swim::wire::fnv1a;

/// Durable storage for a member's last timestamp. The driver calls these methods on a blocking thread.
pub trait TimestampStore: Send + 'static {
    /// Returns the last saved timestamp, or [`HlcTimestamp::ZERO`] if there is none.
    ///
    /// # Errors
    /// If the timestamp cannot be read. The member then refuses to start, because it might reuse a timestamp.
    fn load(&mut self) -> io::Result<HlcTimestamp>;

    /// Replaces the saved timestamp. Returns once the new one would survive a power failure.
    ///
    /// # Errors
    /// If durability cannot be guaranteed. The member does not use the timestamp then.
    fn store(&mut self, timestamp: HlcTimestamp) -> io::Result<()>;
}

/// A [`TimestampStore`] backed by a 24-byte file, which holds a magic number with the format version, the timestamp,
/// and a checksum over both.
#[derive(Debug, Clone)]
pub struct TimestampFile {
    path: PathBuf,
}

const MAGIC: [u8; 8] = *b"MSTAMP\x00\x01";
const LEN: usize = 24;

impl TimestampFile {
    /// Creates a store that uses the file at `path`. The file's directory must exist.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self { path: path.into() }
    }

    fn corruption_error(&self, what: &str) -> io::Error {
        let text = format!(
            "the gossip timestamp file {} is corrupt ({what}); restore it, or remove it and start under a new id",
            self.path.display()
        );
        io::Error::new(io::ErrorKind::InvalidData, text)
    }
}

impl TimestampStore for TimestampFile {
    fn load(&mut self) -> io::Result<HlcTimestamp> {
        let bytes = match fs::read(&self.path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(HlcTimestamp::ZERO),
            Err(error) => return Err(error),
        };
        let bytes: [u8; LEN] = bytes.try_into().map_err(|_| self.corruption_error("invalid length"))?;
        let (head, sum) = bytes.split_at(LEN - 8);
        if sum != checksum(head) {
            return Err(self.corruption_error("checksum mismatch"));
        }
        let (magic, timestamp) = head.split_at(8);
        if magic != MAGIC {
            return Err(self.corruption_error("unknown format version"));
        }
        let mut bits = [0; 8];
        bits.copy_from_slice(timestamp);
        Ok(HlcTimestamp::from_bits(u64::from_le_bytes(bits)))
    }

    fn store(&mut self, timestamp: HlcTimestamp) -> io::Result<()> {
        let mut bytes = [0; LEN];
        bytes[..8].copy_from_slice(&MAGIC);
        bytes[8..16].copy_from_slice(&timestamp.to_bits().to_le_bytes());
        let sum = checksum(&bytes[..16]);
        bytes[16..].copy_from_slice(&sum);
        let fresh = self.path.with_extension("new");
        let mut file = File::create(&fresh)?;
        file.write_all(&bytes)?;
        file.sync_all()?;
        #[cfg(simulated)]
        crate::world::disk::reached()?;
        drop(file);
        fs::rename(&fresh, &self.path)?;
        // Fsync the directory to make the rename durable.
        let directory = self.path.parent().filter(|parent| !parent.as_os_str().is_empty());
        File::open(directory.unwrap_or(Path::new(".")))?.sync_all()
    }
}

fn checksum(bytes: &[u8]) -> [u8; 8] {
    fnv1a(bytes).to_le_bytes()
}

/// The fuzz target for the timestamp file. It checks that well-formed files load correctly and that all others are
/// rejected.
#[cfg(feature = "fuzzing")]
pub(crate) fn fuzz_timestamp_file(data: &[u8]) {
    thread_local! {
        static PATH: PathBuf = {
            let thread = format!("{:?}", std::thread::current().id());
            std::env::temp_dir().join(format!("muster-fuzz-stamp-{}-{thread}", std::process::id()))
        };
    }
    let load = |bytes: &[u8]| {
        PATH.with(|path| {
            fs::write(path, bytes).unwrap_or_else(|error| panic!("failed to write the timestamp file: {error}"));
            let loaded = TimestampFile::new(path).load();
            let _: io::Result<()> = fs::remove_file(path);
            loaded
        })
    };
    let is_valid = |bytes: &[u8]| bytes.len() == LEN && bytes[..8] == MAGIC && bytes[16..] == checksum(&bytes[..16]);
    let check = |bytes: &[u8]| match load(bytes) {
        Ok(loaded) => assert!(is_valid(bytes) && loaded.to_bits().to_le_bytes() == bytes[8..16], "accepted: {bytes:?}"),
        Err(error) => assert!(!is_valid(bytes) && error.kind() == io::ErrorKind::InvalidData, "{error}: {bytes:?}"),
    };
    check(data);
    // Random input almost never has a valid checksum, so test it again with a correct checksum.
    let mut bytes = data.to_vec();
    bytes.resize(LEN, 0);
    let sum = checksum(&bytes[..16]);
    bytes[16..].copy_from_slice(&sum);
    check(&bytes);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timestamp_is_read_as_it_was_saved() {
        let directory = tempfile::tempdir().unwrap();
        let mut file = TimestampFile::new(directory.path().join("stamp"));
        assert_eq!(file.load().unwrap(), HlcTimestamp::ZERO);
        for bits in [1, u64::MAX, 77] {
            file.store(HlcTimestamp::from_bits(bits)).unwrap();
            assert_eq!(
                TimestampFile::new(directory.path().join("stamp")).load().unwrap(),
                HlcTimestamp::from_bits(bits)
            );
        }
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1, "no temporary file remains");
    }

    #[test]
    fn changed_and_truncated_files_are_refused() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("stamp");
        let mut file = TimestampFile::new(&path);
        file.store(HlcTimestamp::from_bits(42)).unwrap();
        let good = fs::read(&path).unwrap();
        for at in 0..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 0x10;
            fs::write(&path, &bad).unwrap();
            assert_eq!(file.load().unwrap_err().kind(), io::ErrorKind::InvalidData, "byte {at}");
            fs::write(&path, &good[..at]).unwrap();
            assert_eq!(file.load().unwrap_err().kind(), io::ErrorKind::InvalidData, "{at} bytes");
        }
    }

    #[test]
    fn a_missing_directory_is_an_error() {
        let directory = tempfile::tempdir().unwrap();
        let mut file = TimestampFile::new(directory.path().join("none").join("stamp"));
        assert!(file.store(HlcTimestamp::from_bits(1)).is_err());
    }

    #[test]
    fn timestamp_files_keep_their_layout() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("stamp");
        TimestampFile::new(&path).store(HlcTimestamp::from_bits(7)).unwrap();
        let mut section = muster_test_support::formats::Section::new("Gossip: the last incarnation");
        section.bytes("the file stamp", fs::read(path).unwrap());
        section.assert_reviewed();
    }
}
