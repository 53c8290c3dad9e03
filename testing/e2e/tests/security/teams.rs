//! What teams and their on-call engineers need: the role `operator`, their own passwords, and explained denials.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::time::Duration;

use muster_client::{Client, Credentials, Login};
use muster_e2e::cli::{CommandOutput, muster_reading};
use muster_e2e::cluster::SOON;
use muster_e2e::etcd::{connect, prefix};
use muster_e2e::{Cluster, Http, eventually};
use muster_etcd_wire::messages::{RangeRequest, WatchCreateRequest};
use serde_json::{Value, json};

use crate::etcd::watch;

/// One node with root, and the user `pay`, who may use the keys and the locks under `pay/`. All passwords are `secret`.
struct Scene {
    cluster: Cluster,
}

impl Scene {
    async fn start() -> Self {
        let this = Self { cluster: Cluster::start(1).await };
        this.run("root", "user add root").await.exits(0);
        this.run("root", "user add pay --write pay/ --lock pay/").await.exits(0);
        this
    }

    async fn run(&self, user: &str, command: &str) -> CommandOutput {
        self.run_reading(user, command, "secret\n").await
    }

    async fn run_reading(&self, user: &str, command: &str, input: &str) -> CommandOutput {
        let line = format!("-e {} --user {user}:secret {command}", self.cluster.endpoint(0));
        muster_reading(&Vec::from_iter(line.split(' ')), input.as_bytes()).await
    }

    fn client(&self, user: &str) -> Client {
        let credentials = Credentials::default().with_login(login(user));
        Client::builder().endpoint(self.url("")).credentials(credentials).build().unwrap()
    }

    fn url(&self, path: &str) -> String {
        self.cluster.nodes[0].url(path)
    }

    async fn wait_for_log(&self, text: &str) {
        eventually(text, SOON, async || self.cluster.nodes[0].process.has_logged(text).then_some(())).await;
    }
}

fn login(user: &str) -> Login {
    Login::Password(user.to_owned(), "secret".to_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_operator_sees_everything_but_values_and_frees_a_lock() {
    let scene = Scene::start().await;
    scene.run("root", "user add ann").await.exits(0);
    scene.run("root", "user grant ann operator").await.exits(0);
    assert!(scene.run("root", "role add operator").await.exits(1).err.contains("built-in role"));
    let pay = scene.client("pay");
    let lock = pay.lock("pay/nightly").value("hidden").await.unwrap();
    pay.put("pay/instance", "hidden").lease(lock.lease().id()).await.unwrap();
    let without_keys = pay.grant_lease(Duration::from_secs(60)).await.unwrap();

    for (command, expected) in [
        ("status du", "pay/"),
        ("status locks", "pay/nightly"),
        ("lease list", "pay/instance"),
        ("user list", "root"),
        ("role list", "_locks/pay%2F"),
    ] {
        let shown = scene.run("ann", command).await.exits(0).out;
        assert!(shown.contains(expected), "{command}: {shown}");
        assert!(!shown.contains("hidden") && !shown.contains(&without_keys.id.to_string()), "{command}: {shown}");
    }
    let _also_without_keys = pay.grant_lease(Duration::from_secs(60)).await.unwrap();
    let page: Value = Http::logged_in(&login("ann")).get(scene.url("/leases?limit=1")).ok().await.json();
    assert_eq!(page["next"], Value::Null, "the cursor is the id of a lease");
    let shows_pay = async || scene.run("ann", "status top").await.exits(0).out.contains("pay").then_some(());
    eventually("the operator sees the requests of others", SOON, shows_pay).await;
    assert!(scene.run("pay", "status top").await.exits(0).err.contains("only the requests of pay"));

    scene.run("ann", &format!("lock pay/nightly --release {}", lock.token() + 1)).await.exits(3);
    scene.run("ann", &format!("lock pay/nightly --release {}", lock.token())).await.exits(0);
    tokio::time::timeout(SOON, lock.lost()).await.unwrap();
    assert!(scene.run("root", "history --prefix _locks/").await.exits(0).out.contains("ann"));
    assert!(pay.get("pay/instance").await.unwrap().is_some(), "the other keys of the lease stay");
    scene.wait_for_log(r#"the user "ann" at 127.0.0.1 asked to free the lock "pay/nightly""#).await;

    // Without its lease, a holder's key never expires.
    let stuck = pay.lock("pay/stuck").await.unwrap();
    pay.put(stuck.key(), "").await.unwrap();
    let listed: Value = Http::logged_in(&login("ann")).get(scene.url("/locks")).ok().await.json();
    assert_eq!(listed["locks"][0]["token"], stuck.token());
    scene.run("ann", &format!("lock pay/stuck --release {}", stuck.token())).await.exits(0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_changes_only_their_own_password_and_only_with_the_current_one() {
    let scene = Scene::start().await;
    let token = Http::logged_in(&Login::Token(scene.client("pay").login(None).await.unwrap().token));
    let guess = json!({"current_password": "guess", "password": "stolen"});
    assert!(token.post(scene.url("/password"), &guess).expect(403).await.text().contains("current password is wrong"));
    assert!(scene.run("pay", "user passwd root").await.exits(1).err.contains("needs the role `root`"));
    assert!(scene.run_reading("pay", "user passwd", "new\n").await.exits(1).err.contains("revokes all profiles"));
    token.get(scene.url("/kv?prefix=pay/")).ok().await;

    scene.run_reading("pay", "user passwd pay --yes", "new\n").await.exits(0);
    token.get(scene.url("/kv?prefix=pay/")).expect(401).await;
    scene.run("pay", "list pay/").await.exits(1);
    Http::logged_in(&Login::Password("pay".into(), "new".into())).get(scene.url("/kv?prefix=pay/")).ok().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn denials_are_logged_within_a_limit_for_each_user() {
    let scene = Scene::start().await;
    let warned = scene.run("root", "user add proxy --read traefik/ --read config/*").await.exits(0).err;
    assert!(warned.contains("not a wildcard"), "{warned}");
    let pay = Http::logged_in(&login("pay"));
    for _ in 0..30 {
        pay.get(scene.url("/d/other")).expect(403).await;
    }
    scene.wait_for_log(r#"GET /d/{key}, key "other": "pay" may not read the key "other" of the ring"#).await;
    assert!(scene.cluster.nodes[0].process.run_log().matches(r#""pay" may not"#).count() <= 20);

    let mut etcd = connect(scene.url("")).await.unwrap();
    etcd.metadata.insert("token", scene.client("proxy").login(None).await.unwrap().token.parse().unwrap());
    let RangeRequest { key, range_end, .. } = prefix("traefik");
    assert!(watch(&etcd, WatchCreateRequest { key, range_end, ..Default::default() }).await.1.canceled);
    scene.wait_for_log(r#"was denied Watch: "proxy" may not read the prefix "traefik""#).await;
    let proxy = Http::logged_in(&login("proxy"));
    proxy.post(scene.url("/v3/kv/put"), &json!({"key": "aw=="})).expect(403).await;
    scene.wait_for_log(r#"was denied Put, key "k": "proxy" may not write the key "k""#).await;

    // Only the replicas know the keys of a lease.
    let lock = scene.client("pay").lock("pay/job").await.unwrap();
    let lease = lock.lease().id();
    proxy.delete(scene.url(&format!("/leases/{lease}"))).expect(403).await;
    scene
        .wait_for_log(&format!("DELETE /leases/{{id}}: the user lacks the permission for a key of the lease {lease}"))
        .await;

    assert!(scene.run("root", "user add pay --read a/").await.exits(1).err.contains("the user pay already exists"));
    assert!(scene.run("root", "user del pay").await.exits(0).out.contains("`muster role del pay`"));
}
