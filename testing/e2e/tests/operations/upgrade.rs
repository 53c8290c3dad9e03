//! Nodes of the previous and the current release run together during a rolling upgrade.
//!
//! `MUSTER_OLD_BIN_DIR` names the directory with the binaries of the previous release. The
//! simulation tests the cluster version without them (`testing/sim/tests/upgrades.rs`).
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::path::PathBuf;
use std::time::Duration;

use muster_api::lease::Holder;
use muster_api::watch;
use muster_client::{Client, Credentials, Login};
use muster_e2e::cli::{muster, slow_system, system};
use muster_e2e::cluster::SOON;
use muster_e2e::figures::figure;
use muster_e2e::http::{Http, Response};
use muster_e2e::{Cluster, History, Load, Plan, TestDir, binaries, etcd, eventually};
use muster_etcd_wire::messages::RangeRequest;
use serde_json::{Value, json};
use uuid::Uuid;

/// 10 s more than programs of the previous release need to stop.
const STOP: Duration = Duration::from_secs(10);

/// Long timeouts, because two sets of debug binaries share a busy machine. The tests check compatibility, not speed.
const LONG_TIMEOUTS: [&str; 4] = ["--heartbeat", "200ms", "--election-timeout", "1500ms"];

/// The cluster versions of the previous release and of this release.
const PREVIOUS_VERSION: u16 = 8;
const NEW_VERSION: u16 = 9;

fn old(name: &str) -> PathBuf {
    binaries::old_program(name).expect("MUSTER_OLD_BIN_DIR must name the binaries of the previous release")
}

/// A registry and three nodes of the previous release that agree on the members. Both keyspaces have `early`.
async fn old_cluster() -> Cluster {
    old_cluster_with(&[]).await
}

async fn old_cluster_with(args: &[&str]) -> Cluster {
    let mut cluster = Plan::new(3).args(&LONG_TIMEOUTS).args(args).lay();
    cluster.run_as(old);
    cluster.registry.start().await;
    cluster.start_all().await;
    for path in ["/kv/early", "/d/early"] {
        let put =
            async || cluster.http.put(cluster.nodes[0].url(path), "old").send().await.ok().filter(Response::is_ok);
        eventually("the previous release stores a key", SOON, put).await;
    }
    cluster
}

/// The credentials of a user. A cluster without users ignores them.
fn login(user: &str) -> Login {
    Login::Password(user.to_owned(), "secret".to_owned())
}

/// Stops a node under load and starts it with another program. Neither plain writers at the other nodes nor users of
/// the client library may notice it.
async fn replaced(cluster: &mut Cluster, node: usize, program: PathBuf, step: &str) -> [History; 2] {
    let others: Vec<String> = (0..3).filter(|n| *n != node).map(|n| cluster.endpoint(n)).collect();
    let plain = Load::plain_within(&Http::logged_in(&login("writer")), &others, &format!("{step}/plain"), 3, STOP);
    let credentials = Credentials::default().with_login(login("writer"));
    let client = Client::builder().endpoints(cluster.endpoints()).credentials(credentials).build().unwrap();
    let client = Load::client(&client, &format!("{step}/client"), 2);
    plain.more_acks(50, SOON).await;
    client.more_acks(20, SOON).await;
    let status = cluster.nodes[node].process.terminate(STOP).await;
    assert_eq!(status.code(), Some(0), "{}", cluster.nodes[node].process.run_log());
    plain.more_acks(50, SOON).await;
    cluster.nodes[node].process.run_as(program);
    cluster.nodes[node].start().await;
    cluster.settled().await;
    plain.more_acks(50, SOON).await;
    client.more_acks(20, SOON).await;
    [plain.stop().await, client.stop().await]
}

async fn leads(cluster: &mut Cluster, node: usize) {
    let wanted = cluster.nodes[node].id(&cluster.http).await;
    let asked = cluster.nodes[(node + 1) % 3].url("/cluster/leader/transfer");
    cluster.http.post(asked, &json!({"to": wanted})).expect(200).await;
    assert_eq!(cluster.settled().await, node);
}

/// Uses keys, the ring, sessions and locks through every node.
async fn serves(cluster: &Cluster, step: &str) {
    serves_keys(cluster, step).await;
    for node in 0..3 {
        let here = |path: &str| cluster.nodes[node].url(path);
        let next = |path: &str| cluster.nodes[(node + 1) % 3].url(path);

        let key = format!("/d/{step}/through/{node}");
        cluster.http.put(here(&key), step.to_owned()).ok().await;
        assert_eq!(cluster.http.get(next(&key)).ok().await.text(), step);

        let write = format!("{}-1-1", Uuid::new_v4().simple());
        let first = cluster.http.put(here("/kv/retried"), "").query("session", &write).ok().await;
        let retry = cluster.http.put(next("/kv/retried"), "").query("session", &write).ok().await;
        assert_eq!(retry.revision(), first.revision());

        let credentials = Credentials::default().with_login(login("root"));
        let client = Client::builder().endpoint(cluster.endpoint(node)).discovery(false).credentials(credentials);
        let client = client.build().unwrap();
        let sum = client.increment("counter", 1).await.unwrap();
        assert_eq!(client.increment("counter", 1).await, Ok(sum + 1));

        let acquire = json!({"ttl": "1h"});
        let holder: Holder = cluster.http.post(here("/locks/turn"), &acquire).ok().await.json();
        cluster.http.post(next("/locks/turn"), &acquire).expect(409).await;
        cluster.http.delete(next("/locks/turn")).query("token", holder.token).ok().await;
    }
}

/// Writes and reads through every node, with linearizable and local reads.
async fn serves_keys(cluster: &Cluster, step: &str) {
    for node in 0..3 {
        let url = cluster.nodes[node].url(&format!("/kv/{step}/through/{node}"));
        let put = cluster.http.put(&url, step.to_owned()).ok().await;
        let read = cluster.http.get(&url).query("consistency", "linearizable").ok().await;
        assert_eq!(read.text(), step);
        for reader in 0..3 {
            let url = cluster.nodes[reader].url(&format!("/kv/{step}/through/{node}"));
            let read = cluster.http.get(url).query("min_revision", put.revision()).ok().await;
            assert_eq!(read.text(), step);
        }
    }
}

/// Adds the user root, whom the test uses from now on, and the user `writer`.
async fn add_users(cluster: &mut Cluster, through: usize) {
    cluster.http = Http::logged_in(&login("root"));
    for change in [
        json!({"add_user": {"user": "root", "password": "secret"}}),
        json!({"add_user": {"user": "writer", "password": "secret"}}),
        json!({"add_role": {"role": "up"}}),
        json!({"allow": {"role": "up", "permission": {"access": "write", "keys": {"prefix": "up"}}}}),
        json!({"grant_role": {"user": "writer", "role": "up"}}),
    ] {
        cluster.http.post(cluster.nodes[through].url("/users"), &change).ok().await;
    }
}

async fn has_version(cluster: &Cluster, version: u16) {
    for node in &cluster.nodes {
        let raised =
            async || node.metric(&cluster.http, "muster_cluster_version").await.filter(|now: &u16| *now == version);
        eventually("the cluster version is raised", SOON, raised).await;
    }
}

/// An upgraded node must serve etcd's API and backups, and another node must see its write.
async fn serves_grpc_and_backups(cluster: &Cluster, new: usize, other: usize) {
    let endpoint = cluster.endpoint(new);
    let backup = TestDir::new("files");
    let revision = etcd::put(&etcd::connect(&endpoint).await.unwrap(), "grpc", "new", 0).await;
    let read = cluster.http.get(cluster.nodes[other].url("/kv/grpc")).query("min_revision", revision).ok().await;
    assert_eq!(read.text(), "new");
    muster(&["-e", &endpoint, "backup", "--without-ring", backup.path().join("file").to_str().unwrap()]).await.exits(0);
}

fn failed(histories: &[History]) -> Vec<String> {
    let failed = histories.iter().flat_map(History::not_acked);
    failed.map(|write| format!("{} via {}: {:?}", write.key, write.via, write.outcome)).collect()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the previous release"]
async fn a_rolling_upgrade_fails_no_write() {
    let new = binaries::program("muster-node");
    let mut cluster = old_cluster().await;
    let mut histories = Vec::new();
    let leader = cluster.settled().await;
    let order = [(leader + 1) % 3, leader, (leader + 2) % 3];
    for (step, node) in order.into_iter().enumerate() {
        histories.extend(replaced(&mut cluster, node, new.clone(), &format!("up{step}")).await);
        // Test both a new leader with old followers and an old leader with new followers.
        for leader in [order[0], order[2]] {
            leads(&mut cluster, leader).await;
            serves_grpc_and_backups(&cluster, order[0], order[2]).await;
            serves(&cluster, &format!("mixed{step}-{leader}")).await;
            if step < 2 {
                refuses_kept_versions(&cluster, order[0]).await;
            }
            if step == 1 {
                // A leader of each release dies while both releases vote.
                let load = Load::client(&cluster.client(), &format!("killed{leader}"), 2);
                load.more_acks(20, SOON).await;
                cluster.nodes[leader].kill();
                load.more_acks(20, SOON).await;
                cluster.nodes[leader].start().await;
                cluster.settled().await;
                histories.push(load.stop().await);
            }
        }
    }
    assert_eq!(cluster.http.get(cluster.nodes[0].url("/d/early")).ok().await.text(), "old");
    // Upgrade the registry too.
    assert_eq!(cluster.registry.process.terminate(STOP).await.code(), Some(0));
    cluster.registry.process.run_as(binaries::program("muster-registry"));
    cluster.registry.start().await;
    serves(&cluster, "all").await;
    let there = cluster.same_everywhere("").await;
    for history in &histories {
        history.check(&there);
    }
    has_version(&cluster, NEW_VERSION).await;
    let counts: Vec<String> = histories.iter().map(History::counts).collect();
    figure("upgrade from the previous release, writes", &counts.join("; "));
    assert_eq!(failed(&histories), Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the previous release"]
async fn users_retries_and_locks_survive_a_rolling_upgrade() {
    let mut cluster = old_cluster().await;
    add_users(&mut cluster, 0).await;
    cluster.same_everywhere("").await;
    let in_session = |cluster: &Cluster, node: usize| {
        cluster.http.put(cluster.nodes[node].url("/kv/once"), "").query("session", format!("{:032x}-1-1", 7)).ok()
    };
    let first = in_session(&cluster, 0).await.revision();
    let holder: Holder =
        cluster.http.post(cluster.nodes[0].url("/locks/held"), &json!({"ttl": "1h"})).ok().await.json();
    let issued: Value = cluster.http.post(cluster.nodes[0].url("/login"), &json!({})).ok().await.json();
    let with_token = Http::logged_in(&Login::Token(issued["token"].as_str().unwrap().to_owned()));
    let mut histories = Vec::new();
    for node in 0..3 {
        histories.extend(replaced(&mut cluster, node, binaries::program("muster-node"), &format!("up{node}")).await);
        with_token.get(cluster.nodes[node].url("/kv/early")).ok().await;
        assert_eq!(in_session(&cluster, node).await.revision(), first);
        assert_eq!(cluster.http.get(cluster.nodes[node].url("/locks/held")).ok().await.json::<Holder>(), holder);
        Http::logged_in(&login("writer")).put(cluster.nodes[node].url("/kv/forbidden"), "").expect(403).await;
    }
    has_version(&cluster, NEW_VERSION).await;
    assert_eq!(in_session(&cluster, 0).await.revision(), first);
    let there = cluster.same_everywhere("").await;
    histories.iter().for_each(|history| history.check(&there));
    assert_eq!(failed(&histories), Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the previous release"]
async fn the_previous_release_agrees_on_the_keys_after_a_large_delete() {
    let mut cluster = Plan::new(3).args(&LONG_TIMEOUTS).args(&["--hold-version"]).start().await;
    has_version(&cluster, PREVIOUS_VERSION).await;
    let client = etcd::connect(cluster.endpoint(0)).await.unwrap();
    etcd::put_all(&client, (0..50_000).map(|key| (format!("many/{}/{key}", key % 10 / 9), vec![7; 100].into()))).await;
    let deleted_at = cluster.http.delete(cluster.nodes[0].url("/kv?prefix=many/0/")).ok().await.revision() as i64;
    for (step, program) in [("down", old("muster-node")), ("up", binaries::program("muster-node"))] {
        replaced(&mut cluster, 0, program, step).await;
        let client = etcd::connect(cluster.endpoint(0)).await.unwrap();
        for (revision, count) in [(deleted_at - 1, 50_000), (0, 5_000)] {
            let request = RangeRequest { revision, count_only: true, ..etcd::prefix("many/") };
            assert_eq!(etcd::range(&client, request).await.count, count);
        }
        muster(&["-e", &cluster.endpoint(1), "cluster", "check"]).await.exits(0);
    }
    assert!(!cluster.nodes.iter().any(|node| node.process.whole_log().contains("is corrupt")));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the previous release"]
async fn a_node_can_go_back_with_its_data_dir() {
    let mut cluster = old_cluster().await;
    let node = (cluster.settled().await + 1) % 3;
    let mut histories = Vec::from(replaced(&mut cluster, node, binaries::program("muster-node"), "up").await);
    leads(&mut cluster, node).await;
    serves(&cluster, "new").await;
    histories.extend(replaced(&mut cluster, node, old("muster-node"), "down").await);
    let there = cluster.same_everywhere("").await;
    histories.iter().for_each(|history| history.check(&there));
    assert_eq!(failed(&histories), Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the previous release"]
async fn a_new_node_joins_a_cluster_of_the_previous_release() {
    let mut cluster = old_cluster().await;
    let node = cluster.add(&[]);
    cluster.nodes[node].start().await;
    eventually("the node has the existing data", SOON, async || {
        cluster.copy_of(node, "early").await.contains_key("early").then_some(())
    })
    .await;
    let id = cluster.nodes[node].id(&cluster.http).await;
    eventually("the new node is a voter", SOON, async || {
        cluster.status(0).await.voters.iter().any(|voter| voter.id == id).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the previous release"]
async fn old_and_new_nodes_give_the_same_history_of_a_prefix() {
    let mut cluster = old_cluster().await;
    let client = cluster.client();
    for key in ["h/1", "h/2", "other", "h/1"] {
        client.put(key, key).await.unwrap();
    }
    client.delete_prefix("h/").await.unwrap();
    cluster.nodes[0].process.terminate(STOP).await;
    cluster.nodes[0].process.run_as(binaries::program("muster-node"));
    cluster.nodes[0].start().await;
    cluster.settled().await;
    let history = async |node: usize| {
        let args = ["history", "--prefix", "h/", "--limit", "4", "--diff", "-o", "json"];
        let output = muster(&[&["-e", &cluster.nodes[node].url("")], &args[..]].concat()).await.exits(0);
        (output.out, output.err)
    };
    let (new, old) = (history(0).await, history(1).await);
    assert_eq!((new.0.lines().count(), &new), (4, &old));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the previous release"]
async fn a_plain_lock_through_an_old_node_excludes_the_holders_of_a_semaphore() {
    let mut cluster = old_cluster().await;
    cluster.nodes[0].process.terminate(STOP).await;
    cluster.nodes[0].process.run_as(binaries::program("muster-node"));
    cluster.nodes[0].start().await;
    cluster.settled().await;
    let (http, new, old) = (&cluster.http, cluster.nodes[0].url("/locks/pool"), cluster.nodes[1].url("/locks/pool"));
    let release = async |holder: Holder| http.delete(&old).query("token", holder.token).ok().await;
    let shared = json!({"ttl": "1h", "limit": 2});
    http.post(&old, &shared).expect(400).await;
    let first: Holder = http.post(&new, &shared).ok().await.json();
    let second: Holder = http.post(&new, &shared).ok().await.json();

    let lease = cluster.client().grant_lease(Duration::from_hours(1)).await.unwrap().id;
    let plain = json!({"lease": lease});
    for holder in [first, second] {
        http.post(&old, &plain).expect(409).await;
        release(holder).await;
        http.post(&new, &shared).expect(409).await;
    }
    release(http.post(&old, &plain).ok().await.json()).await;
    http.post(&new, &shared).ok().await;
}

/// Restarts all nodes in turn under load, with the new or the previous release.
async fn roll(cluster: &mut Cluster, is_upgrade: bool, step: &str) -> Vec<History> {
    let mut histories = Vec::new();
    for node in 0..3 {
        let program = if is_upgrade { binaries::program("muster-node") } else { old("muster-node") };
        histories.extend(replaced(cluster, node, program, &format!("{step}{node}")).await);
    }
    assert!(cluster.registry.process.terminate(STOP).await.success());
    cluster.registry.process.run_as(if is_upgrade {
        binaries::program("muster-registry")
    } else {
        old("muster-registry")
    });
    cluster.registry.start().await;
    histories
}

/// Checks that `program` restores all keys of `/kv`, and the ring's key `large`, from the archive of a running cluster.
/// Returns the restored copy.
async fn restores_archive(cluster: &mut Cluster, archive: &str, program: PathBuf) -> Cluster {
    let expected = cluster.same_everywhere("").await;
    let leader = cluster.settled().await;
    // The ring is restored from the last snapshot, and the first one to end may have begun before the last write.
    let snapshots = || cluster.nodes[leader].process.run_log().matches("archived a snapshot").count();
    let before = snapshots();
    eventually("two snapshots are archived", 4 * SOON, async || (snapshots() >= before + 2).then_some(())).await;

    let mut copy = Plan::new(1).without_registry().lay();
    let dir = copy.nodes[0].dir().display().to_string();
    system(program.to_str().unwrap(), &["restore", archive, "--data-dir", &dir, "--isolated"]).await.exits(0);
    copy.nodes[0].process.run_as(program);
    copy.nodes[0].start().await;
    let get = async || copy.http.get(copy.nodes[0].url("/d/large")).send().await.ok().filter(Response::is_ok);
    assert_eq!(eventually("the ring is restored", SOON, get).await.body.len(), 500_000);
    assert!(copy.copy_of(0, "").await == expected);
    copy
}

/// Checks that a node of this release refuses everything that needs the new cluster version, and writes nothing.
async fn refuses_kept_versions(cluster: &Cluster, node: usize) {
    let url = |path: &str| cluster.nodes[node].url(path);
    for call in [
        cluster.http.put(url("/versions/rules"), json!({"prefix": "up", "versions": 5}).to_string()),
        cluster.http.post(url("/versions/purge"), &json!({"key": "early"})),
        cluster.http.put(url("/kv/refused?message=why"), ""),
    ] {
        let body: Value = call.expect(409).await.json();
        assert_eq!([&body["error"]["code"], &body["error"]["outcome"]], ["upgrade_pending", "not_applied"]);
    }
    cluster.http.get(url("/kv/refused")).expect(404).await;
    let rules: Value = cluster.http.get(url("/versions/rules")).ok().await.json();
    assert_eq!(rules, json!({"rules": [], "upgrade_pending": true}));
}

/// Keeps the versions of all keys, replaces `early`, which the previous release has written, and drops the history.
async fn keep_versions(cluster: &Cluster) {
    let url = |path: &str| cluster.nodes[0].url(path);
    cluster.http.put(url("/versions/rules"), json!({"prefix": "", "versions": 5, "all": true}).to_string()).ok().await;
    cluster.http.put(url("/kv/early?message=why"), "new").ok().await;
    let revision = cluster.http.put(url("/kv/later"), "").ok().await.revision();
    cluster.http.post(url("/compact"), &json!({"revision": revision})).ok().await;
}

async fn has_kept_versions(cluster: &Cluster) {
    for node in &cluster.nodes {
        let history: watch::History =
            cluster.http.get(node.url("/history/early?consistency=linearizable")).ok().await.json();
        let found = history.events.iter().map(|it| (it.value().unwrap(), it.author.as_deref(), it.message.as_deref()));
        let author = Some("(anonymous)");
        assert_eq!(Vec::from_iter(found), [(&b"new"[..], author, Some("why")), (b"old", author, None)]);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the previous release"]
async fn a_held_upgrade_is_rolled_back_with_all_writes_or_finalized() {
    let archive_dir = TestDir::new("files");
    let archive = archive_dir.path().to_str().unwrap();
    let mut cluster =
        old_cluster_with(&["--hold-version", "--archive", archive, "--archive-snapshot-interval", "5s"]).await;
    let run = async |cluster: &Cluster, args: &[&str]| muster(&[&["-e", &cluster.endpoint(0)], args].concat()).await;
    // The previous release does not know the flag. New leaders then save the ring while both releases own slots.
    cluster.nodes.iter_mut().for_each(|node| node.process.set_env("MUSTER_ARCHIVE_RING_INTERVAL", "1s"));
    let mut histories = roll(&mut cluster, true, "up").await;
    serves(&cluster, "held").await;
    refuses_kept_versions(&cluster, 0).await;
    let written = cluster.http.put(cluster.nodes[0].url("/kv/brief?ttl=1s"), "").ok().await.revision();
    let expiry = format!("/watch?key=brief&wait=20s&start_revision={}", written + 1);
    assert!(cluster.http.get(cluster.nodes[0].url(&expiry)).ok().await.text().contains(r#""expired":true"#));
    serves_grpc_and_backups(&cluster, 0, 1).await;
    for path in ["/kv/large", "/d/large"] {
        cluster.http.put(cluster.nodes[0].url(path), vec![7; 500_000]).ok().await;
    }
    let is_held = run(&cluster, &["doctor"]).await.out.contains("the upgrade is held");
    assert_eq!(is_held, NEW_VERSION > PREVIOUS_VERSION);
    has_version(&cluster, PREVIOUS_VERSION).await;
    run(&cluster, &["cluster", "check"]).await.exits(0);
    // Keep checking during the rolling restarts, which must raise no false alarm.
    run(&cluster, &["cluster", "config", "check-interval", "1s"]).await.exits(0);
    // The previous release must also read the files of a node that was created during the hold.
    cluster.nodes[2].kill();
    cluster.nodes[2].wipe();
    cluster.start_all().await;
    // The ring's slots move to that node at a low priority, which takes minutes on a busy machine.
    let wait = ["-e", &cluster.endpoint(0), "wait", "safe-to-stop"];
    slow_system(binaries::program("muster").to_str().unwrap(), &wait).await.exits(0);

    histories.extend(roll(&mut cluster, false, "down").await);
    serves(&cluster, "back").await;
    assert!(cluster.http.get(cluster.nodes[0].url(&expiry)).ok().await.text().contains(r#""type":"delete""#));
    cluster.http.get(cluster.nodes[0].url("/kv/brief")).query("revision", written).ok().await;
    for node in &cluster.nodes {
        for path in ["/kv/large", "/d/large?consistency=all"] {
            assert_eq!(cluster.http.get(node.url(path)).ok().await.body.len(), 500_000);
        }
    }
    restores_archive(&mut cluster, archive, old("muster-node")).await;

    histories.extend(roll(&mut cluster, true, "again").await);
    run(&cluster, &["cluster", "finalize-upgrade"]).await.exits(0);
    has_version(&cluster, NEW_VERSION).await;
    let load = Load::client(&cluster.client(), "kept", 2);
    load.more_acks(20, SOON).await;
    keep_versions(&cluster).await;
    load.more_acks(20, SOON).await;
    histories.push(load.stop().await);
    has_kept_versions(&cluster).await;
    run(&cluster, &["cluster", "config", "check-interval", "24h"]).await.exits(0);
    run(&cluster, &["cluster", "check"]).await.exits(0);
    assert!(!cluster.nodes.iter().any(|node| node.process.whole_log().contains("is corrupt")));
    assert!(!run(&cluster, &["doctor"]).await.out.contains("held"));
    has_kept_versions(&restores_archive(&mut cluster, archive, binaries::program("muster-node")).await).await;
    // The previous release still takes backups, but must not restore one without its kept versions.
    let [backup, dir] = ["backup", "restored"].map(|name| cluster.directory(name).display().to_string());
    system(old("muster").to_str().unwrap(), &["-e", &cluster.endpoint(0), "backup", &backup]).await.exits(0);
    let restore = ["restore", &backup, "--isolated", "--data-dir", &dir];
    system(old("muster-node").to_str().unwrap(), &restore).await.exits(1);
    let there = cluster.same_everywhere("").await;
    histories.iter().for_each(|history| history.check(&there));
    assert_eq!(failed(&histories), Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the previous release"]
async fn an_upgrade_promotes_nobody_and_operators_wait_for_the_version() {
    let mut cluster = old_cluster_with(&["--hold-version"]).await;
    add_users(&mut cluster, 0).await;
    let root = cluster.http.clone();
    let change = |cluster: &Cluster, change: Value| root.post(cluster.nodes[0].url("/users"), &change);
    let grant = json!({"grant_role": {"user": "writer", "role": "operator"}});
    let define = json!({"add_role": {"role": "operator"}});
    change(&cluster, define.clone()).ok().await;
    change(&cluster, grant.clone()).ok().await;
    let held: Holder = root.post(cluster.nodes[0].url("/locks/held"), &json!({"ttl": "1h"})).ok().await.json();
    let writer = Http::logged_in(&login("writer"));
    let free = |cluster: &Cluster| writer.delete(cluster.nodes[0].url("/locks/held")).query("token", held.token);
    let passwords = json!({"current_password": "secret", "password": "new"});
    let change_password = |cluster: &Cluster| writer.post(cluster.nodes[0].url("/password"), &passwords);

    for node in 0..3 {
        replaced(&mut cluster, node, binaries::program("muster-node"), &format!("up{node}")).await;
        free(&cluster).expect(403).await;
        change(&cluster, json!({"delete_role": {"role": "operator"}})).ok().await;
        for early in [change(&cluster, grant.clone()), change_password(&cluster)] {
            assert_eq!(early.expect(409).await.error().code, muster_api::ErrorCode::UpgradePending);
        }
        change(&cluster, define.clone()).ok().await;
        change(&cluster, grant.clone()).ok().await;
    }
    let run = async |args: &[&str]| muster(&[&["-e", &cluster.endpoint(0), "-u", "root:secret"], args].concat()).await;
    run(&["cluster", "finalize-upgrade"]).await.exits(0);
    has_version(&cluster, NEW_VERSION).await;
    free(&cluster).expect(403).await;
    assert!(run(&["doctor"]).await.out.contains("muster role del operator"));
    run(&["role", "del", "operator"]).await.exits(0);
    free(&cluster).expect(403).await;
    change(&cluster, grant).ok().await;
    free(&cluster).ok().await;
    change_password(&cluster).ok().await;
    run(&["cluster", "check"]).await.exits(0);

    // The previous release would let an ordinary role take over the name, so it must not get these users.
    let backup = cluster.directory("backup").display().to_string();
    run(&["backup", &backup]).await.exits(0);
    let mut copy = Plan::new(1).without_registry().args(&["--hold-version"]).lay();
    let restore = ["restore", &backup, "--isolated", "--data-dir", &copy.nodes[0].dir().display().to_string()];
    system(old("muster-node").to_str().unwrap(), &restore).await.exits(1);
    muster(&restore).await.exits(0);
    copy.nodes[0].start().await;
    has_version(&copy, NEW_VERSION).await;
    let writer = Http::logged_in(&Login::Password("writer".to_owned(), "new".to_owned()));
    assert_eq!(writer.get(copy.nodes[0].url("/whoami")).ok().await.json::<Value>()["operator"], true);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the previous release"]
async fn an_upgrade_that_forgets_the_secret_is_refused() {
    let mut cluster = Plan::new(0).without_registry().lay();
    let secret = cluster.directory("secret").display().to_string();
    muster(&["secret", "new", &secret]).await.exits(0);
    cluster.add(&["--secret", &secret]);
    cluster.run_as(old);
    let node = &mut cluster.nodes[0];
    node.start().await;
    muster(&["-e", &node.http().to_string(), "--secret", &secret, "put", "k", "v"]).await.exits(0);
    eventually("the node requires users", SOON, async || {
        node.process.has_logged("enabled authentication").then_some(())
    })
    .await;
    assert!(node.stop().await.success());
    let args = node.process.args_mut();
    args.truncate(args.len() - 2);
    node.process.run_as(binaries::program("muster-node"));
    node.spawn();
    assert_eq!(node.process.wait(SOON).await.code(), Some(1));
    assert!(node.process.has_logged("belongs to a secured cluster"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_with_a_held_version_has_the_previous_features() {
    let cluster = Plan::new(1).args(&["--hold-version"]).start().await;
    let increment = json!({"then": [{"increment": {"key": "counter"}}]});
    cluster.http.post(cluster.nodes[0].url("/txn"), &increment).ok().await;
    cluster.http.put(cluster.nodes[0].url("/kv/early"), "old").ok().await;
    has_version(&cluster, PREVIOUS_VERSION).await;
    refuses_kept_versions(&cluster, 0).await;
    muster(&["-e", &cluster.endpoint(0), "cluster", "finalize-upgrade"]).await.exits(0);
    keep_versions(&cluster).await;
    has_kept_versions(&cluster).await;
    has_version(&cluster, NEW_VERSION).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the previous release"]
async fn a_restore_that_the_previous_release_has_staged_starts() {
    let source = old_cluster().await;
    let backup = source.directory("backup").display().to_string();
    muster(&["-e", &source.endpoint(0), "backup", &backup]).await.exits(0);
    for purpose in ["--replace", "--isolated"] {
        let mut cluster = Plan::new(1).lay();
        let dir = cluster.nodes[0].dir().display().to_string();
        let restore = ["restore", &backup, purpose, "--data-dir", &dir];
        system(old("muster-node").to_str().unwrap(), &restore).await.exits(0);
        cluster.registry.start().await;
        for _ in 0..2 {
            cluster.nodes[0].start().await;
            for path in ["/kv/early", "/d/early"] {
                let get =
                    async || cluster.http.get(cluster.nodes[0].url(path)).send().await.ok().filter(Response::is_ok);
                assert_eq!(eventually("the key is restored", SOON, get).await.text(), "old");
            }
            has_version(&cluster, NEW_VERSION).await;
            cluster.nodes[0].kill();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the previous release"]
async fn a_directory_that_the_previous_release_has_created_but_not_joined_starts() {
    let mut cluster = Plan::new(2).lay();
    cluster.run_as(old);
    // Without its registry, the node finds no cluster.
    cluster.nodes[1].start().await;
    assert!(cluster.nodes[1].stop().await.success());
    cluster.nodes[1].process.run_as(binaries::program("muster-node"));
    cluster.registry.start().await;
    cluster.start_all().await;
    cluster.http.put(cluster.nodes[1].url("/kv/key"), "").ok().await;
    has_version(&cluster, PREVIOUS_VERSION).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the previous release"]
async fn exports_have_values_and_ttls_at_every_step_of_an_upgrade() {
    let mut cluster = old_cluster().await;
    let (client, hour) = (cluster.client(), Duration::from_secs(3_600));
    for key in ["s/1", "s/2", "s/3"] {
        client.put(key, key).ttl(hour).await.unwrap();
        client.ring().put(key, key).ttl(hour).await.unwrap();
    }
    // Upgrade the leader last, so that new nodes have an old leader.
    let leader = cluster.leader().await;
    for upgraded in [(leader + 1) % 3, (leader + 2) % 3, leader] {
        cluster.nodes[upgraded].process.terminate(STOP).await;
        cluster.nodes[upgraded].process.run_as(binaries::program("muster-node"));
        cluster.nodes[upgraded].start().await;
        cluster.settled().await;
        for node in 0..3 {
            let soonest_ms = cluster.status(node).await.time_ms + hour.as_millis() as u64 / 2;
            for keyspace in [&[][..], &["--ring"]] {
                let export = ["export", "s/", "--no-discovery", "--endpoint", &cluster.endpoint(node)];
                let out = muster(&[&export, keyspace].concat()).await.exits(0).out;
                let lines = out.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
                let is_whole =
                    |line: &Value| line["text"] == line["key"] && line["expires_ms"].as_u64() > Some(soonest_ms);
                assert_eq!(lines.filter(is_whole).count(), 3, "node {node}, after node {upgraded}: {out}");
            }
        }
    }
}

/// Shell commands in the order in which they run. Each succeeds, and prints the text beside it.
const COMMANDS: &[(&str, &str)] = &[
    ("$muster put app/color red && $muster put app/color blue --ttl 1h && $muster get app/color", "blue"),
    ("$muster get app/absent; echo status $?", "status 3"),
    ("$muster increment app/count", "1"),
    ("$muster list app/", "app/count"),
    ("$muster history app/color", "red"),
    (
        r#"$muster txn <<<'{"if": [{"key": "app/count", "text": "1"}], "then": [{"get": {"key": "app/color"}}]}'"#,
        "blue",
    ),
    ("read -r event < <(exec $muster watch app/color --start-revision 2 -o json); kill $!; echo $event", "red"),
    ("mkdir source && printf 8080 >source/PORT && $muster apply source config/ && $muster get config/PORT", "8080"),
    ("$muster render config/ rendered && cat rendered/PORT", "8080"),
    ("$muster env config/ PORT -- printenv PORT", "8080"),
    ("$muster export config/ >export && $muster del --prefix config/ && $muster import export", ""),
    ("$muster get config/PORT", "8080"),
    ("$muster revert config/ --yes --change $($muster put config/PORT 1 -o plain) && $muster get config/PORT", "8080"),
    ("id=$($muster lease grant 1h -o plain) && $muster put leased a --lease $id && $muster lease show $id", "leased"),
    ("$muster lock job -- echo held", "held"),
    ("$muster register web/1 address -- $muster get web/1", "address"),
    ("$muster ring put cart apples && $muster ring get cart", "apples"),
    ("$muster ring list && $muster ring del cart", "cart"),
    ("$muster status && $muster status n1", "n1"),
    ("for view in members leader ring events locks top; do $muster status $view || exit; done", "n1"),
    ("$muster status du", "app/"),
    ("$muster cluster config history-keep 48h && $muster cluster config history-keep", "48h"),
    ("$muster backup backup && $muster verify backup", "keys of /kv"),
    ("$muster cluster check && $muster cluster compact --all && $muster cluster finalize-upgrade", ""),
];

/// Runs the commands in a directory of `cluster`. `$muster` is the previous release's program with `flags`.
async fn run_old_commands(cluster: &Cluster, flags: &str, commands: &[(&str, &str)]) {
    let dir = cluster.directory("files");
    std::fs::create_dir_all(&dir).unwrap();
    let muster = format!("{} {flags}", old("muster").display());
    for (command, expected) in commands {
        let script = format!("cd \"$1\"; muster=$2; {command}");
        let out = system("bash", &["-c", &script, "bash", dir.to_str().unwrap(), &muster]).await.exits(0).out;
        assert!(out.contains(expected), "{command}: {out}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the previous release"]
async fn the_previous_command_line_works_with_new_nodes() {
    let cluster = Plan::new(3).args(&LONG_TIMEOUTS).start().await;
    let more = [
        ("$muster status registry", "n3"),
        ("$muster wait safe-to-stop && $muster cluster transfer-leader", ""),
        // A busy machine may cause warnings, so only the report counts.
        ("$muster doctor -o json || true", "findings"),
    ];
    run_old_commands(&cluster, &format!("-r {}", cluster.registry.url()), &[COMMANDS, &more].concat()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the previous release"]
async fn the_previous_command_line_works_with_a_secured_node() {
    let mut cluster = Plan::new(0).without_registry().lay();
    let secret = cluster.directory("secret").display().to_string();
    system(old("muster").to_str().unwrap(), &["secret", "new", &secret]).await.exits(0);
    cluster.add(&["--secret", &secret]);
    cluster.nodes[0].start().await;
    let endpoint = format!("-e {}", cluster.nodes[0].http());
    let add_user = [("$muster user add shop --read app/ --save-profile shop && $muster user list", "shop")];
    run_old_commands(&cluster, &format!("{endpoint} --secret {secret}"), &[COMMANDS, &add_user].concat()).await;
    let as_user = [("$muster get app/color", "blue"), ("! $muster put app/color red 2>&1", "may not write")];
    run_old_commands(&cluster, &format!("{endpoint} --profile shop"), &as_user).await;
}
