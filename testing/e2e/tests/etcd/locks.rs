//! A call that gives up waiting leaves nothing behind, and destroys nothing.

use std::time::Duration;

use muster_e2e::cluster::SOON;
use muster_e2e::etcd::{connect, prefix, put, range};
use muster_e2e::{Cluster, eventually};
use muster_etcd_wire::messages::*;
use muster_etcd_wire::{Client, Code, Method, Status, Stream};
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::next;

/// The lock `job` of Muster's own API.
const NAME: &str = "_locks/job";

/// Connects to a node, and grants these leases.
async fn with_leases(cluster: &Cluster, node: usize, leases: &[i64]) -> Client {
    let client = connect(cluster.endpoint(node)).await.unwrap();
    for &id in leases {
        client.call_unary::<LeaseResponse>(Method::LeaseGrant, &LeaseGrantRequest { ttl: 600, id }).await.unwrap();
    }
    client
}

async fn ask(client: &Client, lease: i64) -> Stream {
    client
        .start_server_stream(Method::Lock, &CampaignRequest { name: NAME.into(), lease, ..Default::default() })
        .await
        .unwrap()
}

async fn hold(client: &Client, lease: i64) -> UnlockRequest {
    UnlockRequest { key: next::<LockResponse>(&mut ask(client, lease).await).await.key }
}

async fn queue(client: &Client) -> Vec<i64> {
    let mut keys = range(client, prefix(NAME)).await.kvs;
    keys.sort_by_key(|key| key.create_revision);
    keys.iter().map(|key| key.lease).collect()
}

async fn until_queue(client: &Client, leases: &[i64]) {
    eventually(&format!("the queue {leases:?}"), SOON, async || (queue(client).await == leases).then_some(())).await;
}

/// Waits until a node has so many watches. A call that waits for a lock has two, and a long poll has one.
async fn until_watches(cluster: &Cluster, node: usize, count: usize) {
    let line = format!("\nmuster_watches {count}\n");
    let metrics = async || cluster.http.get(cluster.nodes[node].url("/metrics")).ok().await;
    eventually(line.trim(), SOON, async || metrics().await.text().contains(&line).then_some(())).await;
}

#[tokio::test]
#[ignore = "depends on short timeouts"]
async fn calls_that_give_up_early_change_nothing() {
    let cluster = super::empty(1).await;
    let client = with_leases(&cluster, 0, &[1]).await;
    let give_up = async |millis| {
        let _call = ask(&client, 1).await;
        sleep(Duration::from_millis(millis)).await;
    };
    for millis in 0..20 {
        // The cleanup of this call races with the next call.
        give_up(millis / 2).await;
        let held = hold(&client, 1).await;
        give_up(millis / 2).await;
        put(&client, "after the cleanup", "", 0).await;
        assert_eq!(queue(&client).await, [1], "the holder has lost its lock");
        client.call_unary::<Done>(Method::Unlock, &held).await.unwrap();
    }
}

#[tokio::test]
async fn a_call_waits_on_when_another_with_its_lease_gives_up() {
    let cluster = super::empty(2).await;
    let one = with_leases(&cluster, 0, &[1, 2, 3]).await;
    let other = with_leases(&cluster, 1, &[]).await;
    let held = hold(&one, 1).await;
    let earlier = ask(&one, 2).await;
    until_queue(&one, &[1, 2]).await;
    let behind = ask(&one, 3).await;
    until_queue(&one, &[1, 2, 3]).await;
    let mut stays = ask(&other, 2).await;
    until_watches(&cluster, 1, 2).await;

    drop(earlier);
    until_watches(&cluster, 0, 2).await;
    put(&one, "after the cleanup", "", 0).await;
    assert_eq!(queue(&one).await, [1, 2, 3]);

    let later = ask(&one, 2).await;
    until_watches(&cluster, 0, 4).await;
    drop(later);
    until_queue(&one, &[1, 3, 2]).await;
    drop(behind);
    one.call_unary::<Done>(Method::Unlock, &held).await.unwrap();
    next::<LockResponse>(&mut stays).await;
}

#[tokio::test]
#[ignore = "slow in a debug build"]
async fn waiters_leave_without_a_leader_and_when_their_node_stops() {
    let mut cluster = super::empty(3).await;
    let client = with_leases(&cluster, 0, &[1, 2]).await;
    hold(&client, 1).await;
    let waiter = ask(&client, 2).await;
    until_watches(&cluster, 0, 2).await;
    cluster.nodes[1].kill();
    cluster.nodes[2].kill();
    let fail_to_write = async || {
        let write = cluster.http.put(cluster.nodes[0].url("/kv/k"), "").query("timeout", "1s");
        assert!(!write.send().await.unwrap().is_ok());
    };
    fail_to_write().await;
    drop(waiter);
    fail_to_write().await;
    cluster.nodes[1].start().await;
    cluster.nodes[2].start().await;
    cluster.settled().await;
    until_queue(&client, &[1]).await;

    let mut waiter = ask(&client, 2).await;
    until_queue(&client, &[1, 2]).await;
    assert!(cluster.nodes[0].stop().await.success());
    assert_eq!(waiter.next::<LockResponse>().await, Err(Status::STOPPED));
    until_queue(&with_leases(&cluster, 1, &[]).await, &[1]).await;
}

#[tokio::test]
#[ignore = "depends on short timeouts"]
async fn the_node_ends_a_wait_at_its_deadline() {
    let cluster = super::empty(1).await;
    let client = with_leases(&cluster, 0, &[-5, 2]).await;
    let held = hold(&client, -5).await;
    let mut hasty = client.clone();
    hasty.metadata.insert("grpc-timeout", "300m".parse().unwrap());
    let ended = timeout(SOON, ask(&hasty, 2).await.next::<LockResponse>()).await.unwrap();
    assert_eq!(ended.unwrap_err().code, Code::DeadlineExceeded);
    until_queue(&client, &[-5]).await;
    assert_eq!(held.key, "_locks/job/-5");
}

#[tokio::test]
async fn every_kind_of_client_can_give_up() {
    let cluster = super::empty(1).await;
    let client = with_leases(&cluster, 0, &[1, 2]).await;
    hold(&client, 1).await;
    let url = |path| cluster.nodes[0].url(path);
    let gateway = json!({ "name": "X2xvY2tzL2pvYg==", "lease": 2 });
    let calls = [
        (cluster.http.post(url("/v3/lock/lock"), &gateway), 2),
        (cluster.http.post(url("/v3beta/election/campaign"), &gateway), 2),
        (cluster.http.post(url("/locks/job"), &json!({ "lease": "2", "wait": "1m" })), 2),
        (cluster.http.get(url("/kv/absent?wait=1m")), 1),
        (cluster.http.get(url("/watch?key=absent&wait=1m")), 1),
    ];
    for (call, watches) in calls {
        tokio::select! {
            response = call.send() => panic!("the call did not wait: {response:?}"),
            () = until_watches(&cluster, 0, watches) => {}
        }
        until_watches(&cluster, 0, 0).await;
        until_queue(&client, &[1]).await;
    }

    tokio::select! {
        lock = cluster.client().lock("job").ttl(Duration::from_secs(600)) => panic!("the call did not wait: {lock:?}"),
        () = until_watches(&cluster, 0, 2) => {}
    }
    let leases =
        async || client.call_unary::<LeaseLeasesResponse>(Method::LeaseLeases, &Empty {}).await.unwrap().leases;
    eventually("the library revokes its lease", SOON, async || (leases().await.len() == 2).then_some(())).await;
}
