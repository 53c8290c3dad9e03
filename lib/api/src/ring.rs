//! `/d/{key}` and `/cluster/ring`.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// All present values of a key: more than one if clients wrote at the same time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Siblings {
    /// Names these values. A write with this context replaces them and no others.
    pub context: String,
    /// The latest first.
    pub siblings: Vec<Sibling>,
}

/// One of the values of a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Sibling {
    /// In base64; `null` if the key was deleted.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub value: Option<String>,
    /// The `Content-Type` of the write, if it had one.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub content_type: Option<String>,
    /// Milliseconds until the value expires; absent if it does not expire.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub ttl_ms: Option<u64>,
}

/// The answer to a write.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RingWritten {
    /// The key.
    pub key: String,
    /// Names the written value. A write with this context leaves its siblings alone.
    pub context: String,
    /// How many owners have the write on their disks, when the answer was sent.
    pub copies: usize,
}

/// The answer to `GET /d?prefix=P`: keys that have a value, in byte order.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RingKeys {
    /// The keys. A page can be short, or even empty, although further pages follow.
    pub keys: Vec<String>,
    /// The `start_after` of the next page; `null` on the last page.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub next: Option<String>,
    /// Whether a majority of each slot's owners has answered. The page then reflects all earlier writes of majorities.
    pub complete: bool,
    /// The other slots. Their keys may be missing or deleted. `/cluster/ring?key=K` names the slot of a key.
    pub missing_slots: Vec<usize>,
}

/// The ring as a node knows it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Ring {
    /// Grows with each change of the layout; 0: there is no ring yet.
    pub version: u64,
    /// How many nodes own each key, unless the cluster has fewer nodes.
    pub copies: usize,
    /// The number of slots. Each has the keys of one range of hashes.
    pub slots: usize,
    /// Slots that are moving to other owners.
    pub moving: usize,
    /// Slots that will move after these.
    pub waiting: usize,
    /// Milliseconds since this node last saw a new layout, or started. Each step of a move makes a new one.
    pub unchanged_ms: u64,
    /// Slots without a live majority of their owners. Their keys can only be used with `consistency=one`, if at all.
    pub unavailable: usize,
    /// How many more nodes may fail, whichever they are, before a slot becomes unavailable.
    pub failures_tolerated: usize,
    /// The zones without which some slot has no live majority.
    #[serde(default)]
    pub needed_zones: Vec<String>,
    /// The deletes that this node still keeps; `null` if it keeps none.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub kept_deletes: Option<KeptDeletes>,
    /// Deletes before this time have reached every node and are forgotten; in milliseconds since 1970. 0: none are.
    pub horizon_ms: u64,
    /// The nodes that own slots, or will, or may have data that belongs to others; in order of their names.
    pub nodes: Vec<RingNode>,
}

/// Body of `POST /cluster/ring/{id}/forget`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Forget {
    /// Forget the member although it still owns slots. Their other owners continue alone. A write is lost once all
    /// owners that had it are forgotten.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(default = false))]
    pub force: bool,
}

/// Deletes that some nodes may not have received. Until all have, the owners keep a small tombstone for each deleted key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct KeptDeletes {
    /// The age of the oldest one, in milliseconds.
    pub oldest_ms: u64,
    /// Why they are kept, for people.
    pub reason: String,
}

/// A node of the ring.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RingNode {
    /// Its id.
    pub id: Uuid,
    /// Its name.
    pub name: String,
    /// Its zone; empty if it has none.
    pub zone: String,
    /// Whether it answers, according to gossip.
    pub alive: bool,
    /// How many slots it owns.
    pub slots: usize,
    /// How many it will own after all moves. 0: it is leaving, or has left and may have data of others.
    pub target: usize,
    /// How many more it is copying.
    pub filling: usize,
    /// Everything that it had before this time is at all owners; in milliseconds since 1970. The lowest of all nodes is the
    /// horizon.
    pub settled_ms: u64,
    /// `null` if the node was not asked, or has not answered. `?show=repair` asks all nodes.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub repair: Option<Repair>,
}

/// How a node keeps its data equal to that of the other owners.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Repair {
    /// Its keys, deleted ones included. `null`: it has not counted them since its start.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub keys: Option<u64>,
    /// Records that differed from those of another owner, and that it has repaired since its start.
    pub repaired: u64,
    /// Writes that other owners have missed, and that it has yet to send. A key counts once for each owner.
    pub hints: u64,
    /// Milliseconds since its last complete comparison with all other owners began; `null`: none since its start.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub compared_ms: Option<u64>,
}

/// The answer to `GET /cluster/ring?show=slots`: with it, a client finds the owners of any key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SlotTable {
    /// The version of the layout; 0: there is no ring yet.
    pub version: u64,
    /// Its 16 bytes seed SipHash-1-3. The first bits of a key's hash are the number of its slot.
    pub ring: Uuid,
    /// The ids of the nodes that serve slots.
    pub nodes: Vec<Uuid>,
    /// The owners of each slot, as indexes into `nodes`. The first live one carries out the writes.
    pub slots: Vec<Vec<usize>>,
}

/// The owners of one key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct KeyOwners {
    /// The key.
    pub key: String,
    /// Its slot.
    pub slot: usize,
    /// Names of the nodes that own it.
    pub owners: Vec<String>,
    /// Names of the nodes that it moves to; empty if it does not move.
    pub next: Vec<String>,
    /// Names of those nodes that lack a write to the key. They receive it within seconds.
    pub behind: Vec<String>,
    /// Names of those nodes that do not answer.
    pub silent: Vec<String>,
}
