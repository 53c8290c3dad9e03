//! A follower reads the writes that it has acknowledged.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use muster_e2e::{Cluster, etcd};

#[tokio::test(flavor = "multi_thread")]
async fn reads_lists_and_history_see_a_followers_writes() {
    let mut cluster = Cluster::start(3).await;
    let follower = (cluster.leader().await + 1) % 3;
    let node = &cluster.nodes[follower];
    let grpc = etcd::connect(node.http()).await.unwrap();
    for round in 0..40 {
        for path in ["/kv/key", "/kv?prefix=key", "/history/key", "/history?prefix=key"] {
            let written = match round % 2 {
                0 => cluster.http.put(node.url("/kv/key"), "value").ok().await.revision(),
                _ => etcd::put(&grpc, "key", "value", 0).await.cast_unsigned(),
            };
            let read = cluster.http.get(node.url(path)).ok().await;
            assert_eq!(read.needs("muster-revision"), written.to_string(), "{path}");
        }
    }
}
