//! Leases are renewed while a long entry is applied.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::cell::Cell;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use muster_api::users::Token;
use muster_client::Login;
use muster_e2e::etcd::{connect, put};
use muster_e2e::figures::{figure, summary};
use muster_e2e::http::Http;
use muster_e2e::{Cluster, Plan, eventually};
use muster_etcd_wire::messages::*;
use muster_etcd_wire::{Client, Method};
use serde_json::json;

use crate::etcd::next;

const SESSION: i64 = 1;
const LARGE: i64 = 2;

async fn grant(client: &Client, id: i64, ttl: i64) {
    let _: LeaseResponse = client.call_unary(Method::LeaseGrant, &LeaseGrantRequest { id, ttl }).await.unwrap();
}

/// Attaches 100,000 keys to the lease [`LARGE`], or as many as `MUSTER_E2E_KEYS` says.
async fn fill(client: &Client) {
    let keys = std::env::var("MUSTER_E2E_KEYS").map_or(100_000, |keys| keys.parse::<usize>().unwrap());
    grant(client, LARGE, 3_600).await;
    let put = |key| PutRequest { key: format!("large/{key:08}").into(), lease: LARGE, ..Default::default() }.into();
    let write = async |success| {
        let _: TxnResponse =
            client.call_unary(Method::Txn, &TxnRequest { success, ..Default::default() }).await.unwrap();
    };
    stream::iter(0..keys).map(put).chunks(128).for_each_concurrent(4, write).await;
}

/// Adds a user without the role `root`, whose renewals are checked against the keys of the lease. Returns a token.
async fn add_user(cluster: &mut Cluster) -> String {
    let login = |name: &str| Http::logged_in(&Login::Password(name.into(), "secret".into()));
    cluster.http = login("root");
    for change in [
        json!({"add_user": {"user": "root", "password": "secret"}}),
        json!({"add_user": {"user": "app", "password": "secret"}}),
        json!({"add_role": {"role": "app"}}),
        json!({"allow": {"role": "app", "permission": {"access": "write", "keys": {"prefix": "app"}}}}),
        json!({"grant_role": {"user": "app", "role": "app"}}),
    ] {
        cluster.http.post(cluster.nodes[0].url("/users"), &change).ok().await;
    }
    login("app").post(cluster.nodes[0].url("/login"), &json!({})).ok().await.json::<Token>().token
}

/// Renews a session through both APIs of every node, until all nodes have applied a `DELETE` of `path`.
async fn renew_during_delete(nodes: usize, path: &str) {
    let mut cluster = Plan::new(nodes).args(&["--election-timeout", "2s"]).start().await;
    let mut client = connect(cluster.endpoint(0)).await.unwrap();
    fill(&client).await;
    let token = add_user(&mut cluster).await;
    for node in &cluster.nodes {
        cluster.http.get(node.url("/kv/app?consistency=linearizable&timeout=1m")).expect(404).await;
    }
    client.metadata.insert("token", token.parse().unwrap());
    grant(&client, SESSION, 5).await;
    put(&client, "app", "", SESSION).await;

    let took = Cell::new(None);
    let delete = async {
        let began = Instant::now();
        let limit = Duration::from_secs(120);
        cluster.http.delete(cluster.nodes[0].url(path)).query("timeout", "1m").within(limit).ok().await;
        for node in &cluster.nodes {
            let read = async || cluster.http.get(node.url("/kv/app?consistency=linearizable")).send().await.ok();
            eventually("the session's key is read", limit, async || read().await?.is_ok().then_some(())).await;
        }
        took.set(Some(began.elapsed()));
    };
    let http = Http::default();
    let renewals = cluster.nodes.iter().map(async |node| {
        let mut client = connect(node.endpoint()).await.unwrap();
        client.metadata.insert("token", token.parse().unwrap());
        let mut stream = client.start_bidi_stream(Method::LeaseKeepAlive).await.unwrap();
        let mut waits = Vec::new();
        while took.get().is_none() {
            let began = Instant::now();
            stream.send(&Lease { id: SESSION });
            let renewal = http.post(node.url(&format!("/leases/{SESSION}/renew")), &json!({}));
            renewal.header("Authorization", format!("Bearer {token}")).ok().await;
            assert_eq!(next::<LeaseResponse>(&mut stream).await.ttl, 5);
            waits.push(began.elapsed());
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        waits
    });
    let ((), waits) = tokio::join!(delete, join_all(renewals));
    let (_, worst, text) = summary(&waits.concat());
    figure(&format!("renewals during a DELETE {path} of {:.1?}", took.get().unwrap()), &text);
    assert!(worst < Duration::from_millis(500), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn three_nodes_renew_during_a_large_revoke() {
    renew_during_delete(3, &format!("/leases/{LARGE}")).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn one_node_renews_during_a_large_delete() {
    renew_during_delete(1, "/kv?prefix=large/").await;
}
