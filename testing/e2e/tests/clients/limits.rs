//! The limits for writes hold over both APIs.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use muster_api::Outcome;
use muster_api::txn::{Operation, OperationResult};
use muster_e2e::cli::muster_reading;
use muster_e2e::etcd::{connect, prefix, put};
use muster_e2e::{Cluster, Plan};
use muster_etcd_wire::messages::*;
use muster_etcd_wire::{Code, Method, Status};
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

#[tokio::test(flavor = "multi_thread")]
async fn only_musters_api_takes_large_transactions_by_default() {
    let cluster = Cluster::start(1).await;
    let client = connect(cluster.endpoint(0)).await.unwrap();
    for (count, refusal) in [(128, None), (129, Some(Status::TOO_MANY_OPERATIONS))] {
        let put = |key| PutRequest { key: format!("e{key}").into(), ..Default::default() }.into();
        let txn = TxnRequest { success: (0..count).map(put).collect(), ..Default::default() };
        assert_eq!(client.call_unary::<Done>(Method::Txn, &txn).await.err(), refusal);
    }

    for (count, is_accepted) in [(128, true), (129, false)] {
        let deletes = (0..count).fold(cluster.client().txn(), |txn, _| txn.otherwise(Operation::delete_prefix("e")));
        assert_eq!(deletes.await.is_ok(), is_accepted);
    }

    // Each read sees the writes before it, and none of those after it.
    let steps = |key| [Operation::get(format!("k{key}")), Operation::put(format!("k{key}"), ""), Operation::get("k0")];
    let txn = || {
        let last = [Operation::delete("e0"), Operation::get("e0"), Operation::delete_prefix("e"), Operation::get("e1")];
        (0..1_364).flat_map(steps).chain(last).fold(cluster.client().txn(), |txn, step| txn.then(step))
    };
    assert!(txn().then(Operation::get("k")).await.unwrap_err().to_string().contains("at most 4096"));
    let results = txn().await.unwrap().results;
    let count = |is_found| {
        results.iter().filter(|it| matches!(it, OperationResult::Get(it) if it.is_some() == is_found)).count()
    };
    assert_eq!((results.len(), count(true), count(false)), (4_096, 1_364, 1_366));
}

/// Returns a transaction that increments `count`, runs `first`, and then reads `key` 40 times.
fn count_and_read(first: &[serde_json::Value], key: &str) -> serde_json::Value {
    let (increment, reads) = ([json!({"increment": {"key": "count"}})], vec![json!({"get": {"key": key}}); 40]);
    json!({"then": ([&increment[..], first, &reads].concat())})
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_whose_results_cannot_fit_is_refused_before_it_writes() {
    let cluster = Cluster::start(1).await;
    let (http, url) = (&cluster.http, cluster.nodes[0].url("/txn"));
    let txn = count_and_read(&[], "large");
    let first = http.post(&url, &txn).header("Idempotency-Key", "first").ok().await.revision();
    let client = connect(cluster.endpoint(0)).await.unwrap();
    let latest = put(&client, "large", vec![0; 1 << 20], 0).await;

    assert_eq!(http.post(&url, &txn).expect(413).await.error().outcome, Some(Outcome::NotApplied));
    let mut success: Vec<RequestOp> = vec![prefix("large").into(); 70];
    success.push(PutRequest { key: "count".into(), ..Default::default() }.into());
    let refusal = client.call_unary::<Done>(Method::Txn, &TxnRequest { success, ..Default::default() }).await;
    assert_eq!(refusal.unwrap_err().code, Code::ResourceExhausted);
    assert_eq!(http.post(&url, &txn).header("Idempotency-Key", "first").ok().await.revision(), first, "a retry");

    let after_delete = count_and_read(&[json!({"delete_prefix": {"prefix": "l"}})], "large");
    assert_eq!(http.post(&url, &after_delete).ok().await.revision(), latest as u64 + 1, "nothing else was written");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_applied_transaction_whose_results_do_not_fit_has_an_unknown_outcome() {
    let cluster = Cluster::start(1).await;
    let client = connect(cluster.endpoint(0)).await.unwrap();
    let before = put(&client, "count", "0", 0).await as u64;
    let applied_at = |later: u64| format!("applied at revision {}", before + later);
    let value = "v".repeat(1 << 20);
    let txn = count_and_read(&[json!({"put": {"key": "new", "text": value}})], "new");
    let response = cluster.http.post(cluster.nodes[0].url("/txn"), &txn).expect(500).await;
    assert_eq!((response.error().outcome, response.revision()), (Some(Outcome::Unknown), before + 1));

    let run = muster_reading(&["--endpoint", &cluster.endpoint(0), "txn"], txn.to_string().as_bytes()).await;
    let said = run.exits(6).err;
    assert!(said.contains(&applied_at(2)) && said.contains("do not repeat its writes"), "{said}");
    assert!(!said.contains("split it") && !said.contains("may have taken effect"), "{said}");
    assert_eq!(cluster.http.get(cluster.nodes[0].url("/kv/count")).ok().await.text(), "2", "retries add nothing");

    let mut success: Vec<RequestOp> = vec![prefix("etcd").into(); 70];
    success.insert(0, PutRequest { key: "etcd".into(), value: value.into(), ..Default::default() }.into());
    let error =
        client.call_unary::<Done>(Method::Txn, &TxnRequest { success, ..Default::default() }).await.unwrap_err();
    assert!(error.code == Code::Unknown && error.message.contains(&applied_at(3)), "{error}");
    assert!(error.message.ends_with("do not repeat its writes") && !error.message.contains("split it"), "{error}");
}
