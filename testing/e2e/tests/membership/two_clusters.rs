//! Two open clusters with a registry each share a network, and take over each other's addresses.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::net::SocketAddr;
use std::time::Duration;

use muster_client::Client;
use muster_e2e::cli::muster;
use muster_e2e::{Cluster, Plan, eventually};

/// Gossip contacts a forgotten address only every 15 s.
const LATER: Duration = Duration::from_secs(60);

/// Three nodes with long timeouts, because two clusters share a busy machine.
fn three_nodes() -> Plan {
    Plan::new(3).args(&["--heartbeat", "200ms", "--election-timeout", "1500ms"])
}

/// Kills a node, and returns its client address and its peer address.
fn vacate(cluster: &mut Cluster, node: usize) -> [SocketAddr; 2] {
    let node = &mut cluster.nodes[node];
    node.kill();
    [node.http(), node.peer()]
}

async fn start_at(cluster: &mut Cluster, node: usize, addresses: [SocketAddr; 2]) {
    let args = cluster.nodes[node].process.args_mut();
    for (flag, address) in ["--http", "--peer"].into_iter().zip(addresses) {
        let value = args.iter().position(|arg| arg == flag).unwrap() + 1;
        args[value] = address.to_string();
    }
    cluster.nodes[node].start().await;
}

async fn wait_for_log(cluster: &Cluster, node: usize, text: &str) {
    eventually(text, LATER, async || cluster.nodes[node].process.run_log().contains(text).then_some(())).await;
}

/// Whether the gossip of any node of `ours` has a running node of `theirs`.
async fn knows_any(ours: &mut Cluster, theirs: &mut Cluster) -> bool {
    let mut states = String::new();
    for node in ours.running() {
        states += &ours.http.get(ours.nodes[node].url("/cluster/state")).ok().await.text();
    }
    for node in theirs.running() {
        if states.contains(&theirs.nodes[node].id(&theirs.http).await.to_string()) {
            return true;
        }
    }
    false
}

async fn grow_and_stay_apart(production: &mut Cluster, staging: &mut Cluster) {
    production.add(&[]);
    staging.add(&[]);
    tokio::join!(production.start_all(), staging.start_all());
    assert_ne!(production.status(0).await.cluster_id, staging.status(0).await.cluster_id);
    assert!(!knows_any(production, staging).await && !knows_any(staging, production).await);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn new_nodes_at_reused_addresses_join_the_cluster_of_their_registry() {
    let (mut production, mut staging) = tokio::join!(three_nodes().start(), three_nodes().start());
    let addresses = [vacate(&mut production, 2), vacate(&mut staging, 2)];
    production.nodes[2].wipe();
    staging.nodes[2].wipe();

    // Only production calls the new node, as long as staging's registry is down.
    staging.registry.process.kill();
    start_at(&mut staging, 2, addresses[0]).await;
    eventually("several calls from production", LATER, async || {
        staging.nodes[2].dropped(&staging.http, "not_for_us").await.filter(|count| *count >= 3)
    })
    .await;
    assert_eq!(staging.status(2).await.cluster_id, None);
    assert!(!knows_any(&mut production, &mut staging).await);

    staging.registry.start().await;
    start_at(&mut production, 2, addresses[1]).await;
    grow_and_stay_apart(&mut production, &mut staging).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn commands_and_clients_neither_count_nor_follow_the_new_owner_of_an_address() {
    for name in ["muster", "staging"] {
        let mut production = three_nodes().start().await;
        production.client().put("k", "production").await.unwrap();
        let mut staging = Plan::new(1).args(&["--cluster", name]).lay();
        staging.registry.start().await;
        start_at(&mut staging, 0, vacate(&mut production, 2)).await;
        staging.usable().await;
        production.settled().await;
        for node in 0..2 {
            wait_for_log(&production, node, "has a new owner in another cluster").await;
        }

        let (registry, endpoints) = (production.registry.url(), production.endpoints().join(","));
        for [flag, value] in [["-r", &registry], ["-e", &endpoints], ["-e", &production.endpoint(0)]] {
            let doctor = muster(&[flag, value, "doctor"]).await.exits(1).out;
            for part in ["the address has a new owner", "no further failure is tolerated", "2 of 3 nodes responded"] {
                assert!(doctor.contains(part) && !doctor.contains("critical"), "{doctor}");
            }
            let status = muster(&[flag, value, "status"]).await.exits(0).out;
            assert!(status.contains("the address has a new owner"), "{status}");
            assert_eq!(muster(&[flag, value, "status", "-o", "plain"]).await.out.lines().count(), 2);
            let wait = muster(&[flag, value, "wait", "members=1", "--timeout", "2s"]).await.exits(4).err;
            assert!(wait.contains("has a new owner"), "{wait}");
        }
        let dashboard = production.http.get(production.nodes[0].url("/cluster/health")).ok().await.text();
        assert!(dashboard.contains("has a new owner"), "{dashboard}");
        // Each client starts at a random endpoint.
        for _ in 0..20 {
            assert_eq!(production.client().get("k").await.unwrap().unwrap().value, "production");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_client_does_not_take_an_older_cluster_or_an_isolated_copy_for_a_successor() {
    let (mut production, mut staging) = tokio::join!(Cluster::start(1), Cluster::start(1));
    let file = production.directory("backup").display().to_string();
    muster(&["-e", &production.endpoint(0), "backup", &file]).await.exits(0);
    let copy = staging.add(&[]);
    muster(&["restore", &file, "--isolated", "--data-dir", staging.nodes[copy].dir().to_str().unwrap()]).await.exits(0);
    let client = Client::builder().endpoint(production.endpoint(0)).build().unwrap();
    staging.nodes[0].kill();

    // The copy is new, and staging has run next to production for a while.
    for node in [copy, 0] {
        client.put("k", "v").await.unwrap();
        start_at(&mut staging, node, vacate(&mut production, 0)).await;
        staging.usable().await;
        let error = client.put("k", "v").timeout(Duration::from_secs(4)).await.unwrap_err().to_string();
        assert!(error.contains("the address has a new owner"), "{error}");
        staging.nodes[node].kill();
        production.start_all().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_clone_neither_stops_its_source_nor_takes_its_clients() {
    let mut production = three_nodes().start().await;
    let file = production.directory("backup").display().to_string();
    muster(&["-e", &production.endpoint(0), "backup", &file]).await.exits(0);
    let mut staging = Plan::new(1).lay();
    muster(&["restore", &file, "--clone", "--data-dir", staging.nodes[0].dir().to_str().unwrap()]).await.exits(0);
    staging.registry.start().await;
    staging.start_all().await;

    production.nodes[1].kill();
    staging.nodes[0].kill();
    start_at(&mut staging, 0, vacate(&mut production, 2)).await;
    production.nodes[1].start().await;
    wait_for_log(&production, 1, "the two never merge").await;
    production.usable().await;
    production.client().put("k", "production").await.unwrap();
    for _ in 0..20 {
        assert_eq!(
            production
                .client()
                .get("k")
                .consistency(muster_client::Consistency::Linearizable)
                .await
                .unwrap()
                .unwrap()
                .value,
            "production"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_node_in_the_wrong_cluster_can_be_moved() {
    let mut staging = three_nodes().start().await;
    let mut production = three_nodes().start().await;
    // One of production's voters was meant for staging.
    let misplaced = production.nodes[1].id(&production.http).await;
    production.nodes[1].stop().await;
    let args = production.nodes[1].process.args_mut();
    *args.iter_mut().find(|arg| **arg == production.registry.url()).unwrap() = staging.registry.url();
    production.start_all().await;
    grow_and_stay_apart(&mut production, &mut staging).await;
    assert_eq!(production.nodes[1].id(&production.http).await, misplaced);
    let doctor = muster(&["-r", &staging.registry.url(), "doctor"]).await.exits(1).out;
    assert!(doctor.contains("joined the wrong cluster"), "{doctor}");

    // Follow the manual.
    muster(&["-e", &production.endpoint(0), "cluster", "retire", &misplaced.to_string()]).await.exits(0);
    let mut node = production.nodes.remove(1);
    node.stop().await;
    node.wipe();
    staging.nodes.push(node);
    staging.start_all().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_rebuild_does_not_move_a_node_to_the_cluster_of_its_registry() {
    let (mut production, staging) = tokio::join!(three_nodes().start(), Cluster::start(1));
    let old_id = production.nodes[2].id(&production.http).await;
    production.nodes[2].kill();
    let args = production.nodes[2].process.args_mut();
    *args.iter_mut().find(|arg| **arg == production.registry.url()).unwrap() = staging.registry.url();
    std::fs::write(production.nodes[2].dir().join("log/control"), "").unwrap();
    production.start_all().await;
    assert_ne!(production.nodes[2].id(&production.http).await, old_id);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_new_node_waits_while_its_registry_and_join_lead_to_unrelated_clusters() {
    let (mut production, mut staging) = tokio::join!(Cluster::start(1), Cluster::start_without_registry());
    let ids = [production.status(0).await.cluster_id, staging.status(0).await.cluster_id];
    let [production_id, staging_id] = ids.map(|id| id.unwrap().to_string());
    let node = staging.add(&["--join", &staging.nodes[0].peer().to_string()]);
    let mut new = staging.nodes.remove(node);
    new.process.set_env("MUSTER_REGISTRY_ADDRESS", production.registry.url());

    // Each side in turn responds only after the node has started.
    for late in [&staging.nodes[0].process, &production.registry.process] {
        late.pause();
        new.start().await;
        late.resume();
        let is_logged = async || new.process.run_log().contains("joins no cluster").then_some(());
        eventually("the reason", LATER, is_logged).await;
        let is_published = async || {
            let checks = staging.http.get(new.url("/readyz")).expect(503).await.text();
            checks.contains("joins no cluster").then_some(checks)
        };
        let checks = eventually("/readyz", LATER, is_published).await;
        let doctor = muster(&["-e", &new.endpoint(), "doctor"]).await.out;
        for text in [new.process.run_log(), checks, doctor] {
            for part in [&production_id, &staging_id, "--registry-address", "--join", "restart"] {
                assert!(text.contains(part), "no {part} in {text}");
            }
        }
        assert_eq!(new.status(&staging.http).await.unwrap().cluster_id, None);
        let id = new.id(&staging.http).await.to_string();
        for cluster in [&production, &staging] {
            assert!(!cluster.http.get(cluster.nodes[0].url("/cluster/state")).ok().await.text().contains(&id));
        }
        new.kill();
    }
    assert!(!knows_any(&mut production, &mut staging).await && !knows_any(&mut staging, &mut production).await);

    // A registry that stays silent delays the node only briefly.
    production.registry.process.kill();
    staging.nodes.push(new);
    staging.start_all().await;
    assert_eq!(staging.status(node).await.cluster_id, ids[1]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_new_node_follows_its_registry_once_join_names_no_other_cluster() {
    let staging = Plan::new(1).without_registry().args(&["--cluster", "staging"]).start();
    let (mut production, mut staging) = tokio::join!(Cluster::start(1), staging);
    let node = production.add(&["--join", &staging.nodes[0].peer().to_string()]);
    production.nodes[node].start().await;
    wait_for_log(&production, node, "whose name is not \"muster\"").await;
    assert_eq!(production.status(node).await.cluster_id, None);

    // One node loses the flag, and the other's address stays silent.
    production.nodes[node].kill();
    let args = production.nodes[node].process.args_mut();
    let flag = args.iter().position(|arg| arg == "--join").unwrap();
    args.drain(flag..flag + 2);
    production.add(&["--join", &staging.nodes[0].peer().to_string()]);
    staging.nodes[0].kill();
    production.start_all().await;
}
