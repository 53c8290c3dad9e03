//! The wire format of snapshot frames.
//!
//! ```text
//!  0  u32  length of all that follows the first eight bytes
//!  4  u32  checksum (CRC-32) of that
//!  8  u64  number of the frame, from 0
//! 16  u8   kind: 0 head, 1 rows, 2 end, 3 events, 4 values
//! 17       content
//!
//! head     "MUSTRSNP", u16 format version
//! rows     each u32 length of the key, u32 length of the value, key, value; in the order of the keys
//! events   u64 address, u64 revision after which they begin, whole records of the event log
//! values   like rows, with the u64 address in the value log as the key; in the order of the addresses
//! end      u64 number of rows
//! ```

use crate::event_log::EventLogPosition;
use crate::files::{read_u32_le, read_u64_le};

/// The current version of the snapshot format.
pub(super) const VERSION: u16 = 5;

const MAGIC: &[u8; 8] = b"MUSTRSNP";
const PREFIX: usize = 17;

/// A parsed frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Frame<'a> {
    /// The first frame, with the version of the format.
    Head(u16),
    /// Raw engine rows.
    Rows(&'a [u8]),
    /// Records of the event log.
    Events(EventLogPosition, &'a [u8]),
    /// Values of the value log. The frame may be empty.
    Values(&'a [u8]),
    /// The last frame, with the number of rows.
    End(u64),
}

/// Why received bytes could not be parsed as the next snapshot frame.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum FrameError {
    #[error("a snapshot frame is truncated or does not match its checksum")]
    Corrupt,
    #[error("received snapshot frame {found}, expected frame {expected}")]
    OutOfOrder { expected: u64, found: u64 },
    #[error("malformed snapshot frame")]
    Malformed,
}

/// Starts a frame of rows.
pub(super) fn begin_rows_frame(number: u64, capacity: usize) -> Vec<u8> {
    begin_frame(number, 1, capacity)
}

/// Starts a frame of values.
pub(super) fn begin_values_frame(number: u64, capacity: usize) -> Vec<u8> {
    begin_frame(number, 4, capacity)
}

/// Adds a row or a value to a frame.
pub(super) fn add_row(frame: &mut Vec<u8>, key: &[u8], value: &[u8]) {
    frame.extend_from_slice(&(key.len() as u32).to_le_bytes());
    frame.extend_from_slice(&(value.len() as u32).to_le_bytes());
    frame.extend_from_slice(key);
    frame.extend_from_slice(value);
}

/// Completes a frame by filling in its length and checksum.
pub(super) fn finish_frame(mut frame: Vec<u8>) -> Vec<u8> {
    let length = (frame.len() - 8) as u32;
    let checksum = crc32fast::hash(&frame[8..]);
    frame[..4].copy_from_slice(&length.to_le_bytes());
    frame[4..8].copy_from_slice(&checksum.to_le_bytes());
    frame
}

/// Returns the first frame.
pub(super) fn encode_head_frame(version: u16) -> Vec<u8> {
    let mut frame = begin_frame(0, 0, 10);
    frame.extend_from_slice(MAGIC);
    frame.extend_from_slice(&version.to_le_bytes());
    finish_frame(frame)
}

/// Builds a frame of history records that begin at `at`.
pub(super) fn encode_events_frame(number: u64, at: EventLogPosition, records: &[u8]) -> Vec<u8> {
    let mut frame = begin_frame(number, 3, 16 + records.len());
    for part in [&at.address.to_le_bytes(), &at.after_revision.to_le_bytes(), records] {
        frame.extend_from_slice(part);
    }
    finish_frame(frame)
}

/// Returns the last frame.
pub(super) fn encode_end_frame(number: u64, rows: u64) -> Vec<u8> {
    let mut frame = begin_frame(number, 2, 8);
    frame.extend_from_slice(&rows.to_le_bytes());
    finish_frame(frame)
}

fn begin_frame(number: u64, kind: u8, capacity: usize) -> Vec<u8> {
    let mut frame = Vec::with_capacity(PREFIX + capacity);
    frame.extend_from_slice(&[0; 8]);
    frame.extend_from_slice(&number.to_le_bytes());
    frame.push(kind);
    frame
}

/// Verifies and parses a frame, whose sequence number must be `number`.
pub(super) fn parse_frame(bytes: &[u8], number: u64) -> Result<Frame<'_>, FrameError> {
    if bytes.len() < PREFIX
        || read_u32_le(bytes, 0) as usize != bytes.len() - 8
        || crc32fast::hash(&bytes[8..]) != read_u32_le(bytes, 4)
    {
        return Err(FrameError::Corrupt);
    }
    let found = read_u64_le(bytes, 8);
    if found != number {
        return Err(FrameError::OutOfOrder { expected: number, found });
    }
    let content = &bytes[PREFIX..];
    match bytes[16] {
        0 if content.len() >= 10 && &content[..8] == MAGIC => {
            Ok(Frame::Head(u16::from_le_bytes([content[8], content[9]])))
        }
        1 => Ok(Frame::Rows(content)),
        2 if content.len() == 8 => Ok(Frame::End(read_u64_le(content, 0))),
        3 if content.len() > 16 => Ok(Frame::Events(
            EventLogPosition { address: read_u64_le(content, 0), after_revision: read_u64_le(content, 8) },
            &content[16..],
        )),
        4 => Ok(Frame::Values(content)),
        _ => Err(FrameError::Malformed),
    }
}

/// Iterates over the rows of a frame, and yields an error if one is truncated.
pub(super) fn parse_rows(mut content: &[u8]) -> impl Iterator<Item = Result<(&[u8], &[u8]), FrameError>> {
    std::iter::from_fn(move || {
        if content.is_empty() {
            return None;
        }
        let mut next = || {
            let lengths = content.get(..8)?;
            let key = read_u32_le(lengths, 0) as usize;
            let value = read_u32_le(lengths, 4) as usize;
            let row = content[8..].get(..key.checked_add(value)?)?;
            content = &content[8 + row.len()..];
            Some(row.split_at(key))
        };
        let row = next();
        if row.is_none() {
            content = &[];
        }
        Some(row.ok_or(FrameError::Malformed))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_framed_is_read() {
        let mut frame = begin_rows_frame(3, 0);
        add_row(&mut frame, b"key", b"value");
        add_row(&mut frame, b"other", b"");
        let frame = finish_frame(frame);
        let Ok(Frame::Rows(content)) = parse_frame(&frame, 3) else { panic!() };
        let found: Vec<_> = parse_rows(content).map(Result::unwrap).collect();
        assert_eq!(found, [(&b"key"[..], &b"value"[..]), (b"other", b"")]);
        assert_eq!(parse_frame(&frame, 4), Err(FrameError::OutOfOrder { expected: 4, found: 3 }));
        assert_eq!(parse_frame(&encode_head_frame(VERSION), 0), Ok(Frame::Head(VERSION)));
        assert_eq!(parse_frame(&encode_end_frame(9, 77), 9), Ok(Frame::End(77)));
        assert!(parse_rows(&content[..content.len() - 1]).any(|row| row.is_err()));
    }

    #[test]
    fn no_flipped_bit_and_no_cut_passes() {
        let mut frame = begin_rows_frame(0, 0);
        add_row(&mut frame, b"key", b"value");
        let frame = finish_frame(frame);
        for bit in 0..frame.len() * 8 {
            let mut flipped = frame.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(parse_frame(&flipped, 0), Err(FrameError::Corrupt), "bit {bit}");
        }
        for length in 0..frame.len() {
            assert_eq!(parse_frame(&frame[..length], 0), Err(FrameError::Corrupt));
        }
    }

    #[test]
    fn snapshot_frames_keep_their_layout() {
        let with_row = |mut frame: Vec<u8>, name: &[u8]| {
            add_row(&mut frame, name, b"value");
            finish_frame(frame)
        };
        let mut section = muster_test_support::formats::Section::new("Snapshot frames");
        section
            .bytes("head", encode_head_frame(VERSION))
            .bytes("values", with_row(begin_values_frame(1, 0), &7_u64.to_le_bytes()))
            .bytes("events", encode_events_frame(2, EventLogPosition { address: 5, after_revision: 6 }, b"records"))
            .bytes("rows", with_row(begin_rows_frame(3, 0), b"key"))
            .bytes("end", encode_end_frame(4, 9));
        section.assert_reviewed();
    }
}
