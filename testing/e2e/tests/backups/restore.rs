//! Restores and lost disks leave one cluster, and clients never mix two.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::collections::BTreeSet;
use std::fs;
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use futures_util::TryStreamExt;
use muster_client::{Client, Error};
use muster_e2e::cli::muster;
use muster_e2e::cluster::{SOON, own_loopback};
use muster_e2e::etcd::{Etcd, connect, etcdctl, put};
use muster_e2e::{Cluster, Node, Plan, binaries, eventually};
use serde_json::json;
use uuid::Uuid;

/// Three stopped nodes that name each other in `--join`.
fn without_registry() -> Cluster {
    let mut cluster = Plan::new(0).without_registry().lay();
    let addresses = [own_loopback(), own_loopback(), own_loopback()];
    let join = addresses.map(|ip| format!("{ip}:8051")).join(",");
    for ip in addresses {
        add_node(&mut cluster, ip, &join);
    }
    cluster
}

fn add_node(cluster: &mut Cluster, ip: Ipv4Addr, join: &str) -> usize {
    let name = format!("n{}", cluster.nodes.len() + 1);
    let args = ["--http", &format!("{ip}:0"), "--peer", &format!("{ip}:8051"), "--join", join].map(str::to_owned);
    cluster.nodes.push(Node::new(&name, &cluster.directory(&name), args));
    cluster.nodes.len() - 1
}

/// Writes `value` to the key `k` of both keyspaces, and returns the path of a backup.
async fn back_up(cluster: &Cluster, value: &'static str) -> String {
    cluster.client().put("k", value).await.unwrap();
    cluster.client().ring().put("k", value).await.unwrap();
    let file = cluster.directory(value).display().to_string();
    muster(&["-e", &cluster.endpoint(0), "backup", &file]).await.exits(0);
    file
}

async fn restore(node: &Node, file: &str, purpose: &str) {
    muster(&["restore", file, purpose, "--data-dir", node.dir().to_str().unwrap()]).await.exits(0);
}

fn destroy(nodes: &mut [Node]) {
    for node in nodes {
        node.kill();
        node.wipe();
    }
}

/// Starts all nodes, and checks that they form one cluster in which `k` has this value. Returns the cluster's id.
async fn start_one_cluster(cluster: &mut Cluster, value: &str) -> Uuid {
    cluster.start_all().await;
    let mut ids = BTreeSet::new();
    for node in &cluster.nodes {
        let response = cluster.http.get(node.url("/kv/k?consistency=linearizable")).ok().await;
        assert_eq!(response.text(), value);
        ids.insert(response.needs("muster-cluster").parse().unwrap());
    }
    assert_eq!(ids.len(), 1, "{ids:?}");
    ids.pop_first().unwrap()
}

/// Waits until a node is not ready for this reason.
async fn refuses(cluster: &Cluster, node: usize, reason: &str) {
    eventually(&format!("n{} reports {reason:?}", node + 1), SOON, async || {
        let response = cluster.http.get(cluster.nodes[node].url("/readyz")).send().await.ok()?;
        (response.status == 503 && response.text().contains(reason)).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_backup_of_an_isolated_copy_replaces_only_a_named_cluster() {
    let mut production = Plan::new(1).lay();
    production.registry.start().await;
    production.start_all().await;
    let id = production.status(0).await.cluster_id.unwrap();
    let original = back_up(&production, "original").await;
    production.nodes[0].kill();

    let mut copy = Plan::new(1).without_registry().lay();
    restore(&copy.nodes[0], &original, "--isolated").await;
    copy.nodes[0].start().await;
    let mended = back_up(&copy, "mended").await;
    assert!(muster(&["verify", &mended]).await.exits(0).out.contains("ISOLATED COPY"));

    let new = production.add(&[]);
    let dir = production.nodes[new].dir().display().to_string();
    let replace = async |flag: &str, file: &str| muster(&["restore", flag, file, "--data-dir", &dir]).await;
    assert!(replace("--replace", &mended).await.exits(1).err.contains("--replace=ID"));
    let own = copy.status(0).await.cluster_id.unwrap();
    assert!(replace(&format!("--replace={own}"), &mended).await.exits(1).err.contains("the copy's own"));
    assert!(!Path::new(&dir).join("restoring").exists());
    replace("--replace=", &mended).await.exits(2);
    assert!(replace("--replace", &original).await.exits(0).out.contains(&format!("It replaces cluster {id}.")));
    let other = Uuid::new_v4();
    let out = replace(&format!("--replace={other}"), &original).await.exits(0).out;
    assert!(out.contains(&format!("It replaces cluster {other}, but not cluster {id}")), "{out}");
    let out = replace(&format!("--replace={other},{id}"), &mended).await.exits(0).out;
    assert!(out.contains(&format!("It replaces the clusters {other}, {id}.")), "{out}");

    production.nodes[new].start().await;
    for path in ["/kv/k", "/d/k"] {
        let read = async || production.http.get(production.nodes[new].url(path)).send().await.ok();
        eventually(path, SOON, async || read().await.filter(|it| it.text() == "mended")).await;
    }
    production.nodes[0].start().await;
    let write = async || production.http.put(production.nodes[0].url("/kv/k"), "old").send().await.ok();
    eventually("the old node is fenced", SOON, async || write().await.filter(|it| it.status == 421)).await;
}

async fn restore_on_all_and_on_one(mut cluster: Cluster) {
    cluster.start_all().await;
    let file = back_up(&cluster, "saved").await;
    let mut ids = BTreeSet::from([cluster.status(0).await.cluster_id.unwrap()]);
    for restored in [0..3, 2..3] {
        cluster.client().put("k", "lost").await.unwrap();
        destroy(&mut cluster.nodes);
        // The backup does not know the cluster of the first restore, so it cannot replace that record.
        if ids.len() > 1 && cluster.registry.process.is_running() {
            let forget = ["cluster", "release-name", "-r", &cluster.registry.url()];
            eventually("the record is deleted", SOON, async || (muster(&forget).await.status == Some(0)).then_some(()))
                .await;
        }
        for node in &cluster.nodes[restored] {
            restore(node, &file, "--replace").await;
        }
        assert!(ids.insert(start_one_cluster(&mut cluster, "saved").await), "each bootstrap draws a new id");
        assert_eq!(cluster.client().ring().get("k").await.unwrap().value.unwrap(), "saved");
        cluster.http.post(cluster.nodes[0].url("/locks/l"), &json!({"ttl": "1h"})).ok().await;
        for node in &cluster.nodes[1..] {
            cluster.http.post(node.url("/locks/l"), &json!({"ttl": "1h"})).expect(409).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Linux"]
async fn empty_nodes_with_an_archive_elect_the_restored_node() {
    let mut cluster = without_registry();
    let archive = cluster.directory("archive").display().to_string();
    fs::create_dir(&archive).unwrap();
    cluster.nodes.iter_mut().for_each(|node| node.process.set_env("MUSTER_ARCHIVE", &archive));
    let leader = cluster.start_all().await;
    cluster.client().put("k", "archived").await.unwrap();
    eventually("the upload", SOON, async || cluster.status(leader).await.archive.filter(|it| it.lag_ms == Some(0)))
        .await;
    destroy(&mut cluster.nodes);
    restore(&cluster.nodes[1], &archive, "--replace").await;
    start_one_cluster(&mut cluster, "archived").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn with_a_registry_every_restore_gives_one_cluster() {
    let mut cluster = Plan::new(3).lay();
    cluster.registry.start().await;
    restore_on_all_and_on_one(cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn with_join_every_restore_gives_one_cluster() {
    restore_on_all_and_on_one(without_registry()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn a_snapshot_of_etcd_on_every_node_gives_one_cluster() {
    let etcd = Etcd::single().await;
    let mut cluster = without_registry();
    let file = cluster.directory("etcd.db").display().to_string();
    put(&connect(etcd.endpoint()).await.unwrap(), "k", "from etcd", 0).await;
    etcdctl(&etcd.endpoint(), &["snapshot", "save", &file]).await.exits(0);
    for node in &cluster.nodes {
        // etcd's cluster has no nodes to fence, so its snapshot needs no purpose.
        muster(&["restore", &file, "--data-dir", node.dir().to_str().unwrap()]).await.exits(0);
    }
    start_one_cluster(&mut cluster, "from etcd").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn nodes_with_different_backups_refuse_to_serve() {
    let source = Cluster::start(1).await;
    let files = [back_up(&source, "first").await, back_up(&source, "second").await];
    let mut with_registry = Plan::new(3).lay();
    with_registry.registry.start().await;
    for mut cluster in [with_registry, without_registry()] {
        restore(&cluster.nodes[0], &files[0], "--replace").await;
        restore(&cluster.nodes[1], &files[1], "--replace").await;
        cluster.spawn_all();
        cluster.ready_all().await;
        for node in 0..2 {
            refuses(&cluster, node, "restored from different files").await;
        }
        cluster.http.put(cluster.nodes[2].url("/kv/k?timeout=2s"), "").expect(503).await;

        // The advice works.
        cluster.nodes[..2].iter_mut().for_each(Node::kill);
        restore(&cluster.nodes[0], &files[1], "--replace").await;
        start_one_cluster(&mut cluster, "second").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_copy_leaves_the_running_cluster_alone() {
    let mut cluster = Cluster::start(1).await;
    let file = back_up(&cluster, "old").await;
    cluster.client().put("k", "new").await.unwrap();
    let record = async |cluster: &Cluster| {
        let clusters: serde_json::Value = cluster.http.get(cluster.registry.url() + "/clusters").ok().await.json();
        clusters["clusters"][0]["cluster_id"].as_str().unwrap().to_owned()
    };
    let id = record(&cluster).await;

    let [copy, isolated] = [cluster.add(&[]), cluster.add(&[])];
    restore(&cluster.nodes[copy], &file, "--replace").await;
    restore(&cluster.nodes[isolated], &file, "--isolated").await;
    cluster.nodes[copy].start().await;
    cluster.nodes[isolated].start().await;
    refuses(&cluster, copy, "still running at").await;
    assert_eq!(muster(&["-e", &cluster.endpoint(isolated), "get", "k"]).await.exits(0).line(), "old");

    // The copy does not take over while the real node is down.
    cluster.nodes[0].kill();
    cluster.http.put(cluster.nodes[copy].url("/kv/k?timeout=3s"), "").expect(503).await;
    cluster.nodes[0].start().await;
    assert_eq!(muster(&["-r", &cluster.registry.url(), "get", "k"]).await.exits(0).line(), "new");
    assert_eq!(record(&cluster).await, id);
    let status = cluster.status(0).await;
    assert_eq!((status.voters.len(), status.learners.len()), (1, 0));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_client_reports_a_replaced_cluster_and_then_follows() {
    let mut cluster = Cluster::start(3).await;
    let file = back_up(&cluster, "saved").await;
    let clients = [cluster.client(), Client::builder().registries([cluster.registry.url()]).build().unwrap()];
    let old = cluster.status(0).await.cluster_id.unwrap();
    // The first client writes last, so that its watch begins after both writes.
    for client in clients.iter().rev() {
        client.put("k", "lost").await.unwrap();
        assert_eq!(client.cluster_id(), Some(old));
    }
    let mut watch = clients[0].watch_prefix("k").await.unwrap();

    for node in &mut cluster.nodes {
        node.set_http(node.http());
    }
    destroy(&mut cluster.nodes);
    restore(&cluster.nodes[0], &file, "--replace").await;
    let new = start_one_cluster(&mut cluster, "saved").await;

    let is_reported =
        |error| matches!(error, Error::ClusterReplaced { old: was, new: is, .. } if (was, is) == (old, new));
    assert!(is_reported(watch.try_next().await.unwrap_err()));
    assert!(is_reported(clients[1].put("k", "based on lost data").await.unwrap_err()));
    for client in &clients {
        assert_eq!(client.get("k").await.unwrap().unwrap().value, "saved");
        assert_eq!(client.cluster_id(), Some(new));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_never_mixes_two_clusters() {
    let (ours, theirs) = tokio::join!(Cluster::start(1), Cluster::start(1));
    let endpoints = [theirs.endpoint(0), ours.endpoint(0)];
    let client = Client::builder().endpoints(endpoints).registries([ours.registry.url()]).build().unwrap();
    for number in 0..10 {
        client.put(format!("k/{number}"), "").await.unwrap();
    }
    assert_eq!(ours.everything(0, "k/").await.len(), 10);
    let id = client.cluster_id().unwrap().to_string();
    theirs.http.put(theirs.nodes[0].url("/kv/k/x"), "").header("Muster-Cluster", id).expect(421).await;
    assert!(theirs.everything(0, "k/").await.is_empty());

    let report = muster(&["-e", &format!("{},{}", ours.endpoint(0), theirs.endpoint(0)), "doctor"]).await.out;
    assert_eq!(report.matches(" old, at revision ").count(), 2, "{report}");
}

/// Runs a node without DNS and with its own `/etc/hosts`, in which `pod-N` is each of `pods`, and `pods` is all of them.
fn resolve_to(node: &mut Node, pods: &[Ipv4Addr], dir: &Path) {
    let [hosts, script] = ["hosts", "sh"].map(|ending| dir.join(format!("{}.{ending}", node.name())));
    fs::write(&hosts, String::from_iter(pods.iter().zip(0..).map(|(ip, n)| format!("{ip} pod-{n}\n{ip} pods\n"))))
        .unwrap();
    let sources = dir.join("nsswitch.conf");
    fs::write(&sources, "hosts: files\n").unwrap();
    let run = format!(
        "mount --bind {} /etc/hosts && mount --bind {} /etc/nsswitch.conf && exec {} \"$@\"",
        hosts.display(),
        sources.display(),
        binaries::program("muster-node").display()
    );
    fs::write(&script, format!("#!/bin/sh\nexec unshare --mount sh -c '{run}' sh \"$@\"\n")).unwrap();
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).unwrap();
    node.process.run_as(script);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_node_waits_for_the_name_of_its_address() {
    let cluster = Plan::new(0).without_registry().lay();
    let (dir, ip) = (cluster.directory(""), own_loopback());
    let args = ["--http", "pod-0:0", "--peer", "pod-0:0", "--metrics-http", "pod-0:0"].map(str::to_owned);
    let mut node = Node::new("late", &cluster.directory("late"), args);
    resolve_to(&mut node, &[], &dir);
    node.spawn();
    let waits = async || node.process.has_logged("failed to resolve --http pod-0").then_some(());
    eventually("the node waits", SOON, waits).await;
    fs::write(dir.join("late.hosts"), format!("{ip} pod-0\n")).unwrap();
    node.ready().await;
    assert_eq!([node.http().ip(), node.peer().ip()], [ip, ip]);
}

/// The survivors still resolve the names to the old addresses, as they do behind the DNS cache of Kubernetes.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn empty_pods_do_not_bootstrap_while_a_survivor_answers() {
    const JOIN: &str = "pod-0:8051,pod-1:8051,pod-2:8051,pods:8051";
    let mut cluster = Plan::new(0).without_registry().lay();
    let dir = cluster.directory("");
    let mut pods = [(); 5].map(|()| own_loopback());
    for ip in pods {
        let node = add_node(&mut cluster, ip, JOIN);
        resolve_to(&mut cluster.nodes[node], &pods, &dir);
    }
    cluster.start_all().await;
    let id = cluster.status(0).await.cluster_id;

    destroy(&mut cluster.nodes[..3]);
    pods[..3].fill_with(own_loopback);
    for ip in &pods[..3] {
        let node = add_node(&mut cluster, *ip, JOIN);
        resolve_to(&mut cluster.nodes[node], &pods, &dir);
        cluster.nodes[node].start().await;
    }
    for node in 5..8 {
        cluster.http.put(cluster.nodes[node].url("/kv/k?timeout=4s"), "").expect(503).await;
        assert!([None, id].contains(&cluster.status(node).await.cluster_id));
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn nodes_that_have_left_do_not_bootstrap_at_an_empty_registry() {
    let mut cluster = Plan::new(3).expect(2).args(&["--leave-on-stop"]).start().await;
    cluster.client().put("k", "kept").await.unwrap();
    for node in &mut cluster.nodes {
        node.process.terminate(SOON).await;
    }
    cluster.registry.process.kill();
    cluster.registry.wipe();
    cluster.registry.start().await;
    for node in &mut cluster.nodes[..2] {
        node.start().await;
    }
    cluster.http.put(cluster.nodes[0].url("/kv/k?timeout=8s"), "").within(SOON).expect(503).await;
    start_one_cluster(&mut cluster, "kept").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn two_restores_of_the_same_file_report_each_other() {
    let source = Cluster::start(1).await;
    let file = back_up(&source, "saved").await;
    let mut cluster = without_registry();
    restore(&cluster.nodes[0], &file, "--replace").await;
    start_one_cluster(&mut cluster, "saved").await;
    cluster.client().put("k", "mistake").await.unwrap();

    // A node that is restored again neither joins the running cluster, nor gives up its copy.
    let first_attempt = [cluster.directory("old1"), cluster.directory("old2")];
    cluster.nodes[0].kill();
    cluster.nodes[0].wipe();
    restore(&cluster.nodes[0], &file, "--replace").await;
    cluster.nodes[0].start().await;
    refuses(&cluster, 0, "still running at").await;
    cluster.nodes.iter_mut().for_each(Node::kill);
    for (node, kept) in cluster.nodes[1..].iter().zip(&first_attempt) {
        fs::rename(node.dir(), kept).unwrap();
    }
    start_one_cluster(&mut cluster, "saved").await;

    // A majority of the first attempt returns.
    let addresses = [own_loopback(), own_loopback()];
    let join = format!("{},{}:8051", cluster.nodes[0].peer(), addresses[0]);
    for (kept, address) in first_attempt.into_iter().zip(addresses) {
        let node = add_node(&mut cluster, address, &join);
        fs::rename(kept, cluster.nodes[node].dir()).unwrap();
        cluster.nodes[node].start().await;
    }
    // Neither has replaced the other, so neither is fenced, and only an operator can choose.
    eventually("a split brain", 3 * SOON, async || {
        muster(&["-e", &cluster.endpoint(4), "doctor"]).await.out.contains("split brain").then_some(())
    })
    .await;
    for node in [0, 4] {
        assert_eq!(cluster.status(node).await.replaced_by, None);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow in a debug build"]
async fn a_restore_takes_over_the_record_of_an_earlier_predecessor() {
    let mut cluster = Cluster::start(1).await;
    let file = back_up(&cluster, "first").await;
    destroy(&mut cluster.nodes);
    let mut elsewhere = Plan::new(1).without_registry().lay();
    restore(&elsewhere.nodes[0], &file, "--replace").await;
    elsewhere.start_all().await;
    restore(&cluster.nodes[0], &back_up(&elsewhere, "second").await, "--replace").await;
    start_one_cluster(&mut cluster, "second").await;
}
