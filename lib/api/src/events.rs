//! What has happened to a cluster, `GET /cluster/events`.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::time::Time;

/// Response to `GET /cluster/events`: the events, merged from the records of all nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct ClusterEvents {
    /// The events, oldest first. Each node keeps its last 50 of each kind.
    pub events: Vec<ClusterEvent>,
    /// The names of the nodes that did not respond. Events that only they have seen are missing.
    pub silent: Vec<String>,
}

/// Something that has happened to the cluster or to one of its nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct ClusterEvent {
    /// When the first node saw it, in milliseconds since 1970 by that node's clock.
    pub time_ms: u64,
    /// `election`, `node`, `voters`, `repair`, `rebuild`, `restore`, `upgrade`, `setting`, `archive` or `disk`. Later
    /// releases may add more.
    pub kind: String,
    /// A human-readable description.
    pub message: String,
    /// The names of the nodes that have seen it, sorted.
    pub seen_by: Vec<String>,
}

/// The kinds of a [`ClusterEvent`].
pub const KINDS: [&str; 10] =
    ["election", "node", "voters", "repair", "rebuild", "restore", "upgrade", "setting", "archive", "disk"];

/// The restore or the recovery that has created a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Restoration {
    /// Whether the cluster was recovered from one node's disk, and not restored from a backup or an archive.
    pub is_recovery: bool,
    /// When that happened, in milliseconds since 1970.
    pub time_ms: u64,
    /// The moment up to which `/kv` has its writes, in milliseconds since 1970; `null` if the source does not say.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub kv_time_ms: Option<u64>,
    /// The same for the ring; `null` if a restore has left the ring out.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub ring_time_ms: Option<u64>,
}

impl Restoration {
    /// Says when the cluster was restored, and up to which moment each keyspace was. Unless the cluster `has_ring` now,
    /// the text mentions the ring only if the old cluster may have had ring data that the restore lacks.
    pub fn describe(&self, has_ring: bool) -> String {
        let time = |ms: u64| Time::At(ms / 1_000);
        let how = if self.is_recovery { "recovered from one disk" } else { "restored" };
        let kv = self.kv_time_ms.map_or("an unknown time".to_owned(), |ms| time(ms).to_string());
        let ring = match (self.ring_time_ms, self.is_recovery) {
            _ if !has_ring && self.ring_time_ms == self.kv_time_ms => String::new(),
            (Some(ms), false) => format!(", and the ring as of {}", time(ms)),
            (None, false) => ", and without the ring".to_owned(),
            (_, true) => ", and the ring keys that the surviving disks had then".to_owned(),
        };
        format!("the cluster was {how} at {}, with /kv as of {kv}{ring}", time(self.time_ms))
    }
}

impl fmt::Display for Restoration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.describe(true))
    }
}
