//! Kept versions in a run. The comparison of the replicas shows that all nodes keep the same versions, and this check
//! shows that they are the ones that clients have written.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use muster_store::model::{Author, Freshness};
use muster_store::state::Change;
use muster_test_support::history::operation::{Call, Seen};

use crate::cluster::Cluster;
use crate::scene::spawn_on;

/// How many versions of each key a run keeps.
const VERSIONS: usize = 3;
const TIMEOUT: Duration = Duration::from_secs(10);

/// Keeps the last versions of all keys.
///
/// # Errors
/// If the first node does not accept the rule.
pub fn keep_all_keys(cluster: &mut Cluster) -> Result<(), String> {
    let keyspace = cluster.inspect_parts(0, |parts| parts.keyspace.clone()).ok_or("n0 is not running")?;
    let set = async move { keyspace.set_keep_rule("".into(), VERSIONS as u32, &Author::Node, TIMEOUT).await };
    spawn_on(cluster, 0, set).try_wait(cluster)?.map_err(|error| error.to_string())
}

/// Drops the history before the latest revision that `node` has applied.
///
/// # Errors
/// If the node is not running.
pub fn compact(cluster: &mut Cluster, node: usize) -> Result<(), String> {
    let keyspace = cluster.inspect_parts(node, |parts| parts.keyspace.clone()).ok_or("the node is not running")?;
    // A client may have compacted at the same revision.
    let compact = async move { drop(keyspace.compact(keyspace.revision(), &Author::Node, TIMEOUT).await) };
    spawn_on(cluster, node, compact).try_wait(cluster)
}

/// Returns all changes of `key` that a node knows, newest first.
///
/// # Errors
/// If the node cannot read them.
pub fn read_versions(cluster: &mut Cluster, node: usize, key: &str) -> Result<Vec<Change>, String> {
    let keyspace = cluster.inspect_parts(node, |parts| parts.keyspace.clone()).ok_or("the node is not running")?;
    let key = key.to_owned().into();
    let read = async move { keyspace.list_key_versions(key, None, 100, Freshness::LINEARIZABLE, TIMEOUT).await };
    Ok(spawn_on(cluster, node, read).try_wait(cluster)?.map_err(|error| error.to_string())?.data.0)
}

/// Drops the history, and checks that the kept versions of each key have all of its last acknowledged puts.
pub(crate) fn check_against_record(cluster: &mut Cluster) -> Result<(), String> {
    let mut puts = BTreeMap::<String, BTreeSet<(u64, String)>>::new();
    cluster.recorder.with(|record| {
        for operation in &record.operations {
            if let (Call::Put { key, value, .. }, Seen::Wrote { revision, .. }) = (&operation.call, &operation.seen) {
                puts.entry(key.clone()).or_default().insert((*revision, value.clone()));
            }
        }
    });
    compact(cluster, 0)?;
    for (node, (key, puts)) in (0..cluster.count()).cycle().zip(puts) {
        let kept = read_versions(cluster, node, &key)?;
        let oldest = kept.get(VERSIONS - 1).map_or(0, |change| change.revision);
        for (revision, value) in puts.into_iter().filter(|(revision, _)| *revision >= oldest) {
            let change = kept.iter().find(|change| change.revision == revision);
            let has_value = change.and_then(|change| change.current.as_ref()).is_some_and(|found| found.value == value);
            if !has_value || change.is_none_or(|change| change.attribution.author.is_none()) {
                return Err(format!("n{node} keeps {kept:?}, without the put of {value} to {key} at {revision}"));
            }
        }
    }
    Ok(())
}
