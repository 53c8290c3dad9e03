//! The continuous backup to a bucket or a directory.

use serde::{Deserialize, Serialize};

/// The archive as one node sees it. Only the leader uploads.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct ArchiveStatus {
    /// The node's `--archive`.
    pub location: String,
    /// The age in milliseconds of the oldest write to `/kv` that cannot be restored yet, or 0 if there is none; `null`
    /// on a follower.
    pub lag_ms: Option<u64>,
    /// The age in milliseconds of the newest snapshot, which has the ring; `null` on a follower, or if there is none.
    pub snapshot_age_ms: Option<u64>,
    /// The names of the secrets that open the archive; empty on a follower.
    pub secrets: Vec<String>,
    /// What the node fails to do, worded to follow its name; `null` if the archive works.
    pub error: Option<String>,
}
