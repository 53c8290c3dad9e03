//! The on-disk format of a segment header.
//!
//! ```text
//!  0  8    "MUSTRLOG"
//!  8  u16  format version: 2
//! 10  u16  zero
//! 12  u32  checksum (CRC-32) of the header without these four bytes
//! 16  u64  reuse count: 1 for the first segment of the log, and one more for each later one; 0: never used
//! 24  u64  size of the file
//! 32  u64  end of the records of the previous segment; 0 if there is none
//! 40  u32  checksum of its last record (of its header if it has none)
//! 44  u64  salt: random for each use, below 2^56; every record of this use has it
//! 52  12   zero
//! ```
//!
//! The magic, the version and the checksum keep their offsets in all future versions.

use super::record::{SALT_BITS, SegmentTag};
use crate::files::{read_u32_le, read_u64_le};

/// Bytes of the header.
pub(super) const HEADER: usize = 64;

/// The file offset of the first record. The header has its own disk block, so writing records never rewrites the
/// header.
pub(super) const FIRST_RECORD_OFFSET: u64 = 4096;

/// The format that this release writes.
const VERSION: u16 = 2;

const MAGIC: &[u8; 8] = b"MUSTRLOG";

/// A parsed segment header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) tag: SegmentTag,
    pub(super) size: u64,
    pub(super) previous_end: u64,
    pub(super) previous_checksum: u32,
}

/// What the first bytes of a segment file turned out to contain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SegmentStart {
    /// A header and its checksum.
    Header(Header, u32),
    /// Zeros: the segment was never used.
    Blank,
    /// A header of a newer release, with its version.
    Newer(u16),
    /// Neither a valid header nor zeros.
    Corrupt,
}

impl Header {
    /// Encodes the header. Also returns its checksum.
    pub(super) fn encode(&self) -> ([u8; HEADER], u32) {
        let mut bytes = [0; HEADER];
        bytes[..8].copy_from_slice(MAGIC);
        bytes[8..10].copy_from_slice(&VERSION.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.tag.reuse_count.to_le_bytes());
        bytes[24..32].copy_from_slice(&self.size.to_le_bytes());
        bytes[32..40].copy_from_slice(&self.previous_end.to_le_bytes());
        bytes[40..44].copy_from_slice(&self.previous_checksum.to_le_bytes());
        bytes[44..52].copy_from_slice(&self.tag.salt.to_le_bytes());
        let checksum = header_checksum(&bytes);
        bytes[12..16].copy_from_slice(&checksum.to_le_bytes());
        (bytes, checksum)
    }

    /// Parses the first bytes of a segment file.
    pub(super) fn parse(bytes: &[u8]) -> SegmentStart {
        if bytes.iter().take(HEADER).all(|&byte| byte == 0) {
            return SegmentStart::Blank;
        }
        let Some(bytes) = bytes.get(..HEADER) else { return SegmentStart::Corrupt };
        let expected = read_u32_le(bytes, 12);
        if &bytes[..8] != MAGIC || header_checksum(bytes) != expected {
            return SegmentStart::Corrupt;
        }
        let salt = read_u64_le(bytes, 44);
        match u16::from_le_bytes([bytes[8], bytes[9]]) {
            VERSION if salt >> SALT_BITS == 0 => {}
            ..=VERSION => return SegmentStart::Corrupt,
            newer => return SegmentStart::Newer(newer),
        }
        let header = Self {
            tag: SegmentTag { reuse_count: read_u64_le(bytes, 16), salt },
            size: read_u64_le(bytes, 24),
            previous_end: read_u64_le(bytes, 32),
            previous_checksum: read_u32_le(bytes, 40),
        };
        SegmentStart::Header(header, expected)
    }
}

/// Computes the checksum of a header, skipping bytes 12 to 15, where the checksum itself is stored.
pub(super) fn header_checksum(bytes: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&bytes[..12]);
    hasher.update(&bytes[16..]);
    hasher.finalize()
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEADER_OF_NOTHING: Header =
        Header { tag: SegmentTag { reuse_count: 1, salt: 9 }, size: 0, previous_end: 0, previous_checksum: 0 };

    #[test]
    fn a_flipped_bit_in_a_header_is_found() {
        for salt in [0, u64::MAX >> 8] {
            let tag = SegmentTag { reuse_count: 5, salt };
            let header = Header { tag, size: 1 << 20, previous_end: 8192, previous_checksum: 17 };
            let (bytes, checksum) = header.encode();
            assert_eq!(Header::parse(&bytes), SegmentStart::Header(header, checksum));
            for bit in 0..HEADER * 8 {
                let mut flipped = bytes;
                flipped[bit / 8] ^= 1 << (bit % 8);
                assert_eq!(Header::parse(&flipped), SegmentStart::Corrupt, "bit {bit}");
            }
        }
        assert_eq!(Header::parse(&[0; HEADER]), SegmentStart::Blank);
        assert_eq!(Header::parse(&[]), SegmentStart::Blank);
    }

    #[test]
    fn a_newer_header_is_not_damage() {
        let (mut bytes, _) = HEADER_OF_NOTHING.encode();
        bytes[8] = 9;
        let checksum = header_checksum(&bytes);
        bytes[12..16].copy_from_slice(&checksum.to_le_bytes());
        assert_eq!(Header::parse(&bytes), SegmentStart::Newer(9));
    }
}
