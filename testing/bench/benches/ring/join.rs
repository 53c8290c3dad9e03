//! A node joins three others that have many keys.

use std::time::{Duration, Instant};

use muster_api::ring::Ring;
use muster_e2e::Cluster;
use tokio::time::sleep;

use crate::Options;
use crate::load::{self, Load, after};
use crate::report::Section;

/// Ten times as long as a million keys may take.
const LATEST: Duration = Duration::from_secs(300);

pub(crate) async fn measure(options: &Options) -> Section {
    let keys = options.keys(1_000_000);
    let mut section = Section::new(&format!("A fourth node joins, with {keys} keys"));
    let mut cluster = Cluster::start(3).await;
    load::fill(&cluster, keys, options);
    // The nodes still merge what they have written.
    sleep(options.calm()).await;

    let load = Load::start(&cluster, 0..3, keys, options);
    sleep(options.calm()).await;
    let joiner = cluster.add(&[]);
    let begun = load.elapsed().as_secs() as usize;
    let since = Instant::now();
    cluster.nodes[joiner].start().await;
    let ready = since.elapsed();
    let name = cluster.nodes[joiner].name().to_owned();
    let first = load::wait_for(&cluster, LATEST, |ring| slots(ring, &name) > 0).await.map(|_| since.elapsed());
    let all = load::wait_for(&cluster, LATEST, |ring| load::is_settled(ring, 4)).await.map(|_| since.elapsed());
    let ended = load.elapsed().as_secs() as usize + 1;
    let tally = load.end();

    let before = load::p99(&tally, 0..begun);
    let during = load::p99(&tally, begun..ended);
    section.note(format!(
        "{} requests a second went to the first three nodes. Times count from the start of the new process, which was \
         ready {}.",
        options.rate,
        after(Some(ready))
    ));
    let within = |time: Option<Duration>, seconds| time.is_some_and(|time| time <= Duration::from_secs(seconds));
    section.goal(within(first, 1), format!("the node owns its first slot within 1 s: {}", after(first)));
    section.goal(within(all, 30), format!("it owns all of its slots within 30 s: {}", after(all)));
    section.goal(
        during <= 2.0 * before,
        format!("the 99th percentile at most doubles: {before:.1} ms before, {during:.1} ms until the last slot moved"),
    );
    load::check(&mut section, &tally, &cluster);
    section
}

fn slots(ring: &Ring, name: &str) -> usize {
    ring.nodes.iter().find(|node| node.name == name).map_or(0, |node| node.slots)
}
