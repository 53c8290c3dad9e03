//! The permissions for leases, and the cache of allowed renewals.

use muster_api::users::{Access, KeyspaceKind, OPERATOR, ROOT};

use super::*;
use crate::model::auth::roles::Permission;
use crate::model::auth::users::{Secrets, UserChange, UserError, Users};
use crate::model::{AccessError, Author, LeaseId, Lifetime, Rejection};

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

fn by(name: &str, write: Write) -> Write {
    Write { envelope: Envelope::Authored((&Author::Certificate(name.into())).into()), ..write }
}

#[test]
fn a_defined_role_named_operator_promotes_nobody() {
    let ann = || "ann".to_owned();
    let define = [UserChange::AddRole(OPERATOR.into())];
    let users = Users::default().apply_changes(&[UserChange::AddUser(ann(), Secrets::new(None))]).unwrap();
    let grant = |users: Users| users.clone().apply_changes(&[users.change_to_grant(ann(), OPERATOR.into())]).unwrap();
    assert_eq!(users.clone().apply_changes(&[UserChange::GrantRole(ann(), OPERATOR.into())]), Err(UserError::NoRole));

    let ordinary = grant(users.apply_changes(&define).unwrap());
    assert!(!ordinary.is_operator("ann") && !ordinary.has_operator());
    let deleted = ordinary.apply_changes(&[UserChange::DeleteRole(OPERATOR.into())]).unwrap();
    assert!(!deleted.is_operator("ann"));

    let built_in = grant(deleted);
    assert!(built_in.is_operator("ann"));
    assert_eq!(built_in.apply_changes(&define), Err(UserError::BuiltInRole));
}

#[test]
fn replicas_let_a_user_set_only_their_own_password() {
    let dir = tempfile::tempdir().unwrap();
    let state = open_with_default_cache(&dir);
    add_ann_with_lease(&state, 1);
    let own = |name: &str| UserChange::SetOwnPassword(name.into(), Secrets::new(None));
    let denied = || Outcome::Rejected(Rejection::Denied(AccessError::NotRoot));
    let cases = [
        (vec![own("bob")], denied()),
        (vec![own("ann"), UserChange::GrantRole("ann".into(), ROOT.into())], denied()),
        (vec![UserChange::SetPassword("ann".into(), Secrets::new(None))], denied()),
        (vec![own("ann")], Outcome::Configured),
    ];
    for (index, (changes, expected)) in (2..).zip(cases) {
        assert_eq!(apply(&state, index, 0, by("ann", plain(ClusterOperation::ChangeUsers(changes)))), expected);
    }
}

#[test]
fn replicas_let_an_operator_delete_only_the_key_of_a_lock_with_its_token() {
    let dir = tempfile::tempdir().unwrap();
    let state = open_with_default_cache(&dir);
    let (lease, _) = add_ann_with_lease(&state, 1);
    apply(&state, 2, 0, plain(ClusterOperation::ChangeUsers(vec![UserChange::GrantOperator("bob".into())])));
    let keys = ["_locks/job/1", "data/job/1", "_locks/job/notes"];
    let outcomes = state.apply(&[entry(3, 0, keys.map(|key| attach(key, lease)).into())]).unwrap();
    let Outcome::Put { revision: token, .. } = outcomes[0][0] else { panic!("{outcomes:?}") };
    let denied = || Outcome::Rejected(Rejection::Denied(AccessError::Keys));
    let cases = [
        ("ann", keys[0], token, denied()),
        ("bob", keys[1], token + 1, denied()),
        ("bob", keys[2], token + 2, denied()),
        ("bob", keys[0], token + 1, Outcome::Rejected(Rejection::NoKey)),
        ("bob", keys[0], token, Outcome::Deleted { revision: token + 3, existed: true }),
    ];
    for (index, (user, key, token, expected)) in (4..).zip(cases) {
        let free = by(user, plain(Operation::FreeLock { key: key.into(), token }));
        assert_eq!(apply(&state, index, 0, free), expected, "{user} {key} {token}");
    }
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
