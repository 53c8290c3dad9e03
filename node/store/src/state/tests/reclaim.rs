//! Making room for a snapshot: dropping the history, and receiving a snapshot without one.

use super::corruption::send_view;
use super::values::{fill, filled};
use super::*;
use crate::model::{Cursor, Rejection};

/// A state with 100 kB of live values, and 300 kB of old values in its history.
fn overwritten() -> (TempDir, State) {
    let (dir, state) = filled();
    for _ in 0..3 {
        fill(&state, 0..100);
    }
    (dir, state)
}

fn disk_bytes(state: &State) -> u64 {
    state.disk_usage_bytes() + state.history_bytes()
}

/// Checks that a state has the latest keys and no old events, and that its history continues.
fn check_without_history(state: &State, expected: &Page) {
    assert_eq!(page(state, &everything()).items, expected.items);
    let old = state.read_events(&Keys::ALL, Cursor::start_of_revision(2).into());
    assert!(matches!(old, Err(ReadError::Rejected(Rejection::Compacted { .. }))), "{old:?}");
    let next = state.subscribe_progress().borrow().revision + 1;
    fill(state, 0..1);
    let piece = state.read_events(&Keys::ALL, Cursor::start_of_revision(next).into()).unwrap();
    assert_eq!(piece.events[0].previous.as_ref(), Some(&expected.items[0].1));
}

#[test]
fn dropping_the_history_frees_its_space_and_keeps_the_keys() {
    let (dir, state) = overwritten();
    let expected = page(&state, &everything());
    state.drop_history(roomy_disk()).unwrap();
    assert!(disk_bytes(&state) < 150_000, "{}", disk_bytes(&state));
    let copy = crashed_copy(&dir);
    check_without_history(&open(&copy), &expected);
    check_without_history(&state, &expected);
}

#[test]
fn a_snapshot_has_about_the_offered_size_with_and_without_its_history() {
    let (_dir, leader) = overwritten();
    let dir = tempfile::tempdir().unwrap();
    let follower = open(&dir);
    let mut view = leader.snapshot_view().unwrap();
    let size = view.estimate_size().unwrap();
    send_view(&view, &follower).unwrap();
    assert!(disk_bytes(&follower).abs_diff(size.state_bytes + size.history_bytes) < 25_000, "{size:?}");
    assert!(view.estimate_size_with_garbage().unwrap().total_bytes() >= disk_bytes(&follower));
    view.omit_history().unwrap();
    send_view(&view, &follower).unwrap();
    assert!(disk_bytes(&follower).abs_diff(size.state_bytes) < 25_000, "{size:?}");
    drop(follower);
    let copy = crashed_copy(&dir);
    check_without_history(&open(&copy), &page(&leader, &everything()));
    assert!(
        leader.read_events(&Keys::ALL, Cursor::start_of_revision(2).into()).is_ok(),
        "the sender keeps its history"
    );
}

#[test]
fn a_deletion_of_history_that_was_planned_before_a_snapshot_spares_the_snapshot() {
    let (_leader_dir, leader) = overwritten();
    let (dir, state) = overwritten();
    state.drop_history(roomy_disk()).unwrap();
    let earlier = *state.subscribe_progress().borrow();
    let generation = state.generation_number();
    send_view(&leader.snapshot_view().unwrap(), &state).unwrap();

    state.delete_old_history(&earlier).unwrap();
    assert_eq!(state.drop_history_through(generation, u64::MAX), Ok(None));
    for state in [&state, &open(&crashed_copy(&dir))] {
        assert!(state.read_events(&Keys::ALL, Cursor::start_of_revision(2).into()).is_ok());
    }
}
