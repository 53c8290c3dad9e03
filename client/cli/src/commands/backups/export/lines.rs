//! The export format: a header line, one JSON line for each key, and a trailer line with a checksum.
//!
//! ```json
//! {"muster_export":1,"keyspace":"kv"}
//! {"key":"color","value":"Ymx1ZQ==","content_type":"text/plain"}
//! {"keys":1,"crc32":1234567890}
//! ```
//!
//! The checksum covers all lines before it. A file without header and trailer is also valid, so people can edit an
//! export.

use std::io::{self, BufRead, Read, Write};
use std::time::Duration;

use muster_client::api::Key;
use muster_client::api::backup::MAX_FRAME;
use muster_client::api::kv::Value;
use muster_client::api::lease::{MAX_TTL, MIN_TTL};
use muster_client::api::users::KeyspaceKind;
use serde::{Deserialize, Serialize};

use super::clock::ClusterClock;

const FORMAT: u32 = 1;
/// The maximum length of a line. It fits the largest key with all its siblings, encoded in base64.
const MAX_LINE: u64 = MAX_FRAME as u64 / 3 * 4;

#[derive(Serialize, Deserialize)]
struct HeaderLine {
    muster_export: u32,
    keyspace: KeyspaceKind,
}

#[derive(PartialEq, Serialize, Deserialize)]
struct TrailerLine {
    keys: u64,
    crc32: u32,
}

/// One line of an export: a key and its value or values.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct KeyLine {
    pub(crate) key: Key,
    #[serde(flatten)]
    pub(crate) latest: ExportedValue,
    /// The other concurrent values of a key of the ring, the oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) siblings: Vec<ExportedValue>,
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ExportedValue {
    /// The value, or `None` for a delete that is concurrent with another value.
    pub(crate) value: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) content_type: Option<String>,
    /// When the value expires, in milliseconds since the Unix epoch.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) expires_ms: Option<u64>,
}

impl KeyLine {
    /// Iterates over all values of the key, oldest first.
    pub(crate) fn values(&self) -> impl Iterator<Item = &ExportedValue> {
        self.siblings.iter().chain([&self.latest])
    }

    pub(crate) fn has_expired(&self, clock: ClusterClock) -> bool {
        self.siblings.is_empty() && self.latest.has_expired(clock)
    }
}

impl ExportedValue {
    pub(crate) fn has_expired(&self, clock: ClusterClock) -> bool {
        self.expires_ms.is_some_and(|expires| expires <= clock.now_ms())
    }

    /// Returns the remaining TTL, clamped to the range that a write accepts. A lease that was granted through etcd's
    /// API may exceed that range.
    pub(crate) fn remaining_ttl(&self, clock: ClusterClock) -> Option<Duration> {
        let left = Duration::from_millis(self.expires_ms?.saturating_sub(clock.now_ms()));
        Some(left.clamp(MIN_TTL, MAX_TTL))
    }
}

/// Writes an export.
pub(super) struct LineWriter<W> {
    file: W,
    sum: crc32fast::Hasher,
    keys: u64,
}

impl<W: Write> LineWriter<W> {
    pub(super) fn new(file: W, keyspace: KeyspaceKind) -> io::Result<Self> {
        let mut writer = Self { file, sum: crc32fast::Hasher::new(), keys: 0 };
        writer.write_line(&HeaderLine { muster_export: FORMAT, keyspace }).map(|()| writer)
    }

    pub(super) fn write_key(&mut self, line: &KeyLine) -> io::Result<()> {
        self.keys += 1;
        self.write_line(line)
    }

    /// Writes the trailer line with the checksum, flushes the file, and returns the number of keys written.
    pub(super) fn finish(mut self) -> io::Result<u64> {
        self.write_line(&TrailerLine { keys: self.keys, crc32: self.sum.clone().finalize() })?;
        self.file.flush().map(|()| self.keys)
    }

    fn write_line(&mut self, line: &impl Serialize) -> io::Result<()> {
        let line = serde_json::to_string(line)?;
        self.sum.update(line.as_bytes());
        writeln!(self.file, "{line}")
    }
}

/// Reads an export. The file is intact only if all its keys were read without an error.
pub(crate) struct LineReader<R> {
    file: R,
    /// The keyspace from the header line, or `None` if the file has no header.
    pub(crate) keyspace: Option<KeyspaceKind>,
    /// The next unparsed line, including its newline. It is empty at the end of the file.
    line: Vec<u8>,
    number: u64,
    sum: crc32fast::Hasher,
}

impl<R: BufRead> LineReader<R> {
    pub(crate) fn new(file: R) -> io::Result<Self> {
        let mut reader = Self { file, keyspace: None, line: Vec::new(), number: 0, sum: crc32fast::Hasher::new() };
        reader.read_next_line()?;
        match serde_json::from_slice(&reader.line) {
            Ok(HeaderLine { muster_export: FORMAT, keyspace }) => {
                reader.keyspace = Some(keyspace);
                reader.read_next_line()?;
            }
            Ok(_) => {
                return Err(io::Error::other("unsupported export format; use the newer release that wrote the file"));
            }
            Err(_) if reader.line.is_empty() => return Err(io::Error::other("the file is empty")),
            Err(_) => {}
        }
        Ok(reader)
    }

    /// The next key, or `None` after the last one.
    pub(crate) fn next_key(&mut self) -> io::Result<Option<KeyLine>> {
        let parsed = serde_json::from_slice(&self.line);
        if parsed.is_err()
            && let Ok(last) = serde_json::from_slice(&self.line)
        {
            return self.verify_trailer(&last).map(|()| None);
        }
        match (parsed, self.line.is_empty(), self.keyspace) {
            (Ok(key), ..) => self.read_next_line().map(|()| Some(key)),
            (Err(error), false, _) => Err(io::Error::other(format!("invalid line {}: {error}", self.number))),
            (Err(_), true, Some(_)) => Err(io::Error::other("the export is truncated: its last line is missing")),
            (Err(_), true, None) => Ok(None),
        }
    }

    fn verify_trailer(&mut self, last: &TrailerLine) -> io::Result<()> {
        if self.keyspace.is_none() {
            return Err(io::Error::other(
                "the export has no header line; if you edited the file, remove its last line too",
            ));
        }
        if *last != (TrailerLine { keys: self.number - 2, crc32: self.sum.clone().finalize() }) {
            return Err(io::Error::other("checksum mismatch; if you edited the file, remove its first and last lines"));
        }
        self.read_next_line()?;
        if self.line.is_empty() { Ok(()) } else { Err(io::Error::other("unexpected data after the checksum line")) }
    }

    fn read_next_line(&mut self) -> io::Result<()> {
        self.sum.update(self.line.trim_ascii_end());
        self.line.clear();
        self.number += 1;
        self.file.by_ref().take(MAX_LINE).read_until(b'\n', &mut self.line).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(file: &[u8]) -> io::Result<Vec<KeyLine>> {
        let mut reader = LineReader::new(file)?;
        std::iter::from_fn(|| reader.next_key().transpose()).collect()
    }

    #[test]
    fn every_cut_and_every_flipped_bit_is_noticed() {
        let latest = ExportedValue { value: Some(Value("blue".into())), ..ExportedValue::default() };
        let key = KeyLine { key: b"\xff".into(), latest, siblings: Vec::new() };
        let mut file = Vec::new();
        let mut writer = LineWriter::new(&mut file, KeyspaceKind::Kv).unwrap();
        writer.write_key(&key).unwrap();
        writer.finish().unwrap();
        assert_eq!(read(&file).unwrap(), [key]);
        for at in 0..file.len() - 1 {
            assert!(read(&file[..at]).is_err(), "cut at {at}");
            for bit in 0..8 {
                let mut corrupt = file.clone();
                corrupt[at] ^= 1 << bit;
                assert!(read(&corrupt).is_err(), "{}", corrupt.escape_ascii());
            }
        }
    }
}
