//! The cost of the history, watches and leases, with three nodes.

pub(crate) mod absence;
pub(crate) mod removal;
pub(crate) mod tail;
pub(crate) mod ttls;
pub(crate) mod watches;

use std::net::SocketAddr;
use std::time::Duration;

use muster_e2e::Cluster;
use muster_load::{Load, Tally};

use crate::options::Options;
use crate::requests::{Api, CLIENTS, Measurement, Operation, Target, measure_load};

/// Three nodes that have all keys of the load. Requests go to the leader.
struct Setup {
    cluster: Cluster,
    leader: usize,
    target: Target,
}

impl Setup {
    async fn start(options: &Options, default_keys: u64) -> Self {
        let mut cluster = Cluster::start(3).await;
        let leader = cluster.settled().await;
        let servers = vec![cluster.nodes[leader].http()];
        let keys = options.keys(default_keys);
        let target = Target { api: Api::Http, servers, keys, value_size: options.value_size(256) };
        target.each_once(Operation::Write).await;
        Self { cluster, leader, target }
    }

    /// The address of a node, counted from the leader.
    fn node(&self, number: usize) -> SocketAddr {
        self.cluster.nodes[(self.leader + number) % 3].http()
    }

    async fn revision(&self) -> u64 {
        self.cluster.status(self.leader).await.revision
    }

    async fn metric(&self, series: &str) -> Option<u64> {
        self.cluster.nodes[self.leader].metric(&self.cluster.http, series).await
    }

    /// Writes at full speed. All writes must succeed.
    async fn saturate(&self, duration: Duration) -> Measurement {
        let pids: Vec<u32> = self.cluster.nodes.iter().map(|node| node.process.pid()).collect();
        let load = Load::start(self.target.workers(Operation::Write, CLIENTS), self.target.keys);
        let measurement = measure_load(load, duration, &pids).await;
        assert!(measurement.tally.errors.is_empty(), "{:?}", measurement.tally.errors);
        measurement
    }

    fn paced(&self, operation: Operation, per_second: f64) -> Load {
        Load::start_with_rate_limit(self.target.workers(operation, CLIENTS), self.target.keys, per_second)
    }

    /// Writes at a steady rate for as long as `work` takes.
    async fn under_load<T>(&self, per_second: f64, work: impl Future<Output = T>) -> (T, Tally) {
        let load = self.paced(Operation::Write, per_second);
        let result = work.await;
        (result, load.stop().await)
    }
}
