//! The log as a whole, compared with a simple model.

mod corruption;
mod formats;
mod full_disk;
mod recycled;
mod repair;

use std::fs;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::mpsc;
use std::time::Instant;

use proptest::prelude::*;
use tempfile::TempDir;

use super::*;
use crate::files::read_u64_le;

/// A few entries fill it.
const SEGMENT: u64 = 8192;

/// Much longer than any callback should take.
const DEADLINE: Duration = Duration::from_secs(20);

fn options() -> LogOptions {
    LogOptions { segment_bytes: SEGMENT, reserve_bytes: 0 }
}

fn open(dir: &TempDir) -> Log {
    Log::open(dir.path(), &options()).unwrap()
}

fn record(term: u64, index: u64) -> LogRecord {
    let payload = Bytes::from(format!("{term}/{index} ").repeat(1 + (index as usize * 7) % 20));
    LogRecord { position: Position { term, index }, payload }
}

fn wait(ask: impl FnOnce(Callback)) -> Result<(), LogError> {
    let (sender, answer) = mpsc::channel();
    ask(Box::new(move |result| sender.send(result).unwrap()));
    answer.recv_timeout(DEADLINE).expect("an answer")
}

/// Appends without waiting for the callback.
fn begin(log: &Log, records: Vec<LogRecord>) -> mpsc::Receiver<Result<(), LogError>> {
    let (sender, answer) = mpsc::channel();
    log.append(records, Box::new(move |result| sender.send(result).unwrap())).unwrap();
    answer
}

fn append(log: &Log, records: Vec<LogRecord>) -> Result<(), LogError> {
    wait(|done| log.append(records, done).unwrap())
}

fn all(log: &Log) -> Vec<LogRecord> {
    log.read(0, u64::MAX, u64::MAX).unwrap()
}

fn eventually(what: &str, holds: impl Fn() -> bool) {
    let started = Instant::now();
    while !holds() {
        assert!(started.elapsed() < DEADLINE, "never: {what}");
        std::thread::yield_now();
    }
}

#[test]
fn a_restart_finds_what_was_acknowledged() {
    let dir = tempfile::tempdir().unwrap();
    let records: Vec<_> = (0..200).map(|index| record(1 + index / 50, index)).collect();
    {
        let log = open(&dir);
        append(&log, records[..150].to_vec()).unwrap();
        wait(|done| log.save_vote(Bytes::from_static(b"vote"), done)).unwrap();
        log.save_committed(Some(Position { term: 3, index: 120 }));
        append(&log, records[150..].to_vec()).unwrap();
        wait(|done| log.sync_committed(done)).unwrap();
        let watermarks = ControlFile::open(&dir.path().join("control"), Access::ReadWrite).unwrap().1.watermarks;
        assert_eq!(watermarks.committed, Some(Position { term: 3, index: 120 }));
        assert_eq!(all(&log), records);
        assert!(log.fsync_percentiles().0 > Duration::ZERO);
    }
    let log = open(&dir);
    assert_eq!(all(&log), records);
    assert_eq!(log.vote().unwrap(), "vote");
    assert_eq!(log.committed(), Some(Position { term: 3, index: 120 }));
    assert_eq!(log.bounds(), Bounds { purged: None, last: Some(Position { term: 4, index: 199 }) });
}

#[test]
fn reads_are_bounded_but_never_empty() {
    let dir = tempfile::tempdir().unwrap();
    let log = open(&dir);
    let records: Vec<_> = (0..100).map(|index| record(1, index)).collect();
    append(&log, records.clone()).unwrap();
    assert_eq!(log.read(10, 90, 1).unwrap(), records[10..11]);
    assert_eq!(log.read(10, 90, u64::MAX).unwrap(), records[10..90]);
    let some = log.read(10, 90, 2000).unwrap();
    assert!((2..80).contains(&some.len()), "{}", some.len());
    assert_eq!(log.read(200, 300, 10).unwrap(), []);
}

#[test]
fn an_entry_that_leaves_a_gap_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let log = open(&dir);
    append(&log, vec![record(1, 5)]).unwrap();
    assert!(matches!(log.append(vec![record(1, 7)], Box::new(|_| ())), Err(LogError::Refused(_))));
    append(&log, vec![record(1, 6)]).unwrap();
}

#[test]
fn a_long_entry_gets_a_segment_of_its_own() {
    let dir = tempfile::tempdir().unwrap();
    let long = LogRecord { position: Position { term: 1, index: 1 }, payload: vec![7; 5 * SEGMENT as usize].into() };
    let records = vec![record(1, 0), long, record(1, 2)];
    {
        let log = open(&dir);
        append(&log, records.clone()).unwrap();
        assert_eq!(all(&log), records);
    }
    let log = open(&dir);
    assert_eq!(all(&log), records);
    append(&log, (3..60).map(|index| record(1, index)).collect()).unwrap();
    wait(|done| log.purge(Position { term: 1, index: 59 }, done)).unwrap();
    drop(log);
    drop(open(&dir));
    let longest = fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().metadata().unwrap().len()).max();
    assert!(longest.unwrap() <= 4 * 4096, "the long segment is gone");
}

#[test]
fn purged_segments_are_recycled() {
    let dir = tempfile::tempdir().unwrap();
    let log = open(&dir);
    for round in 0..50 {
        append(&log, (0..20).map(|index| record(1, round * 20 + index)).collect()).unwrap();
        if round > 3 {
            wait(|done| log.purge(Position { term: 1, index: round * 20 - 40 }, done)).unwrap();
        }
    }
    let files = fs::read_dir(dir.path()).unwrap().count();
    assert!(files < 12, "{files} files");
    assert_eq!(log.last_purgeable_index(u64::MAX), None);
    let keep = log.last_purgeable_index(SEGMENT).unwrap();
    assert!((900..1000).contains(&keep), "{keep}");
    drop(log);
    let log = open(&dir);
    assert_eq!(log.bounds().purged, Some(Position { term: 1, index: 940 }));
    assert_eq!(all(&log), (941..1000).map(|index| record(1, index)).collect::<Vec<_>>());
}

#[test]
fn a_failed_sync_poisons_the_log_permanently() {
    let dir = tempfile::tempdir().unwrap();
    let log = open(&dir);
    append(&log, vec![record(1, 0)]).unwrap();
    log.shared.spares.faults.sync.store(true, Ordering::SeqCst);
    let failed = append(&log, vec![record(1, 1)]);
    assert!(matches!(&failed, Err(LogError::Poisoned(reason)) if reason.contains("injected")), "{failed:?}");
    log.shared.spares.faults.sync.store(false, Ordering::SeqCst);
    // The disk works again; the log does not trust it.
    assert!(matches!(log.append(vec![record(1, 2)], Box::new(|_| ())), Err(LogError::Poisoned(_))));
    assert!(matches!(wait(|done| log.save_vote(Bytes::new(), done)), Err(LogError::Poisoned(_))));
    assert!(matches!(wait(|done| log.purge(Position { term: 1, index: 0 }, done)), Err(LogError::Poisoned(_))));
    assert!(log.failure().unwrap().contains("injected"));
}

#[test]
fn a_newer_format_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    append(&open(&dir), vec![record(1, 0)]).unwrap();
    let (path, mut bytes) = segment_of(&dir, 1);
    bytes[8] = 3;
    let checksum = segment::header_checksum(&bytes[..segment::HEADER]);
    bytes[12..16].copy_from_slice(&checksum.to_le_bytes());
    fs::write(&path, bytes).unwrap();
    let refusal = Log::open(dir.path(), &options()).unwrap_err();
    assert!(matches!(refusal, OpenError::Newer(_)));
    assert!(
        refusal.to_string().contains("newer release (format 3)") && !refusal.to_string().contains('\n'),
        "{refusal}"
    );
}

/// Returns the segment with this reuse count.
fn segment_of(dir: &TempDir, reuse_count: u64) -> (PathBuf, Vec<u8>) {
    fs::read_dir(dir.path())
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "seg"))
        .map(|path| (path.clone(), fs::read(path).unwrap()))
        .find(|(_, bytes)| read_u64_le(bytes, 16) == reuse_count)
        .unwrap()
}

/// Writes groups of two entries into one segment and closes the log. Returns the file, its bytes, and the end of each
/// group.
fn small_log(dir: &TempDir, groups: u64) -> (PathBuf, Vec<u8>, Vec<usize>) {
    let log = open(dir);
    let mut ends = Vec::new();
    for group in 0..groups {
        append(&log, vec![record(1, 2 * group), record(1, 2 * group + 1)]).unwrap();
        ends.push(log.shared.state.lock().index.newest_segment().unwrap().end as usize);
    }
    drop(log);
    let (path, bytes) = segment_of(dir, 1);
    (path, bytes, ends)
}

/// Removes the watermarks that were written without a sync, as a power failure may.
fn forget_unsynced_marks(dir: &TempDir) {
    let path = dir.path().join("control");
    fs::remove_file(&path).unwrap();
    let mut control =
        ControlFile::create(&path, LogWatermarks { first_reuse_count: 1, ..LogWatermarks::default() }).unwrap();
    control.write_vote(b"vote", &Err).unwrap();
}

#[derive(Debug, Clone)]
enum Step {
    Append(u8),
    AppendUnawaited(u8),
    Truncate(u8),
    Purge(u8),
    PurgeBeyond(u8),
    Reopen,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => (1u8..40).prop_map(Step::Append),
        3 => (1u8..10).prop_map(Step::AppendUnawaited),
        2 => (0u8..50).prop_map(Step::Truncate),
        2 => (0u8..60).prop_map(Step::Purge),
        1 => (0u8..9).prop_map(Step::PurgeBeyond),
        2 => Just(Step::Reopen),
    ]
}

/// The expected content of the log.
#[derive(Default)]
struct Model {
    purged: Option<Position>,
    records: Vec<LogRecord>,
    term: u64,
}

impl Model {
    fn next(&self) -> u64 {
        self.last().map_or(0, |last| last.index + 1)
    }

    fn last(&self) -> Option<Position> {
        self.records.last().map(|record| record.position).or(self.purged)
    }

    fn add(&mut self, count: u8) -> Vec<LogRecord> {
        let next = self.next();
        let new: Vec<_> = (next..next + u64::from(count)).map(|index| record(self.term, index)).collect();
        self.records.extend(new.iter().cloned());
        new
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 40, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn the_log_agrees_with_a_simple_model(steps in prop::collection::vec(step(), 1..30)) {
        let dir = tempfile::tempdir().unwrap();
        let mut log = open(&dir);
        let mut model = Model { term: 1, ..Model::default() };
        for step in steps {
            match step {
                Step::Append(count) => append(&log, model.add(count)).unwrap(),
                Step::AppendUnawaited(count) => log.append(model.add(count), Box::new(|_| ())).unwrap(),
                Step::Truncate(count) => {
                    let keep = model.records.len().saturating_sub(usize::from(count));
                    model.records.truncate(keep);
                    model.term += 1;
                    wait(|done| log.truncate_after(model.last().map(|last| last.index), done)).unwrap();
                }
                Step::Purge(count) => {
                    let gone = model.records.len().min(usize::from(count));
                    if let Some(last) = model.records.drain(..gone).next_back() {
                        model.purged = Some(last.position);
                        wait(|done| log.purge(last.position, done)).unwrap();
                    }
                }
                Step::PurgeBeyond(by) => {
                    let purged = Position { term: model.term, index: model.next() + u64::from(by) };
                    model.records.clear();
                    model.purged = Some(purged);
                    wait(|done| log.purge(purged, done)).unwrap();
                }
                Step::Reopen => {
                    drop(log);
                    log = open(&dir);
                }
            }
            prop_assert_eq!(log.bounds(), Bounds { purged: model.purged, last: model.last() });
            prop_assert_eq!(all(&log), model.records.clone());
        }
    }
}
