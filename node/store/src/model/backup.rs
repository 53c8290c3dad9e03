//! The items that a backup consists of.

use bytes::Bytes;
use muster_api::backup::Summary;
use serde::{Deserialize, Serialize};

use super::auth::users::Users;
use super::kept::{KeepRules, KeptList};
use super::{ClusterVersion, LeaseId, Versioned};

/// A part of a backup. Leases come first, then kept lists, keys and kept versions. New variants go at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Item {
    /// Marks the end of the backup.
    End,
    /// A name and a value of the replicated configuration.
    Setting(String, String),
    /// All users and roles.
    Users(Users),
    /// A lease.
    Lease {
        /// The lease id.
        id: LeaseId,
        /// The time to live, in milliseconds.
        ttl_ms: u64,
        /// Whether the lease was created implicitly by a put with a TTL, for that key alone.
        is_key_ttl: bool,
    },
    /// A key and its value. A value of `None` deletes the key, which happens only when replaying the history in an etcd
    /// snapshot.
    Key(Bytes, Option<KeyRecord>),
    /// The rules for kept versions, if there are any.
    KeepRules(KeepRules),
    /// A key and the list of its kept changes.
    KeptList(Bytes, KeptList),
    /// Follows a key whose current value is the last change in its kept list, so that the value is stored only once.
    KeptCurrent {
        /// The message of the write.
        message: Option<String>,
    },
    /// Any other change in a kept list.
    KeptVersion {
        /// The key.
        key: Bytes,
        /// The revision of the change.
        revision: u64,
        /// The key after the change, or `None` for a delete.
        record: Option<KeyRecord>,
        /// The message of the write.
        message: Option<String>,
    },
    /// The cluster version that the other items need, although an earlier release could decode them. That release fails
    /// on this item. Users with the built-in role `operator` need it.
    Version(ClusterVersion),
}

/// The order of the keys among the items of a restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyOrder {
    /// Each key comes once, in ascending order, as in Muster's backups.
    Sorted,
    /// The items are changes, and the last change of a key counts, as in etcd's snapshots.
    History,
}

/// A key's value and metadata in a backup. It is separate from [`Versioned`], so that a new field there cannot change
/// the format of backups.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyRecord {
    /// The bytes of the value.
    pub value: Bytes,
    /// The `Content-Type` that the value was written with.
    pub content_type: Option<Bytes>,
    /// The revision that created the key.
    pub create_revision: u64,
    /// The revision that last modified the key.
    pub modify_revision: u64,
    /// The number of writes to the key since it was created.
    pub version: u64,
    /// The lease that the key is attached to.
    pub lease: Option<LeaseId>,
}

impl From<Versioned> for KeyRecord {
    fn from(Versioned { value, content_type, create_revision, modify_revision, version, lease }: Versioned) -> Self {
        Self { value, content_type, create_revision, modify_revision, version, lease }
    }
}

impl Item {
    /// Returns the cluster version that a cluster with this item must have. Otherwise a node of an earlier release could
    /// join it, and diverge.
    pub fn required_version(&self) -> ClusterVersion {
        match self {
            Self::KeepRules(_) | Self::KeptList(..) | Self::KeptCurrent { .. } | Self::KeptVersion { .. } => {
                ClusterVersion::V9
            }
            Self::Version(version) => *version,
            Self::End | Self::Setting(..) | Self::Users(_) | Self::Lease { .. } | Self::Key(..) => {
                ClusterVersion::FIRST
            }
        }
    }

    /// Adds this item to the counts of `summary`.
    pub fn count_in(&self, summary: &mut Summary) {
        match self {
            Self::Key(..) => summary.keys += 1,
            Self::Lease { .. } => summary.leases += 1,
            Self::Users(users) => summary.users = users.users.len() as u64,
            Self::Setting(..)
            | Self::End
            | Self::KeepRules(_)
            | Self::KeptList(..)
            | Self::KeptCurrent { .. }
            | Self::KeptVersion { .. }
            | Self::Version(_) => {}
        }
    }
}

/// Identifies a restore by its source file and start time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreId {
    /// The first eight bytes of the checksum of the backup or etcd snapshot.
    pub checksum: u64,
    /// Whether the restored data includes the ring.
    pub has_ring: bool,
    /// Whether the restored cluster is independent of the cluster that made the backup, instead of replacing it.
    pub is_clone: bool,
    /// When the restore began, in seconds since 1970.
    pub time: u64,
}

impl RestoreId {
    /// Returns whether both restores have produced the same data.
    pub fn has_same_data(self, other: Self) -> bool {
        (self.checksum, self.has_ring, self.is_clone) == (other.checksum, other.has_ring, other.is_clone)
    }
}
