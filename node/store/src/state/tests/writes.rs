//! Writes and their outcomes.

use super::*;
use crate::model::retry::idempotency::RETRY_WINDOW_MS;

#[test]
fn a_retry_is_recognised_for_ten_minutes() {
    let dir = tempfile::tempdir().unwrap();
    let first = Outcome::Put { revision: 2, created: true };
    {
        let state = open(&dir);
        assert_eq!(apply(&state, 0, 1_000, keyed(put("k", "v"), "retry", 7)), first);
        assert_eq!(apply(&state, 1, 1_000, keyed(put("k", "v"), "retry", 7)), first);
    }
    let state = open(&dir);
    assert_eq!(apply(&state, 2, 2_000, keyed(put("k", "other"), "retry", 8)), Outcome::IdempotencyMismatch);
    assert_eq!(state.subscribe_progress().borrow().revision, 2, "neither took a revision");
    // A leader with a slow clock does not turn time back.
    assert_eq!(apply(&state, 3, 0, keyed(put("k", "v"), "retry", 7)), first);
    assert_eq!(apply(&state, 4, 1_000 + RETRY_WINDOW_MS - 1, keyed(put("k", "v"), "retry", 7)), first);
    let again = apply(&state, 5, 1_000 + RETRY_WINDOW_MS, keyed(put("k", "v"), "retry", 7));
    assert_eq!(again, Outcome::Put { revision: 3, created: false });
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
        assert_eq!(apply(&state, 0, 0, plain(put())), Outcome::Put { revision: 2, created: true });
        assert_eq!(apply(&state, 1, 0, plain(ClusterOperation::SkipRevisions { count: 1_000 })), Outcome::Configured);
        assert_eq!(state.subscribe_progress().borrow().revision, 1_002);
    }
    // The log replays lost entries with the same outcomes.
    let state = open(&dir);
    let at = state.subscribe_progress().borrow().applied.map_or(0, |applied| applied.index + 1);
    for index in at..2 {
        let write = if index == 0 { plain(put()) } else { plain(ClusterOperation::SkipRevisions { count: 1_000 }) };
        apply(&state, index, 0, write);
    }
    assert_eq!(apply(&state, 2, 0, plain(put())), Outcome::Put { revision: 1_003, created: false });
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
    let progress = *state.subscribe_progress().borrow();
    assert_eq!((progress.applied, progress.revision), (Some(Position { term: 1, index: 1 }), 1));
}

#[test]
fn a_bulk_delete_keeps_earlier_deletes_and_leases_through_a_crash_at_any_batch() {
    let fill = || {
        let with_ttl = |key| Put { lifetime: crate::model::Lifetime::Ttl(1_000), ..Put::new(key, "leased") }.into();
        let names = (0..200).map(|key| format!("k/{key:03}"));
        Vec::from_iter(names.map(|key| plain(if key.ends_with('7') { with_ttl(key) } else { put(&key, "plain") })))
    };
    let log = [
        entry(1, 0, fill()),
        entry(2, 0, vec![plain(delete_prefix("k/1")), plain(put("later", ""))]),
        entry(3, 0, fill()),
    ];
    let last = [entry(4, 0, vec![plain(put("k/200", "")), plain(delete_prefix("k/"))])];
    for batches in 0.. {
        let dir = tempfile::tempdir().unwrap();
        let mut state = open_started(&dir);
        let mut pages = Vec::new();
        for entry in log.chunks(1) {
            state.apply(entry).unwrap();
            pages.push(page(&state, &everything()));
        }
        state.lock_applier().unwrap().crash_after = Some(batches);
        let outcomes = state.apply(&last);
        let has_crashed = outcomes.is_err();
        if has_crashed {
            assert!(keys(&state, &everything()).len() > 200, "a part of the delete is visible");
            state.current_generation().engine().unwrap().flush().unwrap();
            drop(state);
            state = open(&dir);
        }
        state.update_key_counters().unwrap();
        let outcomes = outcomes.or_else(|_| state.apply(&last)).unwrap();
        assert!(matches!(outcomes[0].last(), Some(Outcome::PrefixDeleted { deleted: 201, .. })), "{outcomes:?}");
        assert_eq!(keys(&state, &everything()), ["later"]);
        assert_eq!((state.get(b"k/199").unwrap().0, state.key_count()), (None, Some(1)));
        assert_eq!((state.lock_lessor().count(), state.progress.borrow().key_ttls), (0, 0));
        for old in pages {
            assert_eq!(page(&state, &PageQuery { revision: Some(old.revision), ..everything() }), old);
        }
        if !has_crashed {
            return assert!(batches > 4, "the delete had too few parts");
        }
    }
}
