//! A registry and nodes in a temporary directory. Each cluster has its own loopback address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::{Duration, Instant};

use muster_api::ErrorCode;
use muster_api::cluster::{MemberState, Status};
use muster_api::kv::Page;
use muster_client::{Client, Credentials};
use uuid::Uuid;

use crate::http::Http;
use crate::node::Node;
use crate::registry::RegistryServer;
use crate::tap::Tap;
use crate::wait::{eventually, until};
use crate::{TestDir, certificates};

/// 20 s for operations that take a second on an idle machine: the tests run in parallel on two cores.
pub const SOON: Duration = Duration::from_secs(20);

/// Options of a cluster.
#[derive(Debug, Clone)]
pub struct Plan {
    nodes: usize,
    expect: Option<usize>,
    args: Vec<String>,
    registry_args: Vec<String>,
    told_of_registry: bool,
}

/// A registry, its nodes and the directory with their data. Dropping it ends the processes and removes the data.
#[derive(Debug)]
pub struct Cluster {
    /// The registry.
    pub registry: RegistryServer,
    /// The nodes `n1`, `n2`, ... at 0, 1, ...
    pub nodes: Vec<Node>,
    /// A plain HTTP client.
    pub http: Http,
    /// The loopback address of the registry and all nodes.
    pub ip: Ipv4Addr,
    args: Vec<String>,
    /// The client's certificates, if the nodes use TLS.
    credentials: Option<Credentials>,
    // Dropped last, so that the processes end before their directories are removed.
    dir: TestDir,
}

impl Plan {
    /// A cluster with one registry and this many nodes.
    pub fn new(nodes: usize) -> Self {
        Self { nodes, expect: None, args: Vec::new(), registry_args: Vec::new(), told_of_registry: true }
    }

    /// Starts the nodes without a registry address.
    pub fn without_registry(mut self) -> Self {
        self.told_of_registry = false;
        self
    }

    /// Sets `--bootstrap-expect` to something other than the number of nodes.
    pub fn expect(mut self, nodes: usize) -> Self {
        self.expect = Some(nodes);
        self
    }

    /// Adds arguments for every node.
    pub fn args(mut self, args: &[&str]) -> Self {
        self.args.extend(args.iter().map(ToString::to_string));
        self
    }

    /// Adds arguments for the registry.
    pub fn registry_args(mut self, args: &[&str]) -> Self {
        self.registry_args.extend(args.iter().map(ToString::to_string));
        self
    }

    /// Creates the cluster without starting any process.
    pub fn lay(self) -> Cluster {
        let dir = TestDir::new("e2e");
        let ip = own_loopback();
        let at = registry_address(ip);
        let more: Vec<&str> = self.registry_args.iter().map(String::as_str).collect();
        let registry = RegistryServer::new(&dir.path().join("registry"), at, &more);
        let expect = self.expect.unwrap_or(self.nodes).max(1);
        let mut args = Vec::new();
        if self.told_of_registry {
            args.extend(["-ra".to_owned(), registry.url()]);
            args.extend(["--bootstrap-expect".to_owned(), expect.to_string()]);
        }
        args.extend(self.args);
        let mut cluster =
            Cluster { registry, nodes: Vec::new(), http: Http::default(), ip, args, credentials: None, dir };
        for _ in 0..self.nodes {
            cluster.add(&[]);
        }
        cluster
    }

    /// Starts the registry and then the nodes. Waits until writes succeed and all nodes agree on the members.
    pub async fn start(self) -> Cluster {
        let mut cluster = self.lay();
        cluster.registry.start().await;
        cluster.start_all().await;
        cluster
    }
}

/// A loopback address that no other test and no other program uses. Client connections come from 127.0.0.1, so none of
/// them can take the port of a server that is being restarted.
///
/// On macOS, 127.0.0.1 is the only loopback address, so all tests share it there.
pub fn own_loopback() -> Ipv4Addr {
    static NEXT: AtomicU8 = AtomicU8::new(0);
    let [pid_low, pid_high, ..] = std::process::id().to_le_bytes();
    let number = 1 + NEXT.fetch_add(1, Ordering::Relaxed) % 254;
    let own = Ipv4Addr::new(127, 128 | pid_high, pid_low, number);
    if TcpListener::bind((own, 0)).is_ok() { own } else { Ipv4Addr::LOCALHOST }
}

/// The registry's address is known before it starts, so that a test can start it after the nodes.
fn registry_address(ip: Ipv4Addr) -> SocketAddr {
    if ip != Ipv4Addr::LOCALHOST {
        return SocketAddr::from((ip, 8080));
    }
    TcpListener::bind((ip, 0)).and_then(|listener| listener.local_addr()).expect("a free port")
}

impl Cluster {
    /// Starts a registry and this many nodes, and waits until all nodes agree on the members.
    pub async fn start(nodes: usize) -> Self {
        Plan::new(nodes).start().await
    }

    /// Starts one node, and deletes the key with which the start was checked.
    pub async fn start_empty() -> Self {
        let cluster = Self::start(1).await;
        cluster.client().delete_prefix("harness/").await.expect("a delete");
        cluster
    }

    /// Starts one node that knows no registry, so that nothing else remembers its cluster.
    pub async fn start_without_registry() -> Self {
        Plan::new(1).without_registry().start().await
    }

    /// Wipes every node and the registry, and waits until there is a new cluster at the same client addresses. Only the
    /// clients of the registry follow it.
    pub async fn replace_with_empty_cluster(&mut self) {
        for node in &mut self.nodes {
            node.set_http(node.http());
            node.kill();
            node.wipe();
        }
        self.registry.process.kill();
        self.registry.wipe();
        self.registry.start().await;
        self.start_all().await;
    }

    /// Adds a node with an empty data directory, the cluster's arguments and `more`. Does not start it.
    pub fn add(&mut self, more: &[&str]) -> usize {
        let name = format!("n{}", self.nodes.len() + 1);
        let at = SocketAddr::from((self.ip, 0)).to_string();
        let mut args = vec!["--http".to_owned(), at.clone(), "--peer".to_owned(), at];
        args.extend(self.args.iter().cloned());
        args.extend(more.iter().map(ToString::to_string));
        self.push_node(&name, args)
    }

    fn push_node(&mut self, name: &str, args: Vec<String>) -> usize {
        let mut node = Node::new(name, &self.directory(name), args);
        node.uses_tls = self.credentials.is_some();
        self.nodes.push(node);
        self.nodes.len() - 1
    }

    /// Gives the nodes that are added from now on a certificate of their own, and makes this cluster's clients connect
    /// as `root`. These clients work with any secret, and through its rotations. Their profile is
    /// `self.directory("profile")`.
    ///
    /// # Panics
    /// When the files cannot be written.
    pub fn use_own_certificates(&mut self) {
        let dir = self.directory("profile");
        certificates::write(&dir, self.ip).expect("write the certificates");
        for (flag, file) in [("--tls-cert", "cert.pem"), ("--tls-key", "key.pem"), ("--tls-client-ca", "ca.pem")] {
            self.args.extend([flag.to_owned(), dir.join(file).display().to_string()]);
        }
        self.http = Http::with(self.credentials.insert(Credentials::from_profile(dir)));
    }

    /// Replaces the programs of the registry and all nodes from their next start. `program` maps a name to a path.
    pub fn run_as(&mut self, program: impl Fn(&str) -> PathBuf) {
        self.registry.process.run_as(program("muster-registry"));
        self.nodes.iter_mut().for_each(|node| node.process.run_as(program("muster-node")));
    }

    /// Adds a node that its peers reach only through a tap with this one-way delay. Does not start it.
    pub async fn add_behind_tap(&mut self, way: Duration, more: &[&str]) -> Tap {
        let name = format!("n{}", self.nodes.len() + 1);
        let at = own_loopback();
        let port = 8050 + u16::try_from(self.nodes.len()).expect("a few nodes");
        // No other program uses this address, so the port is free.
        let peer = SocketAddr::from((self.ip, port));
        let tap = Tap::at_a_distance(SocketAddr::from((at, port)), peer, way).await;
        let here = [format!("{}:0", self.ip), peer.to_string(), at.to_string()];
        let here = ["--http", "--peer", "--advertise"].iter().zip(here).flat_map(|(flag, at)| [flag.to_string(), at]);
        let args = here.chain(self.args.clone()).chain(more.iter().map(ToString::to_string));
        self.push_node(&name, args.collect());
        tap
    }

    /// A path in the cluster's directory, for other data of a test.
    pub fn directory(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Starts every stopped node and waits until all nodes agree on the members. Returns the leader.
    pub async fn start_all(&mut self) -> usize {
        self.spawn_all();
        self.ready_all().await;
        self.usable().await;
        self.settled().await
    }

    /// Starts every stopped node without waiting.
    pub fn spawn_all(&mut self) {
        self.nodes.iter_mut().filter_map(|node| (!node.is_running()).then_some(node)).for_each(Node::spawn);
    }

    /// Waits until every running node has printed its `ready` line.
    pub async fn ready_all(&mut self) {
        for node in &mut self.nodes {
            if node.is_running() {
                node.ready().await;
            }
        }
    }

    /// Waits until a write succeeds. Returns how long that took.
    pub async fn usable(&mut self) -> Duration {
        let since = Instant::now();
        let key = format!("harness/usable/{}", Uuid::new_v4());
        let urls: Vec<String> = self.running().iter().map(|&n| self.nodes[n].url(&format!("/kv/{key}"))).collect();
        let mut turn = 0;
        let mut last = String::new();
        let done = until(SOON, async || {
            turn += 1;
            // The timeout grows, because a quorum of distant or busy nodes needs longer.
            let timeout = format!("{}ms", 200 * turn.min(10));
            let call = self.http.put(&urls[turn % urls.len()], "usable").query("timeout", &timeout);
            match call.within(Duration::from_secs(3)).send().await {
                Ok(response) if response.is_ok() => Some(()),
                Ok(response) => {
                    last = format!("{} {}", response.status, response.text());
                    None
                }
                Err(lost) => {
                    last = lost.reason;
                    None
                }
            }
        });
        assert!(done.await.is_some(), "no write succeeded within {SOON:?}; the last attempt: {last}");
        since.elapsed()
    }

    /// The running nodes.
    pub fn running(&mut self) -> Vec<usize> {
        let running = |(n, node): (usize, &mut Node)| node.is_running().then_some(n);
        self.nodes.iter_mut().enumerate().filter_map(running).collect()
    }

    /// Waits until all running nodes agree on the leader, on the live members (exactly the running nodes) and on the
    /// voters (up to five). Returns the leader.
    pub async fn settled(&mut self) -> usize {
        let running = self.running();
        let mut seen = String::new();
        let found = until(SOON, async || match self.agreement(&running).await {
            Ok(leader) => Some(leader),
            Err(why) => {
                seen = why;
                None
            }
        });
        match found.await {
            Some(leader) => leader,
            None => panic!("the nodes {running:?} did not agree within {SOON:?}: {seen}"),
        }
    }

    async fn agreement(&self, running: &[usize]) -> Result<usize, String> {
        let mut ids = BTreeMap::new();
        let mut views = BTreeSet::new();
        let mut tolerated = usize::MAX;
        for &n in running {
            let node = &self.nodes[n];
            let members = node.members(&self.http).await.ok_or_else(|| format!("{} does not answer", node.name()))?;
            let status = node.status(&self.http).await.ok_or_else(|| format!("{} has no status", node.name()))?;
            ids.insert(members.local, n);
            let alive: BTreeSet<Uuid> =
                members.members.iter().filter(|m| m.state == MemberState::Alive).map(|m| m.id).collect();
            let voters: BTreeSet<Uuid> = status.voters.iter().map(|voter| voter.id).collect();
            views.insert((members.cluster_id, members.leader, alive, voters));
            tolerated = tolerated.min(status.voter_failures_tolerated as usize);
        }
        let mut views = views.into_iter();
        let (Some((cluster_id, leader, alive, voters)), None) = (views.next(), views.next()) else {
            return Err("their views differ".to_owned());
        };
        if cluster_id.is_none() {
            return Err("the node is in no cluster".to_owned());
        }
        if alive != ids.keys().copied().collect() {
            return Err(format!("gossip lists {} live nodes, but {} run", alive.len(), ids.len()));
        }
        if voters.len() < running.len().min(5) {
            return Err(format!("{} of {} vote", voters.len(), running.len()));
        }
        // During a membership change, the voters may still depend on a single node.
        let spare = voters.intersection(&alive).count().saturating_sub(voters.len() / 2 + 1);
        if tolerated < spare {
            return Err(format!("{tolerated} failures are tolerated, not {spare}"));
        }
        let leader = leader.ok_or_else(|| "there is no leader".to_owned())?;
        ids.get(&leader).copied().ok_or_else(|| format!("the leader {leader} does not run"))
    }

    /// Waits until these nodes agree on a leader among them, and returns it. Other nodes may be paused or partitioned.
    pub async fn leader_among(&self, nodes: &[usize]) -> usize {
        eventually("agreement of some nodes on a leader among them", SOON, async || {
            let mut ids = BTreeMap::new();
            let mut leaders = BTreeSet::new();
            for &n in nodes {
                let members = self.nodes[n].members(&self.http).await?;
                ids.insert(members.local, n);
                leaders.insert(members.leader?);
            }
            let leader = leaders.pop_first().filter(|_| leaders.is_empty())?;
            ids.get(&leader).copied()
        })
        .await
    }

    /// Waits until all running nodes agree on a leader that runs, and returns it.
    pub async fn leader(&mut self) -> usize {
        let running = self.running();
        self.leader_among(&running).await
    }

    /// Status of a node.
    ///
    /// # Panics
    /// When the node does not answer.
    pub async fn status(&self, node: usize) -> Status {
        let node = &self.nodes[node];
        node.status(&self.http).await.unwrap_or_else(|| panic!("{} does not answer", node.name()))
    }

    /// Client endpoint of a node, `http://host:port`.
    pub fn endpoint(&self, node: usize) -> String {
        self.nodes[node].endpoint()
    }

    /// Client endpoints of all nodes that have been ready at least once.
    pub fn endpoints(&self) -> Vec<String> {
        self.nodes.iter().map(Node::endpoint).collect()
    }

    /// A client of the client library that knows every node. Its reads are local.
    pub fn client(&self) -> Client {
        let credentials = self.credentials.clone().unwrap_or_default();
        Client::builder()
            .endpoints(self.endpoints())
            .credentials(credentials)
            .consistency(muster_client::Consistency::Local)
            .build()
            .expect("a client")
    }

    /// Reads every key under a prefix through a node, with linearizable reads.
    pub async fn everything(&self, node: usize, prefix: &str) -> BTreeMap<String, Vec<u8>> {
        self.listing(node, prefix, "linearizable").await
    }

    /// Reads every key under a prefix from the node's own copy. Returns none while the node reports that it has no
    /// data.
    pub async fn copy_of(&self, node: usize, prefix: &str) -> BTreeMap<String, Vec<u8>> {
        let first = self.http.get(self.nodes[node].url("/kv?limit=1")).send().await.expect("an answer");
        if first.status == 503 && first.error().code == ErrorCode::NotReady {
            return BTreeMap::new();
        }
        self.listing(node, prefix, "local").await
    }

    /// Waits until every running node holds the same keys as the leader, and returns them.
    pub async fn same_everywhere(&mut self, prefix: &str) -> BTreeMap<String, Vec<u8>> {
        let leader = self.settled().await;
        let truth = self.everything(leader, prefix).await;
        for node in self.running().into_iter().filter(|node| *node != leader) {
            let name = self.nodes[node].name().to_owned();
            eventually(&format!("{name} holds the same keys as the leader"), SOON, async || {
                (self.copy_of(node, prefix).await == truth).then_some(())
            })
            .await;
        }
        truth
    }

    async fn listing(&self, node: usize, prefix: &str, consistency: &str) -> BTreeMap<String, Vec<u8>> {
        let mut all = BTreeMap::new();
        let mut after = None;
        loop {
            let call = self.http.get(self.nodes[node].url("/kv"));
            let mut call = call.query("prefix", prefix).query("limit", 1000).query("consistency", consistency);
            if let Some(after) = &after {
                call = call.query("start_after", after);
            }
            let page: Page = call.ok().await.json();
            for item in page.items {
                let key = item.key.to_string();
                let value = item.value.expect("the request asked for values").0.to_vec();
                assert!(key.starts_with(prefix), "{key} is not under {prefix}");
                assert!(all.insert(key, value).is_none(), "{} was listed twice", item.key);
            }
            match page.next {
                Some(next) => after = Some(next),
                None => return all,
            }
        }
    }
}
