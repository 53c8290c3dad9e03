//! A recovery from a read replica, which has no part of the ring.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use muster_e2e::cli::muster;
use muster_e2e::cluster::{SOON, own_loopback};
use muster_e2e::directory::copy;
use muster_e2e::{Cluster, Node, eventually};

use super::recovery::recover;
use crate::operations::lifecycle::run_in;

/// Starts a voter and a replica, writes to `paths`, and stops both nodes. Also returns the cluster's id.
async fn stopped_voter_and_replica(paths: &[&str]) -> (Cluster, String) {
    let mut cluster = Cluster::start(1).await;
    for path in paths {
        cluster.http.put(cluster.nodes[0].url(path), "old").ok().await;
    }
    let replica = cluster.add(&["--replica"]);
    cluster.nodes[replica].start().await;
    muster(&["-e", &cluster.endpoint(replica), "wait", "key=db=old"]).await.exits(0);
    let id = cluster.status(0).await.cluster_id.unwrap().to_string();
    for node in cluster.nodes.iter_mut().rev() {
        node.stop().await;
    }
    (cluster, id)
}

async fn recover_from_replica(cluster: &mut Cluster, id: &str) {
    recover(cluster.nodes[1].dir(), &["--replace", "--confirm", id]).await.exits(0);
    cluster.nodes[1].process.args_mut().retain(|arg| arg != "--replica");
    cluster.nodes[1].start().await;
    muster(&["-e", &cluster.endpoint(1), "wait", "leader", "--timeout", "40s"]).await.exits(0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slot_that_no_surviving_disk_had_is_unavailable_until_its_disk_returns() {
    let (mut cluster, id) = stopped_voter_and_replica(&["/d/db", "/kv/db"]).await;
    recover_from_replica(&mut cluster, &id).await;
    let url = cluster.nodes[1].url("/d/db");
    eventually("the refusal names the recovery", SOON, async || {
        let refusal = cluster.http.get(&url).query("timeout", "200ms").expect(503).await.text();
        refusal.contains("unavailable since a recovery").then_some(())
    })
    .await;
    cluster.http.put(&url, "new").expect(503).await;
    cluster.http.get(cluster.nodes[1].url("/readyz/ring")).expect(503).await;

    run_in(cluster.nodes[0].dir(), &["rejoin", "--even-if-only-copy", "--even-if-no-quorum"]).await.exits(0);
    cluster.nodes[0].start().await;
    let read = async || cluster.http.get(&url).send().await.ok().filter(|response| response.status < 500);
    assert_eq!(eventually("the slot works", SOON, read).await.text(), "old");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts nodes four times"]
async fn an_isolated_copy_waits_for_no_disk() {
    let (cluster, id) = stopped_voter_and_replica(&["/d/db", "/kv/db"]).await;
    for (node, status) in [(0, 200), (1, 404)] {
        let dir = cluster.directory(&format!("copy-{node}"));
        copy(cluster.nodes[node].dir(), &dir).unwrap();
        recover(&dir, &["--isolated", "--confirm", &id]).await.exits(0);
        let mut reader = Node::new("copy", &dir, ["--http".to_owned(), format!("{}:9050", own_loopback())]);
        reader.start().await;
        let read = async || cluster.http.get(reader.url("/d/db")).send().await.ok().filter(|it| it.status < 500);
        assert_eq!(eventually("the copy serves the ring", SOON, read).await.status, status);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts nodes three times"]
async fn a_cluster_that_never_used_the_ring_waits_for_no_disk() {
    let (mut cluster, id) = stopped_voter_and_replica(&["/kv/db"]).await;
    recover_from_replica(&mut cluster, &id).await;
    let endpoint = cluster.endpoint(1);
    assert!(!muster(&["-e", &endpoint, "doctor"]).await.out.contains("the ring"));
    muster(&["-e", &endpoint, "backup", cluster.directory("backup").to_str().unwrap()]).await.exits(0);
    cluster.http.get(cluster.nodes[1].url("/readyz/ring")).ok().await;
    cluster.http.put(cluster.nodes[1].url("/d/db"), "new").ok().await;
}
