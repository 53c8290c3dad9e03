//! A valid user gets no final refusal from a node that lags, or from a login that merely has to be repeated.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::future::IntoFuture;
use std::io::{Read, Write};
use std::net::TcpStream;

use futures_util::TryStreamExt;
use muster_api::users::Token;
use muster_client::{Client, Credentials, Login};
use muster_e2e::cluster::SOON;
use muster_e2e::etcd::connect;
use muster_e2e::{Cluster, Http, eventually};
use muster_etcd_wire::messages::*;
use muster_etcd_wire::{Code, Method, Status};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::etcd::watch;

/// `root:secret` and `ann:secret`.
const ROOT: &str = "Basic cm9vdDpzZWNyZXQ=";
const ANN: &str = "Basic YW5uOnNlY3JldA==";

/// A cluster with the users root and ann. Ann has no role.
struct Scene {
    cluster: Cluster,
    leader: usize,
    follower: usize,
}

impl Scene {
    async fn start(nodes: usize) -> Self {
        let mut cluster = Cluster::start(nodes).await;
        let leader = cluster.settled().await;
        let scene = Self { cluster, leader, follower: (leader + 1) % nodes };
        for user in ["root", "ann"] {
            scene.change(json!({"add_user": {"user": user, "password": "secret"}})).await;
        }
        scene
    }

    fn http(&self) -> &Http {
        &self.cluster.http
    }

    fn at_leader(&self, path: &str) -> String {
        self.cluster.nodes[self.leader].url(path)
    }

    async fn change(&self, change: Value) {
        self.http().post(self.at_leader("/users"), &change).header("Authorization", ROOT).ok().await;
    }

    async fn token(&self, password: &str) -> String {
        let login = self.http().post(self.at_leader("/login"), &json!({})).header("Authorization", password);
        format!("Bearer {}", login.ok().await.json::<Token>().token)
    }

    /// Waits until the follower has applied all changes, and then pauses it.
    async fn pause_follower(&self) {
        let follower = &self.cluster.nodes[self.follower];
        self.http().get(follower.url("/revision")).header("Authorization", ROOT).ok().await;
        follower.process.pause();
    }

    /// Sends `METHOD path body` to the paused follower and resumes it, so that the request races with the log entries that
    /// the follower has missed. Fails if the request is refused.
    fn assert_allowed_at_once(&self, call: &str, credentials: &str) {
        let follower = &self.cluster.nodes[self.follower];
        let mut words = call.splitn(3, ' ');
        let [method, path, body] = [(); 3].map(|()| words.next().unwrap_or_default());
        let headers = format!("Host: localhost\r\nAuthorization: {credentials}\r\nContent-Length: {}", body.len());
        let mut stream = TcpStream::connect(follower.http()).unwrap();
        stream.set_read_timeout(Some(SOON)).unwrap();
        // The paused node's socket has no room for a large body.
        let (start, rest) = body.split_at(body.len().min(1_000));
        stream.write_all(format!("{method} {path} HTTP/1.1\r\n{headers}\r\n\r\n{start}").as_bytes()).unwrap();
        follower.process.resume();
        stream.write_all(rest.as_bytes()).unwrap();
        let mut response = String::new();
        while !response.contains('{') && !response.starts_with("HTTP/1.1 204") {
            let mut buffer = [0; 4_096];
            let length = stream.read(&mut buffer).unwrap();
            assert_ne!(length, 0, "{call:.80}: {response}");
            response += &String::from_utf8_lossy(&buffer[..length]);
        }
        let is_served = response.starts_with("HTTP/1.1 20") || response.starts_with("HTTP/1.1 404");
        assert!(is_served && !response.contains("cancel"), "{call:.80}: {response}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_allows_what_an_acknowledged_grant_allows() {
    let scene = Scene::start(3).await;
    let token = scene.token(ANN).await;
    // The first write creates the ring's files, which can outlast its timeout.
    eventually("all owners take a write", SOON, async || {
        let put = scene.http().put(scene.at_leader("/d/first?consistency=all"), "").header("Authorization", ROOT);
        put.send().await.ok().filter(|response| response.is_ok())
    })
    .await;
    let large = "A".repeat(100_000);
    let calls = [
        "PUT /kv/k v",
        "DELETE /kv/k",
        "GET /kv/k",
        "GET /kv/k?max_staleness=1ms",
        "GET /kv?prefix=k",
        "GET /history/k",
        "GET /history",
        "GET /watch?key=k",
        "GET /watch?key=k&wait=0s",
        r#"POST /txn {"then":[{"get":{"key":"k"}}]}"#,
        &format!(r#"POST /txn {{"then":[{{"put":{{"key":"large","text":"{large}"}}}}]}}"#),
        "POST /increment/n",
        r#"POST /locks/l {"ttl":"1m"}"#,
        "GET /locks/l",
        r#"POST /retention/pause {"prefix":"k"}"#,
        "PUT /d/k v",
        "GET /d/none",
        "GET /d?prefix=k",
        "GET /d?prefix=k&with_values=true",
        r#"POST /compact {"revision":1}"#,
        r#"POST /v3/kv/put {"key":"aw=="}"#,
        &format!(r#"POST /v3/kv/put {{"key":"bGFyZ2U=","value":"{large}"}}"#),
        r#"POST /v3/kv/range {"key":"aw=="}"#,
        r#"POST /v3/kv/range {"key":"aw==","range_end":"bA=="}"#,
        r#"POST /v3/kv/txn {"compare":[{"key":"aw=="}]}"#,
        r#"POST /v3/kv/deleterange {"key":"aw==","range_end":"bA==","prev_kv":true}"#,
        r#"POST /v3/watch {"create_request":{"key":"aw=="}}"#,
        r#"POST /v3/lock/lock {"name":"bQ=="}"#,
        "POST /v3/auth/user/list {}",
    ];
    for call in calls {
        scene.pause_follower().await;
        scene.change(json!({"grant_role": {"user": "ann", "role": "root"}})).await;
        scene.assert_allowed_at_once(call, &token);
        scene.change(json!({"revoke_role": {"user": "ann", "role": "root"}})).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_knows_at_once_whether_authentication_is_enabled() {
    let scene = Scene::start(3).await;
    for call in ["PUT /kv/k v", "GET /kv/none", "GET /d/none", r#"POST /v3/kv/put {"key":"aw=="}"#] {
        let old_token = scene.token(ROOT).await;
        scene.pause_follower().await;
        scene.change(json!({"enable": false})).await;
        scene.assert_allowed_at_once(call, "");

        scene.pause_follower().await;
        scene.change(json!({"enable": true})).await;
        scene.assert_allowed_at_once(call, &scene.token(ROOT).await);
        scene.http().get(scene.at_leader("/kv/k")).header("Authorization", old_token).expect(401).await;
    }

    // The follower has cached the old login, so the replicas deny the first attempt, and remember that for a retry.
    scene.pause_follower().await;
    scene.change(json!({"set_password": {"user": "root", "password": "secret"}})).await;
    let increment = format!("/increment/n?session={:032x}-1-1", 7);
    scene.assert_allowed_at_once(&format!("POST {increment}"), ROOT);
    let retry = scene.http().call("POST".parse().unwrap(), &scene.at_leader(&increment)).header("Authorization", ROOT);
    assert_eq!(retry.ok().await.json::<Value>()["sum"], 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_during_which_authentication_is_enabled_is_applied_once() {
    let scene = Scene::start(3).await;
    let follower = &scene.cluster.nodes[scene.follower];
    let session = format!("?session={:032x}-1-1", 7);
    for (key, retry_id, query) in [("a", "Idempotency-Key: a\r\n", ""), ("b", "", session.as_str())] {
        let txn = json!({"then": [{"increment": {"key": key}}]});
        let body = txn.to_string();
        scene.change(json!({"enable": false})).await;

        // The follower admits the request as anonymous, and proposes it before it hears of the next change.
        let headers = format!("Host: localhost\r\nAuthorization: {ROOT}\r\n{retry_id}Content-Length: {}", body.len());
        let mut stream = TcpStream::connect(follower.http()).unwrap();
        stream.set_read_timeout(Some(SOON)).unwrap();
        stream.write_all(format!("POST /txn{query} HTTP/1.1\r\n{headers}\r\n\r\n").as_bytes()).unwrap();
        scene.pause_follower().await;
        scene.change(json!({"enable": true})).await;
        stream.write_all(body.as_bytes()).unwrap();
        follower.process.resume();
        stream.read_exact(&mut [0]).unwrap();

        let mut retry = scene.http().post(scene.at_leader(&format!("/txn{query}")), &txn);
        if query.is_empty() {
            retry = retry.header("Idempotency-Key", key);
        }
        retry.header("Authorization", scene.token(ROOT).await).ok().await;
        let sum = scene.http().get(scene.at_leader(&format!("/kv/{key}"))).header("Authorization", ROOT);
        assert_eq!(sum.ok().await.text(), "1");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_a_leader_denies_only_local_reads() {
    let mut scene = Scene::start(2).await;
    let token = scene.token(ANN).await;
    scene.pause_follower().await;
    scene.cluster.nodes[scene.leader].kill();
    let follower = &scene.cluster.nodes[scene.follower];
    follower.process.resume();
    for (path, credentials, status) in [
        ("/kv/k?consistency=linearizable&timeout=50ms", &*token, 503),
        ("/kv/k?consistency=linearizable&timeout=50ms", "", 503),
        ("/kv/k?max_staleness=1h&timeout=50ms", &token, 503),
        ("/kv/k?min_revision=1&timeout=50ms", &token, 503),
        ("/watch?key=k&timeout=50ms", &token, 503),
        ("/d/k?timeout=50ms", &token, 503),
        ("/kv/k?consistency=local", &token, 403),
        ("/kv/k?consistency=local", "", 401),
        ("/cluster/status", "", 401),
    ] {
        scene.http().get(follower.url(path)).header("Authorization", credentials).expect(status).await;
    }

    let call_etcd = |path, body| scene.http().post(follower.url(path), &body).header("grpc-timeout", "500m");
    let local = call_etcd("/v3/kv/range", json!({"key": "aw==", "serializable": true}));
    local.header("Authorization", &token).expect(403).await;
    call_etcd("/v3/auth/authenticate", json!({"name": "ann", "password": "secret"})).ok().await;
    let unsure = call_etcd("/v3/auth/authenticate", json!({"name": "bob", "password": "secret"})).expect(503).await;
    assert!(unsure.text().contains("cannot check the password now"), "{}", unsure.text());
}

#[tokio::test(flavor = "multi_thread")]
async fn open_calls_outlive_a_login_whose_password_is_still_right() {
    let scene = Scene::start(1).await;
    scene.change(json!({"grant_role": {"user": "ann", "role": "root"}})).await;
    scene.change(json!({"enable": false})).await;
    let [root, ann] = ["root", "ann"].map(|user| {
        let credentials = Credentials::default().with_login(Login::Password(user.into(), "secret".into()));
        Client::builder().endpoint(scene.cluster.endpoint(0)).timeout(SOON).credentials(credentials).build().unwrap()
    });
    let mut etcd = connect(scene.cluster.endpoint(0)).await.unwrap();
    let mut events = ann.watch_key("k").await.unwrap();
    for (change, reason) in [
        (json!({"enable": true}), Status::EMPTY_USER),
        (json!({"set_password": {"user": "ann", "password": "secret"}}), Status::INVALID_TOKEN),
    ] {
        let held = root.lock("job").await.unwrap();
        let waiter = tokio::spawn(ann.lock("job").into_future());
        let poll = scene.http().get(scene.at_leader("/kv/none?wait=1m")).header("Authorization", ANN);
        let poll = tokio::spawn(poll.within(SOON).expect(503));
        let (mut stream, _) = watch(&etcd, WatchCreateRequest { key: "k".into(), ..Default::default() }).await;
        eventually("the lock request and the poll wait", SOON, async || {
            scene.cluster.nodes[0].metric(scene.http(), "muster_http_waiting").await.filter(|count: &u64| *count == 2)
        })
        .await;

        scene.change(change).await;
        let ended = timeout(SOON, stream.next_bytes()).await.unwrap().unwrap_err();
        assert_eq!(ended, Status { code: Code::Unavailable, ..reason });
        poll.await.unwrap();
        let written = root.put("k", "v").await.unwrap().revision;
        assert_eq!(timeout(SOON, events.try_next()).await.unwrap().unwrap().unwrap().revision(), written);
        held.release().await.unwrap();
        timeout(SOON, waiter).await.unwrap().unwrap().unwrap().release().await.unwrap();

        let login = AuthenticateRequest { name: "ann".into(), password: "secret".into() };
        let login: AuthenticateResponse = etcd.call_unary(Method::Authenticate, &login).await.unwrap();
        etcd.metadata.insert("token", login.token.parse().unwrap());
    }
}
