//! Compares the indexed roles with plain lists of permissions. Release 5.0 used such lists, and its replicas must decide
//! each log entry as ours do and store the same row.

use std::collections::BTreeMap;

use bytes::Bytes;
use muster_api::users::{Access, KeyspaceKind};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;

use super::roles::Permission;
use super::users::{Secrets, User, UserChange, Users};
use crate::model::Keys;
use crate::model::kv::keys::{KeySet, Span};

/// The roles of the user "ann".
#[derive(Debug, Default)]
struct Model(BTreeMap<String, Vec<Permission>>);

impl Model {
    /// Applies a change, and returns whether it is valid.
    fn apply(&mut self, change: UserChange) -> bool {
        let find = |all: &[Permission], space, keys: &Keys| {
            all.iter().position(|old| old.space == space && Span::from_keys(&old.keys) == Span::from_keys(keys))
        };
        match change {
            UserChange::Allow(_, permission) if Span::from_keys(&permission.keys).is_empty() => false,
            UserChange::Allow(role, permission) => {
                let all = self.0.get_mut(&role).unwrap();
                match find(all, permission.space, &permission.keys) {
                    Some(at) => all[at].access = permission.access,
                    None => all.push(permission),
                }
                all.sort_by(|a, b| a.keys.start().cmp(b.keys.start()));
                true
            }
            UserChange::Disallow(role, space, keys) => {
                let all = self.0.get_mut(&role).unwrap();
                find(all, space, &keys).map(|at| all.remove(at)).is_some()
            }
            other => panic!("{other}"),
        }
    }

    fn granted(&self, access: Access, space: KeyspaceKind) -> impl Iterator<Item = &Keys> {
        let all = self.0.values().flatten().filter(move |given| given.space == space);
        all.filter(move |given| given.access == access || given.access == Access::ReadWrite).map(|given| &given.keys)
    }

    fn allows(&self, wanted: &Permission) -> bool {
        let covers = |access| {
            let mut rest = Span::from_keys(&wanted.keys);
            let mut spans = Vec::from_iter(self.granted(access, wanted.space).map(Span::from_keys));
            spans.sort();
            for span in spans {
                if span.start <= rest.start {
                    let Some(end) = span.end else { return true };
                    rest.start = rest.start.max(end);
                }
            }
            rest.is_empty()
        };
        match wanted.access {
            Access::ReadWrite => covers(Access::Read) && covers(Access::Write),
            access => covers(access),
        }
    }
}

const ROLES: [&str; 3] = ["a", "b", "c"];

fn keys() -> impl Strategy<Value = Keys> {
    let key = || vec(select(&[0, 1, 255][..]), 0..3).prop_map(Bytes::from);
    prop_oneof![
        key().prop_map(Keys::One),
        key().prop_map(Keys::Prefix),
        (key(), proptest::option::of(key())).prop_map(|(start, end)| Keys::Range { start, end }),
    ]
}

fn permission() -> impl Strategy<Value = Permission> {
    let access = select(&[Access::Read, Access::Write, Access::ReadWrite][..]);
    let space = select(&[KeyspaceKind::Kv, KeyspaceKind::Kv, KeyspaceKind::Ring][..]);
    (access, space, keys()).prop_map(|(access, space, keys)| Permission { access, space, keys })
}

fn change() -> impl Strategy<Value = UserChange> {
    (select(&ROLES[..]), permission(), any::<bool>()).prop_map(|(role, permission, allows)| {
        if allows {
            UserChange::Allow(role.into(), permission)
        } else {
            UserChange::Disallow(role.into(), permission.space, permission.keys)
        }
    })
}

proptest! {
    /// The first permissions are unsorted, and may be empty or repeated, as in a snapshot of etcd.
    #[test]
    fn roles_decide_and_are_stored_like_lists_of_permissions(
        first in vec(vec(permission(), 0..3), ROLES.len()),
        changes in vec(change(), 1..16),
        checks in vec(permission(), 12),
    ) {
        let mut model = Model(ROLES.map(String::from).into_iter().zip(first).collect());
        let ann = User { secrets: Secrets { hash: None, signer: [7; 32] }, roles: ROLES.map(String::from).into() };
        let encode = |changes: u64, model: &Model| {
            postcard::to_vec(&(false, changes, BTreeMap::from([("ann", &ann)]), &model.0)).unwrap()
        };
        let mut users: Users = postcard::from_bytes(&encode(0, &model)).unwrap();
        for change in changes {
            let applied = users.clone().apply_changes_and_encode(std::slice::from_ref(&change));
            prop_assert_eq!(applied.is_ok(), model.apply(change));
            if let Ok((changed, row)) = applied {
                prop_assert_eq!(row, encode(users.changes + 1, &model));
                users = changed;
            }
            let grants = users.grants("ann");
            for wanted in &checks {
                prop_assert_eq!(grants.allows(wanted), model.allows(wanted), "{:?}", wanted);
                // The keys of a lease are checked one by one. No key is empty.
                let (key, space) = (wanted.keys.start(), wanted.space);
                let is_writable = model.granted(Access::Write, space).any(|keys| keys.contains(key));
                prop_assert!(key.is_empty() || grants.writable(space).any(|keys| keys.contains(key)) == is_writable);
                let readable = KeySet::union_of(model.granted(Access::Read, space));
                prop_assert_eq!(KeySet::union_of_sets(grants.readable(space)), readable);
            }
        }
    }

    #[test]
    fn sets_cover_a_range_if_they_cover_each_key(given in vec(vec(keys(), 0..3), 0..3), wanted in keys()) {
        let longer = |keys: &[Vec<u8>]| -> Vec<Vec<u8>> {
            keys.iter().flat_map(|key| [0, 1, 2, 255].map(|byte| [key, &[byte][..]].concat())).collect()
        };
        let one = longer(&[Vec::new()]);
        let all = [longer(&longer(&one)), longer(&one), one].concat();
        let is_given = |key: &[u8]| given.iter().flatten().any(|keys| keys.contains(key));
        let expected = all.iter().all(|key| !wanted.contains(key) || is_given(key));
        let sets = Vec::from_iter(given.iter().map(KeySet::union_of));
        prop_assert_eq!(Span::from_keys(&wanted).is_covered_by(sets.iter()), expected);
    }
}
