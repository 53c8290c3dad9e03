//! Starts members on loopback, and waits for conditions.

use std::future::Future;
use std::net::SocketAddr;
use std::time::Duration;

use muster_cluster::keyring::Keyring;
use muster_cluster::runtime::{Cluster, IncomingStream, Limits, Metrics, Options, TimestampFile, View};
use muster_cluster::swim::{Config, Event, MemberState, Parameters};
use tempfile::TempDir;
use tokio::net::{TcpListener, UdpSocket};
use tokio::sync::{broadcast, mpsc};
use tokio::time::{sleep, timeout};
use uuid::Uuid;

/// The limit for every wait. It is long enough for a busy machine.
pub(crate) const DEADLINE: Duration = Duration::from_secs(20);

/// A member, its incoming streams, and the directory of its timestamp.
pub(crate) struct Node {
    pub(crate) cluster: Cluster,
    pub(crate) streams: mpsc::Receiver<IncomingStream>,
    pub(crate) directory: TempDir,
}

/// The settings of a member.
pub(crate) struct Plan {
    pub(crate) name: &'static str,
    pub(crate) id: Uuid,
    pub(crate) seeds: Vec<String>,
    pub(crate) limits: Limits,
    pub(crate) directory: TempDir,
    pub(crate) metadata: &'static str,
    pub(crate) keys: Keyring,
}

impl Plan {
    pub(crate) fn new(id: u128) -> Self {
        Self {
            name: "test",
            id: Uuid::from_u128(id),
            seeds: Vec::new(),
            limits: Limits::default(),
            directory: tempfile::tempdir().expect("a directory"),
            metadata: "",
            keys: Keyring::default(),
        }
    }

    pub(crate) fn seeds(mut self, seeds: impl IntoIterator<Item = SocketAddr>) -> Self {
        self.seeds = seeds.into_iter().map(|seed| seed.to_string()).collect();
        self
    }

    pub(crate) async fn start(self) -> Node {
        let (udp, tcp) = bind().await;
        self.start_on(udp, tcp).await
    }

    pub(crate) async fn start_on(self, udp: UdpSocket, tcp: TcpListener) -> Node {
        let address = tcp.local_addr().expect("an address");
        let timestamps = TimestampFile::new(self.directory.path().join("stamp"));
        let mut options = Options::new(config(self.name), self.id, address, timestamps);
        options.seeds = self.seeds;
        options.limits = self.limits;
        options.metadata = self.metadata.into();
        options.keys = self.keys;
        let (cluster, streams) = Cluster::start(options, udp, tcp).await.expect("the member starts");
        Node { cluster, streams, directory: self.directory }
    }
}

/// The settings for members on one machine, twice as fast.
pub(crate) fn config(name: &str) -> Config {
    Config::lan(name).with_parameters(Parameters {
        probe_interval: Duration::from_millis(120),
        probe_timeout: Duration::from_millis(60),
        gossip_interval: Duration::from_millis(30),
        ..Parameters::LOCAL
    })
}

/// Binds UDP and TCP to the same free port.
pub(crate) async fn bind() -> (UdpSocket, TcpListener) {
    loop {
        let tcp = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = tcp.local_addr().expect("an address");
        // Another process may use the UDP port.
        if let Ok(udp) = UdpSocket::bind(address).await {
            return (udp, tcp);
        }
    }
}

/// Starts members that all have the first one as their seed.
pub(crate) async fn start_all(count: u128) -> Vec<Node> {
    let mut nodes = vec![Plan::new(1).start().await];
    let seed = nodes[0].cluster.local_address();
    for id in 2..=count {
        nodes.push(Plan::new(id).seeds([seed]).start().await);
    }
    for node in &nodes {
        node.sees(count as usize, MemberState::Alive).await;
    }
    nodes
}

impl Node {
    pub(crate) fn id(&self) -> Uuid {
        self.cluster.id()
    }

    /// Waits until the view fulfils a condition.
    pub(crate) async fn view_is(&self, what: &str, condition: impl Fn(&View) -> bool) {
        let mut views = self.cluster.watch_members();
        let wait = timeout(DEADLINE, views.wait_for(|view| condition(view))).await;
        if wait.is_err() {
            panic!("{what}: {:#?}", self.cluster.view());
        }
    }

    /// Waits until this number of members has the state.
    pub(crate) async fn sees(&self, count: usize, state: MemberState) {
        let condition = |view: &View| view.members.iter().filter(|member| member.state == state).count() == count;
        self.view_is(&format!("{count} members {state:?}"), condition).await;
    }

    /// Waits until a member has the state.
    pub(crate) async fn sees_one(&self, id: Uuid, state: MemberState) {
        let condition = |view: &View| view.member(id).is_some_and(|member| member.state == state);
        self.view_is(&format!("{id} is {state:?}"), condition).await;
    }

    pub(crate) async fn metrics(&self) -> Metrics {
        self.cluster.metrics().await.expect("the member runs")
    }

    /// Waits until the counters fulfil a condition.
    pub(crate) async fn counts(&self, what: &str, condition: impl Fn(&Metrics) -> bool) {
        within(what, async {
            while !condition(&self.metrics().await) {
                sleep(Duration::from_millis(5)).await;
            }
        })
        .await;
    }
}

/// Waits for a future until the deadline.
pub(crate) async fn within<T>(what: &str, future: impl Future<Output = T>) -> T {
    match timeout(DEADLINE, future).await {
        Ok(value) => value,
        Err(_) => panic!("{what}: not within {DEADLINE:?}"),
    }
}

/// Waits for an event.
pub(crate) async fn event<T>(events: &mut broadcast::Receiver<Event>, pick: impl Fn(Event) -> Option<T>) -> T {
    within("the event", async {
        loop {
            if let Some(found) = pick(events.recv().await.expect("the member runs")) {
                return found;
            }
        }
    })
    .await
}
