//! Under the [workload](crate::workload) of 5,000 Kubernetes nodes, a node returns after five minutes, and a new one
//! joins.

use std::collections::BTreeSet;
use std::time::Duration;

use muster_e2e::etcd::{connect, prefix, put};
use muster_e2e::{Cluster, eventually};
use muster_etcd_wire::Method;
use muster_etcd_wire::messages::{RangeRequest, RangeResponse};
use muster_load::Tally;
use tokio::time::{Instant, sleep, sleep_until};

use crate::options::Options;
use crate::report::{Section, count, millis};
use crate::workload::{PODS, Workload};

const TIMEOUT: Duration = Duration::from_secs(600);

pub(crate) async fn measure(options: &Options) -> Section {
    let pods = options.keys(PODS);
    let absence = options.duration(310);
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let absent = (leader + 1) % 3;
    let servers = [leader, (leader + 2) % 3, absent].map(|node| cluster.nodes[node].http());
    Workload::populate(servers[0], pods).await;
    let mut workload = Workload::start(&servers, 2, pods).await;
    let client = connect(servers[0]).await.unwrap();
    let first_revision = put(&client, "mark", "", 0).await;
    let began = Instant::now();

    cluster.nodes[absent].kill();
    // The requests that the killed node had are lost with any store.
    sleep(Duration::from_secs(1)).await;
    workload.take();
    sleep(absence).await;
    let mut rows = vec![row("a node is away", workload.take(), "")];
    for (title, node) in [("it returns", absent), ("a new node joins", cluster.add(&[]))] {
        let means = catch_up(&mut cluster, node, leader).await;
        rows.push(row(title, workload.take(), &means));
    }
    sleep_until(began + 2 * absence).await;
    rows.push(row("four nodes run", workload.take(), ""));
    let oldest = RangeRequest { revision: first_revision, ..prefix("mark") };
    let is_readable = client.call_unary::<RangeResponse>(Method::Range, &oldest).await.is_ok();

    let mut section = Section::new("Absent and new nodes");
    section.note(format!("Three nodes hold {} pods of 10 KB, under the load of 5,000 Kubernetes nodes. Its clients use all three addresses.", count(pods)));
    section.table(&["phase", "time", "requests", "highest p99", "failed", "caught up from"], &rows);
    section.note(format!(
        "After {} s, the history had {} MiB, and its first revision was {}.",
        began.elapsed().as_secs(),
        count(cluster.status(leader).await.disk.history_bytes >> 20),
        if is_readable { "still readable" } else { "compacted" }
    ));
    section
}

/// Starts a node, waits until it is ready, and says how it got the data.
async fn catch_up(cluster: &mut Cluster, node: usize, leader: usize) -> String {
    cluster.nodes[node].start().await;
    let mut shown = BTreeSet::new();
    eventually("the node is ready", TIMEOUT, async || {
        let learners = cluster.nodes[leader].status(&cluster.http).await?.learners;
        shown.extend(learners.iter().filter_map(|learner| learner.snapshot_percent));
        cluster.http.get(cluster.nodes[node].url("/readyz")).send().await.ok().filter(|response| response.status == 200)
    })
    .await;
    match cluster.nodes[node].process.run_log().matches("receiving a snapshot").count() {
        0 => "the log".to_owned(),
        snapshots => format!("snapshots: {snapshots}, with {} steps of progress", shown.len()),
    }
}

fn row(title: &str, flows: Vec<Tally>, means: &str) -> Vec<String> {
    vec![
        title.to_owned(),
        format!("{} s", flows[0].elapsed.as_secs()),
        format!("{}/s", count(flows.iter().map(Tally::successes_per_second).sum::<f64>() as u64)),
        millis(flows.iter().map(|flow| flow.latency_quantile_ms(0.99)).fold(0.0, f64::max)),
        count(flows.iter().map(Tally::failure_count).sum()),
        means.to_owned(),
    ]
}
