//! The leader keeps only a minority of the voters, for longer than a lease lives. The other nodes are paused, or are
//! behind a partition, where they go on. Evidence: the kernel reports that they are stopped, or dropped packets.

use std::time::Duration;

use muster_test_support::checkers::minority::NOTICED_WITHIN;
use muster_test_support::history::record::Minority;

use super::growth::MAX_VOTERS;
use super::pause::is_stopped;
use super::{Injected, Injecting, block_between, hold_partition};
use crate::firewall::Kind;
use crate::torture::World;

pub(super) fn inject_pause(world: &mut World, _: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let minority = leader_with_minority(world).await?;
        let others = world.others(&minority);
        others.iter().for_each(|&node| world.cluster.nodes[node].process.pause());
        let observed = observe(world, &minority).await;
        let are_stopped = others.iter().all(|&node| is_stopped(world, node));
        others.iter().for_each(|&node| world.cluster.nodes[node].process.resume());
        world.recorder.so_far().minorities.push(Minority { is_outage: true, ..observed? });
        let injected = Injected { on: world.names(&others), evidence: format!("{} in state T", others.len()) };
        are_stopped.then_some(injected).ok_or_else(|| "some processes were not paused".to_owned())
    })
}

pub(super) fn inject_partition(world: &mut World, _: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let minority = leader_with_minority(world).await?;
        block_between(world, &minority, &world.others(&minority), Kind::All)?;
        let observed = observe(world, &minority).await?;
        world.recorder.so_far().minorities.push(observed);
        hold_partition(world, world.names(&minority), Duration::ZERO).await
    })
}

/// The leader, and as many other nodes as a minority of the voters can have.
async fn leader_with_minority(world: &mut World) -> Result<Vec<usize>, String> {
    let leader = world.leader().await?;
    let mut nodes = world.shuffled();
    nodes.sort_by_key(|node| *node != leader);
    nodes.truncate((nodes.len().min(MAX_VOTERS) - 1) / 2);
    Ok(nodes)
}

/// Gives the nodes time to notice that they are a minority, and then asks them.
async fn observe(world: &World, minority: &[usize]) -> Result<Minority, String> {
    let began = world.recorder.now();
    tokio::time::sleep(NOTICED_WITHIN).await;
    let mut claims = Vec::new();
    for node in minority.iter().map(|&node| &world.cluster.nodes[node]) {
        let name = node.name();
        let at = world.recorder.now();
        let ready = world.http.get(node.url("/readyz")).send().await;
        if ready.map_err(|lost| format!("{name} does not answer: {lost:?}"))?.is_ok() {
            claims.push((at, format!("{name} is ready")));
        }
        if node.metric(&world.http, "muster_has_leader").await != Some(0) {
            claims.push((at, format!("muster_has_leader of {name} is not 0")));
        }
    }
    Ok(Minority { began, ended: world.recorder.now(), is_outage: false, claims })
}
