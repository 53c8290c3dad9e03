//! A stub replaces a large row in the LSM tree and in the history. The row itself is in the value log.
//!
//! ```text
//!  0  8 bytes 0xff, 8 zeros    no other row of 32 bytes or more begins with them
//! 16  u64  address in the value log
//! 24  u32  length
//! 28  u32  checksum (CRC-32)
//! 32  u128 XXH3 hash of the part that follows the summary; only for a row of less than 2 KiB
//!          summary: the facts that scans need, such as the revisions of a key
//! ```

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_128;

use crate::files::{read_u32_le, read_u64_le};
use crate::options::LARGE_ROW_BYTES;

const STUB_MAGIC: &[u8; 16] = b"\xff\xff\xff\xff\xff\xff\xff\xff\0\0\0\0\0\0\0\0";

/// The location of a value in the value log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Pointer {
    pub(crate) address: u64,
    pub(crate) length: u32,
    pub(crate) checksum: u32,
}

/// A parsed stub.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Stub<'a> {
    pub(crate) pointer: Pointer,
    pub(crate) summary: &'a [u8],
    /// The [`hash_value`] of a medium row, which cannot be derived from its CRC.
    value_hash: Option<u128>,
}

impl<'a> Stub<'a> {
    /// Creates the stub for a row that is stored at `address`. The summary of a medium row must be a prefix of the row.
    pub(super) fn new(address: u64, row: &[u8], summary: &'a [u8]) -> Self {
        let pointer = Pointer { address, length: row.len() as u32, checksum: crc32fast::hash(row) };
        let value_hash = (row.len() < LARGE_ROW_BYTES).then(|| hash_value(row.len(), &row[summary.len()..]));
        Self { pointer, summary, value_hash }
    }

    /// Parses a stub. Returns `None` if the row is stored inline.
    pub(crate) fn parse(stored: &'a [u8]) -> Option<Self> {
        let (numbers, rest) = stored.strip_prefix(STUB_MAGIC)?.split_first_chunk::<16>()?;
        let pointer = Pointer {
            address: read_u64_le(numbers, 0),
            length: read_u32_le(numbers, 8),
            checksum: read_u32_le(numbers, 12),
        };
        if pointer.length as usize >= LARGE_ROW_BYTES {
            return Some(Self { pointer, summary: rest, value_hash: None });
        }
        let (hash, summary) = rest.split_first_chunk()?;
        Some(Self { pointer, summary, value_hash: Some(u128::from_le_bytes(*hash)) })
    }

    /// Returns the [`hash_value`] of a row of `/kv`, without reading the row.
    pub(crate) fn value_hash(self) -> u128 {
        self.value_hash.unwrap_or_else(|| self.checksum_after_summary().into())
    }

    /// Returns the CRC-32 of the part of the row that follows the summary, without reading the row. This works because
    /// a CRC is linear. The summary must be a prefix of the row, as it is in `/kv`.
    fn checksum_after_summary(self) -> u32 {
        let rest_len = u64::from(self.pointer.length).saturating_sub(self.summary.len() as u64);
        let mut summary_share = crc32fast::Hasher::new();
        summary_share.update(self.summary);
        summary_share.combine(&crc32fast::Hasher::new_with_initial_len(0, rest_len));
        self.pointer.checksum ^ summary_share.finalize()
    }

    pub(super) fn encode(self) -> Bytes {
        let Pointer { address, length, checksum } = self.pointer;
        let hash = self.value_hash.map(u128::to_le_bytes);
        let hash = hash.as_slice().as_flattened();
        [STUB_MAGIC, &address.to_le_bytes()[..], &length.to_le_bytes(), &checksum.to_le_bytes(), hash, self.summary]
            .concat()
            .into()
    }
}

/// Hashes the value of a row of `row_len` bytes for the digest of the state. The result does not depend on where the row
/// is stored.
pub(crate) fn hash_value(row_len: usize, value: &[u8]) -> u128 {
    if row_len >= LARGE_ROW_BYTES { crc32fast::hash(value).into() } else { xxh3_128(value) }
}

/// Returns the length of the complete row, whether it is stored inline or as a stub.
pub(crate) fn full_row_len(stored: &[u8]) -> usize {
    Stub::parse(stored).map_or(stored.len(), |stub| stub.pointer.length as usize)
}

/// Returns the bytes that a row occupies in the value log, or 0 if it is stored inline.
pub(crate) fn len_in_value_log(stored: &[u8]) -> usize {
    Stub::parse(stored).map_or(0, |stub| stub.pointer.length as usize)
}
