//! Read errors: blocks of a node's files become unreadable, briefly or until the node replaces the files.

use std::fs::{self, File};

use muster_sim_runtime::Millis;
use muster_sim_runtime::disk::BadBlock;

use crate::cluster::Cluster;
use crate::faults::ActiveFault;

/// Breaks a block in some files of a node. Only those in the logs stay bad: the simulation has one thread, so it cannot
/// wait for the repair of a value while it applies an entry.
pub(crate) fn break_blocks(cluster: &mut Cluster, node: usize) {
    let mut directories = Vec::new();
    for keyspace in ["", "ring"] {
        let dir = cluster.directory().join(format!("n{node}")).join(keyspace);
        let Ok(generation) = fs::read_to_string(dir.join("state/current")) else { continue };
        directories.push(dir.join("log"));
        let state = dir.join("state").join(generation.trim());
        directories.extend(["values", "history", "tables"].map(|name| state.join(name)));
    }
    for dir in directories {
        let mut paths = Vec::from_iter(fs::read_dir(&dir).into_iter().flatten().flatten().map(|entry| entry.path()));
        paths.sort();
        for _ in 0..paths.len().min(2) {
            let file = File::open(paths.swap_remove(cluster.sim.draw(0..paths.len()))).expect("the file was listed");
            let offset = cluster.sim.draw(0..file.metadata().expect("the file is open").len().max(1));
            let is_lasting = dir.ends_with("log") && cluster.sim.draw(0..4) > 0;
            let failures_left = if is_lasting { u64::MAX } else { cluster.sim.draw(1..5) };
            cluster.sim.break_block(node, BadBlock { file, offset, failures_left });
        }
    }
}

/// Checks that the victim has read all its data since `began`, knows no corruption, and has not rebuilt itself.
pub(crate) fn check_healed(cluster: &Cluster, fault: &ActiveFault, began: Millis) -> Result<(), String> {
    let node = fault.on[0];
    let status = cluster.inspect_parts(node, |parts| parts.status()).ok_or("the node is not running")?;
    let mut faults = status.health.iter().flat_map(|member| &member.faults);
    let is_corrupt = faults.any(|fault| fault.code.as_str() == "corruption");
    let integrity = status.integrity;
    // The health of the nodes is a few seconds old.
    let has_scrubbed = integrity.scrub_age_ms.is_some_and(|age| age > 2_000 && began + age < muster_sim_runtime::now());
    if has_scrubbed && !is_corrupt && fault.before.identity(node) == cluster.identity(node) {
        return Ok(());
    }
    Err(format!("n{node} reports {integrity:?} and {:?}", status.health))
}
