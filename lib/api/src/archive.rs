//! The continuous backup to a bucket or a directory.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The archive as one node sees it. Only the leader uploads.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct ArchiveStatus {
    /// The node's `--archive`; empty if the cluster has an archive, but this node runs without the flag.
    pub location: String,
    /// The age in milliseconds of the oldest write to `/kv` that cannot be restored yet, or 0 if there is none; `null`
    /// on a follower.
    pub lag_ms: Option<u64>,
    /// The age in milliseconds of the newest snapshot; `null` on a follower, or if there is none.
    pub snapshot_age_ms: Option<u64>,
    /// The last log entry in the newest snapshot that this leader has taken and checked; `null` if there is none.
    pub snapshot_index: Option<u64>,
    /// Whether the newest snapshot may lack writes to the ring, because some slots had no quorum.
    pub is_ring_incomplete: bool,
    /// How many milliseconds ago the newest complete copy of the ring was last known to have all writes; `null` on a
    /// follower, if the ring is unused, or if there is no such copy.
    #[serde(default)]
    pub ring_age_ms: Option<u64>,
    /// The age in milliseconds up to which that copy is on schedule; `null` on a follower, or if the ring is unused.
    #[serde(default)]
    pub ring_interval_ms: Option<u64>,
    /// The node's `--archive-upload-interval` in milliseconds; `null` if the node runs without `--archive`.
    pub upload_interval_ms: Option<u64>,
    /// The timelines that anyone with access to the store can read, although the cluster has a secret; empty on a
    /// follower.
    pub plain_timelines: Vec<String>,
    /// The names of the secrets that open the archive; empty on a follower.
    pub secrets: Vec<String>,
    /// What the node fails to do, worded to follow its name; `null` if the archive works.
    pub error: Option<String>,
    /// `false` if this leader fails to write to the store, `true` if this follower has read from the store since the
    /// leader fell behind, and otherwise `null`.
    pub has_access: Option<bool>,
}

impl ArchiveStatus {
    /// Returns how long ago the ring's copy should have been renewed, which is [`Duration::MAX`] if there is no complete
    /// copy. Returns `None` on a follower, or if the ring is unused.
    pub fn ring_overdue_by(&self) -> Option<Duration> {
        let interval_ms = self.ring_interval_ms?;
        Some(self.ring_age_ms.map_or(Duration::MAX, |age_ms| Duration::from_millis(age_ms.saturating_sub(interval_ms))))
    }
}

/// The response to `POST /cluster/archive/snapshot`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct SnapshotRequest {
    /// The snapshot is complete once the leader's `archive.snapshot_index` is higher than this.
    pub after_index: u64,
}
