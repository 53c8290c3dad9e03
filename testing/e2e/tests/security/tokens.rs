//! Calls that stay open end when their token from `/login` expires, and clients resume them with a new token.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::future::IntoFuture;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt};
use muster_api::ErrorCode;
use muster_client::{Client, Credentials, Login};
use muster_e2e::browser::Browser;
use muster_e2e::cluster::SOON;
use muster_e2e::etcd::connect;
use muster_e2e::{Cluster, Http, Process, binaries, eventually};
use muster_etcd_wire::messages::*;
use muster_etcd_wire::{Code, Method, Status};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::etcd::{next, watch};

/// One node with the user root.
struct Scene {
    cluster: Cluster,
    root: Client,
}

impl Scene {
    async fn start() -> Self {
        let cluster = Cluster::start(1).await;
        let add_root = json!({"add_user": {"user": "root", "password": "secret"}});
        cluster.http.post(cluster.nodes[0].url("/users"), &add_root).ok().await;
        let root = client(&cluster, Login::Password("root".into(), "secret".into()));
        Self { cluster, root }
    }

    /// Returns a token that lasts just long enough for a busy machine to start some calls with it.
    async fn brief_token(&self) -> String {
        self.root.login(Some(Duration::from_secs(3))).await.unwrap().token
    }

    async fn etcd_client(&self, token: &str) -> muster_etcd_wire::Client {
        let mut client = connect(self.cluster.endpoint(0)).await.unwrap();
        client.metadata.insert("token", token.parse().unwrap());
        client
    }

    /// Starts `muster` with a configuration file that has `token`.
    fn spawn(&self, name: &str, token: &str, command: &str) -> Process {
        self.write_config(name, token);
        let config = format!("--config={}", self.cluster.directory(name).display());
        let args = [config.as_str()].into_iter().chain(command.split(' ')).map(str::to_owned);
        let mut process = Process::new(name, binaries::program("muster"), args);
        process.spawn();
        process
    }

    fn write_config(&self, name: &str, token: &str) {
        let text = format!("endpoint = {:?}\ntoken = {token:?}", self.cluster.endpoint(0));
        std::fs::write(self.cluster.directory(name), text).unwrap();
    }
}

fn client(cluster: &Cluster, login: Login) -> Client {
    let builder = Client::builder().endpoint(cluster.endpoint(0)).timeout(SOON);
    builder.credentials(Credentials::default().with_login(login)).build().unwrap()
}

async fn wait_for_output(process: &Process, text: &str) {
    eventually(&format!("{} prints {text}", process.name()), SOON, async || process.has_logged(text).then_some(()))
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn open_calls_of_both_apis_end_with_their_token() {
    let scene = Scene::start().await;
    let url = |path| scene.cluster.nodes[0].url(path);
    let _held = scene.root.lock("job").await.unwrap();
    let password = json!({"name": "root", "password": "secret"});
    let issued: Value = scene.cluster.http.post(url("/v3/auth/authenticate"), &password).ok().await.json();
    let of_etcd = scene.etcd_client(issued["token"].as_str().unwrap()).await;
    let lock = CampaignRequest { name: "job".into(), ..Default::default() };
    of_etcd.call_unary::<LockResponse>(Method::Lock, &lock).await.unwrap();
    let create = WatchCreateRequest { key: "k".into(), ..Default::default() };
    let (mut lasting, _) = watch(&of_etcd, create.clone()).await;

    let token = scene.brief_token().await;
    let (http, etcd) = (Http::logged_in(&Login::Token(token.clone())), scene.etcd_client(&token).await);
    let (watches, _) = watch(&etcd, create).await;
    let renewals = etcd.start_bidi_stream(Method::LeaseKeepAlive).await.unwrap();
    let leaders = etcd.start_server_stream(Method::Observe, &LeaderRequest { name: "none".into() }).await.unwrap();
    let calls = [
        (200, http.get(url("/watch?key=k"))),
        (200, http.get(url("/watch?key=k&initial=true"))),
        (401, http.get(url("/watch?key=k&wait=1m"))),
        (401, http.get(url("/kv/k?wait=1m"))),
        (401, http.post(url("/locks/job"), &json!({"ttl": "1m", "wait": "1m"}))),
    ];
    let calls = calls.map(async |(status, call)| {
        let text = call.within(SOON).expect(status).await.text();
        assert!(text.contains(r#""code":"unauthenticated","message":"the token has expired"#), "{text}");
    });
    let (_, locked, watched) = tokio::join!(
        futures_util::future::join_all(calls),
        timeout(SOON, etcd.call_unary::<LockResponse>(Method::Lock, &lock)),
        http.post(url("/v3/watch"), &json!({"create_request": {"key": "aw=="}})).within(SOON).ok(),
    );
    assert_eq!(locked.unwrap().unwrap_err(), Status::INVALID_TOKEN);
    assert!(watched.text().contains("invalid auth token"), "{}", watched.text());
    for mut stream in [watches, renewals, leaders] {
        let ended = timeout(SOON, stream.next_bytes()).await.unwrap().unwrap_err();
        assert_eq!(ended, Status { code: Code::Unavailable, ..Status::INVALID_TOKEN });
    }

    scene.root.put("k", "v").await.unwrap();
    assert_eq!(next::<WatchResponse>(&mut lasting).await.events.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_client_with_a_new_token_continues() {
    let scene = Scene::start().await;
    let root = &scene.root;
    let held = root.lock("job").await.unwrap();
    let first = root.put("k1", "first").await.unwrap().revision;
    let (lasting, brief) = (root.login(None).await.unwrap().token, scene.brief_token().await);
    let command = format!("watch --prefix k --start-revision {first}");
    let (renewed_cli, mut expired_cli) =
        (scene.spawn("renewed", &brief, &command), scene.spawn("expired", &brief, &command));
    let [renewed, expired] = [(); 2].map(|()| client(&scene.cluster, Login::Token(brief.clone())));
    let resumed = renewed.watch_prefix("k").start_revision(first).await.unwrap();
    let mut ended = expired.watch_prefix("k").await.unwrap();
    let mut queue = root.watch_prefix("_locks/").await.unwrap();
    let waiting = tokio::spawn(renewed.lock("job").into_future());
    let position = queue.try_next().await.unwrap().unwrap().revision();
    renewed.set_token(&lasting).unwrap();
    wait_for_output(&renewed_cli, "first").await;
    scene.write_config("renewed", &lasting);

    let (locked, event) = timeout(SOON, async { tokio::join!(expired.lock("job"), ended.try_next()) }).await.unwrap();
    assert_eq!([locked.unwrap_err().code(), event.unwrap_err().code()], [Some(ErrorCode::Unauthenticated); 2]);
    assert_eq!(expired_cli.wait(SOON).await.code(), Some(1));
    wait_for_output(&expired_cli, "expired token").await;

    let second = root.put("k2", "second").await.unwrap().revision;
    let revisions = resumed.map_ok(|event| event.revision()).take(2).try_collect::<Vec<_>>();
    assert_eq!(timeout(SOON, revisions).await.unwrap().unwrap(), [first, second]);
    wait_for_output(&renewed_cli, "second").await;
    assert_eq!(renewed_cli.run_log().matches("first").count(), 1);
    held.release().await.unwrap();
    assert_eq!(timeout(SOON, waiting).await.unwrap().unwrap().unwrap().token(), position);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium"]
async fn the_dashboard_resumes_its_watch_or_says_why_not() {
    let scene = Scene::start().await;
    let mut browser = Browser::start();
    let first = scene.root.login(Some(Duration::from_secs(8))).await.unwrap().token;
    let proxy = scene.spawn("dashboard", &first, "dashboard");
    wait_for_output(&proxy, "?token=").await;
    let log = proxy.run_log();
    browser.open(log.split_whitespace().find(|word| word.contains("?token=")).unwrap());
    browser.evaluate("location.hash = '#/watch?prefix=k'");
    browser.shows("p", "Watching");
    scene.root.put("k1", "first").await.unwrap();
    browser.shows("td", "first");

    let second = scene.root.login(Some(Duration::from_secs(15))).await.unwrap().token;
    scene.write_config("dashboard", &second);
    let ended = client(&scene.cluster, Login::Token(first)).watch_key("other").await.unwrap().try_next().await;
    ended.unwrap_err();
    scene.root.put("k2", "second").await.unwrap();
    browser.shows("td", "second");
    assert_eq!(browser.evaluate("document.body.innerText.match(/first/g).length"), 1);
    browser.shows("p", "Stopped: the token has expired");
}
