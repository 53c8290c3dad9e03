//! The records of the rebuilds that leaders have permitted, which are part of the replicated configuration.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::settings;

/// The record of a permitted rebuild. It is stored as JSON, so older releases ignore new fields.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RebuildPermit {
    /// The node's id before the rebuild.
    pub id: Uuid,
    /// When the leader permitted the rebuild, as the time since 1970.
    pub time: Duration,
    /// Whether the rebuilt node continues as the same member of the ring, without copying its slots from a quorum.
    #[serde(default)]
    pub keeps_slots: bool,
    /// Whether the disk was rolled back, which is no sign of a failing disk.
    #[serde(default)]
    pub is_rollback: bool,
}

/// Returns the last permit for each node name.
pub fn permits(configuration: &BTreeMap<String, String>) -> BTreeMap<String, RebuildPermit> {
    let mut permits = BTreeMap::new();
    for (setting, value) in configuration {
        if let Some(name) = setting.strip_prefix(settings::REBUILD)
            && let Ok(permit) = serde_json::from_str(value)
        {
            permits.insert(name.to_owned(), permit);
        }
    }
    permits
}
