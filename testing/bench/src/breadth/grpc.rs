//! The rows in which both stores get the same gRPC calls, and the calls with which all rows prepare their data.

use std::ops::Range;

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use muster_e2e::etcd::{prefix, put, range, revision, write_all};
use muster_etcd_wire::messages::*;
use muster_etcd_wire::{Client, Message, Method, Stream};
use tokio::sync::Mutex;

use super::data::PREFIX;
use super::trial::{Times, Trial, USER};

/// The size of a value where the row varies something else.
pub(super) const VALUE_BYTES: u64 = 100;
/// The number of keys where the row varies something else.
pub(super) const KEYS: u64 = 200;
/// Longer than any row runs, in seconds.
const TTL: i64 = 3_600;
/// The number of revisions at which a row reads the same old state, so that no cache of one revision serves it.
const OLD_REVISIONS: i64 = 200;

pub(super) async fn get_absent(t: &Trial) -> Times {
    fill(t, 0..t.size, 0).await;
    t.measure_settled(async |n| assert!(range(&t.grpc, key_range(t.data.key(t.size + n))).await.kvs.is_empty())).await
}

pub(super) async fn list_ten(t: &Trial) -> Times {
    fill(t, 0..t.size, 0).await;
    let directory = |n| prefix(&t.data.directory(t.data.choose(n, t.size / 10)));
    t.measure_settled(async |n| assert_eq!(range(&t.grpc, directory(n)).await.kvs.len(), 10)).await
}

pub(super) async fn count(t: &Trial) -> Times {
    fill(t, 0..t.size, 0).await;
    let request = RangeRequest { count_only: true, ..prefix(PREFIX) };
    t.measure_settled(async |_| assert_eq!(range(&t.grpc, request.clone()).await.count as u64, t.size)).await
}

pub(super) async fn replace(t: &Trial) -> Times {
    fill_with_size(t).await;
    t.measure(async |n| {
        let request = PutRequest { value: t.data.value(n, t.size), prev_kv: true, ..put_request(t, n % KEYS, 0) };
        let response: PutResponse = t.call(Method::Put, &request).await;
        assert_eq!(response.prev_kv.unwrap().value.len() as u64, t.size);
    })
    .await
}

pub(super) async fn put_many(t: &Trial) -> Times {
    let keys = |n| (n * t.size..(n + 1) * t.size).map(|key| key % 10_000);
    t.measure(async |n| drop(transact(t, keys(n).map(|key| put_request(t, key, n).into())).await)).await
}

pub(super) async fn get_many(t: &Trial) -> Times {
    fill(t, 0..10_000, 0).await;
    t.measure(async |n| {
        let gets = (n * t.size..(n + 1) * t.size).map(|n| key_range(t.data.key(t.data.choose(n, 10_000))).into());
        assert!(transact(t, gets).await.into_iter().all(|get| get.response_range.unwrap().kvs.len() == 1));
    })
    .await
}

pub(super) async fn delete(t: &Trial) -> Times {
    // An operation deletes many small prefixes, because a single delete costs less than the idle time around it.
    let prefixes = (10_000 / t.size).max(1);
    let times = t.measure(async |_| {
        let put = |n| PutRequest { key: format!("{}/{}", n % prefixes, t.data.key(n)).into(), ..put_request(t, n, 0) };
        t.untimed(write_all(&t.grpc, (0..prefixes * t.size).map(|n| put(n).into()))).await;
        for number in 0..prefixes {
            assert_eq!(delete_prefix(t, &format!("{number}/")).await, t.size);
        }
    });
    times.await.iter().map(|time| time / prefixes as f64).collect()
}

pub(super) async fn get_old(t: &Trial) -> Times {
    let revision = put(&t.grpc, t.data.key(0), "old", 0).await;
    write_versions(t, 1).await;
    let request = RangeRequest { revision, ..key_range(t.data.key(0)) };
    t.measure(async |_| assert_eq!(range(&t.grpc, request.clone()).await.kvs[0].value, "old")).await
}

pub(super) async fn list_old(t: &Trial) -> Times {
    read_old(t, prefix(PREFIX), async || rewrite_ten_times(t).await).await
}

pub(super) async fn count_old(t: &Trial) -> Times {
    read_old(t, RangeRequest { count_only: true, ..prefix(PREFIX) }, async || rewrite_ten_times(t).await).await
}

pub(super) async fn list_deleted(t: &Trial) -> Times {
    read_old(t, prefix(PREFIX), async || assert_eq!(delete_prefix(t, PREFIX).await, t.size)).await
}

async fn rewrite_ten_times(t: &Trial) {
    for version in 1..=10 {
        fill(t, 0..t.size, version).await;
    }
}

/// Measures a read of N keys as they were before `change`.
async fn read_old(t: &Trial, request: RangeRequest, change: impl AsyncFnOnce()) -> Times {
    fill(t, 0..t.size, 0).await;
    let revisions = join_all((0..OLD_REVISIONS).map(|_| put(&t.grpc, "other", "", 0))).await;
    change().await;
    t.measure_settled(async |n| {
        let revision = revisions[n as usize % revisions.len()];
        let response = range(&t.grpc, RangeRequest { revision, ..request.clone() }).await;
        let old = response.kvs.iter().filter(|kv| kv.version == 1).count() as u64;
        assert_eq!((response.count as u64, old), (t.size, if request.count_only { 0 } else { t.size }));
    })
    .await
}

pub(super) async fn fan_out(t: &Trial) -> Times {
    let mut stream = t.grpc.start_bidi_stream(Method::Watch).await.unwrap();
    for _ in 0..t.size {
        create_watch(&mut stream, prefix(PREFIX), 0).await;
    }
    let stream = Mutex::new(stream);
    t.measure(async |n| {
        t.call::<PutResponse>(Method::Put, &put_request(t, n % KEYS, n)).await;
        receive_events(&mut *stream.lock().await, t.size).await;
    })
    .await
}

pub(super) async fn lease(t: &Trial) -> Times {
    t.measure(async |n| {
        let id = grant(t).await;
        write_all(&t.grpc, (0..t.size).map(|key| PutRequest { lease: id, ..put_request(t, key, n) }.into())).await;
        t.call::<Done>(Method::LeaseRevoke, &Lease { id }).await;
        assert!(range(&t.grpc, key_range(t.data.key(0))).await.kvs.is_empty());
    })
    .await
}

/// Muster writes the renewals of a long lease to its log, and keeps those of a short one in memory.
pub(super) async fn renew(t: &Trial, ttl: i64) -> Times {
    let mut streams = Vec::new();
    for n in 0..t.size {
        let id = grant_with_ttl(t, ttl).await;
        put(&t.grpc, t.data.key(n), "", id).await;
        let follower = t.servers.connect(&t.members[1], &t.credentials).await.expect("a connection");
        streams.push((id, Mutex::new(follower.start_bidi_stream(Method::LeaseKeepAlive).await.unwrap())));
    }
    let renew = async |(id, stream): &(i64, Mutex<Stream>)| {
        let mut stream = stream.lock().await;
        stream.send(&Lease { id: *id });
        assert_eq!(stream.next::<LeaseResponse>().await.unwrap().unwrap().ttl, ttl);
    };
    t.measure(async |_| drop(join_all(streams.iter().map(renew)).await)).await
}

pub(super) async fn get_with_role(t: &Trial) -> Times {
    narrow_role(t).await;
    let key = |n| key_range(t.data.key(t.data.choose(n, 10 * t.size)));
    t.measure(async |n| assert_eq!(range(&t.grpc, key(n)).await.kvs.len(), 1)).await
}

pub(super) async fn put_with_role(t: &Trial) -> Times {
    narrow_role(t).await;
    let keys = |n| (100 * n..100 * (n + 1)).map(|key| key % (10 * t.size));
    t.measure(async |n| drop(transact(t, keys(n).map(|key| put_request(t, key, n).into())).await)).await
}

/// Fills N directories, and gives the user a permission for each of them instead of one for all keys.
async fn narrow_role(t: &Trial) {
    fill(t, 0..10 * t.size, 0).await;
    let RangeRequest { key, range_end, .. } = prefix(PREFIX);
    let request = RoleRevokePermissionRequest { role: USER.to_owned(), key, range_end };
    call::<Done>(&t.root, Method::RoleRevokePermission, &request).await;
    for number in 0..t.size {
        allow(&t.root, USER, &t.data.directory(number)).await;
    }
    assert!(t.grpc.call_unary::<RangeResponse>(Method::Range, &prefix(PREFIX)).await.is_err());
}

pub(super) async fn change_user(t: &Trial) -> Times {
    let grant = |n| UserGrantRoleRequest { user: format!("user{n}"), role: USER.to_owned() };
    for n in 0..t.size {
        let options = Some(UserOptions { no_password: true });
        let user = UserAddRequest { name: grant(n).user, options, ..Default::default() };
        call::<Done>(&t.root, Method::UserAdd, &user).await;
        call::<Done>(&t.root, Method::UserGrantRole, &grant(n)).await;
    }
    t.measure(async |n| {
        let grant = grant(t.data.choose(n, t.size));
        let revoke = UserRevokeRoleRequest { name: grant.user.clone(), role: grant.role.clone() };
        call::<Done>(&t.root, Method::UserRevokeRole, &revoke).await;
        call::<Done>(&t.root, Method::UserGrantRole, &grant).await;
    })
    .await
}

pub(super) async fn connect(t: &Trial) -> Times {
    fill(t, 0..t.size, 0).await;
    t.measure(async |_| {
        let client = t.servers.connect(&t.members[0], &t.credentials).await.expect("a connection");
        for n in 0..t.size {
            assert_eq!(range(&client, key_range(t.data.key(n))).await.kvs.len(), 1);
        }
    })
    .await
}

pub(super) async fn call<R: Message>(client: &Client, method: Method, request: &impl Message) -> R {
    client.call_unary(method, request).await.unwrap_or_else(|status| panic!("{method:?}: {status}"))
}

pub(super) fn key_range(key: String) -> RangeRequest {
    RangeRequest { key: key.into(), ..Default::default() }
}

/// Returns a put of a small value, which differs between versions.
pub(super) fn put_request(t: &Trial, key: u64, version: u64) -> PutRequest {
    PutRequest { key: t.data.key(key).into(), value: t.data.value(key + version, VALUE_BYTES), ..Default::default() }
}

/// Puts small values, in transactions.
pub(super) async fn fill(t: &Trial, keys: Range<u64>, version: u64) {
    write_all(&t.grpc, keys.map(|key| put_request(t, key, version).into())).await;
}

/// Puts [`KEYS`] values of N bytes.
pub(super) async fn fill_with_size(t: &Trial) {
    concurrently(KEYS, async |n| _ = put(&t.grpc, t.data.key(n), t.data.value(n, t.size), 0).await).await;
}

/// Makes N changes to this many keys, each change in a revision of its own.
pub(super) async fn write_versions(t: &Trial, keys: u64) {
    concurrently(t.size, async |n| drop(t.call::<PutResponse>(Method::Put, &put_request(t, n % keys, n)).await)).await;
}

/// Makes this many calls that prepare data, 32 at a time.
pub(super) async fn concurrently(calls: u64, call: impl AsyncFn(u64)) {
    stream::iter(0..calls).for_each_concurrent(32, |n| call(n)).await;
}

pub(super) async fn delete_prefix(t: &Trial, name: &str) -> u64 {
    let RangeRequest { key, range_end, .. } = prefix(name);
    let request = DeleteRangeRequest { key, range_end, prev_kv: false };
    t.call::<DeleteRangeResponse>(Method::DeleteRange, &request).await.deleted as u64
}

pub(super) async fn current_revision(t: &Trial) -> i64 {
    revision(&range(&t.grpc, key_range(PREFIX.to_owned())).await.header)
}

pub(super) async fn grant(t: &Trial) -> i64 {
    grant_with_ttl(t, TTL).await
}

async fn grant_with_ttl(t: &Trial, ttl: i64) -> i64 {
    t.call::<LeaseResponse>(Method::LeaseGrant, &LeaseGrantRequest { ttl, id: 0 }).await.id
}

/// Takes a lock with a new lease, and returns that lease.
pub(super) async fn acquire(t: &Trial, name: &str) -> i64 {
    let request = CampaignRequest { name: name.to_owned().into(), lease: grant(t).await, value: Bytes::new() };
    assert!(!t.call::<LockResponse>(Method::Lock, &request).await.key.is_empty());
    request.lease
}

/// Lets a role read and write a prefix.
pub(super) async fn allow(root: &Client, role: &str, name: &str) {
    let RangeRequest { key, range_end, .. } = prefix(name);
    let perm = Some(Permission { kind: PermissionType::READWRITE, key, range_end });
    call::<Done>(root, Method::RoleGrantPermission, &RoleGrantPermissionRequest { name: role.to_owned(), perm }).await;
}

async fn transact(t: &Trial, operations: impl Iterator<Item = RequestOp>) -> Vec<ResponseOp> {
    let txn = TxnRequest { success: operations.collect(), ..Default::default() };
    let response: TxnResponse = t.call(Method::Txn, &txn).await;
    assert_eq!(response.responses.len(), txn.success.len());
    response.responses
}

pub(super) async fn create_watch(stream: &mut Stream, RangeRequest { key, range_end, .. }: RangeRequest, from: i64) {
    let create_request = Some(WatchCreateRequest { key, range_end, start_revision: from, ..Default::default() });
    stream.send(&WatchRequest { create_request, ..Default::default() });
    let response: WatchResponse = stream.next().await.unwrap().expect("the stream goes on");
    assert!(response.created && !response.canceled, "{response:?}");
}

pub(super) async fn receive_events(stream: &mut Stream, events: u64) {
    let mut received = 0;
    while received < events {
        let response: WatchResponse = stream.next().await.unwrap().expect("the stream goes on");
        assert!(!response.canceled, "{response:?}");
        received += response.events.len() as u64;
    }
    assert_eq!(received, events);
}
