//! The on-disk format of a log record.
//!
//! ```text
//!  0  u32  checksum (CRC-32) of all that follows, payload included
//!  4  u32  length of the payload
//!  8  u64  reuse count of the segment; records left from earlier uses have a lower one
//! 16  u64  index      of a truncation: the last index that stays
//! 24  u64  term       of a truncation: 1 if an index stays, 0 if none
//! 32  u32  checksum of the record before (of the segment's header for the first): a chain
//! 36  u32  offset up to which this segment was synced when the record was written
//! 40  u8   kind: 1 entry, 2 truncation
//! 41  7    salt of the segment
//! 48       payload, then zeros up to a multiple of 8
//! ```
//!
//! A recycled file still contains old payloads, and clients control their content, so a payload could contain a forged
//! record. A forged record cannot contain the right salt, which is chosen at random when the file is reused and is
//! never revealed.

use crate::files::{read_u32_le, read_u64_le};

/// The size of a record's header in bytes.
pub(super) const HEADER: usize = 48;

/// Records start at offsets that are multiples of this, so recovery has fewer offsets to try when it searches for
/// records after a corrupt one.
pub(super) const ALIGN: usize = 8;

/// The kind of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// An entry of the log.
    Entry,
    /// Removes every entry after an index.
    Truncate,
}

/// Distinguishes a segment's records from old records that remain in the same recycled file. A file gets a new tag each
/// time it is reused, and every record carries the current tag.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SegmentTag {
    pub(super) reuse_count: u64,
    /// A random number of [`SALT_BITS`] bits that keeps clients from forging records.
    pub(super) salt: u64,
}

/// The size of a segment's salt, a random number in each record's header that keeps client values from being mistaken
/// for records. A client cannot guess 56 bits, even if it fills a whole segment with attempts.
pub(super) const SALT_BITS: u32 = 56;

/// A record without its payload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RecordHeader {
    pub(super) kind: Kind,
    pub(super) tag: SegmentTag,
    pub(super) index: u64,
    pub(super) term: u64,
    /// The checksum of the previous record.
    pub(super) previous: u32,
    /// The offset up to which the segment had been fsynced when this record was written.
    pub(super) synced: u32,
}

/// A record with a valid checksum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ParsedRecord<'a> {
    pub(super) head: RecordHeader,
    pub(super) checksum: u32,
    pub(super) payload: &'a [u8],
}

impl ParsedRecord<'_> {
    /// Returns the record's size on disk in bytes, including padding.
    pub(super) fn size_on_disk(&self) -> usize {
        record_size_on_disk(self.payload.len())
    }
}

/// Returns the size on disk of a record whose payload has `payload` bytes, including header and padding.
pub(super) fn record_size_on_disk(payload: usize) -> usize {
    (HEADER + payload).next_multiple_of(ALIGN)
}

/// Appends a record to `out` and returns its checksum. The payload is shorter than 4 GiB.
pub(super) fn encode_record(head: &RecordHeader, payload: &[u8], out: &mut Vec<u8>) -> u32 {
    let start = out.len();
    out.extend_from_slice(&[0; 4]);
    out.extend_from_slice(&(payload.len() as u32).to_le_bytes());
    out.extend_from_slice(&head.tag.reuse_count.to_le_bytes());
    out.extend_from_slice(&head.index.to_le_bytes());
    out.extend_from_slice(&head.term.to_le_bytes());
    out.extend_from_slice(&head.previous.to_le_bytes());
    out.extend_from_slice(&head.synced.to_le_bytes());
    let kind = match head.kind {
        Kind::Entry => 1,
        Kind::Truncate => 2,
    };
    out.extend_from_slice(&(kind | head.tag.salt << 8).to_le_bytes());
    out.extend_from_slice(payload);
    let checksum = crc32fast::hash(&out[start + 4..]);
    out[start..start + 4].copy_from_slice(&checksum.to_le_bytes());
    out.resize(start + record_size_on_disk(payload.len()), 0);
    checksum
}

/// Returns a record of `size` bytes that stands in for purged records: it refers to the checksum `previous`, and has
/// the checksum `checksum` itself. Returns `None` if no record has that size.
pub(super) fn encode_filler(tag: SegmentTag, size: usize, previous: u32, checksum: u32) -> Option<Vec<u8>> {
    const POLYNOMIAL: u32 = 0xedb8_8320;
    const TERM_OFFSET: usize = 24;
    let head = RecordHeader { kind: Kind::Entry, tag, index: 0, term: 0, previous, synced: 0 };
    let mut bytes = Vec::with_capacity(size);
    let mut difference = encode_record(&head, &vec![0; size.checked_sub(HEADER)?], &mut bytes) ^ checksum;
    // Any four bytes can give a CRC-32 any value. Run the CRC backwards from the end to four bytes that nothing reads.
    let free = if size > HEADER { size - 4 } else { TERM_OFFSET };
    for _ in 0..(size - free) * 8 {
        difference = if difference >> 31 == 1 { (difference ^ POLYNOMIAL) << 1 | 1 } else { difference << 1 };
    }
    bytes[free..free + 4].copy_from_slice(&difference.to_le_bytes());
    bytes[..4].copy_from_slice(&checksum.to_le_bytes());
    Some(bytes)
}

/// Returns the tag of the record at the start of `bytes`, if that record is intact.
pub(super) fn tag_of_record(bytes: &[u8]) -> Option<SegmentTag> {
    let header = bytes.get(..HEADER)?;
    let tag = SegmentTag { reuse_count: read_u64_le(header, 8), salt: read_u64_le(header, 40) >> 8 };
    parse_record(bytes, tag).map(|_| tag)
}

/// Returns the header at the start of `bytes` and the payload length, if the header has this tag and the payload fits
/// into `bytes`. This is cheap, because it skips the checksum.
pub(super) fn parse_header_unverified(bytes: &[u8], tag: SegmentTag) -> Option<(RecordHeader, usize)> {
    let header = bytes.get(..HEADER)?;
    let last_word = read_u64_le(header, 40);
    if read_u64_le(header, 8) != tag.reuse_count || last_word >> 8 != tag.salt {
        return None;
    }
    let kind = match last_word as u8 {
        1 => Kind::Entry,
        2 => Kind::Truncate,
        _ => return None,
    };
    let length = read_u32_le(header, 4) as usize;
    bytes.get(HEADER..HEADER.checked_add(length)?)?;
    let head = RecordHeader {
        kind,
        tag,
        index: read_u64_le(header, 16),
        term: read_u64_le(header, 24),
        previous: read_u32_le(header, 32),
        synced: read_u32_le(header, 36),
    };
    Some((head, length))
}

/// Parses the record at the start of `bytes`, if it is intact and has this tag.
pub(super) fn parse_record(bytes: &[u8], tag: SegmentTag) -> Option<ParsedRecord<'_>> {
    let (head, length) = parse_header_unverified(bytes, tag)?;
    let checksum = read_u32_le(bytes, 0);
    (crc32fast::hash(&bytes[4..HEADER + length]) == checksum).then_some(ParsedRecord {
        head,
        checksum,
        payload: &bytes[HEADER..HEADER + length],
    })
}

/// Returns whether `bytes` begin with a record header that contains `reuse_count`. Checks no other field, so this also
/// finds partly written records.
pub(super) fn starts_like_record(bytes: &[u8], reuse_count: u64) -> bool {
    bytes.get(..HEADER).is_some_and(|header| read_u64_le(header, 8) == reuse_count)
}

#[cfg(test)]
mod tests {
    use super::*;

    const BRAND: SegmentTag = SegmentTag { reuse_count: 7, salt: (1 << SALT_BITS) - 3 };
    const HEAD: RecordHeader =
        RecordHeader { kind: Kind::Entry, tag: BRAND, index: 3, term: 2, previous: 99, synced: 4096 };

    #[test]
    fn a_record_is_read_as_written() {
        for (length, salt) in [0, 1, 7, 8, 9, 300].into_iter().flat_map(|length| [(length, 0), (length, BRAND.salt)]) {
            let payload = vec![0xa5; length];
            let head = RecordHeader { tag: SegmentTag { salt, ..BRAND }, ..HEAD };
            let mut bytes = Vec::new();
            let checksum = encode_record(&head, &payload, &mut bytes);
            assert_eq!(bytes.len(), record_size_on_disk(length));
            let parsed = parse_record(&bytes, head.tag).unwrap();
            assert_eq!((parsed.head, parsed.checksum, parsed.payload), (head, checksum, &payload[..]));
            assert_eq!(parse_record(&bytes, SegmentTag { reuse_count: 8, ..head.tag }), None, "another reuse count");
            assert_eq!(parse_record(&bytes, SegmentTag { salt: salt ^ 1, ..head.tag }), None, "another salt");
        }
    }

    #[test]
    fn a_filler_links_any_two_checksums() {
        for (size, checksum) in [(48, 0), (56, u32::MAX), (4096, 0x1234_5678)] {
            let bytes = encode_filler(BRAND, size, 99, checksum).unwrap();
            let parsed = parse_record(&bytes, BRAND).unwrap();
            assert_eq!((parsed.size_on_disk(), parsed.head.previous, parsed.checksum), (size, 99, checksum));
        }
    }

    #[test]
    fn a_flipped_or_missing_byte_is_found() {
        let payload = b"payload of some length";
        let mut bytes = Vec::new();
        encode_record(&HEAD, payload, &mut bytes);
        for length in 0..HEADER + payload.len() {
            assert_eq!(parse_record(&bytes[..length], BRAND), None);
        }
        for bit in 0..(HEADER + payload.len()) * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(parse_record(&flipped, BRAND), None, "bit {bit}");
        }
    }
}
