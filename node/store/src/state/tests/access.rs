//! The permissions for leases, and the cache of allowed renewals.

use muster_api::users::{Access, KeyspaceKind, ROOT};

use super::*;
use crate::model::auth::roles::Permission;
use crate::model::auth::users::{Secrets, UserChange};
use crate::model::{Author, LeaseId, Lifetime};

/// The cache of [`StorageOptions::small`] has no room for renewals.
fn open_with_default_cache(dir: &TempDir) -> State {
    let state = State::open(dir.path(), &StorageOptions::default()).unwrap();
    state.apply(&[entry(0, 0, Vec::new())]).unwrap();
    state
}

fn allow_ann(prefix: &'static str) -> UserChange {
    let keys = Keys::Prefix(prefix.into());
    UserChange::Allow("team".into(), Permission { access: Access::Write, space: KeyspaceKind::Kv, keys })
}

fn attach(key: &str, lease: LeaseId) -> Write {
    plain(Operation::from(Put { lifetime: Lifetime::Lease(lease), ..Put::new(key.to_owned(), "") }))
}

/// Enables authentication, adds a user who may write `a/` and `c/` and the user bob without a role, and grants a lease.
pub(super) fn add_ann_with_lease(state: &State, index: u64) -> (LeaseId, Author) {
    let mut changes = Vec::from([ROOT, "ann", "bob"].map(|name| UserChange::AddUser(name.into(), Secrets::new(None))));
    changes.extend([
        UserChange::GrantRole(ROOT.into(), ROOT.into()),
        UserChange::AddRole("team".into()),
        UserChange::GrantRole("ann".into(), "team".into()),
        allow_ann("a/"),
        allow_ann("c/"),
        UserChange::Enable(true),
    ]);
    let lease = "1".parse().unwrap();
    let grant = Operation::Grant { id: Some(lease), ttl_ms: 1_000, owner: Owner::Unknown };
    state.apply(&[entry(index, 0, vec![plain(ClusterOperation::ChangeUsers(changes)), plain(grant)])]).unwrap();
    (lease, Author::Certificate("ann".into()))
}

#[test]
fn an_allowed_renewal_is_cached_until_the_lease_gets_a_key_or_the_users_change() {
    let dir = tempfile::tempdir().unwrap();
    let state = open_with_default_cache(&dir);
    let (lease, ann) = add_ann_with_lease(&state, 1);
    // Whether the renewal is cached before the check, allowed, and cached afterwards.
    let check = |author: &Author| {
        let cached = || state.allows_renewal_if_cached(lease, author);
        [cached(), state.allows_renewal(lease, author).unwrap(), cached()]
    };
    assert_eq!(state.allows_renewal("2".parse().unwrap(), &ann), Ok(false));
    state.apply(&[entry(2, 0, vec![attach("a/1", lease), attach("c/1", lease)])]).unwrap();
    assert_eq!(check(&ann), [false, true, true]);
    assert_eq!(check(&Author::Certificate("bob".into())), [false; 3]);
    assert_eq!(check(&Author::Anonymous), [false; 3]);

    // Writing a key that the lease already has changes nothing.
    apply(&state, 3, 0, attach("a/1", lease));
    assert_eq!(check(&ann), [true; 3]);
    apply(&state, 4, 0, attach("b/1", lease));
    assert_eq!(check(&ann), [false; 3]);
    apply(&state, 5, 0, plain(ClusterOperation::ChangeUsers(vec![allow_ann("b/")])));
    assert_eq!(check(&ann), [false, true, true]);
    let revoke = UserChange::Disallow("team".into(), KeyspaceKind::Kv, Keys::Prefix("b/".into()));
    apply(&state, 6, 0, plain(ClusterOperation::ChangeUsers(vec![revoke])));
    assert_eq!(check(&ann), [false; 3]);
}

#[test]
fn a_snapshot_empties_the_cache_of_allowed_renewals() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [leader, follower] = dirs.each_ref().map(open_with_default_cache);
    let [(lease, ann), _] = [&leader, &follower].map(|state| add_ann_with_lease(state, 1));
    assert_eq!(follower.allows_renewal(lease, &ann), Ok(true));
    assert!(follower.allows_renewal_if_cached(lease, &ann));
    apply(&leader, 2, 0, attach("b/1", lease));

    let view = leader.snapshot_view().unwrap();
    let (mut reader, mut writer) = (view.start_reading().unwrap(), follower.receive_snapshot().unwrap());
    while let Some(frame) = reader.next_frame().unwrap() {
        writer.write_frame(&frame).unwrap();
    }
    follower.install_snapshot(writer.finish().unwrap()).unwrap();
    assert!(!follower.allows_renewal_if_cached(lease, &ann));
}

#[test]
fn a_change_keeps_the_roles_that_it_does_not_affect() {
    let dir = tempfile::tempdir().unwrap();
    let state = open_started(&dir);
    add_ann_with_lease(&state, 1);
    let team = || state.subscribe_users().borrow().roles["team"].clone();
    let before = team();
    let changes = vec![UserChange::AddRole("other".into()), UserChange::GrantRole("bob".into(), "team".into())];
    assert_eq!(apply(&state, 2, 0, plain(ClusterOperation::ChangeUsers(changes))), Outcome::Configured);
    apply(&state, 3, 0, plain(ClusterOperation::Configure { name: "name".into(), value: "value".into() }));
    assert!(Arc::ptr_eq(&before, &team()));

    // A rejected series of changes leaves nothing behind.
    let changes = vec![allow_ann("b/"), UserChange::DeleteUser("nobody".into())];
    assert!(matches!(apply(&state, 4, 0, plain(ClusterOperation::ChangeUsers(changes))), Outcome::Rejected(_)));
    assert_eq!(team().permissions().len(), 2);
}
