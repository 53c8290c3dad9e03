//! Nodes must find each other in any start order, with nothing but the address of the registry.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use muster_api::cluster::{Leader, MemberState, Role};
use muster_api::registry::{Clusters, Nodes};
use muster_e2e::cluster::SOON;
use muster_e2e::figures::figure;
use muster_e2e::netns::Net;
use muster_e2e::{Cluster, Node, Plan, RegistryServer, eventually, until};

/// 3 s from the start of the last process to the first write.
const USABLE: Duration = Duration::from_secs(3);

/// Starts the registry (`r`) and the nodes (`0`, `1`, `2`) in this order. Returns the time until the cluster was
/// usable.
async fn assembled(order: &str) -> (Cluster, Duration) {
    let mut cluster = Plan::new(3).lay();
    cluster.registry.wipe();
    for who in order.chars() {
        match who.to_digit(10) {
            Some(node) => cluster.nodes[node as usize].spawn(),
            None => cluster.registry.process.spawn(),
        }
    }
    let since = Instant::now();
    cluster.registry.process.ready().await;
    cluster.ready_all().await;
    cluster.usable().await;
    (cluster, since.elapsed())
}

async fn assembles(order: &str) {
    let (mut cluster, took) = assembled(order).await;
    figure(&format!("assembly, started in the order {order}, usable"), &format!("{} ms", took.as_millis()));
    if muster_e2e::binaries::are_release() {
        assert!(took < USABLE, "usable only after {took:?}");
    }
    let leader = cluster.settled().await;
    agree(&cluster, leader).await;
}

/// Checks that `members`, `leader` and `status` of all nodes agree.
async fn agree(cluster: &Cluster, leader: usize) {
    let leader_id = cluster.nodes[leader].id(&cluster.http).await;
    for (n, node) in cluster.nodes.iter().enumerate() {
        let told: Leader = cluster.http.get(node.url("/cluster/leader")).ok().await.json();
        assert_eq!((told.id, told.name.as_str()), (leader_id, cluster.nodes[leader].name()));
        assert_eq!(told.http, cluster.nodes[leader].http().to_string());
        let status = cluster.status(n).await;
        assert_eq!(status.leader, Some(leader_id));
        assert_eq!(status.term, told.term, "of {}", node.name());
        assert_eq!(status.role, Some(if n == leader { Role::Leader } else { Role::Voter }), "of {}", node.name());
        let members = node.members(&cluster.http).await.unwrap();
        let leaders: Vec<_> = members.members.iter().filter(|m| m.role == Some(Role::Leader)).map(|m| m.id).collect();
        assert_eq!(leaders, [leader_id], "according to {}", node.name());
        for member in &members.members {
            let named = cluster.nodes.iter().find(|node| node.name() == member.name).expect("a member of ours");
            assert_eq!(member.http, named.http().to_string());
            assert_eq!(member.peer, named.peer().to_string());
            assert_eq!(member.state, MemberState::Alive);
            assert!(member.incarnation > 0);
        }
        assert_eq!(cluster.http.get(node.url("/livez")).ok().await.status, 200);
        eventually("a node is ready", SOON, async || {
            cluster.http.get(node.url("/readyz")).send().await.ok().filter(|response| response.status == 200)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_registry_first() {
    assembles("r012").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_registry_last() {
    assembles("210r").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs release binaries"]
async fn the_registry_in_the_middle() {
    assembles("1r20").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_fourth_node_joins_later_and_receives_all_data() {
    let mut cluster = Cluster::start(3).await;
    let client = cluster.client();
    for n in 0..300 {
        client.put(format!("early/{n:03}"), format!("value {n}")).await.unwrap();
    }
    let late = cluster.add(&[]);
    cluster.nodes[late].start().await;
    let copy = eventually("the new node has all data", SOON, async || {
        let here = cluster.http.get(cluster.nodes[late].url("/kv?prefix=early/")).send().await.ok()?;
        if !here.is_ok() {
            return None;
        }
        let copy = cluster.copy_of(late, "early/").await;
        (copy.len() == 300).then_some(copy)
    })
    .await;
    assert_eq!(copy["early/299"], b"value 299");
    cluster.settled().await;
    // Write through the new node. A different client reads the key, so it must request a linearizable read.
    cluster.http.put(cluster.nodes[late].url("/kv/by/newcomer"), "x").expect(201).await;
    assert_eq!(
        client.get("by/newcomer").consistency(muster_client::Consistency::Linearizable).await.unwrap().unwrap().value,
        "x"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_registry_nodes_join_a_peer() {
    let mut cluster = Plan::new(0).without_registry().lay();
    let first_peer = format!("{}:8051", cluster.ip);
    // Two nodes wait for the first one without a time limit, and report that.
    for _ in 0..2 {
        let node = cluster.add(&["--join", &first_peer]);
        cluster.nodes[node].spawn();
    }
    cluster.ready_all().await;
    for node in &cluster.nodes {
        let ready = cluster.http.get(node.url("/readyz")).send().await.unwrap();
        assert_eq!(ready.status, 503, "a node without a cluster is not ready: {}", ready.text());
        let refused = cluster.http.put(node.url("/kv/too/early"), "x").query("timeout", "100ms").expect(503).await;
        assert!(refused.header("retry-after").is_some());
    }
    // The first node has no peers to ask, so it bootstraps the cluster at once.
    let first = cluster.add(&[]);
    let args = cluster.nodes[first].process.args_mut();
    let peer = args.iter().position(|arg| arg == "--peer").unwrap() + 1;
    args[peer] = first_peer;
    cluster.nodes[first].start().await;
    cluster.usable().await;
    cluster.settled().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_registry_remembers_all_nodes() {
    let mut cluster = Plan::new(3).registry_args(&["--lease", "30s"]).start().await;
    let nodes = format!("{}/nodes?cluster=muster", cluster.registry.url());
    let before: Nodes = cluster.http.get(&nodes).ok().await.json();
    assert_eq!(before.nodes.len(), 3);
    let clusters: Clusters = cluster.http.get(format!("{}/clusters", cluster.registry.url())).ok().await.json();
    let ids = |nodes: &Nodes| nodes.nodes.iter().map(|node| node.id).collect::<Vec<_>>();
    let file = cluster.directory("registry").join("nodes");
    eventually("the registry has written its list of nodes", Duration::from_secs(10), async || {
        let saved = std::fs::read_to_string(&file).unwrap_or_default();
        ids(&before).iter().all(|id| saved.contains(&id.to_string())).then_some(())
    })
    .await;
    cluster.registry.process.kill();
    cluster.registry.start().await;
    // Ask at once, before any node has renewed its registration.
    let after: Nodes = cluster.http.get(&nodes).ok().await.json();
    assert_eq!(ids(&after), ids(&before));
    let again: Clusters = cluster.http.get(format!("{}/clusters", cluster.registry.url())).ok().await.json();
    assert_eq!(again.clusters[0].record, clusters.clusters[0].record);
    assert!(again.clusters[0].record.is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_runs_and_restarts_without_the_registry() {
    let mut cluster = Cluster::start(3).await;
    cluster.http.put(cluster.nodes[0].url("/kv/before"), "1").ok().await;
    cluster.registry.process.kill();
    cluster.http.put(cluster.nodes[1].url("/kv/without"), "2").ok().await;
    for node in &mut cluster.nodes {
        node.kill();
    }
    let leader = cluster.start_all().await;
    let all = cluster.everything(leader, "").await;
    assert_eq!((all["before"].as_slice(), all["without"].as_slice()), (&b"1"[..], &b"2"[..]));
}

#[tokio::test(flavor = "multi_thread")]
async fn clusters_of_different_names_never_mix() {
    let mut cluster = Plan::new(0).expect(2).lay();
    cluster.registry.start().await;
    for name in ["left", "left", "right", "right"] {
        let node = cluster.add(&["--cluster", name]);
        cluster.nodes[node].start().await;
    }
    let http = cluster.http.clone();
    let names = async |node: usize| -> Option<BTreeSet<String>> {
        let members = cluster.nodes[node].members(&http).await?;
        members.leader?;
        Some(members.members.into_iter().map(|member| member.name).collect())
    };
    let set = |names: [&str; 2]| names.map(str::to_owned).into_iter().collect::<BTreeSet<_>>();
    for (node, own) in [(0, ["n1", "n2"]), (1, ["n1", "n2"]), (2, ["n3", "n4"]), (3, ["n3", "n4"])] {
        let complete = async || names(node).await.filter(|seen| *seen == set(own));
        eventually("a node sees its own cluster", SOON, complete).await;
    }
    http.put(cluster.nodes[0].url("/kv/side"), "left").ok().await;
    http.get(cluster.nodes[2].url("/kv/side?consistency=linearizable")).expect(404).await;
    // Clusters must stay separate even if a node knows a peer of the other one.
    let peer = cluster.nodes[0].peer().to_string();
    let outsider = cluster.add(&["--cluster", "right", "--join", &peer]);
    cluster.nodes[outsider].start().await;
    let waits = async || cluster.nodes[outsider].process.has_logged("this node joins no cluster").then_some(());
    eventually("the new node waits, because its registry and --join disagree", SOON, waits).await;
    cluster.nodes[outsider].stop().await;
    cluster.nodes[outsider].process.args_mut().retain(|arg| arg != "--join" && *arg != peer);
    cluster.nodes[outsider].start().await;
    let right: BTreeSet<String> = ["n3", "n4", "n5"].map(str::to_owned).into_iter().collect();
    for node in [2, 3, outsider] {
        eventually("the new node is in its own cluster", SOON, async || {
            let members = cluster.nodes[node].members(&http).await?;
            let names: BTreeSet<String> = members.members.into_iter().map(|member| member.name).collect();
            (names == right).then_some(())
        })
        .await;
    }
    let left = cluster.nodes[0].members(&http).await.unwrap();
    assert!(left.members.iter().all(|member| member.name != "n5"), "{left:?}");
    let clusters: Clusters = http.get(format!("{}/clusters", cluster.registry.url())).ok().await.json();
    let ids: BTreeSet<_> =
        clusters.clusters.iter().filter_map(|one| one.record.as_ref()).map(|f| f.cluster_id).collect();
    assert_eq!(ids.len(), 2, "{clusters:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn nodes_return_to_a_wiped_registry_as_the_same_cluster() {
    let mut cluster = Cluster::start(3).await;
    cluster.http.put(cluster.nodes[0].url("/kv/kept"), "yes").ok().await;
    let before = cluster.nodes[0].members(&cluster.http).await.unwrap().cluster_id;
    for node in &mut cluster.nodes {
        assert!(node.stop().await.success(), "{}", node.process.run_log());
    }
    cluster.registry.process.kill();
    cluster.registry.wipe();
    // A new node starts before the others return. It must not bootstrap a second cluster.
    cluster.registry.start().await;
    let late = cluster.add(&[]);
    cluster.nodes[late].spawn();
    let leader = cluster.start_all().await;
    assert_eq!(cluster.nodes[late].members(&cluster.http).await.unwrap().cluster_id, before);
    assert_eq!(cluster.everything(leader, "kept").await["kept"], b"yes");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn nodes_find_each_other_after_all_addresses_changed() {
    let mut cluster = Cluster::start(3).await;
    cluster.http.put(cluster.nodes[0].url("/kv/kept"), "yes").ok().await;
    for node in &mut cluster.nodes {
        node.kill();
    }
    for (n, node) in cluster.nodes.iter_mut().enumerate() {
        let ip = cluster.ip;
        let args = node.process.args_mut();
        for (flag, port) in [("--http", 9000 + 2 * n), ("--peer", 9001 + 2 * n)] {
            let value = args.iter().position(|arg| arg == flag).unwrap() + 1;
            args[value] = format!("{ip}:{port}");
        }
    }
    let leader = cluster.start_all().await;
    agree(&cluster, leader).await;
    assert_eq!(cluster.everything(leader, "kept").await["kept"], b"yes");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_node_works_alone() {
    let mut cluster = Plan::new(1).without_registry().lay();
    cluster.nodes[0].start().await;
    let took = cluster.usable().await;
    figure("assembly, a single node, usable after ready", &format!("{} ms", took.as_millis()));
    assert_eq!(cluster.status(0).await.failures_tolerated, 0);
    // A second node that knows no peer must form its own cluster.
    let other = cluster.add(&[]);
    cluster.nodes[other].start().await;
    let ids = [0, other].map(|n| &cluster.nodes[n]);
    let mut found = BTreeSet::new();
    for node in ids {
        found.insert(node.members(&cluster.http).await.unwrap().cluster_id);
    }
    assert_eq!(found.len(), 2);
    let mixed = until(Duration::from_secs(1), async || {
        let members = cluster.nodes[0].members(&cluster.http).await?;
        (members.members.len() > 1).then_some(members)
    });
    assert!(mixed.await.is_none());
}

/// Waits until all nodes know this node at this address, with its default ports.
async fn is_at(cluster: &Cluster, node: usize, at: Ipv4Addr) {
    is_known_as(cluster, node, &at.to_string(), at).await;
}

/// Like [`is_at`], for a node that clients reach by name.
async fn is_known_as(cluster: &Cluster, node: usize, host: &str, at: Ipv4Addr) {
    let name = cluster.nodes[node].name();
    eventually("all nodes know the address", SOON, async || {
        for other in &cluster.nodes {
            let members = other.members(&cluster.http).await?.members;
            let member = members.into_iter().find(|member| member.name == name)?;
            if (member.http, member.peer) != (format!("{host}:8050"), format!("{at}:8051")) {
                return None;
            }
        }
        Some(())
    })
    .await;
}

/// Runs `ip`, which the network namespaces need anyway.
fn ip(args: &str) {
    let done = Command::new("ip").args(args.split_whitespace()).status().unwrap();
    assert!(done.success(), "ip {args}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_node_that_starts_before_its_network_is_found_later() {
    let mut net = Net::new(3).expect("this test needs root and network namespaces");
    let mut cluster = net.cluster().await;
    cluster.nodes[2].kill();
    // Allow binding to addresses that the host does not have yet, as on hosts with a floating address.
    ip(&format!("netns exec {} sysctl -qw net.ipv4.ip_nonlocal_bind=1", net.namespace(2)));
    // The machine gets a new address together with its network.
    net.power_off(2);
    let at = net.readdress(2).unwrap();
    cluster.nodes[2].moved(at.into());
    cluster.nodes[2].start().await;
    eventually("the node starts without an answer from the registry", SOON, async || {
        cluster.nodes[2].process.has_logged("no registry responded with this node's address").then_some(())
    })
    .await;
    net.power_on(2);
    is_at(&cluster, 2, at).await;
    cluster.settled().await;
    // The address also changes while the node runs.
    let at = net.readdress(2).unwrap();
    cluster.nodes[2].moved(at.into());
    cluster.nodes[2].ready().await;
    is_at(&cluster, 2, at).await;
    cluster.nodes[2].kill();
    cluster.nodes[2].start().await;
    is_at(&cluster, 2, at).await;
    cluster.settled().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_bootstrap_node_with_two_networks_is_found() {
    let net = Net::new(2).expect("this test needs root and network namespaces");
    let mut cluster = Plan::new(0).without_registry().lay();
    // The default route uses a network that the other machine cannot reach.
    for line in [
        "link add wan type veth peer name far",
        "addr add 198.51.100.1/24 dev wan",
        "link set far up",
        "link set wan up",
        "route add default dev wan",
    ] {
        ip(&format!("-n {} {line}", net.namespace(0)));
    }
    let join = format!("{}:8051", net.address(0));
    for (machine, args) in [vec!["--listen-all".to_owned()], vec!["--join".to_owned(), join]].into_iter().enumerate() {
        let name = format!("n{}", machine + 1);
        let node = Node::new(&name, &cluster.directory(&name), args);
        cluster.nodes.push(node.on(net.namespace(machine), net.address(machine).into()));
    }
    cluster.nodes[0].start().await;
    cluster.usable().await;
    cluster.start_all().await;
    is_at(&cluster, 0, net.address(0)).await;
}

/// The hosts file of one machine.
struct Names(PathBuf);

impl Names {
    fn on(namespace: &str) -> Self {
        let directory = Path::new("/etc/netns").join(namespace);
        std::fs::create_dir_all(&directory).unwrap();
        Self(directory)
    }

    /// Writes the file in place, because the machine's processes have this very file mounted.
    fn are(&self, hosts: &str) {
        std::fs::write(self.0.join("hosts"), hosts).unwrap();
    }
}

impl Drop for Names {
    fn drop(&mut self) {
        let _: Result<_, _> = std::fs::remove_dir_all(&self.0);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_node_follows_the_address_of_its_name() {
    let mut net = Net::new(3).expect("this test needs root and network namespaces");
    let mut cluster = net.cluster().await;
    let names = Names::on(&net.namespace(2));
    cluster.nodes[2].kill();
    cluster.nodes[2].process.args_mut().extend(["--advertise", "three"].map(str::to_owned));
    // Debian assigns a host's own name to this loopback address. Other nodes must not use it.
    names.are("127.0.1.1 three\n");
    cluster.nodes[2].start().await;
    is_known_as(&cluster, 2, "three", net.address(2)).await;
    cluster.settled().await;
    let at = net.readdress(2).unwrap();
    names.are(&format!("{at} three\n"));
    cluster.nodes[2].moved(at.into());
    cluster.nodes[2].ready().await;
    is_known_as(&cluster, 2, "three", at).await;
    // A node must be able to restart without a name server.
    cluster.nodes[2].kill();
    names.are("");
    cluster.nodes[2].start().await;
    cluster.settled().await;
    assert!(cluster.nodes[2].process.has_logged(&format!("advertising the previous address {at} for now")));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_bootstrap_node_on_the_registrys_machine_is_found() {
    let net = Net::new(3).expect("this test needs root and network namespaces");
    let mut cluster = Plan::new(0).without_registry().lay();
    let everywhere = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 8080));
    cluster.registry = RegistryServer::new(&cluster.directory("registry"), everywhere, &[]);
    cluster.registry.process = cluster.registry.process.in_netns(net.namespace(0));
    cluster.registry.start().await;
    for machine in 0..3 {
        let name = format!("n{}", machine + 1);
        let at = net.address(machine);
        let registry = if machine == 0 { "localhost".to_owned() } else { net.address(0).to_string() };
        let args = ["-ra".to_owned(), format!("http://{registry}:8080")];
        let node = Node::new(&name, &cluster.directory(&name), args).on(net.namespace(machine), at.into());
        cluster.nodes.push(node);
    }
    cluster.nodes[0].start().await;
    cluster.usable().await;
    cluster.start_all().await;
    for machine in 0..3 {
        is_at(&cluster, machine, net.address(machine)).await;
    }
    let nodes: Nodes = cluster.http.get(format!("http://{}:8080/nodes", net.address(0))).ok().await.json();
    let mut told: Vec<String> = nodes.nodes.into_iter().map(|node| node.http).collect();
    told.sort();
    assert_eq!(told, [0, 1, 2].map(|machine| format!("{}:8050", net.address(machine))), "for clients");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_node_with_a_peer_joins_without_the_registry() {
    let mut cluster = Cluster::start(1).await;
    cluster.registry.process.kill();
    let peer = cluster.nodes[0].peer().to_string();
    let late = cluster.add(&["--join", &peer]);
    let args = cluster.nodes[late].process.args_mut();
    let at = args.iter().position(|arg| arg == "--peer").unwrap() + 1;
    args[at] = "0.0.0.0:0".to_owned();
    cluster.nodes[late].start().await;
    let cluster_id = cluster.nodes[0].members(&cluster.http).await.unwrap().cluster_id;
    eventually("the node has joined", SOON, async || {
        let members = cluster.nodes[late].members(&cluster.http).await?;
        (members.cluster_id == cluster_id).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_advertised_name_is_listed_for_a_bound_client_port() {
    let mut cluster = Plan::new(1).args(&["--advertise", "localhost"]).lay();
    cluster.registry.start().await;
    cluster.nodes[0].start().await;
    let named = format!("localhost:{}", cluster.nodes[0].http().port());
    let members = cluster.nodes[0].url("/v3/cluster/member/list");
    eventually("the name in the member list and in the registry", SOON, async || {
        let listed = cluster.http.post(&members, &serde_json::json!({})).send().await.ok()?.text();
        let registered = cluster.http.get(format!("{}/nodes", cluster.registry.url())).ok().await.text();
        (listed.contains(&named) && registered.contains(&named)).then_some(())
    })
    .await;
}
