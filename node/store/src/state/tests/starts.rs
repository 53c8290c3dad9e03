//! Starts after crashes, interrupted starts and damage.

use std::os::unix::fs::FileExt;

use super::*;

#[test]
fn a_restart_applies_partly_applied_entries_again() {
    let dir = tempfile::tempdir().unwrap();
    {
        let state = open(&dir);
        // More than one block, so that the start reads others.
        let writes = (0..2000).map(|at| plain(put(&format!("{at:06}"), &"v".repeat(200)))).collect();
        state.apply(&[entry(1, 0, writes)]).unwrap();
        state.persist().unwrap();
    }
    let state = open(&dir);
    apply(&state, 2, 0, plain(put("worth a table", &"x".repeat(300 << 10))));
    state.persist().unwrap();
    let entries = [entry(3, 0, vec![plain(put("new", "v"))]), entry(4, 0, vec![plain(put("001000", "w"))])];
    // The disk gives something else for a moment.
    let tables: Vec<_> = files(&dir.path().join("1/tables"));
    let tables: Vec<_> = tables.into_iter().map(|path| (fs::read(&path).unwrap(), path)).collect();
    let write = |path: &str, bytes: &[u8]| {
        fs::File::options().write(true).open(path).unwrap().write_all_at(bytes, 0).unwrap();
    };
    tables.iter().for_each(|(whole, path)| write(path, &vec![0xff; whole.len()]));
    state.apply(&entries).unwrap_err();
    tables.iter().for_each(|(whole, path)| write(path, whole));
    for _ in 0..2 {
        drop(state.reclaim_space(DiskState::default()));
    }
    let refused = [state.snapshot_view().is_err(), state.persist().is_err(), state.apply(&entries).is_err()];
    drop(state);
    let state = open(&dir);
    assert_eq!(state.subscribe_progress().borrow().applied, Some(Position { term: 1, index: 2 }));
    assert_eq!(refused, [true; 3]);
    state.apply(&entries).unwrap();
    assert!(state.get(b"new").unwrap().0.is_some());
}

#[test]
fn leftovers_of_other_engines_are_removed_at_the_start() {
    let dir = tempfile::tempdir().unwrap();
    apply(&open(&dir), 0, 0, plain(put("k", "v")));
    fs::create_dir_all(dir.path().join("7/tables")).unwrap();
    let state = open(&dir);
    assert!(state.get(b"k").unwrap().0.is_some());
    assert!(!dir.path().join("7").exists());
}

#[test]
fn a_damaged_or_missing_current_is_refused_and_removes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let state = open(&dir);
    apply(&state, 1, 1, plain(put("k", "v")));
    state.persist().unwrap();
    drop(state);
    let current = dir.path().join("current");
    fs::write(&current, "3\n").unwrap();
    assert!(State::open(dir.path(), &StorageOptions::small()).unwrap_err().to_string().contains("missing"));
    fs::remove_file(&current).unwrap();
    assert!(State::open(dir.path(), &StorageOptions::small()).unwrap_err().to_string().contains("current"));
    fs::write(&current, "1\n").unwrap();
    assert_eq!(keys(&open(&dir), &everything()), ["k"]);
}

#[test]
fn an_interrupted_first_start_is_continued() {
    let dir = tempfile::tempdir().unwrap();
    drop(open(&dir));
    let cut = tempfile::tempdir().unwrap();
    copy(&dir.path().join("1"), &cut.path().join("1"));
    // Files that the engine creates, the last one first.
    for made in ["current", "v0", "tables"] {
        let path = cut.path().join("1").join(made);
        if path.is_dir() {
            fs::remove_dir_all(path).unwrap()
        } else {
            fs::remove_file(path).unwrap()
        }
        let again = crashed_copy(&cut);
        apply(&open(&again), 1, 1, plain(put("k", "v")));
    }
}
