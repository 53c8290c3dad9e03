//! A bit flips on the disk of a stopped node, in its log, its state or any other file. The node must heal itself, and
//! must never serve the corrupt data. Evidence: the byte before and after, and the node's repairs.

use std::path::PathBuf;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;

use super::{Injected, Injecting};
use crate::cli::muster;
use crate::cluster::SOON;
use crate::torture::World;
use crate::until;

pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    corrupt(world, hold, |bytes, rng| flip(bytes, rng))
}

/// Flips a random bit and describes the change.
pub(super) fn flip(bytes: &mut [u8], rng: &mut StdRng) -> Option<String> {
    // Skip zeros: they are mostly unused space, which is never read.
    let written: Vec<usize> = (0..bytes.len()).filter(|at| bytes[*at] != 0).collect();
    let at = *written.get(rng.random_range(0..written.len().max(1)))?;
    let before = bytes[at];
    bytes[at] ^= 1 << rng.random_range(0..8);
    Some(format!("byte {at} changed from {before:#04x} to {:#04x}", bytes[at]))
}

type Change = fn(&mut Vec<u8>, &mut StdRng) -> Option<String>;

/// Corrupts a file of a stopped node, and waits until the node has healed.
pub(super) fn corrupt(world: &mut World, hold: Duration, change: Change) -> Injecting<'_> {
    Box::pin(async move {
        let victim = world.victim().await?;
        world.cluster.nodes[victim].kill();
        let (file, what) = corrupt_one_file(world, victim, change)?;
        tokio::time::sleep(hold / 4).await;
        world.introduce(victim);
        world.cluster.nodes[victim].spawn();
        let found = wait_until_healed(world, victim).await?;
        let on = world.names(&[victim]);
        Ok(Injected { on, evidence: format!("{}: {what}; {found}", file.display()) })
    })
}

/// Corrupts a random file. Returns its path and a description of the corruption.
pub(super) fn corrupt_one_file(world: &mut World, node: usize, change: Change) -> Result<(PathBuf, String), String> {
    let disk = world.disks.get(node).ok_or("this node has no simulated disk")?;
    let mut files = disk.files();
    while !files.is_empty() {
        let file = files.swap_remove(world.rng.random_range(0..files.len()));
        if let Some(what) = disk.rot(&file, |bytes| change(bytes, &mut world.rng)).flatten() {
            return Ok((file, what));
        }
    }
    Err("there is no data to corrupt".to_owned())
}

/// Runs checks until the corrupt node passes one, and describes what it did. The checkers check the data that it
/// serves.
pub(super) async fn wait_until_healed(world: &mut World, node: usize) -> Result<String, String> {
    let other = world.cluster.endpoint(world.others(&[node])[0]);
    let mut report = String::new();
    let has_healed = until(3 * SOON, async || {
        let check = muster(&["--endpoint", &other, "cluster", "check"]).await;
        report = check.out + &check.err;
        let node = &world.cluster.nodes[node];
        if node.process.has_logged("already rebuilt in the last 24 hours") || report.contains("already rebuilt") {
            return Some(false);
        }
        (check.status == Some(0) && report.contains(&format!("{} is intact", node.name()))).then_some(true)
    });
    if !has_healed.await.ok_or_else(|| format!("the node has not healed: {report}"))? {
        world.cluster.nodes[node].kill();
        world.wipe(node);
        world.start(node).await;
        return Ok("the node may not rebuild itself twice in a day; replaced".to_owned());
    }
    world.cluster.nodes[node].ready().await;
    world.found_at(node);
    world.show(node).await?;
    let repairs = world.cluster.status(node).await.integrity.repairs;
    Ok(repairs.last().map_or("the node needed no repair".to_owned(), |last| format!("the node last {last}")))
}
