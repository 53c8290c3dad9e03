//! The commands in the replicated log: a user's write, or a change to the cluster itself.
//!
//! ```text
//! Write { command: Kv(Put { .. }),            envelope }   revision 7
//! Write { command: Cluster(Configure { .. }), envelope }   takes no revision
//! ```
//!
//! In the log and on the wire, both kinds are encoded as variants of one enum. New variants go at its end.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use muster_ring_core::LayoutChange;
use serde::{Deserialize, Serialize, Serializer};

use super::auth::users::UserChange;
use super::quota::Owner;
use super::retry::session::WriteId;
use super::{Author, ClusterVersion, Condition, Idempotency, LeaseId, Lifetime, Operation, Put, StoredReads, Txn};

/// One command as it is stored in the replicated log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Write {
    /// The change.
    pub command: Command,
    /// Who sent the command, and how to recognize its retries.
    pub envelope: Envelope,
}

/// The metadata of a write in the log, which tells replicas whether to check permissions and how to detect retries.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(from = "EncodedEnvelope")]
pub enum Envelope {
    /// Replicas neither deduplicate the write nor check permissions.
    Bare,
    /// Replicas check the author's permissions.
    Authored(Origin),
}

/// The sender of a write, and the id by which its retries are recognized.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// The sender of the write.
    pub author: Author,
    /// Identifies retries, so that the write is applied only once.
    pub mark: Option<RetryId>,
    /// Why the write is made. It is stored with the [kept versions](super::kept) of the keys that it changes.
    #[serde(skip)]
    pub message: Option<Arc<str>>,
}

impl Origin {
    /// Returns the cluster version from which a write with this origin may be written to the log.
    pub fn required_version(&self) -> ClusterVersion {
        if self.message.is_some() { ClusterVersion::V9 } else { ClusterVersion::FIRST }
    }

    /// Returns the origin for a write that the node sends again, because it can remedy the `reason` for a rejection.
    ///
    /// Replicas remember the rejection under the client's retry id, so the second attempt needs another one. That id is
    /// derived from the first. If the client retries, the node then repeats both attempts, and neither is applied again.
    pub fn for_second_attempt(self, reason: &str) -> Self {
        let first = match self.mark {
            Some(RetryId::Key(Idempotency { key, digest })) => Some((key, digest)),
            Some(RetryId::Session { id, digest }) => Some((format!("\u{3}{:x}-{}", id.session, id.number), digest)),
            Some(RetryId::NodeSession(_)) | None => None,
        };
        // A client's own idempotency key cannot contain a control character.
        let derive = |(key, digest)| RetryId::Key(Idempotency { key: format!("\u{3}{reason}\u{3}{key}"), digest });
        Self { mark: first.map(derive), ..self }
    }
}

/// An id that all retries of a write share, so that replicas apply the write only once. New variants go at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RetryId {
    /// An idempotency key.
    Key(Idempotency),
    /// The sequence number of the write within a client's session.
    Session {
        /// The session id and the sequence number.
        id: WriteId,
        /// The digest of the request, used to detect a different request with the same number.
        digest: u64,
    },
    /// The sequence number of the write within the receiving node's own session, which is used when the client sent no
    /// session.
    NodeSession(WriteId),
}

/// A change to the keys or to the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(from = "Encoded")]
pub enum Command {
    /// Changes keys.
    Kv(Operation),
    /// Changes the cluster's own data.
    Cluster(ClusterOperation),
}

/// A change to the replicated data other than keys. Only nodes propose these operations.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClusterOperation {
    /// Sets a value of the replicated configuration.
    Configure {
        /// Name of the value.
        name: String,
        /// The value, which has already been validated.
        value: String,
    },
    /// Skips revisions after a recovery, because lost writes may have used them. Also discards the history, which
    /// forces clients that saw a lost write to read all keys again.
    SkipRevisions {
        /// The number of revisions to skip.
        count: u64,
    },
    /// Changes which nodes own which part of the ring. Has no effect if the layout has changed since this change was
    /// planned.
    ChangeLayout {
        /// The change.
        change: LayoutChange,
    },
    /// Expires leases, each in a separate revision.
    Expire {
        /// The term in which the leader decided to expire the leases. If the command ends up in a log entry of another
        /// term, it has no effect.
        term: u64,
        /// The index of the last entry that the leader had applied when it made the decision. Leases that a later entry
        /// granted or renewed do not expire.
        seen: u64,
        /// The leases.
        leases: Vec<LeaseId>,
    },
    /// Renews a lease with a long TTL, or the lease of a key. Renewals of short leases are not written to the log.
    Renew(LeaseId),
    /// Applies these changes to users and roles atomically.
    ChangeUsers(Vec<UserChange>),
    /// Raises the cluster version.
    RaiseVersion(ClusterVersion),
    /// Advances the store's revision to the given number. Has no effect if the store has already reached that revision.
    SkipTo(u64),
    /// Records the leader's wall-clock time (Unix seconds) as the time of the revisions that follow, so that clients
    /// can read the history by time. Lease expiry never depends on this time.
    NoteTime(u64),
    /// Pauses automatic compaction for the given number of milliseconds of log time. During the pause, the age limit
    /// `history_keep` is suspended, and the size limit `history_size` is quadrupled.
    PauseRetention(u64),
    /// Names the run id of the leader's process, for the [`Landmarks`](super::Landmarks). It must be the first write of its
    /// entry.
    IdentifyLeader(u64),
    /// Keeps the last changes of each key under a prefix. Other writes wait while it visits those keys.
    KeepVersions {
        /// The prefix.
        prefix: Bytes,
        /// How many changes to keep. 0 removes the rule.
        versions: u32,
    },
    /// Forgets all kept changes of a key except the latest one.
    PurgeVersions(Bytes),
    /// Forgets the kept changes of each of these keys, if its last change is still the delete at the given revision.
    ForgetDeleted(Vec<(Bytes, u64)>),
}

impl Origin {
    /// The origin of a node's own writes, which need no permission.
    pub const NODE: Self = Self { author: Author::Node, mark: None, message: None };
}

impl Envelope {
    /// Returns the message of the write, if it has one.
    pub fn message(&self) -> Option<&Arc<str>> {
        match self {
            Self::Authored(origin) => origin.message.as_ref(),
            Self::Bare => None,
        }
    }

    /// Returns the envelope of a node's write with an idempotency key.
    pub fn keyed(idempotency: Idempotency) -> Self {
        Self::Authored(Origin { mark: Some(RetryId::Key(idempotency)), ..Origin::NODE })
    }
}

impl From<&Author> for Origin {
    fn from(author: &Author) -> Self {
        Self { author: author.clone(), ..Self::NODE }
    }
}

impl Write {
    /// How the history names the author of an expiry.
    pub const EXPIRY_LABEL: &str = "(lease expired)";

    /// Returns how the history names the author of this write: a user's name, or a label in parentheses. Returns `None`
    /// if the write changes no keys.
    pub fn author_label(&self) -> Option<Cow<'_, str>> {
        Some(match (&self.command, &self.envelope) {
            (Command::Cluster(ClusterOperation::Expire { .. }), _) => Self::EXPIRY_LABEL.into(),
            (Command::Cluster(_), _) | (Command::Kv(Operation::Grant { .. } | Operation::Compact(_)), _) => {
                return None;
            }
            (_, Envelope::Authored(origin)) if origin.author != Author::Node => match origin.author.name() {
                // A user must not pass for one of the labels.
                Some(name) if name.starts_with(['(', '"']) => format!("{name:?}").into(),
                name => name.unwrap_or("(anonymous)").into(),
            },
            _ => "(muster)".into(),
        })
    }
}

impl From<Operation> for Write {
    fn from(operation: Operation) -> Self {
        Self { command: Command::Kv(operation), envelope: Envelope::Bare }
    }
}

impl From<ClusterOperation> for Write {
    fn from(operation: ClusterOperation) -> Self {
        Self { command: Command::Cluster(operation), envelope: Envelope::Bare }
    }
}

impl Command {
    /// Returns the cluster version from which the command may be written to the log.
    pub fn required_version(&self) -> ClusterVersion {
        match self {
            Self::Cluster(
                ClusterOperation::KeepVersions { .. }
                | ClusterOperation::PurgeVersions(_)
                | ClusterOperation::ForgetDeleted(_),
            ) => ClusterVersion::V9,
            Self::Cluster(ClusterOperation::ChangeUsers(changes)) => {
                changes.iter().map(UserChange::required_version).max().unwrap_or(ClusterVersion::FIRST)
            }
            Self::Kv(Operation::FreeLock { .. }) => ClusterVersion::V9,
            Self::Kv(_) | Self::Cluster(_) => ClusterVersion::FIRST,
        }
    }

    /// Returns whether the command may visit any number of keys, so that it is applied in several batches.
    pub fn may_visit_many_keys(&self) -> bool {
        match self {
            Self::Kv(operation) => operation.may_delete_many_keys(),
            Self::Cluster(operation) => {
                matches!(operation, ClusterOperation::KeepVersions { .. } | ClusterOperation::ForgetDeleted(_))
            }
        }
    }

    /// Returns the stored data that applying the command reads; see `Operation::data_read_when_applied`.
    pub fn data_read_when_applied(&self) -> StoredReads<'_> {
        match self {
            Self::Kv(operation) => operation.data_read_when_applied(),
            Self::Cluster(_) => StoredReads::default(),
        }
    }

    /// Returns the total size of the keys, values and other variable-length data in the command.
    pub fn size(&self) -> usize {
        match self {
            Self::Kv(Operation::Put(put, _)) => put.size(),
            Self::Kv(Operation::Delete(key, _) | Operation::DeletePrefix(key) | Operation::FreeLock { key, .. }) => {
                key.len()
            }
            Self::Kv(Operation::Txn(txn)) => txn.size(),
            Self::Cluster(ClusterOperation::Configure { name, value }) => name.len() + value.len(),
            Self::Cluster(ClusterOperation::ForgetDeleted(deletes)) => deletes.iter().map(|(key, _)| key.len()).sum(),
            Self::Kv(_) | Self::Cluster(_) => 0,
        }
    }
}

/// The encoded form of a [`Command`]. The order of the variants is part of the format. The type parameter lets
/// `PlainPut`, the most frequent command, borrow its bytes for encoding instead of cloning them.
#[derive(Serialize, Deserialize)]
enum Encoded<B = Bytes> {
    PlainPut { key: B, value: B, content_type: Option<B>, condition: Condition },
    Delete(Bytes, Condition),
    DeletePrefix(Bytes),
    Configure { name: String, value: String },
    SkipRevisions { count: u64 },
    ChangeLayout { change: LayoutChange },
    Put(Put, Condition),
    Txn(Arc<Txn>),
    Grant { id: Option<LeaseId>, ttl_ms: u64, owner: Owner },
    Revoke(LeaseId),
    Compact(u64),
    Expire { term: u64, seen: u64, leases: Vec<LeaseId> },
    Renew(LeaseId),
    ChangeUsers(Vec<UserChange>),
    RaiseVersion(ClusterVersion),
    SkipTo(u64),
    NoteTime(u64),
    PauseRetention(u64),
    IdentifyLeader(u64),
    KeepVersions { prefix: Bytes, versions: u32 },
    PurgeVersions(Bytes),
    ForgetDeleted(Vec<(Bytes, u64)>),
    FreeLock { key: Bytes, token: u64 },
}

impl From<Encoded> for Command {
    fn from(encoded: Encoded) -> Self {
        match encoded {
            Encoded::PlainPut { key, value, content_type, condition } => {
                Self::Kv(Operation::Put(Put { content_type, ..Put::new(key, value) }, condition))
            }
            Encoded::Put(put, condition) => Self::Kv(Operation::Put(put, condition)),
            Encoded::Delete(key, condition) => Self::Kv(Operation::Delete(key, condition)),
            Encoded::DeletePrefix(prefix) => Self::Kv(Operation::DeletePrefix(prefix)),
            Encoded::Txn(txn) => Self::Kv(Operation::Txn(txn)),
            Encoded::Grant { id, ttl_ms, owner } => Self::Kv(Operation::Grant { id, ttl_ms, owner }),
            Encoded::Revoke(lease) => Self::Kv(Operation::Revoke(lease)),
            Encoded::FreeLock { key, token } => Self::Kv(Operation::FreeLock { key, token }),
            Encoded::Compact(revision) => Self::Kv(Operation::Compact(revision)),
            Encoded::Configure { name, value } => Self::Cluster(ClusterOperation::Configure { name, value }),
            Encoded::SkipRevisions { count } => Self::Cluster(ClusterOperation::SkipRevisions { count }),
            Encoded::ChangeLayout { change } => Self::Cluster(ClusterOperation::ChangeLayout { change }),
            Encoded::Expire { term, seen, leases } => Self::Cluster(ClusterOperation::Expire { term, seen, leases }),
            Encoded::ChangeUsers(changes) => Self::Cluster(ClusterOperation::ChangeUsers(changes)),
            Encoded::Renew(lease) => Self::Cluster(ClusterOperation::Renew(lease)),
            Encoded::RaiseVersion(version) => Self::Cluster(ClusterOperation::RaiseVersion(version)),
            Encoded::SkipTo(revision) => Self::Cluster(ClusterOperation::SkipTo(revision)),
            Encoded::NoteTime(second) => Self::Cluster(ClusterOperation::NoteTime(second)),
            Encoded::PauseRetention(ms) => Self::Cluster(ClusterOperation::PauseRetention(ms)),
            Encoded::IdentifyLeader(run_id) => Self::Cluster(ClusterOperation::IdentifyLeader(run_id)),
            Encoded::KeepVersions { prefix, versions } => {
                Self::Cluster(ClusterOperation::KeepVersions { prefix, versions })
            }
            Encoded::PurgeVersions(key) => Self::Cluster(ClusterOperation::PurgeVersions(key)),
            Encoded::ForgetDeleted(deletes) => Self::Cluster(ClusterOperation::ForgetDeleted(deletes)),
        }
    }
}

impl Serialize for Command {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Encoded::from(self).serialize(serializer)
    }
}

impl<'a> From<&'a Command> for Encoded<&'a Bytes> {
    fn from(command: &'a Command) -> Self {
        if let Command::Kv(Operation::Put(put, condition)) = command
            && let Put { key, value: Some(value), content_type, lifetime: Lifetime::Unlimited } = put
        {
            return Self::PlainPut { key, value, content_type: content_type.as_ref(), condition: condition.clone() };
        }
        match command.clone() {
            Command::Kv(Operation::Put(put, condition)) => Self::Put(put, condition),
            Command::Kv(Operation::Delete(key, condition)) => Self::Delete(key, condition),
            Command::Kv(Operation::DeletePrefix(prefix)) => Self::DeletePrefix(prefix),
            Command::Kv(Operation::Txn(txn)) => Self::Txn(txn),
            Command::Kv(Operation::Grant { id, ttl_ms, owner }) => Self::Grant { id, ttl_ms, owner },
            Command::Kv(Operation::Revoke(lease)) => Self::Revoke(lease),
            Command::Kv(Operation::FreeLock { key, token }) => Self::FreeLock { key, token },
            Command::Kv(Operation::Compact(revision)) => Self::Compact(revision),
            Command::Cluster(ClusterOperation::Configure { name, value }) => Self::Configure { name, value },
            Command::Cluster(ClusterOperation::SkipRevisions { count }) => Self::SkipRevisions { count },
            Command::Cluster(ClusterOperation::ChangeLayout { change }) => Self::ChangeLayout { change },
            Command::Cluster(ClusterOperation::Expire { term, seen, leases }) => Self::Expire { term, seen, leases },
            Command::Cluster(ClusterOperation::ChangeUsers(changes)) => Self::ChangeUsers(changes),
            Command::Cluster(ClusterOperation::Renew(lease)) => Self::Renew(lease),
            Command::Cluster(ClusterOperation::RaiseVersion(version)) => Self::RaiseVersion(version),
            Command::Cluster(ClusterOperation::SkipTo(revision)) => Self::SkipTo(revision),
            Command::Cluster(ClusterOperation::NoteTime(second)) => Self::NoteTime(second),
            Command::Cluster(ClusterOperation::PauseRetention(ms)) => Self::PauseRetention(ms),
            Command::Cluster(ClusterOperation::IdentifyLeader(run_id)) => Self::IdentifyLeader(run_id),
            Command::Cluster(ClusterOperation::KeepVersions { prefix, versions }) => {
                Self::KeepVersions { prefix, versions }
            }
            Command::Cluster(ClusterOperation::PurgeVersions(key)) => Self::PurgeVersions(key),
            Command::Cluster(ClusterOperation::ForgetDeleted(deletes)) => Self::ForgetDeleted(deletes),
        }
    }
}

/// The encoded form of an [`Envelope`]. New variants go at the end. Both forms of an origin are decoded into one, so that no
/// code can overlook the author of a write with a message.
#[derive(Serialize, Deserialize)]
#[serde(rename = "Envelope")]
enum EncodedEnvelope<O = Origin, M = Arc<str>> {
    Bare,
    Authored(O),
    WithMessage(O, M),
}

impl From<EncodedEnvelope> for Envelope {
    fn from(encoded: EncodedEnvelope) -> Self {
        match encoded {
            EncodedEnvelope::Bare => Self::Bare,
            EncodedEnvelope::Authored(origin) => Self::Authored(origin),
            EncodedEnvelope::WithMessage(origin, message) => {
                Self::Authored(Origin { message: Some(message), ..origin })
            }
        }
    }
}

impl Serialize for Envelope {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let encoded = match self {
            Self::Bare => EncodedEnvelope::Bare,
            Self::Authored(origin @ Origin { message: None, .. }) => EncodedEnvelope::Authored(origin),
            Self::Authored(origin @ Origin { message: Some(message), .. }) => {
                EncodedEnvelope::WithMessage(origin, message)
            }
        };
        encoded.serialize(serializer)
    }
}
