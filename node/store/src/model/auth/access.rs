//! The author of a request, and the permissions that a write needs.
//!
//! ```text
//! entry 7   put a          by alice    applied
//! entry 8   delete alice   by root
//! entry 9   put b          by alice    denied, although her node had accepted the request
//! ```
//!
//! A node checks a write before proposing it, which keeps most forbidden writes out of the log. Every replica checks
//! the write again when applying it, and that second check is authoritative.
//!
//! A retry gets the outcome of the first attempt, even if the permissions have changed since.

use std::collections::BTreeSet;

use muster_api::users::{Access, KeyspaceKind};
use serde::{Deserialize, Serialize};

use super::roles::Permission;
use super::users::Users;
use crate::model::{Condition, Keys, LeaseId, Lifetime, Operation, Put, Step, Txn};

/// The sender of a request. New variants go at the end.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Author {
    /// A node acting on its own behalf, for example to clean up after a client. It may do everything.
    Node,
    /// A client without credentials.
    #[default]
    Anonymous,
    /// A client with invalid credentials.
    Unproven,
    /// A client that authenticated as a user, with a password, a token or a profile (a TLS certificate issued for that
    /// user).
    Login {
        /// The user.
        name: String,
        /// The [fingerprint](super::users::fingerprint) of the user's signing key at the time of the login.
        fingerprint: u64,
    },
    /// A client whose certificate has this common name.
    Certificate(String),
}

/// What the author of a request is allowed to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rights<'a> {
    /// Everything: the author is a node or has the role `root`, or authentication is off.
    All,
    /// Only what the roles of the named user allow.
    OfUser(&'a str),
}

/// Why an author may not do something. New variants go at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[allow(missing_docs, reason = "the messages document the variants")]
pub enum AccessError {
    #[error(
        "authentication required; send a user name and password, or a token. For a browser, run `muster dashboard`"
    )]
    Anonymous,
    #[error("authentication failed: wrong user name or password, or invalid or expired token")]
    Unproven,
    #[error("the certificate's common name is not a user")]
    UnknownCertificate,
    #[error("this call needs the role `root`")]
    NotRoot,
    #[error("the user lacks the permission for a key of this request")]
    Keys,
    #[error("the user lacks the permission for a key of the lease {0}")]
    Lease(LeaseId),
}

impl Author {
    /// Returns the name of the user.
    pub fn name(&self) -> Option<&str> {
        match self {
            Self::Node | Self::Anonymous | Self::Unproven => None,
            Self::Login { name, .. } | Self::Certificate(name) => Some(name),
        }
    }

    /// Returns the author's rights under these users and roles.
    ///
    /// # Errors
    /// Fails if authentication is enabled and the author is not a known user with valid credentials.
    pub fn rights(&self, users: &Users) -> Result<Rights<'_>, AccessError> {
        let name = match self {
            _ if !users.enabled => return Ok(Rights::All),
            Self::Node => return Ok(Rights::All),
            Self::Anonymous => return Err(AccessError::Anonymous),
            Self::Login { name, fingerprint } if users.fingerprint(name) == Some(*fingerprint) => name,
            Self::Unproven | Self::Login { .. } => return Err(AccessError::Unproven),
            Self::Certificate(name) if users.users.contains_key(name) => name,
            Self::Certificate(_) => return Err(AccessError::UnknownCertificate),
        };
        Ok(if users.is_root(name) { Rights::All } else { Rights::OfUser(name) })
    }
}

/// The keys and leases that a write needs permission for. A transaction needs the permissions of both branches.
#[derive(Debug, Default)]
pub struct RequiredPermissions {
    keys: Vec<(Access, Keys)>,
    /// The author must be allowed to write all keys of these leases.
    pub(crate) leases: BTreeSet<LeaseId>,
}

impl RequiredPermissions {
    /// Returns the permissions that `operation` needs, or `None` if it requires the role `root`. A conditional write
    /// also needs read permission for its key.
    pub fn for_operation(operation: &Operation) -> Option<Self> {
        let mut needs = Self::default();
        let access =
            |condition: &Condition| if *condition == Condition::Always { Access::Write } else { Access::ReadWrite };
        match operation {
            Operation::Put(put, condition) => needs.add_put(put, access(condition)),
            Operation::Delete(key, condition) => needs.keys.push((access(condition), Keys::One(key.clone()))),
            Operation::FreeLock { key, .. } => needs.keys.push((Access::ReadWrite, Keys::One(key.clone()))),
            Operation::DeletePrefix(prefix) => needs.keys.push((Access::Write, Keys::Prefix(prefix.clone()))),
            Operation::Txn(txn) => needs.add_txn(txn),
            Operation::Grant { .. } => {}
            Operation::Revoke(lease) => needs.leases.extend([lease]),
            Operation::Compact(_) => return None,
        }
        Some(needs)
    }

    /// Returns the key permissions that the author of the write must have.
    pub fn permissions(&self) -> impl Iterator<Item = Permission> {
        self.keys.iter().cloned().map(|(access, keys)| Permission { access, space: KeyspaceKind::Kv, keys })
    }

    fn add_put(&mut self, put: &Put, access: Access) {
        self.keys.push((access, Keys::One(put.key.clone())));
        if let Lifetime::Lease(lease) = put.lifetime {
            self.leases.insert(lease);
        }
    }

    fn add_txn(&mut self, txn: &Txn) {
        self.keys.extend(txn.compares.iter().map(|compare| (Access::Read, compare.keys.clone())));
        for step in txn.then.iter().chain(&txn.otherwise) {
            match step {
                Step::Put(put) => self.add_put(put, Access::Write),
                Step::Increment(increment) => self.keys.push((Access::ReadWrite, Keys::One(increment.key.clone()))),
                Step::Delete(keys) => self.keys.push((Access::Write, keys.clone())),
                Step::Read(query) => self.keys.push((Access::Read, query.keys.clone())),
                Step::Txn(nested) => self.add_txn(nested),
            }
        }
    }
}
