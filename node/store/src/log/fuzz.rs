//! Fuzz entry points for the files of the log; see `crate::fuzz`.

use super::control::{HEADER, LogWatermarks, MAX_CONTENT_BYTES, Slot, encode_slot, parse_slot};
use super::record::{self, Kind, RecordHeader, SegmentTag};
use super::segment::{Header, SegmentStart, header_checksum};
use crate::files::{read_u32_le, read_u64_le};
use crate::fuzz::assert_encoding_round_trips;
use crate::model::Position;

/// Fuzzes the parsing of a log record.
pub(crate) fn fuzz_log_record(bytes: &[u8]) {
    let mut bytes = bytes.to_vec();
    if bytes.len() < record::HEADER {
        assert!(record::parse_record(&bytes, SegmentTag { reuse_count: 0, salt: 0 }).is_none());
        return;
    }
    let reuse_count = read_u64_le(&bytes, 8);
    assert!(record::starts_like_record(&bytes, reuse_count));
    // Take the segment's salt from the input, so that the record's tag always matches.
    let tag = SegmentTag { reuse_count, salt: read_u64_le(&bytes, 40) >> 8 };
    // Parse the input unchanged first, and then again with a corrected checksum.
    let _ = record::parse_record(&bytes, tag);
    let end = record::HEADER.saturating_add(read_u32_le(&bytes, 4) as usize).min(bytes.len());
    let checksum = crc32fast::hash(&bytes[4..end]);
    bytes[..4].copy_from_slice(&checksum.to_le_bytes());
    if let Some(parsed) = record::parse_record(&bytes, tag) {
        assert!(record::parse_record(&bytes, SegmentTag { salt: tag.salt ^ 1, ..tag }).is_none());
        let mut again = Vec::new();
        record::encode_record(&parsed.head, parsed.payload, &mut again);
        assert_eq!(again.len(), parsed.size_on_disk());
        assert_eq!(record::parse_record(&again, tag).map(|again| again.head), Some(parsed.head));
    }
}

pub(crate) fn record_samples() -> Vec<Vec<u8>> {
    let payloads = [vec![0], vec![7; 300], Vec::new()];
    let mut samples = Vec::new();
    for (index, payload) in (1_u64..).zip(&payloads) {
        let kind = if payload.is_empty() { Kind::Truncate } else { Kind::Entry };
        for salt in [0, 0xab_cdef] {
            let tag = SegmentTag { reuse_count: 3, salt };
            let mut sample = Vec::new();
            record::encode_record(
                &RecordHeader { kind, tag, index, term: 2, previous: 9, synced: 8 },
                payload,
                &mut sample,
            );
            samples.push(sample);
        }
    }
    samples
}

/// Fuzzes the header of a segment.
pub(crate) fn fuzz_segment_header(bytes: &[u8]) {
    let _ = Header::parse(bytes);
    let mut bytes = bytes.to_vec();
    bytes.resize(super::segment::HEADER, 0);
    let sum = header_checksum(&bytes);
    bytes[12..16].copy_from_slice(&sum.to_le_bytes());
    if let SegmentStart::Header(header, _) = Header::parse(&bytes) {
        let (again, checksum) = header.encode();
        assert_eq!(Header::parse(&again), SegmentStart::Header(header, checksum));
    }
}

pub(crate) fn segment_header_samples() -> Vec<Vec<u8>> {
    let header = |tag| Header { tag, size: 1 << 20, previous_end: 5_000, previous_checksum: 77 };
    let tags = (0..3).flat_map(|reuse_count| [0, 5 << 40].map(|salt| SegmentTag { reuse_count, salt }));
    tags.map(|tag| header(tag).encode().0.to_vec()).collect()
}

/// Fuzzes the slots of `control`.
pub(crate) fn fuzz_control_file(bytes: &[u8]) {
    fuzz_control_slot(bytes);
    assert_encoding_round_trips::<LogWatermarks>(bytes);
}

pub(crate) fn control_samples() -> Vec<Vec<u8>> {
    let position = |index| Some(Position { term: 3, index });
    let watermarks =
        LogWatermarks { committed: position(300), purged: position(2), first_reuse_count: 4, flushed: (5, 70_000) };
    let encoded = postcard::to_vec(&watermarks).unwrap();
    vec![encoded.clone(), encode_slot(0, 9, &[1; 30]), encode_slot(2, 10, &encoded)]
}

/// Parses the input as a slot of the `control` file, first unchanged and then with a corrected checksum.
fn fuzz_control_slot(bytes: &[u8]) {
    parse_slot(bytes, 0);
    let mut bytes = bytes.to_vec();
    bytes.resize(bytes.len().max(HEADER), 0);
    let used = HEADER + (read_u32_le(&bytes, 24) as usize).min(MAX_CONTENT_BYTES).min(bytes.len() - HEADER);
    let sum = header_checksum(&bytes[..used]);
    bytes[12..16].copy_from_slice(&sum.to_le_bytes());
    for slot in 0..4 {
        if let Slot::Valid(_, content) = parse_slot(&bytes, slot) {
            assert!(content.len() <= MAX_CONTENT_BYTES);
            let _: Result<LogWatermarks, _> = postcard::from_bytes(&content);
        }
    }
}
