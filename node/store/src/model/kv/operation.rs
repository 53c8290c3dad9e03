//! Writes and their outcomes.

use std::sync::Arc;

use bytes::Bytes;
use muster_api::users::Access;
use muster_api::versions::MAX_RULES;
use serde::{Deserialize, Serialize};

use crate::model::auth::users::UserError;
use crate::model::quota::{MAX_LEASES, Owner};
use crate::model::{AccessError, IncrementError, Keys, LeaseId, Step, Txn};

/// The maximum number of bytes of existing values that applying one write may read. The limit exists because applying a
/// write blocks all other writes. A separate limit of the same size covers the key ranges that a transaction's
/// conditions scan. Nodes reserve enough disk space to copy this many bytes.
pub const MAX_STORED_BYTES: usize = 16 << 20;

/// The stored data that applying an operation may read, in either branch of a transaction. Even a small operation can
/// read a lot of data.
#[derive(Debug, Default)]
pub struct StoredReads<'a> {
    /// The keys of puts that reuse the stored value (`ignore_value`). Each replica reads these values and writes them
    /// again.
    pub copied: Vec<&'a Bytes>,
    /// The keys whose values a condition compares with `<` or `>`.
    pub(crate) compared: Vec<&'a Bytes>,
    /// The key ranges and prefixes that the conditions of a transaction scan.
    pub ranges: Vec<&'a Keys>,
}

impl<'a> StoredReads<'a> {
    /// Returns whether the operation reads no stored values and scans no ranges.
    pub fn is_empty(&self) -> bool {
        self.copied.is_empty() && self.compared.is_empty() && self.ranges.is_empty()
    }

    /// Returns the keys whose values count against [`MAX_STORED_BYTES`].
    pub fn keys_whose_values_are_read(&self) -> impl Iterator<Item = &'a Bytes> {
        self.copied.iter().chain(&self.compared).copied()
    }

    fn add_put(&mut self, put: &'a Put) {
        if put.value.is_none() {
            self.copied.push(&put.key);
        }
    }

    fn add_txn(&mut self, txn: &'a Txn) {
        for compare in &txn.compares {
            match &compare.keys {
                Keys::One(key) if compare.compares_value_order() => self.compared.push(key),
                Keys::One(_) => {}
                range => self.ranges.push(range),
            }
        }
        for step in txn.then.iter().chain(&txn.otherwise) {
            match step {
                Step::Put(put) => self.add_put(put),
                Step::Txn(nested) => self.add_txn(nested),
                // An increment reads only a few bytes.
                Step::Delete(_) | Step::Read(_) | Step::Increment(_) => {}
            }
        }
    }
}

/// A user's write. It creates one new revision if it changes any key, and none otherwise.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Operation {
    /// Sets a key if the condition holds.
    Put(Put, Condition),
    /// Removes a key if the condition holds.
    Delete(Bytes, Condition),
    /// Removes every key with this prefix. An empty prefix removes all keys.
    DeletePrefix(Bytes),
    /// Runs a transaction, which must have passed [`Txn::validate`].
    Txn(Arc<Txn>),
    /// Creates a lease.
    Grant {
        /// The lease id, or `None` to have one assigned.
        id: Option<LeaseId>,
        /// The time to live, in milliseconds.
        ttl_ms: u64,
        /// Who is charged for the lease.
        owner: Owner,
    },
    /// Revokes a lease and deletes its keys.
    Revoke(LeaseId),
    /// Drops the history before this revision.
    Compact(u64),
    /// Deletes a key of a lock. An operator needs no permission for that key.
    FreeLock {
        /// The key of a holder or a waiter.
        key: Bytes,
        /// The create revision that the key must have.
        token: u64,
    },
}

/// The new content of a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Put {
    /// The key.
    pub key: Bytes,
    /// The new value. If it is `None`, the key must exist, and keeps its value and content type.
    pub value: Option<Bytes>,
    /// The `Content-Type` for reads.
    pub content_type: Option<Bytes>,
    /// When the key expires.
    pub lifetime: Lifetime,
}

/// When a key expires.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Lifetime {
    /// The key never expires.
    #[default]
    Unlimited,
    /// The key expires together with the given lease, which must exist.
    Lease(LeaseId),
    /// The key expires the given number of milliseconds after the write. The key gets a lease of its own.
    Ttl(u64),
    /// The key keeps its current lease, if any. The key must exist.
    Unchanged,
}

impl Put {
    /// Creates a put without a content type or an expiry.
    pub fn new(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Self { key: key.into(), value: Some(value.into()), content_type: None, lifetime: Lifetime::Unlimited }
    }

    /// Returns the size of the key and the value in bytes.
    pub(crate) fn size(&self) -> usize {
        self.key.len() + self.value.as_ref().map_or(0, Bytes::len)
    }
}

impl From<Put> for Operation {
    fn from(put: Put) -> Self {
        Self::Put(put, Condition::Always)
    }
}

impl Operation {
    /// Returns whether the operation reads or writes, and its first key or range. Used to label the request in
    /// statistics and in the slow request log.
    pub fn access_kind_and_first_key_range(&self) -> Option<(Access, Keys)> {
        Some(match self {
            Self::Put(Put { key, .. }, _) | Self::Delete(key, _) | Self::FreeLock { key, .. } => {
                (Access::Write, Keys::One(key.clone()))
            }
            Self::DeletePrefix(prefix) => (Access::Write, Keys::Prefix(prefix.clone())),
            Self::Txn(txn) => (if txn.is_read_only() { Access::Read } else { Access::Write }, txn.first_key_range()?),
            Self::Grant { .. } | Self::Revoke(_) | Self::Compact(_) => return None,
        })
    }

    /// Returns whether the operation is refused on a full disk. Deletes and compactions are always allowed, because
    /// they free space.
    pub fn needs_disk_space(&self) -> bool {
        match self {
            Self::Put(..) | Self::Grant { .. } => true,
            Self::Txn(txn) => txn.any_step(&|step| step.stored_key().is_some()),
            Self::Delete(..) | Self::DeletePrefix(_) | Self::Revoke(_) | Self::Compact(_) | Self::FreeLock { .. } => {
                false
            }
        }
    }

    /// Returns the stored data that applying the operation reads, apart from the keys that it deletes.
    pub(crate) fn data_read_when_applied(&self) -> StoredReads<'_> {
        let mut reads = StoredReads::default();
        match self {
            Self::Put(put, _) => reads.add_put(put),
            Self::Txn(txn) => reads.add_txn(txn),
            Self::Delete(..)
            | Self::DeletePrefix(_)
            | Self::Grant { .. }
            | Self::Revoke(_)
            | Self::Compact(_)
            | Self::FreeLock { .. } => {}
        }
        reads
    }

    /// Returns whether the operation deletes a range, or the keys of a lease.
    pub fn may_delete_many_keys(&self) -> bool {
        match self {
            Self::DeletePrefix(_) | Self::Revoke(_) => true,
            Self::Txn(txn) => txn.any_step(&|step| matches!(step, Step::Delete(Keys::Prefix(_) | Keys::Range { .. }))),
            Self::Put(..) | Self::Delete(..) | Self::Grant { .. } | Self::Compact(_) | Self::FreeLock { .. } => false,
        }
    }

    /// Returns whether applying the operation may take much longer than its size suggests.
    pub fn may_be_slow_to_apply(&self) -> bool {
        match self {
            Self::DeletePrefix(_) | Self::Revoke(_) | Self::Compact(_) => true,
            Self::Txn(_) => self.may_delete_many_keys() || !self.data_read_when_applied().is_empty(),
            // A put without a value copies the stored value, which may be large.
            Self::Put(put, _) => put.value.is_none(),
            Self::Delete(..) | Self::Grant { .. } | Self::FreeLock { .. } => false,
        }
    }
}

/// A condition on a key, from HTTP's `If-Match` and `If-None-Match`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Condition {
    /// No condition.
    #[default]
    Always,
    /// `If-Match: *`
    Exists,
    /// `If-None-Match: *`
    Absent,
    /// `If-Match: "5", "7"`: the modify revision is one of these. An empty list never holds.
    ModifiedAt(Vec<u64>),
    /// `If-None-Match: "5", "7"`: the modify revision is none of these, or the key is absent.
    NotModifiedAt(Vec<u64>),
}

impl Condition {
    /// Returns whether the condition holds for a key with the modify revision `current`, which is `None` for an absent
    /// key.
    pub(crate) fn is_satisfied_by(&self, current: Option<u64>) -> bool {
        match self {
            Self::Always => true,
            Self::Exists => current.is_some(),
            Self::Absent => current.is_none(),
            Self::ModifiedAt(revisions) => revisions.contains(&current.unwrap_or(0)),
            Self::NotModifiedAt(revisions) => !revisions.contains(&current.unwrap_or(0)),
        }
    }
}

/// Identifies the retries of a write.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Idempotency {
    /// The caller's `Idempotency-Key`.
    pub key: String,
    /// The digest of the request, used to detect a different request with the same key.
    pub digest: u64,
}

/// The result of a [`Write`](crate::model::Write). Each `revision` is the revision that the write created, or the
/// store's current revision if the write changed nothing.
///
/// Variants are encoded by their index, so new variants go at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// A put was applied.
    Put {
        /// The revision of this write.
        revision: u64,
        /// Whether the key was absent.
        created: bool,
    },
    /// A delete was applied.
    Deleted {
        /// The revision of this write.
        revision: u64,
        /// Whether the key existed.
        existed: bool,
    },
    /// A prefix delete was applied, or a lease was revoked.
    PrefixDeleted {
        /// The revision of this write.
        revision: u64,
        /// The number of deleted keys.
        deleted: u64,
    },
    /// A cluster operation or a compaction was applied. Neither creates a revision.
    Configured,
    /// The condition did not hold; nothing changed.
    ConditionFailed {
        /// The key's modify revision, if the key exists.
        current: Option<u64>,
    },
    /// The idempotency key or sequence number was already used by a different request, or the client has already
    /// declared that it will not retry this write; nothing changed.
    IdempotencyMismatch,
    /// A transaction was applied. The outcome does not contain the results of the transaction's reads. The node that
    /// serves the client reads those from the history afterwards.
    Txn {
        /// The revision of this write.
        revision: u64,
        /// The branches that the transaction took; see [`Txn::choose_branches`].
        path: Vec<bool>,
        /// One number for each step that ran; see [`TxnOutcome::numbers`](crate::model::TxnOutcome::numbers).
        numbers: Vec<u64>,
    },
    /// A lease was created.
    Granted(LeaseId),
    /// The write was rejected; nothing changed.
    Rejected(Rejection),
    /// The session has expired or belongs to another user, or the sessions take too much memory; nothing changed.
    UnknownSession,
    /// A purge has forgotten this many kept changes.
    Purged(u64),
}

impl Outcome {
    /// Returns whether the client is told to retry. Such an outcome is not recorded, so the retry is decided anew.
    pub(crate) fn is_transient(&self) -> bool {
        *self == Self::Rejected(Rejection::TooManyLeases)
    }
}

/// Why a request is not valid for the current state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Rejection {
    /// The lease does not exist.
    #[error("lease {0} not found: it has expired, was revoked, or was never granted")]
    NoLease(LeaseId),
    /// A lease with this id exists.
    #[error("the lease {0} already exists")]
    LeaseExists(LeaseId),
    /// The put asks to reuse the key's current value or lease, but the key does not exist.
    #[error("key not found")]
    NoKey,
    /// The history no longer has the revision.
    #[error("the history no longer has this revision; the oldest one that is available is {oldest}")]
    Compacted {
        /// The oldest revision for which the request works.
        oldest: u64,
    },
    /// The store has not reached the revision yet.
    #[error("this revision is in the future; the store is at revision {latest}")]
    Future {
        /// The revision of the store.
        latest: u64,
    },
    /// The write would read more than [`MAX_STORED_BYTES`].
    #[error(
        "transaction reads too much stored data; split it or use narrower key ranges. Limits per transaction: 16 MiB \
         scanned by conditions, and 16 MiB of existing values loaded by `ignore_value` puts and by < or > comparisons"
    )]
    TooManyKeys,
    /// The lease was created for the TTL of a single key.
    #[error("the lease {0} belongs to a key with a TTL; grant a lease for keys that should expire together")]
    LeaseOfAKey(LeaseId),
    /// A change to users or roles is not possible.
    #[error(transparent)]
    Users(UserError),
    /// The author may not make the request.
    #[error(transparent)]
    Denied(AccessError),
    /// An increment of a transaction is not possible.
    #[error("cannot increment a key: {error}")]
    Increment {
        /// Whether the transaction's conditions held.
        succeeded: bool,
        /// The index of the increment in [`Txn::executed_steps`].
        step: usize,
        /// The reason.
        error: IncrementError,
    },
    /// The client has used up its part of [`MAX_LEASES`].
    #[error(
        "too many leases: a cluster holds at most {MAX_LEASES}; revoke some, attach several keys to one lease, or give \
         the keys a TTL instead"
    )]
    TooManyLeases,
    /// The rule to remove does not exist.
    #[error("there is no rule for exactly this prefix")]
    NoKeepRule,
    /// The cluster has [`MAX_RULES`] rules already.
    #[error("too many rules: a cluster has at most {MAX_RULES}; remove one, or use a shorter prefix")]
    TooManyKeepRules,
}

/// The result of a successful write to the keyspace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Written {
    /// The revision that the write created, or the store's current revision if it changed nothing.
    pub revision: u64,
    /// The number of keys that the write replaced or deleted.
    pub existed: u64,
}
