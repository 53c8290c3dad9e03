//! Permissions and leases change while a request is in flight.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;

use muster_api::users::Token;
use muster_client::{Credentials, Login};
use muster_e2e::cluster::SOON;
use muster_e2e::etcd::{connect, put};
use muster_e2e::http::{self, Http};
use muster_e2e::{Cluster, eventually};
use muster_etcd_wire::messages::*;
use muster_etcd_wire::{Client, Code, Method, Status, grpc};
use serde_json::{Value, json};

use crate::etcd::{next, watch};

/// One node with the users root and ann. Ann has no role.
struct Scene {
    cluster: Cluster,
    root: User,
    ann: User,
}

struct User {
    token: String,
    http: Http,
    etcd: Client,
}

impl User {
    async fn add(name: &str, url: &str, by: &Http) -> Self {
        by.post(format!("{url}/users"), &json!({"add_user": {"user": name, "password": "secret"}})).ok().await;
        let http = Http::logged_in(&Login::Password(name.into(), "secret".into()));
        let Token { token, .. } = http.post(format!("{url}/login"), &json!({})).ok().await.json();
        let mut etcd = connect(url).await.unwrap();
        etcd.metadata.insert("token", token.parse().unwrap());
        Self { token, http, etcd }
    }
}

impl Scene {
    async fn start() -> Self {
        let cluster = Cluster::start(1).await;
        let root = User::add("root", &cluster.endpoint(0), &cluster.http).await;
        let ann = User::add("ann", &cluster.endpoint(0), &root.http).await;
        Self { cluster, root, ann }
    }

    fn url(&self, path: &str) -> String {
        self.cluster.nodes[0].url(path)
    }

    /// `change` is `grant_role` or `revoke_role`.
    async fn root_role(&self, change: &str) {
        self.root.http.post(self.url("/users"), &json!({change: {"user": "ann", "role": "root"}})).ok().await;
    }

    async fn grant_lease(&self, id: i64) {
        self.root
            .etcd
            .call_unary::<LeaseResponse>(Method::LeaseGrant, &LeaseGrantRequest { id, ttl: 600 })
            .await
            .unwrap();
    }

    async fn has_leased_keys(&self, count: usize) {
        eventually(&format!("the store has {count} keys with a lease"), SOON, async || {
            let page: Value = self.root.http.get(self.url("/kv")).ok().await.json();
            let leased = page["items"].as_array().unwrap().iter().filter(|item| item.get("lease").is_some());
            (leased.count() == count).then_some(())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_late_body_does_not_outlive_its_permission() {
    let scene = Scene::start().await;
    scene.root_role("grant_role").await;
    let mut disable = scene.ann.etcd.start_bidi_stream(Method::AuthDisable).await.unwrap();
    let calls = [
        ("PUT /kv/k", "v"),
        ("PUT /d/k", "v"),
        ("POST /compact", r#"{"revision":1}"#),
        ("PUT /cluster/config/voters", r#"{"value":"3"}"#),
        ("POST /cluster/revision", r#"{"revision":99}"#),
        ("POST /cluster/leader/transfer", "{}"),
        ("POST /v3/auth/role/add", r#"{"name":"r"}"#),
        ("POST /v3/auth/user/list", "{}"),
        ("POST /v3/maintenance/snapshot", "{}"),
    ];
    let begun = calls.map(|(call, body)| {
        let mut stream = TcpStream::connect(scene.cluster.nodes[0].http()).unwrap();
        stream.set_read_timeout(Some(SOON)).unwrap();
        let headers = format!("Authorization: Bearer {}\r\nContent-Length: {}", scene.ann.token, body.len());
        stream.write_all(format!("{call} HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n\r\n").as_bytes()).unwrap();
        stream
    });
    // The node reads the heads while it syncs this write.
    scene.grant_lease(1).await;
    scene.root_role("revoke_role").await;

    let mut allowed = Vec::new();
    for ((call, body), mut stream) in calls.into_iter().zip(begun) {
        stream.write_all(body.as_bytes()).unwrap();
        let status = BufReader::new(stream).lines().next().unwrap().unwrap();
        if !status.contains("403") {
            allowed.push(format!("{call}: {status}"));
        }
    }
    assert_eq!(allowed, Vec::<String>::new());
    disable.send_bytes(grpc::encode_frame(&Empty {}), true);
    assert_eq!(disable.next::<Done>().await, Err(Status::DENIED));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revoke_never_deletes_the_key_of_another_user() {
    let scene = Scene::start().await;
    for id in 1..=40 {
        scene.grant_lease(id).await;
        let attach = PutRequest { key: "k".into(), lease: id, ..Default::default() };
        let revoke = Lease { id };
        let (attached, revoked) = tokio::join!(
            scene.root.etcd.call_unary::<PutResponse>(Method::Put, &attach),
            scene.ann.etcd.call_unary::<Done>(Method::LeaseRevoke, &revoke)
        );
        assert_ne!(attached.is_ok(), revoked.is_ok(), "{attached:?}, {revoked:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn root_can_find_and_delete_a_user_who_hoards_watches() {
    let scene = Scene::start().await;
    scene.root_role("grant_role").await;
    let range = WatchCreateRequest { key: "a".into(), range_end: "c".into(), ..Default::default() };
    let (mut hoard, mut response) = watch(&scene.ann.etcd, range.clone()).await;
    let mut held = 0;
    while !response.canceled {
        held += 1;
        hoard.send(&WatchRequest { create_request: Some(range.clone()), ..Default::default() });
        response = next(&mut hoard).await;
    }
    assert_eq!(held, 4_096 / 8 * 7, "{response:?}");
    let (_own, response) = watch(&scene.root.etcd, range).await;
    assert!(!response.canceled, "{response:?}");
    let mut renewals = scene.ann.etcd.start_bidi_stream(Method::LeaseKeepAlive).await.unwrap();
    renewals.send(&Lease { id: 1 });
    next::<LeaseResponse>(&mut renewals).await;
    let web = http::builder(&Credentials::default()).build().unwrap();
    let events = web.get(scene.url("/watch?key=k&progress=1m")).bearer_auth(&scene.ann.token).send().await.unwrap();

    // Only root learns the names of other users.
    let bob = User::add("bob", &scene.cluster.endpoint(0), &scene.root.http).await;
    for path in ["/cluster/health", "/cluster/status"] {
        for (user, sees_name) in [(&scene.root, true), (&bob, false)] {
            let text = user.http.get(scene.url(path)).ok().await.text();
            assert!(text.contains("the budget for watches on ranges that are not prefixes is 87 % full"), "{text}");
            assert_eq!(text.contains(r#"the user \"ann\""#), sees_name, "{text}");
        }
    }

    // None of these streams is being read.
    scene.root.http.post(scene.url("/users"), &json!({"delete_user": {"user": "ann"}})).ok().await;
    eventually("only root's watch is left", SOON, async || {
        (scene.cluster.nodes[0].metric(&scene.root.http, "muster_watches").await == Some(1)).then_some(())
    })
    .await;
    for mut stream in [hoard, renewals] {
        assert_eq!(stream.next_bytes().await.unwrap_err().code, Code::Unavailable);
    }
    assert!(events.text().await.unwrap().contains("event: error"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_waiter_that_loses_its_permission_leaves_the_queue() {
    let scene = Scene::start().await;
    scene.root_role("grant_role").await;
    let lock = |lease| CampaignRequest { name: "l".into(), lease, ..Default::default() };
    let acquire = json!({"ttl": "10m", "wait": "1m"});
    scene.grant_lease(1).await;
    scene.root.etcd.call_unary::<LockResponse>(Method::Lock, &lock(0)).await.unwrap();
    scene.root.http.post(scene.url("/locks/l"), &acquire).ok().await;

    let mut over_grpc = scene.ann.etcd.start_server_stream(Method::Lock, &lock(1)).await.unwrap();
    let over_http = tokio::spawn(scene.ann.http.post(scene.url("/locks/l"), &acquire).expect(403));
    scene.has_leased_keys(4).await;
    scene.root_role("revoke_role").await;
    over_http.await.unwrap();
    scene.has_leased_keys(2).await;
    assert_eq!(over_grpc.next::<LockResponse>().await, Err(Status::DENIED));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn long_responses_end_with_their_permission() {
    let scene = Scene::start().await;
    scene.root_role("grant_role").await;
    // This is more than the buffers between the node and a client hold.
    for key in 0..24 {
        put(&scene.root.etcd, format!("k{key}"), vec![0; 1 << 20], 0).await;
    }
    let web = http::builder(&Credentials::default()).build().unwrap();
    let backup = web.get(scene.url("/backup")).bearer_auth(&scene.ann.token).send().await.unwrap();
    let snapshot = scene.ann.etcd.start_server_stream(Method::Snapshot, &Empty {}).await.unwrap();
    let range = scene.ann.etcd.start_server_stream(Method::RangeStream, &muster_e2e::etcd::prefix("k")).await.unwrap();
    let mut streams = [snapshot, range];
    for stream in &mut streams {
        stream.next_bytes().await.unwrap();
    }
    scene.root_role("revoke_role").await;

    assert!(backup.bytes().await.is_err(), "the backup is complete");
    for mut stream in streams {
        let status = loop {
            match stream.next_bytes().await {
                Ok(piece) => assert!(piece.is_some(), "the stream is complete"),
                Err(status) => break status,
            }
        };
        assert_eq!(status, Status::DENIED);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_refuses_other_users_and_other_requests() {
    let scene = Scene::start().await;
    let url = scene.url(&format!("/leases?session={:032x}-1-1", 7));
    let grant = |user: &User, ttl| user.http.post(&url, &json!({"ttl": ttl}));
    let first = grant(&scene.root, "1m").ok().await.text();
    grant(&scene.ann, "1m").expect(409).await;
    grant(&scene.root, "2m").expect(409).await;
    assert_eq!(grant(&scene.root, "1m").ok().await.text(), first);
    let sessions = scene.cluster.nodes[0].metric(&scene.cluster.http, "muster_sessions").await;
    assert_eq!(sessions, Some(2), "the node has a session too");
}

#[tokio::test(flavor = "multi_thread")]
async fn credentials_end_with_their_password_and_their_user() {
    for change in [json!({"set_password": {"user": "ann", "password": "new"}}), json!({"delete_user": {"user": "ann"}})]
    {
        let scene = Scene::start().await;
        scene.ann.http.get(scene.url("/backup")).expect(403).await;
        let log = &scene.cluster.nodes[0].process;
        eventually("the denial is audited", SOON, async || log.has_logged("was denied GET /backup").then_some(()))
            .await;
        scene.root_role("grant_role").await;
        let (mut watches, _) =
            watch(&scene.ann.etcd, WatchCreateRequest { key: "k".into(), ..Default::default() }).await;
        let web = http::builder(&Credentials::default()).build().unwrap();
        let events = web.get(scene.url("/watch?prefix=k")).bearer_auth(&scene.ann.token).send().await.unwrap();

        scene.root.http.post(scene.url("/users"), &change).ok().await;
        scene.root.http.put(scene.url("/kv/k"), "hidden").ok().await;
        scene.ann.http.get(scene.url("/kv/k")).expect(401).await;
        for path in ["/kv/k", "/d/k"] {
            let token = format!("Bearer {}", scene.ann.token);
            scene.cluster.http.get(scene.url(path)).header("Authorization", token).expect(401).await;
        }
        scene.ann.etcd.call_unary::<RangeResponse>(Method::Range, &muster_e2e::etcd::prefix("k")).await.unwrap_err();
        assert!(!matches!(watches.next::<WatchResponse>().await, Ok(Some(response)) if !response.canceled));
        assert!(!events.text().await.unwrap_or_default().contains(r#""key":"k""#));
    }
}
