//! The [workload](crate::workload) of a Kubernetes cluster with 5,000 nodes, on three nodes of each store.

use muster_load::Tally;
use tokio::time::sleep;

use super::floods::run_quiet_client;
use super::{Comparison, Sample, Unit};
use crate::machine;
use crate::options::{Options, System};
use crate::report::{Section, count};
use crate::workload::{FLOWS, PODS, Workload};

pub(crate) async fn measure(options: &Options) -> Section {
    let pods = options.keys(PODS);
    let duration = options.duration(30);
    let mut comparison = Comparison::start(options, &[System::Grpc, System::Etcd], 3).await;
    let mut tallies = Vec::new();
    let mut quiet = Vec::new();
    let mut costs = Vec::new();
    for store in &comparison.stores {
        eprintln!("measuring {}", store.name);
        let servers = store.addresses().await;
        Workload::populate(servers[0], pods).await;
        let mut workload = Workload::start(&servers, servers.len(), pods).await;
        sleep(duration / 6).await;
        workload.take();
        let before = machine::processor_time(&store.pids());
        quiet.push(Sample::latency(&run_quiet_client(servers[0], duration).await, 0.9));
        tallies.push(workload.take());
        let used = machine::processor_time(&store.pids()) - before;
        costs.push(Sample::of(used.div_duration_f64(duration) * 1e3));
    }
    let results = &mut comparison.results;
    let rates = tallies.iter().map(|flows| Sample::of(flows.iter().map(Tally::successes_per_second).sum()));
    results.add_once("requests", Unit::PerSecond, rates);
    for (index, flow) in FLOWS.iter().enumerate() {
        let tails = tallies.iter().map(|flows| Sample::latency(&flows[index], 0.99));
        results.add_once(&format!("p99 of {}", flow.title), Unit::Milliseconds, tails);
    }
    results.add_once("p90 of a quiet client at another address", Unit::Milliseconds, quiet.into_iter());
    results.add_once("processor time of all nodes, per second", Unit::Milliseconds, costs.into_iter());
    comparison.add_memory();

    let mut section = Section::new("The load of 5,000 Kubernetes nodes");
    section.note(format!(
        "Three nodes hold {} pods of 10 KB. Each second, clients try 1,617 transactions with 6 MB, and 800 reads. Each \
         node sends all changes to a watch, with their previous values. One run of {duration:?}.",
        count(pods)
    ));
    comparison.results.report(&mut section);
    section
}
