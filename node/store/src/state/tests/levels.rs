//! The order of the LSM tree's levels: newer rows must stay above older ones.

use lsm_tree::AbstractTree;
use lsm_tree::compaction::{Leveled, MoveDown, PullDown};

use super::*;
use crate::engine::Rows;
use crate::options::Thresholds;
use crate::threads::Builder;
use crate::threads::tests::scheduler::Scheduler;

fn write(state: &State, operations: impl IntoIterator<Item = Operation>) {
    let index = state.applied().map_or(0, |applied| applied.index + 1);
    state.apply(&[entry(index, 0, operations.into_iter().map(plain).collect())]).unwrap();
    state.persist().unwrap();
}

fn value(state: &State, key: &str) -> Option<Bytes> {
    state.reader().unwrap().get(key.as_bytes(), None).unwrap().map(|found| found.value)
}

/// Stores a filler in level 6, and the old versions of two keys in level 0.
fn with_old_rows(dir: &TempDir) -> State {
    let state = open_started(dir);
    write(&state, [put("filler", "")]);
    assert!(state.current_generation().engine().unwrap().merge_all_levels(u64::MAX, 0).unwrap());
    write(&state, [put("balance", "old"), put("token", "valid")]);
    state
}

/// Does what a regular merge does if level 6 is large, and then replaces the rows that it has moved.
fn merge_into_level_5_and_write(state: &State) {
    let generation = state.current_generation();
    generation.engine().unwrap().tree().compact(Arc::new(MoveDown(0, 5)), 0).unwrap();
    write(state, [put("balance", "new"), Operation::Delete("token".into(), Condition::Always)]);
}

#[test]
fn a_merge_that_has_waited_for_another_one_plans_with_the_new_levels() {
    let _scheduler = Scheduler::start(0);
    let dir = tempfile::tempdir().unwrap();
    let state = with_old_rows(&dir);
    let generation = state.current_generation();
    let regular_merge = generation.engine().unwrap().lock_levels();
    let waiting = generation.clone();
    let waiting = Builder::new()
        .spawn(move || assert!(waiting.engine().unwrap().merge_all_levels(u64::MAX, 0).unwrap()))
        .unwrap();
    waiting.wait_until_blocked();
    merge_into_level_5_and_write(&state);
    drop(regular_merge);
    waiting.join().unwrap();
    assert_eq!((value(&state, "balance"), value(&state, "token")), (Some("new".into()), None));
}

#[test]
fn the_check_of_the_order_notices_a_merge_that_skips_a_level() {
    let dir = tempfile::tempdir().unwrap();
    let state = with_old_rows(&dir);
    merge_into_level_5_and_write(&state);
    let generation = state.current_generation();
    let engine = generation.engine().unwrap();
    assert!(engine.are_tables_in_order());
    engine.tree().compact(Arc::new(PullDown(0, 6)), u64::MAX).unwrap();
    assert!(!engine.are_tables_in_order());
}

fn flush_table(engine: &Engine, names: &[&str]) {
    let rows = Rows::from_iter(names.iter().map(|name| (name.as_bytes().to_vec(), Some(Bytes::new()))));
    engine.commit_without_log_entry(&rows).unwrap();
    engine.flush().unwrap();
}

#[test]
fn a_deeper_table_may_have_newer_rows_of_other_keys() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Engine::open(dir.path(), &StorageOptions::small()).unwrap();
    let levels = engine.lock_levels();
    for (names, level) in [(&["b"][..], 5), (&["a", "c"], 6)] {
        flush_table(&engine, names);
        engine.tree().compact(Arc::new(MoveDown(0, level)), 0).unwrap();
    }
    drop(levels);
    assert!(engine.are_tables_in_order());
}

/// If the first assertion fails with a new `lsm-tree`, `run_leveled_merge` may no longer need its workaround.
#[test]
fn level_0_is_merged_although_the_strategy_is_stuck_at_a_deeper_level() {
    // The table of level 5 has about 80 bytes, which is far over the level's size.
    let lower = ["B", "Deep down, this long key makes level 6 exceed 50 times 2 bytes, but not fifty times eight"];
    for (case, upper, table_bytes, is_stuck) in [
        ("level 6 encloses the table", ["B", "C"], 8, false),
        ("the table begins before level 6", ["A", "C"], 8, true),
        ("the enclosing table is too large", ["B", "C"], 2, true),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let thresholds =
            Thresholds { table_bytes, min_memtable_bytes: 1, l0_runs: 1, level_ratio: 1.0, ..Thresholds::SMALL };
        let options = StorageOptions { thresholds: Box::leak(Box::new(thresholds)), ..StorageOptions::small() };
        let engine = Engine::open(dir.path(), &options).unwrap();
        let levels = engine.lock_levels();
        for (names, level) in [(lower, 6), (upper, 5)] {
            flush_table(&engine, &names);
            engine.tree().compact(Arc::new(MoveDown(0, level)), 0).unwrap();
        }
        // With three runs in level 0, full memtables have to wait.
        (0..3).for_each(|_| flush_table(&engine, &["C"]));

        let before = engine.tree().current_version().id();
        let strategy = Leveled::default().with_l0_threshold(1).with_table_target_size(table_bytes);
        engine.tree().compact(Arc::new(strategy.with_level_ratio_policy(vec![1.0])), 0).unwrap();
        assert_eq!(engine.tree().current_version().id() == before, is_stuck, "{case}: {:?}", levels.list());

        while levels.run_leveled_merge().unwrap() {}
        assert_eq!(engine.tree().l0_run_count(), 0, "{case}: {:?}", levels.list());
        assert!(engine.are_tables_in_order(), "{case}");
    }
}
