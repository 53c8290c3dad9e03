//! A stub replaces a large row in the LSM tree and in the history. The row itself is in the value log.
//!
//! ```text
//!  0  8 bytes 0xff, 8 zeros    no other row of 32 bytes or more begins with them
//! 16  u64  address in the value log
//! 24  u32  length
//! 28  u32  checksum (CRC-32)
//! 32       summary: the facts that scans need, such as the revisions of a key
//! ```

use bytes::Bytes;

use crate::storage::log::{read_u32_le, read_u64_le};

const STUB_MAGIC: &[u8; 16] = b"\xff\xff\xff\xff\xff\xff\xff\xff\0\0\0\0\0\0\0\0";

/// The location of a value in the value log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::storage) struct Pointer {
    pub(in crate::storage) address: u64,
    pub(in crate::storage) length: u32,
    pub(in crate::storage) checksum: u32,
}

/// A parsed stub.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::storage) struct Stub<'a> {
    pub(in crate::storage) pointer: Pointer,
    pub(in crate::storage) summary: &'a [u8],
}

impl<'a> Stub<'a> {
    /// Parses a stub. Returns `None` if the row is stored inline.
    pub(in crate::storage) fn parse(stored: &'a [u8]) -> Option<Self> {
        let (numbers, summary) = stored.strip_prefix(STUB_MAGIC)?.split_first_chunk::<16>()?;
        let pointer = Pointer {
            address: read_u64_le(numbers, 0),
            length: read_u32_le(numbers, 8),
            checksum: read_u32_le(numbers, 12),
        };
        Some(Self { pointer, summary })
    }

    /// Returns the CRC-32 of the part of the row that follows the summary, without reading the row. This works because
    /// a CRC is linear. The summary must be a prefix of the row, as it is in `/kv`.
    pub(in crate::storage) fn checksum_after_summary(self) -> u32 {
        let rest_len = u64::from(self.pointer.length).saturating_sub(self.summary.len() as u64);
        let mut summary_share = crc32fast::Hasher::new();
        summary_share.update(self.summary);
        summary_share.combine(&crc32fast::Hasher::new_with_initial_len(0, rest_len));
        self.pointer.checksum ^ summary_share.finalize()
    }

    pub(super) fn encode(self) -> Bytes {
        let Pointer { address, length, checksum } = self.pointer;
        [STUB_MAGIC, &address.to_le_bytes()[..], &length.to_le_bytes(), &checksum.to_le_bytes(), self.summary]
            .concat()
            .into()
    }
}

/// Returns the length of the complete row, whether it is stored inline or as a stub.
pub(in crate::storage) fn full_row_len(stored: &[u8]) -> usize {
    Stub::parse(stored).map_or(stored.len(), |stub| stub.pointer.length as usize)
}

/// Returns the bytes that a row occupies in the value log, or 0 if it is stored inline.
pub(in crate::storage) fn len_in_value_log(stored: &[u8]) -> usize {
    Stub::parse(stored).map_or(0, |stub| stub.pointer.length as usize)
}
