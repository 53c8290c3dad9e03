//! Three Muster nodes and their registry, started by the test harness.

use std::net::SocketAddr;
use std::path::PathBuf;

use muster_e2e::cluster::{Cluster, Plan};

use crate::system::MEMBERS;

/// A running cluster.
#[derive(Debug)]
pub(crate) struct Muster {
    cluster: Cluster,
}

impl Muster {
    /// Starts a cluster of these programs with default settings, and waits until all nodes agree on the leader.
    pub(crate) async fn start(program: impl Fn(&str) -> PathBuf) -> Self {
        let mut cluster = Plan::new(MEMBERS).lay();
        cluster.run_as(program);
        cluster.registry.start().await;
        cluster.start_all().await;
        Self { cluster }
    }

    /// Process ids of the nodes. The registry is idle during the measurements.
    pub(crate) fn pids(&self) -> Vec<u32> {
        self.cluster.nodes.iter().map(|node| node.process.pid()).collect()
    }

    /// Client addresses, with the leader first.
    pub(crate) async fn targets(&self) -> Vec<SocketAddr> {
        let all: Vec<usize> = (0..MEMBERS).collect();
        let leader = self.cluster.leader_among(&all).await;
        let mut targets: Vec<SocketAddr> = self.cluster.nodes.iter().map(|node| node.http()).collect();
        targets.swap(0, leader);
        targets
    }
}
