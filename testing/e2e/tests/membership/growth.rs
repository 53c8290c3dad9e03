//! A cluster grows, changes its voters and moves to new addresses under load, while the registry loses its data.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::collections::BTreeSet;
use std::time::Duration;

use muster_client::Client;
use muster_e2e::cluster::{SOON, own_loopback};
use muster_e2e::directory::copy;
use muster_e2e::http::Response;
use muster_e2e::{Cluster, Load, Plan, eventually};
use serde_json::json;
use uuid::Uuid;

/// 60 s for several consecutive changes of the voters.
const LATER: Duration = Duration::from_secs(60);

/// A client that also uses the registry.
fn client(cluster: &Cluster) -> Client {
    let builder = Client::builder().endpoints(cluster.endpoints()).registry(cluster.registry.url());
    builder.timeout(SOON).build().unwrap()
}

async fn voters(cluster: &Cluster, node: usize) -> BTreeSet<Uuid> {
    let status = cluster.nodes[node].status(&cluster.http).await;
    status.map(|status| status.voters.iter().map(|voter| voter.id).collect()).unwrap_or_default()
}

/// Restarts the registry at the same address with an empty directory.
async fn forget_everything(cluster: &mut Cluster) {
    cluster.registry.process.kill();
    cluster.registry.wipe();
    cluster.registry.start().await;
}

/// Gives a node a new address for its next start.
fn change_address(cluster: &mut Cluster, node: usize) {
    let ip = own_loopback();
    let args = cluster.nodes[node].process.args_mut();
    for flag in ["--http", "--peer"] {
        let value = args.iter().position(|arg| arg == flag).unwrap() + 1;
        args[value] = format!("{ip}:0");
    }
}

/// Waits until a node is a voter according to another one.
async fn votes(cluster: &Cluster, node: usize, asked: usize) {
    eventually("the node is a voter", LATER, async || {
        let id = cluster.nodes[node].members(&cluster.http).await?.local;
        voters(cluster, asked).await.contains(&id).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_cluster_grows_to_seven_nodes_and_replaces_voters() {
    let mut cluster = Plan::new(1).start().await;
    let id = cluster.status(0).await.cluster_id;
    let load = Load::client(&client(&cluster), "load", 2);
    load.more_acks(20, SOON).await;
    for size in [3, 5, 7] {
        while cluster.nodes.len() < size {
            let node = cluster.add(&[]);
            cluster.nodes[node].spawn();
        }
        if size == 5 {
            forget_everything(&mut cluster).await;
        }
        cluster.ready_all().await;
        cluster.settled().await;
        load.more_acks(20, SOON).await;
    }
    let before = voters(&cluster, 0).await;
    assert_eq!(before.len(), 5);
    let mut ids = Vec::new();
    for node in &cluster.nodes {
        ids.push(node.id(&cluster.http).await);
    }
    // Two voters, including the leader, fail permanently, and the learners replace them. Between the two failures, the
    // registry loses its data again.
    let leader = cluster.leader().await;
    let other = (0..7).find(|&node| node != leader && before.contains(&ids[node])).unwrap();
    let asked = (0..7).find(|&node| node != leader && node != other).unwrap();
    for (left, node) in [other, leader].into_iter().enumerate() {
        let url = cluster.nodes[asked].url(&format!("/cluster/members/{}/leave?timeout=20s", ids[node]));
        let response = cluster.http.post(url, &json!({})).within(LATER).send().await.unwrap();
        assert!(response.is_ok(), "{} {}", response.status, response.text());
        if left == 0 {
            forget_everything(&mut cluster).await;
        }
        eventually("a learner becomes a voter", LATER, async || {
            let now = voters(&cluster, asked).await;
            (now.len() == 5 && !now.contains(&ids[node])).then_some(())
        })
        .await;
    }
    load.more_acks(50, SOON).await;
    let load = load.stop().await;
    assert_eq!(load.not_acked().count(), 0, "{}", load.counts());
    let now = voters(&cluster, asked).await;
    assert_eq!(now.difference(&before).count(), 2, "both former learners are voters");
    load.check(&cluster.everything(asked, "load/").await);
    for node in (0..7).filter(|node| ![leader, other].contains(node)) {
        assert_eq!(cluster.status(node).await.cluster_id, id, "the cluster id has never changed");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn all_nodes_move_while_the_registry_loses_its_data() {
    let mut cluster = Cluster::start(3).await;
    let id = cluster.status(0).await.cluster_id;
    let before = Load::client(&client(&cluster), "before", 2);
    before.more_acks(50, SOON).await;
    // Kill all nodes under load.
    for node in &mut cluster.nodes {
        node.kill();
    }
    // The outcome of the writes in flight is unknown.
    let known = before.so_far();
    drop(before);
    cluster.registry.process.kill();
    cluster.registry.wipe();
    cluster.registry.start().await;
    for node in 0..3 {
        change_address(&mut cluster, node);
    }
    cluster.start_all().await;
    assert_eq!(cluster.status(0).await.cluster_id, id);
    let after = Load::client(&client(&cluster), "after", 2);
    after.more_acks(50, SOON).await;
    let after = after.stop().await;
    assert_eq!(after.not_acked().count(), 0, "{}", after.counts());
    known.check(&cluster.same_everywhere("before/").await);
    after.check(&cluster.same_everywhere("after/").await);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_foreign_node_at_the_address_of_a_dead_member_is_ignored() {
    let mut cluster = Cluster::start(3).await;
    let id = cluster.status(0).await.cluster_id;
    let leader = cluster.leader().await;
    let dead = (leader + 1) % 3;
    let other = (leader + 2) % 3;
    let dead_id = cluster.nodes[dead].id(&cluster.http).await;
    // Another cluster with the same name and its own data.
    let mut outsiders = Plan::new(1).without_registry().lay();
    outsiders.nodes[0].start().await;
    outsiders.usable().await;
    outsiders.http.put(outsiders.nodes[0].url("/kv/theirs"), "1").ok().await;
    assert!(outsiders.nodes[0].stop().await.success());
    // Its node gets the address and the ports of a dead member of the first cluster, and uses the same registry.
    let http = cluster.nodes[dead].http();
    let peer = cluster.nodes[dead].peer();
    cluster.nodes[dead].kill();
    let args = outsiders.nodes[0].process.args_mut();
    for (flag, at) in [("--http", http), ("--peer", peer)] {
        let value = args.iter().position(|arg| arg == flag).unwrap() + 1;
        args[value] = at.to_string();
    }
    args.extend(["-ra".to_owned(), cluster.registry.url()]);
    outsiders.nodes[0].start().await;
    outsiders.usable().await;
    let theirs = outsiders.status(0).await.cluster_id;
    assert_ne!(theirs, id);
    let load = Load::plain(&cluster.http, &[cluster.endpoint(leader), cluster.endpoint(other)], "load", 2);
    eventually("both clusters report each other", SOON, async || {
        for (cluster, node) in [(&cluster, leader), (&outsiders, 0)] {
            let ready = cluster.http.get(cluster.nodes[node].url("/readyz")).send().await.ok()?.text();
            if !(ready.contains("more than one cluster") || ready.contains("another cluster")) {
                return None;
            }
        }
        Some(())
    })
    .await;
    load.more_acks(50, SOON).await;
    // The dead member returns at a new address and must become a voter again.
    change_address(&mut cluster, dead);
    cluster.nodes[dead].start().await;
    assert_eq!(cluster.nodes[dead].id(&cluster.http).await, dead_id);
    eventually("the member has caught up and votes", LATER, async || {
        let status = cluster.nodes[dead].status(&cluster.http).await?;
        (status.leader.is_some() && status.voters.iter().any(|voter| voter.id == dead_id)).then_some(())
    })
    .await;
    let load = load.stop().await;
    assert_eq!(load.not_acked().count(), 0, "{}", load.counts());
    load.check(&cluster.everything(other, "load/").await);
    eventually("the returned member has all data", SOON, async || {
        (cluster.copy_of(dead, "load/").await.len() == load.acked().count()).then_some(())
    })
    .await;
    assert!(cluster.everything(leader, "theirs").await.is_empty());
    assert_eq!(outsiders.everything(0, "").await.keys().filter(|key| key.starts_with("load/")).count(), 0);
    assert_eq!(outsiders.everything(0, "theirs").await.len(), 1);
    assert_eq!((cluster.status(dead).await.cluster_id, outsiders.status(0).await.cluster_id), (id, theirs));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn nodes_move_lose_disks_and_roll_back_under_load() {
    let mut cluster = Plan::new(3).args(&["--replace-after", "2s"]).start().await;
    let leader = cluster.leader().await;
    let [moves, loses, old] = [leader, (leader + 1) % 3, (leader + 2) % 3];
    let before = cluster.nodes[old].id(&cluster.http).await;
    let load = Load::client(&client(&cluster), "load", 2);
    load.more_acks(20, SOON).await;

    cluster.nodes[moves].kill();
    forget_everything(&mut cluster).await;
    change_address(&mut cluster, moves);
    cluster.nodes[moves].start().await;
    cluster.settled().await;
    load.more_acks(20, SOON).await;

    // Take a consistent copy for later.
    let backup = cluster.directory("backup");
    cluster.nodes[old].process.pause();
    copy(cluster.nodes[old].dir(), &backup).unwrap();
    cluster.nodes[old].process.resume();

    cluster.nodes[loses].kill();
    cluster.nodes[loses].wipe();
    forget_everything(&mut cluster).await;
    cluster.nodes[loses].start().await;
    votes(&cluster, loses, moves).await;
    load.more_acks(20, SOON).await;

    cluster.nodes[old].kill();
    cluster.nodes[old].wipe();
    copy(&backup, cluster.nodes[old].dir()).unwrap();
    forget_everything(&mut cluster).await;
    cluster.nodes[old].start().await;
    eventually("the node with the old disk has a new identity", LATER, async || {
        // The node restarts within the same process, so its ports may have changed.
        cluster.nodes[old].ready().await;
        let members = cluster.nodes[old].members(&cluster.http).await?;
        (members.local != before).then_some(())
    })
    .await;
    votes(&cluster, old, moves).await;
    load.more_acks(20, SOON).await;
    let load = load.stop().await;
    assert_eq!(load.not_acked().count(), 0, "{}", load.counts());
    load.check(&cluster.same_everywhere("load/").await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_node_gets_a_long_log_as_a_snapshot_with_the_history() {
    let mut cluster = Plan::new(1).args(&["--snapshot-every", "1MiB"]).start().await;
    let http = cluster.http.clone();
    let old = http.put(cluster.nodes[0].url("/kv/key"), "old").ok().await.revision();
    for (bytes, snapshots) in [(1, 0), (5_000, 1)] {
        let value = "v".repeat(bytes);
        // With fewer than 16 entries, openraft may send them all without asking what the follower has.
        for _ in 0..16 {
            http.put(cluster.nodes[0].url("/kv/key"), value.clone()).ok().await;
        }
        let new = cluster.add(&["--replica"]);
        cluster.nodes[new].start().await;

        let new = &cluster.nodes[new];
        let read = async || http.get(new.url("/kv/key")).send().await.ok().filter(Response::is_ok);
        assert_eq!(eventually("the new node has the data", SOON, read).await.text(), value);
        assert_eq!(http.get(new.url("/kv/key")).query("revision", old).ok().await.text(), "old");
        // The log continues after the snapshot.
        http.put(new.url("/kv/later"), "1").ok().await;
        assert_eq!(new.process.whole_log().matches("receiving a snapshot").count(), snapshots);
    }
    let purged = cluster.nodes[0].metric::<u64>(&http, "muster_raft_purged_index").await;
    assert_eq!(purged, Some(0), "the leader keeps its log for the others");
}
