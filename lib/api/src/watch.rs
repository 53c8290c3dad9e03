//! Changes of keys: `/watch` and `/history`.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::kv::Item;

/// A change of one key. It is the `data` of the Server-Sent Events `put` and `delete`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Event {
    /// Whether the key was written or deleted.
    #[serde(rename = "type")]
    pub kind: EventKind,
    /// The key after the change. `modify_revision` is the revision of the change. After a delete there is no value, and
    /// `create_revision` and `version` are 0.
    #[serde(flatten)]
    pub item: Item,
    /// `true` if the key was deleted because its lease or TTL expired. It is absent from all other events, including
    /// those of a revoked lease.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub expired: bool,
    /// The key as it was before the change. It is included if the request has `previous=true`, the key existed, and
    /// no compaction has hidden that state. Only a `version` of 1 tells that the key was created.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub previous: Option<Item>,
    /// When the leader accepted the write, such as `2026-12-29T09:30:00Z`. `/history` and watches with `authors=true`
    /// include it if it is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub time: Option<String>,
    /// Who made the change: a user's name, `(anonymous)`, `(lease expired)` or `(muster)`. A name that begins with `(`
    /// or `"` is quoted. `/history` and watches with `authors=true` include it if it is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub author: Option<String>,
    /// Why the change was made. It comes with `author`, if the write had a `message` and the change is still kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub message: Option<String>,
}

impl Event {
    /// The revision of the change.
    pub fn revision(&self) -> u64 {
        self.item.modify_revision
    }

    /// The new value; `None` after a delete.
    pub fn value(&self) -> Option<&[u8]> {
        self.item.value.as_ref().map(|value| &value.0[..])
    }
}

/// The kind of an `Event`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum EventKind {
    /// The key was written.
    Put,
    /// The key was deleted, or its lease has ended.
    Delete,
}

/// The `data` of the Server-Sent Events `progress`, `reset` and `synced`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Progress {
    /// The watch has sent all its events up to this revision.
    pub revision: u64,
    /// The leader that the node follows. A node without a leader may not see new writes until it finds a leader again.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub leader: Option<Uuid>,
    /// The id of the cluster. Revisions of different clusters are unrelated.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub cluster_id: Option<Uuid>,
}

/// Response to `GET /watch?wait=D`, the long poll.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Events {
    /// The revision to pass as `start_revision` in the next poll.
    pub next: u64,
    /// The events, oldest first. A revision is never split across responses. Empty if nothing changed within `wait`.
    pub events: Vec<Event>,
}

/// Response to `GET /history/{key}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct History {
    /// The changes of the key, newest first.
    pub events: Vec<Event>,
    /// The `revision` of the next page; `null` if no older change is known.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub next: Option<u64>,
}

/// Response to `GET /history`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct PrefixHistory {
    /// The changes of the keys, newest first. A page may be short, or even empty, although more follow.
    pub events: Vec<Event>,
    /// The `before` of the next page; `null` on the last page.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub next: Option<String>,
    /// The revision at which the history begins, if this page had to look further back. Before that revision, only kept
    /// versions are listed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub kept_only_before: Option<u64>,
    /// `true` if the user may not read all keys with the prefix, so that changes may be missing. Otherwise it is absent.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub filtered: bool,
}
