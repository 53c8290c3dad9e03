//! Users, roles and permissions. They are replicated like the keys, and follow etcd's rules.
//!
//! ```text
//! user alice ──> role web ──> read [a, c), read [c, f), write c      alice may list [b, e), but not put b
//! ```
//!
//! - The role `root` may do everything.
//! - The role `operator` is built in wherever a user holds it and no role of that name is defined. No command of release
//!   5.0 leads to that state, so a role that it has named `operator` stays an ordinary role after an upgrade.
//! - While authentication is enabled, the user `root` exists and has that role.
//! - A copy of [`Users`] shares its users and roles with the original, so a change copies only what it affects.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use imbl::OrdMap;
use muster_api::users::{Access, KeyspaceKind, OPERATOR, ROOT};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::roles::{Grants, Permission, Role};
use crate::model::kv::keys::Span;
use crate::model::{ClusterVersion, Keys};

/// The limit on the encoded size of all users and roles, enough for about 5,000 of each. The size is limited because
/// every change rewrites the whole `Users` record.
const MAX_BYTES: usize = 1 << 20;
/// The longest name of a user or a role, in bytes.
const MAX_NAME: usize = 255;
/// The maximum bcrypt cost of a password hash. Its 2^14 rounds take about a second.
pub const MAX_COST: u32 = 14;

/// All users and roles.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Users {
    /// Whether authentication is enabled.
    pub enabled: bool,
    /// The number of changes so far.
    pub changes: u64,
    /// The users, by name.
    #[serde(with = "as_btree_map")]
    pub users: OrdMap<String, User>,
    /// The roles, by name.
    #[serde(with = "as_btree_map")]
    pub roles: OrdMap<String, Arc<Role>>,
}

/// A user.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// The user's password hash and signing key.
    pub secrets: Secrets,
    /// The user's roles.
    pub roles: BTreeSet<String>,
}

/// The secrets against which a node checks a user's credentials.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secrets {
    /// The bcrypt hash of the password, or `None` if the user can only log in with a certificate.
    pub hash: Option<String>,
    /// The key that signs the user's tokens. Changing the password replaces the key, which invalidates the tokens.
    pub signer: [u8; 32],
}

/// A change to users or roles. The first string in each variant names the user or role. New variants go at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum UserChange {
    /// Enables or disables authentication.
    Enable(bool),
    /// Adds a user.
    AddUser(String, Secrets),
    /// Deletes a user.
    DeleteUser(String),
    /// Sets a user's password.
    SetPassword(String, Secrets),
    /// Grants a role to a user.
    GrantRole(String, String),
    /// Revokes a role from a user.
    RevokeRole(String, String),
    /// Adds a role.
    AddRole(String),
    /// Deletes a role.
    DeleteRole(String),
    /// Grants a permission to a role.
    Allow(String, Permission),
    /// Revokes a role's permission for exactly these keys.
    Disallow(String, KeyspaceKind, Keys),
    /// Replaces only a user's signing key, which invalidates the user's tokens and profiles.
    LogOut(String, Secrets),
    /// Grants the role `operator` to a user, even if no role of that name is defined.
    GrantOperator(String),
    /// Like [`Self::SetPassword`], but the user itself may be the author.
    SetOwnPassword(String, Secrets),
}

/// Why a change is refused. New variants go at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[allow(missing_docs, reason = "the messages document the variants")]
pub enum UserError {
    #[error("the name of a user or a role must be 1 to {MAX_NAME} bytes long")]
    InvalidName,
    #[error("user not found")]
    NoUser,
    #[error("this user already exists")]
    UserExists,
    #[error("role not found")]
    NoRole,
    #[error("this role already exists")]
    RoleExists,
    #[error("the user does not have this role")]
    RoleNotGranted,
    #[error("the role has no permission for exactly these keys")]
    PermissionNotGranted,
    #[error("invalid permission: the key range is empty")]
    NoKeys,
    #[error("cannot enable authentication: create the user `root` first")]
    NoRootUser,
    #[error("cannot enable authentication: grant the role `root` to the user `root` first")]
    NoRootRole,
    #[error("the user `root` and its role cannot be removed while authentication is enabled")]
    RootMustStay,
    #[error("users and roles are limited to 1 MiB in total")]
    TooMany,
    #[error("cannot disable authentication on a cluster that uses --secret")]
    RequiredBySecret,
    #[error("`operator` is a built-in role, which cannot be added, changed or deleted while a user has it")]
    BuiltInRole,
}

impl UserChange {
    /// Returns the cluster version from which the change may be written to the log.
    pub(crate) fn required_version(&self) -> ClusterVersion {
        if matches!(self, Self::GrantOperator(_) | Self::SetOwnPassword(..)) {
            ClusterVersion::V9
        } else {
            ClusterVersion::FIRST
        }
    }
}

impl Users {
    /// Applies all of the changes, and returns the result.
    ///
    /// # Errors
    /// Returns the error of the first invalid change, or [`UserError::TooMany`] if the result is too large.
    pub fn apply_changes(self, changes: &[UserChange]) -> Result<Self, UserError> {
        self.apply_changes_and_encode(changes).map(|(users, _)| users)
    }

    /// Like [`Self::apply_changes`], but also returns the result's row, which the check of the size produces anyway.
    pub(crate) fn apply_changes_and_encode(mut self, changes: &[UserChange]) -> Result<(Self, Vec<u8>), UserError> {
        changes.iter().try_for_each(|change| self.apply_change(change.clone()))?;
        self.changes += 1;
        match postcard::to_vec(&self) {
            Ok(row) if row.len() <= MAX_BYTES => Ok((self, row)),
            _ => Err(UserError::TooMany),
        }
    }

    fn apply_change(&mut self, change: UserChange) -> Result<(), UserError> {
        use UserChange::{
            AddRole, AddUser, Allow, DeleteRole, DeleteUser, Disallow, Enable, GrantOperator, GrantRole, LogOut,
            RevokeRole, SetOwnPassword, SetPassword,
        };
        match change {
            AddUser(name, _) | AddRole(name) if !(1..=MAX_NAME).contains(&name.len()) => {
                return Err(UserError::InvalidName);
            }
            DeleteUser(name) | DeleteRole(name) if self.enabled && name == ROOT => return Err(UserError::RootMustStay),
            RevokeRole(user, role) if self.enabled && user == ROOT && role == ROOT => {
                return Err(UserError::RootMustStay);
            }
            // Defining the role would silently demote its users.
            AddRole(role) | DeleteRole(role) | Allow(role, _) | Disallow(role, ..)
                if role == OPERATOR && self.has_operator() =>
            {
                return Err(UserError::BuiltInRole);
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
            SetPassword(name, secrets) | SetOwnPassword(name, secrets) => self.user_mut(&name)?.secrets = secrets,
            LogOut(name, secrets) => self.user_mut(&name)?.secrets.signer = secrets.signer,
            GrantRole(user, role) => {
                let exists = role == ROOT || self.roles.contains_key(&role);
                // A missing user is reported before a missing role.
                let user = self.user_mut(&user)?;
                if !exists {
                    return Err(UserError::NoRole);
                }
                user.roles.insert(role);
            }
            GrantOperator(user) => {
                self.user_mut(&user)?.roles.insert(OPERATOR.to_owned());
            }
            RevokeRole(user, role) => {
                self.user_mut(&user)?.roles.take(&role).ok_or(UserError::RoleNotGranted)?;
            }
            AddRole(name) if self.roles.contains_key(&name) => return Err(UserError::RoleExists),
            AddRole(name) => {
                self.roles.insert(name, Arc::default());
            }
            DeleteRole(name) => {
                self.roles.remove(&name).ok_or(UserError::NoRole)?;
                for (_, user) in self.users.iter_mut() {
                    user.roles.retain(|role| *role != name);
                }
            }
            Allow(_, Permission { keys, .. }) if Span::from_keys(&keys).is_empty() => return Err(UserError::NoKeys),
            Allow(role, permission) => self.role_mut(&role)?.allow(permission),
            Disallow(role, space, keys) => {
                self.role_mut(&role)?.disallow(space, &keys).ok_or(UserError::PermissionNotGranted)?;
            }
        }
        Ok(())
    }

    fn user_mut(&mut self, name: &str) -> Result<&mut User, UserError> {
        self.users.get_mut(name).ok_or(UserError::NoUser)
    }

    fn role_mut(&mut self, name: &str) -> Result<&mut Role, UserError> {
        self.roles.get_mut(name).map(Arc::make_mut).ok_or(UserError::NoRole)
    }

    /// Returns whether a user has the role `root`.
    pub(crate) fn is_root(&self, user: &str) -> bool {
        self.users.get(user).is_some_and(|user| user.roles.contains(ROOT))
    }

    /// Returns whether a user has the built-in role `operator`.
    pub fn is_operator(&self, user: &str) -> bool {
        !self.roles.contains_key(OPERATOR) && self.users.get(user).is_some_and(|user| user.roles.contains(OPERATOR))
    }

    /// Returns whether any user has the built-in role `operator`.
    pub fn has_operator(&self) -> bool {
        !self.roles.contains_key(OPERATOR) && self.users.values().any(|user| user.roles.contains(OPERATOR))
    }

    /// Returns the change that grants `role`. Only the built-in role `operator` needs a new cluster version.
    pub fn change_to_grant(&self, user: String, role: String) -> UserChange {
        if role == OPERATOR && !self.roles.contains_key(OPERATOR) {
            UserChange::GrantOperator(user)
        } else {
            UserChange::GrantRole(user, role)
        }
    }

    /// Returns the [`fingerprint`] of a user's signing key.
    pub fn fingerprint(&self, user: &str) -> Option<u64> {
        self.users.get(user).map(|user| fingerprint(&user.secrets.signer))
    }

    /// Returns what a user's roles grant.
    pub fn grants(&self, user: &str) -> Grants<'_> {
        let names = self.users.get(user).into_iter().flat_map(|user| &user.roles);
        Grants(names.filter_map(|name| self.roles.get(name)).map(Arc::as_ref).collect())
    }
}

impl Secrets {
    /// Creates secrets with this password hash and a new random signing key.
    pub fn new(hash: Option<String>) -> Self {
        let mut signer = [0; 32];
        for half in signer.chunks_mut(16) {
            half.copy_from_slice(uuid::Uuid::new_v4().as_bytes());
        }
        Self { hash, signer }
    }
}

/// Returns whether checking a password against this hash would be slow enough to delay all other logins.
pub fn exceeds_max_bcrypt_cost(hash: &str) -> bool {
    hash.parse::<bcrypt::HashParts>().is_ok_and(|parts| parts.get_cost() > MAX_COST)
}

/// Returns a hash that identifies a signing key ([`Secrets::signer`]). The hash changes with the password, and when a
/// user is deleted and recreated.
pub fn fingerprint(signer: &[u8; 32]) -> u64 {
    xxh3_64(signer)
}

/// Prints only the type name, so that the password hash and signing key never appear in logs.
impl fmt::Debug for Secrets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secrets")
    }
}

/// Describes the change for log messages.
impl fmt::Display for UserChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Enable(true) => write!(f, "require a user for requests"),
            Self::Enable(false) => write!(f, "allow requests without a user"),
            Self::AddUser(user, _) => write!(f, "add the user {user:?}"),
            Self::DeleteUser(user) => write!(f, "delete the user {user:?}"),
            Self::SetPassword(user, _) | Self::SetOwnPassword(user, _) => write!(f, "set the password of {user:?}"),
            Self::GrantRole(user, role) => write!(f, "give the role {role:?} to {user:?}"),
            Self::GrantOperator(user) => write!(f, "give the role {OPERATOR:?} to {user:?}"),
            Self::RevokeRole(user, role) => write!(f, "take the role {role:?} from {user:?}"),
            Self::LogOut(user, _) => write!(f, "revoke the profiles and tokens of {user:?}"),
            Self::AddRole(role) => write!(f, "add the role {role:?}"),
            Self::DeleteRole(role) => write!(f, "delete the role {role:?}"),
            Self::Allow(role, permission) => write!(f, "allow the role {role:?} to {}", permission.to_api_permission()),
            Self::Disallow(role, space, keys) => {
                let all = Permission { access: Access::ReadWrite, space: *space, keys: keys.clone() };
                write!(f, "take from the role {role:?} the right to {}", all.to_api_permission())
            }
        }
    }
}

/// Stores an [`OrdMap`] exactly like a `BTreeMap`.
mod as_btree_map {
    use std::collections::BTreeMap;

    use imbl::OrdMap;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub(super) fn serialize<V: Serialize, S: Serializer>(map: &OrdMap<String, V>, to: S) -> Result<S::Ok, S::Error> {
        to.collect_map(map)
    }

    pub(super) fn deserialize<'de, V: Deserialize<'de> + Clone, D: Deserializer<'de>>(
        from: D,
    ) -> Result<OrdMap<String, V>, D::Error> {
        Ok(BTreeMap::<String, V>::deserialize(from)?.into_iter().collect())
    }
}
