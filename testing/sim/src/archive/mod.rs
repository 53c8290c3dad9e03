//! Checks the archive, whose uploads get lost, arrive late, and are repeated: a replay up to any index must have the
//! digest that the live state had at that index.

pub mod copies;

use std::collections::BTreeMap;

use muster_cluster::keyring::Keyring;
use muster_server::archive::simulated::{self, FAILURE_PERCENT};
use muster_server::archive::{ArchiveError, HEARTBEAT_INTERVAL};
use muster_sim_runtime::{Millis, disk};

use crate::cluster::Cluster;
use crate::scene::{ask, put, run_for, spawn, until};

const HEARTBEAT: Millis = HEARTBEAT_INTERVAL.as_millis() as Millis;
const RETENTION_SECONDS: u64 = 10;

/// Compares replays of the archive with the live state.
#[derive(Debug, Default)]
pub(crate) struct ArchiveChecker {
    /// The digests of live states that no replay has reached yet, by log index.
    samples: BTreeMap<u64, String>,
    /// The peer keys, which also encrypt the archive.
    keys: Keyring,
    /// The highest setting that any clock has had, in seconds. The cluster's time need not follow clocks that step back.
    latest_clock: u64,
    replays: usize,
    late_uploads: usize,
}

impl ArchiveChecker {
    /// Gives the nodes an archive, with periods so short that a run takes and deletes several snapshots.
    pub(crate) fn new(cluster: &mut Cluster, keys: Keyring) -> Self {
        simulated::reset();
        let flags = [
            "--archive=bucket",
            "--archive-snapshot-interval=6s",
            &format!("--archive-retention={RETENTION_SECONDS}s"),
        ];
        cluster.more_flags.extend(flags.map(str::to_owned));
        Self { keys, ..Self::default() }
    }

    /// Compares the samples that are archived by now, takes a new one, and changes the bucket's reliability.
    pub(crate) fn check(&mut self, cluster: &mut Cluster) -> Result<(), String> {
        self.late_uploads += simulated::deliver_late_uploads();
        self.compare_samples(cluster)?;
        let node = cluster.sim.draw(0..cluster.count());
        self.samples.extend(cluster.inspect_parts(node, |parts| parts.state_digest()).flatten());
        FAILURE_PERCENT.set([0, 20, 20, 50, 100][cluster.sim.draw(0..5_usize)]);
        Ok(())
    }

    /// Rolls all disks back together, so that the cluster uses log indexes again. Returns a summary of all checks.
    pub(crate) fn finish(mut self, cluster: &mut Cluster) -> Result<String, String> {
        self.catch_up(cluster)?;
        restart_all(cluster, disk::keep);
        FAILURE_PERCENT.set(cluster.sim.draw(0..100));
        write_for_a_while(cluster, "rolled back");
        restart_all(cluster, |dir| disk::restore(dir, false));
        write_for_a_while(cluster, "kept");
        // An upload from before the rollback that arrives only now looks like a live copy's upload.
        FAILURE_PERCENT.set(0);
        let late_uploads = simulated::deliver_late_uploads();
        if late_uploads > 0 {
            self.late_uploads += late_uploads;
            resolve_fork(cluster, &self.keys, |cluster| cluster.leader())?;
        }
        self.catch_up(cluster)?;
        Ok(format!("{} replays matched, {} uploads were late", self.replays, self.late_uploads))
    }

    /// Repairs the bucket. As soon as the leader claims that everything is archived, that must be true.
    fn catch_up(&mut self, cluster: &mut Cluster) -> Result<(), String> {
        FAILURE_PERCENT.set(0);
        // An idle cluster would defer its last entries.
        ask(cluster, 0, put("last")).wait(cluster);
        let (index, digest) = until(cluster, "a complete archive", |cluster| {
            cluster.inspect_parts(cluster.leader()?, |parts| {
                let archive = parts.status().archive?;
                let is_complete = archive.lag_ms == Some(0) && archive.snapshot_age_ms.is_some();
                if is_complete { parts.state_digest() } else { None }
            })?
        });
        self.late_uploads += simulated::deliver_late_uploads();
        self.samples.insert(index, digest);
        self.compare_samples(cluster)?;
        let is_missing = std::mem::take(&mut self.samples).contains_key(&index);
        if is_missing {
            Err(format!("the leader reports no lag, but entry {index} cannot be restored"))
        } else {
            Ok(())
        }
    }

    fn compare_samples(&mut self, cluster: &mut Cluster) -> Result<(), String> {
        let clocks = (0..cluster.count()).map(|node| cluster.sim.clock(node).as_secs());
        self.latest_clock = clocks.fold(self.latest_clock, u64::max);
        for (index, live) in self.samples.clone() {
            let replay = simulated::replay_digest(
                cluster.directory().into(),
                self.keys.clone(),
                index,
                cluster.sim.draw(0..2) == 0,
                self.latest_clock + muster_sim_runtime::now().div_ceil(1_000) - RETENTION_SECONDS,
            );
            let replay = async {
                match replay.await {
                    Ok(reached) => Ok(Some(reached)),
                    // The newest timeline is still being created, or begins after the sample.
                    Err(ArchiveError::Empty | ArchiveError::Missing(_)) => Ok(None),
                    Err(ArchiveError::NoSnapshot(_) | ArchiveError::NotCovered(..)) => Ok(None),
                    Err(error) => Err(error.to_string()),
                }
            };
            let reached = spawn(cluster, replay).try_wait(cluster)??;
            let Some((_, replayed)) = reached.filter(|(reached, _)| *reached == index) else { continue };
            if replayed != live {
                return Err(format!("entry {index} was replayed as {replayed}, but the live state was {live}"));
            }
            self.samples.remove(&index);
            self.replays += 1;
        }
        Ok(())
    }
}

/// Waits until the leader must have noticed any fork, and then follows its advice. Returns whether there was a fork.
fn resolve_fork(
    cluster: &mut Cluster,
    keys: &Keyring,
    leader: impl Fn(&Cluster) -> Option<usize>,
) -> Result<bool, String> {
    run_for(cluster, 2 * HEARTBEAT);
    let advice = until(cluster, "a healthy archive, or advice", |cluster| {
        let archive = cluster.inspect_parts(leader(cluster)?, |parts| parts.status().archive)??;
        let advice = archive.error.as_ref().map_or(Some(""), |error| Some(error.split_once("archive drop")?.1))?;
        archive.snapshot_age_ms.map(|_| advice.trim_end_matches('`').to_owned())
    });
    let names = Vec::from_iter(advice.split(" --timeline ").skip(1).map(str::to_owned));
    if names.is_empty() {
        return Ok(false);
    }
    let dropped = spawn(cluster, simulated::drop_branches(keys.clone(), names.clone())).try_wait(cluster)?;
    dropped.map(|()| true).map_err(|error| format!("cannot drop {names:?}: {error}"))
}

fn restart_all(cluster: &mut Cluster, change_disk: fn(&std::path::Path) -> std::io::Result<()>) {
    for node in 0..cluster.count() {
        cluster.stop(node, false);
        change_disk(&cluster.directory().join(format!("n{node}"))).expect("the disk is copied");
    }
    (0..cluster.count()).for_each(|node| cluster.start(node));
    until(cluster, "a complete cluster", |cluster| cluster.is_complete().ok());
}

fn write_for_a_while(cluster: &mut Cluster, value: &str) {
    for _ in 0..cluster.sim.draw(1..10) {
        ask(cluster, 0, put(value)).wait(cluster);
        run_for(cluster, 300);
    }
}
