//! The latency of writes while all nodes scrub their data.

use std::time::Duration;

use muster_e2e::{Cluster, eventually};

use super::{fill, measure_writes, run};
use crate::options::Options;
use crate::report::{Section, spread, two};

pub(crate) async fn measure(options: &Options) -> Section {
    let cluster = Cluster::start(3).await;
    fill(&cluster, options.keys(3_000)).await;
    let mut p99 = [Vec::new(), Vec::new()];
    for _ in 0..options.rounds(5) {
        for is_scrubbing in [false, true] {
            set_scrubbing(&cluster, is_scrubbing).await;
            let micros = measure_writes(&cluster, 16, options).await["micros"]["p99"].as_f64().unwrap();
            p99[usize::from(is_scrubbing)].push(micros / 1_000.0);
        }
    }
    let [without, with] = p99;
    let ratios = Vec::from_iter(with.iter().zip(&without).map(|(with, without)| with / without));
    let mut section = Section::new("The p99 latency of 16 writers during a scrub");
    section.table(&["without, ms", "with, ms", "ratio"], &[[without, with, ratios].map(|it| spread(&it, two)).into()]);
    section
}

/// Starts a scrub at the default rate on all nodes, or lets the running scrubs finish quickly.
async fn set_scrubbing(cluster: &Cluster, is_on: bool) {
    run(cluster, if is_on { "cluster config scrub-rate 8MiB" } else { "cluster config scrub-rate 1GiB" }).await;
    if is_on {
        run(cluster, "cluster config check-interval 1s").await;
    }
    for node in 0..3 {
        eventually("the scrub starts or ends", Duration::from_secs(60), async || {
            Some(cluster.status(node).await.integrity).filter(|it| it.scrub_percent.is_some() == is_on)
        })
        .await;
    }
    run(cluster, "cluster config check-interval 24h").await;
}
