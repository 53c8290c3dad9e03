//! A bit flips on the disk of a stopped node, in its log, its state or any other file. The node must refuse the file by
//! name, repair it, or work without it. It must never serve the damaged data. Evidence: the byte before and after, and
//! the node's reaction.

use std::path::PathBuf;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;

use super::{Injected, Injecting};
use crate::cluster::SOON;
use crate::torture::World;
use crate::until;

pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    damage(world, hold, |bytes, chance| flip(bytes, chance))
}

/// Flips a random bit and describes the change.
pub(super) fn flip(bytes: &mut [u8], chance: &mut StdRng) -> Option<String> {
    // Skip zeros: they are mostly unused space, which is never read.
    let written: Vec<usize> = (0..bytes.len()).filter(|at| bytes[*at] != 0).collect();
    let at = *written.get(chance.random_range(0..written.len().max(1)))?;
    let before = bytes[at];
    bytes[at] ^= 1 << chance.random_range(0..8);
    Some(format!("byte {at} changed from {before:#04x} to {:#04x}", bytes[at]))
}

type Change = fn(&mut Vec<u8>, &mut StdRng) -> Option<String>;

/// Damages a file of a stopped node and observes the reaction. Afterwards, the node gets an empty disk, as the error
/// message of a damaged node demands.
pub(super) fn damage(world: &mut World, hold: Duration, change: Change) -> Injecting<'_> {
    Box::pin(async move {
        let victim = world.victim().await?;
        world.cluster.nodes[victim].kill();
        let (file, what) = damage_one(world, victim, change)?;
        tokio::time::sleep(hold / 4).await;
        let found = start_corrupt(world, victim, &file).await?;
        let on = world.names(&[victim]);
        Ok(Injected { on, evidence: format!("{}: {what}; {found}", file.display()) })
    })
}

/// Damages a random file. Returns its path and a description of the damage.
pub(super) fn damage_one(world: &mut World, node: usize, change: Change) -> Result<(PathBuf, String), String> {
    let disk = world.disks.get(node).ok_or("this node has no simulated disk")?;
    let mut files = disk.files();
    while !files.is_empty() {
        let file = files.swap_remove(world.chance.random_range(0..files.len()));
        if let Some(what) = disk.rot(&file, |bytes| change(bytes, &mut world.chance)).flatten() {
            return Ok((file, what));
        }
    }
    Err("there is no data to damage".to_owned())
}

/// Starts the damaged node and describes its reaction. The checkers check the data that it serves.
pub(super) async fn start_corrupt(world: &mut World, node: usize, file: &std::path::Path) -> Result<String, String> {
    world.cluster.nodes[node].spawn();
    let ready = until(SOON, async || {
        let process = &mut world.cluster.nodes[node].process;
        process.ready_now().map(|_| true).or_else(|| process.exited().map(|_| false))
    });
    let ready = ready.await.ok_or("the node neither became ready nor ended")?;
    if ready {
        world.cluster.nodes[node].ready().await;
        world.found_at(node);
        // Read all data from the node, which may make it stop. Then read every key that was ever written, and record
        // the answers for the checkers.
        let read = match world.copy(node).await {
            Ok(_) => world.show(node).await,
            Err(why) => Err(why),
        };
        tokio::time::sleep(Duration::from_millis(500)).await;
        if read.is_ok() && world.cluster.nodes[node].is_running() {
            // Replace the data now. Otherwise the node might find the damage during a later fault, which would get the
            // blame.
            world.cluster.nodes[node].kill();
            world.wipe(node);
            world.start(node).await;
            return Ok("the node serves its data; replaced".to_owned());
        }
    }
    // The log may name only a part of the path: the state engine names its folder.
    let process = &mut world.cluster.nodes[node].process;
    // The last log line may arrive after the process has ended.
    let named = until(Duration::from_secs(1), async || {
        file.iter().skip(1).map(|part| part.to_string_lossy()).find(|part| process.has_logged(&format!("/{part}")))
    });
    let named = named.await;
    let status = process.exited().and_then(|status| status.code());
    if process.is_running() {
        process.kill();
    }
    let named = named
        .ok_or_else(|| format!("{} is damaged, but the log does not name it; status {status:?}", file.display()))?;
    world.wipe(node);
    world.start(node).await;
    Ok(format!("refused (the log names {named}, status {status:?}); replaced"))
}
