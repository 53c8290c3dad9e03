//! Small writes and reads, with a connection for each client.

use muster_load::Load;
use tokio::time::{Instant, sleep};

use super::store::Servers;
use super::{Comparison, Sample, Store, Unit};
use crate::machine;
use crate::options::{Options, System};
use crate::report::{Section, count};
use crate::requests::{CLIENTS, Operation, measure_load};

const NODES: usize = 3;

/// The title, the requests and the number of clients.
const LOADS: [(&str, Operation, usize); 8] = [
    ("writes, 1 client", Operation::Write, 1),
    ("writes, 64 clients", Operation::Write, 64),
    ("writes, 256 clients", Operation::Write, 256),
    ("writes of the client library, 64 clients", Operation::SessionWrite, 64),
    ("local reads, 64 clients", Operation::LocalRead, 64),
    ("linearizable reads, 1 client", Operation::LinearizableRead, 1),
    ("linearizable reads, 64 clients", Operation::LinearizableRead, 64),
    ("writes and linearizable reads mixed, 64 clients", Operation::Mixed, 64),
];

pub(crate) async fn measure(options: &Options) -> Section {
    let keys = options.keys(10_000);
    let value_size = options.value_size(256);
    let rounds = options.rounds(5);
    let duration = options.duration(1);
    let systems = [System::Http, System::Grpc, System::Ring, System::Etcd];
    let mut comparison = Comparison::start(options, &systems, NODES).await;
    for store in &comparison.stores {
        store.target(keys, value_size).await.each_once(Operation::Write).await;
    }
    for (title, operation, clients) in LOADS {
        let rate = async |store: &Store| {
            let workers = store.target(keys, value_size).await.workers(operation, clients);
            Sample::rate(measure_load(Load::start(workers, keys), duration, &store.pids()).await)
        };
        comparison.measure(title, Unit::PerSecond, rounds, rate).await;
    }

    // The servers finish their work in the background.
    sleep(options.duration(10)).await;
    let idle = async |store: &Store| {
        let began = Instant::now();
        let before = machine::processor_time(&store.pids());
        sleep(duration).await;
        let used = machine::processor_time(&store.pids()) - before;
        Sample::of(used.div_duration_f64(began.elapsed()) * 1e3 / NODES as f64)
    };
    comparison.measure("processor time of an idle node, per second", Unit::Milliseconds, rounds, idle).await;
    let title = "bytes that an idle node writes, per second";
    if options.selects(title) {
        // The disk's counter cannot tell the stores apart. An idle node tests its disk only every 10 s.
        let window = options.duration(30);
        let written = |store: &Store| store.pids().into_iter().map(machine::written_bytes).sum::<f64>() / NODES as f64;
        let before = Vec::from_iter(comparison.stores.iter().map(written));
        sleep(window).await;
        let rate = |(store, before): (&Store, f64)| Sample::of((written(store) - before) / window.as_secs_f64());
        comparison.results.add_once(title, Unit::Bytes, comparison.stores.iter().zip(before).map(rate));
    }
    comparison.add_memory();

    let mut section = Section::new("Small requests");
    section.note(format!(
        "Three nodes hold {} keys of {value_size} bytes. Each client has its own connection. The clients are spread \
         over all nodes, and a single client uses the leader. The client library adds a retry session over HTTP; in \
         the other columns, its writes are plain writes. Rounds: {rounds} of {duration:?}.",
        count(keys)
    ));
    comparison.results.report(&mut section);
    section
}

/// Compares the loads that ZooKeeper has too. It has no linearizable reads.
pub(crate) async fn measure_beside_zookeeper(options: &Options) -> Section {
    let (keys, value_size) = (options.keys(10_000), options.value_size(256));
    let (rounds, duration, warm_up) = (options.rounds(5), options.duration(1), 20 * options.duration(1));
    let mut comparison = Comparison::start(options, &[System::Http, System::Etcd, System::Zookeeper], NODES).await;
    let rate = async |store: &Store, operation, clients, duration| {
        let workers = store.target(keys, value_size).await.workers(operation, clients);
        Sample::rate(measure_load(Load::start(workers, keys), duration, &store.pids()).await)
    };
    for store in &comparison.stores {
        store.target(keys, value_size).await.each_once(Operation::Create).await;
        // The JVM needs many seconds of load to compile ZooKeeper.
        if matches!(store.servers, Servers::Zookeeper(_)) {
            rate(store, Operation::Write, CLIENTS, warm_up).await;
            rate(store, Operation::LocalRead, CLIENTS, warm_up / 4).await;
        }
    }
    for (title, operation, clients) in LOADS {
        if matches!(operation, Operation::Write | Operation::LocalRead) {
            let rate = async |store: &Store| rate(store, operation, clients, duration).await;
            comparison.measure(title, Unit::PerSecond, rounds, rate).await;
        }
    }

    let mut section = Section::new("Small requests beside ZooKeeper");
    section.note(format!(
        "The keys and the clients are those of \"Small requests\". ZooKeeper first gets {warm_up:?} of writes, and \
         then some reads, to warm up. Rounds: {rounds} of {duration:?}."
    ));
    comparison.results.report(&mut section);
    section
}
