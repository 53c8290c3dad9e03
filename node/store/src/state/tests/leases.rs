//! The deadlines of keys, and the limit on granted leases.

use super::*;
use crate::model::quota::MAX_LEASES;
use crate::model::{Lifetime, Rejection};

fn put_with_ttl(key: &'static str, ttl_ms: u64) -> Write {
    plain(Operation::from(Put { lifetime: Lifetime::Ttl(ttl_ms), ..Put::new(key, "") }))
}

#[test]
fn the_deadline_of_a_key_is_only_on_disk_and_follows_its_renewals() {
    let dir = tempfile::tempdir().unwrap();
    let state = open_started(&dir);
    state.apply(&[entry(1, 1_000, vec![put_with_ttl("a", 300), put_with_ttl("b", 500)])]).unwrap();
    let [a, b] = [b"a", b"b"].map(|key| state.get(key).unwrap().0.unwrap().lease.unwrap());
    let due = |state: &State, now| state.read_key_deadlines(start_of_deadline(0), now, 10).unwrap();
    assert_eq!([due(&state, 1_300), due(&state, 1_301)], [vec![], vec![(1_300, a)]]);

    apply(&state, 2, 1_250, plain(ClusterOperation::Renew(a)));
    drop(state);
    let state = open(&dir);
    assert_eq!((due(&state, 2_000), state.lock_lessor().count()), (vec![(1_500, b), (1_550, a)], 0));
    let remaining = |now| state.read_live_key_leases(&[a], now).unwrap()[0].map(|lease| lease.remaining.as_millis());
    assert_eq!([remaining(1_500), remaining(1_551)], [Some(50), None]);

    // The leader had not seen the renewal.
    apply(&state, 3, 1_501, plain(ClusterOperation::Expire { term: 1, seen: 1, leases: vec![a, b] }));
    assert_eq!((keys(&state, &everything()), due(&state, 2_000)), (vec!["a".to_owned()], vec![(1_550, a)]));
}

#[test]
fn a_long_lease_survives_a_restart_after_which_the_quorum_returns_late() {
    let dir = tempfile::tempdir().unwrap();
    let state = open_started(&dir);
    apply(&state, 1, 0, plain(Operation::Grant { id: None, ttl_ms: 300_000, owner: Owner::Unknown }));
    drop(state);

    let state = open(&dir);
    let mut lessor = state.lock_lessor();
    let elected = tokio::time::Instant::now() + Duration::from_secs(600);
    lessor.record_quorum_contact(elected);
    lessor.handle_became_leader(2, 0, elected);
    assert_eq!((lessor.count(), lessor.expired_leases(elected).count()), (1, 0));
}

#[test]
fn a_client_with_too_many_leases_leaves_some_for_others_also_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let open = || State::open(dir.path(), &StorageOptions::default()).unwrap();
    let grant = |name: &str| plain(Operation::Grant { id: None, ttl_ms: 1_000, owner: Owner::User(name.to_owned()) });
    let refused = Outcome::Rejected(Rejection::TooManyLeases);
    let state = open();
    let outcomes = state.apply(&[entry(0, 0, vec![grant("bob"); MAX_LEASES])]).unwrap().remove(0);
    assert_eq!(outcomes.iter().position(|outcome| *outcome == refused), Some(123_362));
    drop(state);

    let state = open();
    let Outcome::Granted(first) = outcomes[0] else { panic!("{:?}", outcomes[0]) };
    assert_eq!(apply(&state, 1, 0, grant("bob")), refused);
    let allowed = [plain(ClusterOperation::Renew(first)), put_with_ttl("k", 1), plain(Operation::Revoke(first))];
    let outcomes = state.apply(&[entry(2, 0, [&allowed[..], &[grant("bob"), grant("ann")]].concat())]).unwrap();
    assert!(!outcomes[0].iter().any(|outcome| matches!(outcome, Outcome::Rejected(_))), "{outcomes:?}");
}
