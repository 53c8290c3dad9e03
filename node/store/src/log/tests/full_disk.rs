//! Full disks.

use super::*;

fn is_full(log: &Log) -> bool {
    log.disk_monitor().state().space != DiskSpace::Ok
}

/// A log with one entry and a spare segment.
fn begun(dir: &TempDir) -> Log {
    let log = open(dir);
    append(&log, vec![record(1, 0)]).unwrap();
    eventually("a spare is ready", || log.shared.spares.spare_segment_count() == 1);
    log
}

#[test]
fn waiting_entries_are_written_once_there_is_space() {
    let dir = tempfile::tempdir().unwrap();
    let log = begun(&dir);
    log.shared.spares.faults.space.store(true, Ordering::SeqCst);
    let answers: Vec<_> = (1..200).map(|index| begin(&log, vec![record(1, index)])).collect();
    eventually("the disk is full", || is_full(&log));
    assert!(log.failure().is_none());
    assert_eq!(all(&log).len(), 200, "waiting entries can be read");
    log.shared.spares.faults.space.store(false, Ordering::SeqCst);
    for answer in answers {
        assert_eq!(answer.recv_timeout(DEADLINE), Ok(Ok(())));
    }
    eventually("there is space again", || !is_full(&log));
}

#[test]
fn a_log_that_closes_on_a_full_disk_answers_the_waiting() {
    let dir = tempfile::tempdir().unwrap();
    let log = begun(&dir);
    log.shared.spares.faults.space.store(true, Ordering::SeqCst);
    let answer = begin(&log, (1..200).map(|index| record(1, index)).collect());
    eventually("the disk is full", || is_full(&log));
    drop(log);
    assert_eq!(answer.recv_timeout(DEADLINE), Ok(Err(LogError::Closed)));
    let log = open(&dir);
    assert_eq!(all(&log)[0], record(1, 0));
}

#[test]
fn a_full_log_keeps_space_for_votes_and_truncations() {
    let dir = tempfile::tempdir().unwrap();
    let log = begun(&dir);
    assert_eq!(log.appendable_bytes(), SEGMENT / 2);
    log.shared.spares.faults.space.store(true, Ordering::SeqCst);
    let mut next = 1;
    while !is_full(&log) {
        append(&log, vec![record(1, next)]).unwrap();
        next += 1;
    }
    assert!(log.appendable_bytes() < SEGMENT / 2);
    let full = next;
    while log.appendable_bytes() >= record(1, next).payload.len() as u64 {
        append(&log, vec![record(1, next)]).unwrap();
        next += 1;
    }
    assert!(next > full + 5, "{full} to {next}");
    for _ in 0..5 {
        wait(|done| log.truncate_after(Some(next - 2), done)).unwrap();
    }
    wait(|done| log.save_vote(Bytes::from_static(b"vote"), done)).unwrap();
    wait(|done| log.purge(Position { term: 1, index: next - 2 }, done)).unwrap();
    eventually("the purged segment is ready again", || !is_full(&log));
}

#[test]
fn an_overwrite_without_space_is_repeated() {
    let dir = tempfile::tempdir().unwrap();
    let log = begun(&dir);
    // It does not fit behind the first.
    let long = LogRecord { position: Position { term: 1, index: 1 }, payload: vec![7; 4000].into() };
    let asks: [&dyn Fn(Callback); 4] = [
        &|done| {
            // This mark is written after the answer and may be lost. The second barrier shows that the log goes on.
            log.save_committed(Some(Position { term: 1, index: 0 }));
            wait(|done| log.notify_when_durable(done)).unwrap();
            log.notify_when_durable(done);
        },
        &|done| log.save_vote(Bytes::from_static(b"vote"), done),
        // The header of the next segment.
        &|done| log.append(vec![long.clone()], done).unwrap(),
        &|done| log.purge(Position { term: 1, index: 0 }, done),
    ];
    for (number, ask) in asks.into_iter().enumerate() {
        log.shared.spares.faults.overwrites.store(1, Ordering::SeqCst);
        wait(ask).unwrap();
        assert_eq!(log.shared.spares.faults.overwrites.load(Ordering::SeqCst), 0, "case {number} met none");
    }
    assert_eq!(all(&log), [long]);
}

/// Other voters may have committed an entry that this node has not written yet.
#[test]
fn a_purge_marks_no_entry_that_is_not_on_disk() {
    let dir = tempfile::tempdir().unwrap();
    let log = begun(&dir);
    let faults = &log.shared.spares.faults;
    faults.space.store(true, Ordering::SeqCst);
    faults.overwrites.store(1, Ordering::SeqCst);
    let first = begin(&log, vec![record(1, 1)]);
    eventually("the writer is busy", || faults.overwrites.load(Ordering::SeqCst) == 0);
    // These three wait for it together.
    let (sender, purged) = mpsc::channel();
    log.purge(Position { term: 1, index: 0 }, Box::new(move |result| sender.send(result).unwrap()));
    let long = LogRecord { position: Position { term: 1, index: 2 }, payload: vec![7; 5 * SEGMENT as usize].into() };
    let appended = begin(&log, vec![long]);
    log.save_committed(Some(Position { term: 1, index: 2 }));
    assert_eq!(first.recv_timeout(DEADLINE), Ok(Ok(())));
    assert_eq!(purged.recv_timeout(DEADLINE), Ok(Ok(())));
    let watermarks = ControlFile::open(&dir.path().join("control"), Access::ReadWrite).unwrap().1.watermarks;
    assert_eq!((watermarks.purged, watermarks.committed), (Some(Position { term: 1, index: 0 }), None));
    faults.space.store(false, Ordering::SeqCst);
    assert_eq!(appended.recv_timeout(DEADLINE), Ok(Ok(())));
}

#[test]
fn a_first_start_without_space_can_be_stopped() {
    let dir = tempfile::tempdir().unwrap();
    let log = Log::open(dir.path(), &LogOptions { reserve_bytes: 1 << 60, ..options() }).unwrap();
    assert_eq!(log.disk_monitor().state().space, DiskSpace::Critical, "as soon as it is open");
    let answer = begin(&log, vec![record(1, 0)]);
    assert!(answer.recv_timeout(Duration::from_millis(20)).is_err(), "it waits for space");
    log.stop_waiting_for_space();
    assert_eq!(answer.recv_timeout(DEADLINE), Ok(Err(LogError::Closed)));
}
