//! Reads mark corrupt files. The marks survive a restart, and clear when the files verify or are no longer in use.

use std::slice;

use super::values::{compact, fill, filled};
use super::*;
use crate::corruption::CorruptData;
use crate::model::Cursor;

fn files_and_reasons(state: &State) -> Vec<(PathBuf, String)> {
    let files = state.current_generation().engine().unwrap().corruption_marks().corrupt_files();
    files.into_iter().map(|(path, reason, _)| (path, reason)).collect()
}

pub(super) fn marked(state: &State) -> Vec<PathBuf> {
    files_and_reasons(state).into_iter().map(|(path, _)| path).collect()
}

pub(super) fn marked_after_recheck(state: &State) -> Vec<PathBuf> {
    state.current_generation().engine().unwrap().recheck_corrupt_files();
    marked(state)
}

/// A closed state with tables, values and history. Opening it gives empty caches.
pub(super) fn stored() -> TempDir {
    let (dir, state) = filled();
    fill(&state, (0..1).chain(100..400));
    drop(state);
    dir
}

pub(super) fn first_file(dir: &TempDir, kind: &str) -> PathBuf {
    files(&dir.path().join("1").join(kind)).into_iter().min().unwrap().into()
}

pub(super) fn flip(path: &Path, offset: usize) {
    let mut bytes = fs::read(path).unwrap();
    bytes[offset] ^= 1;
    fs::write(path, bytes).unwrap();
}

pub(super) fn send_snapshot(from: &State, to: &State) -> Result<(), StateError> {
    send_view(&from.snapshot_view()?, to)
}

pub(super) fn send_view(view: &SnapshotView, to: &State) -> Result<(), StateError> {
    let mut reader = view.start_reading()?;
    let mut writer = to.receive_snapshot()?;
    while let Some(frame) = reader.next_frame()? {
        writer.write_frame(&frame)?;
    }
    to.install_snapshot(writer.finish()?)
}

/// Reads the tables, the values and the history.
fn read_everything(state: &State) -> Result<(), StateError> {
    let mut reader = state.snapshot_view()?.start_reading()?;
    while reader.next_frame()?.is_some() {}
    Ok(())
}

#[test]
fn a_flipped_bit_is_marked_across_restarts_until_the_file_verifies() {
    for kind in ["values", "history", "tables"] {
        let dir = stored();
        let file = first_file(&dir, kind);
        let state = open(&dir);
        // A start reads the first and the last rows of a table, but not the keys between them.
        let offset = if kind == "tables" { file.metadata().unwrap().len() as usize / 2 } else { 100 };
        flip(&file, offset);
        assert!(marked(&state).is_empty());
        let error = read_everything(&state).unwrap_err().to_string();
        assert!(error.contains("is corrupt") && error.contains("muster doctor"), "{error}");
        assert_eq!(marked(&state).len(), 1, "{kind}");
        let copy = crashed_copy(&dir);
        assert_eq!(marked(&open(&copy)).len(), 1, "{kind} after a crash");
        assert_eq!(marked_after_recheck(&state), slice::from_ref(&file));
        assert!(read_everything(&state).is_err());
        assert_eq!(marked(&state), slice::from_ref(&file), "a second read adds no mark");
        drop(state);

        let state = open(&dir);
        assert_eq!(marked_after_recheck(&state), slice::from_ref(&file));
        flip(&file, offset);
        assert!(marked_after_recheck(&state).is_empty(), "{kind}");
        drop(state);
        assert!(marked(&open(&dir)).is_empty(), "{kind}");
    }
}

#[test]
fn truncated_files_are_marked_but_other_io_errors_are_not() {
    for kind in ["values", "history"] {
        let dir = stored();
        let file = first_file(&dir, kind);
        let bytes = fs::read(&file).unwrap();
        let state = open(&dir);
        let watch = || state.read_events(&Keys::ALL, Cursor::start_of_revision(2).into());

        let deleted = fs::File::options().write(true).open(&file).unwrap();
        fs::remove_file(&file).unwrap();
        assert!(watch().is_ok(), "the file is still open");

        deleted.set_len(0).unwrap();
        fs::create_dir(&file).unwrap();
        assert!(watch().is_err());
        assert!(marked(&state).is_empty(), "{kind}: EISDIR stands for a transient error");

        fs::remove_dir(&file).unwrap();
        fs::write(&file, &bytes[..10]).unwrap();
        assert!(watch().is_err());
        assert_eq!(files_and_reasons(&state), [(file.clone(), "the file is truncated".to_owned())]);
        fs::remove_file(&file).unwrap();
        fs::create_dir(&file).unwrap();
        assert_eq!(marked_after_recheck(&state), slice::from_ref(&file), "an I/O error clears no mark");
        fs::remove_dir(&file).unwrap();
        std::os::unix::fs::FileExt::write_all_at(&deleted, &bytes, 0).unwrap();
        assert!(marked_after_recheck(&state).is_empty());
    }
}

#[test]
fn a_merge_marks_a_corrupt_table() {
    let dir = stored();
    let file = first_file(&dir, "tables");
    let state = open(&dir);
    fill(&state, 0..1);
    state.persist().unwrap();
    flip(&file, 100);
    assert!(state.current_generation().engine().unwrap().merge_all_levels(u64::MAX, 0).is_err());
    assert_eq!(marked_after_recheck(&state), [file]);
}

#[test]
fn flushed_merged_and_received_tables_verify() {
    let (_dir, state) = filled();
    let other_dir = tempfile::tempdir().unwrap();
    let other = open(&other_dir);
    send_snapshot(&state, &other).unwrap();
    for round in 0..3 {
        fill(&state, 0..10);
        state.persist().unwrap();
        if round == 1 {
            assert!(state.current_generation().engine().unwrap().merge_all_levels(u64::MAX, 0).unwrap());
        }
    }
    for state in [&state, &other] {
        let generation = state.current_generation();
        generation.engine().unwrap().corruption_marks().record_corruption(
            CorruptData::AnyTable,
            &generation.dir,
            "a false alarm",
        );
        assert!(marked_after_recheck(state).is_empty());
    }
}

#[test]
fn a_mark_follows_a_value_through_the_collector_until_the_value_is_garbage() {
    let (dir, state) = filled();
    // Of the first file, only the first value stays live.
    fill(&state, 1..100);
    compact(&state);
    let file = first_file(&dir, "values");
    flip(&file, 100);
    state.collect_value_garbage(roomy_disk()).unwrap();
    let packed = first_file(&dir, "values");
    assert_ne!(packed, file);
    assert_eq!(marked_after_recheck(&state), [packed], "only the collector has read the value");

    fill(&state, [0].into_iter().chain(100..400));
    compact(&state);
    state.collect_value_garbage(roomy_disk()).unwrap();
    assert!(marked_after_recheck(&state).is_empty());
}

#[test]
fn a_compaction_clears_the_marks_of_data_that_only_the_history_needs() {
    for kind in ["values", "history"] {
        // The first value was overwritten, and the others in its file are live.
        let dir = stored();
        let state = open(&dir);
        flip(&first_file(&dir, kind), 100);
        assert!(read_everything(&state).is_err());
        fill(&state, 100..400);
        compact(&state);
        assert!(state.current_generation().engine().unwrap().find_corrupt_values().unwrap().is_empty());
        assert!(marked_after_recheck(&state).is_empty(), "{kind}");
        read_everything(&state).unwrap();
    }
}

#[test]
fn an_installed_snapshot_clears_all_marks() {
    let dir = stored();
    let state = open(&dir);
    flip(&first_file(&dir, "values"), 100);
    assert!(read_everything(&state).is_err());
    let (_other_dir, healthy) = filled();
    send_snapshot(&healthy, &state).unwrap();
    assert!(marked(&state).is_empty());
}

#[test]
fn a_reader_that_races_with_compaction_and_collection_sets_no_mark() {
    let (_dir, state) = filled();
    state.persist().unwrap();
    let mut reader = state.snapshot_view().unwrap().start_reading().unwrap();
    for _ in 0..3 {
        fill(&state, 0..100);
        compact(&state);
    }
    state.collect_value_garbage(roomy_disk()).unwrap();
    assert!(state.current_generation().engine().unwrap().merge_all_levels(u64::MAX, 0).unwrap());
    while reader.next_frame().unwrap().is_some() {}
    assert!(marked(&state).is_empty());
}
