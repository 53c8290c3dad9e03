//! The replicated configuration: the settings of [`muster_api::settings`], and the records that nodes store with them.

use std::collections::BTreeMap;
use std::time::Duration;

use muster_api::events::Restoration;
pub use muster_api::settings::*;
use uuid::Uuid;

use super::backup::RestoreId;

/// When a node last asked for a comparison, in seconds since 1970. Each replica computes a digest of its state as of
/// the log entry that writes this setting.
pub const COMPARISON_REQUESTED: &str = "comparison_requested";
/// The prefix of the setting that records the last rebuild that the leader permitted. The node's name follows.
pub const REBUILD: &str = "rebuild/";
/// The log entries at which the Raft term has jumped after a restart of all nodes, as JSON.
pub const TERM_JUMPS: &str = "term_jumps";
/// Where the leader uploads the log, and how far it has got, as JSON.
pub const ARCHIVE_CURSOR: &str = "archive_cursor";
/// The time of the oldest write that is not archived, in seconds since 1970. It is empty unless there is an outage.
pub const ARCHIVE_BEHIND_SINCE: &str = "archive_behind_since";
/// Whether a restored or recovered cluster may write to the archive of the cluster before it, as JSON.
pub const ARCHIVE_SUCCESSION: &str = "archive_succession";
/// A log index. An operator has asked for a snapshot in the archive that is newer than this entry.
pub const ARCHIVE_SNAPSHOT_AFTER: &str = "archive_snapshot_after";
/// The prefix of the setting that records that a replica was proven wrong, as JSON. The node's id follows.
pub const DIVERGED: &str = "diverged/";
/// The setting that pauses automatic compaction. Its value is the log time at which the pause ends. Until then,
/// `history_keep` is ignored and `history_size` is quadrupled.
pub const RETENTION_PAUSED: &str = "retention_paused";
/// When the cluster was bootstrapped, in seconds since 1970. Clusters from before release 4.0 lack it.
pub const CREATED: &str = "created";
/// `true` while a new cluster waits for the nodes of `--bootstrap-expect`, and `false` from then on.
pub const ASSEMBLING: &str = "assembling";
/// If the cluster was restored from a backup, this setting holds the [`RestoreId`] as JSON.
pub const RESTORED_FROM: &str = "restored_from";
/// The [`Restoration`] that has created the cluster, as JSON.
pub const RESTORATION: &str = "restoration";
/// The prefix of the setting that records a node's removal. The node's id follows the prefix.
const REMOVED: &str = "removed/";
/// The prefix of the setting that records which cluster was replaced in a recovery. The old cluster's id follows the
/// prefix.
const REPLACED: &str = "replaced/";

/// Returns when a node last asked for a comparison, as the time since 1970.
pub fn comparison_request_time(configuration: &BTreeMap<String, String>) -> Option<Duration> {
    configuration.get(COMPARISON_REQUESTED)?.parse().ok().map(Duration::from_secs)
}

/// Returns the log index after which an operator has asked for a snapshot in the archive.
pub fn archive_snapshot_request(configuration: &BTreeMap<String, String>) -> Option<u64> {
    configuration.get(ARCHIVE_SNAPSHOT_AFTER)?.parse().ok()
}

/// Returns how many voters must remain when the leader demotes unreachable voters. It is at most [`VOTERS`].
pub fn min_voters(configuration: &BTreeMap<String, String>) -> u32 {
    MIN_VOTERS.get(configuration).min(VOTERS.get(configuration))
}

/// Returns when the cluster was bootstrapped, as the time since 1970.
pub fn cluster_creation_time(configuration: &BTreeMap<String, String>) -> Option<Duration> {
    configuration.get(CREATED)?.parse().ok().map(Duration::from_secs)
}

/// Returns the id of the restore that created this cluster, or `None` if the cluster was not restored from a backup.
pub fn restored_from(configuration: &BTreeMap<String, String>) -> Option<RestoreId> {
    serde_json::from_str(configuration.get(RESTORED_FROM)?).ok()
}

/// Returns the restore or the recovery that has created this cluster, unless a release before 4.2 has made it.
pub fn restoration(configuration: &BTreeMap<String, String>) -> Option<Restoration> {
    serde_json::from_str(configuration.get(RESTORATION)?).ok()
}

/// Returns whether the setting `name` is carried over when a backup is restored. Settings about individual nodes are
/// not, because they are meaningless in the new cluster.
pub fn is_kept_by_restore(name: &str) -> bool {
    ALL.iter().any(|setting| setting.name == name) || name.starts_with(REPLACED)
}

/// Returns whether retention is paused at this log time; see [`RETENTION_PAUSED`].
pub fn is_retention_paused(configuration: &BTreeMap<String, String>, log_time_ms: u64) -> bool {
    configuration
        .get(RETENTION_PAUSED)
        .and_then(|until| until.parse().ok())
        .is_some_and(|until: u64| log_time_ms < until)
}

/// Returns the name of the setting that records the removal of node `id`.
pub fn removed_node_setting_name(id: Uuid) -> String {
    format!("{REMOVED}{id}")
}

/// Returns when this cluster replaced `cluster`, in seconds since 1970, or `None` if it did not.
pub fn cluster_replacement_time(configuration: &BTreeMap<String, String>, cluster: Uuid) -> Option<u64> {
    // The setting's value consists of three numbers: when the recovery began, a revision, and an index.
    let note = configuration.get(&replaced_cluster_setting_name(cluster))?;
    Some(note.split(' ').next().and_then(|began| began.parse().ok()).unwrap_or(u64::MAX))
}

/// Returns the name of the setting that records that this cluster replaced `cluster`.
pub fn replaced_cluster_setting_name(cluster: Uuid) -> String {
    format!("{REPLACED}{cluster}")
}

/// Returns the ids of the earlier clusters that this cluster replaced through recoveries.
pub fn replaced_clusters(configuration: &BTreeMap<String, String>) -> Vec<Uuid> {
    configuration.keys().filter_map(|name| parse_replaced_cluster(name)).collect()
}

/// Returns the id of the replaced cluster if `name` is a setting of the form `replaced/<id>`.
pub fn parse_replaced_cluster(name: &str) -> Option<Uuid> {
    name.strip_prefix(REPLACED)?.parse().ok()
}
