//! One record of a segment, as bytes.
//!
//! ```text
//!  0  u32  checksum (CRC-32) of all that follows, payload included
//!  4  u32  length of the payload
//!  8  u64  generation of the segment: records of earlier uses have a lower one
//! 16  u64  index      of a truncation: the last index that stays
//! 24  u64  term       of a truncation: 1 if an index stays, 0 if none
//! 32  u32  checksum of the record before (of the segment's header for the first): a chain
//! 36  u32  offset up to which this segment was synced when the record was written
//! 40  u8   kind: 1 entry, 2 truncation
//! 41  7    salt of the segment; in one of version 1: zero
//! 48       payload, then zeros up to a multiple of 8
//! ```
//!
//! Old payloads stay in a recycled file, and clients choose them. One may contain a valid record. It cannot contain the
//! salt: that is drawn when the next use of the file begins, and is not published.

/// Bytes before the payload.
pub(super) const HEADER: usize = 48;

/// Records start at multiples of this, which shortens the search for stray ones.
pub(super) const ALIGN: usize = 8;

/// The kind of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// An entry of the log.
    Entry,
    /// Removes every entry after an index.
    Truncate,
}

/// Marks the records of one use of a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Brand {
    pub(super) generation: u64,
    /// Below 2^56, see [`SALT_BITS`]. 0: version 1, which has no salt.
    pub(super) salt: u64,
}

/// The salt fills the spare bits of a record's header. A client cannot hit it, even with a whole segment of guesses.
pub(super) const SALT_BITS: u32 = 56;

/// A record without its payload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RecordHeader {
    pub(super) kind: Kind,
    pub(super) brand: Brand,
    pub(super) index: u64,
    pub(super) term: u64,
    /// Checksum of the record before.
    pub(super) previous: u32,
    /// Offset up to which the segment was synced when this was written.
    pub(super) synced: u32,
}

/// A record with a valid checksum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Parsed<'a> {
    pub(super) head: RecordHeader,
    pub(super) checksum: u32,
    pub(super) payload: &'a [u8],
}

impl Parsed<'_> {
    /// Bytes on disk, padding included.
    pub(super) fn size(&self) -> usize {
        size(self.payload.len())
    }
}

/// Bytes on disk of a record with a payload of this length.
pub(super) fn size(payload: usize) -> usize {
    (HEADER + payload).next_multiple_of(ALIGN)
}

/// Appends a record to `out` and returns its checksum. The payload is shorter than 4 GiB.
pub(super) fn encode(head: &RecordHeader, payload: &[u8], out: &mut Vec<u8>) -> u32 {
    let start = out.len();
    out.extend_from_slice(&[0; 4]);
    out.extend_from_slice(&(payload.len() as u32).to_le_bytes());
    out.extend_from_slice(&head.brand.generation.to_le_bytes());
    out.extend_from_slice(&head.index.to_le_bytes());
    out.extend_from_slice(&head.term.to_le_bytes());
    out.extend_from_slice(&head.previous.to_le_bytes());
    out.extend_from_slice(&head.synced.to_le_bytes());
    let kind = match head.kind {
        Kind::Entry => 1,
        Kind::Truncate => 2,
    };
    out.extend_from_slice(&(kind | head.brand.salt << 8).to_le_bytes());
    out.extend_from_slice(payload);
    let checksum = crc32fast::hash(&out[start + 4..]);
    out[start..start + 4].copy_from_slice(&checksum.to_le_bytes());
    out.resize(start + size(payload.len()), 0);
    checksum
}

/// The header at the start of `bytes` and the length of the payload, if a record of this brand fits there. Cheap, since
/// it does not compute the checksum.
pub(super) fn claim(bytes: &[u8], brand: Brand) -> Option<(RecordHeader, usize)> {
    let header = bytes.get(..HEADER)?;
    let last_word = u64_at(header, 40);
    if u64_at(header, 8) != brand.generation || last_word >> 8 != brand.salt {
        return None;
    }
    let kind = match last_word as u8 {
        1 => Kind::Entry,
        2 => Kind::Truncate,
        _ => return None,
    };
    let length = u32_at(header, 4) as usize;
    bytes.get(HEADER..HEADER.checked_add(length)?)?;
    let head = RecordHeader {
        kind,
        brand,
        index: u64_at(header, 16),
        term: u64_at(header, 24),
        previous: u32_at(header, 32),
        synced: u32_at(header, 36),
    };
    Some((head, length))
}

/// The record at the start of `bytes`, if it is complete and of this brand.
pub(super) fn parse(bytes: &[u8], brand: Brand) -> Option<Parsed<'_>> {
    let (head, length) = claim(bytes, brand)?;
    let checksum = u32_at(bytes, 0);
    (crc32fast::hash(&bytes[4..HEADER + length]) == checksum).then_some(Parsed {
        head,
        checksum,
        payload: &bytes[HEADER..HEADER + length],
    })
}

/// Whether the bytes begin like a record of this generation.
pub(super) fn resembles(bytes: &[u8], generation: u64) -> bool {
    bytes.get(..HEADER).is_some_and(|header| u64_at(header, 8) == generation)
}

/// Reads a little-endian number. The caller has checked the length.
pub(in crate::storage) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    let mut number = [0; 4];
    number.copy_from_slice(&bytes[at..at + 4]);
    u32::from_le_bytes(number)
}

/// Reads a little-endian number. The caller has checked the length.
pub(in crate::storage) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    let mut number = [0; 8];
    number.copy_from_slice(&bytes[at..at + 8]);
    u64::from_le_bytes(number)
}

#[cfg(test)]
mod tests {
    use super::*;

    const BRAND: Brand = Brand { generation: 7, salt: (1 << SALT_BITS) - 3 };
    const HEAD: RecordHeader =
        RecordHeader { kind: Kind::Entry, brand: BRAND, index: 3, term: 2, previous: 99, synced: 4096 };

    #[test]
    fn a_record_is_read_as_written() {
        for (length, salt) in [0, 1, 7, 8, 9, 300].into_iter().flat_map(|length| [(length, 0), (length, BRAND.salt)]) {
            let payload = vec![0xa5; length];
            let head = RecordHeader { brand: Brand { salt, ..BRAND }, ..HEAD };
            let mut bytes = Vec::new();
            let checksum = encode(&head, &payload, &mut bytes);
            assert_eq!(bytes.len(), size(length));
            let parsed = parse(&bytes, head.brand).unwrap();
            assert_eq!((parsed.head, parsed.checksum, parsed.payload), (head, checksum, &payload[..]));
            assert_eq!(parse(&bytes, Brand { generation: 8, ..head.brand }), None, "another generation");
            assert_eq!(parse(&bytes, Brand { salt: salt ^ 1, ..head.brand }), None, "another salt");
        }
    }

    #[test]
    fn a_flipped_or_missing_byte_is_found() {
        let payload = b"payload of some length";
        let mut bytes = Vec::new();
        encode(&HEAD, payload, &mut bytes);
        for length in 0..HEADER + payload.len() {
            assert_eq!(parse(&bytes[..length], BRAND), None);
        }
        for bit in 0..(HEADER + payload.len()) * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(parse(&flipped, BRAND), None, "bit {bit}");
        }
    }

    #[test]
    fn the_format_of_version_1_has_not_changed() {
        let mut bytes = Vec::new();
        encode(&RecordHeader { brand: Brand { salt: 0, ..BRAND }, ..HEAD }, b"ab", &mut bytes);
        let mut by_hand = [&2_u32.to_le_bytes()[..], &[7, 0, 0, 0, 0, 0, 0, 0], &[3, 0, 0, 0, 0, 0, 0, 0]].concat();
        by_hand.extend([2, 0, 0, 0, 0, 0, 0, 0, 99, 0, 0, 0, 0, 16, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, b'a', b'b']);
        let sum = crc32fast::hash(&by_hand);
        assert_eq!(bytes, [&sum.to_le_bytes()[..], &by_hand, &[0; 6]].concat());
    }
}
