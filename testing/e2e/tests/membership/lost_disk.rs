//! The first node, which has no `--join`, returns without its disk.
#![allow(clippy::unwrap_used, reason = "a panic is the verdict of a test")]

use muster_e2e::cli::{muster, run};
use muster_e2e::cluster::SOON;
use muster_e2e::{Cluster, Plan, eventually};

/// Starts three nodes, and kills and wipes the first. It keeps its addresses. Returns a backup from before.
async fn lose_first_disk() -> (Cluster, String) {
    let mut cluster = Plan::new(1).without_registry().start().await;
    let (http, peer) = (cluster.nodes[0].http(), cluster.nodes[0].peer().to_string());
    for _ in 0..2 {
        cluster.add(&["--join", &peer]);
    }
    cluster.start_all().await;
    cluster.client().put("k", "old").await.unwrap();
    muster(&["-e", &cluster.endpoint(1), "ring", "put", "k", "old"]).await.exits(0);
    let backup = cluster.directory("backup").display().to_string();
    muster(&["-e", &cluster.endpoint(1), "backup", &backup]).await.exits(0);
    let first = &mut cluster.nodes[0];
    first.kill();
    first.wipe();
    first.set_http(http);
    let args = first.process.args_mut();
    let value = args.iter().position(|arg| arg == "--peer").unwrap() + 1;
    args[value] = peer;
    (cluster, backup)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_first_node_without_its_disk_stops_serving_and_can_rejoin() {
    let (mut cluster, _) = lose_first_disk().await;
    // The new cluster takes writes before the others notice it.
    cluster.nodes[1..].iter().for_each(|node| node.process.pause());
    cluster.nodes[0].start().await;
    let (first, others) = (cluster.endpoint(0), cluster.endpoint(1));
    muster(&["-e", &first, "put", "k", "new"]).await.exits(0);
    muster(&["-e", &first, "ring", "put", "k", "new"]).await.exits(0);
    cluster.nodes[1..].iter().for_each(|node| node.process.resume());

    let get = async |cluster: &Cluster, path| cluster.http.get(cluster.nodes[0].url(path)).send().await.unwrap();
    eventually("the fence", 2 * SOON, async || (get(&cluster, "/kv/k").await.status == 503).then_some(())).await;
    eventually("a critical finding in the older cluster", SOON, async || {
        let doctor = muster(&["-e", &others, "doctor"]).await;
        let is_clear = doctor.out.contains("muster-node rejoin") && !doctor.out.contains("new owner");
        is_clear.then(|| assert!(doctor.out.contains("critical"), "{doctor:?}"))
    })
    .await;
    cluster.nodes[0].kill();
    cluster.nodes[0].start().await;
    for path in ["/kv/k", "/kv/k?consistency=local", "/d/k", "/watch?key=k", "/readyz"] {
        let response = get(&cluster, path).await;
        assert!(response.status == 503 && response.text().contains("muster-node rejoin"), "{path}: {response:?}");
    }
    let refused = muster(&["-e", &first, "--timeout", "600ms", "get", "k"]).await.exits(5).err;
    assert!(!refused.contains("--consistency local"), "a local read fails too: {refused}");
    let doctor = muster(&["-e", &first, "doctor"]).await.exits(1).out;
    assert!(
        doctor.contains("critical") && doctor.contains("second cluster") && !doctor.contains("recover"),
        "{doctor}"
    );
    let both = format!("{first},{others}");
    assert_eq!(muster(&["-e", &both, "get", "k"]).await.exits(0).line(), "old");

    // Follow the advice.
    let saved = cluster.directory("saved").display().to_string();
    muster(&["-e", &first, "backup", "--stale", &saved]).await.exits(0);
    cluster.nodes[0].stop().await;
    run("muster-node", &["rejoin", "--data-dir", cluster.nodes[0].dir().to_str().unwrap()], b"").await.exits(0);
    cluster.start_all().await;
    muster(&["-e", &first, "wait", "safe-to-stop"]).await.exits(0);
    assert_eq!(get(&cluster, "/kv/k").await.text(), "old");
    assert_eq!(get(&cluster, "/d/k?consistency=all").await.text(), "old");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_clone_in_the_place_of_a_lost_member_keeps_serving() {
    let (mut cluster, backup) = lose_first_disk().await;
    muster(&["restore", &backup, "--clone", "--data-dir", cluster.nodes[0].dir().to_str().unwrap()]).await.exits(0);
    // A restored node does not bootstrap while it hears from the members of another cluster.
    cluster.nodes[1..].iter().for_each(|node| node.process.pause());
    cluster.nodes[0].start().await;
    muster(&["-e", &cluster.endpoint(0), "wait", "leader"]).await.exits(0);
    cluster.nodes[1..].iter().for_each(|node| node.process.resume());
    let has_asked = async || cluster.nodes[1].process.has_logged("is part of another cluster").then_some(());
    eventually("the older cluster's call", 2 * SOON, has_asked).await;
    muster(&["-e", &cluster.endpoint(0), "put", "k", "clone"]).await.exits(0);
}
