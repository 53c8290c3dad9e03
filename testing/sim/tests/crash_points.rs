//! Power failures at every fifth sync of a node, once before and once after the data reaches the disk.
//!
//! Every run executes the same script: the nodes form a cluster, and clients write until segments, snapshots and purges
//! of the log have happened. After the failure the node restarts, and the checkers check the record.
//!
//! `MUSTER_SYNCS=1..999` tries all syncs, and `MUSTER_SYNCS=7..8` only one. `MUSTER_SEED` selects the seeds,
//! which determine the delays of the network and the fate of unsynced sectors.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::print_stdout, reason = "tests")]

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use muster_sim::client::Worker;
use muster_sim::cluster::Cluster;
use muster_sim::watchdog;
use muster_sim_runtime::Millis;
use muster_sim_runtime::disk::Moment;
use muster_test_support::checkers;
use muster_test_support::history::operation::{Call, Condition, Freshness, Seen};
use muster_test_support::history::record::{Copy, Injection, Record};
use muster_test_support::history::script::Executor;
use muster_test_support::seeds;

/// The distance between the tested syncs.
const STRIDE: usize = 5;
/// The limit for every wait, in virtual time.
const LIMIT: Millis = 60_000;
/// How long the machine has no power.
const OUTAGE: Millis = 150;
/// The pause before an operation is repeated.
const RETRY: Duration = Duration::from_millis(20);
/// The number of writes. Each has 3 KiB, so they fill several log segments of 32 KiB.
const WRITES: usize = 60;
/// The pause between two pairs of writes. The nodes check the length of their log only once a second.
const PACE: Duration = Duration::from_millis(60);
const VALUE: usize = 3 << 10;

/// The sync at which the power fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Crash {
    node: usize,
    sync: u64,
    moment: Moment,
}

struct Run {
    cluster: Cluster,
    crash: Option<Crash>,
    /// The time of the power failure.
    failed: Option<Millis>,
}

impl Run {
    fn step(&mut self) {
        self.cluster.step().unwrap();
        let Some(Crash { node, .. }) = self.crash else { return };
        if !self.cluster.sim.runs(node) {
            let failed = *self.failed.get_or_insert(muster_sim_runtime::now());
            if muster_sim_runtime::now() >= failed + OUTAGE {
                self.cluster.start(node);
            }
        }
    }

    fn until(&mut self, what: &str, ready: impl Fn(&Cluster) -> bool) {
        let began = muster_sim_runtime::now();
        while !ready(&self.cluster) {
            self.step();
            assert!(muster_sim_runtime::now() < began + LIMIT, "{:?}: {what}: not within {LIMIT} ms", self.crash);
        }
    }

    fn worker(&self) -> Worker {
        let nodes = self.cluster.requests.clone();
        let recorder = self.cluster.recorder.clone();
        Worker { number: 0, nodes, recorder, control: None }
    }

    fn run_client(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        let finished = Arc::new(AtomicBool::new(false));
        let signal = finished.clone();
        self.cluster.sim.spawn(self.cluster.clients(), async move {
            task.await;
            signal.store(true, Ordering::Relaxed);
        });
        self.until("all operations are done", move |_| finished.load(Ordering::Relaxed));
    }
}

/// Repeats a write on one node after another until it succeeds. Each attempt has a different value.
async fn write(worker: Worker, number: usize) {
    for attempt in 0_usize.. {
        let key = format!("key/{}", number % 7);
        let value = format!("{number}.{attempt}.{}", "x".repeat(VALUE));
        let call = match number % 9 {
            8 => Call::Delete { key, condition: Condition::Always, again: None },
            _ => Call::Put { key, value, condition: Condition::Always, again: None },
        };
        let seen = worker.perform(&call, number + attempt).await;
        if matches!(seen, Seen::Wrote { .. }) {
            return;
        }
        tokio::time::sleep(RETRY).await;
    }
}

/// Lists the keys of a node. Repeats the request while the node does not run.
async fn list(prefix: &str, worker: &Worker, node: usize) -> Seen {
    let call = Call::List { prefix: prefix.to_owned(), freshness: Freshness::Linearizable };
    loop {
        let seen = worker.perform(&call, node).await;
        if matches!(seen, Seen::Listed { .. }) {
            return seen;
        }
        tokio::time::sleep(RETRY).await;
    }
}

async fn read(worker: Worker, key: usize, node: usize) {
    let call = Call::Get { key: format!("key/{key}"), freshness: Freshness::Linearizable };
    worker.perform(&call, node).await;
}

/// Runs the script. Returns the record and the number of syncs of each node.
fn script(seed: u64, count: usize, crash: Option<Crash>) -> (Record, Vec<u64>) {
    watchdog::begin(seed);
    let mut run = Run { cluster: Cluster::new(seed, count), crash, failed: None };
    if let Some(Crash { node, sync, moment }) = crash {
        run.cluster.sim.fail_power_at_sync(node, sync, moment);
    }
    (0..count).for_each(|node| run.cluster.start(node));
    run.until("all nodes are voters", |cluster| cluster.is_complete().is_ok());
    run.cluster.set_bootstrapped();
    let worker = run.worker();
    run.run_client(async move {
        // The checkers count revisions from here on.
        list("nothing/", &worker, 0).await;
        // Two concurrent writes, so that some batches of the log have two entries.
        for number in (0..WRITES).step_by(2) {
            tokio::join!(write(worker.clone(), number), write(worker.clone(), number + 1));
            read(worker.clone(), number % 7, number / 2).await;
            tokio::time::sleep(PACE).await;
        }
    });
    run.until("all nodes are voters", |cluster| cluster.is_complete().is_ok());
    let purged = |cluster: &Cluster, node| cluster.inspect(node, |it| it.view.raft_metrics().purged_index) > Some(0);
    run.until("all logs are purged", |cluster| (0..count).all(|node| purged(cluster, node)));
    for node in 0..count {
        let worker = run.worker();
        run.run_client(async move {
            if let Seen::Listed { found, applied, .. } = list("", &worker, node).await {
                let copy = Copy { node, revision: applied.unwrap_or(0), found };
                worker.recorder.with(|record| record.copies.push(copy));
            }
        });
    }
    let syncs = (0..count).map(|node| run.cluster.sim.syncs(node)).collect();
    let mut record = run.cluster.recorder.with(std::mem::take);
    assert_eq!(record.copies.len(), count, "{crash:?}: the keys of a node are missing");
    if let Some(crash) = crash {
        // The run is identical until the failure, so the sync must have happened.
        let failed = run.failed.unwrap_or_else(|| panic!("{crash:?}: the sync was never reached"));
        let began = failed * 1_000;
        let sectors = run.cluster.sim.sectors(crash.node);
        let fault = format!("{crash:?}");
        let evidence = format!("at {failed} ms, {sectors:?}");
        let on = format!("n{}", crash.node);
        // This test has no limit for the recovery.
        let ended = began;
        let recovered = Some(began);
        record.injections.push(Injection { fault, on, began, ended, recovered, evidence });
    }
    (record, syncs)
}

/// Parses a range such as `7..8`.
fn range(given: &str) -> Option<Range<u64>> {
    let (from, to) = given.split_once("..")?;
    Some(from.parse().expect("a number")..to.parse().expect("a number"))
}

fn fail_at_syncs(count: usize, node: usize) {
    for seed in seeds::all([1]) {
        let (_, syncs) = script(seed, count, None);
        let syncs = syncs[node];
        assert!(syncs > 60, "{syncs}");
        let all = 1..syncs + 1;
        let requested = range(&std::env::var("MUSTER_SYNCS").unwrap_or_default());
        let stride = if requested.is_some() { 1 } else { STRIDE };
        let chosen = requested.unwrap_or(all.clone());
        let chosen = (chosen.start.max(all.start)..chosen.end.min(all.end)).step_by(stride);
        println!("seed {seed}: syncs {chosen:?} of {all:?} of n{node} of {count}");
        for (sync, moment) in chosen.flat_map(|sync| [(sync, Moment::Before), (sync, Moment::After)]) {
            let (record, _) = script(seed, count, Some(Crash { node, sync, moment }));
            let what: Vec<String> = checkers::check(&record).iter().take(5).map(ToString::to_string).collect();
            let reproduce = format!("MUSTER_SEED={seed} MUSTER_SYNCS={sync}..{}", sync + 1);
            assert!(what.is_empty(), "{reproduce} n{node} of {count}, {moment:?}: {what:#?}\n{:?}", record.injections);
        }
    }
}

#[test]
#[ignore = "repeats its scene for many fsyncs"]
fn the_first_node_survives_power_failures_at_its_syncs() {
    fail_at_syncs(3, 0);
}

#[test]
#[ignore = "repeats its scene for many fsyncs"]
fn a_joining_node_survives_power_failures_at_its_syncs() {
    fail_at_syncs(3, 1);
}

#[test]
#[ignore = "repeats its scene for many fsyncs"]
fn a_lone_node_survives_power_failures_at_its_syncs() {
    fail_at_syncs(1, 0);
}
