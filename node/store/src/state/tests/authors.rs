//! Permissions and sessions, as replicas decide them.

use std::num::NonZeroU64;

use muster_api::users::{Access, KeyspaceKind, ROOT};

use super::*;
use crate::model::auth::roles::Permission;
use crate::model::auth::users::{Secrets, UserChange};
use crate::model::retry::idempotency::RETRY_WINDOW_MS;
use crate::model::retry::session::WriteId;
use crate::model::{AccessError, Author, LeaseId, Lifetime, Origin, Rejection, RetryId};

/// A state with the users root, ann and bob. Ann may write `a/` and `c/`.
struct Replica {
    state: State,
    dir: TempDir,
    now_ms: u64,
}

impl Replica {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let replica = Self { state: open_started(&dir), dir, now_ms: 0 };
        let mut changes = Vec::from([ROOT, "ann", "bob"].map(add_user));
        changes.extend([
            UserChange::AddRole("r".into()),
            grant("ann", "r"),
            grant(ROOT, ROOT),
            UserChange::Enable(true),
        ]);
        for prefix in ["a/", "c/"] {
            let permission =
                Permission { access: Access::Write, space: KeyspaceKind::Kv, keys: Keys::Prefix(prefix.into()) };
            changes.push(UserChange::Allow("r".into(), permission));
        }
        assert_eq!(replica.apply([change(changes)]), Outcome::Configured);
        replica
    }

    /// Applies one entry, and returns the outcome of its last write.
    fn apply(&self, writes: impl IntoIterator<Item = Write>) -> Outcome {
        let index = self.state.applied().unwrap().index + 1;
        self.state.apply(&[entry(index, self.now_ms, Vec::from_iter(writes))]).unwrap().remove(0).pop().unwrap()
    }

    fn login(&self, name: &str) -> Author {
        Author::Login {
            name: name.into(),
            fingerprint: self.state.subscribe_users().borrow().fingerprint(name).unwrap(),
        }
    }

    fn restarted(self) -> Self {
        drop(self.state);
        Self { state: open(&self.dir), ..self }
    }
}

fn add_user(name: &str) -> UserChange {
    UserChange::AddUser(name.into(), Secrets::new(None))
}

fn grant(user: &str, role: &str) -> UserChange {
    UserChange::GrantRole(user.into(), role.into())
}

fn change(changes: impl Into<Vec<UserChange>>) -> Write {
    ClusterOperation::ChangeUsers(changes.into()).into()
}

fn by(origin: impl Into<Origin>, write: impl Into<Write>) -> Write {
    Write { envelope: Envelope::Authored(origin.into()), ..write.into() }
}

fn numbered(author: &Author, session: u128, number: u64, digest: u64) -> Origin {
    let id = WriteId { session, number, settled_below: number };
    Origin { author: author.clone(), mark: Some(RetryId::Session { id, digest }), message: None }
}

fn denied(error: AccessError) -> Outcome {
    Outcome::Rejected(Rejection::Denied(error))
}

#[test]
fn a_write_with_a_message_is_checked_like_any_other() {
    let replica = Replica::new();
    let logged = |key| {
        let write = by(Origin { message: Some("why".into()), ..(&replica.login("ann")).into() }, put(key, ""));
        let decoded: Write = postcard::from_bytes(&postcard::to_vec(&write).unwrap()).unwrap();
        assert_eq!((&decoded, decoded.author_label().as_deref()), (&write, Some("ann")));
        decoded
    };
    assert!(matches!(replica.apply([logged("a/k")]), Outcome::Put { .. }));
    assert_eq!(replica.apply([logged("b/k")]), denied(AccessError::Keys));
}

#[test]
fn a_write_is_checked_against_the_change_before_it() {
    let replica = Replica::new();
    for (changes, error) in [
        (vec![UserChange::SetPassword("ann".into(), Secrets::new(None))], AccessError::Unproven),
        (vec![UserChange::DeleteUser("ann".into()), add_user("ann"), grant("ann", "r")], AccessError::Unproven),
        (vec![UserChange::RevokeRole("ann".into(), "r".into())], AccessError::Keys),
    ] {
        let write = by(&replica.login("ann"), put("a/k", ""));
        assert!(matches!(replica.apply([write.clone()]), Outcome::Put { .. }));
        assert_eq!(replica.apply([change(changes), write]), denied(error));
    }
    let disable = change([UserChange::Enable(false)]);
    for write in [disable.clone(), Operation::Compact(2).into(), ClusterOperation::SkipTo(99).into()] {
        assert_eq!(replica.apply([by(&replica.login("ann"), write)]), denied(AccessError::NotRoot));
    }
    let anonymous = by(&Author::Anonymous, put("k", ""));
    assert!(matches!(replica.apply([disable, anonymous.clone()]), Outcome::Put { .. }));
    assert_eq!(replica.apply([change([UserChange::Enable(true)]), anonymous]), denied(AccessError::Anonymous));
    assert!(matches!(replica.apply([by(Origin::NODE, put("k", ""))]), Outcome::Put { .. }));
}

#[test]
fn a_lease_needs_the_permission_for_each_of_its_keys() {
    let replica = Replica::new();
    let ann = replica.login("ann");
    let keys = ["a", "a/1", "a/2", "a0", "c/1", "d"];
    for subset in 0..1 << keys.len() {
        let lease = LeaseId(NonZeroU64::MIN.saturating_add(subset));
        let attached = (0..keys.len()).filter(|at| subset >> at & 1 == 1).map(|at| keys[at]);
        let attach = |key: &'static str| Operation::from(Put { lifetime: Lifetime::Lease(lease), ..Put::new(key, "") });
        let mut writes = vec![plain(Operation::Grant { id: Some(lease), ttl_ms: 1_000, owner: Owner::Unknown })];
        writes.extend(attached.clone().map(attach).map(plain));
        writes.push(by(&ann, attach("a/1")));
        let has_foreign_key = attached.clone().any(|key| !key.contains('/'));
        for outcome in [replica.apply(writes), replica.apply([by(&ann, Operation::Revoke(lease))])] {
            assert_eq!(outcome == denied(AccessError::Lease(lease)), has_foreign_key, "{subset:b}: {outcome:?}");
        }
    }
}

#[test]
fn a_retry_keeps_its_outcome_when_permissions_change() {
    let replica = Replica::new();
    let write = |number| by(numbered(&replica.login("ann"), 1, number, 0), put("a/k", ""));
    let first = replica.apply([write(1)]);
    assert_eq!(replica.apply([change([UserChange::RevokeRole("ann".into(), "r".into())]), write(1)]), first);
    assert_eq!(replica.apply([write(2), change([grant("ann", "r")]), write(2)]), denied(AccessError::Keys));
}

#[test]
fn a_user_with_too_many_sessions_waits_for_their_expiry() {
    let mut replica = Replica::new();
    let [ann, bob] = ["ann", "bob"].map(|name| replica.login(name));
    let write = |author, session, number| by(numbered(author, session, number, 0), Operation::Compact(1));
    let last = 20_000;
    assert_eq!(replica.apply((0..=last).map(|session| write(&bob, session, 1))), Outcome::UnknownSession);
    assert_eq!(replica.state.session_count(), 12_986);
    assert_ne!(replica.apply([write(&bob, 0, 2)]), Outcome::UnknownSession, "it replaces an outcome");
    let concurrent = RetryId::Session { id: WriteId { session: 1, number: 2, settled_below: 1 }, digest: 0 };
    let origin = Origin { author: bob.clone(), mark: Some(concurrent), message: None };
    assert_eq!(replica.apply([by(origin, Operation::Compact(1))]), Outcome::UnknownSession, "outcomes count too");
    assert_ne!(replica.apply([write(&ann, last + 1, 1)]), Outcome::UnknownSession);

    replica.now_ms = RETRY_WINDOW_MS;
    assert_ne!(replica.apply([write(&bob, last, 1)]), Outcome::UnknownSession);
    assert_eq!(replica.apply([write(&bob, 0, 2)]), Outcome::UnknownSession);
    assert_eq!(replica.state.session_count(), 1);
}

#[test]
fn each_revision_keeps_its_author_through_rejections_restarts_and_compactions() {
    let mut replica = Replica::new();
    let latest = |replica: &Replica| replica.state.reader().unwrap().revision();
    let first = latest(&replica) + 1;
    let names = Vec::from_iter((0..60).map(|number| if number % 13 < 9 || number % 2 == 0 { "ann" } else { ROOT }));
    for (number, entry) in names.chunks(3).enumerate() {
        let unchanged = Operation::Delete("missing".into(), Condition::Always);
        let no_revision = [by(&replica.login("bob"), put("a/k", "")), by(&replica.login(ROOT), unchanged)];
        let writes = entry.iter().map(|name| by(&replica.login(name), put("a/k", "")));
        replica.apply(Vec::from_iter(writes.chain(no_revision.into_iter().take(number % 3))));
        if number % 7 == 0 {
            replica = replica.restarted();
        }
    }
    for floor in [first, first + 6, first + 21, first + 59] {
        replica.apply([Operation::Compact(floor).into()]);
        let (changes, _) = replica.state.reader().unwrap().read_key_versions(&"a/k".into(), None, 100).unwrap();
        let authors = changes.iter().rev().map(|change| (change.revision, change.attribution.author.as_deref()));
        let expected = (first..).zip(names.iter().copied().map(Some)).filter(|(revision, _)| *revision >= floor);
        assert_eq!(Vec::from_iter(authors), Vec::from_iter(expected));
    }
}
