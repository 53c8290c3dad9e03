//! The replicated configuration: setting names, defaults and parsing.

use std::collections::BTreeMap;
use std::time::Duration;

use muster_api::events::Restoration;
use muster_api::quantity::{QuantityError, Size, Span};
use uuid::Uuid;

use super::backup::RestoreId;

/// The target number of voters.
pub const VOTERS: &str = "voters";
/// The minimum number of voters. The leader does not demote an unreachable voter if fewer would remain.
pub const MIN_VOTERS: &str = "min_voters";
/// How long a node must be down before its ring data is moved and the leader removes it.
pub const REPLACE_AFTER: &str = "replace_after";
/// The setting for how long the history retains a revision.
pub const HISTORY_KEEP: &str = "history_keep";
/// The value of [`HISTORY_KEEP`] in new clusters: an hour, or up to 30 days while the history is small.
pub const AUTOMATIC_HISTORY_KEEP: &str = "auto";
/// The size limit of the history. Beyond it, the oldest revisions are dropped early.
pub const HISTORY_SIZE: &str = "history_size";
/// How often each node scrubs its data and compares it with the other replicas.
pub const CHECK_INTERVAL: &str = "check_interval";
/// How many bytes per second a scrub reads.
pub const SCRUB_RATE: &str = "scrub_rate";
/// Whether a node with corruption that it cannot repair rejoins as a new node: `on` or `off`.
pub const AUTO_REBUILD: &str = "auto_rebuild";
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

/// The default of `voters`, which applies until the bootstrap node has stored its `--voters` flag. Five voters tolerate
/// two failures, and more would make every write wait for more disks.
const DEFAULT_VOTERS: usize = 5;
/// The default of `min_voters`: the smallest number of voters that tolerates a failure.
const DEFAULT_MIN_VOTERS: usize = 3;
/// The default of `replace_after`, chosen to be longer than a reboot or an upgrade.
const DEFAULT_REPLACE_AFTER: Duration = Duration::from_secs(300);
/// The minimum of `replace_after`. One second covers several elections or a process restart. With a shorter delay,
/// every crash would replace a voter.
const MIN_REPLACE_AFTER: Duration = Duration::from_secs(1);

/// The period of `history_keep` if that is `auto` or not set. A watch can resume within this time; after a longer disconnect, the client has to
/// read the keys again.
const DEFAULT_HISTORY_KEEP: Duration = Duration::from_secs(3_600);
/// The default of `history_size`. 8 GiB hold about 20 minutes of changes of a Kubernetes cluster with 5,000 nodes. On a
/// small disk, the effective limit is lower.
pub const DEFAULT_HISTORY_SIZE: u64 = 8 << 30;
/// The minimum of `history_size`. A lower limit would be pointless, because the history always has at least one file of
/// up to 4 MiB.
pub const MIN_HISTORY: u64 = 1 << 20;

/// The default of `check_interval`. Corruption is harmless unless it hits all copies within one interval.
const DEFAULT_CHECK_INTERVAL: Duration = Duration::from_secs(24 * 3_600);
/// The default of `scrub_rate`, at which 16 GB take about half an hour.
const DEFAULT_SCRUB_RATE: u64 = 8 << 20;

/// Returns how often each node scrubs and compares its data.
pub fn check_interval(configuration: &BTreeMap<String, String>) -> Duration {
    configuration
        .get(CHECK_INTERVAL)
        .and_then(|text| text.parse().ok())
        .map_or(DEFAULT_CHECK_INTERVAL, |Span(interval)| interval)
}

/// Returns how many bytes per second a scrub reads, which is never 0.
pub fn scrub_rate(configuration: &BTreeMap<String, String>) -> u64 {
    configuration
        .get(SCRUB_RATE)
        .and_then(|text| text.parse().ok())
        .map_or(DEFAULT_SCRUB_RATE, |Size(bytes)| bytes.max(1))
}

/// Returns whether nodes may rebuild themselves.
pub fn is_auto_rebuild_on(configuration: &BTreeMap<String, String>) -> bool {
    configuration.get(AUTO_REBUILD).is_none_or(|text| text == "on")
}

/// Returns when a node last asked for a comparison, as the time since 1970.
pub fn comparison_request_time(configuration: &BTreeMap<String, String>) -> Option<Duration> {
    configuration.get(COMPARISON_REQUESTED)?.parse().ok().map(Duration::from_secs)
}

/// Returns the log index after which an operator has asked for a snapshot in the archive.
pub fn archive_snapshot_request(configuration: &BTreeMap<String, String>) -> Option<u64> {
    configuration.get(ARCHIVE_SNAPSHOT_AFTER)?.parse().ok()
}

/// Returns how long the history keeps a revision, unless it exceeds its size limit.
pub fn history_retention_period(configuration: &BTreeMap<String, String>) -> Duration {
    configuration.get(HISTORY_KEEP).and_then(|text| text.parse().ok()).map_or(DEFAULT_HISTORY_KEEP, |Span(keep)| keep)
}

/// Returns whether a small history is kept beyond [`history_retention_period`].
pub fn is_history_retention_automatic(configuration: &BTreeMap<String, String>) -> bool {
    configuration.get(HISTORY_KEEP).is_some_and(|text| text == AUTOMATIC_HISTORY_KEEP)
}

/// Returns the size limit of the history, in bytes.
pub fn history_size_limit(configuration: &BTreeMap<String, String>) -> u64 {
    configuration.get(HISTORY_SIZE).and_then(|text| text.parse().ok()).map_or(DEFAULT_HISTORY_SIZE, |Size(bytes)| bytes)
}

/// Returns the target number of voters.
pub fn target_voter_count(configuration: &BTreeMap<String, String>) -> usize {
    configuration.get(VOTERS).and_then(|text| text.parse().ok()).unwrap_or(DEFAULT_VOTERS)
}

/// Returns the minimum number of voters that must remain when the leader demotes unreachable voters. It is at most
/// [`target_voter_count`].
pub fn min_voters(configuration: &BTreeMap<String, String>) -> usize {
    let wanted = configuration.get(MIN_VOTERS).and_then(|text| text.parse().ok()).unwrap_or(DEFAULT_MIN_VOTERS);
    wanted.min(target_voter_count(configuration))
}

/// Returns how long a node must be down before its ring data is moved and the leader removes it.
pub fn node_replacement_delay(configuration: &BTreeMap<String, String>) -> Duration {
    let span = configuration.get(REPLACE_AFTER).and_then(|text| text.parse::<Span>().ok());
    // Enforce the minimum here too, because releases up to 2.2 allowed smaller values to be stored.
    span.map_or(DEFAULT_REPLACE_AFTER, |span| span.0.max(MIN_REPLACE_AFTER))
}

/// Why a text is not a valid value for `replace_after`.
#[derive(Debug, thiserror::Error)]
pub enum ReplaceAfterError {
    /// The text is not a duration.
    #[error(transparent)]
    Syntax(#[from] QuantityError),
    /// The duration is below the minimum.
    #[error("must be at least {}, so that a voter that restarts is not replaced", Span(MIN_REPLACE_AFTER))]
    TooShort,
}

/// Parses the value of `replace_after`.
///
/// # Errors
/// When the text is not a duration, or the duration is too short.
pub fn parse_replace_after(text: &str) -> Result<Span, ReplaceAfterError> {
    let span: Span = text.parse()?;
    if span.0 < MIN_REPLACE_AFTER {
        return Err(ReplaceAfterError::TooShort);
    }
    Ok(span)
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
    [VOTERS, MIN_VOTERS, REPLACE_AFTER, HISTORY_KEEP, HISTORY_SIZE, CHECK_INTERVAL, SCRUB_RATE, AUTO_REBUILD]
        .contains(&name)
        || name.starts_with(REPLACED)
}

/// Returns whether retention is paused at this log time; see [`RETENTION_PAUSED`].
pub(crate) fn is_retention_paused(configuration: &BTreeMap<String, String>, log_time_ms: u64) -> bool {
    configuration
        .get(RETENTION_PAUSED)
        .and_then(|until| until.parse().ok())
        .is_some_and(|until: u64| log_time_ms < until)
}

/// Returns the name of the setting that records the removal of node `id`.
pub(crate) fn removed_node_setting_name(id: Uuid) -> String {
    format!("{REMOVED}{id}")
}

/// Returns when this cluster replaced `cluster`, in seconds since 1970, or `None` if it did not.
pub(crate) fn cluster_replacement_time(configuration: &BTreeMap<String, String>, cluster: Uuid) -> Option<u64> {
    // The setting's value consists of three numbers: when the recovery began, a revision, and an index.
    let note = configuration.get(&replaced_cluster_setting_name(cluster))?;
    Some(note.split(' ').next().and_then(|began| began.parse().ok()).unwrap_or(u64::MAX))
}

/// Returns the name of the setting that records that this cluster replaced `cluster`.
pub(crate) fn replaced_cluster_setting_name(cluster: Uuid) -> String {
    format!("{REPLACED}{cluster}")
}

/// Returns the ids of the earlier clusters that this cluster replaced through recoveries.
pub fn replaced_clusters(configuration: &BTreeMap<String, String>) -> Vec<Uuid> {
    configuration.keys().filter_map(|name| parse_replaced_cluster(name)).collect()
}

/// Returns the id of the replaced cluster if `name` is a setting of the form `replaced/<id>`.
pub(crate) fn parse_replaced_cluster(name: &str) -> Option<Uuid> {
    name.strip_prefix(REPLACED)?.parse().ok()
}
