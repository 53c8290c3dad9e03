//! The requests that nodes send each other for the ring.

use std::time::Duration;

use bytes::Bytes;
use muster_replication::peers::rpc::{Request, RpcClient};
use muster_ring_core::plan::Report;
use muster_ring_core::quorum::Consistency;
use muster_ring_core::{Attempt, CausalContext, DedupStatus, DedupToken, Horizon, Metadata, NodeNumber, Record};
use muster_store::model::ReadError;
use muster_store::ring::HashBounds;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// The stream type of ring connections.
pub(crate) const RING_STREAM: u8 = 19;

/// Sends [`RingCall`]s to other nodes.
pub(super) type RingCalls = RpcClient<RingCall>;

/// A request to another node. `epoch` is the layout version at which the slot last changed, for example by entering the
/// next step of a move.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum RingCall {
    /// Checks that the connection is alive.
    Ping,
    /// Asks an owner for its copy of a key. If `attempt` is set, the owner also reports whether it has seen that write
    /// before. If `votes` is set, the owner is also asked to vote for this attempt. Each owner votes for only one
    /// attempt of a write, so that retries cannot apply the write twice.
    Read {
        epoch: u64,
        key: Bytes,
        attempt: Option<Attempt>,
        votes: bool,
        /// The digest of the caller's copy. An owner with the same digest responds with [`RingResponse::Same`].
        digest: Option<u64>,
    },
    /// Asks an owner to merge this copy into its own. `horizon` is the sender's tombstone horizon at the time it read
    /// the record.
    ///
    /// `offered` is set if the copy contains a new write. The owner then stores the copy only if the copy supersedes
    /// all of the owner's versions and the write is not a duplicate. Otherwise the owner responds as for
    /// [`Self::Read`].
    Store { horizon: u64, epoch: u64, key: Bytes, record: Record, offered: Option<Attempt> },
    /// Asks an owner for a slot's records after a key. The owner sends none if its digest of the slot equals `digest`.
    Page { epoch: u64, slot: usize, after: Option<Bytes>, digest: u64 },
    /// Compares the records that both nodes own. `digest` is the caller's digest of them.
    Compare { version: u64, node: NodeNumber, digest: u64 },
    /// Asks for the keys in a range and their record digests, unless the range's digest equals `digest`.
    Versions { range: usize, digest: u64 },
    /// Asks an owner for the next keys with a value.
    Keys(KeysQuery),
    /// Asks for a node's progress report on slot moves. If `settled` is set, the report also covers anti-entropy.
    Report { settled: bool },
    /// Asks a member to record a tombstone horizon in its files, if it uses the layout `version`.
    ProposeHorizon { version: u64, timestamp: u64 },
    /// Forwards a client's request to an owner.
    Forward(RingRequest, AttemptInfo),
    /// Asks for the status of the node's repair, which `muster status ring` shows, and for the length of its log.
    RepairStatus {
        /// Whether the caller is stopping, and waits for the leader to archive the ring. Release 6.0 ignores this.
        #[serde(deserialize_with = "muster_replication::appended::or_default")]
        awaits_save: bool,
    },
    /// Asks an owner for the records with these hashes, after a key. The request uses hashes because slot numbers
    /// change when the slots are split.
    Scan { epoch: u64, hashes: HashBounds, after: Option<Bytes> },
    /// Asks a node that has a new id which member its ring files belong to.
    StoredMember,
    /// Asks an owner for a [`DedupToken`].
    Token,
}

/// The part of a key listing that one owner serves.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct KeysQuery {
    /// The version of the caller's layout.
    pub(super) version: u64,
    /// The number of slots in that layout.
    pub(super) slot_count: usize,
    /// The slots whose keys the caller wants.
    pub(super) slots: Vec<usize>,
    pub(super) prefix: Bytes,
    pub(super) after: Option<Bytes>,
    pub(super) limit: usize,
    /// How many bytes of records the caller wants with the keys, or 0 for none. Release 5.0 sends none.
    #[serde(deserialize_with = "muster_replication::appended::or_default")]
    pub(super) record_bytes: usize,
}

/// A client's request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RingRequest {
    /// The key.
    pub key: Bytes,
    /// The write to perform, or `None` for a read.
    pub change: Option<RingChange>,
    /// How many owners must respond.
    pub consistency: Consistency,
    /// How long the client waits.
    pub timeout: Duration,
}

/// The attempt number and layout version that are sent with each attempt to execute a client's request on an owner.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct AttemptInfo {
    /// The [`Attempt::number`].
    pub(super) attempt: u32,
    /// The newest layout version known to the node that received the client's request.
    pub(super) version: u64,
    /// `None` for a read.
    pub(super) tokens: Option<WriteTokens>,
}

/// The tokens that the attempts of a write carry.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct WriteTokens {
    /// The layout version before the first attempt that may take effect.
    pub(super) version: u64,
    pub(super) by_owner: Vec<(NodeNumber, DedupToken)>,
}

impl WriteTokens {
    pub(super) fn of(&self, owner: NodeNumber) -> Option<DedupToken> {
        self.by_owner.iter().find(|(node, _)| *node == owner).map(|(_, token)| *token)
    }
}

/// A write to a ring key: a put or a delete.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RingChange {
    /// A random id that identifies the write. Retries reuse it, so that owners can detect duplicates.
    pub id: u64,
    /// How long ago the write was first sent, or `None` if this is the first attempt.
    pub sent_before: Option<Duration>,
    /// The versions that the client has read and now replaces.
    pub seen: CausalContext,
    /// The new value, or `None` to delete the key.
    pub value: Option<Bytes>,
    /// The content type and the expiry of the value.
    pub metadata: Metadata,
}

/// The response to a [`RingCall`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum RingResponse {
    Pong,
    Copy(Record, DedupStatus),
    Stored,
    /// The slot is in a later epoch. Nothing was changed.
    Later,
    /// The call failed without changing anything.
    Failed(String),
    /// The owner's disk failed during the write, so the record may or may not be stored.
    MaybeStored,
    Page {
        records: Vec<(Bytes, Record)>,
        more: bool,
    },
    /// The digest of each hash range that both nodes own, or `None` if all digests match the caller's.
    Digests(Option<Vec<u64>>),
    /// The keys in the requested range with their record digests, or `None` if the range's digest matches the caller's.
    Versions(Option<Vec<(Bytes, u64)>>),
    /// A page of keys. `moved` lists the slots that have changed since the caller's layout version, for which `keys`
    /// may be incomplete.
    Keys {
        keys: Vec<Bytes>,
        more: bool,
        moved: Vec<usize>,
        /// The records of the first keys.
        #[serde(deserialize_with = "muster_replication::appended::or_default")]
        records: Vec<Record>,
    },
    Report(Report),
    Done(Result<KeyState, RingError>),
    RepairStatus {
        keys: Option<u64>,
        repaired: u64,
        hints: u64,
        compared_ms: Option<u64>,
        /// How many records the node has ever stored as this member, or `None` if it does not know.
        #[serde(deserialize_with = "muster_replication::appended::or_default")]
        log_entries: Option<u64>,
        /// Whether the node has begun to stop. Release 6.0 does not say.
        #[serde(deserialize_with = "muster_replication::appended::or_default")]
        is_stopping: bool,
    },
    /// The owner has the same copy as the caller.
    Same,
    /// The id of the ring and the number of the member, or `None` if the node has no complete ring files. The second
    /// field is the horizon of those files.
    StoredMember(
        Option<(Uuid, NodeNumber)>,
        #[serde(deserialize_with = "muster_replication::appended::or_default")] Horizon,
    ),
    Token(DedupToken),
}

/// The state of a key after a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyState {
    /// The key's record, with all of its concurrent versions.
    pub record: Record,
    /// How many owners are known to store `record`.
    pub copies: usize,
    /// How many owners the key has.
    pub owners: usize,
}

/// Why a request failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum RingError {
    /// Too few owners responded.
    #[error("{0}")]
    TooFew(String),
    /// Too few owners acknowledged a write, but some may have stored it.
    #[error("{0}; the write may take effect later")]
    Unknown(String),
    /// The key has too many concurrent values. The error has no causal context, so that a client cannot overwrite values
    /// that it has not read.
    #[error(
        "the key has {} concurrent values or {} MiB of them; read them with `siblings=all`, and \
         write with the context from that response",
        muster_ring_core::record::MAX_SIBLINGS,
        muster_ring_core::record::MAX_SIBLING_BYTES >> 20
    )]
    TooManySiblings,
    /// The ring does not exist yet, or this node does not know its layout.
    #[error("{0}")]
    NotReady(String),
    /// This cluster has replaced the node's cluster.
    #[error("{}", ReadError::Fenced(*.0))]
    Fenced(Uuid),
    /// The node does not own the key.
    #[error("this node does not own the key")]
    NotOwner,
    /// The key's slot has changed. Holds the layout version of the node that noticed.
    #[error("the key is moving to other owners")]
    Moved(u64),
    /// The disk failed.
    #[error("{0}")]
    Storage(String),
    /// An owner's disk is too full for the write.
    #[error("{0}; reads still work")]
    DiskFull(String),
}

impl Request for RingCall {
    type Response = RingResponse;

    fn ping() -> Self {
        Self::Ping
    }

    fn is_repeatable(&self) -> bool {
        match self {
            // Merging a record twice changes nothing.
            Self::Store { offered, .. } => offered.is_none(),
            Self::Page { .. }
            | Self::Scan { .. }
            | Self::Compare { .. }
            | Self::Versions { .. }
            | Self::ProposeHorizon { .. }
            | Self::Forward(..) => false,
            Self::Ping
            | Self::Read { .. }
            | Self::Keys(_)
            | Self::Report { .. }
            | Self::RepairStatus { .. }
            | Self::StoredMember
            | Self::Token => true,
        }
    }

    fn size_hint(&self) -> usize {
        match self {
            Self::Store { record, .. } => record.size(),
            Self::Forward(RingRequest { change: Some(RingChange { value: Some(value), .. }), .. }, _) => value.len(),
            _ => 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use muster_test_support::formats::Section;

    use super::*;

    #[test]
    fn the_messages_of_the_ring_keep_their_layout() {
        let mut section = Section::new("Messages of the ring");
        section.layout::<RingCall>("stream 19, request").layout::<RingResponse>("stream 19, response");
        section.variants::<CausalContext>().variants::<Consistency>().variants::<DedupStatus>();
        section.variants::<Result<KeyState, RingError>>().variants::<RingError>();
        section.bytes("hash of a key", muster_ring_core::layout::hash_key(Uuid::from_u128(1), b"key").to_be_bytes());
        section.refers_to(&["Dot", "Duration", "Metadata", "Record"]);
        section.assert_reviewed();
    }
}
