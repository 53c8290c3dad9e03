//! Read replicas serve reads, and the other nodes never depend on them.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::time::Duration;

use muster_e2e::cluster::SOON;
use muster_e2e::http::Response;
use muster_e2e::{Cluster, Plan, eventually};

use crate::disks::healing::run;
use crate::operations::findings::wait_for_output;

/// Three nodes at home, and two replicas in zones of their own, which would otherwise get votes and all slots.
async fn start_with_replicas() -> Cluster {
    let mut cluster = Plan::new(3).lay();
    cluster.nodes.iter_mut().for_each(|node| node.process.args_mut().extend(["--zone", "eu"].map(str::to_owned)));
    cluster.add(&["--replica", "--zone", "us", "--priority", "10"]);
    cluster.add(&["--replica", "--zone", "ap"]);
    cluster.registry.start().await;
    cluster.spawn_all();
    cluster.ready_all().await;
    for replica in [3, 4] {
        let url = cluster.nodes[replica].url("/readyz");
        eventually("a ready replica", SOON, async || cluster.http.get(&url).send().await.ok().filter(Response::is_ok))
            .await;
        for path in ["/kv/k", "/d/k"] {
            cluster.http.put(cluster.nodes[replica].url(path), "v").ok().await;
        }
    }
    cluster
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes about twenty seconds"]
async fn no_request_fails_while_all_replicas_are_frozen() {
    let cluster = start_with_replicas().await;
    cluster.nodes[3..].iter().for_each(|replica| replica.process.pause());
    // This outlasts gossip's detection of the failures, and the leader's reaction to them.
    let end = tokio::time::Instant::now() + Duration::from_secs(12);
    while tokio::time::Instant::now() < end {
        for node in &cluster.nodes[..3] {
            for path in ["/kv/k", "/d/k"] {
                cluster.http.put(node.url(path), "v").ok().await;
            }
            cluster.http.get(node.url("/kv/k?consistency=linearizable")).ok().await;
        }
    }
    let status = cluster.status(0).await;
    assert_eq!((status.voters.len(), status.failures_tolerated), (3, 1));
    run(&cluster, "wait safe-to-stop --timeout 20s").await.exits(0);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes about ten seconds"]
async fn a_replica_without_its_cluster_serves_local_reads_and_reports_their_staleness() {
    let mut cluster = start_with_replicas().await;
    cluster.nodes[..3].iter_mut().for_each(|node| node.kill());
    let replica = &cluster.nodes[3];
    eventually("a read that is five seconds stale", SOON, async || {
        let response = cluster.http.get(replica.url("/kv/k")).ok().await;
        assert_eq!(response.text(), "v");
        (response.needs("muster-staleness-ms").parse::<u64>().unwrap() > 5_000).then_some(())
    })
    .await;
    cluster.http.get(replica.url("/readyz/serializable_read")).ok().await;
    cluster.http.put(replica.url("/kv/k?timeout=300ms"), "w").expect(503).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes about twenty seconds"]
async fn a_voter_that_becomes_a_replica_hands_over_its_vote_and_its_slots() {
    let mut cluster = Cluster::start(4).await;
    cluster.client().ring().put("k", "v").await.unwrap();
    cluster.nodes[3].stop().await;
    cluster.nodes[3].process.args_mut().push("--replica".to_owned());
    cluster.nodes[3].start().await;
    run(&cluster, "wait voters=3 --timeout 1m").await.exits(0);
    run(&cluster, "wait safe-to-stop --timeout 1m").await.exits(0);
    wait_for_output(&cluster.endpoint(0), "doctor", "All is well").await;
    cluster.nodes[2..].iter_mut().for_each(|node| node.kill());
    run(&cluster, "ring put k w").await.exits(0);
    run(&cluster, "put k w").await.exits(0);
}
