//! Purging corrupt records, while the log is open and before it is opened.

use super::*;
use crate::files::media::tests::break_block;

const ENTRIES: u64 = 100;

/// A log of three segments, with a truncation in the second. Returns the log and its entries.
fn filled(dir: &TempDir) -> (Log, Vec<LogRecord>) {
    let log = open(dir);
    wait(|done| log.save_vote(Bytes::from_static(b"vote"), done)).unwrap();
    append(&log, (0..55).map(|index| record(1, index)).collect()).unwrap();
    wait(|done| log.truncate_after(Some(49), done)).unwrap();
    append(&log, (50..ENTRIES).map(|index| record(2, index)).collect()).unwrap();
    let entries = all(&log);
    (log, entries)
}

fn locate(log: &Log, index: u64) -> (PathBuf, u64) {
    let extent = log.shared.state.lock().index.locate_entries(index, index + 1, 0).remove(0);
    (extent.file.path.clone(), extent.offsets[0])
}

fn flip(path: &Path, offset: u64) {
    let mut bytes = fs::read(path).unwrap();
    bytes[offset as usize] ^= 1;
    fs::write(path, bytes).unwrap();
}

/// Returns whether the log could be repaired.
fn repair(dir: &TempDir, applied: Option<Position>) -> bool {
    let survey = Survey::read(dir.path()).unwrap();
    match survey.plan_repair(applied) {
        LogRepair::KeepAllEntries => survey.repair(dir.path(), None).unwrap(),
        LogRepair::Purge(last) => survey.repair(dir.path(), Some(last)).unwrap(),
        LogRepair::Impossible => return false,
    }
    true
}

/// Checks that the log has its vote and the entries from `first` on, and that it can grow and be reopened.
fn assert_continues(dir: &TempDir, log: Log, entries: &[LogRecord], first: usize) {
    assert_eq!(log.bounds().purged, first.checked_sub(1).map(|last| entries[last].position));
    append(&log, vec![record(3, ENTRIES)]).unwrap();
    drop(log);
    let log = open(dir);
    assert_eq!(all(&log), [&entries[first..], &[record(3, ENTRIES)]].concat());
    assert_eq!(log.vote().unwrap(), "vote");
}

#[test]
fn a_start_purges_a_corrupt_entry_only_if_it_is_applied() {
    for index in [0, 3, 40, 49, 50, 98, 99] {
        let dir = tempfile::tempdir().unwrap();
        let (log, entries) = filled(&dir);
        let (path, offset) = locate(&log, index as u64);
        drop(log);
        flip(&path, offset + 5);
        assert!(!repair(&dir, entries[..index].last().map(|entry| entry.position)), "{index}");
        assert!(repair(&dir, Some(entries[index].position)), "{index}");
        assert_continues(&dir, open(&dir), &entries, index + 1);
    }
}

#[test]
fn an_open_log_keeps_the_later_entries_of_a_corrupt_segment() {
    for (index, crashes) in [(0, false), (50, false), (50, true), (98, false), (99, false), (99, true)] {
        let dir = tempfile::tempdir().unwrap();
        let (mut log, entries) = filled(&dir);
        let (path, offset) = locate(&log, index);
        flip(&path, offset + 50);
        assert!(log.read(0, ENTRIES, u64::MAX).is_err());
        log.recheck_corrupt_files();
        assert_eq!(log.corruption.corrupt_files()[0].2, crate::corruption::Remedy::PurgeLog(index));
        wait(|done| log.purge(entries[index as usize].position, done)).unwrap();
        if crashes {
            drop(log);
            assert!(repair(&dir, None));
            log = open(&dir);
        } else {
            wait(|done| log.replace_corrupt_segment(done)).unwrap();
            log.recheck_corrupt_files();
        }
        assert!(!log.is_corrupt());
        assert_continues(&dir, log, &entries, index as usize + 1);
    }
}

#[test]
fn a_bad_block_at_the_end_needs_a_clean_close() {
    for is_clean in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let (log, entries) = filled(&dir);
        // The next start must remove the record of this close.
        drop(log);
        let log = open(&dir);
        let (path, offset) = locate(&log, ENTRIES - 1);
        let control = fs::read(dir.path().join("control")).unwrap();
        drop(log);
        if !is_clean {
            fs::write(dir.path().join("control"), control).unwrap();
        }
        break_block(&path, offset);
        assert!(matches!(Log::open(dir.path(), &options()), Err(OpenError::Corrupt(_))));
        assert_eq!(repair(&dir, Some(entries[99].position)), is_clean);
        if is_clean {
            assert_continues(&dir, open(&dir), &entries, 100);
        }
    }
}

#[test]
fn a_bad_block_in_the_control_file_loses_nothing() {
    for slot in 0..4 {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("control");
        let (log, entries) = filled(&dir);
        break_block(&path, slot * 4096);
        assert!(log.repair_control_file().is_some());
        drop(log);
        break_block(&path, (slot ^ 1) * 4096);
        let log = open(&dir);
        assert_eq!(log.repair_control_file(), None);
        assert_continues(&dir, log, &entries, 0);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn a_repair_never_loses_an_entry_that_is_not_applied(
        faults in prop::collection::vec((0..5, 0..ENTRIES, 0..50_u64), 1..3),
        applied in 0..ENTRIES as usize,
    ) {
        let dir = tempfile::tempdir().unwrap();
        let (log, entries) = filled(&dir);
        let places = Vec::from_iter(faults.iter().map(|(_, index, _)| locate(&log, *index)));
        drop(log);
        for ((kind, _, byte), (path, offset)) in faults.into_iter().zip(places) {
            match kind {
                _ if !path.exists() => {}
                0 => flip(&path, offset + byte),
                1 => flip(&path, byte),
                2 => break_block(&path, offset),
                3 => break_block(&path, 0),
                _ => fs::remove_file(path).unwrap(),
            }
        }
        // A state that contains all entries makes every such log repairable.
        let applied = [applied, 99].into_iter().find(|applied| repair(&dir, Some(entries[*applied].position))).unwrap();
        let log = open(&dir);
        let first = entries.len() - all(&log).len();
        prop_assert!(first <= applied + 1);
        assert_continues(&dir, log, &entries, first);
    }
}
