//! Fuzz entry points for the files of the log; see `crate::fuzz`.

use super::super::Position;
use super::control::{CONTENT, HEADER, Marks, Slot, encode, parse};
use super::record::{self, Kind, RecordHeader, SegmentTag};
use super::segment::{Header, SegmentStart, checksum};
use super::{u32_at, u64_at};
use crate::fuzz::same_again;
use crate::raft::types::Payload;

/// A record, and the entry in it.
pub(crate) fn record(bytes: &[u8]) {
    let mut bytes = bytes.to_vec();
    if bytes.len() < record::HEADER {
        assert!(record::parse(&bytes, SegmentTag { reuse_count: 0, salt: 0 }).is_none());
        return;
    }
    let reuse_count = u64_at(&bytes, 8);
    assert!(record::starts_like_record(&bytes, reuse_count));
    // The bytes themselves tell whether the segment has a salt.
    let tag = SegmentTag { reuse_count, salt: u64_at(&bytes, 40) >> 8 };
    // As it is, then with the right checksum.
    let _ = record::parse(&bytes, tag);
    let end = record::HEADER.saturating_add(u32_at(&bytes, 4) as usize).min(bytes.len());
    let checksum = crc32fast::hash(&bytes[4..end]);
    bytes[..4].copy_from_slice(&checksum.to_le_bytes());
    if let Some(parsed) = record::parse(&bytes, tag) {
        assert!(record::parse(&bytes, SegmentTag { salt: tag.salt ^ 1, ..tag }).is_none());
        let mut again = Vec::new();
        record::encode(&parsed.head, parsed.payload, &mut again);
        assert_eq!(again.len(), parsed.size());
        assert_eq!(record::parse(&again, tag).map(|again| again.head), Some(parsed.head));
        same_again::<Payload>(parsed.payload);
    }
}

pub(crate) fn record_samples() -> Vec<Vec<u8>> {
    let payloads = crate::raft::fuzz::payloads();
    let mut samples = Vec::new();
    for (index, payload) in (1_u64..).zip(&payloads) {
        let kind = if payload.is_empty() { Kind::Truncate } else { Kind::Entry };
        for salt in [0, 0xab_cdef] {
            let tag = SegmentTag { reuse_count: 3, salt };
            let mut sample = Vec::new();
            record::encode(&RecordHeader { kind, tag, index, term: 2, previous: 9, synced: 8 }, payload, &mut sample);
            samples.push(sample);
        }
    }
    samples
}

/// Fuzzes the header of a segment.
pub(crate) fn segment_head(bytes: &[u8]) {
    let _ = Header::parse(bytes);
    let mut bytes = bytes.to_vec();
    bytes.resize(super::segment::HEADER, 0);
    let sum = checksum(&bytes);
    bytes[12..16].copy_from_slice(&sum.to_le_bytes());
    if let SegmentStart::Header(header, _) = Header::parse(&bytes) {
        let (again, checksum) = header.encode();
        assert_eq!(Header::parse(&again), SegmentStart::Header(header, checksum));
    }
}

pub(crate) fn segment_head_samples() -> Vec<Vec<u8>> {
    let header = |tag| Header { tag, size: 1 << 20, previous_end: 5_000, previous_checksum: 77 };
    let tags = (0..3).flat_map(|reuse_count| [0, 5 << 40].map(|salt| SegmentTag { reuse_count, salt }));
    tags.map(|tag| header(tag).encode().0.to_vec()).collect()
}

/// Fuzzes the slots of `control`.
pub(crate) fn control(bytes: &[u8]) {
    slot(bytes);
    same_again::<Marks>(bytes);
}

pub(crate) fn control_samples() -> Vec<Vec<u8>> {
    let position = |index| Some(Position { term: 3, index });
    let marks = Marks { committed: position(300), purged: position(2), first_reuse_count: 4, flushed: (5, 70_000) };
    let encoded = postcard::to_stdvec(&marks).unwrap();
    vec![encoded.clone(), encode(0, 9, &[1; 30]), encode(2, 10, &encoded)]
}

/// A slot, as it is and with the right checksum.
fn slot(bytes: &[u8]) {
    parse(bytes, 0);
    let mut bytes = bytes.to_vec();
    bytes.resize(bytes.len().max(HEADER), 0);
    let used = HEADER + (u32_at(&bytes, 24) as usize).min(CONTENT).min(bytes.len() - HEADER);
    let sum = checksum(&bytes[..used]);
    bytes[12..16].copy_from_slice(&sum.to_le_bytes());
    for slot in 0..4 {
        if let Slot::Good(_, content) = parse(&bytes, slot) {
            assert!(content.len() <= CONTENT);
            let _: Result<Marks, _> = postcard::from_bytes(&content);
        }
    }
}
