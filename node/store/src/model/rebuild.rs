//! The records of the rebuilds that leaders have permitted, which are part of the replicated configuration.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// The record of a permitted rebuild.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RebuildPermit {
    /// The node's id before the rebuild.
    pub id: Uuid,
    /// When the leader permitted the rebuild, as the time since 1970.
    pub time: Duration,
    /// Whether the rebuilt node continues as the same member of the ring, without copying its slots from a quorum.
    pub keeps_slots: bool,
    /// Whether the disk was rolled back, which is no sign of a failing disk.
    pub is_rollback: bool,
}
