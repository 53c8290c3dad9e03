//! A follower is disconnected, paused or stopped, while the other nodes write so much that they purge the log entries
//! it needs. So it must receive a snapshot. Or its link is so slow that it falls behind. Evidence: the other nodes have
//! purged these entries, and the follower logs that it receives a snapshot. With a slow link, the log may reach it in
//! time.

use std::time::{Duration, Instant};

use rand::RngExt;

use super::{Injected, Injecting};
use crate::cluster::SOON;
use crate::torture::World;
use crate::torture::filler::Filler;
use crate::until;

/// 40 MiB: more than two log segments (only whole ones are purged) and the entries kept after the last snapshot.
const ENOUGH: usize = 40 << 20;
/// 4 s: a node checks four times in this period whether a snapshot is due.
const MIN_CUT: Duration = Duration::from_secs(4);
/// 60 s for something that usually takes a few seconds.
const WITHIN: Duration = Duration::from_secs(60);
/// 4 Mbit/s: slower than the writes, but some data always gets through.
const NARROW: u32 = 4_000;
/// 200 ms: the length of the queue in front of the slow link.
const LATE: u32 = 200;
/// Logged by a node that receives a snapshot.
const RECEIVES: &str = "receiving a snapshot up to";

pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let victim = world.follower().await?;
        let received = |world: &World| world.cluster.nodes[victim].process.whole_log().matches(RECEIVES).count();
        let before = received(world);
        let ways = ["cut off", "asleep", "stopped", "slow"];
        let way = ways[world.rng.random_range(0..ways.len())];
        match way {
            "cut off" => world.net.cut(victim),
            "asleep" => world.cluster.nodes[victim].process.pause(),
            "slow" => world.net.narrow(victim, NARROW, LATE)?,
            _ => drop(world.cluster.nodes[victim].stop().await),
        }
        let since = Instant::now();
        let mut filler = Filler::default();
        let others = world.others(&[victim]);
        let through = world.one_of(&others);
        let left =
            until(SOON, async || index(world, &others, "last_log").await).await.map_or(u64::MAX, |(_, last)| last);
        let gone = async |world: &World| index(world, &others, "purged").await.is_some_and(|(least, _)| least > left);
        while filler.bytes < ENOUGH || since.elapsed() < MIN_CUT.max(hold) || !gone(world).await {
            if since.elapsed() > WITHIN {
                break;
            }
            filler.add(world, through).await;
        }
        let gone = gone(world).await;
        let away = since.elapsed();
        match way {
            "cut off" => world.net.heal(victim),
            "asleep" => world.cluster.nodes[victim].process.resume(),
            "slow" => world.net.remove_bandwidth_limit(victim),
            _ => world.start(victim).await,
        }
        let told = async || (received(world) > before || way == "slow").then_some(());
        let told = until(WITHIN, told).await;
        let written = filler.bytes >> 20;
        filler.remove(world, through).await?;
        let snapshots = received(world) - before;
        let summary = format!("{way} for {:.1} s and {written} MiB", away.as_secs_f64());
        match (gone, told) {
            (true, Some(())) => {
                Ok(Injected { on: world.names(&[victim]), evidence: format!("{summary}, sent {snapshots} snapshots") })
            }
            (true, None) => Err(format!("{summary}, but no snapshot")),
            (false, _) => Err(format!("{summary}, but another node still has the log entries")),
        }
    })
}

/// Minimum and maximum of a log index that these nodes report; `None` unless all of them answer.
async fn index(world: &World, nodes: &[usize], which: &str) -> Option<(u64, u64)> {
    let series = format!("muster_raft_{which}_index");
    let mut least = u64::MAX;
    let mut greatest = 0;
    for &node in nodes {
        let index = world.cluster.nodes[node].metric(&world.http, &series).await?;
        least = least.min(index);
        greatest = greatest.max(index);
    }
    Some((least, greatest))
}
