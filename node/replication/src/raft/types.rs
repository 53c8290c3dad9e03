//! The types that openraft is instantiated with: node ids, log entries and their results.
//!
//! Leader ids work as in the Raft paper. There is at most one leader per term, so a term identifies its leader and can
//! serve as a fencing token.

use std::fmt;
use std::sync::{Arc, LazyLock};

use muster_store::model::{Outcome, Position, Write};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use uuid::Uuid;

#[cfg(simulated)]
type Runtime = super::simulated::Runtime;
#[cfg(not(simulated))]
type Runtime = openraft::impls::TokioRuntime;

openraft::declare_raft_types!(
    /// The type parameters of openraft.
    pub TypeConfig:
        D = Batch,
        R = Applied,
        NodeId = NodeId,
        Node = Node,
        Term = u64,
        LeaderId = openraft::impls::leader_id_std::LeaderId<u64, NodeId>,
        AsyncRuntime = Runtime,
);

/// A log entry.
pub(crate) type Entry = openraft::type_config::alias::EntryOf<TypeConfig>;
/// The payload of an entry: a [`Batch`], a membership, or nothing in the first entry of a new leader.
pub type Payload = openraft::type_config::alias::PayloadOf<TypeConfig>;
/// Term and index of an entry.
pub type LogId = openraft::type_config::alias::LogIdOf<TypeConfig>;
/// A vote: the term, the candidate, and whether a majority has granted it.
pub type Vote = openraft::type_config::alias::VoteOf<TypeConfig>;
/// A leader and its term.
pub(crate) type LeaderId = openraft::type_config::alias::LeaderIdOf<TypeConfig>;
/// Voters and learners.
pub type Membership = openraft::Membership<NodeId, Node>;
/// A membership and the id of the entry that contains it.
pub type StoredMembership = openraft::type_config::alias::StoredMembershipOf<TypeConfig>;
/// Last entry and membership of a snapshot.
pub(crate) type SnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<TypeConfig>;

/// Returns the vote that the leader with the vote `own` adopts if a follower reports the vote `reported`.
///
/// After a rollback of its disk, a leader can learn of a later term in which it has been a candidate itself. openraft
/// would keep leading with such a vote, so it gets one for the nil id, which makes it a follower.
pub(in crate::raft) fn vote_to_adopt(own: Vote, reported: Vote) -> Vote {
    let LeaderId { term, voted_for } = reported.leader_id;
    let is_forgotten = term > own.leader_id.term && voted_for == own.leader_id.voted_for;
    if is_forgotten { Vote::new(term, NodeId::default()) } else { reported }
}

/// The id of a node, which is the UUID of its data directory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct NodeId(pub Uuid);

/// What the Raft membership stores about a node. There is no address, because gossip resolves ids to addresses.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// The node's name at the time it joined.
    pub name: String,
}

/// The writes of one log entry, which share one fsync. Cheap to clone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Batch {
    /// The log time at which the leader proposed this batch, in milliseconds (see `raft/keyspace/log_clock.rs`).
    /// Idempotency keys expire by this time. Log time never decreases: if this value is lower than an earlier entry's,
    /// the earlier entry's value is used.
    pub(crate) log_time_ms: u64,
    /// The writes, in the order in which they are applied. They are shared because the same entry is cached, sent to
    /// every follower and applied.
    #[serde(serialize_with = "serialize_writes", deserialize_with = "deserialize_writes")]
    pub writes: Arc<[Write]>,
}

/// Marks a stub by its address, which no decoded batch can have.
static STUB_WRITES: LazyLock<Arc<[Write]>> = LazyLock::new(|| Vec::new().into());

/// The result of a [`Batch`]: one outcome for each write, in order. Empty for entries without a command.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Applied {
    /// The outcome of each write, in the order of the batch.
    pub(crate) outcomes: Vec<Outcome>,
}

/// Converts a log id to the storage layer's representation.
pub(super) fn to_log_position(id: LogId) -> Position {
    Position { term: id.leader_id.term, index: id.index }
}

/// Converts a position to openraft's representation.
pub(super) fn to_raft_log_id(position: Position) -> LogId {
    LogId::new_term_index(position.term, position.index)
}

impl Batch {
    /// Creates a batch.
    pub fn new(log_time_ms: u64, writes: Vec<Write>) -> Self {
        Self { log_time_ms, writes: writes.into() }
    }

    /// Returns a stand-in for a batch whose writes are still in the log (see `raft/store/stubs.rs`).
    pub(super) fn stub() -> Self {
        Self { log_time_ms: 0, writes: STUB_WRITES.clone() }
    }

    pub(super) fn is_stub(&self) -> bool {
        Arc::ptr_eq(&self.writes, &STUB_WRITES)
    }
}

fn serialize_writes<S: Serializer>(writes: &Arc<[Write]>, serializer: S) -> Result<S::Ok, S::Error> {
    if Arc::ptr_eq(writes, &STUB_WRITES) {
        return Err(serde::ser::Error::custom("the entry is a stub without its writes"));
    }
    writes.as_ref().serialize(serializer)
}

fn deserialize_writes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Arc<[Write]>, D::Error> {
    Vec::<Write>::deserialize(deserializer).map(Arc::from)
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl From<Uuid> for NodeId {
    fn from(id: Uuid) -> Self {
        Self(id)
    }
}

impl From<NodeId> for Uuid {
    fn from(id: NodeId) -> Self {
        id.0
    }
}

/// Needed by openraft's storage tests, which use integers as node ids.
#[cfg(test)]
impl From<u64> for NodeId {
    fn from(number: u64) -> Self {
        Self(Uuid::from_u128(u128::from(number)))
    }
}

impl fmt::Display for Batch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} writes", self.writes.len())
    }
}

#[cfg(test)]
mod tests {
    use muster_store::model::Operation;

    use super::*;

    #[test]
    fn a_leader_adopts_no_later_vote_for_itself() {
        let [me, other] = [1, 2].map(|id| NodeId(Uuid::from_u128(id)));
        let own = Vote::new_committed(4, me);
        for forgotten in [Vote::new(5, me), Vote::new_committed(5, me)] {
            assert_eq!(vote_to_adopt(own, forgotten), Vote::new(5, NodeId::default()));
        }
        for reported in [own, Vote::new(5, other), Vote::new_committed(5, other)] {
            assert_eq!(vote_to_adopt(own, reported), reported);
        }
    }

    #[test]
    fn an_entry_survives_its_encoding() {
        let write = Write::from(Operation::DeletePrefix("a/".into()));
        let payload = Payload::Normal(Batch::new(7, vec![write.clone(), write]));
        let bytes = postcard::to_vec(&payload).unwrap();
        assert_eq!(postcard::from_bytes::<Payload>(&bytes).unwrap(), payload);
    }
}
