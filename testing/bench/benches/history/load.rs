//! The cluster and the load on it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use muster_api::session::WriteId;
use muster_e2e::Cluster;
use muster_e2e::drive::requests::{Request, of_log};
use muster_e2e::drive::{Job, Operation, Requests, Tally};
use tokio::task::{block_in_place, spawn_blocking};

/// The load uses 10,000 keys.
pub(crate) const KEYS: u64 = 10_000;
const LANES: u32 = 64;
/// An hour, for loads that end by themselves.
const MAX_DURATION: Duration = Duration::from_secs(3600);

/// Three nodes that have all keys of the load. Requests go to the leader.
#[derive(Debug)]
pub(crate) struct Store {
    pub(crate) cluster: Cluster,
    pub(crate) leader: usize,
    /// The load picks from this many keys.
    pub(crate) keys: u64,
}

/// The result of a round at full speed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Rate {
    pub(crate) per_second: f64,
    /// Processor time for one request in microseconds: of all nodes, and of this program.
    processor: [f64; 2],
}

impl Store {
    pub(crate) async fn of(mut cluster: Cluster) -> Self {
        let store = Self { leader: cluster.settled().await, cluster, keys: KEYS };
        store.write_each(KEYS, of_log);
        store
    }

    /// The address of a node, counted from the leader.
    pub(crate) fn node(&self, number: usize) -> SocketAddr {
        self.cluster.nodes[(self.leader + number) % 3].http()
    }

    fn job(&self, operation: Operation) -> Job {
        let requests = vec![Requests { operation, keys: self.keys, value: 256, build: of_log }];
        let targets = vec![self.node(0)];
        Job { targets, lanes: LANES as usize, requests, warm_up: Duration::ZERO, measured: MAX_DURATION }
    }

    /// Writes each of so many keys once.
    pub(crate) fn write_each(&self, keys: u64, build: fn(Operation, &str, &[u8], Option<WriteId>) -> Request) {
        let mut job = self.job(Operation::Write);
        job.requests[0] = Requests { keys, build, ..job.requests[0] };
        let tally = block_in_place(|| job.run_each_once()).expect("the nodes answer");
        assert_eq!(tally.first_failure(), None);
    }

    /// Sends requests at full speed for 4 s.
    pub(crate) fn rate(&self, operation: Operation) -> Rate {
        let job = Job { warm_up: Duration::from_secs(1), measured: Duration::from_secs(4), ..self.job(operation) };
        let pids: Vec<u32> = self.cluster.nodes.iter().map(|node| node.process.pid()).collect();
        let outcome = block_in_place(|| job.run(&pids)).expect("the nodes answer");
        assert_eq!(outcome.tallies[0].first_failure(), None);
        let answers = outcome.tallies[0].answers() as f64;
        let times = [outcome.servers.iter().map(|node| node.processor()).sum(), outcome.own.processor()];
        let processor = times.map(|time| time.as_secs_f64() * 1e6 / answers);
        Rate { per_second: answers / outcome.took.as_secs_f64(), processor }
    }

    /// Sends requests at a steady rate for as long as `work` takes. All of them must succeed.
    pub(crate) async fn under_load<T>(
        &self,
        operation: Operation,
        per_second: f64,
        work: impl Future<Output = T>,
    ) -> (T, Tally) {
        let job = self.job(operation);
        let stop = Arc::new(AtomicBool::new(false));
        let pause = Duration::from_secs(LANES.into()).div_f64(per_second);
        let flag = stop.clone();
        let running = spawn_blocking(move || job.run_paced(pause, &flag));
        let result = work.await;
        stop.store(true, Ordering::Relaxed);
        let tally = running.await.unwrap().expect("the nodes answer");
        assert_eq!(tally.first_failure(), None);
        (result, tally)
    }
}

/// A quantile of the latencies in milliseconds.
pub(crate) fn millis(tally: &Tally, quantile: f64) -> f64 {
    tally.latencies().value_at_quantile(quantile) as f64 / 1e6
}

/// The lowest value, the median and the highest.
fn spread(values: impl Iterator<Item = f64>) -> [f64; 3] {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    [values[0], values[values.len() / 2], values[values.len() - 1]]
}

/// The median ratio of each second round to the first, and a description.
pub(crate) fn compare(pairs: &[(Rate, Rate)]) -> (f64, String) {
    let [low, ratio, high] = spread(pairs.iter().map(|(first, second)| second.per_second / first.per_second));
    let both = |of: fn(&Rate) -> f64| {
        let first = pairs.iter().map(|pair| of(&pair.0));
        let second = pairs.iter().map(|pair| of(&pair.1));
        format!("{:.0} to {:.0}", spread(first)[1], spread(second)[1])
    };
    let text = format!(
        "{ratio:.2} ({low:.2} to {high:.2} in {} rounds), from {} a second. Processor time per request: from {} µs in \
         the nodes, and from {} µs in the clients",
        pairs.len(),
        both(|rate| rate.per_second),
        both(|rate| rate.processor[0]),
        both(|rate| rate.processor[1]),
    );
    (ratio, text)
}
