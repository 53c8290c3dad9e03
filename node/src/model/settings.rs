//! The replicated configuration: names, defaults, and how their texts are read.

use std::collections::BTreeMap;
use std::time::Duration;

use muster_api::quantity::{Size, Span};
use uuid::Uuid;

use super::backup::RestoreId;

/// The wanted number of voters.
pub const VOTERS: &str = "voters";
/// The number of voters below which absent voters keep their votes.
pub const MIN_VOTERS: &str = "min_voters";
/// How long a node is dead before its data of the ring moves, and the leader forgets it.
pub const REPLACE_AFTER: &str = "replace_after";
/// How long the history keeps a revision.
pub const HISTORY_KEEP: &str = "history_keep";
/// The size beyond which the history drops its oldest revisions earlier.
pub const HISTORY_SIZE: &str = "history_size";
/// The stamp until which neither of these two limits applies.
pub const RETENTION_PAUSED: &str = "retention_paused";
/// When the cluster was bootstrapped, in seconds since 1970. Clusters from before release 4.0 lack it.
pub const CREATED: &str = "created";
/// The [`RestoreId`] of the restore that the cluster began with, in JSON.
pub const RESTORED_FROM: &str = "restored_from";
/// Precedes the id of a node that was removed.
const REMOVED: &str = "removed/";
/// Precedes the id of a cluster that this one replaced, in a recovery from one disk.
const REPLACED: &str = "replaced/";

/// Five voters: two may fail, and more make every write wait for more disks. Used until the founder's flags are
/// applied.
const DEFAULT_VOTERS: usize = 5;
/// Three voters: the fewest that tolerate a failure.
const DEFAULT_MIN_VOTERS: usize = 3;
/// Five minutes: longer than a reboot or an upgrade.
const DEFAULT_REPLACE_AFTER: Duration = Duration::from_secs(300);
/// One second: several elections, or the restart of a process. With less than that, every crash would replace a voter.
const MIN_REPLACE_AFTER: Duration = Duration::from_secs(1);

/// One hour: a client that was away for longer reads the keys again.
const DEFAULT_HISTORY_KEEP: Duration = Duration::from_secs(3_600);
/// 8 GiB: about 20 minutes of a Kubernetes cluster with 5,000 nodes. A small disk has a lower limit.
pub const DEFAULT_HISTORY_SIZE: u64 = 8 << 30;
/// 1 MiB. The history has at least one file of up to 4 MiB anyway.
pub const MIN_HISTORY: u64 = 1 << 20;

/// How long the history keeps a revision.
pub fn history_keep(configuration: &BTreeMap<String, String>) -> Duration {
    configuration.get(HISTORY_KEEP).and_then(|text| text.parse().ok()).map_or(DEFAULT_HISTORY_KEEP, |Span(keep)| keep)
}

/// The size limit of the history, in bytes.
pub fn history_size(configuration: &BTreeMap<String, String>) -> u64 {
    configuration.get(HISTORY_SIZE).and_then(|text| text.parse().ok()).map_or(DEFAULT_HISTORY_SIZE, |Size(bytes)| bytes)
}

/// The wanted number of voters.
pub fn voters(configuration: &BTreeMap<String, String>) -> usize {
    configuration.get(VOTERS).and_then(|text| text.parse().ok()).unwrap_or(DEFAULT_VOTERS)
}

/// The number of voters below which absent voters keep their votes. It is at most [`voters`].
pub fn min_voters(configuration: &BTreeMap<String, String>) -> usize {
    let wanted = configuration.get(MIN_VOTERS).and_then(|text| text.parse().ok()).unwrap_or(DEFAULT_MIN_VOTERS);
    wanted.min(voters(configuration))
}

/// How long a node is dead before its data of the ring moves, and the leader forgets it.
pub fn replace_after(configuration: &BTreeMap<String, String>) -> Duration {
    let span = configuration.get(REPLACE_AFTER).and_then(|text| text.parse::<Span>().ok());
    // Releases up to 2.2 accepted less.
    span.map_or(DEFAULT_REPLACE_AFTER, |span| span.0.max(MIN_REPLACE_AFTER))
}

/// Parses the value of `replace_after`. The error names the minimum.
pub fn parse_replace_after(text: &str) -> Result<Span, String> {
    let span: Span = text.parse().map_err(|error| format!("{error}"))?;
    if span.0 < MIN_REPLACE_AFTER {
        return Err(format!(
            "must be at least {}, so that a voter that restarts is not replaced",
            Span(MIN_REPLACE_AFTER)
        ));
    }
    Ok(span)
}

/// When the cluster was bootstrapped, since 1970.
pub fn created(configuration: &BTreeMap<String, String>) -> Option<Duration> {
    configuration.get(CREATED)?.parse().ok().map(Duration::from_secs)
}

/// The restore that the cluster began with, if any.
pub fn restored_from(configuration: &BTreeMap<String, String>) -> Option<RestoreId> {
    serde_json::from_str(configuration.get(RESTORED_FROM)?).ok()
}

/// Whether a restore keeps an entry. Those about single nodes mean nothing in the new cluster.
pub fn outlives_members(name: &str) -> bool {
    [VOTERS, MIN_VOTERS, REPLACE_AFTER, HISTORY_KEEP, HISTORY_SIZE].contains(&name) || name.starts_with(REPLACED)
}

/// Whether only the disk limits the history at this stamp.
pub(crate) fn is_retention_paused(configuration: &BTreeMap<String, String>, log_time_ms: u64) -> bool {
    configuration
        .get(RETENTION_PAUSED)
        .and_then(|until| until.parse().ok())
        .is_some_and(|until: u64| log_time_ms < until)
}

/// The name of the entry for a removed node.
pub(crate) fn removed(id: Uuid) -> String {
    format!("{REMOVED}{id}")
}

/// When this cluster replaced another one, in seconds since 1970; `None` if it did not.
pub(crate) fn replaced_at(configuration: &BTreeMap<String, String>, cluster: Uuid) -> Option<u64> {
    // The note has three numbers: when it began, a revision, and an index.
    let note = configuration.get(&replaced(cluster))?;
    Some(note.split(' ').next().and_then(|began| began.parse().ok()).unwrap_or(u64::MAX))
}

/// The name of the entry for a cluster that this one replaced.
pub(crate) fn replaced(cluster: Uuid) -> String {
    format!("{REPLACED}{cluster}")
}

/// The clusters that this one replaced.
pub fn all_replaced(configuration: &BTreeMap<String, String>) -> Vec<Uuid> {
    configuration.keys().filter_map(|name| read_replaced(name)).collect()
}

/// The replaced cluster, if this is the name of such an entry.
pub(crate) fn read_replaced(name: &str) -> Option<Uuid> {
    name.strip_prefix(REPLACED)?.parse().ok()
}
