//! The parts of the backup file format that clients need in order to read and verify a backup.
//!
//! ```text
//! "MUSTRBAK", u16 format version
//! frames of /kv         the head, then each item, then END
//! frames of the ring    `Some(RingRecord)` for each key, then END
//! zeros                 up to a multiple of 512 bytes, which `etcdctl snapshot save` expects
//! 512 bytes             the Summary in JSON, then spaces
//! SHA-256 of all that
//! ```
//!
//! A frame is a u32 length followed by postcard data. The format is independent of the storage engine, so every later
//! release can read it.

use std::io::{self, Read};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// The first bytes of a backup.
pub const MAGIC: &[u8; 8] = b"MUSTRBAK";
/// The format version that this release writes and reads.
pub const FORMAT: u16 = 2;
/// The payload of the frame that marks the end of a keyspace's data.
pub const END: &[u8] = &[0];
/// The size limit for a frame. The limit is above the largest possible item, which is a ring key with all its siblings.
pub const MAX_FRAME: usize = 64 << 20;

/// The summary of a backup.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Summary {
    /// The id of the cluster that was backed up.
    pub cluster: Option<Uuid>,
    /// When the backup began, in seconds since the Unix epoch.
    pub made: u64,
    /// The revision of `/kv`.
    pub revision: u64,
    /// The number of keys of `/kv`.
    pub keys: u64,
    /// The number of keys in the ring, or `None` if the backup does not include the ring.
    pub ring_keys: Option<u64>,
    /// The number of leases.
    pub leases: u64,
    /// The number of users.
    pub users: u64,
    /// Whether the backup was made without a quorum, and may therefore lack acknowledged writes.
    #[serde(default)]
    pub stale: bool,
    /// The number of ring slots that the backup lacks because none of their owners responded. Always 0 unless `stale`
    /// is set.
    #[serde(default)]
    pub missing_slots: u64,
    /// Whether the cluster had a secret. If so, nodes that are restored from the backup need a secret too.
    #[serde(default)]
    pub secured: bool,
    /// Whether an isolated copy made the backup. A restore must then be told which cluster it replaces.
    #[serde(default)]
    pub isolated: bool,
}

/// A key of the ring and its values, as stored in a backup. Version vectors are left out, because they mean nothing in
/// the restored cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RingRecord {
    /// The key.
    pub key: Bytes,
    /// The key's concurrent values, the oldest first.
    pub siblings: Vec<RingSibling>,
}

/// One of the concurrent values of a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RingSibling {
    /// The value, or `None` if this sibling is a tombstone.
    pub value: Option<Bytes>,
    /// The content type of the value.
    pub content_type: Option<String>,
    /// When the value expires, in milliseconds since 1970.
    pub expires_ms: Option<u64>,
}

impl std::fmt::Display for Summary {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { revision, keys, leases, users, .. } = self;
        let ring = match self.ring_keys {
            Some(0) => String::new(),
            Some(keys) => format!(", of the ring: {keys}"),
            None => ", of the ring: LEFT OUT".to_owned(),
        };
        write!(f, "revision {revision}; keys of /kv: {keys}{ring}; leases: {leases}; users: {users}")?;
        if self.isolated {
            f.write_str("; made by an ISOLATED COPY")?;
        }
        if self.stale {
            f.write_str("; POSSIBLY STALE: it was made without a quorum")?;
        }
        if self.missing_slots > 0 {
            write!(f, ", and LACKS {} slots of the ring", self.missing_slots)?;
        }
        Ok(())
    }
}

/// Reads the header of `file`, and returns whether the file is a backup.
///
/// # Errors
/// When the file cannot be read, is empty or compressed, or has another format than [`FORMAT`].
pub fn read_header(file: &mut impl Read) -> io::Result<bool> {
    let mut first = Vec::new();
    file.take(10).read_to_end(&mut first)?;
    match first.strip_prefix(MAGIC).and_then(<[u8]>::as_array).copied().map(u16::from_le_bytes) {
        Some(FORMAT) => Ok(true),
        Some(format) => Err(io::Error::other(format!(
            "the backup has format {format}, but this release reads only format {FORMAT}; use the release that made it"
        ))),
        None if first.is_empty() => Err(io::Error::other("the file is empty (to pipe it into Docker, pass -i)")),
        None if first.starts_with(b"\x1f\x8b") => Err(io::Error::other("the file is compressed; gunzip it first")),
        None => Ok(false),
    }
}

/// Reads the next length-prefixed frame from `file`, and returns its payload.
///
/// # Errors
/// When the file cannot be read, or ends in the middle of the frame.
pub fn read_frame(file: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut read = |length: usize| {
        let mut bytes = Vec::with_capacity(length.min(MAX_FRAME));
        file.take(length.min(MAX_FRAME) as u64).read_to_end(&mut bytes)?;
        if bytes.len() == length { Ok(bytes) } else { Err(io::Error::other("the file is incomplete or corrupt")) }
    };
    let length = read(4)?.as_array().copied().map_or(0, u32::from_le_bytes);
    read(length as usize)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_of_another_format_is_refused() {
        let read = |format: u16| read_header(&mut &[&MAGIC[..], &format.to_le_bytes()].concat()[..]);
        assert!(read(FORMAT).unwrap());
        for format in [FORMAT - 1, FORMAT + 1] {
            assert!(read(format).unwrap_err().to_string().contains(&format!("has format {format}")));
        }
        assert!(!read_header(&mut &b"another file"[..]).unwrap());
    }
}
