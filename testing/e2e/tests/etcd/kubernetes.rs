//! The calls of Kubernetes' API server, sent to a follower. The same scenario runs against the real etcd.

use bytes::Bytes;
use muster_e2e::Plan;
use muster_e2e::cli::muster;
use muster_e2e::cluster::SOON;
use muster_e2e::etcd::{Etcd, connect, etcdctl, prefix, range, revision};
use muster_etcd_wire::messages::*;
use muster_etcd_wire::{Method, Status};

use super::{next, watch};

const PODS: &str = "/registry/pods/";

#[tokio::test]
async fn the_calls_of_kubernetes_work_on_muster() {
    let mut cluster = super::empty(3).await;
    let follower = (cluster.leader().await + 1) % 3;
    scenario(cluster.endpoint(follower)).await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn the_calls_of_kubernetes_work_on_etcd() {
    scenario(Etcd::single().await.endpoint()).await;
}

/// Follows `docs/guide/kubeadm.md`. etcdctl has the same client library as the API server, and gets the same files.
#[tokio::test]
#[ignore = "needs etcd"]
async fn the_profile_of_the_api_server_may_write_and_compact() {
    let mut cluster = Plan::new(0).without_registry().lay();
    let [secret, profile] = ["secret", "profile"].map(|name| cluster.directory(name).display().to_string());
    muster(&["secret", "new", &secret]).await.exits(0);
    cluster.add(&["--secret", &secret]);
    cluster.nodes[0].start().await;
    let url = cluster.endpoint(0).replace("http:", "https:");
    for command in [
        &["wait", "voters=1"][..],
        &["user", "add", "kube-apiserver", "--no-password"],
        &["user", "grant", "kube-apiserver", "root"],
        &["user", "profile", "kube-apiserver", &profile],
    ] {
        muster(&[&["-e", &url, "--secret", &secret], command].concat()).await.exits(0);
    }

    let [ca, cert, key] = ["ca", "cert", "key"].map(|name| format!("{profile}/{name}.pem"));
    etcdctl(&url, &["--cacert", &ca, "get", PODS]).await.exits(1);
    for command in [&["put", PODS, "pending"][..], &["endpoint", "status"], &["compact", "2"]] {
        etcdctl(&url, &[&["--cacert", &ca, "--cert", &cert, "--key", &key], command].concat()).await.exits(0);
    }
}

fn pod(number: usize) -> Bytes {
    format!("{PODS}default/p{number:03}").into()
}

/// If the key is at a revision, then the operation, else a get.
fn guarded(key: &Bytes, mod_revision: i64, operation: impl Into<RequestOp>) -> TxnRequest {
    let compare = vec![Compare { key: key.clone(), target: CompareTarget::MOD, mod_revision, ..Default::default() }];
    let get = RangeRequest { key: key.clone(), limit: 1, ..Default::default() };
    TxnRequest { compare, success: vec![operation.into()], failure: vec![get.into()] }
}

fn put(key: &Bytes, value: &'static str, lease: i64) -> PutRequest {
    PutRequest { key: key.clone(), value: value.into(), lease, ..Default::default() }
}

async fn scenario(endpoint: String) {
    let mut client = connect(endpoint).await.unwrap();
    client.metadata.insert("hasleader", "true".parse().unwrap());
    let txn = async |request| client.call_unary::<TxnResponse>(Method::Txn, &request).await.unwrap();

    let status: StatusResponse = client.call_unary(Method::Status, &Empty {}).await.unwrap();
    assert!(status.version.split('.').map(|part| part.parse::<u8>().unwrap()).ge([3, 5, 1]), "{status:?}");
    assert_eq!(revision(&range(&client, prefix(PODS)).await.header), 1, "an empty store");

    let lease: LeaseResponse =
        client.call_unary(Method::LeaseGrant, &LeaseGrantRequest { ttl: 3_660, id: 0 }).await.unwrap();
    let mut created = Vec::new();
    for number in 0..25 {
        let response =
            txn(guarded(&pod(number), 0, put(&pod(number), "pending", lease.id * (number % 2) as i64))).await;
        assert!(response.succeeded);
        created.push(revision(&response.header));
    }
    let conflict = txn(guarded(&pod(3), 0, put(&pod(3), "again", 0))).await;
    let found = &conflict.responses[0].response_range.as_ref().unwrap().kvs[0];
    assert_eq!((conflict.succeeded, found.mod_revision, found.lease), (false, created[3], lease.id));

    // All pages are at the revision of the first, although pods change between them.
    let first = range(&client, RangeRequest { limit: 10, ..prefix(PODS) }).await;
    let listed_at = revision(&first.header);
    let mut listed = first.kvs;
    assert_eq!((first.count, first.more, listed_at), (25, true, created[24]));
    assert!(txn(guarded(&pod(15), created[15], put(&pod(15), "running", 0))).await.succeeded);
    let deleted = txn(guarded(&pod(22), created[22], DeleteRangeRequest { key: pod(22), ..Default::default() })).await;
    assert_eq!(range(&client, RangeRequest { limit: 10, ..prefix(PODS) }).await.count, 24);
    for count in [15, 5] {
        let key = [&listed.last().unwrap().key, &[0][..]].concat().into();
        let page = range(&client, RangeRequest { key, limit: 10, revision: listed_at, ..prefix(PODS) }).await;
        assert_eq!((page.count, page.more, revision(&page.header)), (count, count > 10, revision(&deleted.header)));
        listed.extend(page.kvs);
    }
    assert_eq!(listed.iter().map(|kv| kv.mod_revision).collect::<Vec<_>>(), created);

    let RangeRequest { key, range_end, .. } = prefix(PODS);
    let create = WatchCreateRequest {
        key,
        range_end,
        start_revision: listed_at + 1,
        prev_kv: true,
        progress_notify: true,
        ..Default::default()
    };
    let (mut stream, response) = watch(&client, create.clone()).await;
    assert!(response.created && !response.canceled);
    let mut events = Vec::new();
    while events.len() < 2 {
        events.extend(next::<WatchResponse>(&mut stream).await.events);
    }
    let summary = |event: &Event| {
        (event.kind, event.kv.clone().unwrap().mod_revision, event.prev_kv.clone().unwrap().mod_revision)
    };
    let expected = [(EventType::PUT, listed_at + 1, created[15]), (EventType::DELETE, listed_at + 2, created[22])];
    assert_eq!(events.iter().map(summary).collect::<Vec<_>>(), expected);

    // The compactor's own key is outside of the watch, so only progress can tell the cache about its revision.
    let key = Bytes::from("compact_rev_key");
    let compare = vec![Compare { key: key.clone(), target: CompareTarget::VERSION, ..Default::default() }];
    let claim = TxnRequest { compare, ..guarded(&key, 0, put(&key, "28", 0)) };
    let claimed = txn(claim.clone()).await;
    assert!(claimed.succeeded && !txn(claim).await.succeeded);
    let ask = WatchRequest { progress_request: Some(Empty {}), ..Default::default() };
    let progress = muster_e2e::eventually("progress", SOON, async || {
        stream.send(&ask);
        tokio::time::timeout(std::time::Duration::from_millis(100), next::<WatchResponse>(&mut stream)).await.ok()
    });
    let progress = progress.await;
    assert_eq!((progress.events.len(), revision(&progress.header)), (0, revision(&claimed.header)));

    let floor = revision(&txn(guarded(&pod(0), created[0], put(&pod(0), "running", 0))).await.header);
    client.call_unary::<Done>(Method::Compact, &CompactionRequest { revision: floor, physical: false }).await.unwrap();
    let old =
        client.call_unary::<RangeResponse>(Method::Range, &RangeRequest { revision: listed_at, ..prefix(PODS) }).await;
    assert_eq!(old, Err(Status::COMPACTED));
    let (mut stream, _) = watch(&client, create.clone()).await;
    let ended: WatchResponse = next(&mut stream).await;
    assert_eq!((ended.canceled, ended.compact_revision), (true, floor));

    // The API server reports an expired resource version when an update lacks its previous value.
    let (mut stream, _) = watch(&client, WatchCreateRequest { start_revision: floor, ..create }).await;
    assert_eq!(next::<WatchResponse>(&mut stream).await.events[0].prev_kv, None);
}
