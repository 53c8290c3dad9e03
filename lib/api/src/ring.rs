//! `/d/{key}` and `/cluster/ring`.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::kv::Value;

/// All current values of a key: more than one if clients wrote at the same time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Siblings {
    /// Identifies these values. A write with this context replaces them and no others.
    pub context: String,
    /// The concurrent values, latest first.
    pub siblings: Vec<Sibling>,
}

/// One of the values of a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Sibling {
    /// The value; absent if this sibling is a delete.
    #[serde(flatten, with = "crate::kv::text_or_base64")]
    #[cfg_attr(feature = "openapi", schema(value_type = crate::openapi::TextOrBase64, inline))]
    pub value: Option<Value>,
    /// `true` if this sibling is a delete, and otherwise absent.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub deleted: bool,
    /// The `Content-Type` of the write, if it had one.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub content_type: Option<String>,
    /// Milliseconds until the value expires; absent if it does not expire.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub ttl_ms: Option<u64>,
}

/// The response to a write.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct RingWriteResponse {
    /// The key.
    pub key: String,
    /// The causal context of the written value. A later write with this context replaces only this value, and keeps any
    /// concurrent values.
    pub context: String,
    /// How many owners had the write on disk when the response was sent.
    pub copies: usize,
}

/// The response to `GET /d?prefix=P`: keys that have a value, in byte order.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct RingKeys {
    /// The keys. A page can be short, or even empty, although further pages follow.
    pub keys: Vec<String>,
    /// With `with_values=true`, the value of each key. An incomplete page lacks the values in its missing slots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub items: Option<Vec<RingItem>>,
    /// The `start_after` of the next page; `null` on the last page.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub next: Option<String>,
    /// Whether a quorum of each slot's owners responded. If so, the page reflects all earlier quorum writes. It can
    /// be `false` only with `partial=true`.
    pub complete: bool,
    /// The slots for which no quorum of owners responded. The page may lack their keys, or list deleted ones.
    /// `/cluster/ring?key=K` returns the slot of a key.
    pub missing_slots: Vec<usize>,
}

/// A key of the ring, with the value that a quorum read returns.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct RingItem {
    /// The key.
    pub key: String,
    /// The latest value.
    #[serde(flatten, with = "crate::kv::text_or_base64")]
    #[cfg_attr(feature = "openapi", schema(value_type = crate::openapi::TextOrBase64, inline))]
    pub value: Option<Value>,
    /// The `Content-Type` that the value was written with.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub content_type: Option<String>,
    /// Milliseconds until the value expires; absent if it does not expire.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub ttl_ms: Option<u64>,
    /// Identifies the values in this item. A write with this context replaces them and no others.
    pub context: String,
    /// How many values and deletes the key has. It is above 1 only after concurrent writes.
    pub siblings: usize,
    /// With `siblings=all`, the key's other values and deletes, latest first; absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub others: Vec<Sibling>,
}

/// The ring as a node knows it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Ring {
    /// The layout version, which increases with each change of slot ownership. 0 means that there is no ring yet.
    pub version: u64,
    /// How many nodes own each key, unless the cluster has fewer nodes.
    pub copies: usize,
    /// The number of slots. Each slot holds the keys of one hash range.
    pub slots: usize,
    /// Slots that are moving to other owners.
    pub moving: usize,
    /// The number of slots that are waiting for the current moves to finish before they move.
    pub waiting: usize,
    /// Milliseconds since this node last saw the layout change, or since the node started. Each step of a slot move
    /// creates a new layout.
    pub unchanged_ms: u64,
    /// Slots without a live majority of their owners. Their keys can only be used with `consistency=one`, if at all.
    pub unavailable: usize,
    /// How many more nodes may fail, whichever they are, before a slot becomes unavailable.
    pub failures_tolerated: usize,
    /// The zones whose failure would leave some slot without a quorum of live owners.
    pub needed_zones: Vec<String>,
    /// The tombstones that this node still stores; `null` if it has none.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub kept_deletes: Option<Tombstones>,
    /// The tombstone horizon, in milliseconds since 1970. All earlier deletes have reached every node, so their
    /// tombstones can be removed. 0 means that there is no horizon yet.
    pub horizon_ms: u64,
    /// The nodes that own slots, are about to own slots, or may still have data to hand over, sorted by name.
    pub nodes: Vec<RingNode>,
}

/// Body of `POST /cluster/ring/{id}/forget`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct ForgetRequest {
    /// Forget the member even if it still owns slots. The other owners of those slots continue without the member. If
    /// all owners that stored a write are forgotten, that write is lost.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(default = false))]
    pub force: bool,
}

impl ForgetRequest {
    /// Creates a request to forget a member. See [`Self::force`].
    pub fn new(force: bool) -> Self {
        Self { force }
    }
}

/// The tombstones that a node stores. The owners keep a small tombstone for each deleted key until all nodes have
/// received the delete.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Tombstones {
    /// The age of the oldest tombstone, in milliseconds.
    pub oldest_ms: u64,
    /// A human-readable explanation of why the tombstones cannot be removed yet.
    pub reason: String,
}

/// A node of the ring.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct RingNode {
    /// The node's id.
    pub id: Uuid,
    /// The node's name.
    pub name: String,
    /// The node's zone; empty if it has none.
    pub zone: String,
    /// Whether the node responds, according to gossip.
    pub alive: bool,
    /// Whether the node was a member before a recovery, and owns slots of which the recovered node had no copy.
    #[serde(default)]
    pub awaited: bool,
    /// How many slots the node owns.
    pub slots: usize,
    /// How many slots the node will own after all moves. 0 means that the node is leaving, or has left but may still
    /// have data to hand over.
    pub target: usize,
    /// How many additional slots the node is currently copying from their owners.
    pub filling: usize,
    /// The node's repair statistics; `null` if the node was not queried or did not respond. `?show=repair` queries all
    /// nodes.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub repair: Option<Repair>,
}

/// The state of a node's anti-entropy repair and hinted handoff.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Repair {
    /// The number of keys on the node, including tombstones; `null` until the node has counted them after its start.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub keys: Option<u64>,
    /// The number of records that the node has repaired since it started, because they differed from another owner's
    /// copy.
    pub repaired: u64,
    /// Hinted writes that the node has not yet delivered to the owners that missed them. A key counts once per owner.
    pub hints: u64,
    /// Milliseconds since the node's last complete comparison with all other owners began; `null` if the node has not
    /// completed a comparison since it started.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub compared_ms: Option<u64>,
}

/// The response to `GET /cluster/ring?show=slots`: the table in which a client looks up the owners of a key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct SlotTable {
    /// The version of the layout, or 0 if the ring has not been created yet.
    pub version: u64,
    /// The ring's id, whose 16 bytes are the SipHash-1-3 key for hashing keys. The leading bits of a key's hash are its
    /// slot number.
    pub ring: Uuid,
    /// The ids of the nodes that serve slots.
    pub nodes: Vec<Uuid>,
    /// The owners of each slot, as indexes into `nodes`. The first live owner coordinates the writes.
    pub slots: Vec<Vec<usize>>,
}

/// The owners of one key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct KeyOwners {
    /// The key.
    pub key: String,
    /// The key's slot.
    pub slot: usize,
    /// Names of the nodes that own the key.
    pub owners: Vec<String>,
    /// The names of the nodes that the key's slot is moving to; empty if it is not moving.
    pub next: Vec<String>,
    /// The names of the current or future owners that lack a write to the key. They receive it within seconds.
    pub behind: Vec<String>,
    /// The names of the current or future owners that do not respond.
    pub silent: Vec<String>,
}
