//! The replicated configuration: the settings of [`muster_api::settings`], and what follows from its [records](super::records).

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::time::Duration;

pub use muster_api::settings::*;
use uuid::Uuid;

use super::records::{REPLACED, RETENTION_PAUSED};

/// Returns how many voters must remain when the leader demotes unreachable voters. It is at most [`VOTERS`].
pub fn min_voters(configuration: &BTreeMap<String, String>) -> u32 {
    MIN_VOTERS.get(configuration).min(VOTERS.get(configuration))
}

/// Returns whether the setting `name` is carried over when a backup is restored. Settings about individual nodes are
/// not, because they are meaningless in the new cluster. Only a successor inherits the claims to have replaced a cluster.
pub fn is_kept_by_restore(name: &str, is_successor: bool) -> bool {
    ALL.iter().any(|setting| setting.name == name) || (is_successor && parse_replaced_cluster(name).is_some())
}

/// Returns whether retention is paused at this log time; see `RETENTION_PAUSED`.
pub fn is_retention_paused(configuration: &BTreeMap<String, String>, log_time_ms: u64) -> bool {
    RETENTION_PAUSED.check(configuration).is_err() || retention_pause_left(configuration, log_time_ms).is_some()
}

/// Returns for how long after this log time a revert has paused retention.
pub fn retention_pause_left(configuration: &BTreeMap<String, String>, log_time_ms: u64) -> Option<Duration> {
    let until = RETENTION_PAUSED.get_valid(configuration).filter(|until| *until > log_time_ms)?;
    Some(Duration::from_millis(until - log_time_ms))
}

/// Returns the clusters that this cluster has replaced in restores and recoveries, the most recent first.
pub fn replaced_clusters(configuration: &BTreeMap<String, String>) -> Vec<Uuid> {
    let records = configuration.range::<str, _>((Bound::Included(&*REPLACED.name), Bound::Unbounded));
    let mut ids = Vec::from_iter(records.map_while(|(name, _)| parse_replaced_cluster(name)));
    ids.sort_by_cached_key(|id| Reverse(REPLACED.of(id).get_valid(configuration).map(|it| it.time)));
    ids
}

/// Returns the id of the replaced cluster if `name` is a setting of the form `replaced/<id>`.
pub fn parse_replaced_cluster(name: &str) -> Option<Uuid> {
    name.strip_prefix(&*REPLACED.name)?.parse().ok()
}
