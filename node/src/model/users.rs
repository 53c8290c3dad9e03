//! Users, roles and permissions. They are replicated like the keys, and their rules are those of etcd.
//!
//! ```text
//! user alice ──> role web ──> read [a, c), read [c, f), write c      alice may list [b, e), but not put b
//! ```
//!
//! - The role `root` may do everything.
//! - While requests need a user, the user `root` exists and has that role.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use bytes::Bytes;
use muster_api::users::{
    Access, ROOT, Scope, Space, {self as json},
};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::Keys;
use super::keys::Span;

/// 1 MiB for all users and roles, because each change writes all of them. That is room for 5,000 of each.
const MAX_BYTES: usize = 1 << 20;
/// The longest name of a user or a role, in bytes.
const MAX_NAME: usize = 255;
/// A password's hash may have up to 2^14 rounds of bcrypt, which take a second.
pub const MAX_COST: u32 = 14;

/// All users and roles.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Users {
    /// Whether requests need a user.
    pub enabled: bool,
    /// The number of changes so far.
    pub changes: u64,
    /// The users, by name.
    pub users: BTreeMap<String, User>,
    /// The permissions of each role, in the order of their first keys.
    pub roles: BTreeMap<String, Vec<Permission>>,
}

/// A user.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// The user's password and secret.
    pub secrets: Secrets,
    /// The user's roles.
    pub roles: BTreeSet<String>,
}

/// The secrets against which a node checks a user's credentials.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secrets {
    /// The bcrypt hash of the password; `None`: the user needs a certificate.
    pub hash: Option<String>,
    /// Signs the user's tokens. A new password comes with a new one, which ends the tokens.
    pub signer: [u8; 32],
}

/// The right to use some keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Permission {
    /// Whether it allows reads, writes or both.
    pub access: Access,
    /// The keyspace.
    pub space: Space,
    /// The keys.
    pub keys: Keys,
}

/// A change. The first text in each variant names a user or a role. New variants go at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum UserChange {
    /// Sets whether requests need a user.
    Enable(bool),
    /// Adds a user.
    AddUser(String, Secrets),
    /// Deletes a user.
    DeleteUser(String),
    /// Sets a user's password.
    SetPassword(String, Secrets),
    /// Gives a role to a user.
    GrantRole(String, String),
    /// Takes a role from a user.
    RevokeRole(String, String),
    /// Adds a role.
    AddRole(String),
    /// Deletes a role.
    DeleteRole(String),
    /// Gives a permission to a role.
    Allow(String, Permission),
    /// Takes the permission for exactly these keys from a role.
    Disallow(String, Space, Keys),
    /// Replaces only the signer of a user, which ends its tokens and profiles. Since release 3.8.
    LogOut(String, Secrets),
}

/// Why a change is refused. New variants go at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[allow(missing_docs, reason = "the messages say it")]
pub enum UserError {
    #[error("the name of a user or a role has 1 to {MAX_NAME} bytes")]
    InvalidName,
    #[error("there is no such user")]
    NoUser,
    #[error("this user exists already")]
    UserExists,
    #[error("there is no such role")]
    NoRole,
    #[error("this role exists already")]
    RoleExists,
    #[error("the user does not have this role")]
    RoleNotGranted,
    #[error("the role has no permission for exactly these keys")]
    PermissionNotGranted,
    #[error("the permission covers no key")]
    NoKeys,
    #[error("the user `root` must exist first")]
    NoRootUser,
    #[error("the user `root` must have the role `root` first")]
    NoRootRole,
    #[error("the user `root` and its role cannot be removed while requests need a user")]
    RootMustStay,
    #[error("users and roles may take 1 MiB together")]
    TooMany,
    #[error("a cluster with --secret always needs a user")]
    RequiredBySecret,
}

impl Users {
    /// The users after all of the changes.
    ///
    /// # Errors
    /// The first refusal.
    pub fn changed(mut self, changes: &[UserChange]) -> Result<Self, UserError> {
        changes.iter().try_for_each(|change| self.apply(change.clone()))?;
        self.changes += 1;
        postcard::to_stdvec(&self).is_ok_and(|bytes| bytes.len() <= MAX_BYTES).then_some(self).ok_or(UserError::TooMany)
    }

    fn apply(&mut self, change: UserChange) -> Result<(), UserError> {
        use UserChange::{
            AddRole, AddUser, Allow, DeleteRole, DeleteUser, Disallow, Enable, GrantRole, LogOut, RevokeRole,
            SetPassword,
        };
        match change {
            AddUser(name, _) | AddRole(name) if !(1..=MAX_NAME).contains(&name.len()) => {
                return Err(UserError::InvalidName);
            }
            DeleteUser(name) | DeleteRole(name) if self.enabled && name == ROOT => return Err(UserError::RootMustStay),
            RevokeRole(user, role) if self.enabled && user == ROOT && role == ROOT => {
                return Err(UserError::RootMustStay);
            }
            Enable(true) if !self.users.contains_key(ROOT) => return Err(UserError::NoRootUser),
            Enable(true) if !self.is_root(ROOT) => return Err(UserError::NoRootRole),
            Enable(enabled) => self.enabled = enabled,
            AddUser(name, _) if self.users.contains_key(&name) => return Err(UserError::UserExists),
            AddUser(name, secrets) => {
                self.users.insert(name, User { secrets, roles: BTreeSet::new() });
            }
            DeleteUser(name) => {
                self.users.remove(&name).ok_or(UserError::NoUser)?;
            }
            SetPassword(name, secrets) => self.user(&name)?.secrets = secrets,
            LogOut(name, secrets) => self.user(&name)?.secrets.signer = secrets.signer,
            GrantRole(user, role) => {
                let exists = role == ROOT || self.roles.contains_key(&role);
                self.user(&user)?.roles.insert(exists.then_some(role).ok_or(UserError::NoRole)?);
            }
            RevokeRole(user, role) => {
                self.user(&user)?.roles.take(&role).ok_or(UserError::RoleNotGranted)?;
            }
            AddRole(name) if self.roles.contains_key(&name) => return Err(UserError::RoleExists),
            AddRole(name) => {
                self.roles.insert(name, Vec::new());
            }
            DeleteRole(name) => {
                self.roles.remove(&name).ok_or(UserError::NoRole)?;
                for user in self.users.values_mut() {
                    user.roles.retain(|role| *role != name);
                }
            }
            Allow(_, Permission { keys, .. }) if Span::of(&keys).is_empty() => return Err(UserError::NoKeys),
            Allow(role, permission) => {
                let all = self.roles.get_mut(&role).ok_or(UserError::NoRole)?;
                match all.iter_mut().find(|old| old.is_for(permission.space, &permission.keys)) {
                    Some(old) => old.access = permission.access,
                    None => all.push(permission),
                }
                all.sort_by(|a, b| a.keys.start().cmp(b.keys.start()));
            }
            Disallow(role, space, keys) => {
                let all = self.roles.get_mut(&role).ok_or(UserError::NoRole)?;
                all.remove(all.iter().position(|old| old.is_for(space, &keys)).ok_or(UserError::PermissionNotGranted)?);
            }
        }
        Ok(())
    }

    fn user(&mut self, name: &str) -> Result<&mut User, UserError> {
        self.users.get_mut(name).ok_or(UserError::NoUser)
    }

    /// Whether a user has the role `root`.
    pub fn is_root(&self, user: &str) -> bool {
        self.users.get(user).is_some_and(|user| user.roles.contains(ROOT))
    }

    /// The [`fingerprint`] of a user's secret.
    pub fn fingerprint(&self, user: &str) -> Option<u64> {
        self.users.get(user).map(|user| fingerprint(&user.secrets.signer))
    }

    /// The keys of each permission that gives a user this access.
    pub fn granted(&self, user: &str, access: Access, space: Space) -> impl Iterator<Item = &Keys> {
        let roles = self.users.get(user).into_iter().flat_map(|user| &user.roles);
        let all = roles.filter_map(|role| self.roles.get(role)).flatten().filter(move |given| given.space == space);
        all.filter(move |given| given.access == access || given.access == Access::ReadWrite).map(|given| &given.keys)
    }

    /// Whether the permissions of a user together cover the wanted one.
    pub fn allows(&self, user: &str, wanted: &Permission) -> bool {
        let covers = |access| {
            Span::of(&wanted.keys).lies_within(self.granted(user, access, wanted.space).map(Span::of).collect())
        };
        self.is_root(user)
            || match wanted.access {
                Access::ReadWrite => covers(Access::Read) && covers(Access::Write),
                access => covers(access),
            }
    }
}

impl Permission {
    fn is_for(&self, space: Space, keys: &Keys) -> bool {
        self.space == space && Span::of(&self.keys) == Span::of(keys)
    }

    /// The permission as Muster's API shows it.
    pub fn to_json(&self) -> json::Permission {
        let keys = match (&self.keys, Span::of(&self.keys)) {
            (Keys::One(key), _) => Scope::Key(key.clone().into()),
            (_, all) if all == Span::of(&Keys::ALL) => Scope::Prefix(Bytes::new().into()),
            (_, span) if span == Span::of(&Keys::Prefix(span.start.clone())) => Scope::Prefix(span.start.into()),
            (_, Span { start, end }) => Scope::Range { start: start.into(), end: end.map(Into::into) },
        };
        json::Permission { access: self.access, keys, keyspace: self.space }
    }
}

impl Secrets {
    /// With this hash, and a new secret from the system's random numbers.
    pub fn new(hash: Option<String>) -> Self {
        let mut signer = [0; 32];
        for half in signer.chunks_mut(16) {
            half.copy_from_slice(uuid::Uuid::new_v4().as_bytes());
        }
        Self { hash, signer }
    }
}

/// Whether the check of a password against this hash would hold up all other logins.
pub fn is_too_costly(hash: &str) -> bool {
    hash.parse::<bcrypt::HashParts>().is_ok_and(|parts| parts.get_cost() > MAX_COST)
}

/// Identifies a [`Secrets::signer`]. It differs after a new password, and for a new user with an old name.
pub fn fingerprint(signer: &[u8; 32]) -> u64 {
    xxh3_64(signer)
}

/// Shows no secret.
impl fmt::Debug for Secrets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secrets")
    }
}

/// For the log.
impl fmt::Display for UserChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Enable(true) => write!(f, "require a user for requests"),
            Self::Enable(false) => write!(f, "allow requests without a user"),
            Self::AddUser(user, _) => write!(f, "add the user {user:?}"),
            Self::DeleteUser(user) => write!(f, "delete the user {user:?}"),
            Self::SetPassword(user, _) => write!(f, "set the password of {user:?}"),
            Self::GrantRole(user, role) => write!(f, "give the role {role:?} to {user:?}"),
            Self::RevokeRole(user, role) => write!(f, "take the role {role:?} from {user:?}"),
            Self::LogOut(user, _) => write!(f, "revoke the profiles and tokens of {user:?}"),
            Self::AddRole(role) => write!(f, "add the role {role:?}"),
            Self::DeleteRole(role) => write!(f, "delete the role {role:?}"),
            Self::Allow(role, permission) => write!(f, "allow the role {role:?} to {}", permission.to_json()),
            Self::Disallow(role, space, keys) => {
                let all = Permission { access: Access::ReadWrite, space: *space, keys: keys.clone() };
                write!(f, "take from the role {role:?} the right to {}", all.to_json())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    const BYTES: [u8; 3] = [0, 1, 255];

    fn keys() -> impl Strategy<Value = Keys> {
        let key = || vec(proptest::sample::select(&BYTES[..]), 0..3).prop_map(Bytes::from);
        prop_oneof![
            key().prop_map(Keys::One),
            key().prop_map(Keys::Prefix),
            (key(), proptest::option::of(key())).prop_map(|(start, end)| Keys::Range { start, end }),
        ]
    }

    proptest! {
        #[test]
        fn permissions_cover_a_range_if_they_cover_each_key(given in vec(keys(), 0..5), wanted in keys()) {
            let longer = |keys: &[Vec<u8>]| -> Vec<Vec<u8>> {
                keys.iter().flat_map(|key| [0, 1, 2, 255].map(|byte| [key, &[byte][..]].concat())).collect()
            };
            let one = longer(&[Vec::new()]);
            let all = [longer(&longer(&one)), longer(&one), one].concat();
            let expected = all.iter().all(|key| !wanted.contains(key) || given.iter().any(|keys| keys.contains(key)));
            prop_assert_eq!(Span::of(&wanted).lies_within(given.iter().map(Span::of).collect()), expected);
        }
    }
}
