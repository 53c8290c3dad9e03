//! A running cluster of Muster, etcd or ZooKeeper.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use muster_e2e::etcd::{self, Etcd};
use muster_e2e::tap::Tap;
use muster_e2e::{Cluster, Node, Plan, Process, binaries, eventually};
use muster_etcd_wire::messages::RangeResponse;
use muster_etcd_wire::{Client, Method};
use tempfile::TempDir;
use tokio::time::sleep;

use super::zookeeper::Ensemble;
use super::{Stopwatch, slow_fsync};
use crate::machine;
use crate::options::{Options, System};
use crate::requests::{Api, Target};

/// With its default quota, etcd refuses writes after 2 GB.
pub(crate) const ETCD_QUOTA: &str = "--quota-backend-bytes=68719476736";
pub(super) const ONLY_REQUESTS: &str = "ZooKeeper is measured only with small requests";
const IDLE_WINDOW: Duration = Duration::from_millis(500);
const MAX_IDLE_WINDOWS: usize = 40;
const RESTART_TIMEOUT: Duration = Duration::from_secs(300);

pub(crate) struct Store {
    /// The heading of its column, with the version.
    pub(super) name: String,
    /// The path of `muster-node`, `etcd` or `java`.
    pub(super) program: PathBuf,
    api: Api,
    pub(super) servers: Servers,
    _taps: Vec<Tap>,
    _scripts: TempDir,
}

/// The shape of a cluster.
#[derive(Debug, Clone, Copy)]
pub(super) struct Topology {
    pub(super) nodes: usize,
    /// The one-way delay between the nodes.
    pub(super) way: Option<Duration>,
    /// The time that is added to each fsync.
    pub(super) fsync_delay: Option<Duration>,
}

impl Topology {
    pub(super) fn new(nodes: usize) -> Self {
        Self { nodes, way: None, fsync_delay: None }
    }

    /// Returns the command that runs a server, which may be a new script in `scripts`.
    fn command(self, program: &Path, scripts: &TempDir) -> PathBuf {
        self.fsync_delay.map_or(program.to_owned(), |delay| slow_fsync::wrap(program, delay, scripts.path()))
    }
}

pub(super) enum Servers {
    Muster(Box<Cluster>),
    Etcd(Etcd),
    Zookeeper(Ensemble),
}

impl Store {
    /// Starts a cluster with default settings. [`System::Old`] uses the API of `first`.
    pub(super) async fn start(system: System, first: System, topology: Topology, options: &Options) -> Self {
        match system {
            System::Http | System::Grpc | System::Ring => Self::start_muster(system, topology, binaries::program).await,
            System::Old => {
                let program = |name: &str| binaries::old_program(name).expect("MUSTER_OLD_BIN_DIR is set");
                let store = Self::start_muster(first, topology, program).await;
                // Two builds may report the same version.
                Self { name: format!("{} (old)", store.name), ..store }
            }
            System::Zookeeper => {
                let ensemble = Ensemble::spawn(&options.zookeeper, topology.nodes);
                Self {
                    name: format!("ZooKeeper {}", ensemble.version().await),
                    program: "java".into(),
                    api: Api::Zookeeper,
                    servers: Servers::Zookeeper(ensemble),
                    _taps: Vec::new(),
                    _scripts: TempDir::new().expect("a temporary directory"),
                }
            }
            System::Etcd => {
                let program = options.etcd.clone().unwrap_or_else(|| etcd::program("etcd"));
                let name = format!("etcd {}", machine::version(&program));
                let scripts = TempDir::new().expect("a temporary directory");
                let command = topology.command(&program, &scripts);
                let etcd = Etcd::start_apart(command, topology.nodes, topology.way, &[ETCD_QUOTA]).await;
                Self {
                    name,
                    program,
                    api: Api::Grpc,
                    servers: Servers::Etcd(etcd.expect("etcd starts")),
                    _taps: Vec::new(),
                    _scripts: scripts,
                }
            }
        }
    }

    async fn start_muster(system: System, topology: Topology, program: fn(&str) -> PathBuf) -> Self {
        let (api, label) = match system {
            System::Http => (Api::Http, "HTTP"),
            System::Ring => (Api::Ring, "ring"),
            System::Grpc | System::Old | System::Etcd | System::Zookeeper => (Api::Grpc, "gRPC"),
        };
        // Any node that joins later stays a learner.
        let voters = topology.nodes.to_string();
        let mut cluster = Plan::new(0).expect(topology.nodes).args(&["--voters", &voters]).lay();
        let mut taps = Vec::new();
        for _ in 0..topology.nodes {
            if let Some(way) = topology.way {
                taps.push(cluster.add_behind_tap(way, &[]).await);
            } else {
                cluster.add(&[]);
            }
        }
        let scripts = TempDir::new().expect("a temporary directory");
        cluster.run_as(|name| topology.command(&program(name), &scripts));
        cluster.registry.start().await;
        cluster.start_all().await;
        let program = program("muster-node");
        let name = format!("Muster {}, {label}", machine::version(&program));
        Self { name, program, api, servers: Servers::Muster(Box::new(cluster)), _taps: taps, _scripts: scripts }
    }

    pub(crate) fn pids(&self) -> Vec<u32> {
        match &self.servers {
            Servers::Muster(cluster) => cluster.nodes.iter().map(|node| node.process.pid()).collect(),
            Servers::Etcd(etcd) => etcd.pids(),
            Servers::Zookeeper(ensemble) => ensemble.members.iter().map(|(_, process)| process.pid()).collect(),
        }
    }

    /// The process that has this client address.
    pub(super) fn process_at(&self, address: SocketAddr) -> &Process {
        let url = format!("http://{address}");
        match &self.servers {
            Servers::Muster(cluster) => &cluster.nodes.iter().find(|node| node.endpoint() == url).unwrap().process,
            Servers::Etcd(etcd) => &etcd.members[etcd.endpoints().iter().position(|other| *other == url).unwrap()],
            Servers::Zookeeper(_) => unreachable!("{ONLY_REQUESTS}"),
        }
    }

    /// Starts the killed server at this client address again, and waits until it serves a linearizable read.
    pub(super) async fn restart(&mut self, address: SocketAddr) {
        let url = format!("http://{address}");
        let process = match &mut self.servers {
            Servers::Muster(cluster) => {
                &mut cluster.nodes.iter_mut().find(|node| node.endpoint() == url).unwrap().process
            }
            Servers::Etcd(etcd) => {
                let index = etcd.endpoints().iter().position(|other| *other == url).unwrap();
                &mut etcd.members[index]
            }
            Servers::Zookeeper(_) => unreachable!("{ONLY_REQUESTS}"),
        };
        process.kill();
        process.spawn();
        eventually("the server has caught up", RESTART_TIMEOUT, async || {
            let client = etcd::connect(address).await.ok()?;
            client.call_unary::<RangeResponse>(Method::Range, &etcd::prefix("none")).await.ok()
        })
        .await;
    }

    pub(crate) fn peak_mib(&self) -> f64 {
        self.pids().into_iter().map(machine::peak_mib).fold(0.0, f64::max)
    }

    /// Returns the disk use of the first node.
    pub(crate) fn disk_mib(&self) -> f64 {
        match &self.servers {
            Servers::Muster(cluster) => machine::directory_mib(cluster.nodes[0].dir()),
            Servers::Etcd(etcd) => machine::directory_mib(&etcd.data_dir()),
            Servers::Zookeeper(_) => unreachable!("{ONLY_REQUESTS}"),
        }
    }

    /// Waits for up to 20 s, until the servers use less than a tenth of a core.
    pub(crate) async fn wait_until_idle(&self) {
        for _ in 0..MAX_IDLE_WINDOWS {
            let stopwatch = Stopwatch::start(self);
            sleep(IDLE_WINDOW).await;
            if stopwatch.processor_millis() < IDLE_WINDOW.as_millis() as f64 / 10.0 {
                return;
            }
        }
    }

    /// All nodes, with the current leader first.
    pub(crate) async fn target(&self, keys: u64, value_size: usize) -> Target {
        Target { api: self.api, servers: self.addresses().await, keys, value_size }
    }

    /// Opens a gRPC connection to the leader.
    pub(crate) async fn connect(&self) -> Client {
        etcd::connect(self.addresses().await[0]).await.expect("the leader accepts connections")
    }

    /// The client addresses, with the leader first.
    pub(super) async fn addresses(&self) -> Vec<SocketAddr> {
        match &self.servers {
            Servers::Muster(cluster) => {
                let leader = cluster.leader_among(&Vec::from_iter(0..cluster.nodes.len())).await;
                let mut addresses: Vec<_> = cluster.nodes.iter().map(Node::http).collect();
                addresses.swap(0, leader);
                addresses
            }
            Servers::Etcd(etcd) => etcd.targets().await,
            Servers::Zookeeper(ensemble) => ensemble.addresses().await,
        }
    }
}
