//! Writes and their outcomes.

use super::*;
use crate::model::retry::idempotency::RETRY_WINDOW_MS;

#[test]
fn before_the_history_writes_count_as_in_release_3_0() {
    let dir = tempfile::tempdir().unwrap();
    let state = open(&dir);
    let absent = |key: &'static str| Operation::Put(Put::new(key, "x"), Condition::Absent);
    let writes = vec![
        plain(absent("a")),
        plain(absent("a")),
        plain(put("ab", "y")),
        plain(delete_prefix("a")),
        plain(absent("a")),
        plain(Operation::Delete("b".into(), Condition::Always)),
    ];
    let outcomes = state.apply(&[entry(0, 0, writes)]).unwrap().remove(0);
    let expected = [
        Outcome::Put { revision: 1, created: true },
        Outcome::ConditionFailed { current: Some(1) },
        Outcome::Put { revision: 2, created: true },
        Outcome::PrefixDeleted { revision: 3, deleted: 2 },
        Outcome::Put { revision: 4, created: true },
        Outcome::Deleted { revision: 5, existed: false },
    ];
    assert_eq!(outcomes, expected);
    let (found, revision) = state.get(b"a").unwrap();
    assert_eq!((found.unwrap().create_revision, revision), (4, 5));
    assert_eq!(state.get(b"ab").unwrap(), (None, 5));
}

#[test]
fn a_retry_is_recognised_for_ten_minutes() {
    let dir = tempfile::tempdir().unwrap();
    let first = Outcome::Put { revision: 1, created: true };
    {
        let state = open(&dir);
        assert_eq!(apply(&state, 0, 1_000, keyed(put("k", "v"), "retry", 7)), first);
        assert_eq!(apply(&state, 1, 1_000, keyed(put("k", "v"), "retry", 7)), first);
    }
    let state = open(&dir);
    assert_eq!(apply(&state, 2, 2_000, keyed(put("k", "other"), "retry", 8)), Outcome::IdempotencyMismatch);
    assert_eq!(state.subscribe_progress().borrow().revision, 1, "neither took a revision");
    // A leader with a slow clock does not turn time back.
    assert_eq!(apply(&state, 3, 0, keyed(put("k", "v"), "retry", 7)), first);
    assert_eq!(apply(&state, 4, 1_000 + RETRY_WINDOW_MS - 1, keyed(put("k", "v"), "retry", 7)), first);
    let again = apply(&state, 5, 1_000 + RETRY_WINDOW_MS, keyed(put("k", "v"), "retry", 7));
    assert_eq!(again, Outcome::Put { revision: 2, created: false });
}

#[test]
fn expired_records_are_removed_a_few_at_a_time() {
    let dir = tempfile::tempdir().unwrap();
    let state = open(&dir);
    for index in 0..200 {
        apply(&state, index, index, keyed(put("k", "v"), &format!("old {index}"), 0));
    }
    for index in 200..400 {
        apply(&state, index, RETRY_WINDOW_MS + 1_000, keyed(put("k", "v"), &format!("new {index}"), 0));
    }
    let generation = state.current_generation();
    for family in [rows::IDEMPOTENCY, rows::EXPIRY] {
        let left = generation.engine().unwrap().snapshot().scan_prefix(&[family]).count();
        assert_eq!(left, 200, "family {family}");
    }
}

#[test]
fn no_write_gets_a_skipped_revision() {
    let dir = tempfile::tempdir().unwrap();
    let put = || put("k", "v");
    {
        let state = open(&dir);
        assert_eq!(apply(&state, 0, 0, plain(put())), Outcome::Put { revision: 1, created: true });
        assert_eq!(apply(&state, 1, 0, plain(ClusterOperation::SkipRevisions { count: 1_000 })), Outcome::Configured);
        assert_eq!(state.subscribe_progress().borrow().revision, 1_001);
    }
    // The log replays lost entries with the same outcomes.
    let state = open(&dir);
    let at = state.subscribe_progress().borrow().applied.map_or(0, |applied| applied.index + 1);
    for index in at..2 {
        let write = if index == 0 { plain(put()) } else { plain(ClusterOperation::SkipRevisions { count: 1_000 }) };
        apply(&state, index, 0, write);
    }
    assert_eq!(apply(&state, 2, 0, plain(put())), Outcome::Put { revision: 1_002, created: false });
}

#[test]
fn configuration_and_membership_are_kept() {
    let dir = tempfile::tempdir().unwrap();
    {
        let state = open(&dir);
        let configuration = state.subscribe_configuration();
        let configure = ClusterOperation::Configure { name: "voters".into(), value: "3".into() };
        assert_eq!(apply(&state, 0, 0, plain(configure)), Outcome::Configured);
        assert!(configuration.has_changed().unwrap());
        let membership = StateChange::Membership(Bytes::from_static(b"who"));
        state.apply(&[StateEntry { position: Position { term: 1, index: 1 }, change: membership }]).unwrap();
    }
    let state = open(&dir);
    assert_eq!(state.subscribe_configuration().borrow().get("voters").map(String::as_str), Some("3"));
    assert_eq!(state.read_membership().unwrap().unwrap(), "who");
    let progress = ApplyProgress { applied: Some(Position { term: 1, index: 1 }), ..ApplyProgress::default() };
    assert_eq!(*state.subscribe_progress().borrow(), progress);
}
