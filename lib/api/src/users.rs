//! Users and roles: `/users`, `/whoami` and `/login`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::Key;
use crate::lease::LOCKS;
use crate::quantity::Span;

/// The name of the role that may do everything, and of the first user.
pub const ROOT: &str = "root";

/// The name of the built-in role that sees everything but values, and may free a lock. If a cluster defines a role of
/// this name, that role is an ordinary one.
pub const OPERATOR: &str = "operator";

/// Response to `GET /users`. Without the role `root` or `operator`, it has only the asking user and that
/// user's roles.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Users {
    /// Whether authentication is enabled.
    pub enabled: bool,
    /// The users, by name.
    pub users: BTreeMap<String, User>,
    /// The permissions of each role.
    pub roles: BTreeMap<String, Vec<Permission>>,
}

/// Response to `GET /whoami`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Identity {
    /// The name of the cluster.
    pub cluster_name: String,
    /// The user, if the request has one.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub user: Option<String>,
    /// Whether the client may do everything: it has the role `root`, or authentication is disabled.
    pub root: bool,
    /// Whether the user has the built-in role `operator`.
    #[serde(default)]
    pub operator: bool,
    /// The user's roles.
    pub roles: BTreeSet<String>,
    /// The permissions of those roles; empty if `root` is true.
    pub permissions: Vec<Permission>,
    /// Whether any client has used the ring.
    pub ring_used: bool,
    /// The Unix time in seconds at which the token from `/login` or the profile expires, whichever is earlier.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires: Option<u64>,
}

/// A user.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct User {
    /// The user's roles.
    pub roles: BTreeSet<String>,
    /// False if the user can log in only with a client certificate.
    pub has_password: bool,
    /// The version of the user's credentials, which is embedded in the client certificates from `muster user profile`.
    /// It changes with the password, and when the user is logged out.
    pub generation: String,
}

/// The right to use some keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Permission {
    /// Whether the permission allows reads, writes or both.
    pub access: Access,
    /// The keys.
    pub keys: Scope,
    /// The keyspace of the keys.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(default = "kv"))]
    pub keyspace: KeyspaceKind,
}

impl Permission {
    /// Creates a permission for `keys` in `keyspace`.
    pub fn new(access: Access, keys: Scope, keyspace: KeyspaceKind) -> Self {
        Self { access, keys, keyspace }
    }
}

/// The kind of access that a permission allows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum Access {
    /// Reads, listings, watches and conditions.
    Read,
    /// Puts and deletes.
    Write,
    /// Both reads and writes.
    ReadWrite,
}

/// A keyspace.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum KeyspaceKind {
    /// The log keyspace: `/kv`, and etcd's API.
    #[default]
    Kv,
    /// The ring keyspace: `/d`.
    Ring,
}

/// The keys of a permission.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase", deny_unknown_fields)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub enum Scope {
    /// One key.
    Key(Key),
    /// The keys with a prefix. The empty prefix means all keys.
    Prefix(Key),
    /// The keys from `start` up to `end`.
    Range {
        /// The first key.
        start: Key,
        /// The exclusive end of the range. If it is absent or `null`, the range has no end.
        end: Option<Key>,
    },
}

impl Scope {
    /// Returns the keys of all locks whose names begin with `prefix`.
    pub fn of_locks(prefix: &Key) -> Self {
        Self::Prefix(format!("{LOCKS}{}", prefix.to_path()).into())
    }
}

/// Body of `POST /users`, such as `{"grant_role":{"user":"alice","role":"web"}}`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "openapi", schema(as = UserChange))]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
#[allow(missing_docs, reason = "the fields are the names of a user and a role, a password and a permission")]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub enum Change {
    /// Adds a user. The first user must be `root`, and adding it enables authentication. A password has 1 to 72 bytes.
    AddUser { user: String, password: Option<String> },
    /// Deletes a user.
    DeleteUser { user: String },
    /// Sets a user's password of 1 to 72 bytes, and revokes that user's tokens.
    SetPassword { user: String, password: String },
    /// Revokes all profiles and tokens of a user.
    LogOut { user: String },
    /// Gives a role to a user.
    GrantRole { user: String, role: String },
    /// Takes a role from a user.
    RevokeRole { user: String, role: String },
    /// Adds a role without permissions.
    AddRole { role: String },
    /// Deletes a role, and takes it from all users.
    DeleteRole { role: String },
    /// Gives a permission to a role. It replaces any existing permission for the same keys.
    Allow { role: String, permission: Permission },
    /// Takes the permission for exactly these keys from a role.
    Disallow {
        role: String,
        keys: Scope,
        #[serde(default)]
        #[cfg_attr(feature = "openapi", schema(default = "kv"))]
        keyspace: KeyspaceKind,
    },
    /// Enables or disables authentication. Existing users and roles are kept in either case.
    Enable(bool),
}

/// Body of `POST /password`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct PasswordChange {
    /// The caller's current password.
    pub current_password: String,
    /// The new password, of 1 to 72 bytes.
    pub password: String,
}

impl PasswordChange {
    /// Creates a request that replaces `current_password` with `password`.
    pub fn new(current_password: String, password: String) -> Self {
        Self { current_password, password }
    }
}

/// Body of `POST /login`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct TokenRequest {
    /// How long the token is valid: 12 hours by default, and at most 365 days.
    pub ttl: Option<Span>,
}

impl TokenRequest {
    /// Creates a request for a token that is valid for `ttl`, or else for the default time.
    pub fn new(ttl: Option<Duration>) -> Self {
        Self { ttl: ttl.map(Span) }
    }
}

/// Response to `POST /login`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Token {
    /// The token to send as `Authorization: Bearer`. Every node accepts it.
    pub token: String,
    /// How long the token is valid.
    pub ttl: Span,
}

/// Omits the fields, which may include a password.
impl fmt::Debug for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Change")
    }
}

/// Omits the passwords.
impl fmt::Debug for PasswordChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PasswordChange")
    }
}

impl fmt::Display for Access {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::ReadWrite => "read and write",
        })
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Key(key) => write!(f, "the key {key:?}"),
            Self::Prefix(prefix) if prefix.as_bytes().is_empty() => f.write_str("all keys"),
            Self::Prefix(prefix) => write!(f, "the prefix {prefix:?}"),
            Self::Range { start, end: None } => write!(f, "the keys from {start:?} on"),
            Self::Range { start, end: Some(end) } => write!(f, "the keys from {start:?} up to {end:?}"),
        }
    }
}

impl fmt::Display for Permission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} {}{}",
            self.access,
            self.keys,
            if self.keyspace == KeyspaceKind::Ring { " of the ring" } else { "" }
        )
    }
}
