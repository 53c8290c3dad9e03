//! The encoding of an event in the event log.
//!
//! ```text
//!  0  u32  length of the record
//!  4  u32  checksum (CRC-32) of the rest, which starts from the low half of the record's address
//!  8  u64  revision
//! 16  u64  number of the event in its revision, from 0
//! 24  u8   0: put, 1: delete
//! 25  u32  length of the key
//! 29  u32  length of the row
//! 33       key, row, previous row
//! ```
//!
//! For a put, the row is the key's new row. For a delete, it is the key's previous
//! [`Deletion`](crate::rows::Deletion), or zeros, followed by [`EXPIRED`] if the key's lease expired. The previous row
//! is empty if the put created the key. Large rows are stored as [stubs](crate::values::Stub).

use bytes::Bytes;

use crate::error::StateError;
use crate::files::{read_u32_le, read_u64_le};
use crate::model::{Cursor, KeyEvent};
use crate::rows;
use crate::values::{ValueLogView, len_in_value_log};

pub(super) const HEAD: usize = 33;
/// Marks a delete as an expiry.
pub(crate) const EXPIRED: u8 = 1;

/// An event whose rows are not parsed yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct EventRecord<'a> {
    pub(crate) at: Cursor,
    pub(crate) is_delete: bool,
    pub(crate) key: &'a [u8],
    pub(crate) row: &'a [u8],
    pub(crate) previous: &'a [u8],
}

impl<'a> EventRecord<'a> {
    /// Returns the encoded length in bytes.
    pub(crate) fn size(&self) -> usize {
        HEAD + self.key.len() + self.row.len() + self.previous.len()
    }

    /// Appends the encoded record to `into`. The checksum covers `address`.
    pub(crate) fn encode(&self, address: u64, into: &mut Vec<u8>) {
        let start = into.len();
        into.reserve(self.size());
        into.extend_from_slice(&(self.size() as u32).to_le_bytes());
        into.extend_from_slice(&[0; 4]);
        into.extend_from_slice(&self.at.revision.to_le_bytes());
        into.extend_from_slice(&self.at.index.to_le_bytes());
        into.push(self.is_delete.into());
        into.extend_from_slice(&(self.key.len() as u32).to_le_bytes());
        into.extend_from_slice(&(self.row.len() as u32).to_le_bytes());
        for part in [self.key, self.row, self.previous] {
            into.extend_from_slice(part);
        }
        let checksum = record_checksum(address, &into[start + 8..]);
        into[start + 4..start + 8].copy_from_slice(&checksum.to_le_bytes());
    }

    /// Parses the record at the start of `bytes`. Returns `None` if it is incomplete, corrupt, or was written for
    /// another address.
    pub(crate) fn parse(bytes: &'a [u8], address: u64) -> Option<Self> {
        let record = Self::parse_unchecked(bytes)?;
        (record_checksum(address, &bytes[8..record.size()]) == read_u32_le(bytes, 4) && bytes[24] <= 1)
            .then_some(record)
    }

    fn parse_unchecked(bytes: &'a [u8]) -> Option<Self> {
        let bytes = bytes.get(..first_record_len(bytes)?)?;
        let (key, rest) = bytes[HEAD..].split_at_checked(read_u32_le(bytes, 25) as usize)?;
        let (row, previous) = rest.split_at_checked(read_u32_le(bytes, 29) as usize)?;
        let at = Cursor { revision: read_u64_le(bytes, 8), index: read_u64_le(bytes, 16) };
        Some(Self { at, is_delete: bytes[24] == 1, key, row, previous })
    }

    /// Returns 1 if the event created its key, -1 if it deleted the key, and 0 otherwise.
    pub(crate) fn added_keys(&self) -> i64 {
        let existed = !self.previous.is_empty();
        i64::from(!self.is_delete) - i64::from(existed)
    }

    /// Returns the number of bytes that the record's rows occupy in the value log.
    pub(crate) fn len_in_value_log(&self) -> usize {
        len_in_value_log(self.row) + len_in_value_log(self.previous)
    }

    /// Decodes the event without copying `bytes`, the buffer that this record was parsed from. Blocks if a row is a
    /// stub.
    pub(crate) fn decode_event(&self, bytes: &Bytes, values: &ValueLogView) -> Result<KeyEvent, StateError> {
        let parse = |row| {
            rows::parse_key_row(&values.resolve_stub(self.key, bytes.slice_ref(row))?).ok_or(StateError::CorruptHistory)
        };
        Ok(KeyEvent {
            at: self.at,
            key: bytes.slice_ref(self.key),
            current: if self.is_delete { None } else { Some(parse(self.row)?) },
            previous: if self.previous.is_empty() { None } else { Some(parse(self.previous)?) },
            expired: self.is_delete && self.row.get(rows::Deletion::ENCODED_LEN) == Some(&EXPIRED),
            as_text: Default::default(),
            as_protobuf: Default::default(),
            as_json: Default::default(),
        })
    }
}

/// Iterates over the records in `bytes`, which begin at `address`. Yields `None` and stops at an invalid record.
pub(crate) fn parse_records(mut bytes: &[u8], mut address: u64) -> impl Iterator<Item = Option<EventRecord<'_>>> {
    std::iter::from_fn(move || {
        if bytes.is_empty() {
            return None;
        }
        let record = EventRecord::parse(bytes, address);
        let size = record.map_or(bytes.len(), |record| record.size());
        bytes = &bytes[size..];
        address = address.wrapping_add(size as u64);
        Some(record)
    })
}

/// Iterates over the records in `bytes` without verifying their checksums.
pub(crate) fn parse_records_unchecked(mut bytes: &[u8]) -> impl Iterator<Item = EventRecord<'_>> {
    std::iter::from_fn(move || EventRecord::parse_unchecked(bytes).inspect(|record| bytes = &bytes[record.size()..]))
}

/// Returns the length field of the first record, or `None` if it is missing or too small.
pub(crate) fn first_record_len(bytes: &[u8]) -> Option<usize> {
    Some(u32::from_le_bytes(*bytes.first_chunk()?) as usize).filter(|length| *length >= HEAD)
}

fn record_checksum(address: u64, bytes: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new_with_initial(address as u32);
    hasher.update(bytes);
    hasher.finalize()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_flipped_bit_cut_or_other_address_passes() {
        let record =
            EventRecord { at: Cursor { revision: 7, index: 1 }, is_delete: true, key: b"k", row: b"r", previous: b"p" };
        let mut bytes = Vec::new();
        record.encode(500, &mut bytes);
        assert_eq!((EventRecord::parse(&bytes, 500), EventRecord::parse(&bytes, 501)), (Some(record), None));
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(
                (EventRecord::parse(&flipped, 500), EventRecord::parse(&bytes[..bit / 8], 500)),
                (None, None),
                "bit {bit}"
            );
        }
    }
}
