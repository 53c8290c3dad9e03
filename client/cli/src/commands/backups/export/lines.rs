//! The export format: a header line, one JSON line for each key, and a trailer line with a checksum.
//!
//! ```json
//! {"muster_export":2,"keyspace":"kv"}
//! {"key":"color","text":"blue","content_type":"text/plain"}
//! {"key":"icon","base64":"/wA="}
//! {"keys":2,"crc32":1234567890}
//! ```
//!
//! The checksum covers all records before it, as [`Record`] serializes them. So it survives a tool that only reformats
//! the JSON. A file without header and trailer is also valid, so people can edit an export.

use std::io::{self, Write};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use muster_client::api::Key;
use muster_client::api::kv::{Value, as_readable_text};
use muster_client::api::lease::{MAX_TTL, MIN_TTL};
use muster_client::api::users::KeyspaceKind;
use serde::Serialize;

use super::clock::ClusterClock;

/// Format 1, of 4.3 and 5.0, has each value as base64 in the field `value`.
pub(crate) const FORMAT: u32 = 2;

/// A key and its value or values.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct KeyLine {
    pub(crate) key: Key,
    pub(crate) latest: ExportedValue,
    /// The other concurrent values of a key of the ring, the oldest first.
    pub(crate) siblings: Vec<ExportedValue>,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct ExportedValue {
    /// The value, or `None` for a delete that is concurrent with another value.
    pub(crate) value: Option<Value>,
    pub(crate) content_type: Option<String>,
    /// When the value expires, in milliseconds since the Unix epoch.
    pub(crate) expires_ms: Option<u64>,
}

/// An object of an export as it is spelled: the header, a key, a sibling or the trailer. The checksums of existing
/// exports depend on the order of the fields.
#[derive(Default, Serialize)]
pub(crate) struct Record {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) muster_export: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) keyspace: Option<KeyspaceKind>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) key: Option<Key>,
    /// This format never writes the field. In format 1, it is `null` for a delete.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) value: Option<Option<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) text: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) content_type: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) expires_ms: Option<u64>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) siblings: Vec<Record>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) keys: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) crc32: Option<u32>,
}

impl KeyLine {
    /// Iterates over all values of the key, oldest first.
    pub(crate) fn values(&self) -> impl Iterator<Item = &ExportedValue> {
        self.siblings.iter().chain([&self.latest])
    }

    /// Estimates the bytes that the line takes in memory.
    pub(crate) fn memory_bytes(&self) -> usize {
        let bytes = |content: &ExportedValue| {
            let value = content.value.as_ref().map_or(0, |value| value.0.len());
            size_of::<Self>() + value + content.content_type.as_ref().map_or(0, String::len)
        };
        self.key.as_bytes().len() + self.values().map(bytes).sum::<usize>()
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

impl From<&ExportedValue> for Record {
    fn from(content: &ExportedValue) -> Self {
        let value = content.value.as_ref().map(|value| &value.0);
        let text = value.and_then(|value| as_readable_text(value)).map(str::to_owned);
        let base64 = value.filter(|_| text.is_none()).map(|value| STANDARD.encode(value));
        let (content_type, expires_ms) = (content.content_type.clone(), content.expires_ms);
        Self { text, base64, content_type, expires_ms, ..Self::default() }
    }
}

/// Writes an export.
pub(crate) struct LineWriter<W> {
    file: W,
    sum: crc32fast::Hasher,
    keys: u64,
}

impl<W: Write> LineWriter<W> {
    pub(crate) fn new(file: W, keyspace: KeyspaceKind) -> io::Result<Self> {
        let mut writer = Self { file, sum: crc32fast::Hasher::new(), keys: 0 };
        writer.write_line(&Record { muster_export: Some(FORMAT), keyspace: Some(keyspace), ..Record::default() })?;
        Ok(writer)
    }

    pub(crate) fn write_key(&mut self, line: &KeyLine) -> io::Result<()> {
        self.keys += 1;
        let siblings = line.siblings.iter().map(Record::from).collect();
        self.write_line(&Record { key: Some(line.key.clone()), siblings, ..Record::from(&line.latest) })
    }

    /// Writes the trailer line with the checksum, flushes the file, and returns the number of keys written.
    pub(crate) fn finish(mut self) -> io::Result<u64> {
        let crc32 = Some(self.sum.clone().finalize());
        self.write_line(&Record { keys: Some(self.keys), crc32, ..Record::default() })?;
        self.file.flush().map(|()| self.keys)
    }

    fn write_line(&mut self, record: &Record) -> io::Result<()> {
        let line = serde_json::to_string(record)?;
        self.sum.update(line.as_bytes());
        writeln!(self.file, "{line}")
    }
}
