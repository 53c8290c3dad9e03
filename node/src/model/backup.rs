//! The items that a backup consists of.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::users::Users;
use super::{LeaseId, Versioned};

/// A part of a backup. Leases come before their keys. New variants go at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Item {
    /// The last item.
    End,
    /// A name and a value of the replicated configuration.
    Setting(String, String),
    /// All users and roles.
    Users(Users),
    /// A lease.
    Lease {
        /// Its id.
        id: LeaseId,
        /// Its time to live, in milliseconds.
        ttl_ms: u64,
        /// Whether a put with a TTL created it.
        is_of_a_key: bool,
    },
    /// A key. `None` deletes it, which only the history in a snapshot of etcd does.
    Key(Bytes, Option<Versioned>),
}

/// Identifies the content of a backup or an etcd snapshot: the first eight bytes of its checksum.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupId(pub u64);
