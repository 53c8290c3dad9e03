//! The replicated configuration: the settings of [`muster_api::settings`], and what follows from its [records](super::records).

use std::collections::BTreeMap;

pub use muster_api::settings::*;
use uuid::Uuid;

use super::records::{REPLACED, RETENTION_PAUSED};

/// Returns how many voters must remain when the leader demotes unreachable voters. It is at most [`VOTERS`].
pub fn min_voters(configuration: &BTreeMap<String, String>) -> u32 {
    MIN_VOTERS.get(configuration).min(VOTERS.get(configuration))
}

/// Returns whether the setting `name` is carried over when a backup is restored. Settings about individual nodes are
/// not, because they are meaningless in the new cluster.
pub fn is_kept_by_restore(name: &str) -> bool {
    ALL.iter().any(|setting| setting.name == name) || name.starts_with(&*REPLACED.name)
}

/// Returns whether retention is paused at this log time; see `RETENTION_PAUSED`.
pub fn is_retention_paused(configuration: &BTreeMap<String, String>, log_time_ms: u64) -> bool {
    RETENTION_PAUSED.get(configuration).map_or(true, |until| Some(log_time_ms) < until)
}

/// Returns when this cluster replaced `cluster`, in seconds since 1970, or `None` if it did not. An unknown time is
/// returned as the far future, which stops no node of that cluster.
pub fn cluster_replacement_time(configuration: &BTreeMap<String, String>, cluster: Uuid) -> Option<u64> {
    let record = REPLACED.of(cluster);
    configuration.contains_key(&*record.name).then(|| record.get_valid(configuration).map_or(u64::MAX, |it| it.time))
}

/// Returns the ids of the earlier clusters that this cluster replaced through recoveries.
pub fn replaced_clusters(configuration: &BTreeMap<String, String>) -> Vec<Uuid> {
    configuration.keys().filter_map(|name| parse_replaced_cluster(name)).collect()
}

/// Returns the id of the replaced cluster if `name` is a setting of the form `replaced/<id>`.
pub fn parse_replaced_cluster(name: &str) -> Option<Uuid> {
    name.strip_prefix(&*REPLACED.name)?.parse().ok()
}
