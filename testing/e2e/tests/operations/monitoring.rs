//! Tests of `du`, `top`, the lists of leases and locks, the log, and the port for metrics.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::net::SocketAddr;
use std::time::Duration;

use muster_api::cluster::Activity;
use muster_api::lease::{LeasePage, LockPage};
use muster_api::txn::Operation;
use muster_api::users::KeyspaceKind;
use muster_e2e::cli::{muster, muster_reading};
use muster_e2e::cluster::SOON;
use muster_e2e::http::Http;
use muster_e2e::process::Process;
use muster_e2e::{Cluster, Plan, TestDir, binaries, etcd, eventually};
use serde_json::{Value, json};

/// Runs a command at the first node, and returns its plain output. All passwords are `secret`.
async fn run_as(cluster: &Cluster, user: &str, command: &str) -> String {
    let line = format!("-e {} --no-discovery -u {user}:secret -o plain {command}", cluster.endpoint(0));
    muster_reading(&Vec::from_iter(line.split(' ')), b"secret\n").await.exits(0).out
}

/// Adds root, and the user `ann`, who may read `a/` in both keyspaces and the lock `a`.
pub(crate) async fn add_reader(cluster: &Cluster) {
    for command in ["user add root", "user add ann", "role add r", "user grant ann r"] {
        run_as(cluster, "root", command).await;
    }
    for keys in ["a/", "a/ --ring", "_locks/a/"] {
        run_as(cluster, "root", &format!("role allow r read --prefix {keys}")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn overviews_respect_permissions() {
    let cluster = Cluster::start_empty().await;
    let client = cluster.client();
    for (key, bytes) in [("a/x/1", 5), ("a/x/2", 19_995), ("a/y", 7), ("hidden/1", 92)] {
        client.put(key, vec![0; bytes]).await.unwrap();
        client.ring().put(key, vec![0; bytes]).await.unwrap();
    }
    add_reader(&cluster).await;
    for du in ["status du", "status du --ring"] {
        assert_eq!(run_as(&cluster, "root", du).await, "20020\t3\ta/\n100\t1\thidden/\n");
        assert_eq!(run_as(&cluster, "ann", &format!("{du} -d 2")).await, "20010\t2\ta/x/\n10\t1\ta/y\n");
        assert_eq!(run_as(&cluster, "ann", &format!("{du} hidden")).await, "");
    }
    for lock in ["/locks/a", "/locks/hidden"] {
        let url = cluster.nodes[0].url(lock).replace("://", "://root:secret@");
        cluster.http.post(url, &json!({"ttl": "1h"})).ok().await;
    }
    for list in ["status locks", "lease list"] {
        assert_eq!(run_as(&cluster, "root", list).await.lines().count(), 2);
        let shown = run_as(&cluster, "ann", list).await;
        assert!(shown.contains("_locks/a/") && !shown.contains("hidden"), "{shown}");
    }
    let own = eventually("top has the requests", SOON, async || {
        run_as(&cluster, "root", "get hidden/1").await;
        run_as(&cluster, "ann", "get a/y").await;
        Some(run_as(&cluster, "ann", "status top").await).filter(|top| top.contains("kv\ta/\n"))
    })
    .await;
    assert!(own.contains("127.0.0.1\tann") && !own.contains("hidden") && !own.contains("root"), "{own}");
    assert!(run_as(&cluster, "root", "status top").await.contains("kv\thidden/"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_count_of_several_steps_has_each_key_once() {
    let cluster = Cluster::start_empty().await;
    let client = cluster.client();
    for hundred in 0..45 {
        let puts = (0..100).map(|at| Operation::put(format!("a/{hundred:02}{at:02}"), "v"));
        puts.fold(client.txn(), |txn, put| txn.then(put)).await.unwrap();
    }
    // The first count has one group that spans two steps, and the second has a group for each key.
    for (prefix, groups) in [("", 1), ("a/", muster_api::usage::MAX_ROWS)] {
        let usage = client.admin().usage(KeyspaceKind::Kv, &prefix.into(), 1).await.unwrap();
        assert_eq!((usage.total.keys, usage.total.bytes, usage.groups.len()), (4_500, 7 * 4_500, groups));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn leases_and_locks_come_in_pages() {
    let cluster = Cluster::start_empty().await;
    let client = cluster.client();
    let mut leases = Vec::new();
    for name in ["one", "one", "one/nested"] {
        let lease = client.grant_lease(Duration::from_secs(600)).await.unwrap().id;
        client.put(format!("{name}/{:x}", lease.0), "").lease(lease).await.unwrap();
        leases.push(lease);
    }
    // A lease may have several keys, and only those that end with its id are locks.
    for key in [format!("two/{:x}", leases[2].0), format!("two/{:x}", leases[0].0)] {
        client.put(key, "").lease(leases[2]).await.unwrap();
    }
    let first: LockPage = cluster.http.get(cluster.nodes[0].url("/locks?limit=1")).ok().await.json();
    assert_eq!((first.locks[0].lease, first.locks[0].waiting), (leases[0], 1));
    let rest = client.admin().locks(first.next.as_ref()).await.unwrap();
    let names = Vec::from_iter(rest.locks.iter().map(|lock| (lock.name.as_bytes(), lock.waiting)));
    assert_eq!((names, rest.next), (vec![(&b"one/nested"[..], 0), (&b"two"[..], 0)], None));

    let first: LeasePage = cluster.http.get(cluster.nodes[0].url("/leases?limit=2")).ok().await.json();
    let rest = client.admin().leases(first.next).await.unwrap();
    leases.sort();
    assert_eq!(Vec::from_iter(first.leases.iter().chain(&rest.leases).map(|lease| lease.id)), leases);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_number_of_keys_follows_writes_and_a_crash() {
    let mut cluster = Cluster::start_empty().await;
    let client = cluster.client();
    for key in ["a/1", "a/2", "b", "b", "c"] {
        client.put(key, "").await.unwrap();
    }
    cluster.nodes[0].stop().await;
    cluster.nodes[0].start().await;
    client.delete_prefix("a/").await.unwrap();
    cluster.nodes[0].kill();
    cluster.nodes[0].start().await;
    client.put("d", "").await.unwrap();
    assert_eq!(eventually("the keys are counted", SOON, async || cluster.status(0).await.keys).await, 3);
    assert_eq!(cluster.nodes[0].metric(&cluster.http, "muster_keys").await, Some(3));
}

#[tokio::test(flavor = "multi_thread")]
async fn top_and_the_slow_log_cover_both_apis_on_all_nodes() {
    let cluster = Plan::new(2).args(&["--slow-request", "200ms"]).start().await;
    let other = etcd::connect(&cluster.endpoint(1)).await.unwrap();
    eventually("top has the requests of the other node", SOON, async || {
        etcd::put(&other, "/registry/pods/default/web", "", 0).await;
        run_as(&cluster, "root", "status top").await.contains("kv\t/registry/pods/\n").then_some(())
    })
    .await;

    let leader = cluster.leader_among(&[0, 1]).await;
    let node = &cluster.nodes[leader];
    cluster.nodes[1 - leader].process.pause();
    let http = cluster.http.get(node.url("/kv/stuck?consistency=linearizable&timeout=1s"));
    let long_poll = cluster.http.get(node.url("/kv/awaited?wait=1s"));
    let grpc = etcd::connect(node.endpoint()).await.unwrap();
    let abandoned = tokio::time::timeout(Duration::from_secs(1), etcd::put(&grpc, "abandoned", "", 0));
    let _ = tokio::join!(http.expect(503), long_poll.expect(404), abandoned);
    for start in [r#"GET /kv/{key}, key "stuck""#, r#"Put, key "abandoned""#] {
        let is_wanted =
            |line: &str| line.contains(&format!("{start}, client 127.0.0.1:")) && line.contains("ms waiting for a ");
        eventually(start, SOON, async || node.process.whole_log().lines().any(is_wanted).then_some(())).await;
    }
    assert!(!node.process.has_logged("awaited"));
}

/// Parses everything that `server` has logged, and panics if a line is not JSON.
fn json_log(server: &Process) -> Vec<Value> {
    let log = server.whole_log();
    // The harness prefixes each line with a time, and adds lines of its own that start with `---`.
    let lines = log.lines().map(|line| line.split_once("s ").unwrap().1).filter(|line| !line.starts_with("---"));
    lines.map(|line| serde_json::from_str(line).expect(line)).collect()
}

/// Waits until `server` has logged a line with all of these `fields`, and returns that line.
async fn wait_for_line(server: &Process, fields: Value) -> Value {
    let has_fields = |line: &Value| fields.as_object().unwrap().iter().all(|(name, value)| line[name] == *value);
    eventually(&format!("{} logs {fields}", server.name()), SOON, async || {
        json_log(server).into_iter().find(has_fields)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn json_logs_identify_the_node_peer_term_and_user() {
    let json = "--log-format=json";
    let mut cluster = Plan::new(3).args(&[json]).registry_args(&[json]).start().await;
    let leader = cluster.leader().await;
    let status = cluster.status(leader).await;
    let mut ids = Vec::new();
    for node in &cluster.nodes {
        ids.push(node.id(&cluster.http).await);
    }

    // Every node logs the election, and the registry logs every node.
    for (node, id) in cluster.nodes.iter().zip(&ids) {
        let elected = json!({
            "event": "leader_elected", "leader": cluster.nodes[leader].name(), "leader_id": ids[leader],
            "term": status.term, "node_id": id, "cluster": status.cluster_id,
        });
        wait_for_line(&node.process, elected).await;
        let registered = json!({"event": "registered", "peer": node.name(), "peer_id": id});
        wait_for_line(&cluster.registry.process, registered).await;
    }

    // Audit lines name the user.
    run_as(&cluster, "root", "user add root").await;
    run_as(&cluster, "root", "user add ann").await;
    let first = &cluster.nodes[0].process;
    let added = json!({"event": "audit", "user": "root", "action": "add_user", "subject": "ann", "outcome": "ok"});
    wait_for_line(first, added).await["client"].as_str().unwrap().parse::<SocketAddr>().unwrap();
    muster(&["-e", &cluster.endpoint(0), "--no-discovery", "-u", "ann:hunter2", "get", "k"]).await;
    let denied = json!({"event": "audit", "user": null, "action": "login", "subject": "ann", "outcome": "denied"});
    wait_for_line(first, denied).await;

    cluster.nodes[2].stop().await;
    let stopped = json!({"event": "member_stopped", "peer": cluster.nodes[2].name(), "peer_id": ids[2]});
    wait_for_line(&cluster.nodes[0].process, stopped).await;

    // Without a quorum, a linearizable read waits until its timeout.
    cluster.nodes[1].process.pause();
    let read = cluster.http.get(cluster.nodes[0].url("/kv/stuck?consistency=linearizable&timeout=1s"));
    read.header("Authorization", "Basic cm9vdDpzZWNyZXQ=").expect(503).await;
    let slow = json!({"event": "slow_request", "method": "GET /kv/{key}", "key": "stuck", "user": "root"});
    let slow = wait_for_line(&cluster.nodes[0].process, slow).await;
    assert!(slow["duration_ms"].as_u64().unwrap() >= 1000, "{slow}");

    for node in &cluster.nodes {
        for line in json_log(&node.process) {
            assert_eq!(line["node"], node.name(), "{line}");
        }
        assert!(!node.process.has_logged("hunter2"), "a password was logged");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn secure_servers_log_json_and_have_a_plain_port() {
    let directory = TestDir::new("files");
    let secret = directory.path().join("secret").display().to_string();
    muster(&["secret", "new", &secret]).await.exits(0);
    for (program, more) in [("muster-node", &["--peer", "127.0.0.1:0"][..]), ("muster-registry", &[])] {
        let data = directory.path().join(program).display().to_string();
        let flags = [
            "--secret",
            &secret,
            "--data-dir",
            &data,
            "--log-format=json",
            "--http=127.0.0.1:0",
            "--metrics-http=127.0.0.1:0",
        ];
        let mut server =
            Process::new(program, binaries::program(program), flags.iter().chain(more).map(|flag| flag.to_string()));
        server.spawn();
        let address = eventually("the server names the port", SOON, async || {
            let mut lines = json_log(&server).into_iter();
            let line = lines.find(|line| line["message"].as_str().unwrap().contains("also served on"))?;
            Some(line["address"].as_str().unwrap().to_owned())
        })
        .await;
        for (path, status) in [("livez", 200), ("metrics", 200), ("kv", 404), ("nodes", 404), ("", 404)] {
            Http::with(&Default::default()).get(format!("http://{address}/{path}")).expect(status).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn overviews_say_when_the_majority_is_gone() {
    let mut cluster = Cluster::start(2).await;
    cluster.client().ring().put("k", "").await.unwrap();
    cluster.nodes[1].kill();
    let url = cluster.endpoint(0);
    muster(&["-e", &url, "wait", "down=n2"]).await.exits(0);
    assert!(muster(&["-e", &url, "status", "du", "--ring"]).await.exits(5).err.contains("too few live owners"));
    assert!(muster(&["-e", &url, "status", "locks"]).await.exits(0).err.contains("may be outdated"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hanging_node_is_reported_before_gossip_notices() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let hanging = &cluster.nodes[(leader + 1) % 3];
    hanging.process.pause();
    let command = ["-e", &cluster.endpoint(leader), "doctor"];
    let health = cluster.http.get(cluster.nodes[leader].url("/cluster/health"));
    let (doctor, health) = tokio::join!(muster(&command), health.ok());
    for report in [doctor.exits(1).out, health.text()] {
        assert!(report.contains(&format!(" at {}", hanging.http())), "{report}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "asserts a duration"]
async fn an_idle_time_does_not_look_like_an_outage() {
    let cluster = Cluster::start(3).await;
    tokio::time::sleep(Duration::from_secs(15)).await;
    for node in &cluster.nodes {
        let response = cluster.http.get(node.url("/kv")).ok().await;
        assert!(response.needs("Muster-Staleness-Ms").parse::<u64>().unwrap() < 2_000, "{response:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn skipped_revisions_do_not_count_as_writes() {
    let mut cluster = Cluster::start(1).await;
    cluster.http.post(cluster.nodes[0].url("/cluster/revision"), &json!({"revision": 1_000_000})).ok().await;
    let new = cluster.add(&[]);
    cluster.nodes[new].start().await;
    for node in &cluster.nodes {
        let samples = eventually("the node has samples", SOON, async || {
            let activity: Activity = cluster.http.get(node.url("/cluster/activity")).ok().await.json();
            Some(activity.samples).filter(|samples| samples.len() >= 2)
        })
        .await;
        assert!(samples.iter().all(|sample| sample.writes < 100.0), "{samples:?}");
    }
}
