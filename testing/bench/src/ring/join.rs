//! A node joins three others that have many keys.

use std::time::{Duration, Instant};

use muster_api::ring::Ring;
use muster_e2e::Cluster;
use tokio::time::sleep;

use super::{is_settled, steady_load, target, wait_for};
use crate::options::Options;
use crate::report::{Section, after, count};
use crate::requests::Operation;

/// Ten times as long as a million keys may take.
const TIMEOUT: Duration = Duration::from_secs(300);

pub(crate) async fn measure(options: &Options) -> Section {
    let keys = options.keys(1_000_000);
    let mut cluster = Cluster::start(3).await;
    let target = target(&cluster.nodes, keys, options);
    target.each_once(Operation::Write).await;
    // The nodes still merge what they have written.
    sleep(options.duration(20)).await;

    let mut load = steady_load(&target);
    sleep(options.duration(20)).await;
    let before = load.take_tally();
    let joiner = cluster.add(&[]);
    let began = Instant::now();
    cluster.nodes[joiner].start().await;
    let name = cluster.nodes[joiner].name();
    let owns_a_slot = |ring: &Ring| ring.nodes.iter().any(|node| node.name == name && node.slots > 0);
    let first = wait_for(&cluster, TIMEOUT, owns_a_slot).await.then(|| began.elapsed());
    let all = wait_for(&cluster, TIMEOUT, |ring| is_settled(ring, 4)).await.then(|| began.elapsed());

    let mut section = Section::new(&format!("A fourth node joins a ring with {} keys", count(keys)));
    section.note(format!("The node owned its first slot {}, and all of its slots {}.", after(first), after(all)));
    section.latencies(&[("before", before), ("while slots move", load.stop().await)]);
    section
}
