//! Recycled segments, which still contain the values of their earlier use.

use super::*;

/// Returns consecutive records without the right salt and with various reuse counts, as a client could forge them in a value.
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
    let long = |index| LogRecord { position: Position { term: 1, index }, payload: forged(3500, 5000) };
    // Longer than what a long one leaves of its segment.
    let short = LogRecord { position: Position { term: 1, index: 6 }, payload: vec![1; 600].into() };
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
