//! The requests that nodes send each other for the ring.

use std::time::Duration;

use bytes::Bytes;
use muster_ring_core::plan::Report;
use muster_ring_core::quorum::Consistency;
use muster_ring_core::{Attempt, Metadata, NodeNumber, Recall, Record, Seen};
use serde::{Deserialize, Serialize};

use crate::peers::rpc::{Request, RpcClient};
use crate::storage::ring::Hashes;

/// The kind of the connections.
pub(crate) const RING_STREAM: u8 = 19;

/// Sends [`RingCall`]s to other nodes.
pub(super) type RingCalls = RpcClient<RingCall>;

/// A request to another node. `epoch` is the version of the layout in which the slot's present step began.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum RingCall {
    /// Asks for a sign of life.
    Ping,
    /// Asks an owner for its copy of a key. With `attempt`, the owner also says whether it recalls that write.
    /// With `votes`, it is also asked to vote for the attempt.
    Read {
        epoch: u64,
        key: Bytes,
        attempt: Option<Attempt>,
        votes: bool,
        /// The digest of the caller's copy. An owner whose copy has the same digest answers [`RingAnswer::Same`].
        digest: Option<u64>,
    },
    /// Asks an owner to merge this copy into its own. `horizon` is that of the sender's layout when it read the record.
    ///
    /// `offered`: the copy has a new write. The owner stores it only if it covers everything that the owner has, and if the
    /// write is new there. Otherwise it answers as it does to [`Self::Read`].
    Store { horizon: u64, epoch: u64, key: Bytes, record: Record, offered: Option<Attempt> },
    /// Asks an owner for the records of a slot, after a key. It sends none if all of them together have this digest.
    Page { epoch: u64, slot: usize, after: Option<Bytes>, digest: u64 },
    /// Asks whether the records that both nodes own are the same. `digest` covers those of the caller.
    Compare { version: u64, node: NodeNumber, digest: u64 },
    /// Asks for the keys in a range, and for the digests of their records, unless they have this digest together.
    Versions { range: usize, digest: u64 },
    /// Asks an owner for the next keys with a value.
    Keys(KeysQuery),
    /// Asks how far a node has come with its moves. `settled`: also with its comparisons.
    Report { settled: bool },
    /// A client's request, for an owner to carry out.
    Forward(RingRequest, Try),
    /// Asks for the status of the node's repair, which `muster ring` shows.
    RepairStatus,
    /// Asks an owner for the records with these hashes, after a key. Unlike the number of a slot, hashes keep their
    /// meaning when the slots are split. Since release 3.8.
    Scan { epoch: u64, hashes: Hashes, after: Option<Bytes> },
}

/// The part of a listing that one owner answers.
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
}

/// A client's request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RingRequest {
    /// The key.
    pub(crate) key: Bytes,
    /// `None`: a read.
    pub(crate) change: Option<RingChange>,
    /// How many owners have to answer.
    pub(crate) consistency: Consistency,
    /// How long the client waits.
    pub(crate) timeout: Duration,
}

/// The node that received a client's request sends this along each time it asks an owner.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Try {
    /// The [`Attempt::number`].
    pub(super) attempt: u32,
    /// The latest version of the layout that the node has heard of.
    pub(super) version: u64,
}

/// A change of a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RingChange {
    /// Chosen at random, and the same when the change is sent again.
    pub(crate) id: u64,
    /// How long ago it was first sent; `None`: it is new.
    pub(crate) sent_before: Option<Duration>,
    /// The versions that the client has read and now replaces.
    pub(crate) seen: Seen,
    /// `None` deletes the key.
    pub(crate) value: Option<Bytes>,
    /// The content type and the expiry of the value.
    pub(crate) metadata: Metadata,
}

/// The answer to a [`RingCall`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum RingAnswer {
    Pong,
    Copy(Record, Recall),
    Stored,
    /// The slot has moved on. Nothing was done.
    Later,
    /// The node could not do it, and has done nothing.
    Failed(String),
    /// The disk failed while it stored the copy.
    MaybeStored,
    Page {
        records: Vec<(Bytes, Record)>,
        more: bool,
    },
    /// The digest of each range that both nodes own; `None`: all are the same.
    Digests(Option<Vec<u64>>),
    /// `None`: all are the same.
    Versions(Option<Vec<(Bytes, u64)>>),
    /// `moved`: slots that have taken a step since the caller's layout. Some of their keys may be missing.
    Keys {
        keys: Vec<Bytes>,
        more: bool,
        moved: Vec<usize>,
    },
    Report(Report),
    Done(Result<Found, RingError>),
    RepairStatus {
        keys: Option<u64>,
        repaired: u64,
        hints: u64,
        compared_ms: Option<u64>,
    },
    /// The owner has the same copy as the caller.
    Same,
}

/// A key after a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Found {
    /// Its versions.
    pub(crate) record: Record,
    /// How many owners certainly have them.
    pub(crate) copies: usize,
    /// How many owners the key has.
    pub(crate) owners: usize,
}

/// Why a request failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub(crate) enum RingError {
    /// Too few owners have answered.
    #[error("{0}")]
    TooFew(String),
    /// Too few owners have answered a write, but some owners may have stored it.
    #[error("{0}; the write may take effect later")]
    Unknown(String),
    /// The key has too many concurrent values. Release 3.5 expects a `context`. It stays empty, because the client has
    /// not seen these values.
    #[error(
        "the key has {} concurrent values or {} MiB of them; read them with `siblings=all`, and write with the context of that answer",
        muster_ring_core::record::MAX_SIBLINGS,
        muster_ring_core::record::MAX_SIBLING_BYTES >> 20
    )]
    TooManySiblings { context: String },
    /// The ring is not laid out yet, or this node does not know the layout.
    #[error("{0}")]
    NotReady(String),
    /// The node does not own the key.
    #[error("this node does not own the key")]
    NotOwner,
    /// The key's slot has moved on, as this version of the layout shows.
    #[error("the key is moving to other owners")]
    Moved(u64),
    /// The disk failed.
    #[error("{0}")]
    Storage(String),
    /// An owner takes no new values. Since release 3.6.
    #[error("{0}; reads and deletes still work")]
    DiskFull(String),
}

impl Request for RingCall {
    type Response = RingAnswer;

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
            | Self::Forward(..) => false,
            Self::Ping | Self::Read { .. } | Self::Keys(_) | Self::Report { .. } | Self::RepairStatus => true,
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
