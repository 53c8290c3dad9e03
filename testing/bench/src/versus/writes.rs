//! Increments of one key, and small writes to a slow disk.

use std::time::Duration;

use muster_load::Load;

use super::{Comparison, Sample, Store, Topology, Unit};
use crate::options::{Options, System};
use crate::report::{Section, count};
use crate::requests::{CLIENTS, Operation, measure_load};

/// Typical of a network volume in a cloud.
const FSYNC_DELAY: Duration = Duration::from_millis(3);

pub(crate) async fn measure_increments(options: &Options) -> Section {
    let keys = options.keys(10_000);
    let value_size = options.value_size(256);
    let rounds = options.rounds(5);
    let duration = options.duration(2);
    let mut comparison = Comparison::start(options, &[System::Http], 3).await;
    let rate = async |store: &Store, operation| {
        let workers = store.target(keys, value_size).await.workers(operation, CLIENTS);
        Sample::rate(measure_load(Load::start(workers, keys), duration, &store.pids()).await)
    };
    let increments = async |store: &Store| rate(store, Operation::Increment).await;
    comparison.measure("increments of one key", Unit::PerSecond, rounds, increments).await;
    let relative = async |store: &Store| {
        let puts = rate(store, Operation::Write).await;
        Sample::of(increments(store).await.value / puts.value)
    };
    comparison.measure("the same, relative to puts", Unit::Factor, rounds, relative).await;
    let mut section = Section::new("A counter");
    section.note(format!(
        "{CLIENTS} clients are spread over three nodes. They increment the same key, or put {value_size} bytes into {} \
         keys. Rounds: {rounds} of {duration:?}.",
        count(keys)
    ));
    comparison.results.report(&mut section);
    section
}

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
