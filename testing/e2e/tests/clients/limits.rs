//! The limits for writes hold over both APIs.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use muster_api::txn::Operation;
use muster_e2e::etcd::{connect, put};
use muster_e2e::{Cluster, Plan};
use muster_etcd_wire::messages::*;
use muster_etcd_wire::{Method, Status};
use serde_json::json;

#[tokio::test(flavor = "multi_thread")]
async fn no_call_stores_more_than_the_max_value_size() {
    let cluster = Plan::new(1).args(&["--max-value-size", "1KiB"]).start().await;
    let client = connect(cluster.endpoint(0)).await.unwrap();
    put(&client, "k", vec![0; 1_024], 0).await;
    let value = "v".repeat(1_025);
    let write = PutRequest { key: "k".into(), value: value.clone().into(), ..Default::default() };
    assert_eq!(client.call_unary::<Done>(Method::Put, &write).await, Err(Status::TOO_LARGE));
    let txn = TxnRequest { failure: vec![write.into()], ..Default::default() };
    assert_eq!(client.call_unary::<Done>(Method::Txn, &txn).await, Err(Status::TOO_LARGE));
    let campaign = CampaignRequest { name: "l".into(), value: value.clone().into(), lease: 0 };
    assert_eq!(client.call_unary::<Done>(Method::Campaign, &campaign).await, Err(Status::TOO_LARGE));
    cluster.http.post(cluster.nodes[0].url("/locks/l"), &json!({"ttl": "1s", "text": value})).expect(413).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_default_node_takes_the_values_that_etcd_takes() {
    let cluster = Cluster::start(1).await;
    put(&connect(cluster.endpoint(0)).await.unwrap(), "k", vec![0; 1_500 << 10], 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn max_txn_ops_sets_the_size_of_transactions() {
    let cluster = Plan::new(1).args(&["--max-txn-ops", "1100"]).start().await;
    let client = connect(cluster.endpoint(0)).await.unwrap();
    for (count, refusal) in [(1_100, None), (1_101, Some(Status::TOO_MANY_OPERATIONS))] {
        let keys = (0..count).map(|key| format!("k{key}"));
        let own = keys.clone().fold(cluster.client().txn(), |txn, key| txn.then(Operation::put(key, "")));
        assert_eq!(own.await.is_ok(), refusal.is_none());
        let success = keys.map(|key| PutRequest { key: key.into(), ..Default::default() }.into()).collect();
        let txn = TxnRequest { success, ..Default::default() };
        assert_eq!(client.call_unary::<Done>(Method::Txn, &txn).await.err(), refusal);
    }
}
