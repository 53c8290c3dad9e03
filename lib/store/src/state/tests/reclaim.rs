//! Making room for a snapshot: dropping the history, receiving a snapshot without one, and the keys that 4.2 has dropped.

use super::corruption::send_view;
use super::values::{fill, filled, write};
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
fn a_dropped_state_serves_nothing_until_a_snapshot_is_installed() {
    let (dir, state) = filled();
    let membership = StateChange::Membership("voters".into());
    state.apply(&[StateEntry { position: Position { term: 1, index: 200 }, change: membership }]).unwrap();
    let before = *state.subscribe_progress().borrow();
    let configuration = state.subscribe_configuration().borrow().clone();
    state.simulate_dropped_keys().unwrap();
    let copy = crashed_copy(&dir);
    let state = open(&copy);
    let (_leader_dir, leader) = overwritten();
    assert_eq!((state.applied(), state.subscribe_progress().borrow().revision), (before.applied, before.revision));
    assert_eq!(state.read_membership().unwrap().unwrap(), "voters");
    assert_eq!(*state.subscribe_configuration().borrow(), configuration);
    // A committed entry that was still waiting changes nothing but the position.
    let late = entry(201, 0, vec![plain(put("late", "v"))]);
    state.apply(std::slice::from_ref(&late)).unwrap();
    assert_eq!((state.applied(), state.subscribe_progress().borrow().revision), (Some(late.position), before.revision));

    assert!(state.is_dropped());
    assert_eq!(state.get_if_cached(b"k000"), Ok(None));
    assert!(matches!(state.get(b"k000"), Err(ReadError::NotReady(_))));
    assert!(matches!(state.reader(), Err(ReadError::NotReady(_))));
    assert!(matches!(state.read_events(&Keys::ALL, Cursor::start_of_revision(2).into()), Err(ReadError::NotReady(_))));
    assert!(state.snapshot_view().unwrap().start_reading().is_err());

    send_view(&leader.snapshot_view().unwrap(), &state).unwrap();
    assert!(!state.is_dropped());
    assert_eq!(page(&state, &everything()), page(&leader, &everything()));
    write(&state, put("new", "v"));
    assert!(state.get(b"new").unwrap().0.is_some());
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
