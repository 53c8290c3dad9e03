//! The state and its engine: memory, tables, and the thread that writes them.

use std::time::{Duration, Instant};

use lsm_tree::AbstractTree;

use super::*;

#[test]
fn memory_is_flushed_at_rest() {
    let dir = tempfile::tempdir().unwrap();
    let state = open(&dir);
    let writes: Vec<_> = (0..2000).map(|at| plain(put(&format!("{at:06}"), &"v".repeat(200)))).collect();
    state.apply(&[entry(0, 0, writes.clone())]).unwrap();
    let tables = || state.disk_usage_bytes();
    state.reclaim_space(DiskState::default()).unwrap();
    assert_eq!(tables(), 0, "it may go on any moment");
    state.reclaim_space(DiskState::default()).unwrap();
    assert!(tables() > 2000, "nothing came since");
    let resting = tables();
    state.reclaim_space(DiskState::default()).unwrap();
    assert_eq!(tables(), resting, "nothing to do");
    let before = page(&state, &everything());
    drop(state);
    let state = open(&dir);
    assert_eq!(page(&state, &everything()), before);
    assert_eq!(before.items.len(), 2000);
}

#[test]
fn small_batches_are_applied_at_once_unless_the_engine_is_busy() {
    let dir = tempfile::tempdir().unwrap();
    let state = open(&dir);
    let one = |index| entry(index, 0, vec![plain(put("k", "x"))]);
    assert!(state.try_apply_nonblocking(&[one(1)]).is_some());
    let generation = state.current_generation();
    let engine = generation.engine().unwrap();
    // No flush can end before this is dropped.
    let syncing = engine.tree().get_version_history_lock();
    let large = "x".repeat(256 << 10);
    let mut index = 1;
    while engine.can_commit_without_blocking() {
        index += 1;
        state.apply(&[entry(index, 0, vec![plain(put(&index.to_string(), &large))])]).unwrap();
    }
    assert!(state.try_apply_nonblocking(&[one(index + 1)]).is_none());
    drop(syncing);
    state.persist().unwrap();
    assert!(state.try_apply_nonblocking(&[one(index + 1)]).is_some());
}

#[test]
fn a_failed_flush_is_reported_with_its_cause_and_reads_go_on() {
    let dir = tempfile::tempdir().unwrap();
    let state = open(&dir);
    apply(&state, 1, 0, plain(put("k", "v")));
    let generation = state.current_generation();
    let engine = generation.engine().unwrap();
    // Where the next table is to be.
    fs::create_dir(generation.dir.join("tables").join(engine.tree().next_table_id().to_string())).unwrap();
    for _ in 0..2 {
        let failed = state.persist().unwrap_err().to_string();
        assert!(failed.contains("File exists") && failed.ends_with("then restart the node"), "{failed}");
    }
    assert!(state.apply(&[entry(2, 0, vec![plain(put("k", "w"))])]).is_err());
    assert_eq!((state.persisted_position(), state.ran_out_of_space()), (None, false));
    assert_eq!(state.get(b"k").unwrap().0.unwrap().value, "v");
    let said = |error: lsm_tree::Error| engine.convert_error(error).to_string();
    assert!(said(lsm_tree::Error::Unrecoverable).contains("muster doctor"));
    assert!(!state.ran_out_of_space());
    said(std::io::Error::from(std::io::ErrorKind::StorageFull).into());
    assert!(state.ran_out_of_space());
}

#[test]
fn nothing_waits_while_the_list_of_tables_is_synced() {
    let dir = tempfile::tempdir().unwrap();
    let state = open(&dir);
    apply(&state, 1, 0, plain(put("old", "1")));
    state.persist().unwrap();
    let generation = state.current_generation();
    let syncing = generation.engine().unwrap().tree().get_version_history_lock();
    apply(&state, 2, 0, plain(put("new", "2")));
    assert_eq!(state.get(b"old").unwrap().0.unwrap().value, "1");
    assert_eq!(keys(&state, &everything()), ["new", "old"]);
    drop(syncing);
}

#[test]
fn merged_tables_are_deleted_after_the_last_reader() {
    let dir = tempfile::tempdir().unwrap();
    let state = open(&dir);
    let generation = state.current_generation();
    let on_disk = || files(&generation.dir.join("tables")).len();
    let mut view = None;
    for index in 1..=20 {
        apply(&state, index, 0, plain(put("k", &index.to_string())));
        view = view.or_else(|| Some(state.snapshot_view().unwrap()));
        state.persist().unwrap();
    }
    assert!(on_disk() > 1, "somebody reads");
    let mut reader = view.unwrap().start_reading().unwrap();
    while reader.next_frame().unwrap().is_some() {}
    drop(reader);
    let deadline = Instant::now() + Duration::from_secs(30);
    while on_disk() >= 8 {
        assert!(Instant::now() < deadline, "{} tables are left", on_disk());
        std::thread::yield_now();
    }
    assert_eq!(state.get(b"k").unwrap().0.unwrap().value, "20");
}

#[test]
fn deleted_values_free_their_space_at_rest() {
    let dir = tempfile::tempdir().unwrap();
    let state = open(&dir);
    // Blocks are compressed, so each value is of other digits.
    let mut number = 1_u64;
    let mut digits = || {
        number = number.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        format!("{number:020}")
    };
    for index in 0..100 {
        let value: String = (0..2_000).map(|_| digits()).collect();
        apply(&state, index, 1, plain(put(&format!("{index}"), &value)));
    }
    state.persist().unwrap();
    let table_bytes = || state.disk_usage_bytes();
    let before = table_bytes();
    for index in 0..99 {
        let delete = Operation::Delete(format!("{index}").into(), Condition::Always);
        apply(&state, 100 + index, 1, plain(delete));
    }
    let disk = DiskState { free_bytes: 1 << 30, ..DiskState::default() };
    let started = Instant::now();
    // The engine may be merging by itself, and then nothing is done.
    while table_bytes() > before / 10 {
        assert!(started.elapsed().as_secs() < 20, "{} of {before} bytes are left", table_bytes());
        state.reclaim_space(disk).unwrap();
    }
    assert_eq!(keys(&state, &everything()), ["99"]);
}
