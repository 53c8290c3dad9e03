//! Every release serves the same data from the files in `testdata/formats` as the release that wrote them.
//!
//! Each minor release has a set there, with every command and every kind of row; `node/store/src/state/tests/releases.rs`
//! proves that. Never change a set. `UPDATE=1` adds the set of the programs under test.
//!
//! | file | content |
//! |---|---|
//! | `killed.tar.gz` | a data directory whose logs have not been applied to its tables |
//! | `stopped.tar.gz` | the same directory after a restart and a clean stop |
//! | `archive`, `backup` | copies of the same data |
//! | `responses.jsonl` | what the node has responded before it was killed |
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::future::join_all;
use muster_client::Login;
use muster_cluster::runtime::{self, Options, TimestampFile};
use muster_cluster::swim::Config;
use muster_e2e::cli::{muster, run, system};
use muster_e2e::clock::{Clock, Shift};
use muster_e2e::cluster::SOON;
use muster_e2e::http::{Call, Http, Response};
use muster_e2e::{Cluster, Node, Plan, Process, TestDir, binaries, directory, eventually};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use uuid::Uuid;

use crate::backups::recovery::recover;

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/formats");
/// The longest TTL. The TTLs of `/kv` do not run while no node does, so they also outlast any clock.
const LONG: &str = "3650d";
/// The revision that the fixture skips to, and at which its history would begin without the compaction.
const START: u64 = 2_000_000_000;
/// The reads whose responses a restore does not change, apart from the store's revision and the ring's contexts.
const RESTORED_READS: [&str; 11] = [
    "/kv?limit=1000",
    "/versions/rules",
    "/history/flags/color",
    "/history/flags/deleted",
    "/history/flags/forgotten",
    "/history/flags/purged",
    "/users",
    "/d?prefix=ring/",
    "/d/ring/plain?siblings=all",
    "/d/ring/large?siblings=all",
    "/d/ring/siblings?siblings=all",
];

#[tokio::test(flavor = "multi_thread")]
async fn every_command_and_row_of_all_releases_is_served() {
    for fixture in fixtures() {
        check(&fixture, None).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs faketime"]
async fn the_files_of_all_releases_are_served_in_twenty_years() {
    let dir = TestDir::new("clock");
    let clock = Clock::new(&dir.path().join("clock")).unwrap();
    clock.set(Shift::Ahead(Duration::from_secs(20 * 365 * 86_400)));
    for fixture in fixtures() {
        check(&fixture, Some(&clock)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn this_release_writes_every_command_and_row() {
    let dir = TestDir::new("formats");
    write_fixture(dir.path()).await;
    check(dir.path(), None).await;
    let version = run("muster-node", &["--version"], b"").await.exits(0).out;
    let minor_release = version.split_whitespace().nth(1).unwrap().rsplit_once('.').unwrap().0;
    let published = Path::new(FIXTURES).join(minor_release);
    if std::env::var_os("UPDATE").is_some() && !published.exists() {
        directory::copy(dir.path(), &published).unwrap();
    }
}

fn fixtures() -> Vec<PathBuf> {
    let all = Vec::from_iter(fs::read_dir(FIXTURES).unwrap().map(|entry| entry.unwrap().path()));
    assert!(!all.is_empty());
    all
}

fn logged_in(user: &str) -> Http {
    Http::logged_in(&Login::Password(user.to_owned(), "secret".to_owned()))
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

async fn check(fixture: &Path, clock: Option<&Clock>) {
    let files = ["killed.tar.gz", "stopped.tar.gz", "archive", "backup"];
    join_all(files.map(|file| check_file(fixture, file, clock))).await;
}

/// Starts a node on one of the fixture's files, and compares its responses with the recorded ones.
async fn check_file(fixture: &Path, file: &str, clock: Option<&Clock>) {
    let mut cluster = Plan::new(1).without_registry().lay();
    cluster.http = logged_in("root");
    let (source, dir) = (fixture.join(file), cluster.nodes[0].dir().to_owned());
    let is_restored = !file.ends_with(".tar.gz");
    if is_restored {
        muster(&["restore", text(&source), "--isolated", "--data-dir", text(&dir)]).await.exits(0);
    } else {
        fs::create_dir_all(&dir).unwrap();
        system("tar", &["--no-same-owner", "-xzf", text(&source), "-C", text(&dir)]).await.exits(0);
        run("muster-node", &["check", "--data-dir", text(&dir)], b"").await.exits(0);
    }
    if let Some(clock) = clock {
        let process = &mut cluster.nodes[0].process;
        *process = clock.given_to(std::mem::replace(process, Process::new("", PathBuf::new(), [])));
    }
    cluster.nodes[0].start().await;

    for line in fs::read_to_string(fixture.join("responses.jsonl")).unwrap().lines() {
        let (path, mut recorded): (String, Value) = serde_json::from_str(line).unwrap();
        if is_restored {
            if !RESTORED_READS.contains(&path.as_str()) {
                continue;
            }
            recorded.as_object_mut().unwrap().retain(|field, _| field != "revision" && field != "context");
        }
        // This watch starts at the last compaction. Release 5.0 showed the value that the compaction should have hidden.
        if path.starts_with("/watch") {
            recorded["events"][0].as_object_mut().unwrap().remove("previous");
        }
        let actual = read(&cluster, &path).await;
        assert!(includes(&actual, &recorded), "{}, {path}:\n{actual}\ninstead of\n{recorded}", source.display());
    }
    let url = |path: &str| cluster.nodes[0].url(path);
    if !is_restored {
        // The node recognizes the retries, and so applies neither.
        for (key, retry) in retried_writes(&cluster) {
            let item = read(&cluster, &format!("/kv?prefix={key}")).await["items"][0].clone();
            assert_eq!(
                (json!(retry.ok().await.revision()), &item["version"]),
                (item["modify_revision"].clone(), &json!(1))
            );
        }
    }
    logged_in("ann").put(url("/kv/ann/new"), "").ok().await;
    logged_in("ann").put(url("/kv/forbidden"), "").expect(403).await;
    let lease = read(&cluster, "/kv?prefix=leased/").await["items"][0]["lease"].clone();
    cluster.http.delete(url(&format!("/leases/{}", lease.as_str().unwrap()))).ok().await;
    assert_eq!(read(&cluster, "/kv?prefix=leased/").await["items"], json!([]));
}

/// Whether `actual` equals `recorded`, apart from the fields that a later release has added.
fn includes(actual: &Value, recorded: &Value) -> bool {
    match (actual, recorded) {
        (Value::Object(actual), Value::Object(recorded)) => {
            recorded.iter().all(|(name, field)| actual.get(name).is_some_and(|actual| includes(actual, field)))
        }
        (Value::Array(actual), Value::Array(recorded)) => {
            actual.len() == recorded.len() && actual.iter().zip(recorded).all(|(one, other)| includes(one, other))
        }
        _ => actual == recorded,
    }
}

async fn read(cluster: &Cluster, path: &str) -> Value {
    let get = async || cluster.http.get(cluster.nodes[0].url(path)).send().await.ok().filter(|it| it.status != 503);
    let response = eventually(path, SOON, get).await;
    assert!(response.is_ok(), "{path}: {}", response.text());
    response.json()
}

async fn post(cluster: &Cluster, path: &str, body: Value) -> Response {
    cluster.http.post(cluster.nodes[0].url(path), &body).ok().await
}

/// Returns a write with an idempotency key and a write in a session, each with the key that it writes.
fn retried_writes(cluster: &Cluster) -> [(&'static str, Call); 2] {
    let put = |key: &str| cluster.http.put(cluster.nodes[0].url(&format!("/kv/{key}")), "once");
    [
        ("retried/key", put("retried/key").header("Idempotency-Key", "order 17")),
        ("retried/session", put("retried/session").query("session", format!("{:032x}-1-1", 7))),
    ]
}

async fn write_fixture(to: &Path) {
    let mut cluster = Cluster::start(2).await;
    let dir = cluster.nodes[0].dir().to_owned();
    // The history must be kept at any age.
    let keep = json!({"value": "36500d"}).to_string();
    let configure = cluster.http.put(cluster.nodes[0].url("/cluster/config/history_keep"), keep);
    configure.header("Content-Type", "application/json").ok().await;
    let lost_cluster = cluster.status(0).await.cluster_id.unwrap();
    cluster.same_everywhere("").await;
    cluster.nodes.iter_mut().for_each(Node::kill);

    // A recovery leaves its commands in the log, and all later commands follow them.
    recover(&dir, &["--replace", "--confirm", &lost_cluster.to_string()]).await.exits(0);
    // The node records the archive's path, so that path is relative.
    fs::create_dir(to.join("archive")).unwrap();
    let (process, program) = (&mut cluster.nodes[0].process, binaries::program("muster-node").canonicalize().unwrap());
    process.run_as("env".into());
    let prefix = ["-C", text(to), text(&program), "--archive", "archive"];
    process.args_mut().splice(..0, prefix.map(str::to_owned));
    cluster.nodes[0].start().await;
    write_ring(&cluster).await;
    // The archive gets the ring from this snapshot. The later commands are in its log.
    muster(&["-e", &cluster.endpoint(0), "archive", "snapshot"]).await.exits(0);
    // The compaction will remove these changes from the history.
    write_forgotten_versions(&cluster).await;
    post(&cluster, "/cluster/revision", json!({"revision": START})).await;
    // A node may have no reason to propose `RaiseVersion`, but a follower can always forward it.
    let version: u8 = cluster.nodes[0].metric(&cluster.http, "muster_cluster_version").await.unwrap();
    forward_command(&cluster, &[14, version]).await;
    write_keys(&cluster).await;
    write_transactions(&cluster).await;
    write_leases(&cluster).await;
    write_users(&mut cluster).await;
    write_as_operator(&cluster).await;
    write_kept_versions(&cluster).await;
    for (_, write) in retried_writes(&cluster) {
        write.ok().await;
    }
    post(&cluster, "/retention/pause", json!({"prefix": "plain"})).await;
    post(&cluster, "/compact", json!({"revision": START + 2})).await;

    let mut responses = String::new();
    let history = format!("/watch?prefix=&previous=true&wait=1s&start_revision={}", START + 2);
    let earlier = format!("/kv?revision={}", START + 3);
    let others =
        [&history, &earlier, "/history/plain", "/history/brief", "/history/ann/1", "/leases", "/cluster/config"];
    for path in RESTORED_READS.into_iter().chain(others) {
        let mut response = read(&cluster, path).await;
        for lease in response.get_mut("leases").and_then(Value::as_array_mut).into_iter().flatten() {
            lease.as_object_mut().unwrap().remove("remaining_ms");
        }
        responses += &format!("{}\n", json!([path, response]));
    }
    fs::write(to.join("responses.jsonl"), responses).unwrap();
    fs::write(to.join("backup"), cluster.http.get(cluster.nodes[0].url("/backup")).ok().await.body).unwrap();
    let is_archived = async || cluster.status(0).await.archive.filter(|status| status.lag_ms == Some(0));
    eventually("all writes are archived", SOON, is_archived).await;
    cluster.nodes[0].kill();
    pack(&dir, &to.join("killed.tar.gz")).await;

    let mut stopped = Plan::new(1).without_registry().lay();
    stopped.http = logged_in("root");
    directory::copy(&dir, stopped.nodes[0].dir()).unwrap();
    stopped.nodes[0].start().await;
    read(&stopped, "/d/ring/plain?siblings=all").await;
    assert!(stopped.nodes[0].stop().await.success());
    pack(stopped.nodes[0].dir(), &to.join("stopped.tar.gz")).await;
}

async fn pack(dir: &Path, to: &Path) {
    let flags = ["--owner=0", "--group=0", "--numeric-owner", "-czf", text(to), "-C", text(dir), "."];
    system("tar", &flags).await.exits(0);
}

async fn write_ring(cluster: &Cluster) {
    let url = |key: &str| cluster.nodes[0].url(&format!("/d/{key}"));
    let first = async || {
        let put = cluster.http.put(url("ring/plain"), "apples").header("Content-Type", "text/plain");
        put.send().await.ok().filter(Response::is_ok)
    };
    eventually("the ring has a layout", SOON, first).await;
    cluster.http.put(url("ring/large"), "r".repeat(2_100)).ok().await;
    for value in ["one", "another"] {
        cluster.http.put(url("ring/siblings"), value).header("Muster-Context", "none").ok().await;
    }
    cluster.http.put(url("ring/deleted"), "").ok().await;
    cluster.http.delete(url("ring/deleted")).ok().await;
    // This value expires by the wall clock, so no recorded response may depend on it.
    cluster.http.put(url("expiring"), "").query("ttl", LONG).ok().await;
}

/// Forwards an encoded command to the node, as a follower would. `docs/internals/wire.md` describes these frames.
async fn forward_command(cluster: &Cluster, command: &[u8]) {
    let node = &cluster.nodes[0];
    let cluster_id = cluster.status(0).await.cluster_id.unwrap();
    let stamp = TimestampFile::new(cluster.directory("stamp"));
    let options = Options::new(Config::lan("muster"), Uuid::new_v4(), ([127, 0, 0, 1], 1).into(), stamp);
    let (follower, _) = runtime::Cluster::start_without_port(options).await.unwrap();
    let mut stream = follower.open_stream(node.peer(), 17).await.unwrap();
    let hello = [&b"\x1e\x81\xaacluster_id\xc4\x10"[..], cluster_id.as_bytes()].concat();
    // `Call::Write` with one bare command, for one client.
    let write = [&[2, 1], command, &[0, 1, 0]].concat();
    let mut response = Vec::new();
    for body in [hello, write] {
        stream.write_all(&[&(body.len() as u32).to_le_bytes()[..], &[0; 8], &body].concat()).await.unwrap();
        stream.flush().await.unwrap();
        response = vec![0; 8 + stream.read_u32_le().await.unwrap() as usize];
        stream.read_exact(&mut response).await.unwrap();
    }
    // `Response::Write` with `Ok` and one outcome.
    assert_eq!(response[8..11], [2, 0, 1]);
}

async fn write_keys(cluster: &Cluster) {
    let url = |key: &str| cluster.nodes[0].url(&format!("/kv/{key}"));
    let put = |key: &str, value: &str| cluster.http.put(url(key), value.to_owned());
    put("plain", "compacted").header("If-None-Match", "*").ok().await;
    let revision = put("plain", "red").header("If-Match", "*").ok().await.revision();
    put("plain", "green").header("If-Match", format!("\"{revision}\"")).ok().await;
    put("plain", "blue").header("If-None-Match", "\"1\"").header("Content-Type", "text/plain").ok().await;
    put("large", &"k".repeat(2_100)).ok().await;
    for key in ["deleted", "old/1", "old/2", "%FF%00"] {
        put(key, "grün").ok().await;
    }
    cluster.http.delete(url("deleted")).ok().await;
    cluster.http.delete(cluster.nodes[0].url("/kv?prefix=old/")).ok().await;
}

async fn write_transactions(cluster: &Cluster) {
    let conditions = json!([
        {"key": "plain", "text": "blue"},
        {"key": "plain", "version": 1, "is": "greater"},
        {"key": "plain", "modify_revision": 1, "is": "not_equal"},
        {"prefix": "plain", "create_revision": 2 * START, "is": "less"},
    ]);
    let steps = json!([
        {"put": {"key": "txn/put", "text": "then"}},
        {"increment": {"key": "txn/counter", "by": -7, "ttl": LONG}},
        {"delete": {"key": "absent"}},
        {"list": {"prefix": "txn/"}},
    ]);
    let otherwise = json!([{"put": {"key": "txn/put", "text": "else"}}]);
    let result: Value = post(cluster, "/txn", json!({"if": conditions, "then": steps, "else": otherwise})).await.json();
    assert_eq!(result["succeeded"], true);
    // Only etcd's API has nested transactions, ranges, and puts that keep the value. The keys are "a", "b" and "plain".
    let nested = json!({
        "compare": [{"key": "YQ==", "range_end": "Yg==", "target": "LEASE", "lease": 0}],
        "success": [{"request_put": {"key": "cGxhaW4=", "ignore_value": true}}],
    });
    post(cluster, "/v3/kv/txn", json!({"success": [{"request_txn": nested}]})).await;
}

async fn write_leases(cluster: &Cluster) {
    let url = |path: &str| cluster.nodes[0].url(path);
    let grant = async |key: &str| {
        let id =
            post(cluster, "/leases", json!({"ttl": LONG})).await.json::<Value>()["id"].as_str().unwrap().to_owned();
        cluster.http.put(url(key), "").query("lease", &id).ok().await;
        id
    };
    let lease = grant("/kv/leased/1").await;
    cluster.http.put(url("/kv/leased/2"), "").query("lease", &lease).ok().await;
    cluster.http.put(url("/kv/leased/2?keep_ttl=true"), "kept").ok().await;
    cluster.http.call(reqwest::Method::POST, &url(&format!("/leases/{lease}/renew"))).ok().await;
    cluster.http.delete(url(&format!("/leases/{}", grant("/kv/revoked").await))).ok().await;
    post(cluster, "/leases", json!({"ttl": LONG})).await;
    cluster.http.put(url("/kv/lasting"), "").query("ttl", LONG).ok().await;
    cluster.http.put(url("/kv/brief"), "").query("ttl", "1s").ok().await;
    let expired = async || cluster.http.get(url("/kv/brief")).send().await.ok().filter(|it| it.status == 404);
    eventually("the key expires", SOON, expired).await;
}

/// Adds `root`, whom the test uses from now on, and `ann`, who may write `ann/`.
async fn write_users(cluster: &mut Cluster) {
    post(cluster, "/users", json!({"add_user": {"user": "root", "password": "secret"}})).await;
    cluster.http = logged_in("root");
    let allow = |access, keys, keyspace| json!({"allow": {"role": "team", "permission": {"access": access, "keys": keys, "keyspace": keyspace}}});
    for change in [
        json!({"add_user": {"user": "ann"}}),
        json!({"set_password": {"user": "ann", "password": "secret"}}),
        json!({"log_out": {"user": "ann"}}),
        json!({"add_role": {"role": "team"}}),
        allow("readwrite", json!({"prefix": "ann/"}), "kv"),
        allow("read", json!({"key": "ring/plain"}), "ring"),
        allow("write", json!({"key": "forbidden"}), "kv"),
        json!({"disallow": {"role": "team", "keys": {"key": "forbidden"}}}),
        json!({"grant_role": {"user": "ann", "role": "team"}}),
        json!({"add_user": {"user": "gone"}}),
        json!({"add_role": {"role": "gone"}}),
        json!({"grant_role": {"user": "gone", "role": "gone"}}),
        json!({"revoke_role": {"user": "gone", "role": "gone"}}),
        json!({"delete_role": {"role": "gone"}}),
        json!({"delete_user": {"user": "gone"}}),
        json!({"enable": true}),
    ] {
        post(cluster, "/users", change).await;
    }
    logged_in("ann").put(cluster.nodes[0].url("/kv/ann/1"), "by ann").ok().await;
    logged_in("ann").post(cluster.nodes[0].url("/leases"), &json!({"ttl": LONG})).ok().await;
}

/// Adds the operator `olga`, who changes her password, and frees a lock.
async fn write_as_operator(cluster: &Cluster) {
    let url = |path: &str| cluster.nodes[0].url(path);
    post(cluster, "/users", json!({"add_user": {"user": "olga", "password": "secret"}})).await;
    post(cluster, "/users", json!({"grant_role": {"user": "olga", "role": "operator"}})).await;
    let passwords = json!({"current_password": "secret", "password": "secret"});
    logged_in("olga").post(url("/password"), &passwords).ok().await;
    let lock: Value = post(cluster, "/locks/stuck", json!({"ttl": LONG})).await.json();
    logged_in("olga").delete(url("/locks/stuck")).query("token", &lock["token"]).ok().await;
}

async fn write_forgotten_versions(cluster: &Cluster) {
    let url = |key: &str| cluster.nodes[0].url(&format!("/kv/flags/{key}"));
    cluster.http.put(url("color"), "before the rule").ok().await;
    let rule = json!({"prefix": "flags/", "versions": 4}).to_string();
    cluster.http.put(cluster.nodes[0].url("/versions/rules"), rule).ok().await;
    for key in ["deleted", "forgotten", "purged", "purged"] {
        cluster.http.put(url(key), "on").ok().await;
    }
    post(cluster, "/versions/purge", json!({"key": "flags/purged"})).await;
    // A leader would propose `ForgetDeleted` only after a month.
    let revision = cluster.http.delete(url("forgotten")).ok().await.revision();
    let forget = postcard::to_vec(&(21_u8, vec![("flags/forgotten", revision)])).unwrap();
    forward_command(cluster, &forget).await;
}

/// Writes kept versions with an author and a message.
async fn write_kept_versions(cluster: &Cluster) {
    let url = |key: &str| cluster.nodes[0].url(&format!("/kv/flags/{key}"));
    for value in ["red", &"g".repeat(2_100), "blue"] {
        cluster.http.put(url("color"), value.to_owned()).query("message", "für den Test").ok().await;
    }
    cluster.http.delete(url("deleted")).query("message", "unused").ok().await;
}
