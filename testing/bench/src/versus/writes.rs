//! Small writes to a slow disk, and writes whose versions are kept.

use std::time::Duration;

use muster_e2e::etcd::write_all;
use muster_etcd_wire::messages::PutRequest;
use muster_load::Load;
use serde_json::json;
use tokio::time::sleep;

use super::{Comparison, Results, Sample, Stopwatch, Store, Topology, Unit};
use crate::options::{Options, System};
use crate::report::{Section, count};
use crate::requests::{CLIENTS, Operation, PREFIX, key_name, measure_load, random_value};

/// Typical of a network volume in a cloud.
const FSYNC_DELAY: Duration = Duration::from_millis(3);

pub(crate) async fn measure_slow_fsync(options: &Options) -> Section {
    let keys = options.keys(10_000);
    let value_size = options.value_size(256);
    let rounds = options.rounds(3);
    let duration = options.duration(1);
    let topology = Topology { fsync_delay: Some(FSYNC_DELAY), ..Topology::new(3) };
    let mut comparison = Comparison::start_in(options, &[System::Grpc, System::Etcd], topology).await;
    for (title, clients) in [("writes, 1 client", 1), ("writes, 8 clients", 8), ("writes, 64 clients", 64)] {
        let rate = async |store: &Store| {
            let workers = store.target(keys, value_size).await.workers(Operation::Write, clients);
            let measurement = measure_load(Load::start(workers, keys), duration, &store.pids()).await;
            let median = Duration::from_micros(measurement.tally.writes.value_at_quantile(0.5));
            assert!(median >= FSYNC_DELAY, "{} did not wait for a delayed fsync", store.name);
            Sample::rate(measurement)
        };
        comparison.measure(title, Unit::PerSecond, rounds, rate).await;
    }
    let mut section = Section::new("A slow fsync");
    section.note(format!(
        "`strace` adds {FSYNC_DELAY:?} to every fsync of three nodes. The clients write {} keys of {value_size} bytes. \
         They are spread over all nodes, and a single client uses the leader. Rounds: {rounds} of {duration:?}.",
        count(keys)
    ));
    comparison.results.report(&mut section);
    section
}

/// Compares a cluster that keeps the versions of all keys with a cluster that has no rule.
pub(crate) async fn measure_kept_versions(options: &Options) -> Section {
    let (value_size, rounds, duration) = (options.value_size(256), options.rounds(5), options.duration(1));
    let mut results = Results::default();
    for (keys, versions) in [(1_000, 20), (1_000, 100), (options.keys(30_000), 20)] {
        let mut comparison = Comparison::start(options, &[System::Http, System::Http], 3).await;
        comparison.results.names = vec!["with a rule".to_owned(), "without".to_owned()];
        let url = format!("http://{}/versions/rules", comparison.stores[0].addresses().await[0]);
        let rule = json!({ "prefix": PREFIX, "versions": versions });
        let http = muster_e2e::http::builder(&Default::default()).build().unwrap();
        http.put(url).json(&rule).send().await.unwrap().error_for_status().unwrap();
        // Each measured write also drops the oldest version of its key.
        for (store, passes) in comparison.stores.iter().zip([versions + 1, 1]) {
            let client = store.connect().await;
            let put =
                |key| PutRequest { key: key_name(key).into(), value: random_value(value_size), ..Default::default() };
            for _ in 0..passes {
                write_all(&client, (0..keys).map(|key| put(key).into())).await;
            }
            store.wait_until_idle().await;
        }
        let cost = async |store: &Store| {
            let workers = store.target(keys, value_size).await.workers(Operation::Write, CLIENTS);
            let stopwatch = Stopwatch::start(store);
            let load = Load::start(workers, keys);
            sleep(duration).await;
            let tally = load.stop().await;
            // The merges that these writes have caused count too.
            store.wait_until_idle().await;
            Sample {
                errors: tally.errors.clone(),
                ..Sample::of(stopwatch.processor_millis() / tally.success_count() as f64)
            }
        };
        let title = format!("{versions} versions of {} keys", count(keys));
        comparison.measure(&title, Unit::Milliseconds, rounds, cost).await;
        results.append(comparison.results);
    }
    let mut section = Section::new("Writes under a rule that keeps versions");
    section.note(format!(
        "{CLIENTS} clients put {value_size} bytes through three nodes. The figure is the CPU time of all nodes for one \
         put, once each key has all its versions. Rounds: {rounds} of {duration:?}."
    ));
    results.report(&mut section);
    section
}
