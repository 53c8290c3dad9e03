//! A cluster name must lead to only one cluster, even if nodes or registries fail while it bootstraps.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use muster_api::registry::{Clusters, Nodes};
use muster_e2e::cli::muster;
use muster_e2e::cluster::SOON;
use muster_e2e::{Cluster, Node, Plan, RegistryServer, eventually};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use uuid::Uuid;

/// 2 s, in which something must not happen that would take a fraction of a second. Twice as long as a new registry
/// waits before it answers.
const LONG_ENOUGH: Duration = Duration::from_secs(2);

/// The point at which the bootstrap request to the registry gets stuck.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stuck {
    /// The request is lost. The cluster id exists only on the disk of the bootstrapping node.
    Before,
    /// The response is lost. The registry has recorded the cluster, but the node does not know that.
    After,
    /// The request passes.
    Not,
}

/// A proxy between the nodes and the registry.
#[derive(Debug)]
struct Proxy {
    url: String,
    stuck: Arc<Mutex<Stuck>>,
    bootstrap_node: Arc<Mutex<Option<Uuid>>>,
}

impl Proxy {
    async fn of(registry: SocketAddr, stuck: Stuck) -> Self {
        let listener = TcpListener::bind(SocketAddr::new(registry.ip(), 0)).await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let proxy = Self { url, stuck: Arc::new(Mutex::new(stuck)), bootstrap_node: Arc::default() };
        let stuck = Arc::clone(&proxy.stuck);
        let bootstrap_node = Arc::clone(&proxy.bootstrap_node);
        tokio::spawn(async move {
            while let Ok((node, _)) = listener.accept().await {
                tokio::spawn(forward(node, registry, Arc::clone(&stuck), Arc::clone(&bootstrap_node)));
            }
        });
        proxy
    }

    fn let_pass(&self) {
        *self.stuck.lock().unwrap() = Stuck::Not;
    }

    /// Waits until a bootstrap request is stuck, and returns the id of its node.
    async fn bootstrap_node(&self) -> Uuid {
        eventually("a node tries to bootstrap", SOON, async || *self.bootstrap_node.lock().unwrap()).await
    }
}

/// Forwards the requests and responses of a connection until a bootstrap request gets stuck. Then it forwards nothing
/// more.
async fn forward(
    mut node: TcpStream,
    registry: SocketAddr,
    stuck: Arc<Mutex<Stuck>>,
    bootstrap_node: Arc<Mutex<Option<Uuid>>>,
) -> std::io::Result<()> {
    let mut registry = TcpStream::connect(registry).await?;
    let mut asked = [0; 16 * 1024];
    let mut answered = [0; 16 * 1024];
    let mut request = Vec::new();
    loop {
        tokio::select! {
            read = node.read(&mut asked) => {
                let bytes = &asked[..read?];
                if bytes.is_empty() {
                    return Ok(());
                }
                request.extend_from_slice(bytes);
                let at = *stuck.lock().unwrap();
                if at != Stuck::Not && request.starts_with(b"PUT /clusters/") {
                    let text = String::from_utf8_lossy(&request).into_owned();
                    let id = text.split("\"founder\":\"").nth(1).and_then(|rest| rest.get(..36)?.parse().ok());
                    // The body may arrive after the headers.
                    let Some(id) = id else { continue };
                    if at == Stuck::After {
                        registry.write_all(&request).await?;
                        assert!(registry.read(&mut answered).await? > 0, "the registry answers");
                    }
                    *bootstrap_node.lock().unwrap() = Some(id);
                    // The connection stays open, but nothing arrives.
                    return std::future::pending().await;
                }
                if !request.starts_with(b"PUT /clusters/") || at == Stuck::Not {
                    registry.write_all(&request).await?;
                    request.clear();
                }
            }
            read = registry.read(&mut answered) => {
                let bytes = &answered[..read?];
                if bytes.is_empty() {
                    return Ok(());
                }
                node.write_all(bytes).await?;
            }
        }
    }
}

/// Starts three nodes, of which two are enough to bootstrap. Kills the bootstrapping node while its request is stuck,
/// and returns its number.
async fn bootstrap_node_killed(stuck: Stuck) -> (Cluster, Proxy, usize) {
    // A short lease, so that the registry soon forgets the dead node.
    let mut cluster = Plan::new(0).without_registry().registry_args(&["--lease", "1s"]).lay();
    cluster.registry.wipe();
    cluster.registry.start().await;
    let at: SocketAddr = cluster.registry.url().trim_start_matches("http://").parse().unwrap();
    let proxy = Proxy::of(at, stuck).await;
    for _ in 0..3 {
        cluster.add(&["-ra", &proxy.url, "--bootstrap-expect", "2"]);
    }
    cluster.spawn_all();
    cluster.ready_all().await;
    let bootstrap_node = proxy.bootstrap_node().await;
    let mut which = None;
    for (n, node) in cluster.nodes.iter().enumerate() {
        if node.id(&cluster.http).await == bootstrap_node {
            which = Some(n);
        }
    }
    let which = which.expect("the bootstrap node is one of the nodes");
    cluster.nodes[which].kill();
    (cluster, proxy, which)
}

/// Ids of the clusters that the registry has recorded.
async fn recorded(cluster: &Cluster) -> Vec<Uuid> {
    let known: Clusters = cluster.http.get(format!("{}/clusters", cluster.registry.url())).ok().await.json();
    known.clusters.iter().filter_map(|cluster| Some(cluster.record.as_ref()?.cluster_id)).collect()
}

/// Checks that all nodes are in the one recorded cluster, and returns its id.
async fn one_cluster(cluster: &mut Cluster) -> Uuid {
    cluster.usable().await;
    cluster.settled().await;
    let ids = recorded(cluster).await;
    let own = cluster.nodes[0].members(&cluster.http).await.unwrap().cluster_id;
    assert_eq!(ids, Vec::from_iter(own));
    ids[0]
}

async fn no_node_accepts_a_write(cluster: &mut Cluster) {
    for node in cluster.running() {
        let put = cluster.http.put(cluster.nodes[node].url("/kv/early"), "x").query("timeout", "1s");
        let response = put.send().await.expect("an answer");
        assert_eq!(response.status, 503, "{}", response.text());
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_bootstrap_node_killed_before_the_record_returns_at_once() {
    let (mut cluster, proxy, bootstrap_node) = bootstrap_node_killed(Stuck::Before).await;
    assert!(recorded(&cluster).await.is_empty());
    proxy.let_pass();
    cluster.nodes[bootstrap_node].start().await;
    one_cluster(&mut cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_bootstrap_node_killed_before_the_record_joins_another_cluster() {
    let (mut cluster, proxy, bootstrap_node) = bootstrap_node_killed(Stuck::Before).await;
    proxy.let_pass();
    // The registry's permission expires with the lease of the dead node. Then another node gets it.
    cluster.usable().await;
    let ids = recorded(&cluster).await;
    cluster.nodes[bootstrap_node].start().await;
    assert_eq!(vec![one_cluster(&mut cluster).await], ids, "the node discards its empty cluster and joins");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bootstrap_node_killed_after_the_record_returns_at_once() {
    let (mut cluster, proxy, bootstrap_node) = bootstrap_node_killed(Stuck::After).await;
    let ids = recorded(&cluster).await;
    assert_eq!(ids.len(), 1);
    proxy.let_pass();
    cluster.nodes[bootstrap_node].start().await;
    assert_eq!(vec![one_cluster(&mut cluster).await], ids);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn nodes_wait_for_a_bootstrap_node_killed_after_the_record() {
    let (mut cluster, proxy, bootstrap_node) = bootstrap_node_killed(Stuck::After).await;
    let ids = recorded(&cluster).await;
    proxy.let_pass();
    eventually("the registry forgets the dead bootstrap node", SOON, async || {
        let nodes: Nodes = cluster.http.get(format!("{}/nodes", cluster.registry.url())).ok().await.json();
        (nodes.nodes.len() == 2).then_some(())
    })
    .await;
    let waiting = format!("waiting for cluster {} to admit this node", ids[0]);
    eventually("both other nodes have decided to wait", SOON, async || {
        (cluster.nodes.iter().filter(|node| node.process.has_logged(&waiting)).count() == 2).then_some(())
    })
    .await;
    tokio::time::sleep(LONG_ENOUGH).await;
    no_node_accepts_a_write(&mut cluster).await;
    assert_eq!(recorded(&cluster).await, ids, "no other cluster is bootstrapped");
    cluster.nodes[bootstrap_node].start().await;
    assert_eq!(vec![one_cluster(&mut cluster).await], ids);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn an_operator_gives_up_a_bootstrap_node_with_a_lost_disk() {
    let (mut cluster, proxy, bootstrap_node) = bootstrap_node_killed(Stuck::After).await;
    let lost = recorded(&cluster).await;
    assert_eq!(lost.len(), 1);
    proxy.let_pass();
    cluster.nodes[bootstrap_node].wipe();
    cluster.nodes[bootstrap_node].start().await;
    let waiting = format!("waiting for cluster {} to admit this node", lost[0]);
    eventually("all three nodes wait for the lost cluster", SOON, async || {
        cluster.nodes.iter().all(|node| node.process.run_log().contains(&waiting)).then_some(())
    })
    .await;
    cluster.http.delete(format!("{}/clusters/muster", cluster.registry.url())).ok().await;
    let id = one_cluster(&mut cluster).await;
    assert_ne!(id, lost[0], "the waiting nodes bootstrap another cluster");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_waiting_node_bootstraps_no_cluster_for_a_wiped_registry() {
    let mut cluster = Cluster::start(1).await;
    let ids = recorded(&cluster).await;
    // The only node of the cluster is down for a moment, as for an upgrade.
    cluster.nodes[0].kill();
    let newcomer = cluster.add(&[]);
    cluster.nodes[newcomer].start().await;
    let waiting = format!("waiting for cluster {} to admit this node", ids[0]);
    eventually("it waits", SOON, async || cluster.nodes[newcomer].process.has_logged(&waiting).then_some(())).await;
    cluster.registry.process.kill();
    cluster.registry.wipe();
    cluster.registry.start().await;
    let offered = "this node may bootstrap it";
    eventually("it could found", SOON, async || cluster.nodes[newcomer].process.has_logged(offered).then_some(()))
        .await;
    tokio::time::sleep(LONG_ENOUGH).await;
    no_node_accepts_a_write(&mut cluster).await;
    cluster.nodes[0].start().await;
    assert_eq!(vec![one_cluster(&mut cluster).await], ids);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn of_two_registries_the_first_is_enough_to_bootstrap() {
    let mut cluster = Plan::new(0).without_registry().lay();
    let other_at = SocketAddr::from((cluster.ip, 8081));
    let mut other = RegistryServer::new(&cluster.directory("registry2"), other_at, &[]);
    // The order of the flags must not matter.
    let both = ["-ra".to_owned(), other.url(), "-ra".to_owned(), cluster.registry.url()];
    let both: Vec<&str> = both.iter().map(String::as_str).collect();
    other.start().await;
    for _ in 0..3 {
        cluster.add(&[&both[..], &["--bootstrap-expect", "3"]].concat());
    }
    cluster.spawn_all();
    cluster.ready_all().await;
    let waits = format!("waiting for registry {}", cluster.registry.url());
    eventually("each node reports in /readyz and its log what it waits for", SOON, async || {
        for node in &cluster.nodes {
            let ready = cluster.http.get(node.url("/readyz")).send().await.ok()?;
            if !ready.text().contains(&waits) || !node.process.run_log().contains(&waits) {
                return None;
            }
        }
        Some(())
    })
    .await;
    no_node_accepts_a_write(&mut cluster).await;

    other.process.kill();
    other.wipe();
    cluster.registry.start().await;
    let id = one_cluster(&mut cluster).await;
    cluster.registry.process.kill();
    cluster.usable().await;
    // The other registry starts without data and learns of the cluster from the nodes.
    other.start().await;
    let newcomer = cluster.add(&[&both[..], &["--bootstrap-expect", "3"]].concat());
    cluster.nodes[newcomer].start().await;
    cluster.settled().await;
    let members = cluster.nodes[newcomer].members(&cluster.http).await.unwrap();
    assert_eq!((members.cluster_id, members.members.len()), (Some(id), 4));
}

/// Adds a node that is given the peer ports of the first three nodes, from another one on each time, and its own among
/// them.
fn add_named(cluster: &mut Cluster, more: &[&str]) -> usize {
    let number = cluster.nodes.len();
    let peer = |number| SocketAddr::from((cluster.ip, 8061 + u16::try_from(number).unwrap())).to_string();
    let join = [0, 1, 2].map(|turn| peer((number + turn) % 3)).join(",");
    let http = format!("{}:0", cluster.ip);
    let own = peer(number);
    let args = [&["--http", &http, "--peer", &own, "--join", &join], more].concat();
    let name = format!("n{}", number + 1);
    let node = Node::new(&name, &cluster.directory(&name), args.into_iter().map(str::to_owned));
    cluster.nodes.push(node);
    number
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn nodes_that_join_each_other_bootstrap_one_cluster() {
    for more in [&[][..], &["--bootstrap-expect", "3"]] {
        let mut cluster = Plan::new(0).without_registry().lay();
        (0..3).for_each(|_| _ = add_named(&mut cluster, more));
        for node in [0, 1] {
            cluster.nodes[node].start().await;
        }
        let missing = cluster.ip.to_string() + ":8063";
        eventually("it says which node is missing", SOON, async || {
            let ready = cluster.http.get(cluster.nodes[0].url("/readyz")).send().await.ok()?.text();
            (ready.contains("2 of 3 expected nodes are up") && ready.contains(&missing)).then_some(())
        })
        .await;
        tokio::time::sleep(LONG_ENOUGH).await;
        no_node_accepts_a_write(&mut cluster).await;
        cluster.start_all().await;
        let id = cluster.status(0).await.cluster_id;
        add_named(&mut cluster, more);
        cluster.start_all().await;
        // One comes back with an empty disk, and another comes back with it.
        for node in [0, 1] {
            cluster.nodes[node].kill();
        }
        cluster.nodes[0].wipe();
        cluster.start_all().await;
        for node in 0..4 {
            assert_eq!(cluster.status(node).await.cluster_id, id, "{more:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_a_peer_bootstraps_no_cluster_for_a_new_registry() {
    let mut cluster = Plan::new(1).without_registry().lay();
    cluster.nodes[0].start().await;
    cluster.usable().await;
    // The new registry has no data, so it would let the first node that asks bootstrap a cluster.
    cluster.registry.start().await;
    let peer = cluster.nodes[0].peer().to_string();
    let registry = cluster.registry.url();
    let late = cluster.add(&["-ra", &registry, "--join", &peer]);
    cluster.nodes[late].start().await;
    cluster.settled().await;
    assert!(recorded(&cluster).await.len() <= 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn two_clusters_that_meet_report_it_without_a_registry() {
    let mut one = Plan::new(1).without_registry().lay();
    let mut two = Plan::new(1).without_registry().lay();
    for cluster in [&mut one, &mut two] {
        cluster.nodes[0].start().await;
        cluster.usable().await;
    }
    assert!(one.nodes[0].stop().await.success());
    one.nodes[0].process.args_mut().extend(["--join".to_owned(), two.nodes[0].peer().to_string()]);
    one.nodes[0].start().await;
    let told = |text: &str| text.contains("is part of another cluster of this name");
    for cluster in [&one, &two] {
        eventually("each cluster reports the other in /readyz and its log", SOON, async || {
            let ready = cluster.http.get(cluster.nodes[0].url("/readyz")).send().await.ok()?;
            (told(&ready.text()) && told(&cluster.nodes[0].process.run_log())).then_some(())
        })
        .await;
    }
    // The other side cannot tell this from a reused address.
    let doctor = muster(&["doctor", "--endpoint", &one.endpoint(0)]).await.exits(1);
    assert!(doctor.out.contains("although --join names it"), "{}", doctor.out);
    assert!(told(&muster(&["doctor", "--endpoint", &two.endpoint(0)]).await.out));
}

#[tokio::test(flavor = "multi_thread")]
async fn two_clusters_with_the_same_name_never_merge() {
    let mut one = Plan::new(1).without_registry().lay();
    let mut two = Plan::new(1).without_registry().lay();
    for cluster in [&mut one, &mut two] {
        cluster.nodes[0].start().await;
        cluster.usable().await;
    }
    one.http.put(one.nodes[0].url("/kv/one"), "1").ok().await;
    two.http.put(two.nodes[0].url("/kv/two"), "2").ok().await;
    // From now on, both clusters use the same registry and know each other's peer port. So they meet in both ways.
    one.registry.start().await;
    let peers = [two.nodes[0].peer(), one.nodes[0].peer()].map(|at| at.to_string());
    let registry = one.registry.url();
    for (cluster, peer) in [&mut one, &mut two].into_iter().zip(&peers) {
        assert!(cluster.nodes[0].stop().await.success());
        cluster.nodes[0].process.args_mut().extend(["-ra", &registry, "--join", peer].map(str::to_owned));
        cluster.nodes[0].start().await;
        cluster.usable().await;
    }
    let told = |text: &str| text.contains("more than one cluster") || text.contains("another cluster");
    for cluster in [&one, &two] {
        eventually("each cluster reports the other in /readyz and its log", SOON, async || {
            let ready = cluster.http.get(cluster.nodes[0].url("/readyz")).send().await.ok()?;
            (told(&ready.text()) && told(&cluster.nodes[0].process.run_log())).then_some(())
        })
        .await;
        let status = cluster.status(0).await;
        assert_eq!((status.voters.len(), status.learners.len()), (1, 0), "neither cluster adds the other's node");
    }
    assert!(one.everything(0, "two").await.is_empty() && two.everything(0, "one").await.is_empty());
    one.usable().await;
    two.usable().await;
    let known: Clusters = one.http.get(format!("{registry}/clusters")).ok().await.json();
    assert!(known.clusters.iter().any(|cluster| cluster.seen.len() == 2), "the registry lists both: {known:?}");
}
