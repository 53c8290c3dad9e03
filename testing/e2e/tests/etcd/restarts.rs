//! A node that starts or stops fails no call of a client that has other nodes to choose from.

use std::sync::atomic::{AtomicU32, Ordering};

use futures_util::future::join_all;
use muster_e2e::cluster::SOON;
use muster_e2e::etcd::{connect, connect_once, prefix, put};
use muster_e2e::{Cluster, eventually};
use muster_etcd_wire::messages::*;
use muster_etcd_wire::{Code, Method, Status};
use serde_json::json;

use super::watch;

#[tokio::test]
async fn a_node_speaks_no_http2_until_it_has_caught_up() {
    let mut cluster = Cluster::start(3).await;
    cluster.same_everywhere("").await;
    cluster.nodes[0].stop().await;
    cluster.nodes[1..].iter_mut().for_each(|node| node.kill());
    cluster.nodes[0].start().await;
    let (address, url) = (cluster.nodes[0].http(), cluster.nodes[0].url("/v3/kv/range"));
    let read = async || {
        let request = RangeRequest { serializable: true, ..prefix("k") };
        connect_once(address).await?.call_unary::<RangeResponse>(Method::Range, &request).await
    };
    assert_eq!(read().await.unwrap_err().code, Code::Unavailable);
    let logged = async || cluster.nodes[0].process.has_logged("has not caught up with a leader yet").then_some(());
    eventually("the node says why", SOON, logged).await;
    cluster.http.post(url, &json!({"key": "aw==", "serializable": true})).ok().await;

    cluster.nodes[1].start().await;
    eventually("the node serves gRPC", SOON, async || read().await.ok()).await;
    // Losing the quorum later changes nothing.
    cluster.nodes[1].kill();
    eventually("the node is not ready", SOON, async || {
        (!cluster.http.get(cluster.nodes[0].url("/readyz")).send().await.ok()?.is_ok()).then_some(())
    })
    .await;
    read().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "depends on short timeouts"]
async fn a_node_that_stops_finishes_its_writes_and_ends_its_streams() {
    let mut cluster = Cluster::start(3).await;
    for _ in 0..4 {
        let leader = cluster.leader().await;
        let client = connect(cluster.endpoint(leader)).await.unwrap();
        put(&client, "k", "", 0).await;
        let (mut events, _) = watch(&client, WatchCreateRequest { key: "quiet".into(), ..Default::default() }).await;
        let written = AtomicU32::new(0);
        let write = async |_| loop {
            let request = PutRequest { key: "k".into(), ..Default::default() };
            match client.call_unary::<PutResponse>(Method::Put, &request).await {
                Ok(_) => written.fetch_add(1, Ordering::Relaxed),
                Err(status) => return status,
            };
        };
        let stop = async {
            eventually("the writers run", SOON, async || (written.load(Ordering::Relaxed) > 100).then_some(())).await;
            cluster.nodes[leader].stop().await
        };
        let (ends, exit) = tokio::join!(join_all((0..32).map(write)), stop);

        // After a GOAWAY, a client knows that the server has not seen its further calls, and sends them elsewhere.
        assert!(exit.success() && ends.iter().all(|end| !end.message.starts_with("etcdserver")), "{ends:?}");
        assert_eq!(events.next_bytes().await, Err(Status::STOPPED));
        cluster.start_all().await;
    }
}
