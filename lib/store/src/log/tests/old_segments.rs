//! Recycled segments, and those of releases up to 2.3, whose records have no salt.

use super::*;

/// Returns consecutive unsalted records with various reuse counts, as a client could forge them in a value.
fn forged(length: usize, synced: u32) -> Bytes {
    let mut forged = Vec::new();
    for reuse_count in (1..=12).cycle() {
        let tag = record::SegmentTag { reuse_count, salt: 0 };
        let head = record::RecordHeader { kind: record::Kind::Entry, tag, index: 0, term: 1, previous: 0, synced };
        record::encode_record(&head, &[], &mut forged);
        if forged.len() > length {
            break;
        }
    }
    forged.truncate(length);
    forged.into()
}

#[test]
fn forged_records_in_a_value_prevent_no_start() {
    let dir = tempfile::tempdir().unwrap();
    let long = |index| Record { position: Position { term: 1, index }, payload: forged(3500, 5000) };
    // Longer than what a long one leaves of its segment.
    let short = Record { position: Position { term: 1, index: 6 }, payload: vec![1; 600].into() };
    let (at, reuse_count) = {
        let log = open(&dir);
        for index in 0..6 {
            append(&log, vec![long(index)]).unwrap();
        }
        // No fresh one comes in between: the recycled one is the next.
        eventually("a spare is ready", || log.shared.spares.spare_segment_count() == 1);
        wait(|done| log.purge(Position { term: 1, index: 4 }, done)).unwrap();
        append(&log, vec![short.clone()]).unwrap();
        let state = log.shared.state.lock();
        let current = state.index.newest_segment().unwrap();
        (current.end as usize, current.tag.reuse_count)
    };
    let (_, bytes) = segment_of(&dir, reuse_count);
    let unsalted = record::SegmentTag { reuse_count, salt: 0 };
    let good = (at..bytes.len()).step_by(8).filter_map(|stray| record::parse_record(&bytes[stray..], unsalted));
    assert!(at < 5000 && good.count() > 2, "forged records with the same reuse count lie beyond the end");
    for _ in 0..2 {
        assert_eq!(all(&open(&dir)), [long(5), short.clone()]);
    }
}

/// A log as releases up to 2.3 wrote it: one segment, with groups of one entry each. Its path, its bytes, and where
/// each record ends.
fn old_log(dir: &TempDir, records: &[Record]) -> (PathBuf, Vec<u8>, Vec<usize>) {
    drop(
        ControlFile::create(
            &dir.path().join("control"),
            LogWatermarks { first_reuse_count: 1, ..LogWatermarks::default() },
        )
        .unwrap(),
    );
    let mut bytes = [b"MUSTRLOG".as_slice(), &1_u16.to_le_bytes(), &[0; 6], &1_u64.to_le_bytes()].concat();
    bytes.extend(SEGMENT.to_le_bytes());
    bytes.resize(64, 0);
    let mut chain = segment::header_checksum(&bytes);
    bytes[12..16].copy_from_slice(&chain.to_le_bytes());
    bytes.resize(4096, 0);
    let mut ends = Vec::new();
    for Record { position, payload } in records {
        let synced = bytes.len() as u32;
        let mut record = (payload.len() as u32).to_le_bytes().to_vec();
        record.extend([1, position.index, position.term].map(u64::to_le_bytes).concat());
        record.extend([chain, synced].map(u32::to_le_bytes).concat());
        record.extend([1, 0, 0, 0, 0, 0, 0, 0]);
        record.extend(payload);
        chain = crc32fast::hash(&record);
        bytes.extend(chain.to_le_bytes());
        bytes.extend(record);
        bytes.resize(bytes.len().next_multiple_of(8), 0);
        ends.push(bytes.len());
    }
    bytes.resize(SEGMENT as usize, 0);
    let path = dir.path().join("0000000001.seg");
    fs::write(&path, &bytes).unwrap();
    (path, bytes, ends)
}

#[test]
fn an_old_segment_is_read_and_continued() {
    let dir = tempfile::tempdir().unwrap();
    let records: Vec<_> = (0..100).map(|index| record(1, index)).collect();
    old_log(&dir, &records[..3]);
    let log = open(&dir);
    assert_eq!(all(&log), records[..3]);
    for record in &records[3..6] {
        append(&log, vec![record.clone()]).unwrap();
    }
    drop(log);
    let old = tempfile::tempdir().unwrap();
    assert!(segment_of(&dir, 1).1 == old_log(&old, &records[..6]).1, "byte for byte");
    let log = open(&dir);
    append(&log, records[6..].to_vec()).unwrap();
    assert_eq!(all(&log), records);
    drop(log);
    assert_eq!([1, 2].map(|reuse_count| segment_of(&dir, reuse_count).1[8]), [1, 2], "the next is of this version");
    assert_eq!(all(&open(&dir)), records);
}

#[test]
fn an_old_segment_is_repaired_or_refused_as_before() {
    let records: Vec<_> = (0..3).map(|index| record(1, index)).collect();
    for corrupt in 0..3 {
        let dir = tempfile::tempdir().unwrap();
        let (path, mut bytes, ends) = old_log(&dir, &records);
        bytes[ends[corrupt] - 9] ^= 1;
        fs::write(&path, bytes).unwrap();
        match Log::open(dir.path(), &options()) {
            Ok(log) => assert!(corrupt == 2 && all(&log) == records[..2], "the last one may have been torn"),
            Err(refusal) => {
                assert!(corrupt < 2 && refusal.to_string().contains("valid newer records"), "{corrupt}: {refusal}");
            }
        }
    }
}

#[test]
fn impossible_records_in_an_old_segment_are_ignored() {
    let records = [record(1, 0)];
    // Synced up to somewhere behind themselves: none. Up to here: such as a writer's, and nothing tells them apart.
    for (synced, refused) in [(u32::MAX, false), (SEGMENT as u32, false), (0, false), (5000, true)] {
        let dir = tempfile::tempdir().unwrap();
        let (path, mut bytes, ends) = old_log(&dir, &records);
        let forged = forged(SEGMENT as usize - ends[0] - 8, synced);
        bytes[ends[0] + 8..].copy_from_slice(&forged);
        fs::write(&path, bytes).unwrap();
        assert_eq!(Log::open(dir.path(), &options()).is_err(), refused, "synced up to {synced}");
    }
}
