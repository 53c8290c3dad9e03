//! A leader dies while it uploads the manifest that lists its first snapshot, and its successor cannot upload anything.

use muster_cluster::keyring::Keyring;
use muster_server::archive::ArchiveError;
use muster_server::archive::simulated::{self, FAILURE_PERCENT};
use muster_sim::cluster::Cluster;
use muster_sim::scene::{LIMIT, run_for, spawn};
use muster_sim_runtime::Millis;

/// Runs one node for `limit`, or until it has published a snapshot. Also returns how long the latter took.
fn start(seed: u64, limit: Millis) -> (Cluster, Option<Millis>) {
    let mut cluster = Cluster::new(seed, 1);
    simulated::reset();
    // A snapshot looks unfinished only if it is so slow that a heartbeat overtakes it.
    FAILURE_PERCENT.set(30);
    cluster.more_flags.push("--archive=bucket".to_owned());
    cluster.start(0);
    let published = (0..limit).find(|_| {
        simulated::deliver_late_uploads();
        run_for(&mut cluster, 1);
        cluster.inspect_parts(0, |parts| parts.status().archive?.snapshot_age_ms).flatten().is_some()
    });
    (cluster, published)
}

fn restore(cluster: &mut Cluster) -> Result<(), ArchiveError> {
    let restoring = simulated::restore_keys(cluster.directory().into(), Keyring::default(), None, None);
    spawn(cluster, restoring).wait(cluster).map(drop)
}

/// Returns the result of a restore after the manifest was delayed by `delay`, or `None` if this seed does not delay it.
fn restore_after_late_manifest(seed: u64, delay: Millis) -> Option<Result<(), ArchiveError>> {
    // A trial run shows when the upload has to fail.
    let published = start(seed, LIMIT).1?;
    let (mut cluster, _) = start(seed, published - 2);
    FAILURE_PERCENT.set(100);
    run_for(&mut cluster, 5);
    cluster.set_bootstrapped();
    cluster.stop(0, false);
    restore(&mut cluster).err()?;
    cluster.start(0);
    run_for(&mut cluster, delay);
    simulated::deliver_late_uploads();
    Some(restore(&mut cluster)).filter(|result| !matches!(result, Err(ArchiveError::NoSnapshot(_))))
}

#[test]
fn retention_waits_for_a_late_manifest_but_not_forever() {
    let is_deleted_eventually = (1..200).any(|seed| {
        let Some(result) = restore_after_late_manifest(seed, 6_000) else { return false };
        assert!(result.is_ok(), "seed {seed}: {result:?}");
        // An unfinished snapshot may be what fills the store.
        matches!(restore_after_late_manifest(seed, 130_000), Some(Err(ArchiveError::BrokenSnapshot { .. })))
    });
    assert!(is_deleted_eventually, "no successor has deleted the snapshot");
}
