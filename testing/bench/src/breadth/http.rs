//! The features that Muster has only in its HTTP API. etcd gets the gRPC calls that a program would use instead.

use bytes::Bytes;
use muster_api::kv::{IncrementResponse, MAX_PAGE};
use muster_e2e::etcd::{prefix, put, range};
use muster_etcd_wire::Method;
use muster_etcd_wire::json::Json;
use muster_etcd_wire::messages::*;
use serde_json::Value;

use super::data::PREFIX;
use super::grpc::{self, KEYS, key_range};
use super::trial::{Times, Trial};

const HELD_LOCKS: usize = 10;

pub(super) async fn key_history(t: &Trial) -> Times {
    grpc::write_versions(t, 1).await;
    let key = t.data.key(0);
    read_history(t, &format!("/history/{key}?limit={MAX_PAGE}"), "revision", key_range(key)).await
}

pub(super) async fn prefix_history(t: &Trial) -> Times {
    grpc::write_versions(t, KEYS).await;
    read_history(t, &format!("/history?prefix={PREFIX}&limit={MAX_PAGE}"), "before", prefix(PREFIX)).await
}

/// etcd replays the changes in a watch.
async fn read_history(t: &Trial, path: &str, cursor: &str, keys: RangeRequest) -> Times {
    t.measure(async |_| {
        if t.is_etcd() {
            let mut stream = t.grpc.start_bidi_stream(Method::Watch).await.unwrap();
            grpc::create_watch(&mut stream, keys.clone(), 1).await;
            grpc::receive_events(&mut stream, t.size).await;
        } else {
            assert_eq!(count_in_pages(t, path, "events", cursor).await, t.size);
        }
    })
    .await
}

/// etcd reads the counter, and writes it if it has not changed.
pub(super) async fn increment(t: &Trial) -> Times {
    t.measure(async |n| {
        let key = t.data.key(n % t.size);
        let sum = if t.is_etcd() {
            let old = range(&t.grpc, key_range(key.clone())).await.kvs.pop().unwrap_or_default();
            let sum = str::from_utf8(&old.value).unwrap().parse().unwrap_or(0) + 1;
            let put = PutRequest { key: key.into(), value: format!("{sum}").into(), ..Default::default() };
            let KeyValue { mod_revision, .. } = old;
            let same = Compare { key: put.key.clone(), target: CompareTarget::MOD, mod_revision, ..Default::default() };
            let txn = TxnRequest { compare: vec![same], success: vec![put.into()], failure: Vec::new() };
            assert!(t.call::<TxnResponse>(Method::Txn, &txn).await.succeeded);
            sum
        } else {
            let response = send(t, "POST", &format!("/increment/{key}"), "").await;
            serde_json::from_slice::<IncrementResponse>(&response).unwrap().sum
        };
        assert_eq!(sum as u64, n / t.size + 1);
    })
    .await
}

pub(super) async fn put_with_ttl(t: &Trial) -> Times {
    let times = t.measure(async |n| write_with_ttl(t, n % KEYS, t.size).await).await;
    assert_ne!(range(&t.grpc, key_range(t.data.key(0))).await.kvs[0].lease, 0);
    times
}

/// etcd needs a lease for each key.
pub(super) async fn write_with_ttl(t: &Trial, n: u64, bytes: u64) {
    let (key, value) = (t.data.key(n), t.data.value(n, bytes));
    if t.is_etcd() {
        put(&t.grpc, key, value, grpc::grant(t).await).await;
    } else {
        send(t, "PUT", &format!("/kv/{key}?ttl=1h"), value).await;
    }
}

/// etcd lists the prefix of the locks.
pub(super) async fn list_locks(t: &Trial) -> Times {
    grpc::fill(t, 0..t.size, 0).await;
    for number in 0..HELD_LOCKS {
        grpc::acquire(t, &format!("lock{number}")).await;
    }
    t.measure(async |_| match t.is_etcd() {
        true => assert_eq!(range(&t.grpc, prefix("lock")).await.kvs.len(), HELD_LOCKS),
        false => assert_eq!(count_in_pages(t, "/locks?", "locks", "start_after").await, HELD_LOCKS as u64),
    })
    .await
}

pub(super) async fn put_in_ring(t: &Trial) -> Times {
    let times = t.measure(async |n| write_to_ring(t, n % KEYS, t.size).await).await;
    check_ring_key(t, 0).await;
    times
}

pub(super) async fn get_from_ring(t: &Trial) -> Times {
    grpc::concurrently(KEYS, async |n| write_to_ring(t, n, t.size).await).await;
    t.measure(async |n| check_ring_key(t, t.data.choose(n, KEYS)).await).await
}

/// etcd has only one keyspace.
pub(super) async fn write_to_ring(t: &Trial, n: u64, bytes: u64) {
    let (key, value) = (t.data.key(n), t.data.value(n, bytes));
    if t.is_etcd() {
        put(&t.grpc, key, value, 0).await;
    } else {
        send(t, "PUT", &format!("/d/{key}"), value).await;
    }
}

async fn check_ring_key(t: &Trial, n: u64) {
    let value = match t.is_etcd() {
        true => range(&t.grpc, key_range(t.data.key(n))).await.kvs.remove(0).value,
        false => send(t, "GET", &format!("/d/{}", t.data.key(n)), "").await,
    };
    assert!(value == t.data.value(n, t.size));
}

pub(super) async fn gateway(t: &Trial) -> Times {
    t.measure(async |n| {
        let key = t.data.key(n % KEYS);
        let put = PutRequest { key: key.clone().into(), value: t.data.value(n, t.size), ..Default::default() };
        send(t, "POST", "/v3/kv/put", put.to_json()).await;
        assert!(send(t, "POST", "/v3/kv/range", key_range(key).to_json()).await.len() as u64 > t.size * 4 / 3);
    })
    .await
}

/// Sends a request that must succeed, and returns the body of its response.
pub(super) async fn send(t: &Trial, method: &str, path: &str, body: impl Into<reqwest::Body>) -> Bytes {
    let response = t.http.request(method.parse().unwrap(), t.url() + path).body(body).send().await.unwrap();
    let (status, body) = (response.status(), response.bytes().await.unwrap());
    assert!(status.is_success(), "{method} {path}: {status} {body:?}");
    body
}

/// Reads all pages, and counts the elements of `field`. The query parameter `cursor` takes the `next` of each page.
pub(super) async fn count_in_pages(t: &Trial, path: &str, field: &str, cursor: &str) -> u64 {
    let mut count = 0;
    let mut next_path = path.to_owned();
    loop {
        let page: Value = serde_json::from_slice(&send(t, "GET", &next_path, "").await).unwrap();
        count += page[field].as_array().unwrap().len() as u64;
        next_path = match &page["next"] {
            Value::Null => return count,
            Value::String(next) => format!("{path}&{cursor}={next}"),
            next => format!("{path}&{cursor}={next}"),
        };
    }
}
