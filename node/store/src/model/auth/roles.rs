//! Roles, and the keys that they grant.
//!
//! Each role keeps its keys as sorted sets, so a check is a binary search in each role of the user. The sets belong to
//! the role and not to the user, because thousands of users may share a role with thousands of prefixes.

use std::sync::OnceLock;

use bytes::Bytes;
use muster_api::users::{
    Access, KeyspaceKind, Scope, {self as json},
};
use serde::{Deserialize, Serialize};

use crate::model::Keys;
use crate::model::kv::keys::{KeySet, Span};

/// Grants read or write access to a range of keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Permission {
    /// Whether it allows reads, writes or both.
    pub access: Access,
    /// The keyspace.
    pub space: KeyspaceKind,
    /// The keys.
    pub keys: Keys,
}

/// A role. It is stored as the list of its permissions.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Role {
    permissions: Vec<Permission>,
    /// The first check after a change builds the index, so that a series of changes does not build it many times.
    #[serde(skip)]
    kv: OnceLock<KeyIndex>,
    #[serde(skip)]
    ring: OnceLock<KeyIndex>,
}

/// The keys of one keyspace that a role may read and write.
#[derive(Debug, Clone)]
struct KeyIndex {
    read: KeySet,
    write: KeySet,
}

/// What the roles of one user grant together. The powers of the role `root` are not included, see
/// [`Rights`](super::access::Rights).
#[derive(Debug)]
pub struct Grants<'a>(pub(super) Vec<&'a Role>);

impl Permission {
    /// Returns the permission as Muster's API shows it.
    pub fn to_api_permission(&self) -> json::Permission {
        let keys = match (&self.keys, Span::from_keys(&self.keys)) {
            (Keys::One(key), _) => Scope::Key(key.clone().into()),
            (_, all) if all == Span::from_keys(&Keys::ALL) => Scope::Prefix(Bytes::new().into()),
            (_, span) if span == Span::from_keys(&Keys::Prefix(span.start.clone())) => Scope::Prefix(span.start.into()),
            (_, Span { start, end }) => Scope::Range { start: start.into(), end: end.map(Into::into) },
        };
        json::Permission { access: self.access, keys, keyspace: self.space }
    }
}

impl Role {
    /// Returns the permissions, sorted by the start of their key ranges.
    pub fn permissions(&self) -> &[Permission] {
        &self.permissions
    }

    /// Adds a permission, or changes the access of the permission for the same keys.
    pub(super) fn allow(&mut self, permission: Permission) {
        match self.find_permission(permission.space, &permission.keys) {
            Some(at) => self.permissions[at].access = permission.access,
            None => self.permissions.push(permission),
        }
        self.permissions.sort_by(|a, b| a.keys.start().cmp(b.keys.start()));
        self.drop_indexes();
    }

    /// Removes and returns the permission for exactly these keys.
    pub(super) fn disallow(&mut self, space: KeyspaceKind, keys: &Keys) -> Option<Permission> {
        let at = self.find_permission(space, keys)?;
        self.drop_indexes();
        Some(self.permissions.remove(at))
    }

    fn find_permission(&self, space: KeyspaceKind, keys: &Keys) -> Option<usize> {
        let span = Span::from_keys(keys);
        self.permissions.iter().position(|given| given.space == space && span.has_same_keys_as(&given.keys))
    }

    fn index(&self, space: KeyspaceKind) -> &KeyIndex {
        let collect = |access| {
            let given = self.permissions.iter().filter(|given| given.space == space);
            let given = given.filter(|given| given.access == access || given.access == Access::ReadWrite);
            KeySet::union_of(given.map(|given| &given.keys))
        };
        let index = match space {
            KeyspaceKind::Kv => &self.kv,
            KeyspaceKind::Ring => &self.ring,
        };
        index.get_or_init(|| KeyIndex { read: collect(Access::Read), write: collect(Access::Write) })
    }

    fn drop_indexes(&mut self) {
        self.kv.take();
        self.ring.take();
    }
}

impl FromIterator<Permission> for Role {
    fn from_iter<I: IntoIterator<Item = Permission>>(permissions: I) -> Self {
        Self { permissions: permissions.into_iter().collect(), ..Self::default() }
    }
}

/// Ignores whether the indexes have been built.
impl PartialEq for Role {
    fn eq(&self, other: &Self) -> bool {
        self.permissions == other.permissions
    }
}

impl Eq for Role {}

impl Grants<'_> {
    /// Returns whether the roles together cover `wanted`.
    pub fn allows(&self, wanted: &Permission) -> bool {
        let span = Span::from_keys(&wanted.keys);
        let readable = || span.is_covered_by(self.readable(wanted.space));
        let writable = || span.is_covered_by(self.writable(wanted.space));
        match wanted.access {
            Access::Read => readable(),
            Access::Write => writable(),
            Access::ReadWrite => readable() && writable(),
        }
    }

    /// Returns whether the roles grant `access` to all of these keys of `/kv`.
    pub fn allows_keys(&self, access: Access, keys: &[Bytes]) -> bool {
        keys.iter()
            .all(|key| self.allows(&Permission { access, space: KeyspaceKind::Kv, keys: Keys::One(key.clone()) }))
    }

    /// Returns the keys in `space` that each role may read.
    pub fn readable(&self, space: KeyspaceKind) -> impl Iterator<Item = &KeySet> + Clone {
        self.0.iter().map(move |role| &role.index(space).read)
    }

    /// Returns the keys in `space` that each role may write.
    pub fn writable(&self, space: KeyspaceKind) -> impl Iterator<Item = &KeySet> + Clone {
        self.0.iter().map(move |role| &role.index(space).write)
    }
}
