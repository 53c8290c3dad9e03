//! Tests of large values: reads, garbage collection and crashes.

use std::ops::ControlFlow::Continue;
use std::sync::mpsc;

use muster_api::txn::Relation;

use super::*;
use crate::disk::reads::DiskReads;
use crate::model::{Compare, Field, Step, Txn};

const KEYS: u64 = 100;
const SIZE: usize = 1_000;

pub(super) fn write(state: &State, write: impl Into<Write>) -> Outcome {
    apply(state, state.applied().unwrap().index + 1, 0, write.into())
}

pub(super) fn fill(state: &State, keys: impl Iterator<Item = u64>) {
    for key in keys {
        let revision = state.subscribe_progress().borrow().revision;
        write(state, put(&format!("k{key:03}"), &format!("{revision:SIZE$}")));
    }
}

pub(super) fn filled() -> (TempDir, State) {
    let dir = tempfile::tempdir().unwrap();
    let state = open_started(&dir);
    fill(&state, 0..KEYS);
    (dir, state)
}

pub(super) fn compact(state: &State) {
    let revision = state.subscribe_progress().borrow().revision;
    write(state, Operation::Compact(revision));
    let now = *state.subscribe_progress().borrow();
    state.delete_old_history(&now).unwrap();
}

fn directory(dir: &TempDir) -> PathBuf {
    dir.path().join("1/values")
}

/// The size of the value log's files, in values.
fn stored(dir: &TempDir) -> u64 {
    let bytes: u64 = files(&directory(dir)).iter().map(|file| fs::metadata(file).unwrap().len()).sum();
    bytes / (SIZE + rows::HEADER_BYTES + "text/plain".len()) as u64
}

#[test]
fn listings_of_keys_and_writes_read_no_value() {
    let (dir, state) = filled();
    files(&directory(&dir)).iter().for_each(|file| fs::write(file, "").unwrap());
    assert!(state.reader().unwrap().read_page(&everything()).is_err());
    let compare = Compare { keys: Keys::ALL, relation: Relation::Equal, field: Field::Version(1) };
    let txn = Txn { compares: vec![compare], then: vec![Step::Put(Put::new("k000", "new"))], otherwise: Vec::new() };
    assert!(matches!(write(&state, Operation::Txn(txn.into())), Outcome::Txn { path, .. } if path == [true]));
    write(&state, delete_prefix("k"));
    let old_keys = PageQuery { keys_only: true, revision: Some(KEYS + 1), ..everything() };
    assert_eq!(keys(&state, &old_keys).len() as u64, KEYS);
}

#[test]
fn a_value_is_stored_once_and_goes_with_its_history() {
    let (dir, state) = filled();
    let first = page(&state, &everything());
    let early_reader = state.reader().unwrap();
    fill(&state, (0..KEYS).chain(0..KEYS));
    state.persist().unwrap();
    state.collect_value_garbage(roomy_disk()).unwrap();
    assert_eq!(stored(&dir), 3 * KEYS);
    assert_eq!(page(&state, &PageQuery { revision: Some(first.revision), ..everything() }), first);
    assert!(state.history_bytes() > 2 * KEYS * SIZE as u64, "the replaced values count for the history");
    assert_eq!(open(&crashed_copy(&dir)).history_bytes(), state.history_bytes());

    state.set_history_size_limit(0);
    compact(&state);
    state.collect_value_garbage(roomy_disk()).unwrap();
    assert_eq!(early_reader.read_page(&everything()).unwrap(), first);
    drop(early_reader);
    assert!(stored(&dir) < KEYS * 5 / 4, "{}", stored(&dir));
}

#[test]
fn a_long_reader_does_not_let_the_collector_fill_the_disk() {
    let (dir, state) = filled();
    fill(&state, (0..KEYS).step_by(3));
    compact(&state);
    let before = stored(&dir);
    let reader = state.reader().unwrap();
    let full =
        DiskState { space: DiskSpace::Low, free_bytes: 40 * SIZE as u64, needed_bytes: u64::MAX, ..roomy_disk() };
    state.collect_value_garbage(full).unwrap();
    assert!(stored(&dir) < before + 20);
    drop(reader);
    state.collect_value_garbage(full).unwrap();
    assert!(stored(&dir) < before - 15, "{} of {before}", stored(&dir));
}

#[test]
fn a_crash_amid_a_collection_loses_nothing() {
    let (dir, state) = filled();
    fill(&state, (0..KEYS).filter(|key| key % 4 > 0));
    compact(&state);
    let expected = page(&state, &everything());
    let before = crashed_copy(&dir);
    // The crash loses this delete, so the collector must not rely on it.
    write(&state, delete_prefix("k"));
    state.collect_value_garbage(roomy_disk()).unwrap();
    assert!(stored(&dir) < stored(&before));
    let amid = crashed_copy(&dir);
    copy(&directory(&before), &directory(&amid));
    fs::write(directory(&amid).join("unfinished"), [7; 10 * SIZE]).unwrap();
    assert_eq!(page(&open(&amid), &everything()), expected);
    assert_eq!(stored(&amid), stored(&dir));
}

#[test]
fn the_values_of_a_missing_or_short_file_can_be_repaired_after_a_start() {
    let (dir, state) = filled();
    fill(&state, (0..KEYS / 2).filter(|key| key % 4 > 0));
    compact(&state);
    state.collect_value_garbage(roomy_disk()).unwrap();
    state.persist().unwrap();
    let expected = page(&state, &everything());
    for file in files(&directory(&dir)).into_iter().map(PathBuf::from) {
        let name = file.file_name().unwrap();
        let bytes = fs::read(&file).unwrap();
        let (missing, short) = (crashed_copy(&dir), crashed_copy(&dir));
        fs::remove_file(directory(&missing).join(name)).unwrap();
        fs::write(directory(&short).join(name), &bytes[..bytes.len() - 1]).unwrap();
        let mut repairable = vec![&missing, &short];
        // Without its index, a packed file cannot be read at all.
        if name.to_str().unwrap().contains('-') {
            assert!(
                matches!(State::open(short.path(), &StorageOptions::small()), Err(OpenError::Corrupt(_))),
                "{name:?}"
            );
            repairable.pop();
        }
        for copy in repairable {
            let damaged = open(copy);
            for value in healing::corrupt_values(&damaged) {
                healing::repair_from(&damaged, &state, &value);
            }
            drop(damaged);
            assert_eq!(page(&open(copy), &everything()), expected, "{name:?}");
        }
        // The operator finds the file again.
        fs::write(directory(&missing).join(name), bytes).unwrap();
        assert_eq!(page(&open(&missing), &everything()), expected, "{name:?}");
        assert!(directory(&missing).join(name).exists());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn long_scans_let_short_ones_pass_and_end_with_their_clients() {
    let (_dir, state) = filled();
    let reads = DiskReads::new(Arc::new(state));
    let (running, scans) = mpsc::channel();
    let mut clients = tokio::task::JoinSet::new();
    for _ in 0..8 {
        let reads = reads.clone();
        let running = running.clone();
        let endless = move |reader: &Reader| -> Result<(), _> {
            // This value is on disk, so only the attempt on a blocking thread gets past it.
            reader.get(b"k000", None)?;
            running.send(()).unwrap();
            loop {
                reader.view_at_revision(None)?.scan(&Keys::ALL, None, |_| Ok(Continue(())))?;
                std::thread::yield_now();
            }
        };
        clients.spawn(async move { reads.scan(endless).await });
        scans.recv().unwrap();
    }
    assert!(reads.scan(|reader| reader.get(b"k000", None)).await.unwrap().is_some());
    drop((clients, running));
    assert!(scans.recv().is_err(), "all scans have ended");
}

#[test]
fn the_history_keeps_a_medium_value_that_is_replaced_after_the_threshold_has_risen() {
    let (_dir, state) = filled();
    let generation = state.current_generation();
    let values = generation.engine().unwrap().value_log();
    let from = crate::model::Cursor::start_of_revision(state.reader().unwrap().revision() + 1);
    for keys in [u64::MAX, 0] {
        values.set_key_count(keys);
        for key in 0..200 {
            write(&state, put(&format!("m{key}"), &"m".repeat(100)));
        }
    }
    state.persist().unwrap();
    state.collect_value_garbage(roomy_disk()).unwrap();
    let mut position = from.into();
    let mut events = 0;
    while events < 400 {
        let batch = state.read_events(&Keys::ALL, position).unwrap();
        events += batch.events.len();
        position = batch.to;
    }
}
