//! The archive, with MinIO on the same machine.

use std::time::{Duration, Instant};

use muster_e2e::s3::{self, S3Server};
use muster_e2e::{Cluster, Plan, eventually};

use super::{fill, measure_writes};
use crate::machine::peak_mib;
use crate::options::Options;
use crate::report::{Section, after, count, spread, two};
use crate::statistics::largest;

const TIMEOUT: Duration = Duration::from_secs(600);

pub(crate) async fn measure_throughput(options: &Options) -> Section {
    let cases = ["none", "healthy", "hanging"];
    let mut rates = cases.map(|_| Vec::new());
    let mut memory = rates.clone();
    for _ in 0..options.rounds(5) {
        for (number, case) in cases.into_iter().enumerate() {
            let server = S3Server::minio().await;
            let cluster = if case == "none" { Cluster::start(3).await } else { start(&server).await };
            if case != "healthy" {
                server.process.pause();
            }
            rates[number].push(measure_writes(&cluster, 64, options).await["per_second"].as_f64().unwrap());
            memory[number].push(highest_peak_mib(&cluster));
        }
    }
    let mut rows = Vec::new();
    for (number, case) in cases.into_iter().enumerate() {
        let ratios = Vec::from_iter(rates[number].iter().zip(&rates[0]).map(|(with, without)| with / without));
        let [rate, memory] = [&rates, &memory].map(|values| spread(&values[number], |value| count(value as u64)));
        rows.push(vec![case.to_owned(), rate, spread(&ratios, two), memory]);
    }
    let mut section = Section::new("Small writes of 64 clients, with an archive");
    section.table(&["bucket", "writes/s", "ratio", "peak memory, MiB"], &rows);
    section
}

pub(crate) async fn measure_restore(options: &Options) -> Section {
    let keys = options.keys(10_000);
    let server = S3Server::minio().await;
    let mut cluster = start(&server).await;
    cluster.http.delete(cluster.nodes[0].url("/kv?prefix=harness/")).ok().await;
    fill(&cluster, keys).await;
    wait_until_archived(&mut cluster).await;
    let uploading = highest_peak_mib(&cluster);
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    cluster.nodes.iter_mut().for_each(|node| node.wipe());

    let began = Instant::now();
    cluster.spawn_all();
    cluster.ready_all().await;
    let client = cluster.client();
    eventually("a write", TIMEOUT, async || client.put("new", "value").await.ok()).await;
    let serving = began.elapsed();
    for node in 0..3 {
        eventually("all keys", TIMEOUT, async || cluster.status(node).await.keys.filter(|count| *count == keys + 1))
            .await;
    }
    let [serving, replicated] = [serving, began.elapsed()].map(|time| after(Some(time)));
    wait_until_archived(&mut cluster).await;

    let mut section = Section::new(&format!("All disks of a cluster with {} MB are lost", count(keys / 10)));
    section.note(format!("Writes resumed {serving}, including 120 s of waiting. All nodes had all keys {replicated}."));
    let restoring = highest_peak_mib(&cluster);
    section.note(format!(
        "A node's memory peaked at {uploading:.0} MiB before the loss, and {restoring:.0} MiB after it."
    ));
    section
}

async fn start(server: &S3Server) -> Cluster {
    let mut cluster = Plan::new(3).args(&["--archive", s3::URL, "--restore-if-empty"]).lay();
    for (name, value) in server.variables() {
        cluster.nodes.iter_mut().for_each(|node| node.process.set_env(name, &value));
    }
    cluster.registry.start().await;
    cluster.start_all().await;
    wait_until_archived(&mut cluster).await;
    cluster
}

async fn wait_until_archived(cluster: &mut Cluster) {
    eventually("a complete archive", TIMEOUT, async || {
        let leader = cluster.leader().await;
        cluster.status(leader).await.archive.filter(|archive| archive.lag_ms == Some(0))
    })
    .await;
}

fn highest_peak_mib(cluster: &Cluster) -> f64 {
    largest(&Vec::from_iter(cluster.nodes.iter().map(|node| peak_mib(node.process.pid()))))
}
