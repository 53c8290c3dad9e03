//! Deleted data leaves the tables while writes continue.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::values::{compact, write};
use super::*;
use crate::options::Thresholds;
use crate::threads::Builder;
use crate::threads::tests::scheduler::Scheduler;

/// These tests are about the tables, so their rows stay out of the value log.
const WITHOUT_DELAY: Thresholds = Thresholds {
    garbage_delay: Duration::ZERO,
    large_row_bytes: 2 << 10,
    medium_row_bytes: 2 << 10,
    ..Thresholds::SMALL
};

fn open_with(dir: &TempDir, thresholds: &'static Thresholds) -> State {
    State::open(dir.path(), &StorageOptions { thresholds, ..StorageOptions::small() }).unwrap()
}

/// Stores 2,000 keys below `jobs/` in the tables. Their names and values take 100 bytes each, and do not compress.
fn fill(state: &State) {
    let mut dice = StdRng::seed_from_u64(0);
    let mut text = || String::from_iter((0..100).map(|_| dice.random_range('!'..='~')));
    let writes = (0..2_000).map(|_| plain(put(&format!("jobs/{}", text()), &text()))).collect();
    state.apply(&[entry(1, 0, writes)]).unwrap();
    state.persist().unwrap();
}

/// Runs the maintenance once, right after a write.
fn reclaim_while_writing(state: &State) {
    write(state, put("heartbeat", "."));
    state.reclaim_space(roomy_disk()).unwrap();
}

/// Deletes the keys one by one. A bulk delete would write many tables, and so cause regular merges.
fn delete(state: &State, count: usize) {
    let keys = page(state, &everything()).items.into_iter().filter(|(key, _)| key.starts_with(b"jobs/")).take(count);
    let writes = keys.map(|(key, _)| plain(Operation::Delete(key, Condition::Always))).collect();
    state.apply(&[entry(state.applied().unwrap().index + 1, 0, writes)]).unwrap();
}

#[test]
fn deleted_rows_are_freed_and_their_names_after_the_compaction() {
    let dir = tempfile::tempdir().unwrap();
    let state = open_with(&dir, &WITHOUT_DELAY);
    fill(&state);
    let full = state.disk_usage_bytes();
    let revision = state.reader().unwrap().revision();
    delete(&state, usize::MAX);
    assert!(state.garbage_bytes() > full / 10 * 9);

    reclaim_while_writing(&state);
    assert!((full / 4..full / 3 * 2).contains(&state.disk_usage_bytes()), "the history needs the names");
    assert_eq!(keys(&state, &PageQuery { revision: Some(revision), ..everything() }).len(), 2_000);
    compact(&state);
    reclaim_while_writing(&state);
    assert!(state.disk_usage_bytes() < full / 10 && state.garbage_bytes() < full / 100);
}

#[test]
fn garbage_is_found_beside_rows_that_compress_well() {
    let dir = tempfile::tempdir().unwrap();
    let state = open_with(&dir, &WITHOUT_DELAY);
    fill(&state);
    let writes = (0..3_000).map(|number| plain(put(&format!("settings/{number}"), &"a".repeat(1_000)))).collect();
    state.apply(&[entry(2, 0, writes)]).unwrap();
    state.persist().unwrap();
    state.current_generation().engine().unwrap().merge_all_levels(u64::MAX, 0).unwrap();
    let full = state.disk_usage_bytes();
    delete(&state, usize::MAX);
    compact(&state);
    reclaim_while_writing(&state);
    assert!(state.disk_usage_bytes() < full / 2);
}

#[test]
fn garbage_from_before_a_restart_is_found() {
    let dir = tempfile::tempdir().unwrap();
    let state = open_with(&dir, &WITHOUT_DELAY);
    fill(&state);
    let full = state.disk_usage_bytes();
    delete(&state, usize::MAX);
    compact(&state);
    drop(state);
    let state = open_with(&dir, &WITHOUT_DELAY);
    reclaim_while_writing(&state);
    assert!(state.disk_usage_bytes() < full / 10);
}

#[test]
fn little_garbage_and_a_busy_key_cause_no_work_but_a_request_does() {
    let dir = tempfile::tempdir().unwrap();
    let state = open_with(&dir, &WITHOUT_DELAY);
    fill(&state);
    let full = state.disk_usage_bytes();
    delete(&state, 200);
    let persisted = state.persisted_position();
    for _ in 0..2_000 {
        write(&state, put("busy", &"v".repeat(200)));
    }
    reclaim_while_writing(&state);
    assert_eq!(state.persisted_position(), persisted, "a measurement would have flushed");
    assert!((full / 20..full / 5).contains(&state.garbage_bytes()), "{} of {full}", state.garbage_bytes());

    write(&state, Operation::Compact(state.reader().unwrap().revision()));
    let progress = *state.subscribe_progress().borrow();
    state.defragment(&progress, roomy_disk()).unwrap();
    assert!(state.disk_usage_bytes() < full / 20 * 19 && state.garbage_bytes() == 0);
}

#[test]
fn runs_are_merged_once_scans_have_paid_for_it() {
    let dir = tempfile::tempdir().unwrap();
    let state = open_started(&dir);
    for keys in [["a", "z"], ["b", "y"], ["c", "x"], ["d", "w"]] {
        for key in keys {
            write(&state, put(key, "."));
        }
        state.persist().unwrap();
    }
    let before = page(&state, &everything());
    let is_merged_after_scans = |scans, disk| {
        (0..scans).for_each(|_| assert_eq!(page(&state, &everything()), before));
        (0..2).for_each(|_| state.reclaim_space(disk).unwrap());
        lsm_tree::AbstractTree::l0_run_count(state.current_generation().engine().unwrap().tree()) == 0
    };
    assert!(!is_merged_after_scans(10, roomy_disk()));
    assert!(!is_merged_after_scans(1_024, DiskState { space: DiskSpace::Low, ..roomy_disk() }));
    assert!(!is_merged_after_scans(0, DiskState { free_bytes: 0, ..roomy_disk() }), "the merge does not fit");
    assert!(!is_merged_after_scans(0, roomy_disk()), "that attempt has used up the seeks");
    assert!(is_merged_after_scans(1_024, roomy_disk()));
}

#[test]
fn regular_merges_get_some_time_while_writes_continue() {
    let dir = tempfile::tempdir().unwrap();
    let state = open(&dir);
    fill(&state);
    let full = state.disk_usage_bytes();
    delete(&state, usize::MAX);
    compact(&state);
    reclaim_while_writing(&state);
    assert!(state.disk_usage_bytes() > full);
    state.reclaim_space(roomy_disk()).unwrap();
    assert!(state.disk_usage_bytes() < full / 10, "the state is idle now");
}

#[test]
fn a_merge_that_does_not_fit_is_not_tried_again_until_there_is_more_garbage() {
    const LONG_PAUSE: Thresholds = Thresholds { merge_pause_factor: 1_000_000, ..Thresholds::SMALL };
    let dir = tempfile::tempdir().unwrap();
    let state = open_with(&dir, &LONG_PAUSE);
    fill(&state);
    let full_disk = DiskState { space: DiskSpace::Low, free_bytes: 1_000, ..DiskState::default() };
    let is_measured = || {
        write(&state, put("heartbeat", "."));
        state.reclaim_space(full_disk).unwrap();
        state.persisted_position() == state.applied()
    };
    delete(&state, 500);
    assert_eq!([is_measured(), is_measured()], [true, false]);
    delete(&state, 500);
    assert_eq!([is_measured(), is_measured()], [true, false]);
}

#[test]
fn a_merge_of_garbage_gives_way_and_leaves_no_files() {
    const FREQUENT_PAUSES: Thresholds = Thresholds { throttle_step_bytes: 100, ..Thresholds::SMALL };
    let _scheduler = Scheduler::start(0);
    let dir = tempfile::tempdir().unwrap();
    let state = open_with(&dir, &FREQUENT_PAUSES);
    fill(&state);
    let generation = state.current_generation();
    let engine = generation.engine().unwrap();
    let first_output =
        generation.dir.join("tables").join(lsm_tree::AbstractTree::next_table_id(engine.tree()).to_string());
    let merging = generation.clone();
    let merge = move || assert_eq!(merging.engine().unwrap().merge_all_levels(u64::MAX, 0), Ok(false));
    let merge = Builder::new().spawn(merge).unwrap();
    while !first_output.exists() {
        crate::threads::sleep(Duration::ZERO);
    }
    for _ in 0..=FREQUENT_PAUSES.l0_runs {
        write(&state, put("heartbeat", "."));
        state.persist().unwrap();
    }
    merge.join().unwrap();
    assert!(!first_output.exists());
    assert_eq!(keys(&state, &everything()).len(), 2_001);
}
