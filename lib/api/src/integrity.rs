//! The checks and repairs by which nodes keep their data intact.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// What a node has checked and repaired. It names no keys, so every user may see it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Integrity {
    /// The estimated progress of the running scrub, from 0 to 99; `null` if none is running.
    pub scrub_percent: Option<u8>,
    /// Milliseconds since the node last finished reading all its data; `null` if it never has.
    pub scrub_age_ms: Option<u64>,
    /// Milliseconds since the node's data last matched a majority of the voters; `null` if it never has.
    pub comparison_age_ms: Option<u64>,
    /// Whether the last scrub or the last successful comparison is more than two check intervals ago.
    pub overdue: bool,
    /// Why the last scrub could not read all data, such as an I/O error; `null` if it could.
    pub scrub_error: Option<String>,
    /// The last 32 repairs, oldest first.
    pub repairs: Vec<DataRepair>,
    /// The number of those repairs that were made in the last seven days, counting one per hour.
    pub recent_repairs: usize,
    /// The number of keys that the node cannot read, and for which it has found no intact copy.
    pub unreadable_keys: usize,
    /// Why the node does not rebuild itself although it needs to; `null` if nothing prevents it, or there is no need.
    pub rebuild_blocker: Option<String>,
    /// Whether the rebuild is left to an operator, because of a setting or the state of the disk.
    pub needs_replacement: bool,
    /// The nodes whose rebuild this node has refused in the last 15 seconds. Only the leader lists any.
    pub waiting_rebuilds: Vec<WaitingRebuild>,
    /// The size of the quarantined data in the node's data directory.
    pub quarantined_bytes: u64,
    /// Whether the node serves data from files that were deleted, which is lost when the node stops.
    pub has_deleted_files: bool,
    /// The names of the quarantined directories that hold committed writes that the cluster lacks.
    pub diverged_quarantines: Vec<String>,
    /// The names of the quarantined directories with old ring files that may hold the last copy of some keys.
    pub last_copy_quarantines: Vec<String>,
}

/// A node that waits for the leader's permission to rebuild itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct WaitingRebuild {
    /// The node's id.
    pub id: Uuid,
    /// The node's name.
    pub name: String,
    /// Why the node needs a rebuild.
    pub cause: String,
    /// Why the leader does not permit the rebuild.
    pub blocker: String,
    /// Whether the rebuild is left to an operator, because of a setting or the state of the disk.
    pub needs_replacement: bool,
}

/// A repair that a node has made to its own data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct DataRepair {
    /// When the repair was made, in milliseconds since 1970.
    pub time_ms: u64,
    /// What the node did, worded to follow its name, such as "rewrote identity.json".
    pub action: String,
    /// The number of values that were replaced with intact copies.
    pub values: u64,
    /// The size of those copies.
    pub bytes: u64,
}

impl std::fmt::Display for DataRepair {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.values {
            0 => write!(f, "{}", self.action),
            1 => write!(f, "{} (1 value, {} bytes)", self.action, self.bytes),
            values => write!(f, "{} ({values} values, {} bytes)", self.action, self.bytes),
        }
    }
}

/// Response to `GET` and `POST /cluster/check`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct CheckReport {
    /// The voters and learners, sorted by name.
    pub nodes: Vec<NodeCheck>,
}

/// The state of the checks on one node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct NodeCheck {
    /// The node's id, which changes when the node rebuilds itself.
    pub id: Uuid,
    /// The node's name.
    pub name: String,
    /// The number of the last requested round that the node has started since its own start, or 0. Later rounds have
    /// higher numbers.
    pub round: u64,
    /// What the node is busy with, such as `scrubbing`; `null` once it has done all that it can.
    pub activity: Option<String>,
    /// What is wrong or could not be checked, including the affected keys.
    pub problems: Vec<String>,
    /// The node's checks and repairs; `null` if the node has not responded.
    pub integrity: Option<Integrity>,
}
