//! Torn writes, flipped bits and missing files.

use super::*;

const START_OF_RECORDS: usize = segment::FIRST_RECORD_OFFSET as usize;

#[test]
fn a_log_torn_at_any_byte_opens_with_whole_entries() {
    let dir = tempfile::tempdir().unwrap();
    let (path, bytes, ends) = small_log(&dir, 3);
    forget_unsynced_marks(&dir);
    let control = fs::read(dir.path().join("control")).unwrap();
    let last = *ends.last().unwrap();
    let mut seen = std::collections::BTreeSet::new();
    for cut in (START_OF_RECORDS..=last).rev() {
        // Zeros behind the cut, as where a write never arrived.
        let mut torn = bytes.clone();
        torn[cut..].fill(0);
        fs::write(&path, torn).unwrap();
        fs::write(dir.path().join("control"), &control).unwrap();
        let log = open(&dir);
        let found = all(&log);
        assert_eq!(found, (0..found.len() as u64).map(|index| record(1, index)).collect::<Vec<_>>());
        let whole = ends.iter().filter(|end| **end <= cut).count() * 2;
        assert!(found.len() >= whole && found.len() <= whole + 1, "cut at {cut}: {} entries", found.len());
        seen.insert(found.len());
        let next = record(2, found.len() as u64);
        append(&log, vec![next.clone()]).unwrap();
        drop(log);
        assert_eq!(all(&open(&dir)).last(), Some(&next), "cut at {cut}");
    }
    assert_eq!(seen.len(), 7, "every number of entries was seen");
}

#[test]
fn a_file_without_its_synced_end_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let (path, bytes, ends) = small_log(&dir, 3);
    let last = *ends.last().unwrap();
    for cut in (0..last).step_by(61) {
        fs::write(&path, &bytes[..cut]).unwrap();
        let refusal = Log::open(dir.path(), &options()).unwrap_err();
        assert!(matches!(refusal, OpenError::Corrupt(_)), "cut at {cut}: {refusal}");
        assert!(!refusal.to_string().contains('\n'));
    }
    fs::write(&path, &bytes[..last]).unwrap();
    assert_eq!(all(&open(&dir)).len(), 6);
}

#[test]
fn every_flipped_bit_below_the_last_sync_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let (path, bytes, ends) = small_log(&dir, 2);
    let last = *ends.last().unwrap();
    let expected = all(&open(&dir));
    for at in (0..64).chain(START_OF_RECORDS..last) {
        let mut flipped = bytes.clone();
        flipped[at] ^= 1 << (at % 8);
        fs::write(&path, flipped).unwrap();
        match Log::open(dir.path(), &options()) {
            Err(OpenError::Corrupt(data)) => {
                let line = data.to_string();
                assert!(line.contains(".seg") || line.contains("missing"), "{line}");
                assert!(line.contains("never delete it") && !line.contains('\n'), "{line}");
            }
            // A flipped bit of padding changes nothing.
            Ok(log) => assert_eq!(all(&log), expected, "byte {at}"),
            Err(other) => panic!("byte {at}: {other}"),
        }
    }
}

#[test]
fn later_groups_reveal_a_flipped_bit_without_marks() {
    let dir = tempfile::tempdir().unwrap();
    let (path, bytes, ends) = small_log(&dir, 3);
    forget_unsynced_marks(&dir);
    let expected = all(&open(&dir));
    let mut refused = 0;
    let mut cut = 0;
    for bit in (START_OF_RECORDS * 8..ends[2] * 8).step_by(3) {
        let mut flipped = bytes.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        fs::write(&path, flipped).unwrap();
        forget_unsynced_marks(&dir);
        match Log::open(dir.path(), &options()) {
            Err(OpenError::Corrupt(_)) => refused += 1,
            Err(other) => panic!("{other}"),
            Ok(log) => {
                let found = all(&log);
                // The last group may have been torn; nothing tells that it was not. Nothing before it is ever lost.
                assert!(found == expected || bit / 8 >= ends[1], "bit {bit}");
                assert_eq!(found, expected[..found.len()]);
                cut += usize::from(found.len() < expected.len());
            }
        }
    }
    assert!(refused > 100 && cut > 100, "{refused} refused, {cut} cut");
}

#[test]
fn the_remains_of_a_torn_write_never_come_back() {
    let dir = tempfile::tempdir().unwrap();
    let (path, mut bytes, ends) = small_log(&dir, 2);
    forget_unsynced_marks(&dir);
    // The first entry of the last group is lost, the second arrived.
    bytes[ends[0] + 4] ^= 1;
    fs::write(&path, bytes).unwrap();
    let log = open(&dir);
    assert_eq!(all(&log), [record(1, 0), record(1, 1)]);
    // The same entry has the same length. The old record after it must not be taken for the next one.
    append(&log, vec![record(1, 2)]).unwrap();
    drop(log);
    assert_eq!(all(&open(&dir)), [record(1, 0), record(1, 1), record(1, 2)]);
}

#[test]
fn a_missing_committed_entry_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let (path, mut bytes, ends) = small_log(&dir, 2);
    let control = dir.path().join("control");
    fs::remove_file(&control).unwrap();
    let committed = Some(Position { term: 1, index: 3 });
    ControlFile::create(&control, LogWatermarks { first_reuse_count: 1, committed, ..LogWatermarks::default() })
        .unwrap();
    bytes[ends[0]..].fill(0);
    fs::write(&path, bytes).unwrap();
    let refusal = Log::open(dir.path(), &options()).unwrap_err().to_string();
    assert!(refusal.contains("entry 3 was committed, but the log ends at entry 1"), "{refusal}");
}

#[test]
fn missing_files_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    append(&open(&dir), (0..100).map(|index| record(1, index)).collect()).unwrap();
    for reuse_count in [1, 2] {
        let (path, bytes) = segment_of(&dir, reuse_count);
        fs::remove_file(&path).unwrap();
        let refusal = Log::open(dir.path(), &options()).unwrap_err().to_string();
        assert!(refusal.contains(&format!("reuse count {reuse_count} is missing")), "{refusal}");
        fs::write(&path, bytes).unwrap();
    }
    fs::remove_file(dir.path().join("control")).unwrap();
    let refusal = Log::open(dir.path(), &options()).unwrap_err().to_string();
    assert!(refusal.contains("control") && refusal.contains("missing"), "{refusal}");
}

#[test]
fn each_start_repairs_a_damaged_copy_of_the_vote() {
    let dir = tempfile::tempdir().unwrap();
    wait(|done| open(&dir).save_vote(Bytes::from_static(b"vote"), done)).unwrap();
    let path = dir.path().join("control");
    for slot in [0, 1, 0] {
        let mut bytes = fs::read(&path).unwrap();
        bytes[slot * 4096] ^= 1;
        fs::write(&path, bytes).unwrap();
        assert_eq!(open(&dir).vote().unwrap(), "vote", "slot {slot}");
    }
}

#[test]
fn a_start_writes_the_last_records_again_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    let (path, bytes, _) = small_log(&dir, 3);
    let long_ago = std::time::UNIX_EPOCH + Duration::from_secs(1);
    fs::File::options().write(true).open(&path).unwrap().set_modified(long_ago).unwrap();
    let found = all(&open(&dir));
    assert_eq!(found, (0..6).map(|index| record(1, index)).collect::<Vec<_>>());
    assert!(fs::metadata(&path).unwrap().modified().unwrap() > long_ago, "nothing was written");
    assert!(fs::read(&path).unwrap() == bytes);
}
